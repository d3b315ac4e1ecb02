//! A returning node catches up on what it missed, and is not quorum-eligible until it has.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::status_reports::{
    assert_stored_locally, await_equal, await_up, fill, fill_with, sum_counter, write,
};

const KEYS: usize = 300;

/// Eight kilobytes of text that compresses poorly.
fn noise(seed: usize) -> String {
    text(seed, 8 << 10)
}

/// Text of `size` characters that compresses poorly.
fn text(seed: usize, size: usize) -> String {
    let mut state = seed as u64 + 1;
    let mut digits = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        format!("{:08x}", state >> 32)
    };
    (0..size / 8).map(|_| digits()).collect()
}

/// Kills the third of three nodes and writes while it is down. Returns the expected data.
fn write_while_third_is_down(cluster: &mut Cluster) -> Vec<(String, String)> {
    let mut pairs = fill(&mut cluster.client(1), "before", KEYS);
    cluster.kill(3);
    let mut client = cluster.client(1);
    pairs.extend(fill_with(&mut client, "missed", KEYS, noise));
    write(&mut client, &["DEL", "before:0"]);
    pairs.remove(0);
    pairs
}

fn assert_caught_up(cluster: &Cluster, pairs: &[(String, String)]) {
    await_up(cluster, &[1, 2], 3);
    await_equal(cluster);
    assert_stored_locally(cluster, 3, pairs);
    let mut client = cluster.client(3);
    assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
    assert!(client.run("GET before:0").expect("an answer").is_nil(), "it was deleted");
}

#[test]
fn returning_node_catches_up_from_the_backlog() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let pairs = write_while_third_is_down(&mut cluster);
        cluster.restart(3);
        assert_caught_up(&cluster, &pairs);
        assert!(sum_counter(&cluster, &[1, 2], "streams_resumed") > 0);
        assert!(sum_counter(&cluster, &[1, 2], "stream_changes_resumed") >= KEYS as u64);
    });
}

#[test]
fn returning_node_catches_up_by_exchange_after_backlog_overflow() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--stream-backlog-size 1mb"));
        let pairs = write_while_third_is_down(&mut cluster);
        // The counter is updated at the next tick.
        until("backlogs are dropped", Duration::from_secs(10), || {
            match sum_counter(&cluster, &[1, 2], "stream_backlogs_dropped") {
                0 => Err("none is counted".to_owned()),
                _ => Ok(()),
            }
        });
        cluster.restart(3);
        assert_caught_up(&cluster, &pairs);
        assert!(sum_counter(&cluster, &[1, 2, 3], "exchange_entries_sent") >= KEYS as u64);
    });
}

/// One vnode differs by far more than a link can queue at a time. Entries that do not fit yet are
/// not lost.
#[test]
fn exchange_larger_than_the_link_window_loses_nothing() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--stream-backlog-size 1mb"));
        cluster.kill(3);
        let large = |i| text(i, 128 << 10);
        let pairs = fill_with(&mut cluster.client(1), "{one vnode}", KEYS / 2, large);
        cluster.restart(3);
        await_up(&cluster, &[1, 2], 3);
        await_equal(&cluster);
        assert_stored_locally(&cluster, 3, &pairs);
    });
}

/// No read trusts the empty disk, not even a read through the wiped node itself.
#[test]
fn wiped_node_is_refilled() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let pairs = write_while_third_is_down(&mut cluster);
        cluster.wipe(3);
        cluster.restart(3);
        assert_no_wrong_reply(&cluster, &pairs);
        assert_caught_up(&cluster, &pairs);
    });
}

/// All peers that could report the wiped node's earlier incarnation have restarted meanwhile.
#[test]
fn wiped_node_is_recognised_by_restarted_peers() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let pairs = write_while_third_is_down(&mut cluster);
        for node in [1, 2] {
            cluster.kill(node);
            cluster.restart(node);
            await_up(&cluster, &[3 - node], node);
        }
        cluster.wipe(3);
        cluster.restart(3);
        assert_no_wrong_reply(&cluster, &pairs);
        assert_caught_up(&cluster, &pairs);
    });
}

/// Asserts that every node either returns the written value or rejects the read.
fn assert_no_wrong_reply(cluster: &Cluster, pairs: &[(String, String)]) {
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for (key, value) in pairs {
            let reply = client.call(&["GET", key]).expect("an answer");
            assert!(
                reply == Value::bulk(value) || reply.is_rejection(),
                "by n{node}, {key} is {reply:?}"
            );
        }
    }
}
