//! This node's script cache.
//!
//! As in Redis it is in memory only. A node that lacks a script asks its peers, so a script is
//! unknown only after all nodes that had it have restarted or evicted it.
//!
//! Scripts from SCRIPT LOAD stay until SCRIPT FLUSH. Of the others only the most recently used are
//! kept, because some programs put their arguments into the script's text.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;

use kvorum_base::hash::{HashSeed, IdentityHasher, PrehashedMap};
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_script::source::{ScriptSha, ScriptSource};
use kvorum_value::number::parse_strict_integer;

use super::function_cache::{FunctionCache, LibraryVersion};
use super::reply_queue::{ReplyBytes, ReplyQueue};
use super::script_keys::with_key_analysis;

/// The scripts that EVALSHA can call, by digest.
#[derive(Debug, Default)]
pub struct ScriptCache {
    texts: RwLock<ScriptTable>,
    /// Scripts that have run, and never for long: the digest, followed by the function's name for a
    /// library.
    short: RwLock<HashSet<ScriptKey>>,
}

/// Maximum number of cached scripts that SCRIPT LOAD has not pinned, as in Redis.
const EVICTABLE_MAX: usize = 500;

#[derive(Debug, Default)]
struct ScriptTable {
    by_digest: HashMap<ScriptSha, CachedScript, BuildHasherDefault<IdentityHasher>>,
    /// Saves EVAL the SHA-1 of its text. After a collision, one of the scripts is missing here.
    by_text: PrehashedMap<ScriptSha>,
    /// The scripts that are not pinned, next to be evicted first, with the `clock` at which each
    /// was queued.
    evictable: VecDeque<(ScriptSha, u64)>,
    /// Counts the insertions. A finer clock would make every call write to shared memory.
    clock: u64,
    evicted: u64,
}

#[derive(Debug)]
struct CachedScript {
    source: ScriptSource,
    used_at: AtomicU64,
}

fn text_hash(text: &[u8]) -> u64 {
    HashSeed(0).hash_key(text)
}

impl ScriptTable {
    /// Finds a script, and records its use.
    fn get(&self, digest: &ScriptSha) -> Option<&ScriptSource> {
        let CachedScript { source, used_at } = self.by_digest.get(digest)?;
        if used_at.load(Ordering::Relaxed) != self.clock {
            used_at.store(self.clock, Ordering::Relaxed);
        }
        Some(source)
    }

    /// Adds a script, and returns whether it is new.
    fn insert(&mut self, source: &ScriptSource) -> bool {
        self.clock += 1;
        let cached = CachedScript { source: source.clone(), used_at: AtomicU64::new(self.clock) };
        self.by_text.insert(text_hash(&source.text), source.digest);
        self.by_digest.insert(source.digest, cached).is_none()
    }

    /// Evicts scripts until one more fits. One that was used since it was queued is queued again.
    fn evict(&mut self) {
        while self.evictable.len() >= EVICTABLE_MAX
            && let Some((digest, queued_at)) = self.evictable.pop_front()
        {
            if self.by_digest[&digest].used_at.load(Ordering::Relaxed) > queued_at {
                self.evictable.push_back((digest, self.clock));
            } else if let Some(evicted) = self.by_digest.remove(&digest) {
                self.by_text.remove(&text_hash(&evicted.source.text));
                self.evicted += 1;
            }
        }
    }
}

type ScriptKey = SmallVec<u8, 56>;

/// Whether a script's run was short or long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScriptDuration {
    /// It did not hold up other requests.
    Short,
    /// It may run indefinitely next time.
    Long,
}

/// Maximum number of scripts remembered as short.
const SHORT_MAX: usize = 10_000;

fn script_key(digest: &[u8], function: Option<&[u8]>) -> ScriptKey {
    let mut key = ScriptKey::from(digest);
    key.extend_from_slice_copy(function.unwrap_or_default());
    key
}

