//! Sentinel's protocol on the client port, the Sentinel port and the replica port.

use std::collections::BTreeMap;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::free_ports;
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

/// The field names of redis-sentinel 7.0, in its order: those of every instance, then the rest.
const COMMON_FIELDS: &str = "name ip port runid flags link-pending-commands link-refcount \
    last-ping-sent last-ok-ping-reply last-ping-reply down-after-milliseconds";
const MASTER_FIELDS: &str = "info-refresh role-reported role-reported-time config-epoch \
    num-slaves num-other-sentinels quorum failover-timeout parallel-syncs";
const REPLICA_FIELDS: &str = "info-refresh role-reported role-reported-time master-link-down-time \
    master-link-status master-host master-port slave-priority slave-repl-offset replica-announced";
const SENTINEL_FIELDS: &str = "last-hello-message voted-leader voted-leader-epoch";

fn connect(port: u16) -> Client {
    Client::connect(([127, 0, 0, 1], port).into()).expect("the node listens")
}

fn strings(reply: &Value) -> Vec<String> {
    let Value::Array(items) = reply else { panic!("not an array: {reply:?}") };
    let text =
        |item: &Value| String::from_utf8_lossy(item.last_string().unwrap_or_default()).into();
    items.iter().map(text).collect()
}

/// The flags of the listed instances, by port. Checks that each has these fields.
fn instances(client: &mut Client, request: &str, fields: &str) -> BTreeMap<u16, String> {
    let Value::Array(all) = client.run(request).unwrap() else { panic!("{request}: no array") };
    let instance = |one: &Value| {
        let words = strings(one);
        let names: Vec<&str> = words.iter().step_by(2).map(String::as_str).collect();
        assert_eq!(names.join(" "), format!("{COMMON_FIELDS} {fields}"));
        (words[5].parse().unwrap(), words[9].clone())
    };
    all.iter().map(instance).collect()
}

fn master_port(client: &mut Client) -> Option<u16> {
    let reply = client.run("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").unwrap();
    (reply != Value::NilArray).then(|| strings(&reply)[1].parse().unwrap())
}

/// The number of the node that all of `nodes` name as the master.
fn await_master(cluster: &Cluster, nodes: &[usize]) -> usize {
    until("the nodes name one master", WITHIN, || {
        let named: Vec<_> =
            nodes.iter().map(|&node| master_port(&mut cluster.client(node))).collect();
        let is_named =
            |node: &&usize| named.iter().all(|one| *one == Some(cluster.address(**node).port()));
        nodes.iter().find(is_named).copied().ok_or(format!("{named:?}"))
    })
}

