//! The gossip heartbeat and its wire format (sans-I/O).
//!
//! A heartbeat carries its sender's generation and counter, its current status, its suspects, and
//! the newest versions that it knows of some other members, directly or by rumour. Its size is
//! bounded for any cluster size.
//!
//! ```text
//! | format u8 | flags u8 | generation u64 | counter u64 | wall clock u64 | epoch u64
//! | processor u16 | commands u32 | recovering u16
//! | n u16 | n × suspect { node u16, generation u64 }
//! | n u16 | n × rumour  { node u16, flags u8, generation u64, counter u64 }
//! | memory used u64 | limit u64 | disk used u64 | limit u64              from format 2
//!  | region lag u32                                                       format 3 only
//! | disk wait u32                                                         with flag DISK_SLOW
//! | free disk u64                                                         with 128 added to the format
//! ```
//!
//! Format 3 is only for clusters with regions.
//! Format 2 is only for peers that are known to read it. A heartbeat without usage figures is
//! written in format 1. The flags from `NEEDS_EVICTION` on and the free disk are only for peers
//! that are known to read them.
//!
//! Invariant: encoding round-trips, and no input makes decoding panic or allocate more than the
//! limits below.

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::usage::MemberUsage;

/// The format bytes of the layouts above.
const FORMAT: u8 = 1;
const FORMAT_WITH_USAGE: u8 = 2;
const FORMAT_WITH_REGION_LAG: u8 = 3;
const WITH_DISK_FREE: u8 = 128;

/// Maximum suspects per heartbeat. More than that means a partition so wide that any subset will
/// do.
pub(crate) const SUSPECTS_MAX: usize = 64;

/// Maximum rumours per heartbeat; the rest go into later ones.
pub(crate) const RUMOURS_MAX: usize = 32;

const ELIGIBLE: u8 = 1;
const LEAVING: u8 = 2;
const CLOCK_SKEWED: u8 = 4;
const NEEDS_EVICTION: u8 = 8;
const DISK_SLOW: u8 = 16;
const DISK_STALLED: u8 = 32;
const BUSY: u8 = 64;
const CLOCK_CONFIRMED: u8 = 128;

/// A member's report about itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GossipReport {
    /// Whether it is quorum-eligible.
    pub counting: bool,
    /// Vnodes that it has not recovered yet.
    pub recovering: u16,
    /// Its processor usage, in percent of one core.
    pub processor_percent: u16,
    /// Commands that it ran in the last second.
    pub commands_per_s: u32,
    /// The epoch of its topology.
    pub epoch: u64,
    /// Its memory and disk usage; `None` from an earlier release.
    pub fullness: Option<MemberUsage>,
    /// The free bytes of its disk, if `fullness` is about `maxdisk` instead.
    pub disk_free: Option<u64>,
    /// The age of its oldest write that no other region has; `None` without regions.
    pub region_lag_ms: Option<u32>,
    /// Whether it holds too much, and the vnodes that it coordinates have no key left to evict.
    pub needs_eviction: bool,
    /// How long a call of its disk takes, if that is slow; otherwise 0.
    pub disk_wait_ms: u32,
    /// Whether its disk has stalled.
    pub is_disk_stalled: bool,
    /// Whether a long command keeps it from answering the heartbeat's recipient.
    pub is_busy: bool,
    /// Whether its wall clock shows a time that it has not merely picked in a tie.
    pub is_clock_confirmed: bool,
}

/// The version of a heartbeat: the generation orders a member's processes, and the counter the
/// heartbeats of one process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct HeartbeatVersion {
    /// The process.
    pub generation: u64,
    /// Heartbeats of that process.
    pub counter: u64,
}

/// A member that has been silent for too long, as seen by the sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// The suspected member.
    pub node: NodeId,
    /// Its generation; later ones are not suspected.
    pub generation: u64,
}

