//! Writes a backup from the replies of one node to KV.BACKUP.
//!
//! The instants of a backup are in the memory of its sources. So when one of those restarts, or the
//! node that collects from them, the backup begins again from its first byte.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};

use bytes::Bytes;

use crate::connection::{Requester, is_temporary, map_field};
use crate::key_scan::{call_patiently, libraries};
use crate::report::TransferReport;
use crate::target::{OUTAGE_MAX, RetryTimer, TargetCluster};
use crate::{about, now_ms, printable};
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::size::format_bytes;
use kvorum_net::resp_connection::RespConnection;
use kvorum_resp::value::RespValue;

use super::blocks::BlockWriter;
use super::catalog::Catalog;
use super::records::end_record;

/// What a node's error says if another attempt would not help.
pub const SOURCE_FAILED: &str = "cannot read its keys";

/// Enough for a rolling restart of the usual cluster.
const ATTEMPTS_MAX: usize = 10;

/// The kind of an error that a node's restart causes.
const NODE_LOST: ErrorKind = ErrorKind::ConnectionAborted;

/// Where a backup is written.
pub trait BackupOutput: Write {
    /// Discards what was written so far.
    ///
    /// # Errors
    /// It cannot be taken back.
    fn start_over(&mut self) -> io::Result<()>;
}

impl BackupOutput for File {
    fn start_over(&mut self) -> io::Result<()> {
        self.set_len(0).and_then(|()| self.rewind())
    }
}

/// A connection whose failures differ from those of the output by their kind.
struct NodeConnection(RespConnection);

impl Requester for NodeConnection {
    fn send(&mut self, args: &[&[u8]]) {
        self.0.send(args);
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        self.0.receive().map_err(|why| io::Error::new(NODE_LOST, why))
    }
}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("unexpected reply to KV.BACKUP")
}

/// The strings of an array.
pub(crate) fn strings_of(array: &RespValue) -> Option<Vec<Vec<u8>>> {
    array.as_items()?.iter().map(|item| item.as_bytes().map(Vec::from)).collect()
}

/// Writes a backup of `cluster` to `out`, and begins again when a node fails. Returns the connection
/// on which to [`confirm`] it.
pub fn back_up_with_retries(
    cluster: &TargetCluster,
    out: &mut dyn BackupOutput,
    report: &mut TransferReport,
) -> io::Result<RespConnection> {
    let mut attempts = 1;
    loop {
        let mut node = NodeConnection(cluster.connect()?);
        let why = match back_up(&mut node, &mut *out, report) {
            Err(why) if why.kind() == NODE_LOST && attempts < ATTEMPTS_MAX => why,
            outcome => return outcome.map(|()| node.0),
        };
        out.start_over().map_err(|other| about(&why, other))?;
        report.notice(&format!("beginning again: {why}"));
        report.reset_counts();
        cluster.prefer_next_member();
        attempts += 1;
    }
}

/// Makes one attempt to write a backup of the cluster of `node` to `out`.
pub fn back_up(
    node: &mut dyn Requester,
    out: impl Write,
    report: &mut TransferReport,
) -> io::Result<()> {
    let users = strings_of(&call_patiently(node, &[b"ACL", b"LIST"])?).ok_or_else(unexpected)?;
    let started = start(node, report)?;
    let libraries = match map_field(&started, "libraries").and_then(strings_of) {
        Some(mut texts) => {
            texts.shared_sort();
            texts
        }
        None => libraries(node)?,
    };
    let (catalog, total) = catalog_of(&started, users, libraries).ok_or_else(unexpected)?;
    report.libraries = catalog.libraries.len() as u64;
    report.begin_step(Some(total));
    let mut next_block = || {
        let reply = match node.ask(&[b"KV.BACKUP", b"NEXT"])? {
            RespValue::Error(text) => {
                let text = message_of(&text);
                let kind = if text.contains(SOURCE_FAILED) { ErrorKind::Other } else { NODE_LOST };
                return Err(io::Error::new(kind, text));
            }
            reply => reply,
        };
        block_of(&reply)
    };
    let size = write_backup(&catalog, &mut next_block, out, report)?;
    report.remark(format!("the backup has {}", format_bytes(size)));
    catalog.warnings.iter().for_each(|it| report.remark(format!("warning: {}", printable(it))));
    Ok(())
}

