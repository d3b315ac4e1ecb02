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

use crate::base::limits::COLLECTION_SIZE_MAX;
use crate::base::time::{Dot, UnixMs};
use crate::causality::context::CausalContext;

use super::apply::ApplyError;
use super::collection::Collection;
use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::CellUpdate;
use super::compressed::pack;
use super::edit::BULK_REMOVAL_MIN;
use super::element::{NameTooLong, list_name, split_list_name};
use super::entry::{Entry, KeyMeta, SMALL_LEN_MAX};
use super::mutation::{Amount, Edit, EditBatch, Mutation};
use super::record_writer::{FragmentParts, RecordWriter};
use super::register::{Register, Sibling};
use super::stream::name::with_dot;
use super::view::ValueKind;

/// Applies writes. It has only buffers, which are reused.
#[derive(Debug, Default)]
pub struct Editor {
    parts: FragmentParts,
    compressed: Vec<u8>,
}

/// Buffers that a write of more bytes has grown are freed.
const RETAINED_SIZE_MAX: usize = 64 << 10;

/// Up to this size, a collection is far from its limit.
const SIMPLE_SIZE_MAX: usize = COLLECTION_SIZE_MAX / 16 * 15;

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
            && entry.only_collection().is_some_and(|(meta, all)| {
                meta.kind == edits.kind
                    && meta.expire_at.is_none_or(|at| at > now)
                    && all.first_expiry().is_none()
                    && all.len() > SMALL_LEN_MAX + 1
                    && all.size() + edits.size() <= SIMPLE_SIZE_MAX
                    && all.has_cached_digest()
            })
    }

    /// Applies a mutation that it [accepts](Self::accepts), as the writes from `dot` on. With a key
    /// and a buffer, appends the record.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    #[inline(never)]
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
#[inline(never)]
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
#[inline(never)]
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
    size + edits.size() <= SIMPLE_SIZE_MAX && edits.iter().all(is_simple)
}

#[inline(never)]
fn increment(entry: &mut Entry, amount: Amount, record: &mut RecordWriter<'_>) {
    let dot = add_to_winner(&mut entry.string, amount, record);
    if entry.meta.is_empty() {
        entry.meta.push(KeyMeta { dot, kind: ValueKind::String, expire_at: None });
    }
}

/// Adds to a register's winning base, or to a new zero base. Returns the dot of that write.
#[inline(never)]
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
    let mut run = ElementEditor { collection, context, record, compressed, last_push: None };
    for edit in edits.iter() {
        let last_push = run.last_push.take();
        match edit {
            Edit::Set { name, value, expire_at } => run.set(name, value, *expire_at),
            Edit::Remove { name } => run.remove(name),
            Edit::Add { name, amount } => run.add(name, *amount),
            Edit::PushLeft(value) => run.push(true, value, last_push)?,
            Edit::PushRight(value) => run.push(false, value, last_push)?,
            Edit::SetAt { index, value } => run.set_at(*index, value),
            Edit::RemoveRange { index, count } => run.remove_range(*index, *count),
            Edit::Insert { .. } => unreachable!("the editor has accepted the edits"),
        }
    }
    if run.collection.is_empty() {
        record.referenced().push(meta);
        entry.clear();
    }
    Ok(())
}

/// Whether a push was at the front of its list, and its position in steps.
type PushPosition = (bool, u64);

/// Edits the elements of one collection. No method is inlined: a command uses few of them, and the
/// instruction cache is what a mix of commands lacks most.
struct ElementEditor<'e, 'r> {
    collection: &'e mut Collection,
    context: &'e mut CausalContext,
    record: &'e mut RecordWriter<'r>,
    compressed: &'e mut Vec<u8>,
    /// Set if the last edit was a push.
    last_push: Option<PushPosition>,
}

impl ElementEditor<'_, '_> {
    #[inline(never)]
    fn set(&mut self, name: &[u8], value: &[u8], expire_at: Option<UnixMs>) {
        let dot = self.record.next_dot();
        let in_stream = (self.collection.kind() == ValueKind::Stream).then(|| with_dot(name, dot));
        let name = in_stream.as_deref().unwrap_or(name);
        let new = CellUpdate::Single { dot, value: pack(value, self.compressed), expire_at };
        self.collection.replace(name, &new, self.record.referenced());
        self.record.element(self.context, name, &new, false);
    }

    #[inline(never)]
    fn set_at(&mut self, index: usize, value: &[u8]) {
        if let Some(name) = self.collection.names(index, 1).pop() {
            self.set(&name, value, None);
        }
    }

    #[inline(never)]
    fn remove(&mut self, name: &[u8]) {
        self.collection.replace(name, &CellUpdate::Remove, self.record.referenced());
        self.record.element(self.context, name, &CellUpdate::Remove, false);
    }

    #[inline(never)]
    fn add(&mut self, name: &[u8], amount: Amount) {
        self.collection.update(name, |held| {
            let mut register = held.map(register_of).unwrap_or_default();
            add_to_winner(&mut register, amount, self.record);
            let carried = self.record.carry(register.winner_mut().expect("it was added to"));
            self.record.element(self.context, name, &CellUpdate::Register(carried), false);
            CellUpdate::Register(register)
        });
    }

    #[inline(never)]
    fn push(
        &mut self,
        is_first: bool,
        value: &[u8],
        last_push: Option<PushPosition>,
    ) -> Result<(), NameTooLong> {
        let dot = self.record.next_dot();
        let next_step = last_push
            .filter(|(was_first, _)| *was_first == is_first)
            .and_then(|(_, step)| step.checked_add_signed(if is_first { -1 } else { 1 }));
        let name: &[u8] = match next_step {
            Some(step) => &list_name(step, dot),
            None => &self.collection.name_for_push(is_first, dot)?,
        };
        self.last_push = split_list_name(name).map(|(step, _)| (is_first, step));
        let new = CellUpdate::Single { dot, value: pack(value, self.compressed), expire_at: None };
        self.collection.push(is_first, name, &new);
        self.record.element(self.context, name, &new, next_step.is_some() && !is_first);
        Ok(())
    }

    #[inline(never)]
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
