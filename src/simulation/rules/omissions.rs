//! One replica that has lost records unnoticed deletes nothing on the others, and what repair drops
//! on a replica's silence is set aside.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{launch_joiner, member_spec};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use kvorum_storage::log::disk::local_disk;

use super::{
    EVENTUAL, FILLERS, QUORUM, VNODES, WITHIN, assert_never_wrong, await_equal, fill_vnodes,
    random_text, replica_size, run, run_each, settle, slow_down_links, split_coordinators, start,
    try_run,
};

const SEGMENT_HEADER_SIZE: usize = 40;
const FRAME_HEADER_SIZE: usize = 12;
const GONE_KIND: u16 = 2;

/// Deletes keys in every vnode, and waits for the watermarks to pass them.
fn raise_watermarks(cluster: &Cluster, node: usize) {
    run_each(cluster, node, 0..FILLERS, "SET gone:# 1");
    run_each(cluster, node, 0..FILLERS, "DEL gone:#");
    settle();
}

fn has(record: &[u8], word: &str) -> bool {
    memchr::memmem::find(record, word.as_bytes()).is_some()
}

/// Makes each record of a stopped node that `is_lost` the removal of a key that does not exist. No
/// check of the log can notice that.
fn lose_records_where(cluster: &Cluster, node: usize, is_lost: impl Fn(&[u8]) -> bool) {
    let mut lost = 0;
    for name in cluster.segments(node, "log") {
        let (mut bytes, mut at) = (cluster.read_file(node, &name).unwrap(), SEGMENT_HEADER_SIZE);
        while let Some((header, rest)) = bytes[at..].split_at_mut_checked(FRAME_HEADER_SIZE) {
            let payload = &mut rest[..u32::from_le_bytes(*header.first_chunk().unwrap()) as usize];
            at += FRAME_HEADER_SIZE + payload.len();
            if is_lost(payload) {
                let vnode = u16::from_le_bytes([header[4], header[5]]) & 0xfff;
                header[4..6].copy_from_slice(&(GONE_KIND << 12 | vnode).to_le_bytes());
                payload.fill(b'-');
                let check = !crc32fast::hash(&header[..6]) as u16;
                let crc = crc32fast::hash(&[&header[..6], payload].concat());
                header[6..]
                    .copy_from_slice(&[&check.to_le_bytes()[..], &crc.to_le_bytes()].concat());
                lost += 1;
            }
        }
        cluster.write_file(node, &name, &bytes);
    }
    assert!(lost > 0, "n{node} has no such record");
}

fn restart_without(cluster: &mut Cluster, node: usize, needle: &str) {
    assert!(cluster.terminate(node).success());
    lose_records_where(cluster, node, |record| has(record, needle));
    cluster.launch(node);
}

fn counter(cluster: &Cluster, node: usize, name: &str) -> usize {
    cluster.client(node).info("peers", name).expect("a reply").parse().expect("a number")
}

fn status(cluster: &Cluster, node: usize) -> String {
    cluster.tool(node, &["status"]).1
}

/// Writes values of each kind with the word `lost` in their records, and some without it.
fn write_values(cluster: &Cluster) {
    run_each(cluster, 1, 0..FILLERS, "SET string:# lost");
    run_each(cluster, 1, 0..4, "SET rewritten:# first");
    run_each(cluster, 1, 0..4, "SET rewritten:# lost");
    run_each(cluster, 1, 0..4, "INCRBY lost-counter:# 5");
    run_each(cluster, 1, 0..4, "HSET lost-hash:# a 1 b 2");
    let many = Vec::from_iter((0..1_200).map(|nth| format!("m{nth}"))).join(" ");
    run(cluster, 1, &format!("SADD large {many}"));
    for member in ["first", "lost", "last"] {
        ["SADD large", "SADD small", "RPUSH list"]
            .iter()
            .for_each(|command| drop(run(cluster, 1, &format!("{command} {member}"))));
    }
}

const WRITTEN_KEYS: usize = FILLERS + 15;

