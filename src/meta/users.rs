//! The user document: the cluster's ACL users. It has its own version, so a new password starts no
//! topology epoch.
//!
//! The group only orders the versions: a leader accepts the successor of the newest one. Every
//! version that leaves a node is committed, so a node may take a newer one from any source.
//!
//! ```text
//!  document   version v │ users v × (name s │ user)
//!  delta      version v │ checksum of the base u64 │ { name s │ 0 if deleted, or 1 │ user } …
//!  user       created v │ rules v × s
//! ```
//!
//! The checksum is the wrapping sum of the XXH3 hashes of each `name │ user`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use kvorum_base::shared_map::SharedMap;
use kvorum_base::wire::{ByteCounter, Cursor, WireError, WireWrite};

/// Up to this size, a change writes and sends the whole document, which older releases can read.
const WHOLE_SIZE_MAX: usize = 8 << 10;

/// The largest encoded document. Every new link carries all of it.
pub const USERS_SIZE_MAX: usize = 2 << 20;

/// One user, with rules that this layer does not interpret. They hold no password, only hashes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredUser {
    /// The version that created it, which tells it from a deleted user of the same name.
    pub created: u64,
    /// The arguments of ACL SETUSER that build it.
    pub rules: Vec<Vec<u8>>,
}

impl StoredUser {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.created);
        out.put_varint(self.rules.len() as u64);
        self.rules.iter().for_each(|rule| out.put_bytes(rule));
    }

    fn decode(at: &mut Cursor<'_>) -> Result<Arc<StoredUser>, WireError> {
        let created = at.varint()?;
        let rules = (0..at.varint()?).map(|_| Ok(at.bytes()?.to_vec()));
        Ok(Arc::new(StoredUser { created, rules: rules.collect::<Result<_, _>>()? }))
    }
}

fn decode_version(at: &mut Cursor<'_>) -> Result<u64, WireError> {
    Some(at.varint()?)
        .filter(|version| *version <= u64::MAX / 2)
        .ok_or(WireError::Malformed("user document"))
}

/// All users. The greater of two documents is the newer. Versions are equal only after a majority
/// was lost for good; the content then decides, so that all nodes still agree.
#[derive(Clone, Debug, Default)]
pub struct UserDocument {
    /// The number of changes so far.
    pub version: u64,
    users: SharedMap<StoredUser>,
    /// The encoded size of the users, and their checksum.
    users_size: usize,
    checksum: u64,
}

impl PartialEq for UserDocument {
    fn eq(&self, other: &UserDocument) -> bool {
        self.version == other.version && self.users.changes_since(&other.users).is_empty()
    }
}

impl Eq for UserDocument {}

impl PartialOrd for UserDocument {
    fn partial_cmp(&self, other: &UserDocument) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for UserDocument {
    fn cmp(&self, other: &UserDocument) -> Ordering {
        if self == other {
            return Ordering::Equal;
        }
        self.version.cmp(&other.version).then_with(|| self.users.sorted().cmp(other.users.sorted()))
    }
}

impl UserDocument {
    /// The same users under another version.
    pub fn with_version(&self, version: u64) -> UserDocument {
        UserDocument { version, ..self.clone() }
    }

    /// The users by name. `default` is here only once it has been changed.
    pub const fn users(&self) -> &SharedMap<StoredUser> {
        &self.users
    }

    /// Sets or deletes a user.
    pub fn set(&mut self, name: &[u8], user: Option<Arc<StoredUser>>) {
        let measure = |user: &StoredUser| {
            let mut bytes = Vec::new();
            bytes.put_bytes(name);
            user.encode(&mut bytes);
            (bytes.len(), xxh3_64(&bytes))
        };
        let (size, hash) = user.as_deref().map_or((0, 0), measure);
        let (old_size, old_hash) = self.users.set(name, user).as_deref().map_or((0, 0), measure);
        self.users_size = self.users_size + size - old_size;
        self.checksum = self.checksum.wrapping_add(hash).wrapping_sub(old_hash);
    }

    /// Whether the encoded document exceeds [`USERS_SIZE_MAX`].
    pub fn is_oversized(&self) -> bool {
        let mut size = ByteCounter(self.users_size);
        size.put_varint(self.version);
        size.put_varint(self.users.len() as u64);
        size.0 > USERS_SIZE_MAX
    }

