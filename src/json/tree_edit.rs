//! Changes the tree of a value at the matches of a path in it.
//!
//! Matches are located by positions, which a change of a container around them would shift. So the
//! deepest are changed first. After an error the tree may be half changed, and must be dropped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::document::Place;
use crate::error::JsonError;
use crate::limits::{DEPTH_MAX, DOCUMENT_SIZE_MAX, Extent, VALUES_MAX, WorkBudget};
use crate::new_value::NewValue;
use crate::path::PathStep;
use crate::path::select::{ValueLocation, find_locations, position_of};
use crate::print::document_text;
use crate::value::{Arithmetic, Json, JsonNumber, spend_on_sorting};

/// What a write does to the matches of its path, and whether it may add a member instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutMode {
    /// Replaces or adds.
    Set,
    /// Only adds.
    IfAbsent,
    /// Only replaces.
    IfPresent,
    /// Applies a merge patch (RFC 7396), or adds.
    Merge,
}

/// A result for each match; `None` for one of another type than the edit needs.
pub type EditResults<T> = Result<Vec<Option<T>>, JsonError>;

/// A value that a request changes. Its methods are those of the
/// [`DocumentEditor`](crate::edit::DocumentEditor).
#[derive(Debug)]
pub(crate) struct TreeEditor<'a> {
    pub(crate) root: Json<'a>,
    /// Whether an edit has applied to a match.
    pub(crate) is_changed: bool,
    /// Where the value is in its document.
    place: Place,
    budget: &'a WorkBudget,
    added: Extent,
}

fn value_at<'v, 'a>(root: &'v mut Json<'a>, location: &[u32]) -> &'v mut Json<'a> {
    let child = |value: &'v mut Json<'a>, &at: &u32| value.child_mut(at as usize);
    location.iter().try_fold(root, child).expect("no container around a match has changed")
}

