//! Command specs of the list commands.

use crate::list;
use crate::spec::common_args::{CONSTANT, KEY, KEYS, PER_NAMED};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::blocking;

use Access::{Delete, Exposed, Insert, Ro, Rw, Update};
use Flag::{Blind, Blocking, Denyoom, Fast, LogsStoredData, Movablekeys, Readonly, Write};

const LISTS: &[AclCategory] = &[AclCategory::List];

const fn list_spec(name: &'static str, arity: i32, flags: &[Flag], run: ExecKind) -> Spec {
    Spec::new(name, arity, run).flags(flags, LISTS).group(CommandGroup::List)
}

const PER_RETURNED: &str = "O(N) in the number of elements returned, O(log M) to find the first";
const PER_POPPED: &str = "O(N) in the number of elements popped";
const PER_KEY_AND_POPPED: &str = "O(N+M) in the numbers of keys and of elements popped";
const PER_EXAMINED: &str = "O(N) in the number of elements examined";
const ELEMENT: Arg = Arg::string("element");
const ELEMENTS: Arg = ELEMENT.multiple();
const TIMEOUT: Arg = Arg::double("timeout");
const LEFT: Arg = Arg::pure_token("left", "LEFT");
const RIGHT: Arg = Arg::pure_token("right", "RIGHT");
const ENDS: &[Arg] = &[LEFT, RIGHT];
const COUNT: Arg = Arg::integer("count").token("COUNT").optional();
const SOURCE: Arg = Arg::key("source", 0);
const DESTINATION: Arg = Arg::key("destination", 1);
const FROM: Arg = Arg::oneof("wherefrom", ENDS);
const TO: Arg = Arg::oneof("whereto", ENDS);
const WHERE: Arg = Arg::oneof("where", ENDS);
const NUMKEYS: Arg = Arg::integer("numkeys");

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];
const PUSH: &[KeySpec] = &[KeySpec::at(1, &[Rw, Insert])];
const POP: &[KeySpec] = &[KeySpec::at(1, &[Rw, Exposed, Delete])];
const REMOVE: &[KeySpec] = &[KeySpec::at(1, &[Rw, Delete])];
const MOVE: &[KeySpec] = &[KeySpec::at(1, &[Rw, Exposed, Delete]), KeySpec::at(2, &[Rw, Insert])];
const POP_ANY: &[KeySpec] = &[KeySpec::from(1, 1, &[Rw, Exposed, Delete]).except_last()];

