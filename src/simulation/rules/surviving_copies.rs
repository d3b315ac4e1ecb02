//! Whatever else is lost, a write that some member's disk still has reaches every replica.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::hosts::Backup;
use crate::support::poll::until;
use kvorum_storage::log::disk::local_disk;

use super::{
    EVENTUAL, FILLERS, WITHIN, assert_no_dispute, await_equal, common_args, fill_vnodes,
    replica_size, run, run_each, settle, start, start_with_joiner, try_run,
};

/// Deletes keys in every vnode, and waits for the watermarks to pass them.
fn raise_watermarks(cluster: &Cluster) {
    run_each(cluster, 1, 0..FILLERS, "SET gone:# 1");
    run_each(cluster, 1, 0..FILLERS, "DEL gone:#");
    settle();
}

fn assert_key_count(cluster: &Cluster, count: usize) {
    settle();
    await_equal(cluster);
    assert_eq!(replica_size(cluster, 1), Value::Integer(count as i64));
}

fn shut_down_and_back_up(cluster: &mut Cluster, node: usize) -> Backup {
    assert!(cluster.terminate(node).success());
    cluster.back_up(node)
}

fn restart_on(cluster: &mut Cluster, node: usize, backup: &Backup) {
    cluster.kill(node);
    cluster.restore(node, backup);
    cluster.launch(node);
}

/// All nodes have run without the directory that n3 has now, so it might be another cluster's or a
/// clone's.
fn merge_third(cluster: &Cluster) {
    run(cluster, 1, "KV.CLUSTER MERGE n3");
}

/// n3 has not seen the start of n1 in which that wrote.
#[test]
fn lost_start_that_no_reachable_peer_remembers_keeps_its_writes() {
    simulate(|| {
        for is_wiped in [true, false] {
            let cluster = &mut start(3, EVENTUAL, "");
            cluster.kill(3);
            if is_wiped {
                cluster.kill(1);
                cluster.restart(1);
            }
            let backup = shut_down_and_back_up(cluster, 1);
            cluster.launch(1);
            settle();
            run(cluster, 1, "SADD cart apples");
            run(cluster, 1, "INCRBY views 100");
            [1, 2].into_iter().for_each(|node| cluster.kill(node));
            if is_wiped {
                cluster.wipe(1)
            } else {
                cluster.restore(1, &backup)
            }
            [3, 1].into_iter().for_each(|node| cluster.launch(node));
            settle();
            run(cluster, 1, "SADD cart pears");
            run(cluster, 1, "INCRBY views 1");
            cluster.launch(2);
            assert_key_count(cluster, 2);
            assert_eq!(run(cluster, 3, "SCARD cart"), Value::Integer(2));
            assert_eq!(run(cluster, 3, "GET views"), Value::bulk("101"));
        }
    });
}

#[test]
fn two_empty_nodes_do_not_erase_the_third() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        cluster.kill(3);
        [1, 2].into_iter().for_each(|node| cluster.kill_and_wipe(node));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        raise_watermarks(cluster);
        cluster.launch(3);
        assert_key_count(cluster, FILLERS);
    });
}

#[test]
fn keys_that_empty_nodes_wrote_without_the_keyspaces_stay_reachable() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        run(cluster, 1, "KV.KEYSPACE CREATE cart: LAYOUT spread N 2");
        run_each(cluster, 1, 0..FILLERS / 2, "SET cart:# old");
        settle();
        cluster.kill(3);
        [1, 2].into_iter().for_each(|node| cluster.kill_and_wipe(node));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        run_each(cluster, 1, 0..FILLERS, "SET cart:# new EX 1000");
        run(cluster, 1, "SET bank:1 new");
        cluster.launch(3);
        (0..2).for_each(|_| settle());
        assert_eq!(run(cluster, 3, "GET lost+found:bank:1"), Value::bulk("new"));
        let mut survivors = 0;
        for mut key in (0..FILLERS).map(|nth| format!("cart:{nth}")) {
            if run(cluster, 3, &format!("GET {key}")) == Value::bulk("old") {
                (survivors, key) = (survivors + 1, format!("lost+found:{key}"));
            }
            assert_eq!(run(cluster, 3, &format!("GET {key}")), Value::bulk("new"), "{key}");
            assert_eq!(run(cluster, 3, &format!("PERSIST {key}")), Value::Integer(1));
        }
        assert!((1..FILLERS).contains(&survivors), "n3 had {survivors} of the keys");
        run(cluster, 3, "KV.LINEAR RECOVER");
        assert_eq!(replica_size(cluster, 3), Value::Integer((FILLERS + survivors + 1) as i64));
    });
}

