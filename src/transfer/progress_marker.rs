//! Progress markers: hashes in the target that say how much of a command stream it has applied.
//!
//! ```text
//! key     kvorum:import           or, with the layout `spread`, kvorum:import:{tag} in each slot
//! field   stream │ ":" │ attempt
//! value   first offset │ "-" │ end offset          of what this attempt has applied in the slot
//! ```
//!
//! A marker is written in the same transaction as the commands that it counts. After a failure, a
//! new attempt continues behind the highest end.
//!
//! A coordinator that dies may be the only one to have logged a transaction. The next attempt then
//! repeats it, and both take effect when that node returns. Its marker returns with it, so two
//! attempts overlap, and the duplicate is detected.

use std::collections::HashMap;
use std::io;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::base::limits::SLOTS;
use crate::ring::slot::slot_of;

use super::bulk_writer::BulkWriter;
use super::connection::{RespConnection, successful};
use super::key_scan::{PAGE_KEYS_MAX, ask_each};
use super::target::{TargetCluster, diverged, is_spread};

/// The marker of the layout `together`. It also names the importer that owns the cluster.
pub(super) const MAIN_MARKER: &[u8] = b"kvorum:import";

/// The keys that one transaction may combine: a slot, or all if `None`.
pub(super) type MarkerScope = Option<u16>;

static SLOT_MARKERS: LazyLock<Vec<Bytes>> = LazyLock::new(|| {
    let mut keys = vec![Bytes::new(); SLOTS.into()];
    let (mut missing, mut tag) = (keys.len(), 0u32);
    while missing > 0 {
        let key = &mut keys[usize::from(slot_of(itoa::Buffer::new().format(tag).as_bytes()).0)];
        if key.is_empty() {
            *key = format!("kvorum:import:{{{tag}}}").into();
            missing -= 1;
        }
        tag += 1;
    }
    keys
});

pub(super) fn marker_key(scope: MarkerScope) -> Bytes {
    scope.map_or(Bytes::from_static(MAIN_MARKER), |slot| SLOT_MARKERS[usize::from(slot)].clone())
}

pub(super) fn is_marker(database: u64, key: &[u8]) -> bool {
    database == 0
        && key.starts_with(MAIN_MARKER)
        && (key == MAIN_MARKER || key == marker_key(Some(slot_of(key).0)))
}

fn scopes(is_spread: bool) -> Vec<MarkerScope> {
    if is_spread { (0..SLOTS).map(Some).collect() } else { vec![None] }
}

/// The offset up to which `stream` is applied, for each scope that has had a command.
pub(super) fn read_markers(
    connection: &mut RespConnection,
    stream: &str,
    is_spread: bool,
) -> io::Result<HashMap<MarkerScope, u64>> {
    let (scopes, mut applied) = (scopes(is_spread), HashMap::new());
    let keys: Vec<Bytes> = scopes.iter().copied().map(marker_key).collect();
    let mut replies = Vec::new();
    for page in keys.chunks(PAGE_KEYS_MAX) {
        replies.extend(ask_each(connection, "HGETALL", page)?);
    }
    for (scope, reply) in scopes.into_iter().zip(replies) {
        let reply = successful(reply)?;
        let ranges = reply.as_items().unwrap_or_default().chunks_exact(2).filter_map(|pair| {
            pair[0].as_bytes()?.strip_prefix(stream.as_bytes())?.strip_prefix(b":")?;
            let (first, end) = str::from_utf8(pair[1].as_bytes()?).ok()?.split_once('-')?;
            Some((first.parse().ok()?, end.parse().ok()?))
        });
        applied.extend(applied_end(ranges.collect())?.map(|end| (scope, end)));
    }
    Ok(applied)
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

pub(super) fn remove_markers(target: &TargetCluster) -> io::Result<()> {
    let (mut writer, mut scopes) = (BulkWriter::new(target), vec![None]);
    if is_spread(&mut target.connect()?)? {
        scopes.extend(self::scopes(true));
    }
    // Clients may be running by now, and must not wait behind a long pipeline.
    for page in scopes.chunks(PAGE_KEYS_MAX) {
        page.iter().try_for_each(|&it| writer.write(0, &[b"UNLINK", &marker_key(it)], true))?;
        writer.drain()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_its_own_marker() {
        assert!((0..SLOTS).all(|slot| slot_of(&marker_key(Some(slot))).0 == slot));
        assert!(is_marker(0, &marker_key(Some(7))) && !is_marker(0, b"kvorum:import:x"));
    }

    #[test]
    fn overlapping_attempts_are_a_duplicate() {
        assert_eq!(applied_end(vec![(100, 150), (0, 100)]).unwrap(), Some(150));
        assert!(applied_end(vec![(100, 150), (0, 120)]).is_err());
    }
}
