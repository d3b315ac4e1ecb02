//! Persistence commands: BGSAVE, SAVE, LASTSAVE, BGREWRITEAOF, WAITAOF and SHUTDOWN.
//!
//! Nothing is forked or copied, so a snapshot and a log rewrite can run at the same time and need
//! no scheduling. SAVE waits on its own thread and does not block other clients.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::PersistenceCommand;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_node::common::Submitted;
use kvorum_node::common::reply_queue::{ReplyBytes, ReplyQueue};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::Instant;
use kvorum_value::number::parse_strict_integer;

use super::info::write_count;
use crate::Server;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;

/// The snapshot's directory, inside the data directory.
pub(crate) const SNAPSHOT_DIR: &str = "snapshot";

const NOT_SHUT_DOWN: &str = "ERR Errors trying to SHUTDOWN. Check logs.";

const SAVE_IN_PROGRESS: &str = "ERR Background save already in progress";

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: PersistenceCommand,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        PersistenceCommand::BgSave => bgsave(server, args, out),
        PersistenceCommand::Save => save(server, session, out),
        PersistenceCommand::Shutdown => shut_down(server, session, args, out),
        PersistenceCommand::ReplConf => super::sync::replconf(session, args, out),
        PersistenceCommand::Sync => super::sync::sync(server, session, out),
        PersistenceCommand::LastSave => {
            out.integer((server.node.engine.last_save().0 / 1_000) as i64)
        }
        PersistenceCommand::BgRewriteAof if server.node.begin_rewrite() => {
            out.simple("Background append only file rewriting started");
        }
        PersistenceCommand::BgRewriteAof => {
            out.error("ERR Background append only file rewriting already in progress");
        }
    }
}

/// Runs WAITAOF: counts the disks that hold all earlier writes, and reports one as local and the
/// rest as replicas. All replicas are equivalent, so this node's disk need not be among them.
pub(crate) fn waitaof<'a>(
    server: &Server,
    session: &mut Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    let error = match (parse_i64(args[1])?, parse_i64(args[2])?, super::parse_timeout(args[3])) {
        (..0 | 2.., _, _) => "ERR value is out of range, value must between 0 and 1",
        (_, ..0, _) => "ERR value is out of range, must be positive",
        (_, _, Err(why)) => why,
        _ => "",
    };
    if !error.is_empty() {
        out.error(error);
        return Ok(());
    }
    let (local, replicas) = (parse_i64(args[1])? as usize, parse_i64(args[2])? as usize);
    let wanted = if replicas > 0 { replicas.saturating_add(1) } else { local };
    let until = deadline_of(args[3]);
    let writes = session.writes.clone();
    let counts_groups = session.may_have_written_linear(server);
    let (deferred, node) = (DeferredReply::new(&session.replies), server.node.clone());
    spawn(async move {
        // Once the connection has ended, only this task holds the reply queue.
        let is_disconnected = || Arc::strong_count(&deferred.replies) == 1;
        // Waiting would not raise this bound.
        let most = match counts_groups {
            true => node.executor.count_durable_group_copies(until).await,
            false => usize::MAX,
        };
        let disks = node
            .executor
            .wait_for_copies(wanted.min(most), true, &writes, until, is_disconnected)
            .await
            .min(most) as i64;
        deferred.complete(|reply| {
            reply.array(2);
            reply.integer(disks.min(1));
            reply.integer((disks - 1).max(0));
        });
    });
    session.track_pending(Submitted::Pending, ExpectedReply::Write);
    Ok(())
}

/// Replies to a WAIT for more than the `guaranteed` other replicas, which those of other regions
/// can supply.
pub(super) fn wait_for_regions(
    server: &Server,
    session: &mut Session,
    wanted: usize,
    guaranteed: usize,
    timeout: &[u8],
) {
    let (until, writes) = (deadline_of(timeout), session.writes.clone());
    let (deferred, node) = (DeferredReply::new(&session.replies), server.node.clone());
    spawn(async move {
        let is_disconnected = || Arc::strong_count(&deferred.replies) == 1;
        let wanted = wanted.saturating_add(1);
        let copies =
            node.executor.wait_for_copies(wanted, false, &writes, until, is_disconnected).await;
        deferred.complete(|reply| reply.integer(copies.saturating_sub(1).max(guaranteed) as i64));
    });
    session.track_pending(Submitted::Pending, ExpectedReply::Write);
}

/// The end of a valid timeout in milliseconds; `None` for 0.
fn deadline_of(timeout: &[u8]) -> Option<Instant> {
    let timeout_ms = parse_strict_integer(timeout).filter(|&ms| ms > 0)?;
    Instant::now().checked_add(Duration::from_millis(timeout_ms as u64))
}

