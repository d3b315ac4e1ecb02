//! The settings of one node cost the others no key and no member.

use crate::platform::PREVIOUS_RELEASE_ON;
use crate::simulation::seeds::simulate;
use crate::support::admin::status;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{EVENTUAL, QUORUM, VNODES, WITHIN, run, run_each, settle, start, try_run};

const CACHE: &str = "--maxmemory 2mb --maxmemory-policy allkeys-lru";

const ON_DISK: &str = "--maxdisk 1gb --maxmemory-policy allkeys-lru";

/// About 3 MB.
const PAGES: u64 = 300;

fn restart_with(cluster: &mut Cluster, node: usize, args: &str) {
    assert!(cluster.terminate(node).success());
    cluster.set_args(&format!("--vnodes {VNODES} --layout together {args}"));
    cluster.restart(node);
    settle();
}

fn write_pages(cluster: &Cluster, node: usize) {
    run(cluster, node, "SET page:0 1");
    let page = |nth| vec![b"SET".to_vec(), format!("page:{nth}").into(), noise(nth, 10_000)];
    let replies = cluster.client(node).pipeline((0..PAGES).map(page)).expect("replies");
    assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
    settle();
}

fn has_all_pages(cluster: &Cluster, node: usize) -> bool {
    run(cluster, node, "DBSIZE") == Value::Integer(PAGES as i64)
}

fn await_problem(cluster: &Cluster, node: usize, summary: &str) {
    until(summary, WITHIN, || match run(cluster, node, "KV.DIAGNOSE").text() {
        problems if problems.contains(summary) => Ok(()),
        problems => Err(problems),
    });
}

/// n1 coordinates, and n3 would ask it to evict.
#[test]
fn policy_or_limit_of_one_node_evicts_nothing() {
    simulate(|| {
        let roomy = "--maxmemory 64mb --maxmemory-policy allkeys-lru";
        let on_disk = &format!("{CACHE} --maxdisk 1gb");
        for (usual, node, own, difference) in [
            ("--maxmemory 2mb", 1, CACHE, "maxmemory-policy allkeys-lru"),
            (roomy, 1, CACHE, "maxmemory 2"),
            (roomy, 3, "--maxmemory 64 --maxmemory-policy allkeys-lru", "maxmemory 64 bytes"),
            (on_disk, 1, &format!("{CACHE} --maxdisk 1000"), "maxdisk 1"),
            (on_disk, 1, CACHE, "maxdisk 0"),
        ] {
            let cluster = &mut start(3, QUORUM, usual);
            restart_with(cluster, node, own);
            write_pages(cluster, 2);
            assert!(has_all_pages(cluster, 2), "n{node} with {own}");
            await_problem(cluster, 2, &format!("n{node} has {difference}"));
        }
    });
}

/// n1 knows the settings of only one other member.
#[test]
fn missing_maxdisk_evicts_nothing_in_a_tie() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, &format!("{CACHE} --maxdisk 1gb"));
        write_pages(cluster, 1);
        cluster.kill(3);
        restart_with(cluster, 1, CACHE);
        assert!(has_all_pages(cluster, 2));
        await_problem(cluster, 2, "n1 has maxdisk 0");
    });
}

#[test]
fn first_upgraded_node_evicts_by_the_settings_of_the_others() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![2, 3]);
        let on_disk = &format!("{CACHE} --maxdisk 1gb");
        for (usual, is_cache) in [("--maxmemory 2mb", false), (CACHE, true), (on_disk, false)] {
            let cluster = &mut start(3, QUORUM, usual);
            restart_with(cluster, 1, CACHE);
            write_pages(cluster, 1);
            assert_eq!(has_all_pages(cluster, 1), !is_cache, "{usual}");
        }
    });
}

/// A cache whose keys alone exceed its memory, so that some are on disk.
fn start_with_keys_on_disk(args: &str) -> Cluster {
    let cluster = start(3, QUORUM, &format!("--maxmemory 1mb {ON_DISK} {args}"));
    run_each(&cluster, 1, 0..6_000, &format!("SET {}:# 1", "long-name".repeat(20)));
    cluster
}

#[test]
fn differing_maxmemory_evicts_nothing_from_a_cache_on_disk() {
    simulate(|| {
        for (level, own) in [("", "0"), ("--level linear", "4")] {
            let cluster = &mut start_with_keys_on_disk(level);
            restart_with(cluster, 1, &format!("--maxmemory {own} {ON_DISK} {level}"));
            assert_eq!(run(cluster, 2, "DBSIZE"), Value::Integer(6_000), "{own}");
        }
    });
}

