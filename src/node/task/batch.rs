//! One batch: what a task does with everything that one read(2) brought.
//!
//! A session or a link hands over many requests at a time. What they send to peers, and what waits
//! for those peers, is gathered here and leaves under one lock a peer at the end of the batch
//! ([`crate::node::request::Requests::flush`]). The buffers live as long as their task.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::hash::Digest;
use crate::base::id::VnodeId;
use crate::base::limits::{
    COLLECTION_SIZE_MAX, FORWARD_SIZE_MAX, KEY_SIZE_MAX, PEER_FRAME_SIZE_MAX,
};
use crate::base::time::{Moment, UnixMs};
use crate::coordinator::routes;
use crate::coordinator::tally::Tally;
use crate::coordinator::waiting::WaitId;
use crate::peer::message::{FwdStatus, Message, POSTED_FOR_ALL};
use crate::storage::log::Commit;
use crate::value::record::encode_unit;

use super::gather::Gathering;
use super::looked::Looked;
use super::notices::Notices;
use super::posts::{Posts, Said};
use super::replies::{Leaving, Replies, ReplyBytes};
use super::scripts::Sought;
use super::shown::Slow;
use super::slab::Ticket;
use super::stays::{Stay, Stays};
use super::waits::Waiting;
use super::watches::Watches;

/// What a peer is told instead of a reply that fits into no frame.
const TOO_LONG: &[u8] =
    b"-ERR the reply is too long to be passed on: ask the key's coordinator (see KV.EXPLAIN)\r\n";

/// A peer by its seat.
pub(in crate::node) type PeerIndex = routes::PeerIndex;

/// Who asked, and so where the reply goes.
#[derive(Debug)]
pub(in crate::node) enum ReplyTo {
    /// A client of this node: a place among its connection's replies.
    Session { replies: Arc<Replies>, place: u64 },
    /// The same for so many writes, from this place on: each has a reply of its own, or all fail alike.
    Convoy { replies: Arc<Replies>, place: u64, count: u32 },
    /// A peer that forwarded the request, and its number there.
    Peer { peer: PeerIndex, id: u64 },
    /// A request of several parts: which of them this is.
    Part { gathering: Arc<Gathering>, index: usize },
    /// A client that watches keys: what they hold stays here, and it is told that all is well.
    Watch { watched: Arc<Watches>, from: usize, reply_to: Box<ReplyTo> },
    /// A client whose script or function was sought: only its turn comes.
    Sought(Arc<Sought>),
    /// Whoever asked a unit that publishes: it does so when it has succeeded. `by_peer`: the messages go by
    /// the node that asked, as all others of its client, and so in their order.
    Speaking { said: Vec<Said>, by_peer: bool, reply_to: Box<ReplyTo> },
    /// A request that waits again if it finds nothing.
    Waiting { waiting: Arc<Waiting>, id: WaitId },
}

impl ReplyTo {
    /// Whether a client's whole request is answered by that, here or at a peer.
    pub(in crate::node) fn is_whole(&self) -> bool {
        match self {
            ReplyTo::Session { .. } | ReplyTo::Peer { .. } => true,
            ReplyTo::Speaking { reply_to, .. } => reply_to.is_whole(),
            _ => false,
        }
    }

    /// The peer that asked, if one did.
    pub(in crate::node) fn peer(&self) -> Option<PeerIndex> {
        match self {
            ReplyTo::Peer { peer, .. } => Some(*peer),
            ReplyTo::Speaking { reply_to, .. } => reply_to.peer(),
            _ => None,
        }
    }
}

/// A write that was run here and waits for its acknowledgements.
#[derive(Debug)]
pub(in crate::node) struct Awaited {
    pub(in crate::node) tally: Tally,
    pub(in crate::node) reply_to: ReplyTo,
    pub(in crate::node) reply: ReplyBytes,
    pub(in crate::node) deadline: UnixMs,
}

/// Which operation waits for a peer's acknowledgement, once the batch has left.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) enum Waiter {
    /// The `n`-th of the batch's [`Awaited`] writes.
    Fresh(usize),
    /// An operation of the quorum machines.
    Quorum(Ticket),
}

/// Who waits for the `nth` change (from 1) that the batch sends to a peer.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct Wait {
    pub(in crate::node) nth: u64,
    pub(in crate::node) waiter: Waiter,
    /// The peer's place in the key's replica list.
    pub(in crate::node) place: u8,
}

