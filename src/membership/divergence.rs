//! Divergence (sans-I/O): tells a directory of a clone of the cluster from an older copy.
//!
//! A cluster that was started on copies of the directories has the same
//! [history](super::history). But its nodes remember [starts](super::incarnation) that the original
//! ones never had. Such a report usually means that its receiver was restored, so it is believed,
//! with two exceptions:
//!
//! ```text
//!  each remembers a start that the other never had        neither is an older copy of the truth
//!  all members have checked this process, the sender too  it is the sender's directory that changed
//! ```
//!
//! Neither holds while only one of the two nodes has lost or changed its directory.
//!
//! A clone of only some nodes may remember no such start. But its directory has been *active*, by a
//! link or a change of the topology, in a start that no member knows. An older copy has not. And where
//! a report could mean a clone as well as a return to snapshots, the side that runs on a copy of the
//! files is the clone.
//!
//! Invariant: both ends of a link reach the same verdict from the same claims.

use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::incarnation::{Incarnation, StartHistory};

/// How many of its latest starts a node reports. Earlier ones count as known.
const STARTS_MAX: usize = 32;

/// How a node takes the receiver's report of a start that it never had.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReportTrust {
    /// It may be an older copy, and believes the report.
    #[default]
    Unchecked,
    /// It has been linked with all members at once, including the receiver.
    Checked,
    /// An operator has told it to merge the receiver's directory.
    Merging,
    /// Another member is merging its own directory.
    Merged,
}

/// What two directories need to tell whether one has been active without the other's cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ActivityClaim {
    /// The time and the nonce of the last start before this one in which the sender was active.
    pub last_active: Option<(UnixMs, u32)>,
    /// The same for the last start, including this one, that found the directory to be a copy.
    pub last_copied: Option<(UnixMs, u32)>,
    /// The nonces of the receiver's [starts](super::resume_points) that the sender knows.
    pub known: Vec<u32>,
    /// It may have forgotten those before this time.
    pub known_since: UnixMs,
}

impl ActivityClaim {
    /// Whether the sender has missed this start of the receiver.
    fn has_missed(&self, start: Option<(UnixMs, u32)>) -> bool {
        start.is_some_and(|(at, nonce)| at >= self.known_since && !self.known.contains(&nonce))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for (at, nonce) in [self.last_active, self.last_copied].map(Option::unwrap_or_default) {
            out.put_u64(at.0);
            out.put_u32(nonce);
        }
        out.put_u64(self.known_since.0);
        out.put_u8(self.known.len() as u8);
        self.known.iter().for_each(|&nonce| out.put_u32(nonce));
    }

    fn decode(at: &mut Cursor<'_>) -> Result<ActivityClaim, WireError> {
        let mut start = || Ok(Some((UnixMs(at.u64()?), at.u32()?)).filter(|(at, _)| at.0 > 0));
        let (last_active, last_copied) = (start()?, start()?);
        let known_since = UnixMs(at.u64()?);
        let known = (0..at.u8()?).map(|_| at.u32()).collect::<Result<_, _>>()?;
        Ok(ActivityClaim { last_active, last_copied, known, known_since })
    }
}

/// What a node tells one peer about the starts of both. Nonces are cut to their random half.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StartClaim {
    /// The number of the first start in `nonces`.
    first: u32,
    nonces: Vec<u32>,
    /// The number and the nonce of the receiver's last known start.
    remembered: Option<(u32, u32)>,
    /// How it takes the receiver's report.
    pub trust: ReportTrust,
    /// Empty unless it is set.
    pub activity: ActivityClaim,
}

impl StartClaim {
    /// The claim of a directory with these `starts`, which `remembered` that of the receiver.
    pub fn new(
        starts: &StartHistory,
        remembered: Option<&Incarnation>,
        trust: ReportTrust,
    ) -> StartClaim {
        let (first, nonces) = starts.retained();
        let mut nonces = Vec::from_iter(nonces.map(|nonce| nonce as u32));
        let dropped = nonces.drain(..nonces.len().saturating_sub(STARTS_MAX)).len();
        let remembered = remembered.map(|it| (it.start, it.nonce as u32));
        let (first, activity) = (first.saturating_add(dropped as u32), ActivityClaim::default());
        StartClaim { first, nonces, remembered, trust, activity }
    }

    /// Whether the sender knows of any start of the receiver.
    pub(crate) fn has_met_receiver(&self) -> bool {
        self.remembered.is_some()
    }

    /// Whether `other` remembers a start that this node never had.
    fn lacks_start_in(&self, other: &StartClaim) -> bool {
        other.remembered.is_some_and(|(start, nonce)| {
            let at = start.checked_sub(self.first);
            at.is_some_and(|at| self.nonces.get(at as usize) != Some(&nonce))
        })
    }

    /// Whether the two directories have run in separate copies of one cluster.
    pub(crate) fn has_diverged_from(&self, other: &StartClaim) -> bool {
        let rejects = |one: &StartClaim, other: &StartClaim| {
            one.lacks_start_in(other)
                && (one.trust == ReportTrust::Checked || other.lacks_start_in(one))
        };
        !self.is_merge() && !other.is_merge() && (rejects(self, other) || rejects(other, self))
    }

