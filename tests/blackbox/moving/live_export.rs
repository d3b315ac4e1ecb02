//! `kvorum export` to a running Redis.

use std::path::Path;
use std::process::Command;
use std::{fs, thread};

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
    exporter.await_output("set aside 1 key that the cluster lacks, and 0 keys");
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
    let exporter = Follower::start_at(cluster.address(1).port(), &["export", &redis.url()], "1s");
    exporter.signal(Signal::STOP);
    let churn = "for n = 1, 20000 do local key = string.rep('k', 200) .. n \
                 redis.call('SET', key, 1) if n > 50 then redis.call('DEL', key) end end";
    assert_eq!(cluster.client(1).call(&["EVAL", churn, "0"]).unwrap().error_code(), None);
    exporter.signal(Signal::CONT);
    exporter.await_output("no memory left for the names");
    exporter.await_output("a round now begins every 250");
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
    let dir = tempfile::tempdir().unwrap();
    let set_aside = dir.path().to_str().unwrap();
    let output =
        succeed(&cluster, &["export", url, "--skip-unsupported", "--set-aside", set_aside]);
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
fn flush_of_another_database_than_the_markers_causes_a_new_base() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    run_all(&mut cluster.client(1), "SET a 1\nSELECT 3\nSET b 1");
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    run_all(&mut redis.client(), "SELECT 3\nFLUSHDB");
    exporter.await_output("may have flushed the target");
    let is_in_sync = || exporter.output().matches("in sync").count() == 2;
    until("it is in sync again", TIMEOUT, || is_in_sync().then_some(()).ok_or_else(String::new));
    exporter.stop(CUT_OVER);
    assert_equal(&cluster, &redis.url());
}

#[test]
fn target_reads_a_stream_with_a_string_at_the_edge_of_a_listpack_size() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    run_all(&mut cluster.client(1), &format!("XADD stream 1 f {} g v", "x".repeat(16_378)));
    succeed(&cluster, &["export", &redis.url()]);
    for read in ["XRANGE stream - +", "XREVRANGE stream + -"] {
        assert!(redis.run(read) == cluster.client(1).run(read).unwrap(), "{read}");
    }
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
    let load = |text: &str| {
        let reply = cluster.client(1).call(&["FUNCTION", "LOAD", "REPLACE", text]).unwrap();
        assert_eq!(reply.error_code(), None);
    };
    load(super::LIBRARY);
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    load(&super::LIBRARY.replace("redis.", "server."));
    exporter.await_exit(false, "a function library does not fit");
    assert_eq!(redis.run("HGET kvorum:export state"), Value::bulk("applying"));
    let dir = tempfile::tempdir().unwrap();
    let set_aside = dir.path().to_str().unwrap();
    succeed(&cluster, &["export", &redis.url(), "--skip-unsupported", "--set-aside", set_aside]);
    assert_eq!(redis.run("FUNCTION LIST"), Value::Array(Vec::new()), "no older version stays");
}

#[test]
fn refused_exports_leave_a_redis_cluster_and_its_exporter_alone() {
    let (nodes, cluster) = (Redis::cluster(["0 8000", "8001 16383"]), Cluster::start(1, 1, 1, 1));
    let (url, dir) = (&nodes[0].url(), tempfile::tempdir().unwrap());
    run_all(&mut cluster.client(1), "MSET a 1 b 1");
    let exporter = Follower::start(&cluster, &["export", url]);
    fail(&Cluster::start(1, 1, 1, 1), &["export", url], &["--replace"]);
    write_and_await(&cluster, 1, "INCR a", url);
    assert!(!exporter.stop(CUT_OVER).contains("beginning again"));
    nodes.iter().for_each(|node| _ = node.run("ACL SETUSER u on >p ~* +@all -restore"));
    let (limited, set_aside) = (url.replace("//", "//u:p@"), dir.path().to_str().unwrap());
    let args = ["export", &limited, "--replace", "--skip-unsupported", "--set-aside", set_aside];
    fail(&cluster, &args, &["NOPERM"]);
    assert_equal(&cluster, url);
}

#[test]
fn expiry_does_not_pass_for_a_writer_at_the_cut_over() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let fill = "for n = 1, 10000 do redis.call('SET', n, 1, 'PX', 3 * n) end";
    assert_eq!(cluster.client(1).call(&["EVAL", fill, "0"]).unwrap().error_code(), None);
    let output = Follower::start(&cluster, &["export", &redis.url()]).stop(CUT_OVER);
    assert!(!output.contains("warning"), "{output}");
}

