//! Command specs of the generic key commands: deletion, expiry, renaming and iteration.

use crate::key;
use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, KEY, KEYS, PER_KEY};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::{FanOutCommand, SessionCommand};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, ReplyMerge, Spec};

use super::{dump, expiry, object};

use Access::{Delete, Exposed, Insert, Ow, Rm, Ro, Rw, Update};
use Flag::{
    BuildsCollection, Denyoom, Fast, Loading, LogsStoredData, NoTouch, Readonly, Stale, Write,
};

const KEYSPACE: &[AclCategory] = &[AclCategory::Keyspace];

const fn key_spec(name: &'static str, arity: i32, flags: &[Flag], run: ExecKind) -> Spec {
    Spec::new(name, arity, run).flags(flags, KEYSPACE)
}

/// Spec of a command that handles each key separately and replies with the number found.
const fn counting_spec(
    name: &'static str,
    flags: &[Flag],
    part: CommandFn,
    specs: &'static [KeySpec],
) -> Spec {
    key_spec(name, -2, flags, ExecKind::PerKey { stride: 1, merge: ReplyMerge::Sum, part })
        .keys(specs)
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
}

/// A command of the EXPIRE family.
const fn expire_spec(name: &'static str, run: CommandFn, args: &'static [Arg]) -> Spec {
    key_spec(name, -3, &[Write, Fast, LogsStoredData], ExecKind::Slot(run))
        .keys(UPDATE_KEY)
        .args(args)
}

/// A command that reads one key's state.
const fn key_state_spec(name: &'static str, run: CommandFn, specs: &'static [KeySpec]) -> Spec {
    key_spec(name, 2, &[Readonly, Fast, NoTouch], ExecKind::Slot(run)).keys(specs).args(ONLY_KEY)
}

/// A subcommand of OBJECT that reads one key's state.
const fn object_spec(
    name: &'static str,
    since: &'static str,
    run: CommandFn,
    summary: &'static str,
) -> Spec {
    key_spec(name, 3, &[Readonly, NoTouch], ExecKind::Slot(run))
        .keys(INSPECT_SECOND_ARG)
        .tips(&["nondeterministic_output"])
        .docs(CommandGroup::Generic, since, CONSTANT, summary)
        .args(ONLY_KEY)
}

const CONDITION: Arg = Arg::oneof(
    "condition",
    &[
        Arg::pure_token("nx", "NX"),
        Arg::pure_token("xx", "XX"),
        Arg::pure_token("gt", "GT"),
        Arg::pure_token("lt", "LT"),
    ],
)
.since("7.0.0")
.optional();

const ONLY_KEY: &[Arg] = &[KEY];

const FLUSH: &[Arg] = &[Arg::oneof(
    "flush-type",
    &[
        Arg::pure_token("async", "ASYNC").since("4.0.0"),
        Arg::pure_token("sync", "SYNC").since("6.2.0"),
    ],
)
.optional()];

const INSPECT_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro])];
const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const UPDATE_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Update])];
const INSPECT_SECOND_ARG: &[KeySpec] = &[KeySpec::at(2, &[Ro])];
const DELETE_KEYS: &[KeySpec] = &[KeySpec::from(1, 1, &[Rm, Delete])];
const INSPECT_KEYS: &[KeySpec] = &[KeySpec::from(1, 1, &[Ro])];

const PER_KEYSPACE: &str = "O(N) in the number of keys of the cluster";
const PER_SIZE: &str = "O(N) in the size of the value";
const DANGEROUS: &[AclCategory] = &[AclCategory::Keyspace, AclCategory::Dangerous];

const RESTORE_ARGS: &[Arg] = &[
    KEY,
    Arg::integer("ttl"),
    Arg::string("serialized-value"),
    Arg::pure_token("replace", "REPLACE").since("3.0.0").optional(),
    Arg::pure_token("absttl", "ABSTTL").since("5.0.0").optional(),
    Arg::integer("seconds").token("IDLETIME").since("5.0.0").optional(),
    Arg::integer("frequency").token("FREQ").since("5.0.0").optional(),
];

const fn restore_spec(name: &'static str, since: &'static str, summary: &'static str) -> Spec {
    const KEYS: &[KeySpec] = &[KeySpec::at(1, &[Ow, Update])];
    Spec::new(name, -4, ExecKind::Slot(dump::restore))
        .flags(&[Write, Denyoom, BuildsCollection], DANGEROUS)
        .keys(KEYS)
        .docs(CommandGroup::Generic, since, PER_SIZE, summary)
        .args(RESTORE_ARGS)
}