/// The latest heartbeat version that the sender knows of another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rumour {
    /// The member.
    pub node: NodeId,
    /// Its heartbeat version.
    pub version: HeartbeatVersion,
    /// Whether that heartbeat was a goodbye.
    pub left: bool,
}

/// One heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's heartbeat version.
    pub version: HeartbeatVersion,
    /// The sender's wall clock.
    pub wall: UnixMs,
    /// The sender is shutting down, or has stepped down.
    pub leaving: bool,
    /// The sender's wall clock is skewed. Up to release 0.3.0, it then does not coordinate.
    pub clock_skewed: bool,
    /// The sender's report about itself.
    pub own: GossipReport,
    /// The members that it suspects; at most [`SUSPECTS_MAX`].
    pub suspects: Vec<Suspect>,
    /// What it knows of other members; at most [`RUMOURS_MAX`].
    pub rumours: Vec<Rumour>,
}

impl Message {
    /// Appends the bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let format = match (self.own.fullness, self.own.region_lag_ms) {
            (None, _) => FORMAT,
            (Some(_), None) => FORMAT_WITH_USAGE,
            (Some(_), Some(_)) => FORMAT_WITH_REGION_LAG,
        };
        out.put_u8(format | flag(self.own.disk_free.is_some(), WITH_DISK_FREE));
        out.put_u8(
            flag(self.own.counting, ELIGIBLE)
                | flag(self.leaving, LEAVING)
                | flag(self.clock_skewed, CLOCK_SKEWED)
                | flag(self.own.needs_eviction, NEEDS_EVICTION)
                | flag(self.own.disk_wait_ms > 0, DISK_SLOW)
                | flag(self.own.is_disk_stalled, DISK_STALLED)
                | flag(self.own.is_busy, BUSY)
                | flag(self.own.is_clock_confirmed, CLOCK_CONFIRMED),
        );
        out.put_u64(self.version.generation);
        out.put_u64(self.version.counter);
        out.put_u64(self.wall.0);
        out.put_u64(self.own.epoch);
        out.put_u16(self.own.processor_percent);
        out.put_u32(self.own.commands_per_s);
        out.put_u16(self.own.recovering);
        let suspects = &self.suspects[..self.suspects.len().min(SUSPECTS_MAX)];
        out.put_u16(suspects.len() as u16);
        for suspect in suspects {
            out.put_u16(suspect.node.0);
            out.put_u64(suspect.generation);
        }
        let rumours = &self.rumours[..self.rumours.len().min(RUMOURS_MAX)];
        out.put_u16(rumours.len() as u16);
        for rumour in rumours {
            out.put_u16(rumour.node.0);
            out.put_u8(flag(rumour.left, LEAVING));
            out.put_u64(rumour.version.generation);
            out.put_u64(rumour.version.counter);
        }
        if let Some(fullness) = &self.own.fullness {
            fullness.encode(out);
            self.own.region_lag_ms.into_iter().for_each(|lag_ms| out.put_u32(lag_ms));
        }
        if self.own.disk_wait_ms > 0 {
            out.put_u32(self.own.disk_wait_ms);
        }
        self.own.disk_free.into_iter().for_each(|free| out.put_u64(free));
    }

    /// Decodes one heartbeat.
    ///
    /// # Errors
    /// The bytes are not a valid heartbeat.
    pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
        let mut cursor = Cursor::new(bytes);
        let first = cursor.u8()?;
        let format = first & !WITH_DISK_FREE;
        if ![FORMAT, FORMAT_WITH_USAGE, FORMAT_WITH_REGION_LAG].contains(&format) {
            return Err(WireError::Malformed("format of a heartbeat"));
        }
        let flags = cursor.u8()?;
        let version = HeartbeatVersion { generation: cursor.u64()?, counter: cursor.u64()? };
        let (wall, epoch) = (UnixMs(cursor.u64()?), cursor.u64()?);
        let mut own = GossipReport {
            counting: flags & ELIGIBLE != 0,
            needs_eviction: flags & NEEDS_EVICTION != 0,
            is_disk_stalled: flags & DISK_STALLED != 0,
            is_busy: flags & BUSY != 0,
            is_clock_confirmed: flags & CLOCK_CONFIRMED != 0,
            disk_wait_ms: 0,
            epoch,
            processor_percent: cursor.u16()?,
            commands_per_s: cursor.u32()?,
            recovering: cursor.u16()?,
            fullness: None,
            disk_free: None,
            region_lag_ms: None,
        };
        let suspects = list(&mut cursor, SUSPECTS_MAX, |cursor| {
            Ok(Suspect { node: NodeId(cursor.u16()?), generation: cursor.u64()? })
        })?;
        let rumours = list(&mut cursor, RUMOURS_MAX, |cursor| {
            let (node, flags) = (NodeId(cursor.u16()?), flags_of(cursor, LEAVING)?);
            let version = HeartbeatVersion { generation: cursor.u64()?, counter: cursor.u64()? };
            Ok(Rumour { node, version, left: flags & LEAVING != 0 })
        })?;
        if format >= FORMAT_WITH_USAGE {
            own.fullness = Some(MemberUsage::decode(&mut cursor)?);
        }
        if format >= FORMAT_WITH_REGION_LAG {
            own.region_lag_ms = Some(cursor.u32()?);
        }
        if flags & DISK_SLOW != 0 {
            own.disk_wait_ms = cursor.u32()?;
        }
        if first & WITH_DISK_FREE != 0 {
            own.disk_free = Some(cursor.u64()?);
        }
        cursor.end()?;
        let (leaving, clock_skewed) = (flags & LEAVING != 0, flags & CLOCK_SKEWED != 0);
        Ok(Message { version, wall, leaving, clock_skewed, own, suspects, rumours })
    }
}

