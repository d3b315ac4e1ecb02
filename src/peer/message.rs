//! The messages of the peer protocol, and their encoding.
//!
//! A message is one frame:
//!
//! ```text
//! | size u32 | kind u8 | fixed fields, little-endian | at most one byte string, to the end |
//!            '------------------ size counts these ----------------------------------------'
//! ```
//!
//! Decoding borrows from the read buffer and encoding appends to an existing buffer, so a frame
//! needs no allocation on either side. The payloads (records, requests, exchanges, gossip) are
//! opaque here; the modules that produce them define their meaning.

pub mod forward;
mod kind;
pub mod pop;

use bytes::BytesMut;

use kvorum_base::hash::Digest;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use forward::{ForwardOptions, FwdStatus};

/// Bytes before the kind: the frame's size.
pub(crate) const SIZE_PREFIX: usize = 4;

/// Largest size prefix, kind and fixed fields of any message ([`Message::Check`]'s 32 bytes fit).
const HEADER_SIZE_MAX: usize = 48;

/// Flag in the id of a [`Message::Put`]: the record is part of an exchange.
pub const PUT_FROM_EXCHANGE: u64 = 1 << 63;

/// The id of an exchange's [`Message::Put`] that needs no acknowledgement.
pub const PUT_NO_ACK: u64 = u64::MAX;

/// Flag in the kind of a [`Message::Publish`]: the receiver must publish it to all nodes, because
/// it comes from a transaction of the receiver's own client.
pub const PUBLISH_TO_ALL: u8 = 128;

/// Flag of [`Message::Check`]: on a mismatch, return the full record however large it is.
pub const CHECK_FULL_RECORD: u8 = 1;

/// Flag of [`Message::Check`]: a returned record must not overtake the transactions that are on
/// their way to the sender. Earlier releases ignore it.
pub const CHECK_BEHIND_STREAMS: u8 = 2;

/// Flag in the id of a [`Message::Check`], for the sender's own use: it belongs to a digest read.
pub const CHECK_DIGEST_READ: u64 = 1 << 63;

