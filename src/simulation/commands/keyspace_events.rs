//! Keyspace events reach every subscriber exactly once, at any node, whichever node got the write.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const KEYS: usize = 60;

fn call(client: &mut Client, args: &[&str]) -> Value {
    client.call(args).expect("an answer")
}

/// Receives events until `last`, and returns how often each earlier one arrived.
fn events_until(subscriber: &mut Client, last: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    loop {
        let Value::Array(push) = subscriber.receive().expect("a message") else {
            panic!("no push")
        };
        let words: Vec<String> = push.iter().flat_map(Value::lines).collect();
        let event = words[2..].join(" ").replace(['"', '<'], "");
        if event.contains(last) {
            return counts;
        }
        *counts.entry(event).or_default() += 1;
    }
}

#[test]
fn each_event_is_delivered_once_at_each_node() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        cluster.await_settled();
        let mut clients = [1, 2, 3].map(|node| cluster.client(node));
        let mut subscribers = [1, 2, 3].map(|node| cluster.client(node));
        assert_eq!(clients[1].run("CONFIG SET notify-keyspace-events EA").unwrap(), Value::ok());
        for client in &mut clients {
            let shown = client.run("CONFIG GET notify-keyspace-events").unwrap();
            assert!(
                shown.lines().concat().contains("AE"),
                "the setting reaches all nodes: {shown:?}"
            );
        }
        for subscriber in &mut subscribers {
            call(subscriber, &["PSUBSCRIBE", "__keyevent@0__:*"]);
        }
        for number in 0..KEYS {
            let key = format!("key:{number}");
            let client = &mut clients[number % 3];
            assert_eq!(call(client, &["SET", &key, "1", "PX", "20"]), Value::ok());
        }
        // This key expires last.
        assert_eq!(call(&mut clients[0], &["SET", "last", "1", "PX", "1500"]), Value::ok());
        let events = subscribers.each_mut().map(|subscriber| {
            let before = events_until(subscriber, "set last");
            let mut all = events_until(subscriber, "expired last");
            before.into_iter().for_each(|(event, count)| *all.entry(event).or_default() += count);
            all
        });
        for events in events {
            assert!(events.values().all(|&count| count == 1), "{events:?}");
            for event in ["set", "expire", "expired"] {
                let is_it = |(shown, _): &(&String, _)| shown.contains(&format!(":{event} "));
                let count = events.iter().filter(is_it).count();
                assert_eq!(count, KEYS + usize::from(event == "expire"), "{event}: {events:?}");
            }
        }
    });
}

#[test]
fn keymiss_is_announced_once_for_any_r() {
    simulate(|| {
        for r in 1..=3 {
            let cluster = Cluster::start(3, 3, r, 2);
            let mut clients = [1, 2, 3].map(|node| cluster.client(node));
            let mut subscriber = cluster.client(2);
            assert_eq!(
                clients[0].run("CONFIG SET notify-keyspace-events Em$").unwrap(),
                Value::ok()
            );
            call(&mut subscriber, &["PSUBSCRIBE", "__keyevent@0__:*"]);
            for number in 0..KEYS {
                let reply = call(&mut clients[number % 3], &["GET", &format!("key:{number}")]);
                assert!(reply.is_nil(), "{reply:?}");
            }
            for client in &mut clients {
                // After this round trip, the node has sent its earlier events.
                assert_eq!(client.run("SET last 1").unwrap(), Value::ok());
                assert_eq!(client.run("GET last").unwrap(), Value::bulk("1"));
            }
            thread::sleep(Duration::from_millis(200));
            assert_eq!(clients[0].run("SET end 1").unwrap(), Value::ok());
            let mut events = events_until(&mut subscriber, "set end");
            events.retain(|event, _| event.contains("keymiss"));
            assert_eq!(events.len(), KEYS, "R={r}: {events:?}");
            assert!(events.values().all(|&count| count == 1), "R={r}: {events:?}");
        }
    });
}

#[test]
fn each_expiry_is_announced_once_while_the_coordinator_restarts() {
    simulate(|| {
        const COUNT: usize = 1_500;
        const EVERY_MS: usize = 4;
        let args = "--vnodes 16 --notify-keyspace-events Ex";
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args(args));
        cluster.await_settled();
        let (mut subscriber, mut client) = (cluster.client(2), cluster.client(2));
        call(&mut subscriber, &["PSUBSCRIBE", "__keyevent@0__:*"]);
        let set = |number: usize| {
            let ttl_ms = 1_000 + number * EVERY_MS;
            format!("SET key:{number} 1 PX {ttl_ms}").split(' ').map(str::to_owned).collect()
        };
        let replies = client.pipeline((0..COUNT).map(set)).expect("answers");
        assert!(replies.iter().all(|reply| *reply == Value::ok()));
        let mut await_expiry = |number: usize| {
            until("the key expires", Duration::from_secs(60), || {
                match call(&mut client, &["EXISTS", &format!("key:{number}")]) {
                    Value::Integer(0) => Ok(()),
                    reply => Err(format!("{reply:?}")),
                }
            });
        };
        await_expiry(100);
        cluster.terminate(1);
        await_expiry(400);
        cluster.restart(1);
        await_expiry(COUNT - 1);

        // A later sweep announces this one.
        assert_eq!(call(&mut client, &["SET", "last", "1", "PX", "1000"]), Value::ok());
        let events = events_until(&mut subscriber, "expired last");
        let repeated: Vec<_> = events.iter().filter(|&(_, &count)| count > 1).collect();
        assert_eq!((events.len(), repeated), (COUNT, vec![]));
    });
}
