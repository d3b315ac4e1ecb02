//! Time comes from a majority of the wall clocks, so a wrong one shortens no TTL and dates no write.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::{
    EVENTUAL, FILLERS, QUORUM, WITHIN, await_equal, fill_vnodes, run, settle, slow_down_links,
    start, try_run,
};

const ALL: [usize; 3] = [1, 2, 3];
const HOUR_S: i64 = 3_600;
const YEAR_S: i64 = 365 * 24 * HOUR_S;

fn time_s(cluster: &Cluster, node: usize) -> i64 {
    let Value::Array(time) = run(cluster, node, "TIME") else { panic!("TIME is an array") };
    let Value::Bulk(seconds) = &time[0] else { panic!("{time:?}") };
    String::from_utf8_lossy(seconds).parse().expect("a number")
}

/// Deletes keys for some seconds, so that the nodes promise and the watermarks rise.
fn churn(cluster: &Cluster, node: usize) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(6) {
        run(cluster, node, "SET job 1");
        run(cluster, node, "DEL job");
        thread::sleep(Duration::from_millis(200));
    }
}

fn await_gone(cluster: &Cluster, node: usize, key: &str) {
    until("the key expires", WITHIN, || match run(cluster, node, &format!("EXISTS {key}")) {
        Value::Integer(0) => Ok(()),
        reply => Err(format!("{key}: {reply:?}")),
    });
}

/// Asserts that a lock is granted once, and is held for its TTL.
fn assert_lock_works(cluster: &Cluster, nodes: &[usize]) {
    let began = Instant::now();
    assert_eq!(run(cluster, nodes[0], "SET lock first NX EX 3"), Value::ok());
    for &node in nodes {
        assert_eq!(run(cluster, node, "SET lock second NX EX 3"), Value::Nil, "n{node}");
    }
    await_gone(cluster, nodes[0], "lock");
    assert!(began.elapsed() >= Duration::from_millis(2_990), "{:?}", began.elapsed());
}

/// The first field `time-ms` in a report.
fn find_time_ms(report: &Value) -> Option<i64> {
    let Value::Array(items) = report else { return None };
    let field = items.windows(2).find_map(|pair| match pair {
        [name, Value::Integer(time_ms)] if *name == Value::bulk("time-ms") => Some(*time_ms),
        _ => None,
    });
    field.or_else(|| items.iter().find_map(find_time_ms))
}

/// Asserts that a new write is dated now.
fn assert_dots_are_current(cluster: &Cluster, node: usize) {
    run(cluster, node, "SET dated 1");
    let report = run(cluster, node, "KV.REPORT KEY dated");
    let dot_s = find_time_ms(&report).expect("a sibling") / 1_000;
    assert!(dot_s.abs_diff(time_s(cluster, node)) <= 2, "{report:?}");
}

/// Asserts that elements which are added after a TTL end with it.
fn assert_collections_expire(cluster: &Cluster) {
    for words in ["SADD tags a", "EXPIRE tags 2", "SADD tags b", "RPUSH log a", "EXPIRE log 2"] {
        assert_eq!(run(cluster, 1, words), Value::Integer(1), "{words}");
    }
    assert_eq!(
        run(cluster, 2, "EVAL return(redis.call('RPUSH',KEYS[1],'b')) 1 log"),
        Value::Integer(2)
    );
    await_gone(cluster, 1, "tags");
    await_gone(cluster, 1, "log");
}

fn start_with_session(contract: (usize, usize, usize)) -> Cluster {
    let cluster = start(3, contract, "");
    run(&cluster, 1, "KV.QUORUM W 3 SET session alice EX 1800");
    cluster
}

fn assert_unharmed(cluster: &Cluster) {
    assert_lock_works(cluster, &ALL);
    assert_dots_are_current(cluster, 1);
    for node in ALL {
        assert_eq!(run(cluster, node, "GET session"), Value::bulk("alice"), "n{node}");
    }
}

fn is_named_by_status(cluster: &Cluster, node: usize) -> bool {
    cluster.tool(2, &["status"]).1.contains(&format!("The clock of n{node} is off"))
}

#[test]
fn one_wrong_clock_changes_no_ttl_and_is_named() {
    simulate(|| {
        for (contract, node, offset_s) in
            [(EVENTUAL, 1, 2 * HOUR_S), (QUORUM, 1, -YEAR_S), (QUORUM, 3, YEAR_S), (EVENTUAL, 1, 1)]
        {
            let cluster = &start_with_session(contract);
            cluster.set_clock_offset_s(node, offset_s);
            churn(cluster, 2);
            assert!(time_s(cluster, node).abs_diff(time_s(cluster, 2)) <= 1);
            assert_eq!(ALL.map(|any| is_named_by_status(cluster, any)), ALL.map(|any| any == node));
            assert_unharmed(cluster);
            cluster.set_clock_offset_s(node, 0);
            assert_unharmed(cluster);
            assert!(!is_named_by_status(cluster, node));
        }
    });
}

