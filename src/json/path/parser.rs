//! A recursive-descent parser of [paths](super).

use std::borrow::Cow;
use std::cmp::Ordering;
use std::num::IntErrorKind;

use super::{FilterOperand, FilterOperator, JsonPath, PathFilter, PathStep, syntax_error};
use crate::error::JsonError;
use crate::limits::{FILTER_DEPTH_MAX, PATH_SIZE_MAX};
use crate::parse::{as_utf8, parse_json};
use crate::value::Json;

pub(super) fn parse_path(text: &[u8]) -> Result<JsonPath<'_>, JsonError> {
    if text.len() > PATH_SIZE_MAX {
        return Err(syntax_error(PATH_SIZE_MAX, "the path is too long"));
    }
    // `$ref` is a name.
    let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..]);
    let mut parser = PathParser { rest: as_utf8(text)?, size: text.len(), depth: 0 };
    let mut steps = Vec::new();
    if !is_legacy || text == b"." {
        parser.rest = &parser.rest[1..];
    } else if !parser.rest.starts_with(['.', '[']) {
        steps.push(parser.child()?);
    }
    steps.extend(parser.steps()?);
    match parser.rest {
        "" => Ok(JsonPath { steps, is_legacy }),
        _ => Err(parser.expected("'.', '[', the end")),
    }
}

struct PathParser<'a> {
    rest: &'a str,
    size: usize,
    depth: usize,
}

fn is_name_char(one: char) -> bool {
    one.is_ascii_alphanumeric() || !one.is_ascii() || "_-$:/#%^~+`\\;{}".contains(one)
}

const QUOTES: [char; 2] = ['"', '\''];

impl<'a> PathParser<'a> {
    fn position(&self) -> usize {
        self.size - self.rest.len()
    }

    fn expected(&self, what: &str) -> JsonError {
        syntax_error(self.position(), format_args!("expected one of the following: {what}"))
    }

