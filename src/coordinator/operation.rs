//! An operation: whatever asks other replicas before it is answered. It remembers how it saw its keys,
//! asks each peer for each of them, and tells its machine ([`read`](super::read),
//! [`write`](super::write), [`survey`](super::survey)) what the answers come to.
//!
//! ```text
//!   answers ──► of all keys? ──► machine ──► Check, Put ──► one question for each key ──► peers
//!      │                          ▲   │
//!      │ more than was seen       │   └────► Run, Answer, Fail
//!      └──► Look ──► on_looked ───┘
//! ```
//!
//! The node does what the effects say, in order, and tells of nothing else before it has looked or run.
//!
//! Invariant: the machine hears of a peer when it has answered for all keys, and only of what it was asked
//! last. The operation's state ([`super::gather`]) grows only by [`Effect::Look`], so the reply is
//! always the one of that state; and of that the machine hears at once.

use smallvec::SmallVec;

use crate::base::hash::Digest;
use crate::base::id::NodeId;
use crate::version::known::{Known, Seen};

use super::doubt::{self, Confirmed, Learned};
use super::gather::{self, Reason, Revision};
use super::machine::{Event, Machine};
use super::read::Read;
use super::stand_in::Ask;
use super::survey::Survey;
use super::write::{Ran, Write};

/// How each key of an operation was seen; most have one.
pub type States = SmallVec<[Seen; 2]>;

/// What one peer is asked of one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Question {
    /// The peer.
    pub to: NodeId,
    /// The key's place among the operation's.
    pub key: u32,
    /// Of a write-back: what its answer is for.
    pub revision: Option<Revision>,
    /// How often it was asked again.
    pub tries: u8,
}

impl Question {
    /// Whether the time until it is answered tells how long replicas usually take.
    pub const fn is_timed(&self) -> bool {
        self.revision.is_none() && self.tries == 0
    }
}

/// What a peer answers to a question.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Said {
    /// It holds what it was asked for, or has stored what it was sent.
    Same,
    /// It does not count, or has not stored it.
    Refused,
    /// It holds another thing, and knows so much.
    Knows {
        /// The peer.
        theirs: Known,
        /// This node by now; `None`: that is on disk.
        here: Option<Known>,
    },
    /// It sent all that it holds, which has been joined here.
    Holds {
        /// What that was.
        theirs: Digest,
        /// The operation's keys as they are now.
        now: States,
    },
}

/// What an operation asks of its node, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Ask whether the peer holds the key as the operation saw it ([`Operation::digest`]).
    Check {
        /// Whom, and what.
        question: Question,
        /// What differs is wanted whole, however long it is.
        all: bool,
        /// Not before so many milliseconds: what it lacks may be on its way.
        after_ms: u64,
    },
    /// Send all that is held of the key. If that is nothing, ask whether the peer holds nothing, either.
    Put(Question),
    /// Take the keys as they are now, and for a read its reply; then tell [`Operation::on_looked`].
    Look,
    /// Run the command and replicate what it changes; then tell [`Operation::on_ran`].
    Run,
    /// Send the reply of the last run. The operation is through.
    Answer,
    /// Send this error. The operation is through.
    Fail(Reason),
}

/// What one peer has said of the keys so far.
#[derive(Clone, Copy, Debug, Default)]
struct Answers {
    /// What it was asked last: its answers to anything earlier say nothing of that.
    revision: Option<Revision>,
    missing: u32,
    /// It held another thing; and whether it lacked any of the state.
    differs: bool,
    behind: bool,
}

/// What is to be told when the keys have been looked at.
#[derive(Clone, Copy, Debug)]
enum Kept {
    /// A peer held so much.
    Held(Question, Digest),
    Turn,
}

/// See the head of this file.
#[derive(Debug)]
pub struct Operation {
    machine: Machine,
    seen: States,
    answers: SmallVec<[(NodeId, Answers); 4]>,
    /// Those of them that stand in for others.
    stand_ins: SmallVec<[NodeId; 2]>,
    kept: Option<Kept>,
}

