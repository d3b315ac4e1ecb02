//! The read interface for commands: a key's visible value, independent of how it is stored.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::Arc;

use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_causality::context::VersionVector;

use super::collection_view::CollectionView;
use super::compressed::PackedBytes;
use super::context_token::TokenSigner;
use super::document::OpenDocument;
use super::entry::Entry;

/// A Redis value type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ValueKind {
    /// A string or counter.
    String,
    /// A list.
    List,
    /// A hash.
    Hash,
    /// A set.
    Set,
    /// A sorted set.
    Zset,
    /// A stream.
    Stream,
    /// A [JSON document](super::document).
    Json,
}

impl ValueKind {
    /// All types, in the order of their encoding.
    pub const ALL: [ValueKind; 7] = [
        ValueKind::String,
        ValueKind::List,
        ValueKind::Hash,
        ValueKind::Set,
        ValueKind::Zset,
        ValueKind::Stream,
        ValueKind::Json,
    ];

    /// Whether elements are stored in the order of their names, not of a hash.
    pub(super) const fn is_ordered_by_name(self) -> bool {
        matches!(self, ValueKind::List | ValueKind::Stream)
    }

    /// Whether concurrent values stay until a write has seen them. Of other types' elements, a
    /// replica keeps only the winner.
    pub const fn keeps_siblings(self) -> bool {
        matches!(self, ValueKind::String | ValueKind::Json)
    }

    /// The name that `TYPE` returns.
    pub const fn name(self) -> &'static str {
        match self {
            ValueKind::String => "string",
            ValueKind::List => "list",
            ValueKind::Hash => "hash",
            ValueKind::Set => "set",
            ValueKind::Zset => "zset",
            ValueKind::Stream => "stream",
            ValueKind::Json => "ReJSON-RL",
        }
    }
}

/// The key has a different type than the command expects: `-WRONGTYPE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrongType;

/// A visible key. Absent, deleted and expired keys have no view at all.
#[derive(Clone, PartialEq, Debug)]
pub struct KeyView<'a> {
    /// The visible type.
    pub kind: ValueKind,
    /// When it expires.
    pub expire_at: Option<UnixMs>,
    /// Memory used by the key, its value and its history, in bytes. May be zero for a collection:
    /// see [`KeyReader::memory`].
    pub memory: usize,
    /// The value.
    pub value: ViewValue<'a>,
}

/// Access information for a visible key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessInfo {
    /// Accesses are not tracked, because there is no memory limit.
    Untracked,
    /// A memory limit is set.
    Tracked {
        /// When it was last read or written, to the second.
        used_at: UnixMs,
        /// Approximate recent access frequency, on Redis's LFU scale.
        frequency: u8,
    },
}

/// Read access for a keyed command: the keys of one vnode, whose lock is held.
pub trait KeyReader {
    /// The visible state of `key` at the time of the command.
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>>;

    /// Like `view`, for commands that only describe the key: an absent key is not reported as a
    /// miss.
    fn peek(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.view(key)
    }

    /// Memory used by `key`, its value and its history, in bytes; `None` if it is not visible.
    /// Separate from `view` because summing it for a large collection is work that no other read
    /// needs.
    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.view(key).map(|view| view.memory)
    }

    /// Access information for `key`; `None` if it is not visible. This call does not count as an
    /// access.
    fn access_info(&self, key: &[u8]) -> Option<AccessInfo> {
        self.view(key).map(|_| AccessInfo::Untracked)
    }

    /// The full entry of `key`, visible or not: siblings, history, tombstone. `None` for an unknown
    /// key.
    fn history(&self, _key: &[u8]) -> Option<Entry> {
        None
    }

    /// Opens the long document of `key`, which the write `dot` has stored. A store keeps the result
    /// for later commands.
    fn open_document(&self, _key: &[u8], _dot: Dot, stored: PackedBytes<'_>) -> Arc<OpenDocument> {
        Arc::new(OpenDocument::new(stored))
    }

    /// The same for the visible string of `key`, which is `stored`. `None` if it would not be kept.
    fn open_string(&self, _key: &[u8], _stored: PackedBytes<'_>) -> Option<Arc<OpenDocument>> {
        None
    }

    /// The version vector of `key`.
    fn version_vector(&self, key: &[u8]) -> VersionVector {
        self.history(key).map(|entry| entry.context().vector_dots()).unwrap_or_default()
    }

    /// Whether an absent node may have evicted `key` for its TTL, without having told anyone.
    fn may_be_evicted(&self, _key: &[u8]) -> bool {
        false
    }

    /// The author of the writes that the command requests.
    fn actor(&self) -> Actor {
        Actor(0)
    }

    /// The node that has this actor.
    fn node_of(&self, actor: Actor) -> NodeId {
        actor.node(|| None)
    }

    /// Whether this node is the keys' only replica. No concurrent removal is then possible, so
    /// existing values need not be rewritten.
    fn is_only_replica(&self) -> bool {
        false
    }

    /// Whether it is also the only node. No increment can then be concurrent, so a sum may be
    /// stored as a value.
    fn is_single_node(&self) -> bool {
        false
    }

    /// Whether all members are known to be up, so that this node replaces no other coordinator.
    fn has_all_members(&self) -> bool {
        false
    }

    /// Whether keys that are not named in the arguments may be read, in any vnode.
    fn can_read_any_key(&self) -> bool {
        false
    }

    /// Whether a key may have siblings. At level `linear` it may not.
    fn allows_siblings(&self) -> bool {
        true
    }

    /// The size up to which a command may make a value that must fit in memory.
    fn value_size_max(&self) -> usize {
        VALUE_SIZE_MAX
    }

    /// The signer for context tokens.
    fn token_signer(&self) -> TokenSigner {
        TokenSigner::new(HashSeed(0))
    }
}

