//! The metadata Raft group: no split brain, and no committed change is undone, despite partitions
//! and lost disks.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::admin::{
    WITHIN, await_change, await_status, check_keys, commit, member_spec, status, write_keys,
};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::free_ports;
use crate::support::poll::until;

fn epoch(cluster: &Cluster, at: usize) -> u64 {
    until("INFO reports the epoch", WITHIN, || {
        let epoch = cluster.client(at).info("quorum", "epoch").map_err(|why| why.to_string())?;
        epoch.parse().map_err(|_| epoch)
    })
}

/// Waits until each of the first `nodes` nodes knows a leader and takes part in voting.
pub(crate) fn await_group(cluster: &Cluster, nodes: usize) {
    for node in 1..=nodes {
        await_status(cluster, node, |line| line.starts_with("leader n") && line != "leader none");
        until("it takes part", WITHIN, || {
            let lines = status(cluster, node)?;
            let is_new = lines.iter().any(|line| line.contains("decides nothing yet"));
            if is_new { Err(format!("{lines:?}")) } else { Ok(()) }
        });
    }
}

#[test]
fn only_the_majority_side_can_change_membership() {
    simulate(|| {
        let options = Options::new(5, 3, 2, 2).args("--vnodes 16");
        let cluster = &Cluster::with(options);
        let mut round = 0;
        write_keys(cluster, 3, round);
        await_group(cluster, 5);
        cluster.partition(&[1, 2], &[3, 4, 5]);
        let since = commit(cluster, 4, "WEIGHT n5 3");
        until("the minority side rejects the change", WITHIN, || {
            match cluster.client(1).run("KV.CLUSTER COMMIT WEIGHT n5 9") {
                Ok(Value::Error(why)) if why.contains("nothing was done") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        assert!(epoch(cluster, 1) < since && epoch(cluster, 2) < since);
        cluster.heal();
        // The minority side learns of the change automatically.
        await_change(cluster, 1, &mut round);
        for node in 1..=5 {
            await_status(cluster, node, |line| line == "change none");
            until("all nodes have applied the same epoch", WITHIN, || {
                let (one, other) = (status(cluster, node)?, status(cluster, 3)?);
                let same = one[1] == other[1] && epoch(cluster, node) == epoch(cluster, 3);
                if same { Ok(()) } else { Err(format!("{one:?}, {other:?}")) }
            });
            check_keys(cluster, node, round);
        }
    });
}

/// By its stale topology, n1 still coordinates keys that have long since moved.
#[test]
fn node_with_stale_epoch_acknowledges_no_write() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(4, 3, 2, 2).args("--vnodes 16"));
        write_keys(cluster, 1, 0);
        cluster.partition(&[1], &[2, 3, 4]);
        let since = commit(cluster, 2, "WEIGHT n1 0");
        await_status(cluster, 2, |line| line.starts_with("n1 ") && line.contains("holds 0 "));
        let mut client = cluster.client(1);
        let mut outcomes = Vec::new();
        let mut write_next = || {
            let key = format!("late:{}", outcomes.len());
            let reply = client.call(&["SET", &key, "1"]).expect("an answer");
            outcomes.push((key, reply.clone()));
            reply
        };
        for _ in 0..32 {
            let reply = write_next();
            assert!(
                matches!(&reply, Value::Error(why) if why.contains("nothing was done")),
                "{reply:?}"
            );
        }
        assert!(epoch(cluster, 1) < since);
        cluster.heal();
        until("it accepts writes again", WITHIN, || {
            let replies = [(); 32].map(|()| write_next());
            let rejected = replies.iter().find(|reply| **reply != Value::ok());
            rejected.map_or(Ok(()), |reply| Err(format!("{reply:?}")))
        });
        await_status(cluster, 1, |line| line.starts_with("n1 ") && line.contains("holds 0 "));
        cluster.kill(1);
        let mut client = cluster.client(2);
        for (key, reply) in
            outcomes.iter().filter(|(_, reply)| reply.error_code() != Some("UNCERTAIN"))
        {
            let exists = until("a read is answered", WITHIN, || {
                match client.call(&["EXISTS", key]).expect("an answer") {
                    Value::Integer(count) => Ok(count == 1),
                    other => Err(format!("{other:?}")),
                }
            });
            assert_eq!(exists, *reply == Value::ok(), "{key} was answered {reply:?}");
        }
        check_keys(cluster, 2, 0);
    });
}

