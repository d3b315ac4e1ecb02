//! Atomic requests whose node or home is lost half way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::WITHIN;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;
use kvorum_ring::slot::slot_of;

use super::groups::await_balance;
use super::{ask, await_reply, leaders, sharded, show, start, views};

const OOM: &str = "-OOM command not allowed when used memory > 'maxmemory'.";

/// The sum of a field over the groups that these nodes lead.
fn total(cluster: &Cluster, nodes: &[usize], field: &str) -> u64 {
    nodes.iter().flat_map(|&node| views(cluster, node)).map(|view| view.number(field)).sum()
}

/// Four groups, each on a node of its own.
fn single_replicas() -> Options {
    Options { n: 1, r: 1, w: 1, ..sharded(4) }
}

/// Sends each request to its node, a tenth of a second after the one before.
fn send_in_turn<const N: usize>(cluster: &Cluster, requests: [(usize, &str); N]) -> [Client; N] {
    requests.map(|(node, request)| {
        let mut client = cluster.client(node);
        client.send(&Vec::from_iter(request.split(' '))).expect("it is sent");
        thread::sleep(Duration::from_millis(100));
        client
    })
}

fn await_no_locks(cluster: &Cluster, nodes: &[usize]) {
    until("no lock and no decision is left", WITHIN, || match total(cluster, nodes, "open") {
        0 => Ok(()),
        open => Err(format!("{open} are")),
    });
}

#[test]
fn request_of_a_killed_node_is_done_everywhere_or_nowhere() {
    simulate(|| {
        let mut cluster = start(sharded(3));
        for _ in 0..6 {
            let victim = fastrand::usize(1..=3);
            let others = Vec::from_iter((1..=3).filter(|node| *node != victim));
            let mut client = cluster.client(victim);
            thread::scope(|scope| {
                scope.spawn(|| {
                    // Two stages: `d` gets the new value of `b`.
                    let commands =
                        ["MULTI", "INCR a", "INCR b", "COPY b d REPLACE", "INCR c", "EXEC"];
                    commands.iter().cycle().try_for_each(|command| client.run(command).map(drop))
                });
                thread::sleep(Duration::from_micros(fastrand::u64(100_000..200_000)));
                cluster.kill(victim);
            });
            let values = until("the keys are free", WITHIN, || {
                Some(ask(&mut cluster.client(others[0]), "MGET a b c d"))
                    .filter(|it| it.starts_with('['))
                    .ok_or(String::new())
            });
            let values: Vec<&str> = values.trim_matches(['[', ']']).split(' ').collect();
            assert!(values[0] != "nil" && values == [values[0]; 4], "{values:?}");
            await_no_locks(&cluster, &others);
            cluster.restart(victim);
            await_reply(&cluster, victim, "EXISTS a b c d", ":4");
        }
    });
}

