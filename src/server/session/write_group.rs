//! The session's side of [write groups](crate::node::request::fast_path::write_group), and of the
//! [precheck](crate::node::request::quorum::group_precheck) that they need at level `quorum`.

use smallvec::SmallVec;

use crate::base::id::Slot;
use crate::command::key::database::is_stored_verbatim;
use crate::command::spec::Spec;
use crate::node::common::Submitted;
use crate::node::request::quorum::group_precheck::PrecheckResult;
use crate::resp::reply::Reply;
use crate::resp::scanner::RequestScanner;
use crate::server::Server;

use super::Session;
use super::flow_control::ExpectedReply;
use super::pipeline::{Arguments, StopReason, is_same};

/// The most requests that one precheck covers.
const PRECHECKED_MAX: usize = 1_024;

/// The next requests of the input, for which a precheck was made.
#[derive(Debug, Default)]
pub(super) struct PrecheckedRun {
    requests: usize,
    /// The result, and the routing version that it is valid for.
    result: Option<(PrecheckResult, u64)>,
}

impl PrecheckedRun {
    /// Records that the next `count` requests were run, on any path.
    #[inline]
    pub(super) fn advance(&mut self, count: usize) {
        self.requests = self.requests.saturating_sub(count);
    }

    /// How many of the next requests have passed.
    fn passed(&self, routes_version: u64) -> usize {
        match &self.result {
            Some((result, version)) if *version == routes_version && result.is_passed() => {
                self.requests
            }
            _ => 0,
        }
    }
}

impl Session {
    /// Runs as many of `requests` as can form a write group, and returns their number. `slots`
    /// holds the slots of their first arguments, and `input` begins with them.
    ///
    /// # Errors
    /// Nothing was run, because the session must wait for a precheck first.
    pub(in crate::server) fn dispatch_write_group(
        &mut self,
        server: &Server,
        (requests, input): (&[(Arguments<'_>, usize)], &[u8]),
        slots: &[Slot],
        out: &mut Reply,
    ) -> Result<usize, StopReason> {
        let [(first, _), others @ ..] = requests else { return Ok(0) };
        let is_run = others.first().is_some_and(|(second, _)| first[0] == second[0]);
        if !is_run && self.prechecked.requests == 0 {
            return Ok(0);
        }
        if !self.order.is_empty() || self.measures_each() {
            return Ok(0);
        }
        let spec = match self.admit_fast_path(server, first) {
            Some(spec) if spec.is_single_key_write() && spec.is_single_key_nonblocking() => spec,
            _ => return Ok(0),
        };
        let (node, mark) = (&server.node, out.bytes.len());
        let leading = self.request(spec, first, Some(slots[0]));
        let Some(mut group) = node.executor.begin_write_group(&self.batch, &leading, out) else {
            return Ok(0);
        };
        let limit = match group.needs_precheck() {
            true if self.prechecked.requests == 0 => {
                return self.begin_precheck(server, spec, first[0], input).map_or(Ok(0), Err);
            }
            true => self.prechecked.passed(node.cluster.version()),
            false => requests.len(),
        };
        out.protocol = self.protocol;
        let mut size = 0;
        for ((args, length), &slot) in requests.iter().zip(slots).take(limit) {
            let (request, mark) = (self.request(spec, args, Some(slot)), out.bytes.len());
            let is_run = self.can_join_group(server, (spec, first[0]), args)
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
            return Ok(0);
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
        Ok(group.writes())
    }

    /// Whether `args` calls this command, spelled `name`, on a permitted key that is open in the
    /// main ring.
    #[inline]
    fn can_join_group(
        &self,
        server: &Server,
        (spec, name): (&Spec, &[u8]),
        args: &[&[u8]],
    ) -> bool {
        is_same(args[0], name)
            && spec.accepts_arg_count(args.len())
            && is_stored_verbatim(self.database, args[1], server.node.cluster.key_placement())
            && self.is_permitted(spec, args)
    }

    /// Starts a precheck for the run of writes at the start of `input`. It looks past the
    /// look-ahead, so that a deep pipeline does not take a round trip for each group.
    fn begin_precheck(
        &mut self,
        server: &Server,
        spec: &Spec,
        name: &[u8],
        mut input: &[u8],
    ) -> Option<StopReason> {
        let (mut scanner, limits) = (RequestScanner::new(), self.limits());
        let (mut keys, mut requests) = (SmallVec::<[&[u8]; 32]>::new(), 0);
        while requests < PRECHECKED_MAX && input.first() == Some(&b'*') {
            let Ok(Some(length)) = scanner.scan(input, &limits) else { break };
            let args: Arguments<'_> = scanner.arguments().ranges().map(|at| &input[at]).collect();
            if args.is_empty() || !self.can_join_group(server, (spec, name), &args) {
                break;
            }
            if keys.last() != Some(&args[1]) {
                keys.push(args[1]);
            }
            (input, requests) = (&input[length..], requests + 1);
        }
        let node = &server.node;
        let version = node.cluster.version();
        let result = node.executor.begin_group_precheck(&mut self.batch, &keys, &self.replies)?;
        self.prechecked = PrecheckedRun { requests, result: Some((result, version)) };
        self.track_pending(Submitted::Pending, ExpectedReply::Ready);
        Some(StopReason::AwaitReplies)
    }
}
