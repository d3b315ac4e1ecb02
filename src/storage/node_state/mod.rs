//! Persistent node state in the data directory, above all the node's
//! [incarnation](kvorum_membership::incarnation).
//!
//! Invariant: a start inherits an actor only from the same files, which have all its writes, and is
//! synced to disk before it writes. So only snapshots of one file system can inherit the same actor.
//!
//! Files in the data directory:
//! - `life` ([`state_file`]): this node's state, replaced atomically.
//! - `met` ([`peer_incarnations`]): the known incarnations of peers.
//! - `life.new` and `met.new`: space for their next versions. Until then they hold copies.
//! - `resumed` ([`resume_points`]): where the logs of all members ended at their last starts.
//! - `topology`: present once the topology has changed.
//! - `users` and `users-source` ([`user_files`]): present once there are ACL users.
//! - `lock`: locked by the running process, and contains its process id.
//! - `stamp` ([`birth_stamp`]): tells the directory from a copy.

pub mod absent_peers;
mod birth_stamp;
mod checksum;
pub mod cluster_identity;
pub mod decommission;
pub(crate) mod dir_lock;
pub mod directory_record;
mod file_check;
mod file_mirror;
mod job_times;
pub mod log_owner;
pub mod peer_addresses;
pub mod peer_incarnations;
pub mod peer_keys;
pub mod resume_points;
pub mod state_file;
pub(crate) mod topology_file;
pub mod user_files;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::Hlc;
use kvorum_membership::actor_pool::ActorPool;
use kvorum_membership::incarnation::{Incarnation, IncarnationTable, StartHistory, lasting_bits};
use kvorum_membership::lineage::Lineage;
use kvorum_meta::persistent_state::PersistentState;
use kvorum_ring::topology::{Epoch, Topology};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::{host, info};

use super::log::LogLayout;
use super::log::disk::{FileMode, if_exists, is_disk_full, local_disk, trim_all};
use super::log::timed_disk::DiskCalls;

use absent_peers::AbsentPeers;
use cluster_identity::{ClusterIdentity, RotatedIdentity};
use dir_lock::{DirLock, lock};
use directory_record::DirectoryRecord;
use file_check::{DamagedFiles, check_files, clear_mirrored_bounds, lasting_files_in};
use file_mirror::{FileChange, FileMirror};
use log_owner::{LogOwner, discard_owners};
use state_file::{NodeStateFile, PartialRepair, RecordLevel, format, parse};

const FILE: &str = "life";

/// The directory of the `linear` groups, each of which has a numbered directory in it.
pub const GROUPS_DIR: &str = "linear";

/// The directory that says which of those groups must have a log, and where each lane has ended.
pub const HAD_LOG_DIR: &str = "had-log";

/// An empty file whose presence says that the layout `together` is required.
const TOGETHER: &str = "together";
const GROUP: &str = "group";

/// How the previous process ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastShutdown {
    /// It synced all its writes and recorded a clean shutdown.
    pub clean: bool,
    /// The machine has rebooted or the volume was mounted again, so unsynced writes may be lost.
    pub machine_restarted: bool,
}

impl LastShutdown {
    /// There was no previous process.
    pub const NONE: LastShutdown = LastShutdown { clean: true, machine_restarted: false };
}

/// This node's persistent state: its incarnation, what it knows of its peers, and the topology.
/// Holds the data directory's lock.
#[derive(Debug)]
pub struct NodeState {
    dir: PathBuf,
    state_file: Mutex<NodeStateFile>,
    /// Orders the changes of `state_file`, whose readers must not wait for the disk.
    state_writes: Mutex<()>,
    peer_incarnations: Mutex<IncarnationTable>,
    /// The same with later starts that only peers have reported.
    latest_incarnations: Mutex<IncarnationTable>,
    /// Whether an earlier start has had this one's lasting actor.
    has_inherited_actor: AtomicBool,
    continues_checked_start: bool,
    /// As in `state_file`. Every write at W=1 reads it.
    has_sole_copies: AtomicBool,
    /// As in `state_file`. Every write reads it.
    record_level: AtomicU8,
    /// Whether the peers' directories are at [`RecordLevel::LATEST`] too.
    is_step_confirmed: AtomicBool,
    /// Orders writes of the file `group` with [`NodeState::check_incarnation`], and those of
    /// `users` too with [`NodeState::compact_journals`]. Taken before `state_writes`.
    raft_writes: Mutex<()>,
    layout: LogLayout,
    seed: HashSeed,
    identities: Vec<ClusterIdentity>,
    last_shutdown: LastShutdown,
    resumed: bool,
    /// The files that were lately found missing or damaged.
    pub damaged_files: DamagedFiles,
    /// What this process writes into the lanes that it opens.
    pub log_owner: LogOwner,
    lock: DirLock,
}

