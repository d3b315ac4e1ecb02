//! `kvorum import --follow` under load, with crashes on the way.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use super::importer::{Importer, TIMEOUT};
use super::{assert_equal, fail, fill, run_all};
use crate::harness::StopOnDrop;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::poll;
use crate::support::redis::Redis;

/// Runs `work` while a client writes to `source` with commands that must not be repeated. `work`
/// gets a function that allows more writes, and returns in their midst. So the load is bounded, and
/// even a slow cluster catches up.
fn under_load(source: &Redis, work: impl FnOnce(&dyn Fn())) {
    let (is_stopped, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let allowed = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = source.client();
            while !is_stopped.load(Ordering::Relaxed) {
                run_all(&mut client, "BLPOP nothing 0.01");
                if rounds.load(Ordering::Relaxed) >= allowed.load(Ordering::Relaxed) {
                    continue;
                }
                let round = rounds.fetch_add(1, Ordering::Relaxed);
                let lines = format!(
                    "INCR count\nLPUSH queue {round}\nXADD events * round {round}\n\
                     SET brief:{round} x PX 50\nMSET a {round} b {round}\n\
                     MULTI\nSELECT 2\nINCR count\nSELECT 0\nEXEC"
                );
                run_all(&mut client, &lines);
            }
        });
        let _stop = StopOnDrop(&is_stopped);
        work(&|| {
            let goal = rounds.load(Ordering::Relaxed) + 10;
            allowed.store(goal + 10, Ordering::Relaxed);
            let is_reached = || rounds.load(Ordering::Relaxed) >= goal;
            poll::until("the load goes on", TIMEOUT, || {
                is_reached().then_some(()).ok_or(String::new())
            });
        });
    });
}

#[track_caller]
fn assert_moved(source: &Redis, cluster: &Cluster) {
    assert_equal(cluster, &source.url());
    for query in ["GET count", "LLEN queue", "XLEN events", "PEXPIRETIME number"] {
        assert_eq!(cluster.client(1).run(query).unwrap(), source.run(query), "{query}");
    }
    assert_eq!(cluster.client(1).run("KEYS kvorum:*").unwrap(), Value::Array(Vec::new()));
}

#[test]
fn each_command_is_applied_once_although_importer_link_and_node_are_killed() {
    let source = Redis::start("hz 500");
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).together().args("--vnodes 16"));
    fill(&mut source.client());
    let mut importer = Importer::start(&source, &cluster);
    under_load(&source, |await_writes| {
        await_writes();
        importer.kill();
        await_writes();
        importer.resume();
        importer.await_applied(&source, &cluster, 1, "step");
        await_writes();
        source.run("CLIENT KILL TYPE replica");
        importer.await_applied(&source, &cluster, 1, "step");
        assert_eq!(source.client().info("stats", "sync_full").unwrap(), "1");
        await_writes();
        cluster.kill(1);
        importer.await_applied(&source, &cluster, 2, "step");
        cluster.restart(1);
        cluster.await_settled();
        await_writes();
    });
    // What the killed node alone had logged must have spread, so that the importer can see it.
    importer.await_applied(&source, &cluster, 1, "step");
    await_equal(&cluster, 16, TIMEOUT);
    importer.cut_over();
    assert_moved(&source, &cluster);
}

#[test]
fn sharded_cluster_resumes_from_the_markers_of_its_slots() {
    let source = Redis::start("hz 500\nrepl-diskless-sync no");
    let cluster = Cluster::start(2, 1, 1, 1);
    assert_eq!(cluster.client(1).info("cluster", "cluster_layout").unwrap(), "spread");
    let mut importer = Importer::start(&source, &cluster);
    under_load(&source, |await_writes| {
        importer.await_applied(&source, &cluster, 1, "step");
        await_writes();
        importer.kill();
        importer.resume();
        await_writes();
    });
    importer.cut_over();
    assert_moved(&source, &cluster);
}

#[test]
fn single_node_with_several_lanes_is_followed_slot_by_slot() {
    let source = Redis::start("hz 500");
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 2"));
    let importer = Importer::start(&source, &cluster);
    under_load(&source, |_| importer.await_applied(&source, &cluster, 1, "step"));
    importer.cut_over();
    assert_moved(&source, &cluster);
}

#[test]
fn key_outlives_a_deadline_that_was_lifted_while_the_importer_was_down() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let mut importer = Importer::start(&source, &cluster);
    run_all(&mut source.client(), "SET session x PX 100000\nFUNCTION FLUSH");
    importer.await_applied(&source, &cluster, 1, "step");
    importer.kill();
    run_all(&mut source.client(), "MULTI\nPEXPIRE session 200\nPERSIST session\nEXEC");
    source.run("SET witness x PX 200");
    let is_gone = || source.run("GET witness").is_nil().then_some(()).ok_or(String::new());
    poll::until("the deadline passes", TIMEOUT, is_gone);
    importer.resume();
    importer.cut_over();
    assert_eq!(cluster.client(1).run("TTL session").unwrap(), Value::Integer(-1));
    assert_equal(&cluster, &source.url());
}

