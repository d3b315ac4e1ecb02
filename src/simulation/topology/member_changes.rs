//! Membership changes through `KV.CLUSTER`. Clients are unaffected, whichever node dies during a
//! change.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{
    KEYS, WITHIN, await_change, await_status, check_keys, commit, launch_joiner, member_spec,
    status, write_keys,
};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::tool_at;
use crate::support::poll::until;

/// Fewer vnodes migrate faster.
const FEW_VNODES: &str = "--vnodes 32";

#[test]
fn node_joins_automatically_and_another_is_removed() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1));
        let mut round = 0;
        write_keys(cluster, 1, round);
        launch_joiner(cluster, 2);
        cluster.await_all();
        await_change(cluster, 1, &mut round);
        (1..=4).for_each(|node| check_keys(cluster, node, round));

        commit(cluster, 4, "REMOVE n2");
        await_change(cluster, 1, &mut round);
        [1, 3, 4].into_iter().for_each(|node| check_keys(cluster, node, round));
        let info = cluster.client(1).run("CLUSTER INFO").expect("an answer").text();
        assert!(info.contains("cluster_known_nodes:3"), "{info}");

        // The removed node keeps running. It reports its removal once in its log, and on every query.
        let text = "no longer a member of its cluster";
        until("the removed node knows", WITHIN, || {
            let (status, output) = cluster.tool(2, &["health", "--ready"]);
            if !status.success() && output.contains(text) { Ok(()) } else { Err(output) }
        });
        assert!(cluster.tool(2, &["status"]).1.contains(text));
        await_status(cluster, 2, |line| line == "n2 is no member any more");
        let reply = cluster.client(2).run("KV.CLUSTER COMMIT WEIGHT n1 2").expect("an answer");
        assert!(matches!(&reply, Value::Error(why) if why.contains(text)), "{reply:?}");
        write_keys(cluster, 1, round);
        let errors = cluster
            .log_text(2)
            .lines()
            .filter(|line| line.contains("was removed from the cluster"))
            .count();
        assert_eq!(errors, 1, "{}", cluster.log_text(2));
    });
}

/// A restarted member routes by the newest topology. In about one attempt of six, it has not stored
/// that this topology is committed.
#[test]
fn removed_node_rejoins_through_a_member_that_has_just_restarted() {
    simulate(|| {
        let mut refusals = (0..100).map(|_| rejoin_through_restarted_member());
        assert!(refusals.any(|log| log.contains("n4 has just been removed")));
    });
}

/// Returns what the node has logged while that member had no leader.
fn rejoin_through_restarted_member() -> String {
    let options = Options::new(3, 3, 1, 2).joiners(1).args("--vnodes 16 --rejoin yes");
    let (cluster, mut round) = (&mut Cluster::with(options), 0);
    let joiner = launch_joiner(cluster, 2);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    commit(cluster, 1, "REMOVE n4");
    await_change(cluster, 2, &mut round);
    await_status(cluster, joiner, |line| line == "n4 is no member any more");
    [joiner, 2].into_iter().for_each(|node| cluster.kill(node));
    cluster.partition(&[2], &[1, 3]);
    [2, joiner].into_iter().for_each(|node| cluster.launch(node));
    let refusals = until("n2 answers the node", WITHIN, || {
        let log = cluster.log_text(joiner);
        let since = log.split_once("joining again").unwrap_or_default().1;
        let is_answered = since.contains("TRYAGAIN") || since.contains("joined the cluster");
        if is_answered { Ok(since.to_owned()) } else { Err(log) }
    });
    cluster.heal();
    if refusals.contains("joined the cluster") {
        // n2 had not stored the removal at all, and took the node for a member with an empty disk.
        until("it learns of its removal again", WITHIN, || {
            let log = cluster.log_text(joiner);
            (log.matches("was removed from the cluster").count() > 1).then_some(()).ok_or(log)
        });
        await_change(cluster, 2, &mut round);
        cluster.kill(joiner);
        cluster.launch(joiner);
    }
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    check_keys(cluster, joiner, round);
    assert!(cluster.log_text(joiner).contains("deleting its data"));
    refusals
}

