//! Reads for data that is derived from hashes and documents, such as a search index. They count as no
//! access, make no value hot, and block on the disk without a lock.

use std::io;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::entry::Entry;
use kvorum_value::record::{self, Record};

use super::Store;
use super::block::{Block, Encoding, TAGS};
use super::cold_read::{ColdRecord, ReadMode};
use super::overflow::fetch::{fetch_hashes, fetch_key};
use super::overflow::hashes_of_tags;

/// A step of a scan holds the vnode's lock for about so many keys.
const STEP_KEYS: usize = 1_024;

/// How far a scan of one vnode has come. It meets every key that stays throughout.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanPosition(usize);

/// What one step of a scan has found.
#[derive(Debug)]
pub struct ScanStep {
    /// The wanted stored names.
    pub names: Vec<Vec<u8>>,
    /// How many keys it has looked at.
    pub visited: usize,
    /// `None` after the last step.
    pub next: Option<ScanPosition>,
}

fn may_have_collection(block: &Block) -> bool {
    match block.encoding() {
        Encoding::Plain(_) | Encoding::ColdPlain(_) => false,
        Encoding::ColdEntry(stub) => stub.alive,
        Encoding::Entry(_) | Encoding::Large(_) => true,
    }
}

impl Store {
    /// The full state of `key`, expired or not. `None` if it certainly has no collection.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn peek_collections(&self, vnode: VnodeId, key: &[u8]) -> io::Result<Option<Entry>> {
        let (hash, mut missed) = (self.seed.hash_key(key), None);
        loop {
            fetch_key(self, vnode, key, ReadMode::Blocking)?;
            let (hot, cold) = self.read(vnode, UnixMs(0), |keys| {
                match keys.find(hash, key).filter(|block| may_have_collection(block)) {
                    Some(block) if block.is_cold() => (None, ColdRecord::of(block)),
                    Some(_) => (keys.entry(key), None),
                    None => (None, None),
                }
            });
            let Some(cold) = cold else { return Ok(hot) };
            match self.fetch(vnode, &cold) {
                Ok(bytes) => {
                    return match record::decode_with_seed(&bytes, self.seed) {
                        Ok((_, Record::FullState(entry))) => Ok(Some(entry)),
                        Ok(_) => Ok(None),
                        Err(why) => Err(io::Error::other(why)),
                    };
                }
                // The key has been removed meanwhile, or else the retry fails too.
                Err(why)
                    if why.kind() == io::ErrorKind::NotFound && missed != Some(cold.position) =>
                {
                    missed = Some(cold.position);
                }
                Err(why) => return Err(why),
            }
        }
    }

    /// Lists some more of the `wanted` keys of a vnode that may have a collection.
    ///
    /// # Errors
    /// A page cannot be read.
    pub fn scan_collections(
        &self,
        vnode: VnodeId,
        ScanPosition(first): ScanPosition,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> io::Result<ScanStep> {
        let steps = self.counts(vnode).key_count / STEP_KEYS + 1;
        let tags = first..TAGS.min(first + TAGS.div_ceil(steps));
        fetch_hashes(self, vnode, hashes_of_tags(tags.clone()))?;
        let (mut names, mut visited) = (Vec::new(), 0);
        self.read(vnode, UnixMs(0), |keys| {
            keys.table.visit_blocks(
                |tag| tags.contains(&tag.into()),
                |block| {
                    visited += 1;
                    if wanted(block.key()) && may_have_collection(block) {
                        names.push(block.key().to_vec());
                    }
                },
            );
        });
        Ok(ScanStep { names, visited, next: (tags.end < TAGS).then_some(ScanPosition(tags.end)) })
    }
}
