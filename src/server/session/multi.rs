//! A connection's transaction state: the commands queued since MULTI, and the watched keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::Slot;
use kvorum_base::unlikely;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Connection, Kv, SessionCommand, Transaction};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::error::LookupError;
use kvorum_node::common::ResolvedCommand;
use kvorum_node::common::watched_keys::WatchedKeys;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;

use super::Session;
use super::key_order::SentAs;
use super::look_ahead::ScannedRequest;
use super::pipeline::Arguments;
use super::subscriptions::is_publish;
use crate::Server;

/// A connection's queued commands and watched keys.
#[derive(Debug, Default)]
pub(crate) struct MultiState {
    pub(crate) queue: Option<MultiQueue>,
    pub(crate) watched: Arc<WatchedKeys>,
    /// Set while such an EXEC is in flight. No later request runs until it is answered.
    pub(crate) unsettled: Option<Box<ExecEffects>>,
}

/// The effects of an EXEC on its own node that apply only if its commands run.
#[derive(Debug)]
pub(crate) struct ExecEffects {
    /// The database that its SELECT commands leave selected.
    pub(crate) database: Database,
    /// The MONITOR lines of its commands, and that of EXEC itself, which is shown in any case.
    pub(crate) command_lines: Vec<Vec<u8>>,
    pub(crate) exec_line: Option<Vec<u8>>,
}

/// The commands since MULTI.
#[derive(Debug)]
pub(crate) struct MultiQueue {
    /// Each command with its number of arguments and its slot.
    commands: Vec<(&'static Spec, usize, Option<Slot>)>,
    /// All arguments, and the offsets between them from zero to the end.
    bytes: Vec<u8>,
    bounds: Vec<usize>,
    /// A command was rejected, so EXEC will abort.
    pub(crate) is_aborted: bool,
}

/// A command in a [`MultiQueue`].
#[derive(Clone, Copy)]
pub(crate) struct QueuedCommand<'a> {
    pub(crate) spec: &'static Spec,
    bytes: &'a [u8],
    bounds: &'a [usize],
}

impl<'a> QueuedCommand<'a> {
    /// Its name and arguments.
    pub(crate) fn args(self) -> Arguments<'a> {
        self.bounds.windows(2).map(|pair| &self.bytes[pair[0]..pair[1]]).collect()
    }
}

impl MultiQueue {
    /// An empty queue with capacity for a typical transaction.
    pub(crate) fn new() -> MultiQueue {
        let mut bounds = Vec::with_capacity(32);
        bounds.push(0);
        let (commands, bytes) = (Vec::with_capacity(8), Vec::with_capacity(512));
        MultiQueue { commands, bytes, bounds, is_aborted: false }
    }

    fn push(&mut self, spec: &'static Spec, args: &[&[u8]], slot: Option<Slot>) {
        self.commands.push((spec, args.len(), slot));
        for arg in args {
            self.bytes.extend_from_slice(arg);
            self.bounds.push(self.bytes.len());
        }
    }

    /// Calls `act` with all commands.
    #[inline]
    pub(crate) fn with_commands<T>(&self, act: impl FnOnce(&[ResolvedCommand<'_>]) -> T) -> T {
        let args: Vec<_> =
            self.bounds.windows(2).map(|pair| &self.bytes[pair[0]..pair[1]]).collect();
        let mut end = 0;
        let command_of = |&(spec, count, slot)| {
            end += count;
            ResolvedCommand { spec, args: &args[end - count..end], slot }
        };
        act(&self.commands.iter().map(command_of).collect::<Vec<_>>())
    }

    /// The commands in order.
    pub(crate) fn commands(&self) -> impl ExactSizeIterator<Item = QueuedCommand<'_>> {
        let mut rest = &self.bounds[..];
        self.commands.iter().map(move |&(spec, count, _)| {
            let bounds = &rest[..=count];
            rest = &rest[count..];
            QueuedCommand { spec, bytes: &self.bytes, bounds }
        })
    }
}

impl MultiState {
    /// Whether the connection is inside MULTI.
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Whether a queued command is one that the session handles.
    pub(crate) fn has_session_commands(&self) -> bool {
        let commands = self.queue.as_ref().map_or(&[][..], |queue| &queue.commands);
        commands.iter().any(|(spec, ..)| matches!(spec.run, ExecKind::Session(_)))
    }

    /// The queued commands.
    pub(crate) fn commands(&self) -> impl Iterator<Item = QueuedCommand<'_>> {
        self.queue.iter().flat_map(MultiQueue::commands)
    }
}

/// Whether a command runs at once, even inside MULTI.
fn runs_at_once(spec: &Spec) -> bool {
    match spec.run {
        ExecKind::Session(SessionCommand::Transaction(what)) => what != Transaction::Unwatch,
        ExecKind::Session(SessionCommand::Connection(what)) => {
            matches!(what, Connection::Quit | Connection::Reset)
        }
        _ => false,
    }
}

