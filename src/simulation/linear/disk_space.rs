//! A group near `maxdisk`, whose segments are small.

use std::time::Duration;

use crate::net::simulated as network;
use crate::platform::Instant;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::poll::until;

use super::group::{WITHIN, await_field, call, connect, options, others, start};

const MAXDISK: u64 = 36 << 20;

/// Writes `mebibytes` to as many keys of 64 KiB.
fn write(cluster: &Cluster, node: usize, mebibytes: usize) {
    let (mut client, value) = (connect(cluster, node), noise(1, 64 << 10));
    for key in (0..mebibytes * 16).map(|nth| format!("key:{nth}")) {
        assert_eq!(call(&mut client, &[&b"SET"[..], key.as_bytes(), &value]), Value::ok());
    }
}

#[test]
fn full_disk_of_a_follower_lowers_no_limit_of_the_others() {
    simulate(|| {
        let (cluster, leader) = start(options(3, &format!("--maxdisk {MAXDISK}")));
        let full = others(leader)[0];
        cluster.set_disk_full(full, true);
        until("the leader knows of the full disk", WITHIN, || {
            let shown = connect(&cluster, leader).info("cluster", "fullest_disk_perc").unwrap();
            if shown == "100.00" { Ok(()) } else { Err(shown) }
        });
        write(&cluster, leader, 10);
    });
}

/// At one segment per round trip, a moderate load outruns the copy, which then never ends.
#[test]
fn copy_of_small_segments_takes_fewer_round_trips_than_it_has_files() {
    simulate(|| {
        const ROUND_TRIP: Duration = Duration::from_millis(100);
        let (mut cluster, leader) = start(options(3, &format!("--maxdisk {MAXDISK}")));
        let node = others(leader)[0];
        (0..3).for_each(|_| write(&cluster, leader, 10));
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
        assert!(start.elapsed() < ROUND_TRIP * files / 2, "{files} files in {:?}", start.elapsed());
    });
}