impl NodeState {
    /// Opens and locks the data directory `dir`, creating it if necessary, and records a new start.
    /// An existing directory keeps its number of lanes, regardless of `wanted`. `identities` are
    /// derived from the currently accepted secrets, the primary one first.
    ///
    /// # Errors
    /// The directory cannot be read or written, is in use by another process, or belongs to another
    /// cluster; the state file is invalid, or is missing although there is a log; or all 65,535
    /// boot numbers are used up. No start is recorded.
    pub fn open(
        dir: &Path,
        wanted: LogLayout,
        identities: &[ClusterIdentity],
    ) -> io::Result<NodeState> {
        create_dir_durably(dir)?;
        let lock = lock(dir)?;
        DiskCalls::of_process().set_witness(dir.join(FILE));
        let (mut before, is_damaged) = (read(dir)?, read_state(dir, FILE).is_err());
        let layout = layout_of(dir, before.as_ref(), wanted)?;
        let recorded = before.as_ref().and_then(|state| state.rotated_identity.as_ref());
        let (seed, rotated_identity) =
            RotatedIdentity::resolve(layout.cluster, recorded, identities).ok_or_else(|| {
                io::Error::other(cluster_mismatch_error(
                    dir,
                    layout.cluster,
                    recorded,
                    wanted.cluster,
                ))
            })?;
        let damaged_files = before.as_mut().map(|state| check_files(dir, state)).transpose()?;
        let damaged_files = damaged_files.unwrap_or_default();
        if is_damaged {
            damaged_files.record_rebuilt(FILE.to_owned());
        }
        let met = peer_incarnations::read(dir)?;
        let mut directory = before.as_ref().map(|old| old.directory.clone()).unwrap_or_default();
        // Lost users stay lost over any number of starts.
        directory.files.retain(|name| name == user_files::UserFile::Users.name());
        directory.files.extend(lasting_files_in(dir)?);
        if before.is_none() {
            directory.topology_epoch = topology_file::read(dir)?.map_or(0, |it| it.epoch().0);
        }
        directory.count_mount(lock.cache_mark().is_some());
        let last_shutdown =
            before.as_ref().map_or(LastShutdown::NONE, |old| shutdown_before(old, &directory));
        let boot = match &before {
            None => Boot(1),
            Some(state) if state.clean => state.boot,
            Some(state) => next_boot(state.boot)?,
        };
        let machine = before
            .as_ref()
            .map_or_else(|| directory.cache_id(), |state| state.machine_boot_id.clone());
        let mut starts =
            before.as_ref().map_or(StartHistory::without_nonces(0), |state| state.starts.clone());
        let recorded_stamp = before.as_ref().and_then(|state| state.stamp.as_ref());
        let is_copy = match &directory.birth_stamp {
            Some(stamp) => Some(
                birth_stamp::read(dir).as_ref() != Some(stamp)
                    || birth_stamp::has_copied_files(dir),
            ),
            None => recorded_stamp.map(|stamp| *stamp != lock.previous_stamp),
        };
        // A snapshot, a copy or an earlier release may have left other logs than the mirrors know.
        if is_copy != Some(false)
            || !before.as_ref().is_some_and(|old| old.complete && old.directory.has_bounds)
        {
            clear_mirrored_bounds(dir)?;
        }
        let continues_checked_start =
            is_copy == Some(false) && before.as_ref().is_some_and(|old| old.passes_actor_on);
        if is_copy != Some(false) || last_shutdown.machine_restarted {
            directory.actors = ActorPool::default();
        }
        let nonce = start_nonce()?;
        let inherited = match continues_checked_start {
            true => Some(lasting_bits(starts.nonce())),
            false => directory.actors.rotate(lasting_bits(nonce)),
        };
        starts.record_continuation(inherited.unwrap_or(lasting_bits(nonce)), nonce as u32);
        if is_copy == Some(true) {
            directory.last_copied = Some(starts.nonce() as u32);
            info!(
                "the data directory is a copy of its files, so it may lack writes of the original"
            );
        }
        if directory.id == 0 {
            discard_owners(dir, layout.lanes)?;
            directory.id = starts.nonce();
        }
        // A new directory that already has a topology belongs to a joining node, whose data is
        // still on other nodes.
        let complete = match &before {
            Some(state) => state.complete,
            None => directory.topology_epoch == 0,
        };
        let damaged = before.as_ref().map_or_else(BTreeSet::new, |state| state.damaged.clone());
        let absent_peers =
            before.as_ref().map_or_else(AbsentPeers::default, |l| l.absent_peers.clone());
        let mut lineage = before.as_ref().map(|state| state.lineage).unwrap_or_default();
        if before.is_none() && complete || is_copy == Some(true) {
            lineage.on_replaced();
        }
        directory.birth_stamp = birth_stamp::renew(dir);
        let layout_made = Some(layout);
        let state = NodeStateFile {
            boot,
            starts,
            clean: false,
            passes_actor_on: false,
            complete,
            damaged,
            absent_peers,
            machine_boot_id: machine,
            layout: layout_made,
            record_level: before.as_ref().map(|old| old.record_level).unwrap_or_default(),
            rotated_identity,
            stamp: Some(lock.stamp.clone()),
            lineage,
            forked_at: before.as_ref().map_or(Hlc::ZERO, |old| old.forked_at),
            // The state file may have been rolled back together with such copies.
            has_sole_copies: before
                .as_ref()
                .is_some_and(|old| old.has_sole_copies || lock.cache_mark() == Some(true)),
            partial_repair: before.as_ref().map(|old| old.partial_repair).unwrap_or_default(),
            directory,
        };
        if let Err(error) = write(dir, &state) {
            if !is_disk_full(&error) {
                return Err(error);
            }
            trim_all(&*local_disk(), &dir.join("log"))?;
            write(dir, &state)?;
        }
        // Only now, or a crash in between would hide the new mount.
        lock.mark_cache(state.has_sole_copies);
        [FILE, peer_incarnations::FILE].into_iter().for_each(|name| reserve_replacement(dir, name));
        FileMirror::of_process().watch(dir)?;
        Ok(NodeState {
            dir: dir.to_owned(),
            log_owner: LogOwner::of(&state),
            has_sole_copies: state.has_sole_copies.into(),
            record_level: (state.record_level as u8).into(),
            is_step_confirmed: true.into(),
            state_file: Mutex::new(state),
            state_writes: Mutex::new(()),
            latest_incarnations: Mutex::new(met.clone()),
            peer_incarnations: Mutex::new(met),
            has_inherited_actor: inherited.is_some().into(),
            continues_checked_start,
            raft_writes: Mutex::new(()),
            layout,
            seed,
            identities: identities.to_vec(),
            last_shutdown,
            resumed: before.is_some(),
            damaged_files,
            lock,
        })
    }

