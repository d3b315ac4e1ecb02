//! In the layout `together`, a multi-key command is one request and one record.

mod slow_repairs;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use crate::harness::StopOnDrop;
use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::{
    EVENTUAL, QUORUM, VNODES, WITHIN, await_equal, drop_backlogs, random_text, run, run_each,
    settle, start, try_run,
};

const KEYS: usize = 100;

const EU: [usize; 3] = [1, 2, 3];
const US: [usize; 3] = [4, 5, 6];

/// A command on all keys, each followed by `value`. Long names take their time on a slow link.
fn on_keys(name: &str, value: &str) -> String {
    let pairs = (0..KEYS).map(|nth| format!(" {nth:0500} {value}").trim_end().to_owned());
    name.to_owned() + &pairs.collect::<String>()
}

/// The value that all keys have in the reply of an MGET.
fn common_value(reply: Value) -> Value {
    let Value::Array(mut values) = reply else { panic!("{reply:?}") };
    assert_eq!(values.len(), KEYS);
    values.dedup();
    assert!(values.len() == 1, "{} different values", values.len());
    values.remove(0)
}

fn read_only_client(cluster: &Cluster, node: usize) -> Client {
    let mut reader = cluster.client(node);
    assert_eq!(reader.run("READONLY").expect("a reply"), Value::ok());
    reader
}

fn read_all(reader: &mut Client) -> Value {
    reader.run(&on_keys("MGET", "")).expect("a reply")
}

/// Reads until all keys have `value`. No reply may show a part of a write.
fn await_value(value: &str, mut read: impl FnMut() -> Value) {
    let began = Instant::now();
    loop {
        let reply = read();
        if reply.error_code().is_none() && common_value(reply) == Value::bulk(value) {
            return;
        }
        assert!(began.elapsed() < WITHIN, "the keys do not get their last value");
        thread::sleep(Duration::from_millis(20));
    }
}

fn await_whole(reader: &mut Client, value: &str) {
    await_value(value, || read_all(reader));
}

/// Unlike an MGET, a transaction consults no other replica while its vnodes are unsettled.
fn await_whole_in_txn(reader: &mut Client, value: &str) {
    // Whole values would take a slow link longer than a request may, and retries would clog it.
    let keys = on_keys("", "");
    let reads = keys.split_whitespace().map(|key| vec!["GETRANGE", key, "0", "2"]);
    let txn = Vec::from_iter([vec!["MULTI"]].into_iter().chain(reads).chain([vec!["EXEC"]]));
    await_value(&value[..3], || reader.pipeline(txn.clone()).expect("replies").remove(KEYS + 1));
}

/// A script that reads `a` and `b` without naming them.
fn read_by_script(reader: &mut Client, [a, b]: [&str; 2]) -> Value {
    let script = "return redis.call('MGET', ARGV[1], ARGV[2])";
    reader.call(&["EVAL_RO", script, "0", a, b]).expect("a reply")
}

/// A value that takes a second to send for all keys, at [`SLOW_RATE`].
fn long_value() -> String {
    let mut rng = fastrand::Rng::with_seed(1);
    (0..2_000).map(|_| rng.alphanumeric()).collect()
}

const SLOW_RATE: u64 = 200_000;

/// Kills n1 after an MSET that has not reached the nodes `missed`.
fn crash_during_mset(cluster: &mut Cluster, missed: &[usize], value: &str) {
    run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
    cluster.stall(&[1], missed);
    run(cluster, 1, &on_keys(&format!("KV.QUORUM W {} MSET", 3 - missed.len()), value));
    cluster.partition(&[1], missed);
    cluster.kill(1);
}