/// A replica's response to a [`Message::Check`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckResponse<'a> {
    /// The replica has the same state.
    Same,
    /// The replica has this record instead; empty if it has nothing.
    Differs(&'a [u8]),
    /// The replica has a different, large entry; this is its encoded summary
    /// (`causality::summary::EntrySummary`).
    Summary(&'a [u8]),
    /// The replica is recovering: its response does not count toward any quorum.
    NotQuorumEligible,
}

/// One message between peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Message<'a> {
    /// A replicated change. Every `Rep` has an implicit stream sequence number that both ends
    /// count: from 1 in each sender process, and on a new link from the number in `Resume`.
    Rep {
        /// The vnode of the record's key.
        vnode: VnodeId,
        /// The record, as stored in the WAL.
        record: &'a [u8],
    },
    /// A placeholder in the stream for a change whose record follows in [`RepPart`](Self::RepPart)
    /// messages, interleaved with others. It counts as a `Rep`. Sent only to peers that support it.
    RepDeferred {
        /// The vnode of the record's key.
        vnode: VnodeId,
        /// The record's size in bytes.
        size: u32,
    },
    /// The next bytes of the oldest incomplete record.
    RepPart {
        /// The raw bytes.
        bytes: &'a [u8],
    },
    /// Cumulative acknowledgement: every `Rep` up to this stream sequence number is stored.
    RepAck {
        /// The highest number that is stored together with all earlier ones.
        upto: u64,
    },
    /// Like `RepAck`, except for some changes that take longer. Sent only to peers that support it.
    RepAckExcept {
        /// As in `RepAck`.
        upto: u64,
        /// The sequence numbers that are not stored yet, a u64 each.
        pending: &'a [u8],
    },
    /// A client request forwarded to the vnode's coordinator.
    Fwd {
        /// The request id, echoed in the reply.
        id: u64,
        /// How to route and run it.
        options: ForwardOptions,
        /// Milliseconds until the request times out; 0: it blocks until [`Self::FwdCancel`].
        deadline_ms: u32,
        /// The request as the client sent it, in RESP.
        request: &'a [u8],
    },
    /// Opens a session with the leader of a `linear` group, on this link.
    OpenSession {
        /// The group's number.
        group: u64,
        /// The session's random id.
        session: u64,
        /// The only term in which its requests may run.
        term: u64,
    },
    /// A `Fwd` in such a session. It runs at the receiver or nowhere.
    #[expect(missing_docs, reason = "as in `Fwd` and `OpenSession`")]
    SessionFwd {
        id: u64,
        options: ForwardOptions,
        deadline_ms: u32,
        session: u64,
        /// Whether its reply is to be logged with it.
        wants_receipt: bool,
        request: &'a [u8],
    },
    /// Begins a step of a chain: the next followers run only if earlier requests have. Sent only to
    /// peers that support it.
    ChainStep {
        /// So many forwarded requests directly before it must have run.
        count: u32,
    },
    /// What `$` means in a forwarded XREAD, also if that is sent again.
    PinnedArgument {
        /// The request id.
        id: u64,
        /// The position of the argument.
        index: u32,
        /// The id of the stream's last entry.
        value: &'a [u8],
    },
    /// Whether a forwarded blocking write has run.
    Pop {
        /// The request id.
        id: u64,
        /// What is said about it.
        step: pop::PopStep,
    },
    /// The sender of a `Fwd` has stopped waiting. The receiver replies at once, unless it already
    /// has.
    FwdCancel {
        /// The request id.
        id: u64,
        /// The reason, defined by the `node` module.
        reason: u8,
    },
    /// Asks for the whole entry of a key, because a dependent record of it cannot be merged.
    EntryRequest {
        /// The id for `EntrySent`; 0 if no answer is needed.
        id: u64,
        /// The key.
        key: &'a [u8],
    },
    /// Follows the entries of an `EntryRequest`, and of all earlier ones.
    EntrySent {
        /// The request's id.
        id: u64,
    },
    /// The reply to a `Fwd`.
    FwdReply {
        /// The request id.
        id: u64,
        /// Whether it ran.
        status: FwdStatus,
        /// The reply in RESP.
        reply: &'a [u8],
    },
    /// A digest check: asks whether the receiver has the same state of this key.
    Check {
        /// The request id, echoed in the reply.
        id: u64,
        /// The key's vnode.
        vnode: VnodeId,
        /// [`CHECK_FULL_RECORD`] and [`CHECK_BEHIND_STREAMS`].
        flags: u8,
        /// The digest of the sender's state.
        digest: Digest,
        /// The key.
        key: &'a [u8],
    },
    /// The reply to a `Check`.
    CheckReply {
        /// The request id.
        id: u64,
        /// Whether the state matches, or what the replica has instead.
        verdict: CheckResponse<'a>,
    },
    /// A record to merge outside the replication stream (write-back, repair).
    Put {
        /// The id for the acknowledgement, possibly with [`PUT_FROM_EXCHANGE`], or [`PUT_NO_ACK`].
        id: u64,
        /// The vnode of the record's key.
        vnode: VnodeId,
        /// The whole record.
        record: &'a [u8],
    },
    /// A `Put` in an exchange, whose sender has no other data for the key up to its GC watermark.
    /// Sent only to peers that support [watermarks](Self::GcWatermarks).
    PutWithWatermark {
        /// As in `Put`.
        id: u64,
        /// As in `Put`.
        vnode: VnodeId,
        /// The sender's encoded watermark for the vnode. One with
        /// authors has a size prefix, and a message kind of its own.
        gc_watermark: &'a [u8],
        /// As in `Put`.
        record: &'a [u8],
    },
    /// A message about the GC watermarks of the sender's vnodes
    /// (`anti_entropy::gc_watermark::WatermarkMessage`). The first release does not
    /// support it.
    GcWatermarks {
        /// The encoded message.
        body: &'a [u8],
    },
    /// A `anti_entropy::author_progress::ProgressReport`. Sent only to peers that support
    /// author watermarks.
    AuthorProgress {
        /// The encoded report.
        body: &'a [u8],
    },
    /// A request or an answer of `anti_entropy::key_copy`. Sent only to peers that support it.
    KeyCopy {
        /// The encoded message.
        body: &'a [u8],
    },
    /// A `anti_entropy::expiry_proof::ProofMessage`. Sent only to peers that support it.
    ExpiryProof {
        /// The encoded message.
        body: &'a [u8],
    },
    /// A `membership::member_settings::SettingsMessage`. Sent only to peers that support it.
    MemberSettings {
        /// The encoded message.
        body: &'a [u8],
    },
    /// Whether the sender holds an upgrade open. Sent only to peers that support it.
    Upgrade {
        /// A `membership::upgrade::UpgradeStance`.
        stance: u8,
    },
    /// Keys that clients have read at the sender. Sent only to peers that support read reports.
    ReadReport {
        /// For each, its vnode in two bytes and its hash in eight.
        reads: &'a [u8],
    },
    /// The sender's fork. Sent only to peers that have a lineage.
    Fork {
        /// The fork.
        fork: u64,
        /// Whether the sender has started it just now.
        is_new: bool,
    },
    /// The history of the sender's data directory. Sent only to peers that have one.
    History {
        /// The encoded claim.
        body: &'a [u8],
    },
    /// Asks whether the receiver holds some values that another replica omits. Sent only to peers
    /// that vote.
    Poll {
        /// The poll's id, and the encoded questions.
        body: &'a [u8],
    },
    /// The reply to a [`Message::Poll`].
    Votes {
        /// The poll's id, and one vote for each question.
        body: &'a [u8],
    },
    /// The resume points that the sender knows. Sent only to
    /// peers that have a lineage.
    ResumePoints {
        /// The encoded points.
        body: &'a [u8],
    },
    /// Asks for a reply once a third node has the receiver's stream so far. Sent only to peers that
    /// run multi-key commands whole.
    Barrier {
        /// The id for `BarrierPassed`.
        id: u64,
        /// The third node.
        target: NodeId,
        /// Whether the sender's link to it is new, so that the receiver may be about to have one.
        is_link_new: bool,
    },
    /// The reply to a `Barrier`.
    BarrierPassed {
        /// The barrier's id.
        id: u64,
        /// Whether the third node may lack some of the stream, for want of a link.
        is_cut_off: bool,
    },
    /// Asks for `KnownWrites`. Sent only to peers that know `Barrier`.
    KnownWritesRequest,
    /// The receiver may lack transactions that the sender cannot resend. Sent only to peers that
    /// know `Barrier`.
    TxnsOmitted,
    /// The reply to a forwarded write, which holds once the receiver has logged all earlier changes.
    EarlyReply {
        /// The request id.
        id: u64,
        /// The reply in RESP.
        reply: &'a [u8],
    },
    /// A client waits for the acknowledgement of the earlier changes, so it must not be delayed.
    AckRequest,
    /// The writes that the sender is sure to have.
    KnownWrites {
        /// Encoded by `anti_entropy::known_writes`.
        body: &'a [u8],
    },
    /// The acknowledgement of a `Put`.
    PutAck {
        /// The id of the `Put`.
        id: u64,
        /// Whether the record is stored and the replica is quorum-eligible.
        ok: bool,
    },
    /// One step of a Merkle tree exchange.
    Tree {
        /// The vnode being compared.
        vnode: VnodeId,
        /// The kind of step, defined by the exchange state machine.
        kind: u8,
        /// The encoded step.
        body: &'a [u8],
    },
    /// A keepalive probe. The link sends and answers these itself; the handler never sees them.
    Ping {
        /// The sender's monotonic time in microseconds, echoed in the `Pong`.
        sent_at_us: u64,
    },
    /// The reply to a `Ping`.
    Pong {
        /// The time from the `Ping`.
        sent_at_us: u64,
    },
    /// A node's own status (recovering or not, …).
    Status {
        /// The encoded status, defined by the `node` module.
        body: &'a [u8],
    },
    /// A gossip message, sent on the gossip connection.
    Gossip {
        /// The payload from the membership state machine.
        body: &'a [u8],
    },
    /// The same as a change of the previous one.
    GossipDelta {
        /// The changed bytes.
        delta: &'a [u8],
    },
    /// Changes in the sender's subscriber counts per channel and pattern; the first message has all
    /// of them. Like the next two, sent only to peers that support it.
    Subscriptions {
        /// The number of changes so far.
        upto: u64,
        /// The encoded changes, defined by the `node` module.
        body: &'a [u8],
    },
    /// The acknowledgement of a `Subscriptions` message.
    SubscriptionsAck {
        /// The number from that message.
        upto: u64,
    },
    /// A pub/sub message for the receiver's clients.
    Publish {
        /// The kind of channel, defined by the `node` module.
        kind: u8,
        /// The channel's name.
        channel: &'a [u8],
        /// The message.
        text: &'a [u8],
    },
    /// Announces a graceful shutdown; the last message on a link. The link handles it itself.
    Goodbye,
    /// The sender's replication stream resumes after this change.
    Resume {
        /// The stream sequence number of the last change before the next one.
        after: u64,
        /// Whether earlier changes may never have been sent, so that the receiver must run
        /// anti-entropy with the sender.
        gap: bool,
    },
    /// Marks the end of the resent backlog. Always acknowledged by a `RepAck`.
    CaughtUp {
        /// The stream sequence number of the last change so far.
        upto: u64,
    },
    /// Other messages overtake the sender's changes until the next `CaughtUp`.
    FallenBehind,
    /// The sender has completed anti-entropy with the receiver, which had reported a gap.
    GapRepaired {
        /// The sequence number from the `Resume` that reported it.
        after: u64,
    },
    /// The sender's topology document; if empty, a request for the receiver's. Sent only to peers
    /// that have requested it or have reported knowing of a later one.
    Topology {
        /// The document (`ring::topology`).
        body: &'a [u8],
    },
    /// A message for the metadata Raft group (`meta::message`). Sent only to peers that
    /// support it.
    Meta {
        /// The encoded message.
        body: &'a [u8],
    },
    /// A `coordinator::region_report::RegionMessage`. Sent only to peers that support it.
    Region {
        /// The encoded message.
        body: &'a [u8],
    },
    /// A message, or part of one, for a group of level `linear`. Sent only while such a group
    /// exists, so all members support it.
    Linear {
        /// The group's number, the message's kind and its content.
        body: &'a [u8],
    },
}

