//! Gathers the input of the [diagnosis](kvorum_diagnosis): this node's health report, and its view
//! of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::restore_marker::{
    FOLLOW_MARKER, RESTORE_MARKER, finishing_command, incomplete_key,
};
use kvorum_coordinator::admission::RequestTraits;
use kvorum_coordinator::quorum::{Quorum, QuorumOverride};
use kvorum_coordinator::reachability::Reachability;
use kvorum_diagnosis::facts::{
    ChangeFacts, ClusterFacts, GroupFacts, KeyspaceFacts, MemberFacts, Presence, RegionFacts,
};
use kvorum_diagnosis::health_report::{
    GroupReport, HealthReport, KeyspaceRejection, RejectionCause, VoterState,
};
use kvorum_meta::document::{RingState, TopologyChange};
use kvorum_ring::database::{Database, name_of};
use kvorum_ring::topology::Topology;
use kvorum_storage::log::disk::local_disk;
use kvorum_value::view::{KeyReader, ValueKind};

use super::Node;
use super::common::clock;
use super::engine::{Engine, WriteError};
use super::linear::view::GroupView;
use super::status::MemberStatus;

/// A member without a link still runs if its last heartbeat is younger than this.
const HEARD_WITHIN_MS: u64 = 3_000;

/// Hints are nearly full above this percentage of their limit.
const HINTS_PERCENT_MAX: u64 = 80;

/// Most unfinished restores in a report.
const RESTORES_MAX: usize = 8;

/// Most unreadable keys that a report names.
const UNREADABLE_KEYS_MAX: usize = 32;

/// Reads the state of one node. It holds the topology, so that all parts refer to one version.
pub struct HealthProbe<'a> {
    node: &'a Node,
    topology: Arc<Topology>,
}

