//! Pub/sub: messages reach every subscriber at any node, once and in their publisher's order.
//!
//! `NEWS_MESSAGES`, `NEWS_PUBLISHERS` and `NEWS_SUBSCRIBERS` raise the load beyond what a normal
//! run has time for.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::admin::coordinator;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::env::env_or;
use crate::support::permits;
use crate::support::poll::until;
use crate::support::pubsub_load::{PublishLoad, Subscriber, publish};

const WITHIN: Duration = Duration::from_secs(20);

fn array(words: &[&str]) -> Value {
    Value::Array(words.iter().map(Value::bulk).collect())
}

fn call(client: &mut Client, args: &[&str]) -> Value {
    client.call(args).expect("an answer")
}

fn subscribe(client: &mut Client, channel: &str) {
    match call(client, &["SUBSCRIBE", channel]) {
        Value::Array(reply) | Value::Push(reply) => {
            assert_eq!(reply[..2], [Value::bulk("subscribe"), Value::bulk(channel)]);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn confirmed_subscriber_receives_messages_published_at_any_node() {
    let cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let mut publishers = [1, 2, 3].map(|node| cluster.client(node));
    for round in 0..30 {
        let channel = format!("channel:{round}");
        let mut subscriber = cluster.client(round % 3 + 1);
        subscribe(&mut subscriber, &channel);
        for publisher in &mut publishers {
            assert_eq!(call(publisher, &["PUBLISH", &channel, "hello"]), Value::Integer(1));
            assert_eq!(subscriber.receive().unwrap(), array(&["message", &channel, "hello"]));
        }
        call(&mut subscriber, &["UNSUBSCRIBE"]);
        for publisher in &mut publishers {
            let received = call(publisher, &["PUBLISH", &channel, "hello"]);
            assert_eq!(received, Value::Integer(0), "no client is subscribed any more");
        }
    }
}

/// Runs ten publishers and many subscribers on three nodes. If `is_killed`, the last node is killed
/// after a third of the messages.
fn run_publish_load(is_killed: bool) {
    let _machine = permits::exclusive();
    let words = ["--client-output-buffer-limit", "pubsub 0 0 0"];
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2));
    cluster.set_arg_list(&words);
    cluster.rolling_restart();
    cluster.await_settled();
    let load = PublishLoad {
        publishers: env_or("NEWS_PUBLISHERS", 10) as usize,
        messages: env_or("NEWS_MESSAGES", 10_000) as usize,
    };
    let nodes = [1, 2, 3].map(|node| cluster.address(node));
    let subscribers = env_or("NEWS_SUBSCRIBERS", 30) as usize;
    let mut receivers: Vec<Subscriber> =
        (0..subscribers).map(|number| Subscriber::connect(nodes[number % 3], &load)).collect();
    let survives = |number: usize| !is_killed || number % 3 != 2;
    let (load, published, started_at) = (&load, &AtomicUsize::new(0), Instant::now());
    let certain = |publisher: usize| if survives(publisher) { load.per_publisher() } else { 0 };
    let certain: &Vec<usize> = &(0..load.publishers).map(certain).collect();
    let sent: Vec<usize> = thread::scope(|scope| {
        let publishing: Vec<_> = (0..load.publishers)
            .map(|number| {
                let count = move |received| {
                    published.fetch_add(1, Ordering::Relaxed);
                    assert!(
                        is_killed || received == subscribers as i64,
                        "a message has {received} receivers"
                    );
                };
                scope.spawn(move || publish(nodes[number % 3], load, number, count))
            })
            .collect();
        for subscriber in &mut receivers {
            scope.spawn(move || subscriber.receive(certain));
        }
        if is_killed {
            while published.load(Ordering::Relaxed) < load.messages / 3 {
                thread::sleep(Duration::from_millis(1));
            }
            cluster.kill(3);
        }
        publishing.into_iter().map(|one| one.join().expect("it ends")).collect()
    });
    // The killed node may have answered more PUBLISHes after the others were done.
    receivers.iter_mut().for_each(|subscriber| subscriber.receive(&sent));
    let received: Vec<_> = receivers.into_iter().map(|subscriber| subscriber.received).collect();
    let count: usize = received.iter().flatten().sum();
    println!("{count} deliveries in {:.1} s", started_at.elapsed().as_secs_f64());
    for (number, received) in received.iter().enumerate().filter(|(number, _)| survives(*number)) {
        for publisher in (0..load.publishers).filter(|&publisher| survives(publisher)) {
            let expected = (load.per_publisher(), load.per_publisher());
            assert_eq!((sent[publisher], received[publisher]), expected, "{publisher} to {number}");
        }
    }
    if is_killed {
        let last = (0..load.publishers).filter(|&publisher| !survives(publisher));
        for publisher in last {
            let received = received.iter().enumerate().filter(|(number, _)| survives(*number));
            let least = received.map(|(_, received)| received[publisher]).min().expect("some stay");
            assert!(least >= sent[publisher], "{least} of {} were received", sent[publisher]);
        }
    }
}

#[test]
fn each_subscriber_receives_each_message_once_in_publisher_order() {
    run_publish_load(false);
}

#[test]
fn each_subscriber_of_a_surviving_node_receives_all_while_another_is_killed() {
    run_publish_load(true);
}

/// Kills the node of a client in the middle of a pipeline of transactions that each publish.
fn kill_publishing_transactions(args: &str) {
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).args(args));
    cluster.await_settled();
    let (mut publisher, mut subscriber) = (cluster.client(1), cluster.client(2));
    subscribe(&mut subscriber, "news");
    let txn = |n| format!("MULTI\r\nSET k{n} 1\r\nPUBLISH news {n}\r\nEXEC\r\n");
    publisher.send_raw((0..1_000).map(txn).collect::<String>().as_bytes()).expect("it is sent");
    let mut answered = Vec::new();
    for number in 0..1_000 {
        if number == 200 {
            cluster.kill(1);
        }
        match (0..4).map(|_| publisher.receive()).last() {
            Some(Ok(Value::Array(_))) => answered.push(number),
            Some(Ok(error)) => assert!(error.error_code().is_some(), "{error:?}"),
            _ => break,
        }
    }
    assert!(answered.len() >= 100, "only {} transactions succeeded", answered.len());
    let mut received = Vec::new();
    while received.last() < answered.last() {
        let message = subscriber.receive().expect("each answered message arrives");
        let text = String::from_utf8_lossy(message.last_string().expect("a message"));
        received.push(text.parse().expect("a number"));
    }
    assert!(received.is_sorted_by(|one, next| one < next), "{received:?}");
    answered.retain(|number| !received.contains(number));
    assert!(answered.is_empty(), "{answered:?} are lost");
}

