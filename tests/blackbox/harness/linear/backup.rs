//! Takes a backup as `kvorum backup` does, and reads its strings by the documented format.

use std::collections::BTreeMap;
use std::io;

use crate::support::client::{Client, Value};

/// The strings of the backup that a connection has started. `None` if it has failed.
pub(crate) fn read_strings(client: &mut Client) -> io::Result<Option<BTreeMap<Vec<u8>, Vec<u8>>>> {
    let mut content = Vec::new();
    loop {
        let Value::Array(items) = client.run("KV.BACKUP NEXT")? else { return Ok(None) };
        let [_, Value::Bulk(block)] = &items[..] else { return Ok(Some(strings_in(&content))) };
        content.extend(lz4_flex::block::decompress_size_prepended(block).expect("LZ4"));
    }
}

fn number(rest: &mut &[u8]) -> usize {
    let length = rest.iter().position(|byte| byte & 0x80 == 0).expect("a varint") + 1;
    let digits = rest.split_off(..length).expect("it was found");
    digits.iter().rev().fold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7f))
}

fn string(rest: &mut &[u8]) -> Vec<u8> {
    let length = number(rest);
    rest.split_off(..length).expect("a whole string").to_vec()
}

/// The workloads have only strings, lists, and documents, which count as strings.
fn strings_in(mut content: &[u8]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let (rest, mut strings) = (&mut content, BTreeMap::new());
    while !rest.is_empty() {
        let kinds: Vec<usize> = (0..number(rest)).map(|_| number(rest)).collect();
        let (_database, key, _expiry) = (number(rest), string(rest), number(rest));
        for kind in kinds {
            match kind {
                0 | 6 => drop(strings.insert(key.clone(), string(rest))),
                1 => {
                    while number(rest) == 1 {
                        string(rest);
                    }
                }
                _ => panic!("{} has type {kind}", key.escape_ascii()),
            }
        }
    }
    strings
}
