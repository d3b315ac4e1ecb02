//! Command specs of the HyperLogLog commands.

use crate::spec::common_args::{KEY, KEYS};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::hyperloglog;

use Access::{Exposed, Insert, Ro, Rw};
use Flag::{Denyoom, Fast, LogsStoredData, MayReplicate, Readonly, Write};

const fn hyperloglog_spec(name: &'static str, arity: i32, flags: &[Flag], run: ExecKind) -> Spec {
    Spec::new(name, arity, run).flags(flags, &[AclCategory::Hyperloglog])
}

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    hyperloglog_spec("pfadd", -2, &[Write, Denyoom, Fast], ExecKind::Slot(hyperloglog::pfadd))
        .keys(&[KeySpec::at(1, &[Rw, Insert])])
        .docs(
            CommandGroup::Hyperloglog,
            "2.8.9",
            "O(N) in the number of elements",
            "Adds elements to a HyperLogLog; siblings from concurrent writers are merged",
        )
        .args(&[KEY, Arg::string("element").optional().multiple()]),
    // Redis reports RW, because its PFCOUNT caches the estimate in the string. Ours never writes.
    hyperloglog_spec(
        "pfcount",
        -2,
        &[Readonly, MayReplicate],
        ExecKind::Slot(hyperloglog::pfcount),
    )
    .keys(&[KeySpec::from(1, 1, &[Ro, Exposed])])
    .docs(
        CommandGroup::Hyperloglog,
        "2.8.9",
        "O(N) in the number of keys, with a large constant",
        "Estimates the number of distinct elements in the union of HyperLogLogs",
    )
    .args(&[KEYS]),
    hyperloglog_spec(
        "pfmerge",
        -2,
        &[Write, Denyoom, LogsStoredData],
        ExecKind::Slot(hyperloglog::pfmerge),
    )
    .keys(&[KeySpec::at(1, &[Rw, Exposed, Insert]), KeySpec::from(2, 1, &[Ro, Exposed])])
    .docs(
        CommandGroup::Hyperloglog,
        "2.8.9",
        "O(N) in the number of keys, with a large constant",
        "Merges HyperLogLogs into a destination",
    )
    .args(&[Arg::key("destkey", 0), Arg::key("sourcekey", 1).optional().multiple()]),
];
