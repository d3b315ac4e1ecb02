//! Divides the target's keys into *scopes*: the sets that one transaction may combine.
//!
//! A scope is a ring of the layout `together`, or one slot of a ring of the layout `spread`. The
//! importer's own keys are named so that they fall into the scope that they serve:
//!
//! ```text
//! marker    PREFIX kvorum:import      or, with the layout `spread`, PREFIX kvorum:import:{tag}
//! scratch   MARKER :number
//! ```

use std::cell::OnceCell;
use std::io;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use kvorum_base::limits::SLOTS;
use kvorum_base::restore_marker::FOLLOW_MARKER;
use kvorum_resp::value::RespValue;
use kvorum_ring::slot::slot_of;

use super::connection::{map_field, successful};
use super::target::TargetCluster;

/// The marker of the main ring. In each database, it also names the importer that owns the cluster.
pub(super) const MAIN_MARKER: &[u8] = FOLLOW_MARKER.as_bytes();

/// The keys that one transaction may combine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(super) struct MarkerScope {
    /// The ring's index in the [`ScopeMap`]. The main ring is 0.
    pub(super) ring: usize,
    /// `None` for all slots.
    pub(super) slot: Option<u16>,
}

/// A keyspace that is not in the ring of the keyspace that encloses it.
struct RingPrefix {
    prefix: Vec<u8>,
    /// The start of the importer's keys. No inner keyspace has a key that starts with it.
    stem: Bytes,
    is_spread: bool,
    slot_markers: OnceCell<Vec<Bytes>>,
}

impl RingPrefix {
    /// `all` has the prefixes of all keyspaces.
    fn new(prefix: &[u8], is_spread: bool, all: &[&[u8]]) -> io::Result<RingPrefix> {
        let is_outside_inner = |stem: &Vec<u8>| {
            let mut inner = all.iter().filter(|other| other.len() > prefix.len());
            !inner.any(|other| stem.starts_with(other) || other.starts_with(stem))
        };
        // There are more of these bytes than a cluster has keyspaces.
        let fillers = [None].into_iter().chain((b'!'..=b'z').map(Some));
        let mut stems = fillers.map(|filler| [prefix, filler.as_slice(), MAIN_MARKER].concat());
        let stem = stems.find(is_outside_inner);
        Ok(RingPrefix {
            prefix: prefix.to_vec(),
            stem: stem.ok_or_else(|| io::Error::other("too many keyspaces"))?.into(),
            is_spread: is_spread && !has_hash_tag(prefix),
            slot_markers: OnceCell::new(),
        })
    }

    /// The marker in `slot`, which must be a slot that keys with this prefix can have.
    fn marker(&self, slot: Option<u16>) -> &Bytes {
        match slot.filter(|_| !has_hash_tag(&self.prefix)) {
            Some(slot) => &self.slot_markers.get_or_init(|| self.find_markers())[usize::from(slot)],
            None => &self.stem,
        }
    }

    fn find_markers(&self) -> Vec<Bytes> {
        let mut markers = vec![Bytes::new(); SLOTS.into()];
        let (mut missing, mut tag, mut digits) = (markers.len(), 0u32, itoa::Buffer::new());
        while missing > 0 {
            let key = [&self.stem[..], b":{", digits.format(tag).as_bytes(), b"}"].concat();
            let marker = &mut markers[usize::from(slot_of(&key).0)];
            if marker.is_empty() {
                *marker = key.into();
                missing -= 1;
            }
            tag += 1;
        }
        markers
    }
}

/// Whether `prefix` puts all its keys into one slot.
fn has_hash_tag(prefix: &[u8]) -> bool {
    let tag_size = |open: usize| memchr::memchr(b'}', &prefix[open + 1..]);
    memchr::memchr(b'{', prefix).and_then(tag_size).is_some_and(|size| size > 0)
}

/// The scope of every key.
pub(super) struct ScopeMap {
    /// Sorted by prefix. The first has the empty one.
    rings: Vec<RingPrefix>,
}

