//! Follows a running source until the cut-over, as a replica would.
//!
//! ```text
//!  primary ──PSYNC──▶ receiver ──▶ spool ──▶ loader, then replayer ──▶ cluster
//!  primary ──PSYNC──▶ receiver ──▶ spool ──▶
//! ```
//!
//! JSON edits are not replayed. Their keys are [copied](super::dirty_key_copier) from the source.
//!
//! If the source cannot continue its stream, or the cluster may have lost or repeated a write, the
//! cluster is flushed and everything is copied again. But if the source has
//! [lost most of its keys](super::emptied_source), the operator decides.
//!
//! Invariants: a cluster is flushed only if it is empty or carries this move's owner mark. The
//! cut-over needs every primary's confirmation of its last write and of its slots, and no dirty key.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::iter::zip;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use kvorum_base::size::format_bytes;
use kvorum_resp::value::RespValue;

use super::about;
use super::command_stream::CommandReader;
use super::connection::successful;
use super::deadline::HeldDeadlines;
use super::dirty_key_copier::DirtyKeyCopier;
use super::dirty_keys::DirtyKeys;
use super::document_write::JsonModule;
use super::emptied_source::{
    SOURCE_EMPTIED, check_not_emptied, count_in_snapshot, count_on_server,
};
use super::loader::KeyLoader;
use super::progress_marker::remove_markers;
use super::receiver::{PSYNC_FORBIDDEN, ReceiverEvent, ReceiverStatus, StreamReceiver};
use super::region_lag::await_regions;
use super::replay::{Replayer, SCOPES_CHANGED, StreamPosition, is_barrier};
use super::report::{TransferReport, counted};
use super::scope_map::{MAIN_MARKER, ScopeMap};
use super::source::{LiveServer, Shard};
use super::source_check::{
    SLOTS_MOVED, SlotOwners, final_stream_end, primary_stream_end, read_completely, slots_moved,
};
use super::source_info::{SourceInfo, read_json_module};
use super::spool::{FollowCheckpoint, FollowPhase, SegmentReader, ShardCheckpoint, SpoolDir};
use super::stop_request::StopRequest;
use super::target::{DIVERGED, OUTAGE_MAX, RetryTimer, TargetCluster, diverged};
use super::verify::Comparison;

const BUFFER_SIZE: usize = 256 << 10;
const IDLE_WAIT: Duration = Duration::from_millis(20);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between the checks for moved slots and for duplicates.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The pause between two passes over a source that does not allow PSYNC.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// For so long a cut-over looks for clients that are still writing.
const QUIET_TIME: Duration = Duration::from_millis(100);

const IN_SYNC: &str = "in sync; to cut over, pause the source's writers and press Ctrl-C";

struct Follower<'a> {
    source: &'a LiveServer,
    target: &'a TargetCluster,
    spool: &'a SpoolDir,
    cut_over: &'a StopRequest,
    report: &'a mut TransferReport,
    checkpoint: FollowCheckpoint,
    /// Whether an earlier process began this copy.
    is_resumed: bool,
    /// Whether that process has rounded a number.
    has_rounded_before: bool,
    /// Why a stream cannot go on. It waits until the spool is applied, which may be the only copy.
    divergence: Option<io::Error>,
    /// Each primary's count of changes when the cut-over began.
    change_counts: Vec<Option<u64>>,
}

/// One shard's stream on its way from the spool to the cluster.
struct ShardReplay<'a> {
    commands: CommandReader<SegmentReader<'a>>,
    replayer: Replayer<'a>,
    copier: DirtyKeyCopier<'a>,
}

