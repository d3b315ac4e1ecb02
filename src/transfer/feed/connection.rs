//! The requests of a follower to its node, whose failures are [setbacks](Setback).

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;

use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::value::RdbValue;
use kvorum_resp::value::RespValue;
use kvorum_runtime::time::Instant;

use super::{FollowerKind, Setback, UNFINISHED_COPY};
use crate::backup::blocks::{BlockReader, BlockWriter};
use crate::backup::catalog::Catalog;
use crate::backup::create::{block_of, catalog_of, message_of, strings_of, unexpected};
use crate::backup::reader::BackupReader;
use crate::backup::records::end_record;
use crate::connection::{Requester, is_temporary, is_uncertain, map_field};
use crate::describe_key;
use crate::key_scan::libraries_of;

/// A key of a round from this size on is named when the round is slow.
const LARGE_KEY_SIZE: u64 = 1 << 20;

/// A base or a round that has begun.
pub struct RoundStart {
    /// Its time is the cluster's, just after the instants.
    pub(crate) catalog: Catalog,
    /// About how many keys follow.
    pub(crate) keys: u64,
    /// The ids of the cluster's histories, the oldest first.
    pub(crate) history: Vec<Vec<u8>>,
    /// The last loss of keys that each source has accepted, as `NODE@TIME`.
    pub(crate) losses: Vec<Vec<u8>>,
    /// It has every write that was acknowledged before this.
    pub(crate) asked_at: Instant,
}

impl RoundStart {
    /// The name of the cluster.
    pub fn cluster(&self) -> &[u8] {
        &self.catalog.cluster
    }

    /// Its time on the cluster's clock.
    pub fn time(&self) -> Duration {
        Duration::from_millis(self.catalog.time_ms)
    }
}

/// What a base or a round has held.
#[derive(Default, Debug)]
pub struct RoundSummary {
    pub(crate) written: u64,
    pub(crate) deleted: u64,
    /// The size and the description of its largest key, if that is large.
    pub(crate) largest: Option<(u64, String)>,
}

/// Receives a key with its visible value, or `None` if it is deleted.
pub(crate) type KeySink<'a> =
    &'a mut dyn FnMut(KeyHeader, Option<RdbValue<'static>>) -> io::Result<()>;

/// Receives a number of keys and their compressed block.
pub(crate) type BlockSink<'a> = &'a mut dyn FnMut(u64, &[u8]) -> io::Result<()>;

/// A connection that has a feed, or begins one.
pub struct FeedConnection {
    node: Box<dyn Requester>,
    kind: FollowerKind,
    run: u32,
    /// Whether the next block has been requested.
    is_reading: bool,
}

impl FeedConnection {
    /// `run` is the same for all connections of one tool.
    pub fn new(node: Box<dyn Requester>, kind: FollowerKind, run: u32) -> FeedConnection {
        FeedConnection { node, kind, run, is_reading: false }
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        self.node.receive().map_err(lost)
    }

    fn ask(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        if std::mem::take(&mut self.is_reading) {
            self.receive()?;
        }
        self.node.send(args);
        match self.receive()? {
            RespValue::Error(text) if is_temporary(&text) || is_uncertain(&text) => {
                let why = reason_of(&text);
                let is_everywhere = why.starts_with(UNFINISHED_COPY);
                Err(if is_everywhere { Setback::Retry(why) } else { Setback::Unavailable(why) }
                    .into())
            }
            reply => Ok(reply),
        }
    }

    /// Runs a step of a running feed.
    fn call(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        match self.ask(args)? {
            RespValue::Error(text) => Err(Setback::Break(reason_of(&text)).into()),
            reply => Ok(reply),
        }
    }

    /// Begins a feed, and its base.
    pub fn begin_base(&mut self) -> io::Result<RoundStart> {
        let (kind, run) = (self.kind.name().as_bytes(), self.run.to_string());
        self.begin(&mut |feed| match feed.ask(&[b"KV.BACKUP", b"FOLLOW", kind, run.as_bytes()])? {
            RespValue::Error(text) if text.starts_with(b"ERR unknown") => {
                Err(io::Error::other("the node runs a release that cannot be followed; upgrade it"))
            }
            RespValue::Error(text) if text.starts_with(b"NOPERM") => {
                Err(io::Error::other(message_of(&text)))
            }
            RespValue::Error(text) => Err(Setback::Break(reason_of(&text)).into()),
            reply => Ok(reply),
        })
    }

    /// Begins a round of the keys that have changed since the last one that was confirmed.
    pub fn begin_round(&mut self) -> io::Result<RoundStart> {
        self.begin(&mut |feed| feed.call(&[b"KV.BACKUP", b"ROUND"]))
    }

