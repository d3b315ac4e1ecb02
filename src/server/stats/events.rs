//! The latest changes in this node's view of the cluster: failures, joins, elections. Those of its
//! [data and disk](super::data_events) go to the same log.
//!
//! The view is compared at intervals, so a change that is undone sooner leaves no event.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_node::Node;
use kvorum_node::common::clock;
use kvorum_ring::layout::Layout;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Ticker;

use super::data_events::DataWatcher;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const EVENTS_MAX: usize = 100;

/// One change. Its text is the same on every node that sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClusterEvent {
    /// `failure`, `recovery`, `membership`, `election`, `flush`, `restore`, `disk` or `damage`.
    pub(crate) kind: &'static str,
    pub(crate) text: String,
}

/// What the events are about.
#[derive(Clone, Debug, Default)]
struct ClusterView {
    /// Whether each member is reachable; `None` while its link is being set up.
    members: BTreeMap<NodeId, Option<bool>>,
    /// The last known leader of each group of level `linear`, by prefix.
    leaders: BTreeMap<String, Option<NodeId>>,
    /// The last known coordinator of all keys, in the layout `together`.
    coordinator: Option<NodeId>,
    is_rebalancing: bool,
}

impl ClusterView {
    /// The view now. What is undecided at the moment stays as it was `before`.
    fn read(node: &Node, before: &ClusterView) -> ClusterView {
        let (cluster, topology) = (&node.cluster, node.cluster.topology());
        let members = topology.members().iter().map(|member| {
            let is_reachable = match cluster.reachability(member.node) {
                Reachability::Reconnecting => before.members.get(&member.node).copied().flatten(),
                Reachability::Down => Some(false),
                _ => Some(true),
            };
            (member.node, is_reachable)
        });
        let leaders = node.linear.views().into_iter().map(|group| {
            let name = group.spec.describe();
            let leader = group.leader.or(before.leaders.get(&name).copied().flatten());
            (name, leader)
        });
        let has_coordinator = cluster.layout() == Layout::Together && !topology.is_linear(None);
        let coordinator = || cluster.coordinator(VnodeId(0)).or(before.coordinator);
        ClusterView {
            members: members.collect(),
            leaders: leaders.collect(),
            coordinator: has_coordinator.then(coordinator).flatten(),
            is_rebalancing: node.topology.is_rebalancing(),
        }
    }

    /// The events that lead from `before` to this view.
    fn changes_since(&self, before: &ClusterView) -> Vec<ClusterEvent> {
        let mut events = Vec::new();
        let mut add = |kind, text| events.push(ClusterEvent { kind, text });
        for (node, now) in &self.members {
            match (before.members.get(node), now) {
                (None, _) => add("membership", format!("{node} has joined")),
                (Some(Some(true)), Some(false)) => add("failure", format!("{node} is unreachable")),
                (Some(Some(false)), Some(true)) => add("recovery", format!("{node} is up")),
                _ => {}
            }
        }
        for node in before.members.keys().filter(|node| !self.members.contains_key(node)) {
            add("membership", format!("{node} has left"));
        }
        match (before.is_rebalancing, self.is_rebalancing) {
            (false, true) => add("membership", "Rebalancing has begun".to_owned()),
            (true, false) => add("membership", "Rebalancing has ended".to_owned()),
            _ => {}
        }
        if let (Some(old), Some(new)) = (before.coordinator, self.coordinator)
            && old != new
        {
            add("election", format!("{new} coordinates all keys"));
        }
        for (name, leader) in &self.leaders {
            if let Some(node) = leader.filter(|_| before.leaders.get(name) != Some(leader)) {
                add("election", format!("{node} leads the linear {name}"));
            }
        }
        events
    }
}

/// The events and their times, oldest first.
#[derive(Debug, Default)]
pub(crate) struct EventLog(Mutex<VecDeque<(UnixMs, ClusterEvent)>>);

impl EventLog {
    pub(crate) fn recent(&self) -> Vec<(UnixMs, ClusterEvent)> {
        self.0.lock().iter().cloned().collect()
    }

    fn record(&self, event: ClusterEvent) {
        let mut events = self.0.lock();
        if events.len() == EVENTS_MAX {
            // One or two kinds must not push out the others: a failover of a sharded keyspace has
            // many elections, a test suite many flushes, and a nearly full disk many recoveries.
            let count = |kind| events.iter().filter(|(_, event)| event.kind == kind).count();
            let oldest = events.iter().position(|(_, event)| 3 * count(event.kind) > EVENTS_MAX);
            events.remove(oldest.unwrap_or(0));
        }
        events.push_back((clock::now(), event));
    }

    /// Records events until it is cancelled.
    pub(crate) async fn record_loop(&self, node: &Node) {
        let text = format!("{} has started", node.cluster.id());
        self.record(ClusterEvent { kind: "recovery", text });
        let mut before = ClusterView::read(node, &ClusterView::default());
        // That the peers are found after a start is no news.
        before.members.values_mut().for_each(|is_reachable| *is_reachable = None);
        let (mut data, mut ticks) = (DataWatcher::default(), Ticker::new(POLL_INTERVAL));
        loop {
            ticks.tick().await;
            let now = ClusterView::read(node, &before);
            now.changes_since(&before).into_iter().for_each(|event| self.record(event));
            before = now;
            data.poll(node).into_iter().for_each(|event| self.record(event));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(members: &[(u16, Option<bool>)], leader: u16) -> ClusterView {
        ClusterView {
            members: members.iter().map(|&(node, is_up)| (NodeId(node), is_up)).collect(),
            leaders: [("keyspace \"bank:\"".to_owned(), Some(NodeId(leader)))].into(),
            coordinator: Some(NodeId(leader)),
            is_rebalancing: members.len() > 3,
        }
    }

    #[test]
    fn frequent_kinds_do_not_push_out_a_failure() {
        for frequent in [["election"; 2], ["flush"; 2], ["disk", "recovery"]] {
            let log = EventLog::default();
            let record = |kind| log.record(ClusterEvent { kind, text: String::new() });
            record("failure");
            (0..2 * EVENTS_MAX).for_each(|nth| record(frequent[nth % 2]));
            assert_eq!((log.recent().len(), log.recent()[0].1.kind), (EVENTS_MAX, "failure"));
        }
    }

    #[test]
    fn each_change_of_the_view_has_its_event() {
        let (up, down) = (Some(true), Some(false));
        let before = view(&[(1, up), (2, down), (3, None), (4, up)], 1);
        assert_eq!(before.changes_since(&before), []);
        let events = view(&[(1, down), (2, up), (5, up)], 2).changes_since(&before);
        let expected = [
            "n1 is unreachable",
            "n2 is up",
            "n5 has joined",
            "n3 has left",
            "n4 has left",
            "Rebalancing has ended",
            "n2 coordinates all keys",
            "n2 leads the linear keyspace \"bank:\"",
        ];
        assert_eq!(events.iter().map(|event| &event.text).collect::<Vec<_>>(), expected);
    }
}