/// Why a command is not allowed in a transaction, if it is not. `is_together` means that one node
/// has all keys.
fn multi_rejection(spec: &Spec, is_together: impl Fn() -> bool) -> Option<String> {
    match spec.run {
        ExecKind::FanOut(_) if is_together() => None,
        ExecKind::FanOut(_)
        | ExecKind::Admin(_)
        | ExecKind::Session(SessionCommand::Kv(Kv::Quorum | Kv::Explain)) => {
            Some(format!("ERR {} is not supported inside MULTI", spec.name.to_ascii_uppercase()))
        }
        _ if spec.flags.has(Flag::NoMulti) => {
            Some("ERR Command not allowed inside a transaction".to_owned())
        }
        _ => None,
    }
}

impl Session {
    /// Discards the queue and the watched keys.
    pub(crate) fn end_multi(&mut self) {
        self.multi.queue = None;
        self.client.queued.store(-1, Ordering::Relaxed);
        self.unwatch();
    }

    /// Whether the connection watches any key.
    pub(crate) fn is_watching(&self) -> bool {
        self.client.watched.load(Ordering::Relaxed) > 0
    }

    /// Forgets the watched keys.
    pub(crate) fn unwatch(&mut self) {
        if unlikely!(self.is_watching()) {
            self.client.watched.store(0, Ordering::Relaxed);
            // In-flight WATCH results go to the old set.
            self.multi.watched = Arc::default();
        }
    }

    /// Queues a request inside MULTI. Returns `false` if it must run at once.
    #[inline(never)] // Keeps its hot caller short.
    pub(crate) fn try_queue(
        &mut self,
        server: &Server,
        request: &ScannedRequest<'_>,
        out: &mut Reply,
    ) -> bool {
        let ScannedRequest { args, spec: resolved, slot, .. } = *request;
        let limit = self.settings.client_query_buffer_limit;
        let is_authenticated = self.is_authenticated();
        let moved = resolved.ok().and_then(|spec| self.redirection(server, spec, args));
        let Some(queue) = &mut self.multi.queue else { return false };
        if let Ok(spec) = resolved
            && is_authenticated
            && let Err(denial) = self.login.check(spec, args)
        {
            cold_path();
            queue.is_aborted = true;
            self.set_last_command(spec.name);
            self.record_denial(server, denial, (spec, args), true);
            let mut line = denial.line(&self.login.user().name, spec);
            if spec.name == "exec" {
                self.end_multi();
                line.splice(..0, EXEC_ABORT_PREFIX.bytes());
            }
            out.error(line);
            return true;
        }
        let rejection = match resolved {
            Ok(spec) if runs_at_once(spec) => return false,
            Ok(_) if unlikely!(!is_authenticated) => "NOAUTH Authentication required.".to_owned(),
            Ok(spec) => match moved
                .or_else(|| multi_rejection(spec, || server.node.executor.local.is_together()))
            {
                Some(why) => why,
                None => {
                    queue.push(spec, args, slot);
                    self.client.queued.store(queue.commands.len() as _, Ordering::Relaxed);
                    if queue.bytes.len() <= limit {
                        out.queued();
                        return true;
                    }
                    "ERR the queued commands exceed client-query-buffer-limit".to_owned()
                }
            },
            Err(LookupError::Arity(spec)) if spec.name == "exec" => {
                self.end_multi();
                out.error(format!(
                    "{EXEC_ABORT_PREFIX}wrong number of arguments for 'exec' command"
                ));
                return true;
            }
            Err(error) => {
                cold_path();
                queue.is_aborted = true;
                error.write(args, out);
                return true;
            }
        };
        queue.is_aborted = true;
        out.error(rejection);
        true
    }

    /// Applies the effects of an EXEC that has been answered.
    pub(crate) fn settle_exec(&mut self, server: &Server, effects: ExecEffects, has_run: bool) {
        if has_run {
            self.select(effects.database);
        }
        let shown = effects.command_lines.into_iter().filter(|_| has_run).chain(effects.exec_line);
        shown.for_each(|line| server.node.pubsub.feed_monitors(line));
    }

    /// The same for an EXEC that was in flight, if its reply has just been drained.
    #[inline]
    pub(super) fn settle_answered_exec(&mut self, server: &Server) {
        if let Some(effects) = self.multi.unsettled.take_if(|_| self.pending == 0) {
            let has_run = self.replies.take_exec_outcome();
            self.settle_exec(server, *effects, has_run);
        }
    }

    /// Selects a database.
    pub(crate) fn select(&mut self, database: Database) {
        self.database = database;
        self.client.attributes.lock().database = database;
    }

    /// Whether EXEC must wait for earlier replies, which may concern its keys or carry the state of
    /// watched keys.
    pub(crate) fn exec_must_wait(&self, server: &Server, spec: &Spec) -> bool {
        let must_follow = |queued: QueuedCommand<'_>| {
            let args = queued.args();
            !is_publish(&args) && self.must_follow(server, queued.spec, &args, SentAs::Queued)
        };
        let mut queued = self.multi.commands();
        matches!(spec.run, ExecKind::Session(SessionCommand::Transaction(Transaction::Exec)))
            && (self.is_watching() || !self.order.is_empty() && queued.any(must_follow))
    }
}
