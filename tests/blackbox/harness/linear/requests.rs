//! The requests of each workload, and what their replies mean as [`Step`]s.

use std::time::Duration;

use fastrand::Rng;

use crate::support::client::Value;
use crate::support::filler::noise;

use super::history::{ABSENT, Key, KeySet, MOVED, QUEUE, Step, Version, Workload};

/// Bytes that follow the version in a blob.
const BLOB_SIZE: usize = 64 << 10;

/// Appends each argument to its list, or reads the list if the argument is `read`.
const LISTS_BODY: &str = "local out = {} for i, key in ipairs(KEYS) do \
    if ARGV[i] == 'read' then out[i] = redis.call('LRANGE', key, 0, -1) \
    else out[i] = redis.call('RPUSH', key, ARGV[i]) end end return out";

/// Replaces one value by another, and returns what it found.
const SWAP_SCRIPT: &str = "local found = redis.call('GET', KEYS[1]) \
    if (found or '0') == ARGV[1] then redis.call('SET', KEYS[1], ARGV[2]) end return found";

const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The library that `FCALL` needs.
pub(crate) fn library() -> String {
    format!(
        "#!lua name=faults\nredis.register_function('lists', function(KEYS, ARGV) {LISTS_BODY} end)"
    )
}

pub(crate) type Command = Vec<Vec<u8>>;

pub(crate) fn command(words: &str) -> Command {
    words.split(' ').map(Vec::from).collect()
}

fn eval(script: &str, words: &str) -> Command {
    [vec!["EVAL".into(), script.into()], command(words)].concat()
}

/// Converts a reply that is no error. `None` means that the request cannot have this reply.
type Parser = Box<dyn Fn(&Value) -> Option<Vec<Step>>>;

/// One atomic request: a command, or `MULTI` with all up to `EXEC`.
pub(crate) struct Request {
    /// Its kind, for the totals.
    pub(crate) name: &'static str,
    pub(crate) set: KeySet,
    pub(crate) commands: Vec<Command>,
    /// What it does if it takes effect, as far as that is known without a reply.
    pub(crate) intent: Vec<Step>,
    pub(crate) parse: Parser,
}

impl Request {
    fn new(
        name: &'static str,
        set: KeySet,
        command: Command,
        intent: Vec<Step>,
        parse: impl Fn(&Value) -> Option<Vec<Step>> + 'static,
    ) -> Request {
        Request { name, set, commands: vec![command], intent, parse: Box::new(parse) }
    }

    /// A request that answers `+OK` and has then done all of `intent`.
    fn write(name: &'static str, set: KeySet, command: Command, intent: Vec<Step>) -> Request {
        let steps = intent.clone();
        let parse = move |reply: &Value| (*reply == Value::ok()).then(|| steps.clone());
        Request::new(name, set, command, intent, parse)
    }

    /// The same request with nil as a further reply, which means that it did nothing.
    fn or_nil(self) -> Request {
        let parse =
            move |reply: &Value| if reply.is_nil() { Some(vec![]) } else { (self.parse)(reply) };
        Request { parse: Box::new(parse), ..self }
    }

    /// One transaction of `parts`.
    fn multi(name: &'static str, parts: Vec<Request>) -> Request {
        let queued = parts.iter().flat_map(|part| part.commands.clone());
        Request {
            name,
            set: parts[0].set,
            commands: [command("MULTI")]
                .into_iter()
                .chain(queued)
                .chain([command("EXEC")])
                .collect(),
            intent: parts.iter().flat_map(|part| part.intent.clone()).collect(),
            parse: Box::new(move |reply| {
                let replies = array(reply).filter(|replies| replies.len() == parts.len())?;
                let steps = parts.iter().zip(replies).map(|(part, reply)| (part.parse)(reply));
                Some(steps.collect::<Option<Vec<_>>>()?.concat())
            }),
        }
    }
}

fn array(reply: &Value) -> Option<&[Value]> {
    if let Value::Array(items) = reply { Some(items) } else { None }
}

fn count(reply: &Value) -> Option<u64> {
    if let Value::Integer(number) = *reply { number.try_into().ok() } else { None }
}

fn encode(set: KeySet, version: Version) -> Vec<u8> {
    match set.workload {
        Workload::Blob => [format!("{version} ").into_bytes(), noise(version, BLOB_SIZE)].concat(),
        _ => version.to_string().into_bytes(),
    }
}

fn decode(set: KeySet, reply: &Value) -> Option<Version> {
    let Value::Bulk(bytes) = reply else { return reply.is_nil().then_some(ABSENT) };
    let digits = bytes.split(|&byte| byte == b' ').next()?;
    let version = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (version != ABSENT && *bytes == encode(set, version)).then_some(version)
}

