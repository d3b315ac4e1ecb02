//! Command specs of SORT and SORT_RO.

use crate::spec::common_args::KEY;
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::sort;

use Access::{Exposed, Ow, Ro, Update};
use Flag::{BuildsCollection, Denyoom, Movablekeys, Readonly, Write};

/// ACL categories of SORT.
const SORT_CATEGORIES: &[AclCategory] =
    &[AclCategory::List, AclCategory::Set, AclCategory::Sortedset, AclCategory::Dangerous];

const SORT_COMPLEXITY: &str =
    "O(N+M*log(M)) in the number of elements and of those returned; O(N) if nothing is sorted";

const SORT_NOTES: &str = "Keys read through BY and GET are built from the sorted elements, so the request does not \
     list them";
const STORE_NOTES: &str = "The destination key follows STORE, which has no fixed position";
const SOURCE_KEY: KeySpec = KeySpec::at(1, &[Ro, Exposed]);
const PATTERN_KEYS: KeySpec = KeySpec::derived(&[Ro, Exposed]).notes(SORT_NOTES);

const BY: Arg = Arg::pattern("by-pattern").token("BY").optional();
const LIMIT: Arg =
    Arg::block("limit", &[Arg::integer("offset"), Arg::integer("count")]).token("LIMIT").optional();
const GET: Arg = Arg::pattern("get-pattern").token("GET").optional().multiple();
const ORDER: Arg =
    Arg::oneof("order", &[Arg::pure_token("asc", "ASC"), Arg::pure_token("desc", "DESC")])
        .optional();
const ALPHA: Arg = Arg::pure_token("sorting", "ALPHA").optional();

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    Spec::new("sort", -2, ExecKind::Slot(sort::sort))
        .flags(&[Write, Denyoom, BuildsCollection, Movablekeys], SORT_CATEGORIES)
        .keys(&[
            SOURCE_KEY,
            PATTERN_KEYS,
            KeySpec::after_keyword("store", &[Ow, Update]).notes(STORE_NOTES),
        ])
        .docs(
            CommandGroup::Generic,
            "1.0.0",
            SORT_COMPLEXITY,
            "Sorts the elements of a list, set or sorted set, and returns or stores them",
        )
        .args(&[
            KEY,
            BY,
            LIMIT,
            GET,
            ORDER,
            ALPHA,
            Arg::key("destination", 2).token("STORE").optional(),
        ]),
    Spec::new("sort_ro", -2, ExecKind::Slot(sort::sort_ro))
        .flags(&[Readonly, Movablekeys], SORT_CATEGORIES)
        .keys(&[SOURCE_KEY, PATTERN_KEYS])
        .docs(
            CommandGroup::Generic,
            "7.0.0",
            SORT_COMPLEXITY,
            "Sorts the elements of a list, set or sorted set, and returns them",
        )
        .args(&[KEY, BY, LIMIT, GET, ORDER, ALPHA]),
];