fn assert_values(cluster: &Cluster, nodes: usize) {
    settle();
    await_equal(cluster);
    for node in 1..=nodes {
        assert_eq!(replica_size(cluster, node), Value::Integer(WRITTEN_KEYS as i64), "n{node}");
    }
    let lengths = [("SCARD large", 1_203), ("SCARD small", 3), ("LLEN list", 3)];
    for (words, count) in lengths.into_iter().chain([("HLEN lost-hash:0", 2)]) {
        assert_eq!(run(cluster, 1, words), Value::Integer(count), "{words}");
    }
    assert_eq!(run(cluster, 1, "GET rewritten:0"), Value::bulk("lost"));
    assert_eq!(run(cluster, 1, "GET lost-counter:0"), Value::bulk("5"));
}

#[test]
fn replica_that_has_lost_records_takes_them_back() {
    simulate(|| {
        for (contract, node) in [(EVENTUAL, 1), (EVENTUAL, 3), (QUORUM, 1), ((3, 1, 1), 2)] {
            let cluster = &mut start(3, contract, "");
            write_values(cluster);
            raise_watermarks(cluster, 1);
            restart_without(cluster, node, "lost");
            assert_values(cluster, 3);
            assert!(counter(cluster, node, "silent_losses") >= WRITTEN_KEYS);
            let text = status(cluster, 1);
            assert!(text.contains(&format!("The files of n{node} lacked values")), "{text}");
            run(cluster, node, "CONFIG RESETSTAT");
            assert!(status(cluster, 1).contains("no problems"));
        }
    });
}

#[test]
fn replica_in_another_region_takes_its_records_back() {
    simulate(|| {
        for (regions, n) in [("eu eu eu us us us", 3), ("eu us ap", 1)] {
            let nodes = regions.split(' ').count();
            let options = Options::new(nodes, n, 1, n.min(2)).together().regions(regions);
            let args = format!("--vnodes {VNODES} --exchange-interval 0 --home eu");
            let cluster = &mut Cluster::with(options.args(&args));
            write_values(cluster);
            raise_watermarks(cluster, 1);
            restart_without(cluster, nodes, "lost");
            assert_values(cluster, nodes);
        }
    });
}

/// Its link is slow, so that the comparison takes a while.
#[test]
fn coordinator_that_has_lost_records_serves_only_when_it_has_them() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_values(cluster);
        raise_watermarks(cluster, 1);
        cluster.throttle(1, 20_000);
        restart_without(cluster, 1, "lost");
        assert_never_wrong(cluster, 1, "SCARD large", &Value::Integer(1_203));
    });
}

/// The writes in flight are differences, and those of n1 wait for a barrier that n3 holds up.
#[test]
fn lagging_replica_keeps_no_restarted_node_out() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        raise_watermarks(cluster, 1);
        cluster.throttle(3, 20_000);
        run_each(cluster, 1, 0..200, &format!("SET page:# {}", random_text(10_000)));
        assert!(cluster.terminate(2).success());
        slow_down_links();
        cluster.launch(2);
        for nth in 0..2_000 {
            try_run(cluster, 1, &format!("KV.QUORUM W 1 MSET busy {nth} busy:{nth} 1"));
            thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(try_run(cluster, 2, "KV.READY").text().trim(), "+READY");
        assert_eq!(try_run(cluster, 2, "SET key 1"), Value::ok());
    });
}

#[test]
fn holder_keeps_its_values_until_the_third_replica_can_vote() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_values(cluster);
        raise_watermarks(cluster, 1);
        cluster.kill(2);
        restart_without(cluster, 3, "lost");
        settle();
        cluster.launch(2);
        assert_values(cluster, 3);
    });
}

/// The two that run purge their tombstones under author watermarks meanwhile.
#[test]
fn holder_that_has_missed_no_delete_waits_for_the_third_replica() {
    simulate(|| {
        for (contract, node) in [(EVENTUAL, 1), (QUORUM, 2)] {
            let cluster = &mut start(3, contract, "");
            write_values(cluster);
            raise_watermarks(cluster, 1);
            assert!(cluster.terminate(3).success());
            raise_watermarks(cluster, 1);
            restart_without(cluster, node, "lost");
            raise_watermarks(cluster, 1);
            assert_eq!(counter(cluster, 3 - node, "set_aside_keys"), 0);
            cluster.launch(3);
            assert_values(cluster, 3);
        }
    });
}

