//! Problems of members that run: their disks, limits, logs and clocks; and of the data as a whole.

use std::collections::BTreeSet;

use kvorum_base::restore_marker::{FOLLOW_COMMAND, IMPORT_COMMAND, RESTORE_MARKER};
use kvorum_base::size::format_bytes;
use kvorum_membership::usage::{ResourceUsage, fullest};

use super::availability::outages_without;
use super::facts::{ClusterFacts, MemberFacts, Presence};
use super::health_report::{HealthReport, RejectionCause};
use super::outage::reported;
use super::problem::{KeyspaceOutage, Problem, ProblemKind, Severity};
use super::wording::{is_one_command, keyspace_name, shell_word, subject};

/// The thresholds of the warnings.
const LAG_MS_MAX: u64 = 10_000;
const DISK_PERCENT_MAX: f64 = 85.0;
const MEMORY_PERCENT_MAX: f64 = 90.0;
const CERTIFICATE_DAYS_MIN: u32 = 14;

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> Vec<Problem> {
    let (mut problems, no_report) = (Vec::new(), HealthReport::default());
    for member in &facts.members {
        let report = member.report.as_ref().unwrap_or(&no_report);
        let node = NodeHealth { facts, member, report };
        if member.is_disk_stalled {
            problems.push(node.disk_stalled());
        } else if member.presence != Presence::Unreachable {
            problems
                .extend(node.disk_failing().or_else(|| node.log_damaged()).or(node.not_ready()));
            problems.extend(node.directory_gone());
            problems.extend(node.disk_unreadable());
            problems.extend(node.keys_unreadable());
            problems.extend(node.repair_interrupted().or_else(|| node.under_repair()));
            problems.extend(node.memory_full());
            problems.extend(node.warnings());
            problems.extend(report.restores.iter().map(|command| node.restore(command)));
        }
    }
    problems.extend(maxdisk_reached(facts));
    problems.extend(region_lags(facts));
    problems.extend(pattern_prefixes(facts));
    let silent = facts.nodes(|one| one.is_linked() && !one.is_disk_stalled && one.report.is_none());
    if !silent.is_empty() {
        let summary = format!("{} sent no health report.", subject(&silent, "has", "have"));
        problems.push(
            Problem::new(ProblemKind::NoReport, Severity::Info, summary)
                .effect("A busy node, or one of an earlier release, may have unlisted problems."),
        );
    }
    problems
}

/// One member, with its report or an empty one.
struct NodeHealth<'a> {
    facts: &'a ClusterFacts,
    member: &'a MemberFacts,
    report: &'a HealthReport,
}

