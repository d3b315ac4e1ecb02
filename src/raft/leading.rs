//! A member that leads: it appends, counts who has what, and changes the group.
//!
//! ```text
//!  wish ─► appended ─► sent to all ─► a majority has it ─► decided ─► all are told
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::base::id::NodeId;
use crate::base::time::Moment;

use super::log::{Entry, Index, Place, What};
use super::machine::{Effect, Raft, Refused, Role, Rule};
use super::message::Body;
use super::progress::Progress;

/// Bytes of entries in one message, more or less.
const APPEND_SIZE: usize = if cfg!(test) { 20 } else { 1 << 20 };

/// So many times the patience a snapshot may take to come and be kept.
const INSTALLING: u64 = 4;

/// A read that waits until the others still follow.
#[derive(Clone, Copy, Debug)]
struct Read {
    ticket: u64,
    round: u64,
}

/// What a leader knows.
#[derive(Clone, Debug)]
pub(super) struct Leads {
    /// Of each other member.
    pub(super) others: BTreeMap<NodeId, Progress>,
    /// Its first entry. Only what is decided with it is known to be decided.
    begun: Index,
    /// Counts how often it called all of them.
    round: u64,
    reads: VecDeque<Read>,
    /// Who shall lead instead, and until when that may take.
    pub(super) heir: Option<(NodeId, Moment)>,
}

impl Leads {
    pub(super) fn new(begun: Index) -> Leads {
        let (others, reads) = (BTreeMap::new(), VecDeque::new());
        Leads { others, begun, round: 0, reads, heir: None }
    }

    /// What becomes of its reads when it leads no more.
    pub(super) fn unread(self) -> impl Iterator<Item = Effect> {
        self.reads.into_iter().map(|read| Effect::Unread(read.ticket))
    }
}

impl Raft {
    /// Appends an entry of its own.
    pub(super) fn add(&mut self, what: What, now: Moment, out: &mut Vec<Effect>) -> Place {
        let entry = Entry { term: self.vow.term, what };
        self.append(self.log.last().index, vec![entry], out);
        self.meet(now);
        self.send_to_all(now, out);
        self.decide(now, out);
        self.log.last()
    }

    /// Speaks to whom the newest entry counts among the members, and to nobody else.
    fn meet(&mut self, now: Moment) {
        let members = self.log.members().0.members();
        let Role::Leads(leads) = &mut self.role else { return };
        leads.others.retain(|node, _| members.contains(node));
        let before = Index(leads.begun.0 - 1);
        for node in members.into_iter().filter(|node| *node != self.me) {
            leads.others.entry(node).or_insert_with(|| Progress::new(before, now));
        }
    }

    /// `node` has lost what it had: nothing is known of its log any more.
    pub fn on_forgotten(&mut self, node: NodeId, now: Moment) {
        let last = self.log.last().index;
        if let Role::Leads(leads) = &mut self.role
            && let Some(other) = leads.others.get_mut(&node)
        {
            *other = Progress::new(last, now);
        }
    }

    /// Whether this member leads, and `node` is responsive and has acknowledged every committed
    /// entry. Only such a member is fit to be promoted (Ongaro's dissertation, 4.2.1).
    pub fn is_caught_up(&self, node: NodeId, now: Moment) -> bool {
        let Role::Leads(leads) = &self.role else { return false };
        let is_current = |other: &Progress| {
            other.matched >= self.committed && now.since(other.heard) < self.pace.patience_ms
        };
        node == self.me || leads.others.get(&node).is_some_and(is_current)
    }

    fn others_now(&self) -> Vec<NodeId> {
        match &self.role {
            Role::Leads(leads) => leads.others.keys().copied().collect(),
            _ => Vec::new(),
        }
    }

    /// Sends everybody what is new, as far as they can take it.
    fn send_to_all(&mut self, now: Moment, out: &mut Vec<Effect>) {
        for node in self.others_now() {
            self.send(node, false, now, out);
        }
    }

    /// Tells everybody that it leads, and what is decided. Answers prove that they follow.
    pub(super) fn call(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if let Role::Leads(leads) = &mut self.role {
            leads.round += 1;
            leads.others.values_mut().for_each(Progress::on_beat);
        }
        for node in self.others_now() {
            self.send(node, true, now, out);
        }
    }

    /// Sends what comes next; with nothing new only if it `must`.
    fn send(&mut self, to: NodeId, must: bool, now: Moment, out: &mut Vec<Effect>) {
        let (log, committed) = (&self.log, self.committed);
        let Role::Leads(leads) = &mut self.role else { return };
        let (round, patience_ms) = (leads.round, self.pace.patience_ms);
        let Some(other) = leads.others.get_mut(&to) else { return };
        let at = Index(other.next.0 - 1);
        let body = match log.term_at(at) {
            Some(term) => {
                let entries = match other.may_send() {
                    true => log.behind(at, APPEND_SIZE),
                    false => Vec::new(),
                };
                if entries.is_empty() && !must {
                    return;
                }
                other.on_sent(entries.len());
                Body::Append { before: Place { term, index: at }, entries, committed, round }
            }
            None if other.installs(now) => return,
            None => {
                let snapshot = log.snapshot().clone();
                other.on_installing(snapshot.last.index, Moment(now.0 + INSTALLING * patience_ms));
                Body::Install { snapshot, round }
            }
        };
        self.say(to, body, out);
    }

