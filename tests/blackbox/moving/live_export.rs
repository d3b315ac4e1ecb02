//! `kvorum export` to a running Redis.

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;

use super::follower::Follower;
use super::importer::TIMEOUT;
use super::{assert_equal, fail, fill, run_all, succeed};
use crate::support::admin::coordinator;
use crate::support::bank::Bank;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use crate::support::redis::Redis;

const CUT_OVER: &str = "move the clients now";

/// Runs a write until it is acknowledged, and waits until the target at `url` equals the cluster.
fn write_and_await(cluster: &Cluster, node: usize, words: &str, url: &str) {
    until("a write is acknowledged", TIMEOUT, || match cluster.client(node).run(words) {
        Ok(reply) if reply.error_code().is_none() => Ok(()),
        other => Err(format!("{other:?}")),
    });
    until("the target converges", TIMEOUT, || {
        match cluster.tool(node, &["import", url, "--verify"]) {
            (status, _) if status.success() => Ok(()),
            (_, output) => Err(output),
        }
    });
}

#[test]
fn data_moves_in_and_back_with_a_cut_over_under_a_pause() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(3, 3, 2, 2));
    fill(&mut redis.client());
    let url = &redis.url();
    succeed(&cluster, &["import", url]);
    run_all(&mut cluster.client(2), "DEL text\nSELECT 3\nSET added 1\nFUNCTION FLUSH");
    fail(&cluster, &["export", url, "--follow"], &["--replace"]);
    assert_eq!(redis.run("GET text"), Value::bulk("hello"));
    let exporter = Follower::start(&cluster, &["export", url, "--replace"]);
    assert_equal(&cluster, url);
    exporter.await_output("deleting 1 key that the cluster lacks");
    assert!(succeed(&cluster, &["status"]).contains("export: last round"));
    run_all(&mut cluster.client(3), "FLUSHALL");
    fill(&mut cluster.client(3));
    (1..=3).for_each(|node| run_all(&mut cluster.client(node), "CLIENT PAUSE 60000 WRITE"));
    exporter.stop(CUT_OVER);
    assert_equal(&cluster, url);
    assert_eq!(redis.run("EXISTS kvorum:export"), Value::Integer(0));
    assert!(!succeed(&cluster, &["status"]).contains("export: last round"));
}

fn check_sums_at_the_target(options: Options) {
    let (redis, cluster) = (Redis::start(""), Cluster::with(options.args("--vnodes 4")));
    cluster.await_settled();
    let bank = Bank::open(&mut cluster.client(1), 30);
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    let sum = "local sum = 0 for n = 0, 29 do sum = sum + redis.call('GET', 'account:' .. n) end \
               return {redis.call('HGET', 'kvorum:export', 'state'), sum, \
               tonumber(redis.call('HGET', 'kvorum:export', 'step'))}";
    let (mut reader, mut rounds) = (redis.client(), std::collections::BTreeSet::new());
    bank.run_transfers(&[cluster.address(2), cluster.address(3)], 2, |transfers| {
        while rounds.len() < 12 {
            transfers.await_progress(5);
            let Value::Array(read) = reader.call(&["EVAL", sum, "0"]).unwrap() else { panic!() };
            if read[0] == Value::bulk("complete") {
                assert_eq!(read[1], Value::Integer(3_000));
                rounds.insert(read[2].text());
            }
        }
    });
    exporter.stop(CUT_OVER);
    assert_equal(&cluster, &redis.url());
}

#[test]
fn target_shows_no_part_of_a_transaction() {
    check_sums_at_the_target(Options::new(3, 3, 2, 2).together());
}

#[test]
fn target_shows_no_part_of_a_transaction_across_shards() {
    check_sums_at_the_target(Options::new(3, 3, 2, 2).args("--level linear"));
}

#[test]
fn target_converges_after_each_party_has_failed() {
    let (redis, mut cluster) =
        (Redis::start(""), Cluster::with(Options::new(3, 3, 2, 2).together()));
    let url = &redis.url();
    run_all(&mut cluster.client(1), "MSET a 1 b 1 c 1 d 1 e 1");
    drop(Follower::start(&cluster, &["export", url]));
    run_all(&mut cluster.client(1), "DEL a");
    let exporter = Follower::start(&cluster, &["export", url]);
    assert_equal(&cluster, url);
    redis.run("SAVE");
    redis.run("CLIENT KILL TYPE normal");
    write_and_await(&cluster, 1, "DEL b", url);
    assert!(!exporter.output().contains("beginning again"), "{}", exporter.output());
    // As a restart from an older file.
    redis.run("DEBUG RELOAD NOSAVE");
    write_and_await(&cluster, 1, "DEL c", url);
    exporter.await_output("the target has lost keys");
    let victim = coordinator(&mut cluster.client(1), "d");
    cluster.kill(victim);
    write_and_await(&cluster, victim % 3 + 1, "DEL d", url);
    cluster.restart(victim);
    let _later = Follower::start(&cluster, &["export", url]);
    exporter.await_exit(false, "another export has taken over");
}

