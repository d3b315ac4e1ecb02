//! The steps that clients have taken, and what each key may hold after them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use fastrand::Rng;

use crate::platform::Instant;

use super::plots::{PLOTS, Plot, SHORT_TTL, Step};
use super::setup::Setup;

/// By how much a key may miss its deadline. Clocks that differ by a second need not be noticed.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);

/// The most due steps in one pipeline.
const DUE_STEPS_MAX: usize = 8;

/// What the client at a node does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientMode {
    Judged,
    /// It only sets and deletes keys that nothing checks. The node promises nothing, for example
    /// because its settings give it W=1.
    Unjudged,
    Stopped,
}

/// What clients do, and how their replies are judged. Faults change it.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) is_running: bool,
    /// The number of pipelines that are not recorded yet.
    pub(super) in_flight: usize,
    /// Of the nodes where it is not [`ClientMode::Judged`].
    pub(super) modes: BTreeMap<usize, ClientMode>,
    pub(super) has_ttls: bool,
    /// If set, a write counts as acknowledged only when WAIT has reported this many replicas.
    pub(super) awaited_replicas: Option<i64>,
    /// Whether a replica may serve without knowing that it has lost writes.
    pub(super) allows_stale_reads: bool,
    /// When all replicas last had all acknowledged writes.
    pub(super) converged_at: Option<Instant>,
}

/// What became of a step.
#[derive(Debug)]
pub(super) enum Outcome {
    Reply(String),
    Rejected,
    Uncertain,
}

/// One run of a plot.
#[derive(Clone, Debug)]
pub(super) struct Story {
    plot: &'static Plot,
    number: usize,
    /// How many steps are acknowledged and proven.
    done: usize,
    /// Whether the next step may have run too. That ends the story.
    is_in_doubt: bool,
    /// When the last of the proven steps was sent, and when it was acknowledged.
    sent_at: Instant,
    acknowledged_at: Instant,
    /// Each step that may have run, with its node and outcome.
    history: Vec<String>,
}

impl Story {
    fn fill(&self, text: &str) -> String {
        let (number, shared) = (format!("{:06}", self.number), (self.number % 3).to_string());
        let text = text.replace('#', &number).replace('%', &shared);
        text.replace("SHORT", &SHORT_TTL.as_secs().to_string())
    }

    pub(super) fn read(&self) -> String {
        self.fill(self.plot.read)
    }

    pub(super) fn history(&self) -> String {
        self.history.join("; ")
    }

    fn last_step(&self) -> Option<&'static Step> {
        self.plot.steps[..self.done].last()
    }

    fn has_short_ttl(&self) -> bool {
        self.last_step().is_some_and(Step::sets_short_ttl)
    }

    fn may_have_expired(&self) -> bool {
        self.has_short_ttl() && self.sent_at.elapsed() + EXPIRY_MARGIN > SHORT_TTL
    }

    /// What its read may answer, if it was sent at `read_at` and has been answered by now.
    pub(super) fn allowed_states(&self, read_at: Instant) -> Vec<String> {
        let Plot { absent, steps, merged, .. } = *self.plot;
        let is_over = read_at > self.acknowledged_at + SHORT_TTL + EXPIRY_MARGIN;
        let last = self.last_step().filter(|_| !(self.has_short_ttl() && is_over));
        let mut states = vec![last.map_or(absent, |step| step.state)];
        if self.may_have_expired() {
            states.push(absent);
        }
        if self.is_in_doubt {
            states.push(steps[self.done].state);
            states.extend(merged.filter(|_| self.done > 0));
        }
        BTreeSet::from_iter(states).into_iter().map(|state| self.fill(state)).collect()
    }

    /// Whether `state` is one from before its last proven step.
    pub(super) fn is_earlier_state(&self, state: &str) -> bool {
        let earlier = self.plot.steps[..self.done.saturating_sub(1)].iter().map(|step| step.state);
        earlier.chain([self.plot.absent]).any(|earlier| self.fill(earlier) == state)
    }

    /// A text that a backup of its last proven state contains. `None` if that is a delete.
    pub(super) fn trace(&self) -> Option<String> {
        let step = self.last_step().filter(|step| step.state != self.plot.absent)?;
        let mut words = step.state.split('"').chain(step.command.split(' '));
        words.find(|word| word.contains('#')).map(|word| self.fill(word))
    }
}