impl<'a> HealthProbe<'a> {
    /// A probe of `node`.
    pub fn new(node: &'a Node) -> HealthProbe<'a> {
        HealthProbe { node, topology: node.cluster.topology() }
    }

    /// This node's report, without what follows from its settings. It takes the locks of vnodes,
    /// and reads from the disk unless that has stalled.
    pub fn report(&self) -> HealthReport {
        let Node { cluster, engine, repair, linear, .. } = self.node;
        let (groups, limits) = (linear.views(), engine.data_limits());
        let mut awaited = cluster.unsettled.read(|pending| pending.recovery().awaited_peers());
        awaited.extend(cluster.meta_awaited.lock().iter());
        let hints_max = repair.hints.hints_limit().saturating_mul(HINTS_PERCENT_MAX) / 100;
        let can_read = !engine.is_loading() && !cluster.disk.status().verdict.is_stalled;
        let leaderless = groups.iter().filter(|group| group.leader.is_none());
        let markers = if can_read { self.marker_values(RESTORE_MARKER) } else { Vec::new() };
        let (marked_databases, restores): (_, Vec<_>) = markers.into_iter().unzip();
        let commands = BTreeSet::from_iter(restores.iter().map(|value| finishing_command(value)));
        let incomplete = restores.iter().filter_map(|value| incomplete_key(value));
        let incomplete =
            incomplete.filter(|(_, name)| name.len() <= KEY_SIZE_MAX).take(RESTORES_MAX);
        let set_aside = repair.disputes.set_aside.files();
        let after_loss = set_aside.iter().filter(|file| file.is_after_loss);
        let unlinked = cluster.peers().filter(|&it| self.node.replication.is_dead_and_unlinked(it));
        let unreadable = engine.unreadable_keys();
        let named =
            unreadable.iter().map(|key| (Database::of(key).0.into(), name_of(key).to_vec()));
        let scrubbed = engine.scrubber.stats().last_ended.0;
        let files = if can_read { engine.persistence() } else { Default::default() };
        HealthReport {
            restored_keys: self.node.metrics.keys_restored.value(),
            has_damage_in_use: self.node.metrics.damage_found.value() > 0,
            unreadable_key_count: unreadable.len() as u64,
            unreadable_keys: named
                .filter(|it| it.1.len() <= KEY_SIZE_MAX)
                .take(UNREADABLE_KEYS_MAX)
                .collect(),
            scrub_age_hours: (scrubbed > 0)
                .then(|| clock::now().0.saturating_sub(scrubbed) / 3_600_000),
            unready: repair.unready_reason(),
            awaited: &awaited - &repair.given_up(),
            awaited_for_repair: cluster.unsettled.read(PendingSync::awaited_for_repair),
            may_have_parts: cluster.unsettled.may_have_parts(),
            cannot_vote: self.cannot_vote(&groups),
            unproven_expiries: repair.expiry.recently_unproven(),
            damaged_vnodes: engine.vnodes_damaged() as u64,
            in_doubt: groups.iter().map(|group| group.requests.in_doubt as u64).sum(),
            maxmemory: limits.memory,
            maxdisk: limits.disk,
            are_hints_nearly_full: self.node.metrics.hints_bytes.value() > hints_max,
            tombstones: repair.gc.tombstone_backlog().map(|backlog| backlog.to_string()),
            release: Some(env!("CARGO_PKG_VERSION").to_owned()),
            is_directory_gone: can_read && engine.node_state.is_dir_gone(),
            has_busy_script: self.node.executor.local.scripting.has_busy_script(),
            outsiders: self.node.outsiders.recent(cluster.monotonic_now()),
            upgrade_holders: self.node.topology.upgrade.holders(),
            has_taken_final_step: engine.node_state.has_taken_final_step(),
            log_error: engine.attached().iter().chain([engine]).find_map(|one| one.log_error()),
            is_low_on_space: cluster.routes.is_low_on_space(cluster.routes.me()),
            log_bytes: files.log_bytes,
            page_file_bytes: files.page_file_bytes,
            rejections: if can_read { self.rejections() } else { Vec::new() },
            leaderless_groups: leaderless.map(group_report).collect(),
            is_following: can_read && !self.marker_values(FOLLOW_MARKER).is_empty(),
            restores: commands.into_iter().take(RESTORES_MAX).collect(),
            marked_databases,
            damaged_files: engine.node_state.damaged_files.recent(),
            silent_losses: self.node.metrics.silent_losses.value(),
            set_aside_files: after_loss.map(|file| file.path.display().to_string()).collect(),
            set_aside_failures: self.node.metrics.set_aside_failures.value(),
            superseded_logs: if can_read { self.superseded_logs() } else { Vec::new() },
            unlinked: unlinked.map(|peer| cluster.routes.node(peer)).collect(),
            incomplete_keys: incomplete.map(|(database, name)| (database, name.to_vec())).collect(),
            ..HealthReport::default()
        }
    }

    fn superseded_logs(&self) -> Vec<String> {
        let groups = self.node.executor.groups.all();
        let paths = groups.iter().filter_map(|group| group.superseded_log.lock().clone());
        let kept = paths.filter(|path| local_disk().exists(path).unwrap_or(true));
        kept.map(|path| path.display().to_string()).collect()
    }

    /// A node that has lost its disk serves before it votes again, or even knows the voters.
    fn cannot_vote(&self, groups: &[GroupView]) -> bool {
        let me = self.node.cluster.id();
        let abstains = |group: &GroupView| {
            self.topology.planned_replicas(&group.spec).contains(&me)
                && (group.is_loading || group.has_amnesia || !group.voters.contains(&me))
        };
        groups.iter().any(abstains)
            || self.node.topology.topology_view().is_none_or(|it| {
                it.has_amnesia && (it.voters.is_empty() || it.voters.contains(&me))
            })
    }

    /// The prefix of each keyspace, the default one first.
    fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        let others = self.topology.keyspaces().all().iter().map(|one| &one.prefix[..]);
        [&[][..]].into_iter().chain(others)
    }

    fn vnodes_of(&self, prefix: &[u8]) -> impl Iterator<Item = VnodeId> + Clone + use<> {
        let ring = self.topology.keyspaces().ring_of(prefix);
        // The routing table may lag behind the topology for a moment.
        let routed = self.node.cluster.routes.vnodes();
        self.topology.vnodes_in(ring).filter(move |vnode| *vnode < routed).map(VnodeId)
    }

    fn is_in_charge_of(&self, vnode: VnodeId) -> bool {
        self.node.executor.router.locator.leader_or_coordinator(vnode)
            == Some(self.node.cluster.id())
    }

