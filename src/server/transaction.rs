//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.
//!
//! Between MULTI and EXEC commands are only queued. EXEC makes one request of them
//! ([`crate::command::unit`]), which the coordinator of their keys runs as one step. What the connection
//! answers by itself is answered here, in the same order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use crate::command::key::database::index;
use crate::command::row::does::{Connection, Function, Kv, Own, Pubsub, Together, Transaction};
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Run, Spec};
use crate::command::table::refusal::Refusal;
use crate::command::table::resolve;
use crate::command::unit::{Draft, rows};
use crate::coordinator::contract::Override;
use crate::node::task::watches::Watches;
use crate::resp::reply::Reply;

use super::Server;
use super::functions;
use super::monitor::Shown;
use super::scripting::Called;
use super::session::Session;

const TOO_OLD: &str = "ERR PUBLISH in a transaction needs a newer release at all nodes";

/// What a connection has queued and what it watches.
#[derive(Debug, Default)]
pub(super) struct Unit {
    queue: Option<Queue>,
    watched: Arc<Watches>,
}

/// The commands since MULTI.
#[derive(Debug, Default)]
struct Queue {
    commands: Vec<(&'static Spec, Vec<Vec<u8>>)>,
    /// Bytes of their arguments.
    size: usize,
    /// One was refused, so nothing will run.
    is_void: bool,
}

impl Unit {
    /// Whether commands are queued.
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Forgets what is queued and watched.
    pub(super) fn clear(&mut self) {
        self.queue = None;
        self.unwatch();
    }

    /// The functions that queued commands call.
    pub(super) fn functions(&self) -> impl Iterator<Item = &[u8]> {
        let commands = self.queue.iter().flat_map(|queue| &queue.commands);
        let calls = |spec: &Spec| {
            matches!(spec.run, Run::Session(Own::Function(Function::Call | Function::CallRo)))
        };
        commands.filter(move |(spec, _)| calls(spec)).map(|(_, args)| &args[1][..])
    }

    /// Whether a queued command asks which libraries of functions there are.
    pub(super) fn asks_for_libraries(&self) -> bool {
        let mut commands = self.queue.iter().flat_map(|queue| &queue.commands);
        commands.any(|(spec, _)| functions::asks(spec))
    }

    fn unwatch(&mut self) {
        if !self.watched.is_empty() {
            // What is still on its way comes to the old one.
            self.watched = Arc::default();
        }
    }
}

/// Whether a request with these arguments runs at once although commands are queued.
fn runs_at_once(spec: &Spec) -> bool {
    match spec.run {
        Run::Session(Own::Transaction(what)) => what != Transaction::Unwatch,
        Run::Session(Own::Connection(what)) => matches!(what, Connection::Quit | Connection::Reset),
        _ => false,
    }
}

/// Why a command cannot be part of a unit; `is_together`: one node has all keys.
fn unfit(spec: &Spec, is_together: bool) -> Option<String> {
    match spec.run {
        Run::Everywhere(_) if is_together => None,
        Run::Everywhere(_) | Run::Mend(_) | Run::Session(Own::Kv(Kv::Quorum | Kv::Explain)) => {
            Some(format!("ERR {} is not supported inside MULTI", spec.name.to_ascii_uppercase()))
        }
        _ if spec.flags.has(Flag::NoMulti) => {
            Some("ERR Command not allowed inside a transaction".to_owned())
        }
        _ => None,
    }
}

fn owned(args: &[&[u8]]) -> Vec<Vec<u8>> {
    args.iter().map(|arg| arg.to_vec()).collect()
}

impl Session {
    /// Queues a request if there was a MULTI; `false` if it is to be run at once.
    pub(super) fn queues(&mut self, server: &Server, args: &[&[u8]], out: &mut Reply) -> bool {
        let limit = self.settings.client_query_buffer_limit;
        let is_admitted = self.is_admitted();
        let (database, databases) = (self.database, self.settings.databases);
        // It would stay chosen although nothing was done.
        let chooses = |spec: &Spec| {
            matches!(spec.run, Run::Session(Own::Connection(Connection::Select)))
                && index(args[1], databases).is_ok_and(|other| other != database)
        };
        let Some(queue) = &mut self.unit.queue else { return false };
        let refused = match resolve(args) {
            Ok(spec) if runs_at_once(spec) => return false,
            Ok(_) if !is_admitted => Some("NOAUTH Authentication required.".to_owned()),
            Ok(spec) if chooses(spec) => {
                Some("ERR SELECT of another database is not supported inside MULTI".to_owned())
            }
            Ok(spec) => match unfit(spec, server.node.requests.is_together()) {
                Some(why) => Some(why),
                None => {
                    queue.size += args.iter().map(|arg| arg.len()).sum::<usize>();
                    queue.commands.push((spec, owned(args)));
                    self.client.queued.fetch_add(1, Ordering::Relaxed);
                    (queue.size > limit)
                        .then(|| "ERR more is queued than client-query-buffer-limit".to_owned())
                }
            },
            Err(Refusal::Arity(spec)) if spec.name == "exec" => {
                self.unit.clear();
                self.client.queued.store(-1, Ordering::Relaxed);
                out.error(
                    "EXECABORT Transaction discarded because of: wrong number of arguments for \
                     'exec' command",
                );
                return true;
            }
            Err(refusal) => {
                queue.is_void = true;
                refusal.write(args, out);
                return true;
            }
        };
        match refused {
            Some(why) => {
                queue.is_void = true;
                out.error(why);
            }
            None => out.simple("QUEUED"),
        }
        true
    }

