//! Command specs of the stream commands.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, KEY, KEYS, VALUE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::SessionCommand;
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use super::{add, claim, delete, group, info, pending, range, read};

use Access::{Delete, Exposed, Insert, Ro, Rw, Update};
use Flag::{Blocking, Denyoom, Fast, Loading, Movablekeys, Readonly, Stale, Write};

const STREAMS: &[AclCategory] = &[AclCategory::Stream];

const fn stream_spec(
    (name, arity): (&'static str, i32),
    flags: &[Flag],
    handler: CommandFn,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    let spec = Spec::new(name, arity, ExecKind::Slot(handler)).flags(flags, STREAMS);
    spec.docs(CommandGroup::Stream, "5.0.0", complexity, summary)
}

const fn container_spec(name: &'static str, summary: &'static str) -> Spec {
    let spec = Spec::new(name, -2, ExecKind::Session(SessionCommand::Container));
    spec.docs(CommandGroup::Stream, "5.0.0", BY_SUBCOMMAND, summary)
}

const fn help_spec(name: &'static str) -> Spec {
    let spec = Spec::new(name, 2, ExecKind::Session(SessionCommand::Help));
    let spec = spec.flags(&[Loading, Stale], STREAMS);
    spec.docs(CommandGroup::Stream, "5.0.0", CONSTANT, "Lists these subcommands")
}

const LOGARITHMIC: &str = "O(log N) in the length of the stream";
const PER_ID: &str = "O(log N) for each id";
const PER_RETURNED: &str = "O(M + log N) in the numbers of entries returned and stored";
const PER_REMOVED: &str = "O(M + log N) in the numbers of entries trimmed and stored";
const PER_PENDING: &str = "O(N) in the number of the group's pending entries";
const VARYING: &[&str] = &["nondeterministic_output"];

const READ: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const UPDATE: &[KeySpec] = &[KeySpec::at(1, &[Rw, Update])];
const REMOVE: &[KeySpec] = &[KeySpec::at(1, &[Rw, Delete])];
const INSPECT: &[KeySpec] = &[KeySpec::at(2, &[Ro, Exposed])];
const ADD_TO_GROUP: &[KeySpec] = &[KeySpec::at(2, &[Rw, Insert])];
const REMOVE_FROM_GROUP: &[KeySpec] = &[KeySpec::at(2, &[Rw, Delete])];

const ID: Arg = Arg::string("id");
const IDS: Arg = ID.multiple();
const GROUP: Arg = Arg::string("group");
const CONSUMER: Arg = Arg::string("consumer");
const START: Arg = Arg::string("start");
const END: Arg = Arg::string("end");
const COUNT: Arg = Arg::integer("count").token("COUNT").optional();
const BLOCK: Arg = Arg::integer("milliseconds").token("BLOCK").optional();
const KEYS_AND_IDS: Arg = Arg::block("streams", &[KEYS, IDS]).token("STREAMS");
const MIN_IDLE: Arg = Arg::string("min-idle-time");
const JUST_ID: Arg = Arg::pure_token("justid", "JUSTID").optional();
const ID_OR_END: Arg = Arg::oneof("id-selector", &[ID, Arg::pure_token("new-id", "$")]);
const ENTRIES_READ: Arg =
    Arg::integer("entries-read").token("ENTRIESREAD").since("7.0.0").optional();
const COUNTED_IDS: Arg = Arg::block("ids", &[Arg::integer("numids"), IDS]).token("IDS");
const POLICIES: &[Arg] = &[
    Arg::pure_token("keepref", "KEEPREF"),
    Arg::pure_token("delref", "DELREF"),
    Arg::pure_token("acked", "ACKED"),
];
const POLICY: Arg = Arg::oneof("condition", POLICIES).optional();
const STRATEGIES: &[Arg] =
    &[Arg::pure_token("maxlen", "MAXLEN"), Arg::pure_token("minid", "MINID").since("6.2.0")];
const OPERATORS: &[Arg] = &[Arg::pure_token("equal", "="), Arg::pure_token("approximately", "~")];
const TRIM: Arg = Arg::block(
    "trim",
    &[
        Arg::oneof("strategy", STRATEGIES),
        Arg::oneof("operator", OPERATORS).optional(),
        Arg::string("threshold"),
        Arg::integer("count").token("LIMIT").since("6.2.0").optional(),
    ],
);

const XGROUP: &[Spec] = &[
    stream_spec(
        ("xgroup|create", -5),
        &[Write, Denyoom],
        group::create,
        LOGARITHMIC,
        "Creates a consumer group that starts after an id",
    )
    .keys(ADD_TO_GROUP)
    .args(&[
        KEY,
        GROUP,
        ID_OR_END,
        Arg::pure_token("mkstream", "MKSTREAM").optional(),
        ENTRIES_READ,
    ]),
    stream_spec(
        ("xgroup|createconsumer", 5),
        &[Write, Denyoom],
        group::create_consumer,
        LOGARITHMIC,
        "Adds a consumer to a group",
    )
    .since("6.2.0")
    .keys(ADD_TO_GROUP)
    .args(&[KEY, GROUP, CONSUMER]),
    stream_spec(
        ("xgroup|delconsumer", 5),
        &[Write],
        group::delete_consumer,
        PER_PENDING,
        "Removes a consumer and its pending entries from a group",
    )
    .keys(REMOVE_FROM_GROUP)
    .args(&[KEY, GROUP, CONSUMER]),
    stream_spec(
        ("xgroup|destroy", 4),
        &[Write],
        group::destroy,
        PER_PENDING,
        "Removes a consumer group",
    )
    .keys(REMOVE_FROM_GROUP)
    .args(&[KEY, GROUP]),
    help_spec("xgroup|help"),
    stream_spec(
        ("xgroup|setid", -5),
        &[Write],
        group::set_id,
        LOGARITHMIC,
        "Makes a consumer group go on after an id",
    )
    .keys(&[KeySpec::at(2, &[Rw, Update])])
    .args(&[KEY, GROUP, ID_OR_END, ENTRIES_READ]),
];

const XINFO: &[Spec] = &[
    stream_spec(
        ("xinfo|consumers", 4),
        &[Readonly],
        info::consumers,
        PER_PENDING,
        "Describes the consumers of a group",
    )
    .keys(INSPECT)
    .tips(VARYING)
    .args(&[KEY, GROUP]),
    stream_spec(
        ("xinfo|groups", 3),
        &[Readonly],
        info::groups,
        "O(N) in the number of consumers",
        "Describes the consumer groups of a stream",
    )
    .keys(INSPECT)
    .args(&[KEY]),
    help_spec("xinfo|help"),
    stream_spec(
        ("xinfo|stream", -3),
        &[Readonly],
        info::stream,
        "O(log N); with FULL, O(N) in the number of pending entries",
        "Describes a stream",
    )
    .keys(INSPECT)
    .args(&[KEY, Arg::block("full-block", &[Arg::pure_token("full", "FULL"), COUNT]).optional()]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    stream_spec(
        ("xadd", -5),
        &[Write, Denyoom, Fast],
        add::xadd,
        "O(1), plus the number of entries trimmed",
        "Appends an entry to a stream, and optionally trims it",
    )
    .keys(UPDATE)
    .tips(VARYING)
    .args(&[
        KEY,
        Arg::pure_token("nomkstream", "NOMKSTREAM").since("6.2.0").optional(),
        POLICY.since("8.2.0"),
        TRIM.optional(),
        Arg::oneof("id-selector", &[Arg::pure_token("auto-id", "*"), ID]),
        Arg::block("data", &[Arg::string("field"), VALUE]).multiple(),
    ]),
    stream_spec(
        ("xtrim", -4),
        &[Write],
        add::xtrim,
        PER_REMOVED,
        "Removes the oldest entries of a stream",
    )
    .keys(REMOVE)
    .tips(VARYING)
    .args(&[KEY, TRIM, POLICY.since("8.2.0")]),
    stream_spec(
        ("xsetid", -3),
        &[Write, Denyoom, Fast],
        add::xsetid,
        LOGARITHMIC,
        "Sets the last id and the counters of a stream",
    )
    .keys(UPDATE)
    .args(&[
        KEY,
        Arg::string("last-id"),
        Arg::integer("entries-added").token("ENTRIESADDED").since("7.0.0").optional(),
        Arg::string("max-deleted-id").token("MAXDELETEDID").since("7.0.0").optional(),
    ]),
    stream_spec(
        ("xlen", 2),
        &[Readonly, Fast],
        range::xlen,
        LOGARITHMIC,
        "Returns the number of entries in a stream",
    )
    .keys(&[KeySpec::at(1, &[Ro])])
    .args(&[KEY]),
    stream_spec(
        ("xrange", -4),
        &[Readonly],
        range::xrange,
        PER_RETURNED,
        "Returns the entries in a range of ids",
    )
    .keys(READ)
    .args(&[KEY, START, END, COUNT]),
    stream_spec(
        ("xrevrange", -4),
        &[Readonly],
        range::xrevrange,
        PER_RETURNED,
        "Returns the entries in a range of ids, newest first",
    )
    .keys(READ)
    .args(&[KEY, END, START, COUNT]),
    stream_spec(
        ("xread", -4),
        &[Readonly, Blocking, Movablekeys],
        read::xread,
        PER_RETURNED,
        "Returns the entries after an id from each stream, and optionally waits for some",
    )
    .keys(&[KeySpec::streams(1, &[Ro, Exposed])])
    .args(&[COUNT, BLOCK, KEYS_AND_IDS]),
    stream_spec(
        ("xreadgroup", -7),
        &[Write, Blocking, Movablekeys],
        read::xreadgroup,
        PER_RETURNED,
        "Delivers new, pending or idle entries to a consumer, and optionally waits for some",
    )
    .keys(&[KeySpec::streams(4, &[Ro, Exposed])])
    .args(&[
        Arg::block("group-block", &[GROUP, CONSUMER]).token("GROUP"),
        COUNT,
        BLOCK,
        Arg::integer("min-idle-time").token("CLAIM").since("8.4.0").optional(),
        Arg::pure_token("noack", "NOACK").optional(),
        KEYS_AND_IDS,
    ]),
    stream_spec(("xdel", -3), &[Write, Fast], delete::xdel, PER_ID, "Removes entries by id")
        .keys(REMOVE)
        .args(&[KEY, IDS]),
    stream_spec(
        ("xdelex", -5),
        &[Write, Fast],
        delete::xdelex,
        PER_ID,
        "Removes entries by id, with a choice for those that a group still needs",
    )
    .since("8.2.0")
    .keys(REMOVE)
    .args(&[KEY, POLICY, COUNTED_IDS]),
    stream_spec(("xack", -4), &[Write, Fast], delete::xack, PER_ID, "Acknowledges pending entries")
        .keys(UPDATE)
        .args(&[KEY, GROUP, IDS]),
    stream_spec(
        ("xackdel", -6),
        &[Write, Fast],
        delete::xackdel,
        PER_ID,
        "Acknowledges pending entries and removes them from the stream",
    )
    .since("8.2.0")
    .keys(&[KeySpec::at(1, &[Rw, Update, Delete])])
    .args(&[KEY, GROUP, POLICY, COUNTED_IDS]),
    stream_spec(
        ("xpending", -3),
        &[Readonly],
        pending::xpending,
        PER_PENDING,
        "Summarizes or lists the entries that a group has delivered and not acknowledged",
    )
    .keys(READ)
    .tips(VARYING)
    .args(&[
        KEY,
        GROUP,
        Arg::block(
            "filters",
            &[
                Arg::integer("min-idle-time").token("IDLE").since("6.2.0").optional(),
                START,
                END,
                Arg::integer("count"),
                CONSUMER.optional(),
            ],
        )
        .optional(),
    ]),
    stream_spec(
        ("xclaim", -6),
        &[Write, Fast],
        claim::xclaim,
        PER_ID,
        "Gives pending entries to another consumer",
    )
    .keys(UPDATE)
    .tips(VARYING)
    .args(&[
        KEY,
        GROUP,
        CONSUMER,
        MIN_IDLE,
        IDS,
        Arg::integer("ms").token("IDLE").optional(),
        Arg::unix_time("unix-time-milliseconds").token("TIME").optional(),
        Arg::integer("count").token("RETRYCOUNT").optional(),
        Arg::pure_token("force", "FORCE").optional(),
        JUST_ID,
        Arg::string("lastid").token("LASTID").optional(),
    ]),
    stream_spec(
        ("xautoclaim", -6),
        &[Write, Fast],
        claim::xautoclaim,
        "O(COUNT log N)",
        "Gives a consumer the pending entries that have been idle for long enough",
    )
    .since("6.2.0")
    .keys(REMOVE)
    .tips(VARYING)
    .args(&[KEY, GROUP, CONSUMER, MIN_IDLE, START, COUNT, JUST_ID]),
    container_spec("xgroup", "Manages consumer groups").subcommands(XGROUP),
    container_spec("xinfo", "Describes streams, groups and consumers").subcommands(XINFO),
];
