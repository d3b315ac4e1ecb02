//! What an exchange does at the pace of its peer: it lists keys, compares lists and sends entries, a
//! few at a time, and never in the way of clients or of what is said about trees.
//!
//! Invariant: what an exchange says behind entries is sent behind the last of them, and all that it
//! does is done in order. What cannot be sent, or cannot be said, breaks the link: both ends begin
//! anew, and neither waits for what will not come.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tracing::{error, warn};

use crate::anti_entropy::debts::Mark;
use crate::anti_entropy::exchange::{Effect, compare};
use crate::anti_entropy::keys::Span;
use crate::anti_entropy::message::{Message, Scope};
use crate::base::id::VnodeId;
use crate::base::limits::FORWARD_SIZE_MAX;
use crate::base::time::{Hlc, UnixMs};
use crate::handoff::pace;
use crate::node::links::questions::{Asked, Shipped};
use crate::node::task::batch::PeerIndex;
use crate::peer::message::{Message as Frame, PUT_EXCHANGED, PUT_UNASKED};
use crate::peer::state::DownReason;
use crate::storage::store::warming::ColdRecord;

use super::Mend;
use super::exchange::Walk;

/// Nothing more is done while this much waits on the link: clients' frames share it.
const LINK_SHARE_BYTES: usize = 1 << 20;

/// How soon a full link is looked at again.
const LINK_LOOK: Duration = Duration::from_millis(2);

/// Entries gathered under one look at the vnode.
const ENTRIES_AT_ONCE: usize = 64;

/// What an entry is taken to cost before one was seen.
const ENTRY_COST_GUESSED: usize = 2 << 10;

/// What is listed and compared costs the processors more than its bytes: so many times as much.
const LIST_COST: usize = 2;

/// To send entries, and to store and log them at the peer, takes so many times as long as to gather them. The peer cannot
/// rest in between: clients' frames wait behind them on the link.
const SHIPPING_COST: u32 = 6;

/// How long an answer to entries is waited for: the peer may be slow, but its link is watched.
const ANSWER_WITHIN_MS: u64 = 30_000;

/// What is to be done next at the pace of the peer.
#[derive(Debug)]
pub(super) enum Work {
    /// Sends entries.
    Ship(Shipment),
    /// Lists keys for this node's own exchange of that number.
    List { vnode: VnodeId, begun: Option<u32>, scope: Scope, span: Span },
    /// Compares the keys that the peer has listed.
    Compare { vnode: VnodeId, message: Message },
}

impl Work {
    /// The number of this node's own exchange; `None`: it is the peer's.
    pub(in crate::node) fn begun(&self) -> Option<u32> {
        match self {
            Work::Ship(Shipment { begun, .. }) | Work::List { begun, .. } => *begun,
            Work::Compare { .. } => None,
        }
    }
}

/// Entries that an exchange sends.
#[derive(Debug)]
pub(super) struct Shipment {
    pub(in crate::node) vnode: VnodeId,
    /// The number of this node's own exchange; `None`: the peer's.
    pub(in crate::node) begun: Option<u32>,
    pub(super) hashes: Vec<u64>,
    /// How many of them are sent.
    pub(super) sent: usize,
    /// What comes behind them.
    pub(super) then: Vec<Effect>,
}

/// How much a walk's entries cost of late.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryCost(usize);

impl Default for EntryCost {
    fn default() -> EntryCost {
        EntryCost(ENTRY_COST_GUESSED)
    }
}

impl EntryCost {
    /// How many entries `allowance` is enough for, about.
    fn affords(self, allowance: usize) -> usize {
        (allowance / self.0).clamp(1, ENTRIES_AT_ONCE)
    }

    fn note(&mut self, entries: usize, cost: usize) {
        if let Some(each) = cost.checked_div(entries) {
            self.0 = (3 * self.0 + each) / 4;
        }
    }
}

