//! Detects *orphan writes*: those whose author is an incarnation that has ended. No stream brings
//! them to the other replicas, so a node that learns of one must pass it on.
//!
//! A key that keeps changing differs in every exchange. Its old orphans must not count again, or
//! each exchange would schedule the next.

use crate::common::clock;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_causality::context::CountedDot;
use kvorum_value::record::Record;

use super::ReplicaReceiver;

/// The orphan writes in a key's version vector and in its dot cloud. Empty if they are on disk.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct KnownOrphans([Vec<CountedDot>; 2]);

impl ReplicaReceiver {
    /// Call before `record` is merged. `None` if it has no orphan above the GC watermark.
    pub(super) fn orphan_check(
        &self,
        vnode: VnodeId,
        key: &[u8],
        record: &Record<'_>,
    ) -> Option<KnownOrphans> {
        let watermark = self.engine.store.watermark(vnode);
        let has_any = record.has_write_by(&watermark, |actor| self.has_ended(actor));
        has_any.then(|| self.known_orphans(vnode, key))
    }

    /// Whether the merge since that check may have brought one.
    pub(super) fn has_new_orphans(
        &self,
        vnode: VnodeId,
        key: &[u8],
        before: Option<KnownOrphans>,
    ) -> bool {
        before.is_some_and(|before| {
            before == KnownOrphans::default() || before != self.known_orphans(vnode, key)
        })
    }

    fn has_ended(&self, actor: Actor) -> bool {
        actor != self.engine.actor() && self.engine.node_state.is_over(actor)
    }

    fn known_orphans(&self, vnode: VnodeId, key: &[u8]) -> KnownOrphans {
        let context = self.engine.store.read(vnode, clock::now(), |keys| keys.context(key));
        let context = context.unwrap_or_default();
        KnownOrphans([context.vector(), context.cloud()].map(|marks| {
            marks.iter().copied().filter(|mark| self.has_ended(mark.dot.actor)).collect()
        }))
    }
}
