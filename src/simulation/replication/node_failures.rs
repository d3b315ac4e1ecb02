//! Nodes shut down or crash: acknowledged writes survive, and rejected writes have no effect.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::platform::Instant;
use crate::platform::thread::{self, JoinHandle};
use crate::simulation::seeds::simulate;
use crate::simulation::topology::migration_kills::await_drained;
use crate::support::admin::{commit, coordinator};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// Commands in one pipeline of the load.
const BATCH: u64 = 16;

/// Longest time after a crash until writes succeed again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that writes new keys until it is stopped.
struct Writer {
    is_over: Arc<AtomicBool>,
    /// Number of consecutive batches without an error.
    clean_batches: Arc<AtomicU64>,
    thread: JoinHandle<BTreeMap<String, String>>,
}

impl Writer {
    fn start(name: &'static str, node: SocketAddr) -> Writer {
        let is_over = Arc::new(AtomicBool::new(false));
        let clean_batches = Arc::new(AtomicU64::new(0));
        let (over, count) = (Arc::clone(&is_over), Arc::clone(&clean_batches));
        let thread = thread::spawn(move || {
            let mut acknowledged = BTreeMap::new();
            let mut client = None;
            for batch in 0.. {
                if over.load(Ordering::SeqCst) {
                    break;
                }
                let before = acknowledged.len();
                let pairs: Vec<_> = (0..BATCH)
                    .map(|i| (format!("{name}:{batch}:{i}"), format!("value {batch}.{i}")))
                    .collect();
                if write(&mut client, node, &pairs, &mut acknowledged).is_none() {
                    client = None;
                    thread::sleep(Duration::from_millis(20));
                }
                if acknowledged.len() == before + pairs.len() {
                    count.fetch_add(1, Ordering::SeqCst);
                } else {
                    count.store(0, Ordering::SeqCst);
                }
            }
            acknowledged
        });
        Writer { is_over, clean_batches, thread }
    }

    /// Waits for a run of batches without an error, counted from now.
    fn await_clean(&self, within: Duration) {
        self.clean_batches.store(0, Ordering::SeqCst);
        let start = Instant::now();
        while self.clean_batches.load(Ordering::SeqCst) < 20 {
            assert!(start.elapsed() < within, "writes fail for more than {within:?}");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Stops the writer and returns every acknowledged key and value.
    fn finish(self) -> BTreeMap<String, String> {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().expect("a writer does not panic")
    }
}

/// Sends one pipeline of SETs. Returns `None` if the connection failed.
fn write(
    client: &mut Option<Client>,
    node: SocketAddr,
    pairs: &[(String, String)],
    acknowledged: &mut BTreeMap<String, String>,
) -> Option<()> {
    if client.is_none() {
        *client = Some(Client::connect_within(node, Duration::from_secs(3)).ok()?);
    }
    let client = client.as_mut()?;
    for (key, value) in pairs {
        client.send(&["SET", key, value]).ok()?;
    }
    for (key, value) in pairs {
        match client.receive().ok()? {
            reply if reply == Value::ok() => {
                acknowledged.insert(key.clone(), value.clone());
            }
            Value::Error(_) => {}
            reply => panic!("SET answered {reply:?}"),
        }
    }
    Some(())
}

/// Asserts that `node` returns all of `pairs`. It may reject reads while the nodes reconnect, but a
/// wrong value fails at once.
fn assert_readable(cluster: &Cluster, node: usize, pairs: &BTreeMap<String, String>) {
    let mut client = cluster.client(node);
    let mut left: Vec<_> = pairs.iter().collect();
    let start = Instant::now();
    while !left.is_empty() {
        let mut lost = Vec::new();
        left = read(&mut client, &left, &mut lost);
        let shown = lost.iter().take(10).cloned().collect::<Vec<_>>().join("\n");
        assert!(lost.is_empty(), "node {node} lost {} of {}:\n{shown}", lost.len(), pairs.len());
        let rejected = left.len();
        assert!(start.elapsed() < RECOVERY_TIMEOUT, "node {node} refuses {rejected} of its keys");
    }
}

/// Reads `pairs`. Returns those that were rejected, and appends wrong replies to `lost`.
fn read<'a>(
    client: &mut Client,
    pairs: &[(&'a String, &'a String)],
    lost: &mut Vec<String>,
) -> Vec<(&'a String, &'a String)> {
    let mut rejected = Vec::new();
    for chunk in pairs.chunks(200) {
        for (key, _) in chunk {
            client.send(&["GET", key]).expect("the node takes commands");
        }
        for &(key, value) in chunk {
            match client.receive().expect("an answer") {
                reply if reply == Value::bulk(value) => {}
                reply if reply.is_rejection() => rejected.push((key, value)),
                reply => lost.push(format!("{key}: {reply:?} for {value:?}")),
            }
        }
    }
    rejected
}

#[test]
fn acknowledged_writes_survive_killing_one_node() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let writers = [
            Writer::start("a", cluster.address(1)),
            Writer::start("b", cluster.address(2)),
            Writer::start("c", cluster.address(3)),
        ];
        writers.iter().for_each(|writer| writer.await_clean(RECOVERY_TIMEOUT));
        thread::sleep(Duration::from_secs(1));
        cluster.kill(3);
        writers[..2].iter().for_each(|writer| writer.await_clean(RECOVERY_TIMEOUT));
        thread::sleep(Duration::from_secs(1));
        let mut acknowledged = BTreeMap::new();
        for (name, writer) in ["a", "b", "c"].iter().zip(writers) {
            let written = writer.finish();
            println!("writer {name}: {} acknowledged", written.len());
            assert!(!written.is_empty());
            acknowledged.extend(written);
        }
        assert_readable(&cluster, 1, &acknowledged);
        assert_readable(&cluster, 2, &acknowledged);
        cluster.restart(3);
        cluster.await_all();
        for node in 1..=3 {
            assert_readable(&cluster, node, &acknowledged);
        }
    });
}

