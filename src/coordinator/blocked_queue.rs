//! FIFO queues of the clients that are blocked on keys (sans-I/O).
//!
//! A blocking command that finds nothing waits on its key's coordinator. When one of its keys
//! changes, it is rerun like any command. That can take a while, since replicas may be consulted
//! first, and it may find nothing again:
//!
//! ```text
//!                start_next               served
//!  enqueue ──► queued ───────► running ───────────► removed
//!                ▲                │ found nothing
//!                │                ├─ unblocked meanwhile ──► removed, with that reason
//!                └────────────────┘ if a key changed meanwhile, recheck at once
//! ```
//!
//! Invariants:
//! - Among the waiters for one kind of value at one key, only the first runs, so none overtakes
//!   another. Readers of a stream wait for different things, so after a change each runs once, in
//!   order, whatever the key then holds.
//! - No wakeup is lost. A waiter that is running when a key changes learns of it on return, and a
//!   queued waiter is found by the writer.
//! - Unblocking a running waiter takes effect only if the run finds nothing, so a popped element is
//!   never discarded.

use std::collections::{BTreeSet, HashMap};

use crate::resp::reply::{Protocol, Reply};
use crate::value::view::ValueKind;

/// Why a wait ends without being served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnblockReason {
    /// The timeout expired, or `CLIENT UNBLOCK` simulated that.
    Timeout,
    /// `CLIENT UNBLOCK` with `ERROR`.
    Error,
    /// The blocked client has disconnected.
    Disconnected,
}

impl UnblockReason {
    /// The reply to the blocked client.
    pub fn reply(self, protocol: Protocol) -> Reply {
        let mut reply = Reply::new(protocol);
        match self {
            UnblockReason::Timeout | UnblockReason::Disconnected => reply.null_array(),
            UnblockReason::Error => reply.error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
        }
        reply
    }

    /// The wire encoding between peers.
    pub const fn code(self) -> u8 {
        match self {
            UnblockReason::Timeout => 0,
            UnblockReason::Error => 1,
            UnblockReason::Disconnected => 2,
        }
    }

    /// Decodes the wire encoding.
    pub const fn from_code(code: u8) -> Option<UnblockReason> {
        match code {
            0 => Some(UnblockReason::Timeout),
            1 => Some(UnblockReason::Error),
            2 => Some(UnblockReason::Disconnected),
            _ => None,
        }
    }
}

/// Identifies a waiter. Later waiters have higher ids.
pub type WaiterId = u64;

/// A waiter that was removed from its queues.
#[derive(PartialEq, Eq, Debug)]
pub struct RemovedWaiter<T> {
    /// Its id.
    pub id: WaiterId,
    /// Its payload.
    pub payload: T,
    /// Those of its keys that still have waiters.
    pub keys: Vec<Vec<u8>>,
}

/// What happens to a waiter whose run found nothing.
#[derive(PartialEq, Eq, Debug)]
pub enum RequeueOutcome<T> {
    /// It is queued again.
    Queued,
    /// It is queued again, but a key changed during the run: these keys must be rechecked.
    Recheck(Vec<Vec<u8>>),
    /// It was unblocked during the run.
    Unblocked(RemovedWaiter<T>, UnblockReason),
    /// There is no waiter with that id.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WaiterState {
    Queued,
    Running { changed: bool, unblock: Option<UnblockReason> },
}

#[derive(Debug)]
struct BlockedWaiter<T> {
    kind: ValueKind,
    keys: Vec<Vec<u8>>,
    state: WaiterState,
    payload: T,
}

/// All blocked clients, queued by key. `T` is the payload of each waiter.
#[derive(Debug)]
pub struct BlockedQueue<T> {
    next_id: WaiterId,
    waiters: HashMap<WaiterId, BlockedWaiter<T>>,
    queues: HashMap<Vec<u8>, BTreeSet<WaiterId>>,
    /// The queued stream readers that have not run since a key changed.
    due_readers: HashMap<Vec<u8>, BTreeSet<WaiterId>>,
}

