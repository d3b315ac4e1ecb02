//! Command specs of FUNCTION and FCALL. The libraries are stored in an internal key: see
//! [`super::specs::FUNCTION`].

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag;
use crate::spec::handler::{Function, SessionCommand};
use crate::spec::{ExecKind, Spec};

use super::scripts::{
    EVAL_FLAGS, EVAL_RO_FLAGS, KEYS_AND_ARGS, READ_KEYS, READ_WRITE_KEYS, SCRIPTING,
};

use Flag::{AllowBusy, Denyoom, Loading, Noscript, Stale, Write};

const PER_LIBRARY: &str = "O(N) in the number of libraries";
const NAME: Arg = Arg::string("function");

const fn function_spec(
    name: &'static str,
    arity: i32,
    command: Function,
    flags: &[Flag],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(SessionCommand::Function(command)))
        .flags(flags, SCRIPTING)
        .docs(CommandGroup::Scripting, "7.0.0", complexity, summary)
}

const FUNCTION: &[Spec] = &[
    function_spec(
        "function|delete",
        3,
        Function::Delete,
        &[Write, Noscript],
        CONSTANT,
        "Deletes a library with its functions",
    )
    .args(&[Arg::string("library-name")]),
    function_spec(
        "function|dump",
        2,
        Function::Dump,
        &[Noscript],
        PER_LIBRARY,
        "Serializes all libraries for FUNCTION RESTORE, here or in Redis",
    ),
    function_spec(
        "function|flush",
        -2,
        Function::Flush,
        &[Write, Noscript],
        PER_LIBRARY,
        "Deletes all libraries",
    )
    .args(&[Arg::oneof(
        "flush-type",
        &[Arg::pure_token("async", "ASYNC"), Arg::pure_token("sync", "SYNC")],
    )
    .optional()]),
    Spec::new("function|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], SCRIPTING)
        .docs(CommandGroup::Scripting, "7.0.0", CONSTANT, "Lists these subcommands"),
    function_spec(
        "function|kill",
        2,
        Function::Kill,
        &[Noscript, AllowBusy],
        CONSTANT,
        "Kills long-running functions on all nodes, unless they have written",
    ),
    function_spec(
        "function|list",
        -2,
        Function::List,
        &[Noscript],
        PER_LIBRARY,
        "Lists the libraries and their functions",
    )
    .tips(&["nondeterministic_output_order"])
    .args(&[
        Arg::pattern("library-name-pattern").token("LIBRARYNAME").optional(),
        Arg::pure_token("withcode", "WITHCODE").optional(),
    ]),
    function_spec(
        "function|load",
        -3,
        Function::Load,
        &[Write, Denyoom, Noscript],
        "O(N) in the length of the code",
        "Stores a function library and returns its name",
    )
    .args(&[Arg::pure_token("replace", "REPLACE").optional(), Arg::string("function-code")]),
    function_spec(
        "function|restore",
        -3,
        Function::Restore,
        &[Write, Denyoom, Noscript],
        PER_LIBRARY,
        "Loads the libraries in a FUNCTION DUMP payload",
    )
    .args(&[
        Arg::string("serialized-value"),
        Arg::oneof(
            "policy",
            &[
                Arg::pure_token("flush", "FLUSH"),
                Arg::pure_token("append", "APPEND"),
                Arg::pure_token("replace", "REPLACE"),
            ],
        )
        .optional(),
    ]),
    function_spec(
        "function|stats",
        2,
        Function::Stats,
        &[Noscript, AllowBusy],
        CONSTANT,
        "Reports any long-running function and the number of functions",
    )
    .tips(&["nondeterministic_output"]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    function_spec(
        "fcall",
        -3,
        Function::Call,
        EVAL_FLAGS,
        "Determined by the function",
        "Runs a library function",
    )
    .keys(READ_WRITE_KEYS)
    .args(&[NAME, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    function_spec(
        "fcall_ro",
        -3,
        Function::CallRo,
        EVAL_RO_FLAGS,
        "Determined by the function",
        "Runs a library function in read-only mode",
    )
    .keys(READ_KEYS)
    .args(&[NAME, KEYS_AND_ARGS[0], KEYS_AND_ARGS[1], KEYS_AND_ARGS[2]]),
    Spec::new("function", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Scripting,
            "7.0.0",
            BY_SUBCOMMAND,
            "Manages the function libraries that FCALL uses",
        )
        .subcommands(FUNCTION),
];