#[test]
fn source_that_has_lost_its_keys_leaves_the_cluster_alone() {
    for accepts_loss in [true, false] {
        let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
        run_all(&mut source.client(), "MSET a 1 b 1\nSET c 1 EX 9000");
        let mut importer = Importer::start(&source, &cluster);
        importer.kill();
        run_all(&mut source.client(), "FLUSHALL\nSET new 1\nDEBUG CHANGE-REPL-ID");
        importer.resume();
        importer.await_failure("the source has 1 key and Kvorum has 3");
        match accepts_loss {
            true => importer.args.push("--allow-stale".into()),
            false => run_all(&mut cluster.client(1), "FLUSHALL"),
        }
        importer.resume();
        importer.await_output("press Ctrl-C");
        importer.request_cut_over();
        importer.await_success();
        let client = &mut cluster.client(1);
        assert_eq!(client.run("DBSIZE").unwrap(), Value::Integer(if accepts_loss { 3 } else { 1 }));
        assert!(matches!(client.run("TTL c").unwrap(), Value::Integer(..=9_000)));
    }
}

#[test]
fn spool_is_applied_although_the_source_has_lost_its_stream_and_its_keys() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let mut importer = Importer::start(&source, &cluster);
    run_all(&mut cluster.client(1), "CLIENT PAUSE 60000 WRITE");
    let mut client = source.client();
    (0..5_000).for_each(|nth| run_all(&mut client, &format!("SET {nth} {nth:01000}")));
    assert_eq!(client.run("WAIT 1 60000").unwrap(), Value::Integer(1));
    // The importer must not get the flush.
    let restart = "MULTI\nDEBUG CHANGE-REPL-ID\nCLIENT KILL TYPE replica\nFLUSHALL\nEXEC";
    run_all(&mut client, restart);
    source.await_reply("INFO stats", "sync_partial_err:1");
    run_all(&mut cluster.client(1), "CLIENT UNPAUSE");
    importer.await_failure("the source has 0 keys and Kvorum has 5000");
}

#[test]
fn one_emptied_primary_is_noticed_without_the_right_to_count_its_keys() {
    let (nodes, cluster) = (Redis::cluster(["0 8191", "8192 16383"]), Cluster::start(1, 1, 1, 1));
    let rights = "ACL SETUSER u on >p +psync +replconf +ping +info +cluster|nodes";
    nodes.iter().for_each(|node| run_all(&mut node.client(), rights));
    nodes[0].run("MSET {b}1 x {b}2 x");
    nodes[1].run("MSET {a}1 x {a}2 x {a}3 x");
    let mut importer = Importer::start_with(&[&nodes[0].url().replace("//", "//u:p@")], &cluster);
    importer.kill();
    run_all(&mut nodes[0].client(), "FLUSHALL\nDEBUG CHANGE-REPL-ID");
    importer.resume();
    importer.await_failure("one primary, the source has 0 keys and Kvorum has 2");
    assert_eq!(cluster.client(1).run("EXISTS {b}1 {b}2").unwrap(), Value::Integer(2));
    nodes[0].run("MSET {b}1 back {b}2 back");
    importer.resume();
    importer.await_output("in sync");
    assert_eq!(cluster.client(1).run("GET {b}1").unwrap(), Value::bulk("back"));
}

#[test]
fn deadlines_are_real_when_the_clients_are_told_to_move() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let fill = "for i = 1, 20000 do redis.call('SET', i, 'v', 'EX', 9000) end";
    source.client().call(&["EVAL", fill, "0"]).unwrap();
    let mut importer = Importer::start(&source, &cluster);
    importer.request_cut_over();
    importer.await_output("move the clients now");
    importer.kill();
    let longest = "local most = 0 for i = 1, 20000 do most = math.max(most, redis.call('TTL', i)) \
                   end return most";
    let longest = cluster.client(1).call(&["EVAL", longest, "0"]).unwrap();
    assert!(matches!(longest, Value::Integer(1..=9_000)), "{longest:?}");
}

