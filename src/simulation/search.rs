//! Searches while nodes fail: one that succeeds has every document that was acknowledged before it,
//! and each replica's index equals its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::backups::{call, connect};
use crate::harness::indexes;
use crate::platform::{Instant, PREVIOUS_RELEASE_ON, thread};
use crate::simulation::seeds::{simulate, simulate_setups};
use crate::support::admin::{
    await_change, await_keyspaces_active, coordinator, create_keyspace, launch_joiner,
};
use crate::support::client::{Client, Value, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(120);
const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA kind TAG n NUMERIC";

/// Repeats a command until it succeeds.
fn run(cluster: &Cluster, node: usize, words: &str) -> Value {
    until(words, WITHIN, || call(&mut connect(cluster, node), words))
}

fn start(options: Options) -> Cluster {
    let cluster = Cluster::with(options.args("--uncertain-closes no --vnodes 8"));
    cluster.await_settled();
    run(&cluster, 1, "DEL none");
    assert_eq!(run(&cluster, 1, CREATE), Value::ok());
    cluster
}

/// The keys that a query finds, each of which must be counted once.
fn search(client: &mut Client, query: &str) -> Result<BTreeSet<String>, String> {
    let reply = call(client, &format!("FT.SEARCH docs {query} NOCONTENT LIMIT 0 100000"))?;
    let Value::Array(items) = reply else { panic!("{reply:?}") };
    let keys = BTreeSet::from_iter(items[1..].iter().map(text));
    assert_eq!((&items[0], keys.len()), (&Value::Integer(keys.len() as i64), items.len() - 1));
    Ok(keys)
}

/// The keys of each kind, by the index or else by a scan.
fn kinds(client: &mut Client, by_index: bool) -> Result<BTreeMap<String, String>, String> {
    let mut all = BTreeMap::new();
    if by_index {
        for kind in ["a", "b", "log"] {
            let keys = search(client, &format!("@kind:{{{kind}}}"))?;
            // A count comes from the index alone, whereas a returned document is read again.
            let count = call(client, &format!("FT.SEARCH docs @kind:{{{kind}}} LIMIT 0 0"))?;
            if count != Value::Array(vec![Value::Integer(keys.len() as i64)]) {
                return Err(format!("{} keys of kind {kind} count as {count:?}", keys.len()));
            }
            all.extend(keys.into_iter().map(|key| (key, kind.to_owned())));
        }
        return Ok(all);
    }
    let Value::Array(keys) = call(client, "KEYS doc:*")? else { panic!("no array") };
    for key in keys.iter().map(text) {
        match call(client, &format!("HGET {key} kind")) {
            Ok(Value::Bulk(kind)) => _ = all.insert(key, String::from_utf8(kind).unwrap()),
            Err(why) if !why.starts_with("WRONGTYPE") => return Err(why),
            _ => {}
        }
    }
    Ok(all)
}

/// Compares the index with a scan, between two scans that agree.
fn assert_index_equals_keys(cluster: &Cluster, node: usize) -> usize {
    let (indexed, stored) = until("the keys are at rest", WITHIN, || {
        let client = &mut connect(cluster, node);
        let (before, indexed) = (kinds(client, false)?, kinds(client, true)?);
        if kinds(client, false)? == before { Ok((indexed, before)) } else { Err("changed".into()) }
    });
    assert_eq!(indexed, stored, "through n{node}");
    stored.len()
}

/// Changes keys in each way that an index must notice. A command may fail.
fn change_keys(cluster: &Cluster, node: usize, count: usize) {
    let client = &mut connect(cluster, node);
    for _ in 0..count {
        let [key, other] = [(); 2].map(|()| format!("doc:{{{}}}", fastrand::u8(..20)));
        let (kind, ttl_ms) = (["a", "b"][fastrand::usize(..2)], fastrand::u32(1..300));
        let words = match fastrand::u8(..12) {
            0 => format!("DEL {key}"),
            1 => format!("PEXPIRE {key} {ttl_ms}"),
            2 => format!("HPEXPIRE {key} {ttl_ms} FIELDS 1 kind"),
            3 => format!("PERSIST {key}"),
            4 => format!("SET {key} string PX {ttl_ms}"),
            5 => format!("HDEL {key} kind"),
            6 => format!("COPY {other} {key} REPLACE"),
            _ => format!("HSET {key} kind {kind} n {ttl_ms}"),
        };
        let _ = call(client, &words);
    }
}

/// Writes documents through `nodes` while `fault` runs, and searches for those that are acknowledged.
fn search_during(cluster: &mut Cluster, nodes: [usize; 2], fault: impl FnOnce(&mut Cluster)) {
    let (run, addresses) = (fastrand::u32(..), nodes.map(|node| cluster.address(node)));
    let (acknowledged, searches, is_done) = <(AtomicUsize, AtomicUsize, AtomicBool)>::default();
    let any_client = || Client::connect_within(addresses[fastrand::usize(..2)], WITHIN).unwrap();
    let await_progress = || {
        let wanted = [&acknowledged, &searches].map(|count| count.load(Relaxed) + 5);
        until("writes and searches succeed", WITHIN, || {
            let counts = [&acknowledged, &searches].map(|count| count.load(Relaxed));
            let is_met = counts.iter().zip(wanted).all(|(count, wanted)| *count >= wanted);
            if is_met { Ok(()) } else { Err(format!("{counts:?} of {wanted:?}")) }
        });
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let words = format!("HSET doc:{run}:{} kind log", acknowledged.load(Relaxed));
                acknowledged.fetch_add(call(&mut any_client(), &words).is_ok().into(), Relaxed);
                thread::sleep(Duration::from_millis(fastrand::u64(..60)));
            }
        });
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let count = acknowledged.load(Relaxed);
                if let Ok(keys) = search(&mut any_client(), "@kind:{log}") {
                    let missed = (0..count).find(|nth| !keys.contains(&format!("doc:{run}:{nth}")));
                    assert_eq!(missed, None, "of {count}");
                    searches.fetch_add(1, Relaxed);
                }
                thread::sleep(Duration::from_millis(fastrand::u64(..60)));
            }
        });
        await_progress();
        fault(cluster);
        thread::sleep(Duration::from_secs(3));
        await_progress();
        is_done.store(true, Relaxed);
    });
}

