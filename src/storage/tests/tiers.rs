//! Compares a store with a log and cold values against a purely in-memory one. After any operations
//! both have the same state and give the same answers, and every prefix of the log reproduces the
//! state at that point.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::BytesMut;
use proptest::prelude::*;
use tempfile::TempDir;

use crate::compaction::fsync_recovery::FrameReader;
use crate::load::replay::KeyFrame;
use crate::log::disk::RealDisk;
use crate::log::frame::{FrameKind, HEADER_SIZE};
use crate::log::position::LogPosition;
use crate::log::segment::SEGMENT_HEADER_SIZE;
use crate::log::syncer::LostRange;
use crate::log::{CommitPoint, Log, LogLayout, Options};
use crate::store::Store;
use crate::store::accounting::BlockStats;
use crate::store::block::Encoding;
use crate::store::cold_read::{LoadOutcome, ReadMode, Tier};
use crate::store::footprint::Footprint;
use crate::store::merge::MergeOutcome;
use crate::store::overflow::eager_moves::move_all;
use kvorum_anti_entropy::merkle::MerkleTree;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Amount, ContextWrite, Edit, Expire, Mutation};
use kvorum_value::paging::PageStore;
use kvorum_value::record::{self, Record};
use kvorum_value::view::{KeyReader, ValueKind, ViewValue};

const VNODE: VnodeId = VnodeId(1);
const SEED: HashSeed = HashSeed(7);
const KEYS: u8 = 10;
const COLLECTIONS: [ValueKind; 4] =
    [ValueKind::List, ValueKind::Hash, ValueKind::Set, ValueKind::Zset];
const PLENTY: u64 = 1 << 40;

fn actor(node: u16) -> Actor {
    Actor::new(NodeId(node), Boot(1))
}

fn name(key: u8) -> Vec<u8> {
    if key == 0 { Vec::new() } else { format!("key:{key}").into_bytes() }
}

#[derive(Clone, Debug)]
enum Write {
    Put {
        size: usize,
        expire: Option<u64>,
    },
    PutKeeping {
        size: usize,
    },
    Delete,
    Count(i8),
    Expire(Option<u64>),
    /// Edits a collection: of the existing type, or else of `kind`.
    Edit {
        kind: ValueKind,
        from: u16,
        count: u16,
        removes: bool,
    },
    /// A write by a client that has seen all of the key or nothing. Without a size it is a delete.
    WithContext {
        all: bool,
        size: Option<usize>,
    },
}

#[derive(Clone, Debug)]
enum Step {
    /// A local write.
    Write(u8, Write),
    /// A write at the other replica, whose record may be delivered later.
    WriteRemote(u8, Write),
    /// Delivers one of the other replica's records.
    Deliver(usize),
    /// Delivers the other replica's full state of a key.
    DeliverWhole(u8),
    /// Delivers one of our records to the other replica.
    Share(usize),
    Collect(u8),
    Wait(u64),
    Read(u8),
    /// Spills everything that can be spilled. `located` says whether new blocks store their
    /// position from then on.
    Spill {
        located: bool,
    },
    /// Moves the keys to the overflow.
    MoveOut,
    Load(u8),
    /// Compacts the oldest frames away.
    Compact(usize),
    /// A failed fsync loses everything from this frame on.
    Lose(usize),
    /// Clears the vnode, if this is its only replica.
    Clear,
}

