//! Command specs of the sorted set commands.

use crate::args::element_scan;
use crate::spec::common_args::{CONSTANT, KEY};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};
use crate::zset;

use super::{algebra, pop, range};

use Access::{Delete, Exposed, Ow, Ro, Rw, Update};
use Flag::{Blind, Blocking, BuildsCollection, Denyoom, Fast, Movablekeys, Readonly, Write};

const SORTED_SETS: &[AclCategory] = &[AclCategory::Sortedset];

const fn zset_spec(name: &'static str, arity: i32, flags: &[Flag], run: CommandFn) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run))
        .flags(flags, SORTED_SETS)
        .group(CommandGroup::SortedSet)
}

/// Spec of a command that reads a range.
const fn range_spec(name: &'static str, arity: i32, run: CommandFn, args: &'static [Arg]) -> Spec {
    zset_spec(name, arity, &[Readonly], run).keys(READ_KEY).args(args)
}

/// Spec of a fast read command.
const fn fast_read_spec(
    name: &'static str,
    arity: i32,
    run: CommandFn,
    args: &'static [Arg],
) -> Spec {
    zset_spec(name, arity, &[Readonly, Fast], run).keys(READ_KEY).args(args)
}

/// Spec of a command that removes a range.
const fn remove_range_spec(name: &'static str, run: CommandFn, args: &'static [Arg]) -> Spec {
    zset_spec(name, 4, &[Write], run).keys(REMOVE_KEY).args(args)
}

/// Spec of a command that combines several sets.
const fn algebra_spec(name: &'static str, run: CommandFn, args: &'static [Arg]) -> Spec {
    zset_spec(name, -3, &[Readonly, Movablekeys], run).keys(READ_KEYS).args(args)
}

/// Spec of a command that stores a combination of several sets.
const fn algebra_store_spec(name: &'static str, run: CommandFn, args: &'static [Arg]) -> Spec {
    zset_spec(name, -4, &[Write, Denyoom, BuildsCollection, Movablekeys], run)
        .keys(STORE_KEYS)
        .args(args)
}

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const READ_KEYS: &[KeySpec] = &[KeySpec::counted(1, &[Ro, Exposed])];
const REMOVE_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Delete])];
const STORE_KEYS: &[KeySpec] =
    &[KeySpec::at(1, &[Ow, Update]), KeySpec::counted(2, &[Ro, Exposed])];
const POP_KEY: &[KeySpec] = &[KeySpec::at(1, &[Rw, Exposed, Delete])];

const POP_ANY_KEY: &[KeySpec] = &[KeySpec::from(1, 1, &[Rw, Exposed, Delete]).except_last()];

const TIMEOUT: Arg = Arg::double("timeout");
const MEMBER: Arg = Arg::string("member");
const NUMKEYS: Arg = Arg::integer("numkeys");
const WITHSCORES: Arg = Arg::pure_token("withscores", "WITHSCORES").optional();
const WITHSCORE: Arg = Arg::pure_token("withscore", "WITHSCORE").since("7.2.0").optional();
const OFFSET: &[Arg] = &[Arg::integer("offset"), Arg::integer("count")];
const LIMIT: Arg = Arg::block("limit", OFFSET).token("LIMIT").optional();
const SORTBY: Arg = Arg::oneof(
    "sortby",
    &[Arg::pure_token("byscore", "BYSCORE"), Arg::pure_token("bylex", "BYLEX")],
)
.optional();
const REV: Arg = Arg::pure_token("rev", "REV").optional();
const WHERE: Arg =
    Arg::oneof("where", &[Arg::pure_token("min", "MIN"), Arg::pure_token("max", "MAX")]);
const WEIGHTS: Arg = Arg::integer("weight").token("WEIGHTS").optional().multiple();
const AGGREGATE: Arg = Arg::oneof(
    "aggregate",
    &[Arg::pure_token("sum", "SUM"), Arg::pure_token("min", "MIN"), Arg::pure_token("max", "MAX")],
)
.token("AGGREGATE")
.optional();

const BY_SCORE: &[Arg] = &[KEY, Arg::double("min"), Arg::double("max")];
const BY_LEX: &[Arg] = &[KEY, Arg::string("min"), Arg::string("max")];
const RANK_ARGS: &[Arg] = &[KEY, MEMBER, WITHSCORE];
const ALGEBRA_ARGS: &[Arg] = &[NUMKEYS, KEY.multiple(), WEIGHTS, AGGREGATE, WITHSCORES];
const STORE_ARGS: &[Arg] =
    &[Arg::key("destination", 0), NUMKEYS, Arg::key("key", 1).multiple(), WEIGHTS, AGGREGATE];

