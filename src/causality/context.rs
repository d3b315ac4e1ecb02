//! The causal context of a key: the set of writes to it that a replica knows of.
//!
//! It is a version vector (Dynamo §4.4) plus a *cloud* of single dots (Almeida et al., "Delta state
//! replicated data types", 2018). The vector covers all of an actor's writes to the key up to a
//! timestamp; the cloud lists individual further writes. A write that overtakes an earlier one by
//! the same author waits in the cloud. The vector must never cover a write that has not arrived:
//! that would mean "seen and removed", and the write would be lost.
//!
//! ```text
//! vector    actor a  ●───●───●            every write of a up to here
//!           actor b  ●
//! cloud     actor a              ●        this one; those in between are unknown
//! ```
//!
//! Invariant (canonical form, so that equal contexts have equal bytes): the vector is sorted by
//! actor, the cloud by dot, and the vector covers no cloud dot. The cloud does not store the
//! predecessors of its dots. While a context stays decoded it tracks them separately, and moves a
//! run of writes into the vector once the write before it is known. Otherwise only a full state or
//! the GC watermark does that, and neither ever catches up with a key that is written constantly.
//!
//! All writes below the vnode's *GC watermark* are known (`storage::store::gc_watermark`). A
//! context may be [given a watermark](CausalContext::set_gc_watermark) for the duration of a merge;
//! it is neither persisted nor sent.
//!
//! Each timestamp comes with `n`, the author's count of its writes on the key. It is for display
//! only, so that people read `D([n1,3],[n2,1])` instead of timestamps.
//!
//! Encoding:
//! ```text
//! vector count varint │ { actor u32 · hlc u64 · n varint } …
//! cloud  count varint │ { hlc u64 · actor u32 · n varint } …
//! ```

use smallvec::SmallVec;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::watermark::Watermark;

/// A dot and its author's count of writes on the key up to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CountedDot {
    /// The write.
    pub dot: Dot,
    /// 1 for the author's first write on the key, 2 for its second, …; 0 if unknown.
    pub n: u32,
}

/// For each actor, the write to a key up to which all are known.
pub type VersionVector = SmallVec<Dot, 2>;

/// The causal (happens-before) relation between two contexts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CausalRelation {
    /// Both know the same writes.
    Equal,
    /// The first knows all that the second knows, and more.
    Descends,
    /// The second knows all that the first knows, and more.
    Precedes,
    /// Each knows a write that the other does not.
    Concurrent,
}

/// Maximum number of out-of-order runs to track. Beyond it the oldest is forgotten, and its dots
/// wait for repair or the GC watermark.
const OUT_OF_ORDER_MAX: usize = 256;

/// Consecutive writes of one author that arrived before the write that precedes them.
#[derive(Clone, Copy, Debug)]
struct OutOfOrderRun {
    /// The timestamp of the missing write.
    prev: Hlc,
    last: CountedDot,
}

/// The set of known writes to a key: a version vector plus single dots.
#[derive(Clone, Debug, Default)]
pub struct CausalContext {
    /// The version vector: for each actor, the write up to which all are known. Sorted by actor.
    vector: SmallVec<CountedDot, 1>,
    /// Single dots above the vector; sorted by dot.
    cloud: Vec<CountedDot>,
    /// The writes that it covers are known too.
    gc_watermark: Watermark,
    /// The runs that the vector does not cover. Those of one author neither overlap nor touch.
    out_of_order: Vec<OutOfOrderRun>,
}

/// Compares the vector and the cloud only; the GC watermark is ignored.
impl PartialEq for CausalContext {
    fn eq(&self, other: &CausalContext) -> bool {
        self.vector == other.vector && self.cloud == other.cloud
    }
}

impl Eq for CausalContext {}

impl CausalContext {
    /// The empty context.
    pub fn new() -> CausalContext {
        CausalContext::default()
    }

