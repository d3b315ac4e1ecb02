//! In unit tests and simulations, each start from a checkpoint is compared with a full replay.
//!
//! The two may differ only in the dead keys and the causal history that the GC watermark drops without a
//! frame.

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;

use super::checkpoint::ReplayStarts;
use super::rebuild::{VnodeShare, rebuild};
use super::repairs::ParityRepairs;
use super::{LaneReader, RecoveryProgress, RecoveryReport, ReplaySegment};
use crate::log::Log;
use crate::log::scan::LaneIdentity;
use crate::store::Store;
use crate::store::checkpoint::comparison::assert_same_vnode;

const IS_ENABLED: Threshold<bool> = Threshold { product: false, tests: true };

/// Checks `store`, whose recovery has ended with `report`.
///
/// # Panics
/// If it differs from a full replay of an intact log.
pub(super) fn check_start(
    log: &Log,
    store: &Store,
    report: &RecoveryReport,
    (plans, repairs): (&[Vec<ReplaySegment>], &ParityRepairs),
) {
    if !IS_ENABLED.get() || !store.checkpoint.was_restored() || !report.deferred.is_empty() {
        return;
    }
    let (replayed, layout) = (Store::new(log.layout().vnodes, store.seed()), log.layout());
    let vnodes = (0..store.vnode_count()).map(VnodeId);
    for vnode in vnodes.clone() {
        replayed.set_only_replica(vnode, store.state(vnode).is_only_replica);
    }
    let (starts, progress) = (ReplayStarts::default(), RecoveryProgress::default());
    let is_intact = (0..).zip(plans).all(|(lane, plan)| {
        let home = LaneIdentity { layout, lane };
        let (reader, share) = (LaneReader { log, home }, VnodeShare { home, index: 0, count: 1 });
        let report = rebuild(reader, share, (plan, &starts), (&replayed, repairs), &progress);
        report.is_ok_and(|report| report.corruptions.is_empty())
    });
    if is_intact {
        vnodes.for_each(|vnode| assert_same_vnode(store, &replayed, vnode));
    }
}