/// What leaves for one peer.
#[derive(Debug, Default)]
pub(in crate::node) struct Outgoing {
    pub(in crate::node) frames: BytesMut,
    pub(in crate::node) reps: u64,
    pub(in crate::node) waits: Vec<Wait>,
    /// Whether anybody waits for any of it.
    pub(in crate::node) is_awaited: bool,
}

impl Outgoing {
    pub(in crate::node) fn send(&mut self, message: &Message<'_>) {
        message.encode(&mut self.frames);
        self.is_awaited = true;
    }

    /// Who waits for it says so.
    pub(in crate::node) fn replicate(&mut self, vnode: VnodeId, record: &[u8]) {
        Message::Rep { vnode, record }.encode(&mut self.frames);
        self.reps += 1;
    }
}

/// What leaves for each peer, by seats, as far as any was ever sent something.
#[derive(Debug, Default)]
pub(in crate::node) struct Outgoings(Vec<Outgoing>);

impl Outgoings {
    pub(in crate::node) fn to(&mut self, peer: PeerIndex) -> &mut Outgoing {
        let seat = usize::from(peer);
        if seat >= self.0.len() {
            self.0.resize_with(seat + 1, Outgoing::default);
        }
        &mut self.0[seat]
    }
}

impl Deref for Outgoings {
    type Target = [Outgoing];

    fn deref(&self) -> &[Outgoing] {
        &self.0
    }
}

/// The records that one command appended.
#[derive(Debug, Default)]
pub(in crate::node) struct Records {
    pub(in crate::node) bytes: BytesMut,
    pub(in crate::node) ends: SmallVec<[usize; 4]>,
    /// Whether a unit changed these keys: each lies in a vnode of its own.
    pub(in crate::node) is_of_unit: bool,
}

impl Records {
    pub(in crate::node) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.is_of_unit = false;
    }

    /// Everything appended since the last mark is one record.
    pub(in crate::node) fn mark(&mut self) {
        self.ends.push(self.bytes.len());
    }

    /// Makes one record of all, so that replicas take them as one change; unless they fit no frame.
    pub(in crate::node) fn unite(&mut self) {
        self.unite_from(0);
    }

    /// The same for the records from index `first` on.
    pub(in crate::node) fn unite_from(&mut self, first: usize) {
        let start = self.ends[..first].last().copied().unwrap_or(0);
        if self.ends.len() > first + 1 && self.bytes.len() - start < UNITED_SIZE_MAX {
            let mut united = BytesMut::with_capacity(self.bytes.len() + 8 * self.ends.len());
            united.extend_from_slice(&self.bytes[..start]);
            encode_unit(&mut united, self.iter().skip(first));
            self.bytes = united;
            self.ends.truncate(first);
            self.mark();
        }
    }

    pub(in crate::node) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.ends.iter().scan(0, |start, &end| {
            let record = &self.bytes[*start..end];
            *start = end;
            Some(record)
        })
    }
}

/// What a batch began, and what it learned: told once, when it leaves.
#[derive(Debug, Default)]
pub(in crate::node) struct Watched {
    pub(in crate::node) begun: Vec<Ticket>,
    /// How long answers took, in milliseconds.
    pub(in crate::node) took_ms: Vec<u64>,
}

/// The turn of the next in line.
#[derive(Debug)]
pub(in crate::node) struct Turn {
    pub(in crate::node) next: Ticket,
    /// What the read before it answered from, if it may have seen more than the next one.
    pub(in crate::node) floor: Option<Digest>,
}

/// Records of more bytes leave one by one, or their frame could be too long. The longest collection leaves
/// with what else its command changes.
const UNITED_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX - (1 << 20);

const _: () = assert!(COLLECTION_SIZE_MAX + 4 * KEY_SIZE_MAX < UNITED_SIZE_MAX);

