//! Raft messages, and the encoding of messages, entries and snapshots.
//!
//! ```text
//!  message: term v │ kind u8 │ the fields of that kind
//!  entry:   term v │ 0   or   1 members   or   2 bytes   or   3 members bytes
//!  members: voters, outgoing, learners: each v × node u16
//!  log id:  term v │ index v             (v = varint, bytes = varint length and bytes)
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::config::RaftConfig;
use super::log::{EntryPayload, LogEntry, LogId, LogIndex, RaftSnapshot, Term};

/// A Raft message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's term; in a pre-vote, the term that the candidate would start.
    pub term: Term,
    /// The content.
    pub body: RaftRpc,
}

/// The kinds of Raft message. A response to the leader echoes its `round`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RaftRpc {
    /// Asks whether the receiver would grant its vote. No term changes.
    PreVote {
        /// The candidate's last entry.
        last: LogId,
    },
    /// Requests a vote.
    RequestVote {
        /// The candidate's last entry.
        last: LogId,
        /// The leader has requested this election, so voters do not wait for it to time out.
        is_transfer: bool,
    },
    /// The response to a pre-vote or a vote request.
    Vote {
        /// Whether it responds to a pre-vote.
        is_pre_vote: bool,
        /// Whether the vote is granted.
        granted: bool,
    },
    /// Replicates entries (`AppendEntries`).
    Append {
        /// The entry before them.
        prev: LogId,
        /// Empty in a heartbeat.
        entries: Vec<LogEntry>,
        /// The leader's commit index.
        committed: LogIndex,
        /// The leader's heartbeat round.
        round: u64,
    },
    /// The follower's log matches the leader's up to `index`.
    AppendAccepted {
        /// The last entry known to match.
        index: LogIndex,
        /// The round of the request.
        round: u64,
    },
    /// The follower lacks the preceding entry, or has a different one.
    AppendRejected {
        /// The index of that entry.
        at: LogIndex,
        /// The last index that may match.
        hint: LogIndex,
        /// The round of the request.
        round: u64,
    },
    /// Replaces the follower's log up to the snapshot's last entry.
    InstallSnapshot {
        /// The snapshot.
        snapshot: RaftSnapshot,
        /// The leader's heartbeat round.
        round: u64,
    },
    /// Leadership transfer: start an election now.
    TimeoutNow,
    /// The request's term is older than this message's.
    StaleTerm,
}

/// Appends a log id.
pub fn put_log_id(out: &mut impl WireWrite, log_id: LogId) {
    out.put_varint(log_id.term.0);
    out.put_varint(log_id.index.0);
}

/// Decodes a term or an index, bounded so that incrementing it cannot overflow.
///
/// # Errors
/// The input is malformed.
pub fn decode_number(at: &mut Cursor<'_>) -> Result<u64, WireError> {
    let number = at.varint()?;
    if number < 1 << 62 { Ok(number) } else { Err(WireError::Malformed("Raft term or index")) }
}

/// Decodes a log id.
///
/// # Errors
/// The input is malformed.
pub fn decode_log_id(at: &mut Cursor<'_>) -> Result<LogId, WireError> {
    Ok(LogId { term: Term(decode_number(at)?), index: LogIndex(decode_number(at)?) })
}

/// Appends a configuration.
pub fn put_members(out: &mut impl WireWrite, config: &RaftConfig) {
    for nodes in [&config.voters, &config.outgoing, &config.learners] {
        out.put_varint(nodes.len() as u64);
        nodes.iter().for_each(|node| out.put_u16(node.0));
    }
}

/// Decodes a configuration.
///
/// # Errors
/// The input is malformed.
pub fn decode_members(at: &mut Cursor<'_>) -> Result<RaftConfig, WireError> {
    let mut nodes = || {
        let count = at.varint()?;
        (0..count).map(|_| Ok(NodeId(at.u16()?))).collect::<Result<BTreeSet<NodeId>, WireError>>()
    };
    Ok(RaftConfig { voters: nodes()?, outgoing: nodes()?, learners: nodes()? })
}

