//! Specs of the Bloom filter commands. Their versions are those of Redis's module.

use super::bloom;
use crate::spec::common_args::KEY;
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{CommandFn, ExecKind, Spec};

use Flag::{Denyoom, Fast, Readonly, ReservesMemory, Write};

const BLOOM: &[AclCategory] = &[AclCategory::Bloom];

const fn read_spec(name: &'static str, arity: i32, run: CommandFn, summary: &'static str) -> Spec {
    Spec::new(name, arity, ExecKind::Slot(run))
        .flags(&[Readonly, Fast], BLOOM)
        .keys(const { &[KeySpec::at(1, &[Access::Ro, Access::Exposed])] })
        .docs(CommandGroup::Bloom, "1.0.0", "O(N) in the layers and hashes, for each item", summary)
}

const fn write_spec(name: &'static str, arity: i32, run: CommandFn, summary: &'static str) -> Spec {
    read_spec(name, arity, run, summary)
        .flags(&[Write, Denyoom, Fast], BLOOM)
        .keys(const { &[KeySpec::at(1, &[Access::Rw, Access::Exposed, Access::Insert])] })
}

const fn create_spec(name: &'static str, run: CommandFn, summary: &'static str) -> Spec {
    write_spec(name, -4, run, summary).flags(&[Write, Denyoom, Fast, ReservesMemory], BLOOM)
}

const ITEM: Arg = Arg::string("item");
const CAPACITY: Arg = Arg::integer("capacity");
const ERROR_RATE: Arg = Arg::double("error_rate");
const EXPANSION: Arg = Arg::integer("expansion").token("EXPANSION").optional();
const NONSCALING: Arg = Arg::pure_token("nonscaling", "NONSCALING").optional();
const INFO_FIELDS: &[Arg] = &[
    Arg::pure_token("capacity", "CAPACITY"),
    Arg::pure_token("size", "SIZE"),
    Arg::pure_token("filters", "FILTERS"),
    Arg::pure_token("items", "ITEMS"),
    Arg::pure_token("expansion", "EXPANSION"),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    write_spec(
        "bf.add",
        3,
        bloom::add,
        "Adds an item to a Bloom filter, and tells whether it is new",
    )
    .args(&[KEY, ITEM]),
    read_spec("bf.card", 2, bloom::card, "Counts the items that were new to a Bloom filter")
        .args(&[KEY]),
    read_spec("bf.exists", 3, bloom::exists, "Checks whether a Bloom filter may have an item")
        .args(&[KEY, ITEM]),
    read_spec("bf.info", -2, bloom::info, "Describes a Bloom filter")
        .args(&[KEY, Arg::oneof("field", INFO_FIELDS).optional()]),
    create_spec("bf.insert", bloom::insert, "Adds items, with options for a new Bloom filter")
        .args(&[
            KEY,
            CAPACITY.token("CAPACITY").optional(),
            ERROR_RATE.token("ERROR").optional(),
            EXPANSION,
            Arg::pure_token("nocreate", "NOCREATE").optional(),
            NONSCALING,
            Arg::pure_token("items", "ITEMS"),
            ITEM.multiple(),
        ]),
    write_spec("bf.madd", -3, bloom::madd, "Adds items to a Bloom filter")
        .args(&[KEY, ITEM.multiple()]),
    read_spec("bf.mexists", -3, bloom::mexists, "Checks which items a Bloom filter may have")
        .args(&[KEY, ITEM.multiple()]),
    create_spec("bf.reserve", bloom::reserve, "Creates an empty Bloom filter")
        .args(&[KEY, ERROR_RATE, CAPACITY, EXPANSION, NONSCALING]),
];
