//! A keyspace of level `linear` beside keyspaces of the other levels.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{await_keyspaces_active, create_keyspace};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::group::{WITHIN, await_health, call, connect, others, run};

const LIBRARY: &str = "#!lua name=tally\n\
    redis.register_function('tally', function(keys) return redis.call('INCR', keys[1]) end)";

/// Starts a cluster at level `eventual`, with `q:` at `quorum` and `l:` at `linear`.
fn start(options: Options) -> Cluster {
    let nodes: Vec<usize> = (1..=options.nodes).collect();
    let cluster = Cluster::with(options.args("--vnodes 32 --notify-keyspace-events KA"));
    create_keyspace(&cluster, 1, "q: LEVEL quorum");
    create_keyspace(&cluster, nodes.len(), "l: LEVEL linear");
    await_keyspaces_active(&cluster, &nodes, 3);
    cluster
}

/// A reply on one line.
fn line(reply: &Value) -> String {
    reply.text().lines().collect::<Vec<_>>().join(" ")
}

/// Sends each command when the previous one is answered. An error is compared by its code.
fn expect(client: &mut Client, steps: &[(&str, &str)]) {
    for &(words, expected) in steps {
        let reply = call(client, &words.split(' ').collect::<Vec<_>>());
        let shown = reply.error_code().map_or_else(|| line(&reply), |code| format!("-{code}"));
        assert_eq!(shown, expected, "{words}: {reply:?}");
    }
}