/// Copies `source` and follows it until the cut-over. A move that the directory `spool` records is
/// resumed.
pub fn follow(
    source: &LiveServer,
    target: &mut TargetCluster,
    spool: &Path,
    cut_over: &StopRequest,
    report: &mut TransferReport,
) -> io::Result<()> {
    target.outage_max = Duration::MAX;
    report.announces_rounding = true;
    let spool = SpoolDir::open(spool)?;
    let stored = spool.read_checkpoint()?;
    let is_resumed = stored.is_some();
    let checkpoint = match stored {
        Some(stored) if stored.source == source.address().to_string() => stored,
        Some(FollowCheckpoint { source, .. }) => {
            let spool = spool.path().display();
            return Err(io::Error::other(format!("{spool} belongs to a move from {source}")));
        }
        None => match begin_move(source, target) {
            Ok(checkpoint) => checkpoint,
            Err(why) => return spool.remove().and(Err(why)),
        },
    };
    spool.write_checkpoint(&checkpoint)?;
    let has_rounded_before = checkpoint.has_rounded;
    Follower {
        source,
        target,
        spool: &spool,
        cut_over,
        report,
        checkpoint,
        is_resumed,
        has_rounded_before,
        divergence: None,
        change_counts: Vec::new(),
    }
    .run()?;
    spool.remove()
}

fn begin_move(source: &LiveServer, target: &TargetCluster) -> io::Result<FollowCheckpoint> {
    let shards = empty_shards(SlotOwners::read(source)?.shards);
    if !target.is_empty()? {
        return Err(io::Error::other(
            "--follow needs an empty cluster; run FLUSHALL first, or give the --spool of the move \
             that is to be resumed",
        ));
    }
    let json_module = ask_json_module(source, &shards).unwrap_or_default();
    let (source, owner) = (source.address().to_string(), format!("{:016x}", fastrand::u64(..)));
    let (phase, held) = (FollowPhase::Loading, HeldDeadlines::default());
    Ok(FollowCheckpoint {
        source,
        owner,
        marked_databases: 0,
        copy: 1,
        phase,
        held,
        scopes: None,
        has_gaps: false,
        has_rounded: false,
        json_module,
        shards,
    })
}

/// The module of the first primary that answers.
fn ask_json_module(source: &LiveServer, shards: &[ShardCheckpoint]) -> Option<JsonModule> {
    let mut primaries = shards.iter().filter_map(|it| source.connect_to_primary(&it.slots).ok());
    primaries.find_map(|mut primary| read_json_module(&mut primary).ok())
}

fn empty_shards(shards: Vec<Shard>) -> Vec<ShardCheckpoint> {
    let position = StreamPosition::default();
    let empty = |Shard { slots, .. }| ShardCheckpoint {
        slots,
        replication_id: None,
        position,
        dirty: DirtyKeys::default(),
    };
    shards.into_iter().map(empty).collect()
}

/// Warns if a member that is down may hold a transaction that was applied again without it.
pub(super) fn warn_of_failed_member(
    target: &TargetCluster,
    has_failed_attempt: bool,
    report: &mut TransferReport,
) -> io::Result<()> {
    if has_failed_attempt && target.has_failed_member()? {
        report.remark(
            "warning: a node is down that may hold commands which were applied again without it; \
             empty its data directory before it returns, or they may take effect twice",
        );
    }
    Ok(())
}

impl<'a> Follower<'a> {
    fn run(&mut self) -> io::Result<()> {
        if self.checkpoint.has_gaps {
            const GAPS: &str = "an earlier run has left out data";
            if self.report.skips_unsupported() || self.checkpoint.phase == FollowPhase::Finishing {
                self.report.remark(format!("warning: {GAPS}; --verify names the keys"));
            } else {
                // The spool is all that is left of a source that is down.
                self.source.cluster_primaries()?;
                self.report.notice(&format!("{GAPS}; copying everything again"));
                self.begin_new_copy()?;
            }
        }
        while self.checkpoint.phase != FollowPhase::Finishing {
            let outcome = match self.run_copy() {
                Err(why) if why.kind() == PSYNC_FORBIDDEN => match self.follow_by_scan(&why) {
                    Err(why) if why.kind() != SOURCE_EMPTIED => return Err(why),
                    outcome => outcome,
                },
                outcome => outcome,
            };
            match outcome {
                Ok(()) => {}
                // The spooled snapshot is of an earlier run, and the source may have its keys again.
                Err(why)
                    if why.kind() == SOURCE_EMPTIED
                        && self.is_resumed
                        && self.source.cluster_primaries().is_ok() =>
                {
                    self.begin_new_copy()?;
                    continue;
                }
                Err(why) if why.kind() == SOURCE_EMPTIED => self.await_stale_cut_over(why)?,
                Err(why) if why.kind() == DIVERGED => {
                    self.report.notice(&format!("{why}; copying everything again"));
                    self.begin_new_copy()?;
                    continue;
                }
                Err(why) => return self.stop(why),
            }
            self.checkpoint.phase = FollowPhase::Finishing;
            self.checkpoint.has_gaps |= self.report.is_stale;
            self.save()?;
        }
        if self.has_rounded_before {
            self.report
                .remark("warning: an earlier run has rounded numbers; --verify names the keys");
        }
        // A client could rename a key past the scan, or compare with its held deadline.
        await_regions(self.target, self.report)?;
        self.checkpoint.held.release_all(self.target, self.report)?;
        await_regions(self.target, self.report)?;
        let is_still_written = self.is_source_still_written();
        if is_still_written {
            self.report.notice(
                "warning: the source's writers are not paused, so Kvorum may lack their last writes; \
                 --verify names the keys",
            );
        }
        self.report.notice(match self.checkpoint.has_gaps || is_still_written {
            true => "Kvorum has all writes that could be copied: move the clients now",
            false => "Kvorum has all writes of the source: move the clients now",
        });
        remove_markers(self.target)
    }