/// A frame's header, assembled on the stack so that a frame takes two copies.
struct MessageHeader {
    bytes: [u8; HEADER_SIZE_MAX],
    len: usize,
}

impl WireWrite for MessageHeader {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }
}

impl MessageHeader {
    #[inline]
    fn new(kind: u8) -> MessageHeader {
        let mut header = MessageHeader { bytes: [0; HEADER_SIZE_MAX], len: SIZE_PREFIX };
        header.put_u8(kind);
        header
    }

    /// Appends the frame made of this header and `tail`.
    #[inline]
    fn finish(mut self, tail: &[u8], out: &mut BytesMut) {
        let size = frame_size(self.len - SIZE_PREFIX + tail.len());
        self.bytes[..SIZE_PREFIX].copy_from_slice(&size);
        out.reserve(self.len + tail.len());
        out.extend_from_slice(&self.bytes[..self.len]);
        out.extend_from_slice(tail);
    }

    /// The same with two byte strings, the first of which gets a size prefix.
    fn finish_pair(mut self, first: &[u8], tail: &[u8], out: &mut BytesMut) {
        let start = out.len();
        self.put(&frame_size(first.len()));
        self.finish(first, out);
        out.extend_from_slice(tail);
        let size = frame_size(out.len() - start - SIZE_PREFIX);
        out[start..start + SIZE_PREFIX].copy_from_slice(&size);
    }
}

