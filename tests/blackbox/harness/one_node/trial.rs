//! The course of one run, and the steps that faults are made of.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::harness::nodes::Nodes;
use crate::harness::{WITHIN, eventually};
use crate::platform::{Cut, Instant, thread};

use super::check::{self, USER};
use super::clients::{PADDING_SIZE, Worker};
use super::fault::{Fault, Row};
use super::ledger::{ClientMode, Ledger};
use super::plots::LARGE;
use super::setup::Setup;

/// Long enough for a round of GC, so that the watermarks pass earlier writes.
pub(super) const GC_ROUND_S: u64 = 7;

/// Long enough for a failover, a short TTL that was set just before it, and a round of GC.
pub(super) const LONG_FAULT_S: u64 = 22;

/// How long a fault may go unreported, and the other nodes may take to serve without the victim.
const NOTICE_WITHIN: Duration = Duration::from_secs(20);

/// A cluster with clients, of which one node fails.
pub(super) struct Trial<'a> {
    pub(super) nodes: Nodes,
    pub(super) setup: Setup,
    pub(super) ledger: &'a Ledger,
    pub(super) rng: Rng,
    pub(super) victim: usize,
    /// Broken promises after which the run goes on, to show what else follows from the fault.
    pub(super) violations: Vec<String>,
    running: BTreeSet<usize>,
    /// The nodes that were stopped or cut off at some time.
    pub(super) have_been_away: BTreeSet<usize>,
    /// What has gone wrong so far.
    rows: Vec<Row>,
    damage_reports: BTreeSet<String>,
}

