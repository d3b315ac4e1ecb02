//! Writes keys and the marker to all primaries of an export's target.
//!
//! A single server gets each batch in one transaction with the marker. A Redis Cluster has no
//! transaction across slots, so there the marker is written before and after the batch.
//!
//! Invariant: what a base sets aside is synced before a request that removes it is sent.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use kvorum_net::resp_connection::put_request;
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::payload;
use kvorum_rdb::value::RdbValue;

use super::marker::{self, ExportMarker};
use super::primary::{ExportItem, Primary, Rejection, as_retry};
use super::set_aside::{KeyFate, SetAside, deadline_argument};
use crate::export::adapt_value;
use crate::feed::Setback;
use crate::key_scan::{DumpedKey, PAGE_KEYS_MAX};
use crate::now_ms;
use crate::report::TransferReport;
use crate::source::{LiveServer, Shard};
use crate::verify::is_covered_by;

/// The connections to a target. After an error it must be dropped.
pub(super) struct TargetWriter {
    pub(super) primaries: Vec<Primary>,
    /// What the target cannot hold. The deletions of such keys are waiting.
    pub(super) rejected: Vec<Rejection>,
    /// During a base over a target that has keys.
    pub(super) set_aside: Option<SetAside>,
    /// The waiting keys of that base and of its rounds, by database, each with its new value if it has
    /// one. Their old values are compared before they run.
    replacements: BTreeMap<(KeyFate, u64), BTreeMap<Bytes, Option<DumpedKey>>>,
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
        let (rejected, set_aside, replacements, is_applying) = Default::default();
        let mut writer = TargetWriter { primaries, rejected, set_aside, replacements, is_applying };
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

    /// The least bytes that a primary has left, and how many keys all have evicted.
    pub(super) fn read_memory(&mut self) -> io::Result<(u64, u64)> {
        self.primaries.iter_mut().try_fold((u64::MAX, 0), |(least, sum), primary| {
            primary.read_memory().map(|(free, evicted)| (least.min(free), sum + evicted))
        })
    }

    pub(super) fn count_flushes(&mut self) -> io::Result<u64> {
        self.primaries.iter_mut().map(Primary::count_flushes).sum()
    }

    /// By how many milliseconds the latest of their clocks was ahead when their memory was read.
    pub(super) fn clock_lead_ms(&self) -> i64 {
        self.primaries.iter().map(|primary| primary.clock_lead_ms).max().unwrap_or(0)
    }

    /// How many keys the deletions have found since the last call.
    pub(super) fn take_deleted(&mut self) -> u64 {
        self.primaries.iter_mut().map(|primary| std::mem::take(&mut primary.deleted)).sum()
    }

    pub(super) fn waiting_size(&self) -> usize {
        self.primaries.iter().map(Primary::waiting_size).sum()
    }

    pub(super) fn queue_libraries(&mut self, texts: &[Vec<u8>], is_base: bool) -> io::Result<()> {
        // A round replaces only what the base has written.
        if is_base && let Some(set_aside) = &mut self.set_aside {
            let old = self.primaries.iter().flat_map(|primary| &primary.libraries);
            set_aside.save_libraries(&old.filter(|text| !texts.contains(text)).collect())?;
        }
        for primary in self.primaries.iter_mut().filter(|primary| primary.libraries != texts) {
            let dump = payload::encode_libraries(texts.iter().map(Vec::as_slice));
            primary.queue(0, &[b"FUNCTION", b"RESTORE", &dump, b"FLUSH"], ExportItem::Libraries);
            primary.libraries = texts.to_vec();
        }
        Ok(())
    }

    pub(super) fn queue_deletion(&mut self, database: u64, name: &[u8]) -> io::Result<()> {
        let primary = self.primary_of(name)?;
        if database < primary.databases && name.len() <= primary.argument_size_max {
            primary.queue_deletion(database, name);
        }
        Ok(())
    }

    /// Queues the deletion of a key that a round reports.
    pub(super) fn queue_deleted_key(&mut self, key: &KeyHeader) -> io::Result<()> {
        self.save_later(KeyFate::Changed, key, None);
        self.queue_deletion(key.database, &key.name)
    }

