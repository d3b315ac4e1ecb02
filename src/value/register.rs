//! A multi-value register: the concurrent values (siblings) of one string or element, each with its
//! counter increments.
//!
//! Increments are bound to the *base* (a value, identified by its dot) that they were added to, and
//! kept as one sum per actor. Overwriting the base removes its increments. A base created
//! implicitly, by INCR on an absent key, is a *zero base*.
//!
//! ```text
//! sibling  dot (hlc 7, n1)   base "100"   increments  n1: +3   n2: +5      "108"
//! sibling  dot (hlc 9, n3)   zero base    increments  n3: +2                 "2"
//!                                                              visible:    "110"
//! ```
//!
//! **The visible value.** Without a zero base, the greatest dot wins (last writer wins). A zero
//! base means "add to whatever is there", so all zero bases are added to the greatest set base if
//! that is a number: `SET 100` concurrent with `INCR` reads 101, as in the serial order SET, INCR.
//! If that base is not a number, the greatest dot wins.
//!
//! The usual embedded counter keeps one dot per actor and resurrects increments that a concurrent
//! reset had seen (Almeida et al. on `riak_dt_emcntr`). Increments bound to a base cannot come
//! back.
//!
//! Invariants: siblings are sorted by dot, increments by actor. A stored register has at least one
//! sibling. The base of a dot never changes.
//!
//! Encoding:
//! ```text
//! sibling count varint │ { dot │ form u8 │ [ raw_len varint if LZ4 ] [ bytes if stored ]
//!                        increment count varint │ { actor u32 · hlc u64 · amount } … } …
//! form    0 zero base · 1 uncompressed · 2 one LZ4 block; +4: expire_at varint follows
//! amount  0 · zigzag varint   1 · i128 (beyond 64 bits)   2 · f64 · f64
//! ```

use bytes::Bytes;
use smallvec::SmallVec;

use kvorum_base::id::Actor;
use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;

use super::compressed::{PackedBytes, pack};
use super::mutation::Amount;
use super::number::{
    FLOAT_TEXT_SIZE_MAX, add_amounts, clamp_finite, format_amount, is_canonical, is_finite,
    parse_float, parse_strict_integer,
};
use super::view::ViewValue;

/// Flag in the form byte: the value expires.
const EXPIRES: u8 = 4;

/// The owned form of `PackedBytes`. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PackedBuf {
    raw_len: u32,
    lz4: bool,
    bytes: Bytes,
}

impl PackedBuf {
    /// Compresses `raw` if that is worthwhile.
    pub fn pack(raw: &[u8]) -> PackedBuf {
        let mut scratch = Vec::new();
        PackedBuf::copy(&pack(raw, &mut scratch))
    }

    /// Takes stored bytes; the arguments are the fields of [`PackedBytes`].
    pub const fn new(raw_len: u32, lz4: bool, bytes: Bytes) -> PackedBuf {
        PackedBuf { raw_len, lz4, bytes }
    }

    /// An owned copy.
    pub fn copy(packed: &PackedBytes<'_>) -> PackedBuf {
        let bytes = Bytes::copy_from_slice(packed.bytes);
        PackedBuf { raw_len: packed.raw_len, lz4: packed.lz4, bytes }
    }

    /// The string after `edit`, uncompressed. It is edited in place if no clone shares it.
    pub(super) fn edited(self, edit: impl FnOnce(&mut Vec<u8>)) -> PackedBuf {
        let mut string = match self.lz4 {
            true => self.as_packed().unpack().expect("stored LZ4 blocks are valid").into_owned(),
            false => Vec::from(self.bytes),
        };
        edit(&mut string);
        PackedBuf { raw_len: string.len() as u32, lz4: false, bytes: string.into() }
    }

    /// Borrows the bytes.
    pub fn as_packed(&self) -> PackedBytes<'_> {
        PackedBytes { raw_len: self.raw_len, lz4: self.lz4, bytes: &self.bytes }
    }
}

