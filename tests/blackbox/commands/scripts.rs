//! Lua scripts in a cluster, including scripts that never finish.

use std::time::{Duration, Instant};

use crate::support::admin::{await_keyspaces_active, create_keyspace};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

#[test]
fn script_loaded_at_one_node_runs_at_all() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let load = ["SCRIPT", "LOAD", "return redis.call('incrby', KEYS[1], ARGV[1])"];
    let Value::Bulk(sha) = cluster.client(1).call(&load).expect("an answer") else {
        panic!("SCRIPT LOAD answers a SHA-1")
    };
    let sha = String::from_utf8(sha).expect("digits");
    let unknown = "0".repeat(40);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        if node == 2 {
            assert_eq!(client.call(&["SCRIPT", "SHOW", &sha]).unwrap(), Value::bulk(load[2]));
        }
        let reply = client.call(&["SCRIPT", "EXISTS", &unknown, &sha]).expect("an answer");
        assert_eq!(reply, Value::Array(vec![Value::Integer(0), Value::Integer(1)]), "n{node}");
        let missing = client.call(&["EVALSHA", &unknown, "0"]).expect("an answer");
        assert_eq!(missing.error_code(), Some("NOSCRIPT"), "n{node}");
    }
    for node in 1..=3 {
        let sum = cluster.client(node).call(&["EVALSHA", &sha, "1", "sum", "5"]);
        assert_eq!(sum.expect("an answer"), Value::Integer(5 * node as i64), "n{node}");
    }
}

#[test]
fn wait_in_script_answers_that_no_replica_has_its_writes() {
    const WAIT: &str = "redis.call('SET', KEYS[1], 1) return redis.pcall('WAIT', 1, ARGV[1])";
    let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
    for node in [1, 2] {
        let wait = |timeout| cluster.client(node).call(&["EVAL", WAIT, "1", "k", timeout]).unwrap();
        assert_eq!(wait("0"), Value::Integer(0));
        assert!(wait("-1").text().contains("ERR timeout is negative"));
    }
}

#[test]
fn script_beyond_a_limit_fails_and_every_node_goes_on() {
    let options = Options::new(3, 3, 1, 2).together().args("--vnodes 32 --maxmemory 64mb");
    let cluster = Cluster::with(options);
    for (script, error) in [
        ("return #{unpack({}, -2147483647, 0/0)}", "too many results to unpack"),
        ("table.insert({}, -2^31, 1)", "too many elements to move"),
        ("local t = {('x'):rep(1e6)} t[2] = t return t", "not enough memory"),
        ("local function f() return (('x'):gsub('x', f)) end f()", "stack overflow"),
    ] {
        for node in 1..=3 {
            let reply = cluster.client(node).call(&["EVAL", script, "1", "k"]).expect("an answer");
            assert!(reply.text().contains(error), "n{node}: {script}: {:.200}", reply.text());
        }
    }
    assert_keyless_requests_run(&cluster);
}

fn assert_keyless_requests_run(cluster: &Cluster) {
    for node in 1..=3 {
        let mut client = cluster.client(node);
        let mut call = |args: &[&str]| client.call(args).expect("an answer");
        assert_eq!(call(&["EVAL", "return 1", "0"]), Value::Integer(1), "n{node}");
        let write = "return redis.call('set', ARGV[1], ARGV[2])";
        assert_eq!(call(&["EVAL", write, "0", "stock:1", &node.to_string()]), Value::ok());
        let read = call(&["EVAL_RO", "return redis.call('get', ARGV[1])", "0", "stock:1"]);
        assert_eq!(read, Value::bulk(node.to_string()));
        call(&["MULTI"]);
        call(&["DBSIZE"]);
        call(&["KEYS", "*"]);
        let keys = Value::Array(vec![Value::bulk("stock:1")]);
        assert_eq!(call(&["EXEC"]), Value::Array(vec![Value::Integer(1), keys]), "n{node}");
    }
}

#[test]
fn keyless_requests_at_quorum_run_only_while_a_quorum_answers() {
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).together());
    cluster.await_settled();
    assert_keyless_requests_run(&cluster);

    // The coordinator has not noticed yet, and must not answer from its own copy.
    cluster.freeze_unnoticed(2);
    cluster.freeze_unnoticed(3);
    let read = ["EVAL_RO", "return redis.call('get', ARGV[1])", "0", "stock:1"];
    let reply = cluster.client(1).call(&read).expect("an answer");
    assert!(reply.is_rejection(), "{reply:?}");
}

