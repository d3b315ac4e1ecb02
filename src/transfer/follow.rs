//! Follows a running source until the cut-over, as a replica would.
//!
//! ```text
//!  primary ──PSYNC──▶ receiver ──▶ spool ──▶ loader, then replayer ──▶ cluster
//!  primary ──PSYNC──▶ receiver ──▶ spool ──▶
//! ```
//!
//! If the source cannot continue its stream, or the cluster may have lost or repeated a write, the
//! cluster is flushed and everything is copied again.
//!
//! Invariant: a cluster is flushed only if it is empty or carries this move's owner mark.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::base::size::format_bytes;

use super::about;
use super::command_stream::CommandReader;
use super::connection::Requester;
use super::deadline::HeldDeadlines;
use super::loader::KeyLoader;
use super::progress_marker::{MAIN_MARKER, remove_markers};
use super::receiver::{ReceiverEvent, ReceiverStatus, StreamReceiver};
use super::replay::{Replayer, StreamPosition, is_barrier};
use super::report::{TransferReport, counted};
use super::source::{LiveSource, Shard};
use super::spool::{FollowCheckpoint, FollowPhase, SegmentReader, ShardCheckpoint, SpoolDir};
use super::target::{DIVERGED, TargetCluster, diverged};
use super::verify::Comparison;

const BUFFER_SIZE: usize = 256 << 10;
const IDLE_WAIT: Duration = Duration::from_millis(20);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between the checks for moved slots and for duplicates.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The pause between two passes over a source that does not allow PSYNC.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

const IN_SYNC: &str = "in sync; to cut over, pause the source's writers and press Ctrl-C";

/// How an operator asks for the cut-over.
#[derive(Default, Debug)]
pub struct CutOver {
    is_possible: AtomicBool,
    is_requested: AtomicBool,
}

impl CutOver {
    /// Asks for it. Returns `false` if the first copy is not complete, or if it was asked before.
    pub fn request(&self) -> bool {
        self.is_possible.load(Ordering::SeqCst) && !self.is_requested.swap(true, Ordering::SeqCst)
    }

    fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::SeqCst)
    }
}

/// How one copy ended.
enum CopyEnd {
    CutOver,
    PsyncForbidden(String),
}

struct Follower<'a> {
    source: &'a LiveSource,
    target: &'a TargetCluster,
    spool: &'a SpoolDir,
    cut_over: &'a CutOver,
    report: &'a mut TransferReport,
    checkpoint: FollowCheckpoint,
    /// Whether an earlier process began this copy.
    is_resumed: bool,
}

/// One shard's stream on its way from the spool to the cluster.
struct ShardReplay<'a> {
    commands: CommandReader<SegmentReader<'a>>,
    replayer: Replayer<'a>,
}

/// Copies `source` and follows it until the cut-over. A move that the directory `spool` records is
/// resumed.
pub fn follow(
    source: &LiveSource,
    target: &mut TargetCluster,
    spool: &Path,
    cut_over: &CutOver,
    report: &mut TransferReport,
) -> io::Result<()> {
    target.outage_max = Duration::MAX;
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
    Follower { source, target, spool: &spool, cut_over, report, checkpoint, is_resumed }.run()?;
    spool.remove()
}

fn begin_move(source: &LiveSource, target: &TargetCluster) -> io::Result<FollowCheckpoint> {
    let shards = empty_shards(source.shards()?);
    if !target.is_empty()? {
        return Err(io::Error::other(
            "--follow needs an empty cluster; run FLUSHALL first, or give the --spool of the move \
             that is to be resumed",
        ));
    }
    let (source, owner) = (source.address().to_string(), format!("{:016x}", fastrand::u64(..)));
    let (phase, held) = (FollowPhase::Loading, HeldDeadlines::default());
    Ok(FollowCheckpoint { source, owner, copy: 1, phase, held, shards })
}

