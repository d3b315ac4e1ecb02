//! Tests of the file of changes: its layout, and that damage gives an earlier round or an error.

use std::io::{self, Cursor, Read};

use super::blocks::BlockReader;
use super::catalog::Catalog;
use super::changes::ChangesWriter;
use super::fixtures::{file_of, strings_at};
use super::moment::Moment;
use super::records::KeyEncoder;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::record::Record;

const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/format-1.changes");

/// The keys after the base and after each round, whose times are 0, 10, 20 and so on.
const STATES: [&str; 5] = ["a=1 b=1", "b=2 c=1", "b=2 c=1", "a=3 b=2", "a=4 b=2"];

/// `KEY=VALUE` writes a key, and `KEY` deletes it.
fn block_of(changes: &str) -> (u64, Vec<u8>) {
    let mut block = None;
    let mut encoder = KeyEncoder::new(|it| {
        block = Some((it.keys, it.compressed));
        Ok(())
    });
    for change in changes.split_whitespace() {
        let (mut entry, mut words) = (Entry::new(), change.split('=').map(str::as_bytes));
        let key = words.next().unwrap();
        if let Some(value) = words.next() {
            let put = Mutation::Put { value: value.into(), expire: Expire::Clear };
            entry.apply(&put, Dot::new(Hlc(1), Actor(1)), UnixMs(0)).unwrap();
        }
        encoder.write_change(key, Record::FullState(entry), UnixMs(0)).unwrap();
    }
    encoder.flush().unwrap();
    block.unwrap()
}

fn write_changes() -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = ChangesWriter::after(&mut file, Catalog::default(), 7).unwrap();
    for (round, changes) in (1..).zip(["a b=2 c=1", "", "c a=3", "a=4"]) {
        let users = Vec::from_iter((round >= 3).then(|| b"user u".to_vec()));
        writer.begin_round(Catalog { time_ms: 10 * round, users, ..Catalog::default() }).unwrap();
        let (keys, block) = block_of(changes);
        writer.write_block(&block).and_then(|()| writer.end_round(keys)).unwrap();
    }
    file
}

/// The number of the round that is restored, after a check of its keys.
fn restore(changes: &[u8], until_ms: Option<u64>) -> io::Result<usize> {
    let (base, changes) = (file_of(&[block_of(STATES[0])]), changes.to_vec());
    let open = move || Ok(Box::new(Cursor::new(changes.clone())) as Box<dyn Read>);
    let moment = Moment::find(&base[..], Box::new(open), until_ms)?;
    let keys = strings_at(&base, Some(&moment)).into_iter().map(|(key, it)| format!("{key}={it}"));
    let round = moment.time_ms() as usize / 10;
    assert_eq!(Vec::from_iter(keys).join(" "), STATES[round]);
    Ok(round)
}

#[test]
fn changes_have_their_layout() {
    let content_of = |file: &[u8]| {
        let (header, mut content) = (xxhash_rust::xxh3::xxh3_64(&file[..28]), Vec::new());
        BlockReader::of_endless(&file[28..], header, 28).read_to_end(&mut content).unwrap();
        [&file[..28], &content].concat()
    };
    let expected: [&[u8]; 6] = [
        b"KVCHANGE\x01\0\0\0\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0",
        b"\x0a\0\x01\xff\0\x01a\0\x01\0\0\x01b\0\x012\x01\0\0\x01c\0\x011\0\x03",
        b"\x14\0\0\0",
        b"\x1e\x01\0\x1e\0\0\0\0\0\0\x01\x06user u\0",
        b"\x01\xff\0\x01c\0\x01\0\0\x01a\0\x013\0\x02",
        b"\x28\0\x01\0\0\x01a\0\x014\0\x01",
    ];
    assert_eq!(content_of(&write_changes()), expected.concat());
    assert_eq!(content_of(GOLDEN), expected.concat());
}

#[test]
fn each_time_gives_the_last_round_up_to_it() {
    for until_ms in 0..60 {
        assert_eq!(restore(GOLDEN, Some(until_ms)).unwrap(), (until_ms as usize / 10).min(4));
    }
}

#[test]
fn file_that_is_cut_at_any_byte_gives_its_last_complete_round() {
    let mut rounds =
        Vec::from_iter((0..=GOLDEN.len()).map(|len| restore(&GOLDEN[..len], None).unwrap()));
    assert_eq!(rounds[GOLDEN.len() - 1], 3);
    rounds.dedup();
    assert_eq!(rounds, [0, 1, 2, 3, 4]);
}

#[test]
fn flipped_bit_is_an_error_that_names_the_last_whole_round() {
    for bit in 0..8 * GOLDEN.len() {
        let mut file = GOLDEN.to_vec();
        file[bit / 8] ^= 1 << (bit % 8);
        let whole = restore(&GOLDEN[..bit / 8], None).unwrap();
        let why = restore(&file, None).expect_err("it is damaged").to_string();
        assert!(
            why.contains(&format!("--until 1970-01-01T00:00:00.0{whole}0Z")),
            "bit {bit}: {why}"
        );
        assert_eq!(restore(&file, Some(10 * whole as u64)).unwrap(), whole, "bit {bit}");
    }
}
