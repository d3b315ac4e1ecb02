//! The local executor: runs commands, transactions and scripts on one store. It leaves their
//! records in the batch and sends nothing; its caller replicates them, or holds them for a group's
//! commit.

use std::sync::Arc;

use crate::access::AccessControl;
use crate::common::batch::Batch;
use crate::common::blocked_clients::BlockedClients;
use crate::common::expired_events::ExpiredEvents;
use crate::common::unsent_txns::UnsentTxns;
use crate::common::{ColdKeys, Request, VnodeRequest};
use crate::engine::Engine;
use crate::pubsub::PubSub;
use kvorum_base::id::VnodeId;
use kvorum_base::unlikely;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::fast_path::FastPath;
use kvorum_resp::reply::Reply;
use kvorum_ring::slot::slot_of;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::store::cold_read::ReadMode;
use kvorum_storage::store::overflow::fetch::{fetch_key, has_keys_on_disk};

use super::group::GroupScope;
use super::multi_key::MultiKeyCommand;
use super::parked::ColdRequests;
use super::store_role::StoreRole;
use super::txn::request_kind::loads_on_demand;
use super::txn::script::Scripting;

/// Runs requests on the store of this node, or of one `linear` group.
pub struct LocalExecutor {
    pub(crate) access: Arc<AccessControl>,
    pub(super) engine: Arc<Engine>,
    pub(super) role: StoreRole,
    pub(super) pubsub: Arc<PubSub>,
    pub(super) request_timeout_ms: u32,
    /// Requests that wait for a disk read or for backpressure to ease.
    pub(super) parked: ColdRequests,
    /// Clients blocked on a key.
    pub(crate) blocked: Arc<BlockedClients>,
    /// Lua scripts and function libraries.
    pub scripting: Scripting,
    /// Held by a transaction that may touch any key, and to wait for one vnode while holding another.
    pub(super) exclusive_txn: Mutex<()>,
    /// Those of the node. A group has its own order, and adds none.
    pub(super) unsent_txns: Arc<UnsentTxns>,
    /// Tracks which expiries have been announced.
    pub(crate) expired_events: Arc<ExpiredEvents>,
    /// Set if the store is a group's.
    pub(crate) scope: Option<GroupScope>,
}

impl LocalExecutor {
    /// The vnode of a request whose keys are all in one slot of one ring.
    pub(super) fn single_vnode(&self, request: &Request<'_>) -> Option<VnodeId> {
        // A command spec always knows the positions of its keys.
        let mut keys = request.spec.key_positions(request.args).ok()?.into_iter();
        let first = keys.next()?;
        let known = request.slot.filter(|_| first == 1);
        let slot = known.unwrap_or_else(|| slot_of(request.args[first]));
        let vnode = self.role.locate(request.args[first], Some(slot)).vnode;
        let is_in_vnode =
            |key| slot_of(key) == slot && self.role.locate(key, Some(slot)).vnode == vnode;
        keys.all(|index| is_in_vnode(request.args[index])).then_some(vnode)
    }

    /// Reads the keys of a request that have left memory. `Err` lists those that it has to wait for.
    #[inline(always)]
    pub(super) fn fetch_keys(
        &self,
        batch: &Batch,
        task: VnodeRequest<'_, '_>,
    ) -> Result<(), ColdKeys> {
        if unlikely!(has_keys_on_disk(&self.engine.store)) {
            self.fetch_each_key(batch, task)
        } else {
            Ok(())
        }
    }

    #[inline(never)] // Common requests skip it.
    fn fetch_each_key(&self, batch: &Batch, task: VnodeRequest<'_, '_>) -> Result<(), ColdKeys> {
        let may_wait = batch.loads_under_locks || loads_on_demand(task.request);
        let mode = if may_wait { ReadMode::Blocking } else { ReadMode::CachedOnly };
        let keys = self.engine.keys_with_vnodes(task.request, task.vnode);
        let left =
            keys.filter(|&(vnode, key)| fetch_key(&self.engine.store, vnode, key, mode).is_err());
        let left: ColdKeys = left.map(|(_, key)| key.to_vec()).collect();
        if left.is_empty() { Ok(()) } else { Err(left) }
    }

    /// Returns `Err` with the request's cold keys, unless it has already waited for the disk.
    pub(super) fn require_hot(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        batch: &Batch,
    ) -> Result<(), ColdKeys> {
        let is_mget = || matches!(request.spec.fast_path, FastPath::Get);
        if batch.loads_under_locks
            || loads_on_demand(request)
            || request.is_multi_key() && !is_mget()
        {
            return Ok(());
        }
        let cold = self.engine.cold_among(self.engine.keys_with_vnodes(request, vnode), batch.now);
        // The transaction finds out itself whether they fit in memory together.
        let is_left_to_txn = cold.len() > 1 && matches!(request.spec.run, ExecKind::Atomic(_));
        if cold.is_empty() || is_left_to_txn { Ok(()) } else { Err(cold) }
    }

    /// Runs a command under the vnode's lock and leaves its records in `batch.records`. `Err` lists
    /// the cold keys that it needs; nothing was changed or written.
    pub(super) fn run_locally(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let _touch = task.request.touch_guard();
        if let Some(ran) = self.run_off_lock(batch, task, out) {
            return ran;
        }
        match task.request.spec.run {
            ExecKind::Atomic(_) => self.run_txn(batch, task.request, out),
            _ if task.request.is_multi_key() => {
                MultiKeyCommand::with(self, task.request, |command| command.run(batch, out))
            }
            _ => self.write_locked(batch, task, out),
        }
    }

    /// Runs a routed read that needs no other replica. `Err` lists the cold keys that it needs.
    #[inline]
    pub(super) fn read_locally(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        self.fetch_keys(batch, task)?;
        match task.request.is_multi_key() {
            true => MultiKeyCommand::with(self, task.request, |command| command.run(batch, out)),
            false => self.run_read(batch, task, out),
        }
    }

    /// Whether no other node gets this store's records.
    pub fn is_single_node(&self) -> bool {
        !self.role.has_peers()
    }
}
