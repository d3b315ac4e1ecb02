//! Ends the atomic requests that their nodes have left unfinished.

use std::sync::Arc;

use crate::request::Executor;
use crate::request::group::LinearGroup;
use crate::request::scheduler::Scheduler;
use kvorum_base::time::MonotonicMs;
use kvorum_linear::txn::TxnRule;
use kvorum_linear::txn::message::{PartHeader, PartOp, PartStatus, TxnId};
use kvorum_linear::txn::table::OverdueTxn;
use kvorum_runtime::task::spawn;
use kvorum_runtime::{error, info};

use super::atomic::{AtomicRun, Decision};
use super::client::{PartContent, ShardClient};
use super::plan::{Shard, TxnPlan};

/// How long a finished decision waits for a part that takes its deletion along.
const FORGET_AFTER_MS: u64 = 250;

impl ShardClient {
    /// Asks the home for the outcome of a request, and carries that out: a decision in all groups,
    /// an abort in those that are `locked`. Returns how many locks an abort has removed.
    pub(super) async fn resolve(&mut self, header: &PartHeader, locked: &[Shard]) -> usize {
        let question = PartHeader { op: PartOp::Resolve, ..header.clone() };
        let part = self.part(Some(header.home.0), question, &PartContent::default());
        let Some(answer) = self.insist(&[part]).await.pop().flatten() else { return 0 };
        self.fence_of(header.home, answer.fence);
        if answer.status != PartStatus::Done {
            return self.release(header, locked).await;
        }
        let planned = |(decision, request)| {
            Some((decision, TxnPlan::of(request, &|key| self.node.router.group_shard(key))?))
        };
        match answer.replies.first().and_then(|it| Decision::decode(it)).and_then(planned) {
            Some((decision, plan)) => {
                AtomicRun::new(self, &plan, header.clone()).finish(decision).await
            }
            None => {
                error!("cannot read the decision of a request across shards; its keys stay locked")
            }
        }
        0
    }

    /// Sends a group the finished requests for which no other part has come.
    async fn send_finished(&mut self, home: Shard) {
        let part = self.part(Some(home), PartHeader::new(PartOp::Forget), &PartContent::default());
        self.insist(&[part]).await;
    }

    /// Has the decision of a finished request deleted.
    pub(super) fn forget(&self, header: &PartHeader) {
        if let Some(group) = self.node.groups.of_vnode(header.home) {
            group.as_home.finished.lock().0.push(header.id);
            if group.is_idle.load(std::sync::atomic::Ordering::Relaxed) {
                group.queue.wake.notify_one();
            }
        }
    }
}

impl Executor {
    /// Periodic work for a shard: deletes finished decisions, and as its leader resolves the
    /// requests in doubt.
    pub(crate) fn finish_overdue(self: &Arc<Self>, group: &LinearGroup, now: MonotonicMs) {
        let shard = group.spec.vnodes.start;
        let is_due = {
            let (finished, since) = &mut *group.as_home.finished.lock();
            let is_late = |since: &mut MonotonicMs| now.since(*since) >= FORGET_AFTER_MS;
            !finished.is_empty() && {
                since.get_or_insert(now);
                since.take_if(is_late).is_some()
            }
        };
        if is_due {
            let mut client = ShardClient::new(self.clone(), None);
            spawn(async move { client.send_finished(shard).await });
        }
        // A new leader must find the locks even if it gets no command.
        let is_loaded = |leader: &Arc<Scheduler>| {
            let term = leader.local.scope.as_ref().and_then(|scope| scope.gate.term());
            term.is_some_and(|term| leader.local.load_txns(term))
        };
        let leader = group.serving_scheduler().filter(is_loaded);
        let Some(txns) = leader.and_then(|it| it.local.txns().cloned()) else { return };
        // A node without a link may be about to connect, for example to this one after a restart.
        let is_dead = |node| {
            self.cluster.routes.index(node).is_none_or(|peer| {
                self.cluster.has_declared_dead(peer) && self.cluster.is_contacted(peer)
            })
        };
        let is_gone = |id: TxnId| match self.replication.run_of(id.node) {
            Some(run) => run != id.run,
            None => is_dead(id.node),
        };
        let patience_ms = self.patience().as_millis() as u64;
        for overdue in txns.update(|table| table.take_overdue(now, patience_ms, is_gone)) {
            let OverdueTxn { id, lock } = overdue;
            let (home, fence) = lock.unwrap_or((group.spec.home(), 0));
            let header = PartHeader { id, home, fence, ..PartHeader::new(PartOp::Resolve) };
            let (mut client, txns) = (ShardClient::new(self.clone(), None), txns.clone());
            let (group, node) = (group.spec.id.0, id.node);
            info!(group, %node, "resolving a request across shards that is in doubt");
            spawn(async move {
                let locked = Vec::from_iter(lock.map(|_| shard));
                match lock.is_none() || TxnRule::NoTimeout.holds() {
                    true => client.resolve(&header, &locked).await,
                    false => client.release(&header, &locked).await,
                };
                if lock.is_none() {
                    client.send_finished(shard).await;
                }
                txns.update(|table| table.on_resolved(overdue));
            });
        }
    }
}
