//! The limits on an aggregation's memory and work.

use crate::error::SearchError;

/// Work is counted in bytes of values handled. This ends an aggregation that has no timeout.
const WORK_MAX: u64 = 16 << 30;
const WORK_PER_DEADLINE_CHECK: u64 = 1 << 20;

/// What an aggregation has used. Callers charge it before they allocate, where sizes can multiply.
pub(super) struct AggregateBudget<'a> {
    /// A caller lowers it again when it drops values.
    pub(super) memory: usize,
    memory_max: usize,
    work: u64,
    next_deadline_check: u64,
    check_deadline: &'a dyn Fn() -> Result<(), SearchError>,
}

impl<'a> AggregateBudget<'a> {
    pub(super) fn new(
        memory_max: usize,
        check_deadline: &'a dyn Fn() -> Result<(), SearchError>,
    ) -> Self {
        AggregateBudget { memory: 0, memory_max, work: 0, next_deadline_check: 0, check_deadline }
    }

    /// Counts bytes that are read.
    pub(super) fn work(&mut self, bytes: usize) -> Result<(), SearchError> {
        self.work = self.work.saturating_add(bytes as u64);
        if self.work < self.next_deadline_check {
            return Ok(());
        }
        if self.work > WORK_MAX {
            return Err(SearchError::new("The aggregation needs too much work"));
        }
        self.next_deadline_check = self.work + WORK_PER_DEADLINE_CHECK;
        (self.check_deadline)()
    }

    /// Counts the comparisons that place keys of so many bytes among `count` others.
    pub(super) fn search(&mut self, bytes: usize, count: usize) -> Result<(), SearchError> {
        self.work(bytes.saturating_mul(1 + (count + 1).ilog2() as usize))
    }

    /// Counts bytes that are written and kept.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<(), SearchError> {
        self.memory = self.memory.saturating_add(bytes);
        if self.memory > self.memory_max {
            let limit = self.memory_max >> 20;
            return Err(SearchError(format!(
                "The aggregation needs more than {limit} MB of memory"
            )));
        }
        self.work(bytes)
    }
}
