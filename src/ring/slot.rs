//! Maps a key to its hash slot, and a slot to its vnode.
//!
//! Slots are Redis Cluster's, so that cluster-aware clients compute the same: CRC16/XMODEM modulo
//! 16,384 of the key, or of its hash tag (the text between the first `{` and the next `}`, if there
//! is any). A vnode is a contiguous range of slots. The vnode count is a power of two and is fixed
//! when the cluster is created.
//!
//! ```text
//!  slots   0 ……… 63 │ 64 ……… 127 │ … │ 16,320 ……… 16,383
//!  vnodes     0     │     1      │ … │        255          (256 vnodes)
//! ```

use std::ops::Range;

use crc::{CRC_16_XMODEM, Crc, Table};

use kvorum_base::id::{Slot, VnodeId};
use kvorum_base::limits::{SLOTS, VNODES_MAX};
use kvorum_base::unlikely;

static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// Clusters with more members than this begin with [`VNODES_MANY`].
const MEMBERS_FEW_MAX: usize = 16;

/// Vnodes of a small cluster: with 16 members each holds 48 of the 768 replicas, so one vnode
/// more or less is 2 % of a member's load.
pub(crate) const VNODES_FEW: u16 = 256;

/// Vnodes of a large cluster.
pub(crate) const VNODES_MANY: u16 = 1_024;

const _: () = assert!(SLOTS.is_power_of_two() && VNODES_MANY <= VNODES_MAX);

/// The slot of `key`.
#[inline(never)] // One copy for several hot callers.
pub fn slot_of(key: &[u8]) -> Slot {
    // Most keys have no hash tag, so that one pass does it. Eight lookups at a time overlap.
    let ((words, rest), tables, mut crc) = (key.as_chunks::<8>(), CRC16.table(), 0);
    let (mut has_brace, of) = (false, |table: usize, byte: u8| tables[table][usize::from(byte)]);
    for &word in words {
        const ONES: u64 = u64::MAX / 0xFF;
        let others = u64::from_be_bytes(word) ^ (ONES * u64::from(b'{'));
        has_brace |= others.wrapping_sub(ONES) & !others & ONES << 7 != 0;
        let bytes = (u64::from_be_bytes(word) ^ u64::from(crc) << 48).to_le_bytes();
        crc = (0..8).fold(0, |crc, at| crc ^ of(at, bytes[at]));
    }
    for &byte in rest {
        has_brace |= byte == b'{';
        crc = crc << 8 ^ of(0, (crc >> 8) as u8 ^ byte);
    }
    if unlikely!(has_brace) {
        crc = CRC16.checksum(hashed_part(key));
    }
    Slot(crc & (SLOTS - 1))
}

/// The part of a key that determines its slot: the hash tag between the first `{` and the next `}`,
/// or the whole key if there is no tag or it is empty.
#[inline(never)] // Common requests skip it.
fn hashed_part(key: &[u8]) -> &[u8] {
    let Some(open) = memchr::memchr(b'{', key) else { return key };
    let rest = &key[open + 1..];
    match memchr::memchr(b'}', rest) {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

/// Whether a cluster may have `count` vnodes: a power of two from 1 to [`VNODES_MAX`].
pub const fn is_vnode_count(count: u16) -> bool {
    count.is_power_of_two() && count <= VNODES_MAX
}

/// How many vnodes a new cluster of `members` should have.
pub const fn vnode_count_for(members: usize) -> u16 {
    if members > MEMBERS_FEW_MAX { VNODES_MANY } else { VNODES_FEW }
}

/// The total vnode capacity for a main ring of `count`: as many again for [keyspace
/// rings](super::keyspace_ring), within the limit of the log format.
pub const fn vnode_capacity(count: u16) -> u16 {
    if count < VNODES_MAX { 2 * count } else { count }
}

/// The vnode of `slot` among `count` vnodes (a power of two).
pub const fn vnode_of(slot: Slot, count: u16) -> VnodeId {
    debug_assert!(is_vnode_count(count));
    VnodeId(slot.0 >> (SLOTS.trailing_zeros() - count.trailing_zeros()))
}

/// The slots of `vnode` among `count` vnodes (a power of two).
pub const fn slots_of(vnode: VnodeId, count: u16) -> Range<u16> {
    debug_assert!(is_vnode_count(count));
    let run = SLOTS / count;
    vnode.0 * run..(vnode.0 + 1) * run
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// CRC16/XMODEM by its definition, one bit at a time.
    fn crc16_by_bits(bytes: &[u8]) -> u16 {
        bytes.iter().fold(0u16, |crc, &byte| {
            (0..8).fold(crc ^ u16::from(byte) << 8, |crc, _| {
                if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
            })
        })
    }

    #[test]
    fn known_slots() {
        // As `CLUSTER KEYSLOT` of Redis 7 answers.
        for (key, slot) in [
            ("", 0),
            ("123456789", 12_739),
            ("foo", 12_182),
            ("bar", 5_061),
            ("hello", 866),
            ("somekey", 11_058),
            ("foo{hash_tag}", 2_515),
            ("bar{hash_tag}", 2_515),
        ] {
            assert_eq!(slot_of(key.as_bytes()), Slot(slot), "{key}");
        }
    }

    #[test]
    fn tags() {
        let same = |a: &str, b: &str| slot_of(a.as_bytes()) == slot_of(b.as_bytes());
        assert!(same("{user1000}.following", "{user1000}.followers"));
        assert!(same("{user1000}.following", "user1000"));
        assert_eq!(hashed_part(b"foo{}{bar}"), b"foo{}{bar}", "an empty tag is none");
        assert_eq!(hashed_part(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hashed_part(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hashed_part(b"foo}{bar"), b"foo}{bar");
        assert_eq!(hashed_part(b"}{a}"), b"a");
    }

    #[test]
    fn runs_cover_all_slots_once() {
        let mut count = 1;
        while count <= VNODES_MAX {
            let mut next = 0;
            for vnode in (0..count).map(VnodeId) {
                let run = slots_of(vnode, count);
                assert_eq!(run.start, next);
                assert_eq!(vnode_of(Slot(run.start), count), vnode);
                assert_eq!(vnode_of(Slot(run.end - 1), count), vnode);
                next = run.end;
            }
            assert_eq!(next, SLOTS);
            count *= 2;
        }
    }

    proptest! {
        #[test]
        fn crc_table_matches_bitwise_definition(key: Vec<u8>) {
            let slot = Slot(crc16_by_bits(hashed_part(&key)) % SLOTS);
            prop_assert_eq!(slot_of(&key), slot);
        }
    }
}