/// A write folds the lost ones into its key's version vector, so that they look removed.
#[test]
fn writes_while_the_third_replica_is_away_hide_no_loss() {
    simulate(|| {
        for (contract, node, restarts_both) in
            [(EVENTUAL, 1, false), (QUORUM, 2, false), (QUORUM, 1, true)]
        {
            let cluster = &mut start(3, contract, "--stream-backlog-age 1");
            write_values(cluster);
            raise_watermarks(cluster, 1);
            assert!(cluster.terminate(3).success());
            if restarts_both {
                assert!(cluster.terminate(2).success());
            }
            restart_without(cluster, node, "lost");
            if restarts_both {
                cluster.launch(2);
            }
            settle();
            assert_eq!(run(cluster, node, "SCARD small"), Value::Integer(3));
            for _ in 0..2 {
                for key in ["small", "large"] {
                    run(cluster, 1, &format!("SADD {key} later"));
                    run(cluster, 1, &format!("SREM {key} later"));
                }
                raise_watermarks(cluster, 1);
            }
            cluster.launch(3);
            assert_values(cluster, 3);
            assert!(counter(cluster, node, "silent_losses") > 0);
        }
    });
}

/// n1 cannot tell whether it has lost the values, or n2 their deletes.
#[test]
fn values_that_were_taken_back_without_the_third_replica_go_with_its_vote() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run_each(cluster, 1, 0..FILLERS, "SET filler:# value");
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        raise_watermarks(cluster, 1);
        (1..=3).for_each(|node| assert!(cluster.terminate(node).success()));
        lose_records_where(cluster, 2, |record| has(record, "filler") && !has(record, "value"));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        settle();
        assert_ne!(replica_size(cluster, 1), Value::Integer(0));
        cluster.launch(3);
        settle();
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
        assert_eq!(counter(cluster, 1, "silent_losses"), 0);
    });
}

#[test]
fn cache_with_room_overrules_a_replica_that_returns_damaged() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--maxmemory 64mb --maxmemory-policy allkeys-lru");
        write_values(cluster);
        raise_watermarks(cluster, 1);
        assert!(cluster.terminate(3).success());
        lose_records_where(cluster, 3, |record| has(record, "lost"));
        (0..2).for_each(|_| raise_watermarks(cluster, 1));
        cluster.launch(3);
        assert_values(cluster, 3);
    });
}

/// Stops all nodes, n2 first, and takes records from n1. The watermarks of the vnodes rise one by
/// one, so n2 misses some that n1 has. Then n1 and n2 run for a while without n3.
fn restart_all_with_loss_on_n1(stop_n2: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = start(3, EVENTUAL, "");
    write_values(&cluster);
    raise_watermarks(&cluster, 1);
    for _ in 0..6 {
        run_each(&cluster, 1, 0..FILLERS, "SET gone:# 1");
        run_each(&cluster, 1, 0..FILLERS, "DEL gone:#");
        thread::sleep(Duration::from_millis(500));
    }
    stop_n2(&mut cluster);
    thread::sleep(Duration::from_secs(2));
    [1, 3].into_iter().for_each(|node| assert!(cluster.terminate(node).success()));
    lose_records_where(&cluster, 1, |record| has(record, "lost"));
    [1, 2].into_iter().for_each(|node| cluster.launch(node));
    settle();
    cluster
}

#[test]
fn holder_whose_watermark_lags_waits_for_the_third_replica() {
    simulate(|| {
        let cluster = &mut restart_all_with_loss_on_n1(|it| assert!(it.terminate(2).success()));
        assert_eq!(counter(cluster, 2, "set_aside_keys"), 0);
        cluster.launch(3);
        assert_values(cluster, 3);
    });
}

/// n2 stops first, so it may have missed the deletes that the others have purged without it.
#[test]
fn values_that_were_dropped_without_the_third_replica_return_with_it() {
    simulate(|| assert_drops_are_undone(|it, node| assert!(it.terminate(node).success())));
}

#[test]
fn replicas_that_have_crashed_count_as_holders() {
    simulate(|| assert_drops_are_undone(|it, node| it.kill(node)));
}

fn assert_drops_are_undone(stop: fn(&mut Cluster, usize)) {
    let cluster = &mut start(3, EVENTUAL, "");
    write_values(cluster);
    raise_watermarks(cluster, 1);
    stop(cluster, 2);
    (0..2).for_each(|_| raise_watermarks(cluster, 1));
    stop(cluster, 3);
    restart_without(cluster, 1, "lost");
    cluster.launch(2);
    settle();
    assert!(counter(cluster, 2, "set_aside_keys") >= FILLERS);
    cluster.launch(3);
    assert_values(cluster, 3);
    assert_eq!(counter(cluster, 2, "silent_losses"), 0);
}

