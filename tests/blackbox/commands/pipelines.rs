//! Pipelines in a cluster: requests run concurrently, and each client sees its keys change in
//! request order.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// Commands in one pipeline.
const DEPTH: usize = 16;

fn read_stat(client: &mut Client, field: &str) -> u64 {
    client.info("stats", field).expect("an answer").parse().expect("a number")
}

/// Requests that wait for other nodes wait together, even for keys with one hash tag or for a
/// single key.
#[test]
fn pipeline_replies_are_written_in_batches() {
    let cluster = Cluster::start(3, 3, 2, 2);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for command in
            ["SET {t}:# 1", "GET {t}:#", "HSET {t}hash # 1", "HGET {t}hash #", "INCR {t}n"]
        {
            let before = read_stat(&mut client, "total_writes_processed");
            for batch in 0..50 {
                let words = |i: usize| command.replace('#', &(batch * DEPTH + i).to_string());
                let all = (0..DEPTH).map(|i| words(i).split(' ').map(str::to_owned).collect());
                for reply in client.pipeline(all.collect::<Vec<Vec<String>>>()).expect("answers") {
                    assert_eq!(reply.error_code(), None, "{command}: {reply:?}");
                }
            }
            let writes = read_stat(&mut client, "total_writes_processed") - before;
            assert!(writes < 50 * DEPTH as u64 / 2, "n{node}: {command}: {writes} writes");
        }
    }
}

/// The replies of a standalone Redis, for a client that is the only user of its keys.
#[derive(Default)]
struct Model(BTreeMap<String, i64>);

impl Model {
    fn apply(&mut self, name: &str, key: &str, number: i64) -> Value {
        let stored = self.0.get(key).copied();
        match name {
            "GET" => stored.map_or(Value::Nil, |stored| Value::bulk(stored.to_string())),
            "SET" => {
                self.0.insert(key.to_owned(), number);
                Value::ok()
            }
            "SETNX" => {
                self.0.entry(key.to_owned()).or_insert(number);
                Value::Integer(i64::from(stored.is_none()))
            }
            "INCRBY" => {
                self.0.insert(key.to_owned(), stored.unwrap_or(0) + number);
                Value::Integer(stored.unwrap_or(0) + number)
            }
            "DEL" => Value::Integer(i64::from(self.0.remove(key).is_some())),
            _ => unreachable!("{name} is not drawn"),
        }
    }
}

/// Sends pipelines of commands chosen by `seed` on a few keys with one hash tag, and checks every
/// reply against the model.
fn run_model_client(client: &mut Client, seed: u64, rounds: usize) {
    let mut rng = seed;
    let mut draw = |below: usize| {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (rng >> 33) as usize % below
    };
    let mut model = Model::default();
    for _ in 0..rounds {
        let mut requests = Vec::new();
        while requests.len() < 3 * DEPTH {
            let name = ["GET", "SET", "SETNX", "INCRBY", "DEL"][draw(5)];
            // Runs of one command, as programs send them.
            for _ in 0..=draw(6) {
                requests.push((name, format!("{{{seed}}}{}", draw(3)), draw(1_000) as i64));
            }
        }
        let words = requests.iter().map(|(name, key, number)| match *name {
            "GET" | "DEL" => vec![name.to_string(), key.clone()],
            _ => vec![name.to_string(), key.clone(), number.to_string()],
        });
        let replies = client.pipeline(words.collect::<Vec<_>>()).expect("answers");
        for (at, ((name, key, number), reply)) in requests.iter().zip(replies).enumerate() {
            let expected = model.apply(name, key, *number);
            assert_eq!(reply, expected, "seed {seed}, {at}: {name} {key} {number} in {requests:?}");
        }
    }
}

#[test]
fn pipeline_keeps_per_key_order() {
    run_model_clients(&Cluster::start(3, 3, 2, 2));
}

#[test]
fn write_group_keeps_per_key_order() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    run_model_clients(&cluster);
}

