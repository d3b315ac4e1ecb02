//! The session's fast path for single-key commands and PING.
//!
//! ```text
//!  scanned together: │ GET a │ SET b 1 │ MULTI │ …
//!                    └─ fast path ─────┘└ general dispatch
//! ```
//!
//! Its preconditions are checked once for a run of requests: the session is in its default state,
//! no reply is pending, and the node needs no other replica.

use crate::base::id::Slot;
use crate::command::key::database::is_stored_verbatim;
use crate::command::spec::flags::Flag;
use crate::command::spec::handler::{Connection, SessionCommand};
use crate::command::spec::{ExecKind, Spec};
use crate::command::table::resolve;
use crate::coordinator::quorum::QuorumOverride;
use crate::resp::reply::Reply;
use crate::ring::database::Database;

use super::pipeline::{Arguments, is_same};
use super::{ReplyMode, Session};
use crate::server::Server;

impl Session {
    /// Whether the [fast path](Self::run_fast_path) may be used. Valid until a request takes
    /// another path.
    pub(in crate::server) fn can_use_fast_path(&self, server: &Server) -> bool {
        self.pending == 0
            && self.has_default_state(server)
            && server.node.executor.can_use_single_node_path(&self.batch)
    }

    /// Whether no transaction, connection option, subscription, pause, tracking or monitoring
    /// applies, the client is authenticated and the node has loaded its data.
    pub(in crate::server) fn has_default_state(&self, server: &Server) -> bool {
        self.reply_mode == ReplyMode::On
            && self.database == Database::FIRST
            && self.quorum_override == QuorumOverride::default()
            && self.touches
            && !self.closing
            && !self.is_monitor
            && !self.accepts_pushes
            && !self.publishes_remotely
            && self.pause_mode.is_none()
            && self.blocked.is_none()
            && self.tracking.is_none()
            && self.is_authenticated()
            && !self.multi.is_open()
            && !server.node.engine.is_loading()
            && !server.node.pubsub.is_monitored()
    }

    /// Runs the first request if it is a single-key command or PING, and the following ones with
    /// the same command. `slots` holds the slots of their first arguments. Returns how many ran; if
    /// none did, the first must be [dispatched](Self::dispatch).
    pub(in crate::server) fn run_fast_path(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), ..] = requests else { return 0 };
        let Ok(spec) = resolve(first) else { return 0 };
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
            if run > 0 && (args.len() != first.len() || !is_same(args[0], first[0])) {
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
            } else if !self.run_one_fast(server, spec, args, slots[run], out) {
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
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Slot,
        out: &mut Reply,
    ) -> bool {
        let request = self.request(spec, args, Some(slot));
        is_stored_verbatim(self.database, args[1], server.node.cluster.key_placement())
            && server.node.executor.execute_single_node(&mut self.batch, &request, out)
    }
}
