//! The editor: applies a replica's write to an entry without conflicts, and encodes its record as
//! it goes.
//!
//! [`Entry::apply`] handles every entry, but first looks for expired data and concurrent types, and
//! then builds a second entry as the delta. Nearly all writes meet one visible value or none. The
//! editor takes those, and declines the others before it changes anything.
//!
//! Invariant: the entry and the decoded record equal those of [`Entry::apply`].

#[cfg(test)]
pub(crate) mod tests;

use bytes::BytesMut;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::limits::COLLECTION_SIZE_MAX;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_causality::context::CausalContext;

use super::apply::ApplyError;
use super::collection::Collection;
use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::{CellUpdate, PlainItem};
use super::compressed::{PACK_SIZE_MIN, pack};
use super::edit::BULK_REMOVAL_MIN;
use super::element::{NameTooLong, split_list_name};
use super::entry::{Entry, KeyMeta};
use super::mutation::{Amount, Edit, EditBatch, Mutation};
use super::record_writer::{FragmentParts, RecordWriter};
use super::register::{Register, Sibling};
use super::stream::name::with_dot;
use super::view::ValueKind;
use crate::entry::stable_collection;

/// Applies writes. It has only buffers, which are reused.
#[derive(Debug, Default)]
pub struct Editor {
    parts: FragmentParts,
    compressed: Vec<u8>,
}

/// Buffers that a write of more bytes has grown are freed.
const RETAINED_SIZE_MAX: usize = 64 << 10;

/// Bounds the buffer of a long push.
const PUSHED_TOGETHER_MAX: Threshold = Threshold { product: 255, tests: 3 };

/// Up to this size, a collection is far from its limit.
const SIMPLE_SIZE_MAX: Threshold = Threshold {
    product: COLLECTION_SIZE_MAX.product / 16 * 15,
    tests: COLLECTION_SIZE_MAX.tests / 16 * 15,
};

impl Editor {
    /// Whether the editor can apply `mutation` to `entry` at `now`.
    #[inline]
    pub fn accepts(entry: &Entry, mutation: &Mutation<'_>, now: UnixMs) -> bool {
        match (mutation, entry.only_visible_collection(now)) {
            (Mutation::Edit(edits), Some((meta, collection))) => {
                meta.kind == edits.kind
                    && are_simple(edits, collection.size(), collection.has_expired(now), now)
            }
            (Mutation::Edit(edits), None) => !entry.is_live() && are_simple(edits, 0, false, now),
            (Mutation::Expire(_), Some(_)) => true,
            (Mutation::Expire(_), None) => is_one_string(entry, now),
            (Mutation::Increment(_), None) => !entry.is_live() || is_one_string(entry, now),
            _ => false,
        }
    }

    /// Whether it accepts `edits`, and they leave a large collection as it is but for one element
    /// that does not expire.
    #[inline]
    pub fn changes_one_of_many(entry: &Entry, edits: &EditBatch<'_>, now: UnixMs) -> bool {
        let is_one = matches!(
            edits.single(),
            Some(
                Edit::Set { expire_at: None, .. }
                    | Edit::Remove { .. }
                    | Edit::Add { .. }
                    | Edit::PushLeft(_)
                    | Edit::PushRight(_)
                    | Edit::RemoveRange { count: 1, .. }
            )
        );
        is_one
            && stable_collection(entry, edits.kind, now)
                .is_some_and(|all| all.size() + edits.size() <= SIMPLE_SIZE_MAX.get())
    }

    /// Applies a mutation that it [accepts](Self::accepts), as the writes from `dot` on. With a key
    /// and a buffer, appends the record.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn apply(
        &mut self,
        entry: &mut Entry,
        mutation: &Mutation<'_>,
        dot: Dot,
        out: Option<(&[u8], &mut BytesMut)>,
    ) -> Result<(), ApplyError> {
        assert!(dot.hlc > entry.hlc_max(), "a new dot is above every dot seen on the key");
        let mut record = RecordWriter::new(&mut self.parts, dot, out);
        match mutation {
            Mutation::Edit(edits) => edit(entry, edits, &mut record, &mut self.compressed)?,
            Mutation::Increment(amount) => increment(entry, *amount, &mut record),
            &Mutation::Expire(expire_at) => {
                record.referenced().push(entry.meta[0].dot);
                entry.meta[0] = KeyMeta { dot, expire_at, ..entry.meta[0] };
            }
            _ => unreachable!("the editor has accepted the mutation"),
        }
        record.finish(entry);
        if self.parts.size() + self.compressed.len() > RETAINED_SIZE_MAX {
            self.release_buffers();
        }
        Ok(())
    }

    #[cold]
    fn release_buffers(&mut self) {
        *self = Editor::default();
    }
}

