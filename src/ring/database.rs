//! Databases: to which one a key belongs, told by the name that it is stored under.
//!
//! A key of database 0 is stored under its own name. That of any other has a head before it:
//!
//! ```text
//!  ┌────┬───┬───────┬───┬────┬────────┐   n    the database
//!  │ FF │ { │ t   t │ } │ n  │ name … │   t t  two bytes that lie in the slot of the name
//!  └────┴───┴───────┴───┴────┴────────┘
//! ```
//!
//! So a key lies in the slot of its name in every database, and whoever finds slots, keeps keys or brings
//! them to other nodes knows of no databases. The two bytes are a checksum, too: one name in 2⁴⁰, if it is
//! made by chance, looks as if it had a head. In database 0 such a name is given one, with n = 0. No two keys
//! are stored under one name, but for keys of such a name that the first release has written.
//!
//! A key of a [side ring](super::side) has a head in every database, which says its vnode, too:
//!
//! ```text
//!  ┌────┬───┬───────┬───┬────┬───────────┬────────┐
//!  │ FE │ { │ t   t │ } │ n  │ vnode u16 │ name … │
//!  └────┴───┴───────┴───┴────┴───────────┴────────┘
//! ```

use std::fmt;

use smallvec::SmallVec;

use crate::base::id::{Slot, VnodeId};
use crate::base::limits::{SLOTS, VNODES_MAX};

use super::slot::{room_for, slot_of, slots_of, vnode_of};

/// What a head begins with.
const MARK: [u8; 2] = [0xFF, b'{'];

/// What one begins with that says a vnode.
const SIDE_MARK: [u8; 2] = [0xFE, b'{'];

/// Bytes of a head in the main ring.
pub const HEAD_SIZE: usize = 6;

/// The name that a key is stored under. Most are short.
pub type Stored = SmallVec<[u8; 48]>;

/// One of a node's databases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Database(pub u8);

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Database {
    /// The first one, in which every connection begins.
    pub const FIRST: Database = Database(0);

    /// The house's own, which no client can choose: what is kept for all nodes and is no key.
    pub const OWN: Database = Database(u8::MAX);

    /// Whether a key of this name is stored under it in this database: nearly all are in the first. May
    /// say no where it is so.
    pub fn keeps(self, name: &[u8]) -> bool {
        self == Database::FIRST && !name.starts_with(&MARK) && !name.starts_with(&SIDE_MARK)
    }

    /// The name that a key of the main ring is stored under.
    pub fn stored(self, name: &[u8]) -> Stored {
        let mut stored = Stored::new();
        if self != Database::FIRST || split(name).is_some() {
            let [first, second] = tag(slot_of(name));
            stored.extend_from_slice(&[MARK[0], MARK[1], first, second, b'}', self.0]);
        }
        stored.extend_from_slice(name);
        stored
    }

    /// The same in this vnode of a side ring, if one is named.
    pub fn stored_in(self, side: Option<VnodeId>, name: &[u8]) -> Stored {
        let Some(vnode) = side else { return self.stored(name) };
        let ([first, second], [low, high]) = (tag(slot_of(name)), vnode.0.to_le_bytes());
        let head = [SIDE_MARK[0], SIDE_MARK[1], first, second, b'}', self.0, low, high];
        let mut stored = Stored::from_slice(&head);
        stored.extend_from_slice(name);
        stored
    }

    /// The name by which clients call a stored key, if it is of this database.
    pub fn name(self, stored: &[u8]) -> Option<&[u8]> {
        match split(stored) {
            Some((database, name)) => (database == self).then_some(name),
            None => (self == Database::FIRST).then_some(stored),
        }
    }

    /// The database of a stored key.
    pub fn of(stored: &[u8]) -> Database {
        split(stored).map_or(Database::FIRST, |(database, _)| database)
    }
}

/// The name by which clients call a stored key.
pub fn name_of(stored: &[u8]) -> &[u8] {
    split(stored).map_or(stored, |(_, name)| name)
}

/// What is left of a name without any heads: the same for a key's name and for what it is stored under.
pub fn bare(name: &[u8]) -> &[u8] {
    let mut bare = name;
    while let Some((_, name)) = split(bare) {
        bare = name;
    }
    bare
}

/// Database and name, if the key has a head.
fn split(stored: &[u8]) -> Option<(Database, &[u8])> {
    let [mark, b'{', first, second, b'}', database, rest @ ..] = stored else { return None };
    let name = match (mark, rest) {
        (0xFF, name) => name,
        (0xFE, [low, high, name @ ..]) if u16::from_le_bytes([*low, *high]) < VNODES_MAX => name,
        _ => return None,
    };
    (tag(slot_of(name)) == [*first, *second]).then_some((Database(*database), name))
}