#[test]
fn keyless_requests_run_when_a_quorum_keyspace_exists() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    cluster.await_settled();
    create_keyspace(&cluster, 1, "stock: LEVEL quorum");
    await_keyspaces_active(&cluster, &[1, 2, 3], 2);
    assert_keyless_requests_run(&cluster);
}

/// Retries a command until its reply starts with the given prefix.
fn await_reply_prefix(client: &mut Client, words: &str, prefix: &str) {
    until(words, WITHIN, || match client.run(words).expect("an answer").text() {
        text if text.starts_with(prefix) => Ok(()),
        text => Err(text),
    });
}

#[test]
fn endless_script_blocks_only_requests_for_its_keys() {
    let cluster =
        Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 1 --busy-reply-threshold 300"));
    let mut client = cluster.client(1);
    assert_eq!(client.call(&["SET", "held", "1"]).expect("an answer"), Value::ok());
    let mut looping = cluster.client(1);
    looping.send(&["EVAL", "while true do redis.call('get', KEYS[1]) end", "1", "held"]).unwrap();
    // Far more clients than the node has threads: each would occupy one if it blocked on a lock.
    let requests = ["KEYS *", "RANDOMKEY", "SCAN 0", "FLUSHALL", "GET held", "COPY held copy"];
    let mut waiting: Vec<Client> = Vec::new();
    for words in requests.iter().cycle().take(10 * requests.len()) {
        let mut other = cluster.client(1);
        other.send(&words.split(' ').collect::<Vec<_>>()).expect("it is sent");
        waiting.push(other);
    }
    await_reply_prefix(&mut client, "GET held", "-BUSY ");
    for words in ["PING", "SET free 1", "GET free", "DBSIZE", "INFO"] {
        let answer = client.run(words).expect("an answer");
        assert_eq!(answer.error_code(), None, "{words}");
    }
    for words in requests {
        await_reply_prefix(&mut client, words, "-BUSY ");
    }
    let wrong = client.run("FUNCTION KILL").expect("an answer").text();
    assert!(wrong.contains("only call SCRIPT KILL"), "{wrong}");
    assert_eq!(client.run("SCRIPT KILL").expect("an answer"), Value::ok());
    let killed = looping.receive().expect("an answer").text();
    assert!(killed.contains("Script killed by user"), "{killed}");
    // Requests that arrived before the script became busy may have run.
    waiting.iter_mut().for_each(|other| drop(other.receive().expect("an answer")));
    assert_eq!(client.run("SCRIPT KILL").expect("an answer").error_code(), Some("NOTBUSY"));
    assert_eq!(client.run("SET held 2").expect("an answer"), Value::ok());
}

/// The script has too few instructions for a poll by count. Until it polls, it keeps the only thread.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
#[test]
fn script_of_few_slow_operations_can_be_killed() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--threads 1"));
    let [mut looping, mut client] = [(); 2].map(|()| cluster.client(1));
    let text = "local s = ('x'):rep(5e7) for i = 1, 40 do s:upper() end return 'finished'";
    looping.send(&["EVAL", text, "0"]).expect("it is sent");
    await_reply_prefix(&mut client, "SCRIPT KILL", "+OK");
    let killed = looping.receive().expect("an answer").text();
    assert!(killed.contains("Script killed by user"), "{killed}");
}

#[test]
fn script_can_be_killed_during_its_first_long_command() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--threads 4"));
    let [mut looping, mut client] = [(); 2].map(|()| cluster.client(1));
    assert_eq!(client.run("HSET h field value").expect("an answer"), Value::Integer(1));
    let text = "redis.log(redis.LOG_WARNING, 'has begun') \
        while true do redis.call('hrandfield', KEYS[1], -1000000, 'withvalues') end";
    looping.send(&["EVAL", text, "1", "h"]).expect("it is sent");
    until("the script runs", WITHIN, || {
        cluster.log_text(1).contains("has begun").then_some(()).ok_or_else(String::new)
    });
    assert_eq!(client.run("SCRIPT KILL").expect("an answer"), Value::ok());
    assert!(looping.receive().expect("an answer").text().contains("Script killed by user"));
}

