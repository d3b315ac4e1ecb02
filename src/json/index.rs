//! An index of a document's text, with which a search skips most of it.
//!
//! The text is cut into blocks of about a kilobyte, outside its strings. A block's summary has how
//! the depth changes in it, and the commas and names at its lowest depth, as in a range min-max tree
//! (Navarro and Sadakane, 2014) of one level.
//!
//! ```text
//! text       {"a":[[1,2],[3 │ ,4],[5,6],[7 │ ,8]],"b":{"c":9 │ }}
//! lowest      0             │ -1           │ -2              │ -2
//! change     +3             │  0           │ -1              │ -2
//! commas      0             │  2           │  1, name "b"    │  0
//! ```
//!
//! A summary depends on its block alone, so a splice costs a scan of the blocks that it touches.
//! A cut stays outside the strings, since the unchanged text on one side of it decides that.

use std::ops::Range;

use memchr::memchr2;

use crate::splice::Splice;

const BLOCK_SIZE: usize = 1 << 10;

/// The strings, brackets and commas in a part of a text, which starts outside a string.
pub(crate) struct Tokens<'a> {
    text: &'a [u8],
    at: usize,
}

impl<'a> Tokens<'a> {
    pub(crate) fn new(text: &'a [u8], part: Range<usize>) -> Tokens<'a> {
        Tokens { text: &text[..part.end], at: part.start }
    }
}

impl Iterator for Tokens<'_> {
    /// The first byte of a token, and its place.
    type Item = (u8, Range<usize>);

    #[inline]
    fn next(&mut self) -> Option<(u8, Range<usize>)> {
        const IS_START: [bool; 256] = {
            let (mut table, starts, mut nth) = ([false; 256], b"\"[]{},", 0);
            while nth < starts.len() {
                table[starts[nth] as usize] = true;
                nth += 1;
            }
            table
        };
        let rest = self.text.get(self.at..)?;
        let start = self.at + rest.iter().position(|&byte| IS_START[usize::from(byte)])?;
        let first = self.text[start];
        self.at = if first == b'"' { string_end(self.text, start) } else { start + 1 };
        Some((first, start..self.at))
    }
}

/// The end of the string at `start`, or of the text if that comes first.
#[inline]
pub(crate) fn string_end(text: &[u8], start: usize) -> usize {
    let mut at = start + 1;
    while let Some(distance) = text.get(at..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
        if text[at + distance] == b'"' {
            return at + distance + 1;
        }
        at += distance + 2;
    }
    text.len()
}

/// A Bloom filter of quoted names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NameFilter([u64; 2]);

impl NameFilter {
    pub(crate) fn of(name: &[u8]) -> NameFilter {
        let mix = |hash: u64, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = name.iter().fold(0, mix);
        NameFilter([1 << (hash >> 58), 1 << (hash >> 52 & 63)])
    }

    fn add(&mut self, other: NameFilter) {
        self.0 = [self.0[0] | other.0[0], self.0[1] | other.0[1]];
    }

    pub(crate) fn includes(self, other: NameFilter) -> bool {
        self.0[0] & other.0[0] != 0 && self.0[1] & other.0[1] != 0
    }
}

/// The summary of a block. Depths are relative to its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct BlockSummary {
    pub(crate) end: u32,
    pub(crate) depth_min: i32,
    pub(crate) depth_change: i32,
    /// These two are of the lowest depth only.
    pub(crate) commas: u32,
    pub(crate) names: NameFilter,
    /// The elements and members that start in it.
    values: u32,
    /// Whether only its end is known, since a splice has touched it.
    is_outdated: bool,
}

/// The index of one text.
#[derive(Clone, Debug)]
pub struct TextIndex {
    blocks: Vec<BlockSummary>,
    block_size: usize,
}

impl TextIndex {
    /// No index, for a text that is short enough to scan.
    pub const NONE: &'static TextIndex = &TextIndex { blocks: Vec::new(), block_size: BLOCK_SIZE };

