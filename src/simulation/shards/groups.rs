//! Where the groups of a sharded keyspace lie, and who leads them.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::WITHIN;
use crate::support::client::{Value, text};
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::poll::until;
use kvorum_ring::slot::slot_of;

use super::{ask, await_reply, leaders, sharded, start, views};

/// Waits until each of the first `nodes` leads and stores its share of the groups, give or take
/// one.
pub(super) fn await_balance(cluster: &Cluster, nodes: usize) {
    until("the groups are balanced", WITHIN, || {
        let leaders = leaders(cluster, 1);
        let share = |node| {
            let replicas =
                views(cluster, node).iter().filter(|it| it.text("role") != "none").count();
            (leaders.iter().filter(|leader| **leader == node).count(), replicas)
        };
        let shares: Vec<_> = (1..=nodes).map(share).collect();
        let is_fair = |count: usize, of: usize| (of / nodes..=of.div_ceil(nodes)).contains(&count);
        let is_even = shares.iter().all(|&(led, stored)| is_fair(led, 16) && is_fair(stored, 48));
        if is_even && !leaders.contains(&0) { Ok(()) } else { Err(format!("{shares:?}")) }
    });
}

#[test]
fn groups_and_leaders_spread_over_new_members_and_cluster_slots_follows() {
    simulate(|| {
        let mut cluster = start(sharded(3).joiners(2).args("--level linear --vnodes 64"));
        let pairs: String = (0..200).map(|nth| format!(" key{nth} {nth}")).collect();
        await_reply(&cluster, 1, &format!("MSET{pairs}"), "+OK");
        await_balance(&cluster, 3);
        let host = cluster.address(1).to_string();
        cluster.add_args(&["--join", &host]);
        for nodes in [4, 5] {
            let joiner = cluster.join();
            cluster.launch(joiner);
            cluster.await_node(joiner);
            await_balance(&cluster, nodes);
        }
        await_reply(&cluster, 5, "DBSIZE", ":200");
        let (leaders, slots) = (leaders(&cluster, 1), cluster.client(1).run("CLUSTER SLOTS"));
        let Ok(Value::Array(ranges)) = slots else { panic!("{slots:?}") };
        for range in &ranges {
            let Value::Array(items) = range else { panic!("{range:?}") };
            let [Value::Integer(first), Value::Integer(last), Value::Array(primary), ..] =
                &items[..]
            else {
                panic!("{range:?}")
            };
            for slot in [*first, *last] {
                let leader = cluster.address(leaders[slot as usize / 1_024]);
                assert_eq!(
                    (text(&primary[0]), &primary[1]),
                    (leader.ip().to_string(), &Value::Integer(leader.port().into()))
                );
            }
        }
        assert!(ranges.len() >= 5);
    });
}

#[test]
fn shards_of_a_cache_evict_evenly() {
    simulate(|| {
        let limits = "--maxmemory 4mb --maxmemory-policy allkeys-lru";
        let cluster = start(sharded(3).args(&format!("--level linear --vnodes 16 {limits}")));
        let client = &mut cluster.client(1);
        for batch in 0..200 {
            let set =
                |nth| vec![b"SET".to_vec(), format!("{batch}:{nth}").into(), noise(nth, 4_000)];
            let replies = client.pipeline((0..20).map(set)).expect("replies");
            assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
            thread::sleep(Duration::from_millis(20));
        }
        let Ok(Value::Array(keys)) = client.run("KEYS *") else { panic!("KEYS fails") };
        let mut counts = [0; 16];
        keys.iter().for_each(|key| counts[slot_of(text(key).as_bytes()).0 as usize / 1_024] += 1);
        assert!(keys.len() < 1_100 && counts.iter().all(|count| *count >= 20), "{counts:?}");
    });
}

#[test]
fn idle_groups_keep_their_leaders_and_replace_a_silent_one_in_time() {
    simulate(|| {
        let cluster = start(sharded(3));
        let terms = || Vec::from_iter(views(&cluster, 1).iter().map(|view| view.number("term")));
        thread::sleep(Duration::from_secs(10));
        let before = terms();
        thread::sleep(Duration::from_secs(60));
        assert_eq!(terms(), before);

        let silent = leaders(&cluster, 1)[0];
        let others = Vec::from_iter((1..=3).filter(|node| *node != silent));
        cluster.stall(&others, &[silent]);
        cluster.stall(&[silent], &others);
        let began = Instant::now();
        until("others lead", WITHIN, || match leaders(&cluster, others[0]) {
            all if all.iter().all(|leader| others.contains(leader)) => Ok(()),
            all => Err(format!("{all:?}")),
        });
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
        assert_eq!(ask(&mut cluster.client(others[1]), "MSET a 1 b 1 c 1 d 1"), "+OK");
    });
}
