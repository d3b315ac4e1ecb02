//! Mutations: what a command does to a key. The mutation, never the command, is logged and
//! replicated.

use std::borrow::Cow;

use kvorum_base::hash::HashSeed;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_causality::context::CausalContext;
use kvorum_json::splice::Splice;

use super::collection::Collection;
use super::collection_view::CollectionView;
use super::element::Element;
use super::string_patch::{PATCHED_SIZE_MIN, StringEdit};
use super::view::{KeyView, ValueKind, ViewValue, WrongType};

/// What a write does to the key's TTL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expire {
    /// Remove the TTL.
    Clear,
    /// Keep the current TTL.
    Keep,
    /// Expire at this time.
    At(UnixMs),
}

/// An increment. Floats are kept as an unevaluated sum of two doubles (about 31 decimal digits),
/// so that repeated `INCRBYFLOAT 0.1` prints as Redis's long doubles do.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Amount {
    /// INCR, DECR, INCRBY, DECRBY.
    Int(i128),
    /// INCRBYFLOAT: high and low part.
    Float(f64, f64),
}

/// A mutation of one key.
#[derive(Clone, PartialEq, Debug)]
pub enum Mutation<'a> {
    /// Replaces the key's value with this string (SET and related commands).
    /// Removes everything that the coordinator has seen of the key.
    Put {
        /// The whole new string.
        value: Cow<'a, [u8]>,
        /// Its TTL.
        expire: Expire,
    },
    /// Changes some bytes of the visible string, and keeps its TTL. Otherwise the same as a `Put`.
    Patch(Box<StringEdit<'a>>),
    /// Changes some bytes of the visible document. Otherwise the same as an `Edit` that sets it.
    Splice(Box<[Splice]>),
    /// Deletes the key (DEL and related commands). Writes that the coordinator has not seen
    /// survive.
    Delete,
    /// Increments the string. The increment is bound to the current base, or to a new zero base if
    /// the key is absent.
    Increment(Amount),
    /// Changes only the TTL (EXPIRE and related commands, PERSIST, GETEX).
    Expire(Option<UnixMs>),
    /// A write with the client's causal context (KV.SET, KV.DEL). Boxed because it is rare and the
    /// enum must stay small.
    WithContext(Box<ContextWrite<'a>>),
    /// Edits elements of a collection, creating it if needed. The command has checked that the key
    /// is absent or of this type.
    Edit(Box<EditBatch<'a>>),
    /// Replaces the key's value with this collection (RESTORE, …STORE).
    Create(Box<NewCollection<'a>>),
    /// Replaces the key's value with the visible elements of another key's large collection (COPY,
    /// RENAME).
    Copy(Box<PrebuiltCollection>),
}

/// A sequence of edits to one collection. Each sees the effect of the earlier ones.
#[derive(Clone, PartialEq, Debug)]
pub struct EditBatch<'a> {
    /// The collection's type.
    pub kind: ValueKind,
    first: Edit<'a>,
    rest: Vec<Edit<'a>>,
    size: usize,
}

impl<'a> EditBatch<'a> {
    /// The edits in order; at least one.
    pub fn iter(&self) -> impl Iterator<Item = &Edit<'a>> {
        let (mut first, mut rest) = (Some(&self.first), self.rest.iter());
        std::iter::from_fn(move || first.take().or_else(|| rest.next()))
    }

    #[inline(never)] // One copy for several hot callers.
    fn extend(&mut self, edits: impl Iterator<Item = Edit<'a>>) {
        self.rest.extend(edits.inspect(|edit| self.size += edit.size()));
    }

    /// The first edit, and the others.
    pub(super) fn split_first(&self) -> (&Edit<'a>, &[Edit<'a>]) {
        (&self.first, &self.rest)
    }

    /// Approximate number of bytes the edits may add; 0 if they only remove.
    pub const fn size(&self) -> usize {
        self.size
    }

    /// The edit, if there is exactly one.
    pub fn single(&self) -> Option<&Edit<'a>> {
        self.rest.is_empty().then_some(&self.first)
    }
}

/// Approximate bytes per element in addition to its name and value.
const ELEMENT_OVERHEAD: usize = 24;

