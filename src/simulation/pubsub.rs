//! What the reply to a publisher says about subscribers at other nodes.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::support::admin::coordinator;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};

use super::seeds::simulate;
use super::shards::{ask, sharded, show, start};

const PUBLISH: &str = "PUBLISH news hello";
const MESSAGE: &str = "[message news hello]";

fn subscribe(cluster: &Cluster, at: usize) -> Client {
    let mut subscriber = cluster.client(at);
    assert_eq!(ask(&mut subscriber, "SUBSCRIBE news"), "[subscribe news :1]");
    subscriber
}

fn time(client: &mut Client, commands: &str) -> Duration {
    let sent_at = Instant::now();
    let reply = ask(client, commands);
    let kind = if commands.ends_with("EXEC") { '[' } else { ':' };
    assert!(reply.starts_with(kind), "{commands}: {reply}");
    sent_at.elapsed()
}

/// Asserts that a client of node 1 is answered only after a stall of the link to node `at`.
fn assert_waits_for(cluster: &Cluster, at: usize, publisher: &mut Client, request: &str) {
    const STALL: Duration = Duration::from_millis(300);
    cluster.await_settled();
    cluster.stall(&[1], &[at]);
    let waited = thread::scope(|scope| {
        let publishing = scope.spawn(|| time(publisher, request));
        thread::sleep(STALL);
        cluster.heal();
        publishing.join().expect("it ends")
    });
    assert!((STALL / 2..2 * STALL).contains(&waited), "n{at}, {request}: {waited:?}");
}

/// The ways to publish, with a key in each of four shards.
fn publishing_requests(is_linear: bool) -> Vec<String> {
    let mut requests = vec![PUBLISH.to_owned()];
    for key in ["a", "b", "c", "d"] {
        requests.push(format!("MULTI; SET {key} 1; {PUBLISH}; EXEC"));
        requests.push(format!("EVAL return(redis.call('PUBLISH','news','hello')) 1 {key}"));
    }
    requests.extend(is_linear.then(|| format!("MULTI; MSET a 1 b 1; {PUBLISH}; EXEC")));
    requests
}

#[test]
fn publisher_is_answered_once_the_node_of_its_subscriber_has_the_message() {
    simulate(|| {
        for level in ["quorum", "linear"] {
            let cluster = start(sharded(4).args(&format!("--level {level} --vnodes 4")));
            let publisher = &mut cluster.client(1);
            // One of these nodes has no other part in a request.
            for at in 2..=4 {
                let mut subscriber = subscribe(&cluster, at);
                for request in publishing_requests(level == "linear") {
                    assert_waits_for(&cluster, at, publisher, &request);
                    assert_eq!(show(&subscriber.receive().expect("a message")), MESSAGE);
                }
                ask(&mut subscriber, "UNSUBSCRIBE");
            }
        }
    });
}

#[test]
fn answered_message_survives_the_death_of_its_node() {
    simulate(|| {
        for request in [PUBLISH, &format!("MULTI; SET a 1; {PUBLISH}; EXEC")] {
            let mut cluster = Cluster::start(3, 3, 1, 2);
            cluster.await_settled();
            let (mut publisher, mut subscriber) = (cluster.client(1), subscribe(&cluster, 2));
            assert_waits_for(&cluster, 2, &mut publisher, request);
            cluster.kill(1);
            let message = ["message", "news", "hello"].map(Value::bulk);
            assert_eq!(subscriber.receive().expect("the message"), Value::Array(message.into()));
        }
    });
}

