//! Applies collection edits to any entry and produces the delta to replicate. The
//! [editor](super::editor) does the same faster for entries without conflicts.
//!
//! ```text
//! Edit    sets, removes, increments or pushes elements, a new dot for each  ─> Fragment
//! Create  removes everything and builds a collection of the given elements  ─> FullState
//! ```
//!
//! Each element has its own dot, and so does the metadata of a new collection. A fragment must
//! carry all live data of every dot it references, so this keeps it as small as the edit. The dots
//! of one command are consecutive; the last one identifies the fragment.
//!
//! Removing the last visible element deletes the key, including any invisible leftovers.

use kvorum_base::limits::{COLLECTION_SIZE_MAX, WHOLE_COLLECTION_SIZE_MAX};
use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::apply::{ApplyError, AuthorRole, Delta};
use super::collection::Collection;
use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::CellUpdate;
use super::compressed::pack;
use super::element::{NameTooLong, OwnedName, name_between, name_beyond_ends};
use super::entry::{Entry, KeyMeta};
use super::expiry::ExpiredData;
use super::fragment::RemovedElements;
use super::fragment_builder::FragmentDots;
use super::mutation::{Amount, Edit, EditBatch, NewCollection, PrebuiltCollection};
use super::register::Sibling;
use super::stream::name::with_dot;
use super::view::ValueKind;

impl From<NameTooLong> for ApplyError {
    fn from(_: NameTooLong) -> ApplyError {
        ApplyError::TooManyInsertions
    }
}

/// Smaller list removals are always replicated element by element.
pub(super) const BULK_REMOVAL_MIN: usize = 1_000;

/// The dot `count` timestamps later.
const fn offset_dot(dot: Dot, count: usize) -> Dot {
    Dot::new(Hlc(dot.hlc.0 + count as u64), dot.actor)
}

/// Allocates the consecutive dots of one command.
struct DotAllocator {
    next: Dot,
    last: Option<Dot>,
}

impl DotAllocator {
    fn allocate(&mut self) -> Dot {
        let dot = self.next;
        self.next.hlc = Hlc(dot.hlc.0 + 1);
        self.last = Some(dot);
        dot
    }
}

/// The state of one command while its edits are applied.
struct EditRun<'w> {
    entry: &'w mut Entry,
    kind: ValueKind,
    dots: DotAllocator,
    /// Writes that were removed or built on.
    referenced: Vec<Dot>,
    /// The elements that the edits wrote or removed.
    touched: Vec<OwnedName>,
    /// Removed elements outside the edits: expired, invisible or of other types.
    other_removed: RemovedElements,
    /// So much was removed that the full state is smaller than a fragment.
    sends_full_state: bool,
    now: UnixMs,
    author: AuthorRole,
}

impl Entry {
    /// Whether the collection stays within its size limit after the edits. Pure removals are always
    /// allowed.
    pub(super) fn has_room_for(&self, edits: &EditBatch<'_>) -> bool {
        let held = if self.is_large() { self.size() } else { 0 };
        let added = edits.size();
        added == 0 || held + added <= COLLECTION_SIZE_MAX.get()
    }

