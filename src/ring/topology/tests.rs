//! Tests of building, encoding and decoding topologies.

use super::*;
use proptest::prelude::*;

fn member(id: u16) -> Member {
    Member { zone: format!("z{}", id % 3), ..Member::new(NodeId(id), "10.0.0.1", 6_379) }
}

fn topology(members: u16, vnodes: u16) -> Topology {
    let members = (1..=members).map(member).collect();
    Topology::from_members("test", members, vnodes, Contract::default()).unwrap()
}

fn bytes_of(topology: &Topology) -> Vec<u8> {
    let mut out = Vec::new();
    topology.encode(&mut out);
    out
}

fn decode(bytes: &[u8]) -> Result<Topology, WireError> {
    let mut cursor = Cursor::new(bytes);
    let topology = Topology::decode(&mut cursor)?;
    cursor.end()?;
    Ok(topology)
}

/// A topology in the middle of a migration, with no field at its default.
fn moving() -> Topology {
    let mut topology = topology(4, 4);
    topology.epoch = Epoch(300);
    topology.table[1] = Placement {
        replicas: vec![NodeId(2), NodeId(1)],
        pending: vec![NodeId(3), NodeId(1)],
        stage: MigrationStage::BothReadNew,
        epoch: Epoch(299),
    };
    topology.members[2].weight = 70_000;
    topology
}

#[test]
fn common_order_is_empty_until_all_members_hold_everything() {
    let four = topology(4, 8);
    let leaving = |member: &Member| match member.node {
        NodeId(4) => Member { weight: 0, ..member.clone() },
        _ => member.clone(),
    };
    let members = four.members.iter().map(leaving).collect();
    let three = four.next_version(members, four.contract, four.table.clone()).unwrap();
    assert_eq!(three.common_order(), []);
    assert_eq!(topology(3, 8).common_order().len(), 3);
}

#[test]
fn topology_encoding_is_frozen() {
    let members = vec![Member { peer_port: 16_379, ..Member::new(NodeId(7), "h", 6_379) }];
    let topology = Topology::from_members("c", members, 2, Contract::default()).unwrap();
    #[rustfmt::skip]
    let expected = [
        &[1, 1, b'c'][..], &topology.id.0.to_le_bytes(), &[1, 0, 0, 0, 0, 0, 0, 0], &[1, 1, 1],
        &[1, 7, 0, 2, b'n', b'7', 1, b'h', 0xEB, 0x18, 0xFB, 0x3F, 7], b"default", &[1, 0, 0, 0],
        &[2, 0], &[0, 1, 1, 7, 0, 0], &[0, 1, 1, 7, 0, 0],
    ].concat();
    assert_eq!(bytes_of(&topology), expected);
    assert_eq!(decode(&expected), Ok(topology));
}

/// The same without keyspaces and with some.
fn both() -> [Topology; 2] {
    let (contract, strict) = (Contract::default(), Contract::new(3, 2, 2).unwrap());
    let one = Keyspaces::default().with(b"q:", strict, contract, 300).unwrap();
    let two = one.with(b"q:e:", contract, contract, 301).unwrap();
    [moving(), Topology { keyspaces: two, ..moving() }]
}

#[test]
fn every_truncation_is_refused() {
    for topology in both() {
        let bytes = bytes_of(&topology);
        assert_eq!(decode(&bytes), Ok(topology));
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length]).is_err(), "{length} of {}", bytes.len());
        }
    }
}

#[test]
fn every_flipped_bit_is_refused_or_another_document() {
    for topology in both() {
        let bytes = bytes_of(&topology);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            if let Ok(other) = decode(&flipped) {
                assert_ne!(other, topology);
                assert_eq!(bytes_of(&other), flipped, "one document, one encoding");
            }
        }
    }
}

#[test]
fn invalid_topologies_are_rejected() {
    let contract = Contract::default();
    let refused =
        |members, vnodes| Topology::from_members("c", members, vnodes, contract).unwrap_err();
    assert_eq!(refused(vec![member(1)], 48), TopologyError::Vnodes(48));
    assert_eq!(refused(vec![member(1)], 8_192), TopologyError::Vnodes(8_192));
    assert_eq!(refused(Vec::new(), 8), TopologyError::Members(0));
    let members = |count| (1..=count).map(member).collect::<Vec<_>>();
    assert_eq!(refused(members(251), 256), TopologyError::Members(251));
    assert!(Topology::from_members("c", members(250), 256, contract).is_ok());
    assert_eq!(refused(vec![Member { weight: 0, ..member(1) }], 8), TopologyError::Members(1));
    assert_eq!(refused(vec![member(3), member(3)], 8), TopologyError::DuplicateNode(NodeId(3)));
    let long = "x".repeat(256);
    let member = Member { host: long.clone(), ..member(1) };
    assert_eq!(refused(vec![member], 8), TopologyError::TextTooLong(long));
}

#[test]
fn member_order_does_not_matter() {
    let backwards = (1..=5).rev().map(member).collect();
    let other = Topology::from_members("test", backwards, 64, Contract::default()).unwrap();
    assert_eq!(other, topology(5, 64));
}

#[test]
fn lookups() {
    let topology = topology(5, 64);
    assert_eq!(topology.member(NodeId(3)), Some(&member(3)));
    assert_eq!(topology.member(NodeId(6)), None);
    assert_eq!(topology.vnode_of(Slot(16_383)), VnodeId(63));
    let held: usize = (1..=5).map(|node| topology.vnodes_of(NodeId(node)).count()).sum();
    assert_eq!(held, 64 * 3);
}

#[test]
fn single_node_holds_all_vnodes_and_redis_ids_differ() {
    let alone = topology(1, 256);
    assert_eq!(alone.vnodes_of(NodeId(1)).count(), 256);
    assert_eq!(alone.contract().n(), 1);
    let ids = [alone.redis_id(NodeId(1)), alone.redis_id(NodeId(2))];
    assert!(ids[0] != ids[1] && ids.iter().all(|id| id.len() == 40));
}

#[test]
fn fallbacks_are_all_other_members_spread_over_zones() {
    let zones = ["a", "a", "b", "b", "c", "c", "c"];
    let members = zones.iter().zip(1..).map(|(zone, id)| Member {
        zone: (*zone).to_owned(),
        weight: u32::from(id != 7),
        ..Member::new(NodeId(id), "localhost", 7_000 + id)
    });
    let contract = Contract::default();
    let topology = Topology::from_members("t", members.collect(), 64, contract).unwrap();
    let mut firsts = [0; 8];
    for vnode in (0..64).map(VnodeId) {
        let (replicas, fallbacks) = (topology.replicas(vnode), topology.fallbacks(vnode));
        let mut all = [replicas, &fallbacks].concat();
        all.sort_unstable();
        assert_eq!(all, (1..=6).map(NodeId).collect::<Vec<_>>(), "n7 holds nothing");
        let zone = |node: &NodeId| &topology.member(*node).unwrap().zone;
        let mut of_fallbacks: Vec<_> = fallbacks.iter().map(zone).collect();
        of_fallbacks.dedup();
        assert_eq!(of_fallbacks.len(), 3, "one of each zone, as of the replicas");
        firsts[usize::from(fallbacks[0].0)] += 1;
    }
    assert!(firsts[1..7].iter().all(|&count| count > 2), "{firsts:?}");
    assert!(topology.members().len() == 7 && self::topology(3, 8).fallbacks(VnodeId(0)).is_empty());
}

proptest! {
    #[test]
    fn garbage_never_panics(mut bytes: Vec<u8>) {
        bytes.insert(0, FORMAT);
        let _ = decode(&bytes);
    }
}
