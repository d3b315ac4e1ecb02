//! Seals, which divide a group's WAL lane into Raft entries, and the operations on such a lane.
//!
//! ```text
//!  │ frame │ frame │ seal 7 │ copy │ copy │ seal 7 │ frame │ seal 8 │ frame
//!  └ entry 7 ───────────────┘ └ compaction ────────┘ └ entry 8 ─────┘ └ the open entry
//!
//!  seal:  term v │ index v │ commit index v │ clock limit v │ members      (v = varint)
//!  entry, as Raft carries it:  frames │ clock limit u64
//! ```
//!
//! Compaction and spilling append copies of live keys. A copy repeats the key's state at its place
//! in the lane, so it changes nothing and opens no entry. The last seal is repeated after copies,
//! so that they survive a truncation.

use std::collections::VecDeque;

use bytes::BytesMut;

use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{EntryPayload, LogEntry, LogId, LogIndex, RaftLog, RaftSnapshot, Term};
use kvorum_raft::message::{decode_log_id, decode_members, decode_number, put_log_id, put_members};

use super::rules::{Rule, Rules};

/// A position in a lane. Later frames have greater positions.
pub type LanePosition = u64;

/// The end of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Seal {
    /// The entry's term and index.
    pub id: LogId,
    /// The commit index that this replica knew when it wrote the seal.
    pub commit: LogIndex,
    /// No reply that depends on this entry, and on no later one, has used a later time.
    pub limit: UnixMs,
    /// The group's configuration as of this entry.
    pub members: RaftConfig,
}

impl Seal {
    /// The first entry of a group.
    pub fn first(term: Term, members: RaftConfig) -> Seal {
        let index = LogIndex(1);
        Seal { id: LogId { term, index }, commit: index, limit: UnixMs(0), members }
    }

    /// Appends the seal.
    pub fn encode(&self, out: &mut impl WireWrite) {
        put_log_id(out, self.id);
        out.put_varint(self.commit.0);
        out.put_varint(self.limit.0);
        put_members(out, &self.members);
    }

    /// Decodes a seal that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Seal, WireError> {
        let mut at = Cursor::new(bytes);
        let (id, commit) = (decode_log_id(&mut at)?, LogIndex(decode_number(&mut at)?));
        let (limit, members) = (UnixMs(decode_number(&mut at)?), decode_members(&mut at)?);
        at.end().map(|()| Seal { id, commit, limit, members })
    }
}

/// Completes an entry's command from its frames.
pub(super) fn join_command(mut frames: BytesMut, limit: UnixMs) -> bytes::Bytes {
    frames.put_u64(limit.0);
    frames.freeze()
}

/// Splits an entry's command into its frames and its clock limit.
pub(super) fn split_command(command: &[u8]) -> Option<(&[u8], UnixMs)> {
    let (frames, limit) = command.split_last_chunk()?;
    let limit = u64::from_le_bytes(*limit);
    // A hybrid logical clock has 48 bits for it.
    (limit < 1 << 48).then_some((frames, UnixMs(limit)))
}

/// A replica's lane together with the store that runs commands on it. No method blocks on the disk.
pub trait Lane {
    /// Lets commands run, as part of `term`.
    fn start_commands(&mut self, term: Term);

    /// Lets no further command start. Returns whether all earlier ones have been passed to
    /// [`Replica::hold`](super::replica::Replica::hold).
    fn stop_commands(&mut self) -> bool;

    /// Whether admitted commands still wait to run, for instance for a cold value.
    fn has_parked_commands(&self) -> bool;

    /// The size of the open entry: the frames that commands have appended since the last seal.
    fn open_size(&self) -> usize;

    /// Ends the open entry. Returns its frames and the end of the seal.
    fn seal(&mut self, seal: &Seal) -> (BytesMut, LanePosition);

    /// Repeats the last seal and returns its end, unless an entry is open.
    fn reseal(&mut self, seal: &Seal) -> Option<LanePosition>;

    /// Appends and applies an entry of the leader. Returns the end of the seal, or `None` if a
    /// frame cannot be applied; the store must then be reloaded.
    fn append(&mut self, frames: &[u8], seal: &Seal) -> Option<LanePosition>;
}

/// Consecutive entries, as read from a lane.
#[derive(Clone, Debug)]
pub struct StoredEntries {
    /// The seal before them.
    pub base: Seal,
    /// Each entry's seal and frames. Copies may be among the frames.
    pub entries: Vec<(Seal, BytesMut)>,
}

impl StoredEntries {
    /// The last seal.
    pub fn last(&self) -> &Seal {
        self.entries.last().map_or(&self.base, |(seal, _)| seal)
    }

    /// The entries as Raft carries them.
    pub(super) fn into_entries(self) -> Vec<LogEntry> {
        let mut members = self.base.members;
        let entry = |(seal, frames): (Seal, BytesMut)| {
            let command = join_command(frames, seal.limit);
            let payload = match std::mem::replace(&mut members, seal.members) == members {
                true => EntryPayload::Command(command),
                false => EntryPayload::MembersAndCommand(members.clone(), command),
            };
            LogEntry { term: seal.id.term, payload }
        };
        self.entries.into_iter().map(entry).collect()
    }