fn write() -> impl Strategy<Value = Write> {
    let size = prop_oneof![0usize..40, 0usize..700];
    prop_oneof![
        4 => (size.clone(), proptest::option::of(1u64..50))
            .prop_map(|(size, expire)| Write::Put { size, expire }),
        1 => size.prop_map(|size| Write::PutKeeping { size }),
        2 => Just(Write::Delete),
        2 => any::<i8>().prop_map(Write::Count),
        2 => proptest::option::of(1u64..50).prop_map(Write::Expire),
        2 => (any::<bool>(), proptest::option::of(0usize..300))
            .prop_map(|(all, size)| Write::WithContext { all, size }),
        4 => (0usize..4, 0u16..300, prop_oneof![1u16..4, 1u16..300], any::<bool>())
            .prop_map(|(kind, from, count, removes)| {
                Write::Edit { kind: COLLECTIONS[kind], from, count, removes }
            }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..KEYS, write()).prop_map(|(key, write)| Step::Write(key, write)),
        4 => (0..KEYS, write()).prop_map(|(key, write)| Step::WriteRemote(key, write)),
        3 => any::<usize>().prop_map(Step::Deliver),
        1 => (0..KEYS).prop_map(Step::DeliverWhole),
        1 => any::<usize>().prop_map(Step::Share),
        1 => (0..KEYS).prop_map(Step::Collect),
        1 => (1u64..30).prop_map(Step::Wait),
        1 => (0..KEYS).prop_map(Step::Read),
        4 => any::<bool>().prop_map(|located| Step::Spill { located }),
        1 => (0..KEYS).prop_map(Step::Load),
        1 => (1usize..40).prop_map(Step::Compact),
        1 => (0usize..40).prop_map(Step::Lose),
        2 => Just(Step::MoveOut),
        1 => Just(Step::Clear),
    ]
}

fn open(dir: &TempDir) -> Arc<Log> {
    let layout = LogLayout { vnodes: 2, lanes: 1, cluster: 7 };
    let options = Options { segment_size: 1 << 16, fsync: FsyncPolicy::No };
    let log = Log::open(Arc::new(RealDisk), dir.path().to_owned(), layout, options).unwrap();
    log.start(Hlc::ZERO).unwrap();
    log
}

fn write_out(log: &Log) {
    let mut commit = CommitPoint::default();
    log.extend_commit(VNODE, &mut commit);
    log.wait_committed_blocking(&commit).unwrap();
}

struct Frame {
    place: LogPosition,
    kind: FrameKind,
    payload: Vec<u8>,
}

impl Frame {
    fn key(&self) -> Option<&[u8]> {
        match self.kind {
            FrameKind::Gone => Some(&self.payload[..]).filter(|key| !key.is_empty()),
            _ => Some(record::decode_key(&self.payload).unwrap()),
        }
    }

    fn of_key(&self) -> Option<KeyFrame<'_>> {
        KeyFrame::of(self.kind, self.place, &self.payload, |key| SEED.hash_key(key))
    }
}

fn frames(log: &Log) -> Vec<Frame> {
    write_out(log);
    let mut frames = Vec::new();
    for number in 1.. {
        if log.read_range(0, number, 0, &mut [0]).is_err() {
            return frames;
        }
        let mut reader = FrameReader::new(log, 0, number, SEGMENT_HEADER_SIZE);
        while let Some((header, position, payload)) = reader.next_frame(u32::MAX) {
            // A Mark follows each sync, and belongs to no vnode.
            if header.kind == FrameKind::Mark {
                continue;
            }
            assert_eq!(header.vnode, VNODE);
            frames.push(Frame { place: position, kind: header.kind, payload: payload.to_vec() });
        }
    }
    unreachable!()
}

