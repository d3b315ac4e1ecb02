//! Applies a mutation to an entry and produces the delta to replicate.
//!
//! ```text
//! Put           removes everything, sets value and metadata under one dot  ─> FullState
//! Patch         a Put of the edited string; see also `string_patch`        ─> FullState
//! Delete        removes everything                                         ─> FullState
//! WithContext   removes what the client has seen; may set a new value      ─> FullState
//! Increment     adds to the winning base, or to a new zero base if none    ─> Fragment
//! Expire        replaces the metadata                                      ─> Fragment
//! Splice        an Edit of the spliced document; see also `document_patch` ─> Fragment
//! Edit, Create  change and create collections: see `edit`
//! all of them   first remove the expired part of a live key: see `ended`
//! ```
//!
//! Put and Delete are observed-remove: values that the writer has not seen survive as siblings.
//!
//! Invariants: a new dot is greater than every dot the entry knows, and the author's write count
//! `n` rises by one. A fragment carries all live data of every dot it references (see
//! [`Fragment`]).

use std::borrow::Cow;

use kvorum_base::id::Actor;
use kvorum_base::limits::{
    COLLECTION_SIZE_MAX, SIBLINGS_MAX, VALUE_SIZE_MAX, WHOLE_COLLECTION_SIZE_MAX,
};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CausalContext;

use super::collection::cell::register_of;
use super::collection::leaf::CellUpdate;
use super::document::{add_document, documents_of};
use super::entry::{Entry, KeyMeta};
use super::expiry::ExpiredData;
use super::fragment::{Fragment, RemovedElements};
use super::mutation::{Amount, ContextWrite, Expire, Mutation, PrebuiltCollection};
use super::register::{CounterBase, PackedBuf, Register, Sibling};
use super::view::ValueKind;

/// The result of a mutation, in the form in which it is replicated.
#[derive(Clone, PartialEq, Debug)]
#[expect(clippy::large_enum_variant, reason = "encoded at once, never kept: a box would cost more")]
pub enum Delta {
    /// The entry's full current state.
    FullState,
    /// Only the changed part.
    Fragment(Fragment),
}

/// A fallback replica rejects non-overwriting writes once a key's context has this many single
/// dots. They stay with the key, and every write copies them.
const SINGLE_DOTS_MAX: usize = 256;

/// Why a mutation was rejected. The entry is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyError {
    /// The write would add a sibling beyond the limit.
    TooManySiblings,
    /// A fallback replica that has dropped delivered hints has since updated the key too often.
    TooManySingleDots,
    /// The siblings together would exceed the size limit of one value.
    SiblingsTooLarge,
    /// The collection would exceed its size limit.
    CollectionTooLarge,
    /// The collection would have to be handled as one record, and does not fit in one.
    RecordTooLarge,
    /// Too many insertions at one list position: no element name is left between the neighbours.
    TooManyInsertions,
    /// A member may run a release that cannot read documents.
    DocumentsUnsupported,
    /// The disk has no space for the write's record.
    NoSpace,
}

impl std::fmt::Display for ApplyError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ApplyError::TooManySiblings => {
                write!(
                    f,
                    "TOOMANYSIBLINGS the key has {SIBLINGS_MAX} concurrent values or more that the \
                     write has not seen, nothing was done"
                )
            }
            ApplyError::TooManySingleDots => f.write_str(
                "CLUSTERDOWN the key's replicas are unreachable and its fallback replica has \
                 accepted too many updates, nothing was done",
            ),
            ApplyError::TooManyInsertions => f.write_str(
                "ERR too many elements were inserted at one position of the list, nothing was \
                 done",
            ),
            ApplyError::DocumentsUnsupported => f.write_str(
                "ERR JSON documents need every member to have been seen with version 0.3.0 or \
                 later, nothing was done",
            ),
            ApplyError::NoSpace => {
                f.write_str("MISCONF Errors writing to the AOF file: No space left on device")
            }
            ApplyError::CollectionTooLarge => write!(
                f,
                "ERR the collection would be larger than {} MB, nothing was done",
                COLLECTION_SIZE_MAX.get() >> 20
            ),
            ApplyError::RecordTooLarge => write!(
                f,
                "ERR the collection would be larger than {} MB, nothing was done",
                WHOLE_COLLECTION_SIZE_MAX >> 20
            ),
            ApplyError::SiblingsTooLarge => f.write_str(
                "TOOMANYSIBLINGS the key's concurrent values would together be larger than a value \
                 may be, nothing was done",
            ),
        }
    }
}