    /// Whether EXEC must wait for earlier replies: they may be about its keys, or tell what those held.
    pub(super) fn exec_waits(&self, server: &Server, spec: &Spec) -> bool {
        let must_follow = |(spec, args): &(&'static Spec, Vec<Vec<u8>>)| {
            let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
            self.must_follow(server, spec, &args, true)
        };
        let mut queued = self.unit.queue.iter().flat_map(|queue| &queue.commands);
        matches!(spec.run, Run::Session(Own::Transaction(Transaction::Exec)))
            && (!self.unit.watched.is_empty() || !self.order.is_empty() && queued.any(must_follow))
    }

    /// What a queued command is for the coordinator of its keys; `None`: it is answered here, in `out`.
    /// `holds`: the libraries of functions are among those keys.
    fn step(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        mut args: Vec<Vec<u8>>,
        holds: bool,
        out: &mut Reply,
    ) -> Option<(&'static Spec, Vec<Vec<u8>>)> {
        let sent: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
        let called = match spec.run {
            Run::Session(what) => Called::of(what),
            _ => None,
        };
        if let Some((spec, args)) = functions::unit(spec, &sent, holds) {
            if !server.node.links.all_know_databases() {
                out.error(functions::TOO_OLD);
                return None;
            }
            return Some((spec, owned(&args)));
        }
        if let Run::Session(Own::Pubsub(Pubsub::Publish | Pubsub::SPublish)) = spec.run {
            if !server.node.channels.all_know() {
                out.error(TOO_OLD);
                return None;
            }
            drop(sent);
            return Some((spec, args));
        }
        if let Run::Session(own) = spec.run
            && called.is_none()
        {
            self.run_here(server, spec, own, &sent, out);
            return None;
        }
        let renamed = match self.renamed(server, spec, &sent) {
            Ok(renamed) => renamed,
            Err(fault) => {
                out.error(fault.line());
                return None;
            }
        };
        if let Run::Everywhere(_) = spec.run {
            drop(sent);
            args.push(vec![self.database.0]);
            return Some((spec, args));
        }
        let Some(called) = called else {
            let other = (!renamed.is_empty()).then(|| owned(&renamed.put(&sent)));
            drop(sent);
            return Some((spec, other.unwrap_or(args)));
        };
        let stored = renamed.put(&sent);
        match called.prepare(server, self, &stored, holds) {
            Ok(script) => Some((script.spec, owned(&script.args(&stored)))),
            Err(why) => {
                out.error(why);
                None
            }
        }
    }

