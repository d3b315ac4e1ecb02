//! Sends the [expiry watermarks](crate::node::common::expired_events) to peers and merges theirs.

use bytes::BytesMut;
use tracing::error;

use crate::base::id::{MemberIndex, VnodeId};
use crate::node::common::batch::Batch;
use crate::peer::message::Message;

use super::PubSub;

/// The kind of a `Publish` message that carries watermarks. Earlier releases ignore it.
pub(super) const EXPIRY_WATERMARKS: u8 = 8;

impl PubSub {
    /// Sends the watermarks of `vnodes` to all peers, together with the batch's events.
    pub(in crate::node) fn broadcast_expiry_watermarks(
        &self,
        batch: &mut Batch,
        vnodes: impl Iterator<Item = VnodeId>,
    ) {
        let channel = &self.expired_events.encode(vnodes)[..];
        if channel.is_empty() {
            return;
        }
        for peer in self.cluster.peers().filter(|&peer| self.is_peer_active(peer)) {
            batch.to(peer).send(&Message::Publish { kind: EXPIRY_WATERMARKS, channel, text: &[] });
        }
    }

    /// Sends all watermarks to a peer that is about to coordinate again: it has missed the earlier
    /// ones.
    pub(in crate::node) fn send_expiry_watermarks(&self, peer: MemberIndex) {
        if self.is_peer_active(peer) {
            let (channel, mut frames) =
                (&self.expired_events.encode(self.cluster.vnodes())[..], BytesMut::new());
            Message::Publish { kind: EXPIRY_WATERMARKS, channel, text: &[] }.encode(&mut frames);
            self.send(peer, &frames);
        }
    }

    pub(super) fn merge_expiry_watermarks(&self, encoded: &[u8]) {
        if let Err(why) = self.expired_events.merge(encoded) {
            error!(%why, "a peer sent malformed expiry watermarks; expired events may repeat");
        }
    }
}
