//! Backup files in memory, for unit tests and simulations.

use std::collections::BTreeMap;
use std::io;

use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::value::RdbValue;

use super::blocks::BlockWriter;
use super::catalog::Catalog;
use super::moment::{Moment, MomentReader};
use super::records::end_record;

pub(super) type Keys = Vec<(KeyHeader, Vec<RdbValue<'static>>)>;

pub(super) fn read(file: &[u8], moment: Option<&Moment>) -> io::Result<(Catalog, Keys)> {
    let ((catalog, mut reader), mut keys) = (MomentReader::open(file, moment)?, Keys::new());
    while let Some((key, kinds)) = reader.next_key()? {
        let mut values = vec![None; kinds.len()];
        for value in &mut values {
            reader.read_value(&mut |part| {
                RdbValue::append(value, part);
                Ok(())
            })?;
        }
        keys.push((key, values.into_iter().flatten().collect()));
    }
    Ok((catalog, keys))
}

/// A backup of replies to KV.BACKUP NEXT, with an empty catalog.
pub fn file_of(blocks: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = BlockWriter::create(&mut file, 1).unwrap();
    writer.write_content(&Catalog::default().encode()).unwrap();
    blocks.iter().for_each(|(_, block)| writer.write_compressed(block).unwrap());
    writer.write_content(&end_record(blocks.iter().map(|(keys, _)| keys).sum())).unwrap();
    writer.finish().unwrap();
    file
}

/// The visible strings in replies to KV.BACKUP NEXT, by key. No key may come twice.
pub fn strings_in(blocks: &[(u64, Vec<u8>)]) -> BTreeMap<String, String> {
    strings_at(&file_of(blocks), None)
}

/// The same in a backup, or at a moment of its changes.
pub fn strings_at(file: &[u8], moment: Option<&Moment>) -> BTreeMap<String, String> {
    let (mut strings, text) =
        (BTreeMap::new(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into());
    for (key, values) in read(file, moment).unwrap().1 {
        let Some(RdbValue::String(value)) = values.last() else { panic!("{key:?} is no string") };
        assert_eq!(strings.insert(text(&key.name), text(value)), None, "{key:?} comes twice");
    }
    strings
}
