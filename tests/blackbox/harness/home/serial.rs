//! Clients that draw numbers and take locks. Each reply is judged as it arrives: it must reflect
//! every reply that any client had before the request was sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;

use crate::harness::{PREFIX, WITHIN};
use crate::platform::thread;
use crate::support::client::{Client, Value, text};

const COUNTERS: usize = 4;

#[derive(Debug, Default)]
struct Grants {
    numbers: [BTreeSet<i64>; COUNTERS],
    locks: BTreeSet<usize>,
    replies_by_node: BTreeMap<usize, u64>,
    violation: Option<String>,
}

/// Keys that must behave like those of one Redis, and what was granted of them.
#[derive(Debug)]
pub(super) struct SerialKeys {
    name: String,
    grants: Mutex<Grants>,
}

impl SerialKeys {
    pub(super) fn new(name: String) -> SerialKeys {
        SerialKeys { name, grants: Mutex::default() }
    }

    /// Keys that share their coordinators with all others.
    pub(super) fn counters(&self) -> [String; COUNTERS] {
        std::array::from_fn(|nth| format!("{PREFIX}{{{}:{nth}}}:counter", self.name))
    }

    /// The number of replies that the client at `node` has judged.
    pub(super) fn replies_at(&self, node: usize) -> u64 {
        self.grants.lock().unwrap().replies_by_node.get(&node).copied().unwrap_or(0)
    }

    /// The number of all judged replies, or the first violation.
    pub(super) fn verdict(&self) -> Result<u64, String> {
        let grants = self.grants.lock().unwrap();
        grants.violation.clone().map_or(Ok(grants.replies_by_node.values().sum()), Err)
    }

    /// Sends requests to a node, which must stay up, until `is_over`.
    pub(super) fn run_client(
        &self,
        (node, address): (usize, SocketAddr),
        mut rng: Rng,
        is_over: &AtomicBool,
    ) {
        let mut run = || {
            let connect = || Client::connect_within(address, WITHIN).map_err(|why| why.to_string());
            let mut client = connect()?;
            while !is_over.load(Ordering::SeqCst) {
                let is_judged = match rng.u8(..4) {
                    0 => self.take_lock(&mut client, &mut rng)?,
                    _ => self.count(&mut client, &mut rng)?,
                };
                *self.grants.lock().unwrap().replies_by_node.entry(node).or_default() +=
                    u64::from(is_judged);
                if !is_judged {
                    client = connect()?;
                }
                thread::sleep(Duration::from_millis(rng.u64(..60)));
            }
            Ok::<(), String>(())
        };
        if let Err(why) = run() {
            self.grants.lock().unwrap().violation.get_or_insert(format!("n{node}: {why}"));
        }
    }

    fn take_lock(&self, client: &mut Client, rng: &mut Rng) -> Result<bool, String> {
        let newest = self.grants.lock().unwrap().locks.last().copied().unwrap_or(0);
        let lock = (newest + 3).saturating_sub(rng.usize(..8));
        let key = format!("{PREFIX}{{{}:{}}}:lock:{lock}", self.name, lock % COUNTERS);
        let reply = last_reply(client, vec![vec!["SET", &key, "held", "NX"]])?;
        if reply == Some(Value::ok()) && !self.grants.lock().unwrap().locks.insert(lock) {
            return Err(format!("{key} was granted twice"));
        }
        Ok(reply.is_some())
    }

    fn count(&self, client: &mut Client, rng: &mut Rng) -> Result<bool, String> {
        let nth = rng.usize(..COUNTERS);
        let key = &self.counters()[nth][..];
        let known = self.grants.lock().unwrap().numbers[nth].last().copied().unwrap_or(0);
        let commands = match rng.u8(..5) {
            0 => vec![vec!["INCR", key]],
            1 => vec![vec!["MULTI"], vec!["INCR", key], vec!["EXEC"]],
            2 => vec![vec!["EVAL", "return redis.call('INCR', KEYS[1])", "1", key]],
            _ => vec![vec!["GET", key]],
        };
        match last_reply(client, commands)? {
            None => Ok(false),
            Some(Value::Integer(number)) => {
                let is_new = self.grants.lock().unwrap().numbers[nth].insert(number);
                match is_new && number > known {
                    true => Ok(true),
                    false => Err(format!("{key} handed out {number} again, after {known}")),
                }
            }
            Some(reply) if text(&reply).parse().unwrap_or(0) >= known => Ok(true),
            Some(reply) => Err(format!("{key} reads as {:?} after {known}", reply.lines())),
        }
    }
}

/// The result of the last command; `None` if it was rejected or is uncertain. Connect again then.
pub(super) fn last_reply(
    client: &mut Client,
    commands: Vec<Vec<&str>>,
) -> Result<Option<Value>, String> {
    let mut replies = match client.pipeline(commands) {
        // A node closes the connection if it has lost the reply to a write.
        Err(why) if why.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        replies => replies.map_err(|why| why.to_string())?,
    };
    match replies.pop() {
        Some(reply) if reply.is_rejection() || reply.error_code() == Some("UNCERTAIN") => Ok(None),
        Some(Value::Error(error)) => Err(error),
        Some(Value::Array(mut results)) => Ok(results.pop()),
        reply => Ok(reply),
    }
}
