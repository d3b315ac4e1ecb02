//! Backpressure: a client that writes faster than the nodes can store, or that reads its replies
//! late, is throttled and gets every reply. Other clients are barely affected.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::client::{Client, Value, encode};
use crate::support::cluster::{Cluster, Options};
use crate::support::permits;
use crate::support::poll::until;

/// Timeout for every step here, sized for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn client(node: SocketAddr) -> Client {
    Client::connect_within(node, TIMEOUT).expect("a connection")
}

/// Incompressible bytes.
fn noise(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    fastrand::Rng::with_seed(size as u64).fill(&mut bytes);
    bytes
}

/// Sends `requests` from a second thread while reading the replies, and returns the replies.
fn run_pipeline(node: SocketAddr, requests: Vec<u8>, replies: usize) -> Vec<Value> {
    let mut client = client(node);
    let mut writer = client.try_clone().expect("the same connection");
    let writing = thread::spawn(move || writer.send_raw(&requests));
    let replies = (0..replies).map(|_| client.receive().expect("an answer")).collect();
    writing.join().expect("no panic").expect("all is taken");
    replies
}

/// Returns how many of `replies` differ from the expected value, and the first that does.
fn mismatches<'r>(replies: &'r [Value], expected: &Value) -> (usize, Option<&'r Value>) {
    let mut others = replies.iter().filter(|reply| *reply != expected);
    let first = others.next();
    (others.count() + usize::from(first.is_some()), first)
}

/// As redis-py, hiredis, go-redis and redis-rs do.
#[test]
fn large_pipeline_can_be_written_before_any_reply_is_read() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, nodes, 1, nodes.min(2));
        let mut client = client(cluster.address(1));
        let value = noise(100_000);
        assert_eq!(client.call(&[b"SET", &b"pipe"[..], &value]).expect("an answer"), Value::ok());
        let mut pipeline = Vec::new();
        for _ in 0..300 {
            encode(&["GET", "pipe"], &mut pipeline);
            encode(&[b"SET", &b"pipe"[..], &value], &mut pipeline);
        }
        client.send_raw(&pipeline).expect("the node takes it all");
        for _ in 0..300 {
            assert_eq!(client.receive().expect("an answer"), Value::Bulk(value.clone()));
            assert_eq!(client.receive().expect("an answer"), Value::ok());
        }
    }
}

#[test]
fn client_that_never_reads_is_closed_and_logged() {
    let options = Options::new(1, 1, 1, 1).args("--client-output-buffer-limit 1mb");
    let cluster = Cluster::with(options);
    let mut writer = client(cluster.address(1));
    assert_eq!(writer.call(&[b"SET", &b"big"[..], &noise(1000)]).expect("an answer"), Value::ok());
    let mut lazy = client(cluster.address(1));
    let mut pipeline = Vec::new();
    (0..10_000).for_each(|_| encode(&["GET", "big"], &mut pipeline));
    // The memory that a client may use grows with the requests it has sent, so this takes several
    // rounds.
    until("the end of the connection", TIMEOUT, || match lazy.send_raw(&pipeline) {
        Ok(()) => Err("it is still open".to_owned()),
        Err(_) => Ok(()),
    });
    let log = cluster.log_text(1);
    assert!(log.contains("client-output-buffer-limit"), "{log}");
    assert_eq!(writer.run("STRLEN big").expect("an answer"), Value::Integer(1000));
}

#[test]
fn half_closed_client_gets_all_replies() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, nodes, 1, nodes.min(2));
        let mut list = client(cluster.address(1));
        for round in 0..30 {
            let mut client = client(cluster.address(1));
            let requests = format!(
                "SET half{round} 1\r\nGET half{round}\r\nLPUSH q{round} a\r\nBLPOP q{round} 0\r\n\
                 DEL half{round}\r\n"
            );
            client.send_raw(requests.as_bytes()).expect("it is read");
            client.half_close().expect("the other half stays open");
            let got = client.receive_until_closed().expect("the connection is ended");
            let name = format!("q{round}");
            let popped = format!("*2\r\n${}\r\n{name}\r\n$1\r\na\r\n", name.len());
            let expected = format!("+OK\r\n$1\r\n1\r\n:1\r\n{popped}:1\r\n");
            assert_eq!(String::from_utf8_lossy(&got), expected, "{nodes} nodes, round {round}");
        }
        // A blocked client that has disconnected pops nothing.
        let mut gone = client(cluster.address(1));
        gone.send_raw(b"BLPOP later 0\r\n").expect("it is read");
        gone.half_close().expect("the other half stays open");
        gone.receive_until_closed().expect("the connection is ended");
        assert_eq!(list.run("LPUSH later a").expect("an answer"), Value::Integer(1));
        assert_eq!(list.run("LLEN later").expect("an answer"), Value::Integer(1));
    }
}

