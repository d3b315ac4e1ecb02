//! Command specs of the transaction commands, and of the internal requests that clients cannot
//! send.

use crate::spec::common_args::CONSTANT;
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, AclCategory, Flag};
use crate::spec::handler::{AtomicCommand, PeerQuery, SessionCommand, Transaction};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use super::{copy, wake_up};

use Flag::{
    AllowBusy, Blocking, Denyoom, Fast, Loading, Noscript, Readonly, SkipSlowlog, Stale, Write,
};

const KEYS: &[KeySpec] = &[KeySpec::counted(1, &[Access::Rw, Access::Exposed, Access::Update])];

/// A transaction that cannot increase memory use.
pub static EXEC: Spec =
    Spec::new("kv.exec", -3, ExecKind::Atomic(AtomicCommand::Exec)).flags(&[Write], &[]).keys(KEYS);

/// A transaction that may increase memory use.
pub static GROW: Spec = Spec::new("kv.grow", -3, ExecKind::Atomic(AtomicCommand::Exec))
    .flags(&[Write, Denyoom], &[])
    .keys(KEYS);

/// A single command that cannot increase memory use.
pub static ONE: Spec =
    Spec::new("kv.one", -3, ExecKind::Atomic(AtomicCommand::One)).flags(&[Write], &[]).keys(KEYS);

/// A single command that may increase memory use.
pub(crate) static ONE_GROWS: Spec =
    Spec::new("kv.one_grows", -3, ExecKind::Atomic(AtomicCommand::One))
        .flags(&[Write, Denyoom], &[])
        .keys(KEYS);

const fn part_spec(name: &'static str, flags: &[Flag]) -> Spec {
    Spec::new(name, -3, ExecKind::Atomic(AtomicCommand::Exec)).flags(flags, &[]).keys(KEYS)
}

/// One shard's share of a request across shards, which cannot increase memory use.
pub static PART: Spec = part_spec("kv.part", &[Write]);

/// One that may increase memory use, now or once it is decided.
pub static PART_GROWS: Spec = part_spec("kv.part_grows", &[Write, Denyoom]);

/// One for the holder of a lock. Nothing may hold it up, since other requests wait for it.
pub static PART_HELD: Spec = part_spec("kv.part_held", &[Write]);

/// Whether `spec` is one of these three.
pub fn is_part(spec: &Spec) -> bool {
    spec.name.starts_with("kv.part")
}

const READ_KEY: &[KeySpec] = &[KeySpec::at(1, &[Access::Ro])];

/// Reads the [copy] of a key.
pub static COPY: Spec =
    Spec::new("kv.copy", -3, ExecKind::Slot(copy::copy)).flags(&[Readonly], &[]).keys(READ_KEY);

/// Waits for a list.
pub static AWAIT_LIST: Spec = Spec::new("kv.await_list", 2, ExecKind::Slot(wake_up::await_list))
    .flags(&[Readonly, Blocking], &[])
    .keys(READ_KEY);

/// Waits for a sorted set.
pub static AWAIT_ZSET: Spec = Spec::new("kv.await_zset", 2, ExecKind::Slot(wake_up::await_zset))
    .flags(&[Readonly, Blocking], &[])
    .keys(READ_KEY);

/// Whether `spec` is one of these two.
pub fn is_wake_up(spec: &Spec) -> bool {
    spec.name.starts_with("kv.await_")
}

/// Reads the id for which `$` or `+` stands.
pub static PIN: Spec =
    Spec::new("kv.pin", 3, ExecKind::Slot(wake_up::pin)).flags(&[Readonly], &[]).keys(READ_KEY);

/// Reads the digests of keys, to detect later changes.
pub static WATCH: Spec = Spec::new("kv.watch", -3, ExecKind::Atomic(AtomicCommand::Watch))
    .flags(&[Write], &[])
    .keys(KEYS);

/// A script with its declared keys.
pub static EVAL: Spec =
    Spec::new("kv.eval", -4, ExecKind::Atomic(AtomicCommand::Eval)).flags(&[Write], &[]).keys(KEYS);

/// A read-only script.
pub static EVAL_RO: Spec = Spec::new("kv.eval_ro", -4, ExecKind::Atomic(AtomicCommand::EvalRo))
    .flags(&[Write], &[])
    .keys(KEYS);

/// A library function with its declared keys.
pub static FCALL: Spec = Spec::new("kv.fcall", -4, ExecKind::Atomic(AtomicCommand::FCall))
    .flags(&[Write], &[])
    .keys(KEYS);