/// An edit of a collection.
#[derive(Clone, PartialEq, Debug)]
pub enum Edit<'a> {
    /// Sets a field or member to a value, an empty value, or a score (see [`Edit::score`]).
    Set {
        /// Field or member. The name of a stream's element gets its dot appended if it needs one.
        name: Cow<'a, [u8]>,
        /// The new value.
        value: Cow<'a, [u8]>,
        /// When the field expires; hashes only.
        expire_at: Option<UnixMs>,
    },
    /// Removes a field or member.
    Remove {
        /// Field or member.
        name: Cow<'a, [u8]>,
    },
    /// Increments a field or score; an absent one starts from zero.
    Add {
        /// Field or member.
        name: Cow<'a, [u8]>,
        /// The increment; finite.
        amount: Amount,
    },
    /// Prepends an element to a list.
    PushLeft(Cow<'a, [u8]>),
    /// Appends an element to a list.
    PushRight(Cow<'a, [u8]>),
    /// Inserts a list element before the one currently at `index`.
    Insert {
        /// Zero-based; an index past the end appends.
        index: usize,
        /// The new value.
        value: Cow<'a, [u8]>,
    },
    /// Replaces the value of a list element.
    SetAt {
        /// Zero-based.
        index: usize,
        /// The new value.
        value: Cow<'a, [u8]>,
    },
    /// Removes a range of a list, a stream or a sorted set.
    RemoveRange {
        /// Zero-based index of the first one.
        index: usize,
        /// Number of elements.
        count: usize,
    },
}

impl<'a> Edit<'a> {
    /// Adds a member to a set.
    pub fn member(name: impl Into<Cow<'a, [u8]>>) -> Edit<'a> {
        Edit::field(name, &b""[..])
    }

    /// Sets a field of a hash.
    pub fn field(name: impl Into<Cow<'a, [u8]>>, value: impl Into<Cow<'a, [u8]>>) -> Edit<'a> {
        Edit::Set { name: name.into(), value: value.into(), expire_at: None }
    }

    /// Sets the score of a sorted set member. The score must not be NaN.
    pub fn score(name: impl Into<Cow<'a, [u8]>>, score: f64) -> Edit<'a> {
        Edit::field(name, score.to_le_bytes().to_vec())
    }

    /// Removes a field or member.
    pub fn remove(name: impl Into<Cow<'a, [u8]>>) -> Edit<'a> {
        Edit::Remove { name: name.into() }
    }

    fn size(&self) -> usize {
        match self {
            Edit::Set { name, value, .. } => name.len() + value.len() + ELEMENT_OVERHEAD,
            Edit::Add { name, .. } => name.len() + ELEMENT_OVERHEAD,
            Edit::PushLeft(value)
            | Edit::PushRight(value)
            | Edit::Insert { value, .. }
            | Edit::SetAt { value, .. } => value.len() + ELEMENT_OVERHEAD,
            Edit::Remove { .. } | Edit::RemoveRange { .. } => 0,
        }
    }
}

/// The full contents of a collection to create.
#[derive(Clone, PartialEq, Debug)]
pub struct NewCollection<'a> {
    /// Its type.
    pub kind: ValueKind,
    /// When it expires.
    pub expire_at: Option<UnixMs>,
    /// At least one; in order for a list or stream. Otherwise the last of equal names wins.
    pub elements: Vec<Element<'a>>,
}

impl NewCollection<'_> {
    /// Approximate size in bytes.
    pub fn size(&self) -> usize {
        let size = |one: &Element<'_>| one.name.len() + one.value.len() + ELEMENT_OVERHEAD;
        self.elements.iter().map(size).sum()
    }
}

/// A large collection that is already in its in-memory layout and need not be rebuilt.
#[derive(Clone, PartialEq, Debug)]
pub struct PrebuiltCollection {
    /// When it expires.
    pub expire_at: Option<UnixMs>,
    pub(super) collection: Collection,
    /// Number of dots that its elements use.
    pub dot_count: usize,
}

impl PrebuiltCollection {
    /// Builds the in-memory layout of `new_collection`.
    pub fn build(new_collection: &NewCollection<'_>, seed: HashSeed) -> PrebuiltCollection {
        let collection = Collection::bulk_build(
            new_collection.kind,
            seed,
            &new_collection.elements,
            Dot::default(),
        );
        PrebuiltCollection {
            expire_at: new_collection.expire_at,
            collection,
            dot_count: new_collection.elements.len(),
        }
    }

    /// The elements visible at `now`.
    #[cfg(any(test, feature = "simulation"))]
    pub fn view(&self, now: UnixMs) -> CollectionView<'_> {
        CollectionView::borrowed(&self.collection, now)
    }
}