/// As behind a published container port: peers connect to one address, and clients are redirected
/// to another.
#[test]
fn node_announces_separate_client_and_peer_addresses() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 2, 1, 1).joiners(1).args(FEW_VNODES));
        let host = cluster.address(1).to_string();
        let node = cluster.join();
        for port in [7_001, 7_002] {
            let clients_at = format!("cache.example:{port}");
            let announced = ["--announce-peer", "localhost", "--announce-client", &clients_at];
            cluster.set_arg_list(&[&["--vnodes", "32", "--join", &host], &announced[..]].concat());
            cluster.launch(node);
            cluster.await_all();
            for at in 1..=3 {
                let mut client = cluster.client(at);
                until("clients are sent there", WITHIN, || {
                    let mut query = |line: &str| client.run(line).map_err(|why| why.to_string());
                    let nodes = query("CLUSTER NODES")?.text();
                    let slots = format!("{:?}", query("CLUSTER SLOTS")?);
                    let is_advertised = nodes.matches(&format!("{clients_at}@")).count() == 1
                        && slots.contains(&port.to_string());
                    if is_advertised { Ok(()) } else { Err(nodes + &slots) }
                });
            }
            let link = cluster.client(1).info("peers", "peer_n3").expect("INFO");
            assert!(link.starts_with("host=localhost,") && link.contains("link=up"), "{link}");
            cluster.terminate(node);
        }
    });
}

/// n5 is never started, so the change cannot finish.
#[test]
fn change_can_be_aborted_midway() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2).args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 1, round);
        let both = format!("ADD {} ADD {}", member_spec(cluster, 4), member_spec(cluster, 5));
        commit(cluster, 2, &both);
        launch_joiner(cluster, 2);
        await_status(cluster, 1, |line| {
            line.starts_with("change forth, ") && !line.starts_with("change forth, 0 ")
        });
        write_keys(cluster, 3, 1_000);
        let epoch = cluster.client(3).run("KV.CLUSTER ABORT").expect("an answer");
        assert!(matches!(epoch, Value::Integer(_)), "{epoch:?}");
        await_change(cluster, 1, &mut round);
        (1..=3).for_each(|node| check_keys(cluster, node, round));
        let lines = status(cluster, 1).expect("an answer");
        let has_all_vnodes = |line: &&String| line.ends_with("holds 32 vnodes");
        assert_eq!(lines.iter().filter(has_all_vnodes).count(), 3, "{lines:?}");
        assert!(!lines.iter().any(|line| line.starts_with("n4 ")), "{lines:?}");
    });
}

#[test]
fn dead_node_is_replaced_by_one_command() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 3, round);
        cluster.kill(3);
        let new = member_spec(cluster, 4);
        let plan = cluster.tool(1, &["cluster", "plan", "replace", "n3", &new]).1;
        assert!(plan.contains("32 vnodes move") && plan.contains("n4 receives about "), "{plan}");
        let host = cluster.address(1).to_string();
        cluster.add_args(&["--join", &host]);
        cluster.join();
        let port = cluster.address(2).port().to_string();
        let words = ["cluster", "commit", "replace", "n3", &new, "--watch", "--port", &port];
        let (status, text) = thread::scope(|scope| {
            let watching = scope.spawn(|| tool_at(&words));
            await_status(cluster, 1, |line| line.starts_with("change forth"));
            cluster.launch(4);
            watching.join().expect("the tool ends")
        });
        assert!(
            status.success() && text.contains(" %, sent about ") && text.contains("change none"),
            "{text}"
        );
        cluster.await_node(4);
        await_change(cluster, 4, &mut round);
        // The cluster now tolerates one more failure.
        cluster.kill(1);
        [2, 4].into_iter().for_each(|node| check_keys(cluster, node, round));
    });
}