impl ScriptCache {
    /// Adds the script `text` to the cache, from which it may be evicted, and returns it.
    ///
    /// # Errors
    /// Its shebang line is invalid; the text of the error reply.
    pub fn load(&self, text: &[u8]) -> Result<ScriptSource, String> {
        if let Some(known) = self.get_by_text(text).or_else(|| self.get(&ScriptSha::of(text))) {
            return Ok(known);
        }
        let script = with_key_analysis(ScriptSource::new(Bytes::copy_from_slice(text))?);
        let mut table = self.texts.write();
        table.evict();
        if table.insert(&script) {
            let queued = (script.digest, table.clock);
            table.evictable.push_back(queued);
        }
        Ok(script)
    }

    /// The same, without hashing a text whose hexadecimal `digest` is in the cache.
    pub(crate) fn get_or_load(&self, digest: &[u8], text: &[u8]) -> Result<ScriptSource, String> {
        ScriptSha::parse(digest).and_then(|it| self.get(&it)).map_or_else(|| self.load(text), Ok)
    }

    /// Adds a script that is never evicted.
    pub fn pin(&self, script: &ScriptSource) {
        let script = &self.get(&script.digest).unwrap_or_else(|| with_key_analysis(script.clone()));
        let mut table = self.texts.write();
        if !table.insert(script) {
            table.evictable.retain(|(digest, _)| *digest != script.digest);
        }
    }

    /// Finds a script by digest.
    pub fn get(&self, digest: &ScriptSha) -> Option<ScriptSource> {
        self.texts.read().get(digest).cloned()
    }

    fn get_by_text(&self, text: &[u8]) -> Option<ScriptSource> {
        let (hash, table) = (text_hash(text), self.texts.read());
        table.get(table.by_text.get(&hash)?).filter(|script| script.text == text).cloned()
    }

    /// Whether the script of this request has run before, and never for long.
    pub(crate) fn is_short(&self, what: AtomicCommand, args: &[&[u8]]) -> bool {
        let count = args.get(1).and_then(|count| parse_strict_integer(count));
        let position = 2 + count.and_then(|count| usize::try_from(count).ok()).unwrap_or_default();
        let Some([digest, _, name, ..]) = args.get(position..) else { return true };
        let function =
            matches!(what, AtomicCommand::FCall | AtomicCommand::FCallRo).then_some(*name);
        self.short.read().contains(&script_key(digest, function))
    }

    /// Records how long a script has run.
    pub(crate) fn record_duration(
        &self,
        digest: &[u8],
        function: Option<&[u8]>,
        duration: ScriptDuration,
    ) {
        let (key, is_short) = (script_key(digest, function), duration == ScriptDuration::Short);
        if self.short.read().contains(&key) == is_short {
            return;
        }
        let mut short = self.short.write();
        if !is_short {
            short.remove(&key);
            return;
        }
        if short.len() >= SHORT_MAX {
            short.clear();
        }
        short.insert(key);
    }

    /// The number of cached scripts.
    pub fn count(&self) -> usize {
        self.texts.read().by_digest.len()
    }

    /// The number of scripts evicted so far.
    pub fn evicted_count(&self) -> u64 {
        self.texts.read().evicted
    }

    /// Removes all scripts.
    pub fn clear(&self) {
        let mut table = self.texts.write();
        table.by_digest.clear();
        table.by_text.clear();
        table.evictable.clear();
    }
}

/// A request to peers that a client's reply is waiting for.
#[derive(Debug)]
pub(crate) struct PeerLookup {
    target: LookupTarget,
    /// The number of outstanding answers.
    remaining: AtomicUsize,
    replies: Arc<ReplyQueue>,
    position: u64,
}

#[derive(Debug)]
enum LookupTarget {
    /// A script that peers may have.
    Script(Arc<ScriptCache>),
    /// The function libraries.
    Libraries(Arc<FunctionCache>, LibraryVersion),
    /// The raw replies of all peers.
    Replies(Arc<PeerReplies>),
}

