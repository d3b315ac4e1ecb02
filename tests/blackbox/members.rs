//! The cluster is asked to change its members, and clients notice nothing, whoever dies meanwhile.

use std::time::Duration;

use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options, tool_at};
use crate::support::poll::until;

pub(crate) const WITHIN: Duration = Duration::from_secs(180);

const KEYS: usize = 400;

/// Fewer vnodes move sooner.
const FEW: &str = "--vnodes 32";

pub(crate) fn write(cluster: &Cluster, at: usize, round: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let (key, value) = (format!("key:{key}"), format!("{round}:{key}"));
        until("a write is taken", WITHIN, || match client.call(&["SET", &key, &value]) {
            Ok(reply) if reply == Value::ok() => Ok(()),
            reply => Err(format!("{key} at n{at}: {reply:?}")),
        });
    }
}

pub(crate) fn check(cluster: &Cluster, at: usize, round: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let (name, value) = (format!("key:{key}"), format!("{round}:{key}"));
        until("a read is answered", WITHIN, || match client.call(&["GET", &name]) {
            Ok(Value::Error(why)) => Err(why),
            Ok(held) => {
                assert_eq!(held, Value::Bulk(value.clone().into_bytes()), "{name} at n{at}");
                Ok(())
            }
            Err(why) => Err(why.to_string()),
        });
    }
}

/// Deletes what was written.
pub(crate) fn delete(cluster: &Cluster, at: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let gone = client.call(&["DEL", &format!("key:{key}")]).expect("an answer");
        assert_eq!(gone, Value::Integer(1), "key:{key}");
    }
}

/// What a node says of the cluster's members, line by line.
pub(crate) fn status(cluster: &Cluster, at: usize) -> Result<Vec<String>, String> {
    let status = cluster.client(at).say("KV.CLUSTER STATUS").map_err(|why| why.to_string())?;
    Ok(status.lines().iter().map(|line| line.trim().trim_matches('"').to_owned()).collect())
}

/// Waits until a line of the status fits.
pub(crate) fn await_status(cluster: &Cluster, at: usize, fits: impl Fn(&str) -> bool) {
    until("the status says so", WITHIN, || {
        let lines = status(cluster, at)?;
        if lines.iter().any(|line| fits(line)) { Ok(()) } else { Err(format!("n{at}: {lines:?}")) }
    });
}

/// Waits until no change is under way. What is written meanwhile must be there in the end.
pub(crate) fn await_change(cluster: &Cluster, at: usize, round: &mut usize) {
    until("the change ends", WITHIN, || {
        *round += 1;
        write(cluster, at, *round);
        let lines = status(cluster, at)?;
        match lines.iter().any(|line| line == "change none") {
            true => Ok(()),
            false => Err(format!("{lines:?}")),
        }
    });
}

/// Begins a change, as soon as somebody leads: since which epoch.
pub(crate) fn commit(cluster: &Cluster, at: usize, wishes: &str) -> u64 {
    until("a change begins", WITHIN, || {
        let reply = cluster.client(at).say(&format!("KV.CLUSTER COMMIT {wishes}"));
        match reply.map_err(|why| why.to_string())? {
            Value::Integer(epoch) => Ok(epoch as u64),
            reply => Err(format!("{wishes}: {reply:?}")),
        }
    })
}

/// A member as `ADD` and `REPLACE` are told it.
pub(crate) fn named(cluster: &Cluster, node: usize) -> String {
    let (client, peer) = cluster.roster()[node - 1];
    format!("n{node}={client}@{}", peer.port())
}

/// Starts the next node, which asks `host` to let it in.
pub(crate) fn launch_joiner(cluster: &mut Cluster, host: usize) -> usize {
    let host = cluster.address(host).to_string();
    cluster.also(&["--join", &host]);
    let joiner = cluster.join();
    cluster.launch(joiner);
    joiner
}

#[test]
fn a_node_joins_by_itself_and_another_leaves_when_told_to() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1));
    let mut round = 0;
    write(cluster, 1, round);
    launch_joiner(cluster, 2);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    (1..=4).for_each(|node| check(cluster, node, round));

    commit(cluster, 4, "REMOVE n2");
    await_change(cluster, 1, &mut round);
    [1, 3, 4].into_iter().for_each(|node| check(cluster, node, round));
    let info = cluster.client(1).say("CLUSTER INFO").expect("an answer").text();
    assert!(info.contains("cluster_known_nodes:3"), "{info}");

    // It runs on, and says what it is: once in its log, and whenever it is asked.
    let told = "no member of its cluster any more";
    until("the removed node knows", WITHIN, || {
        let (status, said) = cluster.tool(2, &["health", "--ready"]);
        if !status.success() && said.contains(told) { Ok(()) } else { Err(said) }
    });
    assert!(cluster.tool(2, &["status"]).1.contains(told));
    await_status(cluster, 2, |line| line == "n2 is no member any more");
    let asked = cluster.client(2).say("KV.CLUSTER COMMIT WEIGHT n1 2").expect("an answer");
    assert!(matches!(&asked, Value::Error(why) if why.contains(told)), "{asked:?}");
    write(cluster, 1, round);
    let errors =
        cluster.log_text(2).lines().filter(|line| line.contains("gone on without")).count();
    assert_eq!(errors, 1, "{}", cluster.log_text(2));
}

