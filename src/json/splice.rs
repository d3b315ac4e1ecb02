//! A splice: the replacement of some bytes of a document's text.

use std::iter::zip;
use std::ops::Range;

/// A change of a text. In a sequence, each refers to the result of the one before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Splice {
    /// The bytes that go.
    pub removed: Range<usize>,
    /// What takes their place.
    pub added: Vec<u8>,
}

impl Splice {
    /// The shortest one that turns `old`, which is at `offset`, into `new`.
    pub(crate) fn between(offset: usize, old: &[u8], mut new: Vec<u8>) -> Splice {
        let before = zip(old, &new).take_while(|(one, other)| one == other).count();
        let from_end = zip(old[before..].iter().rev(), new[before..].iter().rev());
        let after = from_end.take_while(|(one, other)| one == other).count();
        new.truncate(new.len() - after);
        new.drain(..before);
        Splice { removed: offset + before..offset + old.len() - after, added: new }
    }

    /// The size of its result, for a text of `size` bytes; `None` if it does not lie within that.
    pub fn size_after(&self, size: usize) -> Option<usize> {
        let Range { start, end } = self.removed;
        (start <= end && end <= size).then(|| size - (end - start) + self.added.len())
    }

    /// Applies it.
    ///
    /// # Panics
    /// If it does not lie within `text`.
    pub fn apply_to(&self, text: &mut Vec<u8>) {
        text.splice(self.removed.clone(), self.added.iter().copied());
    }
}

/// The result of applying `splices` to `text`.
///
/// # Panics
/// As [`Splice::apply_to`].
pub fn spliced(text: &[u8], splices: &[Splice]) -> Vec<u8> {
    let added: usize = splices.iter().map(|splice| splice.added.len()).sum();
    let mut result = Vec::with_capacity(text.len() + added);
    result.extend_from_slice(text);
    splices.iter().for_each(|splice| splice.apply_to(&mut result));
    result
}
