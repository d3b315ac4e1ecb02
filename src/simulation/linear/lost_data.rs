//! Power cuts, wiped disks, and the loss of a majority.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::group::{
    ALL, await_down, await_field, await_health, await_leader, make_leader, number, options, others,
    run, start,
};
use super::traffic::Traffic;

/// Aerospike lost acknowledged writes when nodes crashed before a flush.
#[test]
fn power_cut_on_all_nodes_loses_no_acknowledged_write() {
    simulate(|| {
        let (mut cluster, _) = start(options(3, "--appendfsync no"));
        let traffic = Traffic::start(&cluster, &ALL);
        for _ in 0..2 {
            ALL.iter().for_each(|&node| cluster.set_sync_delay_ms(node, 10));
            traffic.await_progress(&ALL);
            cluster.cut_power(&ALL);
            ALL.iter().for_each(|&node| cluster.launch(node));
            traffic.await_progress(&ALL);
        }
        traffic.finish(&cluster, 1);
    });
}

/// etcd #14370: a write was acknowledged before the leader's own fsync.
#[test]
fn single_node_with_a_slow_disk_syncs_before_it_replies() {
    simulate(|| {
        let (mut cluster, _) = start(options(1, ""));
        for count in 1..=3 {
            cluster.set_sync_delay_ms(1, 200);
            assert_eq!(run(&cluster, 1, "INCR counter"), Value::Integer(count));
            cluster.cut_power(&[1]);
            cluster.restart(1);
        }
        assert_eq!(run(&cluster, 1, "GET counter"), Value::bulk("3"));
    });
}

/// etcd #14370 with three nodes: the leader's copy makes the majority, so it must be synced.
#[test]
fn leader_with_a_slow_disk_counts_itself_only_after_its_sync() {
    simulate(|| {
        let (mut cluster, _) = start(options(3, ""));
        for count in 1..=2 {
            let leader = await_health(&cluster, &ALL);
            let [witness, absent] = others(leader);
            cluster.kill(absent);
            cluster.set_sync_delay_ms(leader, 200);
            assert_eq!(run(&cluster, leader, "INCR counter"), Value::Integer(count));
            cluster.cut_power(&[leader, witness]);
            [leader, absent].iter().for_each(|&node| cluster.launch(node));
            assert_eq!(run(&cluster, absent, "GET counter"), Value::bulk(count.to_string()));
            cluster.restart(witness);
        }
    });
}

/// Redpanda showed on Kafka that one node's unsynced tail can lose data everywhere.
#[test]
fn everysec_group_stops_rather_than_forgets() {
    simulate(|| assert_group_stops_after(Cluster::lose_unsynced));
}

#[test]
fn volume_that_is_mounted_again_counts_as_a_power_cut() {
    simulate(|| assert_group_stops_after(Cluster::remount));
}

fn assert_group_stops_after(lose_tail: fn(&mut Cluster, usize)) {
    let (mut cluster, leader) = start(options(3, "--linear-fsync everysec"));
    let [isolated, witness] = others(leader);
    cluster.partition(&[isolated], &[leader, witness]);
    assert_eq!(run(&cluster, leader, "SET precious 1"), Value::ok());
    lose_tail(&mut cluster, witness);
    cluster.kill(leader);
    cluster.heal();
    cluster.launch(witness);
    // Two of three are up, and neither can be sure that it has the write.
    await_field(&cluster, witness, "amnesiac", "1");
    [witness, isolated].iter().for_each(|&node| await_down(&cluster, node));
    cluster.launch(leader);
    assert_eq!(run(&cluster, isolated, "GET precious"), Value::bulk("1"));
    await_health(&cluster, &ALL);
}

#[test]
fn wiped_leader_takes_a_copy_and_can_lead_again() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let traffic = Traffic::start(&cluster, &ALL);
        cluster.kill_and_wipe(leader);
        cluster.launch(leader);
        make_leader(&mut cluster, &ALL, leader);
        assert!(number(&cluster, leader, "copies") > 0);
        traffic.await_progress(&ALL);
        traffic.finish(&cluster, leader);
    });
}

/// Makes a write that the first of the leader's [`others`] certainly has on its disk. INFO cannot
/// show that, because it lags by a few milliseconds.
fn write_to_first_follower(cluster: &mut Cluster, leader: usize, words: &str) {
    let [_, second] = others(leader);
    cluster.freeze(second);
    assert_eq!(run(cluster, leader, words), Value::ok());
    cluster.resume(second);
}

