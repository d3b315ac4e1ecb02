//! The decisions of n1, whose neighbour is n2. n3 is in the other region.

use std::collections::BTreeMap;

use crate::region_handover::{
    RegionAccess, RegionHandover, RegionTarget, RegionView, VnodeSituation,
};
use crate::region_report::RegionRole::{Claiming, Idle, Preempting, Serving};
use crate::region_report::{RegionReport, RegionRole, VnodeStanding};
use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;

/// Decides with these roles of n2 and n3, and returns the role of n1.
fn decide(handover: &mut RegionHandover, is_candidate: bool, roles: &[RegionRole]) -> RegionRole {
    let report = |&role| RegionReport {
        has_written: true,
        standings: vec![VnodeStanding { role, has_quorum: true, ..VnodeStanding::default() }],
        ..RegionReport::default()
    };
    let reports = BTreeMap::from_iter((2..).map(NodeId).zip(roles.iter().map(report)));
    let view = RegionView {
        regions: BTreeMap::from([(NodeId(2), 0), (NodeId(3), 1)]),
        links: reports.keys().copied().collect(),
        has_new_link: false,
        reports: &reports,
        has_written: true,
        is_eligible: true,
        is_recovering: false,
        is_returning: false,
        is_lagging: false,
        now: MonotonicMs(0),
    };
    let situation = VnodeSituation {
        access: RegionAccess::Exclusive,
        regions: [0, 1].into_iter().collect(),
        has_global_quorums: false,
        local_replicas: [NodeId(1), NodeId(2)].into_iter().collect(),
        is_keeper: true,
        is_isolated: false,
        has_quorum: true,
        is_candidate,
    };
    handover.update(&view, &[situation]).standings[0].role
}

/// Finishes catch-ups until none is left, and returns the role of n1.
fn settle(handover: &mut RegionHandover, is_candidate: bool, roles: &[RegionRole]) -> RegionRole {
    for _ in 0..10 {
        let role = decide(handover, is_candidate, roles);
        let Some(&id) = handover.attempts().keys().next() else { return role };
        handover.on_caught_up(id, MonotonicMs(0));
    }
    panic!("the catch-ups never end beside {roles:?}");
}

#[test]
fn role_settles_while_the_reports_stay_the_same() {
    const ROLES: [RegionRole; 4] = [Idle, Claiming, Preempting, Serving];
    for neighbour in ROLES {
        for is_candidate in [false, true] {
            settle(&mut RegionHandover::default(), is_candidate, &[neighbour]);
            for rival in ROLES {
                settle(&mut RegionHandover::default(), is_candidate, &[neighbour, rival]);
            }
        }
    }
}

#[test]
fn candidate_waits_for_a_preempting_neighbour_and_then_serves() {
    let handover = &mut RegionHandover::default();
    assert_eq!(settle(handover, true, &[Preempting]), Idle);
    assert_eq!(settle(handover, true, &[Serving]), Serving);
}

#[test]
fn neighbour_of_a_preempting_node_does_not_forward_across_a_healed_cut() {
    let handover = &mut RegionHandover::default();
    assert_eq!(settle(handover, false, &[Serving]), Serving);
    assert_eq!(decide(handover, false, &[Preempting, Serving]), Idle);
    assert_eq!(handover.routes()[0].target, RegionTarget::Held);
}
