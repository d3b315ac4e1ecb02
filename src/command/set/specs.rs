//! Command specs of the set commands.

use crate::args::element_scan;
use crate::set;
use crate::spec::common_args::{
    CONSTANT, KEY, KEYS, PER_ELEMENT, PER_NAMED, SCAN_COST, SCAN_OPTIONS,
};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use super::algebra;

use Access::{Delete, Exposed, Insert, Ow, Ro, Rw, Update};
use Flag::{Blind, BuildsCollection, Denyoom, Fast, Movablekeys, Readonly, Write};

const fn set_spec(name: &'static str, arity: i32, flags: &[Flag], run: CommandFn) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run)).flags(flags, &[AclCategory::Set])
}

/// Spec of a command that returns the result of a set operation in unspecified order.
const fn algebra_spec(
    name: &'static str,
    run: CommandFn,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    set_spec(name, -2, &[Readonly], run)
        .keys(READ_KEYS)
        .tips(&["nondeterministic_output_order"])
        .docs(CommandGroup::Set, "1.0.0", complexity, summary)
        .args(&[KEYS])
}

/// Spec of a command that stores the result of a set operation.
const fn algebra_store_spec(
    name: &'static str,
    run: CommandFn,
    keys: &'static [KeySpec],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    set_spec(name, -3, &[Write, Denyoom, BuildsCollection], run)
        .keys(keys)
        .docs(CommandGroup::Set, "1.0.0", complexity, summary)
        .args(STORE_ARGS)
}

const MEMBER: Arg = Arg::string("member");
const MEMBERS: Arg = MEMBER.multiple();

const PER_SMALLEST: &str = "O(N*M) at most, in the size of the smallest set and the number of sets";
const PER_ALL: &str = "O(N) in the number of members of all sets";

const INSPECT_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro])];
const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const READ_KEYS: &[KeySpec] = &[KeySpec::from(1, 1, &[Ro, Exposed])];
const STORE_ARGS: &[Arg] = &[Arg::key("destination", 0), Arg::key("key", 1).multiple()];
const SOURCE_KEYS: KeySpec = KeySpec::from(2, 1, &[Ro, Exposed]);

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    set_spec("sadd", -3, &[Write, Denyoom, Fast, Blind], set::sadd)
        .keys(&[KeySpec::at(1, &[Rw, Insert])])
        .docs(
            CommandGroup::Set,
            "1.0.0",
            PER_NAMED,
            "Adds members to a set, and counts those that are new",
        )
        .args(&[KEY, MEMBERS]),
    set_spec("srem", -3, &[Write, Fast], set::srem)
        .keys(&[KeySpec::at(1, &[Rw, Delete])])
        .docs(
            CommandGroup::Set,
            "1.0.0",
            PER_NAMED,
            "Removes members of a set, and the key once the set is empty",
        )
        .args(&[KEY, MEMBERS]),
    set_spec("sismember", 3, &[Readonly, Fast], set::sismember)
        .keys(INSPECT_KEY)
        .docs(CommandGroup::Set, "1.0.0", CONSTANT, "Checks whether a set has a member")
        .args(&[KEY, MEMBER]),
    set_spec("smismember", -3, &[Readonly, Fast], set::smismember)
        .keys(READ_KEY)
        .docs(CommandGroup::Set, "6.2.0", PER_NAMED, "Checks which of several members a set has")
        .args(&[KEY, MEMBERS]),
    set_spec("smembers", 2, &[Readonly], set::smembers)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output_order"])
        .docs(CommandGroup::Set, "1.0.0", PER_ELEMENT, "Lists all members of a set")
        .args(&[KEY]),
    set_spec("scard", 2, &[Readonly, Fast], set::scard)
        .keys(INSPECT_KEY)
        .docs(CommandGroup::Set, "1.0.0", CONSTANT, "Counts the members of a set")
        .args(&[KEY]),
    set_spec("spop", -2, &[Write, Fast], set::spop)
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete])])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Set,
            "1.0.0",
            "O(N) in the number of members returned",
            "Pops random members from a set",
        )
        .args(&[KEY, Arg::integer("count").since("3.2.0").optional()]),
    set_spec("srandmember", -2, &[Readonly], set::srandmember)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Set,
            "1.0.0",
            "O(N) in the number of members returned",
            "Picks random members of a set; a negative count allows repeats",
        )
        .args(&[KEY, Arg::integer("count").since("2.6.0").optional()]),
    set_spec("smove", 4, &[Write, Fast], set::smove)
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Delete]), KeySpec::at(2, &[Rw, Insert])])
        .docs(CommandGroup::Set, "1.0.0", CONSTANT, "Moves a member to another set")
        .args(&[Arg::key("source", 0), Arg::key("destination", 1), MEMBER]),
    set_spec("sscan", -3, &[Readonly], element_scan::sscan)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(CommandGroup::Set, "2.8.0", SCAN_COST, "Scans the members of a set with a cursor")
        .args(&[KEY, SCAN_OPTIONS[0], SCAN_OPTIONS[1], SCAN_OPTIONS[2]]),
    algebra_spec("sinter", algebra::sinter, PER_SMALLEST, "Lists the intersection of sets"),
    algebra_store_spec(
        "sinterstore",
        algebra::sinterstore,
        &[KeySpec::at(1, &[Rw, Update]), SOURCE_KEYS],
        PER_SMALLEST,
        "Stores the intersection of sets",
    ),
    set_spec("sintercard", -3, &[Readonly, Movablekeys], algebra::sintercard)
        .keys(&[KeySpec::counted(1, &[Ro, Exposed])])
        .docs(
            CommandGroup::Set,
            "7.0.0",
            PER_SMALLEST,
            "Counts the members common to sets, up to a limit",
        )
        .args(&[Arg::integer("numkeys"), KEYS, Arg::integer("limit").token("LIMIT").optional()]),
    algebra_spec("sunion", algebra::sunion, PER_ALL, "Lists the union of sets"),
    algebra_store_spec(
        "sunionstore",
        algebra::sunionstore,
        &[KeySpec::at(1, &[Ow, Update]), SOURCE_KEYS],
        PER_ALL,
        "Stores the union of sets",
    ),
    algebra_spec(
        "sdiff",
        algebra::sdiff,
        PER_ALL,
        "Lists the members of the first set that are in none of the others",
    ),
    algebra_store_spec(
        "sdiffstore",
        algebra::sdiffstore,
        &[KeySpec::at(1, &[Ow, Update]), SOURCE_KEYS],
        PER_ALL,
        "Stores the members of the first set that are in none of the others",
    ),
];
