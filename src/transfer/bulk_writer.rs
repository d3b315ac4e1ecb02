//! Pipelines writes that are independent of each other, over several connections in turn.
//!
//! Each connection has one batch in flight, so the node works on the others while the next is
//! built. A rejected write is sent again, in any order. So is an uncertain one, once its
//! [deadline](super::write_deadline) has passed.

use std::io;
use std::mem;

use kvorum_net::resp_connection::{RespConnection, put_request};
use kvorum_resp::value::RespValue;

use super::connection::{Requester, set_write_deadline};
use super::key_write::{KeyWrite, WriteMode, WriteOutcome};
use super::recent_keys::{BatchSample, RecentKeys};
use super::target::{TargetCluster, diverged};
use super::write_deadline::WriteDeadline;
use super::{describe_key, printable};

/// A node serves each connection with one thread at a time.
const CONNECTIONS: usize = 4;

const BATCH_SIZE: usize = 128 << 10;

/// What a request takes besides its key and value.
const REQUEST_OVERHEAD: usize = 64;

enum QueuedWrite {
    Key(KeyWrite),
    /// An encoded request that is harmless if it is applied twice.
    Idempotent(Vec<u8>),
}

/// Writes to one database.
#[derive(Default)]
struct WriteBatch {
    database: u64,
    writes: Vec<QueuedWrite>,
    size: usize,
}

impl WriteBatch {
    /// Whether a deadline covers all of it.
    fn has_only_keys(&self) -> bool {
        self.writes.iter().all(|write| matches!(write, QueuedWrite::Key(_)))
    }
}

/// A key that was not written because it exists.
pub(super) struct KeptKey {
    pub(super) write: KeyWrite,
    /// Whether it is known to have another value.
    pub(super) differs: bool,
}

#[derive(Default)]
struct WriteChannel {
    connection: Option<RespConnection>,
    in_flight: WriteBatch,
    /// That of the keys in flight; `None` if their requests are plain.
    deadline: Option<WriteDeadline>,
    kept: Vec<KeptKey>,
}

pub(super) struct BulkWriter<'t> {
    target: &'t TargetCluster,
    channels: [WriteChannel; CONNECTIONS],
    next: usize,
    filling: WriteBatch,
    /// Whether commands will be replayed on the keys, which a late plain request would undo.
    pub(super) precedes_replay: bool,
    pub(super) recent: RecentKeys,
}

impl<'t> BulkWriter<'t> {
    pub(super) fn new(target: &'t TargetCluster) -> BulkWriter<'t> {
        let (channels, filling, recent) = Default::default();
        BulkWriter { target, channels, next: 0, filling, precedes_replay: false, recent }
    }

    /// Queues an idempotent request whose first argument is its key.
    pub(super) fn write(&mut self, database: u64, args: &[&[u8]]) -> io::Result<()> {
        let mut request = Vec::new();
        put_request(&mut request, args);
        self.queue(database, request.len(), QueuedWrite::Idempotent(request))
    }

    /// Queues a whole key.
    pub(super) fn write_key(&mut self, write: KeyWrite) -> io::Result<()> {
        self.queue(write.key.database, write.size() + REQUEST_OVERHEAD, QueuedWrite::Key(write))
    }

    fn queue(&mut self, database: u64, size: usize, write: QueuedWrite) -> io::Result<()> {
        if self.filling.size >= BATCH_SIZE || self.filling.database != database {
            self.send_batch()?;
            self.filling.database = database;
        }
        self.filling.size += size;
        self.filling.writes.push(write);
        Ok(())
    }

    /// Waits until all writes are acknowledged.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        self.send_batch()?;
        for channel in &mut self.channels {
            channel.settle(self.target, self.precedes_replay, &mut self.recent)?;
        }
        self.recent.check(self.target, true)
    }

    /// Takes the keys that were found to exist.
    pub(super) fn take_kept(&mut self) -> impl Iterator<Item = KeptKey> {
        self.channels.iter_mut().flat_map(|channel| mem::take(&mut channel.kept))
    }

    fn send_batch(&mut self) -> io::Result<()> {
        if self.filling.writes.is_empty() {
            return Ok(());
        }
        let channel = &mut self.channels[self.next];
        self.next = (self.next + 1) % CONNECTIONS;
        channel.settle(self.target, self.precedes_replay, &mut self.recent)?;
        self.recent.check(self.target, false)?;
        let database = self.filling.database;
        let next = WriteBatch { database, ..WriteBatch::default() };
        channel.in_flight = mem::replace(&mut self.filling, next);
        channel.send(self.target)
    }
}

