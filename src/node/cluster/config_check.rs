//! Checks that this node and its peers were started with compatible settings.
//!
//! Nodes with different contracts or key placement would each serve data that the other does not
//! know. So the link between them is rejected, and both log why. That alone would leave the
//! misconfigured node serving its local data, because a read at R=1 contacts no peer. It is
//! therefore not quorum-eligible until the settings match. Numbers and seniority decide which side
//! is the misconfigured one: see [`is_eligible_by_config`].
//!
//! Invariant: a node does not become quorum-eligible for the first time while an eligible peer has
//! different settings.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_peer::inbox::LinkRejection;
use kvorum_ring::contract::Contract;
use kvorum_ring::topology::{Epoch, MEMBERS_MAX};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::{error, info};
use kvorum_storage::node_state::NodeState;

use super::Cluster;
use super::capabilities::Capability;
use super::config_fingerprint::ConfigFingerprint;
use super::handshake::HandshakeInfo;
use super::history_check::describe_foreign;
use super::keyspace_summary::KeyspaceSummary;

/// The result of a peer's latest handshake with this process.
#[derive(Clone, Debug, Default)]
enum PeerConfig {
    #[default]
    Unknown,
    /// Its settings match. An earlier release sends no fingerprint.
    Agrees(Option<ConfigFingerprint>),
    Differs(PeerMismatch),
}

/// Why this node does not link with a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PeerMismatch {
    Settings,
    /// See [`KeyspaceSummary::conflict`].
    Keyspaces,
    /// See [`super::history_check`].
    History,
    /// It runs a release before the previous one, or that one after the upgrade has ended.
    Release,
}

impl PeerMismatch {
    /// The cause, phrased to stand between "this node" and the peers.
    pub(crate) fn phrase(self) -> &'static str {
        match self {
            PeerMismatch::Settings => "was started with other settings than",
            PeerMismatch::Keyspaces => "has keyspaces that are unrelated to those of",
            PeerMismatch::History => "has a data directory that shares no history with",
            PeerMismatch::Release => "runs a release that is too new for",
        }
    }
}

/// Results of the configuration checks, and whether this node is still a member.
#[derive(Debug)]
pub(crate) struct ConfigCheck {
    /// Indexed by member index.
    peers: [Mutex<PeerConfig>; MEMBERS_MAX],
    /// The [conflicts](KeyspaceSummary::conflict) in the latest handshakes.
    keyspace_conflicts: Mutex<BTreeMap<MemberIndex, String>>,
    any_differs: AtomicBool,
    /// Whether any peer's settings have matched since this process started.
    has_matched_peer: AtomicBool,
    /// Whether the peers' settings allow this node to be quorum-eligible.
    is_compatible: AtomicBool,
    /// Whether the mismatch has been logged.
    is_mismatch_logged: AtomicBool,
    /// Whether this node was removed from the cluster.
    is_removed: AtomicBool,
    /// Peers that do not list this node as a member.
    disowned_by: [AtomicBool; MEMBERS_MAX],
    /// Notified when this process must restart itself.
    restart: Notify,
}

/// Whether a node may be quorum-eligible, given `matching` nodes with its settings (including
/// itself) and `differing` with others.
///
/// An eligible node stays so unless it is outvoted: another node's mistake must not stop it. On a
/// tie against an eligible opponent it stops only if no peer has matched it yet
/// (`has_matched_peer`), since it may have become eligible before it reached the others. A node
/// that is not eligible needs a majority and no eligible opponent.
const fn is_eligible_by_config(
    is_eligible: bool,
    has_matched_peer: bool,
    matching: usize,
    differing: usize,
    is_opponent_eligible: bool,
) -> bool {
    match is_eligible {
        true => {
            differing < matching
                || differing == matching && (has_matched_peer || !is_opponent_eligible)
        }
        false => differing < matching && !is_opponent_eligible,
    }
}

