//! Fast path for the leader of a default keyspace of level `linear`: consecutive pipelined requests
//! with the same single-key command.
//!
//! ```text
//!  SET a 1 │ SET b 2 │ SET c 3
//!  └ one pass of the gate ─► each runs as on a single node ─► one held reply for all
//! ```

use std::sync::Arc;

use crate::base::id::{Slot, VnodeId};
use crate::coordinator::quorum::QuorumOverride;
use crate::node::common::Request;
use crate::node::common::batch::{Batch, ReplyTo};
use crate::node::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::node::request::Executor;
use crate::peer::message::FwdStatus;
use crate::resp::reply::Reply;

/// A request's arguments, and the slot of its key.
type SlotRequest<'r> = (&'r [&'r [u8]], Slot);

impl Executor {
    /// The executor of the default keyspace, if that is a group which this node serves without
    /// delay.
    pub(crate) fn serving_leader(&self) -> Option<Arc<Executor>> {
        self.groups.of_vnode(VnodeId(0))?.serving_executor()
    }

    /// On a group's executor, runs `requests`, which are like `first`, until the replies in `out`
    /// reach `full` bytes. Returns how many were run; the rest take the general path.
    ///
    /// Their replies arrive in `replies` once they are confirmed. The error replies among them
    /// are also appended to `errors`.
    #[expect(clippy::too_many_arguments, reason = "a run of requests and where its replies go")]
    pub(crate) fn submit_leader_run<'r>(
        &self,
        batch: &mut Batch,
        first: &Request<'r>,
        requests: &[SlotRequest<'r>],
        full: usize,
        out: &mut Reply,
        replies: &Arc<ReplyQueue>,
        errors: &mut Vec<Vec<u8>>,
    ) -> usize {
        if first.quorum_override != QuorumOverride::default() {
            return 0;
        }
        let run = |batch: &mut Batch| {
            let (start, mut marks) = (out.bytes.len(), Vec::new());
            let done = self.run_each(batch, first, requests, full, out, &mut marks);
            let line =
                |mark: usize| out.bytes[mark..].split_inclusive(|byte| *byte == b'\n').next();
            errors.extend(marks.into_iter().filter_map(line).map(<[u8]>::to_vec));
            if done > 0 {
                let (position, count) = (replies.reserve_many(done as u32), done as u32);
                let reply_to = ReplyTo::WriteGroup { replies: replies.clone(), position, count };
                batch.complete(
                    reply_to,
                    FwdStatus::Ok,
                    ReplyBytes::from_slice(&out.bytes[start..]),
                );
                out.bytes.truncate(start);
            }
            done
        };
        self.run_gated(batch, first.writes(), run).unwrap_or(0)
    }

    fn run_each<'r>(
        &self,
        batch: &mut Batch,
        first: &Request<'r>,
        requests: &[SlotRequest<'r>],
        full: usize,
        out: &mut Reply,
        errors: &mut Vec<usize>,
    ) -> usize {
        let (mut permit, mut done) = (None, 0);
        while let [(args, slot), rest @ ..] = &requests[done..]
            && out.bytes.len() < full
        {
            let request = Request { args, slot: Some(*slot), readonly: false, ..*first };
            let has_key = |other: &&SlotRequest<'r>| other.1 == *slot && other.0[1] == args[1];
            let same_key = rest.iter().take_while(has_key).map(|other| other.0);
            let mut run = 0;
            if first.spec.is_single_key_write() && same_key.clone().next().is_some() {
                run = self.submit_same_key_run(batch, &request, same_key, full, out, errors);
            }
            if run == 0 {
                let mark = out.bytes.len();
                if !self.execute_single_node(batch, &mut permit, &request, out) {
                    break;
                }
                errors.extend(Some(mark).filter(|mark| out.bytes.get(*mark) == Some(&b'-')));
                run = 1;
            }
            done += run;
        }
        done
    }
}
