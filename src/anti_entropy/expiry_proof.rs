//! Decides up to which deadline a coordinator has every acknowledged TTL extension (sans-I/O).
//!
//! A delete of an expired key would also remove the value that an EXPIRE or PERSIST elsewhere has
//! extended. That write was made before the deadline, and W members have it. So the coordinator
//! must have caught up, after the deadline, with all but W−1 members of each quorum group.
//!
//! ```text
//!   coordinator                                 peer
//!   has expired keys ──────── request: T ─────► its writes up to T are in the stream
//!   no exchange is pending ◄─── reply: T ────── lists the members that it has lost
//! ```
//!
//! A stream carries only its sender's own writes. So the coordinator has caught up with a peer only
//! as far as it has *heard* from every member that is linked to that peer. What the peer got from a
//! member that it has lost takes one exchange, or the delivery of its hints.
//!
//! Invariant: a reply is valid up to the earlier of both clocks, so one clock that is ahead proves
//! nothing.

use std::collections::BTreeMap;

use kvorum_base::id::NodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// Expired keys that wait for a proof may always take this many bytes, within the node's limits.
const WAITING_SIZE_MIN: Threshold<u64> = Threshold { product: 64 << 20, tests: 1 << 20 };

/// They take at most this part of a limit.
const LIMIT_DIVISOR: u64 = 8;

/// The members that a node has declared dead, each with the number of links that it has had to it.
pub type LostMembers = BTreeMap<NodeId, u32>;

/// A message of the protocol.
///
/// Layout: `0 │ time u64`, or `1 │ time u64 │ flags u8 │ { node u16 · links u32 } …`. The flags are
/// 1 for hints, and 2 for data that may be missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProofMessage {
    /// Asks for the receiver's writes up to this time.
    Request(UnixMs),
    /// Follows those writes.
    Reply(ProofReply),
}

/// What a peer knows of the writes that the requester may lack.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProofReply {
    /// All writes that it began before this time are in its stream.
    pub until: UnixMs,
    /// Whether it has hints that the requester has not acknowledged.
    pub has_hints: bool,
    /// Whether it has lost data that only absent members can restore.
    pub may_lack_data: bool,
    /// The members from which it takes no writes.
    pub lost: LostMembers,
}

impl ProofMessage {
    /// The encoded message.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            ProofMessage::Request(until) => {
                out.put_u8(0);
                out.put_u64(until.0);
            }
            ProofMessage::Reply(ProofReply { until, has_hints, may_lack_data, lost }) => {
                out.put_u8(1);
                out.put_u64(until.0);
                out.put_u8(u8::from(*has_hints) | u8::from(*may_lack_data) << 1);
                for (node, links) in lost {
                    out.put_u16(node.0);
                    out.put_u32(*links);
                }
            }
        }
        out
    }

    /// Decodes a message from all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<ProofMessage, WireError> {
        let mut at = Cursor::new(bytes);
        match (at.u8()?, UnixMs(at.u64()?)) {
            (0, until) => at.end().map(|()| ProofMessage::Request(until)),
            (1, until) => {
                let (flags, mut lost) = (at.u8()?, LostMembers::new());
                let (has_hints, may_lack_data) = (flags & 1 != 0, flags & 2 != 0);
                while !at.is_empty() {
                    lost.insert(NodeId(at.u16()?), at.u32()?);
                }
                Ok(ProofMessage::Reply(ProofReply { until, has_hints, may_lack_data, lost }))
            }
            _ => Err(WireError::Malformed("kind of an expiry proof")),
        }
    }
}

/// What the replies on the present link to a peer have shown.
#[derive(Clone, Debug, Default)]
pub struct PeerEvidence {
    /// As in the last reply.
    pub until: UnixMs,
    /// As in the last reply.
    pub lost: LostMembers,
    /// As in the last reply.
    pub may_lack_data: bool,
    /// Whether it has delivered the hints that it got from the lost members.
    pub has_delivered_hints: bool,
}

impl PeerEvidence {
    /// The members whose loss `reply` is the first to report. The caller must schedule exchanges
    /// for their writes before it passes the reply to [`PeerEvidence::on_reply`].
    pub fn newly_lost(&self, reply: &ProofReply) -> Vec<NodeId> {
        let is_new = |(node, links): &(&NodeId, &u32)| self.lost.get(*node) != Some(*links);
        reply.lost.iter().filter(is_new).map(|(node, _)| *node).collect()
    }

    /// Records a reply. A peer counts its hints late, so only the next reply covers a new loss.
    pub fn on_reply(&mut self, reply: ProofReply) {
        self.has_delivered_hints =
            self.newly_lost(&reply).is_empty() && (self.has_delivered_hints || !reply.has_hints);
        (self.until, self.may_lack_data) = (reply.until, reply.may_lack_data);
        self.lost = reply.lost;
    }
}

/// A member that may have written or acknowledged an extension.
#[derive(Clone, Copy, Debug)]
pub struct Witness<'a> {
    /// The member.
    pub node: NodeId,
    /// The coordinator has the member's own writes up to here, and what it got from `lost`.
    pub heard_until: UnixMs,
    /// Whether it still has every write that it has acknowledged.
    pub is_intact: bool,
    /// The members from which it takes no writes.
    pub lost: &'a LostMembers,
}

