//! What a handshake says about a node's keyspaces.
//!
//! Directories of different [forks](kvorum_membership::lineage) may have unrelated topologies, as
//! after all nodes ran empty. The later epoch prevails, and keys move to its keyspaces. But the log
//! of a `linear` keyspace cannot be merged, and equal epochs decide nothing. Such nodes do not link,
//! so both directories stay as they are until an operator decides.
//!
//! ```text
//!  digest u64 │ count u8 │ { identity u32 · has log u8 } …
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::topology::groups::{GroupId, GroupSpec};
use kvorum_ring::topology::{Epoch, Topology};

/// The keyspaces of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct KeyspaceSummary {
    digest: u64,
    /// The identity of each `linear` keyspace, and whether the node has a log of it.
    linear: BTreeMap<u32, bool>,
}

/// The same for all groups of a keyspace, and for no keyspace that was created at another time.
fn identity_of(group: &GroupSpec) -> u32 {
    HashSeed(group.id.epoch() << 1 | u64::from(group.id.is_shard())).hash_key(&group.prefix) as u32
}

impl KeyspaceSummary {
    pub(crate) fn new(topology: &Topology, has_log: impl Fn(GroupId) -> bool) -> KeyspaceSummary {
        let (mut encoded, mut linear) = (Vec::new(), BTreeMap::new());
        topology.keyspaces().encode(&mut encoded);
        for group in topology.groups() {
            *linear.entry(identity_of(&group)).or_insert(false) |= has_log(group.id);
        }
        KeyspaceSummary { digest: HashSeed(0).hash_key(&encoded), linear }
    }

    /// Whether this node has a log of that keyspace, and `other` does not know it.
    fn would_lose(&self, identity: u32, other: &KeyspaceSummary) -> bool {
        self.linear.get(&identity) == Some(&true) && !other.linear.contains_key(&identity)
    }

    /// Why this node must not link with a peer of another fork, if so.
    pub(super) fn conflict(
        &self,
        (me, topology): (NodeId, &Topology),
        (peer, epoch, theirs): (NodeId, Epoch, &KeyspaceSummary),
    ) -> Option<String> {
        let remedy = match topology.epoch().cmp(&epoch) {
            Ordering::Equal if self.digest != theirs.digest => {
                "let the side with most nodes prevail, by creating any keyspace there".to_owned()
            }
            Ordering::Greater if theirs.linear.keys().any(|&one| theirs.would_lose(one, self)) => {
                format!("give up the linear keyspace that the log of {peer} names")
            }
            Ordering::Less => {
                let mut groups = topology.groups();
                groups.retain(|group| self.would_lose(identity_of(group), theirs));
                let dirs = Vec::from_iter(groups.iter().map(|it| format!("linear/{}", it.id.0)));
                let mut prefixes =
                    Vec::from_iter(groups.iter().map(|it| it.prefix.escape_ascii().to_string()));
                prefixes.dedup();
                (!groups.is_empty()).then(|| {
                    format!(
                        "give up the linear keys under {}: stop {me}, and move {} out of its data \
                         directory",
                        prefixes.join(" and "),
                        dirs.join(", ")
                    )
                })?
            }
            _ => return None,
        };
        Some(format!(
            "{} and {} have unrelated keyspaces, because nodes ran on empty or older data \
             directories; start all nodes on their original directories; or give up the data of \
             one side, by starting its nodes empty; or {remedy}",
            me.min(peer),
            me.max(peer)
        ))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.digest);
        out.put_u8(self.linear.len() as u8);
        for (&identity, &has_log) in &self.linear {
            out.put_u32(identity);
            out.put_u8(u8::from(has_log));
        }
    }

    pub(super) fn decode(at: &mut Cursor<'_>) -> Result<KeyspaceSummary, WireError> {
        let (digest, count) = (at.u64()?, at.u8()?);
        let linear = (0..count).map(|_| Ok((at.u32()?, at.u8()? != 0)));
        Ok(KeyspaceSummary { digest, linear: linear.collect::<Result<_, WireError>>()? })
    }
}