impl NodeHealth<'_> {
    fn directory_gone(&self) -> Option<Problem> {
        let node = self.member.node();
        self.report.is_directory_gone.then(|| {
            let summary = format!("The data directory of {node} was removed or moved while it runs.");
            Problem::new(ProblemKind::DirectoryGone, Severity::Critical, summary)
                .effect(format!("{node} loses its copy of all keys when it stops."))
                .advice("If the directory was moved or unmounted, put it back.")
                .step(
                    "Otherwise save the keys now. Then restart the node: its peers refill it, and a \
                     single node needs the backup restored:",
                    ["kvorum backup FILE".to_owned()],
                )
        })
    }

    /// The command that sends `words` to this member.
    fn redis_cli(&self, words: &str) -> String {
        let address = &self.member.address;
        format!("redis-cli -h {} -p {} {words}", shell_word(address.host.as_bytes()), address.port)
    }

    /// Adds what does not serve because this member does not count toward quorums.
    fn without_its_replicas(&self, problem: Problem) -> Problem {
        problem.stopping(outages_without(self.facts, &BTreeSet::from([self.member.node()])))
    }

    fn disk_stalled(&self) -> Problem {
        let node = self.member.node();
        let summary = match self.member.is_disk_unreadable {
            true => format!("The disk of {node} cannot be read."),
            false => format!("The disk of {node} has stalled."),
        };
        let mut problem = Problem::new(ProblemKind::DiskStalled, Severity::Critical, summary);
        if let Some(why) = &self.report.unready {
            problem = problem.effect(format!("{node} is not ready: it {why}."));
        }
        problem = self
            .without_its_replicas(problem)
            .advice("Check its volume. The node returns by itself when the disk answers.");
        match self.member.presence == Presence::HeartbeatsOnly && self.is_replaceable(&problem) {
            true => problem.start_step(
                self.facts,
                "Or stop the node, replace the disk, and start it with an empty data directory:",
                &[node],
            ),
            false => problem,
        }
    }

    /// Of a node that has not stepped down for it.
    fn disk_unreadable(&self) -> Option<Problem> {
        let summary = format!("The disk of {} cannot be read.", self.member.node());
        self.member.is_disk_unreadable.then(|| {
            Problem::new(ProblemKind::DiskFailing, Severity::Critical, summary)
                .effect("No other node can take over, so requests for values on that disk fail.")
                .advice("Check its volume.")
        })
    }

    /// Otherwise its disk may have the only copy of a write.
    fn is_replaceable(&self, problem: &Problem) -> bool {
        let (members, node) = (&self.facts.members, self.member.node());
        problem.outages.is_empty() && members.iter().all(|it| it.is_linked() || it.node() == node)
    }

    fn disk_failing(&self) -> Option<Problem> {
        let (node, disk) = (self.member.node(), self.member.usage.disk);
        let summary = match &self.report.log_error {
            Some(why) => format!("{node} cannot write its log: {why}."),
            None if disk.is_full() || self.report.is_low_on_space => {
                format!("The disk of {node} is full: {}.", describe(disk))
            }
            None if self.member.is_log_failing => format!("{node} cannot write its log."),
            None => return None,
        };
        let problem = Problem::new(ProblemKind::DiskFailing, Severity::Critical, summary)
            .stopping(reported(self.facts, [self.report], RejectionCause::LogError));
        let problem = self.without_its_replicas(problem).step(
            format!(
                "{}Free or add space, delete keys, or repair the disk. Writes then resume by \
                 themselves. To free what deleted and overwritten keys take:",
                self.page_file_note()
            ),
            [self.redis_cli("BGREWRITEAOF")],
        );
        let members = &self.facts.members;
        let is_the_only = members.iter().all(|it| it.is_log_failing == (it.node() == node));
        Some(match members.len() > 2 && is_the_only && self.is_replaceable(&problem) {
            true => problem.start_step(
                self.facts,
                "If it has no space to log the deletes, stop it, and start it with an empty data \
                 directory:",
                &[node],
            ),
            false => problem,
        })
    }

    /// A sentence and a space, if the node has a page file.
    fn page_file_note(&self) -> String {
        match [self.report.log_bytes, self.report.page_file_bytes] {
            [_, 0] => String::new(),
            sizes => {
                let [log, pages] = sizes.map(format_bytes);
                format!(
                    "Its log takes {log}, and its page file {pages}, which `du` does not show. "
                )
            }
        }
    }

    fn keys_unreadable(&self) -> Option<Problem> {
        let (node, count) = (self.member.node(), self.report.unreadable_key_count);
        let keys = &self.report.unreadable_keys;
        let names = Vec::from_iter(keys.iter().map(|(_, name)| shell_word(name))).join(", ");
        let more = match count > keys.len() as u64 {
            true => format!(", among at least {count}"),
            false => String::new(),
        };
        let summary =
            format!("{node} cannot read the damaged values of these keys: {names}{more}.");
        let mut problem = Problem::new(ProblemKind::KeysUnreadable, Severity::Critical, summary)
            .effect("Requests for them may fail, and so may backups. Its log is not compacted.");
        if self.facts.members.len() > 1 {
            problem = problem.advice("If other replicas of those keys are away, bring them back.");
        }
        let deletes = keys.iter().map(|(database, name)| {
            self.redis_cli(&format!("-n {database} --quoted-input DEL {}", quoted_word(name)))
        });
        let text = "If no other node has them, delete them. Then write them again, or copy them \
                    from a backup that you restore to another node:";
        (count > 0).then(|| problem.step(text, deletes))
    }

    fn log_damaged(&self) -> Option<Problem> {
        let (node, count) = (self.member.node(), self.report.damaged_vnodes);
        let summary = format!(
            "The log of {node} is damaged: {count} of its vnodes lost records that no replica has."
        );
        (count > 0).then(|| {
            Problem::new(ProblemKind::LogDamaged, Severity::Critical, summary)
                .stopping(reported(self.facts, [self.report], RejectionCause::Damage))
                .advice("If you have an intact copy of its data directory, start it on that. If you have a \
                     backup file, restore that to an empty node.")
                .accept_damage_step(
                    self.facts,
                    "Otherwise stop it, and start it so that it serves what is left. Some keys \
                     are then missing or have older values:",
                    node,
                )
        })
    }

    /// Left out where a missing member or leader, which is a problem of its own, explains it.
    fn not_ready(&self) -> Option<Problem> {
        let node = self.member.node();
        let is_catching_up = self.member.presence == Presence::CatchingUp;
        let is_waiting = self.report.awaited.iter().any(|other| !self.facts.is_linked(*other));
        let lacks_others = !self.facts.members.iter().all(MemberFacts::is_linked)
            || !self.facts.leaderless_groups.is_empty();
        let summary = match &self.report.unready {
            _ if is_waiting || lacks_others && !is_catching_up => return None,
            Some(why) => format!("{node} is not ready: it {why}."),
            None if is_catching_up => format!("{node} is catching up."),
            None if self.report.cannot_vote => {
                format!("{node} does not vote yet; stop no other node.")
            }
            None => return None,
        };
        let problem = Problem::new(ProblemKind::NotReady, Severity::Info, summary);
        Some(self.without_its_replicas(problem).advice("If this lasts, see its log."))
    }

    fn repair_interrupted(&self) -> Option<Problem> {
        let awaited = &self.report.awaited_for_repair;
        (!awaited.is_empty()).then(|| {
            let (node, cause) = (self.member.node(), subject(awaited, "is", "are"));
            let summary = format!("The repair of {node} was interrupted: {cause} unreachable.");
            Problem::new(ProblemKind::AwaitedMember, Severity::Critical, summary)
                .effect(format!("{node} answers scripts and reads of several keys with -TRYAGAIN."))
                .advice("Bring back a replica that has its data, if you can.")
                .step(
                    "Otherwise stop waiting. Clients may then see a part of a transaction:",
                    awaited.iter().map(|node| format!("kvorum give-up {node}")),
                )
        })
    }

    fn under_repair(&self) -> Option<Problem> {
        (self.report.may_have_parts && self.member.presence == Presence::Serving).then(|| {
            let summary = format!("{} is catching up by repair.", self.member.node());
            Problem::new(ProblemKind::NotReady, Severity::Info, summary)
                .effect(
                    "Where it coordinates, scripts and reads of several keys may answer -TRYAGAIN.",
                )
                .advice("This ends by itself; `exchange-rate` limits its speed.")
        })
    }

    fn memory_full(&self) -> Option<Problem> {
        let outages = reported(self.facts, [self.report], RejectionCause::Maxmemory);
        let limit = |report: &HealthReport| report.maxmemory;
        let problem =
            self.limit_reached(("maxmemory", limit), self.member.usage.memory, outages)?;
        if self.report.index_bytes <= self.report.maxmemory / 2 {
            return Some(problem);
        }
        let size = format_bytes(self.report.index_bytes);
        let text = format!(
            "Or drop a search index with FT.DROPINDEX: they take {size}, and may take half of the \
             limit. To list them:"
        );
        Some(problem.step(text, [self.redis_cli("FT._LIST")]))
    }

    /// The limit is raised on all nodes, because a low one would stop the writes again.
    fn limit_reached(
        &self,
        (setting, limit_of): (&str, fn(&HealthReport) -> u64),
        usage: ResourceUsage,
        outages: Vec<KeyspaceOutage>,
    ) -> Option<Problem> {
        let (node, limit) = (self.member.node(), limit_of(self.report));
        let summary =
            format!("The data of {node} has reached {setting} ({}).", format_bytes(limit));
        let mb = limit.max(usage.used).saturating_mul(2).div_ceil(1 << 20);
        let is_lower =
            |report: &HealthReport| (1..mb.saturating_mul(1 << 20)).contains(&limit_of(report));
        let raise = |(member, report)| {
            NodeHealth { facts: self.facts, member, report }
                .redis_cli(&format!("CONFIG SET {setting} {mb}mb"))
        };
        (!outages.is_empty()).then(|| {
            Problem::new(ProblemKind::LimitReached, Severity::Critical, summary)
                .stopping(outages)
                .effect("Commands that add data answer -OOM; deletes work.")
                .advice("Delete keys, or give a cache an eviction policy.")
                .step(
                    "Or, if the machines have room, raise the limit, also in their settings:",
                    self.facts.reports().filter(|(_, report)| is_lower(report)).map(raise),
                )
        })
    }

    fn warnings(&self) -> Vec<Problem> {
        use ProblemKind::{Certificate, Clock, InDoubt, Lag, NearLimit, Tombstones};
        let (member, report, node) = (self.member, self.report, self.member.node());
        let (memory, disk) = (member.usage.memory, member.usage.disk);
        let mut problems = Vec::new();
        let mut warn = |kind, summary, advice: &str| {
            problems.push(Problem::new(kind, Severity::Warning, summary).advice(advice));
        };
        if report.in_doubt > 0 {
            let count = report.in_doubt;
            let summary =
                format!("There are requests in doubt in the shards that {node} leads: {count}.");
            warn(InDoubt, summary, "Their keys stay locked until all their shards have a leader.");
        }
        if report.is_following {
            let summary = "An import has not cut over: keys may be missing, and none expires.";
            let advice = "If it no longer runs, repeat its command in the same directory. An \
                          append-only file needs FLUSHALL first.";
            warn(ProblemKind::Restore, summary.to_owned(), advice);
        }
        if member.lag_ms > LAG_MS_MAX {
            let summary = format!("{node} lags {} s behind.", member.lag_ms / 1_000);
            warn(Lag, summary, "Check its disk and its network.");
        }
        let is_full =
            || disk.is_full() || report.is_low_on_space || !maxdisk_outages(self.facts).is_empty();
        if disk.limit > 0 && disk.percent() > DISK_PERCENT_MAX && !is_full() {
            let summary = format!("The disk of {node} is nearly full: {}.", describe(disk));
            warn(NearLimit, summary, &format!("{}Free or add space.", self.page_file_note()));
        }
        // A node with `maxmemory` is meant to run at that limit.
        let is_unlimited = member.report.is_some() && report.maxmemory == 0;
        if is_unlimited && memory.limit > 0 && memory.percent() > MEMORY_PERCENT_MAX {
            let summary = format!("{node} is nearly out of memory: {}.", describe(memory));
            warn(NearLimit, summary, "Set `maxmemory`, so that it keeps values on disk only.");
        }
        if report.are_hints_nearly_full {
            let summary = format!("The hints on {node} are near `hints-max`.");
            warn(NearLimit, summary, "Bring back or replace the missing members.");
        }
        if report.freed_indexes > 0 {
            let count = report.freed_indexes;
            let summary =
                format!("Search indexes that do not fit in maxmemory of {node}: {count}.");
            let advice =
                "Their searches answer -OOM. Raise the limit, drop an index, or delete keys.";
            warn(ProblemKind::LimitReached, summary, advice);
        }
        if member.is_clock_skewed {
            warn(Clock, format!("The clock of {node} is off."), "Synchronize its time.");
        }
        if let Some(days) = report.certificate_days.filter(|days| *days < CERTIFICATE_DAYS_MIN) {
            let summary = format!("The certificate of {node} has {days} whole days left.");
            warn(Certificate, summary, "Replace its files.");
        }
        if let Some(backlog) = &report.tombstones {
            let problem = Problem::new(Tombstones, Severity::Info, format!("{node} {backlog}."));
            problems.push(problem.effect("They take memory until those members have them."));
        }
        problems
    }

    /// A client may have written `command`, so it is shown only if it can do nothing but restore.
    fn restore(&self, command: &str) -> Problem {
        let is_restore = command.starts_with("kvorum restore ") && is_one_command(command);
        let (what, source, command) = match command.starts_with(IMPORT_COMMAND) {
            true if command.starts_with(FOLLOW_COMMAND) => ("An import", "source", FOLLOW_COMMAND),
            true => ("An import", "source", IMPORT_COMMAND),
            false => {
                ("A restore", "backup", if is_restore { command } else { "kvorum restore FILE" })
            }
        };
        let summary = format!("{what} is running, or has broken off.");
        let delete = |(database, name): &(u64, Vec<u8>)| {
            // Unlike DEL, an expired value also removes the parts that only an absent node has.
            let name = quoted_word(name);
            self.redis_cli(&format!("-n {database} --quoted-input KV.RESTORE {name} 0 RAW PXAT 1"))
        };
        let deletes = self.report.incomplete_keys.iter().map(delete);
        let unmark = |database| self.redis_cli(&format!("-n {database} DEL {RESTORE_MARKER}"));
        Problem::new(ProblemKind::Restore, Severity::Critical, summary)
            .effect("Keys may be missing, and backups fail.")
            .step(
                format!("If it no longer runs, repeat it with the same {source}:"),
                [command.to_owned()],
            )
            .step(
                "Or keep only the keys that it has written whole:",
                deletes.chain(self.report.marked_databases.iter().map(unmark)),
            )
    }
}

