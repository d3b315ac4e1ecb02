//! The short way of a connection's requests: most ask for one key, and nothing stands against answering them.
//!
//! ```text
//!  scanned together: │ GET a │ SET b 1 │ MULTI │ …        nothing open, awaited, watched or shown,
//!                    └─ at once ───────┘└ dispatched      and the node is alone: looked at once
//! ```

use crate::base::id::Slot;
use crate::command::key::database::is_plain;
use crate::command::row::flags::Flag;
use crate::command::table::resolve;
use crate::coordinator::contract::Override;
use crate::resp::reply::Reply;
use crate::ring::database::Database;

use super::Server;
use super::requests::Arguments;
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

    /// Answers the first of these requests if it is for one key, or those that are [in a row](Self::dispatch_row)
    /// with it; `slots` are those of their first arguments. So many were run: if none was, it must be
    /// [dispatched](Self::dispatch).
    pub(super) fn answer_directly(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let ([(args, _), others @ ..], &[slot, ..]) = (requests, slots) else { return 0 };
        if out.bytes.len() >= self.write_at {
            return 0;
        }
        let is_next_alike = others.first().is_some_and(|(next, _)| next.get(1) == args.get(1));
        let row = if is_next_alike { self.dispatch_row(server, requests, slots, out) } else { 0 };
        if row > 0 { row } else { usize::from(self.answer_one(server, args, slot, out)) }
    }

    fn answer_one(&mut self, server: &Server, args: &[&[u8]], slot: Slot, out: &mut Reply) -> bool {
        let Ok(spec) = resolve(args) else { return false };
        if !spec.asks_one_key() || !is_plain(self.database, args[1], server.node.cluster.homes()) {
            return false;
        }
        let request = self.request(spec, args, Some(slot));
        out.protocol = self.protocol;
        let mark = out.bytes.len();
        if !server.node.requests.answer_at_once(&mut self.batch, &request, out) {
            return false;
        }
        self.last = spec.name;
        self.measured.ran = Some(spec);
        if spec.flags.has(Flag::Write) {
            // There is one copy, and so much was waited for.
            self.least_w = Some(1);
        }
        if out.bytes.get(mark) == Some(&b'-') {
            self.note_error(server, args, &out.bytes[mark..]);
        }
        true
    }
}
