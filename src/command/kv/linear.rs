//! `KV.LINEAR`: its command specs.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag;
use crate::spec::handler::{AdminCommand, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, Loading, Noscript, Readonly, Stale};

const PREFIX: &[Arg] = &[Arg::string("prefix").optional()];

const fn linear_spec(name: &'static str, summary: &'static str) -> Spec {
    Spec::new(name, -2, ExecKind::Admin(AdminCommand::Linear))
        .flags(&[Readonly, Admin, Noscript, Stale], &[])
        .docs(CommandGroup::Kvorum, "0.1.0", "O(N) in the number of keyspaces", summary)
        .args(PREFIX)
}

/// Spec of the container command.
pub(crate) const SPEC: Spec = Spec::new(
    "kv.linear",
    -2,
    ExecKind::Session(SessionCommand::Container),
)
.docs(CommandGroup::Kvorum, "0.1.0", BY_SUBCOMMAND, "Operates the keyspaces of level linear")
.subcommands(&[
    Spec::new("kv.linear|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Kvorum, "0.1.0", CONSTANT, "Lists these subcommands"),
    linear_spec(
        "kv.linear|recover",
        "Restarts a keyspace, or all, that has lost its majority for good; acknowledged writes \
             may be lost",
    ),
    linear_spec(
        "kv.linear|transfer",
        "Moves the leadership of a keyspace, or of all, from this node to another replica",
    ),
]);