#[test]
fn clock_that_jumps_in_a_region_of_its_own_changes_no_ttl() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).regions("a b c"));
        slow_down_links();
        run(cluster, 1, "SET session alice EX 1800");
        cluster.set_clock_offset_s(1, YEAR_S);
        churn(cluster, 1);
        assert_lock_works(cluster, &[1]);
        assert_dots_are_current(cluster, 1);
        assert_eq!(run(cluster, 3, "GET session"), Value::bulk("alice"));
    });
}

#[test]
fn clock_that_jumps_while_its_node_is_cut_off_changes_no_ttl() {
    simulate(|| {
        let cluster = &mut start_with_session(EVENTUAL);
        cluster.partition(&[1], &[2, 3]);
        cluster.set_clock_offset_s(1, YEAR_S);
        settle();
        run(cluster, 1, "KV.QUORUM W 1 SET owner earlier");
        settle();
        run(cluster, 2, "SET owner later");
        cluster.heal();
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "GET owner"), Value::bulk("later"));
        assert_unharmed(cluster);
    });
}

/// The wrong clock moves on before the last heartbeat of its previous node is replaced.
#[test]
fn clocks_that_are_wrong_in_turn_form_no_majority() {
    simulate(|| {
        let cluster = &start_with_session(EVENTUAL);
        for turn in 0..12 {
            ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, 0));
            cluster.set_clock_offset_s(ALL[turn % 3], HOUR_S);
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(1_130) {
                assert_eq!(run(cluster, 1, "GET session"), Value::bulk("alice"));
                thread::sleep(Duration::from_millis(20));
            }
        }
    });
}

#[test]
fn clock_that_is_wrong_at_the_start_dates_no_write() {
    simulate(|| {
        let cluster = &mut start_with_session(EVENTUAL);
        for offset_s in [YEAR_S, -YEAR_S] {
            assert!(cluster.terminate(1).success());
            cluster.set_clock_offset_s(1, offset_s);
            thread::scope(|scope| {
                let address = cluster.address(1);
                scope.spawn(move || {
                    let set = || Client::connect(address)?.run("SET first 1 EX 600");
                    while !set().is_ok_and(|reply| reply == Value::ok()) {
                        thread::sleep(Duration::from_millis(1));
                    }
                });
                cluster.launch(1);
            });
            await_equal(cluster);
            assert!(matches!(run(cluster, 2, "TTL first"), Value::Integer(500..=600)));
            assert_unharmed(cluster);
        }
    });
}

/// The clock of n1 stands still while it is off, so its log does not show that it is behind.
#[test]
fn node_that_starts_behind_takes_the_time_of_its_only_peer() {
    simulate(|| {
        for contract in [EVENTUAL, QUORUM] {
            let cluster = &mut start_with_session(contract);
            assert!(cluster.terminate(1).success());
            thread::sleep(Duration::from_secs(60));
            cluster.set_clock_offset_s(1, -40);
            cluster.partition(&[1], &[3]);
            cluster.restart(1);
            assert!(time_s(cluster, 1).abs_diff(time_s(cluster, 2)) <= 1);
            settle();
            assert_lock_works(cluster, &[2, 1]);
            assert!(is_named_by_status(cluster, 1));
        }
    });
}

#[test]
fn node_that_starts_alone_with_a_wrong_clock_promises_nothing() {
    simulate(|| {
        let cluster = &mut start_with_session(EVENTUAL);
        run(cluster, 1, "SET job 1");
        run(cluster, 1, "DEL job");
        assert!(cluster.terminate(1).success());
        cluster.partition(&[1], &[2, 3]);
        cluster.set_clock_offset_s(1, YEAR_S);
        cluster.launch(1);
        (0..2).for_each(|_| settle());
        assert!(try_run(cluster, 1, "SET lock mine NX EX 3").is_rejection());
        cluster.heal();
        await_equal(cluster);
        assert_unharmed(cluster);
    });
}

/// Leaves promises two hours ahead, as one wrong clock did up to release 0.3.0.
fn jump_and_return(cluster: &Cluster, nodes: &[usize]) {
    let before_s = time_s(cluster, 1);
    nodes.iter().for_each(|&node| cluster.set_clock_offset_s(node, 2 * HOUR_S));
    churn(cluster, 1);
    assert!(time_s(cluster, 1) > before_s + HOUR_S, "the time follows a majority");
    nodes.iter().for_each(|&node| cluster.set_clock_offset_s(node, 0));
    until("the time steps back", WITHIN, || {
        let is_back = |&node: &usize| time_s(cluster, node) < before_s + HOUR_S;
        nodes.iter().all(is_back).then_some(()).ok_or_else(|| "still ahead".to_owned())
    });
}

