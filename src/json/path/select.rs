//! Evaluates a path: each step maps the list of matches to the next.

use std::cmp::Ordering;

use super::pattern::PatternCache;
use super::{FilterOperand, FilterOperator, PathFilter, PathStep, syntax_error};
use crate::error::JsonError;
use crate::limits::{VALUES_MAX, WorkBudget};
use crate::value::Json;

/// The position of a value in each container around it, outermost first.
pub(crate) type ValueLocation = Vec<u32>;

/// The matches in each of `roots`. If a filter mentions `$`, that is the first.
pub(crate) fn find_values<'v>(
    steps: &'v [PathStep<'v>],
    roots: &'v [Json<'v>],
    budget: &'v WorkBudget,
) -> Result<Vec<&'v Json<'v>>, JsonError> {
    let Some(first) = roots.first() else { return Ok(Vec::new()) };
    let starts = roots.iter().map(|root| (root, None)).collect();
    let found = PathWalk::new(first, budget).follow(steps, starts)?;
    Ok(found.into_iter().map(|(value, _)| value).collect())
}

pub(crate) fn find_locations(
    steps: &[PathStep<'_>],
    root: &Json<'_>,
    budget: &WorkBudget,
) -> Result<Vec<ValueLocation>, JsonError> {
    let found = PathWalk::new(root, budget).follow(steps, vec![(root, Some(Vec::new()))])?;
    Ok(found.into_iter().filter_map(|(_, location)| location).collect())
}

/// The position that `index` names among `len` elements; a negative one counts from the end, and
/// stops at the first.
pub(crate) fn position_of(index: i64, len: usize) -> usize {
    if index < 0 { len.saturating_sub(index.unsigned_abs() as usize) } else { index as usize }
}

/// A value, and its location if that is wanted.
type TreeMatch<'v> = (&'v Json<'v>, Option<ValueLocation>);

struct PathWalk<'v> {
    root: &'v Json<'v>,
    budget: &'v WorkBudget,
    patterns: PatternCache<'v>,
}