    /// A context that covers all writes of `dot`'s actor up to `dot`.
    pub fn up_to(dot: Dot, n: u32) -> CausalContext {
        CausalContext {
            vector: SmallVec::inline([CountedDot { dot, n }]),
            ..CausalContext::default()
        }
    }

    /// A context of single dots, which are sorted and distinct.
    pub fn from_cloud(cloud: Vec<CountedDot>) -> CausalContext {
        debug_assert!(cloud.is_sorted_by(|a, b| a.dot < b.dot));
        CausalContext { cloud, ..CausalContext::default() }
    }

    /// Forgets all writes, and keeps the allocations.
    #[inline]
    pub fn clear(&mut self) {
        self.vector.clear();
        self.cloud.clear();
        self.out_of_order.clear();
    }

    /// Adds a component to the vector. Its actor is greater than all others.
    #[inline]
    pub fn push_component(&mut self, mark: CountedDot) {
        debug_assert!(self.vector.last().is_none_or(|last| last.dot.actor < mark.dot.actor));
        self.vector.push(mark);
    }

    /// The component of `actor`, unless any write is known out of order.
    #[inline]
    fn gapless_component(&mut self, actor: Actor) -> Option<&mut CountedDot> {
        let has_gaps = !self.cloud.is_empty() || !self.out_of_order.is_empty();
        self.vector.iter_mut().find(|last| last.dot.actor == actor).filter(|_| !has_gaps)
    }

    /// Whether no write is known.
    pub fn is_empty(&self) -> bool {
        self.vector.is_empty() && self.cloud.is_empty()
    }

    /// The version vector: for each actor, the write up to which all are known. Sorted by actor.
    pub fn vector(&self) -> &[CountedDot] {
        &self.vector
    }

    /// A copy of the version vector, without counts.
    pub fn vector_dots(&self) -> VersionVector {
        self.vector.iter().map(|mark| mark.dot).collect()
    }

    /// The single dots above the vector, sorted.
    pub fn cloud(&self) -> &[CountedDot] {
        &self.cloud
    }

    /// The timestamp up to which every write of `actor` is known; zero for none.
    pub fn known_up_to(&self, actor: Actor) -> Hlc {
        let covered = self.gc_watermark.of(actor);
        self.vector_index(actor).map_or(covered, |at| self.vector[at].dot.hlc.max(covered))
    }

    /// Treats all writes that `watermark` covers as known, until it is set again.
    pub fn set_gc_watermark(&mut self, watermark: &Watermark) {
        self.gc_watermark.clone_from(watermark);
    }

    /// Whether a merge can take the other side's state as it is. Under author watermarks, a key
    /// without history may have been deleted without the other side.
    pub fn is_blank(&self) -> bool {
        self.is_empty() && !self.gc_watermark.has_authors()
    }

    /// Whether `watermark` covers any dot in the vector or cloud.
    pub fn has_dots_below(&self, watermark: &Watermark) -> bool {
        self.vector.iter().any(|mark| watermark.covers(mark.dot))
            || covered_by(&self.cloud, watermark).next().is_some()
    }

    /// The oldest dot in the vector or cloud that `watermark` does not cover.
    pub fn first_above(&self, watermark: &Watermark) -> Option<Dot> {
        let is_above = |mark: &&CountedDot| !watermark.covers(mark.dot);
        let single = self.cloud.iter().find(is_above);
        self.vector.iter().filter(is_above).chain(single).map(|mark| mark.dot).min()
    }

    /// Adds the writes of `other` that `watermark` covers.
    pub fn merge_below(&mut self, other: &CausalContext, watermark: &Watermark) {
        for &CountedDot { dot, n } in &other.vector {
            let hlc = dot.hlc.min(watermark.of(dot.actor));
            if hlc > Hlc::ZERO {
                self.raise(CountedDot { dot: Dot::new(hlc, dot.actor), n });
            }
        }
        covered_by(&other.cloud, watermark).for_each(|mark| self.insert(mark.dot, mark.n));
        self.drop_covered();
    }

