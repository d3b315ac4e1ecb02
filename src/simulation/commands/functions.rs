//! Function libraries: a library loaded through any node can be called on every node, across
//! failures and restarts.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

/// Source of a library whose function `name` returns `number`.
fn library(name: &str, number: usize) -> String {
    format!(
        "#!lua name=lib_{name}\nredis.register_function('{name}', function() return {number} end)"
    )
}

fn load(client: &mut Client, name: &str, number: usize) {
    let loaded = client.call(&["FUNCTION", "LOAD", "REPLACE", &library(name, number)]);
    assert_eq!(loaded.expect("an answer"), Value::bulk(format!("lib_{name}")));
}

fn call(client: &mut Client, name: &str) -> Value {
    client.call(&["FCALL", name, "0"]).expect("an answer")
}

#[test]
fn function_name_is_free_once_its_library_drops_it() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut client = cluster.client(1);
        let mut try_load = |library: &str, function: &str| {
            let code =
                format!("redis.register_function('{function}', function() return '{library}' end)");
            let text = format!("#!lua name={library}\n{code}");
            client.call(&["FUNCTION", "LOAD", "REPLACE", &text]).unwrap() == Value::bulk(library)
        };
        assert!(try_load("old", "total") && !try_load("new", "total"));
        assert!(try_load("old", "totals") && try_load("new", "total"));
        assert_eq!(call(&mut client, "TOTAL"), Value::bulk("new"));
        assert_eq!(client.run("FUNCTION DELETE new").unwrap(), Value::ok());
        assert_eq!(call(&mut client, "total").error_code(), Some("ERR"));
        assert_eq!(call(&mut client, "totals"), Value::bulk("old"));
    });
}

#[test]
fn every_node_calls_the_latest_library_loaded_anywhere() {
    simulate(|| {
        // With more nodes than replicas, some nodes store no copy.
        for (nodes, n) in [(3, 3), (4, 2)] {
            let cluster = Cluster::start(nodes, n, 1, 1);
            let mut clients: Vec<Client> = (1..=nodes).map(|node| cluster.client(node)).collect();
            for number in 0..3 * nodes {
                load(&mut clients[number % nodes], "f", number);
                let local_reply = call(&mut clients[number % nodes], "f");
                assert_eq!(
                    local_reply,
                    Value::Integer(number as i64),
                    "the loading client sees the new library"
                );
                for client in &mut clients {
                    until("every node has the new library", WITHIN, || match call(client, "f") {
                        Value::Integer(found) if found == number as i64 => Ok(()),
                        // A node without a copy may use its cached library for a second.
                        other if nodes > n => Err(format!("{other:?}")),
                        other => panic!("{other:?} and not {number}"),
                    });
                }
            }
            assert_eq!(clients[0].run("FUNCTION DELETE lib_f").expect("an answer"), Value::ok());
            assert_eq!(call(&mut clients[0], "f").error_code(), Some("ERR"));
        }
    });
}

#[test]
fn functions_survive_restarts_and_reach_a_node_that_was_down() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        load(&mut cluster.client(1), "before", 1);
        cluster.kill(3);
        until("two nodes agree without the third", WITHIN, || {
            let loaded = cluster
                .client(2)
                .call(&["FUNCTION", "LOAD", "REPLACE", &library("while_away", 2)])
                .expect("an answer");
            if loaded == Value::bulk("lib_while_away") {
                Ok(())
            } else {
                Err(format!("{loaded:?}"))
            }
        });
        cluster.restart(3);
        let mut returned = cluster.client(3);
        assert_eq!(call(&mut returned, "while_away"), Value::Integer(2));
        assert_eq!(call(&mut returned, "before"), Value::Integer(1));
        assert_eq!(returned.run("FLUSHALL").expect("an answer"), Value::ok());
        cluster.await_settled();
        for node in 1..=3 {
            cluster.kill(node);
        }
        for node in 1..=3 {
            cluster.launch(node);
        }
        cluster.await_all();
        for node in 1..=3 {
            let mut client = cluster.client(node);
            assert_eq!(call(&mut client, "before"), Value::Integer(1), "n{node}");
            assert_eq!(call(&mut client, "while_away"), Value::Integer(2), "n{node}");
            assert_eq!(client.run("DBSIZE").expect("an answer"), Value::Integer(0), "n{node}");
            assert!(!client.info("keyspace", "db255").is_ok_and(|found| !found.is_empty()));
        }
    });
}

#[test]
fn pipeline_can_call_a_function_it_just_loaded() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        for node in 1..=3 {
            let name = format!("p{node}");
            let text = library(&name, node);
            let requests = [
                vec!["FUNCTION", "LOAD", &text],
                vec!["FCALL", &name, "0"],
                vec!["FUNCTION", "STATS"],
            ];
            let replies = cluster.client(node).pipeline(requests).expect("answers");
            assert_eq!(
                replies[..2],
                [Value::bulk(format!("lib_{name}")), Value::Integer(node as i64)]
            );
            assert!(
                replies[2].lines().iter().any(|line| line.contains(&format!(":{node}"))),
                "{replies:?}"
            );
        }
    });
}