#[test]
fn recover_continues_the_newest_log_after_a_majority_is_wiped() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let [survivor, other] = others(leader);
        write_to_first_follower(&mut cluster, leader, "SET key kept");
        let refused = run(&cluster, survivor, "KV.LINEAR RECOVER");
        assert!(refused.text().contains("no majority is lost"), "{refused:?}");
        await_health(&cluster, &ALL);
        cluster.freeze(other);
        [leader, other].iter().for_each(|&node| cluster.kill_and_wipe(node));
        [leader, other].iter().for_each(|&node| cluster.launch(node));
        // Two empty nodes are a majority, but must not start an empty group.
        ALL.iter().for_each(|&node| await_down(&cluster, node));
        let recovered = run(&cluster, survivor, "KV.LINEAR RECOVER");
        assert_eq!(
            recovered,
            Value::Array(vec![Value::bulk(""), Value::bulk(format!("n{survivor}"))])
        );
        make_leader(&mut cluster, &ALL, other);
        assert_eq!(run(&cluster, other, "GET key"), Value::bulk("kept"));
    });
}

#[test]
fn recoveries_through_all_nodes_at_once_choose_one_log() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, "--linear-fsync everysec"));
        assert_eq!(run(&cluster, leader, "SET key kept"), Value::ok());
        thread::sleep(Duration::from_secs(5));
        cluster.cut_power(&ALL);
        ALL.iter().for_each(|&node| cluster.launch(node));
        ALL.iter().for_each(|&node| await_down(&cluster, node));
        let mut clients = ALL.map(|node| cluster.client(node));
        clients.iter_mut().for_each(|it| it.send(&["KV.LINEAR", "RECOVER"]).unwrap());
        let replies = clients.iter_mut().filter_map(|it| it.receive().ok());
        let mut chosen = Vec::from_iter(replies.filter(|it| it.error_code().is_none()));
        chosen.dedup();
        assert_eq!(chosen.len(), 1, "{chosen:?}");
    });
}

#[test]
fn recover_is_refused_while_a_linked_member_follows_a_leader() {
    simulate(|| {
        let (cluster, leader) = start(options(3, ""));
        let [cut_off, _] = others(leader);
        // Once the leader notices a cut link, it hands over to the third node.
        cluster.stall(&[cut_off], &[leader]);
        cluster.stall(&[leader], &[cut_off]);
        await_down(&cluster, cut_off);
        assert_eq!(run(&cluster, leader, "SET key kept"), Value::ok());
        let client = Client::connect_within(cluster.address(cut_off), Duration::from_secs(60));
        let refused = client.unwrap().run("KV.LINEAR RECOVER").unwrap();
        assert!(refused.text().contains("may still follow a leader"), "{refused:?}");
        cluster.heal();
        await_health(&cluster, &ALL);
        assert_eq!(run(&cluster, cut_off, "GET key"), Value::bulk("kept"));
    });
}

#[test]
fn replicas_that_return_after_a_recovery_adopt_its_history() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let [survivor, other] = others(leader);
        write_to_first_follower(&mut cluster, leader, "SET key early");
        cluster.kill(survivor);
        assert_eq!(run(&cluster, leader, "SET abandoned 1"), Value::ok());
        [leader, other].iter().for_each(|&node| cluster.kill(node));
        cluster.launch(survivor);
        await_down(&cluster, survivor);
        assert_eq!(run(&cluster, survivor, "KV.LINEAR RECOVER").error_code(), None);
        assert_eq!(await_leader(&cluster, &[survivor]), survivor);
        assert_eq!(run(&cluster, survivor, "APPEND key +late"), Value::Integer(10));
        [leader, other].iter().for_each(|&node| cluster.launch(node));
        make_leader(&mut cluster, &ALL, leader);
        let both = Value::Array(vec![Value::bulk("early+late"), Value::Nil]);
        assert_eq!(run(&cluster, leader, "MGET key abandoned"), both);
        let problems = run(&cluster, survivor, "KV.DIAGNOSE").text();
        assert!(problems.contains(&format!("n{leader} has set aside the log")), "{problems}");
    });
}

/// The copies are of the starts that the survivor knows, so only its log shows the loss.
#[test]
fn majority_on_older_copies_does_not_overrule_the_survivor() {
    simulate(|| {
        let (mut cluster, survivor) = start(options(3, ""));
        let copies = others(survivor).map(|node| (node, cluster.back_up(node)));
        (0..3).for_each(|_| drop(run(&cluster, survivor, "APPEND key x")));
        ALL.iter().for_each(|&node| cluster.kill(node));
        for (node, copy) in &copies {
            cluster.restore(*node, copy);
            cluster.launch(*node);
        }
        await_leader(&cluster, &others(survivor));
        cluster.launch(survivor);
        others(survivor).iter().for_each(|&node| await_field(&cluster, node, "amnesiac", "1"));
        assert_eq!(recover_from(&mut cluster, survivor), Value::bulk("xxx"));
    });
}

