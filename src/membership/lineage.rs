//! The lineage of a data directory (sans-I/O): decides whether the cluster's GC watermarks hold for
//! its data. It is like a timeline in PostgreSQL.
//!
//! A common watermark says that every write below it is stored or was removed. All members confirm
//! it, but only for the directories that they run on. If two are replaced at once, an acknowledged
//! write may be on none of those, and may still return: as when volumes were not mounted.
//!
//! ```text
//!                 n1 and n2 start empty          the watermark passes w
//!   fork a ──w──┬──────────────────────► fork b ───────────────────────┬─► all reset their
//!               └─ the old directory of n2: fork a, has w ─────────────┘   watermarks, and keep w
//! ```
//!
//! So after such a loss the members start a new *fork*. A directory with data that has missed a
//! fork causes a *reset*. Keys on it that were deleted meanwhile then return too, because nothing
//! tells them from those that were lost.
//!
//! A single replacement starts a *minor* fork, which only tells the members when it happened. If a
//! write at W=1 was lost with it, the [resume points](super::resume_points) cause the reset.
//!
//! A disk counts as lost until its vnodes are restored. So does that of a
//! [member that was removed](super::lost_members) in its absence.
//!
//! Invariants: a replaced directory confirms no watermark before it has met all members, and has
//! sent them its fork. A node sends its fork ahead of any watermark. A link is used only between
//! nodes with the same number of resets.

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// A fork is `the number of forks so far:16 │ random:32 │ minor forks since:16`, so a later one is
/// greater.
const COUNT_SHIFT: u32 = 48;
const MINOR_BITS: u32 = 16;

/// Whether a directory continues its member's last one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Continuity {
    /// It does, or its replacement [has ended](Lineage::can_end_replacement).
    #[default]
    Intact,
    /// It is new or a copy.
    Replaced,
    /// It is, and another member has lost data too.
    ReplacedWithOthers,
}

impl Continuity {
    /// The value with this discriminant.
    pub fn from_code(code: u8) -> Option<Continuity> {
        [Self::Intact, Self::Replaced, Self::ReplacedWithOthers].get(usize::from(code)).copied()
    }
}

/// The lineage of one data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The latest fork that it knows; 0 for none.
    pub fork: u64,
    /// How often the watermarks were reset. A node resets its own before it persists more.
    pub resets: u32,
    /// Whether it was replaced.
    pub continuity: Continuity,
}

impl Lineage {
    /// Whether the directory may confirm watermarks.
    pub fn is_intact(&self) -> bool {
        self.continuity == Continuity::Intact
    }

    /// The directory has turned out to be new or a copy.
    pub fn on_replaced(&mut self) {
        self.continuity = self.continuity.max(Continuity::Replaced);
    }

    /// The watermarks may cover writes that were never removed. The next ones get a new fork, or a
    /// directory that has missed this reset could take it for its own.
    pub fn reset(&mut self) {
        self.resets = self.resets.saturating_add(1);
        self.continuity = Continuity::ReplacedWithOthers;
    }

    /// Whether both know the same fork, apart from minor ones.
    pub fn shares_fork_with(&self, other: &Lineage) -> bool {
        self.fork >> MINOR_BITS == other.fork >> MINOR_BITS
    }

    /// Whether this one has had more forks, apart from minor ones.
    pub(crate) fn has_forked_since(&self, other: &Lineage) -> bool {
        self.fork >> COUNT_SHIFT > other.fork >> COUNT_SHIFT
    }

    /// Whether each knows a fork, but not the same one.
    pub(crate) fn is_rival_of(&self, other: &Lineage) -> bool {
        self.fork.min(other.fork) >> MINOR_BITS > 0 && !self.shares_fork_with(other)
    }

    /// Handles a peer's handshake. `has_data`: the directory has keys, watermarks or keyspaces.
    pub fn on_handshake(&mut self, theirs: &Lineage, has_data: impl FnOnce() -> bool) {
        self.resets = self.resets.max(theirs.resets);
        self.on_reported_fork(theirs.fork, has_data);
        if !self.is_intact() && !theirs.is_intact() {
            self.continuity = Continuity::ReplacedWithOthers;
        }
    }

    /// A removed member counts as a lost disk. `other` is this directory's lineage or a peer's.
    pub fn on_member_lost(&mut self, other: Lineage) {
        if !other.is_intact() {
            self.continuity = Continuity::ReplacedWithOthers;
        }
    }

