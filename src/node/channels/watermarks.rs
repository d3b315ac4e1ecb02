//! Sends the [expiry watermarks](crate::node::task::ended) to peers and merges theirs.

use bytes::BytesMut;
use tracing::error;

use crate::base::id::VnodeId;
use crate::node::task::batch::{Batch, PeerIndex};
use crate::peer::message::Message;

use super::Channels;

/// The kind of a `Posted` message that carries watermarks. Earlier releases ignore it.
pub(super) const WATERMARKS: u8 = 8;

impl Channels {
    /// Sends the watermarks of `vnodes` to all peers, together with the batch's events.
    pub(in crate::node) fn share_watermarks(
        &self,
        batch: &mut Batch,
        vnodes: impl Iterator<Item = VnodeId>,
    ) {
        let channel = &self.ended.encode(vnodes)[..];
        if channel.is_empty() {
            return;
        }
        for peer in self.cluster.others().filter(|&peer| self.knows(peer)) {
            batch.to(peer).send(&Message::Posted { kind: WATERMARKS, channel, text: &[] });
        }
    }

    /// Sends all watermarks to a peer that is about to coordinate again: it has missed the earlier ones.
    pub(in crate::node) fn hand_over_watermarks(&self, peer: PeerIndex) {
        if self.knows(peer) {
            let (channel, mut frames) =
                (&self.ended.encode(self.cluster.vnodes())[..], BytesMut::new());
            Message::Posted { kind: WATERMARKS, channel, text: &[] }.encode(&mut frames);
            self.send(peer, &frames);
        }
    }

    pub(super) fn merge_watermarks(&self, encoded: &[u8]) {
        if let Err(why) = self.ended.merge(encoded) {
            error!(%why, "a peer sent malformed expiry watermarks; expired events may repeat");
        }
    }
}
