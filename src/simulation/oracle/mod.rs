//! Checks the rule that decides whether a replica may serve, with a [`judge`] that sees the stores.
//!
//! No node may be ready to show a part of a transaction. And a coordinator may lack an acknowledged
//! write only beside a second coordinator, or after a node has logged that it serves without proof.

mod judge;

use std::cell::RefCell;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use kvorum_node::request::observer::set_observer;
use rustix::process::Signal;

use crate::harness::{StopOnDrop, Totals};
use crate::platform::thread;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};

use super::seeds::simulate_setups;
use judge::{ACCOUNTS, Judge, TxnOutcome, account, keys_of};

const ROUNDS: usize = 3;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// In bytes per second: a little more than the clients need, so that a repair takes its time.
const SLOW_RATE: u64 = 60_000;

const WAIVER_LOG: &str = "serves without proof";

#[derive(Clone, Copy)]
struct Setup {
    name: &'static str,
    nodes: usize,
    r: usize,
    /// With two regions of three nodes. All writes come from the first.
    home: Option<&'static str>,
}

const SETUPS: [Setup; 5] = [
    Setup { name: "eventual", nodes: 3, r: 1, home: None },
    Setup { name: "quorum", nodes: 3, r: 2, home: None },
    Setup { name: "fallbacks", nodes: 4, r: 1, home: None },
    Setup { name: "home-eu", nodes: 6, r: 1, home: Some("eu") },
    Setup { name: "home-any", nodes: 6, r: 1, home: Some("any") },
];

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Sends commands as a pipeline, and returns the last reply. Connects first if need be.
fn request(client: &mut Option<Client>, at: SocketAddr, commands: &str) -> Option<Value> {
    let mut connected = client.take().or_else(|| Client::connect(at).ok())?;
    let commands = commands.split(',').map(|words| words.split(' ').collect());
    let reply = connected.pipeline(commands).ok()?.pop();
    *client = Some(connected);
    reply
}

/// One of these runs for each node, so that a frozen node stops only its own clients.
fn run_client(at: SocketAddr, writes: bool, judge: &RefCell<Judge>, is_over: &AtomicBool) {
    let (mut writer, mut reader) = (None, None);
    while !is_over.load(Ordering::SeqCst) {
        request(&mut reader, at, "READONLY,GET probe");
        if writes {
            let txn = judge.borrow().outcomes.len();
            judge.borrow_mut().outcomes.push(TxnOutcome::Unknown);
            let [left, right] = keys_of(txn);
            let [from, to] = [(); 2].map(|()| account(fastrand::usize(..ACCOUNTS)));
            let padding = String::from_iter((0..200).map(|_| fastrand::alphanumeric()));
            let commands = format!(
                "SET plain:{txn} 1,MULTI,SET {left} {padding},DECRBY {from} {txn},INCRBY {to} {txn},SET {right} 1,\
                 SET last:{txn} 1,DEL last:{},EXEC",
                txn.saturating_sub(9)
            );
            let outcome = match request(&mut writer, at, &commands) {
                Some(Value::Array(_)) => TxnOutcome::Acknowledged,
                Some(reply) if reply.is_rejection() => TxnOutcome::Rejected,
                _ => TxnOutcome::Unknown,
            };
            judge.borrow_mut().outcomes[txn] = outcome;
        }
        thread::sleep(REQUEST_INTERVAL);
    }
}

/// What fails in one round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundFault {
    Crash,
    Stop,
    Freeze,
    /// A second node crashes while the first catches up.
    CrashDuringRepair,
    TwoCrashes,
    CutLink,
}

impl RoundFault {
    const ALL: [RoundFault; 6] = {
        use RoundFault::*;
        [Crash, Stop, Freeze, CrashDuringRepair, TwoCrashes, CutLink]
    };

    /// With `HOME any`, the other region takes the writes of one without a quorum, and never hands over.
    fn allows_two_coordinators(self, setup: Setup) -> bool {
        let ends_quorum = matches!(self, RoundFault::CrashDuringRepair | RoundFault::TwoCrashes);
        self == RoundFault::CutLink || ends_quorum && setup.home == Some("any")
    }
}

/// Injects the faults of one run.
struct FaultInjector<'c> {
    cluster: &'c mut Cluster,
    nodes: usize,
    rng: Rng,
}