    fn begin(
        &mut self,
        start: &mut dyn FnMut(&mut FeedConnection) -> io::Result<RespValue>,
    ) -> io::Result<RoundStart> {
        // These come first, so that they too are from before the round's time.
        let users = match self.kind {
            FollowerKind::Backup => match self.ask(&[b"ACL", b"LIST"])? {
                RespValue::Error(text) => return Err(io::Error::other(message_of(&text))),
                reply => strings_of(&reply).ok_or_else(unexpected)?,
            },
            FollowerKind::Export => Vec::new(),
        };
        let libraries = libraries_of(self.ask(&[b"FUNCTION", b"DUMP"])?)?;
        let (asked_at, started) = (Instant::now(), start(self)?);
        let (catalog, keys) = catalog_of(&started, users, libraries).ok_or_else(unexpected)?;
        let history = map_field(&started, "history").and_then(strings_of).ok_or_else(unexpected)?;
        let losses = map_field(&started, "losses").and_then(strings_of).unwrap_or_default();
        Ok(RoundStart { catalog, keys, history, losses, asked_at })
    }

    /// The next number of keys and their block, or `None` after the last.
    pub(crate) fn next_block(&mut self) -> io::Result<Option<(u64, Bytes)>> {
        const NEXT: &[&[u8]] = &[b"KV.BACKUP", b"NEXT"];
        if !std::mem::take(&mut self.is_reading) {
            self.node.send(NEXT);
        }
        let block = match self.receive()? {
            RespValue::Error(text) => return Err(Setback::Break(reason_of(&text)).into()),
            reply => block_of(&reply)?,
        };
        if block.is_some() {
            // The node fetches it while this one is stored.
            self.node.send(NEXT);
            self.is_reading = true;
            self.node.flush_requests().map_err(lost)?;
        }
        Ok(block)
    }

    /// Reads a base or a round to its end. Values are only built for `keys`.
    pub(crate) fn read_keys(
        &mut self,
        blocks: BlockSink<'_>,
        mut keys: Option<KeySink<'_>>,
    ) -> io::Result<RoundSummary> {
        let framed = BlockWriter::of_endless(Vec::new(), 0, 0);
        let stream = BlockStream { feed: self, blocks, framed, read: 0, keys: Some(0) };
        let mut reader = BackupReader::of_changes(BlockReader::of_endless(stream, 0, 0));
        let mut summary = RoundSummary::default();
        while let Some((key, kinds)) = reader.next_key()? {
            let start = reader.input.content_read();
            let value = if keys.is_some() { reader.read_visible()? } else { None };
            reader.skip_values()?;
            let size = reader.input.content_read() - start;
            if size >= summary.largest.as_ref().map_or(LARGE_KEY_SIZE, |(size, _)| *size) {
                summary.largest = Some((size, describe_key(key.database, &key.name)));
            }
            *(if kinds.is_empty() { &mut summary.deleted } else { &mut summary.written }) += 1;
            keys.as_mut().map_or(Ok(()), |keys| keys(key, value))?;
        }
        Ok(summary)
    }

    /// Tells the node that the base or round is stored.
    pub fn confirm(&mut self) -> io::Result<()> {
        self.call(&[b"KV.BACKUP", b"DONE"]).map(drop)
    }

    /// Tells the cluster that the sink equals the confirmed round.
    pub(crate) fn announce(&mut self) -> io::Result<()> {
        self.call(&[b"KV.BACKUP", b"SYNCED"]).map(drop)
    }

    /// Those of these keys that the cluster lacks. If it gets one, a later round has it.
    pub(crate) fn recheck(&mut self, database: u64, names: &[Bytes]) -> io::Result<Vec<Bytes>> {
        let database = database.to_string();
        let mut args: Vec<&[u8]> = vec![b"KV.BACKUP", b"RECHECK", database.as_bytes()];
        args.extend(names.iter().map(|name| &name[..]));
        let missing = strings_of(&self.call(&args)?).ok_or_else(unexpected)?;
        Ok(missing.into_iter().map(Bytes::from).collect())
    }

    /// Tells the cluster that no more rounds are due.
    pub(crate) fn stop(&mut self) -> io::Result<()> {
        self.call(&[b"KV.BACKUP", b"STOP"]).map(drop)
    }
}

/// The blocks of a base or a round, framed and ended as in a file.
struct BlockStream<'f, 'b> {
    feed: &'f mut FeedConnection,
    blocks: BlockSink<'b>,
    framed: BlockWriter<Vec<u8>>,
    /// The bytes of `framed` that have been read.
    read: usize,
    /// The keys so far; `None` after the end.
    keys: Option<u64>,
}

impl Read for BlockStream<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(keys) = self.keys.filter(|_| self.read == self.framed.out.len()) {
            self.framed.out.clear();
            self.read = 0;
            let block = self.feed.next_block()?;
            self.keys = block.as_ref().map(|(count, _)| keys + count);
            match block {
                Some((count, block)) => {
                    (self.blocks)(count, &block)?;
                    self.framed.write_compressed(&block)?;
                }
                None => self.framed.write_content(&end_record(keys))?,
            }
        }
        let count = (&self.framed.out[self.read..]).read(out)?;
        self.read += count;
        Ok(count)
    }
}

fn lost(why: io::Error) -> io::Error {
    Setback::NodeLost(why.to_string()).into()
}

/// An error reply without its code, and without advice that only a single backup can follow.
fn reason_of(error: &[u8]) -> String {
    let line = message_of(error);
    let text = line.split_once(' ').map_or(&line[..], |(_, text)| text);
    text.split_once("; --allow-").map_or(text, |(reason, _)| reason).to_owned()
}