    /// A peer knows this fork, which may have started without this directory.
    pub fn on_reported_fork(&mut self, fork: u64, has_data: impl FnOnce() -> bool) {
        if fork > self.fork && !self.shares_fork_with(&Lineage { fork, ..*self }) && has_data() {
            self.reset();
        }
        self.on_fork(fork);
    }

    /// A linked peer has started a fork, which therefore includes this directory.
    pub fn on_fork(&mut self, fork: u64) {
        self.fork = self.fork.max(fork);
    }

    /// Whether a replacement ends once all members are linked. A single one lasts until the
    /// directory `is_restored`, because a second loss until then needs a fork.
    pub fn can_end_replacement(&self, is_restored: bool) -> bool {
        match self.continuity {
            Continuity::Intact => false,
            Continuity::Replaced => is_restored,
            Continuity::ReplacedWithOthers => true,
        }
    }

    /// All members are linked. `has_spare_copy`: every contract puts a write on two disks or more.
    pub fn on_all_linked(&mut self, has_spare_copy: bool, random: u32) {
        match std::mem::take(&mut self.continuity) {
            Continuity::Intact => {}
            Continuity::Replaced if has_spare_copy => self.fork = self.fork.saturating_add(1),
            Continuity::Replaced | Continuity::ReplacedWithOthers => {
                let count = (self.fork >> COUNT_SHIFT) + 1;
                self.on_fork(count << COUNT_SHIFT | u64::from(random) << MINOR_BITS);
            }
        }
    }

    /// Appends the wire format: `fork u64 │ resets u32 │ continuity u8`.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u64(self.fork);
        out.put_u32(self.resets);
        out.put_u8(self.continuity as u8);
    }

    /// Decodes the wire format.
    ///
    /// # Errors
    /// The input is truncated or malformed.
    pub fn decode(at: &mut Cursor<'_>) -> Result<Lineage, WireError> {
        let (fork, resets, continuity) = (at.u64()?, at.u32()?, Continuity::from_code(at.u8()?));
        Ok(Lineage { fork, resets, continuity: continuity.ok_or(WireError::Malformed("lineage"))? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Lineage = Lineage { fork: 7, resets: 0, continuity: Continuity::Intact };
    const EMPTY: Lineage = Lineage { fork: 0, resets: 0, continuity: Continuity::Replaced };

    fn refilled_from(peers: [Lineage; 2], has_spare_copy: bool) -> Lineage {
        let mut own = EMPTY;
        peers.iter().for_each(|peer| own.on_handshake(peer, || false));
        own.on_all_linked(has_spare_copy, 0);
        own
    }

    #[test]
    fn watermarks_are_reset_only_if_an_acknowledged_write_may_be_lost() {
        let resets_of_old = |cluster: Lineage| {
            [false, true].map(|has_data| {
                let mut returning = OLD;
                returning.on_handshake(&cluster, || has_data);
                returning.resets
            })
        };
        assert_eq!(resets_of_old(OLD), [0, 0]);
        assert_eq!(resets_of_old(refilled_from([OLD, OLD], true)), [0, 0]);
        assert_eq!(resets_of_old(refilled_from([OLD, OLD], false)), [0, 1]);
        assert_eq!(resets_of_old(refilled_from([EMPTY, OLD], true)), [0, 1]);
    }

    #[test]
    fn each_directory_that_has_missed_a_fork_causes_a_reset() {
        let mut cluster = refilled_from([EMPTY, OLD], true);
        for resets in 1..=2 {
            let mut returning = OLD;
            returning.on_handshake(&cluster, || true);
            assert!(returning.resets > cluster.resets);
            cluster.on_handshake(&returning, || true);
            returning.on_all_linked(true, 0);
            assert!(!returning.shares_fork_with(&cluster));
            cluster.on_fork(returning.fork);
            assert_eq!(returning, cluster);
            assert_eq!(cluster.resets, resets);
        }
    }

    #[test]
    fn wire_format_is_stable() {
        let (lineage, mut bytes) = (Lineage { fork: 7, resets: 3, ..EMPTY }, Vec::new());
        lineage.encode(&mut bytes);
        assert_eq!(bytes, [7, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1]);
        assert_eq!(Lineage::decode(&mut Cursor::new(&bytes)), Ok(lineage));
    }
}
