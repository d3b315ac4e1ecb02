//! The short way of a connection's requests: most ask for one key, and nothing stands against answering them.
//!
//! ```text
//!  scanned together: │ GET a │ SET b 1 │ MULTI │ …        nothing open, awaited, watched or shown,
//!                    └─ at once ───────┘└ dispatched      and the node is alone: looked at once
//! ```

use crate::base::id::Slot;
use crate::command::key::database::is_plain;
use crate::command::row::does::{Connection, Own};
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Run, Spec};
use crate::command::table::resolve;
use crate::coordinator::contract::Override;
use crate::resp::reply::Reply;
use crate::ring::database::Database;

use super::Server;
use super::requests::{Arguments, is_same};
use super::session::{Session, Talk};

impl Session {
    /// Whether requests for one key may be [answered directly](Self::answer_directly) until another one was run.
    pub(super) fn is_direct(&self, server: &Server) -> bool {
        self.pending == 0 && self.is_usual(server) && server.node.requests.is_alone(&self.batch)
    }

    /// Whether the connection is as most are: nothing is open, chosen, watched or shown.
    pub(super) fn is_usual(&self, server: &Server) -> bool {
        self.talk == Talk::On
            && self.database == Database::FIRST
            && self.asked == Override::default()
            && self.touches
            && !self.closing
            && !self.monitors
            && !self.hears
            && !self.speaks_afar
            && self.held.is_none()
            && self.blocked.is_none()
            && self.caching.is_none()
            && self.is_admitted()
            && !self.unit.is_open()
            && !server.node.engine.is_loading()
            && !server.node.channels.is_monitored()
    }

    /// Answers the first of these requests if it is for one key or a PING, and those behind it that ask the same
    /// command; `slots` are those of their first arguments. So many were run: if none was, it must be
    /// [dispatched](Self::dispatch).
    pub(super) fn answer_directly(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), ..] = requests else { return 0 };
        let Ok(spec) = resolve(first) else { return 0 };
        let is_ping =
            first.len() == 1 && matches!(spec.run, Run::Session(Own::Connection(Connection::Ping)));
        if !is_ping && !spec.asks_one_key() {
            return 0;
        }
        out.protocol = self.protocol;
        let (writes, mut run) = (spec.flags.has(Flag::Write), 0);
        let most =
            if self.measures_each() || !spec.subcommands.is_empty() { 1 } else { requests.len() };
        while run < most && out.bytes.len() < self.write_at {
            let (args, mark) = (&requests[run].0, out.bytes.len());
            if run > 0 && (args.len() != first.len() || !is_same(args[0], first[0])) {
                break;
            }
            if writes && slots.get(run + 1) == Some(&slots[run]) {
                // A row is measured by itself.
                if run > 0 {
                    break;
                }
                let row = self.dispatch_row(server, requests, slots, out);
                if row > 0 {
                    return row;
                }
            }
            if is_ping {
                out.simple("PONG");
            } else if !self.answer_one(server, spec, args, slots[run], out) {
                break;
            }
            (self.last, self.measured.ran, run) = (spec.name, Some(spec), run + 1);
            if out.bytes.get(mark) == Some(&b'-') {
                self.note_error(server, args, &out.bytes[mark..]);
                break;
            }
        }
        if writes && run > 0 {
            // There is one copy, and so much was waited for.
            self.least_w = Some(1);
        }
        run
    }

    #[inline]
    fn answer_one(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Slot,
        out: &mut Reply,
    ) -> bool {
        let request = self.request(spec, args, Some(slot));
        is_plain(self.database, args[1], server.node.cluster.homes())
            && server.node.requests.answer_at_once(&mut self.batch, &request, out)
    }
}