    fn save_later(&mut self, fate: KeyFate, key: &KeyHeader, dump: Option<&Bytes>) {
        if self.set_aside.is_some() {
            let new = dump.map(|dump| DumpedKey::new(dump.clone(), key.expire_at));
            let waiting = self.replacements.entry((fate, key.database)).or_default();
            waiting.insert(key.name.clone().into(), new);
        }
    }

    pub(super) fn queue_value(
        &mut self,
        key: KeyHeader,
        mut value: RdbValue<'_>,
        is_base: bool,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let primary = self.primary_of(&key.name)?;
        adapt_value((key.database, &key.name), &mut value, primary.dialect, report);
        if let RdbValue::Stream(_, metadata) = &mut value {
            metadata.pads_edge_sizes = primary.pads_edge_sizes;
        }
        let dump = Bytes::from(payload::encode(&value, primary.dialect));
        let fate = if is_base { KeyFate::Replaced } else { KeyFate::Changed };
        self.save_later(fate, &key, Some(&dump));
        let primary = self.primary_of(&key.name)?;
        let misfit = if key.database >= primary.databases {
            format!("the target has {} database(s)", primary.databases)
        } else if dump.len() > primary.argument_size_max {
            format!("its {} bytes exceed the target's proto-max-bulk-len", dump.len())
        } else {
            let at = deadline_argument(key.expire_at);
            let args = [b"RESTORE", &key.name[..], at.as_bytes(), &dump[..], b"REPLACE", b"ABSTTL"];
            primary.queue(key.database, &args, ExportItem::Key(key.database, key.name.clone()));
            return Ok(());
        };
        self.reject((ExportItem::Key(key.database, key.name), misfit))
    }

    /// Whether the target has a value for `key` that is more than twice as large. Their encodings
    /// differ, so a small difference says nothing.
    pub(super) fn has_larger_value(
        &mut self,
        key: &KeyHeader,
        value: &RdbValue<'_>,
    ) -> io::Result<bool> {
        let primary = self.primary_of(&key.name)?;
        if key.database >= primary.databases {
            return Ok(false);
        }
        let size = payload::encode(value, primary.dialect).len();
        let old = primary.dump(key.database, &[Bytes::copy_from_slice(&key.name)])?;
        Ok(old.first().is_some_and(|(_, old)| old.size() > 2 * size))
    }

    /// Sets aside those of these keys whose values at the target `is_wanted`, if this is a base.
    pub(super) fn save(
        &mut self,
        (fate, database): (KeyFate, u64),
        names: &[Bytes],
        is_wanted: &dyn Fn(&Bytes, &DumpedKey) -> bool,
    ) -> io::Result<()> {
        let Some(set_aside) = &mut self.set_aside else { return Ok(()) };
        for primary in self.primaries.iter_mut().filter(|primary| database < primary.databases) {
            let own = names.iter().filter(|name| primary.shard.slots.has_key(name));
            for page in Vec::from_iter(own.cloned()).chunks(PAGE_KEYS_MAX) {
                let mut old = primary.dump(database, page)?;
                old.retain(|(name, key)| is_wanted(name, key));
                set_aside.append((fate, database), &old)?;
            }
        }
        Ok(())
    }

    /// Makes the copies durable that the waiting requests need.
    fn sync_copies(&mut self) -> io::Result<()> {
        for (file, new) in std::mem::take(&mut self.replacements) {
            let (names, now_ms) = (Vec::from_iter(new.keys().cloned()), now_ms());
            let differs = |name: &Bytes, old: &DumpedKey| {
                new[name].as_ref().is_none_or(|new| !is_covered_by(old, new, now_ms))
            };
            self.save(file, &names, &differs)?;
        }
        self.set_aside.as_mut().map_or(Ok(()), SetAside::sync)
    }

    /// An older value must not stand in for one that was rejected.
    fn reject(&mut self, rejection: Rejection) -> io::Result<()> {
        match &rejection.0 {
            ExportItem::Key(database, name) => self.queue_deletion(*database, name)?,
            ExportItem::Libraries => {
                self.primaries.iter_mut().for_each(Primary::queue_library_flush)
            }
        }
        self.rejected.push(rejection);
        Ok(())
    }

    /// Runs the waiting deletions on a target that is full, and so rejects any transaction.
    pub(super) fn flush_deletions(&mut self, marker: &ExportMarker) -> io::Result<()> {
        self.sync_copies()?;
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
        self.sync_copies()?;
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