    /// Whether writes wait for an earlier one. Encoding the context would forget which.
    pub fn has_out_of_order_writes(&self) -> bool {
        !self.out_of_order.is_empty()
    }

    /// Moves single dots at or below `watermark` into the vector, since all writes there are known.
    /// Returns whether anything changed.
    ///
    /// Dots up to `forked_at` stay: their predecessors may be on a replaced disk. If that returns
    /// the watermark is withdrawn, but a vector would still call them removed.
    pub fn compact_cloud_below(&mut self, watermark: &Watermark, forked_at: Hlc) -> bool {
        let later = &self.cloud[self.cloud.partition_point(|mark| mark.dot.hlc <= forked_at)..];
        let covered: Vec<CountedDot> = covered_by(later, watermark).collect();
        let runs = self.out_of_order.len();
        self.out_of_order.retain(|run| !watermark.covers(run.last.dot));
        if !covered.is_empty() {
            covered.iter().for_each(|&mark| self.raise(mark));
            self.drop_covered();
        }
        !covered.is_empty() || self.out_of_order.len() < runs
    }

    /// Drops history at or below `watermark` that has no live data. Given a dot, `last_live`
    /// returns the same author's latest live write up to it.
    pub fn collect_below(&mut self, watermark: &Watermark, last_live: impl Fn(Dot) -> Option<Dot>) {
        self.compact_cloud_below(watermark, Hlc::ZERO);
        self.out_of_order.clear();
        self.vector.retain_mut(|mark| {
            if !watermark.covers(mark.dot) {
                return true;
            }
            let last = last_live(mark.dot);
            mark.dot = last.unwrap_or(mark.dot);
            last.is_some()
        });
    }

    /// The greatest count known of `actor`'s writes; zero for none.
    pub fn n(&self, actor: Actor) -> u32 {
        let cloud_counts =
            self.cloud.iter().filter(|mark| mark.dot.actor == actor).map(|mark| mark.n);
        let held = self.vector_index(actor).map_or(0, |at| self.vector[at].n);
        cloud_counts.fold(held, u32::max)
    }

    /// Whether the write is known.
    pub fn contains(&self, dot: Dot) -> bool {
        dot.hlc <= self.known_up_to(dot.actor) || self.cloud_index(dot).is_ok()
    }

    /// The greatest timestamp of any known write. A coordinator must advance its clock past it.
    #[inline(never)] // One copy for several hot callers.
    pub fn hlc_max(&self) -> Hlc {
        let held = match &self.vector[..] {
            [only] => only.dot.hlc,
            all => {
                cold_path();
                all.iter().map(|mark| mark.dot.hlc).max().unwrap_or(Hlc::ZERO)
            }
        };
        self.cloud.last().map_or(held, |mark| held.max(mark.dot.hlc))
    }

    /// Adds one write, without its predecessors.
    pub fn insert(&mut self, dot: Dot, n: u32) {
        if dot.hlc <= self.known_up_to(dot.actor) {
            return;
        }
        if self.cloud.last().is_none_or(|last| last.dot < dot) {
            return self.cloud.push(CountedDot { dot, n });
        }
        match self.cloud_index(dot) {
            Ok(at) => self.cloud[at].n = self.cloud[at].n.max(n),
            Err(at) => self.cloud.insert(at, CountedDot { dot, n }),
        }
    }

    /// Adds a write whose author's previous write on this key was `prev` ([`Hlc::ZERO`]: there was
    /// none; `None`: unknown).
    ///
    /// The vector advances only if it already covers `prev`; otherwise the dot waits in the cloud.
    pub fn advance(&mut self, dot: Dot, n: u32, prev: Option<Hlc>) {
        match (self.gapless_component(dot.actor), prev) {
            (Some(last), Some(prev)) if prev <= last.dot.hlc => {
                *last = CountedDot { dot, n }.max(*last)
            }
            (_, Some(prev)) => self.advance_run(dot, n, prev),
            (_, None) => self.insert(dot, n),
        }
    }