/// Writes 100 probe keys until every reply is `-NOQUORUM`.
fn await_no_quorum(client: &mut Client) {
    let start = Instant::now();
    loop {
        let replies: Vec<_> = (0..100)
            .map(|i| client.call(&["SET", &format!("probe:{i}"), "x"]).expect("an answer"))
            .collect();
        if replies.iter().all(|reply| reply.error_code() == Some("NOQUORUM")) {
            return;
        }
        assert!(start.elapsed() < RECOVERY_TIMEOUT, "not refused: {:?}", replies.last());
    }
}

#[test]
fn too_few_for_w_refuse_and_change_nothing() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 3);
        let old: BTreeMap<String, String> =
            (0..300).map(|i| (format!("key:{i}"), format!("old {i}"))).collect();
        let mut client = cluster.client(1);
        for (key, value) in &old {
            assert_eq!(client.call(&["SET", key, value]).expect("an answer"), Value::ok(), "{key}");
        }
        cluster.kill(3);
        for node in [1, 2] {
            let mut client = cluster.client(node);
            await_no_quorum(&mut client);
            for key in old.keys() {
                for args in [vec!["SET", key, "new"], vec!["DEL", key], vec!["APPEND", key, "new"]]
                {
                    let reply = client.call(&args).expect("an answer");
                    assert_eq!(reply.error_code(), Some("NOQUORUM"), "{args:?}: {reply:?}");
                }
            }
            for (key, value) in &old {
                // A read may also be rejected: with N=3 and W=3, two replicas prove nothing.
                let reply = client.call(&["GET", key]).expect("an answer");
                assert!(
                    reply == Value::bulk(value) || reply.is_rejection(),
                    "{key}: {reply:?} for {value:?}"
                );
            }
        }
        cluster.restart(3);
        cluster.await_all();
        for node in 1..=3 {
            assert_readable(&cluster, node, &old);
        }
        let start = Instant::now();
        while cluster.client(2).run("SET key:0 new").expect("an answer") != Value::ok() {
            assert!(
                start.elapsed() < RECOVERY_TIMEOUT,
                "all nodes are back, but writes are refused"
            );
            thread::sleep(Duration::from_millis(50));
        }
    });
}

#[test]
fn single_node_restarts_after_sigterm_and_kill() {
    simulate(|| {
        let mut cluster = Cluster::start(1, 1, 1, 1);
        let writer = Writer::start("a", cluster.address(1));
        writer.await_clean(RECOVERY_TIMEOUT);
        let status = cluster.terminate(1);
        assert!(status.success(), "SIGTERM ended it with {status}");
        cluster.restart(1);
        writer.await_clean(RECOVERY_TIMEOUT);
        cluster.kill(1);
        cluster.restart(1);
        writer.await_clean(RECOVERY_TIMEOUT);
        writer.finish();
    });
}