#[test]
fn everything_is_copied_again_if_the_stream_cannot_go_on_or_a_batch_came_twice() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    run_all(&mut cluster.client(1), "SET own 1");
    let spool = source.path("spool");
    let args = ["import", &source.url(), "--follow", "--spool", spool.to_str().unwrap()];
    fail(&cluster, &args, &["needs an empty cluster"]);
    run_all(&mut cluster.client(1), "FLUSHALL");
    source.run("MSET gone 1 kept 1");
    let mut importer = Importer::start(&source, &cluster);
    importer.kill();
    run_all(&mut source.client(), "DEL gone\nDEBUG CHANGE-REPL-ID");
    importer.resume();
    importer.await_output("cannot continue its replication stream; copying everything again");
    importer.await_output("in sync");
    importer.await_applied(&source, &cluster, 1, "count");
    importer.kill();
    // What a node brings back if it alone had logged a transaction.
    run_all(&mut cluster.client(1), "INCR count\nHSET kvorum:import 2.0:lost 0-99999999");
    importer.resume();
    importer.await_output("applied again meanwhile; copying everything again");
    importer.await_applied(&source, &cluster, 1, "step");
    run_all(&mut source.client(), "FLUSHALL\nINCR count");
    importer.await_applied(&source, &cluster, 1, "last");
    importer.cut_over();
    assert_moved(&source, &cluster);
}

#[test]
fn redis_cluster_is_followed_and_a_flush_clears_only_its_own_shard() {
    let [low, high] = Redis::cluster(["0 8191", "8192 16383"]);
    let cluster = Cluster::start(1, 1, 1, 1);
    low.run("SET {b}early 1");
    high.run("SET {a}early 1");
    let importer = Importer::start(&low, &cluster);
    run_all(&mut low.client(), "FLUSHALL\nRPUSH {b}list 1");
    high.run("RPUSH {a}list 1");
    importer.cut_over();
    assert_eq!(cluster.client(1).run("DBSIZE").unwrap(), Value::Integer(3));
    assert_equal(&cluster, &high.url());
}

#[test]
fn source_without_psync_is_followed_by_scanning() {
    let (source, cluster) = (Redis::start("rename-command PSYNC \"\""), Cluster::start(1, 1, 1, 1));
    fill(&mut source.client());
    let importer = Importer::start(&source, &cluster);
    run_all(&mut source.client(), "DEL text\nINCR count\nLPUSH queue a\nFUNCTION FLUSH");
    assert!(importer.cut_over().contains("SCAN and DUMP"));
    assert_moved(&source, &cluster);
}

#[test]
fn cut_over_notices_that_the_last_commands_are_lost() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let importer = Importer::start(&source, &cluster);
    importer.await_applied(&source, &cluster, 1, "count");
    // What a failover leaves if no other replica had the last batch.
    let fields = cluster.client(1).run("HKEYS kvorum:import").unwrap().lines();
    let mut names = fields.iter().map(|line| line.trim_matches([' ', '"']));
    let progress = names.find(|field| field.starts_with("1.0:")).expect("a marker");
    run_all(&mut cluster.client(1), &format!("DEL count\nHDEL kvorum:import {progress}"));
    importer.request_cut_over();
    assert!(importer.await_success().contains("lacks commands that it had acknowledged"));
    assert_moved(&source, &cluster);
}

#[test]
fn keys_are_compared_by_the_clock_of_the_cluster() {
    let source = Redis::start("");
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines());
    cluster.machine(1).set_clock_offset_s(-7_200);
    run_all(&mut cluster.client(1), "SET session alice EX 3600");
    fail(&cluster, &["import", &source.url(), "--verify"], &["session"]);
}

#[test]
fn cut_over_warns_of_writers_that_are_not_paused() {
    for is_paused in [false, true] {
        let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
        let (importer, is_stopped) = (Importer::start(&source, &cluster), AtomicBool::new(false));
        let output = thread::scope(|scope| {
            let (_stop, mut client) = (StopOnDrop(&is_stopped), source.client());
            let is_stopped = &is_stopped;
            scope.spawn(move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    run_all(&mut client, "INCR count");
                }
            });
            source.run(if is_paused { "CLIENT PAUSE 600000 WRITE" } else { "PING" });
            let output = importer.cut_over();
            source.run("CLIENT UNPAUSE");
            output
        });
        assert_eq!(output.contains("writers are not paused"), !is_paused, "{output}");
        assert_eq!(output.contains("all writes of the source"), is_paused, "{output}");
    }
}

#[test]
fn flush_by_a_client_makes_the_move_start_over() {
    for flush in ["FLUSHALL", "FLUSHDB", "SELECT 3\nFLUSHDB"] {
        let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
        run_all(&mut source.client(), "SET a 1\nSELECT 3\nSET b 1");
        let importer = Importer::start(&source, &cluster);
        run_all(&mut cluster.client(1), flush);
        assert!(importer.cut_over().contains("was flushed in Kvorum"));
        assert_moved(&source, &cluster);
    }
}

#[test]
fn command_beyond_the_protocols_limits_stops_the_move_and_is_named() {
    let long = "x".repeat(3 << 20);
    for elements in [vec![&long[..]], vec!["a"; 1 << 20]] {
        let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--proto-max-bulk-len 2mb"));
        let source = Redis::start("");
        let mut importer = Importer::start(&source, &cluster);
        source.client().call(&[&["RPUSH", "list"], &elements[..]].concat()).unwrap();
        importer.await_failure("RPUSH on");
    }
}
