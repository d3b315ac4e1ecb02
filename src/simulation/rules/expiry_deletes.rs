//! No node deletes, overwrites or evicts a key whose TTL others may have extended, and such keys stay bounded.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{
    EVENTUAL, QUORUM, VNODES, WITHIN, await_equal, random_text, run, run_each, settle,
    split_coordinators, start, try_run,
};

/// Longer than the TTLs here, and the ten seconds that an expired key waits for the watermark.
const PAST_EXPIRY: Duration = Duration::from_secs(35);

const KEYS: usize = 16;

/// Writes keys and fields that expire in 15 seconds.
fn write_expiring(cluster: &Cluster) {
    for words in [
        "SET kept:# v EX 15",
        "SADD longer:# a b",
        "EXPIRE longer:# 15",
        "HSET fields:# f v",
        "HINCRBY fields:# n 5",
        "HEXPIRE fields:# 15 FIELDS 2 f n",
        "SET gone:# v EX 15",
    ] {
        run_each(cluster, 1, 0..KEYS, words);
    }
    await_equal(cluster);
}

fn extend(cluster: &Cluster, node: usize) {
    for words in ["PERSIST kept:#", "EXPIRE longer:# 9000", "HPERSIST fields:# FIELDS 2 f n"] {
        run_each(cluster, node, 0..KEYS, words);
    }
}

fn heal_and_assert_extended(cluster: &Cluster) {
    cluster.heal();
    settle();
    await_equal(cluster);
    for nth in 0..KEYS {
        for (words, expected) in [
            ("GET kept:#", Value::bulk("v")),
            ("SCARD longer:#", Value::Integer(2)),
            ("HGET fields:# f", Value::bulk("v")),
            ("HGET fields:# n", Value::bulk("5")),
            ("EXISTS gone:#", Value::Integer(0)),
        ] {
            let words = words.replace('#', &nth.to_string());
            assert_eq!(run(cluster, 1, &words), expected, "{words}");
        }
    }
    until("the keys that have expired are freed", WITHIN, || {
        let stored = [1, 2, 3].map(|node| info_field(cluster, node, "hot_keys"));
        if stored.iter().all(|&count| count <= 3 * KEYS) {
            Ok(())
        } else {
            Err(format!("{stored:?}"))
        }
    });
}

fn check_extensions_survive(cluster: &Cluster, cut_off: &[usize], others: &[usize]) {
    write_expiring(cluster);
    cluster.partition(cut_off, others);
    extend(cluster, others[0]);
    thread::sleep(PAST_EXPIRY);
    heal_and_assert_extended(cluster);
}

fn two_regions() -> Cluster {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
    Cluster::with(options.args(&format!("--vnodes {VNODES} --home any --exchange-interval 0")))
}

#[test]
fn node_that_is_cut_off_deletes_no_extended_key() {
    simulate(|| {
        check_extensions_survive(&start(3, QUORUM, ""), &[3], &[1, 2]);
        check_extensions_survive(&start(3, EVENTUAL, ""), &[1], &[2, 3]);
    });
}

#[test]
fn majority_deletes_no_key_that_one_node_has_extended_at_w_1() {
    simulate(|| check_extensions_survive(&start(3, (3, 1, 1), ""), &[1, 2], &[3]));
}

#[test]
fn two_replicas_delete_no_key_that_the_third_has_extended_with_a_fallback() {
    simulate(|| check_extensions_survive(&start(5, EVENTUAL, ""), &[1, 2], &[3, 4, 5]));
}

#[test]
fn region_deletes_no_key_that_another_has_extended() {
    simulate(|| check_extensions_survive(&two_regions(), &[1, 2, 3], &[4, 5, 6]));
}

#[test]
fn unreplicated_ttl_of_a_failed_coordinator_deletes_no_key_that_the_others_keep_extending() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let keys = ["hash", "string", "filter"];
        for (key, words) in
            keys.into_iter().zip(["HSET hash f v", "SET string v", "BF.ADD filter a"])
        {
            run(cluster, 1, words);
            run(cluster, 1, &format!("EXPIRE {key} 15"));
        }
        await_equal(cluster);
        cluster.stall(&[1], &[2, 3]);
        let mut client = cluster.client(1);
        for words in
            [["EXPIRE", "hash", "15"], ["APPEND", "string", "w"], ["BF.ADD", "filter", "b"]]
        {
            client.send(&words).unwrap();
        }
        thread::sleep(Duration::from_millis(200));
        cluster.kill(1);
        cluster.partition(&[1], &[2, 3]);
        for _ in 0..10 {
            keys.iter().for_each(|key| drop(run(cluster, 2, &format!("EXPIRE {key} 9000"))));
            thread::sleep(Duration::from_secs(2));
        }
        let script = "redis.call('PERSIST', KEYS[1]) return redis.call('HSET', KEYS[1], 'g', 1)";
        let added = cluster.client(2).call(&["EVAL", script, "1", "hash"]);
        assert_eq!(added.unwrap(), Value::Integer(1));
        cluster.heal();
        cluster.restart(1);
        settle();
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "EXISTS hash string filter"), Value::Integer(3));
        assert_eq!(run(cluster, 1, "HGET hash f"), Value::bulk("v"));
        assert_eq!(run(cluster, 1, "GET string"), Value::bulk("vw"), "n1 had logged its writes");
    });
}

