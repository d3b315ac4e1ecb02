//! JSON documents in a cluster: siblings, hints, shards, and when they are allowed.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value, pairs, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(60);

/// Retries a request until it is answered without an error.
fn served(client: &mut Client, words: &str) -> Value {
    until(words, SOON, || match client.run(words).expect("open") {
        Value::Error(why) => Err(why),
        reply => Ok(reply),
    })
}

/// Waits until every replica itself has these documents, and returns a context token.
fn await_siblings(cluster: &Cluster, key: &str, documents: &[&str]) -> String {
    let expected = Value::Array(documents.iter().map(Value::bulk).collect());
    let [token, ..] = [1, 2, 3].map(|node| {
        let mut client = cluster.client(node);
        served(&mut client, "READONLY");
        until("the replica has the documents", SOON, || {
            let fields = pairs(&served(&mut client, &format!("KV.GET {key}")));
            (fields["values"] == expected)
                .then(|| text(&fields["context"]))
                .ok_or(format!("{fields:?}"))
        })
    });
    token
}

#[test]
fn documents_from_a_partition_are_siblings_on_every_replica() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 1).together());
        let [mut left, mut right] = [1, 2].map(|node| cluster.client(node));
        served(&mut left, "JSON.MSET resolved $ [0] edited $ [0] deleted $ [0]");
        await_siblings(&cluster, "deleted", &["[0]"]);
        cluster.partition(&[1], &[2, 3]);
        served(&mut left, "JSON.MSET resolved [0] 1 edited [0] 1 deleted [0] 1");
        served(&mut right, "JSON.GET edited");
        served(&mut right, "JSON.MSET resolved [0] 2 edited [0] 2");
        served(&mut right, "JSON.DEL deleted");
        cluster.heal();

        await_siblings(&cluster, "deleted", &["[1]"]);
        await_siblings(&cluster, "edited", &["[1]", "[2]"]);
        cluster.kill_and_wipe(3);
        cluster.restart(3);
        let token = await_siblings(&cluster, "resolved", &["[1]", "[2]"]);
        served(&mut right, &format!("KV.SET resolved [1,2] CONTEXT {token} JSON"));
        await_siblings(&cluster, "resolved", &["[1,2]"]);
        served(&mut right, "JSON.ARRAPPEND edited $ 3");
        await_siblings(&cluster, "edited", &["[2,3]"]);
    });
}

#[test]
fn documents_written_while_their_replicas_are_down_are_handed_off() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(4, 2, 1, 1));
        let mut client = cluster.client(1);
        for key in 0..60 {
            served(&mut client, &format!("KV.QUORUM W 2 KV.SET {key} [0] JSON EXAT 4102444800"));
        }
        [3, 4].into_iter().for_each(|node| _ = cluster.terminate(node));
        let is_away = |key: &u8| {
            client.run(&format!("JSON.GET {key}")).unwrap().text().contains("no replica")
        };
        let key = (0..60).find(is_away).expect("a key on those two").to_string();
        served(&mut client, &format!("JSON.SET {key} $ [1]"));
        served(&mut client, &format!("JSON.SET {key} $ [2]"));
        assert!(client.run(&format!("JSON.SET {key} [0] 3")).unwrap().is_rejection());
        [3, 4].into_iter().for_each(|node| cluster.restart(node));
        await_siblings(&cluster, &key, &["[0]", "[2]"]);
        assert_eq!(
            served(&mut client, &format!("EXPIRETIME {key}")),
            Value::Integer(4_102_444_800)
        );
    });
}

#[test]
fn documents_wait_until_every_member_has_been_seen() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
        served(&mut cluster.client(1), "JSON.SET k $ 1");
        let Value::Bulk(payload) = served(&mut cluster.client(1), "DUMP k") else { panic!("none") };
        [1, 2, 3].into_iter().for_each(|node| cluster.kill_and_wipe(node));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        [1, 2].into_iter().for_each(|node| cluster.await_node(node));
        let mut client = cluster.client(2);
        served(&mut client, "SET plain 1");
        let restored = client.call(&[&b"RESTORE"[..], b"k", b"0", &payload]);
        for reply in [restored, client.run("JSON.SET k $ 1"), client.run("KV.SET k 1 JSON")] {
            assert!(reply.as_ref().unwrap().text().contains("version 0.3.0"), "{reply:?}");
        }
        cluster.restart(3);
        served(&mut client, "JSON.SET k $ 1");
        cluster.await_settled();

        [1, 2, 3].into_iter().for_each(|node| _ = cluster.terminate(node));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        cluster.await_node(1);
        assert_eq!(served(&mut cluster.client(1), "JSON.NUMINCRBY k . 1"), Value::bulk("2"));
    });
}

#[test]
fn mset_across_shards_writes_all_documents_or_none() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--level linear --vnodes 4"));
        let mut client = cluster.client(2);
        served(&mut client, "JSON.MSET a $ [0] b $ [0] c $ [0]");
        assert_eq!(client.info("linear", "linear_groups").unwrap(), "4");
        served(&mut client, "JSON.MSET a [0] 1 b [0] 2 c [0] 3");
        let refused = client.run("JSON.MSET a [0] 9 b [7] 9 c [0] 9").unwrap();
        assert_eq!(refused, Value::Error("ERR array index out of range".into()));
        served(&mut client, "RENAME c d");
        let all = Value::Array(["1", "2", "3"].map(Value::bulk).into());
        assert_eq!(served(&mut client, "JSON.MGET a b d [0]"), all);
    });
}