/// Each node fails in turn, so each has to answer from the index that it has kept as a replica.
fn check_searches_while_nodes_fail(options: Options) {
    let cluster = &mut start(options);
    for victim in [1, 2, 3] {
        let others = [victim % 3 + 1, (victim + 1) % 3 + 1];
        let fault = fastrand::u8(..3);
        search_during(cluster, others, |cluster| match fault {
            0 => cluster.kill(victim),
            1 => _ = cluster.terminate(victim),
            _ => cluster.partition(&[victim], &others),
        });
        change_keys(cluster, others[0], 60);
        assert_index_equals_keys(cluster, others[1]);
        search_during(cluster, others, |cluster| match fault {
            0 | 1 => cluster.restart(victim),
            _ => cluster.heal(),
        });
        cluster.await_settled();
        change_keys(cluster, victim, 60);
        assert_index_equals_keys(cluster, victim);
    }
}

#[test]
fn indexes_equal_the_keys_after_each_fault() {
    simulate_setups(&indexes::setups(), 3, |setup, seed, totals| {
        let plan = indexes::draw_plan(seed, Duration::from_secs(12));
        setup.run_with(&plan, seed, totals, &mut indexes::checker(totals))
    });
}

/// A single node keeps no tombstones, so only the removal of a key tells its index.
#[test]
fn index_of_a_cache_follows_writes_evictions_and_flushes() {
    simulate(|| {
        let limit = "--maxmemory 16mb --maxmemory-policy allkeys-lru";
        let cluster = &start(Options::new(1, 1, 1, 1).args(limit));
        for _ in 0..3 {
            change_keys(cluster, 1, 60);
            assert_index_equals_keys(cluster, 1);
        }
        let client = &mut connect(cluster, 1);
        for nth in 0..600 {
            let filler = String::from_iter((0..40_000).map(|_| fastrand::alphanumeric()));
            call(client, &format!("HSET doc:large:{nth} kind a filler {filler}")).unwrap();
        }
        assert_ne!(client.info("stats", "evicted_keys").unwrap(), "0");
        assert!(assert_index_equals_keys(cluster, 1) < 600);
        for words in ["MULTI", "FLUSHALL", "EXEC"] {
            call(client, words).unwrap();
        }
        assert_eq!(assert_index_equals_keys(cluster, 1), 0);
    });
}