#[test]
fn lock_waits_for_its_home_while_other_keys_serve() {
    simulate(|| {
        let cluster = start(single_replicas());
        await_reply(&cluster, 1, "MSET b 0 a 0", "+OK");
        await_no_locks(&cluster, &[1, 2, 3, 4]);
        let [first, _, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        let others = Vec::from_iter((1..=4).filter(|node| *node != home));
        cluster.stall(&others, &[home]);
        cluster.stall(&[home], &others);
        let client = &mut cluster.client(first);
        let reply = ask(client, "MSET b 1 a 1");
        assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
        until("the request is in doubt", WITHIN, || match total(&cluster, &others, "in_doubt") {
            1 => Ok(()),
            other => Err(other.to_string()),
        });
        let status = cluster.tool(first, &["status"]).1;
        assert!(
            status.contains(&format!("in doubt in the shards that n{first} leads: 1")),
            "{status}"
        );
        assert!(status.contains("(default) #3"), "{status}");
        assert!(ask(client, "GET b").starts_with("-TRYAGAIN a key is locked"));
        assert_eq!(ask(client, "SET f 1"), "+OK", "another slot of the same group");
        cluster.heal();
        await_no_locks(&cluster, &[1, 2, 3, 4]);
        assert!(["[0 0]", "[1 1]"].contains(&ask(client, "MGET a b").as_str()));
    });
}

#[test]
fn decision_that_arrives_after_the_abort_is_refused() {
    simulate(|| {
        let cluster = start(single_replicas());
        await_reply(&cluster, 1, "MSET b 0 a 0", "+OK");
        await_no_locks(&cluster, &[1, 2, 3, 4]);
        let [first, driver, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        cluster.stall(&[driver], &[home]);
        let client = &mut cluster.client(driver);
        client.send(&["MSET", "b", "1", "a", "1"]).expect("it is sent");
        thread::sleep(Duration::from_millis(100));
        assert_eq!(total(&cluster, &[first], "open"), 1);
        // The first group takes the request's node for lost, and asks the home.
        cluster.partition(&[driver], &[first]);
        await_no_locks(&cluster, &[first]);
        cluster.heal();
        let expected =
            if client.receive().expect("a reply") == Value::ok() { "[1 1]" } else { "[0 0]" };
        await_reply(&cluster, first, "MGET a b", expected);
    });
}

#[test]
fn parked_requests_share_their_wait_for_a_lock() {
    simulate(|| {
        let cluster = start(single_replicas());
        let [first, slow, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        cluster.set_sync_delay_ms(slow, 1_000);
        cluster.stall(&[first], &[home]);
        // When the first lock ends, the large command is parked, and all others behind it.
        let large = format!("SUNIONSTORE b {0} {0}", "{b}".repeat(15_000));
        let requests = ["DEL b c", &large, "DEL b a", "INCR b", "INCR b", "INCR b"];
        let mut clients = send_in_turn(&cluster, requests.map(|request| (first, request)));
        let sent_at = Instant::now();
        for client in &mut clients[3..] {
            let reply = show(&client.receive().expect("a reply"));
            assert!(reply.starts_with("-TRYAGAIN a key is locked"), "{reply}");
        }
        assert!(sent_at.elapsed() < Duration::from_millis(2_500), "{:?}", sent_at.elapsed());
    });
}

#[test]
fn large_part_that_holds_its_locks_overtakes_the_parked_requests_that_wait_for_them() {
    simulate(|| {
        let cluster = start(single_replicas());
        let [first, slow, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        [slow, home].into_iter().for_each(|node| cluster.set_sync_delay_ms(node, 400));
        let large = format!("SUNIONSTORE b {0} {0}", "{b}".repeat(15_000));
        let holder = format!("MSET b {} a 1", "x".repeat(100_000));
        let requests = ["DEL b c", &large, &holder, "APPEND b x"];
        let clients = send_in_turn(&cluster, requests.map(|request| (first, request)));
        let replies = clients.map(|mut client| show(&client.receive().expect("a reply")));
        assert_eq!(replies, [":0", ":0", "+OK", ":100001"]);
    });
}

#[test]
fn parked_request_for_a_lock_yields_to_a_backup() {
    simulate(|| {
        // Far longer than the commits take, so that a wait which only a timeout ends stands out.
        let args = "--level linear --vnodes 4 --request-timeout-ms 30000";
        let cluster = start(single_replicas().args(args));
        let [first, second, third, _] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        [second, third].into_iter().for_each(|node| cluster.set_sync_delay_ms(node, 400));
        // In the third shard, the backup is parked behind the large lock. The request that holds
        // `c`, for which the backup waits, is then parked behind both when it asks for `h`.
        let large = format!("DEL {0}1 {0}2 a", "{d}".repeat(15_000));
        let requests = ["DEL d a", &large, "DEL c h", "KV.BACKUP START"];
        let [.., mut holder, mut backup] =
            send_in_turn(&cluster, requests.map(|request| (first, request)));
        let sent_at = Instant::now();
        let reply = show(&backup.receive().expect("a reply"));
        assert!(reply.starts_with('['), "{reply}");
        assert!(sent_at.elapsed() < Duration::from_secs(10), "{:?}", sent_at.elapsed());
        assert_eq!(show(&holder.receive().expect("a reply")), ":0");
    });
}

#[test]
fn failure_of_one_shard_fails_only_its_replies_in_a_pipeline() {
    simulate(|| {
        let cluster = start(sharded(5).args("--level linear --vnodes 16"));
        await_balance(&cluster, 5);
        let (leaders, groups) = (leaders(&cluster, 1), views(&cluster, 1));
        let (leader, voters) = (leaders[0], |shard: usize| groups[shard].text("voters"));
        let other = (1..16).find(|&at| leaders[at] == leader && voters(at) != voters(0));
        let keys = [0, other.expect("a shard with other replicas")].map(|shard| {
            let mut keys = (0..).map(|number: u32| number.to_string());
            keys.find(|key| usize::from(slot_of(key.as_bytes()).0) / 1_024 == shard).unwrap()
        });
        let is_follower = |node: &usize| *node != leader && voters(0).contains(&format!("n{node}"));
        cluster.stall(&[leader], &Vec::from_iter((1..=5).filter(is_follower)));
        let commands = keys.iter().cycle().take(4).map(|key| vec!["INCR", key]);
        let replies = cluster.client(leader).pipeline(commands).expect("the replies");
        let code = |reply| show(reply).split(' ').next().expect("a word").to_owned();
        let codes = Vec::from_iter(replies.iter().map(code));
        assert_eq!(codes, ["-UNCERTAIN", ":1", "-UNCERTAIN", ":2"]);
    });
}

#[test]
fn request_that_one_shard_has_no_memory_for_changes_nothing_and_a_deletion_succeeds() {
    simulate(|| {
        let cluster = start(single_replicas());
        let all = leaders(&cluster, 1);
        let client = &mut cluster.client(all[1]);
        // The first shard is asked for a lock, the last one for the decision.
        for (key, full) in [("b", all[0]), ("a", all[3])] {
            assert_eq!(ask(client, "MSET b 1 a 1"), "+OK");
            let fill = vec![b"SET".to_vec(), format!("{{{key}}}").into(), noise(1, 100_000)];
            assert_eq!(client.pipeline([fill]).expect("a reply"), [Value::ok()]);
            assert_eq!(ask(&mut cluster.client(full), "CONFIG SET maxmemory 1"), "+OK");
            await_reply(&cluster, full, &format!("SET {key} 1"), OOM);
            for commands in ["MSET b 2 a 2", "MULTI; INCR a; INCR b; EXEC"] {
                let reply = ask(client, commands);
                assert!(reply.contains(&OOM[1..]), "{commands}: {reply}");
            }
            assert_eq!(ask(client, "MGET a b"), "[1 1]");
            assert_eq!(ask(client, "DEL a b"), ":2");
            await_no_locks(&cluster, &[1, 2, 3, 4]);
            assert_eq!(ask(&mut cluster.client(full), "CONFIG SET maxmemory 0"), "+OK");
            await_reply(&cluster, full, &format!("SET {key} 1"), "+OK");
        }
    });
}

#[test]
fn blocking_pops_do_not_time_out_while_their_elements_are_locked() {
    simulate(|| {
        let cluster = start(single_replicas());
        await_reply(&cluster, 1, "RPUSH b x y", ":2");
        let [first, driver, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        cluster.stall(&[driver], &[home]);
        let requests =
            [(driver, "LMOVE a b LEFT LEFT"), (first, "BLPOP b 0.01"), (first, "BLPOP b 0.01")];
        let clients = send_in_turn(&cluster, requests);
        cluster.heal();
        let replies = clients.map(|mut client| show(&client.receive().expect("a reply")));
        assert_eq!(replies, ["nil", "[b x]", "[b y]"]);
    });
}

#[test]
fn blocking_pop_that_waits_for_a_lock_gets_no_nil_from_a_deposed_leader() {
    simulate(|| {
        let cluster = start(sharded(4));
        await_reply(&cluster, 1, "RPUSH b x", ":1");
        thread::sleep(Duration::from_secs(10));
        let [first, driver, _, home] = leaders(&cluster, 1)[..] else { panic!("four groups") };
        cluster.stall(&[driver], &[home]);
        let requests = [(driver, "LMOVE a b LEFT LEFT"), (first, "BLPOP b 0.01")];
        let [_, mut popper] = send_in_turn(&cluster, requests);
        assert_eq!(ask(&mut cluster.client(first), "KV.LINEAR TRANSFER"), "+OK");
        assert_ne!(show(&popper.receive().expect("a reply")), "nil");
    });
}

#[test]
fn backup_of_slow_shards_gives_up_its_locks_in_the_time_of_a_request() {
    simulate(|| {
        let cluster = start(single_replicas());
        (1..=4).for_each(|node| cluster.set_sync_delay_ms(node, 1_800));
        let (client, asked_at) = (&mut cluster.client(1), Instant::now());
        let reply = ask(client, "KV.BACKUP START");
        assert!(reply.starts_with("-TRYAGAIN the shards could not be locked in time"), "{reply}");
        assert!(asked_at.elapsed() < Duration::from_secs(5));
        (1..=4).for_each(|node| cluster.set_sync_delay_ms(node, 1));
        await_no_locks(&cluster, &[1, 2, 3, 4]);
        assert!(ask(client, "KV.BACKUP START").starts_with('['));
    });
}

#[test]
fn backups_of_many_slow_shards_succeed_beside_requests_across_them() {
    simulate(|| {
        let cluster = start(Options::new(3, 3, 2, 2).args("--level linear --vnodes 16"));
        await_balance(&cluster, 3);
        // One commit after the other, the locks would take longer than a request may.
        (1..=3).for_each(|node| cluster.set_sync_delay_ms(node, 200));
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            for node in [1, 2, 3, 1, 2, 3] {
                let (mut client, is_done) = (cluster.client(node), &is_done);
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        let [x, y, z] = [(); 3].map(|()| fastrand::u16(..));
                        let reply = ask(&mut client, &format!("MSET {x} 1 {y} 1 {z} 1"));
                        assert!(reply == "+OK" || reply.starts_with("-TRYAGAIN"), "{reply}");
                    }
                });
            }
            let replies = [1, 2, 3].map(|node| {
                thread::sleep(Duration::from_millis(fastrand::u64(1_000..2_000)));
                ask(&mut cluster.client(node), "KV.BACKUP START")
            });
            is_done.store(true, Ordering::Relaxed);
            assert!(replies.iter().all(|reply| reply.starts_with('[')), "{replies:?}");
        });
    });
}

#[test]
fn contended_requests_in_any_key_order_all_succeed() {
    simulate(|| {
        let cluster = start(sharded(3));
        thread::scope(|scope| {
            for (node, [x, y]) in
                [(1, ["a", "b"]), (2, ["b", "a"]), (3, ["c", "a"]), (1, ["b", "c"])]
            {
                let mut client = cluster.client(node);
                scope.spawn(move || {
                    for _ in 0..25 {
                        let reply =
                            ask(&mut client, &format!("MULTI; INCR {x}; INCR {y}; INCR d; EXEC"));
                        assert!(reply.starts_with("[:"), "{reply}");
                    }
                });
            }
        });
        assert_eq!(ask(&mut cluster.client(2), "MGET a b c d"), "[75 75 50 100]");
    });
}
