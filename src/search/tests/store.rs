//! Keys, and the indexes of several sources over them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;

use crate::definition::IndexDefinition;
use crate::document::{Content, DocumentStamp, StoredDocument};
use crate::error::SearchError;
use crate::index::{ParsedDocument, SearchIndex};
use crate::request::{IndexRequest, PartialResult, ReplyContext};
use crate::scope::{HashFields, QueryScope};

const VNODES: u16 = 12;

/// Source `s` answers for the vnodes that are `s` modulo the number of sources. It also holds the
/// next source's.
pub(super) struct TestStore {
    pub(super) definition: Arc<IndexDefinition>,
    pub(super) indexes: Vec<SearchIndex>,
    pub(super) keys: BTreeMap<Vec<u8>, StoredDocument>,
    pub(super) protocol: Protocol,
    /// The deadline passes after so many checks.
    pub(super) checks_max: usize,
    pub(super) checks: AtomicUsize,
    pub(super) loads: AtomicUsize,
    clock: u64,
}

struct SourceScope<'a> {
    store: &'a TestStore,
    vnodes: Vec<VnodeId>,
}

pub(super) fn vnode_of(key: &[u8]) -> VnodeId {
    VnodeId(key.iter().fold(0, |sum, &byte| (sum * 5 + u16::from(byte)) % VNODES))
}

pub(super) fn words(line: &str) -> Vec<&[u8]> {
    line.split_whitespace().map(str::as_bytes).collect()
}

pub(super) fn hash(fields: &[(&str, &str)]) -> Content {
    Content::Hash(fields.iter().map(|&(name, value)| (name.into(), value.into())).collect())
}

/// A reply on one line: `[2 a [n 1] b [n 2]]`.
pub(super) fn show(value: &RespValue) -> String {
    let join = |items: Vec<String>| items.join(" ");
    match value {
        RespValue::Array(items) | RespValue::Set(items) => {
            format!("[{}]", join(items.iter().map(show).collect()))
        }
        RespValue::Map(pairs) => {
            let pairs = pairs.iter().map(|(name, value)| format!("{}={}", show(name), show(value)));
            format!("{{{}}}", join(pairs.collect()))
        }
        RespValue::Integer(integer) => integer.to_string(),
        RespValue::Double(number) => number.to_string(),
        other => other.as_bytes().map_or("nil".into(), |it| String::from_utf8_lossy(it).into()),
    }
}

impl TestStore {
    /// `definition` has the arguments of FT.CREATE after the name, which is `i`.
    pub(super) fn new(definition: &str, sources: usize) -> TestStore {
        let definition = IndexDefinition::parse(&words(&format!("i {definition}"))).unwrap();
        TestStore::of(definition, sources)
    }

    pub(super) fn of(definition: IndexDefinition, sources: usize) -> TestStore {
        let definition = Arc::new(definition);
        TestStore {
            indexes: (0..sources)
                .map(|it| SearchIndex::new(definition.clone(), it as u64))
                .collect(),
            definition,
            keys: BTreeMap::new(),
            protocol: Protocol::Resp2,
            checks_max: usize::MAX,
            checks: AtomicUsize::new(0),
            loads: AtomicUsize::new(0),
            clock: 0,
        }
    }

    /// Changes a key behind the back of the indexes. Two writes in a row may have the same time.
    pub(super) fn write(&mut self, key: &str, content: Option<Content>) {
        self.clock += 1;
        let (version, written_at) = (self.clock, self.clock / 2);
        let vnode = vnode_of(key.as_bytes());
        let stamp = DocumentStamp { vnode, version, written_at, valid_until: None };
        match content {
            Some(content) => self.keys.insert(key.into(), StoredDocument { stamp, content }),
            None => self.keys.remove(key.as_bytes()),
        };
    }

    pub(super) fn index(&mut self, key: &str) {
        let (key, sources) = (key.as_bytes(), self.indexes.len());
        for source in [0, sources - 1].map(|step| (vnode_of(key).index() + step) % sources) {
            let parsed =
                self.keys.get(key).and_then(|it| ParsedDocument::new(&self.definition, it));
            self.indexes[source].set(key, parsed);
        }
    }

    pub(super) fn put(&mut self, key: &str, content: Content) {
        self.write(key, Some(content));
        self.index(key);
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.write(key, None);
        self.index(key);
    }

    /// The encoded part of each source.
    pub(super) fn parts(&self, request: &IndexRequest) -> Result<Vec<Vec<u8>>, SearchError> {
        let run = |(source, index)| {
            let vnodes =
                (0..VNODES).skip(source).step_by(self.indexes.len()).map(VnodeId).collect();
            Ok(request.run(index, &SourceScope { store: self, vnodes })?.to_bytes())
        };
        self.indexes.iter().enumerate().map(run).collect()
    }

    pub(super) fn merge(
        &self,
        request: &IndexRequest,
        parts: &[Vec<u8>],
    ) -> Result<RespValue, SearchError> {
        let parts = parts.iter().map(|it| PartialResult::decode(it)).collect::<Result<_, _>>()?;
        let check_deadline = &|| Ok(());
        let context = ReplyContext {
            memory_max: crate::scope::RESULTS_SIZE_MAX,
            cursor_id: 1,
            indexed_share: 1.0,
            open_cursors: 0,
            check_deadline,
        };
        let mut out = Reply::new(self.protocol);
        request.reply(parts, &context, &mut out)?;
        let (value, size) = decode(&out.bytes, self.protocol).unwrap().expect("a whole reply");
        assert_eq!(size, out.bytes.len(), "one reply");
        Ok(value)
    }

    pub(super) fn run(&self, args: &[&[u8]]) -> Result<RespValue, SearchError> {
        let request = IndexRequest::parse(&self.definition, args)?;
        self.merge(&request, &self.parts(&request)?)
    }

    /// The reply to FT.SEARCH, or its error.
    pub(super) fn search(&self, query: &str, options: &str) -> String {
        let args = [&[b"FT.SEARCH", &b"i"[..], query.as_bytes()], &words(options)[..]].concat();
        self.run(&args).map_or_else(|error| error.0, |reply| show(&reply))
    }
}

impl QueryScope for SourceScope<'_> {
    fn vnodes(&self) -> &[VnodeId] {
        &self.vnodes
    }

    fn load(
        &self,
        vnode: VnodeId,
        key: &[u8],
        fields: HashFields<'_>,
    ) -> Result<Option<StoredDocument>, SearchError> {
        assert!(vnode == vnode_of(key) && self.vnodes.contains(&vnode));
        self.store.loads.fetch_add(1, Ordering::Relaxed);
        let mut document = self.store.keys.get(key).cloned();
        if let HashFields::SchemaAnd(others) = fields
            && let Some(StoredDocument { content: Content::Hash(stored), .. }) = &mut document
        {
            let paths = || self.store.indexes[0].definition.paths().chain(others.iter().copied());
            stored.retain(|(name, _)| paths().any(|path| path == name));
        }
        Ok(document)
    }

    fn check_deadline(&self) -> Result<(), SearchError> {
        let checks = self.store.checks.fetch_add(1, Ordering::Relaxed);
        if checks < self.store.checks_max { Ok(()) } else { Err(SearchError::new("timeout")) }
    }

    fn threads(&self) -> usize {
        1
    }

    fn run_parallel(&self, count: usize, part: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(part);
    }
}
