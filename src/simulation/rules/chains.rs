//! A pipeline through a node that does not coordinate travels in one piece, and keeps its order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::platform::{Instant, PREVIOUS_RELEASE_ON, thread};
use crate::simulation::seeds::simulate;
use crate::simulation::shards::show;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::{
    EVENTUAL, LEVELS, Level, ROUND_TRIP, WITHIN, random_text, run, run_each, settle,
    slow_down_links, start,
};

/// It names no key, so nothing but the pipeline's order relates it to other requests.
const SET_UNDECLARED: &str = "EVAL return(redis.call('SET',ARGV[1],ARGV[2])) 1 other";

fn count(cluster: &Cluster, node: usize, field: &str) -> usize {
    cluster.client(node).info("quorum", field).unwrap().parse().unwrap()
}

/// Sends all commands in one write.
fn send_all(client: &mut Client, commands: &[String]) {
    client.send_raw((commands.iter().map(|it| encode(it)).collect::<String>()).as_bytes()).unwrap();
}

fn encode(command: &str) -> String {
    let words = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", command.split(' ').count(), words.collect::<String>())
}

fn pipeline(client: &mut Client, commands: &[String]) -> Vec<Value> {
    send_all(client, commands);
    commands.iter().map(|_| client.receive().unwrap()).collect()
}

fn origin_of(level: Level, cluster: &Cluster) -> (usize, usize) {
    let coordinator = level.coordinator(cluster, 3);
    (coordinator, if coordinator == 3 { 2 } else { 3 })
}

/// Commands on a few keys, most of which depend on earlier ones.
fn random_commands(count: usize) -> Vec<String> {
    let draw = |_| {
        let (key, other, value) = (fastrand::u8(..6), fastrand::u8(..6), fastrand::u16(..));
        let commands = match fastrand::u8(..16) {
            0..3 => format!("GETRANGE k{key} 0 5"),
            3 => format!("SETRANGE k{key} 0 {value}"),
            4 => format!("{SET_UNDECLARED} s{key} {value}"),
            5 => format!("GET s{key}"),
            6 => format!("MGET s{key} s{other}"),
            7 => format!("DEL s{key}"),
            8 => format!("MULTI;INCR s{key};GETRANGE k{other} 0 5;EXEC"),
            9 => format!("RPUSH l{key} {value};RPOPLPUSH l{key} l{other}"),
            10 => format!("EVAL return{{redis.call('GET',KEYS[1]),{}}} 1 s{key}", value % 40),
            11 => format!("MULTI;{SET_UNDECLARED} s{key} {value};EXEC"),
            12 => format!("WATCH s{key};SET s{other} 1;MULTI;INCR s{other};EXEC"),
            13 => format!("SELECT {};DBSIZE;KEYS s{key};SELECT 0", other % 2),
            14 => format!("SCAN 0 MATCH s{key} COUNT 1000"),
            _ => format!("PING;RPUSH l{key} {value};BLPOP l{key} 1;DBSIZE"),
        };
        Vec::from_iter(commands.split(';').map(str::to_owned))
    };
    (0..count).flat_map(draw).collect()
}

#[test]
fn dependent_requests_through_another_node_share_a_round_trip() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let cluster = &level.start(3, "");
            settle();
            let (_, origin) = origin_of(level, cluster);
            let round = format!(
                "{SET_UNDECLARED} k 1;GET k;INCR k;MULTI;INCR k;PUBLISH c m;EXEC;EXISTS k;DEL k;\
                 RPUSH a x;RPOPLPUSH a b;MGET a b"
            );
            let commands = Vec::from_iter(round.split(';').map(str::to_owned).cycle().take(240));
            let mut client = cluster.client(origin);
            // The first call of a script runs on a thread of its own.
            let expected = pipeline(&mut client, &commands[..12]);
            slow_down_links();
            let (returned, began) = (count(cluster, origin, "chained_returned"), Instant::now());
            let replies = pipeline(&mut client, &commands);
            assert!(began.elapsed() < 4 * ROUND_TRIP, "{level:?}: {:?}", began.elapsed());
            replies.chunks(12).for_each(|replies| assert_eq!(replies, expected));
            assert_eq!(count(cluster, origin, "chained_returned"), returned);
        }
    });
}

/// Cold values, new scripts and quorum rounds make requests wait at the coordinator.
#[test]
fn pipeline_has_the_replies_of_single_commands_although_some_wait() {
    simulate(|| {
        for level in LEVELS {
            let cluster = &level.start(3, "--maxmemory 2mb");
            settle();
            let ((_, origin), commands) = (origin_of(level, cluster), random_commands(300));
            let [piped, single] = [60, 1].map(|size| {
                run(cluster, origin, "FLUSHALL");
                run_each(cluster, origin, 0..6, &format!("SET k# ------{}", random_text(600_000)));
                let mut client = cluster.client(origin);
                run(cluster, origin, "SCRIPT FLUSH");
                Vec::from_iter(commands.chunks(size).flat_map(|it| pipeline(&mut client, it)))
            });
            for (at, command) in commands.iter().enumerate() {
                assert_eq!(piped[at], single[at], "{level:?}, {at}: {command}");
            }
            let counts = ["chained", "chained_returned"].map(|it| count(cluster, origin, it) > 0);
            assert_eq!(counts, [level != Level::Quorum; 2], "{level:?}");
        }
    });
}