    /// Whether this start continues one that all members had checked, and that shut down cleanly.
    pub fn continues_checked_start(&self) -> bool {
        self.continues_checked_start
    }

    /// Whether an earlier start has had this incarnation's lasting actor.
    pub fn has_inherited_actor(&self) -> bool {
        self.has_inherited_actor.load(Ordering::Acquire)
    }

    /// The boot number of this incarnation.
    pub fn boot(&self) -> Boot {
        self.state_file.lock().boot
    }

    /// This incarnation, as announced to peers.
    pub fn incarnation(&self) -> Incarnation {
        let state = self.state_file.lock();
        Incarnation { start: state.starts.last(), boot: state.boot, nonce: state.starts.nonce() }
    }

    /// The starts of this directory.
    pub fn starts(&self) -> StartHistory {
        self.with_state(|state| state.starts.clone())
    }

    /// An actor of `node` that has not written before this start.
    pub fn unused_actor(&self, node: NodeId) -> Actor {
        match self.has_inherited_actor() {
            true => self.incarnation().interim_actor(node),
            false => self.incarnation().lasting_actor(node),
        }
    }

    /// The records that the cluster takes.
    #[inline]
    pub fn record_level(&self) -> RecordLevel {
        match self.is_step_confirmed.load(Ordering::Relaxed) {
            true => self.stored_level(),
            false => self.stored_level().min(RecordLevel::Documents),
        }
    }

    /// Records whether the peers have taken the final step of the upgrade.
    pub fn set_step_confirmed(&self, is_confirmed: bool) {
        self.is_step_confirmed.store(is_confirmed, Ordering::Relaxed);
    }