/// The course of a run.
impl<'a> Trial<'a> {
    pub(super) fn new(nodes: Nodes, setup: Setup, ledger: &'a Ledger, rng: Rng) -> Trial<'a> {
        Trial {
            running: nodes.ids().into_iter().collect(),
            nodes,
            setup,
            ledger,
            rng,
            victim: 1,
            violations: Vec::new(),
            have_been_away: BTreeSet::new(),
            rows: Vec::new(),
            damage_reports: BTreeSet::new(),
        }
    }

    /// Starts the cluster and its clients, and chooses the victim.
    pub(super) fn begin(&mut self, age: Duration) -> Result<(), String> {
        self.nodes.start()?;
        self.insist(1, &format!("ACL SETUSER {USER}"))?;
        self.converge()?;
        let start = Instant::now();
        while start.elapsed() < age {
            self.serve(1);
            self.pause_clients();
            thread::sleep(age / 20);
            self.resume_clients();
        }
        self.serve(4);
        let any = self.rng.usize(1..=self.setup.nodes);
        self.victim = self.coordinator().filter(|_| self.rng.bool()).unwrap_or(any);
        Ok(())
    }

    /// Lets a fault happen, and the cluster recover from it.
    pub(super) fn inject(&mut self, row: Row, fault: &Fault) -> Result<(), String> {
        self.converge()?;
        self.nodes.log(&format!("fault of n{}: {row:?}, {}", self.victim, fault.name));
        self.rows.push(row);
        self.have_been_away.insert(self.victim);
        (fault.inject)(self)?;
        self.nodes.log("the fault is over");
        self.serve(GC_ROUND_S);
        Ok(())
    }

    /// Checks every node, after writes that show whether the fault has a lasting effect.
    pub(super) fn end(&mut self) -> Result<(), String> {
        self.converge()?;
        self.check_serving()?;
        self.serve(3);
        self.converge()?;
        self.pause_clients();
        if self.setup.is_linear() {
            self.offer_leadership_to_victim();
        }
        self.check_keys(&self.nodes.ids())?;
        self.violations.extend(check::summary("wrong replies", &self.ledger.take_violations()));
        if self.are_disks_intact() {
            // A field that does not exist would never raise an alarm.
            for (section, field) in check::DAMAGE_FIELDS {
                self.nodes.number(self.victim, section, field)?;
            }
            self.damage_reports.extend(check::damage_reports(&self.nodes, &self.running));
            let stayed =
                self.nodes.ids().into_iter().filter(|id| !self.have_been_away.contains(id));
            let with_files =
                stayed.filter(|&id| !check::set_aside_files(&self.nodes, id).is_empty());
            let mut alarms =
                Vec::from_iter(with_files.map(|id| format!("n{id} has set keys aside")));
            alarms.extend(self.damage_reports.iter().cloned());
            self.violations.extend(check::summary("false alarms", &alarms));
        }
        self.nodes.check_logs()
    }

    fn are_disks_intact(&self) -> bool {
        self.rows.iter().all(|row| matches!(row, Row::Links | Row::Process))
    }

    /// Only a leader's replica can be read. Leadership goes to any follower, so this may fail.
    fn offer_leadership_to_victim(&mut self) {
        for _ in 0..3 {
            if let Some(leader) = self.coordinator().filter(|&leader| leader != self.victim) {
                self.attempt(leader, "KV.LINEAR TRANSFER");
                thread::sleep(Duration::from_millis(500));
            }
        }
    }

    /// Records the first of these nodes whose keys are wrong. The clients must be paused.
    fn check_keys(&mut self, ids: &[usize]) -> Result<(), String> {
        let may_set_aside = self.rows.contains(&Row::Several);
        // A loss on another node says more than one on the victim.
        let (victim, others): (Vec<usize>, _) = ids.iter().partition(|&&id| id == self.victim);
        for id in [others, victim].concat() {
            let wrong = check::wrong_keys(&self.nodes, id, self.ledger, may_set_aside)?;
            if let Some(summary) = check::summary(&format!("wrong keys on n{id}"), &wrong) {
                self.violations.push(summary);
                break;
            }
        }
        Ok(())
    }
}

/// Clients.
impl Trial<'_> {
    /// Lets the clients work.
    pub(super) fn serve(&mut self, seconds: u64) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            thread::sleep(end.duration_since(Instant::now()).min(Duration::from_secs(2)));
            if self.are_disks_intact() {
                self.damage_reports.extend(check::damage_reports(&self.nodes, &self.running));
            }
        }
    }

    /// Returns when no request is in flight.
    pub(super) fn pause_clients(&self) {
        self.ledger.rules().is_running = false;
        while self.ledger.rules().in_flight > 0 {
            thread::sleep(Duration::from_millis(20));
        }
    }

    pub(super) fn resume_clients(&self) {
        self.ledger.rules().is_running = true;
    }

    /// Sets what the victim's client does, from when this returns.
    pub(super) fn set_victim_client(&self, mode: ClientMode) {
        self.pause_clients();
        self.ledger.rules().modes.insert(self.victim, mode);
        self.resume_clients();
    }

    /// Waits without clients until all replicas are equal, and then resumes the clients.
    pub(super) fn converge(&mut self) -> Result<(), String> {
        self.pause_clients();
        let start = Instant::now();
        match self.setup.is_linear() {
            true => self.nodes.await_state("all are members", Nodes::check_membership)?,
            false => self.nodes.await_convergence()?,
        }
        self.ledger.rules().converged_at = Some(start);
        self.resume_clients();
        Ok(())
    }

    /// Writes about `size` bytes that do not compress, through a node other than the victim.
    pub(super) fn write_large_values(&mut self, size: usize) {
        const PIPELINE_LEN: usize = 8;
        let witness = self.witness();
        let address = self.nodes.client_addresses().into_iter().find(|(id, _)| *id == witness);
        let address = address.expect("a member").1;
        let mut client = Worker::new(self.ledger, witness, address, self.rng.fork());
        for _ in 0..size.div_ceil(PIPELINE_LEN * PADDING_SIZE) {
            if client.connect() {
                client.take_steps(&[(); PIPELINE_LEN].map(|()| self.ledger.begin(&LARGE)));
            }
        }
    }

    /// Sends a command that may be refused.
    pub(super) fn attempt(&self, id: usize, command: &str) {
        let reply = self.nodes.request(id, command).map(|reply| reply.lines().concat());
        self.nodes.log(&format!("n{id}: {command}: {reply:?}"));
    }

    /// Repeats a command until it succeeds.
    pub(super) fn insist(&self, id: usize, command: &str) -> Result<(), String> {
        eventually("a command succeeds", WITHIN, || self.nodes.request(id, command)).map(drop)
    }
}

