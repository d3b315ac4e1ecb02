//! Command specs of the hash commands.

use crate::args::element_scan;
use crate::hash;
use crate::spec::common_args::{
    CONSTANT, KEY, PER_ELEMENT, PER_NAMED, SCAN_COST, SCAN_OPTIONS, VALUE, expiration_options,
};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use super::{compound, expiry};

use Access::{Delete, Exposed, Insert, Ro, Rw, Update};
use Flag::{Blind, Denyoom, Fast, LogsStoredData, Readonly, Write};

const fn hash_spec(name: &'static str, arity: i32, flags: &[Flag], run: CommandFn) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run)).flags(flags, &[AclCategory::Hash])
}

/// Adds documentation to a spec: first version, complexity and summary.
const fn with_docs(
    spec: Spec,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    spec.docs(CommandGroup::Hash, since, complexity, summary)
}

/// Spec of a command that returns a whole hash in unspecified order.
const fn read_all_spec(name: &'static str, run: CommandFn, summary: &'static str) -> Spec {
    let spec = hash_spec(name, 2, &[Readonly], run);
    let spec = spec.keys(READ_KEY).tips(&["nondeterministic_output_order"]).args(&[KEY]);
    with_docs(spec, "2.0.0", PER_ELEMENT, summary)
}

/// A command of the HEXPIRE family.
const fn hexpire_spec(
    name: &'static str,
    run: CommandFn,
    args: &'static [Arg],
    summary: &'static str,
) -> Spec {
    let spec = hash_spec(name, -6, &[Write, Fast, LogsStoredData], run).keys(UPDATE_KEY);
    with_docs(spec.args(args), "7.4.0", PER_NAMED, summary)
}

/// A command of the HTTL family.
const fn httl_spec(name: &'static str, run: CommandFn, summary: &'static str) -> Spec {
    let spec = hash_spec(name, -5, &[Readonly, Fast], run).keys(READ_KEY).args(&[KEY, FIELD_LIST]);
    with_docs(spec, "7.4.0", PER_NAMED, summary)
}

const FIELD: Arg = Arg::string("field");
const FIELDS: Arg = FIELD.multiple();
const FIELD_VALUES: Arg = Arg::block("data", &[FIELD, VALUE]).multiple();
const PAIRS: &[Arg] = &[KEY, FIELD_VALUES];

const FIELD_LIST: Arg = Arg::block("fields", &[Arg::integer("numfields"), FIELDS]).token("FIELDS");
const CONDITION: Arg = Arg::oneof(
    "condition",
    &[
        Arg::pure_token("nx", "NX"),
        Arg::pure_token("xx", "XX"),
        Arg::pure_token("gt", "GT"),
        Arg::pure_token("lt", "LT"),
    ],
)
.optional();

const HSETEX_EXPIRATION: &[Arg] = &expiration_options(Arg::pure_token("keepttl", "KEEPTTL"));
const HGETEX_EXPIRATION: &[Arg] = &expiration_options(Arg::pure_token("persist", "PERSIST"));

