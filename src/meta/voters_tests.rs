//! Simulations of who may vote: older copies of a disk, and membership changes beside dead members.

use super::*;

/// The leader and one follower decide a change. The follower's disk is then rolled back, and it meets
/// the third member, which missed the change.
fn follower_returns_with_older_copy(marks_copies: bool) -> Result<(), Breach> {
    let mut story = Story::begin(None)?;
    story.world.marks_copies = marks_copies;
    let (leader, [follower, other]) = (story.leader, story.others);
    story.world.back_up(follower);
    story.world.isolate(other);
    story.wish(leader, 2)?;
    story.world.pass(50)?;
    story.world.isolate(leader);
    story.world.restore(follower)?;
    assert_eq!(story.world.restored, 1);
    story.world.join(follower, other);
    story.world.pass(3_000)?;
    story.wish(other, 3)?;
    story.world.pass(1_000)?;
    story.end()
}

#[test]
fn voter_with_older_copy_cannot_undo_a_decision() {
    assert_eq!(follower_returns_with_older_copy(true), Ok(()));
    let violation = follower_returns_with_older_copy(false).expect_err("the rule is needed");
    assert!(violation.contains("another document"), "{violation}");
}

impl World {
    fn newest(&self) -> &Document {
        self.documents.values().next_back().expect("the first one")
    }

    /// Runs `attempt` every 100 ms until it succeeds, for at most 20 s.
    fn retry(
        &mut self,
        mut attempt: impl FnMut(&mut World) -> Result<(), Breach>,
    ) -> Result<(), Breach> {
        for _ in 0..200 {
            if attempt(self).is_ok() {
                return Ok(());
            }
            self.pass(100)?;
        }
        attempt(self)
    }

    /// Asks at `at` to add or remove `node` until that is the cluster's goal.
    fn commit(&mut self, at: NodeId, node: NodeId, is_added: bool) -> Result<(), Breach> {
        let wish = if is_added { Wish::Add(member(node.0)) } else { Wish::Remove(node) };
        self.retry(|world| {
            let Document { topology, change, .. } = world.newest();
            let is_member = topology.member(node).is_some();
            if change.as_ref().map_or(is_member, |change| change.to.has(node)) == is_added {
                return Ok(());
            }
            let ask = Ask::Commit(vec![wish.clone()]);
            world.tell(at, |group, now, out| group.ask(1, ask, now, out))?;
            Err(format!("{wish:?} is not decided\n{}", world.told()))
        })
    }

    /// A minority of the founders dies, up to three members are added of which some never start, and
    /// an operator removes all that do not run.
    fn grow_beside_dead_members(&mut self, founders: u16) -> Result<(), Breach> {
        self.pass(2_000)?;
        for _ in 0..founders / 2 {
            let at = self.any();
            self.dead.insert(at);
            self.nodes.get_mut(&at).expect("a node").group = None;
        }
        let at = *self.nodes.keys().find(|at| !self.dead.contains(at)).expect("a majority runs");
        for node in (founders + 1..=founders + 1 + self.below(3) as u16).map(NodeId) {
            self.nodes.insert(node, Node::new());
            if self.below(4) == 0 {
                self.dead.insert(node);
            }
            self.commit(at, node, true)?;
            let pause_ms = self.below(2) * self.below(1_500);
            self.pass(pause_ms)?;
        }
        let pause_ms = self.below(2_000);
        self.pass(pause_ms)?;
        self.away = self.dead.clone();
        for node in self.dead.clone() {
            self.commit(at, node, false)?;
        }
        self.retry(|world| world.check_rest())?;
        let voters = &self.nodes[&at].group.as_ref().expect("it runs").members().voters;
        let wanted = crate::meta::voters::voters(self.newest().topology.members(), voters);
        match *voters == wanted {
            true => Ok(()),
            false => Err(format!("the change ended without voters {wanted:?}\n{}", self.told())),
        }
    }
}

#[test]
fn changes_end_while_a_minority_is_dead() {
    run_seeds("meta::group_tests::voters::changes_end_while_a_minority_is_dead", 60, |seed| {
        let founders = [1, 3, 5][seed as usize % 3];
        let mut world = World { faults_until: 0, ..World::of(founders, seed, None) };
        world.grow_beside_dead_members(founders)
    });
}
