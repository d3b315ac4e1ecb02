//! Checks replica convergence with `KV.DIVERGENCE`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::client::Value;
use super::cluster::Cluster;
use super::poll::until;

/// Converts a flat reply of names and values to a map.
pub(crate) fn pairs(reply: &Value) -> BTreeMap<String, Value> {
    let Value::Array(items) = reply else { panic!("not pairs: {reply:?}") };
    items.chunks_exact(2).map(|pair| (text(&pair[0]), pair[1].clone())).collect()
}

/// The last string of a reply.
pub(crate) fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.last_string().unwrap_or_default()).into_owned()
}

/// Waits until all replicas of all `vnodes` are reachable and have converged.
pub(crate) fn await_equal(cluster: &Cluster, vnodes: i64, within: Duration) {
    until("all replicas are the same", within, || {
        let reply = cluster.client(1).run("KV.DIVERGENCE").map_err(|error| error.to_string())?;
        if reply.error_code().is_some() {
            return Err(format!("{reply:?}"));
        }
        let report = pairs(&reply);
        let is_equal = report["vnodes-compared"] == Value::Integer(vnodes)
            && report["keys-differing"] == Value::Integer(0)
            && report["unreachable"] == Value::Array(vec![]);
        if is_equal { Ok(()) } else { Err(format!("{report:?}")) }
    });
}
