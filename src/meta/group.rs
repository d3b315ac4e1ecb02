//! A member of the group that keeps the document: it decides with the others on the next version, learns what was
//! decided, and leads a change step by step if it leads the group.
//!
//! ```text
//!  asked: add n4 ──► leader: plan ──► decided: version 2 ──► every member goes by it, and says so ─┐
//!                            ▲                                                                     │
//!                            └──────────── enough know it: version 3 ◄─────────────────────────────┘
//! ```
//!
//! Invariants: there is one document of each epoch. A member says that it goes by a version only once that is on
//! its disk, so it never goes by an older one again. Without a majority nothing changes, and everybody goes on by
//! what he knows.
//!
//! Who may have forgotten what it promised decides nothing until it is sure again ([`super::memory`]). If the newest
//! version was on lost disks only, and others go by it, the next one is made from theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use bytes::Bytes;

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::Moment;
use crate::raft::config::Config;
use crate::raft::log::{Entry, Index, Log, Place, Snapshot, Term, What};
use crate::raft::machine::{Effect, Pace, Raft};
use crate::raft::message::{Body, Message};
use crate::ring::keyspaces::Refused;
use crate::ring::member::Member;
use crate::ring::topology::{Epoch, Stage, Topology};

use super::abandon::LEAP;
use super::bound::Bound;
use super::document::{Change, Document, Side};
use super::filling::Filling;
use super::kept::Kept;
use super::layout::LayoutFacts;
use super::memory::{Circle, Memory, Past};
use super::steps::{Heard, Known, next};
use super::voters::{Candidates, VoterPlanner, voters};
use super::word::{Answer, Ask, Word};

/// So many vnodes move at once at each member, to it or from it.
const MOVING_MAX: usize = 24;

/// How many election timeouts a learner gets to catch up. An amnesiac one needs more than two.
const CATCH_UP_TIMEOUTS: u64 = 8;

/// Entries that are kept behind the last version of the document.
const ENTRIES_MAX: u64 = 64;

/// Whoever asked may ask again: these begin with a code that says so.
const NOBODY_LEADS: &str = "TRYAGAIN no majority of the nodes that decide about the topology is in reach, nothing was done";
const BUSY: &str = "TRYAGAIN the topology is just changing, nothing was done";
const SUPERSEDED: &str =
    "UNCERTAIN the topology's leader has changed meanwhile: look whether it was done";

/// What is to be done, in this order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Out {
    /// Keep [`Group::kept`] before anything else. If that fails, nothing else may be done, and the member must
    /// begin anew with what was kept before.
    pub keeps: bool,
    /// Go by [`Group::document`] from now on, and say [`Group::on_adopted`].
    pub adopts: bool,
    /// Say this to members.
    pub said: Vec<(NodeId, Word)>,
    /// What was asked here is answered.
    pub answers: Vec<(u64, Answer)>,
}

/// Something that the leader was asked and has proposed.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Proposed {
    place: Place,
    /// Who asked, and by which number; `None`: a step of a change.
    asker: Option<(NodeId, u64)>,
}

/// See the head of this file.
#[derive(Debug)]
pub struct Group {
    me: NodeId,
    raft: Raft,
    pub(super) memory: Memory,
    document: Document,
    /// This is just a topology that the node was told when it joined. What is under way, the group knows.
    is_hearsay: bool,
    /// By what this member goes.
    adopted: Epoch,
    /// The newest one on its disk, of whoever decided it.
    topology: Arc<Topology>,
    /// Who never returns, as operators say.
    given_up: BTreeSet<NodeId>,
    filling: Filling,
    owes: bool,
    bound: Bound,
    layout: LayoutFacts,
    known: Known,
    away: BTreeSet<NodeId>,
    planner: VoterPlanner,
    proposed: Option<Proposed>,
    /// When this member speaks of itself again.
    due: Moment,
    /// A change goes no step further before: each is a version that all members write to their disks, and clients wait
    /// for these, too. So vnodes that are ready at about the same time go on together.
    rests_until: Moment,
    pace: Pace,
}

impl Kept {
    /// What a cluster begins with whose nodes all work out the same `document`.
    pub fn founding(document: &Document) -> Kept {
        let members = document.topology.members();
        let voters = voters(members, &BTreeSet::new());
        let learners = members.iter().map(|one| one.node).filter(|node| !voters.contains(node));
        let config = Config { learners: learners.collect(), ..Config::of(voters) };
        let state = Bytes::from(document.to_bytes());
        let log = Log::new(Snapshot::founding(config, state), []);
        Kept { is_blank: true, vow: Default::default(), log }
    }