/// The value that increments are added to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CounterBase {
    /// An implicit zero, created by incrementing an absent value.
    Zero,
    /// A string that was set.
    Value(PackedBuf),
}

/// The total that one actor has added to a base.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Increment {
    /// The actor.
    pub actor: Actor,
    /// Timestamp of its latest increment.
    pub hlc: Hlc,
    /// The sum of its increments on this base, up to that one.
    pub sum: Amount,
}

impl Increment {
    /// The dot of the latest increment.
    pub const fn dot(&self) -> Dot {
        Dot::new(self.hlc, self.actor)
    }
}

/// One of the concurrent values.
#[derive(Clone, PartialEq, Debug)]
pub struct Sibling {
    /// The write that created the base.
    pub dot: Dot,
    /// The base value.
    pub base: CounterBase,
    /// Its increments, sorted by actor.
    pub increments: SmallVec<Increment, 1>,
    /// When it expires. Hash fields only; otherwise the key's metadata has the TTL.
    pub expire_at: Option<UnixMs>,
}

impl Sibling {
    /// A value without increments.
    pub fn new(dot: Dot, base: CounterBase) -> Sibling {
        Sibling { dot, base, increments: SmallVec::new(), expire_at: None }
    }

    /// A zero base with the increment of the write that created it.
    pub(crate) fn zero_base(dot: Dot, amount: Amount) -> Sibling {
        let mut zero = Sibling::new(dot, CounterBase::Zero);
        zero.add(dot, amount);
        zero
    }

    /// Adds `amount` on behalf of `dot`'s actor.
    pub fn add(&mut self, dot: Dot, amount: Amount) {
        match self.increments.binary_search_by_key(&dot.actor, |inc| inc.actor) {
            Ok(at) => {
                let inc = &mut self.increments[at];
                inc.sum = clamp_finite(add_amounts(inc.sum, amount));
                inc.hlc = dot.hlc;
            }
            Err(at) => {
                let sum = clamp_finite(add_amounts(Amount::Int(0), amount));
                self.increments.insert(at, Increment { actor: dot.actor, hlc: dot.hlc, sum });
            }
        }
    }

    /// Whether `context` contains the base and all its increments.
    pub(super) fn is_seen_by(&self, context: &CausalContext) -> bool {
        let added = || self.increments.iter().all(|inc| context.contains(inc.dot()));
        context.contains(self.dot) && added()
    }

    /// A copy with the increments that a fragment carries: its own, and on a zero base those of the
    /// actor that created it.
    pub(super) fn for_fragment(&self, is_own: impl Fn(Dot) -> bool) -> Sibling {
        let creator = (self.base == CounterBase::Zero).then_some(self.dot.actor);
        let mut copy =
            Sibling { expire_at: self.expire_at, ..Sibling::new(self.dot, self.base.clone()) };
        for inc in
            self.increments.iter().filter(|inc| is_own(inc.dot()) || Some(inc.actor) == creator)
        {
            copy.increments.push(*inc);
        }
        copy
    }

    /// The sum of all increments; `None` if there are none.
    fn increment_sum(&self) -> Option<Amount> {
        self.increments.iter().map(|inc| inc.sum).reduce(add_amounts)
    }

    /// The base as a number.
    fn base_number(&self) -> Option<Amount> {
        match &self.base {
            CounterBase::Zero => Some(Amount::Int(0)),
            CounterBase::Value(stored) if stored.as_packed().len() >= FLOAT_TEXT_SIZE_MAX => None,
            CounterBase::Value(stored) => {
                let text = stored.as_packed().unpack()?;
                let int = parse_strict_integer(&text).map(|int| Amount::Int(i128::from(int)));
                // Infinity parses, but nothing can be added to it.
                int.or_else(|| parse_float(&text).filter(|float| is_finite(*float)))
            }
        }
    }

