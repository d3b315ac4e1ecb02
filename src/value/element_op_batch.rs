//! Applies consecutive [element operations](super::element_op) to one large collection.
//!
//! The batch stops before the first operation that meets an unusual case: concurrent values,
//! expiring fields, or a collection that would become small or too large. That operation has
//! changed nothing and takes the general path.

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::limits::COLLECTION_SIZE_MAX;
use crate::base::time::{Dot, UnixMs};
use crate::causality::context::{CausalContext, CountedDot};

use super::collection::cell::{decode_score, score_of};
use super::collection::leaf::{Cell, CellUpdate};
use super::collection::{Collection, LeafHint};
use super::compact_delta::CompactDelta;
use super::compressed::{PackedBytes, pack};
use super::element_op::{CollectionEnd, ElementOp, ElementOpResult};
use super::entry::{Entry, SMALL_LEN_MAX};
use super::record::encode_compact_delta;
use super::view::ValueKind;

/// Upper bound on the bytes per element in addition to its name and value.
const ELEMENT_OVERHEAD_MAX: usize = 1 << 10;

/// Limit on the bytes a batch adds. Long values gain nothing here, and their records would all be
/// in memory at once.
pub const ADDED_SIZE_MAX: usize = 128 << 10;

/// The writer of a batch of element operations, and the records it has produced.
#[derive(Debug)]
pub struct ElementOpBatch<'a> {
    /// The collection's key.
    pub key: &'a [u8],
    /// The author and its clock, which each write advances.
    pub last: Dot,
    /// The time of all operations in the batch.
    pub now: UnixMs,
    /// Whether this node is the key's only replica, so that unchanged values need not be rewritten.
    pub is_only_replica: bool,
    /// Where records are appended.
    pub records: &'a mut BytesMut,
    /// The end offset of each record.
    pub record_ends: SmallVec<[usize; 16]>,
}

/// The state needed to apply one element operation.
struct ElementOpRun<'w, 'a, A> {
    batch: &'w mut ElementOpBatch<'a>,
    collection: &'w mut Collection,
    context: &'w mut CausalContext,
    /// The metadata's dot. A compact delta cannot replace an element that shares it.
    meta: Dot,
    on_result: A,
}

impl ElementOpBatch<'_> {
    /// Applies operations until one needs the general path or `on_result`, called with each result,
    /// returns `false`. Returns the number applied.
    pub fn apply(
        &mut self,
        entry: &mut Entry,
        ops: &[ElementOp<'_>],
        mut on_result: impl FnMut(ElementOpResult<'_>) -> bool,
    ) -> usize {
        let Some((&meta, collection)) = entry.only_visible_collection(self.now) else { return 0 };
        let added: usize = ops.iter().map(|op| op.size() + ELEMENT_OVERHEAD_MAX).sum();
        let is_eligible = ops.iter().all(|op| op.kind() == meta.kind)
            && !collection.has_expiring()
            && collection.len() > SMALL_LEN_MAX + ops.len()
            && added <= ADDED_SIZE_MAX
            && entry.size() + added <= COLLECTION_SIZE_MAX;
        if !is_eligible {
            return 0;
        }
        assert!(
            self.next_dot().hlc > entry.hlc_max(),
            "a new dot is above every dot seen on the key"
        );
        let hints = collection.prefetch_ops(ops);
        let (collection, context) = (&mut entry.collections[0], &mut entry.context);
        for (applied, op) in ops.iter().enumerate() {
            let mut should_continue = None;
            let on_result = |result: ElementOpResult<'_>| should_continue = Some(on_result(result));
            ElementOpRun { batch: self, collection, context, meta: meta.dot, on_result }
                .apply(op, hints.get(applied));
            match should_continue {
                Some(true) => {}
                Some(false) => return applied + 1,
                None => return applied,
            }
        }
        ops.len()
    }

    /// The dot of the next write.
    #[inline]
    fn next_dot(&self) -> Dot {
        Dot::new(self.last.hlc.next(self.now), self.last.actor)
    }
}

/// The cell's dot and value, if it has a single value whose dot is not `meta`.
#[inline]
fn single_value<'c>(cell: &Cell<'c>, meta: Dot) -> Option<(Dot, PackedBytes<'c>)> {
    match *cell {
        Cell::Single { dot, value, .. } if dot != meta => Some((dot, value)),
        _ => None,
    }
}

