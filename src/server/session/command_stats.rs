//! Per-command statistics: durations, failures, the slow log and the latency monitor.
//!
//! ```text
//!  a batch: │ GET │ GET │ GET │ SET │ LPUSH │
//!           t0                t1    t2      t3    the clock is read when the command changes
//! ```
//!
//! Consecutive requests with the same command share one measurement, because reading the clock
//! costs more than many commands. If the slow log's threshold is below a millisecond, each request
//! is timed on its own.

use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_base::unlikely;
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::Flag;
use kvorum_command::table::error::LookupError;
use kvorum_metrics::commands::MeasuredCalls;
use kvorum_metrics::thread_slot::thread_slot;
use kvorum_node::common::command_trace::{SlowCommand, SlowCommandSink};
use kvorum_runtime::time::Instant;

use super::Session;
use crate::client_registry::ClientInfo;
use crate::{Server, linger};

/// From this duration on, a slow command stands out in a shared measurement.
const INDIVIDUAL_TIMING_BELOW: Duration = Duration::from_millis(1);

/// Measurements that a session collects before it locks the shared table.
const UNPUBLISHED_MAX: usize = 32;

/// Error codes that mean the command was not run.
const REJECTION_CODES: [&[u8]; 10] = [
    b"NOAUTH",
    b"NOPERM",
    b"OOM",
    b"LOADING",
    b"BUSY",
    b"MISCONF",
    b"NOQUORUM",
    b"TRYAGAIN",
    b"CLUSTERDOWN",
    b"EXECABORT",
];

/// The measurement in progress.
#[derive(Debug)]
pub(crate) struct CommandTimer {
    since: Instant,
    /// The last command run, unless it was rejected.
    pub(crate) ran: Option<&'static Spec>,
    /// Whether it is timed where it runs, later or elsewhere.
    pub(super) is_deferred: bool,
    /// Requests since the clock was read.
    calls: u64,
    /// The measurements that are not in the shared table yet.
    unpublished: Vec<MeasuredCalls>,
}

impl Default for CommandTimer {
    fn default() -> CommandTimer {
        CommandTimer {
            since: Instant::now(),
            ran: None,
            is_deferred: false,
            calls: 0,
            unpublished: Vec::new(),
        }
    }
}

/// The slow log of a server, for one of its clients.
#[derive(Debug)]
struct ClientSlowlog(Weak<Server>, Weak<ClientInfo>);

impl SlowCommandSink for ClientSlowlog {
    fn record(&self, slow: SlowCommand) {
        if let (Some(server), Some(client)) = (self.0.upgrade(), self.1.upgrade()) {
            server.slowlog.record(&client, slow, server.settings().slowlog_max_len);
        }
    }
}

impl Session {
    /// Lets the node log this client's slow commands while the session waits for their replies.
    pub(super) fn connect_slowlog(&self, server: &Arc<Server>) {
        let sink = ClientSlowlog(Arc::downgrade(server), Arc::downgrade(&self.client));
        self.replies.set_slow_sink(Box::new(sink));
    }

    /// Starts timing a batch.
    pub(crate) fn begin_measuring(&mut self) {
        let last = std::mem::replace(&mut self.timer.since, Instant::now());
        (self.timer.ran, self.timer.calls) = (None, 0);
        linger::record_batch(last, self.timer.since, self.settings.linger);
    }

    /// Whether each request is timed on its own.
    pub(crate) fn measures_each(&self) -> bool {
        self.settings.slowlog_log_slower_than.is_some_and(|slow| slow < INDIVIDUAL_TIMING_BELOW)
    }

    /// Records that a request has run. `next` is the following command.
    #[inline]
    pub(crate) fn measure(&mut self, server: &Server, args: &[&[u8]], next: Option<&Spec>) {
        let Some(spec) = self.timer.ran else { return };
        self.timer.calls += 1;
        if !next.is_some_and(|next| std::ptr::eq(next, spec)) || self.measures_each() {
            self.end_measurement(server, spec, args);
        }
    }

    #[inline(never)] // Keeps its hot caller short.
    fn end_measurement(&mut self, server: &Server, spec: &'static Spec, args: &[&[u8]]) {
        let slow = self.settings.slowlog_log_slower_than;
        let (now, calls) = (Instant::now(), std::mem::take(&mut self.timer.calls));
        let took = now.duration_since(self.timer.since);
        self.timer.since = now;
        self.record_calls(server, (spec.name, calls, Some(took)));
        server.hot_keys.record(self.database, spec, args, calls);
        let is_own =
            !std::mem::take(&mut self.timer.is_deferred) && !spec.flags.has(Flag::SkipSlowlog);
        if unlikely!(is_own && slow.is_some_and(|slow| took >= slow)) {
            let slow = SlowCommand::of(args, took);
            match self.blocked {
                Some(_) => self.replies.hold_slow(slow),
                None => server.slowlog.record(&self.client, slow, self.settings.slowlog_max_len),
            }
        }
        let threshold = self.settings.latency_monitor_threshold;
        if unlikely!(!threshold.is_zero()) && took >= threshold {
            let is_fast = spec.flags.has(Flag::Fast);
            server.latency.record(if is_fast { "fast-command" } else { "command" }, took);
        }
    }

    /// Ends a batch. Counts the requests whose measurement was still open because the next one has
    /// to wait.
    pub(crate) fn end_measuring(&mut self, server: &Server) {
        if let CommandTimer { since, ran: Some(spec), calls: calls @ 1.., .. } = self.timer {
            self.record_calls(server, (spec.name, calls, Some(since.elapsed())));
        }
        self.publish_calls(server);
    }

    #[inline]
    fn record_calls(&mut self, server: &Server, calls: MeasuredCalls) {
        self.timer.unpublished.push(calls);
        if unlikely!(self.timer.unpublished.len() == UNPUBLISHED_MAX) {
            self.publish_calls(server);
        }
    }

    /// Adds the finished measurements to the shared table, under one lock.
    #[inline(never)] // One copy for several hot callers.
    pub(super) fn publish_calls(&mut self, server: &Server) {
        server.node.metrics().commands.record_calls(thread_slot(), &self.timer.unpublished);
        self.timer.unpublished.clear();
    }

    /// Adds the held slow commands to the slow log. A blocking one is listed when its wait ends.
    pub(crate) fn log_slow(&self, server: &Server) {
        if self.blocked.is_some() {
            return;
        }
        for slow in self.replies.take_slow() {
            server.slowlog.record(&self.client, slow, self.settings.slowlog_max_len);
        }
    }

    /// Counts a call of a queued command. Its time is part of the transaction's.
    pub(crate) fn count_queued(&mut self, server: &Server, spec: &Spec) {
        self.record_calls(server, (spec.name, 1, None));
    }

    /// Records that a request got this error.
    #[cold]
    pub(crate) fn record_error(
        &mut self,
        server: &Server,
        spec: Result<&'static Spec, LookupError>,
        error: &[u8],
    ) {
        let metrics = server.node.metrics();
        metrics.note_error(error);
        let is_rejected = REJECTION_CODES.iter().any(|word| error[1..].starts_with(word));
        let (spec, is_rejected) = match spec {
            Ok(spec) => (spec, is_rejected),
            Err(LookupError::Arity(spec)) => (spec, true),
            Err(_) => {
                self.timer.ran = None;
                return;
            }
        };
        if is_rejected {
            self.timer.ran = None;
            metrics.commands.update(thread_slot(), spec.name, |cost| cost.rejected += 1);
        } else {
            metrics.commands.update(thread_slot(), spec.name, |cost| cost.failed += 1);
        }
    }
}
