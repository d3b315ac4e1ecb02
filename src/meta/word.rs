//! What members say to each other about the document, and its bytes.
//!
//! ```text
//!  kind u8 │ 1 consensus: a message of the group
//!          │ 2 heard: epoch v │ owes u8 │ filled v × (vnode u16, epoch v) │ its contracts
//!          │ 3 ask: number u64 │ 1 commit: wishes v × wish   or   2 abort
//!          │                   │ 3 create: prefix s, contract   or   4 drop: prefix s
//!          │                   │ 5, 6 create in a side ring that is spread, together: as 3
//!          │ 4 answer: number u64 │ 0, epoch v   or   1, why s
//!          │ 7 past: blank u8 │ term v │ last: term v, index v │ epoch v
//!          │ 8 lent: log, as it is kept        (5 and 6: earlier builds, which told too little)
//!          │ 16 layout: whether `together` is required u8        (earlier releases ignore it)
//! ```

use std::collections::BTreeSet;

use crate::base::id::VnodeId;
use crate::base::wire::{Cursor, Put, WireError};
use crate::raft::log::{Index, Log, Place, Term};
use crate::raft::message::{Message, number};
use crate::ring::contract::Contract;
use crate::ring::keyspaces::{contract, put_contract};
use crate::ring::layout::Layout;
use crate::ring::topology::Epoch;

use super::bound::Bound;
use super::kept::{log, put_log};
use super::memory::Past;
use super::steps::Heard;
use super::wish::Wish;

/// Most wishes of one change: each member may be named twice.
const WISHES_MAX: u64 = 256;

/// Longest reason, in bytes.
const WHY_SIZE_MAX: usize = 1_024;

/// What is asked of whoever leads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Begin the change that these come to.
    Commit(Vec<Wish>),
    /// Lead back what is under way.
    Abort,
    /// Make a keyspace of this prefix: in a side ring of this layout, or where its keys lie.
    Create(Vec<u8>, Contract, Option<Layout>),
    /// Drop the keyspace of this prefix.
    Drop(Vec<u8>),
}

/// What became of it: since which version, or why nothing.
pub type Answer = Result<Epoch, String>;

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Word {
    /// For the consensus.
    Group(Message),
    /// What a member says of itself.
    Heard(Heard),
    /// Something is asked of the leader.
    Ask(u64, Ask),
    /// The answer to it.
    Answer(u64, Answer),
    /// What the sender remembers.
    Past(Past),
    /// The sender's log, for who may have forgotten its own.
    Lent(Log),
    /// Whether the sender knows `together` to be required ([`super::layout`]). Sending it also shows
    /// that the sender can read a recorded layout.
    Layout(bool),
}

impl Ask {
    fn encode(&self, out: &mut impl Put) {
        match self {
            Ask::Commit(wishes) => {
                out.put_u8(1);
                out.put_varint(wishes.len() as u64);
                wishes.iter().for_each(|wish| wish.encode(out));
            }
            Ask::Abort => out.put_u8(2),
            Ask::Create(prefix, contract, layout) => {
                out.put_u8(match layout {
                    None => 3,
                    Some(Layout::Spread) => 5,
                    Some(Layout::Together) => 6,
                });
                out.put_bytes(prefix);
                put_contract(*contract, out);
            }
            Ask::Drop(prefix) => {
                out.put_u8(4);
                out.put_bytes(prefix);
            }
        }
    }

    fn decode(at: &mut Cursor<'_>) -> Result<Ask, WireError> {
        match at.u8()? {
            1 => {
                let count = at.varint()?;
                if count > WISHES_MAX {
                    return Err(WireError::Malformed("count of wishes"));
                }
                Ok(Ask::Commit((0..count).map(|_| Wish::decode(at)).collect::<Result<_, _>>()?))
            }
            2 => Ok(Ask::Abort),
            3 => Ok(Ask::Create(at.bytes()?.to_vec(), contract(at)?, None)),
            4 => Ok(Ask::Drop(at.bytes()?.to_vec())),
            5 => Ok(Ask::Create(at.bytes()?.to_vec(), contract(at)?, Some(Layout::Spread))),
            6 => Ok(Ask::Create(at.bytes()?.to_vec(), contract(at)?, Some(Layout::Together))),
            _ => Err(WireError::Malformed("what is asked of the group")),
        }
    }
}

fn filled(at: &mut Cursor<'_>) -> Result<BTreeSet<(VnodeId, Epoch)>, WireError> {
    let count = at.varint()?;
    (0..count).map(|_| Ok((VnodeId(at.u16()?), Epoch(at.varint()?)))).collect()
}