/// Makes both n1 and n2 coordinate, and has n2 remove TTLs.
fn persist_behind_cut_link(cluster: &Cluster, keys: &[&str]) {
    await_equal(cluster);
    split_coordinators(cluster);
    // The exchanges of the failover are over, so n1 learns nothing more.
    settle();
    keys.iter().for_each(|key| run_each(cluster, 2, 0..KEYS, &format!("PERSIST {key}:#")));
}

#[test]
fn write_that_keeps_a_ttl_restores_none_that_another_coordinator_has_removed() {
    simulate(|| {
        let writes = ["APPEND a:# x", "SET b:# x KEEPTTL", "SETRANGE c:# 0 x", "RENAME d:# e:#"];
        let (cluster, kinds) = (&start(4, EVENTUAL, ""), ["a", "b", "c", "d"]);
        kinds.iter().for_each(|it| run_each(cluster, 1, 0..KEYS, &format!("SET {it}:# v EX 900")));
        persist_behind_cut_link(cluster, &kinds);
        writes.iter().for_each(|words| run_each(cluster, 1, 0..KEYS, words));
        cluster.heal();
        settle();
        await_equal(cluster);
        for kind in ["a", "b", "c", "e"] {
            assert_eq!(run(cluster, 3, &format!("TTL {kind}:0")), Value::Integer(-1), "{kind}");
        }
    });
}

#[test]
fn write_to_a_key_that_looks_expired_keeps_what_another_coordinator_has_extended() {
    const KINDS: [&str; 4] = ["plain", "multi", "script", "pipeline"];
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let (cluster, began) = (&start(4, level, ""), Instant::now());
            for kind in KINDS.into_iter().chain(["gone"]) {
                run_each(cluster, 1, 0..KEYS, &format!("RPUSH {kind}:# 0"));
                run_each(cluster, 1, 0..KEYS, &format!("EXPIRE {kind}:# 30"));
            }
            persist_behind_cut_link(cluster, &KINDS);
            thread::sleep(PAST_EXPIRY.saturating_sub(began.elapsed()));
            let mut client = cluster.client(1);
            for nth in 0..KEYS {
                let commands = [
                    "RPUSH plain:# 1",
                    "MULTI",
                    "RPUSH multi:# 1",
                    "EXEC",
                    "RPUSH gone:# 1",
                    "EVAL return(redis.call('RPUSH',KEYS[1],1)) 1 script:#",
                    "RPUSH pipeline:# 1",
                    "RPUSH pipeline:# 2",
                    "RPUSH pipeline:# 3",
                ];
                let commands = commands.map(|words| words.replace('#', &nth.to_string()));
                let replies = client.pipeline(commands.iter().map(|it| it.split(' ').collect()));
                let [one, two, three, four] = [1, 2, 3, 4].map(Value::Integer);
                let exec = Value::Array(vec![two.clone()]);
                let replies = replies.expect("replies");
                assert_eq!(replies[0], two);
                assert_eq!(replies[3..], [exec, one, two.clone(), two, three, four]);
            }
            cluster.heal();
            settle();
            await_equal(cluster);
            for kind in KINDS {
                assert_eq!(run(cluster, 2, &format!("LINDEX {kind}:0 0")), Value::bulk("0"));
            }
        }
    });
}

const VOLATILE_CACHE: &str = "--maxmemory 1mb --maxmemory-policy volatile-lru";