/// Appends an entry.
pub fn put_entry(out: &mut impl WireWrite, entry: &LogEntry) {
    out.put_varint(entry.term.0);
    match &entry.payload {
        EntryPayload::Noop => out.put_u8(0),
        EntryPayload::Members(config) => {
            out.put_u8(1);
            put_members(out, config);
        }
        EntryPayload::Command(bytes) => {
            out.put_u8(2);
            out.put_bytes(bytes);
        }
        EntryPayload::MembersAndCommand(config, bytes) => {
            out.put_u8(3);
            put_members(out, config);
            out.put_bytes(bytes);
        }
    }
}

/// Decodes an entry.
///
/// # Errors
/// The input is malformed.
pub fn decode_entry(at: &mut Cursor<'_>) -> Result<LogEntry, WireError> {
    let term = Term(decode_number(at)?);
    let payload = match at.u8()? {
        0 => EntryPayload::Noop,
        1 => EntryPayload::Members(decode_members(at)?),
        2 => EntryPayload::Command(Bytes::copy_from_slice(at.bytes()?)),
        3 => EntryPayload::MembersAndCommand(
            decode_members(at)?,
            Bytes::copy_from_slice(at.bytes()?),
        ),
        _ => return Err(WireError::Malformed("Raft entry")),
    };
    Ok(LogEntry { term, payload })
}

/// Appends a snapshot.
pub fn put_snapshot(out: &mut impl WireWrite, snapshot: &RaftSnapshot) {
    put_log_id(out, snapshot.last);
    put_members(out, &snapshot.members);
    out.put_bytes(&snapshot.state);
}

/// Decodes a snapshot.
///
/// # Errors
/// The input is malformed.
pub fn decode_snapshot(at: &mut Cursor<'_>) -> Result<RaftSnapshot, WireError> {
    Ok(RaftSnapshot {
        last: decode_log_id(at)?,
        members: decode_members(at)?,
        state: Bytes::copy_from_slice(at.bytes()?),
    })
}