#[test]
fn search_after_readonly_needs_no_coordinator() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 3, 1, 3).together());
        run(cluster, 1, "HSET doc:1 kind a");
        let first = coordinator(&mut cluster.client(1), "doc:1");
        let client = &mut connect(cluster, first % 3 + 1);
        call(client, "READONLY").unwrap();
        cluster.stall(&[first], &[first % 3 + 1]);
        let began = Instant::now();
        assert_eq!(search(client, "*").unwrap().len(), 1);
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    });
}

#[test]
fn searches_of_one_coordinator_are_complete_while_nodes_fail() {
    simulate(|| check_searches_while_nodes_fail(Options::new(3, 3, 1, 2).together()));
}

#[test]
fn searches_of_many_coordinators_are_complete_while_nodes_fail() {
    simulate(|| check_searches_while_nodes_fail(Options::new(3, 3, 2, 2)));
}

#[test]
fn searches_at_level_linear_are_complete_while_nodes_fail() {
    simulate(|| {
        check_searches_while_nodes_fail(Options::new(3, 3, 2, 2).together().args("--level linear"))
    });
}

#[test]
fn searches_of_shards_are_complete_while_nodes_fail() {
    simulate(|| check_searches_while_nodes_fail(Options::new(3, 3, 2, 2).args("--level linear")));
}

#[test]
fn searches_are_complete_while_vnodes_move_to_a_new_node() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 2, 1, 2).joiners(1));
        change_keys(cluster, 1, 100);
        search_during(cluster, [1, 2], |cluster| {
            let new = launch_joiner(cluster, 1);
            cluster.await_node(new);
            await_change(cluster, new, &mut 0);
        });
        assert_index_equals_keys(cluster, 4);
    });
}

#[test]
fn index_covers_keyspaces_that_are_created_after_it() {
    simulate(|| {
        let cluster = &start(Options::new(3, 3, 2, 2).together());
        create_keyspace(cluster, 1, "doc:linear: LEVEL linear");
        create_keyspace(cluster, 1, "doc:single: N 1");
        await_keyspaces_active(cluster, &[1, 2, 3], 3);
        for key in ["doc:linear:1", "doc:single:1", "doc:single:2", "doc:1", "other:1"] {
            run(cluster, 2, &format!("HSET {key} kind a"));
        }
        [1, 2, 3]
            .into_iter()
            .for_each(|node| assert_eq!(assert_index_equals_keys(cluster, node), 4));
    });
}

#[test]
fn restarted_node_coordinates_again_only_with_its_index_built() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 3, 1, 2).together());
        change_keys(cluster, 1, 60);
        let first = coordinator(&mut cluster.client(2), "doc:1");
        cluster.terminate(first);
        cluster.restart(first);
        let client = &mut cluster.client(first);
        until("it coordinates again", WITHIN, || match coordinator(client, "doc:1") {
            node if node == first => Ok(()),
            node => Err(format!("n{node}")),
        });
        let fields = ["search_number_of_indexes", "search_indexes_building"];
        assert_eq!(fields.map(|field| client.info("modules", field).unwrap()), ["1", "0"]);
    });
}

#[test]
fn refused_flush_keeps_the_indexes_and_a_lone_quorum_node_does_not_search() {
    simulate(|| {
        for r in [1, 2] {
            let cluster = &mut start(Options::new(3, 3, r, 2).together());
            run(cluster, 1, "HSET doc:1 kind a");
            cluster.partition(&[1], &[2, 3]);
            let client = &mut connect(cluster, 1);
            until("n1 is alone", WITHIN, || match call(client, "DEL none") {
                Err(why) if why.starts_with("NOQUORUM") => Ok(()),
                other => Err(format!("{other:?}")),
            });
            for words in ["FLUSHALL", "FT.DROPINDEX docs"] {
                let why = call(client, words).unwrap_err();
                assert!(why.starts_with("NOQUORUM"), "{words}: {why}");
            }
            assert_eq!(search(client, "*").is_ok(), r == 1);
            cluster.heal();
            cluster.await_settled();
            assert_eq!(assert_index_equals_keys(cluster, 2), 1);
        }
    });
}