/// The base is sent in parts on a slow link, and is lost with the coordinator.
#[test]
fn transaction_whose_base_never_arrives_leaves_no_part() {
    simulate(|| {
        let cluster = &mut start(3, (3, 1, 1), "");
        let push = |count| {
            (0..count).fold("RPUSH list".to_owned(), |all, _| all + " " + &random_text(1_000))
        };
        run(cluster, 1, &format!("KV.QUORUM W 3 {}", push(100)));
        settle();
        (2..=3).for_each(|node| cluster.throttle(node, 1_000_000));
        run(cluster, 1, &push(5_000));
        let txn = ["MULTI", "LTRIM list 200 -1", "INCR trims", "EXEC", "INCR trims", "SET later 1"];
        cluster.client(1).pipeline(txn.map(|it| Vec::from_iter(it.split(' ')))).expect("replies");
        thread::sleep(Duration::from_secs(2));
        cluster.partition(&[1], &[2, 3]);
        cluster.kill(1);
        assert_eq!(run(cluster, 2, "EXISTS later"), Value::Integer(1));
        assert_eq!(run(cluster, 2, "LLEN list"), Value::Integer(100));
        assert_eq!(run(cluster, 2, "EXISTS trims"), Value::Integer(0));
    });
}

/// The node that has the client dies while it forwards or replicates the write.
#[test]
fn mset_is_whole_or_absent_after_its_link_is_cut() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        for (node, others) in [(3, [1, 2]), (1, [2, 3])] {
            run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
            (1..=3).for_each(|node| cluster.throttle(node, 1_000_000));
            let mut rng = fastrand::Rng::with_seed(1);
            let mset = on_keys("MSET", &String::from_iter((0..10_000).map(|_| rng.alphanumeric())));
            let mut client = cluster.client(node);
            client.send(&Vec::from_iter(mset.split(' '))).expect("it is sent");
            thread::sleep(Duration::from_millis(500));
            cluster.partition(&[node], &others);
            cluster.kill(node);
            cluster.heal();
            common_value(run(cluster, 2, &on_keys("MGET", "")));
            cluster.restart(node);
            await_equal(cluster);
        }
    });
}

#[test]
fn mget_at_a_lagging_replica_sees_no_part_of_an_mset() {
    simulate(|| {
        let (cluster, is_over) = (&start(3, QUORUM, ""), AtomicBool::new(false));
        cluster.throttle(3, 1_000_000);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&is_over);
            scope.spawn(|| {
                for value in (0..).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                    run(cluster, 1, &on_keys("MSET", &value.to_string()));
                    thread::sleep(Duration::from_millis(70));
                }
            });
            let seen = [(); 20].map(|()| common_value(run(cluster, 3, &on_keys("MGET", ""))));
            assert_ne!(seen.first(), seen.last());
            let forwarded = cluster.client(3).info("quorum", "forwarded").expect("INFO");
            assert!(forwarded.parse::<usize>().unwrap() >= seen.len(), "n3 reads by itself");
        });
    });
}

/// n2 has the write before n3, and they compare all vnodes: in a second, or on request.
#[test]
fn exchange_shows_a_lagging_replica_no_part_of_an_mset() {
    simulate(|| {
        for interval in [1, 0] {
            let args = format!("--vnodes 64 --layout together --exchange-interval {interval}");
            let cluster = &Cluster::with(Options::new(3, 3, 1, 2).together().args(&args));
            let mut reader = read_only_client(cluster, 3);
            for (old, new) in [("a", "b"), ("c", "d"), ("e", "f")] {
                settle();
                run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", old));
                cluster.stall(&[1], &[3]);
                run(cluster, 1, &on_keys("MSET", new));
                if interval == 0 {
                    run(cluster, 2, "KV.REPAIR");
                }
                thread::sleep(Duration::from_millis(150));
                assert_eq!(common_value(read_all(&mut reader)), Value::bulk(old));
                cluster.heal();
                await_whole(&mut reader, new);
            }
        }
    });
}

/// Two regions that both coordinate: n1 in `eu`, and n4 in `us`.
fn start_home_any(args: &str) -> Cluster {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
    Cluster::with(options.args(&format!("--vnodes 16 --home any --uncertain-closes no {args}")))
}

/// The coordinator in `us` lags in the stream from `eu`, and its neighbours do not.
#[test]
fn exchange_shows_another_regions_coordinator_no_part_of_an_mset() {
    simulate(|| {
        let cluster = &start_home_any("--exchange-interval 1");
        let mut reader = cluster.client(4);
        for (old, new) in [("a", "b"), ("c", "d"), ("e", "f")] {
            run(cluster, 1, &on_keys("MSET", old));
            settle();
            cluster.stall(&[1], &[4]);
            run(cluster, 1, &on_keys("MSET", new));
            thread::sleep(Duration::from_millis(500));
            assert_eq!(common_value(read_all(&mut reader)), Value::bulk(old));
            cluster.heal();
            await_whole(&mut reader, new);
        }
    });
}

