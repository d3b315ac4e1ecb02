//! KV.BACKUP: a task runs a connection's [backup](kvorum_node::backup) or feed, and answers its
//! requests in order. Both end with the connection, and a backup or round also at its first error.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::BackupStep;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_node::Node;
use kvorum_node::backup::BackupTolerance;
use kvorum_node::backup::feed::Feed;
use kvorum_node::backup::run::BackupRun;
use kvorum_node::common::Submitted;
use kvorum_node::common::reply_queue::{ReplyBytes, ReplyQueue};
use kvorum_resp::reply::Reply;
use kvorum_resp::value::{self, RespValue};
use kvorum_ring::database::Database;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::timeout;
use kvorum_transfer::feed::FollowerKind;

use super::kv_report::{fields, integer};
use crate::Server;
use crate::session::flow_control::ExpectedReply;
use crate::session::{BackupCall, Session};

/// A backup ends if its client reads nothing for this long, since the nodes keep old values for it.
const STALL_MAX: Duration = Duration::from_secs(600);

const NOT_RUNNING: &str = "ERR this connection has no backup, or has not read it for ten minutes";

/// Runs one of its subcommands.
pub(super) fn run(server: &Server, session: &mut Session, step: BackupStep, args: &[&[u8]]) {
    let calls = session.backup.get_or_insert_with(|| {
        let (calls, received) = mpsc::unbounded_channel();
        spawn(serve(server.node.clone(), session.replies.clone(), received));
        calls
    });
    let (position, protocol) = (session.replies.reserve(), session.protocol);
    let args = args[2..].iter().map(|arg| arg.to_vec()).collect();
    // The task runs as long as the session has this sender.
    let _ = calls.send(BackupCall { step, args, position, protocol });
    session.track_pending(Submitted::Pending, ExpectedReply::Read);
}

async fn serve(
    node: Arc<Node>,
    replies: Arc<ReplyQueue>,
    mut calls: mpsc::UnboundedReceiver<BackupCall>,
) {
    let mut state = BackupState::default();
    loop {
        let call = match timeout(STALL_MAX, calls.recv()).await {
            Ok(Some(call)) if !replies.is_closed() => call,
            Ok(_) => return,
            Err(_) => {
                state = BackupState::default();
                continue;
            }
        };
        let mut out = Reply::new(call.protocol);
        match state.answer(&node, &call).await {
            Ok(reply) => value::encode(&reply, &mut out),
            Err(line) => out.error(line),
        }
        if replies.fill(call.position, ReplyBytes::from(&out.bytes[..])) {
            replies.wake();
        }
    }
}

/// What a connection is reading.
#[derive(Default)]
struct BackupState {
    run: Option<BackupRun>,
    feed: Option<Feed>,
}

impl BackupState {
    async fn answer(&mut self, node: &Node, call: &BackupCall) -> Result<RespValue, String> {
        let ok = RespValue::Simple("OK".into());
        let started = match call.step {
            BackupStep::Start => {
                let tolerance = parse_tolerance(&call.args)?;
                *self = BackupState::default();
                BackupRun::start(node.backups.clone(), tolerance).await?
            }
            BackupStep::Follow => {
                let is_named = |kind: &FollowerKind| is_keyword(&call.args[0], kind.name());
                let kind = FollowerKind::ALL.into_iter().find(is_named).ok_or_else(syntax_error)?;
                let follower = parse_i64(&call.args[1]).map_err(|_| syntax_error())?;
                *self = BackupState::default();
                let (feed, base) =
                    Feed::start(node.backups.clone(), (kind, follower as u64)).await?;
                self.feed = Some(feed);
                base
            }
            BackupStep::Round => {
                self.run = None;
                self.feed.as_mut().ok_or(NOT_RUNNING)?.begin_round().await?
            }
            BackupStep::Next => return self.next_block().await,
            BackupStep::Done => {
                let run = self.run.take().ok_or(NOT_RUNNING)?;
                return match &mut self.feed {
                    Some(feed) => feed.confirm(&run).map(|()| ok),
                    None => run.confirm().await.map(|()| ok),
                };
            }
            BackupStep::Recheck => {
                let number = parse_i64(&call.args[0]).ok();
                let database = Database::selectable().find(|it| Some(it.0.into()) == number);
                let database = database.ok_or("ERR DB index is out of range")?;
                let feed = self.feed.as_ref().ok_or(NOT_RUNNING)?;
                let missing = feed.recheck(database, &call.args[1..]).await?;
                return Ok(RespValue::array(
                    missing.into_iter().map(|name| RespValue::bulk(name.to_vec())),
                ));
            }
            BackupStep::Synced => {
                return self.feed.as_mut().ok_or(NOT_RUNNING)?.announce().map(|()| ok);
            }
            BackupStep::Stop => {
                std::mem::take(self).feed.ok_or(NOT_RUNNING)?.stop().await;
                return Ok(ok);
            }
        };
        Ok(describe(node, self.run.insert(started)))
    }

    async fn next_block(&mut self) -> Result<RespValue, String> {
        let mut run = self.run.take().ok_or(NOT_RUNNING)?;
        let block = run.next_block().await?;
        self.run = Some(run);
        let items = block.map(|block| [integer(block.keys), RespValue::bulk(block.compressed)]);
        Ok(RespValue::array(items.into_iter().flatten()))
    }
}

fn syntax_error() -> String {
    String::from_utf8_lossy(&CommandError::Syntax.line()).into_owned()
}

fn parse_tolerance(args: &[Vec<u8>]) -> Result<BackupTolerance, String> {
    match args {
        [] => Ok(BackupTolerance::Nothing),
        [word] if is_keyword(word, "stale") => Ok(BackupTolerance::Stale),
        [word] if is_keyword(word, "partial") => Ok(BackupTolerance::Partial),
        _ => Err(syntax_error()),
    }
}

fn describe(node: &Node, run: &BackupRun) -> RespValue {
    let words = |words: Vec<Vec<u8>>| RespValue::array(words.into_iter().map(RespValue::bulk));
    let id_text = |id: u64| RespValue::bulk(format!("{id:016x}"));
    let loss_text = |(node, time): &(NodeId, UnixMs)| RespValue::bulk(format!("{node}@{}", time.0));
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
        ("indexes", RespValue::array(run.indexes.iter().cloned().map(words))),
        ("losses", RespValue::array(run.losses.iter().map(loss_text))),
        ("time", integer(run.taken_at.0)),
        ("history", RespValue::array(node.backups.history_ids().into_iter().map(id_text))),
    ])
}
