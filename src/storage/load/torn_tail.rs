//! Distinguishes a torn tail, which a crash explains, from corruption, which it does not.
//!
//! Frames are written sequentially, segment after segment. After a process crash the last frame may
//! be incomplete, and nothing follows it. After a power loss any unsynced bytes may be lost, in any
//! order. Invalid bytes are then a torn tail, unless a later Mark frame says that they had been
//! synced.
//!
//! ```text
//!  frame │ frame │ Mark: durable below 90 │ frame │ ▒▒▒▒▒ │ frame │ end
//!     ▒ here: corruption                              │
//!                                                     ├ process crash: corruption
//!                                                     └ power loss: torn, truncate here
//! ```
//!
//! Segments become durable in order, so a Mark also covers all earlier segments. Only one of the
//! newest segments can be torn, usually the last, and everything after the tear is removed with it.
//! After a clean shutdown all invalid bytes are corruption.
//!
//! A tear within a transaction is truncated at the start of the transaction.

use std::ops::Range;

use crate::log::frame::FrameKind;
use crate::log::frame::HEADER_SIZE;
use crate::log::position::pack_position;
use crate::log::segment::{read_durable_mark, read_txn_mark};
use crate::node_state::LastShutdown;

/// What a scan of one segment found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SegmentSurvey {
    /// Ascending offsets at which no valid frame starts; 0 if the header is unreadable.
    bad: Vec<u64>,
    /// Offset of the last intact frame; 0 if there is none.
    last_frame: u64,
    /// The highest offset that a Mark says is durable; `None` without such a Mark. 0 covers only
    /// earlier segments.
    durable: Option<u64>,
    frames: u64,
    /// Offsets of the intact frames after the first bad offset.
    frames_after_bad: Vec<u32>,
    /// The byte range of the last transaction seen, including its Mark.
    txn: Range<u64>,
    /// The transactions that contain a bad offset.
    broken_txns: Vec<Range<u64>>,
}

impl SegmentSurvey {
    /// The survey of a segment without frames. Without a header, it also stands for a missing
    /// segment.
    pub(crate) fn new(has_head: bool) -> SegmentSurvey {
        let bad = if has_head { Vec::new() } else { vec![0] };
        SegmentSurvey { bad, ..SegmentSurvey::default() }
    }

    /// Records that no valid frame starts at `at`, which is after everything seen so far.
    pub(super) fn record_bad(&mut self, at: u64) {
        if self.txn.contains(&at) {
            self.broken_txns.push(self.txn.clone());
        }
        self.bad.push(at);
    }

    /// Records that the segment ends at `len`.
    pub(super) fn record_end(&mut self, len: u64) {
        if self.txn.contains(&len) {
            self.record_bad(len);
        }
    }

    /// Where to truncate a segment that is torn at `at`, so that no partial transaction remains.
    fn truncation_point(&self, at: u64) -> u64 {
        self.broken_txns.iter().find(|txn| txn.contains(&at)).map_or(at, |txn| txn.start)
    }

    /// Records an intact frame at `at`, which is after everything seen so far.
    pub(super) fn record_frame(&mut self, at: u32, kind: FrameKind, payload: &[u8]) {
        self.frames += 1;
        if !self.bad.is_empty() {
            self.frames_after_bad.push(at);
        }
        let at = u64::from(at);
        self.last_frame = at;
        if kind == FrameKind::Mark {
            // A Mark cannot cover bytes that follow it.
            let durable = read_durable_mark(payload).map(|durable| durable.min(at));
            self.durable = self.durable.max(durable);
            if let Some(len) = read_txn_mark(payload) {
                let head = (HEADER_SIZE + payload.len()) as u64;
                self.txn = at..at.saturating_add(head).saturating_add(len);
            }
        }
    }

    /// Records that the lane is durable below the packed position `end`, as a Mark would. This is
    /// the survey of the segment `number`.
    pub(super) fn record_durable(&mut self, number: u32, end: u64) {
        let durable = end.checked_sub(pack_position(number, 0));
        self.durable = self.durable.max(durable.filter(|_| end > 0));
    }

    /// Number of intact frames.
    pub(super) fn frames(&self) -> u64 {
        self.frames
    }

    /// Number of intact frames that truncating at the bad offset `at` would remove.
    pub(super) fn frames_after(&self, at: u64) -> u64 {
        match at {
            0 => self.frames,
            _ => self.frames_after_bad.iter().filter(|offset| u64::from(**offset) > at).count()
                as u64,
        }
    }

