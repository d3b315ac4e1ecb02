//! Reads of several keys at every node, while nodes crash and links lag or are cut. No reply may
//! show a part of an MSET or of a transfer. `rules::multi_key` has the set situations.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use kvorum_runtime::simulator::locks::with_preemption;

use crate::harness::{StopOnDrop, Totals};
use crate::platform::thread;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};

use super::seeds::{simulate, simulate_setups};

/// Each MSET writes the keys of one group. The groups take turns, so a write stays for seconds.
const GROUPS: usize = 48;
const GROUP_SIZE: usize = 3;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// Transfers move amounts between these, so their sum stays 0. Unlike MSETs, they overlap in part.
const ACCOUNTS: usize = 12;

const FAULTS: usize = 6;

/// In bytes per second: a little more than the clients need, so that a backlog takes its time.
const SLOW_RATE: u64 = 100_000;

#[derive(Clone, Copy)]
struct Setup {
    name: &'static str,
    r: usize,
    /// With two regions. All writes come from the first.
    home: Option<&'static str>,
}

const SETUPS: [Setup; 4] = [
    Setup { name: "eventual", r: 1, home: None },
    Setup { name: "home-any", r: 1, home: Some("any") },
    Setup { name: "quorum", r: 2, home: None },
    Setup { name: "home-eu", r: 1, home: Some("eu") },
];

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

fn keys_of(group: usize) -> impl Iterator<Item = String> {
    (0..GROUP_SIZE).map(move |nth| format!("{group}:{nth}"))
}

/// Sends a pipeline, and returns its last reply. Connects first if need be.
fn request(client: &mut Option<Client>, at: SocketAddr, all: Vec<Vec<String>>) -> Option<Value> {
    let mut connected = client.take().or_else(|| Client::connect(at).ok())?;
    let reply = connected.pipeline(all).ok()?.pop();
    *client = Some(connected);
    reply
}

fn write_groups(nodes: &[SocketAddr], mut rng: Rng, is_over: &AtomicBool) {
    let mut client = None;
    for nth in (0..).take_while(|_| !is_over.load(Ordering::SeqCst)) {
        let mut mset = vec!["MSET".to_owned()];
        mset.extend(keys_of(nth % GROUPS).flat_map(|key| [key, nth.to_string()]));
        // No reader asks for this key. It makes the write take its time on a slow link.
        let padding = String::from_iter((0..1_000).map(|_| rng.alphanumeric()));
        mset.extend([format!("padding:{}", nth % GROUPS), padding]);
        let [from, to] = [(); 2].map(|()| format!("account:{}", rng.usize(..ACCOUNTS)));
        let transfer = format!("MULTI,DECRBY {from} {nth},INCRBY {to} {nth},EXEC");
        let transfer = transfer.split(',').map(|it| it.split(' ').map(str::to_owned).collect());
        let pipeline = [mset].into_iter().chain(transfer).collect();
        request(&mut client, nodes[rng.usize(..nodes.len())], pipeline);
        thread::sleep(WRITE_INTERVAL);
    }
}

fn balance(account: &Value) -> i64 {
    match account {
        Value::Bulk(text) => String::from_utf8_lossy(text).parse().expect("a number"),
        _ => 0,
    }
}

/// Reads all groups again and again, in turn by each kind of request that must see one instant.
fn read_groups(node: usize, at: SocketAddr, is_over: &AtomicBool, totals: &Totals) {
    let accounts = (0..ACCOUNTS).map(|nth| format!("account:{nth}"));
    let (keys, mut client) = (Vec::from_iter(accounts.chain((0..GROUPS).flat_map(keys_of))), None);
    let word = |word: &str| vec![word.to_owned()];
    let mget = [word("MGET"), keys].concat();
    let kinds = [
        vec![word("READWRITE"), mget.clone()],
        vec![word("READONLY"), mget.clone()],
        vec![word("READWRITE"), word("MULTI"), mget, word("EXEC")],
    ];
    for kind in kinds.iter().cycle().take_while(|_| !is_over.load(Ordering::SeqCst)) {
        if let Some(Value::Array(mut values)) = request(&mut client, at, kind.clone()) {
            if let [Value::Array(inner)] = &mut values[..] {
                values = std::mem::take(inner);
            }
            let Some((accounts, groups)) = values.split_at_checked(ACCOUNTS) else { continue };
            let how = [&kind[0][0], &kind[1][0]];
            assert_eq!(accounts.iter().map(balance).sum::<i64>(), 0, "n{node}, {how:?}");
            for group in groups.as_chunks::<GROUP_SIZE>().0 {
                assert!(group.iter().all(|it| *it == group[0]), "n{node}, {how:?}: {group:?}");
            }
            totals.add("replies judged", 1);
        }
        thread::sleep(Duration::from_millis(40));
    }
}

