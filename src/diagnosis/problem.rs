//! The output of the diagnosis: a problem, and its form in the reply to `KV.DIAGNOSE`.

use kvorum_resp::value::RespValue;

/// How bad a problem is, worst first. The alert rules have the same names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Requests fail, data is missing, or the members cannot be changed.
    Critical,
    /// Everything serves, with less redundancy or room than it should have.
    Warning,
    /// It ends by itself, or may be intended.
    Info,
}

/// What a problem is about, causes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProblemKind {
    ForeignDirectory,
    RegionDown,
    VotersLost,
    AwaitedMember,
    GroupLost,
    DiskStalled,
    DiskFailing,
    MemberDown,
    JoinerDown,
    LinkDown,
    DirectoryGone,
    LogDamaged,
    KeysUnreadable,
    FilesDamaged,
    LimitReached,
    BusyScript,
    RegionEmpty,
    KeyspaceStranded,
    Election,
    Outage,
    Restore,
    SilentLoss,
    SetAside,
    NotReady,
    InDoubt,
    Lag,
    SettingsDiffer,
    UnprovenExpiry,
    NearLimit,
    Tombstones,
    Clock,
    Certificate,
    FewCopies,
    CannotJoin,
    OpenPort,
    RedisDump,
    FollowerBehind,
    MixedReleases,
    UpgradeHeld,
    LooksLikeCluster,
    PatternPrefix,
    NoReport,
    Change,
}

/// One thing that an operator can do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    pub text: String,
    /// Shell commands, in order. Words in capitals, such as `FILE`, are for the operator to fill in.
    pub commands: Vec<String>,
}

/// What a keyspace does not serve.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceOutage {
    pub prefix: Vec<u8>,
    /// Whether reads fail as well as writes.
    pub includes_reads: bool,
    /// Whether some of its keys are not affected.
    pub(crate) is_partial: bool,
}

/// One problem of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    pub kind: ProblemKind,
    pub severity: Severity,
    /// What is wrong, in a sentence.
    pub summary: String,
    /// What follows from it, in sentences.
    pub effects: Vec<String>,
    pub outages: Vec<KeyspaceOutage>,
    /// Alternatives, the least harmful first.
    pub steps: Vec<Step>,
}

impl Severity {
    const fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Info => "info",
        }
    }
}

impl ProblemKind {
    /// Its name, which programs may match.
    pub const fn name(self) -> &'static str {
        match self {
            ProblemKind::ForeignDirectory => "foreign-directory",
            ProblemKind::RegionDown => "region-down",
            ProblemKind::VotersLost => "voters-lost",
            ProblemKind::AwaitedMember => "awaited-member",
            ProblemKind::GroupLost => "group-lost",
            ProblemKind::DiskStalled => "disk-stalled",
            ProblemKind::DiskFailing => "disk-failing",
            ProblemKind::MemberDown => "member-down",
            ProblemKind::JoinerDown => "joiner-down",
            ProblemKind::LinkDown => "link-down",
            ProblemKind::DirectoryGone => "directory-gone",
            ProblemKind::LogDamaged => "log-damaged",
            ProblemKind::KeysUnreadable => "keys-unreadable",
            ProblemKind::FilesDamaged => "files-damaged",
            ProblemKind::LimitReached => "limit-reached",
            ProblemKind::BusyScript => "busy-script",
            ProblemKind::RegionEmpty => "region-empty",
            ProblemKind::KeyspaceStranded => "keyspace-stranded",
            ProblemKind::Election => "election",
            ProblemKind::Outage => "outage",
            ProblemKind::Restore => "restore",
            ProblemKind::SilentLoss => "silent-loss",
            ProblemKind::SetAside => "set-aside",
            ProblemKind::NotReady => "not-ready",
            ProblemKind::InDoubt => "in-doubt",
            ProblemKind::Lag => "lag",
            ProblemKind::SettingsDiffer => "settings-differ",
            ProblemKind::UnprovenExpiry => "unproven-expiry",
            ProblemKind::NearLimit => "near-limit",
            ProblemKind::Tombstones => "tombstones",
            ProblemKind::Clock => "clock",
            ProblemKind::Certificate => "certificate",
            ProblemKind::FewCopies => "few-copies",
            ProblemKind::CannotJoin => "cannot-join",
            ProblemKind::OpenPort => "open-port",
            ProblemKind::RedisDump => "redis-dump",
            ProblemKind::FollowerBehind => "follower-behind",
            ProblemKind::MixedReleases => "mixed-releases",
            ProblemKind::UpgradeHeld => "upgrade-held",
            ProblemKind::LooksLikeCluster => "looks-like-cluster",
            ProblemKind::PatternPrefix => "pattern-prefix",
            ProblemKind::NoReport => "no-report",
            ProblemKind::Change => "change",
        }
    }

    /// Whether a change of members may wait until the problem is solved.
    const fn can_block_change(self) -> bool {
        use ProblemKind::{
            AwaitedMember, DiskFailing, DiskStalled, GroupLost, JoinerDown, VotersLost,
        };
        matches!(
            self,
            VotersLost | AwaitedMember | GroupLost | DiskStalled | DiskFailing | JoinerDown
        )
    }
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, severity: Severity, summary: String) -> Problem {
        let (effects, outages, steps) = (Vec::new(), Vec::new(), Vec::new());
        Problem { kind, severity, summary, effects, outages, steps }
    }

    pub(super) fn effect(mut self, text: impl Into<String>) -> Problem {
        self.effects.push(text.into());
        self
    }

    /// Adds a step that has no command.
    pub(super) fn advice(self, text: impl Into<String>) -> Problem {
        self.step(text, [])
    }

    pub(super) fn step(
        mut self,
        text: impl Into<String>,
        commands: impl IntoIterator<Item = String>,
    ) -> Problem {
        self.steps.push(Step { text: text.into(), commands: commands.into_iter().collect() });
        self
    }

    /// Its entry in the reply to `KV.DIAGNOSE`.
    pub fn to_resp(&self) -> RespValue {
        let flag = |truth: bool| RespValue::Integer(truth.into());
        let outages = self.outages.iter().map(|outage| {
            map([
                ("prefix", RespValue::bulk(outage.prefix.clone())),
                ("reads", flag(outage.includes_reads)),
                ("partial", flag(outage.is_partial)),
            ])
        });
        let steps = self.steps.iter().map(|step| {
            let commands = RespValue::array(step.commands.iter().map(String::as_str));
            map([("text", step.text.as_str().into()), ("commands", commands)])
        });
        map([
            ("severity", self.severity.name().into()),
            ("kind", self.kind.name().into()),
            ("summary", self.summary.as_str().into()),
            ("effects", RespValue::array(self.effects.iter().map(String::as_str))),
            ("outages", RespValue::array(outages)),
            ("blocks-change", flag(self.kind.can_block_change())),
            ("steps", RespValue::array(steps)),
        ])
    }
}

fn map<const N: usize>(rows: [(&'static str, RespValue); N]) -> RespValue {
    RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).into())
}
