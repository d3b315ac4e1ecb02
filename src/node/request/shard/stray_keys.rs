//! Moves *stray keys* to their keyspace's ring. Empty nodes that took themselves for a new cluster
//! have written them to the main ring, or have given their ring to another keyspace, so that no
//! request finds them.
//!
//! Causality does not carry over between rings, so a stray key is written again, and replaces
//! nothing. It gets a prefix if its name is taken, or belongs to a group of level `linear`.
//!
//! Invariant: a stray key is deleted only after its copy was acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::common::clock;
use crate::common::scatter_gather::bulk;
use crate::request::Executor;
use crate::request::invoke::Invocation;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::hash::Digest;
use kvorum_base::id::VnodeId;
use kvorum_command::table::lookup;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::{Database, keyspace_vnode, name_of};
use kvorum_ring::slot::slot_of;
use kvorum_runtime::time::sleep;
use kvorum_runtime::warn;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::KeyReader;

use super::client::ShardClient;
use super::plan::ShardCommand;

const LOST_AND_FOUND: &[u8] = b"lost+found:";

/// How often one name gets that prefix.
const PREFIXES_MAX: usize = 8;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after the scan of a vnode, for its clients.
const SCAN_PAUSE: Duration = Duration::from_millis(10);

/// A stray key as RESTORE takes it.
struct DumpedKey {
    payload: Vec<u8>,
    expire_at_ms: u64,
    state: Digest,
}

/// The job that moves the stray keys of the vnodes that this node coordinates.
pub(crate) struct StrayKeyMover {
    client: ShardClient,
    /// The fork and resets of the [lineage](kvorum_membership::lineage) at which each vnode had no
    /// stray key. New ones come only with a change of those.
    cleared_at: BTreeMap<VnodeId, (u64, u32)>,
}

impl StrayKeyMover {
    pub(crate) fn new(node: Arc<Executor>) -> StrayKeyMover {
        StrayKeyMover { client: ShardClient::new(node, None), cleared_at: BTreeMap::new() }
    }

    pub(crate) async fn run(mut self) {
        let node = self.client.node.clone();
        loop {
            sleep(POLL_INTERVAL).await;
            let lineage = node.engine.node_state.lineage();
            let (current, mut moved) = ((lineage.fork, lineage.resets), 0);
            let has_rings = node.cluster.key_placement().uses_keyspace_rings();
            let main = node.cluster.routes.main_vnodes();
            let first = if has_rings { 0 } else { main };
            // Other rings have none unless two topologies have met, and their vnodes can be huge.
            let end = if lineage.resets > 0 { node.engine.store.vnode_count() } else { main };
            for vnode in (first..end).map(VnodeId) {
                if self.cleared_at.get(&vnode) == Some(&current)
                    || node.engine.store.counts(vnode).live == 0
                    || !self.is_in_charge(vnode)
                {
                    continue;
                }
                let strays = self.find_strays(vnode);
                self.cleared_at.extend(strays.is_empty().then_some((vnode, current)));
                for key in strays {
                    moved += usize::from(self.move_key(vnode, &key).await.is_some());
                }
                sleep(SCAN_PAUSE).await;
            }
            if moved > 0 {
                warn!(
                    keys = moved,
                    "keys were written while their keyspace was unknown; they are in it now, or \
                     have the prefix lost+found:"
                );
            }
        }
    }

    /// Whether `vnode` is in a ring that replicates it. If not, each node moves its own copy.
    fn has_coordinator(&self, vnode: VnodeId) -> bool {
        let node = &self.client.node;
        vnode.0 < node.cluster.routes.vnodes() && !node.groups.contains(vnode)
    }

    /// Whether this node decides about `vnode`, and has all of it and the cluster's keyspaces.
    fn is_in_charge(&self, vnode: VnodeId) -> bool {
        let node = &self.client.node;
        (!self.has_coordinator(vnode) || node.router.scheduler.evicts_from(vnode))
            && node.cluster.is_quorum_eligible(&node.engine)
            && node.cluster.topology().prefix_move().is_none()
            && node.cluster.unsettled.read(PendingSync::is_fully_synced)
    }