/// A key for `redis-cli --quoted-input`, since no shell passes a zero byte.
fn quoted_word(name: &[u8]) -> String {
    shell_word(format!("\"{}\"", name.escape_ascii()).as_bytes())
}

fn describe(usage: ResourceUsage) -> String {
    format!("{} of {}", format_bytes(usage.used), format_bytes(usage.limit))
}

fn maxdisk_outages(facts: &ClusterFacts) -> Vec<KeyspaceOutage> {
    reported(facts, facts.reports().map(|(_, report)| report), RejectionCause::Maxdisk)
}

/// Coordinators keep to the `maxdisk` of every replica, so the cause is the fullest member.
fn maxdisk_reached(facts: &ClusterFacts) -> Option<Problem> {
    let limited = facts.reports().filter(|(_, report)| report.maxdisk > 0);
    let fullest = fullest(limited.map(|(member, report)| ((member, report), member.usage.disk)));
    let Some(((member, report), usage)) = fullest else {
        let summary = "The data has reached the maxdisk of a member without a report.".to_owned();
        let problem = Problem::new(ProblemKind::LimitReached, Severity::Critical, summary)
            .stopping(maxdisk_outages(facts))
            .advice("Delete keys, or raise that member's limit.");
        return (!problem.outages.is_empty()).then_some(problem);
    };
    let limit = |report: &HealthReport| report.maxdisk;
    NodeHealth { facts, member, report }.limit_reached(
        ("maxdisk", limit),
        usage,
        maxdisk_outages(facts),
    )
}

