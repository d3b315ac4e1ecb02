//! Hinted handoff driver: stores writes for unreachable replicas and delivers them later.
//!
//! A fallback replica keeps a hint in its own store, under the vnode that it does not replicate, so
//! the WAL, recovery, compaction and memory accounting work as for its own keys. Such vnodes take
//! part in no exchange and no key count, and only quorum reads see them. The state machine
//! ([`kvorum_handoff::state_machine`]) decides what is sent where and when a hint is dropped;
//! coordinators choose the fallback replicas of a sloppy quorum
//! ([`kvorum_coordinator::admission`]).
//!
//! ```text
//!  store, foreign vnodes ──► scan ──► machine ──► Put, with an id ──► replica's WAL
//!          ▲                             ▲  │  ▲                                 │
//!          └──────────── drop ◄──────────┼──┘  └─────────── PutAck ◄─────────────┤
//!                                    allowance ◄──────── rate control ◄──────────┘
//! ```
//!
//! Each round does little work and then pauses, so that client requests come first.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::cluster::Cluster;
use crate::common::batch::Batch;
use crate::engine::Engine;
use crate::replication::Replication;
use crate::replication::pending_rpc::{PendingRpc, SentHint};
use crate::request::Executor;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::{Hlc, MonotonicMs, UnixMs};
use kvorum_handoff::rate_control;
use kvorum_handoff::state_machine::{Effect, HintInfo, HintedHandoff, Options};
use kvorum_metrics::counters::Metrics;
use kvorum_peer::message::Message;
use kvorum_ring::topology::Epoch;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, sleep};
use kvorum_runtime::{info, warn};

/// Pause after a round that made progress.
const BUSY_PAUSE: Duration = Duration::from_millis(2);

/// Pause after a round without progress while hints remain.
const IDLE_PAUSE: Duration = Duration::from_millis(5);

/// Interval between counts of the stored hints.
const COUNT_EVERY: Duration = Duration::from_millis(100);

/// How long an acknowledgement is awaited; the state machine resends earlier.
const ACK_TIMEOUT_MS: u64 = 30_000;

/// Delivers the hints that this node stores for others.
pub struct HandoffService {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    metrics: Arc<Metrics>,
    /// Maximum bytes of hints stored for unreachable replicas.
    hints_max: u64,
    /// The origin of the state machine's monotonic time.
    started_at: Instant,
    machine: Mutex<HintedHandoff>,
}

impl HandoffService {
    pub(super) fn new(executor: &Arc<Executor>, hints_max: u64) -> HandoffService {
        HandoffService {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            metrics: executor.metrics.clone(),
            hints_max,
            started_at: Instant::now(),
            machine: Mutex::new(HintedHandoff::new(Options::default())),
        }
    }

    fn now(&self) -> MonotonicMs {
        MonotonicMs(self.started_at.elapsed().as_millis() as u64)
    }
}

/// The latest page of hints read from the store, to which the next effects refer.
struct HintPage {
    pub(crate) vnode: VnodeId,
    keys: Vec<Vec<u8>>,
    found: Vec<HintInfo>,
}

impl HintPage {
    fn of(vnode: VnodeId) -> HintPage {
        HintPage { vnode, keys: Vec::new(), found: Vec::new() }
    }
}

impl HandoffService {
    /// The keys and bytes of hints for `node` that it has not acknowledged.
    pub fn hints_for(&self, node: NodeId) -> (usize, usize) {
        self.machine.lock().hints_for(node)
    }

    /// Whether any hint was stored at the last count.
    pub(crate) fn has_hints(&self) -> bool {
        self.metrics.hints_keys.value() > 0
    }

    /// Handles the loss of the link to `peer`.
    pub(crate) fn on_hint_link_lost(&self, peer: MemberIndex) {
        let (node, now) = (self.cluster.routes.node(peer), self.now());
        self.machine.lock().on_link_lost(node, now);
        self.replication.rate_limiter(peer).on_link_lost();
    }