impl Word {
    /// The word as bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Word::Group(message) => {
                out.put_u8(1);
                message.encode(&mut out);
            }
            Word::Heard(heard) => {
                out.put_u8(2);
                out.put_varint(heard.epoch.0);
                out.put_u8(u8::from(heard.owes));
                out.put_varint(heard.filled.len() as u64);
                for (vnode, epoch) in &heard.filled {
                    out.put_u16(vnode.0);
                    out.put_varint(epoch.0);
                }
                heard.bound.encode(&mut out);
            }
            Word::Ask(number, ask) => {
                out.put_u8(3);
                out.put_u64(*number);
                ask.encode(&mut out);
            }
            Word::Answer(number, answer) => {
                out.put_u8(4);
                out.put_u64(*number);
                match answer {
                    Ok(epoch) => {
                        out.put_u8(0);
                        out.put_varint(epoch.0);
                    }
                    Err(why) => {
                        out.put_u8(1);
                        out.put_bytes(why.as_bytes());
                    }
                }
            }
            Word::Past(past) => {
                out.put_u8(7);
                out.put_u8(u8::from(past.is_blank));
                let Place { term, index } = past.last;
                for number in [past.term.0, term.0, index.0, past.epoch.0] {
                    out.put_varint(number);
                }
            }
            Word::Lent(log) => {
                out.put_u8(8);
                put_log(&mut out, log);
            }
            Word::Layout(is_required) => {
                out.put_u8(16);
                out.put_u8(u8::from(*is_required));
            }
        }
        out
    }

    /// Reads a word, which is all of `bytes`.
    ///
    /// # Errors
    /// It is none.
    pub fn decode(bytes: &[u8]) -> Result<Word, WireError> {
        let mut cursor = Cursor::new(bytes);
        let at = &mut cursor;
        let word = match at.u8()? {
            1 => return Ok(Word::Group(Message::decode(at.rest())?)),
            2 => {
                let (epoch, owes) = (Epoch(at.varint()?), at.u8()? != 0);
                let (filled, bound) = (filled(at)?, Bound::decode(at)?);
                Word::Heard(Heard { epoch, owes, filled, is_away: false, bound })
            }
            3 => Word::Ask(at.u64()?, Ask::decode(at)?),
            4 => {
                let number = at.u64()?;
                let answer = match at.u8()? {
                    0 => Ok(Epoch(at.varint()?)),
                    1 => Err(why(at.bytes()?)?),
                    _ => return Err(WireError::Malformed("answer of the group")),
                };
                Word::Answer(number, answer)
            }
            7 => Word::Past(Past {
                is_blank: at.u8()? != 0,
                term: Term(number(at)?),
                last: Place { term: Term(number(at)?), index: Index(number(at)?) },
                epoch: Epoch(at.varint()?),
            }),
            8 => Word::Lent(log(at)?),
            16 => Word::Layout(at.u8()? != 0),
            _ => return Err(WireError::Malformed("word about the topology")),
        };
        cursor.end()?;
        Ok(word)
    }
}

fn why(bytes: &[u8]) -> Result<String, WireError> {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.len() <= WHY_SIZE_MAX => Ok(text.to_owned()),
        _ => Err(WireError::Malformed("reason")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::id::NodeId;
    use crate::raft::log::{Entry, Snapshot, What};
    use crate::raft::message::Body;

    fn words() -> Vec<Word> {
        let last = Place { term: Term(3), index: Index(7) };
        let entry = Entry { term: Term(4), what: What::Begun };
        let filled = BTreeSet::from([(VnodeId(3), Epoch(9)), (VnodeId(255), Epoch(300))]);
        let found = Some(crate::meta::bound::Found { since: Epoch(298), has_keys: true });
        let bound = Bound { told: vec![Contract::default()], compared: Epoch(299), found };
        let heard = Heard { epoch: Epoch(300), filled, owes: true, is_away: false, bound };
        let zone = Wish::Zone(NodeId(2), "a".to_owned());
        let wishes = vec![Wish::Remove(NodeId(3)), Wish::Weight(NodeId(1), 5), zone];
        vec![
            Word::Group(Message { term: Term(4), body: Body::Ask { last } }),
            Word::Heard(heard),
            Word::Ask(7, Ask::Commit(wishes)),
            Word::Ask(8, Ask::Abort),
            Word::Layout(true),
            Word::Ask(9, Ask::Create(b"q:".to_vec(), Contract::default(), None)),
            Word::Ask(9, Ask::Create(b"q:".to_vec(), Contract::default(), Some(Layout::Together))),
            Word::Ask(10, Ask::Drop(b"q:".to_vec())),
            Word::Answer(7, Ok(Epoch(400))),
            Word::Answer(8, Err("nothing is under way".to_owned())),
            Word::Past(Past { is_blank: true, term: Term(300), last, epoch: Epoch(400) }),
            Word::Lent(Log::new(Snapshot { last, ..Snapshot::default() }, [entry])),
        ]
    }

    #[test]
    fn words_are_read_as_they_were_written_and_no_others() {
        for word in words() {
            let bytes = word.to_bytes();
            assert_eq!(Word::decode(&bytes), Ok(word));
            for cut in 0..bytes.len() {
                // Earlier builds end before their contracts, or before what they have found.
                let is_older =
                    |word| matches!(word, Word::Heard(heard) if heard.bound.found.is_none());
                assert!(Word::decode(&bytes[..cut]).map_or(true, is_older));
            }
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes: Vec<u8>) {
            let _ = Word::decode(&bytes);
        }
    }
}
