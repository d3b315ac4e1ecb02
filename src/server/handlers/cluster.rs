//! CLUSTER, READONLY and READWRITE, for compatibility with Redis Cluster clients.
//!
//! These commands change nothing but the connection; the topology is changed with `KV.CLUSTER`.

use kvorum_base::id::{NodeId, Slot};
use kvorum_base::limits::SLOTS;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::Cluster;
use kvorum_command::spec::parse::parse_i64;
use kvorum_command::txn::specs;
use kvorum_node::common::{Submitted, clock};
use kvorum_node::request::slot_keys::SlotKeysQuery;
use kvorum_peer::state::LinkState;
use kvorum_resp::reply::Reply;
use kvorum_resp::value;
use kvorum_ring::slot::slot_of;
use kvorum_ring::topology::Topology;
use kvorum_runtime::time::Instant;

use crate::Server;
use crate::identity::ServerIdentity;
use crate::identity::address_book::AddressBook;
use crate::identity::member_roles::MemberRoles;
use crate::identity::slot_map::SlotMap;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;
use crate::slot_map_cache::{SlotMapKey, SlotMapVersion};

const DISABLED: &str = "ERR This instance has cluster support disabled";

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    command: Cluster,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match command {
        // As in Valkey, replica reads need no cluster mode.
        Cluster::ReadOnly => {
            server.node.executor.allow_replica_reads();
            return set_readonly(session, true, out);
        }
        Cluster::ReadWrite => return set_readonly(session, false, out),
        _ => {}
    }
    let (node, identity) = (&server.node, ServerIdentity::of(server, &session.client));
    if !identity.is_cluster_enabled() {
        return out.error(DISABLED);
    }
    // Read the version before the state that it covers.
    let routes = node.cluster.version();
    let topology = node.cluster.topology();
    let addresses = AddressBook::of(server);
    let viewpoint = addresses.viewpoint(&session.client);
    let roles = identity.has_one_master.then(|| MemberRoles::read(server));
    let master = roles.and_then(|roles| {
        roles.master_for(&topology, node.cluster.id(), session.client.address.ip())
    });
    let slot_map = || {
        SlotMap::new(
            &topology,
            viewpoint,
            master,
            |vnode| node.cluster.preference_list(vnode).collect(),
            |vnode| node.executor.router.locator.leader_or_coordinator(vnode),
            |member| node.cluster.reachability(member),
        )
    };
    let cached = |out: &mut Reply, render: &dyn Fn(&mut Reply)| {
        let state = SlotMapVersion {
            routes,
            topology: topology.epoch(),
            client_addresses: addresses.client_addresses.clone(),
            ports: addresses.ports.clone(),
        };
        let key = SlotMapKey {
            command,
            protocol: out.protocol,
            local_ip: viewpoint.local_ip,
            is_tls: session.client.is_tls,
            master,
        };
        server.slot_map_cache.write_reply(state, key, out, render);
    };
    match command {
        Cluster::Asking | Cluster::ReadOnly | Cluster::ReadWrite => out.ok(),
        // Each node appears alone in its shard, so both have the same id.
        Cluster::MyId | Cluster::MyShardId => {
            out.bulk(topology.redis_id(node.cluster.id()).as_bytes())
        }
        Cluster::KeySlot => out.integer(i64::from(slot_of(args[2]).0)),
        Cluster::Info => {
            let (sent, received) = message_counts(server);
            out.verbatim(&slot_map().summary_text(sent, received));
        }
        Cluster::Nodes => cached(out, &|out| out.verbatim(&slot_map().nodes_text())),
        Cluster::Slots => cached(out, &|out| value::encode(&slot_map().slots(), out)),
        Cluster::Shards => cached(out, &|out| value::encode(&slot_map().shards(), out)),
        Cluster::Links => write_links(server, out),
        Cluster::Replicas => replicas(&slot_map(), &topology, args[2], out),
        Cluster::CountKeysInSlot | Cluster::GetKeysInSlot => {
            match parse_slot_query(session, args) {
                Ok(Ok(query)) => slot_keys(server, session, identity, query, out),
                Ok(Err(why)) => out.error(why),
                Err(error) => out.error(error.line()),
            }
        }
    }
}

