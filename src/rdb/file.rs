//! Reads and writes RDB files.

use std::io::{self, BufRead, Write};

use crc::{Digest, Table};

use super::decode::{
    HashTemplates, PartSink, ValueOutcome, read_strings, read_value, skip_module_data,
    skip_module_fields,
};
use super::encode::{put_length, put_string, put_value, type_and_version};
use super::input::RdbInput;
use super::payload::FUNCTIONS_VERSION;
use super::value::RdbValue;
use super::{CRC64, Dialect, opcode};

/// The first version whose files end with a checksum.
const CHECKSUM_VERSION: u16 = 5;

/// Whether `bytes` are the start of an RDB file.
pub fn has_header(bytes: &[u8]) -> bool {
    bytes.starts_with(b"REDIS") || bytes.starts_with(b"VALKEY")
}

/// Whether `bytes` are the start of a file that Valkey has compressed as a whole.
pub fn has_compression_envelope(bytes: &[u8]) -> bool {
    bytes.starts_with(b"VCS")
}

/// What a file says about a key before its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyHeader {
    pub database: u64,
    pub name: Vec<u8>,
    /// Unix milliseconds.
    pub expire_at: Option<u64>,
}

/// A record of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RdbRecord {
    /// A key. [`RdbReader::read_value`] reads its value.
    Key(KeyHeader),
    /// The source text of a function library.
    Library(Vec<u8>),
    /// An auxiliary field and its value.
    Aux(Vec<u8>, Vec<u8>),
    /// Module data that is not a key's value, described. It was skipped, and is not empty.
    ModuleData(String),
}

/// Reads a file record by record.
pub struct RdbReader<R> {
    input: RdbInput<R>,
    dialect: Dialect,
    version: u16,
    database: u64,
    /// The deadline of the next key.
    expire_at: Option<u64>,
    /// The type of the value that comes next, if one does.
    unread_type: Option<u8>,
    templates: HashTemplates,
}

impl<R: BufRead> RdbReader<R> {
    /// Reads the header.
    pub fn open(reader: R) -> io::Result<RdbReader<R>> {
        let mut input = RdbInput::with_checksum(reader);
        let header = input.array::<9>()?;
        let (dialect, digits) = match header.strip_prefix(b"VALKEY") {
            Some(digits) => (Dialect::Valkey, digits),
            None => (Dialect::Redis, header.strip_prefix(b"REDIS").unwrap_or_default()),
        };
        let version = str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let version = version.ok_or_else(|| input.malformed("no RDB header ends"))?;
        input.newer_format = (version > dialect.newest_version()).then_some((dialect, version));
        let (expire_at, unread_type, templates) = (None, None, HashTemplates::new());
        Ok(RdbReader { input, dialect, version, database: 0, expire_at, unread_type, templates })
    }

    /// The number of bytes read.
    pub fn offset(&self) -> u64 {
        self.input.offset()
    }

    /// The next record; `None` at the end, once the checksum is verified. An unread value is
    /// skipped.
    pub fn next_record(&mut self) -> io::Result<Option<RdbRecord>> {
        self.read_value(&mut |_| Ok(()))?;
        let input = &mut self.input;
        loop {
            match input.byte()? {
                opcode::END => return self.verify_checksum().map(|()| None),
                opcode::DATABASE => self.database = input.length()?,
                opcode::EXPIRE_S => {
                    let seconds = i32::from_le_bytes(input.array()?);
                    self.expire_at = Some(u64::try_from(seconds).unwrap_or(0) * 1_000);
                }
                opcode::EXPIRE_MS => self.expire_at = Some(input.time_ms()?.unwrap_or(0)),
                opcode::TABLE_SIZES => input.skip_lengths(2)?,
                opcode::SLOT_SIZES => input.skip_lengths(3)?,
                opcode::IDLE | opcode::RAM_LRU => input.skip_lengths(1)?,
                opcode::FREQUENCY => _ = input.byte()?,
                opcode::AUX => return Ok(Some(RdbRecord::Aux(input.string()?, input.string()?))),
                opcode::FUNCTION => return Ok(Some(RdbRecord::Library(input.string()?))),
                opcode::MODULE_AUX => {
                    if let Some(what) = skip_module_data(input)? {
                        return Ok(Some(RdbRecord::ModuleData(what)));
                    }
                }
                opcode::KEY_METADATA_OR_SLOT_IMPORT if self.dialect == Dialect::Valkey => {
                    input.string()?;
                    (0..input.length()?).try_for_each(|_| input.skip_lengths(2))?;
                }
                opcode::KEY_METADATA_OR_SLOT_IMPORT => {
                    for _ in 0..input.length()? {
                        input.array::<4>()?;
                        skip_module_fields(input)?;
                    }
                    return Ok(Some(RdbRecord::ModuleData("key metadata".into())));
                }
                opcode::HASH_TEMPLATE if self.dialect == Dialect::Redis => {
                    self.templates.insert(input.length()?, read_strings(input)?);
                }
                // Types count up from 0, and opcodes down from 255.
                byte @ 64.. => return Err(input.unknown_type(byte)),
                type_byte => {
                    self.unread_type = Some(type_byte);
                    let (name, expire_at) = (input.string()?, self.expire_at.take());
                    let header = KeyHeader { database: self.database, name, expire_at };
                    return Ok(Some(RdbRecord::Key(header)));
                }
            }
        }
    }