/// No link to `us` is new, and nothing there waits for a failover.
#[test]
fn other_region_gets_the_last_mset_of_a_dead_coordinator_whole() {
    simulate(|| {
        let (cluster, value) = (&mut start_home_any("--exchange-interval 0"), long_value());
        run(cluster, 1, &on_keys("MSET", "old"));
        settle();
        cluster.stall(&[1], &[4, 5, 6]);
        run(cluster, 1, &on_keys("MSET", &value));
        cluster.partition(&[1], &[4, 5, 6]);
        cluster.throttle(4, SLOW_RATE);
        cluster.kill(1);
        await_whole(&mut cluster.client(4), &value);
    });
}

/// The nodes that n1 still reaches pass its writes on, also through further nodes of either region.
#[test]
fn other_region_gets_whole_msets_while_links_to_their_coordinator_are_cut() {
    simulate(|| {
        let direct: &[(&[usize], &[usize])] = &[(&[1], &[4])];
        let through_us: &[(&[usize], &[usize])] = &[(&EU, &[4, 5]), (&[4], &[6])];
        let through_eu: &[(&[usize], &[usize])] = &[(&[1], &[3, 4, 5, 6])];
        for cuts in [direct, through_us, through_eu] {
            let cluster = &start_home_any("--exchange-interval 1");
            let mut reader = cluster.client(4);
            run(cluster, 1, &on_keys("MSET", "old"));
            settle();
            cuts.iter().for_each(|(one, other)| cluster.partition(one, other));
            settle();
            for value in ["a", "b", "c"] {
                run(cluster, 1, &on_keys("MSET", value));
                await_whole(&mut reader, value);
            }
        }
    });
}

/// Only n4 is relayed an MSET. Its last write before it dies carries one key of that.
#[test]
fn replica_gets_a_late_mset_before_the_next_write_of_its_coordinator() {
    simulate(|| {
        for is_wiped in [false, true] {
            let cluster = &mut start_home_any("--exchange-interval 1");
            run(cluster, 1, &on_keys("MSET", "old"));
            for node in [5, 6] {
                settle();
                if is_wiped {
                    cluster.kill_and_wipe(node)
                } else {
                    cluster.kill(node)
                }
                cluster.launch(node);
            }
            settle();
            cluster.partition(&EU, &[5, 6]);
            cluster.partition(&[1], &[4]);
            settle();
            let (mut reader, first) = (read_only_client(cluster, 5), format!("{:0500}", 0));
            run(cluster, 1, &on_keys("MSET", "new"));
            let began = Instant::now();
            while run(cluster, 4, &format!("GET {first}")) != Value::bulk("new") {
                assert!(began.elapsed() < WITHIN, "nothing is relayed");
            }
            run(cluster, 4, &format!("EXPIRE {first} 1000"));
            cluster.kill(4);
            await_whole(&mut reader, "new");
        }
    });
}

/// n4 lags in the stream of n1, which no longer coordinates. Its neighbours have that stream.
#[test]
fn exchange_shows_another_region_no_part_of_the_former_coordinators_mset() {
    simulate(|| {
        let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
        let cluster = &Cluster::with(options.args("--vnodes 16 --home eu --exchange-interval 1"));
        let mut reader = read_only_client(cluster, 4);
        run(cluster, 1, &on_keys("MSET", "old"));
        settle();
        cluster.stall(&[1], &[4]);
        run(cluster, 1, &on_keys("MSET", "new"));
        run(cluster, 1, "SENTINEL FAILOVER mymaster");
        for _ in 0..40 {
            common_value(read_all(&mut reader));
            thread::sleep(Duration::from_millis(20));
        }
        cluster.heal();
        await_whole(&mut reader, "new");
    });
}

