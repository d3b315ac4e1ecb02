//! The Raft log: a snapshot and the entries after it.
//!
//! ```text
//!  snapshot: state after all entries up to here │ entry │ entry │ … │ last
//!                                          last ┘
//! ```
//!
//! A member uses the newest [`RaftConfig`] in its log, committed or not. Truncating an entry also
//! reverts its configuration.

use std::collections::VecDeque;

use bytes::Bytes;

use kvorum_base::id::NodeId;

use super::config::RaftConfig;

/// A Raft term. Each has at most one leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Term(pub u64);

/// The index of a log entry. The first is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// The following index.
    #[must_use]
    pub const fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }
}

/// Identifies an entry across all logs: entries with the same id are equal, and so are all entries
/// before them. The log with the greater last id is more up to date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogId {
    /// The term in which the entry was created.
    pub term: Term,
    /// The entry's index.
    pub index: LogIndex,
}

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EntryPayload {
    /// The no-op that a new leader appends.
    Noop,
    /// A new configuration.
    Members(RaftConfig),
    /// An opaque command for the application.
    Command(Bytes),
    /// Both: see [`RaftLog::attach`].
    MembersAndCommand(RaftConfig, Bytes),
}

impl EntryPayload {
    /// The new configuration, if there is one.
    pub fn members(&self) -> Option<&RaftConfig> {
        match self {
            EntryPayload::Members(config) | EntryPayload::MembersAndCommand(config, _) => {
                Some(config)
            }
            EntryPayload::Noop | EntryPayload::Command(_) => None,
        }
    }

    /// The command; empty if there is none.
    pub fn command(&self) -> &[u8] {
        match self {
            EntryPayload::Command(bytes) | EntryPayload::MembersAndCommand(_, bytes) => bytes,
            EntryPayload::Noop | EntryPayload::Members(_) => &[],
        }
    }
}

/// A log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogEntry {
    /// The term in which it was created.
    pub term: Term,
    /// Its content.
    pub payload: EntryPayload,
}

impl LogEntry {
    /// Approximate size in bytes.
    pub fn size(&self) -> usize {
        match &self.payload {
            EntryPayload::Noop | EntryPayload::Members(_) => 64,
            EntryPayload::MembersAndCommand(_, bytes) => 64 + bytes.len(),
            EntryPayload::Command(bytes) => 16 + bytes.len(),
        }
    }
}

/// The state after applying a prefix of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftSnapshot {
    /// The last included entry.
    pub last: LogId,
    /// The configuration at that entry.
    pub members: RaftConfig,
    /// The application state.
    pub state: Bytes,
}

impl RaftSnapshot {
    /// The initial snapshot, identical on all initial members.
    pub fn initial(members: RaftConfig, state: Bytes) -> RaftSnapshot {
        // Ahead of the empty log of a later joiner, so that the joiner is sent this snapshot.
        RaftSnapshot { last: LogId { term: Term(0), index: LogIndex(1) }, members, state }
    }
}

/// A snapshot and the entries after it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftLog {
    snapshot: RaftSnapshot,
    entries: VecDeque<LogEntry>,
    /// Indexes of the configuration entries.
    members: Vec<LogIndex>,
}

impl RaftLog {
    /// Creates a log from a snapshot and the entries after it.
    pub fn new(snapshot: RaftSnapshot, entries: impl IntoIterator<Item = LogEntry>) -> RaftLog {
        let mut log = RaftLog { snapshot, ..RaftLog::default() };
        log.append(entries);
        log
    }

    /// The snapshot that the log starts with.
    pub fn snapshot(&self) -> &RaftSnapshot {
        &self.snapshot
    }

    /// The id of the last entry.
    pub fn last(&self) -> LogId {
        let index = LogIndex(self.snapshot.last.index.0 + self.entries.len() as u64);
        let term = self.entries.back().map_or(self.snapshot.last.term, |entry| entry.term);
        LogId { term, index }
    }

    fn position(&self, index: LogIndex) -> Option<usize> {
        Some(index.0.checked_sub(self.snapshot.last.index.0 + 1)? as usize)
    }

    /// The entry at `index`; `None` if it is missing or compacted.
    pub fn entry(&self, index: LogIndex) -> Option<&LogEntry> {
        self.entries.get(self.position(index)?)
    }

