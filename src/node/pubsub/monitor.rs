//! MONITOR and SLOWLOG for commands that run on another node.
//!
//! ```text
//!  n2: EVAL … ─► n1 runs it ─► "[0 lua] set …" ─► n2: all monitors
//!                    └► "it took 20 ms" ────────► n2: the client's connection ─► SLOWLOG
//! ```
//!
//! A client's commands are reported on the node that it is connected to, wherever they run. Each
//! node announces what it needs, and peers send only that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::common::batch::{Batch, ReplyTo};
use crate::common::command_trace::{SlowCommand, monitor_line};
use crate::common::reply_queue::ReplyQueue;
use kvorum_base::id::MemberIndex;
use kvorum_peer::message::Message;
use kvorum_ring::database::Database;
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;

use super::PubSub;

/// Peer message kind, in place of a channel kind: a command called by a script.
pub(super) const SCRIPT_CALL: u8 = 5;

/// Peer message kind: a slow command.
pub(crate) const SLOW_COMMAND: u8 = 6;

/// Peer message kind: a command that a script was denied.
pub(crate) const SCRIPT_DENIAL: u8 = 9;

/// Threshold value that disables slow command reports.
const NEVER: u32 = u32::MAX;

/// The reports that one node needs.
#[derive(Debug)]
pub(super) struct MonitorInterest {
    /// Number of MONITOR clients on that node.
    pub(super) monitors: AtomicU32,
    /// Its SLOWLOG threshold, in microseconds.
    pub(super) slowlog_threshold_us: AtomicU32,
}

/// The local MONITOR clients, and the reports that each node needs.
#[derive(Debug)]
pub(super) struct MonitorState {
    monitors: Mutex<Vec<Arc<ReplyQueue>>>,
    /// Number of local monitors.
    count: AtomicUsize,
    /// Indexed by member index.
    interests: Box<[MonitorInterest]>,
}

impl MonitorState {
    /// Creates the state with all reports disabled.
    pub(super) fn new() -> MonitorState {
        let interest = || MonitorInterest {
            monitors: AtomicU32::new(0),
            slowlog_threshold_us: AtomicU32::new(NEVER),
        };
        let interests = (0..MEMBERS_MAX).map(|_| interest()).collect();
        MonitorState { monitors: Mutex::default(), count: AtomicUsize::new(0), interests }
    }

    pub(super) fn of(&self, node: MemberIndex) -> &MonitorInterest {
        &self.interests[usize::from(node)]
    }
}

/// The source of a request, which receives its slow command report.
#[derive(Clone, Debug)]
pub(crate) enum RequestOrigin {
    /// A client of this node.
    Session(Arc<ReplyQueue>),
    /// The same for a part of its request, which is not reported.
    Part(Arc<ReplyQueue>),
    /// The peer that forwarded it, and its request id there.
    Peer(MemberIndex, u64),
}

impl RequestOrigin {
    /// The origin behind `reply_to`, if it belongs to a client's request.
    pub(crate) fn of(reply_to: &ReplyTo) -> Option<RequestOrigin> {
        match reply_to {
            ReplyTo::Session { replies, .. } => Some(RequestOrigin::Session(replies.clone())),
            ReplyTo::Part { .. } => reply_to.caller().map(RequestOrigin::Part),
            ReplyTo::Peer { peer, id } => Some(RequestOrigin::Peer(*peer, *id)),
            ReplyTo::Publishing { reply_to, .. } => RequestOrigin::of(reply_to),
            ReplyTo::Blocked { blocked, id } => {
                RequestOrigin::of(&blocked.table.lock().waits.get(*id)?.reply_to)
            }
            _ => None,
        }
    }
}

impl PubSub {
    /// Whether this node has a MONITOR client.
    pub fn is_monitored(&self) -> bool {
        self.monitoring.count.load(Ordering::Relaxed) > 0
    }

    /// Registers a MONITOR client.
    pub fn monitor(&self, client: &Arc<ReplyQueue>) {
        self.update_monitors(|all| all.push(client.clone()));
    }

    /// Unregisters a MONITOR client.
    pub fn stop_monitoring(&self, client: &Arc<ReplyQueue>) {
        self.update_monitors(|all| all.retain(|other| !Arc::ptr_eq(other, client)));
    }