    fn advance_run(&mut self, dot: Dot, n: u32, prev: Hlc) {
        let mut run = OutOfOrderRun { prev, last: CountedDot { dot, n } };
        self.out_of_order.retain(|other| {
            let is_joined = other.last.dot.actor == dot.actor
                && other.prev <= dot.hlc
                && prev <= other.last.dot.hlc;
            if is_joined {
                (run.prev, run.last) = (run.prev.min(other.prev), run.last.max(other.last));
            }
            !is_joined
        });
        if run.prev <= self.known_up_to(dot.actor) {
            self.raise(run.last);
            return self.drop_covered();
        }
        self.insert(dot, n);
        if self.out_of_order.len() == OUT_OF_ORDER_MAX {
            self.out_of_order.remove(0);
        }
        self.out_of_order.push(run);
    }

    /// Adds the next write of an author whose earlier writes are all known. Returns its write count
    /// and the previous write's timestamp. `dot` must be greater than all known dots.
    pub fn record_next_write(&mut self, dot: Dot) -> (u32, Hlc) {
        let covered = self.gc_watermark.of(dot.actor);
        if let Some(last) = self.gapless_component(dot.actor) {
            let (n, prev) = (last.n.saturating_add(1), last.dot.hlc.max(covered));
            *last = CountedDot { dot, n };
            return (n, prev);
        }
        cold_path();
        if self.is_empty() {
            self.push_component(CountedDot { dot, n: 1 });
            return (1, covered);
        }
        let (n, prev) = (self.n(dot.actor).saturating_add(1), self.known_up_to(dot.actor));
        self.advance_run(dot, n, prev);
        (n, prev)
    }

    /// The write count of `dot`; zero if it is no longer known.
    #[inline]
    pub fn n_at(&self, dot: Dot) -> u32 {
        let single = || self.cloud_index(dot).ok().map(|at| &self.cloud[at]);
        self.vector.iter().find(|mark| mark.dot == dot).or_else(single).map_or(0, |mark| mark.n)
    }

    /// Adds all writes that `other` knows.
    pub fn merge(&mut self, other: &CausalContext) {
        for mark in &other.vector {
            self.raise(*mark);
        }
        for mark in &other.cloud {
            self.insert(mark.dot, mark.n);
        }
        if !other.vector.is_empty() {
            self.drop_covered();
        }
    }

    /// Whether everything that `other` knows is known here too.
    pub fn descends(&self, other: &CausalContext) -> bool {
        other.vector.iter().all(|mark| mark.dot.hlc <= self.known_up_to(mark.dot.actor))
            && other.cloud.iter().all(|mark| self.contains(mark.dot))
    }

    /// Whether all writes that `other` knows have *arrived* here, so that a replica with `other`
    /// has no data that is missing here.
    ///
    /// This is stronger than [`Self::descends`]. A single dot may be known only because a later
    /// write removed its value, while its own removals are still unknown; the vector advances only
    /// over writes that have arrived. (It may also advance over the dropped earlier writes of a
    /// fallback replica, but level `quorum` uses no fallbacks.)
    pub fn covers(&self, other: &CausalContext) -> bool {
        let arrived = |mark: &CountedDot| mark.dot.hlc <= self.known_up_to(mark.dot.actor);
        other.vector.iter().all(arrived) && other.cloud.iter().all(arrived)
    }

    /// The causal relation of this context to `other`.
    pub fn relation(&self, other: &CausalContext) -> CausalRelation {
        match (self.descends(other), other.descends(self)) {
            (true, true) => CausalRelation::Equal,
            (true, false) => CausalRelation::Descends,
            (false, true) => CausalRelation::Precedes,
            (false, false) => CausalRelation::Concurrent,
        }
    }

    fn vector_index(&self, actor: Actor) -> Result<usize, usize> {
        self.vector.binary_search_by_key(&actor, |mark| mark.dot.actor)
    }