/// See the head of this file.
#[derive(Debug)]
pub struct Batch {
    pub(in crate::node) now: UnixMs,
    /// The same moment by the clock that never jumps.
    pub(in crate::node) moment: Moment,
    pub(in crate::node) random: fastrand::Rng,
    /// The peer whose request is being run; none: a client's of this node.
    pub(in crate::node) asker: Option<PeerIndex>,
    pub(in crate::node) outgoing: Outgoings,
    pub(in crate::node) awaited: Vec<Awaited>,
    pub(in crate::node) records: Records,
    pub(in crate::node) leaving: Leaving,
    pub(in crate::node) posts: Posts,
    /// What is told of the keys that were changed.
    pub(in crate::node) notices: Notices,
    /// What the unit that ran last publishes if it succeeds.
    pub(in crate::node) said: Vec<Said>,
    /// What units have published: it leaves with the batch.
    pub(in crate::node) spoken: Vec<Said>,
    /// Peers that are sent what the batch publishes.
    pub(in crate::node) heard_at: SmallVec<[PeerIndex; 4]>,
    /// What has taken long of the request that is being run.
    pub(in crate::node) slow: Vec<Slow>,
    /// Whether that runs later or elsewhere, and its time is taken there.
    pub(in crate::node) is_put_off: bool,
    /// Set when the write being submitted has run on this node, so that only its reply is left.
    pub has_run: bool,
    /// What the log must hold before anything of this leaves.
    pub(in crate::node) commit: Commit,
    pub(in crate::node) looked: Looked,
    /// Keys that have changed here and that somebody waits for.
    pub(in crate::node) ready: VecDeque<Vec<u8>>,
    pub(in crate::node) turns: VecDeque<Turn>,
    pub(in crate::node) operations: Watched,
    pub(in crate::node) forwards: Watched,
    /// Until its changes are in the peers' streams.
    pub(in crate::node) stay: Stay,
}

impl Batch {
    pub(in crate::node) fn new(stays: &Arc<Stays>) -> Batch {
        Batch {
            now: UnixMs(0),
            moment: Moment(0),
            random: fastrand::Rng::new(),
            asker: None,
            outgoing: Outgoings::default(),
            awaited: Vec::new(),
            records: Records::default(),
            leaving: Leaving::default(),
            posts: Posts::default(),
            notices: Notices::default(),
            said: Vec::new(),
            spoken: Vec::new(),
            heard_at: SmallVec::new(),
            slow: Vec::new(),
            is_put_off: false,
            has_run: false,
            commit: Commit::default(),
            looked: Looked::default(),
            ready: VecDeque::new(),
            turns: VecDeque::new(),
            operations: Watched::default(),
            forwards: Watched::default(),
            stay: Stay::new(stays),
        }
    }

    /// The moment of this batch.
    pub fn now(&self) -> UnixMs {
        self.now
    }

    /// Whether the time of what was run last is taken later or elsewhere; begins anew.
    pub fn take_put_off(&mut self) -> bool {
        std::mem::take(&mut self.is_put_off)
    }

    pub(in crate::node) fn to(&mut self, peer: PeerIndex) -> &mut Outgoing {
        self.outgoing.to(peer)
    }

    /// Brings `reply` to whoever asked.
    pub(in crate::node) fn settle(
        &mut self,
        reply_to: ReplyTo,
        status: FwdStatus,
        reply: ReplyBytes,
    ) {
        match reply_to {
            ReplyTo::Session { replies, place } => self.leaving.fill(replies, place, reply),
            ReplyTo::Convoy { replies, place, count } => match status {
                FwdStatus::Ok => self.leaving.fill_many(replies, place, count, reply),
                _ => self.leaving.fill_each(&replies, place, count, &reply),
            },
            ReplyTo::Peer { peer, id } => {
                let reply = if reply.len() > FORWARD_SIZE_MAX { TOO_LONG } else { &reply };
                self.to(peer).send(&Message::FwdReply { id, status, reply });
            }
            ReplyTo::Part { gathering, index } => {
                if let Some((reply_to, reply)) = gathering.part(index, status, reply) {
                    self.settle(reply_to, FwdStatus::Ok, reply);
                }
            }
            ReplyTo::Watch { watched, from, reply_to } => {
                let reply = watched.hear(from, &reply);
                self.settle(*reply_to, status, reply);
            }
            ReplyTo::Sought(sought) => {
                if let Some((replies, place)) = sought.hear(&reply) {
                    self.leaving.fill(replies, place, ReplyBytes::new());
                }
            }
            ReplyTo::Speaking { said, by_peer, reply_to } => {
                match reply_to.peer().filter(|_| by_peer) {
                    _ if status != FwdStatus::Ok => {}
                    Some(peer) => said.iter().for_each(|said| {
                        let Said { kind, channel, text } = said;
                        let kind = kind.code() | POSTED_FOR_ALL;
                        self.to(peer).send(&Message::Posted { kind, channel, text });
                    }),
                    None => self.spoken.extend(said),
                }
                self.settle(*reply_to, status, reply);
            }
            ReplyTo::Waiting { waiting, id } => {
                if let Some((reply_to, reply)) = waiting.settled(id, status, reply) {
                    self.settle(reply_to, status, reply);
                }
            }
        }
    }
}
