//! A State of a large collection that is made beside its vnode's lock, while others go on changing it.
//!
//! ```text
//!  locked     what it holds ──── from now on its changes are noted ────┐
//!  unlocked                 ─► all its bytes                           ▼
//!  locked                                       in the log:  State │ Join │ Join │ …    as one unit
//! ```
//!
//! Invariant: what was noted leads from that State to what the key holds. Any other State of the key, and its
//! end, changes the place that its block keeps; what a mark clears is in no frame of the key, so it ends the noting.

use bytes::BytesMut;

use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::value::entry::Entry;

use super::vnode_read::fits_frame;
use super::vnode_write::VnodeWrite;

/// What is logged of one key meanwhile.
#[derive(Debug)]
pub(super) struct Meanwhile {
    hash: u64,
    key: Vec<u8>,
    /// Of the State that the log had before.
    base: Place,
    /// Records, one behind the other, and where each ends.
    records: BytesMut,
    ends: Vec<usize>,
    /// Noting more of them costs more than it saves.
    size_max: usize,
}

impl Meanwhile {
    /// Notes a record that is joined into what `key` holds. `false`: they are too many.
    fn note(&mut self, hash: u64, key: &[u8], write: impl FnOnce(&mut BytesMut)) -> bool {
        if hash == self.hash && key == self.key {
            write(&mut self.records);
            self.ends.push(self.records.len());
        }
        self.records.len() <= self.size_max
    }

    fn records(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |&end| &self.records[std::mem::replace(&mut start, end)..end])
    }
}

/// Notes a record if anything is noted.
#[inline]
pub(super) fn note(
    meanwhile: &mut Option<Box<Meanwhile>>,
    hash: u64,
    key: &[u8],
    write: impl FnOnce(&mut BytesMut),
) {
    if meanwhile.as_mut().is_some_and(|noted| !noted.note(hash, key, write)) {
        *meanwhile = None;
    }
}

impl VnodeWrite<'_> {
    /// What a large collection holds, to make a State of it beside the lock. `None`: there is none in memory, or
    /// it does not fit one frame.
    pub(in crate::storage) fn begin_state(&mut self, key: &[u8]) -> Option<Entry> {
        let hash = self.seed().key(key);
        let block = self.find(hash, key).filter(|block| fits_frame(block))?;
        let (entry, base) = (block.large_ref()?.clone(), block.place()?);
        self.vnode.meanwhile = Some(Box::new(Meanwhile {
            hash,
            key: key.to_vec(),
            base,
            records: BytesMut::new(),
            ends: Vec::new(),
            size_max: entry.size(),
        }));
        Some(entry)
    }

    /// Appends that State, of which `record` tells, and what was noted since; so many bytes. `None`: nothing was
    /// done, for something else became of the key.
    pub(in crate::storage) fn end_state(&mut self, record: &[u8]) -> Option<usize> {
        let noted = self.vnode.meanwhile.take()?;
        let (hash, journal) = (noted.hash, self.journal);
        let block = self.table.find_mut(hash, &noted.key)?;
        if block.is_cold() || block.place() != Some(noted.base) {
            return None;
        }
        let place = journal.copy(Kind::State, record);
        for change in noted.records() {
            journal.copy(Kind::Join, change);
        }
        match noted.ends.is_empty() {
            true => block.settle(place),
            false => block.unsettle(place),
        }
        Some(record.len() + noted.records.len())
    }
}
