//! Writes whole keys into a cluster, each by [one request](super::key_write) if it fits one, and
//! otherwise [in parts](super::split_value).
//!
//! Invariants: nothing of a key is written before all of it is read. Once something unsupported is
//! found that may not be skipped, nothing more is written. Reading goes on, so that the error can
//! name it all.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::sync::PoisonError;

use kvorum_base::limits::{COLLECTION_SIZE_MAX, VALUE_SIZE_MAX};
use kvorum_base::restore_marker::{EXPORT_MARKER, RESTORE_MARKER};
use kvorum_base::size::format_bytes;
use kvorum_rdb::decode::{PartSink, ValueOutcome};
use kvorum_rdb::file::{KeyHeader, RdbReader, RdbRecord};
use kvorum_rdb::payload;
use kvorum_rdb::value::{RdbValue, ValuePart};
use kvorum_resp::value::RespValue;

use super::backup::marker::{RestoreMarker, is_restore_marker};
use super::bulk_writer::{BulkWriter, KeptKey};
use super::connection::{Requester, successful};
use super::deadline::{HeldDeadlines, hold};
use super::document_write::JsonModule;
use super::indexes::{copy_indexes, is_index_data};
use super::key_scan::DumpedKey;
use super::key_write::{KeyWrite, WriteMode, delete_key};
use super::report::TransferReport;
use super::source::SlotRanges;
use super::split_value::{Spared, SplitOutcome, SplitValue};
use super::target::{TargetCluster, diverged, key_misfit};
use super::{about, describe_key, now_ms, parse_number, printable};

/// The size at which a later part of a collection ends. A node adds it under a lock.
const PIECE_SIZE: usize = 1 << 20;

/// A larger value is not sent beside others, which bounds the memory of both sides.
const PIPELINED_SIZE_MAX: usize = 4 << 20;

/// The most differing keys that are named.
const DIFFERING_NAMED_MAX: usize = 10;

/// What an RDB file says beyond its keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotInfo {
    /// The database that the replication stream behind it has selected.
    pub(super) stream_database: u64,
    pub(super) size: u64,
    /// The JSON module that goes with the server that has written it, if that is known.
    pub(super) json_module: Option<JsonModule>,
    /// Whether it has data of a search module, which was skipped.
    pub(super) may_have_indexes: bool,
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
    /// What becomes of existing keys.
    pub(super) mode: WriteMode,
    /// Whether clients use the cluster meanwhile.
    pub(super) has_clients: bool,
    /// Where a restore records the key that is being written in parts.
    pub(super) marker: Option<&'a RestoreMarker<'a>>,
    /// Whether requests of an earlier run may still be on their way.
    pub(super) may_follow_run: bool,
    /// How many keys stay with another value, and the first of them.
    pub(super) differing: (u64, Vec<String>),
    /// The first key without a TTL in each database, where no marker would show a flush.
    first_keys: BTreeMap<u64, Vec<u8>>,
    now_ms: u64,
}

