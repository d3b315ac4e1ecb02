//! Finds values in the stored text of a document, without parsing it.
//!
//! The text is compact, and each name has one spelling. A value is known by the offset of its first
//! byte. Text of another form gives errors or wrong values, but no panic.

use std::ops::Range;

use memchr::memmem;

use crate::error::JsonError;
use crate::index::{BlockSummary, NameFilter, TextIndex, Tokens, string_end};
use crate::limits::WorkBudget;
use crate::parse::parse_stored;
use crate::path::select::position_of;
use crate::path::{JsonPath, PathStep, mentions_root};
use crate::print::quoted;
use crate::value::Json;

/// So many blocks are skipped in one step of the budget.
const BLOCKS_PER_STEP: usize = 8;

/// A document that a request searches.
#[derive(Clone, Copy, Debug)]
pub struct Document<'a> {
    pub(crate) text: &'a [u8],
    pub(crate) index: &'a TextIndex,
    pub(crate) budget: &'a WorkBudget,
}

/// Where a value is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Place {
    pub(crate) start: usize,
    /// The containers around it.
    pub(crate) depth: usize,
    /// The start of the innermost one.
    pub(crate) parent: usize,
    /// The start of its name if it is a member, and else its own.
    pub(crate) item: usize,
}

impl Place {
    pub(crate) fn is_element(self) -> bool {
        self.depth > 0 && self.item == self.start
    }

    fn child(self, item: usize, start: usize) -> Place {
        Place { start, depth: self.depth + 1, parent: self.start, item }
    }
}

/// An array or an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Container {
    /// The offsets of its brackets.
    pub(crate) open: usize,
    pub(crate) close: usize,
    pub(crate) len: usize,
}

/// What a search looks for, directly in the container in which it starts.
#[derive(Clone, Copy)]
enum Goal<'g> {
    End,
    /// The comma of this number, from 1.
    Comma(usize),
    /// A quoted name.
    Name(&'g [u8]),
}

/// Where a search has ended.
enum SearchEnd {
    Found(usize),
    /// At the closing bracket, after so many commas.
    Closed(usize, usize),
}

impl SearchEnd {
    fn found(self) -> Option<usize> {
        if let SearchEnd::Found(at) = self { Some(at) } else { None }
    }
}

impl<'a> Document<'a> {
    /// `index` is that of `text`, or [none](TextIndex::NONE). The text adds to the budget.
    pub fn new(text: &'a [u8], index: &'a TextIndex, budget: &'a WorkBudget) -> Document<'a> {
        budget.allow_input(text.len());
        Document { text, index, budget }
    }

    fn search(&self, mut at: usize, goal: Goal<'_>) -> Result<SearchEnd, JsonError> {
        let (text, mut blocks) = (self.text, self.index.blocks_from(at).iter());
        let mut end = blocks.next().map_or(text.len(), |block| block.end as usize);
        let (mut depth, mut commas) = (0, 0);
        loop {
            for (first, token) in Tokens::new(text, at..end) {
                let stop = match (first, depth, goal) {
                    (b'[' | b'{', ..) => {
                        depth += 1;
                        continue;
                    }
                    (b']' | b'}', 0, _) => SearchEnd::Closed(token.start, commas),
                    (b']' | b'}', ..) => {
                        depth -= 1;
                        continue;
                    }
                    (b',', 0, Goal::Comma(nth)) if nth == commas + 1 => {
                        SearchEnd::Found(token.start)
                    }
                    (b',', 0, _) => {
                        commas += 1;
                        continue;
                    }
                    (b'"', 0, Goal::Name(name))
                        if text.get(token.end) == Some(&b':') && text[token.clone()] == *name =>
                    {
                        SearchEnd::Found(token.start)
                    }
                    _ => continue,
                };
                return self.budget.spend_bytes(token.start - at).map(|()| stop);
            }
            self.budget.spend_bytes(end.saturating_sub(at))?;
            let (count, name) = (blocks.len(), NameSearch::of(goal));
            (at, end) = loop {
                let block = blocks.next().ok_or(JsonError::Damaged)?;
                let (part, depth_min) = (end..block.end as usize, depth + block.depth_min);
                let has_goal = || match (goal, &name) {
                    (Goal::Comma(nth), _) => commas + block.commas as usize >= nth,
                    (_, Some(name)) => name.may_be_in(block, &text[part.clone()]),
                    (_, None) => false,
                };
                if depth_min < 0 || depth_min == 0 && has_goal() {
                    break (part.start, part.end);
                }
                commas += if depth_min == 0 { block.commas as usize } else { 0 };
                (depth, end) = (depth + block.depth_change, part.end);
            };
            let skipped = count - blocks.len();
            self.budget.spend(if name.is_some() { skipped } else { skipped / BLOCKS_PER_STEP })?;
        }
    }

    pub(crate) fn first_byte(&self, start: usize) -> Option<u8> {
        self.text.get(start).copied()
    }

    fn is_empty(&self, open: usize) -> bool {
        matches!(self.first_byte(open + 1), Some(b']' | b'}'))
    }

    /// Measures the array or object at `open`.
    pub(crate) fn container(&self, open: usize) -> Result<Container, JsonError> {
        let SearchEnd::Closed(close, commas) = self.search(open + 1, Goal::End)? else {
            unreachable!("nothing else is looked for")
        };
        Ok(Container { open, close, len: commas + usize::from(close > open + 1) })
    }

    /// The bytes of the value at `start`.
    pub(crate) fn span(&self, start: usize) -> Result<Range<usize>, JsonError> {
        let end = match self.first_byte(start).ok_or(JsonError::Damaged)? {
            b'[' | b'{' => self.container(start)?.close + 1,
            b'"' => string_end(self.text, start),
            _ => {
                let next = Tokens::new(self.text, start..self.text.len()).next();
                next.map_or(self.text.len(), |(_, token)| token.start)
            }
        };
        Ok(start..end)
    }

    /// Builds the tree of the value at `start`.
    pub(crate) fn parse(&self, start: usize) -> Result<Json<'a>, JsonError> {
        parse_stored(if start == 0 { self.text } else { &self.text[self.span(start)?] })
    }