fn read<T>(
    store: &Store,
    now: u64,
    look: impl FnOnce(&crate::store::vnode_read::VnodeRead<'_>) -> T,
) -> T {
    store.read(VNODE, UnixMs(now), look)
}

/// Records by key, compared by their decoded content.
#[derive(Clone, Debug)]
struct StoredRecords(BTreeMap<Vec<u8>, Vec<u8>>);

impl PartialEq for StoredRecords {
    fn eq(&self, other: &StoredRecords) -> bool {
        let decode = |bytes| record::decode(bytes).unwrap();
        self.0.keys().eq(other.0.keys())
            && self.0.values().zip(other.0.values()).all(|(a, b)| a == b || decode(a) == decode(b))
    }
}

/// All stored records.
fn stored_records(store: &Store) -> StoredRecords {
    let mut held = BTreeMap::new();
    let cold = read(store, 0, |keys| {
        keys.records(|_| true, |key, record| drop(held.insert(key.to_vec(), record.to_vec())))
    });
    for cold in cold {
        held.insert(cold.key.clone(), store.fetch(VNODE, &cold).unwrap());
    }
    // After a replay, a value with the plain form may be stored as an entry.
    for bytes in held.values_mut() {
        let came = std::mem::take(bytes);
        let (key, record) = record::decode(&came).unwrap();
        let mut entry = Entry::new();
        record.merge_into(&mut entry);
        match entry.as_plain() {
            Some(plain) => record::encode_plain(bytes, key, &plain),
            None => *bytes = came,
        }
    }
    StoredRecords(held)
}

/// What can be observed of a key without its value.
#[derive(PartialEq, Debug)]
struct KeyMetadata {
    digest: Digest,
    shown: Option<(kvorum_value::view::ValueKind, Option<UnixMs>, Option<usize>)>,
}

fn metadata_of(store: &Store, key: &[u8], now: u64) -> KeyMetadata {
    read(store, now, |keys| {
        let view = keys.view(key);
        let shown = view.as_ref().map(|v| (v.kind, v.expire_at, v.string_len().ok()));
        assert!(keys.missing().is_empty(), "nothing was asked for");
        let cold = matches!(view.as_ref().map(|view| &view.value), Some(ViewValue::Cold { .. }));
        if cold {
            let view = view.unwrap();
            match view.kind {
                ValueKind::String => assert_eq!(view.string().as_deref(), Ok(&b""[..])),
                kind => assert!(view.collection(kind).unwrap().is_empty()),
            }
            assert_eq!(keys.missing()[..], [key.to_vec()]);
            assert_eq!(keys.tier(key), Tier::Cold);
        }
        KeyMetadata { digest: keys.state_digest(key), shown }
    })
}

fn sorted(mut keys: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    keys.sort();
    keys
}

fn check_same(ours: &Store, model: &Store, now: u64) {
    for key in (0..KEYS).map(name) {
        assert_eq!(metadata_of(ours, &key, now), metadata_of(model, &key, now), "{key:?}");
    }
    let lists = |store: &Store| {
        read(store, now, |keys| {
            let mut scanned = Vec::new();
            keys.scan(0..1 << 16, |key, view| {
                scanned.push((key.to_vec(), view.kind, view.expire_at));
            });
            assert!(keys.missing().is_empty(), "a scan reads no value");
            scanned.sort_by(|a, b| a.0.cmp(&b.0));
            (scanned, sorted(keys.live_keys(&|_| true)), keys.key_count())
        })
    };
    assert_eq!(lists(ours), lists(model));
    let counts = |store: &Store| {
        let counts = store.counts(VNODE);
        (counts.live, counts.expiring, counts.key_count)
    };
    assert_eq!(counts(ours), counts(model));
    let buckets = |store: &Store| store.tree(VNODE, |tree| *tree.buckets());
    assert!(buckets(ours) == buckets(model));
    assert_eq!(stored_records(ours), stored_records(model));
}

/// Checks a store's counters against a scan of its blocks.
fn check_sums(store: &Store) {
    let (mut size, mut stored, mut cold, mut tree) =
        (Footprint::default(), 0, 0, MerkleTree::new());
    let mut inexact = 0;
    let frames = stored_records(store).0;
    let table = store.table_to_read(VNODE);
    table.table().visit_blocks(
        |_| true,
        |block| {
            let hash = SEED.hash_key(block.key());
            let stats = BlockStats::of(SEED, hash, block);
            let is_resident = table.table().find_resident(hash, block.key()).is_some();
            size = if is_resident { size.plus(block.footprint()) } else { size };
            stored += stats.stored as u64;
            // The frame size of a large entry is only an estimate.
            if let Encoding::Large(entry) = block.encoding() {
                let mut record = Vec::new();
                record::encode_full_state(&mut record, block.key(), entry);
                let exact = (HEADER_SIZE + record.len()) as i64;
                // Dots are encoded relative to each leaf in memory, but relative to the first one in a
                // record.
                let estimate = stats.stored as i64;
                assert!((exact - estimate).abs() < 64 + exact.max(estimate) / 3);
                inexact += estimate - exact;
            }
            // Its State frame may have been written from other leaves than those that were spilled.
            if matches!(block.encoding(), Encoding::ColdEntry(_))
                && let Ok((_, Record::FullState(entry))) = record::decode(&frames[block.key()])
                && entry.is_large()
            {
                let exact = (HEADER_SIZE + frames[block.key()].len()) as i64;
                assert!((exact - stats.stored as i64).abs() < exact / 50);
                inexact += stats.stored as i64 - exact;
            }
            cold += usize::from(block.is_cold() || !is_resident);
            tree.add(hash, stats.digest);
        },
    );
    let tables = table.table().size();
    drop(table);
    let index = store.overflow.index_memory();
    let cached = store.pages.as_ref().map_or(0, |pages| pages.cached_bytes().load(Relaxed));
    assert_eq!((store.memory(), store.table_memory()), (size.bytes + index + cached, tables));
    assert_eq!(store.min_memory(), size.min_bytes + index + tables);
    assert_eq!(store.stored(|_| true), stored);
    assert_eq!(store.counts(VNODE).cold, cold);
    store.tree(VNODE, |kept| assert_eq!(kept.root(), tree.root()));
    let frames: u64 = frames.values().map(|record| (HEADER_SIZE + record.len()) as u64).sum();
    assert_eq!(stored as i64 - inexact, frames as i64);
}

/// Checks invariant L, and that live frames are recognized as live.
fn check_log(store: &Store, frames: &[Frame]) {
    let mut newest: BTreeMap<&[u8], (&Frame, Option<&Frame>)> = BTreeMap::new();
    for frame in frames {
        match frame.key() {
            None => newest.clear(),
            Some(key) => {
                let (last, state) = newest.entry(key).or_insert((frame, None));
                *last = frame;
                match frame.kind {
                    FrameKind::State => *state = Some(frame),
                    FrameKind::Gone => *state = None,
                    _ => {}
                }
            }
        }
    }
    let live = |frame: &Frame| {
        let of_key = frame.of_key();
        of_key.is_some_and(|of_key| store.write(VNODE, UnixMs(0), |keys| keys.is_live(&of_key)))
    };
    let table = store.table_to_read(VNODE);
    let mut states = Vec::new();
    table.table().visit_blocks(
        |_| true,
        |block| {
            let &(last, state) = newest.get(block.key()).expect("every stored key is in the log");
            let state = state.expect("a Join frame follows a State frame");
            states.push(state);
            let position = block.position();
            match block.encoding() {
                Encoding::Plain(plain) => {
                    let mut record = Vec::new();
                    record::encode_plain(&mut record, block.key(), &plain);
                    assert_eq!((last.kind, &last.payload), (FrameKind::State, &record));
                    assert!(position.is_none_or(|position| position == last.place));
                }
                Encoding::Entry(_) | Encoding::Large(_) => {
                    assert!(position.unwrap() <= state.place);
                    if block.has_no_deltas() {
                        assert_eq!((last.kind, Some(last.place)), (FrameKind::State, position));
                    }
                }
                Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => {
                    assert_eq!((last.kind, Some(last.place)), (FrameKind::State, position));
                }
            }
        },
    );
    drop(table);
    assert!(states.into_iter().all(live));
}

fn replay(frames: &[Frame], is_only_replica: bool, located: bool) -> Store {
    let store = Store::new(2, SEED);
    store.set_only_replica(VNODE, is_only_replica);
    store.set_budget(if located { PLENTY } else { 0 });
    store.write(VNODE, UnixMs(0), |keys| {
        for frame in frames {
            keys.replay(frame.kind, frame.place, &frame.payload).unwrap();
        }
    });
    store
}

/// A store with a log, a model without one, and another replica.
struct TierHarness {
    ours: Store,
    model: Store,
    other: Store,
    now: u64,
    is_only_replica: bool,
    /// The other replica's records; `sent` has ours.
    theirs: Vec<BytesMut>,
    sent: Vec<BytesMut>,
    /// How many of the oldest frames have been compacted away.
    compacted: usize,
}

impl TierHarness {
    fn new(log: Arc<Log>, is_only_replica: bool) -> TierHarness {
        let ours = Store::with_log(2, SEED, log);
        let model = Store::new(2, SEED);
        ours.set_only_replica(VNODE, is_only_replica);
        model.set_only_replica(VNODE, is_only_replica);
        let other = Store::new(2, SEED);
        let (theirs, sent) = (Vec::new(), Vec::new());
        TierHarness { ours, model, other, now: 1_000, is_only_replica, theirs, sent, compacted: 0 }
    }

    fn log(&self) -> &Log {
        self.ours.log().unwrap()
    }

    /// The change that `write` makes to a key, given its state in `there`.
    fn change(&self, there: &Store, key: u8, write: &Write) -> Mutation<'static> {
        let value = |size: usize| {
            let bytes = (0..size).map(|at| (at / 7) as u8 ^ key ^ self.now as u8);
            Cow::Owned(bytes.collect::<Vec<u8>>())
        };
        let end = |after: u64| UnixMs(self.now + after);
        match write {
            Write::Put { size, expire } => Mutation::Put {
                value: value(*size),
                expire: expire.map_or(Expire::Clear, |after| Expire::At(end(after))),
            },
            Write::PutKeeping { size } => {
                Mutation::Put { value: value(*size), expire: Expire::Keep }
            }
            Write::Delete => Mutation::Delete,
            Write::Count(by) => Mutation::Increment(Amount::Int(i128::from(*by))),
            Write::Expire(after) => Mutation::Expire(after.map(end)),
            Write::Edit { kind, from, count, removes } => {
                let now = UnixMs(self.now);
                let there = there.read(VNODE, now, |keys| keys.view(&name(key)).map(|v| v.kind));
                let kind = there.unwrap_or(*kind);
                let field = |nth: u16| format!("field {nth}").into_bytes();
                let edits = (*from..from + count).map(|nth| match (kind, removes) {
                    (ValueKind::List, true) => {
                        Edit::RemoveRange { index: usize::from(nth) / 4, count: 1 }
                    }
                    (ValueKind::List, false) if nth % 3 == 0 => Edit::PushLeft(value(9)),
                    (ValueKind::List, false) => Edit::PushRight(value(9)),
                    (_, true) => Edit::remove(field(nth)),
                    (ValueKind::Zset, false) => Edit::score(field(nth), f64::from(nth % 7)),
                    (ValueKind::Set, false) => Edit::member(field(nth)),
                    _ => Edit::field(field(nth), value(12)),
                });
                match kind {
                    ValueKind::String => Mutation::Delete,
                    kind => Mutation::edit(kind, edits),
                }
            }
            Write::WithContext { all, size } => {
                let now = UnixMs(self.now);
                let held = self.model.read(VNODE, now, |keys| keys.history(&name(key)));
                let context = held.filter(|_| *all).map(|entry| entry.context().clone());
                let put = size.map(|size| (value(size), Expire::Keep));
                Mutation::WithContext(Box::new(ContextWrite {
                    context: context.unwrap_or_default(),
                    put,
                    is_document: false,
                }))
            }
        }
    }

    fn write(&mut self, key: u8, write: &Write) {
        let (key, change, now) =
            (name(key), self.change(&self.model, key, write), UnixMs(self.now));
        let needs_load = self.ours.write(VNODE, now, |keys| keys.needs_load(&key, &change));
        if matches!(write, Write::Put { .. } | Write::Delete)
            && let Tier::Cold = read(&self.ours, self.now, |keys| keys.tier(&key))
        {
            let record = self.model.read(VNODE, now, |keys| keys.entry(&key)).unwrap();
            assert!(!needs_load || record.as_plain().is_none(), "a blind write reads nothing");
        }
        if needs_load {
            self.load(&key);
        }
        let (mut out, mut model) = (BytesMut::new(), BytesMut::new());
        let dot = self.ours.write(VNODE, now, |keys| {
            assert!(!keys.needs_load(&key, &change));
            keys.apply(&key, &change, actor(1), &mut out)
        });
        let same =
            self.model.write(VNODE, now, |keys| keys.apply(&key, &change, actor(1), &mut model));
        assert_eq!(dot, same);
        assert_eq!(out.is_empty(), model.is_empty());
        // The order of elements in a collection's encoding is unspecified.
        if !out.is_empty() && record::decode(&out) != record::decode(&model) {
            panic!(
                "{write:?} produced {:#?}, not {:#?}",
                record::decode(&out),
                record::decode(&model)
            );
        }
        if !out.is_empty() {
            self.sent.push(out);
        }
    }

    fn load(&self, key: &[u8]) {
        write_out(self.log());
        let loaded = self.ours.load(VNODE, key, UnixMs(self.now), ReadMode::Blocking);
        assert!(matches!(loaded, LoadOutcome::Done), "{loaded:?}");
    }

    fn deliver(&self, bytes: &[u8]) {
        let (key, record) = record::decode(bytes).unwrap();
        let now = UnixMs(self.now);
        let mut merged = self.ours.write(VNODE, now, |keys| keys.merge(key, &record, bytes));
        if merged == MergeOutcome::Cold {
            self.load(key);
            merged = self.ours.write(VNODE, now, |keys| keys.merge(key, &record, bytes));
        }
        let model = self.model.write(VNODE, now, |keys| keys.merge(key, &record, bytes));
        assert_eq!((merged, model), (MergeOutcome::Done, MergeOutcome::Done));
    }

    fn deliver_whole(&self, key: &[u8]) {
        let mut out = BytesMut::new();
        if read(&self.other, self.now, |keys| keys.record(key, &mut out)) {
            self.deliver(&out);
        }
    }

    /// The order of writes that wait for an earlier one is kept only in memory. After a spill or a
    /// replay their context is compacted by repair, where the model needs only the missing write.
    fn deliver_or_repair(&self, bytes: &[u8]) {
        let key = record::decode_key(bytes).unwrap();
        let entry = read(&self.model, self.now, |keys| keys.entry(key));
        match entry.is_some_and(|entry| entry.context().has_out_of_order_writes()) {
            true => self.deliver_whole(key),
            false => self.deliver(bytes),
        }
    }

    fn spill(&self, located: bool) {
        self.ours.set_budget(1);
        self.ours.spill_if_needed(UnixMs(self.now));
        self.ours.set_budget(if located { PLENTY } else { 0 });
    }

    fn compact(&mut self, frames: &[Frame], count: usize) {
        let end = (self.compacted + count).min(frames.len());
        for frame in &frames[self.compacted..end] {
            self.ours.write(VNODE, UnixMs(self.now), |keys| {
                let Some(of_key) = frame.of_key() else { return };
                if keys.is_live(&of_key) {
                    keys.relocate(&of_key);
                    assert!(
                        !keys.is_live(&of_key)
                            || keys.read().tier(frame.key().unwrap()) != Tier::Cold
                    );
                }
            });
        }
        self.compacted = end;
    }

    fn lose(&self, frames: &[Frame], from: usize) -> bool {
        let Some(first) = frames.get(self.compacted..).and_then(|left| left.get(from)) else {
            return false;
        };
        let last = frames.last().unwrap();
        let end = last.place.offset as usize + HEADER_SIZE + last.payload.len();
        let upto = LogPosition { offset: end as u32, ..last.place };
        assert!(self.ours.reappend(LostRange { lane: 0, from: first.place, upto }));
        true
    }

    /// Runs one step. If it lost frames, returns the index of the first.
    fn run_step(&mut self, step: &Step, frames: &[Frame]) -> Option<usize> {
        match step {
            Step::Write(key, write) => self.write(*key, write),
            Step::WriteRemote(key, write) => {
                let (change, mut out) = (self.change(&self.other, *key, write), BytesMut::new());
                self.other.write(VNODE, UnixMs(self.now), |keys| {
                    keys.apply(&name(*key), &change, actor(2), &mut out).unwrap();
                });
                self.theirs.push(out);
            }
            Step::Deliver(nth) => {
                if let Some(nth) = nth.checked_rem(self.theirs.len()) {
                    self.deliver_or_repair(&self.theirs[nth]);
                }
            }
            Step::DeliverWhole(key) => self.deliver_whole(&name(*key)),
            Step::Share(nth) => {
                if let Some(nth) = nth.checked_rem(self.sent.len()) {
                    let bytes = &self.sent[nth];
                    let (key, record) = record::decode(bytes).unwrap();
                    let merged = self
                        .other
                        .write(VNODE, UnixMs(self.now), |keys| keys.merge(key, &record, bytes));
                    assert_eq!(merged, MergeOutcome::Done);
                }
            }
            Step::Collect(key) => self.collect(&name(*key)),
            Step::Wait(ms) => self.now += ms,
            Step::Read(key) => drop(metadata_of(&self.ours, &name(*key), self.now)),
            Step::Spill { located } => self.spill(*located),
            Step::MoveOut => self.ours.write(VNODE, UnixMs(self.now), move_all),
            Step::Load(key) => self.load(&name(*key)),
            Step::Compact(count) => self.compact(frames, *count),
            Step::Lose(from) => {
                return self.lose(frames, *from).then_some(self.compacted + from);
            }
            Step::Clear if self.is_only_replica => {
                self.ours.write(VNODE, UnixMs(self.now), |keys| keys.clear_as_only_replica());
                self.model.write(VNODE, UnixMs(self.now), |keys| keys.clear_as_only_replica());
            }
            Step::Clear => {}
        }
        None
    }

    fn collect(&mut self, key: &[u8]) {
        let collect = |store: &Store| {
            let mut out = BytesMut::new();
            store.write(VNODE, UnixMs(self.now), |keys| {
                let gone = keys.delete_if_expired(key, actor(1), &mut out);
                (gone, keys.missing().len())
            })
        };
        let (mut gone, missing) = collect(&self.ours);
        if missing > 0 {
            self.load(key);
            gone = collect(&self.ours).0;
        }
        assert_eq!(gone, collect(&self.model).0);
    }
}

