//! What a change of members means and how far it is, for people: in vnodes, in bytes and in time.
//!
//! How much a vnode holds is known of those that the asked node answers for. The others are as large as these are on
//! average, for keys spread evenly.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{NodeId, VnodeId};
use crate::base::size::short;
use crate::base::time::Moment;
use crate::coordinator::route::Reach;
use crate::meta::document::{Change, Side};
use crate::meta::layout::LayoutFacts;
use crate::ring::layout::{Layout, SPREAD_COMMAND, SPREAD_RESTRICTS};
use crate::ring::member::{DEFAULT_ZONE, Member};
use crate::ring::topology::main_ring::sort_by_priority;
use crate::ring::topology::{Stage, Topology};

use super::Node;
use super::meta::View;

/// How far a change is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Whether it leads back.
    pub is_back: bool,
    /// Vnodes that are where they shall be.
    pub vnodes_done: usize,
    /// All that move.
    pub vnodes: usize,
    /// What their new replicas have been sent, in bytes.
    pub bytes_done: u64,
    /// What they are to be sent in all.
    pub bytes: u64,
    /// How long the rest will take at this pace, if that can be said yet.
    pub left_s: Option<u64>,
}

pub(super) fn names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(" ")
}

/// How many times its even share the fullest member holds.
fn fullest(side: &Side) -> f64 {
    let weights: u32 = side.members.iter().map(|member| member.weight).sum();
    let copies: usize = side.lists.lists.iter().map(Vec::len).sum();
    let of = |member: &Member| {
        let even = copies as f64 * f64::from(member.weight) / f64::from(weights.max(1));
        side.lists.load(member.node) as f64 / even
    };
    side.members.iter().filter(|member| member.weight > 0).map(of).fold(0.0, f64::max)
}

/// What a change means, line by line: in all, for each member, for each vnode; and in bytes, by what each vnode
/// holds.
pub(super) fn told(change: &Change, sizes: &[u64]) -> Vec<String> {
    let moves = change.moves();
    let mut lines = vec![format!("{} vnodes move", moves.len())];
    for (node, share) in change.shares() {
        let gets = if share.gets > 0 { format!(", is sent {}", share.gets) } else { String::new() };
        lines.push(format!("{node} holds {} vnodes, then {}{gets}", share.before, share.after));
    }
    let mut sent = BTreeMap::<NodeId, (u64, BTreeSet<NodeId>)>::new();
    for one in moves {
        for node in &one.to {
            let (bytes, givers) = sent.entry(*node).or_default();
            *bytes += sizes[one.vnode.index()];
            givers.extend(&change.from.lists.lists[one.vnode.index()]);
        }
        let [from, to] = [&one.from, &one.to].map(|nodes| names(nodes.iter().copied()));
        lines.push(match (from.is_empty(), to.is_empty()) {
            (false, false) => format!("vnode {} from {from} to {to}", one.vnode.0),
            (true, _) => format!("vnode {} also to {to}", one.vnode.0),
            (false, true) => format!("vnode {} no more on {from}", one.vnode.0),
        });
    }
    for (node, (bytes, givers)) in &sent {
        lines.push(format!("{node} is sent about {} by {}", short(*bytes), names(givers.clone())));
    }
    let all = sent.values().map(|(bytes, _)| bytes).sum();
    lines.push(format!("about {} are sent in all", short(all)));
    let [before, after] = [&change.from, &change.to].map(fullest);
    lines.push(format!(
        "the fullest member holds {before:.2} times its even share, then {after:.2} times"
    ));
    lines
}

/// Describes the layout `together` with the main ring on `ring`.
fn together_lines(ring: &[NodeId], members: &[Member], is_kept: bool) -> Vec<String> {
    let mut lines = vec![format!("layout together, the main ring on {}", names(ring.to_vec()))];
    let others = members.iter().filter(|one| one.weight > 0 && !ring.contains(&one.node));
    let others = names(others.map(|one| one.node));
    if !others.is_empty() {
        lines.push(format!(
            "outside the main ring: {others} (forwarding requests, and holding keyspaces with their own N or layout)"
        ));
    }
    lines.push(match is_kept {
        true => format!("the layout stays together until `{SPREAD_COMMAND}`; after that {SPREAD_RESTRICTS}"),
        false => "the layout becomes spread with more than N members, unless a client has used keys of \
                  several slots in one request by then, or `kvorum cluster commit layout together` was run".to_owned(),
    });
    lines
}