/// Whether the entry is one visible string with one metadata version.
fn is_one_string(entry: &Entry, now: UnixMs) -> bool {
    match (&entry.meta[..], entry.string.siblings(), &entry.collections[..]) {
        ([meta], [_], []) => {
            meta.kind == ValueKind::String && meta.expire_at.is_none_or(|at| at > now)
        }
        _ => false,
    }
}

/// Whether edits of a collection of `size` bytes are far from its size limit, leave a visible
/// element or none at all, and are replicated as a fragment.
#[inline(never)] // One copy for several hot callers.
fn are_simple(edits: &EditBatch<'_>, size: usize, has_expired: bool, now: UnixMs) -> bool {
    let is_simple = |edit: &Edit<'_>| match edit {
        Edit::Set { expire_at, .. } => expire_at.is_none_or(|at| at > now),
        Edit::PushLeft(_) | Edit::PushRight(_) | Edit::SetAt { .. } => true,
        Edit::Remove { .. } | Edit::Add { .. } => !has_expired,
        Edit::RemoveRange { count, .. } => {
            !has_expired && (*count < BULK_REMOVAL_MIN || !edits.kind.is_ordered_by_name())
        }
        Edit::Insert { .. } => false,
    };
    size + edits.size() <= SIMPLE_SIZE_MAX.get() && edits.iter().all(is_simple)
}

#[inline(never)] // Common requests skip it.
fn increment(entry: &mut Entry, amount: Amount, record: &mut RecordWriter<'_>) {
    let dot = add_to_winner(&mut entry.string, amount, record);
    if entry.meta.is_empty() {
        entry.meta.push(KeyMeta { dot, kind: ValueKind::String, expire_at: None });
    }
}

/// Adds to a register's winning base, or to a new zero base. Returns the dot of that write.
fn add_to_winner(register: &mut Register, amount: Amount, record: &mut RecordWriter<'_>) -> Dot {
    let dot = record.next_dot();
    match register.winner_mut() {
        Some(winner) => {
            winner.add(dot, amount);
            record.referenced().push(winner.dot);
        }
        None => register.push(Sibling::zero_base(dot, amount)),
    }
    dot
}

#[inline]
fn edit(
    entry: &mut Entry,
    edits: &EditBatch<'_>,
    record: &mut RecordWriter<'_>,
    compressed: &mut Vec<u8>,
) -> Result<(), ApplyError> {
    let kind = edits.kind;
    let changes_one = match (entry.collections.first(), edits.single()) {
        (None, _) => {
            cold_path();
            entry.start_empty_collection(KeyMeta { dot: record.next_dot(), kind, expire_at: None });
            false
        }
        (Some(all), Some(Edit::Remove { .. } | Edit::RemoveRange { count: 1, .. })) => {
            all.len() > 1
        }
        (_, None | Some(Edit::Add { .. } | Edit::RemoveRange { .. })) => false,
        (Some(_), Some(_)) => true,
    };
    let meta = entry.meta[0].dot;
    record.begin_elements(kind, changes_one.then_some(meta));
    let (collection, context) = (&mut entry.collections[0], &mut entry.context);
    let mut run = ElementEditor { collection, context, record, compressed };
    let (mut edit, mut rest) = edits.split_first();
    loop {
        match edit {
            Edit::Set { name, value, expire_at } => run.set(name, value, *expire_at),
            Edit::Remove { name } => run.remove(name),
            Edit::Add { name, amount } => run.add(name, *amount),
            Edit::PushLeft(value) => run.push(true, value, &mut rest)?,
            Edit::PushRight(value) => run.push(false, value, &mut rest)?,
            Edit::SetAt { index, value } => run.set_at(*index, value),
            Edit::RemoveRange { index, count } => run.remove_range(*index, *count),
            Edit::Insert { .. } => unreachable!("the editor has accepted the edits"),
        }
        let Some(next) = rest.split_off_first() else { break };
        edit = next;
    }
    if unlikely!(run.collection.is_empty()) {
        record.referenced().push(meta);
        entry.clear();
    }
    Ok(())
}

