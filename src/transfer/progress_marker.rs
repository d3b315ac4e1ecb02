//! Progress markers: hashes in the target that say how much of a command stream it has applied.
//! Each [scope](super::scope_map) has one.
//!
//! ```text
//! field   stream │ ":" │ attempt                   a stream of `--follow` is copy │ "." │ shard
//! value   first offset │ "-" │ end offset          of what this attempt has applied in the scope
//! ```
//!
//! A marker is written in the same transaction as the commands that it counts. After a failure, a
//! new attempt continues behind the highest end.
//!
//! A coordinator that dies may be the only one to have logged a transaction. The next attempt then
//! repeats it, and both take effect when that node returns. Its marker returns with it, so two
//! attempts overlap, and the duplicate is detected. So is a transaction of an earlier copy, which the
//! flush before the present one has missed.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;

use kvorum_resp::value::RespValue;

use super::bulk_writer::BulkWriter;
use super::connection::successful;
use super::key_scan::{PAGE_KEYS_MAX, ask_each};
use super::scope_map::{MAIN_MARKER, MarkerScope, ScopeMap};
use super::target::{TargetCluster, diverged};
use kvorum_net::resp_connection::RespConnection;

/// The offset up to which `stream` is applied, for each scope that has had a command.
pub(super) fn read_markers(
    connection: &mut RespConnection,
    stream: &str,
    scopes: &ScopeMap,
) -> io::Result<HashMap<MarkerScope, u64>> {
    let mut applied = HashMap::new();
    for page in scopes.scopes().chunks(PAGE_KEYS_MAX) {
        let keys: Vec<Bytes> = page.iter().map(|&scope| scopes.marker_key(scope)).collect();
        for (&scope, reply) in page.iter().zip(ask_each(connection, "HGETALL", &keys)?) {
            applied.extend(parse_marker(reply, stream)?.map(|end| (scope, end)));
        }
    }
    Ok(applied)
}

/// The offset up to which `stream` is applied, from the HGETALL of one marker.
pub(super) fn parse_marker(reply: RespValue, stream: &str) -> io::Result<Option<u64>> {
    let reply = successful(reply)?;
    let pairs = reply.as_items().unwrap_or_default().as_chunks::<2>().0;
    let is_of_other_copy = |pair: &[RespValue; 2]| {
        let both = pair[0].as_bytes().and_then(copy_of).zip(copy_of(stream.as_bytes()));
        both.is_some_and(|(found, own)| found != own)
    };
    if pairs.iter().any(is_of_other_copy) {
        return Err(diverged("commands of an earlier copy have arrived from another node"));
    }
    let ranges = pairs.iter().filter_map(|pair| {
        pair[0].as_bytes()?.strip_prefix(stream.as_bytes())?.strip_prefix(b":")?;
        let (first, end) = str::from_utf8(pair[1].as_bytes()?).ok()?.split_once('-')?;
        Some((first.parse().ok()?, end.parse().ok()?))
    });
    applied_end(ranges.collect())
}

/// The number of the copy, in a stream of `--follow` or in a field of it.
fn copy_of(name: &[u8]) -> Option<u64> {
    str::from_utf8(name).ok()?.split_once('.')?.0.parse().ok()
}

fn applied_end(mut ranges: Vec<(u64, u64)>) -> io::Result<Option<u64>> {
    ranges.sort_unstable();
    if ranges.windows(2).any(|pair| pair[1].0 < pair[0].1) {
        return Err(diverged(
            "a node has returned with commands that were applied again meanwhile",
        ));
    }
    Ok(ranges.last().map(|(_, end)| *end))
}

/// How many of the cluster's keys are markers.
pub(super) fn count_markers(target: &TargetCluster) -> io::Result<u64> {
    let (scopes, mut node) = (ScopeMap::discover(Some(target))?, target.connect()?);
    let keys = scopes.scopes().into_iter().map(|scope| scopes.marker_key(scope));
    let mut found = target.ask_each_database(&[b"EXISTS", MAIN_MARKER])?;
    for page in Vec::from_iter(keys.filter(|key| key != MAIN_MARKER)).chunks(PAGE_KEYS_MAX) {
        found.extend(ask_each(&mut node, "EXISTS", page)?);
    }
    Ok(found.iter().filter(|reply| **reply == RespValue::Integer(1)).count() as u64)
}

pub(super) fn remove_markers(target: &TargetCluster) -> io::Result<()> {
    let (mut writer, scopes) = (BulkWriter::new(target), ScopeMap::discover(Some(target))?);
    (0..target.databases).try_for_each(|it| writer.write(it, &[b"UNLINK", MAIN_MARKER]))?;
    // Clients may be running by now, and must not wait behind a long pipeline.
    for page in scopes.scopes().chunks(PAGE_KEYS_MAX) {
        page.iter().try_for_each(|&it| writer.write(0, &[b"UNLINK", &scopes.marker_key(it)]))?;
        writer.drain()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_attempts_are_a_duplicate() {
        assert_eq!(applied_end(vec![(100, 150), (0, 100)]).unwrap(), Some(150));
        assert!(applied_end(vec![(100, 150), (0, 120)]).is_err());
    }

    #[test]
    fn field_of_an_earlier_copy_is_a_duplicate_and_one_of_another_shard_is_not() {
        let parse = |fields: &[&'static str]| {
            let texts = fields.iter().flat_map(|field| [*field, "0-9"]);
            let items = texts.map(|text| RespValue::Bulk(Bytes::from_static(text.as_bytes())));
            parse_marker(RespValue::Array(items.collect()), "2.0")
        };
        assert_eq!(parse(&["owner", "2.1:ab", "2.0:cd"]).unwrap(), Some(9));
        assert!(parse(&["1.0:ab", "2.0:cd"]).is_err());
    }
}
