//! Checks this node's data directory against what the peers know, and chooses the node's actor. The
//! rules are in [`kvorum_membership::incarnation`], [`kvorum_membership::actor_pool`],
//! [`kvorum_membership::lineage`], [`kvorum_membership::resume_points`] and
//! [`kvorum_membership::history`].
//!
//! Invariant: the incarnation, the lineage and the choice of the actor change only under
//! the `link_up_lock`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{Actor, MemberIndex};
use kvorum_base::time::Hlc;
use kvorum_base::wire::Cursor;
use kvorum_membership::actor_pool::ActorPool;
use kvorum_membership::history::HistoryClaim;
use kvorum_membership::incarnation::Incarnation;
use kvorum_membership::lineage::Lineage;
use kvorum_membership::lost_members::LostMembers;
use kvorum_membership::resume_points::{DirectoryEnd, ResumePoints};
use kvorum_peer::message::Message;
use kvorum_ring::topology::Epoch;
use kvorum_runtime::host;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{block_in_place, spawn_blocking};
use kvorum_runtime::time::sleep;
use kvorum_runtime::{debug, error, info, warn};
use kvorum_storage::node_state::state_file::RecordLevel;
use kvorum_storage::node_state::user_files::UserFile;

use super::cluster::Cluster;
use super::cluster::capabilities::Capability;
use super::cluster::handshake::HandshakeInfo;
use super::common::clock;
use super::document_gate;
use super::engine::Engine;
use super::engine::data_loss::DataLoss;
use super::linear::LinearService;
use super::linear::files::GroupFiles;
use super::repair::RepairService;
use super::replication::Replication;
use super::resume_history::ResumeHistory;
use super::topology::upgrade::UpgradeVote;

/// How often to look for what no handshake announces: a removed member, or a finished recovery.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The interval grows from this, since a crash before the pool is checked finds no spare actor.
const FIRST_REVIEW_INTERVAL: Duration = Duration::from_millis(20);

/// The check of one node's data directory.
pub(super) struct DirectoryCheck {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) linear: Arc<LinearService>,
    pub(super) repair: Arc<RepairService>,
    pub(super) upgrade: Arc<UpgradeVote>,
    /// Whether no other start can have used this one's lasting actor, once all members are linked.
    pub(super) is_actor_unique: AtomicBool,
    /// Whether the actors of earlier starts have become spares, or were given up.
    pub(super) is_pool_checked: AtomicBool,
    pub(super) history: ResumeHistory,
    pub(super) lost_members: Mutex<LostMembers>,
}

impl DirectoryCheck {
    /// Records this start, whose log ended at `log_end`. Call it before any link comes up.
    ///
    /// # Errors
    /// The resume points cannot be read, or the state file cannot be written.
    pub(super) fn on_start(&self, log_end: Hlc) -> io::Result<()> {
        let (state, me) = (&self.engine.node_state, self.cluster.id());
        self.history.record_start(state, me, log_end)?;
        self.cluster.histories.on_resume_points(self.history.points());
        if self.is_unused()? {
            let peers = self.cluster.peers().map(|peer| self.cluster.routes.node(peer));
            self.cluster.histories.begin_again(peers.collect());
        }
        self.undo_lone_step()?;
        // A single node has no replica that would merge two of its directories.
        self.is_actor_unique.store(self.cluster.peers().next().is_none(), Ordering::Release);
        self.review();
        Ok(())
    }

    /// Whether the directory has never had a peer or any data, as after a start without
    /// `--members`.
    fn is_unused(&self) -> io::Result<bool> {
        let state = &self.engine.node_state;
        Ok(!state.has_known_peers()
            && !self.has_data()
            && self.cluster.topology().epoch() == Epoch(1)
            && state.users(UserFile::Users)?.version == 0
            && GroupFiles::list(state.dir()).is_empty())
    }

    pub(super) fn has_lasting_actor(&self) -> bool {
        self.engine.actor() == self.engine.node_state.incarnation().lasting_actor(self.cluster.id())
    }