const LOG: &str = "O(log(N)) in the number of members";
const LOG_EACH: &str = "O(M*log(N)), M members given and N in the set";
const LOG_RETURNED: &str = "O(log(N)+M), M members returned and N in the set";
const LOG_REMOVED: &str = "O(M*log(N)), M members removed and N in the set";
const PER_NAMED: &str = "O(N) in the number of members given";
const PER_RETURNED: &str = "O(N*log(M)), N members returned and M in the set";
const UNION: &str = "O(N)+O(M*log(M)), N members of all inputs together and M in the result";
const INTER: &str = "O(N*K)+O(M*log(M)), N members of the smallest of K inputs and M in the result";
const DIFF: &str = "O(N*K)+O(M*log(M)), N members of the first of K inputs and M in the result";

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    zset_spec("zadd", -4, &[Write, Denyoom, Fast, Blind], zset::zadd)
        .blind_unless(crate::spec::common_args::zadd_reads_old_value)
        .keys(&[KeySpec::at(1, &[Rw, Update])])
        .docs(
            CommandGroup::SortedSet,
            "1.2.0",
            LOG_EACH,
            "Sets the scores of sorted set members, adding new ones; can be conditional, or \
             increment one score",
        )
        .args(&[
            KEY,
            Arg::oneof("condition", &[Arg::pure_token("nx", "NX"), Arg::pure_token("xx", "XX")])
                .since("3.0.2")
                .optional(),
            Arg::oneof("comparison", &[Arg::pure_token("gt", "GT"), Arg::pure_token("lt", "LT")])
                .since("6.2.0")
                .optional(),
            Arg::pure_token("change", "CH").since("3.0.2").optional(),
            Arg::pure_token("increment", "INCR").since("3.0.2").optional(),
            Arg::block("data", &[Arg::double("score"), MEMBER]).multiple(),
        ]),
    zset_spec("zincrby", 4, &[Write, Denyoom, Fast, Blind], zset::zincrby)
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update])])
        .docs(CommandGroup::SortedSet, "1.2.0", LOG, "Adds to the score of a member")
        .args(&[KEY, Arg::integer("increment"), MEMBER]),
    zset_spec("zrem", -3, &[Write, Fast], zset::zrem)
        .keys(REMOVE_KEY)
        .docs(CommandGroup::SortedSet, "1.2.0", LOG_EACH, "Removes members from a sorted set")
        .args(&[KEY, MEMBER.multiple()]),
    zset_spec("zcard", 2, &[Readonly, Fast], zset::zcard)
        .keys(&[KeySpec::at(1, &[Ro])])
        .docs(CommandGroup::SortedSet, "1.2.0", CONSTANT, "Counts the members of a sorted set")
        .args(&[KEY]),
    fast_read_spec("zcount", 4, range::zcount, BY_SCORE).docs(
        CommandGroup::SortedSet,
        "2.0.0",
        LOG,
        "Counts the members with scores in a range",
    ),
    fast_read_spec("zlexcount", 4, range::zlexcount, BY_LEX).docs(
        CommandGroup::SortedSet,
        "2.8.9",
        LOG,
        "Counts the members in a lexicographic range, if all have the same score",
    ),
    fast_read_spec("zscore", 3, zset::zscore, &[KEY, MEMBER]).docs(
        CommandGroup::SortedSet,
        "1.2.0",
        CONSTANT,
        "Reads the score of a member",
    ),
    fast_read_spec("zmscore", -3, zset::zmscore, &[KEY, MEMBER.multiple()]).docs(
        CommandGroup::SortedSet,
        "6.2.0",
        PER_NAMED,
        "Reads the scores of several members",
    ),
    fast_read_spec("zrank", -3, zset::zrank, RANK_ARGS).docs(
        CommandGroup::SortedSet,
        "2.0.0",
        LOG,
        "Reads the rank of a member, counted from the lowest score",
    ),
    fast_read_spec("zrevrank", -3, zset::zrevrank, RANK_ARGS).docs(
        CommandGroup::SortedSet,
        "2.0.0",
        LOG,
        "Reads the rank of a member, counted from the highest score",
    ),
    range_spec(
        "zrange",
        -4,
        range::zrange,
        &[
            KEY,
            Arg::string("start"),
            Arg::string("stop"),
            SORTBY.since("6.2.0"),
            REV.since("6.2.0"),
            LIMIT.since("6.2.0"),
            WITHSCORES,
        ],
    )
    .docs(
        CommandGroup::SortedSet,
        "1.2.0",
        LOG_RETURNED,
        "Reads a range of members by rank, score or lexicographic order",
    ),
    zset_spec("zrangestore", -5, &[Write, Denyoom, BuildsCollection], range::zrangestore)
        .keys(&[KeySpec::at(1, &[Ow, Update]), KeySpec::at(2, &[Ro, Exposed])])
        .docs(
            CommandGroup::SortedSet,
            "6.2.0",
            LOG_RETURNED,
            "Stores a range of a sorted set at another key",
        )
        .args(&[
            Arg::key("dst", 0),
            Arg::key("src", 1),
            Arg::string("min"),
            Arg::string("max"),
            SORTBY,
            REV,
            LIMIT,
        ]),
    range_spec(
        "zrevrange",
        -4,
        range::zrevrange,
        &[KEY, Arg::integer("start"), Arg::integer("stop"), WITHSCORES],
    )
    .docs(
        CommandGroup::SortedSet,
        "1.2.0",
        LOG_RETURNED,
        "Reads a range of members by rank, highest score first",
    )
    .deprecated("6.2.0", "`ZRANGE key start stop REV`"),
    range_spec(
        "zrangebyscore",
        -4,
        range::zrangebyscore,
        &[KEY, Arg::double("min"), Arg::double("max"), WITHSCORES.since("2.0.0"), LIMIT],
    )
    .docs(CommandGroup::SortedSet, "1.0.5", LOG_RETURNED, "Reads a range of members by score")
    .deprecated("6.2.0", "`ZRANGE key min max BYSCORE`"),
    range_spec(
        "zrevrangebyscore",
        -4,
        range::zrevrangebyscore,
        &[KEY, Arg::double("max"), Arg::double("min"), WITHSCORES, LIMIT],
    )
    .docs(
        CommandGroup::SortedSet,
        "2.2.0",
        LOG_RETURNED,
        "Reads a range of members by score, highest first",
    )
    .deprecated("6.2.0", "`ZRANGE key max min BYSCORE REV`"),
    range_spec(
        "zrangebylex",
        -4,
        range::zrangebylex,
        &[KEY, Arg::string("min"), Arg::string("max"), LIMIT],
    )
    .docs(
        CommandGroup::SortedSet,
        "2.8.9",
        LOG_RETURNED,
        "Reads a lexicographic range of members, if all have the same score",
    )
    .deprecated("6.2.0", "`ZRANGE key min max BYLEX`"),
    range_spec(
        "zrevrangebylex",
        -4,
        range::zrevrangebylex,
        &[KEY, Arg::string("max"), Arg::string("min"), LIMIT],
    )
    .docs(
        CommandGroup::SortedSet,
        "2.8.9",
        LOG_RETURNED,
        "Reads a lexicographic range of members in reverse, if all have the same score",
    )
    .deprecated("6.2.0", "`ZRANGE key max min BYLEX REV`"),
    remove_range_spec(
        "zremrangebyrank",
        range::zremrangebyrank,
        &[KEY, Arg::integer("start"), Arg::integer("stop")],
    )
    .docs(CommandGroup::SortedSet, "2.0.0", LOG_REMOVED, "Removes a range of members by rank"),
    remove_range_spec("zremrangebyscore", range::zremrangebyscore, BY_SCORE).docs(
        CommandGroup::SortedSet,
        "1.2.0",
        LOG_REMOVED,
        "Removes a range of members by score",
    ),
    remove_range_spec("zremrangebylex", range::zremrangebylex, BY_LEX).docs(
        CommandGroup::SortedSet,
        "2.8.9",
        LOG_REMOVED,
        "Removes a lexicographic range of members, if all have the same score",
    ),
    zset_spec("zpopmin", -2, &[Write, Fast], pop::zpopmin)
        .keys(POP_KEY)
        .docs(
            CommandGroup::SortedSet,
            "5.0.0",
            LOG_REMOVED,
            "Pops the members with the lowest scores",
        )
        .args(&[KEY, Arg::integer("count").optional()]),
    zset_spec("zpopmax", -2, &[Write, Fast], pop::zpopmax)
        .keys(POP_KEY)
        .docs(
            CommandGroup::SortedSet,
            "5.0.0",
            LOG_REMOVED,
            "Pops the members with the highest scores",
        )
        .args(&[KEY, Arg::integer("count").optional()]),
    zset_spec("zmpop", -4, &[Write, Movablekeys], pop::zmpop)
        .keys(&[KeySpec::counted(1, &[Rw, Exposed, Delete])])
        .docs(
            CommandGroup::SortedSet,
            "7.0.0",
            "O(K)+O(M*log(N)), K keys given, M members removed and N in the set",
            "Pops the lowest or highest members of the first non-empty of several sorted sets",
        )
        .args(&[NUMKEYS, KEY.multiple(), WHERE, Arg::integer("count").token("COUNT").optional()]),
    zset_spec("bzmpop", -5, &[Write, Blocking, Movablekeys], pop::bzmpop)
        .keys(&[KeySpec::counted(2, &[Rw, Exposed, Delete])])
        .docs(
            CommandGroup::SortedSet,
            "7.0.0",
            "O(K)+O(M*log(N)), K keys given, M members removed and N in the set",
            "Pops members from the first non-empty of several sorted sets, or blocks until a \
             member arrives",
        )
        .args(&[
            TIMEOUT,
            NUMKEYS,
            KEY.multiple(),
            WHERE,
            Arg::integer("count").token("COUNT").optional(),
        ]),
    zset_spec("bzpopmin", -3, &[Write, Blocking, Fast], pop::bzpopmin)
        .keys(POP_ANY_KEY)
        .docs(
            CommandGroup::SortedSet,
            "5.0.0",
            LOG,
            "Pops the lowest member of the first non-empty sorted set, or blocks until a member \
             arrives",
        )
        .args(&[KEY.multiple(), TIMEOUT]),
    zset_spec("bzpopmax", -3, &[Write, Blocking, Fast], pop::bzpopmax)
        .keys(POP_ANY_KEY)
        .docs(
            CommandGroup::SortedSet,
            "5.0.0",
            LOG,
            "Pops the highest member of the first non-empty sorted set, or blocks until a member \
             arrives",
        )
        .args(&[KEY.multiple(), TIMEOUT]),
    zset_spec("zrandmember", -2, &[Readonly], zset::zrandmember)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::SortedSet,
            "6.2.0",
            PER_RETURNED,
            "Picks random members of a sorted set; a negative count allows repeats",
        )
        .args(&[KEY, Arg::block("options", &[Arg::integer("count"), WITHSCORES]).optional()]),
    zset_spec("zscan", -3, &[Readonly], element_scan::zscan)
        .keys(READ_KEY)
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::SortedSet,
            "2.8.0",
            "O(1) per call; a full scan is O(N) in the number of members",
            "Scans members and scores with a cursor",
        )
        .args(&[
            KEY,
            Arg::integer("cursor"),
            Arg::pattern("pattern").token("MATCH").optional(),
            Arg::integer("count").token("COUNT").optional(),
            Arg::pure_token("noscores", "NOSCORES").since("8.0.0").optional(),
        ]),
    algebra_spec("zunion", algebra::zunion, ALGEBRA_ARGS).docs(
        CommandGroup::SortedSet,
        "6.2.0",
        UNION,
        "Computes the union of sorted sets, with aggregated scores",
    ),
    algebra_spec("zinter", algebra::zinter, ALGEBRA_ARGS).docs(
        CommandGroup::SortedSet,
        "6.2.0",
        INTER,
        "Computes the intersection of sorted sets, with aggregated scores",
    ),
    algebra_spec(
        "zintercard",
        algebra::zintercard,
        &[NUMKEYS, KEY.multiple(), Arg::integer("limit").token("LIMIT").optional()],
    )
    .docs(CommandGroup::SortedSet, "7.0.0", INTER, "Counts the members common to sorted sets"),
    algebra_spec("zdiff", algebra::zdiff, &[NUMKEYS, KEY.multiple(), WITHSCORES]).docs(
        CommandGroup::SortedSet,
        "6.2.0",
        DIFF,
        "Lists the members of the first sorted set that are in none of the others",
    ),
    algebra_store_spec("zunionstore", algebra::zunionstore, STORE_ARGS).docs(
        CommandGroup::SortedSet,
        "2.0.0",
        UNION,
        "Stores the result of ZUNION at a key",
    ),
    algebra_store_spec("zinterstore", algebra::zinterstore, STORE_ARGS).docs(
        CommandGroup::SortedSet,
        "2.0.0",
        INTER,
        "Stores the result of ZINTER at a key",
    ),
    algebra_store_spec(
        "zdiffstore",
        algebra::zdiffstore,
        &[Arg::key("destination", 0), NUMKEYS, Arg::key("key", 1).multiple()],
    )
    .docs(CommandGroup::SortedSet, "6.2.0", DIFF, "Stores the result of ZDIFF at a key"),
];
