//! Blocking commands with keys in several shards.
//!
//! ```text
//!  attempt ─► nothing ─► a wake-up waits at each key ─► one is answered ─► attempt …
//! ```
//!
//! Invariant: only an attempt takes an element, and only one is in flight, so none is ever put
//! back. A wake-up that is not answered keeps its place in its key's queue.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use crate::common::reply_queue::ReplyQueue;
use crate::common::scatter_gather::bulk;
use kvorum_command::args::blocking::{awaited_keys, awaited_kind, is_null_reply};
use kvorum_command::spec::stream_layout::StreamReadLayout;
use kvorum_command::stream::read::relative_ids;
use kvorum_command::txn::specs;
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_runtime::time::sleep;
use kvorum_value::view::ValueKind;

use super::ShardMethod;
use super::client::{ErrorLine, RETRY_PAUSE, ShardClient};
use super::plan::ShardCommand;

/// For each key that `command` waits on, a request that blocks until an attempt is worthwhile.
fn wake_ups(command: &ShardCommand) -> Vec<ShardCommand> {
    let (spec, args) = (command.spec, command.args());
    if let Some(StreamReadLayout { keys, .. }) =
        StreamReadLayout::of(&args).filter(|_| spec.is_stream_read())
    {
        let of_key = |at: usize| {
            let id = args[at + keys.len()];
            ShardCommand::named(spec, &[b"COUNT", b"1", b"BLOCK", b"0", b"STREAMS", args[at], id])
        };
        return keys.clone().map(of_key).collect();
    }
    let wake_up =
        if awaited_kind(spec) == ValueKind::Zset { &specs::AWAIT_ZSET } else { &specs::AWAIT_LIST };
    awaited_keys(spec, &args).into_iter().map(|key| ShardCommand::named(wake_up, &[key])).collect()
}

/// Waits until one of the queues may have its reply.
async fn any_ready(queues: &[Option<Arc<ReplyQueue>>]) {
    let mut ready: Vec<_> = queues.iter().flatten().map(|queue| Box::pin(queue.ready())).collect();
    poll_fn(|context| match ready.iter_mut().any(|it| it.as_mut().poll(context).is_ready()) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

impl ShardClient {
    /// Repeats a command until it finds something, or until `session` ends the wait.
    pub(super) async fn run_blocking(
        &mut self,
        mut command: ShardCommand,
        mut method: ShardMethod,
        session: &ReplyQueue,
    ) -> Vec<u8> {
        if let Err(error) = self.pin_ids(&mut command, &mut method).await {
            return error;
        }
        let wake_ups = wake_ups(&command);
        let mut waiting: Vec<Option<Arc<ReplyQueue>>> = vec![None; wake_ups.len()];
        let mut reply = self.attempt(&method, true).await;
        while is_null_reply(&reply) {
            let idle: Vec<usize> = (0..waiting.len()).filter(|&at| waiting[at].is_none()).collect();
            let requests: Vec<_> = idle.iter().map(|&at| &wake_ups[at]).collect();
            let queues = self.submit(requests.into_iter()).await;
            idle.into_iter().zip(queues).for_each(|(at, queue)| waiting[at] = Some(queue));
            let woken = tokio::select! {
                biased;
                ending = session.unblock_requested() => Err(ending),
                () = any_ready(&waiting) => Ok(()),
            };
            if let Err(ending) = woken {
                reply = ending.reply(self.protocol()).bytes.to_vec();
                break;
            }
            let mut answers = Default::default();
            for queue in &mut waiting {
                queue.take_if(|queue| queue.drain(&mut answers) == 0);
            }
            if answers.starts_with(b"-") {
                sleep(RETRY_PAUSE).await;
            }
            if !answers.is_empty() {
                reply = self.attempt(&method, false).await;
            }
        }
        for queue in waiting.into_iter().flatten() {
            self.node.unblock(&queue, UnblockReason::Disconnected);
        }
        reply
    }

    /// Replaces the ids of an XREAD that stand for the present end of a stream.
    async fn pin_ids(
        &mut self,
        command: &mut ShardCommand,
        method: &mut ShardMethod,
    ) -> Result<(), ErrorLine> {
        let pin = |(key, at): (&[u8], usize)| {
            (at, ShardCommand::named(&specs::PIN, &[key, &command.args[at]]))
        };
        let (places, pins): (Vec<_>, Vec<_>) =
            relative_ids(command.spec, &command.args()).into_iter().map(pin).unzip();
        if pins.is_empty() {
            return Ok(());
        }
        for (at, reply) in places.into_iter().zip(self.call_all(&pins).await) {
            command.args[at] = bulk(&reply).map(<[u8]>::to_vec).ok_or(reply)?;
        }
        match method {
            ShardMethod::Apart(own) => own.clone_from(command),
            ShardMethod::Atomic(plan) => {
                let pinned = self.node.router.plan_txn(command.spec, &command.args());
                pinned.into_iter().for_each(|pinned| *plan = Arc::new(pinned));
            }
        }
        Ok(())
    }
}
