//! Numbered databases (SELECT): each has its own keys, through any node and after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(20);

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

/// Returns a client of `node` that has selected `database`.
fn client_in(cluster: &Cluster, node: usize, database: u8) -> Client {
    let mut client = cluster.client(node);
    assert_eq!(run(&mut client, &format!("SELECT {database}")), Value::ok());
    client
}

fn keys(client: &mut Client) -> BTreeSet<String> {
    let Value::Array(keys) = run(client, "KEYS *") else { panic!("no list") };
    let names = keys.iter().filter_map(Value::last_string);
    names.map(|name| String::from_utf8(name.to_vec()).expect("UTF-8")).collect()
}

/// Expected contents of each database.
type Model = BTreeMap<(u8, String), String>;

/// Runs a random command through a random node and checks the reply against the model.
fn step(rng: &mut Rng, clients: &mut [Client], model: &mut Model) {
    let at = rng.usize(..clients.len());
    let client = &mut clients[at];
    let (database, other) = (rng.u8(..3), rng.u8(..3));
    let [key, target] = [0, 1].map(|_| format!("{{t}}{}", rng.u8(..4)));
    let model_key = (database, key.clone());
    let mut ask = |words: &str| {
        let select = format!("SELECT {database}");
        let requests = [select.as_str(), words].map(|words| words.split(' ').collect::<Vec<_>>());
        client.pipeline(requests).expect("answers").pop().expect("two")
    };
    let stored = model.get(&model_key).cloned();
    match rng.u8(..6) {
        0 | 1 => {
            let value = rng.u32(..).to_string();
            assert_eq!(ask(&format!("SET {key} {value}")), Value::ok());
            model.insert(model_key, value);
        }
        2 => {
            let there = model.remove(&model_key).is_some();
            assert_eq!(ask(&format!("DEL {key}")), Value::Integer(there.into()));
        }
        3 if other != database => {
            let moves = stored.is_some() && !model.contains_key(&(other, key.clone()));
            assert_eq!(ask(&format!("MOVE {key} {other}")), Value::Integer(moves.into()));
            if let Some(value) = stored.filter(|_| moves) {
                model.remove(&model_key);
                model.insert((other, key), value);
            }
        }
        4 if (other, &target) != (database, &key) => {
            let copy = format!("COPY {key} {target} DB {other} REPLACE");
            assert_eq!(ask(&copy), Value::Integer(stored.is_some().into()));
            model.extend(stored.map(|value| ((other, target), value)));
        }
        _ => assert_eq!(ask(&format!("GET {key}")), stored.map_or(Value::Nil, Value::bulk)),
    }
}

#[test]
fn three_nodes_agree_on_every_database() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 2, 2);
        let mut rng = Rng::with_seed(16);
        let mut model = Model::new();
        let mut clients: Vec<Client> = (1..=3).map(|node| cluster.client(node)).collect();
        for _ in 0..2_000 {
            step(&mut rng, &mut clients, &mut model);
        }
        model.extend([((1, "last".to_owned()), "1".to_owned())]);
        assert_eq!(run(&mut client_in(&cluster, 1, 1), "SET last 1"), Value::ok());
        let check = |cluster: &Cluster| {
            for (node, database) in
                (1..=3).flat_map(|node| (0..3).map(move |database| (node, database)))
            {
                let stored = model.iter().filter(|((of, _), _)| *of == database);
                let stored: BTreeMap<&str, &str> =
                    stored.map(|((_, key), value)| (key.as_str(), value.as_str())).collect();
                let mut client = client_in(cluster, node, database);
                until("the node has received every write", SOON, || {
                    let expected = stored.keys().map(|key| (*key).to_owned()).collect();
                    let found = keys(&mut client);
                    let count = run(&mut client, "DBSIZE");
                    match found == expected && count == Value::Integer(stored.len() as i64) {
                        true => Ok(()),
                        false => Err(format!("{found:?} for {expected:?}, {count:?}")),
                    }
                });
                for (key, value) in stored {
                    assert_eq!(run(&mut client, &format!("GET {key}")), Value::bulk(value));
                }
            }
        };
        check(&cluster);
        cluster.kill(2);
        cluster.restart(2);
        cluster.await_all();
        check(&cluster);
        let mut flushed = client_in(&cluster, 3, 1);
        assert_eq!(run(&mut flushed, "FLUSHDB"), Value::ok());
        model.retain(|(database, _), _| *database != 1);
        check_after_flush(&cluster, &model);
    });
}

fn check_after_flush(cluster: &Cluster, model: &Model) {
    for (node, database) in (1..=3).flat_map(|node| (0..3).map(move |database| (node, database))) {
        let stored = model.keys().filter(|(of, _)| *of == database).count();
        let mut client = client_in(cluster, node, database);
        until("only that database is empty", SOON, || match run(&mut client, "DBSIZE") {
            Value::Integer(count) if count == stored as i64 => Ok(()),
            other => Err(format!("{other:?} for {stored} in {database}")),
        });
    }
}

