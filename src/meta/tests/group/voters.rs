//! Simulations of voter safety: rolled-back disks, and membership changes while members are dead.

use super::*;

/// The leader and one follower decide a change. The follower's disk is then rolled back, and it
/// meets the third member, which missed the change.
fn follower_returns_with_older_copy(marks_copies: bool) -> Result<(), Violation> {
    let mut scenario = Scenario::begin(None)?;
    scenario.world.detects_rollback = marks_copies;
    let (leader, [follower, other]) = (scenario.leader, scenario.others);
    scenario.world.back_up(follower);
    scenario.world.isolate(other);
    scenario.set_weight(leader, 2)?;
    scenario.world.run_for(50)?;
    scenario.world.isolate(leader);
    scenario.world.restore(follower)?;
    assert_eq!(scenario.world.restored, 1);
    scenario.world.reconnect(follower, other);
    scenario.world.run_for(3_000)?;
    scenario.set_weight(other, 3)?;
    scenario.world.run_for(1_000)?;
    scenario.end()
}

#[test]
fn voter_with_older_copy_cannot_undo_a_decision() {
    assert_eq!(follower_returns_with_older_copy(true), Ok(()));
    let violation = follower_returns_with_older_copy(false).expect_err("the rule is needed");
    assert!(violation.contains("another document"), "{violation}");
}

impl Simulation {
    fn newest(&self) -> &TopologyDocument {
        self.documents.values().next_back().expect("the first one")
    }

    /// Runs `attempt` every 100 ms until it succeeds, for at most 20 s.
    fn retry(
        &mut self,
        mut attempt: impl FnMut(&mut Simulation) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        for _ in 0..200 {
            if attempt(self).is_ok() {
                return Ok(());
            }
            self.run_for(100)?;
        }
        attempt(self)
    }

    /// Asks at `at` to add or remove `node` until that is the cluster's goal.
    fn commit(&mut self, at: NodeId, node: NodeId, is_added: bool) -> Result<(), Violation> {
        let op = if is_added { TopologyOp::Add(member(node.0)) } else { TopologyOp::Remove(node) };
        self.retry(|sim| {
            let TopologyDocument { topology, change, .. } = sim.newest();
            let is_member = topology.member(node).is_some();
            if change.as_ref().map_or(is_member, |change| change.to.has(node)) == is_added {
                return Ok(());
            }
            let request = MetaRequest::Commit(vec![op.clone()]);
            sim.drive(at, |group, now, out| group.submit(1, request, now, out))?;
            Err(format!("{op:?} is not decided\n{}", sim.describe()))
        })
    }

    /// A minority of the founders dies, up to three members are added of which some never start,
    /// and an operator removes all that do not run.
    fn grow_with_dead_members(&mut self, founders: u16) -> Result<(), Violation> {
        self.run_for(2_000)?;
        for _ in 0..founders / 2 {
            let at = self.any();
            self.dead.insert(at);
            self.nodes.get_mut(&at).expect("a node").group = None;
        }
        let at = *self.nodes.keys().find(|at| !self.dead.contains(at)).expect("a majority runs");
        for node in (founders + 1..=founders + 1 + self.below(3) as u16).map(NodeId) {
            self.nodes.insert(node, SimNode::new());
            if self.below(4) == 0 {
                self.dead.insert(node);
            }
            self.commit(at, node, true)?;
            let pause_ms = self.below(2) * self.below(1_500);
            self.run_for(pause_ms)?;
        }
        let pause_ms = self.below(2_000);
        self.run_for(pause_ms)?;
        self.unreachable = self.dead.clone();
        for node in self.dead.clone() {
            self.commit(at, node, false)?;
        }
        self.retry(|sim| sim.check_converged())?;
        let voters = &self.nodes[&at].group.as_ref().expect("it runs").members().voters;
        let wanted = crate::voters::select_voters(self.newest().topology.members(), voters);
        match *voters == wanted {
            true => Ok(()),
            false => {
                Err(format!("the change ended without voters {wanted:?}\n{}", self.describe()))
            }
        }
    }
}

#[test]
fn changes_end_while_a_minority_is_dead() {
    run_seeds("meta::tests::group::voters::changes_end_while_a_minority_is_dead", 60, |seed| {
        let founders = [1, 3, 5][seed as usize % 3];
        let mut sim = Simulation { faults_until: 0, ..Simulation::of(founders, seed, None) };
        sim.grow_with_dead_members(founders)
    });
}
