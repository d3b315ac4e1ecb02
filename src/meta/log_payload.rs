//! The payload of the metadata group's log entries and snapshots: one document, or both.
//!
//! ```text
//!  a topology document        which starts with its format, a small number
//!  128 │ user document s │ a topology document, or nothing
//!  129 │ user delta           from the users of the log before it; never in a snapshot
//! ```
//!
//! A cluster without users has only the first form, which older releases read too.

use bytes::Bytes;

use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::document::TopologyDocument;
use super::users::{UserDelta, UserDocument};

const WITH_USERS: u8 = 128;
const USER_DELTA: u8 = 129;

/// A decoded payload.
#[derive(Debug, Default)]
pub(super) struct LogPayload {
    pub(super) topology: Option<TopologyDocument>,
    pub(super) users: Option<UserDocument>,
    pub(super) delta: Option<UserDelta>,
}

impl LogPayload {
    pub(super) fn encode(topology: Option<&TopologyDocument>, users: &UserDocument) -> Bytes {
        let mut out = Vec::new();
        if users.version > 0 {
            out.put_u8(WITH_USERS);
            out.put_bytes(&users.to_bytes());
        }
        if let Some(topology) = topology {
            topology.encode(&mut out);
        }
        Bytes::from(out)
    }

    pub(super) fn encode_delta(delta: &UserDelta) -> Bytes {
        [&[USER_DELTA][..], &delta.to_bytes()].concat().into()
    }

    pub(super) fn is_delta(bytes: &[u8]) -> bool {
        bytes.first() == Some(&USER_DELTA)
    }

    /// The version of the users that it leads to, if it has any.
    pub(super) fn users_version(&self) -> Option<u64> {
        self.users
            .as_ref()
            .map(|users| users.version)
            .or(self.delta.as_ref().map(|delta| delta.version))
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<LogPayload, WireError> {
        if let [USER_DELTA, rest @ ..] = bytes {
            return Ok(LogPayload {
                delta: Some(UserDelta::decode(rest)?),
                ..LogPayload::default()
            });
        }
        let mut users = None;
        if let [WITH_USERS, rest @ ..] = bytes {
            let mut at = Cursor::new(rest);
            users = Some(UserDocument::decode(at.bytes()?)?);
            bytes = at.rest();
        }
        let topology = (!bytes.is_empty()).then(|| TopologyDocument::decode(bytes)).transpose()?;
        Ok(LogPayload { topology, users, delta: None })
    }
}
