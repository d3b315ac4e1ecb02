//! Failure detection: a silent node is suspected and excluded by all the others, and readmitted
//! when it responds again.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::status_reports::{await_up, peer_status, write};

/// A frozen node's sockets stay open, so only missing heartbeats reveal it.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);

#[test]
fn frozen_node_is_excluded_and_readmitted() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        for of in 1..=3 {
            let others: Vec<usize> = (1..=3).filter(|&node| node != of).collect();
            await_up(&cluster, &others, of);
        }
        cluster.freeze(3);
        for node in [1, 2] {
            until("the frozen node is excluded", DETECTION_TIMEOUT, || {
                match peer_status(&cluster, node, 3)? {
                    (state, gossip) if state != "up" && gossip != "alive" => Ok(()),
                    other => Err(format!("n{node} sees n3 as {other:?}")),
                }
            });
        }
        // No healthy node is suspected, and the frozen node's keys fail over.
        assert_eq!(peer_status(&cluster, 1, 2).expect("an answer").0, "up");
        assert_eq!(peer_status(&cluster, 2, 1).expect("an answer").0, "up");
        let mut client = cluster.client(1);
        for i in 0..50 {
            write(&mut client, &["SET", &format!("while frozen:{i}"), "x"]);
        }
        cluster.resume(3);
        await_up(&cluster, &[1, 2], 3);
    });
}
