//! Tests of creating and dropping keyspaces with their own rings while the membership changes.

use proptest::prelude::*;

use super::*;
use crate::change_plan::{TopologyOp, plan};
use crate::contract_change::ContractReport;
use crate::migration::{MigrationReport, next_step};
use kvorum_base::id::VnodeId;
use kvorum_ring::database::{Database, name_of, vnode_of_key};
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_ring::member::Member;
use kvorum_ring::slot::slot_of;
use kvorum_ring::topology::Epoch;

const VNODES: u16 = 16;

fn member(id: u16) -> Member {
    Member::new(NodeId(id), "h", id)
}

fn initial_document(members: u16) -> TopologyDocument {
    let members = (1..=members).map(member).collect();
    let topology = Topology::from_members("t", members, VNODES, Contract::default()).unwrap();
    TopologyDocument::initial(topology, Contract::default())
}

fn copies(n: usize) -> Contract {
    Contract::new(n, 1, 1).unwrap()
}

/// Reports in which every member has completed this version's work and found no key.
fn ready_reports(document: &TopologyDocument) -> MigrationReports {
    let epoch = document.epoch();
    let since = Epoch(document.active_move().map_or(0, |shift| shift.since));
    let prefix_check = Some(PrefixCheck { since, has_keys: false });
    let contracts =
        ContractReport { configured: vec![document.contract], synced_since: epoch, prefix_check };
    let filled =
        (0..).map(VnodeId).zip(document.placements().iter().map(|row| row.epoch)).collect();
    let report = MigrationReport { epoch, filled, contracts, ..MigrationReport::default() };
    document.nodes().map(|node| (node, report.clone())).collect()
}

/// This version and all that follow automatically.
fn versions(first: TopologyDocument) -> Vec<TopologyDocument> {
    std::iter::successors(Some(first), |last| next_step(last, &ready_reports(last), 64)).collect()
}

fn create_keyspace(
    before: &TopologyDocument,
    prefix: &[u8],
    n: usize,
    layout: Layout,
) -> TopologyDocument {
    versions(before.with_keyspace(prefix, copies(n), Some(layout)).unwrap()).pop().unwrap()
}

/// The stored name under which a version serves a key.
fn served_name(document: &TopologyDocument, name: &[u8]) -> Option<Vec<u8>> {
    let homes = KeyPlacement::of(&document.topology);
    let stored = homes.stored(Database::FIRST, name);
    homes.serves(&stored).then(|| stored.to_vec())
}

#[test]
fn any_member_can_block_or_fail_any_phase() {
    let before = initial_document(3);
    let mut all = versions(before.with_keyspace(b"q:", copies(2), Some(Layout::Spread)).unwrap());
    all.pop();
    assert_eq!(all.len(), 3);
    for version in all {
        let after = |modify: &dyn Fn(&mut MigrationReport)| {
            let mut reports = ready_reports(&version);
            modify(reports.get_mut(&NodeId(2)).unwrap());
            let next = next_step(&version, &reports, 64)?;
            assert_eq!(served_name(&next, b"q:a"), served_name(&before, b"q:a"));
            Some(next.topology.prefix_move()?.phase)
        };
        let finds = |since: u64, has_keys| {
            after(&|report| {
                report.contracts.prefix_check = Some(PrefixCheck { since: Epoch(since), has_keys })
            })
        };
        assert_eq!(finds(version.epoch().0 - 1, false), None, "that was the phase before");
        assert_eq!(finds(version.epoch().0, true), Some(MovePhase::Failed(MoveFailure::KeysExist)));
        let away = Some(MovePhase::Failed(MoveFailure::Unavailable(NodeId(2))));
        assert_eq!(after(&|report| report.is_unreachable = true), away);
        assert_eq!(after(&|report| report.contracts.prefix_check = None), away);
        assert_eq!(version.with_keyspace(b"x", copies(3), None), Err(KeyspaceError::Unsettled));

        let change = plan(&version, &[TopologyOp::Add(member(4))]).unwrap();
        let grown = versions(version.next_version(Some(change), version.placements()).unwrap());
        assert_eq!(
            grown[1].topology.prefix_move().unwrap().phase,
            MovePhase::Failed(MoveFailure::Aborted)
        );
        assert_eq!(served_name(&version.aborted().unwrap(), b"q:a"), served_name(&before, b"q:a"));
    }
}

#[test]
fn prefix_move_needs_reports_from_all_members() {
    let before = initial_document(3);
    let mut reports = ready_reports(&before);
    reports.remove(&NodeId(3));
    let begun =
        |layout| before.with_keyspace(b"q:", copies(3), layout).unwrap().check_feasible(&reports);
    assert_eq!(begun(Some(Layout::Together)), Err(MoveFailure::Unavailable(NodeId(3))));
    assert!(begun(None).is_ok());
}