/// The value of a visible key.
#[derive(Clone, PartialEq, Debug)]
pub enum ViewValue<'a> {
    /// A string as it is stored, which has no siblings.
    Stored(PackedBytes<'a>),
    /// Any other string, such as a counter's sum.
    Computed(Vec<u8>),
    /// A collection.
    Collection(CollectionView<'a>),
    /// A value that is not in memory.
    Cold {
        /// The length of a string in bytes.
        raw_len: usize,
        /// Its key.
        key: &'a [u8],
        /// Where a read of the value is recorded as a miss.
        missing: &'a ColdMisses,
    },
}

/// The cold keys whose values a command tried to read. Such reads return empty values, so the
/// command's reply and mutations are discarded, and it runs again once the values are loaded.
#[derive(Debug, Default)]
pub struct ColdMisses(RefCell<SmallVec<Vec<u8>, 1>>);

impl ColdMisses {
    /// Whether there were no misses.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Records that the value of `key` was needed.
    #[cold]
    pub fn record(&self, key: &[u8]) {
        let mut keys = self.0.borrow_mut();
        if !keys.iter().any(|recorded| recorded == key) {
            keys.push(key.to_vec());
        }
    }

    /// Returns the keys, each once, and clears the list.
    pub fn take(&self) -> SmallVec<Vec<u8>, 1> {
        self.0.take()
    }
}

/// Always equal: misses are not part of a view's contents.
impl PartialEq for ColdMisses {
    fn eq(&self, _: &ColdMisses) -> bool {
        true
    }
}

impl ViewValue<'_> {
    /// The string. A cold one is recorded as a miss and reads as empty.
    pub fn string(&self) -> Cow<'_, [u8]> {
        match self {
            // Blocks are verified on arrival, so a bad one here means memory corruption.
            ViewValue::Stored(packed) => packed.unpack().expect("stored LZ4 blocks are valid"),
            ViewValue::Computed(bytes) => Cow::Borrowed(bytes),
            ViewValue::Cold { key, missing, .. } => {
                missing.record(key);
                Cow::Borrowed(&[])
            }
            ViewValue::Collection(_) => {
                unreachable!("the caller checked that the value is a string")
            }
        }
    }
}

impl<'a> KeyView<'a> {
    /// The string.
    pub fn string(&self) -> Result<Cow<'_, [u8]>, WrongType> {
        if self.kind != ValueKind::String {
            return Err(WrongType);
        }
        Ok(self.value.string())
    }

    /// The string's length, without unpacking it.
    pub fn string_len(&self) -> Result<usize, WrongType> {
        if self.kind != ValueKind::String {
            return Err(WrongType);
        }
        Ok(match &self.value {
            ViewValue::Stored(packed) => packed.len(),
            ViewValue::Computed(bytes) => bytes.len(),
            ViewValue::Cold { raw_len, .. } => *raw_len,
            ViewValue::Collection(_) => unreachable!("a string key has no collection value"),
        })
    }

    /// The elements of a collection of that type. A cold one is recorded as a miss and reads as
    /// empty.
    pub fn collection(&self, kind: ValueKind) -> Result<Cow<'_, CollectionView<'a>>, WrongType> {
        if unlikely!(self.kind != kind) {
            return Err(WrongType);
        }
        Ok(match &self.value {
            ViewValue::Collection(fields) => Cow::Borrowed(fields),
            ViewValue::Cold { key, missing, .. } => {
                missing.record(key);
                Cow::Owned(CollectionView::empty(kind))
            }
            ViewValue::Stored(_) | ViewValue::Computed(_) => {
                unreachable!("a collection key has no string value")
            }
        })
    }
}
