//! An operator moves the coordinator or leader, and load balancers see where it is.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::platform::{PREVIOUS_RELEASE_ON, thread};
use crate::simulation::seeds::simulate;
use crate::simulation::shards::{ask, show};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::{
    EVENTUAL, LEVELS, Level, WITHIN, random_text, run, run_each, settle, slow_down_links, start,
    try_run,
};

/// The nodes that pass the probe for the coordinator.
fn coordinators(cluster: &Cluster) -> Vec<usize> {
    let passes = |&node: &usize| show(&try_run(cluster, node, "KV.READY COORDINATOR")) == "+READY";
    (1..=3).filter(passes).collect()
}

fn count_and_pop(mut client: Client, mut popper: Client, key: &str, is_done: &AtomicBool) {
    for nth in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        popper.send(&["BLPOP", &format!("{key}:jobs"), "0"]).unwrap();
        thread::sleep(Duration::from_millis(fastrand::u64(..100)));
        let commands = format!("GET {key}; INCR {key}; RPUSH {key}:jobs {nth}; GET {key}");
        assert_eq!(ask(&mut client, &commands), nth.to_string());
        assert_eq!(show(&popper.receive().unwrap()), format!("[{key}:jobs {nth}]"));
    }
}

#[test]
fn failover_under_load_fails_no_request() {
    simulate(|| {
        for level in LEVELS {
            let (cluster, is_done) = (&level.start(3, ""), &AtomicBool::new(false));
            settle();
            slow_down_links();
            thread::scope(|scope| {
                for (node, key) in [(1, "a"), (2, "b"), (3, "c")] {
                    let connect = || Client::connect_within(cluster.address(node), WITHIN).unwrap();
                    let (client, popper) = (connect(), connect());
                    scope.spawn(move || count_and_pop(client, popper, key, is_done));
                }
                for asked in [1, 1, 2, 3, 3, 2] {
                    let before = coordinators(cluster);
                    assert_eq!(try_run(cluster, asked, "SENTINEL FAILOVER mymaster"), Value::ok());
                    thread::sleep(Duration::from_secs(2));
                    let after = coordinators(cluster);
                    assert!(after.len() == 1 && after != before, "{level:?}: {before:?} {after:?}");
                }
                is_done.store(true, Ordering::Relaxed);
            });
        }
    });
}

/// One step of a client, which is given a growing number.
type ClientStep<'a> = Box<dyn FnMut(usize) + Send + 'a>;

fn repeat_each<'s>(
    scope: &'s thread::Scope<'s, '_>,
    clients: Vec<ClientStep<'s>>,
    is_done: &'s AtomicBool,
) {
    for client in clients {
        scope.spawn(|| (1..).take_while(|_| !is_done.load(Ordering::Relaxed)).for_each(client));
    }
}

/// A producer, and a worker that fails if its job is in `taken` already.
fn queue_clients<'a>(
    cluster: &Cluster,
    node: usize,
    taken: &'a Mutex<BTreeSet<String>>,
) -> [ClientStep<'a>; 2] {
    let [mut producer, mut worker] = [node; 2].map(|it| cluster.client(it));
    let produce = move |nth| {
        ask(&mut producer, &format!("RPUSH jobs {node}.{nth}"));
        thread::sleep(Duration::from_millis(fastrand::u64(..200)));
    };
    let work = move |_| {
        let job = worker.run("BLPOP jobs 1").unwrap();
        assert!(job.is_nil() || taken.lock().unwrap().insert(show(&job)), "{job:?}");
    };
    [Box::new(produce), Box::new(work)]
}

