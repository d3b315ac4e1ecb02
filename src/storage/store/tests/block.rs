//! Tests that blocks round-trip their content and report their size correctly.

use proptest::prelude::*;

use crate::log::position::LogPosition;
use kvorum_base::hash::Digest;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_value::compressed::PackedBytes;
use kvorum_value::plain_string::PlainString;

use crate::store::block::{Block, ColdEntry, ColdPlain, Encoding};
use crate::store::footprint::{Footprint, size_class};
use kvorum_value::view::ValueKind;

fn plain_of<'a>(
    hlc: u64,
    actor: u32,
    n: u32,
    expire: Option<u64>,
    raw_len: Option<u32>,
    bytes: &'a [u8],
) -> PlainString<'a> {
    PlainString {
        dot: Dot::new(Hlc(hlc), Actor(actor)),
        n,
        expire_at: expire.map(UnixMs),
        value: PackedBytes {
            raw_len: raw_len.unwrap_or(bytes.len() as u32),
            lz4: raw_len.is_some(),
            bytes,
        },
    }
}

#[test]
fn small_string_has_sixteen_bytes_of_overhead() {
    let plain = plain_of(1, 1, 1, None, None, &[7; 64]);
    assert_eq!(Block::plain(0, &[1; 16], &plain, None).size(), 16 + 64 + 16);
    assert_eq!(size_of::<Block>(), 7);
    let located = Block::plain(0, &[1; 16], &plain, Some(LogPosition::default()));
    assert_eq!(located.size(), 16 + 64 + 24);
    let cold = Block::cold_plain(0, &[1; 16], &plain, 64, LogPosition::default());
    assert_eq!(cold.size(), 16 + 24);
    assert_eq!(located.footprint(), Footprint { bytes: 112, min_bytes: 48 });
    assert_eq!(cold.footprint(), Footprint { bytes: 48, min_bytes: 48 });
}

#[test]
fn size_classes_match_allocator() {
    let classes = [16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512];
    for size in 1..=512 {
        let class = classes.into_iter().find(|class| *class >= size);
        assert_eq!(Some(size_class(size)), class, "{size}");
    }
    let large = [16 << 10, (16 << 10) + 1, 1 << 20, (1 << 20) + 1].map(size_class);
    assert_eq!(large, [16 << 10, 20 << 10, 1 << 20, 1280 << 10]);
}

#[test]
fn visited_flag_ignores_first_access_after_load() {
    let plain = plain_of(1, 1, 1, None, None, b"v");
    let block = Block::plain(9, b"k", &plain, None).mark_just_loaded();
    block.visit();
    assert!(!block.is_visited());
    block.visit();
    assert!(block.is_visited() && block.take_visited() && !block.take_visited());
    let block = block.mark_just_loaded();
    assert!(block.take_visited() && !block.take_visited());
    block.visit();
    assert!(block.is_visited());
    assert_eq!((block.key(), block.encoding()), (&b"k"[..], Encoding::Plain(plain)));
}

proptest! {
    #[test]
    fn block_round_trips(
        hash: u64,
        key in proptest::collection::vec(any::<u8>(), 0..400),
        value in proptest::collection::vec(any::<u8>(), 0..600),
        other in proptest::collection::vec(any::<u8>(), 0..600),
        (hlc, actor, n) in any::<(u64, u32, u32)>(),
        small_n in 0u32..512,
        expire: Option<u64>,
        raw_len: Option<u32>,
        position in proptest::option::of(any::<(u32, u32)>()),
        (no_deltas, visible, alive) in any::<(bool, bool, bool)>(),
        kind in 0usize..5,
    ) {
        let position = position.map(|(segment, offset)| LogPosition { segment, offset });
        let plain = plain_of(hlc, actor, n, expire, raw_len, &value);
        let mut block = Block::plain(hash, &key, &plain, position);
        prop_assert!(block.has_key(hash, &key));
        prop_assert_eq!(block.tag(), (hash >> 56) as u8);
        prop_assert_eq!(block.encoding(), Encoding::Plain(plain));
        prop_assert_eq!((block.position(), block.has_no_deltas()), (position, true));
        // Overwritten in place if all lengths are unchanged, and untouched otherwise.
        let mut at = position;
        for (bytes, n) in [(&value, small_n), (&other, n)] {
            let next = plain_of(hlc ^ 5, actor ^ 3, n, expire.map(|e| e ^ 1), raw_len, bytes);
            let before = format!("{:?}", block.encoding());
            block.visit();
            let moved = LogPosition { segment: n, offset: 7 };
            if block.overwrite(&next, moved) {
                prop_assert_eq!(block.encoding(), Encoding::Plain(next));
                at = at.map(|_| moved);
            } else {
                prop_assert_eq!(format!("{:?}", block.encoding()), before);
            }
            prop_assert_eq!(block.position(), at);
            prop_assert_eq!(block.key(), &key[..]);
        }
        let base = position.unwrap_or_default();
        let mut entry = Block::entry(hash, &key, &other, base, no_deltas);
        prop_assert_eq!(entry.encoding(), Encoding::Entry(&other));
        prop_assert_eq!(entry.key(), &key[..]);
        prop_assert_eq!((entry.position(), entry.has_no_deltas()), (Some(base), no_deltas));
        let moved = LogPosition { segment: n, offset: 9 };
        entry.record_state_frame(moved);
        prop_assert_eq!(entry.encoding(), Encoding::Entry(&other));
        prop_assert_eq!((entry.position(), entry.has_no_deltas()), (Some(moved), true));

        let stub = PlainString { value: PackedBytes { bytes: &[], ..plain.value }, ..plain };
        let mut cold = Block::cold_plain(hash, &key, &plain, value.len(), base);
        let form = Encoding::ColdPlain(ColdPlain {
            plain: PlainString { value: PackedBytes { bytes: &[], ..stub.value }, dot: stub.dot, ..stub },
            len: value.len(),
        });
        prop_assert_eq!((cold.encoding(), cold.position()), (form, Some(base)));
        prop_assert!(cold.is_cold() && cold.has_no_deltas() && cold.has_key(hash, &key));
        prop_assert!(!cold.overwrite(&plain, base));
        let taken = cold.footprint().bytes;
        prop_assert_eq!(cold.footprint().min_bytes, taken);
        prop_assert!(block.is_cold() || block.footprint().min_bytes <= block.footprint().bytes);

        let stub = ColdEntry {
            digest: Digest(u128::from(hlc) << 64 | 5),
            state_digest: Digest(u128::from(hash)),
            hlc_max: Hlc(hlc),
            kind: ValueKind::ALL[kind],
            visible,
            alive,
            raw_len: n,
            expire_at: expire.map(UnixMs),
            len: other.len(),
        };
        let cold = Block::cold_entry(hash, &key, &stub, base);
        prop_assert_eq!((cold.encoding(), cold.position()), (Encoding::ColdEntry(stub), Some(base)));
        prop_assert!(cold.is_cold() && cold.has_no_deltas() && cold.has_key(hash, &key));
        let least = entry.footprint().min_bytes;
        prop_assert!(cold.footprint().bytes <= least || entry.footprint().bytes == least);
    }
}