/// `us` has taken over during a cut. The home's writes reach its coordinator through n3 and n6.
#[test]
fn other_side_gets_whole_msets_over_the_first_link_that_returns() {
    simulate(|| {
        let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
        let cluster = &Cluster::with(options.args("--vnodes 16 --home eu --exchange-interval 1"));
        run(cluster, 1, &on_keys("MSET", "old"));
        settle();
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        settle();
        run(cluster, 4, "SET other 1");
        run(cluster, 1, &on_keys("MSET", "new"));
        cluster.heal();
        cluster.partition(&[1, 2], &[4, 5, 6]);
        cluster.partition(&[3], &[4, 5]);
        await_whole(&mut cluster.client(4), "new");
    });
}

/// One key has the token. n4 gets the second move from n2 before the first from n1.
#[test]
fn other_region_sees_no_part_of_a_transfer_that_the_next_coordinator_overtakes() {
    simulate(|| {
        for signal in [Signal::TERM, Signal::KILL] {
            let cluster = &mut start_home_any("--exchange-interval 0");
            let (mut reader, filler) = (cluster.client(4), long_value());
            run(cluster, 1, "MSET a 1 b 0 c 0");
            settle();
            cluster.stall(&[1], &[4, 5, 6]);
            cluster.throttle(4, SLOW_RATE);
            run(cluster, 1, &on_keys("MSET", &filler));
            run(cluster, 1, "KV.QUORUM W 3 MSET a 0 b 1");
            cluster.signal(1, signal);
            thread::scope(|scope| {
                scope.spawn(|| {
                    thread::sleep(Duration::from_millis(2));
                    run(cluster, 2, "MSET b 0 c 1")
                });
                let began = Instant::now();
                while read_token(&mut reader) != Some(2) {
                    assert!(began.elapsed() < WITHIN, "the last move does not arrive");
                    thread::sleep(Duration::from_millis(5));
                }
            });
        }
    });
}

/// Which of the keys `a`, `b` and `c` has the token; `None` after an error. Exactly one must.
fn read_token(reader: &mut Client) -> Option<usize> {
    let Value::Array(all) = reader.run("MGET a b c").expect("a reply") else { return None };
    assert_eq!(all.iter().filter(|it| **it == Value::bulk("1")).count(), 1, "{all:?}");
    all.iter().position(|it| *it == Value::bulk("1"))
}

/// n2 purges the tombstones vnode by vnode, while it resends what came before them.
#[test]
fn resent_transactions_stay_whole_after_their_keys_are_purged() {
    simulate(|| {
        let (cluster, value) = (&mut start_home_any("--exchange-interval 0"), long_value());
        run(cluster, 1, &on_keys("MSET", "old"));
        settle();
        cluster.stall(&[1], &[4, 5, 6]);
        (0..3).for_each(|nth| drop(run(cluster, 1, &on_keys("MSET", &format!("{value}{nth}")))));
        run(cluster, 1, &on_keys("DEL", ""));
        thread::sleep(Duration::from_millis(500));
        cluster.partition(&[1], &[4, 5, 6]);
        cluster.throttle(4, SLOW_RATE / 2);
        cluster.kill(1);
        let mut reader = cluster.client(4);
        let mut count = || reader.run(&on_keys("EXISTS", "")).expect("a reply");
        for _ in 0..1_000 {
            let count = count();
            assert!([0, KEYS as i64].map(Value::Integer).contains(&count), "{count:?}");
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(count(), Value::Integer(0));
    });
}

/// The watermark rises vnode by vnode, and only n2 finishes that. So n2 has no flush markers when
/// n3 compares with it. Then n1 returns with the flushed MSET in its WAL.
#[test]
fn resent_mset_does_not_come_back_after_a_flush() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        for delay_ms in (1_000..5_000).step_by(1_000) {
            run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
            // No author watermark will cover the writes of this actor.
            cluster.kill(1);
            cluster.restart(1);
            cluster.await_settled();
            run(cluster, 1, "KV.QUORUM W 3 FLUSHALL");
            thread::sleep(Duration::from_millis(delay_ms));
            [1, 3].into_iter().for_each(|node| cluster.kill(node));
            cluster.restart(3);
            settle();
            // Only under author watermarks does n1 resend keys that it has no tombstone for.
            cluster.partition(&[1], &[3]);
            cluster.launch(1);
            run_each(cluster, 2, 0..100, "SET gone:# 1");
            run_each(cluster, 2, 0..100, "DEL gone:#");
            settle();
            cluster.heal();
            let mut reader = read_only_client(cluster, 3);
            for nth in 0..2_000 {
                let found = reader.run(&format!("EXISTS {:0500}", nth % KEYS)).expect("a reply");
                assert_ne!(found, Value::Integer(1), "after {delay_ms} ms");
                thread::sleep(Duration::from_millis(3));
            }
            cluster.await_settled();
        }
    });
}