    fn read_change_counts(&self) -> Vec<Option<u64>> {
        let count_of = |shard: &ShardCheckpoint| {
            SourceInfo::read(&mut self.source.connect_to_primary(&shard.slots).ok()?)
                .ok()?
                .change_count()
        };
        self.checkpoint.shards.iter().map(count_of).collect()
    }

    /// Whether a client has written since the cut-over began. Expiry does not count, unlike in offsets.
    fn is_source_still_written(&self) -> bool {
        if self.change_counts.iter().all(Option::is_none) {
            return false;
        }
        thread::sleep(QUIET_TIME);
        zip(self.read_change_counts(), &self.change_counts)
            .any(|(now, before)| before.is_some() && now > *before)
    }

    /// Fails if the source is emptied, by the spooled snapshots or else by its present keys.
    fn check_source_not_emptied(&self, has_snapshots: bool) -> io::Result<()> {
        let mut primaries = Vec::new();
        for (nth, ShardCheckpoint { slots, .. }) in self.checkpoint.shards.iter().enumerate() {
            let count = match has_snapshots {
                true => count_in_snapshot(&self.spool.snapshot_path(nth))
                    .map_err(|why| about("the snapshot", why)),
                false => count_on_server(&mut self.source.connect_to_primary(slots)?),
            };
            primaries.push((slots, count?));
        }
        check_not_emptied(self.target, &primaries)
    }

    /// Fails with `why` unless the operator cuts over with the keys that the cluster has.
    fn await_stale_cut_over(&mut self, why: io::Error) -> io::Result<()> {
        let notice = format!("{why}. To cut over with Kvorum's keys, press Ctrl-C");
        self.report.accept_stale(why)?;
        self.cut_over.set_possible(true);
        self.report.notice(&notice);
        while !self.cut_over.is_requested() {
            thread::sleep(IDLE_WAIT);
        }
        Ok(())
    }

    /// Fails with `why`, and leaves a checkpoint from which a restart misses nothing.
    fn stop(&mut self, why: io::Error) -> io::Result<()> {
        self.save()?;
        // A resharding may be the cause of another error.
        let why = self.check_slots(false).err().unwrap_or(why);
        if why.kind() == SLOTS_MOVED {
            self.begin_new_copy()?;
        }
        Err(why)
    }

    fn save(&mut self) -> io::Result<()> {
        // Until a snapshot is loaded, a restart reads all of it again.
        let is_loaded = self.checkpoint.phase != FollowPhase::Loading;
        self.checkpoint.has_gaps =
            is_loaded && (self.checkpoint.has_gaps || self.report.has_unsupported());
        self.checkpoint.has_rounded =
            is_loaded && (self.has_rounded_before || self.report.has_rounded());
        self.spool.write_checkpoint(&self.checkpoint)
    }

    fn begin_new_copy(&mut self) -> io::Result<()> {
        for shard in &mut self.checkpoint.shards {
            (shard.replication_id, shard.position) = (None, StreamPosition::default());
            shard.dirty = DirtyKeys::default();
        }
        (self.has_rounded_before, self.divergence) = (false, None);
        self.checkpoint.copy += 1;
        self.checkpoint.scopes = None;
        (self.checkpoint.phase, self.is_resumed) = (FollowPhase::Loading, false);
        self.report.reset_counts();
        self.save()?;
        self.spool.remove_data()
    }

