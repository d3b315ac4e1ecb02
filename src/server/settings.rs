//! CONFIG: what an operator of Redis looks up and changes while the node runs.
//!
//! | a name of | is answered with |
//! |---|---|
//! | a setting of this node | its value; the table in [`crate::config::settings`] says whether it changes |
//! | Redis alone | a constant: Kvorum leaves no choice, and it can only be "set" to what it is |
//!
//! Nothing is ever partly done: all pairs are read before one is kept.

use std::sync::atomic::Ordering;

use crate::command::args::glob;
use crate::command::row::does::Config;
use crate::command::row::fault::Fault;
use crate::command::row::number::is;
use crate::config::row::Row;
use crate::config::settings::{ROWS, Settings};
use crate::resp::reply::Reply;
use crate::value::number::plain_integer;

use super::Server;
use super::files;
use super::info::writes;
use super::saving::SNAPSHOT;
use super::session::Session;

/// Runs one of CONFIG's subcommands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Config,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Config::Get => {
            let notify_keyspace_events = server.node.channels.wanted();
            let settings = Settings { notify_keyspace_events, ..(*server.settings()).clone() };
            get(&settings, &args[2..], out);
        }
        Config::Set => match set(server, &args[2..]) {
            Ok(()) => {
                session.settings = server.settings();
                if args[2..].iter().step_by(2).any(|name| is(name, "notify-keyspace-events")) {
                    let (classes, now) =
                        (session.settings.notify_keyspace_events, session.batch.now());
                    let change = server.node.channels.want_everywhere(classes, now);
                    session.listening.untold = Some(change);
                }
                out.ok();
            }
            Err(text) => out.error(text),
        },
        Config::ResetStat => {
            let unsaved = writes(server) as i64 - server.saved_writes.load(Ordering::Relaxed);
            server.node.metrics().reset();
            server.saved_writes.store(-unsaved, Ordering::Relaxed);
            out.ok();
        }
        Config::Rewrite if server.settings().config.is_none() => {
            out.error("ERR The server is running without a config file");
        }
        Config::Rewrite => {
            out.error("ERR Rewriting config file: Kvorum does not write its settings file")
        }
    }
}

