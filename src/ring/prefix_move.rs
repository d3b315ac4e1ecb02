//! Prefix moves: assigning a prefix to another [ring](super::keyspace_ring) when a keyspace is
//! created or dropped.
//!
//! No data is migrated, so the prefix must have no keys, and none may be written while members
//! disagree on its ring:
//!
//! ```text
//!  Requested ── no keys ──► Closed ── no hints ──► Drained ── no keys ──► done
//!     │                       │ requests are rejected │
//!     └───────────────────────┴────────► Failed ◄─────┘     nothing has changed
//! ```
//!
//! The first check avoids disturbing clients of a prefix that is in use. The last one decides: by
//! then no write is in flight, so no key can pass from a member that has not checked yet to one
//! that has.

use std::fmt;

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::contract::Contract;
use super::keyspace_ring::{Ring, decode_ring, put_ring};
use super::keyspaces::{PREFIX_SIZE_MAX, decode_contract, put_contract};

/// The assignment of an empty prefix to another ring.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrefixMove {
    /// The prefix.
    pub prefix: Vec<u8>,
    /// The contract of the new keyspace; `None` if the keyspace is being dropped.
    pub contract: Option<Contract>,
    /// The target ring. A new keyspace ring has placements from [`MovePhase::Closed`] on.
    pub to: Ring,
    /// The current phase.
    pub phase: MovePhase,
    /// The epoch that started this phase.
    pub since: u64,
}

/// The phase of a prefix move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MovePhase {
    /// Members check for keys; clients are not affected.
    Requested,
    /// Members reject requests for the prefix and deliver their hints.
    Closed,
    /// Members check for keys again.
    Drained,
    /// The move has failed. This stays until the next move, so that the requester can learn the
    /// reason.
    Failed(MoveFailure),
}

/// Why a prefix move failed. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveFailure {
    /// A member has a key with the prefix.
    KeysExist,
    /// This member is unreachable or runs an older release.
    Unavailable(NodeId),
    /// The membership is changing, or an operator aborted the move.
    Aborted,
}

impl fmt::Display for MoveFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MoveFailure::KeysExist => f.write_str(
                "there are keys with this prefix, and N or LAYOUT can change only for an empty \
                 prefix: nothing was done",
            ),
            MoveFailure::Unavailable(node) => write!(
                f,
                "TRYAGAIN changing N or LAYOUT needs all members, and {node} is unreachable or \
                 runs an older release, nothing was done"
            ),
            MoveFailure::Aborted => f.write_str(
                "TRYAGAIN the membership is changing or the request was aborted, nothing was \
                     done",
            ),
        }
    }
}

impl PrefixMove {
    /// Whether the move is still in progress.
    pub const fn is_running(&self) -> bool {
        !matches!(self.phase, MovePhase::Failed(_))
    }

    /// Whether requests for its keys are rejected.
    pub const fn is_closed(&self) -> bool {
        matches!(self.phase, MovePhase::Closed | MovePhase::Drained)
    }
}

/// Appends a prefix move: `0`, or `phase u8 (5: and node u16) │ prefix s │ since v │ ring │ 0, or 1 and a contract`.
pub(super) fn put_prefix_move(prefix_move: Option<&PrefixMove>, out: &mut impl WireWrite) {
    let Some(prefix_move) = prefix_move else { return out.put_u8(0) };
    match prefix_move.phase {
        MovePhase::Requested => out.put_u8(1),
        MovePhase::Closed => out.put_u8(2),
        MovePhase::Drained => out.put_u8(3),
        MovePhase::Failed(MoveFailure::KeysExist) => out.put_u8(4),
        MovePhase::Failed(MoveFailure::Unavailable(node)) => {
            out.put_u8(5);
            out.put_u16(node.0);
        }
        MovePhase::Failed(MoveFailure::Aborted) => out.put_u8(6),
    }
    out.put_bytes(&prefix_move.prefix);
    out.put_varint(prefix_move.since);
    put_ring(prefix_move.to, out);
    out.put_u8(u8::from(prefix_move.contract.is_some()));
    prefix_move.contract.iter().for_each(|contract| put_contract(*contract, out));
}

/// Decodes an optional prefix move.
pub(super) fn decode_prefix_move(cursor: &mut Cursor<'_>) -> Result<Option<PrefixMove>, WireError> {
    let phase = match cursor.u8()? {
        0 => return Ok(None),
        1 => MovePhase::Requested,
        2 => MovePhase::Closed,
        3 => MovePhase::Drained,
        4 => MovePhase::Failed(MoveFailure::KeysExist),
        5 => MovePhase::Failed(MoveFailure::Unavailable(NodeId(cursor.u16()?))),
        6 => MovePhase::Failed(MoveFailure::Aborted),
        _ => return Err(WireError::Malformed("prefix move phase")),
    };
    let (prefix, since, to) = (cursor.bytes()?.to_vec(), cursor.varint()?, decode_ring(cursor)?);
    let contract = match cursor.u8()? {
        0 => None,
        1 => Some(decode_contract(cursor)?),
        _ => return Err(WireError::Malformed("prefix move contract")),
    };
    match (1..=PREFIX_SIZE_MAX).contains(&prefix.len()) {
        true => Ok(Some(PrefixMove { prefix, contract, to, phase, since })),
        false => Err(WireError::Malformed("prefix move prefix")),
    }
}
