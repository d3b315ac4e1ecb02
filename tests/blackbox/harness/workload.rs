//! The clients: which requests they send, and what they record of each reply.

use std::env;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;

use crate::platform::thread;
use crate::support::client::{Client, Value, encode, text};

use super::consumers::consume;
use super::ledger::{Call, GROUPS, Item, Kind, Ledger, Outcome, RegisterRecord, Write};
use super::liveness::REPLY_TIMEOUT;

/// The mean pause between two steps of a client. Several clusters share the processors.
const PACE_MS: u64 = 12;

/// Removals and reads choose among the latest writes, which are the most likely to be missed, or
/// among the first, which an absent member has too.
const CANDIDATES: usize = 300;

const KINDS: [Kind; 8] = {
    use Kind::*;
    [Set, Set, Counter, Counter, Hash, SortedSet, List, Key]
};

/// Adds to a set, a list and a counter.
const SCRIPT: &str = "redis.call('SADD', KEYS[1], ARGV[1]) redis.call('RPUSH', KEYS[2], ARGV[2]) \
                      redis.call('INCRBY', KEYS[3], ARGV[3]) return 1";

/// The end of the name of a register that is a JSON document.
pub(crate) const DOCUMENT: &str = "document";

type Command = Vec<String>;

fn command(words: &[&str]) -> Command {
    words.iter().map(|&word| word.to_owned()).collect()
}

pub(crate) fn add(Item { kind, key, name }: &Item) -> Command {
    match kind {
        Kind::Set => command(&["SADD", key, name]),
        Kind::Hash => command(&["HSET", key, name, "1"]),
        Kind::SortedSet => command(&["ZADD", key, name, name]),
        Kind::List => command(&["RPUSH", key, name]),
        Kind::Stream => command(&["XADD", key, "*", "f", name]),
        Kind::Key => command(&["SET", key, name]),
        Kind::Counter => command(&["INCRBY", key, name]),
    }
}

/// A command that returns 1 if it removed the item, and 0 if it did not find it.
fn remove(Item { kind, key, name }: &Item) -> Option<Command> {
    Some(match kind {
        Kind::Set => command(&["SREM", key, name]),
        Kind::Hash => command(&["HDEL", key, name]),
        Kind::SortedSet => command(&["ZREM", key, name]),
        Kind::List => command(&["LREM", key, "0", name]),
        Kind::Key => command(&["DEL", key]),
        Kind::Stream | Kind::Counter => return None,
    })
}

/// A command that returns 0 or nil if the item is absent.
fn probe(Item { kind, key, name }: &Item) -> Option<Command> {
    Some(match kind {
        Kind::Set => command(&["SISMEMBER", key, name]),
        Kind::Hash => command(&["HEXISTS", key, name]),
        Kind::SortedSet => command(&["ZSCORE", key, name]),
        Kind::Key => command(&["EXISTS", key]),
        Kind::List | Kind::Stream | Kind::Counter => return None,
    })
}

/// A command on all keys of an MSET; `None` for the items of another write.
fn on_all_keys(name: &str, items: &[Item]) -> Option<Command> {
    let keys = items.iter().map(|item| (item.kind == Kind::Key).then(|| item.key.clone()));
    [Some(name.to_owned())].into_iter().chain(keys).collect()
}

/// How many of its keys a multi-key command has found.
fn found_keys(reply: &Value) -> usize {
    match reply {
        Value::Array(values) => values.iter().filter(|value| !value.is_nil()).count(),
        Value::Integer(count) => *count as usize,
        _ => 0,
    }
}

pub(crate) fn connect(address: SocketAddr, uses_w1: bool) -> Option<Client> {
    let mut client = Client::connect_within(address, REPLY_TIMEOUT).ok()?;
    (!uses_w1 || client.run("KV.QUORUM W 1").ok()? == Value::ok()).then_some(client)
}