impl Message {
    /// Appends the message.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_varint(self.term.0);
        match &self.body {
            RaftRpc::PreVote { last } => {
                out.put_u8(1);
                put_log_id(out, *last);
            }
            RaftRpc::RequestVote { last, is_transfer } => {
                out.put_u8(2);
                put_log_id(out, *last);
                out.put_u8(u8::from(*is_transfer));
            }
            RaftRpc::Vote { is_pre_vote, granted } => {
                out.put_u8(3);
                out.put_u8(u8::from(*is_pre_vote) | u8::from(*granted) << 1);
            }
            RaftRpc::Append { prev, entries, committed, round } => {
                out.put_u8(4);
                put_log_id(out, *prev);
                out.put_varint(committed.0);
                out.put_varint(*round);
                out.put_varint(entries.len() as u64);
                entries.iter().for_each(|entry| put_entry(out, entry));
            }
            RaftRpc::AppendAccepted { index, round } => {
                out.put_u8(5);
                out.put_varint(index.0);
                out.put_varint(*round);
            }
            RaftRpc::AppendRejected { at, hint, round } => {
                out.put_u8(6);
                out.put_varint(at.0);
                out.put_varint(hint.0);
                out.put_varint(*round);
            }
            RaftRpc::InstallSnapshot { snapshot, round } => {
                out.put_u8(7);
                out.put_varint(*round);
                put_snapshot(out, snapshot);
            }
            RaftRpc::TimeoutNow => out.put_u8(8),
            RaftRpc::StaleTerm => out.put_u8(9),
        }
    }

    /// Decodes a message that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
        let mut cursor = Cursor::new(bytes);
        let at = &mut cursor;
        let flags = |byte: u8, most: u8| {
            if byte <= most { Ok(byte) } else { Err(WireError::Malformed("Raft message flags")) }
        };
        let term = Term(decode_number(at)?);
        let body = match at.u8()? {
            1 => RaftRpc::PreVote { last: decode_log_id(at)? },
            2 => RaftRpc::RequestVote {
                last: decode_log_id(at)?,
                is_transfer: flags(at.u8()?, 1)? == 1,
            },
            3 => {
                let flags = flags(at.u8()?, 3)?;
                RaftRpc::Vote { is_pre_vote: flags & 1 != 0, granted: flags & 2 != 0 }
            }
            4 => {
                let (prev, committed, round) =
                    (decode_log_id(at)?, LogIndex(decode_number(at)?), at.varint()?);
                let entries =
                    (0..at.varint()?).map(|_| decode_entry(at)).collect::<Result<_, _>>()?;
                RaftRpc::Append { prev, entries, committed, round }
            }
            5 => {
                RaftRpc::AppendAccepted { index: LogIndex(decode_number(at)?), round: at.varint()? }
            }
            6 => {
                let (there, hint) = (LogIndex(decode_number(at)?), LogIndex(decode_number(at)?));
                RaftRpc::AppendRejected { at: there, hint, round: at.varint()? }
            }
            7 => {
                let round = at.varint()?;
                RaftRpc::InstallSnapshot { snapshot: decode_snapshot(at)?, round }
            }
            8 => RaftRpc::TimeoutNow,
            9 => RaftRpc::StaleTerm,
            _ => return Err(WireError::Malformed("Raft message kind")),
        };
        cursor.end()?;
        Ok(Message { term, body })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn numbers() -> std::ops::Range<u64> {
        0..1 << 62
    }

    fn log_ids() -> impl Strategy<Value = LogId> {
        (numbers(), numbers())
            .prop_map(|(term, index)| LogId { term: Term(term), index: LogIndex(index) })
    }

    fn configs() -> impl Strategy<Value = RaftConfig> {
        let nodes = || proptest::collection::btree_set(any::<u16>().prop_map(NodeId), 0..5);
        (nodes(), nodes(), nodes()).prop_map(|(voters, outgoing, learners)| RaftConfig {
            voters,
            outgoing,
            learners,
        })
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
    }

    fn entries() -> impl Strategy<Value = LogEntry> {
        let payload = prop_oneof![
            Just(EntryPayload::Noop),
            configs().prop_map(EntryPayload::Members),
            bytes().prop_map(EntryPayload::Command),
            (configs(), bytes())
                .prop_map(|(config, bytes)| EntryPayload::MembersAndCommand(config, bytes))
        ];
        (numbers(), payload).prop_map(|(term, payload)| LogEntry { term: Term(term), payload })
    }

    fn bodies() -> impl Strategy<Value = RaftRpc> {
        let snapshots = (log_ids(), configs(), bytes())
            .prop_map(|(last, members, state)| RaftSnapshot { last, members, state });
        prop_oneof![
            log_ids().prop_map(|last| RaftRpc::PreVote { last }),
            (log_ids(), any::<bool>())
                .prop_map(|(last, is_transfer)| RaftRpc::RequestVote { last, is_transfer }),
            any::<(bool, bool)>()
                .prop_map(|(is_pre_vote, granted)| RaftRpc::Vote { is_pre_vote, granted }),
            (log_ids(), proptest::collection::vec(entries(), 0..5), (numbers(), any::<u64>()))
                .prop_map(|(prev, entries, (committed, round))| {
                    RaftRpc::Append { prev, entries, committed: LogIndex(committed), round }
                }),
            (numbers(), any::<u64>()).prop_map(|(index, round)| RaftRpc::AppendAccepted {
                index: LogIndex(index),
                round
            }),
            (numbers(), numbers(), any::<u64>()).prop_map(|(at, hint, round)| {
                RaftRpc::AppendRejected { at: LogIndex(at), hint: LogIndex(hint), round }
            }),
            (snapshots, any::<u64>())
                .prop_map(|(snapshot, round)| RaftRpc::InstallSnapshot { snapshot, round }),
            Just(RaftRpc::TimeoutNow),
            Just(RaftRpc::StaleTerm),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip(term in numbers(), body in bodies()) {
            let message = Message { term: Term(term), body };
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            prop_assert_eq!(Message::decode(&bytes), Ok(message));
            for len in 0..bytes.len() {
                prop_assert!(Message::decode(&bytes[..len]).is_err(), "{} of {} bytes", len, bytes.len());
            }
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..99)) {
            let _ = Message::decode(&bytes);
        }
    }
}
