//! The task that drives one group's state machine ([`kvorum_linear::replica`]) on this node.
//!
//! ```text
//!  messages, held batches, fsyncs, time ─► replica ─► persist ─► send, write, fsync ─► replies
//! ```
//!
//! It decides nothing. Everything that has arrived since its last turn is one batch of inputs, so
//! under load one entry carries the commands of many clients.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::common::batch::Batch;
use crate::common::clock;
use crate::common::held_output::HeldOutput;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_linear::held::Ticket;
use kvorum_linear::lane::{Keep, StoredEntries};
use kvorum_linear::message::{GroupRpc, Message};
use kvorum_linear::replica::leader_progress::LeaderProgress;
use kvorum_linear::replica::{
    Effect, Environment, GroupRoute, LoadedLane, Options, Replica, ReplicaState,
};
use kvorum_raft::log::Term;
use kvorum_raft::state_machine::RaftTiming;
use kvorum_runtime::host::cpu_wait_percent;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{Task, consume_budget, spawn, spawn_blocking, yield_to_connections};
use kvorum_runtime::time::{Instant, sleep, sleep_until, timeout};
use kvorum_runtime::{error, info};
use kvorum_storage::log::disk::is_disk_full;
use kvorum_storage::node_state::GROUPS_DIR;
use kvorum_storage::scrub::verify_segment;
use kvorum_storage::store::point_in_time::PointInTime;
use kvorum_value::record::LARGE_RECORD_SIZE;

use super::catch_up::{CopyOffer, LaneCopies, SegmentVerifier, read_stored};
use super::copy_message::CopyMessage;
use super::damaged_logs::DamagedLogs;
use super::link::{GroupChannel, GroupLinks, PartWriter, Urgency};
use super::receipts::ReceiptMailbox;
use super::store::{GroupLane, GroupStore, StoreLoader};
use super::stored::PlacedSeal;
use super::view::GroupView;

/// Raft's timeouts.
pub(super) const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 100, election_timeout_ms: 600 };

/// How far ahead of the group clock a seal's limit is.
const RESERVE_MS: u64 = 100;

/// Interval of the work that need not be done in every turn.
pub(super) const TICK_MS: u64 = 50;

/// Compaction looks at the WAL of an active group when it has grown by so many bytes, and at this
/// interval.
const COMPACTION_CHECK_BYTES: u64 = 1 << 20;

/// Interval in which a leader checks which replicas should lead.
const RANKS_CHECK_MS: u64 = 1_000;
const COMPACTION_CHECK_MS: u64 = 500;

/// A group is idle once it has been quiet for this long, which leaves time to spread the commit
/// index.
const IDLE_AFTER_MS: u64 = 1_000;

/// Pause before a failed disk operation is repeated.
const DISK_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// An input for the driver.
pub(super) enum GroupEvent {
    Message(NodeId, Message),
    Copy(NodeId, CopyMessage),
    Connected(NodeId),
    /// Nothing listens at this member's address.
    Refused(NodeId),
    /// The node has applied another topology.
    Topology,
    /// The data directory has turned out to be an older copy.
    DataLoss,
    Loaded(LoadedLane, Option<GroupStore>, DamagedLogs),
    /// The result of reading entries for a follower in this term.
    Stored(NodeId, Term, Option<(StoredEntries, PlacedSeal)>),
    CopyFetched(CopyOffer, std::io::Result<()>),
    /// The leader cannot read a part of its WAL that another node needs.
    LogDamaged,
    /// Hand leadership to another voter; with `true`, for good. The answer is whether that began.
    Transfer(bool, oneshot::Sender<bool>),
    Recover(oneshot::Sender<Result<NodeId, String>>),
    /// Take an instant of these vnodes between two entries, if the group has no leader.
    ReadReplica(Vec<VnodeId>, oneshot::Sender<PointInTime>),
    Stop,
}

