//! KV.RING: the topology as this node knows it, for programs that draw it.

use kvorum_base::id::VnodeId;
use kvorum_resp::reply::Reply;
use kvorum_resp::value::{self, RespValue};

use super::kv_report::{fields, integer};
use crate::Server;

/// Runs KV.RING.
pub(crate) fn run(server: &Server, out: &mut Reply) {
    let (node, topology) = (&server.node, server.node.cluster.topology());
    let members = topology.members().iter().map(|member| {
        (
            RespValue::bulk(member.node.to_string()),
            fields([("zone", RespValue::bulk(member.zone.clone()))]),
        )
    });
    let change = node.topology.change_progress().map_or(RespValue::Null, |change| {
        fields([
            ("rollback", integer(change.is_rollback)),
            ("vnodes", integer(change.vnodes)),
            ("vnodes-done", integer(change.vnodes_done)),
            ("bytes", integer(change.bytes)),
            ("bytes-done", integer(change.bytes_done)),
            ("seconds-left", change.remaining_s.map_or(RespValue::Null, integer)),
        ])
    });
    out.map(6);
    for (name, value) in [
        ("cluster", RespValue::bulk(topology.cluster().to_owned())),
        ("epoch", integer(topology.epoch().0)),
        ("layout", RespValue::bulk(node.cluster.layout().name())),
        ("members", RespValue::Map(members.collect())),
        ("change", change),
    ] {
        out.bulk(name.as_bytes());
        value::encode(&value, out);
    }
    // Written directly: there may be thousands, and a console asks every second.
    out.bulk(b"vnodes");
    out.array(topology.main_vnodes().into());
    for placement in (0..topology.main_vnodes()).map(|vnode| topology.placement(VnodeId(vnode))) {
        out.map(2);
        for (name, nodes) in [("replicas", &placement.replicas), ("pending", &placement.pending)] {
            out.bulk(name.as_bytes());
            out.array(nodes.len());
            nodes.iter().for_each(|node| out.bulk(node.to_string().as_bytes()));
        }
    }
}