#[test]
fn blocked_client_is_not_served_from_another_database() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        let mut waiting = client_in(&cluster, 1, 3);
        waiting.send(&["BLPOP", "q", "0"]).expect("open");
        until("it waits", SOON, || {
            let reply = (1..=3).map(|node| {
                cluster.client(node).info("clients", "coordinated_waits").expect("an answer")
            });
            if reply.into_iter().any(|waits| waits == "1") {
                Ok(())
            } else {
                Err("no client is blocked".to_owned())
            }
        });
        let mut first = cluster.client(2);
        assert_eq!(run(&mut first, "RPUSH q wrong"), Value::Integer(1));
        assert_eq!(run(&mut client_in(&cluster, 3, 2), "RPUSH q wrong"), Value::Integer(1));
        // A list copied into the blocked client's database serves it.
        assert_eq!(run(&mut first, "RPUSH {q}other right"), Value::Integer(1));
        assert_eq!(run(&mut first, "COPY {q}other q DB 3"), Value::Integer(1));
        let served = Value::Array(vec![Value::bulk("q"), Value::bulk("right")]);
        assert_eq!(waiting.receive().expect("an answer"), served);
        assert_eq!(run(&mut first, "LLEN q"), Value::Integer(1));
    });
}

/// A key of database 0 may have the name under which another database's key is stored.
#[test]
fn key_names_never_collide_across_databases() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let (mut first, mut third) = (cluster.client(1), client_in(&cluster, 1, 3));
        let stored = b"\xff{\xeb\x1f}\x03foo";
        for round in 0..2 {
            assert_eq!(first.call(&[&b"SET"[..], stored, b"0"]).unwrap(), Value::ok());
            assert_eq!(run(&mut third, "EXISTS foo"), Value::Integer(round));
            assert_eq!(run(&mut third, "SET foo 3"), Value::ok());
            assert_eq!(first.call(&[&b"GET"[..], stored]).unwrap(), Value::bulk("0"));
            assert_eq!(run(&mut third, "GET foo"), Value::bulk("3"));
            assert_eq!(run(&mut first, "KEYS *"), Value::Array(vec![Value::bulk(stored)]));
            assert_eq!(run(&mut third, "KEYS *"), Value::Array(vec![Value::bulk("foo")]));
        }
        assert_eq!(run(&mut first, "FLUSHDB"), Value::ok());
        assert_eq!(run(&mut third, "GET foo"), Value::bulk("3"));
    });
}

#[test]
fn swapdb_is_not_supported() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let reply = run(&mut cluster.client(1), "SWAPDB 0 1");
        assert!(reply.text().contains("ERR SWAPDB is not supported"), "{reply:?}");
    });
}

#[test]
fn dbsize_leaves_out_expired_keys_that_are_still_stored() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 32"));
        cluster.await_settled();
        // Without this node no GC watermark rises, so expired keys are stored for ten seconds.
        cluster.kill(3);
        let mut client = cluster.client(2);
        let mut run = |words: &str| client.run(words).expect("an answer");
        for words in
            ["SET other 1 PX 50", "SELECT 5", "SET kept 1", "SET a 1 PX 50", "SET b 1 PX 50"]
        {
            assert_eq!(run(words), Value::ok());
        }
        until("only one key is counted", Duration::from_secs(8), || {
            let alone = run("DBSIZE");
            let queued = ["MULTI", "DBSIZE", "EXEC"].map(&mut run);
            let is_right =
                alone == Value::Integer(1) && queued[2] == Value::Array(vec![alone.clone()]);
            if is_right { Ok(()) } else { Err(format!("{alone:?}, {queued:?}")) }
        });
        assert_eq!(run("SET a again"), Value::ok());
        let queued = ["MULTI", "DBSIZE", "EXEC"].map(&mut run);
        assert_eq!(queued[2], Value::Array(vec![Value::Integer(2)]));
    });
}

#[test]
fn randomkey_reaches_every_key_of_every_linear_group() {
    simulate(|| {
        for layout in ["together", "spread"] {
            let args = format!("--level linear --layout {layout} --vnodes 16");
            let cluster = Cluster::with(Options::new(3, 3, 2, 2).together().args(&args));
            let mut client = client_in(&cluster, 2, 0);
            let set = |nth: usize| ["SET", &format!("key:{nth}"), "v"].map(str::to_owned).to_vec();
            client.pipeline((0..20).map(set)).expect("answers");
            let drawn = client.pipeline((0..1_500).map(|_| vec!["RANDOMKEY".to_owned()]));
            let drawn = BTreeSet::from_iter(drawn.expect("answers").iter().map(Value::text));
            assert!(drawn.len() == 20 && drawn.iter().all(|it| it.contains("key:")), "{drawn:?}");
        }
    });
}

#[test]
fn randomkey_reaches_every_key_of_its_database_among_many_of_another() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let (mut many, mut few) = (client_in(&cluster, 1, 0), client_in(&cluster, 1, 1));
        let set = |nth: usize| ["SET", &format!("{{t}}{nth}"), "v"].map(str::to_owned).to_vec();
        many.pipeline((0..5_000).map(set)).expect("answers");
        few.pipeline((5_000..5_004).map(set)).expect("answers");
        let draw = |client: &mut Client| -> BTreeSet<String> {
            let drawn = client.pipeline((0..400).map(|_| vec!["RANDOMKEY".to_owned()]));
            let name =
                |key: &Value| String::from_utf8(key.last_string().unwrap().to_vec()).unwrap();
            drawn.expect("answers").iter().map(name).collect()
        };
        assert_eq!(draw(&mut few), keys(&mut few));
        let drawn = draw(&mut many);
        assert!(drawn.len() > 300 && drawn.is_subset(&keys(&mut many)), "{drawn:?}");
    });
}
