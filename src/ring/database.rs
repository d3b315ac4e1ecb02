//! Logical databases (SELECT): the database is encoded in the name under which a key is stored.
//!
//! A key of database 0 is stored under its own name. Keys of other databases get a header:
//!
//! ```text
//!  ┌────┬───┬───────┬───┬────┬────────┐   n    the database
//!  │ FF │ { │ t   t │ } │ n  │ name … │   t t  a hash tag with the same slot as the name
//!  └────┴───┴───────┴───┴────┴────────┘
//! ```
//!
//! So a key has the slot of its name in every database, and routing, storage and replication need
//! not know about databases. The tag also acts as a checksum: one random name in 2⁴⁰ looks as if it
//! had a header. In database 0 such a name is escaped by a header with n = 0. No two keys share a
//! stored name, except for keys with such a name written by the first release.
//!
//! A key in a [keyspace ring](super::keyspace_ring) has a header in every database, which also
//! holds its vnode:
//!
//! ```text
//!  ┌────┬───┬───────┬───┬────┬───────────┬────────┐
//!  │ FE │ { │ t   t │ } │ n  │ vnode u16 │ name … │
//!  └────┴───┴───────┴───┴────┴───────────┴────────┘
//! ```

use std::fmt;

use smallvec::SmallVec;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::{Slot, VnodeId};
use kvorum_base::limits::{SLOTS, VNODES_MAX};
use kvorum_base::unlikely;

use super::slot::{slot_of, slots_of, vnode_capacity, vnode_of};

/// The first bytes of a header in the main ring.
const HEADER_MAGIC: [u8; 2] = [0xFF, b'{'];

/// The first bytes of a header that holds a vnode.
const RING_HEADER_MAGIC: [u8; 2] = [0xFE, b'{'];

const TXN_TABLE: &[u8] = b"txns";

/// Size of a header in the main ring.
pub const HEADER_SIZE: usize = 6;

/// The name under which a key is stored. Short ones are inline.
pub type StoredKey = SmallVec<u8, 48>;

/// The number of a logical database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Database(pub u8);

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Database {
    /// Database 0, in which every connection starts.
    pub const FIRST: Database = Database(0);

    /// Holds replicated internal records. Clients cannot select it.
    pub const INTERNAL: Database = Database(u8::MAX);

    /// All that a client can select with any settings.
    pub fn selectable() -> impl Iterator<Item = Database> {
        (0..Database::INTERNAL.0).map(Database)
    }

    /// Whether `name` is stored without a header in this database, as nearly all names in database
    /// 0 are. May return false negatives.
    pub fn is_stored_verbatim(self, name: &[u8]) -> bool {
        self == Database::FIRST
            && !(unlikely!(may_have_header(name))
                && (name.starts_with(&HEADER_MAGIC) || name.starts_with(&RING_HEADER_MAGIC)))
    }

    /// The stored name of a key in the main ring.
    pub fn stored(self, name: &[u8]) -> StoredKey {
        let mut stored = StoredKey::new();
        if self != Database::FIRST || split(name).is_some() {
            let [first, second] = tag(slot_of(name));
            stored.extend_from_slice_copy(&[
                HEADER_MAGIC[0],
                HEADER_MAGIC[1],
                first,
                second,
                b'}',
                self.0,
            ]);
        }
        stored.extend_from_slice_copy(name);
        stored
    }

    /// The stored name of a key in vnode `ring_vnode` of a keyspace ring, or in the main ring if
    /// that is `None`.
    pub fn stored_in(self, ring_vnode: Option<VnodeId>, name: &[u8]) -> StoredKey {
        let Some(vnode) = ring_vnode else { return self.stored(name) };
        let ([first, second], [low, high]) = (tag(slot_of(name)), vnode.0.to_le_bytes());
        let header =
            [RING_HEADER_MAGIC[0], RING_HEADER_MAGIC[1], first, second, b'}', self.0, low, high];
        let mut stored = StoredKey::from(&header);
        stored.extend_from_slice_copy(name);
        stored
    }

    /// The client-visible name of a stored key, if it belongs to this database.
    pub fn name(self, stored: &[u8]) -> Option<&[u8]> {
        match split(stored) {
            Some((database, name)) => (database == self).then_some(name),
            None => (self == Database::FIRST).then_some(stored),
        }
    }

    /// The database of a stored key.
    #[inline(always)]
    pub fn of(stored: &[u8]) -> Database {
        split(stored).map_or(Database::FIRST, |(database, _)| database)
    }
}