#[test]
fn request_that_arrives_as_a_script_starts_gets_busy() {
    let cluster = Cluster::with(
        Options::new(1, 1, 1, 1).args("--threads 4 --lanes 1 --busy-reply-threshold 50"),
    );
    let [mut looping, mut client] = [(); 2].map(|()| cluster.client(1));
    let requests = [
        "SET held 1",
        "GET held",
        "STRLEN held",
        "MGET free held",
        "MSET free 1 held 1",
        "COPY held free",
        "SUNIONSTORE free held",
        "EVAL return 1 held",
        "KEYS *",
        "SCAN 0",
    ];
    for words in requests.iter().cycle().take(3 * requests.len()) {
        assert_eq!(client.run("SET held 1").expect("an answer"), Value::ok());
        looping.send(&["EVAL", "while true do end", "1", "held"]).expect("it is sent");
        // Without a pause, so that one arrives before the script counts as long-running.
        let deadline = Instant::now() + WITHIN;
        while client.run(words).expect(words).error_code() != Some("BUSY") {
            assert!(Instant::now() < deadline, "{words}");
        }
        assert_eq!(client.run("SCRIPT KILL").expect("an answer"), Value::ok());
        assert!(looping.receive().expect("an answer").text().contains("Script killed by user"));
    }
}

/// A forwarded script runs at the head of its keys' queues.
#[test]
fn request_queued_behind_a_script_gets_busy_and_frees_its_other_keys() {
    for r in [1, 2] {
        let cluster = Cluster::with(
            Options::new(3, 3, r, 2).together().args("--vnodes 32 --busy-reply-threshold 300"),
        );
        for (entry_node, other) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            let [mut looping, mut client] = [entry_node, other].map(|node| cluster.client(node));
            looping.send(&["EVAL", "while true do end", "1", "held"]).expect("it is sent");
            await_reply_prefix(&mut client, "MGET free held", "-BUSY ");
            assert_eq!(client.run("GET free").expect("an answer"), Value::Nil);
            assert_eq!(client.run("SCRIPT KILL").expect("an answer"), Value::ok());
            assert!(looping.receive().expect("an answer").text().contains("Script killed by user"));
            assert_eq!(client.run("GET held").expect("an answer"), Value::Nil);
        }
    }
}

#[test]
fn script_on_declared_keys_runs_beside_an_endless_one_and_any_other_waits() {
    let options = Options::new(3, 3, 1, 2).together().args("--busy-reply-threshold 100");
    let cluster = Cluster::with(options);
    let mut looping = cluster.client(1);
    looping.send(&["EVAL", "while true do end", "1", "held"]).expect("it is sent");
    for node in [1, 2] {
        let mut client = cluster.client(node);
        await_reply_prefix(&mut client, "GET held", "-BUSY ");
        let mut incr = |key: &str, args: &str| {
            client.run(&format!("EVAL return(redis.call('incr',{key})) 1 {args}")).expect("a reply")
        };
        assert_eq!(incr("KEYS[1]", "free"), Value::Integer(node as i64));
        assert_eq!(incr("KEYS[1]", "held").error_code(), Some("BUSY"));
        assert_eq!(incr("ARGV[1]", "free held").error_code(), Some("BUSY"));
    }
    assert_eq!(cluster.client(1).run("SCRIPT KILL").expect("an answer"), Value::ok());
}

/// Each CONFIG SET hands the runtime's tasks over, and the script's thread may pick them up.
#[test]
fn endless_script_leaves_the_only_thread_while_other_requests_block() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--threads 1"));
    let [mut looping, mut client] = [(); 2].map(|()| cluster.client(1));
    let mut others = [(); 8].map(|()| cluster.client(1));
    for _ in 0..100 {
        looping.send(&["EVAL", "while true do end", "1", "held"]).expect("it is sent");
        for other in &mut others {
            other.send_raw(&b"CONFIG SET timeout 0\r\n".repeat(20)).expect("it is sent");
        }
        for other in &mut others {
            (0..20).for_each(|_| assert_eq!(other.receive().expect("an answer"), Value::ok()));
        }
        await_reply_prefix(&mut client, "SCRIPT KILL", "+OK");
        assert!(looping.receive().expect("an answer").text().contains("Script killed by user"));
    }
}