/// What a name of CONFIG's stands for.
#[derive(Clone, Copy)]
enum Meaning {
    /// A setting of this node.
    Own(&'static Row),
    /// A constant that Redis too would not change while it runs.
    Always(&'static str),
    /// A constant that Redis would change.
    Only(&'static str),
}

use Meaning::{Always, Only, Own};

/// What Redis tells or lets one choose, and is settled in Kvorum.
const FIXED: &[(&str, Meaning)] = &[
    ("cluster-enabled", Always("yes")),
    ("daemonize", Always("no")),
    ("supervised", Always("no")),
    ("cluster-require-full-coverage", Only("no")),
    ("cluster-allow-reads-when-down", Only("yes")),
    ("save", Only("")),
    ("dbfilename", Always(SNAPSHOT)),
    ("appenddirname", Always("log")),
    // What OBJECT ENCODING goes by, and PFADD; under the names of old, too.
    ("hash-max-listpack-entries", Only("128")),
    ("hash-max-ziplist-entries", Only("128")),
    ("hash-max-listpack-value", Only("64")),
    ("hash-max-ziplist-value", Only("64")),
    ("list-max-listpack-size", Only("-2")),
    ("list-max-ziplist-size", Only("-2")),
    ("set-max-intset-entries", Only("512")),
    ("set-max-listpack-entries", Only("128")),
    ("set-max-listpack-value", Only("64")),
    ("zset-max-listpack-entries", Only("128")),
    ("zset-max-ziplist-entries", Only("128")),
    ("zset-max-listpack-value", Only("64")),
    ("zset-max-ziplist-value", Only("64")),
    ("hll-sparse-max-bytes", Only("3000")),
    ("latency-tracking", Only("yes")),
    ("latency-tracking-info-percentiles", Only("50 99 99.9")),
    ("protected-mode", Only("no")),
];

/// Settings that have another name in Redis.
const RENAMED: [(&str, &str); 1] = [("dir", "data-dir")];

#[derive(Clone, Copy)]
struct Known {
    name: &'static str,
    meaning: Meaning,
}

/// All names, in the order in which they are shown.
fn all() -> impl Iterator<Item = Known> {
    let fixed = FIXED.iter().map(|&(name, meaning)| Known { name, meaning });
    let own = ROWS.iter().flat_map(|row| {
        let renamed = RENAMED.iter().filter(|(_, own)| *own == row.name).map(|(name, _)| *name);
        row.names().chain(renamed).map(|name| Known { name, meaning: Own(row) })
    });
    fixed.chain(own)
}

fn find(name: &[u8]) -> Option<Known> {
    all().find(|known| name.eq_ignore_ascii_case(known.name.as_bytes()))
}

impl Known {
    fn value(self, settings: &Settings) -> String {
        match self.meaning {
            Own(row) => (row.print)(settings),
            Always(value) | Only(value) => value.to_owned(),
        }
    }

    /// Whether clients are told it.
    fn is_shown(self) -> bool {
        !matches!(self.meaning, Own(row) if row.is_between_nodes())
    }

    /// Whether it is settled at the start, whatever is asked.
    fn is_immutable(self) -> bool {
        match self.meaning {
            Own(row) => !row.live,
            Always(_) => true,
            Only(_) => false,
        }
    }

    fn change(self, next: &mut Settings, text: &[u8]) -> Result<(), String> {
        let text = std::str::from_utf8(text).map_err(|_| "argument must be UTF-8".to_owned())?;
        match self.meaning {
            _ if self.is_immutable() => Err(IMMUTABLE.to_owned()),
            // A start reads `007`, Redis does not.
            Own(row) if row.is_count() && plain_integer(text.as_bytes()).is_none() => {
                Err("argument couldn't be parsed into an integer".to_owned())
            }
            Own(row) => (row.read)(next, text).map_err(|why| why.in_redis),
            Always(value) | Only(value) if value.eq_ignore_ascii_case(text) => Ok(()),
            Always(value) | Only(value) => Err(format!("argument must be '{value}' in Kvorum")),
        }
    }
}

const IMMUTABLE: &str = "can't set immutable config";

fn get(settings: &Settings, patterns: &[&[u8]], out: &mut Reply) {
    // One that is named, and not by a pattern, is answered as it was written.
    let mut found: Vec<(&[u8], Known)> = Vec::new();
    for pattern in patterns {
        let named = find(pattern).map(|known| (*pattern, known));
        let fitting = all()
            .filter(|known| glob::matches_nocase(pattern, known.name.as_bytes()))
            .map(|known| (known.name.as_bytes(), known));
        for (name, known) in named.into_iter().chain(fitting.filter(|_| named.is_none())) {
            if known.is_shown() && !found.iter().any(|(other, _)| *other == name) {
                found.push((name, known));
            }
        }
    }
    out.map(found.len());
    for (name, known) in found {
        out.bulk(name);
        out.bulk(known.value(settings).as_bytes());
    }
}

/// Changes all that `pairs` say, or nothing.
fn set(server: &Server, pairs: &[&[u8]]) -> Result<(), Vec<u8>> {
    let changes = parse(pairs)?;
    let mut tried = (*server.settings()).clone();
    apply(&changes, &mut tried)?;
    if let Some((_, name, _)) = changes.iter().find(|(known, _, _)| known.name == "maxclients") {
        let possible = files::clients_max(server.clients.len());
        if tried.maxclients > possible {
            let why = "The operating system is not able to handle the specified number of clients";
            return Err(failed(name, &format!("{why}, try with {possible}")));
        }
    }
    // Tried on a copy, so it cannot fail now; another CONFIG SET in between keeps its own.
    server.change(|next| {
        let _ = apply(&changes, next);
    });
    Ok(())
}

/// One pair of CONFIG SET: what is changed, its name as it was written, the value.
type Pair<'a> = (Known, &'a [u8], &'a [u8]);

fn parse<'a>(pairs: &[&'a [u8]]) -> Result<Vec<Pair<'a>>, Vec<u8>> {
    let mut changes: Vec<Pair<'a>> = Vec::new();
    for pair in pairs.chunks(2) {
        let [name, value] = *pair else { return Err(Fault::Syntax.line()) };
        let Some(known) = find(name) else {
            let text = b"ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err([&text[..], name, b"'"].concat());
        };
        if known.is_immutable() {
            return Err(failed(name, IMMUTABLE));
        }
        if changes.iter().any(|(other, _, _)| other.name == known.name) {
            return Err(failed(name, "duplicate parameter"));
        }
        changes.push((known, name, value));
    }
    Ok(changes)
}

