//! Commands that the node sends itself, routed like those of a client.

use std::sync::Arc;

use kvorum_command::spec::Spec;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;
use kvorum_ring::database::Database;

use super::Executor;
use crate::common::batch::ReplyTo;
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::script_cache::{PeerLookup, PeerReplies};
use crate::common::{Request, RequestOutcome};

impl Executor {
    /// Runs commands of one kind, which name stored keys. Returns their replies in any order, or the
    /// line of an error among them.
    pub(crate) async fn run_internal(
        &self,
        (spec, database): (&'static Spec, Database),
        commands: &[&[&[u8]]],
        quorum_override: QuorumOverride,
    ) -> Result<Vec<RespValue>, String> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let (collected, done) = (Arc::<PeerReplies>::default(), Arc::<ReplyQueue>::default());
        let all =
            PeerLookup::collecting(collected.clone(), commands.len(), done.clone(), done.reserve());
        let (all, mut batch) = (Arc::new(all), self.batch());
        self.begin(&mut batch);
        for &args in commands {
            let request = Request {
                spec,
                args,
                database,
                slot: None,
                protocol: Protocol::Resp2,
                quorum_override,
                readonly: false,
                touches: false,
                session_tag: None,
            };
            let (mut out, reply_to) = (Reply::default(), &mut || ReplyTo::Lookup(all.clone()));
            let outcome = self.router.execute(&mut batch, &request, &mut out, reply_to);
            if let RequestOutcome::Replied(status) = outcome {
                batch.complete(reply_to(), status, ReplyBytes::from(&out.bytes[..]));
            }
        }
        let committed = self.commit_batch(&mut batch).await;
        committed.map_err(|why| format!("UNCERTAIN the log cannot be written: {why}"))?;
        done.ready().await;
        let read = |reply: &ReplyBytes| match decode(reply, Protocol::Resp2) {
            Ok(Some((RespValue::Error(line), _))) => {
                Err(String::from_utf8_lossy(&line).into_owned())
            }
            Ok(Some((reply, _))) => Ok(reply),
            _ => Err("UNCERTAIN a node has not answered".to_owned()),
        };
        collected.replies().iter().map(read).collect()
    }
}
