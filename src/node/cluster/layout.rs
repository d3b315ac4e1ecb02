//! Tracks whether the layout `together` is required ([`kvorum_meta::layout`]), and logs layout
//! changes.
//!
//! The requirement is one flag that is only ever set. Every node persists it and sends it to its
//! peers, so it outlives the node that served the request.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_coordinator::reachability::Reachability;
use kvorum_meta::layout::LayoutFacts;
use kvorum_ring::layout::{Layout, SPREAD_COMMAND, SPREAD_RESTRICTS};
use kvorum_ring::topology::Topology;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::{info, warn};

use super::Cluster;

/// This node's part of the [`LayoutFacts`].
#[derive(Debug)]
pub(super) struct LayoutState {
    /// This node's `--layout`, given or by default.
    setting: Layout,
    is_required: AtomicBool,
    newly_required: Notify,
    /// Peers that have not reported on the layout since their link last came up.
    outdated: Mutex<BTreeSet<NodeId>>,
}

impl LayoutState {
    pub(super) fn new(setting: Layout, is_required: bool) -> LayoutState {
        LayoutState {
            setting,
            is_required: AtomicBool::new(is_required),
            newly_required: Notify::new(),
            outdated: Mutex::default(),
        }
    }
}

impl Cluster {
    /// Records that an operator or a client program depends on the layout `together`.
    #[inline]
    pub fn require_together(&self) {
        let state = &self.layout_state;
        if !self.is_together_required() && !state.is_required.swap(true, Ordering::AcqRel) {
            state.newly_required.notify_one();
        }
    }

    /// Whether any member is known to have called [`Cluster::require_together`].
    #[inline]
    pub(crate) fn is_together_required(&self) -> bool {
        self.layout_state.is_required.load(Ordering::Acquire)
    }

    /// Completes once, when `together` has become required.
    pub(crate) async fn together_newly_required(&self) {
        self.layout_state.newly_required.notified().await;
    }

    /// A link to `peer` is up. Its release counts as outdated until it reports on the layout.
    pub(crate) fn expect_layout_report(&self, peer: NodeId) {
        self.layout_state.outdated.lock().insert(peer);
    }

    /// `peer` reports whether `together` is required.
    pub(crate) fn on_layout_report(&self, peer: NodeId, is_required: bool) {
        self.layout_state.outdated.lock().remove(&peer);
        if is_required {
            self.require_together();
        }
    }

    /// The recorded layout, or else this node's setting.
    pub(crate) fn wanted_layout(&self) -> Layout {
        self.topology().layout().unwrap_or(self.layout_state.setting)
    }

    /// What a membership change needs to know about the layout.
    pub(crate) fn layout_facts(&self) -> LayoutFacts {
        let mut outdated = self.layout_state.outdated.lock();
        outdated.retain(|node| self.routes.index(*node).is_some());
        // A single node is `together` even if configured as `spread`, but must not stay so.
        LayoutFacts {
            is_together: self.routes.is_together() && self.wanted_layout() == Layout::Together,
            is_required: self.is_together_required(),
            outdated: outdated.clone(),
            unreachable: self
                .peers()
                .filter(|&peer| self.routes.reachability(peer) == Reachability::Down)
                .map(|peer| self.routes.node(peer))
                .collect(),
        }
    }

    /// Logs what the topology just applied means for the layout, which was `layout` under `before`.
    pub(crate) fn log_layout(&self, before: &Topology, layout: Layout) {
        let now = self.topology();
        let outside = |topology: &Topology| {
            let placement = topology.placement(VnodeId(0));
            let members = topology.members_by_weight().into_iter();
            let is_large = members.len() > topology.contract().n();
            members.filter(|node| is_large && !placement.names(*node)).count()
        };
        match (layout, self.layout()) {
            (Layout::Together, Layout::Spread)
                if self.layout_state.setting == Layout::Together || before.layout().is_some() =>
            {
                warn!("layout changed from together to spread: {SPREAD_RESTRICTS}");
            }
            (Layout::Spread, Layout::Together) => info!("layout changed from spread to together"),
            (_, Layout::Together) if outside(&now) > outside(before) => warn!(
                forwarding_members = outside(&now),
                "layout stays together: further members forward requests and hold only keyspaces \
                 with their own N or layout; `{SPREAD_COMMAND}` uses all members, but then \
                 {SPREAD_RESTRICTS}"
            ),
            _ => {}
        }
    }
}