/// What a group's driver shares with the rest of the node.
pub(super) struct DriverHandle {
    pub(super) loader: StoreLoader,
    events: Mutex<Vec<GroupEvent>>,
    pub(super) view: Mutex<GroupView>,
    pub(super) receipts: ReceiptMailbox,
    pub(super) is_stopped: AtomicBool,
}

impl DriverHandle {
    pub(super) fn new(loader: StoreLoader) -> DriverHandle {
        let view = Mutex::new(GroupView::new(loader.group.spec.clone()));
        let (events, receipts, is_stopped) = Default::default();
        DriverHandle { loader, events, view, receipts, is_stopped }
    }

    pub(super) fn post(&self, event: GroupEvent) {
        self.events.lock().push(event);
        self.loader.group.inbox.wake.notify_one();
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.post(GroupEvent::Stop);
    }

    /// Repeats work on the disk until it succeeds. `None` if the group is stopped first.
    async fn retry<T: Send + 'static>(
        self: &Arc<Self>,
        what: &str,
        work: impl Fn(&StoreLoader) -> std::io::Result<T> + Send + Sync + 'static,
    ) -> Option<T> {
        let work = Arc::new(work);
        while !self.is_stopped.load(Ordering::Acquire) {
            let (handle, work) = (self.clone(), work.clone());
            match spawn_blocking(move || work(&handle.loader)).await.unwrap_or_else(Err) {
                Ok(done) => return Some(done),
                Err(why) => {
                    error!(group = self.loader.group.spec.id.0, %why, "cannot {what} of a linear group; retrying")
                }
            }
            sleep(DISK_RETRY_PAUSE).await;
        }
        None
    }
}

struct GroupDriver {
    handle: Arc<DriverHandle>,
    links: Arc<GroupLinks>,
    replica: Replica<HeldOutput>,
    store: Option<GroupStore>,
    /// The task that is changing or loading the WAL.
    loading: Option<Task<()>>,
    state: ReplicaState,
    /// Whether the last write of the state has failed.
    has_state_error: bool,
    /// The number of the node's last scrub that has checked its file.
    scrubbed: u64,
    must_sync: bool,
    copies: LaneCopies,
    damaged_logs: DamagedLogs,
    /// Where the last read of stored entries for each follower has ended, and in which term.
    read_until: BTreeMap<NodeId, (Term, PlacedSeal)>,
    /// The frames of the last status that each member was sent, while there is no leader.
    last_status: BTreeMap<NodeId, Bytes>,
    /// The written and the durable position that the replica knows.
    progress: (u64, u64),
    route: GroupRoute,
    next_tick_at: MonotonicMs,
    next_ranks_at: MonotonicMs,
    /// When something last happened, other than a heartbeat.
    active_at: MonotonicMs,
    /// The time and the end of the WAL at which compaction is woken next.
    compaction_due: (MonotonicMs, u64),
    batch: Batch,
}

/// Drives a group until it is stopped.
pub(super) async fn drive_group(
    handle: Arc<DriverHandle>,
    links: Arc<GroupLinks>,
    is_on_copy: bool,
) {
    let StoreLoader { node, group, options, .. } = handle.loader.clone();
    let open = |StoreLoader { files, node, .. }: &StoreLoader| {
        files.abandon_copy().and_then(|()| files.read_state(&node.engine.node_state.cache_id()))
    };
    let Some(mut state) = handle.retry("read the state", open).await else {
        return;
    };
    state.is_on_copy |= is_on_copy && !state.has_amnesia;
    let must_sync = group.spec.fsync == FsyncPolicy::Always;
    let options = Options {
        me: options.node,
        timing: TIMING,
        reserve_ms: RESERVE_MS,
        request_timeout_ms: options.request_timeout_ms.into(),
        must_sync,
        rules: Default::default(),
    };
    let mut driver = GroupDriver {
        replica: Replica::new(options, state, fastrand::u64(..), links.clock.now()),
        copies: LaneCopies::new(group.spec.id, &links),
        damaged_logs: DamagedLogs::default(),
        handle,
        links,
        store: None,
        loading: None,
        state,
        has_state_error: false,
        scrubbed: 0,
        must_sync,
        read_until: BTreeMap::new(),
        last_status: BTreeMap::new(),
        progress: (0, 0),
        route: group.route(),
        next_tick_at: MonotonicMs(0),
        next_ranks_at: MonotonicMs(0),
        active_at: MonotonicMs(0),
        compaction_due: (MonotonicMs(0), 0),
        batch: node.batch(),
    };
    // The state must say that entries may be unsynced before any is acknowledged.
    if state.is_on_copy || !must_sync && state != ReplicaState::default() {
        driver.apply_all(vec![Effect::Persist(state)]).await;
    }
    driver.update_plan();
    driver.reload(Effect::Reload(Keep::All));
    driver.run().await;
    driver.close().await;
}

