//! Regions are added, grown and removed while the cluster serves.

use std::time::Duration;

use crate::harness::nodes::WAN_ROUND_TRIP;
use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{check_keys, commit, launch_joiner, status, write_keys};
use crate::support::client::Value;
use crate::support::cluster::Cluster;

use super::failures::read_old_key;

use super::*;

fn join(cluster: &mut Cluster) -> usize {
    let joiner = launch_joiner(cluster, 1);
    cluster.await_node(joiner);
    await_change(cluster, joiner, 0);
    cluster.set_args(&format!("--vnodes {VNODES}"));
    joiner
}

#[test]
fn running_cluster_gains_a_second_region_under_reads() {
    simulate(|| {
        let cluster = &mut Cluster::with(options(3, "default default default us us us", ""));
        write_keys(cluster, 1, 0);
        under_load(cluster, &EU, read_old_key, |cluster| {
            let epoch = commit(cluster, 1, "REGION RENAME default eu REGION ADD us HOME any");
            await_change(cluster, 1, epoch);
            for _ in US {
                let joiner = launch_joiner(cluster, 1);
                cluster.set_args(&format!("--vnodes {VNODES}"));
                cluster.await_node(joiner);
                under_load(cluster, &[joiner], read_old_key, |cluster| {
                    await_change(cluster, joiner, 0);
                    await_convergence(cluster);
                });
            }
        });
        cluster.await_settled();
        // The founders' flags know nothing of regions.
        assert!(cluster.terminate(1).success());
        cluster.restart(1);
        EU.into_iter().for_each(|node| cluster.kill(node));
        check_keys(cluster, 5, 0);
        write_keys(cluster, 6, 1);
    });
}

#[test]
fn one_region_grows_while_both_write_locally() {
    simulate(|| {
        let options = options(6, "eu eu eu us us us us", "--home any");
        let cluster = &mut Cluster::with(Options { is_together: false, ..options });
        // As without regions, a request may be rejected while its key's coordinator changes.
        let write = |client: &mut Client, nth: usize| {
            let reply = client.run(&format!("INCR shared:{}", nth % 50)).expect("an answer");
            assert!(matches!(reply.error_code(), None | Some("TRYAGAIN")), "{reply:?}");
        };
        let slowest = under_load(cluster, &[2, 5], write, |cluster| {
            let joiner = join(cluster);
            cluster.await_settled();
            assert!(number(cluster, joiner, "memory", "hot_keys") > 0);
        });
        assert!(slowest < WAN_ROUND_TRIP, "a request took {slowest:?}");
        await_convergence(cluster);
    });
}

#[test]
fn lost_home_region_is_removed_only_by_an_operator() {
    simulate(|| {
        let cluster = &mut Cluster::with(options(6, "eu eu us us ap ap", "--remove-lost-after 60"));
        write_keys(cluster, 1, 0);
        await_convergence(cluster);
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        thread::sleep(Duration::from_secs(90));
        let is_member = |cluster: &Cluster| {
            status(cluster, 3).unwrap().iter().any(|line| line.starts_with("n1 "))
        };
        assert!(is_member(cluster));

        await_change(cluster, 3, commit(cluster, 3, "REGION REMOVE eu"));
        assert!(!is_member(cluster));
        assert_eq!(cluster.client(3).info("replication", "home").unwrap(), "us");
        check_keys(cluster, 3, 0);
        write_keys(cluster, 4, 1);
    });
}

#[test]
fn survivor_of_two_regions_abandons_the_other() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions(""));
        write_keys(cluster, 1, 0);
        await_convergence(cluster);
        EU.into_iter().for_each(|node| cluster.kill(node));
        until("the lost members are abandoned", WITHIN, || {
            let (exit, output) =
                cluster.tool(4, &["cluster", "abandon", "n1", "n2", "n3", "--forever"]);
            if exit.success() { Ok(()) } else { Err(output) }
        });
        await_change(cluster, 4, 0);
        await_change(cluster, 4, commit(cluster, 4, "REGION REMOVE eu"));
        check_keys(cluster, 5, 0);
        write_keys(cluster, 6, 1);
    });
}

