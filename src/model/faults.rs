//! Fault injection: crashes, lost disks, network partitions, broken links, pauses and clock jumps.
//!
//! Every fault schedules its own end. Disks are lost only as far as the contract allows: a write
//! that W replicas acknowledged survives the loss of W−1 of its disks, and must then reach every
//! replica again before the next one is lost.

use super::absent_peers::ABSENCE_TIMEOUT_MS;
use super::coordinate::id_of;
use super::disk::DiskLoss;
use super::driver::LINK_TIMEOUT_MS;
use super::node::SimNode;
use super::oracle::{Facts, WriteSet, iter_writes};
use super::plan::{COUNTER, FaultProfile, Focus, KEYS};
use super::run::{Event, Simulation, Timer, WARMUP_MS, node_name};

/// How long after a power cut all live nodes must have synced with each other.
const SERVED_MS: u64 = 2_000;

/// A node whose clock is skewed by more than this coordinates only as a last resort.
const CLOCK_SKEW_LIMIT_MS: i64 = 150;

/// One fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The process is killed; what it wrote to disk survives.
    Kill {
        node: usize,
    },
    /// The process shuts down cleanly.
    Stop {
        node: usize,
    },
    /// The disk loses data while the node is down.
    Lose {
        node: usize,
        loss: DiskLoss,
    },
    /// A disk image is taken: a snapshot, or a raw copy of the files.
    Image {
        node: usize,
        snapshot: bool,
    },
    /// A network partition between the nodes in the bit set `side` and the rest.
    Partition {
        side: u32,
    },
    /// `to` receives nothing from `from`.
    OneWayCut {
        from: usize,
        to: usize,
    },
    /// The link breaks, nothing else.
    BreakLink {
        a: usize,
        b: usize,
    },
    /// The process is paused.
    Pause {
        node: usize,
    },
    ClockJump {
        node: usize,
        by: i64,
    },
    /// The WAL rejects writes for a while.
    WalFails {
        node: usize,
    },
    /// The WAL accepts writes again.
    WalRecovers {
        node: usize,
    },
    /// The process ends, and restarts only after `ms`.
    Leave {
        node: usize,
        ms: u64,
    },
    /// An operator declares that the node will never return.
    Abandon {
        node: usize,
    },
    /// The node learns that the layout is, or is no longer, `together`.
    Layout {
        node: usize,
        together: bool,
    },
    /// By now all other nodes must be eligible.
    CheckServing {
        without: usize,
    },
}

impl Simulation {
    pub(super) fn plan_faults(&mut self) {
        let plan = self.plan.clone();
        let spread =
            plan.requests as u64 * (plan.think_ms / 2 + plan.delay_ms * 3) / plan.clients as u64;
        if plan.focus == Focus::Absence {
            self.plan_absence();
            return self.plan_layout(WARMUP_MS);
        }
        if plan.focus == Focus::Disks {
            self.plan_disks();
            return self.plan_layout(WARMUP_MS + spread);
        }
        let mut when = WARMUP_MS;
        for _ in 0..plan.faults {
            if plan.fault_profile == FaultProfile::Kills {
                // One at a time: the next fault starts after the previous one has ended.
                when += 500 + self.rng.below(spread / 2 + 1);
            } else {
                when = WARMUP_MS + self.rng.below(spread + 200);
            }
            let fault = self.draw_fault();
            self.schedule_at(when, Event::Fault(fault));
        }
        if matches!(plan.fault_profile, FaultProfile::Network | FaultProfile::Everything) {
            for node in 0..plan.nodes {
                let skew = self.rng.between(0, 400) as i64 - 200;
                self.nodes[node].skew = if self.rng.percent(50) { skew } else { 0 };
                let when = self.rng.below(WARMUP_MS + spread);
                let snapshot = self.rng.percent(40);
                self.schedule_at(when, Event::Fault(Fault::Image { node, snapshot }));
            }
        }
        self.plan_layout(WARMUP_MS + spread);
    }

