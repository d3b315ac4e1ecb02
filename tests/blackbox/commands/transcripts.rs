//! Replays every transcript against one node and against three: at both consistency levels, in both
//! layouts, and through nodes that do not coordinate.

use std::net::SocketAddr;
use std::time::Duration;

use crate::support::admin::create_keyspace;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use crate::support::transcript::{self, NodeChoice, Transcript};

const SOON: Duration = Duration::from_secs(30);

/// One test for each directory of `tests/scenarios`, so that they run in parallel.
macro_rules! family_tests {
    ($($family:ident)*) => {
        const FAMILIES: &[&str] = &[$(stringify!($family)),*];

        mod family {
            $(#[test]
            fn $family() {
                super::replay_family(stringify!($family));
            })*
        }
    };
}

family_tests! {
    bitmaps channels cluster connection databases expiry functions geo hashes hyperloglogs keys
    lists notifications repair server sets siblings strings tools tracking transactions
    bloom json search streams zsets
}

#[test]
fn every_transcript_is_in_a_tested_family() {
    let tested: usize = FAMILIES.iter().map(|family| transcripts_of(family).len()).sum();
    assert_eq!(tested, transcript::all().len(), "add the new directory to family_tests!");
}

fn transcripts_of(family: &str) -> Vec<Transcript> {
    transcript::under(&format!("tests/scenarios/{family}"))
}

/// Replays the transcripts of a family in every set-up that they fit.
fn replay_family(family: &str) {
    let all = transcripts_of(family);
    let replay = |options: Options,
                  fits: &dyn Fn(&Transcript, NodeChoice) -> bool,
                  node_choices: &[NodeChoice]| {
        let Options { nodes, r, w, is_together, .. } = options;
        let cluster = Cluster::with(options);
        let mut differences = Vec::new();
        for &node_choice in node_choices {
            for one in &all {
                if one.password.is_none() && one.nodes.is_none_or(|only| only == nodes) {
                    differences.extend(replay_differences(
                        &cluster,
                        nodes,
                        one,
                        &[node_choice],
                        |one| fits(one, node_choice),
                    ));
                }
            }
        }
        let set_up = format!("{nodes} nodes, R={r} W={w}, together: {is_together}");
        assert!(differences.is_empty(), "{set_up}:\n{}", differences.join("\n"));
    };
    replay(Options::new(1, 1, 1, 1), &|_, _| true, &[NodeChoice::Fixed(0)]);
    let node_choices =
        [NodeChoice::Fixed(0), NodeChoice::Fixed(1), NodeChoice::Fixed(2), NodeChoice::RoundRobin];
    replay(
        Options::new(3, 3, 1, 2),
        &|one, node_choice| node_choice != NodeChoice::RoundRobin || !one.keeps_session,
        &node_choices,
    );
    replay(Options::new(3, 3, 2, 2), &|one, _| !one.needs_eventual, &[NodeChoice::Fixed(1)]);
    // The first node coordinates every key, and the client talks to the second.
    for r in [1, 2] {
        // This layout never answers CROSSSLOT.
        let fits = |one: &Transcript, _| {
            !one.path.ends_with("crossslot.txt") && (r == 1 || !one.needs_eventual)
        };
        replay(Options::new(3, 3, r, 2).together(), &fits, &[NodeChoice::Fixed(1)]);
    }
}

fn replay_differences(
    cluster: &Cluster,
    nodes: usize,
    transcript: &Transcript,
    node_choices: &[NodeChoice],
    fits: impl Fn(&Transcript) -> bool,
) -> Vec<String> {
    let addresses: Vec<SocketAddr> = (1..=nodes).map(|node| cluster.address(node)).collect();
    let mut differences = Vec::new();
    for &node_choice in node_choices {
        if !fits(transcript) {
            continue;
        }
        assert_eq!(cluster.client(1).run("FLUSHALL").expect("an answer"), Value::ok());
        if let Err(difference) = transcript.replay(&addresses, node_choice) {
            differences.push(format!("{node_choice:?} of {nodes}\n{difference}"));
        }
    }
    differences
}

