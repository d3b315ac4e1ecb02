//! What replication costs, in messages and bytes: three members with a WAL, wired together in
//! memory. No time passes unless a test advances it, so every figure is exact.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::config::RaftConfig;
use crate::leader::APPEND_SIZE;
use crate::log::{LogIndex, RaftLog, RaftSnapshot};
use crate::message::{Message, RaftRpc};
use crate::state_machine::{Effect, HardState, LogStorage, Raft, RaftTiming};
use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;

const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 100, election_timeout_ms: 600 };
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const LEADER: NodeId = NODES[0];
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// What was sent to one member.
#[derive(Clone, Copy, Default, Debug)]
struct Traffic {
    messages: usize,
    bytes: usize,
}

struct Group {
    members: Vec<Raft>,
    now: MonotonicMs,
    in_flight: VecDeque<(NodeId, NodeId, Message)>,
    /// This member receives nothing.
    silent: Option<NodeId>,
    /// The fsyncs of these members do not end.
    slow_disks: BTreeSet<NodeId>,
    traffic: [Traffic; 3],
    confirmed_reads: usize,
}

fn index_of(node: NodeId) -> usize {
    usize::from(node.0 - 1)
}

impl Group {
    /// A group that has just elected [`LEADER`].
    fn new(silent: Option<NodeId>) -> Group {
        let member = |node| {
            let log = RaftLog::new(RaftSnapshot::initial(RaftConfig::of(NODES), Bytes::new()), []);
            let mut raft = Raft::new(node, HardState::default(), log, TIMING, 1, MonotonicMs(0));
            raft.append_size = APPEND_SIZE;
            raft.with_storage(LogStorage::Wal)
        };
        let members = NODES.map(member).to_vec();
        let mut group = Group {
            now: members[0].deadline(),
            members,
            in_flight: VecDeque::new(),
            silent,
            slow_disks: BTreeSet::new(),
            traffic: Default::default(),
            confirmed_reads: 0,
        };
        group.drive(LEADER, Raft::on_time);
        group.settle();
        assert_eq!(group.member(LEADER).committed(), LogIndex(2));
        group.traffic = Default::default();
        group
    }

    fn member(&self, node: NodeId) -> &Raft {
        &self.members[index_of(node)]
    }

    fn messages(&self) -> usize {
        self.traffic.iter().map(|traffic| traffic.messages).sum()
    }

    /// Feeds a batch of inputs to a member, and flushes.
    fn drive(&mut self, at: NodeId, input: impl FnOnce(&mut Raft, MonotonicMs, &mut Vec<Effect>)) {
        let (raft, mut out) = (&mut self.members[index_of(at)], Vec::new());
        input(raft, self.now, &mut out);
        if !self.slow_disks.contains(&at) {
            raft.on_durable(raft.log().last().index, self.now, &mut out);
        }
        raft.flush(self.now, &mut out);
        for effect in out {
            match effect {
                Effect::Send(to, message) => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    self.traffic[index_of(to)].messages += 1;
                    self.traffic[index_of(to)].bytes += bytes.len();
                    self.in_flight.push_back((at, to, message));
                }
                Effect::ReadReady(_) => self.confirmed_reads += 1,
                _ => {}
            }
        }
    }

    /// Delivers messages until there are none.
    fn settle(&mut self) {
        while let Some((from, to, message)) = self.in_flight.pop_front() {
            if self.silent != Some(to) {
                self.drive(to, |raft, now, out| raft.on_message(from, message, now, out));
            }
        }
    }

    /// Proposes `count` commands in one batch.
    fn propose(&mut self, count: usize, size: usize) {
        let command = Bytes::from(vec![7; size]);
        self.drive(LEADER, |raft, now, out| {
            for _ in 0..count {
                raft.propose(command.clone(), now, out).expect("it leads");
            }
        });
    }

    fn heartbeat(&mut self) {
        self.now.0 += TIMING.heartbeat_ms;
        self.drive(LEADER, Raft::on_time);
        self.settle();
    }
}

#[test]
fn one_lost_message_resends_each_entry_once() {
    let mut group = Group::new(None);
    (0..1_000).for_each(|_| group.propose(1, KIB));
    let first = group.in_flight.iter().position(|(_, to, _)| *to == NODES[1]);
    group.in_flight.remove(first.expect("an append"));
    group.traffic = Default::default();
    group.settle();
    assert_eq!(group.member(NODES[1]).log(), group.member(LEADER).log());
    let resent = group.traffic[1];
    println!("resent after one lost message: {resent:?}");
    assert!(resent.messages == 1 && resent.bytes < MIB, "{resent:?}");
}

#[test]
fn thousand_proposals_in_one_batch_take_four_messages() {
    let mut group = Group::new(None);
    group.propose(1_000, 100);
    group.settle();
    assert_eq!(group.member(LEADER).committed(), LogIndex(1_002));
    assert_eq!(group.messages(), 4);
}

#[test]
fn thousand_reads_in_one_batch_take_four_messages() {
    let mut group = Group::new(None);
    group.drive(LEADER, |raft, _, out| {
        (0..1_000).for_each(|id| raft.read(id, out).expect("it leads"));
    });
    assert_eq!(group.confirmed_reads, 0);
    group.settle();
    assert_eq!((group.confirmed_reads, group.messages()), (1_000, 4));
}