impl Operation {
    /// Begins a read or a write whose keys were just `seen`, and if it reads, its command run on them.
    /// `others` are the other replicas that count, in the order in which to ask them.
    pub fn start(
        writes: bool,
        others: &[NodeId],
        ask: &Ask,
        seen: States,
        out: &mut Vec<Effect>,
    ) -> Operation {
        let stand_ins: SmallVec<[NodeId; 2]> = ask.stand_ins.iter().map(|one| one.node).collect();
        let mut peers: SmallVec<[NodeId; 8]> = SmallVec::from_slice(others);
        peers.extend_from_slice(&stand_ins);
        let mut wants = gather::Effects::new();
        let machine = match writes {
            true => Machine::Write(Write::start(&peers, ask.effective, &ask.also, &mut wants)),
            false => Machine::Read(Read::start(&peers, ask.effective, &ask.also, &mut wants)),
        };
        Operation::begun(machine, stand_ins, seen, wants, out)
    }

    /// Begins to ask `others` who holds the same of a key as was `seen`.
    pub fn survey(others: &[NodeId], seen: Seen, out: &mut Vec<Effect>) -> Operation {
        let mut wants = gather::Effects::new();
        let machine = Machine::Survey(Survey::start(others, &mut wants));
        let seen = SmallVec::from_iter([seen]);
        Operation::begun(machine, SmallVec::new(), seen, wants, out)
    }

    fn begun(
        machine: Machine,
        stand_ins: SmallVec<[NodeId; 2]>,
        seen: States,
        wants: gather::Effects,
        out: &mut Vec<Effect>,
    ) -> Operation {
        debug_assert!(
            !seen.is_empty(),
            "without a key no peer would be asked, and none would answer"
        );
        let answers = SmallVec::new();
        let mut operation = Operation { machine, seen, answers, stand_ins, kept: None };
        operation.ask_for(wants, out);
        operation
    }

    /// Another of its client's may go first: until [`on_turn`](Operation::on_turn) it neither runs nor
    /// answers.
    pub fn behind(&mut self) {
        self.machine.behind();
    }

    /// Its turn has come. `now`: its keys, if the one before it may have seen more of them.
    pub fn on_turn(&mut self, now: Option<States>, out: &mut Vec<Effect>) {
        match now {
            Some(now) if self.must_look(&now) => self.look(Kept::Turn, out),
            _ => self.tell(Event::Turn, out),
        }
    }

    /// Whether an entry that answers `question` is to be joined here. If not, only what its holder knows
    /// is of interest.
    pub fn takes_entry(&self, question: &Question) -> bool {
        match self.machine {
            // A look repairs nothing.
            Machine::Survey(_) => false,
            // What is long is brought by those who have it.
            _ => question.revision.is_none() || self.seen[question.key as usize].known.is_none(),
        }
    }

    /// A peer has answered `question`.
    pub fn on_answer(&mut self, question: Question, said: Said, out: &mut Vec<Effect>) {
        if self.answers(question.to).revision != question.revision {
            return;
        }
        let is_survey = matches!(self.machine, Machine::Survey(_));
        match said {
            Said::Same => self.count(question, out),
            Said::Refused => self.tell(Event::Refused(question.to), out),
            Said::Knows { .. } | Said::Holds { .. } if is_survey => {
                self.tell(Event::Refused(question.to), out);
            }
            Said::Knows { theirs, here } if question.revision.is_some() => {
                self.on_stored(question, &theirs, here.as_ref(), out);
            }
            Said::Knows { theirs, here } => self.on_known(question, &theirs, here.as_ref(), out),
            // Nothing was held here that it could have stored.
            Said::Holds { .. } if question.revision.is_some() => self.count(question, out),
            Said::Holds { theirs, now } => {
                let held = Kept::Held(question, theirs);
                if self.must_look(&now) { self.look(held, out) } else { self.tell_kept(held, out) }
            }
        }
    }

    /// The keys were taken anew, as [`Effect::Look`] asked.
    pub fn on_looked(&mut self, now: States, out: &mut Vec<Effect>) {
        self.grow(now);
        if let Some(kept) = self.kept.take() {
            self.tell_kept(kept, out);
        }
    }

    /// How many must have what its command changes.
    pub fn w(&self) -> u8 {
        self.machine.w()
    }

    /// The command that is run changes a vnode that moves: so many of `others` must have that, too.
    pub fn also(&mut self, others: SmallVec<[NodeId; 8]>, needed: u8) {
        self.machine.also(others, needed);
    }

