//! The commented `kvorum.toml` of one node, with the paths of the package.

use kvorum_config::members::member_text;
use kvorum_ring::contract::ConsistencyLevel;
use kvorum_ring::member::Member;

use super::deployment::{Deployment, Purpose};

pub(super) const CONFIG_DIR: &str = "/etc/kvorum";
pub(super) const ADMIN_PORT: u16 = 8379;

/// The settings of the node `own`.
pub(super) fn settings_file(
    deployment: &Deployment,
    own: &Member,
    secret: &str,
    password: &str,
) -> String {
    let members = Vec::from_iter(deployment.members.iter().map(member_text)).join(",");
    let Member { node, client_port, peer_port, host, .. } = own;
    let bind = if host.contains(':') { "::" } else { "0.0.0.0" };
    let ports = match deployment.has_tls {
        false => format!("port = {client_port}"),
        true => format!(
            r#"# Clients connect only with TLS, and log in with the password.
port = 0
tls-port = {client_port}
tls-cert-file = "{CONFIG_DIR}/node.crt"
tls-key-file = "{CONFIG_DIR}/node.key"
tls-ca-cert-file = "{CONFIG_DIR}/ca.crt"
tls-auth-clients = "no""#
        ),
    };
    let (id, level, purpose) = (node.0, level_lines(deployment), purpose_lines(deployment));
    format!(
        r#"# The settings of node {node}. `kvorum server --help` lists all others.
# After a change: systemctl restart kvorum

# This node's permanent id. Keep it if the disk is lost: the other nodes refill it.
node-id = {id}
data-dir = "/var/lib/kvorum"

# The first members. A later one gets a copy of this file with a new node-id and its own
# announce-host, and this list unchanged: it then joins through them.
members = "{members}"

# Open the client port to clients and nodes, and the peer port only to nodes.
bind = "{bind}"
peer-port = {peer_port}
{ports}

# Clients send the password with AUTH. Nodes prove the secret to each other, on encrypted links.
requirepass = "{password}"
secret = "{secret}"
peer-encryption = "require"
protected-mode = "yes"

{level}

{purpose}

# The console, /metrics, /healthz and /readyz. /metrics needs no login, so the port listens only on
# this machine, unless you set admin-bind.
admin-port = {ADMIN_PORT}
"#
    )
}

const fn level_lines(deployment: &Deployment) -> &'static str {
    match deployment.level {
        ConsistencyLevel::Linear => {
            r#"# Every command is strictly serializable, and needs a majority. The first start fixes the level.
level = "linear"
# A write is on most disks before its reply. With "everysec" it is faster, but the cluster stops
# if most machines lose power at once.
linear-fsync = "always""#
        }
        ConsistencyLevel::Quorum => {
            r#"# No read is stale, and each request needs two replicas. A partition can grant a lock twice.
level = "quorum""#
        }
        ConsistencyLevel::Eventual => {
            r#"# With three nodes or more, a write is on two before its reply. In a partition, a read may be stale,
# and a lock can be granted twice.
level = "eventual""#
        }
    }
}

fn purpose_lines(deployment: &Deployment) -> String {
    let layout = match deployment.purpose {
        Purpose::Programs | Purpose::Cache => {
            r#"# Look like one standalone Redis: a request may combine any keys.
layout = "together"
cluster-enabled = "no""#
        }
        Purpose::Sharded => {
            r#"# Share the keys among all members, as Redis Cluster does.
layout = "spread"
# If all clients are cluster clients, let the nodes redirect them, and scan only their own keys.
#cluster-redirects = "yes"
#scan-own-slots = "yes""#
        }
    };
    let (beyond, policy) = match deployment.purpose {
        Purpose::Cache => ("the least recently used keys are deleted", "allkeys-lru"),
        Purpose::Programs | Purpose::Sharded => ("unused data moves to disk", "noeviction"),
    };
    format!(
        r#"{layout}

# The share of this machine's memory for data. Beyond it, {beyond}.
maxmemory = "60%"
maxmemory-policy = "{policy}""#
    )
}
