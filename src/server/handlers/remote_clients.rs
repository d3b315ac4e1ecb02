//! CLIENT's subcommands across nodes. Behind a load balancer, a program's connections are at
//! different nodes.
//!
//! A request that names a client by its id goes to that client's node. With `cluster-enabled no`,
//! LIST, KILL, PAUSE and UNPAUSE go to all nodes. The peers run their part first, and the handler
//! combines their replies with its own.

use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_command::spec::handler::{Client, SessionCommand};
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::resolve;
use kvorum_node::common::Submitted;
use kvorum_resp::reply::Reply;
use kvorum_value::number::parse_strict_integer;

use super::client::{parse_filter, run_on_local_clients};
use super::client_filter::FilterUse;
use crate::Server;
use crate::client_registry::node_of_client;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;
use crate::session::remote_part::RemotePart;

/// Makes the node answer its peers' requests about its clients.
pub(crate) fn install(server: &Arc<Server>) {
    let weak = Arc::downgrade(server);
    server.node.executor.set_client_handler(move |args, out| match weak.upgrade() {
        Some(server) => answer_peer(&server, args, out),
        None => out.null(),
    });
    let weak = Arc::downgrade(server);
    server.node.pubsub.set_listener_finder(move |id| {
        let client = weak.upgrade()?.clients.find(id)?;
        client.request_pushes();
        Some(client.replies.clone())
    });
}

fn answer_peer(server: &Server, args: &[&[u8]], out: &mut Reply) {
    let args = [&[&b"client"[..]], &args[1..]].concat();
    let done = match resolve(&args).map(|spec| spec.run) {
        Ok(ExecKind::Session(SessionCommand::Client(what))) => {
            run_on_local_clients(server, what, &args, out)
        }
        _ => Err(b"ERR a peer sent an unknown request about clients".to_vec()),
    };
    if let Err(why) = done {
        out.error(why);
    }
}

/// The argument after REDIRECT in a request of CLIENT TRACKING.
fn redirect_id<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let mut words = args.iter().skip(3);
    while let Some(word) = words.next() {
        if is_keyword(word, "redirect") {
            return words.next().copied();
        }
        if is_keyword(word, "prefix") {
            words.next();
        }
    }
    None
}

/// The nodes that a request concerns; `None` stands for all.
fn concerned_nodes(server: &Server, what: Client, args: &[&[u8]]) -> Option<Vec<NodeId>> {
    let of_id = |id: &[u8]| parse_strict_integer(id).map(|id| node_of_client(id as u64));
    let unnamed = || server.settings().cluster_enabled.then(Vec::new);
    match what {
        Client::Unblock => Some(Vec::from_iter(of_id(args[2]))),
        Client::Tracking => Some(Vec::from_iter(redirect_id(args).and_then(of_id))),
        Client::List | Client::Kill => {
            let usage = if what == Client::List { FilterUse::List } else { FilterUse::Kill };
            let Ok(filter) = parse_filter(server, usage, args) else { return Some(Vec::new()) };
            let named = filter.ids().map(|ids| ids.iter().map(|&id| node_of_client(id as u64)));
            named.map(Vec::from_iter).or_else(unnamed)
        }
        Client::Pause | Client::Unpause => unnamed(),
        _ => Some(Vec::new()),
    }
}

/// Whether a request names a client of a member that cannot be asked. That client may be active.
pub(super) fn names_unreachable_client(server: &Server, what: Client, args: &[&[u8]]) -> bool {
    let node = &server.node;
    let is_unreachable = |id: NodeId| {
        id != node.cluster.id()
            && node.cluster.topology().member(id).is_some()
            && !node.executor.can_query_clients(id)
    };
    concerned_nodes(server, what, args).into_iter().flatten().any(is_unreachable)
}

impl Session {
    /// Sends the peers their part of a CLIENT request. Returns whether it must wait.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn query_peer_clients(
        &mut self,
        server: &Server,
        (spec, what): (&Spec, Client),
        args: &[&[u8]],
    ) -> bool {
        if let RemotePart::Sent(replies) = std::mem::take(&mut self.remote_part) {
            self.remote_part = RemotePart::Answered(replies);
            return false;
        }
        if self.multi.is_open() || self.admit(server, spec, args).is_err() {
            return false;
        }
        let (nodes, me) = (concerned_nodes(server, what, args), server.node.cluster.id());
        if nodes.as_ref().is_some_and(|nodes| nodes.iter().all(|&node| node == me)) {
            return false;
        }
        if self.pending > 0 {
            return true;
        }
        // The listener's node only says whether it exists.
        let list = redirect_id(args).map(|id| [args[0], b"list", b"id", id]);
        let args =
            list.as_ref().filter(|_| what == Client::Tracking).map_or(args, |list| &list[..]);
        let is_wanted = |node| nodes.as_ref().is_none_or(|nodes| nodes.contains(&node));
        let executor = &server.node.executor;
        let Some(replies) =
            executor.query_clients(&mut self.batch, args, &is_wanted, &self.replies)
        else {
            return false;
        };
        self.remote_part = RemotePart::Sent(replies);
        self.track_pending(Submitted::Pending, ExpectedReply::Read);
        true
    }
}
