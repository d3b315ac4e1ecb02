//! A write through a node that stays up runs once and gets its reply, although its leader fails.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_runtime::simulator::locks::with_preemption;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::simulation::shards::{self, ask, leaders, sharded, show};
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_health, await_leader, connect, options, others, run, start, write,
};

/// One round of a producer, and the start of each reply. `@` is its tag and `#` the round.
const ROUND: [(&str, &str); 18] = [
    ("INCR @count", ":#"),
    ("SETNX @lock a", ":1"),
    ("SETNX @lock b", ":0"),
    ("GETDEL @lock", "a"),
    ("MULTI", "+OK"),
    ("INCR @txns", "+QUEUED"),
    ("RPUSH @jobs #", "+QUEUED"),
    ("PUBLISH @news #", "+QUEUED"),
    ("EXEC", "[:# "),
    ("GET @txns", "#"),
    ("XADD @log #-0 f v", "#-0"),
    ("RENAMENX @count @moved", ":1"),
    ("RENAMENX @moved @count", ":1"),
    ("EVAL return(redis.call('INCR',KEYS[1])) 1 @scripts", ":#"),
    ("MULTI", "+OK"),
    ("INCR @across", "+QUEUED"),
    ("INCR {}@", "+QUEUED"),
    ("EXEC", "[:# :#]"),
];

fn pause(ms: u64) {
    thread::sleep(Duration::from_millis(ms));
}

fn send(client: &mut Client, words: &str) {
    client.send(&Vec::from_iter(words.split(' '))).unwrap();
}

fn receive(client: &mut Client) -> String {
    show(&client.receive().unwrap())
}

/// The writes that `node` has recovered, resent and left uncertain.
fn counts(cluster: &Cluster, node: usize) -> [u64; 3] {
    ["recovered", "resent", "uncertain"].map(|name| {
        cluster.client(node).info("all", &format!("linear_writes_{name}")).unwrap().parse().unwrap()
    })
}

/// Runs rounds in which every reply is known beforehand.
fn run_rounds(clients: [Client; 4], tag: &str, is_done: &AtomicBool) {
    let [mut producer, mut popper, mut consumer, mut subscriber] = clients;
    ask(&mut producer, &format!("XGROUP CREATE {tag}log g 0 MKSTREAM"));
    ask(&mut subscriber, &format!("SUBSCRIBE {tag}news"));
    for round in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let fill = |text: &str| text.replace('@', tag).replace('#', &round.to_string());
        send(&mut popper, &fill("BLPOP @jobs 0"));
        send(&mut consumer, &fill("XREADGROUP GROUP g c BLOCK 0 NOACK STREAMS @log >"));
        pause(fastrand::u64(..80));
        ROUND.iter().for_each(|(words, _)| send(&mut producer, &fill(words)));
        for (words, expected) in ROUND {
            let reply = receive(&mut producer);
            assert!(reply.starts_with(&fill(expected)), "{}: {reply}", fill(words));
        }
        assert_eq!(receive(&mut popper), fill("[@jobs #]"));
        assert_eq!(receive(&mut consumer), fill("[[@log [[#-0 [f v]]]]]"));
        assert_eq!(receive(&mut subscriber), fill("[message @news #]"));
    }
}

fn await_all_healthy(cluster: &Cluster) {
    cluster.await_settled();
    pause(1_500);
}

/// Puts a leader through one of six faults.
fn fail(cluster: &mut Cluster, fault: usize, leader: usize, origin: usize) {
    let rest = Vec::from_iter((1..=cluster.member_addresses().len()).filter(|&it| it != leader));
    // Replies are lost although their writes commit.
    if fault == 0 || fault > 1 && fastrand::bool() {
        cluster.stall(&[leader], &[origin]);
        pause(fastrand::u64(30..100));
    }
    match fault {
        0 => cluster.kill(leader),
        1 => cluster.freeze(leader),
        2 => cluster.partition(&[leader], &rest),
        3 => [(&[leader][..], &rest[..]), (&rest, &[leader])]
            .iter()
            .for_each(|it| cluster.stall(it.0, it.1)),
        4 => cluster.partition(&[leader], &[origin]),
        _ => send(&mut cluster.client(leader), "KV.LINEAR TRANSFER"),
    }
    pause(if fault < 4 { 2_500 } else { 50 });
    cluster.heal();
    match fault {
        0 => cluster.restart(leader),
        1 => cluster.resume(leader),
        _ => {}
    }
}

