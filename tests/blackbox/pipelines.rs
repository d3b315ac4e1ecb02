//! Pipelines in a cluster: requests go side by side, and each client sees its keys change in the
//! order of its requests.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// Commands in one pipeline.
const DEPTH: usize = 16;

fn count(client: &mut Client, field: &str) -> u64 {
    client.info("stats", field).expect("an answer").parse().expect("a number")
}

/// Keys of one tag, and commands of one key: what waits for other nodes waits together.
#[test]
fn the_replies_to_a_pipeline_leave_together() {
    let cluster = Cluster::start(3, 3, 2, 2);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for command in
            ["SET {t}:# 1", "GET {t}:#", "HSET {t}hash # 1", "HGET {t}hash #", "INCR {t}n"]
        {
            let before = count(&mut client, "total_writes_processed");
            for batch in 0..50 {
                let words = |i: usize| command.replace('#', &(batch * DEPTH + i).to_string());
                let all = (0..DEPTH).map(|i| words(i).split(' ').map(str::to_owned).collect());
                for reply in client.pipeline(all.collect::<Vec<Vec<String>>>()).expect("answers") {
                    assert_eq!(reply.error_code(), None, "{command}: {reply:?}");
                }
            }
            let writes = count(&mut client, "total_writes_processed") - before;
            assert!(writes < 50 * DEPTH as u64 / 2, "n{node}: {command}: {writes} writes");
        }
    }
}

/// What a single Redis would answer, for a client that is alone with its keys.
#[derive(Default)]
struct Model(BTreeMap<String, i64>);

impl Model {
    fn answer(&mut self, name: &str, key: &str, number: i64) -> Value {
        let held = self.0.get(key).copied();
        match name {
            "GET" => held.map_or(Value::Nil, |held| Value::bulk(held.to_string())),
            "SET" => {
                self.0.insert(key.to_owned(), number);
                Value::ok()
            }
            "SETNX" => {
                self.0.entry(key.to_owned()).or_insert(number);
                Value::Integer(i64::from(held.is_none()))
            }
            "INCRBY" => {
                self.0.insert(key.to_owned(), held.unwrap_or(0) + number);
                Value::Integer(held.unwrap_or(0) + number)
            }
            "DEL" => Value::Integer(i64::from(self.0.remove(key).is_some())),
            _ => unreachable!("{name} is not drawn"),
        }
    }
}

/// Pipelines of commands drawn by `seed` on a few keys of one tag; every reply is the model's.
fn play(client: &mut Client, seed: u64, rounds: usize) {
    let mut chance = seed;
    let mut draw = |below: usize| {
        chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (chance >> 33) as usize % below
    };
    let mut model = Model::default();
    for _ in 0..rounds {
        let mut asked = Vec::new();
        while asked.len() < 3 * DEPTH {
            let name = ["GET", "SET", "SETNX", "INCRBY", "DEL"][draw(5)];
            // Runs of one command, as programs send them.
            for _ in 0..=draw(6) {
                asked.push((name, format!("{{{seed}}}{}", draw(3)), draw(1_000) as i64));
            }
        }
        let words = asked.iter().map(|(name, key, number)| match *name {
            "GET" | "DEL" => vec![name.to_string(), key.clone()],
            _ => vec![name.to_string(), key.clone(), number.to_string()],
        });
        let replies = client.pipeline(words.collect::<Vec<_>>()).expect("answers");
        for (at, ((name, key, number), reply)) in asked.iter().zip(replies).enumerate() {
            let right = model.answer(name, key, *number);
            assert_eq!(reply, right, "seed {seed}, {at}: {name} {key} {number} in {asked:?}");
        }
    }
}

#[test]
fn a_pipeline_keeps_the_order_of_each_key() {
    all_play(&Cluster::start(3, 3, 2, 2));
}

#[test]
fn so_do_writes_that_wait_for_their_replicas_together() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    all_play(&cluster);
}

#[test]
fn each_write_of_a_convoy_has_its_reply_and_none_is_acknowledged_without_its_copies() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    let (mut client, mut waiter) = (cluster.client(1), cluster.client(1));
    let all = |lines: &str| -> Vec<Vec<String>> {
        lines.split(", ").map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    };
    assert_eq!(client.say("SET text t").expect("an answer"), Value::ok());
    waiter.send(&["BLPOP", "q", "0"]).expect("it is sent");
    until("it waits", Duration::from_secs(30), || {
        match &*client.info("clients", "blocked_clients").expect("INFO") {
            "1" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    let errors = count(&mut client, "total_error_replies");
    let replies = client
        .pipeline(all("RPUSH text a, RPUSH p a, RPUSH q a, RPUSH q b, RPUSH q c, RPUSH q"))
        .expect("answers");
    assert_eq!([0, 5].map(|at| replies[at].error_code()), [Some("WRONGTYPE"), Some("ERR")]);
    assert_eq!(replies[1..5], [1, 1, 1, 2].map(Value::Integer), "who waits is served in between");
    assert_eq!(waiter.receive().expect("an answer").last_string(), Some(&b"a"[..]));
    assert_eq!(count(&mut client, "total_error_replies") - errors, 2);

    cluster.stop(2);
    cluster.stop(3);
    let replies = client.pipeline(all("SET a 1, SET b 2, SET c 3, ECHO last")).expect("answers");
    let has_failed = |reply: &Value| reply.error_code() == Some("UNCERTAIN") || reply.is_refusal();
    assert!(replies[..3].iter().all(has_failed), "{replies:?}");
    assert_eq!(replies[3], Value::bulk("last"));
}

fn all_play(cluster: &Cluster) {
    let players = (0..12).map(|seed| {
        let mut client = cluster.client(seed as usize % 3 + 1);
        thread::spawn(move || play(&mut client, seed, 40))
    });
    for player in players.collect::<Vec<_>>() {
        player.join().expect("every reply is right");
    }
}
