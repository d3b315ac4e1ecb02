//! Background jobs of the engine, at most one of each kind at a time.
//!
//! Invariant: a job that fails or panics is still recorded as finished.

use std::sync::Arc;

use crate::common::clock::now;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;

/// Statistics of one kind of job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct JobStats {
    /// When the running job started, if there is one.
    pub running_since: Option<UnixMs>,
    /// Number of successful runs.
    pub succeeded: u64,
    /// When the last successful run finished.
    pub last_success: Option<UnixMs>,
    /// Duration of the last run in milliseconds, and whether it succeeded.
    pub last: Option<(u64, bool)>,
}

/// One kind of job.
#[derive(Debug, Default)]
pub(crate) struct BackgroundJob(Mutex<JobStats>);

impl BackgroundJob {
    pub(crate) fn stats(&self) -> JobStats {
        *self.0.lock()
    }

    /// Starts a run, unless one is in progress.
    pub(crate) fn begin(self: &Arc<BackgroundJob>, now: UnixMs) -> Option<JobGuard> {
        let mut stats = self.0.lock();
        if stats.running_since.is_some() {
            return None;
        }
        stats.running_since = Some(now);
        Some(JobGuard { job: self.clone(), is_ok: false })
    }
}

/// A running job. Dropping the guard finishes it.
#[derive(Debug)]
pub(crate) struct JobGuard {
    job: Arc<BackgroundJob>,
    is_ok: bool,
}

impl JobGuard {
    pub(crate) fn end(mut self, is_ok: bool) {
        self.is_ok = is_ok;
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        let (mut stats, now) = (self.job.0.lock(), now());
        let began = stats.running_since.take().unwrap_or(now);
        stats.last = Some((now.0.saturating_sub(began.0), self.is_ok));
        if self.is_ok {
            stats.succeeded += 1;
            stats.last_success = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_run_one_at_a_time_and_always_finish() {
        let job = Arc::new(BackgroundJob::default());
        let first = job.begin(UnixMs(5)).expect("no job is running");
        assert_eq!(job.stats().running_since, Some(UnixMs(5)));
        assert!(job.begin(UnixMs(6)).is_none());
        first.end(true);
        let stats = job.stats();
        assert_eq!((stats.running_since, stats.succeeded), (None, 1));
        assert!(stats.last.is_some_and(|(_, is_ok)| is_ok) && stats.last_success.is_some());
        // A panic drops it too.
        drop(job.begin(now()).expect("the first has ended"));
        let later = job.stats();
        assert_eq!((later.succeeded, later.last_success), (1, stats.last_success));
        assert!(later.last.is_some_and(|(_, is_ok)| !is_ok));
        assert!(job.begin(now()).is_some());
    }
}
