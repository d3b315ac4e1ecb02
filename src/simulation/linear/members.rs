//! Membership changes of a group, under load and faults.

use crate::simulation::seeds::simulate;
use crate::support::admin::{await_status, commit, launch_joiner, member_spec};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_down, await_field, await_health, connect, make_leader, options, others,
    start,
};
use super::traffic::Traffic;

/// Waits until `node` has applied `epoch` and no change runs.
fn await_change(cluster: &Cluster, node: usize, epoch: u64) {
    until("the change is applied", WITHIN, || {
        let applied = connect(cluster, node).info("quorum", "epoch").expect("INFO");
        if applied.parse().is_ok_and(|applied: u64| applied >= epoch) {
            Ok(())
        } else {
            Err(applied)
        }
    });
    await_status(cluster, node, |line| line == "change none");
}

/// The voters once node 4 has taken the place of `node`.
fn voters_without(node: usize) -> Vec<usize> {
    (1..=4).filter(|&other| other != node).collect()
}

#[test]
fn joined_node_takes_the_place_of_a_removed_leader() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, "").joiners(1));
        let traffic = Traffic::start(&cluster, &others(leader));
        let joiner = launch_joiner(&mut cluster, 1);
        cluster.await_node(joiner);
        // It serves before it holds a replica.
        let through_joiner = Traffic::start(&cluster, &[joiner]);
        await_change(&cluster, joiner, commit(&cluster, joiner, &format!("REMOVE n{leader}")));
        let voters = voters_without(leader);
        await_health(&cluster, &voters);
        until("the removed node deletes its replica", WITHIN, || {
            let left = cluster.segments(leader, "linear");
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        });
        cluster.kill(leader);
        cluster.launch(leader);
        until("the removed node refuses a recovery", WITHIN, || {
            let client = Client::connect(cluster.address(leader));
            let reply = client.and_then(|mut client| client.run("KV.LINEAR RECOVER"));
            let text = reply.map_err(|why| why.to_string())?.text();
            if text.contains("no longer a member") { Ok(()) } else { Err(text) }
        });
        cluster.kill(leader);
        make_leader(&mut cluster, &voters, joiner);
        traffic.await_progress(&others(leader));
        traffic.finish(&cluster, joiner);
        through_joiner.finish(&cluster, joiner);
    });
}

/// RedisRaft #28, #44 and #52: membership changes lost writes when nodes were killed or paused.
#[test]
fn dead_leader_is_replaced_despite_kills_pauses_and_a_wipe() {
    simulate(|| {
        let (mut cluster, dead) = start(options(3, "").joiners(1));
        let [one, other] = others(dead);
        let traffic = Traffic::start(&cluster, &[one, other]);
        cluster.kill(dead);
        let epoch = commit(&cluster, one, &format!("REPLACE n{dead} {}", member_spec(&cluster, 4)));
        let joiner = launch_joiner(&mut cluster, one);
        await_field(&cluster, joiner, "copies", "1");
        cluster.freeze(other);
        cluster.kill(one);
        cluster.launch(one);
        cluster.resume(other);
        await_change(&cluster, other, epoch);
        let voters = voters_without(dead);
        await_health(&cluster, &voters);
        cluster.kill_and_wipe(joiner);
        cluster.launch(joiner);
        make_leader(&mut cluster, &voters, joiner);
        traffic.await_progress(&[one, other]);
        traffic.finish(&cluster, joiner);
    });
}

/// RedisRaft #17: an isolated leader removed the other members, and went on alone.
#[test]
fn isolated_leader_cannot_remove_the_majority() {
    simulate(|| {
        let (cluster, leader) = start(options(3, ""));
        let (traffic, [one, other]) = (Traffic::start(&cluster, &ALL), others(leader));
        cluster.partition(&[leader], &[one, other]);
        let remove = format!("KV.CLUSTER COMMIT REMOVE n{one} REMOVE n{other}");
        let reply = connect(&cluster, leader).run(&remove).expect("a reply");
        assert!(reply.error_code().is_some(), "{reply:?}");
        traffic.await_progress(&[one, other]);
        await_down(&cluster, leader);
        await_field(&cluster, leader, "voters", "n1+n2+n3");
        traffic.finish(&cluster, one);
    });
}
