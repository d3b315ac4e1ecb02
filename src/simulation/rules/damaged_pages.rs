//! A damaged page costs no value, and ends no node.

use crate::simulation::seeds::simulate;
use crate::support::client::{Value, pairs, text};
use crate::support::cluster::Cluster;
use crate::support::hosts::Damage;

use super::memory_limits::info_field;
use super::{Level, SETUPS, random_text, run, settle, try_run};

const KEYS: usize = 3_000;

/// A cluster whose page files have keys and the chunks of a hash, and the values of both.
fn start_paged(nodes: usize, level: Level) -> (Cluster, Vec<String>) {
    let cluster = level.start(nodes, "--maxmemory 300kb --segment-size 1mb");
    let values = Vec::from_iter((0..KEYS).map(|_| random_text(200)));
    for (batch, values) in values.chunks(20).enumerate() {
        let pairs = (20 * batch..).zip(values).map(|(nth, value)| format!(" {nth:0100} {value}"));
        let pairs = String::from_iter(pairs);
        ["MSET", "HSET hash"].iter().for_each(|it| drop(run(&cluster, 1, &format!("{it}{pairs}"))));
    }
    settle();
    assert!(info_field(&cluster, 1, "keys_on_disk") > KEYS / 2);
    (cluster, values)
}

fn assert_values(values: &[String], ask: impl Fn(&str) -> Value) {
    for (batch, values) in values.chunks(50).enumerate() {
        let names = String::from_iter((50 * batch..).take(50).map(|nth| format!(" {nth:0100}")));
        let expected = Value::Array(values.iter().map(Value::bulk).collect());
        for read in ["MGET", "HMGET hash"] {
            let reply = ask(&format!("{read}{names}"));
            assert!(reply == expected, "{read}, batch {batch}: {reply:?}");
        }
    }
}

fn coordinator_at(cluster: &Cluster, node: usize) -> usize {
    let explained = run(cluster, node, "KV.EXPLAIN hash");
    text(&pairs(&explained)["coordinator"])[1..].parse().expect("a node's name")
}

#[test]
fn client_does_not_notice_a_bad_block_of_a_page() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (cluster, values) = start_paged(nodes, level);
            let node = level.coordinator(&cluster, nodes);
            // No extent is this long, so none gets two. Many are free or parity, so it is repeated.
            while info_field(&cluster, node, "damage_found") == 0 {
                let damage = [Damage::FlippedBit, Damage::LostSector][fastrand::usize(..2)];
                cluster.damage_pages(node, 300_000, damage);
                assert_values(&values, |words| try_run(&cluster, node, words));
                settle();
            }
            assert!(!cluster.log_text(node).contains("restarting"), "{level:?}");
            assert!(run(&cluster, 1, "KV.DIAGNOSE").text().contains("/pages"));
        }
    });
}

#[test]
fn node_rebuilds_a_ruined_page_file_and_lets_others_coordinate() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (mut cluster, values) = start_paged(nodes, level);
            let node = level.coordinator(&cluster, nodes);
            cluster.damage_pages(node, 1_000, Damage::FlippedBit);
            match nodes {
                1 => assert_values(&values, |words| run(&cluster, node, words)),
                _ => assert_values(&values, |words| try_run(&cluster, node % 3 + 1, words)),
            }
            assert_eq!(cluster.log_text(node).matches("restarting").count(), 1, "{level:?}");
            settle();
            assert_values(&values, |words| try_run(&cluster, node, words));
            assert!(run(&cluster, 1, "KV.DIAGNOSE").text().contains("log/pages"));
            assert_eq!(coordinator_at(&cluster, node) == node, nodes == 1, "{level:?}");
            // It may win an election, and must then pass the role on.
            for _ in 1..nodes {
                let successor = coordinator_at(&cluster, node);
                cluster.kill(successor);
                settle();
                assert_ne!(coordinator_at(&cluster, node), node, "{level:?}");
                cluster.restart(successor);
                settle();
            }
        }
    });
}