/// Describes the layout after `change`.
pub(super) fn planned_layout(
    facts: &LayoutFacts,
    change: &Change,
    topology: &Topology,
) -> Vec<String> {
    let to = &change.to;
    if facts.ends_together(change, topology.main_vnodes()) {
        let mut ring = to.lists.lists[0].clone();
        sort_by_priority(&mut ring, &to.members);
        return together_lines(&ring, &to.members, to.layout.is_some() || facts.is_required);
    }
    vec![match facts.is_together {
        true => format!("layout changes from together to spread: {SPREAD_RESTRICTS}"),
        false => "layout spread".to_owned(),
    }]
}

/// How far a change is, but for the time.
fn progress(change: &Change, topology: &Topology, sizes: &[u64]) -> Progress {
    let (vnodes_done, vnodes) = change.progress(topology);
    let mut progress =
        Progress { is_back: change.is_abort, vnodes_done, vnodes, ..Progress::default() };
    for one in change.moves() {
        let bytes = sizes[one.vnode.index()] * one.to.len() as u64;
        progress.bytes += bytes;
        let row = topology.placement(one.vnode);
        if row.stage != Stage::BothReadOld && one.to.iter().all(|node| row.names(*node)) {
            progress.bytes_done += bytes;
        }
    }
    progress
}

impl Progress {
    /// In a line.
    fn line(&self) -> String {
        let left = self.left_s.map_or(String::new(), |left| match left {
            0..120 => format!(", about {left} s left"),
            120..7_200 => format!(", about {} min left", left / 60),
            _ => format!(", about {} h left", left / 3_600),
        });
        format!("sent about {} of {}{left}", short(self.bytes_done), short(self.bytes))
    }
}

/// How long what is left takes, if `done` took from `since` until `now`.
fn left_s(since: Moment, now: Moment, done: usize, left: usize) -> Option<u64> {
    (done > 0).then(|| now.since(since) * left as u64 / done as u64 / 1_000)
}

impl Node {
    /// Bytes that each vnode holds.
    pub(super) fn vnode_sizes(&self) -> Vec<u64> {
        let me = self.cluster.routes.me();
        let own = |vnode: VnodeId| {
            let is_whole = self.cluster.routes.answers(vnode, me);
            is_whole.then(|| self.engine.store.counts(vnode).stored as u64)
        };
        let own: Vec<Option<u64>> = self.engine.vnodes().map(own).collect();
        let known = own.iter().flatten();
        let usual = known.clone().sum::<u64>().checked_div(known.count() as u64).unwrap_or(0);
        own.into_iter().map(|size| size.unwrap_or(usual)).collect()
    }

    /// How far the change of members is that is under way; `None`: there is none.
    pub fn change_progress(&self) -> Option<Progress> {
        self.progress_of(&self.topology_view()?)
    }

    fn progress_of(&self, view: &View) -> Option<Progress> {
        let change = view.document.change.as_ref()?;
        let mut progress = progress(change, &view.document.topology, &self.vnode_sizes());
        let (since, before) = view.since;
        let done = progress.vnodes_done.saturating_sub(before);
        let left = progress.vnodes - progress.vnodes_done;
        progress.left_s = left_s(since, self.cluster.moment(), done, left);
        Some(progress)
    }

    /// Describes the layout in effect.
    fn layout_lines(&self, view: &View) -> Vec<String> {
        let (facts, topology) = (self.cluster.layout_facts(), self.cluster.topology());
        if self.cluster.layout() == Layout::Spread {
            return vec![format!("layout spread: {SPREAD_RESTRICTS}")];
        }
        if !facts.is_together {
            return vec!["layout together while this node is alone, then spread".to_owned()];
        }
        let ring: Vec<NodeId> = self.cluster.order(VnodeId(0)).collect();
        // Members that the ring is moving to are not outside it.
        let goal = view.document.change.as_ref().map(|change| &change.to.lists.lists[0]);
        let mut members = topology.members().to_vec();
        members.retain(|one| goal.is_none_or(|goal| !goal.contains(&one.node)));
        together_lines(&ring, &members, topology.layout().is_some() || facts.is_required)
    }