    /// Whether the previous release refuses this directory.
    pub fn has_taken_final_step(&self) -> bool {
        self.stored_level() == RecordLevel::LATEST
    }

    /// The records that this directory may have.
    #[inline]
    pub fn stored_level(&self) -> RecordLevel {
        match self.record_level.load(Ordering::Relaxed) {
            0 => RecordLevel::Basic,
            1 => RecordLevel::Documents,
            _ => RecordLevel::DocumentPatches,
        }
    }

    /// Whether the cluster takes the records of `level`.
    pub fn allows(&self, level: RecordLevel) -> bool {
        self.record_level() >= level
    }

    /// Whether no member can run the previous release any more.
    pub fn is_upgrade_finished(&self) -> bool {
        self.allows(RecordLevel::LATEST)
    }

    /// Persists that this directory may have the records of `level`.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn allow(&self, level: RecordLevel) -> io::Result<()> {
        if self.stored_level() < level {
            self.update(|state| state.record_level = level.max(state.record_level))?;
            self.record_level.fetch_max(level as u8, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Persists that it has none above `level`.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn allow_at_most(&self, level: RecordLevel) -> io::Result<()> {
        if self.stored_level() > level {
            self.update(|state| state.record_level = level)?;
            self.record_level.store(level as u8, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The directory's lineage.
    pub fn lineage(&self) -> Lineage {
        self.with_state(|state| state.lineage)
    }

    /// When the directory learned of its last fork.
    pub fn forked_at(&self) -> Hlc {
        self.with_state(|state| state.forked_at)
    }

    /// Persists the directory's lineage.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_lineage(&self, lineage: Lineage, forked_at: Hlc) -> io::Result<()> {
        self.update(|state| (state.lineage, state.forked_at) = (lineage, forked_at))
    }

    /// Whether the directory may have the only copy of an acknowledged write.
    pub fn has_sole_copies(&self) -> bool {
        self.has_sole_copies.load(Ordering::Acquire)
    }

    /// Records that it may, from now on.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_sole_copies(&self) -> io::Result<()> {
        self.update(|state| state.has_sole_copies = true)?;
        self.lock.mark_cache(true);
        self.has_sole_copies.store(true, Ordering::Release);
        Ok(())
    }

    /// The repairs that have changed some keys of the directory, and are not over.
    pub fn partial_repair(&self) -> PartialRepair {
        self.with_state(|state| state.partial_repair)
    }

    /// Records those. `current` is called under the lock that orders the records.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_partial_repair(&self, current: impl Fn() -> PartialRepair) -> io::Result<()> {
        self.update(|state| state.partial_repair = current())
    }

    /// Whether the directory knows an incarnation that a peer remembers of this node.
    pub(crate) fn recognizes(&self, remembered: &Incarnation) -> bool {
        self.with_state(|state| state.starts.recognizes(state.boot, remembered))
    }

    /// Whether the previous process shut down with everything synced, or there was none.
    #[cfg(test)]
    pub(crate) fn was_clean(&self) -> bool {
        self.last_shutdown.clean
    }

    /// Whether the machine has rebooted since the previous process started, so that its unsynced
    /// writes may be lost.
    #[cfg(test)]
    pub fn machine_restarted(&self) -> bool {
        self.last_shutdown.machine_restarted
    }

    /// How the previous process ended, for recovery.
    pub fn last_shutdown(&self) -> LastShutdown {
        self.last_shutdown
    }

    /// Whether the directory has been used before.
    pub fn is_resumed(&self) -> bool {
        self.resumed
    }

    /// The layout that the directory was created with.
    pub fn layout(&self) -> LogLayout {
        self.layout
    }

    /// The hash seed of the directory's cluster.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the directory was removed, moved or unmounted under this process, whose open files
    /// still take writes.
    pub fn is_dir_gone(&self) -> bool {
        matches!(read_file(&self.dir.join(FILE)), Ok(None))
            && matches!(local_disk().exists(&self.dir.join("log")), Ok(false))
    }

    /// Persists the hash seed of the cluster that this new node joins. It takes effect at the next
    /// start.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn adopt_seed(&self, seed: HashSeed) -> io::Result<()> {
        self.update(|state| {
            state.rotated_identity =
                RotatedIdentity::to_record(self.layout.cluster, seed, &self.identities);
        })
    }

    /// The last [persisted](NodeState::persist_topology) topology; `None` if the one from the
    /// node's flags applies.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn topology(&self) -> io::Result<Option<Topology>> {
        topology_file::read(&self.dir)
    }

