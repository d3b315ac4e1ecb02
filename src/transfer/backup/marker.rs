//! A restore's field in [the hash of unfinished restores](kvorum_base::restore_marker). By it a
//! restore recognizes what an interrupted attempt has left.
//!
//! The field is written as keys are, so a late copy cannot bring it back.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::connection::successful;
use crate::key_write::{KeyWrite, SerialWriter, WriteMode};
use crate::target::TargetCluster;
use crate::{about, describe_key};
use kvorum_base::restore_marker::{
    FOLLOW_COMMAND, IMPORT_COMMAND, RESTORE_MARKER, finishing_command, incomplete_key,
};
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::value::{HashField, RdbValue};
use kvorum_resp::value::RespValue;
use kvorum_runtime::thread::sleep;
use kvorum_runtime::time::Instant;

const NAME: &[u8] = RESTORE_MARKER.as_bytes();

/// How often a missing field is looked for, since a new coordinator may not have received it yet.
const LOOKUPS: usize = 20;
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

/// How long a restore may write on after a flush has removed its field.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct RestoreMarker<'a> {
    target: &'a TargetCluster,
    field: String,
    /// The command that finishes the restore.
    command: String,
    /// Tells this run from another that has set the same field.
    run: u32,
    checked_at: Cell<Instant>,
    /// Whether this attempt does less than that command, so that the field must stay.
    pub(super) is_kept: bool,
    /// The databases in which this attempt has set the field.
    databases: RefCell<BTreeSet<u64>>,
    /// What an earlier attempt has left in the field, by database.
    earlier: BTreeMap<u64, Vec<u8>>,
}

/// Whether `key` is the hash itself.
pub(crate) fn is_restore_marker(key: &KeyHeader) -> bool {
    key.name == NAME
}

/// The database and the name of each key that an import has left incomplete.
pub(crate) fn incomplete_imports(target: &TargetCluster) -> Vec<(u64, Vec<u8>)> {
    let all = target.ask_each_database(&[b"HVALS", NAME]).unwrap_or_default();
    let values =
        all.iter().filter_map(RespValue::as_items).flatten().filter_map(RespValue::as_bytes);
    let keys =
        values.filter(|it| it.starts_with(IMPORT_COMMAND.as_bytes())).filter_map(incomplete_key);
    keys.map(|(database, name)| (database, name.to_vec())).collect()
}

impl<'a> RestoreMarker<'a> {
    fn new(target: &'a TargetCluster, id: u64, command: String) -> RestoreMarker<'a> {
        let (field, (databases, earlier)) = (format!("{id:016x}"), Default::default());
        let (run, checked_at) = (fastrand::u32(..), Instant::now().into());
        RestoreMarker {
            target,
            field,
            command,
            run,
            checked_at,
            is_kept: false,
            databases,
            earlier,
        }
    }

    /// Looks for the field of the restore `id`, which `command` finishes.
    pub(super) fn find(
        target: &'a TargetCluster,
        id: u64,
        command: &str,
    ) -> io::Result<RestoreMarker<'a>> {
        let mut marker = RestoreMarker::new(target, id, command.into());
        let replies = target.ask_each_database(&[b"HGET", NAME, marker.field.as_bytes()])?;
        for (database, reply) in (0..).zip(replies) {
            let value =
                successful(reply).map_err(|why| about(describe_key(database, NAME), why))?;
            marker.earlier.extend(value.as_bytes().map(|value| (database, value.to_vec())));
        }
        let overwrites = |command: &str| command.split(' ').any(|word| word == "--overwrite");
        let mut earlier = marker.earlier.values().map(|value| finishing_command(value));
        if let Some(stronger) = earlier.find(|it| overwrites(it) && !overwrites(command)) {
            (marker.command, marker.is_kept) = (stronger, true);
        }
        Ok(marker)
    }

