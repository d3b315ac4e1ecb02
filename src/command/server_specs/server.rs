//! Command specs of the node-level commands: COMMAND, CONFIG, INFO, ROLE, TIME, SHUTDOWN and the
//! persistence commands.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_COMMAND};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{AclCategory, Flag};
use crate::spec::handler::{Config, Info, Introspect, PersistenceCommand, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, AllowBusy, Fast, Loading, NoAsyncLoading, NoMulti, Noscript, Stale};

const fn server_spec(
    name: &'static str,
    arity: i32,
    command: SessionCommand,
    flags: &[Flag],
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(command)).flags(flags, &[])
}

/// As in Redis, COMMAND and its subcommands are in the connection ACL category.
const fn introspect_spec(name: &'static str, arity: i32, command: SessionCommand) -> Spec {
    Spec::new(name, arity, ExecKind::Session(command))
        .flags(&[Loading, Stale], &[AclCategory::Connection])
}

const ADMIN_FLAGS: &[Flag] = &[Admin, Noscript, Loading, Stale];
const SAVE_FLAGS: &[Flag] = &[Admin, Noscript, NoAsyncLoading];
const PER_SEGMENT: &str = "O(N) in the number of segments";
const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];
const NAMES: &[Arg] = &[Arg::string("command-name").optional().multiple()];
const FULL_COMMAND: &[Arg] = &[Arg::string("command"), Arg::string("arg").optional().multiple()];
const PER_ARGUMENT: &str = "O(N) in the number of arguments";

const COMMAND: &[Spec] = &[
    introspect_spec("command|count", 2, SessionCommand::Introspect(Introspect::Count)).docs(
        CommandGroup::Server,
        "2.8.13",
        CONSTANT,
        "Counts the commands, excluding subcommands",
    ),
    introspect_spec("command|docs", -2, SessionCommand::Introspect(Introspect::Docs))
        .tips(ANY_ORDER)
        .docs(
            CommandGroup::Server,
            "7.0.0",
            PER_COMMAND,
            "Shows the documentation of some or all commands",
        )
        .args(NAMES),
    introspect_spec("command|getkeys", -3, SessionCommand::Introspect(Introspect::GetKeys))
        .docs(CommandGroup::Server, "2.8.13", PER_ARGUMENT, "Finds the keys in a full command line")
        .args(FULL_COMMAND),
    introspect_spec(
        "command|getkeysandflags",
        -3,
        SessionCommand::Introspect(Introspect::GetKeysAndFlags),
    )
    .docs(
        CommandGroup::Server,
        "7.0.0",
        PER_ARGUMENT,
        "Finds the keys in a full command line, with their access flags",
    )
    .args(FULL_COMMAND),
    introspect_spec("command|help", 2, SessionCommand::Help).docs(
        CommandGroup::Server,
        "5.0.0",
        CONSTANT,
        "Lists these subcommands",
    ),
    introspect_spec("command|info", -2, SessionCommand::Introspect(Introspect::Info))
        .tips(ANY_ORDER)
        .docs(
            CommandGroup::Server,
            "2.8.13",
            PER_COMMAND,
            "Describes some or all commands to clients",
        )
        .args(NAMES),
    introspect_spec("command|list", -2, SessionCommand::Introspect(Introspect::List))
        .tips(ANY_ORDER)
        .docs(
            CommandGroup::Server,
            "7.0.0",
            PER_COMMAND,
            "Lists the names of commands, all or by module, ACL category or pattern",
        )
        .args(&[Arg::oneof(
            "filterby",
            &[
                Arg::string("module-name").token("MODULE"),
                Arg::string("category").token("ACLCAT"),
                Arg::pattern("pattern").token("PATTERN"),
            ],
        )
        .token("FILTERBY")
        .optional()]),
];