impl ConfigCheck {
    pub(crate) fn new(members: usize) -> ConfigCheck {
        ConfigCheck {
            peers: std::array::from_fn(|_| Mutex::default()),
            keyspace_conflicts: Mutex::default(),
            any_differs: AtomicBool::new(false),
            has_matched_peer: AtomicBool::new(false),
            is_compatible: AtomicBool::new(members < 2),
            is_mismatch_logged: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            disowned_by: std::array::from_fn(|_| AtomicBool::new(false)),
            restart: Notify::new(),
        }
    }

    /// Clears the state of a `peer` that is no longer a member.
    pub(super) fn forget(&self, peer: MemberIndex) {
        *self.peers[usize::from(peer)].lock() = PeerConfig::Unknown;
        self.disowned_by[usize::from(peer)].store(false, Ordering::Release);
        self.set_keyspace_conflict(peer, None);
    }

    fn set_keyspace_conflict(&self, peer: MemberIndex, conflict: Option<String>) {
        let mut conflicts = self.keyspace_conflicts.lock();
        conflicts.remove(&peer);
        conflicts.extend(conflict.map(|why| (peer, why)));
    }

    /// Whether the check allows this node to be quorum-eligible.
    pub(crate) fn is_compatible(&self) -> bool {
        self.is_compatible.load(Ordering::Acquire) && !self.is_removed()
    }

    /// Marks this node as removed, which ends its quorum eligibility. Returns whether that is new.
    pub(crate) fn mark_removed(&self) -> bool {
        !self.is_removed.swap(true, Ordering::AcqRel)
    }

    /// Whether this node was removed from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }
}

/// Which hash seed two nodes with different seeds will use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SeedOwner {
    Mine,
    Theirs,
    /// Both have data that other nodes know of.
    Neither,
}

/// A node that has never had a peer is new and adopts the cluster's seed. Each argument is a node
/// id and whether that node has ever had a peer.
fn choose_seed_owner(
    (me, has_met): (NodeId, bool),
    (peer, peer_has_met): (NodeId, bool),
) -> SeedOwner {
    match (has_met, peer_has_met) {
        (true, true) => SeedOwner::Neither,
        (true, false) => SeedOwner::Mine,
        (false, true) => SeedOwner::Theirs,
        (false, false) if me < peer => SeedOwner::Mine,
        (false, false) => SeedOwner::Theirs,
    }
}

impl Cluster {
    /// Records whether `peer` denies this node's membership. Returns whether that changed.
    pub(crate) fn set_disowned(&self, peer: MemberIndex, is_disowned: bool) -> bool {
        self.config_check.disowned_by[usize::from(peer)].swap(is_disowned, Ordering::AcqRel)
            != is_disowned
    }

    /// Whether this node may have been removed while it was down, or is not known yet: a peer
    /// denies its membership, and it has no link to one that accepts it. If the topology has never
    /// changed, that peer is wrong.
    pub(crate) fn is_possibly_removed(&self) -> bool {
        let disowns =
            |peer| self.config_check.disowned_by[usize::from(peer)].load(Ordering::Acquire);
        self.peers().any(disowns)
            && !self.peers().any(|peer| self.has_link(peer))
            && self.topology().epoch() > Epoch(1)
    }

    /// The fingerprint of this node's settings.
    pub(crate) fn config_fingerprint(&self) -> ConfigFingerprint {
        let topology = self.topology();
        ConfigFingerprint::new(
            &topology,
            self.configured_contracts(),
            &self.secrets,
            self.seed,
            fastrand::u64(..),
        )
    }

