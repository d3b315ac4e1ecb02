//! Resends the last transactions in the WAL on a new link, if their author cannot.
//!
//! A crash ends a node's streams, so its last transactions may be on only some replicas. An exchange
//! would repair those key by key, and a reader could see a part. So they are first sent whole.
//! Merges are idempotent, and the exchanges still follow.
//!
//! Invariant: on a link, the transactions precede all entries of exchanges.

use std::sync::Arc;

use tracing::info;

use crate::base::id::{MemberIndex, VnodeId};
use crate::base::limits::FORWARD_SIZE_MAX;
use crate::causality::watermark::Watermark;
use crate::handoff::rate_control;
use crate::node::common::clock;
use crate::peer::state::DownReason;
use crate::runtime::lock::Mutex;
use crate::runtime::task::spawn_blocking;
use crate::value::record::{decode_key, decode_txn, encode_txn};

use super::RepairService;
use super::exchange::ExchangeSession;
use super::transfer::{ExchangeWork, RecordBuffer};

/// Transactions are sent in batches of about this cost, so that requests do not queue behind them.
const BATCH_COST: usize = 16 << 10;

/// Transactions, each encoded as one record.
pub(super) type TxnRecords = Arc<Vec<Vec<u8>>>;

/// What a peer may have to be resent.
#[derive(Debug, Default)]
pub(super) struct ResendState(Mutex<PeerResend>);

#[derive(Clone, Debug, Default)]
struct PeerResend {
    /// The last transactions before this node crashed, until the peer has caught up.
    before_crash: Option<TxnRecords>,
    /// Whether the peer is recovering, and so has no readers.
    is_recovering: bool,
}

impl ResendState {
    pub(super) fn on_crash(&self, txns: &TxnRecords) {
        self.0.lock().before_crash = Some(txns.clone());
    }

    /// Whether the peer may still lack transactions from before this node's crash.
    pub(super) fn is_due(&self) -> bool {
        let state = self.0.lock();
        state.before_crash.is_some() && !state.is_recovering
    }

    pub(super) fn on_link_up(&self, is_recovering: bool) {
        self.0.lock().is_recovering = is_recovering;
    }

    pub(super) fn on_caught_up(&self) {
        self.0.lock().before_crash = None;
    }
}

impl RepairService {
    /// Has the transactions that the WAL ended with after a crash sent to each peer.
    pub(in crate::node) fn resend_after_crash(&self) {
        let txns = Arc::new(std::mem::take(&mut *self.engine.txns_before_crash.lock()));
        for peer in self.cluster.peers().filter(|_| !txns.is_empty()) {
            self.exchanges.mailbox(peer).resend.on_crash(&txns);
        }
    }

    /// Queues the transactions that a new session begins with. While a member is dead, this node
    /// may have the only copy of its last ones.
    pub(super) async fn queue_resend(&self, session: &mut ExchangeSession) {
        let peer = session.peer;
        let state = self.exchanges.mailbox(peer).resend.0.lock().clone();
        let is_dead = |other| other != peer && self.cluster.has_declared_dead(other);
        let txns = match state.before_crash {
            _ if state.is_recovering || !self.replication.has_txns(peer) => return,
            Some(txns) => txns,
            None if self.cluster.peers().any(is_dead) => {
                let engine = self.engine.clone();
                Arc::new(spawn_blocking(move || engine.read_last_txns()).await.unwrap_or_default())
            }
            None => return,
        };
        if !txns.is_empty() {
            let (peer, count) = (self.cluster.routes.node(peer), txns.len());
            info!(%peer, count, "resending the last transactions, which a peer may have missed");
            session.work_queue.push_back(ExchangeWork::Resend { txns, sent: 0 });
        }
    }

    /// Sends the next of `txns`, and queues the rest.
    pub(super) fn resend_some(
        &self,
        session: &mut ExchangeSession,
        txns: TxnRecords,
        mut sent: usize,
    ) {
        let (mut records, mut vnode, mut cost) = (RecordBuffer::default(), None, 0);
        while let Some(txn) = txns.get(sent).filter(|_| cost < BATCH_COST) {
            (sent, cost) = (sent + 1, cost + rate_control::cost(1, txn.len()));
            if let Some((first, record)) = self.stored_part(session.peer, txn) {
                records.push(&record);
                vnode = Some(first);
            }
        }
        if vnode.is_some_and(|vnode| !self.send_records(session, vnode, &Watermark::NONE, &records))
        {
            return session.link.close(DownReason::Aborted);
        }
        if sent < txns.len() {
            session.work_queue.push_front(ExchangeWork::Resend { txns, sent });
        }
    }

    /// The part of a transaction that `peer` replicates, and one of its vnodes. A key without even
    /// a tombstone here is left out, because no exchange would remove it again.
    fn stored_part(&self, peer: MemberIndex, txn: &[u8]) -> Option<(VnodeId, Vec<u8>)> {
        let store = &self.engine.store;
        let locate = |record: &[u8]| {
            let key = decode_key(record).ok()?;
            let (vnode, hash) = (self.cluster.vnode_of(key), store.seed().hash_key(key));
            let is_stored = self.is_shared(vnode, peer)
                && store.read(vnode, clock::now(), |keys| keys.has_entry(hash));
            is_stored.then_some(vnode)
        };
        let (mut records, mut vnode, mut part) = (decode_txn(txn)?.ok()?, None, Vec::new());
        records.retain(|record| locate(record).inspect(|&found| vnode = Some(found)).is_some());
        encode_txn(&mut part, records.into_iter());
        vnode.filter(|_| part.len() <= FORWARD_SIZE_MAX).map(|vnode| (vnode, part))
    }
}
