//! The step that starts a node: by its systemd unit if it has one, or else by a command line.
//!
//! A unit takes no flags, so the step names the setting that stands for each.

use kvorum_base::id::NodeId;

use super::facts::ClusterFacts;
use super::problem::Problem;
use super::wording::shell_word;

impl Problem {
    /// Adds a step that starts `nodes`, whose directories may be empty. `text` ends with a colon.
    pub(super) fn start_step(self, facts: &ClusterFacts, text: &str, nodes: &[NodeId]) -> Problem {
        let by_units = nodes.iter().map(|node| unit_command(facts, *node));
        let Some(commands) = by_units.collect::<Option<Vec<String>>>() else {
            return self.step(text, nodes.iter().map(|node| facts.start_command(*node)));
        };
        let others =
            facts.members.iter().filter(|it| it.is_linked() && !nodes.contains(&it.node()));
        let hosts = Vec::from_iter(others.map(|other| other.address.to_string())).join(",");
        if hosts.is_empty() {
            return self.step(text, commands);
        }
        // With `join`, an empty node cannot take itself for a new cluster.
        let setting = format!("join = \"{hosts}\"");
        self.step(with_setting(text, "With an empty directory", &setting), commands)
    }

    /// Adds a step that starts `node` so that it serves its damaged vnodes.
    pub(super) fn accept_damage_step(
        self,
        facts: &ClusterFacts,
        text: &str,
        node: NodeId,
    ) -> Problem {
        let by_flags =
            format!("kvorum server --config FILE --node-id {} --accept-damage yes", node.0);
        match unit_command(facts, node) {
            Some(command) => {
                let setting = "accept-damage = \"yes\"";
                self.step(with_setting(text, "For this one start", setting), [command])
            }
            None => self.step(text, [by_flags]),
        }
    }
}

fn with_setting(text: &str, when: &str, setting: &str) -> String {
    format!(
        "{}. {when}, first put `{setting}` at the top of its settings:",
        text.trim_end_matches(':')
    )
}

/// A node that has sent no report is taken to be installed like the asked one.
fn unit_command(facts: &ClusterFacts, node: NodeId) -> Option<String> {
    let report_of = |node| facts.member(node)?.report.as_ref();
    let unit = report_of(node).or_else(|| report_of(facts.me))?.systemd_unit.as_ref()?;
    Some(format!("sudo systemctl start {}  # on {node}", shell_word(unit.as_bytes())))
}
