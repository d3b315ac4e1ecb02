//! For each rule of the replication protocol, a situation in which clients would notice that it is
//! missing. Random faults reach most of them too rarely. `tests/mutants.toml` takes the rules out.
//!
//! No periodic exchange runs here, because that would repair what a missing rule has caused.

mod blocking_pops;
mod chains;
mod checkpoints;
mod clocks;
mod damage;
mod damaged_pages;
mod data_loss;
mod differing_settings;
mod disk_stalls;
mod document_patches;
mod early_replies;
mod expiry_deletes;
mod failover;
mod foreign_directories;
mod full_disks;
mod hints;
mod keys_on_disk;
mod large_txns;
mod lost_files;
mod lowered_memory;
mod memory_limits;
mod multi_key;
mod names;
mod omissions;
mod open_strings;
mod parallel_merges;
mod planned_failover;
mod quorums;
mod regions;
mod reused_actors;
mod surviving_copies;
mod tombstones;
mod undone_txns;

use std::ops::Range;
use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence;
use crate::support::poll::until;
use kvorum_net::simulated as network;

const WITHIN: Duration = Duration::from_secs(60);

/// Longer than failure detection, a failover, the wait for an absent peer, and a round of GC.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// Of slow links.
const ROUND_TRIP: Duration = Duration::from_millis(60);

const VNODES: i64 = 8;

/// N, R and W.
const EVENTUAL: (usize, usize, usize) = (3, 1, 2);
const QUORUM: (usize, usize, usize) = (3, 2, 2);

/// Enough keys to have some in each vnode.
const FILLERS: usize = 64;

/// A cluster in which n1 coordinates all keys.
fn start(nodes: usize, (n, r, w): (usize, usize, usize), args: &str) -> Cluster {
    let common = "--layout together --exchange-interval 0 --uncertain-closes no";
    let args = format!("--vnodes {VNODES} {common} {args}");
    Cluster::with(Options::new(nodes, n, r, w).together().args(&args))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Level {
    Eventual,
    Quorum,
    Linear,
}

const LEVELS: [Level; 3] = [Level::Eventual, Level::Quorum, Level::Linear];

impl Level {
    /// One node or three, with all keys at this level.
    fn start(self, nodes: usize, args: &str) -> Cluster {
        match self {
            Level::Linear => {
                let (args, half) =
                    (format!("--level linear --vnodes {VNODES} {args}"), nodes / 2 + 1);
                Cluster::with(Options::new(nodes, nodes, half, half).together().args(&args))
            }
            _ if nodes == 1 => start(1, (1, 1, 1), args),
            Level::Eventual => start(nodes, EVENTUAL, args),
            Level::Quorum => start(nodes, QUORUM, args),
        }
    }

    fn coordinator(self, cluster: &Cluster, nodes: usize) -> usize {
        let leads =
            |&node: &usize| run(cluster, node, "INFO linear").text().contains("role=leader");
        if self == Level::Linear { (1..=nodes).find(leads).expect("a leader") } else { 1 }
    }
}

/// Each level on three nodes, and both kinds of log on one.
const SETUPS: [(usize, Level); 5] = [
    (1, Level::Eventual),
    (1, Level::Linear),
    (3, Level::Eventual),
    (3, Level::Quorum),
    (3, Level::Linear),
];

/// Two initial members, and the node that has joined them. Further starts keep its `--join`.
fn start_with_joiner() -> (Cluster, usize) {
    let mut cluster = Cluster::with(Options::new(2, 3, 1, 2).joiners(1).args(&common_args()));
    cluster.set_args(&format!("{} --join {}", common_args(), cluster.address(1)));
    let joiner = cluster.join();
    cluster.launch(joiner);
    settle();
    (cluster, joiner)
}

fn common_args() -> String {
    format!("--vnodes {VNODES} --exchange-interval 0")
}

/// Puts a key into every vnode, because an empty one is always compared in full.
fn fill_vnodes(cluster: &Cluster) {
    run_each(cluster, 1, 0..FILLERS, "KV.QUORUM W 3 SET filler:# 1");
}

/// A value that compression does not shorten.
fn random_text(len: usize) -> String {
    String::from_iter((0..len).map(|_| fastrand::alphanumeric()))
}

/// Widens the time between two steps of a protocol.
fn slow_down_links() {
    network::set_round_trip(ROUND_TRIP);
}

/// The reply to one attempt; a failed connection is an error reply too.
fn try_run(cluster: &Cluster, node: usize, words: &str) -> Value {
    let reply = Client::connect(cluster.address(node)).and_then(|mut client| client.run(words));
    reply.unwrap_or_else(|why| Value::Error(format!("TRYAGAIN {why}")))
}

/// Repeats a command until it succeeds.
fn run(cluster: &Cluster, node: usize, words: &str) -> Value {
    until(words.get(..60).unwrap_or(words), WITHIN, || match try_run(cluster, node, words) {
        Value::Error(why) => Err(format!("n{node}: {why}")),
        reply => Ok(reply),
    })
}

/// DBSIZE of the node's own replicas.
fn replica_size(cluster: &Cluster, node: usize) -> Value {
    until("DBSIZE", WITHIN, || {
        let mut client = cluster.client(node);
        match client.run("READONLY").and_then(|_| client.run("DBSIZE")) {
            Ok(count @ Value::Integer(_)) => Ok(count),
            other => Err(format!("n{node}: {other:?}")),
        }
    })
}

/// Runs `words` for each of `numbers`, which stands in place of `#`.
fn run_each(cluster: &Cluster, node: usize, numbers: Range<usize>, words: &str) {
    numbers.for_each(|nth| drop(run(cluster, node, &words.replace('#', &nth.to_string()))));
}

/// Asserts for some time that `node` replies to a read as expected, or not at all.
fn assert_never_wrong(cluster: &Cluster, node: usize, words: &str, expected: &Value) {
    assert_each_reply(cluster, node, words, &|reply| reply == expected || reply.is_rejection());
}

fn assert_each_reply(cluster: &Cluster, node: usize, words: &str, is_ok: &dyn Fn(&Value) -> bool) {
    let began = Instant::now();
    while began.elapsed() < SETTLING_TIME {
        let reply = try_run(cluster, node, words);
        assert!(is_ok(&reply), "n{node}, {words}: {reply:?}");
        // The first moments matter most.
        thread::sleep(began.elapsed() / 20);
    }
}

/// Waits until all replicas are equal. It reads no key, so there is no read repair.
fn await_equal(cluster: &Cluster) {
    cluster.await_settled();
    divergence::await_equal(cluster, VNODES, WITHIN);
}

/// Drops the writes that wait in the streams of `node`. It keeps its actor id.
fn drop_backlogs(cluster: &mut Cluster, node: usize) {
    assert!(cluster.terminate(node).success());
    cluster.launch(node);
}

/// Makes both n1 and n2 of four nodes coordinate, with n3 as their replica. That takes further cut
/// links, or n3 would coordinate for both. No hint passes from one to the other by n4.
pub(super) fn split_coordinators(cluster: &Cluster) {
    cluster.partition(&[2, 3], &[4]);
    cluster.partition(&[1], &[2]);
    settle();
}

/// Lets the nodes react to a fault in all ways that they have.
fn settle() {
    thread::sleep(SETTLING_TIME);
}

/// Asserts that no watermark has covered a live value. A poll would save it, and so hide the fault.
fn assert_no_dispute(cluster: &Cluster) {
    for node in 1..=3 {
        assert!(!cluster.log_text(node).contains("that no delete has removed"), "n{node}");
    }
}