#[test]
fn endless_script_over_many_keys_leaves_a_thread_for_script_kill() {
    let cluster =
        Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 1 --busy-reply-threshold 300"));
    let mut looping = cluster.client(1);
    let text = "local i = 0 while true do i = i + 1 redis.call('get', 'key' .. i % 5000) end";
    looping.send(&["EVAL", text, "0"]).expect("it is sent");
    let mut client = cluster.client(1);
    let mut waiting: Vec<Client> = (0..50).map(|_| cluster.client(1)).collect();
    for (number, other) in waiting.iter_mut().enumerate() {
        other.run("PING").expect("an answer");
        other.send(&["SET", &format!("key{number}"), "1"]).expect("it is sent");
    }
    await_reply_prefix(&mut client, "GET key7", "-BUSY ");
    assert_eq!(client.run("SCRIPT KILL").expect("an answer"), Value::ok());
    assert!(looping.receive().expect("an answer").text().contains("Script killed by user"));
    waiting.iter_mut().for_each(|other| drop(other.receive().expect("an answer")));
}

#[test]
fn script_can_be_killed_through_any_node() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--busy-reply-threshold 300"));
    let library =
        "#!lua name=lib\nredis.register_function('loop', function() while true do end end)";
    let loaded = cluster.client(1).call(&["FUNCTION", "LOAD", library]).expect("an answer");
    assert_eq!(loaded, Value::bulk("lib"));
    for entry_node in 1..=3 {
        let mut looping = cluster.client(entry_node);
        looping.send(&["EVAL", "while true do end", "1", "held"]).expect("it is sent");
        // The script runs for longer than the normal request timeout.
        for other in 1..=3 {
            await_reply_prefix(&mut cluster.client(other), "GET held", "-BUSY ");
        }
        let killer = cluster.client(entry_node % 3 + 1).run("SCRIPT KILL").expect("an answer");
        assert_eq!(killer, Value::ok(), "asked n{entry_node}");
        let killed = looping.receive().expect("an answer").text();
        assert!(killed.contains("Script killed by user"), "{killed}");

        looping.send(&["FCALL", "loop", "1", "held", "argument"]).expect("it is sent");
        let mut other = cluster.client(entry_node % 3 + 1);
        until("another node reports the running function", WITHIN, || {
            let reply = other.run("FUNCTION STATS").expect("an answer").lines().join(" ");
            if reply.contains("argument") { Ok(()) } else { Err(reply) }
        });
        let wrong = other.run("SCRIPT KILL").expect("an answer").text();
        assert!(wrong.contains("only call FUNCTION KILL"), "{wrong}");
        assert_eq!(other.run("FUNCTION KILL").expect("an answer"), Value::ok());
        let killed = looping.receive().expect("an answer").text();
        assert!(killed.contains("Script killed by user"), "{killed}");
    }
}

#[test]
fn endless_script_without_keys_holds_up_only_transactions_with_undeclared_keys() {
    for r in [1, 2] {
        let cluster = Cluster::with(
            Options::new(3, 3, r, 2).together().args("--vnodes 32 --busy-reply-threshold 100"),
        );
        cluster.await_settled();
        for node in [1, 2].repeat(5) {
            let [mut looping, mut waiting, mut other] = [(); 3].map(|()| cluster.client(node));
            looping.send(&["EVAL", "while true do end", "0"]).expect("it is sent");
            // One of these arrives before the script counts as long-running.
            until("a transaction gets BUSY", WITHIN, || {
                let replies = waiting.pipeline([vec!["MULTI"], vec!["DBSIZE"], vec!["EXEC"]]);
                let reply = replies.expect("answers").remove(2).text();
                let refusal = "EXECABORT Transaction discarded because of: BUSY ";
                if reply.contains(refusal) { Ok(()) } else { Err(reply) }
            });
            assert_eq!(other.run("GET free").expect("an answer"), Value::Nil, "R={r}, n{node}");
            let declared = [vec!["MULTI"], vec!["MSET", "b", "1", "c", "1"], vec!["EXEC"]];
            assert_eq!(
                other.pipeline(declared).expect("answers")[2],
                Value::Array(vec![Value::ok()])
            );
            assert_eq!(other.run("SCRIPT KILL").expect("an answer"), Value::ok());
            assert!(looping.receive().expect("an answer").text().contains("Script killed"));
        }
    }
}