impl ScopeMap {
    /// Asks `target` for its keyspaces. Without a target, all keys have one scope.
    pub(super) fn discover(target: Option<&TargetCluster>) -> io::Result<ScopeMap> {
        let Some(target) = target else {
            return Ok(ScopeMap { rings: vec![RingPrefix::new(b"", false, &[])?] });
        };
        let list = match target.ask_until_answered(0, &[b"KV.KEYSPACE", b"LIST"])? {
            // If there are other rings, the cluster rejects the first write to one.
            RespValue::Error(text) if text.starts_with(b"NOPERM") => RespValue::Array(Vec::new()),
            reply => successful(reply)?,
        };
        let keyspaces = list.as_items().unwrap_or_default().iter().filter_map(|one| {
            let text = |name| map_field(one, name)?.as_bytes();
            Some((text("prefix")?, text("layout")? == b"spread"))
        });
        let keyspaces: Vec<(&[u8], bool)> = keyspaces.collect();
        let all: Vec<&[u8]> = keyspaces.iter().map(|(prefix, _)| *prefix).collect();
        let main = RingPrefix::new(b"", target.limits_txns_to_slots()?, &all)?;
        let mut map = ScopeMap { rings: vec![main] };
        let vnode_of = |key: &[u8]| {
            let reply = target.call_until_answered(&[b"KV.EXPLAIN", key]);
            reply.map(|reply| map_field(&reply, "vnode").cloned())
        };
        for (prefix, is_spread) in keyspaces.into_iter().skip(1) {
            let own = RingPrefix::new(prefix, is_spread, &all)?;
            let enclosing = &map.rings[map.scope_of(prefix).ring];
            // Two keys of one slot share a vnode exactly if they share a ring.
            if vnode_of(&own.stem)? != vnode_of(enclosing.marker(Some(slot_of(&own.stem).0)))? {
                map.rings.push(own);
            }
        }
        Ok(map)
    }

    /// A number that changes if the scopes or their markers do.
    pub(super) fn digest(&self) -> u64 {
        let add = |seed, ring: &RingPrefix| {
            xxh3_64_with_seed(&ring.stem, seed ^ u64::from(ring.is_spread))
        };
        self.rings.iter().fold(0, add)
    }

    pub(super) fn scope_of(&self, key: &[u8]) -> MarkerScope {
        let ring = self.rings.iter().rposition(|ring| key.starts_with(&ring.prefix)).unwrap_or(0);
        MarkerScope { ring, slot: self.rings[ring].is_spread.then(|| slot_of(key).0) }
    }

    pub(super) fn scopes(&self) -> Vec<MarkerScope> {
        let of_ring = |(ring, &RingPrefix { is_spread, .. }): (usize, &RingPrefix)| {
            let slots = 0..if is_spread { SLOTS } else { 1 };
            slots.map(move |slot| MarkerScope { ring, slot: is_spread.then_some(slot) })
        };
        self.rings.iter().enumerate().flat_map(of_ring).collect()
    }

    /// The key of a scope's [progress marker](super::progress_marker).
    pub(super) fn marker_key(&self, scope: MarkerScope) -> Bytes {
        self.rings[scope.ring].marker(scope.slot).clone()
    }

    pub(super) fn is_marker(&self, database: u64, key: &[u8]) -> bool {
        key == MAIN_MARKER || database == 0 && key == self.marker_key(self.scope_of(key))
    }

    /// Names in `scope` for keys that exist only within a transaction.
    pub(super) fn scratch_keys(&self, scope: MarkerScope) -> impl Iterator<Item = Bytes> {
        let marker = self.marker_key(scope);
        let name = move |nth: u64| [&marker[..], format!(":{nth}").as_bytes()].concat();
        (0..).map(name).filter(move |key| self.scope_of(key) == scope).map(Bytes::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scope_contains_its_marker_and_scratch_keys_whatever_the_prefixes() {
        let all = ["", "k", "kkvorum:import:{1", "{open", "{tag}", "{}"].map(str::as_bytes);
        let rings = all.map(|prefix| RingPrefix::new(prefix, true, &all).unwrap());
        let map = ScopeMap { rings: rings.into() };
        assert!(map.scopes().into_iter().all(|it| map.scope_of(&map.marker_key(it)) == it));
        for scope in all.map(|prefix| map.scope_of(prefix)) {
            assert!(map.is_marker(0, &map.marker_key(scope)));
            assert!(map.scratch_keys(scope).take(2).all(|key| !map.is_marker(0, &key)));
        }
    }

    #[test]
    fn markers_of_the_main_ring_keep_their_names() {
        let main = RingPrefix::new(b"", true, &[b"other:"]).unwrap();
        assert_eq!(main.marker(None), "kvorum:import");
        assert_eq!(main.marker(Some(slot_of(b"7").0)), "kvorum:import:{7}");
    }
}
