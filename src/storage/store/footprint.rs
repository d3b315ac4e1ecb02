//! Memory footprints of blocks.

use kvorum_value::paging::PAGED_SIZE_MIN;

/// A collection that is paged out keeps about one byte in memory for this many of its own.
const PAGED_BYTES_PER_INDEX_BYTE: usize = 100;

/// Alignment of blocks.
pub(super) const BLOCK_ALIGN: usize = 16;

/// The memory that a block takes, as the allocator counts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Footprint {
    /// Current bytes.
    pub(crate) bytes: usize,
    /// Bytes if it were cold, where that is fewer.
    pub(crate) min_bytes: usize,
}

impl Footprint {
    /// The sum of two footprints.
    pub(crate) const fn plus(self, other: Footprint) -> Footprint {
        Footprint { bytes: self.bytes + other.bytes, min_bytes: self.min_bytes + other.min_bytes }
    }

    /// Subtracts a footprint that is included in this one.
    pub(crate) const fn without(self, other: Footprint) -> Footprint {
        Footprint { bytes: self.bytes - other.bytes, min_bytes: self.min_bytes - other.min_bytes }
    }
}

/// The memory that a block takes in addition to its large entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockOverhead {
    pub(crate) bytes: usize,
    pub(super) cold_bytes: usize,
}

impl BlockOverhead {
    /// The total footprint with an entry of this size and memory.
    pub(super) fn with(self, (size, memory): (usize, usize)) -> Footprint {
        let bytes = self.bytes + memory;
        let index =
            if size >= PAGED_SIZE_MIN.get() { size / PAGED_BYTES_PER_INDEX_BYTE } else { 0 };
        Footprint { bytes, min_bytes: bytes.min(self.cold_bytes + index) }
    }
}

/// The bytes that the allocator uses for `size` bytes: jemalloc's size classes, four per doubling.
pub(super) const fn size_class(size: usize) -> usize {
    // Up to 128 bytes, the step is the alignment.
    let last = size.saturating_sub(1);
    let step = 1 << ((last | (4 * BLOCK_ALIGN)).ilog2() - 2);
    (last | (step - 1)) + 1
}