/// New writes reach all replicas, TTLs work, and dead keys are freed.
fn assert_works_after_jump(cluster: &Cluster) {
    await_equal(cluster);
    assert_lock_works(cluster, &ALL);
    assert_collections_expire(cluster);
    fill_vnodes(cluster);
    churn(cluster, 1);
    await_equal(cluster);
    until("dead keys are purged", WITHIN, || {
        let stored = |node| cluster.client(node).info("everything", "hot_keys").expect("INFO");
        let stored = ALL.map(stored);
        let is_purged = stored.iter().all(|keys| *keys == FILLERS.to_string());
        is_purged.then_some(()).ok_or_else(|| format!("{stored:?} keys are stored"))
    });
}

#[test]
fn promises_from_the_future_outlast_no_restart() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.partition(&[3], &[1, 2]);
        jump_and_return(cluster, &[1, 2]);
        cluster.heal();
        assert_works_after_jump(cluster);
        cluster.rolling_restart();
        assert_works_after_jump(cluster);
    });
}

#[test]
fn watermark_in_the_future_drops_no_new_key() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        jump_and_return(cluster, &ALL);
        assert_works_after_jump(cluster);
        cluster.rolling_restart();
        assert_works_after_jump(cluster);
        ALL.into_iter().for_each(|node| cluster.kill(node));
        ALL.into_iter().for_each(|node| cluster.launch(node));
        assert_works_after_jump(cluster);
    });
}

/// The step is too small for the promise to be withdrawn.
#[test]
fn ttl_counts_from_the_promise_after_all_clocks_step_back() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        churn(cluster, 1);
        let before_s = time_s(cluster, 1);
        ALL.into_iter().for_each(|node| cluster.set_clock_offset_s(node, -9));
        until("the time steps back", WITHIN, || {
            (time_s(cluster, 1) < before_s).then_some(()).ok_or_else(|| "still ahead".to_owned())
        });
        assert_lock_works(cluster, &ALL);
    });
}

/// The commands on the large document run outside the lock.
#[test]
fn edited_or_copied_document_does_not_outlive_its_ttl_after_all_clocks_step_back() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        let items = r#"{"n":0},"#.repeat(20_000);
        run(cluster, 1, &format!("JSON.SET doc $ [{items}0]"));
        let before_s = time_s(cluster, 1);
        ALL.into_iter().for_each(|node| cluster.set_clock_offset_s(node, -HOUR_S));
        until("the time steps back", WITHIN, || {
            (time_s(cluster, 1) < before_s).then_some(()).ok_or_else(|| "still ahead".to_owned())
        });
        settle();
        assert_eq!(run(cluster, 1, "EXPIRE doc 3"), Value::Integer(1));
        for words in [
            "JSON.NUMINCRBY doc $[*].n 1",
            "COPY doc copy",
            "SADD set a",
            "EXPIRE set 3",
            "RENAME set renamed",
        ] {
            run(cluster, 1, words);
        }
        assert_eq!(run(cluster, 1, "EXISTS doc copy renamed"), Value::Integer(3));
        thread::sleep(Duration::from_secs(5));
        assert_eq!(run(cluster, 1, "EXISTS doc copy renamed"), Value::Integer(0));
    });
}

#[test]
fn two_equal_regions_keep_one_time_although_the_clocks_of_one_are_wrong() {
    const EU: [usize; 3] = [1, 2, 3];
    const US: [usize; 3] = [4, 5, 6];
    simulate(|| {
        for (offset_s, restarts) in [(HOUR_S, false), (-HOUR_S, true), (HOUR_S, true)] {
            let options = Options::new(6, 3, 1, 2).regions("eu eu eu us us us");
            let cluster = &mut Cluster::with(options.args("--vnodes 8 --home any"));
            settle();
            let (began, began_s) = (Instant::now(), time_s(cluster, 1));
            let assert_times_are_right = |cluster: &Cluster| {
                let now_s = began_s + began.elapsed().as_secs() as i64;
                let errors_s = Vec::from_iter((1..=6).map(|node| time_s(cluster, node) - now_s));
                assert!(errors_s.iter().all(|it| it.abs() <= 2), "{offset_s}: {errors_s:?}");
            };
            US.into_iter().for_each(|node| cluster.set_clock_offset_s(node, offset_s));
            if restarts {
                US.into_iter().for_each(|node| cluster.kill(node));
                US.into_iter().for_each(|node| cluster.launch(node));
                run(cluster, 4, "SET session alice EX 1800");
            } else {
                cluster.partition(&EU, &US);
                settle();
                run(cluster, 4, "SET session alice EX 1800");
                assert_times_are_right(cluster);
                cluster.heal();
            }
            settle();
            assert_times_are_right(cluster);
            assert_eq!(run(cluster, 1, "GET session"), Value::bulk("alice"), "{offset_s}");
            assert!(is_named_by_status(cluster, 4), "{offset_s}");
        }
    });
}