#[test]
fn follower_that_keeps_up_is_needed_once_the_other_falls_silent() {
    let mut group = Group::new(None);
    let spare = |group: &Group| -> Vec<NodeId> {
        let is_spare = |node: &NodeId| group.member(LEADER).has_majority_ahead_of(*node);
        NODES[1..].iter().copied().filter(is_spare).collect()
    };
    assert_eq!(spare(&group), [NODES[1]]);
    group.silent = Some(NODES[2]);
    group.heartbeat();
    assert_eq!(spare(&group), [NODES[2]]);
}

#[test]
fn reads_that_arrive_during_a_round_share_the_next() {
    let mut group = Group::new(None);
    for id in 0..1_000 {
        group.drive(LEADER, |raft, _, out| raft.read(id, out).expect("it leads"));
    }
    group.settle();
    assert_eq!((group.confirmed_reads, group.messages()), (1_000, 8));
}

#[test]
fn follower_that_is_silent_since_the_election_gets_no_entries() {
    let mut group = Group::new(Some(NODES[2]));
    group.propose(1_000, KIB);
    for id in 0..1_000 {
        group.drive(LEADER, |raft, _, out| raft.read(id, out).expect("it leads"));
        group.settle();
    }
    assert_eq!(group.confirmed_reads, 1_000);
    let sent = group.traffic[2];
    println!("sent to a silent follower for 1,000 reads: {sent:?}");
    assert!(sent.bytes < 10 * KIB, "{sent:?}");
}

#[test]
fn follower_that_falls_silent_gets_at_most_the_window_and_then_catches_up() {
    let mut group = Group::new(None);
    group.silent = Some(NODES[2]);
    for _ in 0..64 {
        group.propose(1, MIB);
        group.heartbeat();
    }
    assert_eq!(group.member(LEADER).committed(), LogIndex(66));
    let sent = group.traffic[2];
    println!("sent to a follower that fell silent, of 64 MiB: {sent:?}");
    assert!((8 * MIB..9 * MIB).contains(&sent.bytes), "{sent:?}");
    group.silent = None;
    group.heartbeat();
    assert_eq!(group.member(NODES[2]).log().last(), group.member(LEADER).log().last());
}

#[test]
fn leader_sends_before_its_own_fsync_and_counts_itself_after_it() {
    let mut group = Group::new(Some(NODES[2]));
    group.slow_disks.insert(LEADER);
    group.propose(1, 100);
    group.settle();
    assert_eq!(group.member(NODES[1]).log().last().index, LogIndex(3));
    assert_eq!(group.member(LEADER).committed(), LogIndex(2));
    group.drive(LEADER, |raft, now, out| raft.on_durable(LogIndex(3), now, out));
    assert_eq!(group.member(LEADER).committed(), LogIndex(3));
}

#[test]
fn two_followers_commit_without_the_fsync_of_the_leader() {
    let mut group = Group::new(None);
    group.slow_disks.insert(LEADER);
    group.propose(1, 100);
    group.settle();
    assert_eq!(group.member(LEADER).committed(), LogIndex(3));
}

#[test]
fn slow_disks_delay_the_commit_but_not_the_heartbeats() {
    let mut group = Group::new(None);
    group.slow_disks.extend(NODES);
    group.propose(1, 100);
    (0..20).for_each(|_| group.heartbeat());
    let leader = group.member(LEADER);
    assert_eq!((leader.leader(), leader.committed()), (Some(LEADER), LogIndex(2)));
}

#[test]
fn removed_leader_names_a_successor_that_leads_without_a_timeout() {
    let mut group = Group::new(None);
    group.drive(LEADER, |raft, now, out| {
        let voters = NODES[1..].iter().copied().collect();
        raft.change_members(voters, BTreeSet::new(), now, out).expect("it leads");
    });
    group.settle();
    let successor = group.member(NODES[1]).leader().expect("a leader");
    assert_ne!(successor, LEADER);
    let successor = group.member(successor);
    assert_eq!(successor.committed(), successor.log().last().index);
    assert_eq!(successor.members(), &RaftConfig::of(NODES[1..].iter().copied()));
}

#[test]
fn transfer_waits_until_the_successor_has_the_whole_log() {
    let mut group = Group::new(None);
    group.propose(1, 100);
    group.drive(LEADER, |raft, now, out| {
        raft.transfer_leadership(NODES[2], now, out).expect("it leads");
    });
    assert!(group.in_flight.iter().all(|(_, _, message)| message.body != RaftRpc::TimeoutNow));
    group.settle();
    assert!(group.members.iter().all(|raft| raft.leader() == Some(NODES[2])));
    assert_eq!(group.member(NODES[2]).committed(), LogIndex(4));
}

#[test]
fn follower_that_waits_for_stored_entries_gets_heartbeats() {
    let mut group = Group::new(Some(NODES[2]));
    group.drive(LEADER, |raft, _, out| raft.compact(LogIndex(2), Bytes::new(), out));
    group.silent = None;
    (0..10).for_each(|_| group.heartbeat());
    assert_eq!(group.member(NODES[2]).leader(), Some(LEADER));
    assert_eq!(group.traffic[2].messages, 10);
}