fn assert_exact_through_faults(mut cluster: Cluster, origin: usize) {
    let is_done = &AtomicBool::new(false);
    await_all_healthy(&cluster);
    thread::scope(|scope| {
        for tag in ["{a}", "{b}", "{c}", "{d}"] {
            let clients = [(); 4].map(|()| connect(&cluster, origin));
            scope.spawn(move || run_rounds(clients, tag, is_done));
        }
        for fault in 0..6 {
            let leader = until("another node leads", WITHIN, || {
                let other =
                    leaders(&cluster, origin).into_iter().find(|it| ![0, origin].contains(it));
                other.ok_or_else(|| ask(&mut cluster.client(origin), "KV.LINEAR TRANSFER"))
            });
            pause(300);
            fail(&mut cluster, fault, leader, origin);
            await_all_healthy(&cluster);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    let [recovered, resent, uncertain] = counts(&cluster, origin);
    assert!(recovered > 0 && resent > 0 && uncertain == 0, "{recovered} {resent} {uncertain}");
}

#[test]
fn clients_of_a_replica_notice_no_fault_of_the_leader() {
    simulate(|| assert_exact_through_faults(start(options(3, "")).0, 3));
}

#[test]
fn clients_of_a_member_without_a_replica_notice_no_fault_of_the_leader() {
    simulate(|| {
        let options = Options::new(4, 3, 2, 2).together().args("--level linear --vnodes 8");
        let cluster = shards::start(options);
        let view = cluster.client(1).info("linear", "linear_group0").unwrap();
        let origin = (1..=4).find(|node| !view.contains(&format!("n{node}"))).unwrap();
        assert_exact_through_faults(cluster, origin);
    });
}

#[test]
fn clients_of_shards_notice_no_fault_of_a_leader() {
    simulate(|| assert_exact_through_faults(shards::start(sharded(3)), 3));
}

/// The first copy of a write arrives after the second has run, at a node that follows or leads again.
#[test]
fn delayed_write_is_neither_run_nor_passed_on() {
    simulate(|| {
        for leads_again in [false, true] {
            let (cluster, leader) = start(options(3, ""));
            let [origin, third] = others(leader);
            let mut client = connect(&cluster, origin);
            assert_eq!(ask(&mut client, "INCR key"), ":1");
            let transfer =
                |from| ["INCR other", "KV.LINEAR TRANSFER"].map(|it| run(&cluster, from, it));
            cluster.stall(&[origin], &[leader]);
            send(&mut client, "INCR key");
            transfer(leader);
            assert_eq!(receive(&mut client), ":2");
            if leads_again {
                cluster.stall(&[origin], &[third]);
                transfer(third);
                run(&cluster, leader, "INCR other");
            }
            cluster.heal();
            pause(1_000);
            assert_eq!(ask(&mut client, "GET key"), "2");
            assert_eq!(counts(&cluster, origin), [0, 1, 0]);
        }
    });
}

/// One survivor or both take seconds to persist a vote.
#[test]
fn slow_election_is_only_a_pause() {
    simulate(|| {
        for (slow_count, delay_ms) in [(2, 1_500), (1, 2_000)] {
            let (mut cluster, leader) = start(options(3, ""));
            let [origin, other] = others(leader);
            let (mut client, slow) = (connect(&cluster, origin), &[other, origin][..slow_count]);
            assert_eq!(ask(&mut client, "INCR count"), ":1");
            cluster.stall(&[leader], &[origin]);
            send(&mut client, "INCR count");
            pause(50);
            slow.iter().for_each(|&node| cluster.set_sync_delay_ms(node, delay_ms));
            cluster.kill(leader);
            pause(2_000);
            let mut later = connect(&cluster, origin);
            send(&mut later, "INCR other");
            pause(4_000);
            slow.iter().for_each(|&node| cluster.set_sync_delay_ms(node, 0));
            assert_eq!([receive(&mut client), receive(&mut later)], [":2", ":1"]);
            assert_eq!(counts(&cluster, origin), [1, 0, 0]);
        }
    });
}

#[test]
fn long_reply_of_a_write_without_changes_is_recovered() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let (mut client, long) = (connect(&cluster, others(leader)[0]), "a".repeat(400));
        assert_eq!(ask(&mut client, &format!("SET key {long}")), "+OK");
        cluster.stall(&[leader], &others(leader)[..1]);
        ["SET key b NX GET", "DEL key"].iter().for_each(|words| send(&mut client, words));
        pause(50);
        cluster.kill(leader);
        assert_eq!([receive(&mut client), receive(&mut client)], [&long[..], ":1"]);
    });
}

/// The transaction's reply is logged with the next write, and the read before it has none.
#[test]
fn read_that_runs_again_is_not_newer_than_the_transaction_behind_it() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let [origin, other] = others(leader);
        let mut client = connect(&cluster, origin);
        assert_eq!(ask(&mut client, "INCR key"), ":1");
        cluster.stall(&[leader], &[origin]);
        ["GET key", "MULTI", "GET key", "EXEC"].iter().for_each(|words| send(&mut client, words));
        pause(20);
        assert_eq!(ask(&mut connect(&cluster, other), "INCR key"), ":2");
        cluster.kill(leader);
        assert_eq!([(); 4].map(|()| receive(&mut client)), ["2", "+OK", "+QUEUED", "[2]"]);
    });
}

