//! The definitions of the indexes, and this node's cache of them.
//!
//! They are the fields of one hidden hash, which is stored, replicated and repaired like any key. A
//! field has the name of its index, and this value:
//!
//! ```text
//!  format u8 = 1 │ { length v │ argument of FT.CREATE } …
//! ```
//!
//! An index is a function of those bytes and the keys, so their hash identifies it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_command::table::lookup;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_resp::value::RespValue;
use kvorum_ring::database::{Database, StoredKey};
use kvorum_runtime::lock::RwLock;
use kvorum_search::definition::IndexDefinition;

use crate::request::Executor;

/// The key of the hash.
pub(crate) static CATALOG_KEY: LazyLock<StoredKey> =
    LazyLock::new(|| Database::INTERNAL.stored(b"indexes"));

const FORMAT: u8 = 1;

/// Identifies a definition on all nodes.
pub(super) type DefinitionId = u128;

/// An index, as the catalog has it.
#[derive(Debug)]
pub struct CatalogEntry {
    pub(super) id: DefinitionId,
    /// The definition, or the error reply if this release does not understand them.
    pub definition: Result<Arc<IndexDefinition>, String>,
}

fn encode(args: &[&[u8]]) -> Vec<u8> {
    let mut out = vec![FORMAT];
    args.iter().for_each(|arg| out.put_bytes(arg));
    out
}

/// The arguments in a value of the hash.
pub(crate) fn decode(stored: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut at, mut args) = (Cursor::new(stored.strip_prefix(&[FORMAT])?), Vec::new());
    while !at.is_empty() {
        args.push(at.bytes().ok()?.to_vec());
    }
    Some(args)
}

fn id_of(stored: &[u8]) -> DefinitionId {
    DefinitionId::from_le_bytes(*blake3::hash(stored).as_bytes().first_chunk().expect("32 bytes"))
}

impl CatalogEntry {
    fn new(stored: &[u8]) -> CatalogEntry {
        let args = decode(stored).unwrap_or_default();
        let definition = IndexDefinition::parse(&Vec::from_iter(args.iter().map(Vec::as_slice)));
        let definition = definition
            .map(Arc::new)
            .map_err(|why| format!("ERR this release cannot read the index's definition: {why}"));
        CatalogEntry { id: id_of(stored), definition }
    }
}

/// The entries that this node has last read, by name.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    entries: RwLock<BTreeMap<Vec<u8>, Arc<CatalogEntry>>>,
    is_any: AtomicBool,
    /// Held during a read, so that an older one cannot replace a newer one.
    reading: tokio::sync::Mutex<()>,
}

impl Catalog {
    pub(super) fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Acquire)
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Arc<CatalogEntry>> {
        self.entries.read().get(name).cloned()
    }

    /// The definition that has this name.
    pub(super) fn id_of(&self, name: &[u8]) -> Option<DefinitionId> {
        self.get(name).map(|entry| entry.id)
    }

    pub(super) fn all(&self) -> BTreeMap<Vec<u8>, Arc<CatalogEntry>> {
        self.entries.read().clone()
    }

    /// Reads the hash as a client would. After an error, the cache is as it was.
    pub(super) async fn refresh(&self, executor: &Executor) -> Result<(), String> {
        let _turn = self.reading.lock().await;
        let read: &[&[u8]] = &[b"hgetall", &CATALOG_KEY];
        let replies = run(executor, read).await?;
        let fields = replies.first().and_then(RespValue::as_items).unwrap_or_default();
        let entries =
            BTreeMap::from_iter(fields.as_chunks().0.iter().filter_map(|[name, stored]| {
                let (name, stored) = (name.as_bytes()?, stored.as_bytes()?);
                let known = self.get(name).filter(|known| known.id == id_of(stored));
                Some((name.to_vec(), known.unwrap_or_else(|| Arc::new(CatalogEntry::new(stored)))))
            }));
        self.is_any.store(!entries.is_empty(), Ordering::Release);
        *self.entries.write() = entries;
        Ok(())
    }
}

/// Stores a definition, unless its name is taken. Returns whether it has.
pub(super) async fn insert(executor: &Executor, args: &[&[u8]]) -> Result<bool, String> {
    write(executor, &[b"hsetnx", &CATALOG_KEY, args[0], &encode(args)]).await
}

/// Returns whether there was such a definition.
pub(super) async fn remove(executor: &Executor, name: &[u8]) -> Result<bool, String> {
    write(executor, &[b"hdel", &CATALOG_KEY, name]).await
}

pub(super) async fn remove_all(executor: &Executor) -> Result<bool, String> {
    write(executor, &[b"del", &CATALOG_KEY]).await
}

async fn write(executor: &Executor, command: &[&[u8]]) -> Result<bool, String> {
    Ok(run(executor, command).await? == [RespValue::Integer(1)])
}

async fn run(executor: &Executor, command: &[&[u8]]) -> Result<Vec<RespValue>, String> {
    let spec = lookup(command[0]).expect("a known command");
    executor.run_internal((spec, Database::INTERNAL), &[command], QuorumOverride::default()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_keeps_its_layout_and_an_unknown_one_is_an_error() {
        let stored = b"\x01\x01i\x06SCHEMA\x01a\x03TAG";
        assert_eq!(encode(&[b"i", b"SCHEMA", b"a", b"TAG"]), stored);
        assert_eq!(CatalogEntry::new(stored).definition.unwrap().name(), b"i");
        for unknown in [&stored[..stored.len() - 1], b"\x02\x01i", b""] {
            assert!(CatalogEntry::new(unknown).definition.is_err());
        }
    }
}
