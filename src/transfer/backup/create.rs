//! Writes a backup from the replies of one node to KV.BACKUP.

use std::io::{self, Write};

use crate::base::size::format_bytes;
use crate::resp::value::RespValue;
use crate::transfer::connection::{Requester, is_temporary, map_field, successful};
use crate::transfer::key_scan::{call_patiently, libraries};
use crate::transfer::report::TransferReport;
use crate::transfer::target::{OUTAGE_MAX, RetryTimer};
use crate::transfer::{now_ms, printable};

use super::blocks::BlockWriter;
use super::catalog::Catalog;
use super::records::end_record;

fn unexpected() -> io::Error {
    io::Error::other("unexpected reply to KV.BACKUP")
}

/// The strings of an array.
pub(super) fn strings_of(array: &RespValue) -> Option<Vec<Vec<u8>>> {
    array.as_items()?.iter().map(|item| item.as_bytes().map(Vec::from)).collect()
}

/// Writes a backup of the cluster of `node` to `out`.
pub fn back_up(
    node: &mut dyn Requester,
    out: impl Write,
    report: &mut TransferReport,
) -> io::Result<()> {
    let users = strings_of(&call_patiently(node, &[b"ACL", b"LIST"])?).ok_or_else(unexpected)?;
    let libraries = libraries(node)?;
    let started = start(node, report)?;
    let (catalog, total) = catalog_of(&started, users, libraries).ok_or_else(unexpected)?;
    report.libraries = catalog.libraries.len() as u64;
    report.begin_step(Some(total));
    let (mut writer, mut keys) = (BlockWriter::create(out)?, 0);
    writer.write_content(&catalog.encode())?;
    loop {
        let reply = successful(node.ask(&[b"KV.BACKUP", b"NEXT"])?)?;
        match reply.as_items() {
            Some([RespValue::Integer(count @ 0..), RespValue::Bulk(block)])
                if !block.is_empty() =>
            {
                writer.write_compressed(block)?;
                keys += *count as u64;
                report.count_keys(*count as u64);
            }
            Some([]) => break,
            _ => return Err(unexpected()),
        }
    }
    writer.write_content(&end_record(keys))?;
    let size = writer.finish()?;
    report.remark(format!("the backup has {}", format_bytes(size)));
    catalog.warnings.iter().for_each(|it| report.remark(format!("warning: {}", printable(it))));
    Ok(())
}

/// Tells the cluster that the backup is stored, for its metric.
pub fn confirm(node: &mut dyn Requester) -> io::Result<()> {
    node.call(&[b"KV.BACKUP", b"DONE"]).map(drop)
}

/// Sends KV.BACKUP START, again while the cluster fails over or catches up.
fn start(node: &mut dyn Requester, report: &mut TransferReport) -> io::Result<RespValue> {
    let args: &[&[u8]] = &[b"KV.BACKUP", b"START", b"STALE"];
    let (args, timer) =
        (&args[..2 + usize::from(report.allows_stale)], RetryTimer::new(OUTAGE_MAX));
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
            reply => return successful(reply),
        }
    }
}

/// Also returns the number of keys to expect.
fn catalog_of(
    started: &RespValue,
    users: Vec<Vec<u8>>,
    libraries: Vec<Vec<u8>>,
) -> Option<(Catalog, u64)> {
    let text = |name| map_field(started, name)?.as_bytes().map(Vec::from);
    let keyspaces = map_field(started, "keyspaces")?.as_items()?;
    let RespValue::Integer(keys) = *map_field(started, "keys")? else { return None };
    let catalog = Catalog {
        id: fastrand::u64(..),
        time_ms: now_ms(),
        cluster: text("cluster")?,
        release: env!("CARGO_PKG_VERSION").into(),
        layout: text("layout")?,
        level: text("level")?,
        warnings: strings_of(map_field(started, "warnings")?)?,
        keyspaces: keyspaces.iter().map(strings_of).collect::<Option<_>>()?,
        users,
        libraries,
    };
    Some((catalog, keys as u64))
}
