//! Copies the [dirty keys](super::dirty_keys) of one stream from the source, in rounds.
//!
//! ```text
//!  stream ──────── start ───────────────── end ────────▶
//!                  │ DUMP and PEXPIRETIME  │ INFO
//!                  spooled before them     the copies are written once the replay is here
//! ```
//!
//! A value stands for an unknown offset between `start` and `end`. If no command since `start` has
//! named its key, it is exact for all of them, and the key is clean. Any other key is written too,
//! but stays dirty.
//!
//! Invariants: no value is written that is ahead of the replay, or from another stream, as after a
//! failover. A copy needs no progress marker: it replaces the whole key, and a restart repeats it.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;

use kvorum_net::resp_connection::RespConnection;

use super::connection::Requester;
use super::deadline::HeldDeadlines;
use super::dirty_keys::{DatabaseKey, DirtyKeys};
use super::key_scan::{DumpedKey, PAGE_KEYS_MAX, dump_keys};
use super::loader::KeyLoader;
use super::report::TransferReport;
use super::source::{LiveServer, SlotRanges};
use super::source_check::primary_stream_end;
use super::source_info::{SourceInfo, StreamEnd};
use super::spool::ShardCheckpoint;
use super::target::{TargetCluster, key_misfit};

const ROUND_KEYS_MAX: usize = 1_024;

/// A round ends with the page of keys that reaches this size.
const ROUND_SIZE_MAX: usize = 16 << 20;

/// The least time between two copies of a key, however often it is edited.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after a pass is at least so many times its last read, which keeps the source busy.
const PAUSE_FACTOR: u32 = 4;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A move with more dirty keys is not in sync.
const BACKLOG_KEYS_MAX: usize = 10_000;

/// How long a cut-over waits for the dirty keys to become fewer.
const STALL_MAX: Duration = Duration::from_secs(5);

const RIGHTS: &str = "the source's user needs ~* +dump +pexpiretime +select +info";

/// Values that wait for the replay to reach them.
struct CopyRound {
    /// `None` for a key that the source does not have.
    values: Vec<(DatabaseKey, Option<DumpedKey>)>,
    start: u64,
    end: StreamEnd,
}

/// A connection to the source, and the database that it has selected.
struct SourceLink {
    connection: RespConnection,
    database: u64,
}

/// The job that cleans the dirty keys of one primary's stream.
pub(super) struct DirtyKeyCopier<'a> {
    source: &'a LiveServer,
    target: &'a TargetCluster,
    /// Whether writes of an earlier run may still be on their way.
    may_follow_run: bool,
    link: Option<SourceLink>,
    round: Option<CopyRound>,
    /// Where the next round begins, so that hot keys do not starve the others.
    next_key: DatabaseKey,
    next_read_at: Instant,
    /// The outcome of the last read.
    last_read: Option<Result<(), String>>,
    /// The fewest dirty keys during the cut-over, and when that number was reached.
    fewest: Option<(usize, Instant)>,
}

