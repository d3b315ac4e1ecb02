//! What commands answer whose keys lie in several shards. `scripts/compare_replies.py` compares
//! many more with Redis.

use std::collections::BTreeSet;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{WITHIN, await_keyspaces_active, create_keyspace};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::{ask, await_reply, sharded, show, start};

const CROSSSLOT: &str = "-CROSSSLOT Keys in request don't hash to the same slot";
const WRONGTYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

/// Commands that write at most one key.
const ONE_WRITTEN: &[(&str, &str)] = &[
    ("SADD a 1 2; SADD b 2 3; SINTER a b", "[2]"),
    ("SDIFF a b c", "[1]"),
    ("SUNIONSTORE c a b; SCARD c", ":3"),
    ("ZADD d 5 2; ZUNIONSTORE d 2 d a WEIGHTS 2 1; ZRANGE d 0 -1 WITHSCORES", "[1 1 2 11]"),
    ("SET b x; SUNION a b", WRONGTYPE),
    ("EXPIRE a 1000; COPY a b REPLACE; PERSIST b", ":1"),
    ("DEL a b c d; PFADD a x y; PFADD b y z; PFMERGE c a b; PFCOUNT c d", ":3"),
    ("SET a ab; SET b ad; BITOP AND c a b; GET c", "a`"),
    ("LCS a b", "a"),
    ("DEL a b c; RPUSH b 1 2; RPUSH c 3; BLPOP a b c 0", "[b 1]"),
    ("LMPOP 3 a c b LEFT COUNT 5", "[c [3]]"),
    ("BRPOP a c 0.05", "nil"),
    ("DEL b d; XADD a 1-1 f v; XADD b 2-1 f w; XREAD STREAMS a d b 1 0 5", "[[a [[1-1 [f v]]]]]"),
    ("SET d x; XREAD BLOCK 1 STREAMS d a 0 x", WRONGTYPE),
    (
        "XREAD BLOCK 1 STREAMS a d x 0",
        "-ERR Invalid stream ID specified as stream command argument",
    ),
    ("DEL d; XREAD BLOCK x STREAMS a d 0 0", "-ERR timeout is not an integer or out of range"),
    ("DEL a b; EVAL return(1) 2 a b", CROSSSLOT),
];

/// Requests that write several keys.
const SEVERAL_WRITTEN: &[(&str, &str)] = &[
    ("MSETNX a 1 b 2", ":1"),
    ("MSETNX c 3 b 9; MGET a b c", "[1 2 nil]"),
    ("EXPIRE a 1000; RENAME a c; MULTI; PERSIST c; MGET a c; EXEC", "[:1 [nil 1]]"),
    ("RENAME a b", "-ERR no such key"),
    ("RPUSH a x y; LMOVE a b LEFT LEFT", WRONGTYPE),
    ("LMOVE a d LEFT LEFT; MULTI; LRANGE a 0 -1; LRANGE d 0 -1; EXEC", "[[y] [x]]"),
    ("DEL a b c d", ":4"),
    (
        "MULTI; SADD a 1; SMOVE a b 1; SUNIONSTORE c a b; INCR b; PING; EXEC",
        "[:1 :1 :1 WRONG +PONG]",
    ),
    ("WATCH c d; SET d 1; MULTI; DEL b; DEL c; EXEC", "nil"),
    ("WATCH c d; MULTI; DEL b; DEL c; EXEC", "[:1 :1]"),
    ("DEL d; DBSIZE", ":0"),
];

fn check_replies(cluster: &Cluster, nodes: usize, cases: &[(&str, &str)]) {
    for node in 1..=nodes {
        let client = &mut cluster.client(node);
        for (commands, expected) in cases {
            let expected = expected.replace(" WRONG ", &format!(" {WRONGTYPE} "));
            assert_eq!(ask(client, commands), expected, "{commands}, at n{node}");
        }
    }
}

fn spread(level: &str) -> Cluster {
    let cluster = Cluster::with(Options::new(5, 3, 2, 2).args(&format!("--vnodes 16 {level}")));
    cluster.await_settled();
    cluster
}

