//! Lua pattern matching.
//!
//! Lua's own matcher can overflow the native stack, and can backtrack indefinitely without being
//! interruptible. This one limits its depth and polls periodically for a kill.
//!
//! A pattern ends at its first zero byte, as in Lua 5.1.

use mlua::{Lua, Value};
use smallvec::SmallVec;

use super::error::error_outside_prelude;
use super::run::RunContext;

/// Maximum number of captures in a pattern.
const CAPTURES_MAX: usize = 32;

/// Maximum recursion depth of a match: one level for each capture, `*`, `+`, `-` and `?` on the
/// path.
const DEPTH_MAX: usize = 1000;

const ESCAPE: u8 = b'%';

#[derive(Clone, Copy, Debug)]
struct Capture {
    start: usize,
    len: CaptureLen,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CaptureLen {
    /// The capture is not closed yet.
    Open,
    /// `()`: a position capture.
    Position,
    Bytes(usize),
}

/// The state of matching one pattern against one text.
pub(crate) struct PatternMatcher<'a> {
    lua: &'a Lua,
    run: &'a RunContext,
    text: &'a [u8],
    pattern: &'a [u8],
    captures: SmallVec<Capture, 4>,
    depth: usize,
}

type MatchResult = mlua::Result<Option<usize>>;

