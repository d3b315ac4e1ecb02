//! Exchanges the members' [stances on an upgrade](kvorum_membership::upgrade), and applies the setting
//! `hold-upgrade`. Each node sends its stance on every new link, and after each change.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_membership::upgrade::{PeerStances, UpgradeStance};
use kvorum_peer::message::Message;
use kvorum_ring::member::Member;
use kvorum_runtime::lock::Mutex;

use super::progress::WARNING;
use crate::cluster::Cluster;
use crate::cluster::capabilities::Capability;
use crate::engine::Engine;
use crate::replication::Replication;
use crate::request::Executor;

#[derive(Debug, Default)]
struct Stances {
    is_held: bool,
    /// What this node has last sent to all peers.
    sent: Option<UpgradeStance>,
    peers: PeerStances,
}

/// What this node and its peers say to the final step of an upgrade.
pub struct UpgradeVote {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    /// Held while a message is sent, so that none overtakes a later one.
    stances: Mutex<Stances>,
}

impl UpgradeVote {
    pub(super) fn new(executor: &Executor, is_held: bool) -> UpgradeVote {
        UpgradeVote {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            stances: Mutex::new(Stances { is_held, ..Stances::default() }),
        }
    }

    /// Applies the setting.
    pub fn set_held(&self, is_held: bool) {
        self.stances.lock().is_held = is_held;
        self.update();
    }

    fn peers(&self) -> Vec<NodeId> {
        self.cluster.peers().map(|peer| self.cluster.routes.node(peer)).collect()
    }

    fn own_stance(&self, stances: &Stances) -> UpgradeStance {
        match stances.is_held {
            _ if self.engine.node_state.has_taken_final_step() => UpgradeStance::Finished,
            true => UpgradeStance::Held,
            false => UpgradeStance::Ready,
        }
    }

    /// The members that were last seen to hold the upgrade.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        let stances = self.stances.lock();
        let mut holders = stances.peers.with(&self.peers(), UpgradeStance::Held);
        holders
            .extend((self.own_stance(&stances) == UpgradeStance::Held).then(|| self.cluster.id()));
        holders
    }

    /// A warning if a change to `members` removes all holders.
    pub(super) fn warning_of_change(&self, members: &[Member]) -> Option<String> {
        let holders = self.holders();
        let does_one_stay = members.iter().any(|member| holders.contains(&member.node));
        (!holders.is_empty() && !does_one_stay).then(|| {
            format!(
                "{WARNING}the upgrade would become final, which rules out a rollback; to prevent \
                 that, first give another member `hold-upgrade yes`"
            )
        })
    }

    /// Tells the store whether the peers confirm the step, and the peers of a new stance. Call it
    /// after each change of either, and of the members.
    pub(crate) fn update(&self) {
        let mut stances = self.stances.lock();
        self.engine.node_state.set_step_confirmed(stances.peers.confirm_step(&self.peers()));
        let stance = self.own_stance(&stances);
        if stances.sent.replace(stance) != Some(stance) {
            self.cluster.peers().for_each(|peer| self.send(peer, stance));
        }
    }

    fn send(&self, peer: MemberIndex, stance: UpgradeStance) {
        if let Some(link) = self.replication.outbox(peer)
            && self.replication.supports(peer, Capability::DocumentPatches)
        {
            // If the link is closed, the next one starts with this message.
            let _ = link.send(&Message::Upgrade { stance: stance as u8 });
        }
    }

    pub(crate) fn on_link_up(&self, peer: MemberIndex) {
        let mut stances = self.stances.lock();
        stances.peers.on_link_up(self.cluster.routes.node(peer));
        self.send(peer, self.own_stance(&stances));
    }

    pub(crate) fn on_stance(&self, peer: MemberIndex, code: u8) {
        let node = self.cluster.routes.node(peer);
        self.stances.lock().peers.on_stance(node, UpgradeStance::from_code(code));
    }

    /// Whether no member holds the upgrade.
    pub(crate) fn do_all_consent(&self) -> bool {
        let stances = self.stances.lock();
        !stances.is_held && stances.peers.do_all_consent(&self.peers())
    }

    pub(crate) fn have_most_finished(&self) -> bool {
        self.stances.lock().peers.have_most_finished(&self.peers())
    }
}
