//! Command specs of the geo commands.

use crate::geo;
use crate::spec::common_args::{CONSTANT, KEY, PER_NAMED, zadd_reads_old_value};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use super::search;

use Access::{Exposed, Ow, Ro, Rw, Update};
use Flag::{Blind, BuildsCollection, Denyoom, LogsStoredData, Movablekeys, Readonly, Write};

const fn geo_spec(name: &'static str, arity: i32, flags: &[Flag], run: CommandFn) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run)).flags(flags, &[AclCategory::Geo])
}

/// The keys of a GEORADIUS command whose options start at position `first`.
const fn radius_keys(first: i32) -> [KeySpec; 3] {
    [
        READ_KEY[0],
        KeySpec::after_option(first, "STORE", "STOREDIST", &[Ow, Update]),
        KeySpec::after_option(first, "STOREDIST", "STORE", &[Ow, Update]),
    ]
}

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];

/// These commands mostly only search, so they lack `BuildsCollection`, which would move every
/// search of a large set to another thread.
const RADIUS_FLAGS: &[Flag] = &[Write, Denyoom, Movablekeys, LogsStoredData];

const SEARCH_COST: &str =
    "O(N+log(M)) in the number of members in and around the area, and in the sorted set";

const LONGITUDE: Arg = Arg::double("longitude");
const LATITUDE: Arg = Arg::double("latitude");
const MEMBER: Arg = Arg::string("member");
const RADIUS: Arg = Arg::double("radius");
const UNIT: Arg = Arg::oneof(
    "unit",
    &[
        Arg::pure_token("m", "M"),
        Arg::pure_token("km", "KM"),
        Arg::pure_token("ft", "FT"),
        Arg::pure_token("mi", "MI"),
    ],
);
const FROM: Arg = Arg::oneof(
    "from",
    &[
        MEMBER.token("FROMMEMBER"),
        Arg::block("fromlonlat", &[LONGITUDE, LATITUDE]).token("FROMLONLAT"),
    ],
);
const BY: Arg = Arg::oneof(
    "by",
    &[
        Arg::block("circle", &[RADIUS.token("BYRADIUS"), UNIT]),
        Arg::block("box", &[Arg::double("width").token("BYBOX"), Arg::double("height"), UNIT]),
    ],
);
const ORDER: Arg =
    Arg::oneof("order", &[Arg::pure_token("asc", "ASC"), Arg::pure_token("desc", "DESC")])
        .optional();
const COUNT: Arg = Arg::block(
    "count-block",
    &[Arg::integer("count").token("COUNT"), Arg::pure_token("any", "ANY").optional()],
)
.optional();
const WITHCOORD: Arg = Arg::pure_token("withcoord", "WITHCOORD").optional();
const WITHDIST: Arg = Arg::pure_token("withdist", "WITHDIST").optional();
const WITHHASH: Arg = Arg::pure_token("withhash", "WITHHASH").optional();
const STORE: Arg = Arg::oneof(
    "store",
    &[Arg::key("storekey", 1).token("STORE"), Arg::key("storedistkey", 2).token("STOREDIST")],
)
.optional();

const RADIUS_ARGS: &[Arg] =
    &[KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE];
const BY_MEMBER_ARGS: &[Arg] =
    &[KEY, MEMBER, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE];

const fn without_store(args: &'static [Arg]) -> &'static [Arg] {
    args.split_at(args.len() - 1).0
}

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    geo_spec("geoadd", -5, &[Write, Denyoom, Blind], geo::geoadd)
        .blind_unless(zadd_reads_old_value)
        .keys(&[KeySpec::at(1, &[Rw, Update])])
        .docs(
            CommandGroup::Geo,
            "3.2.0",
            "O(log(N)) for each member given, in the number of members",
            "Sets the positions of members, adding new ones",
        )
        .args(&[
            KEY,
            Arg::oneof("condition", &[Arg::pure_token("nx", "NX"), Arg::pure_token("xx", "XX")])
                .since("6.2.0")
                .optional(),
            Arg::pure_token("change", "CH").since("6.2.0").optional(),
            Arg::block("data", &[LONGITUDE, LATITUDE, MEMBER]).multiple(),
        ]),
    geo_spec("geopos", -2, &[Readonly], geo::geopos)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "3.2.0", PER_NAMED, "Reads the longitude and latitude of members")
        .args(&[KEY, MEMBER.optional().multiple()]),
    geo_spec("geohash", -2, &[Readonly], geo::geohash)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "3.2.0", PER_NAMED, "Reads the positions of members as geohashes")
        .args(&[KEY, MEMBER.optional().multiple()]),
    geo_spec("geodist", -4, &[Readonly], geo::geodist)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "3.2.0", CONSTANT, "Measures the distance between two members")
        .args(&[KEY, Arg::string("member1"), Arg::string("member2"), UNIT.optional()]),
    geo_spec("geosearch", -7, &[Readonly], search::geosearch)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "6.2.0", SEARCH_COST, "Finds the members in a circle or a box")
        .args(&[KEY, FROM, BY, ORDER, COUNT, WITHCOORD, WITHDIST, WITHHASH]),
    geo_spec("geosearchstore", -8, &[Write, Denyoom, BuildsCollection], search::geosearchstore)
        .keys(&[KeySpec::at(1, &[Ow, Update]), KeySpec::at(2, &[Ro, Exposed])])
        .docs(
            CommandGroup::Geo,
            "6.2.0",
            SEARCH_COST,
            "Stores the members in a circle or a box at another key",
        )
        .args(&[
            Arg::key("destination", 0),
            Arg::key("source", 1),
            FROM,
            BY,
            ORDER,
            COUNT,
            Arg::pure_token("storedist", "STOREDIST").optional(),
        ]),
    geo_spec("georadius", -6, RADIUS_FLAGS, search::georadius)
        .keys(&radius_keys(6))
        .docs(
            CommandGroup::Geo,
            "3.2.0",
            SEARCH_COST,
            "Finds the members around a position, and returns or stores them",
        )
        .deprecated("6.2.0", "`GEOSEARCH` or `GEOSEARCHSTORE` with `FROMLONLAT` and `BYRADIUS`")
        .args(RADIUS_ARGS),
    geo_spec("georadius_ro", -6, &[Readonly], search::georadius_ro)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "3.2.10", SEARCH_COST, "Finds the members around a position")
        .deprecated("6.2.0", "`GEOSEARCH` with `FROMLONLAT` and `BYRADIUS`")
        .args(without_store(RADIUS_ARGS)),
    geo_spec("georadiusbymember", -5, RADIUS_FLAGS, search::georadiusbymember)
        .keys(&radius_keys(5))
        .docs(
            CommandGroup::Geo,
            "3.2.0",
            SEARCH_COST,
            "Finds the members around a member, and returns or stores them",
        )
        .deprecated("6.2.0", "`GEOSEARCH` or `GEOSEARCHSTORE` with `FROMMEMBER` and `BYRADIUS`")
        .args(BY_MEMBER_ARGS),
    geo_spec("georadiusbymember_ro", -5, &[Readonly], search::georadiusbymember_ro)
        .keys(READ_KEY)
        .docs(CommandGroup::Geo, "3.2.10", SEARCH_COST, "Finds the members around a member")
        .deprecated("6.2.0", "`GEOSEARCH` with `FROMMEMBER` and `BYRADIUS`")
        .args(without_store(BY_MEMBER_ARGS)),
];
