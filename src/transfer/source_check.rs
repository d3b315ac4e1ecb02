//! Checks that what is read from a source is all of its data.
//!
//! Keys can be missed in two ways. While a slot of a Redis Cluster is open, its keys move from one
//! primary to another, which may have been read already. And a replica lacks the writes that it has
//! not received yet.

use std::fmt::Display;
use std::io::{self, ErrorKind};

use super::about;
use super::connection::{Requester, ServerAddress};
use super::psync::{SyncAnswer, request_sync};
use super::report::TransferReport;
use super::source::{ClusterNode, LiveServer, Shard, cluster_nodes};
use super::source_info::{SourceInfo, StreamEnd};
use super::target::{OUTAGE_MAX, RetryTimer};
use kvorum_net::resp_connection::RespConnection;

/// The longest chain of replicas that is followed to its primary.
const CHAIN_LENGTH_MAX: usize = 16;

/// The kind of a [`slots_moved`] error. No socket or file returns it here.
pub(super) const SLOTS_MOVED: ErrorKind = ErrorKind::CrossesDevices;

/// The error for a source that is being resharded.
pub(super) fn slots_moved(evidence: impl Display) -> io::Error {
    let text = format!(
        "slots have moved in the source ({evidence}); once the resharding is over, the same \
         command starts again"
    );
    io::Error::new(SLOTS_MOVED, text)
}

/// The owners of the slots, at a time when no slot is open.
#[derive(PartialEq, Eq)]
pub(super) struct SlotOwners {
    pub(super) shards: Vec<Shard>,
    /// Each owner's configuration epoch, and its statistics of keys that MIGRATE has brought. They
    /// reveal a slot or a key that has moved away and back.
    versions: Vec<(u64, Option<String>)>,
}

impl SlotOwners {
    /// Asks every primary, because only a node's own line in CLUSTER NODES has its open slots.
    pub(super) fn read(source: &LiveServer) -> io::Result<SlotOwners> {
        let (primaries, mut versions) = (source.cluster_primaries()?, Vec::new());
        for ClusterNode { shard, is_failed, .. } in &primaries {
            let (address, is_owner) = (&shard.address, !shard.slots.0.is_empty());
            // A failover leaves such a node behind. A slot on its way there is open at its owner.
            if *is_failed && !is_owner {
                continue;
            }
            let mut connection = source.connect(address)?;
            let own = cluster_nodes(&mut connection, address)?.into_iter().find(|it| it.is_myself);
            if let Some(slot) = own.as_ref().and_then(|own| own.open_slot) {
                return Err(slots_moved(format_args!("slot {slot} is open at {address}")));
            }
            let own = own.filter(|own| own.shard == *shard).ok_or_else(|| {
                io::Error::other(format!("the source's nodes disagree on the slots of {address}"))
            })?;
            if is_owner {
                let arrivals = connection.info_field("commandstats", "cmdstat_restore-asking");
                versions.push((own.epoch, arrivals.ok().flatten()));
            }
        }
        Ok(SlotOwners { shards: source.shards_of(&primaries), versions })
    }
}

/// Runs `read` on the shards. Fails unless they had every key that was written before the call,
/// and kept their slots throughout.
pub(super) fn read_completely<T>(
    source: &LiveServer,
    report: &mut TransferReport,
    read: impl FnOnce(&[Shard], &mut TransferReport) -> io::Result<T>,
) -> io::Result<T> {
    let before = SlotOwners::read(source)?;
    for shard in &before.shards {
        let waited = await_caught_up(source, &mut source.connect(&shard.address)?);
        waited.or_else(|why| report.accept_stale(why))?;
    }
    let outcome = read(&before.shards, report);
    if !source.is_known_cluster() {
        return outcome;
    }
    // A move also explains a failure, such as a redirection.
    match SlotOwners::read(source) {
        Ok(after) if after != before => Err(slots_moved("keys have changed their primary")),
        Err(why) if why.kind() == SLOTS_MOVED || outcome.is_ok() => Err(why),
        _ => outcome,
    }
}

/// The point in a server's stream that is behind every write acknowledged so far.
pub(super) fn final_stream_end(
    source: &LiveServer,
    mut connection: RespConnection,
) -> io::Result<StreamEnd> {
    await_caught_up(source, &mut connection)?;
    stream_end(connection)
}

/// The point in a server's stream that is behind every write that it has.
pub(super) fn stream_end(mut connection: RespConnection) -> io::Result<StreamEnd> {
    if let Some(end) = SourceInfo::read(&mut connection)?.stream_end() {
        return Ok(end);
    }
    // Without INFO, only a new snapshot reveals the offset. This one has no keys.
    let unknown = || io::Error::other("the source's offset is unknown without INFO");
    let options: [&[u8]; 5] = [b"REPLCONF", b"rdb-only", b"1", b"rdb-filter-only", b"functions"];
    connection.call(&options).map_err(|_| unknown())?;
    match request_sync(&mut connection, None)? {
        SyncAnswer::Full { id, offset } => Ok(StreamEnd { id, offset }),
        _ => Err(unknown()),
    }
}

/// Waits until a server has all that its primary has now, if it is a replica.
fn await_caught_up(source: &LiveServer, server: &mut RespConnection) -> io::Result<()> {
    let info = SourceInfo::read(server)?;
    if !info.is_replica {
        return Ok(());
    }
    let mut wait = || {
        let (primary, goal) = primary_stream_end(source, &info)?;
        let timer = RetryTimer::new(OUTAGE_MAX);
        loop {
            let now = SourceInfo::read(server)?;
            let Some(end) = now.stream_end().filter(|end| end.id == goal.id) else {
                return Err(io::Error::other(format!("its stream is not that of {primary}")));
            };
            if end.offset >= goal.offset {
                return Ok(());
            }
            timer.wait(io::Error::other(format!("it stays behind its primary {primary}")))?;
        }
    };
    wait().map_err(|why| about("the source is a replica", why))
}

/// The primary at the head of a replica's chain, and the end of its stream.
pub(super) fn primary_stream_end(
    source: &LiveServer,
    replica: &SourceInfo,
) -> io::Result<(ServerAddress, StreamEnd)> {
    let mut address = replica.linked_primary()?;
    for _ in 0..CHAIN_LENGTH_MAX {
        let info = source.connect(&address).and_then(|mut it| SourceInfo::read(&mut it));
        let info = info.map_err(|why| about("its primary cannot be asked", why))?;
        if !info.is_replica {
            let denied = || io::Error::other(format!("its primary {address} denies INFO"));
            return info.stream_end().ok_or_else(denied).map(|end| (address, end));
        }
        address = info.linked_primary()?;
    }
    Err(io::Error::other("its chain of replicas has no primary"))
}
