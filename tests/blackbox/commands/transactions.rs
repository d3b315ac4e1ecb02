//! Transactions are atomic, whichever node dies during them.

use std::time::Duration;

use crate::support::admin::coordinator;
use crate::support::bank::{Bank, parse_integer};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(20);

#[test]
fn money_is_neither_made_nor_lost_when_a_node_is_killed() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 1"));
    let bank = Bank::open(&mut cluster.client(1), 20);
    bank.run_transfers(&[cluster.address(1)], 4, |transfers| {
        for _ in 0..4 {
            transfers.await_progress(200);
            bank.check(&cluster, &[1], "while money is moved");
            cluster.kill(1);
            cluster.restart(1);
            bank.check(&cluster, &[1], "after a kill");
        }
    });
}

/// Writes `value` to both keys in one transaction. Returns whether it was acknowledged.
fn set_both(client: &mut Client, value: &str) -> std::io::Result<bool> {
    client.send(&["MULTI"])?;
    client.send(&["SET", "{unit}:a", value])?;
    client.send(&["RPUSH", "{unit}:b", value])?;
    client.send(&["EXEC"])?;
    (0..3).try_for_each(|_| client.receive().map(drop))?;
    Ok(matches!(client.receive()?, Value::Array(_)))
}

#[test]
fn successor_has_all_of_a_transaction_or_nothing() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let coordinator = coordinator(&mut cluster.client(1), "{unit}:a");
    let other = coordinator % 3 + 1;
    let mut client = cluster.client(other);
    let mut acknowledged = 0;
    for value in 1..=300 {
        assert!(set_both(&mut client, &value.to_string()).expect("an answer"));
        acknowledged = value;
    }
    // Some of these are in flight when the coordinator dies.
    for value in 301..=400 {
        client.send(&["MULTI"]).unwrap();
        client.send(&["SET", "{unit}:a", &value.to_string()]).unwrap();
        client.send(&["RPUSH", "{unit}:b", &value.to_string()]).unwrap();
        client.send(&["EXEC"]).unwrap();
    }
    cluster.kill(coordinator);
    for value in 301..=400 {
        (0..3).for_each(|_| drop(client.receive().expect("an answer")));
        if let Value::Array(_) = client.receive().expect("an answer") {
            acknowledged = value;
        }
    }
    for node in (1..=3).filter(|node| *node != coordinator) {
        let mut client = cluster.client(node);
        let (last, listed) = until("the keys are answered", WITHIN, || {
            client.call(&["MULTI"]).map_err(|error| error.to_string())?;
            client.call(&["GET", "{unit}:a"]).map_err(|error| error.to_string())?;
            client.call(&["LINDEX", "{unit}:b", "-1"]).map_err(|error| error.to_string())?;
            match client.call(&["EXEC"]).map_err(|error| error.to_string())? {
                Value::Array(replies) => {
                    Ok((parse_integer(&replies[0]), parse_integer(&replies[1])))
                }
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(last, listed, "half a transaction at n{node}");
        assert!(last >= acknowledged, "{acknowledged} was acknowledged, n{node} has {last}");
    }
}

#[test]
fn flush_in_a_transaction_survives_a_restart() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let mut client = cluster.client(1);
    let mut run_command = |words: &str| client.run(words).expect("an answer");
    for key in 0..300 {
        run_command(&format!("SET old{key} 1"));
    }
    let all = ["MULTI", "SET early 1", "FLUSHALL", "SET late 1", "SET early 2", "EXEC"];
    let replies = all.map(&mut run_command);
    assert_eq!(replies[5], Value::Array(vec![Value::ok(); 4]));
    // Flush one of two databases. Its vnodes also store keys of the other.
    for words in ["SELECT 2", "MSET early 1 x 1", "MULTI", "FLUSHDB", "SET x 2", "EXEC"] {
        run_command(words);
    }
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    let mut run_command = |words: &str| client.run(words).expect("an answer");
    assert_eq!(run_command("DBSIZE"), Value::Integer(2));
    assert_eq!(
        run_command("MGET early late old7"),
        Value::Array(vec![Value::bulk("2"), Value::bulk("1"), Value::Nil])
    );
    run_command("SELECT 2");
    assert_eq!(run_command("KEYS *"), Value::Array(vec![Value::bulk("x")]));
    assert_eq!(run_command("GET x"), Value::bulk("2"));
}