/// Removes a waiter from the set of `key`, and returns whether others remain.
fn leave(sets: &mut HashMap<Vec<u8>, BTreeSet<WaiterId>>, key: &[u8], id: WaiterId) -> bool {
    let Some(set) = sets.get_mut(key) else { return false };
    set.remove(&id);
    let has_others = !set.is_empty();
    if !has_others {
        sets.remove(key);
    }
    has_others
}

impl<T> Default for BlockedQueue<T> {
    fn default() -> Self {
        let (waiters, queues, due_readers) = Default::default();
        BlockedQueue { next_id: 1, waiters, queues, due_readers }
    }
}

impl<T> BlockedQueue<T> {
    /// The number of waiters.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Whether there are no waiters.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// The number of keys that have waiters.
    pub fn key_count(&self) -> usize {
        self.queues.len()
    }

    /// Whether `key` has waiters.
    pub fn has_waiters(&self, key: &[u8]) -> bool {
        self.queues.contains_key(key)
    }

    /// Appends a waiter to the queues of all its keys, as already running if `is_running`.
    pub fn enqueue(
        &mut self,
        kind: ValueKind,
        keys: &[&[u8]],
        is_running: bool,
        payload: T,
    ) -> WaiterId {
        let id = self.next_id;
        self.next_id += 1;
        let mut own: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        own.sort_unstable();
        own.dedup();
        for key in &own {
            self.queues.entry(key.clone()).or_default().insert(id);
        }
        // A reader may have read its keys before it got here.
        let changed = kind == ValueKind::Stream;
        let state = match is_running {
            true => WaiterState::Running { changed, unblock: None },
            false => WaiterState::Queued,
        };
        self.waiters.insert(id, BlockedWaiter { kind, keys: own, state, payload });
        if !is_running {
            self.mark_due(id);
        }
        id
    }

    /// Makes a queued waiter run at the next look at one of its keys, if it is a stream reader.
    fn mark_due(&mut self, id: WaiterId) {
        let reader = self.waiters.get(&id).filter(|waiter| waiter.kind == ValueKind::Stream);
        for key in reader.iter().flat_map(|reader| &reader.keys) {
            self.due_readers.entry(key.clone()).or_default().insert(id);
        }
    }

    /// Whether a stream reader of `key` must run.
    pub fn has_due_reader(&self, key: &[u8]) -> bool {
        self.due_readers.contains_key(key)
    }

    /// Marks the first such reader as running.
    pub fn start_next_reader(&mut self, key: &[u8]) -> Option<(WaiterId, &T)> {
        let id = *self.due_readers.get(key)?.first()?;
        let reader = self.waiters.get_mut(&id)?;
        reader.keys.iter().for_each(|key| _ = leave(&mut self.due_readers, key, id));
        reader.state = WaiterState::Running { changed: false, unblock: None };
        Some((id, &reader.payload))
    }

    /// Records that `key` changed, and returns whether it has waiters.
    pub fn on_key_changed(&mut self, key: &[u8]) -> bool {
        let Some(queue) = self.queues.get(key) else { return false };
        let mut readers = BTreeSet::new();
        for id in queue {
            match self.waiters.get_mut(id).map(|waiter| (waiter.kind, &mut waiter.state)) {
                Some((_, WaiterState::Running { changed, .. })) => *changed = true,
                Some((ValueKind::Stream, WaiterState::Queued)) => _ = readers.insert(*id),
                _ => {}
            }
        }
        if !readers.is_empty() {
            self.due_readers.insert(key.to_vec(), readers);
        }
        true
    }

    /// `key` has a value of this kind: marks the first waiter for it as running. `None` if there is
    /// no such waiter, or if it is running already.
    pub fn start_next(&mut self, key: &[u8], kind: ValueKind) -> Option<(WaiterId, &T)> {
        let queue = self.queues.get(key).filter(|_| kind != ValueKind::Stream)?;
        let id = *queue.iter().find(|&id| self.waiters[id].kind == kind)?;
        let waiter = self.waiters.get_mut(&id)?;
        if waiter.state != WaiterState::Queued {
            return None;
        }
        waiter.state = WaiterState::Running { changed: false, unblock: None };
        Some((id, &waiter.payload))
    }