#[test]
fn node_with_a_full_disk_changes_the_indexes_of_all_nodes() {
    simulate(|| {
        for r in [1, 2] {
            let cluster = &start(Options::new(3, 3, r, 2).together());
            let full = fastrand::usize(1..=3);
            cluster.set_disk_full(full, true);
            until("the node has noticed", WITHIN, || {
                run(cluster, full, &format!("SET filler {}", "x".repeat(100_000)));
                let events = run(cluster, full, "KV.REPORT EVENTS").text();
                events.contains(&format!("The disk of n{full} is full")).ok_or(events)
            });
            for (words, count) in
                [("FT.CREATE more SCHEMA n NUMERIC", 2), ("FT.DROPINDEX docs", 1), ("FLUSHALL", 0)]
            {
                assert_eq!(run(cluster, full, words), Value::ok(), "{words} at n{full}");
                for node in (1..=3).filter(|&node| node != full) {
                    let Value::Array(names) = run(cluster, node, "FT._LIST") else { panic!() };
                    assert_eq!(names.len(), count, "{words} at n{full}: n{node} has {names:?}");
                }
            }
            cluster.set_disk_full(full, false);
            until("the node has caught up", WITHIN, || match run(cluster, full, "FT._LIST") {
                Value::Array(names) if names.is_empty() => Ok(()),
                names => Err(format!("{names:?}")),
            });
        }
    });
}

#[test]
fn dropping_the_documents_spares_a_key_whose_type_has_changed() {
    simulate(|| {
        let cluster = &start(Options::new(3, 3, 2, 2));
        (0..600).for_each(|nth| _ = run(cluster, 1, &format!("HSET doc:{nth} kind a")));
        let (dropping, client) = (&mut connect(cluster, 2), &mut connect(cluster, 3));
        dropping.send(&["FT.DROPINDEX", "docs", "DD"]).unwrap();
        let last = Vec::from_iter((560..600).rev().map(|nth| format!("doc:{nth}")));
        last.iter().for_each(|key| _ = call(client, &format!("SET {key} string")).unwrap());
        assert_eq!(dropping.receive().unwrap(), Value::ok());
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(last.len() as i64));
    });
}

#[test]
fn other_region_knows_a_definition_when_its_client_has_the_reply() {
    simulate(|| {
        let options = Options::new(4, 2, 1, 1).together().regions("eu eu us us");
        let cluster = &Cluster::with(options.args("--home any --vnodes 8"));
        cluster.await_settled();
        run(cluster, 1, "DEL none");
        for (creator, dropper) in [(1, 3), (4, 2), (2, 4), (3, 1)] {
            let [creator, dropper] = &mut [creator, dropper].map(|node| connect(cluster, node));
            call(creator, CREATE).unwrap();
            call(dropper, "FT.DROPINDEX docs DD").unwrap();
            assert_eq!(search(creator, "*").unwrap_err(), "docs: no such index");
        }
    });
}

fn check_low_maxmemory_of_the_coordinator(level: &str) {
    let options = Options::new(3, 3, 2, 2).together();
    let cluster = &mut start(options.args(&format!("{level} --maxmemory 1gb")));
    let first = coordinator(&mut cluster.client(1), "doc:1");
    cluster.terminate(first);
    cluster.set_args(&format!("{level} --uncertain-closes no --vnodes 8 --maxmemory 8mb"));
    cluster.restart(first);
    for nth in 0..400 {
        let kind = String::from_iter((0..25_000).map(|_| fastrand::alphabetic()));
        run(cluster, first, &format!("HSET doc:{nth} kind {kind}"));
        thread::sleep(Duration::from_millis(50));
    }
    let found = until("a search succeeds", WITHIN, || search(&mut connect(cluster, first), "*"));
    assert_eq!(found.len(), 400);
}

#[test]
fn coordinator_with_a_low_maxmemory_leaves_writes_and_searches_to_the_others() {
    simulate(|| check_low_maxmemory_of_the_coordinator(""));
}

#[test]
fn leader_with_a_low_maxmemory_leaves_writes_and_searches_to_the_others() {
    simulate(|| check_low_maxmemory_of_the_coordinator("--level linear"));
}

#[test]
fn search_at_level_quorum_misses_no_write_of_a_second_coordinator() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 3, 2, 2));
        search_during(cluster, [1, 2], |cluster| {
            cluster.partition(&[3], &[1, 2]);
            thread::sleep(Duration::from_secs(5));
            cluster.heal();
            cluster.partition(&[3], &[2]);
            thread::sleep(Duration::from_secs(10));
            cluster.heal();
        });
    });
}