/// What a request is for. Numbers are indexes into the ledger's writes.
#[derive(Debug)]
enum Purpose {
    Add(Vec<Item>),
    /// An MSET that may be split by key.
    AddEach(Vec<Item>),
    Remove(usize),
    Probe(usize),
    Register {
        key: String,
        write: Option<u64>,
    },
}

/// One connection to one node.
#[derive(Debug)]
pub(crate) struct Worker<'a> {
    ledger: &'a Ledger,
    node: usize,
    address: SocketAddr,
    uses_w1: bool,
    rng: Rng,
}

impl<'a> Worker<'a> {
    pub(crate) fn new(
        ledger: &'a Ledger,
        node: usize,
        address: SocketAddr,
        uses_w1: bool,
        rng: Rng,
    ) -> Worker<'a> {
        Worker { ledger, node, address, uses_w1, rng }
    }

    pub(crate) fn run(mut self, is_over: &AtomicBool) {
        let mut connection = None;
        while !is_over.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(self.rng.u64(..=2 * PACE_MS)));
            connection = connection.or_else(|| connect(self.address, self.uses_w1)).and_then(
                |mut client| {
                    let step = match self.rng.u8(..10) {
                        0 => self.transaction(&mut client),
                        1 => self.pipeline(&mut client, 6),
                        2 if self.rng.u8(..4) == 0 => self.fill_and_trim(&mut client),
                        3 if self.ledger.has_streams => {
                            consume(self.ledger, &mut client, self.node, self.rng.usize(..GROUPS))
                        }
                        _ => self.pipeline(&mut client, 1),
                    };
                    self.ledger.check_no_hang(self.node, step).map(|()| client)
                },
            );
        }
    }

    fn atomic_items(&mut self) -> Vec<Item> {
        let group = self.rng.usize(..GROUPS);
        [Kind::Set, Kind::List, Kind::Counter].map(|kind| self.ledger.new_item(kind, group)).into()
    }

    fn next_request(&mut self) -> (Command, Purpose) {
        let group = self.rng.usize(..GROUPS);
        let key = self.ledger.key(group, "register");
        let request = match self.rng.u8(..22) {
            0..2 => {
                let value = self.ledger.unique();
                // The first group's register is a long string, which is replicated by patches.
                let set = match group {
                    0 => command(&["SETRANGE", &key, "5000", &format!("{value:020}")]),
                    _ => command(&["SET", &key, &value.to_string()]),
                };
                Some((set, Purpose::Register { key, write: Some(value) }))
            }
            2..5 => Some((command(&["GET", &key]), Purpose::Register { key, write: None })),
            5..7 => {
                let items = self.atomic_items();
                let mut eval = command(&["EVAL", SCRIPT, "3"]);
                eval.extend(items.iter().map(|item| item.key.clone()));
                eval.extend(items.iter().map(|item| item.name.clone()));
                Some((eval, Purpose::Add(items)))
            }
            7..10 => self.about_earlier_write(true),
            10..12 => self.about_earlier_write(false),
            12..14 if self.ledger.has_streams => {
                let item = self.ledger.new_item(Kind::Stream, group);
                Some((add(&item), Purpose::Add(vec![item])))
            }
            15..17 => Some(self.on_document(group)),
            14 => Some(self.mset(group)),
            _ => None,
        };
        request.unwrap_or_else(|| {
            let item = self.ledger.new_item(KINDS[self.rng.usize(..KINDS.len())], group);
            (add(&item), Purpose::Add(vec![item]))
        })
    }

    /// A request for a register that is a JSON document.
    fn on_document(&mut self, group: usize) -> (Command, Purpose) {
        let key = self.ledger.key(group, DOCUMENT);
        let write = self.rng.bool().then(|| self.ledger.unique());
        // JSON.MERGE edits the old document, so no fallback replica runs it.
        let name = if self.rng.bool() { "JSON.SET" } else { "JSON.MERGE" };
        let request = match write {
            Some(value) => command(&[name, &key, "$", &format!(r#"{{"value":{value}}}"#)]),
            None => command(&["JSON.GET", &key, "value"]),
        };
        (request, Purpose::Register { key, write })
    }

    fn mset(&mut self, group: usize) -> (Command, Purpose) {
        let count = self.rng.usize(2..=5);
        let items: Vec<Item> = (0..count).map(|_| self.ledger.new_item(Kind::Key, group)).collect();
        let mut mset = command(&["MSET"]);
        mset.extend(items.iter().flat_map(|item| [item.key.clone(), item.name.clone()]));
        let is_atomic =
            self.ledger.setup.is_together && env::var_os("FAULT_UPGRADE_FROM").is_none();
        (mset, if is_atomic { Purpose::Add(items) } else { Purpose::AddEach(items) })
    }

    /// Removes or looks for the items of an acknowledged write of any client.
    fn about_earlier_write(&mut self, removes: bool) -> Option<(Command, Purpose)> {
        let mut entries = self.ledger.entries();
        let count = entries.writes.len();
        let end = if self.rng.u8(..5) == 0 { count.min(CANDIDATES) } else { count };
        let index = self.rng.choice(end.saturating_sub(CANDIDATES)..end)?;
        let write = &mut entries.writes[index];
        let command = match (&write.items[..], removes) {
            _ if write.call.outcome != Outcome::Acknowledged => None,
            ([item], false) => probe(item),
            ([item], true) => remove(item),
            (items, false) => on_all_keys(self.rng.choice(["MGET", "EXISTS", "TOUCH"])?, items),
            // At level `eventual`, repair may have brought the coordinator only some of the keys.
            (_, true) if !self.ledger.setup.is_quorum => None,
            (items, true) => on_all_keys(self.rng.choice(["DEL", "UNLINK"])?, items),
        };
        if !removes {
            return Some((command?, Purpose::Probe(index)));
        }
        let command = command.filter(|_| write.removal.is_none())?;
        write.removal = Some(self.call(self.ledger.now(), Outcome::Uncertain));
        Some((command, Purpose::Remove(index)))
    }

    fn call(&self, sent: u64, outcome: Outcome) -> Call {
        Call { node: self.node, outcome, sent, answered: self.ledger.now() }
    }

    fn pipeline(&mut self, client: &mut Client, depth: usize) -> io::Result<()> {
        let requests: Vec<_> = (0..depth).map(|_| self.next_request()).collect();
        let mut bytes = Vec::new();
        requests.iter().for_each(|(command, _)| encode(command, &mut bytes));
        let sent = self.ledger.now();
        let mut state = client.send_raw(&bytes);
        for (_, purpose) in requests {
            let mut reply = None;
            state = state.and_then(|()| client.receive()).map(|value| reply = Some(value));
            self.record(purpose, sent, reply);
        }
        state
    }

    /// Adds members with negative scores to a sorted set, and removes them as one range. The items,
    /// whose scores are positive, must stay.
    fn fill_and_trim(&mut self, client: &mut Client) -> io::Result<()> {
        let (key, id) = (self.ledger.key(self.rng.usize(..GROUPS), "zset"), self.ledger.unique());
        let mut fill = command(&["ZADD", &key]);
        fill.extend((1..=150).flat_map(|nth| [format!("-{nth}"), format!("{}:{nth}", id % 4)]));
        client.pipeline([fill, command(&["ZREMRANGEBYSCORE", &key, "-inf", "(0"])]).map(drop)
    }

    fn transaction(&mut self, client: &mut Client) -> io::Result<()> {
        if client.run("MULTI")? != Value::ok() {
            return Ok(());
        }
        let items = self.atomic_items();
        let commands = items.iter().map(add).chain([command(&["EXEC"])]);
        let sent = self.ledger.now();
        let replies = client.pipeline(commands);
        let reply = replies.as_ref().ok().and_then(|replies| {
            // EXECABORT stands for the error of a queued command.
            let error = replies.iter().find(|reply| reply.error_code().is_some());
            error.or(replies.last()).cloned()
        });
        self.record(Purpose::Add(items), sent, reply);
        replies.map(drop)
    }

    fn record(&self, purpose: Purpose, sent: u64, reply: Option<Value>) {
        let is_error = |value: &Value| value.error_code().is_some();
        let (outcome, is_expected) = match &reply {
            None => (Outcome::Uncertain, true),
            Some(reply @ Value::Error(_)) => {
                Outcome::of(reply).map_or((Outcome::Uncertain, false), |outcome| (outcome, true))
            }
            Some(Value::Array(replies)) => (Outcome::Acknowledged, !replies.iter().any(is_error)),
            Some(reply) => (Outcome::Acknowledged, *reply != Value::NilArray),
        };
        let call = self.call(sent, outcome);
        let entries = &mut *self.ledger.entries();
        if !is_expected {
            entries.violations.push(format!("{purpose:?} was answered {reply:?}: {call:?}"));
        }
        match outcome {
            Outcome::Acknowledged => entries.counts.acknowledged += 1,
            Outcome::Rejected => entries.counts.rejected += 1,
            Outcome::Uncertain => entries.counts.uncertain += 1,
        }
        let answer = reply.filter(|_| outcome == Outcome::Acknowledged);
        let is_absent = answer.as_ref().map(|v| match v {
            Value::Array(_) | Value::Integer(_) => found_keys(v) == 0,
            _ => v.is_nil(),
        });
        let is_part_of = |write: &Write| {
            answer.as_ref().is_some_and(|v| (1..write.items.len()).contains(&found_keys(v)))
        };
        // Only level `quorum` promises that a request sees the writes acknowledged before it.
        let is_strict = self.ledger.setup.is_quorum;
        match purpose {
            Purpose::Add(items) => entries.writes.push(Write { items, call, removal: None }),
            Purpose::AddEach(items) => {
                let write = |item| Write { items: vec![item], call, removal: None };
                entries.writes.extend(items.into_iter().map(write));
            }
            Purpose::Remove(index) => {
                let write = &mut entries.writes[index];
                let has_missed = is_absent == Some(true);
                if (has_missed || is_part_of(write)) && is_strict {
                    entries.violations.push(format!("stale removal {call:?} of {write:?}"));
                }
                let outcome = if has_missed { Outcome::Rejected } else { outcome };
                write.removal = Some(Call { outcome, ..call });
            }
            Purpose::Probe(index) => {
                let write = &entries.writes[index];
                let removal = write.removal.filter(|call| call.outcome != Outcome::Rejected);
                let is_removed = removal.is_some_and(|removal| {
                    removal.outcome == Outcome::Acknowledged && removal.answered < sent
                });
                let is_stale = match is_absent {
                    Some(true) => removal.is_none(),
                    Some(false) => is_removed || removal.is_none() && is_part_of(write),
                    None => false,
                };
                if is_stale && is_strict {
                    entries.violations.push(format!("stale read {call:?} of {write:?}"));
                }
            }
            Purpose::Register { key, write: Some(value) } => {
                let op = RegisterRecord { key, is_write: true, value: Some(value), call };
                entries.registers.push(op);
            }
            Purpose::Register { key, write: None } => {
                let read = answer.map(|value| register_value(&value));
                let op = read.map(|value| RegisterRecord { key, is_write: false, value, call });
                entries.registers.extend(op);
            }
        }
    }
}

/// What a register holds. Text that is no number becomes 0, which is never written.
pub(crate) fn register_value(reply: &Value) -> Option<u64> {
    let number = |text: &str| {
        let in_document = text.strip_prefix(r#"{"value":"#).and_then(|rest| rest.strip_suffix('}'));
        in_document.unwrap_or(text.trim_start_matches('\0')).parse().unwrap_or(0)
    };
    (!reply.is_nil()).then(|| number(&text(reply)))
}
