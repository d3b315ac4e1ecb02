//! The element names of a stream. They sort by section, so that the entries come last.
//!
//! ```text
//! header     0 │ dot
//! author     1 │ actor u32
//! progress   2 │ group │ dot
//! consumer   3 │ group │ consumer
//! pending    4 │ group │ id
//! entry      position u64 │ 0 u32 │ dot          or     position u64 │ 1 u32 │ id │ dot
//!
//! position   bit 63 set │ ms, 43 bits │ seq, 20 bits; saturates, and the second form then has the id
//! id         ms u64 │ seq u64
//! group, consumer    the bytes, with 255 after each 0 │ 0 │ 1
//! ```
//!
//! Numbers are big-endian. A name that ends with the dot of its write is unique, so concurrent
//! versions are all kept. For the other names, the last writer wins. The first form of an entry's
//! name is that of a list element, which a leaf stores in a few bytes.

use crate::element::OwnedName;
use kvorum_base::id::Actor;
use kvorum_base::time::Dot;
use kvorum_base::unlikely;

use super::id::StreamId;

pub(super) const HEADER: u8 = 0;
pub(super) const AUTHOR: u8 = 1;
pub(super) const PROGRESS: u8 = 2;
pub(super) const CONSUMER: u8 = 3;
pub(crate) const PENDING: u8 = 4;

/// The least first byte of an entry's name.
pub(super) const ENTRY: u8 = 128;

const DOT_SIZE: usize = 12;
const SEQ_BITS: u32 = 20;
const SEQ_MAX: u64 = (1 << SEQ_BITS) - 1;
const MS_MAX: u64 = (1 << (63 - SEQ_BITS)) - 1;

/// Whether a name ends with the dot of its write.
fn has_dot(name: &[u8]) -> bool {
    matches!(name.first(), Some(&(HEADER | PROGRESS | ENTRY..)))
}

/// The name under which the write `dot` stores an element. Commands give names without dots.
pub(crate) fn with_dot(name: &[u8], dot: Dot) -> OwnedName {
    let mut suffix = [0; DOT_SIZE];
    suffix[..8].copy_from_slice(&dot.hlc.0.to_be_bytes());
    suffix[8..].copy_from_slice(&dot.actor.0.to_be_bytes());
    let mut stored = OwnedName::from(name);
    if has_dot(name) {
        stored.extend_from_slice_copy(&suffix);
    }
    stored
}

/// The inverse of [`with_dot`].
pub(super) fn without_dot(name: &[u8]) -> &[u8] {
    if has_dot(name) { &name[..name.len().saturating_sub(DOT_SIZE)] } else { name }
}

/// The name of the entries with this id, without a dot.
pub(super) fn entry(id: StreamId) -> OwnedName {
    let (ms, seq) = if id.ms < MS_MAX { (id.ms, id.seq.min(SEQ_MAX)) } else { (MS_MAX, SEQ_MAX) };
    let mut name = OwnedName::from(&(1 << 63 | ms << SEQ_BITS | seq).to_be_bytes());
    name.extend_from_slice_copy(&u32::from(seq == SEQ_MAX).to_be_bytes());
    if unlikely!(seq == SEQ_MAX) {
        name.extend_from_slice_copy(&id.to_sortable());
    }
    name
}

/// The id in an entry's name; `None` for another name.
pub(super) fn entry_id(name: &[u8]) -> Option<StreamId> {
    let position = u64::from_be_bytes(*name.first_chunk()?).checked_sub(1 << 63)?;
    match position & SEQ_MAX {
        SEQ_MAX => Some(StreamId::from_sortable(*name.get(12..)?.first_chunk()?)),
        seq => Some(StreamId { ms: position >> SEQ_BITS, seq }),
    }
}

pub(super) fn author(actor: Actor) -> OwnedName {
    let mut name = OwnedName::from(&[AUTHOR]);
    name.extend_from_slice_copy(&actor.0.to_be_bytes());
    name
}

