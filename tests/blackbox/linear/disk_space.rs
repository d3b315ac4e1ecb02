//! A group with a full disk, or at `maxdisk`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;

use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::machine::segments;
use crate::support::poll::until;
use crate::support::volume::Volume;

use super::group::{
    ALL, WITHIN, await_health, await_leader, connect, make_leader, number, options, others, run,
    start, write,
};

/// Starts a cluster in which a follower has its data on `volume`, and returns that node too.
fn start_on(volume: &Volume) -> (Cluster, usize) {
    let (mut cluster, leader) = start(options(3, "--threads 2 --segment-size 1mb"));
    let node = others(leader)[0];
    cluster.kill_and_wipe(node);
    symlink(volume.path(), cluster.data_dir(node)).expect("a link to the small disk");
    cluster.launch(node);
    await_health(&cluster, &ALL);
    (cluster, node)
}

/// etcd #3068.
#[test]
fn leader_with_a_full_disk_hands_over_forwards_and_catches_up_with_space() {
    let volume = Volume::mount(48);
    let (mut cluster, full) = start_on(&volume);
    make_leader(&mut cluster, &ALL, full);
    let mut ballast = File::create(volume.path().join("ballast")).expect("a file");
    io::copy(&mut io::repeat(1), &mut ballast).expect_err("the disk fills up");
    drop(ballast);
    write(&cluster, full, 6, 6);
    assert_ne!(await_leader(&cluster, &ALL), full);
    let pending = connect(&cluster, full).info("persistence", "aof_buffer_length").expect("INFO");
    assert!(pending.parse::<u64>().expect("a number") < 3 << 20, "{pending} bytes pile up");
    volume.drop_ballast("ballast");
    make_leader(&mut cluster, &ALL, full);
    assert_eq!(run(&cluster, full, "EXISTS key:0 key:47"), Value::Integer(2));
}

/// etcd #7162 and #12548.
#[test]
fn log_is_compacted_while_a_follower_is_away_whose_disk_then_holds_only_the_copy() {
    let volume = Volume::mount(24);
    let (mut cluster, away) = start_on(&volume);
    write(&cluster, away, 12, 12);
    await_health(&cluster, &ALL);
    cluster.freeze(away);
    let leader = await_leader(&cluster, &others(away));
    // Entries that waited on a live link would fill the small disk before any copy.
    until("the leader has lost the link", WITHIN, || {
        let peers = connect(&cluster, leader).info("peers", "connected_peers").expect("INFO");
        if peers == "1" { Ok(()) } else { Err(format!("{peers} peers")) }
    });
    // More than the leader keeps in memory. Only the second round finds the follower's entries gone.
    for mebibytes in [30, 4] {
        write(&cluster, leader, mebibytes, 12);
        until("the log is compacted", WITHIN, || {
            run(&cluster, leader, "BGREWRITEAOF");
            let files = segments(&cluster.data_dir(leader).join("linear"));
            let size: u64 = files.iter().flat_map(fs::metadata).map(|file| file.len()).sum();
            if size < 15 << 20 { Ok(()) } else { Err(format!("{size} bytes")) }
        });
    }
    assert_eq!(run(&cluster, leader, "SET last 1"), Value::ok());
    cluster.resume(away);
    make_leader(&mut cluster, &ALL, away);
    assert!(number(&cluster, away, "copies") > 1, "one after the wipe, and one now");
    assert_eq!(run(&cluster, away, "EXISTS key:0 key:95 last"), Value::Integer(3));
}