#[test]
fn pipeline_over_several_coordinators_keeps_its_order() {
    simulate(|| {
        for args in ["", "--level linear"] {
            let r = if args.contains("linear") { 2 } else { 1 };
            let cluster =
                &Cluster::with(Options::new(3, 3, r, 2).args(&format!("--vnodes 8 {args}")));
            settle();
            let mut client = cluster.client(1);
            let round = |nth: usize| {
                let key = format!("k{}", nth / 4);
                [format!("GET {key}"), format!("EVAL return(redis.call('INCR',KEYS[1])) 1 {key}")]
            };
            let replies = pipeline(&mut client, &Vec::from_iter((0..100).flat_map(round)));
            for replies in replies.chunks(8) {
                assert_eq!(show(&Value::Array(replies.to_vec())), "[nil :1 1 :2 2 :3 3 :4]");
            }
            assert!(count(cluster, 1, "chained") > 0);
        }
    });
}

/// Each GET must see the write before it, and never a later one.
fn run_rounds(level: Level, mut client: Client, key: &str, is_done: &AtomicBool) {
    for first in (1..).step_by(8).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let step = |nth: u64| {
            let set = if fastrand::bool() { SET_UNDECLARED } else { "SET" };
            [format!("{set} {key} {nth}"), format!("GET {key}")]
        };
        let replies = pipeline(&mut client, &Vec::from_iter((first..first + 8).flat_map(step)));
        for (nth, pair) in (first..).zip(replies.chunks(2)) {
            let seen = show(&pair[1]).parse::<u64>().ok();
            assert!(seen.is_none_or(|seen| seen <= nth), "{level:?}: {seen:?} before {nth}");
            if level == Level::Linear || pair[0] == Value::ok() && seen.is_some() {
                assert_eq!((&pair[0], seen), (&Value::ok(), Some(nth)), "{level:?}: {replies:?}");
            }
        }
        thread::sleep(Duration::from_millis(fastrand::u64(..20)));
    }
}

#[test]
fn pipeline_keeps_its_order_across_failovers() {
    simulate(|| {
        for level in LEVELS {
            let (mut cluster, is_done) = (level.start(3, ""), &AtomicBool::new(false));
            settle();
            let (_, origin) = origin_of(level, &cluster);
            slow_down_links();
            thread::scope(|scope| {
                for key in ["a", "b", "c", "d"] {
                    let client = Client::connect_within(cluster.address(origin), WITHIN).unwrap();
                    scope.spawn(move || run_rounds(level, client, key, is_done));
                }
                for round in 0..4 {
                    let victim = until("another node coordinates", WITHIN, || {
                        let victim = level.coordinator(&cluster, 3);
                        let moved = || show(&run(&cluster, origin, "KV.LINEAR TRANSFER"));
                        if victim == origin { Err(moved()) } else { Ok(victim) }
                    });
                    thread::sleep(Duration::from_millis(fastrand::u64(500..700)));
                    // Replies are lost although their requests have run.
                    if round % 2 == 0 {
                        cluster.stall(&[victim], &[origin]);
                        thread::sleep(Duration::from_millis(fastrand::u64(30..200)));
                    }
                    match round {
                        3 => assert!(cluster.terminate(victim).success()),
                        _ => cluster.kill(victim),
                    }
                    thread::sleep(Duration::from_secs(3));
                    cluster.heal();
                    cluster.restart(victim);
                    settle();
                }
                is_done.store(true, Ordering::Relaxed);
            });
            assert_eq!(count(&cluster, origin, "chained") > 0, level != Level::Quorum);
        }
    });
}

#[test]
fn listings_and_scripts_in_transactions_share_the_round_trip() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        let round = format!("MULTI;{SET_UNDECLARED} k 1;EXEC;SCAN 0;DBSIZE;DEL k;KEYS *;SCAN 99");
        let commands = Vec::from_iter(round.split(';').map(str::to_owned).cycle().take(80));
        let mut client = cluster.client(3);
        let expected = pipeline(&mut client, &commands[..8]);
        assert_eq!(show(&Value::Array(expected[3..7].to_vec())), "[[0 [k]] :1 :1 []]");
        slow_down_links();
        let began = Instant::now();
        pipeline(&mut client, &commands).chunks(8).for_each(|it| assert_eq!(it, expected));
        assert!(began.elapsed() < 4 * ROUND_TRIP, "{:?}", began.elapsed());
    });
}

