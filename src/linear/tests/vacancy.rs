//! The votes of a follower that has removed its lane to make space for a copy.

use crate::lane::Seal;
use crate::message::{GroupRpc, MemberPhase, Message, ReplicaStatus};
use crate::replica::{Effect, Environment, LoadedLane};
use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_raft::message::{self as raft, RaftRpc};

use super::backpressure::loaded_replica;

#[test]
fn vacant_replica_votes_as_if_it_had_its_lane() {
    let [me, leader, candidate] = [1, 2, 3].map(NodeId);
    let (now, wall, term) = (MonotonicMs(1_000), UnixMs(1_000), Term(1));
    let id = |index| LogId { term, index: LogIndex(index) };
    let message = |body| Message { wall, amnesia: None, body };
    let members = RaftConfig::of([me, leader, candidate]);
    let seal = Seal { id: id(5), ..Seal::first(term, members.clone()) };
    let (mut replica, mut lane) = loaded_replica(seal, now);
    let env = &mut Environment { now, wall, lane: &mut lane };
    let (phase, last) = (MemberPhase::Leading, id(9));
    replica.on_message(leader, message(GroupRpc::CopyOffer { term, last }), env);
    for (commit, has_lane) in [(LogIndex(5), true), (LogIndex(6), false)] {
        let status = ReplicaStatus { phase, term, last, commit, members: members.clone() };
        replica.on_message(leader, message(GroupRpc::Status(status)), env);
        replica.on_copy_too_large(leader, term, last, env);
        assert_eq!(replica.has_lane(), has_lane);
    }
    replica.on_loaded(LoadedLane::Missing, now);
    let rpc = |body| message(GroupRpc::Raft(raft::Message { term: Term(2), body }));
    let vote = Effect::Send(candidate, rpc(RaftRpc::Vote { is_pre_vote: false, granted: true }));
    for (last, is_granted) in [(id(4), false), (id(5), true)] {
        replica.on_message(candidate, rpc(RaftRpc::RequestVote { last, is_transfer: false }), env);
        assert_eq!(replica.take_effects().contains(&vote), is_granted);
    }
}