#[test]
fn commands_that_write_one_key_take_any_slots() {
    simulate(|| {
        let cluster = spread("");
        check_replies(&cluster, 5, ONE_WRITTEN);
        for commands in ["RENAME a b", "MSETNX a 1 b 2", "MULTI; SUNION a b; EXEC", "WATCH a b"] {
            let reply = ask(&mut cluster.client(1), commands);
            assert!(reply.contains(&CROSSSLOT[1..]), "{commands}: {reply}");
        }
    });
}

#[test]
fn all_commands_take_any_shards_at_level_linear() {
    simulate(|| {
        let cluster = start(sharded(5));
        check_replies(&cluster, 5, ONE_WRITTEN);
        check_replies(&cluster, 5, SEVERAL_WRITTEN);
    });
}

#[test]
fn pipeline_over_the_shards_of_one_leader_is_answered_in_order() {
    simulate(|| {
        let cluster = start(Options { n: 1, r: 1, w: 1, ..sharded(1) });
        let client = &mut cluster.client(1);
        let commands = "SET a 1; INCR b; GET a; PING; INCR a; MULTI; INCR c; PUBLISH c 1; EXEC; \
            LPUSH b 1; MULTI; INCR d; INCR d; EXEC; MGET a d; GET c; INCR b";
        let commands = commands.split("; ").map(|it| Vec::from_iter(it.split(' ')));
        let replies = client.pipeline(commands).expect("the replies");
        assert_eq!(
            Vec::from_iter(replies.iter().map(show)).join(" "),
            format!(
                "+OK :1 1 +PONG :2 +OK +QUEUED +QUEUED [:1 :0] {WRONGTYPE} +OK +QUEUED +QUEUED [:1 :2] [2 2] 1 :2"
            )
        );
    });
}

#[test]
fn keymiss_is_announced_for_the_keys_that_a_command_reads() {
    simulate(|| {
        for is_linear in [false, true] {
            let cluster = if is_linear { start(sharded(3)) } else { spread("") };
            let (client, subscriber) = (&mut cluster.client(1), &mut cluster.client(2));
            ask(subscriber, "SUBSCRIBE __keyevent@0__:keymiss");
            await_reply(&cluster, 1, "PUBLISH __keyevent@0__:keymiss start", ":1");
            assert!(show(&subscriber.receive().expect("a message")).ends_with(" start]"));
            ask(client, "CONFIG SET notify-keyspace-events Em; SET a x; SADD d 1");
            // The wrong type of `a` ends the first command before it reads `b`.
            let mut cases = vec![("SUNION a b; SUNION d c", "c"), ("COPY b c", "b")];
            // Nor does a transaction read `c` after a key of another shard has failed its WATCH.
            cases.extend(is_linear.then_some(("WATCH a; SET a y; MULTI; GET c; EXEC; GET b", "b")));
            // An XREAD ends at `a` too.
            cases.push(("XREAD STREAMS b a c 0 0 0", "b"));
            cases.push(("XREAD BLOCK 10 STREAMS d c 0 $; GET e", "e"));
            cases.extend(
                is_linear.then_some(("MULTI; SET f 1; XREAD STREAMS b a c 0 0 0; EXEC", "b")),
            );
            cases.push(("GET g", "g"));
            for (command, missed) in cases {
                ask(client, command);
                let event = show(&subscriber.receive().expect("an event"));
                assert_eq!(event, format!("[message __keyevent@0__:keymiss {missed}]"));
            }
        }
    });
}

#[test]
fn keymiss_in_a_transaction_keeps_its_place_among_the_events_of_its_key() {
    simulate(|| {
        let cluster =
            start(sharded(3).args("--level linear --vnodes 4 --notify-keyspace-events KAm"));
        let (client, subscriber) = (&mut cluster.client(1), &mut cluster.client(2));
        ask(subscriber, "SUBSCRIBE __keyspace@0__:b");
        for read in ["XREAD STREAMS c b 0 0", "SUNION c b", "MGET c b"] {
            ask(client, &format!("MULTI; {read}; SET b 1; DEL b; EXEC"));
            for event in ["keymiss", "set", "del"] {
                let message = show(&subscriber.receive().expect("an event"));
                assert_eq!(message, format!("[message __keyspace@0__:b {event}]"), "{read}");
            }
        }
    });
}