    /// Checks the settings in the handshake of `peer` against this node's. `keyspaces` is called
    /// only for a peer of another fork.
    ///
    /// # Errors
    /// They differ; the error says how.
    pub(crate) fn check_peer_config(
        &self,
        node_state: &NodeState,
        peer: MemberIndex,
        handshake: &HandshakeInfo,
        keyspaces: &dyn Fn() -> KeyspaceSummary,
    ) -> Result<(), LinkRejection> {
        let (me, node) = (self.id, self.routes.node(peer));
        let fingerprint = self.config_fingerprint();
        let config = &self.config_check.peers[usize::from(peer)];
        let refuse = |mismatch, why| {
            *config.lock() = PeerConfig::Differs(mismatch);
            self.config_check.any_differs.store(true, Ordering::Release);
            // No status will come from this peer, so startup must not wait for it.
            self.mark_contacted(peer);
            Err(LinkRejection::ConfigMismatch(why))
        };
        let (Some(theirs), false) = (&handshake.fingerprint, handshake.capabilities.is_outdated())
        else {
            let why = format!(
                "{node} runs a release before 0.3.0, which cannot link with {me}; upgrade one \
                 release at a time, or all nodes at once"
            );
            return refuse(PeerMismatch::Release, why);
        };
        if node_state.has_taken_final_step()
            && !handshake.capabilities.has(Capability::DocumentPatches)
        {
            let why = format!(
                "{node} runs 0.3.0, which cannot link with {me} since all members have run a later \
                 release; upgrade {node}"
            );
            return refuse(PeerMismatch::Release, why);
        }
        let topology = self.topology();
        let placement_differs = handshake.placement_hash != topology.placement_hash();
        let difference = if handshake.epoch != topology.epoch() {
            // One side has not applied a topology change yet. It will receive it over this link.
            fingerprint.vnode_count_mismatch(me, theirs, node)
        } else if placement_differs {
            Some(self.describe_placement_mismatch(&fingerprint, theirs, node))
        } else {
            fingerprint.contract_mismatch(me, theirs, node)
        };
        let seeds = (!theirs.has_seed(self.seed)).then(|| {
            let has_met = node_state.has_known_peers();
            choose_seed_owner((me, has_met), (node, !handshake.incarnations.is_empty()))
        });
        let other_fork = handshake.lineage.filter(|it| !it.shares_fork_with(&node_state.lineage()));
        let conflict = other_fork.and_then(|_| {
            keyspaces().conflict((me, &topology), (node, handshake.epoch, &handshake.keyspaces))
        });
        self.config_check.set_keyspace_conflict(peer, conflict.clone());
        self.histories.on_handshake(handshake.history.as_ref());
        let is_foreign = self.histories.on_claim(node, handshake.history.as_ref());
        let (mismatch, conflict) = match conflict {
            _ if is_foreign => (PeerMismatch::History, Some(describe_foreign(me, node))),
            Some(_) => (PeerMismatch::Keyspaces, conflict),
            None => (PeerMismatch::Settings, None),
        };
        let difference = conflict.or(difference).or_else(|| match seeds {
            Some(SeedOwner::Neither) => Some(format!(
                "the data of {} and of {} were begun with different secrets; one of them must \
                 restart with an empty data directory",
                me.min(node),
                me.max(node)
            )),
            _ => None,
        });
        if let Some(difference_text) = difference {
            return refuse(mismatch, difference_text);
        }
        match seeds {
            Some(SeedOwner::Theirs) => {
                return Err(self.adopt_seed(node_state, theirs, node));
            }
            Some(_) => {
                return Err(LinkRejection::ConfigMismatch(format!(
                    "{node} is new and must restart to adopt the cluster's hash seed"
                )));
            }
            None => {}
        }
        self.config_check.has_matched_peer.store(true, Ordering::Release);
        *config.lock() = PeerConfig::Agrees(handshake.fingerprint.clone());
        Ok(())
    }

    fn describe_placement_mismatch(
        &self,
        fingerprint: &ConfigFingerprint,
        theirs: &ConfigFingerprint,
        node: NodeId,
    ) -> String {
        fingerprint.placement_mismatch(self.id, theirs, node).unwrap_or_else(|| {
            let (one, other) = (self.id.min(node), self.id.max(node));
            format!(
                "{one} and {other} were started with other members, zones, weights, vnodes or N"
            )
        })
    }