    /// Reads the value of the key that was returned last.
    pub fn read_value(&mut self, sink: PartSink<'_>) -> io::Result<ValueOutcome> {
        let Some(type_byte) = self.unread_type.take() else { return Ok(ValueOutcome::Read) };
        read_value(&mut self.input, type_byte, (self.dialect, &self.templates), sink)
    }

    fn verify_checksum(&mut self) -> io::Result<()> {
        if self.version < CHECKSUM_VERSION {
            return Ok(());
        }
        let computed = self.input.take_checksum();
        match u64::from_le_bytes(self.input.array()?) {
            // `rdbchecksum no`.
            0 => Ok(()),
            stored if Some(stored) == computed => Ok(()),
            _ => Err(self.input.malformed("the data is damaged: wrong checksum")),
        }
    }
}

/// Writes a file key by key.
///
/// The header cannot wait for the keys, so it claims the oldest version that might do. Servers
/// decide by each key's type, so an old one loads the file unless it has a type that is too new.
pub struct RdbWriter<W> {
    out: W,
    dialect: Dialect,
    digest: Digest<'static, u64, Table<16>>,
    database: Option<u64>,
    version_needed: u16,
    record: Vec<u8>,
}

impl<W: Write> RdbWriter<W> {
    /// Writes the header, and the function libraries with these source texts.
    pub fn create(out: W, dialect: Dialect, libraries: &[Vec<u8>]) -> io::Result<RdbWriter<W>> {
        let version_needed = if libraries.is_empty() { 9 } else { FUNCTIONS_VERSION };
        let mut record = match dialect {
            Dialect::Redis => format!("REDIS{version_needed:04}").into_bytes(),
            Dialect::Valkey => b"VALKEY080".to_vec(),
        };
        for text in libraries {
            record.push(opcode::FUNCTION);
            put_string(&mut record, text);
        }
        let digest = CRC64.digest();
        let mut writer = RdbWriter { out, dialect, digest, database: None, version_needed, record };
        writer.write_record()?;
        Ok(writer)
    }

    /// The RDB version that a server must know to load what has been written.
    pub fn version_needed(&self) -> u16 {
        self.version_needed
    }

    /// Writes a key. No key may be written twice.
    pub fn write_key(&mut self, key: &KeyHeader, value: &RdbValue<'_>) -> io::Result<()> {
        if self.database.replace(key.database) != Some(key.database) {
            self.record.push(opcode::DATABASE);
            put_length(&mut self.record, key.database);
        }
        if let Some(at) = key.expire_at {
            self.record.push(opcode::EXPIRE_MS);
            self.record.extend(at.to_le_bytes());
        }
        let (type_byte, version) = type_and_version(value, self.dialect);
        self.version_needed = self.version_needed.max(version);
        self.record.push(type_byte);
        put_string(&mut self.record, &key.name);
        put_value(&mut self.record, value, self.dialect);
        self.write_record()
    }

    /// Writes the end marker and the checksum.
    pub fn finish(mut self) -> io::Result<()> {
        self.record.push(opcode::END);
        self.write_record()?;
        self.out.write_all(&self.digest.finalize().to_le_bytes())?;
        self.out.flush()
    }

    fn write_record(&mut self) -> io::Result<()> {
        self.digest.update(&self.record);
        self.out.write_all(&self.record)?;
        self.record.clear();
        Ok(())
    }
}
