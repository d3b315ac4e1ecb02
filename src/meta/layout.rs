//! How a membership change treats the layout of the main ring.
//!
//! | before the change | up to N nodes afterwards | more than N |
//! |---|---|---|
//! | `spread` | as the flags say | `spread` |
//! | `together` | `together` throughout | `spread`, with a warning |
//! | `together` and required | `together`, recorded | `together` on N nodes, recorded |
//!
//! `together` is *required* once a member was started with `--layout together`, or has served a
//! request that `spread` would reject. A recorded layout changes only by [`TopologyOp::Layout`].
//!
//! Invariant: a ring that stays `together` is aligned by the version that begins the change, and
//! moves in lockstep from then on ([`super::migration`]).

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_ring::layout::Layout;

use super::change_plan::{PlanError, TopologyOp, plan};
use super::document::{TopologyChange, TopologyDocument};
use super::region_change::check_residency;

/// What a node knows about the layout that the document does not say.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LayoutFacts {
    /// Whether one node coordinates the main ring now.
    pub is_together: bool,
    /// Whether an operator or a client program depends on that.
    pub is_required: bool,
    /// Members known to run a release that cannot read a recorded layout.
    pub outdated: BTreeSet<NodeId>,
    /// Members that it has declared dead.
    pub unreachable: BTreeSet<NodeId>,
}

