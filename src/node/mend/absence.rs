//! What this node still lacks, and who is away that may have it. [`crate::anti_entropy::recovery`]
//! decides when it counts; here links, time and operators are told to it, and what it decides is told
//! on.
//!
//! ```text
//!  link up, link lost, ticks, exchanges ─┐
//!  KV.GIVEUP n2 ─► every node in reach ──┼─► Recovery ─► counts again ─► routes, peers
//!  the log is synced while n2 is away ───┘      └──► who is waited for ─► log, INFO, KV.STATUS
//! ```
//!
//! Invariant: who is *apart* is noted only after a sync that began when there was no link to it, and
//! only where nothing was missing before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tracing::{info, warn};

use crate::anti_entropy::recovery::{Lost, PATIENCE_MS};
use crate::base::id::NodeId;
use crate::command::row::spec::Merge;
use crate::membership::lives::Lives;
use crate::node::engine::damaged::Losses;
use crate::node::task::batch::{Batch, PeerIndex, ReplyTo};
use crate::node::task::gather::{Gathering, Rule};
use crate::node::task::replies::ReplyBytes;
use crate::node::task::{DONE, Outcome, Request, refuse};
use crate::resp::reply::Reply;

use super::Mend;

/// The names of nodes, for people.
pub(super) fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

impl Mend {
    /// Vnodes of which something may be lost count in nothing until peers have restored them.
    pub(in crate::node) fn begin_recovery(&self, losses: &Losses) {
        self.tell_debts(|debts, out| debts.on_lost(|vnode| losses.of(vnode), out));
        let _rising = self.hold_floors();
        losses.damaged.iter().for_each(|&vnode| self.engine.store.lose_floor(vnode));
        let recovering = self.cluster.vnodes_recovering();
        if recovering > 0 {
            let what = match losses.lost {
                Some(Lost::Tail) => "its last writes",
                _ => "writes",
            };
            warn!("this node may have lost {what}: {recovering} vnodes are restored from peers");
        }
        self.cluster.steer_own(&self.engine);
    }

    /// A node with an empty data directory cannot tell a new cluster from one whose disks were
    /// replaced, and neither can peers that are as empty. At level `quorum` it therefore recovers
    /// like a node that lost everything, before it answers that a key does not exist.
    ///
    /// # Errors
    /// The data directory cannot be written. The node must not serve.
    pub(in crate::node) fn recover_if_new(&self) -> std::io::Result<()> {
        // A directory that is not whole, such as a joining node's, is recovered anyway.
        let is_new = self.is_unmet() && self.engine.life.is_whole();
        if !is_new || self.cluster.share().patience_ms.is_some() {
            return Ok(());
        }
        // Meeting a peer ends `is_unmet`, so the next process must learn it from the directory.
        self.engine.life.settle(false, &BTreeSet::new())?;
        self.tell_debts(|debts, out| debts.on_lost(|_| Some(Lost::Anything), out));
        self.cluster.steer_own(&self.engine);
        info!("new data directory at level quorum; serving starts after a sync with the replicas");
        Ok(())
    }

