//! The layout, the error rate, growth and the laws of the union.

use std::ops::Range;

use fastrand::Rng;

use crate::editor::{AddError, FilterEditor};
use crate::filter::{BloomFilter, FilterOptions, Growth};
use crate::shape::ItemHash;
use crate::union::union_of;

const SIZE_MAX: usize = 64 << 20;

fn item(number: u64) -> ItemHash {
    ItemHash::of(number.to_string().as_bytes())
}

/// An expansion of 0 stands for NONSCALING.
fn empty(capacity: u64, error_rate: f64, expansion: u32) -> Vec<u8> {
    let growth = Growth { is_scaling: expansion > 0, expansion };
    BloomFilter::empty_string(&FilterOptions { capacity, error_rate, growth }, SIZE_MAX).unwrap()
}

fn add_all(
    string: &mut Vec<u8>,
    items: impl IntoIterator<Item = ItemHash>,
) -> Result<(), AddError> {
    let mut editor = FilterEditor::new(string).unwrap();
    let added = items.into_iter().try_for_each(|item| editor.add(item, SIZE_MAX).map(drop));
    let (size, pieces) = editor.finish();
    string.resize(size, 0);
    pieces.iter().for_each(|(at, bytes)| string[*at..][..bytes.len()].copy_from_slice(bytes));
    added
}

fn parse(string: &[u8]) -> BloomFilter<'_> {
    BloomFilter::parse(string).unwrap()
}

fn answers(filter: &BloomFilter<'_>, numbers: Range<u64>) -> Vec<bool> {
    numbers.map(|number| filter.contains(item(number))).collect()
}

#[test]
fn filter_keeps_its_layout_and_has_the_bits_of_redis() {
    let mut string = empty(2, 0.001, 3);
    add_all(&mut string, [b"a", b"b", b"c", b"d"].map(|text| ItemHash::of(text))).unwrap();
    let expected: [&[u8]; 7] = [
        b"KVBLOOM\x01\x02\0\x01\x03\0\0\0",
        b"\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\xfc\xa9\xf1\xd2Mb@?.\x92\xf4\x14\xfc\xa3/@",
        b"\x0b\0\0\0\x40\0\0\0\0\0\0\0\x08\0\0\0",
        b"\x86D$\x8c\x18R\x19!",
        b"\x02\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\xfc\xa9\xf1\xd2Mb0?G\x01\xcd\x80RC1@",
        b"\x0c\0\0\0\x80\0\0\0\0\0\0\0\x10\0\0\0",
        b"\x14\x01\x80\x82@@! 8\x10\x00\r\x00\xa4\x00\x02",
    ];
    assert_eq!(string.escape_ascii().to_string(), expected.concat().escape_ascii().to_string());
    assert_eq!(parse(&string).encode(), string);
}

#[test]
fn damaged_filter_is_rejected_or_still_usable() {
    let (mut whole, mut rng) = (empty(3, 0.1, 2), Rng::with_seed(1));
    add_all(&mut whole, (0..12).map(item)).unwrap();
    assert!((0..whole.len()).all(|size| BloomFilter::parse(&whole[..size]).is_none()));
    assert!(BloomFilter::parse(&[&whole[..], b"x"].concat()).is_none());
    let mut usable = 0;
    for _ in 0..5_000 {
        let mut string = whole.clone();
        for _ in 0..rng.usize(1..4) {
            string[rng.usize(..whole.len())] = [0, 0xff, rng.u8(..)][rng.usize(..3)];
        }
        if let Some(filter) = BloomFilter::parse(&string) {
            assert!(union_of([filter, parse(&whole)]).unwrap().contains(item(3)));
            if add_all(&mut string, [item(100)]).is_ok() {
                assert!(parse(&string).contains(item(100)));
                usable += 1;
            }
        }
    }
    assert!(usable > 500, "{usable}");
}

#[test]
fn false_positives_at_capacity_keep_the_requested_rate() {
    for (error_rate, expansion, items) in [(0.01, 0, 20_000), (0.1, 0, 20_000), (0.01, 2, 140_000)]
    {
        let mut string = empty(20_000, error_rate, expansion);
        add_all(&mut string, (0..items).map(item)).unwrap();
        let filter = parse(&string);
        assert!(answers(&filter, 0..items).iter().all(|&is_present| is_present));
        let wrong = answers(&filter, items..items + 500_000).into_iter().filter(|&it| it).count();
        let rate = wrong as f64 / 500_000.0;
        assert!((0.5 * error_rate..1.1 * error_rate).contains(&rate), "{rate} for {error_rate}");
    }
}

#[test]
fn filter_without_room_refuses_only_new_items() {
    for (expansion, error) in [(0, AddError::Full), (u32::MAX, AddError::TooLarge)] {
        let mut string = empty(2, 0.001, expansion);
        add_all(&mut string, (0..2).map(item)).unwrap();
        let before = string.clone();
        assert_eq!(add_all(&mut string, (0..3).map(item)), Err(error));
        assert_eq!(string, before);
    }
    let mut string = empty(1, 0.5, 1);
    assert_eq!(add_all(&mut string, (0..5_000).map(item)), Err(AddError::TooLarge));
    assert!(parse(&string).layers().len() > 1_000);
    let huge = FilterOptions { capacity: i64::MAX as u64, ..FilterOptions::default() };
    assert_eq!(BloomFilter::empty_string(&huge, usize::MAX), None);
}

#[test]
fn union_keeps_all_items_and_is_associative_commutative_and_idempotent() {
    for seed in 0..300 {
        let rng = &mut Rng::with_seed(seed);
        let added = [(); 3].map(|()| rng.u64(..200)).map(|first| first..first + rng.u64(..150));
        let strings = added.clone().map(|numbers| {
            let (capacity, error_rate) = ([5, 6, 40][rng.usize(..3)], [0.1, 0.05][rng.usize(..2)]);
            let mut string = empty(capacity, error_rate, rng.u32(1..4));
            add_all(&mut string, numbers.map(item)).unwrap();
            string
        });
        let [a, b, c] = [0, 1, 2].map(|nth| parse(&strings[nth]));
        let join = |one, other| union_of([one, other]).unwrap();
        let left = join(join(a.clone(), b.clone()), c.clone());
        let right = join(join(c.clone(), b.clone()), a.clone());
        let again = join(join(left.clone(), b), right.clone());
        let [expected, others @ ..] = [&left, &right, &again].map(|it| answers(it, 0..1_000));
        assert_eq!(others, [expected.clone(), expected], "seed {seed}");
        assert!(added.into_iter().flatten().all(|it| left.contains(item(it))), "seed {seed}");
        assert_eq!(join(left.clone(), left.clone()), left, "seed {seed}");
        assert_eq!((left.growth(), right.growth()), (c.growth(), a.growth()));
    }
}

#[test]
fn union_estimates_the_count_of_overlapping_layers() {
    let [one, other] = [0..4_000, 2_000..7_000].map(|numbers| {
        let mut string = empty(10_000, 0.01, 2);
        add_all(&mut string, numbers.map(item)).map(|()| string).unwrap()
    });
    let count = union_of([parse(&one), parse(&other)]).unwrap().count();
    assert!(count.abs_diff(7_000) < 140, "{count}");
}
