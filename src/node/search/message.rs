//! The requests of a search between nodes, and the reply to a query.
//!
//! ```text
//!  refresh  0
//!  query    1 │ id of the definition u128 │ hops left u8 │ vnodes │ [argument]
//!  cursor   2 │ is RESP3 u8 │ id v │ 0 to delete, 1 to read, or 2 + count v │ index name s
//!  confirm  3 │ id of the definition u128, or 0 for none │ index name s
//!  slice    4 │ id of the reply v │ offset v
//!  unlinked 5 │ nodes v × u16
//!  answers  [partial result s] │ vnodes left │ is building u8 │ reason s │ built share, bits u64
//!  vnodes   ranges v × (first u16 │ last u16)
//! ```

use std::collections::BTreeSet;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::limits::VNODES_MAX;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_resp::reply::Protocol;
use kvorum_search::request::PartialResult;

use super::catalog::DefinitionId;
use super::cursors::CursorAction;

/// What a node asks of another.
#[derive(PartialEq, Debug)]
pub(super) enum SearchMessage<'a> {
    /// The catalog has changed.
    Refresh,
    Query {
        id: DefinitionId,
        /// How often it may still be passed on.
        hops: u8,
        /// In ascending order.
        vnodes: Vec<VnodeId>,
        /// The client's command.
        args: Vec<&'a [u8]>,
    },
    Cursor {
        index: &'a [u8],
        id: u64,
        action: CursorAction,
        protocol: Protocol,
    },
    /// Has the node wait until its catalog has this definition. The reply says whether it has.
    Confirm {
        index: &'a [u8],
        id: Option<DefinitionId>,
    },
    /// The reply says whether the node has no link to any of these.
    Unlinked {
        nodes: BTreeSet<NodeId>,
    },
    /// Asks for more of a long reply.
    Slice {
        id: u64,
        offset: usize,
    },
}

fn put_vnodes(out: &mut Vec<u8>, vnodes: &[VnodeId]) {
    let ranges = || vnodes.chunk_by(|one, next| one.0 + 1 == next.0);
    out.put_varint(ranges().count() as u64);
    for range in ranges() {
        out.put_u16(range[0].0);
        out.put_u16(range[range.len() - 1].0);
    }
}

fn read_vnodes(at: &mut Cursor<'_>) -> Result<Vec<VnodeId>, WireError> {
    let mut vnodes = Vec::<VnodeId>::new();
    for _ in 0..at.varint()? {
        let (first, last) = (at.u16()?, at.u16()?);
        if last >= VNODES_MAX || vnodes.last().is_some_and(|earlier| earlier.0 >= first) {
            return Err(WireError::Malformed("vnodes of a query"));
        }
        vnodes.extend((first..=last).map(VnodeId));
    }
    Ok(vnodes)
}

fn read_list<'a>(at: &mut Cursor<'a>) -> Result<Vec<&'a [u8]>, WireError> {
    (0..at.varint()?).map(|_| at.bytes()).collect()
}

impl<'a> SearchMessage<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            SearchMessage::Refresh => out.put_u8(0),
            SearchMessage::Query { id, hops, vnodes, args } => {
                out.put_u8(1);
                out.put(&id.to_le_bytes());
                out.put_u8(*hops);
                put_vnodes(&mut out, vnodes);
                out.put_varint(args.len() as u64);
                args.iter().for_each(|arg| out.put_bytes(arg));
            }
            SearchMessage::Cursor { index, id, action, protocol } => {
                out.put(&[2, (*protocol == Protocol::Resp3).into()]);
                out.put_varint(*id);
                out.put_varint(match action {
                    CursorAction::Delete => 0,
                    CursorAction::Read(count) => {
                        count.map_or(1, |it| (it as u64).saturating_add(2))
                    }
                });
                out.put_bytes(index);
            }
            SearchMessage::Confirm { index, id } => {
                out.put_u8(3);
                out.put(&id.unwrap_or(0).to_le_bytes());
                out.put_bytes(index);
            }
            SearchMessage::Unlinked { nodes } => {
                out.put_u8(5);
                out.put_varint(nodes.len() as u64);
                nodes.iter().for_each(|node| out.put_u16(node.0));
            }
            SearchMessage::Slice { id, offset } => {
                out.put_u8(4);
                out.put_varint(*id);
                out.put_varint(*offset as u64);
            }
        }
        out
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<SearchMessage<'a>, WireError> {
        let mut at = Cursor::new(bytes);
        let message = match at.u8()? {
            0 => SearchMessage::Refresh,
            1 => SearchMessage::Query {
                id: at.u128()?,
                hops: at.u8()?,
                vnodes: read_vnodes(&mut at)?,
                args: read_list(&mut at)?,
            },
            2 => SearchMessage::Cursor {
                protocol: if at.u8()? == 0 { Protocol::Resp2 } else { Protocol::Resp3 },
                id: at.varint()?,
                action: match at.varint()? {
                    0 => CursorAction::Delete,
                    code => CursorAction::Read(code.checked_sub(2).map(|count| count as usize)),
                },
                index: at.bytes()?,
            },
            3 => SearchMessage::Confirm {
                id: Some(at.u128()?).filter(|&id| id > 0),
                index: at.bytes()?,
            },
            4 => SearchMessage::Slice { id: at.varint()?, offset: at.varint()? as usize },
            5 => SearchMessage::Unlinked {
                nodes: (0..at.varint()?).map(|_| at.u16().map(NodeId)).collect::<Result<_, _>>()?,
            },
            _ => return Err(WireError::Malformed("request of a search")),
        };
        at.end().map(|()| message)
    }
}

