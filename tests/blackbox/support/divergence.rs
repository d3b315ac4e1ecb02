//! Checks replica convergence with `KV.DIVERGENCE`.

use std::time::Duration;

use super::client::{Value, pairs};
use super::cluster::Cluster;
use super::poll::until;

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