#[test]
fn messages_of_answered_transactions_survive_a_kill() {
    kill_publishing_transactions("");
}

#[test]
fn messages_of_answered_transactions_in_shards_survive_a_kill() {
    kill_publishing_transactions("--level linear");
}

#[test]
fn only_subscribers_of_a_killed_node_miss_messages() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let mut subscribers = [1, 2, 3].map(|node| cluster.client(node));
    subscribers.iter_mut().for_each(|subscriber| subscribe(subscriber, "news"));
    let mut publisher = cluster.client(1);
    for number in 0..600 {
        if number == 200 {
            cluster.kill(3);
        }
        if number == 400 {
            cluster.restart(3);
            cluster.await_settled();
            subscribers[2] = cluster.client(3);
            subscribe(&mut subscribers[2], "news");
        }
        let received = call(&mut publisher, &["PUBLISH", "news", &number.to_string()]);
        if !(200..400).contains(&number) {
            assert_eq!(received, Value::Integer(3), "message {number}");
        }
    }
    for (number, subscriber) in subscribers.iter_mut().enumerate() {
        for message in if number == 2 { 400..600 } else { 0..600 } {
            let expected = array(&["message", "news", &message.to_string()]);
            assert_eq!(subscriber.receive().unwrap(), expected, "at n{}", number + 1);
        }
    }
}

