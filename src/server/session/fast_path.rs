//! The session's side of the [fast paths](crate::node::request::fast_path): finds runs of requests
//! in a pipeline that the executor can take together.
//!
//! ```text
//!  │ GET a │ SET b 1 │      │ LPUSH q a │ LPUSH q b │      │ SET a 1 │ SET b 2 │
//!  └ single node ────┘      └ same-key run ─────────┘      └ leader run ───────┘
//! ```
//!
//! Each begins with [`Session::admit_fast_path`], and returns how many requests it has run. If
//! that is none, the first one takes the general path.

use smallvec::SmallVec;

use crate::base::id::Slot;
use crate::base::limits::KEY_SIZE_MAX;
use crate::command::key::database::is_stored_verbatim;
use crate::command::spec::flags::Flag;
use crate::command::spec::handler::{Connection, SessionCommand};
use crate::command::spec::{ExecKind, Spec};
use crate::node::common::{Request, Submitted};
use crate::node::request::admission::FastPathPermit;
use crate::resp::reply::Reply;
use crate::ring::database::HEADER_SIZE;

use super::Session;
use super::flow_control::ExpectedReply;
use super::pipeline::{Arguments, is_same};
use crate::server::Server;

impl Session {
    /// On a single node, runs the first request if it is a single-key command or PING, and the
    /// following ones with the same command. `slots` holds the slots of their first arguments.
    pub(in crate::server) fn dispatch_single_node(
        &mut self,
        server: &Server,
        permit: &mut Option<FastPathPermit>,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), ..] = requests else { return 0 };
        let Some(spec) = self.admit_fast_path(server, first) else { return 0 };
        let is_ping = first.len() == 1
            && matches!(spec.run, ExecKind::Session(SessionCommand::Connection(Connection::Ping)));
        if !is_ping && !spec.is_single_key_nonblocking() {
            return 0;
        }
        out.protocol = self.protocol;
        let (writes, mut run) = (spec.flags.has(Flag::Write), 0);
        let limit =
            if self.measures_each() || !spec.subcommands.is_empty() { 1 } else { requests.len() };
        while run < limit && out.bytes.len() < self.write_at {
            let (args, mark) = (&requests[run].0, out.bytes.len());
            let is_alike = || args.len() == first.len() && is_same(args[0], first[0]);
            if run > 0 && !(is_alike() && self.is_permitted(spec, args)) {
                break;
            }
            if writes && slots.get(run + 1) == Some(&slots[run]) {
                // A same-key run is measured separately.
                if run > 0 {
                    break;
                }
                let same_key = self.dispatch_same_key(server, requests, slots, out);
                if same_key > 0 {
                    return same_key;
                }
            }
            if is_ping {
                out.simple("PONG");
            } else if !self.run_one_fast(server, permit, spec, args, slots[run], out) {
                break;
            }
            (self.last_command, self.timer.ran, run) = (spec.name, Some(spec), run + 1);
            if out.bytes.get(mark) == Some(&b'-') {
                self.record_error(server, args, &out.bytes[mark..]);
                break;
            }
        }
        if writes && run > 0 {
            // There is one copy, so the effective W is 1.
            self.min_w = Some(1);
        }
        run
    }

    #[inline]
    fn run_one_fast(
        &mut self,
        server: &Server,
        permit: &mut Option<FastPathPermit>,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Slot,
        out: &mut Reply,
    ) -> bool {
        let request = self.request(spec, args, Some(slot));
        is_stored_verbatim(self.database, args[1], server.node.cluster.key_placement())
            && server.node.executor.execute_single_node(&mut self.batch, permit, &request, out)
    }

    /// Runs a same-key run: several consecutive requests with the same command and key, if they can
    /// be executed together. Returns how many were run and answered.
    ///
    /// `slots` holds the slots of their first arguments.
    pub(in crate::server) fn dispatch_same_key(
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
        if alike.peek().is_none() || self.pending > 0 {
            return 0;
        }
        let Some(spec) = self.admit_fast_path(server, args) else { return 0 };
        if !spec.is_single_key_write()
            || args[1].len() > KEY_SIZE_MAX - HEADER_SIZE
            || !server.node.cluster.key_placement().is_open_in_main_ring(args[1])
        {
            return 0;
        }
        self.last_command = spec.name;
        self.timer.ran = Some(spec);
        out.protocol = self.protocol;
        let request = self.request(spec, args, Some(slots[0]));
        self.record_w(server, &request);
        let others = alike.map(|(args, _)| &args[..]);
        let login = &self.login;
        let others = others.take_while(|args| {
            spec.accepts_arg_count(args.len()) && login.check(spec, args).is_ok()
        });
        let (executor, batch, full) = (&server.node.executor, &mut self.batch, self.write_at);
        let mut errors = Vec::new();
        let run = if self.database.is_stored_verbatim(args[1]) {
            executor.submit_same_key_run(batch, &request, others, full, out, &mut errors)
        } else {
            let key = self.database.stored(args[1]);
            let others: Vec<Arguments<'_>> = others.map(|args| with_key(&key, args)).collect();
            let request = Request { args: &with_key(&key, args), ..request };
            let others = others.iter().map(|args| &args[..]);
            executor.submit_same_key_run(batch, &request, others, full, out, &mut errors)
        };
        for mark in errors {
            self.record_error(server, args, &out.bytes[mark..]);
        }
        run
    }

    /// On the leader of a default keyspace of level `linear`, runs the first request if it is a
    /// single-key command, and the following ones with the same command. `slots` holds the slots of
    /// their first arguments.
    pub(in crate::server) fn dispatch_leader_run(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), ..] = requests else { return 0 };
        let Some(leader) = server.node.executor.serving_leader() else { return 0 };
        let spec = match self.admit_fast_path(server, first) {
            Some(spec) if spec.is_single_key_nonblocking() && self.order.is_empty() => spec,
            _ => return 0,
        };
        let placement = server.node.cluster.key_placement();
        let is_alike = |(args, _): &(&[&[u8]], Slot)| {
            is_same(args[0], first[0])
                && spec.accepts_arg_count(args.len())
                && is_stored_verbatim(self.database, args[1], placement)
                && self.is_permitted(spec, args)
        };
        let all = requests.iter().zip(slots).map(|((args, _), &slot)| (&args[..], slot));
        let limit = if self.measures_each() { 1 } else { requests.len() };
        let alike: SmallVec<[_; 32]> = all.take(limit).take_while(is_alike).collect();
        let request = self.request(spec, first, Some(slots[0]));
        let (batch, full, mut errors) = (&mut self.batch, self.write_at, Vec::new());
        out.protocol = self.protocol;
        let run = leader.submit_leader_run(
            batch,
            &request,
            &alike,
            full,
            out,
            &self.replies,
            &mut errors,
        );
        if run == 0 {
            return 0;
        }
        (self.last_command, self.timer.ran) = (spec.name, Some(spec));
        errors.iter().for_each(|error| self.record_error(server, first, error));
        let writes = spec.flags.has(Flag::Write);
        if writes {
            self.record_w(server, &request);
        }
        let expected = if writes { ExpectedReply::Write } else { ExpectedReply::Read };
        (0..run).for_each(|_| self.track_pending(Submitted::Pending, expected));
        self.window.account(requests[..run].iter().map(|(_, length)| length).sum());
        run
    }
}

/// The same request with `key` as its first argument.
fn with_key<'a>(key: &'a [u8], args: &[&'a [u8]]) -> Arguments<'a> {
    let mut args = Arguments::from_slice(args);
    args[1] = key;
    args
}
