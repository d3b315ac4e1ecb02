//! `KV.EXPLAIN key`: everything this node knows about where a key stands and why.

use std::sync::Arc;

use crate::base::hash::Digest;
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::Dot;
use crate::coordinator::route::Reach;
use crate::node::task::batch::{Batch, ReplyTo};
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::node::task::{Request, Submitted};
use crate::ring::database::name_of;
use crate::ring::slot::slot_of;
use crate::storage::store::warming::Tier;

use super::Requests;

/// What a node knows of one key.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The key's slot.
    pub slot: u16,
    /// Its vnode.
    pub vnode: VnodeId,
    /// The prefix of its keyspace; empty: the default one.
    pub keyspace: Vec<u8>,
    /// Who holds it, in order of preference, and what is believed of them.
    pub replicas: Vec<(NodeId, Reach)>,
    /// Who coordinates it now.
    pub coordinator: Option<NodeId>,
    /// What this node holds of it, if it holds the vnode.
    pub held: Option<Held>,
}

/// What one replica holds of a key.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The visible write, if the key is visible.
    pub dot: Option<Dot>,
    /// The history, as `D([node,n],…)`.
    pub context: String,
    /// How many concurrent values there are.
    pub siblings: usize,
    /// Where the value is.
    pub tier: &'static str,
    /// The digest of all of it, its history included.
    pub digest: Digest,
}

impl Requests {
    /// Explains a key from here.
    pub fn explain(&self, key: &[u8]) -> Explanation {
        let slot = slot_of(key);
        let vnode = self.cluster.vnode_at(key, slot);
        let replicas: Vec<NodeId> = self.cluster.order(vnode).collect();
        let holds = self.cluster.routes.holds(vnode, self.cluster.routes.me());
        let topology = self.cluster.topology();
        let keyspace = topology.keyspaces().of(name_of(key));
        Explanation {
            slot: slot.0,
            keyspace: keyspace.map_or(Vec::new(), |keyspace| keyspace.prefix.clone()),
            vnode,
            replicas: replicas.iter().map(|&node| (node, self.cluster.reach(node))).collect(),
            coordinator: self.cluster.coordinator(vnode),
            held: holds.then(|| self.held(vnode, key)),
        }
    }

    /// Asks the other replicas of a key that this node holds whether they hold the same as `held`.
    /// The reply, which begins with `head`, ends with the array of the names of those who do, this
    /// node among them; it comes to the next place of `replies`.
    pub fn confirm(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        held: &Held,
        head: &[u8],
        replies: &Arc<Replies>,
    ) -> Submitted {
        let reply_to = ReplyTo::Session { replies: replies.clone(), place: replies.reserve() };
        self.begin_survey(batch, request, held.digest, ReplyBytes::from_slice(head), reply_to);
        Submitted::Pending
    }

    fn held(&self, vnode: VnodeId, key: &[u8]) -> Held {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let tier = self.engine.store.read(vnode, batch.now, |keys| keys.tier(key));
        let looked = self.engine.run_waiting(&mut batch, |batch| {
            self.engine.store.read(vnode, batch.now, |keys| {
                let held = (keys.entry(key), keys.state_digest(key));
                let missed = keys.missing();
                if missed.is_empty() { Ok(held) } else { Err(missed) }
            })
        });
        let (entry, digest) = looked.unwrap_or_default();
        let Some(entry) = entry else {
            let tier = if tier == Tier::Cold { "disk, unreadable" } else { "none" };
            return Held { context: "D()".to_owned(), tier, digest, ..Held::default() };
        };
        Held {
            dot: entry.siblings().map(|(dot, _)| dot).max(),
            context: entry.context().to_string(),
            siblings: entry.siblings().count(),
            tier: match tier {
                _ if entry.is_tombstone() => "tombstone",
                Tier::Cold => "disk",
                _ => "memory",
            },
            digest,
        }
    }
}
