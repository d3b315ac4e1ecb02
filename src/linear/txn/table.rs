//! One group's locks, decisions and fence, and the rules by which parts change them.
//!
//! They are stored as the fields of one hash. The leader has them in this table too.
//!
//! ```text
//!  field       value                                                (v = varint)
//!  "f"         fence v
//!  "l" id      home u16 │ fence v │ stage v │ time v │ all u8 │ slot u16 …
//!  "d" id      stage v │ decision
//! ```

use std::collections::BTreeMap;

use kvorum_base::id::{Slot, VnodeId};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::TxnRule;
use super::message::{PartHeader, PartOp, TxnId};
use super::slots::{SlotCounts, SlotSet};

const FENCE: u8 = b'f';
const LOCK: u8 = b'l';
const DECISION: u8 = b'd';

/// A field of the stored hash, and its new value; `None` deletes it.
pub type FieldChange = (Vec<u8>, Option<Vec<u8>>);

/// The leader's watch over a lock or a decision.
#[derive(Clone, Copy, Debug, Default)]
struct RecordAge {
    /// When it was first seen in its present stage.
    since: Option<MonotonicMs>,
    is_in_doubt: bool,
    is_resolving: bool,
}

#[derive(Debug)]
struct SlotLock {
    home: VnodeId,
    fence: u64,
    /// The stage that runs next.
    stage: u64,
    /// The group's time when it was granted. The request's commands run at that time, so no key
    /// expires between them and their checks.
    time: UnixMs,
    slots: SlotSet,
    age: RecordAge,
}

impl SlotLock {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u16(self.home.0);
        [self.fence, self.stage, self.time.0].into_iter().for_each(|it| out.put_varint(it));
        out.put_u8((self.slots == SlotSet::All).into());
        if let SlotSet::Some(slots) = &self.slots {
            slots.iter().for_each(|slot| out.put_u16(slot.0));
        }
        out
    }

    fn decode(at: &mut Cursor<'_>) -> Result<SlotLock, WireError> {
        let (home, fence, stage, time) = (at.u16()?, at.varint()?, at.varint()?, at.varint()?);
        let slots = match at.u8()? {
            0 => SlotSet::Some(std::iter::from_fn(|| at.u16().ok().map(Slot)).collect()),
            _ => SlotSet::All,
        };
        let (home, time, age) = (VnodeId(home), UnixMs(time), RecordAge::default());
        Ok(SlotLock { home, fence, stage, time, slots, age })
    }
}

/// A request whose node seems to have left it unfinished.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OverdueTxn {
    /// The request.
    pub id: TxnId,
    /// Its home and fence, if it has a lock here. Otherwise this group is its home.
    pub lock: Option<(VnodeId, u64)>,
}

/// The locks and decisions of a group, for operators.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnCounts {
    /// All of them.
    pub open: usize,
    /// Those that have been overdue.
    pub in_doubt: usize,
}

/// The state of the requests across groups that one group takes part in.
#[derive(Debug, Default)]
pub struct TxnTable {
    /// No request that began with a lower one is decided here any more.
    fence: u64,
    locks: BTreeMap<TxnId, SlotLock>,
    locked: SlotCounts,
    /// The stage of each decision. Its bytes are only in the store.
    decisions: BTreeMap<TxnId, (u64, RecordAge)>,
}

fn field_of(kind: u8, id: TxnId) -> Vec<u8> {
    let mut field = vec![kind];
    id.encode(&mut field);
    field
}

/// The field that holds the decision of a request.
pub fn decision_field(id: TxnId) -> Vec<u8> {
    field_of(DECISION, id)
}

/// The decision in the value of that field.
pub fn stored_decision(value: &[u8]) -> Result<&[u8], WireError> {
    let mut at = Cursor::new(value);
    at.varint().map(|_| at.rest())
}

/// Whether a field holds a lock.
pub fn is_lock_field(field: &[u8]) -> bool {
    field.first() == Some(&LOCK)
}

impl TxnTable {
    /// Adds a stored field.
    pub fn load(&mut self, field: &[u8], value: &[u8]) -> Result<(), WireError> {
        let (name, at) = (&mut Cursor::new(field), &mut Cursor::new(value));
        match name.u8()? {
            FENCE => self.fence = at.varint()?,
            LOCK => self.add_lock(TxnId::decode(name)?, SlotLock::decode(at)?),
            DECISION => {
                self.decisions.insert(TxnId::decode(name)?, (at.varint()?, RecordAge::default()));
            }
            _ => return Err(WireError::Malformed("field of the requests across groups")),
        }
        Ok(())
    }

    fn add_lock(&mut self, id: TxnId, lock: SlotLock) {
        self.locked.add(&lock.slots);
        if let Some(earlier) = self.locks.insert(id, lock) {
            self.locked.remove(&earlier.slots);
        }
    }

    /// The fence.
    pub const fn fence(&self) -> u64 {
        self.fence
    }

    /// Whether any slot is locked.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether one of `slots` is locked.
    pub fn is_locked(&self, slots: &SlotSet) -> bool {
        self.locked.overlaps(slots)
    }

    /// Whether one lock covers all slots.
    pub const fn has_lock_on_all(&self) -> bool {
        self.locked.has_all()
    }

