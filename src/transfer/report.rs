//! What a transfer has done: progress lines while it runs, and a summary.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvorum_base::size::{format_bytes, format_thousands};

use super::describe_key;
use super::key_list::KeyList;

/// The most unsupported items that are listed by name.
const NAMED_MAX: usize = 100;

/// Precedes the keys with numbers that have changed in value.
pub(super) const ROUNDED: &str =
    "warning: these documents have numbers with more digits than a double, which Kvorum rounds:";

/// Keys between two looks at the clock.
const KEYS_PER_TICK: u64 = 256;

/// Where a transfer's messages go.
pub trait ProgressDisplay {
    /// How often the status should be renewed.
    fn interval(&self) -> Duration;

    /// Shows a line that replaces the last status.
    fn status(&mut self, line: &str);

    /// Shows a line that stays.
    fn notice(&mut self, line: &str);
}

/// Counts the bytes that are read through it.
pub(super) struct CountingReader<R>(R, Arc<AtomicU64>);

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(out)?;
        self.1.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// The counters of one transfer.
pub struct TransferReport {
    display: Box<dyn ProgressDisplay>,
    skips_unsupported: bool,
    /// Whether a source that may lack writes is only a warning.
    pub allows_stale: bool,
    /// Whether a backup may do without keys that no reachable node has.
    pub allows_partial: bool,
    /// Asks the operator whether to take a risk.
    pub confirm: fn(&str) -> bool,
    pub(super) is_stale: bool,
    started_at: Instant,
    shown_at: Instant,
    /// The current step: its start, and its bytes or keys that are done and in all.
    step_started_at: Instant,
    done: Arc<AtomicU64>,
    total: Option<u64>,
    pub(super) keys: u64,
    keys_by_type: BTreeMap<&'static str, u64>,
    pub(super) libraries: u64,
    pub(super) commands: u64,
    pub(super) expired: u64,
    /// The keys that were not written because they exist.
    pub(super) existing: u64,
    /// How often a [dirty key](super::dirty_keys) was written.
    copied_again: u64,
    rounded: KeyList,
    /// Whether the first rounded key is shown at once, because the summary comes after a cut-over.
    pub(super) announces_rounding: bool,
    unsupported: u64,
    unsupported_names: Vec<String>,
    remarks: Vec<String>,
}

impl TransferReport {
    /// With `skips_unsupported`, what Kvorum cannot hold is left out, and is no error.
    pub fn new(display: Box<dyn ProgressDisplay>, skips_unsupported: bool) -> TransferReport {
        let now = Instant::now();
        TransferReport {
            display,
            skips_unsupported,
            allows_stale: false,
            allows_partial: false,
            confirm: |_| true,
            is_stale: false,
            started_at: now,
            shown_at: now,
            step_started_at: now,
            done: Arc::default(),
            total: None,
            keys: 0,
            keys_by_type: BTreeMap::new(),
            libraries: 0,
            commands: 0,
            expired: 0,
            existing: 0,
            copied_again: 0,
            rounded: KeyList::default(),
            announces_rounding: false,
            unsupported: 0,
            unsupported_names: Vec::new(),
            remarks: Vec::new(),
        }
    }

    /// Forgets the keys and commands of a copy that is replaced.
    pub(super) fn reset_counts(&mut self) {
        (self.keys, self.libraries, self.commands, self.expired) = (0, 0, 0, 0);
        self.keys_by_type.clear();
        (self.copied_again, self.rounded) = (0, KeyList::default());
        self.reset_unsupported();
    }

    pub(super) fn reset_unsupported(&mut self) {
        self.unsupported = 0;
        self.unsupported_names.clear();
    }

    /// Whether any key or command was read.
    pub fn has_copied(&self) -> bool {
        self.keys + self.commands + self.libraries > 0
    }

    /// Starts a step of `total` bytes or keys, if that is known.
    pub(super) fn begin_step(&mut self, total: Option<u64>) {
        (self.step_started_at, self.total) = (Instant::now(), total);
        self.done.store(0, Ordering::Relaxed);
    }

    /// Makes what is read from `reader` count towards the step.
    pub(super) fn counting<R>(&self, reader: R) -> CountingReader<R> {
        CountingReader(reader, self.done.clone())
    }

    pub(super) fn advance(&mut self, done: usize) {
        self.advance_unseen(done);
        self.show_progress();
    }

