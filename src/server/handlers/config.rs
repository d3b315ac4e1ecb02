//! CONFIG GET, SET, RESETSTAT and REWRITE.
//!
//! | parameter | value |
//! |---|---|
//! | a setting of this node | its value; [`kvorum_config::settings`] says whether it is mutable |
//! | a tuning parameter of Redis | what was last set, without any effect |
//! | another that only Redis has | a constant, which can only be "set" to the same value |
//!
//! CONFIG SET is atomic: all pairs are validated before any is applied.

use std::sync::atomic::Ordering;

use kvorum_command::args::glob;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::Config;
use kvorum_command::spec::parse::is_keyword;
use kvorum_config::descriptor::SettingDescriptor;
use kvorum_config::rewrite::rewrite;
use kvorum_config::runtime_changes::RuntimeChanges;
use kvorum_config::settings::{SETTINGS, Settings};
use kvorum_config::tls::TlsSettings;
use kvorum_config::tuning::{TUNING, TuningParameter};
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::block_in_place;
use kvorum_value::number::parse_strict_integer;

use super::info::write_count;
use super::persistence::SNAPSHOT_DIR;
use crate::Server;
use crate::fd_limit;
use crate::identity::ServerIdentity;
use crate::member_settings;
use crate::session::Session;

/// Runs one of CONFIG's subcommands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Config,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Config::Get => {
            let cluster_enabled = ServerIdentity::of(server, &session.client).is_cluster_enabled();
            get(&Settings { cluster_enabled, ..server.current_settings() }, &args[2..], out)
        }
        Config::Set => match set(server, &args[2..]) {
            Ok(()) => {
                session.settings = server.settings();
                if args[2..]
                    .iter()
                    .step_by(2)
                    .any(|name| is_keyword(name, "notify-keyspace-events"))
                {
                    let (classes, now) =
                        (session.settings.notify_keyspace_events, session.batch.now());
                    let change = server.node.pubsub.broadcast_notify_classes(classes, now);
                    session.subscriptions.unconfirmed_change = Some(change);
                }
                out.ok();
            }
            Err(text) => out.error(text),
        },
        Config::ResetStat => {
            let unsaved = write_count(server) as i64 - server.saved_writes.load(Ordering::Relaxed);
            server.node.metrics().reset();
            server.saved_writes.store(-unsaved, Ordering::Relaxed);
            out.ok();
        }
        Config::Rewrite => match rewrite_file(server) {
            Ok(()) => out.ok(),
            Err(text) => out.error(text),
        },
    }
}

impl Server {
    /// This node's settings, with those that CONFIG SET on another node may have changed.
    pub fn current_settings(&self) -> Settings {
        let notify_keyspace_events = self.node.pubsub.notify_classes();
        let maxmemory_policy = self.node.limiter.settings.configured_policy();
        Settings { notify_keyspace_events, maxmemory_policy, ..(*self.settings()).clone() }
    }
}

/// Writes the settings that CONFIG SET has set into the configuration file.
fn rewrite_file(server: &Server) -> Result<(), String> {
    // The disk may be slow, and of two rewrites the later must read the later settings.
    block_in_place(|| {
        let _one = server.config_file_lock.lock();
        let settings = server.current_settings();
        let path =
            settings.config.as_ref().ok_or("ERR The server is running without a config file")?;
        rewrite(path, RuntimeChanges::of(&settings).values())
            .map_err(|why| format!("ERR Rewriting config file: {why}"))
    })
}