const CONFIG: &[Spec] = &[
    server_spec("config|get", -3, SessionCommand::Config(Config::Get), ADMIN_FLAGS)
        .docs(CommandGroup::Server, "2.0.0", PER_ARGUMENT, "Reads this node's settings by pattern")
        .args(&[Arg::string("parameter").multiple()]),
    server_spec("config|help", 2, SessionCommand::Help, &[Loading, Stale]).docs(
        CommandGroup::Server,
        "5.0.0",
        CONSTANT,
        "Lists these subcommands",
    ),
    server_spec("config|resetstat", 2, SessionCommand::Config(Config::ResetStat), ADMIN_FLAGS)
        .docs(CommandGroup::Server, "2.0.0", CONSTANT, "Zeroes this node's statistics"),
    server_spec("config|rewrite", 2, SessionCommand::Config(Config::Rewrite), ADMIN_FLAGS).docs(
        CommandGroup::Server,
        "2.8.0",
        CONSTANT,
        "Writes what CONFIG SET has changed into this node's configuration file",
    ),
    server_spec("config|set", -4, SessionCommand::Config(Config::Set), ADMIN_FLAGS)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .docs(CommandGroup::Server, "2.0.0", PER_ARGUMENT, "Changes settings of this node")
        .args(&[Arg::block("data", &[Arg::string("parameter"), Arg::string("value")]).multiple()]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    introspect_spec("command", -1, SessionCommand::Introspect(Introspect::All))
        .tips(ANY_ORDER)
        .docs(CommandGroup::Server, "2.8.13", PER_COMMAND, "Describes all commands to clients")
        .subcommands(COMMAND),
    Spec::new("config", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Server,
            "2.0.0",
            BY_SUBCOMMAND,
            "Reads and changes this node's settings",
        )
        .subcommands(CONFIG),
    Spec::new("info", -1, ExecKind::Session(SessionCommand::Info(Info::Info)))
        .flags(&[Loading, Stale], &[AclCategory::Dangerous])
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .docs(CommandGroup::Server, "1.0.0", CONSTANT, "Reports this node's state by sections")
        .args(&[Arg::string("section").optional().multiple()]),
    Spec::new("lolwut", -1, ExecKind::Session(SessionCommand::Info(Info::Lolwut)))
        .flags(&[Flag::Readonly, Fast], &[])
        .docs(CommandGroup::Server, "5.0.0", CONSTANT, "Reports the version; there is no picture")
        .args(&[Arg::integer("version").token("VERSION").optional()]),
    Spec::new("role", 1, ExecKind::Session(SessionCommand::Info(Info::Role)))
        .flags(&[Noscript, Loading, Stale, Fast], &[AclCategory::Admin, AclCategory::Dangerous])
        .docs(
            CommandGroup::Server,
            "2.8.12",
            CONSTANT,
            "Reports this node as a master without replicas, because every node accepts writes",
        ),
    server_spec("bgsave", -1, SessionCommand::Persistence(PersistenceCommand::BgSave), SAVE_FLAGS)
        .docs(
            CommandGroup::Server,
            "1.0.0",
            CONSTANT,
            "Starts a snapshot of this node in the `snapshot` directory next to its write-ahead \
             log, and replies at once",
        )
        .args(&[Arg::pure_token("schedule", "SCHEDULE").since("3.2.2").optional()]),
    server_spec(
        "save",
        1,
        SessionCommand::Persistence(PersistenceCommand::Save),
        &[Admin, Noscript, NoAsyncLoading, NoMulti],
    )
    .docs(
        CommandGroup::Server,
        "1.0.0",
        PER_SEGMENT,
        "Makes the same snapshot as BGSAVE, and replies when it is done; other clients are not \
         blocked",
    ),
    Spec::new(
        "lastsave",
        1,
        ExecKind::Session(SessionCommand::Persistence(PersistenceCommand::LastSave)),
    )
    .flags(&[Loading, Stale, Fast], &[AclCategory::Admin, AclCategory::Dangerous])
    .tips(&["nondeterministic_output"])
    .docs(
        CommandGroup::Server,
        "1.0.0",
        CONSTANT,
        "Reports the Unix time of this node's last snapshot, or of its start",
    ),
    server_spec(
        "bgrewriteaof",
        1,
        SessionCommand::Persistence(PersistenceCommand::BgRewriteAof),
        SAVE_FLAGS,
    )
    .docs(
        CommandGroup::Server,
        "1.0.0",
        CONSTANT,
        "Starts compacting this node's write-ahead log now; this also happens automatically when \
         much of it is obsolete",
    ),
    server_spec(
        "shutdown",
        -1,
        SessionCommand::Persistence(PersistenceCommand::Shutdown),
        &[Admin, Noscript, Loading, Stale, NoMulti, AllowBusy],
    )
    .docs(
        CommandGroup::Server,
        "1.0.0",
        CONSTANT,
        "Stops this node as SIGTERM does: in-flight requests finish and the write-ahead log \
             is made durable. SAVE takes a snapshot first; NOSAVE and FORCE stop it even if the \
             log cannot be written",
    )
    .args(&[
        Arg::oneof(
            "save-selector",
            &[Arg::pure_token("nosave", "NOSAVE"), Arg::pure_token("save", "SAVE")],
        )
        .optional(),
        Arg::pure_token("now", "NOW").since("7.0.0").optional(),
        Arg::pure_token("force", "FORCE").since("7.0.0").optional(),
        Arg::pure_token("abort", "ABORT").since("7.0.0").optional(),
    ]),
    server_spec(
        "replconf",
        -1,
        SessionCommand::Persistence(PersistenceCommand::ReplConf),
        &[Admin, Noscript, Loading, Stale, AllowBusy],
    )
    .docs(
        CommandGroup::Server,
        "3.0.0",
        CONSTANT,
        "Takes the options that `redis-cli --rdb` sends before SYNC",
    ),
    server_spec(
        "sync",
        1,
        SessionCommand::Persistence(PersistenceCommand::Sync),
        &[Admin, Noscript, NoAsyncLoading, NoMulti],
    )
    .docs(
        CommandGroup::Server,
        "1.0.0",
        "O(N) in the size of all data",
        "Sends an RDB file of the whole cluster to `redis-cli --rdb`; replicas are rejected",
    ),
    server_spec("time", 1, SessionCommand::Info(Info::Time), &[Loading, Stale, Fast])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Server,
            "2.6.0",
            CONSTANT,
            "Reads this node's clock: Unix seconds and microseconds",
        ),
];