    /// Applies `edits`; `dot` is the first of the new writes.
    pub(super) fn edit(
        &mut self,
        edits: &EditBatch<'_>,
        dot: Dot,
        now: UnixMs,
        author: AuthorRole,
        expired: ExpiredData,
    ) -> Result<Delta, ApplyError> {
        assert!(dot.hlc > self.context.hlc_max(), "a new dot is above every dot seen on the key");
        if !self.has_room_for(edits) {
            return Err(ApplyError::CollectionTooLarge);
        }
        for edit in edits.iter() {
            if let Edit::Insert { index, .. } = edit {
                self.check_insert_position(*index, dot)?;
            }
        }
        let visible = self.visible(now).map(|(kind, _)| kind);
        assert!(visible.is_none_or(|kind| kind == edits.kind), "the command checked the type");
        let n = self.context.n(dot.actor).saturating_add(1);
        let held = self.context.known_up_to(dot.actor);
        let mut run = EditRun {
            touched: Vec::new(),
            entry: self,
            kind: edits.kind,
            dots: DotAllocator { next: dot, last: None },
            referenced: expired.dots,
            other_removed: expired.names,
            sends_full_state: false,
            now,
            author,
        };
        if visible.is_none() {
            run.start_collection();
        } else {
            run.remove_other_types();
        }
        for edit in edits.iter() {
            run.apply_edit(edit)?;
        }
        run.delete_if_empty();
        let last = match run.dots.last {
            Some(last) => last,
            None => run.dots.allocate(),
        };
        let EditRun { mut referenced, touched, other_removed, sends_full_state, .. } = run;
        referenced.sort_unstable();
        let dots = FragmentDots { first: dot, last, n, referenced };
        let prev = author.knows_own_writes().then_some(held);
        self.record_own_writes(dot, last, n, prev);
        if sends_full_state {
            return Ok(Delta::FullState);
        }
        Ok(Delta::Fragment(self.look_up_fragment(edits.kind, &dots, prev, touched, other_removed)))
    }

    /// Checks that a name is available for a list element inserted before index `index`.
    fn check_insert_position(&self, index: usize, dot: Dot) -> Result<(), NameTooLong> {
        let Some(body) = self.collection(ValueKind::List) else { return Ok(()) };
        let names = body.names(index.saturating_sub(1), 2);
        match (index, &names[..]) {
            (1.., [left, right]) => name_between(Some(left), Some(right), dot).map(|_| ()),
            _ => Ok(()),
        }
    }

    /// Replaces the key's value with this collection.
    pub(super) fn create_collection(
        &mut self,
        new_collection: &NewCollection<'_>,
        dot: Dot,
        author: AuthorRole,
    ) -> Delta {
        let body = Collection::bulk_build(
            new_collection.kind,
            self.seed,
            &new_collection.elements,
            offset_dot(dot, 1),
        );
        self.replace_with_collection(
            body,
            new_collection.expire_at,
            offset_dot(dot, new_collection.elements.len()),
            dot,
            author,
        )
    }

    /// Replaces the key's value with a prebuilt collection.
    pub(super) fn install_prebuilt(
        &mut self,
        prebuilt: PrebuiltCollection,
        dot: Dot,
        author: AuthorRole,
    ) -> Delta {
        let mut body = prebuilt.collection;
        body.assign_dots(offset_dot(dot, 1));
        body.set_seed(self.seed);
        self.replace_with_collection(
            body,
            prebuilt.expire_at,
            offset_dot(dot, prebuilt.dot_count),
            dot,
            author,
        )
    }

    /// Replaces the key's value with a new collection whose dots run from just after `dot` to
    /// `last`.
    fn replace_with_collection(
        &mut self,
        body: Collection,
        expire_at: Option<UnixMs>,
        last: Dot,
        dot: Dot,
        author: AuthorRole,
    ) -> Delta {
        let n = self.context.n(dot.actor).saturating_add(1);
        assert!(dot.hlc > self.context.hlc_max(), "a new dot is above every dot seen on the key");
        let prev = author.knows_own_writes().then(|| self.context.known_up_to(dot.actor));
        self.clear();
        self.set_meta(KeyMeta { dot, kind: body.kind(), expire_at });
        self.collections.push(body);
        self.record_own_writes(dot, last, n, prev);
        Delta::FullState
    }

    /// Adds this node's new writes `first` to `last` to the context. A replica's version vector
    /// advances over all of them; a fallback replica's writes stay single dots.
    fn record_own_writes(&mut self, first: Dot, last: Dot, n: u32, prev: Option<Hlc>) {
        if prev.is_none() {
            (first.hlc.0..last.hlc.0)
                .for_each(|hlc| self.context.insert(Dot::new(Hlc(hlc), last.actor), n));
        }
        self.context.advance(last, n, prev);
    }
}

