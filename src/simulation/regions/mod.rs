//! Clusters whose regions are 60 ms apart.

mod cache;
mod changes;
mod failures;
mod home;
mod locality;
mod residency;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::StopOnDrop;
use crate::harness::regions::{draw_plan, setups};
use crate::platform::{Instant, thread};
use crate::support::admin::{WITHIN, await_status};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::poll::until;

use super::seeds::simulate_setups;

const EU: [usize; 3] = [1, 2, 3];
const US: [usize; 3] = [4, 5, 6];

const VNODES: i64 = 16;

/// Two regions of three nodes.
fn two_regions(args: &str) -> Options {
    options(6, "eu eu eu us us us", args)
}

/// A cluster of the first `nodes` of `regions`. The others may join.
fn options(nodes: usize, regions: &'static str, args: &str) -> Options {
    let options = Options::new(nodes, 3, 1, 2).together().regions(regions);
    let joiners = options.regions.len() - nodes;
    options.joiners(joiners).args(&format!("--vnodes {VNODES} {args}"))
}

fn run(cluster: &Cluster, at: usize, command: &str) -> Value {
    cluster.client(at).run(command).expect("an answer")
}

fn assert_refused(cluster: &Cluster, at: usize, command: &str, reason: &str) {
    let reply = run(cluster, at, command);
    assert!(matches!(&reply, Value::Error(why) if why.contains(reason)), "{command}: {reply:?}");
}

/// Repeats a command, which must do no harm if it is run twice, until it has this reply.
fn await_reply(cluster: &Cluster, at: usize, command: &str, expected: &Value) {
    until(command, WITHIN, || match cluster.client(at).run(command) {
        Ok(reply) if reply == *expected => Ok(()),
        reply => Err(format!("n{at}: {reply:?}")),
    });
}

fn await_convergence(cluster: &Cluster) {
    await_equal(cluster, VNODES, WITHIN);
}

/// Waits until a node has reached `epoch`, and no change is in progress.
fn await_change(cluster: &Cluster, at: usize, epoch: u64) {
    until("the change has begun", WITHIN, || match number(cluster, at, "quorum", "epoch") {
        reached if reached >= epoch => Ok(()),
        reached => Err(format!("epoch {reached}")),
    });
    await_status(cluster, at, |line| line == "change none");
}

fn number(cluster: &Cluster, at: usize, section: &str, field: &str) -> u64 {
    cluster.client(at).info(section, field).expect("INFO").parse().expect("a number")
}

/// The lag of a region, as a node reports it.
fn lag_ms(cluster: &Cluster, at: usize, region: &str) -> u64 {
    let line = cluster.client(at).info("replication", &format!("region_{region}")).expect("INFO");
    line.split_once("lag_ms=").and_then(|(_, lag)| lag.parse().ok()).expect("a lag")
}

/// Runs `body` while a client at each of the nodes `at` repeats `step`, which gets a running
/// number. Returns the time of the slowest step.
fn under_load(
    cluster: &mut Cluster,
    at: &[usize],
    step: impl Fn(&mut Client, usize) + Sync,
    body: impl FnOnce(&mut Cluster),
) -> Duration {
    let (is_over, step) = (&AtomicBool::new(false), &step);
    thread::scope(|scope| {
        let load = |&node: &usize| {
            let mut client = cluster.client(node);
            scope.spawn(move || {
                let time = |nth| {
                    thread::sleep(Duration::from_millis(10));
                    let start = Instant::now();
                    step(&mut client, nth);
                    start.elapsed()
                };
                (0..).take_while(|_| !is_over.load(Ordering::SeqCst)).map(time).max()
            })
        };
        let clients: Vec<_> = at.iter().map(load).collect();
        let stop = StopOnDrop(is_over);
        body(cluster);
        drop(stop);
        let slowest = clients.into_iter().map(|client| client.join().expect("no client panics"));
        slowest.flatten().max().expect("the clients have run")
    })
}

#[test]
fn regions_keep_their_promises_whatever_fails() {
    simulate_setups(&setups(), 2, |setup, seed, totals| {
        setup.run(&draw_plan(seed, Duration::from_secs(12)), seed, totals)
    });
}
