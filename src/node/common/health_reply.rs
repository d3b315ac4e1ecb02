//! A health report between nodes: an array of the member's id and the encoded report.

use kvorum_base::id::NodeId;
use kvorum_diagnosis::health_report::HealthReport;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;

/// The name of the health report between nodes.
pub const REPORT_KIND: &[u8] = b"health";

/// Decodes a member's reply to a request for its report.
pub fn read_report(bytes: &[u8]) -> Option<(NodeId, HealthReport)> {
    let (reply, _) = decode(bytes, Protocol::Resp3).ok()??;
    let [RespValue::Integer(node), RespValue::Bulk(report)] = reply.as_items()? else {
        return None;
    };
    Some((NodeId(u16::try_from(*node).ok()?), HealthReport::decode(report).ok()?))
}
