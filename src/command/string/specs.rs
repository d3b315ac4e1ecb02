//! Command specs of the string and counter commands.

use crate::spec::common_args::{
    CONSTANT, KEY, KEYS, PER_KEY, PER_LENGTH, VALUE, expiration_options,
};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, ReplyMerge, Spec};
use crate::string;
use kvorum_value::number::parse_strict_integer;

use super::{compare, counter, lcs, range};

use Access::{Delete, Exposed, Insert, Ow, Rm, Ro, Rw, Update, VariableFlags};
use Flag::{Blind, Denyoom, Fast, LogsStoredData, Movablekeys, Readonly, Write};

const STRINGS: &[AclCategory] = &[AclCategory::String];

const fn string_spec(name: &'static str, arity: i32, flags: &[Flag], run: ExecKind) -> Spec {
    Spec::new(name, arity, run).flags(flags, STRINGS)
}

/// Expiry options of SET.
const SET_EXPIRATION: &[Arg] = &[
    Arg::integer("seconds").token("EX").since("2.6.12"),
    Arg::integer("milliseconds").token("PX").since("2.6.12"),
    Arg::unix_time("unix-time-seconds").token("EXAT").since("6.2.0"),
    Arg::unix_time("unix-time-milliseconds").token("PXAT").since("6.2.0"),
    Arg::pure_token("keepttl", "KEEPTTL").since("6.0.0"),
];

/// Expiry options of GETEX.
const GETEX_EXPIRATION: &[Arg] = &expiration_options(Arg::pure_token("persist", "PERSIST"));

/// Expiry options of MSETEX.
const MSETEX_EXPIRATION: &[Arg] = &expiration_options(Arg::pure_token("keepttl", "KEEPTTL"));

const NX: Arg = Arg::pure_token("nx", "NX");
const XX: Arg = Arg::pure_token("xx", "XX");
const IFEQ: Arg = Arg::string("ifeq-value").token("IFEQ");
const IFNE: Arg = Arg::string("ifne-value").token("IFNE");
const IFDEQ: Arg = Arg::string("ifdeq-digest").token("IFDEQ");
const IFDNE: Arg = Arg::string("ifdne-digest").token("IFDNE");

/// Conditions of SET.
const SET_CONDITION: &[Arg] =
    &[NX, XX, IFEQ.since("8.4.0"), IFNE.since("8.4.0"), IFDEQ.since("8.4.0"), IFDNE.since("8.4.0")];