pub(crate) fn get(set: KeySet, key: Key) -> Request {
    let parse = move |reply: &Value| Some(vec![Step::Read(key, decode(set, reply)?)]);
    Request::new("GET", set, command(&format!("GET {}", set.key(key))), vec![], parse)
}

/// The names of some keys, separated by spaces.
pub(crate) fn names(set: KeySet, keys: &[Key]) -> String {
    keys.iter().map(|&key| set.key(key)).collect::<Vec<_>>().join(" ")
}

pub(crate) fn mget(set: KeySet, keys: Vec<Key>) -> Request {
    let (name, path) = if set.has_documents { ("JSON.MGET", " .") } else { ("MGET", "") };
    let mget = command(&format!("{name} {}{path}", names(set, &keys)));
    Request::new(name, set, mget, vec![], move |reply| {
        let values = array(reply).filter(|values| values.len() == keys.len())?;
        keys.iter().zip(values).map(|(&key, v)| Some(Step::Read(key, decode(set, v)?))).collect()
    })
}

pub(crate) fn set(set: KeySet, key: Key, version: Version) -> Request {
    let command = match set.has_documents {
        true => command(&format!("JSON.SET {} $ {version}", set.key(key))),
        false => vec!["SET".into(), set.key(key).into(), encode(set, version)],
    };
    Request::write("SET", set, command, vec![Step::Write(key, version)])
}

pub(crate) fn mset(set: KeySet, keys: &[Key], version: Version) -> Request {
    let pairs: String = keys.iter().map(|&key| format!(" {} {version}", set.key(key))).collect();
    let intent = keys.iter().map(|&key| Step::Write(key, version)).collect();
    Request::write("MSET", set, command(&format!("MSET{pairs}")), intent)
}

pub(crate) fn set_get(set: KeySet, key: Key, version: Version) -> Request {
    let command = command(&format!("SET {} {version} GET", set.key(key)));
    Request::new("SET GET", set, command, vec![Step::Write(key, version)], move |reply| {
        Some(vec![Step::Read(key, decode(set, reply)?), Step::Write(key, version)])
    })
}

/// A transaction after a `WATCH` and the `reads` of the watched keys. If it commits, those keys
/// still had these versions.
pub(crate) fn watched(key_set: KeySet, reads: Vec<Step>, writes: &[(Key, Version)]) -> Request {
    let parts = writes.iter().map(|&(key, version)| set(key_set, key, version)).collect();
    let is_bank = matches!(key_set.workload, Workload::Bank | Workload::WideBank);
    let multi = Request::multi(if is_bank { "bank transfer" } else { "WATCH and MULTI" }, parts);
    let intent = [reads, multi.intent].concat();
    let steps = intent.clone();
    let parse = Box::new(move |reply: &Value| (multi.parse)(reply).map(|_| steps.clone()));
    Request { intent, parse, ..multi }.or_nil()
}

pub(crate) fn swap(set: KeySet, key: Key, old: Version, new: Version) -> Request {
    let eval = eval(SWAP_SCRIPT, &format!("1 {} {old} {new}", set.key(key)));
    let swapped = move || vec![Step::Read(key, old), Step::Write(key, new)];
    Request::new("compare-and-set in Lua", set, eval, swapped(), move |reply| {
        let found = decode(set, reply)?;
        Some(if found == old { swapped() } else { vec![Step::Read(key, found)] })
    })
}

/// Copies a register, which the checker cannot follow, to a key outside its set, and reads the copy
/// and another register. It has two stages if the keys lie in several shards.
pub(crate) fn read_through_copy(set: KeySet, keys: &[Key], scratch: &str) -> Request {
    let step = |words: String, is_right: fn(&Value) -> bool| {
        Request::new("", set, command(&words), vec![], move |it| is_right(it).then(Vec::new))
    };
    let is_count = |reply: &Value| count(reply).is_some();
    let parts = vec![
        get(set, keys[1]),
        step(format!("COPY {} {scratch}", set.key(keys[0])), is_count),
        Request { commands: vec![command(&format!("GETDEL {scratch}"))], ..get(set, keys[0]) },
    ];
    Request::multi("COPY in MULTI", parts)
}

/// A backup, as a read of all keys of a key set.
pub(crate) fn backup(set: KeySet) -> Request {
    let commands = vec![command("KV.BACKUP START")];
    Request { name: "backup", commands, ..mget(set, (0..set.workload.keys()).collect()) }
}