    fn has_header(&self) -> bool {
        self.bad.first() != Some(&0)
    }
}

/// What is known of a segment before it is scanned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentOutline {
    pub(super) number: u32,
    /// Its length.
    pub(super) len: u64,
    /// The length that it records for the previous segment.
    pub(crate) previous_len: Option<u64>,
}

impl SegmentOutline {
    /// The segment's length when `next` was started, if that exceeds its current length.
    pub(super) fn lost_len(&self, next: &SegmentOutline) -> Option<u64> {
        let is_next = self.number + 1 == next.number;
        next.previous_len.filter(|before| is_next && *before > self.len)
    }
}

/// How to truncate a lane after a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TailPlan {
    /// Number of segments to keep, from the oldest.
    pub(super) keep: usize,
    /// Where to truncate the last kept segment.
    pub(super) truncate_at: Option<u64>,
}

/// Finds the torn tail of a lane with these segments, oldest first. Calls `survey_segment` to
/// survey segments, from the newest backward, for as long as they can affect the result.
pub(super) fn find_torn_tail<E>(
    last_shutdown: LastShutdown,
    segments: &[SegmentOutline],
    mut survey_segment: impl FnMut(usize) -> Result<SegmentSurvey, E>,
) -> Result<TailPlan, E> {
    let mut classifier = TailClassifier::new(last_shutdown);
    let mut left = TailPlan { keep: segments.len(), truncate_at: None };
    for (index, segment) in segments.iter().enumerate().rev() {
        if classifier.is_done() {
            break;
        }
        let mut survey = survey_segment(index)?;
        if segments.get(index + 1).is_some_and(|next| segment.lost_len(next).is_some()) {
            survey.record_bad(segment.len);
        }
        match classifier.torn_at(&survey) {
            Some(0) => left = TailPlan { keep: index, truncate_at: None },
            Some(at) => {
                let at = survey.truncation_point(at);
                left = TailPlan {
                    keep: index + 1,
                    truncate_at: Some(at).filter(|at| *at < segment.len),
                };
            }
            None => {}
        }
        let is_gap = index > 0 && segments[index - 1].number + 1 < segment.number;
        if is_gap && classifier.torn_at(&SegmentSurvey::new(false)).is_some() {
            left = TailPlan { keep: index, truncate_at: None };
        }
    }
    Ok(left)
}

/// Classifies the invalid bytes of a lane, from its newest segment backward.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TailClassifier {
    last_shutdown: LastShutdown,
    /// A newer segment had been started.
    followed: bool,
    /// A newer segment marks all earlier ones as durable.
    durable: bool,
}

impl TailClassifier {
    fn new(last_shutdown: LastShutdown) -> TailClassifier {
        TailClassifier { last_shutdown, followed: false, durable: false }
    }

    /// Whether all invalid bytes in older segments are corruption, so that they need no survey.
    fn is_done(&self) -> bool {
        self.last_shutdown.clean
            || self.durable
            || self.followed && !self.last_shutdown.machine_restarted
    }

    /// Classifies the next older segment, and returns where it is torn, if it is. Everything after
    /// that offset must then be dropped, including all newer segments.
    fn torn_at(&mut self, survey: &SegmentSurvey) -> Option<u64> {
        let is_corruption = |at: u64| {
            let followed = self.followed || survey.last_frame > at;
            let durable = self.durable || survey.durable > Some(at);
            self.last_shutdown.clean || durable || followed && !self.last_shutdown.machine_restarted
        };
        let torn = survey.bad.iter().copied().find(|at| !is_corruption(*at));
        self.followed |= survey.has_header();
        self.durable |= survey.durable.is_some();
        torn
    }
}

#[cfg(test)]
mod tests {
    use crate::log::segment::durable_mark;

    use super::*;

    const SIZE: u64 = 10;
    const SHUTDOWNS: [LastShutdown; 4] = [
        LastShutdown { clean: false, machine_restarted: false },
        LastShutdown { clean: false, machine_restarted: true },
        LastShutdown { clean: true, machine_restarted: false },
        LastShutdown { clean: true, machine_restarted: true },
    ];

    /// One piece of a segment; piece 0 is the header.
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum Part {
        Bad,
        Good,
        /// Everything before this piece of the segment is durable.
        Mark(u64),
    }