    /// Picks each layout in half of the runs. In runs where nodes may disagree anyway, it sometimes
    /// changes before `end`, and each node learns of that at a different time.
    fn plan_layout(&mut self, end: u64) {
        // Use a copy of the generator, so that the layout does not affect other draws.
        let mut rng = self.rng;
        let together = rng.percent(50);
        let changes =
            matches!(self.plan.fault_profile, FaultProfile::Network | FaultProfile::Everything)
                && rng.percent(30);
        let when = rng.below(end);
        for node in 0..self.plan.nodes {
            self.nodes[node].set_together(together);
            if changes {
                let learned_at = when + rng.below(100);
                self.schedule_at(
                    learned_at,
                    Event::Fault(Fault::Layout { node, together: !together }),
                );
            }
        }
    }

    /// One node is absent for long; meanwhile one or both of the others lose power.
    fn plan_absence(&mut self) {
        let (gone, timeout_ms) = (self.rng.index(3), self.plan.tuning.reconnect_timeout_ms);
        let (next, last) = ((gone + 1) % 3, (gone + 2) % 3);
        let mut left = WARMUP_MS + self.rng.between(50, 400);
        if self.rng.percent(40) {
            // It is back for a while before it leaves for long.
            let ms = timeout_ms + self.rng.between(150, 400);
            self.schedule_at(left, Event::Fault(Fault::Leave { node: gone, ms }));
            left += ms + self.rng.between(250, 500);
        }
        let ms = ABSENCE_TIMEOUT_MS * 2 + SERVED_MS + 500;
        self.schedule_at(left, Event::Fault(Fault::Leave { node: gone, ms }));
        let at_once = self.rng.percent(50);
        if at_once {
            // The third node misses what those two wrote last.
            let before = self.rng.between(5, 60);
            self.schedule_at(left - before, Event::Fault(Fault::Partition { side: 1 << last }));
        }
        // Whether the others have recorded its absence by then is random.
        let most = if at_once { 90 } else { timeout_ms + 2 * LINK_TIMEOUT_MS + 200 };
        let cut = left + self.rng.below(most);
        let torn = Fault::Lose { node: next, loss: DiskLoss::Power };
        self.schedule_at(cut, Event::Fault(torn));
        if !at_once && self.rng.percent(50) {
            let after = self.rng.below(100);
            let torn = Fault::Lose { node: last, loss: DiskLoss::Power };
            self.schedule_at(cut + after, Event::Fault(torn));
        }
        let settled = left + ABSENCE_TIMEOUT_MS + SERVED_MS;
        if self.plan.quorum.is_strict() {
            // In an `eventual` keyspace no operator is needed.
            self.schedule_at(settled, Event::Fault(Fault::Abandon { node: gone }));
        }
        self.schedule_at(settled + 200, Event::Fault(Fault::CheckServing { without: gone }));
    }

    /// Every node loses its disk, usually after the previous one has been restored. One gets an
    /// older copy instead.
    fn plan_disks(&mut self) {
        let first = self.rng.index(3);
        let mut when = WARMUP_MS + self.rng.below(200);
        let (copied, snapshot) = (self.rng.index(3), self.rng.percent(50));
        self.schedule_at(when, Event::Fault(Fault::Image { node: copied, snapshot }));
        for node in (first..first + 3).map(|node| node % 3) {
            when += self.rng.between(100, 600);
            let loss = if node == copied { DiskLoss::Image } else { DiskLoss::Wipe };
            self.schedule_at(when, Event::Fault(Fault::Lose { node, loss }));
        }
    }