#[test]
fn rolling_restart_loses_no_acknowledged_write() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let writers =
            [Writer::start("a", cluster.address(1)), Writer::start("b", cluster.address(2))];
        for node in [3, 2, 1] {
            writers.iter().for_each(|writer| writer.await_clean(RECOVERY_TIMEOUT));
            let status = cluster.terminate(node);
            assert!(status.success(), "SIGTERM ended node {node} with {status}");
            cluster.restart(node);
            cluster.await_all();
        }
        writers.iter().for_each(|writer| writer.await_clean(RECOVERY_TIMEOUT));
        let mut acknowledged = BTreeMap::new();
        writers.into_iter().for_each(|writer| acknowledged.extend(writer.finish()));
        for node in 1..=3 {
            assert_readable(&cluster, node, &acknowledged);
        }
    });
}

#[test]
fn forwarded_read_is_retried_when_coordinator_dies() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let [mut reader, mut writer, mut both, mut observer] = [(); 4].map(|()| cluster.client(2));
        let keys = (0..).map(|nth| format!("read:{nth}"));
        let keys: Vec<_> =
            keys.filter(|key| coordinator(&mut observer, key) == 1).take(3).collect();
        for key in &keys {
            assert_eq!(reader.call(&["SET", key, "1"]).expect("an answer"), Value::ok());
        }
        let mut forwarded = || {
            let text = observer.info("quorum", "forwarded").expect("an answer");
            text.parse::<u64>().expect("a number")
        };
        cluster.await_settled();
        cluster.freeze(1);
        let before = forwarded();
        reader.send(&["GET", &keys[0]]).expect("a connection");
        writer.send(&["APPEND", &keys[1], "2"]).expect("a connection");
        writer.send(&["STRLEN", &keys[1]]).expect("a connection");
        until("they are forwarded", RECOVERY_TIMEOUT, || match forwarded() - before {
            3.. => Ok(()),
            sent => Err(sent.to_string()),
        });
        both.send(&["GET", &keys[2]]).expect("a connection");
        both.send(&["APPEND", &keys[2], "2"]).expect("a connection");
        until("the GET is forwarded", RECOVERY_TIMEOUT, || match forwarded() - before {
            4.. => Ok(()),
            sent => Err(sent.to_string()),
        });
        cluster.kill(1);
        assert_eq!(reader.receive().expect("an answer"), Value::bulk("1"));
        // A read is run again only if the write behind it has not left yet.
        let replies = [(); 2].map(|()| both.receive().expect("an answer"));
        let codes = replies.each_ref().map(Value::error_code);
        let have_run = replies == [Value::bulk("1"), Value::Integer(2)];
        assert!(have_run || codes == [Some("TRYAGAIN"), Some("UNCERTAIN")], "{replies:?}");
        // A write that was forwarded is not run again.
        let replies = [(); 2].map(|()| writer.receive().expect("an answer").text());
        assert!(replies[0].contains("UNCERTAIN"), "{replies:?}");
        assert_eq!(replies[1].trim_end(), ":1", "node 1 was frozen when it was asked");
    });
}

/// No node takes over from n2 until n4, which stores nothing, has also reported losing it.
#[test]
fn dbsize_and_keys_work_while_failover_is_pending() {
    simulate(|| {
        const KEYS: usize = 200;
        let mut cluster = Cluster::with(Options::new(4, 2, 1, 2).args("--vnodes 16"));
        commit(&cluster, 1, "WEIGHT n4 0");
        await_drained(&cluster, 4);
        let mut client = cluster.client(1);
        let sets = (0..KEYS).map(|nth| vec!["SET".to_owned(), format!("k{nth}"), "v".to_owned()]);
        assert_eq!(client.pipeline(sets).expect("answers"), vec![Value::ok(); KEYS]);
        cluster.freeze(4);
        cluster.partition(&[1], &[2]);
        until("the link is lost", RECOVERY_TIMEOUT, || {
            let peer = client.info("peers", "peer_n2").expect("an answer");
            if peer.contains("link=down") { Ok(()) } else { Err(peer) }
        });
        assert_eq!(client.run("DBSIZE").expect("an answer"), Value::Integer(KEYS as i64));
        let keys = client.run("KEYS *").expect("an answer");
        assert!(matches!(&keys, Value::Array(keys) if keys.len() == KEYS), "{keys:?}");
    });
}
