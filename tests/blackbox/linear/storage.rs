//! A group whose data exceeds memory, and whose log is compacted.

use std::ops::Range;

use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::machine::segments;
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_health, await_leader, call, connect, make_leader, number, options, others,
    run, start,
};

const SMALL: &str = "--maxmemory 4mb --segment-size 1mb";

/// Together the values are larger than memory.
const KEYS: u64 = 160;
const VALUE_SIZE: usize = 32 << 10;

/// The version of each key.
struct Versions(Vec<u64>);

impl Versions {
    fn write_all(cluster: &Cluster, node: usize) -> Versions {
        let mut versions = Versions(vec![0; KEYS as usize]);
        versions.write(cluster, node, 0..KEYS);
        versions
    }

    fn value(&self, key: u64) -> Vec<u8> {
        noise(key << 16 | self.0[key as usize], VALUE_SIZE)
    }

    fn write(&mut self, cluster: &Cluster, node: usize, keys: Range<u64>) {
        let mut client = connect(cluster, node);
        for key in keys {
            self.0[key as usize] += 1;
            let set = [b"SET".to_vec(), format!("key:{key}").into_bytes(), self.value(key)];
            // An uncertain SET can be repeated.
            until("the write is acknowledged", WITHIN, || match call(&mut client, &set) {
                reply if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            });
        }
    }

    /// Requests compaction at `node`, and writes until all its present segments are removed.
    fn write_until_compacted(&mut self, cluster: &Cluster, node: usize) {
        let before = segments(&cluster.data_dir(node).join("linear"));
        until("the segments are removed", WITHIN, || {
            self.write(cluster, node, 0..2);
            // It is rejected while an earlier one runs.
            run(cluster, node, "BGREWRITEAOF");
            before.iter().find(|path| path.exists()).map_or(Ok(()), |path| Err(format!("{path:?}")))
        });
    }

    /// Checks the replica of `node`.
    fn check(&self, cluster: &mut Cluster, node: usize) {
        make_leader(cluster, &ALL, node);
        let mut client = connect(cluster, node);
        for key in 0..KEYS {
            let reply = call(&mut client, &["GET", &format!("key:{key}")]);
            assert!(
                reply == Value::bulk(self.value(key)),
                "key:{key} at n{node}: {:.80}",
                reply.text()
            );
        }
    }
}

#[test]
fn cold_values_survive_compaction_and_a_restart_on_every_replica() {
    let (mut cluster, leader) = start(options(3, SMALL));
    assert_eq!(run(&cluster, leader, "RPUSH list a b"), Value::Integer(2));
    assert_eq!(run(&cluster, leader, "SET deleted 1"), Value::ok());
    let mut versions = Versions::write_all(&cluster, leader);
    assert_eq!(run(&cluster, leader, "DEL deleted"), Value::Integer(1));
    for node in ALL {
        until("values are on disk", WITHIN, || {
            let cold = connect(&cluster, node).info("everything", "cold_keys").expect("INFO");
            if cold.parse().is_ok_and(|cold: u64| cold > 0) { Ok(()) } else { Err(cold) }
        });
    }
    ALL.iter().for_each(|&node| versions.write_until_compacted(&cluster, node));
    assert_eq!(run(&cluster, others(leader)[0], "RPUSH list c"), Value::Integer(3));
    versions.check(&mut cluster, others(leader)[0]);
    ALL.iter().for_each(|&node| cluster.kill(node));
    ALL.iter().for_each(|&node| cluster.launch(node));
    for node in ALL {
        versions.check(&mut cluster, node);
        assert_eq!(run(&cluster, node, "LLEN list"), Value::Integer(3));
        assert_eq!(run(&cluster, node, "GET deleted"), Value::Nil);
    }
}

/// A collection of this size is moved off-lock, as one frame.
#[test]
fn follower_compacts_a_large_collection_without_a_reload() {
    let (mut cluster, leader) = start(options(3, "--segment-size 1mb"));
    let (follower, mut client) = (others(leader)[0], connect(&cluster, leader));
    let mut length = 0;
    let mut push = || {
        length += 1;
        let push = [b"RPUSH".to_vec(), b"list".to_vec(), noise(length, VALUE_SIZE / 4)];
        assert_eq!(call(&mut client, &push), Value::Integer(length as i64));
    };
    (0..200).for_each(|_| push());
    let before = segments(&cluster.data_dir(follower).join("linear"));
    until("the list is moved", WITHIN, || {
        run(&cluster, follower, "BGREWRITEAOF");
        push();
        assert_eq!(number(&cluster, follower, "reloads"), 0);
        before.iter().find(|path| path.exists()).map_or(Ok(()), |path| Err(format!("{path:?}")))
    });
    cluster.kill(follower);
    cluster.launch(follower);
    make_leader(&mut cluster, &ALL, follower);
    assert_eq!(run(&cluster, follower, "LLEN list"), Value::Integer(length as i64));
}

/// RedisRaft #42 and #43: nodes crashed over snapshots. The simulation crashes at every step.
#[test]
fn follower_behind_the_compacted_log_takes_a_copy_despite_kills() {
    let (mut cluster, leader) = start(options(3, SMALL).cuttable());
    let [behind, other] = others(leader);
    cluster.kill(behind);
    let mut versions = Versions::write_all(&cluster, leader);
    [leader, other].iter().for_each(|&node| versions.write_until_compacted(&cluster, node));
    // Otherwise the entries would still be sent from memory.
    [leader, other].iter().for_each(|&node| cluster.kill(node));
    [leader, other].iter().for_each(|&node| cluster.launch(node));
    await_leader(&cluster, &[leader, other]);
    let partial = cluster.data_dir(behind).join("linear/0/copy.part");
    let await_copying = || {
        until("a copy has begun", WITHIN, || match segments(&partial).is_empty() {
            true => Err("no segment has arrived".to_owned()),
            false => Ok(()),
        });
    };
    cluster.throttle(behind, 2 << 20);
    cluster.launch(behind);
    await_copying();
    // First the receiver dies during the copy, then the sender.
    cluster.kill(behind);
    cluster.launch(behind);
    versions.write(&cluster, leader, 0..8);
    await_copying();
    let sender = await_leader(&cluster, &[leader, other]);
    cluster.kill(sender);
    cluster.launch(sender);
    cluster.throttle(behind, 0);
    await_health(&cluster, &ALL);
    assert!(number(&cluster, behind, "copies") > 0);
    versions.check(&mut cluster, behind);
    // A copy of a copy.
    cluster.kill_and_wipe(other);
    cluster.launch(other);
    versions.check(&mut cluster, other);
}