impl WriteChannel {
    fn send(&mut self, target: &TargetCluster) -> io::Result<()> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            absent => absent.insert(target.connect()?),
        };
        self.deadline = target.write_deadline(self.in_flight.size);
        set_write_deadline(connection, self.deadline.filter(|_| self.in_flight.has_only_keys()));
        let mut requests = Vec::with_capacity(2 * BATCH_SIZE);
        for write in &self.in_flight.writes {
            match write {
                QueuedWrite::Key(write) => write.encode(self.deadline, &mut requests),
                QueuedWrite::Idempotent(request) => requests.extend_from_slice(request),
            }
        }
        connection.send(&[b"SELECT", self.in_flight.database.to_string().as_bytes()]);
        connection.send_encoded(&requests);
        if connection.flush().is_err() {
            self.connection = None;
        } else if let Some(deadline) = self.deadline {
            target.clock.on_sent(deadline);
        }
        Ok(())
    }

    /// The next reply; `None` once the connection is lost.
    fn receive(&mut self) -> Option<RespValue> {
        let reply = self.connection.as_mut()?.receive().ok();
        if reply.is_none() {
            self.connection = None;
        }
        reply
    }

    /// Waits until the batch in flight is applied, and leaves it empty.
    fn settle(
        &mut self,
        target: &TargetCluster,
        precedes_replay: bool,
        recent: &mut RecentKeys,
    ) -> io::Result<()> {
        let timer = target.retry_timer();
        while !self.in_flight.writes.is_empty() {
            self.connection.iter_mut().for_each(|it| {
                set_write_deadline(it, self.deadline.filter(|_| self.in_flight.has_only_keys()))
            });
            if let Some(RespValue::Error(text)) = self.receive() {
                return Err(io::Error::other(format!("SELECT: {}", printable(&text))));
            }
            let (database, mut reason, mut doubt) = (self.in_flight.database, String::new(), None);
            let (mut sample, now_ms) = (BatchSample::default(), target.clock.now_ms());
            for mut write in mem::take(&mut self.in_flight.writes) {
                let deadline = self.deadline.filter(|_| matches!(write, QueuedWrite::Key(_)));
                let outcome = WriteOutcome::of(self.receive(), deadline, target);
                let why = match &outcome {
                    WriteOutcome::Written => {
                        if let QueuedWrite::Key(write) = write {
                            sample.add(write.key, now_ms);
                        }
                        continue;
                    }
                    WriteOutcome::Declined => {
                        if let QueuedWrite::Key(write) = write {
                            let is_compared = write.mode == WriteMode::IfAbsentOrEqual;
                            let differs = is_compared && deadline.is_some();
                            self.kept.push(KeptKey { write, differs });
                        }
                        continue;
                    }
                    WriteOutcome::NeedsPlain => "KV.RESTORE cannot be run",
                    WriteOutcome::Postponed(why)
                    | WriteOutcome::Refused(why)
                    | WriteOutcome::Uncertain(why) => why.as_str(),
                };
                reason = format!("{}: {why}", describe_key(database, write.name()));
                match (&outcome, &mut write) {
                    (WriteOutcome::Refused(_), _) => return Err(io::Error::other(reason)),
                    (WriteOutcome::Uncertain(_), QueuedWrite::Key(write)) => {
                        if deadline.is_none() && (precedes_replay || !write.is_plain_repeatable()) {
                            return Err(diverged(reason));
                        }
                        if write.mode == WriteMode::IfAbsent {
                            write.mode = WriteMode::IfAbsentOrEqual;
                        }
                        doubt = deadline;
                    }
                    _ => {}
                }
                self.in_flight.writes.push(write);
            }
            recent.on_replies(sample, !self.in_flight.writes.is_empty());
            if !self.in_flight.writes.is_empty() {
                doubt.into_iter().for_each(WriteDeadline::wait_out);
                timer.wait(io::Error::other(reason))?;
                self.send(target)?;
            }
        }
        Ok(())
    }
}

impl QueuedWrite {
    /// The name of its key.
    fn name(&self) -> &[u8] {
        let request = match self {
            QueuedWrite::Key(write) => return &write.key.name,
            QueuedWrite::Idempotent(request) => request,
        };
        let mut lines = request.splitn(5, |&byte| byte == b'\n').skip(3);
        let size = lines.next().and_then(|line| super::parse_number(line[1..].trim_ascii_end()));
        size.and_then(|size: usize| lines.next()?.get(..size)).unwrap_or_default()
    }
}
