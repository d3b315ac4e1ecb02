//! Command specs of CLUSTER, which presents the ring in the form that Redis Cluster clients expect.
//!
//! Only read-only subcommands exist. The topology is changed through `KV.CLUSTER`.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_NODE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag;
use crate::spec::handler::{Cluster, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, Loading, Stale};

const fn cluster_spec(
    name: &'static str,
    arity: i32,
    command: SessionCommand,
    flags: &[Flag],
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(command)).flags(flags, &[]).docs(
        CommandGroup::Cluster,
        since,
        complexity,
        summary,
    )
}

const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];
const NODE: &[Arg] = &[Arg::string("node-id")];

const CLUSTER: &[Spec] = &[
    cluster_spec(
        "cluster|countkeysinslot",
        3,
        SessionCommand::Cluster(Cluster::CountKeysInSlot),
        &[Stale],
        "3.0.0",
        "O(N) in the keys of the slot",
        "Counts the keys of a slot that this node holds",
    )
    .args(&[Arg::integer("slot")]),
    cluster_spec(
        "cluster|getkeysinslot",
        4,
        SessionCommand::Cluster(Cluster::GetKeysInSlot),
        &[Stale],
        "3.0.0",
        "O(N) in the number of keys requested",
        "Lists keys of a slot that this node holds",
    )
    .tips(NONDETERMINISTIC)
    .args(&[Arg::integer("slot"), Arg::integer("count")]),
    cluster_spec(
        "cluster|help",
        2,
        SessionCommand::Help,
        &[Loading, Stale],
        "5.0.0",
        CONSTANT,
        "Lists these subcommands",
    ),
    cluster_spec(
        "cluster|info",
        2,
        SessionCommand::Cluster(Cluster::Info),
        &[Stale],
        "3.0.0",
        CONSTANT,
        "Reports the state of the cluster",
    )
    .tips(NONDETERMINISTIC),
    cluster_spec(
        "cluster|keyslot",
        3,
        SessionCommand::Cluster(Cluster::KeySlot),
        &[Stale],
        "3.0.0",
        "O(N) in the length of the key",
        "Computes the slot of a key",
    )
    .args(&[Arg::string("key")]),
    cluster_spec(
        "cluster|links",
        2,
        SessionCommand::Cluster(Cluster::Links),
        &[Stale],
        "7.0.0",
        PER_NODE,
        "Describes the links to peers",
    )
    .tips(NONDETERMINISTIC),
    cluster_spec(
        "cluster|myid",
        2,
        SessionCommand::Cluster(Cluster::MyId),
        &[Stale],
        "3.0.0",
        CONSTANT,
        "Reports this node's ID",
    ),
    cluster_spec(
        "cluster|myshardid",
        2,
        SessionCommand::Cluster(Cluster::MyShardId),
        &[Stale],
        "7.2.0",
        CONSTANT,
        "Reports the ID of the shard under which this node is listed",
    )
    .tips(NONDETERMINISTIC),
    cluster_spec(
        "cluster|nodes",
        2,
        SessionCommand::Cluster(Cluster::Nodes),
        &[Stale],
        "3.0.0",
        PER_NODE,
        "Lists the members and their slots",
    )
    .tips(NONDETERMINISTIC),
    cluster_spec(
        "cluster|replicas",
        3,
        SessionCommand::Cluster(Cluster::Replicas),
        &[Admin, Stale],
        "5.0.0",
        PER_NODE,
        "Lists the members that are shown as a node's replicas",
    )
    .tips(NONDETERMINISTIC)
    .args(NODE),
    cluster_spec(
        "cluster|shards",
        2,
        SessionCommand::Cluster(Cluster::Shards),
        &[Stale],
        "7.0.0",
        PER_NODE,
        "Lists slot ranges, and the nodes that serve each",
    )
    .tips(NONDETERMINISTIC),
    cluster_spec(
        "cluster|slaves",
        3,
        SessionCommand::Cluster(Cluster::Replicas),
        &[Admin, Stale],
        "3.0.0",
        PER_NODE,
        "Lists the members that are shown as a node's replicas",
    )
    .deprecated("5.0.0", "`CLUSTER REPLICAS`")
    .tips(NONDETERMINISTIC)
    .args(NODE),
    cluster_spec(
        "cluster|slots",
        2,
        SessionCommand::Cluster(Cluster::Slots),
        &[Stale],
        "3.0.0",
        PER_NODE,
        "Lists slot ranges, and the nodes that serve each",
    )
    .deprecated("7.0.0", "`CLUSTER SHARDS`")
    .tips(NONDETERMINISTIC),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] =
    &[Spec::new("cluster", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Cluster,
            "3.0.0",
            BY_SUBCOMMAND,
            "Presents the ring to Redis Cluster clients",
        )
        .subcommands(CLUSTER)];
