//! Keyspaces with rings of their own come and go, while members do, too.

use proptest::prelude::*;

use super::*;
use crate::base::id::VnodeId;
use crate::meta::bound::Bound;
use crate::meta::steps::{Heard, next};
use crate::meta::wish::{Wish, plan};
use crate::ring::database::{Database, home_of, name_of};
use crate::ring::homes::Homes;
use crate::ring::member::Member;
use crate::ring::slot::slot_of;
use crate::ring::topology::Epoch;

const VNODES: u16 = 16;

fn member(id: u16) -> Member {
    Member::new(NodeId(id), "h", id)
}

fn founding(members: u16) -> Document {
    let members = (1..=members).map(member).collect();
    let topology = Topology::from_members("t", members, VNODES, Contract::default()).unwrap();
    Document::founding(topology, Contract::default())
}

fn copies(n: usize) -> Contract {
    Contract::new(n, 1, 1).unwrap()
}

/// All have done whatever this version asks of them, and have found no key.
fn willing(document: &Document) -> Known {
    let epoch = document.epoch();
    let since = Epoch(document.shift().map_or(0, |shift| shift.since));
    let found = Some(Found { since, has_keys: false });
    let bound = Bound { told: vec![document.contract], compared: epoch, found };
    let filled = (0..).map(VnodeId).zip(document.rows().iter().map(|row| row.epoch)).collect();
    let heard = Heard { epoch, filled, bound, ..Heard::default() };
    document.nodes().map(|node| (node, heard.clone())).collect()
}

/// This version and all that follow by themselves.
fn versions(first: Document) -> Vec<Document> {
    std::iter::successors(Some(first), |last| next(last, &willing(last), 64)).collect()
}

fn made(before: &Document, prefix: &[u8], n: usize, layout: Layout) -> Document {
    versions(before.with_keyspace(prefix, copies(n), Some(layout)).unwrap()).pop().unwrap()
}

/// Under which name a version serves a key.
fn served(document: &Document, name: &[u8]) -> Option<Vec<u8>> {
    let homes = Homes::of(&document.topology);
    let stored = homes.stored(Database::FIRST, name);
    homes.serves(&stored).then(|| stored.to_vec())
}

#[test]
fn any_member_holds_up_or_ends_any_phase() {
    let before = founding(3);
    let mut all = versions(before.with_keyspace(b"q:", copies(2), Some(Layout::Spread)).unwrap());
    all.pop();
    assert_eq!(all.len(), 3);
    for version in all {
        let after = |bend: &dyn Fn(&mut Heard)| {
            let mut known = willing(&version);
            bend(known.get_mut(&NodeId(2)).unwrap());
            let next = next(&version, &known, 64)?;
            assert_eq!(served(&next, b"q:a"), served(&before, b"q:a"));
            Some(next.topology.shift()?.phase)
        };
        let finds = |since: u64, has_keys| {
            after(&|heard| heard.bound.found = Some(Found { since: Epoch(since), has_keys }))
        };
        assert_eq!(finds(version.epoch().0 - 1, false), None, "that was the phase before");
        assert_eq!(finds(version.epoch().0, true), Some(Phase::Failed(Failure::Occupied)));
        let away = Some(Phase::Failed(Failure::Away(NodeId(2))));
        assert_eq!(after(&|heard| heard.is_away = true), away);
        assert_eq!(after(&|heard| heard.bound.found = None), away);
        assert_eq!(version.with_keyspace(b"x", copies(3), None), Err(Refused::Unsettled));

        let change = plan(&version, &[Wish::Add(member(4))]).unwrap();
        let grown = versions(version.after(Some(change), version.rows()).unwrap());
        assert_eq!(grown[1].topology.shift().unwrap().phase, Phase::Failed(Failure::GivenUp));
        assert_eq!(served(&version.aborted().unwrap(), b"q:a"), served(&before, b"q:a"));
    }
}

#[test]
fn none_begins_while_a_member_may_not_know_of_rings() {
    let before = founding(3);
    let mut known = willing(&before);
    known.remove(&NodeId(3));
    let begun =
        |layout| before.with_keyspace(b"q:", copies(3), layout).unwrap().if_possible(&known);
    assert_eq!(begun(Some(Layout::Together)), Err(Failure::Away(NodeId(3))));
    assert!(begun(None).is_ok());
}