    /// What a node begins with that was told the document and not yet the group's log. It may have been a voter
    /// before, with another disk.
    pub fn joining(document: &Document) -> Kept {
        let snapshot = Snapshot { state: Bytes::from(document.to_bytes()), ..Snapshot::default() };
        Kept { is_blank: true, vow: Default::default(), log: Log::new(snapshot, []) }
    }

    /// The newest version of the document that is known to be decided.
    pub fn document(&self) -> Option<Document> {
        Document::decode(&self.log.snapshot().state).ok()
    }
}

impl Group {
    /// A member that begins, or goes on with what it kept. `None`: that holds no document.
    pub fn new(me: NodeId, kept: Kept, pace: Pace, seed: u64, now: Moment) -> Option<Group> {
        let document = kept.document()?;
        Some(Group {
            me,
            is_hearsay: kept.log.last() == Place::default(),
            raft: Raft::new(me, kept.vow, kept.log, pace, seed, now),
            // So long whoever wants to lead waits for votes, at most.
            memory: Memory::new(kept.is_blank, Moment(now.0 + 2 * pace.patience_ms + pace.beat_ms)),
            // What was decided may not have reached the rest of the node.
            adopted: Epoch(0),
            topology: Arc::new(document.topology.clone()),
            given_up: BTreeSet::new(),
            document,
            filling: Filling::default(),
            owes: true,
            bound: Bound::default(),
            layout: LayoutFacts::default(),
            known: Known::new(),
            away: BTreeSet::new(),
            planner: VoterPlanner::new(CATCH_UP_TIMEOUTS * pace.patience_ms),
            proposed: None,
            due: now,
            rests_until: now,
            pace,
        })
    }

    /// What must be on the disk.
    pub fn kept(&self) -> Kept {
        Kept {
            is_blank: self.memory.is_blank(),
            vow: self.raft.vow(),
            log: self.raft.log().clone(),
        }
    }

    /// The newest version that is known to be decided.
    pub fn document(&self) -> &Document {
        &self.document
    }

