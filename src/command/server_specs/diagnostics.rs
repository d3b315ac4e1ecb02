//! Command specs of the diagnostic commands: MONITOR, SLOWLOG, LATENCY, MEMORY and MODULE.

use crate::key::object;
use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, KEY, PER_COMMAND};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, Flag};
use crate::spec::handler::{Info, Latency, Memory, SessionCommand, Slowlog};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use Access::Ro;
use Flag::{Admin, Loading, NoTouch, Noscript, Readonly, Stale};

const ADMIN_FLAGS: &[Flag] = &[Admin, Noscript, Loading, Stale];
const SLOWLOG_FLAGS: &[Flag] = &[Admin, Loading, Stale];
const PER_ENTRY: &str = "O(N) in the number of entries";
const PER_SAMPLE: &str = "O(N) in the number of samples";

const QUERY_ALL_NODES: &[&str] =
    &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];
const APPLY_TO_ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const QUERY_ALL_SHARDS: &[&str] =
    &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

const EVENT: &[Arg] = &[Arg::string("event")];

const fn diagnostic_spec(
    name: &'static str,
    arity: i32,
    command: SessionCommand,
    flags: &[Flag],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(command)).flags(flags, &[]).docs(
        CommandGroup::Server,
        "2.8.13",
        complexity,
        summary,
    )
}

const fn help_spec(name: &'static str, since: &'static str) -> Spec {
    diagnostic_spec(
        name,
        2,
        SessionCommand::Help,
        &[Loading, Stale],
        CONSTANT,
        "Lists these subcommands",
    )
    .since(since)
}

const fn memory_spec(name: &'static str, command: Memory, summary: &'static str) -> Spec {
    diagnostic_spec(name, 2, SessionCommand::Memory(command), &[], CONSTANT, summary)
        .since("4.0.0")
        .tips(QUERY_ALL_SHARDS)
}

const MEMORY: &[Spec] = &[
    memory_spec("memory|doctor", Memory::Doctor, "Diagnoses this node's memory use"),
    help_spec("memory|help", "4.0.0"),
    memory_spec(
        "memory|malloc-stats",
        Memory::MallocStats,
        "Reports this node's allocator statistics",
    ),
    memory_spec(
        "memory|purge",
        Memory::Purge,
        "Starts defragmentation in the background; it also starts by itself",
    )
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    memory_spec("memory|stats", Memory::Stats, "Breaks down this node's memory use"),
    Spec::new("memory|usage", -3, ExecKind::Slot(object::memory_usage))
        .flags(&[Readonly, NoTouch], &[])
        .keys(&[KeySpec::at(2, &[Ro])])
        .docs(
            CommandGroup::Server,
            "4.0.0",
            CONSTANT,
            "Reports how many bytes a key, its value and its causal history take in memory; a \
             value on disk takes none",
        )
        .args(&[KEY, Arg::integer("count").token("SAMPLES").optional()]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    Spec::new("memory", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Server, "4.0.0", BY_SUBCOMMAND, "Inspects memory use")
        .subcommands(MEMORY),
    diagnostic_spec(
        "monitor",
        1,
        SessionCommand::Monitor,
        ADMIN_FLAGS,
        CONSTANT,
        "Streams each command that this node's clients send, and those that their scripts call",
    )
    .since("1.0.0"),
    Spec::new("slowlog", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Server, "2.2.12", BY_SUBCOMMAND, "Inspects the slow log")
        .subcommands(&[
            diagnostic_spec(
                "slowlog|get",
                -2,
                SessionCommand::Slowlog(Slowlog::Get),
                SLOWLOG_FLAGS,
                PER_ENTRY,
                "Lists the most recent slow commands of this node's clients",
            )
            .since("2.2.12")
            .tips(&["request_policy:all_nodes", "nondeterministic_output"])
            .args(&[Arg::integer("count").optional()]),
            help_spec("slowlog|help", "6.2.0"),
            diagnostic_spec(
                "slowlog|len",
                2,
                SessionCommand::Slowlog(Slowlog::Len),
                SLOWLOG_FLAGS,
                CONSTANT,
                "Counts the slow log's entries",
            )
            .since("2.2.12")
            .tips(&[
                "request_policy:all_nodes",
                "response_policy:agg_sum",
                "nondeterministic_output",
            ]),
            diagnostic_spec(
                "slowlog|reset",
                2,
                SessionCommand::Slowlog(Slowlog::Reset),
                SLOWLOG_FLAGS,
                PER_ENTRY,
                "Empties the slow log",
            )
            .since("2.2.12")
            .tips(APPLY_TO_ALL_NODES),
        ]),
    Spec::new("latency", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Server,
            "2.8.13",
            BY_SUBCOMMAND,
            "Inspects latency spikes and command latency",
        )
        .subcommands(&[
            diagnostic_spec(
                "latency|doctor",
                2,
                SessionCommand::Latency(Latency::Doctor),
                ADMIN_FLAGS,
                CONSTANT,
                "Explains this node's latency spikes in plain text",
            )
            .tips(QUERY_ALL_NODES),
            diagnostic_spec(
                "latency|graph",
                3,
                SessionCommand::Latency(Latency::Graph),
                ADMIN_FLAGS,
                PER_SAMPLE,
                "Draws the recent latency spikes of one event",
            )
            .tips(QUERY_ALL_NODES)
            .args(EVENT),
            help_spec("latency|help", "2.8.13"),
            diagnostic_spec(
                "latency|histogram",
                -2,
                SessionCommand::Latency(Latency::Histogram),
                ADMIN_FLAGS,
                PER_COMMAND,
                "Reports command latency as cumulative counts per power of two of microseconds",
            )
            .since("7.0.0")
            .tips(QUERY_ALL_NODES)
            .args(&[Arg::string("command").optional().multiple()]),
            diagnostic_spec(
                "latency|history",
                3,
                SessionCommand::Latency(Latency::History),
                ADMIN_FLAGS,
                PER_SAMPLE,
                "Lists the recent latency spikes of one event",
            )
            .tips(QUERY_ALL_NODES)
            .args(EVENT),
            diagnostic_spec(
                "latency|latest",
                2,
                SessionCommand::Latency(Latency::Latest),
                ADMIN_FLAGS,
                CONSTANT,
                "Lists the latest and the longest latency spike of each event",
            )
            .tips(QUERY_ALL_NODES),
            diagnostic_spec(
                "latency|reset",
                -2,
                SessionCommand::Latency(Latency::Reset),
                ADMIN_FLAGS,
                CONSTANT,
                "Discards the latency samples of some or all events",
            )
            .tips(APPLY_TO_ALL_NODES)
            .args(&[Arg::string("event").optional().multiple()]),
        ]),
    Spec::new("module", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Server,
            "4.0.0",
            BY_SUBCOMMAND,
            "Exists for compatibility: Kvorum loads no modules",
        )
        .subcommands(&[
            help_spec("module|help", "5.0.0"),
            diagnostic_spec(
                "module|list",
                2,
                SessionCommand::Info(Info::Modules),
                &[Admin, Noscript],
                CONSTANT,
                "Names ReJSON, search and bf, whose commands are built in",
            )
            .since("4.0.0")
            .tips(&["nondeterministic_output_order"]),
        ]),
];