/// n4 loses records while n6 is away, so its region has too few holders, and the others drop them.
#[test]
fn values_that_another_region_has_dropped_return_with_the_third_replica() {
    simulate(|| {
        let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
        let cluster = &mut Cluster::with(options.args(&format!("--vnodes {VNODES} --home us")));
        write_values(cluster);
        raise_watermarks(cluster, 4);
        assert!(cluster.terminate(6).success());
        raise_watermarks(cluster, 4);
        restart_without(cluster, 4, "lost");
        settle();
        cluster.launch(6);
        assert_values(cluster, 6);
    });
}

/// The state of n3 has writes that n2 lacks, so a merge would take it for newer.
#[test]
fn returning_replica_gets_the_streams_before_a_damaged_peers_states() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_values(cluster);
        raise_watermarks(cluster, 1);
        assert!(cluster.terminate(2).success());
        restart_without(cluster, 3, "lost");
        settle();
        ["SADD small later", "SREM small later"].iter().for_each(|it| drop(run(cluster, 1, it)));
        let set_aside = counter(cluster, 3, "set_aside_keys");
        cluster.stall(&[1], &[2]);
        cluster.launch(2);
        thread::sleep(Duration::from_millis(300));
        assert_eq!(counter(cluster, 3, "set_aside_keys"), set_aside, "n2 has been compared");
        cluster.heal();
        assert_values(cluster, 3);
    });
}

/// After a crash, n2 cannot tell its directory from a snapshot that has missed deletes. A restart
/// makes it forget what it has dropped.
#[test]
fn keys_that_were_dropped_on_a_damaged_peers_silence_are_reported() {
    simulate(|| {
        let cluster = &mut restart_all_with_loss_on_n1(|it| it.kill(2));
        assert!(cluster.terminate(2).success());
        cluster.launch(2);
        cluster.launch(3);
        (0..2).for_each(|_| settle());
        let text = status(cluster, 1);
        assert!(text.contains("The files of n1 lacked values"), "{text}");
        assert!(text.contains("has set aside keys") && text.contains("-after-loss"), "{text}");
    });
}

/// n2 is away, so the others purge their tombstones under author watermarks.
#[test]
fn loss_is_found_while_a_member_is_away() {
    simulate(|| {
        let cluster = &mut start(5, (5, 1, 3), "");
        cluster.kill(2);
        write_values(cluster);
        raise_watermarks(cluster, 1);
        restart_without(cluster, 3, "lost");
        settle();
        cluster.launch(2);
        assert_values(cluster, 5);
    });
}

#[test]
fn replica_that_has_lost_a_removal_brings_no_element_back() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "SADD cart apples pears");
        run(cluster, 1, "SREM cart pears");
        run(cluster, 1, "SADD cart plums");
        raise_watermarks(cluster, 1);
        assert!(cluster.terminate(3).success());
        lose_records_where(cluster, 3, |record| has(record, "pears") && !has(record, "apples"));
        cluster.launch(3);
        settle();
        await_equal(cluster);
        assert_eq!(run(cluster, 3, "SISMEMBER cart pears"), Value::Integer(0));
    });
}

/// The tombstone of a string has its name, but not its value.
#[test]
fn replica_that_has_lost_deletes_brings_no_key_back() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run_each(cluster, 1, 0..FILLERS, "SET filler:# value");
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        raise_watermarks(cluster, 1);
        assert!(cluster.terminate(3).success());
        lose_records_where(cluster, 3, |record| has(record, "filler") && !has(record, "value"));
        cluster.launch(3);
        assert_never_wrong(cluster, 1, "DBSIZE", &Value::Integer(0));
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
        assert_eq!(counter(cluster, 3, "set_aside_keys"), FILLERS);
    });
}

