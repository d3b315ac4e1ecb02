//! Checks a backup, or restores it into a cluster.
//!
//! ```text
//!  empty? ─► layout, keyspaces ─► marker ─► functions, keys ─► users ─► the marker is removed
//! ```
//!
//! Invariant: every step can be repeated, so that the same command completes an interrupted one.

use std::io::{self, Read};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rdb::decode::ValueOutcome;
use crate::rdb::file::KeyHeader;
use crate::rdb::value::ValuePart;
use crate::resp::value::RespValue;
use crate::transfer::connection::{Requester, map_field, successful};
use crate::transfer::loader::KeyLoader;
use crate::transfer::report::{TransferReport, counted};
use crate::transfer::target::TargetCluster;
use crate::transfer::{about, describe_key, now_ms, printable};
use crate::value::view::ValueKind;

use super::catalog::{Catalog, user_name};
use super::create::strings_of;
use super::marker::RestoreMarker;
use super::reader::BackupReader;

const NOT_EMPTY: &str = "the cluster has data; restore into an empty one, or bring back some keys \
                         with --prefix";

/// From the weakest to the strongest.
const LEVELS: [&str; 3] = ["eventual", "quorum", "linear"];

/// What a restore brings back.
#[derive(Debug, Default)]
pub struct RestoreScope {
    /// Only the keys that start with one of these. Without any, everything.
    pub prefixes: Vec<Vec<u8>>,
    /// With prefixes, whether existing keys are replaced.
    pub overwrites: bool,
    /// Whether the cluster keeps its own layout.
    pub keeps_layout: bool,
}

impl RestoreScope {
    fn is_whole(&self) -> bool {
        self.prefixes.is_empty()
    }

    fn has(&self, key: &KeyHeader) -> bool {
        self.is_whole() || self.prefixes.iter().any(|prefix| key.name.starts_with(prefix))
    }
}

/// Reads a whole backup of `size` bytes, and counts the keys in `scope`.
pub fn check(
    (input, size): (impl Read, Option<u64>),
    scope: &RestoreScope,
    report: &mut TransferReport,
) -> io::Result<()> {
    report.begin_step(size);
    let (catalog, mut reader) = BackupReader::open(report.counting(input))?;
    let (now_ms, mut with_siblings) = (now_ms(), 0);
    while let Some((key, kinds)) = reader.next_key()? {
        if scope.has(&key) {
            kinds.last().into_iter().for_each(|kind| report.count_key(kind.name()));
            with_siblings += u64::from(kinds.len() > 1);
            report.expired += u64::from(key.expire_at.is_some_and(|at| at <= now_ms));
        }
    }
    report.libraries = catalog.libraries.len() as u64;
    let counts =
        [(with_siblings, "with siblings"), (std::mem::take(&mut report.expired), "expired since")];
    for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
        report.remark(format!("{} {what}", counted(count, "key")));
    }
    catalog.describe().into_iter().for_each(|line| report.remark(line));
    Ok(())
}

/// Restores a backup into a cluster.
pub struct Restore<'a> {
    /// The cluster.
    pub target: &'a TargetCluster,
    /// What to bring back.
    pub scope: &'a RestoreScope,
    /// Whether anything may have been written.
    pub has_written: bool,
}

impl<'a> Restore<'a> {
    /// Reads a whole backup, and fails if it is damaged or the cluster cannot take it.
    pub fn rehearse(
        &self,
        (input, size): (impl Read, Option<u64>),
        report: &mut TransferReport,
    ) -> io::Result<()> {
        report.begin_step(size);
        let (catalog, mut reader) = BackupReader::open(report.counting(input))?;
        self.admit(&catalog)?;
        let mut loader = KeyLoader::dry(Some(self.target), report);
        while let Some((key, _)) = reader.next_key()? {
            if self.scope.has(&key) {
                loader
                    .load_key(key, |sink| reader.read_value(sink).map(|()| ValueOutcome::Read))?;
            }
        }
        loader.finish()?;
        report.reset_counts();
        Ok(())
    }

