//! What memory has of an overflow, as a [checkpoint](crate::store::checkpoint) stores it.
//!
//! ```text
//! filter  extent │ probes u8 │ count varint │ word u64 …
//! index   count varint │ range …                                     0 without an overflow
//! range   first hash u64 │ base: 0, or 1 and a run │ recent: the same
//! run     extent │ log dependence 3 × u32 │ keys, stubs, bytes, pages u32 │ fence …
//! fence   live rows u64 │ prefix u32 │ end u32 │ first expiry u32
//! ```
//!
//! Filters are most of it, and never change. So they are saved beforehand, a few at a time.

use std::collections::{HashMap, HashSet};

use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::bloom_filter::BloomFilter;
use super::hash_range::OverflowRange;
use super::recall::account;
use super::row::NEVER;
use super::sorted_run::SortedRun;
use super::{Overflow, OverflowSize};
use crate::store::page_file::retention::{ExtentName, PageAdoption};
use crate::store::vnode_write::VnodeWrite;

/// Saves the index of one vnode.
#[derive(Default)]
pub(in crate::store) struct IndexEncoder {
    /// The runs whose filters are saved.
    saved: HashSet<ExtentName>,
}

impl IndexEncoder {
    /// Appends the unsaved filters of up to `count` ranges, from that of the hash `from` on. Returns
    /// the hash at which to continue.
    pub(in crate::store) fn encode_filters(
        &mut self,
        overflow: &Overflow,
        (from, count): (u64, usize),
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        let mut ranges = overflow.ranges[overflow.range_of(from)..].iter();
        for run in ranges.by_ref().take(count).flat_map(OverflowRange::runs) {
            if self.saved.insert(run.extent.name()) {
                run.extent.name().encode(out);
                run.filter.encode(out);
            }
        }
        ranges.next().map(|range| range.first)
    }

    /// Appends the index without its filters, and retains its extents.
    pub(in crate::store) fn encode_index(overflow: Option<&Overflow>, out: &mut Vec<u8>) {
        let ranges = overflow.map_or(&[][..], |overflow| &overflow.ranges);
        out.put_varint(ranges.len() as u64);
        for range in ranges {
            out.put_u64(range.first);
            for run in &range.runs {
                out.put_u8(run.is_some().into());
                if let Some(run) = run {
                    run.extent.retain();
                    run.extent.name().encode(out);
                    run.encode(out);
                }
            }
        }
    }
}

/// Restores the index of one vnode.
#[derive(Default)]
pub(in crate::store) struct IndexDecoder {
    filters: HashMap<ExtentName, BloomFilter>,
}

impl IndexDecoder {
    pub(in crate::store) fn add_filters(&mut self, mut from: Cursor<'_>) -> Result<(), WireError> {
        while !from.is_empty() {
            self.filters.insert(ExtentName::decode(&mut from)?, BloomFilter::decode(&mut from)?);
        }
        Ok(())
    }

    /// Gives a vnode without an overflow the saved one. Its keys are not counted yet.
    pub(in crate::store) fn restore(
        &mut self,
        from: &mut Cursor<'_>,
        pages: &mut PageAdoption,
        keys: &mut VnodeWrite<'_>,
    ) -> Result<(), WireError> {
        let mut ranges = Vec::new();
        for _ in 0..from.varint()? {
            let mut range = OverflowRange::new(&pages.file, from.u64()?, None);
            for run in &mut range.runs {
                if from.u8()? != 0 {
                    let name = ExtentName::decode(from)?;
                    let filter = self.filters.remove(&name).ok_or(WireError::Malformed("run"))?;
                    *run = Some(SortedRun::decode(from, pages.claim(name), filter)?);
                }
            }
            ranges.push(range);
        }
        if ranges.is_empty() {
            return Ok(());
        }
        ranges.shrink_to_fit();
        let sizes = ranges.iter().map(OverflowRange::size);
        *keys.table.overflow_mut() = Some(Box::new(Overflow {
            size: sizes.fold(OverflowSize::default(), OverflowSize::plus),
            expiry_s: ranges.iter().map(OverflowRange::expiry_s).min().unwrap_or(NEVER),
            ranges,
            ..Overflow::new(pages.file.clone())
        }));
        account(&keys.table, keys.vnode, keys.store);
        Ok(())
    }
}
