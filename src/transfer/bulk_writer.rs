//! Pipelines writes that are independent of each other, over several connections in turn.
//!
//! Each connection has one batch in flight, so the node works on the others while the next is
//! built. A rejected write is sent again, in any order.

use std::collections::BTreeMap;
use std::io;
use std::mem;

use crate::resp::value::RespValue;

use super::connection::{Requester, is_temporary, is_uncertain};
use super::target::{TargetCluster, diverged};
use super::{describe_key, printable};
use crate::net::resp_connection::{RespConnection, put_request};

/// A node serves each connection with one thread at a time.
const CONNECTIONS: usize = 4;

const BATCH_SIZE: usize = 128 << 10;

/// Encoded requests for one database.
#[derive(Default)]
struct WriteBatch {
    database: u64,
    bytes: Vec<u8>,
    /// Where each request ends, and what it is.
    requests: Vec<(usize, WriteKind)>,
}

/// What a write may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WriteKind {
    /// Whether applying it twice is harmless.
    pub(super) is_repeatable: bool,
    /// The type of its value, if it has no effect on an existing key.
    pub(super) creates: Option<&'static str>,
}

impl WriteKind {
    pub(super) const REPEATABLE: WriteKind = WriteKind { is_repeatable: true, creates: None };
}

#[derive(Default)]
struct WriteChannel {
    connection: Option<RespConnection>,
    in_flight: WriteBatch,
    /// For each type, how many writes have found their keys to exist.
    existing: BTreeMap<&'static str, u64>,
}

pub(super) struct BulkWriter<'t> {
    target: &'t TargetCluster,
    channels: [WriteChannel; CONNECTIONS],
    next: usize,
    filling: WriteBatch,
}

impl<'t> BulkWriter<'t> {
    pub(super) fn new(target: &'t TargetCluster) -> BulkWriter<'t> {
        BulkWriter { target, channels: Default::default(), next: 0, filling: WriteBatch::default() }
    }

    /// Queues a write whose first argument is its key.
    #[inline]
    pub(super) fn write(
        &mut self,
        database: u64,
        args: &[&[u8]],
        kind: WriteKind,
    ) -> io::Result<()> {
        if self.filling.bytes.len() >= BATCH_SIZE || self.filling.database != database {
            self.send_batch()?;
            self.filling.database = database;
        }
        put_request(&mut self.filling.bytes, args);
        self.filling.requests.push((self.filling.bytes.len(), kind));
        Ok(())
    }

    /// Waits until all writes are acknowledged.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        self.send_batch()?;
        self.channels.iter_mut().try_for_each(|channel| channel.settle(self.target))
    }

    /// Takes the number of writes of each type that have found their keys to exist.
    pub(super) fn take_existing(&mut self) -> impl Iterator<Item = (&'static str, u64)> {
        self.channels.iter_mut().flat_map(|channel| mem::take(&mut channel.existing))
    }

    fn send_batch(&mut self) -> io::Result<()> {
        if self.filling.requests.is_empty() {
            return Ok(());
        }
        let channel = &mut self.channels[self.next];
        self.next = (self.next + 1) % CONNECTIONS;
        channel.settle(self.target)?;
        mem::swap(&mut channel.in_flight, &mut self.filling);
        channel.send(self.target)
    }
}

impl WriteChannel {
    fn send(&mut self, target: &TargetCluster) -> io::Result<()> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            absent => absent.insert(target.connect()?),
        };
        connection.send(&[b"SELECT", self.in_flight.database.to_string().as_bytes()]);
        connection.send_encoded(&self.in_flight.bytes);
        if connection.flush().is_err() {
            self.connection = None;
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
    fn settle(&mut self, target: &TargetCluster) -> io::Result<()> {
        let timer = target.retry_timer();
        while !self.in_flight.requests.is_empty() {
            if let Some(RespValue::Error(text)) = self.receive() {
                return Err(io::Error::other(format!("SELECT: {}", printable(&text))));
            }
            let mut again = WriteBatch { database: self.in_flight.database, ..Default::default() };
            let (mut start, mut reason) = (0, String::new());
            for nth in 0..self.in_flight.requests.len() {
                let (reply, (end, kind)) = (self.receive(), self.in_flight.requests[nth]);
                let request = &self.in_flight.bytes[mem::replace(&mut start, end)..end];
                let has_found_key = match &reply {
                    Some(RespValue::Error(text)) => text.starts_with(b"BUSYKEY "),
                    reply => *reply == Some(RespValue::Null),
                };
                if let Some(type_name) = kind.creates.filter(|_| has_found_key) {
                    *self.existing.entry(type_name).or_default() += 1;
                    continue;
                }
                let error = match &reply {
                    None => b"UNCERTAIN the connection was lost".as_slice(),
                    Some(RespValue::Error(text)) => text,
                    Some(_) => continue,
                };
                reason = format!("{}: {}", key_of(again.database, request), printable(error));
                if is_uncertain(error) && !kind.is_repeatable {
                    return Err(diverged(reason));
                }
                if !is_uncertain(error) && !is_temporary(error) {
                    return Err(io::Error::other(reason));
                }
                again.bytes.extend_from_slice(request);
                again.requests.push((again.bytes.len(), kind));
            }
            self.in_flight.bytes.clear();
            self.in_flight.requests.clear();
            if !again.requests.is_empty() {
                timer.wait(io::Error::other(reason))?;
                self.in_flight = again;
                self.send(target)?;
            }
        }
        Ok(())
    }
}

/// Describes the key of an encoded request.
fn key_of(database: u64, request: &[u8]) -> String {
    let mut lines = request.splitn(5, |&byte| byte == b'\n').skip(3);
    let size = lines.next().and_then(|line| super::parse_number(line[1..].trim_ascii_end()));
    let key = size.and_then(|size: usize| lines.next()?.get(..size));
    describe_key(database, key.unwrap_or_default())
}
