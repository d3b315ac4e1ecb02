//! Anti-entropy: divergence between replicas is reported and repaired, and only the differences are
//! sent.
//!
//! Both nodes are killed and restarted before they reconnect, so neither remembers what it still
//! had to send. Only a Merkle tree exchange can find what is missing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence;
use crate::support::poll::until;

const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

fn number(pairs: &BTreeMap<String, Value>, name: &str) -> i64 {
    match pairs.get(name) {
        Some(Value::Integer(number)) => *number,
        other => panic!("{name}: {other:?}"),
    }
}

fn divergence(client: &mut Client) -> BTreeMap<String, Value> {
    pairs(&client.run("KV.DIVERGENCE").expect("an answer"))
}

fn peer_stat(cluster: &Cluster, node: usize, field: &str) -> u64 {
    cluster.client(node).info("peers", field).expect("INFO").parse().expect("a number")
}

/// Text that does not compress.
fn noise(len: usize) -> String {
    let mut state = 88_172_645_463_325_252u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        char::from(b'a' + (state % 26) as u8)
    };
    (0..len).map(|_| next()).collect()
}

fn await_equal(cluster: &Cluster, vnodes: i64) {
    divergence::await_equal(cluster, vnodes, REPAIR_TIMEOUT);
}

fn await_settled(cluster: &Cluster) {
    for node in 1..=2 {
        until("every vnode has been compared", REPAIR_TIMEOUT, || {
            let left = cluster.client(node).info("quorum", "vnodes_unsettled").expect("INFO");
            if left == "0" { Ok(()) } else { Err(left) }
        });
    }
}

fn fill(cluster: &Cluster, keys: std::ops::Range<u32>, value: &str) {
    let mut client = cluster.client(1);
    let mut left: Vec<u32> = keys.collect();
    until("everything is written", REPAIR_TIMEOUT, || {
        for key in &left {
            client.send(&["SET", &format!("key:{key}"), value]).expect("sent");
        }
        // The coordinator of some keys may have just died.
        left.retain(|_| client.receive().expect("an answer") != Value::ok());
        if left.is_empty() { Ok(()) } else { Err(format!("{} are not", left.len())) }
    });
}

/// Two nodes that both store everything and run no periodic exchanges.
fn two_node_cluster(more: &str) -> Cluster {
    Cluster::with(Options::new(2, 2, 1, 1).args(&format!("--exchange-interval 0 {more}")))
}

#[test]
fn divergence_is_reported_and_repaired() {
    simulate(|| {
        let mut cluster = two_node_cluster("--exchange-rate 1mb --vnodes 16");
        fill(&cluster, 0..500, "both hold it");
        await_equal(&cluster, 16);
        cluster.kill(2);
        let value = noise(2_000);
        fill(&cluster, 400..2_500, &value);
        let deleted = cluster.client(1).run("DEL key:1 key:2 key:3").expect("an answer");
        assert_eq!(deleted, Value::Integer(3));
        let report = divergence(&mut cluster.client(1));
        assert_eq!(report["unreachable"], Value::Array(vec![Value::bulk("n2")]));
        assert_eq!(number(&report, "vnodes-compared"), 0);
        cluster.kill(1);
        cluster.restart(1);
        cluster.launch(2);
        // Four megabytes at 1 MB/s leave time to observe the divergence.
        let mut client = cluster.client(1);
        let report = until("divergence is reported", REPAIR_TIMEOUT, || {
            let report = divergence(&mut client);
            if number(&report, "keys-differing") > 0 {
                Ok(report)
            } else {
                Err(format!("{report:?}"))
            }
        });
        assert_eq!(report["worst-replica"], Value::bulk("n2"));
        assert!(number(&report, "stale-ms") > 0 && number(&report, "vnodes-differing") > 0);
        await_equal(&cluster, 16);
        await_settled(&cluster);
        let mut second = cluster.client(2);
        assert_eq!(second.run("READONLY").expect("an answer"), Value::ok());
        assert!(second.run("GET key:2").expect("an answer").is_nil());
        assert_eq!(second.run("GET key:2499").expect("an answer"), Value::bulk(&value));
        // Only the differing entries were sent: to the node that missed them, and at most back again.
        // (Each KV.DIVERGENCE poll costs a tree walk, which is subtracted.)
        let walk = peer_stat(&cluster, 1, "exchange_walk_bytes_sent");
        let (sent, back) = (peer_stat(&cluster, 1, "exchange_bytes_sent") - walk, 2_100 * 2_000);
        assert!(sent > back && sent < 2 * back, "{sent} bytes");
        let lines = cluster.client(2).info("peers", "exchange_entries_sent").expect("INFO");
        assert!(
            lines.parse::<u64>().is_ok_and(|sent| sent <= 2 * 103),
            "{lines} entries came back"
        );
    });
}

