//! A data directory belongs to one node and one history.

use crate::simulation::seeds::simulate;
use crate::support::admin::{await_status, commit, launch_joiner, member_spec};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::Backup;
use crate::support::poll::until;
use kvorum_storage::node_state::peer_incarnations;

use super::{
    EVENTUAL, QUORUM, VNODES, WITHIN, assert_never_wrong, await_equal, common_args, run, settle,
    start, try_run,
};

fn stop_all(cluster: &mut Cluster) -> [Backup; 3] {
    settle();
    [1, 2, 3].map(|node| {
        assert!(cluster.terminate(node).success());
        cluster.back_up(node)
    })
}

fn write_real_data(cluster: &Cluster) {
    run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
    run(cluster, 1, "ACL SETUSER banker");
    ["key", "bank:key"].iter().for_each(|key| drop(run(cluster, 1, &format!("SET {key} real"))));
}

/// Runs `use_other` on a later cluster with the same settings. Then n1 and n2 run on their own
/// disks, and n3 has that of the other cluster. Returns the own disk of n3.
fn swap_third_disk(cluster: &mut Cluster, use_other: impl FnOnce(&mut Cluster)) -> Backup {
    write_real_data(cluster);
    let [first, second, third] = stop_all(cluster);
    (1..=3).for_each(|node| cluster.wipe(node));
    (1..=3).for_each(|node| cluster.launch(node));
    use_other(cluster);
    stop_all(cluster);
    cluster.restore(1, &first);
    cluster.restore(2, &second);
    cluster.heal();
    [1, 2].into_iter().for_each(|node| cluster.launch(node));
    run(cluster, 1, "GET bank:key");
    third
}

/// Leaves newer values, and more changes of users and keyspaces.
fn run_tests(cluster: &mut Cluster) {
    for words in [
        "KV.KEYSPACE CREATE bank: LEVEL linear",
        "KV.KEYSPACE CREATE test: LEVEL quorum",
        "ACL SETUSER tester",
        "ACL SETUSER tester on",
        "MSET key test other test",
        "SET bank:key test",
    ] {
        run(cluster, 1, words);
    }
}

fn await_foreign_third(cluster: &Cluster) {
    until("the status names n3", WITHIN, || {
        let problems = try_run(cluster, 1, "KV.DIAGNOSE").text();
        if problems.contains("kvorum cluster merge n3") { Ok(()) } else { Err(problems) }
    });
}

fn assert_unchanged(cluster: &Cluster, node: usize) {
    assert_eq!(run(cluster, node, "GET key"), Value::bulk("real"));
    assert_eq!(run(cluster, node, "GET bank:key"), Value::bulk("real"));
    assert_eq!(run(cluster, node, "EXISTS other"), Value::Integer(0));
    let users = run(cluster, node, "ACL USERS").text();
    assert!(users.contains("banker") && !users.contains("tester"), "{users}");
    assert!(!run(cluster, node, "KV.KEYSPACE LIST").text().contains("test:"));
    run(cluster, node, "SET written 1");
    run(cluster, node, "ACL SETUSER banker on");
}

#[test]
fn member_on_the_directory_of_a_test_cluster_changes_nothing() {
    simulate(|| {
        for (quorum, is_snapshot) in [(EVENTUAL, false), (QUORUM, true)] {
            let cluster = &mut start(3, quorum, "");
            let own = swap_third_disk(cluster, |other| {
                run_tests(other);
                settle();
                run(other, 3, "SAVE");
            });
            if is_snapshot {
                cluster.restore_snapshot(3);
            }
            cluster.launch(3);
            assert_never_wrong(cluster, 3, "GET key", &Value::bulk("real"));
            await_foreign_third(cluster);
            assert!(try_run(cluster, 3, "KV.READY").text().contains("no history"));
            cluster.kill(2);
            cluster.launch(2);
            [1, 2].into_iter().for_each(|node| assert_unchanged(cluster, node));
            cluster.kill(3);
            cluster.restore(3, &own);
            cluster.restart(3);
            await_equal(cluster);
            assert_unchanged(cluster, 3);
        }
    });
}

#[test]
fn test_cluster_that_has_removed_a_member_does_not_remove_it_here() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        swap_third_disk(cluster, |other| {
            run_tests(other);
            run(other, 1, "KV.CLUSTER COMMIT REMOVE n2");
            settle();
        });
        cluster.launch(3);
        await_foreign_third(cluster);
        settle();
        [1, 2].into_iter().for_each(|node| assert_unchanged(cluster, node));
    });
}

#[test]
fn foreign_directory_is_merged_by_the_command_that_the_status_prints() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        swap_third_disk(cluster, |other| drop(run(other, 1, "SET other 1")));
        cluster.launch(3);
        await_foreign_third(cluster);
        let (status, said) = cluster.tool(1, &["cluster", "merge", "n2"]);
        assert!(!status.success() && said.contains("nothing was done"), "{said}");
        assert!(cluster.tool(1, &["cluster", "merge", "n3"]).0.success());
        await_equal(cluster);
        assert_eq!(run(cluster, 2, "EXISTS key other"), Value::Integer(2));
        run(cluster, 1, "KV.LINEAR RECOVER");
        assert_eq!(run(cluster, 3, "GET bank:key"), Value::bulk("real"));
        cluster.rolling_restart();
    });
}

