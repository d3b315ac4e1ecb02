//! Exports a cluster to a running Redis, Valkey or Redis Cluster, as a sink of its [feed](crate::feed).
//!
//! ```text
//!  marker: applying ─► the base ─► scan for other keys ─► round ─► marker: complete ─► round …
//! ```
//!
//! The target is never flushed, since it is needed most when the cluster is in trouble. What a base
//! deletes or replaces there is first [set aside](set_aside).
//!
//! Invariant: while the marker says `complete`, the target equals the round of the marker's time.

mod marker;
mod primary;
mod set_aside;
mod target_indexes;
mod target_scan;
mod writer;

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use kvorum_base::restore_marker::EXPORT_MARKER;
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::value::RdbValue;

use crate::backup::catalog::format_time;
use crate::describe_key;
use crate::feed::connection::{FeedConnection, RoundStart, RoundSummary};
use crate::feed::follower::{FeedSink, Follower};
use crate::feed::{FollowerKind, Setback};
use crate::key_list::KeyList;
use crate::key_scan::for_each_page;
use crate::report::{TransferReport, counted};
use crate::source::LiveServer;
use crate::stop_request::StopRequest;
use crate::target::TargetCluster;

use marker::{ExportMarker, is_marker};
use primary::{ExportItem, Primary, as_retry};
use set_aside::{KeyFate, SetAside};
use target_indexes::TargetIndexes;
use target_scan::TargetScan;
use writer::TargetWriter;

/// A round of up to so many bytes is one transaction. Others are written in batches.
const TRANSACTION_SIZE_MAX: usize = 64 << 20;
const BATCH_SIZE: usize = 512 << 10;

/// A target whose clock is further ahead of the cluster's gets a warning. A larger step of it
/// causes a new base.
const CLOCK_LEAD_MAX_MS: i64 = 2_000;

/// A round that fails more often is written in batches. A transaction may exceed a limit of the target.
const TRANSACTION_ATTEMPTS_MAX: u32 = 2;

/// A queued transaction and its keys take about so many times its size of the target's memory.
const TRANSACTION_MEMORY_FACTOR: u64 = 3;

const EVICTED: &str = "the target has evicted keys";
const TARGET_FULL: &str = "the target is full; raise its maxmemory";

/// What an export may do to its target.
#[derive(Clone, Copy, Debug)]
pub struct ExportOptions<'a> {
    /// The directory for the values that a base deletes or replaces.
    pub set_aside: &'a Path,
    /// Whether it overwrites keys that no export of this cluster has written.
    pub replaces: bool,
    /// The time between rounds; `None` copies once.
    pub interval: Option<Duration>,
}

/// Makes `server` equal to `cluster`, and keeps it so until the cut-over.
pub fn export_to_server(
    cluster: &mut TargetCluster,
    server: &LiveServer,
    options: ExportOptions<'_>,
    stop: &StopRequest,
    report: &mut TransferReport,
) -> io::Result<()> {
    SetAside::check_dir(options.set_aside)?;
    let writer = Some(TargetWriter::open(server)?);
    let (marker, marker_process, skipped, complete_ms, is_full, attempts, evictions) =
        Default::default();
    let mut export = ServerExport {
        server,
        options,
        writer,
        marker,
        marker_process,
        skipped,
        complete_ms,
        is_full,
        attempts,
        evictions,
        clock_lead_ms: 0,
        flushes: 0,
        indexes: TargetIndexes::default(),
    };
    let sink = (FollowerKind::Export, &mut export as &mut dyn FeedSink);
    let followed = Follower::new(cluster, sink, options.interval, stop, report).run();
    let followed = followed.and_then(|()| match export.evictions {
        (_, 0) => Ok(()),
        (_, keys) => {
            report.accept_stale(io::Error::other(format!("{EVICTED}: {}", counted(keys, "key"))))
        }
    });
    let ended = followed.and_then(|()| export.with_writer(|it, to| to.remove_marker(&it.marker)));
    if !export.skipped.is_empty() {
        report.remark(format!("skipped, because the target cannot take it:{}", export.skipped));
    }
    ended.map_err(|why| match export.complete_ms.map(format_time) {
        Some(time) => io::Error::other(format!(
            "{why}\nThe last complete round was of {time}. The hash {EXPORT_MARKER} says whether \
             the target still equals it."
        )),
        None => why,
    })
}

