//! The invariant checks: after every step on the affected replica, at every reply, and at the end
//! when the cluster is quiescent. Numbers in parentheses refer to the invariants of the design.

use crate::anti_entropy::merkle::MerkleTree;
use crate::base::hash::Digest;
use crate::base::id::VnodeId;
use crate::base::time::Dot;
use crate::coordinator::reachability::Reachability;
use crate::coordinator::tests::linearizability::{HistoryOp, RegisterOp, is_linearizable};
use crate::value::entry::Entry;

use super::frame::{ClientReply, Frame, RequestOutcome};
use super::history::{ClientOp, ClientRequest, format_dot};
use super::node::{SEED, SimNode};
use super::oracle::{WriteSet, iter_writes};
use super::plan::{FaultProfile, KEY_USAGES, KEYS, KeyUsage, VNODES};
use super::run::{Simulation, node_name};

impl Simulation {
    pub(super) fn entry(&self, at: usize, key: usize) -> Entry {
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        let held = node.store.read(*vnode, node.wall(self.now), |keys| keys.entry(name));
        held.unwrap_or_default()
    }

    pub(super) fn state_digest(&self, at: usize, key: usize) -> Digest {
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        node.store.read(*vnode, node.wall(self.now), |keys| keys.state_digest(name))
    }

    pub(super) fn check_node(&mut self, at: usize) {
        for key in 0..KEYS {
            self.check_key(at, key);
        }
    }

    /// A replica stores exactly what it has received (invariants 2, 16, 22).
    pub(super) fn check_key(&mut self, at: usize, key: usize) {
        self.ever_received[at][key] |= self.nodes[at].facts[key].seen;
        self.nodes[at].received[key] |= self.nodes[at].facts[key].seen;
        let watermark = self.nodes[at].store.watermark(self.placement.keys[key].1);
        self.collect_facts(at, key, &watermark);
        self.revive_facts(at, key);
        let problem = self.oracle_mismatch(at, key);
        self.history.expect(problem.is_none(), || {
            format!("{} and key {key}: {}", node_name(at), problem.unwrap_or_default())
        });
    }

    fn oracle_mismatch(&self, at: usize, key: usize) -> Option<String> {
        let entry = self.entry(at, key);
        let (facts, history) = (&self.nodes[at].facts[key], &self.history.histories[key]);
        let mut held: [WriteSet; 3] = [0; 3];
        for meta in entry.meta() {
            held[0] |= 1 << history.find(meta.dot)?;
        }
        for sibling in entry.named_registers().iter().flat_map(|field| field.register.siblings()) {
            let base = history.find(sibling.dot)?;
            held[1] |= 1 << base;
            for increment in &sibling.increments {
                let write = history.find(increment.dot())?;
                held[2] |= 1 << write;
                let (sum, due) = (increment.sum, history.sum(base, write));
                let due = crate::value::mutation::Amount::Int(i128::from(due));
                if sum != due {
                    return Some(format!("write {write} sums to {sum:?}, expected {due:?}"));
                }
            }
        }
        let ideal = [facts.metas_alive(), facts.values_alive(), history.increments_alive(facts)];
        if held != ideal {
            let list = |sets: [WriteSet; 3]| sets.map(|set| iter_writes(set).collect::<Vec<_>>());
            return Some(format!(
                "has metas, values, increments {:?}, expected {:?}",
                list(held),
                list(ideal)
            ));
        }
        // Every write below a GC watermark counts as known, whether or not it was received.
        let claims = |write: &usize| {
            self.uncollected(key, 1 << write) != 0
                && entry.context().contains(history.writes[*write].dot)
        };
        let false_claim =
            (0..history.writes.len()).filter(claims).find(|&write| !history.knows(facts, write));
        false_claim.map(|write| format!("claims to know write {write} but never received it"))
    }