#[derive(Debug, Default)]
struct Entries {
    stories: Vec<Story>,
    /// The stories that have a further step, by when that is due.
    due: BTreeSet<(Instant, usize)>,
    violations: Vec<String>,
}

/// The stories of one cluster, shared by its clients.
#[derive(Debug)]
pub(super) struct Ledger {
    setup: Setup,
    rules: Mutex<Rules>,
    entries: Mutex<Entries>,
    acknowledged: AtomicU64,
}

impl Ledger {
    pub(super) fn new(setup: Setup) -> Ledger {
        Ledger { setup, rules: Mutex::default(), entries: Mutex::default(), acknowledged: 0.into() }
    }

    pub(super) fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().expect("no client panics")
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("no client panics")
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    pub(super) fn stories(&self) -> Vec<Story> {
        self.entries().stories.clone()
    }

    /// The replies that no rule allows, since the last call.
    pub(super) fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.entries().violations)
    }

    pub(super) fn add_violation(&self, violation: String) {
        self.entries().violations.push(violation);
    }

    /// Begins a story, and returns its number. The caller must send its first step.
    pub(super) fn begin(&self, plot: &'static Plot) -> usize {
        let (stories, now) = (&mut self.entries().stories, Instant::now());
        stories.push(Story {
            plot,
            number: stories.len(),
            done: 0,
            is_in_doubt: false,
            sent_at: now,
            acknowledged_at: now,
            history: Vec::new(),
        });
        stories.len() - 1
    }

    /// The stories whose next steps the caller must send: those that are due, and two new ones.
    pub(super) fn take_stories(&self, rng: &mut Rng) -> Vec<usize> {
        let has_ttls = self.rules().has_ttls;
        let plots = Vec::from_iter(PLOTS.iter().filter(|plot| has_ttls || !plot.has_ttl()));
        let mut taken = vec![0; 2];
        taken.fill_with(|| self.begin(plots[rng.usize(..plots.len())]));
        let (due, now) = (&mut self.entries().due, Instant::now());
        for _ in 0..DUE_STEPS_MAX {
            if due.first().is_some_and(|(at, _)| *at <= now) {
                taken.extend(due.pop_first().map(|(_, number)| number));
            }
        }
        taken
    }

    /// The next step of a story.
    pub(super) fn command(&self, number: usize) -> String {
        let story = &self.entries().stories[number];
        story.fill(story.plot.steps[story.done].command)
    }

    /// Records the outcome of a story's next step, and schedules the one after it.
    pub(super) fn record(
        &self,
        number: usize,
        (node, sent_at): (usize, Instant),
        outcome: &Outcome,
        rng: &mut Rng,
    ) {
        let (command, now) = (self.command(number), Instant::now());
        let Entries { stories, due, violations } = &mut *self.entries();
        let story = &mut stories[number];
        let reply = match outcome {
            Outcome::Rejected if story.done == 0 => return,
            Outcome::Rejected => {
                due.insert((now + Duration::from_millis(500), number));
                return;
            }
            Outcome::Uncertain => None,
            Outcome::Reply(reply) => Some(reply.as_str()),
        };
        story.history.push(format!("n{node}: {command}: {}", reply.unwrap_or("uncertain")));
        if reply != Some(&story.fill(story.plot.steps[story.done].proof)) {
            if reply.is_some() && self.must_be_seen(story) {
                violations.push(format!("an acknowledged write is ignored: {}", story.history()));
            }
            story.is_in_doubt = true;
            return;
        }
        (story.done, story.sent_at, story.acknowledged_at) = (story.done + 1, sent_at, now);
        self.acknowledged.fetch_add(1, Ordering::SeqCst);
        if story.done < story.plot.steps.len() {
            // Some stories end at once, and others span a fault.
            let pause_max_ms = match story.has_short_ttl() {
                true => 6_000,
                false if rng.u8(..3) == 0 => 2_000,
                false => 30_000,
            };
            due.insert((now + Duration::from_millis(rng.u64(..pause_max_ms)), number));
        }
    }

    /// Whether any coordinator must know a story's proven steps.
    fn must_be_seen(&self, story: &Story) -> bool {
        let rules = self.rules();
        let is_everywhere = rules.converged_at.is_some_and(|at| story.acknowledged_at < at);
        let is_fresh =
            !rules.allows_stale_reads && (is_everywhere || self.setup.level != "eventual");
        story.done == 0 || is_fresh && !story.may_have_expired()
    }
}
