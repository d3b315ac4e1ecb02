//! Copies of keys that another shard stores, on which a command's handler runs unchanged.
//!
//! ```text
//!  kv.copy key size_max [member]     the copy; or its size as an integer, if that is greater
//!
//!  absent    (no bytes)
//!  whole     1 │ time u64 │ entry
//!  outline   2 │ kind u8 │ text s …        with `member`; s = length and bytes
//! ```
//!
//! An *outline* stands in for a key that the command changes elsewhere. It has what the commands
//! that change several keys can learn of one: that it exists, the ends of a list, whether a set has
//! `member`, and whether it is a sorted set. Any other value appears as an empty string.
//!
//! Invariant: a copy is never merged into a store.

use std::collections::BTreeMap;

use crate::spec::CommandContext;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::entry::Entry;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::{KeyReader, KeyView, ValueKind, ViewValue, WrongType};

const WHOLE: u8 = 1;
const OUTLINE: u8 = 2;

/// The handler of `kv.copy`.
pub fn copy(call: &mut CommandContext<'_, '_>) {
    let &[_, key, size_max, ref member @ ..] = call.args else {
        return call.reply.error("ERR malformed internal request for a copy");
    };
    let size_max = parse_strict_integer(size_max).unwrap_or(0) as usize;
    let mut bytes = Vec::new();
    // The command that reads the copy reports a miss, if it looks that far.
    let size = match (call.views.peek(key), member) {
        (None, _) => 0,
        (Some(view), [member, ..]) => {
            encode_outline(&view, member, &mut bytes);
            bytes.len()
        }
        (Some(view), []) => {
            let of_elements = |_| view.collection(view.kind).map(|all| all.stored_size());
            let size = view.string_len().or_else(of_elements).unwrap_or(0);
            if size <= size_max {
                bytes.put_u8(WHOLE);
                bytes.put_u64(call.now.0);
                call.views.history(key).unwrap_or_default().encode(&mut bytes);
            }
            size
        }
    };
    if size <= size_max { call.reply.bulk(&bytes) } else { call.reply.integer(size as i64) }
}

fn encode_outline(view: &KeyView<'_>, member: &[u8], out: &mut Vec<u8>) {
    let is_kept = matches!(view.kind, ValueKind::List | ValueKind::Set | ValueKind::Zset);
    let all = if is_kept { view.collection(view.kind) } else { Err(WrongType) };
    out.extend([OUTLINE, if is_kept { view.kind } else { ValueKind::String } as u8]);
    match all {
        Ok(list) if view.kind == ValueKind::List => {
            let ends = [0, list.len().saturating_sub(1)].map(|index| list.value_at(index));
            ends.into_iter().flatten().for_each(|value| out.put_bytes(&value));
        }
        Ok(set) if set.contains(member) => out.put_bytes(member),
        Ok(_) => out.put_bytes(&[member, b"-"].concat()),
        Err(WrongType) => {}
    }
}

#[derive(Debug)]
enum KeyCopy {
    Absent,
    /// The entry, and the time at which it was read.
    Whole(Box<Entry>, UnixMs),
    Outline(ValueKind, Vec<Vec<u8>>),
}

impl KeyCopy {
    fn decode(bytes: &[u8], seed: HashSeed) -> Result<KeyCopy, WireError> {
        let mut at = Cursor::new(bytes);
        match at.u8().ok() {
            None => Ok(KeyCopy::Absent),
            Some(WHOLE) => {
                let time = UnixMs(at.u64()?);
                Ok(KeyCopy::Whole(Box::new(Entry::decode_with_seed(at.rest(), seed)?), time))
            }
            Some(OUTLINE) => {
                let kind = ValueKind::ALL.get(usize::from(at.u8()?));
                let texts = std::iter::from_fn(|| at.bytes().ok().map(<[u8]>::to_vec)).collect();
                Ok(KeyCopy::Outline(*kind.ok_or(WireError::Malformed("type"))?, texts))
            }
            Some(_) => Err(WireError::Malformed("copy of a key")),
        }
    }

