//! Membership changes keep the layout `together`, so programs written for one Redis keep working.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::StopOnDrop;
use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{await_status, check_keys, commit, member_spec, status, write_keys};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(60);

const FEW_VNODES: &str = "--vnodes 32";

const LAYOUT_TOGETHER: &str = "--vnodes 32 --layout together";

const SPREAD_COMMAND: &str = "kvorum cluster commit layout spread";

/// Increments two counters of different slots and returns the reply to EXEC.
fn increment_both(client: &mut Client) -> Value {
    for words in ["MULTI", "INCR a", "INCR b"] {
        client.run(words).expect("a reply");
    }
    client.run("EXEC").expect("a reply")
}

/// Runs `change` while a client of node `at` increments two counters in transactions. None may be
/// rejected for its slots, and each must see both counters equal and above the last one's.
fn under_transactions(cluster: &mut Cluster, at: usize, change: impl FnOnce(&mut Cluster)) {
    let mut client = Client::connect_within(cluster.address(at), WITHIN).expect("the node is up");
    let (is_over, mut last) = (AtomicBool::new(false), 0);
    let mut commit_one = || {
        until("a transaction commits", WITHIN, || match increment_both(&mut client) {
            Value::Array(counts) => {
                assert_eq!(counts[0], counts[1]);
                let Value::Integer(count) = counts[0] else { panic!("{counts:?}") };
                assert!(count > last, "{count} after {last}");
                last = count;
                Ok(())
            }
            reply => {
                assert_ne!(reply.error_code(), Some("CROSSSLOT"));
                Err(format!("{reply:?}"))
            }
        });
    };
    commit_one();
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                commit_one();
            }
        });
        let _stop = StopOnDrop(&is_over);
        change(cluster);
    });
    commit_one();
}

/// Waits until node `at` knows of `members` members and of no change in progress.
fn await_members(cluster: &Cluster, at: usize, members: usize) {
    until("the change ends", WITHIN, || {
        let lines = status(cluster, at)?;
        let count = lines.iter().filter(|line| line.contains(" holds ")).count();
        match count == members && lines.iter().any(|line| line == "change none") {
            true => Ok(()),
            false => Err(format!("{lines:?}")),
        }
    });
}

fn add_node(cluster: &mut Cluster, host: usize, members: usize) -> usize {
    cluster.set_args(&format!("{FEW_VNODES} --join {}", cluster.address(host)));
    let node = cluster.join();
    cluster.launch(node);
    cluster.await_node(node);
    [host, node].into_iter().for_each(|at| await_members(cluster, at, members));
    node
}

fn await_layout(cluster: &Cluster, nodes: &[usize], layout: &str) {
    for &node in nodes {
        until("the layout is in effect", WITHIN, || {
            let shown = cluster.client(node).info("cluster", "cluster_layout");
            match shown.map_err(|why| why.to_string())? {
                shown if shown == layout => Ok(()),
                shown => Err(format!("n{node}: {shown}")),
            }
        });
    }
}

/// Retries a command until it is not rejected for a transient reason.
fn reply_to(client: &mut Client, words: &str) -> Value {
    until("it is answered", WITHIN, || match client.run(words).expect("a reply") {
        reply if reply.is_rejection() => Err(format!("{words}: {reply:?}")),
        reply => Ok(reply),
    })
}

fn plan_to_add(cluster: &Cluster, at: usize, node: usize) -> String {
    let words = format!("KV.CLUSTER PLAN ADD {}", member_spec(cluster, node));
    reply_to(&mut cluster.client(at), &words).lines().join("\n")
}

fn has_warned(cluster: &Cluster, node: usize, text: &str) -> bool {
    cluster.log_text(node).lines().any(|line| line.contains("WARN") && line.contains(text))
}

/// Checks the kinds of request that `spread` rejects, through node `at`.
fn check_cross_slot_requests(cluster: &Cluster, at: usize) {
    let client = &mut cluster.client(at);
    for (words, expected) in [
        ("RPUSH todo x y", Value::Integer(2)),
        ("RPOPLPUSH todo doing", Value::bulk("y")),
        ("BRPOP high todo 1", Value::Array(vec![Value::bulk("todo"), Value::bulk("x")])),
        ("EVAL return(redis.call('RPOP','doing')) 1 mine", Value::bulk("y")),
        ("EVAL return(redis.call('EXISTS','todo','doing')) 1 mine", Value::Integer(0)),
    ] {
        assert_eq!(reply_to(client, words), expected, "{words} at n{at}");
    }
}

#[test]
fn transactions_continue_while_one_node_grows_to_five() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(1, 3, 1, 2).joiners(4).together().args(FEW_VNODES));
        write_keys(cluster, 1, 0);
        under_transactions(cluster, 1, |cluster| {
            (2..=5).for_each(|members| _ = add_node(cluster, 1, members));
        });
        (1..=5).for_each(|node| check_cross_slot_requests(cluster, node));
        check_keys(cluster, 5, 0);
        let lines = status(cluster, 5).expect("a status").join("\n");
        for text in ["the main ring on n1 n2 n3", "outside the main ring: n4 n5", SPREAD_COMMAND] {
            assert!(lines.contains(text), "{lines}");
        }
        assert!(has_warned(cluster, 1, "layout stays together"), "{}", cluster.log_text(1));
    });
}