#[test]
fn subscriber_learns_of_the_next_master_at_every_level() {
    for (r, w, args) in [(1, 2, ""), (2, 2, ""), (2, 2, "--level linear")] {
        let args = format!("--vnodes 8 {args}");
        let mut cluster = Cluster::with(Options::new(3, 3, r, w).together().args(&args));
        let old = await_master(&cluster, &[1, 2, 3]);
        let others = [old % 3 + 1, (old + 1) % 3 + 1];
        let (mut events, mut everything) = (cluster.client(others[0]), cluster.client(others[0]));
        events.run("SUBSCRIBE +switch-master").unwrap();
        everything.run("PSUBSCRIBE *").unwrap();
        cluster.kill(old);

        let message = strings(&events.receive().unwrap());
        let from = format!("mymaster 127.0.0.1 {} 127.0.0.1 ", cluster.address(old).port());
        let port = message[2].strip_prefix(&from).unwrap_or_else(|| panic!("{message:?}"));
        until("the named master takes writes", WITHIN, || {
            match connect(port.parse().unwrap()).run("SET k v") {
                Ok(reply) if reply == Value::ok() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        let new = await_master(&cluster, &others);
        let replicas =
            instances(&mut cluster.client(new), "SENTINEL SLAVES mymaster", REPLICA_FIELDS);
        assert_eq!(replicas[&cluster.address(old).port()], "s_down,slave,disconnected");
        cluster.client(others[0]).run("PUBLISH news 1").unwrap();
        assert_eq!(strings(&everything.receive().unwrap())[2], "news", "it got an event");

        // At level eventual, a node alone may still be able to serve.
        cluster.kill(others[1]);
        until("the last node names no master", WITHIN, || {
            match master_port(&mut cluster.client(others[0])).filter(|_| r > 1) {
                None => Ok(()),
                Some(port) => Err(format!("it names {port}")),
            }
        });
    }
}

#[test]
fn sentinel_port_and_replica_port_are_advertised_by_all_nodes() {
    let mut cluster =
        Cluster::with(Options::new(3, 3, 1, 2).together().password("data").args("--vnodes 8"));
    let ports = free_ports(4);
    // Node 3 has neither port, like a node that is not upgraded yet.
    for node in [1, 2] {
        cluster.terminate(node);
        let (sentinel, replica) = (ports[node - 1], ports[node + 1]);
        cluster
            .set_args(&format!("--vnodes 8 --sentinel-port {sentinel} --replica-port {replica}"));
        cluster.restart(node);
    }
    cluster.await_settled();
    let mut sentinel = connect(ports[0]);
    let masters = instances(&mut sentinel, "SENTINEL MASTERS", MASTER_FIELDS);
    assert_eq!(masters.values().collect::<Vec<_>>(), ["master"]);
    let sentinels =
        |client: &mut Client| instances(client, "SENTINEL SENTINELS mymaster", SENTINEL_FIELDS);
    assert_eq!(sentinels(&mut sentinel), [(ports[1], "sentinel".to_owned())].into());
    let client_ports = [2, 3].map(|node| (cluster.address(node).port(), "sentinel".to_owned()));
    assert_eq!(sentinels(&mut cluster.client(1)), client_ports.into());
    let replicas = instances(&mut sentinel, "SENTINEL REPLICAS mymaster", REPLICA_FIELDS);
    let possible = [ports[2], ports[3], cluster.address(3).port()];
    assert!(
        replicas.len() == 2 && replicas.keys().all(|port| possible.contains(port)),
        "{replicas:?}"
    );

    let mut replica = connect(ports[3]);
    assert_eq!(replica.run("GET k").unwrap().error_code(), Some("NOAUTH"));
    for request in ["AUTH data", "RESET", "AUTH data", "SET k v"] {
        assert_eq!(replica.run(request).unwrap().error_code(), None, "{request}");
    }
    assert_eq!(replica.info("replication", "role").unwrap(), "slave");
    assert_eq!(strings(&replica.run("ROLE").unwrap())[0], "slave");
    assert!(replica.run("CLIENT INFO").unwrap().text().contains(" flags=r "));
    assert_eq!(cluster.client(2).info("replication", "role").unwrap(), "master");
}

#[test]
fn sentinel_port_has_its_own_password_and_gives_no_access_to_data() {
    let port = free_ports(1)[0];
    let args = format!("--sentinel-port {port} --sentinel-password word --sentinel-master-name m");
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).password("data").args(&args));
    let mut sentinel = connect(port);
    for (request, start) in [
        ("SENTINEL MASTERS", "-NOAUTH"),
        ("AUTH data", "-WRONGPASS"),
        ("AUTH word", "+OK"),
        ("CLIENT SETNAME app", "+OK"),
        ("SENTINEL MASTER mymaster", "-ERR No such master with that name"),
        ("SENTINEL CKQUORUM m", "+OK 1 usable Sentinels."),
    ] {
        let reply = sentinel.run(request).unwrap().text();
        assert!(reply.starts_with(start), "{request}: {reply}");
    }
    assert_eq!(master_port(&mut sentinel), None, "it has another name");
    assert_eq!(strings(&sentinel.run("ROLE").unwrap()), ["sentinel", "m"]);
    assert_eq!(sentinel.info("server", "redis_mode").unwrap(), "sentinel");
    assert!(!sentinel.run("INFO everything").unwrap().text().contains("Keyspace"));
    let denied = "GET k;SET k v;MULTI;MONITOR;CONFIG GET *;CLIENT LIST;PUBLISH a b;SCRIPT FLUSH;\
                  EVAL x 0;KV.READY;KV.JOIN x;SSUBSCRIBE a;SHUTDOWN";
    // Pipelined and repeated, so that the requests could form a run.
    let requests: Vec<Vec<&str>> =
        denied.split(';').flat_map(|one| vec![one.split(' ').collect(); 3]).collect();
    for (request, reply) in requests.iter().zip(sentinel.pipeline(requests.clone()).unwrap()) {
        assert!(reply.text().starts_with("-ERR unknown command"), "{request:?}: {reply:?}");
    }
    assert!(sentinel.run("HELLO 3").unwrap().text().contains("\"sentinel\""));
    assert!(matches!(sentinel.run("SENTINEL MASTER m").unwrap(), Value::Map(_)));
    sentinel.run("PSUBSCRIBE *").unwrap();
    assert_eq!(cluster.client(1).run("PUBLISH news 1").unwrap(), Value::Integer(0));
    assert!(!cluster.client(1).run("CONFIG GET *").unwrap().text().contains("\"word\""));
}