    /// How far the group is, line by line.
    pub(super) fn status_lines(&self, view: &View) -> Vec<String> {
        let topology = &view.document.topology;
        let mut lines = vec![
            format!("epoch {}", topology.epoch().0),
            format!("leader {}", view.leader.map_or("none".to_owned(), |node| node.to_string())),
            format!("voters {}", names(view.voters.iter().copied())),
        ];
        let progress = self.progress_of(view);
        lines.push(match &progress {
            // It has just joined, and was told who is a member, but not by the group.
            None if view.voters.is_empty() => "change not known here yet".to_owned(),
            None => "change none".to_owned(),
            Some(Progress { is_back, vnodes_done, vnodes, .. }) => {
                let way = if *is_back { "back" } else { "forth" };
                format!("change {way}, {vnodes_done} of {vnodes} vnodes are there")
            }
        });
        let (known, clients_at) = (self.cluster.topology(), self.cluster.clients_at());
        for member in topology.members() {
            // Where this node sends clients.
            let known = known.member(member.node).unwrap_or(member).whereabouts();
            let at = clients_at.get(&member.node).cloned().unwrap_or_else(|| known.for_clients());
            let held = topology.vnodes_of(member.node).count();
            let leaves = if member.weight == 0 { ", weight 0" } else { "" };
            let zone = match &*member.zone {
                DEFAULT_ZONE => String::new(),
                zone => format!(", in zone {zone}"),
            };
            lines.push(format!("{} {at} holds {held} vnodes{leaves}{zone}", member.node));
        }
        lines.extend(progress.map(|progress| progress.line()));
        let shares = view.document.change.as_ref().map(Change::shares).unwrap_or_default();
        for (node, share) in shares {
            if share.gets > 0
                && node != self.cluster.id()
                && self.cluster.reach(node) == Reach::Down
            {
                lines.push(format!("{node} is out of reach: what it is to hold waits for it"));
            }
        }
        lines.extend(self.layout_lines(view));
        if view.document.change.is_some() {
            lines.extend(self.disk_stall_lines());
        }
        if self.cluster.agreement.has_left() {
            lines.push(format!("{} is no member any more", self.cluster.id()));
        } else if view.is_blank {
            let awaited = names(view.awaited.iter().copied());
            let waits = match awaited.is_empty() {
                true => String::new(),
                false => format!(": it waits for {awaited}"),
            };
            let me = self.cluster.id();
            lines.push(format!(
                "{me} decides nothing yet, for it may have forgotten something{waits}"
            ));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::document::Document;
    use crate::meta::wish::{Wish, plan};
    use crate::ring::contract::Contract;

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn document(members: u16) -> Document {
        let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
        let topology = Topology::from_members("test", members, 64, contract).unwrap();
        Document::founding(topology, contract)
    }

    #[test]
    fn a_plan_says_who_is_sent_how_much() {
        let change = plan(&document(4), &[Wish::Replace(NodeId(2), member(9))]).unwrap();
        let lines = told(&change, &[1_000_000; 64]);
        let held = change.shares()[&NodeId(2)].before;
        assert_eq!(lines[0], format!("{held} vnodes move"));
        let last = &lines[lines.len() - 3..];
        assert_eq!(last[0], format!("n9 is sent about {held} MB by n1 n2 n3 n4"));
        assert_eq!(last[1], format!("about {held} MB are sent in all"));
        assert_eq!(last[2], "the fullest member holds 1.00 times its even share, then 1.00 times");
        let grown = plan(&document(3), &[Wish::Add(member(4)), Wish::Weight(NodeId(1), 3)]);
        let balance = told(&grown.unwrap(), &[0; 64]).pop().unwrap();
        assert!(balance.contains("holds 1.00 times") && balance.contains("then 1."), "{balance}");
    }

    #[test]
    fn progress_is_told_in_vnodes_bytes_and_time() {
        let first = document(4);
        let change = plan(&first, &[Wish::Replace(NodeId(2), member(9))]).unwrap();
        let held = change.moves().len();
        let none = progress(&change, &first.topology, &[10; 64]);
        assert_eq!((none.vnodes, none.bytes, none.bytes_done), (held, 10 * held as u64, 0));
        let rows = change.to.lists.lists.iter().map(|list| crate::ring::topology::Placement {
            replicas: list.clone(),
            ..Default::default()
        });
        let there = first.after(Some(change.clone()), rows.collect()).unwrap();
        let all = progress(&change, &there.topology, &[10; 64]);
        assert_eq!((all.vnodes_done, all.bytes_done), (held, all.bytes));
        assert_eq!(left_s(Moment(1_000), Moment(11_000), 5, 20), Some(40));
        assert_eq!(left_s(Moment(0), Moment(9), 0, 20), None);
        let line = Progress { bytes: 2_500_000, left_s: Some(150), ..all }.line();
        assert!(line.ends_with("of 2.5 MB, about 2 min left"), "{line}");
    }
}