    /// A reply is truthful: an acknowledged write is on W disks (invariants 9 and 24), and a
    /// request reported as not run had no effect (18).
    pub(super) fn check_reply(&mut self, request: usize, outcome: RequestOutcome) {
        let client_request = self.history.requests[request];
        match (outcome, client_request.write) {
            (RequestOutcome::NotRun, Some(write)) => self.history.violation(|| {
                format!(
                    "#{request} was reported as not run, but is write {write} of key {}",
                    client_request.key
                )
            }),
            (RequestOutcome::Done(_), Some(write))
                if client_request.losses == self.history.counts.losses =>
            {
                let replicas = self.placement.replicas
                    [self.placement.keys[client_request.key].1.index()]
                .clone();
                let copies = (0..self.plan.nodes)
                    .filter(|&at| self.disk_holds(at, client_request.key, write))
                    .filter(|at| !self.plan.quorum.is_strict() || replicas.contains(at))
                    .count();
                let w = usize::from(self.plan.quorum.w);
                self.history.expect(copies >= w, || {
                    format!("#{request} is acknowledged, but only {copies} of {w} disks store it")
                });
            }
            (RequestOutcome::Done(ClientReply { number: Some(number), .. }), None) => {
                self.check_not_removed(request, number);
            }
            _ => {}
        }
    }

    /// At level `quorum`, a read returns no value whose removal was acknowledged before it began.
    fn check_not_removed(&mut self, request: usize, number: i64) {
        let (requests, counts) = (&self.history.requests, &self.history.counts);
        let ClientRequest { key, began, op, .. } = requests[request];
        if !self.plan.quorum.is_strict() || counts.abandoned > 0 || !matches!(op, ClientOp::Get) {
            return;
        }
        let writes = &self.history.histories[key].writes;
        let is_read = |of: usize| matches!(requests[of].op, ClientOp::Set(set) if set == number);
        let Some(read) = writes.iter().position(|write| is_read(write.request)) else { return };
        let is_removed = writes.iter().any(|write| {
            let ended = requests[write.request].ended;
            write.effects.values_removed >> read & 1 == 1
                && matches!(ended, Some((when, RequestOutcome::Done(_))) if when < began)
        });
        self.history.expect(!is_removed, || {
            format!("#{request} reads the removed write {read} of key {key}")
        });
    }

    /// An eligible node has recovered the acknowledged writes that it lost (invariant 9; see
    /// [`crate::anti_entropy::recovery`]). Writes whose other copies are only on fallback replicas
    /// arrive with their hints. A node that has met peers but is now disconnected from all is
    /// eligible only in its own view, and may not know yet what it has lost.
    pub(super) fn check_recovered(&mut self, at: usize) {
        let node = &self.nodes[at];
        let is_alone = node.peers.iter().all(|peer| peer.link.is_none());
        if !node.reachability(at).is_quorum_eligible() || is_alone && !node.has_met_no_peer() {
            return;
        }
        let missed = std::mem::take(&mut self.nodes[at].missed);
        for (key, lost) in std::mem::take(&mut self.lost[at]).into_iter().enumerate() {
            let lost = lost | missed[key];
            let (history, facts) = (&self.history.histories[key], &self.nodes[at].facts[key]);
            // An increment is part of its author's later ones.
            let is_subsumed = |write: usize| {
                history.writes[write].effects.increments != 0 && history.knows(facts, write)
            };
            let lacks = iter_writes(self.uncollected(key, lost & !facts.seen))
                .find(|&write| !is_subsumed(write));
            // Once a node is eligible without the absent peers, what only they store is missing
            // until they return, also on nodes restored from it. The final checks cover those
            // writes.
            let lacks = lacks.filter(|_| self.history.counts.eligible_without_absent == 0);
            self.history.expect(lacks.is_none(), || {
                let lacks = lacks.unwrap_or_default();
                format!(
                    "{} is eligible without write {lacks} of key {key}, which it lost",
                    node_name(at)
                )
            });
        }
    }

    /// After a new loss, earlier exchanges are void: the node must sync with every replica again.
    pub(super) fn check_recovery_restarted(&mut self, at: usize) {
        let recovery = self.nodes[at].pending_sync.recovery();
        let replicas = |vnode: VnodeId| self.placement.replicas[vnode.index()].len();
        let spares = |vnode: &VnodeId| recovery.sources(*vnode).count() + 1 < replicas(*vnode);
        let spared = recovery.incomplete().find(spares);
        self.history.expect(spared.is_none(), || {
            format!(
                "{} lost data of {spared:?} again, but does not resync with all replicas",
                node_name(at)
            )
        });
    }