/// Two of three voters lose their disks, including the changes that they committed together.
#[test]
fn wiped_voters_resume_from_the_surviving_state() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 16"));
        let mut round = 0;
        write_keys(cluster, 1, round);
        for weight in 2..5 {
            commit(cluster, 1, &format!("WEIGHT n1 {weight}"));
            await_change(cluster, 3, &mut round);
        }
        let before = (1..=3).map(|node| epoch(cluster, node)).max().expect("three");
        for node in [1, 2] {
            cluster.kill(node);
            cluster.wipe(node);
        }
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        cluster.await_all();
        let next = commit(cluster, 1, "WEIGHT n1 7");
        assert!(next > before, "{next} after {before}");
        await_change(cluster, 2, &mut round);
        (1..=3).for_each(|node| check_keys(cluster, node, round));
    });
}

#[test]
fn restored_cluster_has_the_members_of_its_snapshots() {
    simulate(|| {
        let options = Options::new(3, 1, 1, 1).args("--vnodes 16");
        let cluster = &mut Cluster::with(options);
        let mut round = 0;
        write_keys(cluster, 1, round);
        commit(cluster, 2, "REMOVE n3");
        await_change(cluster, 1, &mut round);
        let lines = status(cluster, 1).expect("an answer");
        let decided = lines.iter().find_map(|line| line.strip_prefix("epoch ")?.parse().ok());
        let before: u64 = decided.expect("the status has the epoch");
        for node in 1..=2 {
            // A snapshot contains the applied epoch, which lags briefly behind the committed one.
            until("it has applied the last epoch", WITHIN, || {
                let applied_epoch = cluster.client(node).info("quorum", "epoch").expect("INFO");
                if applied_epoch == before.to_string() { Ok(()) } else { Err(applied_epoch) }
            });
            assert_eq!(cluster.client(node).run("SAVE").expect("an answer"), Value::ok());
        }
        write_keys(cluster, 1, 1_000);
        for node in [3, 2, 1] {
            assert!(cluster.terminate(node).success());
            if node < 3 {
                cluster.restore_snapshot(node);
            }
        }
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        [1, 2].into_iter().for_each(|node| cluster.await_node(node));
        [1, 2].into_iter().for_each(|node| check_keys(cluster, node, round));
        let next = commit(cluster, 1, "WEIGHT n1 3");
        assert!(next > before, "{next} after {before}");
        await_change(cluster, 2, &mut round);
        let lines = status(cluster, 2).expect("an answer");
        assert!(!lines.iter().any(|line| line.starts_with("n3 ")), "{lines:?}");
    });
}

/// Waits until `node` takes part in a group that has a leader.
fn await_voting(cluster: &Cluster, node: usize) {
    until("it votes", WITHIN, || {
        let lines = status(cluster, node)?;
        let is_led = lines.iter().any(|line| line.starts_with("leader ") && line != "leader none");
        let is_amnesiac = lines.iter().any(|line| line.contains("decides nothing yet"));
        if is_led && !is_amnesiac { Ok(()) } else { Err(format!("n{node}: {lines:?}")) }
    });
}

#[test]
fn voter_with_older_directory_waits_for_the_member_that_knows_more() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 16"));
        (1..=3).for_each(|node| await_voting(cluster, node));
        cluster.kill(2);
        let copy = cluster.back_up(2);
        let met_before = cluster.read_file(3, "met").expect("n3 has met its peers");
        cluster.restart(2);
        until("n3 records the new incarnation of n2", WITHIN, || {
            match cluster.read_file(3, "met") {
                Some(now) if now != met_before => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        cluster.kill(3);
        let has_keyspace = |cluster: &Cluster, node| {
            let list = cluster.client(node).run("KV.KEYSPACE LIST").expect("an answer").text();
            if list.contains("decided:") { Ok(()) } else { Err(format!("n{node}: {list}")) }
        };
        until("n1 and n2 create a keyspace", WITHIN, || {
            cluster.client(1).run("KV.KEYSPACE CREATE decided: LEVEL quorum").expect("an answer");
            has_keyspace(cluster, 1)
        });
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        cluster.restore(2, &copy);

        cluster.launch(3);
        // After the restart no peer points out the copy again: n2 must have recorded it.
        for _ in 0..2 {
            cluster.launch(2);
            until("n2 waits for n1", WITHIN, || {
                let mut client =
                    Client::connect(cluster.address(2)).map_err(|why| why.to_string())?;
                let status = client.run("KV.CLUSTER STATUS").map_err(|why| why.to_string())?.text();
                let is_led = status.contains("leader n2") || status.contains("leader n3");
                assert!(!is_led, "n2 and n3 elected a leader: {status}");
                let waits = status.lines().any(|line| line.contains("waits for n1"));
                if waits { Ok(()) } else { Err(status) }
            });
            cluster.kill(2);
        }
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        cluster.await_all();
        for node in 1..=3 {
            await_voting(cluster, node);
            until("the keyspace is still there", WITHIN, || has_keyspace(cluster, node));
        }
    });
}

