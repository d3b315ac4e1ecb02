//! Commands for operators and tools (CLIENT NO-TOUCH, MONITOR, SLOWLOG, WAITAOF) behave the same at
//! every node.

use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// Enough keys that each of three nodes coordinates some.
const KEYS: usize = 12;

fn run(client: &mut Client, line: &str) -> Value {
    client.run(line).expect("an answer")
}

#[test]
fn no_touch_access_does_not_count_as_use() {
    for (nodes, r, w) in [(1, 1, 1), (3, 1, 2), (3, 2, 2)] {
        let options = Options::new(nodes, nodes, r, w);
        let cluster = Cluster::with(options.args("--maxmemory 100mb"));
        let numbered = |node| (0..KEYS).map(move |number| (node, number));
        for (node, number) in (1..=nodes).flat_map(numbered) {
            let (mut client, key) = (cluster.client(node), format!("{node}:{number}"));
            let is_used = |client: &mut Client| match run(client, &format!("OBJECT FREQ {key}")) {
                Value::Integer(frequency) => frequency > 0,
                other => panic!("{other:?}"),
            };
            run(&mut client, "CLIENT NO-TOUCH ON");
            for line in [
                format!("SET {key} v"),
                format!("MSET {key} v"),
                format!("GET {key}"),
                format!("APPEND {key} w"),
                format!("EVAL return(redis.call('GET',KEYS[1])) 1 {key}"),
                "MULTI".to_owned(),
                format!("STRLEN {key}"),
                "EXEC".to_owned(),
            ] {
                let reply = run(&mut client, &line);
                assert!(reply.error_code().is_none(), "{line}: {reply:?}");
                if reply != Value::Simple("QUEUED".to_owned()) && line != "MULTI" {
                    assert!(!is_used(&mut client), "{line} with R={r}");
                }
            }
            // These only describe a key.
            let mut other = cluster.client(node);
            for command in
                ["EXISTS", "TYPE", "TTL", "PEXPIRETIME", "OBJECT ENCODING", "MEMORY USAGE"]
            {
                let line = format!("{command} {key}");
                for line in [&line, "MULTI", &line, "EXEC"] {
                    assert!(run(&mut other, line).error_code().is_none(), "{line}");
                }
                assert!(!is_used(&mut other), "{line} with R={r}");
            }
            assert_eq!(run(&mut client, &format!("TOUCH {key}")), Value::Integer(1));
            assert!(is_used(&mut client), "TOUCH with R={r}");
        }
    }
}

/// A script that runs for longer than the slow log threshold.
const SLOW_SCRIPT: &str = "local function now() local t = redis.call('TIME') return t[1] * 1000000 + t[2] end \
                    local begun = now() repeat until now() - begun > 20000 return redis.call('GET', KEYS[1])";

