//! Writes whole keys into a cluster: a string by SET, a collection by RESTORE, and a large
//! collection by a RESTORE of its first piece and ordinary commands for the rest.
//!
//! Invariant: once something unsupported is found that may not be skipped, nothing more is written.
//! Reading goes on, so that the error can name it all.

use std::io::{self, BufRead};

use smallvec::SmallVec;

use crate::base::limits::{COLLECTION_SIZE_MAX, VALUE_SIZE_MAX};
use crate::base::size::format_bytes;
use crate::command::key::dump::rdb_as_native_payload;
use crate::rdb::decode::{PartSink, ValueOutcome};
use crate::rdb::encode::clamp_field_deadlines;
use crate::rdb::file::{KeyHeader, RdbReader, RdbRecord};
use crate::rdb::value::{EntryId, RdbValue, StreamMetadata, ValuePart};
use crate::rdb::{Dialect, payload};
use crate::resp::value::RespValue;

use super::backup::marker::RestoreMarker;
use super::bulk_writer::{BulkWriter, WriteKind};
use super::connection::{Requester, is_temporary, is_uncertain, successful};
use super::deadline::{HeldDeadlines, hold};
use super::key_scan::DumpedKey;
use super::report::TransferReport;
use super::source::SlotRanges;
use super::target::{TargetCluster, diverged, key_misfit};
use super::{about, describe_key, now_ms, parse_number, printable};
use crate::net::resp_connection::{RespConnection, put_request};

/// The size at which a piece of a collection is sent.
const PIECE_SIZE: usize = 1 << 20;

/// The same for the first piece of a stream. Only RESTORE keeps every detail of its groups.
const FIRST_STREAM_PIECE_SIZE: usize = 32 << 20;

/// What an RDB file says beyond its keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotInfo {
    /// The database that the replication stream behind it has selected.
    pub(super) stream_database: u64,
    pub(super) size: u64,
}

pub(super) struct KeyLoader<'a> {
    /// The cluster whose limits apply.
    target: Option<&'a TargetCluster>,
    /// `None` in a dry run.
    writer: Option<BulkWriter<'a>>,
    pub(super) report: &'a mut TransferReport,
    /// Set if commands will be replayed on top of the keys.
    held: Option<&'a mut HeldDeadlines>,
    /// The slots of the primary that the keys come from.
    pub(super) slots: SlotRanges,
    /// Set if existing keys stay as they are.
    pub(super) keeps_existing: Option<&'a RestoreMarker<'a>>,
    now_ms: u64,
}

/// The part of a value that has been read, but not sent.
#[derive(Default)]
struct ValueInProgress<'a> {
    piece: Option<RdbValue<'static>>,
    piece_size: usize,
    total_size: usize,
    /// The value's type, once a piece has been taken.
    type_name: Option<&'static str>,
    appender: Option<PieceAppender<'a>>,
    /// Whether the key exists, and stays as it is.
    is_kept: bool,
}