fn set_readonly(session: &mut Session, readonly: bool, out: &mut Reply) {
    session.readonly = readonly;
    session.client.attributes.lock().readonly = readonly;
    out.ok();
}

/// Messages sent to peers and received from them.
fn message_counts(server: &Server) -> (u64, u64) {
    let Some(links) = server.node.replication.running() else { return (0, 0) };
    let counters = links.peers().filter_map(|peer| links.counters(peer));
    counters.fold((0, 0), |(sent, received), peer| {
        (sent + peer.frames_out.read(), received + peer.frames_in.read())
    })
}

/// Runs CLUSTER LINKS. There is one bidirectional link per peer, where Redis has two.
fn write_links(server: &Server, out: &mut Reply) {
    let Some(links) = server.node.replication.running() else { return out.array(0) };
    let up: Vec<_> = links
        .peers()
        .filter_map(|peer| match links.state(peer)? {
            LinkState::Up { since, .. } => Some((peer, since, links.outbox(peer)?)),
            LinkState::Down { .. } => None,
        })
        .collect();
    out.array(up.len());
    for (peer, since, outbox) in up {
        let age_ms = Instant::now().duration_since(since).as_millis() as u64;
        let created = clock::now().0.saturating_sub(age_ms);
        let queued = outbox.queued_bytes() as i64;
        out.map(6);
        out.bulk(b"direction");
        out.bulk(b"to");
        out.bulk(b"node");
        out.bulk(server.node.cluster.topology().redis_id(peer).as_bytes());
        out.bulk(b"create-time");
        out.integer(created as i64);
        out.bulk(b"events");
        out.bulk(b"rw");
        out.bulk(b"send-buffer-allocated");
        out.integer(queued);
        out.bulk(b"send-buffer-used");
        out.integer(queued);
    }
}

fn replicas(slot_map: &SlotMap<'_>, topology: &Topology, id: &[u8], out: &mut Reply) {
    let is_meant = |node: &NodeId| topology.redis_id(*node).as_bytes().eq_ignore_ascii_case(id);
    match topology.members().iter().map(|member| member.node).find(is_meant) {
        Some(node) => {
            let lines = slot_map.replicas_of(node);
            out.array(lines.len());
            lines.iter().for_each(|line| out.bulk(line.as_bytes()));
        }
        None => out.error([b"ERR Unknown node ", id].concat()),
    }
}

/// Parses COUNTKEYSINSLOT, or GETKEYSINSLOT with its count. The inner error is for a number out of
/// range.
fn parse_slot_query<'a>(
    session: &Session,
    args: &[&'a [u8]],
) -> Result<Result<SlotKeysQuery, &'static str>, CommandError<'a>> {
    let slot = u16::try_from(parse_i64(args[2])?).ok().filter(|&slot| slot < SLOTS).map(Slot);
    let count = args.get(3).map(|count| parse_i64(count)).transpose()?;
    Ok(match (slot, count.map(usize::try_from).transpose()) {
        (Some(slot), Ok(count)) => Ok(SlotKeysQuery { slot, database: session.database, count }),
        _ if count.is_none() => Err("ERR Invalid slot"),
        _ => Err("ERR Invalid slot or number of keys"),
    })
}

/// As in Redis Cluster, a node answers from its own keys. But a client that is shown one master can
/// ask no other, so that one asks for it. The replies of a transaction cannot wait for that.
fn slot_keys(
    server: &Server,
    session: &mut Session,
    identity: ServerIdentity,
    query: SlotKeysQuery,
    out: &mut Reply,
) {
    let (router, request) =
        (&server.node.executor.router, session.request(&specs::SLOT_KEYS, &[], None));
    if identity.has_one_master
        && session.last_command != "exec"
        && router.forward_slot_keys(&mut session.batch, &request, query, &session.replies)
    {
        return session.track_pending(Submitted::Pending, ExpectedReply::Read);
    }
    router.locator.write_slot_keys(query, session.batch.now(), out);
}