    /// Indexes the stored text of a document.
    pub fn of(text: &[u8]) -> TextIndex {
        TextIndex::with_block_size(text, BLOCK_SIZE)
    }

    pub(crate) fn with_block_size(text: &[u8], block_size: usize) -> TextIndex {
        TextIndex { blocks: summarize(text, 0..text.len(), block_size), block_size }
    }

    /// Heap bytes.
    pub fn memory(&self) -> usize {
        self.blocks.capacity() * size_of::<BlockSummary>()
    }

    /// The number of elements and members in the document, if there is an index.
    pub(crate) fn value_count(&self) -> Option<usize> {
        self.blocks.iter().map(|block| block.values as usize).reduce(|sum, count| sum + count)
    }

    /// The block that has the byte at `offset`, and those after it.
    pub(crate) fn blocks_from(&self, offset: usize) -> &[BlockSummary] {
        &self.blocks[self.blocks.partition_point(|block| block.end as usize <= offset)..]
    }

    /// Makes it the index of `text`, which `splices` have made of the indexed one.
    pub fn update(&mut self, text: &[u8], splices: &[Splice]) {
        if self.blocks.is_empty() {
            return;
        }
        splices.iter().for_each(|splice| self.mark_outdated(splice));
        while let Some(nth) = self.blocks.iter().rposition(|block| block.is_outdated) {
            let part = self.start_of(nth)..self.blocks[nth].end as usize;
            self.blocks.splice(nth..=nth, summarize(text, part, self.block_size));
        }
    }

    fn start_of(&self, nth: usize) -> usize {
        nth.checked_sub(1).map_or(0, |previous| self.blocks[previous].end as usize)
    }

    /// Joins the blocks that a splice touches, and shifts those after them.
    fn mark_outdated(&mut self, Splice { removed, added }: &Splice) {
        let count = self.blocks.len();
        let first = self.blocks.partition_point(|block| (block.end as usize) < removed.start);
        let mut last = (count - self.blocks_from(removed.end).len()).min(count - 1);
        // Otherwise each insertion would leave another short block behind.
        let is_short =
            |next: &BlockSummary| next.end - self.blocks[last].end < self.block_size as u32;
        last += usize::from(self.blocks.get(last + 1).is_some_and(is_short));
        self.blocks.drain(first..last);
        self.blocks[first].is_outdated = true;
        for block in &mut self.blocks[first..] {
            block.end = block.end - removed.len() as u32 + added.len() as u32;
        }
    }
}

/// Cuts a part of a text into blocks. A long string gets one of its own, which no search enters.
fn summarize(text: &[u8], part: Range<usize>, block_size: usize) -> Vec<BlockSummary> {
    let mut blocks = Vec::with_capacity(part.len() / block_size + 1);
    let (mut start, mut block) = (part.start, BlockSummary::default());
    for (first, token) in Tokens::new(text, part.clone()) {
        let is_cut = match first {
            b'"' => token.len() >= block_size && token.start > start,
            b'[' | b'{' => false,
            _ => token.start - start >= block_size,
        };
        if is_cut {
            blocks.push(BlockSummary { end: token.start as u32, ..std::mem::take(&mut block) });
            start = token.start;
        }
        let (is_lowest, next) = (block.depth_change == block.depth_min, text.get(token.end));
        match first {
            b'"' if is_lowest && next == Some(&b':') => {
                block.names.add(NameFilter::of(&text[token]))
            }
            b'"' => {}
            b',' => {
                block.commas += u32::from(is_lowest);
                block.values += 1;
            }
            b'[' | b'{' => {
                block.depth_change += 1;
                block.values += u32::from(!matches!(next, Some(b']' | b'}')));
            }
            _ => {
                block.depth_change -= 1;
                if is_lowest {
                    block.depth_min -= 1;
                    (block.commas, block.names) = Default::default();
                }
            }
        }
    }
    if !part.is_empty() {
        blocks.push(BlockSummary { end: part.end as u32, ..block });
    }
    blocks
}
