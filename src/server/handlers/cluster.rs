//! CLUSTER, READONLY and READWRITE, for compatibility with Redis Cluster clients.
//!
//! These commands change nothing but the connection; the topology is changed with `KV.CLUSTER`. No
//! node ever replies MOVED, because each forwards requests to their coordinator.

use crate::base::id::{NodeId, Slot};
use crate::base::limits::SLOTS;
use crate::command::spec::error::CommandError;
use crate::command::spec::handler::Cluster;
use crate::command::spec::parse::parse_i64;
use crate::node::common::clock;
use crate::peer::state::LinkState;
use crate::resp::reply::Reply;
use crate::resp::value;
use crate::ring::slot::slot_of;
use crate::ring::topology::Topology;
use crate::runtime::time::Instant;

use crate::server::Server;
use crate::server::identity::ServerIdentity;
use crate::server::identity::member_roles::MemberRoles;
use crate::server::identity::slot_map::{ClientViewpoint, SlotMap};
use crate::server::session::Session;
use crate::server::slot_map_cache::{SlotMapKey, SlotMapVersion};

const DISABLED: &str = "ERR This instance has cluster support disabled";

/// Runs one of this module's commands.
pub(in crate::server) fn run(
    server: &Server,
    session: &mut Session,
    command: Cluster,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let (node, identity) = (&server.node, ServerIdentity::of(server, &session.client));
    // As in Valkey, replica reads need no cluster mode.
    if !identity.is_cluster_enabled() && !matches!(command, Cluster::ReadOnly | Cluster::ReadWrite)
    {
        return out.error(DISABLED);
    }
    // Read the version before the state that it covers.
    let routes = node.cluster.version();
    let topology = node.cluster.topology();
    let (settings, clients_at) = (server.settings(), node.cluster.client_addresses());
    let ports = node.cluster.listener_ports();
    let viewpoint = ClientViewpoint {
        local_node: node.cluster.id(),
        local_ip: session.client.local.ip(),
        announced: settings.announce_host.as_deref(),
        client_addresses: &clients_at,
        tls_ports: session.client.is_tls.then_some(&ports),
    };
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
            |vnode| node.executor.router.leader_or_coordinator(vnode),
            |member| node.cluster.reachability(member),
        )
    };
    let cached = |out: &mut Reply, render: &dyn Fn(&mut Reply)| {
        let state = SlotMapVersion {
            routes,
            topology: topology.epoch(),
            client_addresses: clients_at.clone(),
            ports: ports.clone(),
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
        Cluster::Asking => out.ok(),
        Cluster::ReadOnly => set_readonly(session, true, out),
        Cluster::ReadWrite => set_readonly(session, false, out),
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
        Cluster::CountKeysInSlot => write_error(count_keys(server, session, args, out), out),
        Cluster::GetKeysInSlot => write_error(list_keys(server, session, args, out), out),
    }
}

fn write_error(done: Result<(), CommandError<'_>>, out: &mut Reply) {
    if let Err(error) = done {
        out.error(error.line());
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

fn slot(number: i64) -> Option<Slot> {
    u16::try_from(number).ok().filter(|&slot| slot < SLOTS).map(Slot)
}

/// Visits the visible keys of `slot` that this node holds.
fn visit_keys(server: &Server, session: &Session, slot: Slot, mut visit: impl FnMut(&[u8])) {
    let topology = server.node.cluster.topology();
    let ring_vnodes = topology.keyspace_rings().iter().map(|ring| ring.vnode_at(slot));
    for vnode in ring_vnodes.chain([topology.vnode_of(slot)]) {
        let executor = &server.node.executor;
        let now = executor.router.read_time_of(vnode, session.batch.now());
        executor.router.engine_of(vnode).store().read(vnode, now, |keys| {
            keys.scan(0..1 << 16, |key, _| {
                if slot_of(key) == slot
                    && let Some(name) = session.database.name(key)
                {
                    visit(name);
                }
            });
        });
    }
}

fn count_keys<'a>(
    server: &Server,
    session: &Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    match slot(parse_i64(args[2])?) {
        Some(slot) => {
            let mut count = 0;
            visit_keys(server, session, slot, |_| count += 1);
            out.integer(count);
        }
        None => out.error("ERR Invalid slot"),
    }
    Ok(())
}

fn list_keys<'a>(
    server: &Server,
    session: &Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    let (slot, count) = (slot(parse_i64(args[2])?), usize::try_from(parse_i64(args[3])?));
    let (Some(slot), Ok(count)) = (slot, count) else {
        out.error("ERR Invalid slot or number of keys");
        return Ok(());
    };
    let mut found: Vec<Vec<u8>> = Vec::new();
    visit_keys(server, session, slot, |key| {
        if found.len() < count {
            found.push(key.to_vec());
        }
    });
    out.array(found.len());
    found.iter().for_each(|key| out.bulk(key));
    Ok(())
}
