//! A leader that cannot keep up: the bound on uncommitted bytes, the timeout of their writes, and
//! the pause between entries.

use crate::held::Ticket;
use crate::lane::Seal;
use crate::message::{GroupRpc, Message};
use crate::replica::{Environment, GroupRoute, LoadedLane, Options, Replica, ReplicaState};
use crate::rules::Rules;
use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{LogIndex, Term};
use kvorum_raft::message::{self as raft, RaftRpc};
use kvorum_raft::state_machine::RaftTiming;

use super::memory_lane::{LaneFiles, MemoryLane};
use super::store::Frame;

/// Node 1, loaded at `now` with a lane that ends with `seal`.
pub(super) fn loaded_replica(seal: Seal, now: MonotonicMs) -> (Replica<()>, MemoryLane) {
    let options = Options {
        me: NodeId(1),
        timing: RaftTiming { heartbeat_ms: 100, election_timeout_ms: 600 },
        reserve_ms: 0,
        request_timeout_ms: 2_000,
        must_sync: true,
        rules: Rules::default(),
    };
    let state = ReplicaState { has_amnesia: false, ..ReplicaState::default() };
    let mut replica = Replica::new(options, state, 1, now);
    let (last, voters) = (seal.id.index, seal.members.voters.clone());
    let lane = MemoryLane::load(LaneFiles::new(seal));
    let stored = lane.files.read(last, 0).expect("the seal");
    replica.set_plan(voters.clone(), voters);
    replica.on_loaded(LoadedLane::Entries(stored, lane.files.end()), now);
    (replica, lane)
}

#[test]
fn large_write_times_out_as_usual_while_no_majority_takes_entries() {
    let ([me, other], start, wall) = ([1, 2].map(NodeId), MonotonicMs(1_000), UnixMs(1_000));
    let (mut replica, mut lane) =
        loaded_replica(Seal::first(Term(0), RaftConfig::of([me, other])), start);
    let (term, elected_ms) = (Term(1), 3_000);
    let rpc =
        |body| Message { wall, amnesia: None, body: GroupRpc::Raft(raft::Message { term, body }) };
    let env = &mut Environment { now: MonotonicMs(elected_ms), wall, lane: &mut lane };
    replica.flush(env);
    for is_pre_vote in [true, false] {
        replica.on_message(other, rpc(RaftRpc::Vote { is_pre_vote, granted: true }), env);
    }
    replica.flush(env);
    (0..(4 << 20) / Frame::SIZE).for_each(|_| lane.write(Frame::Set(0, 1)));
    let env = &mut Environment { now: MonotonicMs(elected_ms), wall, lane: &mut lane };
    replica.hold(Ticket { term, first: LogIndex(3), time: UnixMs(0), has_writes: true }, (), env);
    let waited_ms = (0..5_000).step_by(100).find(|ms| {
        env.now = MonotonicMs(elected_ms + ms);
        replica.on_alive(other, env.now);
        replica.flush(env);
        !replica.take_released().is_empty()
    });
    assert_eq!((waited_ms, replica.route(env.now)), (Some(2_000), GroupRoute::Serve));
}

#[test]
fn commands_wait_while_8_mib_are_uncommitted() {
    let (me, now, wall) = (NodeId(1), MonotonicMs(1_000), UnixMs(1_000));
    let (mut replica, mut lane) = loaded_replica(Seal::first(Term(0), RaftConfig::of([me])), now);
    for _ in 0..8 {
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

/// How long an entry with so many bytes stays open, right after one that `batches` have shared.
fn pause_ms(cpu_wait_percent: u64, batches: usize, size: usize) -> u64 {
    let (me, mut now, wall) = (NodeId(1), MonotonicMs(1_000), UnixMs(1_000));
    let (mut replica, mut lane) = loaded_replica(Seal::first(Term(0), RaftConfig::of([me])), now);
    replica.flush(&mut Environment { now, wall, lane: &mut lane });
    replica.set_cpu_wait(cpu_wait_percent);
    for (batches, size) in [(batches, 1), (1, size)] {
        let (end, first) = (lane.files.end(), replica.status().last.index.next());
        replica.on_progress(end, end, &mut Environment { now, wall, lane: &mut lane });
        (0..size.div_ceil(Frame::SIZE)).for_each(|_| lane.write(Frame::Set(0, 1)));
        let ticket = Ticket { term: replica.term(), first, time: UnixMs(0), has_writes: true };
        let env = &mut Environment { now, wall, lane: &mut lane };
        (0..batches).for_each(|_| replica.hold(ticket, (), env));
        replica.flush(env);
        if replica.status().last.index < first {
            (now, env.now) = (replica.deadline(now), replica.deadline(now));
            replica.flush(env);
        }
        assert_eq!(replica.status().last.index, first);
    }
    now.0 - 1_000
}

#[test]
fn only_small_entries_of_several_clients_pause_while_the_cpu_is_short() {
    assert_eq!([0, 33, 43, 100].map(|percent| pause_ms(percent, 2, 1)), [0, 0, 15, 50]);
    assert_eq!(pause_ms(100, 1, 1), 0, "a lone client");
    assert_eq!(pause_ms(100, 2, 32 << 10), 0, "a large entry");
}
