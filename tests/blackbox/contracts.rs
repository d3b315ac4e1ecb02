//! R and W of running clusters: of all keys by the flags, and of some by keyspaces.

use std::time::Duration;

use crate::members::launch_joiner;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(60);

fn field(cluster: &Cluster, node: usize, field: &str) -> String {
    cluster.client(node).info("quorum", field).expect("an answer")
}

/// Waits until every node goes by this R, this W and nothing else.
fn await_contract(cluster: &Cluster, nodes: &[usize], r: &str, w: &str) {
    for &node in nodes {
        until("the contract is the new one", SOON, || {
            let told = ["r", "w", "contracts"].map(|name| field(cluster, node, name));
            if told == [r, w, ""] { Ok(()) } else { Err(format!("n{node}: {told:?}")) }
        });
    }
}

fn await_change(cluster: &Cluster, node: usize) {
    until("the change ends", SOON, || {
        let status =
            cluster.client(node).say("KV.CLUSTER STATUS").map_err(|why| why.to_string())?;
        let text = status.text();
        if text.contains("change none") { Ok(()) } else { Err(text) }
    });
}

/// As the manual says, from R=1 W=2 to R=2 W=2, where the topology has been changed before.
#[test]
fn the_flags_say_r_and_w_after_a_change_of_members_too() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).joiners(1));
    launch_joiner(&mut cluster, 1);
    cluster.await_all();
    await_change(&cluster, 1);

    cluster.set_contract(1, 2, "--r-also 2 --w-also 2");
    cluster.restart_each();
    let unknown = (1..=4).map(|node| field(&cluster, node, "contract_also_unknown_to"));
    assert_eq!(unknown.collect::<String>(), "");
    cluster.set_contract(2, 2, "");
    cluster.restart_each();
    await_contract(&cluster, &[1, 2, 3, 4], "2", "2");

    let begun = cluster.client(1).say("KV.CLUSTER COMMIT REMOVE n2").expect("an answer");
    assert!(matches!(begun, Value::Integer(_)), "{begun:?}");
    await_change(&cluster, 1);
    await_contract(&cluster, &[1, 3, 4], "2", "2");
}

fn say(client: &mut Client, words: &str) -> Value {
    client.say(words).expect("an answer")
}

/// Asks `node` for a keyspace as soon as the members can decide on anything.
pub(crate) fn create(cluster: &Cluster, node: usize, words: &str) {
    until("the keyspace is made", SOON, || {
        let mut client = Client::connect_within(cluster.address(node), SOON).expect("it is up");
        let reply = client.say(&format!("KV.KEYSPACE CREATE {words}"));
        match reply.map_err(|why| why.to_string())? {
            reply if reply == Value::ok() => Ok(()),
            reply if reply.is_refusal() => Err(format!("{reply:?}")),
            reply => panic!("{words}: {reply:?}"),
        }
    });
}

/// Waits until the promise of every keyspace holds, as each of `nodes` sees it.
pub(crate) fn await_promises(cluster: &Cluster, nodes: &[usize], keyspaces: usize) {
    for &node in nodes {
        until("all promises hold", SOON, || {
            let list =
                cluster.client(node).say("KV.KEYSPACE LIST").map_err(|why| why.to_string())?;
            let (text, count) = (list.text(), list.text().matches("holds").count());
            if count == keyspaces { Ok(()) } else { Err(format!("n{node}: {text}")) }
        });
    }
}

/// Two of three nodes are gone: keys of the prefix `q:` answer an error, all others go on.
fn check_alone(cluster: &Cluster, node: usize) {
    until("nobody waits for the others any more", SOON, || {
        let mut client = cluster.client(node);
        // Whoever names keys of both asks for as much as the more demanding one.
        let both = ["EVAL", "return redis.call('SET', KEYS[1], 'lost')", "2", "e:{a}", "q:{a}"];
        for words in [&["GET", "q:a"][..], &["SET", "q:a", "lost"], &both] {
            match client.call(words) {
                Ok(reply) if reply.error_code() == Some("NOQUORUM") => {}
                reply => return Err(format!("{words:?}: {reply:?}")),
            }
        }
        let is_ready = ("KV.READY", Value::Simple("READY".to_owned()));
        for (words, expected) in
            [("SET e:a 2", Value::ok()), ("GET e:a", Value::bulk("2")), is_ready]
        {
            match client.say(words) {
                Ok(reply) if reply == expected => {}
                reply => return Err(format!("{words}: {reply:?}")),
            }
        }
        Ok(())
    });
}