    /// Persists `topology`. `new` are the vnodes that it newly assigns to this node: they count as
    /// incomplete until restored from other replicas.
    ///
    /// # Errors
    /// The directory cannot be written. The previous topology stays.
    pub fn persist_topology(&self, topology: &Topology, new: &BTreeSet<VnodeId>) -> io::Result<()> {
        if !new.is_empty() {
            self.record_damaged_vnodes(new)?;
        }
        topology_file::write(&self.dir, topology)?;
        // An earlier epoch is a lower bound too.
        let _ = self.update(|state| state.directory.topology_epoch = topology.epoch().0);
        Ok(())
    }

    /// Records that this node is not a member in the topology of `epoch`, which other nodes have
    /// applied, and whether it has sent them all hints and writes.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn record_decommission(&self, epoch: Epoch, is_drained: bool) -> io::Result<()> {
        // The metadata group and the topology may report it at once, and share a temporary file.
        let _writes = self.raft_writes.lock();
        let drained = if is_drained { decommission::DRAINED } else { "" };
        replace(&self.dir, decommission::LEFT, format!("{}{drained}\n", epoch.0))
    }

    /// Whether [`require_together`] was ever called on this directory, or the disk cannot tell.
    pub fn is_together_required(&self) -> bool {
        local_disk().exists(&self.dir.join(TOGETHER)).unwrap_or(true)
    }

    /// The [persisted](NodeState::persist_raft_state) state of the metadata Raft group.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn raft_state(&self) -> io::Result<Option<Vec<u8>>> {
        decommission::read_raft_state(&self.dir)
    }

    /// Atomically persists the state of the metadata Raft group
    /// ([`kvorum_meta::persistent_state`]).
    ///
    /// # Errors
    /// The directory cannot be written. The previous state stays.
    pub fn persist_raft_state(&self, bytes: &[u8]) -> io::Result<()> {
        replace_private(&self.dir, GROUP, bytes)
    }

    /// As [`NodeState::persist_raft_state`], for state that was loaded in the incarnation `start`.
    /// `stored` is the state that the caller wrote last, if it has written any.
    /// Returns `false`, and writes nothing, if [`NodeState::check_incarnation`] has begun another
    /// one since.
    ///
    /// # Errors
    /// The directory cannot be written. The previous state stays.
    pub fn persist_raft_state_of(
        &self,
        start: u32,
        state: &PersistentState,
        stored: Option<&PersistentState>,
    ) -> io::Result<bool> {
        let _writes = self.raft_writes.lock();
        if self.incarnation().start != start {
            return Ok(false);
        }
        match stored.and_then(|stored| state.frame_since(stored)) {
            Some(frame) => append(&self.dir, GROUP, &frame)?,
            None => self.persist_raft_state(&state.to_bytes())?,
        }
        Ok(true)
    }

    /// Rewrites the files that have [appended frames](kvorum_base::journal) without them, so that
    /// an older release can open the directory.
    ///
    /// # Errors
    /// A file cannot be read or written. It stays as it is.
    pub fn compact_journals(&self) -> io::Result<()> {
        let _writes = self.raft_writes.lock();
        if let Some(bytes) = self.raft_state()? {
            let whole = PersistentState::decode(&bytes).map_err(io::Error::other)?.to_bytes();
            if whole != bytes {
                self.persist_raft_state(&whole)?;
            }
        }
        user_files::compact(&self.dir)
    }

    /// A copy of the state file's content.
    pub fn state_file(&self) -> NodeStateFile {
        self.state_file.lock().clone()
    }

    /// Records that the log has been recovered and is durable. `complete` says that nothing was
    /// lost; `damaged` are the vnodes with corrupt records. Until this is called, a machine reboot
    /// before this start still counts as one at the next start: if recovery is interrupted, the
    /// next one must classify torn tails the same way.
    ///
    /// # Errors
    /// The directory cannot be written. The next recovery may treat more as torn than necessary.
    pub fn record_recovery(&self, complete: bool, damaged: &BTreeSet<VnodeId>) -> io::Result<()> {
        self.update(|state| {
            state.machine_boot_id = state.directory.cache_id();
            state.complete &= complete;
            state.damaged.extend(damaged);
        })
    }

    /// Records that these vnodes lack records until other replicas have restored them.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_damaged_vnodes(&self, damaged: &BTreeSet<VnodeId>) -> io::Result<()> {
        self.update(|state| {
            state.complete = false;
            state.damaged.extend(damaged);
        })
    }

    /// Vnodes that may be stale because some of their records were corrupt, at this start or an
    /// earlier one, and have not been restored yet.
    pub fn damaged(&self) -> BTreeSet<VnodeId> {
        self.state_file.lock().damaged.clone()
    }

    /// Whether all acknowledged writes are present, as far as this directory records.
    pub fn is_complete(&self) -> bool {
        self.state_file.lock().complete
    }

    /// Records that all lost data has been restored and is durable, if `is_repaired` says so. It is
    /// called under the state lock, so no new loss can be recorded concurrently.
    ///
    /// # Errors
    /// The directory cannot be written. The next process restores the data from peers again.
    pub fn record_repaired(&self, is_repaired: impl FnOnce() -> bool) -> io::Result<()> {
        self.update(|state| {
            if is_repaired() {
                state.complete = true;
                state.damaged.clear();
            }
        })
    }

    /// Checks the incarnation `remembered` that a peer remembers for this node. If the directory
    /// does not know it, the directory was wiped or restored from an older copy. A new incarnation
    /// then starts, later than the remembered one, with its data marked incomplete and its Raft
    /// state marked amnesiac. Returns whether that happened; the change is then durable.
    ///
    /// # Errors
    /// The directory cannot be written, or all 65,535 boot numbers are used up. The old incarnation
    /// is still in place and must not be used.
    pub fn check_incarnation(&self, remembered: &Incarnation) -> io::Result<bool> {
        if self.recognizes(remembered) {
            return Ok(false);
        }
        let _writes = self.raft_writes.lock();
        // First: once the new incarnation is durable, no peer points out the loss again.
        topology_file::mark_raft_state_amnesiac(&self.dir)?;
        let (boot, nonce) = (next_boot(self.boot().max(remembered.boot))?, start_nonce()?);
        self.update(|state| {
            (state.boot, state.complete, state.absent_peers) =
                (boot, false, AbsentPeers::default());
            state.starts.restart_after(remembered, nonce);
            state.lineage.on_replaced();
            state.directory.actors = ActorPool::with_current(lasting_bits(nonce));
        })?;
        self.has_inherited_actor.store(false, Ordering::Release);
        Ok(true)
    }

    /// The known incarnations of other nodes.
    pub fn peer_incarnations(&self) -> IncarnationTable {
        self.peer_incarnations.lock().clone()
    }

    /// As [`IncarnationTable::has_ended`].
    pub fn is_over(&self, actor: Actor) -> bool {
        self.latest_incarnations.lock().has_ended(actor)
    }

    /// Whether this node has ever seen a peer.
    pub fn has_known_peers(&self) -> bool {
        !self.peer_incarnations.lock().is_empty()
    }

    /// Records a handshake with `node` in the incarnation `incarnation`, after it has seen what
    /// this node remembered of it. `reported` is what it knows of all nodes, including this one,
    /// `me`. Any new information is durable on return.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_peer(
        &self,
        me: NodeId,
        node: NodeId,
        incarnation: Incarnation,
        reported: &IncarnationTable,
    ) -> io::Result<()> {
        let mut met = self.peer_incarnations.lock();
        let mut fresh = met.clone();
        if fresh.record(node, incarnation) | fresh.merge_indirect(me, reported) {
            peer_incarnations::write(&self.dir, &fresh)?;
            reserve_replacement(&self.dir, peer_incarnations::FILE);
            *met = fresh;
        }
        let mut latest = self.latest_incarnations.lock();
        latest.merge_later(me, reported);
        latest.record(node, incarnation);
        Ok(())
    }

    /// Records a clean shutdown: everything is synced and nothing more will change, so the next
    /// process continues this incarnation. It inherits the lasting actor if `passes_actor_on`: this
    /// process has shown that no other start had it, and has compared with all replicas.
    ///
    /// # Errors
    /// The directory cannot be written. The next process starts a new incarnation.
    pub fn record_clean_shutdown(&self, passes_actor_on: bool) -> io::Result<()> {
        self.update(|state| (state.clean, state.passes_actor_on) = (true, passes_actor_on))
    }

    fn with_state<T>(&self, look: impl FnOnce(&NodeStateFile) -> T) -> T {
        look(&self.state_file.lock())
    }

    fn update(&self, change: impl FnOnce(&mut NodeStateFile)) -> io::Result<()> {
        let _writes = self.state_writes.lock();
        let mut fresh = self.state_file();
        change(&mut fresh);
        fresh.directory.files.extend(lasting_files_in(&self.dir)?);
        write(&self.dir, &fresh)?;
        reserve_replacement(&self.dir, FILE);
        *self.state_file.lock() = fresh;
        Ok(())
    }
}