const KEY_AND_ELEMENTS: &[Arg] = &[KEY, ELEMENTS];
const KEY_AND_COUNT: &[Arg] = &[KEY, Arg::integer("count").since("6.2.0").optional()];
const SPAN: &[Arg] = &[KEY, Arg::integer("start"), Arg::integer("stop")];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    list_spec("lpush", -3, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(list::lpush))
        .keys(PUSH)
        .docs(
            CommandGroup::List,
            "1.0.0",
            PER_NAMED,
            "Pushes elements onto the head of a list; the last argument ends up first",
        )
        .args(KEY_AND_ELEMENTS),
    list_spec("rpush", -3, &[Write, Denyoom, Fast, Blind], ExecKind::Slot(list::rpush))
        .keys(PUSH)
        .docs(CommandGroup::List, "1.0.0", PER_NAMED, "Pushes elements onto the tail of a list")
        .args(KEY_AND_ELEMENTS),
    list_spec("lpushx", -3, &[Write, Denyoom, Fast], ExecKind::Slot(list::lpushx))
        .keys(PUSH)
        .docs(
            CommandGroup::List,
            "2.2.0",
            PER_NAMED,
            "Pushes elements onto the head of an existing list",
        )
        .args(KEY_AND_ELEMENTS),
    list_spec("rpushx", -3, &[Write, Denyoom, Fast], ExecKind::Slot(list::rpushx))
        .keys(PUSH)
        .docs(
            CommandGroup::List,
            "2.2.0",
            PER_NAMED,
            "Pushes elements onto the tail of an existing list",
        )
        .args(KEY_AND_ELEMENTS),
    list_spec("lpop", -2, &[Write, Fast], ExecKind::Slot(list::lpop))
        .keys(POP)
        .docs(
            CommandGroup::List,
            "1.0.0",
            PER_POPPED,
            "Pops one or more elements from the head of a list",
        )
        .args(KEY_AND_COUNT),
    list_spec("rpop", -2, &[Write, Fast], ExecKind::Slot(list::rpop))
        .keys(POP)
        .docs(
            CommandGroup::List,
            "1.0.0",
            PER_POPPED,
            "Pops one or more elements from the tail of a list",
        )
        .args(KEY_AND_COUNT),
    list_spec("llen", 2, &[Readonly, Fast], ExecKind::Slot(list::llen))
        .keys(&[KeySpec::at(1, &[Ro])])
        .docs(CommandGroup::List, "1.0.0", CONSTANT, "Counts the elements of a list")
        .args(&[KEY]),
    list_spec("lrange", 4, &[Readonly], ExecKind::Slot(list::lrange))
        .keys(READ_KEY)
        .docs(CommandGroup::List, "1.0.0", PER_RETURNED, "Reads an index range of a list")
        .args(SPAN),
    list_spec("lindex", 3, &[Readonly], ExecKind::Slot(list::lindex))
        .keys(READ_KEY)
        .docs(
            CommandGroup::List,
            "1.0.0",
            "O(log N) in the list's length",
            "Reads one element of a list",
        )
        .args(&[KEY, Arg::integer("index")]),
    list_spec("lset", 4, &[Write, Denyoom], ExecKind::Slot(list::lset))
        .keys(&[KeySpec::at(1, &[Rw, Update])])
        .docs(
            CommandGroup::List,
            "1.0.0",
            "O(log N) in the list's length",
            "Overwrites one element of a list",
        )
        .args(&[KEY, Arg::integer("index"), ELEMENT]),
    list_spec("linsert", 5, &[Write, Denyoom], ExecKind::Slot(list::linsert))
        .keys(PUSH)
        .docs(
            CommandGroup::List,
            "2.2.0",
            PER_EXAMINED,
            "Inserts an element next to the first occurrence of a pivot value",
        )
        .args(&[
            KEY,
            Arg::oneof(
                "where",
                &[Arg::pure_token("before", "BEFORE"), Arg::pure_token("after", "AFTER")],
            ),
            Arg::string("pivot"),
            ELEMENT,
        ]),
    list_spec("lrem", 4, &[Write], ExecKind::Slot(list::lrem))
        .keys(REMOVE)
        .docs(
            CommandGroup::List,
            "1.0.0",
            PER_EXAMINED,
            "Removes occurrences of a value from a list: a given number from the head or the \
             tail, or all",
        )
        .args(&[KEY, Arg::integer("count"), ELEMENT]),
    list_spec("ltrim", 4, &[Write], ExecKind::Slot(list::ltrim))
        .keys(REMOVE)
        .docs(
            CommandGroup::List,
            "1.0.0",
            "O(N) in the number of elements removed",
            "Keeps only an index range of a list",
        )
        .args(SPAN),
    list_spec("lpos", -3, &[Readonly], ExecKind::Slot(list::lpos))
        .keys(READ_KEY)
        .docs(
            CommandGroup::List,
            "6.0.6",
            PER_EXAMINED,
            "Finds the indices at which a value occurs in a list",
        )
        .args(&[
            KEY,
            ELEMENT,
            Arg::integer("rank").token("RANK").optional(),
            Arg::integer("num-matches").token("COUNT").optional(),
            Arg::integer("len").token("MAXLEN").optional(),
        ]),
    list_spec("lmove", 5, &[Write, Denyoom, LogsStoredData], ExecKind::Slot(list::lmove))
        .keys(MOVE)
        .docs(CommandGroup::List, "6.2.0", CONSTANT, "Moves an element from one list to another")
        .args(&[SOURCE, DESTINATION, FROM, TO]),
    list_spec("rpoplpush", 3, &[Write, Denyoom, LogsStoredData], ExecKind::Slot(list::rpoplpush))
        .keys(MOVE)
        .docs(
            CommandGroup::List,
            "1.2.0",
            CONSTANT,
            "Moves the tail element of a list to the head of another",
        )
        .deprecated("6.2.0", "`LMOVE source destination RIGHT LEFT`")
        .args(&[SOURCE, DESTINATION]),
    list_spec("lmpop", -4, &[Write, Movablekeys], ExecKind::Slot(list::lmpop))
        .keys(&[KeySpec::counted(1, &[Rw, Exposed, Delete])])
        .docs(
            CommandGroup::List,
            "7.0.0",
            PER_KEY_AND_POPPED,
            "Pops elements from the first non-empty of several lists",
        )
        .args(&[NUMKEYS, KEYS, WHERE, COUNT]),
    list_spec("blpop", -3, &[Write, Blocking], ExecKind::Slot(blocking::blpop))
        .keys(POP_ANY)
        .docs(
            CommandGroup::List,
            "2.0.0",
            "O(N) in the number of keys",
            "Pops the head element of the first non-empty list, or blocks until an element \
             arrives",
        )
        .args(&[KEYS, TIMEOUT]),
    list_spec("brpop", -3, &[Write, Blocking], ExecKind::Slot(blocking::brpop))
        .keys(POP_ANY)
        .docs(
            CommandGroup::List,
            "2.0.0",
            "O(N) in the number of keys",
            "Pops the tail element of the first non-empty list, or blocks until an element \
             arrives",
        )
        .args(&[KEYS, TIMEOUT]),
    list_spec(
        "blmove",
        6,
        &[Write, Denyoom, LogsStoredData, Blocking],
        ExecKind::Slot(blocking::blmove),
    )
    .keys(MOVE)
    .docs(
        CommandGroup::List,
        "6.2.0",
        CONSTANT,
        "Moves an element from one list to another, or blocks until an element arrives",
    )
    .args(&[SOURCE, DESTINATION, FROM, TO, TIMEOUT]),
    list_spec(
        "brpoplpush",
        4,
        &[Write, Denyoom, LogsStoredData, Blocking],
        ExecKind::Slot(blocking::brpoplpush),
    )
    .keys(MOVE)
    .docs(
        CommandGroup::List,
        "2.2.0",
        CONSTANT,
        "Moves the tail element of a list to the head of another, or blocks until an element \
             arrives",
    )
    .deprecated("6.2.0", "`BLMOVE source destination RIGHT LEFT timeout`")
    .args(&[SOURCE, DESTINATION, TIMEOUT]),
    list_spec("blmpop", -5, &[Write, Blocking, Movablekeys], ExecKind::Slot(blocking::blmpop))
        .keys(&[KeySpec::counted(2, &[Rw, Exposed, Delete])])
        .docs(
            CommandGroup::List,
            "7.0.0",
            PER_KEY_AND_POPPED,
            "Pops elements from the first non-empty of several lists, or blocks until an element \
             arrives",
        )
        .args(&[TIMEOUT, NUMKEYS, KEYS, WHERE, COUNT]),
];