/// Sets `wants_receipt` in the encoded [`Message::SessionFwd`] at the start of `frames`.
pub fn request_receipt(frames: &mut [u8]) {
    debug_assert_eq!(frames[SIZE_PREFIX], kind::SESSION_FWD);
    // After the kind, the id, the options, the deadline and the session.
    frames[SIZE_PREFIX + 1 + 8 + 3 + 4 + 8] = 1;
}

fn frame_size(size: usize) -> [u8; SIZE_PREFIX] {
    // Far above every limit: such a frame would be a bug.
    u32::try_from(size).expect("a frame is smaller than 4 GiB").to_le_bytes()
}

impl<'a> Message<'a> {
    /// Whether this is a response to a request, or a sign that the sender is working on one.
    pub const fn is_response(&self) -> bool {
        matches!(
            self,
            Message::RepAck { .. }
                | Message::RepAckExcept { .. }
                | Message::FwdReply { .. }
                | Message::EarlyReply { .. }
                | Message::CheckReply { .. }
                | Message::PutAck { .. }
                | Message::Status { .. }
        )
    }

    /// Appends this message's frame to `out`.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut) {
        match *self {
            Message::Rep { vnode, record } => {
                out.extend_from_slice(&rep_header(vnode, record.len()));
                out.extend_from_slice(record);
            }
            Message::RepDeferred { vnode, size } => {
                let mut header = MessageHeader::new(kind::REP_DEFERRED);
                header.put_u16(vnode.0);
                header.put_u32(size);
                header.finish(&[], out);
            }
            Message::RepPart { bytes } => MessageHeader::new(kind::REP_PART).finish(bytes, out),
            Message::RepAck { upto } => header_with_u64(kind::REP_ACK, upto).finish(&[], out),
            Message::RepAckExcept { upto, pending } => {
                header_with_u64(kind::REP_ACK_EXCEPT, upto).finish(pending, out)
            }
            Message::Fwd { id, options, deadline_ms, request } => {
                let mut header = header_with_u64(kind::FWD, id);
                header.put(&options.encode());
                header.put_u32(deadline_ms);
                header.finish(request, out);
            }
            Message::ChainStep { count } => {
                MessageHeader::new(kind::CHAIN_STEP).finish(&count.to_le_bytes(), out);
            }
            Message::PinnedArgument { id, index, value } => {
                let mut header = header_with_u64(kind::PINNED_ARGUMENT, id);
                header.put_u32(index);
                header.finish(value, out);
            }
            Message::Pop { id, step } => {
                let mut header = MessageHeader::new(kind::POP);
                step.encode(&mut header);
                header.finish(&id.to_le_bytes(), out);
            }
            Message::OpenSession { group, session, term } => {
                let mut header = header_with_u64(kind::OPEN_SESSION, group);
                header.put_u64(session);
                header.finish(&term.to_le_bytes(), out);
            }
            Message::SessionFwd { id, options, deadline_ms, session, wants_receipt, request } => {
                let mut header = header_with_u64(kind::SESSION_FWD, id);
                header.put(&options.encode());
                header.put_u32(deadline_ms);
                header.put_u64(session);
                header.put_u8(wants_receipt.into());
                header.finish(request, out);
            }
            Message::EntryRequest { id, key } => {
                header_with_u64(kind::ENTRY_REQUEST, id).finish(key, out);
            }
            Message::EntrySent { id } => header_with_u64(kind::ENTRY_SENT, id).finish(&[], out),
            Message::FwdCancel { id, reason } => {
                let mut header = header_with_u64(kind::FWD_CANCEL, id);
                header.put_u8(reason);
                header.finish(&[], out);
            }
            Message::FwdReply { id, status, reply } => {
                let mut header = header_with_u64(kind::FWD_REPLY, id);
                header.put_u8(status.code());
                header.finish(reply, out);
            }
            Message::Check { id, vnode, flags, digest, key } => {
                let mut header = header_with_u64(kind::CHECK, id);
                header.put_u16(vnode.0);
                header.put_u8(flags);
                header.put_u128(digest.0);
                header.finish(key, out);
            }
            Message::CheckReply { id, verdict } => encode_check_reply(id, verdict, out),
            Message::Put { id, vnode, record } => {
                let mut header = header_with_u64(kind::PUT, id);
                header.put_u16(vnode.0);
                header.finish(record, out);
            }
            Message::PutWithWatermark { id, vnode, gc_watermark, record }
                if gc_watermark.len() != size_of::<u64>() =>
            {
                let mut header = header_with_u64(kind::PUT_WITH_AUTHORS, id);
                header.put_u16(vnode.0);
                header.finish_pair(gc_watermark, record, out);
            }
            Message::PutWithWatermark { id, vnode, gc_watermark, record } => {
                let mut header = header_with_u64(kind::PUT_WITH_WATERMARK, id);
                header.put_u16(vnode.0);
                header.put(gc_watermark);
                header.finish(record, out);
            }
            Message::GcWatermarks { body } => {
                MessageHeader::new(kind::GC_WATERMARKS).finish(body, out)
            }
            Message::ReadReport { reads } => {
                MessageHeader::new(kind::READ_REPORT).finish(reads, out)
            }
            Message::AuthorProgress { body } => {
                MessageHeader::new(kind::AUTHOR_PROGRESS).finish(body, out)
            }
            Message::ExpiryProof { body } => {
                MessageHeader::new(kind::EXPIRY_PROOF).finish(body, out)
            }
            Message::MemberSettings { body } => {
                MessageHeader::new(kind::MEMBER_SETTINGS).finish(body, out)
            }
            Message::Upgrade { stance } => MessageHeader::new(kind::UPGRADE).finish(&[stance], out),
            Message::Fork { fork, is_new } => {
                header_with_u64(kind::FORK, fork).finish(&[u8::from(is_new)], out)
            }
            Message::PutAck { id, ok } => {
                let mut header = header_with_u64(kind::PUT_ACK, id);
                header.put_u8(u8::from(ok));
                header.finish(&[], out);
            }
            Message::Tree { vnode, kind, body } => {
                let mut header = MessageHeader::new(kind::TREE);
                header.put_u16(vnode.0);
                header.put_u8(kind);
                header.finish(body, out);
            }
            Message::Ping { sent_at_us } => {
                header_with_u64(kind::PING, sent_at_us).finish(&[], out)
            }
            Message::Pong { sent_at_us } => {
                header_with_u64(kind::PONG, sent_at_us).finish(&[], out)
            }
            Message::Status { body } => MessageHeader::new(kind::STATUS).finish(body, out),
            Message::Gossip { body } => MessageHeader::new(kind::GOSSIP).finish(body, out),
            Message::GossipDelta { delta } => {
                MessageHeader::new(kind::GOSSIP_DELTA).finish(delta, out)
            }
            Message::Goodbye => MessageHeader::new(kind::GOODBYE).finish(&[], out),
            Message::FallenBehind => MessageHeader::new(kind::FALLEN_BEHIND).finish(&[], out),
            Message::Resume { after, gap } => {
                let mut header = header_with_u64(kind::RESUME, after);
                header.put_u8(u8::from(gap));
                header.finish(&[], out);
            }
            Message::CaughtUp { upto } => header_with_u64(kind::CAUGHT_UP, upto).finish(&[], out),
            Message::GapRepaired { after } => {
                header_with_u64(kind::GAP_REPAIRED, after).finish(&[], out)
            }
            Message::Subscriptions { upto, body } => {
                header_with_u64(kind::SUBSCRIPTIONS, upto).finish(body, out)
            }
            Message::SubscriptionsAck { upto } => {
                header_with_u64(kind::SUBSCRIPTIONS_ACK, upto).finish(&[], out)
            }
            Message::Topology { body } => MessageHeader::new(kind::TOPOLOGY).finish(body, out),
            Message::Linear { body } => MessageHeader::new(kind::LINEAR).finish(body, out),
            Message::History { body } => MessageHeader::new(kind::HISTORY).finish(body, out),
            Message::Poll { body } => MessageHeader::new(kind::POLL).finish(body, out),
            Message::KeyCopy { body } => MessageHeader::new(kind::KEY_COPY).finish(body, out),
            Message::Votes { body } => MessageHeader::new(kind::VOTES).finish(body, out),
            Message::ResumePoints { body } => {
                MessageHeader::new(kind::RESUME_POINTS).finish(body, out)
            }
            Message::Barrier { id, target, is_link_new } => {
                let [low, high] = target.0.to_le_bytes();
                header_with_u64(kind::BARRIER, id).finish(&[low, high, is_link_new.into()], out)
            }
            Message::BarrierPassed { id, is_cut_off } => {
                header_with_u64(kind::BARRIER_PASSED, id).finish(&[is_cut_off.into()], out)
            }
            Message::EarlyReply { id, reply } => {
                header_with_u64(kind::EARLY_REPLY, id).finish(reply, out)
            }
            Message::AckRequest => MessageHeader::new(kind::ACK_REQUEST).finish(&[], out),
            Message::TxnsOmitted => MessageHeader::new(kind::TXNS_OMITTED).finish(&[], out),
            Message::KnownWritesRequest => {
                MessageHeader::new(kind::KNOWN_WRITES_REQUEST).finish(&[], out)
            }
            Message::KnownWrites { body } => {
                MessageHeader::new(kind::KNOWN_WRITES).finish(body, out)
            }
            Message::Region { body } => MessageHeader::new(kind::REGION).finish(body, out),
            Message::Meta { body } => MessageHeader::new(kind::META).finish(body, out),
            Message::Publish { kind, channel, text } => {
                let mut header = MessageHeader::new(kind::PUBLISH);
                header.put_u8(kind);
                header.finish_pair(channel, text, out);
            }
        }
    }

    /// Decodes a frame's kind and body (without the size prefix).
    ///
    /// Never panics or allocates, whatever the input.
    #[inline]
    pub fn decode(frame: &'a [u8]) -> Result<Message<'a>, WireError> {
        let mut cursor = Cursor::new(frame);
        Ok(match cursor.u8()? {
            kind::REP => Message::Rep { vnode: VnodeId(cursor.u16()?), record: cursor.rest() },
            kind::REP_DEFERRED => {
                let (vnode, size) = (VnodeId(cursor.u16()?), cursor.u32()?);
                cursor.end()?;
                Message::RepDeferred { vnode, size }
            }
            kind::REP_PART => Message::RepPart { bytes: cursor.rest() },
            kind::REP_ACK => Message::RepAck { upto: read_final_u64(cursor)? },
            kind::REP_ACK_EXCEPT => {
                Message::RepAckExcept { upto: cursor.u64()?, pending: cursor.rest() }
            }
            kind::FWD => Message::Fwd {
                id: cursor.u64()?,
                options: ForwardOptions::decode([cursor.u8()?, cursor.u8()?, cursor.u8()?]),
                deadline_ms: cursor.u32()?,
                request: cursor.rest(),
            },
            kind::CHAIN_STEP => {
                let count = cursor.u32()?;
                cursor.end()?;
                Message::ChainStep { count }
            }
            kind::PINNED_ARGUMENT => Message::PinnedArgument {
                id: cursor.u64()?,
                index: cursor.u32()?,
                value: cursor.rest(),
            },
            kind::POP => {
                let step = pop::PopStep::decode(&mut cursor)?;
                Message::Pop { id: read_final_u64(cursor)?, step }
            }
            kind::OPEN_SESSION => {
                let (group, session, term) = (cursor.u64()?, cursor.u64()?, cursor.u64()?);
                cursor.end()?;
                Message::OpenSession { group, session, term }
            }
            kind::SESSION_FWD => Message::SessionFwd {
                id: cursor.u64()?,
                options: ForwardOptions::decode([cursor.u8()?, cursor.u8()?, cursor.u8()?]),
                deadline_ms: cursor.u32()?,
                session: cursor.u64()?,
                wants_receipt: cursor.u8()? != 0,
                request: cursor.rest(),
            },
            kind::ENTRY_REQUEST => Message::EntryRequest { id: cursor.u64()?, key: cursor.rest() },
            kind::ENTRY_SENT => {
                let id = cursor.u64()?;
                cursor.end()?;
                Message::EntrySent { id }
            }
            kind::FWD_CANCEL => {
                let (id, reason) = (cursor.u64()?, cursor.u8()?);
                cursor.end()?;
                Message::FwdCancel { id, reason }
            }
            kind::FWD_REPLY => Message::FwdReply {
                id: cursor.u64()?,
                status: FwdStatus::from_code(cursor.u8()?)?,
                reply: cursor.rest(),
            },
            kind::CHECK => Message::Check {
                id: cursor.u64()?,
                vnode: VnodeId(cursor.u16()?),
                flags: cursor.u8()?,
                digest: Digest(cursor.u128()?),
                key: cursor.rest(),
            },
            kind::CHECK_REPLY => {
                Message::CheckReply { id: cursor.u64()?, verdict: verdict(cursor)? }
            }
            kind::PUT => Message::Put {
                id: cursor.u64()?,
                vnode: VnodeId(cursor.u16()?),
                record: cursor.rest(),
            },
            kind::PUT_WITH_WATERMARK => Message::PutWithWatermark {
                id: cursor.u64()?,
                vnode: VnodeId(cursor.u16()?),
                gc_watermark: cursor.take(size_of::<u64>())?,
                record: cursor.rest(),
            },
            kind::PUT_WITH_AUTHORS => {
                let (id, vnode, size) = (cursor.u64()?, VnodeId(cursor.u16()?), cursor.u32()?);
                let gc_watermark = cursor.take(size as usize)?;
                Message::PutWithWatermark { id, vnode, gc_watermark, record: cursor.rest() }
            }
            kind::READ_REPORT => Message::ReadReport { reads: cursor.rest() },
            kind::AUTHOR_PROGRESS => Message::AuthorProgress { body: cursor.rest() },
            kind::EXPIRY_PROOF => Message::ExpiryProof { body: cursor.rest() },
            kind::MEMBER_SETTINGS => Message::MemberSettings { body: cursor.rest() },
            kind::UPGRADE => {
                let stance = cursor.u8()?;
                cursor.end()?;
                Message::Upgrade { stance }
            }
            kind::FORK => Message::Fork { fork: cursor.u64()?, is_new: read_final_bool(cursor)? },
            kind::GC_WATERMARKS => Message::GcWatermarks { body: cursor.rest() },
            kind::PUT_ACK => Message::PutAck { id: cursor.u64()?, ok: read_final_bool(cursor)? },
            kind::TREE => Message::Tree {
                vnode: VnodeId(cursor.u16()?),
                kind: cursor.u8()?,
                body: cursor.rest(),
            },
            kind::PING => Message::Ping { sent_at_us: read_final_u64(cursor)? },
            kind::PONG => Message::Pong { sent_at_us: read_final_u64(cursor)? },
            kind::STATUS => Message::Status { body: cursor.rest() },
            kind::GOSSIP => Message::Gossip { body: cursor.rest() },
            kind::GOSSIP_DELTA => Message::GossipDelta { delta: cursor.rest() },
            kind::GOODBYE => cursor.end().map(|()| Message::Goodbye)?,
            kind::FALLEN_BEHIND => cursor.end().map(|()| Message::FallenBehind)?,
            kind::RESUME => Message::Resume { after: cursor.u64()?, gap: read_final_bool(cursor)? },
            kind::CAUGHT_UP => Message::CaughtUp { upto: read_final_u64(cursor)? },
            kind::GAP_REPAIRED => Message::GapRepaired { after: read_final_u64(cursor)? },
            kind::SUBSCRIPTIONS => {
                Message::Subscriptions { upto: cursor.u64()?, body: cursor.rest() }
            }
            kind::SUBSCRIPTIONS_ACK => Message::SubscriptionsAck { upto: read_final_u64(cursor)? },
            kind::TOPOLOGY => Message::Topology { body: cursor.rest() },
            kind::LINEAR => Message::Linear { body: cursor.rest() },
            kind::HISTORY => Message::History { body: cursor.rest() },
            kind::POLL => Message::Poll { body: cursor.rest() },
            kind::KEY_COPY => Message::KeyCopy { body: cursor.rest() },
            kind::VOTES => Message::Votes { body: cursor.rest() },
            kind::RESUME_POINTS => Message::ResumePoints { body: cursor.rest() },
            kind::BARRIER => {
                let (id, target) = (cursor.u64()?, NodeId(cursor.u16()?));
                let is_link_new = cursor.u8()? != 0;
                cursor.end()?;
                Message::Barrier { id, target, is_link_new }
            }
            kind::BARRIER_PASSED => {
                let (id, is_cut_off) = (cursor.u64()?, cursor.u8()? != 0);
                cursor.end()?;
                Message::BarrierPassed { id, is_cut_off }
            }
            kind::EARLY_REPLY => Message::EarlyReply { id: cursor.u64()?, reply: cursor.rest() },
            kind::ACK_REQUEST => {
                cursor.end()?;
                Message::AckRequest
            }
            kind::TXNS_OMITTED => {
                cursor.end()?;
                Message::TxnsOmitted
            }
            kind::KNOWN_WRITES_REQUEST => {
                cursor.end()?;
                Message::KnownWritesRequest
            }
            kind::KNOWN_WRITES => Message::KnownWrites { body: cursor.rest() },
            kind::REGION => Message::Region { body: cursor.rest() },
            kind::META => Message::Meta { body: cursor.rest() },
            kind::PUBLISH => {
                let (kind, name_size) = (cursor.u8()?, cursor.u32()? as usize);
                Message::Publish { kind, channel: cursor.take(name_size)?, text: cursor.rest() }
            }
            _ => return Err(WireError::Malformed("kind of message")),
        })
    }
}