    fn draw_fault(&mut self) -> Fault {
        let nodes = self.plan.nodes;
        let node = self.rng.index(nodes);
        let other = (node + 1 + self.rng.index(nodes - 1)) % nodes;
        let network = self.rng.below(6);
        let network_fault = match network {
            0..3 => Fault::Partition { side: self.draw_side() },
            3 => Fault::OneWayCut { from: node, to: other },
            4 => Fault::BreakLink { a: node, b: other },
            _ => Fault::Pause { node },
        };
        if self.plan.focus == Focus::WalFailures && self.rng.percent(40) {
            return Fault::WalFails { node };
        }
        if self.plan.focus == Focus::Watermarks && self.rng.percent(60) {
            return Fault::ClockJump { node, by: self.rng.between(0, 600) as i64 - 300 };
        }
        match self.plan.fault_profile {
            FaultProfile::NoFaults | FaultProfile::Kills => Fault::Kill { node },
            FaultProfile::Network => network_fault,
            FaultProfile::Everything
                if self.plan.focus == Focus::Losses && self.rng.percent(60) =>
            {
                let losses = [DiskLoss::Power, DiskLoss::Wipe, DiskLoss::Image];
                Fault::Lose { node, loss: losses[self.rng.index(3)] }
            }
            FaultProfile::Everything => match self.rng.below(16) {
                0..5 => network_fault,
                5 | 6 => Fault::Kill { node },
                7 => Fault::Stop { node },
                8 | 9 => Fault::ClockJump { node, by: self.rng.between(0, 600) as i64 - 300 },
                10 | 11 => Fault::Lose { node, loss: DiskLoss::Wipe },
                12 | 13 => Fault::Lose { node, loss: DiskLoss::Image },
                _ => Fault::Lose { node, loss: DiskLoss::Power },
            },
        }
    }

    /// One side of a partition. With the focus on fallback replicas it is often the side without a
    /// replica of the counter.
    fn draw_side(&mut self) -> u32 {
        let nodes = self.plan.nodes;
        if self.plan.focus == Focus::Fallbacks && self.rng.percent(60) {
            let vnode = self.placement.keys[COUNTER].1;
            return self.placement.fallbacks[vnode.index()]
                .iter()
                .fold(0, |side, node| side | 1 << node);
        }
        self.rng.between(1, (1 << nodes) - 2) as u32
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        self.trace(|_| format!("fault: {fault:?}"));
        match fault {
            Fault::Kill { node } => {
                self.end_process(node, true);
                self.plan_start(node);
            }
            Fault::Stop { node } => {
                if self.end_process(node, true) {
                    self.nodes[node].disk.end_cleanly();
                }
                self.plan_start(node);
            }
            Fault::Layout { node, together } => self.nodes[node].set_together(together),
            Fault::Lose { node, loss } => self.lose_disk(node, loss),
            Fault::Image { node, snapshot } => self.nodes[node].disk.take_image(snapshot),
            Fault::Partition { side } => {
                let nodes = self.plan.nodes;
                let mut cuts = Vec::new();
                for from in 0..nodes {
                    for to in 0..nodes {
                        if side >> from & 1 != side >> to & 1 {
                            cuts.push((from, to));
                        }
                    }
                }
                self.cut(cuts);
            }
            Fault::OneWayCut { from, to } => self.cut(vec![(from, to)]),
            Fault::BreakLink { a, b } => {
                let link = self.net.pair(a, b).link;
                self.schedule_in(0, Event::LinkLost { node: a, peer: b, link });
            }
            Fault::Pause { node } => self.pause(node),
            Fault::ClockJump { node, by } => {
                let was_skewed = self.is_clock_skewed(node);
                self.nodes[node].skew += by;
                if self.is_clock_skewed(node) != was_skewed {
                    self.announce_clock(node);
                }
            }
            Fault::WalFails { node } => {
                self.set_wal_unwritable(node, true);
                let after = self.rng.between(20, 400);
                self.schedule_in(after, Event::Fault(Fault::WalRecovers { node }));
            }
            Fault::WalRecovers { node } => {
                self.set_wal_unwritable(node, false);
                if self.rng.percent(40) {
                    // Fail again before its peers have restored everything.
                    let after = self.rng.between(5, 60);
                    self.schedule_in(after, Event::Fault(Fault::WalFails { node }));
                }
            }
            Fault::Leave { node, ms } => {
                let machine_survives = self.rng.percent(50);
                self.end_process(node, machine_survives);
                self.schedule_in(ms, Event::Start { node });
            }
            Fault::Abandon { node } => self.abandon(node),
            Fault::CheckServing { without } => self.check_served(without),
        }
    }

