//! Malformed and abusive client input: other clients keep getting correct replies, and memory stays
//! bounded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::support::client::{Client, Value, encode};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

/// A node that grows by more than this has allocated memory for lengths that clients only declared.
const RSS_GROWTH_MAX: u64 = 256 << 20;

/// A normal client that checks every reply until it is stopped.
struct WellBehavedClient {
    is_over: Arc<AtomicBool>,
    replies: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl WellBehavedClient {
    fn start(node: SocketAddr) -> WellBehavedClient {
        let is_over = Arc::new(AtomicBool::new(false));
        let replies = Arc::new(AtomicU64::new(0));
        let (over, count) = (Arc::clone(&is_over), Arc::clone(&replies));
        let thread = thread::spawn(move || {
            let mut client = Client::connect(node).expect("a connection");
            for i in 0.. {
                if over.load(Ordering::SeqCst) {
                    break;
                }
                let (key, value) = (format!("honest:{}", i % 10), i.to_string());
                let set = client.call(&["SET", &key, &value]).expect("an answer");
                assert_eq!(set, Value::ok());
                let get = client.call(&["GET", &key]).expect("an answer");
                assert_eq!(get, Value::bulk(&value));
                count.fetch_add(1, Ordering::SeqCst);
            }
        });
        WellBehavedClient { is_over, replies, thread }
    }

    fn finish(self) {
        // It must still be making progress at the end.
        let before = self.replies.load(Ordering::SeqCst);
        let start = Instant::now();
        while self.replies.load(Ordering::SeqCst) < before + 10 && !self.thread.is_finished() {
            assert!(start.elapsed() < Duration::from_secs(10), "an honest client starves");
            thread::sleep(Duration::from_millis(5));
        }
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().expect("the honest client got right answers");
    }
}

/// Starts a node and runs `attack` against it next to a normal client. Then checks that the node is
/// alive and its memory bounded.
fn with_hostile_client(attack: impl FnOnce(SocketAddr)) {
    with_hostile_client_and_limit(RSS_GROWTH_MAX, attack);
}

/// Like [`with_hostile_client`], with a different limit on the node's growth, in bytes.
fn with_hostile_client_and_limit(growth_max: u64, attack: impl FnOnce(SocketAddr)) {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let honest = WellBehavedClient::start(cluster.address(1));
    let before = cluster.rss_bytes(1);
    attack(cluster.address(1));
    let grown = cluster.rss_bytes(1).saturating_sub(before);
    honest.finish();
    assert!(cluster.is_alive(1));
    assert!(grown < growth_max, "the node grew by {} MiB", grown >> 20);
}

fn client(node: SocketAddr) -> Client {
    Client::connect_within(node, Duration::from_secs(30)).expect("a connection")
}

#[test]
fn invalid_lengths_are_rejected_and_huge_ones_allocate_nothing() {
    with_hostile_client(|node| {
        for (bytes, answer) in [
            ("*1\r\n$9223372036854775807\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*1\r\n$-9223372036854775808\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*1\r\n$-5\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*1\r\n$\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*1\r\n$+1\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*1\r\n$1 \r\n", "-ERR Protocol error: invalid bulk length\r\n"),
            ("*9223372036854775807\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
            ("*2147483648\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
            ("*1\r\n*1\r\n", "-ERR Protocol error: expected '$', got '*'\r\n"),
            ("*1\r\nx\r\n", "-ERR Protocol error: expected '$', got 'x'\r\n"),
        ] {
            let mut hostile = client(node);
            hostile.send_raw(bytes.as_bytes()).expect("it is read");
            let got = hostile.receive_until_closed().expect("the connection is ended");
            assert_eq!(String::from_utf8_lossy(&got), answer, "to {bytes:?}");
        }
        // Huge declared lengths on connections that stay open: no memory is reserved for them.
        let claims: Vec<_> = (0..100)
            .map(|i| {
                let mut hostile = client(node);
                let claim: &[u8] = if i % 2 == 0 {
                    b"*2\r\n$4\r\nECHO\r\n$536870912\r\nx"
                } else {
                    b"*1048576\r\n$4\r\nECHO\r\n"
                };
                hostile.send_raw(claim).expect("it is read");
                hostile
            })
            .collect();
        thread::sleep(Duration::from_millis(500));
        drop(claims);
    });
}

#[test]
fn nested_arrays_are_rejected() {
    with_hostile_client(|node| {
        let mut hostile = client(node);
        // The node may end the connection before it has read all of it.
        let _ = hostile.send_raw("*1\r\n".repeat(100_000).as_bytes());
        let got = hostile.receive_until_closed().expect("the connection is ended");
        let error = b"-ERR Protocol error: expected '$', got '*'\r\n";
        assert!(got.is_empty() || got == error, "{}", String::from_utf8_lossy(&got));
    });
}

#[test]
fn missing_line_ends_do_no_harm() {
    with_hostile_client(|node| {
        // A bulk string that does not end at its declared length: an error or no reply, but never a
        // wrong one.
        let mut hostile = client(node);
        hostile.send_raw(b"*2\r\n$4\r\nECHO\r\n$2\r\nabXXPING\r\n").expect("it is read");
        let mut honest = client(node);
        assert_eq!(honest.run("PING").expect("an answer"), Value::Simple("PONG".to_owned()));
        // Unterminated lines are bounded by the size limit of inline requests.
        for start in ["", "*", "*1\r\n$", "GET "] {
            let mut hostile = client(node);
            let mut bytes = start.as_bytes().to_vec();
            bytes.resize(bytes.len() + (256 << 10), b'1');
            let _ = hostile.send_raw(&bytes);
            let got = hostile.receive_until_closed().expect("the connection is ended");
            let got = String::from_utf8_lossy(&got).into_owned();
            let is_known = got.is_empty() || got.starts_with("-ERR Protocol error: ");
            assert!(is_known, "to {start:?}: {got:?}");
        }
    });
}

#[test]
fn million_arguments_in_pieces_are_parsed_in_time() {
    with_hostile_client(|node| {
        let mut bytes = b"*1000001\r\n$4\r\nECHO\r\n".to_vec();
        for i in 0..1_000_000 {
            let arg = format!("{i:07}");
            bytes.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
        }
        let mut hostile = client(node);
        let start = Instant::now();
        for piece in bytes.chunks(16 << 10) {
            hostile.send_raw(piece).expect("it is read");
        }
        let reply = hostile.receive().expect("an answer");
        assert_eq!(reply.lines()[0], "-ERR wrong number of arguments for 'echo' command");
        let took = start.elapsed();
        println!("a million arguments took {took:?}");
        assert!(took < Duration::from_secs(30), "took {took:?}");
    });
}

#[test]
fn partial_requests_complete_when_the_rest_arrives() {
    with_hostile_client(|node| {
        let mut whole = Vec::new();
        encode(&["SET", "half", "value"], &mut whole);
        let mut open: Vec<_> = (0..whole.len() - 1)
            .flat_map(|end| [end; 4])
            .map(|end| {
                let mut hostile = client(node);
                hostile.send_raw(&whole[..end]).expect("it is read");
                (hostile, end)
            })
            .collect();
        thread::sleep(Duration::from_millis(300));
        assert!(client(node).run("GET half").expect("an answer").is_nil());
        // These clients were only slow: the remaining bytes complete each request.
        for (hostile, end) in &mut open {
            for byte in &whole[*end..] {
                hostile.send_raw(&[*byte]).expect("it is read");
            }
            assert_eq!(hostile.receive().expect("an answer"), Value::ok());
        }
    });
}

#[test]
fn random_bytes_do_no_harm() {
    // Built from RESP tokens, so that most inputs get past the first byte.
    const PIECES: [&[u8]; 16] = [
        b"*", b"$", b"\r\n", b"\r", b"\n", b"1", b"2", b"3", b"-1", b"GET", b"\"", b"'", b"\\",
        b" ", b"\x00", b"\xff",
    ];
    with_hostile_client(|node| {
        for seed in 1..=300u64 {
            let mut rng = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut draw = |below: u64| {
                rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (rng >> 33) % below
            };
            let mut bytes = Vec::new();
            for _ in 0..draw(400) {
                match draw(4) {
                    0 => bytes.push(draw(256) as u8),
                    1 => encode(&["GET", "honest:0"], &mut bytes),
                    _ => bytes.extend_from_slice(PIECES[draw(16) as usize]),
                }
            }
            let mut hostile = client(node);
            // The node may already have closed the connection.
            let _ = hostile.send_raw(&bytes);
        }
    });
}

#[test]
fn client_that_never_reads_uses_bounded_memory() {
    // The replies to one batch may be buffered, but not the replies to all requests ever sent.
    with_hostile_client_and_limit(1 << 30, |node| {
        let mut writer = client(node);
        let value = "x".repeat(64 << 10);
        assert_eq!(writer.call(&["SET", "big", &value]).expect("an answer"), Value::ok());
        // Requests 6 GB of replies and never reads them. The node must stop reading rather than
        // buffer them.
        let mut pipeline = Vec::new();
        (0..1_000).for_each(|_| encode(&["GET", "big"], &mut pipeline));
        let lazy: Vec<_> = (0..4)
            .map(|_| {
                let timeout = Duration::from_secs(1);
                let mut lazy = Client::connect_within(node, timeout).expect("a connection");
                (0..25).all(|_| lazy.send_raw(&pipeline).is_ok());
                lazy
            })
            .collect();
        thread::sleep(Duration::from_secs(1));
        assert_eq!(client(node).run("STRLEN big").expect("an answer"), Value::Integer(64 << 10));
        // Still open while the node's memory is measured.
        std::mem::forget(lazy);
    });
}

#[test]
fn slow_reader_is_closed_at_the_soft_limit() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let mut other = cluster.client(1);
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "normal 0 1mb 1"];
    assert_eq!(other.call(&limit).expect("an answer"), Value::ok());
    let shown = other.run("CONFIG GET client-output-buffer-limit").expect("an answer");
    assert_eq!(shown.last_string(), Some(&b"normal 0 1048576 1 pubsub 33554432 8388608 60"[..]));
    let value = vec![b'v'; 16 << 20];
    assert_eq!(other.call(&[&b"SET"[..], b"large", &value]).expect("an answer"), Value::ok());
    // This client requests more than the socket buffers hold, and reads nothing.
    let mut slow = cluster.client(1);
    slow.send(&["GET", "large"]).expect("it is sent");
    until("the slow reader is gone", Duration::from_secs(30), || {
        match other.info("clients", "connected_clients").expect("INFO").as_str() {
            "1" => Ok(()),
            count => Err(format!("{count} clients")),
        }
    });
    drop(slow);
}
