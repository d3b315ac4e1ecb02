//! Who decides about the members: never two of them apart, and nobody goes back, whatever was cut off or lost.

use std::fs;

use crate::members::{WITHIN, await_change, await_status, check, commit, status, write};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

fn epoch(cluster: &Cluster, at: usize) -> u64 {
    until("the epoch is told", WITHIN, || {
        let epoch = cluster.client(at).info("quorum", "epoch").map_err(|why| why.to_string())?;
        epoch.parse().map_err(|_| epoch)
    })
}

#[test]
fn of_two_halves_only_one_can_change_the_members() {
    let options = Options::new(5, 3, 2, 2).cuttable().args("--vnodes 16");
    let cluster = &Cluster::with(options);
    let mut round = 0;
    write(cluster, 3, round);
    for node in 1..=5 {
        await_status(cluster, node, |line| line.starts_with("leader n"));
        until("it takes part", WITHIN, || {
            let lines = status(cluster, node)?;
            let is_new = lines.iter().any(|line| line.contains("decides nothing yet"));
            if is_new { Err(format!("{lines:?}")) } else { Ok(()) }
        });
    }
    cluster.split(&[1, 2], &[3, 4, 5]);
    let since = commit(cluster, 4, "WEIGHT n5 3");
    until("the smaller half knows that it is one", WITHIN, || {
        match cluster.client(1).say("KV.CLUSTER COMMIT WEIGHT n5 9") {
            Ok(Value::Error(why)) if why.contains("nothing was done") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(epoch(cluster, 1) < since && epoch(cluster, 2) < since);
    cluster.heal();
    // They hear of it by themselves.
    await_change(cluster, 1, &mut round);
    for node in 1..=5 {
        await_status(cluster, node, |line| line == "change none");
        until("all go by the same", WITHIN, || {
            let (one, other) = (status(cluster, node)?, status(cluster, 3)?);
            let same = one[1] == other[1] && epoch(cluster, node) == epoch(cluster, 3);
            if same { Ok(()) } else { Err(format!("{one:?}, {other:?}")) }
        });
        check(cluster, node, round);
    }
}

/// By all that n1 knows it coordinates a part of the keys, which have long been elsewhere.
#[test]
fn who_has_missed_a_change_acknowledges_nothing_by_its_old_version() {
    let cluster = &mut Cluster::with(Options::new(4, 3, 2, 2).cuttable().args("--vnodes 16"));
    write(cluster, 1, 0);
    cluster.split(&[1], &[2, 3, 4]);
    let since = commit(cluster, 2, "WEIGHT n1 0");
    await_status(cluster, 2, |line| line.starts_with("n1 ") && line.contains("holds 0 "));
    let mut client = cluster.client(1);
    let mut answers = Vec::new();
    let mut write_next = || {
        let key = format!("late:{}", answers.len());
        let reply = client.call(&["SET", &key, "1"]).expect("an answer");
        answers.push((key, reply.clone()));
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
    until("it takes writes again", WITHIN, || {
        let replies = [(); 32].map(|()| write_next());
        let refused = replies.iter().find(|reply| **reply != Value::ok());
        refused.map_or(Ok(()), |reply| Err(format!("{reply:?}")))
    });
    await_status(cluster, 1, |line| line.starts_with("n1 ") && line.contains("holds 0 "));
    cluster.kill(1);
    let mut client = cluster.client(2);
    for (key, reply) in answers.iter().filter(|(_, reply)| reply.error_code() != Some("UNCERTAIN"))
    {
        let held = until("a read is answered", WITHIN, || {
            match client.call(&["EXISTS", key]).expect("an answer") {
                Value::Integer(count) => Ok(count == 1),
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(held, *reply == Value::ok(), "{key} was answered {reply:?}");
    }
    check(cluster, 2, 0);
}

/// Two of three lose their disks, and with them what they have decided together.
#[test]
fn voters_that_lost_their_disks_go_on_where_the_others_are() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 16"));
    let mut round = 0;
    write(cluster, 1, round);
    for weight in 2..5 {
        commit(cluster, 1, &format!("WEIGHT n1 {weight}"));
        await_change(cluster, 3, &mut round);
    }
    let before = (1..=3).map(|node| epoch(cluster, node)).max().expect("three");
    for node in [1, 2] {
        cluster.kill(node);
        fs::remove_dir_all(cluster.data_dir(node)).expect("a folder");
    }
    [1, 2].into_iter().for_each(|node| cluster.launch(node));
    cluster.await_all();
    let next = commit(cluster, 1, "WEIGHT n1 7");
    assert!(next > before, "{next} after {before}");
    await_change(cluster, 2, &mut round);
    (1..=3).for_each(|node| check(cluster, node, round));
}

#[test]
fn a_restored_cluster_has_the_members_of_its_snapshots() {
    let options = Options::new(3, 1, 1, 1).args("--vnodes 16");
    let cluster = &mut Cluster::with(options);
    let mut round = 0;
    write(cluster, 1, round);
    commit(cluster, 2, "REMOVE n3");
    await_change(cluster, 1, &mut round);
    let lines = status(cluster, 1).expect("an answer");
    let decided = lines.iter().find_map(|line| line.strip_prefix("epoch ")?.parse().ok());
    let before: u64 = decided.expect("the status tells the epoch");
    for node in 1..=2 {
        // A snapshot has what the node goes by, which follows a moment after what it knows.
        until("it goes by the last version", WITHIN, || {
            let goes_by = cluster.client(node).info("quorum", "epoch").expect("INFO");
            if goes_by == before.to_string() { Ok(()) } else { Err(goes_by) }
        });
        assert_eq!(cluster.client(node).say("SAVE").expect("an answer"), Value::ok());
    }
    write(cluster, 1, 1_000);
    for node in [3, 2, 1] {
        assert!(cluster.terminate(node).success());
        let (folder, kept) = (cluster.data_dir(node), cluster.data_dir(node).join("snapshot"));
        if node < 3 {
            let aside = folder.with_extension("aside");
            fs::rename(kept, &aside).expect("a snapshot");
            fs::remove_dir_all(&folder).expect("a folder");
            fs::rename(aside, folder).expect("a snapshot");
        }
    }
    [1, 2].into_iter().for_each(|node| cluster.launch(node));
    [1, 2].into_iter().for_each(|node| cluster.await_node(node));
    [1, 2].into_iter().for_each(|node| check(cluster, node, round));
    let next = commit(cluster, 1, "WEIGHT n1 3");
    assert!(next > before, "{next} after {before}");
    await_change(cluster, 2, &mut round);
    let lines = status(cluster, 2).expect("an answer");
    assert!(!lines.iter().any(|line| line.starts_with("n3 ")), "{lines:?}");
}
