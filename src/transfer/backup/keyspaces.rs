//! Gives a cluster the layout and the keyspaces of a backup, and warns where keys get weaker
//! guarantees than they had.

use std::io;

use crate::connection::{Requester, map_field, successful};
use crate::report::TransferReport;
use crate::target::TargetCluster;
use crate::{about, parse_number, printable};
use kvorum_resp::value::RespValue;

use super::catalog::Catalog;

/// From the weakest to the strongest.
const LEVELS: [&str; 3] = ["eventual", "quorum", "linear"];

const N_DEFAULT: i64 = 3;

fn rank(level: &[u8]) -> Option<usize> {
    LEVELS.iter().position(|name| name.as_bytes() == level)
}

/// A keyspace of the cluster, as KV.KEYSPACE LIST shows it.
struct OwnKeyspace(RespValue);

impl OwnKeyspace {
    fn text(&self, name: &str) -> &[u8] {
        map_field(&self.0, name).and_then(RespValue::as_bytes).unwrap_or_default()
    }
}

/// A keyspace of the backup.
#[derive(Clone, Copy)]
struct SavedKeyspace<'c> {
    prefix: &'c [u8],
    /// Those of KV.KEYSPACE CREATE: names and values in turn.
    options: &'c [Vec<u8>],
    catalog: &'c Catalog,
}

impl<'c> SavedKeyspace<'c> {
    fn all(catalog: &'c Catalog) -> impl Iterator<Item = SavedKeyspace<'c>> {
        let split = catalog.keyspaces.iter().filter_map(|words| words.split_first());
        split.map(move |(prefix, options)| SavedKeyspace { prefix, options, catalog })
    }

    fn name(self) -> String {
        format!("keyspace \"{}\"", printable(self.prefix))
    }

    fn option(self, name: &str) -> Option<&'c [u8]> {
        let (pairs, _) = self.options.as_chunks();
        pairs.iter().find(|[it, _]| it == name.as_bytes()).map(|[_, value]| &value[..])
    }

    /// Its level. Unless it has an N of its own, that of `own` applies.
    fn level(self, own: &OwnKeyspace) -> &'c [u8] {
        let is_primary = |other: &SavedKeyspace<'_>| Some(other.prefix) == self.option("WITH");
        let primary = SavedKeyspace::all(self.catalog).find(is_primary).unwrap_or(self);
        let count = |name| primary.option(name).and_then(parse_number::<i64>);
        let n = match (count("N"), map_field(&own.0, "n")) {
            (Some(n), _) => n,
            // A cluster of few members lists a lower N than it has.
            (None, Some(&RespValue::Integer(n))) => n.max(N_DEFAULT),
            _ => N_DEFAULT,
        };
        let overlaps = count("R").zip(count("W")).is_some_and(|(r, w)| r.saturating_add(w) > n);
        primary.option("LEVEL").unwrap_or(LEVELS[usize::from(overlaps)].as_bytes())
    }
}

/// The keyspaces of the cluster, beside those of a backup.
pub(super) struct KeyspaceRestore<'a> {
    target: &'a TargetCluster,
    catalog: &'a Catalog,
    /// The default one first.
    own: Vec<OwnKeyspace>,
}