    /// The start of the element or member that is `count` after the one at `item`.
    pub(crate) fn skip(&self, item: usize, count: usize) -> Result<Option<usize>, JsonError> {
        if count == 0 {
            return Ok(Some(item));
        }
        Ok(self.search(item, Goal::Comma(count))?.found().map(|comma| comma + 1))
    }

    /// The start of the element or member at a position of the container at `open`.
    pub(crate) fn item(&self, open: usize, position: usize) -> Result<Option<usize>, JsonError> {
        if self.is_empty(open) { Ok(None) } else { self.skip(open + 1, position) }
    }

    pub(crate) fn member(&self, object: Place, name: &str) -> Result<Option<Place>, JsonError> {
        if self.first_byte(object.start) != Some(b'{') {
            return Ok(None);
        }
        let name = quoted(name);
        let found = self.search(object.start + 1, Goal::Name(&name))?.found();
        Ok(found.map(|item| object.child(item, item + name.len() + 1)))
    }

    /// The position that an index of a path names in the array at `open`.
    pub(crate) fn position(&self, open: usize, index: i64) -> Result<usize, JsonError> {
        Ok(position_of(index, if index < 0 { self.container(open)?.len } else { 0 }))
    }

    fn element(&self, array: Place, index: i64) -> Result<Option<Place>, JsonError> {
        if self.first_byte(array.start) != Some(b'[') {
            return Ok(None);
        }
        let found = self.item(array.start, self.position(array.start, index)?)?;
        Ok(found.map(|start| array.child(start, start)))
    }

    /// The bytes of the value in which all matches of `path` are.
    pub fn searched_size(&self, path: &JsonPath<'_>) -> Result<usize, JsonError> {
        let Some((place, _)) = self.descend(&path.steps)? else { return Ok(0) };
        Ok(if place.start == 0 { self.text.len() } else { self.span(place.start)?.len() })
    }

    /// Takes the steps at the start of a path that name one value each. Returns that value, in which
    /// all matches are, and the other steps.
    pub(crate) fn descend<'s>(
        &self,
        mut steps: &'s [PathStep<'s>],
    ) -> Result<Option<(Place, &'s [PathStep<'s>])>, JsonError> {
        let mut place = Place::default();
        if mentions_root(steps) {
            return Ok(Some((place, steps)));
        }
        loop {
            let child = match steps.first().filter(|step| step.is_single()) {
                Some(PathStep::Names(names)) => self.member(place, &names[0])?,
                Some(PathStep::Indexes(indexes)) => self.element(place, indexes[0])?,
                _ => return Ok(Some((place, steps))),
            };
            let Some(child) = child else { return Ok(None) };
            (place, steps) = (child, &steps[1..]);
        }
    }
}

/// Rules out blocks for a name: most by their filter, and the others without reading their tokens.
struct NameSearch<'g>(NameFilter, memmem::Finder<'g>);

impl<'g> NameSearch<'g> {
    fn of(goal: Goal<'g>) -> Option<NameSearch<'g>> {
        let Goal::Name(name) = goal else { return None };
        Some(NameSearch(NameFilter::of(name), memmem::Finder::new(name)))
    }

    fn may_be_in(&self, block: &BlockSummary, text: &[u8]) -> bool {
        block.names.includes(self.0) && self.1.find(text).is_some()
    }
}
