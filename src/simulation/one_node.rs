//! Every kind of fault of one node. Consecutive seeds take the kinds in turn.

use std::time::Duration;

use crate::harness::one_node::{self, OLD_CLUSTER_AGE};

use super::seeds::simulate_setups;

#[test]
fn fault_of_one_node_stays_on_it() {
    let kinds = one_node::fault_count(false) as u64;
    simulate_setups(&one_node::scenarios(false), kinds, move |scenario, seed, totals| {
        // The test command runs the first turn, in which no cluster is old.
        let is_old = seed >= kinds && seed.is_multiple_of(11);
        one_node::run(scenario, if is_old { OLD_CLUSTER_AGE } else { Duration::ZERO }, seed, totals)
    });
}