impl<'a> KeyLoader<'a> {
    pub(super) fn new(target: &'a TargetCluster, report: &'a mut TransferReport) -> KeyLoader<'a> {
        KeyLoader { writer: Some(BulkWriter::new(target)), ..KeyLoader::dry(Some(target), report) }
    }

    /// A loader that writes nothing.
    pub(super) fn dry(
        target: Option<&'a TargetCluster>,
        report: &'a mut TransferReport,
    ) -> KeyLoader<'a> {
        KeyLoader {
            target,
            writer: None,
            report,
            held: None,
            slots: SlotRanges::all(),
            keeps_existing: None,
            now_ms: now_ms(),
        }
    }

    /// Makes it [hold](super::deadline) the deadlines, and keep the keys that have expired.
    pub(super) fn holding(self, held: &'a mut HeldDeadlines) -> KeyLoader<'a> {
        KeyLoader { held: Some(held), ..self }
    }

    /// The cluster, unless nothing may be written.
    fn writable_target(&self) -> Option<&'a TargetCluster> {
        self.target.filter(|_| self.writer.is_some() && !self.report.must_stop())
    }

    /// Loads an RDB file, and leaves `reader` behind it.
    pub(super) fn load_rdb(&mut self, reader: impl BufRead) -> io::Result<SnapshotInfo> {
        let (mut reader, mut stream_database) = (RdbReader::open(reader)?, 0);
        while let Some(record) = reader.next_record()? {
            match record {
                RdbRecord::Key(key) => self.load_key(key, |sink| reader.read_value(sink))?,
                RdbRecord::Library(text) => self.load_library(&text)?,
                RdbRecord::Aux(name, value) if name == b"repl-stream-db" => {
                    stream_database = parse_number(&value).unwrap_or(0);
                }
                RdbRecord::Aux(..) => {}
                RdbRecord::ModuleData(what) => {
                    self.report.add_unsupported(format!("data of a module: {what}"));
                }
            }
        }
        Ok(SnapshotInfo { stream_database, size: reader.offset() })
    }

    /// Loads a key from its DUMP payload.
    pub(super) fn load_dumped(
        &mut self,
        database: u64,
        name: &[u8],
        dumped: &DumpedKey,
    ) -> io::Result<()> {
        let key = KeyHeader { database, name: name.to_vec(), expire_at: dumped.expire_at };
        let payload = dumped.rdb_payload();
        let body = payload::checked_body(&payload).ok_or_else(|| {
            io::Error::other(format!("{}: DUMP has a wrong checksum", describe_key(database, name)))
        })?;
        self.load_key(key, |sink| payload::read_parts(body, sink))
    }

    pub(super) fn load_library(&mut self, text: &[u8]) -> io::Result<()> {
        if let Some(target) = self.writable_target() {
            let reply = target.ask_until_answered(0, &[b"FUNCTION", b"LOAD", b"REPLACE", text])?;
            if let Err(why) = successful(reply) {
                let name = printable(text.split(|&byte| byte == b'\n').next().unwrap_or_default());
                self.report.add_unsupported(format!("function library \"{name}\": {why}"));
                return Ok(());
            }
        }
        self.report.libraries += 1;
        Ok(())
    }

    pub(super) fn delete(&mut self, database: u64, name: &[u8]) -> io::Result<()> {
        self.write(database, &[b"UNLINK", name], WriteKind::REPEATABLE)
    }

    /// Waits until everything so far is written.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        writer.drain()?;
        writer.take_existing().for_each(|(name, count)| self.report.uncount_existing(name, count));
        Ok(())
    }

    /// The same, but fails if something unsupported may not be skipped.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.drain()?;
        self.report.check_supported()
    }

    fn write(&mut self, database: u64, args: &[&[u8]], mut kind: WriteKind) -> io::Result<()> {
        // A first attempt that surfaces late would undo the commands that are replayed meanwhile.
        kind.is_repeatable &= self.held.is_none();
        match self.writer.as_mut().filter(|_| !self.report.must_stop()) {
            Some(writer) => writer.write(database, args, kind),
            None => Ok(()),
        }
    }

    fn add_unsupported(&mut self, key: &KeyHeader, why: &str) {
        self.report.add_unsupported(format!("{}: {why}", describe_key(key.database, &key.name)));
    }

    /// Loads a key whose value `read` passes on in parts.
    pub(super) fn load_key(
        &mut self,
        mut key: KeyHeader,
        read: impl FnOnce(PartSink<'_>) -> io::Result<ValueOutcome>,
    ) -> io::Result<()> {
        if let Some(held) = &mut self.held {
            held.has_keys |= key.expire_at.is_some();
            key.expire_at = key.expire_at.map(hold);
        } else if key.expire_at.is_some_and(|at| at <= self.now_ms) {
            self.report.expired += 1;
            return Ok(());
        }
        if let Some(why) = key_misfit(self.target, key.database, &key.name) {
            self.add_unsupported(&key, &why);
            return Ok(());
        }
        // It must not replace the key that clients see at the slot's owner.
        if !self.slots.has_key(&key.name) {
            self.add_unsupported(&key, "a migration has left it at a primary without its slot");
            return Ok(());
        }
        let mut value = ValueInProgress::default();
        let outcome = read(&mut |part| self.add_part(&key, &mut value, part))?;
        if let ValueOutcome::Unsupported(what) = outcome {
            self.add_unsupported(&key, &what);
            return Ok(());
        }
        if value.is_kept {
            self.report.existing += 1;
            return Ok(());
        }
        let size_max = match &value.piece {
            Some(RdbValue::String(string)) if string.len() > VALUE_SIZE_MAX => Some(VALUE_SIZE_MAX),
            _ => (value.total_size > COLLECTION_SIZE_MAX).then_some(COLLECTION_SIZE_MAX),
        };
        if let Some(size_max) = size_max {
            let removed = self.delete(key.database, &key.name);
            self.add_unsupported(&key, &format!("larger than {}", format_bytes(size_max as u64)));
            return removed;
        }
        let type_name = value.type_name.or(value.piece.as_ref().map(RdbValue::type_name));
        match (value.appender, value.piece) {
            (Some(appender), last) => {
                appender.finish(last, key.expire_at, self.report)?;
                self.keeps_existing.map_or(Ok(()), RestoreMarker::release)?;
            }
            (None, Some(whole)) => {
                self.write_whole(&key, whole, key.expire_at, self.keeps_existing.is_none())?;
            }
            // Old releases of Redis could save an empty collection.
            (None, None) => {}
        }
        type_name.into_iter().for_each(|name| self.report.count_key(name));
        Ok(())
    }

    fn add_part(
        &mut self,
        key: &KeyHeader,
        value: &mut ValueInProgress<'a>,
        mut part: ValuePart,
    ) -> io::Result<()> {
        if let (ValuePart::Field(field), Some(held)) = (&mut part, &mut self.held) {
            held.has_fields |= field.expire_at.is_some();
            field.expire_at = field.expire_at.map(hold);
        }
        let piece_size_max = match part {
            ValuePart::StreamEnd(_) => usize::MAX,
            ValuePart::StreamEntry(_) if value.type_name.is_none() => FIRST_STREAM_PIECE_SIZE,
            _ => PIECE_SIZE,
        };
        if let Some(piece) = value.piece.take_if(|_| value.piece_size >= piece_size_max) {
            (value.type_name, value.piece_size) = (Some(piece.type_name()), 0);
            self.send_piece(key, value, piece)?;
            self.report.show_progress();
        }
        let size = part.size();
        (value.piece_size, value.total_size) = (value.piece_size + size, value.total_size + size);
        RdbValue::append(&mut value.piece, part);
        Ok(())
    }

    fn send_piece(
        &mut self,
        key: &KeyHeader,
        value: &mut ValueInProgress<'a>,
        piece: RdbValue<'_>,
    ) -> io::Result<()> {
        match (&mut value.appender, self.writable_target()) {
            _ if value.total_size > COLLECTION_SIZE_MAX || value.is_kept => Ok(()),
            (Some(appender), _) => appender.append(piece),
            (None, Some(target)) => {
                if self.keeps_existing.map(|it| it.claim(key)).transpose()? == Some(false) {
                    value.is_kept = true;
                    return Ok(());
                }
                self.write_whole(key, piece, None, true)?;
                self.drain()?;
                value.appender = Some(PieceAppender::new(target, key)?);
                Ok(())
            }
            (None, None) => Ok(()),
        }
    }

    fn write_whole(
        &mut self,
        key: &KeyHeader,
        value: RdbValue<'_>,
        expire_at: Option<u64>,
        replaces: bool,
    ) -> io::Result<()> {
        let mut digits = itoa::Buffer::new();
        let (name, at) = (&key.name[..], digits.format(expire_at.unwrap_or(0)).as_bytes());
        // Two coordinators that each create a list or a stream keep both sets of elements.
        let is_repeatable = !matches!(value, RdbValue::List(_) | RdbValue::Stream(..));
        let kind = WriteKind { is_repeatable, creates: (!replaces).then(|| value.type_name()) };
        let payload = match value {
            RdbValue::String(text) => {
                let mut args = SmallVec::<[&[u8]; 6]>::from_slice(&[b"SET", name, &text]);
                args.extend(expire_at.into_iter().flat_map(|_| [&b"PXAT"[..], at]));
                args.extend((!replaces).then_some(&b"NX"[..]));
                return self.write(key.database, &args, kind);
            }
            _ if self.writable_target().is_none() => return Ok(()),
            // RDB cannot hold the entries to which concurrent writers gave the same id.
            RdbValue::Stream(ref all, _) if all.windows(2).any(|pair| pair[0].id == pair[1].id) => {
                rdb_as_native_payload(value).unwrap_or_default()
            }
            _ => payload::encode(&value, Dialect::Redis),
        };
        let args: [&[u8]; 6] = [b"RESTORE", name, at, &payload, b"ABSTTL", b"REPLACE"];
        self.write(key.database, &args[..5 + usize::from(replaces)], kind)
    }
}

