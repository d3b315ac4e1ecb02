//! CLUSTER, READONLY and READWRITE: what makes cluster clients of Redis feel at home.
//!
//! Nothing here changes anything but the connection: the topology is changed at the operator's
//! door. No node ever answers MOVED, for each passes on what another coordinates.

use std::time::Instant;

use crate::base::id::{NodeId, Slot};
use crate::base::limits::SLOTS;
use crate::command::row::does::Cluster;
use crate::command::row::fault::Fault;
use crate::command::row::number::integer;
use crate::peer::state::LinkState;
use crate::resp::nested;
use crate::resp::reply::Reply;
use crate::ring::layout::Layout;
use crate::ring::slot::slot_of;
use crate::ring::topology::Topology;

use super::Server;
use super::chart::{Chart, Standpoint};
use super::drawn::{Question, State};
use super::session::Session;

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Cluster,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let node = &server.node;
    // Before all by which is drawn.
    let routes = node.cluster.version();
    let topology = node.cluster.topology();
    let (settings, clients_at) = (server.settings(), node.cluster.clients_at());
    let from = Standpoint {
        at: node.cluster.id(),
        by: session.client.local.ip().to_canonical(),
        announced: settings.announce_host.as_deref(),
        clients_at: &clients_at,
    };
    let chart = || {
        Chart::new(
            &topology,
            from,
            |vnode| node.cluster.order(vnode).collect(),
            |vnode| node.cluster.coordinator(vnode),
            |member| node.cluster.reach(member),
        )
    };
    let once = |out: &mut Reply, draw: &dyn Fn(&mut Reply)| {
        let state = State { routes, topology: topology.epoch(), clients_at: clients_at.clone() };
        let question = Question { what, protocol: out.protocol, by: from.by };
        server.drawn.answer(state, question, out, draw);
    };
    match what {
        Cluster::ReadOnly => set_readonly(session, true, out),
        Cluster::ReadWrite => set_readonly(session, false, out),
        // Each node shows itself alone in its shard, so the two have one name.
        Cluster::MyId | Cluster::MyShardId => {
            out.bulk(topology.redis_id(node.cluster.id()).as_bytes())
        }
        Cluster::KeySlot => out.integer(i64::from(slot_of(args[2]).0)),
        Cluster::Info => {
            let (sent, received) = messages(server);
            out.verbatim(&chart().summary_text(sent, received));
        }
        Cluster::Nodes => once(out, &|out| out.verbatim(&chart().nodes_text())),
        Cluster::Slots => once(out, &|out| nested::encode(&chart().slots(), out)),
        Cluster::Shards => once(out, &|out| nested::encode(&chart().shards(), out)),
        Cluster::Links => write_links(server, out),
        Cluster::Replicas => replicas(&chart(), &topology, args[2], out),
        Cluster::CountKeysInSlot => answer(count_keys(server, session, args, out), out),
        Cluster::GetKeysInSlot => answer(list_keys(server, session, args, out), out),
    }
}

/// What clients are told that this is. A plain client that hears of a cluster may refuse keys of several
/// slots by itself; who asks for CLUSTER SLOTS is answered in any case.
pub(super) fn mode(server: &Server) -> &'static str {
    match server.node.cluster.layout() {
        Layout::Together => "standalone",
        Layout::Spread => "cluster",
    }
}

fn answer(done: Result<(), Fault<'_>>, out: &mut Reply) {
    if let Err(fault) = done {
        out.error(fault.line());
    }
}

fn set_readonly(session: &mut Session, readonly: bool, out: &mut Reply) {
    session.readonly = readonly;
    session.client.words.lock().readonly = readonly;
    out.ok();
}

/// Messages sent to peers and received from them.
fn messages(server: &Server) -> (u64, u64) {
    let Some(links) = server.node.links.running() else { return (0, 0) };
    let counters = links.peers().filter_map(|peer| links.counters(peer));
    counters.fold((0, 0), |(sent, received), peer| {
        (sent + peer.frames_out.read(), received + peer.frames_in.read())
    })
}

/// One link a peer, which both ends use: Redis would call it one of two.
fn write_links(server: &Server, out: &mut Reply) {
    let Some(links) = server.node.links.running() else { return out.array(0) };
    let up: Vec<_> = links
        .peers()
        .filter_map(|peer| match links.state(peer)? {
            LinkState::Up { since, .. } => Some((peer, since, links.outbox(peer)?)),
            LinkState::Down { .. } => None,
        })
        .collect();
    out.array(up.len());
    for (peer, since, outbox) in up {
        let age_ms = Instant::now().saturating_duration_since(since).as_millis() as u64;
        let created = crate::node::now().0.saturating_sub(age_ms);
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

fn replicas(chart: &Chart<'_>, topology: &Topology, id: &[u8], out: &mut Reply) {
    let is_meant = |node: &NodeId| topology.redis_id(*node).as_bytes().eq_ignore_ascii_case(id);
    match topology.members().iter().map(|member| member.node).find(is_meant) {
        Some(node) => {
            let lines = chart.replicas_of(node);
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
fn keys_of(server: &Server, session: &Session, slot: Slot, mut visit: impl FnMut(&[u8])) {
    let topology = server.node.cluster.topology();
    let sides = topology.side_rings().iter().map(|side| side.vnode_at(slot));
    for vnode in sides.chain([topology.vnode_of(slot)]) {
        server.node.engine.store().read(vnode, session.batch.now(), |keys| {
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
) -> Result<(), Fault<'a>> {
    match slot(integer(args[2])?) {
        Some(slot) => {
            let mut count = 0;
            keys_of(server, session, slot, |_| count += 1);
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
) -> Result<(), Fault<'a>> {
    let (slot, most) = (slot(integer(args[2])?), usize::try_from(integer(args[3])?));
    let (Some(slot), Ok(most)) = (slot, most) else {
        out.error("ERR Invalid slot or number of keys");
        return Ok(());
    };
    let mut found: Vec<Vec<u8>> = Vec::new();
    keys_of(server, session, slot, |key| {
        if found.len() < most {
            found.push(key.to_vec());
        }
    });
    out.array(found.len());
    found.iter().for_each(|key| out.bulk(key));
    Ok(())
}
