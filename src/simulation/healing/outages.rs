//! Power cuts after which some machines do not return. The remaining nodes serve again as far as
//! the contract allows, report what they wait for, and merge with a node that returns late.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::status_reports::{assert_stored_locally, await_equal, await_up, fill, write};

const KEYS: usize = 60;

/// How long the remaining nodes may take to serve.
const READY_TIMEOUT: Duration = Duration::from_secs(40);

fn state_file(cluster: &Cluster, node: usize) -> String {
    String::from_utf8(cluster.read_file(node, "life").expect("a node state file")).expect("text")
}

/// The output of `kvorum health --ready` for `node`, if it is not ready.
fn unready_reason(cluster: &Cluster, node: usize) -> Option<String> {
    let (exit, output) = cluster.tool(node, &["health", "--ready"]);
    (!exit.success()).then_some(output)
}

fn await_ready(cluster: &Cluster, node: usize) {
    until("the node is ready", READY_TIMEOUT, || unready_reason(cluster, node).map_or(Ok(()), Err));
}

fn await_unready(cluster: &Cluster, node: usize, why: &str) {
    until("the node says what it waits for", READY_TIMEOUT, || {
        match unready_reason(cluster, node) {
            Some(output) if output.contains(why) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn quorum_info(cluster: &Cluster, node: usize, field: &str) -> String {
    cluster.client(node).info("quorum", field).expect("INFO")
}

#[test]
fn two_of_three_serve_automatically_after_a_power_cut() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let mut pairs = fill(&mut cluster.client(1), "before", KEYS);
        (1..=3).for_each(|node| cluster.crash_machine(node));
        [1, 3].into_iter().for_each(|node| cluster.launch(node));
        for node in [1, 3] {
            await_ready(&cluster, node);
            assert_stored_locally(&cluster, node, &pairs);
        }
        pairs.extend(fill(&mut cluster.client(3), "after", KEYS));
        assert!(cluster.log_text(1).contains("this node counts without n2"), "it says so");
        cluster.restart(2);
        await_up(&cluster, &[1, 3], 2);
        await_equal(&cluster);
        assert_stored_locally(&cluster, 2, &pairs);
        await_ready(&cluster, 2);
    });
}

/// One node stayed up throughout, and the node that was already down cannot have newer writes.
#[test]
fn node_rebooted_while_another_is_down_is_eligible_at_both_levels() {
    simulate(|| {
        for (r, w) in [(1, 2), (2, 2)] {
            let mut cluster = Cluster::start(3, 3, r, w);
            cluster.kill(3);
            let pairs = fill(&mut cluster.client(1), "held", KEYS);
            await_ready(&cluster, 1);
            until("the unreachable peer is recorded", READY_TIMEOUT, || {
                let state_file = state_file(&cluster, 2);
                if state_file.contains("\napart 3\n") { Ok(()) } else { Err(state_file) }
            });
            cluster.crash_machine(2);
            cluster.restart(2);
            await_ready(&cluster, 2);
            assert_stored_locally(&cluster, 2, &pairs);
            write(&mut cluster.client(2), &["SET", "held:0", "again"]);
            cluster.restart(3);
            await_up(&cluster, &[1, 2], 3);
            await_equal(&cluster);
            let state_file = state_file(&cluster, 2);
            assert!(!state_file.contains("apart"), "{state_file}");
        }
    });
}

#[test]
fn give_up_restores_service_at_quorum_when_a_node_stays_down() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 2, 2);
        let pairs = fill(&mut cluster.client(1), "before", KEYS);
        let (exit, output) = cluster.tool(1, &["give-up", "n2"]);
        assert!(!exit.success() && output.contains("n2 is reachable"), "{output}");
        (1..=3).for_each(|node| cluster.crash_machine(node));
        [1, 3].into_iter().for_each(|node| cluster.launch(node));
        await_unready(&cluster, 1, "waits for n2, which may hold writes");
        let reply = cluster.client(1).run("SET before:0 new").expect("an answer");
        assert!(reply.is_rejection(), "{reply:?}");
        until("the log says so", READY_TIMEOUT, || {
            let log = cluster.log_text(1);
            let output = log.contains("not ready: this node waits for n2");
            if output { Ok(()) } else { Err("it does not".to_owned()) }
        });
        // The command also applies to a node that has only just started.
        cluster.kill(3);
        cluster.launch(3);
        until("the status says so", READY_TIMEOUT, || {
            let (_, status) = cluster.tool(3, &["status"]);
            if status.contains("n3 is not ready: it waits for n2") { Ok(()) } else { Err(status) }
        });
        for (gone, why) in [("3", "n3 is reachable"), ("n9", "no such member"), ("1", "was asked")]
        {
            let (exit, output) = cluster.tool(1, &["give-up", gone]);
            assert!(!exit.success() && output.contains(why), "{output}");
        }
        until("give-up succeeds", READY_TIMEOUT, || {
            let (exit, output) = cluster.tool(1, &["give-up", "n2"]);
            if exit.success() { Ok(()) } else { Err(output) }
        });
        for node in [1, 3] {
            await_ready(&cluster, node);
            assert_eq!(quorum_info(&cluster, node, "given_up"), "n2");
            assert!(cluster.log_text(node).contains("n2 is given up by an operator"));
            assert_stored_locally(&cluster, node, &pairs);
        }
        let (exit, output) = cluster.tool(1, &["give-up", "n2"]);
        assert!(!exit.success() && output.contains("no node waits for n2"), "{output}");
        write(&mut cluster.client(3), &["SET", "before:0", "new"]);
        write(&mut cluster.client(1), &["DEL", "before:1"]);
        // n2 returns after all, with its old data.
        cluster.restart(2);
        await_up(&cluster, &[1, 3], 2);
        await_equal(&cluster);
        for node in 1..=3 {
            let mut client = cluster.client(node);
            assert_eq!(client.run("GET before:0").expect("an answer"), Value::bulk("new"));
            assert!(client.run("GET before:1").expect("an answer").is_nil());
            assert_eq!(quorum_info(&cluster, node, "given_up"), "");
        }
    });
}

/// It answers PING, but rejects every command with a key.
#[test]
fn wiped_node_without_peers_is_not_ready() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        (1..=3).for_each(|node| cluster.kill(node));
        cluster.wipe(2);
        cluster.launch(2);
        await_unready(&cluster, 2, "has met none of the other members");
        let (exit, output) = cluster.tool(2, &["health"]);
        assert!(exit.success(), "{output}");
        assert_eq!(quorum_info(&cluster, 2, "ready"), "0");
        assert!(quorum_info(&cluster, 2, "waits_for").contains("n1: "), "why there is no link");
    });
}
