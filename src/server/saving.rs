//! BGSAVE, SAVE, LASTSAVE, BGREWRITEAOF and SHUTDOWN: a snapshot of this node, its log compacted, and
//! its end.
//!
//! Nothing is forked and nothing is copied, so the two do not exclude each other and nothing needs
//! to be scheduled. SAVE waits on a thread of its own: no other client waits with it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::command::row::does::Saving;
use crate::command::row::fault::Fault;
use crate::command::row::number::{integer, is};
use crate::node::task::Submitted;
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::resp::reply::{Protocol, Reply};
use crate::value::number::plain_integer;

use super::Server;
use super::info::writes;
use super::session::Session;
use super::window::Expected;

/// The folder of the snapshot, within the node's own.
pub(super) const SNAPSHOT: &str = "snapshot";

const NOT_SHUT_DOWN: &str = "ERR Errors trying to SHUTDOWN. Check logs.";

const UNDER_WAY: &str = "ERR Background save already in progress";

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Saving,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Saving::BgSave => begin(server, args, out),
        Saving::Save => save(server, session, out),
        Saving::Shutdown => shut_down(server, session, args, out),
        Saving::LastSave => out.integer((server.node.engine.last_save().0 / 1_000) as i64),
        Saving::BgRewriteAof if server.node.begin_rewrite() => {
            out.simple("Background append only file rewriting started");
        }
        Saving::BgRewriteAof => {
            out.error("ERR Background append only file rewriting already in progress");
        }
    }
}

/// Runs WAITAOF: answers how many disks hold all that was written before, as one here and the others. Any replica
/// is as good as another, so this node's disk need not be among them.
pub(super) fn wait<'a>(
    server: &Server,
    session: &mut Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), Fault<'a>> {
    let refusal = match (integer(args[1])?, integer(args[2])?, plain_integer(args[3])) {
        (..0 | 2.., _, _) => "ERR value is out of range, value must between 0 and 1",
        (_, ..0, _) => "ERR value is out of range, must be positive",
        (_, _, None) => "ERR timeout is not an integer or out of range",
        (_, _, Some(..0)) => "ERR timeout is negative",
        _ => "",
    };
    if !refusal.is_empty() {
        out.error(refusal);
        return Ok(());
    }
    let (local, replicas) = (integer(args[1])? as usize, integer(args[2])? as usize);
    let wanted = if replicas > 0 { replicas.saturating_add(1) } else { local };
    let patience = plain_integer(args[3]).filter(|&ms| ms > 0).map(|ms| ms as u64);
    let until = patience.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms)));
    let is_aside = session.wrote_aside;
    let (promise, node) = (Promise::new(&session.replies), server.node.clone());
    tokio::spawn(async move {
        // The promise alone holds them when the connection has ended.
        let is_over = || Arc::strong_count(&promise.replies) == 1;
        let disks = node.requests.await_disks(wanted, is_aside, until, is_over).await as i64;
        promise.keep(|reply| {
            reply.array(2);
            reply.integer(disks.min(1));
            reply.integer((disks - 1).max(0));
        });
    });
    session.submitted(Submitted::Pending, Expected::Write);
    Ok(())
}

fn folder(server: &Server) -> PathBuf {
    server.settings().data_dir.join(SNAPSHOT)
}

/// Notes which writes a snapshot holds that begins now, when it has succeeded.
fn noting(
    server: &Server,
    then: impl FnOnce(io::Result<()>) + Send + 'static,
) -> impl FnOnce(io::Result<()>) + Send + 'static {
    let (saved, count) = (server.saved_writes.clone(), writes(server));
    move |outcome| {
        if outcome.is_ok() {
            saved.store(count as i64, Ordering::Relaxed);
        }
        then(outcome);
    }
}

fn begin(server: &Server, args: &[&[u8]], out: &mut Reply) {
    match args {
        [_] => {}
        [_, word] if is(word, "schedule") => {}
        _ => return out.error(Fault::Syntax.line()),
    }
    match server.node.begin_save() {
        Some(saving) => {
            saving.run(folder(server), noting(server, |_| ()));
            out.simple("Background saving started");
        }
        None => out.error(UNDER_WAY),
    }
}

fn save(server: &Server, session: &mut Session, out: &mut Reply) {
    let Some(saving) = server.node.begin_save() else { return out.error(UNDER_WAY) };
    let promise = Promise::new(&session.replies);
    let answer = move |outcome: io::Result<()>| match outcome {
        Ok(()) => promise.keep(|reply| reply.ok()),
        Err(error) => promise.keep(|reply| reply.error(format!("ERR {error}"))),
    };
    saving.run(folder(server), noting(server, answer));
    session.submitted(Submitted::Pending, Expected::Write);
}

/// Stops the node as SIGTERM does: what is under way is finished and the log closed. There is no
/// reply, but for an error.
fn shut_down(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    let has = |word| args[1..].iter().any(|arg| is(arg, word));
    let words = ["save", "nosave", "now", "force", "abort"];
    let known = args[1..].iter().all(|arg| words.iter().any(|word| is(arg, word)));
    if !known || has("save") && has("nosave") || has("abort") && args.len() > 2 {
        return out.error(Fault::Syntax.line());
    }
    if has("abort") {
        return out.error("ERR No shutdown in progress.");
    }
    if !has("force") && !has("nosave") && server.node.engine.log_refusal().is_some() {
        return out.error(NOT_SHUT_DOWN);
    }
    // Nothing that stands behind it is run.
    session.closing = true;
    if !has("save") {
        return server.stop.notify_one();
    }
    let Some(saving) = server.node.begin_save() else { return out.error(UNDER_WAY) };
    let (promise, stop, is_forced) =
        (Promise::new(&session.replies), server.stop.clone(), has("force"));
    saving.run(folder(server), move |outcome| match outcome {
        Err(_) if !is_forced => promise.keep(|reply| reply.error(NOT_SHUT_DOWN)),
        _ => {
            promise.keep(|_| ());
            stop.notify_one();
        }
    });
    session.submitted(Submitted::Pending, Expected::Write);
}

/// A reply that comes later. If it is forgotten, because its maker panicked, the client hears that.
struct Promise {
    replies: Arc<Replies>,
    place: u64,
    kept: bool,
}

impl Promise {
    fn new(replies: &Arc<Replies>) -> Promise {
        Promise { place: replies.reserve(), replies: replies.clone(), kept: false }
    }

    fn keep(mut self, write: impl FnOnce(&mut Reply)) {
        self.kept = true;
        self.fill(write);
    }

    fn fill(&self, write: impl FnOnce(&mut Reply)) {
        let mut reply = Reply::new(Protocol::Resp2);
        write(&mut reply);
        if self.replies.fill(self.place, ReplyBytes::from_slice(&reply.bytes)) {
            self.replies.wake();
        }
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        if !self.kept {
            self.fill(|reply| reply.error("ERR no snapshot was made"));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    fn drained(replies: &Replies) -> String {
        let mut out = BytesMut::new();
        assert_eq!(replies.drain(&mut out), 0);
        String::from_utf8(out.to_vec()).expect("UTF-8")
    }

    #[test]
    fn a_promise_is_kept_or_its_breach_is_told() {
        let replies = Arc::new(Replies::default());
        Promise::new(&replies).keep(|reply| reply.ok());
        assert_eq!(drained(&replies), "+OK\r\n");
        drop(Promise::new(&replies));
        assert_eq!(drained(&replies), "-ERR no snapshot was made\r\n");
    }
}
