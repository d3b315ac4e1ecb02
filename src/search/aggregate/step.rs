//! The steps of a pipeline. Each takes all rows and returns all rows.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::budget::AggregateBudget;
use super::expression::Expression;
use super::reducer::Reducer;
use super::value::{CELL_SIZE, Row, Value};
use crate::error::SearchError;

/// How many rows SORTBY keeps without MAX or LIMIT.
const DEFAULT_SORT_LIMIT: usize = 10;
/// The bytes of a group's entry in the map, besides its key and members.
const GROUP_SIZE: usize = 128;

#[derive(Debug)]
pub(super) enum Step {
    Apply { expression: Expression, slot: usize },
    Filter(Expression),
    Arrange(Arrangement),
    Group(Grouping),
}

/// SORTBY and LIMIT. Between two GROUPBYs they form one step, in the place of the first.
#[derive(Default, Debug)]
pub(super) struct Arrangement {
    /// Slots, and whether each descends.
    pub(super) sort_keys: Option<Vec<(usize, bool)>>,
    pub(super) offset: usize,
    pub(super) count: Option<usize>,
}

/// GROUPBY. A group's row holds the keys, then the reducers' results.
#[derive(Debug)]
pub(super) struct Grouping {
    pub(super) keys: Vec<usize>,
    pub(super) reducers: Vec<Reducer>,
    /// The slots of a group's row, with those that later steps fill.
    pub(super) width: usize,
}

impl Step {
    /// `budget` holds `rows` before, and the result after.
    pub(super) fn run(
        &self,
        mut rows: Vec<Row>,
        budget: &mut AggregateBudget<'_>,
    ) -> Result<Vec<Row>, SearchError> {
        let rows = match self {
            Step::Apply { expression, slot } => {
                for row in &mut rows {
                    let memory = budget.memory;
                    let value = expression.evaluate(row, budget)?.into_owned();
                    budget.memory = memory;
                    budget.hold(value.size() - CELL_SIZE)?;
                    row.cells[*slot] = Some(value);
                }
                return Ok(rows);
            }
            Step::Filter(expression) => {
                let mut kept = Vec::new();
                let memory = budget.memory;
                for row in rows {
                    if expression.evaluate(&row, budget)?.is_true() {
                        kept.push(row);
                    }
                    budget.memory = memory;
                }
                kept
            }
            Step::Arrange(arrangement) => {
                let positions = arrangement.first_rows(&rows.iter().collect::<Vec<_>>(), budget)?;
                let positions = positions.into_iter().skip(arrangement.offset);
                positions.map(|at| std::mem::take(&mut rows[at])).collect()
            }
            Step::Group(grouping) => grouping.run(&rows, budget)?,
        };
        budget.memory = 0;
        budget.hold(rows.iter().map(Row::size).sum())?;
        Ok(rows)
    }
}

impl Arrangement {
    /// The number of the row after the last one that it keeps.
    pub(super) fn end(&self) -> usize {
        self.offset.saturating_add(self.count.unwrap_or(DEFAULT_SORT_LIMIT))
    }

    /// The positions of the rows up to [`Self::end`], in sorted order. Rows that lack a key come
    /// last in either direction. Ties keep their order, reversed if the last key descends.
    pub(super) fn first_rows(
        &self,
        rows: &[&Row],
        budget: &mut AggregateBudget<'_>,
    ) -> Result<Vec<usize>, SearchError> {
        let end = self.end().min(rows.len());
        let Some(keys) = &self.sort_keys else { return Ok((0..end).collect()) };
        for row in rows {
            let bytes = keys.iter().map(|&(slot, _)| row.value_or_null(slot).size()).sum();
            budget.search(bytes, end)?;
        }
        let are_ties_reversed = keys.last().is_some_and(|&(_, is_descending)| is_descending);
        let compare = |a: &usize, b: &usize| {
            let by_key = |&(slot, is_descending): &(usize, bool)| match (
                &rows[*a].cells[slot],
                &rows[*b].cells[slot],
            ) {
                (Some(a), Some(b)) if is_descending => b.cmp(a),
                (Some(a), Some(b)) => a.cmp(b),
                (a, b) => a.is_none().cmp(&b.is_none()),
            };
            let order = keys.iter().map(by_key).find(|&order| order != Ordering::Equal);
            order.unwrap_or_else(|| if are_ties_reversed { b.cmp(a) } else { a.cmp(b) })
        };
        let mut positions: Vec<usize> = (0..rows.len()).collect();
        if end < positions.len() {
            positions.select_nth_unstable_by(end, compare);
            positions.truncate(end);
        }
        positions.sort_unstable_by(compare);
        Ok(positions)
    }
}

impl Grouping {
    /// Groups come in the order of their first rows.
    fn run(&self, rows: &[Row], budget: &mut AggregateBudget<'_>) -> Result<Vec<Row>, SearchError> {
        let mut groups: BTreeMap<Vec<&Value>, (usize, Vec<&Row>)> = BTreeMap::new();
        for row in rows {
            self.for_each_key(row, |key| {
                budget.search(key.iter().map(|value| value.size()).sum(), groups.len())?;
                budget.hold(size_of::<&Row>())?;
                if let Some((_, members)) = groups.get_mut(key) {
                    members.push(row);
                } else {
                    budget.hold(GROUP_SIZE + size_of_val(key))?;
                    groups.insert(key.to_vec(), (groups.len(), vec![row]));
                }
                Ok(())
            })?;
        }
        budget.hold(groups.len() * (size_of::<Row>() + self.width * CELL_SIZE))?;
        let mut results = vec![Row::default(); groups.len()];
        for (key, (position, members)) in groups {
            let cells = &mut results[position].cells;
            cells.reserve_exact(self.width);
            for value in key {
                budget.hold(value.size() - CELL_SIZE)?;
                cells.push(Some(value.clone()));
            }
            for reducer in &self.reducers {
                let value = reducer.reduce(&members, budget)?;
                budget.hold(value.size() - CELL_SIZE)?;
                cells.push(Some(value));
            }
            cells.resize(self.width, None);
        }
        Ok(results)
    }

    /// A row joins one group for each combination of its lists' items.
    fn for_each_key<'a>(
        &self,
        row: &'a Row,
        mut visit: impl FnMut(&[&'a Value]) -> Result<(), SearchError>,
    ) -> Result<(), SearchError> {
        let items_of = |&slot| match row.value_or_null(slot) {
            Value::List(items) if items.is_empty() => &[Value::Null],
            value => value.items(),
        };
        let choices: Vec<&[Value]> = self.keys.iter().map(items_of).collect();
        let combinations =
            choices.iter().fold(1_usize, |count, items| count.saturating_mul(items.len()));
        let mut key = Vec::with_capacity(choices.len());
        for mut combination in 0..combinations {
            key.clear();
            for items in &choices {
                key.push(&items[combination % items.len()]);
                combination /= items.len();
            }
            visit(&key)?;
        }
        Ok(())
    }
}