    /// Adopts the cluster's hash seed on a new node whose secret is not the cluster's original one.
    /// The link is rejected until the node has restarted.
    fn adopt_seed(
        &self,
        node_state: &NodeState,
        theirs: &ConfigFingerprint,
        peer: NodeId,
    ) -> LinkRejection {
        let Some(seed) = theirs.seed(&self.secrets) else {
            return LinkRejection::Temporary(format!(
                "{peer} sent its hash seed under an unknown secret"
            ));
        };
        if let Err(why) = node_state.adopt_seed(seed) {
            return LinkRejection::Temporary(why.to_string());
        }
        info!(%peer, "restarting internally to adopt the cluster's hash seed");
        self.config_check.restart.notify_one();
        LinkRejection::Temporary(
            "this node is restarting to adopt the cluster's hash seed".to_owned(),
        )
    }

    /// Waits until this node must restart because it has joined a cluster with a different hash
    /// seed.
    pub async fn wait_for_restart_request(&self) {
        self.config_check.restart.notified().await;
    }

    /// Re-evaluates whether the peers' settings allow this node to be quorum-eligible. Returns
    /// whether that changed.
    pub(crate) fn update_config_check(&self) -> bool {
        let check = &self.config_check;
        let was_compatible = check.is_compatible.load(Ordering::Acquire);
        if was_compatible && !check.any_differs.load(Ordering::Acquire)
            || !self.unsettled.read(PendingSync::are_handshakes_done)
        {
            return false;
        }
        let (mut matching, mut differing) = (1, Vec::new());
        for peer in self.routes.all_members() {
            match *check.peers[usize::from(peer)].lock() {
                PeerConfig::Unknown => {}
                PeerConfig::Agrees(_) => matching += 1,
                PeerConfig::Differs(_) => differing.push(self.routes.node(peer)),
            }
        }
        check.any_differs.store(!differing.is_empty(), Ordering::Release);
        let has_matched_peer = check.has_matched_peer.load(Ordering::Acquire);
        let is_any_eligible = differing.iter().any(|&node| self.reports_eligible(node));
        let is_compatible = is_eligible_by_config(
            was_compatible,
            has_matched_peer,
            matching,
            differing.len(),
            is_any_eligible,
        );
        match check.is_mismatch_logged.swap(!is_compatible, Ordering::AcqRel) {
            true if is_compatible => {
                info!("settings match the peers again; this node can count toward quorums")
            }
            false if !is_compatible => {
                let peers: Vec<String> = differing.iter().map(NodeId::to_string).collect();
                let peers = peers.join(", ");
                let cause = self.peer_mismatch().phrase();
                error!("this node {cause} {peers}; it does not count toward quorums");
            }
            _ => {}
        }
        if is_compatible != was_compatible {
            check.is_compatible.store(is_compatible, Ordering::Release);
        }
        is_compatible != was_compatible
    }

    /// Peers whose settings conflict with this node's.
    pub fn differing_peers(&self) -> Vec<NodeId> {
        self.peers_matching(|config| matches!(config, PeerConfig::Differs(_)))
    }

    /// The peers whose keyspaces keep them apart, each with the cause and the remedies.
    pub(crate) fn keyspace_conflicts(&self) -> BTreeMap<NodeId, String> {
        let conflicts = self.config_check.keyspace_conflicts.lock();
        conflicts.iter().map(|(&peer, why)| (self.routes.node(peer), why.clone())).collect()
    }

    /// What separates this node from its [`differing_peers`](Self::differing_peers).
    pub(crate) fn peer_mismatch(&self) -> PeerMismatch {
        let is_found = |cause: &PeerMismatch| {
            let has_cause = |config: &_| matches!(config, PeerConfig::Differs(it) if it == cause);
            !self.peers_matching(has_cause).is_empty()
        };
        let found = [PeerMismatch::History, PeerMismatch::Keyspaces].into_iter().find(is_found);
        found.unwrap_or(PeerMismatch::Settings)
    }

    /// Whether this node accepts a second secret.
    pub fn has_secondary_secret(&self) -> bool {
        self.secrets.len() > 1
    }