    /// The value of this sibling on its own.
    pub fn view_value(&self) -> ViewValue<'_> {
        self.view_value_plus(None)
    }

    /// The value of this sibling plus `more`. Commands never increment a non-numeric base, but a
    /// merge can produce that; the base is then returned unchanged.
    fn view_value_plus(&self, more: Option<Amount>) -> ViewValue<'_> {
        let added = [self.increment_sum(), more].into_iter().flatten().reduce(add_amounts);
        match (&self.base, added) {
            (CounterBase::Value(stored), None) => ViewValue::Stored(stored.as_packed()),
            (CounterBase::Value(stored), Some(added)) => match self.base_number() {
                Some(base) => {
                    ViewValue::Computed(format_amount(clamp_finite(add_amounts(base, added))))
                }
                None => ViewValue::Stored(stored.as_packed()),
            },
            (CounterBase::Zero, added) => {
                ViewValue::Computed(format_amount(clamp_finite(added.unwrap_or(Amount::Int(0)))))
            }
        }
    }

    /// Takes each actor's increment from `other` if it is newer than ours.
    pub(super) fn merge(&mut self, other: &Sibling) {
        for inc in &other.increments {
            match self.increments.binary_search_by_key(&inc.actor, |ours| ours.actor) {
                Ok(at) if self.increments[at].hlc < inc.hlc => self.increments[at] = *inc,
                Ok(_) => {}
                Err(at) => self.increments.insert(at, *inc),
            }
        }
    }

    /// Stored size of the base in bytes.
    pub(super) fn stored_len(&self) -> usize {
        match &self.base {
            CounterBase::Zero => 0,
            CounterBase::Value(stored) => stored.bytes.len(),
        }
    }

    /// Estimates its encoded size.
    pub(super) fn size(&self) -> usize {
        18 + self.stored_len() + 16 * self.increments.len()
    }

    /// Appends its bytes.
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        encode_dot(out, self.dot);
        let expires = if self.expire_at.is_some() { EXPIRES } else { 0 };
        let form = match &self.base {
            CounterBase::Zero => 0,
            CounterBase::Value(stored) => 1 + u8::from(stored.lz4),
        };
        out.put_u8(form | expires);
        if let Some(at) = self.expire_at {
            out.put_varint(at.0);
        }
        match &self.base {
            CounterBase::Zero => {}
            CounterBase::Value(stored) => {
                if stored.lz4 {
                    out.put_varint(u64::from(stored.raw_len));
                }
                out.put_bytes(&stored.bytes);
            }
        }
        out.put_varint(self.increments.len() as u64);
        for inc in &self.increments {
            out.put_u32(inc.actor.0);
            out.put_u64(inc.hlc.0);
            encode_amount(out, inc.sum);
        }
    }

    /// Decodes one value, rejecting non-canonical input.
    #[inline(always)]
    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<Sibling, WireError> {
        let dot = decode_dot(cursor)?;
        let form = cursor.u8()?;
        let expires = form & EXPIRES != 0;
        let expire_at = if expires { Some(UnixMs(cursor.varint()?)) } else { None };
        let base = match form & !EXPIRES {
            0 => CounterBase::Zero,
            form @ (1 | 2) => {
                CounterBase::Value(PackedBuf::copy(&decode_packed(cursor, form == 2)?))
            }
            _ => return Err(WireError::Malformed("form of a value")),
        };
        let mut sibling = Sibling { expire_at, ..Sibling::new(dot, base) };
        for _ in 0..cursor.varint()? {
            let actor = Actor(cursor.u32()?);
            let hlc = Hlc(cursor.u64()?);
            if sibling.increments.last().is_some_and(|last| last.actor >= actor) {
                return Err(WireError::Malformed("order of increments"));
            }
            let sum = decode_amount(cursor)?;
            sibling.increments.push(Increment { actor, hlc, sum });
        }
        Ok(sibling)
    }

    /// Heap bytes.
    fn memory(&self) -> usize {
        let spilled = self.increments.spilled().then(|| size_of_val(&self.increments[..]));
        self.stored_len() + spilled.unwrap_or(0)
    }
}