#[test]
fn coordinator_at_level_quorum_answers_no_search_before_it_notices_that_it_is_cut_off() {
    simulate(|| {
        let cluster = &start(Options::new(3, 3, 2, 2).together());
        let client = &mut connect(cluster, 1);
        until("n1 searches", WITHIN, || search(client, "*"));
        cluster.stall(&[2, 3], &[1]);
        search(client, "*").unwrap_err();
    });
}

#[test]
fn dropping_the_documents_never_says_that_nothing_was_done_after_it_has_deleted_some() {
    simulate(|| {
        let cluster = &start(Options::new(3, 3, 2, 2).together());
        let fill = "for i = 1, 5000 do redis.call('HSET', 'doc:' .. i, 'n', i) end";
        assert_eq!(connect(cluster, 1).call(&["EVAL", fill, "0"]).unwrap().error_code(), None);
        let client = &mut connect(cluster, 1);
        client.send(&["FT.DROPINDEX", "docs", "DD"]).unwrap();
        let watcher = &mut connect(cluster, 2);
        call(watcher, "READONLY").unwrap();
        while call(watcher, "EXISTS doc:1") == Ok(Value::Integer(1)) {}
        cluster.partition(&[1], &[2, 3]);
        assert_eq!(client.receive().unwrap().error_code(), Some("UNCERTAIN"));
    });
}

#[test]
fn search_fails_while_an_only_replica_is_down() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 1, 1, 1));
        (0..40).for_each(|nth| _ = run(cluster, 1, &format!("HSET doc:{nth} kind a")));
        cluster.kill(3);
        let why = search(&mut connect(cluster, 1), "*").unwrap_err();
        assert!(why.starts_with("CLUSTERDOWN"), "{why}");
        cluster.restart(3);
        assert_eq!(assert_index_equals_keys(cluster, 1), 40);
    });
}

#[test]
fn flush_drops_the_indexes_but_empties_them_in_a_transaction() {
    simulate(|| {
        let cluster = &mut start(Options::new(3, 3, 1, 2).together());
        change_keys(cluster, 1, 60);
        assert_index_equals_keys(cluster, 2);
        let client = &mut connect(cluster, 2);
        for words in ["MULTI", "FLUSHALL", "HSET doc:new kind b", "EXEC"] {
            call(client, words).unwrap();
        }
        cluster.kill(1);
        assert_eq!(assert_index_equals_keys(cluster, 3), 1);
        run(cluster, 3, "FLUSHALL");
        cluster.restart(1);
        until("the returned node forgets the index", WITHIN, || {
            match search(&mut connect(cluster, 1), "*") {
                Err(why) if why == "docs: no such index" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    });
}

#[test]
fn keys_that_a_wrong_clock_has_hidden_return_to_the_index() {
    simulate(|| {
        let cluster = &start(Options::new(1, 1, 1, 1));
        run(cluster, 1, "HSET doc:1 kind a");
        run(cluster, 1, "EXPIRE doc:1 3600");
        for offset_s in [7_200, 0] {
            cluster.set_clock_offset_s(1, offset_s);
            thread::sleep(Duration::from_secs(2));
            assert_index_equals_keys(cluster, 1);
        }
    });
}

#[test]
fn index_needs_this_release_on_every_linked_member() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![3]);
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 8"));
        cluster.await_settled();
        let why = call(&mut connect(cluster, 1), CREATE).unwrap_err();
        assert_eq!(why, "ERR n3 runs a release without search; upgrade it");
        cluster.terminate(3);
        cluster.set_previous_release(3, false);
        cluster.restart(3);
        run(cluster, 1, CREATE);
        change_keys(cluster, 2, 60);
        assert_index_equals_keys(cluster, 3);
    });
}

#[test]
fn index_that_excludes_earlier_keys_does_not_delete_them() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(1, 1, 1, 1));
        let mut client = cluster.client(1);
        for words in ["HSET user:1 name ann", "FT.CREATE new SKIPINITIALSCAN SCHEMA name TAG"] {
            assert_eq!(client.run(words).unwrap().error_code(), None);
        }
        assert!(client.run("FT.DROPINDEX new DD").unwrap().text().contains("SKIPINITIALSCAN"));
        assert_eq!(client.run("FT.DROPINDEX new").unwrap(), Value::ok());
        assert_eq!(client.run("EXISTS user:1").unwrap(), Value::Integer(1));
    });
}
