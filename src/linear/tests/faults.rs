//! Fault injection, at random times and at the worst moments.

use std::collections::BTreeSet;

use crate::replica::disk_space::DiskHealth;
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::Term;

use super::cluster::{Cluster, Disk, Event, Input, Node, NodeIndex, id_of, index_of};
use super::memory_lane::LaneFiles;
use super::profile::choose;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// A random partition, which replaces the present one.
    Partition,
    Isolate,
    /// Isolates the node together with a rival leader, if there is one.
    Pair,
    /// Cuts random links in one direction.
    OneWay,
    /// Cuts the link between two nodes.
    Bridge,
    Heal,
    /// A link comes up again, without a restart.
    Reconnect,
    Pause,
    /// A pause during which the node's clocks stand still too.
    Suspend,
    Kill,
    /// Transfers leadership and exits.
    Shutdown,
    PowerCut,
    PowerCutAll,
    Wipe,
    IsolateAndWipe,
    /// The lane is unreadable at the next start.
    Corrupt,
    /// Takes a backup of the disk, or restarts from it.
    Restore,
    FailedSync,
    FailedAppend,
    /// The disk fills up, fails, or has space again.
    DiskSpace,
    ClockJump,
    /// All wall clocks go back, and the leader changes.
    ClocksBack,
    /// All nodes are wrongly notified that the leader is gone.
    Election,
    Transfer,
    /// Other nodes shall be the replicas.
    Replan,
    IsolateAndReplan,
}

impl Fault {
    pub(super) const ALL: &[Fault] = {
        use Fault::*;
        &[
            Partition,
            Isolate,
            Pair,
            OneWay,
            Bridge,
            Heal,
            Reconnect,
            Pause,
            Suspend,
            Kill,
            Shutdown,
            PowerCut,
            PowerCutAll,
            Wipe,
            IsolateAndWipe,
            Corrupt,
            Restore,
            FailedSync,
            FailedAppend,
            DiskSpace,
            ClockJump,
            ClocksBack,
            Election,
            Transfer,
            Replan,
            IsolateAndReplan,
        ]
    };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Crash {
    Kill,
    PowerCut,
    Wipe,
    Corrupt,
    Restore,
}

impl Node {
    /// Whether its vote cannot be had.
    fn is_amnesiac(&self) -> bool {
        self.disk.state.has_amnesia || self.disk.is_restored || self.lane.files.len() == 0
    }
}

impl Cluster {
    /// Injects a fault right now, in `per_mille` of the calls for each strike of the profile.
    pub(super) fn strike(&mut self, at: NodeIndex, per_mille: u64) {
        if self.has_faults() && self.rng.below(1_000) < per_mille * self.profile.strikes {
            self.schedule(0, Event::Fault(Some(at)));
        }
    }

    pub(super) fn inject_fault(&mut self, target: Option<NodeIndex>) {
        if target.is_none() {
            let delay_ms = self.rng.between(20, self.profile.gap_ms);
            self.schedule(delay_ms, Event::Fault(None));
        }
        if !self.has_faults() {
            return;
        }
        // Faults at the leader are the most revealing.
        let all = 0..self.nodes.len();
        let candidates: Vec<_> = self.leaders().chain(self.leaders()).chain(all).collect();
        let at = target.unwrap_or_else(|| choose(&mut self.rng, &candidates));
        let other = (at + 1 + self.rng.index(self.nodes.len() - 1)) % self.nodes.len();
        let fault = choose(&mut self.rng, &self.profile.faults);
        self.trace(|_| format!("fault: {fault:?} at {}, other {}", id_of(at), id_of(other)));
        self.count("faults");
        self.apply_fault(fault, at, other);
    }