/// Cuts some of the coordinator's links, but never so that a second node takes its writes.
fn cut_links(cluster: &Cluster, size: usize, rng: &mut Rng) {
    let first = if size > 3 && rng.u8(..4) > 0 { 4 } else { rng.usize(2..=size) };
    let others = (5..=size).filter(|_| first == 4 && rng.bool());
    cluster.partition(&[1], &Vec::from_iter(others.chain([first])));
    thread::sleep(Duration::from_millis(rng.u64(1_000..12_000)));
    cluster.heal();
    cluster.await_settled();
}

/// Cuts the regions apart, and brings their links back one by one.
fn split_regions(cluster: &Cluster, rng: &mut Rng) {
    let mut cut = Vec::from_iter((1..=3).flat_map(|eu| (4..=6).map(move |us| (eu, us))));
    rng.shuffle(&mut cut);
    let mut pause_ms = 5_000;
    while !cut.is_empty() {
        cut.iter().for_each(|&(eu, us)| cluster.partition(&[eu], &[us]));
        thread::sleep(Duration::from_millis(pause_ms));
        cluster.heal();
        (_, pause_ms) = (cut.pop(), rng.u64(..2_500));
    }
    cluster.await_settled();
}

fn restart_node(cluster: &mut Cluster, size: usize, rng: &mut Rng) {
    let pause = |rng: &mut Rng, max_ms| thread::sleep(Duration::from_millis(rng.u64(..max_ms)));
    // The first node of a region coordinates.
    let victim = if rng.bool() { 1 } else { rng.usize(1..=size) };
    let slow = rng.usize(1..=size);
    cluster.throttle(slow, if rng.bool() { SLOW_RATE } else { 0 });
    for _ in 0..rng.usize(1..=2) {
        let lagging = Vec::from_iter((1..=size).filter(|&it| it != victim && rng.bool()));
        cluster.stall(&[victim], &lagging);
        pause(rng, 500);
        match rng.u8(..4) {
            0 => {
                cluster.terminate(victim);
                cluster.heal();
            }
            _ => {
                cluster.partition(&[victim], &lagging);
                cluster.kill(victim);
                cluster.heal();
            }
        }
        let absence_max_ms = if rng.bool() { 6_000 } else { 100 };
        pause(rng, absence_max_ms);
        cluster.launch(victim);
        pause(rng, 3_000);
    }
    cluster.throttle(slow, 0);
    cluster.await_node(victim);
    cluster.await_settled();
}

fn run(setup: Setup, seed: u64, totals: &Totals) {
    let (mut rng, size) = (Rng::with_seed(seed), if setup.home.is_some() { 6 } else { 3 });
    let mut options = Options::new(size, 3, setup.r, 2).together();
    let mut args = "--vnodes 16 --layout together --exchange-interval 2".to_owned();
    if let Some(home) = setup.home {
        options = options.regions("eu eu eu us us us");
        args += &format!(" --home {home}");
    }
    let (cluster, is_over) = (&mut Cluster::with(options.args(&args)), &AtomicBool::new(false));
    let nodes = &Vec::from_iter((1..=size).map(|node| cluster.address(node)));
    thread::scope(|scope| {
        let (_stop, writer_rng) = (StopOnDrop(is_over), rng.fork());
        scope.spawn(move || write_groups(&nodes[..3], writer_rng, is_over));
        for (node, &at) in (1..).zip(nodes) {
            scope.spawn(move || read_groups(node, at, is_over, totals));
        }
        for nth in 0..FAULTS {
            match nth {
                1 if setup.home.is_some() => split_regions(cluster, &mut rng),
                1 | 4 => cut_links(cluster, size, &mut rng),
                _ => restart_node(cluster, size, &mut rng),
            }
        }
    });
}

#[test]
fn no_read_sees_a_part_of_an_mset() {
    simulate_setups(&SETUPS, SETUPS.len() as u64, |setup, seed, totals| {
        run(setup, seed, totals);
        Ok(())
    });
}