/// A read-only function call.
pub static FCALL_RO: Spec = Spec::new("kv.fcall_ro", -4, ExecKind::Atomic(AtomicCommand::FCallRo))
    .flags(&[Write], &[])
    .keys(KEYS);

/// A FUNCTION subcommand that cannot grow the libraries.
pub static FUNCTION: Spec = Spec::new("kv.function", -4, ExecKind::Atomic(AtomicCommand::Function))
    .flags(&[Write], &[])
    .keys(KEYS);

/// A FUNCTION subcommand that may grow the libraries.
pub static FUNCTION_GROWS: Spec =
    Spec::new("kv.function_grows", -4, ExecKind::Atomic(AtomicCommand::Function))
        .flags(&[Write, Denyoom], &[])
        .keys(KEYS);

/// Asks a peer for a script that this node does not have.
pub static SCRIPT: Spec =
    Spec::new("kv.script", 2, ExecKind::Peer(PeerQuery::ScriptText)).flags(&[Readonly], &[]);

/// Asks a peer about the scripts that are running there.
pub static SCRIPTS: Spec =
    Spec::new("kv.scripts", 2, ExecKind::Peer(PeerQuery::ScriptControl)).flags(&[Readonly], &[]);

/// Has a peer run a subcommand of CLIENT on its own clients.
pub static CLIENTS: Spec =
    Spec::new("kv.clients", -2, ExecKind::Peer(PeerQuery::Clients)).flags(&[Readonly], &[]);

/// Asks a peer which replicas have the earlier writes on disk (WAITAOF).
pub static DISKS: Spec =
    Spec::new("kv.disks", 2, ExecKind::Peer(PeerQuery::Durability)).flags(&[Readonly], &[]);

/// Asks a peer for its part of KV.REPORT.
pub static REPORT: Spec =
    Spec::new("kv.member_report", 3, ExecKind::Peer(PeerQuery::Report)).flags(&[Readonly], &[]);

/// Asks a slot's master for the keys of that slot.
pub static SLOT_KEYS: Spec =
    Spec::new("kv.slotkeys", -3, ExecKind::Peer(PeerQuery::SlotKeys)).flags(&[Readonly], &[]);

/// The spec of an internal request, by name.
pub(crate) fn internal_spec(name: &[u8]) -> Option<&'static Spec> {
    const ALL: [&Spec; 25] = [
        &EXEC,
        &GROW,
        &ONE,
        &ONE_GROWS,
        &WATCH,
        &EVAL,
        &EVAL_RO,
        &FCALL,
        &FCALL_RO,
        &FUNCTION,
        &FUNCTION_GROWS,
        &SCRIPT,
        &SCRIPTS,
        &CLIENTS,
        &DISKS,
        &REPORT,
        &SLOT_KEYS,
        &PART,
        &PART_GROWS,
        &PART_HELD,
        &COPY,
        &AWAIT_LIST,
        &AWAIT_ZSET,
        &PIN,
        &crate::key::specs::DEL_TYPED,
    ];
    name.starts_with(b"kv.").then(|| ALL.into_iter().find(|spec| spec.name.as_bytes() == name))?
}

const fn txn_spec(
    name: &'static str,
    command: Transaction,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, 1, ExecKind::Session(SessionCommand::Transaction(command)))
        .flags(&[Noscript, Loading, Stale, Fast, AllowBusy], &[AclCategory::Transaction])
        .docs(CommandGroup::Transactions, since, complexity, summary)
}

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    txn_spec(
        "discard",
        Transaction::Discard,
        "2.0.0",
        "O(N) in the number of queued commands",
        "Drops the commands queued since MULTI and unwatches all keys",
    ),
    txn_spec(
        "exec",
        Transaction::Exec,
        "1.2.0",
        "Determined by the queued commands",
        "Runs the commands queued since MULTI atomically, unless a watched key has changed",
    )
    .flags(&[Noscript, Loading, Stale, SkipSlowlog], &[AclCategory::Transaction]),
    txn_spec("multi", Transaction::Multi, "1.2.0", CONSTANT, "Starts queuing commands for EXEC"),
    txn_spec("unwatch", Transaction::Unwatch, "2.2.0", CONSTANT, "Stops watching all keys"),
    Spec {
        arity: -2,
        ..txn_spec(
            "watch",
            Transaction::Watch,
            "2.2.0",
            "O(N) in the number of keys",
            "Makes the next EXEC abort if one of these keys has changed by then",
        )
    }
    .keys(&[KeySpec::from(1, 1, &[Access::Ro])])
    .args(&[Arg::key("key", 0).multiple()]),
];