impl<'a> KeyspaceRestore<'a> {
    /// `None` if the user may not list the keyspaces.
    pub(super) fn read(
        target: &'a TargetCluster,
        catalog: &'a Catalog,
    ) -> io::Result<Option<KeyspaceRestore<'a>>> {
        let list = match target.ask_until_answered(0, &[b"KV.KEYSPACE", b"LIST"])? {
            RespValue::Error(text) if text.starts_with(b"NOPERM") => return Ok(None),
            reply => successful(reply)?,
        };
        let own = Vec::from_iter(list.as_items().into_iter().flatten().cloned().map(OwnKeyspace));
        Ok((!own.is_empty()).then_some(KeyspaceRestore { target, catalog, own }))
    }

    /// The cluster's keyspace for keys with `prefix`.
    fn own_of(&self, prefix: &[u8]) -> &OwnKeyspace {
        let enclosing = self.own.iter().filter(|own| prefix.starts_with(own.text("prefix")));
        enclosing.max_by_key(|own| own.text("prefix").len()).unwrap_or(&self.own[0])
    }

    fn exists(&self, saved: SavedKeyspace<'_>) -> bool {
        self.own_of(saved.prefix).text("prefix") == saved.prefix
    }

    /// Why the cluster cannot take an option of a keyspace, if that is for want of a region.
    fn region_misfit(&self, option: &[Vec<u8>]) -> Option<String> {
        let [name, value] = option else { return None };
        let regions = self.own[0].text("regions");
        let is_known = |name: &[u8]| regions.split(|&byte| byte == b',').any(|own| own == name);
        match (&name[..], &value[..]) {
            (b"HOME", b"any") => regions.is_empty().then(|| "there is no region".into()),
            (b"HOME" | b"REGIONS", names) => {
                let unknown = names.split(|&byte| byte == b',').find(|name| !is_known(name))?;
                Some(format!("there is no region {}", printable(unknown)))
            }
            _ => None,
        }
    }

    /// Records each setting of a missing keyspace that the cluster cannot take.
    pub(super) fn check_regions(&self, report: &mut TransferReport) {
        for saved in SavedKeyspace::all(self.catalog).filter(|saved| !self.exists(*saved)) {
            for option in saved.options.chunks(2) {
                let Some(why) = self.region_misfit(option) else { continue };
                let (setting, name) = (printable(&option.join(&b' ')), saved.name());
                report.add_unsupported(format!(
                    "the setting {setting} of {name}: {why} (create it first to give it other \
                     settings)"
                ));
            }
        }
    }

    fn create(&self, saved: SavedKeyspace<'_>, skips_misfits: bool) -> io::Result<()> {
        let mut args: Vec<&[u8]> = vec![b"KV.KEYSPACE", b"CREATE", saved.prefix];
        let is_kept = |it: &&[Vec<u8>]| !skips_misfits || self.region_misfit(it).is_none();
        args.extend(saved.options.chunks(2).filter(is_kept).flatten().map(Vec::as_slice));
        self.target.call_until_answered(&args).map(drop)
    }

    /// Warns if the keys of `saved` that start with `prefix` get a weaker level, or other settings
    /// that protect them.
    fn warn_if_weaker(&self, saved: SavedKeyspace<'_>, prefix: &[u8], report: &mut TransferReport) {
        let own = self.own_of(prefix);
        if rank(own.text("level")) < rank(saved.level(own)) {
            report.remark(format!(
                "warning: {} has level {} in the backup, but its keys get level {} here",
                saved.name(),
                printable(saved.level(own)),
                printable(own.text("level")),
            ));
        }
        for name in ["POLICY", "REGIONS", "HOME"] {
            if let Some(value) =
                saved.option(name).filter(|it| *it != own.text(&name.to_lowercase()))
            {
                report.remark(format!(
                    "warning: {} has {name} {} in the backup, but its keys do not get that here",
                    saved.name(),
                    printable(value),
                ));
            }
        }
    }

    /// Warns if the keys with `prefix` get a weaker level than the backup's default one.
    fn warn_of_default_level(&self, prefix: &[u8], report: &mut TransferReport) {
        let own = self.own_of(prefix).text("level");
        if rank(own) < rank(&self.catalog.level) {
            report.remark(format!(
                "warning: the backup is of a cluster at level {}, and this one has level {}",
                printable(&self.catalog.level),
                printable(own),
            ));
        }
    }

    /// Prepares an empty cluster for all keys.
    pub(super) fn restore_all(
        &self,
        keeps_layout: bool,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        self.warn_of_default_level(b"", report);
        let epoch = if keeps_layout { 0 } else { self.restore_layout(report)? };
        self.await_epoch(epoch)?;
        for saved in SavedKeyspace::all(self.catalog) {
            if self.exists(saved) {
                report.remark(format!("{} exists, and keeps its settings", saved.name()));
                self.warn_if_weaker(saved, saved.prefix, report);
                continue;
            }
            let subject = format!("{} (create it first to give it other settings)", saved.name());
            self.create(saved, true).map_err(|why| about(subject, why))?;
        }
        Ok(())
    }

    /// Prepares a cluster with data for the keys with `prefixes`. It creates the missing keyspaces
    /// within them, unless that would lower a level. A wider one would affect other keys too.
    pub(super) fn restore_within(&self, prefixes: &[Vec<u8>], report: &mut TransferReport) {
        let all = || SavedKeyspace::all(self.catalog);
        for prefix in prefixes {
            let enclosing = all().filter(|saved| prefix.starts_with(saved.prefix));
            match enclosing.max_by_key(|saved| saved.prefix.len()) {
                Some(saved) if prefixes.iter().any(|it| saved.prefix.starts_with(it)) => {}
                Some(saved) => self.warn_if_weaker(saved, prefix, report),
                None => self.warn_of_default_level(prefix, report),
            }
        }
        for saved in all().filter(|saved| prefixes.iter().any(|it| saved.prefix.starts_with(it))) {
            let (own, name) = (self.own_of(saved.prefix), saved.name());
            let would_lower = rank(own.text("level")) > rank(saved.level(own));
            if self.exists(saved) || would_lower {
                self.warn_if_weaker(saved, saved.prefix, report);
                continue;
            }
            match self.create(saved, false) {
                Ok(()) => report.remark(format!("{name} was created, as in the backup")),
                Err(why) => {
                    report.remark(format!("warning: {name} cannot be created: {why}"));
                    self.warn_if_weaker(saved, saved.prefix, report);
                }
            }
        }
    }

    /// Starts the change to the backup's layout, unless the cluster's own was chosen. Returns the
    /// epoch of that change, or 0.
    fn restore_layout(&self, report: &mut TransferReport) -> io::Result<i64> {
        let (own, layout) =
            (printable(self.own[0].text("layout")), printable(&self.catalog.layout));
        if own == layout {
            return Ok(0);
        }
        if self.own[0].text("level") == b"linear" {
            report.remark(format!("the layout stays {own}: at level linear it is fixed"));
            return Ok(0);
        }
        let is_given = self.target.connect()?.info_field("cluster", "cluster_layout_given");
        if is_given.is_ok_and(|flag| flag.as_deref() == Some("1")) {
            report.remark(format!(
                "warning: the layout stays {own}, as --layout asks, but the backup's is {layout}; \
                 `kvorum cluster commit layout {layout}` changes it"
            ));
            return Ok(0);
        }
        let change: [&[u8]; 4] = [b"KV.CLUSTER", b"COMMIT", b"LAYOUT", &self.catalog.layout];
        let epoch = match successful(self.target.ask_until_answered(0, &change)?) {
            Ok(RespValue::Integer(started)) => started,
            // A single node shows `together`, whatever it has recorded.
            Err(why) if !why.to_string().ends_with("nothing would change") => {
                let what = format!("cannot change the layout to {layout}");
                return Err(about(format!("{what}; --keep-layout skips that"), why));
            }
            _ => 0,
        };
        report.remark(format!("the layout is now {layout}, as in the backup"));
        Ok(epoch)
    }

    /// Waits until `epoch` is reached and no change runs. Keys would be moved twice, and no keyspace
    /// can be created meanwhile.
    fn await_epoch(&self, epoch: i64) -> io::Result<()> {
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
}
