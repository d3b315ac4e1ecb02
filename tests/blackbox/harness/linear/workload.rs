//! The clients: which requests they choose, and how they record the replies.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;

use crate::harness::PREFIX;
use crate::harness::ledger::Outcome;
use crate::harness::liveness::is_hang;
use crate::platform::thread;
use crate::support::client::{Client, Value, encode};

use super::backup;
use super::history::{BALANCE_LIMIT, History, Key, KeySet, Op, Step, Version, Workload, balance};
use super::requests::{self, Command, Request, command};

/// The mean pause between two steps of a client. Several clusters share the processors.
const PACE_MS: u64 = 10;

/// A tenth of the mean pause between two backups.
const BACKUP_PACE: Duration = Duration::from_millis(40);

/// Number of blobs. Together they exceed `maxmemory`.
const BLOBS: usize = 96;

/// How much earlier than by the clients' clock a lock may expire.
const TTL_SLACK: Duration = Duration::from_millis(50);

/// If no lock has been released by then, locks get the longer TTL and are released at once.
const RELEASE_WITHIN: Duration = Duration::from_secs(60);
const SLOW_LOCK_TTL: Duration = Duration::from_secs(10);

/// What a client does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Mixed,
    /// Only reads, so it keeps asking a deposed leader while the others wait for their writes.
    Reader,
    /// Is blocked on an empty queue most of the time.
    Consumer,
    Blobs,
    Backups,
}

/// What clients may expect in a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// A request that waits longer hangs.
    pub(crate) reply_within: Duration,
    pub(crate) may_shorten_ttls: bool,
    /// Whether keys outside the prefix, and function libraries, are at level `eventual`.
    pub(crate) is_beside_eventual: bool,
    /// Whether the keys lie in several groups, so that a script can have only one.
    pub(crate) is_sharded: bool,
}

/// A client of one node. It reconnects after a failure and never repeats a request.
#[derive(Debug)]
pub(crate) struct Worker<'a> {
    history: &'a History,
    rules: Rules,
    node: usize,
    address: SocketAddr,
    rng: Rng,
    connection: Option<(u64, Client)>,
    /// The lock that it has acquired last, or may have.
    lock: Option<(KeySet, Version)>,
}

