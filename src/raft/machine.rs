//! A member of a group. See [`super`] for its states.
//!
//! Invariants: what it is told to keep, it has kept before anything that it is told later leaves. Who cannot
//! do one of the effects does none of those behind it, and stops as if the power had failed. At most one
//! leader in a term; what is committed is in every later leader's log.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;

use crate::base::chance::Chance;
use crate::base::id::NodeId;
use crate::base::time::Moment;

use super::config::Config;
use super::leading::Leads;
use super::log::{Entry, Index, Log, Place, Snapshot, Term, What};
use super::message::{Body, Message};

/// What a member has promised for a term. It is kept on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Vow {
    /// The newest term that it knows.
    pub term: Term,
    /// For whom it voted then.
    pub voted: Option<NodeId>,
}

/// How long the members wait for each other.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// A leader speaks to all so often, in ms.
    pub beat_ms: u64,
    /// Who hears nothing of a leader for so long, and up to twice as long, wants to be one.
    pub patience_ms: u64,
}

/// What is to be done, in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Keep this in place of the last one.
    Vow(Vow),
    /// Keep these entries behind this one, in place of whatever stands there.
    Append(Index, Vec<Entry>),
    /// Keep this in place of the log up to its last entry.
    Compact(Snapshot),
    /// The same for another member's snapshot. What the log is about becomes what this says.
    Restore {
        /// What is to be kept.
        snapshot: Snapshot,
        /// It takes the place of the entries behind it, too.
        is_all: bool,
    },
    /// Say this to a member.
    Send(NodeId, Message),
    /// This entry is decided: do what it says.
    Apply(Index, Entry),
    /// All that was decided before this read was asked for has been applied.
    Read(u64),
    /// This read is not known to see all: it is to be asked for again.
    Unread(u64),
}

/// Why a wish was not taken. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// Another one leads, if that is known.
    Follows(Option<NodeId>),
    /// The group's members are changing, or the leader hands over.
    Changing,
    /// There would be nobody to decide.
    Nobody,
}

#[derive(Clone, Debug)]
pub(super) enum Role {
    Follows {
        leader: Option<NodeId>,
    },
    /// It asks, or has asked, for votes.
    Runs {
        asks: bool,
        votes: BTreeMap<NodeId, bool>,
    },
    Leads(Leads),
}

/// What the simulation takes away to see that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rule {
    /// Only entries of the leader's own term are decided by counting who has them.
    OwnTerm,
    /// Only who knows as much as the voter is voted for.
    Knows,
    /// One vote a term.
    OneVote,
    /// Reads wait until a majority still follows.
    Asks,
    /// Reads wait until the leader knows what is decided.
    Begun,
    /// While the members change, both the old and the new ones decide.
    Both,
    /// A vote that arrives after the election timeout is not counted.
    Timely,
}

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(super) me: NodeId,
    pub(super) pace: Pace,
    chance: Chance,
    pub(super) vow: Vow,
    pub(super) log: Log,
    pub(super) committed: Index,
    pub(super) role: Role,
    /// When it does something by itself.
    pub(super) due: Moment,
    /// When a leader last spoke.
    heard: Option<Moment>,
    #[cfg(test)]
    pub(super) without: Option<Rule>,
}

impl Raft {
    /// A member that begins, or goes on with what it kept. All that it applied is applied again, from the
    /// snapshot on.
    pub fn new(me: NodeId, vow: Vow, log: Log, pace: Pace, seed: u64, now: Moment) -> Raft {
        let mut raft = Raft {
            me,
            pace,
            chance: Chance::new(seed),
            vow,
            committed: log.snapshot().last.index,
            log,
            role: Role::Follows { leader: None },
            due: now,
            heard: None,
            #[cfg(test)]
            without: None,
        };
        raft.wait(now);
        raft
    }