#[test]
fn script_flush_applies_to_all_nodes() {
    let cluster = Cluster::start(3, 3, 1, 2);
    for node in 1..=3 {
        let sha = cluster.client(node).call(&["SCRIPT", "LOAD", "return 7"]).expect("an answer");
        assert_eq!(sha.error_code(), None);
    }
    let sha = "59b6ab2fbe0ee4b25733de0f62e6cda4899ef8e9";
    assert_eq!(cluster.client(1).call(&["EVALSHA", sha, "0"]).unwrap().error_code(), None);
    let wrong = cluster.client(2).run("SCRIPT FLUSH NOW").expect("an answer");
    assert_eq!(wrong.error_code(), Some("ERR"));
    assert_eq!(cluster.client(3).call(&["EVALSHA", sha, "0"]).unwrap(), Value::Integer(7));
    assert_eq!(cluster.client(2).run("SCRIPT FLUSH").expect("an answer"), Value::ok());
    for node in 1..=3 {
        let missing = cluster.client(node).call(&["EVALSHA", sha, "0"]).expect("an answer");
        assert_eq!(missing.error_code(), Some("NOSCRIPT"), "n{node}");
    }
}

/// Limit on memory growth, for Lua and for the script's writes: in its transaction, on their way to
/// the WAL and to replicas, and as keys.
const RSS_GROWTH_MAX: u64 = 256 << 20;

#[test]
fn transaction_runs_whole_beyond_a_quarter_of_maxmemory() {
    let mut random = fastrand::Rng::with_seed(16);
    let noise = String::from_iter((0..10 << 20).map(|_| random.alphanumeric()));
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 64mb"));
    let mut client = cluster.client(1);
    assert_eq!(client.call(&["SET", "a", &noise]).expect("an answer"), Value::ok());
    let txn = ["MULTI", "COPY a b", "COPY a c", "INCR copies", "EXEC"];
    let replies = client.pipeline(txn.map(|it| Vec::from_iter(it.split(' ')))).expect("answers");
    assert_eq!(replies[4], Value::Array(vec![Value::Integer(1); 3]));
}

#[test]
fn script_memory_is_limited_to_a_quarter_of_maxmemory() {
    let mut random = fastrand::Rng::with_seed(16);
    let noise: Vec<u8> = (0..64 << 10).map(|_| random.u8(..)).collect();
    for nodes in [1, 3] {
        let options = Options::new(nodes, nodes, 1, 1).args("--maxmemory 64mb");
        let mut cluster = Cluster::with(options);
        let mut client = cluster.client(1);
        assert_eq!(client.run("SET kept 1").expect("an answer"), Value::ok());
        let before: Vec<u64> = (1..=nodes).map(|node| cluster.rss_bytes(node)).collect();
        for text in [
            "local t = {} while true do t[#t + 1] = {} end",
            "local s = 'x' while true do s = s .. s end",
        ] {
            let error = client.call(&["EVAL", text, "1", "kept"]).expect("an answer").text();
            assert!(error.contains("not enough memory"), "{error}");
        }
        // The script's writes are buffered until it ends.
        let text = "for i = 1, 1e9 do redis.call('set', '{kept}' .. i, ARGV[1]) end";
        let args: [&[u8]; 5] = [b"EVAL", text.as_bytes(), b"1", b"{kept}", &noise];
        let error = client.call(&args).expect("an answer").text();
        assert!(error.contains("has changed too much"), "{error}");
        assert_eq!(client.run("EXISTS {kept}1 {kept}100").unwrap(), Value::Integer(0));
        assert_eq!(client.run("GET kept").expect("an answer"), Value::bulk("1"));
        for node in 1..=nodes {
            let grown = cluster.rss_bytes(node).saturating_sub(before[node - 1]);
            assert!(grown < RSS_GROWTH_MAX, "n{node} has grown by {grown} bytes");
        }
    }
}

