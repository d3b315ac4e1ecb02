//! Streams: blocking reads at each level, partitions, restarts and paging.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(30);

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

/// The values of the field `f` anywhere in a reply.
fn values(reply: &Value) -> Vec<String> {
    match reply {
        Value::Array(items) if items.first() == Some(&Value::bulk("f")) => vec![text(&items[1])],
        Value::Array(items) => items.iter().flat_map(values).collect(),
        _ => Vec::new(),
    }
}

fn run_until_accepted(client: &mut Client, words: &str) -> Value {
    until("it is accepted", SOON, || match run(client, words) {
        reply if reply.error_code().is_some() => Err(format!("{words}: {reply:?}")),
        reply => Ok(reply),
    })
}

/// Returns a client of `node` whose command waits at its coordinator.
fn blocked(cluster: &Cluster, nodes: usize, node: usize, words: &str) -> Client {
    let waits_at = |node| cluster.client(node).info("clients", "coordinated_waits").unwrap();
    let waits = || (1..=nodes).map(|node| waits_at(node).parse::<usize>().unwrap()).sum::<usize>();
    let (before, mut client) = (waits(), cluster.client(node));
    client.send(&words.split(' ').collect::<Vec<_>>()).expect("open");
    until("the request waits", SOON, || match waits() {
        now if now > before => Ok(()),
        now => Err(format!("{now} wait")),
    });
    client
}

#[track_caller]
fn received(client: &mut Client) -> Value {
    client.receive().expect("an answer")
}