/// A multi-value register: the concurrent values of one string or element.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Register {
    siblings: SmallVec<Sibling, 1>,
}

impl Register {
    /// A register that holds one value.
    pub(crate) fn from_sibling(sibling: Sibling) -> Register {
        Register { siblings: SmallVec::inline([sibling]) }
    }

    /// A register with one value and no increments.
    pub(super) fn single(dot: Dot, value: &PackedBytes<'_>, expire_at: Option<UnixMs>) -> Register {
        let base = CounterBase::Value(PackedBuf::copy(value));
        Register::from_sibling(Sibling { expire_at, ..Sibling::new(dot, base) })
    }

    /// The value, if there is exactly one and it has no increments.
    pub(super) fn as_single(&self) -> Option<(Dot, &PackedBuf, Option<UnixMs>)> {
        match &self.siblings[..] {
            [Sibling { dot, base: CounterBase::Value(stored), increments, expire_at }]
                if increments.is_empty() =>
            {
                Some((*dot, stored, *expire_at))
            }
            _ => None,
        }
    }

    /// The dot of its base and its increment, if it has one of each and does not expire.
    pub(super) fn as_simple_counter(&self) -> Option<(Dot, Increment)> {
        match &self.siblings[..] {
            [Sibling { dot, increments, expire_at: None, .. }] if increments.len() == 1 => {
                Some((*dot, increments[0]))
            }
            _ => None,
        }
    }

    /// The concurrent values, sorted by dot.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// Whether the register has no values.
    pub fn is_empty(&self) -> bool {
        self.siblings.is_empty()
    }

    /// The sibling with the greatest dot, to which new increments are bound.
    pub(super) fn winner_mut(&mut self) -> Option<&mut Sibling> {
        self.siblings.last_mut()
    }