impl EditRun<'_> {
    /// Starts a new collection when the key is not visible.
    fn start_collection(&mut self) {
        self.remove_all();
        let (dot, expire_at) = (self.dots.allocate(), self.author.new_key_expiry());
        self.entry.set_meta(KeyMeta { dot, kind: self.kind, expire_at });
    }

    /// Removes invisible values of other types left by concurrent writers. Expired fields stay for
    /// the coordinator to collect, so that they do not slow down the command.
    fn remove_other_types(&mut self) {
        let kind = self.kind;
        let others = self.entry.collections.iter().any(|body| body.kind() != kind);
        if !others && self.entry.string.is_empty() {
            return;
        }
        let named = &mut self.referenced;
        named.extend(self.entry.string.siblings().iter().map(|value| value.dot));
        self.entry.string = Default::default();
        for body in self.entry.collections.iter().filter(|body| body.kind() != kind) {
            body.for_each_cell(|name, cell| {
                for_each_cell_dot(cell, |dot| named.push(dot));
                self.other_removed.push((body.kind(), name.into()));
            });
        }
        self.entry.collections.retain(|body| body.kind() == kind);
        named.extend(self.entry.meta.iter().filter(|m| m.kind != kind).map(|meta| meta.dot));
        self.entry.meta.retain(|meta| meta.kind == kind);
    }

    fn apply_edit(&mut self, edit: &Edit<'_>) -> Result<(), ApplyError> {
        match edit {
            Edit::Set { name, value, expire_at } => self.set(name, value, *expire_at),
            Edit::Remove { name } => self.replace(name, &CellUpdate::Remove),
            Edit::Add { name, amount } => self.add(name, *amount),
            Edit::PushLeft(value) => self.insert(0, value)?,
            Edit::PushRight(value) => self.insert(usize::MAX, value)?,
            Edit::Insert { index, value } => self.insert(*index, value)?,
            Edit::SetAt { index, value } => {
                if let Some(name) = self.list_names(*index, 1).pop() {
                    self.set(&name, value, None);
                }
            }
            Edit::RemoveRange { index, count } if self.is_full_state_smaller(*count) => {
                let body = self.entry.collection_mut(self.kind);
                let end = body.len().min(index.saturating_add(*count));
                body.remove_many(&(*index..end).collect::<Vec<_>>());
                self.sends_full_state = true;
            }
            Edit::RemoveRange { index, count } => {
                let indexes = *index..index.saturating_add(*count);
                self.entry.collection_mut(self.kind).remove_ranked(indexes, |name, cell| {
                    for_each_cell_dot(cell, |dot| self.referenced.push(dot));
                    self.touched.push(name.into());
                });
            }
        }
        Ok(())
    }

    /// Whether, after removing `removed` list elements, the full state is smaller than a fragment.
    /// A fallback replica cannot send the full state, because it may have dropped part of it.
    fn is_full_state_smaller(&self, removed: usize) -> bool {
        let len = self.entry.collection(self.kind).map_or(0, Collection::len);
        self.author.knows_own_writes()
            && self.kind.is_ordered_by_name()
            && self.entry.size() <= WHOLE_COLLECTION_SIZE_MAX
            && removed >= BULK_REMOVAL_MIN
            && removed / 8 >= len.saturating_sub(removed)
    }

    /// The names of up to `count` list elements, starting at an index.
    fn list_names(&self, index: usize, count: usize) -> Vec<Vec<u8>> {
        self.entry.collection(self.kind).map_or_else(Vec::new, |body| body.names(index, count))
    }

    fn set(&mut self, name: &[u8], value: &[u8], expire_at: Option<UnixMs>) {
        let mut scratch = Vec::new();
        let (dot, value) = (self.dots.allocate(), pack(value, &mut scratch));
        let in_stream = (self.kind == ValueKind::Stream).then(|| with_dot(name, dot));
        let name = in_stream.as_deref().unwrap_or(name);
        self.replace(name, &CellUpdate::Single { dot, value, expire_at });
    }

    fn replace(&mut self, name: &[u8], new: &CellUpdate<'_>) {
        self.entry.collection_mut(self.kind).replace(name, new, &mut self.referenced);
        self.touched.push(name.into());
    }

    /// Adds to the element's winning base, or to a new zero base if the element is not visible.
    fn add(&mut self, name: &[u8], amount: Amount) {
        let dot = self.dots.allocate();
        self.touched.push(name.into());
        self.entry.collection_mut(self.kind).update(name, |held| {
            let mut register = held.map(register_of).unwrap_or_default();
            if !register.is_visible(self.now) {
                self.referenced.extend(register.siblings().iter().map(|value| value.dot));
                register = Default::default();
            }
            match register.winner_mut() {
                Some(winner) if self.author.knows_sum(winner.dot, dot) => {
                    winner.add(dot, amount);
                    self.referenced.push(winner.dot);
                }
                // No base, or one on which this fallback replica does not know its own sum: add a
                // zero base.
                _ => register.push(Sibling::zero_base(dot, amount)),
            }
            CellUpdate::Register(register)
        });
    }

    fn insert(&mut self, index: usize, value: &[u8]) -> Result<(), ApplyError> {
        let mut scratch = Vec::new();
        let (dot, value) = (self.dots.allocate(), pack(value, &mut scratch));
        let new = CellUpdate::Single { dot, value, expire_at: None };
        let list = self.entry.collection_mut(self.kind);
        let is_at_end = index == 0 || index >= list.len();
        let name = match is_at_end {
            true if self.author == AuthorRole::Replica => list.name_for_push(index == 0, dot)?,
            true => name_beyond_ends(list.name_for_push(index == 0, dot)?, index == 0, dot),
            false => {
                let neighbours = list.names(index - 1, 2);
                name_between(Some(&neighbours[0]), Some(&neighbours[1]), dot)?
            }
        };

        match is_at_end {
            true => list.push(index == 0, &name, &new),
            false => list.update(&name, |_| new),
        }
        self.touched.push(name);
        Ok(())
    }

    /// Deletes the key and its leftovers if no element is visible.
    fn delete_if_empty(&mut self) {
        let (kind, now) = (self.kind, self.now);
        if self.entry.collection(kind).is_some_and(|body| body.is_visible(now)) {
            return self.entry.drop_empty();
        }
        self.remove_all();
    }

    fn remove_all(&mut self) {
        self.sends_full_state |= self.entry.is_replaced_by_full_state(self.author);
        if !self.sends_full_state {
            self.referenced.extend(self.entry.live_dots());
            self.other_removed.extend(self.entry.element_names());
        }
        self.entry.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::*;
    use crate::mutation::Mutation;
    use crate::record::{Record, decode, encode_delta};
    use crate::view::KeyView;
    use kvorum_base::id::Actor;

    const NOW: UnixMs = UnixMs(1_000);

    fn dot(hlc: u64, actor: u32) -> Dot {
        Dot::new(Hlc(hlc), Actor(actor))
    }

    /// Applies a mutation and returns the encoded record of its fragment.
    fn apply(entry: &mut Entry, change: &Mutation<'_>, dot: Dot) -> Vec<u8> {
        let delta = entry.apply(change, dot, NOW).expect("room");
        let Delta::Fragment(fragment) = delta else { panic!("whole") };
        let mut bytes = Vec::new();
        encode_delta(&mut bytes, b"k", &fragment);
        bytes
    }

    /// The zero pages are never touched.
    #[test]
    fn collection_above_size_limit_is_rejected() {
        let mut entry = Entry::new();
        let members =
            |from: u32| (from..from + 500).map(|nth| Edit::member(nth.to_le_bytes().to_vec()));
        apply(&mut entry, &Mutation::edit(ValueKind::Set, members(0)), dot(1, 1));
        assert!(entry.is_large());
        let before = entry.clone();
        let zeros = vec![0; COLLECTION_SIZE_MAX.get() - entry.size()];
        let long = Mutation::edit_one(ValueKind::Set, Edit::member(&zeros[..]));
        let refused = entry.apply(&long, dot(1_000, 1), NOW);
        assert_eq!(refused, Err(ApplyError::CollectionTooLarge));
        let two = [Element::field(&b"1"[..], &zeros[..]), Element::field(&b"2"[..], &zeros[..])];
        let new_collection = Mutation::create(ValueKind::Hash, None, two.to_vec());
        let refused = entry.apply(&new_collection, dot(1_000, 1), NOW);
        assert_eq!(refused, Err(ApplyError::RecordTooLarge));
        assert!(entry == before);
    }

    fn receive(entry: &mut Entry, bytes: &[u8]) {
        let (_, record) = decode(bytes).expect("a record");
        assert!(matches!(record, Record::Delta(_)));
        record.merge_into(entry);
    }

    fn visible_elements(entry: &Entry) -> Vec<(String, String, f64)> {
        let Some(KeyView { kind, value, .. }) = entry.view(NOW) else { return Vec::new() };
        let crate::view::ViewValue::Collection(fields) = value else { panic!("{kind:?}") };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let name =
            |e: &Element<'_>| if kind == ValueKind::List { String::new() } else { text(&e.name) };
        fields.iter().map(|e| (name(&e), text(&e.value), e.score)).collect()
    }

    use crate::element::Element;

    fn field(name: &'static str, value: &'static str) -> Edit<'static> {
        Edit::field(name.as_bytes(), value.as_bytes())
    }

    fn push(value: &'static str) -> Mutation<'static> {
        Mutation::edit(ValueKind::List, [Edit::PushRight(Cow::Borrowed(value.as_bytes()))])
    }

    #[test]
    fn concurrent_field_writes_both_survive() {
        let (mut a, mut b) = (Entry::new(), Entry::new());
        let begun = apply(&mut a, &Mutation::edit(ValueKind::Hash, [field("f", "1")]), dot(1, 1));
        receive(&mut b, &begun);
        let left = apply(&mut a, &Mutation::edit(ValueKind::Hash, [field("g", "2")]), dot(10, 1));
        let right = apply(&mut b, &Mutation::edit(ValueKind::Hash, [field("h", "3")]), dot(11, 2));
        receive(&mut a, &right);
        receive(&mut b, &left);
        assert_eq!(a, b);
        assert_eq!(visible_elements(&a).len(), 3);
    }

    #[test]
    fn edit_delta_is_small_for_large_collection() {
        let mut big = Entry::new();
        let fields: Vec<Element<'_>> =
            (0..5_000).map(|nth| Element::field(format!("f{nth}").into_bytes(), vec![7])).collect();
        big.apply(&Mutation::create(ValueKind::Hash, None, fields), dot(1, 1), NOW).expect("room");
        let bytes =
            apply(&mut big, &Mutation::edit(ValueKind::Hash, [field("f17", "x")]), dot(9_000, 1));
        assert!(bytes.len() < 100, "{} bytes", bytes.len());
    }

    #[test]
    fn add_wins_over_concurrent_delete() {
        let (mut a, mut b) = (Entry::new(), Entry::new());
        receive(&mut b, &apply(&mut a, &push("x"), dot(1, 1)));
        assert_eq!(a.apply(&Mutation::Delete, dot(10, 1), NOW), Ok(Delta::FullState));
        let pushed = apply(&mut b, &push("y"), dot(11, 2));
        receive(&mut a, &pushed);
        b.merge(&a);
        assert_eq!(a, b);
        assert_eq!(visible_elements(&a), [(String::new(), "y".to_owned(), 0.0)]);
        assert_eq!(a.view(NOW).expect("there").kind, ValueKind::List);
    }

    #[test]
    fn concurrent_score_increments_add_up() {
        let add = |amount| Edit::Add { name: Cow::Borrowed(&b"m"[..]), amount };
        let (mut a, mut b) = (Entry::new(), Entry::new());
        let score = Mutation::edit(ValueKind::Zset, [Edit::score(&b"m"[..], 1.5)]);
        receive(&mut b, &apply(&mut a, &score, dot(1, 1)));
        let left = apply(
            &mut a,
            &Mutation::edit(ValueKind::Zset, [add(Amount::Float(2.0, 0.0))]),
            dot(9, 1),
        );
        let right = apply(
            &mut b,
            &Mutation::edit(ValueKind::Zset, [add(Amount::Float(4.0, 0.0))]),
            dot(9, 2),
        );
        receive(&mut a, &right);
        receive(&mut b, &left);
        assert_eq!(a, b);
        assert_eq!(visible_elements(&a), [("m".to_owned(), String::new(), 7.5)]);
    }

    #[test]
    fn removing_last_element_deletes_key() {
        let mut a = Entry::new();
        apply(&mut a, &Mutation::edit(ValueKind::Set, [Edit::member(&b"m"[..])]), dot(1, 1));
        apply(&mut a, &Mutation::Expire(Some(UnixMs(5_000))), dot(5, 1));
        apply(&mut a, &Mutation::edit(ValueKind::Set, [Edit::remove(&b"m"[..])]), dot(9, 1));
        assert!(a.is_tombstone());
        apply(&mut a, &Mutation::edit(ValueKind::Set, [Edit::member(&b"n"[..])]), dot(12, 1));
        assert_eq!(a.view(NOW).expect("there").expire_at, None);
    }

    #[test]
    fn recreating_expired_key_is_replicated() {
        let (mut a, mut b) = (Entry::new(), Entry::new());
        let add = Mutation::edit(ValueKind::Set, [Edit::member(&b"m"[..])]);
        receive(&mut b, &apply(&mut a, &add, dot(1, 1)));
        receive(&mut b, &apply(&mut a, &Mutation::Expire(Some(UnixMs(900))), dot(5, 1)));
        assert!(b.is_live() && b.view(NOW).is_none());
        receive(&mut b, &apply(&mut a, &add, dot(9, 1)));
        assert_eq!(a, b);
        assert_eq!(visible_elements(&b).len(), 1);
    }

    #[test]
    fn expired_fields_are_invisible() {
        let mut a = Entry::new();
        let soon = Edit::Set {
            name: Cow::Borrowed(&b"f"[..]),
            value: Cow::Borrowed(&b"1"[..]),
            expire_at: Some(UnixMs(1_001)),
        };
        apply(&mut a, &Mutation::edit(ValueKind::Hash, [soon]), dot(1, 1));
        assert!(a.view(NOW).is_some() && a.view(UnixMs(1_001)).is_none());
    }

    #[test]
    fn list_edits_preserve_order() {
        let mut a = Entry::new();
        let item = |value: &'static str| Cow::Borrowed(value.as_bytes());
        let edits = [
            Edit::PushRight(item("c")),
            Edit::PushLeft(item("a")),
            Edit::Insert { index: 1, value: item("b") },
            Edit::PushRight(item("d")),
            Edit::SetAt { index: 3, value: item("e") },
            Edit::RemoveRange { index: 0, count: 1 },
        ];
        apply(&mut a, &Mutation::edit(ValueKind::List, edits), dot(1, 1));
        let values: Vec<String> =
            visible_elements(&a).into_iter().map(|(_, value, _)| value).collect();
        assert_eq!(values, ["b", "c", "e"]);
        assert!(a.context().cloud().is_empty());
    }
}
