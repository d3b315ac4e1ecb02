//! The limits of one query on one source.

use std::cell::Cell;

use crate::error::SearchError;
use crate::scope::QueryScope;

/// About a millisecond.
const STEPS_PER_CHECK: usize = 100_000;

/// About a minute. It ends a query that has no timeout.
const STEPS_MAX: usize = 6_000_000_000;

/// Bytes of what a query keeps besides its hits: sets of documents and terms, and sort values.
const MEMORY_MAX: usize = 256 << 20;

/// Counts a query's work and memory, and checks its deadline. A step takes about 10 ns.
pub(crate) struct WorkMeter<'a> {
    pub(crate) scope: &'a dyn QueryScope,
    steps: Cell<usize>,
    memory: Cell<usize>,
}

impl<'a> WorkMeter<'a> {
    pub(crate) fn new(scope: &'a dyn QueryScope) -> WorkMeter<'a> {
        WorkMeter { scope, steps: Cell::new(0), memory: Cell::new(0) }
    }

    pub(crate) fn steps(&self) -> usize {
        self.steps.get()
    }

    #[inline]
    pub(crate) fn spend(&self, steps: usize) -> Result<(), SearchError> {
        let before = self.steps.get();
        let after = before.saturating_add(steps);
        self.steps.set(after);
        if before / STEPS_PER_CHECK == after / STEPS_PER_CHECK { Ok(()) } else { self.check() }
    }

    #[cold]
    fn check(&self) -> Result<(), SearchError> {
        if self.steps.get() > STEPS_MAX {
            return Err(SearchError::new("The query needs too much work"));
        }
        self.scope.check_deadline()
    }

    /// Pays for `size` bytes that the query has filled, and keeps to its end.
    pub(crate) fn keep(&self, size: usize) -> Result<(), SearchError> {
        self.memory.set(self.memory.get() + size);
        let memory_max = MEMORY_MAX.min(self.scope.memory_max());
        if self.memory.get() > memory_max {
            let limit_mb = memory_max >> 20;
            return Err(SearchError(format!("The query needs more than {limit_mb} MB of memory")));
        }
        self.spend(8 + size / 8)
    }
}
