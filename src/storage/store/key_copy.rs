//! Replaces the [unreadable](super::damage) value of a cold key by another replica's copy.
//!
//! The key's stub still has the digest of its state. A copy with that digest restores exactly what
//! was lost, so nothing else needs to know of the repair.

use std::io;

use bytes::BytesMut;

use kvorum_anti_entropy::key_copy::CopyAnswer;
use kvorum_base::hash::Digest;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::entry::Entry;
use kvorum_value::record::decode_with_seed;

use super::Store;
use super::block::Block;
use super::cold_read::{ColdRecord, ReadMode};
use super::merge::digest_of;
use super::overflow::fetch::fetch_key;
use super::vnode_read::state_digest;
use crate::log::frame::{FrameKind, HEADER_SIZE};

impl Store {
    /// The state digest of `key` if its value is still unreadable. Otherwise the key is unlisted.
    /// Blocks on disk I/O.
    pub fn recheck_unreadable(&self, vnode: VnodeId, key: &[u8]) -> Option<Digest> {
        let hash = self.seed.hash_key(key);
        let found = self.read(vnode, UnixMs(0), |keys| {
            let block = keys.find(hash, key)?;
            Some((ColdRecord::of(block)?, state_digest(self.seed, hash, block)))
        });
        let digest = found.filter(|(cold, _)| self.read_record(vnode, cold).is_err());
        if digest.is_none() {
            self.damage.forget_key(vnode, key);
        }
        digest.map(|(_, digest)| digest)
    }

    /// This replica's answer to a peer that has lost the state of `key` with this digest. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// The disk has failed, or compaction has just moved the key.
    pub fn copy_of(&self, vnode: VnodeId, key: &[u8], wanted: Digest) -> io::Result<CopyAnswer> {
        fetch_key(self, vnode, key, ReadMode::Blocking)?;
        let mut hot = BytesMut::new();
        let (is_same, position, cold) = self.read(vnode, UnixMs(0), |keys| {
            let block = keys.find(self.seed.hash_key(key), key);
            let is_same = keys.state_digest(key) == wanted;
            let cold = block.and_then(ColdRecord::of);
            if is_same && cold.is_none() && keys.fits_record(key) {
                keys.record(key, &mut hot);
            }
            (is_same, block.and_then(Block::position), cold)
        });
        if !hot.is_empty() {
            return Ok(CopyAnswer::Same(hot.into()));
        }
        if let Some(cold) = cold {
            return match self.read_record(vnode, &cold) {
                Ok(record) if is_same => Ok(CopyAnswer::Same(record)),
                Ok(_) => Ok(CopyAnswer::Other),
                Err(why) if why.kind() == io::ErrorKind::InvalidData => Ok(CopyAnswer::Unreadable),
                Err(why) => Err(why),
            };
        }
        // The peer may have met the damage through a write that is logged here as a delta.
        let base =
            position.zip(self.log()).and_then(|(at, log)| log.read(vnode, at, HEADER_SIZE).ok());
        let base = base.filter(|record| self.digest_of_record(key, record) == Some(wanted));
        Ok(base.map_or(CopyAnswer::Other, CopyAnswer::Same))
    }

    /// The state digest of a valid record with the full state of `key`.
    pub(super) fn digest_of_record(&self, key: &[u8], bytes: &[u8]) -> Option<Digest> {
        let (named, record) = decode_with_seed(bytes, self.seed).ok()?;
        let is_valid = named == key && record.verify();
        is_valid.then(|| digest_of(self.seed, self.seed.hash_key(key), &record))?
    }

    /// Logs and stores a peer's `record` if `key` is cold and has that state. Returns whether it has.
    pub fn restore_copy(&self, vnode: VnodeId, key: &[u8], record: &[u8]) -> bool {
        let (hash, digest) = (self.seed.hash_key(key), self.digest_of_record(key, record));
        let is_restored = self.write(vnode, UnixMs(0), |keys| {
            let stub = keys.find(hash, key).filter(|block| block.is_cold());
            if stub.is_none_or(|block| Some(state_digest(self.seed, hash, block)) != digest) {
                return false;
            }
            let position =
                keys.journal.append_copy(FrameKind::State, |out| out.extend_from_slice(record));
            keys.apply_frame(FrameKind::State, position, record).is_ok()
        });
        if is_restored {
            self.damage.forget_key(vnode, key);
        }
        is_restored
    }

    /// Drops a cold key with this state digest, as if its frames had never been written. The caller
    /// must recover the vnode from its replicas.
    pub fn drop_unreadable(&self, vnode: VnodeId, key: &[u8], digest: Digest) {
        let hash = self.seed.hash_key(key);
        self.write(vnode, UnixMs(0), |keys| {
            let stub = keys.find(hash, key).filter(|block| block.is_cold());
            if stub.is_some_and(|block| state_digest(self.seed, hash, block) == digest) {
                keys.delete_without_tombstone(hash, key, Entry::new);
                keys.suspect_forgotten();
            }
        });
        self.damage.forget_key(vnode, key);
    }
}