    /// Handles a replica's reply to a hint.
    pub(crate) fn on_hint_ack(&self, sent: &SentHint, is_stored: bool) {
        let rate_limiter = self.replication.rate_limiter(sent.peer);
        rate_limiter.on_ack(sent.cost, sent.at.elapsed());
        if is_stored {
            self.metrics.hints_acknowledged.bump();
        }
        self.report_hint_result(sent, is_stored);
    }

    fn report_hint_result(&self, sent: &SentHint, is_stored: bool) {
        let (about, from) = ((sent.hash, sent.state), self.cluster.routes.node(sent.peer));
        self.machine.lock().on_ack(sent.vnode, about, from, is_stored, self.now());
    }

    pub(crate) async fn handoff_loop(&self) {
        let (mut batch, mut page) = (self.executor.batch(), HintPage::of(VnodeId(0)));
        let (mut counted_at, mut epoch): (Option<Instant>, _) = (None, Epoch::default());
        loop {
            if counted_at.is_none_or(|at| at.elapsed() >= COUNT_EVERY) {
                counted_at = Some(Instant::now());
                epoch = self.cluster.topology().epoch();
                self.count_hints();
            }
            if !self.has_hints() {
                sleep(COUNT_EVERY).await;
                self.engine.idle.wait().await;
                continue;
            }
            self.executor.begin(&mut batch);
            let any = self.deliver_some_hints(&mut batch, &mut page, epoch);
            // If this is not committed, the hints are found and sent again.
            let _ = self.executor.commit_batch(&mut batch).await;
            sleep(if any { BUSY_PAUSE } else { IDLE_PAUSE }).await;
        }
    }

    /// Updates the state machine with the stored hints and the reachable peers.
    pub(crate) fn count_hints(&self) {
        let (me, now) = (self.cluster.routes.me(), self.now());
        let mut machine = self.machine.lock();
        let may_have_hints = self.cluster.peers().next().is_some() || self.has_hints();
        for vnode in self.cluster.vnodes().take_while(|_| may_have_hints) {
            if self.cluster.routes.receives_writes(vnode, me) {
                // The vnode may have contained hints until now.
                machine.set_stored(vnode, &[], 0, 0, Hlc::ZERO);
                continue;
            }
            let counts = self.engine.store.counts(vnode);
            // A new replica may have copied the vnode before the hint reaches the old ones.
            let keepers = self.cluster.routes.keepers(vnode);
            let replicas: SmallVec<NodeId, 8> =
                keepers.map(|peer| self.cluster.routes.node(peer)).collect();
            let changed = self.engine.store.hlc(vnode);
            machine.set_stored(vnode, &replicas, counts.key_count, counts.stored, changed);
        }
        for peer in self.cluster.peers() {
            let counts = self.cluster.routes.reachability(peer).is_quorum_eligible();
            let node = self.cluster.routes.node(peer);
            machine.set_reachable(node, counts, now);
            self.cluster.set_owed_hints(peer, machine.is_delivering_to(node, now));
        }
        let (keys, bytes) = machine.stored();
        let before = self.metrics.hints_keys.value();
        if before > 0 && keys == 0 {
            info!("all hints have been delivered");
        }
        self.metrics.hints_keys.set(keys as u64);
        self.metrics.hints_bytes.set(bytes as u64);
        let is_full = machine.is_full(self.hints_limit(), self.cluster.routes.is_hints_full(me));
        drop(machine);
        self.update_hints_full(is_full, bytes);
    }

    /// The bytes of hints that this node takes: `hints-max`, or less within its data limits.
    pub fn hints_limit(&self) -> u64 {
        let hint_size = self.metrics.hints_bytes.value() / self.metrics.hints_keys.value().max(1);
        let evicts = self.engine.store.has_eviction_limit();
        self.hints_max.min(self.engine.data_limits().room_for_hints(hint_size, evicts))
    }

