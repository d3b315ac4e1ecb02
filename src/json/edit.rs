//! Changes a document at the matches of a path, by splices of its text.
//!
//! A path that names one value is edited in the text, so it costs what it touches. For any other,
//! the value that has all its matches is parsed, [edited as a tree](crate::tree_edit) and printed.
//! After an error the editor must be dropped.

use std::borrow::Cow;
use std::ops::Range;

use crate::document::{Container, Document, Place};
use crate::error::JsonError;
use crate::index::TextIndex;
use crate::limits::{DOCUMENT_SIZE_MAX, VALUES_MAX, WorkBudget};
use crate::new_value::NewValue;
use crate::path::{JsonPath, PathStep};
use crate::print::{document_text, quoted};
use crate::splice::Splice;
use crate::tree_edit::{
    EditResults, PutMode, TreeEditor, insertion_position, kept_positions, merge_patch,
    nearest_position, split_new_member,
};
use crate::value::{Arithmetic, Json, JsonNumber};

/// Each splice may move the whole text, so a request with more changes uses a tree.
pub const SPLICED_CHANGES_MAX: usize = 32;

/// A document that a request changes.
#[derive(Debug)]
pub struct DocumentEditor<'a> {
    /// The text after the first `applied` splices. It is copied only if a later change needs them.
    text: Cow<'a, [u8]>,
    index: Cow<'a, TextIndex>,
    applied: usize,
    budget: &'a WorkBudget,
    splices: Vec<Splice>,
    /// The size of the text after all splices.
    size: usize,
    /// Whether an edit has applied to a match.
    is_changed: bool,
}

impl<'a> DocumentEditor<'a> {
    /// Starts to edit a document.
    pub fn new(Document { text, index, budget }: Document<'a>) -> DocumentEditor<'a> {
        DocumentEditor {
            text: Cow::Borrowed(text),
            index: Cow::Borrowed(index),
            applied: 0,
            budget,
            splices: Vec::new(),
            size: text.len(),
            is_changed: false,
        }
    }

    /// The size of the document's text as it is now.
    pub const fn size(&self) -> usize {
        self.size
    }

    /// The changes, if an edit has applied. They may leave the text as it was.
    pub fn finish(mut self) -> Result<Option<Vec<Splice>>, JsonError> {
        // A value takes two bytes with its comma, and an added one at least one added byte.
        let added: usize = self.splices.iter().map(|splice| splice.added.len()).sum();
        let may_exceed = |index: &TextIndex, added: usize| {
            index.value_count().is_none_or(|count| count + added > VALUES_MAX)
        };
        if self.size / 2 > VALUES_MAX
            && may_exceed(&self.index, added)
            && may_exceed(&TextIndex::of(self.document().text), 0)
        {
            return Err(JsonError::TooLarge);
        }
        Ok(self.is_changed.then_some(self.splices))
    }

    /// The document as it is now.
    fn document(&mut self) -> Document<'_> {
        let pending = &self.splices[self.applied..];
        if !pending.is_empty() {
            pending.iter().for_each(|splice| splice.apply_to(self.text.to_mut()));
            self.index.to_mut().update(&self.text, pending);
            self.applied = self.splices.len();
        }
        Document { text: &self.text, index: &self.index, budget: self.budget }
    }

    fn splice(&mut self, removed: Range<usize>, added: Vec<u8>) -> Result<(), JsonError> {
        let splice = Splice { removed, added };
        self.size = splice.size_after(self.size).ok_or(JsonError::Damaged)?;
        self.is_changed = true;
        self.splices.push(splice);
        if self.size > DOCUMENT_SIZE_MAX { Err(JsonError::TooLarge) } else { Ok(()) }
    }

    /// Replaces the value at `start` by this text.
    fn replace(&mut self, start: usize, text: Vec<u8>) -> Result<(), JsonError> {
        let document = self.document();
        let span = if start == 0 { 0..document.text.len() } else { document.span(start)? };
        let Splice { removed, added } = Splice::between(start, &document.text[span], text);
        self.splice(removed, added)
    }

