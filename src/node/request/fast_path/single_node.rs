//! Fast path for a single-node cluster.
//!
//! ```text
//!  GET a │ SET b 1 │ GET c │ …
//!  └ admitted once ─► for each: lock ─► run ─► reply
//! ```
//!
//! The general path determines the coordinator and the quorum of each request. On a single node
//! they are the same for all.

use crate::base::id::{Slot, VnodeId};
use crate::command::spec::ExecKind;
use crate::command::spec::fast_path::{FastPath, reply_string};
use crate::node::common::batch::Batch;
use crate::node::common::{Request, VnodeRequest};
use crate::resp::reply::Reply;
use crate::storage::store::vnode_read::VnodeRead;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::view::KeyReader;

use crate::node::request::Executor;
use crate::node::request::admission::FastPathPermit;

impl Executor {
    /// Whether this node is the only member.
    pub fn is_single_node(&self) -> bool {
        self.cluster.routes.members() == 1
    }

    /// Admits a request, whose first argument is a key in `slot`, if this is the only node.
    pub(in crate::node::request) fn single_node_permit(
        &self,
        batch: &Batch,
        request: &Request<'_>,
        slot: Slot,
    ) -> Option<FastPathPermit> {
        if !self.is_single_node() {
            return None;
        }
        self.issue_permit(request, self.cluster.vnode_at(request.args[1], slot), batch.now)
            .filter(|permit| !permit.needs_precheck)
    }

    /// Executes a [single-key](crate::command::spec::Spec::is_single_key_nonblocking) request if
    /// this is the only node. `permit` is kept from one request to the next. Returns `false` if
    /// nothing was done and the general path must run it.
    #[inline]
    pub fn execute_single_node(
        &self,
        batch: &mut Batch,
        permit: &mut Option<FastPathPermit>,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (ExecKind::Slot(_), Some(slot)) = (request.spec.run, request.slot) else {
            return false;
        };
        let vnode = self.cluster.vnode_at(request.args[1], slot);
        if !permit.as_ref().is_some_and(|permit| self.is_covered(permit, request, vnode, batch.now))
        {
            *permit = self.single_node_permit(batch, request, slot);
        }
        let is_done = permit.is_some() && self.run_single_node(batch, request, vnode, out);
        if is_done {
            self.serve_blocked_clients(batch);
        }
        is_done
    }

    /// The same for a request, or part of one, on keys of `vnode`.
    pub(in crate::node::request) fn run_single_node(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        out: &mut Reply,
    ) -> bool {
        if !self.parked.is_idle() {
            return false;
        }
        let task = VnodeRequest { request, vnode };
        if self.try_fast_path(batch, request, vnode, out).is_some() {
            return true;
        }
        if !request.writes() {
            return self.run_read(batch, task, out).is_ok();
        }
        if self.run_locally(batch, task, out).is_err() {
            return false;
        }
        if !self.is_single_node() {
            // Another node has just joined.
            self.replicate(batch, vnode, &[], None, 1);
        }
        true
    }

    /// Writes the key-value pairs of a request by the [fast path](FastPath::Put) for as long as it
    /// applies, and returns how many. `slots` are the keys' slots.
    pub(in crate::node::request) fn put_pairs(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        slots: &[Slot],
    ) -> usize {
        let is_put = matches!(request.spec.fast_path, FastPath::Put);
        if !is_put || batch.events.is_enabled() || !self.parked.is_idle() {
            return 0;
        }
        let pairs = request.args[1..].chunks_exact(2).zip(slots);
        let put = |&(pair, &slot): &(&[&[u8]], &Slot)| {
            self.put_single_node(batch, self.cluster.vnode_at(pair[0], slot), pair[0], pair[1])
        };
        pairs.take_while(put).count()
    }

    #[inline]
    fn put_single_node(&self, batch: &mut Batch, vnode: VnodeId, key: &[u8], value: &[u8]) -> bool {
        let (actor, records) = (self.engine.actor(), &mut batch.records.bytes);
        let put = |keys: &mut VnodeWrite<'_>| {
            keys.is_only_replica() && keys.put_plain(key, value, actor, records)
        };
        let is_done = self.engine.store.write(vnode, batch.now, put);
        if is_done {
            self.record_fast_write(batch, vnode, key);
        }
        is_done
    }

    /// Records a fast-path write to `key`.
    #[inline]
    pub(in crate::node::request) fn record_fast_write(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        key: &[u8],
    ) {
        self.blocked.signal_changed_keys(batch, self.blocked.any().then_some(key));
        self.engine.require_commit(batch, vnode);
    }

    /// Tries the command's [fast path](FastPath), unless notifications are enabled. `None` if
    /// nothing was done.
    #[inline]
    fn try_fast_path(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        out: &mut Reply,
    ) -> Option<()> {
        if batch.events.is_enabled() {
            return None;
        }
        let (store, now, records) = (&self.engine.store, batch.now, &mut batch.records.bytes);
        match (request.spec.fast_path, request.args) {
            (FastPath::Get, [_, key]) => {
                let answer =
                    |keys: &VnodeRead<'_>| Some(reply_string(out, keys.plain_string(key)?));
                batch.hit_stats.record(store.read(vnode, now, answer)?);
                self.engine.require_commit(batch, vnode);
            }
            (FastPath::Put, [_, key, value]) => {
                self.put_single_node(batch, vnode, key, value).then(|| out.ok())?;
            }
            (FastPath::Increment(amount_of), [_, key, ..]) => {
                let (by, actor) = (amount_of(request.args)?, self.engine.actor());
                out.integer(store.write(vnode, now, |keys| {
                    keys.increment_single_node(key, by, actor, records)
                })?);
                self.record_fast_write(batch, vnode, key);
            }
            _ => return None,
        }
        Some(())
    }
}