    fn update_monitors(&self, change: impl FnOnce(&mut Vec<Arc<ReplyQueue>>)) {
        let mut unsent = self.unsent.lock();
        let mut all = self.monitoring.monitors.lock();
        change(&mut all);
        self.monitoring.count.store(all.len(), Ordering::Relaxed);
        let own = &self.monitoring.of(self.cluster.routes.me()).monitors;
        own.store(all.len() as u32, Ordering::Relaxed);
        unsent.record_monitors(all.len() as u32);
        drop(all);
        self.broadcast(&mut unsent);
    }

    /// Sends a line to all local monitors.
    pub fn feed_monitors(&self, line: Vec<u8>) {
        let (line, size_max) = (Bytes::from(line), self.push_limit.load(Ordering::Relaxed));
        self.monitoring
            .monitors
            .lock()
            .iter()
            .for_each(|client| client.push_and_wake(&line, size_max));
    }

    /// Reports a script's command to the monitors on the client's node: the peer `origin`, or this
    /// node.
    pub(crate) fn trace_script_call(
        &self,
        origin: Option<MemberIndex>,
        database: Database,
        args: &[&[u8]],
    ) {
        let node = origin.unwrap_or(self.cluster.routes.me());
        if self.monitoring.of(node).monitors.load(Ordering::Relaxed) == 0 {
            return;
        }
        let line = monitor_line(database, "lua", args);
        let Some(peer) = origin else { return self.feed_monitors(line) };
        let mut frames = BytesMut::new();
        Message::Publish { kind: SCRIPT_CALL, channel: &line, text: &[] }.encode(&mut frames);
        self.send(peer, &frames);
    }

    /// Reports a script's denial to the peer that has forwarded it as request `id`. Returns `false`
    /// if that peer is not linked.
    pub(crate) fn report_script_denial(
        &self,
        (peer, id): (MemberIndex, u64),
        denial: &[u8],
    ) -> bool {
        if self.replication.outbox(peer).is_none() {
            return false;
        }
        let (text, mut frames) = (&id.to_le_bytes()[..], BytesMut::new());
        Message::Publish { kind: SCRIPT_DENIAL, channel: denial, text }.encode(&mut frames);
        self.send(peer, &frames);
        true
    }

    /// Sets the SLOWLOG threshold for this node's clients; `None` disables it.
    pub fn set_slowlog_threshold(&self, limit: Option<Duration>) {
        let limit = limit.map_or(NEVER, |limit| {
            u32::try_from(limit.as_micros()).unwrap_or(NEVER).min(NEVER - 1)
        });
        let mut unsent = self.unsent.lock();
        let own = &self.monitoring.of(self.cluster.routes.me()).slowlog_threshold_us;
        if own.swap(limit, Ordering::Relaxed) != limit {
            unsent.record_slowlog_threshold(limit);
            self.broadcast(&mut unsent);
        }
    }

    /// The SLOWLOG threshold of the client's node: the peer `origin`, or this node.
    pub(crate) fn slowlog_threshold(&self, origin: Option<MemberIndex>) -> Option<Duration> {
        let node = origin.unwrap_or(self.cluster.routes.me());
        let limit = self.monitoring.of(node).slowlog_threshold_us.load(Ordering::Relaxed);
        (limit != NEVER).then(|| Duration::from_micros(limit.into()))
    }

    /// Reports a slow command to its origin.
    pub(crate) fn report_slow(&self, batch: &mut Batch, client: &RequestOrigin, slow: SlowCommand) {
        match client {
            RequestOrigin::Session(replies) => replies.record_slow(slow),
            RequestOrigin::Part(_) => {}
            RequestOrigin::Peer(peer, id) => {
                let (channel, text) = (&slow.encode()[..], &id.to_le_bytes()[..]);
                batch.to(*peer).send(&Message::Publish { kind: SLOW_COMMAND, channel, text });
            }
        }
    }

    /// Handles a peer's report of a local client's slow command.
    pub(super) fn on_slow_report(&self, slow: &[u8], origin: Option<&Arc<ReplyQueue>>) {
        match (SlowCommand::decode(slow), origin) {
            (Ok(slow), Some(origin)) => origin.record_slow(slow),
            (Err(why), _) => error!(%why, "invalid slow command report from a peer"),
            (Ok(_), None) => {}
        }
    }
}
