//! WATCH state: the digests of keys at the time that a client started to watch them.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::hash::Digest;
use kvorum_runtime::lock::Mutex;

use super::reply_queue::ReplyBytes;

/// The keys that a client watches. Their coordinators supply the digests.
#[derive(Debug, Default)]
pub struct WatchedKeys(Mutex<WatchState>);

#[derive(Debug, Default)]
struct WatchState {
    /// The index of each key's entry.
    indexes: BTreeMap<Vec<u8>, usize>,
    entries: Vec<WatchEntry>,
    /// The keys whose last WATCH has met a failure of the cluster.
    unguarded: BTreeSet<Vec<u8>>,
}

#[derive(Debug)]
struct WatchEntry {
    /// The index of the first key of the same request.
    from: usize,
    /// The key's digest; `None` until it has arrived.
    digest: Option<Digest>,
}

impl WatchedKeys {
    /// Whether `key` is already watched; its first digest then stays in effect.
    pub fn has(&self, key: &[u8]) -> bool {
        self.0.lock().indexes.contains_key(key)
    }

    /// Adds keys, and returns the index of the first.
    pub fn begin<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> usize {
        let WatchState { indexes, entries, unguarded } = &mut *self.0.lock();
        let from = entries.len();
        for key in keys {
            unguarded.remove(key);
            indexes.insert(key.to_vec(), entries.len());
            entries.push(WatchEntry { from, digest: None });
        }
        from
    }

    /// Stores the coordinator's reply for the keys from index `from` on, and returns the reply for
    /// the client.
    pub(crate) fn on_digests(&self, from: usize, reply: &[u8]) -> ReplyBytes {
        let body = reply.split(|&byte| byte == b'\n').next().map_or(0, |line| line.len() + 1);
        let WatchState { indexes, entries, unguarded } = &mut *self.0.lock();
        let Some(digests) = reply.get(body..).filter(|_| reply.first() == Some(&b'$')) else {
            let failed = Vec::from_iter(indexes.extract_if(.., |_, at| entries[*at].from == from));
            // Redis refuses these keys too, and then runs the transaction.
            if !reply.starts_with(b"-CROSSSLOT") {
                unguarded.extend(failed.into_iter().map(|(key, _)| key));
            }
            return ReplyBytes::from(reply);
        };
        for (key, bytes) in entries[from..].iter_mut().zip(digests.as_chunks().0) {
            key.digest = Some(Digest(u128::from_le_bytes(*bytes)));
        }
        ReplyBytes::from(b"+OK\r\n")
    }

    /// Whether EXEC must abort, because a key may have changed unseen. A WATCH never fails in Redis,
    /// so libraries may not look at its reply.
    pub fn has_unguarded_keys(&self) -> bool {
        !self.0.lock().unguarded.is_empty()
    }

    /// The watched keys, each once, with their digests. Keys whose WATCH failed are not watched.
    pub fn snapshot(&self) -> Vec<(Vec<u8>, Digest)> {
        let WatchState { indexes, entries, .. } = &*self.0.lock();
        let known =
            indexes.iter().filter_map(|(key, &index)| Some((key.clone(), entries[index].digest?)));
        known.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_stored_and_errors_forwarded() {
        let watched = WatchedKeys::default();
        assert_eq!(watched.begin([&b"a"[..], b"b"].into_iter()), 0);
        let mut reply = b"$32\r\n".to_vec();
        reply.extend(1u128.to_le_bytes());
        reply.extend(10u128.to_le_bytes());
        reply.extend(b"\r\n");
        assert_eq!(&watched.on_digests(0, &reply)[..], b"+OK\r\n");
        assert_eq!(watched.begin([&b"c"[..]].into_iter()), 2);
        assert_eq!(&watched.on_digests(2, b"-TRYAGAIN x\r\n")[..], b"-TRYAGAIN x\r\n");
        assert_eq!(watched.snapshot(), [(b"a".to_vec(), Digest(1)), (b"b".to_vec(), Digest(10))]);
        assert!(watched.has(b"a") && !watched.has(b"c"), "the client may ask for it again");
    }
}
