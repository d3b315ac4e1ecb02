//! Specs of the JSON commands. Their versions are those of Redis's module.

use super::{read, write};
use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, KEY, KEYS, VALUE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::SessionCommand;
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use Flag::{Blind, Denyoom, EditsDocument, Loading, Readonly, Stale, Write};

const JSON: &[AclCategory] = &[AclCategory::Json];
const READS: &[Access] = &[Access::Ro, Access::Exposed];
const UPDATES: &[Access] = &[Access::Rw, Access::Exposed, Access::Update];

const fn read_spec(name: &'static str, arity: i32, run: CommandFn, summary: &'static str) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run))
        .flags(&[Readonly], JSON)
        .keys(const { &[KeySpec::at(1, READS)] })
        .docs(
            CommandGroup::Json,
            "1.0.0",
            "O(N) in the size of the values that the path visits",
            summary,
        )
        .args(const { &[KEY, PATH.optional()] })
}

const fn shrink_spec(
    name: &'static str,
    arity: i32,
    run: CommandFn,
    summary: &'static str,
) -> Spec {
    let spec = read_spec(name, arity, run, summary).flags(&[Write, EditsDocument], JSON);
    spec.keys(const { &[KeySpec::at(1, UPDATES)] })
}

const fn write_spec(name: &'static str, arity: i32, run: CommandFn, summary: &'static str) -> Spec {
    let spec = shrink_spec(name, arity, run, summary).flags(&[Write, Denyoom, EditsDocument], JSON);
    spec.args(&[KEY, PATH, VALUE])
}

const PATH: Arg = Arg::string("path");
const INDEX: Arg = Arg::integer("index");
const START: Arg = Arg::integer("start");
const STOP: Arg = Arg::integer("stop");
const CONDITIONS: &[Arg] = &[Arg::pure_token("nx", "NX"), Arg::pure_token("xx", "XX")];
const EXPAND: Arg = Arg::pure_token("expand", "EXPAND");
const EXPAND1: Arg = Arg::pure_token("expand1", "EXPAND1");
const GET_FORMATS: &[Arg] = &[Arg::pure_token("string", "STRING"), EXPAND1, EXPAND];
const POP_FORMATS: &[Arg] = &[Arg::pure_token("strings", "STRINGS"), EXPAND1, EXPAND];
const PRECISIONS: &[Arg] = &[
    Arg::pure_token("bf16", "BF16"),
    Arg::pure_token("fp16", "FP16"),
    Arg::pure_token("fp32", "FP32"),
    Arg::pure_token("fp64", "FP64"),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    write_spec("json.arrappend", -4, write::arrappend, "Appends values to arrays").args(&[
        KEY,
        PATH,
        VALUE.multiple(),
    ]),
    read_spec("json.arrindex", -4, read::arrindex, "Finds a value in arrays").args(&[
        KEY,
        PATH,
        VALUE,
        Arg::block("range", &[START, STOP.optional()]).optional(),
    ]),
    write_spec("json.arrinsert", -5, write::arrinsert, "Inserts values into arrays").args(&[
        KEY,
        PATH,
        INDEX,
        VALUE.multiple(),
    ]),
    read_spec("json.arrlen", -2, read::arrlen, "Counts the elements of arrays"),
    shrink_spec(
        "json.arrpop",
        -2,
        write::arrpop,
        "Takes an element from arrays, by default the last",
    )
    .args(&[
        KEY,
        Arg::oneof("format", POP_FORMATS).token("FORMAT").optional(),
        Arg::block("place", &[PATH, INDEX.optional()]).optional(),
    ]),
    shrink_spec("json.arrtrim", 5, write::arrtrim, "Keeps only a range of arrays")
        .args(&[KEY, PATH, START, STOP]),
    shrink_spec("json.clear", -2, write::clear, "Empties arrays and objects, and zeroes numbers")
        .since("2.0.0"),
    Spec::new("json.debug", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Json, "1.0.0", BY_SUBCOMMAND, "Inspects documents")
        .subcommands(&[
            Spec::new("json.debug|help", 2, ExecKind::Session(SessionCommand::Help))
                .flags(&[Loading, Stale], JSON)
                .docs(CommandGroup::Json, "1.0.0", CONSTANT, "Lists these subcommands"),
            read_spec("json.debug|memory", -3, read::debug_memory, "Measures values as text")
                .keys(&[KeySpec::at(2, READS)]),
        ]),
    shrink_spec(
        "json.del",
        -2,
        write::del,
        "Removes values, and the key if its root is left empty",
    ),
    shrink_spec("json.forget", -2, write::del, "The same as JSON.DEL"),
    read_spec("json.get", -2, read::get, "Reads a document or parts of it as JSON").args(&[
        KEY,
        Arg::string("indent").token("INDENT").optional(),
        Arg::string("newline").token("NEWLINE").optional(),
        Arg::string("space").token("SPACE").optional(),
        Arg::oneof("format", GET_FORMATS).token("FORMAT").optional(),
        PATH.optional().multiple(),
    ]),
    write_spec("json.merge", -4, write::merge, "Applies a merge patch (RFC 7396)").since("2.6.0"),
    read_spec("json.mget", -3, read::mget, "Reads one path of several documents")
        .keys(&[KeySpec::from(1, 1, READS).except_last()])
        .args(&[KEYS, PATH]),
    write_spec("json.mset", -4, write::mset, "Writes to several documents atomically")
        .flags(&[Write, Denyoom], JSON)
        .keys(&[KeySpec::from(1, 3, UPDATES)])
        .since("2.6.0")
        .args(&[Arg::block("write", &[KEY, PATH, VALUE]).multiple()]),
    write_spec("json.numincrby", 4, write::numincrby, "Adds to numbers"),
    write_spec("json.nummultby", 4, write::nummultby, "Multiplies numbers"),
    write_spec("json.numpowby", 4, write::numpowby, "Raises numbers to a power"),
    read_spec("json.objkeys", -2, read::objkeys, "Lists the names in objects"),
    read_spec("json.objlen", -2, read::objlen, "Counts the members of objects"),
    read_spec("json.resp", -2, read::resp, "Reads values as nested replies"),
    write_spec("json.set", -4, write::set, "Writes a document, replaces values or adds a member")
        .flags(&[Write, Denyoom, EditsDocument, Blind], JSON)
        .blind_unless(write::set_reads_document)
        .args(&[
            KEY,
            PATH,
            VALUE,
            Arg::oneof("condition", CONDITIONS).optional(),
            Arg::oneof("precision", PRECISIONS).token("FPHA").optional(),
        ]),
    write_spec("json.strappend", -3, write::strappend, "Appends to strings").args(&[
        KEY,
        PATH.optional(),
        VALUE,
    ]),
    read_spec("json.strlen", -2, read::strlen, "Counts the bytes of strings"),
    write_spec("json.toggle", 3, write::toggle, "Negates booleans")
        .since("2.0.0")
        .args(&[KEY, PATH]),
    read_spec("json.type", -2, read::type_of, "Names the types of values"),
];