    /// How many locks and decisions there are.
    pub fn counts(&self) -> TxnCounts {
        let ages = self.locks.values().map(|lock| lock.age);
        let ages = ages.chain(self.decisions.values().map(|(_, age)| *age));
        let open = self.locks.len() + self.decisions.len();
        TxnCounts { open, in_doubt: ages.filter(|age| age.is_in_doubt).count() }
    }

    /// Handles a part for `slots`, which are free if it [waits](PartOp::waits). Returns the time at
    /// which its commands run, or `None` if it is refused. `changes` must be stored in the same
    /// entry as their writes.
    pub fn on_part(
        &mut self,
        header: &PartHeader,
        slots: SlotSet,
        time: UnixMs,
        changes: &mut Vec<FieldChange>,
    ) -> Option<UnixMs> {
        let &PartHeader { id, home, fence, stage, .. } = header;
        for &finished in &header.finished {
            if self.decisions.remove(&finished).is_some() {
                changes.push((decision_field(finished), None));
            }
        }
        let lock = self.locks.get(&id).filter(|lock| lock.stage == stage);
        let locked_at = lock.map(|lock| lock.time);
        match header.op {
            PartOp::Plain | PartOp::Read | PartOp::Forget => Some(time),
            PartOp::Lock => {
                let lock = SlotLock { home, fence, stage, time, slots, age: RecordAge::default() };
                changes.push((field_of(LOCK, id), Some(lock.encode())));
                self.add_lock(id, lock);
                Some(time)
            }
            PartOp::LockAndDecide => self.decide(header, changes).then_some(time),
            PartOp::Peek => locked_at,
            PartOp::Decide => {
                let time = locked_at.filter(|_| self.decide(header, changes))?;
                self.advance(id, header.is_last, changes);
                Some(time)
            }
            PartOp::Run => {
                let time = locked_at.or((!TxnRule::PartRunsOnce.holds()).then_some(time))?;
                self.advance(id, header.is_last, changes);
                Some(time)
            }
            PartOp::Release => {
                let time = self.locks.get(&id)?.time;
                self.advance(id, true, changes);
                Some(time)
            }
            PartOp::Resolve if self.decisions.contains_key(&id) => Some(time),
            PartOp::Resolve => {
                if self.fence <= fence && TxnRule::FenceFirst.holds() {
                    self.fence = fence.saturating_add(1);
                    let mut value = Vec::new();
                    value.put_varint(self.fence);
                    changes.push((vec![FENCE], Some(value)));
                }
                None
            }
        }
    }

    /// Whether the request of `header` has its lock here, and its stage has not run yet.
    pub fn is_locked_for(&self, header: &PartHeader) -> bool {
        self.locks.get(&header.id).is_some_and(|lock| lock.stage == header.stage)
    }

    /// Stores a decision, unless the request was aborted or another node has got further.
    fn decide(&mut self, header: &PartHeader, changes: &mut Vec<FieldChange>) -> bool {
        let is_due = match self.decisions.get(&header.id) {
            Some((stage, _)) => stage + 1 == header.stage,
            None => header.stage == 0 && header.fence >= self.fence,
        };
        if is_due && TxnRule::DecisionKept.holds() {
            let mut value = Vec::new();
            value.put_varint(header.stage);
            value.extend_from_slice(&header.decision);
            changes.push((decision_field(header.id), Some(value)));
            self.decisions.insert(header.id, (header.stage, RecordAge::default()));
        }
        is_due
    }

    /// Removes a lock, or passes it on to the next stage.
    fn advance(&mut self, id: TxnId, is_last: bool, changes: &mut Vec<FieldChange>) {
        let Some(lock) = self.locks.get_mut(&id) else { return };
        (lock.stage, lock.age.since) = (lock.stage + 1, None);
        changes.push((field_of(LOCK, id), (!is_last).then(|| lock.encode())));
        if is_last {
            self.locked.remove(&lock.slots);
            self.locks.remove(&id);
        }
    }

    /// The requests to resolve now: those whose node `is_gone`, and those that have not moved for
    /// `patience_ms`. Each is returned again only after [`TxnTable::on_resolved`].
    pub fn take_overdue(
        &mut self,
        now: MonotonicMs,
        patience_ms: u64,
        is_gone: impl Fn(TxnId) -> bool,
    ) -> Vec<OverdueTxn> {
        let locks = self.locks.iter_mut();
        let locks = locks.map(|(&id, it)| (id, Some((it.home, it.fence)), &mut it.age));
        let decisions = self.decisions.iter_mut().map(|(&id, (_, age))| (id, None, age));
        let mut overdue = Vec::new();
        for (id, lock, age) in locks.chain(decisions) {
            let since = *age.since.get_or_insert(now);
            if !age.is_resolving && (now.since(since) >= patience_ms || is_gone(id)) {
                (age.is_in_doubt, age.is_resolving) = (true, true);
                overdue.push(OverdueTxn { id, lock });
            }
        }
        overdue
    }

    /// An attempt to resolve a request has ended, successfully or not.
    pub fn on_resolved(&mut self, OverdueTxn { id, lock }: OverdueTxn) {
        let age = match lock {
            Some(_) => self.locks.get_mut(&id).map(|lock| &mut lock.age),
            None => self.decisions.get_mut(&id).map(|(_, age)| age),
        };
        age.into_iter().for_each(|age| age.is_resolving = false);
    }
}

#[cfg(test)]
mod tests;