    /// Runs the receivers for as long as this copy lasts.
    fn run_copy(&mut self) -> io::Result<()> {
        if self.checkpoint.shards.iter().all(|shard| shard.replication_id.is_none()) {
            match SlotOwners::read(self.source) {
                Ok(owners) => self.checkpoint.shards = empty_shards(owners.shards),
                Err(why) if why.kind() == SLOTS_MOVED => return Err(why),
                // The receivers wait for a source that is down.
                Err(_) => {}
            }
        }
        let statuses: Vec<_> =
            self.checkpoint.shards.iter().map(|_| ReceiverStatus::default()).collect();
        let ((sender, events), mut receivers) = (channel(), Vec::new());
        for (shard, (known, status)) in self.checkpoint.shards.iter().zip(&statuses).enumerate() {
            let mut stream = None;
            if let Some(id) = &known.replication_id {
                let writer = self.spool.append_to(shard, known.position.offset)?;
                status.received.store(writer.end(), Ordering::Relaxed);
                stream = Some((id.clone(), writer));
            }
            let (source, spool, slots) = (self.source, self.spool, known.slots.clone());
            let (events, consumer) = (sender.clone(), thread::current());
            receivers.push(StreamReceiver {
                source,
                spool,
                shard,
                slots,
                stream,
                status,
                events,
                consumer,
            });
        }
        thread::scope(|scope| {
            receivers.into_iter().for_each(|receiver| drop(scope.spawn(|| receiver.run())));
            let outcome = self.load_and_replay(&statuses, &events);
            statuses.iter().for_each(ReceiverStatus::stop);
            outcome
        })
    }

    /// Handles the receivers' events.
    fn handle_events(&mut self, events: &Receiver<ReceiverEvent>) -> io::Result<()> {
        for event in events.try_iter() {
            match event {
                ReceiverEvent::Snapshot { shard, id, offset } => {
                    let shard = &mut self.checkpoint.shards[shard];
                    (shard.replication_id, shard.position.offset) = (Some(id), offset);
                    self.save()?;
                }
                ReceiverEvent::NewId { shard, id } => {
                    self.checkpoint.shards[shard].replication_id = Some(id);
                    self.save()?;
                }
                ReceiverEvent::Notice(line) => self.report.notice(&line),
                ReceiverEvent::Failed(why) if why.kind() == DIVERGED => self.divergence = Some(why),
                ReceiverEvent::Failed(why) => return Err(why),
            }
        }
        Ok(())
    }

    fn load_and_replay(
        &mut self,
        statuses: &[ReceiverStatus],
        events: &Receiver<ReceiverEvent>,
    ) -> io::Result<()> {
        let mut checked_at = Instant::now();
        while self.checkpoint.shards.iter().any(|shard| shard.replication_id.is_none()) {
            self.handle_events(events)?;
            if checked_at.elapsed() >= CHECK_INTERVAL {
                self.check_slots(false)?;
                checked_at = Instant::now();
            }
            let size = statuses.iter().map(|status| status.snapshot_size.load(Ordering::Relaxed));
            self.report
                .show_status(|_| format!("receiving the snapshot: {}", format_bytes(size.sum())));
            thread::park_timeout(IDLE_WAIT);
        }
        self.warn_of_source();
        if self.checkpoint.phase == FollowPhase::Loading {
            self.load_snapshots()?;
        } else {
            self.check_owner()?;
            self.report.notice("resuming the move");
        }
        self.replay(statuses, events)
    }

    /// Says early what the operator should know before pausing the writers.
    fn warn_of_source(&mut self) {
        let infos = self.checkpoint.shards.iter().filter_map(|shard| {
            SourceInfo::read(&mut self.source.connect_to_primary(&shard.slots).ok()?).ok()
        });
        let infos: Vec<SourceInfo> = infos.collect();
        if infos.iter().any(SourceInfo::has_replica_minimum) {
            self.report.notice(
                "warning: the source counts the importer for min-replicas-to-write and WAIT, but \
                 cannot fail over to it",
            );
        }
        for replica in infos.iter().filter(|info| info.is_replica) {
            self.report.notice(&match primary_stream_end(self.source, replica) {
                Ok((primary, _)) => {
                    format!("the source is a replica; its writers are at {primary}")
                }
                Err(why) => format!("warning: this replica cannot confirm a cut-over now: {why}"),
            });
        }
    }

