//! Checks a backup, or restores it into a cluster.
//!
//! ```text
//!  empty? ─► layout, keyspaces ─► marker ─► functions, keys ─► indexes ─► users ─► the marker is removed
//! ```
//!
//! Invariants: every step can be repeated, so that the same command completes an interrupted one.
//! No existing key is replaced unless the scope says so.

use std::collections::BTreeSet;
use std::io::{self, Read};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::connection::Requester;
use crate::indexes::{IndexArgs, create_command, create_index, describe_index};
use crate::key_write::{WriteMode, delete_key};
use crate::loader::KeyLoader;
use crate::region_lag::await_regions;
use crate::report::{TransferReport, counted};
use crate::target::TargetCluster;
use crate::{about, describe_key, now_ms, printable};
use kvorum_base::restore_marker::{finishing_command, incomplete_key};
use kvorum_rdb::decode::ValueOutcome;
use kvorum_rdb::file::KeyHeader;
use kvorum_search::definition::IndexDefinition;
use kvorum_value::view::ValueKind;

use super::catalog::{Catalog, user_name};
use super::create::strings_of;
use super::keyspaces::KeyspaceRestore;
use super::marker::RestoreMarker;
use super::moment::{Moment, MomentReader};

const NOT_EMPTY: &str = "the cluster has data; restore into an empty one, or bring back some keys \
                         with --prefix; --prefix '' brings back all that are missing";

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

    /// Whether it has all keys of an index.
    fn has_index(&self, args: &IndexArgs) -> bool {
        let is_inside = |covered: &Vec<u8>| self.prefixes.iter().any(|it| covered.starts_with(it));
        self.is_whole()
            || IndexDefinition::parse(&create_command(args)[1..])
                .is_ok_and(|index| index.prefixes().iter().all(is_inside))
    }
}

/// Selects the keys of a scope, and remembers which prefixes have had none.
struct KeyFilter<'s> {
    scope: &'s RestoreScope,
    unmatched: Vec<&'s Vec<u8>>,
}

impl<'s> KeyFilter<'s> {
    fn new(scope: &'s RestoreScope) -> KeyFilter<'s> {
        KeyFilter { scope, unmatched: scope.prefixes.iter().collect() }
    }

    /// The next key of `reader` that is in the scope, and the types of its values.
    fn next_key(
        &mut self,
        reader: &mut MomentReader<'_, impl Read>,
    ) -> io::Result<Option<(KeyHeader, Vec<ValueKind>)>> {
        while let Some((key, kinds)) = reader.next_key()? {
            let matches = |prefix: &Vec<u8>| key.name.starts_with(prefix);
            if self.scope.is_whole() || self.scope.prefixes.iter().any(matches) {
                self.unmatched.retain(|prefix| !matches(prefix));
                return Ok(Some((key, kinds)));
            }
        }
        Ok(None)
    }

    fn describe_unmatched(&self) -> impl Iterator<Item = String> {
        self.unmatched.iter().map(|prefix| {
            let is_pattern = prefix.iter().any(|byte| b"*?[".contains(byte));
            let hint = if is_pattern { "; --prefix takes no pattern" } else { "" };
            format!("no key of the backup starts with \"{}\"{hint}", printable(prefix))
        })
    }

    fn warn_of_unmatched(&self, report: &mut TransferReport) {
        self.describe_unmatched().for_each(|text| report.remark(format!("warning: {text}")));
    }

    /// Fails if no prefix has had a key. The prefix of an empty keyspace is no mistake.
    fn check_matched(&self, catalog: &Catalog) -> io::Result<()> {
        let is_keyspace =
            |it: &&Vec<u8>| catalog.keyspaces.iter().any(|all| all.first() == Some(*it));
        if self.scope.is_whole()
            || self.unmatched.len() < self.scope.prefixes.len()
            || self.unmatched.iter().any(is_keyspace)
        {
            return Ok(());
        }
        Err(io::Error::other(Vec::from_iter(self.describe_unmatched()).join("\n")))
    }
}

/// Reads a whole backup of `size` bytes, and counts the keys in `scope`.
pub fn check(
    (input, size): (impl Read, Option<u64>),
    (scope, moment): (&RestoreScope, Option<&Moment>),
    report: &mut TransferReport,
) -> io::Result<()> {
    report.begin_step(size);
    let (catalog, mut reader) = MomentReader::open(report.counting(input), moment)?;
    let (now_ms, mut with_siblings) = (now_ms(), 0);
    let mut filter = KeyFilter::new(scope);
    while let Some((key, kinds)) = filter.next_key(&mut reader)? {
        kinds.last().into_iter().for_each(|kind| report.count_key(kind.name()));
        with_siblings += u64::from(kinds.len() > 1);
        report.expired += u64::from(key.expire_at.is_some_and(|at| at <= now_ms));
    }
    filter.warn_of_unmatched(report);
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
    /// The changes to apply to the backup.
    pub moment: Option<&'a Moment>,
    /// The command line that continues it, for `kvorum status`.
    pub command: &'a str,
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
        let (catalog, mut reader) = MomentReader::open(report.counting(input), self.moment)?;
        self.admit(&catalog, report)?;
        let (mut loader, mut filter) =
            (KeyLoader::dry(Some(self.target), report), KeyFilter::new(self.scope));
        while let Some((key, kinds)) = filter.next_key(&mut reader)? {
            load_key(&mut loader, &mut reader, key, &kinds)?;
        }
        loader.finish()?;
        report.reset_counts();
        filter.check_matched(&catalog)
    }