    /// Peers not known to accept this node's second secret.
    pub fn peers_without_secondary_secret(&self) -> Vec<NodeId> {
        let Some(secondary) = self.secrets.get(1) else { return Vec::new() };
        self.peers_matching(|config| {
            !fingerprint_of(config).is_some_and(|fingerprint| fingerprint.accepts_secret(secondary))
        })
    }

    /// Peers that authenticate with this node's second secret, or might.
    pub fn peers_using_secondary_secret(&self) -> Vec<NodeId> {
        let Some(secondary) = self.secrets.get(1) else { return Vec::new() };
        self.peers_matching(|config| {
            fingerprint_of(config).is_none_or(|fingerprint| fingerprint.uses_secret(secondary))
        })
    }

    /// Peers not known to apply this node's second contract.
    pub fn peers_without_transition_contract(&self) -> Vec<NodeId> {
        let Some(secondary) = self.transition_contract() else { return Vec::new() };
        self.peers_matching(|config| {
            !fingerprint_of(config)
                .is_some_and(|fingerprint| fingerprint.contracts.contains(&secondary))
        })
    }

    /// Peers not known to be configured with exactly these contracts.
    pub(super) fn peers_with_other_contracts(&self, contracts: &[Contract]) -> Vec<NodeId> {
        self.peers_matching(|config| {
            fingerprint_of(config).is_none_or(|fingerprint| fingerprint.contracts[..] != *contracts)
        })
    }

    fn peers_matching(&self, predicate: impl Fn(&PeerConfig) -> bool) -> Vec<NodeId> {
        let found = self
            .peers()
            .filter(|&peer| predicate(&self.config_check.peers[usize::from(peer)].lock()));
        found.map(|peer| self.routes.node(peer)).collect()
    }
}

fn fingerprint_of(config: &PeerConfig) -> Option<&ConfigFingerprint> {
    match config {
        PeerConfig::Agrees(fingerprint) => fingerprint.as_ref(),
        PeerConfig::Unknown | PeerConfig::Differs(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misconfigured_minority_is_not_eligible() {
        let begins = |matching, differing, is_opponent_eligible| {
            is_eligible_by_config(false, false, matching, differing, is_opponent_eligible)
        };
        let continues = |matching, differing, is_opponent_eligible| {
            is_eligible_by_config(true, true, matching, differing, is_opponent_eligible)
        };
        // One of three is restarted with settings that differ from the two running nodes.
        assert!(!begins(1, 2, true) && continues(2, 1, false));
        // The same while the third is down, and in a cluster of two.
        assert!(!begins(1, 1, true) && continues(1, 1, false));
        // It became eligible before it reached the other node, which was already running.
        assert!(!is_eligible_by_config(true, false, 1, 1, true) && continues(1, 1, true));
        // All start at once, one of them misconfigured.
        assert!(!begins(1, 2, false) && begins(2, 1, false));
        // It started first, alone; then one peer arrives, and then the other.
        assert!(
            is_eligible_by_config(true, false, 1, 1, false)
                && !is_eligible_by_config(true, false, 1, 2, false)
        );
        // The first step of a contract change is unfinished: one node has only the new contract,
        // most have both.
        assert!(!begins(4, 1, true) && continues(4, 1, false));
        assert!(begins(1, 0, false), "a single node is eligible");
    }

    #[test]
    fn new_node_adopts_cluster_seed() {
        let (one, two) = (NodeId(1), NodeId(2));
        for (one_met, two_met, one_says, two_says) in [
            (true, false, SeedOwner::Mine, SeedOwner::Theirs),
            (false, true, SeedOwner::Theirs, SeedOwner::Mine),
            (false, false, SeedOwner::Mine, SeedOwner::Theirs),
            (true, true, SeedOwner::Neither, SeedOwner::Neither),
        ] {
            assert_eq!(choose_seed_owner((one, one_met), (two, two_met)), one_says);
            assert_eq!(choose_seed_owner((two, two_met), (one, one_met)), two_says);
        }
    }
}
