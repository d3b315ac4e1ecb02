//! A convoy: writes of a pipeline, one behind the other, that wait for the same replicas.
//!
//! ```text
//!  SET a 1 │ SET b 2 │ SET c 3 │ GET a
//!  └ admitted once ─► each: lock, run, frames ─► one tally, for the last frame ─► all replies
//! ```
//!
//! Where the layout is `together`, all keys have one coordinator and the same replicas, and a replica that confirms a
//! change holds all before it. Each write keeps its own dot, record and reply. If too few confirm, all are uncertain.
//!
//! Invariant: only its last record may be long, for such a one is confirmed after those behind it.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::command::row::shortcut::Shortcut;
use crate::command::row::spec::Run;
use crate::coordinator::contract::Quorum;
use crate::coordinator::routes::Recipient;
use crate::coordinator::tally::Tally;
use crate::node::links::room::LARGE;
use crate::node::task::batch::{Awaited, Batch, ReplyTo, Wait, Waiter};
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::node::task::{Request, Submitted, Task};
use crate::resp::reply::Reply;
use crate::storage::store::vnode_write::VnodeWrite;

use super::Requests;

/// Speaks for all vnodes that are together.
const ANY: VnodeId = VnodeId(0);

/// See the head of this file.
#[derive(Debug)]
pub struct Convoy {
    quorum: Quorum,
    w: u8,
    recipients: SmallVec<[Recipient; 4]>,
    /// Where its replies begin.
    mark: usize,
    /// Bytes of its records.
    size: usize,
    writes: u32,
}

impl Convoy {
    /// How many writes it has.
    pub const fn writes(&self) -> usize {
        self.writes as usize
    }
}

impl Requests {
    /// A convoy for writes like `first`, whose replies will be behind those in `out`. `None`: something stands against
    /// it, and each goes the general way.
    pub fn begin_convoy(&self, batch: &Batch, first: &Request<'_>, out: &Reply) -> Option<Convoy> {
        let (routes, admission) = (&self.cluster.routes, self.cluster.admission_for(first));
        let holders = routes.holders_of_all()?;
        let ask = admission.ask(ANY, &first.wish(), || false).ok()?;
        let is_free = routes.standing(ANY).coordinator == Some(routes.me())
            && ask.effective.w > 1
            && ask.stand_ins.is_empty()
            && !ask.must_ask(true)
            && !self.engine.damaged.any()
            && !self.engine.memory_is_bounded()
            && self.engine.refusal(first.spec.flags, batch.now).is_none()
            && !self.links.is_too_fast(first, ANY);
        is_free.then(|| Convoy {
            quorum: admission.quorum,
            w: ask.effective.w,
            recipients: routes.recipients(holders, &[]).collect(),
            mark: out.bytes.len(),
            size: 0,
            writes: 0,
        })
    }

    /// Runs one more write of a convoy. It [asks for one key](crate::command::row::spec::Spec::asks_one_key), of the
    /// main ring. `false`: nothing was done, and the convoy ends before it.
    pub fn run_in_convoy(
        &self,
        batch: &mut Batch,
        convoy: &mut Convoy,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (Run::Slot(run), Some(slot)) = (request.spec.run, request.slot) else { return false };
        let vnode = self.cluster.vnode_at(request.args[1], slot);
        let fits = convoy.size + request.size() + (out.bytes.len() - convoy.mark) < LARGE
            // Who waits for a key is served before the next write.
            && batch.ready.is_empty()
            && self.cold.is_calm()
            && !self.others_await(vnode)
            && !self.cluster.unsettled.contains(vnode)
            && self.cluster.quorum_for(request) == convoy.quorum;
        let is_run = fits
            && (self.put_in_convoy(batch, request, vnode, out)
                || self.run_here(batch, Task { request, vnode, run }, out).is_ok());
        if !is_run {
            return false;
        }
        for record in batch.records.iter() {
            for recipient in &convoy.recipients {
                batch.outgoing.to(recipient.peer).replicate(vnode, record);
            }
        }
        convoy.size += batch.records.bytes.len();
        convoy.writes += 1;
        true
    }

    /// Takes the [shortcut](Shortcut::Put) of a SET of which nobody is to be told. `false`: nothing was done.
    #[inline]
    fn put_in_convoy(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        out: &mut Reply,
    ) -> bool {
        let (Shortcut::Put, [_, key, value]) = (request.spec.shortcut, request.args) else {
            return false;
        };
        let routes = &self.cluster.routes;
        if batch.notices.is_on() || !routes.holds(vnode, routes.me()) {
            return false;
        }
        let (actor, records) = (self.engine.actor(), &mut batch.records);
        records.clear();
        let put = |keys: &mut VnodeWrite<'_>| keys.put_plain(key, value, actor, &mut records.bytes);
        if !self.engine.store.write(vnode, batch.now, put) {
            return false;
        }
        records.mark();
        out.ok();
        self.note_written(batch, vnode, key);
        true
    }

    /// Ends a convoy. Its replies stay in `out` if nothing was changed; else they come to the next places of `replies`.
    pub fn end_convoy(
        &self,
        batch: &mut Batch,
        convoy: &Convoy,
        out: &mut Reply,
        replies: &Arc<Replies>,
    ) -> Submitted {
        if convoy.size == 0 {
            return Submitted::Replied;
        }
        let first = self.cluster.routes.first_to_hold(ANY, usize::from(convoy.w - 1));
        let (waiter, mut candidates) = (Waiter::Fresh(batch.awaited.len()), 0);
        for &Recipient { place, peer, counts } in &convoy.recipients {
            let outgoing = batch.to(peer);
            outgoing.is_awaited |= first.contains(&peer);
            if counts {
                candidates |= 1 << place;
                outgoing.waits.push(Wait { nth: outgoing.reps, waiter, place });
            }
        }
        let (place, count) = (replies.reserve_many(convoy.writes), convoy.writes);
        batch.awaited.push(Awaited {
            tally: Tally::new(candidates, convoy.w - 1),
            reply_to: ReplyTo::Convoy { replies: replies.clone(), place, count },
            reply: ReplyBytes::from_slice(&out.bytes[convoy.mark..]),
            deadline: self.deadline(batch.now, convoy.size),
        });
        out.bytes.truncate(convoy.mark);
        self.serve_ready(batch);
        Submitted::Pending
    }
}
