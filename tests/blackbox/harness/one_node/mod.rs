//! One node, the *victim*, has a fault of its links, process, clock, files, disk, settings,
//! operator or version, while clients write at every node.
//!
//! ```text
//!  scenario ─► fault ─► trial ─► nodes ◄── clients ◄─ plots
//!                         └─► check ◄─ ledger ◄─┘
//! ```
//!
//! Two promises are judged:
//!
//! 1. The fault costs no acknowledged write. Afterwards every node has each of them, no delete or
//!    overwrite is undone, and a lock has one holder. The status names the victim while its clock,
//!    settings or files disagree. It may stay out of the cluster until an operator helps it.
//! 2. If [several] nodes are at fault, an acknowledged value that a disk still has ends up on the
//!    replicas or in a set-aside file.
//!
//! Where only links and processes fail, no node may be called damaged.
//!
//! A new kind of fault is a function, and a line in the table of its module.

mod check;
mod clients;
mod clock;
mod disk;
mod fault;
mod files;
mod ledger;
mod links;
mod operator;
mod plots;
mod process;
mod settings;
mod setup;
mod several;
mod trial;
mod version;

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use fastrand::Rng;

use crate::platform::thread;

use super::nodes::Nodes;
use super::{StopOnDrop, Totals};

use fault::{Fault, Precondition, Row};
use ledger::Ledger;
use setup::{SETUPS, Setup};
use trial::Trial;

/// Some faults need a watermark that is this old.
pub(crate) const OLD_CLUSTER_AGE: Duration = Duration::from_secs(600);

const TABLE: [(Row, &[Fault]); 9] = [
    (Row::Links, links::FAULTS),
    (Row::Process, process::FAULTS),
    (Row::Clock, clock::FAULTS),
    (Row::Files, files::FAULTS),
    (Row::Disk, disk::FAULTS),
    (Row::Settings, settings::FAULTS),
    (Row::Operator, operator::FAULTS),
    (Row::Several, several::FAULTS),
    (Row::Version, version::FAULTS),
];

/// A fault in a set-up. Its name is `ROW-FAULT/SETUP`.
#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    row: Row,
    fault: &'static Fault,
    setup: Setup,
    /// Whether the victim may then have a second fault, which the seed draws.
    may_continue: bool,
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = format!("{:?}", self.row).to_lowercase();
        write!(f, "{row}-{}/{}", self.fault.name, self.setup)
    }
}

fn faults(has_old_release: bool) -> impl Iterator<Item = (Row, &'static Fault)> {
    let rows = TABLE.into_iter().filter(move |(row, _)| has_old_release || *row != Row::Version);
    rows.flat_map(|(row, faults)| faults.iter().map(move |fault| (row, fault)))
}

/// The number of kinds of faults.
#[allow(dead_code, reason = "only the simulation runs each once")]
pub(crate) fn fault_count(has_old_release: bool) -> usize {
    faults(has_old_release).count()
}

/// All faults in turn, as often as it takes for each to meet every set-up that it fits. The first
/// turn has the set-ups of three nodes, which cost least.
pub(crate) fn scenarios(has_old_release: bool) -> Vec<Scenario> {
    let turn = |turn: usize| {
        faults(has_old_release).enumerate().map(move |(nth, (row, fault))| {
            let fitting = Vec::from_iter(SETUPS.into_iter().filter(|setup| (fault.fits)(setup)));
            let setup = fitting[(nth % 2 + turn) % fitting.len()];
            Scenario { row, fault, setup, may_continue: turn > 0 }
        })
    };
    (0..SETUPS.len()).flat_map(turn).collect()
}

/// One cluster, which first runs for `age` without a fault. If it fails, its logs and data
/// directories are kept.
pub(crate) fn run(
    scenario: Scenario,
    age: Duration,
    seed: u64,
    totals: &Totals,
) -> Result<(), String> {
    let Scenario { row, fault, setup, .. } = scenario;
    let (ledger, is_over) = (Ledger::new(setup), AtomicBool::new(false));
    let nodes = Nodes::new(fault.precondition.apply(setup.launch(seed)));
    let mut trial = Trial::new(nodes, setup, &ledger, Rng::with_seed(seed));
    // Such a key is rightly deleted if the disks that are left know only its first deadline.
    ledger.rules().has_ttls = !matches!(row, Row::Several | Row::Version);
    let mut second_fault = String::new();
    let outcome = thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for (node, address) in trial.nodes.client_addresses() {
            let client = clients::Worker::new(&ledger, node, address, trial.rng.fork());
            scope.spawn(|| client.run(&is_over));
        }
        trial.begin(age)?;
        trial.inject(row, fault)?;
        if let Some((row, fault)) = draw_second_fault(scenario, &mut trial) {
            second_fault = format!(", then {}", Scenario { row, fault, ..scenario });
            trial.inject(row, fault)?;
        }
        trial.end()
    });
    totals.add("requests acknowledged", ledger.acknowledged());
    totals.add(row.total_name(), 1);
    let failures = [trial.violations, Vec::from_iter(outcome.err())].concat();
    if failures.is_empty() {
        return Ok(());
    }
    let (victim, kept) = (trial.victim, trial.nodes.keep(Vec::new()));
    let failures = failures.join("\n");
    Err(format!("victim n{victim}{second_fault}: {failures}\nlogs and data: {}", kept.display()))
}

fn draw_second_fault(first: Scenario, trial: &mut Trial<'_>) -> Option<(Row, &'static Fault)> {
    let is_plain = |row, fault: &Fault| {
        row != Row::Several
            && fault.precondition == Precondition::None
            && (fault.fits)(&first.setup)
    };
    let is_member = trial.nodes.ids().contains(&trial.victim);
    let continues = first.may_continue && is_member && is_plain(first.row, first.fault);
    let others = Vec::from_iter(faults(false).filter(|(row, fault)| is_plain(*row, fault)));
    trial.rng.choice(others).filter(|_| continues && trial.rng.u8(..3) == 0)
}