    /// The field of an import that writes `key` in parts; `None` if the user may not read the hash.
    /// All imports of a key share it, so a later one clears it, and a concurrent one is noticed.
    pub(crate) fn of_import(
        target: &'a TargetCluster,
        key: &KeyHeader,
        is_following: bool,
    ) -> io::Result<Option<RestoreMarker<'a>>> {
        if let RespValue::Error(_) =
            target.ask_until_answered(key.database, &[b"HGET", NAME, b""])?
        {
            return Ok(None);
        }
        let command = if is_following { FOLLOW_COMMAND } else { IMPORT_COMMAND };
        Ok(Some(RestoreMarker::new(
            target,
            xxh3_64_with_seed(&key.name, key.database),
            command.into(),
        )))
    }

    pub(super) fn has_earlier_attempt(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// The values of the cluster's other unfinished restores.
    pub(super) fn others(&self) -> io::Result<Vec<Vec<u8>>> {
        let all = self.target.ask_each_database(&[b"HGETALL", NAME])?;
        let pairs =
            all.iter().filter_map(RespValue::as_items).flat_map(|it| it.as_chunks::<2>().0.iter());
        let others = pairs.filter(|pair| pair[0].as_bytes() != Some(self.field.as_bytes()));
        Ok(others.filter_map(|pair| pair[1].as_bytes().map(Vec::from)).collect())
    }

    /// The key that the earlier attempt may have left incomplete.
    pub(super) fn incomplete_key(&self) -> Option<(u64, &[u8])> {
        self.earlier.values().find_map(|value| incomplete_key(value))
    }

    fn first_line(&self) -> Vec<u8> {
        format!("{} # {:08x}", self.command, self.run).into_bytes()
    }

    fn call(&self, database: u64, command: &[u8]) -> io::Result<RespValue> {
        let args = [command, NAME, self.field.as_bytes()];
        successful(self.target.ask_until_answered(database, &args)?)
    }

    /// Fails if a field has gone since it was set, as by a flush that took keys with it. It is
    /// then written again, so that the same command can continue. Also fails if another run has set
    /// it.
    pub(crate) fn check_present(&self) -> io::Result<()> {
        self.databases.borrow().iter().try_for_each(|&database| self.check_present_in(database))
    }

    fn check_present_in(&self, database: u64) -> io::Result<()> {
        let mut value = RespValue::Null;
        for _ in 0..LOOKUPS {
            value = self.call(database, b"HGET")?;
            if value.as_bytes().is_some_and(|value| value.starts_with(&self.first_line())) {
                return Ok(());
            }
            sleep(LOOKUP_PAUSE);
        }
        if value.as_bytes().is_some() {
            return Err(io::Error::other("another run has begun to write the same keys"));
        }
        self.write(database, None)?;
        Err(io::Error::other(format!(
            "{} was removed meanwhile, as by a flush, so restored keys may be missing",
            describe_key(database, NAME)
        )))
    }

    /// Records that the restore is unfinished, and takes over the fields of an earlier attempt.
    pub(super) fn begin(&self) -> io::Result<()> {
        [&0].into_iter().chain(self.earlier.keys()).try_for_each(|&it| self.cover(it))
    }

    /// Records that the restore writes to `database`, or checks from time to time that this holds.
    pub(crate) fn cover(&self, database: u64) -> io::Result<()> {
        if !self.databases.borrow().contains(&database) {
            return self.set(database, None);
        }
        if self.checked_at.get().elapsed() >= CHECK_INTERVAL {
            self.check_present_in(database)?;
            self.checked_at.set(Instant::now());
        }
        Ok(())
    }

    /// Records which key of `database` is being written in several steps.
    pub(crate) fn set(&self, database: u64, incomplete: Option<&[u8]>) -> io::Result<()> {
        if !self.databases.borrow_mut().insert(database) {
            self.check_present_in(database)?;
        }
        self.write(database, incomplete)
    }

    fn write(&self, database: u64, incomplete: Option<&[u8]>) -> io::Result<()> {
        let (name, mut value) = (self.field.as_bytes(), self.first_line());
        if let Some(key) = incomplete {
            value.extend([format!("\n{database} ").as_bytes(), key].concat());
        }
        let field =
            HashField { name: name.into(), value: value.as_slice().into(), expire_at: None };
        let key = KeyHeader { database, name: NAME.to_vec(), expire_at: None };
        let write = KeyWrite::new(key, RdbValue::Hash(vec![field]), WriteMode::Append(0));
        let plain = || self.target.ask_until_answered(database, &[b"HSET", NAME, name, &value]);
        let written = match SerialWriter::new(self.target).write(&write) {
            Ok(false) => plain().and_then(successful).map(drop),
            written => written.map(drop),
        };
        written.map_err(|why| about(describe_key(database, NAME), why))
    }

    /// Records that the restore is finished.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.databases.take().into_iter().try_for_each(|database| self.remove_from(database))
    }

    /// Removes the field from one database, whichever attempt has set it.
    pub(crate) fn remove_from(&self, database: u64) -> io::Result<()> {
        let timer = self.target.retry_timer();
        // A coordinator that has not received the field yet removes nothing.
        while self.call(database, b"HDEL")? == RespValue::Integer(0) {
            timer.wait(io::Error::other(format!("{RESTORE_MARKER} cannot be removed")))?;
            self.write(database, None)?;
        }
        Ok(())
    }
}
