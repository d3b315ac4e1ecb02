//! One simulated node: the state of the real driver, without its tasks and locks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::anti_entropy::author_progress::AuthorProgress;
use crate::anti_entropy::exchange_lock::ExchangeLocks;
use crate::anti_entropy::gc_watermark::GcWatermarks;
use crate::anti_entropy::pending_sync::{PendingSync, SyncSeq};
use crate::anti_entropy::recovery::{Recovery, RecoveryQuorums};
use crate::base::hash::HashSeed;
use crate::base::id::{Actor, MemberIndex, NodeId, VnodeId};
use crate::base::time::UnixMs;
use crate::coordinator::handover::{CoordinatorHandover, Failover};
use crate::coordinator::hedge_delay::HedgeDelay;
use crate::coordinator::operation::{self, ReplicaRequest};
use crate::coordinator::reachability::Reachability;
use crate::coordinator::routing_table::RoutingTable;
use crate::coordinator::tally::AckTally;
use crate::handoff::state_machine::{self, HintInfo, HintedHandoff};
use crate::membership::incarnation::{Incarnation, IncarnationTable};
use crate::membership::peer_state::PeerStateMachine;
use crate::peer::stream::{BacklogLimits, ReplicationStream};
use crate::peer::stream_receiver::{BackgroundMerge, StreamReceiver};
use crate::storage::store::Store;

use super::coordinate::{TIMEOUT_MS, id_of};
use super::disk::{Disk, StateFile};
use super::exchanges::{ActiveExchange, LOCK_TIMEOUTS};
use super::frame::{ClientReply, Frame, KeyRecord};
use super::gc_watermark::CANDIDATE_INTERVAL_MS;
use super::handoff::SentHint;
use super::handover::QueuedRequest;
use super::oracle::{Facts, WriteSet};
use super::plan::{KEYS, SimPlacement, Tuning, VNODES};

/// The wall clock at the start of a run.
pub(super) const EPOCH: u64 = 1_000_000;

/// The cluster's hash seed.
pub(super) const SEED: HashSeed = HashSeed(7);

/// Where the reply to a request goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyTo {
    Client,
    /// A peer over this link, with the request's id there.
    SimPeer {
        peer: usize,
        link: u32,
        id: u64,
    },
}

/// What waits for the acknowledgement of a write in a link's stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    Write(u64),
    ActiveOperation(u64),
}

/// A write that ran and waits for acknowledgements.
#[derive(Clone, Debug)]
pub(super) struct PendingWrite {
    pub(super) tally: AckTally,
    pub(super) reply_to: ReplyTo,
    pub(super) request: usize,
    pub(super) reply: ClientReply,
}

/// A request that another node runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ForwardedRequest {
    pub(super) peer: usize,
    pub(super) reply_to: ReplyTo,
    pub(super) request: usize,
}

/// A running quorum operation.
#[derive(Debug)]
pub(super) struct ActiveOperation {
    pub(super) machine: operation::QuorumOperation,
    pub(super) request: usize,
    pub(super) key: usize,
    pub(super) reply_to: ReplyTo,
    pub(super) reply: ClientReply,
    /// How many replicas must store the result, regardless of mutants.
    pub(super) read_copies: u8,
}

/// A request that a peer has not answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRpc {
    pub(super) operation: u64,
    pub(super) request: ReplicaRequest,
    pub(super) since: u64,
}

/// A third node that was asked to declare a peer dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Follower {
    pub(super) node: usize,
    /// The link over which it was asked, and its link to the failed node at that time.
    pub(super) asked_on: Option<u32>,
    pub(super) followed_on: Option<u32>,
}