fn snapshot_dir(server: &Server) -> PathBuf {
    server.settings().data_dir.join(SNAPSHOT_DIR)
}

/// Wraps `then`, so that a successful snapshot records the write count at its start.
fn record_saved_writes(
    server: &Server,
    then: impl FnOnce(io::Result<()>) + Send + 'static,
) -> impl FnOnce(io::Result<()>) + Send + 'static {
    let (saved, count) = (server.saved_writes.clone(), write_count(server));
    move |outcome| {
        if outcome.is_ok() {
            saved.store(count as i64, Ordering::Relaxed);
        }
        then(outcome);
    }
}

fn bgsave(server: &Server, args: &[&[u8]], out: &mut Reply) {
    match args {
        [_] => {}
        [_, word] if is_keyword(word, "schedule") => {}
        _ => return out.error(CommandError::Syntax.line()),
    }
    match server.node.begin_save() {
        Some(saving) => {
            saving.run(snapshot_dir(server), record_saved_writes(server, |_| ()));
            out.simple("Background saving started");
        }
        None => out.error(SAVE_IN_PROGRESS),
    }
}

fn save(server: &Server, session: &mut Session, out: &mut Reply) {
    let Some(saving) = server.node.begin_save() else { return out.error(SAVE_IN_PROGRESS) };
    let deferred = DeferredReply::new(&session.replies);
    let answer = move |outcome: io::Result<()>| match outcome {
        Ok(()) => deferred.complete(|reply| reply.ok()),
        Err(error) => deferred.complete(|reply| reply.error(format!("ERR {error}"))),
    };
    saving.run(snapshot_dir(server), record_saved_writes(server, answer));
    session.track_pending(Submitted::Pending, ExpectedReply::Write);
}

/// Stops the node as SIGTERM does: running requests finish and the log is closed. There is no reply
/// unless it fails.
fn shut_down(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    let has = |word| args[1..].iter().any(|arg| is_keyword(arg, word));
    let words = ["save", "nosave", "now", "force", "abort"];
    let known = args[1..].iter().all(|arg| words.iter().any(|word| is_keyword(arg, word)));
    if !known || has("save") && has("nosave") || has("abort") && args.len() > 2 {
        return out.error(CommandError::Syntax.line());
    }
    if has("abort") {
        return out.error("ERR No shutdown in progress.");
    }
    if !has("force") && !has("nosave") && server.node.engine.log_error().is_some() {
        return out.error(NOT_SHUT_DOWN);
    }
    // No later request of this connection runs.
    session.closing = true;
    if !has("save") {
        return server.stop.notify_one();
    }
    let Some(saving) = server.node.begin_save() else { return out.error(SAVE_IN_PROGRESS) };
    let (deferred, stop, is_forced) =
        (DeferredReply::new(&session.replies), server.stop.clone(), has("force"));
    saving.run(snapshot_dir(server), move |outcome| match outcome {
        Err(_) if !is_forced => deferred.complete(|reply| reply.error(NOT_SHUT_DOWN)),
        _ => {
            deferred.complete(|_| ());
            stop.notify_one();
        }
    });
    session.track_pending(Submitted::Pending, ExpectedReply::Write);
}

/// A reserved position in the reply queue. If it is dropped unfilled, as after a panic, the client
/// gets an error.
struct DeferredReply {
    replies: Arc<ReplyQueue>,
    position: u64,
    is_completed: bool,
}

impl DeferredReply {
    fn new(replies: &Arc<ReplyQueue>) -> DeferredReply {
        DeferredReply { position: replies.reserve(), replies: replies.clone(), is_completed: false }
    }

    fn complete(mut self, write: impl FnOnce(&mut Reply)) {
        self.is_completed = true;
        self.fill(write);
    }

    fn fill(&self, write: impl FnOnce(&mut Reply)) {
        let mut reply = Reply::new(Protocol::Resp2);
        write(&mut reply);
        if self.replies.fill(self.position, ReplyBytes::from(&reply.bytes[..])) {
            self.replies.wake();
        }
    }
}

impl Drop for DeferredReply {
    fn drop(&mut self) {
        if !self.is_completed {
            self.fill(|reply| reply.error("ERR no snapshot was made"));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    fn drained(replies: &ReplyQueue) -> String {
        let mut out = BytesMut::new();
        assert_eq!(replies.drain(&mut out), 0);
        String::from_utf8(out.to_vec()).expect("UTF-8")
    }

    #[test]
    fn deferred_reply_is_completed_or_sends_an_error() {
        let replies = Arc::new(ReplyQueue::default());
        DeferredReply::new(&replies).complete(|reply| reply.ok());
        assert_eq!(drained(&replies), "+OK\r\n");
        drop(DeferredReply::new(&replies));
        assert_eq!(drained(&replies), "-ERR no snapshot was made\r\n");
    }
}
