//! `KV.BACKUP`: its command specs.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_NODE};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::Flag::{Admin, Loading, NoMulti, Noscript, Stale};
use crate::spec::handler::{BackupStep, Kv, SessionCommand};
use crate::spec::{ExecKind, Spec};

const fn step_spec(name: &'static str, step: BackupStep, summary: &'static str) -> Spec {
    let is_for_feeds = !matches!(step, BackupStep::Done | BackupStep::Next | BackupStep::Start);
    Spec::new(name, 2, ExecKind::Session(SessionCommand::Kv(Kv::Backup(step))))
        .flags(&[Admin, Noscript, NoMulti], &[])
        .tips(&["nondeterministic_output"])
        .docs(CommandGroup::Kvorum, if is_for_feeds { "0.4.0" } else { "0.2.0" }, PER_NODE, summary)
}

/// Spec of the container command.
pub(crate) const SPEC: Spec = Spec::new(
    "kv.backup",
    -2,
    ExecKind::Session(SessionCommand::Container),
)
.docs(CommandGroup::Kvorum, "0.2.0", BY_SUBCOMMAND, "Reads all keys for `kvorum backup`")
.subcommands(&[
    step_spec(
        "kv.backup|done",
        BackupStep::Done,
        "Records that this connection's backup or round is stored",
    ),
    Spec {
        arity: 4,
        ..step_spec(
            "kv.backup|follow",
            BackupStep::Follow,
            "Begins a backup, and collects the keys that change from then on; sent by `--follow`",
        )
    }
    .args(&[
        Arg::oneof(
            "follower",
            &[Arg::pure_token("backup", "BACKUP"), Arg::pure_token("export", "EXPORT")],
        ),
        Arg::integer("run"),
    ]),
    Spec::new("kv.backup|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Kvorum, "0.2.0", CONSTANT, "Lists these subcommands"),
    step_spec(
        "kv.backup|next",
        BackupStep::Next,
        "Returns a number of keys and a compressed block of them, or an empty array at the end",
    ),
    Spec {
        arity: -4,
        ..step_spec(
            "kv.backup|recheck",
            BackupStep::Recheck,
            "Returns those of these keys that the followed cluster lacks",
        )
    }
    .args(&[Arg::integer("database"), Arg::string("name").multiple()]),
    step_spec(
        "kv.backup|round",
        BackupStep::Round,
        "Begins a backup of the keys that have changed since the last one that was stored",
    ),
    Spec {
        arity: -2,
        ..step_spec(
            "kv.backup|start",
            BackupStep::Start,
            "Begins a backup of the cluster on this connection; sent by `kvorum backup`",
        )
    }
    .args(&[Arg::oneof(
        "tolerance",
        &[Arg::pure_token("stale", "STALE"), Arg::pure_token("partial", "PARTIAL")],
    )
    .optional()]),
    step_spec(
        "kv.backup|stop",
        BackupStep::Stop,
        "Stops following, so that no more rounds are due",
    ),
    step_spec(
        "kv.backup|synced",
        BackupStep::Synced,
        "Records that the follower's copy equals its last round, for the metric of its age",
    ),
]);