struct ServerExport<'a> {
    server: &'a LiveServer,
    options: ExportOptions<'a>,
    /// `None` after an error.
    writer: Option<TargetWriter>,
    marker: ExportMarker,
    /// In a Redis Cluster, the id of the marker's primary and of its process at the last base.
    marker_process: Option<(String, String)>,
    skipped: KeyList,
    /// The time of the last round that the target has equalled.
    complete_ms: Option<u64>,
    /// Whether the last attempt has found the target full.
    is_full: bool,
    /// How often the present round has reached the target.
    attempts: u32,
    /// The target's count of evicted keys at the last look, and how many it has evicted since the last base.
    evictions: (u64, u64),
    /// How far the target's clock was ahead of this machine's when that base began.
    clock_lead_ms: i64,
    /// How often the target had been flushed when the base began.
    flushes: u64,
    indexes: TargetIndexes,
}

impl ServerExport<'_> {
    /// Runs `act` with the connections, and drops them if it fails.
    fn with_writer<T>(
        &mut self,
        act: impl FnOnce(&mut Self, &mut TargetWriter) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut writer = self.writer.take().map_or_else(|| TargetWriter::open(self.server), Ok)?;
        let done = act(self, &mut writer);
        if writer.primaries.iter().any(|primary| primary.is_full) {
            self.is_full = true;
        }
        let done = done.map_err(|why| match Setback::of(&why) {
            // The marker proves nothing about the other primaries.
            Some(Setback::Retry(cause)) if writer.is_cluster() => {
                Setback::Break(cause.clone()).into()
            }
            _ => why,
        })?;
        self.writer = Some(writer);
        Ok(done)
    }

    /// Decides whether the base `start` may overwrite the target. Returns whether it has keys or libraries.
    fn claim(&mut self, writer: &mut TargetWriter, start: &RoundStart) -> io::Result<bool> {
        let keys = writer.primaries.iter_mut().map(Primary::count_keys).sum::<io::Result<u64>>()?;
        let has_libraries = writer.primaries.iter().any(|primary| !primary.libraries.is_empty());
        let primary = writer.primary_of(marker::NAME)?;
        let found = primary.watch_marker()?;
        // The marker's primary may have restarted empty, while the others have this export's keys.
        let process = primary.identity.as_ref().map(|(id, _)| (id.clone(), primary.run_id.clone()));
        let both = self.marker_process.as_ref().zip(process.as_ref());
        let has_restarted = both.is_some_and(|(old, new)| old.0 == new.0 && old.1 != new.1);
        let has_data =
            (keys > 0 || has_libraries) && !(has_restarted && primary.count_keys()? == 0);
        self.marker.admit(found.as_ref(), start, (has_data, self.options.replaces))?;
        self.marker_process = process;
        Ok(keys > 0 || has_libraries)
    }

    fn write_base(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
        start: &RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        if self.is_full {
            self.make_room(writer, feed)?;
            self.delete_other_keys((writer, feed), report)?;
            self.is_full = false;
            return Err(Setback::Break(TARGET_FULL.into()).into());
        }
        // No WATCH covers the writes to a Redis Cluster, or deletions that have made room. Where this
        // is not allowed, no export has made room.
        match writer.primaries.iter_mut().try_for_each(Primary::kill_earlier_connections) {
            Err(why) if writer.is_cluster() || Setback::of(&why).is_some() => return Err(why),
            _ => self.evictions = (writer.read_memory()?.1, 0),
        }
        self.clock_lead_ms = writer.clock_lead_ms();
        warn_of_clock(self.clock_lead_ms, start, report);
        writer.flush(&mut self.marker, None)?;
        self.write_keys((writer, feed), start, 0, report)?;
        self.flush(writer, None, report).and_then(|()| feed.confirm())?;
        if writer.set_aside.is_some() {
            self.delete_other_keys((writer, feed), report)
        } else {
            Ok(())
        }
    }

    /// Counts the keys that the target has evicted, and returns its free bytes.
    fn check_memory(
        &mut self,
        writer: &mut TargetWriter,
        report: &mut TransferReport,
    ) -> io::Result<u64> {
        let ((free, evicted), (before, known)) = (writer.read_memory()?, self.evictions);
        // A restart or CONFIG RESETSTAT begins the count again.
        self.evictions = (evicted, known + evicted.checked_sub(before).unwrap_or(evicted));
        if known == 0 && self.evictions.1 > 0 {
            report.notice(&format!(
                "warning: {EVICTED}; raise its maxmemory, and restart the export"
            ));
        }
        Ok(free)
    }

    /// Writes the base or round that has begun. The first `atomic_size` bytes wait for the rest;
    /// a base has none.
    fn write_keys(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
        start: &RoundStart,
        mut atomic_size: usize,
        report: &mut TransferReport,
    ) -> io::Result<RoundSummary> {
        let is_base = atomic_size == 0;
        self.marker.on_round(start);
        writer.queue_libraries(&start.catalog.libraries, is_base)?;
        let mut write = |key: KeyHeader, value: Option<RdbValue<'static>>| {
            match value {
                _ if is_marker(key.database, &key.name) => {}
                Some(value) => {
                    if is_base {
                        report.count_key(value.type_name());
                        report.advance_unseen(1);
                    }
                    writer.queue_value(key, value, is_base, report)?;
                }
                None => writer.queue_deleted_key(&key)?,
            }
            if writer.waiting_size() > atomic_size.max(BATCH_SIZE) {
                atomic_size = 0;
                self.flush(writer, None, report)?;
            }
            Ok(())
        };
        feed.read_keys(&mut |_, _| Ok(()), Some(&mut write))
    }

    /// Runs the waiting requests, and fails at a key that the target rejects, unless it may be skipped.
    fn flush(
        &mut self,
        writer: &mut TargetWriter,
        complete_ms: Option<u64>,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let mut has_flushed = false;
        loop {
            for (item, why) in std::mem::take(&mut writer.rejected) {
                let (what, hint) = match &item {
                    ExportItem::Key(database, name) => (describe_key(*database, name), "such keys"),
                    ExportItem::Libraries => ("a function library".into(), "all libraries"),
                };
                if !report.skips_unsupported() {
                    if has_flushed {
                        writer.primary_of(marker::NAME)?.without_waiting(|primary| {
                            writer::commit_step(primary, &mut self.marker, None)
                        })?;
                    }
                    return Err(io::Error::other(format!(
                        "{what} does not fit: {why}\nNot every server has JSON, field TTLs or \
                         the same Lua; --skip-unsupported leaves {hint} out"
                    )));
                }
                let is_new = match item {
                    ExportItem::Key(database, name) => self.skipped.add(database, &name),
                    ExportItem::Libraries => {
                        report.remark("skipped the function libraries, which the target rejects");
                        true
                    }
                };
                if is_new {
                    report.notice(&format!("skipping {what}: {why}"));
                }
            }
            if has_flushed && writer.waiting_size() == 0 {
                return Ok(());
            }
            writer.flush(&mut self.marker, complete_ms)?;
            has_flushed = true;
        }
    }

    /// Deletes the keys that the base or round which has begun deletes or makes smaller. That may make
    /// room for the rest.
    fn make_room(
        &mut self,
        writer: &mut TargetWriter,
        feed: &mut FeedConnection,
    ) -> io::Result<()> {
        // No WATCH covers these deletions.
        writer.primaries.iter_mut().try_for_each(Primary::kill_earlier_connections)?;
        let mut delete = |key: KeyHeader, value: Option<RdbValue<'static>>| {
            let frees = value.map_or(Ok(true), |value| writer.has_larger_value(&key, &value))?;
            if frees && !is_marker(key.database, &key.name) {
                let name = Bytes::from(key.name);
                writer.save(
                    (KeyFate::Replaced, key.database),
                    std::slice::from_ref(&name),
                    &|_, _| true,
                )?;
                writer.queue_deletion(key.database, &name)?;
            }
            if writer.waiting_size() > BATCH_SIZE {
                writer.flush_deletions(&self.marker)
            } else {
                Ok(())
            }
        };
        feed.read_keys(&mut |_, _| Ok(()), Some(&mut delete))?;
        writer.flush_deletions(&self.marker)
    }

    /// Deletes the keys that the cluster lacks.
    fn delete_other_keys(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let addresses = Vec::from_iter(writer.primaries.iter().map(|it| it.shard.address.clone()));
        let mut scan = TargetScan::new();
        for address in addresses {
            let mut connection = self.server.connect(&address).map_err(as_retry)?;
            let mut check_page = |database, names: &[Bytes]| {
                scan.add((writer, feed), database, names)?;
                let seen = counted(scan.seen, "key");
                report.show_status(|_| format!("looking for other keys: {seen} seen"));
                if scan.is_round_due() {
                    self.catch_up((writer, feed), report)?;
                    scan.on_round();
                }
                Ok(())
            };
            // Only a failure of the scan itself is one of the connection.
            let mut failure: Option<io::Error> = None;
            let scanned = for_each_page(&mut connection, |_, database, names| {
                check_page(database, names).map_err(|why| failure.insert(why).kind().into())
            });
            failure.map_or(scanned.map_err(as_retry), Err)?;
        }
        scan.recheck((writer, feed))?;
        self.catch_up((writer, feed), report)
    }

    /// Runs the waiting deletions, and a round if there is room, while the target is still incomplete.
    fn catch_up(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
        report: &mut TransferReport,
    ) -> io::Result<()> {
        if self.is_full {
            return writer.flush_deletions(&self.marker);
        }
        let start = match feed.begin_round() {
            // The names stay for the next one.
            Err(why) if matches!(Setback::of(&why), Some(Setback::Unavailable(_))) => {
                return self.flush(writer, None, report);
            }
            start => start?,
        };
        self.write_keys((writer, feed), &start, BATCH_SIZE, report)?;
        self.flush(writer, None, report).and_then(|()| feed.confirm())
    }
}

