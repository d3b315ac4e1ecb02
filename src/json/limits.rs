//! The limits of documents and paths, and the work budget of a request.

use std::cell::Cell;
use std::ops::Range;

use crate::error::JsonError;
use crate::value::Json;

/// Bytes of a document's text.
pub const DOCUMENT_SIZE_MAX: usize = 64 << 20;

/// Values in a document. Each takes 32 bytes or more while it is parsed, however short its text.
pub(crate) const VALUES_MAX: usize = 8_000_000;

const UNTRIMMED_VALUES_MAX: usize = 100_000;

/// Nested arrays and objects.
pub(crate) const DEPTH_MAX: usize = 128;

/// Bytes of a reply about one document, which indentation and overlapping matches multiply.
pub(crate) const OUTPUT_SIZE_MAX: usize = 4 * DOCUMENT_SIZE_MAX;

/// Bytes of a path.
pub(crate) const PATH_SIZE_MAX: usize = 64 << 10;

/// Nested filters and parentheses in a path.
pub(crate) const FILTER_DEPTH_MAX: usize = 32;

const BASE_STEPS: usize = 4_000_000;
const STEPS_PER_INPUT_BYTE: usize = 8;

/// About a second.
const STEPS_MAX: usize = 64_000_000;

/// So many bytes are copied or compared in one step.
const BYTES_PER_STEP: usize = 16;

/// The steps that a request may still take. A step is about the visit of one value. The budget
/// grows with the input, so it allows a few passes over any document, but not `$..*..*..*`.
#[derive(Debug)]
pub struct WorkBudget {
    granted: Cell<usize>,
    left: Cell<usize>,
}

impl Default for WorkBudget {
    fn default() -> WorkBudget {
        WorkBudget { granted: Cell::new(BASE_STEPS), left: Cell::new(BASE_STEPS) }
    }
}

impl WorkBudget {
    /// Adds the allowance for `size` bytes of JSON.
    pub(crate) fn allow_input(&self, size: usize) {
        let added = (size * STEPS_PER_INPUT_BYTE).min(STEPS_MAX - self.granted.get());
        self.granted.set(self.granted.get() + added);
        self.left.set(self.left.get() + added);
    }

    #[cfg(test)]
    pub(crate) fn spent(&self) -> usize {
        self.granted.get() - self.left.get()
    }

    pub(crate) fn spend(&self, steps: usize) -> Result<(), JsonError> {
        self.left.set(self.left.get().checked_sub(steps).ok_or(JsonError::TooMuchWork)?);
        Ok(())
    }

    /// Pays for copying or comparing `size` bytes.
    pub(crate) fn spend_bytes(&self, size: usize) -> Result<(), JsonError> {
        self.spend(1 + size / BYTES_PER_STEP)
    }

    /// Pays for this part of a reply, which must end within the limit.
    pub fn spend_on_output(&self, part: Range<usize>) -> Result<(), JsonError> {
        if part.end > OUTPUT_SIZE_MAX {
            Err(JsonError::OutputTooLarge)
        } else {
            self.spend_bytes(part.len())
        }
    }
}

/// What a value takes of each limit.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Extent {
    pub(crate) values: usize,
    /// Bytes of its strings and names.
    pub(crate) text_size: usize,
    pub(crate) depth: usize,
}

impl Extent {
    pub(crate) fn of(value: &Json<'_>) -> Extent {
        let scalar = Extent { values: 1, text_size: 0, depth: 0 };
        let with = |all: Extent, name: &str, child: &Json<'_>| {
            let Extent { values, text_size, depth } = Extent::of(child);
            Extent {
                values: all.values + values,
                text_size: all.text_size + name.len() + text_size,
                depth: all.depth.max(depth + 1),
            }
        };
        let empty = Extent { depth: 1, ..scalar };
        match value {
            Json::String(text) => Extent { text_size: text.len(), ..scalar },
            Json::Array(items) => items.iter().fold(empty, |all, item| with(all, "", item)),
            Json::Object(members) => members.iter().fold(empty, |all, it| with(all, &it.0, &it.1)),
            _ => scalar,
        }
    }

    /// The cost of copying the value.
    pub(crate) fn steps(self) -> usize {
        self.values + self.text_size / BYTES_PER_STEP
    }
}

/// Counts the values of a document that is being read or written.
#[derive(Default)]
pub(crate) struct ValueCount(Cell<usize>);

impl ValueCount {
    /// Frees the spare capacity in a large document, where it would be most of the tree.
    #[inline]
    pub(crate) fn trim<T>(&self, mut children: Vec<T>) -> Vec<T> {
        if self.0.get() > UNTRIMMED_VALUES_MAX {
            children.shrink_to_fit();
        }
        children
    }

    #[inline]
    pub(crate) fn add(&self, count: usize) -> Result<(), JsonError> {
        self.0.set(self.0.get() + count);
        if self.0.get() > VALUES_MAX { Err(JsonError::TooLarge) } else { Ok(()) }
    }
}

/// The depth inside a container that has `depth` others around it.
#[inline]
pub(crate) fn descend(depth: usize) -> Result<usize, JsonError> {
    if depth < DEPTH_MAX { Ok(depth + 1) } else { Err(JsonError::TooDeep) }
}