#[test]
fn monitor_shows_calls_of_scripts_sent_to_its_node() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let mut watchers = [1, 2, 3].map(|node| cluster.client(node));
    watchers.iter_mut().for_each(|watcher| assert_eq!(run(watcher, "MONITOR"), Value::ok()));
    let script = "redis.call('SET', KEYS[1], ARGV[1]) redis.call('select', 2) return redis.pcall('incr', KEYS[1])";
    let line = |watcher: &mut Client| match watcher.receive().expect("a line") {
        // Strips the timestamp and any loopback host.
        Value::Simple(line) => line.split_once(' ').expect("a time").1.replace("127.0.0.1:", ""),
        other => panic!("{other:?}"),
    };
    for number in 0..KEYS {
        let (node, key) = (number % 3, format!("key:{number}"));
        let mut client = cluster.client(node + 1);
        client.call(&["EVAL", script, "1", &key, "v"]).expect("an answer");
        let first = line(&mut watchers[node]);
        assert!(first.contains(&format!(r#"] "EVAL" "{script}" "1" "{key}" "v""#)), "{first}");
        for expected in [
            format!(r#"[0 lua] "SET" "{key}" "v""#),
            r#"[2 lua] "select" "2""#.to_owned(),
            format!(r#"[2 lua] "incr" "{key}""#),
        ] {
            assert_eq!(line(&mut watchers[node]), expected, "at n{}", node + 1);
        }
    }
}

#[test]
fn slow_command_is_logged_at_the_node_of_its_client() {
    for (r, w) in [(1, 2), (2, 2)] {
        let cluster = Cluster::start(3, 3, r, w);
        for node in 1..=3 {
            let mut client = cluster.client(node);
            run(&mut client, "CLIENT SETNAME slow");
            for number in 0..KEYS / 2 {
                let key = format!("{node}:{number}");
                assert!(
                    client.call(&["EVAL", SLOW_SCRIPT, "1", &key]).expect("an answer").is_nil()
                );
            }
            run(&mut client, "MULTI");
            client.call(&["EVAL", SLOW_SCRIPT, "1", "last"]).expect("an answer");
            run(&mut client, "GET last");
            run(&mut client, "EXEC");
            let logged = run(&mut client, "SLOWLOG GET -1");
            let Value::Array(mut entries) = logged.clone() else { panic!("{logged:?}") };
            // On a busy machine other commands may be slow too.
            entries.retain(|entry| entry.text().contains("EVAL"));
            assert_eq!(entries.len(), KEYS / 2 + 1, "at n{node}: {logged:?}");
            for (entry, number) in entries.iter().skip(1).zip((0..KEYS / 2).rev()) {
                let Value::Array(entry) = entry else { panic!("{logged:?}") };
                let Value::Integer(took) = entry[2] else { panic!("{logged:?}") };
                assert!(took >= 20_000, "{took}");
                let Value::Array(args) = &entry[3] else { panic!("{logged:?}") };
                assert_eq!([&args[0], &args[2]], [&Value::bulk("EVAL"), &Value::bulk("1")]);
                assert_eq!(args[3], Value::bulk(format!("{node}:{number}")));
                assert_eq!(entry[5], Value::bulk("slow"));
            }
        }
    }
}

#[test]
fn waitaof_counts_nodes_that_synced_the_writes() {
    let mut cluster = Cluster::start(3, 3, 1, 1);
    let pair =
        |local, replicas| Value::Array(vec![Value::Integer(local), Value::Integer(replicas)]);
    for round in 0..20 {
        let mut client = cluster.client(round % 3 + 1);
        (0..KEYS).for_each(|key| {
            assert_eq!(run(&mut client, &format!("SET {key} {round}")), Value::ok())
        });
        assert_eq!(run(&mut client, "WAITAOF 1 2 10000"), pair(1, 2));
    }
    // Writes that WAITAOF confirmed would survive a simultaneous crash of all nodes.
    let mut client = cluster.client(1);
    assert_eq!(run(&mut client, "WAITAOF 0 3 3000"), pair(1, 2), "there are no more");
    cluster.kill(3);
    // With W=1, a write from before n1 notices that could be on n3 alone.
    until("n3 is declared dead", Duration::from_secs(60), || {
        let member = cluster.client(1).info("all", "member_n3").expect("an answer");
        if member.contains("gossip=confirmed") { Ok(()) } else { Err(member) }
    });
    run(&mut client, "SET key 1");
    assert_eq!(run(&mut client, "WAITAOF 1 1 20000"), pair(1, 1));
    assert_eq!(run(&mut client, "WAITAOF 1 2 300"), pair(1, 1));
    client.send(&["WAITAOF", "1", "2", "0"]).expect("it is sent");
    cluster.restart(3);
    assert_eq!(client.receive().expect("it is there again"), pair(1, 2));
}

#[test]
fn slowlog_lists_a_pop_after_a_quorum_round_once() {
    let cluster = Cluster::start(3, 3, 2, 2);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for words in ["CONFIG SET slowlog-log-slower-than 0", "RPUSH jobs a", "BLPOP jobs 0"] {
            run(&mut client, words);
        }
        let logged = run(&mut client, "SLOWLOG GET -1").text();
        assert_eq!(logged.matches("BLPOP").count(), 1, "n{node}: {logged}");
    }
}
