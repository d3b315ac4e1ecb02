//! Fetches what a request needs from other nodes before it runs: scripts that only they have
//! cached, the function libraries, and the state of long-running scripts.
//!
//! ```text
//!  request ─► all known? ─ yes ─► run it
//!                 └ no ─► query the peers ─► an empty reply signals the end ─► check again
//! ```

use std::sync::Arc;

use kvorum_command::spec::handler::{Function, SessionCommand};
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::resolve;
use kvorum_node::common::Submitted;
use kvorum_node::common::script_cache::PeerReplies;
use kvorum_node::request::txn::busy_script::{NOT_BUSY_ERROR, ScriptControl, ScriptKind};
use kvorum_node::request::txn::function_library::RunningFunction;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;
use kvorum_script::source::ScriptSha;

use super::Session;
use super::dispatch::unwrapped;
use super::flow_control::ExpectedReply;
use crate::Server;

/// How current the function libraries are for one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LibraryFreshness {
    /// The node's cached copy applies.
    Cached,
    /// This connection has changed them, and its node may not have the change yet.
    Changed,
    /// They have been read again for the next request.
    Refreshed,
}

/// What a connection has fetched for its next request.
#[derive(Debug)]
pub(crate) struct ScriptFetch {
    /// Scripts already requested from other nodes.
    requested: Vec<ScriptSha>,
    /// How current the function libraries are.
    pub(crate) libraries: LibraryFreshness,
    /// The peers' replies about their running scripts.
    peer_replies: Option<Arc<PeerReplies>>,
}

impl Default for ScriptFetch {
    fn default() -> ScriptFetch {
        ScriptFetch {
            requested: Vec::new(),
            libraries: LibraryFreshness::Cached,
            peer_replies: None,
        }
    }
}

impl Session {
    /// Whether a request must wait for a fetch, which this starts.
    #[inline(never)] // Keeps its hot caller short.
    pub(crate) fn must_fetch(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
    ) -> bool {
        let (spec, args) = unwrapped(spec, args);
        let ExecKind::Session(command) = spec.run else { return false };
        let may_fetch = match command {
            SessionCommand::Script(_) => !server.node.executor.local.is_single_node(),
            SessionCommand::Function(_) | SessionCommand::Persistence(_) => true,
            SessionCommand::Client(what) => {
                return self.query_peer_clients(server, (spec, what), args);
            }
            SessionCommand::Transaction(_) => self.multi.has_session_commands(),
            _ => false,
        };
        may_fetch && self.fetch(server, spec, args)
    }

    #[inline(never)] // Common requests skip it.
    fn fetch(&mut self, server: &Server, spec: &Spec, args: &[&[u8]]) -> bool {
        // SCRIPT FLUSH and KILL reach the peers from here, before the request is dispatched.
        self.is_authenticated()
            && self.is_permitted(spec, args)
            && (self.fetch_scripts(server, args)
                || self.fetch_libraries(server, args)
                || self.query_peer_scripts(server, args))
    }

    /// Requests scripts that this node lacks from the peers. Returns whether the request must wait.
    fn fetch_scripts(&mut self, server: &Server, args: &[&[u8]]) -> bool {
        let digests = match args {
            [name, digest, ..] if is_keyword(name, "evalsha") || is_keyword(name, "evalsha_ro") => {
                &[*digest][..]
            }
            [name, what, digests @ ..]
                if is_keyword(name, "script")
                    && (is_keyword(what, "exists") || is_keyword(what, "show")) =>
            {
                digests
            }
            _ => return false,
        };
        let executor = &server.node.executor;
        for digest in digests {
            let Some(digest) = ScriptSha::parse(digest) else { continue };
            if executor.local.scripting.scripts.get(&digest).is_some()
                || self.script_fetch.requested.contains(&digest)
            {
                continue;
            }
            self.script_fetch.requested.push(digest);
            if executor.forwarder.fetch_script(&mut self.batch, digest, &self.replies) {
                self.track_pending(Submitted::Pending, ExpectedReply::Read);
                return true;
            }
        }
        self.script_fetch.requested.clear();
        false
    }

    /// Reads the libraries again if they may have changed. Returns whether the request must wait.
    fn fetch_libraries(&mut self, server: &Server, args: &[&[u8]]) -> bool {
        let executor = &server.node.executor;
        let knows = |function: &[u8]| {
            executor.local.scripting.libraries().0.with_function(function).is_some()
        };
        let must_know = match args {
            [name, function, ..] if is_keyword(name, "fcall") || is_keyword(name, "fcall_ro") => {
                (!self.multi.is_open() || self.pause_mode.is_some())
                    && (!executor.local.scripting.has_fresh_libraries(&self.batch)
                        || !knows(function))
            }
            [name, ..]
                if is_keyword(name, "function") && resolve(args).is_ok_and(reads_libraries) =>
            {
                !self.multi.is_open()
            }
            [name] if is_keyword(name, "sync") => !self.multi.is_open(),
            [name] if is_keyword(name, "exec") => {
                let calls = self.multi.commands().filter(|queued| is_function_call(queued.spec));
                let mut functions = calls.map(|queued| queued.args()[1]).peekable();
                self.multi.commands().any(|queued| reads_libraries(queued.spec))
                    || functions.peek().is_some()
                        && !executor.local.scripting.has_fresh_libraries(&self.batch)
                    || !functions.all(knows)
            }
            _ => return false,
        };
        match self.script_fetch.libraries {
            LibraryFreshness::Refreshed => {
                self.script_fetch.libraries = LibraryFreshness::Cached;
                return false;
            }
            // The change may still be in flight.
            LibraryFreshness::Changed if self.pending > 0 => return true,
            LibraryFreshness::Cached if !must_know => return false,
            LibraryFreshness::Changed | LibraryFreshness::Cached => {}
        }
        let submitted = executor.router.fetch_libraries(&mut self.batch, &self.replies);
        self.track_pending(submitted, ExpectedReply::Read);
        let is_pending = submitted == Submitted::Pending;
        self.script_fetch.libraries =
            if is_pending { LibraryFreshness::Refreshed } else { LibraryFreshness::Cached };
        is_pending
    }