fn apply(changes: &[Pair<'_>], next: &mut Settings) -> Result<(), Vec<u8>> {
    for (known, name, value) in changes {
        known.change(next, value).map_err(|why| failed(name, &why))?;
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

    use crate::base::fsync::Fsync;
    use crate::config::output_limit::{OutputLimit, SoftLimit};
    use crate::config::secret::Secret;
    use crate::config::source::Sources;
    use crate::resp::reply::Protocol;

    fn fresh() -> Settings {
        Settings::read(&Sources::default()).expect("what holds if nobody says anything")
    }

    fn set(words: &[&str]) -> Result<Settings, String> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let mut next = fresh();
        let done = parse(&words).and_then(|changes| apply(&changes, &mut next));
        done.map(|()| next).map_err(|text| String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn what_may_change_changes() {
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
        assert_eq!((next.maxmemory, next.fsync), (100 << 20, Fsync::Always));
        assert_eq!(set(&["fsync", "no"]).expect("an alias").fsync, Fsync::No);
        let next = set(&["client-output-buffer-limit", "normal 5mb 4mb 60"]).expect("a limit");
        let soft = SoftLimit { bytes: 4 << 20, seconds: 60 };
        assert_eq!(next.client_output_buffer_limit.normal, OutputLimit { hard: 5 << 20, soft });
    }

    #[test]
    fn refusals_are_those_of_redis() {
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
                &["maxmemory-policy", "allkeys-LRU"],
                "maxmemory-policy",
                "Kvorum evicts nothing: what was not used for long stays on disk",
            ),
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
        for known in all().filter(|known| !known.is_immutable()) {
            let value = known.value(&now);
            let next = set(&[known.name, &value]).expect(known.name);
            assert_eq!(known.value(&next), value, "{}", known.name);
        }
    }

    #[test]
    fn every_name_stands_for_one_thing() {
        let names: Vec<&str> = all().map(|known| known.name).collect();
        for (at, name) in names.iter().enumerate() {
            assert!(!names[..at].contains(name), "{name}");
        }
        assert!(RENAMED.iter().all(|(name, _)| names.contains(name)));
    }

    #[test]
    fn clients_are_not_told_how_nodes_prove_themselves() {
        let sources = [("secret", "hush"), ("secret-also", "hush too"), ("requirepass", "word")];
        let sources = Sources::of(sources.map(|(name, text)| (name, text.to_owned())));
        let settings = Settings::read(&sources).expect("settings");
        let mut out = Reply::new(Protocol::Resp2);
        get(&settings, &[b"*", b"secret", b"SECRET-also"], &mut out);
        let told = String::from_utf8_lossy(&out.bytes);
        assert!(!told.contains("secret") && !told.contains("hush"), "{told}");
        assert!(told.contains("$11\r\nrequirepass\r\n$4\r\nword\r\n"), "{told}");
    }
}