#[test]
fn coordinator_whose_maxmemory_lacks_its_unit_yields() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--maxmemory 64mb");
        run(cluster, 1, "SET page:0 1");
        restart_with(cluster, 1, "--maxmemory 64");
        write_pages(cluster, 1);
        assert!(has_all_pages(cluster, 2));
    });
}

#[test]
fn leader_with_another_policy_evicts_nothing() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--level linear --maxmemory 2mb");
        write_pages(cluster, 1);
        restart_with(cluster, 1, &format!("--level linear {CACHE}"));
        until("n1 leads", WITHIN, || match run(cluster, 1, "ROLE").text() {
            role if role.contains("master") => Ok(()),
            role => Err(role),
        });
        write_pages(cluster, 1);
        assert!(has_all_pages(cluster, 2));
    });
}

#[test]
fn node_that_starts_alone_evicts_nothing() {
    simulate(|| {
        let cluster = &mut start(3, (3, 1, 1), "--maxmemory 2mb");
        write_pages(cluster, 1);
        cluster.partition(&[1], &[2, 3]);
        restart_with(cluster, 1, CACHE);
        cluster.heal();
        settle();
        assert!(has_all_pages(cluster, 2));
    });
}

#[test]
fn node_that_is_cut_off_evicts_nothing() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "--maxmemory 64mb --maxmemory-policy allkeys-lru");
        write_pages(cluster, 1);
        cluster.partition(&[3], &[1, 2]);
        settle();
        run(cluster, 3, "CONFIG SET maxmemory 2mb");
        settle();
        assert_eq!(info_field(cluster, 3, "evicted_keys"), 0);
    });
}

#[test]
fn cache_evicts_by_the_settings_of_an_absent_member_too() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, CACHE);
        restart_with(cluster, 1, "");
        cluster.kill(3);
        write_pages(cluster, 1);
        assert!(info_field(cluster, 1, "evicted_keys") > 50);
    });
}

#[test]
fn config_set_applies_to_all_nodes_until_their_settings_change() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        write_pages(cluster, 1);
        run(cluster, 3, "CONFIG SET maxmemory 2mb maxmemory-policy allkeys-random");
        settle();
        assert!(info_field(cluster, 1, "evicted_keys") > 50);
        for (node, own, expected) in [
            (3, "", "allkeys-random"),
            (1, "--maxmemory-policy volatile-ttl", "allkeys-random"),
            (2, "--maxmemory-policy volatile-ttl", "volatile-ttl"),
        ] {
            restart_with(cluster, node, own);
            let shown = run(cluster, node, "CONFIG GET maxmemory-policy").text();
            assert!(shown.contains(expected), "n{node}: {shown}");
            assert_eq!(cluster.client(3).info("memory", "maxmemory_policy").unwrap(), expected);
        }
    });
}

#[test]
fn limit_from_config_set_ends_when_its_node_stops() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--maxmemory 64mb --maxmemory-policy allkeys-lru");
        run(cluster, 3, "CONFIG SET maxmemory 2mb");
        settle();
        assert!(cluster.terminate(3).success());
        settle();
        write_pages(cluster, 1);
        assert!(has_all_pages(cluster, 1));
    });
}

#[test]
fn metadata_leader_alone_with_remove_lost_after_removes_no_member() {
    simulate(|| {
        let cluster = &mut start(4, QUORUM, "");
        restart_with(cluster, 1, "--remove-lost-after 2");
        until("n1 leads", 10 * WITHIN, || {
            let lines = status(cluster, 1)?;
            let leader = lines.iter().find_map(|line| line.strip_prefix("leader n")?.parse().ok());
            match leader.ok_or("no leader")? {
                1 => return Ok(()),
                other => restart_with(cluster, other, ""),
            }
            Err(format!("{lines:?}"))
        });
        cluster.kill(4);
        settle();
        settle();
        await_problem(cluster, 2, "n1 has remove-lost-after 2");
        await_problem(cluster, 2, "member-down");
    });
}

#[test]
fn leader_whose_own_limit_holds_no_key_hands_over() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--maxmemory 200mb");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        for node in 1..=3 {
            restart_with(cluster, node, "--maxmemory 200");
            for nth in 0..200 {
                until("a write succeeds", WITHIN, || {
                    let reply = try_run(cluster, node, &format!("HSET bank:{nth} {node} 1"));
                    matches!(reply, Value::Integer(_)).then_some(()).ok_or(format!("{reply:?}"))
                });
            }
            restart_with(cluster, node, "--maxmemory 200mb");
        }
    });
}