    /// The visible value; `None` if the register is empty.
    pub fn view_value(&self) -> Option<ViewValue<'_>> {
        let winner = self.siblings.last()?;
        let zeros = || self.siblings.iter().filter(|sibling| sibling.base == CounterBase::Zero);
        if self.siblings.len() == 1 || zeros().next().is_none() {
            return Some(winner.view_value());
        }
        let zero_sum = zeros().filter_map(Sibling::increment_sum).reduce(add_amounts);
        let set = self.siblings.iter().rfind(|sibling| sibling.base != CounterBase::Zero);
        Some(match set {
            Some(set) if set.base_number().is_some() => set.view_value_plus(zero_sum),
            Some(_) if winner.base != CounterBase::Zero => winner.view_value(),
            _ => {
                ViewValue::Computed(format_amount(clamp_finite(zero_sum.unwrap_or(Amount::Int(0)))))
            }
        })
    }

    /// Whether a value is visible at `now`. A field expires with its greatest set value.
    pub(super) fn is_visible(&self, now: UnixMs) -> bool {
        let set = self.siblings.iter().rfind(|sibling| sibling.base != CounterBase::Zero);
        !self.is_empty() && set.and_then(|set| set.expire_at).is_none_or(|at| at > now)
    }

    /// When the visible value expires.
    pub(super) fn expire_at(&self) -> Option<UnixMs> {
        let set = self.siblings.iter().rfind(|sibling| sibling.base != CounterBase::Zero);
        set.and_then(|set| set.expire_at)
    }

    /// The score of a sorted set member: the greatest set score plus its increments and those of
    /// all zero bases. A value that is not a score (possible only through corruption) counts as
    /// zero.
    pub(super) fn score(&self) -> f64 {
        let set = self.siblings.iter().rfind(|sibling| sibling.base != CounterBase::Zero);
        let added = self
            .siblings
            .iter()
            .filter(|sibling| {
                sibling.base == CounterBase::Zero || Some(sibling.dot) == set.map(|s| s.dot)
            })
            .filter_map(Sibling::increment_sum)
            .reduce(add_amounts);
        let base = match set.map(|set| &set.base) {
            Some(CounterBase::Value(stored)) => {
                stored.bytes[..].try_into().map_or(0.0, f64::from_le_bytes)
            }
            _ => 0.0,
        };
        match added {
            None => base,
            Some(_) if !base.is_finite() => base,
            Some(added) => match add_amounts(Amount::Float(base, 0.0), added) {
                Amount::Int(sum) => sum as f64,
                Amount::Float(hi, lo) => hi + lo,
            },
        }
    }

    /// The conflicting values for a client to resolve, oldest first; the last is the visible one.
    /// Increments do not conflict: all zero bases count as one value, or as none if they are added
    /// to the greatest set base.
    pub fn values(&self) -> Vec<ViewValue<'_>> {
        let Some(visible) = self.view_value() else { return Vec::new() };
        let set = || self.siblings.iter().filter(|sibling| sibling.base != CounterBase::Zero);
        let zeros = self.siblings.iter().filter(|sibling| sibling.base == CounterBase::Zero);
        let zero_sum = zeros.filter_map(Sibling::increment_sum).reduce(add_amounts);
        let last = set().next_back();
        let absorbs_zeros = last.is_some_and(|last| last.base_number().is_some());
        let is_last = self.siblings.last().map(|sibling| sibling.dot);
        let is_set_visible =
            absorbs_zeros || (last.is_some() && last.map(|last| last.dot) == is_last);
        let mut values: Vec<_> = set().map(Sibling::view_value).collect();
        if is_set_visible {
            values.pop();
            if let Some(zero_sum) = zero_sum.filter(|_| !absorbs_zeros) {
                values.push(ViewValue::Computed(format_amount(clamp_finite(zero_sum))));
            }
        }
        values.push(visible);
        values
    }

    /// Merges `theirs`, from a replica with context `their`, into this register, whose context is
    /// `our`.
    pub(super) fn merge(&mut self, our: &CausalContext, theirs: &Register, their: &CausalContext) {
        merge_dots(&mut self.siblings, our, &theirs.siblings, their, Sibling::merge);
    }

    /// Selects the siblings that a [fragment carries](Sibling::for_fragment). The dots of their
    /// increments are added to `context`, with the write counts that `known` has.
    pub(super) fn filter(
        &self,
        is_included: impl Fn(Dot) -> bool,
        is_own: impl Fn(Dot) -> bool,
        known: &CausalContext,
        context: &mut CausalContext,
    ) -> Register {
        let mut filtered = Register::default();
        for sibling in self.siblings.iter().filter(|sibling| is_included(sibling.dot)) {
            let sibling = sibling.for_fragment(&is_own);
            for inc in &sibling.increments {
                context.insert(inc.dot(), known.n_at(inc.dot()));
            }
            filtered.siblings.push(sibling);
        }
        filtered
    }

    /// Removes the sibling of the write `dot`, if that set a value, and returns the value.
    pub(super) fn take_value(&mut self, dot: Dot) -> Option<PackedBuf> {
        match self.siblings.remove(self.position_of_value(dot)?).base {
            CounterBase::Value(value) => Some(value),
            CounterBase::Zero => None,
        }
    }

    /// The index of the sibling whose value was written as `dot`.
    pub(super) fn position_of_value(&self, dot: Dot) -> Option<usize> {
        self.siblings.iter().position(|it| it.dot == dot && it.base != CounterBase::Zero)
    }

    /// Replaces [the single value](Self::as_single) by an edit of it, written as `dot`.
    pub(super) fn edit_single(&mut self, dot: Dot, edit: impl FnOnce(&mut Vec<u8>)) {
        if let [Sibling { dot: written, base: CounterBase::Value(value), .. }] =
            &mut self.siblings[..]
        {
            (*written, *value) = (dot, std::mem::take(value).edited(edit));
        }
    }

    /// Replaces the bytes of [the single value](Self::as_single), and keeps its dot.
    pub(super) fn replace_single(&mut self, new: PackedBuf) {
        if let [Sibling { base: CounterBase::Value(value), .. }] = &mut self.siblings[..] {
            *value = new;
        }
    }

    /// Adds a sibling.
    pub(super) fn push(&mut self, sibling: Sibling) {
        let at = self.siblings.partition_point(|other| other.dot < sibling.dot);
        self.siblings.insert(at, sibling);
    }

    /// Keeps the siblings for which `keep` returns true.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Sibling) -> bool) {
        self.siblings.retain(|sibling| keep(sibling));
    }

    /// Drops all set values but the greatest. This is a local mutation: as part of the merge it
    /// would break associativity.
    pub fn prune_losers(&mut self) {
        let last = self.siblings.iter().rfind(|sibling| sibling.base != CounterBase::Zero);
        let last = last.map(|sibling| sibling.dot);
        self.siblings
            .retain(|sibling| sibling.base == CounterBase::Zero || Some(sibling.dot) == last);
    }

    /// Heap bytes.
    pub(super) fn memory(&self) -> usize {
        let spilled = if self.siblings.spilled() { size_of_val(&self.siblings[..]) } else { 0 };
        spilled + self.siblings.iter().map(Sibling::memory).sum::<usize>()
    }

    /// [`Register::size`] and [`Register::memory`].
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn sizes(&self) -> (usize, usize) {
        (self.size(), self.memory())
    }

    /// Estimates the size of [`Register::encode`]'s output.
    pub(super) fn size(&self) -> usize {
        self.siblings.iter().map(Sibling::size).sum()
    }

    /// Validates untrusted input: all dots are `known`, and every LZ4 block decompresses to its
    /// declared length.
    pub(super) fn verify(&self, known: impl Fn(Dot) -> bool) -> bool {
        self.siblings.iter().all(|value| {
            known(value.dot)
                && value.increments.iter().all(|inc| known(inc.dot()))
                && match &value.base {
                    CounterBase::Zero => true,
                    CounterBase::Value(stored) => stored.as_packed().is_valid(),
                }
        })
    }

    /// Appends the register's bytes.
    #[inline(never)] // Common requests skip it.
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        out.put_varint(self.siblings.len() as u64);
        self.siblings.iter().for_each(|sibling| sibling.encode(out));
    }

    /// Whether a value in this valid encoding may have an expiry time.
    pub(super) fn may_expire(encoded: &[u8]) -> bool {
        const FIRST_FORM: usize = 1 + size_of::<u64>() + size_of::<u32>();
        encoded[0] != 1 || encoded[FIRST_FORM] & EXPIRES != 0
    }

    /// The value of an encoded register, if it has one value without increments or expiry.
    pub(super) fn decode_single<'a>(cursor: &mut Cursor<'a>) -> Option<PackedBytes<'a>> {
        let (Ok(1), Ok(_), Ok(form @ (1 | 2))) = (cursor.varint(), decode_dot(cursor), cursor.u8())
        else {
            return None;
        };
        decode_packed(cursor, form == 2).ok().filter(|_| cursor.varint() == Ok(0))
    }

    /// Decodes a register, rejecting non-canonical input.
    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<Register, WireError> {
        let mut register = Register::default();
        for _ in 0..cursor.varint()? {
            let sibling = Sibling::decode(cursor)?;
            if register.siblings.last().is_some_and(|last| last.dot >= sibling.dot) {
                return Err(WireError::Malformed("order of siblings"));
            }
            register.siblings.push(sibling);
        }
        if register.is_empty() {
            return Err(WireError::Malformed("empty register"));
        }
        Ok(register)
    }
}