    /// A node that acknowledges a stream up to a position has all writes up to there (9).
    pub(super) fn check_acknowledged(&mut self, at: usize, peer: usize, upto: u64, but: &[u64]) {
        let known = &self.nodes[at].peers[peer];
        let sent = &self.nodes[peer].peers[at];
        let from = known.checked.max(sent.exchange_upto);
        let begun = sent.changes.partition_point(|&(number, _)| number <= from);
        let acked = sent.changes[begun..].iter().take_while(|&&(number, _)| number <= upto);
        let lacks = acked.map(|&(number, index)| (number, &sent.sent_frames[index])).find(
            |(number, frame)| {
                let Frame::Rep(record) = frame else { return false };
                if but.contains(number) {
                    return false;
                }
                let facts = &self.nodes[at].facts[record.key];
                // Some removed values may be stored again, or still: see `revive_facts`.
                let covers = record.facts.seen & !facts.seen == 0;
                self.is_replica(record.vnode, at) && !covers
            },
        );
        let lacks = lacks.map(|(number, _)| number);
        let all = but.first().map_or(upto, |first| first - 1);
        self.nodes[at].peers[peer].checked = known.checked.max(all);
        self.history.expect(lacks.is_none(), || {
            let lacks = lacks.unwrap_or_default();
            format!(
                "{} acknowledges change {lacks} of {}, and lacks it",
                node_name(at),
                node_name(peer)
            )
        });
    }

    /// Those of `writes` that some replica must remember, which excludes removed ones below a GC
    /// watermark.
    pub(super) fn uncollected(&self, key: usize, writes: WriteSet) -> WriteSet {
        let (history, vnode) = (&self.history.histories[key], self.placement.keys[key].1);
        let watermark = self.highest_watermark(vnode);
        let is_kept = |&write: &usize| {
            !watermark.covers(history.writes[write].dot)
                || history.is_still_needed(write, watermark.common())
        };
        iter_writes(writes).filter(is_kept).fold(0, |kept, write| kept | 1 << write)
    }

    /// Every replica has received a hint that a fallback replica deletes.
    pub(super) fn check_hint_delivered(&mut self, at: usize, key: usize) {
        let held = self.nodes[at].facts[key].seen;
        let lacks = |&&replica: &&usize| held & !self.ever_received[replica][key] != 0;
        let lacks = self.replicas(key).iter().find(lacks).copied();
        self.history.expect(lacks.is_none(), || {
            let lacks = node_name(lacks.unwrap_or_default());
            format!(
                "{} deletes its hint for key {key}, but {lacks} never received all of it",
                node_name(at)
            )
        });
    }

    /// At level `quorum`, a write's dot is above all that were acknowledged before it began (13).
    pub(super) fn check_dot_order(&mut self, request: usize, dot: Dot) {
        if self.history.counts.abandoned > 0 {
            return;
        }
        let ClientRequest { key, began, .. } = self.history.requests[request];
        let above = self.history.histories[key].writes.iter().find(|write| {
            let ended = self.history.requests[write.request].ended;
            let before = matches!(ended, Some((when, RequestOutcome::Done(_))) if when < began);
            before && write.dot > dot
        });
        let above = above.map(|write| format_dot(write.dot));
        self.history.expect(above.is_none(), || {
            let above = above.unwrap_or_default();
            format!("#{request} writes {} below {above}, which was acknowledged", format_dot(dot))
        });
    }

    // ---- at the end ---------------------------------------------------------------------------

    pub(super) fn check_end(&mut self) {
        self.check_quiescent();
        for (key, what) in KEY_USAGES.into_iter().enumerate() {
            self.check_converged(key);
            self.check_durable(key);
            match what {
                KeyUsage::Counter => self.check_counter(key),
                KeyUsage::Register => self.check_history(key),
                KeyUsage::Cart if self.plan.fault_profile == FaultProfile::NoFaults => {
                    self.check_history(key)
                }
                KeyUsage::Cart | KeyUsage::Mixed => {}
            }
        }
        self.check_trees();
    }

