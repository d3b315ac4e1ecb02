//! Specs of the search commands. Their versions are those of Redis's module.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::AclCategory;
use crate::spec::flags::Flag::{self, Denyoom, Loading, NoMulti, Noscript, Readonly, Stale, Write};
use crate::spec::handler::{Search, SessionCommand};
use crate::spec::{ExecKind, Spec};

/// The module as which Redis has these commands. Clients look for it.
pub const MODULE_NAME: &str = "search";

/// The version of that module whose replies they give.
pub const MODULE_VERSION: i64 = 21_005;

const SEARCH: &[AclCategory] = &[AclCategory::Search];
const READS: &[Flag] = &[Readonly, Noscript, NoMulti];

const INDEX: Arg = Arg::string("index");
const CURSOR: Arg = Arg::integer("cursor");
const OPTIONS: Arg = Arg::string("option").multiple().optional();
const QUERY_ARGS: &[Arg] = &[INDEX, Arg::string("query"), OPTIONS];

const PER_MATCH: &str = "O(N) in the number of documents that the query touches";

const fn search_spec(name: &'static str, arity: i32, command: Search, flags: &[Flag]) -> Spec {
    Spec::new(name, arity, ExecKind::Session(SessionCommand::Search(command))).flags(flags, SEARCH)
}

const CURSOR_STEPS: &[Spec] = &[
    search_spec("ft.cursor|del", 4, Search::CursorDel, READS)
        .docs(CommandGroup::Search, "1.1.0", CONSTANT, "Closes a cursor")
        .args(&[INDEX, CURSOR]),
    Spec::new("ft.cursor|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], SEARCH)
        .docs(CommandGroup::Search, "1.1.0", CONSTANT, "Lists these subcommands"),
    search_spec("ft.cursor|read", -4, Search::CursorRead, READS)
        .docs(
            CommandGroup::Search,
            "1.1.0",
            "O(N) in the rows",
            "Returns the next rows of a cursor",
        )
        .args(&[INDEX, CURSOR, Arg::integer("count").token("COUNT").optional()]),
];

pub(crate) const SPECS: &[Spec] = &[
    search_spec("ft._list", 1, Search::List, READS).docs(
        CommandGroup::Search,
        "2.0.0",
        "O(N) in the number of indexes",
        "Lists the indexes",
    ),
    search_spec("ft.aggregate", -3, Search::Aggregate, READS)
        .docs(
            CommandGroup::Search,
            "1.1.0",
            PER_MATCH,
            "Groups, computes and sorts the matches of a query",
        )
        .args(QUERY_ARGS),
    search_spec("ft.create", -5, Search::Create, &[Write, Denyoom, Noscript, NoMulti])
        .docs(
            CommandGroup::Search,
            "1.0.0",
            "O(N) in the number of keys, in the background",
            "Creates an index of hashes or JSON documents",
        )
        .args(&[INDEX, OPTIONS, Arg::string("field").token("SCHEMA").multiple()]),
    Spec::new("ft.cursor", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Search,
            "1.1.0",
            BY_SUBCOMMAND,
            "Reads the result of FT.AGGREGATE in parts",
        )
        .subcommands(CURSOR_STEPS),
    search_spec("ft.dropindex", -2, Search::DropIndex, &[Write, Noscript, NoMulti])
        .docs(
            CommandGroup::Search,
            "2.0.0",
            "O(1), or O(N) in the number of documents with DD",
            "Deletes an index, and with DD its documents",
        )
        .args(&[INDEX, Arg::pure_token("delete-documents", "DD").optional()]),
    search_spec("ft.info", 2, Search::Info, READS)
        .docs(
            CommandGroup::Search,
            "1.0.0",
            "O(N) in the number of fields",
            "Describes an index, its size and its progress",
        )
        .args(&[INDEX]),
    search_spec("ft.search", -3, Search::Search, READS)
        .docs(
            CommandGroup::Search,
            "1.0.0",
            PER_MATCH,
            "Finds documents by their fields, words and vectors",
        )
        .args(QUERY_ARGS),
    search_spec("ft.tagvals", 3, Search::TagVals, READS)
        .docs(
            CommandGroup::Search,
            "1.0.0",
            "O(N) in the number of tags",
            "Lists the values of a tag field",
        )
        .args(&[INDEX, Arg::string("field")]),
];