#[test]
fn transactions_continue_while_a_dead_coordinator_is_replaced() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).together().args(FEW_VNODES));
        write_keys(cluster, 1, 0);
        cluster.kill(1);
        under_transactions(cluster, 3, |cluster| {
            commit(cluster, 2, &format!("REPLACE n1 {}", member_spec(cluster, 4)));
            check_cross_slot_requests(cluster, 3);
            add_node(cluster, 2, 3);
        });
        cluster.kill(2);
        check_keys(cluster, 4, 0);
        check_cross_slot_requests(cluster, 4);
    });
}

#[test]
fn no_transaction_runs_on_stale_data_while_a_live_coordinator_hands_over() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(4, 3, 1, 2).together().args(LAYOUT_TOGETHER));
        let is_over = AtomicBool::new(false);
        let mut counts: Vec<i64> = thread::scope(|scope| {
            let count_at = |node: usize| {
                let mut client =
                    Client::connect_within(cluster.address(node), WITHIN).expect("a node");
                let is_over = &is_over;
                scope.spawn(move || {
                    let mut counts = Vec::new();
                    while !is_over.load(Ordering::SeqCst) {
                        match increment_both(&mut client) {
                            Value::Array(both) => match both[..] {
                                [Value::Integer(a), Value::Integer(b)] if a == b => counts.push(a),
                                _ => panic!("{both:?} at n{node}"),
                            },
                            reply => assert_ne!(reply.error_code(), Some("CROSSSLOT")),
                        }
                    }
                    counts
                })
            };
            let clients = [1, 2, 3, 4].map(count_at);
            let stop = StopOnDrop(&is_over);
            // The heaviest member coordinates; the last two changes also move the ring.
            for weight in ["n2 2", "n3 3", "n1 4", "n2 5", "n4 6", "n4 0"] {
                let epoch = commit(cluster, 1, &format!("WEIGHT {weight}"));
                await_status(cluster, 1, |line| {
                    line.strip_prefix("epoch ")
                        .is_some_and(|now| now.parse::<u64>().unwrap() > epoch)
                });
                await_members(cluster, 1, 4);
            }
            drop(stop);
            clients.into_iter().flat_map(|client| client.join().expect("no failure")).collect()
        });
        counts.sort_unstable();
        let twice: Vec<i64> =
            counts.windows(2).filter(|two| two[0] == two[1]).map(|two| two[0]).collect();
        assert!(
            counts.len() > 20 && twice.is_empty(),
            "of {} replies twice: {twice:?}",
            counts.len()
        );
    });
}

#[test]
fn five_nodes_bootstrapped_together_stay_so_until_spread_is_committed() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(5, 3, 2, 2).together().args(LAYOUT_TOGETHER));
        write_keys(cluster, 5, 0);
        // The flag only matters at bootstrap.
        cluster.set_args(FEW_VNODES);
        assert!(cluster.terminate(4).success());
        cluster.restart(4);
        check_cross_slot_requests(cluster, 4);
        under_transactions(cluster, 5, |cluster| {
            commit(cluster, 5, "REMOVE n2");
            await_members(cluster, 5, 4);
        });
        check_keys(cluster, 4, 0);

        let plan =
            reply_to(&mut cluster.client(1), "KV.CLUSTER PLAN LAYOUT SPREAD").lines().join("\n");
        assert!(plan.contains("from together to spread") && plan.contains("CROSSSLOT"), "{plan}");
        let (exit, output) = cluster.tool(3, &["cluster", "commit", "layout", "spread", "--watch"]);
        assert!(exit.success() && output.contains("CROSSSLOT"), "{output}");
        await_layout(cluster, &[1, 3, 4, 5], "spread");
        await_status(cluster, 1, |line| {
            line.starts_with("n5 ") && line.ends_with("holds 24 vnodes")
        });
        assert!(has_warned(cluster, 1, "from together to spread"), "{}", cluster.log_text(1));
        // While a peer has a later topology, the node answers TRYAGAIN instead.
        let reply =
            until("the transaction is rejected for good", WITHIN, || {
                match increment_both(&mut cluster.client(1)) {
                    reply if reply.is_rejection() => Err(format!("{reply:?}")),
                    reply => Ok(reply),
                }
            });
        assert_eq!(reply.error_code(), Some("CROSSSLOT"));
        check_keys(cluster, 5, 0);

        commit(cluster, 1, "LAYOUT TOGETHER");
        await_layout(cluster, &[1, 3, 4, 5], "together");
        await_members(cluster, 1, 4);
        check_cross_slot_requests(cluster, 5);
        check_keys(cluster, 3, 0);
    });
}

