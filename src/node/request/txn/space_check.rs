//! Lets a shard check its disk when it locks, since it cannot refuse a request that is decided.
//! Shards share disks, so each adds its estimate to that of the earlier ones. The leaders of other shards
//! may decide large requests at the same time, so a part gets only its shard's share of the free space.
//! If other writes take that meanwhile, the decided part waits, and the shard serves its other keys.
//!
//! It is the last step of a part, and not a command, so 0.2.0 skips it.
//!
//! ```text
//!  claimed v │ has copies u8 │ { arguments v │ argument s … } …    (v = varint, s = length and bytes)
//! ```

use std::sync::atomic::Ordering::Relaxed;

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::TxnStep;
use kvorum_storage::store::disk_space::UNCHECKED_SIZE_MAX;
use kvorum_storage::store::txn::TxnGuard;

use super::size_bound::size_bound;
use super::undo::exceeds_maxdisk;
use super::{SIZE_MAX, no_space_error};
use crate::engine::{Engine, WriteError};

/// A part is refused if it might log more. That exceeds the limit of other transactions, because a
/// bound counts a whole list for each LMOVE.
pub(super) const PART_SIZE_MAX: usize = 3 * SIZE_MAX;

/// What a shard will be asked to log.
#[derive(PartialEq, Eq, Debug)]
pub(in crate::request) struct SpaceCheck<'a> {
    /// The bytes that the earlier shards expect to log.
    pub(in crate::request) claimed: u32,
    /// Whether values pass between shards. The decision logs those once more.
    pub(in crate::request) has_copies: bool,
    pub(in crate::request) commands: Vec<Vec<&'a [u8]>>,
}

impl<'a> SpaceCheck<'a> {
    pub(in crate::request) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.claimed.into());
        out.put_u8(self.has_copies.into());
        for args in &self.commands {
            out.put_varint(args.len() as u64);
            args.iter().for_each(|arg| out.put_bytes(arg));
        }
        out
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<SpaceCheck<'a>, WireError> {
        let mut at = Cursor::new(bytes);
        let claimed = at.varint()?.try_into().map_err(|_| WireError::Malformed("claimed space"))?;
        let (has_copies, mut commands) = (at.u8()? != 0, Vec::new());
        while !at.is_empty() {
            commands.push((0..at.varint()?.max(1)).map(|_| at.bytes()).collect::<Result<_, _>>()?);
        }
        Ok(SpaceCheck { claimed, has_copies, commands })
    }

    /// The bytes that are claimed with this shard's, if its disk has space for them. Otherwise why not.
    pub(super) fn claim(&self, txn: &mut TxnGuard<'_>, engine: &Engine) -> Result<u32, String> {
        let commands = || self.commands.iter().map(Vec::as_slice);
        let (known, maxdisk) = (bound_of(txn, &mut commands(), 0), engine.data_limits().disk);
        if exceeds_maxdisk(known, maxdisk) {
            return Err(format!("{EXEC_ABORT_PREFIX}{}", WriteError::DiskLimit));
        }
        let groups = engine.groups_on_disk.load(Relaxed);
        if known > UNCHECKED_SIZE_MAX && !txn.has_space_for(known * groups) {
            return Err(no_space_error());
        }
        let own = bound_of(txn, &mut commands(), engine.script_memory_limit(SIZE_MAX));
        if own > PART_SIZE_MAX {
            return Err(format!(
                "{EXEC_ABORT_PREFIX}ERR the transaction may change too much in one shard"
            ));
        }
        let claimed =
            self.claimed.saturating_add((own * (1 + usize::from(self.has_copies))) as u32);
        txn.has_space_for(claimed as usize).then_some(claimed).ok_or_else(no_space_error)
    }
}

fn bound_of<'a>(
    txn: &TxnGuard<'_>,
    commands: &mut dyn Iterator<Item = &'a [&'a [u8]]>,
    script_size_max: usize,
) -> usize {
    let commands = commands.filter_map(|args| {
        let spec = lookup_internal(args).ok()?;
        (args.len() >= spec.arity.unsigned_abs() as usize).then_some((spec, args))
    });
    size_bound(txn, commands, script_size_max)
}

/// Whether the disk can take the commands of a decided part now, apart from its scripts.
pub(super) fn has_space_to_run(txn: &mut TxnGuard<'_>, steps: &[TxnStep<'_>]) -> bool {
    let mut commands = steps.iter().filter_map(|step| match *step {
        TxnStep::Command(args) => Some(args),
        TxnStep::Replied(_) => None,
    });
    let size = bound_of(txn, &mut commands, 0);
    txn.has_space_for(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_has_its_golden_bytes_and_a_truncated_one_is_rejected() {
        let check = SpaceCheck { claimed: 5, has_copies: true, commands: vec![vec![b"del", b"k"]] };
        let bytes = b"\x05\x01\x02\x03del\x01k";
        assert_eq!(check.encode(), bytes);
        assert_eq!(SpaceCheck::decode(bytes), Ok(check));
        assert!(SpaceCheck::decode(&bytes[..7]).is_err());
    }
}