/// One of the two topologies prevails, so a ring disappears or becomes another keyspace's.
#[test]
fn keys_of_keyspaces_that_empty_nodes_created_differently_stay_reachable() {
    const CART: &str = "cart: N 4 LAYOUT together";
    const SPARE: &str = "spare: N 5 LAYOUT together";
    const OTHERS: [&str; 2] = ["bank: LEVEL linear", "user: LEVEL quorum"];
    simulate(|| {
        for later in [&[OTHERS[0], OTHERS[1], CART, SPARE][..], &[CART]] {
            let cluster = &mut start(3, EVENTUAL, "");
            let fill = |cluster: &Cluster, keyspaces: &[&str], key: &str| {
                for keyspace in keyspaces {
                    run(cluster, 1, &format!("KV.KEYSPACE CREATE {keyspace}"));
                }
                run(cluster, 1, &format!("KV.QUORUM W 3 SET {key} 1"));
            };
            fill(cluster, if later.len() > 1 { &[CART] } else { &[SPARE, CART] }, "cart:old");
            let disk = cluster.back_up(3);
            (1..=3).for_each(|node| cluster.kill_and_wipe(node));
            (1..=3).for_each(|node| cluster.launch(node));
            fill(cluster, later, "cart:new");
            restart_on(cluster, 3, &disk);
            merge_third(cluster);
            (0..2).for_each(|_| settle());
            assert_eq!(run(cluster, 2, "EXISTS cart:old cart:new"), Value::Integer(2), "{later:?}");
        }
    });
}

/// Creates `original` with a key, and then `later` on empty disks. Returns the original disks, of
/// which n3 has its own again.
fn create_unrelated_keyspaces(
    cluster: &mut Cluster,
    original: &str,
    later: &[&str],
) -> [Backup; 3] {
    run(cluster, 1, &format!("KV.KEYSPACE CREATE bank: {original}"));
    run(cluster, 1, "SET bank:1 kept");
    fill_vnodes(cluster);
    settle();
    let disks = [1, 2, 3].map(|node| shut_down_and_back_up(cluster, node));
    (1..=3).for_each(|node| cluster.wipe(node));
    (1..=3).for_each(|node| cluster.launch(node));
    for keyspace in later {
        run(cluster, 1, &format!("KV.KEYSPACE CREATE {keyspace}"));
    }
    settle();
    restart_on(cluster, 3, &disks[2]);
    settle();
    let merged = run(cluster, 1, "KV.CLUSTER MERGE n3").text();
    assert!(merged.contains("stays apart") && merged.contains("unrelated keyspaces"), "{merged}");
    settle();
    let problems = run(cluster, 1, "KV.DIAGNOSE").text();
    assert!(
        problems.contains("The keyspaces of n3") && !problems.contains("member-down"),
        "{problems}"
    );
    until("all nodes log the conflict", WITHIN, || {
        let has_logged = |node| cluster.log_text(node).contains("have unrelated keyspaces");
        (1..=3).all(has_logged).then_some(()).ok_or_else(String::new)
    });
    assert!(try_run(cluster, 3, "GET bank:1").is_rejection());
    let refusal = try_run(cluster, 3, "GET filler:0").text();
    assert!(
        refusal.starts_with("-CLUSTERDOWN this node has keyspaces that are unrelated"),
        "{refusal}"
    );
    disks
}

const LATER_KEYSPACES: [&str; 2] = ["cart: LEVEL linear", "user: LEVEL linear"];

#[test]
fn linear_keyspace_that_empty_nodes_lack_returns_with_its_disks() {
    simulate(|| {
        for count in [1, 2] {
            let cluster = &mut start(3, EVENTUAL, "");
            let later = &LATER_KEYSPACES[..count];
            let disks = create_unrelated_keyspaces(cluster, "LEVEL linear", later);
            for node in [2, 1] {
                restart_on(cluster, node, &disks[node - 1]);
                assert_eq!(run(cluster, node, "GET bank:1"), Value::bulk("kept"));
            }
            assert_eq!(replica_size(cluster, 1), Value::Integer(FILLERS as i64 + 1));
        }
    });
}

