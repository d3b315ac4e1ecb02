//! The leaders and the health of the Raft groups of a linear keyspace.

use std::collections::BTreeMap;

use crate::harness::nodes::Nodes;
use crate::support::client::text;
use crate::support::group_view::GroupView;

fn leader_among<'v>(views: impl Iterator<Item = (usize, &'v GroupView)>) -> Option<usize> {
    let leaders = views.filter(|(_, view)| view.text("role") == "leader");
    leaders.max_by_key(|(_, view)| view.number("term")).map(|(id, _)| id)
}

/// The node that leads the first group in the highest term, among those that answer.
pub(crate) fn leader(nodes: &Nodes) -> Option<usize> {
    let view_of = |id| GroupView::parse(id, &nodes.info(id, "linear", "linear_group0")?);
    let views = nodes.ids().into_iter().filter_map(|id| Some((id, view_of(id).ok()?)));
    leader_among(Vec::from_iter(views).iter().map(|(id, view)| (*id, view)))
}

/// Every group can take the next fault.
pub(crate) fn check_health(nodes: &Nodes, n: usize) -> Result<(), String> {
    let mut groups = BTreeMap::<usize, BTreeMap<usize, GroupView>>::new();
    for id in nodes.ids() {
        let views = GroupView::all(id, &text(&nodes.request(id, "INFO linear")?))?;
        for (number, view) in views.into_iter().enumerate() {
            groups.entry(number).or_default().insert(id, view);
        }
    }
    groups.values().try_for_each(|views| check_group(views, n))
}

/// All nodes follow one leader, which has no lock and no decision left; and `n` members vote, have
/// all committed entries and are not amnesiac.
fn check_group(views: &BTreeMap<usize, GroupView>, n: usize) -> Result<(), String> {
    let leader = leader_among(views.iter().map(|(id, view)| (*id, view)));
    let leader = leader.ok_or_else(|| format!("there is no leader: {views:?}"))?;
    let leading = &views[&leader];
    let voters: Vec<&str> = leading.text("voters").split('+').collect();
    let mut healthy_voters = 0;
    for (id, view) in views {
        let is_voter = voters.contains(&format!("n{id}").as_str());
        let is_healthy = match view.text("role") {
            "none" => !is_voter,
            "leader" | "follower" => {
                is_voter
                    && view.number("amnesiac") == 0
                    && view.number("last_index") >= leading.number("commit_index")
            }
            _ => false,
        };
        if !is_healthy || view.text("leader") != format!("n{leader}") {
            return Err(format!("n{id} has {view:?}, the leader {leading:?}"));
        }
        healthy_voters += usize::from(is_voter);
    }
    let is_healthy = healthy_voters == n && voters.len() == n && !leading.has_open_requests();
    if is_healthy { Ok(()) } else { Err(format!("{leading:?}")) }
}