fn check_blocking_reads(options: Options, nodes: usize) {
    let cluster = Cluster::with(options.together());
    for node in 1..=nodes {
        let mut writer = cluster.client(node % nodes + 1);
        let blocked = |words: &str| blocked(&cluster, nodes, node, words);
        run_until_accepted(&mut writer, "DEL s other");
        run(&mut writer, "XADD s 1 f old");
        run(&mut writer, "XGROUP CREATE s g $");
        let mut far = blocked("XREAD BLOCK 0 STREAMS s 9");
        let mut at_end = blocked("XREAD BLOCK 0 STREAMS other s $ $");
        let mut consumers =
            [1, 2, 3].map(|nth| blocked(&format!("XREADGROUP GROUP g c{nth} BLOCK 0 STREAMS s >")));

        let waits_at = |node| cluster.client(node).info("clients", "coordinated_waits").unwrap();
        assert_eq!((1..=nodes).filter(|&node| waits_at(node) != "0").count(), 1, "one coordinator");

        // A reader that stays blocked holds up no other.
        run(&mut writer, "XADD s 2 f new");
        assert_eq!(values(&received(&mut at_end)), ["new"]);
        writer.call(&["EVAL", "redis.call('XADD', 's', '10', 'f', 'last')", "0"]).unwrap();
        assert_eq!(values(&received(&mut far)), ["last"]);
        until("both entries are delivered", SOON, || match run(&mut writer, "XPENDING s g") {
            Value::Array(summary) if summary[0] == Value::Integer(2) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        assert!(run(&mut writer, "XINFO CONSUMERS s g").text().contains("c3"));
        run(&mut writer, "XGROUP DESTROY s g");
        let outcome = |reply: Value| reply.error_code().map_or(values(&reply).concat(), Into::into);
        let outcomes = consumers.each_mut().map(|consumer| outcome(received(consumer)));
        assert_eq!(outcomes, ["new", "last", "NOGROUP"]);

        // Without BLOCK, or in a transaction, nothing waits; with a timeout, not for ever.
        assert_eq!(run(&mut far, "XREAD STREAMS s other $ $"), Value::NilArray);
        assert_eq!(run(&mut far, "XREAD BLOCK 20 STREAMS s $"), Value::NilArray);
        run(&mut far, "MULTI");
        run(&mut far, "XREAD BLOCK 0 STREAMS s $");
        assert_eq!(run(&mut far, "EXEC"), Value::Array(vec![Value::NilArray]));

        // A consumer learns that its stream is gone. A plain reader waits for the next one.
        let mut reader = blocked("XREAD BLOCK 0 STREAMS s $");
        for removal in ["DEL s", "FLUSHALL", "MULTI,FLUSHDB,EXEC", "PEXPIRE s 20"] {
            run(&mut writer, "XGROUP CREATE s g $ MKSTREAM");
            let mut consumer = blocked("XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
            for words in removal.split(',') {
                assert_eq!(run(&mut writer, words).error_code(), None, "{words}");
            }
            assert_eq!(consumer.receive().expect(removal).error_code(), Some("NOGROUP"));
        }
        for words in ["SET s text", "DEL s", "XADD s 11 f again"] {
            run(&mut writer, words);
        }
        assert_eq!(values(&received(&mut reader)), ["again"]);

        run(&mut reader, "CONFIG SET slowlog-log-slower-than 0");
        until("SLOWLOG lists a wait after the write that ended it", SOON, || {
            run(&mut reader, "SLOWLOG RESET");
            let mut waiter = blocked("XREAD BLOCK 0 STREAMS s $");
            run(&mut reader, "XADD s * f logged");
            received(&mut waiter);
            let newest_first = run(&mut reader, "SLOWLOG GET 100").text();
            let places = newest_first.find("XREAD").zip(newest_first.find("XADD"));
            // The coordinator may not have the new threshold yet.
            places
                .map(|(wait, write)| assert!(wait < write, "{newest_first}"))
                .ok_or("one is missing".to_owned())
        });
    }
}

/// No write follows the deliveries, so only time can end these waits.
fn check_blocking_claims(options: Options, nodes: usize) {
    let cluster = Cluster::with(options.together());
    for node in 1..=nodes {
        let mut writer = cluster.client(node % nodes + 1);
        let read = |consumer: &str, option: &str| {
            let words = format!("XREADGROUP GROUP g {consumer} BLOCK 0 {option} STREAMS s >");
            blocked(&cluster, nodes, node, &words)
        };
        run_until_accepted(&mut writer, "DEL s");
        run(&mut writer, "XGROUP CREATE s g $ MKSTREAM");
        let [mut first, mut plain] = ["first", "plain"].map(|name| read(name, "COUNT 1"));
        let mut patient = read("patient", "CLAIM 3600000");
        let [mut second, mut third] = ["second", "third"].map(|name| read(name, "CLAIM 200"));
        run(&mut writer, "XADD s 1 f job");
        assert_eq!(values(&received(&mut first)), ["job"]);
        for (consumer, deliveries) in [(&mut second, 1), (&mut third, 2)] {
            let lines = received(consumer).lines();
            let number = |line: &String| line.trim().strip_prefix(':')?.parse::<i64>().ok();
            let numbers: Vec<_> = lines.iter().filter_map(number).collect();
            assert!(numbers[0] >= 200 && numbers[1..] == [deliveries], "{lines:?}");
        }

        // A change of its idle time makes an entry claimable too, and new entries go in turn.
        let mut last = read("last", "CLAIM 3600000");
        run(&mut writer, "XCLAIM s g first 0 1 IDLE 3600000");
        assert_eq!(values(&received(&mut patient)), ["job"]);
        for (consumer, value) in [(&mut plain, "next"), (&mut last, "final")] {
            run(&mut writer, &format!("XADD s * f {value}"));
            assert_eq!(values(&received(consumer)), [value]);
        }
    }
}

#[test]
fn blocked_consumers_claim_entries_that_become_idle_at_each_level() {
    simulate(|| {
        check_blocking_claims(Options::new(1, 1, 1, 1), 1);
        check_blocking_claims(Options::new(3, 3, 1, 2), 3);
        check_blocking_claims(Options::new(3, 3, 2, 2), 3);
        check_blocking_claims(Options::new(3, 3, 2, 2).args("--level linear"), 3);
    });
}

#[test]
fn blocking_reads_work_on_one_node() {
    simulate(|| {
        check_blocking_reads(Options::new(1, 1, 1, 1), 1);
    });
}

#[test]
fn blocking_reads_work_through_each_node_at_each_level() {
    simulate(|| {
        check_blocking_reads(Options::new(3, 3, 1, 2), 3);
        check_blocking_reads(Options::new(3, 3, 2, 2), 3);
        check_blocking_reads(Options::new(3, 3, 2, 2).args("--level linear"), 3);
    });
}

#[test]
fn group_delivers_the_entries_of_both_sides_after_a_partition() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1).together().cuttable());
        let (mut minority, mut majority) = (cluster.client(1), cluster.client(2));
        run(&mut minority, "KV.QUORUM W 3");
        assert_eq!(run_until_accepted(&mut minority, "XGROUP CREATE s g $ MKSTREAM"), Value::ok());
        let mut minority = cluster.client(1);
        cluster.partition(&[1], &[2, 3]);
        // A write that n2 still forwarded to n1 would be uncertain, and close its connection.
        until("n2 has noticed", SOON, || match majority.info("peers", "connected_peers") {
            Ok(count) if count == "1" => Ok(()),
            other => Err(format!("{other:?}")),
        });
        run_until_accepted(&mut minority, "XADD s 5 f minority");
        for words in ["XADD s 5 f twin", "XADD s 9 f majority"] {
            run_until_accepted(&mut majority, words);
        }
        let read = "XREADGROUP GROUP g c NOACK STREAMS s >";
        assert_eq!(values(&run(&mut majority, read)), ["twin", "majority"]);

        cluster.heal();
        let mut client = cluster.client(3);
        until("both sides are merged", SOON, || match run(&mut client, "XLEN s") {
            Value::Integer(3) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let late = until("the late entry is delivered", SOON, || {
            Some(values(&run(&mut client, read)))
                .filter(|all| !all.is_empty())
                .ok_or("none".to_owned())
        });
        assert_eq!(late, ["minority"]);
        assert_eq!(run(&mut client, read), Value::NilArray);
        let twins: BTreeSet<_> = values(&run(&mut client, "XRANGE s 5 5")).into_iter().collect();
        assert_eq!(twins, ["minority", "twin"].map(str::to_owned).into());
    });
}

