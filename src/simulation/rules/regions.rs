//! What crosses from one region to another follows the writes before it.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};

use super::{WITHIN, run, run_each, settle, try_run};

fn start(args: &str) -> Cluster {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
    Cluster::with(options.args(&format!("--vnodes 16 --exchange-interval 0 {args}")))
}

/// Both regions have served during a cut, and only n1 is left of the home when it heals.
#[test]
fn side_without_a_quorum_forwards_its_clients_only_behind_their_writes() {
    simulate(|| {
        let cluster = &mut start("--home eu");
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        settle();
        run(cluster, 4, "SET other 1");
        let ballast = String::from_iter((0..20_000).map(|_| fastrand::alphanumeric()));
        run_each(cluster, 1, 0..50, &format!("SET ballast:# {ballast}"));
        assert_eq!(run(cluster, 1, "SETNX lock 1"), Value::Integer(1));
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        cluster.throttle(1, 200_000);
        cluster.heal();
        let began = Instant::now();
        loop {
            let reply = try_run(cluster, 1, "SETNX lock 2");
            if reply == Value::Integer(0) {
                break;
            }
            assert!(reply.error_code().is_some() && began.elapsed() < WITHIN, "{reply:?}");
            thread::sleep(Duration::from_millis(20));
        }
    });
}

/// n1 coordinates in `eu` and n4 in `us`. Only repair brings the writes, and no periodic one runs.
#[test]
fn message_follows_its_write_while_the_link_to_the_coordinator_is_cut() {
    simulate(|| {
        for cut_off in [&[4][..], &[4, 5, 6]] {
            let cluster = &start("--home any");
            let mut subscriber = cluster.client(5);
            subscriber.run("SUBSCRIBE news").expect("a reply");
            cluster.partition(&[1], cut_off);
            settle();
            for value in ["a", "b", "c"] {
                run(cluster, 2, &format!("SET key {value}"));
                run(cluster, 2, &format!("PUBLISH news {value}"));
                let message = subscriber.receive().expect("a message");
                assert_eq!(message.last_string(), Some(value.as_bytes()));
                assert_eq!(run(cluster, 5, "GET key"), Value::bulk(value));
            }
        }
    });
}
