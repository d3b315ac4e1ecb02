//! The task that runs a group's requests which no client's task carries: those that have waited for
//! a leader or a lock, those whose leader or node is lost, expiry, and eviction.
//!
//! It is not the driver's task, because a command may run for long.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::batch::Batch;
use crate::request::scheduler::Scheduler;
use kvorum_base::time::UnixMs;
use kvorum_linear::replica::GroupRoute;
use kvorum_linear::replica::election_outlook::ElectionOutlook;
use kvorum_runtime::task::yield_now;
use kvorum_runtime::time::{Instant, timeout_at};

use super::driver::{DriverHandle, TICK_MS, TIMING};
use super::link::GroupLinks;
use super::receipts::{ReceiptChannel, SessionUpkeep};
use super::store::StoreLoader;

/// Interval between checks while the group is idle, and no key expires.
const IDLE_TICK_MS: u64 = 4_000;

/// How long one tick may delete expired or evicted keys.
const EXPIRY_WORK_MAX: Duration = Duration::from_millis(20);

/// Runs until the group is stopped and its requests are answered.
pub(super) async fn keep_up(handle: Arc<DriverHandle>, links: Arc<GroupLinks>) {
    let StoreLoader { node, group, .. } = &handle.loader;
    let (mut batch, mut served_term, mut next_tick) = (node.batch(), None, links.clock.now());
    let (mut last_route, mut handed_over) = (group.route(), None);
    let mut sessions =
        SessionUpkeep::new(ReceiptChannel { handle: handle.clone(), links: links.clone() });
    loop {
        let is_stopped =
            handle.is_stopped.load(Ordering::Acquire) && group.route() == GroupRoute::Down;
        let term =
            group.scheduler().and_then(|scheduler| scheduler.local.scope.as_ref()?.gate.term());
        node.begin(&mut batch);
        if group.lock_waiters.any() {
            group.serve_lock_waiters(&mut batch);
        }
        // Their keys may change elsewhere from now on.
        let has_ended = std::mem::replace(&mut served_term, term) != term
            || term.is_none() && group.blocked.any();
        let (heard_at, now) = (links.heard_at(), links.clock.now());
        if has_ended || now >= next_tick && group.blocked.any() {
            node.router.reroute_group_blocked(&mut batch, group, has_ended);
        }
        let silence_ms = |peer| heard_at.get(&peer).map_or(u64::MAX, |at| now.since(*at));
        let route = group.route();
        if let GroupRoute::Forward(former) = std::mem::replace(&mut last_route, route)
            && route != GroupRoute::Forward(former)
        {
            // One that hands over sends no more keepalives, but still answers what it was sent.
            handed_over =
                links.was_active(former, TIMING.election_timeout_ms / 2).then_some(former);
        }
        let is_silent =
            |peer| handed_over != Some(peer) && silence_ms(peer) >= TIMING.election_timeout_ms;
        node.forwarder.abandon_forwards(&mut batch, group, is_silent);
        if *group.outlook.lock() == ElectionOutlook::Electing {
            group.queue.extend_deadlines(node.local.deadline(&batch, 0));
        }
        sessions.decide(&mut batch, is_stopped);
        // On failure, waiting requests are answered at their next deadline.
        let _ = node.commit_batch(&mut batch).await;
        node.dispatch_waiting(&mut batch, group).await;
        if is_stopped {
            return;
        }
        if now >= next_tick {
            next_tick = now.next_tick(TICK_MS);
            sessions.report_blocked(now);
            group.blocked.renew_promised();
            group.blocked.fire_claim_timers(batch.monotonic);
            delete_due_keys(&handle.loader, &mut batch).await;
            evict_for_peers(&handle.loader, &mut batch);
            node.finish_overdue(group, now);
        }
        let has_work = |scheduler: Arc<Scheduler>| {
            route == GroupRoute::Serve
                && (scheduler.local.has_expiry_within(IDLE_TICK_MS)
                    || group.blocked.has_claim_timers()
                    || scheduler.local.txns().is_some_and(|txns| txns.counts().open > 0))
        };
        let is_idle = group.is_idle.load(Ordering::Relaxed)
            && !group.queue.is_active()
            && !sessions.is_deciding()
            && !group.as_home.has_finished()
            && !group.scheduler().is_some_and(has_work);
        let until = links.clock.now().next_tick(if is_idle { IDLE_TICK_MS } else { TICK_MS });
        let _ = timeout_at(group.inbox.clock.instant_of(until), group.queue.wake.notified()).await;
    }
}

async fn delete_due_keys(StoreLoader { node, group, .. }: &StoreLoader, batch: &mut Batch) {
    let Some(scheduler) = group.scheduler() else { return };
    let (until, mut vnodes) = (Instant::now() + EXPIRY_WORK_MAX, group.spec.vnodes.clone());
    if matches!(group.route(), GroupRoute::Forward(_)) {
        let newest_write: UnixMs = scheduler.engine.store.ceiling().ms();
        while scheduler.local.expire_as_follower(newest_write, &mut vnodes)
            && Instant::now() < until
        {
            yield_now().await;
        }
        return;
    }
    while group.route() == GroupRoute::Serve && Instant::now() < until {
        node.begin(batch);
        let has_more = scheduler.expire_as_leader(batch, &mut vnodes);
        let has_evicted = scheduler.evict_backlog_as_leader(batch);
        node.coordinator.flush(batch);
        if has_more != Some(true) && !has_evicted {
            return;
        }
        yield_now().await;
    }
}

fn evict_for_peers(StoreLoader { node, group, .. }: &StoreLoader, batch: &mut Batch) {
    let Some(scheduler) = group.scheduler() else { return };
    node.begin(batch);
    scheduler.evict_as_leader(batch);
    node.coordinator.flush(batch);
}