impl<'a> Worker<'a> {
    pub(crate) fn new(
        history: &'a History,
        rules: Rules,
        (node, address): (usize, SocketAddr),
        rng: Rng,
    ) -> Worker<'a> {
        Worker { history, rules, node, address, rng, connection: None, lock: None }
    }

    pub(crate) fn run(mut self, role: Role, is_over: &AtomicBool) {
        while !is_over.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(self.rng.u64(..=2 * PACE_MS)));
            match (role, self.rng.u8(..10)) {
                (Role::Mixed, 0) => drop(self.compare_and_set()),
                (Role::Mixed, 1) => drop(self.transfer()),
                (Role::Backups, 0) => drop(self.back_up()),
                (Role::Backups, _) => thread::sleep(BACKUP_PACE),
                (_, depth) => {
                    let depth = if depth == 2 && role != Role::Consumer { 6 } else { 1 };
                    let requests = (0..depth).map(|_| self.next_request(role)).collect();
                    self.pipeline(requests);
                }
            }
        }
    }

    fn key_set(&mut self, workload: Workload) -> KeySet {
        let is_wide = workload == Workload::Bank && self.rules.is_sharded && self.rng.bool();
        let workload = if is_wide { Workload::WideBank } else { workload };
        let slots = match workload {
            Workload::Blob => BLOBS,
            // Consumers keep the first queue empty, while the second one grows.
            Workload::Queue => 2,
            Workload::Lock => 3,
            _ => 1,
        };
        self.history.key_set(workload, self.rng.usize(..slots))
    }

    /// Two different keys.
    fn two_keys(&mut self, set: KeySet) -> Vec<Key> {
        let mut keys: Vec<Key> = (0..set.workload.keys()).collect();
        self.rng.shuffle(&mut keys);
        keys[..2].to_vec()
    }

    fn next_request(&mut self, role: Role) -> Request {
        use Workload::*;
        let workloads: &[Workload] = match role {
            Role::Mixed => &[Registers, Registers, Counter, Lists, Lists, Lock, Queue, Queue],
            Role::Reader => &[Registers, Bank, Counter, Lists, Lock],
            Role::Blobs => &[Blob],
            Role::Backups => unreachable!("a backup is no single request"),
            Role::Consumer => {
                return requests::take(self.history.key_set(Queue, 0), Some(0.5), self.rng.bool());
            }
        };
        // In a slow cluster, every lock would expire before its client gets to release it.
        let is_release_overdue = self.history.now() > RELEASE_WITHIN
            && self.history.entries().successes.get("lock released").is_none_or(|&it| it == 0);
        if let Some((set, token)) = self.lock.take_if(|_| is_release_overdue) {
            return requests::release(set, token);
        }
        let workload = workloads[self.rng.usize(..workloads.len())];
        let (set, unique) = (self.key_set(workload), self.history.unique());
        let key = self.rng.usize(..workload.keys());
        match (workload, self.rng.u8(..10)) {
            (Registers | Counter | Lock | Blob, 0..2) => requests::get(set, key),
            (Lists, 0) => requests::list_access(set, key, None),
            _ if role == Role::Reader => requests::read_all(set),
            (Registers, 2) if self.rules.is_sharded => requests::read_through_copy(
                set,
                &self.two_keys(set),
                &format!("{PREFIX}copy{unique}"),
            ),
            (Registers, 2..4) => requests::mget(set, self.two_keys(set)),
            (Registers, 4..7) => requests::mset(set, &self.two_keys(set), unique),
            (Registers, 7) => requests::set_get(set, key, unique),
            (Registers | Blob, _) => requests::set(set, key, unique),
            (Counter, _) => requests::increment(set),
            (Lists, 1..3) => requests::list_access(set, key, Some(unique)),
            (Lists, _) => {
                let (count, rng) = (self.rng.usize(2..5), &mut self.rng);
                let access =
                    |_| (rng.usize(..Lists.keys()), rng.bool().then(|| self.history.unique()));
                let accesses: Vec<_> = (0..count).map(access).collect();
                requests::list_accesses(set, &accesses, !self.rules.is_sharded, rng)
            }
            // Half of the locks are left to expire.
            (Lock, choice) => match self.lock.take().filter(|_| choice < 6) {
                Some((set, token)) => requests::release(set, token),
                None => {
                    let ttl = Duration::from_millis([100, 300, 1_500][self.rng.usize(..3)]);
                    let ttl = if is_release_overdue { SLOW_LOCK_TTL } else { ttl };
                    let is_reliable = !self.rules.may_shorten_ttls;
                    let guaranteed = if is_reliable { ttl - TTL_SLACK } else { Duration::ZERO };
                    requests::acquire(set, unique, ttl, guaranteed)
                }
            },
            (Queue, 0..6) => requests::push(set, unique),
            (Queue, choice) => requests::take(set, (choice < 8).then_some(0.02), self.rng.bool()),
            (Bank | WideBank, _) => unreachable!("only readers draw the bank"),
        }
    }

    fn compare_and_set(&mut self) -> Option<Vec<Step>> {
        let (set, unique) = (self.key_set(Workload::Registers), self.history.unique());
        let keys = self.two_keys(set);
        if self.rng.bool() {
            // One key is only watched, which invites write skew.
            let reads = self.watch(set, &keys)?;
            return self.call(requests::watched(set, reads, &[(keys[0], unique)]));
        }
        let [Step::Read(key, old)] = self.call(requests::get(set, keys[0]))?[..] else {
            unreachable!("GET reads one key")
        };
        self.call(requests::swap(set, key, old, unique))
    }

    fn transfer(&mut self) -> Option<Vec<Step>> {
        let set = self.key_set(Workload::Bank);
        let keys = self.two_keys(set);
        let reads = self.watch(set, &keys)?;
        let [Step::Read(from, source), Step::Read(to, target)] = reads[..] else {
            unreachable!("MGET reads two keys")
        };
        let (source, target) = (balance(source), balance(target));
        // Only a bank that has gone wrong could reach the limit.
        let amount = self.rng.u64(..=source.min(BALANCE_LIMIT - 1 - target));
        let stamp = self.history.unique() * BALANCE_LIMIT;
        let writes = [(from, stamp + source - amount), (to, stamp + target + amount)];
        self.call(requests::watched(set, reads, &writes))
    }

    /// Takes a backup. It counts as one read of each bank.
    fn back_up(&mut self) -> Option<()> {
        let sets = [Workload::Bank, Workload::WideBank].map(|it| self.history.key_set(it, 0));
        let (connection, sent) = (self.connect()?.0, self.history.now());
        self.unrecorded(&command("KV.BACKUP START"))?.error_code().is_none().then_some(())?;
        let read = backup::read_strings(&mut self.connection.as_mut()?.1);
        let strings = read.map_err(|error| self.disconnect(&error, "KV.BACKUP NEXT")).ok()??;
        for set in sets {
            let value = |key| strings.get(set.key(key).as_bytes()).map_or(Value::Nil, Value::bulk);
            let reply = Value::Array((0..set.workload.keys()).map(value).collect());
            self.record(
                requests::backup(set),
                connection,
                sent,
                Some(vec![reply]),
                "backup".into(),
            );
        }
        Some(())
    }

    /// Watches keys and reads them. On success the connection is still the same.
    fn watch(&mut self, set: KeySet, keys: &[Key]) -> Option<Vec<Step>> {
        let watch = command(&format!("WATCH {}", requests::names(set, keys)));
        let is_watching = self.unrecorded(&watch)? == Value::ok();
        let reads = is_watching.then(|| self.call(requests::mget(set, keys.to_vec()))).flatten();
        // A write at another level that follows the reads may close the connection.
        let reads = reads.filter(|_| self.connection.is_some());
        if reads.is_none() {
            self.unrecorded(&command("UNWATCH"));
        }
        reads
    }

    /// Sends a command that is not part of the history.
    fn unrecorded(&mut self, command: &Command) -> Option<Value> {
        let reply = self.connect()?.1.call(command);
        let text = describe(std::slice::from_ref(command));
        let reply = reply.map_err(|error| self.disconnect(&error, &text)).ok()?;
        if reply.error_code().is_some() && self.failure(&reply).is_none() {
            self.violation(format!("unexpected reply: n{}: {text} → {reply:?}", self.node));
        }
        Some(reply)
    }

    fn connect(&mut self) -> Option<&mut (u64, Client)> {
        if self.connection.is_none() {
            let client = Client::connect_within(self.address, self.rules.reply_within).ok()?;
            self.connection = Some((self.history.unique(), client));
        }
        self.connection.as_mut()
    }

    fn disconnect(&mut self, error: &io::Error, request: &str) {
        if self.connection.take().is_some() && is_hang(error) {
            let (node, limit, now) = (self.node, self.rules.reply_within, self.history.now());
            self.violation(format!(
                "a request hung for {limit:?} until {now:.3?}: n{node}: {request}"
            ));
        }
    }

    fn violation(&self, text: String) {
        self.history.entries().violations.push(text);
    }

    /// Sends a request, and returns what it did if it was acknowledged.
    pub(crate) fn call(&mut self, request: Request) -> Option<Vec<Step>> {
        self.pipeline(vec![request])
    }

    /// Sends requests in one write, and returns what the last did if it was acknowledged.
    fn pipeline(&mut self, requests: Vec<Request>) -> Option<Vec<Step>> {
        let history = self.history;
        // A write at another level shares the pipeline. Its reply must not overtake the others.
        let tag = (self.rules.is_beside_eventual && self.rng.bool()).then(|| history.unique());
        let other = tag.map(|tag| command(&format!("SET other:{} {tag}", tag % 64)));
        let mut bytes = Vec::new();
        let commands = requests.iter().flat_map(|request| &request.commands).chain(&other);
        commands.for_each(|command| encode(command, &mut bytes));

        let connection = self.connect()?.0;
        let sent = history.now();
        if let Err(error) = self.connect()?.1.send_raw(&bytes) {
            self.disconnect(&error, &describe(&requests[0].commands));
        }
        let mut last = None;
        for request in requests {
            let text = describe(&request.commands);
            let replies = request.commands.iter().map(|_| self.receive(&text)).collect();
            last = self.record(request, connection, sent, replies, text);
        }
        if other.is_some()
            && let Some(reply) = self.receive("SET other")
            && reply != Value::ok()
            && self.failure(&reply).is_none()
        {
            self.violation(format!("unexpected reply: n{}: SET other → {reply:?}", self.node));
        }
        last
    }

    fn receive(&mut self, request: &str) -> Option<Value> {
        let reply = self.connection.as_mut()?.1.receive();
        reply.map_err(|error| self.disconnect(&error, request)).ok()
    }

    /// What an error means, if a node may answer it.
    fn failure(&self, reply: &Value) -> Option<Outcome> {
        let Value::Error(text) = reply else { return None };
        let lacks_library = self.rules.is_beside_eventual && text == "ERR Function not found";
        if lacks_library { Some(Outcome::Rejected) } else { Outcome::of(reply) }
    }

    /// The outcome of a request with these replies, and its steps if it was acknowledged. `None`
    /// if the replies are impossible.
    fn interpret(&self, request: &Request, replies: &[Value]) -> Option<(Outcome, Vec<Step>)> {
        let (last, queueing) = replies.split_last()?;
        // A node that has not joined yet rejects even MULTI.
        if replies.iter().all(Value::is_rejection) {
            return Some((Outcome::Rejected, request.intent.clone()));
        }
        for (nth, reply) in queueing.iter().enumerate() {
            if *reply != Value::Simple(if nth == 0 { "OK" } else { "QUEUED" }.to_owned()) {
                let is_aborted = reply.is_rejection() && last.error_code() == Some("EXECABORT");
                return (nth > 0 && is_aborted)
                    .then(|| (Outcome::Rejected, request.intent.clone()));
            }
        }
        match self.failure(last) {
            Some(outcome) => Some((outcome, request.intent.clone())),
            None => Some((Outcome::Acknowledged, (request.parse)(last)?)),
        }
    }

    fn record(
        &mut self,
        request: Request,
        connection: u64,
        sent: Duration,
        replies: Option<Vec<Value>>,
        text: String,
    ) -> Option<Vec<Step>> {
        let answered = self.history.now();
        let meaning = replies.as_ref().map(|replies| self.interpret(&request, replies));
        let is_impossible = matches!(meaning, Some(None));
        let shown = match &replies {
            None => "no reply".to_owned(),
            Some(all) if is_impossible => all.iter().map(show).collect::<Vec<_>>().join("; "),
            Some(all) => all.last().map(show).unwrap_or_default(),
        };
        let unknown = || (Outcome::Uncertain, request.intent.clone());
        let (outcome, steps) = meaning.flatten().unwrap_or_else(unknown);
        let text = format!("{text} → {shown}");
        let op = Op { node: self.node, connection, sent, answered, outcome, steps, text };
        if is_impossible {
            self.violation(format!("unexpected reply: {op}"));
        }
        if let [Step::Acquire(token, _)] = op.steps[..] {
            self.lock = Some((request.set, token));
        }
        let has_worked = request.intent.is_empty() || op.steps.iter().any(Step::is_write);
        *self.history.entries().successes.entry(request.name).or_default() +=
            u64::from(op.is_acknowledged() && has_worked);
        let steps = op.is_acknowledged().then(|| op.steps.clone());
        self.history.record(request.set, op);
        steps
    }
}

/// Commands for a report, without the text of scripts and the padding of blobs.
fn describe(commands: &[Command]) -> String {
    let words = |command: &Command| command.iter().map(|word| abridge(word)).collect::<Vec<_>>();
    commands.iter().map(|command| words(command).join(" ")).collect::<Vec<_>>().join("; ")
}

fn abridge(bytes: &[u8]) -> String {
    match bytes.iter().position(|&byte| byte == b' ') {
        Some(end) => format!("{}…", bytes[..end].escape_ascii()),
        None => bytes.escape_ascii().to_string(),
    }
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Array(items) => {
            format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        Value::Bulk(bytes) => abridge(bytes),
        other => other.lines().join(" "),
    }
}
