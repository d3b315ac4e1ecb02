//! Reads an encoded entry without building an [`Entry`]. Commands need no causal context, and a
//! string is borrowed instead of copied.

use kvorum_base::hash::HashSeed;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::Cursor;
use kvorum_causality::context::CausalContext;

use super::collection::{Collection, Trust};
use super::collection_view::CollectionView;
use super::entry::{Entry, HAS_STRING, decode_meta};
use super::packed_value::NO_DATA;
use super::register::Register;
use super::view::{KeyView, ValueKind, ViewValue};

/// What commands see at `now` of an entry that this process has encoded.
///
/// # Panics
/// As [`Entry::decode_trusted`].
pub fn view_encoded(bytes: &[u8], now: UnixMs) -> Option<KeyView<'_>> {
    let cursor = &mut Cursor::new(bytes);
    CausalContext::skip(cursor).expect("a stored context decodes");
    if cursor.rest() == NO_DATA {
        return None;
    }
    view_single_version(cursor, now).or_else(|| Entry::decode_trusted(bytes).into_view(now))
}

/// The view of an entry that has one visible value and no concurrent versions; `None` for others.
#[inline]
fn view_single_version<'a>(cursor: &mut Cursor<'a>, now: UnixMs) -> Option<KeyView<'a>> {
    if cursor.varint() != Ok(1) {
        return None;
    }
    let meta = decode_meta(cursor).ok()?;
    let expire_at = meta.specified_expiry();
    if expire_at.is_some_and(|at| at <= now) {
        return None;
    }
    let value = match (cursor.u8().ok()?, meta.kind) {
        (HAS_STRING, ValueKind::String) => match Register::decode_single(&mut { *cursor }) {
            Some(value) => ViewValue::Stored(value),
            None => match Register::decode(cursor).ok()?.view_value()? {
                ViewValue::Computed(sum) => ViewValue::Computed(sum),
                _ => return None,
            },
        },
        (1, kind) => {
            let collection = Collection::decode(cursor, HashSeed(0), Trust::Trusted).ok()?;
            if collection.kind() != kind || !collection.is_visible(now) {
                return None;
            }
            ViewValue::Collection(CollectionView::owned(collection, now))
        }
        _ => return None,
    };
    Some(KeyView { kind: meta.kind, expire_at, memory: 0, value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mutation::{Amount, Edit, Expire, Mutation};
    use kvorum_base::id::Actor;
    use kvorum_base::time::{Dot, Hlc};

    fn mutation() -> impl Strategy<Value = Mutation<'static>> {
        let expiry = || prop::option::of((1..40u64).prop_map(UnixMs));
        let field = |(name, expire_at): (u8, _)| {
            let edit = Edit::Set { name: vec![name].into(), value: vec![name].into(), expire_at };
            Mutation::edit_one(ValueKind::Hash, edit)
        };
        prop_oneof![
            (0..400usize, expiry()).prop_map(|(len, at)| Mutation::Put {
                value: vec![b'1'; len].into(),
                expire: at.map_or(Expire::Clear, Expire::At),
            }),
            Just(Mutation::Delete),
            Just(Mutation::Increment(Amount::Int(1))),
            expiry().prop_map(Mutation::Expire),
            (0..2u8, expiry()).prop_map(field),
            Just(Mutation::edit_one(ValueKind::Set, Edit::member(&b"m"[..]))),
        ]
    }

    /// Makes views comparable, however they hold their string.
    fn normalized(mut view: KeyView<'_>) -> KeyView<'_> {
        if view.kind == ValueKind::String {
            view.value = ViewValue::Computed(view.value.string().into_owned());
        }
        view
    }

    proptest! {
        #[test]
        fn view_equals_that_of_the_decoded_entry(
            steps in prop::collection::vec((0..2usize, mutation(), any::<bool>()), 1..12),
        ) {
            let mut replicas = [Entry::new(), Entry::new()];
            for (ms, (writer, mutation, is_merged)) in (1..).zip(steps) {
                let (now, other) = (UnixMs(ms), replicas[1 - writer].clone());
                let entry = &mut replicas[writer];
                let is_other_type = |kind| entry.visible(now).is_some_and(|seen| seen.0 != kind);
                if matches!(&mutation, Mutation::Edit(edits) if is_other_type(edits.kind)) {
                    continue;
                }
                let dot = Dot::new(Hlc::at(now), Actor(1 + writer as u32));
                // The second writer is a fallback replica, which may leave the TTL unspecified.
                match writer {
                    0 => entry.apply(&mutation, dot, now),
                    _ => entry.apply_as_fallback(&mutation, dot, now, None),
                }?;
                if is_merged {
                    entry.merge(&other);
                }
                let mut bytes = Vec::new();
                entry.encode(&mut bytes);
                for now in [ms, ms + 10, 40].map(UnixMs) {
                    let expected = entry.clone().into_view(now);
                    prop_assert_eq!(view_encoded(&bytes, now).map(normalized), expected);
                }
            }
        }
    }

    #[test]
    fn string_with_a_new_ttl_is_borrowed() {
        let (mut entry, mut bytes) = (Entry::new(), Vec::new());
        let put = Mutation::Put { value: b"text".into(), expire: Expire::Clear };
        for (hlc, mutation) in (1..).zip([put, Mutation::Expire(Some(UnixMs(9)))]) {
            entry.apply(&mutation, Dot::new(Hlc(hlc), Actor(1)), UnixMs(0)).unwrap();
        }
        entry.encode(&mut bytes);
        let view = view_encoded(&bytes, UnixMs(0)).unwrap();
        assert!(matches!(view.value, ViewValue::Stored(packed) if packed.bytes == b"text"));
    }
}