    fn exec(&mut self, server: &Server, asked: &[&[u8]], out: &mut Reply) {
        let Some(queue) = self.unit.queue.take() else {
            return out.error("ERR EXEC without MULTI");
        };
        self.client.queued.store(-1, Ordering::Relaxed);
        let watched = self.unit.watched.known();
        self.unit.unwatch();
        if queue.is_void {
            return out.error("EXECABORT Transaction discarded because of previous errors.");
        }
        let mut draft = Draft::new(&watched);
        let mut answered = Reply::new(self.protocol);
        let (count, mut runs, mut grows) = (queue.commands.len(), !watched.is_empty(), false);
        let mut holds = false;
        for (spec, args) in queue.commands {
            if server.node.channels.is_monitored() && Shown::of(spec) != Shown::Never {
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
                self.show_monitors(server, &args);
            }
            self.count_queued(server, spec);
            if self.caching.is_some() {
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
                self.note_queued(server, spec, &args);
            }
            let mark = answered.bytes.len();
            match self.step(server, spec, args, holds, &mut answered) {
                Some((spec, args)) => {
                    // What a script will write, nobody knows.
                    let may_grow =
                        matches!(spec.run, Run::Together(Together::Eval | Together::FCall));
                    (runs, grows) = (true, grows || may_grow || spec.flags.has(Flag::Denyoom));
                    holds |= matches!(spec.run, Run::Together(Together::Function));
                    draft.run(spec, args);
                }
                None => draft.replied(&answered.bytes[mark..]),
            }
        }
        if server.node.channels.is_monitored() {
            self.show_monitors(server, asked);
        }
        if !runs {
            out.array(count);
            out.bytes.extend_from_slice(&answered.bytes);
            return;
        }
        let unit = if grows { &rows::GROW } else { &rows::EXEC };
        let args = draft.finish(unit.name);
        let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
        self.run(server, unit, &args, None, self.asked, out);
    }

    fn watch(&mut self, server: &Server, args: &[&[u8]], out: &mut Reply) {
        if self.unit.is_open() {
            return out.error("ERR WATCH inside MULTI is not allowed");
        }
        let mut seen = BTreeSet::new();
        let mut keys = args[1..].to_vec();
        keys.retain(|&key| !self.unit.watched.has(key) && seen.insert(key));
        if keys.is_empty() {
            return out.ok();
        }
        let from = self.unit.watched.begin(keys.iter().copied());
        let count = keys.len().to_string();
        let mut request: SmallVec<[&[u8]; 8]> = SmallVec::new();
        request.extend([rows::WATCH.name.as_bytes(), count.as_bytes()]);
        request.extend(keys);
        let watched = self.unit.watched.clone();
        self.submit(
            server,
            &rows::WATCH,
            &request,
            None,
            Override::default(),
            out,
            |node, batch, request, out, replies| {
                node.watch(batch, request, out, replies, &watched, from)
            },
        );
    }
}

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Transaction,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Transaction::Multi if session.unit.is_open() => {
            out.error("ERR MULTI calls can not be nested");
        }
        Transaction::Multi => {
            session.unit.queue = Some(Queue::default());
            session.client.queued.store(0, Ordering::Relaxed);
            out.ok();
        }
        Transaction::Discard if !session.unit.is_open() => out.error("ERR DISCARD without MULTI"),
        Transaction::Discard => {
            session.unit.clear();
            session.client.queued.store(-1, Ordering::Relaxed);
            out.ok();
        }
        Transaction::Unwatch => {
            session.unit.unwatch();
            out.ok();
        }
        Transaction::Exec => session.exec(server, args, out),
        Transaction::Watch => session.watch(server, args, out),
    }
}