#[test]
fn together_keyspaces_get_balanced_coordinators_until_vnodes_run_out() {
    let add = |document, prefix: u8| create_keyspace(&document, &[prefix], 2, Layout::Together);
    let full = (0..VNODES as u8).fold(initial_document(4), add);
    for node in full.nodes() {
        let is_its = |&vnode: &u16| full.topology.replicas(VnodeId(vnode))[0] == node;
        assert_eq!((VNODES..2 * VNODES).filter(is_its).count(), 4, "{node}");
    }
    assert_eq!(
        full.with_keyspace(b"x", copies(2), Some(Layout::Together)),
        Err(KeyspaceError::NoVnodesLeft)
    );
    let freed = versions(full.without_keyspace(&[3]).unwrap()).pop().unwrap();
    let ring = add(freed, b'x').topology.keyspaces().ring_of(b"x");
    assert_eq!(ring, full.topology.keyspaces().ring_of(&[3]));
}

#[test]
fn keyspace_ring_has_its_own_fences() {
    let document = create_keyspace(&initial_document(5), b"c:", 5, Layout::Spread);
    assert_eq!(document.sources(VnodeId(0), 3), 2);
    assert_eq!(document.sources(VnodeId(VNODES), 5), 5);
}

#[derive(Clone, Debug)]
enum Step {
    Create(Vec<u8>, usize, Option<Layout>),
    Drop(Vec<u8>),
    Change(TopologyOp),
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    proptest::string::bytes_regex("[ab]{1,3}").expect("a pattern")
}

fn step() -> impl Strategy<Value = Step> {
    let layout = proptest::option::of(proptest::sample::select(&Layout::ALL[..]));
    prop_oneof![
        3 => (text(), 1usize..=5, layout).prop_map(|(at, n, layout)| Step::Create(at, n, layout)),
        2 => text().prop_map(Step::Drop),
        1 => (1u16..7).prop_map(|id| Step::Change(TopologyOp::Add(member(id)))),
        1 => (1u16..7).prop_map(|id| Step::Change(TopologyOp::Remove(NodeId(id)))),
    ]
}

fn history(steps: &[Step]) -> Vec<TopologyDocument> {
    let mut all = vec![initial_document(3)];
    for step in steps {
        let last = all.last().unwrap();
        let begun = match step {
            Step::Create(at, n, layout) => last.with_keyspace(at, copies(*n), *layout).ok(),
            Step::Drop(at) => last.without_keyspace(at).ok(),
            Step::Change(op) => plan(last, std::slice::from_ref(op))
                .ok()
                .map(|change| last.next_version(Some(change), last.placements()).unwrap()),
        };
        all.extend(begun.into_iter().flat_map(versions));
    }
    all
}

proptest! {
    /// Members are at most one version of a prefix move apart.
    #[test]
    fn consecutive_versions_never_serve_a_key_under_two_names(
        steps in proptest::collection::vec(step(), 0..12), key in text()
    ) {
        let names: Vec<_> = history(&steps).iter().map(|one| served_name(one, &key)).collect();
        for two in names.windows(2) {
            prop_assert!(two.contains(&None) || two[0] == two[1]);
        }
    }

    #[test]
    fn key_has_replication_factor_of_its_keyspace(
        steps in proptest::collection::vec(step(), 0..12), key in text()
    ) {
        let last = history(&steps).pop().unwrap();
        let stored = served_name(&last, &key).expect("nothing stays closed");
        prop_assert_eq!(name_of(&stored), &key[..]);
        let own = last.topology.keyspaces().of(&key).and_then(|one| one.contract);
        let replicas = last.topology.replicas(vnode_of_key(&stored, slot_of(&stored), VNODES));
        prop_assert_eq!(replicas.len(), own.unwrap_or(last.contract).n().min(last.nodes().count()));
    }

    #[test]
    fn every_version_round_trips(
        steps in proptest::collection::vec(step(), 0..8), at: usize, with: u8
    ) {
        for version in history(&steps) {
            let mut bytes = version.to_bytes();
            prop_assert_eq!(TopologyDocument::decode(&bytes), Ok(version));
            let at = at % bytes.len();
            prop_assert!(TopologyDocument::decode(&bytes[..at]).is_err());
            bytes[at] = with;
            if let Ok(other) = TopologyDocument::decode(&bytes) {
                prop_assert!(other.topology.vnodes() <= 2 * other.topology.main_vnodes());
            }
        }
    }
}
