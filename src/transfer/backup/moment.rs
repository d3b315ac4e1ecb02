//! The keys of a cluster at one moment: a backup, and the rounds of its [changes](super::changes) up
//! to then.
//!
//! ```text
//!  the base's keys that no round names ─► each other key's last record, unless that deletes it
//! ```
//!
//! So each key is read once, and only the names that have changed are in memory.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read};

use kvorum_rdb::decode::PartSink;
use kvorum_rdb::file::KeyHeader;
use kvorum_value::view::ValueKind;

use super::catalog::{Catalog, format_time};
use super::changes::{ChangesReader, CompleteRounds, RoundsEnd};
use super::reader::BackupReader;

/// Opens a file of changes at its first byte.
pub type OpenChanges = Box<dyn Fn() -> io::Result<Box<dyn Read>>>;

/// The rounds that lead from a base to a moment.
pub struct Moment {
    open: OpenChanges,
    base: Catalog,
    /// That of the last round.
    catalog: Catalog,
    rounds: u64,
    /// For each key that they name, the number of its last record.
    last_records: HashMap<(u64, Vec<u8>), u64>,
    /// Whether an incomplete round follows.
    pub is_cut: bool,
}

impl Moment {
    /// The last moment of a backup's changes, or the last one up to `until_ms`.
    ///
    /// # Errors
    /// A round that may be wanted is damaged. The message names the last good time.
    pub fn find(base: impl Read, open: OpenChanges, until_ms: Option<u64>) -> io::Result<Moment> {
        let (base, _) = BackupReader::open(base)?;
        let CompleteRounds { count, catalog, end, .. } =
            CompleteRounds::read(open()?, &base, until_ms.unwrap_or(u64::MAX))?;
        if let RoundsEnd::Damaged(why) = end {
            let time = format_time(catalog.time_ms);
            let text =
                format!("{why}\nThe changes are whole up to {time}; --until {time} restores that.");
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        let (mut records, mut last_records) =
            (RoundRecords::open(&open, &base, count)?, HashMap::new());
        while let Some((key, _)) = records.next_key()? {
            last_records.insert((key.database, key.name), records.number);
        }
        let is_cut = matches!(end, RoundsEnd::Cut);
        Ok(Moment { open, base, catalog, rounds: count, last_records, is_cut })
    }

    /// Its time. It has no later write.
    pub fn time_ms(&self) -> u64 {
        self.catalog.time_ms
    }

    fn last_record_of(&self, key: &mut KeyHeader) -> Option<u64> {
        let name = (key.database, std::mem::take(&mut key.name));
        let number = self.last_records.get(&name).copied();
        key.name = name.1;
        number
    }
}

/// The records of the first rounds of a file.
struct RoundRecords {
    /// `None` if no round is wanted.
    reader: Option<ChangesReader<Box<dyn Read>>>,
    rounds_left: u64,
    is_in_round: bool,
    /// That of the last record, from 1.
    number: u64,
}

impl RoundRecords {
    fn open(open: &OpenChanges, base: &Catalog, rounds: u64) -> io::Result<RoundRecords> {
        let reader = (rounds > 0).then(|| ChangesReader::open(open()?, base)).transpose()?;
        Ok(RoundRecords { reader, rounds_left: rounds, is_in_round: false, number: 0 })
    }

    fn next_key(&mut self) -> io::Result<Option<(KeyHeader, Vec<ValueKind>)>> {
        while let Some(reader) = self.reader.as_mut().filter(|_| self.rounds_left > 0) {
            if !self.is_in_round && !reader.next_round()? {
                return Err(reader.keys.input.damaged("the changes have lost rounds meanwhile"));
            }
            let record = reader.keys.next_key()?;
            self.is_in_round = record.is_some();
            if self.is_in_round {
                self.number += 1;
                return Ok(record);
            }
            self.rounds_left -= 1;
        }
        Ok(None)
    }
}

/// Reads the keys of a backup, as they are at a moment if there is one.
pub(super) struct MomentReader<'m, R> {
    /// `None` once it is read.
    base: Option<BackupReader<R>>,
    changes: Option<(&'m Moment, RoundRecords)>,
}

impl<'m, R: Read> MomentReader<'m, R> {
    pub(super) fn open(
        base: R,
        moment: Option<&'m Moment>,
    ) -> io::Result<(Catalog, MomentReader<'m, R>)> {
        let (mut catalog, base) = BackupReader::open(base)?;
        let mut reader = MomentReader { base: Some(base), changes: None };
        if let Some(moment) = moment {
            let records = RoundRecords::open(&moment.open, &moment.base, moment.rounds)?;
            reader.changes = Some((moment, records));
            // An interrupted restore must not be continued towards another moment.
            catalog =
                Catalog { id: catalog.id.wrapping_add(moment.rounds), ..moment.catalog.clone() };
        }
        Ok((catalog, reader))
    }

    /// As [`BackupReader::next_key`].
    pub(super) fn next_key(&mut self) -> io::Result<Option<(KeyHeader, Vec<ValueKind>)>> {
        while let Some(base) = &mut self.base {
            let Some((mut key, kinds)) = base.next_key()? else { break };
            if self.changes.as_ref().is_none_or(|(it, _)| it.last_record_of(&mut key).is_none()) {
                return Ok(Some((key, kinds)));
            }
        }
        self.base = None;
        while let Some((moment, records)) = &mut self.changes
            && let Some((mut key, kinds)) = records.next_key()?
        {
            if !kinds.is_empty() && moment.last_record_of(&mut key) == Some(records.number) {
                return Ok(Some((key, kinds)));
            }
        }
        Ok(None)
    }

    /// As [`BackupReader::read_value`].
    pub(super) fn read_value(&mut self, sink: PartSink<'_>) -> io::Result<()> {
        let changes = self.changes.as_mut().and_then(|(_, records)| records.reader.as_mut());
        match (&mut self.base, changes) {
            (Some(base), _) => base.read_value(sink),
            (None, Some(changes)) => changes.keys.read_value(sink),
            (None, None) => Ok(()),
        }
    }
}