#[test]
fn vnodes_are_assigned_in_proportion_to_weight() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(3, 1, 1, 1).args("--vnodes 64"));
        let mut round = 0;
        write_keys(cluster, 1, round);
        commit(cluster, 1, "WEIGHT n2 2 WEIGHT n3 4");
        await_change(cluster, 2, &mut round);
        check_keys(cluster, 3, round);
        let lines = status(cluster, 3).expect("an answer");
        for (node, weight) in [(1, 1.0), (2, 2.0), (3, 4.0)] {
            let line = lines.iter().find(|line| line.starts_with(&format!("n{node} ")));
            let mut words =
                line.expect("a line of each").split(' ').skip_while(|word| *word != "holds");
            let vnodes: f64 =
                words.nth(1).and_then(|vnodes| vnodes.parse().ok()).expect("a number");
            assert!((vnodes - 64.0 * weight / 7.0).abs() < 1.0, "{lines:?}");
        }
    });
}

/// n5 starts last, so every crash happens during the change.
#[test]
fn change_survives_killing_leader_source_and_target() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2).args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 1, round);
        let both = format!("ADD {} ADD {}", member_spec(cluster, 4), member_spec(cluster, 5));
        commit(cluster, 1, &both);
        launch_joiner(cluster, 1);
        let leader = until("there is a leader", WITHIN, || {
            let lines = status(cluster, 1)?;
            let leader = lines.iter().find_map(|line| line.strip_prefix("leader n")?.parse().ok());
            leader.ok_or_else(|| format!("{lines:?}"))
        });
        let source = leader % 3 + 1;
        for node in [leader, 4, source] {
            cluster.kill(node);
            let other = (1..=3).find(|one| *one != node).expect("two are left");
            write_keys(cluster, other, 1_000 + node);
            cluster.restart(node);
        }
        await_status(cluster, 2, |line| line.starts_with("change forth"));
        cluster.join();
        cluster.launch(5);
        cluster.await_all();
        await_change(cluster, 4, &mut round);
        (1..=5).for_each(|node| check_keys(cluster, node, round));
    });
}

/// A user who is trying Kvorum out sets no secret.
#[test]
fn cluster_without_a_secret_admits_nodes() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(1, 3, 1, 2).joiners(2).secret("").args(FEW_VNODES));
        let mut round = 0;
        write_keys(cluster, 1, round);
        launch_joiner(cluster, 1);
        cluster.await_all();
        await_change(cluster, 1, &mut round);
        // This member is added explicitly before it starts.
        commit(cluster, 2, &format!("ADD {};weight=2", member_spec(cluster, 3)));
        cluster.join();
        cluster.launch(3);
        cluster.await_all();
        await_change(cluster, 1, &mut round);
        (1..=3).for_each(|node| check_keys(cluster, node, round));
        // No key is stored only on the first node.
        cluster.kill(1);
        [2, 3].into_iter().for_each(|node| check_keys(cluster, node, round));
    });
}

#[test]
fn lost_member_is_removed_and_its_data_rereplicated() {
    simulate(|| {
        let options = Options::new(4, 3, 2, 2).args("--vnodes 32 --remove-lost-after 2");
        let cluster = &mut Cluster::with(options);
        let mut round = 0;
        write_keys(cluster, 4, round);
        cluster.kill(4);
        until("n4 is removed", WITHIN, || {
            let lines = status(cluster, 1)?;
            let is_there = lines.iter().any(|line| line.starts_with("n4 "));
            let ends = lines.iter().any(|line| line == "change none");
            if ends && !is_there { Ok(()) } else { Err(format!("{lines:?}")) }
        });
        await_change(cluster, 1, &mut round);
        let lines = status(cluster, 1).expect("an answer");
        assert_eq!(lines.iter().filter(|line| line.ends_with("holds 32 vnodes")).count(), 3);
        cluster.kill(1);
        [2, 3].into_iter().for_each(|node| check_keys(cluster, node, round));
    });
}

