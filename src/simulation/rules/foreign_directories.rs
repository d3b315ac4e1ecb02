//! A data directory belongs to one node and one history.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::Backup;
use crate::support::poll::until;

use super::{
    EVENTUAL, QUORUM, VNODES, WITHIN, assert_never_wrong, await_equal, run, settle, start, try_run,
};

fn stop_all(cluster: &mut Cluster) -> [Backup; 3] {
    settle();
    [1, 2, 3].map(|node| {
        assert!(cluster.terminate(node).success());
        cluster.back_up(node)
    })
}

/// Runs `use_other` on a later cluster with the same settings. Then n1 and n2 run on their own
/// disks, and n3 has that of the other cluster. Returns the own disk of n3.
fn swap_third_disk(cluster: &mut Cluster, use_other: impl FnOnce(&mut Cluster)) -> Backup {
    run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
    run(cluster, 1, "ACL SETUSER banker");
    ["key", "bank:key"].iter().for_each(|key| drop(run(cluster, 1, &format!("SET {key} real"))));
    let [first, second, third] = stop_all(cluster);
    (1..=3).for_each(|node| cluster.wipe(node));
    (1..=3).for_each(|node| cluster.launch(node));
    use_other(cluster);
    stop_all(cluster);
    cluster.restore(1, &first);
    cluster.restore(2, &second);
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