impl Mend {
    /// How long to wait before more may be done; `None`: not at all.
    pub(super) fn exchange_wait(&self, walk: &Walk) -> Option<Duration> {
        let wait = self.exchanges.budget.lock().wait_ms(self.exchanges.now());
        let paced = self.links.paced(walk.peer);
        if wait > 0 {
            Some(Duration::from_millis(wait))
        } else if walk.link.queued_bytes() > LINK_SHARE_BYTES {
            Some(LINK_LOOK)
        } else if paced.allowance() == 0 {
            Some(paced.wait())
        } else if self.cluster.routes.moves() {
            self.rest(walk.peer)
        } else {
            // Few are due at once, and the longer they take, the more is remembered of what is gone.
            None
        }
    }

    /// Does some of the first piece of work.
    pub(super) async fn do_some(self: &Arc<Mend>, walk: &mut Walk) {
        match walk.works.pop_front() {
            Some(Work::Ship(shipment)) => self.ship_some(walk, shipment).await,
            Some(Work::List { vnode, begun, scope, span }) => {
                let list = self.list_keys(vnode, scope, span);
                let mut effects = Vec::new();
                if let Some(active) = walk.active(begun) {
                    active.exchange.on_keys(list, &mut effects);
                }
                self.carry_out_exchange(walk, vnode, begun, effects);
            }
            Some(Work::Compare { vnode, message }) => self.compare_keys(walk, vnode, &message),
            None => {}
        }
    }

    /// Compares what the peer has listed.
    pub(super) fn compare_keys(
        self: &Arc<Mend>,
        walk: &mut Walk,
        vnode: VnodeId,
        message: &Message,
    ) {
        let Some((scope, span)) = message.listed() else { return };
        let mut effects = Vec::new();
        compare(message, &self.list_keys(vnode, scope, span), &mut effects);
        self.carry_out_exchange(walk, vnode, None, effects);
    }

    /// Sends some entries, and when those were the last, does what comes behind them.
    async fn ship_some(self: &Arc<Mend>, walk: &mut Walk, mut shipment: Shipment) {
        let allowance = self.links.paced(walk.peer).allowance();
        let count = walk.entry_cost.affords(allowance);
        let upto = shipment.hashes.len().min(shipment.sent + count);
        let some = &shipment.hashes[shipment.sent..upto];
        if !self.send_entries(walk, shipment.vnode, some).await {
            // Without them the exchange would not be what it claims.
            return walk.link.close(DownReason::Aborted);
        }
        shipment.sent = upto;
        walk.sent = self.exchanges.now();
        self.exchange_moved(walk.peer, shipment.vnode);
        if upto < shipment.hashes.len() {
            return walk.works.push_front(Work::Ship(shipment));
        }
        let Shipment { vnode, begun, mut then, .. } = shipment;
        // A responder keeps no state, so nobody is told there.
        if let Some(active) = walk.active(begun) {
            active.exchange.on_entries_sent(&mut then);
        }
        self.carry_out_exchange(walk, vnode, begun, then);
    }

    /// Sends what is held of these keys; whether that is on its way.
    pub(super) async fn send_entries(
        &self,
        walk: &mut Walk,
        vnode: VnodeId,
        hashes: &[u64],
    ) -> bool {
        let mut records = Records::default();
        let mut batch = self.requests.batch();
        // Before what it is said of is read: what comes meanwhile is not in the records.
        let floor = self.engine.store.floor_of(vnode);
        let mut gather = |record: &[u8]| match record.len() > FORWARD_SIZE_MAX {
            false => records.push(record),
            true => error!(vnode = vnode.0, bytes = record.len(), "an entry fits into no frame"),
        };
        let cold = self.at_work(SHIPPING_COST, || {
            let now = crate::node::now();
            self.engine.store.read(vnode, now, |keys| keys.records_of(hashes, &mut gather))
        });
        // A log that takes nothing is not waited for: the peer knows that this node counts in nothing,
        // and a link that ended each time would leave it alone with values that grow old.
        if !self.engine.ignores_changes() {
            self.engine.note(&mut batch, vnode);
            if self.requests.conclude(&mut batch).await.is_err() {
                return false;
            }
        }
        if !cold.is_empty() {
            self.fetch(vnode, cold).await.iter().for_each(|record| records.push(record));
        }
        let count = records.ends.len();
        if count == 0 {
            return true;
        }
        let cost = pace::cost(count, records.bytes.len());
        let number = self.ask_of_shipped(walk.peer, vnode, cost);
        let frames = records.frames(vnode, floor, number);
        self.metrics.exchange_entries_sent.add(count as u64);
        self.metrics.exchange_bytes_sent.add(frames.len() as u64);
        self.exchanges.budget.lock().spend(frames.len());
        self.links.paced(walk.peer).on_sent(cost);
        walk.entry_cost.note(count, cost);
        walk.link.append(&frames, 0).is_ok()
    }