/// The latest deadline for which the coordinator lacks no extension that `w` members of `group` have
/// acknowledged.
pub fn proven_until(group: &mut [Witness<'_>], w: usize) -> UnixMs {
    group.sort_unstable_by_key(|witness| witness.heard_until);
    let caught_up_until = |holder: &Witness<'_>| {
        let least_heard = group.iter().find(|author| !holder.lost.contains_key(&author.node));
        let until = least_heard.map(|author| author.heard_until.min(holder.heard_until));
        until.filter(|_| holder.is_intact).unwrap_or_default()
    };
    let mut times: Vec<UnixMs> = group.iter().map(caught_up_until).collect();
    times.sort_unstable();
    let of_all_authors = group.first().map(|least| least.heard_until);
    times.get(w.saturating_sub(1)).copied().max(of_all_authors).unwrap_or_default()
}

/// The latest time up to which the coordinator has heard from `w` of the `replicas`.
pub fn heard_by_quorum_until(replicas: impl Iterator<Item = UnixMs>, w: usize) -> UnixMs {
    let mut times: Vec<UnixMs> = replicas.collect();
    times.sort_unstable();
    times.get(times.len().saturating_sub(w)).copied().unwrap_or_default()
}

/// The bytes that expired keys may take while they wait. `data_size` is that of all data when the
/// wait began, and `limit` the most data that the node may hold.
pub fn waiting_allowance(data_size: u64, limit: Option<u64>) -> u64 {
    data_size.max(WAITING_SIZE_MIN.get()).min(limit.map_or(u64::MAX, |bytes| bytes / LIMIT_DIVISOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each member, from n1 on, is the time up to which it is heard, and the members that it has lost.
    fn proven(members: &[(u64, &[u16])], w: usize) -> u64 {
        let lost_of = |(_, lost): &(u64, &[u16])| lost.iter().map(|&id| (NodeId(id), 1)).collect();
        let lost: Vec<LostMembers> = members.iter().map(lost_of).collect();
        let group = (1..).zip(members).zip(&lost).map(|((id, &(heard, _)), lost)| Witness {
            node: NodeId(id),
            heard_until: UnixMs(heard),
            is_intact: true,
            lost,
        });
        proven_until(&mut Vec::from_iter(group), w).0
    }

    #[test]
    fn fewer_than_w_members_may_be_missing() {
        assert_eq!(proven(&[(9, &[]), (8, &[]), (7, &[])], 2), 7, "n3 may still send a write");
        assert_eq!(proven(&[(9, &[3]), (8, &[3]), (0, &[])], 2), 8);
        assert_eq!(proven(&[(9, &[3]), (8, &[3]), (0, &[])], 1), 0);
        assert_eq!(proven(&[(9, &[2, 3]), (0, &[]), (0, &[])], 2), 0);
        assert_eq!(proven(&[(9, &[4, 5]), (8, &[4, 5]), (8, &[4, 5]), (0, &[]), (0, &[])], 2), 0);
    }

    #[test]
    fn peer_that_is_linked_to_an_unheard_member_is_not_caught_up_with() {
        assert_eq!(proven(&[(9, &[3]), (8, &[]), (0, &[])], 2), 0);
    }

    #[test]
    fn peer_that_has_lost_data_vouches_only_for_its_own_writes() {
        let lost = LostMembers::from([(NodeId(3), 1)]);
        let witness = |id, heard, is_intact| Witness {
            node: NodeId(id),
            heard_until: UnixMs(heard),
            is_intact,
            lost: &lost,
        };
        let mut group = [witness(1, 9, true), witness(2, 8, false), witness(3, 0, true)];
        assert_eq!(proven_until(&mut group, 2), UnixMs(0));
        let mut group = [witness(1, 9, true), witness(2, 8, false), witness(3, 7, false)];
        assert_eq!(proven_until(&mut group, 2), UnixMs(7));
    }

    #[test]
    fn quorum_is_heard_as_far_as_its_last_replica() {
        let heard = |w| heard_by_quorum_until([9, 0, 8].map(UnixMs).into_iter(), w).0;
        assert_eq!([1, 2, 3, 4].map(heard), [9, 8, 0, 0]);
    }

    #[test]
    fn each_lost_link_is_news_and_awaits_the_hints() {
        let reply = |links, has_hints| ProofReply {
            until: UnixMs(5),
            has_hints,
            may_lack_data: false,
            lost: [(NodeId(3), links)].into(),
        };
        let mut evidence = PeerEvidence::default();
        for (links, has_hints, is_news, has_delivered) in [
            (1, false, true, false),
            (1, true, false, false),
            (1, false, false, true),
            (1, true, false, true),
            (2, false, true, false),
        ] {
            assert_eq!(evidence.newly_lost(&reply(links, has_hints)).len(), usize::from(is_news));
            evidence.on_reply(reply(links, has_hints));
            assert_eq!(evidence.has_delivered_hints, has_delivered);
        }
    }

    #[test]
    fn allowance_grows_with_the_data_within_the_limit() {
        assert_eq!(waiting_allowance(0, None), WAITING_SIZE_MIN.get());
        assert_eq!(waiting_allowance(1 << 30, None), 1 << 30);
        assert_eq!(waiting_allowance(1 << 30, Some(800)), 100);
    }

    #[test]
    fn messages_match_golden_bytes_and_garbage_is_rejected() {
        let lost = [(NodeId(3), 4)].into();
        let reply = ProofMessage::Reply(ProofReply {
            until: UnixMs(2),
            has_hints: true,
            may_lack_data: true,
            lost,
        });
        let bytes = [1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 3, 0, 4, 0, 0, 0];
        assert_eq!(reply.to_bytes(), bytes);
        for message in [reply, ProofMessage::Request(UnixMs(7))] {
            assert_eq!(ProofMessage::decode(&message.to_bytes()), Ok(message));
        }
        assert!(ProofMessage::decode(&bytes[..15]).is_err());
        assert!(ProofMessage::decode(&[2; 9]).is_err() && ProofMessage::decode(&[0; 10]).is_err());
    }
}