impl<'a> DirtyKeyCopier<'a> {
    pub(super) fn new(
        source: &'a LiveServer,
        target: &'a TargetCluster,
        may_follow_run: bool,
    ) -> DirtyKeyCopier<'a> {
        DirtyKeyCopier {
            source,
            target,
            may_follow_run,
            link: None,
            round: None,
            next_key: DatabaseKey::default(),
            next_read_at: Instant::now(),
            last_read: None,
            fewest: None,
        }
    }

    /// Whether a cut-over would have little to copy.
    pub(super) fn is_keeping_up(&self, dirty: &DirtyKeys) -> bool {
        dirty.is_empty() || self.last_read == Some(Ok(())) && dirty.len() <= BACKLOG_KEYS_MAX
    }

    /// Reads a round if one is due, and returns whether it has. The stream is spooled up to
    /// `received`. A failure is only announced, because the rest of the stream can go on.
    pub(super) fn read_round(
        &mut self,
        shard: &ShardCheckpoint,
        received: u64,
        report: &mut TransferReport,
    ) -> bool {
        let started_at = Instant::now();
        if self.round.is_some() || shard.dirty.is_empty() || started_at < self.next_read_at {
            return false;
        }
        let keys = shard.dirty.keys_from(&self.next_key).take(ROUND_KEYS_MAX + 1);
        let keys: Vec<DatabaseKey> = keys.cloned().collect();
        let wanted = &keys[..keys.len().min(ROUND_KEYS_MAX)];
        let had_link = self.link.is_some();
        let mut outcome = self.read(&shard.slots, wanted, received);
        // The source may have closed an idle connection.
        if outcome.is_err() && had_link {
            outcome = self.read(&shard.slots, wanted, received);
        }
        match outcome {
            Ok(round) => {
                self.next_key = keys.get(round.values.len()).cloned().unwrap_or_else(|| {
                    let pause = PASS_INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR);
                    self.next_read_at = Instant::now() + pause;
                    DatabaseKey::default()
                });
                (self.round, self.last_read) = (Some(round), Some(Ok(())));
            }
            Err(why) => {
                let mut why = why.to_string();
                if why.contains("NOPERM") {
                    why = format!("{why}; {RIGHTS}");
                }
                if !matches!(self.last_read, Some(Err(_))) {
                    report.notice(&format!(
                        "warning: cannot copy edited JSON documents from the source ({why}); \
                         retrying, since the cut-over needs them"
                    ));
                }
                self.last_read = Some(Err(why));
                self.next_read_at = Instant::now() + RETRY_DELAY;
            }
        }
        self.round.is_some()
    }

    fn read(
        &mut self,
        slots: &SlotRanges,
        keys: &[DatabaseKey],
        start: u64,
    ) -> io::Result<CopyRound> {
        let mut link = match self.link.take() {
            Some(link) => link,
            None => SourceLink::new(self.source.connect_to_primary(slots)?),
        };
        let (mut values, mut info) = link.dump(keys)?;
        // A replica hides a key that has expired by its own clock, which the primary may yet keep.
        if info.is_replica && values.iter().any(Option::is_none) {
            let (primary, _) = primary_stream_end(self.source, &info)?;
            (values, info) = SourceLink::new(self.source.connect(&primary)?).dump(keys)?;
        }
        let denied = || io::Error::other(format!("INFO is denied; {RIGHTS}"));
        let end = info.stream_end().ok_or_else(denied)?;
        self.link = Some(link);
        Ok(CopyRound { values: keys.iter().cloned().zip(values).collect(), start, end })
    }

    /// Writes the round if the replay has reached its end. `shard` must have the id of the stream
    /// that its position is in.
    pub(super) fn write_round(
        &mut self,
        shard: &mut ShardCheckpoint,
        held: &mut HeldDeadlines,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let is_foreign = |round: &CopyRound| shard.replication_id.as_ref() != Some(&round.end.id);
        if self.round.as_ref().is_some_and(is_foreign) {
            (self.round, self.link) = (None, None);
            self.last_read = Some(Err("the source has begun another stream".into()));
        }
        let is_reached = |round: &mut CopyRound| shard.position.offset >= round.end.offset;
        let Some(mut round) = self.round.take_if(is_reached) else { return Ok(()) };
        // A key that was deleted meanwhile is replayed again, and its copy may be older than that.
        round.values.retain(|(key, _)| shard.dirty.contains(key));
        if self.may_follow_run {
            self.target.wait_out_earlier_run();
        }
        report.count_as_copied_again(&mut |report| {
            let mut loader = KeyLoader::new(self.target, report).holding(held);
            loader.may_follow_run = false;
            for ((database, name), value) in &round.values {
                match value {
                    Some(dumped) => loader.load_dumped(*database, name, dumped)?,
                    None if key_misfit(Some(self.target), *database, name).is_some() => {}
                    None => loader.delete(*database, name)?,
                }
            }
            loader.finish()
        })?;
        round.values.iter().for_each(|(key, _)| shard.dirty.on_copied(key, round.start));
        Ok(())
    }

    /// Hurries during the cut-over. Fails with the dirty keys' names once waiting is of no use.
    pub(super) fn check_progress(&mut self, dirty: &DirtyKeys) -> io::Result<()> {
        let fewest = self.fewest.filter(|(count, _)| *count <= dirty.len());
        // A pause must not look like a stall.
        if fewest.is_none() {
            (self.next_key, self.next_read_at) = (DatabaseKey::default(), Instant::now());
        }
        let (_, since) = *self.fewest.insert(fewest.unwrap_or((dirty.len(), Instant::now())));
        if dirty.is_empty() || since.elapsed() < STALL_MAX {
            return Ok(());
        }
        let why = match &self.last_read {
            Some(Err(why)) => why,
            _ => "they keep changing, or the stream has stopped; pause the source's writers",
        };
        Err(io::Error::other(format!(
            "these keys depend on JSON edits, and could not be copied ({why}):{}",
            dirty.to_list()
        )))
    }
}

impl SourceLink {
    fn new(connection: RespConnection) -> SourceLink {
        SourceLink { connection, database: 0 }
    }

    /// The values of the first of `keys`, and the server's state after they were read.
    fn dump(&mut self, keys: &[DatabaseKey]) -> io::Result<(Vec<Option<DumpedKey>>, SourceInfo)> {
        let mut values = Vec::new();
        let databases = keys.chunk_by(|one, other| one.0 == other.0);
        for page in databases.flat_map(|all| all.chunks(PAGE_KEYS_MAX)) {
            if self.database != page[0].0 {
                self.connection.select(page[0].0)?;
                self.database = page[0].0;
            }
            let names: Vec<Bytes> = page.iter().map(|(_, name)| name.clone()).collect();
            values.extend(dump_keys(&mut self.connection, &names)?);
            if values.iter().flatten().map(DumpedKey::size).sum::<usize>() >= ROUND_SIZE_MAX {
                break;
            }
        }
        Ok((values, SourceInfo::read(&mut self.connection)?))
    }
}
