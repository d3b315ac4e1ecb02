//! Exchanges the [settings that delete data](kvorum_membership::member_settings) with the peers, and
//! derives the values in force.
//!
//! An absent member counts with the settings that it last sent to this process. They are not stored:
//! after a restart of the cluster they could outvote the files that an operator has just changed.
//!
//! Invariant: a node with peers deletes by no setting until it knows those of another member.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::size::format_bytes;
use kvorum_coordinator::data_limits::{DataLimits, disk_claim};
use kvorum_coordinator::reachability::Reachability;
use kvorum_diagnosis::facts::SettingDifference;
use kvorum_membership::member_settings::{
    LimitVote, MemberSettings, PolicyOverride, SettingsMessage, SizeLimit, lenient_median,
    majority_policy,
};
use kvorum_peer::message::Message;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;

use crate::cluster::Cluster;
use crate::cluster::capabilities::Capability;
use crate::common::clock;
use crate::engine::Engine;
use crate::replication::Replication;

/// Selects one of a member's limits.
type LimitOf = fn(&MemberSettings) -> SizeLimit;

/// What is known of a peer's settings.
#[derive(Clone, Copy, Debug)]
enum PeerSettings {
    Sent(MemberSettings),
    /// It runs an earlier release, and has [reported](super::reported_settings) its policy and limits.
    Reported(MemberSettings),
}

#[derive(Debug, Default)]
struct KnownSettings {
    /// What this node sends.
    message: SettingsMessage,
    peers: BTreeMap<NodeId, PeerSettings>,
}

/// The members whose settings are known, this node first.
struct Electorate {
    nodes: Vec<NodeId>,
    settings: Vec<MemberSettings>,
    policy_override: PolicyOverride,
    /// Whether they are enough to delete by: more than this node, unless no peer has data.
    can_decide: bool,
}

/// The values in force on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct SettingsInForce {
    pub(super) limits: DataLimits,
    pub(super) policy: EvictionPolicy,
    /// Whether any key may be evicted, also by the policy of a keyspace.
    pub(super) can_evict: bool,
    pub(super) own_maxdisk: u64,
}

/// The settings of all members, as far as they can delete data.
pub struct AgreedSettings {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    /// Held while a message is sent, so that none overtakes a later one.
    known: Mutex<KnownSettings>,
}