    /// Handles a peer's handshake. The caller holds the `link_up_lock`.
    ///
    /// # Errors
    /// The link must not come up: the directory cannot be written, or the peer needs a new handshake.
    pub(super) fn on_handshake(
        &self,
        peer: MemberIndex,
        handshake: &HandshakeInfo,
    ) -> io::Result<()> {
        self.pool_histories(peer, handshake.history.as_ref())?;
        self.undo_lone_step()?;
        document_gate::on_handshake(&self.engine.node_state, handshake.capabilities)?;
        if let Some(remembered) = handshake.incarnations.get(self.cluster.id()) {
            self.check_incarnation(remembered)?;
        }
        // A process that has known an earlier one of this node has met every start since.
        if self.replication.knows_earlier_run(handshake) {
            self.is_actor_unique.store(true, Ordering::Release);
        }
        // A process that has known none may have lost writes together with this node.
        if handshake.known_run == 0 && !self.is_pool_checked.load(Ordering::Acquire) {
            self.forget_earlier_actors()?;
        }
        let Some(theirs) = &handshake.lineage else { return Ok(()) };
        self.lost_members.lock().on_peer_epoch(handshake.epoch.0);
        let is_disk_lost = self.poll_removed_disk();
        let own = self.learn(|own| {
            own.on_handshake(theirs, || self.has_data());
            if is_disk_lost {
                own.on_member_lost(*theirs);
            }
        })?;
        // The peer has reset as often, or does so on this node's handshake before it uses the link.
        match [theirs.resets, self.replication.announced(peer).lineage.resets].contains(&own.resets)
        {
            true => Ok(()),
            false => Err(io::Error::other(
                "handshake rejected: local lineage changed during the handshake; reconnecting",
            )),
        }
    }

    /// Handles a new link. The caller holds the `link_up_lock`.
    pub(super) fn on_link_up(&self, peer: MemberIndex) {
        self.upgrade.on_link_up(peer);
        self.send_history(peer);
        self.send(peer, &Message::ResumePoints { body: &self.history.encode() });
        let fork = self.engine.node_state.lineage().fork;
        if fork != self.replication.announced(peer).lineage.fork {
            self.send_fork(peer, fork, false);
        }
        self.review();
    }

    /// Takes the history of a linked peer, and passes what is new on to all peers.
    fn pool_histories(&self, peer: MemberIndex, claim: Option<&HistoryClaim>) -> io::Result<()> {
        let has_changed = self.cluster.histories.on_linked(self.cluster.routes.node(peer), claim);
        if has_changed.ok_or_else(|| io::Error::other("the data directories share no history"))? {
            self.publish_history();
        }
        Ok(())
    }

    fn publish_history(&self) {
        self.cluster.histories.persist();
        self.cluster.peers().for_each(|peer| self.send_history(peer));
    }

    fn send_history(&self, peer: MemberIndex) {
        if self.replication.supports(peer, Capability::Histories) {
            let mut body = Vec::new();
            self.cluster.histories.claim_to(self.cluster.routes.node(peer)).encode(&mut body);
            self.send(peer, &Message::History { body: &body });
        }
    }

    /// Records which members are absent. Returns whether one that was removed in its absence still
    /// counts as a lost disk.
    fn poll_removed_disk(&self) -> bool {
        let (routes, mut lost) = (&self.cluster.routes, self.lost_members.lock());
        let is_current = lost.is_current(self.cluster.topology().epoch().0);
        let absent =
            self.cluster.peers().filter(|&it| is_current && !self.replication.is_linked(it));
        let absent = absent.map(|peer| routes.node(peer)).collect();
        let members = self.cluster.peers().map(|peer| routes.node(peer)).collect();
        lost.on_members(&members, absent);
        lost.is_disk_lost()
    }

    /// Records a removed member's disk in the lineage, for as long as it counts as lost.
    fn review_removals(&self) -> io::Result<()> {
        if self.poll_removed_disk() {
            self.update_lineage(|own| own.on_member_lost(*own))?;
            let is_synced = self.cluster.unsettled.read(|it| it.is_fully_synced());
            if is_synced && !self.cluster.routes.is_moving() {
                self.lost_members.lock().on_restored();
            }
        }
        Ok(())
    }

