//! The requests from the node that runs a backup to the members, and their replies.
//!
//! ```text
//! request   kind u8 │ number v │ flag u8 │ { item v } …                       (v = varint)
//!           or, for a recheck, … │ { length v │ stored key } …
//! block     keys v │ ends a key u8 │ compressed bytes                         none: empty
//! ranks     { state u8 │ term v │ index v } …                                 one for each vnode
//! values    { length v │ bytes } …
//! ```

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_transfer::backup::records::KeyBlock;
use kvorum_transfer::feed::FollowerKind;

/// `id` names a backup, or a feed and its base.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum BackupRequest {
    /// Deliver to these sources all that they lack so far. The reply is the members that the receiver
    /// reaches.
    Drain(Vec<NodeId>),
    /// Take the instant of these vnodes. The reply is the number of their keys.
    Begin {
        id: u64,
        vnodes: Vec<VnodeId>,
        allows_stale: bool,
    },
    /// The reply is the next block.
    Read {
        id: u64,
    },
    /// The backup or feed is still running.
    Keep {
        id: u64,
    },
    End {
        id: u64,
    },
    /// The backup that began at this time is stored.
    Done(UnixMs),
    /// The reply is the rank of the member's copy of each of these vnodes.
    Rank(Vec<VnodeId>),
    /// The reply is the values in the member's copy of this hash.
    Values(CatalogKey),
    /// As `Begin`, and collect the names of the keys that change from now on. The reply also
    /// has the time at which the member has last accepted a loss of keys, or 0.
    Follow {
        id: u64,
        /// Names the tool, whose earlier feed ends.
        follower: u64,
        vnodes: Vec<VnodeId>,
    },
    /// Take the instant of the keys that have changed since the round `confirmed`. The reply is
    /// their number.
    Round {
        id: u64,
        number: u64,
        confirmed: u64,
    },
    /// The reply has a byte for each of these keys: 1 if it has no value.
    Recheck {
        id: u64,
        keys: Vec<Vec<u8>>,
    },
    Unfollow {
        id: u64,
    },
    /// Such a follower has stored the round that began at this time; at 0, it has stopped.
    Followed(FollowerKind, UnixMs),
}

/// The id by which a round of the feed `id` is read.
pub(super) fn capture_of_round(id: u64, number: u64) -> u64 {
    id.wrapping_add(number)
}

/// A hash that a backup reads before its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatalogKey {
    Libraries = 0,
    RestoreMarker = 1,
    FollowMarker = 2,
    Indexes = 3,
}

/// How much of a vnode a member has, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum CopyState {
    #[default]
    Absent = 0,
    /// It may have lost any key.
    Damaged = 1,
    /// It may have lost its last writes.
    Behind = 2,
    Intact = 3,
}

/// Orders the copies of a vnode: the greatest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct CopyRank {
    pub(super) state: CopyState,
    /// In a group, the term and the index of the last entry.
    pub(super) last_entry: (u64, u64),
}

impl CopyRank {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.put_u8(self.state as u8);
        out.put_varint(self.last_entry.0);
        out.put_varint(self.last_entry.1);
    }

    pub(super) fn decode(at: &mut Cursor<'_>) -> Result<CopyRank, WireError> {
        let state = match at.u8()? {
            0 => CopyState::Absent,
            1 => CopyState::Damaged,
            2 => CopyState::Behind,
            3 => CopyState::Intact,
            _ => return Err(WireError::Malformed("state of a copy")),
        };
        Ok(CopyRank { state, last_entry: (at.varint()?, at.varint()?) })
    }
}

