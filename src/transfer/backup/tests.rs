//! Tests of the file: its layout, and that no damage passes or panics.

use std::io::Read;
use std::time::{Duration, Instant};

use fastrand::Rng;

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_rdb::{Dialect, payload};
use kvorum_ring::database::Database;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::record::Record;
use kvorum_value::view::ValueKind;

use super::blocks::{BlockReader, BlockWriter, CONTENT_SIZE_MAX};
use super::catalog::Catalog;
use super::fixtures::{self, Keys, strings_in};
use super::records::{KeyBlock, KeyEncoder};

const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/format-1.backup");
const NOW: UnixMs = UnixMs(1_000);

fn read(file: &[u8]) -> std::io::Result<(Catalog, Keys)> {
    fixtures::read(file, None)
}

fn content_of(file: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    BlockReader::open(file).unwrap().0.read_to_end(&mut content).unwrap();
    content
}

fn encode(keys: &[(&[u8], Mutation<'_>)]) -> Vec<KeyBlock> {
    let mut blocks = Vec::new();
    let mut encoder = KeyEncoder::new(|block| {
        blocks.push(block);
        Ok(())
    });
    for (key, mutation) in keys {
        let mut entry = Entry::new();
        entry.apply(mutation, Dot::new(Hlc(1), Actor(1)), UnixMs(0)).unwrap();
        encoder.write(key, Record::FullState(entry), NOW).unwrap();
    }
    encoder.flush().unwrap();
    blocks
}

fn put(value: &[u8], expire: Expire) -> Mutation<'_> {
    Mutation::Put { value: value.into(), expire }
}

#[test]
fn keys_have_their_layout_and_invisible_ones_are_left_out() {
    let (other, internal) = (Database(3).stored(b"h"), Database::INTERNAL.stored(b"i"));
    let blocks = encode(&[
        (b"s", put(b"ab", Expire::At(UnixMs(2_000)))),
        (b"expired", put(b"ab", Expire::At(NOW))),
        (b"deleted", Mutation::Delete),
        (&internal, put(b"ab", Expire::Clear)),
        (&other, Mutation::edit_one(ValueKind::Hash, Edit::field(&b"f"[..], &b"v"[..]))),
        (b"z", Mutation::edit_one(ValueKind::Zset, Edit::score(&b"m"[..], 2.0))),
    ]);
    let [KeyBlock { compressed, keys: 3, ends_key: true }] = &blocks[..] else {
        panic!("{blocks:?}")
    };
    let expected: [&[u8]; 3] = [
        b"\x01\x00\x00\x01s\xd1\x0f\x02ab",
        b"\x01\x02\x03\x01h\x00\x01\x01f\x01v\x00\x00",
        b"\x01\x04\x00\x01z\x00\x01\x01m\x40\x00",
    ];
    assert_eq!(lz4_flex::block::decompress_size_prepended(compressed).unwrap(), expected.concat());
}

#[test]
fn value_larger_than_a_block_is_cut_and_read_back() {
    let value: Vec<u8> = (0..5 * CONTENT_SIZE_MAX / 2).map(|at| b'a' + (at % 23) as u8).collect();
    let blocks =
        encode(&[(b"long", put(&value, Expire::Clear)), (b"next", put(b"", Expire::Clear))]);
    let shapes: Vec<_> = blocks.iter().map(|block| (block.keys, block.ends_key)).collect();
    assert_eq!(shapes, [(0, false), (0, false), (1, true), (1, true)]);
    let blocks: Vec<_> = blocks.into_iter().map(|block| (block.keys, block.compressed)).collect();
    let strings = strings_in(&blocks);
    assert!(strings["long"].as_bytes() == value && strings["next"].is_empty());
}

#[test]
fn catalog_of_the_golden_file_is_written_as_it_is_read() {
    let (catalog, keys) = read(GOLDEN).unwrap();
    assert!(content_of(GOLDEN).starts_with(&catalog.encode()));
    assert_eq!((catalog.keyspaces.len(), catalog.users.len(), keys.len()), (2, 2, 9));
}

#[test]
fn every_truncation_is_named_as_one() {
    for size in 1..GOLDEN.len() {
        let why = read(&GOLDEN[..size]).expect_err("it is incomplete").to_string();
        assert!(why.contains("truncated"), "{size} bytes: {why}");
    }
}

#[test]
fn other_files_are_named() {
    let files: [(&[u8], _); 4] = [
        (b"", "empty"),
        (b"REDIS0011", "kvorum import"),
        (b"\x1f\x8b", "gzip"),
        (b"KVBACKUP\x03\0\0\0", "format 3"),
    ];
    for (file, text) in files {
        assert!(read(file).expect_err("it is no backup").to_string().contains(text), "{text}");
    }
}

/// Runs seeds from `BACKUP_FUZZ_SEED` on: 2,000, or for `BACKUP_FUZZ_SECONDS`.
fn for_each_seed(check: impl Fn(&mut Rng)) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let end = number("BACKUP_FUZZ_SECONDS").map(|it| Instant::now() + Duration::from_secs(it));
    let (first, mut count) = (number("BACKUP_FUZZ_SEED").unwrap_or(0), 0);
    while end.map_or(count < 2_000, |end| Instant::now() < end) {
        let run = std::panic::AssertUnwindSafe(|| check(&mut Rng::with_seed(first + count)));
        assert!(std::panic::catch_unwind(run).is_ok(), "BACKUP_FUZZ_SEED={}", first + count);
        count += 1;
    }
    println!("{count} seeds passed");
}

fn altered(bytes: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..rng.usize(1..4) {
        let start = rng.usize(..=bytes.len());
        let (end, from) =
            (bytes.len().min(start + rng.usize(..3).pow(5)), rng.usize(..=bytes.len()));
        let new = match rng.u8(..4) {
            0 => vec![rng.u8(..)],
            1 => vec![rng.u8(..7)],
            2 => vec![0xff; rng.usize(..11)],
            _ => bytes[from..].iter().take(rng.usize(..200)).copied().collect(),
        };
        bytes.splice(start..end, new);
    }
    bytes
}

#[test]
fn fuzz_altered_file_is_rejected() {
    for_each_seed(|rng| {
        let file = altered(GOLDEN, rng);
        assert_eq!(read(&file).is_ok(), file == GOLDEN);
    });
}

/// With valid checksums, as only a forged file has them.
#[test]
fn fuzz_altered_content_is_read_or_rejected() {
    let content = content_of(GOLDEN);
    for_each_seed(|rng| {
        let mut file = Vec::new();
        let mut writer = BlockWriter::create(&mut file, 1).unwrap();
        let content = altered(&content, rng);
        content.chunks(rng.usize(1..2_000)).for_each(|part| writer.write_content(part).unwrap());
        writer.finish().unwrap();
        match read(&file) {
            Ok((catalog, keys)) => {
                assert!(catalog.describe().iter().all(|line| !line.contains(char::is_control)));
                let values = keys.iter().flat_map(|(_, values)| values);
                values.for_each(|value| drop(payload::encode(value, Dialect::Redis)));
            }
            Err(why) => assert!(why.to_string().contains("damaged"), "{why}"),
        }
    });
}