/// n3 then waits for n1, as it would if it and n2 had lost their disks.
#[test]
fn directory_of_a_test_cluster_that_never_ran_a_member_changes_nothing() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        swap_third_disk(cluster, |other| {
            settle();
            (1..=3).for_each(|node| other.kill_and_wipe(node));
            [2, 3].into_iter().for_each(|node| other.launch(node));
            run(other, 3, "MSET key test other test");
            other.partition(&[1], &[2, 3]);
            other.launch(1);
        });
        cluster.launch(3);
        await_foreign_third(cluster);
        settle();
        [1, 2].into_iter().for_each(|node| assert_unchanged(cluster, node));
    });
}

/// Runs a clone on copies of all disks, and returns its disks. Then the nodes run on their own.
fn run_clone(cluster: &mut Cluster) -> [Backup; 3] {
    write_real_data(cluster);
    let own = stop_all(cluster);
    (1..=3).for_each(|node| cluster.launch(node));
    ["ACL SETUSER tester", "FLUSHALL", "MSET key test other test", "SET bank:key test"]
        .iter()
        .for_each(|words| drop(run(cluster, 1, words)));
    let cloned = stop_all(cluster);
    (1..=3).for_each(|node| cluster.restore(node, &own[node - 1]));
    (1..=3).for_each(|node| cluster.launch(node));
    settle();
    cloned
}

fn assert_third_stays_apart(cluster: &Cluster) {
    await_foreign_third(cluster);
    settle();
    for node in [1, 2] {
        assert_unchanged(cluster, node);
        assert!(!cluster.log_text(node).contains("directory is older"));
    }
    assert!(try_run(cluster, 3, "KV.READY").text().contains("no history"));
}

#[test]
fn member_on_the_directory_of_a_clone_stays_apart_until_it_is_merged() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        let [.., cloned] = run_clone(cluster);
        stop_all(cluster);
        cluster.restore(3, &cloned);
        (1..=3).for_each(|node| cluster.launch(node));
        assert_third_stays_apart(cluster);
        run(cluster, 1, "KV.CLUSTER MERGE n3");
        await_equal(cluster);
        assert_eq!(run(cluster, 2, "GET other"), Value::bulk("test"));
    });
}

#[test]
fn added_member_on_the_directory_of_a_clone_stays_apart() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(&common_args()));
        write_real_data(cluster);
        let own = stop_all(cluster);
        (1..=3).for_each(|node| cluster.launch(node));
        let joiner = launch_joiner(cluster, 1);
        await_status(cluster, joiner, |line| line == "change none");
        run(cluster, joiner, "MSET key test other test");
        cluster.kill(joiner);
        stop_all(cluster);
        cluster.set_args(&common_args());
        (1..=3).for_each(|node| cluster.restore(node, &own[node - 1]));
        (1..=3).for_each(|node| cluster.launch(node));
        settle();
        commit(cluster, 1, &format!("ADD {}", member_spec(cluster, joiner)));
        cluster.launch(joiner);
        (0..3).for_each(|_| settle());
        assert_unchanged(cluster, 1);
    });
}

/// n1 and n2 know no start of n3 after the copy.
#[test]
fn copied_clone_stays_apart_from_nodes_that_have_just_started() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_real_data(cluster);
        stop_all(cluster);
        let own = [1, 2, 3].map(|node| cluster.swap_dir_for_copy(node));
        (1..=3).for_each(|node| cluster.launch(node));
        run(cluster, 1, "MSET key test other test");
        stop_all(cluster);
        [1, 2].into_iter().zip(own).for_each(|(node, dir)| cluster.put_dir(node, dir));
        (1..=3).for_each(|node| cluster.launch(node));
        assert_third_stays_apart(cluster);
    });
}

/// n1 is not in the clone, so no directory remembers a start that it never had.
#[test]
fn directory_of_a_clone_of_some_nodes_stays_apart() {
    simulate(|| {
        for cloned_nodes in [&[2, 3][..], &[3]] {
            let cluster = &mut start(3, EVENTUAL, "");
            write_real_data(cluster);
            let own = stop_all(cluster);
            cloned_nodes.iter().for_each(|&node| cluster.launch(node));
            settle();
            if cloned_nodes == [3] {
                let (status, text) =
                    cluster.tool(3, &["cluster", "abandon", "n1", "n2", "--forever"]);
                assert!(status.success(), "{text}");
            }
            run(cluster, 3, "MSET key test other test");
            cloned_nodes.iter().for_each(|&node| assert!(cluster.terminate(node).success()));
            let cloned = cluster.back_up(3);
            (1..=3).for_each(|node| cluster.restore(node, &own[node - 1]));
            (1..=3).for_each(|node| cluster.launch(node));
            settle();
            assert!(cluster.terminate(3).success());
            cluster.restore(3, &cloned);
            cluster.launch(3);
            (0..2).for_each(|_| settle());
            [1, 2].into_iter().for_each(|node| assert_unchanged(cluster, node));
        }
    });
}