/// A failover must not wait for megabytes that every replica has.
#[test]
fn transactions_that_a_peer_has_are_not_resent() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        (0..20).for_each(|nth| drop(run(cluster, 1, &on_keys("MSET", &nth.to_string()))));
        settle();
        crash_during_mset(cluster, &[3], "new");
        await_whole(&mut cluster.client(3), "new");
        let log = cluster.log_text(2);
        let resend = log.lines().find(|line| line.contains("resending")).expect("a resend");
        assert!(["count=1", "count=2"].iter().any(|count| resend.ends_with(count)), "{resend}");
    });
}

#[test]
fn replica_that_has_missed_the_last_mset_of_its_coordinator_shows_no_part_of_it() {
    simulate(|| {
        let (cluster, value) = (&mut start(3, EVENTUAL, ""), long_value());
        let mut reader = read_only_client(cluster, 3);
        crash_during_mset(cluster, &[3], &value);
        cluster.throttle(2, SLOW_RATE);
        await_whole(&mut reader, &value);
    });
}

/// Writes more than is resent.
fn fill_log(cluster: &Cluster, node: usize) {
    let mut rng = fastrand::Rng::with_seed(1);
    let filler = String::from_iter((0..50_000).map(|_| rng.alphanumeric()));
    run_each(cluster, node, 0..200, &format!("SET filler {filler}"));
}

#[test]
fn hints_show_no_part_of_an_mset() {
    simulate(|| {
        let (cluster, value) = (&mut start(5, EVENTUAL, ""), long_value());
        run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        run(cluster, 1, &on_keys("MSET", &value));
        settle();
        cluster.kill(1);
        cluster.throttle(2, SLOW_RATE);
        [2, 3].into_iter().for_each(|node| cluster.launch(node));
        run(cluster, 2, "PING");
        await_whole_in_txn(&mut cluster.client(2), &value);
    });
}

#[test]
fn read_only_script_is_not_uncertain_when_its_coordinator_fails() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.freeze(1);
        assert_eq!(
            read_by_script(&mut cluster.client(2), ["a", "b"]).error_code(),
            Some("TRYAGAIN")
        );
    });
}

/// One key has the token. n3 gets the second move from n2 before the first from n1.
#[test]
fn replica_shows_no_part_of_a_transfer_that_the_next_coordinator_overtakes() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let mut reader = read_only_client(cluster, 3);
        run(cluster, 1, "KV.QUORUM W 3 MSET a 1 b 0 c 0");
        cluster.stall(&[1], &[3]);
        run(cluster, 1, "MSET a 0 b 1");
        cluster.signal(1, Signal::TERM);
        thread::sleep(Duration::from_millis(2));
        let mut writer = cluster.client(2);
        writer.send(&["MSET", "b", "0", "c", "1"]).expect("it is sent");
        for _ in 0..500 {
            read_token(&mut reader);
            thread::sleep(Duration::from_millis(1));
        }
    });
}

/// n1 goes on for n2, whose exchanges bring its writes to n3.
#[test]
fn replica_without_a_link_to_its_coordinator_shows_no_part_of_an_mset() {
    simulate(|| {
        let args = "--vnodes 64 --layout together --exchange-interval 1";
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().args(args));
        let (mut reader, value) = (read_only_client(cluster, 3), long_value());
        run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
        cluster.partition(&[1], &[3]);
        settle();
        run(cluster, 1, &on_keys("MSET", &value));
        await_whole(&mut reader, &value);
        // This one is too old to be resent whole.
        cluster.freeze(3);
        run(cluster, 1, &on_keys("MSET", "last"));
        fill_log(cluster, 1);
        cluster.resume(3);
        await_whole(&mut reader, "last");
    });
}