    fn survey_of(parts: &[Part]) -> SegmentSurvey {
        let mut survey = SegmentSurvey::default();
        for (at, part) in (0..).step_by(SIZE as usize).zip(parts) {
            match part {
                Part::Bad => survey.record_bad(at.into()),
                Part::Good if at == 0 => {}
                Part::Good => survey.record_frame(at, FrameKind::State, b""),
                Part::Mark(before) => {
                    survey.record_frame(at, FrameKind::Mark, &durable_mark(before * SIZE))
                }
            }
        }
        survey
    }

    /// All possible segments of `len` parts.
    fn segments(len: usize) -> Vec<Vec<Part>> {
        let mut all = vec![vec![Part::Bad], vec![Part::Good]];
        for at in 1..len as u64 {
            all = all
                .into_iter()
                .flat_map(|parts| {
                    let marks = (0..=at).map(Part::Mark);
                    let next = [Part::Bad, Part::Good].into_iter().chain(marks);
                    next.map(move |part| [&parts[..], &[part]].concat())
                })
                .collect();
        }
        all
    }

    /// Reference implementation of the rule in the module doc, over a whole lane.
    fn is_explained_by_crash(
        last_shutdown: LastShutdown,
        lane: &[&[Part]],
        segment: usize,
        at: usize,
    ) -> bool {
        let behind = lane[segment][at + 1..].iter().map(|part| (segment, part));
        let newer = (segment + 1..lane.len())
            .flat_map(|newer| lane[newer].iter().map(move |part| (newer, part)));
        let behind: Vec<_> = behind.chain(newer).collect();
        let begun = lane[segment + 1..].iter().any(|parts| parts[0] != Part::Bad);
        let follows = behind.iter().any(|(of, part)| *of == segment && **part != Part::Bad);
        let synced = behind.iter().any(|(of, part)| match part {
            Part::Mark(before) => *of > segment || *before > at as u64,
            _ => false,
        });
        match last_shutdown {
            LastShutdown { clean: true, .. } => false,
            LastShutdown { machine_restarted: true, .. } => !synced,
            _ => !synced && !follows && !begun,
        }
    }

    fn expected(last_shutdown: LastShutdown, lane: &[&[Part]], segment: usize) -> Option<u64> {
        let mut bad = (0..lane[segment].len()).filter(|at| lane[segment][*at] == Part::Bad);
        bad.find(|at| is_explained_by_crash(last_shutdown, lane, segment, *at))
            .map(|at| at as u64 * SIZE)
    }

    #[test]
    fn classifier_matches_rule_for_all_small_segments() {
        let mut tried = 0;
        for last_shutdown in SHUTDOWNS {
            for parts in (1..=6).flat_map(segments) {
                let torn = TailClassifier::new(last_shutdown).torn_at(&survey_of(&parts));
                assert_eq!(
                    torn,
                    expected(last_shutdown, &[&parts], 0),
                    "{last_shutdown:?} {parts:?}"
                );
                tried += 1;
            }
        }
        assert_eq!(tried, 4 * (2 + 8 + 40 + 240 + 1_680 + 13_440));
    }

