//! The syntax of `redis.conf`: lines, quoting and `include`.
//!
//! A line is a directive's name, in any case, and its arguments, quoted as in an inline request. A
//! line that starts with `#` is a comment; there are no comments after a directive.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::encoding::CommentedText;
use crate::error::{ConfigError, SettingSource};
use kvorum_resp::inline::{self, ArgRanges};

/// Maximum nesting of includes, which also ends a cycle.
const INCLUDE_DEPTH_MAX: usize = 16;

/// Maximum number of included files. The depth alone would allow exponentially many.
const INCLUDED_FILES_MAX: usize = 1_000;

/// Maximum size of a line, in bytes.
const LINE_SIZE_MAX: usize = 1 << 20;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// One line of a file.
#[derive(Clone, Copy)]
pub(super) struct ConfLine<'a> {
    /// From 1.
    pub(super) number: usize,
    /// With its line end.
    pub(super) text: &'a str,
}

/// The lines of a file. Together they are the whole text, except for a leading byte order mark.
pub(super) fn lines(text: &str) -> impl Iterator<Item = ConfLine<'_>> {
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).split_inclusive('\n');
    lines.zip(1..).map(|(text, number)| ConfLine { number, text })
}

impl ConfLine<'_> {
    /// Whether it is a comment or blank.
    pub(super) fn is_comment(self) -> bool {
        self.text.trim_start().chars().next().is_none_or(|first| first == '#')
    }

    /// Its words, the first in lower case; none for a comment.
    pub(super) fn words(self) -> Result<Vec<String>, &'static str> {
        // Whatever follows a lone CR would be lost in a comment, or become arguments.
        if self.text.trim().contains('\r') {
            return Err("a carriage return is inside the line; save the file with LF or CRLF");
        }
        if self.is_comment() {
            return Ok(Vec::new());
        }
        if self.text.len() > LINE_SIZE_MAX {
            return Err("the line is longer than 1 MiB");
        }
        let (mut bytes, mut ranges) = (Vec::new(), ArgRanges::new());
        inline::split(self.text.trim_ascii().as_bytes(), &mut bytes, &mut ranges)
            .map_err(|_| "a quote is not closed, or is not followed by a space")?;
        let word = |&(start, end): &(u32, u32)| {
            String::from_utf8(bytes[start as usize..end as usize].to_vec())
                .map_err(|_| "its \\x escapes are not UTF-8")
        };
        let mut words = ranges.iter().map(word).collect::<Result<Vec<_>, _>>()?;
        words.iter_mut().take(1).for_each(|name| name.make_ascii_lowercase());
        Ok(words)
    }
}

/// Writes `value` as one argument, in quotes if it needs them.
pub(super) fn quote(value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_graphic() && !matches!(c, '"' | '\'' | '\\');
    if !value.is_empty() && value.chars().all(is_plain) {
        return value.to_owned();
    }
    let mut quoted = String::from('"');
    for c in value.chars() {
        // Writing to a string cannot fail.
        let _ = match c {
            '"' | '\\' => write!(quoted, "\\{c}"),
            _ if c.is_ascii_control() => write!(quoted, "\\x{:02x}", u32::from(c)),
            _ => quoted.write_char(c),
        };
    }
    quoted + "\""
}

/// One directive and where it is written.
pub(super) struct Directive {
    /// In lower case.
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) path: Rc<Path>,
    pub(super) line: usize,
}

impl Directive {
    /// Its only argument.
    pub(super) fn value(&self) -> Result<&str, ConfigError> {
        match &self.args[..] {
            [value] => Ok(value),
            [] => Err(self.error("needs a value")),
            _ => Err(self.error(
                "takes one value: quote one with spaces, and put comments on lines of their own",
            )),
        }
    }

    pub(super) fn source(&self) -> SettingSource {
        SettingSource::File(self.path.to_path_buf(), self.line)
    }

    /// An error in its line. `why` follows the directive's name.
    pub(super) fn error(&self, why: &str) -> ConfigError {
        ConfigError::Line(self.path.to_path_buf(), self.line, format!("{} {why}", self.name))
    }
}

/// The directives of `text`, with each `include` replaced by those of its files.
pub(super) fn read_directives(path: &Path, text: &str) -> Result<Vec<Directive>, ConfigError> {
    let mut expander = IncludeExpander::default();
    expander.add_file(path.into(), text, 0)?;
    Ok(expander.directives)
}

#[derive(Default)]
struct IncludeExpander {
    directives: Vec<Directive>,
    /// Redis changes its working directory as soon as it reads `dir`.
    dir: PathBuf,
    file_count: usize,
}

impl IncludeExpander {
    fn add_file(&mut self, path: Rc<Path>, text: &str, depth: usize) -> Result<(), ConfigError> {
        for line in lines(text) {
            let invalid =
                |why: &str| ConfigError::Line(path.to_path_buf(), line.number, why.into());
            let mut words = line.words().map_err(invalid)?.into_iter();
            let Some(name) = words.next() else { continue };
            let directive =
                Directive { name, args: words.collect(), path: path.clone(), line: line.number };
            if directive.name == "dir" {
                self.dir.push(directive.value()?);
            }
            match &*directive.name {
                "include" => self.include(&directive, depth)?,
                _ => self.directives.push(directive),
            }
        }
        Ok(())
    }

    fn include(&mut self, directive: &Directive, depth: usize) -> Result<(), ConfigError> {
        for path in self.matching_files(directive)? {
            self.file_count += 1;
            if depth == INCLUDE_DEPTH_MAX || self.file_count > INCLUDED_FILES_MAX {
                return Err(directive.error("reads too many files; does a file include itself?"));
            }
            // A device or a pipe may never end.
            let text = match path.metadata() {
                Ok(file) if !file.is_file() => Err("it is not a regular file".to_owned()),
                _ => CommentedText::read(&path).map(|file| file.text),
            };
            let unreadable =
                |why| directive.error(&format!("cannot read {}: {why}", path.display()));
            let text = text.map_err(unreadable)?;
            self.add_file(path.into(), &text, depth + 1)?;
        }
        Ok(())
    }

    /// The files that an `include` names, in alphabetical order. A pattern may match none.
    fn matching_files(&self, directive: &Directive) -> Result<Vec<PathBuf>, ConfigError> {
        let name = directive.value()?;
        if !name.contains(['*', '?', '[']) {
            return Ok(vec![self.dir.join(name)]);
        }
        // In glob(3), `**` is not recursive.
        let mut name: Vec<char> = name.chars().collect();
        name.dedup_by(|next, previous| *next == '*' && *previous == '*');
        let dir = PathBuf::from(glob::Pattern::escape(&self.dir.to_string_lossy()));
        let pattern = dir.join(String::from_iter(name));
        let options =
            glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
        let paths = glob::glob_with(&pattern.to_string_lossy(), options)
            .map_err(|why| directive.error(&format!("has an invalid pattern: {}", why.msg)))?;
        let paths: Result<Vec<_>, _> = paths.take(INCLUDED_FILES_MAX + 1).collect();
        paths.map_err(|why| directive.error(&format!("fails: {why}")))
    }
}
