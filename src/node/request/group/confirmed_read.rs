//! Reads of a group by the node itself. They are confirmed like those of clients, so they see every
//! write that was acknowledged before, and none that is not committed.

use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::script_cache::{PeerLookup, PeerReplies};
use crate::request::Executor;
use crate::request::scheduler::Scheduler;
use kvorum_base::id::VnodeId;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_raft::log::Term;
use kvorum_runtime::task::spawn_blocking;
use kvorum_storage::store::point_in_time::{BeginInstant, PointInTime};

use super::LinearGroup;

const CONFIRMED: &[u8] = b"+OK\r\n";

impl Executor {
    /// The instant of a group's keys, for a backup. `vnodes` are in ascending order.
    pub(crate) async fn read_group_instant(
        self: &Arc<Self>,
        group: &LinearGroup,
        vnodes: Vec<VnodeId>,
        begin: Arc<BeginInstant>,
    ) -> Option<PointInTime> {
        self.read_confirmed(group.serving_scheduler()?, move |leader, batch| {
            let _one = leader.local.lock_exclusive_if_multi(&vnodes);
            begin(&leader.engine.store, &vnodes, batch.now)
        })
        .await?
    }

    /// Advances a group's time for a read that holds no lock. Returns the term, if this node leads.
    pub(crate) async fn begin_long_read(&self, leader: &Scheduler) -> Option<Term> {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let term = leader.run_gated(&mut batch, false, |batch| term_of(batch));
        self.commit_batch(&mut batch).await.ok().and(term?)
    }

    /// Whether this node has led the group since then, and all that it has stored is committed.
    pub(crate) async fn confirm_long_read(&self, leader: Arc<Scheduler>, term: Term) -> bool {
        self.read_confirmed(leader, |_, batch| term_of(batch)).await == Some(Some(term))
    }

    /// Runs `read`, and waits for the commit. `None` unless this node leads the group throughout.
    pub(crate) async fn read_confirmed<T: Send + 'static>(
        &self,
        leader: Arc<Scheduler>,
        read: impl FnOnce(&Scheduler, &Batch) -> T + Send + 'static,
    ) -> Option<T> {
        let mut batch = self.batch();
        let (collected, done) = (Arc::<PeerReplies>::default(), Arc::<ReplyQueue>::default());
        let lookup = PeerLookup::collecting(collected.clone(), 1, done.clone(), done.reserve());
        self.begin(&mut batch);
        // A script may hold a lock for long.
        let taken = spawn_blocking(move || {
            let result = leader.run_gated(&mut batch, false, |batch| {
                let reply_to = ReplyTo::Lookup(Arc::new(lookup));
                batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(CONFIRMED));
                read(&leader, batch)
            });
            (result, batch)
        });
        let (result, mut batch) = taken.await.ok()?;
        self.commit_batch(&mut batch).await.ok()?;
        let result = result?;
        done.ready().await;
        (collected.replies().first()?[..] == *CONFIRMED).then_some(result)
    }
}

/// The term in which a batch runs a group's command.
fn term_of(batch: &Batch) -> Option<Term> {
    Some(batch.held[batch.holding?].0.term)
}