    /// Writes what the backup holds, as it is read.
    pub fn run(
        &mut self,
        (input, size): (impl Read, Option<u64>),
        report: &mut TransferReport,
    ) -> io::Result<()> {
        report.begin_step(size);
        let (catalog, mut reader) = BackupReader::open(report.counting(input))?;
        let marker = self.admit(&catalog)?;
        self.has_written = true;
        catalog.warnings.iter().for_each(|it| report.remark(format!("warning: {}", printable(it))));
        if self.scope.is_whole() {
            self.restore_layout(&catalog, report)?;
            self.restore_keyspaces(&catalog, report)?;
        }
        if let Some((database, name)) = marker.incomplete_key() {
            successful(self.target.ask_until_answered(database, &[b"UNLINK", name])?)?;
        }
        marker.release()?;
        let mut loader = KeyLoader::new(self.target, report);
        if self.scope.is_whole() {
            catalog.libraries.iter().try_for_each(|text| loader.load_library(text))?;
        }
        let guard = (!self.scope.is_whole() && !self.scope.overwrites).then_some(&marker);
        loader.keeps_existing = guard;
        while let Some((key, kinds)) = reader.next_key()? {
            match kinds[..] {
                _ if !self.scope.has(&key) => {}
                [_] => loader
                    .load_key(key, |sink| reader.read_value(sink).map(|()| ValueOutcome::Read))?,
                _ => self.restore_siblings(&mut loader, &mut reader, key, &kinds)?,
            }
        }
        loader.finish()?;
        let users = if self.scope.is_whole() { &catalog.users[..] } else { &[] };
        self.finish(users, &marker, report)
    }