fn play(steps: &[Step], is_only_replica: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = TierHarness::new(open(&dir), is_only_replica);
    // The state after each number of frames.
    let mut history = vec![(0, StoredRecords(BTreeMap::new()))];
    let mut kept: Vec<Frame> = Vec::new();
    // A reappended clear is followed by the keys written after it. Prefixes that end in between
    // lack those keys.
    let mut between = BTreeSet::new();
    for step in steps {
        let lost = harness.run_step(step, &kept);
        check_same(&harness.ours, &harness.model, harness.now);
        check_sums(&harness.ours);
        kept = frames(harness.log());
        check_log(&harness.ours, &kept[harness.compacted..]);
        if let Some(from) = lost {
            // The log gives the same state without the lost frames.
            let before = history.last().unwrap().0;
            let rest = std::mem::take(&mut kept);
            let left: Vec<Frame> = rest
                .into_iter()
                .enumerate()
                .filter(|(at, _)| !(from..before).contains(at) && *at >= harness.compacted)
                .map(|(_, frame)| frame)
                .collect();
            assert_eq!(
                stored_records(&replay(&left, is_only_replica, false)),
                stored_records(&harness.model)
            );
            kept = frames(harness.log());
            between.extend(before + 1..kept.len());
        }
        history.push((kept.len(), stored_records(&harness.model)));
    }
    check_prefixes(&harness, &kept, &history, &between);
    let again = replay(&kept[harness.compacted..], is_only_replica, true);
    check_same(&again, &harness.model, harness.now);
    check_sums(&again);
    check_log(&again, &kept[harness.compacted..]);
    if !is_only_replica {
        // No record has the timestamp that a PERSIST leaves unused.
        let persists = |step: &Step| matches!(step, Step::Write(_, Write::Expire(None)));
        let unused = u64::from(steps.iter().any(persists));
        assert!((0..=unused).contains(&(harness.model.hlc(VNODE).0 - again.hlc(VNODE).0)));
    }
    assert_eq!(harness.ours.hlc(VNODE), harness.model.hlc(VNODE));
}