#[test]
fn disk_whose_linear_keyspace_is_given_up_is_merged() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        create_unrelated_keyspaces(cluster, "LEVEL linear", &LATER_KEYSPACES);
        let log = cluster.log_text(3);
        let named = log.split(' ').find(|word| word.starts_with("linear/")).unwrap().to_owned();
        cluster.kill(3);
        cluster.run_on(3, move |dir| local_disk().remove_dir(&dir.join(named)).unwrap());
        cluster.launch(3);
        (0..2).for_each(|_| settle());
        assert_eq!(run(cluster, 1, "GET filler:0"), Value::bulk("1"));
    });
}

#[test]
fn change_of_keyspaces_decides_between_topologies_of_the_same_epoch() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        create_unrelated_keyspaces(cluster, "LEVEL quorum", &["cart: LEVEL quorum"]);
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL quorum");
        assert_key_count(cluster, FILLERS + 1);
    });
}

/// Only a hint outlasts the replicas. It follows a write of the same actor that they have lost.
#[test]
fn hint_on_empty_replicas_does_not_erase_the_write_before_it() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        run(cluster, 1, "KV.QUORUM W 3 SADD cart first");
        let disk = shut_down_and_back_up(cluster, 3);
        settle();
        run(cluster, 1, "KV.QUORUM W 3 SADD cart hinted");
        [1, 2].into_iter().for_each(|node| cluster.kill_and_wipe(node));
        cluster.wipe(3);
        (1..=3).for_each(|node| cluster.launch(node));
        settle();
        raise_watermarks(cluster);
        cluster.rolling_restart();
        run(cluster, 1, "SADD cart later");
        restart_on(cluster, 3, &disk);
        assert_key_count(cluster, 1);
        assert_eq!(run(cluster, 1, "SCARD cart"), Value::Integer(3));
    });
}

#[test]
fn write_at_w_1_survives_a_start_without_its_disk() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.partition(&[3], &[1, 2]);
        settle();
        run_each(cluster, 3, 0..FILLERS, "KV.QUORUM W 1 SET sole:# 1");
        let disk = shut_down_and_back_up(cluster, 3);
        cluster.heal();
        cluster.wipe(3);
        cluster.launch(3);
        raise_watermarks(cluster);
        restart_on(cluster, 3, &disk);
        assert_key_count(cluster, FILLERS);
    });
}

#[test]
fn disk_that_returns_after_all_nodes_ran_empty_is_not_erased() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        let disks = [1, 2, 3].map(|node| shut_down_and_back_up(cluster, node));
        (1..=3).for_each(|node| cluster.wipe(node));
        (1..=3).for_each(|node| cluster.launch(node));
        run(cluster, 1, "SET meanwhile 1");
        raise_watermarks(cluster);
        (1..=3).for_each(|node| cluster.kill(node));
        cluster.restore(3, &disks[2]);
        (1..=3).for_each(|node| cluster.launch(node));
        merge_third(cluster);
        assert_key_count(cluster, FILLERS + 1);
    });
}

/// Takes a snapshot of each node's file system, while all run or after all have stopped.
fn snapshot_all(cluster: &mut Cluster, are_stopped: bool) -> [Backup; 3] {
    if !are_stopped {
        return [1, 2, 3].map(|node| cluster.back_up(node));
    }
    let snapshots = [1, 2, 3].map(|node| shut_down_and_back_up(cluster, node));
    (1..=3).for_each(|node| cluster.launch(node));
    settle();
    snapshots
}

/// Returns these nodes to their snapshots, all at once.
fn roll_back(cluster: &mut Cluster, nodes: &[usize], snapshots: &[Backup; 3]) {
    nodes.iter().for_each(|&node| cluster.kill(node));
    nodes.iter().for_each(|&node| cluster.restore(node, &snapshots[node - 1]));
    nodes.iter().for_each(|&node| cluster.launch(node));
}

