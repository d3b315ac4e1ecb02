//! The peers' replies to a CLIENT request, which its handler combines with its own.

use std::sync::Arc;

use kvorum_node::common::script_cache::PeerReplies;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;

/// The peers' part of a connection's next request.
#[derive(Debug, Default)]
pub(crate) enum RemotePart {
    #[default]
    None,
    Sent(Arc<PeerReplies>),
    /// The request is being dispatched. If that rejects it, the next one discards these.
    Answered(Arc<PeerReplies>),
}

impl RemotePart {
    /// Takes the peers' replies. One that has not answered has an error.
    pub(crate) fn take(&mut self) -> Vec<RespValue> {
        let RemotePart::Answered(replies) = std::mem::take(self) else { return Vec::new() };
        let read = |reply: &[u8]| Some(decode(reply, Protocol::Resp2).ok()??.0);
        replies.replies().iter().filter_map(|reply| read(reply)).collect()
    }
}