    /// The same without a look at the clock.
    pub(super) fn advance_unseen(&mut self, done: usize) {
        self.done.fetch_add(done as u64, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn count_key(&mut self, type_name: &'static str) {
        *self.keys_by_type.entry(type_name).or_default() += 1;
        self.keys += 1;
        if self.keys.is_multiple_of(KEYS_PER_TICK) {
            self.show_progress();
        }
    }

    /// Counts keys of any types, in a step that is measured in keys.
    pub(super) fn count_keys(&mut self, count: u64) {
        self.keys += count;
        self.advance(count as usize);
    }

    /// Takes back the count of a key that exists, and was therefore not written.
    pub(super) fn uncount_existing(&mut self, type_name: &'static str) {
        *self.keys_by_type.entry(type_name).or_default() -= 1;
        (self.keys, self.existing) = (self.keys - 1, self.existing + 1);
    }

    /// Runs `write`, whose keys are counted apart because they are not new.
    pub(super) fn count_as_copied_again(
        &mut self,
        write: &mut dyn FnMut(&mut TransferReport) -> io::Result<()>,
    ) -> io::Result<()> {
        let (keys, keys_by_type) = (self.keys, self.keys_by_type.clone());
        let outcome = write(self);
        self.copied_again += self.keys - keys;
        (self.keys, self.keys_by_type) = (keys, keys_by_type);
        outcome
    }

    /// Records a document with a number that has changed in value.
    pub(super) fn add_rounded(&mut self, database: u64, name: &[u8]) {
        if self.announces_rounding && !self.has_rounded() {
            self.notice(&format!(
                "warning: a number in {} is rounded to a double; the summary lists such keys",
                describe_key(database, name)
            ));
        }
        self.rounded.add(database, name);
    }

    pub(super) fn has_rounded(&self) -> bool {
        !self.rounded.is_empty()
    }

    /// Records something that Kvorum cannot hold.
    pub(super) fn add_unsupported(&mut self, what: String) {
        self.unsupported += 1;
        if self.unsupported_names.len() < NAMED_MAX {
            self.unsupported_names.push(what);
        }
    }

    pub(super) fn skips_unsupported(&self) -> bool {
        self.skips_unsupported
    }

    /// Whether something unsupported was found that may not be skipped.
    pub(super) fn must_stop(&self) -> bool {
        self.has_unsupported() && !self.skips_unsupported
    }

    /// Fails with the names if the transfer [must stop](Self::must_stop).
    pub(super) fn check_supported(&self) -> io::Result<()> {
        if !self.must_stop() {
            return Ok(());
        }
        let list = self.unsupported_list();
        let text = format!("Kvorum cannot take:{list}\n--skip-unsupported leaves these out");
        Err(io::Error::other(text))
    }

    /// Records why the source's last writes may be missing. Fails unless that is allowed.
    pub(super) fn accept_stale(&mut self, why: io::Error) -> io::Result<()> {
        let text = format!("the last writes may be missing: {why}");
        if !self.allows_stale {
            let advice =
                "run the same command when that is resolved; --allow-stale accepts the loss";
            return Err(io::Error::other(format!("{text}\n{advice}")));
        }
        self.is_stale = true;
        self.remark(format!("warning: {text}"));
        Ok(())
    }

    pub(super) fn has_unsupported(&self) -> bool {
        self.unsupported > 0
    }

    fn unsupported_list(&self) -> String {
        let more = self.unsupported - self.unsupported_names.len() as u64;
        let more = (more > 0).then(|| format!("and {} more", format_thousands(more)));
        self.unsupported_names.iter().chain(&more).flat_map(|line| ["\n  ", line]).collect()
    }

    /// Adds a line to the summary, once.
    pub fn remark(&mut self, line: impl Into<String>) {
        let line = line.into();
        if !self.remarks.contains(&line) && self.remarks.len() < NAMED_MAX {
            self.remarks.push(line);
        }
    }

    /// Shows a line now.
    pub fn notice(&mut self, line: &str) {
        self.display.notice(line);
    }

    /// Shows a status, unless one was shown lately.
    pub(super) fn show_status(&mut self, line: impl FnOnce(&TransferReport) -> String) {
        if self.shown_at.elapsed() >= self.display.interval() {
            self.shown_at = Instant::now();
            let line = line(self);
            self.display.status(&line);
        }
    }

    pub(super) fn show_progress(&mut self) {
        self.show_status(|report| {
            let (done, elapsed) =
                (report.done.load(Ordering::Relaxed), report.step_started_at.elapsed());
            format!("{}, {}", report.counts(), progress_text(done, report.total, elapsed))
        });
    }

    fn counts(&self) -> String {
        match self.commands {
            0 => counted(self.keys, "key"),
            _ => format!("{} and {}", counted(self.keys, "key"), counted(self.commands, "command")),
        }
    }

    /// The summary, which begins with `verb`.
    pub fn summary(&self, verb: &str) -> String {
        let seconds = self.started_at.elapsed().as_secs_f32();
        let mut text = format!("{verb} {} in {seconds:.1} s", self.counts());
        let others = [
            ("function library", self.libraries),
            ("expired, left out", self.expired),
            ("existing, left as they are", self.existing),
            ("copied again after JSON edits", self.copied_again),
        ];
        let rows = self.keys_by_type.iter().map(|(name, count)| (*name, *count)).chain(others);
        for (name, count) in rows.filter(|(_, count)| *count > 0) {
            text += &format!("\n{:>13}  {name}", format_thousands(count));
        }
        if self.has_unsupported() {
            text +=
                &format!("\nskipped, because Kvorum cannot take it:{}", self.unsupported_list());
        }
        if self.has_rounded() {
            text += &format!("\n{ROUNDED}{}", self.rounded);
        }
        self.with_remarks(text)
    }

    /// `text`, followed by a line for each remark.
    pub fn with_remarks(&self, mut text: String) -> String {
        text.extend(self.remarks.iter().flat_map(|line| ["\n", line]));
        text
    }
}

/// A number with its noun.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", format_thousands(count), if count == 1 { "" } else { "s" })
}

fn progress_text(done: u64, total: Option<u64>, elapsed: Duration) -> String {
    let Some(total) = total.filter(|total| *total > 0 && done > 0) else {
        return format!("{} read", format_bytes(done));
    };
    let share = (done as f64 / total as f64).min(1.0);
    let left = match (elapsed.as_secs_f64() * (1.0 - share) / share).ceil() as u64 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds.div_ceil(60)),
    };
    format!("{:.0} %, {left} left", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_follows_from_the_rate_so_far() {
        let text = |done, total| progress_text(done, total, Duration::from_secs(10));
        assert_eq!(text(25, Some(100)), "25 %, 30 s left");
        assert_eq!(text(1, Some(100)), "1 %, 17 min left");
        assert_eq!(text(2_000_000, None), "2.0 MB read");
    }
}
