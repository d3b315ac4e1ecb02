//! The file of the rounds that follow a backup. It only grows.
//!
//! ```text
//! file      "KVCHANGE" │ version u32 │ id of the base u64 │ history u64 │ block …
//! content   round …
//! round     time │ 0, or a version and a catalog │ key or deletion … │ 0 │ their number
//! deletion  1 │ 255 │ database │ name │ 0
//! ```
//!
//! The [blocks](super::blocks), [keys](super::records) and [catalog](super::catalog) are those of a
//! backup, but the file is endless. Each round begins a block. A round has a catalog if that has
//! changed. The history is the id of the cluster's oldest one, which a cluster that has lost all its
//! data no longer has.
//!
//! Invariants: times rise from round to round, and a round has no write from after its time.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use xxhash_rust::xxh3::xxh3_64;

use kvorum_base::wire::WireWrite;

use super::blocks::{BlockReader, BlockWriter};
use super::catalog::Catalog;
use super::create::write_backup;
use super::reader::BackupReader;
use super::records::end_record;
use crate::feed::connection::{FeedConnection, RoundStart, RoundSummary};
use crate::report::TransferReport;

/// The first bytes of such a file.
pub(super) const MAGIC: &[u8; 8] = b"KVCHANGE";
const VERSION: u32 = 1;

pub(super) const HEADER_SIZE: usize = 28;

/// The header without the history.
fn header_of(base: &Catalog) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), &base.id.to_le_bytes()].concat()
}

/// The history in the header of a file.
pub(super) fn read_history(mut input: impl Read) -> io::Result<u64> {
    let mut header = [0; HEADER_SIZE];
    input.read_exact(&mut header)?;
    Ok(u64::from_le_bytes(*header.last_chunk().expect("it is long enough")))
}

/// Writes the base that has begun as a backup, and returns its size.
pub fn write_base(
    feed: &mut FeedConnection,
    start: &RoundStart,
    out: impl Write,
    report: &mut TransferReport,
) -> io::Result<u64> {
    write_backup(&start.catalog, &mut || feed.next_block(), out, report)
}

/// Appends rounds to a file.
pub struct ChangesWriter<W> {
    blocks: BlockWriter<W>,
    /// The last one that was written, with the time of the last round.
    catalog: Catalog,
}

impl<W: Write> ChangesWriter<W> {
    /// Begins the file for the changes after `base`.
    pub fn create(out: W, base: &RoundStart) -> io::Result<ChangesWriter<W>> {
        let oldest = base.history.first().and_then(|id| str::from_utf8(id).ok());
        let history = oldest.and_then(|id| u64::from_str_radix(id, 16).ok());
        ChangesWriter::after(out, base.catalog.clone(), history.unwrap_or_default())
    }

    pub(super) fn after(
        mut out: W,
        catalog: Catalog,
        history: u64,
    ) -> io::Result<ChangesWriter<W>> {
        let header = [&header_of(&catalog)[..], &history.to_le_bytes()].concat();
        out.write_all(&header)?;
        let blocks = BlockWriter::of_endless(out, xxh3_64(&header), header.len() as u64);
        Ok(ChangesWriter { blocks, catalog })
    }

    /// Writes the round that has begun. After an error, the file must get no other.
    pub fn append(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
    ) -> io::Result<RoundSummary> {
        self.begin_round(start.catalog)?;
        let summary = feed.read_keys(&mut |_, block| self.blocks.write_compressed(block), None)?;
        self.end_round(summary.written + summary.deleted).map(|()| summary)
    }

    pub(super) fn begin_round(&mut self, mut catalog: Catalog) -> io::Result<()> {
        self.catalog.time_ms = catalog.time_ms.max(self.catalog.time_ms + 1);
        (catalog.id, catalog.time_ms) = (self.catalog.id, self.catalog.time_ms);
        let mut head = Vec::new();
        head.put_varint(catalog.time_ms);
        head.put_u8(if catalog == self.catalog { 0 } else { catalog.version() });
        if catalog != self.catalog {
            head.extend(catalog.encode());
            self.catalog = catalog;
        }
        self.blocks.write_content(&head)
    }

    #[cfg(test)]
    pub(super) fn write_block(&mut self, compressed: &[u8]) -> io::Result<()> {
        self.blocks.write_compressed(compressed)
    }

    pub(super) fn end_round(&mut self, records: u64) -> io::Result<()> {
        self.blocks.write_content(&end_record(records))
    }

