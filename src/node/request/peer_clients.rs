//! Carries CLIENT's subcommands to the nodes whose clients they concern. The server layer runs them.

use std::sync::Arc;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_command::txn::specs;
use kvorum_resp::reply::Reply;

use super::Executor;
use crate::cluster::capabilities::Capability;
use crate::common::batch::Batch;
use crate::common::reply_queue::ReplyQueue;
use crate::common::script_cache::{PeerLookup, PeerReplies};

/// Runs a subcommand, given with its whole request, on this node's clients.
pub(super) type ClientHandler = Box<dyn Fn(&[&[u8]], &mut Reply) + Send + Sync>;

impl Executor {
    /// Sets what answers the peers' requests about clients.
    pub fn set_client_handler(&self, run: impl Fn(&[&[u8]], &mut Reply) + Send + Sync + 'static) {
        self.client_handler.get_or_init(|| Box::new(run));
    }

    /// Whether `node` is linked, and answers requests about its clients.
    pub fn can_query_clients(&self, node: NodeId) -> bool {
        self.cluster.routes.index(node).is_some_and(|peer| {
            self.replication.is_linked(peer)
                && self.replication.supports(peer, Capability::RemoteClients)
        })
    }

    /// Sends a CLIENT request to the linked peers that `is_wanted`, and reserves a position in
    /// `replies` that is released when all have answered. `None` if there is no such peer.
    pub fn query_clients(
        &self,
        batch: &mut Batch,
        args: &[&[u8]],
        is_wanted: &dyn Fn(NodeId) -> bool,
        replies: &Arc<ReplyQueue>,
    ) -> Option<Arc<PeerReplies>> {
        let is_asked = |peer: MemberIndex| {
            let node = self.cluster.routes.node(peer);
            self.can_query_clients(node) && is_wanted(node)
        };
        let args = [&[specs::CLIENTS.name.as_bytes()], &args[1..]].concat();
        let collected = Arc::<PeerReplies>::default();
        let collect = |asked| {
            PeerLookup::collecting(collected.clone(), asked, replies.clone(), replies.reserve())
        };
        let is_any = self.forwarder.send_to_peers(batch, &specs::CLIENTS, &args, is_asked, collect);
        is_any.then_some(collected)
    }

    /// Answers a peer's request.
    pub(super) fn answer_client_query(&self, args: &[&[u8]], out: &mut Reply) {
        match self.client_handler.get() {
            Some(run) => run(args, out),
            // The node is starting, and has no clients yet.
            None => out.null(),
        }
    }
}
