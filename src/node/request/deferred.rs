//! Puts a request aside, and resumes it: after a wait for a coordinator, a leader, a slot's lock,
//! the disk or backpressure.

use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::{DeferredRequest, OwnedRequest, Request, RequestOutcome};
use crate::pubsub::monitor::RequestOrigin;
use kvorum_resp::reply::Reply;

use super::local::LocalExecutor;

/// Routes or runs a resumed request. `None` if nothing was done, and it must wait longer.
type Attempt<'a> = &'a mut dyn FnMut(
    &mut Batch,
    &Request<'_>,
    &mut Reply,
    TakeReplyTo<'_>,
) -> Option<RequestOutcome>;

impl DeferredRequest {
    /// Copies the batch's current request.
    pub(super) fn new(
        local: &LocalExecutor,
        batch: &Batch,
        request: &Request<'_>,
        reply_to: ReplyTo,
    ) -> DeferredRequest {
        let routing_deadline = local.routing_deadline(batch, request.size());
        DeferredRequest { request: OwnedRequest::of(request).into(), reply_to, routing_deadline }
    }

    /// Makes an attempt on behalf of its client and within its deadline, and delivers the reply.
    /// Returns the request if it must wait longer.
    pub(super) fn resume(
        self,
        local: &LocalExecutor,
        batch: &mut Batch,
        attempt: Attempt<'_>,
    ) -> Option<DeferredRequest> {
        let DeferredRequest { request, reply_to, routing_deadline } = self;
        let (mut out, origin) = (Reply::new(request.protocol), RequestOrigin::of(&reply_to));
        let mut reply_to = Some(reply_to);
        let take = &mut || reply_to.take().expect("the reply target is taken once");
        let outcome = request.with(|request| {
            batch.with_routing_deadline(routing_deadline, |batch| {
                local.run_timed(batch, origin.as_ref(), request, |batch| {
                    attempt(batch, request, &mut out, take)
                })
            })
        });
        let reply_to = reply_to?;
        let Some(RequestOutcome::Replied(status)) = outcome else {
            return Some(DeferredRequest { request, reply_to, routing_deadline });
        };
        batch.complete(reply_to, status, ReplyBytes::from(&out.bytes[..]));
        None
    }
}
