//! Counters of a node that is the only one: plain strings that count further.
//!
//! An increment is bound to the value that it was added to, so that those of several nodes add up. That takes an
//! entry, which is larger than a string and is decoded and encoded by each change. A node that is asked alone has
//! nothing to add up: what it has counted is a string as SET leaves it, and whoever joins later counts on from it.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::base::time::Dot;
use crate::value::change::Expire;
use crate::value::number::plain_integer;

use super::Store;
use super::block::{Block, Form};
use super::vnode_write::VnodeWrite;

impl Store {
    /// Says whether this node is the only one, so that no other may ever write beside it.
    pub fn set_only(&self, only: bool) {
        self.is_only.store(only, Ordering::Relaxed);
    }

    pub(super) fn is_only(&self) -> bool {
        self.is_only.load(Ordering::Relaxed)
    }
}

impl VnodeWrite<'_> {
    /// Counts `by` further, where that makes a plain string of what is nothing more: the sum. `None`: nothing was done, and
    /// it takes an entry.
    pub(super) fn count(
        &mut self,
        hash: u64,
        key: &[u8],
        by: i128,
        dot: Dot,
        out: &mut BytesMut,
    ) -> Option<i64> {
        if !self.vnode.sole || !self.store.is_only() {
            return None;
        }
        let (number, expire) = match self.find(hash, key).map(Block::form) {
            None => (Some(0), Expire::Clear),
            Some(Form::Plain(plain)) if !plain.is_visible(self.now) => (Some(0), Expire::Clear),
            Some(Form::Plain(plain)) => {
                (plain.value.unpack().and_then(|text| plain_integer(&text)), Expire::Keep)
            }
            Some(_) => return None,
        };
        let sum = i64::try_from(i128::from(number?) + by).ok()?;
        self.put(hash, key, itoa::Buffer::new().format(sum).as_bytes(), expire, dot, out)
            .then_some(sum)
    }
}

#[cfg(test)]
mod tests {
    use crate::base::hash::HashSeed;
    use crate::base::id::{Actor, VnodeId};
    use crate::base::time::UnixMs;
    use crate::value::change::{Amount, Change};
    use crate::value::view::Views;

    use super::*;

    const VNODE: VnodeId = VnodeId(1);
    const NOW: UnixMs = UnixMs(1_000_000);

    fn apply(store: &Store, change: &Change<'_>, now: UnixMs) {
        let records = &mut BytesMut::new();
        store.write(VNODE, now, |keys| keys.apply(b"c", change, Actor(1), records)).unwrap();
    }

    fn add(store: &Store, by: i128) {
        apply(store, &Change::Increment(Amount::Int(by)), NOW);
    }

    /// What is shown, its end, and whether it is a plain string.
    fn shown(store: &Store) -> (Vec<u8>, Option<UnixMs>, bool) {
        store.write(VNODE, NOW, |keys| {
            let hash = keys.seed().key(b"c");
            let is_plain = matches!(keys.find(hash, b"c").map(Block::form), Some(Form::Plain(_)));
            let view = keys.view(b"c").expect("it was counted");
            let text = view.string().expect("a string").to_vec();
            (text, view.expire_at, is_plain)
        })
    }

    fn store(sole: bool, only: bool) -> Store {
        let store = Store::new(4, HashSeed(1));
        store.set_sole(VNODE, sole);
        store.set_only(only);
        store
    }

    #[test]
    fn only_who_is_alone_counts_in_a_string() {
        for (sole, only) in [(true, true), (true, false), (false, true)] {
            let store = store(sole, only);
            [7, -10, 1].into_iter().for_each(|by| add(&store, by));
            assert_eq!(shown(&store), (b"-2".to_vec(), None, sole && only));
            // Another node joins: the same number counts on.
            store.set_only(false);
            store.set_sole(VNODE, false);
            add(&store, 5);
            assert_eq!(shown(&store), (b"3".to_vec(), None, false));
        }
    }

    #[test]
    fn a_time_to_live_stays_and_what_has_ended_begins_anew() {
        let store = store(true, true);
        let value = b"41".as_slice().into();
        apply(&store, &Change::Put { value, expire: Expire::At(UnixMs(NOW.0 + 10)) }, NOW);
        add(&store, 1);
        assert_eq!(shown(&store), (b"42".to_vec(), Some(UnixMs(NOW.0 + 10)), true));
        apply(&store, &Change::Increment(Amount::Int(1)), UnixMs(NOW.0 + 10));
        assert_eq!(shown(&store), (b"1".to_vec(), None, true));
    }
}