    fn apply_fault(&mut self, fault: Fault, at: NodeIndex, other: NodeIndex) {
        let (count, is_wild) = (self.nodes.len(), self.profile.has_wild_clocks);
        let is_running =
            self.nodes[at].process.is_some() && self.nodes[at].paused_until <= self.now;
        match fault {
            Fault::Partition => {
                let side = self.rng.below(1 << count);
                self.partition(side);
            }
            Fault::Isolate => self.partition(1 << at),
            Fault::Pair => {
                let rival = self.leaders().find(|leader| *leader != at).unwrap_or(other);
                self.partition(1 << at | 1 << rival);
            }
            Fault::OneWay => {
                self.cut.as_flattened_mut().iter_mut().for_each(|cut| *cut = self.rng.percent(25));
            }
            Fault::Bridge => {
                self.partition(0);
                (self.cut[at][other], self.cut[other][at]) = (true, true);
            }
            Fault::Heal => self.partition(0),
            Fault::Reconnect => self.send(other, at, None),
            Fault::Pause | Fault::Suspend if is_running => {
                let (length_ms, node) = (self.rng.between(20, 200), &mut self.nodes[at]);
                node.paused_until = self.now + length_ms;
                if fault == Fault::Suspend && is_wild {
                    node.monotonic_offset -= length_ms as i64;
                    node.wall_error -= length_ms as i64;
                }
                if fault == Fault::Suspend && self.rng.percent(70) {
                    self.partition(1 << at);
                }
            }
            Fault::Kill => self.crash(at, Crash::Kill),
            Fault::Shutdown if is_running => {
                self.call(at, |replica, _| replica.stop_campaigning());
                self.apply_fault(Fault::Transfer, at, other);
                self.schedule(40, Event::Exit(at, self.nodes[at].incarnation));
            }
            Fault::PowerCut => self.crash(at, Crash::PowerCut),
            Fault::PowerCutAll => (0..count).for_each(|each| self.crash(each, Crash::PowerCut)),
            Fault::Wipe => self.crash(at, Crash::Wipe),
            Fault::IsolateAndWipe => {
                self.partition(1 << at);
                self.crash(other, Crash::Wipe);
            }
            Fault::Corrupt => self.crash(at, Crash::Corrupt),
            Fault::Restore if self.nodes[at].backup.is_some() => self.crash(at, Crash::Restore),
            Fault::Restore => {
                let node = &mut self.nodes[at];
                node.backup = Some((node.disk, node.lane.files.clone()));
            }
            Fault::FailedSync if is_running && (self.profile.must_sync || self.may_forget(at)) => {
                self.has_lost_data |= !self.profile.must_sync;
                self.nodes[at].process().is_sync_doomed = true;
            }
            Fault::FailedAppend => self.nodes[at].lane.is_append_doomed = true,
            Fault::DiskSpace => {
                let all = [DiskHealth::Writable, DiskHealth::Full, DiskHealth::Failing];
                self.nodes[at].disk_health = choose(&mut self.rng, &all);
            }
            Fault::ClockJump if is_wild => {
                self.nodes[at].wall_error = self.rng.below(600) as i64 - 300;
            }
            // One node is a minority of the voters, unless they change or a recovery picks it.
            Fault::ClockJump if self.has_fixed_voters() => {
                self.nodes[0].wall_error += choose(&mut self.rng, &[30, 1_000]);
            }
            Fault::ClocksBack if is_wild => {
                self.nodes.iter_mut().for_each(|node| node.wall_error -= 500);
                let change = choose(&mut self.rng, &[Fault::Election, Fault::Kill]);
                self.apply_fault(change, at, other);
            }
            Fault::Election => {
                for leader in self.leaders().collect::<Vec<_>>() {
                    for each in (0..count).filter(|each| *each != leader) {
                        self.schedule_input(0, each, Input::NotLeading(leader));
                    }
                }
            }
            Fault::Transfer if is_running => {
                if self.call(at, |replica, env| replica.transfer_leadership(env.now)) {
                    self.count("transfers");
                }
                self.flush(at);
            }
            Fault::Replan => self.replan(),
            Fault::IsolateAndReplan => {
                self.partition(1 << at);
                self.replan();
            }
            _ => {}
        }
    }

    fn has_fixed_voters(&self) -> bool {
        let is_replan = |fault| matches!(fault, &Fault::Replan | &Fault::IsolateAndReplan);
        self.profile.replicas >= 3 && !self.profile.faults.iter().any(is_replan)
    }

    /// Cuts the nodes whose bit is set off from the others.
    pub(super) fn partition(&mut self, side: u64) {
        for (from, links) in self.cut.iter_mut().enumerate() {
            for (to, cut) in links.iter_mut().enumerate() {
                *cut = side >> from & 1 != side >> to & 1;
            }
        }
    }