#[test]
fn read_too_long_for_a_receipt_is_not_followed_by_a_write() {
    simulate(|| {
        let (mut cluster, text) = (Level::Linear.start(3, ""), random_text(100_000));
        settle();
        let (leader, origin) = origin_of(Level::Linear, &cluster);
        let mut client = Client::connect_within(cluster.address(origin), WITHIN).unwrap();
        client.run(&format!("SET long {text}")).unwrap();
        cluster.stall(&[leader], &[origin]);
        send_all(&mut client, &["GET long", "SET long new"].map(str::to_owned));
        thread::sleep(Duration::from_millis(200));
        cluster.kill(leader);
        assert!(client.receive().unwrap() == Value::bulk(text));
        assert_eq!(client.receive().unwrap(), Value::ok());
    });
}

#[test]
fn returned_writes_wait_for_the_end_of_a_pause() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        slow_down_links();
        let mut client = Client::connect_within(cluster.address(3), WITHIN).unwrap();
        let mut operator = cluster.client(3);
        // The first call of a script makes the coordinator return what follows.
        send_all(&mut client, &[format!("{SET_UNDECLARED} k 1"), "INCR k".to_owned()]);
        thread::sleep(ROUND_TRIP / 3);
        operator.run("CLIENT PAUSE 60000 WRITE").unwrap();
        settle();
        assert_eq!(show(&operator.run("GET k").unwrap()), "1");
        operator.run("CLIENT UNPAUSE").unwrap();
        assert_eq!([(); 2].map(|()| show(&client.receive().unwrap())), ["+OK", ":2"]);
    });
}

#[test]
fn returned_requests_are_checked_against_changed_rights() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        run(cluster, 3, "ACL SETUSER ann on nopass ~* +@all");
        let mut client = Client::connect_within(cluster.address(3), WITHIN).unwrap();
        pipeline(&mut client, &["AUTH ann any", "SELECT 1"].map(str::to_owned));
        slow_down_links();
        let commands = "EVAL return(1) 1 k;INCR k;MULTI;INCR k;EXEC;INCR own";
        send_all(&mut client, &Vec::from_iter(commands.split(';').map(str::to_owned)));
        thread::sleep(ROUND_TRIP / 3);
        // The pause keeps the requests until the change has arrived.
        cluster.client(3).run("CLIENT PAUSE 20000 WRITE").unwrap();
        run(cluster, 1, "ACL SETUSER ann resetkeys ~own");
        let replies = [(); 6].map(|()| client.receive().unwrap());
        assert_eq!([1, 4].map(|at| replies[at].error_code()), [Some("NOPERM"); 2], "{replies:?}");
        assert_eq!(replies[5], Value::Integer(1));
    });
}

#[test]
fn blocking_pops_of_a_full_list_are_served_although_they_end_early() {
    simulate(|| {
        for level in LEVELS {
            let cluster = &level.start(3, "");
            settle();
            let (coordinator, _) = origin_of(level, cluster);
            run_each(cluster, coordinator, 0..20, "RPUSH jobs #");
            let mut clients = Vec::from_iter((0..20).map(|_| cluster.client(coordinator)));
            slow_down_links();
            let commands = ["BLMOVE jobs done LEFT LEFT 0.05", "INCR n"].map(str::to_owned);
            clients.iter_mut().for_each(|client| send_all(client, &commands));
            clients.truncate(10);
            settle();
            let counts = ["LLEN done", "GET n"].map(|it| show(&run(cluster, coordinator, it)));
            assert_eq!(counts, [":20", "20"], "{level:?}");
        }
    });
}

#[test]
fn coordinator_of_the_previous_release_gets_no_chain() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![1]);
        let cluster = &start(3, EVENTUAL, "");
        settle();
        let commands = ["SET k 1", "GET k", "SET k 2", "GET k"].map(str::to_owned);
        let replies = pipeline(&mut cluster.client(3), &commands);
        assert_eq!(show(&Value::Array(replies)), "[+OK 1 +OK 2]");
        assert_eq!(count(cluster, 3, "chained"), 0);
    });
}

#[test]
fn requests_run_although_their_client_closes_without_reading() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        slow_down_links();
        let script = "EVAL return(redis.call('RPUSH',KEYS[1],1)) 1 list";
        let commands = [script, "PUBLISH news 1", "RPUSH list 1"].map(str::to_owned);
        send_all(&mut cluster.client(3), &Vec::from_iter(commands.into_iter().cycle().take(30)));
        settle();
        assert_eq!(run(cluster, 1, "LLEN list"), Value::Integer(20));
        assert_eq!(cluster.client(3).info("clients", "connected_clients").unwrap(), "1");
    });
}
