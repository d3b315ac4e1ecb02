//! A write load that may be interrupted at any time, with a model of the values that each key may
//! have afterwards.
//!
//! Every writer has its own keys, so the allowed values are known exactly:
//!
//! ```text
//!  sent:     SET 1   SET 2   DEL   SET 3 │ connection lost
//!  replies:  OK      OK                  │
//!            allowed:  2 (acknowledged), nothing, 3 (sent later, no reply)
//! ```
//!
//! Invariant: a key's `KeyModel::in_doubt` lists, in the order sent, the writes after the last
//! acknowledged one that were neither acknowledged nor rejected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::client::{Client, Value, encode};
use super::filler::{compressible, noise};

/// Commands in one pipeline.
const BATCH: usize = 16;

/// String keys per writer: enough for old values to lie deep in the WAL.
const STRINGS: usize = 1_500;

/// The same in a cluster, where reading them all takes longer.
const CLUSTER_STRINGS: usize = 400;

/// Half of all writes go to this many keys.
const HOT_STRINGS: usize = 40;

const COUNTERS: usize = 12;

/// One value in this many has a TTL of one hour.
const TTL_EVERY: u64 = 7;

/// The consistency guarantee that keys are checked against.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Guarantee {
    /// A single node: every reply is checked, and a value seen after a restart must stay.
    SingleNode,
    /// R + W > N: every later request sees an acknowledged write. Writes without a reply may appear
    /// later.
    Quorum,
    /// R + W ≤ N: no acknowledged write is lost unless a later write saw it. After a coordinator
    /// dies, its successor may not have seen the last writes yet, and a delete that it runs then
    /// leaves them. A later SET still wins over them, until a delete removes what it has seen.
    Eventual,
}

/// A write, identified by its sequence number at the writer. The number determines the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Write {
    Set(u64),
    Delete(u64),
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct KeyModel {
    acknowledged: Write,
    in_doubt: Vec<Write>,
    /// Earlier writes that the acknowledged one, a delete, may not have seen.
    unseen: Vec<Write>,
    /// Writes that later writes may not have seen, and that may therefore be their siblings: those
    /// since the last convergence, and those of the period before it. A SET wins over them; a
    /// delete uncovers them.
    concurrent: [Vec<Write>; 2],
}

impl KeyModel {
    fn absent() -> KeyModel {
        let concurrent = [vec![], vec![]];
        KeyModel { acknowledged: Write::Delete(0), in_doubt: vec![], unseen: vec![], concurrent }
    }

    fn acknowledge(&mut self, write: Write, judge: Guarantee) {
        let at = self.in_doubt.iter().position(|&sent| sent == write).expect("it was sent");
        let unanswered = self.in_doubt.drain(..=at).take(at);
        match judge {
            Guarantee::SingleNode => drop(unanswered),
            // A write without a reply may still arrive, when a dead coordinator returns.
            Guarantee::Quorum => self.concurrent[0].extend(unanswered),
            Guarantee::Eventual => self.concurrent[0].extend(unanswered.chain([self.acknowledged])),
        }
        match write {
            Write::Set(_) => self.unseen.clear(),
            Write::Delete(_) => self.unseen = self.concurrent.concat(),
        }
        self.acknowledged = write;
    }

    fn reject(&mut self, write: Write) {
        let at = self.in_doubt.iter().position(|&sent| sent == write).expect("it was sent");
        self.in_doubt.remove(at);
    }

