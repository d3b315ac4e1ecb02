//! Identifiers of the commands that have no handler function: those that the session runs, and
//! cluster-wide ones.
//!
//! Dispatchers match on these enums without a catch-all arm, so the compiler reports every place
//! that must handle a new command.

/// A command that the session runs itself. There is one variant per handler file of the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionCommand {
    /// A container, which only holds subcommands and is not run.
    Container,
    /// `HELP`: lists the container's subcommands.
    Help,
    /// See [`Connection`].
    Connection(Connection),
    /// See [`Acl`].
    Acl(Acl),
    /// See [`Client`].
    Client(Client),
    /// See [`Introspect`].
    Introspect(Introspect),
    /// See [`Config`].
    Config(Config),
    /// See [`Cluster`].
    Cluster(Cluster),
    /// See [`Sentinel`].
    Sentinel(Sentinel),
    /// See [`Info`].
    Info(Info),
    /// See [`PersistenceCommand`].
    Persistence(PersistenceCommand),
    /// See [`Kv`].
    Kv(Kv),
    /// See [`Script`].
    Script(Script),
    /// See [`Function`].
    Function(Function),
    /// See [`Search`].
    Search(Search),
    /// See [`Transaction`].
    Transaction(Transaction),
    /// See [`Pubsub`].
    Pubsub(Pubsub),
    /// MONITOR.
    Monitor,
    /// See [`Slowlog`].
    Slowlog(Slowlog),
    /// See [`Latency`].
    Latency(Latency),
    /// See [`Memory`].
    Memory(Memory),
}

impl SessionCommand {
    /// If it calls a script: how it names that, and whether it forbids writes.
    pub const fn script_call(self) -> Option<(ScriptRef, bool)> {
        Some(match self {
            SessionCommand::Script(Script::Eval) => (ScriptRef::Text, false),
            SessionCommand::Script(Script::EvalRo) => (ScriptRef::Text, true),
            SessionCommand::Script(Script::EvalSha) => (ScriptRef::Digest, false),
            SessionCommand::Script(Script::EvalShaRo) => (ScriptRef::Digest, true),
            SessionCommand::Function(Function::Call) => (ScriptRef::Function, false),
            SessionCommand::Function(Function::CallRo) => (ScriptRef::Function, true),
            _ => return None,
        })
    }
}

/// How a command names the script that it calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptRef {
    /// By its source.
    Text,
    /// By its SHA-1.
    Digest,
    /// As a function of a library.
    Function,
}

macro_rules! command_names {
    ($(#[$doc:meta])* $name:ident { $($word:ident)* }) => {
        $(#[$doc])*
        #[allow(missing_docs, reason = "each is the command of that name")]
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name { $($word,)* }
    };
}

command_names! {
    /// Connection commands.
    Connection { Auth Echo Hello Ping Quit Reset Select SwapDb Wait WaitAof }
}
command_names! {
    /// ACL's subcommands.
    Acl { Cat DelUser DryRun GenPass GetUser List Load Log Save SetUser Users WhoAmI }
}
command_names! {
    /// CLIENT's subcommands.
    Client {
        Caching Capa GetName GetRedir Id Info Kill List NoEvict NoTouch Pause Reply SetInfo SetName
        Tracking TrackingInfo Unblock Unpause
    }
}
command_names! {
    /// COMMAND itself and its subcommands.
    Introspect { All Count Docs GetKeys GetKeysAndFlags Info List }
}
command_names! {
    /// CONFIG's subcommands.
    Config { Get ResetStat Rewrite Set }
}
command_names! {
    /// CLUSTER's subcommands, ASKING, READONLY and READWRITE.
    Cluster {
        Asking CountKeysInSlot GetKeysInSlot Info KeySlot Links MyId MyShardId Nodes ReadOnly
        ReadWrite Replicas Shards Slots
    }
}
command_names! {
    /// SENTINEL's subcommands.
    Sentinel { CheckQuorum Failover Master MasterAddress Masters MyId Replicas Sentinels }
}
command_names! {
    /// Commands that report on the node.
    Info { Info Lolwut Modules Role Time }
}
command_names! {
    /// Persistence commands and SHUTDOWN.
    PersistenceCommand { BgRewriteAof BgSave LastSave ReplConf Save Shutdown Sync }
}

/// `KV.*` commands that the session runs.
#[allow(missing_docs, reason = "each is the command of that name")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kv {
    Backup(BackupStep),
    Compare,
    Diagnose,
    Explain,
    Quorum,
    Ready,
    Report(Report),
    Ring,
    Status,
}

command_names! {
    /// KV.BACKUP's subcommands.
    BackupStep { Done Follow Next Recheck Round Start Stop Synced }
}
command_names! {
    /// KV.REPORT's subcommands.
    Report { BigKeys Events History HotKeys Key Slowlog Stats }
}
command_names! {
    /// The `FT.*` commands.
    Search { Aggregate Create CursorDel CursorRead DropIndex Info List Search TagVals }
}
command_names! {
    /// Transaction commands.
    Transaction { Discard Exec Multi Unwatch Watch }
}
command_names! {
    /// Pub/sub commands.
    Pubsub {
        Channels NumPat NumSub PSubscribe PUnsubscribe Publish SPublish SSubscribe SUnsubscribe
        ShardChannels ShardNumSub Subscribe Unsubscribe
    }
}
command_names! {
    /// SLOWLOG's subcommands.
    Slowlog { Get Len Reset }
}
command_names! {
    /// LATENCY's subcommands.
    Latency { Doctor Graph Histogram History Latest Reset }
}
command_names! {
    /// MEMORY's reports.
    Memory { Doctor MallocStats Purge Stats }
}
command_names! {
    /// Commands that run atomically, with all their keys locked.
    AtomicCommand { Eval EvalRo Exec FCall FCallRo Function One Watch }
}
command_names! {
    /// Lua script commands.
    Script { Eval EvalRo EvalSha EvalShaRo Exists Flush Kill Load Show }
}
command_names! {
    /// Function library commands.
    Function { Call CallRo Delete Dump Flush Kill List Load Restore Stats }
}
command_names! {
    /// Commands that fan out to every vnode of the cluster.
    FanOutCommand { DbSize Flush FlushDb Keys RandomKey Scan }
}
command_names! {
    /// Cluster administration commands: topology, keyspaces and repair.
    AdminCommand { Cluster Divergence GiveUp Join Keyspace Linear Repair }
}
command_names! {
    /// Internal requests that a node sends to all peers, each of which answers for itself.
    PeerQuery { Clients Durability Report ScriptControl ScriptText SlotKeys }
}
