//! Requests for keys of level `linear`.
//!
//! ```text
//!  request ─► its group ─┬─ this node serves ─► the group's scheduler ─► output held until commit
//!                        ├─ another leads ────► forwarded
//!                        ├─ a leader is due ──► queued, in order
//!                        └─ none for long ────► CLUSTERDOWN
//! ```
//!
//! A group has a store, a WAL and a [`Scheduler`] of its own. So every command runs as it does on a
//! single node, and replication streams, repair and hinted handoff never meet a group's keys.

mod confirmed_read;
pub(super) mod dispatch;
pub(super) mod gated;
mod resend_order;
mod session;
pub(super) mod slot_locks;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::common::blocked_clients::BlockedClients;
use crate::common::held_output::{CommandGate, GroupClock, HeldInbox, WaitingQueue};
use crate::common::leader_session::LeaderSession;
use kvorum_base::id::VnodeId;
use kvorum_base::limits::VNODES_MAX;
use kvorum_linear::receipts::served::ServedSessions;
use kvorum_linear::replica::GroupRoute;
use kvorum_linear::replica::election_outlook::ElectionOutlook;
use kvorum_ring::topology::groups::{GroupId, GroupSpec};
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_storage::store::page_file::retention::PageFileOwners;

use super::scheduler::Scheduler;
use super::shard::HomeCache;

use slot_locks::{LockWaiters, SharedTxnTable};

/// The request side of one group on this node, whether or not the node is a replica.
pub struct LinearGroup {
    /// The group's definition.
    pub spec: GroupSpec,
    pub(crate) inbox: Arc<HeldInbox>,
    pub(crate) queue: Arc<WaitingQueue>,
    /// The requests blocked on its keys. The table outlives a reload of the store.
    pub(crate) blocked: Arc<BlockedClients>,
    pub(crate) outlook: Mutex<ElectionOutlook>,
    /// Whether the decision of its session has waited so long for a leader that other requests fail.
    pub(crate) is_decision_overdue: AtomicBool,
    /// Whether its driver has had nothing to do for a while.
    pub(crate) is_idle: AtomicBool,
    pub(crate) lock_waiters: Arc<LockWaiters>,
    /// What this node knows of it as the home of requests across groups.
    pub(crate) as_home: HomeCache,
    /// The term of the last leader that this node knew, and an index that is committed.
    pub(crate) leader_term: AtomicU64,
    pub(crate) known_commit: AtomicU64,
    /// This node's session with the leader. A request holds the lock until it is in flight.
    session: RwLock<Option<Arc<LeaderSession>>>,
    /// The sessions of other nodes with this one.
    pub(crate) served: Arc<Mutex<ServedSessions>>,
    /// Where this process has last set the group's log aside, although it was intact.
    pub(crate) superseded_log: Mutex<Option<PathBuf>>,
    /// Its stores so far. One that was replaced may still be read.
    pub(crate) page_owners: PageFileOwners,
    /// Where requests go, and the scheduler of the loaded store, if there is one.
    state: RwLock<(GroupRoute, Option<Arc<Scheduler>>)>,
}

impl LinearGroup {
    /// Creates a group whose requests wait.
    pub(crate) fn new(spec: GroupSpec, clock: GroupClock) -> LinearGroup {
        let (batches, wake) = Default::default();
        let queue = Arc::<WaitingQueue>::default();
        LinearGroup {
            inbox: Arc::new(HeldInbox { batches, wake, clock }),
            lock_waiters: Arc::new(LockWaiters::new(queue.clone())),
            as_home: HomeCache::default(),
            is_idle: AtomicBool::new(false),
            queue,
            blocked: Arc::new(BlockedClients::of_group(spec.id)),
            outlook: Mutex::default(),
            is_decision_overdue: AtomicBool::new(false),
            leader_term: AtomicU64::new(0),
            known_commit: AtomicU64::new(0),
            session: RwLock::default(),
            served: Arc::default(),
            superseded_log: Mutex::default(),
            page_owners: PageFileOwners::default(),
            state: RwLock::new((GroupRoute::Wait, None)),
            spec,
        }
    }

    /// Where its requests go now.
    pub fn route(&self) -> GroupRoute {
        self.state.read().0
    }

    pub(crate) fn set_route(&self, route: GroupRoute) {
        self.state.write().0 = route;
        self.queue.wake.notify_one();
    }

    /// The scheduler of the loaded store, on any replica.
    pub(crate) fn scheduler(&self) -> Option<Arc<Scheduler>> {
        self.state.read().1.clone()
    }

