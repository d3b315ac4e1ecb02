//! KV.STATUS, KV.READY and INFO's member lines: the members as this node sees them.
//!
//! Each node has its own failure detector, so two nodes may disagree about a third. Showing that is
//! the command's purpose.

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_membership::heartbeat::GossipReport;
use kvorum_membership::usage::MemberUsage;
use kvorum_node::cluster::members::state_name;
use kvorum_node::common::clock;
use kvorum_node::linear::view::GroupView;
use kvorum_node::status::MemberStatus;
use kvorum_resp::reply::Reply;
use kvorum_resp::value::{self, RespValue};
use kvorum_ring::member::Address;

use crate::Server;
use crate::client_pause::PauseMode;
use crate::session::admission::LOADING_ERROR;

/// KV.STATUS: one map per member, sorted by id.
pub(crate) fn run(server: &Server, out: &mut Reply) {
    let now = clock::now();
    let topology = server.node.cluster.topology();
    let clients_at = server.node.cluster.client_addresses();
    let (waits_for, declared_dead) =
        (server.node.repair.unready_reason(), server.node.repair.given_up());
    let groups = server.node.linear.views();
    let statuses = server.node.member_statuses();
    let regions = server.node.region_statuses(&statuses);
    let coordinator = server.node.cluster.sole_coordinator();
    let rows = statuses.into_iter().filter_map(|status| {
        let member = topology.member(status.node)?;
        let since = |at: kvorum_base::time::UnixMs| now.0.saturating_sub(at.0);
        let known = || Address { host: member.host.clone(), port: member.client_port };
        let address = clients_at.get(&status.node).cloned().unwrap_or_else(known);
        let mut row = member_map(address, &status, status.last_exchange.map(since));
        if let RespValue::Map(fields) = &mut row {
            // A node knows these fields only for itself.
            let why = waits_for.as_ref().filter(|_| status.is_me);
            let why = why.map_or(RespValue::Null, |why| RespValue::bulk(one_line(why)));
            fields.push((RespValue::bulk("waits-for"), why));
            let remembers = server.node.repair.gc.tombstone_backlog().filter(|_| status.is_me);
            let remembers =
                remembers.map_or(RespValue::Null, |what| RespValue::bulk(what.to_string()));
            fields.push((RespValue::bulk("remembers"), remembers));
            fields.push((RespValue::bulk("given-up"), flag(declared_dead.contains(&status.node))));
            fields.push((RespValue::bulk("disk-stalled"), flag(status.is_disk_stalled())));
            fields.push((RespValue::bulk("coordinator"), flag(coordinator == Some(status.node))));
            if let Some(region) = regions.iter().find(|region| region.name == member.region) {
                fields.push((RespValue::bulk("region"), RespValue::bulk(region.name.clone())));
                fields.push((RespValue::bulk("region-lag-ms"), integer(region.lag_ms)));
            }
            if status.is_me && !groups.is_empty() {
                let groups = RespValue::array(groups.iter().map(group_map));
                fields.push((RespValue::bulk("linear-groups"), groups));
            }
        }
        Some(row)
    });
    value::encode(&RespValue::array(rows), out);
}

/// KV.READY: whether clients should be sent here. Only an authenticated client gets the reason why
/// not.
pub(crate) fn ready(server: &Server, is_authenticated: bool, out: &mut Reply) {
    match server.node.repair.unready_reason() {
        _ if server.node.engine.is_loading() || server.import_gate.is_closed() => {
            out.error(LOADING_ERROR)
        }
        None if server.pauses.mode() == Some(PauseMode::All) => {
            out.error("NOTREADY this node has paused its clients")
        }
        None => out.simple("READY"),
        Some(why) if is_authenticated => {
            out.error(format!("NOTREADY this node {}", one_line(&why)))
        }
        Some(_) => out.error("NOTREADY authenticate to see the reason"),
    }
}

pub(super) const NOT_COORDINATOR: &str = "NOTREADY this node does not coordinate";

/// KV.READY COORDINATOR: the same, but only if the node would not forward their requests.
pub(crate) fn ready_to_coordinate(server: &Server, is_authenticated: bool, out: &mut Reply) {
    let mark = out.bytes.len();
    ready(server, is_authenticated, out);
    if out.bytes[mark] == b'+' && !is_coordinator(server) {
        out.bytes.truncate(mark);
        out.error(NOT_COORDINATOR);
    }
}

/// Whether this node coordinates or leads any vnode of the default keyspace.
fn is_coordinator(server: &Server) -> bool {
    let (node, me) = (&server.node, Some(server.node.cluster.id()));
    let mut vnodes = (0..node.cluster.topology().main_vnodes()).map(VnodeId);
    vnodes.any(|vnode| node.executor.router.locator.leader_or_coordinator(vnode) == me)
}

