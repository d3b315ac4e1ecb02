//! Compares the segments of a lane with its [bounds](crate::log::bounds), to find what is missing
//! at either end.

use std::ops::Range;

use crate::log::bounds::SegmentBounds;
use crate::log::position::unpack_position;
use crate::log::scan::AffectedVnodes;
use crate::node_state::LastShutdown;

use super::torn_tail::SegmentOutline;
use super::{CorruptRange, Corruption};

/// What `lane` lacks. `kept` are its segments, oldest first, without those that were torn as a
/// whole. They have their lengths from before a torn tail was truncated, since that also removes
/// the intact start of a transaction.
pub(super) fn missing_ends(
    lane: u16,
    bounds: SegmentBounds,
    kept: &[SegmentOutline],
    last_shutdown: LastShutdown,
) -> Vec<CorruptRange> {
    let SegmentBounds { oldest, durable, written } = bounds;
    let end = unpack_position(if last_shutdown.machine_restarted { durable } else { written });
    let damage = |segment, range, corruption| CorruptRange {
        lane,
        segment,
        range,
        suspect: AffectedVnodes::Lane,
        corruption,
    };
    let missing = |numbers: Range<u32>| {
        let count = numbers.len() as u32;
        (count > 0).then(|| damage(numbers.start, 0..0, Corruption::Missing(count)))
    };
    let before = kept.first().and_then(|first| missing(oldest..first.number));
    let next = kept.last().map_or(oldest, |last| oldest.max(last.number + 1));
    let after = missing(next..end.segment.saturating_add(1));
    let len = u64::from(end.offset);
    let cut = kept.iter().find(|segment| segment.number == end.segment && segment.len < len);
    let cut = cut.map(|cut| damage(cut.number, cut.len..len, Corruption::Truncated));
    [before, cut, after].into_iter().flatten().collect()
}