/// Deletes a document of an index, unless a value of another type has replaced it. No client can
/// send it.
pub static DEL_TYPED: Spec = Spec::new("kv.del_typed", 3, ExecKind::Slot(key::del_typed))
    .flags(&[Write], &[])
    .keys(&[KeySpec::at(1, &[Rm, Delete])]);

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    counting_spec("del", &[Write], key::del_part, DELETE_KEYS)
        .docs(CommandGroup::Generic, "1.0.0", PER_KEY, "Deletes keys")
        .args(&[KEYS]),
    counting_spec("unlink", &[Write, Fast], key::del_part, DELETE_KEYS)
        .docs(CommandGroup::Generic, "4.0.0", PER_KEY, "Deletes keys; the same as DEL here")
        .args(&[KEYS]),
    counting_spec("exists", &[Readonly, Fast, NoTouch], key::exists_part, INSPECT_KEYS)
        .docs(CommandGroup::Generic, "1.0.0", PER_KEY, "Counts which of the keys exist")
        .args(&[KEYS]),
    counting_spec("touch", &[Readonly, Fast], key::exists_part, INSPECT_KEYS)
        .docs(
            CommandGroup::Generic,
            "3.2.1",
            PER_KEY,
            "Marks keys as accessed and counts those that exist",
        )
        .args(&[KEYS]),
    key_state_spec("type", key::type_of, INSPECT_KEY).docs(
        CommandGroup::Generic,
        "1.0.0",
        CONSTANT,
        "Reports which type of value a key holds",
    ),
    expire_spec("expire", expiry::expire, &[KEY, Arg::integer("seconds"), CONDITION]).docs(
        CommandGroup::Generic,
        "1.0.0",
        CONSTANT,
        "Gives a key a TTL in seconds",
    ),
    expire_spec("pexpire", expiry::pexpire, &[KEY, Arg::integer("milliseconds"), CONDITION]).docs(
        CommandGroup::Generic,
        "2.6.0",
        CONSTANT,
        "Gives a key a TTL in milliseconds",
    ),
    expire_spec(
        "expireat",
        expiry::expireat,
        &[KEY, Arg::unix_time("unix-time-seconds"), CONDITION],
    )
    .docs(
        CommandGroup::Generic,
        "1.2.0",
        CONSTANT,
        "Makes a key expire at a Unix time in seconds",
    ),
    expire_spec(
        "pexpireat",
        expiry::pexpireat,
        &[KEY, Arg::unix_time("unix-time-milliseconds"), CONDITION],
    )
    .docs(
        CommandGroup::Generic,
        "2.6.0",
        CONSTANT,
        "Makes a key expire at a Unix time in milliseconds",
    ),
    key_state_spec("ttl", expiry::ttl, READ_KEY).tips(&["nondeterministic_output"]).docs(
        CommandGroup::Generic,
        "1.0.0",
        CONSTANT,
        "Reads a key's remaining TTL, in seconds",
    ),
    key_state_spec("pttl", expiry::pttl, READ_KEY).tips(&["nondeterministic_output"]).docs(
        CommandGroup::Generic,
        "2.6.0",
        CONSTANT,
        "Reads a key's remaining TTL, in milliseconds",
    ),
    key_state_spec("expiretime", expiry::expiretime, READ_KEY).docs(
        CommandGroup::Generic,
        "7.0.0",
        CONSTANT,
        "Reads the Unix time in seconds at which a key expires",
    ),
    key_state_spec("pexpiretime", expiry::pexpiretime, READ_KEY).docs(
        CommandGroup::Generic,
        "7.0.0",
        CONSTANT,
        "Reads the Unix time in milliseconds at which a key expires",
    ),
    key_spec("persist", 2, &[Write, Fast, LogsStoredData], ExecKind::Slot(expiry::persist))
        .keys(UPDATE_KEY)
        .docs(CommandGroup::Generic, "2.2.0", CONSTANT, "Clears a key's TTL")
        .args(&[KEY]),
    key_spec("rename", 3, &[Write, BuildsCollection], ExecKind::Slot(key::rename))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete]), KeySpec::at(2, &[Ow, Update])])
        .docs(CommandGroup::Generic, "1.0.0", CONSTANT, "Renames a key")
        .args(&[KEY, Arg::key("newkey", 1)]),
    key_spec("renamenx", 3, &[Write, Fast, BuildsCollection], ExecKind::Slot(key::renamenx))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete]), KeySpec::at(2, &[Ow, Insert])])
        .docs(
            CommandGroup::Generic,
            "1.0.0",
            CONSTANT,
            "Renames a key unless the new name is taken",
        )
        .args(&[KEY, Arg::key("newkey", 1)]),
    key_spec("copy", -3, &[Write, Denyoom, BuildsCollection], ExecKind::Slot(key::copy))
        .keys(&[KeySpec::at(1, &[Ro, Exposed]), KeySpec::at(2, &[Ow, Update])])
        .docs(CommandGroup::Generic, "6.2.0", PER_SIZE, "Copies a value to another key")
        .args(&[
            Arg::key("source", 0),
            Arg::key("destination", 1),
            Arg::integer("destination-db").token("DB").optional(),
            Arg::pure_token("replace", "REPLACE").optional(),
        ]),
    key_spec("move", 3, &[Write, Fast, BuildsCollection], ExecKind::Slot(key::move_to_db))
        .keys(&[
            KeySpec::at(1, &[Rw, Exposed, Update]),
            KeySpec::after_keyword("TO", &[Ow, Insert]),
        ])
        .docs(
            CommandGroup::Generic,
            "1.0.0",
            CONSTANT,
            "Moves a key to another database unless it already exists there",
        )
        .args(&[KEY, Arg::integer("db")]),
    key_spec("dump", 2, &[Readonly], ExecKind::Slot(dump::dump_key))
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Generic,
            "2.6.0",
            PER_SIZE,
            "Serializes a value for RESTORE, here or in Redis",
        )
        .args(ONLY_KEY),
    restore_spec("restore", "2.6.0", "Writes a key from a DUMP payload"),
    restore_spec("restore-asking", "3.0.0", "Is RESTORE, as MIGRATE in a Redis Cluster sends it"),
    // Redis's tips tell cluster clients to send the next six commands to every shard and combine
    // the replies. Here any node replies for the whole cluster, so these specs omit those tips.
    key_spec("randomkey", 1, &[Readonly], ExecKind::FanOut(FanOutCommand::RandomKey))
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Generic,
            "1.0.0",
            CONSTANT,
            "Picks a random key of the selected database",
        ),
    Spec::new("keys", 2, ExecKind::FanOut(FanOutCommand::Keys))
        .flags(&[Readonly], DANGEROUS)
        .tips(&["nondeterministic_output_order"])
        .docs(
            CommandGroup::Generic,
            "1.0.0",
            PER_KEYSPACE,
            "Lists all keys of the selected database that match a pattern; SCAN does so \
             incrementally",
        )
        .args(&[Arg::pattern("pattern")]),
    key_spec("scan", -2, &[Readonly], ExecKind::FanOut(FanOutCommand::Scan))
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Generic,
            "2.8.0",
            "O(COUNT) per call, O(N) for all keys of the cluster",
            "Scans the keys of the selected database with a cursor that is valid on any node",
        )
        .args(&[
            Arg::integer("cursor"),
            Arg::pattern("pattern").token("MATCH").optional(),
            Arg::integer("count").token("COUNT").optional(),
            Arg::string("type").token("TYPE").since("6.0.0").optional(),
        ]),
    key_spec("dbsize", 1, &[Readonly, Fast], ExecKind::FanOut(FanOutCommand::DbSize)).docs(
        CommandGroup::Server,
        "1.0.0",
        "O(N) in the number of vnodes",
        "Counts the keys of the selected database",
    ),
    Spec::new("flushall", -1, ExecKind::FanOut(FanOutCommand::Flush))
        .flags(&[Write], DANGEROUS)
        .docs(
            CommandGroup::Server,
            "1.0.0",
            PER_KEYSPACE,
            "Deletes every key of the cluster, in all databases",
        )
        .args(FLUSH),
    Spec::new("flushdb", -1, ExecKind::FanOut(FanOutCommand::FlushDb))
        .flags(&[Write], DANGEROUS)
        .docs(
            CommandGroup::Server,
            "1.0.0",
            PER_KEYSPACE,
            "Deletes every key of the selected database",
        )
        .args(FLUSH),
    Spec::new("object", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Generic, "2.2.3", BY_SUBCOMMAND, "Inspects how a key is stored")
        .subcommands(&[
            object_spec(
                "object|encoding",
                "2.2.3",
                object::object_encoding,
                "Reports the encoding that Redis would use for the value",
            ),
            object_spec(
                "object|freq",
                "4.0.0",
                object::object_freq,
                "Estimates a key's recent access frequency on Redis's scale, up to 255; requires \
                 maxmemory",
            ),
            key_spec("object|help", 2, &[Loading, Stale], ExecKind::Session(SessionCommand::Help))
                .docs(CommandGroup::Generic, "6.2.0", CONSTANT, "Lists these subcommands"),
            object_spec(
                "object|idletime",
                "2.2.3",
                object::object_idletime,
                "Returns 0 if a key was accessed recently, otherwise the seconds since its last \
                 write",
            ),
            object_spec(
                "object|refcount",
                "2.2.3",
                object::object_refcount,
                "Returns 1 if the key exists: values are not shared",
            ),
        ]),
];
