//! The safety rules of level `linear` by name. The simulation disables one at a time, to prove that
//! each is needed and that its checks can fail.

/// A safety rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A write is answered when its entry is committed.
    HoldWrites,
    /// A read is answered when everything that it may have seen is committed,
    HoldReads,
    /// and when a majority has confirmed the leader since the read ran.
    ReadRound,
    /// A write that changed nothing is held like a read.
    IdleWrites,
    /// A truncated entry may still commit elsewhere: only a committed rival means "no effect".
    CutIsUnknown,
    /// Loading drops the frames after the last seal.
    TornEntry,
    /// Truncation to an index keeps everything up to the last seal of that index, not the first.
    LastSeal,
    /// Compaction removes a segment only when its copies precede a committed seal,
    RemovalWaits,
    /// and only when that seal is durable.
    RemovalSynced,
    /// A replica ignores a copy of the leader's lane if it has the copy's last entry.
    LateCopy,
    /// The leader counts itself only for what it has synced.
    OwnSync,
    /// A follower acknowledges only what it has synced.
    FollowerSync,
    /// The term and vote are durable before they are sent.
    VoteKept,
    /// A new leader's clock starts at the last seal's limit.
    ClockLimit,
    /// A command that ran past the limit waits for a new seal.
    LimitRenewed,
    /// A new leader waits out the clock's reserve before it serves.
    ReserveWaited,
    /// The clock steps forward only to a wall time that a majority has reached.
    MajorityClock,
    /// An amnesiac replica neither votes nor campaigns,
    AmnesiacVotes,
    /// and its acknowledgements do not count,
    AmnesiacCounts,
    /// until it has an entry that was made after its restart and committed without it.
    AmnesiacAdmitted,
}

/// The rules in force: outside of tests, all.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// The rule that a mutant lacks.
    #[cfg(test)]
    pub disabled: Option<Rule>,
}

impl Rules {
    /// Whether `rule` is in force.
    #[cfg(test)]
    pub fn has(self, rule: Rule) -> bool {
        self.disabled != Some(rule)
    }

    /// Whether `rule` is in force.
    #[cfg(not(test))]
    pub const fn has(self, _rule: Rule) -> bool {
        true
    }
}
