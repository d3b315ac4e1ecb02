//! Counts the acknowledgements of a write, and detects when its quorum is reached or has become
//! impossible.
//!
//! Invariant: W counts distinct nodes, however often an acknowledgement is delivered, and the
//! outcome is reported once.
//!
//! ```text
//!              ack: quorum reached          ┌─────────┐
//!            ┌─────────────────────────────►│ Reached │──┐
//!  ┌─────────┴┐                             └─────────┘  │ any event
//!  │ Waiting  │                                          ├───────────► AlreadyDecided
//!  └─────────┬┘  lost: quorum impossible    ┌─────────┐  │
//!            └─────────────────────────────►│ Failed  │──┘
//!                                           └─────────┘
//! ```
//!
//! Dynamo §4.5: "if at least W−1 nodes respond then the write is considered successful"; the
//! coordinator is the first of the W.

/// The state of a tally after an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TallyOutcome {
    /// The quorum is not reached yet, but still possible.
    Waiting,
    /// This event completed the quorum.
    Reached,
    /// This event left too few candidates.
    Failed,
    /// An earlier event decided the outcome.
    AlreadyDecided,
}

/// Counts acknowledgements of one write by replica index (0 to 15).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AckTally {
    candidates: u16,
    acked: u16,
    /// Candidates that neither acknowledged nor were lost.
    pending: u16,
    needed: u8,
    is_decided: bool,
    /// For a joint quorum: the positions in the first list, those in the second, and how many of
    /// the second are needed.
    serving_mask: u16,
    joint_mask: u16,
    joint_needed: u8,
}

impl AckTally {
    /// Waits for `needed` of the replicas whose bits are set in `candidates`. If there are fewer,
    /// the first event returns [`TallyOutcome::Failed`].
    pub const fn new(candidates: u16, needed: u8) -> AckTally {
        AckTally::joint(candidates, (u16::MAX, needed), (0, 0))
    }

    /// A joint quorum over the two replica lists of a moving vnode: `needed` of the positions in
    /// `serving_mask`, and `joint_needed` of those in `joint_mask`. The sets may overlap. At least
    /// one count must be positive.
    pub(crate) const fn joint(
        candidates: u16,
        (serving_mask, needed): (u16, u8),
        (joint_mask, joint_needed): (u16, u8),
    ) -> AckTally {
        assert!(needed > 0 || joint_needed > 0, "a tally needs at least one acknowledgement");
        AckTally {
            candidates,
            acked: 0,
            pending: candidates,
            needed,
            is_decided: false,
            serving_mask,
            joint_mask,
            joint_needed,
        }
    }

    /// Replica `index` has acknowledged. This counts even if it was reported lost, since it has the
    /// write. Non-candidates are ignored.
    pub fn ack(&mut self, index: usize) -> TallyOutcome {
        let bit = self.bit(index);
        self.acked |= bit;
        self.pending &= !bit;
        self.decide()
    }

    /// Replica `index` is not expected to acknowledge. An earlier acknowledgement still counts.
    pub fn lost(&mut self, index: usize) -> TallyOutcome {
        self.pending &= !self.bit(index);
        self.decide()
    }

    fn bit(&self, index: usize) -> u16 {
        1u16.checked_shl(index as u32).unwrap_or(0) & self.candidates
    }

    fn decide(&mut self) -> TallyOutcome {
        if self.is_decided {
            return TallyOutcome::AlreadyDecided;
        }
        let has = |by: u16| {
            (by & self.serving_mask).count_ones() >= u32::from(self.needed)
                && (by & self.joint_mask).count_ones() >= u32::from(self.joint_needed)
        };
        let (is_reached, is_possible) = (has(self.acked), has(self.acked | self.pending));
        self.is_decided = true;
        if is_reached {
            TallyOutcome::Reached
        } else if !is_possible {
            TallyOutcome::Failed
        } else {
            self.is_decided = false;
            TallyOutcome::Waiting
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// A naive model of the tally.
    #[derive(Clone, Default, PartialEq, Eq, Hash)]
    struct Model {
        acked: Vec<usize>,
        lost: Vec<usize>,
        over: bool,
    }

    impl Model {
        fn expect(&mut self, ack: bool, index: usize, n: usize, needed: usize) -> TallyOutcome {
            let list = if ack { &mut self.acked } else { &mut self.lost };
            if index < n && !list.contains(&index) {
                list.push(index);
                list.sort_unstable();
            }
            let hopeful =
                (0..n).filter(|i| self.acked.contains(i) || !self.lost.contains(i)).count();
            let verdict = match () {
                () if self.over => TallyOutcome::AlreadyDecided,
                () if self.acked.len() >= needed => TallyOutcome::Reached,
                () if hopeful < needed => TallyOutcome::Failed,
                () => TallyOutcome::Waiting,
            };
            self.over |= verdict != TallyOutcome::Waiting;
            verdict
        }
    }

    fn walk(
        tally: AckTally,
        model: Model,
        n: usize,
        needed: usize,
        seen: &mut HashSet<(Vec<usize>, Vec<usize>, bool)>,
    ) {
        if !seen.insert((model.acked.clone(), model.lost.clone(), model.over)) {
            return;
        }
        // Index `n` is not a candidate; repeated indices are duplicates.
        for index in 0..=n {
            for ack in [true, false] {
                let (mut tally, mut model) = (tally, model.clone());
                let got = if ack { tally.ack(index) } else { tally.lost(index) };
                assert_eq!(got, model.expect(ack, index, n, needed), "n={n} needed={needed}");
                walk(tally, model, n, needed, seen);
            }
        }
    }

    /// Every state that any order of acknowledgements, losses and duplicates can lead to, and
    /// every event in it.
    #[test]
    fn tally_matches_model_for_every_event_order() {
        for n in 1..=5 {
            for needed in 1..=n + 1 {
                let tally = AckTally::new((1 << n) - 1, needed as u8);
                walk(tally, Model::default(), n, needed, &mut HashSet::new());
            }
        }
    }

    #[test]
    fn candidates_may_have_any_positions() {
        let mut tally = AckTally::new(0b1000_0000_0000_0101, 2);
        assert_eq!(tally.ack(1), TallyOutcome::Waiting);
        assert_eq!(tally.ack(15), TallyOutcome::Waiting);
        assert_eq!(tally.ack(99), TallyOutcome::Waiting);
        assert_eq!(tally.ack(0), TallyOutcome::Reached);
    }

    #[test]
    fn tally_fits_in_two_words() {
        assert!(size_of::<AckTally>() <= 16);
    }

    /// Every order of acknowledgements, for every pair of overlapping lists.
    #[test]
    fn joint_tally_needs_a_quorum_in_both_lists() {
        let (old, new) = (0b0_0111, 0b1_1100);
        for acked in 0u16..1 << 5 {
            let mut tally = AckTally::joint(0b1_1111, (old, 2), (new, 2));
            let mut reached = false;
            for position in (0..5).filter(|position| acked >> position & 1 == 1) {
                reached |= tally.ack(position) == TallyOutcome::Reached;
            }
            let enough = |list: u16| (acked & list).count_ones() >= 2;
            assert_eq!(reached, enough(old) && enough(new), "{acked:b}");
            if !reached {
                let rest = (0..5).filter(|position| acked >> position & 1 == 0);
                let outcome = rest
                    .map(|position| tally.lost(position))
                    .filter(|outcome| *outcome == TallyOutcome::Failed);
                assert_eq!(outcome.count(), 1, "{acked:b}");
            }
        }
    }
}