/// Whether a list element with this value is a [`PlainItem`].
fn is_stored_raw(value: &[u8]) -> bool {
    (1..PACK_SIZE_MIN).contains(&value.len())
}

/// Edits the elements of one collection.
struct ElementEditor<'e, 'r> {
    collection: &'e mut Collection,
    context: &'e mut CausalContext,
    record: &'e mut RecordWriter<'r>,
    compressed: &'e mut Vec<u8>,
}

impl ElementEditor<'_, '_> {
    fn set(&mut self, name: &[u8], value: &[u8], expire_at: Option<UnixMs>) {
        let dot = self.record.next_dot();
        let in_stream = (self.collection.kind() == ValueKind::Stream).then(|| with_dot(name, dot));
        let name = in_stream.as_deref().unwrap_or(name);
        let new = CellUpdate::Single { dot, value: pack(value, self.compressed), expire_at };
        self.collection.replace(name, &new, self.record.referenced());
        self.record.element(self.context, name, &new, false);
    }

    #[inline(never)] // Common requests skip it.
    fn set_at(&mut self, index: usize, value: &[u8]) {
        if let Some(name) = self.collection.names(index, 1).pop() {
            self.set(&name, value, None);
        }
    }

    #[inline(never)] // Common requests skip it.
    fn remove(&mut self, name: &[u8]) {
        self.collection.replace(name, &CellUpdate::Remove, self.record.referenced());
        self.record.element(self.context, name, &CellUpdate::Remove, false);
    }

    #[inline(never)] // Common requests skip it.
    fn add(&mut self, name: &[u8], amount: Amount) {
        self.collection.update(name, |held| {
            let mut register = held.map(register_of).unwrap_or_default();
            add_to_winner(&mut register, amount, self.record);
            let carried = self.record.carry(register.winner_mut().expect("it was added to"));
            self.record.element(self.context, name, &CellUpdate::Register(carried), false);
            CellUpdate::Register(register)
        });
    }

    /// Also takes those of the `following` edits that it can push together with this one.
    fn push(
        &mut self,
        is_first: bool,
        value: &[u8],
        following: &mut &[Edit<'_>],
    ) -> Result<(), NameTooLong> {
        let dot = self.record.next_dot();
        let name = &self.collection.name_for_push(is_first, dot)?;
        if !following.is_empty()
            && is_stored_raw(value)
            && let Some((step, _)) = split_list_name(name)
        {
            self.push_many(is_first, PlainItem { step, dot, value }, following);
            return Ok(());
        }
        let new = CellUpdate::Single { dot, value: pack(value, self.compressed), expire_at: None };
        self.collection.push(is_first, name, &new);
        self.record.element(self.context, name, &new, !is_first);
        Ok(())
    }

    #[inline(never)] // Keeps its hot caller short.
    fn push_many(&mut self, is_first: bool, first: PlainItem<'_>, following: &mut &[Edit<'_>]) {
        let mut items = Vec::with_capacity(1 + following.len().min(PUSHED_TOGETHER_MAX.get()));
        items.push(first);
        for (edit, nth) in following.iter().take(PUSHED_TOGETHER_MAX.get()).zip(1..) {
            let (step, value) = match edit {
                Edit::PushLeft(value) if is_first => (first.step.checked_sub(nth), value),
                Edit::PushRight(value) if !is_first => (first.step.checked_add(nth), value),
                _ => break,
            };
            let Some(step) = step.filter(|_| is_stored_raw(value)) else { break };
            items.push(PlainItem { step, dot: self.record.next_dot(), value });
        }
        *following = &following[items.len() - 1..];
        self.collection.push_plain(is_first, &items);
        if is_first {
            items.reverse();
        }
        self.record.pushed(&items, !is_first);
    }

    #[inline(never)] // Common requests skip it.
    fn remove_range(&mut self, index: usize, count: usize) {
        let last = self.collection.len().checked_sub(1);
        let is_at_end = last.is_some_and(|last| index == 0 || index == last);
        if count == 1 && is_at_end && self.collection.kind() == ValueKind::List {
            let name = self.collection.pop(index == 0, self.record.referenced());
            return self.record.element(self.context, &name, &CellUpdate::Remove, false);
        }
        self.collection.remove_ranked(index..index.saturating_add(count), |name, cell| {
            for_each_cell_dot(cell, |dot| self.record.referenced().push(dot));
            self.record.element(self.context, name, &CellUpdate::Remove, false);
        });
    }
}