/// Nothing tells the snapshot from a crash. The others keep running, and have confirmed watermarks.
#[test]
fn snapshot_of_one_running_node_erases_no_later_write() {
    simulate(|| {
        for (node, is_third_down) in [(3, false), (1, false), (3, true)] {
            let cluster = &mut start(3, EVENTUAL, "");
            settle();
            let older = cluster.back_up(node);
            fill_vnodes(cluster);
            raise_watermarks(cluster);
            if is_third_down {
                cluster.kill(2);
            }
            cluster.throttle(node, 20_000);
            restart_on(cluster, node, &older);
            if is_third_down {
                raise_watermarks(cluster);
                cluster.launch(2);
            }
            settle();
            cluster.throttle(node, 0);
            assert_key_count(cluster, FILLERS);
        }
    });
}

#[test]
fn snapshot_of_a_running_node_keeps_no_deleted_key_while_the_third_replica_is_away() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        settle();
        let older = cluster.back_up(3);
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        raise_watermarks(cluster);
        cluster.kill(2);
        restart_on(cluster, 3, &older);
        settle();
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
    });
}

#[test]
fn snapshot_that_is_restarted_in_isolation_keeps_no_deleted_key() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        settle();
        let older = cluster.back_up(3);
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        raise_watermarks(cluster);
        cluster.kill(2);
        cluster.partition(&[3], &[1]);
        restart_on(cluster, 3, &older);
        settle();
        assert!(cluster.terminate(3).success());
        cluster.heal();
        cluster.launch(3);
        settle();
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
    });
}

#[test]
fn snapshot_that_is_restarted_in_isolation_erases_no_later_write() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        settle();
        let older = cluster.back_up(3);
        fill_vnodes(cluster);
        raise_watermarks(cluster);
        cluster.partition(&[3], &[1, 2]);
        restart_on(cluster, 3, &older);
        settle();
        assert!(cluster.terminate(3).success());
        cluster.heal();
        cluster.throttle(3, 20_000);
        cluster.launch(3);
        settle();
        cluster.throttle(3, 0);
        assert_key_count(cluster, FILLERS);
    });
}

#[test]
fn disk_that_returns_after_a_rollback_of_all_machines_is_not_erased() {
    simulate(|| {
        for (were_stopped, restarts) in [(false, false), (true, false), (true, true)] {
            let cluster = &mut start(3, EVENTUAL, "");
            let older = snapshot_all(cluster, were_stopped);
            fill_vnodes(cluster);
            let newer = cluster.back_up(3);
            roll_back(cluster, &[1, 2, 3], &older);
            raise_watermarks(cluster);
            if restarts {
                cluster.rolling_restart();
            }
            restart_on(cluster, 3, &newer);
            if were_stopped {
                merge_third(cluster);
            }
            assert_key_count(cluster, FILLERS);
        }
    });
}

/// n3 keeps running, but has never had the writes.
#[test]
fn disk_that_returns_after_a_rollback_of_both_its_holders_is_not_erased() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let older = snapshot_all(cluster, false);
        cluster.partition(&[1, 2], &[3]);
        run_each(cluster, 1, 0..FILLERS, "SET filler:# 1");
        let newer = cluster.back_up(2);
        roll_back(cluster, &[1, 2], &older);
        cluster.heal();
        raise_watermarks(cluster);
        restart_on(cluster, 2, &newer);
        assert_key_count(cluster, FILLERS);
    });
}

/// The newer disk meets only an empty node, which then gets the watermarks from n1.
#[test]
fn watermarks_of_a_rollback_do_not_reach_a_newer_disk_through_an_empty_node() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let older = snapshot_all(cluster, false);
        fill_vnodes(cluster);
        let newer = cluster.back_up(3);
        roll_back(cluster, &[1, 2, 3], &older);
        raise_watermarks(cluster);
        cluster.partition(&[1], &[2, 3]);
        cluster.kill_and_wipe(2);
        restart_on(cluster, 3, &newer);
        cluster.launch(2);
        settle();
        cluster.heal();
        cluster.partition(&[1], &[3]);
        settle();
        cluster.heal();
        assert_key_count(cluster, FILLERS);
    });
}

#[test]
fn machines_that_start_twice_from_one_snapshot_use_no_actor_twice() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "SADD cart first");
        let older = snapshot_all(cluster, true);
        run(cluster, 1, "KV.QUORUM W 3 SADD cart apples");
        run(cluster, 1, "KV.QUORUM W 3 INCRBY views 100");
        let newer = cluster.back_up(3);
        roll_back(cluster, &[1, 2, 3], &older);
        for member in ["pears", "plums"] {
            settle();
            run(cluster, 1, &format!("SADD cart {member}"));
            run(cluster, 1, "INCRBY views 1");
            cluster.rolling_restart();
        }
        restart_on(cluster, 3, &newer);
        merge_third(cluster);
        assert_key_count(cluster, 2);
        assert_eq!(run(cluster, 3, "SCARD cart"), Value::Integer(4));
        assert_eq!(run(cluster, 3, "GET views"), Value::bulk("102"));
    });
}