impl GroupDriver {
    async fn run(&mut self) {
        let inbox = self.handle.loader.group.inbox.clone();
        let (mut timer, mut timer_at) = (pin!(sleep_until(Instant::now())), None);
        while !self.handle.is_stopped.load(Ordering::Acquire) {
            self.take_inputs();
            let effects = self.replica.take_effects();
            self.apply_all(effects).await;
            let scrub = self.handle.loader.node.engine.scrubber.begun.load(Ordering::Relaxed);
            if std::mem::replace(&mut self.scrubbed, scrub) != scrub {
                self.scrub_state().await;
            }
            self.release();
            self.publish();
            let next_turn_at = self.plan_next_turn(inbox.clock.now());
            let unsynced = self.store.as_ref().zip(self.replica.unsynced());
            if let Some((store, (_, end))) = unsynced {
                store.log.write_entries(end, self.must_sync);
            }
            let progress = self.store.as_ref().map(|store| store.log.entry_progress());
            let is_news = |(written, synced)| {
                synced != self.progress.1 || written != self.progress.0 && !self.must_sync
            };
            if progress.is_some_and(|progress| progress.is_none_or(is_news)) {
                consume_budget().await;
                continue;
            }
            // A failed write is retried in the background, and noticed at a tick.
            let written = progress.flatten().map_or(0, |(written, _)| written);
            let awaited = unsynced.filter(|(_, (next, _))| self.must_sync && *next <= written);
            let synced = async {
                match awaited {
                    Some((store, (next, _))) => store.log.wait_for_sync(next).await,
                    None => pending().await,
                }
            };
            let deadline = inbox.clock.instant_of(next_turn_at);
            if timer_at != Some(deadline) {
                timer_at = Some(deadline);
                timer.set(sleep_until(deadline));
            }
            tokio::select! {
                biased;
                () = inbox.wake.notified() => {}
                () = synced => {}
                () = &mut timer => timer_at = None,
            }
            if self.route == GroupRoute::Serve {
                // Let the sessions that are ready add their commands to this entry.
                yield_to_connections().await;
            }
        }
    }

    /// The latest time for the next turn. Tells the group's other tasks whether it is idle.
    fn plan_next_turn(&mut self, now: MonotonicMs) -> MonotonicMs {
        if now.since(self.active_at) >= TICK_MS && !self.replica.is_quiet(now) {
            self.active_at = now;
        }
        let (is_idle, group) =
            (now.since(self.active_at) >= IDLE_AFTER_MS, &self.handle.loader.group);
        if group.is_idle.load(Ordering::Relaxed) != is_idle {
            group.is_idle.store(is_idle, Ordering::Relaxed);
            group.queue.wake.notify_one();
        }
        match is_idle {
            true => self.replica.idle_deadline(now),
            false => self.replica.deadline(now).min(self.next_tick_at),
        }
    }