    fn cloud_index(&self, dot: Dot) -> Result<usize, usize> {
        self.cloud.binary_search_by_key(&dot, |mark| mark.dot)
    }

    fn raise(&mut self, to: CountedDot) {
        match self.vector_index(to.dot.actor) {
            // Compares the timestamp first, then the count: any fixed rule keeps the merge a
            // semilattice join.
            Ok(at) => self.vector[at] = self.vector[at].max(to),
            Err(at) => self.vector.insert(at, to),
        }
    }

    fn drop_covered(&mut self) {
        let CausalContext { vector, cloud, out_of_order, .. } = self;
        let is_uncovered = |mark: &CountedDot| {
            let held = vector.binary_search_by_key(&mark.dot.actor, |held| held.dot.actor);
            held.map_or(true, |at| vector[at].dot.hlc < mark.dot.hlc)
        };
        cloud.retain(is_uncovered);
        out_of_order.retain(|run| is_uncovered(&run.last));
    }

    /// Appends the context's bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_varint(self.vector.len() as u64);
        for mark in &self.vector {
            out.put_u32(mark.dot.actor.0);
            out.put_u64(mark.dot.hlc.0);
            out.put_varint(u64::from(mark.n));
        }
        encode_cloud(out, self.cloud.iter(), self.cloud.len());
    }

    /// Skips an encoded context.
    #[inline]
    pub fn skip(cursor: &mut Cursor<'_>) -> Result<(), WireError> {
        // The vector, then the cloud.
        for _ in 0..2 {
            for _ in 0..cursor.varint()? {
                cursor.take(size_of::<u32>() + size_of::<u64>())?;
                cursor.varint()?;
            }
        }
        Ok(())
    }

    /// Decodes a context, rejecting non-canonical input.
    pub fn decode(cursor: &mut Cursor<'_>) -> Result<CausalContext, WireError> {
        let mut context = CausalContext::new();
        // Do not preallocate from the untrusted count: each component consumes at least 13 input
        // bytes.
        for _ in 0..cursor.varint()? {
            let actor = Actor(cursor.u32()?);
            let dot = Dot::new(Hlc(cursor.u64()?), actor);
            let n = decode_n(cursor)?;
            let rises = context.vector.last().is_none_or(|last| last.dot.actor < actor);
            if !rises || dot.hlc == Hlc::ZERO {
                return Err(WireError::Malformed("version vector"));
            }
            context.vector.push(CountedDot { dot, n });
        }
        for mark in decode_cloud(cursor)? {
            if mark.dot.hlc <= context.known_up_to(mark.dot.actor) {
                return Err(WireError::Malformed("cloud dot under the vector"));
            }
            context.cloud.push(mark);
        }
        Ok(context)
    }
}

/// Those of the sorted dots that `watermark` covers.
fn covered_by(cloud: &[CountedDot], watermark: &Watermark) -> impl Iterator<Item = CountedDot> {
    let top = watermark.hlc_max();
    let early = cloud.iter().copied().take_while(move |mark| mark.dot.hlc <= top);
    early.filter(|mark| watermark.covers(mark.dot))
}

/// Appends `count` cloud dots.
pub fn encode_cloud<'a>(
    out: &mut impl WireWrite,
    marks: impl Iterator<Item = &'a CountedDot>,
    count: usize,
) {
    out.put_varint(count as u64);
    for mark in marks {
        out.put_u64(mark.dot.hlc.0);
        out.put_u32(mark.dot.actor.0);
        out.put_varint(u64::from(mark.n));
    }
}

/// Decodes cloud dots, which must be in ascending order.
pub fn decode_cloud(cursor: &mut Cursor<'_>) -> Result<Vec<CountedDot>, WireError> {
    let mut marks = Vec::<CountedDot>::new();
    for _ in 0..cursor.varint()? {
        let hlc = Hlc(cursor.u64()?);
        let dot = Dot::new(hlc, Actor(cursor.u32()?));
        let n = decode_n(cursor)?;
        if marks.last().is_some_and(|last| last.dot >= dot) || hlc == Hlc::ZERO {
            return Err(WireError::Malformed("cloud"));
        }
        marks.push(CountedDot { dot, n });
    }
    Ok(marks)
}