    /// Runs `edit` on the tree of the value at `place`. It gets `new` back, so that the tree may
    /// borrow from that.
    fn edit_tree<N: ?Sized, T>(
        &mut self,
        place: Place,
        new: &N,
        edit: impl for<'t> FnOnce(&mut TreeEditor<'t>, &'t N) -> Result<T, JsonError>,
    ) -> Result<T, JsonError> {
        let document = self.document();
        let mut tree = TreeEditor::new(document.parse(place.start)?, place, document.budget);
        let result = edit(&mut tree, new)?;
        let text = tree.is_changed.then(|| document_text(&tree.root, 0)).transpose()?;
        drop(tree);
        text.map_or(Ok(()), |text| self.replace(place.start, text)).map(|()| result)
    }

    /// Calls `in_text` with the only match of `path` and its first byte, if that is a container or a
    /// string. Otherwise calls `in_tree` with the steps that are left.
    fn edit<N: ?Sized, T>(
        &mut self,
        (path, new): (&JsonPath<'_>, &N),
        in_text: impl FnOnce(&mut Self, Place, u8) -> Result<Option<T>, JsonError>,
        in_tree: impl for<'t> FnOnce(&mut TreeEditor<'t>, &[PathStep<'_>], &'t N) -> EditResults<T>,
    ) -> EditResults<T> {
        let document = self.document();
        let Some((place, steps)) = document.descend(&path.steps)? else { return Ok(Vec::new()) };
        match (document.first_byte(place.start), steps) {
            (Some(first @ (b'[' | b'{' | b'"')), []) => Ok(vec![in_text(self, place, first)?]),
            _ => self.edit_tree(place, new, |tree, new| in_tree(tree, steps, new)),
        }
    }

    /// The same for an edit of arrays.
    fn edit_arrays<N: ?Sized, T>(
        &mut self,
        path_and_new: (&JsonPath<'_>, &N),
        in_text: impl FnOnce(&mut Self, Container, Place) -> Result<T, JsonError>,
        in_tree: impl for<'t> FnOnce(&mut TreeEditor<'t>, &[PathStep<'_>], &'t N) -> EditResults<T>,
    ) -> EditResults<T> {
        let in_array = |editor: &mut Self, place: Place, first| {
            let array = (first == b'[').then(|| editor.document().container(place.start));
            array.map(|array| in_text(editor, array?, place)).transpose()
        };
        self.edit(path_and_new, in_array, in_tree)
    }

    /// The start of the item at a position that `container` has.
    fn item(&mut self, container: Container, position: usize) -> Result<usize, JsonError> {
        self.document().item(container.open, position)?.ok_or(JsonError::Damaged)
    }

    /// Removes the adjacent items of a container that have these bytes, and one comma.
    fn remove(&mut self, items: Range<usize>) -> Result<(), JsonError> {
        let is_comma = |at| self.text.get(at) == Some(&b',');
        let removed = match (is_comma(items.start - 1), is_comma(items.end)) {
            (true, _) => items.start - 1..items.end,
            (false, has_next) => items.start..items.end + usize::from(has_next),
        };
        self.splice(removed, Vec::new())
    }

    /// Adds items to the end of a container.
    fn push(&mut self, container: Container, items: &[&[u8]]) -> Result<(), JsonError> {
        let mut added = Vec::from_iter((container.len > 0).then_some(b','));
        items.iter().for_each(|part| added.extend_from_slice(part));
        self.splice(container.close..container.close, added)
    }

    fn push_member(&mut self, object: Place, name: &str, value: &[u8]) -> Result<(), JsonError> {
        let object = self.document().container(object.start)?;
        self.push(object, &[&quoted(name), b":", value])
    }

    /// Removes an element or a member. As in Redis, the last member takes the place of a removed one.
    fn remove_child(&mut self, child: Place) -> Result<(), JsonError> {
        let document = self.document();
        let item = child.item..document.span(child.start)?.end;
        if child.is_element() || document.first_byte(item.end) != Some(b',') {
            return self.remove(item);
        }
        let object = document.container(child.parent)?;
        let last = self.item(object, object.len - 1)?..object.close;
        // The members between the two, each after its comma.
        let between = item.end..last.start - 1;
        let text_of = |part: &Range<usize>| {
            Ok(self.text.get(part.clone()).ok_or(JsonError::Damaged)?.to_vec())
        };
        if last.len() <= between.len() {
            let moved = text_of(&last)?;
            self.splice(between.end..last.end, Vec::new())?;
            self.splice(item, moved)
        } else {
            let moved = text_of(&between)?;
            self.splice(last.end..last.end, moved)?;
            self.splice(item.start..last.start, Vec::new())
        }
    }

    /// Writes `value` to the matches, or as a new member. Returns whether it did either.
    pub fn put(
        &mut self,
        path: &JsonPath<'_>,
        value: &NewValue,
        mode: PutMode,
    ) -> Result<bool, JsonError> {
        self.budget.allow_input(value.text().len());
        let Some((place, steps)) = self.document().descend(&path.steps)? else {
            return if mode == PutMode::IfPresent {
                Ok(false)
            } else {
                self.add_member(path, value)
            };
        };
        if !steps.is_empty() || mode == PutMode::Merge && value.member_count() > SPLICED_CHANGES_MAX
        {
            return self.edit_tree(place, value, |tree, value| tree.put(steps, value, mode));
        }
        if mode == PutMode::IfAbsent {
            return Ok(false);
        }
        value.check_depth(place.depth)?;
        self.is_changed = true;
        match (mode, value.text()) {
            (PutMode::Merge, [b'{', ..]) => self.merge(place, &value.tree()?)?,
            (_, text) => self.replace(place.start, text.to_vec())?,
        }
        Ok(true)
    }

    fn add_member(&mut self, path: &JsonPath<'_>, value: &NewValue) -> Result<bool, JsonError> {
        let ((parent, name), document) = (split_new_member(&path.steps)?, self.document());
        let is_object = |(place, _): &(Place, _)| document.first_byte(place.start) == Some(b'{');
        let Some((object, _)) = document.descend(parent)?.filter(is_object) else {
            return Ok(false);
        };
        value.check_depth(object.depth + 1)?;
        self.push_member(object, name, value.text()).map(|()| true)
    }

    /// Applies a merge patch (RFC 7396). Its changes are behind the start of `target`.
    fn merge(&mut self, target: Place, patch: &Json<'_>) -> Result<(), JsonError> {
        let budget = self.budget;
        let new_text = |patch| {
            let mut value = Json::Null;
            merge_patch(&mut value, patch, budget).and_then(|()| document_text(&value, 0))
        };
        let (Json::Object(changes), Some(b'{')) = (patch, self.document().first_byte(target.start))
        else {
            return self.replace(target.start, new_text(patch)?);
        };
        changes.iter().try_for_each(|(name, change)| {
            match (self.document().member(target, name)?, change) {
                (None, Json::Null) => Ok(()),
                (Some(member), Json::Null) => self.remove_child(member),
                (Some(member), _) => self.merge(member, change),
                (None, _) => self.push_member(target, name, &new_text(change)?),
            }
        })
    }

    /// Sets each path to its value. The paths are checked against the document as it is, and a
    /// write is skipped if an earlier one has removed its place.
    pub fn put_all(&mut self, writes: &[(JsonPath<'_>, NewValue)]) -> Result<(), JsonError> {
        let unless_removed = |written| match written {
            Ok(_) | Err(JsonError::AmbiguousPath | JsonError::MissingElement) => Ok(()),
            Err(error) => Err(error),
        };
        // Each write may search as much as a JSON.SET would.
        writes
            .iter()
            .for_each(|(_, value)| self.budget.allow_input(self.size + value.text().len()));
        if writes.len() > SPLICED_CHANGES_MAX || !writes.iter().all(|(path, _)| path.is_single()) {
            return self.edit_tree(Place::default(), writes, |tree, writes| {
                writes.iter().try_for_each(|(path, _)| tree.check_put(&path.steps))?;
                writes.iter().try_for_each(|(path, value)| {
                    unless_removed(tree.put(&path.steps, value, PutMode::Set))
                })
            });
        }
        for (path, _) in writes {
            if self.document().descend(&path.steps)?.is_none() {
                split_new_member(&path.steps)?;
            }
        }
        writes.iter().try_for_each(|(path, it)| unless_removed(self.put(path, it, PutMode::Set)))
    }

    /// Removes the matches, and counts them. The caller removes a root that has matched.
    pub fn delete(&mut self, path: &JsonPath<'_>) -> Result<usize, JsonError> {
        match self.document().descend(&path.steps)? {
            None => Ok(0),
            Some((place, [])) if place.depth > 0 => self.remove_child(place).map(|()| 1),
            Some((place, steps)) => self.edit_tree(place, &(), |tree, ()| tree.delete(steps)),
        }
    }

    /// Empties containers and sets numbers to zero. Counts those that were not so before.
    pub fn clear(&mut self, path: &JsonPath<'_>) -> Result<usize, JsonError> {
        let in_text = |editor: &mut Self, place: Place, first| {
            let found = (first != b'"').then(|| editor.document().container(place.start));
            let full = found.transpose()?.filter(|container| container.len > 0);
            full.map(|it| editor.splice(it.open + 1..it.close, Vec::new())).transpose()
        };
        let cleared = self.edit((path, &()), in_text, |tree, steps, ()| tree.clear(steps))?;
        Ok(cleared.into_iter().flatten().count())
    }

    /// Negates booleans.
    pub fn toggle(&mut self, path: &JsonPath<'_>) -> EditResults<bool> {
        self.edit((path, &()), |_, _, _| Ok(None), |tree, steps, ()| tree.toggle(steps))
    }

    /// Combines numbers with `operand`. As in Redis, a bad one fails only at a number.
    pub fn calculate(
        &mut self,
        path: &JsonPath<'_>,
        operation: Arithmetic,
        operand: &Result<JsonNumber, JsonError>,
    ) -> EditResults<JsonNumber> {
        self.edit(
            (path, &()),
            |_, _, _| Ok(None),
            |tree, steps, ()| tree.calculate(steps, operation, operand),
        )
    }

    /// Appends to strings, and returns their sizes in bytes.
    pub fn append_text(&mut self, path: &JsonPath<'_>, suffix: &str) -> EditResults<usize> {
        self.budget.allow_input(suffix.len());
        let in_text = |editor: &mut Self, place: Place, first| {
            let document = editor.document();
            let Some(Json::String(old)) =
                (first == b'"').then(|| document.parse(place.start)).transpose()?
            else {
                return Ok(None);
            };
            let (size, end) = (old.len() + suffix.len(), document.span(place.start)?.end);
            editor.splice(end - 1..end, quoted(suffix).split_off(1)).map(|()| Some(size))
        };
        self.edit((path, &()), in_text, |tree, steps, ()| tree.append_text(steps, suffix))
    }

    /// Inserts the elements of the array `new` into arrays before `index`, or else at their ends.
    /// Returns their lengths.
    pub fn insert(
        &mut self,
        path: &JsonPath<'_>,
        index: Option<i64>,
        new: &NewValue,
    ) -> EditResults<usize> {
        let count = Document::new(new.text(), TextIndex::NONE, self.budget).container(0)?.len;
        let in_text = |editor: &mut Self, array: Container, place: Place| {
            let position = insertion_position(index, array.len)?;
            new.check_depth(place.depth)?;
            let elements = &new.text()[1..new.text().len() - 1];
            if position == array.len {
                editor.push(array, &[elements])?;
            } else {
                let next = editor.item(array, position)?;
                editor.splice(next..next, [elements, b","].concat())?;
            }
            Ok(array.len + count)
        };
        self.edit_arrays((path, new), in_text, |tree, steps, new| tree.insert(steps, index, new))
    }

    /// Removes from each array the element nearest to `index`, if it has any, and returns its text.
    pub fn pop(&mut self, path: &JsonPath<'_>, index: i64) -> EditResults<Option<Vec<u8>>> {
        let in_text = |editor: &mut Self, array: Container, _| {
            let Some(position) = nearest_position(index, array.len) else { return Ok(None) };
            let start = editor.item(array, position)?;
            let element = editor.document().span(start)?;
            let text = editor.text[element.clone()].to_vec();
            editor.remove(element).map(|()| Some(text))
        };
        self.edit_arrays((path, &()), in_text, |tree, steps, ()| tree.pop(steps, index))
    }

    /// Keeps of each array the elements from `first` to `last`. Returns their lengths.
    pub fn trim(&mut self, path: &JsonPath<'_>, first: i64, last: i64) -> EditResults<usize> {
        let in_text = |editor: &mut Self, array: Container, _| {
            let kept = kept_positions(first, last, array.len);
            if kept.is_empty() {
                return editor.splice(array.open + 1..array.close, Vec::new()).map(|()| 0);
            }
            let start = editor.item(array, kept.start)?;
            let end =
                if kept.end < array.len { editor.item(array, kept.end)? - 1 } else { array.close };
            editor.splice(end..array.close, Vec::new())?;
            editor.splice(array.open + 1..start, Vec::new()).map(|()| kept.len())
        };
        self.edit_arrays((path, &()), in_text, |tree, steps, ()| tree.trim(steps, first, last))
    }
}
