//! Command specs of the scripting commands. A script is routed as a transaction: see
//! [`super::specs`].

use crate::spec::common_args::{BY_SUBCOMMAND, KEYS};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::{Script, SessionCommand};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use Flag::{
    AllowBusy, Loading, Movablekeys, NoMandatoryKeys, Noscript, Readonly, SkipMonitor, Stale,
};

pub(super) const SCRIPTING: &[AclCategory] = &[AclCategory::Scripting];
pub(super) const EVAL_FLAGS: &[Flag] =
    &[Noscript, Stale, SkipMonitor, NoMandatoryKeys, Movablekeys];
pub(super) const EVAL_RO_FLAGS: &[Flag] =
    &[Readonly, Noscript, Stale, SkipMonitor, NoMandatoryKeys, Movablekeys];
const PER_SCRIPT: &str = "O(N) in the number of scripts given";

const TEXT: Arg = Arg::string("script");
const SHA: Arg = Arg::string("sha1");
pub(super) const KEYS_AND_ARGS: [Arg; 3] =
    [Arg::integer("numkeys"), KEYS.optional(), Arg::string("arg").optional().multiple()];

const fn eval_spec(
    name: &'static str,
    command: Script,
    flags: &[Flag],
    summary: &'static str,
) -> Spec {
    Spec::new(name, -3, ExecKind::Session(SessionCommand::Script(command)))
        .flags(flags, SCRIPTING)
        .docs(CommandGroup::Scripting, "2.6.0", "Determined by the script", summary)
}

const fn script_spec(
    name: &'static str,
    arity: i32,
    command: Script,
    flags: &[Flag],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(SessionCommand::Script(command)))
        .flags(flags, SCRIPTING)
        .docs(CommandGroup::Scripting, "2.6.0", complexity, summary)
}

pub(super) const READ_WRITE_KEYS: &[KeySpec] =
    &[KeySpec::counted(2, &[Access::Rw, Access::Exposed, Access::Update])];
pub(super) const READ_KEYS: &[KeySpec] = &[KeySpec::counted(2, &[Access::Ro, Access::Exposed])];

const SCRIPT: &[Spec] = &[
    script_spec(
        "script|exists",
        -3,
        Script::Exists,
        &[Noscript],
        PER_SCRIPT,
        "Checks which scripts are cached on the cluster's nodes",
    )
    .args(&[SHA.multiple()]),
    script_spec(
        "script|flush",
        -2,
        Script::Flush,
        &[Noscript],
        "O(N) in the number of scripts",
        "Empties the script cache on all nodes",
    )
    .args(&[Arg::oneof(
        "flush-type",
        &[Arg::pure_token("async", "ASYNC"), Arg::pure_token("sync", "SYNC")],
    )
    .since("6.2.0")
    .optional()]),
    Spec::new("script|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], SCRIPTING)
        .docs(CommandGroup::Scripting, "5.0.0", "O(1)", "Lists these subcommands"),
    script_spec(
        "script|kill",
        2,
        Script::Kill,
        &[Noscript, AllowBusy],
        "O(1)",
        "Kills long-running scripts on all nodes, unless they have written",
    ),
    script_spec(
        "script|load",
        3,
        Script::Load,
        &[Noscript, Stale],
        "O(N) in the length of the script",
        "Caches a script for EVALSHA and returns its SHA-1",
    )
    .args(&[TEXT]),
    script_spec(
        "script|show",
        3,
        Script::Show,
        &[Noscript],
        "O(1)",
        "Returns the text of a cached script",
    )
    .since("8.0.0")
    .args(&[SHA]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    eval_spec("eval", Script::Eval, EVAL_FLAGS, "Runs a Lua script atomically")
        .keys(READ_WRITE_KEYS)
        .args(&[TEXT, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    eval_spec("eval_ro", Script::EvalRo, EVAL_RO_FLAGS, "Runs a Lua script in read-only mode")
        .since("7.0.0")
        .keys(READ_KEYS)
        .args(&[TEXT, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    eval_spec("evalsha", Script::EvalSha, EVAL_FLAGS, "Runs a cached Lua script by its SHA-1")
        .keys(READ_WRITE_KEYS)
        .args(&[SHA, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    eval_spec(
        "evalsha_ro",
        Script::EvalShaRo,
        EVAL_RO_FLAGS,
        "Runs a cached Lua script by its SHA-1, in read-only mode",
    )
    .since("7.0.0")
    .keys(READ_KEYS)
    .args(&[SHA, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    Spec::new("script", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Scripting,
            "2.6.0",
            BY_SUBCOMMAND,
            "Manages the script cache that EVALSHA uses",
        )
        .subcommands(SCRIPT),
];