impl<'v> PathWalk<'v> {
    fn new(root: &'v Json<'v>, budget: &'v WorkBudget) -> PathWalk<'v> {
        PathWalk { root, budget, patterns: PatternCache::default() }
    }

    fn follow(
        &mut self,
        steps: &'v [PathStep<'v>],
        mut found: Vec<TreeMatch<'v>>,
    ) -> Result<Vec<TreeMatch<'v>>, JsonError> {
        self.budget.spend(1 + steps.len())?;
        for step in steps {
            for parent in std::mem::take(&mut found) {
                self.take_step(step, &parent, &mut found)?;
                if found.len() > VALUES_MAX {
                    return Err(JsonError::TooMuchWork);
                }
            }
        }
        Ok(found)
    }

    fn child(&self, parent: &TreeMatch<'v>, at: usize) -> Result<Option<TreeMatch<'v>>, JsonError> {
        let (value, location) = parent;
        // The price of a match also bounds the memory that matches take.
        self.budget.spend(2 + location.as_ref().map_or(0, |location| 2 + location.len() / 2))?;
        let extended = || location.as_ref().map(|location| [location, &[at as u32][..]].concat());
        Ok(value.child(at).map(|child| (child, extended())))
    }

    fn take_step(
        &mut self,
        step: &'v PathStep<'v>,
        parent: &TreeMatch<'v>,
        found: &mut Vec<TreeMatch<'v>>,
    ) -> Result<(), JsonError> {
        let len = parent.0.child_count();
        let mut add = |walk: &Self, at| walk.child(parent, at).map(|child| found.extend(child));
        match (step, parent.0) {
            (PathStep::Descendants, value) => {
                self.budget.spend(len)?;
                found.push(parent.clone());
                // The next step reaches the values without children from their parents.
                for at in
                    (0..len).filter(|&at| value.child(at).is_some_and(|it| it.child_count() > 0))
                {
                    if let Some(child) = self.child(parent, at)? {
                        self.take_step(step, &child, found)?;
                    }
                }
                Ok(())
            }
            (PathStep::Children, _) => (0..len).try_for_each(|at| add(self, at)),
            (PathStep::Names(names), Json::Object(members)) => names.iter().try_for_each(|name| {
                let at = members.iter().position(|(own, _)| own == name);
                self.budget.spend_bytes(at.map_or(len, |at| at + 1) * (4 + name.len() / 4))?;
                at.map_or(Ok(()), |at| add(self, at))
            }),
            (PathStep::Indexes(indexes), Json::Array(_)) => {
                indexes.iter().try_for_each(|&index| add(self, position_of(index, len)))
            }
            (&PathStep::Slice { start, end, stride }, Json::Array(_)) => {
                let range = position_of(start, len)..position_of(end, len).min(len);
                range.step_by(stride).try_for_each(|at| add(self, at))
            }
            (PathStep::Filter(filter), value @ (Json::Array(_) | Json::Object(_))) => (0..len)
                .try_for_each(|at| match value.child(at) {
                    Some(child) if self.passes(filter, child)? => add(self, at),
                    _ => Ok(()),
                }),
            _ => Ok(()),
        }
    }

    fn passes(
        &mut self,
        filter: &'v PathFilter<'v>,
        value: &'v Json<'v>,
    ) -> Result<bool, JsonError> {
        self.budget.spend(1)?;
        match filter {
            PathFilter::Any(parts) | PathFilter::All(parts) => {
                let neutral = Ok(matches!(filter, PathFilter::All(_)));
                let mut results = parts.iter().map(|part| self.passes(part, value));
                results.find(|result| *result != neutral).unwrap_or(neutral)
            }
            PathFilter::Exists(operand) => Ok(!self.resolve(operand, value)?.is_empty()),
            PathFilter::Compare(left, FilterOperator::NotEqual, right) => {
                Ok(!self.holds_for_any((left, right), FilterOperator::Equal, value)?)
            }
            PathFilter::Compare(left, operator, right) => {
                self.holds_for_any((left, right), *operator, value)
            }
        }
    }

    /// Whether a comparison holds for some value of each operand.
    fn holds_for_any(
        &mut self,
        (left, right): (&'v FilterOperand<'v>, &'v FilterOperand<'v>),
        operator: FilterOperator,
        current: &'v Json<'v>,
    ) -> Result<bool, JsonError> {
        let is_literal = matches!(right, FilterOperand::Literal(_));
        let (left, right) = (self.resolve(left, current)?, self.resolve(right, current)?);
        for (one, _) in &left {
            for (other, _) in &right {
                if self.compare((one, other), operator, is_literal)? {
                    return Ok(true);
                }
            }
            self.budget.spend(right.len().saturating_sub(1))?;
        }
        Ok(false)
    }

    fn resolve(
        &mut self,
        operand: &'v FilterOperand<'v>,
        current: &'v Json<'v>,
    ) -> Result<Vec<TreeMatch<'v>>, JsonError> {
        match operand {
            FilterOperand::Literal(value) => Ok(vec![(value, None)]),
            FilterOperand::Current(steps) => self.follow(steps, vec![(current, None)]),
            FilterOperand::Root(steps) => self.follow(steps, vec![(self.root, None)]),
        }
    }

    fn compare(
        &mut self,
        (left, right): (&'v Json<'v>, &'v Json<'v>),
        operator: FilterOperator,
        is_literal: bool,
    ) -> Result<bool, JsonError> {
        let order = match (left, right) {
            (Json::Null, Json::Null) => Some(Ordering::Equal),
            (Json::Bool(left), Json::Bool(right)) => Some(left.cmp(right)),
            (Json::Number(left), Json::Number(right)) => left.compare(*right),
            (Json::String(left), Json::String(right)) => {
                self.budget.spend_bytes(left.len().min(right.len()))?;
                Some(left.cmp(right))
            }
            _ => None,
        };
        let is_equal =
            || order.map_or_else(|| left.is_same(right, self.budget), |it| Ok(it.is_eq()));
        match (operator, left, right) {
            (FilterOperator::Equal, ..) => is_equal(),
            (FilterOperator::NotEqual, ..) => unreachable!("it negates the whole comparison"),
            (FilterOperator::Order(holds), ..) => Ok(order.is_some_and(holds)),
            (FilterOperator::Matches(position), Json::String(text), Json::String(pattern)) => {
                match self.patterns.search(pattern, text, self.budget)? {
                    Err(why) if is_literal => Err(syntax_error(position, why)),
                    // A string of the document need not be a pattern.
                    found => Ok(found == Ok(true)),
                }
            }
            (FilterOperator::Matches(_), ..) => Ok(false),
        }
    }
}
