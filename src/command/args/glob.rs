//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^a-z]` and `\`.
//!
//! Every token except `*` consumes exactly one byte, so on a mismatch it is enough to let the
//! *last* `*` consume one more byte: an earlier star can only reach positions that the last one
//! reaches too. This bounds the work by pattern length times text length, whereas backtracking over
//! every `*` is exponential. Redis's edge cases are kept: an unclosed class ends with the pattern,
//! `[]` matches nothing, `[z-a]` equals `[a-z]`, and a trailing `\` matches itself.

/// Whether `text` matches `pattern`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_with(pattern, text, |byte| byte)
}

/// Whether `text` matches `pattern`, ignoring ASCII case.
pub fn matches_nocase(pattern: &[u8], text: &[u8]) -> bool {
    matches_with(pattern, text, |byte| byte.to_ascii_lowercase())
}

fn matches_with(pattern: &[u8], text: &[u8], fold: impl Fn(u8) -> u8 + Copy) -> bool {
    let (mut pattern, mut text) = (pattern, text);
    // The pattern after the last star, and the text position at which it was last tried.
    let mut last_star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            if pattern.is_empty() {
                return true;
            }
            last_star = Some((pattern, text));
            continue;
        }
        let matched = match text {
            [] if pattern.is_empty() => return true,
            [] => return false,
            [byte, rest @ ..] => match_token(pattern, *byte, fold).map(|after| (after, rest)),
        };
        match (matched, last_star) {
            (Some((after, rest)), _) => (pattern, text) = (after, rest),
            (None, Some((after_star, [_, rest @ ..]))) => {
                last_star = Some((after_star, rest));
                (pattern, text) = (after_star, rest);
            }
            (None, _) => return false,
        }
    }
}

/// Matches `byte` against the first token, which is not a star. Returns the rest of the pattern.
fn match_token(pattern: &[u8], byte: u8, fold: impl Fn(u8) -> u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', rest @ ..] => {
            let (member, rest) = match_class(rest, byte, fold);
            member.then_some(rest)
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            (fold(*literal) == fold(byte)).then_some(rest)
        }
    }
}

/// Matches `byte` against a character class; `pattern` starts after the `[`. Also returns the
/// pattern after the class.
fn match_class(pattern: &[u8], byte: u8, fold: impl Fn(u8) -> u8) -> (bool, &[u8]) {
    let (negated, mut pattern) = match pattern {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, pattern),
    };
    let folded = fold(byte);
    let mut member = false;
    loop {
        pattern = match pattern {
            [] => return (member != negated, pattern),
            // An escaped byte is literal, even `]`, and is always compared case-sensitively.
            [b'\\', literal, rest @ ..] => {
                member |= *literal == byte;
                rest
            }
            [b']', rest @ ..] => return (member != negated, rest),
            [low, b'-', high, rest @ ..] => {
                let (low, high) = (fold(*low.min(high)), fold(*low.max(high)));
                member |= (low..=high).contains(&folded);
                rest
            }
            [literal, rest @ ..] => {
                member |= fold(*literal) == folded;
                rest
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference matcher with full backtracking: exponential, but obviously correct.
    fn matches_naive(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], _) => text.is_empty(),
            ([b'*', rest @ ..], _) => {
                (0..=text.len()).any(|skip| matches_naive(rest, &text[skip..]))
            }
            (_, []) => false,
            (_, [byte, after @ ..]) => {
                match_token(pattern, *byte, |b| b).is_some_and(|rest| matches_naive(rest, after))
            }
        }
    }

    #[test]
    fn common_patterns_match() {
        for (pattern, text, expected) in [
            ("*", "anything", true),
            ("*", "", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("[z-a]", "m", true),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("a*b*c", "aXbXbXc", true),
            ("a*b*c", "aXbXbX", false),
            ("user:[0-9]*", "user:1000", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn edge_cases_match_redis() {
        for (pattern, text, expected) in [
            ("[", "a", false),
            ("[]", "a", false),
            ("[]a]", "]a]", false),
            ("[^]", "a", true),
            ("[^", "a", true),
            ("[abc", "b", true),
            ("[a-", "-", true),
            ("[a-", "a", true),
            ("[a\\]", "a", true),
            ("[a\\]", "]", true),
            ("[\\", "\\", true),
            ("[a-\\]", "]", true),
            ("[]-a]", "b", false),
            ("a\\", "a\\", true),
            ("\\", "\\", true),
            ("\\a", "a", true),
            ("a***", "a", true),
            ("", "", true),
            ("", "a", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn nocase_match_ignores_case() {
        assert!(matches_nocase(b"CONFIG|[F-H]*", b"config|get"));
        assert!(!matches(b"CONFIG*", b"config"));
    }

    #[test]
    fn pathological_patterns_terminate_quickly() {
        let pattern = "a*".repeat(2_000) + "b";
        assert!(!matches(pattern.as_bytes(), &[b'a'; 10_000]));
        let classes = "*".to_owned() + &"[a-z]".repeat(500) + "!";
        assert!(!matches(classes.as_bytes(), &[b'a'; 2_000]));
    }

    proptest! {
        #[test]
        fn greedy_matcher_agrees_with_naive_matcher(pattern in r"[ab*?\[\]^\\-]{0,10}", text in r"[ab\]^\\-]{0,8}") {
            let (pattern, text) = (pattern.as_bytes(), text.as_bytes());
            prop_assert_eq!(matches(pattern, text), matches_naive(pattern, text));
        }

        #[test]
        fn escaped_text_matches_only_itself(text: Vec<u8>, other: Vec<u8>) {
            let pattern: Vec<u8> = text.iter().flat_map(|byte| [b'\\', *byte]).collect();
            prop_assert!(matches(&pattern, &text));
            prop_assert_eq!(matches(&pattern, &other), other == text);
        }
    }
}
