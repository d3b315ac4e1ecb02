//! Reads of a list's values, which decode neither names nor dots. A scan ends when its visitor
//! returns `false`.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Collection;
use super::cell::text_of;
use super::leaf::{LeafContext, LeafView};

/// Receives a value, and returns whether the scan goes on.
pub(crate) type ValueVisitor<'v> = &'v mut dyn FnMut(&[u8]) -> bool;

impl<'a> LeafView<'a> {
    /// The value at an offset, and the offset of the next one.
    #[inline]
    pub(crate) fn text(&self, context: LeafContext<'_>, at: usize) -> (Cow<'a, [u8]>, usize) {
        match self.raw_value(context.kind, at) {
            Some((value, end)) => (Cow::Borrowed(value), end),
            None => self.decoded_text(context, at),
        }
    }

    #[cold]
    fn decoded_text(&self, context: LeafContext<'_>, at: usize) -> (Cow<'a, [u8]>, usize) {
        let item = self.item(context, at);
        (text_of(&item.cell), item.end)
    }

    /// Scans from an offset to the end. `None` if the visitor has ended the scan.
    pub(crate) fn scan_values(
        &self,
        context: LeafContext<'_>,
        mut at: usize,
        visit: ValueVisitor<'_>,
    ) -> Option<()> {
        while at < self.bytes.len() {
            let (value, end) = self.text(context, at);
            at = visit(&value).then_some(end)?;
        }
        Some(())
    }

    /// The same for the first `count` elements, last to first.
    pub(crate) fn scan_values_back(
        &self,
        context: LeafContext<'_>,
        count: usize,
        visit: ValueVisitor<'_>,
    ) -> Option<()> {
        let mut offsets = SmallVec::<usize, 32>::with_capacity(count);
        let next = |&at: &usize| (at < self.bytes.len()).then(|| self.skip(context.kind, at, 1));
        offsets.extend(std::iter::successors(Some(0), next).take(count));
        offsets.iter().rev().try_for_each(|&at| visit(&self.text(context, at).0).then_some(()))
    }
}

impl Collection {
    /// The value at an index.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn value_at(&self, index: usize) -> Option<Cow<'_, [u8]>> {
        let (position, within) = self.chunks.locate(index)?;
        let leaf = self.chunks.run(position).view();
        Some(leaf.text(self.leaf_context(), self.offset(position, within)).0)
    }

    /// Scans from an index to the end.
    pub(crate) fn scan_values(&self, index: usize, visit: ValueVisitor<'_>) -> Option<()> {
        let (position, within) = self.chunks.locate(index)?;
        let (mut first, mut at) = (position.run(), self.offset(position, within));
        for chunk in position.chunk()..self.chunks.chunk_count() {
            for leaf in &self.chunks.read(chunk)[std::mem::take(&mut first)..] {
                leaf.view().scan_values(self.leaf_context(), std::mem::take(&mut at), visit)?;
            }
        }
        Some(())
    }

    /// Scans from an index back to the start.
    pub(crate) fn scan_values_back(&self, index: usize, visit: ValueVisitor<'_>) -> Option<()> {
        let (position, within) = self.chunks.locate(index)?;
        let (mut leaf_count, mut count) = (Some(position.run() + 1), Some(within + 1));
        for chunk in (0..=position.chunk()).rev() {
            let leaves = self.chunks.read(chunk);
            for leaf in leaves[..leaf_count.take().unwrap_or(leaves.len())].iter().rev() {
                let count = count.take().unwrap_or(leaf.count as usize);
                leaf.view().scan_values_back(self.leaf_context(), count, visit)?;
            }
        }
        Some(())
    }
}
