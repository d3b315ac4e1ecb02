//! A lane in memory, and the store that runs on it. Each frame or seal takes one position.

use std::rc::Rc;

use bytes::BytesMut;

use crate::lane::{Keep, Lane, LanePosition, Seal, StoredEntries};
use crate::rules::Rules;
use kvorum_base::time::UnixMs;
use kvorum_raft::log::{LogId, LogIndex, Term};

use super::store::{Frame, Store};

#[derive(Clone, Debug)]
pub(super) enum Record {
    Frame(Frame),
    Seal(Rc<Seal>),
}

/// The files of a lane. Without records there is no lane.
#[derive(Clone, Debug, Default)]
pub(super) struct LaneFiles {
    /// Compaction has removed everything before this position.
    start: LanePosition,
    records: Vec<Record>,
    pub(super) synced: LanePosition,
}

impl LaneFiles {
    pub(super) fn new(first: Seal) -> LaneFiles {
        LaneFiles { start: 0, records: vec![Record::Seal(Rc::new(first))], synced: 1 }
    }

    pub(super) fn len(&self) -> u64 {
        self.records.len() as u64
    }

    pub(super) fn end(&self) -> LanePosition {
        self.start + self.len()
    }

    /// Each seal with its end.
    pub(super) fn seals(&self) -> impl DoubleEndedIterator<Item = (&Rc<Seal>, LanePosition)> {
        self.records.iter().enumerate().filter_map(|(at, record)| match record {
            Record::Seal(seal) => Some((seal, self.start + at as u64 + 1)),
            Record::Frame(_) => None,
        })
    }

    pub(super) fn last_seal(&self) -> Option<&Rc<Seal>> {
        self.seals().next_back().map(|(seal, _)| seal)
    }

    pub(super) fn last_id(&self) -> LogId {
        self.last_seal().map_or(LogId::default(), |seal| seal.id)
    }

    fn push(&mut self, record: Record) -> LanePosition {
        self.records.push(record);
        self.end()
    }

    pub(super) fn truncate(&mut self, end: LanePosition) {
        self.records.truncate(end.saturating_sub(self.start) as usize);
        self.synced = self.end();
    }

    /// Truncates the lane as a reload does. Returns `false` if no seal would stay.
    pub(super) fn cut(&mut self, keep: Keep, rules: Rules) -> bool {
        let seals: Vec<_> = self.seals().map(|(seal, end)| (seal.id.index, end)).collect();
        keep.cut(&seals, self.end(), rules).map(|end| self.truncate(end)).is_some()
    }

    pub(super) fn remove_before(&mut self, position: LanePosition) {
        self.records.drain(..(position - self.start) as usize);
        self.start = position;
    }

    pub(super) fn replay(&self) -> Store {
        let mut store = Store::default();
        for record in &self.records {
            if let Record::Frame(frame) = record {
                store.apply(*frame);
            }
        }
        store
    }

    /// Up to `count` entries after `index`; `None` if the lane lacks the seal of `index`.
    pub(super) fn read(&self, index: LogIndex, count: usize) -> Option<StoredEntries> {
        let (base, from) = self.seals().rfind(|(seal, _)| seal.id.index == index)?;
        let mut stored = StoredEntries { base: Seal::clone(base), entries: Vec::new() };
        let mut frames = BytesMut::new();
        for record in &self.records[(from - self.start) as usize..] {
            match record {
                _ if stored.entries.len() == count => break,
                Record::Frame(frame) => frames.extend_from_slice(&frame.encode()),
                Record::Seal(seal) if seal.id == stored.last().id => frames.clear(),
                Record::Seal(seal) => stored.entries.push((Seal::clone(seal), frames.split())),
            }
        }
        Some(stored)
    }
}

/// A lane with its store. All but the files are lost in a crash or a reload.
#[derive(Debug, Default)]
pub(super) struct MemoryLane {
    pub(super) files: LaneFiles,
    pub(super) store: Store,
    /// The latest time that a command has used.
    pub(super) time: UnixMs,
    /// The term in which commands may start.
    pub(super) term: Option<Term>,
    /// Batches that have started and are not held yet.
    pub(super) running: usize,
    pub(super) parked: usize,
    /// The next entry of the leader is applied, but fails before its seal.
    pub(super) is_append_doomed: bool,
    open: BytesMut,
    /// For the invariants: each new entry's predecessor, its seal, and the data after it.
    pub(super) sealed: Vec<(LogId, Rc<Seal>, Store)>,
}

impl MemoryLane {
    pub(super) fn load(files: LaneFiles) -> MemoryLane {
        MemoryLane { store: files.replay(), files, ..MemoryLane::default() }
    }

    /// Appends and applies a command's frame.
    pub(super) fn write(&mut self, frame: Frame) {
        self.store.apply(frame);
        self.files.push(Record::Frame(frame));
        self.open.extend_from_slice(&frame.encode());
    }

    /// Appends a copy of every live key, committed or not.
    pub(super) fn copy_keys(&mut self) {
        for (key, value) in self.store.0.into_iter().enumerate().filter(|(_, value)| *value != 0) {
            self.files.push(Record::Frame(Frame::Set(key, value)));
        }
    }

    fn end_entry(&mut self, seal: &Seal) -> LanePosition {
        let seal = Rc::new(seal.clone());
        self.sealed.push((self.files.last_id(), Rc::clone(&seal), self.store));
        self.files.push(Record::Seal(seal))
    }
}

impl Lane for MemoryLane {
    fn start_commands(&mut self, term: Term) {
        self.term = Some(term);
    }

    fn stop_commands(&mut self) -> bool {
        self.term = None;
        self.running == 0
    }

    fn has_parked_commands(&self) -> bool {
        self.parked > 0
    }

    fn open_size(&self) -> usize {
        self.open.len()
    }

    fn seal(&mut self, seal: &Seal) -> (BytesMut, LanePosition) {
        (std::mem::take(&mut self.open), self.end_entry(seal))
    }

    fn reseal(&mut self, seal: &Seal) -> Option<LanePosition> {
        assert_eq!(seal.id, self.files.last_id(), "only the last seal is repeated");
        self.open.is_empty().then(|| self.files.push(Record::Seal(Rc::new(seal.clone()))))
    }

    fn append(&mut self, frames: &[u8], seal: &Seal) -> Option<LanePosition> {
        let is_quiet = self.term.is_none() && self.running == 0 && self.open.is_empty();
        assert!(is_quiet, "the leader's entry is appended while commands run");
        for frame in frames.chunks(Frame::SIZE).map(Frame::decode) {
            self.store.apply(frame);
            self.files.push(Record::Frame(frame));
        }
        (!self.is_append_doomed).then(|| self.end_entry(seal))
    }
}
