//! The setting `hold-upgrade`: any one member keeps the cluster from taking the [final
//! step](crate::document_gate) of an upgrade, so that a rollback stays possible.
//!
//! Each node sends its stance on every new link, and after each change.
//!
//! Invariant: a node takes that step only if every peer has consented on its current link, or one
//! has taken the step already.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_peer::message::{Message, UpgradeStance};
use kvorum_runtime::lock::Mutex;

use super::cluster::Cluster;
use super::cluster::capabilities::Capability;
use super::engine::Engine;
use super::replication::Replication;

#[derive(Debug, Default)]
struct Stances {
    is_held: bool,
    /// What this node has last sent to all peers.
    sent: Option<UpgradeStance>,
    consenting: BTreeSet<NodeId>,
}

/// Whether this node and its peers hold an upgrade open.
pub struct UpgradeHold {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    /// Held while a message is sent, so that none overtakes a later one.
    stances: Mutex<Stances>,
}

impl UpgradeHold {
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        replication: &Arc<Replication>,
        is_held: bool,
    ) -> UpgradeHold {
        UpgradeHold {
            engine: engine.clone(),
            cluster: cluster.clone(),
            replication: replication.clone(),
            stances: Mutex::new(Stances { is_held, ..Stances::default() }),
        }
    }

    /// Applies the setting.
    pub fn set_held(&self, is_held: bool) {
        self.stances.lock().is_held = is_held;
        self.announce();
    }

    /// Whether this node keeps an upgrade open now.
    pub(super) fn is_holding(&self) -> bool {
        self.own_stance(&self.stances.lock()) == UpgradeStance::Held
    }

    fn own_stance(&self, stances: &Stances) -> UpgradeStance {
        match stances.is_held {
            _ if self.engine.node_state.is_upgrade_finished() => UpgradeStance::Finished,
            true => UpgradeStance::Held,
            false => UpgradeStance::Ready,
        }
    }

    /// Sends this node's stance to all peers, if it has changed.
    pub(super) fn announce(&self) {
        let mut stances = self.stances.lock();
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
            let _ = link.send(&Message::Upgrade { stance });
        }
    }

    /// Handles a new link to `peer`, which may have restarted with another setting.
    pub(super) fn on_link_up(&self, peer: MemberIndex) {
        let mut stances = self.stances.lock();
        stances.consenting.remove(&self.cluster.routes.node(peer));
        self.send(peer, self.own_stance(&stances));
    }

    pub(super) fn on_stance(&self, peer: MemberIndex, stance: UpgradeStance) {
        let (node, consenting) =
            (self.cluster.routes.node(peer), &mut self.stances.lock().consenting);
        match stance {
            UpgradeStance::Held => consenting.remove(&node),
            UpgradeStance::Ready | UpgradeStance::Finished => consenting.insert(node),
        };
    }

    /// Whether no member holds the upgrade.
    pub(super) fn do_all_consent(&self) -> bool {
        let stances = self.stances.lock();
        let consents = |peer| stances.consenting.contains(&self.cluster.routes.node(peer));
        !stances.is_held && self.cluster.peers().all(consents)
    }
}