impl<A: FnMut(ElementOpResult<'_>)> ElementOpRun<'_, '_, A> {
    /// Reports an operation's result and applies it, or does neither.
    fn apply(&mut self, op: &ElementOp<'_>, hint: Option<&LeafHint>) {
        match *op {
            ElementOp::SetField(name, value) => self.set(name, hint, pack(value, &mut Vec::new())),
            ElementOp::AddMember(name) => self.set(name, hint, PackedBytes::raw(&[])),
            ElementOp::SetScore(name, score) => {
                self.set(name, hint, PackedBytes::raw(&score.to_le_bytes()))
            }
            ElementOp::Push(side, value) => {
                self.push(side == CollectionEnd::First, pack(value, &mut Vec::new()))
            }
            ElementOp::Pop(side) => self.pop(side == CollectionEnd::First),
            ElementOp::PopScored(side) => self.pop_scored(side == CollectionEnd::First, hint),
        }
    }

    fn set(&mut self, name: &[u8], hint: Option<&LeafHint>, value: PackedBytes<'_>) {
        let (dot, kind) = (self.batch.next_dot(), self.collection.kind());
        let new = CellUpdate::Single { dot, value, expire_at: None };
        let put = self.collection.put_if(name, hint, &new, |current| {
            let Some(current) = current else {
                (self.on_result)(ElementOpResult::Count(1));
                return Some(None);
            };
            let (old, _) = single_value(current, self.meta)?;
            (self.on_result)(ElementOpResult::Count(0));
            let is_same = kind == ValueKind::Set
                || kind == ValueKind::Zset && score_of(current) == decode_score(&value);
            (!(is_same && self.batch.is_only_replica)).then_some(Some(old))
        });
        if let Some(old) = put {
            self.record_write(dot, old, name, Some(value));
        }
    }

    fn push(&mut self, first: bool, value: PackedBytes<'_>) {
        let dot = self.batch.next_dot();
        let Ok(name) = &self.collection.name_for_push(first, dot) else { return };
        (self.on_result)(ElementOpResult::Count(self.collection.len() + 1));
        self.collection.push(first, name, &CellUpdate::Single { dot, value, expire_at: None });
        self.record_write(dot, None, name, Some(value));
    }

    fn pop(&mut self, first: bool) {
        let popped = self.collection.pop_if(first, |current| {
            let (old, value) = single_value(current, self.meta)?;
            (self.on_result)(ElementOpResult::Value(&value.unpack()?));
            Some(old)
        });
        if let Some((name, old)) = &popped {
            self.record_write(self.batch.next_dot(), Some(*old), name, None);
        }
    }

    fn pop_scored(&mut self, first: bool, hint: Option<&LeafHint>) {
        let Some(name) = &self.collection.end_member(first) else { return };
        let old = self.collection.put_if(name, hint, &CellUpdate::Remove, |current| {
            let (old, score) = single_value(current?, self.meta)?;
            (self.on_result)(ElementOpResult::Scored(name, decode_score(&score)));
            Some(old)
        });
        if old.is_some() {
            self.record_write(self.batch.next_dot(), old, name, None);
        }
    }

    /// Adds the write `dot`, which replaced `old`, to the context and appends its record.
    #[inline]
    fn record_write(
        &mut self,
        dot: Dot,
        old: Option<Dot>,
        name: &[u8],
        value: Option<PackedBytes<'_>>,
    ) {
        let (n, prev) = self.context.record_next_write(dot);
        let old = old.map(|dot| CountedDot { dot, n: self.context.n_at(dot) });
        let (kind, value) = (self.collection.kind(), value.map(|value| (value, None)));
        let delta = CompactDelta { dot, n, prev, replaced: old.as_slice(), kind, name, value };
        encode_compact_delta(self.batch.records, self.batch.key, &delta);
        self.batch.record_ends.push(self.batch.records.len());
        self.batch.last = dot;
    }
}