/// As behind a published port: its peers dial one address, and clients are sent to another.
#[test]
fn a_node_says_where_clients_and_where_its_peers_find_it() {
    let cluster = &mut Cluster::with(Options::new(2, 2, 1, 1).joiners(1).args(FEW));
    let host = cluster.address(1).to_string();
    let node = cluster.join();
    for port in [7_001, 7_002] {
        let clients_at = format!("cache.example:{port}");
        let announced = ["--announce-peer", "localhost", "--announce-client", &clients_at];
        cluster.set_words(&[&["--vnodes", "32", "--join", &host], &announced[..]].concat());
        cluster.launch(node);
        cluster.await_all();
        for at in 1..=3 {
            let mut client = cluster.client(at);
            until("clients are sent there", WITHIN, || {
                let mut asks = |line: &str| client.say(line).map_err(|why| why.to_string());
                let nodes = asks("CLUSTER NODES")?.text();
                let slots = format!("{:?}", asks("CLUSTER SLOTS")?);
                let is_told = nodes.matches(&format!("{clients_at}@")).count() == 1
                    && slots.contains(&port.to_string());
                if is_told { Ok(()) } else { Err(nodes + &slots) }
            });
        }
        let link = cluster.client(1).info("peers", "peer_n3").expect("INFO");
        assert!(link.starts_with("host=localhost,") && link.contains("link=up"), "{link}");
        cluster.terminate(node);
    }
}

/// n5 never comes, so the change cannot end by itself.
#[test]
fn a_change_is_given_up_in_the_middle() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2).args(FEW));
    let mut round = 0;
    write(cluster, 1, round);
    let both = format!("ADD {} ADD {}", named(cluster, 4), named(cluster, 5));
    commit(cluster, 2, &both);
    launch_joiner(cluster, 2);
    await_status(cluster, 1, |line| {
        line.starts_with("change forth, ") && !line.starts_with("change forth, 0 ")
    });
    write(cluster, 3, 1_000);
    let epoch = cluster.client(3).say("KV.CLUSTER ABORT").expect("an answer");
    assert!(matches!(epoch, Value::Integer(_)), "{epoch:?}");
    await_change(cluster, 1, &mut round);
    (1..=3).for_each(|node| check(cluster, node, round));
    let lines = status(cluster, 1).expect("an answer");
    let held = |line: &&String| line.ends_with("holds 32 vnodes");
    assert_eq!(lines.iter().filter(held).count(), 3, "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("n4 ")), "{lines:?}");
}

#[test]
fn a_dead_node_is_replaced_by_one_command() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(FEW));
    let mut round = 0;
    write(cluster, 3, round);
    cluster.kill(3);
    let new = named(cluster, 4);
    let plan = cluster.tool(1, &["cluster", "plan", "replace", "n3", &new]).1;
    assert!(plan.contains("32 vnodes move") && plan.contains("n4 is sent about "), "{plan}");
    let host = cluster.address(1).to_string();
    cluster.also(&["--join", &host]);
    cluster.join();
    let port = cluster.address(2).port().to_string();
    let words = ["cluster", "commit", "replace", "n3", &new, "--watch", "--port", &port];
    let (status, told) = std::thread::scope(|scope| {
        let watching = scope.spawn(|| tool_at(&words));
        await_status(cluster, 1, |line| line.starts_with("change forth"));
        cluster.launch(4);
        watching.join().expect("the tool ends")
    });
    assert!(
        status.success() && told.contains(" %, sent about ") && told.contains("change none"),
        "{told}"
    );
    cluster.await_node(4);
    await_change(cluster, 4, &mut round);
    // One more can be missed now.
    cluster.kill(1);
    [2, 4].into_iter().for_each(|node| check(cluster, node, round));
}

#[test]
fn members_hold_as_much_as_they_weigh() {
    let cluster = &Cluster::with(Options::new(3, 1, 1, 1).args("--vnodes 64"));
    let mut round = 0;
    write(cluster, 1, round);
    commit(cluster, 1, "WEIGHT n2 2 WEIGHT n3 4");
    await_change(cluster, 2, &mut round);
    check(cluster, 3, round);
    let lines = status(cluster, 3).expect("an answer");
    for (node, weight) in [(1, 1.0), (2, 2.0), (3, 4.0)] {
        let line = lines.iter().find(|line| line.starts_with(&format!("n{node} ")));
        let mut words =
            line.expect("a line of each").split(' ').skip_while(|word| *word != "holds");
        let held: f64 = words.nth(1).and_then(|held| held.parse().ok()).expect("a number");
        assert!((held - 64.0 * weight / 7.0).abs() < 1.0, "{lines:?}");
    }
}