/// n2 misses some writes and their deletes. It compares with n1, which then purges the tombstones,
/// and gets the values from n3 afterwards.
#[test]
fn two_replicas_that_have_missed_a_delete_do_not_overrule_it() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--stream-backlog-age 1");
        let isolate = |node: usize| {
            cluster.heal();
            cluster.partition(&[node], &Vec::from_iter((1..=3).filter(|&other| other != node)));
        };
        fill_vnodes(cluster);
        isolate(2);
        settle();
        run_each(cluster, 1, 0..FILLERS, "SET brief:# 1");
        cluster.partition(&[1], &[3]);
        settle();
        run_each(cluster, 1, 0..FILLERS, "KV.QUORUM W 1 DEL brief:#");
        settle();
        for node in [3, 1] {
            isolate(node);
            (0..2).for_each(|_| settle());
        }
        cluster.heal();
        settle();
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 1), Value::Integer(FILLERS as i64));
        assert_eq!(counter(cluster, 1, "silent_losses"), 0);
    });
}

/// Deletes the fillers while n3 is away for so long that their tombstones are purged.
fn delete_without_n3(args: &str) -> Cluster {
    let cluster = start(3, EVENTUAL, &format!("--stream-backlog-age 1 {args}"));
    fill_vnodes(&cluster);
    cluster.partition(&[3], &[1, 2]);
    run_each(&cluster, 1, 0..FILLERS, "DEL filler:#");
    (0..2).for_each(|_| settle());
    cluster
}

fn set_aside_files(cluster: &Cluster, node: usize) -> Vec<String> {
    let names = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
    let found = names.clone();
    cluster.run_on(node, move |dir| {
        *found.borrow_mut() = local_disk().list(&dir.join("set-aside")).unwrap_or_default();
    });
    names.take()
}

#[test]
fn keys_that_were_deleted_in_an_absence_are_set_aside_for_a_time() {
    simulate(|| {
        for args in ["", "--set-aside-days 0", "--maxmemory 64mb --maxmemory-policy allkeys-lru"] {
            let cluster = &mut delete_without_n3(args);
            cluster.heal();
            await_equal(cluster);
            assert_eq!(replica_size(cluster, 3), Value::Integer(0));
            let kept = if args.is_empty() { FILLERS } else { 0 };
            assert_eq!(counter(cluster, 3, "set_aside_keys"), kept, "{args}");
            settle();
            let text = status(cluster, 1);
            assert!(text.contains("no problems"), "{text}");
            assert_eq!(text.contains("n3 keeps"), kept > 0, "{text}");
            assert!(cluster.terminate(3).success());
            assert_eq!(set_aside_files(cluster, 3).len(), kept.min(1));
        }
    });
}

#[test]
fn clock_that_is_ahead_at_a_start_removes_no_set_aside_file() {
    simulate(|| {
        let cluster = &mut delete_without_n3("");
        cluster.heal();
        await_equal(cluster);
        assert!(cluster.terminate(3).success());
        cluster.set_clock_offset_s(3, 30 * 24 * 3_600);
        cluster.launch(3);
        (0..2).for_each(|_| settle());
        assert!(cluster.terminate(3).success());
        assert_eq!(set_aside_files(cluster, 3).len(), 1);
    });
}

#[test]
fn disk_without_room_for_copies_does_not_stop_repair() {
    simulate(|| {
        let cluster = &mut delete_without_n3("");
        assert!(cluster.terminate(3).success());
        cluster.write_file(3, "set-aside", b"no directory");
        cluster.heal();
        cluster.launch(3);
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
        assert_eq!(counter(cluster, 3, "set_aside_failures"), FILLERS);
    });
}

#[test]
fn copies_that_exceed_their_share_of_maxdisk_are_counted() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "--stream-backlog-age 1 --maxdisk 20mb");
        for nth in 0..300 {
            run(cluster, 1, &format!("KV.QUORUM W 3 SET page:{nth} {}", random_text(10_000)));
        }
        cluster.partition(&[3], &[1, 2]);
        run_each(cluster, 1, 0..300, "DEL page:#");
        (0..2).for_each(|_| settle());
        cluster.heal();
        await_equal(cluster);
        settle();
        // A megabyte holds 200 of them at most.
        assert!((100..300).contains(&counter(cluster, 3, "set_aside_failures")));
    });
}