#[test]
fn single_export_does_not_hide_an_exporter_that_has_died() {
    let ([first, second], cluster) = (["", ""].map(Redis::start), Cluster::start(1, 1, 1, 1));
    drop(Follower::start(&cluster, &["export", &first.url()]));
    succeed(&cluster, &["export", &second.url()]);
    assert!(succeed(&cluster, &["status"]).contains("export: last round"));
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

/// Sends the files that one base has set aside in `dir` to a server, as the manual says.
fn bring_back(dir: &Path, port: u16) {
    let paths_in =
        |dir: &Path| Vec::from_iter(fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()));
    let bases = paths_in(dir);
    let [base] = &bases[..] else { panic!("{bases:?}") };
    for file in paths_in(base) {
        let name = file.file_stem().unwrap().to_str().unwrap();
        let database = name.split_once("-db").map_or("0", |(_, number)| number);
        let mut cli = Command::new("redis-cli");
        cli.args(["-p", &port.to_string(), "-n", database, "--pipe"]);
        let output = cli.stdin(fs::File::open(&file).unwrap()).output().unwrap();
        // Of the keys that have changed meanwhile, the first copy counts.
        let is_repeat = name.starts_with("changed") && output.stderr.starts_with(b"BUSYKEY");
        assert!(output.status.success() || is_repeat, "{output:?}");
    }
}

#[test]
fn values_that_a_return_to_a_snapshot_rolls_back_are_set_aside() {
    let (redis, mut cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    fill(&mut cluster.client(1));
    run_all(&mut cluster.client(1), "SAVE");
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    run_all(&mut cluster.client(1), "SET text new\nSADD set c\nPERSIST number");
    write_and_await(&cluster, 1, "SET added 1", &redis.url());
    let digest = |key| redis.run(&format!("DEBUG DIGEST-VALUE {key}"));
    let before = ["text", "set", "number", "added"].map(digest);
    cluster.kill(1);
    cluster.restore_snapshot(1);
    cluster.restart(1);
    exporter.await_output("set aside 1 key that the cluster lacks, and 3 keys with other values");
    bring_back(&exporter.path("kvorum-export"), cluster.address(1).port());
    write_and_await(&cluster, 1, "DEL none", &redis.url());
    assert_eq!(["text", "set", "number", "added"].map(digest), before);
}

#[test]
fn round_above_a_limit_of_the_target_comes_in_batches_and_evictions_stop_a_cut_over() {
    let redis = Redis::start("client-query-buffer-limit 2mb\nmaxmemory-clients 4mb");
    let (cluster, url) = (Cluster::start(1, 1, 1, 1), &redis.url());
    // Earlier evictions do not count, nor do they hide later ones after a reset.
    run_all(
        &mut redis.client(),
        "MSET a 1 b 1\nCONFIG SET maxmemory-policy allkeys-lru maxmemory 1",
    );
    redis.await_reply("INFO stats", "evicted_keys:2");
    redis.run("CONFIG SET maxmemory 0");
    let exporter = Follower::start(&cluster, &["export", url]);
    redis.run("CONFIG RESETSTAT");
    let large = "for n = 1, 100 do redis.call('SETRANGE', n, 100000, 'x') end";
    cluster.client(1).call(&["EVAL", large, "0"]).unwrap();
    write_and_await(&cluster, 1, "PEXPIRE 1 3600000", url);
    redis.run("CONFIG SET maxmemory-policy volatile-lru maxmemory 5mb");
    redis.await_reply("INFO stats", "evicted_keys:1");
    redis.run("CONFIG SET maxmemory 0");
    redis.await_reply("HGET kvorum:export warnings", "evicted");
    exporter.signal(Signal::TERM);
    exporter.await_exit(false, "the target has evicted keys: 1 key");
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
    assert!(
        succeed(&cluster, &[&args[..], &[&redis.url()]].concat()).contains("set aside 16 keys")
    );
    assert_eq!(redis.run("DBSIZE"), Value::Integer(0));
    bring_back(dir.path(), redis.port);
    assert_eq!(redis.run("DEBUG DIGEST"), digest);
}

#[test]
fn only_copy_of_a_key_that_a_client_creates_during_the_base_is_set_aside() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    run_all(&mut redis.client(), "SET balance 1000\nSET gone 7\nCLIENT PAUSE 60000 WRITE");
    let dir = tempfile::tempdir().unwrap();
    let args = ["export", &redis.url(), "--replace", "--set-aside", dir.path().to_str().unwrap()];
    thread::scope(|scope| {
        scope.spawn(|| succeed(&cluster, &args));
        redis.await_reply("INFO clients", "blocked_clients:1");
        run_all(&mut cluster.client(1), "INCR balance\nSET gone 1\nDEL gone");
        redis.run("CLIENT UNPAUSE");
    });
    assert_eq!(redis.run("GET balance"), Value::bulk("1"));
    redis.run("FLUSHALL");
    bring_back(dir.path(), redis.port);
    assert_eq!(
        ["balance", "gone"].map(|key| redis.run(&format!("GET {key}"))),
        ["1000", "7"].map(Value::bulk)
    );
}