/// What a CONFIG parameter refers to.
#[derive(Clone, Copy)]
enum ParameterKind {
    /// A setting of this node.
    Setting(&'static SettingDescriptor),
    /// A tuning parameter of Redis.
    Tuning(&'static TuningParameter),
    /// A constant that is immutable in Redis too.
    Immutable(&'static str),
    /// A constant that is mutable in Redis.
    Fixed(&'static str),
}

use ParameterKind::{Fixed, Immutable, Setting, Tuning};

/// Redis parameters that have a fixed value in Kvorum.
const FIXED: &[(&str, ParameterKind)] = &[
    ("daemonize", Immutable("no")),
    ("supervised", Immutable("no")),
    ("cluster-require-full-coverage", Fixed("no")),
    ("cluster-allow-reads-when-down", Fixed("yes")),
    ("replicaof", Immutable("")),
    ("slaveof", Immutable("")),
    ("maxmemory-clients", Fixed("0")),
    ("save", Fixed("")),
    ("dbfilename", Immutable(SNAPSHOT_DIR)),
    ("appenddirname", Immutable("log")),
    ("latency-tracking", Fixed("yes")),
    ("latency-tracking-info-percentiles", Fixed("50 99 99.9")),
];

/// Settings that have another name in Redis.
const RENAMED: [(&str, &str); 1] = [("dir", "data-dir")];

#[derive(Clone, Copy)]
struct ConfigParameter {
    name: &'static str,
    kind: ParameterKind,
}

/// All parameters, in the order in which they are shown.
fn all() -> impl Iterator<Item = ConfigParameter> {
    let fixed = FIXED.iter().map(|&(name, kind)| ConfigParameter { name, kind });
    let own = SETTINGS.iter().flat_map(|descriptor| {
        let renamed =
            RENAMED.iter().filter(|(_, own)| *own == descriptor.name).map(|(name, _)| *name);
        descriptor
            .names()
            .chain(renamed)
            .map(|name| ConfigParameter { name, kind: Setting(descriptor) })
    });
    let tuning = TUNING.iter().flat_map(|parameter| {
        parameter.names().map(move |name| ConfigParameter { name, kind: Tuning(parameter) })
    });
    fixed.chain(tuning).chain(own)
}

fn find(name: &[u8]) -> Option<ConfigParameter> {
    all().find(|parameter| name.eq_ignore_ascii_case(parameter.name.as_bytes()))
}

impl ConfigParameter {
    fn value(self, settings: &Settings) -> String {
        match self.kind {
            Setting(descriptor) => (descriptor.print)(settings),
            Tuning(TuningParameter { name, default, .. }) => {
                settings.tuning.get(name).map_or(*default, String::as_str).to_owned()
            }
            Immutable(value) | Fixed(value) => value.to_owned(),
        }
    }

    /// Whether CONFIG GET returns it.
    fn is_visible(self) -> bool {
        !matches!(self.kind, Setting(descriptor) if descriptor.is_credential() && descriptor.name != "requirepass")
    }

    /// Whether CONFIG SET rejects it, whatever the value.
    fn is_immutable(self) -> bool {
        match self.kind {
            Setting(descriptor) => !descriptor.is_mutable,
            Immutable(_) => true,
            Tuning(_) | Fixed(_) => false,
        }
    }

    fn change(self, next: &mut Settings, text: &[u8]) -> Result<(), String> {
        let text = std::str::from_utf8(text).map_err(|_| "argument must be UTF-8".to_owned())?;
        match self.kind {
            _ if self.is_immutable() => Err(IMMUTABLE.to_owned()),
            // The startup parser accepts `007`; Redis does not.
            Setting(descriptor)
                if descriptor.is_count() && parse_strict_integer(text.as_bytes()).is_none() =>
            {
                Err("argument couldn't be parsed into an integer".to_owned())
            }
            Setting(descriptor) => {
                next.set_at_runtime.insert(descriptor.name);
                (descriptor.read)(next, text).map_err(|why| why.redis_message)
            }
            Tuning(parameter) => {
                let value = parameter.normalize(text).map_err(|why| why.redis_message)?;
                next.tuning.insert(parameter.name, value);
                Ok(())
            }
            Immutable(value) | Fixed(value) if value.eq_ignore_ascii_case(text) => Ok(()),
            Immutable(value) | Fixed(value) => Err(format!("argument must be '{value}' in Kvorum")),
        }
    }
}

const IMMUTABLE: &str = "can't set immutable config";

fn get(settings: &Settings, patterns: &[&[u8]], out: &mut Reply) {
    // A parameter named without a pattern is echoed as the client spelled it.
    let mut found: Vec<(&[u8], ConfigParameter)> = Vec::new();
    for pattern in patterns {
        let named = find(pattern).map(|parameter| (*pattern, parameter));
        let fitting = all()
            .filter(|parameter| glob::matches_nocase(pattern, parameter.name.as_bytes()))
            .map(|parameter| (parameter.name.as_bytes(), parameter));
        for (name, parameter) in named.into_iter().chain(fitting.filter(|_| named.is_none())) {
            if parameter.is_visible() && !found.iter().any(|(other, _)| *other == name) {
                found.push((name, parameter));
            }
        }
    }
    out.map(found.len());
    for (name, parameter) in found {
        out.bulk(name);
        out.bulk(parameter.value(settings).as_bytes());
    }
}

/// Applies all of `pairs`, or none.
fn set(server: &Server, pairs: &[&[u8]]) -> Result<(), Vec<u8>> {
    let changes = parse(pairs)?;
    let mut tried = (*server.settings()).clone();
    apply(&changes, &mut tried)?;
    if let Some((_, name, _)) =
        changes.iter().find(|(parameter, _, _)| parameter.name == "maxclients")
    {
        let possible = fd_limit::clients_max(server.clients.len());
        if tried.maxclients > possible {
            let why = "The operating system is not able to handle the specified number of clients";
            return Err(failed(name, &format!("{why}, try with {possible}")));
        }
    }
    let about_tls = changes.iter().find(|(parameter, _, _)| parameter.name.starts_with("tls-"));
    if let Some((acceptor, (_, name, _))) = server.tls.as_ref().zip(about_tls) {
        let change = |tls: &mut TlsSettings| {
            tried.tls = tls.clone();
            let _ = apply(&changes, &mut tried);
            *tls = tried.tls;
        };
        block_in_place(|| acceptor.reload(change)).map_err(|why| failed(name, &why))?;
    }
    // Validated on a copy, so this cannot fail. A concurrent CONFIG SET keeps its changes.
    server.update_settings(|next| {
        let _ = apply(&changes, next);
        if changes.iter().any(|(parameter, _, _)| parameter.name == "maxmemory-policy") {
            let own = member_settings(&server.node, next);
            server.node.limiter.set_own_settings(own, Some(next.maxmemory_policy));
        }
    });
    Ok(())
}

/// One pair of CONFIG SET: the parameter, its name as written, and the value.
type ParameterChange<'a> = (ConfigParameter, &'a [u8], &'a [u8]);

fn parse<'a>(pairs: &[&'a [u8]]) -> Result<Vec<ParameterChange<'a>>, Vec<u8>> {
    let mut changes: Vec<ParameterChange<'a>> = Vec::new();
    for pair in pairs.chunks(2) {
        let [name, value] = *pair else { return Err(CommandError::Syntax.line()) };
        let Some(parameter) = find(name) else {
            let text = b"ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err([&text[..], name, b"'"].concat());
        };
        if parameter.is_immutable() {
            return Err(failed(name, IMMUTABLE));
        }
        if changes.iter().any(|(other, _, _)| other.name == parameter.name) {
            return Err(failed(name, "duplicate parameter"));
        }
        changes.push((parameter, name, value));
    }
    Ok(changes)
}

fn apply(changes: &[ParameterChange<'_>], next: &mut Settings) -> Result<(), Vec<u8>> {
    for (parameter, name, value) in changes {
        parameter.change(next, value).map_err(|why| failed(name, &why))?;
    }
    Ok(())
}

fn failed(name: &[u8], why: &str) -> Vec<u8> {
    let text = b"ERR CONFIG SET failed (possibly related to argument '";
    [&text[..], name, b"') - ", why.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    use kvorum_base::fsync::FsyncPolicy;
    use kvorum_config::output_limit::{OutputLimit, SoftLimit};
    use kvorum_config::secret::Secret;
    use kvorum_config::source::SettingSources;
    use kvorum_resp::reply::Protocol;

    fn fresh() -> Settings {
        Settings::read(&SettingSources::default()).expect("the defaults are valid")
    }

    fn set(words: &[&str]) -> Result<Settings, String> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let mut next = fresh();
        let done = parse(&words).and_then(|changes| apply(&changes, &mut next));
        done.map(|()| next).map_err(|text| String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn mutable_settings_can_be_set() {
        let next = set(&["TIMEOUT", "7", "maxclients", "5", "requirepass", "s", "save", ""]);
        let next = next.expect("all may change");
        assert_eq!((next.timeout, next.maxclients), (Some(Duration::from_secs(7)), 5));
        assert_eq!(next.requirepass, Some(Secret::new("s")));
        assert_eq!(set(&["requirepass", ""]).expect("none").requirepass, None);
        let sizes = set(&["proto-max-bulk-len", "2mb", "client-query-buffer-limit", "3m"]);
        let sizes = sizes.expect("sizes");
        assert_eq!(sizes.proto_max_bulk_len, 2 << 20);
        assert_eq!(sizes.client_query_buffer_limit, 3_000_000);
        let next = set(&["maxmemory", "100mb", "appendfsync", "ALWAYS", "appendonly", "Yes"]);
        let next = next.expect("all may be set");
        assert_eq!((next.maxmemory, next.fsync), (100 << 20, FsyncPolicy::Always));
        assert_eq!(set(&["fsync", "no"]).expect("an alias").fsync, FsyncPolicy::No);
        let next = set(&["client-output-buffer-limit", "normal 5mb 4mb 60"]).expect("a limit");
        let soft = SoftLimit { bytes: 4 << 20, seconds: 60 };
        assert_eq!(next.client_output_buffer_limit.normal, OutputLimit { hard: 5 << 20, soft });
    }

    #[test]
    fn errors_match_redis() {
        let unknown = "ERR Unknown option or number of arguments for CONFIG SET - ";
        assert_eq!(set(&["maxclients", "5", "foo", "6"]).unwrap_err(), format!("{unknown}'foo'"));
        assert_eq!(set(&["maxclients", "5", "timeout"]).unwrap_err(), "ERR syntax error");
        let integer = "argument couldn't be parsed into an integer";
        for (words, name, why) in [
            (&["timeout", "x", "Databases", "3"][..], "Databases", IMMUTABLE),
            (&["cluster-enabled", "yes"], "cluster-enabled", IMMUTABLE),
            (&["timeout", "1", "Timeout", "2"], "Timeout", "duplicate parameter"),
            (&["maxclients", "x"], "maxclients", integer),
            (&["timeout", "1x"], "timeout", integer),
            (&["timeout", "+1"], "timeout", integer),
            (&["maxclients", "007"], "maxclients", integer),
            (&["timeout", ""], "timeout", integer),
            (
                &["maxclients", "0"],
                "maxclients",
                "argument must be between 1 and 1000000 inclusive",
            ),
            (
                &["maxclients", "1000001"],
                "maxclients",
                "argument must be between 1 and 1000000 inclusive",
            ),
            (
                &["maxmemory", "1048577gb"],
                "maxmemory",
                "argument must be between 0 and 1125899906842624 inclusive",
            ),
            (&["timeout", "-1"], "timeout", "argument must be between 0 and 2147483647 inclusive"),
            (&["proto-max-bulk-len", "x"], "proto-max-bulk-len", "argument must be a memory value"),
            (
                &["client-output-buffer-limit", "normal 1 2"],
                "client-output-buffer-limit",
                "Wrong number of arguments in buffer limit configuration.",
            ),
            (
                &["client-output-buffer-limit", "normal x 2 3"],
                "client-output-buffer-limit",
                "Error in hard, soft or soft_seconds setting in buffer limit configuration.",
            ),
            (
                &["client-output-buffer-limit", "foo 1 2 3"],
                "client-output-buffer-limit",
                "Invalid client class specified in buffer limit configuration.",
            ),
            (&["save", "60 1"], "save", "argument must be '' in Kvorum"),
            (&["appendonly", "maybe"], "appendonly", "argument must be 'yes' or 'no'"),
            (
                &["appendonly", "NO"],
                "appendonly",
                "the log is where the data is, it can't be turned off in Kvorum",
            ),
            (
                &["fsync", "often"],
                "fsync",
                "argument(s) must be one of the following: everysec, always, no",
            ),
            (&["maxmemory", "-1"], "maxmemory", "argument must be a memory value"),
            (
                &["maxmemory-policy", "x"],
                "maxmemory-policy",
                "argument(s) must be one of the following: volatile-lru, volatile-lfu, \
                 volatile-random, volatile-ttl, allkeys-lru, allkeys-lfu, allkeys-random, \
                 noeviction",
            ),
            (&["dbfilename", "x"], "dbfilename", IMMUTABLE),
        ] {
            let expected =
                format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}");
            assert_eq!(set(words).unwrap_err(), expected, "{words:?}");
        }
    }

    #[test]
    fn every_value_that_is_shown_can_be_set() {
        let now = fresh();
        for parameter in all().filter(|parameter| !parameter.is_immutable()) {
            let value = parameter.value(&now);
            let next = set(&[parameter.name, &value]).expect(parameter.name);
            assert_eq!(parameter.value(&next), value, "{}", parameter.name);
        }
    }

    #[test]
    fn parameter_names_are_unique() {
        let names: Vec<&str> = all().map(|parameter| parameter.name).collect();
        for (at, name) in names.iter().enumerate() {
            assert!(!names[..at].contains(name), "{name}");
        }
        assert!(RENAMED.iter().all(|(name, _)| names.contains(name)));
    }

    #[test]
    fn peer_secrets_are_hidden_from_clients() {
        let sources = [("secret", "hush"), ("secret-also", "hush too"), ("requirepass", "word")];
        let sources = SettingSources::of(sources.map(|(name, text)| (name, text.to_owned())));
        let settings = Settings::read(&sources).expect("settings");
        let mut out = Reply::new(Protocol::Resp2);
        get(&settings, &[b"*", b"secret", b"SECRET-also"], &mut out);
        let reply = String::from_utf8_lossy(&out.bytes);
        assert!(!reply.contains("secret") && !reply.contains("hush"), "{reply}");
        assert!(reply.contains("$11\r\nrequirepass\r\n$4\r\nword\r\n"), "{reply}");
    }
}
