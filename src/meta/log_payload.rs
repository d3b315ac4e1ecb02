//! The payload of the metadata group's log entries and snapshots: one document, or both.
//!
//! ```text
//!  a topology document        which starts with its format, a small number
//!  128 │ user document s │ a topology document, or nothing
//! ```
//!
//! A cluster without users has only the first form, which older releases read too.

use bytes::Bytes;

use crate::base::wire::{Cursor, WireError, WireWrite};

use super::document::TopologyDocument;
use super::users::UserDocument;

const WITH_USERS: u8 = 128;

/// A decoded payload.
#[derive(Debug, Default)]
pub(super) struct LogPayload {
    pub(super) topology: Option<TopologyDocument>,
    pub(super) users: Option<UserDocument>,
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

    pub(super) fn decode(mut bytes: &[u8]) -> Result<LogPayload, WireError> {
        let mut users = None;
        if let [WITH_USERS, rest @ ..] = bytes {
            let mut at = Cursor::new(rest);
            users = Some(UserDocument::decode(at.bytes()?)?);
            bytes = at.rest();
        }
        let topology = (!bytes.is_empty()).then(|| TopologyDocument::decode(bytes)).transpose()?;
        Ok(LogPayload { topology, users })
    }
}
