//! The key by which a restore recognizes what an interrupted attempt has left.
//!
//! It exists from before the first write until after the last. Its value names the key that is being
//! written in several steps, if there is one.

use std::io;

use crate::rdb::file::KeyHeader;
use crate::resp::value::RespValue;
use crate::transfer::connection::successful;
use crate::transfer::target::TargetCluster;

pub(in crate::transfer) struct RestoreMarker<'a> {
    target: &'a TargetCluster,
    pub(super) name: Vec<u8>,
    /// What an earlier attempt has left in it.
    earlier: Option<Vec<u8>>,
}

fn value_of(key: &KeyHeader) -> Vec<u8> {
    [format!("{} ", key.database).as_bytes(), &key.name].concat()
}

impl<'a> RestoreMarker<'a> {
    /// Looks for the marker of this name.
    pub(super) fn find(target: &'a TargetCluster, name: String) -> io::Result<RestoreMarker<'a>> {
        let earlier = target.call_until_answered(&[b"GET", name.as_bytes()])?;
        Ok(RestoreMarker { target, name: name.into(), earlier: earlier.as_bytes().map(Vec::from) })
    }

    pub(super) fn has_earlier_attempt(&self) -> bool {
        self.earlier.is_some()
    }

    /// The key that the earlier attempt may have left incomplete.
    pub(super) fn incomplete_key(&self) -> Option<(u64, &[u8])> {
        let mut words = self.earlier.as_ref()?.splitn(2, |&byte| byte == b' ');
        crate::transfer::parse_number(words.next()?).zip(words.next())
    }

    fn set(&self, value: &[u8]) -> io::Result<()> {
        self.target.call_until_answered(&[b"SET", &self.name, value]).map(drop)
    }

    /// Records that `key` is being written, unless it exists. Returns whether it may be written.
    pub(in crate::transfer) fn claim(&self, key: &KeyHeader) -> io::Result<bool> {
        let exists = self.target.ask_until_answered(key.database, &[b"EXISTS", &key.name])?;
        let is_absent = successful(exists)? == RespValue::Integer(0);
        if is_absent { self.set(&value_of(key)).map(|()| true) } else { Ok(false) }
    }

    /// Records that no key is incomplete.
    pub(in crate::transfer) fn release(&self) -> io::Result<()> {
        self.set(b"")
    }
}
