//! `KV.EXPLAIN key`: the placement and local state of a key.

use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::{Request, Submitted};
use kvorum_base::hash::Digest;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::Dot;
use kvorum_coordinator::reachability::Reachability;
use kvorum_ring::database::name_of;
use kvorum_ring::slot::slot_of;
use kvorum_storage::store::cold_read::Tier;
use kvorum_value::document::sibling_dots;

use super::Executor;

/// What a node knows about one key.
#[derive(Clone, Debug)]
pub struct KeyExplanation {
    /// The key's slot.
    pub slot: u16,
    /// Its vnode.
    pub vnode: VnodeId,
    /// The prefix of its keyspace; empty for the default one.
    pub keyspace: Vec<u8>,
    /// Its replicas in preference order, with their reachability.
    pub replicas: Vec<(NodeId, Reachability)>,
    /// Whether its keyspace is of level `linear`.
    pub is_linear: bool,
    /// Its current coordinator, or the leader of its group.
    pub coordinator: Option<NodeId>,
    /// Its local state, if this node is a replica.
    pub local: Option<LocalKeyState>,
}

/// One replica's state of a key.
#[derive(Clone, Debug, Default)]
pub struct LocalKeyState {
    /// The visible write, if the key is visible.
    pub dot: Option<String>,
    /// The causal context, as `D([node,n],…)`.
    pub context: String,
    /// The number of concurrent values.
    pub siblings: usize,
    /// The write of each concurrent string or document, oldest first.
    pub dots: Vec<Dot>,
    /// Where the value is.
    pub tier: &'static str,
    /// The digest of the full state, including the causal context.
    pub digest: Digest,
}

impl Executor {
    /// Explains a key from this node's point of view.
    pub fn explain(&self, key: &[u8]) -> KeyExplanation {
        let slot = slot_of(key);
        let vnode = self.cluster.vnode_at(key, slot);
        let replicas: Vec<NodeId> = self.cluster.preference_list(vnode).collect();
        let is_replica = self.cluster.routes.receives_writes(vnode, self.cluster.routes.me());
        let topology = self.cluster.topology();
        let keyspace = topology.keyspaces().of(name_of(key));
        KeyExplanation {
            slot: slot.0,
            keyspace: keyspace.map_or(Vec::new(), |keyspace| keyspace.prefix.clone()),
            vnode,
            replicas: replicas
                .iter()
                .map(|&node| (node, self.cluster.reachability(node)))
                .collect(),
            is_linear: self.groups.contains(vnode),
            coordinator: self.router.locator.leader_or_coordinator(vnode),
            local: is_replica.then(|| self.local_key_state(vnode, key)),
        }
    }

    fn local_key_state(&self, vnode: VnodeId, key: &[u8]) -> LocalKeyState {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let engine = self.router.locator.engine_of(vnode);
        batch.now = self.router.locator.read_time_of(vnode, batch.now);
        let tier = engine.store.read(vnode, batch.now, |keys| keys.tier(key));
        let read = engine.run_loading_blocking(&mut batch, |batch| {
            engine.store.read(vnode, batch.now, |keys| {
                let state = (keys.entry(key), keys.state_digest(key));
                let cold = keys.missing();
                if cold.is_empty() { Ok(state) } else { Err(cold) }
            })
        });
        let (entry, digest) = read.unwrap_or_default();
        let Some(entry) = entry else {
            let tier = if tier == Tier::Cold { "disk, unreadable" } else { "none" };
            return LocalKeyState {
                context: "D()".to_owned(),
                tier,
                digest,
                ..LocalKeyState::default()
            };
        };
        LocalKeyState {
            dot: sibling_dots(&entry).into_iter().max().map(|Dot { hlc, actor }| {
                format!("{}@{}", hlc.0, actor.label(engine.store.node_of(actor)))
            }),
            context: entry.context().to_text(&|actor| engine.store.node_of(actor)),
            siblings: sibling_dots(&entry).len(),
            dots: sibling_dots(&entry),
            tier: match tier {
                _ if entry.is_tombstone() => "tombstone",
                Tier::Cold => "disk",
                _ => "memory",
            },
            digest,
        }
    }
}

impl Executor {
    /// Asks the other replicas of a local key whether their state equals `state`. The reply is
    /// `head` followed by an array of the matching nodes, including this one; it is delivered to
    /// the next position in `replies`.
    pub fn probe_replicas(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        state: &LocalKeyState,
        head: &[u8],
        replies: &Arc<ReplyQueue>,
    ) -> Submitted {
        let reply_to = ReplyTo::Session { replies: replies.clone(), position: replies.reserve() };
        self.coordinator.begin_probe(
            batch,
            request,
            state.digest,
            ReplyBytes::from(head),
            reply_to,
        );
        Submitted::Pending
    }
}