    /// What this node would reject now in the vnodes that it coordinates or leads.
    fn rejections(&self) -> Vec<KeyspaceRejection> {
        let (mut all, main_error) = (Vec::new(), write_rejection(&self.node.engine));
        for prefix in self.prefixes() {
            let (quorum, mut counts) = (self.node.cluster.quorum_of(prefix), BTreeMap::new());
            for vnode in self.vnodes_of(prefix).filter(|vnode| self.is_in_charge_of(*vnode)) {
                let rejection = match self.node.executor.groups.contains(vnode) {
                    true => write_rejection(&self.node.executor.router.locator.engine_of(vnode)),
                    false => self.replica_rejection(vnode, quorum).or(main_error),
                };
                rejection.into_iter().for_each(|how| *counts.entry(how).or_insert(0) += 1);
            }
            all.extend(counts.into_iter().map(|((cause, includes_reads), vnodes)| {
                KeyspaceRejection { prefix: prefix.to_vec(), cause, includes_reads, vnodes }
            }));
        }
        all
    }

    /// Why the replicas of `vnode` cannot take a write, and whether they cannot take a read either.
    fn replica_rejection(&self, vnode: VnodeId, quorum: Quorum) -> Option<(RejectionCause, bool)> {
        let cluster = &self.node.cluster;
        let is_rejected = |writes| {
            let request = RequestTraits {
                writes,
                blocks: false,
                is_multi_key: false,
                requested: QuorumOverride::default(),
                readonly: false,
                is_blind: || false,
            };
            cluster.admission(quorum).plan(vnode, &request, || false).is_err()
        };
        if self.node.engine.damaged.contains(vnode) {
            return Some((RejectionCause::Damage, true));
        }
        // During a region handover, requests wait.
        (!cluster.routes.is_held(vnode) && is_rejected(true))
            .then(|| (RejectionCause::TooFewReplicas, is_rejected(false)))
    }

    /// The values in a tool's marker, each with its database. Reading the store directly counts as
    /// no client's hit or miss.
    fn marker_values(&self, name: &str) -> Vec<(u64, Vec<u8>)> {
        let (cluster, executor) = (&self.node.cluster, &self.node.executor);
        let stored =
            |database| (database, cluster.key_placement().stored(database, name.as_bytes()));
        let names = Vec::from_iter(Database::selectable().map(stored));
        let vnode = cluster.vnode_of(&names[0].1);
        if !self.is_in_charge_of(vnode) {
            return Vec::new();
        }
        let (engine, mut batch) = (executor.router.locator.engine_of(vnode), executor.batch());
        executor.begin(&mut batch);
        batch.now = executor.router.locator.read_time_of(vnode, batch.now);
        let read = engine.run_loading_blocking(&mut batch, |batch| {
            engine.store.read(vnode, batch.now, |keys| {
                let mut values = Vec::new();
                for (database, key) in &names {
                    let Some(view) = keys.view(key) else { continue };
                    let Ok(hash) = view.collection(ValueKind::Hash) else { continue };
                    let fields = hash.iter().take(RESTORES_MAX);
                    values.extend(fields.map(|field| (database.0.into(), field.value.to_vec())));
                }
                let cold = keys.missing();
                if cold.is_empty() { Ok(values) } else { Err(cold) }
            })
        });
        read.unwrap_or_default()
    }

    /// The cluster as this node sees it, with the `reports` of the members. It waits for no disk.
    pub fn facts(&self, mut reports: BTreeMap<NodeId, HealthReport>) -> ClusterFacts {
        let (node, topology) = (self.node, &self.topology);
        let (statuses, view) = (node.member_statuses(), node.topology.topology_view());
        let addresses = node.cluster.client_addresses();
        let members = statuses.iter().filter_map(|status| {
            let member = topology.member(status.node)?.clone();
            let address = addresses.get(&status.node).cloned();
            Some(MemberFacts {
                address: address.unwrap_or_else(|| member.endpoints().for_clients()),
                member,
                presence: presence(status),
                is_disk_stalled: status.is_disk_stalled(),
                is_disk_unreadable: status.is_disk_unreadable(),
                is_log_failing: node.cluster.is_log_failing(status.node),
                is_clock_skewed: status.is_clock_skewed,
                lag_ms: status.lag_ms,
                usage: status.report.and_then(|report| report.fullness).unwrap_or_default(),
                report: reports.remove(&status.node),
            })
        });
        let regions = node.region_statuses(&statuses).into_iter();
        // A node that has stepped down has closed its links, so its routes say nothing of others.
        let has_routes = !node.cluster.disk.status().has_stepped_down();
        let mut groups = node.linear.views();
        groups.retain(|group| has_routes && group.leader.is_none());
        let groups = groups.into_iter().map(|GroupView { spec, .. }| GroupFacts {
            id: spec.id,
            planned: topology.planned_replicas(&spec),
            prefix: spec.prefix,
        });
        let document = view.as_ref().map(|view| &view.document);
        ClusterFacts {
            me: node.cluster.id(),
            isolation: self.is_isolated().then(|| node.repair.unready_reason()).flatten(),
            members: members.collect(),
            foreign: node.cluster.histories.foreign_nodes(),
            keyspace_conflicts: node.cluster.keyspace_conflicts(),
            voters: view.as_ref().map(|view| view.voters.clone()).unwrap_or_default(),
            replication_factor: document.map_or(topology.contract(), |it| it.contract).n(),
            has_had_peers: node.engine.node_state.has_known_peers(),
            regions: regions
                .map(|one| RegionFacts { name: one.name, lag_ms: one.lag_ms })
                .collect(),
            keyspaces: self.prefixes().map(|prefix| self.keyspace(prefix, has_routes)).collect(),
            leaderless_groups: groups.collect(),
            setting_differences: node.limiter.settings.differences(),
            change: document.and_then(|document| document.change.as_ref()).map(change_facts),
        }
    }

