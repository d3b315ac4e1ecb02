//! A key has one coordinator at a time, and it knows every acknowledged write.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;

use super::{EVENTUAL, run, slow_down_links, start};

/// n1 grants a lock that only n3 learns of, and fails. n2 must not grant it again.
fn check_lock_survives(fail: impl FnOnce(&mut Cluster)) {
    let cluster = &mut start(3, EVENTUAL, "");
    slow_down_links();
    cluster.stall(&[1], &[2]);
    assert_eq!(run(cluster, 1, "SETNX lock first"), Value::Integer(1));
    fail(cluster);
    assert_eq!(run(cluster, 2, "SETNX lock second"), Value::Integer(0));
}

#[test]
fn successor_of_a_dead_coordinator_knows_its_last_write() {
    simulate(|| {
        check_lock_survives(|cluster| {
            cluster.partition(&[1], &[2]);
            cluster.kill(1);
            cluster.heal();
        });
    });
}

/// n2 never finds the port of n1 closed.
#[test]
fn successor_of_a_coordinator_that_restarts_at_once_knows_its_last_write() {
    simulate(|| {
        check_lock_survives(|cluster| {
            cluster.partition(&[1], &[2]);
            cluster.kill(1);
            cluster.launch(1);
            run(cluster, 1, "PING");
            cluster.heal();
        });
    });
}