#[test]
fn frozen_exporter_costs_bounded_memory_and_converges_under_eviction() {
    let limits = "--maxmemory 16mb --maxmemory-policy allkeys-random";
    let (redis, cluster) = (Redis::start(""), Cluster::with(Options::new(1, 1, 1, 1).args(limits)));
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    exporter.signal(Signal::STOP);
    let churn = "for n = 1, 20000 do local key = string.rep('k', 200) .. n \
                 redis.call('SET', key, 1) if n > 50 then redis.call('DEL', key) end end";
    assert_eq!(cluster.client(1).call(&["EVAL", churn, "0"]).unwrap().error_code(), None);
    exporter.signal(Signal::CONT);
    exporter.await_output("no memory left for the names");
    let overfill = "for n = 1, 30 do redis.call('SETRANGE', 'large:' .. n, 1000000, 'x') end";
    cluster.client(1).call(&["EVAL", overfill, "0"]).unwrap();
    write_and_await(&cluster, 1, "DEL none", &redis.url());
}

#[test]
fn cluster_that_has_lost_its_data_leaves_the_target_alone() {
    let (redis, mut cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    run_all(&mut cluster.client(1), "SET precious 1");
    let exporter = Follower::start(&cluster, &["export", &redis.url(), "--replace"]);
    cluster.kill_and_wipe(1);
    cluster.restart(1);
    exporter.await_exit(false, "begun again without its data");
    fail(&cluster, &["export", &redis.url()], &["another cluster", "--replace"]);
    assert_eq!(redis.run("GET precious"), Value::bulk("1"));
    fail(&cluster, &["export", &format!("redis://{}", cluster.address(1))], &["a node of Kvorum"]);
}

#[test]
fn key_that_the_target_cannot_hold_is_named_or_skipped() {
    let (redis, cluster) = (Redis::start("databases 2"), Cluster::start(1, 1, 1, 1));
    let url = &redis.url();
    run_all(&mut cluster.client(1), "MSET plain 1 doc 1");
    let exporter = Follower::start(&cluster, &["export", url]);
    run_all(&mut cluster.client(1), "DEL doc\nJSON.SET doc $ 1");
    exporter.await_exit(false, "key \"doc\" does not fit");
    assert_eq!(redis.run("HGET kvorum:export state"), Value::bulk("applying"));
    run_all(&mut cluster.client(1), "SELECT 5\nSET far 1");
    let output = succeed(&cluster, &["export", url, "--skip-unsupported"]);
    assert!(
        output.contains("\n  key \"doc\"") && output.contains("\n  key \"far\" of"),
        "{output}"
    );
    assert_eq!(redis.run("KEYS *"), Value::Array(vec![Value::bulk("plain")]));
}

#[test]
fn redis_cluster_follows_through_lost_connections_and_restarts() {
    let (nodes, cluster) = (Redis::cluster(["0 8000", "8001 16383"]), Cluster::start(1, 1, 1, 1));
    let url = &nodes[0].url();
    let pairs = String::from_iter((0..100).map(|number| format!(" key:{number} {number}")));
    run_all(&mut cluster.client(1), &format!("MSET{pairs}"));
    let exporter = Follower::start(&cluster, &["export", url]);
    assert!(nodes.iter().all(|node| matches!(node.run("DBSIZE"), Value::Integer(30..))));
    write_and_await(&cluster, 1, "DEL key:1 key:2 key:3 key:4", url);
    for node in &nodes {
        node.run("CLIENT KILL TYPE normal");
        write_and_await(&cluster, 1, "INCR key:5", url);
        // It closes the connection, and begins again empty.
        assert!(node.client().run("DEBUG RESTART").is_err());
        write_and_await(&cluster, 1, "INCR key:5", url);
    }
    exporter.stop(CUT_OVER);
    assert_equal(&cluster, url);
}

#[test]
fn target_that_clients_have_moved_to_is_left_alone() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let exporter = Follower::start(&cluster, &["export", &redis.url(), "--replace"]);
    run_all(&mut redis.client(), "SET moved 1\nDEL kvorum:export");
    exporter.await_exit(false, "has lost the hash");
    assert_eq!(redis.run("KEYS *"), Value::Array(vec![Value::bulk("moved")]));
    redis.run("FLUSHALL");
    redis.client().call(&["FUNCTION", "LOAD", super::LIBRARY]).unwrap();
    fail(&cluster, &["export", &redis.url()], &["keys or functions"]);
}

#[test]
fn full_target_gets_the_deletions_that_make_room() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let large = "for n = 1, 20 do redis.call('SETRANGE', n, 1000000, 'x') end";
    cluster.client(1).call(&["EVAL", large, "0"]).unwrap();
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    redis.run("CONFIG SET maxmemory 13mb");
    exporter.await_output("waiting: ");
    let keys = String::from_iter((1..20).map(|number| format!(" {number}")));
    write_and_await(&cluster, 1, &format!("DEL{keys}"), &redis.url());
    // This fits only if it replaces each key in turn.
    let rewrite = "for n = 1, 5 do redis.call('SETRANGE', n, 1000000, ARGV[1]) end";
    for letter in ["y", "z"] {
        cluster.client(1).call(&["EVAL", rewrite, "0", letter]).unwrap();
        write_and_await(&cluster, 1, "DEL none", &redis.url());
    }
    redis.await_reply("HGETALL kvorum:export", "complete");
    assert!(!exporter.output().contains("beginning again"), "{}", exporter.output());
}