    #[cfg(test)]
    pub(super) fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "the simulation takes rules away")]
    pub(super) const fn keeps(&self, _rule: Rule) -> bool {
        true
    }

    // ---- what it is --------------------------------------------------------------------------------

    /// When it is to be told of the time, at the latest.
    pub fn deadline(&self) -> Moment {
        self.due
    }

    /// What it has promised.
    pub fn vow(&self) -> Vow {
        self.vow
    }

    /// The newest term that it knows.
    pub fn term(&self) -> Term {
        self.vow.term
    }

    /// Who leads, as far as is known.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follows { leader } => *leader,
            Role::Runs { .. } => None,
            Role::Leads(_) => Some(self.me),
        }
    }

    /// Its log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// What is decided.
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// The members, by the newest entry that tells them.
    pub fn members(&self) -> &Config {
        self.log.members().0
    }

    /// How far each other member is, if this one leads.
    pub fn others(&self) -> impl Iterator<Item = (NodeId, Index)> + '_ {
        let others = match &self.role {
            Role::Leads(leads) => Some(&leads.others),
            _ => None,
        };
        others.into_iter().flatten().map(|(node, progress)| (*node, progress.matched))
    }

    /// It may have voted in this term and not know for whom: it does so for nobody else.
    pub fn abstain(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let voted = self.vow.voted.or(Some(self.me));
        self.swear(Vow { voted, ..self.vow }, out);
        self.wait(now);
    }

    /// Goes on with another member's log in place of its own, which is to be kept. Only for one that has promised
    /// nothing since it began.
    pub fn begin_with(&mut self, log: Log, now: Moment) {
        (self.committed, self.log) = (log.snapshot().last.index, log);
        self.role = Role::Follows { leader: None };
        self.wait(now);
    }

    // ---- time --------------------------------------------------------------------------------------

    /// Waits anew for a leader, by chance for another time than the others.
    pub(super) fn wait(&mut self, now: Moment) {
        let patience = self.pace.patience_ms;
        self.due = Moment(now.0 + patience + self.chance.draw() % (patience + 1));
    }

    /// Time has passed.
    pub fn on_time(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if now < self.due {
            return;
        }
        let Role::Leads(leads) = &mut self.role else {
            return self.run(true, now, out);
        };
        if leads.heir.is_some_and(|(_, until)| until <= now) {
            leads.heir = None;
        }
        let is_heard = |node| {
            let heard = leads.others.get(&node).map(|other| other.heard);
            node == self.me || heard.is_some_and(|heard| now.since(heard) < self.pace.patience_ms)
        };
        if !self.log.members().0.is_majority(is_heard) {
            // Others may have a leader of their own by now.
            self.follow(None, now, out);
            return;
        }
        self.due = Moment(now.0 + self.pace.beat_ms);
        self.call(now, out);
    }

    /// Time has passed for one that must not lead: it only waits for a leader no longer than others do.
    pub fn forget_silent_leader(&mut self, now: Moment) {
        if now >= self.due {
            self.role = Role::Follows { leader: None };
            self.wait(now);
        }
    }

    // ---- elections ---------------------------------------------------------------------------------

    pub(super) fn say(&self, to: NodeId, body: Body, out: &mut Vec<Effect>) {
        out.push(Effect::Send(to, Message { term: self.vow.term, body }));
    }

    fn swear(&mut self, vow: Vow, out: &mut Vec<Effect>) {
        if self.vow != vow {
            self.vow = vow;
            out.push(Effect::Vow(vow));
        }
    }

    /// Follows whoever leads in this term.
    pub(super) fn follow(&mut self, leader: Option<NodeId>, now: Moment, out: &mut Vec<Effect>) {
        let before = mem::replace(&mut self.role, Role::Follows { leader });
        if let Role::Leads(leads) = before {
            out.extend(leads.unread());
        }
        self.wait(now);
    }

    /// Whether a leader spoke so lately that nobody needs another one.
    fn has_leader(&self, now: Moment) -> bool {
        let is_fresh = self.heard.is_some_and(|heard| now.since(heard) < self.pace.patience_ms);
        matches!(self.role, Role::Leads(_)) || self.leader().is_some() && is_fresh
    }

    /// Wants to lead. First it `asks` whether it would be elected: a member that was cut off disturbs nobody.
    fn run(&mut self, asks: bool, now: Moment, out: &mut Vec<Effect>) {
        self.wait(now);
        if !self.may_lead() {
            self.role = Role::Follows { leader: None };
            return;
        }
        self.poll(asks, false, now, out);
    }

    /// Whether it votes by what is decided, or by what may be. Who is put out of the group may be the only one
    /// that knows of it: without that one, those who stay would wait for ever.
    fn may_lead(&self) -> bool {
        self.log.is_voter_since(self.committed, self.me)
    }

    fn poll(&mut self, asks: bool, called: bool, now: Moment, out: &mut Vec<Effect>) {
        let (mut term, last) = (Term(self.vow.term.0 + 1), self.log.last());
        if !asks {
            self.swear(Vow { term, voted: Some(self.me) }, out);
            term = self.vow.term;
        }
        self.role = Role::Runs { asks, votes: BTreeMap::from([(self.me, true)]) };
        for node in self.members().members() {
            if node != self.me && self.members().is_voter(node) {
                let body = if asks { Body::Ask { last } } else { Body::Elect { last, called } };
                out.push(Effect::Send(node, Message { term, body }));
            }
        }
        self.count(now, out);
    }

    /// Counts the votes.
    fn count(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let Role::Runs { asks, votes } = &self.role else { return };
        let (asks, members) = (*asks, self.log.members().0);
        if self.decides(members, |node| votes.get(&node) == Some(&true)) {
            if asks { self.poll(false, false, now, out) } else { self.lead(now, out) }
        } else if !members.is_majority(|node| votes.get(&node) != Some(&false)) {
            self.role = Role::Follows { leader: None };
        }
    }

    pub(super) fn decides(&self, members: &Config, agrees: impl Fn(NodeId) -> bool) -> bool {
        match self.keeps(Rule::Both) {
            true => members.is_majority(agrees),
            false => members.end().is_majority(agrees),
        }
    }

    /// It was elected.
    fn lead(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let last = self.log.last().index;
        self.role = Role::Leads(Leads::new(last.next()));
        self.due = Moment(now.0 + self.pace.beat_ms);
        self.add(What::Begun, now, out);
    }

    /// Whether a member whose newest entry is `last` knows all that may be decided.
    fn is_behind(&self, last: Place) -> bool {
        last >= self.log.last() || !self.keeps(Rule::Knows)
    }

    fn on_ask(
        &mut self,
        from: NodeId,
        term: Term,
        last: Place,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        let granted = term > self.vow.term && self.is_behind(last) && !self.has_leader(now);
        // Who is refused learns the newest term, which it may have missed.
        let term = if granted { term } else { self.vow.term };
        out.push(Effect::Send(from, Message { term, body: Body::Vote { asked: true, granted } }));
    }

    fn on_elect(&mut self, from: NodeId, last: Place, now: Moment, out: &mut Vec<Effect>) {
        let is_free = self.vow.voted.is_none_or(|voted| voted == from);
        let granted = (is_free || !self.keeps(Rule::OneVote)) && self.is_behind(last);
        if granted {
            self.swear(Vow { voted: Some(from), ..self.vow }, out);
            self.wait(now);
        }
        self.say(from, Body::Vote { asked: false, granted }, out);
    }

    fn on_vote(
        &mut self,
        from: NodeId,
        asked: bool,
        granted: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        // After a pause, messages may be handled before the tick that ends the election. A voter
        // that lost its disk waits for one election timeout, and relies on its old vote being void.
        let is_timely = now < self.due || !self.keeps(Rule::Timely);
        if let Role::Runs { asks, votes } = &mut self.role
            && *asks == asked
            && is_timely
        {
            votes.insert(from, granted);
            self.count(now, out);
        }
    }

    // ---- messages ----------------------------------------------------------------------------------

    /// A message has come.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: Message,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        let Message { term, body } = message;
        match body {
            Body::Ask { last } => return self.on_ask(from, term, last, now, out),
            Body::Vote { asked: true, granted: true } => {
                if term.0 == self.vow.term.0 + 1 {
                    self.on_vote(from, true, true, now, out);
                }
                return;
            }
            // A member that was put out of the group goes on asking for votes.
            Body::Elect { called: false, .. } if self.has_leader(now) => return,
            _ => {}
        }
        if term > self.vow.term {
            self.swear(Vow { term, voted: None }, out);
            self.follow(None, now, out);
        }
        if term < self.vow.term {
            if matches!(body, Body::Elect { .. } | Body::Append { .. } | Body::Install { .. }) {
                self.say(from, Body::Late, out);
            }
            return;
        }
        match body {
            Body::Ask { .. } | Body::Late => {}
            Body::Elect { last, .. } => self.on_elect(from, last, now, out),
            Body::Vote { asked, granted } => self.on_vote(from, asked, granted, now, out),
            Body::Append { before, entries, committed, round } => {
                if self.is_led_by(from, now, out) {
                    let body = self.take(before, entries, committed, round, out);
                    self.say(from, body, out);
                }
            }
            Body::Install { snapshot, round } => {
                if self.is_led_by(from, now, out) {
                    let index = self.install(snapshot, out);
                    self.say(from, Body::Matches { index, round }, out);
                }
            }
            Body::Matches { index, round } => self.on_match(from, index, round, now, out),
            Body::Differs { at, hint, round } => self.on_differ(from, at, hint, round, now, out),
            Body::TakeOver => {
                if self.may_lead() && !matches!(self.role, Role::Leads(_)) {
                    self.wait(now);
                    self.poll(false, true, now, out);
                }
            }
        }
    }

    // ---- following ---------------------------------------------------------------------------------

    /// Who speaks as a leader of this term is it. `false`: that is this member itself, and the other one lies.
    fn is_led_by(&mut self, from: NodeId, now: Moment, out: &mut Vec<Effect>) -> bool {
        if matches!(self.role, Role::Leads(_)) {
            return false;
        }
        self.follow(Some(from), now, out);
        self.heard = Some(now);
        true
    }

    /// Keeps what is new of a leader's entries; the answer.
    fn take(
        &mut self,
        before: Place,
        entries: Vec<Entry>,
        committed: Index,
        round: u64,
        out: &mut Vec<Effect>,
    ) -> Body {
        let at = before.index;
        // What is decided is the same everywhere.
        if at > self.committed && self.log.term_at(at) != Some(before.term) {
            let last = self.log.last().index;
            let hint = if last < at { last } else { self.log.before_term_of(at) };
            return Body::Differs { at, hint: hint.max(self.committed), round };
        }
        let index = Index(at.0 + entries.len() as u64);
        let is_known = |(nth, entry): &(u64, &Entry)| {
            let index = Index(at.0 + 1 + nth);
            index <= self.committed || self.log.term_at(index) == Some(entry.term)
        };
        let known = (0..).zip(&entries).take_while(is_known).count();
        let new: Vec<Entry> = entries.into_iter().skip(known).collect();
        if !new.is_empty() {
            self.append(Index(at.0 + known as u64), new, out);
        }
        self.commit(committed.min(index), out);
        Body::Matches { index, round }
    }

    pub(super) fn append(&mut self, behind: Index, entries: Vec<Entry>, out: &mut Vec<Effect>) {
        self.log.cut(behind);
        self.log.append(entries.iter().cloned());
        out.push(Effect::Append(behind, entries));
    }

    /// Takes a leader's snapshot, if it tells anything; up to where the logs are the same then.
    fn install(&mut self, snapshot: Snapshot, out: &mut Vec<Effect>) -> Index {
        let last = snapshot.last;
        if last.index <= self.committed {
            return self.committed;
        }
        let is_all = self.log.term_at(last.index) != Some(last.term);
        if is_all {
            self.log = Log::new(snapshot.clone(), []);
        } else {
            self.log.compact(last.index, snapshot.state.clone());
        }
        self.committed = last.index;
        out.push(Effect::Restore { snapshot, is_all });
        last.index
    }

    pub(super) fn commit(&mut self, index: Index, out: &mut Vec<Effect>) {
        while self.committed < index {
            let next = self.committed.next();
            let Some(entry) = self.log.entry(next) else { return };
            out.push(Effect::Apply(next, entry.clone()));
            self.committed = next;
        }
    }

    /// Entries up to `index`, which were applied, have made `state`: they need not be kept.
    pub fn compact(&mut self, index: Index, state: Bytes, out: &mut Vec<Effect>) {
        let is_new = index > self.log.snapshot().last.index && index <= self.committed;
        if is_new && self.log.compact(index, state) {
            out.push(Effect::Compact(self.log.snapshot().clone()));
        }
    }
}