    /// The Raft log of a lane that ends with these entries.
    pub(super) fn into_log(self) -> RaftLog {
        let (last, members) = (self.base.id, self.base.members.clone());
        RaftLog::new(RaftSnapshot { last, members, state: Default::default() }, self.into_entries())
    }
}

/// The index after which a loaded replica needs its entries in memory: those that may be
/// uncommitted. The first seal of a lane is committed, because compaction has waited for that.
pub fn base_index(first: &Seal, last: &Seal) -> LogIndex {
    first.id.index.max(last.commit)
}

/// What a reload keeps of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    /// All entries.
    All,
    /// The entries up to this index.
    Index(LogIndex),
    /// The entries whose seals end at or before this position.
    Position(LanePosition),
}

impl Keep {
    /// Where to truncate a lane, or part of one, that has these seals (the index and end of each,
    /// in order) and ends at `end`. `None` if none of the seals stays.
    pub fn cut(
        self,
        seals: &[(LogIndex, LanePosition)],
        end: LanePosition,
        rules: Rules,
    ) -> Option<LanePosition> {
        let stays = |(index, end): &&(LogIndex, LanePosition)| match self {
            Keep::All => true,
            Keep::Index(last) => *index <= last,
            Keep::Position(last) => *end <= last,
        };
        let &(index, position) = seals.iter().rfind(stays)?;
        match self {
            Keep::All if !rules.has(Rule::TornEntry) => Some(end),
            Keep::Index(_) if !rules.has(Rule::LastSeal) => {
                seals.iter().find(|seal| seal.0 == index).map(|seal| seal.1)
            }
            _ => Some(position),
        }
    }
}

/// Follows the seals of a lane until they are durable and committed.
#[derive(Debug, Default)]
pub(super) struct SealTracker {
    /// The index and end of each seal that is not stable yet.
    pending: VecDeque<(LogIndex, LanePosition)>,
    /// The last seal that is both.
    stable: (LogIndex, LanePosition),
    /// The lane is durable up to here.
    pub(super) synced: LanePosition,
}

impl SealTracker {
    /// Starts with a lane that is durable up to its last seal, which ends at `end`.
    pub(super) fn new(index: LogIndex, end: LanePosition) -> SealTracker {
        SealTracker { pending: VecDeque::from([(index, end)]), synced: end, ..Default::default() }
    }

    pub(super) fn push(&mut self, index: LogIndex, end: LanePosition) {
        self.pending.push_back((index, end));
    }

    /// The end of the last seal.
    pub(super) fn end(&self) -> LanePosition {
        self.pending.back().unwrap_or(&self.stable).1
    }

    /// The last entry that ends at or before `position`.
    pub(super) fn index_at(&self, position: LanePosition) -> LogIndex {
        let count = self.pending.partition_point(|seal| seal.1 <= position);
        count.checked_sub(1).map_or(self.stable.0, |last| self.pending[last].0)
    }

    /// The end of the first seal that is not durable.
    pub(super) fn next_unsynced(&self) -> Option<LanePosition> {
        let synced = self.pending.partition_point(|seal| seal.1 <= self.synced);
        self.pending.get(synced).map(|seal| seal.1)
    }

    /// Updates the position up to which the lane will never be truncated.
    pub(super) fn advance(&mut self, commit: LogIndex, rules: Rules) {
        while let Some(&(index, end)) = self.pending.front()
            && (index <= commit || !rules.has(Rule::RemovalWaits))
            && (end <= self.synced || !rules.has(Rule::RemovalSynced))
        {
            self.stable = (index, end);
            self.pending.pop_front();
        }
    }

    pub(super) fn stable(&self) -> LanePosition {
        self.stable.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::NodeId;

    #[test]
    fn seal_has_a_fixed_encoding() {
        let seal = Seal {
            id: LogId { term: Term(3), index: LogIndex(300) },
            commit: LogIndex(299),
            limit: UnixMs(1_000),
            members: RaftConfig::of([NodeId(1), NodeId(2)]),
        };
        let mut bytes = Vec::new();
        seal.encode(&mut bytes);
        assert_eq!(bytes, [3, 172, 2, 171, 2, 232, 7, 2, 1, 0, 2, 0, 0, 0]);
        assert_eq!(Seal::decode(&bytes), Ok(seal));
        assert!((0..bytes.len()).all(|len| Seal::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn truncation_keeps_the_last_seal_of_an_index() {
        let seals = [(7, 10), (7, 20), (8, 30)].map(|(index, end)| (LogIndex(index), end));
        let cut = |keep: Keep| keep.cut(&seals, 35, Rules::default());
        assert_eq!(cut(Keep::All), Some(30));
        assert_eq!(cut(Keep::Index(LogIndex(7))), Some(20));
        assert_eq!(cut(Keep::Position(19)), Some(10));
        assert_eq!(cut(Keep::Index(LogIndex(6))), None);
    }
}
