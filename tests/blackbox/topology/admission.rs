//! What a new node needs in order to join a cluster.

use crate::support::admin::status;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options, SECRET};
use crate::support::hosts::free_ports;
use crate::support::single_node::SingleNode;

/// Starts node 2 with `flags` and `variables`, and waits until it is admitted or exits.
fn join(cluster: &Cluster, flags: &str, variables: &[(&str, &str)]) -> Result<(), String> {
    let (dir, ports, host) = (tempfile::tempdir().unwrap(), free_ports(2), cluster.address(1));
    let args =
        format!("--node-id 2 --port {} --peer-port {} --join {host} {flags}", ports[0], ports[1]);
    let args: Vec<&str> = args.split_whitespace().chain(["--secret", SECRET]).collect();
    SingleNode::start_with_variables(dir.path(), &args, variables).map(drop)
}

#[test]
fn node_with_other_settings_exits_before_it_becomes_a_member() {
    let cluster = Cluster::with(Options::new(1, 3, 1, 2));
    for (flags, needed) in [
        ("--r 2", "--n 3 --r 1 --w 2"),
        // It would differ only once there is a third member.
        ("--w 1", "--n 3 --r 1 --w 2"),
        ("--n 2", "--n 3 --r 1 --w 2"),
        ("--level linear", "--n 3 --r 1 --w 2"),
        ("--cluster other --vnodes 8", "--cluster kvorum --vnodes 256"),
    ] {
        let log = join(&cluster, flags, &[]).expect_err(flags);
        assert!(log.contains(needed) && log.ends_with("exit status: 2"), "{flags}: {log}");
        let lines = status(&cluster, 1).unwrap();
        assert!(!lines.iter().any(|line| line.starts_with("n2 ")), "{flags}: {lines:?}");
    }
    join(&cluster, "--r 2 --r-also 1", &[]).unwrap();
}

#[test]
fn node_joins_with_the_second_contract_while_r_changes() {
    let cluster = Cluster::with(Options::new(1, 3, 1, 2).args("--r-also 2"));
    join(&cluster, "--r 2", &[]).unwrap();
}

#[test]
fn node_with_the_password_in_its_environment_joins_while_the_default_user_is_off() {
    let cluster = Cluster::with(Options::new(1, 3, 1, 2).password("word"));
    let mut client = cluster.client(1);
    assert_eq!(client.run("AUTH word").unwrap(), Value::ok());
    assert_eq!(client.run("ACL SETUSER default off -@all").unwrap(), Value::ok());
    join(&cluster, "", &[("KVORUM_REQUIREPASS", "word")]).unwrap();
}