#[test]
fn library_that_only_the_target_has_is_set_aside() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let text = "#!lua name=own\nredis.register_function('seven', function() return 7 end)";
    assert_eq!(redis.client().call(&["FUNCTION", "LOAD", text]).unwrap(), Value::bulk("own"));
    let dir = tempfile::tempdir().unwrap();
    let args = ["export", &redis.url(), "--replace", "--set-aside", dir.path().to_str().unwrap()];
    assert!(succeed(&cluster, &args).contains("also 1 function library"));
    assert_eq!(redis.run("FUNCTION LIST"), Value::Array(Vec::new()));
    bring_back(dir.path(), redis.port);
    assert_eq!(redis.run("FCALL seven 0"), Value::Integer(7));
}

#[test]
fn target_gets_the_union_of_the_siblings_of_a_hyperloglog() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let client = &mut cluster.client(1);
    run_all(client, "PFADD one a b c\nPFADD other c d");
    let absence = client.run("KV.GET both").unwrap();
    for key in ["one", "other"] {
        let Value::Bulk(sketch) = client.run(&format!("GET {key}")).unwrap() else { panic!() };
        let set = [b"KV.SET", &b"both"[..], &sketch, b"CONTEXT", absence.last_string().unwrap()];
        assert_eq!(client.call(&set).unwrap().error_code(), None);
    }
    succeed(&cluster, &["export", &redis.url()]);
    assert_eq!(redis.run("PFCOUNT both"), Value::Integer(4));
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

#[test]
fn full_target_takes_smaller_values_and_other_keys_after_a_break() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let write_all = |prefix: &str, size: &str| {
        let script = "for n = 1, 8 do redis.call('DEL', ARGV[1] .. n) \
                      redis.call('SETRANGE', ARGV[1] .. n, ARGV[2], 'x') end";
        assert_eq!(
            cluster.client(1).call(&["EVAL", script, "0", prefix, size]).unwrap(),
            Value::Nil
        );
    };
    write_all("old:", "1000000");
    let _exporter = Follower::start(&cluster, &["export", &redis.url()]);
    redis.run("CONFIG SET maxmemory 16mb");
    run_all(&mut cluster.client(1), "FLUSHALL");
    write_all("new:", "1000000");
    write_and_await(&cluster, 1, "DEL none", &redis.url());
    redis.run("CONFIG SET maxmemory 5mb");
    write_all("new:", "10");
    write_and_await(&cluster, 1, "DEL none", &redis.url());
}

#[test]
fn exporter_waits_for_a_target_at_maxclients() {
    let (redis, cluster) =
        (Redis::start("user mover on >word ~* &* +@all"), Cluster::start(1, 1, 1, 1));
    let exporter =
        Follower::start(&cluster, &["export", &redis.url().replace("//", "//mover:word@")]);
    let mut admin = redis.client();
    run_all(&mut admin, "CONFIG SET maxclients 1\nCLIENT KILL USER mover");
    exporter.await_output("waiting: ");
    run_all(&mut admin, "CONFIG SET maxclients 100");
    write_and_await(&cluster, 1, "SET key 1", &redis.url());
}

#[test]
fn target_keeps_the_writes_of_a_lost_region_and_a_cut_over_fails_without_them() {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us").cuttable();
    let (redis, mut cluster) =
        (Redis::start(""), Cluster::with(options.args("--home any --vnodes 4")));
    let url = &redis.url();
    write_and_await(&cluster, 1, "DEL none", url);
    run_all(&mut cluster.client(1), "SET key old");
    let exporter = Follower::start(&cluster, &["export", url]);
    cluster.await_settled();
    cluster.partition(&[1, 2, 3], &[4, 5, 6]);
    write_and_await(&cluster, 1, "SET key new", url);
    redis.await_reply("HGET kvorum:export warnings", "n4, n5, n6");
    (1..=3).for_each(|node| cluster.kill(node));
    exporter.await_output("only on n1, n2, n3; the target may have them");
    assert_eq!(redis.run("GET key"), Value::bulk("new"));
    drop(exporter);
    let dir = tempfile::tempdir().unwrap();
    let set_aside = dir.path().to_str().unwrap();
    let (status, output) = cluster.tool(4, &["export", url, "--replace", "--set-aside", set_aside]);
    assert!(!status.success() && output.contains("--allow-stale accepts"), "{output}");
    let (status, output) = cluster.tool(4, &["export", url, "--allow-stale"]);
    assert!(status.success() && output.contains("may be missing"), "{output}");
}

#[test]
fn export_begins_again_when_the_clock_of_the_cluster_is_set_back() {
    let (redis, cluster) =
        (Redis::start(""), Cluster::with(Options::new(1, 1, 1, 1).on_machines()));
    cluster.machine(1).set_clock_offset_s(3_600);
    let exporter = Follower::start(&cluster, &["export", &redis.url()]);
    cluster.machine(1).set_clock_offset_s(0);
    exporter.await_output("the cluster's clock has gone back");
    write_and_await(&cluster, 1, "SET session alice", &redis.url());
}
