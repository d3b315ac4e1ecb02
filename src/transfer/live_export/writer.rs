//! Writes keys and the marker to all primaries of an export's target.
//!
//! A single server gets each batch in one transaction with the marker. A Redis Cluster has no
//! transaction across slots, so there the marker is written before and after the batch.

use std::io;

use kvorum_net::resp_connection::put_request;
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::payload;
use kvorum_rdb::value::RdbValue;

use super::marker::{self, ExportMarker};
use super::primary::{ExportItem, Primary, Rejection, as_retry};
use crate::export::adapt_value;
use crate::feed::Setback;
use crate::report::TransferReport;
use crate::source::{LiveServer, Shard};

/// The connections to a target. After an error it must be dropped.
pub(super) struct TargetWriter {
    pub(super) primaries: Vec<Primary>,
    /// What the target cannot hold. The deletions of such keys are waiting.
    pub(super) rejected: Vec<Rejection>,
    /// Whether the target's marker is known to say `applying`.
    is_applying: bool,
}

impl TargetWriter {
    pub(super) fn open(server: &LiveServer) -> io::Result<TargetWriter> {
        let nodes = server.cluster_primaries().map_err(as_retry)?;
        let identity_of = |address: &_| {
            let node = nodes.iter().find(|node| node.shard.address == *address);
            node.map(|node| (node.id.clone(), node.epoch))
        };
        let open = |shard: Shard| {
            let identity = identity_of(&shard.address);
            Primary::open(server, shard, identity)
        };
        let primaries =
            server.shards_of(&nodes).into_iter().map(open).collect::<io::Result<_>>()?;
        let mut writer = TargetWriter { primaries, rejected: Vec::new(), is_applying: false };
        writer.check_roles().map(|()| writer)
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.primaries[0].identity.is_some()
    }

    pub(super) fn check_roles(&mut self) -> io::Result<()> {
        self.primaries.iter_mut().try_for_each(Primary::check_role)
    }

    pub(super) fn primary_of(&mut self, name: &[u8]) -> io::Result<&mut Primary> {
        let owner = self.primaries.iter_mut().find(|primary| primary.shard.slots.has_key(name));
        Ok(owner.ok_or_else(|| Setback::Retry("a slot of the target has no primary".into()))?)
    }

    pub(super) fn waiting_size(&self) -> usize {
        self.primaries.iter().map(Primary::waiting_size).sum()
    }

    pub(super) fn queue_libraries(&mut self, texts: &[Vec<u8>]) {
        for primary in self.primaries.iter_mut().filter(|primary| primary.libraries != texts) {
            let dump = payload::encode_libraries(texts.iter().map(Vec::as_slice));
            primary.queue(
                0,
                &[b"FUNCTION", b"RESTORE", &dump, b"FLUSH"],
                Some(ExportItem::Libraries),
            );
            primary.libraries = texts.to_vec();
        }
    }

    pub(super) fn queue_deletion(&mut self, database: u64, name: &[u8]) -> io::Result<()> {
        let primary = self.primary_of(name)?;
        if database < primary.databases && name.len() <= primary.argument_size_max {
            primary.queue(database, &[b"UNLINK", name], None);
        }
        Ok(())
    }

    pub(super) fn queue_value(
        &mut self,
        key: KeyHeader,
        mut value: RdbValue<'_>,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let primary = self.primary_of(&key.name)?;
        adapt_value((key.database, &key.name), &mut value, primary.dialect, report);
        let dump = payload::encode(&value, primary.dialect);
        let misfit = if key.database >= primary.databases {
            format!("the target has {} database(s)", primary.databases)
        } else if dump.len() > primary.argument_size_max {
            format!("its {} bytes exceed the target's proto-max-bulk-len", dump.len())
        } else {
            let at = deadline_argument(key.expire_at);
            let args = [b"RESTORE", &key.name[..], at.as_bytes(), &dump, b"REPLACE", b"ABSTTL"];
            primary.queue(
                key.database,
                &args,
                Some(ExportItem::Key(key.database, key.name.clone())),
            );
            return Ok(());
        };
        self.reject((ExportItem::Key(key.database, key.name), misfit))
    }

    /// An older value must not stand in for one that was rejected.
    fn reject(&mut self, rejection: Rejection) -> io::Result<()> {
        if let (ExportItem::Key(database, name), _) = &rejection {
            self.queue_deletion(*database, name)?;
        }
        self.rejected.push(rejection);
        Ok(())
    }

    /// Runs the waiting deletions on a target that is full, and so rejects any transaction.
    pub(super) fn flush_deletions(&mut self, marker: &ExportMarker) -> io::Result<()> {
        if self.waiting_size() > 0 {
            let primary = self.primary_of(marker::NAME)?;
            marker.check(primary.watch_marker()?.as_ref())?;
            primary.call(&[b"HDEL", marker::NAME, b"state"])?;
            primary.call(&[b"UNWATCH"])?;
        }
        self.is_applying = false;
        self.primaries.iter_mut().try_for_each(|it| it.send_each().and(it.receive_each().map(drop)))
    }

    /// Runs the waiting requests. With `complete_ms`, the target then equals the round of that
    /// time.
    pub(super) fn flush(
        &mut self,
        marker: &mut ExportMarker,
        complete_ms: Option<u64>,
    ) -> io::Result<()> {
        let mut rejected = Vec::new();
        if self.is_cluster() && self.waiting_size() > 0 {
            if !self.is_applying {
                self.primary_of(marker::NAME)?
                    .without_waiting(|it| commit_step(it, marker, None))?;
            }
            self.primaries.iter_mut().try_for_each(Primary::send_each)?;
            for primary in &mut self.primaries {
                rejected.extend(primary.receive_each()?);
            }
        }
        let complete_ms = complete_ms.filter(|_| rejected.is_empty());
        rejected.extend(commit_step(self.primary_of(marker::NAME)?, marker, complete_ms)?);
        self.is_applying = complete_ms.is_none();
        let why = |reply| format!("the target replies \"{reply}\"");
        rejected.into_iter().try_for_each(|(item, reply)| self.reject((item, why(reply))))
    }

    /// Removes the marker, so that the target is no longer this export's.
    pub(super) fn remove_marker(&mut self, marker: &ExportMarker) -> io::Result<()> {
        let primary = self.primary_of(marker::NAME)?;
        marker.check(primary.watch_marker()?.as_ref())?;
        let mut request = Vec::new();
        put_request(&mut request, &[b"UNLINK", marker::NAME]);
        primary.commit(&request).map(drop)
    }
}

/// Runs the waiting requests of the marker's primary together with the marker's next step.
pub(super) fn commit_step(
    primary: &mut Primary,
    marker: &mut ExportMarker,
    complete_ms: Option<u64>,
) -> io::Result<Vec<Rejection>> {
    marker.check(primary.watch_marker()?.as_ref())?;
    let mut step = Vec::new();
    marker.put_step(complete_ms, &mut step);
    primary.commit(&step).inspect(|_| marker.on_stored())
}

/// A deadline for `RESTORE … ABSTTL`, where 0 means none.
pub(super) fn deadline_argument(expire_at: Option<u64>) -> String {
    expire_at.map_or(0, |at| at.clamp(1, i64::MAX as u64)).to_string()
}
