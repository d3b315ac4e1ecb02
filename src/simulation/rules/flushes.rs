//! In the layout `together`, a flush reaches a replica as one transaction.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;

use super::multi_key::{await_whole, common_value, on_keys, read_all, read_only_client};
use super::{EVENTUAL, WITHIN, await_equal, random_text, run, start};

/// With `repairs`, n2 compares with n3 while the flush waits in the stream.
#[test]
fn lagging_replica_shows_no_part_of_a_flush() {
    simulate(|| {
        for (flush, repairs) in [("FLUSHALL", false), ("FLUSHDB", false), ("FLUSHALL", true)] {
            let cluster = &mut start(3, EVENTUAL, "");
            let mut reader = read_only_client(cluster, 3);
            run(cluster, 1, &on_keys("MSET", "1"));
            await_whole(&mut reader, "1");
            cluster.throttle(3, 10_000);
            run(
                cluster,
                1,
                &format!("SET ballast {}", random_text(if repairs { 20_000 } else { 1 })),
            );
            run(cluster, 1, flush);
            if repairs {
                cluster.client(2).send(&["KV.REPAIR", "ALL"]).expect("a connection");
            }
            let began = Instant::now();
            while common_value(read_all(&mut reader)) != Value::Nil {
                assert!(began.elapsed() < WITHIN, "the flush does not arrive");
                thread::sleep(Duration::from_millis(1));
            }
            cluster.throttle(3, 0);
            cluster.kill(3);
            cluster.restart(3);
            await_equal(cluster);
        }
    });
}
