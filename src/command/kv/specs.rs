//! Command specs of the `KV.*` commands.

use crate::spec::common_args::{CONSTANT, KEY, PER_NODE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::{AdminCommand, Kv, SessionCommand};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::{keyspace, linear, report, restore, siblings};

use Flag::{Admin, Blind, Denyoom, Fast, Loading, NoAuth, Noscript, Readonly, Stale, Write};

const VNODE: Arg = Arg::integer("vnode");
const ALL: Arg = Arg::pure_token("all", "ALL");
const STATUS: Arg = Arg::pure_token("status", "STATUS");
const SCRUB: Arg = Arg::block("scrub", &[Arg::pure_token("scrub", "SCRUB"), STATUS.optional()]);
const PER_DIVERGENT_KEY: &str = "O(N) in the number of keys that differ, and of vnodes";
const PER_VNODE: &str = "O(N) in the number of vnodes";
const PER_WRITER: &str = "O(N) in the number of nodes that wrote the key";
const PER_SIBLING: &str = "O(N) in the size of the key's concurrent values";

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Access::Ro, Access::Exposed])];

/// Expiry options of KV.SET.
const SET_EXPIRATION: &[Arg] = &[
    Arg::integer("seconds").token("EX"),
    Arg::integer("milliseconds").token("PX"),
    Arg::unix_time("unix-time-seconds").token("EXAT"),
    Arg::unix_time("unix-time-milliseconds").token("PXAT"),
    Arg::pure_token("keepttl", "KEEPTTL"),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    Spec::new("kv.clock", 2, ExecKind::Slot(siblings::clock))
        .flags(&[Readonly], &[AclCategory::String])
        .keys(READ_KEY)
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_WRITER,
            "Returns a key's version vector: D([n1,3],[n2,1]) means three writes by node 1 and \
             one by node 2",
        )
        .args(&[KEY]),
    Spec::new("kv.cluster", -2, ExecKind::Admin(AdminCommand::Cluster))
        .flags(&[Readonly, Admin, Noscript, Stale], &[])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_VNODE,
            "Plans, commits, rolls back or reports a change of members or weights; initializes a \
             cluster, moves its coordinator, or recovers from the permanent loss of the voter majority",
        )
        .args(&[
            Arg::oneof("what", &[
                Arg::pure_token("init", "INIT"),
                Arg::pure_token("plan", "PLAN"),
                Arg::pure_token("commit", "COMMIT"),
                Arg::pure_token("abort", "ABORT"),
                Arg::pure_token("abandon", "ABANDON"),
                Arg::pure_token("merge", "MERGE"),
                Arg::pure_token("failover", "FAILOVER"),
                Arg::pure_token("status", "STATUS"),
            ]),
            Arg::string("change").optional().multiple(),
        ]),
    Spec::new("kv.compare", 3, ExecKind::Session(SessionCommand::Kv(Kv::Compare)))
        .flags(&[Loading, Stale, Fast], &[AclCategory::String])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_WRITER,
            "Compares the first of two context tokens of one key with the second: descends, \
             precedes, equal or concurrent",
        )
        .args(&[Arg::string("token1"), Arg::string("token2")]),
    Spec::new("kv.del", 4, ExecKind::Slot(siblings::del))
        .flags(&[Write], &[AclCategory::String])
        .keys(&[KeySpec::at(1, &[Access::Rm, Access::Delete])])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_SIBLING,
            "Deletes only those values of a key that a context token covers",
        )
        .args(&[KEY, Arg::string("token").token("CONTEXT")]),
    Spec::new("kv.get", 2, ExecKind::Slot(siblings::get))
        .flags(&[Readonly], &[AclCategory::String])
        .keys(READ_KEY)
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_SIBLING,
            "Reads every concurrent value of a key, its version vector and a context token",
        )
        .args(&[KEY]),
    Spec::new("kv.set", -3, ExecKind::Slot(siblings::set))
        .flags(&[Write, Denyoom, Blind], &[AclCategory::String])
        .blind_unless(crate::spec::common_args::set_reads_old_value)
        .keys(&[KeySpec::at(1, &[Access::Rw, Access::Exposed, Access::Update])])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_SIBLING,
            "Writes a string or document that replaces the values a context token covers; the \
             others, or all without a token, remain as siblings",
        )
        .args(&[
            KEY,
            Arg::string("value"),
            Arg::string("token").token("CONTEXT").optional(),
            Arg::pure_token("json", "JSON").optional(),
            Arg::oneof("condition", &[Arg::pure_token("nx", "NX"), Arg::pure_token("xx", "XX")]).optional(),
            Arg::oneof("expiration", SET_EXPIRATION).optional(),
        ]),
    Spec::new("kv.divergence", -1, ExecKind::Admin(AdminCommand::Divergence))
        .flags(&[Readonly, Admin, Noscript], &[])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_DIVERGENT_KEY,
            "Compares the replicas of one vnode or of all, and reports how many keys differ and \
             which replica is behind; changes nothing",
        )
        .args(&[Arg::oneof("which", &[VNODE, ALL]).optional()]),
    Spec::new("kv.explain", 2, ExecKind::Session(SessionCommand::Kv(Kv::Explain)))
        .flags(&[Readonly], &[AclCategory::Keyspace])
        .keys(&[KeySpec::at(1, &[Access::Ro, Access::Exposed])])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_NODE,
            "Shows a key's replicas and coordinator, this node's copy, and which replicas match \
             it",
        )
        .args(&[KEY]),
    Spec::new("kv.giveup", 2, ExecKind::Admin(AdminCommand::GiveUp))
        .flags(&[Readonly, Admin, Noscript, Stale], &[])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_NODE,
            "Declares a member dead, so that vnodes stop waiting for writes that only it may \
             have; returns how many were waiting",
        )
        .args(&[Arg::string("node")]),
    Spec::new("kv.join", -2, ExecKind::Admin(AdminCommand::Join))
        .flags(&[Readonly, Noscript, Stale, NoAuth], &[])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_VNODE,
            "Admits a new node that proves it knows the cluster secret; sent by `kvorum server \
             --join`",
        )
        .args(&[
            Arg::string("member"),
            Arg::string("proof").optional(),
            Arg::oneof("query", &[Arg::pure_token("known", "KNOWN"), Arg::pure_token("settings", "SETTINGS")]).optional(),
        ]),
    keyspace::SPEC,
    linear::SPEC,
    Spec::new("kv.quorum", -1, ExecKind::Session(SessionCommand::Kv(Kv::Quorum)))
        .flags(&[Noscript, Loading, Stale, Fast], &[AclCategory::Connection])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            CONSTANT,
            "Shows or sets how many replicas reads and writes wait for, on this connection or for one command (`KV.QUORUM R 2 GET key`); DEFAULT resets",
        )
        .args(&[
            Arg::integer("replies").token("R").optional(),
            Arg::integer("copies").token("W").optional(),
        ]),
    Spec::new("kv.ready", -1, ExecKind::Session(SessionCommand::Kv(Kv::Ready)))
        .flags(&[Noscript, Loading, Stale, Fast, NoAuth], &[AclCategory::Connection])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_VNODE,
            "Returns READY if this node's keys can be read and written now, otherwise an error \
             with the reason; with COORDINATOR, only if it also coordinates or leads",
        )
        .args(&[Arg::pure_token("coordinator", "COORDINATOR").optional()]),
    Spec::new("kv.repair", -1, ExecKind::Admin(AdminCommand::Repair))
        .flags(&[Readonly, Admin, Noscript], &[])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            "O(N) in the number of keys",
            "Starts anti-entropy repair of one vnode or of all, including tombstones; SCRUB has \
             every node verify its disk; STATUS reports progress",
        )
        .args(&[Arg::oneof("which", &[VNODE, ALL, STATUS, SCRUB]).optional()]),
    report::SPEC,
    restore::SPEC,
    restore::PART_SPEC,
    super::backup::SPEC,
    report::DIAGNOSE_SPEC,
    report::RING_SPEC,
    Spec::new("kv.status", 1, ExecKind::Session(SessionCommand::Kv(Kv::Status)))
        .flags(&[Loading, Stale], &[AclCategory::Connection])
        .tips(&["nondeterministic_output"])
        .docs(
            CommandGroup::Kvorum,
            "0.1.0",
            PER_NODE,
            "Shows this node's view of every member: state, phi, load, lag, hints, clock",
        ),
];
