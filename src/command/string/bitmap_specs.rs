//! Command specs of the bitmap commands.

use crate::spec::common_args::{KEY, KEYS, PER_LENGTH, VALUE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::{bitmap, bitmap_field};

use Access::{Exposed, Ow, Ro, Rw, Update, VariableFlags};
use Flag::{Denyoom, Fast, LogsStoredData, Readonly, Write};

const fn bitmap_spec(name: &'static str, arity: i32, flags: &[Flag], run: ExecKind) -> Spec {
    Spec::new(name, arity, run).flags(flags, &[AclCategory::Bitmap])
}

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Ro, Exposed])];

const OFFSET: Arg = Arg::integer("offset");
const BIT: Arg = Arg::integer("bit");
const START: Arg = Arg::integer("start");
const END: Arg = Arg::integer("end");

const RANGE: Arg =
    Arg::block("range", &[START, Arg::block("end-unit-block", &[END, UNIT]).optional()]).optional();

const UNIT: Arg =
    Arg::oneof("unit", &[Arg::pure_token("byte", "BYTE"), Arg::pure_token("bit", "BIT")])
        .since("7.0.0")
        .optional();

const ENCODING: Arg = Arg::string("encoding");

const OPERATION: Arg = Arg::oneof(
    "operation",
    &[
        Arg::pure_token("and", "AND"),
        Arg::pure_token("or", "OR"),
        Arg::pure_token("xor", "XOR"),
        Arg::pure_token("not", "NOT"),
        Arg::pure_token("diff", "DIFF").since("8.2.0"),
        Arg::pure_token("diff1", "DIFF1").since("8.2.0"),
        Arg::pure_token("andor", "ANDOR").since("8.2.0"),
        Arg::pure_token("one", "ONE").since("8.2.0"),
    ],
);

const OVERFLOW: Arg = Arg::oneof(
    "overflow-block",
    &[
        Arg::pure_token("wrap", "WRAP"),
        Arg::pure_token("sat", "SAT"),
        Arg::pure_token("fail", "FAIL"),
    ],
)
.token("OVERFLOW")
.optional();

const WRITE: Arg = Arg::block(
    "write",
    &[
        OVERFLOW,
        Arg::oneof(
            "write-operation",
            &[
                Arg::block("set-block", &[ENCODING, OFFSET, VALUE]).token("SET"),
                Arg::block("incrby-block", &[ENCODING, OFFSET, Arg::integer("increment")])
                    .token("INCRBY"),
            ],
        ),
    ],
);

const PER_FIELD: &str =
    "O(N) in the number of fields, and in the length of the string if it writes";

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    bitmap_spec("setbit", 4, &[Write, Denyoom], ExecKind::Slot(bitmap::setbit))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update])])
        .docs(
            CommandGroup::Bitmap,
            "2.2.0",
            PER_LENGTH,
            "Writes a bit of a string, growing it if needed, and returns the old bit",
        )
        .args(&[KEY, OFFSET, VALUE]),
    bitmap_spec("getbit", 3, &[Readonly, Fast], ExecKind::Slot(bitmap::getbit))
        .keys(READ_KEY)
        .docs(CommandGroup::Bitmap, "2.2.0", PER_LENGTH, "Reads a bit of a string")
        .args(&[KEY, OFFSET]),
    bitmap_spec("bitcount", -2, &[Readonly], ExecKind::Slot(bitmap::bitcount))
        .keys(READ_KEY)
        .docs(
            CommandGroup::Bitmap,
            "2.6.0",
            PER_LENGTH,
            "Counts the 1 bits in a string or in a range of it",
        )
        .args(&[KEY, RANGE]),
    bitmap_spec("bitpos", -3, &[Readonly], ExecKind::Slot(bitmap::bitpos))
        .keys(READ_KEY)
        .docs(
            CommandGroup::Bitmap,
            "2.8.7",
            PER_LENGTH,
            "Finds the first 1 or 0 bit in a string or in a range of it",
        )
        .args(&[KEY, BIT, RANGE]),
    bitmap_spec("bitop", -4, &[Write, Denyoom, LogsStoredData], ExecKind::Slot(bitmap::bitop))
        .keys(&[KeySpec::at(2, &[Ow, Update]), KeySpec::from(3, 1, &[Ro, Exposed])])
        .docs(
            CommandGroup::Bitmap,
            "2.6.0",
            "O(N) in the length of the strings",
            "Combines strings bitwise and stores the result",
        )
        .args(&[OPERATION, Arg::key("destkey", 0), Arg { key_spec: Some(1), ..KEYS }]),
    bitmap_spec("bitfield", -2, &[Write, Denyoom], ExecKind::Slot(bitmap_field::bitfield))
        .keys(&[KeySpec::at(1, &[Rw, Exposed, Update, VariableFlags])
            .notes("Read-only if all operations are GET; SET and INCRBY modify the key")])
        .docs(
            CommandGroup::Bitmap,
            "3.2.0",
            PER_FIELD,
            "Reads, writes and increments integers of any width anywhere in a string",
        )
        .args(&[
            KEY,
            Arg::oneof(
                "operation",
                &[Arg::block("get-block", &[ENCODING, OFFSET]).token("GET"), WRITE],
            )
            .optional()
            .multiple(),
        ]),
    bitmap_spec("bitfield_ro", -2, &[Readonly, Fast], ExecKind::Slot(bitmap_field::bitfield_ro))
        .keys(READ_KEY)
        .docs(
            CommandGroup::Bitmap,
            "6.0.0",
            PER_FIELD,
            "Reads integers of any width anywhere in a string",
        )
        .args(&[
            KEY,
            Arg::block("get-block", &[Arg::pure_token("get", "GET"), ENCODING, OFFSET])
                .optional()
                .multiple(),
        ]),
];