#[test]
fn dead_member_can_be_removed_after_two_joined_at_once() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).joiners(2).args("--vnodes 16"));
        (1..=3).for_each(|node| await_voting(cluster, node));
        write_keys(cluster, 1, 0);
        cluster.kill(3);
        let joiners = [cluster.join(), cluster.join()];
        commit(
            cluster,
            1,
            &format!("ADD {} ADD {}", member_spec(cluster, 4), member_spec(cluster, 5)),
        );
        let host = cluster.address(1).to_string();
        cluster.add_args(&["--join", &host]);
        joiners.into_iter().for_each(|node| cluster.launch(node));
        commit(cluster, 1, "REMOVE n3");
        await_status(cluster, 1, |line| line == "change none");
        let lines = status(cluster, 1).expect("an answer");
        assert!(!lines.iter().any(|line| line.contains("n3")), "{lines:?}");
        cluster.await_all();
        check_keys(cluster, 5, 0);
    });
}

#[test]
fn adding_an_unreachable_member_to_one_node_can_be_aborted() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(1, 3, 1, 2).args("--vnodes 16"));
        let ports = free_ports(2);
        commit(cluster, 1, &format!("ADD n2=127.0.0.1:{}@{}", ports[0], ports[1]));
        until("the change is aborted", WITHIN, || {
            let lines = status(cluster, 1)?;
            assert!(lines.iter().any(|line| line == "voters n1"), "{lines:?}");
            if lines.iter().any(|line| line.starts_with("change back")) {
                return Ok(());
            }
            if lines.iter().any(|line| line.starts_with("n2 is out of reach")) {
                cluster.client(1).run("KV.CLUSTER ABORT").expect("an answer");
            }
            Err(format!("{lines:?}"))
        });
        await_status(cluster, 1, |line| line == "change none");
        let lines = status(cluster, 1).expect("an answer");
        assert!(!lines.iter().any(|line| line.contains("n2")), "{lines:?}");
    });
}

/// Kills all three nodes, empties the directories of n1 and n2, and starts those two until they
/// wait.
fn replace_two_disks(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.kill(node));
    for node in [1, 2] {
        cluster.wipe(node);
        cluster.launch(node);
    }
    for node in [1, 2] {
        until("it has met the other, and waits for n3", WITHIN, || {
            let (ready, output) = cluster.tool(node, &["health", "--ready"]);
            assert!(!ready.success(), "n{node} serves without n3");
            if output.contains("waits for n3") { Ok(()) } else { Err(output) }
        });
    }
}

#[test]
fn two_empty_disks_at_quorum_answer_errors_until_the_third_is_back() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 16"));
        for command in
            ["KV.KEYSPACE CREATE queue: LAYOUT together", "KV.QUORUM W 3 SET queue:old 1"]
        {
            until(command, WITHIN, || match cluster.client(3).run(command).expect("an answer") {
                reply if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            });
        }
        replace_two_disks(cluster);
        // Having met each other must not satisfy them after a restart either.
        cluster.kill(1);
        cluster.launch(1);
        until("n1 waits again", WITHIN, || match cluster.tool(1, &["health", "--ready"]) {
            (_, output) if output.contains("waits for n3") => Ok(()),
            (_, output) => Err(output),
        });
        for command in ["GET queue:old", "SET queue:new 1"] {
            let reply = cluster.client(1).run(command).expect("an answer");
            assert!(reply.is_rejection(), "{command}: {reply:?}");
        }
        cluster.launch(3);
        // Shorter than the timeout of an unanswered exchange.
        let old = until("a read is answered", Duration::from_secs(45), || {
            match cluster.client(1).run("GET queue:old") {
                Ok(reply) if !reply.is_rejection() => Ok(reply),
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(old, Value::bulk("1"));
    });
}

