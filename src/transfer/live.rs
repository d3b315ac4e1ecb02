//! Copies a running server once: from a snapshot that it sends, or else by SCAN and DUMP.

use std::io::{self, BufReader};

use super::about;
use super::connection::Requester;
use super::file::Destination;
use super::key_scan::{database_sizes, dump_keys, for_each_page, libraries};
use super::loader::KeyLoader;
use super::psync::{SnapshotEnd, SyncAnswer, await_snapshot, request_sync};
use super::report::TransferReport;
use super::source::{LiveSource, Shard};

const BUFFER_SIZE: usize = 256 << 10;

/// Copies every primary of `source`.
pub fn copy_once(
    source: &LiveSource,
    destination: Destination<'_>,
    report: &mut TransferReport,
) -> io::Result<()> {
    let mut loader = destination.loader(report);
    for shard in source.shards()? {
        copy_shard(source, &shard, &mut loader).map_err(|why| about(&shard.address, why))?;
    }
    loader.finish()
}

fn copy_shard(source: &LiveSource, shard: &Shard, loader: &mut KeyLoader<'_>) -> io::Result<()> {
    let mut connection = source.connect(&shard.address)?;
    // The primary then buffers no commands for this connection.
    connection.ask(&[b"REPLCONF", b"rdb-only", b"1"])?;
    if let SyncAnswer::Forbidden(why) = request_sync(&mut connection, None)? {
        let line =
            format!("{} does not allow PSYNC ({why}); copying by SCAN and DUMP", shard.address);
        loader.report.notice(&line);
        return copy_by_scan(&mut source.connect(&shard.address)?, loader);
    }
    loader.report.notice(&format!("waiting for a snapshot from {}", shard.address));
    loader.report.begin_step(match await_snapshot(&mut connection)? {
        SnapshotEnd::Size(size) => Some(size),
        SnapshotEnd::Mark(_) => None,
    });
    let snapshot = loader.report.counting(&mut connection.frames);
    loader.load_rdb(BufReader::with_capacity(BUFFER_SIZE, snapshot)).map(drop)
}

fn copy_by_scan(server: &mut dyn Requester, loader: &mut KeyLoader<'_>) -> io::Result<()> {
    libraries(server)?.iter().try_for_each(|text| loader.load_library(text))?;
    loader.report.begin_step(Some(database_sizes(server)?.iter().map(|(_, size)| size).sum()));
    for_each_page(server, |server, database, keys| {
        for (key, dumped) in keys.iter().zip(dump_keys(server, keys)?) {
            dumped.map_or(Ok(()), |dumped| loader.load_dumped(database, key, &dumped))?;
        }
        loader.report.advance(keys.len());
        Ok(())
    })
}
