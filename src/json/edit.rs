//! Changes a tree at the matches of a path.
//!
//! Matches are located by positions, which a change of a container around them would shift. So the
//! deepest are changed first. After an error the tree may be half changed, and must be dropped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::error::JsonError;
use crate::limits::{DEPTH_MAX, DOCUMENT_SIZE_MAX, Extent, VALUES_MAX, WorkBudget};
use crate::parse::parse_elements;
use crate::path::select::{ValueLocation, find_locations, position_of};
use crate::path::{JsonPath, PathStep};
use crate::value::{Json, JsonNumber, spend_on_sorting};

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

/// A document that a request changes.
#[derive(Debug)]
pub struct DocumentEditor<'a> {
    /// The document as it is now.
    pub root: Json<'a>,
    /// Whether an edit has applied to a match.
    pub is_changed: bool,
    budget: &'a WorkBudget,
    added: Extent,
}

fn value_at<'v, 'a>(root: &'v mut Json<'a>, location: &[u32]) -> &'v mut Json<'a> {
    let child = |value: &'v mut Json<'a>, &at: &u32| value.child_mut(at as usize);
    location.iter().try_fold(root, child).expect("no container around a match has changed")
}

impl<'a> DocumentEditor<'a> {
    /// Starts to edit `root`.
    pub fn new(root: Json<'a>, budget: &'a WorkBudget) -> DocumentEditor<'a> {
        DocumentEditor { root, is_changed: false, budget, added: Extent::default() }
    }

    fn locate(&self, steps: &[PathStep<'_>]) -> Result<Vec<ValueLocation>, JsonError> {
        find_locations(steps, &self.root, self.budget)
    }

    /// The matches that are in no other match, each once, in document order.
    fn locate_outermost(&self, path: &JsonPath<'_>) -> Result<Vec<ValueLocation>, JsonError> {
        let mut locations = self.locate(&path.steps)?;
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
        if depth + growth.depth > DEPTH_MAX {
            return Err(JsonError::TooDeep);
        }
        if self.added.values > VALUES_MAX || self.added.text_size > DOCUMENT_SIZE_MAX {
            return Err(JsonError::TooLarge);
        }
        self.budget.spend(growth.steps())
    }

    /// Writes `value` to the matches, or as a new member. Returns whether it did either.
    pub fn put(
        &mut self,
        path: &JsonPath<'a>,
        value: &Json<'a>,
        mode: PutMode,
    ) -> Result<bool, JsonError> {
        let (locations, budget) = (self.locate(&path.steps)?, self.budget);
        match (mode, locations.is_empty()) {
            (PutMode::IfPresent, true) => Ok(false),
            (PutMode::IfAbsent, false) => check_one_place(path).map(|()| false),
            (_, true) => self.add_member(path, value),
            (_, false) => {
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
    pub fn check_put(&self, path: &JsonPath<'_>) -> Result<(), JsonError> {
        if self.locate(&path.steps)?.is_empty() { split_new_member(path).map(drop) } else { Ok(()) }
    }

    fn add_member(&mut self, path: &JsonPath<'a>, value: &Json<'a>) -> Result<bool, JsonError> {
        let (parent, name) = split_new_member(path)?;
        let extent = Extent::of(value);
        let growth = Extent { depth: extent.depth + 1, ..extent };
        let added = self.edit_each(&self.locate(parent)?, growth, |parent| {
            let Json::Object(members) = parent else { return Ok(None) };
            members.push((name.to_owned().into(), value.clone()));
            Ok(Some(()))
        })?;
        Ok(added.contains(&Some(())))
    }

    /// Removes the matches, and counts them. The caller removes a root that has matched.
    pub fn delete(&mut self, path: &JsonPath<'_>) -> Result<usize, JsonError> {
        let (locations, mut by_parent) = (self.locate_outermost(path)?, BTreeMap::new());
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

    /// Empties containers and sets numbers to zero. Counts those that were not so before.
    pub fn clear(&mut self, path: &JsonPath<'_>) -> Result<usize, JsonError> {
        let cleared =
            self.edit_each(&self.locate_outermost(path)?, Extent::default(), |value| {
                match value {
                    Json::Array(items) if !items.is_empty() => items.clear(),
                    Json::Object(members) if !members.is_empty() => members.clear(),
                    Json::Number(number) if number.as_f64() != 0.0 => {
                        *number = JsonNumber::Signed(0)
                    }
                    _ => return Ok(None),
                }
                Ok(Some(()))
            })?;
        Ok(cleared.into_iter().flatten().count())
    }

    /// Negates booleans.
    pub fn toggle(&mut self, path: &JsonPath<'_>) -> EditResults<bool> {
        self.edit_each(&self.locate(&path.steps)?, Extent::default(), |value| {
            let Json::Bool(flag) = value else { return Ok(None) };
            *flag = !*flag;
            Ok(Some(*flag))
        })
    }

    /// Replaces numbers by the results of `compute`.
    pub fn map_numbers(
        &mut self,
        path: &JsonPath<'_>,
        compute: &dyn Fn(JsonNumber) -> Result<JsonNumber, JsonError>,
    ) -> EditResults<JsonNumber> {
        self.edit_each(&self.locate(&path.steps)?, Extent::default(), |value| {
            let Json::Number(number) = value else { return Ok(None) };
            *number = compute(*number)?;
            Ok(Some(*number))
        })
    }

    /// Appends to strings, and returns their sizes in bytes.
    pub fn append_text(&mut self, path: &JsonPath<'_>, suffix: &str) -> EditResults<usize> {
        let growth = Extent { text_size: suffix.len(), ..Extent::default() };
        self.edit_each(&self.locate(&path.steps)?, growth, |value| {
            let Json::String(text) = value else { return Ok(None) };
            text.to_mut().push_str(suffix);
            Ok(Some(text.len()))
        })
    }

    fn edit_arrays<T>(
        &mut self,
        path: &JsonPath<'_>,
        growth: Extent,
        edit: impl Fn(&mut Vec<Json<'a>>) -> Result<T, JsonError>,
    ) -> EditResults<T> {
        let budget = self.budget;
        self.edit_each(&self.locate(&path.steps)?, growth, |value| match value {
            Json::Array(items) => budget.spend(items.len()).and_then(|()| edit(items)).map(Some),
            _ => Ok(None),
        })
    }

    /// Inserts JSON texts into arrays before `index`, or else at their ends. Returns their lengths.
    pub fn insert(
        &mut self,
        path: &JsonPath<'_>,
        index: Option<i64>,
        texts: &[&'a [u8]],
    ) -> EditResults<usize> {
        let new = parse_elements(texts)?;
        texts.iter().for_each(|text| self.budget.allow_input(text.len()));
        self.edit_arrays(path, Extent::of(&new), |items| {
            let index = index.unwrap_or(items.len() as i64);
            if index.unsigned_abs() > items.len() as u64 {
                return Err(JsonError::IndexOutOfBounds);
            }
            let at = position_of(index, items.len());
            items.splice(at..at, (0..).map_while(|nth| new.child(nth).cloned()));
            Ok(items.len())
        })
    }

    /// Removes from each array the element nearest to `index`, if it has any.
    pub fn pop(&mut self, path: &JsonPath<'_>, index: i64) -> EditResults<Option<Json<'a>>> {
        let was_changed = self.is_changed;
        let popped = self.edit_arrays(path, Extent::default(), |items| {
            Ok(nearest_position(index, items.len()).map(|at| items.remove(at)))
        })?;
        self.is_changed = was_changed || popped.iter().flatten().any(Option::is_some);
        Ok(popped)
    }

    /// Keeps of each array the elements from `first` to `last`. Returns their lengths.
    pub fn trim(&mut self, path: &JsonPath<'_>, first: i64, last: i64) -> EditResults<usize> {
        self.edit_arrays(path, Extent::default(), |items| {
            let len = items.len();
            items.truncate(position_of(last, len) + 1);
            items.drain(..position_of(first, len).min(items.len()));
            Ok(items.len())
        })
    }
}

/// The position among `len` elements that is nearest to `index`, which counts from the end if it is
/// negative.
pub fn nearest_position(index: i64, len: usize) -> Option<usize> {
    len.checked_sub(1).map(|last| position_of(index, len).min(last))
}

fn check_one_place(path: &JsonPath<'_>) -> Result<(), JsonError> {
    let is_single = |step: &PathStep<'_>| match step {
        PathStep::Names(names) => names.len() == 1,
        PathStep::Indexes(indexes) => indexes.len() == 1,
        _ => false,
    };
    path.steps.iter().all(is_single).then_some(()).ok_or(JsonError::AmbiguousPath)
}

/// The steps to the object to which `path` adds a member, and the member's name.
fn split_new_member<'p>(
    path: &'p JsonPath<'_>,
) -> Result<(&'p [PathStep<'p>], &'p str), JsonError> {
    check_one_place(path)?;
    match &path.steps[..] {
        [parent @ .., PathStep::Names(names)] => Ok((parent, &names[0])),
        _ => Err(JsonError::MissingElement),
    }
}

fn merge_patch<'a>(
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