#[test]
fn library_that_the_target_rejects_leaves_it_incomplete_or_is_skipped() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    let library = super::LIBRARY.replace("redis.", "server.");
    assert_eq!(cluster.client(1).call(&["FUNCTION", "LOAD", &library]).unwrap().error_code(), None);
    exporter.await_exit(false, "a function library does not fit");
    assert_eq!(redis.run("HGET kvorum:export state"), Value::bulk("applying"));
    succeed(&cluster, &["export", &redis.url(), "--skip-unsupported"]);
}

#[test]
fn accepted_loss_does_not_reach_the_target() {
    let (redis, mut cluster) =
        (Redis::start(""), Cluster::with(Options::new(1, 1, 1, 1).args("--segment-size 1mb")));
    for number in 0..400 {
        let value = String::from_iter((0..10_000).map(|_| fastrand::alphanumeric()));
        run_all(&mut cluster.client(1), &format!("SET {number} {value}"));
    }
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    cluster.terminate(1);
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().map(|it| it.unwrap().path());
    let mut segments =
        Vec::from_iter(entries(&cluster.data_dir(1).join("log")).flat_map(|lane| entries(&lane)));
    segments.retain(|path| fs::metadata(path).unwrap().len() > 500_000);
    segments.sort();
    fs::remove_file(&segments[1]).unwrap();
    cluster.add_args(&["--accept-damage", "yes"]);
    cluster.restart(1);
    exporter.await_exit(false, "has accepted a loss");
    cluster.terminate(1);
    cluster.set_args("--segment-size 1mb");
    cluster.restart(1);
    fail(&cluster, &["export", &redis.url()], &["n1 has accepted a loss"]);
    assert_eq!(redis.run("DBSIZE"), Value::Integer(401));
}

#[test]
fn redis_cluster_whose_marker_was_deleted_is_left_alone() {
    let (nodes, cluster) = (Redis::cluster(["0 8000", "8001 16383"]), Cluster::start(1, 1, 1, 1));
    let exporter = Follower::start(&cluster, &["export", &nodes[0].url()]);
    let has_marker = |node: &&Redis| node.run("DBSIZE") == Value::Integer(1);
    let (own, other): (Vec<_>, Vec<_>) = nodes.iter().partition(has_marker);
    let is_written =
        |key: &&str| other[0].client().call(&["SET", key, "1"]).unwrap() == Value::ok();
    assert!(["a", "b"].iter().any(is_written));
    own[0].run("DEL kvorum:export");
    exporter.await_exit(false, "has lost the hash");
    assert_eq!(other[0].run("DBSIZE"), Value::Integer(1));
}

/// Sends the only file in `dir` to a server, as the exporter advises.
fn bring_back(dir: &Path, port: u16) {
    let files = Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    let [file] = &files[..] else { panic!("{files:?}") };
    let mut cli = Command::new("redis-cli");
    cli.args(["-p", &port.to_string(), "--pipe"]).stdin(fs::File::open(file).unwrap());
    let output = cli.output().expect("redis-cli is installed");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn keys_that_an_import_has_missed_are_set_aside() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    fill(&mut redis.client());
    let (digest, dir) = (redis.run("DEBUG DIGEST"), tempfile::tempdir().unwrap());
    let export = |dir| ["export", "--replace", "--set-aside", dir];
    fail(&cluster, &[&export("/dev/null/x")[..], &[&redis.url()]].concat(), &["--set-aside"]);
    assert_eq!(redis.run("DEBUG DIGEST"), digest);
    let args = export(dir.path().to_str().unwrap());
    assert!(succeed(&cluster, &[&args[..], &[&redis.url()]].concat()).contains("deleting 16 keys"));
    assert_eq!(redis.run("DBSIZE"), Value::Integer(0));
    bring_back(dir.path(), redis.port);
    assert_eq!(redis.run("DEBUG DIGEST"), digest);
}

#[test]
fn keys_of_an_only_replica_that_returns_empty_are_set_aside() {
    let (redis, mut cluster) =
        (Redis::start(""), Cluster::with(Options::new(2, 1, 1, 1).args("--vnodes 8")));
    cluster.await_settled();
    (0..100).for_each(|number| run_all(&mut cluster.client(1), &format!("SET key:{number} 1")));
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    cluster.kill_and_wipe(2);
    cluster.restart(2);
    exporter.await_output("that the cluster lacks");
    write_and_await(&cluster, 1, "DEL none", &redis.url());
    bring_back(&exporter.path("kvorum-export"), cluster.address(1).port());
    write_and_await(&cluster, 1, "DEL none", &redis.url());
    assert_eq!(redis.run("DBSIZE"), Value::Integer(101));
}