    /// Who leads, as far as is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft.leader()
    }

    /// Who votes.
    pub fn members(&self) -> &Config {
        self.raft.members()
    }

    /// What the leader knows of the members; nothing elsewhere.
    pub fn known(&self) -> &Known {
        &self.known
    }

    /// When it is to be told of the time, at the latest.
    pub fn deadline(&self) -> Moment {
        if self.memory.is_blank() { self.due } else { self.due.min(self.raft.deadline()) }
    }

    fn leads(&self) -> bool {
        self.raft.leader() == Some(self.me)
    }

    /// By which version this member goes.
    pub fn adopted(&self) -> Epoch {
        self.adopted
    }

    // ---- what this member does itself ---------------------------------------------------------------

    /// This member goes by the document of `epoch`, in all that it does.
    pub fn on_adopted(&mut self, epoch: Epoch, now: Moment, out: &mut Out) {
        self.adopted = self.adopted.max(epoch);
        if self.document.epoch() <= self.adopted {
            self.filling.on_document(self.me, &self.document);
        }
        self.speak(now, out);
    }

    /// Vnodes that are still to be taken over, from whom, and the version that the giver must go by.
    pub fn missing(&self) -> impl Iterator<Item = (VnodeId, NodeId, Epoch)> + '_ {
        self.filling.missing(&self.document)
    }

    /// Has all that `from` held of a vnode when it went by `epoch` already.
    pub fn on_taken(&mut self, vnode: VnodeId, from: NodeId, epoch: Epoch) {
        self.filling.on_taken(vnode, from, epoch);
    }

    /// A member is in reach again: what was on its way there may be lost.
    pub fn on_linked(&mut self, node: NodeId, now: Moment) {
        self.raft.on_forgotten(node, now);
    }

    /// Whether it holds something for others that they do not have.
    pub fn on_owing(&mut self, owes: bool) {
        self.owes = owes;
    }

    /// By which contracts it goes.
    pub fn on_bound(&mut self, bound: Bound) {
        self.bound = bound;
    }

    /// What this member knows about the layout.
    pub fn on_layout(&mut self, facts: LayoutFacts) {
        self.layout = facts;
    }

    /// These members have been out of reach for long.
    pub fn on_away(&mut self, away: BTreeSet<NodeId>) {
        self.away = away;
    }

    /// Tells the leader what it goes by and what it has.
    fn speak(&mut self, now: Moment, out: &mut Out) {
        let filled = self.filling.filled();
        let (epoch, owes, bound) = (self.adopted, self.owes, self.bound.clone());
        let heard = Heard { epoch, filled, owes, is_away: false, bound };
        match self.raft.leader() {
            Some(leader) if leader == self.me => {
                self.known.insert(self.me, heard);
                self.advance(now, out);
            }
            Some(leader) => out.said.push((leader, Word::Heard(heard))),
            None => {}
        }
    }

    // ---- without most of the others -----------------------------------------------------------------

    /// An operator says that `lost` never return. They are so many that without them nobody can decide: from now on
    /// the others do, by what this member knows. Since which version.
    ///
    /// # Errors
    /// Why nothing was done.
    pub fn abandon(&mut self, lost: &BTreeSet<NodeId>, now: Moment, out: &mut Out) -> Answer {
        if let Some(leader) = self.raft.leader() {
            return Err(format!("{leader} leads those who decide: remove or replace who is lost"));
        }
        // Where two are told so at once, each makes a version of its own, and the later one counts.
        let leap = LEAP + u64::from(self.me.0);
        let next = self.layout.align(self.base().without(lost, leap)?.document);
        let members = next.topology.members();
        let voters = voters(members, &self.raft.members().voters);
        let learners = members.iter().map(|one| one.node).filter(|node| !voters.contains(node));
        let config = Config { learners: learners.collect(), ..Config::of(voters) };
        let (term, known) = (self.raft.term(), self.raft.log().last().index);
        // Above all that the others have in their logs, so that they take this one.
        let last = Place { term: Term(term.0 + leap), index: Index(known.0 + leap) };
        let state = Bytes::from(next.to_bytes());
        self.learn_term(self.me, last.term, now, out);
        let snapshot = Snapshot { last, members: config, state: state.clone() };
        self.raft.begin_with(Log::new(snapshot, []), now);
        self.memory.be_sure();
        self.decided(&state, out);
        out.keeps = true;
        Ok(self.document.epoch())
    }

    // ---- time and words -----------------------------------------------------------------------------

    /// Time has passed.
    pub fn on_time(&mut self, now: Moment, out: &mut Out) {
        if self.memory.is_blank() {
            self.raft.forget_silent_leader(now);
        } else {
            self.tell(now, out, |raft, now, effects| raft.on_time(now, effects));
        }
        if now < self.due {
            return;
        }
        self.due = Moment(now.0 + self.pace.beat_ms);
        if self.memory.is_blank() {
            // Who does not answer any more may know more by now.
            self.memory.forget_before(Moment(now.0.saturating_sub(3 * self.pace.beat_ms)));
            let voters = self.raft.members().members();
            let asked: BTreeSet<NodeId> =
                self.others().chain(voters).filter(|node| *node != self.me).collect();
            let past = self.past();
            out.said.extend(asked.into_iter().map(|node| (node, Word::Past(past))));
            self.remember(now, out);
        }
        self.speak(now, out);
    }

    /// A member has said something.
    pub fn on_word(&mut self, from: NodeId, word: Word, now: Moment, out: &mut Out) {
        match word {
            Word::Group(message) => self.on_message(from, message, now, out),
            Word::Heard(heard) => {
                if self.leads() {
                    self.known.insert(from, heard);
                    self.advance(now, out);
                }
            }
            Word::Ask(number, ask) => self.on_ask((from, number), &ask, now, out),
            Word::Answer(number, answer) => out.answers.push((number, answer)),
            Word::Past(past) => self.on_past(from, past, now, out),
            Word::Lent(log) => self.on_lent(from, log, now, out),
            // The node keeps track of these, and passes the result to `on_layout`.
            Word::Layout(_) => {}
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message, now: Moment, out: &mut Out) {
        let wants_votes =
            matches!(message.body, Body::Ask { .. } | Body::Elect { .. } | Body::TakeOver);
        if !(wants_votes && self.memory.is_blank()) {
            self.tell(now, out, |raft, now, effects| raft.on_message(from, message, now, effects));
        }
    }

    // ---- what may have been forgotten ---------------------------------------------------------------

    /// The disk has this topology, whoever told it.
    pub fn on_topology(&mut self, topology: &Arc<Topology>) {
        if topology.epoch() > self.topology.epoch() {
            self.topology = topology.clone();
        }
    }

    /// These members never return, as operators say.
    pub fn on_given_up(&mut self, given_up: BTreeSet<NodeId>) {
        self.given_up = given_up;
    }

    /// Whether it may have forgotten something, and decides nothing yet.
    pub fn is_blank(&self) -> bool {
        self.memory.is_blank()
    }

    /// Whom this member waits for before it decides anything, for they may know what it has forgotten.
    pub fn awaited(&self) -> BTreeSet<NodeId> {
        let members = self.others().collect();
        match self.memory.is_blank() {
            true => self.memory.silent(&self.circle(&members)),
            false => BTreeSet::new(),
        }
    }

    /// All other members that may return.
    fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members = self.topology.members().iter().map(|member| member.node);
        members.filter(|node| *node != self.me && !self.given_up.contains(node))
    }

    fn past(&self) -> Past {
        Past {
            is_blank: self.memory.is_blank(),
            term: self.raft.term(),
            last: self.raft.log().last(),
            epoch: self.topology.epoch(),
        }
    }

    fn circle<'a>(&'a self, members: &'a BTreeSet<NodeId>) -> Circle<'a> {
        let (config, leader) = (self.raft.members(), self.raft.leader());
        Circle { me: self.me, own: self.past(), config, leader, members }
    }

    fn on_past(&mut self, from: NodeId, past: Past, now: Moment, out: &mut Out) {
        if past.is_blank {
            // Whatever it was known to have, it may have no more.
            self.raft.on_forgotten(from, now);
            if !self.memory.is_blank() {
                out.said.push((from, Word::Past(self.past())));
            }
            // A leader gives it everything. Where there can be none, anybody does.
            if self.raft.leader().is_none() && self.raft.log().last() > past.last {
                out.said.push((from, Word::Lent(self.raft.log().clone())));
            }
        }
        if self.memory.is_blank() {
            self.memory.hear(from, past, now);
            self.learn_term(from, past.term, now, out);
            self.remember(now, out);
        }
    }

    fn learn_term(&mut self, from: NodeId, term: Term, now: Moment, out: &mut Out) {
        let late = Message { term, body: Body::Late };
        self.tell(now, out, |raft, now, effects| raft.on_message(from, late, now, effects));
    }

    /// Another member's log, which knows more than this one's.
    fn on_lent(&mut self, from: NodeId, log: Log, now: Moment, out: &mut Out) {
        let has_leader = self.raft.leader().is_some();
        if !self.memory.is_blank() || has_leader || log.last() <= self.raft.log().last() {
            return;
        }
        self.learn_term(from, log.last().term, now, out);
        self.decided(&log.snapshot().state.clone(), out);
        self.raft.begin_with(log, now);
        out.keeps = true;
        self.remember(now, out);
    }

    /// Looks whether this member knows by now all that it may have forgotten.
    fn remember(&mut self, now: Moment, out: &mut Out) {
        let members = self.others().collect();
        if !self.memory.is_blank() || !self.memory.may_be_sure(&self.circle(&members), now) {
            return;
        }
        if self.raft.members().voters.is_empty() {
            // Nobody has the group's log any more, or it was not in the snapshots that all began with.
            self.raft.begin_with(Kept::founding(&self.base()).log, now);
        }
        self.memory.be_sure();
        self.tell(now, out, |raft, now, effects| raft.abstain(now, effects));
        out.keeps = true;
    }

    /// What the next version is made from: the newest that anybody goes by, also if those who decided it have lost
    /// their disks.
    fn base(&self) -> Document {
        let topology = &self.topology;
        if topology.epoch() <= self.document.epoch() && !self.is_hearsay {
            return self.document.clone();
        }
        // Each member reaches the others by addresses of its own.
        let is_there = |member: &Member| {
            topology.member(member.node).is_some_and(|known| known.is_like(member))
        };
        let is_same = |change: &Change| {
            change.to.members.iter().all(is_there)
                && change.to.lists.lists.len() == usize::from(topology.vnodes())
        };
        let vnodes = (0..topology.vnodes()).map(VnodeId);
        let is_moving = vnodes.into_iter().any(|v| topology.placement(v).stage != Stage::Stable);
        // Where a change was to lead is lost, too: what it has begun ends where it came from.
        let back = || {
            let side = Side::of(topology);
            Change { from: side.clone(), to: side, is_abort: true, lost: BTreeSet::new() }
        };
        let change = self.document.change.clone().filter(is_same);
        Document {
            topology: (**topology).clone(),
            contract: self.document.contract,
            change: change.or_else(|| is_moving.then(back)),
        }
    }

    /// Tells the consensus something, and does what it says.
    fn tell(
        &mut self,
        now: Moment,
        out: &mut Out,
        what: impl FnOnce(&mut Raft, Moment, &mut Vec<Effect>),
    ) {
        let (mut effects, led) = (Vec::new(), self.leads());
        what(&mut self.raft, now, &mut effects);
        for effect in effects {
            match effect {
                Effect::Vow(_) | Effect::Append(..) | Effect::Compact(_) => out.keeps = true,
                Effect::Restore { snapshot, .. } => {
                    out.keeps = true;
                    self.decided(&snapshot.state, out);
                }
                Effect::Send(_, Message { body: Body::Matches { .. }, .. })
                    if !self.memory.counts() => {}
                Effect::Send(to, message) => out.said.push((to, Word::Group(message))),
                Effect::Apply(index, entry) => self.apply(index, &entry, out),
                Effect::Read(_) | Effect::Unread(_) => {}
            }
        }
        if led != self.leads() {
            // What others said to the leader before this one, they say again.
            self.known.clear();
            self.planner.reset();
            if let Some(Proposed { asker: Some(asker), .. }) = self.proposed.take() {
                self.answer(asker, Err(SUPERSEDED.to_owned()), out);
            }
        }
    }

    fn apply(&mut self, index: Index, entry: &Entry, out: &mut Out) {
        let place = Place { term: entry.term, index };
        let is_ours = self.proposed.as_ref().is_some_and(|proposed| proposed.place.index <= index);
        let proposed = if is_ours { self.proposed.take() } else { None };
        let mut is_news = false;
        if let What::Wish(bytes) = &entry.what {
            is_news = self.decided(bytes, out);
        }
        if is_news || index.0 > self.raft.log().snapshot().last.index.0 + ENTRIES_MAX {
            // The disk has the entry, and follows with the next one: another write would keep clients waiting.
            let state = Bytes::from(self.document.to_bytes());
            self.raft.compact(index, state, &mut Vec::new());
        }
        if let Some(Proposed { place: wanted, asker: Some(asker) }) = proposed {
            let is_done = wanted == place && is_news;
            let answer = if is_done { Ok(self.document.epoch()) } else { Err(BUSY.to_owned()) };
            self.answer(asker, answer, out);
        }
    }

    /// A version was decided. It counts if it is a later one: of two that were made of the same one, the first.
    fn decided(&mut self, bytes: &[u8], out: &mut Out) -> bool {
        let Ok(document) = Document::decode(bytes) else { return false };
        let (epoch, known) = (document.epoch(), self.document.epoch());
        let is_next = epoch > known || epoch == known && self.is_hearsay;
        if is_next {
            (self.document, self.is_hearsay) = (document, false);
            out.adopts = true;
            // It may have come another way before.
            if epoch <= self.adopted {
                self.filling.on_document(self.me, &self.document);
            }
        }
        is_next
    }

    // ---- leading ------------------------------------------------------------------------------------

    /// Something is asked by a client of this member. The answer has its number.
    pub fn ask(&mut self, number: u64, ask: Ask, now: Moment, out: &mut Out) {
        match self.raft.leader() {
            Some(leader) if leader == self.me => self.on_ask((self.me, number), &ask, now, out),
            Some(leader) => out.said.push((leader, Word::Ask(number, ask))),
            None => out.answers.push((number, Err(self.why_nobody_leads()))),
        }
    }

    fn why_nobody_leads(&self) -> String {
        let awaited: Vec<String> = self.awaited().iter().map(ToString::to_string).collect();
        match awaited.is_empty() {
            true => NOBODY_LEADS.to_owned(),
            false => format!(
                "TRYAGAIN {} may know of later changes and is out of reach, nothing was done",
                awaited.join(", ")
            ),
        }
    }

    fn answer(&self, (node, number): (NodeId, u64), answer: Answer, out: &mut Out) {
        if node == self.me {
            out.answers.push((number, answer));
        } else {
            out.said.push((node, Word::Answer(number, answer)));
        }
    }

    /// Whether it leads, and knows all that was decided before.
    fn may_propose(&self) -> bool {
        let log = self.raft.log();
        let is_own = log.term_at(self.raft.committed()) == Some(self.raft.term());
        self.leads() && self.proposed.is_none() && is_own
    }

    fn on_ask(&mut self, asker: (NodeId, u64), ask: &Ask, now: Moment, out: &mut Out) {
        let possible = |next: Result<Document, Refused>| {
            let next = next.map_err(|why| why.to_string())?;
            next.if_possible(&self.known).map_err(|why| why.to_string())
        };
        let next = match ask {
            _ if !self.leads() => Err(NOBODY_LEADS.to_owned()),
            _ if !self.may_propose() => Err(BUSY.to_owned()),
            Ask::Commit(wishes) => {
                let document = self.base();
                self.layout.plan(&document, wishes).map_err(|why| why.to_string()).and_then(
                    |change| {
                        let next = document.after(Some(change), document.rows());
                        next.map_err(|why| why.to_string())
                    },
                )
            }
            Ask::Abort => self.base().aborted().ok_or_else(|| "nothing is under way".to_owned()),
            Ask::Create(prefix, contract, layout) => {
                possible(self.base().with_keyspace(prefix, *contract, *layout))
            }
            Ask::Drop(prefix) => possible(self.base().without_keyspace(prefix)),
        };
        match next {
            Ok(next) => self.propose(&self.layout.align(next), Some(asker), now, out),
            Err(why) => self.answer(asker, Err(why), out),
        }
    }

    fn propose(
        &mut self,
        next: &Document,
        asker: Option<(NodeId, u64)>,
        now: Moment,
        out: &mut Out,
    ) {
        let state = Bytes::from(next.to_bytes());
        let mut taken = None;
        // A group of one decides at once: what was asked must be known before.
        let place = Place { term: self.raft.term(), index: self.raft.log().last().index.next() };
        self.proposed = Some(Proposed { place, asker });
        self.tell(now, out, |raft, now, effects| taken = raft.propose(state, now, effects).ok());
        if taken.is_none()
            && let Some(Proposed { asker: Some(asker), .. }) = self.proposed.take()
        {
            self.answer(asker, Err(BUSY.to_owned()), out);
        }
    }

    /// The next step, if this member leads and enough is known.
    fn advance(&mut self, now: Moment, out: &mut Out) {
        if !self.may_propose() {
            return;
        }
        if now < self.rests_until {
            self.due = self.due.min(self.rests_until);
            return;
        }
        let mut known = mem::take(&mut self.known);
        for (node, heard) in &mut known {
            heard.is_away = self.away.contains(node);
        }
        for node in &self.away {
            known.entry(*node).or_insert_with(|| Heard { is_away: true, ..Heard::default() });
        }
        self.known = known;
        // Before anything was decided, whoever tells nodes a later topology knows what he does.
        let base = match self.document.epoch() {
            Epoch(0..=1) => self.document.clone(),
            _ => self.base(),
        };
        let next = next(&base, &self.known, MOVING_MAX).or_else(|| {
            // Those who decided the newest version have lost it: it is decided once more.
            let is_lost = base.epoch() > self.document.epoch();
            is_lost.then(|| base.after(base.change.clone(), base.rows()).ok()).flatten()
        });
        // Who leaves is heard no more after the last step: it must not be missed among the voters then.
        let last = next.as_ref().filter(|next| next.change.is_none());
        let members = last.unwrap_or(&base).topology.members();
        let config = self.raft.members();
        let all = base.topology.members().iter().map(|member| member.node);
        let caught_up = &all.clone().filter(|node| self.raft.is_caught_up(*node, now)).collect();
        let is_moving = base.change.is_some() && last.is_none();
        let candidates =
            Candidates { members, voters: &config.voters, caught_up, away: &self.away, is_moving };
        let planned = self.planner.plan(&candidates, now);
        // A change ends only with its final voters, so that its end means the promised fault tolerance.
        let is_final = planned.is_some();
        let wanted = planned.unwrap_or_else(|| config.voters.clone());
        let learners: BTreeSet<NodeId> = all.filter(|node| !wanted.contains(node)).collect();
        let is_settled =
            (&config.voters, &config.learners, config.is_changing()) == (&wanted, &learners, false);
        if let Some(next) = next.filter(|next| next.change.is_some() || is_settled && is_final) {
            self.rests_until = Moment(now.0 + self.pace.beat_ms);
            return self.propose(&next, None, now, out);
        }
        if !is_settled {
            // Refused while another such change is under way: the next beat tries again.
            self.tell(now, out, |raft, now, effects| {
                _ = raft.change(wanted, learners, now, effects);
            });
        }
    }

    /// How far the members are, for people who look.
    pub fn epochs(&self) -> BTreeMap<NodeId, Epoch> {
        self.known.iter().map(|(node, heard)| (*node, heard.epoch)).collect()
    }
}