    /// Whether the directory has anything that a watermark could erase.
    fn has_data(&self) -> bool {
        let store = &self.engine.store;
        let is_blank =
            |vnode| store.counts(vnode).key_count == 0 && store.watermark(vnode).is_none();
        // The rings of another fork may displace those in which a peer has keys.
        let has_own_rings =
            self.engine.node_state.lineage().fork > 0 && self.cluster.has_keyspaces();
        has_own_rings || !self.engine.vnodes().all(is_blank)
    }

    /// Applies what a peer has reported, and passes a new fork on to the other peers.
    fn learn(&self, change: impl FnOnce(&mut Lineage)) -> io::Result<Lineage> {
        let before = self.engine.node_state.lineage();
        let after = self.update_lineage(change)?;
        if after.fork != before.fork {
            self.cluster.peers().for_each(|peer| self.send_fork(peer, after.fork, false));
        }
        Ok(after)
    }

    fn send_fork(&self, peer: MemberIndex, fork: u64, is_new: bool) {
        self.send(peer, &Message::Fork { fork, is_new });
    }

    fn send(&self, peer: MemberIndex, message: &Message<'_>) {
        if let Some(link) = self.replication.outbox(peer) {
            // If the link is closed, the next one begins with the same.
            let _ = link.send(message);
        }
    }

    /// If the directory does not know an incarnation that a peer remembers, it was wiped or restored
    /// from an older copy. The node then takes a fresh incarnation, restarts all links to announce
    /// it, and is not quorum-eligible until it has recovered.
    fn check_incarnation(&self, remembered: &Incarnation) -> io::Result<()> {
        let state = &self.engine.node_state;
        if !state.check_incarnation(remembered)? {
            return Ok(());
        }
        error!(
            boot = state.boot().0,
            "data directory is older than a peer's record of this node (wiped or restored?); \
             recovering from replicas"
        );
        self.repair.pending_sync.take_new_actor(state.unused_actor(self.cluster.id()));
        if let Some(links) = self.replication.running() {
            links.set_boot(state.boot());
        }
        self.linear.on_data_loss();
        self.repair.begin_recovery(&DataLoss::everything());
        self.close_links();
        Ok(())
    }

    /// Handles the fork of `peer`. `is_new`: that has just started it. Returns whether the link is
    /// still in use; if not, the watermarks in its further messages may be void.
    pub(super) fn on_fork(&self, peer: MemberIndex, fork: u64, is_new: bool) -> bool {
        self.handle_message(peer, || match is_new {
            true => self.update_lineage(|own| own.on_fork(fork)).map(drop),
            false => self.learn(|own| own.on_reported_fork(fork, || self.has_data())).map(drop),
        })
    }

    /// The same for the history of `peer`.
    pub(super) fn on_history(&self, peer: MemberIndex, body: &[u8]) -> bool {
        self.handle_message(peer, || {
            let claim = HistoryClaim::decode(&mut Cursor::new(body)).map_err(io::Error::other)?;
            self.pool_histories(peer, Some(&claim))
        })
    }

    /// The same for the stance of `peer` on an upgrade.
    pub(super) fn on_upgrade_stance(&self, peer: MemberIndex, stance: u8) -> bool {
        self.handle_message(peer, || {
            self.upgrade.on_stance(peer, stance);
            self.review_record_level();
            Ok(())
        })
    }

    /// The same for the resume points of `peer`.
    pub(super) fn on_resume_points(&self, peer: MemberIndex, body: &[u8]) -> bool {
        self.handle_message(peer, || {
            let theirs = ResumePoints::decode(body).map_err(io::Error::other)?;
            let state = &self.engine.node_state;
            let own = DirectoryEnd {
                node: self.cluster.id(),
                last_write: self.engine.store.ceiling(),
                has_spare_copies: self.has_spare_copies(),
            };
            if self.history.has_diverged_from(&theirs, own) && self.has_data() {
                self.update_lineage(Lineage::reset)?;
            }
            // This node may now adopt watermarks that have passed a linked member's directory.
            let members = self.history.merge(state, &theirs);
            self.cluster.histories.on_resume_points(self.history.points());
            self.cluster.histories.record_activity();
            let members = members.into_iter().filter_map(|node| self.cluster.routes.index(node));
            for member in members.filter(|&member| member != peer) {
                self.send(member, &Message::ResumePoints { body: &self.history.encode() });
            }
            Ok(())
        })
    }