#[test]
fn member_outside_the_ring_hands_off_a_whole_transaction() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(5, 3, 1, 2).together().args(LAYOUT_TOGETHER));
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        let client = &mut cluster.client(5);
        let words = ["EVAL", "for i = 1, 20 do redis.call('SET', 'k' .. i, i) end", "1", "k1"];
        until("a fallback confirms it", WITHIN, || match client.call(&words).expect("a reply") {
            Value::Error(why) => Err(why),
            _ => Ok(()),
        });
        cluster.kill(1);
        [2, 3].into_iter().for_each(|node| cluster.launch(node));
        until("the replicas have all its keys", WITHIN, || {
            match cluster.client(4).run("EVAL return(#redis.call('KEYS','*')) 1 k1") {
                Ok(Value::Integer(20)) => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    });
}

#[test]
fn fourth_node_spreads_a_cluster_that_never_needed_together_with_a_warning() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(3, 3, 1, 2).joiners(1).together().args(FEW_VNODES));
        let client = &mut cluster.client(2);
        for words in
            ["MSET a 1 b 2", "MGET a b", "SET {t}a 1", "RENAME {t}a {t}b", "SORT {t}c BY {t}*"]
        {
            assert_eq!(reply_to(client, words).error_code(), None, "{words}");
        }
        let plan = plan_to_add(cluster, 1, 4);
        assert!(plan.contains("from together to spread") && plan.contains("CROSSSLOT"), "{plan}");
        add_node(cluster, 1, 4);
        await_layout(cluster, &[1, 2, 3, 4], "spread");
        assert!(has_warned(cluster, 1, "from together to spread"), "{}", cluster.log_text(1));
    });
}

#[test]
fn every_kind_of_cross_slot_request_makes_the_layout_stay() {
    simulate(|| {
        for requests in [
            &["RENAME a b"][..],
            &["BRPOP a b 0.01"],
            &["MULTI", "GET a", "GET b", "EXEC"],
            &["MULTI", "DBSIZE", "EXEC"],
            &["EVAL return(redis.call('GET','b')) 1 a"],
            &["EVAL return(redis.call('GET','b')) 0"],
            &["SORT a BY weight:*"],
        ] {
            let cluster =
                Cluster::with(Options::new(1, 1, 1, 1).joiners(1).together().args(FEW_VNODES));
            assert!(!plan_to_add(&cluster, 1, 2).contains(SPREAD_COMMAND));
            let client = &mut cluster.client(1);
            requests.iter().for_each(|words| _ = client.run(words).expect("a reply"));
            assert!(plan_to_add(&cluster, 1, 2).contains(SPREAD_COMMAND), "{requests:?}");
        }
    });
}

#[test]
fn one_cross_slot_request_is_remembered_after_restarts_and_the_loss_of_its_node() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(3, 3, 1, 2).joiners(1).together().args(FEW_VNODES));
        assert_eq!(reply_to(&mut cluster.client(1), "MSETNX a 1 b 1"), Value::Integer(1));
        for node in [2, 3] {
            until("the peer has persisted it", WITHIN, || {
                cluster.read_file(node, "together").ok_or_else(|| "there is no file".to_owned())
            });
        }
        (1..=3).for_each(|node| cluster.kill(node));
        cluster.wipe(1);
        (1..=3).for_each(|node| cluster.launch(node));
        cluster.await_all();
        add_node(cluster, 1, 4);
        check_cross_slot_requests(cluster, 4);
    });
}

#[test]
fn one_cross_slot_request_is_remembered_by_a_snapshot() {
    simulate(|| {
        let cluster =
            &mut Cluster::with(Options::new(1, 1, 1, 1).joiners(1).together().args(FEW_VNODES));
        assert_eq!(reply_to(&mut cluster.client(1), "MSETNX a 1 b 1"), Value::Integer(1));
        assert_eq!(reply_to(&mut cluster.client(1), "SAVE"), Value::ok());
        cluster.kill(1);
        cluster.restore_snapshot(1);
        cluster.restart(1);
        add_node(cluster, 1, 2);
        check_cross_slot_requests(cluster, 2);
    });
}

#[test]
fn committed_spread_overrides_the_flag_and_survives_a_restart() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().args(LAYOUT_TOGETHER));
        commit(cluster, 2, "LAYOUT SPREAD");
        await_layout(cluster, &[1, 2, 3], "spread");
        assert!(cluster.terminate(1).success());
        cluster.restart(1);
        await_layout(cluster, &[1, 2, 3], "spread");
        assert!(has_warned(cluster, 1, "--layout together is ignored"), "{}", cluster.log_text(1));
    });
}

#[test]
fn spread_cluster_restarted_with_layout_together_keeps_its_placement() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(4, 3, 2, 2).together().args(FEW_VNODES));
        write_keys(cluster, 1, 0);
        cluster.set_args(LAYOUT_TOGETHER);
        (1..=4).for_each(|node| assert!(cluster.terminate(node).success()));
        (1..=4).for_each(|node| cluster.launch(node));
        cluster.await_all();
        await_layout(cluster, &[1, 2, 3, 4], "spread");
        check_keys(cluster, 4, 0);
    });
}
