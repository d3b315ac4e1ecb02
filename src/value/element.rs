//! Collection elements as commands see them, and the position identifiers of list elements.
//!
//! Hash fields and set members use the names that clients give them. A list element is named by its
//! position and the dot that created it:
//!
//! ```text
//! position  u96 big-endian: pushes go down or up by a step, an insertion halves a gap
//! dot       hlc u64 · actor u32, big-endian
//! ```
//!
//! The name never changes, and the element's value is a register under it. Concurrent pushes may choose the same position; the dot makes their names distinct and orders them identically on all replicas. When no position is left between two neighbours, the new name extends the left one: `left │ leading_digits u64 │ dot` sorts between them (as in Logoot, Weiss et al., 2009). Further insertions at that position use the same depth, one gap higher or lower, so repeated insertions there do not make names longer.

use std::borrow::Cow;

use smallvec::SmallVec;

use kvorum_base::id::Actor;
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::view::ValueKind;

/// The minimum list element name consists of a position and a dot.
const POSITION_SIZE: usize = 12;
const DOT_SIZE: usize = 12;

/// Distance between two pushed elements: the gap can be halved 32 times.
const STEP: u128 = 1 << 32;

/// Position of a list's first element. It is in the middle because lists grow at both ends.
const MIDDLE: u128 = 1 << 95;

/// Size of the digits that extend a name beyond a position and a dot.
const DIGITS_SIZE: usize = 8;

/// Distance between two insertions at one position. The gap can be halved 32 times, and about two
/// billion insertions fit on each side.
const GAP: u64 = 1 << 32;

/// Position of a list's first element, in steps.
pub(super) const FIRST_STEP: u64 = (MIDDLE / STEP) as u64;

/// Length of a list element name, unless it was extended to fit between two others.
pub(super) const BASIC_NAME_SIZE: usize = POSITION_SIZE + DOT_SIZE;

/// Maximum length of a list element name. Normal use does not insert at one position often enough
/// to reach it.
const NAME_SIZE_MAX: usize = KEY_SIZE_MAX;

/// One visible element of a collection.
#[derive(Clone, PartialEq, Debug)]
pub struct Element<'a> {
    /// Field or member name. A list element's name is not exposed to clients.
    pub name: Cow<'a, [u8]>,
    /// The value of a hash field or list element; otherwise empty.
    pub value: Cow<'a, [u8]>,
    /// The score of a sorted set member; otherwise zero.
    pub score: f64,
    /// When a hash field expires.
    pub expire_at: Option<UnixMs>,
}