    fn view(&self) -> Option<KeyView<'_>> {
        let (kind, texts) = match self {
            KeyCopy::Absent => return None,
            KeyCopy::Whole(entry, time) => return entry.view(*time),
            KeyCopy::Outline(kind, texts) => (*kind, texts.iter().map(Vec::as_slice)),
        };
        let (kind, elements) = match kind {
            ValueKind::List => (kind, texts.map(Element::item).collect()),
            ValueKind::Set | ValueKind::Zset => (kind, texts.map(Element::member).collect()),
            _ => (ValueKind::String, Vec::new()),
        };
        let value = match kind {
            ValueKind::String => ViewValue::Computed(Vec::new()),
            _ => ViewValue::Collection(CollectionView::from_elements(kind, elements)),
        };
        Some(KeyView { kind, expire_at: None, memory: 0, value })
    }
}

/// Keys, each with the reply of `kv.copy`.
pub type EncodedCopies = Vec<(Vec<u8>, Vec<u8>)>;

/// Appends copies: `key s │ copy s` for each.
pub fn encode_copies<'c>(copies: impl Iterator<Item = &'c (Vec<u8>, Vec<u8>)>, out: &mut Vec<u8>) {
    copies.flat_map(|(key, copy)| [key, copy]).for_each(|bytes| out.put_bytes(bytes));
}

type KeyAndCopy<'c> = (&'c [u8], &'c [u8]);

/// The inverse of [`encode_copies`].
pub fn decode_copies(bytes: &[u8]) -> Result<Vec<KeyAndCopy<'_>>, WireError> {
    let (mut at, mut copies) = (Cursor::new(bytes), Vec::new());
    while !at.is_empty() {
        copies.push((at.bytes()?, at.bytes()?));
    }
    Ok(copies)
}

/// Copies by their stored names. As a reader, it has no other keys.
#[derive(Debug, Default)]
pub struct KeyCopies(BTreeMap<Vec<u8>, KeyCopy>);

impl KeyCopies {
    /// Decodes the copies of these keys.
    pub fn decode<'c>(
        copies: impl IntoIterator<Item = (&'c [u8], &'c [u8])>,
        seed: HashSeed,
    ) -> Result<KeyCopies, WireError> {
        let decode = |(key, copy): (&[u8], _)| Ok((key.to_vec(), KeyCopy::decode(copy, seed)?));
        copies.into_iter().map(decode).collect::<Result<_, _>>().map(KeyCopies)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether there is a copy of `key`, if only of its absence.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.contains_key(key)
    }

    /// A reader of the copies, and of the `local` keys.
    pub const fn beside<'r>(&'r self, local: &'r dyn KeyReader) -> CopiesAndLocal<'r> {
        CopiesAndLocal { copies: self, local }
    }
}

impl KeyReader for KeyCopies {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.0.get(key)?.view()
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        match self.0.get(key)? {
            KeyCopy::Whole(entry, _) => Some((**entry).clone()),
            KeyCopy::Absent | KeyCopy::Outline(..) => None,
        }
    }
}

/// The keys of a command that changes a local one.
pub struct CopiesAndLocal<'r> {
    copies: &'r KeyCopies,
    local: &'r dyn KeyReader,
}

impl CopiesAndLocal<'_> {
    fn reader_of(&self, key: &[u8]) -> &dyn KeyReader {
        if self.copies.contains(key) { self.copies } else { self.local }
    }
}

impl KeyReader for CopiesAndLocal<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.reader_of(key).view(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.reader_of(key).history(key)
    }

    fn may_be_evicted(&self, key: &[u8]) -> bool {
        self.local.may_be_evicted(key)
    }

    fn actor(&self) -> Actor {
        self.local.actor()
    }

    fn node_of(&self, actor: Actor) -> NodeId {
        self.local.node_of(actor)
    }

    fn is_only_replica(&self) -> bool {
        self.local.is_only_replica()
    }

    fn is_single_node(&self) -> bool {
        self.local.is_single_node()
    }

    fn has_all_members(&self) -> bool {
        self.local.has_all_members()
    }

    fn value_size_max(&self) -> usize {
        self.local.value_size_max()
    }

    fn allows_siblings(&self) -> bool {
        self.local.allows_siblings()
    }
}