    /// Fails unless the cluster is this move's to change.
    fn check_owner(&self) -> io::Result<()> {
        let own = Some(self.checkpoint.owner.as_bytes());
        if self.read_owners()?.iter().any(|owner| owner.as_bytes() == own) {
            return Ok(());
        }
        if !self.target.is_empty()? {
            return Err(io::Error::other(format!(
                "the cluster has keys but not the mark of the move in {}, so they may be a client's; \
                 run FLUSHALL to replace them",
                self.spool.path().display()
            )));
        }
        match self.checkpoint.phase {
            FollowPhase::Loading => Ok(()),
            _ => Err(diverged("the cluster is empty")),
        }
    }

    fn read_owners(&self) -> io::Result<Vec<RespValue>> {
        self.target.ask_each_database(&[b"HGET", MAIN_MARKER, b"owner"])
    }

    /// Fails if a client has flushed a database.
    fn check_not_flushed(&self) -> io::Result<()> {
        let mut marked =
            self.read_owners()?.into_iter().take(self.checkpoint.marked_databases as usize);
        match marked.position(|owner| owner == RespValue::Null) {
            Some(database) => Err(diverged(format!("database {database} was flushed in Kvorum"))),
            None => Ok(()),
        }
    }

    /// Marks those of `databases` that the cluster has.
    fn write_owner(&self, databases: Range<u64>) -> io::Result<()> {
        let args: [&[u8]; 4] = [b"HSET", MAIN_MARKER, b"owner", self.checkpoint.owner.as_bytes()];
        for database in databases.start..databases.end.min(self.target.databases) {
            successful(self.target.ask_until_answered(database, &args)?)?;
        }
        Ok(())
    }

    /// Empties the cluster, and marks it as this move's.
    fn claim_cluster(&mut self, has_snapshots: bool) -> io::Result<()> {
        self.check_owner()?;
        if self.is_resumed || self.checkpoint.copy > 1 {
            self.check_source_not_emptied(has_snapshots)?;
            self.target.call_until_answered(&[b"FLUSHALL"])?;
        }
        // The source may have deleted libraries since the last copy.
        if self.checkpoint.copy > 1 {
            self.target.call_until_answered(&[b"FUNCTION", b"FLUSH"])?;
        }
        self.checkpoint.held = HeldDeadlines::default();
        self.checkpoint.marked_databases = self.target.databases;
        self.write_owner(0..u64::MAX)
    }

    fn load_snapshots(&mut self) -> io::Result<()> {
        self.claim_cluster(true)?;
        // Another server may have taken the source's place since the last copy.
        if let Some(module) = ask_json_module(self.source, &self.checkpoint.shards) {
            self.checkpoint.json_module = module;
        }
        let paths: Vec<_> = (0..self.checkpoint.shards.len())
            .map(|shard| self.spool.snapshot_path(shard))
            .collect();
        let sizes = paths.iter().map(|path| Ok(fs::metadata(path)?.len()));
        self.report.begin_step(Some(sizes.sum::<io::Result<u64>>()?));
        let mut loader =
            KeyLoader::new(self.target, self.report).holding(&mut self.checkpoint.held);
        for (path, shard) in paths.iter().zip(&mut self.checkpoint.shards) {
            loader.slots = shard.slots.clone();
            let file = loader.report.counting(File::open(path)?);
            let info = loader.load_rdb(BufReader::with_capacity(BUFFER_SIZE, file));
            let info = info.map_err(|why| about("the snapshot", why))?;
            shard.position.database = info.stream_database;
            // They may be newer than the snapshot. The stream then drops and creates them again.
            if info.may_have_indexes {
                loader.load_indexes(&mut self.source.connect_to_primary(&shard.slots)?)?;
            }
        }
        loader.finish()?;
        (self.checkpoint.phase, self.is_resumed) = (FollowPhase::Following, false);
        self.save()?;
        paths.iter().try_for_each(fs::remove_file)
    }