impl<'a> Element<'a> {
    /// A field of a hash.
    pub fn field(name: impl Into<Cow<'a, [u8]>>, value: impl Into<Cow<'a, [u8]>>) -> Element<'a> {
        Element { name: name.into(), value: value.into(), score: 0.0, expire_at: None }
    }

    /// A member of a set.
    pub fn member(name: impl Into<Cow<'a, [u8]>>) -> Element<'a> {
        Element::field(name, &b""[..])
    }

    /// A member of a sorted set.
    pub fn scored(name: impl Into<Cow<'a, [u8]>>, score: f64) -> Element<'a> {
        Element { score, ..Element::member(name) }
    }

    /// An element of a list.
    pub fn item(value: impl Into<Cow<'a, [u8]>>) -> Element<'a> {
        Element::field(&b""[..], value)
    }

    /// Converts into an element that owns its data.
    pub fn into_owned(self) -> Element<'static> {
        Element {
            name: Cow::Owned(self.name.into_owned()),
            value: Cow::Owned(self.value.into_owned()),
            ..self
        }
    }
}

/// The byte that encodes a value type.
pub(super) const fn tag(kind: ValueKind) -> u8 {
    match kind {
        ValueKind::String => 0,
        ValueKind::List => 1,
        ValueKind::Hash => 2,
        ValueKind::Set => 3,
        ValueKind::Zset => 4,
        ValueKind::Stream => 5,
        ValueKind::Json => 6,
    }
}

/// Decodes the type byte of a collection.
pub(super) const fn kind_of(tag: u8) -> Option<ValueKind> {
    match tag {
        1 => Some(ValueKind::List),
        2 => Some(ValueKind::Hash),
        3 => Some(ValueKind::Set),
        4 => Some(ValueKind::Zset),
        5 => Some(ValueKind::Stream),
        6 => Some(ValueKind::Json),
        _ => None,
    }
}

/// The name of the list element created by `dot` at position `step`.
pub(super) fn list_name(step: u64, dot: Dot) -> [u8; BASIC_NAME_SIZE] {
    let mut name = [0; BASIC_NAME_SIZE];
    name[..8].copy_from_slice(&step.to_be_bytes());
    name[POSITION_SIZE..][..8].copy_from_slice(&dot.hlc.0.to_be_bytes());
    name[POSITION_SIZE + 8..].copy_from_slice(&dot.actor.0.to_be_bytes());
    name
}

/// The name for a push by a fallback replica, which may lack the list's ends. Each push moves an end
/// by one step and takes one timestamp, so no earlier push has come as far as this one's timestamp.
/// `next` follows the elements that the fallback replica has.
pub(super) fn name_beyond_ends(next: OwnedName, first: bool, dot: Dot) -> OwnedName {
    let distance = dot.hlc.0.min(FIRST_STEP / 2);
    let name = |step| OwnedName::from(&list_name(step, dot));
    if first {
        next.min(name(FIRST_STEP - distance))
    } else {
        next.max(name(FIRST_STEP + distance))
    }
}

/// The inverse of [`list_name`]; `None` if the name has another form.
pub(super) fn split_list_name(name: &[u8]) -> Option<(u64, Dot)> {
    let name: &[u8; BASIC_NAME_SIZE] = name.try_into().ok()?;
    let step = position_in_steps(name);
    let hlc = u64::from_be_bytes(name[POSITION_SIZE..][..8].try_into().expect("eight bytes"));
    let actor = u32::from_be_bytes(name[POSITION_SIZE + 8..].try_into().expect("four bytes"));
    let dot = Dot::new(Hlc(hlc), Actor(actor));
    // Inserted elements have positions between two steps.
    name[8..POSITION_SIZE].iter().all(|&digit| digit == 0).then_some((step, dot))
}

/// The position of a list or stream element's name in steps, rounded down. It rises with the name.
pub(super) fn position_in_steps(name: &[u8]) -> u64 {
    name.first_chunk().map_or_else(|| leading_digits(name), |step| u64::from_be_bytes(*step))
}

/// Chooses a name between two neighbours for the list element created by `dot`.
///
/// # Errors
/// The name would be too long: too many elements were inserted at this position.
pub(super) fn name_between(
    left: Option<&[u8]>,
    right: Option<&[u8]>,
    dot: Dot,
) -> Result<OwnedName, NameTooLong> {
    let position = match (left.map(position_of), right.map(position_of)) {
        (None, None) => Some(MIDDLE),
        (Some(left), None) => left.checked_add(STEP).filter(|at| at >> (8 * POSITION_SIZE) == 0),
        (None, Some(right)) => right.checked_sub(STEP),
        (Some(left), Some(right)) => {
            let middle = left + right.saturating_sub(left) / 2;
            (left < middle && middle < right).then_some(middle)
        }
    };
    if let Some(position) = position {
        let mut name = [0; BASIC_NAME_SIZE];
        name[..POSITION_SIZE].copy_from_slice(&position.to_be_bytes()[16 - POSITION_SIZE..]);
        name[POSITION_SIZE..][..8].copy_from_slice(&dot.hlc.0.to_be_bytes());
        name[POSITION_SIZE + 8..].copy_from_slice(&dot.actor.0.to_be_bytes());
        return Ok(SmallVec::from(&name));
    }
    let (left, right) = (left.unwrap_or(&[]), right.unwrap_or(&[u8::MAX]));
    let mut name =
        name_at_same_depth(left, right).unwrap_or_else(|| name_one_level_deeper(left, right));
    name.extend_from_slice_copy(&dot.hlc.0.to_be_bytes());
    name.extend_from_slice_copy(&dot.actor.0.to_be_bytes());
    if name.len() > NAME_SIZE_MAX { Err(NameTooLong) } else { Ok(name) }
}

/// The name of an element; most fit inline.
pub(super) type OwnedName = SmallVec<u8, 32>;

/// Too many elements were inserted at one position of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NameTooLong;

/// The left name without its dot and with greater digits, if it has digits that leave room. With
/// any suffix, the result sorts between `left` and `right`.
fn name_at_same_depth(left: &[u8], right: &[u8]) -> Option<OwnedName> {
    let stem =
        left.len().checked_sub(DOT_SIZE + DIGITS_SIZE).filter(|&stem| stem >= BASIC_NAME_SIZE)?;
    let own = leading_digits(&left[stem..]);
    let next = match right.strip_prefix(&left[..stem]) {
        Some(right) => own + (leading_digits(right).checked_sub(own)? / 2).min(GAP),
        // The right name is already greater before these digits, so any digits will do.
        None => own.checked_add(GAP)?,
    };
    let mut name = OwnedName::from(&left[..stem]);
    name.extend_from_slice_copy(&next.to_be_bytes());
    (next > own).then_some(name)
}

/// The left name extended by digits. It sorts after `left` because it is longer, and before `right`
/// with any suffix.
fn name_one_level_deeper(left: &[u8], right: &[u8]) -> OwnedName {
    let mut name = OwnedName::from(left);
    let Some(mut right) = right.strip_prefix(left) else {
        name.extend_from_slice_copy(&(1u64 << 63).to_be_bytes());
        return name;
    };
    // A name ends with a dot, which is not zero.
    while leading_digits(right) == 0 && right.len() > DIGITS_SIZE {
        name.extend_from_slice_copy(&[0; DIGITS_SIZE]);
        right = &right[DIGITS_SIZE..];
    }
    let next = leading_digits(right);
    name.extend_from_slice_copy(&next.saturating_sub(GAP).max(next / 2).to_be_bytes());
    name
}

/// The leading digits of `name`, padded with zeros if it is too short.
fn leading_digits(name: &[u8]) -> u64 {
    let mut first = [0; DIGITS_SIZE];
    let size = name.len().min(DIGITS_SIZE);
    first[..size].copy_from_slice(&name[..size]);
    u64::from_be_bytes(first)
}

/// The position in a list element name.
fn position_of(name: &[u8]) -> u128 {
    if let Some(digits) = name.first_chunk::<POSITION_SIZE>() {
        let mut bytes = [0; 16];
        bytes[16 - POSITION_SIZE..].copy_from_slice(digits);
        return u128::from_be_bytes(bytes);
    }
    let mut bytes = [0; 16];
    let digits = &name[..name.len().min(POSITION_SIZE)];
    bytes[16 - POSITION_SIZE..][..digits.len()].copy_from_slice(digits);
    u128::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The dot that created a list element.
    fn creation_dot(name: &[u8]) -> Dot {
        let (hlc, actor) = name[name.len() - DOT_SIZE..].split_at(8);
        let hlc = u64::from_be_bytes(hlc.try_into().expect("eight bytes"));
        let actor = u32::from_be_bytes(actor.try_into().expect("four bytes"));
        Dot::new(Hlc(hlc), Actor(actor))
    }

    proptest! {
        #[test]
        fn inserted_names_stay_sorted(places in proptest::collection::vec(any::<u32>(), 1..200)) {
            let mut names: Vec<Vec<u8>> = Vec::new();
            for (nth, place) in places.into_iter().enumerate() {
                let at = place as usize % (names.len() + 1);
                let (left, right) = (at.checked_sub(1).map(|at| &names[at]), names.get(at));
                let dot = Dot::new(Hlc(nth as u64 + 1), Actor(place % 3));
                let name = name_between(left.map(Vec::as_slice), right.map(Vec::as_slice), dot);
                names.insert(at, name.expect("room").to_vec());
            }
            prop_assert!(names.is_sorted());
        }

        /// Elements can be inserted repeatedly between two concurrent pushes to the same position.
        #[test]
        fn insert_between_equal_positions_succeeds(sides in proptest::collection::vec(any::<bool>(), 1..200)) {
            let same = |hlc| name_between(None, None, Dot::new(Hlc(hlc), Actor(1))).expect("room");
            let (mut left, mut right) = (same(1), same(2));
            for (nth, goes_left) in sides.into_iter().enumerate() {
                let dot = Dot::new(Hlc(nth as u64 + 3), Actor(1));
                let name = name_between(Some(&left), Some(&right), dot).expect("room");
                prop_assert!(left < name && name < right);
                prop_assert_eq!(creation_dot(&name), dot);
                if goes_left { right = name } else { left = name }
            }
        }
    }

    /// Inserts at one position: always before the same element, always after it, or alternating.
    #[test]
    fn repeated_inserts_at_one_position_keep_names_short() {
        let same = |hlc| name_between(None, None, Dot::new(Hlc(hlc), Actor(1))).expect("room");
        for (pattern, longest) in [("before", 60), ("behind", 60), ("around", 4_000)] {
            let (mut left, mut right) = (same(1), same(2));
            for nth in 0..5_000u64 {
                let dot = Dot::new(Hlc(nth + 3), Actor(1));
                let name = name_between(Some(&left), Some(&right), dot).expect("room");
                assert!(left < name && name < right && name.len() <= longest, "{pattern} {nth}");
                let goes_left = pattern == "behind" || pattern == "around" && nth % 2 == 0;
                if goes_left { right = name } else { left = name }
            }
        }
    }
}