/// The thread of a later write is preempted while the session of the first is decided.
#[test]
fn later_write_does_not_overtake_a_resent_one() {
    simulate(|| {
        let (cluster, _) = start(options(3, ""));
        for round in 0..20 {
            let leader = await_health(&cluster, &ALL);
            let origin = others(leader)[0];
            let mut clients = Vec::from_iter((0..40).map(|_| connect(&cluster, origin)));
            let mut send_all = || {
                (0..)
                    .zip(&mut clients)
                    .for_each(|(nth, it)| send(it, &format!("INCR {round}:{nth}")));
                pause(1);
            };
            let mut operator = cluster.client(leader);
            run(&cluster, origin, "INCR other");
            cluster.stall(&[origin], &[leader]);
            send_all();
            run(&cluster, leader, "INCR other");
            with_preemption(Duration::from_millis(200), send_all);
            with_preemption(Duration::from_millis(10), || {
                send(&mut operator, "KV.LINEAR TRANSFER");
                for client in &mut clients {
                    assert_eq!([receive(client), receive(client)], [":1", ":2"]);
                }
            });
            cluster.heal();
        }
    });
}

#[test]
fn write_is_recovered_although_a_member_is_absent_since_its_origin_has_started() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let [origin, absent] = others(leader);
        [absent, origin].iter().for_each(|&node| cluster.kill(node));
        cluster.restart(origin);
        until("another node leads", WITHIN, || match await_leader(&cluster, &[leader, origin]) {
            current if current == leader => Ok(()),
            _ => Err(ask(&mut cluster.client(origin), "KV.LINEAR TRANSFER")),
        });
        let mut client = connect(&cluster, origin);
        assert_eq!(ask(&mut client, "INCR key"), ":1");
        cluster.stall(&[leader], &[origin]);
        send(&mut client, "INCR key");
        pause(20);
        cluster.partition(&[leader], &[origin]);
        cluster.heal();
        assert_eq!(receive(&mut client), ":2");
    });
}

/// With slow disks, the last writes are in the leader's open entry when their origin asks.
#[test]
fn leader_commits_its_log_before_it_answers_for_a_broken_link() {
    simulate(|| {
        let (cluster, leader) = start(options(3, "--request-timeout-ms 10000"));
        let mut client = connect(&cluster, others(leader)[0]);
        assert_eq!(ask(&mut client, "INCR key"), ":1");
        ALL.iter().for_each(|&node| cluster.set_sync_delay_ms(node, 450));
        for _ in 2..=5 {
            send(&mut client, "INCR key");
            pause(10);
        }
        cluster.partition(&[leader], &others(leader)[..1]);
        cluster.heal();
        (2..=5).for_each(|count| assert_eq!(receive(&mut client), format!(":{count}")));
        assert_eq!(ask(&mut client, "GET key"), "5");
    });
}

#[test]
fn pop_keeps_waiting_although_the_log_of_its_time_is_compacted() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let [origin, third] = others(leader);
        let mut client = connect(&cluster, origin);
        send(&mut client, "BLPOP jobs 0");
        write(&cluster, leader, 2, 1);
        await_health(&cluster, &ALL);
        for node in ALL {
            let oldest = || cluster.segments(node, "linear")[0].clone();
            let (before, _) = (oldest(), run(&cluster, node, "BGREWRITEAOF"));
            until("it is compacted", WITHIN, || (oldest() != before).then_some(()).ok_or(oldest()));
        }
        pause(1_000);
        cluster.kill(leader);
        await_leader(&cluster, &[origin, third]);
        run(&cluster, third, "RPUSH jobs one");
        assert_eq!(receive(&mut client), "[jobs one]");
    });
}

#[test]
fn stream_reader_continues_where_the_first_leader_has_begun() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let mut client = connect(&cluster, others(leader)[0]);
        assert_eq!(ask(&mut client, "XADD log 1 f v"), "1-0");
        send(&mut client, "XREAD BLOCK 0 STREAMS log $");
        pause(100);
        cluster.stall(&[leader], &others(leader)[..1]);
        run(&cluster, leader, "XADD log 2 f v");
        cluster.freeze(leader);
        assert_eq!(receive(&mut client), "[[log [[2-0 [f v]]]]]");
    });
}

/// The first write runs off-lock.
#[test]
fn only_a_write_with_a_long_reply_stays_uncertain() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let mut client = connect(&cluster, others(leader)[0]);
        let long = String::from_iter((0..70_000).map(|_| fastrand::alphanumeric()));
        assert_eq!(ask(&mut client, &format!("RPUSH list {long} {long} short")), ":3");
        cluster.stall(&[leader], &others(leader)[..1]);
        ["COPY list copy", "LPOP list", "RPOP list"]
            .iter()
            .for_each(|words| send(&mut client, words));
        pause(300);
        cluster.partition(&[leader], &others(leader));
        cluster.kill(leader);
        let [copied, first, last] = [(); 3].map(|()| receive(&mut client));
        assert_eq!([&copied, &first[..10], &last], [":1", "-UNCERTAIN", "short"]);
        assert_eq!(ask(&mut client, "LLEN list"), ":1");
        assert_eq!(counts(&cluster, others(leader)[0]), [2, 0, 1]);
    });
}
