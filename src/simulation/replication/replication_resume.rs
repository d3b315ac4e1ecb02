//! Replication streams resume: a returning node is sent what it missed from the backlog.
//! Anti-entropy is needed only for what the backlog dropped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::platform::thread::{self, JoinHandle};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;

/// Longest time until reconnected nodes have caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// SETs in one pipeline.
const BATCH: usize = 50;

/// Three nodes without periodic exchanges, or the third node could deliver what the streams should.
fn options(args: &str) -> Options {
    Options::new(3, 3, 1, 2).args(&format!("--exchange-interval 0 {args}"))
}

/// Sets `pairs` and returns those that were acknowledged.
fn set(client: &mut Client, pairs: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut acknowledged = BTreeMap::new();
    for chunk in pairs.chunks(BATCH) {
        for (key, value) in chunk {
            client.send(&["SET", key, value]).expect("the node takes commands");
        }
        for (key, value) in chunk {
            match client.receive().expect("an answer") {
                reply if reply == Value::ok() => {
                    _ = acknowledged.insert(key.clone(), value.clone())
                }
                Value::Error(_) => {}
                reply => panic!("SET {key} answered {reply:?}"),
            }
        }
    }
    acknowledged
}

/// Keys with incompressible values of `size` letters.
fn pairs(name: &str, count: usize, size: usize) -> Vec<(String, String)> {
    let letters =
        |i| noise(i as u64, size).iter().map(|byte| char::from(b'A' + byte % 58)).collect();
    (0..count).map(|i| (format!("{name}:{i}"), letters(i))).collect()
}

fn number(cluster: &Cluster, node: usize, field: &str) -> u64 {
    let section = if field == "vnodes_unsettled" { "quorum" } else { "peers" };
    let text = cluster.client(node).info(section, field).expect("INFO");
    text.parse().unwrap_or_else(|_| panic!("{field} of node {node} is {text:?}"))
}

fn total(cluster: &Cluster, nodes: &[usize], field: &str) -> u64 {
    nodes.iter().map(|&node| number(cluster, node, field)).sum()
}

/// Waits until all backlogs are empty and no vnode is unsettled.
fn await_caught_up(cluster: &Cluster, nodes: &[usize], peers: u64) {
    until("the nodes have caught up", CATCH_UP_TIMEOUT, || {
        for &node in nodes {
            let field = |name| number(cluster, node, name);
            let left = (field("vnodes_unsettled"), field("stream_backlog_bytes"));
            let connected = field("connected_peers");
            if left != (0, 0) || connected != peers {
                return Err(format!("node {node}: {left:?}, {connected} peers"));
            }
        }
        Ok(())
    });
}

/// Asserts that `node` stores all of `pairs` locally.
fn assert_stored_locally(cluster: &Cluster, node: usize, pairs: &BTreeMap<String, String>) {
    let mut client = cluster.client(node);
    assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
    let forwarded = || cluster.client(node).info("quorum", "forwarded").expect("INFO");
    let before = until("the node serves reads locally", CATCH_UP_TIMEOUT, || {
        let before = forwarded();
        client.call(&["GET", "nothing"]).expect("an answer");
        if forwarded() == before { Ok(before) } else { Err("it forwarded a read".to_owned()) }
    });
    let all: Vec<_> = pairs.iter().collect();
    for chunk in all.chunks(BATCH) {
        for (key, _) in chunk {
            client.send(&["GET", key]).expect("the node takes commands");
        }
        for (key, value) in chunk {
            assert_eq!(client.receive().expect("an answer"), Value::bulk(value), "{key}");
        }
    }
    assert_eq!(forwarded(), before, "forwarded a read");
}

/// Writes until it is stopped.
struct BackgroundWriter {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<BTreeMap<String, String>>,
}

impl BackgroundWriter {
    fn start(name: &'static str, mut client: Client) -> BackgroundWriter {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || {
            let mut acknowledged = BTreeMap::new();
            for batch in 0.. {
                if stop_flag.load(Ordering::SeqCst) {
                    break;
                }
                let some = pairs(&format!("{name}:{batch}"), BATCH, 100);
                acknowledged.extend(set(&mut client, some));
                thread::sleep(Duration::from_millis(2));
            }
            acknowledged
        });
        BackgroundWriter { is_stopped, thread }
    }

    fn finish(self) -> BTreeMap<String, String> {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.thread.join().expect("a writer does not panic")
    }
}