    /// The command was run, as [`Effect::Run`] asked. `unchanged`: it changed nothing, and left the keys
    /// like that.
    pub fn on_ran(&mut self, unchanged: Option<States>, out: &mut Vec<Effect>) {
        let ran = match unchanged {
            None => Ran::Changed,
            Some(now) => {
                self.grow(now);
                Ran::Unchanged
            }
        };
        self.tell(Event::Ran(ran), out);
    }

    /// `from` has the change that the command made.
    pub fn on_acknowledged(&mut self, from: NodeId, out: &mut Vec<Effect>) {
        self.tell(Event::Acknowledged(from), out);
    }

    /// Nothing will come from `from` any more: its link broke, or it was given up.
    pub fn on_lost(&mut self, from: NodeId, out: &mut Vec<Effect>) {
        self.tell(Event::Lost(from), out);
    }

    /// The answers take longer than they usually do.
    pub fn on_slow(&mut self, out: &mut Vec<Effect>) {
        if self.owing().next().is_some() {
            self.tell(Event::Slow, out);
        }
    }

    /// The client has waited long enough.
    pub fn on_deadline(&mut self, out: &mut Vec<Effect>) {
        self.tell(Event::Deadline, out);
    }

    /// Whether the answer or the failure is out. Later events change nothing.
    pub fn is_done(&self) -> bool {
        self.machine.is_done()
    }

    /// The peers that have not answered for all keys.
    pub fn owing(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.answers.iter().filter(|(_, answers)| answers.missing > 0).map(|(peer, _)| *peer)
    }

    /// How the operation last saw its keys.
    pub fn seen(&self) -> &States {
        &self.seen
    }

    /// The digest of a key as the operation last saw it.
    pub fn digest(&self, key: u32) -> Digest {
        self.seen[key as usize].digest
    }

    /// What a read of one key answers from.
    pub fn floor(&self) -> Option<Digest> {
        match (&self.machine, &self.seen[..]) {
            (Machine::Read(_), [seen]) => Some(seen.digest),
            _ => None,
        }
    }

    /// Who holds the same, if it is a survey.
    pub fn same(&self) -> Option<&[NodeId]> {
        match &self.machine {
            Machine::Survey(survey) => Some(survey.same()),
            Machine::Read(_) | Machine::Write(_) => None,
        }
    }

    // ---- answers ------------------------------------------------------------------------------

    fn answers(&mut self, peer: NodeId) -> &mut Answers {
        let place = self.answers.iter().position(|(from, _)| *from == peer).unwrap_or_else(|| {
            self.answers.push((peer, Answers::default()));
            self.answers.len() - 1
        });
        &mut self.answers[place].1
    }

    /// A peer that was asked for a key holds another thing, and knows `theirs`.
    fn on_known(
        &mut self,
        question: Question,
        theirs: &Known,
        here: Option<&Known>,
        out: &mut Vec<Effect>,
    ) {
        let learned = here.map_or(Learned::AskAll, |here| {
            let (seen, nothing) = (&self.seen[question.key as usize], Known::nothing());
            // An entry that was short when it was seen is known only as it is by now.
            let known = match &seen.known {
                Some(known) => known,
                None if seen.digest == here.digest => here,
                None => &nothing,
            };
            doubt::on_check(theirs, known, here, question.tries)
        });
        match learned {
            Learned::Same => self.count(question, out),
            Learned::Behind => self.differs(question, true, out),
            Learned::LookAgain if self.machine.may_grow() => {
                self.look(Kept::Held(question, theirs.digest), out);
            }
            Learned::LookAgain => self.differs(question, true, out),
            Learned::AskAgain => ask_again(question, out),
            Learned::AskAll => out.push(Effect::Check { question, all: true, after_ms: 0 }),
        }
    }

    /// The same of a peer that the operation's state is to be brought to.
    fn on_stored(
        &mut self,
        question: Question,
        theirs: &Known,
        here: Option<&Known>,
        out: &mut Vec<Effect>,
    ) {
        let seen = self.seen[question.key as usize].known.as_deref().or(here);
        let all = Confirmed::SendAll;
        match seen.map_or(all, |seen| doubt::on_write_back(theirs, seen, question.tries)) {
            Confirmed::Stored => self.count(question, out),
            Confirmed::AskAgain => ask_again(question, out),
            Confirmed::SendAll => out.push(Effect::Put(question)),
        }
    }

