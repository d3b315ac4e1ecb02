//! Vnode migration, driven by topology files that the tests write, while the other nodes serve. A
//! node that learns of a later epoch fetches that topology, so starting one node with it spreads it
//! to all.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use kvorum_base::id::NodeId;
use kvorum_base::wire::Cursor;
use kvorum_ring::contract::Contract;
use kvorum_ring::member::Member;
use kvorum_ring::topology::Topology;
use kvorum_storage::node_state;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

const KEYS: usize = 500;

const VNODES: u16 = 256;

fn member(cluster: &Cluster, id: u16) -> Member {
    let (client, peer) = cluster.member_addresses()[usize::from(id) - 1];
    let member = Member::new(NodeId(id), "127.0.0.1", client.port());
    Member { peer_port: peer.port(), ..member }
}

/// Encodes a topology with the given epoch, in which `members` store all vnodes.
fn document(cluster: &Cluster, members: &[u16], epoch: u64) -> Vec<u8> {
    let members = members.iter().map(|&id| member(cluster, id)).collect();
    document_of(members, Contract::new(3, 1, 2).expect("a contract"), epoch)
}

fn document_of(members: Vec<Member>, contract: Contract, epoch: u64) -> Vec<u8> {
    let first = Topology::from_members("kvorum", members, VNODES, contract).expect("a topology");
    let mut bytes = Vec::new();
    first.encode(&mut bytes);
    // The epoch follows the format, the name and the id.
    let at = 1 + 1 + "kvorum".len() + 8;
    bytes[at..at + 8].copy_from_slice(&epoch.to_le_bytes());
    bytes
}

/// The old and the new replicas of every vnode.
struct Migration<'a> {
    contract: (usize, usize, usize),
    old: &'a [u8],
    new: &'a [u8],
}

/// Encodes a topology during a migration: `stage` is 1 or 2, or 0 once it has finished. The last
/// member stores nothing.
fn migrating_document(
    cluster: &Cluster,
    migration: &Migration<'_>,
    stage: u8,
    epoch: u64,
) -> Vec<u8> {
    let (n, r, w) = migration.contract;
    let last = cluster.member_addresses().len() as u16;
    let mut members: Vec<Member> = (1..=last).map(|id| member(cluster, id)).collect();
    members[usize::from(last) - 1].weight = 0;
    let mut bytes = document_of(members, Contract::new(n, r, w).expect("a contract"), epoch);
    // The document ends with the placements: stage, epoch and two lists, of which the second is
    // empty.
    bytes.truncate(bytes.len() - usize::from(VNODES) * (1 + 1 + 1 + 2 * n + 1));
    let (replicas, pending) =
        if stage == 0 { (migration.new, &[][..]) } else { (migration.old, migration.new) };
    for _ in 0..VNODES {
        bytes.extend([stage, epoch as u8]);
        for list in [replicas, pending] {
            bytes.push(list.len() as u8);
            bytes.extend(list.iter().flat_map(|&node| [node, 0]));
        }
    }
    bytes
}

/// Prepares the data directory of a node that joins with `document`.
fn admit(cluster: &Cluster, node: usize, document: &[u8]) {
    let topology = Topology::decode(&mut Cursor::new(document)).expect("a document");
    cluster.run_on(node, move |dir| node_state::join(dir, &topology).expect("a new directory"));
}

/// Writes the topology file of a node that has applied `document`.
fn put_topology(cluster: &Cluster, node: usize, document: &[u8]) {
    let crc = crc32fast::hash(document).to_le_bytes();
    let bytes = [b"kvorum-topology 1\n", &crc[..], document].concat();
    cluster.write_file(node, "topology", &bytes);
}

