//! A backup to which keys are added over time (sans-I/O). A node keeps what it sets aside in one.
//!
//! ```text
//!   header │ catalog │ keys │ keys │ ending
//!                                  ▲ the next keys overwrite the ending, and a new one follows
//! ```
//!
//! The file is whole after each ending. [`GrowingBackup::recover`] finds the last whole key of one
//! that a crash has cut.

use std::io::{self, Read};

use super::blocks::BlockWriter;
use super::catalog::Catalog;
use super::reader::BackupReader;
use super::records::{KeyBlock, end_record};

/// The end of the keys in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GrowingBackup {
    /// Where the next bytes go.
    pub offset: u64,
    /// How many keys precede that.
    pub keys: u64,
    checksum: u64,
}

impl GrowingBackup {
    /// Begins a file, and returns its first bytes. A restore prints `warning`.
    pub fn begin(cluster: &str, time_ms: u64, warning: &str) -> (GrowingBackup, Vec<u8>) {
        let catalog = Catalog {
            id: fastrand::u64(..),
            time_ms,
            cluster: cluster.into(),
            release: env!("CARGO_PKG_VERSION").into(),
            warnings: vec![warning.into()],
            ..Catalog::default()
        };
        let mut bytes = Vec::new();
        let mut writer =
            BlockWriter::create(&mut bytes, catalog.version()).expect("a vector takes any bytes");
        writer.write_content(&catalog.encode()).expect("a vector takes any bytes");
        (GrowingBackup { offset: writer.size, keys: 0, checksum: writer.checksum }, bytes)
    }

    /// Adds a block, and returns the bytes to write at the offset that it had before.
    pub fn append(&mut self, block: &KeyBlock) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = BlockWriter::resume(&mut bytes, self.checksum, self.offset);
        writer.write_compressed(&block.compressed).expect("a vector takes any bytes");
        (self.offset, self.checksum) = (writer.size, writer.checksum);
        self.keys += block.keys;
        bytes
    }

    /// The bytes at the offset with which the file ends.
    pub fn ending(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = BlockWriter::resume(&mut bytes, self.checksum, self.offset);
        let written = writer.write_content(&end_record(self.keys)).and_then(|()| writer.finish());
        written.expect("a vector takes any bytes");
        bytes
    }

    /// The last place in a file at which a block ends with a whole key.
    ///
    /// # Errors
    /// The input fails, or has no whole catalog.
    pub fn recover(input: impl Read) -> io::Result<GrowingBackup> {
        let (_, mut reader) = BackupReader::open(input)?;
        let (mut end, mut keys) = (GrowingBackup::default(), 0);
        while unless_damaged(reader.skip_values())?.is_some() {
            if let Some((offset, checksum)) = reader.block_end() {
                end = GrowingBackup { offset, keys, checksum };
            }
            let Some(Some(_)) = unless_damaged(reader.next_key())? else { break };
            keys += 1;
        }
        Ok(end)
    }
}

/// `None` in place of the error that the file is damaged or truncated.
fn unless_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(why) if why.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::id::Actor;
    use kvorum_base::time::{Dot, Hlc, UnixMs};
    use kvorum_value::compressed::PackedBytes;
    use kvorum_value::plain_string::PlainString;
    use kvorum_value::record::Record;

    use super::super::records::KeyEncoder;
    use super::*;

    fn count_keys(file: &[u8]) -> io::Result<u64> {
        let ((_, mut reader), mut keys) = (BackupReader::open(file)?, 0);
        while reader.next_key()?.is_some() {
            keys += 1;
        }
        Ok(keys)
    }

    #[test]
    fn file_that_is_cut_anywhere_keeps_its_whole_blocks() {
        let (mut backup, mut file) = GrowingBackup::begin("test", 1, "set aside");
        let mut ends = vec![backup];
        for key in [&b"a"[..], b"b", b"c"] {
            let mut encoder = KeyEncoder::new(|block| {
                file.extend(backup.append(&block));
                Ok(())
            });
            let value = PackedBytes { raw_len: 1, lz4: false, bytes: b"v" };
            let dot = Dot::new(Hlc(1), Actor(1));
            let plain = PlainString { dot, n: 1, expire_at: None, value };
            encoder.write(key, Record::Plain(plain), UnixMs(1)).unwrap();
            encoder.flush().unwrap();
            ends.push(backup);
        }
        file.extend(backup.ending());
        assert_eq!(count_keys(&file).unwrap(), 3);
        for cut in ends[0].offset..=file.len() as u64 {
            let found = GrowingBackup::recover(&file[..cut as usize]).unwrap();
            assert_eq!(Some(&found), ends.iter().rfind(|end| end.offset <= cut));
            let repaired = [&file[..found.offset as usize], &found.ending()].concat();
            assert_eq!(count_keys(&repaired).unwrap(), found.keys);
        }
    }
}