/// Reads a count of writes.
pub fn decode_n(cursor: &mut Cursor<'_>) -> Result<u32, WireError> {
    u32::try_from(cursor.varint()?).map_err(|_| WireError::Malformed("count of writes"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::tests::laws::violated_law;
    use kvorum_base::id::{Boot, NodeId};

    fn dot(hlc: u64, actor: u32) -> Dot {
        Dot::new(Hlc(hlc), Actor(actor))
    }

    /// Generates contexts from any mix of single dots and vector advances. As in real use, the dot
    /// determines the count.
    fn contexts() -> impl Strategy<Value = CausalContext> {
        vec((1u64..12, 0u32..3, prop::bool::ANY), 0..10).prop_map(|steps| {
            let mut context = CausalContext::new();
            for (hlc, actor, rise) in steps {
                let prev = rise.then_some(Hlc::ZERO);
                context.advance(dot(hlc, actor), hlc as u32 * 7 % 5 + 1, prev);
            }
            context
        })
    }

    fn known(context: &CausalContext) -> BTreeSet<Dot> {
        let all = (1..14).flat_map(|hlc| (0..3).map(move |actor| dot(hlc, actor)));
        all.filter(|dot| context.contains(*dot)).collect()
    }

    fn is_canonical(context: &CausalContext) -> bool {
        context.vector.windows(2).all(|pair| pair[0].dot.actor < pair[1].dot.actor)
            && context.cloud.windows(2).all(|pair| pair[0].dot < pair[1].dot)
            && context.cloud.iter().all(|mark| context.known_up_to(mark.dot.actor) < mark.dot.hlc)
    }

    proptest! {
        #[test]
        fn merge_obeys_semilattice_laws(a in contexts(), b in contexts(), c in contexts()) {
            prop_assert_eq!(violated_law((&a, &b, &c), CausalContext::merge), None);
        }

        #[test]
        fn merge_is_union(mut a in contexts(), b in contexts()) {
            let union: BTreeSet<_> = known(&a).union(&known(&b)).copied().collect();
            a.merge(&b);
            prop_assert_eq!(known(&a), union);
            prop_assert!(is_canonical(&a));
            prop_assert!(a.descends(&b));
        }

        #[test]
        fn relation_agrees_with_merge(a in contexts(), b in contexts()) {
            let mut both = a.clone();
            both.merge(&b);
            prop_assert_eq!(a.descends(&b), both.relation(&a) == CausalRelation::Equal);
            let mirrored = match a.relation(&b) {
                CausalRelation::Descends => CausalRelation::Precedes,
                CausalRelation::Precedes => CausalRelation::Descends,
                same => same,
            };
            prop_assert_eq!(b.relation(&a), mirrored);
        }

        #[test]
        fn encoding_round_trips(context in contexts()) {
            let mut out = Vec::new();
            context.encode(&mut out);
            let mut cursor = Cursor::new(&out);
            prop_assert_eq!(CausalContext::decode(&mut cursor), Ok(context));
            prop_assert!(cursor.is_empty());
        }

        #[test]
        fn decoded_context_is_canonical(bytes in vec(0u8..4, 0..60)) {
            let mut cursor = Cursor::new(&bytes);
            if let Ok(context) = CausalContext::decode(&mut cursor) {
                prop_assert!(is_canonical(&context));
                let mut again = Vec::new();
                context.encode(&mut again);
                prop_assert_eq!(&again[..], &bytes[..bytes.len() - cursor.rest().len()]);
            }
        }

        #[test]
        fn vector_covers_exactly_the_writes_before_the_first_gap(hlcs in vec(1u64..12, 0..30)) {
            let mut context = CausalContext::new();
            for &hlc in &hlcs {
                context.advance(dot(hlc, 1), hlc as u32, Some(Hlc(hlc - 1)));
            }
            let complete = (1..).take_while(|hlc| hlcs.contains(hlc)).count();
            prop_assert_eq!(context.known_up_to(Actor(1)), Hlc(complete as u64));
            prop_assert_eq!(known(&context), hlcs.iter().map(|&hlc| dot(hlc, 1)).collect());
            prop_assert_eq!(context.has_out_of_order_writes(), !context.cloud.is_empty());
        }

        #[test]
        fn hlc_max_covers_vector_and_cloud(context in contexts()) {
            let max = known(&context).last().map_or(Hlc::ZERO, |dot| dot.hlc);
            prop_assert_eq!(context.hlc_max(), max);
        }
    }

    #[test]
    fn vector_advances_only_over_received_writes() {
        let mut context = CausalContext::new();
        context.advance(dot(3, 1), 2, Some(Hlc(2)));
        assert_eq!(context.known_up_to(Actor(1)), Hlc::ZERO);
        assert!(context.contains(dot(3, 1)) && !context.contains(dot(2, 1)));
        context.advance(dot(2, 1), 1, Some(Hlc::ZERO));
        assert_eq!((context.known_up_to(Actor(1)), context.cloud().len()), (Hlc(3), 0));
    }

    #[test]
    fn reordered_writes_leave_no_single_dots() {
        let mut context = CausalContext::new();
        for (hlc, prev) in [(3, 2), (5, 4), (4, 3), (2, 0), (6, 5)] {
            context.advance(dot(hlc, 1), hlc as u32, Some(Hlc(prev)));
        }
        assert_eq!((context.known_up_to(Actor(1)), context.cloud().len()), (Hlc(6), 0));
    }

    #[test]
    fn long_run_joins_the_vector_at_the_first_write_after_its_gap_is_repaired() {
        let mut context = CausalContext::new();
        let write = |context: &mut CausalContext, hlc: u64| {
            context.advance(dot(hlc, 1), hlc as u32, Some(Hlc(hlc - 1)))
        };
        (10..5_000).for_each(|hlc| write(&mut context, hlc));
        context.merge(&CausalContext::up_to(dot(20, 1), 20));
        write(&mut context, 5_000);
        assert_eq!(context, CausalContext::up_to(dot(5_000, 1), 5_000));
        assert!(!context.has_out_of_order_writes());
    }

    #[test]
    fn dot_with_unknown_predecessor_stays_in_cloud() {
        let mut context = CausalContext::new();
        context.advance(dot(1, 1), 1, None);
        assert_eq!((context.vector().len(), context.cloud().len()), (0, 1));
    }

    #[test]
    fn display_matches_dynamo_figure_three() {
        let sx = Actor::new(NodeId(1), Boot(0));
        let sy = Actor::new(NodeId(2), Boot(4));
        let mut context = CausalContext::up_to(Dot::new(Hlc(99), sx), 3);
        context.merge(&CausalContext::up_to(Dot::new(Hlc(50), sy), 1));
        assert_eq!(context.to_string(), "D([n1,3],[n2,1])");
        context.insert(Dot::new(Hlc(200), sy), 4);
        assert_eq!(context.to_string(), "D([n1,3],[n2,1])+[n2,4]");
        context.merge(&CausalContext::up_to(Dot::new(Hlc(70), Actor::new(NodeId(1), Boot(1))), 1));
        assert_eq!(context.to_string(), "D([n1.0,3],[n1.1,1],[n2,1])+[n2,4]");
        let mut unknown_count = CausalContext::new();
        unknown_count.insert(Dot::new(Hlc(1), sx), 0);
        assert_eq!(unknown_count.to_string(), "D()+[n1,?]");
        assert_eq!(CausalContext::new().to_string(), "D()");
    }
}
