//! Large records from peers, which are merged in the background. Later writes are acknowledged
//! before them.

use crate::common::batch::OutgoingFrames;
use kvorum_base::id::MemberIndex;
use kvorum_peer::message::Message;
use kvorum_peer::stream_receiver::{BackgroundMerge, PendingSeqs, StreamReceiver};
use kvorum_runtime::lock::MutexGuard;

use super::Replication;

/// Encodes an acknowledgement of the stream up to `upto`, except for the writes in `except`.
fn encode_ack(out: &mut OutgoingFrames, upto: u64, except: &PendingSeqs) {
    if except.is_empty() {
        return Message::RepAck { upto }.encode(&mut out.frames);
    }
    let bytes: Vec<u8> = except.iter().flat_map(|number| number.to_le_bytes()).collect();
    Message::RepAckExcept { upto, pending: &bytes }.encode(&mut out.frames);
}

impl Replication {
    /// Adds to `out` the acknowledgement for `peer`, to be sent once its writes up to `upto` are in
    /// the WAL.
    pub(crate) fn acknowledge_to(&self, peer: MemberIndex, upto: u64, out: &mut OutgoingFrames) {
        let (upto, except) = self.peers[usize::from(peer)].incoming.lock().ack_up_to(upto);
        encode_ack(out, upto, &except);
    }

    /// Records that the writes of `peer` up to `upto` are in the WAL, except for pending large
    /// records.
    pub(crate) fn record_committed(&self, peer: MemberIndex, upto: u64) {
        self.update_incoming(peer, |incoming| incoming.on_logged(upto));
    }

    /// Locks the stream of `peer`, to register a write that is merged later than its successors.
    pub(crate) fn incoming(&self, peer: MemberIndex) -> MutexGuard<'_, StreamReceiver> {
        self.peers[usize::from(peer)].incoming.lock()
    }

    /// Records that the merge has ended; `is_committed` is whether the record is in the WAL.
    pub(crate) fn end_large_merge(
        &self,
        peer: MemberIndex,
        record: BackgroundMerge,
        is_committed: bool,
    ) {
        self.update_incoming(peer, |incoming| incoming.end_merge(record, is_committed));
    }

    /// Records that these writes of `peer`, which had to wait, are in the WAL.
    pub(crate) fn record_waiting_committed(&self, peer: MemberIndex, records: &[BackgroundMerge]) {
        if !records.is_empty() {
            self.update_incoming(peer, |incoming| incoming.on_pending_logged(records));
        }
    }

    /// Repeats the acknowledgement, so that `peer` knows that its record is still being merged.
    pub(crate) fn send_merge_keepalive(&self, peer: MemberIndex) {
        self.update_incoming(peer, |_| true);
    }

    /// Updates the state of the incoming stream, and sends an acknowledgement if `update` returns
    /// `true`.
    fn update_incoming(&self, peer: MemberIndex, update: impl FnOnce(&mut StreamReceiver) -> bool) {
        let ack = {
            let mut incoming = self.peers[usize::from(peer)].incoming.lock();
            update(&mut incoming).then(|| incoming.ack())
        };
        if let Some(((upto, except), link)) = ack.zip(self.outbox(peer)) {
            let mut out = OutgoingFrames::default();
            encode_ack(&mut out, upto, &except);
            // If this is lost, the write is resent on the next link.
            let _ = link.append(&out.frames, 0);
        }
    }

    /// Whether a large record of one of `peers` is still being received or merged.
    pub(crate) fn has_large_records_pending(
        &self,
        mut peers: impl Iterator<Item = MemberIndex>,
    ) -> bool {
        peers.any(|peer| self.peers[usize::from(peer)].incoming.lock().has_pending())
    }

    /// The same for `peer` and this node's region. A record from another may take arbitrarily long.
    pub(crate) fn waits_for_large_records(&self, peer: MemberIndex) -> bool {
        let peers = self
            .cluster
            .peers()
            .filter(|&other| other == peer || !self.cluster.routes.is_async(other));
        self.has_large_records_pending(peers)
    }
}