impl std::error::Error for ApplyError {}

/// The role of the node that performs a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AuthorRole {
    /// A replica of the key. It knows all of its own actor's writes to the key.
    Replica,
    /// A fallback replica (sloppy quorum). It may have handed off and dropped its own writes up to
    /// this timestamp.
    Fallback(Option<Hlc>),
}

impl AuthorRole {
    /// Whether the writer knows all of its own actor's writes to the key.
    pub(super) fn knows_own_writes(self) -> bool {
        !matches!(self, AuthorRole::Fallback(Some(_)))
    }

    /// Whether the author of `dot` knows the sum of all its earlier increments on `base`.
    pub(super) fn knows_sum(self, base: Dot, dot: Dot) -> bool {
        match self {
            AuthorRole::Replica | AuthorRole::Fallback(None) => true,
            AuthorRole::Fallback(Some(forgotten_up_to)) => {
                base.actor == dot.actor && base.hlc > forgotten_up_to
            }
        }
    }

    /// The expiry of a key that the writer creates implicitly, without a TTL.
    pub(super) fn new_key_expiry(self) -> Option<UnixMs> {
        match self {
            AuthorRole::Replica => None,
            AuthorRole::Fallback(_) => KeyMeta::TTL_UNSPECIFIED,
        }
    }
}

impl Entry {
    /// Applies a mutation on a coordinating replica as the write `dot`. Returns the delta to
    /// replicate.
    ///
    /// # Panics
    /// If `dot` is not greater than every known write. The coordinator must first advance its clock
    /// past [`Entry::hlc_max`].
    pub fn apply(
        &mut self,
        mutation: &Mutation<'_>,
        dot: Dot,
        now: UnixMs,
    ) -> Result<Delta, ApplyError> {
        self.write(mutation, dot, now, AuthorRole::Replica)
    }

