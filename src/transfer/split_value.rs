//! A key that takes several writes: a collection that is too large for one, or siblings.
//!
//! All parts are read before the first is written, so a damaged or truncated source changes nothing.
//! No part is sent twice. After a doubt the key starts over, and its first part
//! [removes all earlier ones](kvorum_command::kv::restore). That would also remove what clients have
//! written between them, so a writer that spares their writes stops instead.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use kvorum_command::key::dump::native_payload_as_rdb;
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::payload;
use kvorum_rdb::value::{HashField, RdbValue, ValuePart};
use kvorum_value::view::ValueKind;

use super::key_write::{KeyWrite, STRING, SerialWriter, WriteMode, WriteOutcome, payload_of};
use super::report::TransferReport;
use super::target::{TargetCluster, diverged};
use super::{describe_key, now_ms};

/// Parts beyond so many bytes wait in a temporary file.
const MEMORY_SIZE_MAX: usize = 64 << 20;

/// How often a key is begun.
const ATTEMPTS_MAX: usize = 4;

/// A field that expires within this time may be gone before the last part is written.
const SHORT_TTL_MS: u64 = 24 * 3_600_000;

const DOCUMENT: &str = ValueKind::Json.name();

enum PartBytes {
    Memory(Vec<u8>),
    File { offset: u64, size: usize },
}

struct StoredPart {
    type_name: &'static str,
    mode: WriteMode,
    bytes: PartBytes,
}

/// The parts of a key: any of one collection, and then any strings and documents.
#[derive(Default)]
pub(super) struct SplitValue {
    parts: Vec<StoredPart>,
    size: usize,
    file: Option<File>,
    elements: u64,
    strings: u64,
    documents: u64,
}

/// What the writing of a [`SplitValue`] leaves as it is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spared {
    Nothing,
    /// Keys that exist, in a cluster that should have no clients yet.
    ExistingKeys,
    /// Those, and what clients write between the parts.
    ClientWrites,
}

/// How the writing of a [`SplitValue`] has ended.
pub(super) enum SplitOutcome {
    Written,
    /// The key has expired meanwhile.
    Expired,
    /// A client has created it, and it is spared.
    Exists,
    /// It was evicted or changed during every attempt, or changed and is spared.
    Unstable,
    /// The cluster takes only its [visible value](SplitValue::visible), for this reason.
    NeedsOneWrite(String),
}

/// A file without a name, which only this user can read.
fn temporary_file() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("kvorum-value-{:016x}", fastrand::u64(..)));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

impl SplitValue {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub(super) fn has_siblings(&self) -> bool {
        self.strings + self.documents > 0
    }