/// Replaces line breaks, which would end the reply or start a new field.
pub(crate) fn one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}

fn integer(number: impl TryInto<i64>) -> RespValue {
    RespValue::Integer(number.try_into().unwrap_or(i64::MAX))
}

fn or_null<T: TryInto<i64>>(number: Option<T>) -> RespValue {
    number.map_or(RespValue::Null, integer)
}

fn flag(truth: bool) -> RespValue {
    RespValue::Integer(i64::from(truth))
}

fn member_map(address: Address, status: &MemberStatus, exchanged_ms: Option<u64>) -> RespValue {
    let own = status.report.as_ref();
    let of = |field: fn(&GossipReport) -> u64| or_null(own.map(field));
    let usage = own.and_then(|own| own.fullness.as_ref());
    let full = |field: fn(&MemberUsage) -> u64| or_null(usage.map(field));
    let suspected_by = status.suspected_by.iter().map(|node| RespValue::bulk(node.to_string()));
    let rows = [
        ("node", RespValue::bulk(status.node.to_string())),
        ("host", RespValue::bulk(address.host)),
        ("port", RespValue::Integer(i64::from(address.port))),
        ("me", flag(status.is_me)),
        ("state", RespValue::bulk(status.reachability.name())),
        ("gossip", RespValue::bulk(state_name(status.state))),
        ("phi", RespValue::bulk(format!("{:.2}", status.phi))),
        ("silence-ms", integer(status.silence_ms)),
        ("counting", own.map_or(RespValue::Null, |own| flag(own.counting))),
        ("processor-percent", of(|own| own.processor_percent.into())),
        ("commands-per-second", of(|own| own.commands_per_s.into())),
        ("lag-changes", integer(status.lag_changes)),
        ("lag-ms", integer(status.lag_ms)),
        ("hints", integer(status.hints)),
        ("recovering-vnodes", of(|own| own.recovering.into())),
        ("last-exchange-ms", or_null(exchanged_ms)),
        ("clock-ms", or_null(status.clock_offset_ms)),
        ("clock-off", flag(status.is_clock_skewed)),
        ("heard-elsewhere-ms", or_null(status.seen_by_others_ms)),
        ("suspected-by", RespValue::array(suspected_by)),
        ("epoch", of(|own| own.epoch)),
        ("memory-used", full(|usage| usage.memory.used)),
        ("memory-limit", full(|usage| usage.memory.limit)),
        ("disk-used", full(|usage| usage.disk.used)),
        ("disk-limit", full(|usage| usage.disk.limit)),
    ];
    RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).into())
}

fn group_map(group: &GroupView) -> RespValue {
    let name = |node: &NodeId| RespValue::bulk(node.to_string());
    let rows = [
        ("prefix", RespValue::bulk(group.spec.prefix.clone())),
        ("role", RespValue::bulk(group.role)),
        ("leader", group.leader.as_ref().map_or(RespValue::Null, name)),
        ("term", integer(group.term.0)),
        ("commit-index", integer(group.commit.0)),
        ("lag", integer(group.lag)),
        ("amnesiac", flag(group.has_amnesia)),
        ("voters", RespValue::array(group.voters.iter().map(name))),
        ("stalled", flag(group.is_stalled)),
    ];
    let of_shard = group.spec.shard.into_iter().flat_map(|shard| {
        [("shard", integer(shard)), ("in-doubt", integer(group.requests.in_doubt))]
    });
    let rows = rows.into_iter().chain(of_shard);
    RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).collect())
}

/// A member's line in INFO: its name and its fields.
pub(crate) fn info_line(status: &MemberStatus) -> (String, String) {
    let own = status.report.unwrap_or_default();
    let MemberUsage { memory, disk } = own.fullness.unwrap_or_default();
    let exchanged_s = status.last_exchange.map_or(-1, |at| {
        i64::try_from(clock::now().0.saturating_sub(at.0) / 1_000).unwrap_or(i64::MAX)
    });
    let text = format!(
        "state={},gossip={},phi={:.2},processor_percent={},commands_per_s={},lag={},lag_ms={},\
         hints_for={},recovering_vnodes={},last_exchange_s={exchanged_s},clock_ms={},\
         memory_used={},memory_limit={},disk_used={},disk_limit={},disk_stalled={}",
        status.reachability.name(),
        state_name(status.state),
        status.phi,
        own.processor_percent,
        own.commands_per_s,
        status.lag_changes,
        status.lag_ms,
        status.hints,
        own.recovering,
        status.clock_offset_ms.unwrap_or(0),
        memory.used,
        memory.limit,
        disk.used,
        disk.limit,
        u8::from(own.is_disk_stalled),
    );
    (format!("member_{}", status.node), text)
}
