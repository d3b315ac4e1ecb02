//! Eviction, when keys are read at other nodes than the one that evicts them.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::filler::noise;

use super::{await_convergence, await_reply, two_regions};

#[test]
fn keys_that_any_replica_of_any_region_reads_are_not_evicted() {
    simulate(|| {
        let args = "--home any --maxmemory 2mb --maxmemory-policy allkeys-lru";
        let mut cluster = Cluster::with(two_regions(args));
        await_reply(&cluster, 1, "SET unread 1", &Value::ok());
        let set = |key: String| vec![b"SET".to_vec(), key.into(), noise(1, 2_000)];
        let keys_of = |node: usize| (0..10).map(move |nth| format!("used:{node}:{nth}"));
        let mut writer = cluster.client(1);
        writer.pipeline((1..=6).flat_map(keys_of).map(set)).unwrap();
        await_convergence(&cluster);
        let mut readers = Vec::from_iter((1..=6).map(|node| (node, cluster.client(node))));
        readers.iter_mut().for_each(|(_, reader)| _ = reader.run("READONLY").unwrap());
        for round in 0..40 {
            writer.pipeline((0..80).map(|nth| set(format!("page:{round}:{nth}")))).unwrap();
            for (node, reader) in &mut readers {
                let lengths = keys_of(*node).map(|key| reader.call(&["STRLEN", &key]).unwrap());
                let found = lengths.filter(|len| *len == Value::Integer(2_000)).count();
                assert!(found >= 9, "n{node} finds {found} of its keys in round {round}");
            }
            thread::sleep(Duration::from_millis(300));
        }
        await_reply(&cluster, 4, "EXISTS unread", &Value::Integer(0));
        cluster.kill(1);
        await_reply(&cluster, 2, "SET unread 1", &Value::ok());
        cluster.client(2).pipeline((0..300).map(|nth| set(format!("page:last:{nth}")))).unwrap();
        let is_left = |key: &String| !cluster.client(2).call(&["GET", key]).unwrap().is_nil();
        let left = (1..=6).flat_map(keys_of).filter(is_left).count();
        assert!(left >= 57, "{left} keys are left after the failover");
    });
}