/// Whoever is cut off answers an error for keys of the prefix, not what it held before, and goes on with all others.
#[test]
fn a_split_ends_one_keyspace_on_its_small_side_and_no_other() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 1).cuttable());
    create(&cluster, 2, "q: LEVEL quorum");
    await_promises(&cluster, &[1, 2, 3], 2);
    assert_eq!(say(&mut cluster.client(3), "SET q:a old"), Value::ok());
    cluster.split(&[3], &[1, 2]);
    until("the large side writes", SOON, || match cluster.client(1).say("SET q:a new") {
        Ok(reply) if reply == Value::ok() => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    check_alone(&cluster, 3);
    assert_eq!(say(&mut cluster.client(2), "GET q:a"), Value::bulk("new"));
    cluster.heal();
    until("the small side is back", SOON, || match cluster.client(3).say("GET q:a") {
        Ok(reply) if reply == Value::bulk("new") => Ok(()),
        Ok(reply) if reply.is_refusal() => Err(format!("{reply:?}")),
        reply => panic!("{reply:?}"),
    });
}

#[test]
fn a_new_member_has_the_keyspaces_and_bad_ones_are_refused() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).joiners(1));
    create(&cluster, 1, "q: LEVEL quorum");
    create(&cluster, 2, "q:cache: R 1 W 1");
    let mut client = cluster.client(3);
    for (words, expected) in [
        (
            "CREATE q: LEVEL quorum",
            "ERR there is such a keyspace with N=3 R=2 W=2 (quorum): drop it first",
        ),
        ("CREATE x N 17 R 1 W 1", "ERR n = 17: the number of copies must be from 1 to 16"),
        ("DROP x", "ERR there is no keyspace with this prefix"),
    ] {
        let reply = say(&mut client, &format!("KV.KEYSPACE {words}"));
        assert_eq!(reply, Value::Error(expected.to_owned()), "{words}");
    }
    await_promises(&cluster, &[1, 2, 3], 3);
    let reply = client.call(&["EVAL", "return redis.call('GET', 'q:{a}')", "1", "q:cache:{a}"]);
    let why = reply.expect("an answer").text();
    assert!(why.contains("an undeclared key of a keyspace"), "{why}");
    let (status, told) = cluster.tool(1, &["keyspace", "list"]);
    assert!(status.success() && told.contains("q:cache:"), "{told}");
    launch_joiner(&mut cluster, 1);
    cluster.await_all();
    await_change(&cluster, 1);
    await_promises(&cluster, &[1, 2, 3, 4], 3);
    for (key, level) in [("q:a", "q:"), ("q:cache:a", "q:cache:"), ("a", "")] {
        let told = cluster.client(4).call(&["KV.EXPLAIN", key]).expect("an answer").lines();
        let at = told.iter().position(|line| line.trim() == "\"keyspace\"").expect("a field");
        assert_eq!(told[at + 1].trim(), format!("{level:?}"));
    }
    until("the keyspace is dropped", SOON, || match cluster.client(4).say("KV.KEYSPACE DROP q:") {
        Ok(reply) if reply == Value::ok() => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    until("its keys go by the other contract alone", SOON, || {
        let count = field(&cluster, 2, "keyspaces");
        if count == "2" { Ok(()) } else { Err(count) }
    });
}

#[test]
fn some_keys_are_never_stale_and_others_go_on() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 1));
    let mut client = cluster.client(1);
    assert_eq!(say(&mut client, "SET q:a 1"), Value::ok());
    create(&cluster, 1, "q: LEVEL quorum");
    await_promises(&cluster, &[1, 2, 3], 2);
    for node in 1..=3 {
        assert_eq!(say(&mut cluster.client(node), "GET q:a"), Value::bulk("1"));
    }
    assert_eq!(say(&mut client, "SET q:a 2"), Value::ok());
    cluster.kill(1);
    cluster.kill(2);
    check_alone(&cluster, 3);
    cluster.restart(1);
    cluster.restart(2);
    cluster.await_settled();
    for node in 1..=3 {
        assert_eq!(say(&mut cluster.client(node), "GET q:a"), Value::bulk("2"), "n{node}");
        assert_eq!(field(&cluster, node, "keyspaces"), "2");
    }
    cluster.kill(3);
    cluster.kill(2);
    check_alone(&cluster, 1);
}