    /// Writes what the backup holds, as it is read.
    pub fn run(
        &mut self,
        (input, size): (impl Read, Option<u64>),
        report: &mut TransferReport,
    ) -> io::Result<()> {
        report.begin_step(size);
        let (catalog, mut reader) = MomentReader::open(report.counting(input), self.moment)?;
        let mut filter = KeyFilter::new(self.scope);
        let mut next = filter.next_key(&mut reader)?;
        let (marker, keyspaces) = self.admit(&catalog, report)?;
        report.check_supported()?;
        if next.is_none() {
            filter.check_matched(&catalog)?;
        }
        self.has_written = true;
        catalog.warnings.iter().for_each(|it| report.remark(format!("warning: {}", printable(it))));
        match keyspaces {
            Some(all) if self.scope.is_whole() => {
                all.restore_all(self.scope.keeps_layout, report)?
            }
            Some(all) => all.restore_within(&self.scope.prefixes, report),
            None if catalog.keyspaces.is_empty() => {}
            None => report.remark("warning: this user may not check that the keyspaces exist"),
        }
        if let Some((database, name)) = marker.incomplete_key() {
            self.target.wait_out_earlier_run();
            delete_key(self.target, database, name)?;
            report.remark(format!(
                "warning: {} was left incomplete, so it is replaced, with any later writes to it",
                describe_key(database, name)
            ));
        }
        marker.begin()?;
        let others = marker.others()?;
        // Of two restores that have both found the cluster empty, at least one sees the other here.
        if self.scope.is_whole() && !marker.has_earlier_attempt() && !others.is_empty() {
            marker.remove()?;
            return Err(io::Error::other("another restore has begun at the same time"));
        }
        for value in others {
            if let Some((database, name)) = incomplete_key(&value) {
                let (key, command) = (describe_key(database, name), finishing_command(&value));
                report.remark(format!("warning: {key} may be incomplete until `{command}` ends"));
            }
        }
        let mut loader = KeyLoader::new(self.target, report);
        (loader.marker, loader.may_follow_run) = (Some(&marker), marker.has_earlier_attempt());
        loader.has_clients = !self.scope.is_whole();
        loader.mode = match self.scope {
            scope if scope.overwrites => WriteMode::Replace,
            scope if scope.is_whole() || marker.has_earlier_attempt() => WriteMode::IfAbsentOrEqual,
            _ => WriteMode::IfAbsent,
        };
        if self.scope.is_whole() {
            catalog.libraries.iter().try_for_each(|text| loader.load_library(text))?;
        }
        while let Some((key, kinds)) = next {
            let loaded = load_key(&mut loader, &mut reader, key, &kinds);
            next = match loaded.and_then(|()| filter.next_key(&mut reader)) {
                // The cluster still answers, so a field that was just flushed can be set again.
                Err(why) if why.kind() == io::ErrorKind::InvalidData => {
                    return marker.check_present().and(Err(why));
                }
                next => next?,
            };
        }
        // One that has changed nothing must not block backups.
        let is_first = !self.scope.is_whole() && !marker.has_earlier_attempt();
        if is_first && loader.report.must_stop() && loader.report.keys == 0 {
            marker.remove()?;
        }
        loader.finish()?;
        let (differing, names) = std::mem::take(&mut loader.differing);
        drop(loader);
        // Before the users, which may end this tool's access.
        await_regions(self.target, report)?;
        marker.check_present()?;
        if self.scope.is_whole() && differing > 0 {
            report.remark(format!(
                "warning: clients have written {} meanwhile, which did not get the backup's value \
                 (--prefix with --overwrite gives it): {}{}",
                counted(differing, "key"),
                names.join(", "),
                if differing > names.len() as u64 { ", ..." } else { "" },
            ));
        }
        filter.warn_of_unmatched(report);
        if marker.is_kept {
            report.remark("warning: the earlier restore with --overwrite is still unfinished");
            return Ok(());
        }
        for args in catalog.indexes.iter().filter(|args| self.scope.has_index(args)) {
            let index = describe_index(&args[0]);
            match create_index(self.target, args)? {
                Ok(true) => report.remark(format!("{index} is being built")),
                Ok(false) => report.remark(format!("{index} exists, and keeps its definition")),
                Err(why) => report.add_unsupported(format!("{index}: {why}")),
            }
        }
        report.check_supported()?;
        let users = if self.scope.is_whole() { &catalog.users[..] } else { &[] };
        self.finish(users, &marker, report)
    }

