//! Every transcript, replayed against one node and against three: at both levels, in both layouts,
//! and through nodes that do not coordinate.

use std::net::SocketAddr;
use std::time::Duration;

use crate::contracts::create;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use crate::support::transcript::{self, Transcript, Way};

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
    bitmaps channels cluster connection databases expiry functions hashes hyperloglogs keys
    lists notifications repair server sets siblings strings tools tracking transactions
    zsets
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
    let replay = |options: Options, fits: &dyn Fn(&Transcript, Way) -> bool, ways: &[Way]| {
        let Options { nodes, r, w, is_together, .. } = options;
        let cluster = Cluster::with(options);
        let mut differences = Vec::new();
        for &way in ways {
            for one in &all {
                if one.password.is_none() && one.nodes.is_none_or(|only| only == nodes) {
                    differences.extend(told(&cluster, nodes, one, &[way], |one| fits(one, way)));
                }
            }
        }
        let set_up = format!("{nodes} nodes, R={r} W={w}, together: {is_together}");
        assert!(differences.is_empty(), "{set_up}:\n{}", differences.join("\n"));
    };
    replay(Options::new(1, 1, 1, 1), &|_, _| true, &[Way::Stay(0)]);
    let ways = [Way::Stay(0), Way::Stay(1), Way::Stay(2), Way::Roam];
    replay(Options::new(3, 3, 1, 2), &|one, way| way != Way::Roam || !one.keeps_session, &ways);
    replay(Options::new(3, 3, 2, 2), &|one, _| !one.needs_eventual, &[Way::Stay(1)]);
    // The first node coordinates every key, and the client talks to the second.
    for r in [1, 2] {
        // This layout never answers CROSSSLOT.
        let fits = |one: &Transcript, _| {
            !one.path.ends_with("crossslot.txt") && (r == 1 || !one.needs_eventual)
        };
        replay(Options::new(3, 3, r, 2).together(), &fits, &[Way::Stay(1)]);
    }
}

fn told(
    cluster: &Cluster,
    nodes: usize,
    transcript: &Transcript,
    ways: &[Way],
    fits: impl Fn(&Transcript) -> bool,
) -> Vec<String> {
    let addresses: Vec<SocketAddr> = (1..=nodes).map(|node| cluster.address(node)).collect();
    let mut differences = Vec::new();
    for &way in ways {
        if !fits(transcript) {
            continue;
        }
        assert_eq!(cluster.client(1).say("FLUSHALL").expect("an answer"), Value::ok());
        if let Err(difference) = transcript.replay(&addresses, way) {
            differences.push(format!("{way:?} of {nodes}\n{difference}"));
        }
    }
    differences
}

/// What the room of Lua answers in `tests/lua`, asked through a node.
#[test]
fn scripts_at_one_node_alone() {
    replay_scripts(&Cluster::with(Options::new(1, 1, 1, 1).args("--lanes 1")), 1, Way::Stay(0));
}

fn replay_scripts(cluster: &Cluster, nodes: usize, way: Way) {
    let mut differences = Vec::new();
    for transcript in transcript::under("tests/scripts") {
        differences.extend(told(cluster, nodes, &transcript, &[way], |_| true));
    }
    // The version is another one, and no command has that name yet.
    let is_known =
        |line: &&str| ["REDIS_VERSION", "subscribe"].iter().any(|word| line.contains(word));
    let differences = differences.join("\n");
    let others = differences.lines().filter(|line| line.contains(".txt:") && !is_known(line));
    assert_eq!(others.count(), 0, "{differences}");
}

#[test]
fn scripts_through_a_non_coordinator_at_eventual() {
    replay_scripts(&Cluster::with(Options::new(3, 3, 1, 2).together()), 3, Way::Stay(1));
}

#[test]
fn scripts_through_a_non_coordinator_at_quorum() {
    replay_scripts(&Cluster::with(Options::new(3, 3, 2, 2).together()), 3, Way::Stay(1));
}

/// Clients cannot tell under which names the keys of a keyspace with its own N are stored.
#[test]
fn keys_of_a_side_ring() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 32"));
    for prefix in ('a'..='z').chain(['{']) {
        create(&cluster, 1, &format!("{prefix} N 4 R 1 W 2"));
    }
    let families = [
        "databases",
        "expiry",
        "functions",
        "hashes",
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
    let differences: Vec<String> =
        all.flat_map(|one| told(&cluster, 3, &one, &[Way::Stay(0)], fits)).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn behind_a_password() {
    for transcript in transcript::all() {
        if let Some(password) = &transcript.password {
            let nodes = transcript.nodes.unwrap_or(1);
            let options = Options::new(nodes, nodes, 1, 1).password(password);
            let cluster = Cluster::with(options);
            let differences = told(&cluster, nodes, &transcript, &[Way::Stay(0)], |_| true);
            assert!(differences.is_empty(), "{}", differences.join("\n"));
        }
    }
}

/// Tombstones are not counted as keys, or a scan of an empty keyspace would have no end; but a
/// client is not kept waiting while very many of them are passed.
#[test]
fn a_scan_passes_what_was_deleted_in_a_few_steps() {
    const DELETED: usize = 40_000;
    let cluster = Cluster::start(2, 2, 1, 2);
    let mut client = cluster.client(1);
    let sets = (0..DELETED).map(|i| vec!["SET".to_owned(), format!("k{i}"), String::new()]);
    let replies = client.pipeline(sets).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::ok()));
    for words in ["FLUSHALL", "SET left 1"] {
        // A busy machine may take longer for so many than a client is kept waiting.
        until("it is done", SOON, || match client.say(words).expect("an answer") {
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
    // On a busy machine they may be forgotten by now, and one step is enough.
    assert!(steps <= 8, "{steps} steps");
}
