//! A key's value, as an index is given it.

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

/// What HGETALL or JSON.GET returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// Fields and their values.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
    /// Valid, compact JSON text.
    Json(Vec<u8>),
}

/// Identifies the state of a key that was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DocumentStamp {
    /// The key's vnode.
    pub vnode: VnodeId,
    /// Differs whenever the content does.
    pub version: u64,
    /// The time of the last write, equal on all replicas. It breaks ties: the earlier is first,
    /// unless the order is descending.
    pub written_at: u64,
    /// When the key or one of its fields expires, so that it must be read again.
    pub valid_until: Option<UnixMs>,
}

/// One state of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredDocument {
    /// Which state it is.
    pub stamp: DocumentStamp,
    /// Its value.
    pub content: Content,
}