    /// Requeues a waiter whose run found nothing.
    pub fn requeue(&mut self, id: WaiterId) -> RequeueOutcome<T> {
        let Some(waiter) = self.waiters.get_mut(&id) else { return RequeueOutcome::Unknown };
        match waiter.state {
            WaiterState::Running { unblock: Some(reason), .. } => match self.remove(id) {
                Some(removed) => RequeueOutcome::Unblocked(removed, reason),
                None => RequeueOutcome::Unknown,
            },
            WaiterState::Running { changed, .. } => {
                waiter.state = WaiterState::Queued;
                if !changed {
                    return RequeueOutcome::Queued;
                }
                let keys = waiter.keys.clone();
                self.mark_due(id);
                RequeueOutcome::Recheck(keys)
            }
            WaiterState::Queued => RequeueOutcome::Queued,
        }
    }

    /// Removes a waiter that was served or whose run failed.
    pub fn remove(&mut self, id: WaiterId) -> Option<RemovedWaiter<T>> {
        let BlockedWaiter { mut keys, payload: waiter, .. } = self.waiters.remove(&id)?;
        keys.retain(|key| {
            leave(&mut self.due_readers, key, id);
            leave(&mut self.queues, key, id)
        });
        Some(RemovedWaiter { id, payload: waiter, keys })
    }

    /// Unblocks a waiter. A queued one is removed at once, a running one only if its run finds
    /// nothing. The first reason wins.
    pub fn unblock(&mut self, id: WaiterId, reason: UnblockReason) -> Option<RemovedWaiter<T>> {
        match &mut self.waiters.get_mut(&id)?.state {
            WaiterState::Queued => self.remove(id),
            WaiterState::Running { unblock: pending, .. } => {
                pending.get_or_insert(reason);
                None
            }
        }
    }

    /// A waiter's payload.
    pub fn get(&self, id: WaiterId) -> Option<&T> {
        self.waiters.get(&id).map(|waiter| &waiter.payload)
    }