    /// The term of the entry at `index`, if known.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.snapshot.last.index {
            return Some(self.snapshot.last.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// The last index before `index` that has a different term, or the end of the snapshot.
    pub(crate) fn before_term_of(&self, index: LogIndex) -> LogIndex {
        let term = self.term_at(index);
        let mut at = index;
        while at > self.snapshot.last.index && self.term_at(at) == term {
            at = LogIndex(at.0 - 1);
        }
        at
    }

    /// The newest configuration and its index.
    pub fn members(&self) -> (&RaftConfig, LogIndex) {
        let config_at = |index: &LogIndex| Some((self.entry(*index)?.payload.members()?, *index));
        let newest = self.members.last().and_then(config_at);
        newest.unwrap_or((&self.snapshot.members, self.snapshot.last.index))
    }

    /// Whether `node` is a voter in the configuration at `index` or in any later one.
    pub(crate) fn is_voter_since(&self, index: LogIndex, node: NodeId) -> bool {
        let config_at = |index: LogIndex| self.entry(index)?.payload.members();
        let before = self.members.partition_point(|config_at| *config_at <= index);
        let at = before.checked_sub(1).and_then(|at| config_at(self.members[at]));
        let since = self.members[before..].iter().filter_map(|index| config_at(*index));
        since.chain([at.unwrap_or(&self.snapshot.members)]).any(|config| config.is_voter(node))
    }

    /// The entries after `index`, up to about `bytes` in size, but at least one if there is any.
    pub fn entries_after(&self, index: LogIndex, bytes: usize) -> Vec<LogEntry> {
        let Some(from) = self.position(index.next()) else { return Vec::new() };
        let mut budget = bytes.max(1);
        let fits = |entry: &&LogEntry| {
            let fits = budget > 0;
            budget = budget.saturating_sub(entry.size());
            fits
        };
        self.entries.range(from.min(self.entries.len())..).take_while(fits).cloned().collect()
    }

    /// Appends entries.
    pub fn append(&mut self, entries: impl IntoIterator<Item = LogEntry>) {
        for entry in entries {
            if entry.payload.members().is_some() {
                self.members.push(self.last().index.next());
            }
            self.entries.push_back(entry);
        }
    }

    /// Sets the command of the entry at `index`, whatever its kind.
    pub fn attach(&mut self, index: LogIndex, command: Bytes) {
        let Some(entry) = self.position(index).and_then(|at| self.entries.get_mut(at)) else {
            return;
        };
        entry.payload = match entry.payload.members() {
            Some(config) => EntryPayload::MembersAndCommand(config.clone(), command),
            None => EntryPayload::Command(command),
        };
    }

    /// Removes the entries after `index`.
    pub(crate) fn truncate_after(&mut self, index: LogIndex) {
        let keep = self.position(index.next()).unwrap_or_default();
        self.entries.truncate(keep);
        self.members.retain(|at| *at <= index);
    }

    /// Replaces the entries up to `index` by a snapshot of `state`. Returns `false` if `index` is
    /// not in the log.
    pub fn compact(&mut self, index: LogIndex, state: Bytes) -> bool {
        let Some(term) = self.term_at(index) else { return false };
        let mut members = self.snapshot.members.clone();
        for _ in self.snapshot.last.index.0..index.0 {
            let entry = self.entries.pop_front();
            if let Some(newer) = entry.as_ref().and_then(|entry| entry.payload.members()) {
                members.clone_from(newer);
            }
        }
        self.members.retain(|newer| *newer > index);
        self.snapshot = RaftSnapshot { last: LogId { term, index }, members, state };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, payload: EntryPayload) -> LogEntry {
        LogEntry { term: Term(term), payload }
    }

    fn of(node: u16) -> RaftConfig {
        RaftConfig::of([NodeId(node)])
    }

    fn log() -> RaftLog {
        let entries = [
            entry(1, EntryPayload::Noop),
            entry(1, EntryPayload::Members(of(2))),
            entry(3, EntryPayload::Command(Bytes::from_static(b"a wish"))),
            entry(3, EntryPayload::Members(of(3))),
        ];
        RaftLog::new(RaftSnapshot::initial(of(1), Bytes::new()), entries)
    }

    #[test]
    fn config_follows_newest_remaining_entry() {
        let mut log = log();
        assert_eq!(log.members(), (&of(3), LogIndex(5)));
        let voters = |log: &RaftLog, since| {
            (1..=3)
                .filter(|node| log.is_voter_since(LogIndex(since), NodeId(*node)))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            [1, 2, 3, 4, 5].map(|since| voters(&log, since)),
            [vec![1, 2, 3], vec![1, 2, 3], vec![2, 3], vec![2, 3], vec![3]]
        );
        log.truncate_after(LogIndex(4));
        assert_eq!(log.members(), (&of(2), LogIndex(3)));
        log.truncate_after(LogIndex(2));
        assert_eq!(log.members(), (&of(1), LogIndex(1)));
        assert_eq!(log.last(), LogId { term: Term(1), index: LogIndex(2) });
    }

    #[test]
    fn compaction_preserves_remaining_entries() {
        let whole = log();
        for index in (1..=5).map(LogIndex) {
            let mut log = whole.clone();
            assert!(log.compact(index, Bytes::from_static(b"made")));
            assert_eq!((log.last(), log.members().0), (whole.last(), whole.members().0));
            for later in (index.0..=6).map(LogIndex) {
                assert_eq!(log.term_at(later), whole.term_at(later));
                assert_eq!(
                    log.entries_after(later, usize::MAX),
                    whole.entries_after(later, usize::MAX)
                );
            }
            assert!(!log.compact(LogIndex(6), Bytes::new()));
        }
    }

    #[test]
    fn entries_after_respects_size_but_returns_at_least_one() {
        let log = log();
        assert_eq!(log.entries_after(LogIndex(1), 0).len(), 1);
        assert_eq!(log.entries_after(LogIndex(1), 1).len(), 1);
        assert_eq!(log.entries_after(LogIndex(1), 65).len(), 2);
        assert_eq!(log.entries_after(LogIndex(5), 100), []);
        assert_eq!(log.before_term_of(LogIndex(5)), LogIndex(3));
        assert_eq!(log.before_term_of(LogIndex(3)), LogIndex(1));
    }
}
