//! What each directive of Redis 6 to 8 and Valkey means here. docs/configuration.md has the same
//! table.

use crate::descriptor::find_setting;
use crate::tuning::TUNING;

use DirectiveKind::{
    DataFile, Enables, Ignored, Refused, Remarked, Replication, Setting, Switch, Translated, User,
};

/// Turns a directive's value into a setting's, or into none. An error follows the directive's name.
type Translation = fn(&str) -> Result<Option<String>, &'static str>;

/// How a directive is treated. Each text is a reason that follows the directive's name.
#[derive(Clone, Copy)]
pub(super) enum DirectiveKind {
    /// The setting of this name, with the same values.
    Setting(&'static str),
    /// The setting of this name, with other values.
    Translated(&'static str, Translation),
    /// A field of [`super::RedisFiles`].
    DataFile,
    /// An ACL user.
    User,
    /// Always refused.
    Refused(&'static str),
    /// Refused unless its last line turns it off.
    Switch(&'static str),
    /// The same, but ignored on a node that has peers, whose replication replaces it.
    Replication(&'static str),
    /// Unless its last line turns it off, sets the setting of this name to `yes`.
    Enables(&'static str),
    /// Ignored; unless it is off, with a log line of its own, because the operator would miss it.
    Remarked(&'static str),
    /// Ignored.
    Ignored,
}

const REPLICA: &str = "would leave this node writable and unreplicated. Make it a member of a \
    Kvorum cluster with --members or --join, or remove the line";
const ON_STDERR: &str = "Kvorum logs to standard error";

/// The directives that are not simply settings or ignored.
#[rustfmt::skip]
const SPECIAL: &[(&str, DirectiveKind)] = &[
    ("dir", DataFile),
    ("dbfilename", DataFile),
    ("appenddirname", DataFile),
    ("appendfilename", DataFile),
    ("appendonly", DataFile),
    ("loglevel", Translated("log", log_level)),
    ("log-format", Translated("log-format", log_format)),
    ("availability-zone", Translated("zone", unless_off)),
    ("cluster-port", Translated("peer-port", unless_off)),
    ("cluster-announce-ip", Translated("announce-host", unless_off)),
    ("replica-announce-ip", Translated("announce-host", unless_off)),
    ("slave-announce-ip", Translated("announce-host", unless_off)),
    ("commandlog-execution-slower-than", Setting("slowlog-log-slower-than")),
    ("commandlog-slow-execution-max-len", Setting("slowlog-max-len")),
    ("user", User),
    ("rename-command", Refused("is not supported, and the command would stay available under its \
        own name. Remove the line only if every client may use that command")),
    ("sentinel", Refused("belongs to Sentinel's own file. Start Kvorum with the redis.conf of the \
        data server, and add sentinel-port for Sentinel clients")),
    ("config", Refused("cannot be set in a file; use include")),
    ("unixsocketgroup", Switch("is not supported. Put the socket in a directory of that group with \
        the setgid bit, and remove the line")),
    ("tls-replication", Enables("tls-cluster")),
    ("replicaof", Replication(REPLICA)),
    ("slaveof", Replication(REPLICA)),
    ("cluster-enabled", Replication("would make this shard a cluster of its own. Name the other \
        nodes with --members or --join, or remove the line")),
    ("daemonize", Remarked("Kvorum stays in the foreground")),
    ("logfile", Remarked(ON_STDERR)),
    ("syslog-enabled", Remarked(ON_STDERR)),
    ("loadmodule", Remarked("Kvorum has no modules, but JSON is built in")),
    ("min-replicas-to-write", Remarked("--w sets how many copies a write needs")),
    ("min-slaves-to-write", Remarked("--w sets how many copies a write needs")),
];

/// Ignored directives, beside the [tuning parameters](crate::tuning).
const IGNORED: &str = "always-show-logo aof_rewrite_cpulist \
    bgsave-cpulist bgsave_cpulist bind-source-addr bio-cpulist bio_cpulist crash-log-enabled \
    crash-memcheck-enabled disable-thp dual-channel-replication-enabled enable-debug-command \
    enable-module-command enable-protected-configs events-per-io-thread \
    extended-redis-compatibility gopher-enabled hash-seed hide-user-data-from-log ignore-warnings \
    import-mode io-threads io-threads-do-reads key-memory-histograms latency-tracking \
    latency-tracking-info-percentiles list-max-ziplist-entries list-max-ziplist-value \
    locale-collate log-timestamp-format lookahead lua-replicate-commands masterauth masteruser \
    max-new-connections-per-cycle max-new-tls-connections-per-cycle maxmemory-clients \
    min-replicas-max-lag min-slaves-max-lag mptcp no-appendfsync-on-rewrite oom-score-adj \
    oom-score-adj-values pidfile prefetch-batch-max-size primaryauth primaryuser \
    proc-title-template propagation-error-behavior rdbchecksum sanitize-dump-payload save \
    server-cpulist server_cpulist set-proc-title socket-mark-id stop-writes-on-bgsave-error \
    supervised syslog-facility syslog-ident";

/// Prefixes of further ignored directives. The remaining `tls-` ones tune OpenSSL, and the last
/// few configure the modules of Redis 8.
const IGNORED_PREFIXES: &str = "active-defrag- aof- array- cluster- commandlog- lazyfree- rdb- \
    rdma- repl- replica- shutdown- slave- slot-migration- slowlog-entry- stream- tls- bf- cf- \
    search- ts- vset-";

/// How the directive `name` is treated; `None` if it is unknown.
pub(super) fn classify(name: &str) -> Option<DirectiveKind> {
    let special = SPECIAL.iter().find(|(known, _)| *known == name).map(|(_, kind)| *kind);
    let is_ignored = || {
        TUNING.iter().any(|parameter| parameter.names().any(|known| known == name))
            || IGNORED.split(' ').any(|known| known == name)
            || IGNORED_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
    };
    // Ignored names are logged.
    let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic());
    special
        .or_else(|| find_setting(name).map(|descriptor| Setting(descriptor.name)))
        .or_else(|| (is_printable && is_ignored()).then_some(Ignored))
}

/// The setting that the directive `name` sets, if any.
pub(super) fn setting_of(name: &str) -> Option<&'static str> {
    match classify(name)? {
        Setting(setting) | Translated(setting, _) => Some(setting),
        _ => None,
    }
}

/// Whether these arguments turn a feature off.
pub(super) fn is_off(args: &[String]) -> bool {
    let text = args.join(" ").to_ascii_lowercase();
    !args.is_empty() && matches!(&*text, "" | "0" | "no" | "no one")
}

/// The arguments of `bind` as the setting's text. In Redis, `::` is for IPv6 only.
pub(super) fn bind_list(args: &[String]) -> String {
    let address = |word: &str| match word {
        "::" | "-::" => format!("{word}*"),
        _ => word.replace("localhost", "127.0.0.1"),
    };
    args.iter().map(|word| address(word)).collect::<Vec<_>>().join(" ")
}

fn unless_off(value: &str) -> Result<Option<String>, &'static str> {
    Ok((!matches!(value, "" | "0")).then(|| value.to_owned()))
}

fn log_level(value: &str) -> Result<Option<String>, &'static str> {
    let level = match &*value.to_ascii_lowercase() {
        "debug" => "debug",
        "verbose" | "notice" => "info",
        "warning" => "warn",
        "nothing" => "off",
        _ => return Err("must be debug, verbose, notice, warning or nothing"),
    };
    Ok(Some(level.to_owned()))
}

fn log_format(value: &str) -> Result<Option<String>, &'static str> {
    match &*value.to_ascii_lowercase() {
        "text" | "legacy" | "logfmt" => Ok(Some("text".to_owned())),
        "json" => Ok(Some("json".to_owned())),
        _ => Err("must be text, legacy, logfmt or json"),
    }
}