    /// Checks that the restore may begin, and changes nothing.
    fn admit(&self, catalog: &Catalog) -> io::Result<RestoreMarker<'a>> {
        let id = self.scope.prefixes.iter().fold(catalog.id, |id, it| xxh3_64_with_seed(it, id));
        let marker = RestoreMarker::find(self.target, format!("kvorum:restore:{id:016x}"))?;
        match !self.scope.is_whole() || marker.has_earlier_attempt() || self.target.is_empty()? {
            true => Ok(marker),
            false => Err(io::Error::other(NOT_EMPTY)),
        }
    }

    /// Each keyspace of the cluster, the default one first.
    fn keyspaces(&self) -> io::Result<Vec<RespValue>> {
        let list = self.target.call_until_answered(&[b"KV.KEYSPACE", b"LIST"])?;
        Ok(list.as_items().unwrap_or_default().to_vec())
    }

    fn restore_layout(&self, catalog: &Catalog, report: &mut TransferReport) -> io::Result<()> {
        let own = self.keyspaces()?.into_iter().next().unwrap_or(RespValue::Null);
        let field = |name| map_field(&own, name).and_then(RespValue::as_bytes).unwrap_or_default();
        let rank = |level| LEVELS.iter().position(|name| name.as_bytes() == level);
        if rank(field("level")) < rank(&catalog.level) {
            report.remark(format!(
                "warning: the backup is of a cluster at level {}, and this one has level {}",
                printable(&catalog.level),
                printable(field("level")),
            ));
        }
        let mut epoch = 0;
        let is_other = field("layout") != catalog.layout && !self.scope.keeps_layout;
        if is_other && field("level") == b"linear" {
            report.remark(format!(
                "the layout stays {}: at level linear it is fixed",
                printable(field("layout"))
            ));
        } else if is_other {
            let layout = printable(&catalog.layout);
            let change: [&[u8]; 4] = [b"KV.CLUSTER", b"COMMIT", b"LAYOUT", &catalog.layout];
            match successful(self.target.ask_until_answered(0, &change)?) {
                Ok(RespValue::Integer(started)) => epoch = started,
                // A single node shows `together`, whatever it has recorded.
                Err(why) if !why.to_string().ends_with("nothing would change") => {
                    let what = format!("cannot change the layout to {layout}");
                    return Err(about(format!("{what}; --keep-layout skips that"), why));
                }
                _ => {}
            }
            report.remark(format!("the layout is now {layout}, as in the backup"));
        }
        // Keys would be moved twice, and no keyspace can be created meanwhile.
        let timer = self.target.retry_timer();
        loop {
            let ring = self.target.call_until_answered(&[b"KV.RING"])?;
            if map_field(&ring, "change").is_none_or(|change| change.as_items().is_none())
                && matches!(map_field(&ring, "epoch"), Some(RespValue::Integer(now)) if *now >= epoch)
            {
                return Ok(());
            }
            timer.wait(io::Error::other("a change of members or layout does not end"))?;
        }
    }

    fn restore_keyspaces(&self, catalog: &Catalog, report: &mut TransferReport) -> io::Result<()> {
        let existing = self.keyspaces()?;
        for words in catalog.keyspaces.iter().filter(|words| !words.is_empty()) {
            let name = format!("keyspace \"{}\"", printable(&words[0]));
            let prefix_of = |one| map_field(one, "prefix").and_then(RespValue::as_bytes);
            if existing.iter().any(|one| prefix_of(one) == Some(&words[0])) {
                report.remark(format!("{name} exists, and keeps its settings"));
                continue;
            }
            let mut args: Vec<&[u8]> = vec![b"KV.KEYSPACE", b"CREATE"];
            args.extend(words.iter().map(Vec::as_slice));
            let advice =
                |why| about(format!("{name} (create it first to give it other settings)"), why);
            self.target.call_until_answered(&args).map_err(advice)?;
        }
        Ok(())
    }

    /// Writes a key with several values. Only strings can be added beside another value, and they
    /// then hide it.
    fn restore_siblings(
        &self,
        loader: &mut KeyLoader<'_>,
        reader: &mut BackupReader<impl Read>,
        key: KeyHeader,
        kinds: &[ValueKind],
    ) -> io::Result<()> {
        let guard = loader.keeps_existing;
        if guard.map(|marker| marker.claim(&key)).transpose()? == Some(false) {
            loader.report.existing += 1;
            return Ok(());
        }
        let name = describe_key(key.database, &key.name);
        let first = kinds.iter().rposition(|kind| *kind != ValueKind::String).unwrap_or(0);
        for kind in &kinds[..first] {
            loader.report.remark(format!("{name}: a hidden {} was left out", kind.name()));
            reader.read_value(&mut |_| Ok(()))?;
        }
        let (before, at) = (loader.report.keys(), key.expire_at.map(|at| at.to_string()));
        loader.keeps_existing = None;
        loader
            .load_key(key.clone(), |sink| reader.read_value(sink).map(|()| ValueOutcome::Read))?;
        loader.keeps_existing = guard;
        loader.drain()?;
        let is_written = loader.report.keys() > before && !loader.report.must_stop();
        for _ in kinds[first + 1..].iter().filter(|_| is_written) {
            reader.read_value(&mut |part| {
                let ValuePart::String(value) = part else { return Ok(()) };
                let mut args: Vec<&[u8]> = vec![b"KV.SET", &key.name, &value];
                args.extend(at.iter().flat_map(|at| [&b"PXAT"[..], at.as_bytes()]));
                if let Err(why) = successful(self.target.ask_until_answered(key.database, &args)?) {
                    loader.report.remark(format!("{name}: older siblings were left out: {why}"));
                    args[0] = b"SET";
                    successful(self.target.ask_until_answered(key.database, &args)?)?;
                }
                Ok(())
            })?;
        }
        guard.map_or(Ok(()), RestoreMarker::release)
    }

    /// Creates the missing users, and removes the marker. The cluster's own users stay as they are,
    /// except a `default` without a password.
    fn finish(
        &self,
        users: &[Vec<u8>],
        marker: &RestoreMarker<'_>,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let list = || self.target.call_until_answered(&[b"ACL", b"LIST"]);
        let existing = if users.is_empty() { None } else { strings_of(&list()?) };
        let (existing, mut default) = (existing.unwrap_or_default(), None);
        for line in users.iter().filter(|line| !existing.contains(line)) {
            let mut args: Vec<&[u8]> = vec![b"ACL", b"SETUSER", user_name(line), b"reset"];
            args.extend(line.split(|&byte| byte == b' ').skip(2));
            let name = format!("user \"{}\"", printable(args[2]));
            match existing.iter().find(|own| user_name(own) == args[2]) {
                None => {
                    _ = self.target.call_until_answered(&args).map_err(|why| about(name, why))?
                }
                Some(own) if own.starts_with(b"user default on nopass ") => default = Some(args),
                Some(_) => report.remark(format!("{name} exists, and keeps its rules")),
            }
        }
        let Some(args) = default else {
            return self.target.call_until_answered(&[b"DEL", &marker.name]).map(drop);
        };
        // Last, because it may lock this command out.
        let mut connection = self.target.connect()?;
        connection.call(&[b"DEL", &marker.name])?;
        if let Err(why) = connection.call(&args) {
            return marker.release().and(Err(about("user \"default\"", why)));
        }
        report.remark("user \"default\" now has the password and rules of the backup");
        Ok(())
    }
}