const INSPECT_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro])];
const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const UPDATE_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Update])];
const INCREMENT_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Exposed, Update])];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    hash_spec("hset", -4, &[Write, Denyoom, Fast, Blind], hash::hset)
        .keys(UPDATE_KEY)
        .docs(
            CommandGroup::Hash,
            "2.0.0",
            PER_NAMED,
            "Writes or overwrites hash fields and counts the new ones",
        )
        .args(PAIRS),
    hash_spec("hmset", -4, &[Write, Denyoom, Fast, Blind], hash::hmset)
        .keys(UPDATE_KEY)
        .docs(CommandGroup::Hash, "2.0.0", PER_NAMED, "Writes or overwrites hash fields")
        .deprecated("4.0.0", "`HSET`, which accepts several fields")
        .args(PAIRS),
    hash_spec("hsetnx", 4, &[Write, Denyoom, Fast], hash::hsetnx)
        .keys(&[KeySpec::at(1, &[Rw, Insert])])
        .docs(CommandGroup::Hash, "2.0.0", CONSTANT, "Writes a field of a hash unless it exists")
        .args(&[KEY, FIELD, VALUE]),
    hash_spec("hget", 3, &[Readonly, Fast], hash::hget)
        .keys(READ_KEY)
        .docs(CommandGroup::Hash, "2.0.0", CONSTANT, "Reads a field of a hash")
        .args(&[KEY, FIELD]),
    hash_spec("hmget", -3, &[Readonly, Fast], hash::hmget)
        .keys(READ_KEY)
        .docs(CommandGroup::Hash, "2.0.0", PER_NAMED, "Reads several fields of a hash")
        .args(&[KEY, FIELDS]),
    read_all_spec("hgetall", hash::hgetall, "Reads all fields of a hash and their values"),
    hash_spec("hdel", -3, &[Write, Fast], hash::hdel)
        .keys(&[KeySpec::at(1, &[Rw, Delete])])
        .docs(
            CommandGroup::Hash,
            "2.0.0",
            PER_NAMED,
            "Deletes fields of a hash, and the key once the hash is empty",
        )
        .args(&[KEY, FIELDS]),
    hash_spec("hgetdel", -5, &[Write, Fast], compound::hgetdel)
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete])])
        .docs(CommandGroup::Hash, "8.0.0", PER_NAMED, "Reads fields of a hash and deletes them")
        .args(&[KEY, FIELD_LIST]),
    hash_spec("hgetex", -5, &[Write, Fast, LogsStoredData], compound::hgetex)
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update])
            .notes("Counts as a write, since its options modify TTLs")])
        .docs(
            CommandGroup::Hash,
            "8.0.0",
            PER_NAMED,
            "Reads fields of a hash and changes their TTL",
        )
        .args(&[KEY, Arg::oneof("expiration", HGETEX_EXPIRATION).optional(), FIELD_LIST]),
    hash_spec("hsetex", -6, &[Write, Denyoom, Fast, Blind], compound::hsetex)
        .blind_unless(compound::hsetex_reads_old_value)
        .keys(UPDATE_KEY)
        .docs(
            CommandGroup::Hash,
            "8.0.0",
            PER_NAMED,
            "Writes hash fields; can set their TTL and be conditional",
        )
        .args(&[
            KEY,
            Arg::oneof(
                "key-condition",
                &[Arg::pure_token("nx", "NX"), Arg::pure_token("xx", "XX")],
            )
            .optional(),
            Arg::oneof(
                "condition",
                &[Arg::pure_token("fnx", "FNX"), Arg::pure_token("fxx", "FXX")],
            )
            .optional(),
            Arg::oneof("expiration", HSETEX_EXPIRATION).optional(),
            Arg::block("fields", &[Arg::integer("numfields"), FIELD_VALUES]).token("FIELDS"),
        ]),
    hash_spec("hexists", 3, &[Readonly, Fast], hash::hexists)
        .keys(INSPECT_KEY)
        .docs(CommandGroup::Hash, "2.0.0", CONSTANT, "Checks whether a hash has a field")
        .args(&[KEY, FIELD]),
    read_all_spec("hkeys", hash::hkeys, "Lists all fields of a hash"),
    read_all_spec("hvals", hash::hvals, "Lists all values of a hash"),
    hash_spec("hlen", 2, &[Readonly, Fast], hash::hlen)
        .keys(INSPECT_KEY)
        .docs(CommandGroup::Hash, "2.0.0", CONSTANT, "Counts the fields of a hash")
        .args(&[KEY]),
    hash_spec("hstrlen", 3, &[Readonly, Fast], hash::hstrlen)
        .keys(INSPECT_KEY)
        .docs(CommandGroup::Hash, "3.2.0", CONSTANT, "Reads the length in bytes of a field's value")
        .args(&[KEY, FIELD]),
    hash_spec("hincrby", 4, &[Write, Denyoom, Fast, Blind], hash::hincrby)
        .keys(INCREMENT_KEY)
        .docs(CommandGroup::Hash, "2.0.0", CONSTANT, "Adds an integer to a field of a hash")
        .args(&[KEY, FIELD, Arg::integer("increment")]),
    hash_spec("hincrbyfloat", 4, &[Write, Denyoom, Fast, Blind], hash::hincrbyfloat)
        .keys(INCREMENT_KEY)
        .docs(
            CommandGroup::Hash,
            "2.6.0",
            CONSTANT,
            "Adds a floating-point number to a field of a hash",
        )
        .args(&[KEY, FIELD, Arg::double("increment")]),
    hash_spec("hrandfield", -2, &[Readonly], hash::hrandfield)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Hash,
            "6.2.0",
            "O(N) in the number of fields returned",
            "Picks random fields of a hash; a negative count allows repeats",
        )
        .args(&[
            KEY,
            Arg::block(
                "options",
                &[Arg::integer("count"), Arg::pure_token("withvalues", "WITHVALUES").optional()],
            )
            .optional(),
        ]),
    hash_spec("hscan", -3, &[Readonly], element_scan::hscan)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(CommandGroup::Hash, "2.8.0", SCAN_COST, "Scans the fields of a hash with a cursor")
        .args(&[
            KEY,
            SCAN_OPTIONS[0],
            SCAN_OPTIONS[1],
            SCAN_OPTIONS[2],
            Arg::pure_token("novalues", "NOVALUES").since("7.4.0").optional(),
        ]),
    hexpire_spec(
        "hexpire",
        expiry::hexpire,
        &[KEY, Arg::integer("seconds"), CONDITION, FIELD_LIST],
        "Gives hash fields a TTL in seconds",
    ),
    hexpire_spec(
        "hpexpire",
        expiry::hpexpire,
        &[KEY, Arg::integer("milliseconds"), CONDITION, FIELD_LIST],
        "Gives hash fields a TTL in milliseconds",
    ),
    hexpire_spec(
        "hexpireat",
        expiry::hexpireat,
        &[KEY, Arg::unix_time("unix-time-seconds"), CONDITION, FIELD_LIST],
        "Makes hash fields expire at a Unix time in seconds",
    ),
    hexpire_spec(
        "hpexpireat",
        expiry::hpexpireat,
        &[KEY, Arg::unix_time("unix-time-milliseconds"), CONDITION, FIELD_LIST],
        "Makes hash fields expire at a Unix time in milliseconds",
    ),
    hash_spec("hpersist", -5, &[Write, Fast, LogsStoredData], expiry::hpersist)
        .keys(UPDATE_KEY)
        .docs(CommandGroup::Hash, "7.4.0", PER_NAMED, "Clears the TTL of hash fields")
        .args(&[KEY, FIELD_LIST]),
    httl_spec("httl", expiry::httl, "Reads the remaining TTL of hash fields, in seconds"),
    httl_spec("hpttl", expiry::hpttl, "Reads the remaining TTL of hash fields, in milliseconds"),
    httl_spec(
        "hexpiretime",
        expiry::hexpiretime,
        "Reads the Unix time in seconds at which fields of a hash expire",
    ),
    httl_spec(
        "hpexpiretime",
        expiry::hpexpiretime,
        "Reads the Unix time in milliseconds at which fields of a hash expire",
    ),
];