/// The prefix of a group's names in a section.
pub(super) fn of_group(section: u8, group: &[u8]) -> OwnedName {
    let mut name = OwnedName::from(&[section]);
    push_text(&mut name, group);
    name
}

pub(super) fn consumer(group: &[u8], consumer: &[u8]) -> OwnedName {
    let mut name = of_group(CONSUMER, group);
    push_text(&mut name, consumer);
    name
}

pub(super) fn pending(group: &[u8], id: StreamId) -> OwnedName {
    let mut name = of_group(PENDING, group);
    name.extend_from_slice_copy(&id.to_sortable());
    name
}

/// Appends `text` so that names sort like their texts, and none is a prefix of another.
pub(super) fn push_text(name: &mut OwnedName, text: &[u8]) {
    for (nth, piece) in text.split(|&byte| byte == 0).enumerate() {
        if nth > 0 {
            name.extend_from_slice_copy(&[0, u8::MAX]);
        }
        name.extend_from_slice_copy(piece);
    }
    name.extend_from_slice_copy(&[0, 1]);
}

/// The least name above all that start with `prefix`, which ends with a text.
pub(super) fn end_of(prefix: &[u8]) -> OwnedName {
    let mut end = OwnedName::from(prefix);
    end[prefix.len() - 1] += 1;
    end
}

/// The text at the start of `bytes`, and what follows it.
pub(super) fn split_text(mut bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut text = Vec::new();
    loop {
        match *bytes {
            [0, 1, ref rest @ ..] => return Some((text, rest)),
            [0, u8::MAX, ref rest @ ..] => (bytes, _) = (rest, text.push(0)),
            [byte @ 1..=u8::MAX, ref rest @ ..] => (bytes, _) = (rest, text.push(byte)),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kvorum_base::time::Hlc;

    fn id() -> impl Strategy<Value = StreamId> {
        let near = |edge: u64| prop_oneof![0..3u64, edge - 2..edge + 3, u64::MAX - 2..];
        (near(MS_MAX), near(SEQ_MAX)).prop_map(|(ms, seq)| StreamId { ms, seq })
    }

    proptest! {
        #[test]
        fn entry_names_sort_by_id_whatever_their_dots(a in id(), b in id(), dots: [u64; 2]) {
            let [x, y] = [(a, dots[0]), (b, dots[1])]
                .map(|(id, hlc)| with_dot(&entry(id), Dot::new(Hlc(hlc), Actor(1))));
            prop_assert_eq!(entry_id(&x), Some(a));
            prop_assert_eq!(without_dot(&x), &entry(a)[..]);
            prop_assert!(a == b || a.cmp(&b) == x.cmp(&y));
        }

        #[test]
        fn group_names_sort_by_text_and_are_prefix_free(
            texts in proptest::array::uniform2(prop::collection::vec(
                prop::sample::select(&[0u8, 1, 2, 255][..]), 0..4)),
        ) {
            let [a, b] = [0, 1].map(|nth| of_group(PENDING, &texts[nth]));
            prop_assert_eq!(split_text(&a[1..]), Some((texts[0].clone(), &[][..])));
            prop_assert_eq!(a.cmp(&b), texts[0].cmp(&texts[1]));
            prop_assert_eq!(a.starts_with(&b), texts[0] == texts[1]);
        }
    }

    #[test]
    fn names_keep_their_layout() {
        let id = StreamId { ms: 0x0102, seq: 3 };
        assert_eq!(entry(id)[..], [128, 0, 0, 0, 0x10, 0x20, 0, 3, 0, 0, 0, 0]);
        assert_eq!(consumer(b"g\0", b"c")[..], *b"\x03g\0\xff\0\x01c\0\x01");
        assert_eq!(pending(b"g", id)[..], *b"\x04g\0\x01\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03");
        assert_eq!(author(Actor(7))[..], [1, 0, 0, 0, 7]);
    }
}
