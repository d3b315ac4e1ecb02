//! A minimal Rust lexer: strips comments and literals, and marks test code.

/// Replaces comments, strings and character literals by spaces. Line numbers are preserved.
pub(crate) fn code_of(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let taken = skipped(rest).unwrap_or(0);
        if taken == 0 {
            // A whole word at once, so that the `r` of `for"` is never taken for a raw string's.
            let word = rest.find(|ch: char| !is_word(ch)).unwrap_or(rest.len());
            let taken = word.max(first.len_utf8());
            out.push_str(&rest[..taken]);
            rest = &rest[taken..];
        } else {
            out.extend(rest[..taken].chars().map(|ch| if ch == '\n' { '\n' } else { ' ' }));
            rest = &rest[taken..];
        }
    }
    out
}

/// Whether `ch` can be part of an identifier.
pub(crate) fn is_word(ch: char) -> bool {
    ch.is_alphanumeric() || ch == '_'
}

/// The length of the comment, string or character literal that `rest` starts with.
fn skipped(rest: &str) -> Option<usize> {
    if rest.starts_with("//") {
        return Some(rest.find('\n').unwrap_or(rest.len()));
    }
    if rest.starts_with("/*") {
        return Some(block_comment(rest));
    }
    if let Some(character) = character(rest) {
        return Some(character);
    }
    let prefix = rest.find(|ch: char| !ch.is_ascii_alphabetic()).unwrap_or(rest.len());
    if !["", "b", "c", "r", "br", "cr"].contains(&&rest[..prefix]) {
        return None;
    }
    let hashes = rest[prefix..].bytes().take_while(|&byte| byte == b'#').count();
    let raw = rest[..prefix].ends_with('r');
    if !rest[prefix + hashes..].starts_with('"') || hashes > 0 && !raw {
        return None;
    }
    let start = prefix + hashes + 1;
    if raw {
        let end = format!("\"{}", "#".repeat(hashes));
        return Some(rest[start..].find(&end).map_or(rest.len(), |at| start + at + end.len()));
    }
    Some(start + quoted(&rest[start..], '"'))
}

/// The length of a block comment; they nest.
fn block_comment(rest: &str) -> usize {
    let (mut depth, mut at) = (0usize, 0);
    while at < rest.len() {
        match &rest.as_bytes()[at..] {
            [b'/', b'*', ..] => (depth, at) = (depth + 1, at + 2),
            [b'*', b'/', ..] => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    rest.len()
}

/// The length up to and including the first unescaped quote.
fn quoted(rest: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, ch) in rest.char_indices() {
        match ch {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ch if ch == quote => return at + 1,
            _ => {}
        }
    }
    rest.len()
}

/// The length of a character literal; `None` for a lifetime.
fn character(rest: &str) -> Option<usize> {
    let inner = rest.strip_prefix('\'').or_else(|| rest.strip_prefix("b'"))?;
    let opening = rest.len() - inner.len();
    let first = inner.chars().next()?;
    if first == '\\' {
        return Some(opening + quoted(inner, '\''));
    }
    inner[first.len_utf8()..].starts_with('\'').then_some(opening + first.len_utf8() + 1)
}

/// The first segment of the path that `rest` starts with, or of each path of a group in braces.
pub(crate) fn first_segments(rest: &str) -> Vec<String> {
    let word = |text: &str| text.chars().take_while(|&ch| is_word(ch)).collect::<String>();
    let Some(group) = rest.trim_start().strip_prefix('{') else { return vec![word(rest)] };
    let (mut depth, mut start, mut segments) = (0i32, 0, Vec::new());
    for (at, ch) in group.char_indices() {
        match ch {
            '{' => depth += 1,
            '}' | ',' if depth == 0 => {
                segments.push(word(group[start..at].trim_start()));
                start = at + 1;
                if ch == '}' {
                    break;
                }
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
    segments.retain(|name| !name.is_empty());
    segments
}

/// Whether the file at `path` below `src` is compiled only for tests.
pub(crate) fn is_test_file(path: &str) -> bool {
    path.split('/').any(|name| ["tests", "tests.rs", "fixtures.rs"].contains(&name))
}

/// A line of code and its context.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line<'a> {
    /// Counted from 1.
    pub(crate) number: usize,
    /// The line, without comments and literals.
    pub(crate) code: &'a str,
    /// The number of enclosing inline modules.
    pub(crate) depth: usize,
    /// Whether it is compiled only for tests or simulations.
    pub(crate) is_test: bool,
    /// Whether it is under `#[deprecated]`.
    pub(crate) is_deprecated: bool,
}

/// Splits the result of [`code_of`] into lines. Relies on rustfmt's layout.
pub(crate) fn lines(code: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut braces = 0usize;
    let mut modules: Vec<(usize, Line<'_>)> = Vec::new();
    // The attributes that apply to the next item.
    let (mut cfg_test, mut deprecated) = (false, false);
    for (number, code) in (1..).zip(code.lines()) {
        let trimmed = code.trim();
        let is_test = cfg_test || modules.iter().any(|(_, module)| module.is_test);
        let is_deprecated = deprecated || modules.iter().any(|(_, module)| module.is_deprecated);
        let line = Line { number, code, depth: modules.len(), is_test, is_deprecated };
        lines.push(line);
        if is_module(trimmed) {
            modules.push((braces, line));
        }
        for ch in code.chars() {
            match ch {
                '{' => braces += 1,
                '}' => braces = braces.saturating_sub(1),
                _ => {}
            }
        }
        while modules.last().is_some_and(|&(outside, _)| braces <= outside) {
            modules.pop();
        }
        let attribute = trimmed.starts_with("#[") || trimmed.is_empty();
        cfg_test = trimmed == "#[cfg(test)]"
            || trimmed.starts_with("#[cfg(any(test,")
            || cfg_test && attribute;
        deprecated = trimmed.starts_with("#[deprecated")
            || deprecated && !trimmed.ends_with([';', '{', '}']);
    }
    lines
}

/// Whether a line opens an inline module.
fn is_module(trimmed: &str) -> bool {
    let name = trimmed.trim_start_matches("pub(crate) ").trim_start_matches("pub ");
    name.starts_with("mod ") && name.ends_with('{')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_literals_are_blanked() {
        let code = code_of(
            "a(\"tokio \\\" x\"); // tokio\n/* tokio /* x */ */ b('\"', '\\'', b'x', r#\"to\"kio\"#);\n\
             fn f<'a>(x: &'a str) { for\"\" } br\"x\" c",
        );
        assert!(!code.contains("tokio") && !code.contains("kio"), "{code}");
        assert_eq!(code.lines().count(), 3);
        assert!(code.contains("fn f<'a>(x: &'a str) { for"), "{code}");
        assert!(code.ends_with(" c"));
    }

    #[test]
    fn test_code_and_module_depth_are_marked() {
        let text = "fn a() {\n}\n#[cfg(test)]\n#[path = \"x\"]\nmod tests {\n    mod inner {\n        x\n    }\n}\ny\n";
        let code = code_of(text);
        let marks: Vec<(usize, bool)> =
            lines(&code).iter().map(|line| (line.depth, line.is_test)).collect();
        assert_eq!(marks[6], (2, true));
        assert_eq!(marks[9], (0, false));
        assert!(!marks[0].1 && !marks[1].1);
    }
}