fn set(cluster: &Cluster, at: usize, from: usize, to: usize) {
    let mut client = cluster.client(at);
    for key in from..to {
        // Two nodes may briefly disagree about a coordinator while they apply a new topology.
        // One that learns of it from a peer that started with it is ineligible until it has it.
        let reply = until("the coordinator has changed", WITHIN, || {
            match client.call(&["SET", &format!("key:{key}"), &key.to_string()]) {
                Ok(Value::Error(why)) if why.contains("coordinator is changing") => Err(why),
                Ok(Value::Error(why)) if why.starts_with("NOQUORUM 1 of the 2") => Err(why),
                reply => Ok(reply),
            }
        });
        assert_eq!(reply.expect("an answer"), Value::ok(), "key:{key} at n{at}");
    }
}

/// Waits until a write at `node` finds enough replicas.
fn await_writes(cluster: &Cluster, node: usize) {
    until("writes are accepted", WITHIN, || {
        let reply = cluster.client(node).run("SET key:0 0").map_err(|why| why.to_string())?;
        if reply == Value::ok() { Ok(()) } else { Err(format!("n{node}: {reply:?}")) }
    });
}

/// Waits until `node` stores `keys` keys locally.
fn await_keys(cluster: &Cluster, node: usize, keys: usize) {
    until("the node holds all keys", WITHIN, || {
        let keyspace_info =
            cluster.client(node).info("keyspace", "db0").map_err(|why| why.to_string())?;
        match keyspace_info.starts_with(&format!("keys={keys},")) {
            true => Ok(()),
            false => Err(format!("n{node}: {keyspace_info}")),
        }
    });
}

/// Waits until an INFO field of `node` has the given value.
fn await_info(cluster: &Cluster, node: usize, section: &str, field: &str, expected: u64) {
    until("the INFO field has the expected value", WITHIN, || {
        let value = cluster.client(node).info(section, field).map_err(|why| why.to_string())?;
        if value == expected.to_string() {
            Ok(())
        } else {
            Err(format!("n{node}: {field}:{value}"))
        }
    });
}

fn await_epoch(cluster: &Cluster, node: usize, epoch: u64) {
    await_info(cluster, node, "quorum", "epoch", epoch);
}

#[test]
fn node_joins_and_another_leaves_while_the_first_serves() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 3, 1, 2).joiners(1));
        set(cluster, 1, 0, KEYS);
        let three = document(cluster, &[1, 2, 3], 2);
        assert!(cluster.terminate(2).success());
        put_topology(cluster, 2, &three);
        cluster.restart(2);
        // n1 learns the topology without a restart.
        await_epoch(cluster, 1, 2);
        await_writes(cluster, 1);
        set(cluster, 1, KEYS, 2 * KEYS);
        let joiner = cluster.join();
        admit(cluster, joiner, &three);
        cluster.restart(joiner);
        cluster.await_settled();
        set(cluster, joiner, 2 * KEYS, 3 * KEYS);
        (1..=3).for_each(|node| await_keys(cluster, node, 3 * KEYS));

        let two = document(cluster, &[1, 3], 3);
        assert!(cluster.terminate(2).success());
        assert!(cluster.terminate(3).success());
        put_topology(cluster, 3, &two);
        cluster.restart(3);
        await_epoch(cluster, 1, 3);
        await_writes(cluster, 3);
        set(cluster, 3, 3 * KEYS, 4 * KEYS);
        [1, 3].into_iter().for_each(|node| await_keys(cluster, node, 4 * KEYS));
        let status = cluster.client(1).run("CLUSTER INFO").expect("an answer").text();
        assert!(status.contains("cluster_known_nodes:2"), "{status}");

        // n2 was down when it was removed.
        cluster.launch(2);
        until("a removed node serves no client", WITHIN, || {
            let mut client = Client::connect(cluster.address(2)).map_err(|why| why.to_string())?;
            let why = client.info("quorum", "waits_for").map_err(|why| why.to_string())?;
            let reply = client.run("GET key:1").map_err(|why| why.to_string())?;
            match (why.contains(" a member "), &reply) {
                (true, Value::Error(_)) => Ok(()),
                _ => Err(format!("{why:?}, {reply:?}")),
            }
        });
    });
}