    /// Whether all nodes have connected and consider each other eligible.
    pub(super) fn is_formed(&self) -> bool {
        let found = |node: &SimNode| node.sees_all_eligible();
        self.nodes.iter().all(|node| {
            node.pending_sync.are_handshakes_done() && node.pending_sync.is_settled() && found(node)
        })
    }

    /// Every node is alive and eligible, and has no pending work.
    pub(super) fn check_quiescent(&mut self) {
        for at in 0..self.plan.nodes {
            let node = &self.nodes[at];
            let is_quiescent = node.alive
                && node.pending_sync.is_quorum_eligible()
                && node.pending_sync.is_settled()
                && node.sees_all_eligible()
                && node.operations.is_empty()
                && node.pending_writes.is_empty()
                && node.forwards.is_empty()
                && (0..VNODES).map(VnodeId).all(|vnode| {
                    self.is_replica(vnode, at) || node.store.counts(vnode).key_count == 0
                });
            if is_quiescent {
                continue;
            }
            let peer = |peer: usize| {
                let known = &node.peers[peer];
                let caught_up = known.stream.is_caught_up();
                format!("{}: caught up {caught_up} {:?}", node_name(peer), known.exchange)
            };
            let peers = (0..self.plan.nodes).filter(|&other| other != at).map(peer);
            let reaches: Vec<Reachability> =
                (0..self.plan.nodes).map(|peer| node.reachability(peer)).collect();
            let state = format!(
                "{} is not quiescent: alive {} reachability {:?} {:?} {}",
                node_name(at),
                node.alive,
                reaches,
                node.pending_sync,
                peers.collect::<Vec<_>>().join(", "),
            );
            self.history.violation(|| state);
        }
    }