pub(crate) fn increment(set: KeySet) -> Request {
    let command = command(&format!("INCR {}", set.key(0)));
    Request::new("INCR", set, command, vec![Step::Increment(None)], |reply| {
        Some(vec![Step::Increment(Some(count(reply).filter(|&sum| sum > 0)?))])
    })
}

/// Appends an element, or without one reads the list.
pub(crate) fn list_access(set: KeySet, key: Key, element: Option<Version>) -> Request {
    let Some(element) = element else {
        let command = command(&format!("LRANGE {} 0 -1", set.key(key)));
        return Request::new("LRANGE", set, command, vec![], move |reply| {
            let list = array(reply)?.iter().map(|item| decode(set, item).filter(|&v| v != ABSENT));
            Some(vec![Step::ReadList(key, list.collect::<Option<_>>()?)])
        });
    };
    let command = command(&format!("RPUSH {} {element}", set.key(key)));
    Request::new("RPUSH", set, command, vec![Step::Append(key, element, None)], move |reply| {
        Some(vec![Step::Append(key, element, Some(count(reply)? as usize))])
    })
}

/// Several [`list_access`]es in a transaction, a script or a function.
pub(crate) fn list_accesses(
    set: KeySet,
    accesses: &[(Key, Option<Version>)],
    allows_scripts: bool,
    rng: &mut Rng,
) -> Request {
    let parts = accesses.iter().map(|&(key, element)| list_access(set, key, element)).collect();
    let multi = Request::multi("lists in MULTI", parts);
    let keys: Vec<Key> = accesses.iter().map(|&(key, _)| key).collect();
    let mut words = format!("{} {}", keys.len(), names(set, &keys));
    for (_, element) in accesses {
        words += &element.map_or(" read".to_owned(), |element| format!(" {element}"));
    }
    let (name, command) = match rng.u8(..3) {
        _ if !allows_scripts => return multi,
        0 => return multi,
        1 => ("lists in EVAL", eval(LISTS_BODY, &words)),
        _ => ("lists in FCALL", command(&format!("FCALL lists {words}"))),
    };
    Request { name, commands: vec![command], ..multi }
}

/// `SET NX PX`. The checker relies on the lock for `guaranteed`.
pub(crate) fn acquire(set: KeySet, token: Version, ttl: Duration, guaranteed: Duration) -> Request {
    let command = command(&format!("SET {} {token} NX PX {}", set.key(0), ttl.as_millis()));
    Request::write("lock acquired", set, command, vec![Step::Acquire(token, guaranteed)]).or_nil()
}

pub(crate) fn release(set: KeySet, token: Version) -> Request {
    let eval = eval(RELEASE_SCRIPT, &format!("1 {} {token}", set.key(0)));
    Request::new("lock released", set, eval, vec![Step::Release(token, None)], move |reply| {
        Some(vec![Step::Release(token, Some(count(reply)? == 1))])
    })
}

pub(crate) fn push(set: KeySet, item: Version) -> Request {
    let command = command(&format!("LPUSH {} {item}", set.key(QUEUE)));
    Request::new("LPUSH", set, command, vec![Step::Push(item)], move |reply| {
        count(reply).map(|_| vec![Step::Push(item)])
    })
}

/// Takes an item off a queue, in one of four ways. The blocking ones wait for `timeout_s`.
pub(crate) fn take(set: KeySet, timeout_s: Option<f64>, is_move: bool) -> Request {
    let (queue, moved) = (set.key(QUEUE), set.key(MOVED));
    let (name, words) = match (is_move, timeout_s) {
        (false, None) => ("RPOP", queue.clone()),
        (false, Some(timeout)) => ("BRPOP", format!("{queue} {timeout}")),
        (true, None) => ("LMOVE", format!("{queue} {moved} RIGHT LEFT")),
        (true, Some(timeout)) => ("BLMOVE", format!("{queue} {moved} RIGHT LEFT {timeout}")),
    };
    let step = if is_move { Step::Move } else { Step::Pop };
    Request::new(name, set, command(&format!("{name} {words}")), vec![step(None)], move |reply| {
        let item = match array(reply) {
            Some([key, item]) if name == "BRPOP" && *key == Value::bulk(&queue) => item,
            _ => reply,
        };
        Some(vec![step(Some(decode(set, item)?))])
    })
}

/// Reads all keys of a key set at once.
pub(crate) fn read_all(set: KeySet) -> Request {
    let keys = 0..set.workload.keys();
    match set.workload {
        Workload::Lists | Workload::Queue => {
            Request::multi("reads in MULTI", keys.map(|key| list_access(set, key, None)).collect())
        }
        _ if keys.len() == 1 => get(set, 0),
        _ => mget(set, keys.collect()),
    }
}
