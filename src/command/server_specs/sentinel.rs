//! Command specs of SENTINEL, which presents the cluster to clients that use Redis Sentinel.
//!
//! There is nothing to configure, and only a planned failover needs a command.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_NODE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag;
use crate::spec::handler::{Sentinel, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, Loading, NoMulti, Noscript, Stale};

const NAME: &[Arg] = &[Arg::string("master-name")];

/// A subcommand with the arguments `args`.
const fn sentinel_spec(
    name: &'static str,
    command: Sentinel,
    args: &'static [Arg],
    since: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, 2 + args.len() as i32, ExecKind::Session(SessionCommand::Sentinel(command)))
        .flags(&[Admin, Loading, Stale], &[])
        .docs(CommandGroup::Sentinel, since, PER_NODE, summary)
        .args(args)
}

const ADDRESS: &str = "Reports the address of the node that clients should use";
const MASTER: &str = "Describes the node that clients should use";
const MASTERS: &str = "Lists the one master";
const REPLICAS: &str = "Lists the other members as replicas";

#[rustfmt::skip]
const SENTINEL: &[Spec] = &[
    sentinel_spec("sentinel|ckquorum", Sentinel::CheckQuorum, NAME, "2.8.4",
        "Checks that this node can name a master"),
    sentinel_spec("sentinel|failover", Sentinel::Failover, NAME, "2.8.4",
        "Moves the master to another replica, without failing a request")
        .flags(&[Admin, Noscript, NoMulti, Stale], &[]),
    sentinel_spec("sentinel|get-master-addr-by-name", Sentinel::MasterAddress, NAME, "2.8.4",
        ADDRESS),
    sentinel_spec("sentinel|get-primary-addr-by-name", Sentinel::MasterAddress, NAME, "8.0.0",
        ADDRESS),
    Spec::new("sentinel|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Sentinel, "6.2.0", CONSTANT, "Lists these subcommands"),
    sentinel_spec("sentinel|master", Sentinel::Master, NAME, "2.8.4", MASTER),
    sentinel_spec("sentinel|masters", Sentinel::Masters, &[], "2.8.4", MASTERS),
    sentinel_spec("sentinel|myid", Sentinel::MyId, &[], "6.2.0", "Reports this node's ID"),
    sentinel_spec("sentinel|primaries", Sentinel::Masters, &[], "8.0.0", MASTERS),
    sentinel_spec("sentinel|primary", Sentinel::Master, NAME, "8.0.0", MASTER),
    sentinel_spec("sentinel|replicas", Sentinel::Replicas, NAME, "5.0.0", REPLICAS),
    sentinel_spec("sentinel|sentinels", Sentinel::Sentinels, NAME, "2.8.4",
        "Lists the other members as Sentinels"),
    sentinel_spec("sentinel|slaves", Sentinel::Replicas, NAME, "2.8.0", REPLICAS),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] =
    &[Spec::new("sentinel", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Sentinel,
            "2.8.4",
            BY_SUBCOMMAND,
            "Presents the cluster to Redis Sentinel clients",
        )
        .subcommands(SENTINEL)];
