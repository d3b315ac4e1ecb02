//! The session's side of the [precheck](kvorum_node::request::quorum::group_precheck) that a run of
//! writes needs at level `quorum`.

use smallvec::SmallVec;

use crate::Server;
use kvorum_command::key::database::is_stored_verbatim;
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::Flag;
use kvorum_command::table::resolve;
use kvorum_node::common::Submitted;
use kvorum_node::request::quorum::group_precheck::PrecheckResult;
use kvorum_resp::scanner::RequestScanner;

use super::Session;
use super::flow_control::ExpectedReply;
use super::look_ahead::ScannedRequest;
use super::pipeline::Arguments;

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
    /// Records that the next request was run.
    #[inline]
    pub(super) fn advance(&mut self) {
        self.requests = self.requests.saturating_sub(1);
    }

    /// Whether the next request has passed.
    #[inline]
    pub(super) fn has_passed(&self, server: &Server) -> bool {
        let is_valid = |(result, version): &(PrecheckResult, u64)| {
            result.is_passed() && *version == server.node.cluster.version()
        };
        self.requests > 0 && self.result.as_ref().is_some_and(is_valid)
    }
}

impl Session {
    /// Starts a precheck for the writes at the start of `input`, if `first` needs one. Returns
    /// whether the session must wait for it.
    #[inline(never)] // Common requests skip it.
    pub(super) fn begin_precheck(
        &mut self,
        server: &Server,
        first: &ScannedRequest<'_>,
        input: &[u8],
    ) -> bool {
        self.prechecked.requests == 0
            && (server.node.cluster.strictest().r > 1 || self.quorum_override.r.is_some())
            && self.order.is_empty()
            && !self.multi.is_open()
            && self.precheck_writes(server, first, input).is_some()
    }

    /// Whether a request is a permitted write of one key that is open in the main ring.
    fn can_precheck(&self, server: &Server, spec: &Spec, args: &[&[u8]]) -> bool {
        spec.flags.has(Flag::Write)
            && spec.has_one_key(args)
            && is_stored_verbatim(self.database, args[1], server.node.cluster.key_placement())
            && self.admit(server, spec, args).is_ok()
    }

    /// Looks past the look-ahead, so that a deep pipeline does not take many round trips.
    fn precheck_writes(
        &mut self,
        server: &Server,
        first: &ScannedRequest<'_>,
        mut input: &[u8],
    ) -> Option<()> {
        let node = &server.node;
        let spec = first.spec.ok().filter(|spec| {
            !node.cluster.is_default_linear() && self.can_precheck(server, spec, first.args)
        })?;
        let request = self.request(spec, first.args, first.slot);
        if !self.run.needs_precheck(&node.executor.router, &request, self.batch.now()) {
            return None;
        }
        let (mut scanner, limits) = (RequestScanner::new(), self.limits());
        let (mut keys, mut requests) = (SmallVec::<&[u8], 32>::new(), 0);
        while requests < PRECHECKED_MAX && input.first() == Some(&b'*') {
            let Ok(Some(length)) = scanner.scan(input, &limits) else { break };
            let args: Arguments<'_> = scanner.arguments().ranges().map(|at| &input[at]).collect();
            if !resolve(&args).is_ok_and(|spec| self.can_precheck(server, spec, &args)) {
                break;
            }
            if keys.last() != Some(&args[1]) {
                keys.push(args[1]);
            }
            (input, requests) = (&input[length..], requests + 1);
        }
        let version = node.cluster.version();
        let result =
            node.executor.router.begin_group_precheck(&mut self.batch, &keys, &self.replies)?;
        self.prechecked = PrecheckedRun { requests, result: Some((result, version)) };
        self.track_pending(Submitted::Pending, ExpectedReply::Ready);
        Some(())
    }
}
