//! Fast path for a single-node cluster.
//!
//! ```text
//!  GET a │ SET b 1 │ GET c │ …
//!  └ once: single node, nothing parked? ─► for each: lock ─► run ─► reply
//! ```
//!
//! For each request, the general path ([`crate::node::request::execute`]) determines the coordinator, the required
//! replicas, the fallback replicas, and what is waiting for the disk. On a single node with no
//! parked requests all of that is known in advance.

use crate::base::id::{Slot, VnodeId};
use crate::command::spec::fast_path::{FastPath, reply_string};
use crate::command::spec::flags::{CommandFlags, Flag};
use crate::command::spec::{CommandFn, ExecKind};
use crate::node::common::batch::Batch;
use crate::node::common::{Request, VnodeRequest};
use crate::resp::reply::Reply;
use crate::storage::store::vnode_read::VnodeRead;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::view::KeyReader;

use crate::node::request::Executor;

/// The flags that decide whether any write may run.
const WRITES: CommandFlags = CommandFlags::of(&[Flag::Write, Flag::Denyoom]);

impl Executor {
    /// Whether this is the only node, is quorum-eligible, has all values in memory and accepts
    /// writes. The batch's next requests may then take the [fast path](Self::execute_single_node).
    pub fn can_use_single_node_path(&self, batch: &Batch) -> bool {
        let routes = &self.cluster.routes;
        // No contract requires more nodes than there are.
        routes.members() == 1
            && routes.route(VnodeId(0)).coordinator == Some(routes.me())
            && !self.engine.damaged.any()
            && !self.engine.has_memory_limit()
            && self.engine.peek_write_error(WRITES, batch.now).is_none()
    }

    /// Executes a [single-key](crate::command::spec::Spec::is_single_key_nonblocking) request,
    /// whose key is its first argument, on a [single node](Self::can_use_single_node_path). Returns
    /// `false` if nothing was done and the general path must run it.
    pub fn execute_single_node(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (ExecKind::Slot(run), Some(slot)) = (request.spec.run, request.slot) else {
            return false;
        };
        let is_done = self.run_single_node(
            batch,
            request,
            self.cluster.vnode_at(request.args[1], slot),
            run,
            out,
        );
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
        run: CommandFn,
        out: &mut Reply,
    ) -> bool {
        if !self.parked.is_idle() {
            return false;
        }
        let task = VnodeRequest { request, vnode, run };
        if self.try_fast_path(batch, request, vnode, out).is_some() {
            return true;
        }
        if !request.writes() {
            return self.run_read(batch, task, out).is_ok();
        }
        if self.run_locally(batch, task, out).is_err() {
            return false;
        }
        if self.cluster.routes.members() > 1 {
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
        self.signal_changed_keys(batch, self.blocked.any().then_some(key));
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