/// An item that is identified by a dot, and that a causal context may have removed.
pub(super) trait HasDot: Clone {
    /// The write that created it.
    fn dot(&self) -> Dot;
}

impl HasDot for Sibling {
    fn dot(&self) -> Dot {
        self.dot
    }
}

/// Merges two observed-remove sets, both sorted by dot. An item survives if both sides have it, or
/// if one side has it and the other's context does not contain it. An item that a side has seen but
/// no longer has was removed. `merge` combines items that both sides have.
pub(super) fn merge_dots<T: HasDot>(
    ours: &mut SmallVec<T, 1>,
    our: &CausalContext,
    theirs: &[T],
    their: &CausalContext,
    merge: impl Fn(&mut T, &T),
) {
    if theirs.is_empty() {
        return ours.retain(|item| !their.contains(item.dot()));
    }
    let find = |items: &[T], dot: Dot| items.binary_search_by_key(&dot, T::dot);
    let incoming: SmallVec<&T, 4> = theirs
        .iter()
        .filter(|item| find(ours, item.dot()).is_err() && !our.contains(item.dot()))
        .collect();
    ours.retain_mut(|item| match find(theirs, item.dot()) {
        Ok(at) => {
            merge(item, &theirs[at]);
            true
        }
        Err(_) => !their.contains(item.dot()),
    });
    for item in incoming {
        let at = ours.partition_point(|other| other.dot() < item.dot());
        ours.insert(at, item.clone());
    }
}