/// Replays the transcripts of `tests/lua` through a real node.
#[test]
fn scripts_on_a_single_node() {
    replay_scripts(
        &Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 1")),
        1,
        NodeChoice::Fixed(0),
    );
}

pub(crate) fn replay_scripts(cluster: &Cluster, nodes: usize, node_choice: NodeChoice) {
    let mut differences = Vec::new();
    for transcript in transcript::under("tests/lua/transcripts") {
        differences
            .extend(replay_differences(cluster, nodes, &transcript, &[node_choice], |_| true));
    }
    // Known differences: the reported version, and `subscribe`.
    let is_known =
        |line: &&str| ["REDIS_VERSION", "subscribe"].iter().any(|word| line.contains(word));
    let differences = differences.join("\n");
    let others = differences.lines().filter(|line| line.contains(".txt:") && !is_known(line));
    assert_eq!(others.count(), 0, "{differences}");
}

#[test]
fn scripts_through_a_non_coordinator_at_eventual() {
    replay_scripts(&Cluster::with(Options::new(3, 3, 1, 2).together()), 3, NodeChoice::Fixed(1));
}

#[test]
fn scripts_through_a_non_coordinator_at_quorum() {
    replay_scripts(&Cluster::with(Options::new(3, 3, 2, 2).together()), 3, NodeChoice::Fixed(1));
}

/// Clients cannot tell under which names the keys of a keyspace with its own N are stored.
#[test]
fn transcripts_pass_on_a_keyspace_ring() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 32"));
    for prefix in ('a'..='z').chain(['{']) {
        create_keyspace(&cluster, 1, &format!("{prefix} N 4 R 1 W 2"));
    }
    let families = [
        "databases",
        "expiry",
        "functions",
        "geo",
        "hashes",
        "json",
        "keys",
        "lists",
        "notifications",
        "sets",
        "strings",
        "tracking",
        "transactions",
        "zsets",
    ];
    let all = families.into_iter().flat_map(transcripts_of);
    let fits = |one: &Transcript| one.nodes.is_none_or(|nodes| nodes == 3);
    let differences: Vec<String> = all
        .flat_map(|one| replay_differences(&cluster, 3, &one, &[NodeChoice::Fixed(0)], fits))
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn transcripts_pass_with_a_password() {
    for transcript in transcript::all() {
        if let Some(password) = &transcript.password {
            let nodes = transcript.nodes.unwrap_or(1);
            let options = Options::new(nodes, nodes, 1, 1).password(password);
            let cluster = Cluster::with(options);
            let differences =
                replay_differences(&cluster, nodes, &transcript, &[NodeChoice::Fixed(0)], |_| true);
            assert!(differences.is_empty(), "{}", differences.join("\n"));
        }
    }
}

/// SCAN does not count tombstones as keys, or scanning an empty keyspace would take endless calls.
/// But one call does not keep the client waiting while it skips very many of them.
#[test]
fn scan_skips_tombstones_in_a_few_steps() {
    const DELETED: usize = 40_000;
    let cluster = Cluster::start(2, 2, 1, 2);
    let mut client = cluster.client(1);
    let sets = (0..DELETED).map(|i| vec!["SET".to_owned(), format!("k{i}"), String::new()]);
    let replies = client.pipeline(sets).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::ok()));
    for words in ["FLUSHALL", "SET left 1"] {
        // On a busy machine, deleting so many keys may exceed the request timeout.
        until("it is done", SOON, || match client.run(words).expect("an answer") {
            reply if reply == Value::ok() => Ok(()),
            reply => Err(format!("{words}: {reply:?}")),
        });
    }
    let (mut cursor, mut found, mut steps) = ("0".to_owned(), Vec::new(), 0);
    loop {
        steps += 1;
        let Ok(Value::Array(reply)) = client.call(&["SCAN", &cursor]) else { panic!("a page") };
        cursor = String::from_utf8_lossy(reply[0].last_string().expect("a cursor")).into_owned();
        found.extend(reply[1].lines());
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found.iter().filter(|line| line.contains("left")).count(), 1, "{found:?}");
    // On a busy machine the tombstones may have been collected by now, and one step is enough.
    assert!(steps <= 8, "{steps} steps");
}