    pub(super) fn on_match(
        &mut self,
        from: NodeId,
        index: Index,
        round: u64,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        let last = self.log.last().index;
        let Role::Leads(leads) = &mut self.role else { return };
        let Some(other) = leads.others.get_mut(&from) else { return };
        other.on_answer(round, now);
        other.on_match(index.min(last));
        let inherits = leads.heir.is_some_and(|(heir, _)| heir == from) && other.matched == last;
        self.decide(now, out);
        self.answer_reads(out);
        if inherits {
            self.say(from, Body::TakeOver, out);
        }
        self.send(from, false, now, out);
    }

    pub(super) fn on_differ(
        &mut self,
        from: NodeId,
        at: Index,
        hint: Index,
        round: u64,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        let Role::Leads(leads) = &mut self.role else { return };
        let Some(other) = leads.others.get_mut(&from) else { return };
        other.on_answer(round, now);
        let is_news = other.on_differ(at, hint, now);
        self.answer_reads(out);
        if is_news {
            self.send(from, true, now, out);
        }
    }

    /// Commits what a majority keeps.
    fn decide(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let Role::Leads(leads) = &self.role else { return };
        let (members, told) = self.log.members();
        let matched = |node| match leads.others.get(&node) {
            Some(other) => other.matched,
            None if node == self.me => self.log.last().index,
            None => Index(0),
        };
        let reached = match self.keeps(Rule::Both) {
            true => members.reached(matched),
            false => members.end().reached(matched),
        };
        // An older one may be taken back by a later leader, however many have it (the paper's figure 8).
        let is_own = self.log.term_at(reached) == Some(self.vow.term);
        if reached <= self.committed || !is_own && self.keeps(Rule::OwnTerm) {
            return;
        }
        self.commit(reached, out);
        let is_settled = told <= self.committed;
        self.answer_reads(out);
        self.tell_decided(now, out);
        if is_settled {
            self.on_members_settled(now, out);
        }
    }

    /// All learn at once what is decided, not only with the next beat.
    fn tell_decided(&mut self, now: Moment, out: &mut Vec<Effect>) {
        for node in self.others_now() {
            self.send(node, true, now, out);
        }
    }

    /// The newest change of the members is decided.
    fn on_members_settled(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let members = self.members().clone();
        if members.is_changing() {
            self.add(What::Members(members.end()), now, out);
        } else if !members.is_voter(self.me) {
            // It led the group out of its own hands.
            self.follow(None, now, out);
        }
    }

    pub(super) fn answer_reads(&mut self, out: &mut Vec<Effect>) {
        let (asks, begins) = (self.keeps(Rule::Asks), self.keeps(Rule::Begun));
        let (me, committed, members) = (self.me, self.committed, self.log.members().0);
        let Role::Leads(leads) = &mut self.role else { return };
        while let Some(read) = leads.reads.front() {
            let follows = |node| {
                let round = leads.others.get(&node).map_or(0, |other| other.round);
                node == me || round >= read.round
            };
            if begins && committed < leads.begun || asks && !members.is_majority(follows) {
                return;
            }
            out.push(Effect::Read(read.ticket));
            leads.reads.pop_front();
        }
    }

    // ---- wishes ------------------------------------------------------------------------------------

    fn leads(&mut self) -> Result<&mut Leads, Refused> {
        let leader = self.leader();
        match &mut self.role {
            Role::Leads(leads) => Ok(leads),
            _ => Err(Refused::Follows(leader)),
        }
    }

    /// Wants this in the log. It is decided when an entry with this very place is applied, and will never be
    /// if another one has its index.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn propose(
        &mut self,
        wish: Bytes,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Place, Refused> {
        if self.leads()?.heir.is_some() {
            return Err(Refused::Changing);
        }
        Ok(self.add(What::Wish(wish), now, out))
    }

    /// Wants to know when all that is decided by now has been applied here.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn read(&mut self, ticket: u64, now: Moment, out: &mut Vec<Effect>) -> Result<(), Refused> {
        let leads = self.leads()?;
        let round = leads.round + 1;
        leads.reads.push_back(Read { ticket, round });
        self.call(now, out);
        self.answer_reads(out);
        Ok(())
    }

    /// Wants these members. They decide alone once no change is under way any more.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn change(
        &mut self,
        voters: BTreeSet<NodeId>,
        learners: BTreeSet<NodeId>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Place, Refused> {
        let is_busy = self.leads()?.heir.is_some();
        let (members, told) = self.log.members();
        if voters.is_empty() {
            return Err(Refused::Nobody);
        }
        if is_busy || members.is_changing() || told > self.committed {
            return Err(Refused::Changing);
        }
        let next = members.begin(voters, learners);
        Ok(self.add(What::Members(next), now, out))
    }

    /// Wants another voter to lead, as soon as that one has everything.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn hand_over(
        &mut self,
        heir: NodeId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refused> {
        let (last, until) = (self.log.last().index, Moment(now.0 + self.pace.patience_ms));
        let may_lead = self.members().is_voter(heir);
        let leads = self.leads()?;
        let Some(other) = leads.others.get(&heir).filter(|_| may_lead) else {
            return Err(Refused::Nobody);
        };
        let is_ready = other.matched == last;
        leads.heir = Some((heir, until));
        if is_ready {
            self.say(heir, Body::TakeOver, out);
        }
        Ok(())
    }
}