/// Writes evictable values of 10 kB through n1, ten a second.
fn write_volatile(cluster: &Cluster, numbers: std::ops::Range<u64>) {
    let mut client = cluster.client(1);
    for nth in numbers {
        let key = format!("page:{nth}").into();
        let set = [b"SET".to_vec(), key, noise(nth, 10_000), b"EX".into(), b"9000".into()];
        assert_eq!(client.call(&set).expect("a reply"), Value::ok());
        thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn coordinator_evicts_no_key_whose_ttl_another_has_removed() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(4, level, VOLATILE_CACHE);
            run_each(cluster, 1, 0..KEYS, "SET kept:# v EX 9000");
            persist_behind_cut_link(cluster, &["kept"]);
            let problems = run(cluster, 3, "KV.DIAGNOSE").text();
            assert!(problems.contains("n1 has no link to n2"), "{problems}");
            write_volatile(cluster, 0..150);
            assert!(!cluster.log_text(1).contains("too many expired or evictable keys"));
            assert_persisted_after_healing(cluster);
            assert!((1..=3).any(|node| info_field(cluster, node, "evicted_keys") > 0));
        }
    });
}

/// Such a cache is always near its limit, so nothing can wait for a proof.
#[test]
fn cache_at_maxdisk_evicts_no_key_whose_ttl_another_coordinator_has_removed() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(4, level, &format!("{VOLATILE_CACHE} --maxdisk 4mb"));
            run_each(cluster, 1, 0..KEYS, "SET kept:# v EX 9000");
            persist_behind_cut_link(cluster, &["kept"]);
            write_volatile(cluster, 0..400);
            assert!(info_field(cluster, 1, "expired_keys_unproven") > 100);
            assert_persisted_after_healing(cluster);
        }
    });
}

/// n1 evicts for writes that are on their way when it fails. Nobody hears of that until it returns.
#[test]
fn persist_outlives_an_eviction_that_no_other_replica_has_seen() {
    simulate(|| {
        for is_killed in [false, true] {
            let cluster = &mut start(3, EVENTUAL, VOLATILE_CACHE);
            let value = random_text(10_000);
            for nth in 0..60 {
                run(cluster, 1, &format!("SET string:{nth} {value} EX 9000"));
                run(cluster, 1, &format!("HSET hash:{nth} field {value}"));
                run(cluster, 1, &format!("EXPIRE hash:{nth} 9000"));
            }
            settle();
            let before = info_field(cluster, 1, "evicted_keys");
            cluster.stall(&[1], &[2, 3]);
            let mut clients = Vec::from_iter((0..30).map(|_| cluster.client(1)));
            for (nth, client) in clients.iter_mut().enumerate() {
                client.send(&["SET", &format!("page:{nth}"), &value, "EX", "9000"]).unwrap();
            }
            thread::sleep(Duration::from_millis(200));
            assert!(info_field(cluster, 1, "evicted_keys") > before);
            cluster.partition(&[1], &[2, 3]);
            if is_killed {
                cluster.kill(1);
            }
            settle();
            let keys = (0..60).flat_map(|nth| [format!("string:{nth}"), format!("hash:{nth}")]);
            let is_persisted =
                |key: &String| run(cluster, 2, &format!("PERSIST {key}")) == Value::Integer(1);
            let kept = Vec::from_iter(keys.filter(is_persisted));
            assert!(kept.len() > 40, "{kept:?}");
            cluster.heal();
            if is_killed {
                cluster.restart(1);
            }
            settle();
            await_equal(cluster);
            for key in kept {
                assert_eq!(run(cluster, 3, &format!("TTL {key}")), Value::Integer(-1), "{key}");
            }
        }
    });
}

#[test]
fn persist_in_a_full_cache_undoes_no_write_of_the_other_side() {
    simulate(|| {
        let in_regions = Options::new(6, 3, 1, 2).regions("eu eu eu us us us");
        for (options, own, others) in [
            (Options::new(5, 3, 1, 2), &[1, 2, 4][..], &[3, 5][..]),
            (in_regions, &[1, 2, 3], &[4, 5, 6]),
        ] {
            let options = options.together();
            let cluster =
                &Cluster::with(options.args(&format!("--vnodes {VNODES} {VOLATILE_CACHE}")));
            run_each(cluster, 1, 0..85, &format!("SET pad:# {}", random_text(10_000)));
            ["RPUSH list a", "EXPIRE list 9000", "HSET hash f old", "EXPIRE hash 9000"]
                .iter()
                .for_each(|words| drop(run(cluster, 1, words)));
            settle();
            cluster.partition(own, others);
            settle();
            run(cluster, others[0], "HSET hash f new");
            try_run(cluster, others[0], "PERSIST list");
            settle();
            ["PERSIST hash", "PERSIST list"].iter().for_each(|words| drop(run(cluster, 1, words)));
            cluster.heal();
            settle();
            await_equal(cluster);
            assert_eq!(run(cluster, 1, "HGET hash f"), Value::bulk("new"), "{others:?}");
            assert_eq!(run(cluster, 1, "LLEN list"), Value::Integer(1), "{others:?}");
        }
    });
}