/// Persists in a data directory or a snapshot that an operator or a client program depends on the
/// layout `together`.
///
/// # Errors
/// The directory cannot be written.
pub fn require_together(dir: &Path) -> io::Result<()> {
    replace(dir, TOGETHER, "")
}

/// Whether a data directory has a topology that is newer than the one from the flags. Its file may
/// be lost or damaged, which [`NodeState::open`] handles.
///
/// # Errors
/// The state file cannot be read.
pub fn has_topology(dir: &Path) -> io::Result<bool> {
    let is_recorded = read(dir)?.is_some_and(|state| state.directory.topology_epoch > 0);
    Ok(is_recorded || local_disk().exists(&dir.join(topology_file::FILE))?)
}

/// Prepares the data directory of a node that joins a running cluster. The node starts with this
/// topology and with its data marked incomplete.
///
/// # Errors
/// The directory cannot be written or has been used before. Nothing was changed.
pub fn join(dir: &Path, topology: &Topology) -> io::Result<()> {
    create_dir_durably(dir)?;
    if read(dir)?.is_some() {
        let why = format!(
            "{} has been used before; a joining node needs an empty data directory",
            dir.display()
        );
        return Err(io::Error::other(why));
    }
    topology_file::write(dir, topology)
}

/// Reads a directory's state file; `None` if there is none. Takes no lock and changes nothing.
///
/// # Errors
/// Neither the file nor its copy is valid.
pub fn read(dir: &Path) -> io::Result<Option<NodeStateFile>> {
    // The copy is never older: the next version is written over it, and then takes the name.
    read_state(dir, FILE)
        .or_else(|why| read_state(dir, &format!("{FILE}.new")).ok().flatten().map(Some).ok_or(why))
}