/// The lag of a region that is down only counts the time since.
fn region_lags(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    let is_running =
        |name: &str| facts.members.iter().any(|one| one.member.region == name && one.is_linked());
    let lagging =
        facts.regions.iter().filter(move |one| one.lag_ms > LAG_MS_MAX && is_running(&one.name));
    lagging.map(|region| {
        let (name, seconds) = (&region.name, region.lag_ms / 1_000);
        let summary = format!("Only region {name} has its writes of the last {seconds} s.");
        Problem::new(ProblemKind::Lag, Severity::Warning, summary)
            .advice("Check the link between the regions.")
    })
}

fn pattern_prefixes(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    facts.keyspaces.iter().filter_map(|keyspace| {
        let meant = keyspace.prefix.strip_suffix(b"*")?.escape_ascii();
        let name = keyspace_name(&keyspace.prefix);
        let summary =
            format!("A prefix is no pattern: {name} has only keys with that `*` in them.");
        Some(
            Problem::new(ProblemKind::PatternPrefix, Severity::Warning, summary)
                .effect(format!("Other keys that begin with \"{meant}\" lack its guarantees."))
                .step(
                    format!("Create \"{meant}\" with the same options, and drop this one:"),
                    [format!("kvorum keyspace drop {}", shell_word(&keyspace.prefix))],
                ),
        )
    })
}