    /// Like `Entry::apply` for a prebuilt large collection, which is moved instead of copied.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn apply_prebuilt(
        &mut self,
        prebuilt: PrebuiltCollection,
        dot: Dot,
    ) -> Result<Delta, ApplyError> {
        if prebuilt.collection.size() > WHOLE_COLLECTION_SIZE_MAX {
            return Err(ApplyError::RecordTooLarge);
        }
        Ok(self.install_prebuilt(prebuilt, dot, AuthorRole::Replica))
    }

    /// Applies a mutation on a fallback replica, which may have handed off and dropped its own
    /// writes up to `forgotten_up_to`.
    ///
    /// A key that is absent here may exist on its replicas, so a key created here leaves the TTL
    /// unspecified.
    ///
    /// Increments build only on bases created since then. A sum that lacks a dropped part would
    /// replace the complete sum, and a version vector that covers dropped dots would claim that
    /// they were removed. The dot therefore stays a single dot, also in the delta. A Put needs none
    /// of this: it removes all of its author's earlier writes, dropped or not.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn apply_as_fallback(
        &mut self,
        mutation: &Mutation<'_>,
        dot: Dot,
        now: UnixMs,
        forgotten_up_to: Option<Hlc>,
    ) -> Result<Delta, ApplyError> {
        let overwrites = matches!(mutation, Mutation::Put { .. } | Mutation::Patch(_));
        if !overwrites && forgotten_up_to.is_some() && self.context.cloud().len() >= SINGLE_DOTS_MAX
        {
            return Err(ApplyError::TooManySingleDots);
        }
        let author =
            if overwrites { AuthorRole::Replica } else { AuthorRole::Fallback(forgotten_up_to) };
        self.write(mutation, dot, now, author)
    }

    fn write(
        &mut self,
        mutation: &Mutation<'_>,
        dot: Dot,
        now: UnixMs,
        author: AuthorRole,
    ) -> Result<Delta, ApplyError> {
        if !self.needs_expired_removal(now, matches!(mutation, Mutation::WithContext(_))) {
            return self.write_after_expiry(mutation, dot, now, author, ExpiredData::default());
        }
        let before = self.clone();
        let expired = self.take_expired(now);
        let written = self.write_after_expiry(mutation, dot, now, author, expired);
        if written.is_err() {
            *self = before;
        }
        written
    }

    /// Applies a mutation after `expired` has been removed from the entry. The delta must report
    /// that removal.
    pub(super) fn write_after_expiry(
        &mut self,
        mutation: &Mutation<'_>,
        dot: Dot,
        now: UnixMs,
        author: AuthorRole,
        expired: ExpiredData,
    ) -> Result<Delta, ApplyError> {
        Ok(match mutation {
            Mutation::Put { value, expire } => {
                let expire_at = self.expire_after(*expire, now);
                self.record_own_write(dot, author);
                self.clear();
                self.set_string(value, expire_at, dot);
                Delta::FullState
            }
            Mutation::Patch(edit) => {
                let view = self.view(now).filter(|view| view.kind == ValueKind::String);
                let value = edit
                    .applied_to(&view.as_ref().map_or(Cow::default(), |view| view.value.string()));
                let put = Mutation::Put { value: value.into(), expire: Expire::Keep };
                return self.write_after_expiry(&put, dot, now, author, expired);
            }
            Mutation::Splice(splices) => {
                let whole = Mutation::set_spliced(self.view(now), splices);
                return self.write_after_expiry(&whole, dot, now, author, expired);
            }
            Mutation::Delete => {
                self.record_own_write(dot, author);
                self.clear();
                Delta::FullState
            }
            Mutation::Increment(amount) => self.increment(*amount, dot, now, author, expired),
            Mutation::Expire(at) => match self.visible(now) {
                Some((kind, _)) => {
                    self.expire(KeyMeta { dot, kind, expire_at: *at }, author, expired)
                }
                // The key is not visible: delete any leftovers.
                None => return self.write(&Mutation::Delete, dot, now, author),
            },
            Mutation::WithContext(seen) => return self.write_with_context(seen, dot, now, author),
            Mutation::Edit(edits) => return self.edit(edits, dot, now, author, expired),
            Mutation::Create(prebuilt) if prebuilt.size() > WHOLE_COLLECTION_SIZE_MAX => {
                return Err(ApplyError::RecordTooLarge);
            }
            Mutation::Create(prebuilt) => self.create_collection(prebuilt, dot, author),
            Mutation::Copy(copied) if copied.collection.size() > WHOLE_COLLECTION_SIZE_MAX => {
                return Err(ApplyError::RecordTooLarge);
            }
            Mutation::Copy(copied) => {
                self.install_prebuilt(PrebuiltCollection::clone(copied), dot, author)
            }
        })
    }

    /// Applies a write that carries the client's causal context: removes the values the client has
    /// seen.
    ///
    /// The context is merged into the entry's, because this replica may not have received every
    /// write in it, and a late write must not reappear next to the value that replaced it. That is
    /// accurate, since everything in the context was removed earlier or is removed now. The
    /// exception is a counter that survives because of an unseen increment; then the context is not
    /// merged.
    fn write_with_context(
        &mut self,
        seen: &ContextWrite<'_>,
        dot: Dot,
        now: UnixMs,
        author: AuthorRole,
    ) -> Result<Delta, ApplyError> {
        let ContextWrite { context, put, is_document } = seen;
        if !self.collections.is_empty() && self.size() > WHOLE_COLLECTION_SIZE_MAX {
            return Err(ApplyError::RecordTooLarge);
        }
        // A restore brings back what merges have produced, and those have no limit.
        if let Some((value, _)) = put.as_ref().filter(|_| dot.actor != Actor::RESTORE) {
            let siblings = if *is_document { &documents_of(self) } else { &self.string };
            Entry::check_sibling_limits(siblings, context, value.len())?;
        }
        let expire_at = put.as_ref().and_then(|(_, expire)| self.expire_after(*expire, now));
        let mut any_kept = false;
        let mut unseen = |register: &mut Register| {
            register.retain(|sibling| !sibling.is_seen_by(context));
            let kept = register.siblings().iter().any(|value| context.contains(value.dot));
            any_kept = any_kept || kept;
        };
        unseen(&mut self.string);
        for body in &mut self.collections {
            body.update_all(|_, cell| {
                let before = register_of(cell);
                let mut after = before.clone();
                unseen(&mut after);
                if after == before { CellUpdate::Keep } else { CellUpdate::Register(after) }
            });
        }
        self.drop_empty();
        if !any_kept {
            self.context.merge(context);
        }
        self.meta.retain(|meta| !context.contains(meta.dot));
        self.record_own_write(dot, author);
        match put {
            Some((text, _)) if *is_document => add_document(self, text, expire_at, dot, author),
            Some((value, _)) => self.set_string(value, expire_at, dot),
            // Metadata without a value is meaningless.
            None if self.has_no_value() => self.meta.clear(),
            None => {}
        }
        Ok(Delta::FullState)
    }

    /// Checks that a value of `len` bytes may be added next to the siblings that `seen` does not
    /// cover.
    fn check_sibling_limits(
        register: &Register,
        seen: &CausalContext,
        len: usize,
    ) -> Result<(), ApplyError> {
        let kept = || register.siblings().iter().filter(|sibling| !sibling.is_seen_by(seen));
        if kept().count() >= SIBLINGS_MAX {
            return Err(ApplyError::TooManySiblings);
        }
        let size: usize = kept().map(Sibling::stored_len).sum();
        if size > 0 && size + len > VALUE_SIZE_MAX {
            return Err(ApplyError::SiblingsTooLarge);
        }
        Ok(())
    }

    /// The expiry of a string that is set at `now`.
    fn expire_after(&self, expire: Expire, now: UnixMs) -> Option<UnixMs> {
        match expire {
            Expire::Clear => None,
            Expire::Keep => self.visible(now).and_then(|(_, expire_at)| expire_at),
            Expire::At(at) => Some(at),
        }
    }

    fn set_string(&mut self, value: &[u8], expire_at: Option<UnixMs>, dot: Dot) {
        self.set_meta(KeyMeta { dot, kind: ValueKind::String, expire_at });
        self.string.push(Sibling::new(dot, CounterBase::Value(PackedBuf::pack(value))));
    }

    /// Adds to the winning base, or to a new zero base if no string is visible.
    fn increment(
        &mut self,
        amount: Amount,
        dot: Dot,
        now: UnixMs,
        author: AuthorRole,
        expired: ExpiredData,
    ) -> Delta {
        let prev = self.record_own_write(dot, author);
        let visible = self.visible(now).is_some_and(|(kind, _)| kind == ValueKind::String);
        let sends_full_state = !visible && self.is_replaced_by_full_state(author);
        let winner = self.string.winner_mut().filter(|_| visible);
        let ExpiredData { dots: mut referenced, names: mut removed } = expired;
        if let Some(winner) = winner {
            if author.knows_sum(winner.dot, dot) {
                winner.add(dot, amount);
                referenced.push(winner.dot);
            } else {
                self.string.push(Sibling::zero_base(dot, amount));
            }
        } else {
            if !sends_full_state {
                referenced.extend(self.live_dots());
                removed.extend(self.element_names());
            }
            self.clear();
            self.set_meta(KeyMeta {
                dot,
                kind: ValueKind::String,
                expire_at: author.new_key_expiry(),
            });
            self.string.push(Sibling::zero_base(dot, amount));
        }
        if sends_full_state {
            return Delta::FullState;
        }
        Delta::Fragment(self.build_fragment(dot, prev, referenced, removed))
    }

    /// Whether a write that removes everything sends its full state, because a fragment would name
    /// very many elements. A fallback replica cannot: it may have dropped part of the state.
    pub(super) fn is_replaced_by_full_state(&self, author: AuthorRole) -> bool {
        author.knows_own_writes() && self.needs_parts()
    }

    /// Replaces all metadata versions.
    fn expire(&mut self, meta: KeyMeta, author: AuthorRole, expired: ExpiredData) -> Delta {
        let prev = self.record_own_write(meta.dot, author);
        let ExpiredData { dots: mut referenced, names } = expired;
        referenced.extend(self.meta.iter().map(|meta| meta.dot));
        self.meta.clear();
        self.set_meta(meta);
        Delta::Fragment(self.build_fragment(meta.dot, prev, referenced, names))
    }

    /// Adds this node's new write to the context. Returns the author's previous write, if it is
    /// known for certain.
    pub(super) fn record_own_write(&mut self, dot: Dot, author: AuthorRole) -> Option<Hlc> {
        assert!(dot.hlc > self.context.hlc_max(), "a new dot is above every dot seen on the key");
        let prev = author.knows_own_writes().then(|| self.context.known_up_to(dot.actor));
        self.context.advance(dot, self.context.n(dot.actor).saturating_add(1), prev);
        prev
    }

    /// Removes all live data.
    #[inline(never)] // Common requests skip it.
    pub(super) fn clear(&mut self) {
        self.meta.clear();
        self.string = Register::default();
        self.collections.clear();
    }

    /// The names of all elements, of every type.
    pub(super) fn element_names(&self) -> RemovedElements {
        let mut names = Vec::new();
        for body in &self.collections {
            body.for_each_cell(|name, _| names.push((body.kind(), name.into())));
        }
        names
    }

    pub(super) fn set_meta(&mut self, meta: KeyMeta) {
        let at = self.meta.partition_point(|other| other.dot < meta.dot);
        self.meta.insert(at, meta);
    }

    /// Builds the fragment of the write `dot`: what it created, plus the live string values and
    /// metadata of the writes in `referenced`, which it built on or removed. `removed` lists the
    /// elements it removed. See [`Fragment`].
    fn build_fragment(
        &self,
        dot: Dot,
        prev: Option<Hlc>,
        mut referenced: Vec<Dot>,
        removed: RemovedElements,
    ) -> Fragment {
        referenced.push(dot);
        let mut part = Entry::new();
        part.meta.extend(self.meta.iter().filter(|meta| referenced.contains(&meta.dot)).copied());
        part.string = self.string.filter(
            |dot| referenced.contains(&dot),
            |inc| inc == dot,
            &self.context,
            &mut part.context,
        );
        for dot in referenced {
            part.context.insert(dot, self.context.n_at(dot));
        }
        Fragment::new(dot, prev, part, removed)
    }
}

/// Test helpers: collection writes, and a fragment that carries less than it references.
#[cfg(test)]
impl Entry {
    /// Sets the hash field `name` as a replica, replacing all its values.
    pub(super) fn put_field(&mut self, name: &[u8], value: &[u8], dot: Dot) {
        self.record_own_write(dot, AuthorRole::Replica);
        let register =
            Register::from_sibling(Sibling::new(dot, CounterBase::Value(PackedBuf::pack(value))));
        self.collection_mut(ValueKind::Hash).update(name, |_| CellUpdate::Register(register));
    }

    /// Removes the hash field `name` as a replica.
    pub(super) fn remove_field(&mut self, name: &[u8], dot: Dot) {
        self.record_own_write(dot, AuthorRole::Replica);
        self.collection_mut(ValueKind::Hash).update(name, |_| CellUpdate::Remove);
        self.drop_empty();
    }

    /// A copy of the entry without its values.
    pub(super) fn without_values(&self) -> Entry {
        let mut bare = self.clone();
        bare.string = Register::default();
        bare.collections.clear();
        bare
    }
}