/// The replies collected from peers.
#[derive(Debug, Default)]
pub struct PeerReplies(Mutex<Vec<ReplyBytes>>);

impl PeerReplies {
    /// Their replies, in RESP2.
    pub fn replies(&self) -> Vec<ReplyBytes> {
        self.0.lock().clone()
    }
}

impl PeerLookup {
    pub(crate) fn new(
        scripts: &Arc<ScriptCache>,
        peer_count: usize,
        replies: Arc<ReplyQueue>,
        position: u64,
    ) -> PeerLookup {
        PeerLookup {
            target: LookupTarget::Script(scripts.clone()),
            remaining: AtomicUsize::new(peer_count),
            replies,
            position,
        }
    }

    pub(crate) fn collecting(
        collected: Arc<PeerReplies>,
        peer_count: usize,
        replies: Arc<ReplyQueue>,
        position: u64,
    ) -> PeerLookup {
        PeerLookup {
            target: LookupTarget::Replies(collected),
            remaining: AtomicUsize::new(peer_count),
            replies,
            position,
        }
    }

    pub(crate) fn libraries(
        cache: Arc<FunctionCache>,
        version: LibraryVersion,
        replies: Arc<ReplyQueue>,
        position: u64,
    ) -> PeerLookup {
        PeerLookup {
            target: LookupTarget::Libraries(cache, version),
            remaining: AtomicUsize::new(1),
            replies,
            position,
        }
    }

    /// Handles one answer. After the last, returns the reply position to release.
    pub(super) fn on_reply(&self, reply: &[u8]) -> Option<(Arc<ReplyQueue>, u64)> {
        match &self.target {
            LookupTarget::Libraries(cache, version) => cache.update(*version, reply),
            LookupTarget::Replies(collected) => collected.0.lock().push(ReplyBytes::from(reply)),
            LookupTarget::Script(scripts) => {
                let head = reply.iter().position(|&byte| byte == b'\n').map_or(0, |end| end + 1);
                let text = reply.strip_suffix(b"\r\n").and_then(|reply| reply.get(head..));
                if let Some(text) = text.filter(|_| reply.first() == Some(&b'$')) {
                    // The peer has already validated its shebang line.
                    let _ = scripts.load(text);
                }
            }
        }
        let is_last = self.remaining.fetch_sub(1, Ordering::AcqRel) == 1;
        is_last.then(|| (self.replies.clone(), self.position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pinned_and_recently_used_scripts_are_kept() {
        let cache = ScriptCache::default();
        let load = |text: &str| cache.load(text.as_bytes()).expect("no shebang");
        let [pinned, used, unused] = ["return 'a'", "return 'b'", "return 'c'"].map(load);
        cache.pin(&pinned);
        for number in 0..3 * EVICTABLE_MAX {
            // The coordinator looks up each script that it runs.
            assert!(cache.get(&load(&format!("return {number}")).digest).is_some());
            assert!(number % 100 != 0 || cache.get(&used.digest).is_some(), "after {number}");
        }
        assert!(cache.get(&pinned.digest).is_some() && cache.get(&unused.digest).is_none());
        assert_eq!(cache.count(), EVICTABLE_MAX + 1);
        assert_eq!(cache.evicted_count(), 2 * EVICTABLE_MAX as u64 + 2);
        assert_eq!(cache.texts.read().by_text.len(), cache.count());
    }

    #[test]
    fn colliding_text_hashes_give_each_text_its_own_script() {
        let cache = ScriptCache::default();
        let [one, other] = [b"return 1", b"return 2"].map(|text| cache.load(text).unwrap());
        assert_eq!(cache.get_by_text(&one.text).as_ref(), Some(&one));
        cache.texts.write().by_text.insert(text_hash(&one.text), other.digest);
        assert_eq!(cache.load(&one.text), Ok(one));
    }
}