    /// Looks who is away for long.
    pub(in crate::node) fn watch_absent(self: &Arc<Mend>) {
        let now = self.cluster.moment();
        self.tell_debts_of(0..0, |debts, out| debts.on_tick(now, out));
        if self.engine.log.is_none()
            || self.engine.ignores_changes()
            || !self.engine.life.is_whole()
        {
            return;
        }
        for peer in self.cluster.others() {
            if self.links.is_gone(peer)
                && !self.engine.life.knows_apart(self.cluster.routes.node(peer))
                && !self.setting_apart.swap(true, Ordering::AcqRel)
            {
                let mend = self.clone();
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = mend.set_apart(peer) {
                        warn!(%error, "not noted that a member is away");
                    }
                    mend.setting_apart.store(false, Ordering::Release);
                });
            }
        }
    }

    /// What this node may lose from now on, `peer` does not hold alone.
    fn set_apart(&self, peer: PeerIndex) -> std::io::Result<()> {
        let Some(log) = &self.engine.log else { return Ok(()) };
        let links = self.links.links_so_far(peer);
        if !self.links.is_gone(peer) {
            return Ok(());
        }
        log.sync().map_err(std::io::Error::other)?;
        let _links = self.links.coming_up.lock();
        // One that came and went meanwhile may hold what came after the sync.
        let same = links == self.links.links_so_far(peer);
        if same && self.links.is_gone(peer) && self.engine.life.is_whole() {
            self.engine.life.note_apart(self.cluster.routes.node(peer))?;
        }
        Ok(())
    }

    /// `peer` speaks: it is here, whoever gave it up. It has met `heard`: who lived again since this
    /// node met it is not apart, whatever the folder says, for then it is an older copy.
    ///
    /// # Errors
    /// That cannot be noted. Nothing that it says must be heard.
    pub(in crate::node) fn hear_absent(&self, peer: NodeId, heard: &Lives) -> std::io::Result<()> {
        if self.engine.life.note_heard(peer)? {
            warn!(%peer, "a member that was given up is back: what it holds is merged");
        }
        let apart = self.engine.life.absences().apart;
        for gone in self.engine.life.met().outlived(heard).filter(|gone| apart.contains(gone)) {
            self.tell_debts(|debts, _| debts.on_back(gone));
            self.engine.life.note_heard(gone)?;
        }
        Ok(())
    }

    /// Runs KV.GIVEUP: every node in reach is told, and answers how many of its vnodes waited.
    pub(super) fn execute_give_up(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let gone = match self.who_may_be_given_up(request.args) {
            Ok(gone) => gone,
            Err(why) => return refuse(out, why),
        };
        let linked = self.cluster.others().filter(|&peer| self.cluster.has_link(peer));
        let peers: Vec<PeerIndex> = linked.collect();
        let rule = Rule::Merge(Merge::Sum);
        let whole = Gathering::new(rule, request.protocol, false, peers.len() + 1, reply_to());
        let whole = Arc::new(whole);
        let of = |index| ReplyTo::Part { gathering: whole.clone(), index };
        let mut part = Reply::new(request.protocol);
        let done = self.give_up_here(gone, &mut part);
        if let Outcome::Replied(status) = done {
            batch.settle(of(peers.len()), status, ReplyBytes::from_slice(&part.bytes));
        }
        for (index, &peer) in peers.iter().enumerate() {
            self.requests.ask_vnodes(batch, request, peer, &[], || of(index));
        }
        Outcome::Pending
    }

    /// The member that KV.GIVEUP names, if waiting for it may be in vain.
    fn who_may_be_given_up(&self, args: &[&[u8]]) -> Result<NodeId, String> {
        let unknown = || "ERR there is no such member".to_owned();
        let number = args.get(1).and_then(|name| std::str::from_utf8(name).ok());
        let number = number.map(|name| name.strip_prefix(['n', 'N']).unwrap_or(name));
        let gone = number.and_then(|number| number.parse().ok()).map(NodeId).ok_or_else(unknown)?;
        let peer = self.cluster.routes.index(gone).ok_or_else(unknown)?;
        if peer == self.cluster.routes.me() {
            return Err(format!("ERR {gone} is the node that was asked"));
        }
        let now = self.cluster.moment();
        let late_in_ms =
            self.cluster.unsettled.look(|debts| debts.recovery().late_in_ms(gone, now));
        let heard = self.cluster.heard_elsewhere(gone).is_some_and(|ms| ms < PATIENCE_MS);
        match late_in_ms {
            Some(0) if !heard => Ok(gone),
            Some(ms @ 1..) if !heard => Err(format!(
                "ERR {gone} may be on its way: wait for another {} s, nothing was done",
                ms.div_ceil(1_000)
            )),
            _ => Err(format!("ERR {gone} is in reach and need not be given up, nothing was done")),
        }
    }

    /// Gives up `gone`, if anything here waits for it. Replies how many vnodes did.
    fn give_up_here(&self, gone: NodeId, out: &mut Reply) -> Outcome {
        // It does not come while it is given up.
        let links = self.links.coming_up.lock();
        let lacks = self.cluster.unsettled.look(|debts| debts.recovery().awaited().contains(&gone));
        // The metadata group hears of an earlier KV.GIVEUP only at its next tick.
        let is_given_up = self.engine.life.absences().given_up.contains(&gone);
        let decides = !is_given_up && self.cluster.awaited.lock().contains(&gone);
        let waits = lacks || decides;
        // What it decides about counts as one more.
        let left = if lacks { self.cluster.vnodes_recovering() } else { 0 } + usize::from(decides);
        if waits {
            // It must be written. The runtime's other tasks go on on another thread meanwhile.
            if let Err(why) = tokio::task::block_in_place(|| self.engine.life.note_given_up(gone)) {
                return refuse(out, format!("ERR not noted, so nothing was done: {why}"));
            }
            warn!(
                "{gone} is given up by an operator: what only it holds is missing in {left} vnodes"
            );
        }
        drop(links);
        if waits {
            self.tell_debts(|debts, out| debts.on_never(gone, out));
        }
        out.integer(left as i64);
        DONE
    }

    /// A peer's part of KV.GIVEUP.
    pub(in crate::node) fn give_up_part(&self, args: &[&[u8]], out: &mut Reply) -> Outcome {
        match self.who_may_be_given_up(args) {
            Ok(gone) => self.give_up_here(gone, out),
            // Who sees it waits for it.
            Err(_) => {
                out.integer(0);
                DONE
            }
        }
    }

    /// Who was given up by an operator and has not been heard since.
    pub fn given_up(&self) -> BTreeSet<NodeId> {
        self.engine.life.absences().given_up
    }
}