/// No node has restarted since the snapshots, so n3 knows every start that its peers remember.
#[test]
fn running_nodes_do_not_believe_a_clone_that_they_are_older_copies() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_real_data(cluster);
        settle();
        cluster.kill(3);
        // What the clone adds to the directory: later starts of the other two.
        cluster.run_on(3, |dir| {
            let met = peer_incarnations::read(dir).unwrap();
            let mut later = Vec::from_iter(met.iter().map(|(node, start)| (node, *start)));
            later.iter_mut().for_each(|(_, it)| (it.start, it.nonce) = (it.start + 1, 7));
            peer_incarnations::write(dir, &later.into_iter().collect()).unwrap();
        });
        cluster.launch(3);
        assert_third_stays_apart(cluster);
    });
}

#[test]
fn node_refuses_a_log_of_another_node_or_of_a_clone() {
    simulate(|| {
        let args = format!("--vnodes {VNODES}");
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args(&args));
        let [.., cloned] = run_clone(cluster);
        let [.., own] = stop_all(cluster);
        for (below, node) in [("log", 2), ("log", 3), ("linear", 2), ("linear", 3)] {
            cluster.restore(3, &cloned);
            let segment = cluster.segments(node, below).remove(0);
            let lane = &segment[segment.rfind(&format!("/{below}/")).unwrap() + 1..];
            let lane = lane.rsplit_once('/').unwrap().0;
            let owner = cluster.read_file(node, &format!("{lane}/owner")).expect("an owner");
            cluster.restore(3, &own);
            cluster.write_file(3, &format!("{lane}/owner"), &owner);
            let logged = cluster.log_text(3).len();
            assert!(!cluster.launch_expecting_exit(3).0.success());
            let log = &cluster.log_text(3)[logged..];
            assert!(log.contains(&format!("{lane} was written by another node")), "{log}");
        }
    });
}

#[test]
fn node_refuses_the_directory_of_another_and_leaves_it_as_it_is() {
    simulate(|| {
        let args = format!("--vnodes {VNODES}");
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args(&args));
        let [_, second, _] = stop_all(cluster);
        cluster.restore(3, &second);
        let (status, log) = cluster.launch_expecting_exit(3);
        assert!(!status.success() && log.contains("belongs to n2, and this node is n3"), "{log}");
        assert_eq!(cluster.read_file(3, "life"), cluster.read_file(2, "life"));
    });
}

#[test]
fn single_node_that_was_restored_is_not_taken_over_by_an_old_machine() {
    simulate(|| {
        for is_restored in [true, false] {
            let options = Options::new(1, 3, 1, 2).joiners(1).args(&common_args());
            let cluster = &mut Cluster::with(options);
            run(cluster, 1, "SET deleted 1");
            let old = launch_joiner(cluster, 1);
            await_status(cluster, old, |line| line == "change none");
            settle();
            cluster.kill(old);
            cluster.kill_and_wipe(1);
            cluster.set_args(&common_args());
            cluster.launch(1);
            run(cluster, 1, if is_restored { "KV.RESTORE key 1 RAW" } else { "SET key 1" });
            settle();
            cluster.kill(1);
            [1, old].into_iter().for_each(|node| cluster.launch(node));
            (0..3).for_each(|_| settle());
            // One that has merely lost its disk gets its data back.
            let expected = if is_restored { 1 } else { 2 };
            assert_eq!(run(cluster, 1, "EXISTS key deleted"), Value::Integer(expected));
        }
    });
}

#[test]
fn shards_of_two_histories_are_not_merged() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let create = "KV.KEYSPACE CREATE shards: LEVEL linear LAYOUT spread";
        run(cluster, 1, create);
        swap_third_disk(cluster, |other| drop(run(other, 1, create)));
        cluster.launch(3);
        await_foreign_third(cluster);
        let (status, said) = cluster.tool(1, &["cluster", "merge", "n3"]);
        assert!(!status.success() && said.contains("kvorum restore"), "{said}");
        settle();
        assert_unchanged(cluster, 1);
    });
}

#[test]
fn original_directory_is_not_merged_into_a_restored_cluster() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "SET key later");
        let [.., original] = stop_all(cluster);
        (1..=3).for_each(|node| cluster.wipe(node));
        (1..=3).for_each(|node| cluster.launch(node));
        run(cluster, 1, "KV.RESTORE key restored RAW");
        settle();
        cluster.kill(3);
        cluster.restore(3, &original);
        cluster.launch(3);
        await_foreign_third(cluster);
        let (status, said) = cluster.tool(1, &["cluster", "merge", "n3"]);
        assert!(!status.success() && said.contains("--allow-stale"), "{said}");
        settle();
        await_foreign_third(cluster);
    });
}