    fn find_strays(&self, vnode: VnodeId) -> Vec<Vec<u8>> {
        let (node, mut strays) = (&self.client.node, Vec::new());
        let (placement, has_coordinator) =
            (node.cluster.key_placement(), self.has_coordinator(vnode));
        node.engine.store.read(vnode, clock::now(), |keys| {
            keys.scan(0..1 << 16, |key, _| {
                let (database, name) = (Database::of(key), name_of(key));
                let is_stray = database != Database::INTERNAL
                    && (!has_coordinator
                        || keyspace_vnode(key)
                            != placement.ring_of(name).map(|ring| ring.vnode_at(slot_of(name))));
                strays.extend(is_stray.then(|| key.to_vec()));
            });
        });
        strays
    }

    /// `None` if the key stays for the next pass.
    async fn move_key(&mut self, vnode: VnodeId, key: &[u8]) -> Option<()> {
        let node = self.client.node.clone();
        let dumped = self.dump(vnode, key).filter(|_| self.is_in_charge(vnode))?;
        let expire_at = dumped.expire_at_ms.to_string();
        for prefixes in 0..=PREFIXES_MAX {
            let name = [&LOST_AND_FOUND.repeat(prefixes)[..], name_of(key)].concat();
            let target = node.cluster.key_placement().stored(Database::of(key), &name);
            if prefixes == 0 && node.groups.contains(node.cluster.vnode_of(&target)) {
                continue;
            }
            let args: [&[u8]; 5] =
                [b"RESTORE", &target, expire_at.as_bytes(), &dumped.payload, b"ABSTTL"];
            let reply = self.client.call(&ShardCommand::new(lookup(args[0])?, args)).await;
            let is_there = reply.starts_with(b"+OK") || {
                reply.starts_with(b"-BUSYKEY").then_some(())?;
                // Another node, or an earlier attempt, may have moved it.
                let dump = ShardCommand::new(lookup(b"DUMP")?, [&b"DUMP"[..], &target[..]]);
                bulk(&self.client.call(&dump).await)? == dumped.payload
            };
            if is_there {
                return self.delete(vnode, key, dumped.state).await;
            }
        }
        None
    }

    fn dump(&self, vnode: VnodeId, key: &[u8]) -> Option<DumpedKey> {
        let (node, args) = (&self.client.node, [&b"DUMP"[..], key]);
        let (spec, mut batch) = (lookup(args[0])?, node.batch());
        node.begin(&mut batch);
        let read = node.engine.run_loading_blocking(&mut batch, |batch| {
            node.engine.store.read(vnode, batch.now, |keys| {
                let mut reply = Reply::default();
                Invocation::new(spec, &args, batch.now, 0).run(keys, &mut reply);
                let expire_at_ms =
                    keys.view(key).and_then(|view| view.expire_at).map_or(0, |at| at.0);
                let (state, cold) = (keys.state_digest(key), keys.missing());
                if cold.is_empty() { Ok((reply, expire_at_ms, state)) } else { Err(cold) }
            })
        });
        let (reply, expire_at_ms, state) = read.ok()?;
        Some(DumpedKey { payload: bulk(&reply.bytes)?.to_vec(), expire_at_ms, state })
    }

    /// Deletes a key on all replicas, unless it has changed.
    async fn delete(&mut self, vnode: VnodeId, key: &[u8], state: Digest) -> Option<()> {
        let (node, mut batch) = (&self.client.node, self.client.node.batch());
        node.begin(&mut batch);
        if !self.has_coordinator(vnode) {
            let (store, actor) = (&node.engine.store, node.engine.actor());
            store
                .write(vnode, batch.now, |keys| keys.drop_handed_off(key, state, actor))
                .then_some(())?;
            node.engine.require_commit(&mut batch, vnode);
            return node.commit_batch(&mut batch).await.ok();
        }
        node.local.load_for_delete(&mut batch, vnode, &[key.to_vec()]);
        let out = &mut batch.records.bytes;
        let is_deleted = node.engine.store.write(vnode, batch.now, |keys| {
            keys.read().state_digest(key) == state
                && !keys.needs_load(key, &Mutation::Delete)
                && keys.apply(key, &Mutation::Delete, node.engine.actor(), out).is_ok()
        });
        is_deleted.then(|| batch.records.end_record())?;
        node.engine.require_commit(&mut batch, vnode);
        node.coordinator.replicate(&mut batch, vnode, &[], None, 1);
        node.commit_batch(&mut batch).await.ok()
    }
}