    /// Ends a process, and returns whether one was running.
    fn end_process(&mut self, node: usize, machine_survives: bool) -> bool {
        if !self.nodes[node].alive {
            return false;
        }
        self.nodes[node].disk.kill();
        self.die(node);
        if machine_survives {
            self.close_links(node);
        }
        true
    }

    fn plan_start(&mut self, node: usize) {
        let after = self.rng.between(5, 300);
        self.schedule_in(after, Event::Start { node });
    }

    fn lose_disk(&mut self, node: usize, loss: DiskLoss) {
        let torn = self.rng.index(self.nodes[node].disk.unsynced() + 1);
        // A node that must reveal another node's loss must not lose its own memory first. (A known
        // limit: see incarnations in docs/internals/failures.md.)
        let reminds = (0..self.plan.nodes)
            .any(|other| other != node && self.nodes[other].disk.has_undetected_loss);
        if loss == DiskLoss::Image && !self.nodes[node].disk.has_image()
            || loss != DiskLoss::Power && (reminds || !self.is_known(node, 0))
            || !self.may_lose(node, loss, torn)
        {
            return;
        }
        self.record_lost(node, loss, torn);
        self.end_process(node, loss == DiskLoss::Wipe);
        self.history.counts.losses += 1;
        // If some peer has met no later incarnation than the copy's, the copy is detected only if
        // the machine was down. (A known limit: see incarnations in docs/internals/failures.md.)
        let image = self.nodes[node].disk.image_incarnation();
        let unseen = image.is_some_and(|incarnation| !self.is_known(node, incarnation.start + 1));
        let disk = &mut self.nodes[node].disk;
        match loss {
            DiskLoss::Power => disk.power_cut(torn),
            DiskLoss::Wipe => disk.wipe(),
            DiskLoss::Image => {
                disk.restore_image();
                disk.machine_restarted |= unseen;
            }
        }
        disk.has_undetected_loss |= loss != DiskLoss::Power;
        self.plan_start(node);
    }

    /// Records the writes that replicas acknowledged and that are about to be lost.
    fn record_lost(&mut self, node: usize, loss: DiskLoss, torn: usize) {
        for key in 0..KEYS {
            if !self.is_replica(self.placement.keys[key].1, node) {
                continue;
            }
            let writes = &self.history.histories[key].writes;
            let lost = iter_writes(self.nodes[node].disk.would_lose(key, loss, torn));
            let lost = lost.filter(|&write| writes[write].promised && writes[write].on_replicas);
            self.lost[node][key] |= lost.fold(0, |set: WriteSet, write| set | 1 << write);
        }
    }

    /// Whether every other node remembers this or a later start of `node`. A peer that has never
    /// met a node cannot detect that its disk was wiped, nor can one that has lost its own disk,
    /// until it has met others. (A known limit: see incarnations in docs/internals/failures.md.)
    fn is_known(&self, node: usize, start: u32) -> bool {
        let others = self.nodes.iter().enumerate().filter(|&(other, _)| other != node);
        let met = |other: &SimNode| other.disk.incarnations.get(id_of(node)).map(|met| met.start);
        others.map(|(_, other)| other).all(|other| met(other).is_some_and(|met| met >= start))
    }