    /// Each node learns the new plan in its own time.
    fn replan(&mut self) {
        let count = choose(&mut self.rng, &[1, 2, 3, 3, 3, 3, 4]);
        let nodes = self.rng.sample_indexes(self.nodes.len(), count);
        let plan: BTreeSet<_> = nodes.into_iter().map(id_of).collect();
        // Creation copes with a new plan, unless an old one returns or a new lane is wiped too.
        if self.invariants.leaders.is_empty() && (self.plans.contains(&plan) || self.has_lost_data)
        {
            return;
        }
        self.trace(|_| format!("plan: {plan:?}"));
        self.count("plans");
        self.plans.push(plan);
        for node in 0..self.nodes.len() {
            let delay_ms = self.rng.below(20);
            self.schedule_input(delay_ms, node, Input::Plan);
        }
    }

    /// Whether a configuration that may be in force lacks a majority of nodes that can vote.
    pub(super) fn lacks_majority(&self, also_without: Option<NodeIndex>) -> bool {
        let can_vote = |node: NodeIndex| {
            Some(node) != also_without
                && !self.nodes[node].is_amnesiac()
                && !self.nodes[node].is_lost
        };
        let lacks = |members: &RaftConfig| !members.is_majority(|node| can_vote(index_of(node)));
        let committed = self.invariants.last_committed();
        let seals = self.nodes.iter().filter_map(|node| node.lane.files.last_seal());
        self.invariants.committed_members().is_none_or(lacks)
            || seals.filter(|seal| seal.id > committed).any(|seal| lacks(&seal.members))
    }

    pub(super) fn may_forget(&self, at: NodeIndex) -> bool {
        // If no node remembers the newest history, nothing can tell that the group has run.
        let remembers = |(other, node): (NodeIndex, &Node)| {
            other != at && node.disk.state.hard_state.term > self.invariants.first_term
        };
        self.nodes.iter().enumerate().any(remembers)
            && (self.profile.is_reckless || !self.lacks_majority(Some(at)))
            || self.nodes.iter().all(|node| node.disk.state.hard_state.term == Term(0))
                && self.plans.len() == 1
    }

    /// Ends a graceful shutdown.
    pub(super) fn exit(&mut self, at: NodeIndex, incarnation: u64) {
        if self.nodes[at].incarnation == incarnation {
            self.crash(at, Crash::Kill);
        }
    }

    pub(super) fn crash(&mut self, at: NodeIndex, mut crash: Crash) {
        if self.nodes[at].process.is_none() {
            return;
        }
        let forgets = crash != Crash::Kill && (crash != Crash::PowerCut || !self.profile.must_sync);
        // A restored sole voter would lead again before any peer could point out its loss.
        let is_undetectable = crash == Crash::Restore && !self.has_fixed_voters();
        if forgets && (is_undetectable || !self.may_forget(at)) {
            crash = Crash::Kill;
        }
        self.has_lost_data |= forgets && crash != Crash::Kill;
        self.trace(|_| format!("{} crashes: {crash:?}", id_of(at)));
        self.count("crashes");
        self.drop_requests(at);
        let node = &mut self.nodes[at];
        let unsaved =
            node.process().led_term.filter(|term| *term > node.disk.state.hard_state.term);
        (node.process, node.paused_until) = (None, node.paused_until.min(self.now));
        let files = &mut node.lane.files;
        match crash {
            Crash::Kill => {}
            Crash::PowerCut => {
                let torn = self.rng.between(files.synced, files.end());
                files.truncate(choose(&mut self.rng, &[files.synced, torn]));
                node.disk.state.has_amnesia |= !self.profile.must_sync;
            }
            Crash::Wipe => (node.disk, *files) = Default::default(),
            Crash::Corrupt => {
                node.disk.is_set_aside |= files.len() > 0;
                *files = LaneFiles::default();
            }
            Crash::Restore => {
                let (disk, backup) = node.backup.take().expect("a backup");
                (node.disk, *files) = (Disk { is_restored: true, ..disk }, backup);
            }
        }
        // A sole voter seals an entry before its term is durable, but sends it only afterwards.
        if let Some(term) = unsaved {
            self.invariants.forget_after(term, files.last_id().index);
        }
        for peer in 0..self.nodes.len() {
            if self.profile.has_link_hints && !self.cut[at][peer] && self.rng.percent(50) {
                self.schedule_input(2, peer, Input::NotLeading(at));
            }
        }
        let down_ms = choose(&mut self.rng, &[1, 1, 30, 200]);
        self.schedule(down_ms, Event::Start(at));
    }
}
