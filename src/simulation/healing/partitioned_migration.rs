//! Vnodes move while one of their replicas is partitioned and acknowledges writes with W=1.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::simulation::topology::voters::await_group;
use crate::support::admin::{WITHIN, await_status, commit};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::poll::until;

const KEYS: usize = 200;

#[test]
fn writes_of_a_partitioned_replica_reach_the_new_replicas() {
    simulate(|| {
        // A periodic exchange may come after the GC watermark has risen, and then deletes what a
        // replica lacks instead of repairing it. So the replicas must converge without one.
        let options = Options::new(4, 3, 1, 2).args("--vnodes 16 --exchange-interval 0");
        let cluster = &Cluster::with(options);
        let keys = || (0..KEYS).map(|key| format!("key:{key}"));
        await_group(cluster, 4);
        cluster.partition(&[1], &[2, 3, 4]);
        let mut alone = cluster.client(1);
        for key in keys() {
            until("n1 acknowledges by itself", WITHIN, || {
                let reply = alone.run(&format!("KV.QUORUM W 1 SET {key} kept")).expect("an answer");
                if reply == Value::ok() { Ok(()) } else { Err(format!("{reply:?}")) }
            });
        }
        let epoch = commit(cluster, 2, "WEIGHT n2 0");
        // The last four vnodes go to n1, and wait for it.
        await_status(cluster, 2, |line| line.starts_with("n2 ") && line.contains("holds 4 vnodes"));
        cluster.heal();
        await_status(cluster, 1, |line| line == "change none");
        until("n1 has applied the change and delivered its hints", WITHIN, || {
            let mut client = cluster.client(1);
            let seen =
                client.info("quorum", "epoch").expect("INFO").parse::<u64>().expect("a number");
            let hints = client.info("everything", "hints_keys").expect("INFO");
            if seen > epoch && hints == "0" { Ok(()) } else { Err(format!("{seen}, {hints}")) }
        });

        (1..=4).for_each(|node| await_status(cluster, node, |line| line == "change none"));
        await_equal(cluster, 16, Duration::from_secs(30));
        let mut client = cluster.client(3);
        until("every acknowledged write is read", Duration::from_secs(30), || {
            let replies = client.pipeline(keys().map(|key| vec!["GET".to_owned(), key]));
            let mut wrong = replies.expect("answers");
            wrong.retain(|reply| *reply != Value::bulk("kept"));
            if wrong.is_empty() {
                Ok(())
            } else {
                Err(format!("{} of {KEYS}: {wrong:?}", wrong.len()))
            }
        });
    });
}
