//! Requests over slow links end neither too late nor too early.

use std::time::Duration;

use crate::harness::nodes::{Launch, Nodes};
use crate::platform::thread;
use crate::support::client::Value;

use super::seeds::simulate;

/// Four nodes, so that each is no replica of some keys. A forwarded read takes two round trips, which
/// is more than twice the initial hedge delay.
fn start_slow_cluster() -> Nodes {
    let flags = "--level quorum --layout spread --request-timeout-ms 10000".to_owned();
    let mut nodes = Nodes::new(Launch { size: 4, flags, uses_machines: true, ..Launch::default() });
    nodes.testbed.set_round_trip(Duration::from_millis(60));
    nodes.start().and_then(|()| nodes.await_convergence()).unwrap();
    nodes
}

#[test]
fn quorum_read_that_outlasts_the_hedge_delay_asks_one_more_replica() {
    simulate(|| {
        let nodes = start_slow_cluster();
        let count = |id, field| nodes.number(id, "everything", field).unwrap();
        let attempts = || (2..=4).map(|id| count(id, "forwarded_here")).sum::<u64>();
        let (attempts_before, mut forwarded_reads) = (attempts(), 0);
        for nth in 0..24 {
            let forwarded = count(1, "forwarded");
            assert!(nodes.request(1, &format!("GET key:{nth}")).unwrap().is_nil());
            forwarded_reads += u64::from(count(1, "forwarded") > forwarded);
            assert!(
                attempts() - attempts_before <= 2 * forwarded_reads,
                "a read was passed around"
            );
        }
        assert!(attempts() - attempts_before > forwarded_reads, "no read was hedged");
    });
}

#[test]
fn clock_that_jumps_ahead_times_no_write_out() {
    simulate(|| {
        let nodes = start_slow_cluster();
        let mut client = nodes.connect(1).unwrap();
        thread::scope(|scope| {
            let writer = scope.spawn(move || {
                for nth in 0..8 {
                    assert_eq!(client.run(&format!("SET key:{nth} 1")).unwrap(), Value::ok());
                }
            });
            for jumps in (1..).take_while(|_| !writer.is_finished()) {
                nodes
                    .ids()
                    .into_iter()
                    .for_each(|id| nodes.testbed.set_clock_offset_s(id, 20 * jumps));
                thread::sleep(Duration::from_millis(30));
            }
        });
    });
}