    /// The write that stored `value`, if that value is allowed.
    fn origin(&self, key: &str, value: &Value) -> Option<Write> {
        let may_be = |write: &Write| match (write, value) {
            (Write::Set(number), Value::Bulk(bytes)) => *bytes == text(key, *number),
            (Write::Delete(_), value) => value.is_nil(),
            _ => false,
        };
        let latest = self.in_doubt.iter().rev().chain([&self.acknowledged]);
        latest.chain(&self.unseen).copied().find(may_be)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct CounterModel {
    acknowledged: i64,
    /// Increments that were sent and not rejected.
    sent: i64,
}

/// The value that write `number` stores in `key`. Lengths vary, and some values are compressible.
fn text(key: &str, number: u64) -> Vec<u8> {
    let len = match number % 16 {
        0 => number * 37 % 6_000,
        1..8 => 200 + number * 7 % 500,
        _ => number % 60,
    } as usize;
    let mut text = format!("{key}={number}:").into_bytes();
    text.extend(if number.is_multiple_of(2) {
        compressible(number, len)
    } else {
        noise(number, len)
    });
    text
}

#[derive(Clone, Copy, Debug)]
enum LoadOp {
    Write(usize, Write),
    Get(usize),
    Increment(usize),
}

/// One client's keys and their allowed values.
#[derive(Debug)]
pub(crate) struct Writer {
    name: String,
    judge: Guarantee,
    strings: Vec<KeyModel>,
    counters: Vec<CounterModel>,
    rng: u64,
    /// Sequence number for writes.
    next: u64,
    /// Number of acknowledged writes.
    pub(crate) acknowledged: u64,
    /// Number of rejected commands, which had no effect.
    pub(crate) rejected: u64,
}

impl Writer {
    pub(crate) fn new(name: &str, judge: Guarantee) -> Writer {
        let strings = if judge == Guarantee::SingleNode { STRINGS } else { CLUSTER_STRINGS };
        let seed = name.bytes().fold(17, |seed: u64, byte| seed * 31 + u64::from(byte));
        Writer {
            name: name.to_owned(),
            judge,
            strings: vec![KeyModel::absent(); strings],
            counters: vec![CounterModel::default(); COUNTERS],
            rng: seed,
            next: 1,
            acknowledged: 0,
            rejected: 0,
        }
    }

    fn draw(&mut self, below: usize) -> usize {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.rng >> 33) as usize % below
    }

    fn key(&self, string: usize) -> String {
        format!("{}:s:{string}", self.name)
    }

    fn counter(&self, counter: usize) -> String {
        format!("{}:c:{counter}", self.name)
    }

    fn next_op(&mut self) -> LoadOp {
        let range = if self.draw(2) == 0 { HOT_STRINGS } else { self.strings.len() };
        let string = self.draw(range);
        self.next += 1;
        match self.draw(16) {
            0..9 => LoadOp::Write(string, Write::Set(self.next)),
            9 => LoadOp::Write(string, Write::Delete(self.next)),
            10..12 => LoadOp::Get(string),
            _ => LoadOp::Increment(self.draw(COUNTERS)),
        }
    }

    /// Records the operation as sent, and encodes it into `out`.
    fn record_request(&mut self, op: LoadOp, out: &mut Vec<u8>) {
        match op {
            LoadOp::Write(string, write @ Write::Set(number)) => {
                self.strings[string].in_doubt.push(write);
                let key = self.key(string);
                let value = text(&key, number);
                let (key, hour) = (key.as_bytes(), b"3600000".as_slice());
                if number.is_multiple_of(TTL_EVERY) {
                    encode(&[b"SET", key, &value, b"PX", hour], out);
                } else {
                    encode(&[b"SET", key, &value], out);
                }
            }
            LoadOp::Write(string, write @ Write::Delete(_)) => {
                self.strings[string].in_doubt.push(write);
                encode(&["DEL", &self.key(string)], out);
            }
            LoadOp::Get(string) => encode(&["GET", &self.key(string)], out),
            LoadOp::Increment(counter) => {
                self.counters[counter].sent += 1;
                encode(&["INCR", &self.counter(counter)], out);
            }
        }
    }

    /// Checks and records a reply.
    fn record_reply(&mut self, op: LoadOp, reply: &Value) {
        let key = match op {
            LoadOp::Write(string, _) | LoadOp::Get(string) => self.key(string),
            LoadOp::Increment(counter) => self.counter(counter),
        };
        let is_write = !matches!(op, LoadOp::Get(_));
        let is_single_node = self.judge == Guarantee::SingleNode;
        match (op, reply) {
            (LoadOp::Write(string, write @ Write::Set(_)), Value::Simple(ok)) if ok == "OK" => {
                self.strings[string].acknowledge(write, self.judge);
            }
            (LoadOp::Write(string, write @ Write::Delete(_)), Value::Integer(0 | 1)) => {
                self.strings[string].acknowledge(write, self.judge);
            }
            (LoadOp::Increment(counter), &Value::Integer(total)) => {
                let count = &mut self.counters[counter];
                assert!(total <= count.sent, "{key}: {total} after {count:?}");
                assert!(
                    !is_single_node || total > count.acknowledged,
                    "{key}: {total} after {count:?}"
                );
                count.acknowledged += 1;
            }
            (LoadOp::Get(string), Value::Bulk(_) | Value::Nil) => {
                let model = &self.strings[string];
                assert!(
                    !is_single_node || model.origin(&key, reply).is_some(),
                    "{key} held {reply:?}, may hold {model:?}"
                );
            }
            _ if reply.is_rejection() => self.rejected(op),
            (_, Value::Error(text)) if text.starts_with("UNCERTAIN") => {}
            _ => panic!("{key}: {op:?} was answered {reply:?}"),
        }
        self.acknowledged += u64::from(is_write && reply.error_code().is_none());
    }

    fn rejected(&mut self, op: LoadOp) {
        self.rejected += 1;
        match op {
            LoadOp::Write(string, write) => self.strings[string].reject(write),
            LoadOp::Increment(counter) => self.counters[counter].sent -= 1,
            LoadOp::Get(_) => {}
        }
    }

    /// Sends one pipeline and records the replies. An error means that the connection ended.
    pub(crate) fn batch(&mut self, client: &mut Client) -> std::io::Result<()> {
        let ops: Vec<LoadOp> = (0..BATCH).map(|_| self.next_op()).collect();
        let mut bytes = Vec::new();
        ops.iter().for_each(|&op| self.record_request(op, &mut bytes));
        client.send_raw(&bytes)?;
        for op in ops {
            let reply = client.receive()?;
            self.record_reply(op, &reply);
        }
        Ok(())
    }

    /// Reads every key and describes those with a value that is not allowed. Returns `Err` if a
    /// read was rejected.
    pub(crate) fn check(&mut self, client: &mut Client) -> Result<Vec<String>, String> {
        let mut wrong = Vec::new();
        let strings = self.strings.len();
        for first in (0..strings).step_by(100) {
            let some = first..(first + 100).min(strings);
            let mut bytes = Vec::new();
            for string in some.clone() {
                encode(&["GET", &self.key(string)], &mut bytes);
                encode(&["PTTL", &self.key(string)], &mut bytes);
            }
            client.send_raw(&bytes).map_err(|why| why.to_string())?;
            for string in some {
                let (value, ttl) = (receive_value(client)?, receive_value(client)?);
                wrong.extend(self.judge(string, &value, &ttl));
            }
        }
        for counter in 0..COUNTERS {
            let key = self.counter(counter);
            client.send(&["GET", &key]).map_err(|why| why.to_string())?;
            let (value, count) = (receive_value(client)?, self.counters[counter]);
            let total = match &value {
                Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().unwrap_or(-1),
                _ => i64::from(!value.is_nil()),
            };
            if !(count.acknowledged..=count.sent).contains(&total) {
                wrong.push(format!("{key} is {value:?}, may be {count:?}"));
            }
        }
        Ok(wrong)
    }

    /// Records that every node has all acknowledged writes, so that later writes see them.
    pub(crate) fn record_convergence(&mut self) {
        self.strings.iter_mut().for_each(|model| {
            let [since, before] = &mut model.concurrent;
            *before = std::mem::take(since);
        });
    }

    /// Describes what is wrong with string key `string`, if anything. On a single node, the value
    /// seen now becomes the only allowed one.
    fn judge(&mut self, string: usize, value: &Value, ttl: &Value) -> Option<String> {
        let key = self.key(string);
        let model = &mut self.strings[string];
        let Some(origin) = model.origin(&key, value) else {
            let shown: String = value.lines().concat().chars().take(60).collect();
            return Some(format!("{key} holds {shown}, may hold {model:?}"));
        };
        let is_ttl_right = match (origin, ttl) {
            (Write::Delete(_), Value::Integer(ttl)) => *ttl == -2,
            (Write::Set(number), Value::Integer(ttl)) if number.is_multiple_of(TTL_EVERY) => {
                (1..=3_600_000).contains(ttl)
            }
            (Write::Set(_), Value::Integer(ttl)) => *ttl == -1,
            _ => false,
        };
        if self.judge == Guarantee::SingleNode {
            *model = KeyModel { acknowledged: origin, ..KeyModel::absent() };
        }
        (!is_ttl_right).then(|| format!("{key} of {origin:?} has a PTTL of {ttl:?}"))
    }
}

/// Returns the next reply, or `Err` if the read must be retried.
fn receive_value(client: &mut Client) -> Result<Value, String> {
    match client.receive() {
        Ok(reply) if reply.error_code().is_none() => Ok(reply),
        Ok(reply) => Err(format!("{reply:?}")),
        Err(why) => Err(why.to_string()),
    }
}

/// Writer threads, each with its own connection. They run until disconnected or stopped.
#[derive(Debug)]
pub(crate) struct RunningWriters {
    is_over: Arc<AtomicBool>,
    batches: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Writer>>,
}

impl RunningWriters {
    /// Starts `writers`, assigned to `nodes` round-robin.
    pub(crate) fn start(writers: Vec<Writer>, nodes: &[SocketAddr]) -> RunningWriters {
        let is_over = Arc::new(AtomicBool::new(false));
        let batches = Arc::new(AtomicU64::new(0));
        let thread = |(mut writer, node): (Writer, SocketAddr)| {
            let (is_over, batches) = (Arc::clone(&is_over), Arc::clone(&batches));
            thread::spawn(move || {
                // If the connection fails, nothing was sent.
                let connected = Client::connect_within(node, Duration::from_secs(20));
                let Ok(mut client) = connected else { return writer };
                while !is_over.load(Ordering::SeqCst) && writer.batch(&mut client).is_ok() {
                    batches.fetch_add(1, Ordering::SeqCst);
                }
                writer
            })
        };
        let nodes = nodes.iter().copied().cycle();
        let threads = writers.into_iter().zip(nodes).map(thread).collect();
        RunningWriters { is_over, batches, threads }
    }