impl AgreedSettings {
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        replication: &Arc<Replication>,
    ) -> AgreedSettings {
        AgreedSettings {
            engine: engine.clone(),
            cluster: cluster.clone(),
            replication: replication.clone(),
            known: Mutex::default(),
        }
    }

    /// Changes what this node sends, and sends it if that is news.
    fn update(&self, change: impl FnOnce(&mut KnownSettings)) {
        let mut known = self.known.lock();
        let before = known.message;
        change(&mut known);
        if known.message != before {
            self.cluster.peers().for_each(|peer| self.send(peer, &known.message));
        }
    }

    fn send(&self, peer: MemberIndex, message: &SettingsMessage) {
        if let Some(link) = self.replication.outbox(peer)
            && self.replication.supports(peer, Capability::MemberSettings)
        {
            // If the link is closed, the next one starts with this message.
            let _ = link.send(&Message::MemberSettings { body: &message.to_bytes() });
        }
    }

    /// This node's own values.
    pub fn own(&self) -> MemberSettings {
        self.known.lock().message.own
    }

    /// Sets this node's values, and with them the cluster's `policy`, if there is one. The old policy
    /// must not evict to a new limit, or the new policy to an old one.
    pub(super) fn set_own(&self, own: MemberSettings, policy: Option<EvictionPolicy>) {
        let replaces = majority_policy(&self.electorate().settings);
        self.update(|KnownSettings { message, .. }| {
            message.own = own;
            if policy.is_some() {
                let version = clock::now().0.max(message.policy_override.version.saturating_add(1));
                message.policy_override = PolicyOverride { version, policy, replaces };
            }
        });
    }

    /// The policy that CONFIG GET shows: that of the last CONFIG SET on any node, or else its own.
    pub fn configured_policy(&self) -> EvictionPolicy {
        let SettingsMessage { own, policy_override } = self.known.lock().message;
        policy_override.policy.unwrap_or(own.policy)
    }

    /// Handles a new link to `peer`.
    pub(crate) fn on_link_up(&self, peer: MemberIndex) {
        self.send(peer, &self.known.lock().message);
    }

    pub(super) fn on_reported_settings(&self, node: NodeId, settings: MemberSettings) {
        let known = self.known.lock().peers.insert(node, PeerSettings::Reported(settings));
        if !matches!(known, Some(PeerSettings::Reported(old)) if old == settings) {
            self.engine.idle.record_activity();
        }
    }

    pub(crate) fn on_message(&self, peer: MemberIndex, body: &[u8]) {
        let node = self.cluster.routes.node(peer);
        match SettingsMessage::decode(body) {
            Ok(theirs) => {
                self.update(|known| {
                    known.peers.insert(node, PeerSettings::Sent(theirs.own));
                    known.message.policy_override.merge(theirs.policy_override);
                });
                self.engine.idle.record_activity();
            }
            Err(why) => error!(peer = %node, %why, "cannot decode a peer's settings"),
        }
    }

    fn electorate(&self) -> Electorate {
        let routes = &self.cluster.routes;
        let mut known = self.known.lock();
        known.peers.retain(|node, _| routes.index(*node).is_some());
        let (SettingsMessage { own, policy_override }, peers) =
            (known.message, known.peers.clone());
        drop(known);
        let is_alone = |vnode| routes.all_replicas(vnode).iter().all(|it| *it == routes.me());
        let can_decide = !peers.is_empty()
            || self.cluster.peers().next().is_none()
            || self.cluster.vnodes().all(is_alone);
        let is_down = |peer| routes.reachability(peer) == Reachability::Down;
        let of_peers = peers.iter().map(|(&node, its)| match *its {
            PeerSettings::Sent(its) if routes.index(node).is_some_and(is_down) => its.in_absence(),
            PeerSettings::Sent(its) => its,
            PeerSettings::Reported(its) => {
                MemberSettings { remove_lost_after_ms: own.remove_lost_after_ms, ..its }
            }
        });
        Electorate {
            nodes: [self.cluster.id()].into_iter().chain(peers.keys().copied()).collect(),
            settings: [own].into_iter().chain(of_peers).collect(),
            policy_override,
            can_decide,
        }
    }

    /// One limit of each member of the electorate. If all are equal, their vnodes do not matter.
    fn votes(&self, electorate: &Electorate, limit_of: LimitOf) -> Vec<LimitVote> {
        let (topology, me) = (self.cluster.topology(), self.cluster.id());
        let limits = electorate.settings.iter().map(limit_of);
        let own = limit_of(&electorate.settings[0]).bytes;
        if limits.clone().all(|limit| limit.bytes == own) {
            return limits.map(|limit| LimitVote { limit, vnodes: 1 }).collect();
        }
        // Vnodes that have moved away, and hints, still take space.
        let stores = |node, vnode| {
            topology.placement(vnode).names(node)
                || node == me && self.engine.store.counts(vnode).key_count > 0
        };
        let vnodes_of =
            |node| (0..topology.vnodes()).filter(|&it| stores(node, VnodeId(it))).count();
        let vote = |(limit, &node)| LimitVote { limit, vnodes: vnodes_of(node) };
        limits.zip(&electorate.nodes).map(vote).collect()
    }

    fn limits_in_force(&self, electorate: &Electorate) -> DataLimits {
        let votes = self.votes(electorate, |it| it.maxmemory);
        let memory = votes[0].in_force(&votes);
        let votes = self.votes(electorate, |it| it.maxdisk);
        let disk = votes[0].disk_in_force(&votes, disk_claim(memory.min(u64::MAX / 4), 0));
        DataLimits { memory, disk }
    }

    /// Derives the values in force. Call periodically.
    pub(super) fn poll_in_force(&self) -> SettingsInForce {
        let electorate = self.electorate();
        let majority = majority_policy(&electorate.settings);
        let is_complete = electorate.nodes.len() == self.cluster.routes.members();
        let mut latest = electorate.policy_override;
        if is_complete && latest.replaces != majority && latest.policy.take().is_some() {
            self.update(|known| known.message.policy_override.merge(latest));
        }
        let policy = latest.policy.unwrap_or(majority);
        SettingsInForce {
            limits: self.limits_in_force(&electorate),
            policy,
            can_evict: electorate.can_decide,
            own_maxdisk: electorate.settings[0].maxdisk.bytes,
        }
    }

    /// The time after which a lost member is removed; 0: never.
    pub(crate) fn remove_lost_after_ms(&self) -> u64 {
        let Electorate { settings, can_decide, .. } = self.electorate();
        let median = lenient_median(settings.iter().map(|it| it.remove_lost_after_ms));
        if can_decide { median } else { 0 }
    }

    /// The settings in which a member differs from the others.
    pub fn differences(&self) -> Vec<SettingDifference> {
        let (electorate, mut all) = (self.electorate(), Vec::new());
        let Electorate { nodes, settings, .. } = &electorate;
        let mut add = |index: usize, setting, own: String, usual: String| {
            all.push(SettingDifference { node: nodes[index], setting, own, usual });
        };
        let policy = majority_policy(settings);
        let after_ms = lenient_median(settings.iter().map(|it| it.remove_lost_after_ms));
        let seconds = |ms: u64| (ms / 1_000).to_string();
        for (index, its) in settings.iter().enumerate() {
            if its.policy != policy {
                add(index, "maxmemory-policy", its.policy.name().into(), policy.name().into());
            }
            if its.remove_lost_after_ms != after_ms {
                add(
                    index,
                    "remove-lost-after",
                    seconds(its.remove_lost_after_ms),
                    seconds(after_ms),
                );
            }
        }
        // A small number has probably lost its unit.
        let size = |bytes: u64| match bytes {
            0 => "0".to_owned(),
            1..1_000_000 => format!("{bytes} bytes"),
            _ => format_bytes(bytes),
        };
        let DataLimits { memory, disk } = self.limits_in_force(&electorate);
        let limits: [(_, LimitOf, _); 2] =
            [("maxmemory", |it| it.maxmemory, memory), ("maxdisk", |it| it.maxdisk, disk)];
        for (setting, limit_of, in_force) in limits {
            let votes = self.votes(&electorate, limit_of);
            for (index, vote) in votes.iter().enumerate() {
                // A limit can be in force although the median is none: it has won a tie.
                let usual = if vote.in_force(&votes) == 0 { in_force } else { vote.median(&votes) };
                if vote.differs_from(usual) {
                    add(index, setting, size(vote.limit.bytes), size(usual));
                }
            }
        }
        all
    }
}