#[test]
fn growing_from_one_node_to_three_keeps_layout_together() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(1, 3, 1, 2).joiners(3).together());
        let migration = Migration { contract: (3, 1, 2), old: &[1], new: &[1, 2, 3] };
        set(cluster, 1, 0, KEYS);
        let both = migrating_document(cluster, &migration, 1, 2);
        assert!(cluster.terminate(1).success());
        put_topology(cluster, 1, &both);
        cluster.launch(1);
        for node in [cluster.join(), cluster.join(), cluster.join()] {
            admit(cluster, node, &both);
            cluster.launch(node);
        }
        cluster.await_all();
        await_writes(cluster, 1);
        let across = |cluster: &Cluster, at: usize| {
            let reply = cluster.client(at).run("MSET one 1 two 2 three 3").expect("an answer");
            assert_eq!(reply, Value::ok(), "at n{at}");
        };
        [2, 3]
            .into_iter()
            .for_each(|node| await_info(cluster, node, "quorum", "vnodes_to_take_over", 0));
        across(cluster, 1);
        for (stage, epoch) in [(2, 3), (0, 4)] {
            assert!(cluster.terminate(4).success());
            put_topology(cluster, 4, &migrating_document(cluster, &migration, stage, epoch));
            cluster.restart(4);
            (1..=4).for_each(|node| await_info(cluster, node, "quorum", "fenced_epoch", epoch));
            (1..=3).for_each(|node| across(cluster, node));
            set(cluster, 2, 0, KEYS);
        }
        (1..=3).for_each(|node| await_keys(cluster, node, KEYS + 3));
        // The cluster now tolerates the loss of any one node.
        cluster.kill(1);
        await_writes(cluster, 2);
        set(cluster, 3, 0, KEYS);
    });
}

#[test]
fn vnodes_migrate_while_clients_write() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 2, 1, 2).joiners(2));
        let migration = Migration { contract: (2, 1, 2), old: &[1, 2], new: &[3, 1] };
        set(cluster, 1, 0, KEYS);
        let both = migrating_document(cluster, &migration, 1, 2);
        assert!(cluster.terminate(2).success());
        put_topology(cluster, 2, &both);
        cluster.restart(2);
        await_epoch(cluster, 1, 2);
        for node in [cluster.join(), cluster.join()] {
            admit(cluster, node, &both);
            cluster.restart(node);
        }
        await_writes(cluster, 1);
        set(cluster, 2, KEYS, 2 * KEYS);
        await_info(cluster, 3, "quorum", "vnodes_to_take_over", 0);
        for (stage, epoch) in [(2, 3), (0, 4)] {
            let next = migrating_document(cluster, &migration, stage, epoch);
            assert!(cluster.terminate(4).success());
            put_topology(cluster, 4, &next);
            cluster.launch(4);
            let from = (epoch as usize - 1) * KEYS;
            // Writes do not wait for the change.
            set(cluster, 1, from, from + KEYS);
            cluster.await_node(4);
            (1..=4).for_each(|node| await_info(cluster, node, "quorum", "fenced_epoch", epoch));
            let mut client = cluster.client(3);
            for key in 0..from + KEYS {
                let value = client.call(&["GET", &format!("key:{key}")]).expect("an answer");
                assert_eq!(
                    value,
                    Value::Bulk(key.to_string().into()),
                    "key:{key} in epoch {epoch}"
                );
            }
        }
        // The data of n2 has moved to the others and stays deleted here after a restart.
        assert!(cluster.terminate(2).success());
        cluster.restart(2);
        thread::sleep(Duration::from_millis(500));
        await_info(cluster, 2, "peers", "hints_keys", 0);
        [1, 3].into_iter().for_each(|node| await_keys(cluster, node, 4 * KEYS));
    });
}