/// A loaded collection can have other leaves, and so another size, than its State frame.
#[test]
fn frame_that_is_shorter_than_its_stub_stays_live_when_the_key_moves_out() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = TierHarness::new(open(&dir), false);
    harness.write(1, &Write::Edit { kind: ValueKind::Hash, from: 0, count: 200, removes: false });
    let mut state = frames(harness.log()).pop().unwrap();
    harness.spill(true);
    harness.run_step(&Step::MoveOut, &[]);
    assert_eq!((harness.ours.overflow.keys(), state.kind), (1, FrameKind::State));
    state.payload.truncate(state.payload.len() * 98 / 100);
    assert!(harness.ours.write(VNODE, UnixMs(0), |keys| keys.is_live(&state.of_key().unwrap())));
}

/// Checks that replaying any prefix of the frames gives the state at that point.
fn check_prefixes(
    harness: &TierHarness,
    frames: &[Frame],
    history: &[(usize, StoredRecords)],
    between: &BTreeSet<usize>,
) {
    let replayed = Store::new(2, SEED);
    replayed.set_only_replica(VNODE, harness.is_only_replica);
    let mut at = 0;
    for count in 0..=frames.len() {
        while history.get(at + 1).is_some_and(|(upto, _)| *upto <= count) {
            at += 1;
        }
        if !between.contains(&count) {
            assert_eq!(stored_records(&replayed), history[at].1, "after {count} frames");
        }
        if let Some(frame) = frames.get(count) {
            replayed.write(VNODE, UnixMs(0), |keys| {
                keys.replay(frame.kind, frame.place, &frame.payload).unwrap();
            });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn cold_and_replayed_state_match_in_memory_model(
        steps in proptest::collection::vec(step(), 0..50),
        is_only_replica: bool,
    ) {
        play(&steps, is_only_replica);
    }
}

#[test]
fn replay_keeps_a_range_delta_whose_base_needed_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::with_log(2, SEED, open(&dir));
    let push =
        |count| Mutation::edit(ValueKind::List, vec![Edit::PushRight(b"element".into()); count]);
    let dot = |ms, node| Dot::new(Hlc::at(UnixMs(ms)), actor(node));
    let merge = |encode: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = Vec::new();
        encode(&mut bytes);
        let record = record::decode_with_seed(&bytes, SEED).unwrap().1;
        _ = store.write(VNODE, UnixMs(0), |keys| keys.merge(b"k", &record, &bytes));
    };
    let entry = |store: &Store| read(store, 0, |keys| keys.entry(b"k")).unwrap();

    // A fallback replica's write is a single dot, until a merge finds it below the watermark.
    let mut theirs = Entry::new();
    theirs.apply(&push(2_000), dot(10, 2), UnixMs(10)).unwrap();
    theirs.apply_as_fallback(&push(1), dot(20, 4), UnixMs(20), Some(Hlc::at(UnixMs(15)))).unwrap();
    merge(&|out| record::encode_full_state(out, b"k", &theirs));
    store.write(VNODE, UnixMs(30), |keys| keys.raise_watermark(Hlc::at(UnixMs(30))));
    let delta = theirs.apply(&push(1), dot(40, 2), UnixMs(40)).unwrap();
    merge(&|out| record::encode_write(out, b"k", &delta, &theirs));

    theirs.apply(&push(1), dot(50, 2), UnixMs(50)).unwrap();
    let (tail, base) = (vec![(1 << 63) + 2_000..=u64::MAX], entry(&store).context().clone());
    let part = theirs.range_delta(ValueKind::List, tail, theirs.context(), base);
    merge(&|out| record::encode_range_delta(out, b"k", &part));

    let frames = frames(store.log().unwrap());
    assert_eq!(entry(&store).live_dots(), theirs.live_dots());
    assert_eq!(entry(&replay(&frames, false, false)).live_dots(), theirs.live_dots());

    // With frames missing, the delta could claim writes that are lost here.
    let damaged = Store::new(2, SEED);
    damaged.record_missing_frames([VNODE]);
    for Frame { kind, place, payload } in &frames {
        damaged.write(VNODE, UnixMs(0), |keys| keys.replay(*kind, *place, payload)).unwrap();
    }
    assert!(!entry(&damaged).context().contains(dot(50, 2)));
}
