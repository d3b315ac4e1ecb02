//! An entry in the table of faults.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use crate::harness::conditions::{Conditions, Limits};
use crate::harness::nodes::Launch;

use super::setup::Setup;
use super::trial::Trial;

/// What goes wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Row {
    Links,
    Process,
    Clock,
    Files,
    Disk,
    Settings,
    Operator,
    /// The files of several nodes.
    Several,
    Version,
}

impl Row {
    pub(super) fn total_name(self) -> &'static str {
        match self {
            Row::Links => "faults of links",
            Row::Process => "faults of a process",
            Row::Clock => "faults of a clock",
            Row::Files => "faults of files",
            Row::Disk => "faults of a disk",
            Row::Settings => "faults of settings",
            Row::Operator => "faults of an operator",
            Row::Several => "faults of several nodes",
            Row::Version => "faults of a version",
        }
    }
}

/// What a fault needs of all nodes from their first start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Precondition {
    None,
    /// Flags that limit the memory.
    Limits(&'static str),
    /// Disks that can be filled.
    OwnDisks,
    /// They run the build in `FAULT_UPGRADE_FROM`.
    OldRelease,
}

impl Precondition {
    pub(super) fn apply(self, launch: Launch) -> Launch {
        match self {
            Precondition::None => launch,
            Precondition::Limits(flags) => Launch {
                flags: format!("{} {flags}", launch.flags),
                has_memory_limit: true,
                ..launch
            },
            Precondition::OwnDisks => {
                let (limits, round_trip) = (Limits::None, Duration::ZERO);
                let conditions = Conditions { limits, has_large_collections: false, round_trip };
                Launch { conditions: Some(conditions), ..launch }
            }
            Precondition::OldRelease => {
                let program = env::var_os("FAULT_UPGRADE_FROM").expect("the previous release");
                Launch { old_program: Some(PathBuf::from(program)), ..launch }
            }
        }
    }
}

/// Begins a fault in a converged cluster whose clients run, and ends it. Then all members run.
type Injection = fn(&mut Trial<'_>) -> Result<(), String>;

/// One way in which something goes wrong.
pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) inject: Injection,
    /// Whether it can happen in a set-up, and the promises cover it there.
    pub(super) fits: fn(&Setup) -> bool,
    pub(super) precondition: Precondition,
}

impl Fault {
    pub(super) const fn new(name: &'static str, inject: Injection) -> Fault {
        Fault { name, inject, fits: |_| true, precondition: Precondition::None }
    }

    pub(super) const fn only_if(self, fits: fn(&Setup) -> bool) -> Fault {
        Fault { fits, ..self }
    }

    pub(super) const fn given(self, precondition: Precondition) -> Fault {
        Fault { precondition, ..self }
    }
}
