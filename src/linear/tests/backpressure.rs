//! The bound on uncommitted bytes, at a leader whose disk has stalled.

use std::collections::BTreeSet;

use crate::base::id::NodeId;
use crate::base::time::{MonotonicMs, UnixMs};
use crate::linear::lane::Seal;
use crate::linear::replica::{Environment, GroupRoute, LoadedLane, Options, Replica, ReplicaState};
use crate::linear::rules::Rules;
use crate::raft::config::RaftConfig;
use crate::raft::log::{LogIndex, Term};
use crate::raft::state_machine::RaftTiming;

use super::memory_lane::{LaneFiles, MemoryLane};
use super::store::Frame;

#[test]
fn commands_wait_while_16_mib_are_uncommitted() {
    let (me, now, wall) = (NodeId(1), MonotonicMs(1_000), UnixMs(1_000));
    let options = Options {
        me,
        timing: RaftTiming { heartbeat_ms: 100, election_timeout_ms: 600 },
        reserve_ms: 0,
        request_timeout_ms: 2_000,
        must_sync: true,
        rules: Rules::default(),
    };
    let state = ReplicaState { has_amnesia: false, ..ReplicaState::default() };
    let mut replica = Replica::<()>::new(options, state, 1, now);
    let mut lane = MemoryLane::load(LaneFiles::new(Seal::first(Term(0), RaftConfig::of([me]))));
    let stored = lane.files.read(LogIndex(1), 0).expect("the first seal");
    replica.set_plan(BTreeSet::from([me]), BTreeSet::from([me]));
    replica.on_loaded(LoadedLane::Entries(stored, lane.files.end()), now);
    for _ in 0..16 {
        replica.flush(&mut Environment { now, wall, lane: &mut lane });
        assert_eq!(replica.route(now), GroupRoute::Serve);
        (0..(1 << 20) / Frame::SIZE + 1).for_each(|_| lane.write(Frame::Set(0, 1)));
    }
    replica.flush(&mut Environment { now, wall, lane: &mut lane });
    assert_eq!(replica.route(now), GroupRoute::Wait);
    let end = lane.files.end();
    replica.on_progress(end, end, &mut Environment { now, wall, lane: &mut lane });
    assert_eq!(replica.route(now), GroupRoute::Serve);
}
