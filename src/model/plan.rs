//! The plan of a run, drawn from its seed: the cluster, its contract, the network's quality, and
//! the kinds of faults.

use std::sync::OnceLock;

use crate::base::id::{NodeId, VnodeId};
use crate::base::rng::SplitMix64;
use crate::coordinator::quorum::Quorum;
use crate::ring::contract::Contract;
use crate::ring::member::Member;
use crate::ring::slot::slot_of;
use crate::ring::topology::Topology;

use super::mutants::Mutant;

/// The number of vnodes in every run.
pub(super) const VNODES: u16 = 4;

/// The number of keys in every run.
pub(super) const KEYS: usize = 4;

/// The operations that clients run on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyUsage {
    /// SET, GET, SET NX: a history that can be checked for linearizability.
    Register,
    /// INCR and GET.
    Counter,
    /// SET, DEL, GET: a history that can be checked in runs without faults.
    Cart,
    /// Everything.
    Mixed,
}

/// The usage of each key.
pub(super) const KEY_USAGES: [KeyUsage; KEYS] =
    [KeyUsage::Register, KeyUsage::Counter, KeyUsage::Cart, KeyUsage::Mixed];

/// The index of the counter key.
pub(super) const COUNTER: usize = 1;

/// The placement of keys and vnodes for a given cluster size and N.
#[derive(Debug)]
pub(super) struct SimPlacement {
    pub(super) topology: Topology,
    /// Each key's name and vnode.
    pub(super) keys: Vec<(Vec<u8>, VnodeId)>,
    /// Each vnode's replicas, as node indices.
    pub(super) replicas: Vec<Vec<usize>>,
    /// Each vnode's fallback replicas, in order.
    pub(super) fallbacks: Vec<Vec<usize>>,
}

/// The placement for a cluster of `nodes` with `n` replicas; node `i` has the id `i + 1`.
pub(super) fn placement_for(nodes: usize, n: u8) -> &'static SimPlacement {
    static CHARTS: [[OnceLock<SimPlacement>; 6]; 6] = [const { [const { OnceLock::new() }; 6] }; 6];
    CHARTS[nodes][usize::from(n)].get_or_init(|| {
        let members = (1..=nodes as u16).map(|id| Member::new(NodeId(id), "h", 1_000 + id));
        let contract = Contract::new(n.into(), 1, 2).expect("a contract");
        let topology = Topology::from_members("sim", members.collect(), VNODES, contract);
        let topology = topology.expect("a topology");
        let key = |nth: usize| {
            let name = format!("k{nth}").into_bytes();
            let vnode = topology.vnode_of(slot_of(&name));
            (name, vnode)
        };
        let replicas = (0..VNODES).map(|vnode| {
            topology.replicas(VnodeId(vnode)).iter().map(|node| usize::from(node.0) - 1).collect()
        });
        let fallbacks = (0..VNODES).map(|vnode| {
            let fallbacks = topology.fallbacks(VnodeId(vnode));
            fallbacks.iter().map(|node| usize::from(node.0) - 1).collect()
        });
        SimPlacement {
            keys: (0..KEYS).map(key).collect(),
            replicas: replicas.collect(),
            fallbacks: fallbacks.collect(),
            topology,
        }
    })
}

/// The kinds of faults in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultProfile {
    /// None.
    NoFaults,
    /// Processes are killed, one at a time, and come back.
    Kills,
    /// Broken links and network partitions.
    Network,
    /// All of that, plus data loss on disks and clock jumps.
    Everything,
}

/// The scenario that a run emphasizes. `SIM_FOCUS` selects one by name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Focus {
    /// A bit of everything.
    Usual,
    /// Many requests for one key of a strict keyspace, with skewed clocks.
    Strict,
    /// Disks that lose what was written.
    Losses,
    /// Partitions that cut keys off from their replicas.
    Fallbacks,
    /// Keys of a strict keyspace are set and deleted while links break and streams have gaps.
    Removals,
    /// One node is absent for long, and meanwhile others lose power.
    Absence,
    /// Five replicas, and WALs that are unwritable for a while.
    WalFailures,
    /// Keys are set and deleted while clocks jump and links break.
    Watermarks,
    /// Each node loses its disk, one after the other.
    Disks,
}

