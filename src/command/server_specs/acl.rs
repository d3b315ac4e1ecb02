//! Command specs of ACL.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_COMMAND};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag;
use crate::spec::handler::{Acl, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, Loading, NoMulti, Noscript, Stale};

const FOR_ANY_USER: &[Flag] = &[Noscript, Loading, Stale];
const FOR_ADMINS: &[Flag] = &[Admin, Noscript, Loading, Stale];
/// A change waits for the metadata group, which a transaction cannot.
const CHANGES: &[Flag] = &[Admin, Noscript, Stale, NoMulti];
const PER_USER: &str = "O(N) in the number of users";
const USERNAME: Arg = Arg::string("username");

const fn acl_spec(
    name: &'static str,
    arity: i32,
    command: Acl,
    flags: &[Flag],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(SessionCommand::Acl(command))).flags(flags, &[]).docs(
        CommandGroup::Server,
        "6.0.0",
        complexity,
        summary,
    )
}

const ACL: &[Spec] = &[
    acl_spec(
        "acl|cat",
        -2,
        Acl::Cat,
        FOR_ANY_USER,
        PER_COMMAND,
        "Lists the categories, or the commands in one",
    )
    .args(&[Arg::string("category").optional()]),
    acl_spec(
        "acl|deluser",
        -3,
        Acl::DelUser,
        CHANGES,
        PER_USER,
        "Deletes users and closes their connections, on every node",
    )
    .args(&[USERNAME.multiple()]),
    acl_spec(
        "acl|dryrun",
        -4,
        Acl::DryRun,
        FOR_ADMINS,
        CONSTANT,
        "Says whether a user may run a command with these keys and channels",
    )
    .since("7.0.0")
    .args(&[USERNAME, Arg::string("command"), Arg::string("arg").optional().multiple()]),
    acl_spec(
        "acl|genpass",
        -2,
        Acl::GenPass,
        FOR_ANY_USER,
        CONSTANT,
        "Returns a random password, of 256 bits by default",
    )
    .args(&[Arg::integer("bits").optional()]),
    acl_spec("acl|getuser", 3, Acl::GetUser, FOR_ADMINS, CONSTANT, "Shows a user's rules")
        .args(&[USERNAME]),
    Spec::new("acl|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Server, "6.0.0", CONSTANT, "Lists these subcommands"),
    acl_spec(
        "acl|list",
        2,
        Acl::List,
        FOR_ADMINS,
        PER_USER,
        "Shows all users as lines of an ACL file",
    ),
    acl_spec(
        "acl|load",
        2,
        Acl::Load,
        CHANGES,
        PER_USER,
        "Replaces the cluster's users by those in this node's ACL file",
    ),
    acl_spec(
        "acl|log",
        -2,
        Acl::Log,
        FOR_ADMINS,
        "O(N) in the number of entries",
        "Lists or clears this node's recent failed logins and denied commands",
    )
    .args(&[Arg::oneof(
        "operation",
        &[Arg::integer("count"), Arg::pure_token("reset", "RESET")],
    )
    .optional()]),
    acl_spec(
        "acl|save",
        2,
        Acl::Save,
        FOR_ADMINS,
        PER_USER,
        "Writes the users to this node's ACL file",
    )
    .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    acl_spec(
        "acl|setuser",
        -3,
        Acl::SetUser,
        CHANGES,
        PER_USER,
        "Creates or changes a user, on every node",
    )
    .args(&[USERNAME, Arg::string("rule").optional().multiple()]),
    acl_spec("acl|users", 2, Acl::Users, FOR_ADMINS, PER_USER, "Lists the users' names"),
    acl_spec(
        "acl|whoami",
        2,
        Acl::WhoAmI,
        FOR_ANY_USER,
        CONSTANT,
        "Returns this connection's user",
    ),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] =
    &[Spec::new("acl", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Server, "6.0.0", BY_SUBCOMMAND, "Manages users and their permissions")
        .subcommands(ACL)];