#[test]
fn keyspaces_that_are_together_have_coordinators_of_their_own_until_there_is_no_room() {
    let add = |document, prefix: u8| made(&document, &[prefix], 2, Layout::Together);
    let full = (0..VNODES as u8).fold(founding(4), add);
    for node in full.nodes() {
        let is_its = |&vnode: &u16| full.topology.replicas(VnodeId(vnode))[0] == node;
        assert_eq!((VNODES..2 * VNODES).filter(is_its).count(), 4, "{node}");
    }
    assert_eq!(full.with_keyspace(b"x", copies(2), Some(Layout::Together)), Err(Refused::NoRoom));
    let freed = versions(full.without_keyspace(&[3]).unwrap()).pop().unwrap();
    let ring = add(freed, b'x').topology.keyspaces().ring_of(b"x");
    assert_eq!(ring, full.topology.keyspaces().ring_of(&[3]));
}

#[test]
fn a_side_ring_has_fences_of_its_own() {
    let document = made(&founding(5), b"c:", 5, Layout::Spread);
    assert_eq!(document.sources(VnodeId(0), 3), 2);
    assert_eq!(document.sources(VnodeId(VNODES), 5), 5);
}

#[derive(Clone, Debug)]
enum Step {
    Create(Vec<u8>, usize, Option<Layout>),
    Drop(Vec<u8>),
    Change(Wish),
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    proptest::string::bytes_regex("[ab]{1,3}").expect("a pattern")
}

fn step() -> impl Strategy<Value = Step> {
    let layout = proptest::option::of(proptest::sample::select(&Layout::ALL[..]));
    prop_oneof![
        3 => (text(), 1usize..=5, layout).prop_map(|(at, n, layout)| Step::Create(at, n, layout)),
        2 => text().prop_map(Step::Drop),
        1 => (1u16..7).prop_map(|id| Step::Change(Wish::Add(member(id)))),
        1 => (1u16..7).prop_map(|id| Step::Change(Wish::Remove(NodeId(id)))),
    ]
}

fn history(steps: &[Step]) -> Vec<Document> {
    let mut all = vec![founding(3)];
    for step in steps {
        let last = all.last().unwrap();
        let begun = match step {
            Step::Create(at, n, layout) => last.with_keyspace(at, copies(*n), *layout).ok(),
            Step::Drop(at) => last.without_keyspace(at).ok(),
            Step::Change(wish) => plan(last, std::slice::from_ref(wish))
                .ok()
                .map(|change| last.after(Some(change), last.rows()).unwrap()),
        };
        all.extend(begun.into_iter().flat_map(versions));
    }
    all
}

proptest! {
    /// Members are at most one version of a shift apart.
    #[test]
    fn no_two_versions_in_a_row_serve_a_key_under_two_names(
        steps in proptest::collection::vec(step(), 0..12), key in text()
    ) {
        let names: Vec<_> = history(&steps).iter().map(|one| served(one, &key)).collect();
        for two in names.windows(2) {
            prop_assert!(two.contains(&None) || two[0] == two[1]);
        }
    }

    #[test]
    fn a_key_has_as_many_copies_as_its_keyspace_says(
        steps in proptest::collection::vec(step(), 0..12), key in text()
    ) {
        let last = history(&steps).pop().unwrap();
        let stored = served(&last, &key).expect("nothing stays closed");
        prop_assert_eq!(name_of(&stored), &key[..]);
        let own = last.topology.keyspaces().of(&key).and_then(|one| one.contract);
        let replicas = last.topology.replicas(home_of(&stored, slot_of(&stored), VNODES));
        prop_assert_eq!(replicas.len(), own.unwrap_or(last.contract).n().min(last.nodes().count()));
    }

    #[test]
    fn every_version_is_read_as_it_was_written(
        steps in proptest::collection::vec(step(), 0..8), at: usize, with: u8
    ) {
        for version in history(&steps) {
            let mut bytes = version.to_bytes();
            prop_assert_eq!(Document::decode(&bytes), Ok(version));
            let at = at % bytes.len();
            prop_assert!(Document::decode(&bytes[..at]).is_err());
            bytes[at] = with;
            if let Ok(other) = Document::decode(&bytes) {
                prop_assert!(other.topology.vnodes() <= 2 * other.topology.main_vnodes());
            }
        }
    }
}