impl FaultInjector<'_> {
    fn pause(&mut self, max_ms: u64) {
        thread::sleep(Duration::from_millis(self.rng.u64(..max_ms)));
    }

    /// The first node coordinates, so it is drawn more often.
    fn draw_node(&mut self) -> usize {
        if self.rng.bool() { 1 } else { self.rng.usize(1..=self.nodes) }
    }

    fn draw_other(&mut self, node: usize) -> usize {
        (node + self.rng.usize(..self.nodes - 1)) % self.nodes + 1
    }

    /// Ends `node` while its last writes have reached only some peers.
    fn crash(&mut self, node: usize, may_lose_data: bool) {
        let lagging = Vec::from_iter((1..=self.nodes).filter(|&it| it != node && self.rng.bool()));
        self.cluster.stall(&[node], &lagging);
        self.pause(500);
        self.cluster.partition(&[node], &lagging);
        match self.rng.u8(..if may_lose_data { 4 } else { 1 }) {
            2 => self.cluster.lose_unsynced(node),
            3 => self.cluster.kill_and_wipe(node),
            _ => self.cluster.kill(node),
        }
        self.cluster.heal();
    }

    /// Injects a fault, ends it, and waits for the repair.
    fn run_round(&mut self, fault: RoundFault) {
        let node = self.draw_node();
        let (other, absence_ms) =
            (self.draw_other(node), if self.rng.bool() { 5_000 } else { 300 });
        let slow = if self.rng.bool() { node } else { other };
        self.cluster.throttle(slow, if self.rng.bool() { SLOW_RATE } else { 0 });
        match fault {
            RoundFault::Crash => {
                self.crash(node, true);
                self.pause(absence_ms);
                self.cluster.launch(node);
            }
            RoundFault::Stop => {
                self.cluster.terminate(node);
                self.pause(absence_ms);
                self.cluster.launch(node);
            }
            RoundFault::Freeze => {
                self.cluster.freeze(node);
                self.pause(5_000);
                self.cluster.signal(node, Signal::CONT);
            }
            RoundFault::CrashDuringRepair | RoundFault::TwoCrashes => {
                self.crash(node, false);
                self.pause(5_000);
                if fault == RoundFault::CrashDuringRepair {
                    self.cluster.launch(node);
                    self.pause(1_500);
                }
                self.crash(other, false);
                self.pause(absence_ms);
                if fault == RoundFault::TwoCrashes {
                    self.cluster.launch(node);
                    self.pause(absence_ms);
                }
                self.cluster.launch(other);
            }
            RoundFault::CutLink => {
                self.cluster.partition(&[node], &[other]);
                self.pause(7_000);
                self.cluster.heal();
            }
        }
        self.pause(1_000);
        self.cluster.throttle(slow, 0);
        self.cluster.await_all();
        self.cluster.await_settled();
    }

    fn count_waivers(&self) -> usize {
        (1..=self.nodes).map(|node| self.cluster.log_text(node).matches(WAIVER_LOG).count()).sum()
    }
}

fn run(setup: Setup, seed: u64, totals: &Totals) -> Result<(), String> {
    let mut options = Options::new(setup.nodes, 3, setup.r, 2).together();
    let mut args =
        "--vnodes 8 --layout together --exchange-interval 2 --stream-backlog-age 2".to_owned();
    if let Some(home) = setup.home {
        options = options.regions("eu eu eu us us us");
        args += &format!(" --home {home}");
    }
    let (mut cluster, is_over) = (Cluster::with(options.args(&args)), &AtomicBool::new(false));
    let home_size = if setup.home.is_some() { 3 } else { setup.nodes };
    let (judge, addresses) = (&Rc::new(RefCell::new(Judge::default())), cluster.member_addresses());
    let observer = judge.clone();
    set_observer(Rc::new(move |request| observer.borrow_mut().on_request(request, home_size)));
    let mut faults =
        FaultInjector { cluster: &mut cluster, nodes: setup.nodes, rng: Rng::with_seed(seed) };
    thread::scope(|scope| {
        let _stop = StopOnDrop(is_over);
        for (node, &(at, _)) in (1..).zip(&addresses) {
            scope.spawn(move || run_client(at, node <= home_size, judge, is_over));
        }
        for round in 0..ROUNDS {
            let waivers = faults.count_waivers();
            let fault = faults.rng.choice(RoundFault::ALL).expect("a fault");
            faults.run_round(fault);
            let is_excused =
                fault.allows_two_coordinators(setup) || faults.count_waivers() > waivers;
            let Judge { part, gap, .. } = &mut *judge.borrow_mut();
            if let Some(fault) = part.take().or(gap.take().filter(|_| !is_excused)) {
                return Err(format!("round {round}: {fault}"));
            }
        }
        totals.add("replies judged", judge.borrow().judged);
        Ok(())
    })
}

#[test]
fn serving_replica_has_acknowledged_writes_and_whole_transactions() {
    simulate_setups(&SETUPS, 2 * SETUPS.len() as u64, |setup, seed, totals| {
        run(setup, seed, totals)
    });
}