/// The original has acknowledged a write that the node which it meets first has missed.
#[test]
fn older_copy_elects_no_replica_that_has_missed_a_write() {
    simulate(|| {
        let (mut cluster, survivor) = start(options(3, ""));
        let [copied, lagging] = others(survivor);
        let copy = cluster.copy_dir(copied);
        cluster.kill(lagging);
        assert_eq!(run(&cluster, survivor, "SET key kept"), Value::ok());
        [survivor, copied].iter().for_each(|&node| cluster.kill(node));
        cluster.put_dir(copied, copy);
        cluster.launch(lagging);
        for _ in 0..2 {
            cluster.launch(copied);
            thread::sleep(Duration::from_secs(5));
            await_down(&cluster, lagging);
            cluster.kill(copied);
        }
        [copied, survivor].iter().for_each(|&node| cluster.launch(node));
        assert_eq!(run(&cluster, lagging, "GET key"), Value::bulk("kept"));
        await_health(&cluster, &ALL);
    });
}

#[test]
fn cluster_on_copies_continues_the_newest_log() {
    simulate(|| {
        for nodes in [1, 3] {
            let (mut cluster, leader) = start(options(nodes, ""));
            let all = Vec::from_iter(1..=nodes);
            let older = Vec::from_iter(all.iter().map(|&node| cluster.copy_dir(node)));
            assert_eq!(run(&cluster, leader, "SET key kept"), Value::ok());
            all.iter().for_each(|&node| cluster.kill(node));
            for (&node, older) in all.iter().zip(older) {
                let copy = if node == leader { cluster.copy_dir(node) } else { older };
                cluster.put_dir(node, copy);
            }
            all.iter().for_each(|&node| cluster.launch(node));
            assert_eq!(run(&cluster, 1, "GET key"), Value::bulk("kept"));
        }
    });
}

#[test]
fn healthy_start_never_answers_clusterdown() {
    simulate(|| {
        let (mut cluster, _) = start(options(1, ""));
        for is_copy in [true, false, true, true] {
            cluster.kill(1);
            if is_copy {
                cluster.put_dir(1, cluster.copy_dir(1));
            }
            cluster.launch(1);
            let reply = until("a reply", Duration::from_secs(60), || {
                let reply =
                    Client::connect(cluster.address(1)).and_then(|mut it| it.run("SET a 1"));
                let reply = reply.map_err(|why| why.to_string())?;
                if reply.error_code() == Some("LOADING") {
                    Err("loading".into())
                } else {
                    Ok(reply)
                }
            });
            assert_eq!(reply, Value::ok());
        }
    });
}

#[test]
fn group_of_empty_nodes_does_not_overrule_a_disk_that_returns() {
    simulate(|| {
        let (mut cluster, survivor) = start(options(3, ""));
        assert_eq!(run(&cluster, survivor, "SET key kept"), Value::ok());
        let disk = cluster.back_up(survivor);
        ALL.iter().for_each(|&node| cluster.kill_and_wipe(node));
        ALL.iter().for_each(|&node| cluster.launch(node));
        assert_eq!(run(&cluster, survivor, "SET key rival"), Value::ok());
        cluster.kill(survivor);
        cluster.restore(survivor, &disk);
        cluster.launch(survivor);
        until("the disk is merged", Duration::from_secs(60), || {
            match cluster.tool(others(survivor)[0], &["cluster", "merge", &format!("n{survivor}")])
            {
                (status, _) if status.success() => Ok(()),
                (_, output) => Err(output),
            }
        });
        ALL.iter().for_each(|&node| await_field(&cluster, node, "amnesiac", "1"));
        assert_eq!(recover_from(&mut cluster, survivor), Value::bulk("kept"));
    });
}

/// Continues the log of `survivor` in a group that has stopped. Returns the value of `key`.
fn recover_from(cluster: &mut Cluster, survivor: usize) -> Value {
    await_down(cluster, survivor);
    others(survivor).iter().for_each(|&node| cluster.kill(node));
    thread::sleep(Duration::from_secs(1));
    assert_eq!(run(cluster, survivor, "KV.LINEAR RECOVER").error_code(), None);
    others(survivor).iter().for_each(|&node| cluster.launch(node));
    await_health(cluster, &ALL);
    run(cluster, survivor, "GET key")
}