    /// The ids of the waiters that match `wanted`, in arrival order.
    pub fn ids_where(&self, mut wanted: impl FnMut(&T) -> bool) -> Vec<WaiterId> {
        let chosen = self.waiters.iter().filter(|(_, waiter)| wanted(&waiter.payload));
        let mut ids: Vec<WaiterId> = chosen.map(|(&id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    /// Removes the queued waiters that match `wanted`, in arrival order.
    pub fn remove_queued_where(
        &mut self,
        mut wanted: impl FnMut(&T) -> bool,
    ) -> Vec<RemovedWaiter<T>> {
        let queued = |waiter: &BlockedWaiter<T>| waiter.state == WaiterState::Queued;
        let chosen =
            self.waiters.iter().filter(|(_, waiter)| queued(waiter) && wanted(&waiter.payload));
        let mut ids: Vec<WaiterId> = chosen.map(|(&id, _)| id).collect();
        ids.sort_unstable();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];

    fn enqueue_list(blocked: &mut BlockedQueue<char>, keys: &[&[u8]], name: char) -> WaiterId {
        blocked.enqueue(ValueKind::List, keys, false, name)
    }

    fn start_list(blocked: &mut BlockedQueue<char>, key: &[u8]) -> Option<char> {
        blocked.start_next(key, ValueKind::List).map(|(_, &name)| name)
    }

    #[test]
    fn waiters_are_served_in_arrival_order() {
        let mut blocked = BlockedQueue::default();
        let first = enqueue_list(&mut blocked, &[b"a"], '1');
        enqueue_list(&mut blocked, &[b"b", b"a", b"a"], '2');
        assert_eq!(start_list(&mut blocked, b"a"), Some('1'));
        assert_eq!(start_list(&mut blocked, b"a"), None, "one runs at a time");
        assert_eq!(start_list(&mut blocked, b"b"), Some('2'), "at another key another one may");
        let removed = blocked.remove(first).expect("it waited");
        assert_eq!(
            (removed.payload, removed.keys),
            ('1', vec![b"a".to_vec()]),
            "that key still has a waiter"
        );
        assert!(!blocked.on_key_changed(b"c") && blocked.on_key_changed(b"a"));
    }

    #[test]
    fn waiters_for_other_kinds_do_not_block() {
        let mut blocked = BlockedQueue::default();
        blocked.enqueue(ValueKind::Zset, &[b"a"], false, 'z');
        enqueue_list(&mut blocked, &[b"a"], 'l');
        assert_eq!(blocked.start_next(b"a", ValueKind::String), None);
        assert_eq!(start_list(&mut blocked, b"a"), Some('l'));
        assert_eq!(blocked.start_next(b"a", ValueKind::Zset).map(|(_, &name)| name), Some('z'));
    }

    #[test]
    fn waiter_that_finds_nothing_keeps_its_position() {
        let mut blocked = BlockedQueue::default();
        let first = enqueue_list(&mut blocked, &[b"a"], '1');
        enqueue_list(&mut blocked, &[b"a"], '2');
        assert_eq!(start_list(&mut blocked, b"a"), Some('1'));
        assert_eq!(blocked.requeue(first), RequeueOutcome::Queued);
        assert_eq!(start_list(&mut blocked, b"a"), Some('1'));
        assert!(blocked.on_key_changed(b"a"));
        assert_eq!(blocked.requeue(first), RequeueOutcome::Recheck(vec![b"a".to_vec()]));
        assert_eq!(start_list(&mut blocked, b"a"), Some('1'));
        assert_eq!(
            blocked.requeue(first),
            RequeueOutcome::Queued,
            "that change was already handled"
        );
    }

    #[test]
    fn unblock_does_not_cancel_a_running_waiter() {
        let mut blocked = BlockedQueue::default();
        let queued = enqueue_list(&mut blocked, &[b"a"], 'q');
        assert_eq!(
            blocked.unblock(queued, UnblockReason::Timeout).map(|removed| removed.payload),
            Some('q')
        );
        assert_eq!(blocked.unblock(queued, UnblockReason::Timeout), None);
        assert!(blocked.is_empty() && !blocked.has_waiters(b"a"));
        let running = blocked.enqueue(ValueKind::List, &[b"a"], true, 'r');
        assert_eq!(blocked.unblock(running, UnblockReason::Error), None, "it may be served yet");
        assert_eq!(blocked.unblock(running, UnblockReason::Timeout), None);
        let RequeueOutcome::Unblocked(removed, reason) = blocked.requeue(running) else {
            panic!("it ends")
        };
        assert_eq!((removed.payload, reason), ('r', UnblockReason::Error));
        assert_eq!(blocked.requeue(running), RequeueOutcome::Unknown);
        let served = blocked.enqueue(ValueKind::List, &[b"a"], true, 's');
        assert_eq!(blocked.unblock(served, UnblockReason::Disconnected), None);
        assert_eq!(blocked.remove(served).map(|removed| removed.payload), Some('s'));
    }

    #[test]
    fn waiters_of_a_lost_peer_are_removed() {
        let mut blocked = BlockedQueue::default();
        for name in ['x', 'y', 'x'] {
            enqueue_list(&mut blocked, &[b"a"], name);
        }
        let running = blocked.enqueue(ValueKind::List, &[b"a"], true, 'x');
        assert_eq!(blocked.ids_where(|&name| name == 'x'), [1, 3, 4]);
        let taken = blocked.remove_queued_where(|&name| name == 'x');
        let taken: Vec<WaiterId> = taken.into_iter().map(|removed| removed.id).collect();
        assert_eq!(taken, [1, 3], "not the one that runs");
        assert_eq!(blocked.get(running), Some(&'x'));
        assert_eq!(blocked.len(), 2);
    }

    #[test]
    fn unblock_reason_round_trips_through_code() {
        for reason in [UnblockReason::Timeout, UnblockReason::Error, UnblockReason::Disconnected] {
            assert_eq!(UnblockReason::from_code(reason.code()), Some(reason));
        }
        assert_eq!(UnblockReason::from_code(9), None);
    }

    /// A step of the model: keys hold element counts, and threads do one thing at a time.
    #[derive(Clone, Debug)]
    enum Step {
        /// A new waiter for these keys.
        Arrive(Vec<usize>),
        /// Elements are pushed to a key. The writer polls for waiters later.
        Push(usize, usize),
        /// The oldest pending poll runs.
        Poll,
        /// The oldest run in progress ends.
        Finish,
        /// One of the waiters is unblocked.
        Unblock(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            proptest::collection::vec(0usize..3, 1..3).prop_map(Step::Arrive),
            (0usize..3, 1usize..3).prop_map(|(key, count)| Step::Push(key, count)),
            Just(Step::Poll),
            Just(Step::Poll),
            Just(Step::Finish),
            Just(Step::Finish),
            (0usize..20).prop_map(Step::Unblock),
        ]
    }

    /// The queue and its environment, driven by [`Step`].
    #[derive(Default)]
    struct Model {
        queue: BlockedQueue<Vec<usize>>,
        lengths: [usize; 3],
        polls: VecDeque<usize>,
        runs: VecDeque<WaiterId>,
        arrived: Vec<WaiterId>,
        served: Vec<(WaiterId, usize)>,
        ended: usize,
    }

    impl Model {
        fn schedule_polls(&mut self, keys: &[Vec<u8>]) {
            let index = |key: &Vec<u8>| KEYS.iter().position(|known| known == key);
            self.polls.extend(keys.iter().filter_map(index));
        }

        fn act(&mut self, step: &Step) {
            match step {
                Step::Arrive(keys) => {
                    let names: Vec<&[u8]> = keys.iter().map(|&key| KEYS[key]).collect();
                    let id = self.queue.enqueue(ValueKind::List, &names, false, keys.clone());
                    self.arrived.push(id);
                    // An element may have arrived before the waiter was queued.
                    self.polls.extend(keys);
                }
                Step::Push(key, count) => {
                    self.lengths[*key] += count;
                    if self.queue.on_key_changed(KEYS[*key]) {
                        self.polls.push_back(*key);
                    }
                }
                Step::Poll => {
                    let Some(key) = self.polls.pop_front() else { return };
                    if self.lengths[key] > 0
                        && let Some((id, _)) = self.queue.start_next(KEYS[key], ValueKind::List)
                    {
                        self.runs.push_back(id);
                    }
                }
                Step::Finish => self.finish(),
                Step::Unblock(nth) => {
                    let Some(&id) = self.arrived.get(*nth) else { return };
                    if let Some(removed) = self.queue.unblock(id, UnblockReason::Timeout) {
                        self.ended += 1;
                        self.schedule_polls(&removed.keys);
                    }
                }
            }
        }

        fn finish(&mut self) {
            let Some(id) = self.runs.pop_front() else { return };
            let keys = self.queue.get(id).expect("it runs").clone();
            match keys.into_iter().find(|&key| self.lengths[key] > 0) {
                Some(key) => {
                    self.lengths[key] -= 1;
                    self.served.push((id, key));
                    let removed = self.queue.remove(id).expect("it ran");
                    self.schedule_polls(&removed.keys);
                }
                None => match self.queue.requeue(id) {
                    RequeueOutcome::Recheck(keys) => self.schedule_polls(&keys),
                    RequeueOutcome::Unblocked(removed, _) => {
                        self.ended += 1;
                        self.schedule_polls(&removed.keys);
                    }
                    RequeueOutcome::Queued => {}
                    RequeueOutcome::Unknown => panic!("it ran"),
                },
            }
        }
    }

    proptest! {
        /// At the end no client is blocked on a non-empty key, and single-key waiters were served
        /// in arrival order.
        #[test]
        fn no_wakeup_is_lost_and_order_is_fifo(steps in proptest::collection::vec(step(), 1..80)) {
            let mut model = Model::default();
            steps.iter().for_each(|step| model.act(step));
            while !model.polls.is_empty() || !model.runs.is_empty() {
                model.act(&Step::Poll);
                model.act(&Step::Finish);
            }
            for (key, name) in KEYS.iter().enumerate() {
                prop_assert!(model.lengths[key] == 0 || !model.queue.has_waiters(name), "{key} is forgotten");
            }
            prop_assert_eq!(model.arrived.len(), model.served.len() + model.ended + model.queue.len());
            if steps.iter().all(|step| !matches!(step, Step::Arrive(keys) if keys.len() > 1)) {
                for key in 0..KEYS.len() {
                    let here = model.served.iter().filter(|served| served.1 == key);
                    prop_assert!(here.map(|served| served.0).is_sorted());
                }
            }
        }
    }
}