/// n5 comes last, so all that befalls the others does so during the change.
#[test]
fn a_change_outlives_the_deaths_of_who_leads_gives_and_takes() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2).args(FEW));
    let mut round = 0;
    write(cluster, 1, round);
    let both = format!("ADD {} ADD {}", named(cluster, 4), named(cluster, 5));
    commit(cluster, 1, &both);
    launch_joiner(cluster, 1);
    let leader = until("somebody leads", WITHIN, || {
        let lines = status(cluster, 1)?;
        let leader = lines.iter().find_map(|line| line.strip_prefix("leader n")?.parse().ok());
        leader.ok_or_else(|| format!("{lines:?}"))
    });
    let giver = leader % 3 + 1;
    for node in [leader, 4, giver] {
        cluster.kill(node);
        let other = (1..=3).find(|one| *one != node).expect("two are left");
        write(cluster, other, 1_000 + node);
        cluster.restart(node);
    }
    await_status(cluster, 2, |line| line.starts_with("change forth"));
    cluster.join();
    cluster.launch(5);
    cluster.await_all();
    await_change(cluster, 4, &mut round);
    (1..=5).for_each(|node| check(cluster, node, round));
}

/// Whoever tries Kvorum out sets no secret.
#[test]
fn a_cluster_without_a_secret_lets_nodes_in() {
    let cluster = &mut Cluster::with(Options::new(1, 3, 1, 2).joiners(2).secret("").args(FEW));
    let mut round = 0;
    write(cluster, 1, round);
    launch_joiner(cluster, 1);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    // One that was added by hand before it came.
    commit(cluster, 2, &format!("ADD {};weight=2", named(cluster, 3)));
    cluster.join();
    cluster.launch(3);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    (1..=3).for_each(|node| check(cluster, node, round));
    // Nothing is on the first node alone.
    cluster.kill(1);
    [2, 3].into_iter().for_each(|node| check(cluster, node, round));
}

#[test]
fn what_a_lost_member_held_is_made_anew() {
    let options = Options::new(4, 3, 2, 2).args("--vnodes 32 --remove-lost-after 2");
    let cluster = &mut Cluster::with(options);
    let mut round = 0;
    write(cluster, 4, round);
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
    [2, 3].into_iter().for_each(|node| check(cluster, node, round));
}

/// The founders were told nothing of zones; each node says its own, and the fourth one as it joins.
#[test]
fn copies_are_spread_over_the_zones_that_nodes_tell() {
    let cluster = &mut Cluster::with(Options::new(3, 2, 1, 1).joiners(1).args(FEW));
    for (node, zone) in [(1, "a"), (2, "b"), (3, "a")] {
        cluster.set_args(&format!("{FEW} --zone {zone}"));
        assert!(cluster.terminate(node).success());
        cluster.restart(node);
        await_status(cluster, 1, |line| {
            line.starts_with(&format!("n{node} ")) && line.ends_with(&format!(", in zone {zone}"))
        });
    }
    cluster.set_args(&format!("{FEW} --zone b"));
    launch_joiner(cluster, 2);
    cluster.await_all();
    await_status(cluster, 4, |line| line.starts_with("n4 ") && line.ends_with(", in zone b"));
    // When it came it was told who is a member, and nothing yet of the change that let it in.
    await_status(cluster, 4, |line| line == "change none");
    until("all go by the same version", WITHIN, || {
        let epoch = |node| cluster.client(node).info("quorum", "epoch").expect("INFO");
        let epochs = [1, 2, 3, 4].map(epoch);
        if epochs.iter().all(|epoch| *epoch == epochs[0]) {
            Ok(())
        } else {
            Err(format!("{epochs:?}"))
        }
    });
    let mut client = cluster.client(1);
    assert_eq!(client.say("KV.QUORUM W 2").expect("an answer"), Value::ok());
    for key in 0..KEYS {
        let (key, value) = (format!("key:{key}"), format!("7:{key}"));
        until("a write is taken", WITHIN, || match client.call(&["SET", &key, &value]) {
            Ok(reply) if reply == Value::ok() => Ok(()),
            reply => Err(format!("{key}: {reply:?}")),
        });
    }
    [1, 3].into_iter().for_each(|node| cluster.kill(node));
    [2, 4].into_iter().for_each(|node| check(cluster, node, 7));
}

/// Cluster clients go on asking a node that leaves until it refuses.
#[test]
fn no_write_is_left_uncertain_by_a_node_that_leaves() {
    let cluster = &Cluster::with(Options::new(4, 3, 2, 2).args("--vnodes 8"));
    commit(cluster, 1, "REMOVE n4");
    let mut client = cluster.client(4);
    until("it is no member", WITHIN, || {
        let writes = (0..KEYS).map(|key| vec!["INCR".to_owned(), format!("key:{key}")]);
        for reply in client.pipeline(writes).expect("answers") {
            assert!(reply.error_code().is_none() || reply.is_refusal(), "{reply:?}");
        }
        let lines = status(cluster, 4)?;
        lines
            .iter()
            .any(|line| line == "n4 is no member any more")
            .then_some(())
            .ok_or(lines.join(", "))
    });
}