#[test]
fn stream_larger_than_memory_survives_rewrite_restart_and_trim() {
    simulate(|| {
        const COUNT: usize = 24_000;
        let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 8mb"));
        let (mut client, mut rng) = (cluster.client(1), fastrand::Rng::with_seed(1));
        let noise: String = (0..500).map(|_| rng.alphanumeric()).collect();
        let value = |nth: usize| format!("{nth}:{noise}");
        for first in (1..=COUNT).step_by(1_000) {
            let add =
                |nth: usize| ["XADD", "s", &nth.to_string(), "f", &value(nth)].map(str::to_owned);
            let replies =
                client.pipeline((first..first + 1_000).map(|nth| add(nth).to_vec())).unwrap();
            assert!(
                replies.iter().all(|reply| reply.error_code().is_none()),
                "{:?}",
                replies.last()
            );
        }
        run(&mut client, "XGROUP CREATE s g 100");
        assert_eq!(
            values(&run(&mut client, "XREADGROUP GROUP g c COUNT 1 STREAMS s >")),
            [value(101)]
        );
        run(&mut client, "BGREWRITEAOF");
        until("the log is rewritten, and chunks are on disk", SOON, || {
            let [busy, paged] = ["aof_rewrite_in_progress", "paged_bytes"]
                .map(|name| client.info("all", name).unwrap());
            if busy == "0" && paged != "0" { Ok(()) } else { Err(format!("{busy}, {paged}")) }
        });
        cluster.kill(1);
        cluster.restart(1);

        let mut client = cluster.client(1);
        assert_eq!(values(&run(&mut client, "XREADGROUP GROUP g c STREAMS s 0")), [value(101)]);
        assert_eq!(
            values(&run(&mut client, "XREADGROUP GROUP g c COUNT 1 STREAMS s >")),
            [value(102)]
        );
        let backwards: Vec<_> = (8_001..=9_000).rev().map(value).collect();
        assert_eq!(values(&run(&mut client, "XREVRANGE s 9000 - COUNT 1000")), backwards);
        assert_eq!(run(&mut client, "XTRIM s MINID 20001"), Value::Integer(20_000));
        cluster.kill(1);
        cluster.restart(1);
        let rest: Vec<_> = (20_001..=COUNT).map(value).collect();
        assert_eq!(values(&run(&mut cluster.client(1), "XRANGE s - +")), rest);
    });
}