    fn handle_message(&self, peer: MemberIndex, handle: impl FnOnce() -> io::Result<()>) -> bool {
        let locked = || {
            let _links = self.replication.link_up_lock.lock();
            handle()
        };
        if let Err(why) = block_in_place(locked) {
            error!(%why, "cannot record the cluster's lineage; closing the link");
            self.replication.close_link(peer);
        }
        self.replication.outbox(peer).is_some_and(|link| !link.is_closed())
    }

    /// Accepts the directory if all members are linked, since each has then checked it. The caller
    /// holds the `link_up_lock`.
    fn review(&self) {
        let state = &self.engine.node_state;
        self.history.persist(state);
        if !self.cluster.histories.is_persisted() {
            self.publish_history();
        }
        self.review_record_level();
        // Checked first: it must be seen that a removal is what has linked all members.
        let are_all_linked = self.are_all_linked();
        if let Err(why) = self.review_removals() {
            return debug!(%why, "cannot persist the cluster's lineage; tombstones wait for that");
        }
        if !are_all_linked {
            return;
        }
        let peers = self.cluster.peers().map(|peer| self.cluster.routes.node(peer));
        self.cluster.histories.on_all_linked(peers);
        if state.is_complete() {
            self.repair.pending_sync.resume_actor(self.checked_actor());
        }
        if self.can_check_pool()
            && let Err(why) = self.check_pool()
        {
            debug!(%why, "cannot persist the spare actors; a crash would take a new actor");
        }
        let is_restored = self.cluster.unsettled.read(|pending| pending.recovery().is_complete());
        if state.lineage().can_end_replacement(is_restored)
            && let Err(why) = self.end_replacement()
        {
            debug!(%why, "cannot persist the cluster's lineage; tombstones wait for that");
        }
    }

    fn due_record_level(&self) -> Option<RecordLevel> {
        let state = &self.engine.node_state;
        document_gate::due_level(state, &self.cluster, &self.replication, &self.upgrade)
    }

    /// Whether this node has finished an upgrade by itself, and has then found its cluster before it
    /// stored a key, or anything else that the previous release cannot read.
    fn has_taken_lone_step(&self) -> bool {
        let has_keys =
            |group: &Arc<Engine>| group.vnodes().any(|it| group.store.counts(it).key_count > 0);
        let state = &self.engine.node_state;
        state.has_taken_final_step()
            && !state.has_known_peers()
            && self.cluster.peers().next().is_some()
            && !self.has_data()
            && !self.engine.attached().iter().any(has_keys)
            && !self.cluster.topology().keyspaces().has_further_prefixes()
    }

    fn undo_lone_step(&self) -> io::Result<()> {
        match self.has_taken_lone_step() {
            true => self.engine.node_state.allow_at_most(RecordLevel::Documents),
            false => Ok(()),
        }
    }

    fn review_record_level(&self) {
        let (state, due) = (&self.engine.node_state, self.due_record_level());
        match self.undo_lone_step().and_then(|()| due.map_or(Ok(()), |level| state.allow(level))) {
            Ok(()) if due == Some(RecordLevel::LATEST) => {
                info!("all members run this release; the previous one now refuses this directory");
            }
            Ok(()) => {}
            Err(why) => debug!(%why, "cannot persist the members' capabilities; JSON writes wait"),
        }
        self.upgrade.update();
    }

    fn are_all_linked(&self) -> bool {
        self.cluster.peers().all(|peer| self.replication.is_linked(peer))
    }

    /// Whether the log has all that the replicas have of earlier starts, and the pool does not say so.
    fn can_check_pool(&self) -> bool {
        !self.is_pool_checked.load(Ordering::Acquire)
            && self.are_all_linked()
            && self.engine.node_state.is_complete()
            && !self.cluster.unsettled.read(PendingSync::is_unchecked)
    }

