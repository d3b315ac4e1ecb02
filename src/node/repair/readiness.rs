//! Readiness: whether this node can serve reads and writes of its keys with the configured R and W,
//! and if not, what it is waiting for.
//!
//! A full disk or full memory does not make it unready: writes then fail with their own errors, and
//! reads continue.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::VnodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::quorum::Quorum;
use kvorum_coordinator::sloppy_quorum::pick_fallbacks;
use kvorum_runtime::{info, warn};

use super::RepairService;
use super::absent_peers::join_node_names;
use crate::engine::loading::LoadingStats;

/// How long a node may be unready before that is logged, and how often it is logged again.
const LOG_AFTER_MS: u64 = 5_000;
const LOG_EVERY_MS: u64 = 60_000;

/// Since when the node has been unready, and when that was last logged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadinessLog {
    pub(crate) unready_since: Option<MonotonicMs>,
    logged_at: Option<MonotonicMs>,
}

impl RepairService {
    /// Why this node is not ready, phrased to follow "this node …"; `None` if it is ready.
    pub fn unready_reason(&self) -> Option<String> {
        if let Some(why) = self.cluster.disk.status().unready_reason() {
            return Some(why.to_owned());
        }
        if let Some(own) = self.engine.loading() {
            return Some(self.engine.loading_with_groups().unwrap_or(own).phrase());
        }
        if self.cluster.unsettled.read(PendingSync::has_met_no_peer) {
            let others = self.cluster.peers().map(|peer| self.cluster.routes.node(peer)).collect();
            let why = self.replication.describe_unlinked(&others);
            return Some(format!(
                "has met none of the other members since its data directory was created{why}; if \
                 they already run without it, it needs an empty data directory, and --join \
                 instead of its own entry in --members"
            ));
        }
        if self.cluster.config_check.is_removed() {
            return Some("is no longer a member of its cluster".to_owned());
        }
        if self.cluster.is_possibly_removed() {
            return Some("is not a member according to its reachable peers".to_owned());
        }
        if !self.cluster.config_check.is_compatible() {
            let others = join_node_names(&self.cluster.differing_peers().into_iter().collect());
            let cause = self.cluster.peer_mismatch().phrase();
            return Some(format!("{cause} {others}: see its log"));
        }
        if self.cluster.is_default_linear() {
            let why = self.executor.groups.unready_reason()?;
            return Some(self.engine.loading_with_groups().map_or(why, LoadingStats::phrase));
        }
        let damaged = self.engine.vnodes_damaged();
        if damaged > 0 {
            return Some(format!(
                "has {damaged} vnodes that lost records no replica can restore: see --accept-damage"
            ));
        }
        let (left, awaited) = self.cluster.unsettled.read(|pending| {
            (pending.recovery().recovering().count(), pending.recovery().awaited_peers())
        });
        match (left, awaited.is_empty()) {
            (0, _) => {}
            (_, true) => {
                return Some(format!("has {left} vnodes that are being restored from its peers"));
            }
            (_, false) => {
                let why = self.replication.describe_unlinked(&awaited);
                return Some(format!(
                    "waits for {}, which may hold writes that {left} vnodes have lost{why}",
                    join_node_names(&awaited)
                ));
            }
        }
        if self.cluster.unsettled.read(PendingSync::is_returning) {
            let left = self.cluster.vnodes_unsettled();
            return Some(format!("has {left} vnodes to compare with its peers"));
        }
        // So a rolling restart leaves a node that can search. Keys do not wait if there is none.
        let has_indexes =
            |peer| self.replication.is_linked(peer) && !self.cluster.is_far_behind(peer);
        if self.cluster.is_building_indexes.load(Ordering::Acquire)
            && !self.was_ready.load(Ordering::Relaxed)
            && self.cluster.peers().any(has_indexes)
        {
            return Some("is building its search indexes".to_owned());
        }
        // A later handover would take all nodes out of a load balancer at once.
        let is_held = |vnode| self.cluster.routes.is_held(vnode);
        if !self.was_ready.load(Ordering::Relaxed) && self.cluster.used_vnodes().any(is_held) {
            return Some("waits for a region to catch up and take over".to_owned());
        }
        let reason = self.missing_replicas_reason();
        self.was_ready.fetch_or(reason.is_none(), Ordering::Relaxed);
        reason
    }

    /// Whether `vnode` can serve reads and writes with this quorum.
    fn is_served(&self, vnode: VnodeId, quorum: Quorum) -> bool {
        let routes = &self.cluster.routes;
        let (route, plan) = (routes.route(vnode), quorum.default_for(routes.replicas(vnode).len()));
        let needs = plan.write_required().max(plan.read_required());
        let has_fallbacks = || {
            let (reachability, others) = (routes.reachabilities(vnode), routes.fallbacks(vnode));
            pick_fallbacks(&reachability, others, false, needs, plan.strict).is_ok()
        };
        let is_left_to = |peer| !routes.replicas(vnode).contains(&peer);
        routes.is_held(vnode)
            || route
                .coordinator
                .is_some_and(|peer| is_left_to(peer) || route.eligible >= needs || has_fallbacks())
    }

    /// Describes the missing replicas if some vnode meets no keyspace's contract. A node that can
    /// serve any keyspace should receive clients.
    fn missing_replicas_reason(&self) -> Option<String> {
        let (mut unserved, mut missing) = (0, BTreeSet::new());
        let quorums = self.cluster.quorums();
        let main = self.cluster.routes.main_vnodes();
        for vnode in self.cluster.replica_vnodes().take_while(|vnode| vnode.0 < main) {
            let replicas = self.cluster.routes.replicas(vnode);
            if !quorums.iter().any(|&quorum| self.is_served(vnode, quorum)) {
                unserved += 1;
                let ineligible = replicas
                    .iter()
                    .filter(|&&peer| !self.cluster.routes.reachability(peer).is_quorum_eligible());
                missing.extend(ineligible.map(|&peer| self.cluster.routes.node(peer)));
            }
        }
        let why = self.replication.describe_unlinked(&missing);
        let missing = join_node_names(&missing);
        (unserved > 0)
            .then(|| format!("has too few replicas of {unserved} vnodes without {missing}{why}"))
    }

    /// Logs what this node is waiting for, if it stays unready for long.
    pub(crate) fn poll_readiness(&self) {
        let (now, why) = (self.cluster.monotonic_now(), self.unready_reason());
        let mut state = self.readiness.lock();
        let Some(why) = why else {
            if std::mem::take(&mut *state).logged_at.is_some() {
                info!("ready: serving reads and writes");
            }
            return;
        };
        let since = *state.unready_since.get_or_insert(now);
        let due = match state.logged_at {
            None => now.since(since) >= LOG_AFTER_MS,
            // That is permanent.
            Some(_) if self.cluster.config_check.is_removed() => false,
            Some(logged_at) => now.since(logged_at) >= LOG_EVERY_MS,
        };
        if due {
            state.logged_at = Some(now);
            drop(state);
            let strict = self.cluster.ownership().absence_timeout_ms.is_none()
                && self
                    .cluster
                    .unsettled
                    .read(|pending| !pending.recovery().awaited_peers().is_empty());
            let help = if strict { "; if it never returns, see kvorum give-up --help" } else { "" };
            warn!("not ready: this node {why}{help}");
        }
    }
}
