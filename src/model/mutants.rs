//! Mutants: protocol rules that can be disabled, one at a time.
//!
//! They show that the checks can fail. Each must be detected within a stated number of seeds (see
//! [`super::tests`]).

/// The rule that is disabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mutant {
    /// All rules hold.
    None,
    /// A node that crashed keeps its old actor id.
    SameActor,
    /// The version vector advances over writes that have not arrived.
    NoPrev,
    /// The coordinator counts twice among the W.
    CountsTwice,
    /// A write in a strict keyspace runs without a precheck.
    NoPrecheck,
    /// A read in a strict keyspace replies whether or not other replicas store its result.
    NoWriteBack,
    /// Checks compare only live values, not removals.
    LiveOnly,
    /// A node that may have lost writes is eligible at once.
    EligibleWhileRecovering,
    /// A node that may have lost writes compares only live values.
    NoFullExchange,
    /// Exchanges do not send tombstones.
    NoTombstones,
    /// A node whose disk was replaced by an older copy keeps its actor id and is eligible.
    NoNewBoot,
    /// The peers' incarnations are not persisted.
    IncarnationsInMemory,
    /// Starts are distinguished by their numbers alone.
    NoStartNonce,
    /// A node with an empty disk is eligible before it has met a peer.
    EligibleBeforeMeeting,
    /// An unfinished recovery is forgotten at restart.
    RecoveryNotPersisted,
    /// A new loss during a recovery is ignored, and the recovery continues.
    RecoveryNotRestarted,
    /// A node that may have lost writes is restored by responding to an exchange of live values.
    ResponderRestores,
    /// A peer whose handshake reports possible data loss stays eligible until its status says
    /// otherwise.
    LossyPeerEligible,
    /// Absent peers are awaited forever.
    AbsentAwaited,
    /// A departed peer is recorded as absent at once, before the WAL is synced.
    AbsentBeforeSync,
    /// A peer stays recorded as absent after it has been back.
    AbsentForever,
    /// After a link loss, reads consult no extra replicas and nothing is compared.
    NotUnsettled,
    /// Replies and frames are sent before the write is in the WAL.
    AckBeforeLog,
    /// A forwarded request whose link broke is retried.
    ForwardRetried,
    /// A gap in a stream triggers no exchange.
    NoExchange,
    /// A stream resumes one write too late.
    StreamSkips,
    /// A hint is deleted after delivery to one replica.
    HintOneAck,
    /// A fallback writes like a replica, although it deletes its hints.
    HintVector,
    /// Every replica drops tombstones on its own after a while.
    TimedCollection,
    /// A write that ran but was not acknowledged in time is reported as not run.
    UncertainDenied,
    /// A replica that lacks part of a large entry counts as storing it.
    BehindCountsAsCopy,
    /// Nodes confirm a watermark and later write below it.
    NoPromise,
    /// Nodes confirm a watermark despite pending exchanges or hints.
    ConfirmWhilePending,
    /// Nodes confirm a watermark although they may have missed removals in a gap.
    ConfirmWithMissedRemovals,
    /// Nodes confirm a watermark while received writes are still being merged.
    ConfirmBeforeMerge,
    /// Exchanges do not report collected keys.
    CollectedNotReported,
    /// A restored node does not adopt the watermark of its source.
    WatermarkNotAdopted,
    /// Each node uses its own clock as the watermark.
    LocalWatermark,
    /// An author's progress counts although its stream has a gap.
    ProgressDespiteGap,
    /// The reply to a check does not convey purged removals.
    CheckWithoutWatermark,
    /// A node that is eligible again coordinates at once, even if others still do.
    NoHandover,
    /// A successor does not wait until the other nodes have declared the failed one dead.
    NoFencing,
    /// A successor does not catch up from the other nodes.
    NoCatchUp,
    /// A process that restarts before its failure is detected is treated as never having failed.
    QuickRestart,
}

impl Mutant {
    /// The last variant, which gives the number of mutants.
    pub(super) const LAST: Mutant = Mutant::QuickRestart;

    /// Whether the rule applies only where author watermarks are used.
    pub(super) fn is_about_author_watermarks(self) -> bool {
        matches!(self, Mutant::ProgressDespiteGap | Mutant::CheckWithoutWatermark)
    }

    /// Whether this is the disabled rule.
    pub(super) fn is(self, rule: Mutant) -> bool {
        self == rule
    }
}
