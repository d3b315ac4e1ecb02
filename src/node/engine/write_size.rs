//! The one estimate of a write's size before it runs, for backpressure.

use crate::common::Request;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::{self, TxnStep};
use kvorum_storage::store::vnode_read::VnodeRead;

use super::Engine;

/// The first command of a request that may log stored values again.
fn rewriting_command(request: &Request<'_>) -> Option<&'static Spec> {
    let rewriting = |step: &TxnStep<'_>| match step {
        TxnStep::Command(args) => lookup_internal(args).ok().filter(|it| it.rewrites_values()),
        TxnStep::Replied(_) => None,
    };
    match request.spec.run {
        ExecKind::Atomic(AtomicCommand::One | AtomicCommand::Exec) => {
            txn::TxnRequest::decode(request.args)?.steps.iter().find_map(rewriting)
        }
        _ => Some(request.spec).filter(|it| it.rewrites_values()),
    }
}

impl Engine {
    /// The bytes of a write's arguments, and its [rewritten size](Self::rewritten_size).
    pub(crate) fn write_size(&self, request: &Request<'_>, vnode: VnodeId) -> usize {
        request.size() + self.rewritten_size(request, vnode)
    }

    /// About how many bytes of stored values a write loads or logs again, under a memory limit.
    pub(crate) fn rewritten_size(&self, request: &Request<'_>, vnode: VnodeId) -> usize {
        if !self.has_memory_limit() || !request.writes() {
            return 0;
        }
        let rewriting = rewriting_command(request);
        if rewriting.is_none() && !self.store.may_lack_memory() {
            return 0;
        }
        let size_in = |keys: &VnodeRead<'_>, key| {
            keys.known_cold_size(key).or_else(|| {
                let (spec, size) = (rewriting?, keys.known_logged_size(key)?);
                Some(if spec.builds_value() { size.whole } else { size.with_ttl })
            })
        };
        let size_of = |(vnode, key)| {
            self.store.read_unless_busy(vnode, UnixMs(0), || None, |keys| size_in(keys, key))
        };
        self.keys_with_vnodes(request, vnode).filter_map(size_of).sum()
    }
}
