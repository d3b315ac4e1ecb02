//! Finds the keys that only an export's target has. The cluster checks each name of a scan, and puts
//! those that it lacks into its next round. So the tool keeps no list of keys. They are
//! [set aside](super::set_aside) before that round begins.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_ring::database::Database;
use kvorum_runtime::time::Instant;

use super::marker::is_marker;
use super::set_aside::SetAsideFile;
use super::writer::TargetWriter;
use crate::feed::connection::FeedConnection;
use crate::key_scan::PAGE_KEYS_MAX;

/// The bytes of names that the cluster is asked about at once.
const RECHECK_SIZE: usize = 64 << 10;

/// A round is due after so many deletions, or this long, so that the names fit in the sources'
/// memory.
const DELETIONS_MAX: u64 = 10_000;
const TIME_MAX: Duration = Duration::from_secs(5);

/// The progress of a scan.
pub(super) struct TargetScan {
    /// The names that the cluster has yet to check, their database and their bytes.
    names: Vec<Bytes>,
    database: u64,
    size: usize,
    pub(super) seen: u64,
    /// The keys that the cluster lacks.
    pub(super) missing: SetAsideFile,
    /// Their number at the last round, and its time.
    last_round: (u64, Instant),
}

impl TargetScan {
    pub(super) fn new(dir: &Path) -> TargetScan {
        let (missing, last_round) = (SetAsideFile::new(dir), (0, Instant::now()));
        TargetScan { names: Vec::new(), database: 0, size: 0, seen: 0, missing, last_round }
    }

    /// Takes a page of the target's keys.
    pub(super) fn add(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
        database: u64,
        names: &[Bytes],
    ) -> io::Result<()> {
        if database != self.database || self.size >= RECHECK_SIZE {
            self.recheck((writer, feed))?;
            self.database = database;
        }
        let has_database = Database::selectable().any(|it| u64::from(it.0) == database);
        for name in names.iter().filter(|name| !is_marker(database, name)) {
            if has_database && name.len() <= KEY_SIZE_MAX {
                self.size += name.len() + 1;
                self.names.push(name.clone());
            } else {
                // No cluster can have it.
                self.set_aside(writer, database, std::slice::from_ref(name))?;
                writer.queue_deletion(database, name)?;
            }
        }
        self.seen += names.len() as u64;
        Ok(())
    }

    /// Has the cluster check the names so far.
    pub(super) fn recheck(
        &mut self,
        (writer, feed): (&mut TargetWriter, &mut FeedConnection),
    ) -> io::Result<()> {
        if !self.names.is_empty() {
            let missing = feed.recheck(self.database, &std::mem::take(&mut self.names))?;
            self.set_aside(writer, self.database, &missing)?;
        }
        self.size = 0;
        Ok(())
    }

    fn set_aside(
        &mut self,
        writer: &mut TargetWriter,
        database: u64,
        names: &[Bytes],
    ) -> io::Result<()> {
        for primary in &mut writer.primaries {
            let own =
                Vec::from_iter(names.iter().filter(|it| primary.shard.slots.has_key(it)).cloned());
            for page in own.chunks(PAGE_KEYS_MAX) {
                self.missing.append(database, &primary.dump(database, page)?)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_round_due(&self) -> bool {
        let (missing, at) = self.last_round;
        self.missing.keys - missing >= DELETIONS_MAX || at.elapsed() > TIME_MAX
    }

    pub(super) fn on_round(&mut self) {
        self.last_round = (self.missing.keys, Instant::now());
    }
}