impl BackupRequest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = |vnodes: &[VnodeId]| vnodes.iter().map(|vnode| vnode.0.into()).collect();
        let (kind, number, flag, items): (u8, u64, bool, Vec<u64>) = match self {
            Self::Drain(nodes) => (0, 0, false, nodes.iter().map(|node| node.0.into()).collect()),
            Self::Begin { id, vnodes, allows_stale } => (1, *id, *allows_stale, numbers(vnodes)),
            Self::Read { id } => (2, *id, false, Vec::new()),
            Self::Keep { id } => (3, *id, false, Vec::new()),
            Self::End { id } => (4, *id, false, Vec::new()),
            Self::Done(time) => (5, time.0, false, Vec::new()),
            Self::Rank(vnodes) => (6, 0, false, numbers(vnodes)),
            Self::Values(key) => (7, *key as u64, false, Vec::new()),
            Self::Follow { id, follower, vnodes } => {
                (8, *id, false, [vec![*follower], numbers(vnodes)].concat())
            }
            Self::Round { id, number, confirmed } => (9, *id, false, vec![*number, *confirmed]),
            Self::Recheck { id, .. } => (10, *id, false, Vec::new()),
            Self::Unfollow { id } => (11, *id, false, Vec::new()),
            Self::Followed(kind, time) => (12, time.0, *kind == FollowerKind::Export, Vec::new()),
        };
        let mut out = vec![kind];
        out.put_varint(number);
        out.put_u8(flag.into());
        items.into_iter().for_each(|item| out.put_varint(item));
        if let Self::Recheck { keys, .. } = self {
            keys.iter().for_each(|key| out.put_bytes(key));
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<BackupRequest, WireError> {
        let at = &mut Cursor::new(bytes);
        let (kind, id, flag) = (at.u8()?, at.varint()?, at.u8()? != 0);
        let short = |at: &mut Cursor<'_>| {
            u16::try_from(at.varint()?).map_err(|_| WireError::Malformed("item"))
        };
        let vnodes = |at: &mut Cursor<'_>| read_rest(at, |at| short(at).map(VnodeId));
        Ok(match kind {
            0 => Self::Drain(read_rest(at, |at| short(at).map(NodeId))?),
            1 => Self::Begin { id, vnodes: vnodes(at)?, allows_stale: flag },
            2 => Self::Read { id },
            3 => Self::Keep { id },
            4 => Self::End { id },
            5 => Self::Done(UnixMs(id)),
            6 => Self::Rank(vnodes(at)?),
            7 if id == 0 => Self::Values(CatalogKey::Libraries),
            7 if id == 1 => Self::Values(CatalogKey::RestoreMarker),
            7 if id == 2 => Self::Values(CatalogKey::FollowMarker),
            7 if id == 3 => Self::Values(CatalogKey::Indexes),
            8 => Self::Follow { id, follower: at.varint()?, vnodes: vnodes(at)? },
            9 => Self::Round { id, number: at.varint()?, confirmed: at.varint()? },
            10 => Self::Recheck { id, keys: read_rest(at, |at| Ok(at.bytes()?.to_vec()))? },
            11 => Self::Unfollow { id },
            12 => Self::Followed(FollowerKind::ALL[usize::from(flag)], UnixMs(id)),
            _ => return Err(WireError::Malformed("kind")),
        })
    }
}

/// The items up to the end of a message.
pub(super) fn read_rest<T>(
    at: &mut Cursor<'_>,
    item: impl Fn(&mut Cursor<'_>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    std::iter::from_fn(|| (!at.is_empty()).then(|| item(at))).collect()
}

pub(super) fn encode_block(block: &KeyBlock) -> Vec<u8> {
    let mut out = Vec::with_capacity(block.compressed.len() + 16);
    out.put_varint(block.keys);
    out.put_u8(block.ends_key.into());
    out.put(&block.compressed);
    out
}

pub(super) fn decode_block(bytes: &[u8]) -> Result<KeyBlock, WireError> {
    let mut cursor = Cursor::new(bytes);
    let (keys, ends_key) = (cursor.varint()?, cursor.u8()? != 0);
    Ok(KeyBlock { keys, ends_key, compressed: cursor.rest().to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_blocks_have_their_layout() {
        let begin = BackupRequest::Begin { id: 9, vnodes: vec![VnodeId(300)], allows_stale: true };
        let cases: [(_, &[u8]); 16] = [
            (BackupRequest::Drain(vec![NodeId(2), NodeId(3)]), b"\0\0\0\x02\x03"),
            (begin, b"\x01\x09\x01\xac\x02"),
            (BackupRequest::Read { id: 9 }, b"\x02\x09\0"),
            (BackupRequest::Keep { id: 9 }, b"\x03\x09\0"),
            (BackupRequest::End { id: 9 }, b"\x04\x09\0"),
            (BackupRequest::Done(UnixMs(7)), b"\x05\x07\0"),
            (BackupRequest::Rank(vec![VnodeId(4)]), b"\x06\0\0\x04"),
            (BackupRequest::Values(CatalogKey::Libraries), b"\x07\0\0"),
            (BackupRequest::Values(CatalogKey::RestoreMarker), b"\x07\x01\0"),
            (BackupRequest::Values(CatalogKey::FollowMarker), b"\x07\x02\0"),
            (BackupRequest::Values(CatalogKey::Indexes), b"\x07\x03\0"),
            (
                BackupRequest::Follow { id: 9, follower: 7, vnodes: vec![VnodeId(4)] },
                b"\x08\x09\0\x07\x04",
            ),
            (BackupRequest::Round { id: 9, number: 5, confirmed: 3 }, b"\x09\x09\0\x05\x03"),
            (BackupRequest::Recheck { id: 9, keys: vec![b"k".into()] }, b"\x0a\x09\0\x01k"),
            (BackupRequest::Unfollow { id: 9 }, b"\x0b\x09\0"),
            (BackupRequest::Followed(FollowerKind::Export, UnixMs(7)), b"\x0c\x07\x01"),
        ];
        for (request, bytes) in cases {
            assert_eq!(request.encode(), bytes);
            assert_eq!(BackupRequest::decode(bytes), Ok(request));
        }
        let block = KeyBlock { compressed: b"abc".into(), keys: 5, ends_key: true };
        assert_eq!(encode_block(&block), b"\x05\x01abc");
        assert_eq!(decode_block(b"\x05\x01abc"), Ok(block));
        let (rank, mut bytes) = (CopyRank { state: CopyState::Intact, last_entry: (2, 9) }, vec![]);
        rank.encode(&mut bytes);
        assert_eq!(bytes, b"\x03\x02\x09");
        assert_eq!(CopyRank::decode(&mut Cursor::new(&bytes)), Ok(rank));
    }
}