/// Why some vnodes have not answered yet.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Delay {
    /// Whether an index is being built or is catching up, which is worth a longer wait.
    pub(super) is_building: bool,
    /// The error reply if the wait ends.
    pub(super) line: String,
}

/// What some vnodes have answered to a query.
pub(super) struct Answers {
    pub(super) parts: Vec<PartialResult>,
    /// The vnodes that must be asked again.
    pub(super) left: Vec<VnodeId>,
    pub(super) delay: Delay,
    /// The least share that an index among the parts has read, from 0 to 1.
    pub(super) built_share: f64,
}

impl Default for Answers {
    fn default() -> Answers {
        Answers { parts: Vec::new(), left: Vec::new(), delay: Delay::default(), built_share: 1.0 }
    }
}

impl Answers {
    /// None of `vnodes` can answer now.
    pub(super) fn unavailable(vnodes: Vec<VnodeId>, line: String) -> Answers {
        Answers { left: vnodes, delay: Delay { is_building: false, line }, ..Answers::default() }
    }

    pub(super) fn merge(&mut self, mut other: Answers) {
        // The reason with the shorter wait prevails.
        if !other.left.is_empty() && (self.left.is_empty() || self.delay.is_building) {
            self.delay = other.delay;
        }
        self.parts.append(&mut other.parts);
        self.left.append(&mut other.left);
        self.left.sort_unstable();
        self.built_share = self.built_share.min(other.built_share);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.parts.len() as u64);
        self.parts.iter().for_each(|part| out.put_bytes(&part.to_bytes()));
        put_vnodes(&mut out, &self.left);
        out.put_u8(self.delay.is_building.into());
        out.put_bytes(self.delay.line.as_bytes());
        out.put_u64(self.built_share.to_bits());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Answers, WireError> {
        let mut at = Cursor::new(bytes);
        let parts = read_list(&mut at)?.into_iter().map(PartialResult::decode);
        let answers = Answers {
            parts: parts
                .collect::<Result<_, _>>()
                .map_err(|_| WireError::Malformed("partial result"))?,
            left: read_vnodes(&mut at)?,
            delay: Delay {
                is_building: at.u8()? != 0,
                line: String::from_utf8_lossy(at.bytes()?).into_owned(),
            },
            built_share: f64::from_bits(at.u64()?),
        };
        at.end().map(|()| answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_their_layouts_and_every_truncation_is_rejected() {
        let (vnodes, action) = ([1, 2, 3, 9].map(VnodeId).into(), CursorAction::Read(Some(5)));
        let query = SearchMessage::Query { id: 7, hops: 1, vnodes, args: vec![b"a"] };
        let cursor =
            SearchMessage::Cursor { index: b"i", id: 3, action, protocol: Protocol::Resp3 };
        let of_query =
            [&[1, 7][..], &[0; 15], b"\x01\x02\x01\0\x03\0\x09\0\x09\0\x01\x01a"].concat();
        for (message, bytes) in [
            (SearchMessage::Refresh, &[0][..]),
            (query, &of_query),
            (SearchMessage::Unlinked { nodes: [NodeId(2)].into() }, &[5, 1, 2, 0]),
            (
                SearchMessage::Confirm { index: b"i", id: None },
                &[&[3][..], &[0; 16], b"\x01i"].concat(),
            ),
            (SearchMessage::Slice { id: 9, offset: 5 }, &[4, 9, 5]),
            (cursor, b"\x02\x01\x03\x07\x01i"),
        ] {
            assert_eq!(message.encode(), bytes);
            assert_eq!(SearchMessage::decode(bytes), Ok(message));
            assert!((0..bytes.len()).all(|size| SearchMessage::decode(&bytes[..size]).is_err()));
        }
    }
}
