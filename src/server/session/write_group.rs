//! Forms [write groups](crate::node::request::fast_path::write_group): consecutive requests with the same
//! single-key write command.

use crate::base::id::Slot;
use crate::command::key::database::is_stored_verbatim;
use crate::command::table::resolve;
use crate::node::common::Submitted;
use crate::resp::reply::Reply;

use super::Session;
use super::flow_control::ExpectedReply;
use super::pipeline::{Arguments, is_same};
use crate::server::Server;

impl Session {
    /// Runs as many of `requests` as can form a write group, and returns their number. `slots`
    /// holds the slots of their first arguments.
    pub(in crate::server) fn dispatch_write_group(
        &mut self,
        server: &Server,
        requests: &[(Arguments<'_>, usize)],
        slots: &[Slot],
        out: &mut Reply,
    ) -> usize {
        let [(first, _), (second, _), ..] = requests else { return 0 };
        if first[0] != second[0]
            || !self.order.is_empty()
            || !self.has_default_state(server)
            || self.measures_each()
        {
            return 0;
        }
        let spec = match resolve(first) {
            Ok(spec) if spec.is_single_key_write() && spec.is_single_key_nonblocking() => spec,
            _ => return 0,
        };
        let (node, mark) = (&server.node, out.bytes.len());
        let leading = self.request(spec, first, Some(slots[0]));
        let Some(mut group) = node.executor.begin_write_group(&self.batch, &leading, out) else {
            return 0;
        };
        out.protocol = self.protocol;
        let (placement, mut size) = (node.cluster.key_placement(), 0);
        for ((args, length), &slot) in requests.iter().zip(slots) {
            let (request, mark) = (self.request(spec, args, Some(slot)), out.bytes.len());
            let is_run = is_same(args[0], first[0])
                && spec.accepts_arg_count(args.len())
                && is_stored_verbatim(self.database, args[1], placement)
                && node.executor.run_in_write_group(&mut self.batch, &mut group, &request, out);
            if !is_run {
                break;
            }
            size += length;
            if out.bytes.get(mark) == Some(&b'-') {
                self.record_error(server, args, &out.bytes[mark..]);
            }
        }
        if group.writes() == 0 {
            return 0;
        }
        self.last_command = spec.name;
        self.timer.ran = Some(spec);
        self.record_w(server, &leading);
        match node.executor.end_write_group(&mut self.batch, &group, out, &self.replies) {
            Submitted::Replied => self.queue_reply(out, mark),
            pending => {
                (0..group.writes()).for_each(|_| self.track_pending(pending, ExpectedReply::Write));
                self.window.account(size);
            }
        }
        group.writes()
    }
}
