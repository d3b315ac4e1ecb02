//! One request: its row, its permission, and who runs it.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::warn;

use crate::base::id::{NodeId, Slot};
use crate::base::limits::KEY_SIZE_MAX;
use crate::command::args::blocking::patience;
use crate::command::key::database::{Renamed, is_plain};
use crate::command::row::does::{Kv, Own};
use crate::command::row::fault::Fault;
use crate::command::row::flags::Flag;
use crate::command::row::number::is;
use crate::command::row::spec::{Run, Spec};
use crate::command::table::help;
use crate::command::table::introspect;
use crate::command::table::refusal;
use crate::command::table::{self, resolve};
use crate::coordinator::contract::Override;
use crate::node::Node;
use crate::node::task::batch::Batch;
use crate::node::task::replies::Replies;
use crate::node::task::{Request, Submitted};
use crate::resp::reply::Reply;
use crate::ring::database::HEAD_SIZE;

use super::Server;
use super::monitor::{ONLY_WATCHES, Shown, fits_watchers};
use super::order::Asked;
use super::requests::{Arguments, is_same};
use super::session::{Blocked, Session, Talk};
use super::subscribers::{fits_listeners, is_pushed};
use super::window::Expected;
use super::{
    client, cluster, connection, functions, info, kv, latency, memory, saving, scripting, settings,
    slowlog, subscribers, transaction,
};

impl Session {
    /// Runs one request. Its reply is in `out`, or in the connection's ring, now or later.
    /// `slot` is that of the first argument, if it is known.
    pub(super) fn dispatch(
        &mut self,
        server: &Server,
        args: &[&[u8]],
        slot: Option<Slot>,
        out: &mut Reply,
    ) {
        out.protocol = self.protocol;
        let mark = out.bytes.len();
        if self.caching.is_some() {
            self.turn_caching();
        }
        if self.talk == Talk::SkipNext {
            self.talk = Talk::Skip;
        }
        match resolve(args) {
            _ if self.unit.is_open() && !is_http(args[0]) && self.queues(server, args, out) => {
                self.measured.ran = None;
            }
            Ok(spec) if self.monitors && !fits_watchers(spec) => out.error(ONLY_WATCHES),
            Ok(spec) if self.only_listens() && !fits_listeners(spec) => {
                out.error(format!(
                    "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                     RESET are allowed in this context",
                    spec.name
                ));
            }
            Ok(spec) => {
                self.last = spec.name;
                self.measured.ran = Some(spec);
                let is_shown = server.node.channels.is_monitored() && self.is_admitted();
                let shown = if is_shown { Shown::of(spec) } else { Shown::Never };
                if shown == Shown::Before {
                    self.show_monitors(server, args);
                }
                self.run(server, spec, args, slot, self.asked, out);
                if shown == Shown::After {
                    self.show_monitors(server, args);
                }
            }
            // A web page can make its reader's browser send this to any address. The next lines, which
            // the page has written, must not be taken for requests.
            Err(_) if is_http(args[0]) => {
                warn!(client = self.client.id, "a client speaks HTTP: its connection is closed");
                self.closing = true;
            }
            Err(refusal) => refusal.write(args, out),
        }
        if out.bytes.get(mark) == Some(&b'-') {
            self.note_error(server, args, &out.bytes[mark..]);
        }
        if self.is_hushed() && !resolve(args).is_ok_and(is_pushed) {
            out.bytes.truncate(mark);
        }
        if self.talk == Talk::Skip {
            self.talk = Talk::On;
        }
        self.place(out, mark);
    }