#[test]
fn exchange_of_equal_replicas_sends_almost_nothing() {
    simulate(|| {
        let mut cluster = two_node_cluster("");
        fill(&cluster, 0..5_000, "a value that both hold");
        await_equal(&cluster, 256);
        for node in [2, 1] {
            cluster.kill(node);
            cluster.restart(node);
        }
        await_settled(&cluster);
        for node in 1..=2 {
            assert_eq!(peer_stat(&cluster, node, "exchange_entries_sent"), 0);
            let sent = peer_stat(&cluster, node, "exchange_bytes_sent");
            assert!(sent < 100_000, "{sent} bytes");
            assert_eq!(peer_stat(&cluster, node, "tree_buckets_mended"), 0);
        }
    });
}

#[test]
fn manual_repair_compares_every_vnode() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        fill(&cluster, 0..300, "v");
        let mut client = cluster.client(2);
        let scheduled = client.run("KV.REPAIR").expect("an answer");
        assert_eq!(scheduled, Value::Integer(256 * 2 * 2), "two others, two passes");
        until("the repair has finished", REPAIR_TIMEOUT, || {
            let report = pairs(&client.run("KV.REPAIR STATUS").expect("an answer"));
            let over = number(&report, "pending") == 0 && number(&report, "done") == 256 * 2 * 2;
            if over { Ok(()) } else { Err(format!("{report:?}")) }
        });
        assert_eq!(client.run("KV.REPAIR 7").expect("an answer"), Value::Integer(4));
        for wrong in ["KV.REPAIR 256", "KV.REPAIR x", "KV.DIVERGENCE status", "KV.REPAIR 1 2"] {
            assert_eq!(client.run(wrong).expect("an answer").error_code(), Some("ERR"), "{wrong}");
        }
        let (status, output) = cluster.tool(3, &["repair"]);
        assert!(status.success() && output.contains("comparisons done"), "{output}");
        let (status, output) = cluster.tool(3, &["repair", "--vnode", "999"]);
        assert!(!status.success() && output.contains("no such vnode"), "{output}");
        let report = divergence(&mut client);
        assert_eq!(
            (number(&report, "vnodes-compared"), number(&report, "keys-differing")),
            (256, 0)
        );
    });
}

/// Retries a write until the reply is an integer. The coordinator may have just died.
fn write_until_integer(client: &mut Client, args: &[&str]) -> i64 {
    until("a change is done", REPAIR_TIMEOUT, || match client.call(args).expect("an answer") {
        Value::Integer(number) => Ok(number),
        other => Err(format!("{other:?}")),
    })
}

#[test]
fn only_differing_ranges_of_a_large_collection_are_sent() {
    simulate(|| {
        const FIELDS: usize = 100_000;
        let mut cluster = two_node_cluster("--vnodes 16");
        let mut client = cluster.client(1);
        for first in (0..FIELDS).step_by(1_000) {
            let mut args = vec!["HSET".to_owned(), "large".to_owned()];
            for field in first..first + 1_000 {
                args.extend([format!("field:{field}"), format!("the value of field {field}")]);
            }
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            write_until_integer(&mut client, &args);
        }
        await_equal(&cluster, 16);
        cluster.kill(2);
        write_until_integer(&mut client, &["HSET", "large", "field:77", "changed", "new", "field"]);
        write_until_integer(&mut client, &["HDEL", "large", "field:500"]);
        drop(client);
        cluster.kill(1);
        cluster.restart(1);
        cluster.launch(2);
        await_equal(&cluster, 16);
        await_settled(&cluster);
        let mut second = cluster.client(2);
        assert_eq!(second.run("READONLY").expect("an answer"), Value::ok());
        let fields = second.run("HMGET large field:77 new field:500 field:501").expect("an answer");
        let [changed, new] = ["changed", "field"].map(Value::bulk);
        let kept = Value::bulk("the value of field 501");
        let Value::Array(fields) = fields else { panic!("{fields:?}") };
        assert_eq!([&fields[0], &fields[1], &fields[3]], [&changed, &new, &kept]);
        assert!(fields[2].is_nil(), "it was removed");
        assert_eq!(second.run("HLEN large").expect("an answer"), Value::Integer(FIELDS as i64));
        // The digests of a few hundred ranges, twice, and one leaf for each of the three fields,
        // instead of the whole hash of several megabytes.
        for node in 1..=2 {
            let sent = peer_stat(&cluster, node, "exchange_bytes_sent");
            assert_eq!(peer_stat(&cluster, node, "exchange_entries_sent"), 1, "one part");
            assert!(sent < 60_000, "{sent} bytes");
        }
        // The merged state is recovered from the WAL.
        cluster.kill(2);
        cluster.restart(2);
        await_settled(&cluster);
        await_equal(&cluster, 16);
    });
}