#[test]
fn long_stream_is_compressed_and_stays_whole_under_a_later_memory_limit() {
    simulate(|| {
        const ENTRIES: usize = 60_000;
        let mut cluster = Cluster::start(1, 1, 1, 1);
        let mut client = cluster.client(1);
        let (padding, mut sum) = ("p".repeat(100), 0);
        let add = |nth: usize| {
            ["XADD", "s", &nth.to_string(), "f", &nth.to_string(), &padding, "v"]
                .map(str::to_owned)
                .to_vec()
        };
        client.pipeline((1..=ENTRIES).map(add)).expect("answers");
        let await_memory = |client: &mut Client, field: &str, is_right: fn(usize) -> bool| {
            until(field, SOON, || match client.info("memory", field).unwrap().parse().unwrap() {
                bytes if is_right(bytes) => Ok(()),
                bytes => Err(format!("{bytes} bytes")),
            });
        };
        await_memory(&mut client, "used_memory", |bytes| bytes < ENTRIES * 40);
        assert_eq!(run(&mut client, "XDEL s 30000"), Value::Integer(1));
        run(&mut client, "CONFIG SET maxmemory 100mb");
        await_memory(&mut client, "paged_bytes", |bytes| bytes > ENTRIES * 5);
        for is_restarted in [false, true] {
            if is_restarted {
                cluster.kill(1);
                cluster.restart(1);
            }
            let all = values(&run(&mut cluster.client(1), "XRANGE s - +"));
            sum += all.iter().map(|value| value.parse::<usize>().unwrap()).sum::<usize>();
        }
        assert_eq!(sum, ENTRIES * (ENTRIES + 1) - 2 * 30_000);
    });
}

#[test]
fn group_delivers_entries_whose_chosen_ids_were_used_on_the_other_side() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
        let run_all = |node: usize, lines: &str| {
            let client = &mut cluster.client(node);
            let lines = lines.split("; ").map(|line| format!("KV.QUORUM W 1 {line}"));
            lines.map(|line| run_until_accepted(client, &line)).last().expect("a line")
        };
        run_all(1, "XGROUP CREATE twin g 0 MKSTREAM; XGROUP CREATE reset g 0 MKSTREAM");
        run_all(1, "XADD reset 900 f old");
        cluster.await_settled();
        cluster.partition(&[1], &[2, 3]);
        thread::sleep(Duration::from_secs(10));
        run_all(2, "XADD twin 7 f b; XREADGROUP GROUP g c STREAMS twin >");
        run_all(2, "DEL reset; XGROUP CREATE reset g 0 MKSTREAM");
        run_all(1, "XADD twin 7 f a; XREADGROUP GROUP g c STREAMS reset >");
        cluster.heal();
        thread::sleep(Duration::from_secs(10));
        let twin = run_all(3, "XACKDEL twin g IDS 1 7; XREADGROUP GROUP g c STREAMS twin >");
        assert_eq!(values(&twin), ["a"]);
        for id in ["1", "2", "901"] {
            let lines = format!("XADD reset {id} f {id}; XREADGROUP GROUP g c STREAMS reset >");
            assert_eq!(values(&run_all(3, &lines)), [id]);
        }
    });
}
