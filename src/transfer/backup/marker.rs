//! A restore's field in [the hash of unfinished restores](crate::base::restore_marker). By it a
//! restore recognizes what an interrupted attempt has left.
//!
//! The field is written as keys are, so a late copy cannot bring it back.

use std::io;

use crate::base::restore_marker::{RESTORE_MARKER, finishing_command};
use crate::rdb::file::KeyHeader;
use crate::rdb::value::{HashField, RdbValue};
use crate::resp::value::RespValue;
use crate::transfer::key_write::{KeyWrite, SerialWriter, WriteMode};
use crate::transfer::target::TargetCluster;
use crate::transfer::{about, describe_key, parse_number};

const NAME: &[u8] = RESTORE_MARKER.as_bytes();

pub(in crate::transfer) struct RestoreMarker<'a> {
    target: &'a TargetCluster,
    field: String,
    command: &'a str,
    /// What an earlier attempt has left in the field.
    earlier: Option<Vec<u8>>,
}

/// Whether `key` is the hash itself.
pub(in crate::transfer) fn is_restore_marker(key: &KeyHeader) -> bool {
    key.database == 0 && key.name == NAME
}

impl<'a> RestoreMarker<'a> {
    /// Looks for the field of the restore `id`, which `command` finishes.
    pub(super) fn find(
        target: &'a TargetCluster,
        id: u64,
        command: &'a str,
    ) -> io::Result<RestoreMarker<'a>> {
        let field = format!("{id:016x}");
        let earlier = target.call_until_answered(&[b"HGET", NAME, field.as_bytes()]);
        let earlier = earlier.map_err(|why| about(describe_key(0, NAME), why))?;
        Ok(RestoreMarker { target, field, command, earlier: earlier.as_bytes().map(Vec::from) })
    }

    pub(super) fn has_earlier_attempt(&self) -> bool {
        self.earlier.is_some()
    }

    /// The command that finishes some restore of the cluster, if one is unfinished.
    pub(super) fn any_command(&self) -> io::Result<Option<String>> {
        let values = self.target.ask_until_answered(0, &[b"HVALS", NAME])?;
        Ok(values.as_items().and_then(|all| all.first()?.as_bytes()).map(finishing_command))
    }

    /// The key that the earlier attempt may have left incomplete.
    pub(super) fn incomplete_key(&self) -> Option<(u64, &[u8])> {
        let second_line = self.earlier.as_ref()?.splitn(2, |&byte| byte == b'\n').nth(1)?;
        let mut words = second_line.splitn(2, |&byte| byte == b' ');
        parse_number(words.next()?).zip(words.next())
    }

    /// Records that the restore is unfinished, and which key is being written in several steps.
    pub(in crate::transfer) fn set(&self, incomplete: Option<&KeyHeader>) -> io::Result<()> {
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
    pub(super) fn remove(&self) -> io::Result<()> {
        let timer = self.target.retry_timer();
        let remove = || self.target.call_until_answered(&[b"HDEL", NAME, self.field.as_bytes()]);
        // A coordinator that has not received the field yet removes nothing.
        while remove()? == RespValue::Integer(0) {
            timer.wait(io::Error::other(format!("{RESTORE_MARKER} cannot be removed")))?;
            self.set(None)?;
        }
        Ok(())
    }
}
