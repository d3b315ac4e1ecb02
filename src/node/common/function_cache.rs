//! This node's cache of the function libraries.
//!
//! The libraries are the fields of one hash, which is stored, replicated and repaired like any key,
//! so they survive restarts and reach every node. The cache holds what this node last read of that
//! hash.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use kvorum_base::hash::Digest;
use kvorum_base::time::MonotonicMs;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;
use kvorum_ring::database::{Database, StoredKey};
use kvorum_runtime::lock::Mutex;
use kvorum_script::libraries::FunctionLibraries;
use kvorum_script::library::FunctionLibrary;
use kvorum_script::source::ScriptSha;

/// The key of the hash that maps each library's name to its source.
pub static LIBRARIES_KEY: LazyLock<StoredKey> =
    LazyLock::new(|| Database::INTERNAL.stored(b"functions"));

/// How many more compiled libraries are cached than exist.
const SURPLUS_MAX: usize = 500;

/// Identifies the version of the libraries that was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LibraryVersion {
    /// Read locally, when the key had this state.
    Local(Digest),
    /// Fetched from other nodes at this time. A replica that is catching up had this state.
    Remote(MonotonicMs, Option<Digest>),
}

/// The cached library sources and compiled libraries.
#[derive(Debug, Default)]
pub struct FunctionCache {
    /// Libraries whose code has run once, with the metadata of their functions.
    loaded: Mutex<HashMap<ScriptSha, Arc<FunctionLibrary>>>,
    /// The number of libraries that exist. All must fit, because they are read together.
    library_count: AtomicUsize,
    last: Mutex<LibrarySnapshot>,
}

#[derive(Debug, Default)]
struct LibrarySnapshot {
    version: Option<LibraryVersion>,
    texts: Vec<Bytes>,
    /// The compiled form, built on first use.
    libraries: Option<Arc<FunctionLibraries>>,
    /// The text of the error reply if they could not be read.
    error: Option<Vec<u8>>,
}

impl FunctionCache {
    /// Whether the last read is still current. One from other nodes lasts for `remote_ttl_ms`.
    pub(crate) fn is_fresh(&self, now: LibraryVersion, remote_ttl_ms: u64) -> bool {
        match (self.last.lock().version, now) {
            (Some(LibraryVersion::Remote(then, old)), LibraryVersion::Remote(now, new)) => {
                now.0 < then.0 + remote_ttl_ms && old == new
            }
            (then, now) => then == Some(now),
        }
    }

    /// Updates the cache from the reply to HGETALL of [`LIBRARIES_KEY`].
    pub(crate) fn update(&self, version: LibraryVersion, reply: &[u8]) {
        let read = decode(reply, Protocol::Resp2).ok().flatten();
        let mut last = self.last.lock();
        *last = match read {
            Some((RespValue::Array(items), _)) => {
                let texts = items.into_iter().skip(1).step_by(2).filter_map(|text| match text {
                    RespValue::Bulk(text) => Some(text),
                    _ => None,
                });
                let texts = Vec::from_iter(texts);
                let libraries = last.libraries.take().filter(|_| texts == last.texts);
                LibrarySnapshot { version: Some(version), texts, libraries, error: None }
            }
            Some((RespValue::Error(why), _)) => LibrarySnapshot {
                version: None,
                error: Some(why.to_vec()),
                ..std::mem::take(&mut last)
            },
            _ => return,
        };
    }

    /// The libraries from the last read, compiled by `load` on first use, and the text of the error
    /// reply if the latest attempt failed.
    pub(crate) fn last(
        &self,
        load: impl Fn(&[Bytes]) -> FunctionLibraries,
    ) -> (Arc<FunctionLibraries>, Option<Vec<u8>>) {
        let mut last = self.last.lock();
        let LibrarySnapshot { texts, libraries, error, .. } = &mut *last;
        (libraries.get_or_insert_with(|| Arc::new(load(texts))).clone(), error.clone())
    }

    /// Finds a compiled library by digest.
    pub(crate) fn loaded(&self, digest: &ScriptSha) -> Option<Arc<FunctionLibrary>> {
        self.loaded.lock().get(digest).cloned()
    }

    /// Records how many libraries exist.
    pub(crate) fn set_library_count(&self, count: usize) {
        self.library_count.store(count, Ordering::Relaxed);
    }

    /// Caches a compiled library.
    pub(crate) fn insert(&self, library: &Arc<FunctionLibrary>) {
        let mut loaded = self.loaded.lock();
        if loaded.len() >= self.library_count.load(Ordering::Relaxed) + SURPLUS_MAX {
            loaded.clear();
        }
        loaded.insert(library.digest, library.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_copy_expires_and_local_copy_lasts_until_changed() {
        let cache = FunctionCache::default();
        let is_fresh = |version| cache.is_fresh(version, 1_000);
        let remote = |ms| LibraryVersion::Remote(MonotonicMs(ms), None);
        assert!(!is_fresh(remote(5)), "nothing was read");
        cache.update(remote(5), b"*2\r\n$1\r\na\r\n$4\r\ntext\r\n");
        assert!(is_fresh(remote(6)) && !is_fresh(remote(1_005)) && !cache.is_fresh(remote(5), 0));
        assert!(!is_fresh(LibraryVersion::Local(Digest(1))));
        assert!(!is_fresh(LibraryVersion::Remote(MonotonicMs(6), Some(Digest(1)))));
        cache.update(LibraryVersion::Local(Digest(1)), b"*0\r\n");
        assert!(is_fresh(LibraryVersion::Local(Digest(1))));
        assert!(!is_fresh(LibraryVersion::Local(Digest(2))));
    }

    #[test]
    fn libraries_are_loaded_again_only_if_their_texts_have_changed() {
        let cache = FunctionCache::default();
        let read = |ms, text: &str| {
            let reply = format!("*2\r\n$1\r\na\r\n$3\r\n{text}\r\n");
            cache.update(LibraryVersion::Remote(MonotonicMs(ms), None), reply.as_bytes());
            cache.last(|_| FunctionLibraries::default()).0
        };
        let first = read(1, "old");
        assert!(Arc::ptr_eq(&first, &read(2, "old")));
        assert!(!Arc::ptr_eq(&first, &read(3, "new")));
    }

    #[test]
    fn all_existing_libraries_stay_compiled() {
        let (cache, count) = (FunctionCache::default(), 2 * SURPLUS_MAX);
        cache.set_library_count(count);
        for name in (0..count).map(|number| number.to_string()) {
            let (text, digest) = (Bytes::new(), ScriptSha::of(name.as_bytes()));
            cache.insert(&Arc::new(FunctionLibrary { name, text, digest, functions: Vec::new() }));
        }
        assert!(cache.loaded(&ScriptSha::of(b"0")).is_some());
    }

    #[test]
    fn read_error_is_reported_and_not_cached() {
        let cache = FunctionCache::default();
        let local = LibraryVersion::Local(Digest(1));
        cache.update(local, b"*2\r\n$1\r\na\r\n$4\r\ntext\r\n");
        cache.update(local, b"-CLUSTERDOWN nobody\r\n");
        assert!(!cache.is_fresh(local, 1_000));
        let (_, error) = cache.last(|texts| {
            assert_eq!(texts, [Bytes::from_static(b"text")], "the earlier sources are kept");
            FunctionLibraries::default()
        });
        assert_eq!(error.as_deref(), Some(&b"CLUSTERDOWN nobody"[..]));
    }
}