/// Uses the keyspace through `node`, with a second client at `other`. Leaves no key behind.
fn check_commands(cluster: &Cluster, node: usize, other: usize) {
    let (client, second) = (&mut connect(cluster, node), &mut connect(cluster, other));
    expect(
        client,
        &[
            ("MSET l:a 1 l:b 2", "+OK"),
            ("RENAME l:b l:c", "+OK"),
            ("MGET l:a l:b l:c", r#"*3 "1" nil "2""#),
            ("EVAL return(redis.call('INCRBY',KEYS[1],redis.call('GET',KEYS[2]))) 2 l:a l:c", ":3"),
            ("FCALL tally 1 l:a", ":4"),
            ("WATCH l:a", "+OK"),
        ],
    );
    expect(second, &[("INCR l:a", ":5")]);
    expect(
        client,
        &[
            ("MULTI", "+OK"),
            ("INCR l:c", "+QUEUED"),
            ("EXEC", "nil-array"),
            ("WATCH l:a", "+OK"),
            ("MULTI", "+OK"),
            ("INCR l:c", "+QUEUED"),
            ("DECR l:a", "+QUEUED"),
            ("EXEC", "*2 :3 :4"),
        ],
    );

    let keys = ["l:n", "e:n", "q:n"];
    let replies = client.pipeline((0..60).map(|i| vec!["INCR", keys[i % 3]])).expect("replies");
    assert_eq!(replies, (0..60).map(|i| Value::Integer(i / 3 + 1)).collect::<Vec<_>>());

    expect(
        client,
        &[
            ("MSET l:{x} 1 e:{x} 1", "-CROSSSLOT"),
            ("MGET q:{x} l:{x}", "-CROSSSLOT"),
            ("RENAME l:a e:a", "-CROSSSLOT"),
            ("EVAL return(1) 2 e:{x} l:{x}", "-CROSSSLOT"),
            ("MULTI", "+OK"),
            ("SET l:{x} 1", "+QUEUED"),
            ("SET q:{x} 1", "+QUEUED"),
            ("EXEC", "-CROSSSLOT"),
        ],
    );
    // A key that a script has not declared must not be written to the wrong store.
    for (declared, used) in [("l:{x}", "e:{x}"), ("e:{x}", "l:{x}")] {
        let script = format!("return redis.call('SET', '{used}', 1)");
        let reply = call(client, &["EVAL", &script, "1", declared]);
        assert!(reply.error_code().is_some(), "{used} beside {declared}: {reply:?}");
    }
    expect(
        client,
        &[("DBSIZE", ":5"), ("KEYS l:a*", r#"*1 "l:a""#), ("BLPOP l:queue 0.01", "nil-array")],
    );

    second.send(&["BLMOVE", "l:queue", "l:taken", "LEFT", "LEFT", "0"]).expect("sent");
    expect(client, &[("RPUSH l:queue job", ":1")]);
    assert_eq!(second.receive().expect("a reply"), Value::bulk("job"));

    second.run("SUBSCRIBE __keyspace@0__:l:brief").expect("a reply");
    expect(client, &[("SET l:brief 1 PX 20", "+OK")]);
    for event in ["set", "expire", "expired"] {
        assert_eq!(second.receive().expect("an event").last_string(), Some(event.as_bytes()));
    }
    expect(client, &[("GET l:brief", "nil"), ("FLUSHALL", "+OK"), ("DBSIZE", ":0")]);
}

/// Creates the keyspace, uses it through every node, restarts the cluster, and drops the keyspace.
fn check_life_cycle(count: usize) {
    let (n, nodes) = (count.min(3), (1..=count).collect::<Vec<_>>());
    let mut cluster = start(Options::new(count, n, 1, n.min(2)));
    assert_eq!(
        call(&mut connect(&cluster, 1), &["FUNCTION", "LOAD", LIBRARY]),
        Value::bulk("tally")
    );
    for &node in &nodes {
        until("the library has arrived", WITHIN, || {
            let list = run(&cluster, node, "FUNCTION LIST").text();
            if list.contains("tally") { Ok(()) } else { Err(list) }
        });
    }
    nodes.iter().for_each(|&node| check_commands(&cluster, node, node % count + 1));

    expect(&mut connect(&cluster, 1), &[("SET l:kept 1", "+OK"), ("KV.KEYSPACE DROP l:", "-ERR")]);
    nodes.iter().for_each(|&node| cluster.kill(node));
    nodes.iter().for_each(|&node| cluster.launch(node));
    cluster.await_all();
    nodes.iter().for_each(|&node| assert_eq!(run(&cluster, node, "GET l:kept"), Value::bulk("1")));

    assert_eq!(run(&cluster, count, "DEL l:kept"), Value::Integer(1));
    drop_keyspace(&cluster, "l:");
    for &node in &nodes {
        until("the group is gone", WITHIN, || {
            let groups = connect(&cluster, node).info("linear", "linear_groups").expect("INFO");
            let files = cluster.segments(node, "linear");
            if groups == "0" && files.is_empty() {
                Ok(())
            } else {
                Err(format!("{groups}, {files:?}"))
            }
        });
    }
    expect(&mut connect(&cluster, count), &[("MSET l:{x} 1 e:{x} 1", "+OK"), ("DEL l:{x}", ":1")]);
    create_keyspace(&cluster, 1, "l: LEVEL linear FSYNC everysec");
    await_keyspaces_active(&cluster, &nodes, 3);
    expect(&mut connect(&cluster, count), &[("INCR l:kept", ":1")]);
}

#[test]
fn keyspace_is_created_used_and_dropped_on_one_node() {
    simulate(|| {
        check_life_cycle(1);
    });
}

#[test]
fn keyspace_is_created_used_and_dropped_on_three_nodes() {
    simulate(|| {
        check_life_cycle(3);
    });
}

#[test]
fn keyspace_is_created_used_and_dropped_on_five_nodes() {
    simulate(|| {
        check_life_cycle(5);
    });
}

#[test]
fn isolated_node_serves_eventual_keys_but_no_linear_ones() {
    simulate(|| {
        let cluster = start(Options::new(3, 3, 1, 1));
        let leader = await_health(&cluster, &[1, 2, 3]);
        assert_eq!(run(&cluster, leader, "SET l:key old"), Value::ok());
        cluster.partition(&[leader], &others(leader));
        assert_eq!(run(&cluster, others(leader)[0], "GET l:key"), Value::bulk("old"));
        assert_eq!(run(&cluster, others(leader)[0], "SET l:key new"), Value::ok());
        let reply = connect(&cluster, leader).run("GET l:key").expect("a reply");
        assert!(reply.is_rejection(), "{reply:?}");
        until("the node takes a write", WITHIN, || {
            match connect(&cluster, leader).run("SET e:key 1") {
                Ok(reply) if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
        cluster.heal();
        assert_eq!(run(&cluster, leader, "GET l:key"), Value::bulk("new"));
    });
}

/// Until it meets a peer, it has the initial topology, in which `l:` is sharded like other keys.
#[test]
fn wiped_node_does_not_answer_from_the_initial_topology() {
    simulate(|| {
        let mut cluster = start(Options::new(4, 3, 1, 1));
        assert_eq!(run(&cluster, 4, "MSET l:a 1 l:b 2"), Value::ok());
        (1..=3).for_each(|node| cluster.kill(node));
        cluster.kill_and_wipe(4);
        cluster.launch(4);
        let mut client = until("the node has started", WITHIN, || {
            let mut client = Client::connect(cluster.address(4)).map_err(|why| why.to_string())?;
            let loading = client.info("persistence", "loading").map_err(|why| why.to_string())?;
            if loading == "0" { Ok(client) } else { Err(loading) }
        });
        for words in ["GET l:a", "SET l:a 3", "WATCH l:a l:b", "RENAME l:a l:b"] {
            let reply = client.run(words).expect("a reply");
            assert!(
                matches!(reply.error_code(), Some("TRYAGAIN" | "CLUSTERDOWN")),
                "{words}: {reply:?}"
            );
        }
        (1..=3).for_each(|node| cluster.launch(node));
        cluster.await_all();
        assert_eq!(line(&run(&cluster, 4, "MGET l:a l:b")), r#"*2 "1" "2""#);
    });
}

/// A new group starts only once all members have reported.
#[test]
fn creation_is_rejected_until_every_member_has_been_reached() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 32"));
        [1, 3].iter().for_each(|&node| cluster.kill(node));
        cluster.restart(1);
        let reply =
            connect(&cluster, 1).run("KV.KEYSPACE CREATE l: LEVEL linear").expect("a reply");
        assert!(reply.error_code().is_some() && reply.text().contains("n3"), "{reply:?}");
        assert_eq!(connect(&cluster, 1).info("linear", "linear_groups").expect("INFO"), "0");
        cluster.restart(3);
        cluster.await_settled();
        create_keyspace(&cluster, 1, "l: LEVEL linear");
        assert_eq!(run(&cluster, 3, "INCR l:key"), Value::Integer(1));
    });
}

#[test]
fn node_does_not_start_with_a_level_that_would_hide_its_keys() {
    simulate(|| {
        for (created, restarted) in [("--level linear", ""), ("", "--level linear")] {
            let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).together().args(created));
            assert_eq!(run(&cluster, 1, "SET key 1"), Value::ok());
            assert!(cluster.terminate(1).success());
            cluster.set_args(restarted);
            let (status, log) = cluster.launch_expecting_exit(1);
            assert!(!status.success() && log.contains("level linear"), "{status}: {log}");
            cluster.set_args(created);
            cluster.restart(1);
            assert_eq!(run(&cluster, 1, "GET key"), Value::bulk("1"));
        }
    });
}

const RELEASE: &str = "redis.call('LPUSH',KEYS[2],1)return(redis.call('DEL',KEYS[1]))";

fn drop_keyspace(cluster: &Cluster, prefix: &str) {
    // A follower may not have the last deletion yet.
    until("the keyspace is dropped", WITHIN, || {
        match run(cluster, 1, &format!("KV.KEYSPACE DROP {prefix}")) {
            reply if reply == Value::ok() => Ok(()),
            reply => Err(format!("{reply:?}")),
        }
    });
}

/// The further prefix sorts before the first, and must neither rename nor renumber the group.
#[test]
fn further_prefix_shares_the_group_through_crashes_and_leaves_it_intact() {
    simulate(|| {
        for count in [1, 3, 5] {
            let (n, nodes) = (count.min(3), Vec::from_iter(1..=count));
            let mut cluster = start(Options::new(count, n, 1, n.min(2)));
            let release = format!("EVAL {RELEASE} 2 l:a l-signal:a");
            let before = [("MSET l:a me l:kept 1", "+OK"), (&release, "-CROSSSLOT")];
            expect(&mut connect(&cluster, count), &before);

            create_keyspace(&cluster, count, "l-signal: WITH l:");
            await_keyspaces_active(&cluster, &nodes, 4);
            for &node in &nodes {
                let client = &mut connect(&cluster, node);
                expect(client, &[("SET l:a me", "+OK"), (&release, ":1"), ("DBSIZE", ":2")]);
                assert_eq!(client.info("linear", "linear_groups").expect("INFO"), "1");
            }
            nodes.iter().for_each(|&node| cluster.kill(node));
            nodes.iter().for_each(|&node| cluster.launch(node));
            cluster.await_all();
            let signals = format!(":{count}");
            let refused = [
                ("LLEN l-signal:a", &signals[..]),
                ("KV.KEYSPACE DROP l-signal:", "-ERR"),
                ("DEL l-signal:a l:kept", ":2"),
                ("KV.KEYSPACE DROP l:", "-ERR"),
                ("SET l:kept 2", "+OK"),
            ];
            expect(&mut connect(&cluster, 1), &refused);
            let reply = run(&cluster, 1, "KV.KEYSPACE DROP l:").text();
            assert!(reply.contains("further prefix \"l-signal:\""), "{reply}");

            drop_keyspace(&cluster, "l-signal:");
            let after = [("GET l:kept", "\"2\""), (&release, "-CROSSSLOT")];
            expect(&mut connect(&cluster, 1), &after);
        }
    });
}

#[test]
fn further_prefix_is_rejected_with_its_reason() {
    simulate(|| {
        let cluster = start(Options::new(3, 3, 1, 2));
        assert_eq!(run(&cluster, 1, "SET used:a 1"), Value::ok());
        for (words, reason) in [
            ("m: WITH none:", "there is no keyspace \"none:\""),
            ("m: WITH q:", "WITH needs a keyspace with LEVEL linear"),
            ("m: WITH l: N 5", "takes no other option"),
            ("m: WITH", "syntax error"),
            ("q: WITH l:", "already exists"),
            ("used: WITH l:", "there are keys with this prefix"),
        ] {
            let reply = run(&cluster, 2, &format!("KV.KEYSPACE CREATE {words}")).text();
            assert!(reply.contains(reason), "{words}: {reply}");
        }
        assert_eq!(run(&cluster, 3, "GET used:a"), Value::bulk("1"));
    });
}

#[test]
fn blocked_client_is_released_when_its_prefix_leaves_the_group() {
    simulate(|| {
        let cluster = start(Options::new(3, 3, 1, 2));
        create_keyspace(&cluster, 1, "m: WITH l:");
        for (key, change) in [("m:a", "DROP m:"), ("l:inner:a", "CREATE l:inner: LEVEL linear")] {
            let mut waiters = [1, 2, 3].map(|node| connect(&cluster, node));
            let mut bystander = connect(&cluster, 1);
            bystander.send(&["BLPOP", "l:other", "0"]).expect("sent");
            waiters.iter_mut().for_each(|it| it.send(&["BLPOP", key, "0"]).expect("sent"));
            thread::sleep(Duration::from_secs(1));
            assert_eq!(run(&cluster, 2, &format!("KV.KEYSPACE {change}")), Value::ok());
            for waiter in &mut waiters {
                assert_eq!(waiter.receive().expect("a reply").error_code(), Some("TRYAGAIN"));
            }
            assert_eq!(run(&cluster, 3, "RPUSH l:other job"), Value::Integer(1));
            assert_eq!(line(&bystander.receive().expect("a reply")), r#"*2 "l:other" "job""#);
        }
    });
}
