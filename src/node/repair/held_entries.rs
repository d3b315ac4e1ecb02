//! The entries that a session has read, and sends once a [barrier](super::stream_barrier) has passed.
//!
//! A barrier may take a round trip to another region, so the session reads on meanwhile. One barrier
//! runs at a time, and covers all that was read before it began.
//!
//! Invariant: entries leave in the order in which they were read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_anti_entropy::exchange::Effect;
use kvorum_anti_entropy::message::Message;
use kvorum_base::id::VnodeId;

use super::transfer::EntryBatch;

/// No more entries are read while this many bytes are held.
const HELD_BYTES_MAX: usize = 1 << 20;

/// What an exchange sends next.
pub(super) struct HeldStep {
    pub(super) vnode: VnodeId,
    /// The number of the local exchange; `None` if the peer started it.
    pub(super) own_number: Option<u32>,
    pub(super) output: HeldOutput,
    /// The effects to apply afterwards; `None` if more entries come first.
    pub(super) then: Option<Vec<Effect>>,
}

pub(super) enum HeldOutput {
    Entries(EntryBatch),
    /// Reports keys whose tombstones are purged here.
    Removals(Message),
}

/// The held steps of one session, each with the number of the barrier that it waits for.
#[derive(Default)]
pub(super) struct HeldEntries {
    steps: VecDeque<(u64, HeldStep)>,
    started: u64,
    passed: Arc<AtomicU64>,
}

impl HeldEntries {
    pub(super) fn push(&mut self, step: HeldStep, needs_barrier: bool) {
        self.steps.push_back((if needs_barrier { self.started + 1 } else { 0 }, step));
    }

    pub(super) fn is_full(&self) -> bool {
        let sizes = self.steps.iter().map(|(_, step)| match &step.output {
            HeldOutput::Entries(entries) => entries.size(),
            HeldOutput::Removals(_) => 0,
        });
        sizes.fold(0, usize::saturating_add) >= HELD_BYTES_MAX
    }

    /// The vnodes of a barrier that must begin now, and what to call when it has passed.
    pub(super) fn next_barrier(&mut self) -> Option<(Vec<VnodeId>, impl FnOnce() + use<>)> {
        if self.passed.load(Ordering::Acquire) < self.started {
            return None;
        }
        let uncovered = self.steps.iter().filter(|(barrier, _)| *barrier > self.started);
        let vnodes = Vec::from_iter(uncovered.map(|(_, step)| step.vnode));
        (!vnodes.is_empty()).then(|| {
            self.started += 1;
            let (passed, number) = (self.passed.clone(), self.started);
            (vnodes, move || passed.store(number, Ordering::Release))
        })
    }

    pub(super) fn has_ready(&self) -> bool {
        let passed = self.passed.load(Ordering::Acquire);
        self.steps.front().is_some_and(|(barrier, _)| *barrier <= passed)
    }

    pub(super) fn pop_ready(&mut self) -> Option<HeldStep> {
        self.has_ready().then(|| self.steps.pop_front())?.map(|(_, step)| step)
    }

    /// Drops the steps of the exchanges whose number matches.
    pub(super) fn cancel(&mut self, is_cancelled: impl Fn(Option<u32>) -> bool) {
        self.steps.retain(|(_, step)| !is_cancelled(step.own_number));
    }
}