    /// The bytes so far.
    pub fn size(&self) -> u64 {
        self.blocks.size
    }

    /// Where they have gone.
    pub fn output(&self) -> &W {
        &self.blocks.out
    }
}

/// Reads such a file, round by round.
pub(super) struct ChangesReader<R> {
    pub(super) keys: BackupReader<R>,
    /// That of the last round that has begun, with its time.
    pub(super) catalog: Catalog,
}

impl<R: Read> ChangesReader<R> {
    /// A file that is cut within its header has no rounds.
    pub(super) fn open(mut input: R, base: &Catalog) -> io::Result<ChangesReader<R>> {
        let (expected, mut header) = (header_of(base), Vec::new());
        input.by_ref().take(HEADER_SIZE as u64).read_to_end(&mut header)?;
        let problem = match header.iter().zip(&expected).position(|(found, own)| found != own) {
            None => {
                let blocks = BlockReader::of_endless(input, xxh3_64(&header), header.len() as u64);
                let keys = BackupReader::of_changes(blocks);
                return Ok(ChangesReader { keys, catalog: base.clone() });
            }
            Some(..8) => "this is not a file of changes, or it is damaged",
            Some(8..12) => "the changes are damaged, or need a later release",
            Some(_) => "the changes are damaged, or belong to another backup",
        };
        Err(io::Error::new(ErrorKind::InvalidData, problem))
    }

    /// Begins the next round, whose keys are then read to their end. Returns `false` after the last.
    pub(super) fn next_round(&mut self) -> io::Result<bool> {
        let input = &mut self.keys.input;
        if input.fill_buf()?.is_empty() {
            return Ok(false);
        }
        let time_ms = input.number()?;
        if time_ms <= self.catalog.time_ms {
            return Err(input.damaged("a round is out of order"));
        }
        if let version @ 1.. = input.byte()? {
            self.catalog = Catalog::read(input, version)?;
        }
        self.catalog.time_ms = time_ms;
        Ok(true)
    }
}

/// Why the complete rounds of a file end.
#[derive(Debug)]
pub(super) enum RoundsEnd {
    /// The file ends after a round, or the next one is later than wanted.
    Clean,
    /// The file ends within a round.
    Cut,
    Damaged(io::Error),
}

/// The complete rounds of a file, up to some time.
#[derive(Debug)]
pub(super) struct CompleteRounds {
    pub(super) count: u64,
    /// That of the last one, with its time.
    pub(super) catalog: Catalog,
    pub(super) end: RoundsEnd,
    /// The most deletions in a round, and the time of the round before it.
    pub(super) most_deleted: (u64, u64),
}

impl CompleteRounds {
    /// Verifies the rounds whose time is at most `until_ms`.
    pub(super) fn read(
        input: impl Read,
        base: &Catalog,
        until_ms: u64,
    ) -> io::Result<CompleteRounds> {
        let (catalog, end) = (base.clone(), RoundsEnd::Clean);
        let mut rounds = CompleteRounds { count: 0, catalog, end, most_deleted: (0, 0) };
        if base.time_ms >= until_ms {
            return Ok(rounds);
        }
        let mut is_cut = false;
        let read = ChangesReader::open(input, base).and_then(|mut reader| {
            rounds
                .add(&mut reader, until_ms)
                .inspect_err(|_| is_cut = reader.keys.input.has_ended())
        });
        rounds.end = match read {
            Ok(()) => RoundsEnd::Clean,
            Err(why) if why.kind() != ErrorKind::InvalidData => return Err(why),
            Err(_) if is_cut => RoundsEnd::Cut,
            Err(why) => RoundsEnd::Damaged(why),
        };
        Ok(rounds)
    }

    fn add(&mut self, reader: &mut ChangesReader<impl Read>, until_ms: u64) -> io::Result<()> {
        // Damage after the wanted round must not matter.
        while self.catalog.time_ms < until_ms
            && reader.next_round()?
            && reader.catalog.time_ms <= until_ms
        {
            let mut deleted = 0;
            while let Some((_, kinds)) = reader.keys.next_key()? {
                deleted += u64::from(kinds.is_empty());
            }
            self.most_deleted = self.most_deleted.max((deleted, self.catalog.time_ms));
            self.catalog.clone_from(&reader.catalog);
            self.count += 1;
        }
        Ok(())
    }
}