fn read_state(dir: &Path, name: &str) -> io::Result<Option<NodeStateFile>> {
    let path = dir.join(name);
    let Some(text) = read_text(&path)? else { return Ok(None) };
    let state = parse(&text).filter(|_| checksum::is_valid(&text)).ok_or_else(|| {
        io::Error::other(format!(
            "{}: invalid node state file, or written by another version; restore the file, or \
             start with an empty data directory",
            path.display()
        ))
    })?;
    Ok(Some(state))
}

/// Durably replaces the state file in `dir` with `state`.
///
/// # Errors
/// The directory cannot be written. The previous file stays.
pub fn write(dir: &Path, state: &NodeStateFile) -> io::Result<()> {
    replace(dir, FILE, checksum::insert(&format(state)))
}

/// Keeps space for the next [`replace`] of a file that must be written before a link is used or
/// a vote is given, also on a full disk. The last version has just freed that space. A copy of the
/// file fills it.
pub fn reserve_replacement(dir: &Path, name: &str) {
    let disk = local_disk();
    let copy = disk.read(&dir.join(name)).unwrap_or_else(|_| vec![b'\n']);
    let fresh = disk.open_or_create(&dir.join(format!("{name}.new")), FileMode::Normal);
    let _ = fresh.and_then(|file| file.write_at(0, &copy));
}

/// Creates `dir` and its missing parents. A new name is durable only once its parent is synced.
fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let (dir, disk) = (std::path::absolute(dir)?, local_disk());
    let missing = dir.ancestors().take_while(|path| !disk.exists(path).unwrap_or(false)).count();
    disk.create_private_dir(&dir)?;
    dir.ancestors().skip(1).take(missing).try_for_each(|parent| match disk.sync_dir(parent) {
        // A directory that may be written but not read cannot be synced.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    })
}

/// The content of a file; `None` if there is none.
fn read_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if_exists(local_disk().read(path))
}

/// The same for a file of text.
fn read_text(path: &Path) -> io::Result<Option<String>> {
    let text = read_file(path)?.map(String::from_utf8).transpose();
    text.map_err(|why| with_path(path, &io::Error::new(ErrorKind::InvalidData, why)))
}