/// Appends a dot: hlc u64, actor u32.
pub(super) fn encode_dot(out: &mut impl WireWrite, dot: Dot) {
    let both = u128::from(dot.actor.0) << u64::BITS | u128::from(dot.hlc.0);
    out.put(&both.to_le_bytes()[..size_of::<u64>() + size_of::<u32>()]);
}

/// Reads a dot.
pub(super) fn decode_dot(cursor: &mut Cursor<'_>) -> Result<Dot, WireError> {
    Ok(Dot::new(Hlc(cursor.u64()?), Actor(cursor.u32()?)))
}

/// Decodes a stored string: its raw length if it is an LZ4 block, then its bytes.
///
/// An LZ4 block expands at most 255-fold, so a larger declared length is rejected here, before any
/// allocation.
pub(super) fn decode_packed<'a>(
    cursor: &mut Cursor<'a>,
    lz4: bool,
) -> Result<PackedBytes<'a>, WireError> {
    let claimed = if lz4 { Some(cursor.varint()?) } else { None };
    let bytes = cursor.bytes()?;
    let raw_len = claimed.unwrap_or(bytes.len() as u64);
    if raw_len > VALUE_SIZE_MAX as u64 || (lz4 && raw_len > bytes.len() as u64 * 255) {
        return Err(WireError::Malformed("length of a value"));
    }
    Ok(PackedBytes { raw_len: raw_len as u32, lz4, bytes })
}

fn encode_amount(out: &mut impl WireWrite, amount: Amount) {
    match amount {
        Amount::Int(sum) => match i64::try_from(sum) {
            Ok(small) => {
                out.put_u8(0);
                out.put_varint((small << 1 ^ small >> 63) as u64);
            }
            Err(_) => {
                out.put_u8(1);
                out.put_u128(sum as u128);
            }
        },
        Amount::Float(hi, lo) => {
            out.put_u8(2);
            out.put_u64(hi.to_bits());
            out.put_u64(lo.to_bits());
        }
    }
}

fn decode_amount(cursor: &mut Cursor<'_>) -> Result<Amount, WireError> {
    const MALFORMED: WireError = WireError::Malformed("amount");
    match cursor.u8()? {
        0 => {
            let zigzag = cursor.varint()?;
            Ok(Amount::Int(i128::from((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))))
        }
        1 => {
            let sum = cursor.u128()? as i128;
            if i64::try_from(sum).is_ok() { Err(MALFORMED) } else { Ok(Amount::Int(sum)) }
        }
        2 => {
            let (hi, lo) = (f64::from_bits(cursor.u64()?), f64::from_bits(cursor.u64()?));
            if is_canonical(hi, lo) { Ok(Amount::Float(hi, lo)) } else { Err(MALFORMED) }
        }
        _ => Err(MALFORMED),
    }
}