    fn replay(
        &mut self,
        statuses: &[ReceiverStatus],
        events: &Receiver<ReceiverEvent>,
    ) -> io::Result<()> {
        let (scopes, mut shards) = (Rc::new(ScopeMap::discover(Some(self.target))?), Vec::new());
        if *self.checkpoint.scopes.get_or_insert(scopes.digest()) != scopes.digest() {
            return Err(diverged(SCOPES_CHANGED));
        }
        self.save()?;
        for (nth, ShardCheckpoint { slots, position, .. }) in
            self.checkpoint.shards.iter().enumerate()
        {
            let commands =
                CommandReader::new(self.spool.read_from(nth, position.offset)?, position.offset);
            let stream = format!("{}.{nth}", self.checkpoint.copy);
            let mut replayer =
                Replayer::new(Some(self.target), scopes.clone(), stream, slots.clone(), *position);
            replayer.has_failed_attempt = self.is_resumed || self.checkpoint.copy > 1;
            replayer.json_module = self.checkpoint.json_module;
            let copier = DirtyKeyCopier::new(self.source, self.target, self.is_resumed);
            shards.push(ShardReplay { commands, replayer, copier });
        }
        self.cut_over.set_possible(true);
        let (mut save_at, mut check_at) =
            (Instant::now() + CHECKPOINT_INTERVAL, Instant::now() + CHECK_INTERVAL);
        let (mut final_offsets, mut was_in_sync) = (None::<Vec<u64>>, false);
        loop {
            let (mut is_idle, mut lag) = (true, 0);
            for (nth, shard) in shards.iter_mut().enumerate() {
                is_idle &= !self.apply_batch(nth, shard)?;
                let received = statuses[nth].received.load(Ordering::Relaxed);
                lag += received.saturating_sub(shard.replayer.position().offset);
            }
            // The id of a stream is reported before its commands are spooled.
            self.handle_events(events)?;
            if let Some(why) = self.divergence.take() {
                statuses.iter().for_each(ReceiverStatus::stop);
                for (nth, shard) in shards.iter_mut().enumerate() {
                    while self.apply_batch(nth, shard)? {}
                }
                return Err(why);
            }
            let (mut is_keeping_up, mut dirty_count) = (true, 0);
            for (ShardReplay { copier, .. }, known) in zip(&mut shards, &mut self.checkpoint.shards)
            {
                copier.write_round(known, &mut self.checkpoint.held, self.report)?;
                is_keeping_up &= copier.is_keeping_up(&known.dirty);
                dirty_count += known.dirty.len() as u64;
            }
            let is_attached =
                statuses.iter().all(|status| status.is_attached.load(Ordering::Relaxed));
            // Under steady writes the lag is never zero, but it stays within a read or two.
            let is_in_sync = is_attached && is_keeping_up && lag < BUFFER_SIZE as u64;
            if is_in_sync && !std::mem::replace(&mut was_in_sync, true) {
                self.report.notice(IN_SYNC);
            }
            self.report.show_status(|report| {
                let state = if is_attached { "following" } else { "not attached to the source" };
                let dirty =
                    (dirty_count > 0).then(|| format!(" and {}", counted(dirty_count, "key")));
                format!(
                    "{state}: lag {}{}, {} applied",
                    counted(lag, "byte"),
                    dirty.unwrap_or_default(),
                    counted(report.commands, "command")
                )
            });
            if final_offsets.is_none() && self.cut_over.is_requested() {
                final_offsets = Some(self.final_offsets(statuses, events)?);
                self.change_counts = self.read_change_counts();
                // More may have arrived meanwhile.
                continue;
            }
            let applied = self.checkpoint.shards.iter().map(|shard| shard.position.offset);
            let has_last_writes = final_offsets.as_ref().is_some_and(|ends| {
                let has_all =
                    |(applied, end): (u64, &u64)| applied >= *end || *end == u64::MAX && is_idle;
                applied.zip(ends).all(has_all)
            });
            let is_done = has_last_writes && self.is_copying_over(&mut shards)?;
            if is_done || Instant::now() >= check_at {
                let started_at = Instant::now();
                self.check_slots(is_done)?;
                self.check_not_flushed()?;
                shards.iter_mut().try_for_each(|ShardReplay { replayer, .. }| match is_done {
                    true => replayer.check_complete(),
                    false => replayer.check_for_duplicates(),
                })?;
                // With a marker in each slot, the check takes a while.
                check_at = Instant::now() + CHECK_INTERVAL.max(started_at.elapsed() * 20);
            }
            if is_done {
                let has_failed = shards.iter().any(|shard| shard.replayer.has_failed_attempt);
                warn_of_failed_member(self.target, has_failed, self.report)?;
                return Ok(());
            }
            if Instant::now() >= save_at {
                let started_at = Instant::now();
                self.save()?;
                for (nth, shard) in self.checkpoint.shards.iter().enumerate() {
                    self.spool.remove_applied(nth, shard.position.offset)?;
                }
                // With many dirty keys, a checkpoint takes a while.
                save_at = Instant::now() + CHECKPOINT_INTERVAL.max(started_at.elapsed() * 10);
            }
            for (nth, ShardReplay { copier, .. }) in shards.iter_mut().enumerate() {
                let received = statuses[nth].received.load(Ordering::Relaxed);
                is_idle &= !copier.read_round(&self.checkpoint.shards[nth], received, self.report);
            }
            if is_idle {
                thread::park_timeout(IDLE_WAIT);
            }
        }
    }