/// Whether a frame, including its size prefix, is a [`Message::Rep`].
#[inline]
pub(super) fn is_rep(frame: &[u8]) -> bool {
    frame.get(SIZE_PREFIX) == Some(&kind::REP)
}

/// The vnode and record of a frame, including its size prefix, if it is a [`Message::Rep`].
pub(super) fn decode_rep(frame: &[u8]) -> Option<(VnodeId, &[u8])> {
    match Message::decode(frame.get(SIZE_PREFIX..)?) {
        Ok(Message::Rep { vnode, record }) => Some((vnode, record)),
        _ => None,
    }
}

/// What precedes a record of `size` bytes in the frame of a [`Message::Rep`].
#[inline]
pub fn rep_header(vnode: VnodeId, size: usize) -> [u8; 7] {
    let ([a, b, c, d], [low, high]) = (frame_size(3 + size), vnode.0.to_le_bytes());
    [a, b, c, d, kind::REP, low, high]
}

#[inline]
fn header_with_u64(kind: u8, number: u64) -> MessageHeader {
    let mut header = MessageHeader::new(kind);
    header.put_u64(number);
    header
}

fn encode_check_reply(id: u64, verdict: CheckResponse<'_>, out: &mut BytesMut) {
    let mut header = header_with_u64(kind::CHECK_REPLY, id);
    let (code, record): (u8, &[u8]) = match verdict {
        CheckResponse::Same => (0, &[]),
        CheckResponse::Differs(record) => (1, record),
        CheckResponse::NotQuorumEligible => (2, &[]),
        CheckResponse::Summary(summary) => (3, summary),
    };
    header.put_u8(code);
    header.finish(record, out);
}