/// Sends small requests while `work` runs. Returns the wrong replies and the longest time that a
/// SET and GET pair took.
fn with_background_client(node: SocketAddr, work: impl FnOnce()) -> (Vec<Value>, Duration) {
    let (over, is_over) = std::sync::mpsc::channel::<()>();
    let small = thread::spawn(move || {
        let (mut client, mut wrong, mut longest) = (client(node), Vec::new(), Duration::ZERO);
        for i in 0.. {
            if is_over.try_recv() == Err(std::sync::mpsc::TryRecvError::Disconnected) {
                break;
            }
            let key = format!("small{}", i % 300);
            let started_at = Instant::now();
            let set = client.call(&["SET", &key, "1"]).expect("an answer");
            let got = client.call(&["GET", &key]).expect("an answer");
            longest = longest.max(started_at.elapsed());
            wrong.extend((set != Value::ok()).then_some(set));
            wrong.extend((got != Value::bulk("1")).then_some(got));
            thread::sleep(Duration::from_millis(2));
        }
        (wrong, longest)
    });
    work();
    drop(over);
    small.join().expect("no panic")
}

#[test]
fn fast_writer_is_throttled_without_failing_other_clients() {
    let _machine = permits::exclusive();
    let cluster = Cluster::start(3, 3, 1, 2);
    let node = cluster.address(1);
    let (wrong, longest) = with_background_client(node, || {
        let value = noise(1 << 20);
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let mut pipeline = Vec::new();
                for i in 0..70 {
                    let key = format!("bulk{}", (writer + i) % 7);
                    encode(&[b"SET", key.as_bytes(), &value], &mut pipeline);
                }
                thread::spawn(move || run_pipeline(node, pipeline, 70))
            })
            .collect();
        for writer in writers {
            let replies = writer.join().expect("no panic");
            assert_eq!(mismatches(&replies, &Value::ok()), (0, None));
        }
        let element = noise(100_000);
        let mut pipeline = Vec::new();
        (0..500).for_each(|_| encode(&[b"RPUSH", &b"list"[..], &element], &mut pipeline));
        let expected: Vec<_> = (1..=500).map(Value::Integer).collect();
        assert_eq!(run_pipeline(node, pipeline, 500), expected);
    });
    println!("the slowest of another client's requests took {longest:?}");
    assert_eq!(wrong, []);
    for node in 1..=3 {
        let log = cluster.log_text(node);
        assert!(!log.contains("link down"), "{log}");
    }
}

#[test]
fn large_replies_are_delivered_through_any_node() {
    let _machine = permits::exclusive();
    let cluster = Cluster::start(3, 3, 1, 2);
    let node = cluster.address(1);
    let value = noise(1_000_000);
    let mut writer = client(node);
    for i in 0..9 {
        let set = writer.call(&[b"SET", format!("big{i}").as_bytes(), &value]);
        assert_eq!(set.expect("an answer"), Value::ok());
    }
    let (wrong, longest) = with_background_client(node, || {
        let readers: Vec<_> = (0..4)
            .map(|_| {
                let mut pipeline = Vec::new();
                (0..150).for_each(|i| encode(&["GET", &format!("big{}", i % 9)], &mut pipeline));
                thread::spawn(move || run_pipeline(node, pipeline, 150))
            })
            .collect();
        for reader in readers {
            let replies = reader.join().expect("no panic");
            let short = replies.iter().filter(|reply| **reply != Value::Bulk(value.clone()));
            assert_eq!(short.map(Value::text).collect::<Vec<_>>(), Vec::<String>::new());
        }
    });
    println!("the slowest of another client's requests took {longest:?}");
    assert_eq!(wrong, []);
}

/// The slowest replica limits a client's write rate. It is neither declared dead nor flooded.
#[test]
fn slow_replica_throttles_bulk_writer() {
    let _machine = permits::exclusive();
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).cuttable());
    let node = cluster.address(1);
    cluster.throttle(3, 10 << 20);
    let before = cluster.rss_bytes(2);
    let (wrong, longest) = with_background_client(node, || {
        let value = noise(1 << 20);
        let mut pipeline = Vec::new();
        for i in 0..80 {
            encode(&[b"SET", format!("bulk{}", i % 5).as_bytes(), &value], &mut pipeline);
        }
        assert_eq!(mismatches(&run_pipeline(node, pipeline, 80), &Value::ok()), (0, None));
    });
    println!("the slowest of another client's requests took {longest:?}");
    assert_eq!(wrong, []);
    let grown = cluster.rss_bytes(2).saturating_sub(before);
    assert!(grown < 64 << 20, "a node grew by {} MiB", grown >> 20);
    for node in 1..=3 {
        let log = cluster.log_text(node);
        assert!(!log.contains("link down"), "{log}");
    }
}