impl LayoutFacts {
    /// Plans the change for `ops`, and records `together` in it if that is required.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn plan(
        &self,
        document: &TopologyDocument,
        ops: &[TopologyOp],
    ) -> Result<TopologyChange, PlanError> {
        let change = plan(document, ops)?;
        check_residency(&document.topology, &change.to, &self.unreachable)
            .map_err(PlanError::Regions)?;
        let is_spread = change.to.layout == Some(Layout::Spread);
        if document.topology.is_linear(None) && is_spread != document.topology.is_sharded(None) {
            return Err(PlanError::LinearLayout);
        }
        let main = document.topology.main_vnodes();
        let is_requested = change.to.layout != document.topology.layout();
        let must_record = self.is_together && self.is_required && change.to.layout.is_none();
        if let Some(&node) = self.outdated.first() {
            // Up to N nodes stay together without a record; a later change makes it.
            let needs_record = is_requested || must_record && !change.to.is_on_one_set(main);
            return if needs_record { Err(PlanError::Outdated(node)) } else { Ok(change) };
        }
        if !must_record {
            return Ok(change);
        }
        let mut change = plan(document, &[ops, &[TopologyOp::Layout(Layout::Together)]].concat())?;
        if change.from.is_on_one_set(main) {
            // An abort must not lose the layout either.
            change.from.layout = Some(Layout::Together);
        }
        Ok(change)
    }

    /// Whether the main ring is `together` once `change` has ended.
    pub fn ends_together(&self, change: &TopologyChange, main_vnodes: u16) -> bool {
        match change.to.layout {
            Some(layout) => layout == Layout::Together,
            None => self.is_together && change.to.is_on_one_set(main_vnodes),
        }
    }

    /// Aligns the main ring in `next`, a version that begins or redirects a change, if the ring
    /// is to be `together`.
    pub fn align(&self, next: TopologyDocument) -> TopologyDocument {
        let main = next.topology.main_vnodes();
        match next.change.as_ref().is_some_and(|change| self.ends_together(change, main)) {
            true => TopologyDocument { topology: next.topology.aligned(), ..next },
            false => next,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::migration::{MigrationReport, MigrationReports, next_step};
    use kvorum_base::id::VnodeId;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::Topology;

    const VNODES: u16 = 8;

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn founding(members: u16) -> TopologyDocument {
        let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
        TopologyDocument::initial(
            Topology::from_members("t", members, VNODES, contract).unwrap(),
            contract,
        )
    }

    fn together(is_required: bool) -> LayoutFacts {
        LayoutFacts { is_together: true, is_required, ..LayoutFacts::default() }
    }

    fn commit(
        facts: &LayoutFacts,
        document: &TopologyDocument,
        op: TopologyOp,
    ) -> Result<TopologyDocument, PlanError> {
        let change = facts.plan(document, &[op])?;
        Ok(facts.align(document.next_version(Some(change), document.placements()).unwrap()))
    }

    /// The next version when all members are up to date and have filled the vnodes in `filled`.
    fn step(document: &TopologyDocument, filled: u8) -> Option<TopologyDocument> {
        let vnodes = (0..VNODES).filter(|vnode| filled >> vnode & 1 == 1).map(VnodeId);
        let filled = vnodes.map(|vnode| (vnode, document.topology.placement(vnode).epoch));
        let report = MigrationReport {
            epoch: document.epoch(),
            filled: filled.collect(),
            ..MigrationReport::default()
        };
        let members = document.topology.members().iter();
        let reports: MigrationReports =
            members.map(|member| (member.node, report.clone())).collect();
        next_step(document, &reports, 2)
    }

    /// Whether nodes would route the main ring to one coordinator.
    fn has_one_coordinator(document: &TopologyDocument) -> bool {
        document.topology.aligned_placement().is_some()
            || !document.topology.common_order().is_empty()
    }

    /// Whether the document is written in the formats that the previous release reads.
    fn is_in_released_format(document: &TopologyDocument) -> bool {
        document.to_bytes()[..2] == [1, 1]
    }

    #[test]
    fn required_layout_is_recorded_and_a_fourth_member_moves_nothing() {
        let next = commit(&together(true), &founding(3), TopologyOp::Add(member(4))).unwrap();
        assert_eq!(next.topology.layout(), Some(Layout::Together));
        assert_eq!(next.change.as_ref().unwrap().moves(), []);
        assert_eq!(next.to_bytes()[..4], [2, 4, 2, 1]);
        assert_eq!(next.aborted().unwrap().topology.layout(), Some(Layout::Together));
    }

    #[test]
    fn spread_cluster_stays_spread_whatever_was_required() {
        let facts = LayoutFacts { is_together: false, ..together(true) };
        for members in [3, 5] {
            let next = commit(&facts, &founding(members), TopologyOp::Add(member(9))).unwrap();
            assert!(is_in_released_format(&next) && next.topology.aligned_placement().is_none());
        }
    }

    #[test]
    fn nothing_is_recorded_while_a_member_runs_an_earlier_release() {
        let facts = LayoutFacts { outdated: BTreeSet::from([NodeId(2)]), ..together(true) };
        let replaced =
            commit(&facts, &founding(3), TopologyOp::Replace(NodeId(3), member(4))).unwrap();
        assert!(is_in_released_format(&replaced) && has_one_coordinator(&replaced));
        for op in [TopologyOp::Add(member(4)), TopologyOp::Layout(Layout::Spread)] {
            assert_eq!(commit(&facts, &founding(3), op), Err(PlanError::Outdated(NodeId(2))));
        }
    }

    proptest! {
        /// Changes are begun, redirected and aborted at any stage, and vnodes fill in any order.
        #[test]
        fn every_version_has_one_coordinator(
            members in 1..=3u16,
            is_required: bool,
            events in proptest::collection::vec((0..10u8, 1..=6u16, 1..=6u16, any::<u8>()), 1..40),
        ) {
            let (facts, mut document) = (together(is_required), founding(members));
            for (kind, one, other, filled) in events {
                let op = match kind {
                    0 => Some(TopologyOp::Add(member(one))),
                    1 => Some(TopologyOp::Remove(NodeId(one))),
                    2 => Some(TopologyOp::Replace(NodeId(one), member(other))),
                    3 => Some(TopologyOp::Weight(NodeId(one), u32::from(other - 1))),
                    _ => None,
                };
                let next = match (op, kind) {
                    (Some(op), _) => commit(&facts, &document, op).ok(),
                    (None, 4) => document.aborted().map(|back| facts.align(back)),
                    (None, 5) => step(&document, filled),
                    (None, _) => step(&document, u8::MAX),
                };
                let may_spread = |next: &TopologyDocument| next.topology.members_by_weight().len() > 3;
                if let Some(next) = next.filter(|next| is_required || !may_spread(next)) {
                    prop_assert!(has_one_coordinator(&next), "{next:?}");
                    prop_assert!(is_required || is_in_released_format(&next));
                    prop_assert_eq!(TopologyDocument::decode(&next.to_bytes()), Ok(next.clone()));
                    document = next;
                }
            }
            for _ in 0..12 {
                document = step(&document, u8::MAX).unwrap_or(document);
                prop_assert!(has_one_coordinator(&document), "{document:?}");
            }
            prop_assert_eq!(document.change, None);
        }
    }
}
