//! Repeated `kill -9` under load: every acknowledged write survives.
//!
//! `KVORUM_SOAK_KILLS` and `KVORUM_SOAK_MINUTES` make the tests longer. `scripts/soak.sh` sets
//! them, and selects the tests by name.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, Options};
use crate::support::load::{Guarantee, RunningWriters, Writer};
use crate::support::permits;
use crate::support::poll::until;

/// Longest time from a restart until every acknowledged write is seen through every node.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Longest time that a few pipelines may take.
const BATCH_TIMEOUT: Duration = Duration::from_secs(20);

fn env_number(variable: &str, default: usize) -> usize {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} is no number: {text}")),
        Err(_) => default,
    }
}

/// State and statistics of a kill loop.
struct KillLoop {
    cluster: Cluster,
    writers: Vec<Writer>,
    rng: u64,
    kills: usize,
    restarts: Vec<Duration>,
}

impl KillLoop {
    fn new(options: Options) -> KillLoop {
        let guarantee = match options.nodes {
            1 => Guarantee::SingleNode,
            _ if options.r + options.w > options.n => Guarantee::Quorum,
            _ => Guarantee::Eventual,
        };
        let writers = (0..4).map(|i| Writer::new(&format!("writer{i}"), guarantee)).collect();
        let rng = u64::from(std::process::id());
        let cluster = Cluster::with(options);
        KillLoop { cluster, writers, rng, kills: 0, restarts: vec![] }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.rng >> 33) % below
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        self.cluster.member_addresses().into_iter().map(|(clients, _)| clients).collect()
    }

    /// Kills `victims` under load, lets the other nodes run for a while, restarts the victims and
    /// checks all keys.
    fn round(&mut self, victims: &[usize]) {
        let nodes = self.nodes();
        let work = RunningWriters::start(std::mem::take(&mut self.writers), &nodes);
        let goal = 20 + self.draw(200);
        await_batches(&work, goal);
        // Half of the kills happen during compaction. It does not matter if the request is
        // rejected.
        let is_compacting = self.draw(2) == 0;
        if is_compacting {
            victims.iter().for_each(|&node| {
                let _ = self.cluster.client(node).run("BGREWRITEAOF");
            });
        }
        // Kill anywhere within a pipeline, not always at its end.
        let pause = Duration::from_micros(self.draw(if is_compacting { 40_000 } else { 3_000 }));
        spin_for(pause);
        victims.iter().for_each(|&node| self.cluster.kill_unnoticed(node));
        self.kills += victims.len();
        if victims.len() < nodes.len() {
            await_batches(&work, work.batches() + 40);
        }
        self.restart(victims);
        if victims.len() < nodes.len() {
            await_batches(&work, work.batches() + 40);
        }
        self.writers = work.finish();
        self.check();
    }

    /// Restarts `victims`. One time in three, they are killed again during recovery.
    fn restart(&mut self, victims: &[usize]) {
        if self.draw(3) == 0 {
            let pause = Duration::from_micros(self.draw(60_000));
            victims.iter().for_each(|&node| self.cluster.launch(node));
            spin_for(pause);
            victims.iter().for_each(|&node| self.cluster.kill_unnoticed(node));
            self.kills += victims.len();
        }
        let start = Instant::now();
        victims.iter().for_each(|&node| self.cluster.launch(node));
        victims.iter().for_each(|&node| self.cluster.await_node(node));
        self.restarts.push(start.elapsed());
    }

    /// Checks every key through a random node. A single node must be correct at once.
    fn check(&mut self) {
        let count = self.nodes().len();
        let within = if count == 1 { Duration::ZERO } else { RECOVERY_TIMEOUT };
        let mut writers = std::mem::take(&mut self.writers);
        let node = 1 + self.draw(count as u64) as usize;
        let mut client = self.cluster.client(node);
        for writer in &mut writers {
            until(&format!("node {node} holds all"), within, || {
                let wrong = writer.check(&mut client).inspect_err(|_| {
                    // Reconnect: replies to the rest of the pipeline may be in flight.
                    client = self.cluster.client(node);
                })?;
                if wrong.is_empty() { Ok(()) } else { Err(self.describe_failure(&wrong)) }
            });
            writer.record_convergence();
        }
        self.writers = writers;
    }

    /// Describes the first few wrong keys, with every node's KV.EXPLAIN for the first.
    fn describe_failure(&self, wrong: &[String]) -> String {
        let mut text = format!("{} wrong:\n", wrong.len());
        wrong.iter().take(5).for_each(|line| text.push_str(&format!("{line}\n")));
        let key = wrong[0].split(' ').next().expect("a line begins with its key");
        for node in 1..=self.nodes().len() {
            let explained = self.cluster.client(node).call(&["KV.EXPLAIN", key]);
            let explained = explained.map_or_else(|why| why.to_string(), |reply| reply.text());
            text.push_str(&format!("node {node} of {key}: {}\n", explained.replace('\n', " ")));
        }
        text
    }

    /// Prints the statistics in the format that `scripts/soak.sh` parses.
    fn report(mut self, name: &str) {
        self.restarts.sort_unstable();
        let at =
            |share: usize| self.restarts[(self.restarts.len() - 1) * share / 100].as_secs_f64();
        let sum = |of: fn(&Writer) -> u64| self.writers.iter().map(of).sum::<u64>();
        println!(
            "soak: {name}: kills {}, writes acknowledged {}, refused {}, lost 0, restart seconds \
             median {:.2} p90 {:.2} longest {:.2}",
            self.kills,
            sum(|writer| writer.acknowledged),
            sum(|writer| writer.rejected),
            at(50),
            at(90),
            at(100),
        );
    }
}