    /// Something of a vnode is shipped, and will be answered under this number.
    pub(super) fn ask_of_shipped(&self, peer: PeerIndex, vnode: VnodeId, cost: usize) -> u64 {
        let deadline = UnixMs(crate::node::now().0 + ANSWER_WITHIN_MS);
        let (node, mut sent) = (self.cluster.routes.node(peer), Mark::default());
        self.tell_debts_of(vnode.0..vnode.0 + 1, |debts, _| sent = debts.on_sent(vnode, node));
        let shipped = Shipped { peer, vnode, sent, deadline, cost, at: Instant::now() };
        let ticket = self.links.asked.lock().insert(Asked::Shipped(shipped));
        PUT_EXCHANGED | ticket.number()
    }

    /// The peer's log has what was shipped.
    pub(in crate::node) fn shipped_answered(&self, shipped: &Shipped) {
        let (vnode, node) = (shipped.vnode, self.cluster.routes.node(shipped.peer));
        self.tell_debts_of(vnode.0..vnode.0 + 1, |debts, _| {
            debts.on_confirmed(vnode, node, shipped.sent);
        });
        self.links.paced(shipped.peer).on_answer(shipped.cost, shipped.at.elapsed());
        self.exchanges.with(shipped.peer).wake();
    }

    /// Records that are on disk, read by a thread that may wait, without warming them.
    async fn fetch(&self, vnode: VnodeId, cold: Vec<ColdRecord>) -> Vec<Vec<u8>> {
        let store = self.engine.store.clone();
        let read = tokio::task::spawn_blocking(move || {
            let fetch = |record: &ColdRecord| match store.fetch(vnode, record) {
                Ok(bytes) => Some(bytes),
                Err(why) => {
                    warn!(vnode = vnode.0, %why, "a record on disk was left out of an exchange");
                    None
                }
            };
            cold.iter().filter_map(fetch).collect()
        });
        read.await.unwrap_or_default()
    }

    /// Says something of an exchange. What cannot be said would be waited for: then the link ends.
    pub(super) fn say(&self, walk: &Walk, vnode: VnodeId, message: &Message) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.metrics.exchange_bytes_sent.add(body.len() as u64);
        self.metrics.exchange_walk_bytes_sent.add(body.len() as u64);
        if message.is_charged() {
            self.exchanges.budget.lock().spend(body.len());
            self.links.paced(walk.peer).on_spent(LIST_COST * body.len());
        }
        if walk.link.send(&Frame::Tree { vnode, kind: 0, body: &body }).is_err() {
            walk.link.close(DownReason::Aborted);
        }
    }
}

/// Records that lie together.
#[derive(Default)]
struct Records {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Records {
    fn push(&mut self, record: &[u8]) {
        self.bytes.extend_from_slice(record);
        self.ends.push(self.bytes.len());
    }

    /// As frames of an exchange whose sender stands on `floor`; the last is answered under `number`.
    fn frames(&self, vnode: VnodeId, floor: Hlc, number: u64) -> BytesMut {
        let mut frames = BytesMut::with_capacity(self.bytes.len() + 32 * self.ends.len());
        let mut from = 0;
        for (nth, &end) in self.ends.iter().enumerate() {
            let id = if nth + 1 == self.ends.len() { number } else { PUT_UNASKED };
            let record = &self.bytes[from..end];
            match floor {
                Hlc::ZERO => Frame::Put { id, vnode, record },
                floor => Frame::PutOn { id, vnode, floor, record },
            }
            .encode(&mut frames);
            from = end;
        }
        frames
    }
}
