//! Messages between the members of a cluster about one group, and their wire format.
//!
//! ```text
//!  wall clock v │ amnesia nonce v, or 0 │ kind u8 │ the fields of that kind      (v = varint)
//! ```

use std::num::NonZeroU64;

use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_raft::message as raft;
use kvorum_raft::message::{decode_log_id, decode_members, decode_number, put_log_id, put_members};

/// A message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's wall clock.
    pub wall: UnixMs,
    /// Set if the sender is amnesiac. It is new after each restart or loss.
    pub amnesia: Option<NonZeroU64>,
    /// The content.
    pub body: GroupRpc,
}

/// The kinds of message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupRpc {
    /// Elections and replication.
    Raft(raft::Message),
    /// Sent to all members by the leader, and by any member that knows no leader or awaits a lane.
    Status(ReplicaStatus),
    /// The leader's lane no longer has the entries that the receiver needs; it may fetch a copy.
    CopyOffer {
        /// The leader's term.
        term: Term,
        /// The copy's last entry.
        last: LogId,
    },
    /// The receiver has everything that it may have lost.
    Admit {
        /// The leader's term.
        term: Term,
        /// The amnesia that ends.
        nonce: NonZeroU64,
    },
    /// An operator has accepted the loss of the majority, and the receiver has the newest log.
    Recover {
        /// The highest term that any reachable member has.
        term: Term,
    },
    /// The sender could not run writes as leader. Sent to all members with every heartbeat.
    DiskFull,
    /// The sender has committed entries that the receiver lacks, although that leads in this term.
    Diverged {
        /// The receiver's term.
        term: Term,
    },
}

/// The role of a member in a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MemberPhase {
    /// It is reading its lane.
    #[default]
    Loading,
    /// It has never seen a term. Its configuration is the one with which it would start the group,
    /// or has started it.
    Pristine,
    /// Any other member without the leadership.
    Waiting,
    /// The leader, whose configuration is joint or uncommitted.
    Changing,
    /// The leader otherwise.
    Leading,
}

/// A member's view of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// Its role.
    pub phase: MemberPhase,
    /// Its term.
    pub term: Term,
    /// Its last entry; zero without a lane.
    pub last: LogId,
    /// Its commit index.
    pub commit: LogIndex,
    /// Its newest configuration.
    pub members: RaftConfig,
}

impl ReplicaStatus {
    /// Whether the member leads.
    pub fn is_leader(&self) -> bool {
        matches!(self.phase, MemberPhase::Changing | MemberPhase::Leading)
    }
}

const PHASES: [MemberPhase; 5] = [
    MemberPhase::Loading,
    MemberPhase::Pristine,
    MemberPhase::Waiting,
    MemberPhase::Changing,
    MemberPhase::Leading,
];

impl Message {
    /// Appends the message.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_varint(self.wall.0);
        out.put_varint(self.amnesia.map_or(0, NonZeroU64::get));
        match &self.body {
            GroupRpc::Raft(message) => {
                out.put_u8(1);
                message.encode(out);
            }
            GroupRpc::Status(status) => {
                out.put_u8(2);
                out.put_u8(status.phase as u8);
                out.put_varint(status.term.0);
                put_log_id(out, status.last);
                out.put_varint(status.commit.0);
                put_members(out, &status.members);
            }
            GroupRpc::CopyOffer { term, last } => {
                out.put_u8(3);
                out.put_varint(term.0);
                put_log_id(out, *last);
            }
            GroupRpc::Admit { term, nonce } => {
                out.put_u8(4);
                out.put_varint(term.0);
                out.put_varint(nonce.get());
            }
            GroupRpc::Recover { term } => {
                out.put_u8(5);
                out.put_varint(term.0);
            }
            GroupRpc::DiskFull => out.put_u8(6),
            GroupRpc::Diverged { term } => {
                out.put_u8(7);
                out.put_varint(term.0);
            }
        }
    }

    /// Decodes a message that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
        let malformed = WireError::Malformed("message of a linear group");
        let mut cursor = Cursor::new(bytes);
        let at = &mut cursor;
        // A hybrid logical clock has 48 bits for the time.
        let wall = Some(at.varint()?).filter(|ms| *ms < 1 << 47).map(UnixMs).ok_or(malformed)?;
        let amnesia = NonZeroU64::new(at.varint()?);
        let body = match at.u8()? {
            1 => GroupRpc::Raft(raft::Message::decode(at.take(at.rest().len())?)?),
            2 => GroupRpc::Status(ReplicaStatus {
                phase: *PHASES.get(usize::from(at.u8()?)).ok_or(malformed)?,
                term: Term(decode_number(at)?),
                last: decode_log_id(at)?,
                commit: LogIndex(decode_number(at)?),
                members: decode_members(at)?,
            }),
            3 => GroupRpc::CopyOffer { term: Term(decode_number(at)?), last: decode_log_id(at)? },
            4 => GroupRpc::Admit {
                term: Term(decode_number(at)?),
                nonce: NonZeroU64::new(at.varint()?).ok_or(malformed)?,
            },
            5 => GroupRpc::Recover { term: Term(decode_number(at)?) },
            6 => GroupRpc::DiskFull,
            7 => GroupRpc::Diverged { term: Term(decode_number(at)?) },
            _ => return Err(malformed),
        };
        cursor.end().map(|()| Message { wall, amnesia, body })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kvorum_base::id::NodeId;

    #[test]
    fn messages_round_trip() {
        let (term, nonce) = (Term(300), NonZeroU64::MAX);
        let last = LogId { term, index: LogIndex(70_000) };
        let members = RaftConfig::of([NodeId(1), NodeId(9)]);
        let status =
            ReplicaStatus { term, last, commit: LogIndex(5), members, ..Default::default() };
        let others = [
            GroupRpc::Raft(raft::Message { term, body: raft::RaftRpc::PreVote { last } }),
            GroupRpc::CopyOffer { term, last },
            GroupRpc::Admit { term, nonce },
            GroupRpc::Recover { term },
            GroupRpc::DiskFull,
            GroupRpc::Diverged { term },
        ];
        let statuses =
            PHASES.map(|phase| GroupRpc::Status(ReplicaStatus { phase, ..status.clone() }));
        for body in statuses.into_iter().chain(others) {
            let message = Message { wall: UnixMs(1 << 40), amnesia: Some(nonce), body };
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert_eq!(Message::decode(&bytes), Ok(message));
            assert!((0..bytes.len()).all(|len| Message::decode(&bytes[..len]).is_err()));
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(0..8_u8, 0..40)) {
            let _ = Message::decode(&bytes);
        }
    }
}