    /// Whether no dirty key is left, or the operator accepts those that cannot be copied.
    fn is_copying_over(&mut self, shards: &mut [ShardReplay<'_>]) -> io::Result<bool> {
        let (mut stalls, mut is_waiting) = (Vec::new(), false);
        for (shard, known) in zip(shards, &self.checkpoint.shards) {
            match shard.copier.check_progress(&known.dirty) {
                Ok(()) => is_waiting |= !known.dirty.is_empty(),
                Err(why) => stalls.push(why),
            }
        }
        if is_waiting {
            return Ok(false);
        }
        stalls.into_iter().try_for_each(|why| self.report.accept_stale(why)).map(|()| true)
    }

    /// Applies one batch of a shard's stream. Returns whether there was anything to apply.
    fn apply_batch(&mut self, nth: usize, shard: &mut ShardReplay<'_>) -> io::Result<bool> {
        let ShardReplay { commands, replayer, .. } = shard;
        let (before, mut barrier) = (replayer.position().offset, None);
        while barrier.is_none() && !replayer.is_full() {
            let next = commands.next_command().map_err(|why| about("the replication stream", why));
            let Some(command) = next? else { break };
            if self.checkpoint.shards[nth].dirty.track(replayer.position().database, &command) {
                replayer.skip(&command, self.report);
            } else if is_barrier(&command) {
                barrier = Some(command);
            } else {
                // A restart reads these commands again, so it learns of their deadlines again.
                replayer.push(command, &mut self.checkpoint.held, self.report)?;
            }
        }
        replayer.flush(self.report)?;
        if let Some(command) = barrier {
            // A restart must neither repeat what precedes the barrier, nor the barrier after more.
            self.checkpoint.shards[nth].position =
                StreamPosition { last_marker: None, ..replayer.position() };
            self.save()?;
            let flushed = replayer.run_barrier(command, self.report)?;
            self.write_owner(flushed)?;
            self.checkpoint.shards[nth].position = replayer.position();
            self.save()?;
        }
        self.checkpoint.shards[nth].position = replayer.position();
        self.checkpoint.shards[nth].dirty.on_applied();
        Ok(replayer.position().offset > before)
    }

    /// Waits until each primary's last write is spooled. Returns their offsets, with `u64::MAX`
    /// where one is unknown and the operator accepts that. A divergence ends the wait.
    fn final_offsets(
        &mut self,
        statuses: &[ReceiverStatus],
        events: &Receiver<ReceiverEvent>,
    ) -> io::Result<Vec<u64>> {
        let mut offsets = Vec::new();
        for (nth, status) in statuses.iter().enumerate() {
            let primary = self.source.connect_to_primary(&self.checkpoint.shards[nth].slots);
            let mut end = primary.and_then(|primary| final_stream_end(self.source, primary));
            let timer = RetryTimer::new(OUTAGE_MAX);
            while let Ok(goal) = &end {
                self.handle_events(events)?;
                if self.divergence.is_some() {
                    return Ok(offsets);
                }
                // An offset in another stream, as after a restart of the source, says nothing.
                if self.checkpoint.shards[nth].replication_id.as_ref() == Some(&goal.id)
                    && status.received.load(Ordering::Relaxed) >= goal.offset
                {
                    break;
                }
                end = timer.wait(io::Error::other("the source does not send them")).and(end);
            }
            offsets.push(match end {
                Ok(end) => end.offset,
                Err(why) => self.report.accept_stale(why).map(|()| u64::MAX)?,
            });
        }
        Ok(offsets)
    }

    /// Fails if slots are moving or have moved. Only the last check needs an answer.
    fn check_slots(&mut self, is_last: bool) -> io::Result<()> {
        let known = self.checkpoint.shards.iter().map(|shard| &shard.slots);
        match SlotOwners::read(self.source) {
            Ok(now) if now.shards.iter().map(|shard| &shard.slots).ne(known) => {
                Err(slots_moved("their owners have changed"))
            }
            Err(why) if why.kind() == SLOTS_MOVED => Err(why),
            Err(why) if is_last && self.source.is_known_cluster() => self.report.accept_stale(why),
            _ => Ok(()),
        }
    }

    /// Compares both sides again and again, and copies the keys that differ.
    fn follow_by_scan(&mut self, why: &io::Error) -> io::Result<()> {
        self.report.notice(&format!(
            "the source does not allow PSYNC ({why}); copying by SCAN and DUMP, pass after pass"
        ));
        if self.checkpoint.phase == FollowPhase::Following {
            self.begin_new_copy()?;
        }
        self.claim_cluster(false)?;
        for pass in 1.. {
            let (is_last, started_at) = (self.cut_over.is_requested(), Instant::now());
            if is_last {
                self.change_counts = self.read_change_counts();
            }
            let copied = self.check_source_not_emptied(false).and_then(|()| {
                read_completely(self.source, self.report, |shards, report| {
                    copy_differences(self.source, shards, self.target, report)
                })
            });
            let copied = match copied {
                Ok(copied) => copied,
                Err(why) if self.report.must_stop() || pass == 1 => return Err(why),
                Err(why) if why.kind() == SOURCE_EMPTIED => return Err(why),
                Err(why) => {
                    self.report.notice(&format!("pass {pass} failed ({why}); retrying"));
                    thread::sleep(PASS_INTERVAL);
                    continue;
                }
            };
            if is_last {
                break;
            }
            let (keys, seconds) = (counted(copied, "key"), started_at.elapsed().as_secs_f32());
            self.report.show_status(|_| format!("pass {pass} copied {keys} in {seconds:.1} s"));
            if !self.cut_over.set_possible(true) {
                self.report.notice(IN_SYNC);
            }
            let resume_at = Instant::now() + PASS_INTERVAL;
            while Instant::now() < resume_at && !self.cut_over.is_requested() {
                thread::sleep(IDLE_WAIT);
            }
        }
        Ok(())
    }
}

/// Makes one pass over a source without PSYNC. Returns the number of keys that differed.
fn copy_differences(
    source: &LiveServer,
    shards: &[Shard],
    target: &TargetCluster,
    report: &mut TransferReport,
) -> io::Result<u64> {
    let mut comparison = Comparison::open(source, shards, target, false)?;
    report.reset_unsupported();
    let (mut loader, mut count) = (KeyLoader::new(target, report), 0);
    if let Some(texts) = comparison.differing_libraries(loader.report)? {
        target.call_until_answered(&[b"FUNCTION", b"FLUSH"])?;
        texts.iter().try_for_each(|text| loader.load_library(text))?;
    }
    for shard in shards {
        loader.load_indexes(&mut source.connect(&shard.address)?)?;
    }
    comparison.compare_all(|_, differences| {
        count += differences.len() as u64;
        differences.iter().try_for_each(|one| match &one.dumped {
            Some(dumped) => loader.load_dumped(one.database, &one.key, dumped),
            None => loader.delete(one.database, &one.key),
        })
    })?;
    loader.finish().map(|()| count)
}
