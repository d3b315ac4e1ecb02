//! A node reports a stalled disk even while all threads of its runtime wait for it.

use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::disk_delay::{ALL_CALLS, DiskDelay, SYNCS};
use crate::support::hosts::free_ports;
use crate::support::http;
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

#[test]
fn node_whose_threads_hang_in_writes_answers_probes_and_loses_no_request() {
    for threads in [1, 4] {
        let admin = free_ports(1)[0];
        let args = format!("--threads {threads} --disk-stall-timeout 1 --admin-port {admin}");
        let cluster =
            Cluster::with(Options::new(1, 1, 1, 1).on_machines().password("p").args(&args));
        let mut writers = Vec::from_iter((0..8).map(|_| cluster.client(1)));
        cluster.machine(1).set_disk_delay(DiskDelay::hang(ALL_CALLS));
        writers.iter_mut().for_each(|writer| writer.send(&["INCR", "count"]).unwrap());
        until("the node is not ready", WITHIN, || match http::get(admin, "/readyz").unwrap() {
            response if response.status == 503 => Ok(()),
            response => Err(response.body),
        });
        assert_eq!(http::get(admin, "/healthz").unwrap().status, 200);
        assert_eq!(http::get(admin, "/metrics").unwrap().metric("kvorum_disk_stalled"), Some(1.0));
        let (status, output) = cluster.tool(1, &["status"]);
        assert!(!status.success() && output.contains("password"), "{output}");

        let mut late = cluster.client(1);
        assert_eq!(late.info("persistence", "disk_stalled").unwrap(), "1");
        assert_eq!(late.run("KV.READY").unwrap().error_code(), Some("NOTREADY"));
        late.send(&["INCR", "count"]).unwrap();
        writers.push(late);

        cluster.machine(1).set_disk_delay(DiskDelay::default());
        writers
            .iter_mut()
            .for_each(|writer| assert_eq!(writer.receive().unwrap().error_code(), None));
        assert_eq!(cluster.client(1).run("GET count").unwrap(), Value::bulk("9"));
        assert!(cluster.log_text(1).contains("disk has stalled"));
    }
}

#[test]
fn status_at_a_node_that_has_stepped_down_shows_its_peers_as_they_are() {
    let mut cluster =
        Cluster::with(Options::new(3, 3, 1, 2).on_machines().args("--disk-stall-timeout 2"));
    cluster.machine(1).set_disk_delay(DiskDelay::hang(SYNCS));
    cluster.client(2).run("SET key 1").unwrap();
    let await_states = |cluster: &Cluster, states: [&str; 3]| {
        until("the states are shown", WITHIN, || {
            let (status, output) = cluster.tool(1, &["status"]);
            let has_row = |(node, state)| {
                let address = cluster.address(node).to_string();
                output.lines().any(|row| row.contains(&address) && row.contains(state))
            };
            let is_shown = output.contains("stepped down") && (1..).zip(states).all(has_row);
            if is_shown && !status.success() { Ok(()) } else { Err(output) }
        });
    };
    await_states(&cluster, ["(disk stalled)", " up ", " up "]);
    cluster.kill(3);
    await_states(&cluster, ["(disk stalled)", " up ", " down "]);
}

#[test]
fn node_that_starts_on_a_hung_disk_answers_probes() {
    let admin = free_ports(1)[0];
    let args = format!("--threads 1 --disk-stall-timeout 1 --admin-port {admin}");
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines().args(&args));
    assert_eq!(cluster.client(1).run("SET key 1").unwrap(), Value::ok());
    cluster.kill(1);
    cluster.machine(1).set_disk_delay(DiskDelay::hang(ALL_CALLS));
    cluster.launch(1);
    until("the metrics show the stall", WITHIN, || {
        let response = http::get(admin, "/metrics").map_err(|why| why.to_string())?;
        if response.metric("kvorum_disk_stalled") == Some(1.0) {
            Ok(())
        } else {
            Err(response.body)
        }
    });
    assert!(cluster.tool(1, &["health"]).0.success());
    let (status, output) = cluster.tool(1, &["health", "--ready"]);
    assert!(!status.success() && output.contains("stalled"), "{output}");
    for words in ["GET key", "KV.CLUSTER INIT", "KV.JOIN other"] {
        assert_eq!(cluster.client(1).run(words).unwrap().error_code(), Some("LOADING"), "{words}");
    }

    cluster.machine(1).set_disk_delay(DiskDelay::default());
    cluster.await_node(1);
    assert_eq!(cluster.client(1).run("GET key").unwrap(), Value::bulk("1"));
    assert!(cluster.log_text(1).contains("disk has stalled"));
}
