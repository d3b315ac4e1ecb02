//! What the nodes send each other for [region handover](super::region_handover).
//!
//! ```text
//!  report    | 1 | flags u8 | links u16 | node u16 … | one standing per vnode … |
//!  flags     1: has written    2: is recovering    4: is behind
//!  standing  bits 0 to 2: role    8: has a quorum    16: is the candidate    32: forwards
//!            64: is merging
//!  request   | 2 | id u64 | waits for requests u8 |
//!  request   | 3 | id u64 | origin u16 |
//!  reply     | 4 | id u64 | position u64 |
//! ```

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// A node's part in deciding which region coordinates a vnode. The value is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RegionRole {
    /// It must not coordinate.
    #[default]
    Idle = 0,
    /// It takes over a vnode that no other region serves.
    Claiming = 1,
    /// It takes over from another region, which must stop.
    Preempting = 2,
    /// It has the writes of the other regions, and may coordinate.
    Serving = 3,
    /// It may coordinate beside other regions: `HOME any`.
    Sharing = 4,
}

/// A node's report on one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VnodeStanding {
    /// Its role.
    pub role: RegionRole,
    /// Whether its region has enough healthy nodes to acknowledge a write.
    pub has_quorum: bool,
    /// Whether it is the replica that would coordinate for its region.
    pub is_candidate: bool,
    /// Whether it forwards requests to another region that serves them.
    pub is_forwarding: bool,
    /// Whether it serves, and may lack what another region has written during a cut.
    pub is_merging: bool,
}

impl VnodeStanding {
    fn encode(self) -> u8 {
        self.role as u8
            | u8::from(self.has_quorum) << 3
            | u8::from(self.is_candidate) << 4
            | u8::from(self.is_forwarding) << 5
            | u8::from(self.is_merging) << 6
    }

    fn decode(byte: u8) -> Result<VnodeStanding, WireError> {
        let role = match byte & 7 {
            0 => RegionRole::Idle,
            1 => RegionRole::Claiming,
            2 => RegionRole::Preempting,
            3 => RegionRole::Serving,
            4 => RegionRole::Sharing,
            _ => return Err(WireError::Malformed("role in a region")),
        };
        let has = |bit: u8| byte >> bit & 1 == 1;
        Ok(VnodeStanding {
            role,
            has_quorum: has(3),
            is_candidate: has(4),
            is_forwarding: has(5),
            is_merging: has(6),
        })
    }
}

/// A node's state. It is sent on every new link, and whenever it changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RegionReport {
    /// Whether its region has coordinated a write since all of its nodes were last down.
    pub has_written: bool,
    /// Whether it is restoring lost data.
    pub is_recovering: bool,
    /// Whether it was offline or behind a region that is gone, and has not caught up since.
    pub is_behind: bool,
    /// The peers that it has links to.
    pub links: Vec<NodeId>,
    /// Indexed by vnode.
    pub standings: Vec<VnodeStanding>,
}

impl RegionReport {
    /// The standing for `vnode`, which the sender's topology may not have yet.
    pub fn standing(&self, vnode: VnodeId) -> VnodeStanding {
        self.standings.get(vnode.index()).copied().unwrap_or_default()
    }
}

/// One message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegionMessage {
    /// The sender's state.
    Report(RegionReport),
    /// Requests the position in the receiver's stream that covers its writes so far.
    PositionRequest {
        /// Echoed in the reply.
        id: u64,
        /// Whether that includes the requests that it has admitted and not yet run.
        waits_for_requests: bool,
        /// The members of its region that the sender has no link to.
        lost: Vec<NodeId>,
    },
    /// Requests a reply once the receiver has the writes that another region has made so far.
    CatchUpRequest {
        /// Echoed in the reply.
        id: u64,
        /// A member of that region.
        origin: NodeId,
    },
    /// The reply to either request.
    Reply {
        /// The request's id.
        id: u64,
        /// The requested position, or 0.
        position: u64,
        /// Changes whenever the sender gets a write of a `lost` member; 0 if there are none.
        lost_writes: u64,
    },
}

impl RegionMessage {
    /// The body of its frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match *self {
            RegionMessage::Report(ref report) => {
                let flags = u8::from(report.has_written)
                    | u8::from(report.is_recovering) << 1
                    | u8::from(report.is_behind) << 2;
                out.extend([1, flags]);
                out.put_u16(report.links.len() as u16);
                report.links.iter().for_each(|node| out.put_u16(node.0));
                out.extend(report.standings.iter().map(|standing| standing.encode()));
            }
            RegionMessage::PositionRequest { id, waits_for_requests, ref lost } => {
                out.put_u8(2);
                out.put_u64(id);
                out.put_u8(waits_for_requests.into());
                lost.iter().for_each(|node| out.put_u16(node.0));
            }
            RegionMessage::CatchUpRequest { id, origin } => {
                out.put_u8(3);
                out.put_u64(id);
                out.put_u16(origin.0);
            }
            RegionMessage::Reply { id, position, lost_writes } => {
                out.put_u8(4);
                out.put_u64(id);
                out.put_u64(position);
                out.put_u64(lost_writes);
            }
        }
        out
    }

    /// The inverse of [`RegionMessage::encode`].
    pub fn decode(body: &[u8]) -> Result<RegionMessage, WireError> {
        let mut at = Cursor::new(body);
        Ok(match at.u8()? {
            1 => {
                let (flags, count) = (at.u8()?, at.u16()?);
                let [has_written, is_recovering, is_behind] = [1, 2, 4].map(|bit| flags & bit != 0);
                let links = (0..count).map(|_| at.u16().map(NodeId)).collect::<Result<_, _>>()?;
                let standings = at.rest().iter().copied().map(VnodeStanding::decode);
                let standings = standings.collect::<Result<_, _>>()?;
                RegionMessage::Report(RegionReport {
                    has_written,
                    is_recovering,
                    is_behind,
                    links,
                    standings,
                })
            }
            2 => {
                let (id, waits_for_requests, mut lost) = (at.u64()?, at.u8()? != 0, Vec::new());
                while !at.is_empty() {
                    lost.push(NodeId(at.u16()?));
                }
                RegionMessage::PositionRequest { id, waits_for_requests, lost }
            }
            3 => RegionMessage::CatchUpRequest { id: at.u64()?, origin: NodeId(at.u16()?) },
            4 => {
                RegionMessage::Reply { id: at.u64()?, position: at.u64()?, lost_writes: at.u64()? }
            }
            _ => return Err(WireError::Malformed("kind of region message")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_its_bytes_and_a_malformed_one_is_rejected() {
        let serving =
            VnodeStanding { role: RegionRole::Serving, has_quorum: true, ..Default::default() };
        let idle = VnodeStanding { is_candidate: true, is_forwarding: true, ..Default::default() };
        let (links, standings) = (vec![NodeId(258)], vec![serving, idle]);
        let report = RegionMessage::Report(RegionReport {
            has_written: true,
            is_recovering: false,
            is_behind: true,
            links,
            standings,
        });
        let bytes = [1, 5, 1, 0, 2, 1, 11, 48];

        assert_eq!(report.encode(), bytes);
        assert_eq!(RegionMessage::decode(&bytes).unwrap(), report);
        for malformed in [&bytes[..5], &[1, 0, 0, 0, 7], &[4, 0], &[9], &[]] {
            assert!(RegionMessage::decode(malformed).is_err(), "{malformed:?}");
        }
    }
}