/// The number of keys and their block in a reply to KV.BACKUP NEXT; `None` after the last.
pub(crate) fn block_of(reply: &RespValue) -> io::Result<Option<(u64, Bytes)>> {
    match reply.as_items() {
        Some([RespValue::Integer(keys @ 0..), RespValue::Bulk(block)]) if !block.is_empty() => {
            Ok(Some((*keys as u64, block.clone())))
        }
        Some([]) => Ok(None),
        _ => Err(unexpected()),
    }
}

/// Writes a whole file, and returns its size.
pub(super) fn write_backup(
    catalog: &Catalog,
    next_block: &mut dyn FnMut() -> io::Result<Option<(u64, Bytes)>>,
    out: impl Write,
    report: &mut TransferReport,
) -> io::Result<u64> {
    let (mut writer, mut keys) = (BlockWriter::create(out, catalog.version())?, 0);
    writer.write_content(&catalog.encode())?;
    while let Some((count, block)) = next_block()? {
        writer.write_compressed(&block)?;
        keys += count;
        report.count_keys(count);
    }
    writer.write_content(&end_record(keys))?;
    writer.finish()
}

/// Tells the cluster that the backup is stored, for its metric.
pub fn confirm(node: &mut dyn Requester) -> io::Result<()> {
    node.call(&[b"KV.BACKUP", b"DONE"]).map(drop)
}

/// Sends KV.BACKUP START, again while the cluster fails over or catches up.
fn start(node: &mut dyn Requester, report: &mut TransferReport) -> io::Result<RespValue> {
    let args: &[&[u8]] = match (report.allows_partial, report.allows_stale) {
        (true, _) => &[b"KV.BACKUP", b"START", b"PARTIAL"],
        (false, true) => &[b"KV.BACKUP", b"START", b"STALE"],
        (false, false) => &[b"KV.BACKUP", b"START"],
    };
    let timer = RetryTimer::new(OUTAGE_MAX);
    loop {
        match node.ask(args)? {
            RespValue::Error(text) if is_temporary(&text) => {
                report.show_status(|_| format!("waiting: {}", printable(&text)));
                timer.wait(io::Error::other(printable(&text)))?;
            }
            RespValue::Error(text) if text.starts_with(b"ERR unknown command") => {
                return Err(io::Error::other(
                    "the node runs a release without backups; upgrade it",
                ));
            }
            RespValue::Error(text) => return Err(io::Error::other(message_of(&text))),
            reply => return Ok(reply),
        }
    }
}

/// A node's error reply at its full length, since it may name a command to run.
pub(crate) fn message_of(error: &[u8]) -> String {
    String::from_utf8_lossy(error).replace(char::is_control, "?")
}

/// Also returns the number of keys to expect.
pub(crate) fn catalog_of(
    started: &RespValue,
    users: Vec<Vec<u8>>,
    libraries: Vec<Vec<u8>>,
) -> Option<(Catalog, u64)> {
    let text = |name| map_field(started, name)?.as_bytes().map(Vec::from);
    let keyspaces = map_field(started, "keyspaces")?.as_items()?;
    // The previous release has none, and names no time.
    let indexes = map_field(started, "indexes").and_then(RespValue::as_items).unwrap_or_default();
    let RespValue::Integer(keys) = *map_field(started, "keys")? else { return None };
    let time_ms = match map_field(started, "time") {
        Some(&RespValue::Integer(time_ms)) => time_ms as u64,
        _ => now_ms(),
    };
    let catalog = Catalog {
        id: fastrand::u64(..),
        time_ms,
        cluster: text("cluster")?,
        release: env!("CARGO_PKG_VERSION").into(),
        layout: text("layout")?,
        level: text("level")?,
        warnings: strings_of(map_field(started, "warnings")?)?,
        keyspaces: keyspaces.iter().map(strings_of).collect::<Option<_>>()?,
        users,
        libraries,
        indexes: indexes.iter().map(strings_of).collect::<Option<_>>()?,
    };
    Some((catalog, keys as u64))
}