    /// Skips white space, and returns what follows.
    fn peek(&mut self) -> &'a str {
        self.rest = self.rest.trim_ascii_start();
        self.rest
    }

    fn accept(&mut self, token: &str) -> bool {
        self.peek().strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<(), JsonError> {
        if self.accept(token) { Ok(()) } else { Err(self.expected(&format!("'{token}'"))) }
    }

    /// Consumes a run of characters, if `convert` accepts it.
    fn word<T>(
        &mut self,
        is_part: fn(char) -> bool,
        convert: fn(&'a str) -> Option<T>,
    ) -> Option<T> {
        let rest = self.peek();
        let (word, rest) = rest.split_at(rest.find(|one| !is_part(one)).unwrap_or(rest.len()));
        Some(word).filter(|word| !word.is_empty()).and_then(convert).inspect(|_| self.rest = rest)
    }

    fn separated<T>(
        &mut self,
        separator: &str,
        item: fn(&mut Self) -> Result<T, JsonError>,
    ) -> Result<Vec<T>, JsonError> {
        let mut items = vec![item(self)?];
        while self.accept(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn steps(&mut self) -> Result<Vec<PathStep<'a>>, JsonError> {
        let mut steps = Vec::new();
        loop {
            if self.accept("..") {
                steps.push(PathStep::Descendants);
            } else if !self.accept(".") && !self.rest.starts_with('[') {
                return Ok(steps);
            }
            steps.push(self.child()?);
        }
    }

    /// Steps of which the first needs no dot.
    fn bare_steps(&mut self) -> Result<Vec<PathStep<'a>>, JsonError> {
        let is_bare = self.rest.starts_with(|first| is_name_char(first) || first == '*');
        let first = is_bare.then(|| self.child()).transpose()?;
        Ok(first.into_iter().chain(self.steps()?).collect())
    }

    fn child(&mut self) -> Result<PathStep<'a>, JsonError> {
        if self.accept("[") {
            let selector = self.selector()?;
            return self.require("]").map(|()| selector);
        }
        if self.accept("*") {
            return Ok(PathStep::Children);
        }
        let step = self.word(is_name_char, |name| Some(PathStep::Names(vec![name.into()])));
        step.ok_or_else(|| self.expected("a name, '*', '['"))
    }

    fn selector(&mut self) -> Result<PathStep<'a>, JsonError> {
        if self.accept("*") {
            return Ok(PathStep::Children);
        }
        if self.accept("?") {
            return Ok(PathStep::Filter(Box::new(self.filter()?)));
        }
        if self.rest.starts_with(QUOTES) {
            return self.separated(",", |parser| parser.string(false)).map(PathStep::Names);
        }
        let (before, start) = (self.rest, self.integer());
        if self.accept(":") {
            let (start, end) = (start.unwrap_or(0), self.integer().unwrap_or(i64::MAX));
            return match self.accept(":").then(|| self.integer()).flatten().unwrap_or(1) {
                stride @ 1.. => Ok(PathStep::Slice { start, end, stride: stride as usize }),
                _ => Err(self.expected("a positive step")),
            };
        }
        start.ok_or_else(|| self.expected("a quoted name, an index, a slice, '*', '?'"))?;
        self.rest = before;
        let index = |parser: &mut Self| parser.integer().ok_or_else(|| parser.expected("an index"));
        self.separated(",", index).map(PathStep::Indexes)
    }

    /// One beyond 64 bits is as good as the nearest within them.
    fn integer(&mut self) -> Option<i64> {
        let parse = |digits: &str| match digits.parse::<i64>().map_err(|why| *why.kind()) {
            Err(IntErrorKind::PosOverflow) => Some(i64::MAX),
            Err(IntErrorKind::NegOverflow) => Some(i64::MIN),
            parsed => parsed.ok(),
        };
        self.word(|one| one.is_ascii_digit() || one == '-', parse)
    }

    /// A backslash escapes itself and quotes, and unless `is_pattern` what it does in JSON. Any other
    /// stays, so `"\d"` reaches a regular expression.
    fn string(&mut self, is_pattern: bool) -> Result<Cow<'a, str>, JsonError> {
        let mut chars = self.peek().chars();
        let quote = chars.next().filter(|first| QUOTES.contains(first));
        let (quote, mut text) = (quote.ok_or_else(|| self.expected("a string"))?, String::new());
        while let Some(one) = chars.next() {
            self.rest = chars.as_str();
            match one {
                '\\' if self.rest.starts_with(['\\', '"', '\'']) => text.extend(chars.next()),
                '\\' if !is_pattern => {
                    let (decoded, rest) = decode_escape(self.rest).unwrap_or((one, self.rest));
                    text.push(decoded);
                    chars = rest.chars();
                }
                _ if one == quote => return Ok(text.into()),
                _ => text.push(one),
            }
        }
        Err(self.expected("a closing quote"))
    }

    fn filter(&mut self) -> Result<PathFilter<'a>, JsonError> {
        if self.depth == FILTER_DEPTH_MAX {
            return Err(syntax_error(self.position(), "filters are nested too deeply"));
        }
        self.depth += 1;
        let all =
            |parser: &mut Self| Ok(joined(parser.separated("&&", Self::test)?, PathFilter::All));
        let any = joined(self.separated("||", all)?, PathFilter::Any);
        self.depth -= 1;
        Ok(any)
    }

    fn test(&mut self) -> Result<PathFilter<'a>, JsonError> {
        if self.accept("(") {
            let filter = self.filter()?;
            return self.require(")").map(|()| filter);
        }
        let left = self.operand(false)?;
        let operators = [
            ("==", FilterOperator::Equal),
            ("!=", FilterOperator::NotEqual),
            ("<=", FilterOperator::Order(Ordering::is_le)),
            (">=", FilterOperator::Order(Ordering::is_ge)),
            ("<", FilterOperator::Order(Ordering::is_lt)),
            (">", FilterOperator::Order(Ordering::is_gt)),
            ("=~", FilterOperator::Matches(self.position())),
        ];
        Ok(match operators.into_iter().find(|(token, _)| self.accept(token)) {
            Some((token, operator)) => {
                PathFilter::Compare(left, operator, self.operand(token == "=~")?)
            }
            None => PathFilter::Exists(left),
        })
    }

    fn operand(&mut self, is_pattern: bool) -> Result<FilterOperand<'a>, JsonError> {
        if self.accept("@") {
            return self.bare_steps().map(FilterOperand::Current);
        }
        if self.accept("$") {
            return self.bare_steps().map(FilterOperand::Root);
        }
        if self.rest.starts_with(QUOTES) {
            return self.string(is_pattern).map(Json::String).map(FilterOperand::Literal);
        }
        let is_part = |one: char| one.is_ascii_alphanumeric() || "+-.".contains(one);
        let literal = self.word(is_part, |word| parse_json(word.as_bytes(), None).ok());
        let expected = || self.expected("'@', '$', a string, a number, true, false, null");
        literal.map(FilterOperand::Literal).ok_or_else(expected)
    }
}

/// The character of the JSON escape that follows a backslash, and the text after it.
fn decode_escape(text: &str) -> Option<(char, &str)> {
    // A letter, a code point, or a surrogate pair.
    [1, 5, 11].into_iter().find_map(|size| {
        let (escape, rest) = text.split_at_checked(size)?;
        Some((serde_json::from_str(&format!("\"\\{escape}\"")).ok()?, rest))
    })
}

fn joined<'a>(
    mut filters: Vec<PathFilter<'a>>,
    join: fn(Vec<PathFilter<'a>>) -> PathFilter<'a>,
) -> PathFilter<'a> {
    if filters.len() == 1 { filters.remove(0) } else { join(filters) }
}