#[test]
fn write_group_replies_to_each_write_and_acknowledges_none_without_quorum() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    let (mut client, mut waiter) = (cluster.client(1), cluster.client(1));
    let all = |lines: &str| -> Vec<Vec<String>> {
        lines.split(", ").map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    };
    assert_eq!(client.run("SET text t").expect("an answer"), Value::ok());
    waiter.send(&["BLPOP", "q", "0"]).expect("it is sent");
    until("it waits", Duration::from_secs(30), || {
        match &*client.info("clients", "blocked_clients").expect("INFO") {
            "1" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    let errors = read_stat(&mut client, "total_error_replies");
    let replies = client
        .pipeline(all("RPUSH text a, RPUSH p a, RPUSH q a, RPUSH q b, RPUSH q c, RPUSH q"))
        .expect("answers");
    assert_eq!([0, 5].map(|at| replies[at].error_code()), [Some("WRONGTYPE"), Some("ERR")]);
    assert_eq!(
        replies[1..5],
        [1, 1, 1, 2].map(Value::Integer),
        "the blocked client is served in between"
    );
    assert_eq!(waiter.receive().expect("an answer").last_string(), Some(&b"a"[..]));
    assert_eq!(read_stat(&mut client, "total_error_replies") - errors, 2);

    cluster.freeze_unnoticed(2);
    cluster.freeze_unnoticed(3);
    let replies = client.pipeline(all("SET a 1, SET b 2, SET c 3, ECHO last")).expect("answers");
    let has_failed =
        |reply: &Value| reply.error_code() == Some("UNCERTAIN") || reply.is_rejection();
    assert!(replies[..3].iter().all(has_failed), "{replies:?}");
    assert_eq!(replies[3], Value::bulk("last"));
}

fn run_model_clients(cluster: &Cluster) {
    let threads = (0..12).map(|seed| {
        let mut client = cluster.client(seed as usize % 3 + 1);
        thread::spawn(move || run_model_client(&mut client, seed, 40))
    });
    for handle in threads.collect::<Vec<_>>() {
        handle.join().expect("every reply is right");
    }
}

/// One command, or a whole transaction, on a few keys. No reply depends on time or randomness.
fn draw_commands(random: &mut fastrand::Rng, is_together: bool) -> Vec<Vec<String>> {
    const WRITE: &str = "return redis.call('INCRBY', KEYS[1] .. ARGV[1], 3)";
    const READ: &str = "return redis.call('GET', KEYS[1] .. ARGV[1])";
    let (tag, one, other) = (["{a}", "{b}"][random.usize(..2)], random.u8(..2), random.u8(..2));
    let number = random.u16(..1_000);
    let words = |line: String| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    // A script that the coordinator has not seen yet runs on a thread of its own.
    let comment = if random.bool() { format!(" -- {}", random.u64(..)) } else { String::new() };
    let script = |text: &str| {
        vec!["EVAL".into(), format!("{text}{comment}"), "1".into(), tag.into(), one.to_string()]
    };
    let transaction = |command| vec![words("MULTI".into()), command, words("EXEC".into())];
    vec![match random.u8(..20) {
        0 => words(format!("MSET {tag}{one} {number} {{a}}{other} 0")),
        1 | 2 => words(format!("SET {tag}{one} {number}")),
        3..=5 => words(format!("GET {tag}{one}")),
        6 => words(format!("INCR {tag}{one}")),
        7 => words(format!("DEL {tag}{one} {{a}}{other}")),
        8 => words(format!("MGET {{a}}{one} {{b}}{other}")),
        9 => words(format!("RENAME {tag}{one} {tag}{other}")),
        10 | 11 => script(WRITE),
        12 => script(READ),
        13 => return transaction(script(WRITE)),
        14 => return transaction(words(format!("INCR {tag}{one}"))),
        15 if is_together => return transaction(words("DBSIZE".into())),
        15 | 16 => words("DBSIZE".into()),
        17 => words(format!("KEYS {tag}{one}")),
        18 => words(format!("KV.QUORUM R 2 GET {tag}{one}")),
        _ => words(["FLUSHDB", "READONLY", "READWRITE"][random.usize(..3)].into()),
    }]
}

/// Random pipelines through every node get the same replies as the same commands sent one at a
/// time.
fn assert_pipelines_match_serial_execution(options: Options) {
    let is_together = options.is_together;
    let cluster = Cluster::with(options.args("--vnodes 16"));
    cluster.await_settled();
    for seed in 0..12 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut commands = vec![vec!["FLUSHALL".to_owned()]];
        commands.extend((0..60).flat_map(|_| draw_commands(&mut random, is_together)));
        let node = seed as usize % 3 + 1;
        let pipelined = cluster.client(node).pipeline(commands.clone()).expect("answers");
        let mut client = cluster.client(node);
        for (at, (command, reply)) in commands.iter().zip(pipelined).enumerate() {
            let serial = client.call(command).expect("an answer");
            assert!(!serial.is_rejection(), "{command:?}: {serial:?}");
            assert_eq!(reply, serial, "seed {seed}, n{node}, the last of {:?}", &commands[..=at]);
        }
    }
}

#[test]
fn random_pipelines_match_serial_execution_at_eventual() {
    assert_pipelines_match_serial_execution(Options::new(3, 3, 1, 2).together());
    assert_pipelines_match_serial_execution(Options::new(3, 3, 1, 2));
}

#[test]
fn random_pipelines_match_serial_execution_at_quorum() {
    assert_pipelines_match_serial_execution(Options::new(3, 3, 2, 2).together());
    assert_pipelines_match_serial_execution(Options::new(3, 3, 2, 2));
}

#[test]
fn publish_does_not_overtake_a_forwarded_write() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    let [mut writer, mut subscriber, mut reader] = [2; 3].map(|node| cluster.client(node));
    subscriber.run("SUBSCRIBE changed").expect("an answer");
    // The reader uses this node's own copy, without a round trip that would hide the race.
    assert_eq!(reader.run("READONLY").expect("an answer"), Value::ok());
    for round in 0..50 {
        let pipeline = format!("SET k {round}\r\nPUBLISH changed k\r\n");
        writer.send_raw(pipeline.as_bytes()).expect("it is sent");
        subscriber.receive().expect("a message");
        assert_eq!(reader.run("GET k").expect("an answer"), Value::bulk(round.to_string()));
        assert_eq!(writer.receive().expect("an answer"), Value::ok());
        assert_eq!(writer.receive().expect("an answer"), Value::Integer(1));
    }
}