    /// Number of pipelines completed so far.
    pub(crate) fn batches(&self) -> u64 {
        self.batches.load(Ordering::SeqCst)
    }

    /// Stops the threads that still run and returns all writers.
    pub(crate) fn finish(self) -> Vec<Writer> {
        self.is_over.store(true, Ordering::SeqCst);
        let join = |thread: JoinHandle<Writer>| thread.join().expect("every answer was right");
        self.threads.into_iter().map(join).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer that sent writes 2, 3 and 4 to key 0. The first was acknowledged; the others got no
    /// reply.
    fn interrupted_writer(judge: Guarantee) -> Writer {
        let mut writer = Writer::new("writer", judge);
        let ops = [2, 3, 4].map(|number| LoadOp::Write(0, Write::Set(number)));
        ops.iter().for_each(|&op| writer.record_request(op, &mut Vec::new()));
        writer.record_reply(ops[0], &Value::ok());
        writer
    }

    fn value_of(number: u64) -> Value {
        Value::Bulk(text("writer:s:0", number))
    }

    #[test]
    fn acknowledged_or_later_write_is_allowed() {
        for number in 2..=4 {
            let mut writer = interrupted_writer(Guarantee::SingleNode);
            assert_eq!(writer.judge(0, &value_of(number), &Value::Integer(-1)), None);
            // Once a single node has returned a value, it must keep returning it.
            let other = if number == 4 { 3 } else { 4 };
            assert!(writer.judge(0, &value_of(other), &Value::Integer(-1)).is_some());
        }
    }

    #[test]
    fn lost_write_is_detected() {
        let mut writer = interrupted_writer(Guarantee::Quorum);
        assert!(writer.judge(0, &Value::Nil, &Value::Integer(-2)).is_some());
        assert!(writer.judge(0, &value_of(1), &Value::Integer(-1)).is_some());
        assert!(writer.judge(0, &Value::bulk("writer:s:0=2"), &Value::Integer(-1)).is_some());
        let with_ttl = writer.judge(0, &value_of(2), &Value::Integer(3_000));
        assert!(with_ttl.is_some(), "a time to live from nowhere");
        writer
            .record_reply(LoadOp::Write(0, Write::Set(3)), &Value::Error("NOQUORUM no".to_owned()));
        assert!(writer.judge(0, &value_of(3), &Value::Integer(-1)).is_some(), "it was refused");
        assert_eq!(writer.judge(0, &value_of(4), &Value::Integer(-1)), None);
    }

    #[test]
    fn unanswered_write_may_arrive_after_a_later_set_was_deleted() {
        let mut writer = interrupted_writer(Guarantee::Quorum);
        for (write, reply) in [(Write::Set(5), Value::ok()), (Write::Delete(6), Value::Integer(1))]
        {
            writer.record_request(LoadOp::Write(0, write), &mut Vec::new());
            writer.record_reply(LoadOp::Write(0, write), &reply);
        }
        let is_allowed =
            |&number: &u64| writer.judge(0, &value_of(number), &Value::Integer(-1)).is_none();
        assert_eq!((2..=5).filter(is_allowed).collect::<Vec<_>>(), [3, 4]);
    }

    #[test]
    fn only_an_eventual_delete_may_leave_an_earlier_value() {
        for (judge, is_left) in [(Guarantee::Eventual, true), (Guarantee::Quorum, false)] {
            let mut writer = interrupted_writer(judge);
            for (write, reply) in
                [(Write::Delete(5), Value::Integer(0)), (Write::Set(6), Value::ok())]
            {
                writer.record_request(LoadOp::Write(0, write), &mut Vec::new());
                writer.record_reply(LoadOp::Write(0, write), &reply);
                let is_fine = writer.judge(0, &value_of(2), &Value::Integer(-1)).is_none();
                assert_eq!(is_fine, is_left && write == Write::Delete(5), "{judge:?} {write:?}");
                // Write 4 never got a reply.
                let is_fine = writer.judge(0, &value_of(4), &Value::Integer(-1)).is_none();
                assert_eq!(is_fine, write == Write::Delete(5), "{judge:?} {write:?}");
            }
        }
    }
}