const KEY_VALUES: Arg = Arg::block("data", &[KEY, VALUE]).multiple();
const PAIRS: &[Arg] = &[KEY_VALUES];
const SPAN: &[Arg] = &[KEY, Arg::integer("start"), Arg::integer("end")];

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const OVERWRITE_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ow, Update])];
const UPDATE_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Exposed, Update])];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    string_spec("get", 2, &[Readonly, Fast], ExecKind::Slot(string::get))
        .fast_get()
        .keys(READ_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Reads a string")
        .args(&[KEY]),
    string_spec("set", -3, &[Write, Denyoom, Blind], ExecKind::Slot(string::set))
        .blind_unless(crate::spec::common_args::set_reads_old_value)
        .fast_put()
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update, VariableFlags])
            .notes("Reads the old value only with the `GET` option")])
        .docs(
            CommandGroup::String,
            "1.0.0",
            CONSTANT,
            "Writes a string, replacing a value of any type; can set a TTL and be conditional",
        )
        .args(&[
            KEY,
            VALUE,
            Arg::oneof("condition", SET_CONDITION).since("2.6.12").optional(),
            Arg::pure_token("get", "GET").since("6.2.0").optional(),
            Arg::oneof("expiration", SET_EXPIRATION).optional(),
        ]),
    string_spec("setnx", 3, &[Write, Denyoom, Fast], ExecKind::Slot(string::setnx))
        .keys(&[KeySpec::at(1, &[Ow, Insert])])
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Writes a string unless the key exists")
        .deprecated("2.6.12", "`SET key value NX`")
        .args(&[KEY, VALUE]),
    string_spec("setex", 4, &[Write, Denyoom, Blind], ExecKind::Slot(string::setex))
        .keys(OVERWRITE_KEY)
        .docs(CommandGroup::String, "2.0.0", CONSTANT, "Writes a string with a TTL in seconds")
        .deprecated("2.6.12", "`SET key value EX seconds`")
        .args(&[KEY, Arg::integer("seconds"), VALUE]),
    string_spec("psetex", 4, &[Write, Denyoom, Blind], ExecKind::Slot(string::psetex))
        .keys(OVERWRITE_KEY)
        .docs(CommandGroup::String, "2.6.0", CONSTANT, "Writes a string with a TTL in milliseconds")
        .deprecated("2.6.12", "`SET key value PX milliseconds`")
        .args(&[KEY, Arg::integer("milliseconds"), VALUE]),
    string_spec("getset", 3, &[Write, Denyoom, Fast], ExecKind::Slot(string::getset))
        .keys(UPDATE_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Writes a string and returns the old one")
        .deprecated("6.2.0", "`SET key value GET`")
        .args(&[KEY, VALUE]),
    string_spec("getdel", 2, &[Write, Fast], ExecKind::Slot(string::getdel))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete])])
        .docs(CommandGroup::String, "6.2.0", CONSTANT, "Reads a string and deletes its key")
        .args(&[KEY]),
    string_spec("getex", -2, &[Write, Fast, LogsStoredData], ExecKind::Slot(string::getex))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update])
            .notes("Counts as a write, since its options modify the TTL")])
        .docs(CommandGroup::String, "6.2.0", CONSTANT, "Reads a string and changes its TTL")
        .args(&[KEY, Arg::oneof("expiration", GETEX_EXPIRATION).optional()]),
    string_spec(
        "mget",
        -2,
        &[Readonly, Fast],
        ExecKind::PerKey { stride: 1, merge: ReplyMerge::Array, part: string::mget_part },
    )
    .fast_get()
    .keys(&[KeySpec::from(1, 1, &[Ro, Exposed])])
    .tips(&["request_policy:multi_shard"])
    .docs(CommandGroup::String, "1.0.0", PER_KEY, "Reads several strings")
    .args(&[KEYS]),
    string_spec(
        "mset",
        -3,
        &[Write, Denyoom, Blind],
        ExecKind::PerKey { stride: 2, merge: ReplyMerge::Ok, part: string::mset_part },
    )
    .fast_put()
    .keys(&[KeySpec::from(1, 2, &[Ow, Update])])
    .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
    .docs(CommandGroup::String, "1.0.1", PER_KEY, "Writes several strings")
    .args(PAIRS),
    string_spec("msetnx", -3, &[Write, Denyoom], ExecKind::Slot(string::msetnx))
        .keys(&[KeySpec::from(1, 2, &[Ow, Insert])])
        .docs(
            CommandGroup::String,
            "1.0.1",
            PER_KEY,
            "Writes several strings atomically, unless any of the keys exists",
        )
        .args(PAIRS),
    string_spec("msetex", -4, &[Write, Denyoom, Movablekeys], ExecKind::Slot(string::msetex))
        .keys(&[KeySpec::counted_pairs(1, &[Ow, Update])])
        .docs(
            CommandGroup::String,
            "8.4.0",
            PER_KEY,
            "Writes several strings atomically; can set a TTL and be conditional",
        )
        .args(&[
            Arg::integer("numkeys"),
            KEY_VALUES,
            Arg::oneof("condition", &[NX, XX]).optional(),
            Arg::oneof("expiration", MSETEX_EXPIRATION).optional(),
        ]),
    string_spec("delex", -2, &[Write, Fast], ExecKind::Slot(compare::delex))
        .keys(&[KeySpec::at(1, &[Rw, Delete, VariableFlags])])
        .docs(
            CommandGroup::String,
            "8.4.0",
            PER_LENGTH,
            "Deletes a key; can be conditional on its string or the string's digest",
        )
        .args(&[KEY, Arg::oneof("condition", &[IFEQ, IFNE, IFDEQ, IFDNE]).optional()]),
    string_spec("delifeq", 3, &[Write, Fast], ExecKind::Slot(compare::delifeq))
        .keys(&[KeySpec::at(1, &[Rm, Delete])])
        .docs(CommandGroup::String, "9.0.0", PER_LENGTH, "Deletes a key if it holds this string")
        .args(&[KEY, VALUE]),
    string_spec("digest", 2, &[Readonly, Fast], ExecKind::Slot(compare::digest))
        .keys(READ_KEY)
        .docs(CommandGroup::String, "8.4.0", PER_LENGTH, "Computes the XXH3 hash of a string")
        .args(&[KEY]),
    string_spec("append", 3, &[Write, Denyoom, Fast], ExecKind::Slot(range::append))
        .keys(&[KeySpec::at(1, &[Rw, Insert])])
        .docs(CommandGroup::String, "2.0.0", PER_LENGTH, "Adds to the end of a string")
        .args(&[KEY, VALUE]),
    string_spec("strlen", 2, &[Readonly, Fast], ExecKind::Slot(range::strlen))
        .keys(&[KeySpec::at(1, &[Ro])])
        .docs(CommandGroup::String, "2.2.0", CONSTANT, "Reports a string's length in bytes")
        .args(&[KEY]),
    string_spec("getrange", 4, &[Readonly], ExecKind::Slot(range::getrange))
        .keys(READ_KEY)
        .docs(CommandGroup::String, "2.4.0", PER_LENGTH, "Reads a part of a string")
        .args(SPAN),
    string_spec("substr", 4, &[Readonly], ExecKind::Slot(range::getrange))
        .keys(READ_KEY)
        .docs(CommandGroup::String, "1.0.0", PER_LENGTH, "Reads a part of a string")
        .deprecated("2.0.0", "`GETRANGE`")
        .args(SPAN),
    string_spec("setrange", 4, &[Write, Denyoom], ExecKind::Slot(range::setrange))
        .keys(&[KeySpec::at(1, &[Rw, Update])])
        .docs(CommandGroup::String, "2.2.0", PER_LENGTH, "Overwrites a part of a string")
        .args(&[KEY, Arg::integer("offset"), VALUE]),
    string_spec("incr", 2, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(counter::incr))
        .fast_increment(|_| Some(1))
        .keys(UPDATE_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Adds one to a counter")
        .args(&[KEY]),
    string_spec("incrby", 3, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(counter::incrby))
        .fast_increment(|args| parse_strict_integer(args[2]))
        .keys(UPDATE_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Adds an integer to a counter")
        .args(&[KEY, Arg::integer("increment")]),
    string_spec("decr", 2, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(counter::decr))
        .fast_increment(|_| Some(-1))
        .keys(UPDATE_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Subtracts one from a counter")
        .args(&[KEY]),
    string_spec("decrby", 3, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(counter::decrby))
        .fast_increment(|args| parse_strict_integer(args[2])?.checked_neg())
        .keys(UPDATE_KEY)
        .docs(CommandGroup::String, "1.0.0", CONSTANT, "Subtracts an integer from a counter")
        .args(&[KEY, Arg::integer("decrement")]),
    string_spec(
        "incrbyfloat",
        3,
        &[Write, Denyoom, Fast, Blind],
        ExecKind::Slot(counter::incrbyfloat),
    )
    .keys(UPDATE_KEY)
    .docs(CommandGroup::String, "2.6.0", CONSTANT, "Adds a floating-point number to a counter")
    .args(&[KEY, Arg::double("increment")]),
    string_spec("lcs", -3, &[Readonly], ExecKind::Slot(lcs::lcs))
        .keys(&[KeySpec::at(1, &[Ro, Exposed]).count(2)])
        .docs(
            CommandGroup::String,
            "7.0.0",
            "O(N*M) in the lengths of the two strings",
            "Finds the longest common subsequence of two strings",
        )
        .args(&[
            Arg::key("key1", 0),
            Arg::key("key2", 0),
            Arg::pure_token("len", "LEN").optional(),
            Arg::pure_token("idx", "IDX").optional(),
            Arg::integer("min-match-len").token("MINMATCHLEN").optional(),
            Arg::pure_token("withmatchlen", "WITHMATCHLEN").optional(),
        ]),
];