#[test]
fn frozen_node_delays_a_publisher_once_and_only_if_it_has_a_subscriber() {
    simulate(|| {
        for is_txn in [false, true] {
            for (frozen, delays) in [(2, 1), (3, 0)] {
                let mut cluster = start(Options::new(3, 3, 1, 2));
                cluster.await_settled();
                let (mut publisher, _subscriber) = (cluster.client(1), subscribe(&cluster, 2));
                let mut keys = (0..100).map(|number| number.to_string());
                let key = keys.find(|key| coordinator(&mut publisher, key) == 1).expect("a key");
                let txn = format!("MULTI; SET {key} 1; {PUBLISH}; EXEC");
                let request = if is_txn { &txn } else { PUBLISH };
                cluster.freeze(frozen);
                let mut waits = Vec::from_iter((0..100).map(|_| time(&mut publisher, request)));
                waits.retain(|wait| wait.as_millis() > 100);
                let is_bounded = waits.iter().all(|wait| wait.as_millis() < 1_100);
                assert!(waits.len() == delays && is_bounded, "{request}, n{frozen}: {waits:?}");
            }
        }
    });
}

#[test]
fn publisher_does_not_wait_for_another_region() {
    simulate(|| {
        let regions = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
        let cluster = start(regions.args("--vnodes 16 --home eu"));
        cluster.await_settled();
        let (mut publisher, mut subscriber) = (cluster.client(1), subscribe(&cluster, 4));
        for request in publishing_requests(false) {
            let waited = time(&mut publisher, &request);
            assert!(waited < Duration::from_millis(30), "{request}: {waited:?}");
            assert_eq!(show(&subscriber.receive().expect("a message")), MESSAGE);
        }
    });
}

/// The transactions have different coordinators, of which one is slow. Their client leaves early.
#[test]
fn pipelined_transactions_run_together_and_publish_in_order() {
    simulate(|| {
        for options in [Options::new(3, 3, 1, 2), Options::new(3, 3, 1, 2).together()] {
            let cluster = Cluster::with(options);
            kvorum_net::simulated::set_round_trip(Duration::from_millis(20));
            cluster.throttle(3, 20_000);
            for at in [1, 2] {
                let (mut subscriber, began) = (subscribe(&cluster, 2), Instant::now());
                let txn = |nth| format!("MULTI\r\nSET {nth} 1\r\nPUBLISH news {nth}\r\nEXEC\r\n");
                let pipeline = String::from_iter((0..100).map(txn));
                cluster.client(at).send_raw(pipeline.as_bytes()).unwrap();
                for nth in 0..100 {
                    let message = show(&subscriber.receive().unwrap());
                    assert_eq!(message, format!("[message news {nth}]"));
                }
                assert!(began.elapsed() < Duration::from_millis(1_500), "{:?}", began.elapsed());
            }
        }
    });
}

#[test]
fn subscription_changes_after_the_messages_of_earlier_transactions() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
        let txn = |text| format!("MULTI\r\nINCR key\r\nPUBLISH news {text}\r\nEXEC\r\n");
        let (before, during) = (txn("before"), txn("during"));
        let pipeline =
            format!("HELLO 3\r\n{before}SUBSCRIBE news\r\n{during}UNSUBSCRIBE\r\nPING\r\n");
        for at in [1, 2] {
            let mut client = cluster.client(at);
            client.send_raw(pipeline.as_bytes()).unwrap();
            let replies = std::iter::repeat_with(|| show(&client.receive().unwrap()));
            let messages = Vec::from_iter(
                replies.take_while(|it| it != "+PONG").filter(|it| it.contains("message")),
            );
            assert!(matches!(&messages[..], [only] if only.contains("during")), "{messages:?}");
        }
    });
}

/// Celery does not read the reply to SUBSCRIBE before it starts the task that publishes.
#[test]
fn subscription_takes_effect_while_an_earlier_one_waits_for_a_silent_node() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        let mut subscriber = subscribe(&cluster, 1);
        cluster.stall(&[1], &[3]);
        for words in [["UNSUBSCRIBE", "news"], ["SUBSCRIBE", "result"]] {
            subscriber.send(&words).unwrap();
            thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(ask(&mut cluster.client(2), "PUBLISH result done"), ":1");
        let published_at = Instant::now();
        for push in ["[unsubscribe news :0]", "[subscribe result :1]", "[message result done]"] {
            assert_eq!(show(&subscriber.receive().unwrap()), push);
            assert!(published_at.elapsed() > Duration::from_millis(500), "it waits for n3");
        }
    });
}
