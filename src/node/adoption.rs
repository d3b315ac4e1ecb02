//! Others join or leave while this node runs, or hold something else: every part follows.
//!
//! ```text
//!  a later topology ─► may this node take it? ─► links to who leaves end ─► it is kept in the folder
//!       who is new is dialed ◄─ who holds what, what is owed, gossip, floors ◄────────────┘
//! ```
//!
//! Whoever hears of a later topology asks for it, so it is enough to tell it to one node.
//!
//! Invariant: a topology is in the folder before anything goes by it. Where this node holds a vnode by it that it did
//! not hold, the folder says that it is missing, until others have restored it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, error, info, warn};

use crate::anti_entropy::debts::Debts;
use crate::anti_entropy::share::Share;
use crate::base::id::VnodeId;
use crate::base::wire::Cursor;
use crate::peer::message::Message;
use crate::ring::layout::Layout;
use crate::ring::shift::Shift;
use crate::ring::topology::{Epoch, Topology};

use super::Node;
use super::cluster::adoption::{NotAdopted, addresses};
use super::cluster::handover::Word;
use super::task::batch::PeerIndex;

/// How long a node that stops waits for a topology that is just being taken over.
const LAST_MAX: Duration = Duration::from_secs(5);

/// The longest that requests wait for peers to switch to another coordinator: half the default
/// request timeout. A peer that takes longer is treated as in a network partition.
const SWITCH_WAIT_MAX: Duration = Duration::from_secs(1);

