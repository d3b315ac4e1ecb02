//! `kvorum export` to a running Redis.

use std::fs;
use std::path::Path;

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
    let (redis, cluster) = (Redis::start(""), Cluster::with(options.more_args("--vnodes 4")));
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
fn redis_cluster_follows_through_a_lost_connection_and_a_flush() {
    let (nodes, cluster) = (Redis::cluster(["0 8000", "8001 16383"]), Cluster::start(1, 1, 1, 1));
    let url = &nodes[0].url();
    let pairs = String::from_iter((0..100).map(|number| format!(" key:{number} {number}")));
    run_all(&mut cluster.client(1), &format!("MSET{pairs}"));
    let exporter = Follower::start(&cluster, &["export", url]);
    assert!(nodes.iter().all(|node| matches!(node.run("DBSIZE"), Value::Integer(30..))));
    write_and_await(&cluster, 1, "DEL key:1 key:2 key:3 key:4", url);
    for node in &nodes {
        ["CLIENT KILL TYPE normal", "FLUSHALL"].into_iter().for_each(|words| _ = node.run(words));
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
    assert_eq!(redis.run("DBSIZE"), Value::Integer(401));
}