/// Atomically and durably replaces the file `name` in `dir`.
pub fn replace(dir: &Path, name: &str, text: impl AsRef<[u8]>) -> io::Result<()> {
    replace_with_mode(dir, name, text.as_ref(), FileMode::Normal)
}

/// As [`replace`], for a file with keys or password hashes, which only its owner may read.
fn replace_private(dir: &Path, name: &str, text: impl AsRef<[u8]>) -> io::Result<()> {
    replace_with_mode(dir, name, text.as_ref(), FileMode::Private)
}

fn replace_with_mode(dir: &Path, name: &str, text: &[u8], mode: FileMode) -> io::Result<()> {
    let (fresh, disk) = (dir.join(format!("{name}.new")), local_disk());
    let path = dir.join(name);
    FileMirror::of_process().write(&path, FileChange::Replace(text), || {
        // Not truncated first, which would give away its reserved space.
        let file = disk.open_or_create(&fresh, mode)?;
        file.write_at(0, text)?;
        file.set_len(text.len() as u64)?;
        file.sync()?;
        disk.rename(&fresh, &path)?;
        disk.sync_dir(dir)
    })
}

/// Appends a frame to a file, durably.
fn append(dir: &Path, name: &str, frame: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    FileMirror::of_process().write(&path, FileChange::Append(frame), || {
        let file = local_disk().open(&path)?;
        file.write_at(file.len()?, frame)?;
        file.sync()
    })
}

/// A random nonce that identifies one start. Never 0, which means none.
fn start_nonce() -> io::Result<u64> {
    Ok(host::random_u64()?.max(1))
}

/// How the process that wrote `state` in `dir` ended.
pub(crate) fn last_shutdown_of(dir: &Path, state: &NodeStateFile) -> LastShutdown {
    let mut directory = state.directory.clone();
    directory.count_mount(dir_lock::has_cache_mark(dir));
    shutdown_before(state, &directory)
}

/// The same, given the `directory` with this start recorded.
fn shutdown_before(state: &NodeStateFile, directory: &DirectoryRecord) -> LastShutdown {
    let same = !state.machine_boot_id.is_empty() && state.machine_boot_id == directory.cache_id();
    LastShutdown { clean: state.clean, machine_restarted: !same }
}

fn next_boot(boot: Boot) -> io::Result<Boot> {
    boot.0.checked_add(1).map(Boot).ok_or_else(|| {
        io::Error::other(
            "this node has used all 65535 boot numbers; give it a new id and data directory",
        )
    })
}

/// Reads and parses a file that lists `what`. A missing file is an empty list.
fn read_list<T: Default>(
    dir: &Path,
    file: &str,
    what: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> io::Result<T> {
    let path = dir.join(file);
    let Some(text) = read_text(&path)? else { return Ok(T::default()) };
    parse(&text).ok_or_else(|| {
        io::Error::other(format!(
            "{}: invalid list of {what}, or written by another version",
            path.display()
        ))
    })
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The directory's layout, checked against the cluster's.
fn layout_of(
    dir: &Path,
    before: Option<&NodeStateFile>,
    wanted: LogLayout,
) -> io::Result<LogLayout> {
    let dir_name = dir.display();
    let Some(state) = before else {
        if local_disk().exists(&dir.join("log").join(super::log::segment::lane_dir(0)))? {
            return Err(io::Error::other(format!(
                "{dir_name} has a log but no life file, so this node's incarnation is unknown; \
                 restore the file, or start with an empty data directory"
            )));
        }
        return Ok(wanted);
    };
    let Some(made) = state.layout else { return Ok(wanted) };
    if made.vnodes != wanted.vnodes {
        return Err(io::Error::other(format!(
            "{dir_name} was created for {} vnodes, and the cluster has {}; their number cannot \
             be changed",
            made.vnodes, wanted.vnodes
        )));
    }
    Ok(made)
}

fn cluster_mismatch_error(
    dir: &Path,
    made: u64,
    recorded: Option<&RotatedIdentity>,
    wanted: u64,
) -> String {
    let cluster = recorded.and_then(|recorded| recorded.clusters.first()).unwrap_or(&made);
    format!(
        "{} belongs to cluster {cluster:016x}, and this node to cluster {wanted:016x}; a cluster \
         is identified by its name and secret. While rotating the secret, pass both \
         (--secret-also)",
        dir.display()
    )
}
