//! Turns a client's JSON into the text that is stored.
//!
//! Most documents need only their white space removed, which one pass does without a tree. It
//! declines at an error, a limit or a repeated name, and leaves those to the parser and printer.
//! They also rewrite each scalar that is not plainly in its stored form.

use crate::error::JsonError;
use crate::limits::{DOCUMENT_SIZE_MAX, ValueCount, descend};
use crate::parse::parse_json;
use crate::print::document_text;

/// Validates a document, and returns its [stored text](document_text).
pub fn compact_text(text: &[u8]) -> Result<Vec<u8>, JsonError> {
    compact_in_one_pass(text).map_or_else(|| reprint(text), Ok)
}

pub(crate) fn reprint(text: &[u8]) -> Result<Vec<u8>, JsonError> {
    document_text(&parse_json(text, None)?, text.len())
}

pub(crate) fn compact_in_one_pass(text: &[u8]) -> Option<Vec<u8>> {
    if text.len() > DOCUMENT_SIZE_MAX || str::from_utf8(text).is_err() {
        return None;
    }
    let (out, count) = (Vec::with_capacity(text.len()), ValueCount::default());
    let mut pass = TextCompactor { text, at: 0, copied: 0, out, count, names: Vec::new() };
    pass.value(0)?;
    let is_at_end = pass.peek().is_none();
    pass.replace_from(pass.at, &[]);
    (is_at_end && pass.out.len() <= DOCUMENT_SIZE_MAX).then_some(pass.out)
}

struct TextCompactor<'a> {
    text: &'a [u8],
    at: usize,
    /// The text before this is in `out`.
    copied: usize,
    out: Vec<u8>,
    count: ValueCount,
    /// The names in all open objects.
    names: Vec<&'a [u8]>,
}

impl<'a> TextCompactor<'a> {
    /// Puts `new` in the place of what was read from `start` on.
    fn replace_from(&mut self, start: usize, new: &[u8]) {
        self.out.extend_from_slice(&self.text[self.copied..start]);
        self.out.extend_from_slice(new);
        self.copied = self.at;
    }

    #[inline(always)]
    fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = &self.text[self.at..];
        let size = rest.iter().position(|&byte| !is_skipped(byte)).unwrap_or(rest.len());
        self.at += size;
        &rest[..size]
    }

    /// Drops white space, and returns the next byte.
    #[inline(always)]
    fn peek(&mut self) -> Option<u8> {
        let start = self.at;
        if *self.text.get(start)? <= b' ' {
            self.skip_while(|byte| matches!(byte, b' ' | b'\n' | b'\r' | b'\t'));
            self.replace_from(start, &[]);
        }
        self.text.get(self.at).copied()
    }

    #[inline(always)]
    fn accept(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        let (first, start) = (self.peek()?, self.at);
        let is_plain = match first {
            b'[' => return self.container(b']', descend(depth).ok()?),
            b'{' => return self.container(b'}', descend(depth).ok()?),
            b'"' => self.string()?,
            _ => {
                is_plain_word(self.skip_while(|it| it > b' ' && !matches!(it, b',' | b']' | b'}')))
            }
        };
        if !is_plain {
            self.replace_from(start, &reprint(&self.text[start..self.at]).ok()?);
        }
        Some(())
    }

    /// Skips a string, and returns whether it is free of escapes.
    #[inline(always)]
    fn string(&mut self) -> Option<bool> {
        self.accept(b'"')?;
        let mut is_plain = true;
        loop {
            self.skip_while(|byte| byte >= b' ' && byte != b'"' && byte != b'\\');
            match self.text[self.at..] {
                [b'"', ..] => return self.accept(b'"').map(|()| is_plain),
                [b'\\', _, ..] => (self.at, is_plain) = (self.at + 2, false),
                _ => return None,
            }
        }
    }

    fn container(&mut self, close: u8, depth: usize) -> Option<()> {
        self.at += 1;
        let (outer_names, mut has_more) = (self.names.len(), self.peek()? != close);
        let mut rewritten_names = Vec::new();
        while has_more {
            if close == b'}' {
                let start = self.peek().map(|_| self.at)?;
                if self.string()? {
                    self.names.push(&self.text[start..self.at]);
                } else {
                    let name = reprint(&self.text[start..self.at]).ok()?;
                    self.replace_from(start, &name);
                    rewritten_names.push(name);
                }
                self.accept(b':')?;
            }
            self.count.add(1).ok()?;
            self.value(depth)?;
            has_more = self.accept(b',').is_some();
        }
        let names = &mut self.names[outer_names..];
        let is_valid = if rewritten_names.is_empty() {
            are_distinct(names)
        } else {
            let rewritten = rewritten_names.iter().map(Vec::as_slice);
            are_distinct(&mut Vec::from_iter(rewritten.chain(names.iter().copied())))
        };
        self.names.truncate(outer_names);
        self.accept(close).filter(|()| is_valid)
    }
}

fn are_distinct(names: &mut [&[u8]]) -> bool {
    names.sort_unstable_by_key(|name| (name.len(), name[1], *name));
    names.windows(2).all(|pair| pair[0] != pair[1])
}

/// Whether this is a keyword, or a number that is printed as it is. A double keeps 15 digits.
fn is_plain_word(word: &[u8]) -> bool {
    let number = word.strip_prefix(b"-").unwrap_or(word);
    match number.split_at(number.iter().take_while(|byte| byte.is_ascii_digit()).count()) {
        ([b'1'..=b'9', ..], []) => number.len() <= 18,
        (b"0" | [b'1'..=b'9', ..], [b'.', decimals @ ..]) => {
            number.len() <= 16
                && matches!(decimals, b"0" | [.., b'1'..=b'9'])
                && decimals.iter().all(u8::is_ascii_digit)
                && !decimals.starts_with(b"0000")
        }
        _ => matches!(word, b"0" | b"true" | b"false" | b"null"),
    }
}
