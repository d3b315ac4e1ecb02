//! The Raft group of a linear keyspace, as `INFO linear` shows it.

use std::collections::BTreeMap;

use crate::faults::nodes::Nodes;

/// One node's view of the cluster's only group.
#[derive(Debug)]
struct View(BTreeMap<String, String>);

impl View {
    fn of(nodes: &Nodes, id: usize) -> Result<View, String> {
        let line = nodes.info(id, "linear", "linear_group0")?;
        if line.is_empty() {
            return Err(format!("n{id} knows no linear group"));
        }
        let fields = line.split(',').filter_map(|field| field.split_once('='));
        Ok(View(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    fn text(&self, field: &str) -> &str {
        self.0.get(field).unwrap_or_else(|| panic!("INFO linear lacks {field}: {self:?}"))
    }

    fn number(&self, field: &str) -> u64 {
        self.text(field).parse().unwrap_or_else(|_| panic!("{field} is no number: {self:?}"))
    }
}

/// The node that leads in the highest term, among those that answer.
pub(super) fn leader(nodes: &Nodes) -> Option<usize> {
    let views = nodes.ids().into_iter().filter_map(|id| Some((id, View::of(nodes, id).ok()?)));
    let leaders = views.filter(|(_, view)| view.text("role") == "leader");
    leaders.max_by_key(|(_, view)| view.number("term")).map(|(id, _)| id)
}

/// The group can take the next fault: all nodes follow one leader, and `n` members vote, have all
/// committed entries and are not amnesiac.
pub(super) fn check_health(nodes: &Nodes, n: usize) -> Result<(), String> {
    let leader = leader(nodes).ok_or("there is no leader")?;
    let leading = View::of(nodes, leader)?;
    let voters: Vec<&str> = leading.text("voters").split('+').collect();
    let mut healthy_voters = 0;
    for id in nodes.ids() {
        let view = View::of(nodes, id)?;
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
