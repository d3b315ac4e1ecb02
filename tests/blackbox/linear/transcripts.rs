//! Programs run unchanged at level `linear`: the transcripts get the same replies.

use std::time::{Duration, Instant};

use crate::commands::transcripts::replay_scripts;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::transcript::{self, NodeChoice, Transcript};

use super::group::{ALL, await_health, number, options, others, run, start};

/// Transcripts and directories about what only the other levels have: siblings, repair, slots
/// on several coordinators, and `appendfsync`.
const OF_OTHER_LEVELS: [&str; 4] = ["siblings", "repair", "crossslot.txt", "log.txt"];

/// It lists the keys of a slot from the node's own replica, where a follower may lag.
const LOCAL_READS: &str = "cluster.txt";

/// A TTL in seconds shows its full value for this long.
const TTL_ROUNDING: Duration = Duration::from_millis(500);

fn fits(transcript: &Transcript, nodes: usize) -> bool {
    let is_foreign = |name: &&str| {
        transcript.path.ends_with(name)
            || transcript.path.parent().is_some_and(|dir| dir.ends_with(name))
    };
    transcript.password.is_none()
        && !transcript.needs_eventual
        && transcript.nodes.is_none_or(|only| only == nodes)
        && !OF_OTHER_LEVELS.iter().any(is_foreign)
}

fn start_with_defaults(nodes: usize) -> (Cluster, usize) {
    // A transcript for one node shows the default number of vnodes.
    let vnodes = if nodes == 1 { "--vnodes 256" } else { "" };
    start(options(nodes, "").args(vnodes))
}

/// Replays every transcript through the node that `choose` derives from the leader.
fn replay_all(nodes: &[usize], choose: impl Fn(usize) -> usize) {
    let (cluster, _) = start_with_defaults(nodes.len());
    let addresses: Vec<_> = nodes.iter().map(|&node| cluster.address(node)).collect();
    let mut differences = Vec::new();
    for transcript in transcript::all().iter().filter(|one| fits(one, nodes.len())) {
        // On a starved machine an election may cause errors, and TTLs run down between commands.
        for attempts_left in (0..3).rev() {
            let leader = await_health(&cluster, nodes);
            let node = if transcript.path.ends_with(LOCAL_READS) { leader } else { choose(leader) };
            let term = number(&cluster, leader, "term");
            assert_eq!(run(&cluster, leader, "FLUSHALL"), Value::ok());
            let began = Instant::now();
            let replayed = transcript.replay(&addresses, NodeChoice::Fixed(node - 1));
            let Err(difference) = replayed else { break };
            let was_starved = began.elapsed() >= TTL_ROUNDING
                || number(&cluster, await_health(&cluster, nodes), "term") != term;
            if attempts_left == 0 || !was_starved {
                differences.push(difference);
                break;
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn transcripts_pass_on_a_single_node() {
    replay_all(&[1], |leader| leader);
}

#[test]
fn transcripts_pass_through_the_leader() {
    replay_all(&ALL, |leader| leader);
}

#[test]
fn transcripts_pass_through_a_follower() {
    replay_all(&ALL, |leader| others(leader)[0]);
}

#[test]
fn script_transcripts_pass_through_a_follower() {
    let (cluster, leader) = start_with_defaults(3);
    replay_scripts(&cluster, 3, NodeChoice::Fixed(others(leader)[0] - 1));
}