impl<'a> PatternMatcher<'a> {
    /// Creates a matcher. `pattern` has had its anchor removed.
    pub(crate) fn new(
        lua: &'a Lua,
        run: &'a RunContext,
        text: &'a [u8],
        pattern: &'a [u8],
    ) -> PatternMatcher<'a> {
        let pattern = super::error_report::until_nul(pattern);
        PatternMatcher { lua, run, text, pattern, captures: SmallVec::new(), depth: 0 }
    }

    /// The end of the match that starts at `at`, if there is one.
    pub(crate) fn match_at(&mut self, at: usize) -> MatchResult {
        self.captures.clear();
        self.depth = 0;
        self.matches(at, 0)
    }

    #[cold]
    fn error(&self, text: &str) -> mlua::Error {
        error_outside_prelude(self.lua, text)
    }

    /// The pattern's byte, or zero past its end.
    #[inline]
    fn at(&self, index: usize) -> u8 {
        self.pattern.get(index).copied().unwrap_or(0)
    }

    /// Matches the pattern from `p` against the text from `s`, one level deeper.
    fn recurse(&mut self, s: usize, p: usize) -> MatchResult {
        if self.depth == DEPTH_MAX {
            return Err(self.error("pattern too complex"));
        }
        self.depth += 1;
        let end = self.matches(s, p);
        self.depth -= 1;
        end
    }

    fn matches(&mut self, mut s: usize, mut p: usize) -> MatchResult {
        loop {
            self.run.step()?;
            match self.at(p) {
                0 => return Ok(Some(s)),
                b'(' if self.at(p + 1) == b')' => {
                    return self.open_capture(s, p + 2, CaptureLen::Position);
                }
                b'(' => return self.open_capture(s, p + 1, CaptureLen::Open),
                b')' => return self.close_capture(s, p + 1),
                b'$' if self.at(p + 1) == 0 => {
                    return Ok((s == self.text.len()).then_some(s));
                }
                ESCAPE if self.at(p + 1) == b'b' => match self.match_balanced(s, p + 2)? {
                    Some(end) => (s, p) = (end, p + 4),
                    None => return Ok(None),
                },
                ESCAPE if self.at(p + 1) == b'f' => {
                    p += 2;
                    if self.at(p) != b'[' {
                        return Err(self.error("missing '[' after '%f' in pattern"));
                    }
                    let end = self.class_end(p)?;
                    let before = if s == 0 { 0 } else { self.text[s - 1] };
                    let here = self.text.get(s).copied().unwrap_or(0);
                    if self.in_set(before, p, end - 1) || !self.in_set(here, p, end - 1) {
                        return Ok(None);
                    }
                    p = end;
                }
                ESCAPE if self.at(p + 1).is_ascii_digit() => {
                    match self.match_back_reference(s, self.at(p + 1))? {
                        Some(end) => (s, p) = (end, p + 2),
                        None => return Ok(None),
                    }
                }
                _ => {
                    let end = self.class_end(p)?;
                    let is_one = s < self.text.len() && self.matches_single(self.text[s], p, end);
                    match self.at(end) {
                        b'?' => {
                            if is_one && let Some(end) = self.recurse(s + 1, end + 1)? {
                                return Ok(Some(end));
                            }
                            p = end + 1;
                        }
                        b'*' => return self.match_greedy(s, p, end),
                        b'+' => {
                            return if is_one {
                                self.match_greedy(s + 1, p, end)
                            } else {
                                Ok(None)
                            };
                        }
                        b'-' => return self.match_lazy(s, p, end),
                        _ if is_one => (s, p) = (s + 1, end),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// Where the class that begins at `p` ends: one byte, `%x` or `[…]`.
    fn class_end(&self, p: usize) -> mlua::Result<usize> {
        match self.at(p) {
            ESCAPE if self.at(p + 1) == 0 => Err(self.error("malformed pattern (ends with '%')")),
            ESCAPE => Ok(p + 2),
            b'[' => {
                let mut end = p + 1 + usize::from(self.at(p + 1) == b'^');
                // The first byte of a set is a member, even if it is `]`.
                loop {
                    match self.at(end) {
                        0 => return Err(self.error("malformed pattern (missing ']')")),
                        ESCAPE if self.at(end + 1) != 0 => end += 2,
                        _ => end += 1,
                    }
                    if self.at(end) == b']' {
                        return Ok(end + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    fn matches_single(&self, byte: u8, p: usize, end: usize) -> bool {
        match self.pattern[p] {
            b'.' => true,
            ESCAPE => is_of_class(byte, self.pattern[p + 1]),
            b'[' => self.in_set(byte, p, end - 1),
            literal => literal == byte,
        }
    }

    /// Whether `byte` is in the set from its `[` at `p` to its `]` at `end`.
    fn in_set(&self, byte: u8, mut p: usize, end: usize) -> bool {
        let is_inverse = self.at(p + 1) == b'^';
        p += 1 + usize::from(is_inverse);
        while p < end {
            let first = self.pattern[p];
            if first == ESCAPE {
                if is_of_class(byte, self.at(p + 1)) {
                    return !is_inverse;
                }
                p += 2;
            } else if self.at(p + 1) == b'-' && p + 2 < end {
                if (first..=self.pattern[p + 2]).contains(&byte) {
                    return !is_inverse;
                }
                p += 3;
            } else {
                if first == byte {
                    return !is_inverse;
                }
                p += 1;
            }
        }
        is_inverse
    }

    /// `*`: takes as many as possible, then backtracks.
    fn match_greedy(&mut self, s: usize, p: usize, end: usize) -> MatchResult {
        let mut count = 0;
        while s + count < self.text.len() && self.matches_single(self.text[s + count], p, end) {
            count += 1;
            self.run.step()?;
        }
        loop {
            if let Some(end) = self.recurse(s + count, end + 1)? {
                return Ok(Some(end));
            }
            if count == 0 {
                return Ok(None);
            }
            count -= 1;
        }
    }

    /// `-`: takes as few as possible.
    fn match_lazy(&mut self, mut s: usize, p: usize, end: usize) -> MatchResult {
        loop {
            if let Some(end) = self.recurse(s, end + 1)? {
                return Ok(Some(end));
            }
            if s == self.text.len() || !self.matches_single(self.text[s], p, end) {
                return Ok(None);
            }
            s += 1;
        }
    }

    fn open_capture(&mut self, s: usize, p: usize, len: CaptureLen) -> MatchResult {
        if self.captures.len() == CAPTURES_MAX {
            return Err(self.error("too many captures"));
        }
        let count = self.captures.len();
        self.captures.push(Capture { start: s, len });
        let end = self.recurse(s, p)?;
        if end.is_none() {
            self.captures.truncate(count);
        }
        Ok(end)
    }

    fn close_capture(&mut self, s: usize, p: usize) -> MatchResult {
        let open = self.captures.iter().rposition(|capture| capture.len == CaptureLen::Open);
        let open = open.ok_or_else(|| self.error("invalid pattern capture"))?;
        self.captures[open].len = CaptureLen::Bytes(s - self.captures[open].start);
        let end = self.recurse(s, p)?;
        if end.is_none() {
            self.captures[open].len = CaptureLen::Open;
        }
        Ok(end)
    }

    /// `%bxy`: from an x to the y that balances it.
    fn match_balanced(&self, s: usize, p: usize) -> MatchResult {
        let (opens, closes) = (self.at(p), self.at(p + 1));
        if opens == 0 || closes == 0 {
            return Err(self.error("unbalanced pattern"));
        }
        if self.text.get(s) != Some(&opens) {
            return Ok(None);
        }
        let mut depth = 1;
        for (at, &byte) in self.text.iter().enumerate().skip(s + 1) {
            self.run.step()?;
            if byte == closes {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(at + 1));
                }
            } else if byte == opens {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// `%1` to `%9`: a back-reference to a capture.
    fn match_back_reference(&self, s: usize, digit: u8) -> MatchResult {
        let capture = usize::from(digit).checked_sub(usize::from(b'1'));
        match capture.and_then(|capture| self.captures.get(capture)) {
            Some(&Capture { start, len: CaptureLen::Bytes(len) }) => {
                let text = &self.text[start..start + len];
                Ok(self.text[s..].starts_with(text).then_some(s + len))
            }
            // A position capture has no text to match.
            Some(Capture { len: CaptureLen::Position, .. }) => Ok(None),
            _ => Err(self.error("invalid capture index")),
        }
    }

    /// The captures of a match from `start` to `end`; the whole match if the pattern has none.
    pub(crate) fn captures(&self, start: usize, end: usize) -> mlua::Result<SmallVec<Value, 4>> {
        (0..self.captures.len().max(1)).map(|index| self.capture(index, start, end)).collect()
    }

    /// The captures, none if the pattern has none.
    pub(crate) fn explicit_captures(&self) -> mlua::Result<SmallVec<Value, 4>> {
        (0..self.captures.len()).map(|index| self.capture(index, 0, 0)).collect()
    }

    /// Capture `index`, from 0.
    pub(crate) fn capture(&self, index: usize, start: usize, end: usize) -> mlua::Result<Value> {
        let text = match self.captures.get(index) {
            None if index == 0 => &self.text[start..end],
            None => return Err(self.error("invalid capture index")),
            Some(Capture { len: CaptureLen::Open, .. }) => {
                return Err(self.error("unfinished capture"));
            }
            Some(capture) => match capture.len {
                CaptureLen::Bytes(len) => &self.text[capture.start..capture.start + len],
                _ => return Ok(Value::Integer(capture.start as i64 + 1)),
            },
        };
        // Captures may overlap, so together they can be many times as long as the text.
        if index > 0 {
            let len = |capture: &Capture| match capture.len {
                CaptureLen::Bytes(len) => len,
                _ => 0,
            };
            self.run.check_size(self.captures[..=index].iter().map(len).sum())?;
        }
        self.lua.create_string(text).map(Value::String)
    }
}

/// Whether `byte` is in `%class`, in the C locale.
fn is_of_class(byte: u8, class: u8) -> bool {
    let is_match = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_match != class.is_ascii_uppercase()
}