#[test]
fn request_cannot_leave_its_sharded_keyspace() {
    simulate(|| {
        let cluster = spread("");
        create_keyspace(&cluster, 1, "s: LEVEL linear LAYOUT spread");
        await_keyspaces_active(&cluster, &[1, 2, 3, 4, 5], 2);
        await_reply(&cluster, 2, "MSET s:{a} 1 s:{b} 2; MGET s:{a} s:{b}", "[1 2]");
        for commands in ["MGET s:{a} a", "COPY s:{a} b", "RENAME s:{a} {a}", "SUNION a s:{b}"] {
            let reply = ask(&mut cluster.client(3), commands);
            assert!(reply.starts_with("-CROSSSLOT Keys in request belong to different"), "{reply}");
        }
    });
}

/// Consumers at all nodes wait for the same three lists.
fn check_blocked_consumers(cluster: &Cluster) {
    const ITEMS: usize = 60;
    let consume = |node: usize| {
        let mut client = cluster.client(node);
        let pop = || Some(ask(&mut client, "BRPOP a b c 3")).filter(|reply| reply != "nil");
        Vec::from_iter(std::iter::from_fn(pop))
    };
    let pushed = |nth: usize| (["a", "b", "c"][nth * nth % 7 % 3], nth);
    let taken: Vec<String> = thread::scope(|scope| {
        let consumers = Vec::from_iter((1..=5).map(|node| scope.spawn(move || consume(node))));
        let producer = &mut cluster.client(1);
        for (key, item) in (0..ITEMS).map(pushed) {
            assert!(ask(producer, &format!("LPUSH {key} {item}")).starts_with(':'));
            thread::sleep(std::time::Duration::from_millis(fastrand::u64(..4).pow(3)));
        }
        consumers.into_iter().flat_map(|it| it.join().expect("no panic")).collect()
    });
    let expected = (0..ITEMS).map(pushed).map(|(key, item)| format!("[{key} {item}]"));
    assert_eq!((taken.len(), BTreeSet::from_iter(taken)), (ITEMS, expected.collect()));

    let reader = &mut cluster.client(2);
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "a", "b", "$", "$"]).expect("it is sent");
    until("it blocks", WITHIN, || {
        match &*cluster.client(2).info("clients", "blocked_clients").unwrap() {
            "0" => Err("no client is blocked".to_owned()),
            _ => Ok(()),
        }
    });
    let is_over = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(std::sync::atomic::Ordering::SeqCst) {
                ask(&mut cluster.client(3), "XADD b * f v");
            }
        });
        let _stop = crate::harness::StopOnDrop(&is_over);
        assert!(super::show(&reader.receive().expect("a reply")).starts_with("[[b [["));
    });
}

#[test]
fn blocked_consumers_take_each_element_once() {
    simulate(|| check_blocked_consumers(&spread("")));
}

#[test]
fn blocked_consumers_take_each_element_once_at_level_linear() {
    simulate(|| check_blocked_consumers(&start(sharded(5))));
}

#[test]
fn request_that_would_gather_too_much_is_refused() {
    simulate(|| {
        let level = ["", "--level linear"][fastrand::usize(..2)];
        let args = format!("--vnodes 4 --maxmemory 60mb {level}");
        let cluster = start(Options::new(3, 3, 2, 2).args(&args));
        let client = &mut cluster.client(1);
        for key in ["a", "b", "c"] {
            assert_eq!(ask(client, &format!("SETRANGE {key} 5999999 x")), ":6000000");
        }
        let reply = ask(client, "BITOP OR d a b c");
        assert!(
            reply.starts_with("-ERR the request would move more than 16777216 bytes"),
            "{reply}"
        );
        assert_eq!(ask(client, "EXISTS d"), ":0");
        assert_eq!(ask(client, "BITOP OR d a b"), ":6000000");
    });
}
