//! What `kvorum setup` prints: the commands that install its files, and a client's connection.
//! It names the file of the password, and never prints a secret.

use std::path::Path;

use kvorum_diagnosis::wording::shell_word;
use kvorum_ring::member::Member;

use super::deployment::{Deployment, Purpose};
use super::settings_file::{ADMIN_PORT, CONFIG_DIR};

/// The next steps for the files in `dir`. Commands and code are indented by four spaces.
pub(super) fn instructions(deployment: &Deployment, dir: &Path) -> String {
    let word = |name: &str| shell_word(dir.join(name).as_os_str().as_encoded_bytes());
    let copy = |member: &Member| {
        let target = shell_word(format!("{}:kvorum-node", bracketed(member)).as_bytes());
        format!("    scp -r {} {target}", word(&member.node.to_string()))
    };
    let copies = Vec::from_iter(deployment.members.iter().map(copy)).join("\n");
    let host = &deployment.members[0].host;
    let address = |member: &Member| format!("{}:{}", bracketed(member), member.client_port);
    let addresses = Vec::from_iter(deployment.members.iter().map(address)).join(",");
    let addresses = shell_word(addresses.as_bytes());
    let (scheme, authority, trust) = match deployment.has_tls {
        true => (
            "https",
            format!(" KVORUM_CLI_CACERT={}", word("ca.crt")),
            "\nA browser warns of its certificate until you let it trust ca.crt.",
        ),
        false => ("http", String::new(), ""),
    };
    let (password, client, dir) = (word("password"), client(deployment, dir), dir.display());
    format!(
        "The files are in {dir}. Keep it private: it has the secrets.

1. Copy each node's files to its machine:

{copies}

2. On each machine, install the package, and then:

    sudo install -g kvorum -m 640 kvorum-node/* {CONFIG_DIR} && rm -r kvorum-node
    sudo systemctl enable --now kvorum

3. On {host}, start the continuous backup into /var/lib/kvorum-backups:

    sudo systemctl enable --now kvorum-backup-follow

4. On this workstation, wait for all nodes, and look at them:

    export KVORUM_CLI_HOST={addresses}
    export KVORUM_CLI_PASSWORD=$(cat {password}){authority}
    until kvorum health --ready && kvorum status >/dev/null; do sleep 1; done
    kvorum status

5. Connect clients so that they follow a failover. With redis-py:

{client}

At a failover, the command in flight may raise an error, and may have run. The next one finds a node.

The console is at {scheme}://localhost:{ADMIN_PORT} after `ssh -L {ADMIN_PORT}:localhost:{ADMIN_PORT} {host}`.{trust}"
    )
}

/// The host, in the form that a colon may follow.
fn bracketed(member: &Member) -> String {
    if member.host.contains(':') { format!("[{}]", member.host) } else { member.host.clone() }
}

/// Python code that defines `client`.
fn client(deployment: &Deployment, dir: &Path) -> String {
    // A string in JSON is one in Python too.
    let literal = |name: &str| serde_json::Value::from(dir.join(name).to_string_lossy());
    let address = |member: &Member| format!("(\"{}\", {})", member.host, member.client_port);
    let nodes = Vec::from_iter(deployment.members.iter().map(address)).join(", ");
    let tls = match deployment.has_tls {
        true => format!(", ssl=True, ssl_ca_certs={}", literal("ca.crt")),
        false => String::new(),
    };
    let (import, client) = match deployment.purpose {
        Purpose::Programs | Purpose::Cache => (
            "sentinel import Sentinel",
            "Sentinel(nodes, sentinel_kwargs=options, **options).master_for(\"mymaster\")",
        ),
        Purpose::Sharded => (
            "cluster import ClusterNode, RedisCluster",
            "RedisCluster(startup_nodes=[ClusterNode(*node) for node in nodes], **options)",
        ),
    };
    let password = literal("password");
    format!(
        "    from redis.{import}
    nodes = [{nodes}]
    options = dict(password=open({password}).read().strip(), socket_timeout=5{tls})
    client = {client}"
    )
}