fn run_during_failovers(cluster: &Cluster, clients: Vec<ClientStep<'_>>) {
    let is_done = &AtomicBool::new(false);
    settle();
    slow_down_links();
    thread::scope(|scope| {
        repeat_each(scope, clients, is_done);
        for asked in [1, 2, 3].repeat(4) {
            fail_over(cluster, asked);
            thread::sleep(Duration::from_secs(2));
        }
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn failover_gives_no_job_to_two_blocked_workers() {
    simulate(|| {
        for level in LEVELS {
            let (cluster, taken) = (&level.start(3, ""), &Mutex::new(BTreeSet::new()));
            let clients = (1..=3).flat_map(|node| queue_clients(cluster, node, taken)).collect();
            run_during_failovers(cluster, clients);
            assert!(taken.lock().unwrap().len() > 100);
        }
    });
}

#[test]
fn restart_of_the_coordinator_gives_no_job_to_two_blocked_workers() {
    simulate(|| {
        let (cluster, is_done) = (&mut start(3, EVENTUAL, ""), &AtomicBool::new(false));
        let taken = &Mutex::new(BTreeSet::new());
        settle();
        slow_down_links();
        let clients =
            Vec::from_iter([2, 3].into_iter().flat_map(|it| queue_clients(cluster, it, taken)));
        thread::scope(|scope| {
            repeat_each(scope, clients, is_done);
            for _ in 0..4 {
                assert!(cluster.terminate(1).success());
                cluster.restart(1);
                settle();
            }
            is_done.store(true, Ordering::Relaxed);
        });
        assert!(taken.lock().unwrap().len() > 100);
    });
}

#[test]
fn commands_on_all_keys_see_the_last_writes_during_a_failover() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        run(cluster, 1, "FT.CREATE all SCHEMA n NUMERIC");
        let mut clients: Vec<ClientStep<'_>> = Vec::new();
        for (database, nodes) in [[1, 2], [1, 3], [2, 1], [2, 3], [3, 1], [3, 2]].iter().enumerate()
        {
            let [mut writer, mut reader] = nodes.map(|node| cluster.client(node));
            let select = format!("SELECT {}", database + 1);
            assert_eq!([ask(&mut writer, &select), ask(&mut reader, &select)], ["+OK", "+OK"]);
            clients.push(Box::new(move |nth| {
                ask(&mut writer, &format!("SET {nth} 1"));
                if nth % 2 == 0 {
                    assert_eq!(ask(&mut reader, "KEYS *"), format!("[{nth}]"));
                }
                assert_eq!(ask(&mut reader, "FLUSHDB"), "+OK");
                assert_eq!(writer.run(&format!("EXISTS {nth}")).unwrap(), Value::Integer(0));
            }));
            let [mut writer, mut reader] = nodes.map(|node| cluster.client(node));
            clients.push(Box::new(move |nth| {
                let number = 10 * nth + database;
                ask(&mut writer, &format!("HSET doc:{database} n {number}"));
                let query = format!("@n:[{number} {number}]");
                let found = reader.call(&["FT.SEARCH", "all", &query, "LIMIT", "0", "0"]).unwrap();
                assert_eq!(found, Value::Array(vec![Value::Integer(1)]));
            }));
        }
        run_during_failovers(cluster, clients);
    });
}

fn fail_over(cluster: &Cluster, asked: usize) {
    let mut client = Client::connect_within(cluster.address(asked), WITHIN).unwrap();
    assert_eq!(client.run("SENTINEL FAILOVER mymaster").unwrap(), Value::ok());
}

#[test]
fn successor_that_lags_waits_for_the_last_writes() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        fail_over(cluster, 1);
        settle();
        cluster.throttle(3, 1 << 20);
        run_each(cluster, 2, 0..40, &format!("SET filler# {}", random_text(100_000)));
        run(cluster, 1, "SET lock first NX");
        fail_over(cluster, 1);
        until("a reply", WITHIN, || match try_run(cluster, 1, "SET lock second NX") {
            Value::Error(why) => Err(why),
            _ => Ok(()),
        });
        settle();
        assert_eq!(show(&run(cluster, 1, "GET lock")), "first");
        assert_eq!(coordinators(cluster), [3]);
    });
}

#[test]
fn replica_without_a_link_to_another_is_no_successor() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        settle();
        cluster.partition(&[2], &[3]);
        settle();
        let refusal = try_run(cluster, 1, "SENTINEL FAILOVER mymaster");
        assert_eq!((refusal.error_code(), coordinators(cluster)), (Some("NOGOODSLAVE"), vec![1]));
    });
}