    /// Whether this directory has been active in a clone of the cluster of `other`.
    pub(crate) fn is_clone_for(&self, other: &StartClaim) -> bool {
        let (own, theirs) = (&self.activity, &other.activity);
        let was_replaced = other.trust == ReportTrust::Checked && self.lacks_start_in(other);
        let is_only_copy = self.trust == ReportTrust::Unchecked
            && other.lacks_start_in(self)
            && theirs.has_missed(own.last_copied)
            && !own.has_missed(theirs.last_copied);
        (was_replaced || is_only_copy)
            && theirs.has_missed(own.last_active)
            && !self.is_merge()
            && !other.is_merge()
    }

    fn is_merge(&self) -> bool {
        [ReportTrust::Merging, ReportTrust::Merged].contains(&self.trust)
    }

    /// Appends the wire format:
    /// `trust u8 │ first u32 │ count u8 │ { nonce u32 } … │ 0 u8, or 1 u8 · start u32 · nonce u32
    /// │ { time u64 · nonce u32 } twice │ known since u64 │ count u8 │ { nonce u32 } …`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.trust as u8);
        out.put_u32(self.first);
        out.put_u8(self.nonces.len() as u8);
        self.nonces.iter().for_each(|&nonce| out.put_u32(nonce));
        out.put_u8(self.remembered.is_some().into());
        if let Some((start, nonce)) = self.remembered {
            out.put_u32(start);
            out.put_u32(nonce);
        }
        self.activity.encode(out);
    }

    pub(crate) fn decode(at: &mut Cursor<'_>) -> Result<StartClaim, WireError> {
        use ReportTrust::{Checked, Merged, Merging, Unchecked};
        let trust = [Unchecked, Checked, Merging, Merged].get(usize::from(at.u8()?)).copied();
        let (trust, first) = (trust.ok_or(WireError::Malformed("starts"))?, at.u32()?);
        let nonces = (0..at.u8()?).map(|_| at.u32()).collect::<Result<_, _>>()?;
        let remembered = if at.u8()? == 0 { None } else { Some((at.u32()?, at.u32()?)) };
        Ok(StartClaim { first, nonces, remembered, trust, activity: ActivityClaim::decode(at)? })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::ReportTrust::{Checked, Merged, Merging, Unchecked};
    use super::*;

    /// A directory that has had the starts with `nonces`, and remembers a start and its nonce.
    pub(crate) fn claim(nonces: &[u64], met: (u32, u64), trust: ReportTrust) -> StartClaim {
        let met = Incarnation { start: met.0, nonce: met.1, ..Incarnation::default() };
        StartClaim::new(&StartHistory::with_nonces(1, nonces.to_vec()), Some(&met), trust)
    }

    fn has_diverged(one: &StartClaim, other: &StartClaim) -> bool {
        assert_eq!(one.has_diverged_from(other), other.has_diverged_from(one));
        one.has_diverged_from(other)
    }

    #[test]
    fn older_copy_has_not_diverged() {
        let restored = claim(&[10, 19], (1, 30), Unchecked);
        for trust in [Unchecked, Checked] {
            assert!(!has_diverged(&restored, &claim(&[30, 31], (2, 11), trust)));
        }
    }

    #[test]
    fn directories_that_lack_a_start_of_each_other_have_diverged_until_they_are_merged() {
        let clone = claim(&[30, 38, 39], (2, 18), Unchecked);
        for (trust, is_apart) in [(Unchecked, true), (Merging, false), (Merged, false)] {
            assert_eq!(has_diverged(&claim(&[10, 11], (2, 31), trust), &clone), is_apart);
        }
    }

    #[test]
    fn checked_process_does_not_believe_a_start_that_it_never_had() {
        let clone = claim(&[30, 38, 39], (2, 18), Unchecked);
        assert!(has_diverged(&claim(&[10], (1, 30), Checked), &clone));
    }

    #[test]
    fn directory_is_a_clone_if_it_was_active_in_a_start_that_no_member_knows() {
        let (mut copy, mut member) =
            (claim(&[10, 18, 19], (1, 30), Unchecked), claim(&[30], (2, 11), Checked));
        member.activity.known = vec![10, 11];
        for (nonce, known_since, is_clone) in [(10, 0, false), (18, 0, true), (18, 6, false)] {
            copy.activity.last_active = Some((UnixMs(5), nonce));
            member.activity.known_since = UnixMs(known_since);
            assert_eq!(copy.is_clone_for(&member), is_clone, "{nonce} {known_since}");
        }
        let mut bytes = Vec::new();
        for claim in [copy, member] {
            bytes.clear();
            claim.encode(&mut bytes);
            assert_eq!(StartClaim::decode(&mut Cursor::new(&bytes)), Ok(claim));
        }
    }

    #[test]
    fn start_before_the_reported_ones_counts_as_known() {
        let long = claim(&Vec::from_iter(1..=40), (1, 30), Checked);
        for (met, is_apart) in [((8, 0), false), ((9, 9), false), ((9, 0), true)] {
            assert_eq!(has_diverged(&long, &claim(&[30], met, Checked)), is_apart, "{met:?}");
        }
    }
}
