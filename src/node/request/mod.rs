//! One command from its arrival to its reply.

mod alone;
pub(super) mod apart;
mod around;
mod asked;
mod beside;
mod cold;
mod commit;
pub mod convoy;
mod disks;
pub mod everywhere;
pub(super) mod execute;
pub mod explain;
mod function;
mod inflight;
mod joining;
mod lasting;
pub mod library;
mod light;
mod line;
pub mod long;
mod quorum;
mod row;
pub mod script;
mod slow;
mod speaking;
mod standby;
pub(super) mod unit;
mod waiting;
mod walk;
mod whole;
mod writing;

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::base::id::{Slot, VnodeId};
use crate::base::time::UnixMs;
use crate::command::row::does::Mending;
use crate::command::row::spec::Run;
use crate::metrics::counters::Metrics;
use crate::ring::slot::slot_of;

use super::channels::Channels;
use super::cluster::Cluster;
use super::engine::Engine;
use super::links::Links;
use super::task::Request;
use super::task::batch::Batch;
use super::task::ended::Ended;
use super::task::libraries::Known;
use super::task::replies::Replies;
use super::task::scripts::Scripts;
use super::task::stays::Stays;
use super::task::waits::Waiting;

use cold::ColdRequests;
use inflight::Inflight;
use line::Lines;
use long::Running;
use quorum::Operations;
use slow::Slow;
use standby::Standby;

/// How long a part of a divergence may take. It walks every vnode of a node.
const LOOK_TIMEOUT_MS: u32 = 60_000;

/// The requests of clients and peers that are under way here.
pub struct Requests {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) links: Arc<Links>,
    pub(super) channels: Arc<Channels>,
    pub(super) metrics: Arc<Metrics>,
    own: Weak<Requests>,
    request_timeout_ms: u32,
    /// Those that wait for a disk or for room.
    cold: ColdRequests,
    /// Those that wait for a key.
    waiting: Arc<Waiting>,
    /// Those that wait for peers.
    inflight: Inflight,
    /// Those that ask other replicas first, and in which order.
    operations: Operations,
    lines: Lines,
    slow: Slow,
    /// Those that wait until it is known who coordinates.
    standby: Standby,
    /// Those of EVALSHA.
    pub scripts: Arc<Scripts>,
    /// Those of FCALL.
    libraries: Arc<Known>,
    /// Those that run here for long.
    running: Running,
    /// Held by the unit that runs, where it may touch any key.
    one_unit: Mutex<()>,
    /// Of which expired keys was told.
    pub(in crate::node) ended: Arc<Ended>,
    /// Whose changes may not be in the streams yet.
    pub(in crate::node) stays: Arc<Stays>,
}

impl Requests {
    /// None yet.
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        links: &Arc<Links>,
        channels: &Arc<Channels>,
        request_timeout_ms: u32,
        metrics: &Arc<Metrics>,
    ) -> Arc<Requests> {
        Arc::new_cyclic(|own| Requests {
            engine: engine.clone(),
            cluster: cluster.clone(),
            links: links.clone(),
            channels: channels.clone(),
            metrics: metrics.clone(),
            own: own.clone(),
            request_timeout_ms,
            cold: ColdRequests::default(),
            waiting: Arc::default(),
            inflight: Inflight::default(),
            operations: Operations::default(),
            lines: Lines::default(),
            slow: Slow::new(request_timeout_ms),
            standby: Standby::default(),
            scripts: Arc::default(),
            libraries: Arc::default(),
            running: Running::default(),
            one_unit: Mutex::default(),
            ended: channels.ended.clone(),
            stays: Arc::default(),
        })
    }

    /// A batch for one task.
    pub fn batch(&self) -> Batch {
        Batch::new(&self.stays)
    }

    /// A batch for a connection.
    pub fn batch_of(&self, session: &Arc<Replies>) -> Batch {
        let mut batch = self.batch();
        batch.notices.session = Some(session.clone());
        batch
    }

    /// Begins a batch: takes the time.
    pub fn begin(&self, batch: &mut Batch) {
        batch.stay.enter();
        (batch.now, batch.moment) = (super::now(), self.cluster.moment());
        if self.cluster.has_slept(batch.moment) {
            self.cluster.come_to();
            (batch.now, batch.moment) = (super::now(), self.cluster.moment());
        }
        batch.notices.wanted = self.channels.wanted();
        batch.notices.is_tracked = self.channels.is_tracked();
        batch.notices.answered.clear();
    }

    /// Fetches what requests for these keys will touch, before the first of them is run. The keys'
    /// slots are the answer, for the requests.
    pub fn approach<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        writes: bool,
    ) -> SmallVec<[Slot; 32]> {
        let seed = self.engine.store.seed();
        let mut slots = SmallVec::<[Slot; 32]>::new();
        let mut places: SmallVec<[(VnodeId, u64); 32]> = SmallVec::new();
        let mut last: &[u8] = &[];
        for key in keys {
            // Not for empty ones: memcmp(3) of nothing at no address takes some processors hundreds of cycles.
            if key.len() == last.len()
                && (key.is_empty() || key.last() == last.last() && key == last)
                && let Some(&slot) = slots.last()
            {
                slots.push(slot);
                continue;
            }
            let slot = slot_of(key);
            slots.push(slot);
            if !key.is_empty() {
                places.push((self.cluster.vnode_at(key, slot), seed.key(key)));
            }
            last = key;
        }
        match places[..] {
            [] => {}
            // Its place is fetched while it is routed; to look for its block now would be to wait.
            [(vnode, hash)] => self.engine.store.approach_place(vnode, hash),
            _ => self.engine.store.approach(&places, writes),
        }
        slots
    }

    /// Until when what has `size` bytes may be on its way to other nodes and back.
    fn deadline(&self, now: UnixMs, size: usize) -> UnixMs {
        UnixMs(now.0 + u64::from(self.timeout_ms(size)))
    }

    /// How long other nodes are waited for. What is long takes its time, for a collection is joined element by
    /// element: half a second more for a MiB.
    fn timeout_ms(&self, size: usize) -> u32 {
        self.request_timeout_ms.saturating_add((size >> 11) as u32)
    }

    /// How long a peer may take for a part of this request, which has `size` bytes; in milliseconds.
    fn patience_ms(&self, request: &Request<'_>, size: usize) -> u32 {
        match request.spec.run {
            Run::Mend(Mending::Divergence) => self.request_timeout_ms.max(LOOK_TIMEOUT_MS),
            _ => self.timeout_ms(size),
        }
    }
}
