//! Redis's serialization format (RDB): snapshot files, and the payloads of DUMP and FUNCTION DUMP.
//!
//! ```text
//! file      "REDIS" 4 digits, or "VALKEY" 3 digits │ { opcode … │ type key value } │ 255 │ CRC-64
//! payload   type │ value │ version u16 │ CRC-64
//! ```
//!
//! Reading is streaming: a value is handed over element by element, so a file needs only as much
//! memory as its longest string. Every encoding is read, and only the plainest ones are written.
//!
//! Invariants: a declared length allocates nothing before its bytes have arrived, and every error
//! names its offset. A version number never rejects an input; an unknown type or opcode does.

#![allow(missing_docs, reason = "the root package does not re-export this crate")]

mod bloom;
pub mod decode;
mod document;
pub mod encode;
pub mod file;
pub mod input;
mod packed;
pub mod payload;
mod stream;
#[cfg(test)]
mod tests;
pub mod value;

use crc::{CRC_64_REDIS, Crc, Table};

static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Redis and Valkey give different meanings to the numbers that each has added since they split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    /// Redis, and Valkey up to version 8.
    Redis,
    /// Valkey from version 9.
    Valkey,
}

/// The first RDB version of [`Dialect::Valkey`].
const VALKEY_VERSION: u16 = 80;

impl Dialect {
    const fn name(self) -> &'static str {
        match self {
            Dialect::Redis => "Redis",
            Dialect::Valkey => "Valkey",
        }
    }

    /// The newest RDB version whose types and opcodes are all known.
    const fn newest_version(self) -> u16 {
        match self {
            Dialect::Redis => 15,
            Dialect::Valkey => VALKEY_VERSION,
        }
    }
}

/// The bytes that precede a value.
mod type_byte {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    pub(crate) const ZSET_TEXT_SCORES: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const ZSET: u8 = 5;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const ZSET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_ZIPLIST_NODES: u8 = 14;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const ZSET_LISTPACK: u8 = 17;
    pub(crate) const LIST_NODES: u8 = 18;
    pub(crate) const STREAM_COUNTERS: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_ACTIVE_TIMES: u8 = 21;
    /// Valkey's hash with field expiry. In Redis only release candidates wrote this and the next.
    pub(crate) const HASH_EXPIRY_EARLY: u8 = 22;
    pub(crate) const HASH_LISTPACK_EXPIRY_EARLY: u8 = 23;
    pub(crate) const HASH_EXPIRY: u8 = 24;
    pub(crate) const HASH_LISTPACK_EXPIRY: u8 = 25;
    pub(crate) const STREAM_PRODUCERS: u8 = 26;
    pub(crate) const STREAM_RELEASED: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
    pub(crate) const HASH_TEMPLATE_LISTPACK: u8 = 29;
    pub(crate) const HASH_TEMPLATE_LISTPACK_BY_ID: u8 = 30;
    pub(crate) const HASH_TEMPLATE: u8 = 31;
    pub(crate) const HASH_TEMPLATE_BY_ID: u8 = 32;
}

/// The bytes that precede the other records of a file.
mod opcode {
    /// Redis Enterprise only.
    pub(crate) const RAM_LRU: u8 = 107;
    pub(crate) const HASH_TEMPLATE: u8 = 242;
    /// A module's metadata of the next key in Redis, a running slot import in Valkey.
    pub(crate) const KEY_METADATA_OR_SLOT_IMPORT: u8 = 243;
    pub(crate) const SLOT_SIZES: u8 = 244;
    pub(crate) const FUNCTION: u8 = 245;
    pub(crate) const MODULE_AUX: u8 = 247;
    pub(crate) const IDLE: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const AUX: u8 = 250;
    pub(crate) const TABLE_SIZES: u8 = 251;
    pub(crate) const EXPIRE_MS: u8 = 252;
    pub(crate) const EXPIRE_S: u8 = 253;
    pub(crate) const DATABASE: u8 = 254;
    pub(crate) const END: u8 = 255;
}