/// Reads all accounts at a replica during transfers. `rounds` has the commands that each writer
/// sends before a transfer and within it, and how many such transfers are in its pipeline. The
/// sessions lose their core in the middle of a batch, so they end in another order than they ran.
fn assert_transfers_stay_whole(setup: &str, rounds: [(&str, &str, usize); 3]) {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 16"));
    let accounts = &Vec::from_iter((0..ACCOUNTS).map(|nth| format!("account:{nth}")));
    let (mut reader, is_over) = (cluster.client(3), &AtomicBool::new(false));
    reader.run("READONLY").unwrap();
    thread::sleep(Duration::from_secs(3));
    assert_eq!(cluster.client(1).run(setup).unwrap().error_code(), None);
    let (mget, mut seen) = (format!("MGET {}", accounts.join(" ")), BTreeSet::new());
    let writers = [1, 1, 2].map(|node| cluster.client(node));
    with_preemption(Duration::from_millis(5), || {
        thread::scope(|scope| {
            let _stop = StopOnDrop(is_over);
            for (mut writer, (before, within, count)) in writers.into_iter().zip(rounds) {
                let transfer = move |_| {
                    let [from, to] = [(); 2].map(|()| &accounts[fastrand::usize(..ACCOUNTS)][..]);
                    let [before, within] =
                        [before, within].map(|it| it.split_whitespace().collect());
                    [
                        before,
                        vec!["MULTI"],
                        vec!["DECR", from],
                        within,
                        vec!["INCR", to],
                        vec!["EXEC"],
                    ]
                };
                scope.spawn(move || {
                    while !is_over.load(Ordering::SeqCst) {
                        let commands = (0..count).flat_map(transfer).filter(|it| !it.is_empty());
                        let replies = writer.pipeline(commands).unwrap();
                        assert!(replies.iter().all(|it| it.error_code().is_none()), "{replies:?}");
                    }
                });
            }
            for _ in 0..1_000 {
                let Value::Array(all) = reader.run(&mget).unwrap() else { continue };
                assert_eq!(all.iter().map(balance).sum::<i64>(), 0);
                seen.insert(Vec::from_iter(all.iter().map(balance)));
                thread::sleep(Duration::from_millis(1));
            }
        })
    });
    assert!(seen.len() > 20, "{} states", seen.len());
}

/// `count` words of `len` random letters.
fn random_words(count: usize, len: usize) -> String {
    let word = |_| String::from_iter((0..len).map(|_| fastrand::alphanumeric()));
    Vec::from_iter((0..count).map(word)).join(" ")
}

#[test]
fn transfers_of_interleaved_batches_reach_a_replica_in_order() {
    simulate(|| assert_transfers_stay_whole("PING", [("", "", 8); 3]));
}

#[test]
fn no_transfer_overtakes_one_with_a_long_string() {
    simulate(|| {
        let set = format!("SET long {}", random_words(1, 100_000));
        assert_transfers_stay_whole("PING", [("", &set, 1), ("", "", 4), ("", "", 4)]);
    });
}

#[test]
fn no_transfer_overtakes_one_that_is_merged_in_the_background() {
    simulate(|| {
        let fill = format!("SADD large {}", random_words(100, 1_000));
        let copy = "COPY large copy REPLACE";
        assert_transfers_stay_whole(&fill, [("", copy, 1), ("", "", 4), ("", "", 4)]);
    });
}

#[test]
fn no_transfer_overtakes_one_whose_patch_waits_for_its_base() {
    simulate(|| {
        let (set, patch) = (format!("SET long {}", random_words(1, 5_000)), "APPEND long x");
        assert_transfers_stay_whole(&set, [("", patch, 2), (patch, "", 2), (patch, "", 2)]);
    });
}

/// `count` is a thousand whenever `other` is set, and a flush removes both.
#[test]
fn no_write_overtakes_a_flush() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 16"));
        let (mut reader, is_over) = (cluster.client(3), &AtomicBool::new(false));
        reader.run("READONLY").unwrap();
        thread::sleep(Duration::from_secs(3));
        // Otherwise the replica would merge the write and the flush in one batch.
        cluster.throttle(3, 50_000);
        let mut seen = BTreeSet::new();
        with_preemption(Duration::from_millis(5), || {
            thread::scope(|scope| {
                let _stop = StopOnDrop(is_over);
                // At W=1 the flush's batch goes on with the reads, where it may lose its core.
                let flush = format!("KV.QUORUM W 1 FLUSHALL{}", ",GET count".repeat(20));
                for rounds in [
                    vec!["MSET count 1000 other 1".to_owned(), flush],
                    vec!["SET count 1 NX".into()],
                ] {
                    let mut writer = cluster.client(1);
                    scope.spawn(move || {
                        for round in
                            rounds.iter().cycle().take_while(|_| !is_over.load(Ordering::SeqCst))
                        {
                            writer
                                .pipeline(round.split(',').map(|it| it.split(' ').collect()))
                                .unwrap();
                        }
                    });
                }
                for _ in 0..3_000 {
                    let Value::Array(all) = reader.run("MGET count other").unwrap() else {
                        continue;
                    };
                    let [count, other] = [&all[0], &all[1]].map(balance);
                    assert_eq!(count >= 1_000, other == 1, "{all:?}");
                    seen.insert(other);
                    thread::sleep(Duration::from_millis(1));
                }
            })
        });
        assert_eq!(seen.len(), 2);
    });
}