    /// Whether the contract allows the loss. If so, records it.
    fn may_lose(&mut self, node: usize, loss: DiskLoss, torn: usize) -> bool {
        let w = self.plan.quorum.w;
        let mut counted = Vec::new();
        for key in 0..KEYS {
            let lost = self.nodes[node].disk.would_lose(key, loss, torn);
            if lost == 0 {
                continue;
            }
            let replicas = self.placement.replicas[self.placement.keys[key].1.index()].iter();
            let held: Vec<Facts> = replicas.map(|&at| self.nodes[at].disk.facts(key)).collect();
            for write in iter_writes(lost) {
                let known = &mut self.history.histories[key].writes[write];
                // A replica that received only a later increment does not know what this write
                // removed.
                let everywhere = held.iter().all(|facts| facts.covers(&known.effects));
                if everywhere {
                    known.losses = 0;
                }
                if known.promised && known.losses + 1 >= w {
                    return false;
                }
                // This includes writes whose coordinators are still collecting acknowledgements.
                counted.push((key, write));
            }
        }
        for (key, write) in counted {
            self.history.histories[key].writes[write].losses += 1;
        }
        self.trace(|_| format!("{} loses its disk: {loss:?}", node_name(node)));
        true
    }

    // ---- the network --------------------------------------------------------------------------

    fn cut(&mut self, cuts: Vec<(usize, usize)>) {
        for &(from, to) in &cuts {
            self.net.direction(from, to).cut = true;
            let link = self.net.pair(from, to).link;
            let timeout_ms = LINK_TIMEOUT_MS + self.rng.below(LINK_TIMEOUT_MS);
            self.schedule_in(timeout_ms, Event::LinkTimeout { from, to, link });
        }
        let after = self.rng.between(10, 500);
        self.schedule_in(after, Event::Heal { cuts });
    }

    /// The cut directions carry frames again. Cuts may overlap; the first to end heals.
    pub(super) fn heal(&mut self, cuts: &[(usize, usize)]) {
        self.trace(|_| "the network heals".to_owned());
        for &(from, to) in cuts {
            let delay = self.delay();
            let now = self.now;
            let way = self.net.direction(from, to);
            way.cut = false;
            let held = std::mem::take(&mut way.delayed);
            way.busy_until = way.busy_until.max(now + delay);
            let when = way.busy_until;
            for _ in 0..held {
                self.schedule_at(when, Event::Deliver { from, to });
            }
        }
        for &(from, to) in cuts {
            // A closed end could not report that during the cut.
            for (at, peer) in [(from, to), (to, from)] {
                let link = self.net.pair(at, peer).link;
                if !*self.net.open(peer, at) {
                    self.schedule_in(0, Event::LinkTimeout { from: peer, to: at, link });
                }
            }
            self.schedule_connect(from, to);
        }
    }

    /// Whether a node's clock counts as skewed. In a real cluster gossip detects that.
    pub(super) fn is_clock_skewed(&self, node: usize) -> bool {
        self.nodes[node].skew.abs() > CLOCK_SKEW_LIMIT_MS
    }

    /// Every node eventually learns of a change in a clock's skew.
    fn announce_clock(&mut self, node: usize) {
        self.history.counts.skewed += u64::from(self.is_clock_skewed(node));
        if self.nodes[node].alive {
            self.update_local_state(node);
        }
        for at in (0..self.plan.nodes).filter(|&at| at != node) {
            self.set_timer(at, 20 * at as u64, Timer::PeerTick { peer: node });
        }
    }

    fn pause(&mut self, node: usize) {
        if !self.nodes[node].alive || self.nodes[node].paused {
            return;
        }
        self.nodes[node].paused = true;
        for peer in (0..self.plan.nodes).filter(|&peer| peer != node) {
            let link = self.net.pair(node, peer).link;
            let timeout_ms = LINK_TIMEOUT_MS + self.rng.below(LINK_TIMEOUT_MS);
            self.schedule_in(timeout_ms, Event::LinkTimeout { from: node, to: peer, link });
        }
        let after = self.rng.between(5, 300);
        self.schedule_in(after, Event::Resume { node });
    }
}