impl FeedSink for ServerExport<'_> {
    fn prepare(&mut self, report: &mut TransferReport) -> io::Result<()> {
        let evicts = self.with_writer(|_, writer| {
            writer.check_roles().map(|()| writer.primaries.iter().any(|it| it.evicts))
        })?;
        if evicts {
            report.notice("warning: the target evicts keys when it is full");
        }
        Ok(())
    }

    fn store_base(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        self.indexes.is_in_doubt = true;
        report.libraries = start.catalog.libraries.len() as u64;
        self.with_writer(|export, writer| {
            export.flushes = writer.count_flushes()?;
            let has_keys = export.claim(writer, &start)?;
            writer.set_aside = has_keys.then(|| SetAside::new(export.options.set_aside));
            let written = export.write_base((writer, feed), &start, report);
            writer
                .set_aside
                .take()
                .and_then(|it| it.describe())
                .inspect(|line| report.notice(line));
            written
        })
    }

    fn store_round(
        &mut self,
        feed: &mut FeedConnection,
        mut start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<RoundSummary> {
        self.with_writer(|export, writer| {
            export.attempts += 1;
            if export.is_full {
                export.make_room(writer, feed)?;
                export.is_full = false;
                return Err(Setback::Retry(TARGET_FULL.into()).into());
            }
            writer.check_roles()?;
            let free = export.check_memory(writer, report)?;
            // The marker shows only a flush of its own database and primary.
            if writer.count_flushes()? != export.flushes {
                return Err(Setback::Break("a client may have flushed the target".into()).into());
            }
            // While it was ahead, it has removed keys early.
            if (writer.clock_lead_ms() - export.clock_lead_ms).abs() > CLOCK_LEAD_MAX_MS {
                return Err(Setback::Break("the target's clock has stepped".into()).into());
            }
            start.catalog.warnings.extend((export.evictions.1 > 0).then(|| EVICTED.into()));
            let atomic_size =
                match writer.is_cluster() || export.attempts > TRANSACTION_ATTEMPTS_MAX {
                    true => BATCH_SIZE,
                    false => (free / TRANSACTION_MEMORY_FACTOR)
                        .clamp(BATCH_SIZE as u64, TRANSACTION_SIZE_MAX as u64)
                        as usize,
                };
            writer.take_deleted();
            let summary = export.write_keys((writer, feed), &start, atomic_size, report)?;
            export.flush(writer, Some(start.catalog.time_ms), report)?;
            (export.complete_ms, export.attempts) = (Some(start.catalog.time_ms), 0);
            export.indexes.update(&mut writer.primaries, &start.catalog.indexes, report)?;
            Ok(RoundSummary { deleted: writer.take_deleted(), ..summary })
        })
    }
}

/// Deadlines are absolute, so a clock that is ahead removes keys early.
fn warn_of_clock(target_lead_ms: i64, start: &RoundStart, report: &mut TransferReport) {
    let cluster_lead_ms = start.catalog.time_ms as i64 - primary::steady_now_ms();
    let lead_ms = target_lead_ms - cluster_lead_ms;
    if lead_ms > CLOCK_LEAD_MAX_MS {
        let seconds = lead_ms / 1_000;
        let text = format!(
            "warning: the target's clock is {seconds} s ahead, so keys expire that much earlier there"
        );
        report.notice(&text);
        report.remark(text);
    }
}