impl Node {
    /// Takes over a topology that is later than this node's. Call it on the runtime. Two calls wait for each other;
    /// requests go on meanwhile.
    ///
    /// # Errors
    /// This node does not take it, and why. Nothing was changed, but links to members that are none by it may have
    /// ended.
    pub async fn adopt(self: &Arc<Node>, topology: Topology) -> Result<(), NotAdopted> {
        let _one = self.adopting.lock().await;
        // A member keeps its place as long as it is one: what this node was told of that still holds.
        let topology = topology.reached_as(self.cluster.topology().members());
        if let Err(why) = self.cluster.check(&topology) {
            if let NotAdopted::Left = why
                && !self.cluster.agreement.has_left()
            {
                self.note_left(topology.epoch());
                self.go();
            }
            return Err(why);
        }
        let (epoch, members) = (topology.epoch(), addresses(&topology));
        if let Some(links) = self.links.running() {
            links.part(&members).await;
        }
        // It is written to disk. The runtime's other tasks go on on another thread meanwhile.
        let changed = tokio::task::block_in_place(|| self.take_over(topology));
        if let Some(links) = self.links.running() {
            links.meet(&addresses(&self.cluster.topology()));
        }
        let must_wait = match changed {
            Ok(must_wait) => must_wait,
            Err(why) => {
                warn!(epoch = epoch.0, %why, "a later topology is not taken over");
                return Err(why);
            }
        };
        if self.links.running().is_some() {
            self.mend.spawn_exchanges();
        }
        info!(
            epoch = epoch.0,
            members = members.len(),
            "this node has taken over a later topology"
        );
        let node = self.clone();
        tokio::spawn(async move {
            node.requests.outlast_requests().await;
            node.cluster.note_goes_by(epoch);
            node.cluster.looks_fenced(|peer| node.links.is_linked(peer));
            node.links.tell_status(&node.engine);
        });
        if must_wait {
            // Once fenced, no linked peer runs requests by the previous topology, and the writes
            // of the previous coordinator are here: they came before its status on the same link.
            let deadline = Instant::now() + SWITCH_WAIT_MAX;
            while self.cluster.fenced() < epoch && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        self.requests.resume();
        Ok(())
    }

    /// Routes by `topology` from now on. Pauses requests if the main ring is or becomes
    /// `together`, and returns whether its coordinator has changed. The caller resumes them.
    fn switch_routes(&self, topology: Topology) -> bool {
        let (cluster, earlier) = (&self.cluster, self.cluster.topology());
        let layout = cluster.layout();
        let is_together = layout == Layout::Together || topology.layout() == Some(Layout::Together);
        let coordinators = || -> Vec<_> {
            (0..earlier.main_vnodes()).map(|vnode| cluster.coordinator(VnodeId(vnode))).collect()
        };
        let before = is_together.then(|| {
            self.requests.pause();
            coordinators()
        });
        cluster.adopt(topology);
        cluster.log_layout(&earlier, layout);
        before.is_some_and(|before| before != coordinators())
    }

    /// Waits for what is just being taken over. From now on nothing is any more.
    pub(super) async fn end_adopting(&self) {
        if let Ok(last) = tokio::time::timeout(LAST_MAX, self.adopting.lock()).await {
            // Whoever else wants to waits for it until the process ends.
            std::mem::forget(last);
        }
    }

    /// Drops those of these vnodes that this node does not hold any more. The caller has shown that
    /// the replicas have all of them; any other vnode that it ceases to hold is handed off as hints.
    fn drop_vnodes(&self, vnodes: &[VnodeId]) {
        let me = self.cluster.routes.me();
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        for &vnode in vnodes.iter().filter(|vnode| !self.cluster.routes.holds(**vnode, me)) {
            // The memory is freed little by little.
            self.engine.store.write(vnode, batch.now, |keys| keys.drop_all());
            self.engine.note(&mut batch, vnode);
        }
        self.requests.conclude_later(batch);
    }

    /// Clients that keep what they have read are told of a key by the name that it was stored under, which may end.
    fn forget_tracked(&self) {
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        batch.notices.cleared();
        self.requests.conclude_later(batch);
    }

    /// Tells the others if nothing that an older topology has placed can be completed here any more.
    pub(super) fn look_whether_fenced(&self) {
        if self.cluster.looks_fenced(|peer| self.links.is_linked(peer)) {
            self.links.tell_status(&self.engine);
        }
    }

    /// `peer` says by which topology it goes.
    pub(super) fn hear_topologies(&self, peer: PeerIndex, word: &Word) {
        self.cluster.hear_goes_by(peer, word.goes_by);
        self.look_whether_fenced();
        let (node, fenced) = (self.cluster.routes.node(peer), word.fenced.0);
        self.mend.tell_debts_of(0..0, |debts, out| debts.on_fenced(node, fenced, out));
    }

    /// `peer` has a topology of this epoch.
    pub(super) fn hear_epoch(&self, peer: PeerIndex, epoch: Epoch) {
        if let Some(link) = self.links.outbox(peer).filter(|_| self.cluster.seeks(epoch)) {
            // Others are asked if nothing comes.
            let _ = link.send(&Message::Topology { body: &[] });
        }
    }

    /// `peer` asks for this node's topology, or tells its own.
    pub(super) fn topology_heard(self: &Arc<Node>, peer: PeerIndex, body: &[u8]) {
        if body.is_empty() {
            let mut body = Vec::new();
            self.cluster.topology().encode(&mut body);
            if let Some(link) = self.links.outbox(peer) {
                // Who misses it asks again.
                let _ = link.send(&Message::Topology { body: &body });
            }
            return;
        }
        let mut cursor = Cursor::new(body);
        match Topology::decode(&mut cursor).and_then(|topology| cursor.end().map(|()| topology)) {
            Ok(topology) => {
                let node = self.clone();
                // It waits for links to end, perhaps for the one that brought it.
                tokio::spawn(async move {
                    if let Err(why) = node.adopt(topology).await {
                        debug!(%why, "a peer's topology is not taken over");
                    }
                });
            }
            Err(why) => {
                let peer = self.cluster.routes.node(peer);
                error!(%peer, %why, "a peer told an unreadable topology");
            }
        }
    }

    /// Returns what [`Node::switch_routes`] does.
    fn take_over(&self, topology: Topology) -> Result<bool, NotAdopted> {
        // No link comes up meanwhile, and nobody notes that this node is whole.
        let _links = self.links.coming_up.lock();
        let born = self.cluster.born_vnodes(&topology);
        let new = &self.cluster.new_vnodes(&topology) - &born;
        self.engine.life.keep_topology(&topology, &new).map_err(NotAdopted::NotKept)?;
        for peer in self.cluster.leaving(&topology) {
            self.links.forget(peer);
        }
        let beside = self.cluster.held_beside();
        let before: BTreeSet<VnodeId> = self.cluster.kept_vnodes().collect();
        let held_before: BTreeSet<VnodeId> = self.cluster.held_vnodes().collect();
        let floors = self.mend.hold_floors();
        // What it has dropped must not look removed to whoever still compares itself with it.
        let given_up = self.cluster.given_up(&topology);
        given_up.iter().for_each(|&vnode| self.engine.store.lose_floor(vnode));
        // Whoever comes to a vnode must miss nothing from the first moment on.
        self.engine.vnodes().for_each(|vnode| self.engine.store.set_sole(vnode, false));
        let closes = topology.shift().is_some_and(Shift::is_closed);
        let must_wait = self.switch_routes(topology);
        if closes {
            self.forget_tracked();
        }
        self.drop_vnodes(&beside);
        self.cluster.note_sole(&self.engine);
        let (share, now) = (Share { born, ..self.cluster.share() }, self.cluster.moment());
        self.mend.tell_debts(|debts, out| debts.on_topology(share, now, out));
        self.mend.set_ground();
        let begun = self.cluster.kept_vnodes().filter(|vnode| !before.contains(vnode));
        let begun: Vec<VnodeId> = begun.collect();
        self.mend.begin_ground(&begun);
        // Also of vnodes that it holds only to receive whole transactions during a move.
        for vnode in self.cluster.held_vnodes().filter(|vnode| !held_before.contains(vnode)) {
            if self.engine.store.counts(vnode).held > 0 {
                let absorb = |debts: &mut Debts, out: &mut _| debts.on_hints_absorbed(vnode, out);
                self.mend.tell_debts_of(vnode.0..vnode.0 + 1, absorb);
            }
        }
        drop(floors);
        for peer in self.cluster.others().filter(|&peer| self.links.is_linked(peer)) {
            self.mend.begin_rounds(peer);
        }
        self.cluster.steer_own(&self.engine);
        Ok(must_wait)
    }
}
