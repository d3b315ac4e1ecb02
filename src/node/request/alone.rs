//! The short way of a request at a node that is the only one.
//!
//! ```text
//!  GET a │ SET b 1 │ GET c │ …
//!  └ once: is this node alone, and does nothing wait? ─► each: lock ─► run ─► reply
//! ```
//!
//! What is general ([`super::execute`]) asks for each request who coordinates its key, how many replicas must
//! hold it, who stands in for them, and what waits for the disk. At an only node that has nothing parked all of
//! that is known beforehand.

use crate::base::id::{Slot, VnodeId};
use crate::command::row::flags::{Flag, Flags};
use crate::command::row::shortcut::{Shortcut, answer_string};
use crate::command::row::spec::{Keyed, Run};
use crate::node::task::batch::Batch;
use crate::node::task::{Request, Task};
use crate::resp::reply::Reply;
use crate::storage::store::vnode_read::VnodeRead;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::view::Views;

use super::Requests;

/// What decides whether any write may run.
const WRITES: Flags = Flags::of(&[Flag::Write, Flag::Denyoom]);

impl Requests {
    /// Whether this node is the only one, counts, and has all values in memory and nothing that waits: then
    /// it may [answer at once](Self::answer_at_once) what a batch asks next.
    pub fn is_alone(&self, batch: &Batch) -> bool {
        let routes = &self.cluster.routes;
        // No contract asks for more nodes than there are.
        routes.members() == 1
            && routes.standing(VnodeId(0)).coordinator == Some(routes.me())
            && !self.engine.damaged.any()
            && !self.engine.memory_is_bounded()
            && self.engine.refusal(WRITES, batch.now).is_none()
    }

    /// Answers a request for the key in its first argument, which
    /// [asks for no other](crate::command::row::spec::Spec::asks_one_key), of a node that
    /// [is alone](Self::is_alone). `false`: nothing was done, and it goes the general way.
    pub fn answer_at_once(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (Run::Slot(run), Some(slot)) = (request.spec.run, request.slot) else { return false };
        let is_done = self.run_at_once(
            batch,
            request,
            self.cluster.vnode_at(request.args[1], slot),
            run,
            out,
        );
        if is_done {
            self.serve_ready(batch);
        }
        is_done
    }

    /// The same of a request, or a part of one, for keys of `vnode`.
    pub(super) fn run_at_once(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        run: Keyed,
        out: &mut Reply,
    ) -> bool {
        if !self.cold.is_calm() {
            return false;
        }
        let task = Task { request, vnode, run };
        if self.cut_short(batch, request, vnode, out).is_some() {
            return true;
        }
        if !request.writes() {
            return self.run_read(batch, task, out).is_ok();
        }
        if self.run_here(batch, task, out).is_err() {
            return false;
        }
        if self.cluster.routes.members() > 1 {
            // Another node has just joined.
            self.replicate(batch, vnode, &[], None, 1);
        }
        true
    }

    /// Takes the [shortcut](Shortcut::Put) for the pairs of a request, whose keys have these slots, as far as that goes:
    /// so many were written.
    pub(super) fn put_each(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        slots: &[Slot],
    ) -> usize {
        let is_put = matches!(request.spec.shortcut, Shortcut::Put);
        if !is_put || batch.notices.is_on() || !self.cold.is_calm() {
            return 0;
        }
        let pairs = request.args[1..].chunks_exact(2).zip(slots);
        let put = |&(pair, &slot): &(&[&[u8]], &Slot)| {
            self.put_alone(batch, self.cluster.vnode_at(pair[0], slot), pair[0], pair[1])
        };
        pairs.take_while(put).count()
    }

    #[inline]
    fn put_alone(&self, batch: &mut Batch, vnode: VnodeId, key: &[u8], value: &[u8]) -> bool {
        let (actor, records) = (self.engine.actor(), &mut batch.records.bytes);
        let put = |keys: &mut VnodeWrite<'_>| {
            keys.is_sole() && keys.put_plain(key, value, actor, records)
        };
        let is_done = self.engine.store.write(vnode, batch.now, put);
        if is_done {
            self.note_written(batch, vnode, key);
        }
        is_done
    }

    /// A shortcut has changed `key`.
    #[inline]
    pub(super) fn note_written(&self, batch: &mut Batch, vnode: VnodeId, key: &[u8]) {
        self.note_changed(batch, self.waiting.any().then_some(key));
        self.engine.note(batch, vnode);
    }

    /// Takes the [shortcut](Shortcut) of a request of which nobody is to be told. `None`: nothing was done.
    #[inline]
    fn cut_short(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        out: &mut Reply,
    ) -> Option<()> {
        if batch.notices.is_on() {
            return None;
        }
        let (store, now, records) = (&self.engine.store, batch.now, &mut batch.records.bytes);
        match (request.spec.shortcut, request.args) {
            (Shortcut::Get, [_, key]) => {
                let answer =
                    |keys: &VnodeRead<'_>| Some(answer_string(out, keys.plain_string(key)?));
                batch.looked.note(store.read(vnode, now, answer)?);
                self.engine.note(batch, vnode);
            }
            (Shortcut::Put, [_, key, value]) => {
                self.put_alone(batch, vnode, key, value).then(|| out.ok())?;
            }
            (Shortcut::Count(amount_of), [_, key, ..]) => {
                let (by, actor) = (amount_of(request.args)?, self.engine.actor());
                out.integer(
                    store.write(vnode, now, |keys| keys.count_sole(key, by, actor, records))?,
                );
                self.note_written(batch, vnode, key);
            }
            _ => return None,
        }
        Some(())
    }
}
