//! Siblings in a cluster: both sides of a network partition write one key, both values are
//! shown after it heals, and a client that has read both resolves them.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value, quoted};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(20);

/// Returns the values, version vector and context token of a key, retrying until the node can serve
/// it.
fn read_siblings(client: &mut Client, key: &str) -> (Vec<String>, String, String) {
    let text =
        |value: &Value| String::from_utf8_lossy(value.last_string().unwrap_or(b"?")).into_owned();
    until("the key is read", SOON, || match client.run(&format!("KV.GET {key}")).expect("open") {
        Value::Array(flat) => match &flat[..] {
            [_, Value::Array(values), _, _, _, clock, _, token] => {
                Ok((values.iter().map(text).collect(), text(clock), text(token)))
            }
            _ => panic!("KV.GET answered {flat:?}"),
        },
        other => Err(format!("{other:?}")),
    })
}

/// Retries a write until the node's side has a coordinator and enough replicas for it.
fn write(client: &mut Client, words: &str) {
    until("the write is done", SOON, || match client.run(words).expect("open") {
        Value::Simple(_) => Ok(()),
        other => Err(format!("{words}: {other:?}")),
    });
}

/// A key whose coordinator is `node` while all are up.
fn key_coordinated_by(cluster: &Cluster, node: usize) -> String {
    let mut client = cluster.client(node);
    let is_first = |key: &String| {
        let lines = client.run(&format!("KV.EXPLAIN {key}")).expect("an answer").lines();
        let at = lines.iter().position(|line| line.trim() == "\"coordinator\"");
        at.and_then(|at| lines.get(at + 1))
            .is_some_and(|line| line.trim() == quoted(format!("n{node}").as_bytes()))
    };
    (0..1_000).map(|number| format!("letters:{number}")).find(is_first).expect("one of them")
}

#[test]
fn siblings_from_a_partition_are_shown_and_resolved() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1));
        let key = key_coordinated_by(&cluster, 1);
        let mut clients = [1, 2, 3].map(|node| cluster.client(node));
        write(&mut clients[0], &format!("KV.SET {key} A"));
        let (values, clock, before) = read_siblings(&mut clients[1], &key);
        assert_eq!((values, &clock[..]), (vec!["A".to_owned()], "D([n1,1])"));
        write(&mut clients[0], &format!("KV.QUORUM W 3 KV.SET {key} A CONTEXT {before}"));
        let (_, _, before) = read_siblings(&mut clients[0], &key);

        cluster.partition(&[1], &[2, 3]);
        write(&mut clients[0], &format!("KV.SET {key} Aa CONTEXT {before}"));
        write(&mut clients[1], &format!("KV.SET {key} AA CONTEXT {before}"));
        let (left, _, t1) = read_siblings(&mut clients[0], &key);
        let (right, _, t2) = read_siblings(&mut clients[1], &key);
        assert_eq!((left, right), (vec!["Aa".to_owned()], vec!["AA".to_owned()]));
        let compared = clients[2].run(&format!("KV.COMPARE {t1} {t2}")).expect("an answer");
        assert_eq!(compared, Value::Simple("concurrent".to_owned()));
        cluster.heal();

        for client in &mut clients {
            until("both sides' values are there", SOON, || {
                let (mut values, clock, _) = read_siblings(client, &key);
                values.sort();
                let both = values == ["AA", "Aa"] && clock == "D([n1,3],[n2,1])";
                if both { Ok(()) } else { Err(format!("{values:?} {clock}")) }
            });
        }
        let (_, _, both) = read_siblings(&mut clients[2], &key);
        let compared = clients[2].run(&format!("KV.COMPARE {both} {t1}")).expect("an answer");
        assert_eq!(compared, Value::Simple("descends".to_owned()));
        write(&mut clients[2], &format!("KV.QUORUM W 3 KV.SET {key} Aaa CONTEXT {both}"));
        for client in &mut clients {
            let (values, clock, after) = read_siblings(client, &key);
            assert_eq!(values, ["Aaa"], "{clock}");
            let compared = client.run(&format!("KV.COMPARE {both} {after}")).expect("an answer");
            assert_eq!(compared, Value::Simple("precedes".to_owned()));
            assert_eq!(client.run(&format!("GET {key}")).unwrap(), Value::Bulk(b"Aaa".to_vec()));
        }
    });
}

#[test]
fn value_resolved_on_the_other_side_does_not_reappear() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1));
        let key = key_coordinated_by(&cluster, 1);
        let mut clients = [1, 2, 3].map(|node| cluster.client(node));
        cluster.partition(&[1], &[2, 3]);
        write(&mut clients[0], &format!("KV.SET {key} stale"));
        let (_, _, token) = read_siblings(&mut clients[0], &key);
        // The client moves to the other side, which has never received the value that the client read.
        write(&mut clients[1], &format!("KV.SET {key} fresh CONTEXT {token}"));
        cluster.heal();
        for client in &mut clients {
            until("both sides have converged", SOON, || {
                let (values, clock, _) = read_siblings(client, &key);
                // GC may have dropped the history of the replaced value.
                let healed =
                    values == ["fresh"] && ["D([n1,1],[n2,1])", "D([n2,1])"].contains(&&*clock);
                if healed { Ok(()) } else { Err(format!("{values:?} {clock}")) }
            });
        }
    });
}

#[test]
fn siblings_are_the_same_at_level_quorum_and_after_a_restart() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 2, 2);
        let mut client = cluster.client(2);
        write(&mut client, "KV.SET cart A");
        let (_, _, token) = read_siblings(&mut client, "cart");
        write(&mut client, &format!("KV.SET cart Aa CONTEXT {token}"));
        write(&mut cluster.client(3), &format!("KV.SET cart AA CONTEXT {token}"));
        for node in 1..=3 {
            cluster.kill(node);
        }
        for node in 1..=3 {
            cluster.launch(node);
        }
        cluster.await_all();
        let mut client = cluster.client(1);
        let (values, _, both) = read_siblings(&mut client, "cart");
        assert_eq!(values, ["Aa", "AA"]);
        for _ in 0..30 {
            write(&mut client, "KV.SET cart more");
        }
        let reply = client.run("KV.SET cart more").expect("an answer");
        assert!(matches!(&reply, Value::Error(text) if text.starts_with("TOOMANYSIBLINGS ")));
        assert_eq!(client.run(&format!("KV.DEL cart CONTEXT {both}")).unwrap(), Value::Integer(1));
        let (values, _, _) = read_siblings(&mut client, "cart");
        assert_eq!(values.len(), 30);
    });
}