fn empty_shards(shards: Vec<Shard>) -> Vec<ShardCheckpoint> {
    let position = StreamPosition::default();
    let empty = |Shard { slots, .. }| ShardCheckpoint { slots, replication_id: None, position };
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
        while self.checkpoint.phase != FollowPhase::Finishing {
            match self.run_copy() {
                Ok(CopyEnd::CutOver) => {}
                Ok(CopyEnd::PsyncForbidden(why)) => self.follow_by_scan(&why)?,
                Err(why) if why.kind() == DIVERGED => {
                    self.report.notice(&format!("{why}; copying everything again"));
                    self.begin_new_copy()?;
                    continue;
                }
                Err(why) => return Err(why),
            }
            self.checkpoint.phase = FollowPhase::Finishing;
            self.save()?;
        }
        self.report.notice("Kvorum has all writes of the source: move the clients now");
        remove_markers(self.target)?;
        self.checkpoint.held.release_all(self.target, self.report)
    }

    fn save(&self) -> io::Result<()> {
        self.spool.write_checkpoint(&self.checkpoint)
    }

    fn begin_new_copy(&mut self) -> io::Result<()> {
        for shard in &mut self.checkpoint.shards {
            (shard.replication_id, shard.position) = (None, StreamPosition::default());
        }
        self.checkpoint.copy += 1;
        (self.checkpoint.phase, self.is_resumed) = (FollowPhase::Loading, false);
        self.report.reset_counts();
        self.save()?;
        self.spool.remove_data()
    }

    /// Runs the receivers for as long as this copy lasts.
    fn run_copy(&mut self) -> io::Result<CopyEnd> {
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

    /// Handles the receivers' events. Returns the reason if PSYNC is forbidden.
    fn handle_events(&mut self, events: &Receiver<ReceiverEvent>) -> io::Result<Option<String>> {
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
                ReceiverEvent::Forbidden(why) => return Ok(Some(why)),
                ReceiverEvent::Failed(why) => return Err(why),
            }
        }
        Ok(None)
    }

    fn load_and_replay(
        &mut self,
        statuses: &[ReceiverStatus],
        events: &Receiver<ReceiverEvent>,
    ) -> io::Result<CopyEnd> {
        let mut checked_at = Instant::now();
        while self.checkpoint.shards.iter().any(|shard| shard.replication_id.is_none()) {
            if let Some(why) = self.handle_events(events)? {
                return Ok(CopyEnd::PsyncForbidden(why));
            }
            if checked_at.elapsed() >= CHECK_INTERVAL {
                self.check_slots()?;
                checked_at = Instant::now();
            }
            let size = statuses.iter().map(|status| status.snapshot_size.load(Ordering::Relaxed));
            self.report
                .show_status(|_| format!("receiving the snapshot: {}", format_bytes(size.sum())));
            thread::park_timeout(IDLE_WAIT);
        }
        if self.checkpoint.phase == FollowPhase::Loading {
            self.load_snapshots()?;
        } else {
            self.check_owner()?;
            self.report.notice("resuming the move");
        }
        self.replay(statuses, events)
    }

    /// Fails unless the cluster is this move's to change.
    fn check_owner(&self) -> io::Result<()> {
        let owner = self.target.ask_until_answered(0, &[b"HGET", MAIN_MARKER, b"owner"])?;
        if owner.as_bytes() == Some(self.checkpoint.owner.as_bytes()) {
            return Ok(());
        }
        if !self.target.is_empty()? {
            return Err(io::Error::other(format!(
                "the cluster has keys that are not from the move in {}; run FLUSHALL to replace \
                 them",
                self.spool.path().display()
            )));
        }
        match self.checkpoint.phase {
            FollowPhase::Loading => Ok(()),
            _ => Err(diverged("the cluster is empty")),
        }
    }

    fn write_owner(&self) -> io::Result<()> {
        let args: [&[u8]; 4] = [b"HSET", MAIN_MARKER, b"owner", self.checkpoint.owner.as_bytes()];
        self.target.call_until_answered(&args).map(drop)
    }

    /// Empties the cluster, and marks it as this move's.
    fn claim_cluster(&mut self) -> io::Result<()> {
        self.check_owner()?;
        if self.is_resumed || self.checkpoint.copy > 1 {
            self.target.call_until_answered(&[b"FLUSHALL"])?;
        }
        // The source may have deleted libraries since the last copy.
        if self.checkpoint.copy > 1 {
            self.target.call_until_answered(&[b"FUNCTION", b"FLUSH"])?;
        }
        self.checkpoint.held = HeldDeadlines::default();
        self.write_owner()
    }

    fn load_snapshots(&mut self) -> io::Result<()> {
        self.claim_cluster()?;
        let paths: Vec<_> = (0..self.checkpoint.shards.len())
            .map(|shard| self.spool.snapshot_path(shard))
            .collect();
        let sizes = paths.iter().map(|path| Ok(fs::metadata(path)?.len()));
        self.report.begin_step(Some(sizes.sum::<io::Result<u64>>()?));
        let mut loader =
            KeyLoader::new(self.target, self.report).holding(&mut self.checkpoint.held);
        for (path, shard) in paths.iter().zip(&mut self.checkpoint.shards) {
            let file = loader.report.counting(File::open(path)?);
            let info = loader.load_rdb(BufReader::with_capacity(BUFFER_SIZE, file));
            shard.position.database =
                info.map_err(|why| about("the snapshot", why))?.stream_database;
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
    ) -> io::Result<CopyEnd> {
        let mut shards = Vec::new();
        for (nth, ShardCheckpoint { slots, position, .. }) in
            self.checkpoint.shards.iter().enumerate()
        {
            let commands =
                CommandReader::new(self.spool.read_from(nth, position.offset)?, position.offset);
            let stream = format!("{}.{nth}", self.checkpoint.copy);
            let mut replayer = Replayer::new(Some(self.target), stream, slots.clone(), *position)?;
            replayer.has_failed_attempt = self.is_resumed;
            shards.push(ShardReplay { commands, replayer });
        }
        self.cut_over.is_possible.store(true, Ordering::SeqCst);
        let (mut saved_at, mut check_at) = (Instant::now(), Instant::now() + CHECK_INTERVAL);
        let (mut final_offsets, mut was_in_sync) = (None::<Vec<u64>>, false);
        loop {
            if let Some(why) = self.handle_events(events)? {
                return Ok(CopyEnd::PsyncForbidden(why));
            }
            let (mut is_idle, mut lag) = (true, 0);
            for (nth, shard) in shards.iter_mut().enumerate() {
                is_idle &= !self.apply_batch(nth, shard)?;
                let received = statuses[nth].received.load(Ordering::Relaxed);
                lag += received.saturating_sub(shard.replayer.position().offset);
            }
            let is_attached =
                statuses.iter().all(|status| status.is_attached.load(Ordering::Relaxed));
            // Under steady writes the lag is never zero, but it stays within a read or two.
            if is_attached && lag < BUFFER_SIZE as u64 && !std::mem::replace(&mut was_in_sync, true)
            {
                self.report.notice(IN_SYNC);
            }
            self.report.show_status(|report| {
                let state = if is_attached { "following" } else { "not attached to the source" };
                format!(
                    "{state}: lag {}, {} applied",
                    counted(lag, "byte"),
                    counted(report.commands, "command")
                )
            });
            if final_offsets.is_none() && self.cut_over.is_requested() {
                final_offsets = Some(self.final_offsets(statuses));
            }
            let applied = self.checkpoint.shards.iter().map(|shard| shard.position.offset);
            let is_done = final_offsets.as_ref().is_some_and(|ends| {
                let has_all =
                    |(applied, end): (u64, &u64)| applied >= *end || *end == u64::MAX && is_idle;
                applied.zip(ends).all(has_all)
            });
            if is_done || Instant::now() >= check_at {
                let started_at = Instant::now();
                self.check_slots()?;
                shards.iter().try_for_each(|shard| shard.replayer.check_for_duplicates())?;
                // With a marker in each slot, the check takes a while.
                check_at = Instant::now() + CHECK_INTERVAL.max(started_at.elapsed() * 20);
            }
            if is_done {
                let has_failed = shards.iter().any(|shard| shard.replayer.has_failed_attempt);
                warn_of_failed_member(self.target, has_failed, self.report)?;
                return Ok(CopyEnd::CutOver);
            }
            if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
                self.save()?;
                for (nth, shard) in self.checkpoint.shards.iter().enumerate() {
                    self.spool.remove_applied(nth, shard.position.offset)?;
                }
                saved_at = Instant::now();
            }
            if is_idle {
                thread::park_timeout(IDLE_WAIT);
            }
        }
    }

    /// Applies one batch of a shard's stream. Returns whether there was anything to apply.
    fn apply_batch(&mut self, nth: usize, shard: &mut ShardReplay<'_>) -> io::Result<bool> {
        let ShardReplay { commands, replayer } = shard;
        let (before, mut barrier) = (replayer.position().offset, None);
        while barrier.is_none() && !replayer.is_full() {
            match commands.next_command().map_err(|why| about("the replication stream", why))? {
                Some(command) if is_barrier(&command) => barrier = Some(command),
                // A restart reads these commands again, so it learns of their deadlines again.
                Some(command) => replayer.push(command, &mut self.checkpoint.held, self.report)?,
                None => break,
            }
        }
        replayer.flush(self.report)?;
        if let Some(command) = barrier {
            // A restart must neither repeat what precedes the barrier, nor the barrier after more.
            self.checkpoint.shards[nth].position =
                StreamPosition { last_marker: None, ..replayer.position() };
            self.save()?;
            replayer.run_barrier(command, self.report)?;
            self.write_owner()?;
            self.checkpoint.shards[nth].position = replayer.position();
            self.save()?;
        }
        self.checkpoint.shards[nth].position = replayer.position();
        Ok(replayer.position().offset > before)
    }

    /// The offset that each primary has reached, or `u64::MAX` for one that does not answer.
    fn final_offsets(&mut self, statuses: &[ReceiverStatus]) -> Vec<u64> {
        let offset_of = |(shard, status): (&ShardCheckpoint, &ReceiverStatus)| {
            let connection = self.source.connect_to_primary(&shard.slots);
            let field =
                connection.and_then(|mut it| it.info_field("replication", "master_repl_offset"));
            field.ok().flatten().and_then(|offset| offset.parse().ok()).unwrap_or_else(|| {
                let received = status.received.load(Ordering::Relaxed);
                self.report.remark(format!(
                    "warning: a primary did not answer at the cut-over; its writes after offset \
                     {received}, if there are any, are missing"
                ));
                u64::MAX
            })
        };
        self.checkpoint.shards.iter().zip(statuses).map(offset_of).collect()
    }

    /// Fails if slots have moved: the DEL and the RESTORE of a key that migrates arrive in
    /// different streams, in any order.
    fn check_slots(&mut self) -> io::Result<()> {
        let Ok(now) = self.source.shards() else { return Ok(()) };
        if now.iter().map(|it| &it.slots).eq(self.checkpoint.shards.iter().map(|it| &it.slots)) {
            return Ok(());
        }
        self.checkpoint.shards = empty_shards(now);
        self.begin_new_copy()?;
        Err(io::Error::other(
            "slots have moved in the source; once the resharding is over, the same command copies \
             everything again",
        ))
    }

    /// Compares both sides again and again, and copies the keys that differ.
    fn follow_by_scan(&mut self, why: &str) -> io::Result<()> {
        self.report.notice(&format!(
            "the source does not allow PSYNC ({why}); copying by SCAN and DUMP, pass after pass"
        ));
        if self.checkpoint.phase == FollowPhase::Following {
            self.begin_new_copy()?;
        }
        self.claim_cluster()?;
        for pass in 1.. {
            let (is_last, started_at) = (self.cut_over.is_requested(), Instant::now());
            let copied = match self.copy_differences() {
                Ok(copied) => copied,
                Err(why) if self.report.must_stop() || pass == 1 => return Err(why),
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
            if !self.cut_over.is_possible.swap(true, Ordering::SeqCst) {
                self.report.notice(IN_SYNC);
            }
            let resume_at = Instant::now() + PASS_INTERVAL;
            while Instant::now() < resume_at && !self.cut_over.is_requested() {
                thread::sleep(IDLE_WAIT);
            }
        }
        Ok(())
    }

    /// Makes one pass. Returns the number of keys that differed.
    fn copy_differences(&mut self) -> io::Result<u64> {
        let mut comparison = Comparison::open(self.source, self.target, false)?;
        self.report.reset_unsupported();
        let (mut loader, mut count) = (KeyLoader::new(self.target, self.report), 0);
        if let Some(texts) = comparison.differing_libraries()? {
            self.target.call_until_answered(&[b"FUNCTION", b"FLUSH"])?;
            texts.iter().try_for_each(|text| loader.load_library(text))?;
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
}