    /// Calls `input` with the replica and its environment.
    fn feed<T>(
        &mut self,
        now: (MonotonicMs, UnixMs),
        input: impl FnOnce(&mut Replica<HeldOutput>, &mut Environment<'_>) -> T,
    ) -> T {
        input(
            &mut self.replica,
            &mut Environment { now: now.0, wall: now.1, lane: &mut GroupLane(self.store.as_mut()) },
        )
    }

    fn take_inputs(&mut self) {
        // The time is read after the inputs, so that none is from its future.
        let events = std::mem::take(&mut *self.handle.events.lock());
        let batches = std::mem::take(&mut *self.handle.loader.group.inbox.batches.lock());
        let now = (self.links.clock.now(), clock::wall());
        let time = self
            .store
            .as_ref()
            .map_or(UnixMs(0), |store| store.scheduler.engine.store.clamp_now(UnixMs(0)));
        let is_tick = now.0 >= self.next_tick_at;
        // First, because an idle member has not looked for a while.
        if is_tick {
            self.links
                .heard_at()
                .into_iter()
                .for_each(|(node, at)| self.replica.on_alive(node, at));
        }
        if !batches.is_empty() || !events.iter().all(|it| matches!(it, GroupEvent::Message(..))) {
            self.active_at = now.0;
        }
        for (permit, output) in batches {
            let ticket = Ticket {
                term: permit.term,
                first: permit.first,
                time,
                has_writes: output.has_writes,
            };
            self.feed(now, |replica, env| replica.hold(ticket, output, env));
        }
        match self.store.as_ref().map(|store| store.log.entry_progress()) {
            Some(Some(progress @ (written, synced))) => {
                if std::mem::replace(&mut self.progress, progress) != progress {
                    self.active_at = now.0;
                }
                self.feed(now, |replica, env| replica.on_progress(written, synced, env));
            }
            Some(None) => self.feed(now, Replica::on_sync_failed),
            None => {}
        }
        events.into_iter().for_each(|event| self.on_event(event, now));
        let disk_health = self.store.as_ref().map(GroupStore::disk_health);
        self.replica.set_disk_health(disk_health.unwrap_or_default());
        if is_tick {
            self.next_tick_at = now.0.next_tick(TICK_MS);
            self.tick(now);
        }
        if self.store.as_ref().is_some_and(|store| !store.log.can_store_open_entry()) {
            let group = self.handle.loader.group.spec.id.0;
            error!(
                group,
                "writes of a linear group do not fit on the disk; rejecting them and reloading"
            );
            self.feed(now, Replica::on_entry_too_large);
        }
        self.feed(now, Replica::flush);
    }

    fn on_event(&mut self, event: GroupEvent, now: (MonotonicMs, UnixMs)) {
        match event {
            GroupEvent::Message(from, message) => {
                self.feed(now, |replica, env| replica.on_message(from, message, env));
            }
            GroupEvent::Copy(from, CopyMessage::Chunk(chunk)) => self.copies.on_chunk(from, chunk),
            GroupEvent::Copy(from, CopyMessage::Request(at))
                if self.copies.is_offered(from, at) =>
            {
                match self.segment_verifier().and_then(|it| self.copies.send_chunks(from, at, it)) {
                    Some(position) => self.replica.advance_retention(from, position),
                    None => self.replica.end_retention(from),
                }
            }
            GroupEvent::Connected(node) => {
                self.feed(now, |replica, env| replica.on_connected(node, env))
            }
            GroupEvent::Refused(node) => self.replica.on_not_leading(node, now.0),
            GroupEvent::Topology => self.update_plan(),
            GroupEvent::DataLoss => self.feed(now, Replica::on_data_loss),
            GroupEvent::Loaded(loaded, store, damaged_logs) => {
                self.damaged_logs = damaged_logs;
                (self.store, self.loading, self.progress) = (store, None, (0, 0));
                self.handle
                    .loader
                    .group
                    .set_scheduler(self.store.as_ref().map(|store| store.scheduler.clone()));
                self.update_plan();
                self.replica.on_loaded(loaded, now.0);
            }
            GroupEvent::Stored(to, term, Some((stored, next))) => {
                self.copies.withdraw(to);
                self.replica.advance_retention(to, next.1);
                self.read_until.insert(to, (term, next));
                self.feed(now, |replica, env| replica.on_stored(to, term, stored, env));
            }
            GroupEvent::Stored(to, term, None) => self.offer_copy(to, term, now),
            GroupEvent::CopyFetched(offer, result) => self.on_copy_fetched(offer, result, now),
            GroupEvent::LogDamaged => _ = self.replica.transfer_leadership(now.0),
            GroupEvent::Transfer(is_final, answer) => {
                if is_final {
                    self.replica.stop_campaigning();
                }
                let _ = answer.send(self.replica.transfer_leadership(now.0));
            }
            GroupEvent::Recover(answer) => {
                let objection = self.damaged_logs.objection(self.replica.term());
                let node = &self.handle.loader.node;
                let linked = node.cluster.peers().filter(|&peer| node.replication.is_linked(peer));
                let linked = Vec::from_iter(linked.map(|peer| node.cluster.routes.node(peer)));
                let _ = answer.send(match objection {
                    Some(why) if self.replica.would_recover_nothing(now.0) => Err(why),
                    _ => self.feed(now, |replica, env| replica.recover(&linked, env)),
                });
            }
            GroupEvent::ReadReplica(vnodes, answer) => {
                let is_down = self.replica.route(now.0) == GroupRoute::Down;
                if let Some(GroupStore { scheduler, .. }) = self.store.as_ref().filter(|_| is_down)
                {
                    let _one = scheduler.local.lock_exclusive_if_multi(&vnodes);
                    let _ =
                        answer.send(PointInTime::begin(&scheduler.engine.store, &vnodes, now.1));
                }
            }
            GroupEvent::Copy(..) | GroupEvent::Stop => {}
        }
    }

    fn update_plan(&mut self) {
        let StoreLoader { node, group, .. } = &self.handle.loader;
        let topology = node.cluster.topology();
        let members = topology.members().iter().map(|member| member.node).collect();
        self.replica.set_plan(members, topology.planned_replicas(&group.spec));
        self.replica.set_barred(topology.barred_members(&group.spec));
        self.update_ranks();
    }

    /// A replica with much damage, a cut link or too low a `maxmemory` has no rank. Its peers see it as
    /// far behind.
    fn update_ranks(&mut self) {
        let StoreLoader { node, group, .. } = &self.handle.loader;
        let (cluster, mut ranks) =
            (&node.cluster, node.cluster.topology().leader_ranks(&group.spec));
        ranks.retain(|&node, _| match cluster.routes.index(node) {
            Some(_) if node == cluster.id() => {
                !cluster.has_much_damage.load(Ordering::Acquire)
                    && !cluster.is_undersized.load(Ordering::Acquire)
                    && !cluster.has_cut_link.load(Ordering::Acquire)
            }
            peer => peer.is_none_or(|peer| !cluster.is_far_behind(peer)),
        });
        self.replica.set_leader_ranks(ranks);
    }

    /// What checks a segment before it is sent; `None` while the WAL is known to be damaged.
    fn segment_verifier(&self) -> Option<SegmentVerifier> {
        let GroupStore { scheduler, log, .. } =
            self.store.as_ref().filter(|it| !it.is_damaged())?;
        let (store, log, handle) =
            (scheduler.engine.store.clone(), log.clone(), self.handle.clone());
        Some(Arc::new(move |segment| {
            if store.damage.has_segments() {
                return Ok(false);
            }
            let is_intact = verify_segment(&store, &log, segment)?;
            if !is_intact {
                handle.post(GroupEvent::LogDamaged);
            }
            Ok(is_intact)
        }))
    }

    fn offer_copy(&mut self, to: NodeId, term: Term, now: (MonotonicMs, UnixMs)) {
        let Some(store) = self.store.as_ref().filter(|_| self.replica.has_lane()) else { return };
        if store.is_damaged() {
            // Compaction has to remove the damage first.
            return self.replica.end_retention(to);
        }
        let end = self.replica.sealed_position();
        store.log.write_entries(end, false);
        if store.log.entry_progress().is_some_and(|(written, _)| written >= end) {
            let last = self
                .copies
                .prepare(to, self.replica.status().last, || store.log.segments_until(end));
            self.feed(now, |replica, env| replica.offer_copy(to, term, last, env));
        }
    }

    fn on_copy_fetched(
        &mut self,
        offer @ (from, term, last): CopyOffer,
        result: std::io::Result<()>,
        now: (MonotonicMs, UnixMs),
    ) {
        if !self.copies.end_fetch(offer) {
            return;
        }
        let is_installed = result.is_ok()
            && self.feed(now, |replica, env| replica.on_copy_fetched(from, term, last, env));
        if !is_installed {
            self.copies.discard_fetched(&self.handle.loader.files);
        }
        if result.is_err_and(|why| is_disk_full(&why)) {
            self.damaged_logs.remove(term);
            self.feed(now, |replica, env| replica.on_copy_too_large(from, term, last, env));
        }
    }

    fn tick(&mut self, now: (MonotonicMs, UnixMs)) {
        if self.route == GroupRoute::Serve && now.0 >= self.next_ranks_at {
            self.next_ranks_at = now.0.next_tick(RANKS_CHECK_MS);
            self.update_ranks();
        }
        if self.replica.has_lane() && !self.replica.has_amnesia() {
            self.damaged_logs.remove(self.replica.term());
        }
        let (store, node) = (self.store.as_ref(), &self.handle.loader.node.engine);
        let is_retaining = self.replica.retained_position().is_some();
        if is_retaining && store.is_some_and(|store| store.is_too_large(node)) {
            self.replica.on_lane_too_large();
        }
        if self.replica.uncommitted_size() > LARGE_RECORD_SIZE {
            self.links.keep_forwards_alive();
        }
        let is_active = !self.handle.loader.group.is_idle.load(Ordering::Relaxed);
        if is_active && self.route == GroupRoute::Serve {
            self.replica.set_cpu_wait(cpu_wait_percent());
        }
        if let Some(store) = &self.store {
            // A follower may get no entry after its limit was lowered.
            let keys = &store.scheduler.engine.store;
            let spilled = keys.spilled_count();
            keys.spill_if_needed(UnixMs(0));
            if keys.spilled_count() != spilled {
                self.active_at = now.0;
            }
            let (end, (due_at, due_end)) = (store.log.end_position(), self.compaction_due);
            if end >= due_end || is_active && now.0 >= due_at {
                self.compaction_due =
                    (now.0.next_tick(COMPACTION_CHECK_MS), end + COMPACTION_CHECK_BYTES);
                store.scheduler.engine.wake_compaction();
            }
            // Seal copies soon, also so that few of them are read back as part of the next entry.
            self.feed(now, |replica, env| replica.request_stable(end, env));
        }
        self.update_view(now);
    }

    fn update_view(&mut self, now: (MonotonicMs, UnixMs)) {
        let mut view = self.handle.view.lock();
        let before = view.leader;
        view.update(self.handle.loader.options.node, &self.replica, now);
        let leading = self.store.as_ref().filter(|_| view.role == "leader");
        view.requests = leading
            .and_then(|store| store.scheduler.local.txns())
            .map(|it| it.counts())
            .unwrap_or_default();
        *self.handle.loader.group.outlook.lock() = self.replica.outlook(now.0);
        if view.leader != before {
            let (group, term) = (view.spec.id.0, view.term.0);
            match view.leader {
                Some(leader) => info!(group, term, %leader, "linear group has a leader"),
                None => info!(group, term, "linear group has no leader"),
            }
        }
    }

    async fn apply_all(&mut self, effects: Vec<Effect>) {
        let (mut effects, mut last_sent) = (effects.into_iter(), None);
        while let Some(effect) = effects.next() {
            let is_persist = matches!(effect, Effect::Persist(_));
            self.apply(effect, &mut last_sent).await;
            if is_persist && self.has_state_error {
                let now = (self.links.clock.now(), clock::wall());
                return self
                    .feed(now, |replica, env| replica.on_persist_failed(effects.collect(), env));
            }
        }
    }

    /// Followers that get the same message share the frames of the one that was `last_sent`.
    async fn apply(&mut self, effect: Effect, last_sent: &mut Option<(Message, Bytes)>) {
        match effect {
            Effect::Persist(state) => self.persist(state).await,
            _ if self.handle.is_stopped.load(Ordering::Acquire) => {}
            Effect::Send(to, message) => {
                let group = self.handle.loader.group.spec.id;
                let urgency = match self.replica.can_coalesce(to, &message) {
                    true => Urgency::Coalesced,
                    false => Urgency::Immediate,
                };
                let frames = match last_sent.take() {
                    Some((last, frames)) if last == message => frames,
                    _ => {
                        PartWriter::encode(group, GroupChannel::Replica, |out| message.encode(out))
                    }
                };
                self.links.send(to, &frames, urgency);
                if matches!(message.body, GroupRpc::Status(_)) {
                    self.last_status.insert(to, frames.clone());
                }
                *last_sent = Some((message, frames));
            }
            Effect::ReadStored(to, after) => {
                let Some(log) = self.store.as_ref().map(|store| store.log.clone()) else { return };
                let (handle, term) = (self.handle.clone(), self.replica.term());
                let resume = self
                    .read_until
                    .remove(&to)
                    .filter(|until| until.0 == term)
                    .map(|until| until.1);
                spawn_blocking(move || {
                    handle.post(GroupEvent::Stored(to, term, read_stored(&log, after, resume)))
                });
            }
            Effect::FetchCopy(from, last) if self.loading.is_none() => {
                let (handle, offer) = (self.handle.clone(), (from, self.replica.term(), last));
                let done = move |result| handle.post(GroupEvent::CopyFetched(offer, result));
                let StoreLoader { node, files, .. } = &self.handle.loader;
                let removable = self.damaged_logs.removable_size(self.replica.term());
                let size_max = if self.replica.can_vacate() || removable > 0 {
                    node.engine.spare_disk_bytes().saturating_sub(removable)
                } else {
                    u64::MAX
                };
                self.copies.fetch(offer, files, size_max, done);
            }
            Effect::FetchCopy(..) => {}
            Effect::Reload(_)
            | Effect::InstallCopy
            | Effect::Create(_)
            | Effect::Discard { .. } => {
                let mut view = self.handle.view.lock();
                view.reloads += u64::from(matches!(effect, Effect::Reload(_)));
                view.copies += u64::from(effect == Effect::InstallCopy);
                drop(view);
                self.reload(effect);
            }
        }
    }

    async fn persist(&mut self, state: ReplicaState) {
        let (files, is_unsynced) = (self.handle.loader.files.clone(), !self.must_sync);
        let cache_id = is_unsynced.then(|| self.handle.loader.node.engine.node_state.cache_id());
        let mut write = pin!(spawn_blocking(move || files.write_state(state, cache_id.as_deref())));
        let written = loop {
            match timeout(Duration::from_millis(TIMING.heartbeat_ms), &mut write).await {
                Ok(written) => break written.unwrap_or_else(Err),
                // The others keep their requests waiting only while a majority reports.
                Err(_) => self.repeat_status(),
            }
        };
        let had_error = std::mem::replace(&mut self.has_state_error, written.is_err());
        match written {
            Ok(()) => self.state = state,
            Err(_) if had_error => {}
            Err(why) => {
                let group = self.handle.loader.group.spec.id.0;
                error!(group, %why, "cannot write the state of a linear group; only forwarding its requests until that succeeds");
            }
        }
    }

    /// Writes the state again if its file is missing or damaged.
    async fn scrub_state(&mut self) {
        let StoreLoader { node, group, files, .. } = self.handle.loader.clone();
        let is_valid = spawn_blocking(move || files.has_valid_state()).await.unwrap_or(true);
        if !is_valid && self.state != ReplicaState::default() && !self.has_state_error {
            self.apply_all(vec![Effect::Persist(self.state)]).await;
            node.engine.report_repaired(format!("{GROUPS_DIR}/{}/state", group.spec.id.0));
        }
    }

    /// Sends the last status again, which claims nothing that is not durable.
    fn repeat_status(&self) {
        for (&to, frames) in &self.last_status {
            self.links.send(to, frames, Urgency::Immediate);
        }
    }

    fn reload(&mut self, effect: Effect) {
        let (handle, store) = (self.handle.clone(), self.store.take());
        handle.loader.group.set_scheduler(None);
        self.read_until.clear();
        let lacks_value = store.as_ref().is_some_and(|store| store.lacks_value);
        self.loading = Some(spawn(async move {
            let loader = handle.loader.clone();
            let is_clean =
                spawn_blocking(move || store.is_none_or(|store| loader.close(&store))).await;
            if !is_clean.unwrap_or(false) {
                sleep(DISK_RETRY_PAUSE).await;
            }
            let load = move |loader: &StoreLoader| {
                let (loaded, store) = loader.reload(&effect, lacks_value)?;
                Ok(GroupEvent::Loaded(loaded, store, loader.files.damaged_logs()))
            };
            if let Some(event) = handle.retry("load the log", load).await {
                handle.post(event);
            }
        }));
    }

    /// Sends the replies and events whose outcome is decided.
    fn release(&mut self) {
        let (released, node) = (self.replica.take_released(), &self.handle.loader.node);
        if !released.is_empty() {
            node.begin(&mut self.batch);
            released
                .into_iter()
                .for_each(|(output, outcome)| node.release_held(&mut self.batch, output, outcome));
            node.coordinator.flush(&mut self.batch);
        }
    }

    /// Passes the replica's decisions to the request path and to compaction.
    fn publish(&mut self) {
        let now = self.links.clock.now();
        let route = self.replica.route(now);
        if let Some(store) = &self.store {
            store.gate.clock_offset.store(self.replica.clock_offset(), Ordering::SeqCst);
            let is_needed = store.log.is_low_on_space() || self.replica.needs_full_follower(now);
            store.scheduler.engine.needs_full_disk.store(is_needed, Ordering::Relaxed);
            store.log.set_retained_position(self.replica.retained_position());
            store.log.set_stable_position(self.replica.stable_position());
        }
        self.copies.retain(|to| self.replica.is_retaining_for(to));
        if let Some(LeaderProgress { term, commit }) = LeaderProgress::of(&self.replica) {
            // In this order, so that no session of a new history gets an index of the old one.
            self.handle.loader.group.known_commit.store(commit.0, Ordering::Release);
            self.handle.loader.group.leader_term.store(term.0, Ordering::Release);
        }
        if self.replica.leader().is_some() {
            self.last_status.clear();
        }
        if route != std::mem::replace(&mut self.route, route) {
            // A pipeline's later requests must not overtake those on the previous route.
            self.handle.loader.node.cluster.leader_changes.fetch_add(1, Ordering::AcqRel);
            self.handle.loader.group.set_route(route);
            self.active_at = now;
            self.update_view((now, clock::wall()));
        }
    }

    /// Answers what is still held, and closes the WAL.
    async fn close(mut self) {
        let group = self.handle.loader.group.clone();
        group.set_route(GroupRoute::Down);
        self.feed((self.links.clock.now(), clock::wall()), Replica::shut_down);
        self.take_inputs();
        self.release();
        group.set_scheduler(None);
        // A WAL that is still being read stays as a crash would leave it.
        let (Some(store), None) = (self.store.take(), self.loading) else { return };
        let (loader, state) = (self.handle.loader.clone(), self.state);
        // The state that could not be written may have recorded a loss.
        let is_marked = !self.must_sync && !self.has_state_error;
        let _ = spawn_blocking(move || match loader.close(&store) && is_marked {
            true => loader.files.write_state(state, None),
            false => Ok(()),
        })
        .await;
    }
}