/// Writes successive keys until `stop` is set and enough were acknowledged.
/// Returns the numbers of the acknowledged keys.
fn write_until(stop: &AtomicBool, at: SocketAddr) -> Vec<usize> {
    let mut acknowledged = Vec::new();
    let mut client = Client::connect(at).expect("the node takes connections");
    for key in 0..1_000 * KEYS {
        if stop.load(Ordering::Acquire) && acknowledged.len() > KEYS {
            break;
        }
        let reply = client.call(&["SET", &format!("held:{key}"), &key.to_string()]);
        if reply.expect("the node stays") == Value::ok() {
            acknowledged.push(key);
        }
    }
    acknowledged
}

#[test]
fn migration_survives_killing_source_and_target() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2));
        let migration = Migration { contract: (3, 2, 2), old: &[3, 1, 2], new: &[4, 1, 2] };
        set(cluster, 1, 0, KEYS);
        let both = migrating_document(cluster, &migration, 1, 2);
        assert!(cluster.terminate(3).success());
        put_topology(cluster, 3, &both);
        cluster.restart(3);
        await_epoch(cluster, 1, 2);
        let (stop, at) = (Arc::new(AtomicBool::new(false)), cluster.address(1));
        let stopping = stop.clone();
        let writer = thread::spawn(move || write_until(&stopping, at));
        for node in [cluster.join(), cluster.join()] {
            admit(cluster, node, &both);
            cluster.launch(node);
        }
        cluster.await_all();
        for node in [4, 3] {
            cluster.kill(node);
            cluster.restart(node);
        }
        await_info(cluster, 4, "quorum", "vnodes_to_take_over", 0);
        for (stage, epoch) in [(2, 3), (0, 4)] {
            assert!(cluster.terminate(5).success());
            put_topology(cluster, 5, &migrating_document(cluster, &migration, stage, epoch));
            cluster.restart(5);
            (1..=5).for_each(|node| await_info(cluster, node, "quorum", "fenced_epoch", epoch));
            let node = if stage == 2 { 3 } else { 4 };
            cluster.kill(node);
            cluster.restart(node);
        }
        stop.store(true, Ordering::Release);
        let acknowledged = writer.join().expect("the writer ends");
        assert!(acknowledged.len() > KEYS, "{}", acknowledged.len());
        // The source node is no longer needed.
        cluster.kill(3);
        for node in [4, 1, 2] {
            let mut client = cluster.client(node);
            for key in &acknowledged {
                let value = client.call(&["GET", &format!("held:{key}")]).expect("an answer");
                assert_eq!(value, Value::Bulk(key.to_string().into()), "held:{key} at n{node}");
            }
        }
    });
}

#[test]
fn dead_node_is_replaced() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(2));
        let migration = Migration { contract: (3, 2, 2), old: &[3, 1, 2], new: &[4, 1, 2] };
        set(cluster, 3, 0, KEYS);
        cluster.kill(3);
        let both = migrating_document(cluster, &migration, 1, 2);
        assert!(cluster.terminate(2).success());
        put_topology(cluster, 2, &both);
        cluster.restart(2);
        await_writes(cluster, 1);
        for node in [cluster.join(), cluster.join()] {
            admit(cluster, node, &both);
            cluster.launch(node);
        }
        cluster.await_all();
        await_info(cluster, 4, "quorum", "vnodes_to_take_over", 0);
        for (stage, epoch) in [(2, 3), (0, 4)] {
            assert!(cluster.terminate(5).success());
            put_topology(cluster, 5, &migrating_document(cluster, &migration, stage, epoch));
            cluster.restart(5);
            [1, 2, 4]
                .into_iter()
                .for_each(|node| await_info(cluster, node, "quorum", "fenced_epoch", epoch));
            set(cluster, 4, KEYS, 2 * KEYS);
        }
        // The cluster now tolerates one more failure.
        cluster.kill(1);
        await_writes(cluster, 4);
        set(cluster, 2, 0, 2 * KEYS);
    });
}