impl<'a> TreeEditor<'a> {
    pub(crate) fn new(root: Json<'a>, place: Place, budget: &'a WorkBudget) -> TreeEditor<'a> {
        TreeEditor { root, is_changed: false, place, budget, added: Extent::default() }
    }

    fn locate(&self, steps: &[PathStep<'_>]) -> Result<Vec<ValueLocation>, JsonError> {
        find_locations(steps, &self.root, self.budget)
    }

    /// The matches that are in no other match, each once, in document order.
    fn locate_outermost(&self, steps: &[PathStep<'_>]) -> Result<Vec<ValueLocation>, JsonError> {
        let mut locations = self.locate(steps)?;
        locations.sort_unstable();
        locations.dedup_by(|next, kept| next.starts_with(kept));
        Ok(locations)
    }

    /// Calls `edit` on each location. Where it has a result, it has added at most `growth`.
    fn edit_each<T>(
        &mut self,
        locations: &[ValueLocation],
        growth: Extent,
        mut edit: impl FnMut(&mut Json<'a>) -> Result<Option<T>, JsonError>,
    ) -> EditResults<T> {
        let mut order = Vec::from_iter(0..locations.len());
        order.sort_by_key(|&nth| Reverse(locations[nth].len()));
        let mut results = Vec::from_iter(locations.iter().map(|_| None));
        for nth in order {
            results[nth] = edit(value_at(&mut self.root, &locations[nth]))?;
            if results[nth].is_some() {
                self.record_change(locations[nth].len(), growth)?;
            }
        }
        Ok(results)
    }

    /// Stops an edit of many matches long before its result is printed and measured.
    fn record_change(&mut self, depth: usize, growth: Extent) -> Result<(), JsonError> {
        self.is_changed = true;
        self.added.values += growth.values;
        self.added.text_size += growth.text_size;
        if self.place.depth + depth + growth.depth > DEPTH_MAX {
            return Err(JsonError::TooDeep);
        }
        if self.added.values > VALUES_MAX || self.added.text_size > DOCUMENT_SIZE_MAX {
            return Err(JsonError::TooLarge);
        }
        self.budget.spend(growth.steps())
    }

    pub(crate) fn put(
        &mut self,
        steps: &[PathStep<'_>],
        value: &'a NewValue,
        mode: PutMode,
    ) -> Result<bool, JsonError> {
        let (locations, budget) = (self.locate(steps)?, self.budget);
        match (mode, locations.is_empty()) {
            (PutMode::IfPresent, true) => Ok(false),
            (PutMode::IfAbsent, false) => check_one_place(steps).map(|()| false),
            (_, true) => self.add_member(steps, value),
            (_, false) => {
                // Before the tree is built, so that a refusal takes no memory.
                value.check_depth(self.place.depth + steps.len().min(1))?;
                let value = &value.tree()?;
                let write = |old: &mut Json<'a>| {
                    match mode {
                        PutMode::Merge => merge_patch(old, value, budget)?,
                        _ => *old = value.clone(),
                    }
                    Ok(Some(()))
                };
                self.edit_each(&locations, Extent::of(value), write).map(|_| true)
            }
        }
    }

    /// Fails as [`put`](Self::put) would for want of a place.
    pub(crate) fn check_put(&self, steps: &[PathStep<'_>]) -> Result<(), JsonError> {
        if self.locate(steps)?.is_empty() { split_new_member(steps).map(drop) } else { Ok(()) }
    }

    fn add_member(
        &mut self,
        steps: &[PathStep<'_>],
        value: &'a NewValue,
    ) -> Result<bool, JsonError> {
        let ((parent, name), value) = (split_new_member(steps)?, value.tree()?);
        let extent = Extent::of(&value);
        let growth = Extent { depth: extent.depth + 1, ..extent };
        let added = self.edit_each(&self.locate(parent)?, growth, |parent| {
            let Json::Object(members) = parent else { return Ok(None) };
            members.push((name.to_owned().into(), value.clone()));
            Ok(Some(()))
        })?;
        Ok(added.contains(&Some(())))
    }

    pub(crate) fn delete(&mut self, steps: &[PathStep<'_>]) -> Result<usize, JsonError> {
        let (locations, mut by_parent) = (self.locate_outermost(steps)?, BTreeMap::new());
        for (&at, parent) in locations.iter().filter_map(|location| location.split_last()) {
            by_parent.entry(parent).or_insert_with(Vec::new).push(at as usize);
        }
        for (parent, positions) in by_parent.into_iter().rev() {
            self.is_changed = true;
            match value_at(&mut self.root, parent) {
                Json::Array(items) => {
                    let mut is_kept = (0..).map(|at| positions.binary_search(&at).is_err());
                    items.retain(|_| is_kept.next() == Some(true));
                }
                // As in Redis, the last member takes the place of a removed one.
                Json::Object(members) => {
                    positions.iter().rev().for_each(|&at| _ = members.swap_remove(at))
                }
                _ => unreachable!("a parent is a container"),
            }
        }
        Ok(locations.len())
    }

    pub(crate) fn clear(&mut self, steps: &[PathStep<'_>]) -> EditResults<()> {
        self.edit_each(&self.locate_outermost(steps)?, Extent::default(), |value| {
            match value {
                Json::Array(items) if !items.is_empty() => items.clear(),
                Json::Object(members) if !members.is_empty() => members.clear(),
                Json::Number(number) if number.as_f64() != 0.0 => *number = JsonNumber::Signed(0),
                _ => return Ok(None),
            }
            Ok(Some(()))
        })
    }

    pub(crate) fn toggle(&mut self, steps: &[PathStep<'_>]) -> EditResults<bool> {
        self.edit_each(&self.locate(steps)?, Extent::default(), |value| {
            let Json::Bool(flag) = value else { return Ok(None) };
            *flag = !*flag;
            Ok(Some(*flag))
        })
    }

    pub(crate) fn calculate(
        &mut self,
        steps: &[PathStep<'_>],
        operation: Arithmetic,
        operand: &Result<JsonNumber, JsonError>,
    ) -> EditResults<JsonNumber> {
        let mut results = Vec::new();
        for location in self.locate(steps)? {
            let is_element = match location.split_last() {
                Some((_, parent)) => matches!(value_at(&mut self.root, parent), Json::Array(_)),
                None => self.place.is_element(),
            };
            results.push(match value_at(&mut self.root, &location) {
                Json::Number(number) => {
                    *number = number.combine((operation, operand.clone()?), is_element)?;
                    self.is_changed = true;
                    Some(*number)
                }
                _ => None,
            });
        }
        Ok(results)
    }

    pub(crate) fn append_text(
        &mut self,
        steps: &[PathStep<'_>],
        suffix: &str,
    ) -> EditResults<usize> {
        let growth = Extent { text_size: suffix.len(), ..Extent::default() };
        self.edit_each(&self.locate(steps)?, growth, |value| {
            let Json::String(text) = value else { return Ok(None) };
            text.to_mut().push_str(suffix);
            Ok(Some(text.len()))
        })
    }

    fn edit_arrays<T>(
        &mut self,
        steps: &[PathStep<'_>],
        growth: Extent,
        edit: impl Fn(&mut Vec<Json<'a>>) -> Result<T, JsonError>,
    ) -> EditResults<T> {
        let budget = self.budget;
        self.edit_each(&self.locate(steps)?, growth, |value| match value {
            Json::Array(items) => budget.spend(items.len()).and_then(|()| edit(items)).map(Some),
            _ => Ok(None),
        })
    }

    pub(crate) fn insert(
        &mut self,
        steps: &[PathStep<'_>],
        index: Option<i64>,
        new: &'a NewValue,
    ) -> EditResults<usize> {
        let new = new.tree()?;
        self.edit_arrays(steps, Extent::of(&new), |items| {
            let at = insertion_position(index, items.len())?;
            items.splice(at..at, (0..).map_while(|nth| new.child(nth).cloned()));
            Ok(items.len())
        })
    }

    pub(crate) fn pop(
        &mut self,
        steps: &[PathStep<'_>],
        index: i64,
    ) -> EditResults<Option<Vec<u8>>> {
        let was_changed = self.is_changed;
        let popped = self.edit_arrays(steps, Extent::default(), |items| {
            let position = nearest_position(index, items.len());
            position.map(|at| document_text(&items.remove(at), 0)).transpose()
        })?;
        self.is_changed = was_changed || popped.iter().flatten().any(Option::is_some);
        Ok(popped)
    }

    pub(crate) fn trim(
        &mut self,
        steps: &[PathStep<'_>],
        first: i64,
        last: i64,
    ) -> EditResults<usize> {
        self.edit_arrays(steps, Extent::default(), |items| {
            let kept = kept_positions(first, last, items.len());
            items.truncate(kept.end);
            items.drain(..kept.start);
            Ok(items.len())
        })
    }
}

/// The position among `len` elements that is nearest to `index`, which counts from the end if it is
/// negative.
pub fn nearest_position(index: i64, len: usize) -> Option<usize> {
    len.checked_sub(1).map(|last| position_of(index, len).min(last))
}

/// The position among `len` elements before `index`, or else their end.
pub(crate) fn insertion_position(index: Option<i64>, len: usize) -> Result<usize, JsonError> {
    let index = index.unwrap_or(len as i64);
    let is_within = index.unsigned_abs() <= len as u64;
    is_within.then(|| position_of(index, len)).ok_or(JsonError::IndexOutOfBounds)
}

/// The positions among `len` elements from `first` to `last`.
pub(crate) fn kept_positions(first: i64, last: i64, len: usize) -> Range<usize> {
    let end = len.min(position_of(last, len) + 1);
    end.min(position_of(first, len))..end
}

fn check_one_place(steps: &[PathStep<'_>]) -> Result<(), JsonError> {
    steps.iter().all(PathStep::is_single).then_some(()).ok_or(JsonError::AmbiguousPath)
}

/// The steps to the object to which a path adds a member, and the member's name.
pub(crate) fn split_new_member<'p>(
    steps: &'p [PathStep<'p>],
) -> Result<(&'p [PathStep<'p>], &'p str), JsonError> {
    check_one_place(steps)?;
    match steps {
        [parent @ .., PathStep::Names(names)] => Ok((parent, &names[0])),
        _ => Err(JsonError::MissingElement),
    }
}

pub(crate) fn merge_patch<'a>(
    target: &mut Json<'a>,
    patch: &Json<'a>,
    budget: &WorkBudget,
) -> Result<(), JsonError> {
    let Json::Object(changes) = patch else {
        *target = patch.clone();
        return Ok(());
    };
    let mut members = if let Json::Object(all) = std::mem::take(target) { all } else { Vec::new() };
    spend_on_sorting(&members, budget)?;
    let mut positions = BTreeMap::from_iter(members.iter().map(|(name, _)| name.clone()).zip(0..));
    for (name, change) in changes {
        match (positions.get(name).copied(), change) {
            (None, Json::Null) => {}
            (Some(at), Json::Null) => {
                members.swap_remove(at);
                positions.extend(members.get(at).map(|(moved, _)| (moved.clone(), at)));
            }
            (Some(at), _) => merge_patch(&mut members[at].1, change, budget)?,
            (None, _) => {
                let mut value = Json::Null;
                merge_patch(&mut value, change, budget)?;
                members.push((name.clone(), value));
            }
        }
    }
    *target = Json::Object(members);
    Ok(())
}