    /// Sends a command that concerns the scripts on all nodes to the peers. Returns whether the
    /// request must wait.
    fn query_peer_scripts(&mut self, server: &Server, args: &[&[u8]]) -> bool {
        let [name, what, ..] = args else { return false };
        let control = match () {
            () if is_keyword(name, "script") && is_keyword(what, "kill") => {
                ScriptControl::Kill(ScriptKind::Script)
            }
            () if is_keyword(name, "script")
                && is_keyword(what, "flush")
                && is_valid_flush(args) =>
            {
                ScriptControl::Flush
            }
            () if is_keyword(name, "function") && is_keyword(what, "kill") => {
                ScriptControl::Kill(ScriptKind::Function)
            }
            () if is_keyword(name, "function") && is_keyword(what, "stats") => {
                ScriptControl::Report
            }
            () => return false,
        };
        if self.script_fetch.peer_replies.is_some() || self.multi.is_open() {
            return false;
        }

        if self.pending > 0 {
            return true;
        }
        let (replies, executor) = (Arc::default(), &server.node.executor);
        let is_asked = executor.forwarder.broadcast_script_control(
            &mut self.batch,
            control,
            &replies,
            &self.replies,
        );
        self.script_fetch.peer_replies = Some(replies);
        if is_asked {
            self.track_pending(Submitted::Pending, ExpectedReply::Read);
        }
        is_asked
    }

    /// Takes the peers' replies. Each peer is queried once per request.
    fn take_peer_replies(&mut self) -> Vec<RespValue> {
        let replies = self
            .script_fetch
            .peer_replies
            .take()
            .map(|replies| replies.replies())
            .unwrap_or_default();
        let read = |reply| decode(reply, Protocol::Resp2).ok().flatten();
        replies.iter().filter_map(|reply| Some(read(reply)?.0)).collect()
    }

    /// Flushes the local script cache, after the peers have flushed theirs.
    pub(crate) fn flush_scripts(&mut self, server: &Server, out: &mut Reply) {
        self.script_fetch.peer_replies = None;
        server.node.executor.local.scripting.run_script_control(ScriptControl::Flush, out);
    }

    /// Kills a long-running local script, and replies for all nodes.
    pub(crate) fn kill(&mut self, server: &Server, kind: ScriptKind, out: &mut Reply) {
        let mut local = Reply::new(Protocol::Resp2);
        server.node.executor.router.run_script_control(ScriptControl::Kill(kind), &mut local);
        let mut all = self.take_peer_replies();
        all.extend(decode(&local.bytes, Protocol::Resp2).ok().flatten().map(|(reply, _)| reply));
        // A successful kill takes precedence, then a script that cannot be killed.
        if all.iter().any(|reply| matches!(reply, RespValue::Simple(_))) {
            return out.ok();
        }
        let matters = |why: &&[u8]| why.starts_with(b"UNKILLABLE") || why.starts_with(b"BUSY");
        let mut errors = all.iter().filter_map(|reply| match reply {
            RespValue::Error(why) => Some(&why[..]),
            _ => None,
        });
        let fallback = match errors.clone().all(|why| why.starts_with(b"NOTBUSY")) {
            true => NOT_BUSY_ERROR,
            false => "UNCERTAIN a node has not answered; a script there may still be killed",
        };
        out.error(errors.find(matters).unwrap_or(fallback.as_bytes()));
    }

    /// A long-running function on any node.
    pub(crate) fn running_function(&mut self, server: &Server) -> Option<RunningFunction> {
        let mut local = Reply::new(Protocol::Resp2);
        server.node.executor.local.scripting.run_script_control(ScriptControl::Report, &mut local);
        let mut all = self.take_peer_replies();
        all.extend(decode(&local.bytes, Protocol::Resp2).ok().flatten().map(|(reply, _)| reply));
        all.into_iter().find_map(|reply| {
            let RespValue::Array(words) = reply else { return None };
            let mut words = words.into_iter().filter_map(|word| match word {
                RespValue::Bulk(word) => Some(word.to_vec()),
                _ => None,
            });
            let duration_ms = String::from_utf8(words.next()?).ok()?.parse().ok()?;
            let command: Vec<Vec<u8>> = words.collect();
            Some(RunningFunction { name: command.get(1)?.clone(), command, duration_ms })
        })
    }
}

fn is_function_call(spec: &Spec) -> bool {
    matches!(
        spec.run,
        ExecKind::Session(SessionCommand::Function(Function::Call | Function::CallRo))
    )
}

/// Whether a command reads the list of libraries.
pub(crate) fn reads_libraries(spec: &Spec) -> bool {
    const QUERIES: [Function; 3] = [Function::Dump, Function::List, Function::Stats];
    matches!(spec.run, ExecKind::Session(SessionCommand::Function(what)) if QUERIES.contains(&what))
}

/// Whether the options of SCRIPT FLUSH are valid.
pub(crate) fn is_valid_flush(args: &[&[u8]]) -> bool {
    args.len() <= 3
        && args[2..].iter().all(|how| is_keyword(how, "sync") || is_keyword(how, "async"))
}