/// Busy-waits, so that the kill comes at a random time. It does not wait for any condition.
fn spin_for(pause: Duration) {
    let start = Instant::now();
    while start.elapsed() < pause {
        thread::yield_now();
    }
}

fn await_batches(work: &RunningWriters, goal: u64) {
    until("batches are answered", BATCH_TIMEOUT, || match work.batches() {
        done if done >= goal => Ok(()),
        done => Err(format!("{done} of {goal}")),
    });
}

/// Runs rounds until there were enough kills (`kills` by default) or the time is up.
fn run_kill_loop(name: &str, kills: usize, options: Options, victims: impl Fn(u64) -> Vec<usize>) {
    let _machine = permits::exclusive();
    let kills = env_number("KVORUM_SOAK_KILLS", kills);
    let end = Duration::from_secs(60 * env_number("KVORUM_SOAK_MINUTES", 10) as u64);
    let start = Instant::now();
    let mut kill_loop = KillLoop::new(options);
    while kill_loop.kills < kills && start.elapsed() < end {
        let drawn = kill_loop.draw(1 << 20);
        kill_loop.round(&victims(drawn));
    }
    kill_loop.report(name);
}

#[test]
fn a_node_alone_that_syncs_every_second() {
    let options =
        Options::new(1, 1, 1, 1).args("--appendfsync everysec --lanes 3 --segment-size 1mb");
    run_kill_loop("one node, everysec", 8, options, |_| vec![1]);
}

#[test]
fn a_node_alone_that_syncs_always() {
    let options = Options::new(1, 1, 1, 1).args("--appendfsync always --segment-size 1mb");
    run_kill_loop("one node, always", 8, options, |_| vec![1]);
}

#[test]
fn a_node_alone_with_little_memory() {
    let args = "--appendfsync everysec --segment-size 1mb --maxmemory 3mb";
    let options = Options::new(1, 1, 1, 1).args(args);
    run_kill_loop("one node, everysec, maxmemory 3mb", 5, options, |_| vec![1]);
}

/// One of three nodes, or, one time in four, all three at once.
fn one_or_all(drawn: u64) -> Vec<usize> {
    match drawn % 4 {
        0 => vec![1, 2, 3],
        _ => vec![1 + (drawn as usize >> 4) % 3],
    }
}

#[test]
fn three_nodes_eventual() {
    let options = Options::new(3, 3, 1, 2).args("--appendfsync everysec --segment-size 1mb");
    run_kill_loop("three nodes, eventual, everysec", 6, options, one_or_all);
}

#[test]
fn three_nodes_quorum() {
    let options = Options::new(3, 3, 2, 2).args("--appendfsync everysec --segment-size 1mb");
    run_kill_loop("three nodes, quorum, everysec", 6, options, one_or_all);
}