fn flags_of(cursor: &mut Cursor<'_>, known: u8) -> Result<u8, WireError> {
    let flags = cursor.u8()?;
    if flags & !known == 0 { Ok(flags) } else { Err(WireError::Malformed("flags of a heartbeat")) }
}

fn list<T>(
    cursor: &mut Cursor<'_>,
    most: usize,
    read: impl Fn(&mut Cursor<'_>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = usize::from(cursor.u16()?);
    if count > most {
        return Err(WireError::Malformed("length of a list in a heartbeat"));
    }
    (0..count).map(|_| read(cursor)).collect()
}

#[doc(hidden)]
#[deprecated(note = "renamed to `GossipReport`")]
pub use self::GossipReport as Own;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::ResourceUsage;
    use proptest::prelude::*;

    fn message() -> impl Strategy<Value = Message> {
        let version = || {
            (any::<u64>(), any::<u64>())
                .prop_map(|(generation, counter)| HeartbeatVersion { generation, counter })
        };
        let suspect = (any::<u16>(), any::<u64>())
            .prop_map(|(node, generation)| Suspect { node: NodeId(node), generation });
        let rumour = (any::<u16>(), version(), any::<bool>())
            .prop_map(|(node, version, left)| Rumour { node: NodeId(node), version, left });
        let part =
            || (any::<u64>(), any::<u64>()).prop_map(|(used, limit)| ResourceUsage { used, limit });
        let fullness = (part(), part()).prop_map(|(memory, disk)| MemberUsage { memory, disk });
        let fullness = proptest::option::of(fullness);
        let own = (any::<(bool, bool, u16, u16, u32, u64)>(), fullness, any::<Option<u32>>())
            .prop_map(
                |(
                    (
                        counting,
                        needs_eviction,
                        recovering,
                        processor_percent,
                        commands_per_s,
                        epoch,
                    ),
                    fullness,
                    lag_ms,
                )| {
                    GossipReport {
                        counting,
                        recovering,
                        processor_percent,
                        commands_per_s,
                        epoch,
                        fullness,
                        region_lag_ms: lag_ms.filter(|_| fullness.is_some()),
                        needs_eviction,
                        ..GossipReport::default()
                    }
                },
            );
        let own = (own, any::<Option<u32>>(), any::<bool>()).prop_map(
            |(own, wait_ms, is_disk_stalled)| GossipReport {
                disk_wait_ms: wait_ms.unwrap_or(0),
                is_disk_stalled,
                is_busy: own.epoch % 2 == 1,
                disk_free: (own.epoch % 3 == 1).then_some(own.epoch),
                is_clock_confirmed: own.epoch % 3 == 1,
                ..own
            },
        );
        (
            (version(), any::<u64>(), any::<bool>(), any::<bool>(), own),
            proptest::collection::vec(suspect, 0..=SUSPECTS_MAX),
            proptest::collection::vec(rumour, 0..=RUMOURS_MAX),
        )
            .prop_map(
                |((version, wall, leaving, clock_skewed, own), suspects, rumours)| Message {
                    version,
                    wall: UnixMs(wall),
                    leaving,
                    clock_skewed,
                    own,
                    suspects,
                    rumours,
                },
            )
    }

    fn bytes_of(message: &Message) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn heartbeat_round_trips(message in message()) {
            let bytes = bytes_of(&message);
            prop_assert_eq!(Message::decode(&bytes), Ok(message));
            prop_assert!(bytes.len() < 1_400, "one packet: {}", bytes.len());
        }

        #[test]
        fn truncated_heartbeat_is_rejected(message in message()) {
            let bytes = bytes_of(&message);
            for end in 0..bytes.len() {
                prop_assert!(Message::decode(&bytes[..end]).is_err());
            }
        }

        #[test]
        fn garbage_never_panics(mut bytes: Vec<u8>) {
            let _ = Message::decode(&bytes);
            for format in [FORMAT, FORMAT_WITH_USAGE] {
                if let Some(first) = bytes.first_mut() {
                    *first = format;
                }
                let _ = Message::decode(&bytes);
            }
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let mut message = Message {
            version: HeartbeatVersion { generation: 1, counter: 2 },
            wall: UnixMs(3),
            leaving: false,
            clock_skewed: true,
            own: GossipReport {
                counting: true,
                recovering: 7,
                processor_percent: 5,
                commands_per_s: 6,
                epoch: 4,
                fullness: None,
                region_lag_ms: None,
                ..GossipReport::default()
            },
            suspects: vec![Suspect { node: NodeId(8), generation: 9 }],
            rumours: vec![Rumour {
                node: NodeId(10),
                version: HeartbeatVersion { generation: 11, counter: 12 },
                left: true,
            }],
        };
        #[rustfmt::skip]
        let pinned = [
            1, 5,
            1, 0, 0, 0, 0, 0, 0, 0,  2, 0, 0, 0, 0, 0, 0, 0,
            3, 0, 0, 0, 0, 0, 0, 0,  4, 0, 0, 0, 0, 0, 0, 0,
            5, 0,  6, 0, 0, 0,  7, 0,
            1, 0,  8, 0,  9, 0, 0, 0, 0, 0, 0, 0,
            1, 0,  10, 0,  2,  11, 0, 0, 0, 0, 0, 0, 0,  12, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(bytes_of(&message), pinned);
        let (memory, disk) =
            (ResourceUsage { used: 13, limit: 14 }, ResourceUsage { used: 15, limit: 16 });
        message.own.fullness = Some(MemberUsage { memory, disk });
        let numbers = [13u64, 14, 15, 16].map(u64::to_le_bytes).concat();
        assert_eq!(bytes_of(&message), [&[2], &pinned[1..], &numbers].concat());
        message.own.needs_eviction = true;
        assert_eq!(bytes_of(&message), [&[2, 13], &pinned[2..], &numbers].concat());
        (message.own.disk_wait_ms, message.own.is_disk_stalled) = (17, true);
        assert_eq!(bytes_of(&message), [&[2, 61], &pinned[2..], &numbers, &[17, 0, 0, 0]].concat());
    }
}
