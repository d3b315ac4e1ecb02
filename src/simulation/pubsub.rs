//! What the reply to a PUBLISH says about subscribers at other nodes.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

use super::seeds::simulate;

/// A cluster with a publisher at node 1 and a subscriber at node 2.
fn start() -> (Cluster, Client, Client) {
    let cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let (publisher, mut subscriber) = (cluster.client(1), cluster.client(2));
    subscriber.run("SUBSCRIBE news").expect("a reply");
    (cluster, publisher, subscriber)
}

fn publish(publisher: &mut Client) -> Duration {
    let sent_at = Instant::now();
    assert!(matches!(publisher.run("PUBLISH news hello"), Ok(Value::Integer(_))));
    sent_at.elapsed()
}

#[test]
fn publish_is_answered_once_the_node_of_its_subscriber_has_the_message() {
    simulate(|| {
        const STALL: Duration = Duration::from_millis(300);
        let (mut cluster, mut publisher, mut subscriber) = start();
        cluster.stall(&[1], &[2]);
        let waited = thread::scope(|scope| {
            let publishing = scope.spawn(|| publish(&mut publisher));
            thread::sleep(STALL);
            cluster.heal();
            publishing.join().expect("it ends")
        });
        assert!((STALL / 2..2 * STALL).contains(&waited), "{waited:?}");
        cluster.kill(1);
        let message = ["message", "news", "hello"].map(Value::bulk);
        assert_eq!(subscriber.receive().expect("the message"), Value::Array(message.into()));
    });
}

#[test]
fn frozen_node_delays_a_publisher_once_and_only_if_it_has_a_subscriber() {
    simulate(|| {
        for (frozen, delays) in [(2, 1), (3, 0)] {
            let (mut cluster, mut publisher, _subscriber) = start();
            cluster.freeze(frozen);
            let mut waits = Vec::from_iter((0..100).map(|_| publish(&mut publisher).as_millis()));
            waits.retain(|wait_ms| *wait_ms > 100);
            assert!(waits.len() == delays && waits.iter().all(|ms| *ms < 1_100), "{waits:?}");
        }
    });
}
