//! A forwarded write is answered in one round trip, and only once W nodes have it.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;

use super::{
    EVENTUAL, ROUND_TRIP, random_text, run, run_each, settle, slow_down_links, start, try_run,
};

fn early_replies(cluster: &Cluster, node: usize) -> usize {
    cluster.client(node).info("quorum", "early_replies").unwrap().parse().unwrap()
}

#[test]
fn write_through_a_replica_takes_one_round_trip_if_two_copies_are_enough() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        slow_down_links();
        for node in [2, 3] {
            let mut client = cluster.client(node);
            let mut time_of = |w: usize| {
                let (began, words) = (Instant::now(), format!("KV.QUORUM W {w} SET key 1"));
                (0..20).for_each(|_| assert_eq!(client.run(&words).unwrap(), Value::ok()));
                began.elapsed() / 20
            };
            let (local, two, three) = (time_of(1), time_of(2), time_of(3));
            assert!(two < local + ROUND_TRIP / 2 && three > two + ROUND_TRIP / 2, "{two:?}");
            assert_eq!(early_replies(cluster, node), 20);
        }
    });
}

/// n1 fails before it has sent the write to its successor, or has got any acknowledgement.
#[test]
fn successor_knows_a_write_that_was_answered_early() {
    simulate(|| {
        for victims in [&[1][..], &[1, 3]] {
            let cluster = &mut start(3, EVENTUAL, "--appendfsync always");
            cluster.set_sync_delay_ms(3, 100);
            cluster.stall(&[1], &[2]);
            let mut client = cluster.client(3);
            assert_eq!(client.run("SETNX lock first").unwrap(), Value::Integer(1));
            assert_eq!(client.info("quorum", "early_replies").unwrap(), "1");
            cluster.partition(&[1], &[2]);
            cluster.cut_power(victims);
            cluster.heal();
            victims[1..].iter().for_each(|&node| cluster.launch(node));
            assert_eq!(run(cluster, 2, "SETNX lock second"), Value::Integer(0));
        }
    });
}

/// The reply overtakes a record that is sent in parts.
#[test]
fn early_reply_is_ignored_while_its_record_is_still_arriving() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let element = random_text(10_000);
        run_each(cluster, 1, 0..200, &format!("KV.QUORUM W 3 HSET large # {element}"));
        slow_down_links();
        assert_eq!(try_run(cluster, 3, "COPY large copy"), Value::Integer(1));
        cluster.partition(&[1], &[2, 3]);
        assert_eq!(early_replies(cluster, 3), 0);
        assert_eq!(run(cluster, 3, "HLEN copy"), Value::Integer(200));
    });
}

/// Replies overtake the records that queue behind a backlog.
#[test]
fn write_through_a_replica_that_catches_up_has_two_copies() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--exchange-rate 1mb");
        cluster.partition(&[1], &[3]);
        run_each(cluster, 1, 0..100, &format!("SET ballast:# {}", random_text(50_000)));
        cluster.heal();
        thread::sleep(Duration::from_millis(fastrand::u64(..2_000)));
        run(cluster, 3, "SET key 1");
        cluster.partition(&[1], &[2, 3]);
        settle();
        assert_eq!(run(cluster, 2, "GET key"), Value::bulk("1"));
    });
}