/// Adds the later pieces of a collection, each in a transaction, so that a rejected one can be
/// sent again without changing the order.
struct PieceAppender<'a> {
    target: &'a TargetCluster,
    connection: RespConnection,
    key: KeyHeader,
    requests: Vec<u8>,
    count: usize,
    /// Whether an XCLAIM found no entry.
    has_lost_delivery: bool,
}

fn id_text((ms, seq): EntryId) -> Vec<u8> {
    format!("{ms}-{seq}").into_bytes()
}

fn digits(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

impl<'a> PieceAppender<'a> {
    fn new(target: &'a TargetCluster, key: &KeyHeader) -> io::Result<PieceAppender<'a>> {
        let mut connection = target.connect()?;
        connection.select(key.database)?;
        let (key, requests) = (key.clone(), Vec::new());
        Ok(PieceAppender { target, connection, key, requests, count: 0, has_lost_delivery: false })
    }

    /// Queues `command`, the key, and `args`.
    fn push<'b>(
        &mut self,
        command: &'static str,
        args: impl IntoIterator<Item = &'b [u8]>,
    ) -> io::Result<()> {
        let mut request: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        request.push(&self.key.name);
        args.into_iter().for_each(|arg| request.push(arg));
        put_request(&mut self.requests, &request);
        self.count += 1;
        if self.requests.len() >= PIECE_SIZE { self.commit() } else { Ok(()) }
    }

    fn append(&mut self, mut piece: RdbValue<'_>) -> io::Result<()> {
        clamp_field_deadlines(&mut piece);
        match &piece {
            RdbValue::String(_) => unreachable!("a string has one part"),
            RdbValue::List(all) => self.push("RPUSH", all.iter().map(|one| &one[..])),
            RdbValue::Set(all) => self.push("SADD", all.iter().map(|one| &one[..])),
            RdbValue::Zset(all) => {
                let scores: Vec<String> =
                    all.iter().map(|(_, score)| format!("{score:e}")).collect();
                let pairs = scores.iter().zip(all);
                self.push("ZADD", pairs.flat_map(|(score, (member, _))| [score.as_bytes(), member]))
            }
            RdbValue::Hash(all) => {
                self.push("HSET", all.iter().flat_map(|one| [&one.name[..], &one.value]))?;
                for field in all {
                    if let Some(at) = field.expire_at {
                        self.push("HPEXPIREAT", [&digits(at)[..], b"FIELDS", b"1", &field.name])?;
                    }
                }
                Ok(())
            }
            RdbValue::Stream(entries, _) => entries.iter().try_for_each(|entry| {
                let id = id_text(entry.id);
                self.push("XADD", [&id].into_iter().chain(&entry.fields).map(Vec::as_slice))
            }),
        }
    }

    fn append_metadata(&mut self, metadata: &StreamMetadata) -> io::Result<()> {
        let (last, deleted) = (id_text(metadata.last_id), id_text(metadata.max_deleted_id));
        let added = digits(metadata.entries_added);
        self.push("XSETID", [&last[..], b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted])?;
        for group in &metadata.groups {
            let (name, read) = (&group.name[..], group.entries_read.map_or(b"-1".into(), digits));
            self.push("XGROUP CREATE", [name, &id_text(group.last_id), b"ENTRIESREAD", &read])?;
            for consumer in &group.consumers {
                self.push("XGROUP CREATECONSUMER", [name, &consumer.name])?;
            }
            for delivery in &group.pending {
                let (id, at) = (id_text(delivery.id), digits(delivery.delivered_at));
                let (owner, count) = (group.owner_of(delivery), digits(delivery.count));
                let options: [&[u8]; 6] =
                    [b"TIME", &at, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
                self.push("XCLAIM", [name, owner, b"0", &id].into_iter().chain(options))?;
            }
        }
        Ok(())
    }

    fn finish(
        mut self,
        last: Option<RdbValue<'_>>,
        expire_at: Option<u64>,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        match last {
            Some(RdbValue::Stream(entries, metadata)) => {
                self.append(RdbValue::Stream(entries, StreamMetadata::default()))?;
                self.append_metadata(&metadata)?;
            }
            Some(piece) => self.append(piece)?,
            None => {}
        }
        if let Some(at) = expire_at {
            self.push("PEXPIREAT", [&digits(at)[..]])?;
        }
        self.commit()?;
        if self.has_lost_delivery {
            let key = describe_key(self.key.database, &self.key.name);
            report.remark(format!("{key}: pending deliveries of deleted entries were dropped"));
        }
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        let (timer, key) =
            (self.target.retry_timer(), describe_key(self.key.database, &self.key.name));
        let replies = loop {
            self.connection.send_transaction(&self.requests);
            let error = match self.connection.receive_transaction(self.count) {
                Ok(Ok(replies)) => break replies,
                Ok(Err(rejection)) => rejection.text,
                Err(why) => return Err(diverged(format!("{key}: {why}"))),
            };
            let text = format!("{key}: {}", printable(&error));
            match error {
                _ if is_temporary(&error) => timer.wait(io::Error::other(text))?,
                _ if is_uncertain(&error) => return Err(diverged(text)),
                _ => return Err(io::Error::other(text)),
            }
        };
        self.requests.clear();
        self.count = 0;
        self.has_lost_delivery |= replies.contains(&RespValue::Array(Vec::new()));
        replies
            .into_iter()
            .try_for_each(|one| successful(one).map(drop))
            .map_err(|why| about(key, why))
    }
}