#[test]
fn coordinator_without_room_deletes_no_key_whose_ttl_another_has_removed() {
    simulate(|| {
        let cluster = &start(4, EVENTUAL, "--maxmemory 1mb");
        let value = random_text(10_000);
        run_each(cluster, 1, 0..KEYS, &format!("SET gone:# {value} EX 30"));
        run_each(cluster, 1, 0..KEYS, "SET kept:# v EX 30");
        persist_behind_cut_link(cluster, &["kept"]);
        thread::sleep(PAST_EXPIRY);
        assert!(info_field(cluster, 1, "expired_keys_unproven") > 0);
        assert_persisted_after_healing(cluster);
    });
}

fn assert_persisted_after_healing(cluster: &Cluster) {
    cluster.heal();
    settle();
    await_equal(cluster);
    for nth in 0..KEYS {
        assert_eq!(run(cluster, 2, &format!("GET kept:{nth}")), Value::bulk("v"));
    }
}

#[test]
fn volatile_cache_stays_bounded_with_or_without_a_proof() {
    simulate(|| {
        for (is_member_down, keys_max) in [(true, 105), (false, 230)] {
            let cluster = &mut start(if is_member_down { 3 } else { 4 }, EVENTUAL, VOLATILE_CACHE);
            write_volatile(cluster, 0..120);
            match is_member_down {
                true => cluster.kill(3),
                false => split_coordinators(cluster),
            }
            write_volatile(cluster, 120..420);
            let keys = 420 - info_field(cluster, 1, "evicted_keys");
            assert!(keys <= keys_max, "{keys} keys");
            assert_eq!(info_field(cluster, 1, "expired_keys_unproven") == 0, is_member_down);
        }
    });
}

/// Writes 100 keys a second that live for one, for three minutes, and returns the most that any of
/// `nodes` has stored. Each takes about 500 bytes, so about 2,000 may wait for a proof.
fn most_stored_under_load(cluster: &Cluster, nodes: &[usize]) -> usize {
    run(cluster, 1, "SET ready 1");
    let (mut client, mut most) = (cluster.client(1), 0);
    for second in 0..180 {
        let set = |nth| {
            let key = format!("key:{second}:{nth}").into();
            vec![b"SET".to_vec(), key, noise(nth, 400), b"EX".into(), b"1".into()]
        };
        let replies = client.pipeline((0..100).map(set)).expect("replies");
        assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
        thread::sleep(Duration::from_secs(1));
        most =
            nodes.iter().map(|&node| info_field(cluster, node, "hot_keys")).fold(most, usize::max);
    }
    most
}

#[test]
fn expired_keys_are_deleted_with_a_proof_while_one_member_is_away() {
    simulate(|| {
        for (nodes, level) in [(3, QUORUM), (5, EVENTUAL)] {
            let cluster = &mut start(nodes, level, "");
            cluster.kill(3);
            let most = most_stored_under_load(cluster, &[1, 2]);
            assert!(most < 2_000, "{most} keys on {nodes} nodes");
            assert_eq!(info_field(cluster, 1, "expired_keys_unproven"), 0);
        }
    });
}

/// The extended keys expire after many of the others, but were written before them.
fn check_bounded_without_a_proof(cluster: &Cluster, near: &[usize], away: &[usize]) {
    run_each(cluster, 1, 0..KEYS, "SET kept:# v EX 90");
    await_equal(cluster);
    cluster.partition(near, away);
    run_each(cluster, away[0], 0..KEYS, "PERSIST kept:#");
    let most = most_stored_under_load(cluster, near);
    assert!((2_500..5_000).contains(&most), "{most} keys");
    assert!(info_field(cluster, 1, "expired_keys_unproven") > 10_000);
    let problems = run(cluster, 2, "KV.DIAGNOSE").text();
    assert!(problems.contains("n1 deletes expired or evictable keys"), "{problems}");
    assert_persisted_after_healing(cluster);
}

#[test]
fn expired_keys_stay_bounded_while_a_member_is_away_at_w_1() {
    simulate(|| check_bounded_without_a_proof(&start(3, (3, 1, 1), ""), &[1, 2], &[3]));
}

#[test]
fn expired_keys_stay_bounded_while_a_region_is_away() {
    simulate(|| check_bounded_without_a_proof(&two_regions(), &[1, 2, 3], &[4, 5, 6]));
}

