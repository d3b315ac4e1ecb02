//! Sends a very large entry to a peer in [parts](kvorum_value::state_part), at the rate of the
//! exchange's other work.
//!
//! Invariant: nothing follows the last part until the peer has acknowledged it, because the peer
//! merges the entry in the background.

use std::time::Duration;

use bytes::BytesMut;

use crate::common::slab::SlabKey;
use crate::replication::pending_rpc::PendingRpc;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_causality::watermark::Watermark;
use kvorum_handoff::rate_control;
use kvorum_peer::message::{Message as Frame, PUT_FROM_EXCHANGE};
use kvorum_runtime::task::{block_in_place, yield_now};
use kvorum_runtime::time::sleep;
use kvorum_value::entry::Entry;
use kvorum_value::state_part::PartEncoder;

use super::exchange::ExchangeService;
use super::exchange_session::ExchangeSession;

/// Interval between checks for the last acknowledgement.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl ExchangeService {
    /// Sends the snapshot `entry` of `key`, taken when the vnode's GC watermark was `watermark`.
    /// Returns whether the peer has acknowledged it.
    pub(super) async fn send_in_parts(
        &self,
        session: &mut ExchangeSession,
        (vnode, watermark): (VnodeId, &Watermark),
        key: &[u8],
        mut entry: Entry,
    ) -> bool {
        block_in_place(|| self.engine.store.memory_cap().enforce(&mut entry));
        let (mut encoder, mut part) = (PartEncoder::new(key), Vec::new());
        let last = loop {
            while let Some(wait) = self.exchange_wait(session).filter(|_| !session.link.is_closed())
            {
                sleep(wait).await;
            }
            part.clear();
            let is_end = !encoder.encode_elements(&entry, &mut part);
            if is_end {
                encoder.encode_end(&mut part);
            }
            let Some(id) = self.send_part(session, vnode, watermark, &part) else { return false };
            if is_end {
                break SlabKey::of(id & !PUT_FROM_EXCHANGE);
            }
            yield_now().await;
        };
        block_in_place(|| drop(entry));
        self.metrics.exchange_entries_sent.add(1);
        while !session.link.is_closed() && self.await_without_deadline(last) {
            sleep(POLL_INTERVAL).await;
            self.renew_exchange_lock(session.peer, vnode);
        }
        session.last_sent = self.now();
        !session.link.is_closed()
    }

    /// Returns the id under which the part will be acknowledged; `None` if the link is closed.
    fn send_part(
        &self,
        session: &ExchangeSession,
        vnode: VnodeId,
        watermark: &Watermark,
        record: &[u8],
    ) -> Option<u64> {
        let cost = rate_control::cost(1, record.len());
        let (id, mut frame) = (self.register_transfer(session.peer, vnode, cost), BytesMut::new());
        Frame::PutWithWatermark { id, vnode, gc_watermark: &watermark.encode(), record }
            .encode(&mut frame);
        self.renew_exchange_lock(session.peer, vnode);
        self.send_transfer((session.peer, &session.link), id, &frame, cost).then_some(id)
    }

    /// Whether a transfer is still unacknowledged. It will not time out: the merge takes as long as
    /// the entry is large, and if it fails, the peer closes the link.
    fn await_without_deadline(&self, transfer: SlabKey) -> bool {
        let mut pending = self.replication.pending_rpcs.lock();
        let Some(PendingRpc::Transfer(sent)) = pending.find(transfer) else { return false };
        sent.deadline = UnixMs(u64::MAX);
        true
    }
}
