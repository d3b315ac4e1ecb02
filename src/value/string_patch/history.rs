//! Keeps the old value of a string while patches change it in place.
//!
//! A copy of the entry shares the string's buffer, so the next patch would have to copy all of it.
//! A history lets go of the buffer during each patch, and keeps only the overwritten bytes.

use kvorum_base::time::Dot;

use super::StringEdit;
use crate::entry::Entry;
use crate::register::PackedBuf;

/// A later value of a string, and the edits that lead back to the old one.
#[derive(Debug)]
pub struct PatchHistory {
    /// The write of `value`.
    dot: Dot,
    value: PackedBuf,
    /// Oldest first.
    inverses: Vec<StringEdit<'static>>,
}

impl PatchHistory {
    /// Takes the string out of the copy `old`, if it is the only one and is not compressed.
    pub fn take_from(old: &mut Entry) -> Option<PatchHistory> {
        let (dot, value) = raw_string(old).map(|(dot, value)| (dot, value.clone()))?;
        old.string.replace_single(PackedBuf::default());
        Some(PatchHistory { dot, value, inverses: Vec::new() })
    }

    /// Calls `patch`, which applies `edit` to the string of `entry` or returns `false`.
    pub fn record(
        &mut self,
        entry: &mut Entry,
        edit: &StringEdit<'_>,
        patch: &mut dyn FnMut(&mut Entry) -> bool,
    ) -> bool {
        if raw_string(entry).is_none_or(|(dot, _)| dot != self.dot) {
            return patch(entry);
        }
        let inverse = inverse_of(edit, std::mem::take(&mut self.value).as_packed().bytes);
        let is_patched = patch(entry);
        let (dot, value) = raw_string(entry).expect("a patch leaves an uncompressed string");
        (self.dot, self.value) = (dot, value.clone());
        self.inverses.extend(is_patched.then_some(inverse));
        is_patched
    }

    /// Gives the copy `old` its string back.
    pub fn restore(self, old: &mut Entry) {
        let undo = |string: &mut _| self.inverses.iter().rev().for_each(|it| it.apply_to(string));
        old.string.replace_single(self.value.edited(undo));
    }
}

fn raw_string(entry: &Entry) -> Option<(Dot, &PackedBuf)> {
    let (dot, value, _) = entry.string.as_single()?;
    (!value.as_packed().lz4).then_some((dot, value))
}

/// The edit that undoes `edit` of `old`.
fn inverse_of(edit: &StringEdit<'_>, old: &[u8]) -> StringEdit<'static> {
    let overwritten = edit.pieces.iter().map(|(at, bytes)| *at..old.len().min(at + bytes.len()));
    let lost = overwritten.chain(std::iter::once(edit.len..old.len())).filter(|it| !it.is_empty());
    StringEdit {
        len: old.len(),
        pieces: lost.map(|it| (it.start, old[it].to_vec().into())).collect(),
    }
}