#[test]
fn mset_that_a_clean_restart_has_left_in_no_stream_arrives_whole() {
    simulate(|| {
        let (cluster, value) = (&mut start_home_any("--exchange-interval 0"), long_value());
        run(cluster, 1, &on_keys("MSET", "old"));
        settle();
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        run(cluster, 1, &on_keys("MSET", &value));
        drop_backlogs(cluster, 1);
        settle();
        cluster.heal();
        cluster.partition(&[2, 3], &[4, 5, 6]);
        cluster.throttle(4, SLOW_RATE);
        await_whole(&mut cluster.client(4), &value);
    });
}

#[test]
fn mset_that_only_its_crashed_coordinator_has_arrives_whole() {
    simulate(|| {
        let (cluster, value) = (&mut start(3, EVENTUAL, ""), long_value());
        crash_during_mset(cluster, &[2, 3], &value);
        cluster.heal();
        settle();
        cluster.throttle(1, SLOW_RATE);
        cluster.launch(1);
        await_whole(&mut cluster.client(2), &value);
    });
}

/// n3 has the resent write long before n2, and they compare all vnodes in a second.
#[test]
fn resent_mset_is_not_passed_on_in_parts() {
    simulate(|| {
        let args = "--vnodes 64 --layout together --exchange-interval 1 --uncertain-closes no";
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().args(args));
        let value = long_value();
        crash_during_mset(cluster, &[2, 3], &value);
        cluster.heal();
        settle();
        cluster.throttle(2, SLOW_RATE / 2);
        cluster.launch(1);
        await_whole_in_txn(&mut cluster.client(2), &value);
    });
}

#[test]
fn mset_of_a_dead_coordinator_arrives_whole_from_a_replica_that_was_cut_off() {
    simulate(|| {
        let (cluster, value) = (&mut start(3, EVENTUAL, ""), long_value());
        cluster.stall(&[2, 3], &[2, 3]);
        crash_during_mset(cluster, &[2], &value);
        cluster.partition(&[2], &[3]);
        settle();
        assert_eq!(common_value(run(cluster, 2, &on_keys("MGET", ""))), Value::bulk("old"));
        cluster.throttle(3, SLOW_RATE);
        cluster.heal();
        await_whole_in_txn(&mut cluster.client(2), &value);
    });
}

#[test]
fn successor_reads_all_of_an_mset_that_it_has_missed() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.stall(&[1], &[2]);
        run(cluster, 1, &on_keys("MSET", "new"));
        cluster.partition(&[1], &[2]);
        cluster.kill(1);
        cluster.heal();
        assert_eq!(common_value(run(cluster, 3, &on_keys("MGET", ""))), Value::bulk("new"));
    });
}

#[test]
fn reads_of_several_keys_need_no_write_quorum() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, &on_keys("MSET", "old"));
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        assert_eq!(try_run(cluster, 1, &on_keys("MSET", "new")).error_code(), Some("NOQUORUM"));
        assert_eq!(common_value(try_run(cluster, 1, &on_keys("MGET", ""))), Value::bulk("old"));
        assert_eq!(try_run(cluster, 1, "SUNION a b"), Value::Array(Vec::new()));
        let client = &mut cluster.client(1);
        await_whole_in_txn(client, "old");
        assert_eq!(read_by_script(client, ["a", "b"]).error_code(), None);
        for write in ["SET a 1", "EVAL return 0", "FLUSHALL"] {
            let txns = ["MULTI", "GET a", "EXEC", "MULTI", "GET a", write, "EXEC"];
            let replies = client.pipeline(txns.map(|it| Vec::from_iter(it.split(' ')))).unwrap();
            assert_eq!([2, 6].map(|it| replies[it].error_code()), [None, Some("NOQUORUM")]);
        }
    });
}

#[test]
fn fallback_replicas_take_an_mset_and_hand_it_off() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        cluster.partition(&[1, 2, 3], &[4, 5]);
        settle();
        assert_eq!(try_run(cluster, 5, &on_keys("MGET", "")).error_code(), Some("CLUSTERDOWN"));
        assert_eq!(try_run(cluster, 5, &on_keys("MSET", "new")), Value::ok());
        cluster.heal();
        settle();
        assert_eq!(common_value(run(cluster, 1, &on_keys("MGET", ""))), Value::bulk("new"));
    });
}