#[test]
fn stream_resumes_after_a_cut_without_anti_entropy() {
    simulate(|| {
        let cluster = Cluster::with(options(""));
        await_caught_up(&cluster, &[1, 2, 3], 2);
        let gaps = total(&cluster, &[1, 2, 3], "stream_gaps");
        let exchanges = || [1, 2].map(|node| number(&cluster, node, "exchanges"));
        for round in 0..3 {
            let compared = exchanges();
            let resumed = total(&cluster, &[1, 3], "streams_resumed");
            let changes = total(&cluster, &[1, 3], "stream_changes_resumed");
            cluster.partition(&[1, 2], &[3]);
            until("both see it", CATCH_UP_TIMEOUT, || {
                let peers = (
                    number(&cluster, 1, "connected_peers"),
                    number(&cluster, 3, "connected_peers"),
                );
                if peers == (1, 0) { Ok(()) } else { Err(format!("{peers:?} peers")) }
            });
            // The lost link itself triggers exchanges, which would ship any write that they overlap.
            until("nothing is left to compare", CATCH_UP_TIMEOUT, || {
                let have_begun =
                    exchanges().iter().zip(compared).all(|(&now, before)| now > before);
                let left = total(&cluster, &[1, 2], "vnodes_unsettled");
                if have_begun && left == 0 { Ok(()) } else { Err(format!("{left} vnodes")) }
            });
            let mut written = set(&mut cluster.client(1), pairs(&format!("a{round}"), 500, 50));
            written.extend(set(&mut cluster.client(2), pairs(&format!("c{round}"), 500, 50)));
            assert!(written.len() > 500, "{} were acknowledged", written.len());
            let shipped = total(&cluster, &[1, 2, 3], "exchange_entries_sent");
            cluster.heal();
            await_caught_up(&cluster, &[1, 2, 3], 2);
            for node in 1..=3 {
                assert_stored_locally(&cluster, node, &written);
            }
            let now_shipped = total(&cluster, &[1, 2, 3], "exchange_entries_sent");
            assert_eq!(now_shipped, shipped, "in round {round}");
            assert_eq!(total(&cluster, &[1, 3], "streams_resumed"), resumed + 3);
            assert!(total(&cluster, &[1, 3], "stream_changes_resumed") > changes);
        }
        assert_eq!(total(&cluster, &[1, 2, 3], "stream_gaps"), gaps);
    });
}

#[test]
fn receiver_killed_under_load_catches_up_from_the_backlog() {
    simulate(|| {
        let mut cluster = Cluster::with(options(""));
        await_caught_up(&cluster, &[1, 2, 3], 2);
        let gaps = total(&cluster, &[1, 2], "stream_gaps");
        let loads = [
            BackgroundWriter::start("a", cluster.client(1)),
            BackgroundWriter::start("b", cluster.client(2)),
        ];
        thread::sleep(Duration::from_millis(500));
        cluster.kill(3);
        until("a backlog", CATCH_UP_TIMEOUT, || {
            let backlog = total(&cluster, &[1, 2], "stream_backlog_bytes");
            if backlog > 1 << 20 { Ok(()) } else { Err(format!("{backlog} bytes in the backlog")) }
        });
        cluster.restart(3);
        thread::sleep(Duration::from_millis(500));
        let mut written = BTreeMap::new();
        loads.into_iter().for_each(|load| written.extend(load.finish()));
        await_caught_up(&cluster, &[1, 2, 3], 2);
        assert_stored_locally(&cluster, 3, &written);
        assert!(total(&cluster, &[1, 2], "stream_changes_resumed") > 1_000);
        assert_eq!(total(&cluster, &[1, 2], "stream_gaps"), gaps, "the stream to node 3 had a gap");
    });
}

#[test]
fn backlog_overflow_falls_back_to_anti_entropy() {
    simulate(|| {
        let mut cluster = Cluster::with(options("--stream-backlog-size 1mb"));
        await_caught_up(&cluster, &[1, 2, 3], 2);
        let gaps = total(&cluster, &[1, 2], "stream_gaps");
        cluster.kill(3);
        let mut written = BTreeMap::new();
        let (mut one, mut two) = (cluster.client(1), cluster.client(2));
        for round in 0..8 {
            written.extend(set(&mut one, pairs(&format!("a{round}"), 500, 1_000)));
            written.extend(set(&mut two, pairs(&format!("b{round}"), 500, 1_000)));
            for node in [1, 2] {
                // The total covers two peers, of which one is connected.
                assert!(number(&cluster, node, "stream_backlog_bytes") <= 2 << 20);
            }
        }
        assert!(total(&cluster, &[1, 2], "stream_backlogs_dropped") >= 2);
        cluster.restart(3);
        await_caught_up(&cluster, &[1, 2, 3], 2);
        assert_stored_locally(&cluster, 3, &written);
        assert!(total(&cluster, &[1, 2], "stream_gaps") >= gaps + 2);
        // The exchange has closed the gap, so the next restart resumes the streams again.
        let gaps = total(&cluster, &[1, 2], "stream_gaps");
        cluster.kill(3);
        cluster.restart(3);
        await_caught_up(&cluster, &[1, 2, 3], 2);
        assert_eq!(total(&cluster, &[1, 2], "stream_gaps"), gaps);
    });
}
