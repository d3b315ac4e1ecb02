//! The home moves and returns behind a lagging link, and every reply is judged.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::home::{SETUPS, draw_events, run};
use crate::platform::thread;
use crate::simulation::seeds::{simulate, simulate_setups};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use kvorum_net::simulated as network;

use super::{EU, two_regions};

/// Links and heartbeats take several round trips to begin, and either may come first.
#[test]
fn home_that_restarts_far_away_hands_out_no_number_twice() {
    simulate(|| {
        let (cluster, mut numbers) =
            (&mut Cluster::with(two_regions("--home eu")), BTreeSet::new());
        // Goes on until `node` has handed out this many, and tries the other region in between.
        let mut count_at = |cluster: &Cluster, node: usize, goal: usize| {
            let mut is_served = |at: usize| {
                thread::sleep(Duration::from_millis(100));
                let reply =
                    Client::connect(cluster.address(at)).and_then(|mut it| it.run("INCR n"));
                let Ok(Value::Integer(number)) = reply else { return false };
                assert!(numbers.insert(number), "n{at} hands out {number} again");
                at == node
            };
            let served = [1, 5].into_iter().cycle().take(1_000).filter(|&at| is_served(at));
            assert_eq!(served.take(goal).count(), goal, "n{node} does not serve");
        };
        // At a third of a second, the links come just before the silent peers are suspected.
        for round_trip_ms in [330..350, 330..350, 330..350, 100..1_000, 1_000..1_600] {
            // A region that fails loses its lag.
            thread::sleep(Duration::from_secs(5));
            EU.into_iter().for_each(|node| cluster.kill(node));
            network::set_wan(Duration::from_millis(fastrand::u64(round_trip_ms)), None);
            count_at(cluster, 5, 20);
            EU.into_iter().for_each(|node| cluster.launch(node));
            count_at(cluster, 1, 25);
            assert!(!cluster.log_text(1).contains("was declared dead"), "n1 closes a new link");
        }
    });
}

#[test]
fn home_is_serial_whenever_it_moves_or_returns() {
    simulate_setups(&SETUPS, 2, |setup, seed, totals| {
        run(setup, &draw_events(setup, seed), seed, totals)
    });
}