    fn is_isolated(&self) -> bool {
        let cluster = &self.node.cluster;
        self.node.engine.is_loading()
            || cluster.unsettled.read(PendingSync::has_met_no_peer)
            || cluster.config_check.is_removed()
            || cluster.is_possibly_removed()
            || !cluster.config_check.is_compatible()
    }

    fn keyspace(&self, prefix: &[u8], has_routes: bool) -> KeyspaceFacts {
        let (cluster, topology, vnodes) =
            (&self.node.cluster, &self.topology, self.vnodes_of(prefix));
        let is_uncoordinated = |vnode: &VnodeId| {
            let node = self.node.executor.router.locator.leader_or_coordinator(*vnode);
            has_routes && node.is_none_or(|node| !cluster.reachability(node).is_linked())
        };
        let scope = topology.scope_of(topology.keyspaces().ring_of(prefix));
        let mut replicas: BTreeSet<NodeId> =
            vnodes.clone().flat_map(|vnode| topology.replicas(vnode)).copied().collect();
        replicas.retain(|node| scope.is_none_or(|scope| scope.allows(topology.region_of(*node))));
        KeyspaceFacts {
            prefix: prefix.to_vec(),
            first_prefix: topology.keyspaces().first_prefix(prefix).to_vec(),
            vnodes: vnodes.clone().count() as u16,
            uncoordinated: vnodes.filter(is_uncoordinated).count() as u16,
            replicas,
            home: scope.and_then(|scope| scope.home.region()).map(str::to_owned),
        }
    }
}

/// Why `engine` rejects a write that adds data. It never rejects reads.
fn write_rejection(engine: &Engine) -> Option<(RejectionCause, bool)> {
    let error = engine.log_error().map(WriteError::Misconf);
    let cause = match error.or_else(|| engine.capacity_error(clock::now()))? {
        WriteError::Oom => RejectionCause::Maxmemory,
        WriteError::DiskLimit => RejectionCause::Maxdisk,
        WriteError::DiskReserve | WriteError::Misconf(_) => RejectionCause::LogError,
    };
    Some((cause, false))
}

fn group_report(group: &GroupView) -> GroupReport {
    let state = if group.is_loading {
        VoterState::Loading
    } else if group.has_amnesia || group.voters.is_empty() {
        VoterState::LostData
    } else {
        VoterState::Ready
    };
    GroupReport { id: group.spec.id, state, voters: group.voters.clone() }
}

fn presence(status: &MemberStatus) -> Presence {
    match status.reachability {
        Reachability::Up | Reachability::LastResort => Presence::Serving,
        Reachability::Recovering => Presence::CatchingUp,
        _ if (status.is_disk_stalled() || status.is_disk_unreadable())
            && status.silence_ms < HEARD_WITHIN_MS =>
        {
            Presence::HeartbeatsOnly
        }
        Reachability::Down | Reachability::Reconnecting => Presence::Unreachable,
    }
}

fn change_facts(TopologyChange { from, to, is_abort, .. }: &TopologyChange) -> ChangeFacts {
    let only_in = |one: &RingState, other: &RingState| {
        one.members.iter().map(|member| member.node).filter(|node| !other.has(*node)).collect()
    };
    let regions = from.regions.names().iter().filter(|name| !to.regions.names().contains(name));
    ChangeFacts {
        // Those that an abort brings back are no new members, and have data.
        joining: if *is_abort { BTreeSet::new() } else { only_in(to, from) },
        leaving: only_in(from, to),
        leaving_regions: regions.cloned().collect(),
    }
}