    #[test]
    fn classifier_matches_rule_for_all_small_segment_pairs() {
        let small: Vec<_> = (1..=4).flat_map(segments).collect();
        for last_shutdown in SHUTDOWNS {
            for newer in &small {
                let mut classifier = TailClassifier::new(last_shutdown);
                classifier.torn_at(&survey_of(newer));
                for older in &small {
                    let wanted = expected(last_shutdown, &[older, newer], 0);
                    assert_eq!(
                        classifier.clone().torn_at(&survey_of(older)),
                        wanted,
                        "{last_shutdown:?} {older:?} {newer:?}"
                    );
                    assert!(
                        !classifier.is_done() || wanted.is_none(),
                        "{last_shutdown:?} {older:?} {newer:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn lane_is_truncated_at_oldest_tear_or_missing_segment() {
        use Part::{Bad, Good, Mark};
        let crashed = LastShutdown { clean: false, machine_restarted: true };
        let left = |last_shutdown, lane: &[(u32, &[Part])]| {
            let outline = |(number, parts): &(u32, &[Part])| SegmentOutline {
                number: *number,
                len: parts.len() as u64 * SIZE,
                previous_len: None,
            };
            let segments: Vec<SegmentOutline> = lane.iter().map(outline).collect();
            let left = find_torn_tail(last_shutdown, &segments, |index| {
                Ok::<_, ()>(survey_of(lane[index].1))
            });
            left.map(|TailPlan { keep, truncate_at }| (keep, truncate_at.map(|at| at / SIZE)))
                .unwrap()
        };
        assert_eq!(left(crashed, &[]), (0, None));
        assert_eq!(left(crashed, &[(1, &[Good, Bad])]), (1, Some(1)));
        assert_eq!(left(crashed, &[(1, &[Bad, Good])]), (0, None));
        let both: [(u32, &[Part]); 2] = [(1, &[Good, Good, Bad, Good]), (2, &[Good, Bad])];
        assert_eq!(left(crashed, &both), (1, Some(2)));
        assert_eq!(left(LastShutdown { clean: true, ..crashed }, &both), (2, None));
        assert_eq!(left(LastShutdown { machine_restarted: false, ..crashed }, &both), (2, Some(1)));
        let marked: [(u32, &[Part]); 2] = [(1, &[Good, Bad]), (2, &[Good, Mark(1), Bad])];
        assert_eq!(left(crashed, &marked), (2, Some(2)));
        assert_eq!(left(crashed, &[(1, &[Good]), (3, &[Good])]), (1, None));
        assert_eq!(left(crashed, &[(1, &[Good]), (3, &[Good, Mark(1)])]), (2, None));
    }

    #[test]
    fn segment_shortened_at_frame_boundary_is_torn() {
        use Part::{Good, Mark};
        let left = |last_shutdown, len: u64, newer: &[Part]| {
            let older = SegmentOutline { number: 1, len, previous_len: None };
            let next = SegmentOutline { number: 2, len: 20, previous_len: Some(30) };
            let survey_segment = |index| Ok::<_, ()>(survey_of([&[Good, Good], newer][index]));
            find_torn_tail(last_shutdown, &[older, next], survey_segment)
                .map(|left| (left.keep, left.truncate_at))
                .unwrap()
        };
        let crashed = LastShutdown { clean: false, machine_restarted: true };
        assert_eq!(left(crashed, 20, &[Good, Good]), (1, None));
        assert_eq!(left(crashed, 30, &[Good, Good]), (2, None));
        assert_eq!(left(crashed, 20, &[Good, Mark(1)]), (2, None));
        for last_shutdown in SHUTDOWNS {
            let kept = if last_shutdown == crashed { 1 } else { 2 };
            assert_eq!(left(last_shutdown, 20, &[Good, Good]), (kept, None), "{last_shutdown:?}");
        }
    }

    #[test]
    fn frames_after_truncation_point_are_counted() {
        use Part::{Bad, Good};
        let survey = survey_of(&[Good, Good, Bad, Good, Bad, Good]);
        let behind = [0, 2, 4].map(|at| survey.frames_after(at * SIZE));
        assert_eq!((survey.frames(), behind), (3, [3, 2, 1]));
    }

    #[test]
    fn partial_transaction_is_truncated_at_its_start() {
        let killed = LastShutdown { clean: false, machine_restarted: false };
        let mark = crate::log::segment::txn_mark;
        let left = |len: u64, bad: Option<u64>| {
            let survey_segment = |_| {
                let mut survey = SegmentSurvey::new(true);
                survey.record_frame(40, FrameKind::State, b"");
                survey.record_frame(50, FrameKind::Mark, &mark(20));
                survey.record_frame(71, FrameKind::State, b"");
                bad.into_iter().for_each(|at| survey.record_bad(at));
                survey.record_end(len);
                Ok::<_, ()>(survey)
            };
            let lane = [SegmentOutline { number: 1, len, previous_len: None }];
            find_torn_tail(killed, &lane, survey_segment)
                .map(|left| (left.keep, left.truncate_at))
                .unwrap()
        };
        assert_eq!(left(91, None), (1, None), "it is whole");
        assert_eq!(left(81, None), (1, Some(50)), "its last frame is missing");
        assert_eq!(left(85, Some(81)), (1, Some(50)), "its last frame is torn");
        assert_eq!(left(95, Some(91)), (1, Some(91)), "what follows it is torn");
    }

    /// A Mark that claims to cover itself or later bytes is only trusted up to its own offset.
    #[test]
    fn durability_mark_does_not_cover_later_bytes() {
        let last_shutdown = LastShutdown { clean: false, machine_restarted: true };
        let parts = [Part::Good, Part::Mark(9), Part::Bad, Part::Good];
        assert_eq!(TailClassifier::new(last_shutdown).torn_at(&survey_of(&parts)), Some(2 * SIZE));
    }
}