#[test]
fn two_empty_disks_at_quorum_serve_after_give_up_of_the_third() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 16"));
        replace_two_disks(cluster);
        until("give-up of n3 succeeds", WITHIN, || match cluster.tool(1, &["give-up", "n3"]) {
            (status, _) if status.success() => Ok(()),
            (_, output) => Err(output),
        });
        // n2 may have started later, and then still waited for n3 after the first `give-up`.
        until("n2 serves", WITHIN, || {
            cluster.tool(2, &["give-up", "n3"]);
            let (ready, output) = cluster.tool(2, &["health", "--ready"]);
            if ready.success() { Ok(()) } else { Err(output) }
        });
        write_keys(cluster, 1, 0);
        check_keys(cluster, 2, 0);
    });
}

#[test]
fn change_requested_just_after_the_leader_died_can_be_retried() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 16"));
        (1..=3).for_each(|node| await_voting(cluster, node));
        let leader = until("a leader is known", WITHIN, || {
            let lines = status(cluster, 1)?;
            let leader = (1..=3).find(|node| lines.contains(&format!("leader n{node}")));
            leader.ok_or_else(|| format!("{lines:?}"))
        });
        let follower = leader % 3 + 1;
        cluster.kill(leader);
        until("the link is down", WITHIN, || {
            let peers = cluster.client(follower).info("peers", "connected_peers").expect("INFO");
            if peers == "1" { Ok(()) } else { Err(peers) }
        });
        let (status, output) = cluster.tool(follower, &["cluster", "commit", "weight", "n1", "2"]);
        assert!(status.success(), "{output}");
    });
}

/// Creates a keyspace and a user of this name, and waits until `nodes` have both.
fn create_keyspace_and_user(cluster: &Cluster, nodes: [usize; 2], name: &str) {
    until("the keyspace and the user are created", WITHIN, || {
        for words in
            [format!("KV.KEYSPACE CREATE {name} LEVEL quorum"), format!("ACL SETUSER {name}")]
        {
            if find_in_lists(cluster, nodes[0], name).is_err() {
                cluster.client(nodes[0]).run(&words).expect("an answer");
            }
        }
        nodes.into_iter().try_for_each(|node| find_in_lists(cluster, node, name))
    });
}

fn find_in_lists(cluster: &Cluster, node: usize, name: &str) -> Result<(), String> {
    ["KV.KEYSPACE LIST", "ACL USERS"].into_iter().try_for_each(|words| {
        let list = Client::connect(cluster.address(node)).and_then(|mut client| client.run(words));
        let list = format!("n{node}: {}", list.map_err(|why| why.to_string())?.text());
        if list.contains(name) { Ok(()) } else { Err(list) }
    })
}

#[test]
fn member_that_was_given_up_undoes_no_later_change() {
    simulate(|| {
        // Only n1 keeps these: none is lost unless the others have made changes of their own.
        for (earlier, later) in [(1, Some("later:")), (3, Some("later:")), (1, None)] {
            let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 16"));
            await_group(cluster, 3);
            cluster.kill(3);
            for nth in 0..earlier {
                create_keyspace_and_user(cluster, [1, 2], &format!("earlier{nth}:"));
            }
            [1, 2].into_iter().for_each(|node| cluster.kill(node));
            cluster.wipe(2);
            [2, 3].into_iter().for_each(|node| cluster.launch(node));
            until("n2 and n3 elect a leader", WITHIN, || {
                cluster.tool(2, &["give-up", "n1"]);
                let lines = status(cluster, 2)?;
                let is_led = lines.iter().any(|line| line == "leader n2" || line == "leader n3");
                if is_led { Ok(()) } else { Err(format!("{lines:?}")) }
            });
            later.inspect(|name| create_keyspace_and_user(cluster, [2, 3], name));
            cluster.launch(1);
            cluster.await_all();
            await_group(cluster, 3);
            for node in 1..=3 {
                let name = later.unwrap_or("earlier0:");
                until("all nodes agree", WITHIN, || find_in_lists(cluster, node, name));
            }
        }
    });
}
