//! Writes trees as text, byte for byte as Redis does.

use crate::error::JsonError;
use crate::limits::{DOCUMENT_SIZE_MAX, OUTPUT_SIZE_MAX, ValueCount, WorkBudget};
use crate::read::PathMatch;
use crate::value::{Json, JsonNumber};

/// The white space of JSON.GET. The default is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Spacing<'a> {
    /// Starts a line, once per level.
    pub indent: &'a [u8],
    /// Ends a line.
    pub newline: &'a [u8],
    /// Follows a colon.
    pub space: &'a [u8],
}

/// The compact text in which `root` is stored, if that is within the limits and so can be parsed
/// again. `size_hint` is its likely size.
pub fn document_text(root: &Json<'_>, size_hint: usize) -> Result<Vec<u8>, JsonError> {
    let mut printer =
        JsonPrinter::with_limit(Spacing::default(), PrintLimit::Document(ValueCount::default()));
    printer.out.reserve(size_hint);
    printer.value(root).and_then(|()| printer.finish())
}

enum PrintLimit<'a> {
    Document(ValueCount),
    /// With the bytes that are paid for.
    Reply(&'a WorkBudget, usize),
}

/// Builds one text.
pub struct JsonPrinter<'a> {
    out: Vec<u8>,
    spacing: Spacing<'a>,
    depth: usize,
    limit: PrintLimit<'a>,
}

const IN_MEMORY: &str = "writing to memory succeeds";

impl<'a> JsonPrinter<'a> {
    /// A printer of a reply.
    pub fn new(spacing: Spacing<'a>, budget: &'a WorkBudget) -> JsonPrinter<'a> {
        JsonPrinter::with_limit(spacing, PrintLimit::Reply(budget, 0))
    }

    fn with_limit(spacing: Spacing<'a>, limit: PrintLimit<'a>) -> JsonPrinter<'a> {
        JsonPrinter { out: Vec::new(), spacing, depth: 0, limit }
    }

    /// The text.
    pub fn finish(mut self) -> Result<Vec<u8>, JsonError> {
        self.check_limit(0).map(|()| self.out)
    }

    /// Checks the text so far, and counts `values` more.
    #[inline]
    fn check_limit(&mut self, values: usize) -> Result<(), JsonError> {
        let size = self.out.len();
        match &mut self.limit {
            PrintLimit::Document(_) if size > DOCUMENT_SIZE_MAX => Err(JsonError::TooLarge),
            PrintLimit::Document(count) => count.add(values),
            PrintLimit::Reply(budget, paid) => {
                budget.spend_on_output(std::mem::replace(paid, size)..size)
            }
        }
    }

    /// Writes a value.
    pub fn value(&mut self, value: &Json<'_>) -> Result<(), JsonError> {
        match value {
            Json::Null => self.out.extend_from_slice(b"null"),
            Json::Bool(true) => self.out.extend_from_slice(b"true"),
            Json::Bool(false) => self.out.extend_from_slice(b"false"),
            Json::Number(number) => put_number(&mut self.out, *number),
            Json::String(text) => self.string(text),
            Json::Array(items) => return self.container(*b"[]", items, Self::value),
            Json::Object(members) => return self.object(members, Self::value),
        }
        Ok(())
    }

    /// Writes a match. Its stored text is copied if that has the right spacing.
    pub fn found(&mut self, found: &PathMatch<'_>) -> Result<(), JsonError> {
        match found {
            PathMatch::Text(document, start) if self.spacing == Spacing::default() => {
                self.out.extend_from_slice(&document.text[document.span(*start)?]);
                Ok(())
            }
            _ => self.value(&*found.tree()?),
        }
    }

    /// Writes an array of these matches.
    pub fn array(&mut self, items: &[PathMatch<'_>]) -> Result<(), JsonError> {
        self.container(*b"[]", items, Self::found)
    }

    /// Writes an object whose values `write` writes.
    pub fn object<T, E: From<JsonError>>(
        &mut self,
        members: &[(impl AsRef<str>, T)],
        mut write: impl FnMut(&mut Self, &T) -> Result<(), E>,
    ) -> Result<(), E> {
        self.container(*b"{}", members, |printer, (name, value)| {
            printer.string(name.as_ref());
            printer.out.push(b':');
            if !printer.spacing.space.is_empty() {
                printer.out.extend_from_slice(printer.spacing.space);
            }
            write(printer, value)
        })
    }

    fn container<T, E: From<JsonError>>(
        &mut self,
        [open, close]: [u8; 2],
        items: &[T],
        mut write: impl FnMut(&mut Self, &T) -> Result<(), E>,
    ) -> Result<(), E> {
        let has_lines = !self.spacing.newline.is_empty() || !self.spacing.indent.is_empty();
        self.out.push(open);
        self.depth += 1;
        for (at, item) in items.iter().enumerate() {
            if at > 0 {
                self.out.push(b',');
            }
            if has_lines {
                self.break_line()?;
            }
            self.check_limit(1)?;
            write(self, item)?;
        }
        self.depth -= 1;
        if has_lines && !items.is_empty() {
            self.break_line()?;
        }
        self.out.push(close);
        Ok(())
    }

    fn break_line(&mut self) -> Result<(), JsonError> {
        let Spacing { indent, newline, .. } = self.spacing;
        if self.out.len() + newline.len() + self.depth * indent.len() > OUTPUT_SIZE_MAX {
            return Err(JsonError::OutputTooLarge);
        }
        self.out.extend_from_slice(newline);
        if !indent.is_empty() {
            (0..self.depth).for_each(|_| self.out.extend_from_slice(indent));
        }
        Ok(())
    }

    fn string(&mut self, text: &str) {
        serde_json::to_writer(&mut self.out, text).expect(IN_MEMORY);
    }
}

/// A string as it is stored.
pub(crate) fn quoted(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 2);
    serde_json::to_writer(&mut out, text).expect(IN_MEMORY);
    out
}

fn put_number(out: &mut Vec<u8>, number: JsonNumber) {
    match number {
        JsonNumber::Signed(it) => out.extend_from_slice(itoa::Buffer::new().format(it).as_bytes()),
        JsonNumber::Unsigned(it) => {
            out.extend_from_slice(itoa::Buffer::new().format(it).as_bytes())
        }
        JsonNumber::Float(number) => {
            let start = out.len();
            serde_json::to_writer(&mut *out, &number).expect(IN_MEMORY);
            // Redis gives a positive exponent no sign.
            if let Some(at) = out[start..].iter().position(|&byte| byte == b'+') {
                out.remove(start + at);
            }
        }
    }
}
