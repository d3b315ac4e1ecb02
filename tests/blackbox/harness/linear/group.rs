//! The leader and the health of the Raft group of a linear keyspace.

use crate::harness::nodes::Nodes;
use crate::support::group_view::GroupView;

fn view_of(nodes: &Nodes, id: usize) -> Result<GroupView, String> {
    GroupView::parse(id, &nodes.info(id, "linear", "linear_group0")?)
}

/// The node that leads in the highest term, among those that answer.
pub(crate) fn leader(nodes: &Nodes) -> Option<usize> {
    let views = nodes.ids().into_iter().filter_map(|id| Some((id, view_of(nodes, id).ok()?)));
    let leaders = views.filter(|(_, view)| view.text("role") == "leader");
    leaders.max_by_key(|(_, view)| view.number("term")).map(|(id, _)| id)
}

/// The group can take the next fault: all nodes follow one leader, and `n` members vote, have all
/// committed entries and are not amnesiac.
pub(crate) fn check_health(nodes: &Nodes, n: usize) -> Result<(), String> {
    let leader = leader(nodes).ok_or("there is no leader")?;
    let leading = view_of(nodes, leader)?;
    let voters: Vec<&str> = leading.text("voters").split('+').collect();
    let mut healthy_voters = 0;
    for id in nodes.ids() {
        let view = view_of(nodes, id)?;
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
    if healthy_voters == n && voters.len() == n { Ok(()) } else { Err(format!("{leading:?}")) }
}