/// A node's state for one peer.
#[derive(Debug)]
pub(super) struct SimPeer {
    pub(super) link: Option<u32>,
    pub(super) stream: ReplicationStream,
    pub(super) incoming: StreamReceiver,
    pub(super) state: PeerStateMachine,
    /// Every frame ever sent to the peer. The stream's frames carry indices into this list.
    pub(super) sent_frames: Vec<Frame>,
    /// The writes among them, each with its stream position.
    pub(super) changes: Vec<(u64, usize)>,
    /// The position up to which the peer needs an exchange, because the stream had a gap or the
    /// peer lost its disk.
    pub(super) exchange_upto: u64,
    /// The position in the peer's stream up to which this node's acknowledgements have been
    /// checked.
    pub(super) checked: u64,
    /// Whether the link's writer is scheduled to run again.
    pub(super) pumping: bool,
    /// The position of the last write received, and whether the backlog has arrived.
    pub(super) received: u64,
    pub(super) is_caught_up: bool,
    /// Writes that are being merged in the background.
    pub(super) background_merges: Vec<(BackgroundMerge, KeyRecord)>,
    pub(super) waiters: VecDeque<(u64, usize, Waiter)>,
    pub(super) met: bool,
    /// The start number that this node announced on the current or pending link.
    pub(super) announced_start: u32,
    /// Whether it announced there that it may have lost data or cannot store any.
    pub(super) announced_lossy: bool,
    /// The incarnations from the peer's handshake, kept until its first message.
    pub(super) handshake: Option<(Incarnation, IncarnationTable)>,
    pub(super) exchange: Option<ActiveExchange>,
    pub(super) exchanges: u32,
    /// Bit set of the vnodes that the current periodic round compares with it.
    pub(super) round: u32,
    /// Whether the peer waits for this node to step down.
    pub(super) must_step_down: bool,
    /// The link on which the peer was eligible when this node became eligible.
    pub(super) eligible_on_link: Option<u32>,
    /// The failover since this node declared the peer dead.
    pub(super) failover: Failover,
    /// The nodes that were asked to do the same, and have not reported that they can reach it.
    pub(super) followers: Vec<Follower>,
    /// The nodes that have reported that they can reach it.
    pub(super) reachable_from: BTreeSet<usize>,
}

/// The simulated WAL is synced more often than the real one, so its contents are durable sooner.
fn handoff_options() -> state_machine::Options {
    state_machine::Options {
        delete_after_ms: 150,
        retry_after_ms: 300,
        ..state_machine::Options::default()
    }
}

impl SimPeer {
    fn new(tuning: Tuning) -> SimPeer {
        let bounds = BacklogLimits { bytes_max: tuning.backlog_bytes, ..BacklogLimits::default() };
        SimPeer {
            link: None,
            stream: ReplicationStream::new(bounds),
            incoming: StreamReceiver::default(),
            state: PeerStateMachine::new(tuning.reconnect_timeout_ms),
            sent_frames: Vec::new(),
            changes: Vec::new(),
            exchange_upto: 0,
            checked: 0,
            pumping: false,
            received: 0,
            is_caught_up: false,
            background_merges: Vec::new(),
            waiters: VecDeque::new(),
            met: false,
            announced_start: 0,
            announced_lossy: false,
            handshake: None,
            exchange: None,
            exchanges: 0,
            round: 0,
            must_step_down: false,
            eligible_on_link: None,
            failover: Failover::default(),
            followers: Vec::new(),
            reachable_from: BTreeSet::new(),
        }
    }
}

/// One node of the simulated cluster.
#[derive(Debug)]
pub(super) struct SimNode {
    pub(super) id: NodeId,
    pub(super) alive: bool,
    pub(super) paused: bool,
    /// Numbers the processes, so that events of an earlier one are ignored.
    pub(super) process: u32,
    /// Its clock skew, in milliseconds.
    pub(super) skew: i64,
    pub(super) disk: Disk,
    pub(super) store: Store,
    pub(super) facts: [Facts; KEYS],
    /// The writes on each key that this process has received, even if it has dropped them since.
    pub(super) received: [WriteSet; KEYS],
    /// Its view of all nodes.
    pub(super) routes: RoutingTable,
    /// Its pending streams, exchanges and recovery.
    pub(super) pending_sync: PendingSync,
    /// Its hints, and those in flight.
    pub(super) handoff: HintedHandoff,
    pub(super) hints: BTreeMap<u64, SentHint>,
    /// Whether a handoff tick is scheduled.
    pub(super) handoff_scheduled: bool,
    /// Its GC watermarks, and whether a poll of them is scheduled.
    pub(super) watermarks: GcWatermarks,
    pub(super) watermark_poll_scheduled: bool,
    pub(super) progress: AuthorProgress,
    /// Entries sent in exchanges and not yet acknowledged.
    pub(super) shipped: BTreeMap<u64, (VnodeId, SyncSeq)>,
    /// With which peer each vnode is compared.
    pub(super) exchange_locks: ExchangeLocks,
    /// The last scanned page of hints.
    pub(super) page: (VnodeId, Vec<(Vec<u8>, HintInfo)>),
    /// Whether its WAL rejects writes.
    pub(super) wal_unwritable: bool,
    /// The writes on each key that were acknowledged during that time.
    pub(super) missed: [WriteSet; KEYS],
    /// Whether a WAL sync is scheduled.
    pub(super) sync_scheduled: bool,
    pub(super) peers: Vec<SimPeer>,
    pub(super) pending_writes: BTreeMap<u64, PendingWrite>,
    pub(super) forwards: BTreeMap<u64, ForwardedRequest>,
    pub(super) operations: BTreeMap<u64, ActiveOperation>,
    pub(super) pending_rpcs: BTreeMap<u64, PendingRpc>,
    pub(super) hedge_delay: HedgeDelay,
    /// The peers that have not stepped down since this node became eligible, and the requests that
    /// wait for them.
    pub(super) handover: CoordinatorHandover,
    pub(super) queued: Vec<QueuedRequest>,
    placement: &'static SimPlacement,
    tuning: Tuning,
    last_id: u64,
}