    fn update_hints_full(&self, is_full: bool, bytes: usize) {
        let me = self.cluster.routes.me();
        if is_full != self.cluster.routes.is_hints_full(me) {
            match is_full {
                true => warn!(bytes, "hint storage is full; rejecting further hints"),
                false => info!(bytes, "accepting hints again"),
            }
            self.cluster.routes.set_hints_full(me, is_full);
            self.replication.broadcast_status(&self.engine);
        }
    }

    /// Sends and drops some hints. Returns whether there was any work.
    fn deliver_some_hints(&self, batch: &mut Batch, page: &mut HintPage, epoch: Epoch) -> bool {
        let now = self.now();
        let mut effects = Vec::new();
        {
            let mut machine = self.machine.lock();
            for peer in self.cluster.peers() {
                // Hints go key by key, so their transactions go first.
                let allowance = match self.replication.pending_resend(peer).due() {
                    Some(resend) if !resend.is_relay => 0,
                    _ => self.replication.rate_limiter(peer).allowance(),
                };
                machine.set_allowance(self.cluster.routes.node(peer), allowance);
            }
            machine.on_tick(now, &mut effects);
        }
        if let [Effect::Scan { vnode, tags }] = &effects[..] {
            let (vnode, tags) = (*vnode, tags.clone());
            effects.clear();
            *page = self.read_hint_page(batch, vnode, tags.clone());
            let mut machine = self.machine.lock();
            machine.on_scanned(vnode, tags, &page.found, now, &mut effects);
        }
        for effect in &effects {
            match effect {
                Effect::Send { nth, to } => self.send_hint(batch, page, *nth, *to),
                // The recipients were chosen by `epoch`. A later topology may name a new replica
                // that has already copied the vnode; the hint is then found and sent again.
                Effect::Delete { .. } if self.cluster.is_outdated(epoch) => {}
                Effect::Delete { nth } => self.drop_hint(batch, page, *nth),
                Effect::Scan { .. } => unreachable!("one page at a time"),
            }
        }
        !effects.is_empty()
    }

    fn read_hint_page(&self, batch: &Batch, vnode: VnodeId, tags: Range<u16>) -> HintPage {
        let mut page = HintPage::of(vnode);
        self.engine.store.read(vnode, batch.now, |keys| {
            keys.states(tags, |key, hash, state, bytes| {
                page.keys.push(key.to_vec());
                page.found.push(HintInfo { hash, state, bytes });
            });
        });
        page
    }

    fn send_hint(&self, batch: &mut Batch, page: &HintPage, nth: usize, to: NodeId) {
        let Some(peer) = self.cluster.routes.index(to) else { return };
        let (vnode, HintInfo { hash, state, .. }) = (page.vnode, page.found[nth]);
        let deadline = UnixMs(batch.now.0 + ACK_TIMEOUT_MS);
        let mut sent = SentHint { peer, deadline, vnode, hash, state, cost: 0, at: Instant::now() };
        let mut record = BytesMut::new();
        // A hint that cannot be read from disk stays, and is retried.
        match self.engine.encode_record(batch, vnode, &page.keys[nth], &mut record) {
            Ok(true) => {
                self.metrics.hints_sent.bump();
                sent.cost = rate_control::hint_cost(record.len());
                self.replication.rate_limiter(peer).on_sent(sent.cost);
                let id =
                    self.replication.pending_rpcs.lock().insert(PendingRpc::Hint(sent)).number();
                batch.to(peer).send(&Message::Put { id, vnode, record: &record });
            }
            _ => self.report_hint_result(&sent, false),
        }
    }

    fn drop_hint(&self, batch: &mut Batch, page: &HintPage, nth: usize) {
        let (vnode, state, actor) = (page.vnode, page.found[nth].state, self.engine.actor());
        if self.cluster.routes.receives_writes(vnode, self.cluster.routes.me()) {
            // This node has become a replica of the vnode since the page was read.
            return;
        }
        let key = &page.keys[nth];
        let is_dropped = self
            .engine
            .store
            .write(vnode, batch.now, |keys| keys.drop_handed_off(key, state, actor));
        if is_dropped {
            self.metrics.hints_forgotten.bump();
            self.engine.require_commit(batch, vnode);
        }
    }
}