/// The client-visible name of a stored key.
pub fn name_of(stored: &[u8]) -> &[u8] {
    split(stored).map_or(stored, |(_, name)| name)
}

/// Strips all headers. The result is the same for a key's name and for its stored name.
pub fn strip_headers(name: &[u8]) -> &[u8] {
    let mut bare = name;
    while let Some((_, name)) = split(bare) {
        bare = name;
    }
    bare
}

/// Splits a stored key into database and name, if it has a header.
#[inline]
fn split(stored: &[u8]) -> Option<(Database, &[u8])> {
    if unlikely!(may_have_header(stored)) { split_header(stored) } else { None }
}

#[inline]
const fn may_have_header(stored: &[u8]) -> bool {
    matches!(stored, [0xFE | 0xFF, ..])
}

#[inline(never)] // Common requests skip it.
fn split_header(stored: &[u8]) -> Option<(Database, &[u8])> {
    let [mark, b'{', first, second, b'}', database, rest @ ..] = stored else { return None };
    let name = match (mark, rest) {
        (0xFF, name) => name,
        (0xFE, [low, high, name @ ..]) if u16::from_le_bytes([*low, *high]) < VNODES_MAX => name,
        _ => return None,
    };
    (tag(slot_of(name)) == [*first, *second]).then_some((Database(*database), name))
}

/// The vnode of a stored key, if it is in a keyspace ring.
#[inline]
pub fn keyspace_vnode(stored: &[u8]) -> Option<VnodeId> {
    let [0xFE, _, _, _, _, _, low, high, ..] = *stored else { return None };
    cold_path();
    split_header(stored).map(|_| VnodeId(u16::from_le_bytes([low, high])))
}

/// The vnode of a stored key with this slot, given `main` vnodes in the main ring. It is within the
/// node's vnode capacity for any name.
#[inline]
pub fn vnode_of_key(stored: &[u8], slot: Slot, main: u16) -> VnodeId {
    let ring_vnode =
        keyspace_vnode(stored).filter(|vnode| (main..vnode_capacity(main)).contains(&vnode.0));
    ring_vnode.unwrap_or_else(|| vnode_of(slot, main))
}

/// The key of a vnode's flush marker, for one database or for all. `main` is the main ring's vnode
/// count.
pub fn flush_marker_key(vnode: VnodeId, main: u16, which: Option<Database>) -> StoredKey {
    internal_key(vnode, main, &[which.unwrap_or(Database::INTERNAL).0])
}

/// The key under which a `linear` group that begins with `vnode` stores its locks and decisions.
pub fn txn_table_key(vnode: VnodeId, main: u16) -> StoredKey {
    internal_key(vnode, main, TXN_TABLE)
}

/// Whether `stored` is such a key.
pub fn is_txn_table_key(stored: &[u8]) -> bool {
    Database::INTERNAL.name(stored).is_some_and(|name| name.get(4..) == Some(TXN_TABLE))
}

/// An internal key in `vnode`: a hash tag of four bytes, and `name`.
fn internal_key(vnode: VnodeId, main: u16, name: &[u8]) -> StoredKey {
    let ring_vnode = (vnode.0 >= main).then_some(vnode);
    let slot = if ring_vnode.is_some() { 0 } else { slots_of(vnode, main).start };
    let [first, second] = tag(Slot(slot));
    Database::INTERNAL.stored_in(ring_vnode, &[&[b'{', first, second, b'}'], name].concat())
}

/// The scope of a flush marker: one database, or all (`Some(None)`). `None` if `stored` is not
/// a flush marker.
pub fn flush_marker_scope(stored: &[u8]) -> Option<Option<Database>> {
    let [b'{', _, _, b'}', which] = *Database::INTERNAL.name(stored)? else { return None };
    Some(Some(Database(which)).filter(|which| *which != Database::INTERNAL))
}

