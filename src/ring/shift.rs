//! A shift: the keys of a prefix are to lie in another [ring](super::side), because a keyspace is made or dropped.
//!
//! Nothing is carried over, so there must be no such key, and none may come while members disagree where it belongs:
//!
//! ```text
//!  Asked ── nobody has one ──► Closed ── nobody holds hints ──► Drained ── nobody has one ──► done
//!    │                           │      requests are refused       │
//!    └───────────────────────────┴──────────► Failed ◄─────────────┘     all is as it was
//! ```
//!
//! The first look spares clients of a prefix that is in use. The last one decides: by then nothing is under way, and
//! no key can pass from a member that has not looked yet to one that has.

use std::fmt;

use crate::base::id::NodeId;
use crate::base::wire::{Cursor, Put, WireError};

use super::contract::Contract;
use super::keyspaces::{PREFIX_SIZE_MAX, contract, put_contract};
use super::side::{Ring, put_ring, ring};

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shift {
    /// What the keys begin with.
    pub prefix: Vec<u8>,
    /// The contract of the keyspace that is made; `None`: it is dropped.
    pub contract: Option<Contract>,
    /// Where they are to lie. A new side ring has its rows from [`Phase::Closed`] on.
    pub to: Ring,
    /// How far it is.
    pub phase: Phase,
    /// The epoch of the topology that said so first.
    pub since: u64,
}

/// How far a shift is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Members look for keys, and clients notice nothing.
    Asked,
    /// Members refuse requests, and hand on what they hold for others.
    Closed,
    /// They look once more.
    Drained,
    /// It is over. That stands until the next one, so that whoever asked can be told.
    Failed(Failure),
}

/// Why a shift came to nothing. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// A member has a key of the prefix.
    Occupied,
    /// This member cannot look.
    Away(NodeId),
    /// Members change, or an operator has said so.
    GivenUp,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Occupied => f.write_str(
                "there are keys with this prefix, and N or LAYOUT changes only where there are none: nothing was done",
            ),
            Failure::Away(node) => write!(
                f,
                "TRYAGAIN another N or LAYOUT takes all members, and {node} is out of reach or of an earlier \
                 release, nothing was done"
            ),
            Failure::GivenUp => {
                f.write_str("TRYAGAIN members are changing, or it was aborted, nothing was done")
            }
        }
    }
}

impl Shift {
    /// Whether it has not ended.
    pub const fn is_under_way(&self) -> bool {
        !matches!(self.phase, Phase::Failed(_))
    }

    /// Whether requests for its keys are refused.
    pub const fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed | Phase::Drained)
    }
}

/// Appends a shift: `0`, or `phase u8 (5: and node u16) │ prefix s │ since v │ ring │ 0, or 1 and a contract`.
pub(super) fn put_shift(shift: Option<&Shift>, out: &mut impl Put) {
    let Some(shift) = shift else { return out.put_u8(0) };
    match shift.phase {
        Phase::Asked => out.put_u8(1),
        Phase::Closed => out.put_u8(2),
        Phase::Drained => out.put_u8(3),
        Phase::Failed(Failure::Occupied) => out.put_u8(4),
        Phase::Failed(Failure::Away(node)) => {
            out.put_u8(5);
            out.put_u16(node.0);
        }
        Phase::Failed(Failure::GivenUp) => out.put_u8(6),
    }
    out.put_bytes(&shift.prefix);
    out.put_varint(shift.since);
    put_ring(shift.to, out);
    out.put_u8(u8::from(shift.contract.is_some()));
    shift.contract.iter().for_each(|contract| put_contract(*contract, out));
}

/// Reads a shift, or that there is none.
pub(super) fn shift(cursor: &mut Cursor<'_>) -> Result<Option<Shift>, WireError> {
    let phase = match cursor.u8()? {
        0 => return Ok(None),
        1 => Phase::Asked,
        2 => Phase::Closed,
        3 => Phase::Drained,
        4 => Phase::Failed(Failure::Occupied),
        5 => Phase::Failed(Failure::Away(NodeId(cursor.u16()?))),
        6 => Phase::Failed(Failure::GivenUp),
        _ => return Err(WireError::Malformed("phase of a shift")),
    };
    let (prefix, since, to) = (cursor.bytes()?.to_vec(), cursor.varint()?, ring(cursor)?);
    let contract = match cursor.u8()? {
        0 => None,
        1 => Some(contract(cursor)?),
        _ => return Err(WireError::Malformed("contract of a shift")),
    };
    match (1..=PREFIX_SIZE_MAX).contains(&prefix.len()) {
        true => Ok(Some(Shift { prefix, contract, to, phase, since })),
        false => Err(WireError::Malformed("prefix of a shift")),
    }
}
