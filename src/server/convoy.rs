//! Which of a connection's requests go as a [convoy](crate::node::request::convoy): neighbours that ask the same write
//! of one key each.

use crate::base::id::Slot;
use crate::command::key::database::is_plain;
use crate::command::table::resolve;
use crate::node::task::Submitted;
use crate::resp::reply::Reply;

use super::Server;
use super::requests::{Arguments, is_same};
use super::session::Session;
use super::window::Expected;

impl Session {
    /// Runs as many of these requests as can be a convoy; `slots` are those of their first arguments. So many were run.
    pub(super) fn dispatch_convoy(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), (second, _), ..] = requests else { return 0 };
        if first[0] != second[0]
            || !self.order.is_empty()
            || !self.is_usual(server)
            || self.measures_each()
        {
            return 0;
        }
        let spec = match resolve(first) {
            Ok(spec) if spec.writes_one_key() && spec.asks_one_key() => spec,
            _ => return 0,
        };
        let (node, mark) = (&server.node, out.bytes.len());
        let leading = self.request(spec, first, Some(slots[0]));
        let Some(mut convoy) = node.requests.begin_convoy(&self.batch, &leading, out) else {
            return 0;
        };
        out.protocol = self.protocol;
        let (homes, mut size) = (node.cluster.homes(), 0);
        for ((args, length), &slot) in requests.iter().zip(slots) {
            let (request, mark) = (self.request(spec, args, Some(slot)), out.bytes.len());
            let is_run = is_same(args[0], first[0])
                && spec.accepts(args.len())
                && is_plain(self.database, args[1], homes)
                && node.requests.run_in_convoy(&mut self.batch, &mut convoy, &request, out);
            if !is_run {
                break;
            }
            size += length;
            if out.bytes.get(mark) == Some(&b'-') {
                self.note_error(server, args, &out.bytes[mark..]);
            }
        }
        if convoy.writes() == 0 {
            return 0;
        }
        self.last = spec.name;
        self.measured.ran = Some(spec);
        self.note_w(server, &leading);
        match node.requests.end_convoy(&mut self.batch, &convoy, out, &self.replies) {
            Submitted::Replied => self.place(out, mark),
            pending => {
                (0..convoy.writes()).for_each(|_| self.submitted(pending, Expected::Write));
                self.window.weigh(size);
            }
        }
        convoy.writes()
    }
}
