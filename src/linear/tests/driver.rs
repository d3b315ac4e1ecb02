//! The simulated driver: it feeds a node's replica, and does what its effects ask for.

use std::collections::VecDeque;
use std::mem;
use std::rc::Rc;

use crate::lane::{Keep, base_index};
use crate::message::{GroupRpc, Message};
use crate::replica::disk_space::DiskHealth;
use crate::replica::{Effect, Environment, LoadedLane, Options, Replica};
use kvorum_base::id::NodeId;
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_raft::message::RaftRpc;
use kvorum_raft::state_machine::RaftTiming;

use super::cluster::{
    Cluster, HEARTBEAT_MS, Input, LaneTasks, NODES_MAX, NodeIndex, Process, Task, id_of, index_of,
};
use super::faults::Crash;
use super::memory_lane::{LaneFiles, MemoryLane};
use super::profile::Mutant;
use super::requests::Batch;
use super::store::Store;

const RESERVE_MS: u64 = 20;
const REQUEST_TIMEOUT_MS: u64 = 150;
const LANE_LEN_MAX: u64 = 60;

impl Cluster {
    /// Calls the replica of a node that is up.
    pub(super) fn call<R>(
        &mut self,
        at: NodeIndex,
        input: impl FnOnce(&mut Replica<Batch>, &mut Environment<'_>) -> R,
    ) -> R {
        let node = &mut self.nodes[at];
        let (now, wall) = node.clocks(self.now);
        let replica = &mut node.process.as_mut().expect("the node is up").replica;
        let result = input(replica, &mut Environment { now, wall, lane: &mut node.lane });
        self.check_replica(at);
        result
    }

    fn check_replica(&mut self, at: NodeIndex) {
        let node = &mut self.nodes[at];
        let process = node.process.as_mut().expect("the node is up");
        let (term, commit) = (process.replica.term(), process.replica.committed());
        let is_elected = process.replica.leader() == Some(id_of(at))
            && process.led_term.replace(term) != Some(term);
        let has_committed = mem::replace(&mut process.commit, commit) < commit;
        if node.lane.sealed.is_empty() && !is_elected && !has_committed {
            return;
        }
        let last = node.lane.files.last_id();
        for (previous, seal, store) in mem::take(&mut node.lane.sealed) {
            let result = self.invariants.on_sealed(previous, seal, store);
            self.require(at, result);
        }
        if is_elected {
            self.count("elections");
            self.on_elected(at, term);
            let result = self.invariants.on_leader(id_of(at), term, last);
            self.require(at, result);
            self.strike(at, 100);
        }
        if has_committed {
            let result = self.invariants.on_commit(term, last, commit);
            self.require(at, result);
        }
    }

    pub(super) fn start(&mut self, at: NodeIndex) {
        if self.nodes[at].process.is_some() || self.nodes[at].is_lost {
            return;
        }
        let election_timeout_ms = self.profile.election_timeout_ms;
        let options = Options {
            me: id_of(at),
            timing: RaftTiming { heartbeat_ms: HEARTBEAT_MS, election_timeout_ms },
            reserve_ms: RESERVE_MS,
            request_timeout_ms: REQUEST_TIMEOUT_MS,
            must_sync: self.profile.must_sync,
            rules: self.rules(),
        };
        let node = &mut self.nodes[at];
        let now = node.clocks(self.now).0;
        (node.incarnation, node.heard_at) = (node.incarnation + 1, self.now);
        node.process = Some(Process {
            replica: Replica::new(options, node.disk.state, self.rng.next_u64(), now),
            links: [0; NODES_MAX],
            timer_at: None,
            next_tick_at: 0,
            queue: VecDeque::new(),
            led_term: None,
            commit: LogIndex(0),
            is_sync_doomed: false,
            tasks: LaneTasks::default(),
        });
        self.reload(at, Keep::All);
        (0..self.nodes.len()).filter(|to| *to != at).for_each(|to| self.send(at, to, None));
        self.on_input(at, Input::Plan);
    }

    pub(super) fn on_input(&mut self, at: NodeIndex, input: Input) {
        match input {
            Input::Timer if self.nodes[at].process().timer_at > Some(self.now) => return,
            Input::Timer => {
                self.nodes[at].process().timer_at = None;
                self.tick(at);
                return self.flush(at);
            }
            Input::Receive(from, incarnation, message) => {
                self.receive(at, from, incarnation, message)
            }
            Input::NotLeading(node) => {
                self.call(at, |replica, env| replica.on_not_leading(id_of(node), env.now));
            }
            Input::Plan => {
                let members = (0..self.nodes.len()).map(id_of).collect();
                let planned = self.plan().clone();
                self.call(at, |replica, _| replica.set_plan(members, planned));
            }
            Input::Request(id) => self.nodes[at].process().queue.push_back(id),
            Input::Execute(batch) => return self.execute(at, batch),
            Input::Hold(batch) => self.hold(at, batch),
            Input::Finish(generation, task) if generation == self.nodes[at].generation => {
                self.finish(at, task);
            }
            Input::Finish(_, Task::Unpark(id)) => self.nodes[at].process().queue.push_back(id),
            Input::Finish(..) => return,
        }
        // Sometimes several inputs share a flush.
        match self.rng.percent(15) {
            true => self.set_timer(at, 0),
            false => self.flush(at),
        }
    }

    fn receive(
        &mut self,
        at: NodeIndex,
        from: NodeIndex,
        incarnation: u64,
        message: Option<Box<Message>>,
    ) {
        let known = self.nodes[at].process().links[from];
        if incarnation < known {
            return;
        }
        self.nodes[at].heard_at = self.now;
        if incarnation > known || message.is_none() {
            self.nodes[at].process().links[from] = incarnation;
            if self.nodes[at].disk.is_restored {
                self.call(at, |replica, env| replica.on_data_loss(env));
            }
            self.call(at, |replica, env| replica.on_connected(id_of(from), env));
        }
        if let Some(message) = message {
            self.call(at, |replica, env| replica.on_message(id_of(from), *message, env));
        }
    }

    /// Periodic work: the links report live peers, and compaction starts.
    fn tick(&mut self, at: NodeIndex) {
        let process = self.nodes[at].process();
        if self.now < process.next_tick_at {
            return;
        }
        process.next_tick_at = self.now + HEARTBEAT_MS;
        let links = process.links;
        for (from, incarnation) in links.into_iter().enumerate().take(self.nodes.len()) {
            let peer = &self.nodes[from];
            let is_alive = peer.process.is_some() && peer.paused_until <= self.now;
            let is_linked = peer.incarnation == incarnation && !self.cut[from][at];
            if self.profile.has_link_hints && is_alive && is_linked {
                self.nodes[at].heard_at = self.now;
                self.call(at, |replica, env| replica.on_alive(id_of(from), env.now));
            }
        }
        if self.nodes[at].lane.files.len() > LANE_LEN_MAX {
            self.call(at, |replica, _| replica.on_lane_too_large());
        }
        let node = &mut self.nodes[at];
        let (len, end) = (node.lane.files.len(), node.lane.files.end());
        let process = node.process.as_mut().expect("the node is up");
        if process.replica.has_lane()
            && process.tasks.removal.is_none()
            && len > 12
            && self.rng.percent(self.profile.compaction_percent)
        {
            node.lane.copy_keys();
            let before = end - self.rng.between(1, len / 2);
            process.tasks.removal = Some((before, node.lane.files.end()));
        }
    }

    fn set_timer(&mut self, at: NodeIndex, delay_ms: u64) {
        let process = self.nodes[at].process();
        if process.timer_at.is_none_or(|set| self.now + delay_ms < set) {
            process.timer_at = Some(self.now + delay_ms);
            self.schedule_input(delay_ms, at, Input::Timer);
        }
    }

    pub(super) fn schedule_task(&mut self, delay_ms: u64, at: NodeIndex, task: Task) {
        self.schedule_input(delay_ms, at, Input::Finish(self.nodes[at].generation, task));
    }

    /// Ends a batch of inputs. The node may crash meanwhile.
    pub(super) fn flush(&mut self, at: NodeIndex) {
        let node = &mut self.nodes[at];
        let (end, synced) = (node.lane.files.end(), node.lane.files.synced);
        let health = node.disk_health;
        let tasks = &mut node.process().tasks;
        let (written, removal) = (mem::replace(&mut tasks.written, end), tasks.removal);
        let (effects, released, deadline_ms) = self.call(at, |replica, env| {
            replica.set_disk_health(health);
            // The second node paces its entries.
            replica.set_cpu_wait(if at == 1 { 36 } else { 0 });
            if written != end {
                replica.on_progress(end, synced, env);
            }
            removal.into_iter().for_each(|(_, copies_end)| replica.request_stable(copies_end, env));
            replica.flush(env);
            let deadline_ms = replica.deadline(env.now).since(env.now);
            (replica.take_effects(), replica.take_released(), deadline_ms)
        });
        let mut effects = effects.into_iter();
        while let Some(effect) = effects.next() {
            if health == DiskHealth::Failing && matches!(effect, Effect::Persist(_)) {
                self.count("failed persists");
                self.call(at, |replica, env| replica.on_persist_failed(effects.collect(), env));
                break;
            }
            if self.has_faults() && !self.profile.is_fault_free && self.rng.below(3_000) == 0 {
                return self.crash(at, Crash::Kill);
            }
            self.apply_effect(at, effect);
        }
        released.into_iter().for_each(|(batch, outcome)| self.release(at, &batch, outcome));
        self.maintain_lane(at);
        self.dispatch(at);
        let is_write_awaited = !self.profile.must_sync && self.nodes[at].lane.files.end() > end;
        self.set_timer(at, if is_write_awaited { 1 } else { deadline_ms.max(1) });
    }

    /// Ends a compaction, and starts an fsync.
    fn maintain_lane(&mut self, at: NodeIndex) {
        let node = &mut self.nodes[at];
        let Process { replica, tasks, .. } = node.process.as_mut().expect("the node is up");
        let removal = tasks.removal.take_if(|(before, end)| {
            *end <= replica.stable_position()
                && replica.retained_position().is_none_or(|retained| *before <= retained)
        });
        let must_start = node.disk_health != DiskHealth::Failing
            && replica.unsynced().is_some()
            && !mem::replace(&mut tasks.is_syncing, true);
        if let Some((before, _)) = removal {
            node.lane.files.remove_before(before);
            self.count("compactions");
        }
        if must_start {
            let max_ms = if self.has_faults() { self.profile.sync_max_ms } else { 3 };
            let delay_ms = self.rng.between(1, max_ms * if self.profile.must_sync { 1 } else { 8 });
            self.schedule_task(delay_ms, at, Task::Sync(self.nodes[at].lane.files.end()));
        }
    }

    fn apply_effect(&mut self, at: NodeIndex, effect: Effect) {
        if !matches!(effect, Effect::Send(..)) {
            self.trace(|_| format!("{} does {effect:?}", id_of(at)));
        }
        let node = &mut self.nodes[at];
        let (term, last) = (node.process().replica.term(), node.lane.files.last_id());
        match effect {
            Effect::Persist(state) => {
                let is_admitted = node.disk.state.has_amnesia && !state.has_amnesia;
                node.disk.state = state;
                node.disk.is_restored &= !state.has_amnesia;
                if is_admitted && term > Term(0) {
                    self.count("admissions");
                }
            }
            // Here no restored disk goes unnoticed, so this only hides the breach of another rule.
            Effect::Send(_, Message { body: GroupRpc::Diverged { term }, .. }) => {
                self.require(at, Err(format!("has committed entries that {term:?} contradicts")));
            }
            Effect::Send(to, message) => {
                if let GroupRpc::Raft(inner) = &message.body
                    && inner.body == (RaftRpc::Vote { is_pre_vote: false, granted: true })
                {
                    self.strike(at, 100);
                }
                self.send(at, index_of(to), Some(message));
            }
            Effect::ReadStored(to, after) => {
                let delay_ms = self.rng.between(0, 3);
                self.schedule_task(delay_ms, at, Task::ReadStored(to, term, after));
            }
            Effect::FetchCopy(from, last) => {
                if !mem::replace(&mut node.process().tasks.is_fetching, true) {
                    let delay_ms = self.rng.between(1, 40);
                    self.schedule_task(delay_ms, at, Task::FetchCopy(from, term, last));
                }
            }
            Effect::Reload(keep) => {
                let memory = node.lane.store;
                self.reload(at, keep);
                self.count("reloads");
                if let Keep::Index(_) = keep {
                    self.check_replacement(at, term, last);
                    if self.mutant == Some(Mutant::NoReload) {
                        self.nodes[at].lane.store = memory;
                    }
                }
            }
            Effect::InstallCopy => {
                let copy = node.process().tasks.fetched.take().expect("a fetched copy");
                self.replace_lane(at, LaneFiles::clone(&copy), false);
                self.check_replacement(at, term, last);
                self.count("copies");
            }
            Effect::Create(seal) => {
                self.replace_lane(at, LaneFiles::new(seal), false);
                let seal = self.nodes[at].lane.files.last_seal().cloned().expect("the first seal");
                self.on_created(at, seal.id.term);
                let result = self.invariants.on_sealed(LogId::default(), seal, Store::default());
                self.require(at, result);
            }
            Effect::Discard { is_redundant } => {
                self.replace_lane(at, LaneFiles::default(), !is_redundant);
                self.count("discards");
            }
        }
    }

    fn check_replacement(&mut self, at: NodeIndex, term: Term, old: LogId) {
        let result = self.invariants.on_replaced(term, old, self.nodes[at].lane.files.last_id());
        self.require(at, result);
    }

    fn replace_lane(&mut self, at: NodeIndex, files: LaneFiles, is_set_aside: bool) {
        (self.nodes[at].lane.files, self.nodes[at].disk.is_set_aside) = (files, is_set_aside);
        self.reload(at, Keep::All);
    }

    /// Truncates the lane, and starts to load a new store from it.
    fn reload(&mut self, at: NodeIndex, keep: Keep) {
        let (rules, node) = (self.rules(), &mut self.nodes[at]);
        let mut files = mem::take(&mut node.lane.files);
        let is_readable = files.end() == 0 || files.cut(keep, rules);
        node.lane = MemoryLane::load(files);
        node.generation += 1;
        node.process().tasks = LaneTasks::default();
        if !is_readable {
            self.require(at, Err(format!("has no seal left for {keep:?}")));
        }
        let delay_ms = 1 + self.work_ms();
        self.schedule_task(delay_ms, at, Task::Load);
    }

    /// How long a command or a load takes.
    pub(super) fn work_ms(&mut self) -> u64 {
        match self.has_faults() && self.rng.percent(self.profile.slow_percent) {
            true => self.rng.between(3, 4 * HEARTBEAT_MS),
            false => self.rng.below(2),
        }
    }

    fn finish(&mut self, at: NodeIndex, task: Task) {
        match task {
            Task::Load => self.finish_loading(at),
            // The lane is about to be reloaded.
            Task::Sync(_) | Task::ReadStored(..) | Task::FetchCopy(..) if self.is_reloading(at) => {
            }
            Task::Sync(_) if mem::take(&mut self.nodes[at].process().is_sync_doomed) => {
                self.count("failed fsyncs");
                self.call(at, |replica, env| replica.on_sync_failed(env));
            }
            Task::Sync(synced) => {
                let node = &mut self.nodes[at];
                node.process().tasks.is_syncing = false;
                node.lane.files.synced = synced;
                let written = node.lane.files.end();
                self.call(at, |replica, env| replica.on_progress(written, synced, env));
            }
            Task::ReadStored(to, term, after) => self.read_stored(at, to, term, after),
            Task::FetchCopy(from, term, last) => self.fetch_copy(at, from, term, last),
            Task::Unpark(id) => self.unpark(at, id),
        }
    }

    fn is_reloading(&self, at: NodeIndex) -> bool {
        self.nodes[at].replica().is_some_and(|replica| replica.is_loading())
    }

    fn finish_loading(&mut self, at: NodeIndex) {
        let node = &self.nodes[at];
        let (files, store) = (&node.lane.files, node.lane.store);
        let (first, last) = (files.seals().next(), files.seals().next_back());
        let loaded = match first.zip(last) {
            Some(((first, _), (last, end))) => {
                let stored = files.read(base_index(first, last), usize::MAX).expect("the base");
                let result = self.invariants.check_data(last.id, store);
                self.require(at, result);
                LoadedLane::Entries(stored, end)
            }
            None if node.disk.is_set_aside => LoadedLane::SetAside,
            None => LoadedLane::Missing,
        };
        self.call(at, |replica, env| replica.on_loaded(loaded, env.now));
    }

    fn read_stored(&mut self, at: NodeIndex, to: NodeId, term: Term, after: LogIndex) {
        let count = self.rng.between(1, 24) as usize;
        if let Some(stored) = self.nodes[at].lane.files.read(after, count) {
            self.count("stored reads");
            return self.call(at, |replica, env| replica.on_stored(to, term, stored, env));
        }
        let mut copy = self.nodes[at].lane.files.clone();
        let Some((last, end)) = copy.seals().next_back().map(|(seal, end)| (seal.id, end)) else {
            return;
        };
        copy.truncate(end);
        self.nodes[at].process().tasks.offered.push(Rc::new(copy));
        self.call(at, |replica, env| replica.offer_copy(to, term, last, env));
    }

    fn fetch_copy(&mut self, at: NodeIndex, from: NodeId, term: Term, last: LogId) {
        let source = index_of(from);
        let is_linked = !self.cut[at][source] && !self.cut[source][at];
        let copy = self.nodes[source].process.as_ref().filter(|_| is_linked).and_then(|process| {
            process.tasks.offered.iter().find(|copy| copy.last_id() == last).cloned()
        });
        let is_too_large = self.has_faults()
            && self.profile.has_small_disks
            && self.nodes[at].lane.files.len() > 0
            && self.may_forget(at);
        let tasks = &mut self.nodes[at].process().tasks;
        (tasks.is_fetching, tasks.fetched) = (false, copy);
        if tasks.fetched.is_some() && is_too_large {
            // A restart would make it amnesiac.
            self.has_lost_data = true;
            self.count("copies too large");
            self.call(at, |replica, env| replica.on_copy_too_large(from, term, last, env));
            self.strike(at, 200);
        } else if tasks.fetched.is_some() {
            self.call(at, |replica, env| replica.on_copy_fetched(from, term, last, env));
        }
    }
}