    fn differs(&mut self, question: Question, behind: bool, out: &mut Vec<Effect>) {
        let answers = self.answers(question.to);
        answers.differs = true;
        answers.behind |= behind;
        self.count(question, out);
    }

    /// One of a peer's answers is there; the machine is told of the last.
    fn count(&mut self, question: Question, out: &mut Vec<Effect>) {
        let answers = self.answers(question.to);
        answers.missing = answers.missing.saturating_sub(1);
        if answers.missing > 0 {
            return;
        }
        let (from, Answers { differs, behind, .. }) = (question.to, std::mem::take(answers));
        let event = match question.revision {
            Some(revision) => Event::Stored(from, revision),
            None if differs => Event::Entry { from, behind },
            None => Event::Same(from),
        };
        self.tell(event, out);
    }

    // ---- the operation's state ----------------------------------------------------------------

    fn must_look(&self, now: &States) -> bool {
        self.machine.may_grow() && *now != self.seen
    }

    fn look(&mut self, kept: Kept, out: &mut Vec<Effect>) {
        self.kept = Some(kept);
        out.push(Effect::Look);
    }

    fn tell_kept(&mut self, kept: Kept, out: &mut Vec<Effect>) {
        match kept {
            Kept::Held(question, theirs) => {
                let behind = theirs != self.digest(question.key);
                self.differs(question, behind, out);
            }
            Kept::Turn => self.tell(Event::Turn, out),
        }
    }

    fn grow(&mut self, now: States) {
        if now == self.seen {
            return;
        }
        self.seen = now;
        self.machine.on_grown();
        // Who has answered for some keys did so for what they were.
        let keys = self.seen.len() as u32;
        let halfway = self.answers.iter_mut().filter(|(_, a)| (1..keys).contains(&a.missing));
        halfway.for_each(|(_, answers)| answers.behind = true);
    }

    // ---- the machine --------------------------------------------------------------------------

    fn tell(&mut self, event: Event, out: &mut Vec<Effect>) {
        let mut wants = gather::Effects::new();
        self.machine.on(event, &mut wants);
        self.ask_for(wants, out);
    }

    fn ask_for(&mut self, wants: gather::Effects, out: &mut Vec<Effect>) {
        for want in wants {
            match want {
                gather::Effect::Check { to } => self.ask(to, None, out),
                // A stand-in would only have to hand it on. It repairs nothing, and nobody waits: in
                // keyspaces that have stand-ins an answer does not depend on who holds it.
                gather::Effect::WriteBack { to, .. } if self.stand_ins.contains(&to) => {}
                gather::Effect::WriteBack { to, revision } => self.ask(to, Some(revision), out),
                gather::Effect::Run => out.push(Effect::Run),
                gather::Effect::Answer => out.push(Effect::Answer),
                gather::Effect::Fail(reason) => out.push(Effect::Fail(reason)),
            }
        }
    }

    /// Asks a peer for every key, or brings the operation's state to it.
    fn ask(&mut self, to: NodeId, revision: Option<Revision>, out: &mut Vec<Effect>) {
        let missing = self.seen.len() as u32;
        *self.answers(to) = Answers { revision, missing, ..Answers::default() };
        for (key, seen) in (0..).zip(&self.seen) {
            let question = Question { to, key, revision, tries: 0 };
            let check = Effect::Check { question, all: false, after_ms: 0 };
            match (revision, &seen.known) {
                (None, _) => out.push(check),
                (Some(_), None) => out.push(Effect::Put(question)),
                // What it lacks of a long entry is mostly on its way: it is asked first. If nobody
                // waits for it, exchanges mend what stays.
                (Some(_), Some(_)) if self.machine.is_done() => {}
                (Some(_), Some(_)) => out.push(check),
            }
        }
    }
}

fn ask_again(question: Question, out: &mut Vec<Effect>) {
    let after_ms = doubt::pause_ms(question.tries);
    let question = Question { tries: question.tries + 1, ..question };
    out.push(Effect::Check { question, all: false, after_ms });
}
