//! How near to each other the words of a clause are in a document.
//!
//! Each function takes a list of positions for each part of the clause: ascending, and not empty.

use crate::error::SearchError;
use crate::work_meter::WorkMeter;

/// What an intersection requires of its words. `None` leaves it to the query's options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Proximity {
    /// How many other words may be between them, in all.
    pub(super) slop: Option<usize>,
    pub(super) is_in_order: Option<bool>,
}

impl Proximity {
    pub(super) const PHRASE: Proximity = Proximity { slop: Some(0), is_in_order: Some(true) };

    pub(super) fn or(self, defaults: Proximity) -> Proximity {
        let is_in_order = self.is_in_order.or(defaults.is_in_order);
        Proximity { slop: self.slop.or(defaults.slop), is_in_order }
    }

    pub(super) fn needs_positions(self) -> bool {
        self.slop.is_some() || self.is_in_order == Some(true)
    }

    pub(super) fn accepts(
        self,
        parts: &[Vec<usize>],
        meter: &WorkMeter<'_>,
    ) -> Result<bool, SearchError> {
        if parts.len() < 2 {
            return Ok(true);
        }
        let span_max = self.slop.unwrap_or(usize::MAX).saturating_add(parts.len() - 1);
        if self.is_in_order == Some(true) {
            has_ordered_span(parts, span_max, meter)
        } else {
            has_span(parts, span_max, meter)
        }
    }
}

fn has_ordered_span(
    parts: &[Vec<usize>],
    span_max: usize,
    meter: &WorkMeter<'_>,
) -> Result<bool, SearchError> {
    for &first in &parts[0] {
        meter.spend(parts.len())?;
        let next =
            |last, part: &Vec<usize>| part.get(part.partition_point(|&it| it <= last)).copied();
        match parts[1..].iter().try_fold(first, next) {
            Some(last) if last - first > span_max => {}
            last => return Ok(last.is_some()),
        }
    }
    Ok(false)
}

/// Slides a window that has one position of each part. One word alone is no window.
fn has_span(
    parts: &[Vec<usize>],
    span_max: usize,
    meter: &WorkMeter<'_>,
) -> Result<bool, SearchError> {
    let mut rests: Vec<&[usize]> = parts.iter().map(Vec::as_slice).collect();
    loop {
        meter.spend(parts.len())?;
        let last = rests.iter().map(|rest| rest[0]).max().unwrap_or(0);
        let Some(earliest) = rests.iter_mut().min_by_key(|rest| rest[0]) else { return Ok(false) };
        if (1..=span_max).contains(&(last - earliest[0])) {
            return Ok(true);
        }
        *earliest = &earliest[1..];
        if earliest.is_empty() {
            return Ok(false);
        }
    }
}

/// The Euclidean norm of the least distances between neighbouring parts, rounded down.
pub(super) fn spread(parts: &[Vec<usize>]) -> usize {
    let squares = parts.array_windows().map(|[a, b]| least_distance(a, b).saturating_pow(2));
    squares.fold(0, usize::saturating_add).isqrt()
}

fn least_distance(mut a: &[usize], mut b: &[usize]) -> usize {
    let mut least = usize::MAX;
    while let ([x, rest_a @ ..], [y, rest_b @ ..]) = (a, b) {
        least = least.min(x.abs_diff(*y));
        (a, b) = if x < y { (rest_a, b) } else { (a, rest_b) };
    }
    least
}