#[test]
fn subscriptions_are_resynced_when_a_partition_heals() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 1).cuttable());
    cluster.await_settled();
    let (mut early, mut late) = (cluster.client(3), cluster.client(3));
    subscribe(&mut early, "early");
    cluster.partition(&[1, 2], &[3]);
    let mut publisher = cluster.client(1);
    let publish = |publisher: &mut Client, channel: &str, count: i64| {
        until(&format!("{channel} has {count} subscribers"), WITHIN, || {
            match call(publisher, &["PUBLISH", channel, "hello"]) {
                Value::Integer(received) if received == count => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    publish(&mut publisher, "early", 0);
    subscribe(&mut late, "late");
    cluster.heal();
    publish(&mut publisher, "late", 1);
    publish(&mut publisher, "early", 1);
    for (subscriber, channel) in [(&mut early, "early"), (&mut late, "late")] {
        assert_eq!(subscriber.receive().unwrap(), array(&["message", channel, "hello"]));
    }
}

#[test]
fn publishes_of_one_connection_stay_ordered_across_multi_and_eval() {
    let cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let coordinator = coordinator(&mut cluster.client(1), "key");
    let [publishing, subscribing] = [coordinator % 3 + 1, (coordinator + 1) % 3 + 1];
    let mut subscriber = cluster.client(subscribing);
    subscribe(&mut subscriber, "news");
    let mut publisher = cluster.client(publishing);
    let script = "redis.call('SET', KEYS[1], ARGV[1]) redis.call('PUBLISH', 'news', ARGV[1])";
    for round in 0..200 {
        let numbers = [0, 1, 2, 3].map(|way| (round * 4 + way).to_string());
        publisher.send(&["PUBLISH", "news", &numbers[0]]).unwrap();
        publisher.send(&["MULTI"]).unwrap();
        publisher.send(&["SET", "key", &numbers[1]]).unwrap();
        publisher.send(&["PUBLISH", "news", &numbers[1]]).unwrap();
        publisher.send(&["EXEC"]).unwrap();
        publisher.send(&["PUBLISH", "news", &numbers[2]]).unwrap();
        publisher.send(&["EVAL", script, "1", "key", &numbers[3]]).unwrap();
    }
    for message in 0..800 {
        let expected = array(&["message", "news", &message.to_string()]);
        assert_eq!(subscriber.receive().unwrap(), expected);
    }
    let exec = Value::Array(vec![Value::ok(), Value::Integer(1)]);
    for _ in 0..200 {
        let replies = [(); 7].map(|()| publisher.receive().unwrap());
        assert_eq!([&replies[0], &replies[4]], [&Value::Integer(1), &exec]);
    }
}

#[test]
fn slow_subscriber_is_disconnected_without_delaying_others() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let mut publisher = cluster.client(1);
    let set = |publisher: &mut Client, limit| {
        let set = ["CONFIG", "SET", "client-output-buffer-limit", limit];
        assert_eq!(call(publisher, &set), Value::ok());
    };
    for limit in ["pubsub 2mb 0 0", "pubsub 0 2mb 1"] {
        set(&mut publisher, limit);
        let (mut slow, mut quick) = (cluster.client(1), cluster.client(1));
        subscribe(&mut slow, "news");
        subscribe(&mut quick, "news");
        let text = "x".repeat(100_000);
        until("the slow one is gone", WITHIN, || {
            let Value::Integer(received) = call(&mut publisher, &["PUBLISH", "news", &text]) else {
                panic!("no number")
            };
            let message = quick.receive().expect("a message");
            assert_eq!(message, array(&["message", "news", &text]));
            if received == 1 { Ok(()) } else { Err(format!("{received} subscribers")) }
        });
        assert!(slow.receive_until_closed().expect("it ends").len() > 100_000);
    }
}

#[test]
fn late_reader_receives_all_messages() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let (mut publisher, mut late) = (cluster.client(1), cluster.client(1));
    subscribe(&mut late, "news");
    // More than the socket buffers hold, in short and long messages.
    let texts: Vec<String> =
        (0..3_000).map(|number| format!("{number}").repeat(1 + number % 4 * 1_500)).collect();
    let messages = texts.iter().map(|text| vec!["PUBLISH", "news", text]);
    for received in publisher.pipeline(messages).expect("answers") {
        assert_eq!(received, Value::Integer(1));
    }
    for text in &texts {
        assert!(late.receive().unwrap() == array(&["message", "news", text]), "{:.9}", text);
    }
}

#[test]
fn subscriber_is_listed_and_can_be_killed() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let (mut other, mut subscriber) = (cluster.client(1), cluster.client(1));
    subscribe(&mut subscriber, "a");
    call(&mut subscriber, &["PSUBSCRIBE", "a*"]);
    call(&mut subscriber, &["SSUBSCRIBE", "a"]);
    let listed = call(&mut other, &["CLIENT", "LIST", "TYPE", "pubsub"]).text();
    assert_eq!(listed.matches("id=").count(), 1, "{listed}");
    assert!(listed.contains(" flags=P db=0 sub=1 psub=1 ssub=1 "), "{listed}");
    let info = |other: &mut Client, section, field| other.info(section, field).expect("INFO");
    for field in ["pubsub_channels", "pubsub_patterns", "pubsubshard_channels"] {
        assert_eq!(info(&mut other, "stats", field), "1", "{field}");
    }
    assert_eq!(info(&mut other, "clients", "pubsub_clients"), "1");
    assert_eq!(call(&mut other, &["CLIENT", "KILL", "TYPE", "pubsub"]), Value::Integer(1));
    assert_eq!(subscriber.receive_until_closed().expect("it ends"), b"");
    until("no client is subscribed", WITHIN, || {
        match info(&mut other, "stats", "pubsub_channels").as_str() {
            "0" => Ok(()),
            count => Err(count.to_owned()),
        }
    });
}

#[test]
fn messages_arrive_while_blocked_and_after_earlier_replies() {
    let cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    let mut publisher = cluster.client(1);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        call(&mut client, &["HELLO", "3"]);
        subscribe(&mut client, "news");
        client.send(&["SET", "before", "1"]).unwrap();
        client.send(&["BLPOP", "list", "0"]).unwrap();
        assert_eq!(client.receive().unwrap(), Value::ok());
        call(&mut publisher, &["PUBLISH", "news", "hello"]);
        let Value::Push(message) = client.receive().unwrap() else { panic!("no push") };
        assert_eq!(message, ["message", "news", "hello"].map(Value::bulk));
        call(&mut publisher, &["RPUSH", "list", "x"]);
        assert_eq!(client.receive().unwrap(), array(&["list", "x"]));
    }
}
