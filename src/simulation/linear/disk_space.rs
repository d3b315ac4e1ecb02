//! A group near `maxdisk`, whose segments are small, and followers that catch up from the disk.

use std::time::Duration;

use crate::platform::Instant;
use crate::simulation::harness::conditions::MAXDISK;
use crate::simulation::seeds::simulate;
use crate::support::client::{Value, pairs};
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::group_view::GroupView;
use crate::support::poll::until;
use kvorum_net::simulated as network;

use super::group::{WITHIN, await_field, connect, number, options, others, start, write};

#[test]
fn full_disk_of_a_follower_lowers_no_limit_of_the_others() {
    simulate(|| {
        let (cluster, leader) = start(options(3, &format!("--maxdisk {MAXDISK}")));
        let full = others(leader)[0];
        until("the leader knows of the full disk", WITHIN, || {
            // Again and again, since a file that it removes leaves space.
            cluster.set_disk_full(full, true);
            let shown = connect(&cluster, leader).info("cluster", "fullest_disk_perc").unwrap();
            if shown == "100.00" { Ok(()) } else { Err(shown) }
        });
        // The previous release takes a member's `maxdisk` from this figure.
        let Ok(Value::Array(members)) = connect(&cluster, leader).run("KV.STATUS") else {
            panic!("no status")
        };
        let limit_of = |node: usize| pairs(&members[node - 1])["disk-limit"].clone();
        assert_eq!(limit_of(full), limit_of(leader));
        write(&cluster, leader, 10, 10);
    });
}

/// At one chunk per round trip, a moderate load outruns the copy.
#[test]
fn copy_has_several_chunks_in_flight() {
    simulate(|| {
        const ROUND_TRIP: Duration = Duration::from_millis(250);
        let (mut cluster, leader) = start(options(3, &format!("--maxdisk {MAXDISK}")));
        let node = others(leader)[0];
        write(&cluster, leader, 30, 10);
        let files = cluster.segments(leader, "linear").len() as u32;
        cluster.kill_and_wipe(node);
        network::set_round_trip(ROUND_TRIP);
        cluster.launch(node);
        let fetches = || cluster.log_text(node).matches("fetching a copy").count();
        let before = fetches();
        until("the fetch begins", WITHIN, || {
            (fetches() > before).then_some(()).ok_or("not yet".into())
        });
        let start = Instant::now();
        await_field(&cluster, node, "copies", "1");
        assert!(start.elapsed() < ROUND_TRIP * files / 3, "{files} files in {:?}", start.elapsed());
    });
}

/// Writes 4 MiB per round trip to so many keys, until `node` has all but the last of those writes.
fn catch_up_under_writes(cluster: &Cluster, leader: usize, node: usize, keys: usize) {
    const ROUNDS_MAX: usize = 40;
    let (mut client, value) = (connect(cluster, leader), noise(1, 128 << 10));
    let mut commits = Vec::new();
    for round in 0..ROUNDS_MAX {
        let keys: Vec<_> =
            (0..32).map(|nth| format!("new:{}", (32 * round + nth) % keys)).collect();
        let sets = keys.iter().map(|key| vec![&b"SET"[..], key.as_bytes(), &value]);
        let replies = client.pipeline(sets).unwrap();
        assert!(replies.iter().all(|reply| *reply == Value::ok()), "round {round}: {replies:?}");
        commits.push(number(cluster, leader, "commit_index"));
        let last = GroupView::of(cluster, node).map_or(0, |view| view.number("last_index"));
        if round > 0 && last >= commits[round - 1] {
            return;
        }
    }
    panic!("{:?} is still behind {:?}", GroupView::of(cluster, node), commits.last());
}

#[test]
fn empty_follower_catches_up_under_half_of_what_replication_carries() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, "--maxdisk 64mb"));
        let node = others(leader)[0];
        write(&cluster, leader, 20, 10);
        cluster.kill_and_wipe(node);
        network::set_round_trip(Duration::from_millis(200));
        cluster.launch(node);
        catch_up_under_writes(&cluster, leader, node, 32);
    });
}

#[test]
fn entries_from_the_disk_catch_up_with_half_of_what_replication_carries() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let node = others(leader)[0];
        let copies = number(&cluster, node, "copies");
        cluster.freeze(node);
        write(&cluster, leader, 48, 48);
        network::set_round_trip(Duration::from_millis(200));
        cluster.resume(node);
        catch_up_under_writes(&cluster, leader, node, usize::MAX);
        assert_eq!(number(&cluster, node, "copies"), copies);
    });
}