#[test]
fn dbsize_and_scan_do_not_see_the_middle_of_a_long_script() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--busy-reply-threshold 60000"));
    let (mut writer, mut reader) = (cluster.client(1), cluster.client(1));
    // With keys in another database, the vnode publishes no count.
    for words in ["SET {t}a 1", "COPY {t}a {t}a DB 1"] {
        assert_eq!(writer.run(words).unwrap().error_code(), None);
    }
    let text = "redis.call('del', KEYS[1]) for i = 1, 1e7 do end redis.call('set', KEYS[1], 1)";
    for words in ["DBSIZE", "SCAN 0 COUNT 1000"] {
        let before = reader.run(words).unwrap();
        std::thread::scope(|scope| {
            let script = scope.spawn(|| writer.call(&["EVAL", text, "1", "{t}a"]).unwrap());
            while !script.is_finished() {
                assert_eq!(reader.run(words).unwrap(), before, "{words}");
            }
            assert_eq!(script.join().unwrap().error_code(), None);
        });
    }
}

#[test]
fn script_that_writes_many_keys_loses_none() {
    const KEYS: i64 = 20_000;
    for nodes in [1, 3] {
        let options = Options::new(nodes, nodes, 1, nodes.min(2));
        let mut cluster = Cluster::with(options);
        let mut writing = cluster.client(1);
        let text = "for i = 1, ARGV[1] do redis.call('set', '{t}' .. i, i) end return 'done'";
        writing.send(&["EVAL", text, "1", "{t}", &KEYS.to_string()]).expect("it is sent");
        let mut other = cluster.client(nodes);
        assert_eq!(writing.receive().expect("an answer"), Value::bulk("done"));
        assert_eq!(other.run("DBSIZE").expect("an answer"), Value::Integer(KEYS));
        for node in 1..=nodes {
            cluster.kill(node);
            cluster.restart(node);
        }
        // Links that have just come up may reconnect once more.
        let count = until("the keys are counted", WITHIN, || {
            match cluster.client(nodes).run("DBSIZE").expect("an answer") {
                reply if reply.error_code() == Some("TRYAGAIN") => Err(reply.text()),
                reply => Ok(reply),
            }
        });
        assert_eq!(count, Value::Integer(KEYS));
    }
}

#[test]
fn script_that_has_written_is_stopped_only_by_shutdown() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--busy-reply-threshold 300"));
    let mut client = cluster.client(1);
    assert_eq!(client.run("SET kept 1").expect("an answer"), Value::ok());
    let mut looping = cluster.client(1);
    let text = "redis.call('set', KEYS[1], 2) while true do end";
    looping.send(&["EVAL", text, "1", "kept"]).expect("it is sent");
    await_reply_prefix(&mut client, "GET kept", "-BUSY ");
    assert_eq!(client.run("SCRIPT KILL").expect("an answer").error_code(), Some("UNKILLABLE"));
    client.send(&["SHUTDOWN", "NOSAVE"]).expect("it is sent");
    cluster.await_exit(1);
    cluster.restart(1);
    assert_eq!(cluster.client(1).run("GET kept").expect("an answer"), Value::bulk("1"));
}

#[test]
fn scripts_write_nothing_while_memory_is_full() {
    // With more memory, keys would move to disk.
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 250kb"));
    let mut client = cluster.client(1);
    let library = "#!lua name=lib\nredis.register_function('put', function(keys) return redis.call('set', keys[1], 1) end)";
    assert_eq!(client.call(&["FUNCTION", "LOAD", library]).unwrap(), Value::bulk("lib"));
    let fill = |from: usize| {
        (from..from + 1_000).map(|i| vec!["SET".to_owned(), format!("k{i}"), "x".to_owned()])
    };
    let is_full = |reply: &Value| reply.error_code() == Some("OOM");
    let mut batches = (0..100_000).step_by(1_000);
    let filled =
        batches.any(|from| client.pipeline(fill(from)).expect("answers").iter().any(is_full));
    assert!(filled, "100,000 keys in 250 KiB");
    let put = ["EVAL", "return redis.call('set', KEYS[1], 1)", "1", "new"];
    assert!(is_full(&client.call(&put).expect("an answer")));
    assert!(is_full(&client.run("FCALL put 1 new").expect("an answer")));
    for words in [&put[..], &["FCALL", "put", "1", "new"]] {
        assert_eq!(client.run("MULTI").expect("an answer"), Value::ok());
        client.call(words).expect("an answer");
        let aborted = client.run("EXEC").expect("an answer");
        assert_eq!(aborted.error_code(), Some("EXECABORT"), "{aborted:?}");
    }
    assert_eq!(client.run("EXISTS new").expect("an answer"), Value::Integer(0));
}