#[test]
fn chosen_coordinator_stays_across_restarts_until_the_members_change() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        settle();
        let (status, printed) = cluster.tool(3, &["cluster", "failover"]);
        assert!(status.success() && printed.contains("n2 has taken over from n1"), "{printed}");
        cluster.rolling_restart();
        settle();
        assert_eq!(coordinators(cluster), [2]);
        run(cluster, 1, "KV.CLUSTER COMMIT WEIGHT n3 2");
        settle();
        assert_eq!(coordinators(cluster), [3]);
    });
}

#[test]
fn failover_that_is_impossible_is_refused() {
    simulate(|| {
        let refusal = |cluster: &Cluster| show(&try_run(cluster, 1, "SENTINEL FAILOVER mymaster"));
        for level in [Level::Eventual, Level::Linear] {
            let cluster = &level.start(1, "");
            settle();
            assert!(refusal(cluster).contains("NOGOODSLAVE"), "{}", refusal(cluster));
        }
        let spread = Cluster::start(3, 3, 1, 2);
        settle();
        assert!(refusal(&spread).contains("every node coordinates"), "{}", refusal(&spread));
        assert_eq!(coordinators(&spread), [1, 2, 3]);
        drop(spread);
        PREVIOUS_RELEASE_ON.set(vec![3]);
        let mixed = &start(3, EVENTUAL, "");
        settle();
        assert!(refusal(mixed).contains("a finished upgrade"), "{}", refusal(mixed));
    });
}

#[test]
fn node_that_is_cut_off_is_no_master() {
    simulate(|| {
        for level in LEVELS {
            let cluster = &level.start(3, "");
            let role_of = |node| {
                let role = cluster.client(node).info("replication", "role").unwrap();
                assert!(show(&run(cluster, node, "ROLE")).starts_with(&format!("[{role} ")));
                role
            };
            cluster.partition(&[1], &[2, 3]);
            settle();
            assert_eq!([1, 2, 3].map(role_of), ["slave", "master", "master"], "{level:?}");
            cluster.heal();
            settle();
            assert_eq!([1, 2, 3].map(role_of), ["master"; 3], "{level:?}");
        }
    });
}

#[test]
fn failover_to_a_replica_that_lacks_a_link_is_refused() {
    simulate(|| {
        for level in LEVELS {
            let cluster = &level.start(3, "");
            settle();
            let master = coordinators(cluster)[0];
            cluster.partition(&[master % 3 + 1], &[(master + 1) % 3 + 1]);
            settle();
            for node in 1..=3 {
                let refusal = show(&try_run(cluster, node, "SENTINEL FAILOVER mymaster"));
                assert!(refusal.contains("NOGOODSLAVE"), "{level:?}, n{node}: {refusal}");
            }
        }
    });
}

#[test]
fn stopping_node_delivers_the_jobs_that_its_workers_have_popped() {
    simulate(|| {
        for level in LEVELS {
            let (cluster, is_done) = (&mut level.start(3, ""), &AtomicBool::new(false));
            settle();
            slow_down_links();
            let master = coordinators(cluster)[0];
            let stopped = master % 3 + 1;
            let mut workers = Vec::from_iter((0..200).map(|_| cluster.client(stopped)));
            workers.iter_mut().for_each(|it| it.send(&["BLPOP", "jobs", "0"]).unwrap());
            settle();
            let mut producer = cluster.client(master);
            let pushed = thread::scope(|scope| {
                let pushing = scope.spawn(move || {
                    let push = || producer.run("RPUSH jobs job").unwrap().error_code().is_none();
                    let pushes = std::iter::repeat_with(push).filter(|is_pushed| *is_pushed);
                    pushes.take_while(|_| !is_done.load(Ordering::Relaxed)).count() + 1
                });
                thread::sleep(Duration::from_millis(500));
                assert!(cluster.terminate(stopped).success());
                is_done.store(true, Ordering::Relaxed);
                pushing.join().unwrap()
            });
            let replies = Vec::from_iter(workers.iter_mut().filter_map(|it| it.receive().ok()));
            assert!(replies.iter().all(|it| show(it) == "[jobs job]"), "{replies:?}");
            assert!((1..200).contains(&replies.len()), "{level:?}: {}", replies.len());
            let left = Value::Integer((pushed - replies.len()) as i64);
            assert_eq!(run(cluster, master, "LLEN jobs"), left, "{level:?}");
        }
    });
}
