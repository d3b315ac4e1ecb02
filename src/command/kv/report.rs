//! `KV.REPORT`, `KV.DIAGNOSE` and `KV.RING`: their command specs.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, KEY, PER_NODE};
use crate::spec::docs::CommandGroup;
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::{Kv, Report, SessionCommand};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, Loading, NoMulti, Noscript, Readonly, Stale};

const fn report_spec(
    name: &'static str,
    report: Report,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, 2, ExecKind::Session(SessionCommand::Kv(Kv::Report(report))))
        .flags(&[Admin, Noscript, NoMulti, Stale], &[])
        .tips(&["nondeterministic_output"])
        .docs(CommandGroup::Kvorum, "0.1.0", complexity, summary)
}

/// A report of the recent past. It needs the rights that `KV.REPORT STATS` needs.
const fn recent_spec(name: &'static str, report: Report, summary: &'static str) -> Spec {
    report_spec(name, report, PER_NODE, summary)
        .flags(&[Noscript, NoMulti, Loading, Stale], &[AclCategory::Dangerous])
        .docs(CommandGroup::Kvorum, "0.2.0", PER_NODE, summary)
}

/// Spec of the container command.
pub(crate) const SPEC: Spec = Spec::new(
    "kv.report",
    -2,
    ExecKind::Session(SessionCommand::Container),
)
.docs(CommandGroup::Kvorum, "0.1.0", BY_SUBCOMMAND, "Collects a report from every member")
.subcommands(&[
    report_spec(
        "kv.report|bigkeys",
        Report::BigKeys,
        "O(N) in the number of keys",
        "Lists the largest keys that each member coordinates; walks all keys",
    ),
    recent_spec(
        "kv.report|events",
        Report::Events,
        "Lists the latest events that each member has seen, such as failures and flushes",
    ),
    Spec::new("kv.report|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Kvorum, "0.1.0", CONSTANT, "Lists these subcommands"),
    recent_spec(
        "kv.report|history",
        Report::History,
        "Shows each member's main counters over the last day",
    ),
    report_spec(
        "kv.report|hotkeys",
        Report::HotKeys,
        PER_NODE,
        "Samples requests for a second, and lists the keys that each member's clients use most",
    ),
    Spec {
        arity: 3,
        ..report_spec(
            "kv.report|key",
            Report::Key,
            PER_NODE,
            "Shows each replica's version vector of a key, and the writes of its siblings",
        )
    }
    .flags(&[Readonly, Noscript, NoMulti], &[AclCategory::Keyspace])
    .keys(&[KeySpec::at(2, &[Access::Ro, Access::Exposed])])
    .args(&[KEY]),
    report_spec(
        "kv.report|slowlog",
        Report::Slowlog,
        PER_NODE,
        "Shows the newest entries of each member's slow log",
    ),
    report_spec(
        "kv.report|stats",
        Report::Stats,
        PER_NODE,
        "Shows each member's metrics and readiness",
    )
    .flags(&[Noscript, NoMulti, Loading, Stale], &[AclCategory::Dangerous]),
]);

/// Spec of KV.DIAGNOSE.
pub(crate) const DIAGNOSE_SPEC: Spec =
    Spec::new("kv.diagnose", 1, ExecKind::Session(SessionCommand::Kv(Kv::Diagnose)))
        .flags(&[Noscript, NoMulti, Loading, Stale], &[AclCategory::Connection])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.3.0",
            PER_NODE,
            "Lists the cluster's problems, worst first, each with what fails and what to do",
        );

/// Spec of KV.RING.
pub(crate) const RING_SPEC: Spec =
    Spec::new("kv.ring", 1, ExecKind::Session(SessionCommand::Kv(Kv::Ring)))
        .flags(&[Noscript, NoMulti, Loading, Stale], &[AclCategory::Connection])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            "O(N) in the number of vnodes",
            "Shows the members' zones, each vnode's replicas, and the progress of a running change",
        );