    fn replicas(&self, key: usize) -> &'static [usize] {
        &self.placement.replicas[self.placement.keys[key].1.index()]
    }

    /// Whether the replicas of every key are equal.
    pub(super) fn is_converged(&self) -> bool {
        (0..KEYS).all(|key| self.are_equal(key))
    }

    fn are_equal(&self, key: usize) -> bool {
        let hash = SEED.hash_key(&self.placement.keys[key].0);
        let digests: Vec<Digest> =
            self.replicas(key).iter().map(|&at| self.entry(at, key).digest(SEED, hash)).collect();
        digests.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// The replicas of a quiescent cluster are equal (invariant 11).
    fn check_converged(&mut self, key: usize) {
        if !self.are_equal(key) {
            let held = |&at: &usize| {
                let facts = &self.nodes[at].facts[key];
                let alive = [facts.seen, facts.values_alive(), facts.metas_alive()];
                let sets = alive.map(|set| iter_writes(set).collect::<Vec<_>>());
                format!("{} has seen, live values, live metas: {sets:?}", node_name(at))
            };
            let held: Vec<String> = self.replicas(key).iter().map(held).collect();
            let held = held.join("; ");
            self.history.violation(|| format!("the replicas of key {key} do not converge: {held}"));
        }
    }

    /// Every acknowledged write is known, and what it removed is gone (invariants 9 and 10).
    fn check_durable(&mut self, key: usize) {
        let replicas = self.replicas(key);
        let seen = replicas.iter().fold(0, |all, &at| all | self.nodes[at].facts[key].seen);
        let mut problem = None;
        for (number, write) in self.history.histories[key].writes.iter().enumerate() {
            if !write.acknowledged {
                continue;
            }
            let dot = format_dot(write.dot);
            if self.uncollected(key, !seen & 1 << number) != 0 {
                problem = Some(format!("acknowledged write {number} ({dot}) of key {key} is lost"));
            }
            for &at in replicas {
                let facts = &self.nodes[at].facts[key];
                let back = write.effects.values_removed & facts.values_alive();
                if back != 0 {
                    problem = Some(format!(
                        "what acknowledged write {number} ({dot}) of key {key} removed is at {}",
                        node_name(at)
                    ));
                }
            }
        }
        self.history.expect(problem.is_none(), || problem.unwrap_or_default());
    }

    /// A counter is at least the sum of the acknowledged increments, and at most that plus the
    /// uncertain ones (16).
    fn check_counter(&mut self, key: usize) {
        let (mut least, mut most) = (0, 0);
        for client_request in
            self.history.requests.iter().filter(|client_request| client_request.key == key)
        {
            let ClientOp::Increment(amount) = client_request.op else { continue };
            match client_request.ended {
                Some((_, RequestOutcome::Done(ClientReply { changed: true, .. }))) => {
                    least += amount;
                    most += amount;
                }
                Some((_, RequestOutcome::Uncertain)) | None => most += amount,
                _ => {}
            }
        }
        let at = self.replicas(key)[0];
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        let count = node.store.read(*vnode, node.wall(self.now), |keys| {
            use crate::value::view::KeyReader;
            let view = keys.view(name)?;
            std::str::from_utf8(&view.string().ok()?).ok()?.parse::<i64>().ok()
        });
        let count = count.unwrap_or(0);
        self.history.expect((least..=most).contains(&count), || {
            format!("the counter is {count}, expected {least} to {most}")
        });
    }

    /// A key's history is linearizable in a strict keyspace, and in any keyspace without faults
    /// (13).
    fn check_history(&mut self, key: usize) {
        if !self.plan.quorum.is_strict() && self.plan.fault_profile != FaultProfile::NoFaults {
            return;
        }
        if self.history.counts.abandoned > 0 {
            // What only that node stored was missing until it returned, which the operator
            // accepted.
            return;
        }
        let history: Vec<HistoryOp> = self
            .history
            .requests
            .iter()
            .filter(|client_request| client_request.key == key)
            .filter_map(|client_request| {
                let (returned_at, outcome) = client_request.ended?;
                let set = |number: i64| RegisterOp::Set((number / 1_000) as u32);
                let op = match (client_request.op, outcome) {
                    (_, RequestOutcome::NotRun) => return None,
                    (ClientOp::Increment(_) | ClientOp::SetFor(..), _) => return None,
                    (ClientOp::Set(number), RequestOutcome::Done(_)) => set(number),
                    (
                        ClientOp::Set(number) | ClientOp::SetIfAbsent(number),
                        RequestOutcome::Uncertain,
                    ) => {
                        client_request.write?;
                        set(number)
                    }
                    (ClientOp::SetIfAbsent(number), RequestOutcome::Done(reply))
                        if reply.changed =>
                    {
                        set(number)
                    }
                    (ClientOp::Delete, RequestOutcome::Done(reply)) if !reply.changed => {
                        RegisterOp::Get(None)
                    }
                    (ClientOp::Delete, _) => {
                        client_request.write?;
                        RegisterOp::Delete
                    }
                    (ClientOp::Get, RequestOutcome::Uncertain) => return None,
                    (ClientOp::Get | ClientOp::SetIfAbsent(_), RequestOutcome::Done(reply)) => {
                        RegisterOp::Get(reply.number.map(|number| (number / 1_000) as u32))
                    }
                };
                let returned_at = matches!(outcome, RequestOutcome::Done(_)).then_some(returned_at);
                Some(HistoryOp { op, invoked_at: client_request.began, returned_at })
            })
            .collect();
        let fine = is_linearizable(&history);
        self.history
            .expect(fine, || format!("the history of key {key} is not linearizable: {history:?}"));
    }

    /// The Merkle trees equal recomputed ones, and agree across replicas (8).
    fn check_trees(&mut self) {
        for vnode in (0..VNODES).map(VnodeId) {
            let mut roots = Vec::new();
            for &at in &self.placement.replicas[vnode.index()] {
                let mut recomputed = MerkleTree::new();
                for key in (0..KEYS).filter(|&key| self.placement.keys[key].1 == vnode) {
                    let hash = SEED.hash_key(&self.placement.keys[key].0);
                    recomputed.add(hash, self.entry(at, key).digest(SEED, hash));
                }
                let same = self.nodes[at].store.tree(vnode, |tree| *tree == recomputed);
                self.history
                    .expect(same, || format!("{}'s tree of {vnode:?} is wrong", node_name(at)));
                roots.push(recomputed.root());
            }
            let same = roots.windows(2).all(|pair| pair[0] == pair[1]);
            self.history.expect(same, || format!("the roots of {vnode:?} differ"));
        }
    }
}
