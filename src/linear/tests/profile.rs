//! The parameters of one run. Most profiles concentrate on a few kinds of fault, because a rule
//! that matters only when several coincide is hardly ever tested by a uniform mix.

use crate::rules::Rule;
use kvorum_base::rng::SplitMix64;

use super::faults::Fault;
use super::store::CommandKind::{self, GetLock, Lock, Pop, Push, Read};

/// A deliberately injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mutant {
    /// The state machine skips this rule.
    Rule(Rule),
    /// The store keeps its memory after a truncation.
    NoReload,
    /// A seal may come between the frames of one command.
    SplitCommand,
    /// Events are published when the command runs.
    EarlyEvents,
    /// A blocking pop that times out answers nil without being held.
    UnheldNil,
}

const MIXED: &[CommandKind] = &[Push, Push, Read, Read, Pop, Lock, GetLock];
const LISTS: &[CommandKind] = &[Push, Push, Read, Read, Pop];
const READS: &[CommandKind] = &[Push, Read, Read, Read, Read, Read];
const IDLE: &[CommandKind] = &[Push, Read, Read, Pop, Pop, Lock, Lock];
const LOCKS: &[CommandKind] = &[Lock, GetLock, GetLock, GetLock, GetLock, GetLock, GetLock];

#[derive(Clone, Debug)]
pub(super) struct Profile {
    /// Members of the cluster, and how many of them are replicas at first.
    pub(super) nodes: usize,
    pub(super) replicas: usize,
    /// Fsync `always`, or else `everysec`.
    pub(super) must_sync: bool,
    pub(super) sync_max_ms: u64,
    pub(super) election_timeout_ms: u64,
    pub(super) loss_percent: u64,
    pub(super) late_percent: u64,
    /// How often a vote request takes long enough for a rival to campaign in the same term.
    pub(super) slow_vote_percent: u64,
    /// How often a command, or the loading of a lane, takes longer than a heartbeat.
    pub(super) slow_percent: u64,
    /// How often a heartbeat starts a compaction.
    pub(super) compaction_percent: u64,
    /// Whether links report that their peer is alive or gone.
    pub(super) has_link_hints: bool,
    /// Any wall clock jumps either way. Otherwise only a minority jumps, and forward.
    pub(super) has_wild_clocks: bool,
    /// A majority may be amnesiac at once.
    pub(super) is_reckless: bool,
    /// A majority of the replicas goes down when the faults end, until the group is recovered.
    pub(super) loses_majority: bool,
    /// A copy does not fit beside a lane.
    pub(super) has_small_disks: bool,
    /// The leader's disk fills up when the other faults end, until the group serves without it.
    pub(super) ends_with_full_disk: bool,
    /// Nothing fails, so no request may.
    pub(super) is_fault_free: bool,
    pub(super) faults: Vec<Fault>,
    /// The longest time between two faults.
    pub(super) gap_ms: u64,
    /// The weight of faults at the worst moment: just after a reply, a vote or an election.
    pub(super) strikes: u64,
    pub(super) commands: &'static [CommandKind],
}

pub(super) fn choose<T: Copy>(rng: &mut SplitMix64, options: &[T]) -> T {
    options[rng.index(options.len())]
}

impl Profile {
    fn random(rng: &mut SplitMix64) -> Profile {
        let (nodes, replicas) =
            choose(rng, &[(3, 3), (3, 3), (3, 3), (3, 3), (4, 3), (5, 5), (3, 2), (2, 1)]);
        let count = rng.between(2, 9);
        Profile {
            nodes,
            replicas,
            must_sync: rng.percent(67),
            sync_max_ms: choose(rng, &[3, 12, 30]),
            election_timeout_ms: choose(rng, &[40, 60]),
            loss_percent: choose(rng, &[0, 2, 10]),
            late_percent: choose(rng, &[0, 3, 12]),
            slow_vote_percent: 0,
            slow_percent: choose(rng, &[0, 2, 10]),
            compaction_percent: choose(rng, &[0, 10, 50]),
            has_link_hints: rng.percent(70),
            has_wild_clocks: rng.percent(40),
            is_reckless: rng.percent(20),
            loses_majority: false,
            has_small_disks: rng.percent(30),
            ends_with_full_disk: false,
            is_fault_free: false,
            faults: (0..count).map(|_| choose(rng, Fault::ALL)).collect(),
            gap_ms: 160,
            strikes: choose(rng, &[0, 1, 3]),
            commands: MIXED,
        }
    }

    pub(super) fn new(seed: u64, rng: &mut SplitMix64) -> Profile {
        use Fault::*;
        let any = Profile::random(rng);
        let with = |faults: &[Fault], strikes, commands| Profile {
            faults: faults.to_vec(),
            strikes,
            commands,
            nodes: 3,
            replicas: 3,
            ..any.clone()
        };
        let on_fast_links = |profile| Profile {
            sync_max_ms: 3,
            loss_percent: 0,
            late_percent: 0,
            slow_percent: 0,
            ..profile
        };
        let syncing = |profile| Profile { must_sync: true, ..profile };
        match seed % 16 {
            0 => syncing(Profile { sync_max_ms: 30, ..with(&[PowerCutAll, PowerCut], 4, LISTS) }),
            1 => syncing(Profile {
                late_percent: 12,
                slow_vote_percent: 70,
                ..with(&[Election, Election, Bridge, PowerCut], 6, LISTS)
            }),
            2 => on_fast_links(Profile { nodes: 5, replicas: 5, ..with(&[Pair], 5, LISTS) }),
            3 => Profile { is_reckless: false, ..with(&[Isolate, IsolateAndWipe], 2, LISTS) },
            4 => Profile {
                compaction_percent: 70,
                late_percent: 12,
                ..with(&[Isolate, Kill, Election], any.strikes, READS)
            },
            5 => on_fast_links(Profile {
                has_wild_clocks: true,
                gap_ms: 300,
                ..with(&[Suspend], 2, IDLE)
            }),
            6 => on_fast_links(Profile {
                has_wild_clocks: true,
                gap_ms: 300,
                ..with(&[ClocksBack], 2, LOCKS)
            }),
            7 => Profile {
                has_wild_clocks: false,
                sync_max_ms: 3,
                ..with(&[ClockJump, Election, Transfer], 2, LOCKS)
            },
            8 => Profile {
                nodes: 5,
                ..with(&[Replan, Replan, IsolateAndReplan, Heal, Heal, Wipe, Kill], 1, LISTS)
            },
            9 => on_fast_links(Profile {
                nodes: 4,
                is_fault_free: true,
                ..with(&[Transfer, Transfer, Replan], 1, MIXED)
            }),
            10 => Profile { loses_majority: true, ..any },
            11 => Profile {
                nodes: 4,
                faults: [&any.faults[..], &[Replan, Replan, Heal]].concat(),
                replicas: any.replicas.min(4),
                ..any
            },
            12 => on_fast_links(Profile {
                has_wild_clocks: true,
                ..with(&[Suspend, IsolateAndWipe], 4, LISTS)
            }),
            13 => Profile {
                has_small_disks: false,
                ends_with_full_disk: true,
                ..with(&[DiskSpace, DiskSpace, Kill, Election], any.strikes, MIXED)
            },
            14 => on_fast_links(Profile {
                nodes: 5,
                has_small_disks: true,
                compaction_percent: 70,
                ..with(&[Replan, Partition, Isolate, Election, Heal], 3, LISTS)
            }),
            _ => any,
        }
    }
}
