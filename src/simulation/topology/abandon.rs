//! `cluster abandon`: after the permanent loss of the voter majority, the remaining members
//! continue only when an operator says so.

use crate::simulation::seeds::simulate;
use crate::support::admin::{
    WITHIN, await_change, await_status, check_keys, commit, delete_keys, launch_joiner, status,
    write_keys,
};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const FEW_VNODES: &str = "--vnodes 32";

fn abandon(cluster: &Cluster, at: usize, nodes: &str, is_confirmed: bool) -> (bool, String) {
    let mut words = vec!["cluster", "abandon"];
    words.extend(nodes.split(' '));
    words.extend(is_confirmed.then_some("--forever"));
    let (exit, output) = cluster.tool(at, &words);
    (exit.success(), output)
}

fn await_leader(cluster: &Cluster, at: usize) {
    await_status(cluster, at, |line| line.starts_with("leader n") && line != "leader none");
}

/// Waits until a node reports that there is no leader.
fn await_leaderless(cluster: &Cluster, at: usize) {
    await_status(cluster, at, |line| line == "leader none");
}

/// Waits until a returned node knows that it is no longer a member, and checks that it rejects
/// writes.
fn await_removed(cluster: &Cluster, node: usize) {
    until("it knows that it is not a member", WITHIN, || {
        let (exit, output) = cluster.tool(node, &["health", "--ready"]);
        let knows_removal = !exit.success() && output.contains("no longer a member of its cluster");
        if knows_removal { Ok(()) } else { Err(output) }
    });
    let reply = cluster.client(node).run("SET brought back").expect("an answer");
    assert!(matches!(&reply, Value::Error(why) if why.starts_with("CLUSTERDOWN")), "{reply:?}");
}

#[test]
fn survivor_of_two_members_continues_after_abandon() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 3, 1, 2).joiners(1).args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 1, round);
        await_leader(cluster, 1);
        let (done, output) = abandon(cluster, 1, "n2", true);
        assert!(!done && output.contains("the voter majority is intact"), "{output}");

        cluster.kill(2);
        await_leaderless(cluster, 1);
        let (done, output) = abandon(cluster, 1, "n2", false);
        assert!(done && output.contains("n1 would continue without n2"), "{output}");
        assert!(
            output.contains("nothing was done") && !output.contains("no replica is left"),
            "{output}"
        );
        await_leaderless(cluster, 1);
        let before = status(cluster, 1).expect("an answer");
        assert!(before.iter().any(|line| line.starts_with("n2 ")), "{before:?}");

        let (done, output) = abandon(cluster, 1, "n2", true);
        assert!(done, "{output}");
        await_change(cluster, 1, &mut round);
        check_keys(cluster, 1, round);
        delete_keys(cluster, 1);

        cluster.launch(2);
        await_removed(cluster, 2);
        let size = cluster.client(1).run("DBSIZE").expect("an answer");
        assert_eq!(size, Value::Integer(0), "deleted keys stay deleted");
        cluster.terminate(2);

        let new = launch_joiner(cluster, 1);
        cluster.await_node(new);
        await_change(cluster, new, &mut round);
        check_keys(cluster, new, round);
        let lines = status(cluster, new).expect("an answer");
        assert_eq!(
            lines.iter().filter(|line| line.ends_with(" holds 32 vnodes")).count(),
            2,
            "{lines:?}"
        );
    });
}

/// The returning nodes are a majority of their old configuration, and could otherwise continue as
/// that cluster.
#[test]
fn abandoned_majority_that_returns_forms_no_second_cluster() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(5, 3, 2, 2).args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 1, round);
        await_leader(cluster, 1);
        // Gives them a later epoch than the one in their flags.
        commit(cluster, 1, "WEIGHT n1 2");
        await_change(cluster, 1, &mut round);
        [3, 4, 5].into_iter().for_each(|node| cluster.kill(node));
        [1, 2].into_iter().for_each(|node| await_leaderless(cluster, node));
        let (done, output) = abandon(cluster, 1, "n3 n4", true);
        assert!(!done && output.contains("also unreachable: n5"), "{output}");
        let (done, output) = abandon(cluster, 1, "n3 n4 n5", true);
        assert!(done, "{output}");
        await_change(cluster, 2, &mut round);
        write_keys(cluster, 2, 7);
        [1, 2].into_iter().for_each(|node| check_keys(cluster, node, 7));
        [3, 4, 5].into_iter().for_each(|node| cluster.launch(node));
        [3, 4, 5].into_iter().for_each(|node| await_removed(cluster, node));
        [1, 2].into_iter().for_each(|node| check_keys(cluster, node, 7));
    });
}
