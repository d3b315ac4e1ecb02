//! Moves data between Redis and Kvorum, and in and out of [backups](backup), as a blocking client.
//!
//! ```text
//!  RDB file, PSYNC snapshot, SCAN and DUMP ──▶ loader ──────▶ whole keys ─────┐
//!  append-only file, replication stream ─────▶ replay ──────▶ transactions ───┴─▶ Kvorum
//!  Kvorum ──▶ SCAN and DUMP ──▶ export ──▶ RDB file
//!  Kvorum ──▶ feed ──▶ live_export ──▶ a running Redis
//! ```

#![allow(missing_docs, reason = "the root package does not re-export this crate")]

pub mod backup;
mod bulk_writer;
mod command_split;
mod command_stream;
pub mod connection;
mod deadline;
mod dirty_key_copier;
mod dirty_keys;
mod document_write;
mod emptied_source;
pub mod export;
pub mod feed;
pub mod file;
pub mod follow;
mod indexes;
mod key_list;
mod key_scan;
mod key_write;
pub mod live;
pub mod live_export;
mod loader;
mod progress_marker;
mod psync;
mod receiver;
mod recent_keys;
pub mod region_lag;
mod replay;
pub mod report;
mod scope_map;
pub mod source;
mod source_check;
mod source_info;
mod split_value;
mod spool;
pub mod stop_request;
mod stream_options;
pub mod target;
pub mod verify;
mod write_deadline;

use std::fmt::Display;
use std::io;

use kvorum_runtime::time::unix_time;

fn now_ms() -> u64 {
    unix_time().as_millis() as u64
}

/// Puts `subject` in front of an error's message.
pub fn about(subject: impl Display, why: io::Error) -> io::Error {
    io::Error::new(why.kind(), format!("{subject}: {why}"))
}

/// Bytes from outside, as a message may show them.
fn printable(bytes: &[u8]) -> String {
    const SIZE_MAX: usize = 200;
    let text = bytes[..bytes.len().min(SIZE_MAX)].escape_ascii().to_string().replace("\\'", "'");
    if bytes.len() > SIZE_MAX { text + "..." } else { text }
}

fn describe_key(database: u64, name: &[u8]) -> String {
    match database {
        0 => format!("key \"{}\"", printable(name)),
        _ => format!("key \"{}\" of database {database}", printable(name)),
    }
}

fn parse_number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}
