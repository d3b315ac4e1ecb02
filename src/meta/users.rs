//! The user document: the cluster's ACL users. It has its own version, so a new password starts no
//! topology epoch.
//!
//! The group only orders the versions: a leader accepts the successor of the newest one. Every
//! version that leaves a node is committed, so a node may take a newer one from any source.
//!
//! ```text
//!  version v │ users v × (name s │ created v │ rules v × s)
//! ```

use std::collections::BTreeMap;

use crate::base::wire::{Cursor, WireError, WireWrite};

/// The largest encoded document. Every change writes and sends all of it.
pub const USERS_SIZE_MAX: usize = 2 << 20;

/// One user, with rules that this layer does not interpret. They hold no password, only hashes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredUser {
    /// The version that created it, which tells it from a deleted user of the same name.
    pub created: u64,
    /// The arguments of ACL SETUSER that build it.
    pub rules: Vec<Vec<u8>>,
}

/// All users. The greater of two documents is the newer. Versions are equal only after a majority
/// was lost for good; the content then decides, so that all nodes still agree.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct UserDocument {
    /// The number of changes so far.
    pub version: u64,
    /// By name. `default` is here only once it has been changed.
    pub users: BTreeMap<Vec<u8>, StoredUser>,
}

impl UserDocument {
    /// Encodes the document.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.version);
        out.put_varint(self.users.len() as u64);
        for (name, user) in &self.users {
            out.put_bytes(name);
            out.put_varint(user.created);
            out.put_varint(user.rules.len() as u64);
            user.rules.iter().for_each(|rule| out.put_bytes(rule));
        }
        out
    }

    /// Decodes a document that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<UserDocument, WireError> {
        let mut at = Cursor::new(bytes);
        let version = at.varint()?;
        if bytes.len() > USERS_SIZE_MAX || version > u64::MAX / 2 {
            return Err(WireError::Malformed("user document"));
        }
        let mut users = BTreeMap::new();
        for _ in 0..at.varint()? {
            let (name, created) = (at.bytes()?.to_vec(), at.varint()?);
            let rules = (0..at.varint()?).map(|_| Ok(at.bytes()?.to_vec()));
            users.insert(name, StoredUser { created, rules: rules.collect::<Result<_, _>>()? });
        }
        at.end()?;
        Ok(UserDocument { version, users })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable_and_every_truncation_is_rejected() {
        let user = StoredUser { created: 2, rules: vec![b"on".to_vec(), b"~*".to_vec()] };
        let document = UserDocument { version: 3, users: [(b"app".to_vec(), user)].into() };
        let bytes = b"\x03\x01\x03app\x02\x02\x02on\x02~*";
        assert_eq!(document.to_bytes(), bytes);
        assert_eq!(UserDocument::decode(bytes), Ok(document));
        assert!((0..bytes.len()).all(|size| UserDocument::decode(&bytes[..size]).is_err()));
    }
}