/// Settings that an operator would choose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Tuning {
    /// How long a disconnected peer is awaited.
    pub(super) reconnect_timeout_ms: u64,
    /// The size of the stream backlog per peer.
    pub(super) backlog_bytes: usize,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(super) struct RunPlan {
    pub(super) focus: Focus,
    pub(super) nodes: usize,
    pub(super) quorum: Quorum,
    pub(super) fault_profile: FaultProfile,
    pub(super) mutant: Mutant,
    pub(super) clients: usize,
    /// The total number of requests.
    pub(super) requests: usize,
    /// A client's maximum think time between two requests.
    pub(super) think_ms: u64,
    /// The maximum delay of a frame, except that one in sixteen takes ten times as long.
    pub(super) delay_ms: u64,
    /// The percentage of records that are delivered again much later.
    pub(super) stale_percent: u64,
    pub(super) faults: usize,
    pub(super) tuning: Tuning,
    /// Whether entries count as large, so that replicas send a causal summary before the entry.
    pub(super) entries_are_large: bool,
    /// Whether an empty vnode gets a full exchange at once.
    pub(super) full_exchange_if_empty: bool,
    /// Whether tombstones are purged without waiting for all members.
    pub(super) uses_author_watermarks: bool,
    /// A node's limit for hints, in bytes.
    pub(super) hints_max: u64,
    /// The percentage of writes that are merged in the background, without delaying later ones.
    pub(super) background_merge_percent: u64,
}

impl RunPlan {
    pub(super) fn draw(rng: &mut SplitMix64, mutant: Mutant, focus: Option<Focus>) -> RunPlan {
        let drawn = [
            Focus::Usual,
            Focus::Usual,
            Focus::Strict,
            Focus::Losses,
            Focus::Fallbacks,
            Focus::Absence,
            Focus::WalFailures,
            Focus::Watermarks,
        ];
        let drawn = drawn[rng.index(drawn.len())];
        let focus = focus.unwrap_or(drawn);
        let contracts: &[(u8, u8)] = match focus {
            Focus::Usual => &[(1, 2), (1, 2), (1, 1), (2, 1), (2, 2), (2, 2), (1, 3), (3, 1)],
            Focus::Strict => &[(2, 2), (2, 2), (2, 2), (1, 3), (3, 1), (3, 3)],
            Focus::Losses => &[(1, 2), (2, 2), (1, 3), (3, 2)],
            Focus::Fallbacks => &[(1, 2), (1, 2), (2, 1), (1, 1)],
            Focus::Removals => &[(2, 2), (2, 2), (1, 3), (2, 3)],
            Focus::Absence => &[(1, 2), (2, 2), (2, 2)],
            Focus::Watermarks => &[(1, 2), (1, 2), (1, 1)],
            Focus::Disks => &[(1, 3), (1, 3), (2, 2), (2, 3)],
            Focus::WalFailures => &[(3, 3), (3, 3), (2, 4), (1, 3)],
        };
        let (r, w) = contracts[rng.index(contracts.len())];
        let fault_profile = match (focus, rng.below(100)) {
            (Focus::Usual, 0..15) => FaultProfile::NoFaults,
            (Focus::Usual, 15..50) => FaultProfile::Kills,
            (Focus::Usual, 50..70) | (Focus::Strict | Focus::Fallbacks, 0..50) => {
                FaultProfile::Network
            }
            (Focus::Removals | Focus::Absence, _) => FaultProfile::Network,
            _ => FaultProfile::Everything,
        };
        RunPlan {
            focus,
            nodes: match focus {
                Focus::Fallbacks | Focus::WalFailures => 5,
                Focus::Absence | Focus::Disks => 3,
                _ => [3, 3, 4, 5][rng.index(4)],
            },
            quorum: Quorum::new(if focus == Focus::WalFailures { 5 } else { 3 }, r, w)
                .expect("a contract"),
            fault_profile,
            mutant,
            clients: rng.between(2, 4) as usize,
            requests: rng.between(20, 90) as usize,
            think_ms: match focus {
                Focus::Absence | Focus::Disks => 120,
                _ => [5, 20, 60][rng.index(3)],
            },
            delay_ms: [2, 6, 20][rng.index(3)],
            stale_percent: [0, 0, 3, 10][rng.index(4)],
            entries_are_large: false,
            full_exchange_if_empty: false,
            uses_author_watermarks: false,
            hints_max: u64::MAX,
            background_merge_percent: 0,
            tuning: Tuning {
                reconnect_timeout_ms: [40, 150, 500][rng.index(3)],
                backlog_bytes: if focus == Focus::Removals {
                    1
                } else {
                    [300, 2_000, 64 << 20][rng.index(3)]
                },
            },
            faults: match fault_profile {
                FaultProfile::NoFaults => 0,
                _ if focus == Focus::Usual => rng.between(1, 8) as usize,
                _ => rng.between(3, 14) as usize,
            },
        }
    }
}
