//! The simulated peer messages: the content of the real frames, plus the oracle's facts.

use std::rc::Rc;

use crate::anti_entropy::author_progress::ProgressReport;
use crate::anti_entropy::gc_watermark::WatermarkMessage;
use crate::anti_entropy::message;
use crate::base::hash::Digest;
use crate::base::id::VnodeId;
use crate::causality::summary::EntrySummary;
use crate::causality::watermark::Watermark;
use crate::coordinator::admission::ForwardReason;
use crate::coordinator::handover::DeathVote;
use crate::membership::incarnation::{Incarnation, IncarnationTable};
use crate::peer::stream_receiver::PendingSeqs;

use super::oracle::Facts;

/// A record of one key, and the facts that it conveys.
#[derive(Clone, Debug)]
pub(super) struct KeyRecord {
    pub(super) vnode: VnodeId,
    pub(super) key: usize,
    /// Empty if the sender has no entry for the key.
    pub(super) bytes: Rc<[u8]>,
    pub(super) facts: Facts,
    /// The sender's GC watermark, if the record is part of an exchange.
    pub(super) watermark: Watermark,
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestOutcome {
    /// It was done.
    Done(ClientReply),
    /// Nothing was done.
    NotRun,
    /// It may have been done.
    Uncertain,
}

/// The reply of a request that was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ClientReply {
    /// The value that was read or that resulted.
    pub(super) number: Option<i64>,
    /// Whether anything was changed.
    pub(super) changed: bool,
    /// The oracle's facts about the key on the node and at the time that the request ran.
    pub(super) seen: Facts,
}

/// A peer's response to a digest check.
#[derive(Clone, Debug)]
pub(super) enum CheckResponse {
    Same,
    NotEligible,
    Differs(KeyRecord),
    Summary(Box<EntrySummary>),
}

/// One frame.
#[derive(Clone, Debug)]
pub(super) enum Frame {
    /// A write in the link's replication stream.
    Rep(KeyRecord),
    /// Acknowledges the stream up to a position, with some exceptions.
    RepAck {
        upto: u64,
        except: PendingSeqs,
    },
    /// A request for its coordinator.
    Forward {
        id: u64,
        request: usize,
        reason: ForwardReason,
    },
    ForwardReply {
        id: u64,
        outcome: RequestOutcome,
    },
    Check {
        id: u64,
        key: usize,
        digest: Digest,
        /// A differing entry is requested in full.
        fetch_full: bool,
    },
    CheckReply {
        id: u64,
        verdict: CheckResponse,
    },
    /// An entry; `id` 0 requests no acknowledgement.
    Put {
        id: u64,
        record: KeyRecord,
    },
    PutAck {
        id: u64,
        ok: bool,
    },
    Exchange {
        vnode: VnodeId,
        message: message::Message,
    },
    Status {
        is_eligible: bool,
        /// The sender accepts no more hints.
        hints_full: bool,
        /// The receiver must step down from the sender's vnodes.
        step_down: bool,
    },
    /// The sender has stepped down.
    SteppedDown,
    /// The sender's opinion on whether a third node has failed.
    DeathVote {
        lost: usize,
        vote: DeathVote,
    },
    Watermarks(WatermarkMessage),
    Progress(ProgressReport),
    /// The stream resumes after this position, with or without a gap.
    Resume {
        after: u64,
        gap: bool,
    },
    /// The backlog has been replayed, up to this position.
    CaughtUp {
        upto: u64,
    },
    /// All vnodes have been compared since the stream resumed at `after`.
    GapRepaired {
        after: u64,
    },
}

/// What each end of a new link sends the other.
#[derive(Clone, Debug)]
pub(super) struct Handshake {
    /// The sender's own incarnation, and those that it knows of other nodes.
    pub(super) incarnation: Incarnation,
    pub(super) incarnations: IncarnationTable,
    /// The sender's process id; the receiver's as the sender knows it, and how much of that one's
    /// stream it has.
    pub(super) run: u64,
    pub(super) known_run: u64,
    pub(super) received_upto: u64,
    /// Whether the sender may have lost data.
    pub(super) may_have_lost_data: bool,
}