impl<'a> Mutation<'a> {
    /// Applies `edit` to the string in `view`, or to an empty one.
    pub fn edit_string(
        view: Option<&KeyView<'_>>,
        edit: StringEdit<'a>,
    ) -> Result<Mutation<'a>, WrongType> {
        let (value, expire) = match view {
            Some(KeyView { value: ViewValue::Stored(old), .. })
                if old.len() >= PATCHED_SIZE_MIN.get() =>
            {
                return Ok(Mutation::Patch(Box::new(edit)));
            }
            Some(view) => (edit.applied_to(&view.string()?), Expire::Keep),
            None => (edit.applied_to(&[]), Expire::Clear),
        };
        Ok(Mutation::Put { value: value.into(), expire })
    }

    /// Replaces the key's value with the elements of a collection other than a stream.
    pub fn copy(expire_at: Option<UnixMs>, fields: &CollectionView<'_>) -> Mutation<'a> {
        match fields.copy_without_dots() {
            Some(collection) => {
                let dot_count = collection.len();
                Mutation::Copy(Box::new(PrebuiltCollection { expire_at, collection, dot_count }))
            }
            None => {
                let elements = fields.iter().map(Element::into_owned).collect();
                match Mutation::create(fields.kind(), expire_at, elements) {
                    // See `writes_new_document`: half of a RENAME must not be refused.
                    Mutation::Create(new) if new.kind == ValueKind::Json => {
                        Mutation::Copy(Box::new(PrebuiltCollection::build(&new, HashSeed(0))))
                    }
                    other => other,
                }
            }
        }
    }

    /// Approximate size in bytes of a collection that replaces the key's value; 0 for other
    /// mutations.
    pub fn size(&self) -> usize {
        match self {
            Mutation::Create(new_collection) => new_collection.size(),
            Mutation::Copy(copied) => copied.collection.size(),
            _ => 0,
        }
    }

    /// Approximate number of bytes that it stores, before compression.
    #[inline]
    pub fn written_size(&self) -> usize {
        match self {
            Mutation::Put { value, .. } => value.len(),
            Mutation::Edit(edits) => edits.size(),
            Mutation::Patch(edit) => edit.pieces.iter().map(|(_, bytes)| bytes.len()).sum(),
            Mutation::Splice(splices) => splices.iter().map(|splice| splice.added.len()).sum(),
            Mutation::WithContext(write) => write.put.as_ref().map_or(0, |(value, _)| value.len()),
            _ => self.size(),
        }
    }

    /// Whether it writes a stream.
    pub fn writes_stream(&self) -> bool {
        match self {
            Mutation::Edit(edits) => edits.kind == ValueKind::Stream,
            Mutation::Create(new_collection) => new_collection.kind == ValueKind::Stream,
            _ => false,
        }
    }

    /// Whether it writes a document that is not the copy of another.
    pub fn writes_new_document(&self) -> bool {
        match self {
            Mutation::Edit(edits) => edits.kind == ValueKind::Json,
            Mutation::Create(new_collection) => new_collection.kind == ValueKind::Json,
            Mutation::Splice(_) => true,
            Mutation::WithContext(write) => write.is_document,
            _ => false,
        }
    }

    /// Edits of one collection.
    ///
    /// # Panics
    /// If there are none: a command that changes nothing must not produce a mutation.
    pub fn edit(kind: ValueKind, list: impl IntoIterator<Item = Edit<'a>>) -> Mutation<'a> {
        let mut list = list.into_iter();
        let mut mutation = Mutation::edit_one(kind, list.next().expect("at least one edit"));
        if let (Mutation::Edit(batch), None | Some(1..)) = (&mut mutation, list.size_hint().1) {
            batch.extend(list);
        }
        mutation
    }

    /// Adds an edit to the edits in `mutation`, or makes it the first.
    #[inline]
    pub fn add_edit(mutation: &mut Option<Mutation<'a>>, kind: ValueKind, edit: Edit<'a>) {
        match mutation {
            Some(Mutation::Edit(batch)) => batch.extend(std::iter::once(edit)),
            _ => *mutation = Some(Mutation::edit_one(kind, edit)),
        }
    }

    /// One edit of a collection.
    pub fn edit_one(kind: ValueKind, edit: Edit<'a>) -> Mutation<'a> {
        Mutation::Edit(Box::new(EditBatch {
            kind,
            size: edit.size(),
            first: edit,
            rest: Vec::new(),
        }))
    }

    /// Replaces the key's value with a collection; a delete if there are no elements.
    pub fn create(
        kind: ValueKind,
        expire_at: Option<UnixMs>,
        elements: Vec<Element<'a>>,
    ) -> Mutation<'a> {
        if elements.is_empty() {
            return Mutation::Delete;
        }
        Mutation::Create(Box::new(NewCollection { kind, expire_at, elements }))
    }
}

/// A write by a client that has seen exactly `context` of the key (Dynamo §4.4). Values covered by
/// the context are removed; the others become siblings of the new value.
#[derive(Clone, PartialEq, Debug)]
pub struct ContextWrite<'a> {
    /// The client's causal context. It is merged into the entry, so it must be authentic: a history
    /// that some replica once had. See [`Seal`](super::context_token::TokenSigner).
    pub context: CausalContext,
    /// The new string and its TTL; `None` only removes.
    pub put: Option<(Cow<'a, [u8]>, Expire)>,
    /// Whether that string is the text of a document.
    pub is_document: bool,
}
