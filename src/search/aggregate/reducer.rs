//! The functions of REDUCE, which turn a group's rows into one value.

use std::collections::BTreeSet;

use super::budget::AggregateBudget;
use super::clause::without_at_sign;
use super::value::{CELL_SIZE, Row, Value};
use crate::arguments::{quoted, unsupported};
use crate::error::SearchError;
use crate::vector::distance::compare_distances;

/// A reducer and the slots that it reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reducer {
    Count,
    CountDistinct(usize),
    ToList(usize),
    /// The value of the first row, or of the first in the order of another slot.
    FirstValue {
        slot: usize,
        by: Option<usize>,
        is_descending: bool,
    },
    Statistic(usize, Statistic),
}

/// A function of a group's numbers. It skips other values, and is 0 without any number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Statistic {
    Sum,
    Min,
    Max,
    Mean,
    /// Of a sample.
    StandardDeviation,
    /// By nearest rank.
    Quantile(f64),
}

impl Reducer {
    /// `slot_of` gives the slot of a property, by its name.
    pub(super) fn parse(
        name: &[u8],
        args: &[&[u8]],
        slot_of: &mut dyn FnMut(&[u8]) -> Result<usize, SearchError>,
    ) -> Result<Reducer, SearchError> {
        let shown = quoted(name).to_ascii_uppercase();
        let arg = |at: usize| {
            args.get(at)
                .copied()
                .ok_or_else(|| SearchError(format!("Missing arguments for {shown}")))
        };
        let unknown = |at: usize| {
            let arg = quoted(args[at]);
            SearchError(format!("Unknown argument `{arg}` at position {at} for {shown}"))
        };
        let is = |at: usize, word: &str| {
            args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
        };
        let mut slot = |at| arg(at).and_then(|name| slot_of(without_at_sign(name)));
        let (reducer, used) = match &shown[..] {
            "COUNT" if args.is_empty() => (Reducer::Count, 0),
            "COUNT" => return Err(SearchError::new("Count accepts 0 values only")),
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => (Reducer::CountDistinct(slot(0)?), 1),
            "TOLIST" => (Reducer::ToList(slot(0)?), 1),
            "SUM" => (Reducer::Statistic(slot(0)?, Statistic::Sum), 1),
            "MIN" => (Reducer::Statistic(slot(0)?, Statistic::Min), 1),
            "MAX" => (Reducer::Statistic(slot(0)?, Statistic::Max), 1),
            "AVG" => (Reducer::Statistic(slot(0)?, Statistic::Mean), 1),
            "STDDEV" => (Reducer::Statistic(slot(0)?, Statistic::StandardDeviation), 1),
            "QUANTILE" => {
                let share = Value::Text(arg(1)?.to_vec()).to_number();
                let share = share
                    .filter(|share| (0.0..=1.0).contains(share))
                    .ok_or_else(|| SearchError::new("Percentage must be between 0.0 and 1.0"))?;
                // A third argument is the resolution of an estimate, which is exact here.
                (Reducer::Statistic(slot(0)?, Statistic::Quantile(share)), 3)
            }
            "FIRST_VALUE" => {
                let by = is(1, "BY").then(|| slot(2)).transpose()?;
                let is_descending = is(3, "DESC");
                let used =
                    if by.is_some() { 3 + usize::from(is_descending || is(3, "ASC")) } else { 1 };
                (Reducer::FirstValue { slot: slot(0)?, by, is_descending }, used)
            }
            "RANDOM_SAMPLE" | "HLL" | "HLL_SUM" => {
                return Err(unsupported(format_args!("The reducer {shown}")));
            }
            _ => return Err(SearchError(format!("No such reducer: {}", quoted(name)))),
        };
        if args.len() > used { Err(unknown(used)) } else { Ok(reducer) }
    }

    /// The value for a group. The caller charges it to `budget`.
    pub(super) fn reduce(
        self,
        rows: &[&Row],
        budget: &mut AggregateBudget<'_>,
    ) -> Result<Value, SearchError> {
        budget.work(rows.len() * CELL_SIZE)?;
        let present = |slot: usize| rows.iter().filter_map(move |row| row.cells[slot].as_ref());
        Ok(match self {
            Reducer::Count => Value::Number(rows.len() as f64),
            Reducer::CountDistinct(slot) => {
                Value::Number(distinct(present(slot), budget)?.len() as f64)
            }
            Reducer::ToList(slot) => {
                let items = distinct(present(slot).flat_map(Value::items), budget)?;
                Value::List(items.into_iter().cloned().collect())
            }
            Reducer::FirstValue { slot, by, is_descending } => {
                let mut first = rows[0];
                if let Some(by) = by {
                    for row in rows {
                        let (key, best) = (row.value_or_null(by), first.value_or_null(by));
                        budget.work(key.size())?;
                        let is_earlier = if is_descending { key > best } else { key < best };
                        if is_earlier {
                            first = row;
                        }
                    }
                }
                first.value_or_null(slot).clone()
            }
            Reducer::Statistic(slot, statistic) => {
                let mut numbers = Vec::with_capacity(rows.len());
                for row in rows {
                    let value = row.value_or_null(slot);
                    budget.work(value.size())?;
                    if statistic.reads_lists() {
                        numbers.extend(value.items().iter().filter_map(Value::to_number));
                    } else {
                        numbers.extend(value.to_number());
                    }
                }
                Value::Number(statistic.of(&mut numbers))
            }
        })
    }
}

impl Statistic {
    /// Whether the items of a list count, as they do in Redis.
    fn reads_lists(self) -> bool {
        matches!(self, Statistic::StandardDeviation | Statistic::Quantile(_))
    }

    fn of(self, numbers: &mut [f64]) -> f64 {
        let count = numbers.len() as f64;
        let sum = || numbers.iter().sum::<f64>();
        match self {
            _ if numbers.is_empty() => 0.0,
            Statistic::Sum => sum(),
            Statistic::Min => numbers.iter().copied().fold(f64::NAN, f64::min),
            Statistic::Max => numbers.iter().copied().fold(f64::NAN, f64::max),
            Statistic::Mean => sum() / count,
            Statistic::StandardDeviation if numbers.len() == 1 => 0.0,
            Statistic::StandardDeviation => {
                let mean = sum() / count;
                let squares: f64 = numbers.iter().map(|number| (number - mean).powi(2)).sum();
                (squares / (count - 1.0)).sqrt()
            }
            Statistic::Quantile(share) => {
                let rank = ((share * count).ceil() as usize).clamp(1, numbers.len());
                *numbers.select_nth_unstable_by(rank - 1, |a, b| compare_distances(*a, *b)).1
            }
        }
    }
}

/// The different values, in the order of their first appearance.
fn distinct<'a>(
    values: impl Iterator<Item = &'a Value>,
    budget: &mut AggregateBudget<'_>,
) -> Result<Vec<&'a Value>, SearchError> {
    let (mut seen, mut ordered) = (BTreeSet::new(), Vec::new());
    for value in values {
        budget.search(value.size(), seen.len())?;
        if seen.insert(value) {
            ordered.push(value);
        }
    }
    Ok(ordered)
}