    /// The difference from `base`, if that is small and the document is not.
    pub fn delta_since(&self, base: &UserDocument) -> Option<UserDelta> {
        let changes = self.users.changes_since(&base.users);
        let delta = UserDelta { version: self.version, base_checksum: base.checksum, changes };
        (self.users_size > WHOLE_SIZE_MAX && delta.to_bytes().len() <= WHOLE_SIZE_MAX)
            .then_some(delta)
    }

    /// Encodes the document.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.version);
        out.put_varint(self.users.len() as u64);
        for (name, user) in self.users.sorted() {
            out.put_bytes(name);
            user.encode(&mut out);
        }
        out
    }

    /// Decodes a document that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<UserDocument, WireError> {
        let mut at = Cursor::new(bytes);
        let document = UserDocument::read(&mut at)?;
        at.end()?;
        Ok(document)
    }

    /// Decodes the document at the cursor.
    pub fn read(at: &mut Cursor<'_>) -> Result<UserDocument, WireError> {
        let size = at.rest().len().min(USERS_SIZE_MAX);
        let within = &mut Cursor::new(&at.rest()[..size]);
        let mut document = UserDocument::default().with_version(decode_version(within)?);
        for _ in 0..within.varint()? {
            document.set(within.bytes()?, Some(StoredUser::decode(within)?));
        }
        at.take(size - within.rest().len())?;
        Ok(document)
    }
}

/// The difference between two user documents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserDelta {
    /// The version that it leads to.
    pub version: u64,
    base_checksum: u64,
    changes: BTreeMap<Vec<u8>, Option<Arc<StoredUser>>>,
}

impl UserDelta {
    /// The later document. `None` if `base` has other users than the earlier one.
    pub fn apply(&self, base: &UserDocument) -> Option<UserDocument> {
        let mut next = base.with_version(self.version);
        self.changes.iter().for_each(|(name, user)| next.set(name, user.clone()));
        (base.checksum == self.base_checksum && !next.is_oversized()).then_some(next)
    }

    /// Encodes it.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.version);
        out.put_u64(self.base_checksum);
        for (name, user) in &self.changes {
            out.put_bytes(name);
            out.put_u8(user.is_some().into());
            user.iter().for_each(|user| user.encode(&mut out));
        }
        out
    }

    /// Decodes the result of [`UserDelta::to_bytes`].
    pub fn decode(bytes: &[u8]) -> Result<UserDelta, WireError> {
        if bytes.len() > WHOLE_SIZE_MAX {
            return Err(WireError::Malformed("user delta"));
        }
        let (at, mut changes) = (&mut Cursor::new(bytes), BTreeMap::new());
        let (version, base_checksum) = (decode_version(at)?, at.u64()?);
        while !at.is_empty() {
            let name = at.bytes()?.to_vec();
            changes.insert(name, (at.u8()? != 0).then(|| StoredUser::decode(at)).transpose()?);
        }
        Ok(UserDelta { version, base_checksum, changes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delta_keeps_its_layout_and_applies_only_to_its_base() {
        let user = |created| Some(Arc::new(StoredUser { created, rules: Vec::new() }));
        let mut base = UserDocument::default();
        base.set(b"a", user(1));
        assert_eq!(base.checksum, xxh3_64(b"\x01a\x01\0"));
        assert_eq!(base.delta_since(&base), None, "a small document is sent whole");
        (0..2_000u32).for_each(|nth| base.set(&nth.to_le_bytes(), user(1)));
        let mut next = base.with_version(2);
        next.set(b"a", None);
        next.set(b"b", user(2));
        let bytes = next.delta_since(&base).unwrap().to_bytes();
        assert_eq!(
            bytes,
            [&[2][..], &base.checksum.to_le_bytes(), b"\x01a\0\x01b\x01\x02\0"].concat()
        );
        let delta = UserDelta::decode(&bytes).unwrap();
        assert_eq!(delta.apply(&next), None);
        let reloaded = UserDocument::decode(&base.to_bytes()).unwrap();
        assert_eq!(delta.apply(&reloaded).unwrap().to_bytes(), next.to_bytes());
    }

    #[test]
    fn encoding_is_stable_and_every_truncation_is_rejected() {
        let user = StoredUser { created: 2, rules: vec![b"on".to_vec(), b"~*".to_vec()] };
        let mut document = UserDocument::default().with_version(3);
        document.set(b"app", Some(user.into()));
        let bytes = b"\x03\x01\x03app\x02\x02\x02on\x02~*";
        assert_eq!(document.to_bytes(), bytes);
        assert_eq!(UserDocument::decode(bytes), Ok(document));
        assert!((0..bytes.len()).all(|size| UserDocument::decode(&bytes[..size]).is_err()));
    }
}