fn verdict(mut cursor: Cursor<'_>) -> Result<CheckResponse<'_>, WireError> {
    match cursor.u8()? {
        0 => cursor.end().map(|()| CheckResponse::Same),
        1 => Ok(CheckResponse::Differs(cursor.rest())),
        2 => cursor.end().map(|()| CheckResponse::NotQuorumEligible),
        3 => Ok(CheckResponse::Summary(cursor.rest())),
        _ => Err(WireError::Malformed("verdict")),
    }
}

fn read_final_bool(mut cursor: Cursor<'_>) -> Result<bool, WireError> {
    let byte = cursor.u8()?;
    cursor.end()?;
    if byte > 1 { Err(WireError::Malformed("boolean")) } else { Ok(byte == 1) }
}

fn read_final_u64(mut cursor: Cursor<'_>) -> Result<u64, WireError> {
    let number = cursor.u64()?;
    cursor.end()?;
    Ok(number)
}

/// Appends a [`Message::FwdReply`] frame. `fill` writes the reply in place and returns the status,
/// so that the reply is encoded once, directly into the send buffer.
#[cfg(test)]
pub(crate) fn encode_fwd_reply_with(
    out: &mut BytesMut,
    id: u64,
    fill: impl FnOnce(&mut BytesMut) -> FwdStatus,
) {
    let start = out.len();
    Message::FwdReply { id, status: FwdStatus::Ok, reply: &[] }.encode(out);
    let body = out.len();
    let status = fill(out);
    out[body - 1] = status.code();
    let size = frame_size(out.len() - start - SIZE_PREFIX);
    out[start..start + SIZE_PREFIX].copy_from_slice(&size);
}

#[cfg(test)]
pub(crate) mod tests;