/// The initial member list has no zones. Each node announces its own, the fourth one when it joins.
#[test]
fn replicas_are_spread_over_announced_zones() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 2, 1, 1).joiners(1).args(FEW_VNODES));
        for (node, zone) in [(1, "a"), (2, "b"), (3, "a")] {
            cluster.set_args(&format!("{FEW_VNODES} --zone {zone}"));
            assert!(cluster.terminate(node).success());
            cluster.restart(node);
            await_status(cluster, 1, |line| {
                line.starts_with(&format!("n{node} "))
                    && line.ends_with(&format!(", in zone {zone}"))
            });
        }
        cluster.set_args(&format!("{FEW_VNODES} --zone b"));
        launch_joiner(cluster, 2);
        cluster.await_all();
        await_status(cluster, 4, |line| line.starts_with("n4 ") && line.ends_with(", in zone b"));
        // On joining, n4 received the member list, but not yet the change that admitted it.
        await_status(cluster, 4, |line| line == "change none");
        until("all nodes have applied the same epoch", WITHIN, || {
            let epoch = |node| cluster.client(node).info("quorum", "epoch").expect("INFO");
            let epochs = [1, 2, 3, 4].map(epoch);
            if epochs.iter().all(|epoch| *epoch == epochs[0]) {
                Ok(())
            } else {
                Err(format!("{epochs:?}"))
            }
        });
        let mut client = cluster.client(1);
        assert_eq!(client.run("KV.QUORUM W 2").expect("an answer"), Value::ok());
        for key in 0..KEYS {
            let (key, value) = (format!("key:{key}"), format!("7:{key}"));
            until("a write is accepted", WITHIN, || match client.call(&["SET", &key, &value]) {
                Ok(reply) if reply == Value::ok() => Ok(()),
                reply => Err(format!("{key}: {reply:?}")),
            });
        }
        [1, 3].into_iter().for_each(|node| cluster.kill(node));
        [2, 4].into_iter().for_each(|node| check_keys(cluster, node, 7));
    });
}

/// Cluster clients keep sending to a leaving node until it rejects them.
#[test]
fn leaving_node_leaves_no_write_uncertain() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(4, 3, 2, 2).args("--vnodes 8"));
        commit(cluster, 1, "REMOVE n4");
        let mut client = cluster.client(4);
        until("it is not a member", WITHIN, || {
            let writes = (0..KEYS).map(|key| vec!["INCR".to_owned(), format!("key:{key}")]);
            for reply in client.pipeline(writes).expect("answers") {
                assert!(reply.error_code().is_none() || reply.is_rejection(), "{reply:?}");
            }
            let lines = status(cluster, 4)?;
            lines
                .iter()
                .any(|line| line == "n4 is no member any more")
                .then_some(())
                .ok_or(lines.join(", "))
        });
    });
}

#[test]
fn node_that_rejoins_keeps_the_hints_that_it_has_not_handed_over() {
    simulate(|| {
        let args = "--vnodes 16 --layout together --rejoin yes";
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().joiners(1).args(args));
        let joiner = launch_joiner(cluster, 1);
        await_status(cluster, joiner, |line| line == "change none");
        cluster.partition(&[joiner], &[1, 2, 3]);
        until("the node takes a hint", WITHIN, || {
            let reply = cluster.client(joiner).run("KV.QUORUM W 1 SET key only-copy").unwrap();
            if reply == Value::ok() { Ok(()) } else { Err(format!("{reply:?}")) }
        });
        thread::sleep(Duration::from_secs(30));
        commit(cluster, 1, "REMOVE n4");
        await_change(cluster, 1, &mut 0);
        cluster.heal();
        await_status(cluster, joiner, |line| line == "n4 is no member any more");
        assert!(cluster.terminate(joiner).success());
        cluster.restart(joiner);
        assert!(cluster.log_text(joiner).contains("setting that aside"));
        assert!(cluster.has_stored(joiner, b"only-copy"));
    });
}
