//! Tests of the placement over regions, and of its encoding.

use proptest::prelude::*;

use crate::contract::Contract;
use crate::topology::Topology;
use kvorum_base::id::{NodeId, VnodeId};

use super::*;

const VNODES: u16 = 8;

/// The members of regions `r0`, `r1` and so on, which have these sizes.
fn members(sizes: &[usize]) -> Vec<Member> {
    let regions = sizes.iter().enumerate().flat_map(|(nth, &size)| vec![format!("r{nth}"); size]);
    let member = |(id, region)| Member { region, ..Member::new(NodeId(id), "h", id) };
    (1..).zip(regions).map(member).collect()
}

/// The regions of a vnode's replicas, in their order.
fn regions_of(topology: &Topology, vnode: u16) -> Vec<&str> {
    topology.replicas(VnodeId(vnode)).iter().map(|&node| topology.region_of(node)).collect()
}

#[test]
fn strong_level_spreads_its_replicas_and_gives_the_home_the_spare_one() {
    let (contract, home) = (Contract::new(3, 2, 2).unwrap(), Home::Region("r1".to_owned()));
    let topology =
        Topology::with_home("c", members(&[3, 3]), VNODES, contract, Some(home)).unwrap();
    for vnode in 0..VNODES {
        assert_eq!(regions_of(&topology, vnode), ["r1", "r1", "r0"]);
        let vnode = VnodeId(vnode);
        assert_eq!(topology.quorum_groups(vnode, topology.replicas(vnode)).len(), 1);
    }
}

#[test]
fn founders_with_a_set_up_that_cannot_work_are_refused() {
    let refusal = |sizes, home, n| Regions::of_founders(&members(sizes), home, n).unwrap_err();
    assert_eq!(refusal(&[1; 4], None, (4, true)), RegionError::TooManyReplicas(4, 4));
    assert_eq!(refusal(&[1; 16], None, (1, true)), RegionError::TooManyRegions);
    assert_eq!(refusal(&[1; 2], Some(Home::Any), (3, false)), RegionError::AnyNeedsEventual);
    let unknown = refusal(&[1; 2], Some(Home::Region("mars".to_owned())), (3, true));
    assert!(unknown.to_string().starts_with("there is no region mars; this cluster has r0, r1"));
}

#[test]
fn encoding_is_frozen() {
    let regions = Regions::of_founders(&members(&[1, 1]), None, (3, true)).unwrap();
    let scope = RingScope { home: Home::Any, only: vec!["r1".to_owned()], is_per_region: true };
    let mut bytes = Vec::new();
    regions.with_scope(256, scope).encode(&mut bytes);
    assert_eq!(bytes, b"\x02\x02r0\x02r1\x02\0\0\x01\x02r0\0\0\x01\x01\0\x01\x02r1");
}

proptest! {
    #[test]
    fn each_region_has_n_replicas_and_the_topology_round_trips(
        sizes in proptest::collection::vec(1usize..6, 1..5),
    ) {
        let topology = Topology::from_members("c", members(&sizes), VNODES, Contract::default());
        let topology = topology.unwrap();
        let capped: Vec<usize> = sizes.iter().map(|&size| size.min(3)).collect();
        let expected: Vec<String> = members(&capped).into_iter().map(|one| one.region).collect();
        for vnode in 0..VNODES {
            prop_assert_eq!(&regions_of(&topology, vnode), &expected);
        }
        let mut bytes = Vec::new();
        topology.encode(&mut bytes);
        prop_assert_eq!(Topology::decode(&mut Cursor::new(&bytes)), Ok(topology));
    }

    #[test]
    fn decoder_survives_any_bytes(bytes in proptest::collection::vec(0u8..4, 0..40)) {
        if let Ok(regions) = Regions::decode(&mut Cursor::new(&bytes)) {
            let mut again = Vec::new();
            regions.encode(&mut again);
            prop_assert_eq!(Regions::decode(&mut Cursor::new(&again)), Ok(regions));
        }
    }
}