/// n3 has writes that n1 had not when it stopped.
#[test]
fn disk_from_a_stop_of_all_nodes_brings_no_deleted_key_back() {
    simulate(|| {
        for is_mounted in [true, false] {
            let cluster = &mut start(3, EVENTUAL, "");
            assert!(cluster.terminate(1).success());
            run_each(cluster, 2, 0..FILLERS, "SET filler:# 1");
            let [_, disk] = [2, 3].map(|node| shut_down_and_back_up(cluster, node));
            if !is_mounted {
                cluster.wipe(3);
            }
            (1..=3).for_each(|node| cluster.launch(node));
            settle();
            run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
            settle();
            restart_on(cluster, 3, &disk);
            assert_key_count(cluster, 0);
        }
    });
}

#[test]
fn older_copy_from_a_time_when_a_member_had_crashed_brings_no_deleted_key_back() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.kill(1);
        run_each(cluster, 2, 0..FILLERS, "SET filler:# 1");
        let copy = cluster.back_up(3);
        cluster.launch(1);
        cluster.await_settled();
        cluster.rolling_restart();
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        settle();
        restart_on(cluster, 3, &copy);
        assert_key_count(cluster, 0);
    });
}

#[test]
fn disk_that_returns_after_a_single_loss_brings_no_deleted_key_back() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        let disk = shut_down_and_back_up(cluster, 3);
        cluster.wipe(3);
        cluster.launch(3);
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        settle();
        restart_on(cluster, 3, &disk);
        assert_key_count(cluster, 0);
    });
}

#[test]
fn member_that_joined_refills_the_wiped_initial_members_once_it_is_merged() {
    simulate(|| {
        let (ref mut cluster, joiner) = start_with_joiner();
        cluster.set_args(&common_args());
        fill_vnodes(cluster);
        cluster.partition(&[joiner], &[1, 2]);
        [1, 2].into_iter().for_each(|node| cluster.kill_and_wipe(node));
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        run(cluster, 1, "SET meanwhile 1");
        raise_watermarks(cluster);
        cluster.heal();
        // They could as well be a cluster that was rebuilt from a backup.
        until("the status advises a merge", WITHIN, || {
            let problems = try_run(cluster, 1, "KV.DIAGNOSE").text();
            if problems.contains("cluster merge n3") { Ok(()) } else { Err(problems) }
        });
        settle();
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(1));
        run(cluster, 1, "KV.CLUSTER MERGE n3");
        assert_key_count(cluster, FILLERS + 1);
        run(cluster, 1, "KV.KEYSPACE CREATE later: LEVEL quorum");
    });
}

#[test]
fn value_that_cannot_be_read_during_a_refill_is_not_taken_for_deleted() {
    simulate(|| {
        const KEYS: usize = 200;
        let cluster = &mut start(3, EVENTUAL, "--maxmemory 4mb");
        let mut client = cluster.client(1);
        for nth in 0..KEYS as u64 {
            let set = [b"SET".to_vec(), format!("cold:{nth}").into_bytes(), noise(nth, 30_000)];
            assert_eq!(client.call(&set).expect("a reply"), Value::ok());
        }
        raise_watermarks(cluster);
        cluster.kill(3);
        cluster.kill_and_wipe(2);
        cluster.set_reads_failing(1, true);
        cluster.launch(2);
        until("a read fails", WITHIN, || {
            cluster.log_text(1).find("cannot read a record").ok_or_else(|| "none".to_owned())
        });
        settle();
        cluster.set_reads_failing(1, false);
        cluster.launch(3);
        assert_key_count(cluster, KEYS);
        assert_no_dispute(cluster);
    });
}

#[test]
fn rolling_restarts_add_no_actors() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        for _ in 0..3 {
            cluster.rolling_restart();
            settle();
            run(cluster, 1, "SET key 1");
        }
        assert_eq!(run(cluster, 1, "KV.CLOCK key"), Value::bulk("D([n1,3])"));
    });
}