    /// Checks that the restore may begin, and changes nothing. What the cluster cannot take is
    /// recorded in `report`.
    fn admit<'c>(
        &self,
        catalog: &'c Catalog,
        report: &mut TransferReport,
    ) -> io::Result<(RestoreMarker<'a>, Option<KeyspaceRestore<'c>>)>
    where
        'a: 'c,
    {
        let prefixes = BTreeSet::from_iter(&self.scope.prefixes);
        let id = prefixes.iter().fold(catalog.id, |id, it| xxh3_64_with_seed(it, id));
        let marker = RestoreMarker::find(self.target, id, self.command)?;
        let keyspaces = KeyspaceRestore::read(self.target, catalog)?;
        if !self.scope.is_whole() {
            return Ok((marker, keyspaces));
        }
        if !marker.has_earlier_attempt() && !self.target.is_empty()? {
            let other = marker.others()?.first().map(|value| {
                let command = finishing_command(value);
                format!(
                    "\nAnother restore is unfinished: `{command}` ends it, and `kvorum status` \
                     says how to give it up."
                )
            });
            return Err(io::Error::other(NOT_EMPTY.to_owned() + &other.unwrap_or_default()));
        }
        let keyspaces = keyspaces.ok_or_else(|| {
            io::Error::other("NOPERM without --prefix, the user must be allowed KV.KEYSPACE")
        })?;
        keyspaces.check_regions(report);
        Ok((marker, Some(keyspaces)))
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
            args.extend(rules_of(line).into_iter().skip(2));
            let name = format!("user \"{}\"", printable(args[2]));
            match existing.iter().find(|own| user_name(own) == args[2]) {
                None => {
                    _ = self.target.call_until_answered(&args).map_err(|why| about(name, why))?
                }
                Some(own) if own.starts_with(b"user default on nopass ") => default = Some(args),
                Some(own) if is_enabled(own) && !is_enabled(line) => report.remark(format!(
                    "warning: {name} is off in the backup, but exists here and stays on; \
                     `ACL SETUSER {} off` turns it off",
                    printable(args[2])
                )),
                Some(_) => report.remark(format!("{name} exists, and keeps its rules")),
            }
        }
        let Some(args) = default else { return marker.remove() };
        // Last, because it may lock this command out.
        let mut connection = self.target.connect()?;
        marker.remove()?;
        if let Err(why) = connection.call(&args) {
            return marker.begin().and(Err(about("user \"default\"", why)));
        }
        report.remark("user \"default\" now has the password and rules of the backup");
        Ok(())
    }
}

/// The words of a line of ACL LIST, with each selector as one. A pattern in it may end with `)` too,
/// but the command rules come last.
fn rules_of(line: &[u8]) -> Vec<&[u8]> {
    let (mut rules, mut start, mut end) = (Vec::new(), 0, 0);
    for word in line.split(|&byte| byte == b' ') {
        end += word.len();
        if line.get(start) != Some(&b'(') || matches!(word, [b'+' | b'-', .., b')']) {
            rules.push(&line[start..end]);
            start = end + 1;
        }
        end += 1;
    }
    rules.extend(line.get(start..));
    rules
}

/// Whether a line of ACL LIST lets its user log in.
fn is_enabled(line: &[u8]) -> bool {
    line.split(|&byte| byte == b' ').nth(2) == Some(b"on")
}

/// Loads the values of the key that `reader` has just returned. Only strings and documents can be
/// added beside another value, and they then hide it.
fn load_key(
    loader: &mut KeyLoader<'_>,
    reader: &mut MomentReader<'_, impl Read>,
    key: KeyHeader,
    kinds: &[ValueKind],
) -> io::Result<()> {
    let first = kinds.iter().rposition(|kind| !kind.keeps_siblings()).unwrap_or(0);
    for kind in &kinds[..first] {
        let name = describe_key(key.database, &key.name);
        loader.report.remark(format!("{name}: a hidden {} was left out", kind.name()));
        reader.read_value(&mut |_| Ok(()))?;
    }
    loader.load_key(key, |sink| {
        kinds[first..].iter().try_for_each(|_| reader.read_value(&mut *sink))?;
        Ok(ValueOutcome::Read)
    })
}