#[test]
fn home_moves_without_losing_an_increment() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions(""));
        let count = std::sync::atomic::AtomicU64::new(0);
        let increment = |client: &mut Client, _| {
            assert!(matches!(client.run("INCR count"), Ok(Value::Integer(_))));
            count.fetch_add(1, Ordering::SeqCst);
        };
        under_load(cluster, &[2, 5], increment, |cluster| {
            for home in ["us", "any", "eu"] {
                await_change(cluster, 5, commit(cluster, 1, &format!("HOME {home}")));
                assert_eq!(cluster.client(5).info("replication", "home").unwrap(), home);
                thread::sleep(Duration::from_secs(1));
            }
        });
        await_convergence(cluster);
        assert_eq!(run(cluster, 1, "GET count"), Value::bulk(count.into_inner().to_string()));
    });
}

#[test]
fn set_up_that_cannot_work_is_refused_and_changes_nothing() {
    simulate(|| {
        let cluster = &mut Cluster::with(options(6, "eu eu eu us us us su", ""));
        await_change(cluster, 1, commit(cluster, 1, "REGION ADD ap REGION ADD sa"));
        let describe = |cluster: &Cluster| {
            (
                run(cluster, 1, "KV.KEYSPACE LIST"),
                run(cluster, 1, "CLUSTER NODES").text().matches("127.0.0.1").count(),
            )
        };
        for keyspace in ["cart: HOME any", "page: LEVEL eventual"] {
            await_reply(cluster, 1, &format!("KV.KEYSPACE CREATE {keyspace}"), &Value::ok());
        }
        cluster.await_settled();
        let before = describe(cluster);
        for (command, reason) in [
            ("KV.KEYSPACE ALTER cart: LEVEL quorum", "HOME any needs level eventual"),
            ("KV.KEYSPACE ALTER cart: W 3", "HOME any needs level eventual"),
            ("KV.KEYSPACE ALTER page: LEVEL quorum", "count within each region"),
            ("KV.KEYSPACE CREATE a: HOME mars", "there is no region mars"),
            ("KV.KEYSPACE CREATE a: REGIONS eu,mars", "there is no region mars"),
            ("KV.KEYSPACE CREATE a: HOME us REGIONS eu", "not among the keyspace's REGIONS"),
            ("KV.KEYSPACE CREATE a: HOME ap", "no member in region ap"),
            ("KV.KEYSPACE CREATE a: LEVEL quorum HOME any", "HOME any needs level eventual"),
            ("KV.KEYSPACE CREATE a: LEVEL linear HOME any", "HOME any needs level eventual"),
            ("KV.KEYSPACE CREATE a: N 5 R 1 W 1", "more than 15 replicas"),
            ("KV.CLUSTER COMMIT HOME mars", "there is no region mars"),
            ("KV.CLUSTER COMMIT REGION ADD us", "there is a region us already"),
            ("KV.CLUSTER COMMIT REGION ADD x REGION ADD y", "more than 15 replicas"),
        ] {
            assert_refused(cluster, 4, command, reason);
        }
        cluster.add_args(&["--join", &cluster.address(1).to_string()]);
        let misspelt = cluster.join();
        let (exit, log) = cluster.launch_expecting_exit(misspelt);
        assert!(!exit.success() && log.contains("there is no region su"), "{log}");
        assert_eq!(describe(cluster), before);
    });
}

#[test]
fn region_with_only_copies_of_a_quorum_keyspace_answers_no_search() {
    simulate(|| {
        let cluster = &mut Cluster::with(options(3, "default default default us us us", ""));
        await_reply(cluster, 1, "KV.KEYSPACE CREATE doc: LEVEL quorum", &Value::ok());
        await_change(cluster, 1, commit(cluster, 1, "REGION RENAME default eu REGION ADD us"));
        US.into_iter().for_each(|_| _ = join(cluster));
        await_reply(cluster, 1, "FT.CREATE docs PREFIX 1 doc: SCHEMA n NUMERIC", &Value::ok());
        await_reply(cluster, 1, "HSET doc:1 n 1", &Value::Integer(1));
        let found = Value::Array(vec![Value::Integer(1), Value::bulk("doc:1")]);
        await_reply(cluster, 4, "FT.SEARCH docs * NOCONTENT", &found);
        await_convergence(cluster);
        cluster.partition(&EU, &US);
        thread::sleep(Duration::from_secs(20));
        assert_refused(cluster, 4, "HGET doc:1 n", "home region");
        assert_refused(cluster, 4, "FT.SEARCH docs *", "home region");
    });
}
