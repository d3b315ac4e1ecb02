//! Whether clients should be sent to this node: whether reads and writes of its keys are answered now
//! as the contract has it. If not, what it waits for.
//!
//! A full disk and a full memory are no reason. They refuse writes with errors of their own, and reads
//! go on.

use std::collections::BTreeSet;

use tracing::{info, warn};

use crate::anti_entropy::debts::Debts;
use crate::base::id::VnodeId;
use crate::base::time::Moment;
use crate::coordinator::contract::Quorum;
use crate::coordinator::stand_in::recruit;

use super::Mend;
use super::absence::names;

/// How long a node may be unready before its log says so, and how often it does.
const TOLD_AFTER_MS: u64 = 5_000;
const TOLD_EVERY_MS: u64 = 60_000;

/// What the log was told of this.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct Unready {
    pub(in crate::node) since: Option<Moment>,
    told: Option<Moment>,
}

impl Mend {
    /// What stands between this node and its clients, as the end of "it …"; `None`: nothing.
    pub fn waits_for(&self) -> Option<String> {
        if self.engine.is_loading() {
            return Some("reads its log".to_owned());
        }
        if self.cluster.unsettled.look(Debts::is_unmet) {
            let others = self.cluster.others().map(|peer| self.cluster.routes.node(peer)).collect();
            let why = self.links.why_unlinked(&others);
            return Some(format!(
                "has met none of the other members since its folder was made{why}"
            ));
        }
        if self.cluster.agreement.has_left() {
            return Some("is no member of its cluster any more".to_owned());
        }
        if self.cluster.is_stranger() {
            return Some("is no member by the topology of the peers in reach".to_owned());
        }
        if !self.cluster.agreement.fits() {
            let others = names(&self.cluster.differing_peers().into_iter().collect());
            return Some(format!("was started with other settings than {others}: see its log"));
        }
        let damaged = self.engine.vnodes_damaged();
        if damaged > 0 {
            return Some(format!(
                "has {damaged} vnodes that lost records no replica can restore: see --accept-damage"
            ));
        }
        let (left, awaited) = self
            .cluster
            .unsettled
            .look(|debts| (debts.recovery().recovering().count(), debts.recovery().awaited()));
        match (left, awaited.is_empty()) {
            (0, _) => {}
            (_, true) => return Some(format!("has {left} vnodes that its peers restore")),
            (_, false) => {
                let why = self.links.why_unlinked(&awaited);
                return Some(format!(
                    "waits for {}, which may hold writes that {left} vnodes have lost{why}",
                    names(&awaited)
                ));
            }
        }
        if self.cluster.unsettled.look(Debts::is_returning) {
            let left = self.cluster.vnodes_unsettled();
            return Some(format!("has {left} vnodes to compare with its peers"));
        }
        self.lacks_replicas()
    }

    /// Whether reads and writes of keys under this contract are answered in a vnode.
    fn is_served(&self, vnode: VnodeId, quorum: Quorum) -> bool {
        let routes = &self.cluster.routes;
        let (standing, ask) = (routes.standing(vnode), quorum.usual(routes.replicas(vnode).len()));
        let needs = ask.write_needs().max(ask.read_needs());
        let recruits = || {
            let (reaches, others) = (routes.reaches(vnode), routes.fallbacks(vnode));
            recruit(&reaches, others, false, needs, ask.strict).is_ok()
        };
        standing.coordinator.is_some() && (standing.counting >= needs || recruits())
    }

    /// Replicas that are missing for what all contracts ask. Who can answer for some keyspace should be sent its
    /// clients.
    fn lacks_replicas(&self) -> Option<String> {
        let (mut unserved, mut gone) = (0, BTreeSet::new());
        let quorums = self.cluster.quorums();
        let main = self.cluster.routes.main_vnodes();
        for vnode in self.cluster.held_vnodes().take_while(|vnode| vnode.0 < main) {
            let replicas = self.cluster.routes.replicas(vnode);
            if !quorums.iter().any(|&quorum| self.is_served(vnode, quorum)) {
                unserved += 1;
                let away =
                    replicas.iter().filter(|&&peer| !self.cluster.routes.reach(peer).counts());
                gone.extend(away.map(|&peer| self.cluster.routes.node(peer)));
            }
        }
        let why = self.links.why_unlinked(&gone);
        let gone = names(&gone);
        (unserved > 0)
            .then(|| format!("has too few replicas of {unserved} vnodes without {gone}{why}"))
    }

    /// Says in the log what this node waits for, if that takes long.
    pub(in crate::node) fn watch_readiness(&self) {
        let (now, why) = (self.cluster.moment(), self.waits_for());
        let mut unready = self.unready.lock();
        let Some(why) = why else {
            if std::mem::take(&mut *unready).told.is_some() {
                info!("ready: reads and writes are answered");
            }
            return;
        };
        let since = *unready.since.get_or_insert(now);
        let due = match unready.told {
            None => now.since(since) >= TOLD_AFTER_MS,
            // Nothing will change that.
            Some(_) if self.cluster.agreement.has_left() => false,
            Some(told) => now.since(told) >= TOLD_EVERY_MS,
        };
        if due {
            unready.told = Some(now);
            drop(unready);
            let strict = self.cluster.share().patience_ms.is_none()
                && self.cluster.unsettled.look(|debts| !debts.recovery().awaited().is_empty());
            let help = if strict { "; if it never returns, see kvorum give-up --help" } else { "" };
            warn!("not ready: this node {why}{help}");
        }
    }
}