/// The vnode of a stored key, if it lies in a side ring.
#[inline]
pub fn side_vnode(stored: &[u8]) -> Option<VnodeId> {
    let [0xFE, _, _, _, _, _, low, high, ..] = *stored else { return None };
    split(stored).map(|_| VnodeId(u16::from_le_bytes([low, high])))
}

/// The vnode of a stored key of this slot, where the main ring has `main`. Whatever the name, a node has room for it.
#[inline]
pub fn home_of(stored: &[u8], slot: Slot, main: u16) -> VnodeId {
    let side = side_vnode(stored).filter(|vnode| (main..room_for(main)).contains(&vnode.0));
    side.unwrap_or_else(|| vnode_of(slot, main))
}

/// Under which name it is noted that a vnode was cleared, where the main ring has `main`: of one database, or of all.
pub fn mark_of(vnode: VnodeId, main: u16, which: Option<Database>) -> Stored {
    let side = (vnode.0 >= main).then_some(vnode);
    let slot = if side.is_some() { 0 } else { slots_of(vnode, main).start };
    let ([first, second], which) = (tag(Slot(slot)), which.unwrap_or(Database::OWN));
    Database::OWN.stored_in(side, &[b'{', first, second, b'}', which.0])
}

/// What is noted to be cleared under a name: one database, or all. None if it is no such name.
pub fn cleared_by(stored: &[u8]) -> Option<Option<Database>> {
    let [b'{', _, _, b'}', which] = *Database::OWN.name(stored)? else { return None };
    Some(Some(Database(which)).filter(|which| *which != Database::OWN))
}

/// Two bytes that lie in `slot`, neither of them a `}`.
fn tag(slot: Slot) -> [u8; 2] {
    let sums = (0..=u16::MAX / SLOTS).map(|high| slot.0 + high * SLOTS);
    let tags = sums.map(|sum| unsummed(sum).to_be_bytes());
    let mut fitting = tags.filter(|tag| !tag.contains(&b'}'));
    fitting.next().expect("a test has looked at every slot")
}

/// The two bytes whose CRC16/XMODEM is `sum`: its register, turned back bit by bit.
fn unsummed(sum: u16) -> u16 {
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
    fn a_stored_name_has_this_form_for_ever() {
        assert_eq!(Database(0).stored(b"foo")[..], b"foo"[..]);
        assert_eq!(Database(3).stored(b"foo")[..], b"\xff{\xeb\x1f}\x03foo"[..]);
        let aside = Database(3).stored_in(Some(VnodeId(258)), b"foo");
        assert_eq!(aside[..], b"\xfe{\xeb\x1f}\x03\x02\x01foo"[..]);
        assert_eq!(Database(15).stored(b"")[..], b"\xff{\0\0}\x0f"[..]);
    }

    #[test]
    fn a_mark_lies_in_its_vnode() {
        for vnode in (0..room_for(16)).map(VnodeId) {
            let mark = mark_of(vnode, 16, Some(Database(2)));
            assert_eq!(home_of(&mark, slot_of(&mark), 16), vnode);
            assert_eq!(cleared_by(&mark), Some(Some(Database(2))));
        }
    }

    fn side() -> impl Strategy<Value = Option<VnodeId>> {
        proptest::option::of((16u16..18).prop_map(VnodeId))
    }

    /// Names of every kind: with tags, and with heads of their own.
    fn name() -> impl Strategy<Value = Vec<u8>> {
        let plain = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..12),
            proptest::string::bytes_regex("[ab{}]{0,8}").expect("a pattern"),
        ];
        plain.prop_recursive(3, 8, 1, |inner| {
            (0u8..3, side(), inner).prop_map(|(database, side, name)| {
                if side.is_some() {
                    return Database(database).stored_in(side, &name).to_vec();
                }
                let [first, second] = tag(slot_of(&name));
                [&[MARK[0], MARK[1], first, second, b'}', database], &name[..]].concat()
            })
        })
    }

    proptest! {
        #[test]
        fn names_come_back_and_no_two_collide(
            one in (0u8..3, name(), side()), other in (0u8..3, name(), side())
        ) {
            let (database, name) = (Database(one.0), &one.1[..]);
            let stored = database.stored_in(one.2, name);
            prop_assert_eq!(side_vnode(&stored), one.2);
            prop_assert_eq!(Database::of(&stored), database);
            prop_assert_eq!(name_of(&stored), name);
            prop_assert_eq!(database.name(&stored), Some(name));
            prop_assert_eq!(Database(other.0).name(&stored), (one.0 == other.0).then_some(name));
            prop_assert_eq!(slot_of(&stored), slot_of(name));
            prop_assert_eq!(bare(&stored), bare(name));
            prop_assert_eq!(stored == Database(other.0).stored_in(other.2, &other.1), one == other);
            if database.keeps(name) && one.2.is_none() {
                prop_assert_eq!(&stored[..], name);
            }
        }
    }
}