    /// The bytes of all parts.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn push(&mut self, part: RdbValue<'_>) {
        let type_name = part.type_name();
        let count = match type_name {
            STRING => &mut self.strings,
            DOCUMENT => &mut self.documents,
            _ => &mut self.elements,
        };
        let mode =
            if self.parts.is_empty() { WriteMode::Replace } else { WriteMode::Append(*count) };
        let soon = now_ms() + SHORT_TTL_MS;
        let lasts = |field: &&HashField<'_>| field.expire_at.is_none_or(|at| at > soon);
        *count += match &part {
            RdbValue::String(_) | RdbValue::Document(_) => 1,
            RdbValue::List(all) | RdbValue::Set(all) => all.len(),
            RdbValue::Zset(all) => all.len(),
            RdbValue::Hash(all) => all.iter().filter(lasts).count(),
            RdbValue::Stream(all, _) => all.len(),
        } as u64;
        let bytes = self.store(payload_of(part));
        self.parts.push(StoredPart { type_name, mode, bytes });
    }

    /// Without a directory or room for the file, memory has to do.
    fn store(&mut self, payload: Vec<u8>) -> PartBytes {
        let (offset, size) = (self.size.saturating_sub(MEMORY_SIZE_MAX) as u64, payload.len());
        let is_beyond = self.size >= MEMORY_SIZE_MAX;
        self.size += size;
        if is_beyond && self.file.is_none() {
            self.file = temporary_file().ok();
        }
        match self.file.as_ref().map(|file| file.write_all_at(&payload, offset)) {
            Some(Ok(())) => PartBytes::File { offset, size },
            _ => PartBytes::Memory(payload),
        }
    }

    fn load(&self, part: &StoredPart) -> io::Result<Vec<u8>> {
        match part.bytes {
            PartBytes::Memory(ref payload) => Ok(payload.clone()),
            PartBytes::File { offset, size } => {
                let (file, mut payload) =
                    (self.file.as_ref().expect("it has a part"), vec![0; size]);
                file.read_exact_at(&mut payload, offset).map(|()| payload)
            }
        }
    }

    /// The value that clients see: the last string or document, or else the whole collection.
    pub(super) fn visible(&self) -> io::Result<RdbValue<'static>> {
        if let Some(last) = self.parts.last().filter(|last| last.type_name == STRING) {
            return Ok(RdbValue::String(self.load(last)?.into()));
        }
        let mut whole = None;
        let first = self.parts.iter().rposition(|part| part.type_name == DOCUMENT).unwrap_or(0);
        for part in &self.parts[first..] {
            let payload = self.load(part)?;
            if let Some(RdbValue::Stream(entries, metadata)) = native_payload_as_rdb(&payload) {
                let parts = entries.into_iter().map(ValuePart::StreamEntry);
                let parts = parts.chain([ValuePart::StreamEnd(metadata)]);
                parts.for_each(|one| RdbValue::append(&mut whole, one));
                continue;
            }
            let body = payload::checked_body(&payload).ok_or(io::ErrorKind::InvalidData)?;
            payload::read_parts(body, &mut |one| {
                RdbValue::append(&mut whole, one);
                Ok(())
            })?;
        }
        whole.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Whether an existing key looks like this one: it has the visible string, or the length.
    pub(super) fn resembles(&self, target: &TargetCluster, key: &KeyHeader) -> io::Result<bool> {
        use kvorum_resp::value::RespValue::{Bulk, Integer};
        let Some(last) = self.parts.last() else { return Ok(false) };
        let command: &[u8] = match last.type_name {
            STRING => b"GET",
            DOCUMENT => b"DUMP",
            "list" => b"LLEN",
            "set" => b"SCARD",
            "zset" => b"ZCARD",
            "hash" => b"HLEN",
            _ => b"XLEN",
        };
        Ok(match target.ask_until_answered(key.database, &[command, &key.name])? {
            Bulk(string) => string == self.load(last)?,
            Integer(len) if last.type_name == "hash" => len as u64 >= self.elements,
            Integer(len) => len as u64 == self.elements,
            _ => false,
        })
    }

    /// Writes `key`. After an error it may be incomplete.
    pub(super) fn write(
        &self,
        target: &TargetCluster,
        key: &KeyHeader,
        spared: Spared,
        report: &mut TransferReport,
    ) -> io::Result<SplitOutcome> {
        let (mut writer, mut doubt) = (SerialWriter::new(target), None);
        let spares_existing = spared != Spared::Nothing;
        let needs_parts = self.parts.iter().skip(1).any(|part| part.type_name != STRING);
        'attempts: for attempt in 0..ATTEMPTS_MAX {
            writer.wait_out();
            if key.expire_at.is_some_and(|at| at <= target.clock.now_ms()) {
                return Ok(SplitOutcome::Expired);
            }
            if spared == Spared::ExistingKeys && doubt.is_some() {
                report.remark(format!(
                    "warning: {} is begun again after a failure, which undoes any writes to it",
                    describe_key(key.database, &key.name)
                ));
            }
            for part in &self.parts {
                if needs_parts && target.needs_plain_writes.get() {
                    return Ok(SplitOutcome::NeedsOneWrite("KV.RESTOREPART cannot be run".into()));
                }
                let StoredPart { type_name, mut mode, .. } = *part;
                let is_first = mode == WriteMode::Replace;
                match (spared, &doubt) {
                    _ if !is_first => {}
                    (Spared::Nothing, _) | (Spared::ExistingKeys, Some(_)) => {}
                    (Spared::ClientWrites, Some(_)) => mode = WriteMode::IfAbsentOrEqual,
                    (_, None) => mode = WriteMode::IfAbsent,
                }
                let write =
                    KeyWrite { key: key.clone(), type_name, payload: self.load(part)?, mode };
                let mut outcome = writer.attempt(&write)?;
                if matches!(outcome, WriteOutcome::NeedsPlain) && !needs_parts {
                    outcome = writer.attempt(&write)?;
                }
                doubt = match outcome {
                    WriteOutcome::Written => {
                        report.show_progress();
                        continue;
                    }
                    WriteOutcome::Declined if is_first && mode != WriteMode::Replace => {
                        return Ok(match attempt {
                            0 => SplitOutcome::Exists,
                            _ => SplitOutcome::Unstable,
                        });
                    }
                    WriteOutcome::Declined if spares_existing => None,
                    WriteOutcome::Declined => {
                        report.remark(format!(
                            "warning: {} has changed between its parts, and is replaced again",
                            describe_key(key.database, &key.name)
                        ));
                        None
                    }
                    WriteOutcome::NeedsPlain => {
                        return Ok(SplitOutcome::NeedsOneWrite(
                            "KV.RESTOREPART cannot be run".into(),
                        ));
                    }
                    WriteOutcome::Refused(why) if matches!(type_name, STRING | DOCUMENT) => {
                        return Ok(SplitOutcome::NeedsOneWrite(why));
                    }
                    WriteOutcome::Refused(why) => return Err(io::Error::other(why)),
                    WriteOutcome::Uncertain(why) if spared == Spared::ClientWrites && !is_first => {
                        return Err(io::Error::other(format!(
                            "{why}; it is not begun again, which would undo the writes of clients"
                        )));
                    }
                    WriteOutcome::Postponed(why) | WriteOutcome::Uncertain(why) => Some(why),
                };
                continue 'attempts;
            }
            return Ok(SplitOutcome::Written);
        }
        doubt.map_or(Ok(SplitOutcome::Unstable), |why| Err(diverged(why)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_beyond_the_memory_limit_wait_in_a_file() {
        let mut value = SplitValue::default();
        value.push(RdbValue::String(vec![0; MEMORY_SIZE_MAX + 5].into()));
        for text in [&b"second"[..], b"third"] {
            value.push(RdbValue::String(text.into()));
        }
        assert!(value.parts[1..].iter().all(|part| matches!(part.bytes, PartBytes::File { .. })));
        assert_eq!(value.load(&value.parts[1]).unwrap(), b"second");
        assert_eq!(value.visible().unwrap(), RdbValue::String(b"third".into()));
    }
}