    fn check_pool(&self) -> io::Result<()> {
        match self.has_spare_copies() {
            true => self.engine.node_state.update_actors(ActorPool::on_compared)?,
            false => self.forget_earlier_actors()?,
        }
        self.is_pool_checked.store(true, Ordering::Release);
        Ok(())
    }

    fn forget_earlier_actors(&self) -> io::Result<()> {
        let state = &self.engine.node_state;
        state.update_actors(|pool| pool.forget_earlier(state.has_inherited_actor()))
    }

    /// Whether only a handshake can give a review something to do.
    fn is_settled(&self) -> bool {
        self.history.is_persisted()
            && self.cluster.histories.is_persisted()
            && self.due_record_level().is_none()
            && !self.has_taken_lone_step()
            && self.engine.node_state.lineage().is_intact()
            && self.engine.actor() == self.checked_actor()
            && !self.can_check_pool()
    }

    /// The actor of a directory that all members have checked.
    fn checked_actor(&self) -> Actor {
        let (state, me) = (&self.engine.node_state, self.cluster.id());
        match self.is_actor_unique.load(Ordering::Acquire) {
            true => state.incarnation().lasting_actor(me),
            false => state.unused_actor(me),
        }
    }

    pub(super) async fn review_loop(self: Arc<Self>) {
        let mut interval = FIRST_REVIEW_INTERVAL;
        loop {
            sleep(interval).await;
            interval = REVIEW_INTERVAL.min(interval * 5 / 4);
            self.upgrade.update();
            if !self.poll_removed_disk() && self.is_settled() {
                continue;
            }
            let check = self.clone();
            let review = move || {
                let _links = check.replication.link_up_lock.lock();
                check.review();
            };
            let _ = spawn_blocking(review).await;
        }
    }

    /// Whether every contract puts a write on two disks or more.
    fn has_spare_copy(&self) -> bool {
        let ownership = self.cluster.ownership();
        let mut quorums =
            ownership.quorums.keyspace_rings.values().chain([&ownership.quorums.main]);
        !ownership.peers.is_empty() && quorums.all(|quorums| quorums.w > 1)
    }

    /// Whether each write that this directory has acknowledged was on another disk too.
    fn has_spare_copies(&self) -> bool {
        self.has_spare_copy() && !self.engine.node_state.has_sole_copies()
    }

    fn end_replacement(&self) -> io::Result<()> {
        let state = &self.engine.node_state;
        let mut lineage = state.lineage();
        lineage.on_all_linked(self.has_spare_copy(), host::random_u64()? as u32);
        // Sent first: once the directory is intact, it may confirm a watermark.
        if lineage.fork != state.lineage().fork {
            self.cluster.peers().for_each(|peer| self.send_fork(peer, lineage.fork, true));
        }
        self.persist(lineage)
    }

    fn persist(&self, lineage: Lineage) -> io::Result<()> {
        let (state, store) = (&self.engine.node_state, &self.engine.store);
        let mut forked_at = state.forked_at();
        if (lineage.fork, lineage.resets) != (state.lineage().fork, state.lineage().resets) {
            let clocks = self.engine.vnodes().map(|vnode| store.hlc(vnode));
            forked_at = clocks.fold(forked_at.max(Hlc::at(clock::now())), Hlc::max);
        }
        store.set_forked_at(forked_at);
        state.record_lineage(lineage, forked_at)
    }

    /// Changes, persists and returns the lineage.
    fn update_lineage(&self, change: impl FnOnce(&mut Lineage)) -> io::Result<Lineage> {
        let before = self.engine.node_state.lineage();
        let mut after = before;
        change(&mut after);
        if after.resets != before.resets {
            self.close_links();
            if self.repair.gc.reset_common_watermarks()? {
                warn!(
                    "a data directory has returned after the loss of several disks; keeping all of \
                     its keys, also those that were deleted meanwhile"
                );
            }
        }
        if after != before {
            self.persist(after)?;
        }
        Ok(after)
    }

    fn close_links(&self) {
        self.cluster.peers().for_each(|peer| self.replication.close_link(peer));
    }
}