/// n3 has acknowledged writes with n1 alone. It is wiped, and n1 is removed or replaced.
#[test]
fn disk_that_returns_after_a_removal_and_a_replacement_is_not_erased() {
    simulate(|| {
        for has_successor in [false, true] {
            let options = Options::new(3, 3, 1, 2).together().joiners(1);
            let cluster = &mut Cluster::with(options.args(&format!("--vnodes {VNODES}")));
            run(cluster, 1, "KV.QUORUM W 3 SET hello 1");
            settle();
            assert!(cluster.terminate(2).success());
            run_each(cluster, 1, 0..FILLERS, "SET filler:# 1");
            [1, 3].into_iter().for_each(|node| cluster.kill(node));
            let volume = cluster.copy_dir(3);
            cluster.wipe(3);
            [2, 3].into_iter().for_each(|node| cluster.launch(node));
            settle();
            try_run(cluster, 2, "KV.GIVEUP n1");
            let successor = member_spec(cluster, 4);
            let change: &[&str] =
                if has_successor { &["replace", "n1", &successor] } else { &["remove", "n1"] };
            until("the change begins", WITHIN, || {
                match cluster.tool(2, &[&["cluster", "commit", "--yes"], change].concat()) {
                    (exit, _) if exit.success() => Ok(()),
                    (_, text) => Err(text),
                }
            });
            if has_successor {
                launch_joiner(cluster, 2);
            }
            (0..2).for_each(|_| settle());
            raise_watermarks(cluster, 2);
            assert!(cluster.terminate(3).success());
            cluster.put_dir(3, volume);
            cluster.launch(3);
            (0..2).for_each(|_| settle());
            for node in [2, 3] {
                assert_eq!(replica_size(cluster, node), Value::Integer(FILLERS as i64 + 1));
            }
        }
    });
}

/// n1 and n2 both coordinate, and n3 merges what they write.
#[test]
fn concurrent_removals_behind_a_cut_link_look_like_no_damage() {
    simulate(|| {
        let pairs = [
            ("string", "DEL KEY", "PERSIST KEY"),
            ("hash", "DEL KEY", "EXPIRE KEY 4000"),
            ("fields", "HDEL KEY a", "HDEL KEY b"),
            ("set", "SREM KEY a", "SREM KEY b"),
        ];
        let cluster = &start(4, EVENTUAL, "");
        run_each(cluster, 1, 0..100, "SET string:# v EX 3000");
        run_each(cluster, 1, 0..100, "SADD set:# a b");
        for name in ["hash", "fields"] {
            run_each(cluster, 1, 0..100, &format!("HSET {name}:# a 1 b 2"));
            run_each(cluster, 1, 0..100, &format!("EXPIRE {name}:# 3000"));
        }
        settle();
        split_coordinators(cluster);
        for nth in 0..100 {
            for (name, first, second) in pairs {
                run(cluster, 1, &first.replace("KEY", &format!("{name}:{nth}")));
                run(cluster, 2, &second.replace("KEY", &format!("{name}:{nth}")));
                thread::sleep(Duration::from_millis(60));
            }
        }
        settle();
        cluster.heal();
        await_equal(cluster);
        settle();
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
        let text = status(cluster, 3);
        assert!(text.contains("no problems"), "{text}");
    });
}

#[test]
fn counter_on_an_older_copy_does_not_add_to_its_overwrite() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        for words in ["INCRBY string 100", "HINCRBY hash f 100", "ZINCRBY zset 100 m"] {
            run(cluster, 1, &format!("KV.QUORUM W 3 {words}"));
        }
        (1..=3).for_each(|node| assert!(cluster.terminate(node).success()));
        let older = cluster.copy_dir(3);
        (1..=3).for_each(|node| cluster.put_dir(node, cluster.copy_dir(node)));
        (1..=3).for_each(|node| cluster.launch(node));
        settle();
        run(cluster, 1, "DEL hash zset");
        settle();
        for words in ["SET string 5", "HSET hash f 5", "ZADD zset 5 m"] {
            run(cluster, 1, words);
        }
        raise_watermarks(cluster, 1);
        assert!(cluster.terminate(3).success());
        cluster.put_dir(3, older);
        cluster.launch(3);
        assert_never_wrong(cluster, 1, "GET string", &Value::bulk("5"));
        await_equal(cluster);
        for words in ["GET string", "HGET hash f", "ZSCORE zset m"] {
            assert_eq!(run(cluster, 3, words), Value::bulk("5"), "{words}");
        }
        let text = status(cluster, 1);
        assert!(
            text.contains("n3 has set aside keys") && text.contains("kvorum restore"),
            "{text}"
        );
    });
}
