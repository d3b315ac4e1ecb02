//! Turns a long plain string into an entry without copying it: the entry owns the old block.

use bytes::Bytes;

use kvorum_base::threshold::Threshold;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::entry::Entry;
use kvorum_value::plain_string::PlainString;
use kvorum_value::register::PackedBuf;
use kvorum_value::string_patch::PATCHED_SIZE_MIN;

use super::accounting::BlockStats;
use super::block::{Block, Encoding};
use super::cold_read::block_of;
use super::vnode_write::VnodeWrite;

/// A shorter string is copied.
const SHARED_SIZE_MIN: Threshold =
    Threshold { product: 1 << 20, tests: PATCHED_SIZE_MIN.tests + 1 };

/// The block of a plain string, as the owner of its value.
struct StringOwner(Block);

impl AsRef<[u8]> for StringOwner {
    fn as_ref(&self) -> &[u8] {
        long_plain(&self.0).expect("a long plain string").value.bytes
    }
}

/// The block's string, if it is plain and too long to be copied.
pub(super) fn long_plain(block: &Block) -> Option<PlainString<'_>> {
    match block.encoding() {
        Encoding::Plain(plain) if plain.value.bytes.len() >= SHARED_SIZE_MIN.get() => Some(plain),
        _ => None,
    }
}

impl VnodeWrite<'_> {
    /// Stores the [long plain string](long_plain) of `key` as a large entry with the same state.
    #[cold]
    pub(super) fn convert_long_plain(&mut self, hash: u64, key: &[u8]) {
        let seed = self.seed();
        let block = self.table.find_mut(hash, key, self.vnode, self.store).expect("a stored key");
        let (old, base) = (BlockStats::of(seed, hash, block), block.position().unwrap_or_default());
        let PlainString { dot, n, expire_at, value: PackedBytes { raw_len, lz4, .. } } =
            long_plain(block).expect("a long plain string");
        let empty = PlainString { dot, n, expire_at, value: PackedBytes::raw(&[]) };
        let owner = StringOwner(std::mem::replace(block, Block::plain(hash, key, &empty, None)));
        let value = PackedBuf::new(raw_len, lz4, Bytes::from_owner(owner));
        *block = block_of(seed, hash, key, Entry::with_plain_value(&empty, value), base, false);
        if self.tracks_access {
            block.visit();
        }
        let new = BlockStats::of(seed, hash, block);
        self.reaccount(hash, &old, &new);
    }
}