#[test]
fn keys_and_fields_are_announced_once_and_in_time_without_a_proof() {
    simulate(|| {
        let cluster = &two_regions();
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        settle();
        run(cluster, 1, "CONFIG SET notify-keyspace-events Exh");
        for words in ["SET key v EX 2", "HSET hash f v g w", "HEXPIRE hash 3 FIELDS 1 f"] {
            run(cluster, 1, words);
        }
        let mut listener = cluster.client(2);
        listener.run("PSUBSCRIBE __keyevent@0__:*expired").expect("a reply");
        thread::sleep(Duration::from_secs(4));
        run(cluster, 1, "PUBLISH __keyevent@0__:expired first");
        thread::sleep(PAST_EXPIRY);
        cluster.heal();
        settle();
        run(cluster, 1, "PUBLISH __keyevent@0__:expired second");
        for expected in ["key", "hash", "first", "second"] {
            let Value::Array(event) = listener.receive().expect("an event") else { panic!() };
            assert_eq!(event.last(), Some(&Value::bulk(expected)));
        }
    });
}

#[test]
fn deadline_beyond_the_last_timestamp_does_not_wrap_around() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let ttls = ["EX 9007199254740991", "PX 4611686018427387903", "PXAT 281474976710656"];
        for node in [1, 2] {
            for (key, ttl) in ttls.iter().enumerate() {
                run(cluster, node, &format!("SET {key} {node} {ttl}"));
            }
            run(cluster, 1, "KV.CLUSTER FAILOVER");
        }
        // Deletes make the watermarks rise.
        for _ in 0..3 {
            run_each(cluster, 1, 100..164, "SET # 1");
            run_each(cluster, 1, 100..164, "DEL #");
            settle();
        }
        assert_eq!(run(cluster, 3, "EXISTS 0 1 2"), Value::Integer(3));
    });
}

/// Each replica drops an expired key at another moment.
#[test]
fn key_that_is_created_again_soon_after_its_expiry_has_nothing_of_the_old_one() {
    const COUNT: usize = 200;
    // The old write, the new one, and a read that must then answer 1.
    const KINDS: [[&str; 3]; 4] = [
        ["INCRBY counter:# 100", "INCR counter:#", "INCRBY counter:# 0"],
        ["HSET hash:# old 1", "HSET hash:# new 1", "HLEN hash:#"],
        ["RPUSH list:# old old", "RPUSH list:# new", "LLEN list:#"],
        ["SADD set:# old", "COPY template set:#", "SCARD set:#"],
    ];
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(3, level, "");
            let key_of = |words: &str| words.split(' ').nth(1).expect("a key").to_owned();
            run(cluster, 1, "SADD template new");
            for [old, ..] in KINDS {
                run_each(cluster, 1, 0..COUNT, old);
                run_each(cluster, 1, 0..COUNT, &format!("PEXPIRE {} 3000", key_of(old)));
            }
            // The new keys are by another actor.
            run(cluster, 1, "KV.CLUSTER FAILOVER");
            thread::sleep(Duration::from_secs(3));
            for nth in 0..COUNT {
                for [old, new, _] in KINDS {
                    run_each(cluster, 1, nth..nth + 1, new);
                    run_each(cluster, 1, nth..nth + 1, &format!("EXPIRE {} 1000", key_of(old)));
                }
                thread::sleep(Duration::from_millis(20));
            }
            settle();
            await_equal(cluster);
            for (nth, [.., read]) in (0..COUNT).flat_map(|nth| KINDS.map(|it| (nth, it))) {
                let read = read.replace('#', &nth.to_string());
                assert_eq!(run(cluster, 1, &read), Value::Integer(1), "{read}");
            }
            let status = cluster.tool(1, &["status"]).1;
            assert!(status.contains("no problems") && !status.contains("set aside"), "{status}");
        }
    });
}

#[test]
fn refilled_replica_is_no_witness_of_the_ttls_that_it_has_lost() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run_each(cluster, 1, 0..KEYS, "KV.QUORUM W 3 SET key:# value EX 20");
        assert!(cluster.terminate(1).success());
        run_each(cluster, 2, 0..KEYS, "PERSIST key:#");
        assert!(cluster.terminate(2).success());
        cluster.kill_and_wipe(3);
        [1, 3].into_iter().for_each(|node| cluster.launch(node));
        thread::sleep(2 * PAST_EXPIRY);
        cluster.restart(2);
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64));
    });
}
