//! The users in the group's log and snapshots. The simulation has no other way to spread them.

use super::*;
use crate::users::{StoredUser, UserDocument};

fn users(version: u64, name: &str) -> UserDocument {
    let user = StoredUser { created: version, rules: Vec::new() };
    let mut document = UserDocument::default().with_version(version);
    document.set(name.as_bytes(), Some(user.into()));
    document
}

fn request(world: &mut Simulation, at: NodeId, users: UserDocument) -> Result<(), Violation> {
    let request = MetaRequest::SetUsers(users);
    world.drive(at, |group, now, out| group.submit(1, request, now, out))?;
    world.run_for(1_000)
}

#[test]
fn member_that_missed_changes_gets_them_and_cannot_undo_them() -> Result<(), Violation> {
    let Scenario { mut world, leader, others: [lagging, _] } = Scenario::begin(None)?;
    world.isolate(lagging);
    request(&mut world, leader, users(1, "deleted"))?;
    request(&mut world, leader, users(2, "kept"))?;
    world.cut.clear();
    world.isolate(leader);
    world.run_for(3_000)?;
    for version in [1, 2, 4] {
        request(&mut world, lagging, users(version, "stale"))?;
    }
    world.cut.clear();
    world.run_for(1_000)?;
    for node in world.nodes.values() {
        let group = node.group.as_ref().expect("it runs");
        assert_eq!(**group.users(), users(2, "kept"));
        assert_eq!(group.document().epoch(), Epoch(1), "users start no epoch");
    }
    Ok(())
}

#[test]
fn deltas_reach_members_that_lack_their_first_base_or_lag() -> Result<(), Violation> {
    let Scenario { mut world, leader, others: [lagging, _] } = Scenario::begin(None)?;
    let mut newest = users(5, &"restored".repeat(2_000));
    world.drive(leader, |group, _, _| _ = group.on_users(&newest.clone().into()))?;
    world.isolate(lagging);
    for version in 6..10 {
        let mut next = newest.with_version(version);
        next.set(&[version as u8], Some(StoredUser { created: version, rules: Vec::new() }.into()));
        let request = MetaRequest::ChangeUsers(next.delta_since(&newest).expect("it is large"));
        world.drive(leader, |group, now, out| group.submit(1, request, now, out))?;
        world.run_for(1_000)?;
        newest = next;
    }
    world.cut.clear();
    world.run_for(3_000)?;
    for node in world.nodes.values() {
        assert_eq!(**node.group.as_ref().expect("it runs").users(), newest);
    }
    Ok(())
}
