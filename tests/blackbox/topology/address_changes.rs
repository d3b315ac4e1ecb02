//! Address discovery: members restart at new addresses, as machines and containers do, and the
//! other nodes are not reconfigured.

use std::fs;

use crate::support::admin::{WITHIN, await_change, check_keys, launch_joiner, status, write_keys};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const FEW_VNODES: &str = "--vnodes 32";

/// Waits until each of `nodes` has links to all the others and advertises their current client
/// addresses.
fn await_addresses_known(cluster: &Cluster, nodes: &[usize]) {
    for &at in nodes {
        until("all addresses are known", WITHIN, || {
            let mut client = cluster.client(at);
            for &other in nodes.iter().filter(|&&other| other != at) {
                let link = client.info("peers", &format!("peer_n{other}"));
                let link = link.map_err(|why| why.to_string())?;
                if !link.contains("link=up") {
                    return Err(format!("n{at} and n{other}: {link}"));
                }
            }
            let mut query = |line: &str| client.run(line).map_err(|why| why.to_string());
            let known = query("CLUSTER NODES")?.text() + &status(cluster, at)?.join("\n");
            let slots = format!("{:?}", query("CLUSTER SLOTS")?);
            for &other in nodes {
                let address = cluster.address(other);
                let is_advertised = known.matches(&format!(" {address}")).count() == 2
                    && slots.contains(&format!("Integer({})", address.port()));
                if !is_advertised {
                    return Err(format!("n{at} of n{other} at {address}: {known} {slots}"));
                }
            }
            Ok(())
        });
    }
}

/// n3 and n4 move at the same time, so neither can reach the other at its old address.
#[test]
fn members_restarted_at_new_addresses_are_discovered_by_all() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(FEW_VNODES));
    let mut round = 0;
    write_keys(cluster, 1, round);
    launch_joiner(cluster, 1);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    for node in [3, 4] {
        assert!(cluster.terminate(node).success());
        cluster.relocate(node, true);
    }
    [3, 4].into_iter().for_each(|node| cluster.launch(node));
    cluster.await_all();
    await_addresses_known(cluster, &[1, 2, 3, 4]);
    // The flags of n1 still list the old addresses; it has persisted the new ones.
    cluster.kill(1);
    cluster.restart(1);
    await_addresses_known(cluster, &[1, 2, 3, 4]);
    write_keys(cluster, 1, 7);
    (1..=4).for_each(|node| check_keys(cluster, node, 7));
}

/// As after a power cut of a whole network that then reassigns its addresses.
#[test]
fn one_seed_address_suffices_after_all_nodes_moved() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).args(FEW_VNODES));
    write_keys(cluster, 1, 0);
    for node in 1..=3 {
        cluster.kill(node);
        cluster.relocate(node, true);
    }
    let host = cluster.address(2).to_string();
    cluster.add_args(&["--join", &host]);
    (1..=3).for_each(|node| cluster.launch(node));
    cluster.await_all();
    await_addresses_known(cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| check_keys(cluster, node, 0));
}

#[test]
fn new_client_port_is_advertised_when_peer_port_is_unchanged() {
    let cluster = &mut Cluster::with(Options::new(2, 2, 1, 1).args(FEW_VNODES));
    assert!(cluster.terminate(2).success());
    cluster.relocate(2, false);
    cluster.restart(2);
    await_addresses_known(cluster, &[1, 2]);
}

#[test]
fn wiped_member_with_new_address_rejoins() {
    let cluster = &mut Cluster::with(Options::new(2, 3, 1, 2).joiners(2).args(FEW_VNODES));
    let mut round = 0;
    write_keys(cluster, 1, round);
    launch_joiner(cluster, 1);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    // The id of n3 is taken as long as n3 runs.
    let (port, host) = (cluster.address(4).port().to_string(), cluster.address(1).to_string());
    let args = ["--node-id", "3", "--port", &port, "--join", &host, "--vnodes", "32"];
    let also = ["--secret", crate::support::cluster::SECRET];
    let args: Vec<String> = args.into_iter().chain(also).map(str::to_owned).collect();
    let duplicate = cluster.spawn_outsider(&args);
    until("a second n3 is rejected", WITHIN, || match cluster.outsider_log() {
        log if log.contains("TRYAGAIN n3 runs at") => Ok(()),
        log => Err(log),
    });
    drop(duplicate);

    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).expect("its directory");
    cluster.relocate(3, true);
    cluster.restart(3);
    await_addresses_known(cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| check_keys(cluster, node, round));
}