impl SimNode {
    pub(super) fn new(index: usize, placement: &'static SimPlacement, tuning: Tuning) -> SimNode {
        let nodes = placement.topology.members().len();
        SimNode {
            id: id_of(index),
            alive: false,
            paused: false,
            process: 0,
            skew: 0,
            disk: Disk::default(),
            store: Store::new(VNODES, SEED),
            facts: Default::default(),
            received: [0; KEYS],
            routes: RoutingTable::new(&placement.topology, id_of(index)),
            pending_sync: PendingSync::new(
                [],
                BTreeMap::new(),
                RecoveryQuorums { w: 1, r: 1 },
                Recovery::new(None, BTreeSet::new()),
            ),
            handoff: HintedHandoff::new(handoff_options()),
            hints: BTreeMap::new(),
            handoff_scheduled: false,
            watermarks: GcWatermarks::new(
                id_of(index),
                (0..nodes).map(id_of),
                VNODES,
                CANDIDATE_INTERVAL_MS,
            ),
            watermark_poll_scheduled: false,
            progress: AuthorProgress::default(),
            shipped: BTreeMap::new(),
            exchange_locks: ExchangeLocks::new(NodeId(index as u16 + 1), LOCK_TIMEOUTS),
            page: (VnodeId(0), Vec::new()),
            wal_unwritable: false,
            missed: [0; KEYS],
            sync_scheduled: false,
            peers: (0..nodes).map(|_| SimPeer::new(tuning)).collect(),
            handover: CoordinatorHandover::default(),
            queued: Vec::new(),
            placement,
            tuning,
            pending_writes: BTreeMap::new(),
            forwards: BTreeMap::new(),
            operations: BTreeMap::new(),
            pending_rpcs: BTreeMap::new(),
            hedge_delay: HedgeDelay::new(TIMEOUT_MS / 4),
            last_id: 0,
        }
    }

    /// Sets whether this node considers the layout `together`.
    pub(super) fn set_together(&self, together: bool) {
        self.routes.set_allows_together(self.routes.me(), together);
    }

    /// Its view of the node with this index.
    pub(super) fn reachability(&self, index: usize) -> Reachability {
        self.routes.reachability(index as MemberIndex)
    }

    /// Whether it considers all nodes eligible.
    pub(super) fn sees_all_eligible(&self) -> bool {
        self.routes.all_members().all(|peer| self.routes.reachability(peer).is_quorum_eligible())
    }

    /// An id that this process has not used.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// A unique id of this process.
    pub(super) fn run_id(&self) -> u64 {
        u64::from(self.id.0) << 32 | u64::from(self.process + 1)
    }

    pub(super) fn actor(&self) -> Actor {
        Actor::new(self.id, self.state_file().boot)
    }

    /// Its current state file.
    pub(super) fn state_file(&self) -> &StateFile {
        self.disk.state_file.as_ref().expect("a running process has a state file")
    }

    /// Whether it has met no peer since its data directory was created, which may therefore have
    /// been wiped.
    pub(super) fn has_met_no_peer(&self) -> bool {
        self.disk.incarnations.is_empty()
    }

    /// Its wall clock.
    pub(super) fn wall(&self, now: u64) -> UnixMs {
        UnixMs((EPOCH + now).saturating_add_signed(self.skew))
    }

    /// Drops all in-memory state for the next process.
    pub(super) fn reset(&mut self) {
        let fresh = SimNode::new(usize::from(self.id.0) - 1, self.placement, self.tuning);
        let disk = std::mem::take(&mut self.disk);
        *self = SimNode { disk, process: self.process + 1, skew: self.skew, ..fresh };
    }
}
