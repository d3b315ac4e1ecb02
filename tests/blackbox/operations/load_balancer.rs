//! The shipped HAProxy configuration and the manifest's readiness probe, against real nodes.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{Outsider, free_ports};
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

const CONFIG: &str = include_str!("../../../scripts/package/haproxy.cfg");
const MANIFEST: &str = include_str!("../../../scripts/package/kubernetes.yaml");

fn start_haproxy(cluster: &Cluster, dir: &tempfile::TempDir) -> (Outsider, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
    let config =
        (1..=3).fold(CONFIG.replace("0.0.0.0:6379", &address.to_string()), |text, node| {
            text.replace(&format!("10.0.0.{node}:6379"), &cluster.address(node).to_string())
        });
    let file = dir.path().join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let mut command = Command::new("haproxy");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    command.args(["-db", "-n", "100", "-f"]).arg(file).stderr(Stdio::null());
    (Outsider::from(command.spawn().expect("haproxy is installed")), address)
}

/// Waits until several new connections in a row reach one of `nodes`, and can write.
fn await_routed(cluster: &Cluster, balancer: SocketAddr, nodes: &[usize]) -> Client {
    let connect = || -> std::io::Result<(Client, String, Value)> {
        let mut client = Client::connect(balancer)?;
        client.run("AUTH word")?;
        let (port, reply) = (client.info("server", "tcp_port")?, client.run("SET k v")?);
        Ok((client, port, reply))
    };
    let is_wanted =
        |port: &str| nodes.iter().any(|&it| cluster.address(it).port().to_string() == port);
    until(&format!("connections reach {nodes:?}"), WITHIN, || {
        let attempts = (0..6).map(|_| match connect() {
            Ok((client, port, reply)) if is_wanted(&port) && reply == Value::ok() => Ok(client),
            other => Err(format!("{:?}", other.map(|(_, port, reply)| (port, reply)))),
        });
        attempts.collect::<Result<Vec<_>, _>>().map(|mut clients| clients.remove(0))
    })
}

/// Waits until `kvorum health --coordinator` passes on `coordinator`, and on no other node.
fn await_only_coordinator(cluster: &Cluster, coordinator: usize) {
    until("only the coordinator passes", WITHIN, || {
        (1..=3).try_for_each(|node| {
            let (exit, output) = cluster.tool(node, &["health", "--coordinator"]);
            let (code, text) = match node == coordinator {
                true => (0, "is ready, and coordinates"),
                false => (1, "does not coordinate"),
            };
            (exit.code() == Some(code) && output.contains(text)).then_some(()).ok_or(output)
        })
    });
}

#[test]
fn haproxy_follows_the_coordinator_and_drops_a_node_that_is_cut_off() {
    let options = Options::new(3, 3, 1, 2).together().cuttable().password("word");
    let (cluster, dir) = (Cluster::with(options.args("--vnodes 8")), tempfile::tempdir().unwrap());
    let (_haproxy, balancer) = start_haproxy(&cluster, &dir);
    let mut at_first = await_routed(&cluster, balancer, &[1]);
    await_only_coordinator(&cluster, 1);

    until("a failover", WITHIN, || match at_first.run("SENTINEL FAILOVER mymaster").unwrap() {
        Value::Error(why) => Err(why),
        _ => Ok(()),
    });
    let mut at_second = await_routed(&cluster, balancer, &[2]);
    await_only_coordinator(&cluster, 2);
    assert_eq!(at_first.run("SET k w").unwrap(), Value::ok());

    cluster.partition(&[2], &[1, 3]);
    await_routed(&cluster, balancer, &[1, 3]);
    until("the connection is closed", WITHIN, || match at_second.run("PING") {
        Ok(reply) => Err(format!("{reply:?}")),
        Err(_) => Ok(()),
    });
    assert_eq!(at_first.run("SET k x").unwrap(), Value::ok());
    cluster.heal();
    await_routed(&cluster, balancer, &[2]);
}

#[test]
fn node_that_is_cut_off_fails_the_readiness_probe_and_the_check_for_a_master() {
    let (_, probe) = MANIFEST.split_once("readinessProbe:").unwrap();
    let (_, probe) = probe.split_once("[kvorum, ").unwrap();
    let probe = Vec::from_iter(probe.split_once(']').unwrap().0.split(", "));
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).cuttable().args("--vnodes 8"));
    let await_checks = |wanted: [bool; 3]| {
        until("both checks", WITHIN, || {
            let seen = [1, 2, 3].map(|node| {
                let role = cluster.client(node).info("replication", "role").unwrap();
                (cluster.tool(node, &probe).0.success(), role == "master")
            });
            if seen == wanted.map(|it| (it, it)) { Ok(()) } else { Err(format!("{seen:?}")) }
        });
    };
    cluster.partition(&[1], &[2, 3]);
    await_checks([false, true, true]);
    cluster.heal();
    await_checks([true; 3]);
}
