//! A row: requests of a pipeline, one behind the other, that ask the same command of the same key.
//!
//! ```text
//!  LPUSH q a │ LPUSH q b │ LPUSH q c │ SET x 1
//!  └────────── a row ─────────────┘
//! ```
//!
//! They are routed once, and run under the vnode's lock one after the other. Each is a write of its
//! own, with its dot, its record and its reply: nobody can tell a row from its requests. Those at its front
//! that are [steps](crate::value::step) are taken together.

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::command::row::docs::Group;
use crate::command::row::flags::Flag;
use crate::command::row::shortcut::Shortcut;
use crate::command::row::spec::Run;
use crate::coordinator::contract::Effective;
use crate::node::task::Request;
use crate::node::task::batch::Batch;
use crate::resp::reply::Reply;

use super::Requests;

impl Requests {
    /// Whether this node alone decides a write of `vnode`: it coordinates it, no other node is waited
    /// for, and no client waits for a key. Then nothing stands between the write and its reply.
    pub(super) fn decides_alone(&self, request: &Request<'_>, vnode: VnodeId, now: UnixMs) -> bool {
        if !request.writes() {
            return false;
        }
        let (standing, me) = (self.cluster.routes.standing(vnode), self.cluster.routes.me());
        let is_mine = standing.coordinator == Some(me) && self.cluster.routes.holds(vnode, me);
        let must_wait = request.spec.flags.has(Flag::Blocking)
            || self.must_queue(request)
            || self.others_await(vnode)
            || self.cluster.routes.moves()
            || self.waiting.any()
            || self.must_refuse(request, vnode, now)
            || self.links.is_too_fast(request, vnode);
        if !is_mine || must_wait {
            return false;
        }
        let asks_others = |ask: Effective| {
            ask.precheck() > 1 || ask.w > 1 || standing.counting < ask.write_needs()
        };
        !self
            .cluster
            .admission_for(request)
            .effective(vnode, request.asked, || self.cluster.unsettled.contains(vnode))
            .map_or(true, asks_others)
    }

    /// Runs a row of writes: `request`, and those with the arguments `others` behind it, until the
    /// replies in `out` have `full` bytes. So many were run and answered; what is left is to be run as
    /// ever. That is all of it unless this node [decides alone](Self::decides_alone).
    ///
    /// The requests differ in nothing that decides how they are run, so the first speaks for all.
    pub fn submit_row<'r>(
        &self,
        batch: &mut Batch,
        request: &Request<'r>,
        others: impl Iterator<Item = &'r [&'r [u8]]> + Clone,
        full: usize,
        out: &mut Reply,
    ) -> usize {
        let (Run::Slot(run), Some(vnode)) = (request.spec.run, self.one_vnode(request)) else {
            return 0;
        };
        if !self.decides_alone(request, vnode, batch.now) {
            return 0;
        }
        let (now, random) = (batch.now, &mut batch.random);
        batch.records.clear();
        let mut writing = self.writing(vnode, run, &mut batch.records, &mut batch.notices);
        let mut done = 0;
        let all = std::iter::once(request.args).chain(others);
        // Where most have their element; a wrong guess costs a useless fetch.
        let element = |args: &'r [&'r [u8]]| match request.spec.docs.group {
            Group::SortedSet => args[2..].last().copied(),
            _ => args.get(2).copied(),
        };
        let mut steps = SmallVec::<[_; 16]>::new();
        if let Shortcut::Step(step_of) = request.spec.shortcut {
            steps.extend(all.clone().map_while(step_of));
        }
        self.engine.store.write(vnode, now, |keys| {
            done = writing.take_steps(keys, request.args[1], &steps, full, out);
            let all = all.skip(done);
            if done > 0 && (out.bytes.len() >= full || all.clone().next().is_none()) {
                return;
            }
            keys.approach(request.args[1], all.clone().filter_map(element));
            for args in all {
                let mark = out.bytes.len();
                let missed = writing.run(keys, args, now, random.u64(..), out);
                if !missed.is_empty() {
                    break;
                }
                if out.bytes.get(mark) == Some(&b'-') {
                    self.metrics.note_error(&out.bytes[mark..]);
                }
                done += 1;
                if out.bytes.len() >= full {
                    break;
                }
            }
        });
        let changed = writing.changed;
        self.note_changed(batch, changed.iter().map(Vec::as_slice));
        self.engine.note(batch, vnode);
        self.replicate(batch, vnode, &[], None, 1);
        self.serve_ready(batch);
        done
    }
}

#[cfg(test)]
#[path = "shortcut_tests.rs"]
mod tests;
