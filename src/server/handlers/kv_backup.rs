//! KV.BACKUP: a task runs a connection's [backup](kvorum_node::backup), and answers its requests in
//! order. The backup ends with the connection, and at its first error.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::BackupStep;
use kvorum_command::spec::parse::is_keyword;
use kvorum_node::Node;
use kvorum_node::backup::BackupTolerance;
use kvorum_node::backup::run::BackupRun;
use kvorum_node::common::Submitted;
use kvorum_node::common::reply_queue::{ReplyBytes, ReplyQueue};
use kvorum_resp::reply::Reply;
use kvorum_resp::value::{self, RespValue};
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::timeout;

use super::kv_report::{fields, integer};
use crate::Server;
use crate::session::flow_control::ExpectedReply;
use crate::session::{BackupCall, Session};

/// A backup ends if its client reads nothing for this long, since the nodes keep old values for it.
const STALL_MAX: Duration = Duration::from_secs(600);

const NOT_RUNNING: &str = "ERR this connection has no backup, or has not read it for ten minutes";

/// Runs one of its subcommands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    step: BackupStep,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let tolerance = match args[2..] {
        [] => BackupTolerance::Nothing,
        [word] if is_keyword(word, "stale") => BackupTolerance::Stale,
        [word] if is_keyword(word, "partial") => BackupTolerance::Partial,
        _ => return out.error(CommandError::Syntax.line()),
    };
    let calls = session.backup.get_or_insert_with(|| {
        let (calls, received) = mpsc::unbounded_channel();
        spawn(serve(server.node.clone(), session.replies.clone(), received));
        calls
    });
    let (position, protocol) = (session.replies.reserve(), session.protocol);
    // The task runs as long as the session has this sender.
    let _ = calls.send(BackupCall { step, tolerance, position, protocol });
    session.track_pending(Submitted::Pending, ExpectedReply::Read);
}

async fn serve(
    node: Arc<Node>,
    replies: Arc<ReplyQueue>,
    mut calls: mpsc::UnboundedReceiver<BackupCall>,
) {
    let mut run = None;
    loop {
        let call = match timeout(STALL_MAX, calls.recv()).await {
            Ok(Some(call)) if !replies.is_closed() => call,
            Ok(_) => return,
            Err(_) => {
                run = None;
                continue;
            }
        };
        let mut out = Reply::new(call.protocol);
        match answer(&node, &mut run, &call).await {
            Ok(reply) => value::encode(&reply, &mut out),
            Err(line) => out.error(line),
        }
        if replies.fill(call.position, ReplyBytes::from(&out.bytes[..])) {
            replies.wake();
        }
    }
}

/// Leaves `run` empty after an error.
async fn answer(
    node: &Arc<Node>,
    run: &mut Option<BackupRun>,
    call: &BackupCall,
) -> Result<RespValue, String> {
    match (call.step, run.take().filter(|_| call.step != BackupStep::Start)) {
        (BackupStep::Start, _) => {
            let started = BackupRun::start(node.backups.clone(), call.tolerance).await?;
            Ok(describe(node, run.insert(started)))
        }
        (BackupStep::Next, Some(mut running)) => {
            let block = running.next_block().await?;
            *run = Some(running);
            let items = block.map(|block| [integer(block.keys), RespValue::bulk(block.compressed)]);
            Ok(RespValue::array(items.into_iter().flatten()))
        }
        (BackupStep::Done, Some(running)) => {
            running.confirm().await.map(|()| RespValue::Simple("OK".into()))
        }
        (_, None) => Err(NOT_RUNNING.into()),
    }
}

fn describe(node: &Node, run: &BackupRun) -> RespValue {
    let words = |words: Vec<Vec<u8>>| RespValue::array(words.into_iter().map(RespValue::bulk));
    fields([
        ("cluster", RespValue::bulk(node.cluster.topology().cluster().to_owned())),
        ("layout", RespValue::bulk(node.cluster.layout().name())),
        ("level", RespValue::bulk(node.configured_level().name())),
        (
            "keyspaces",
            RespValue::array(node.topology.keyspace_definitions().into_iter().map(words)),
        ),
        ("keys", integer(run.keys)),
        ("warnings", RespValue::array(run.warnings.iter().cloned().map(RespValue::bulk))),
        ("libraries", run.libraries.clone().map_or(RespValue::Null, words)),
    ])
}