/// A value that is being read.
#[derive(Default)]
struct ValueInProgress {
    /// What precedes `piece`.
    parts: SplitValue,
    piece: Option<RdbValue<'static>>,
    piece_size: usize,
    total_size: usize,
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
            mode: WriteMode::Replace,
            has_clients: false,
            marker: None,
            may_follow_run: true,
            differing: Default::default(),
            first_keys: BTreeMap::new(),
            now_ms: target.map_or_else(now_ms, |target| target.clock.now_ms()),
        }
    }

    /// Makes it [hold](super::deadline) the deadlines, and keep the keys that have expired.
    pub(super) fn holding(mut self, held: &'a mut HeldDeadlines) -> KeyLoader<'a> {
        self.writer.iter_mut().for_each(|writer| writer.precedes_replay = true);
        KeyLoader { held: Some(held), ..self }
    }

    /// The cluster, unless nothing may be written.
    fn writable_target(&self) -> Option<&'a TargetCluster> {
        self.target.filter(|_| self.writer.is_some() && !self.report.must_stop())
    }

    /// Loads an RDB file, and leaves `reader` behind it.
    pub(super) fn load_rdb(&mut self, reader: impl BufRead) -> io::Result<SnapshotInfo> {
        let (mut reader, mut stream_database) = (RdbReader::open(reader)?, 0);
        let (mut json_module, mut may_have_indexes) = (None, false);
        while let Some(record) = reader.next_record()? {
            match record {
                RdbRecord::Key(key) => self.load_key(key, |sink| reader.read_value(sink))?,
                RdbRecord::Library(text) => self.load_library(&text)?,
                RdbRecord::Aux(name, value) if name == b"repl-stream-db" => {
                    stream_database = parse_number(&value).unwrap_or(0);
                }
                RdbRecord::Aux(name, _) if name == b"valkey-ver" => {
                    json_module = Some(JsonModule::ValkeyJson);
                }
                RdbRecord::Aux(name, _) if name == b"redis-ver" => {
                    json_module.get_or_insert(JsonModule::RedisJson);
                }
                RdbRecord::Aux(..) => {}
                RdbRecord::ModuleData(what) if is_index_data(&what) => may_have_indexes = true,
                RdbRecord::ModuleData(what) => {
                    self.report.add_unsupported(format!("data of a module: {what}"));
                }
            }
        }
        Ok(SnapshotInfo { stream_database, size: reader.offset(), json_module, may_have_indexes })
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

    /// Creates the search indexes that a running source has.
    pub(super) fn load_indexes(&mut self, source: &mut dyn Requester) -> io::Result<()> {
        copy_indexes(source, self.writable_target(), self.report)
    }

    pub(super) fn delete(&mut self, database: u64, name: &[u8]) -> io::Result<()> {
        match self.writer.as_mut().filter(|_| !self.report.must_stop()) {
            Some(writer) => writer.write(database, &[b"UNLINK", name]),
            None => Ok(()),
        }
    }

    /// Waits until everything so far is written.
    fn drain(&mut self) -> io::Result<()> {
        let drained = self.writer.as_mut().map_or(Ok(()), BulkWriter::drain);
        self.count_kept();
        drained
    }

    fn count_kept(&mut self) {
        let kept = Vec::from_iter(self.writer.iter_mut().flat_map(BulkWriter::take_kept));
        for KeptKey { write, differs } in kept {
            self.keep(&write.key, write.type_name, differs);
        }
    }

    /// Records that a counted key exists, and stays as it is.
    fn keep(&mut self, key: &KeyHeader, type_name: &'static str, differs: bool) {
        self.report.uncount_existing(type_name);
        let (count, names) = &mut self.differing;
        *count += u64::from(differs);
        if differs && names.len() < DIFFERING_NAMED_MAX {
            names.push(describe_key(key.database, &key.name));
        }
    }

    /// The same, but fails if something unsupported may not be skipped.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.drain()?;
        self.check_not_lost()?;
        self.warn_of_removed_keys()?;
        self.report.check_supported()
    }

    /// Fails if a failover has lost keys. Where clients may have deleted them, that is a warning.
    fn check_not_lost(&mut self) -> io::Result<()> {
        let Some(key) = self.writer.as_mut().and_then(|it| it.recent.lost.take()) else {
            return Ok(());
        };
        let text =
            format!("{key} was written and is gone after a failure, and so may other keys be");
        if self.held.is_some() {
            return Err(diverged(text));
        } else if !self.has_clients {
            return Err(io::Error::other(text));
        }
        self.report.remark(format!("warning: {text}"));
        Ok(())
    }

    /// Only a warning, since clients may delete keys during an import.
    fn warn_of_removed_keys(&mut self) -> io::Result<()> {
        let Some(target) = self.writable_target() else { return Ok(()) };
        for (database, name) in std::mem::take(&mut self.first_keys) {
            if target.ask_until_answered(database, &[b"EXISTS", &name])? == RespValue::Integer(0) {
                self.report.remark(format!(
                    "warning: {} was imported and is gone, as after a flush or an eviction, so other \
                     keys may be missing too",
                    describe_key(database, &name)
                ));
            }
        }
        Ok(())
    }

    fn add_unsupported(&mut self, key: &KeyHeader, why: &str) {
        self.report.add_unsupported(format!("{}: {why}", describe_key(key.database, &key.name)));
    }

    /// Loads a key whose value `read` passes on in parts. Strings that follow a value are siblings.
    pub(super) fn load_key(
        &mut self,
        mut key: KeyHeader,
        read: impl FnOnce(PartSink<'_>) -> io::Result<ValueOutcome>,
    ) -> io::Result<()> {
        // It describes the cluster that the data comes from.
        if is_restore_marker(&key) {
            self.report
                .remark("warning: the source had an unfinished restore, so keys may be missing");
            return Ok(());
        }
        if key.database == 0 && key.name == EXPORT_MARKER.as_bytes() {
            return Ok(());
        }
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
        let (mut value, mut has_expired_fields) = (ValueInProgress::default(), false);
        let expired_ms = self.held.is_none().then_some(self.now_ms);
        let outcome = read(&mut |part| {
            match &part {
                ValuePart::Field(field)
                    if field.expire_at.is_some_and(|at| Some(at) <= expired_ms) =>
                {
                    has_expired_fields = true;
                }
                _ => self.add_part(&mut value, part),
            }
            Ok(())
        })?;
        match outcome {
            ValueOutcome::Read => {}
            ValueOutcome::Rounded => self.report.add_rounded(key.database, &key.name),
            ValueOutcome::Unsupported(what) => {
                self.add_unsupported(&key, &what);
                return Ok(());
            }
        }
        // Old releases of Redis could save an empty collection.
        let Some(last) = value.piece else {
            self.report.expired += u64::from(has_expired_fields);
            return Ok(());
        };
        let size_max = match &last {
            RdbValue::String(string) if string.len() > VALUE_SIZE_MAX => Some(VALUE_SIZE_MAX),
            _ => {
                (value.total_size > COLLECTION_SIZE_MAX.get()).then_some(COLLECTION_SIZE_MAX.get())
            }
        };
        if let Some(size_max) = size_max {
            self.add_unsupported(&key, &format!("larger than {}", format_bytes(size_max as u64)));
            return Ok(());
        }
        let type_name = last.type_name();
        if let Some(marker) = self.marker.filter(|_| self.writable_target().is_some()) {
            marker.cover(key.database)?;
        }
        match self.writable_target() {
            None => {
                self.report.count_key(type_name);
                Ok(())
            }
            Some(target) if value.parts.is_empty() => self.write_in_one(target, key, last),
            Some(target) => {
                value.parts.push(last);
                let can_join =
                    value.total_size <= target.replacement_size_max && !value.parts.has_siblings();
                self.write_split(target, &key, &value.parts, type_name, can_join)
            }
        }
    }

    fn add_part(&mut self, value: &mut ValueInProgress, mut part: ValuePart) {
        if let (ValuePart::Field(field), Some(held)) = (&mut part, &mut self.held) {
            held.has_fields |= field.expire_at.is_some();
            field.expire_at = field.expire_at.map(hold);
        }
        let target =
            self.writable_target().filter(|_| value.total_size <= COLLECTION_SIZE_MAX.get());
        let piece_size_max = match (&part, target) {
            (ValuePart::StreamEnd(_), _) => usize::MAX,
            (ValuePart::String(_) | ValuePart::Document(_), _) => 0,
            (_, Some(target)) if value.parts.is_empty() => target.whole_size_max,
            (_, Some(target)) => target.whole_size_max.min(PIECE_SIZE),
            (_, None) => PIECE_SIZE,
        };
        if let Some(piece) = value.piece.take_if(|_| value.piece_size >= piece_size_max) {
            value.piece_size = 0;
            if target.is_some() {
                value.parts.push(piece);
            }
            self.report.show_progress();
        }
        let size = part.size();
        (value.piece_size, value.total_size) = (value.piece_size + size, value.total_size + size);
        RdbValue::append(&mut value.piece, part);
    }

    /// Counts a key, and queues its write.
    fn write_whole(&mut self, write: KeyWrite) -> io::Result<()> {
        let KeyHeader { database, name, expire_at } = &write.key;
        if self.marker.is_none() && self.held.is_none() && expire_at.is_none() {
            self.first_keys.entry(*database).or_insert_with(|| name.clone());
        }
        let is_pipelined = write.size() <= PIPELINED_SIZE_MAX;
        self.report.count_key(write.type_name);
        if let Some(writer) = &mut self.writer {
            writer.write_key(write)?;
        }
        self.count_kept();
        if is_pipelined { Ok(()) } else { self.drain() }
    }

    /// Writes a key whole, and clears the mark of an import that has left it incomplete.
    fn write_in_one(
        &mut self,
        target: &TargetCluster,
        key: KeyHeader,
        value: RdbValue<'_>,
    ) -> io::Result<()> {
        let is_key =
            |(database, name): &(u64, Vec<u8>)| *database == key.database && *name == key.name;
        if self.mode != WriteMode::Replace || !target.incomplete_before.iter().any(is_key) {
            return self.write_whole(KeyWrite::new(key, value, self.mode));
        }
        target.wait_out_earlier_run();
        let (marker, database) = (RestoreMarker::of_import(target, &key, false)?, key.database);
        self.write_whole(KeyWrite::new(key, value, self.mode))?;
        self.drain()?;
        marker.map_or(Ok(()), |marker| marker.remove_from(database))
    }

    /// `can_join`: whether the cluster also takes the parts as one write.
    fn write_split(
        &mut self,
        target: &TargetCluster,
        key: &KeyHeader,
        value: &SplitValue,
        type_name: &'static str,
        can_join: bool,
    ) -> io::Result<()> {
        self.drain()?;
        // Its first part, arriving late, would replace the whole key.
        if self.may_follow_run {
            target.wait_out_earlier_run();
        }
        let found = target.ask_until_answered(key.database, &[b"EXISTS", &key.name])?;
        let may_exist = found != RespValue::Integer(0);
        if self.mode != WriteMode::Replace && may_exist {
            successful(found)?;
            let differs =
                self.mode == WriteMode::IfAbsentOrEqual && !value.resembles(target, key)?;
            self.report.count_key(type_name);
            self.keep(key, type_name, differs);
            return Ok(());
        }
        if may_exist && can_join {
            return self.write_in_one(target, key.clone(), value.visible()?);
        }
        let of_import = match self.marker {
            Some(_) => None,
            None => RestoreMarker::of_import(target, key, self.held.is_some())?,
        };
        let name = describe_key(key.database, &key.name);
        if self.marker.is_none() && of_import.is_none() {
            self.report.notice(&format!(
                "warning: {name} is written in parts, and this user may not read {RESTORE_MARKER}, \
                 so `kvorum status` would not show a failure"
            ));
        }
        if may_exist && !value.has_siblings() {
            let limit = format_bytes(target.replacement_size_max as u64);
            self.report.notice(&format!(
                "warning: {name} is larger than the {limit} that one write can replace, so clients \
                 see a part of it until it is done, and a failure leaves that part"
            ));
            // No client uses the cluster before the cut-over.
            if self.held.is_none() && !(self.report.confirm)("Replace it in parts?") {
                self.add_unsupported(key, "too large for one write, and left as it was");
                return Ok(());
            }
        }
        let mut incomplete = target.parts_lock.lock().unwrap_or_else(PoisonError::into_inner);
        *incomplete = Some(name.clone());
        self.marker
            .or(of_import.as_ref())
            .map_or(Ok(()), |marker| marker.set(key.database, Some(&key.name)))?;
        self.write_parts(target, key, value, type_name)
            .and_then(|()| of_import.as_ref().map_or(Ok(()), RestoreMarker::check_present))
            .map_err(|why| about(format!("{name} may be incomplete"), why))?;
        *incomplete = None;
        of_import.map_or(Ok(()), |marker| marker.remove())?;
        self.marker.map_or(Ok(()), |marker| marker.set(key.database, None))
    }

    /// Writes `value`, or as much of it as the cluster takes.
    fn write_parts(
        &mut self,
        target: &TargetCluster,
        key: &KeyHeader,
        value: &SplitValue,
        type_name: &'static str,
    ) -> io::Result<()> {
        let spared = match self.mode {
            WriteMode::Replace => Spared::Nothing,
            _ if self.has_clients => Spared::ClientWrites,
            _ => Spared::ExistingKeys,
        };
        match value.write(target, key, spared, self.report)? {
            SplitOutcome::Written => self.report.count_key(type_name),
            SplitOutcome::Exists => {
                self.report.count_key(type_name);
                self.keep(key, type_name, self.mode == WriteMode::IfAbsentOrEqual);
            }
            SplitOutcome::Expired => self.report.expired += 1,
            SplitOutcome::Unstable => {
                let found = target.ask_until_answered(key.database, &[b"EXISTS", &key.name])?;
                if found != RespValue::Integer(0) {
                    return Err(io::Error::other(
                        "clients change it between its parts; stop them first",
                    ));
                }
                delete_key(target, key.database, &key.name)?;
                self.add_unsupported(
                    key,
                    "it is evicted or deleted whenever its parts are written",
                );
            }
            SplitOutcome::NeedsOneWrite(_)
                if !value.has_siblings() && value.size() > VALUE_SIZE_MAX =>
            {
                let why = "its size needs KV.RESTORE and KV.RESTOREPART: upgrade all nodes to \
                           0.3.0, and allow the user both";
                self.add_unsupported(key, why);
            }
            SplitOutcome::NeedsOneWrite(why) => {
                if value.has_siblings() {
                    let name = describe_key(key.database, &key.name);
                    self.report.remark(format!("{name}: older siblings were left out: {why}"));
                }
                self.write_whole(KeyWrite::new(key.clone(), value.visible()?, WriteMode::Replace))?;
                self.drain()?;
            }
        }
        Ok(())
    }
}
