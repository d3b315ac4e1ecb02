//! What a client's commands cost: how long they took, how often they failed, which were slow.
//!
//! ```text
//!  a batch: │ GET │ GET │ GET │ SET │ LPUSH │
//!           t0                t1    t2      t3      the clock is read where the command changes
//! ```
//!
//! Requests of a pipeline that ask the same share their time, or the clock would cost more than many a
//! command. Where every command is to be logged that takes some microseconds, each is measured alone.

use std::time::{Duration, Instant};

use crate::command::row::flags::Flag;
use crate::command::row::spec::Spec;
use crate::command::table::refusal::Refusal;
use crate::command::table::resolve;
use crate::metrics::seat::seat;
use crate::node::task::shown::Slow;

use super::session::Session;
use super::{Server, linger};

/// From here on a command is slow enough to be found among others.
const LONG: Duration = Duration::from_millis(1);

/// What an error begins with that says that nothing was run.
const REFUSALS: [&[u8]; 9] = [
    b"NOAUTH",
    b"OOM",
    b"LOADING",
    b"BUSY",
    b"MISCONF",
    b"NOQUORUM",
    b"TRYAGAIN",
    b"CLUSTERDOWN",
    b"EXECABORT",
];

/// What is measured now.
#[derive(Debug)]
pub(super) struct Measured {
    since: Instant,
    /// The command that was run last, unless it was refused.
    pub(super) ran: Option<&'static Spec>,
    /// Requests since the clock was read.
    calls: u64,
}

impl Default for Measured {
    fn default() -> Measured {
        Measured { since: Instant::now(), ran: None, calls: 0 }
    }
}

impl Session {
    /// A batch begins.
    pub(super) fn begin_measuring(&mut self) {
        let last = std::mem::take(&mut self.measured).since;
        linger::note(last, self.measured.since, self.settings.linger);
    }

    /// Whether each command is measured alone.
    pub(super) fn measures_each(&self) -> bool {
        self.settings.slowlog_log_slower_than.is_some_and(|slow| slow < LONG)
    }

    /// So many requests like this one were run; `next` comes behind them.
    pub(super) fn measure(
        &mut self,
        server: &Server,
        args: &[&[u8]],
        calls: usize,
        next: Option<&[&[u8]]>,
    ) {
        let Some(spec) = self.measured.ran else { return };
        self.measured.calls += calls as u64;
        // A subcommand's name is longer than what a request begins with: it may be followed by another one.
        let goes_on = |next: &[&[u8]]| next[0] == args[0] && spec.name.len() == args[0].len();
        let slow = self.settings.slowlog_log_slower_than;
        if next.is_some_and(goes_on) && !self.measures_each() {
            return;
        }
        let (now, calls) = (Instant::now(), std::mem::take(&mut self.measured.calls));
        let took = now.saturating_duration_since(self.measured.since);
        self.measured.since = now;
        server.node.metrics().commands.ran(seat(), spec.name, calls, took);
        let is_own = !self.batch.take_put_off() && !spec.flags.has(Flag::SkipSlowlog);
        if is_own && slow.is_some_and(|slow| took >= slow) {
            let slow = Slow::of(args, took);
            server.slowlog.note(&self.client, slow, self.settings.slowlog_max_len);
        }
        let threshold = self.settings.latency_monitor_threshold;
        if !threshold.is_zero() && took >= threshold {
            let is_fast = spec.flags.has(Flag::Fast);
            server.latency.note(if is_fast { "fast-command" } else { "command" }, took);
        }
    }

    /// A batch ends. Counts the requests that were left to be measured with the next one, which must wait.
    pub(super) fn end_measuring(&self, server: &Server) {
        if let Measured { since, ran: Some(spec), calls: calls @ 1.. } = self.measured {
            server.node.metrics().commands.ran(seat(), spec.name, calls, since.elapsed());
        }
    }

    /// Logs what took long elsewhere, or later than it was measured here.
    pub(super) fn log_slow(&self, server: &Server) {
        for slow in self.replies.take_slow() {
            server.slowlog.note(&self.client, slow, self.settings.slowlog_max_len);
        }
    }

    /// A command of a transaction is run with all the others, which share their time.
    pub(super) fn count_queued(&self, server: &Server, spec: &Spec) {
        server.node.metrics().commands.note(seat(), spec.name, |cost| cost.calls += 1);
    }

    /// A request was answered with this error.
    pub(super) fn note_error(&mut self, server: &Server, args: &[&[u8]], error: &[u8]) {
        let metrics = server.node.metrics();
        metrics.note_error(error);
        let is_refused = REFUSALS.iter().any(|word| error[1..].starts_with(word));
        let (spec, is_refused) = match resolve(args) {
            Ok(spec) => (spec, is_refused),
            Err(Refusal::Arity(spec)) => (spec, true),
            Err(_) => {
                self.measured.ran = None;
                return;
            }
        };
        if is_refused {
            self.measured.ran = None;
            metrics.commands.note(seat(), spec.name, |cost| cost.rejected += 1);
        } else {
            metrics.commands.note(seat(), spec.name, |cost| cost.failed += 1);
        }
    }
}