    /// Runs as many of these requests as ask the same command of the same key, if they are several and
    /// nothing stands against running them in one go. So many were run and answered.
    ///
    /// `slots` are those of their first arguments.
    pub(super) fn dispatch_row(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(args, _), others @ ..] = requests else { return 0 };
        let is_alike = |other: &Arguments<'_>, slot: Slot| {
            slot == slots[0]
                && other.len() > 1
                && is_same(other[0], args[0])
                && is_same(other[1], args[1])
        };
        let others = others.iter().zip(&slots[1..]).map(|((other, _), &slot)| (other, slot));
        let mut alike = others.take_while(|(other, slot)| is_alike(other, *slot)).peekable();
        let is_open =
            self.is_admitted() && !self.unit.is_open() && !server.node.engine.is_loading();
        if alike.peek().is_none()
            || !is_open
            || self.only_listens()
            || self.monitors
            || server.node.channels.is_monitored()
            || self.pending > 0
            || !self.touches
            || self.talk != Talk::On
        {
            return 0;
        }
        let Ok(spec) = resolve(args) else { return 0 };
        if !spec.writes_one_key()
            || args[1].len() > KEY_SIZE_MAX - HEAD_SIZE
            || !server.node.cluster.homes().keeps(args[1])
        {
            return 0;
        }
        self.last = spec.name;
        self.measured.ran = Some(spec);
        out.protocol = self.protocol;
        let request = self.request(spec, args, Some(slots[0]));
        self.note_w(server, &request);
        let others = alike.map(|(args, _)| &args[..]);
        let others = others.take_while(|args| spec.accepts(args.len()));
        let (requests, batch, full) = (&server.node.requests, &mut self.batch, self.write_at);
        if self.database.keeps(args[1]) {
            return requests.submit_row(batch, &request, others, full, out);
        }
        let key = self.database.stored(args[1]);
        let (first, others) = (about(&key, args), others.map(|args| about(&key, args)));
        let others: Vec<Arguments<'_>> = others.collect();
        let request = Request { args: &first, ..request };
        requests.submit_row(batch, &request, others.iter().map(|args| &args[..]), full, out)
    }

    /// A request of this connection for the node.
    pub(super) fn request<'a>(
        &self,
        spec: &'static Spec,
        args: &'a [&'a [u8]],
        slot: Option<Slot>,
    ) -> Request<'a> {
        Request {
            spec,
            args,
            slot,
            database: self.database,
            protocol: self.protocol,
            asked: self.asked,
            readonly: self.readonly,
            touches: self.touches || spec.is_touch(),
        }
    }

    /// A write is sent with these wishes: what WAIT may promise of it.
    pub(super) fn note_w(&mut self, server: &Server, request: &Request<'_>) {
        let w = server.node.cluster.least_w_for(request);
        self.wrote_aside |= server.node.cluster.is_aside(request);
        self.least_w = Some(self.least_w.map_or(w, |least| least.min(w)));
    }

    /// Whether the client does not want this command's reply (`CLIENT REPLY`).
    fn is_hushed(&self) -> bool {
        matches!(self.talk, Talk::Off | Talk::Skip)
    }

    /// Runs a request whose row is known, with these wishes for R and W.
    pub(super) fn run(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Option<Slot>,
        asked: Override,
        out: &mut Reply,
    ) {
        if !self.is_admitted() && !spec.flags.has(Flag::NoAuth) {
            return out.error("NOAUTH Authentication required.");
        }
        if server.node.engine.is_loading() && !spec.flags.has(Flag::Loading) {
            return out.error("LOADING Redis is loading the dataset in memory");
        }
        let homes = server.node.cluster.homes();
        let is_as_sent = || {
            args.iter().all(|arg| is_plain(self.database, arg, homes))
                && !spec.names_database()
                && (homes.is_plain() || !spec.derives_keys())
        };
        // The keys of a unit are found one command after the other.
        let is_unit = matches!(spec.run, Run::Together(_));
        if is_unit || is_as_sent() {
            return self.run_stored(server, spec, args, slot, asked, out);
        }
        match self.renamed(server, spec, args) {
            Ok(renamed) => {
                self.run_stored(server, spec, &renamed.put(args), slot, asked, out);
            }
            Err(fault) => out.error(fault.line()),
        }
    }

    /// The arguments of a request that are other ones where it is run.
    pub(super) fn renamed<'a>(
        &self,
        server: &Server,
        spec: &Spec,
        args: &[&'a [u8]],
    ) -> Result<Renamed, Fault<'a>> {
        Renamed::of(spec, args, self.database, self.databases(server), server.node.cluster.homes())
    }

    /// How many databases a command may name: one while a node of the cluster knows of no more.
    pub(super) fn databases(&self, server: &Server) -> u16 {
        if server.node.links.all_know_databases() { self.settings.databases } else { 1 }
    }

    /// Runs a request whose keys have the names that they are stored under.
    fn run_stored(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Option<Slot>,
        asked: Override,
        out: &mut Reply,
    ) {
        if let Run::Session(own) = spec.run {
            return self.run_here(server, spec, own, args, out);
        }
        self.submit(server, spec, args, slot, asked, out, Node::submit);
    }

    /// Hands a request to the node by `submit`.
    #[expect(clippy::too_many_arguments, reason = "a request, and who takes it")]
    pub(super) fn submit(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Option<Slot>,
        asked: Override,
        out: &mut Reply,
        submit: impl FnOnce(
            &Arc<Node>,
            &mut Batch,
            &Request<'_>,
            &mut Reply,
            &Arc<Replies>,
        ) -> Submitted,
    ) {
        let request = Request { asked, ..self.request(spec, args, slot) };
        if spec.flags.has(Flag::Write) {
            self.note_w(server, &request);
        }
        if self.caching.is_some() {
            self.note_kept(server, spec, args);
        }
        let routes_version = server.node.cluster.version();
        self.batch.has_run = false;
        let submitted = submit(&server.node, &mut self.batch, &request, out, &self.replies);
        if submitted == Submitted::Pending {
            self.note_order(server, &request, routes_version);
        }
        if submitted == Submitted::Pending && matches!(spec.run, Run::Together(_)) {
            self.may_speak = true;
        }
        if submitted == Submitted::Pending && spec.flags.has(Flag::Blocking) {
            // More than a clock can show is for ever.
            let patience = patience(spec, args);
            let until = patience.and_then(|patience| Instant::now().checked_add(patience));
            self.blocked = Some(Blocked { until });
        }
        let expected = match spec.flags.has(Flag::Write) {
            true => Expected::Write,
            false => Expected::Read,
        };
        self.submitted(submitted, expected);
    }

    /// Takes note of a reply that comes later.
    pub(super) fn submitted(&mut self, submitted: Submitted, expected: Expected) {
        if submitted == Submitted::Pending {
            self.pending += 1;
            self.window.enter(expected);
            if self.is_hushed() {
                self.replies.hush_last();
            }
        }
    }

    /// Commands that the connection answers by itself.
    pub(super) fn run_here(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        own: Own,
        args: &[&[u8]],
        out: &mut Reply,
    ) {
        match own {
            // Its length is right only with a subcommand, which has a row of its own.
            Own::Container => refusal::arity(spec, out),
            Own::Help => help_of(args[0], out),
            Own::Connection(what) => connection::run(server, self, what, spec, args, out),
            Own::Client(what) => client::run(server, self, what, spec, args, out),
            Own::Introspect(what) => introspect::run(what, args, out),
            Own::Config(what) => settings::run(server, self, what, args, out),
            Own::Cluster(what) => cluster::run(server, self, what, args, out),
            Own::Info(what) => info::run(server, what, args, out),
            Own::Saving(what) => saving::run(server, self, what, args, out),
            Own::Kv(what) => kv::run(server, self, what, spec, args, out),
            Own::Script(what) => scripting::run(server, self, what, args, out),
            Own::Function(what) => functions::run(server, self, what, spec, args, out),
            Own::Transaction(what) => transaction::run(server, self, what, args, out),
            Own::Pubsub(what) => subscribers::run(server, self, what, args, out),
            Own::Monitor => self.watch_commands(server, out),
            Own::Slowlog(what) => slowlog::run(server, what, args, out),
            Own::Latency(what) => latency::run(server, what, args, out),
            Own::Memory(what) => memory::run(server, what, out),
        }
    }

    /// Records a request whose reply comes later, if later ones may have to wait for it.
    fn note_order(&mut self, server: &Server, request: &Request<'_>, routes_version: u64) {
        let Request { spec, args, slot, asked, readonly, .. } = *request;
        let cluster = &server.node.cluster;
        let asks_replicas = cluster.quorum_for(request).strict() || asked.r.is_some_and(|r| r > 1);
        // Of a command in parts, only some may have run.
        let is_whole = matches!(spec.run, Run::Slot(_) | Run::Together(_));
        if self.batch.has_run && is_whole && !asks_replicas {
            return;
        }
        // A later read runs on this replica under READONLY, or if it also names a `quorum` key.
        let is_fifo = !asks_replicas && !readonly && !cluster.strictest().strict();
        let (has_wishes, runner) = (asked != Override::default(), runner(server));
        let asked = Asked { spec, args, slot, has_wishes, routes_version, runner };
        self.order.note(&asked, self.pending, is_fifo);
    }

    /// Whether a request must wait until the earlier ones are answered.
    pub(super) fn conflicts(&self, server: &Server, args: &[&[u8]]) -> bool {
        if self.pending == 0 || self.order.is_empty() && !self.unit.is_open() {
            return false;
        }
        let Ok(spec) = resolve(args) else { return false };
        if self.unit.is_open() {
            return self.exec_waits(server, spec);
        }
        if matches!(spec.run, Run::Session(Own::Kv(Kv::Quorum)))
            && let Some((spec, args)) = kv::wrapped_command(args)
        {
            return self.must_follow(server, spec, args, true);
        }
        self.must_follow(server, spec, args, self.asked != Override::default())
    }

    /// The same for one command. `is_alone`: no coordinator keeps it in line with others of its key.
    pub(super) fn must_follow(
        &self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        is_alone: bool,
    ) -> bool {
        let (routes_version, runner) = (server.node.cluster.version(), runner(server));
        let asked = Asked { spec, args, slot: None, has_wishes: is_alone, routes_version, runner };
        self.order.conflicts(&asked)
    }
}

/// The same request for another key, which is its first argument.
fn about<'a>(key: &'a [u8], args: &[&'a [u8]]) -> Arguments<'a> {
    let mut args = Arguments::from_slice(args);
    args[1] = key;
    args
}

/// Who runs requests for a key now.
fn runner(server: &Server) -> impl Fn(&[u8], Slot, bool) -> Option<NodeId> {
    let cluster = &server.node.cluster;
    |key, slot, writes| cluster.runs(key, slot, writes)
}

/// Whether this is the first word of a line that only HTTP has.
fn is_http(name: &[u8]) -> bool {
    is(name, "post") || is(name, "host:")
}

fn help_of(container: &[u8], out: &mut Reply) {
    if let Some(container) = table::lookup(container) {
        help::write(container, out);
    }
}