#[test]
fn scripts_sent_by_eval_are_evicted_on_every_node_and_loaded_ones_stay() {
    let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
    cluster.await_settled();
    let mut client = cluster.client(2);
    let loaded = client.call(&["SCRIPT", "LOAD", "return 'kept'"]).expect("an answer");
    let evals = (0..600).map(|i| vec!["EVAL".to_owned(), format!("return {i}"), "0".to_owned()]);
    assert_eq!(client.pipeline(evals).expect("answers")[599], Value::Integer(599));
    for (node, count) in [(1, "500"), (2, "501")] {
        let mut client = cluster.client(node);
        assert_eq!(client.info("memory", "number_of_cached_scripts").expect("INFO"), count);
        assert_ne!(client.info("memory", "used_memory_lua").expect("INFO"), "0");
        assert_eq!(client.info("stats", "evicted_scripts").expect("INFO"), "100");
    }
    let call = [b"EVALSHA", loaded.last_string().expect("a SHA-1"), b"0"];
    assert_eq!(cluster.client(1).call(&call).expect("an answer"), Value::bulk("kept"));
}

#[test]
fn endless_script_in_a_transaction_across_shards_is_killed_and_undone() {
    let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--level linear --vnodes 4"));
    let mut client = cluster.client(1);
    until("the shards serve", WITHIN, || match client.run("MSET {a}n 0 {b}n 0").unwrap() {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(reply.text()),
    });
    let script = "redis.call('INCR', KEYS[1]) while true do end";
    for request in [&["MULTI"][..], &["EVAL", script, "1", "{b}n"], &["INCR", "{a}n"], &["EXEC"]] {
        client.send(request).unwrap();
    }
    until("it is killed", WITHIN, || match cluster.client(2).run("SCRIPT KILL").unwrap() {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(reply.text()),
    });
    until("the transaction ends", WITHIN, || {
        match cluster.client(3).run("MGET {a}n {b}n").unwrap() {
            reply if reply == Value::Array(["1", "0"].map(Value::bulk).into()) => Ok(()),
            reply => Err(reply.text()),
        }
    });
}

#[test]
fn replies_and_messages_within_a_script_are_limited() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 64mb"));
    let setup = "local s, t = ('x'):rep(1e6), {} for i = 1, 300 do t[i] = 'k' end
                 redis.call('set', 'k', s) redis.call('hset', 'h', 'k', s)";
    for (body, what) in [
        ("for i = 1, 300 do redis.call('publish', 'c', s) end", "messages"),
        ("redis.call('mget', unpack(t))", "reply"),
        ("redis.call('hmget', 'h', unpack(t))", "reply"),
    ] {
        let reply = cluster.client(1).call(&["EVAL", &format!("{setup} {body}"), "0"]);
        let reply = reply.expect("an answer").text();
        assert!(reply.contains(&format!("not enough memory for the {what}")), "{body}: {reply}");
    }
}

/// Scripts lock the accounts in any order, while transactions and the replicas' merges run beside them.
#[test]
fn parallel_transactions_and_scripts_on_undeclared_keys_stay_atomic() {
    const TRANSFER: &str = "redis.call('DECR', ARGV[1]) redis.call('INCR', ARGV[2])";
    const SUM: &str =
        "local sum = 0 for i = 0, 7 do sum = sum + (redis.call('GET', i) or 0) end return sum";
    let cluster = &Cluster::with(Options::new(3, 3, 1, 2).together().args("--threads 8"));
    std::thread::scope(|scope| {
        for seed in 0..8 {
            scope.spawn(move || {
                let (mut client, mut rng) =
                    (cluster.client(1 + seed / 6), fastrand::Rng::with_seed(seed as u64));
                for _ in 0..200 {
                    let [from, to] = &[(); 2].map(|()| rng.u8(..8).to_string());
                    let mut requests = match rng.bool() {
                        true => vec![vec!["EVAL", TRANSFER, "0", from, to]],
                        false => {
                            vec![vec!["MULTI"], vec!["DECR", from], vec!["INCR", to], vec!["EXEC"]]
                        }
                    };
                    requests.push(vec!["EVAL", SUM, "0"]);
                    let replies = client.pipeline(requests).expect("answers");
                    assert!(replies.iter().all(|it| it.error_code().is_none()), "{replies:?}");
                    assert_eq!(replies.last(), Some(&Value::Integer(0)));
                }
            });
        }
    });
}
