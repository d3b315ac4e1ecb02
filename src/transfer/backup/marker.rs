//! A restore's field in [the hash of unfinished restores](crate::base::restore_marker). By it a
//! restore recognizes what an interrupted attempt has left.
//!
//! The field is written as keys are, so a late copy cannot bring it back.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::base::restore_marker::{
    FOLLOW_COMMAND, IMPORT_COMMAND, RESTORE_MARKER, finishing_command, incomplete_key,
};
use crate::rdb::file::KeyHeader;
use crate::rdb::value::{HashField, RdbValue};
use crate::resp::value::RespValue;
use crate::runtime::thread::sleep;
use crate::transfer::key_write::{KeyWrite, SerialWriter, WriteMode};
use crate::transfer::target::TargetCluster;
use crate::transfer::{about, describe_key};

const NAME: &[u8] = RESTORE_MARKER.as_bytes();

/// How often a missing field is looked for, since a new coordinator may not have received it yet.
const LOOKUPS: usize = 20;
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

pub(in crate::transfer) struct RestoreMarker<'a> {
    target: &'a TargetCluster,
    field: String,
    /// The command that finishes the restore.
    command: String,
    /// Whether this attempt does less than that command, so that the field must stay.
    pub(super) is_kept: bool,
    is_set: Cell<bool>,
    /// What an earlier attempt has left in the field.
    earlier: Option<Vec<u8>>,
}

/// Whether `key` is the hash itself.
pub(in crate::transfer) fn is_restore_marker(key: &KeyHeader) -> bool {
    key.database == 0 && key.name == NAME
}

/// The database and the name of each key that an import has left incomplete.
pub(in crate::transfer) fn incomplete_imports(target: &TargetCluster) -> Vec<(u64, Vec<u8>)> {
    let all = target.ask_until_answered(0, &[b"HVALS", NAME]).unwrap_or(RespValue::Null);
    let values = all.as_items().unwrap_or_default().iter().filter_map(RespValue::as_bytes);
    let keys =
        values.filter(|it| it.starts_with(IMPORT_COMMAND.as_bytes())).filter_map(incomplete_key);
    keys.map(|(database, name)| (database, name.to_vec())).collect()
}

impl<'a> RestoreMarker<'a> {
    /// Looks for the field of the restore `id`, which `command` finishes.
    pub(super) fn find(
        target: &'a TargetCluster,
        id: u64,
        command: &str,
    ) -> io::Result<RestoreMarker<'a>> {
        let field = format!("{id:016x}");
        let earlier = target.call_until_answered(&[b"HGET", NAME, field.as_bytes()]);
        let earlier = earlier.map_err(|why| about(describe_key(0, NAME), why))?;
        let earlier = earlier.as_bytes().map(Vec::from);
        let overwrites = |command: &str| command.split(' ').any(|word| word == "--overwrite");
        let stronger = earlier.as_deref().map(finishing_command);
        let stronger = stronger.filter(|earlier| overwrites(earlier) && !overwrites(command));
        let (is_kept, command) = (stronger.is_some(), stronger.unwrap_or_else(|| command.into()));
        Ok(RestoreMarker { target, field, command, is_kept, is_set: false.into(), earlier })
    }

    /// The field of an import that writes `key` in parts; `None` if the user may not read the hash.
    /// All imports of a key share it, so a later one clears it, and a concurrent one is noticed.
    pub(in crate::transfer) fn of_import(
        target: &'a TargetCluster,
        key: &KeyHeader,
        is_following: bool,
    ) -> io::Result<Option<RestoreMarker<'a>>> {
        if let RespValue::Error(_) = target.ask_until_answered(0, &[b"HGET", NAME, b""])? {
            return Ok(None);
        }
        let command = if is_following { FOLLOW_COMMAND } else { IMPORT_COMMAND };
        let command = format!("{command} # {:08x}", fastrand::u32(..));
        RestoreMarker::find(target, xxh3_64_with_seed(&key.name, key.database), &command).map(Some)
    }

    pub(super) fn has_earlier_attempt(&self) -> bool {
        self.earlier.is_some()
    }

    /// The values of the cluster's other unfinished restores.
    pub(super) fn others(&self) -> io::Result<Vec<Vec<u8>>> {
        let all = self.target.ask_until_answered(0, &[b"HGETALL", NAME])?;
        let pairs = all.as_items().unwrap_or_default().chunks_exact(2);
        let others = pairs.filter(|pair| pair[0].as_bytes() != Some(self.field.as_bytes()));
        Ok(others.filter_map(|pair| pair[1].as_bytes().map(Vec::from)).collect())
    }

    /// The key that the earlier attempt may have left incomplete.
    pub(super) fn incomplete_key(&self) -> Option<(u64, &[u8])> {
        incomplete_key(self.earlier.as_ref()?)
    }

    /// Fails if the field has gone since it was set, as by a flush that took keys with it. It is
    /// then written again, so that the same command can continue. Also fails if another run has set
    /// it.
    pub(in crate::transfer) fn check_present(&self) -> io::Result<()> {
        let mut value = RespValue::Null;
        for _ in 0..LOOKUPS {
            value = self.target.call_until_answered(&[b"HGET", NAME, self.field.as_bytes()])?;
            if value.as_bytes().is_some_and(|value| value.starts_with(self.command.as_bytes())) {
                return Ok(());
            }
            sleep(LOOKUP_PAUSE);
        }
        if value.as_bytes().is_some() {
            return Err(io::Error::other("another run has begun to write the same keys"));
        }
        self.write(None)?;
        Err(io::Error::other(format!(
            "{RESTORE_MARKER} was removed meanwhile, as by FLUSHALL, so restored keys may be missing"
        )))
    }

    /// Records that the restore is unfinished, and which key is being written in several steps.
    pub(in crate::transfer) fn set(&self, incomplete: Option<&KeyHeader>) -> io::Result<()> {
        if self.is_set.replace(true) {
            self.check_present()?;
        }
        self.write(incomplete)
    }

    fn write(&self, incomplete: Option<&KeyHeader>) -> io::Result<()> {
        let (name, mut value) = (self.field.as_bytes(), self.command.as_bytes().to_vec());
        if let Some(key) = incomplete {
            value.extend([format!("\n{} ", key.database).as_bytes(), &key.name].concat());
        }
        let field =
            HashField { name: name.into(), value: value.as_slice().into(), expire_at: None };
        let key = KeyHeader { database: 0, name: NAME.to_vec(), expire_at: None };
        let write = KeyWrite::new(key, RdbValue::Hash(vec![field]), WriteMode::Append(0));
        let written = match SerialWriter::new(self.target).write(&write) {
            Ok(false) => self.target.call_until_answered(&[b"HSET", NAME, name, &value]).map(drop),
            written => written.map(drop),
        };
        written.map_err(|why| about(describe_key(0, NAME), why))
    }

    /// Records that the restore is finished.
    pub(in crate::transfer) fn remove(&self) -> io::Result<()> {
        let timer = self.target.retry_timer();
        let remove = || self.target.call_until_answered(&[b"HDEL", NAME, self.field.as_bytes()]);
        // A coordinator that has not received the field yet removes nothing.
        while remove()? == RespValue::Integer(0) {
            timer.wait(io::Error::other(format!("{RESTORE_MARKER} cannot be removed")))?;
            self.write(None)?;
        }
        self.is_set.set(false);
        Ok(())
    }
}