/// A two-byte hash tag that maps to `slot` and contains no `}`.
fn tag(slot: Slot) -> [u8; 2] {
    let sums = (0..=u16::MAX / SLOTS).map(|high| slot.0 + high * SLOTS);
    let tags = sums.map(|sum| invert_crc16(sum).to_be_bytes());
    let mut fitting = tags.filter(|tag| !tag.contains(&b'}'));
    fitting.next().expect("every slot has a tag (tested exhaustively)")
}

/// The two bytes whose CRC16/XMODEM is `sum`, found by running the shift register backwards.
fn invert_crc16(sum: u16) -> u16 {
    (0..u16::BITS).fold(sum, |sum, _| match sum & 1 {
        0 => sum >> 1,
        _ => (sum ^ 0x1021) >> 1 | 0x8000,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_slot_has_a_tag() {
        for slot in (0..SLOTS).map(Slot) {
            assert_eq!(slot_of(&[&b"{"[..], &tag(slot), b"}"].concat()), slot);
        }
    }

    #[test]
    fn stored_key_format_is_frozen() {
        assert_eq!(Database(0).stored(b"foo")[..], b"foo"[..]);
        assert_eq!(Database(3).stored(b"foo")[..], b"\xff{\xeb\x1f}\x03foo"[..]);
        let aside = Database(3).stored_in(Some(VnodeId(258)), b"foo");
        assert_eq!(aside[..], b"\xfe{\xeb\x1f}\x03\x02\x01foo"[..]);
        assert_eq!(Database(15).stored(b"")[..], b"\xff{\0\0}\x0f"[..]);
    }

    #[test]
    fn flush_marker_maps_to_its_vnode() {
        for vnode in (0..vnode_capacity(16)).map(VnodeId) {
            let mark = flush_marker_key(vnode, 16, Some(Database(2)));
            assert_eq!(vnode_of_key(&mark, slot_of(&mark), 16), vnode);
            assert_eq!(flush_marker_scope(&mark), Some(Some(Database(2))));
        }
    }

    fn ring_vnode() -> impl Strategy<Value = Option<VnodeId>> {
        proptest::option::of((16u16..18).prop_map(VnodeId))
    }

    /// Names of every kind, including hash tags and header lookalikes.
    fn name() -> impl Strategy<Value = Vec<u8>> {
        let plain = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..12),
            proptest::string::bytes_regex("[ab{}]{0,8}").expect("a pattern"),
        ];
        plain.prop_recursive(3, 8, 1, |inner| {
            (0u8..3, ring_vnode(), inner).prop_map(|(database, side, name)| {
                if side.is_some() {
                    return Database(database).stored_in(side, &name).to_vec();
                }
                let [first, second] = tag(slot_of(&name));
                [&[HEADER_MAGIC[0], HEADER_MAGIC[1], first, second, b'}', database], &name[..]]
                    .concat()
            })
        })
    }

    proptest! {
        #[test]
        fn stored_keys_round_trip_and_never_collide(
            one in (0u8..3, name(), ring_vnode()), other in (0u8..3, name(), ring_vnode())
        ) {
            let (database, name) = (Database(one.0), &one.1[..]);
            let stored = database.stored_in(one.2, name);
            prop_assert_eq!(keyspace_vnode(&stored), one.2);
            prop_assert_eq!(Database::of(&stored), database);
            prop_assert_eq!(name_of(&stored), name);
            prop_assert_eq!(database.name(&stored), Some(name));
            prop_assert_eq!(Database(other.0).name(&stored), (one.0 == other.0).then_some(name));
            prop_assert_eq!(slot_of(&stored), slot_of(name));
            prop_assert_eq!(strip_headers(&stored), strip_headers(name));
            prop_assert_eq!(stored == Database(other.0).stored_in(other.2, &other.1), one == other);
            if database.is_stored_verbatim(name) && one.2.is_none() {
                prop_assert_eq!(&stored[..], name);
            }
        }
    }
}