    /// That scheduler, if this node is the leader and no request waits.
    pub(crate) fn serving_scheduler(&self) -> Option<Arc<Scheduler>> {
        match &*self.state.read() {
            (GroupRoute::Serve, scheduler) if !self.queue.is_active() => scheduler.clone(),
            _ => None,
        }
    }

    pub(crate) fn set_scheduler(&self, scheduler: Option<Arc<Scheduler>>) {
        self.state.write().1 = scheduler;
    }
}

/// What distinguishes the local executor of a group from that of the node.
pub(crate) struct GroupScope {
    pub(crate) spec: GroupSpec,
    pub(crate) gate: Arc<CommandGate>,
    pub(in crate::request) served: Arc<Mutex<ServedSessions>>,
    /// Set if the group is a shard.
    txns: Option<Arc<SharedTxnTable>>,
}

impl GroupScope {
    pub(in crate::request) fn is_shard(&self) -> bool {
        self.txns.is_some()
    }
}

/// The groups of the cluster.
pub struct LinearGroups {
    all: RwLock<Vec<Arc<LinearGroup>>>,
    is_any: AtomicBool,
    has_shards: AtomicBool,
    /// A bitmap of their vnodes.
    vnodes: [AtomicU64; VNODES_MAX as usize / 64],
}

impl Default for LinearGroups {
    fn default() -> LinearGroups {
        let vnodes = std::array::from_fn(|_| AtomicU64::new(0));
        let (all, is_any, has_shards) = Default::default();
        LinearGroups { all, is_any, has_shards, vnodes }
    }
}

impl LinearGroups {
    /// Whether there is a group.
    #[inline]
    pub fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Acquire)
    }

    /// Whether a keyspace has several groups.
    pub fn has_shards(&self) -> bool {
        self.has_shards.load(Ordering::Acquire)
    }

    /// Whether `vnode` belongs to a group.
    #[inline]
    pub fn contains(&self, vnode: VnodeId) -> bool {
        let word = self.vnodes.get(vnode.index() / 64);
        word.is_some_and(|word| word.load(Ordering::Acquire) >> (vnode.0 % 64) & 1 != 0)
    }

    /// The group of `vnode`.
    pub(crate) fn of_vnode(&self, vnode: VnodeId) -> Option<Arc<LinearGroup>> {
        self.contains(vnode).then(|| self.find(|spec| spec.vnodes.contains(&vnode.0)))?
    }

    /// The scheduler of the default keyspace, if that is one group which this node serves without
    /// delay.
    pub(crate) fn serving_leader(&self) -> Option<Arc<Scheduler>> {
        self.of_vnode(VnodeId(0)).filter(|group| group.spec.shard.is_none())?.serving_scheduler()
    }

    pub(crate) fn by_id(&self, id: GroupId) -> Option<Arc<LinearGroup>> {
        self.find(|spec| spec.id == id)
    }

    fn find(&self, is_wanted: impl Fn(&GroupSpec) -> bool) -> Option<Arc<LinearGroup>> {
        self.all.read().iter().find(|group| is_wanted(&group.spec)).cloned()
    }

    /// All groups, by their numbers.
    pub fn all(&self) -> Vec<Arc<LinearGroup>> {
        if self.is_any() { self.all.read().clone() } else { Vec::new() }
    }

    /// Replaces the groups. Call it before any request is routed to a new group's ring.
    pub(crate) fn set(&self, groups: Vec<Arc<LinearGroup>>) {
        let mut all = self.all.write();
        let mut words = [0; VNODES_MAX as usize / 64];
        for vnode in groups.iter().flat_map(|group| group.spec.vnodes.clone()) {
            words[usize::from(vnode) / 64] |= 1 << (vnode % 64);
        }
        self.vnodes.iter().zip(words).for_each(|(word, bits)| word.store(bits, Ordering::Release));
        self.is_any.store(!groups.is_empty(), Ordering::Release);
        self.has_shards.store(groups.iter().any(|it| it.spec.shard.is_some()), Ordering::Release);
        *all = groups;
    }

    /// Why this node cannot serve the default keyspace, if that is at level `linear`.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        let is_ready = self
            .all()
            .iter()
            .filter(|group| group.spec.prefix.is_empty())
            .all(|group| matches!(group.route(), GroupRoute::Serve | GroupRoute::Forward(_)));
        (!is_ready)
            .then(|| "knows no leader that serves; a majority of the replicas must be up".into())
    }
}
