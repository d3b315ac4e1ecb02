//! A slow or failed name server keeps neither nodes nor tools apart.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use kvorum_net::simulated as network;

use super::{assert_never_wrong, run, settle, try_run};

/// As when the first name server is down.
const LOOKUP_TIME: Duration = Duration::from_secs(5);

fn start_with_names(lookup_time: Duration) -> Cluster {
    network::set_lookup_time(lookup_time);
    let options = Options::new(3, 3, 1, 2).together().joiners(1).args("--vnodes 8");
    Cluster::with(Options { host: "localhost", ..options })
}

#[test]
fn lookup_that_outlasts_every_timeout_is_used() {
    simulate(|| drop(run(&start_with_names(4 * LOOKUP_TIME), 2, "KV.QUORUM W 3 SET key 1")));
}

#[test]
fn links_return_at_once_while_lookups_fail() {
    simulate(|| {
        let cluster = &start_with_names(LOOKUP_TIME);
        network::fail_lookups();
        cluster.partition(&[1], &[2, 3]);
        settle();
        cluster.heal();
        thread::sleep(Duration::from_secs(3));
        assert_eq!(try_run(cluster, 1, "KV.QUORUM W 3 SET key 1"), Value::ok());
    });
}

#[test]
fn restarted_node_waits_for_names_before_it_serves() {
    simulate(|| {
        let cluster = &mut start_with_names(LOOKUP_TIME);
        run(cluster, 1, "SET price old");
        cluster.terminate(1);
        run(cluster, 2, "SET price new");
        cluster.launch(1);
        assert_never_wrong(cluster, 1, "GET price", &Value::bulk("new"));
    });
}

#[test]
fn node_joins_and_tools_work_through_names() {
    simulate(|| {
        let cluster = &mut start_with_names(LOOKUP_TIME);
        cluster.add_args(&["--join", &format!("localhost:{}", cluster.address(1).port())]);
        let joiner = cluster.join();
        cluster.restart(joiner);
        cluster.await_settled();
        for tool in [&["health"][..], &["health", "--ready"], &["status"], &["cluster", "status"]] {
            let (status, output) = cluster.tool(1, &[tool, &["--host", "localhost"]].concat());
            assert!(status.success(), "{tool:?}: {output}");
        }
    });
}