/// Nodes.
impl Trial<'_> {
    /// The members other than the victim.
    pub(super) fn others(&self) -> Vec<usize> {
        self.nodes.ids().into_iter().filter(|&id| id != self.victim).collect()
    }

    /// One of the others.
    pub(super) fn witness(&mut self) -> usize {
        let others = self.others();
        self.rng.choice(others).expect("three nodes")
    }

    /// The coordinator of a shared collection, and in the layout `together` of all keys.
    pub(super) fn coordinator(&self) -> Option<usize> {
        self.nodes.coordinator("hash:0")
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    /// Cuts the victim off from all others, until [`Trial::reconnect_victim`].
    pub(super) fn isolate_victim(&mut self, how: Cut) {
        self.nodes.log(&format!("n{} is cut off: {how:?}", self.victim));
        self.nodes.set_absent(Some((self.victim, how)));
    }

    pub(super) fn reconnect_victim(&mut self) {
        self.nodes.log(&format!("n{} is connected again", self.victim));
        self.nodes.set_absent(None);
    }

    /// Whether a node that was started has not exited.
    fn is_running(&mut self, id: usize) -> bool {
        if let Some(status) = self.nodes.testbed.try_wait(id) {
            self.nodes.log(&format!("n{id} has exited: {status}"));
            self.running.remove(&id);
        }
        self.running.contains(&id)
    }

    /// Stops a node. Only the victim may have exited by itself, or fail to stop cleanly.
    pub(super) fn stop(&mut self, id: usize, signal: Signal) -> Result<(), String> {
        self.have_been_away.insert(id);
        if signal == Signal::KILL {
            // Its last deletes may be purged in its region before a repair takes them to another.
            let region = self.nodes.region_of(id);
            let others = self.nodes.ids().into_iter().filter(|it| !region.contains(it));
            self.have_been_away.extend(others);
        }
        let outcome = match self.is_running(id) {
            true => self.nodes.stop(id, signal),
            false => Err(format!("n{id} has exited by itself")),
        };
        self.running.remove(&id);
        let is_excused = id == self.victim && !self.are_disks_intact();
        outcome.or_else(|why| if is_excused && why.contains("exited") { Ok(()) } else { Err(why) })
    }

    /// Stops the victim, cleanly or not.
    pub(super) fn stop_victim(&mut self) -> Result<(), String> {
        let signal = self.pick(&[Signal::TERM, Signal::KILL]);
        self.stop(self.victim, signal)
    }

    /// Starts a node without waiting for it.
    pub(super) fn launch(&mut self, id: usize) -> Result<(), String> {
        self.nodes.launch(id).map(|()| _ = self.running.insert(id))
    }

    /// Starts a node, and waits until it has loaded its data or has exited.
    pub(super) fn start(&mut self, id: usize) -> Result<(), String> {
        self.launch(id)?;
        self.await_load(id)
    }

    pub(super) fn await_load(&mut self, id: usize) -> Result<(), String> {
        eventually("the node has loaded", WITHIN, || {
            let is_running = self.is_running(id);
            match self.nodes.request(id, "TIME") {
                Err(why) if is_running && !why.contains("CLUSTERDOWN") => Err(why),
                _ => Ok(()),
            }
        })
    }

    pub(super) fn restart_victim(&mut self) -> Result<(), String> {
        self.stop_victim()?;
        self.start(self.victim)
    }

    /// Whether the victim becomes a ready member, instead of exiting or staying apart.
    pub(super) fn is_victim_admitted(&mut self) -> bool {
        let probe = || match self.is_running(self.victim) {
            true => {
                self.nodes.request(self.victim, "KV.READY")?;
                self.nodes.request(self.victim, "KV.CLUSTER STATUS").map(|_| true)
            }
            false => Ok(false),
        };
        eventually("the victim is ready", NOTICE_WITHIN, probe).unwrap_or(false)
    }

    /// If the victim does not become ready, checks the others, and then empties its directory as an
    /// operator would.
    pub(super) fn await_victim_or_wipe(&mut self) -> Result<(), String> {
        // It may be ready before it has met a peer.
        self.serve(2);
        if self.is_victim_admitted() {
            return Ok(());
        }
        self.check_without_victim()?;
        self.stop_victim()?;
        self.nodes.wipe(self.victim);
        self.start(self.victim)
    }
}

/// Checks during a fault.
impl Trial<'_> {
    /// Fails unless clients get acknowledgements.
    pub(super) fn check_serving(&self) -> Result<(), String> {
        let enough = self.ledger.acknowledged() + 10;
        eventually("writes are acknowledged", NOTICE_WITHIN, || {
            (self.ledger.acknowledged() >= enough).then_some(()).ok_or("too few".to_owned())
        })
    }

    /// Records a violation unless the status names the victim in a problem that mentions `topic`.
    pub(super) fn check_status(&mut self, topic: &str) {
        let (witness, start) = (self.witness(), Instant::now());
        while let Err(why) = check::status_names(&self.nodes, witness, self.victim, topic) {
            if start.elapsed() > NOTICE_WITHIN {
                return self.violations.push(format!("the status is silent on \"{topic}\": {why}"));
            }
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Checks that the others name the victim, serve, and have every key.
    pub(super) fn check_without_victim(&mut self) -> Result<(), String> {
        self.check_status("");
        self.check_serving()?;
        self.pause_clients();
        self.check_keys(&self.others())?;
        self.resume_clients();
        Ok(())
    }
}
