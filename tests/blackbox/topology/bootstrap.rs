//! Bootstrap: `cluster init` forms one cluster from nodes that wait to join each other.

use std::thread;

use crate::support::admin::{WITHIN, check_keys, status, write_keys};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

#[test]
fn concurrent_cluster_init_bootstraps_exactly_one_cluster() {
    let cluster = &mut Cluster::with(Options::new(0, 3, 2, 2).joiners(3).args("--vnodes 32"));
    let hosts = [1, 2, 3].map(|node| cluster.address(node).to_string()).join(",");
    cluster.add_args(&["--join", &hosts]);
    (1..=3).for_each(|node| assert_eq!(cluster.join(), node));
    let init = |cluster: &Cluster, at| cluster.tool(at, &["cluster", "init"]);
    cluster.launch(1);
    until("n1 waits", WITHIN, || match cluster.tool(1, &["health"]) {
        (status, output) if !status.success() && output.contains("is waiting to join") => Ok(()),
        (_, output) => Err(output),
    });
    let (exit, output) = init(cluster, 1);
    assert!(!exit.success() && output.contains("cannot tell whether"), "{output}");

    (2..=3).for_each(|node| cluster.launch(node));
    let succeeded = until("one node bootstraps the cluster", WITHIN, || {
        let results = thread::scope(|scope| {
            let cluster = &*cluster;
            [1, 2, 3]
                .map(|at| scope.spawn(move || init(cluster, at)))
                .map(|one| one.join().unwrap())
        });
        let succeeded: Vec<_> = results.iter().filter(|(exit, _)| exit.success()).collect();
        if succeeded.is_empty() { Err(format!("{results:?}")) } else { Ok(succeeded.len()) }
    });
    assert_eq!(succeeded, 1);
    cluster.await_all();
    for at in 1..=3 {
        until("all are members", WITHIN, || {
            let lines = status(cluster, at)?;
            let members = lines.iter().filter(|line| line.ends_with(" holds 32 vnodes")).count();
            if members == 3 { Ok(()) } else { Err(format!("{lines:?}")) }
        });
        let (exit, output) = init(cluster, at);
        assert!(
            !exit.success() && output.contains("already belongs to cluster kvorum"),
            "{output}"
        );
    }
    write_keys(cluster, 1, 0);
    (1..=3).for_each(|at| check_keys(cluster, at, 0));
}
