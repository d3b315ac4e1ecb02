//! Reads what HGETALL or JSON.GET would return for a key, in the form that an index takes.

use std::collections::BTreeSet;
use std::io;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_search::definition::{IndexDefinition, KeyType};
use kvorum_search::document::{Content, DocumentStamp, StoredDocument};
use kvorum_search::scope::HashFields;
use kvorum_storage::store::Store;
use kvorum_value::document::DocumentText;
use kvorum_value::entry::Entry;
use kvorum_value::view::ValueKind;

/// What a key is at one time.
#[derive(Default)]
pub(super) struct KeyState {
    /// `None` unless it has the index's type.
    pub(super) document: Option<StoredDocument>,
    /// Whether an elapsed TTL hides any of it, so that an earlier time would show more.
    pub(super) has_expired_part: bool,
    /// When a TTL may uncover a value of another type, which a concurrent write has hidden.
    pub(super) uncovered_at: Option<UnixMs>,
}

/// Reads the stored `key` at `now`. Blocks on the disk.
pub(super) fn read_key(
    store: &Store,
    (vnode, key): (VnodeId, &[u8]),
    wanted: (&IndexDefinition, HashFields<'_>),
    now: UnixMs,
) -> io::Result<KeyState> {
    let Some(entry) = store.peek_collections(vnode, key)? else { return Ok(KeyState::default()) };
    let ttls = || entry.meta().iter().filter_map(|meta| meta.expire_at);
    let next_ttl = ttls().filter(|&at| at > now).min();
    let document = read_content(&entry, wanted, now).map(|(content, field_ttl)| {
        let valid_until = next_ttl.into_iter().chain(field_ttl).min();
        // The same state has another content once a TTL has elapsed.
        let digest = entry.state_digest(store.seed(), store.seed().hash_key(key));
        let version = digest.0 as u64 ^ valid_until.map_or(0, |at| at.0);
        let stamp = DocumentStamp { vnode, version, written_at: entry.hlc_max().0, valid_until };
        StoredDocument { stamp, content }
    });
    Ok(KeyState {
        document,
        has_expired_part: ttls().chain(entry.first_field_expiry()).any(|at| at <= now),
        uncovered_at: next_ttl.filter(|_| entry.kinds(now).len() > 1),
    })
}

/// The visible content, and when the first of its fields expires.
fn read_content(
    entry: &Entry,
    (definition, fields): (&IndexDefinition, HashFields<'_>),
    now: UnixMs,
) -> Option<(Content, Option<UnixMs>)> {
    let view = entry.view(now)?;
    if definition.key_type() == KeyType::Json {
        let text = DocumentText::whole(&*view.collection(ValueKind::Json).ok()?).bytes().to_vec();
        return Some((Content::Json(text), None));
    }
    let hash = view.collection(ValueKind::Hash).ok()?;
    let first_ttl = match entry.first_field_expiry() {
        Some(at) if at <= now => hash.members().filter_map(|field| field.expire_at).min(),
        first => first,
    };
    let fields = match fields {
        HashFields::All => hash.members().map(|it| (it.name.to_vec(), it.value.to_vec())).collect(),
        HashFields::SchemaAnd(others) => {
            let read = |name: &[u8]| Some((name.to_vec(), hash.get(name)?.value.to_vec()));
            // A query may name one large field many times.
            let mut others = BTreeSet::from_iter(others.iter().copied());
            definition.paths().for_each(|path| _ = others.remove(path));
            definition.paths().chain(others).filter_map(read).collect()
        }
    };
    Some((Content::Hash(fields), first_ttl))
}
