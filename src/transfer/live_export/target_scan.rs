//! Finds the keys that only an export's target has, [sets them aside](super::set_aside), and queues
//! their deletions. The cluster checks each name of a scan, so the tool keeps no list of keys.

use std::io;
use std::time::Duration;

use bytes::Bytes;

use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_ring::database::Database;
use kvorum_runtime::time::Instant;

use super::marker::is_marker;
use super::set_aside::KeyFate;
use super::writer::TargetWriter;
use crate::feed::connection::FeedConnection;

/// The bytes of names that the cluster is asked about at once.
const RECHECK_SIZE: usize = 64 << 10;

/// A round is due after so many deletions, or this long, so that the names of the changed keys fit in
/// the sources' memory.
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
    missing: u64,
    /// Their number at the last round, and its time.
    last_round: (u64, Instant),
}

impl TargetScan {
    pub(super) fn new() -> TargetScan {
        let last_round = (0, Instant::now());
        TargetScan { names: Vec::new(), database: 0, size: 0, seen: 0, missing: 0, last_round }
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
                self.delete(writer, database, std::slice::from_ref(name))?;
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
            self.delete(writer, self.database, &missing)?;
        }
        self.size = 0;
        Ok(())
    }

    fn delete(
        &mut self,
        writer: &mut TargetWriter,
        database: u64,
        names: &[Bytes],
    ) -> io::Result<()> {
        self.missing += names.len() as u64;
        writer.save((KeyFate::Deleted, database), names, &|_, _| true)?;
        names.iter().try_for_each(|name| writer.queue_deletion(database, name))
    }

    pub(super) fn is_round_due(&self) -> bool {
        let (missing, at) = self.last_round;
        self.missing - missing >= DELETIONS_MAX || at.elapsed() > TIME_MAX
    }

    pub(super) fn on_round(&mut self) {
        self.last_round = (self.missing, Instant::now());
    }
}
