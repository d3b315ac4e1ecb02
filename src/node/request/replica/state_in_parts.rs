//! Replica side of an entry that a peer's exchange sends in [parts](kvorum_value::state_part).
//!
//! ```text
//!  link ─► part ─► part ─► … ─► End ─► blocking thread: merge, log ─► acknowledged
//! ```
//!
//! The peer's exchanges send nothing else until End is acknowledged. Its stream goes on.

use crate::request::Executor;
use crate::request::offload::OFF_LOCK_ATTEMPTS;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::wire::WireError;
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::error;
use kvorum_runtime::task::{block_in_place, spawn_blocking};
use kvorum_storage::store::merge::MergeOutcome;
use kvorum_value::entry::Entry;
use kvorum_value::record::Record;
use kvorum_value::state_part::{PartAssembly, StatePart};

use super::ReplicaReceiver;
use super::merge::MergeResult;
use super::screening::{IncomingState, Screening, StateSender};

impl ReplicaReceiver {
    /// Adds a part to the state that is arriving on a link. Returns its key and entry once it is
    /// complete.
    pub(crate) fn add_state_part(
        &self,
        arriving: &mut Option<Box<PartAssembly>>,
        bytes: &[u8],
    ) -> Result<Option<Box<PartAssembly>>, WireError> {
        let (store, begun) = (&self.engine.store, arriving.take());
        block_in_place(|| {
            let part = StatePart::decode(bytes, store.seed())?;
            let assembly = match part.index {
                0 => Some(Box::new(PartAssembly::new(part.key, store.seed(), store.memory_cap()))),
                _ => begun.filter(|begun| begun.expects(&part)),
            };
            let mut assembly = assembly.ok_or(WireError::Malformed("order of parts"))?;
            let is_end = part.is_end();
            assembly.add(part)?;
            if is_end {
                return Ok(Some(assembly));
            }
            *arriving = Some(assembly);
            Ok(None)
        })
    }

    /// Merges a complete state from `peer` in the background, and passes the result to `done` once
    /// it is in the WAL. If that fails, the link is closed, so that the exchange starts again.
    pub(crate) fn merge_assembled(
        &self,
        (peer, peer_watermark): (MemberIndex, Watermark),
        vnode: VnodeId,
        assembly: Box<PartAssembly>,
        done: impl FnOnce(MergeResult) + Send + 'static,
    ) {
        let Some(executor) = self.executor.upgrade() else { return };
        spawn_blocking(move || {
            if !executor.receiver.accepts_changes_for(vnode) {
                return done(MergeResult::default());
            }
            let (key, theirs) = assembly.finish();
            let sender = StateSender { peer, watermark: &peer_watermark };
            match executor.screen_and_merge_state(sender, vnode, &key, theirs) {
                Some(merged) => done(merged),
                None => executor.replication.close_link(peer),
            }
        });
    }
}

impl Executor {
    fn screen_and_merge_state(
        &self,
        sender: StateSender<'_>,
        vnode: VnodeId,
        key: &[u8],
        theirs: Entry,
    ) -> Option<MergeResult> {
        let (mut batch, record) = (self.batch(), &Record::FullState(theirs.clone()));
        self.begin(&mut batch);
        let state = IncomingState { sender, vnode, key, record, bytes: None };
        match self.receiver.screen.screen(&mut batch, state).ok()? {
            Screening::Merge => self.merge_state(vnode, key, &theirs, sender.watermark),
            Screening::MergeNewWrites => self.merge_state(vnode, key, &theirs, &Watermark::NONE),
            Screening::MergeInstead(entry) => {
                self.merge_state(vnode, key, &entry, sender.watermark)
            }
            Screening::Defer => Some(MergeResult { is_stored: true, ..MergeResult::default() }),
        }
    }

    pub(super) fn merge_state(
        &self,
        vnode: VnodeId,
        key: &[u8],
        theirs: &Entry,
        peer_watermark: &Watermark,
    ) -> Option<MergeResult> {
        let history = Record::FullState(Entry::from_context(theirs.context().clone()));
        let before = self.receiver.orphan_check(vnode, key, &history);
        let merge = || self.engine.store.merge_in_parts(vnode, key, theirs.clone(), peer_watermark);
        let merged = (0..OFF_LOCK_ATTEMPTS).find_map(|_| merge().transpose())?;
        let merged = merged
            .inspect_err(|why| error!(vnode = vnode.0, %why, "cannot store a peer's large entry"))
            .ok()?;
        if merged == MergeOutcome::Changed {
            self.cluster.unsettled.on_change(&self.engine.node_state, PendingSync::on_key_repaired);
        }
        let mut batch = self.batch();
        self.begin(&mut batch);
        self.engine.require_commit(&mut batch, vnode);
        self.commit_batch_blocking(&mut batch).ok()?;
        let is_orphan =
            merged == MergeOutcome::Changed && self.receiver.has_new_orphans(vnode, key, before);
        Some(MergeResult { is_stored: true, is_orphan, ..MergeResult::default() })
    }
}
