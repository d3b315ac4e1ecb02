//! The [repairs from parity](crate::log::parity) during one recovery.

use std::collections::BTreeMap;
use std::io;

use kvorum_runtime::lock::Mutex;

use crate::log::Log;

use super::path_of;

/// The outcome for each lane and segment. Several threads may meet the same damage.
#[derive(Default)]
pub(super) struct ParityRepairs(Mutex<BTreeMap<(u16, u32), bool>>);

impl ParityRepairs {
    /// Tries to repair a segment once, and returns whether it is worth reading again.
    pub(super) fn repair(&self, log: &Log, lane: u16, number: u32) -> io::Result<bool> {
        let mut outcomes = self.0.lock();
        if let Some(&is_repaired) = outcomes.get(&(lane, number)) {
            return Ok(is_repaired);
        }
        let is_repaired = log.repair_segment(lane.into(), number)?;
        outcomes.insert((lane, number), is_repaired);
        Ok(is_repaired)
    }

    /// The paths of the repaired segments, within the log.
    pub(super) fn paths(&self) -> Vec<String> {
        let outcomes = self.0.lock();
        let repaired = outcomes.iter().filter(|(_, is_repaired)| **is_repaired);
        repaired.map(|(&(lane, number), _)| path_of(lane, number)).collect()
    }
}
