//! Blocking commands with clients on real threads. The simulation has their other tests.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use crate::support::admin::key_coordinated_by;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

/// Many consumers and producers on all nodes at once: each element goes to exactly one consumer.
#[test]
fn each_element_goes_to_exactly_one_blocked_client() {
    const EACH: usize = 100;
    let cluster = Cluster::start(3, 3, 1, 2);
    let keys: Vec<String> =
        (1..=3).map(|node| key_coordinated_by(&cluster, node, "queue")).collect();
    let connect = |nth: usize| {
        // A consumer may stay blocked until all other clients have finished.
        let timeout = Duration::from_secs(120);
        Client::connect_within(cluster.address(nth % 3 + 1), timeout).expect("a connection")
    };
    let consumers: Vec<_> = (0..9)
        .map(|nth| {
            let (mut client, key) = (connect(nth), keys[nth / 3].clone());
            thread::spawn(move || {
                let mut taken = Vec::new();
                loop {
                    match client.run(&format!("BLPOP {key} 0")).expect("open") {
                        Value::Array(both) if both[1] == Value::bulk("end") => return taken,
                        Value::Array(both) => taken.push(both[1].text()),
                        reply => panic!("{reply:?}"),
                    }
                }
            })
        })
        .collect();
    let pushers: Vec<_> = (0..6)
        .map(|nth| {
            let (mut client, keys) = (connect(nth), keys.clone());
            thread::spawn(move || {
                for number in 0..EACH {
                    let key = &keys[number % 3];
                    let reply = client.run(&format!("LPUSH {key} {nth}.{number}")).expect("open");
                    assert!(matches!(reply, Value::Integer(_)), "{reply:?}");
                }
            })
        })
        .collect();
    pushers.into_iter().for_each(|pusher| pusher.join().expect("no panic"));
    let mut client = cluster.client(1);
    for key in keys.iter().flat_map(|key| [key; 3]) {
        assert!(matches!(run(&mut client, &format!("RPUSH {key} end")), Value::Integer(_)));
    }
    let taken: Vec<String> =
        consumers.into_iter().flat_map(|consumer| consumer.join().expect("no panic")).collect();
    let distinct: BTreeSet<&String> = taken.iter().collect();
    assert_eq!((taken.len(), distinct.len()), (6 * EACH, 6 * EACH));
}
