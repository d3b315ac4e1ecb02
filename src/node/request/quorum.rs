//! Operations that ask other replicas before they are answered.
//!
//! [`crate::coordinator::operation`] decides; here its questions become frames, and what peers answer
//! becomes joins, runs and events.

use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::{SmallVec, smallvec};

use crate::base::events::Class;
use crate::base::hash::Digest;
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::UnixMs;
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Call, Keyed, Run};
use crate::coordinator::contract::Override;
use crate::coordinator::gather::Reason;
use crate::coordinator::operation::{self, Effect, States};
use crate::coordinator::stand_in::Ask;
use crate::node::channels::watching::Hearer;
use crate::node::task::batch::{Batch, PeerIndex, ReplyTo, Waiter};
use crate::node::task::looked::Counted;
use crate::node::task::replies::ReplyBytes;
use crate::node::task::slab::{Slab, Ticket};
use crate::node::task::{KeptRequest, Missed, Outcome, Request, Task};
use crate::peer::message::FwdStatus;
use crate::resp::reply::{Protocol, Reply};
use crate::storage::store::vnode_read::VnodeRead;
use crate::version::known::Seen;

use super::Requests;
use super::light::Light;
use super::line::Place;

/// The key that replicas are asked about on behalf of a script or transaction that declares none.
/// Such a request is routed to vnode 0, where this key lies. Asking proves that a quorum is
/// reachable, so a coordinator that is cut off refuses the request like any other.
const PROBE_KEY: &[u8] = b"";

/// Everything that asks other replicas at the moment.
#[derive(Debug, Default)]
pub(super) struct Operations(pub(super) Mutex<Slab<UnderWay>>);

/// One of them.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are light")]
pub(super) enum UnderWay {
    Light(Light),
    Whole(Arc<Mutex<Operation>>),
}

/// Keys that a read has not found.
pub(super) type Absent = Vec<Vec<u8>>;

impl Operations {
    fn insert(&self, operation: &Arc<Mutex<Operation>>) -> Ticket {
        self.0.lock().insert(UnderWay::Whole(operation.clone()))
    }

    /// Takes a light read out that has asked `peer`.
    pub(super) fn take_light(&self, ticket: Ticket, peer: PeerIndex) -> Option<Light> {
        let mut all = self.0.lock();
        match all.find(ticket)? {
            UnderWay::Light(light) if light.peer() == peer => {}
            _ => return None,
        }
        match all.remove(ticket)? {
            UnderWay::Light(light) => Some(light),
            UnderWay::Whole(_) => None,
        }
    }
}

/// What an operation runs.
#[derive(Debug)]
pub(super) struct Work {
    pub(in crate::node) request: KeptRequest,
    /// The places of its keys among the arguments.
    keys: SmallVec<[u32; 2]>,
    run: Keyed,
    pub(in crate::node) vnode: VnodeId,
    /// Those of its keys, unless all lie in that one.
    vnodes: SmallVec<[VnodeId; 2]>,
    /// The W of its contract.
    w: u8,
}

#[derive(Debug)]
pub(in crate::node) struct Operation {
    pub(super) machine: operation::Operation,
    pub(super) work: Work,
    pub(super) reply: ReplyBytes,
    /// The keys that the reply says are not there, if anybody wants to know.
    pub(super) absent: Absent,
    pub(in crate::node) reply_to: Option<ReplyTo>,
    pub(super) deadline: UnixMs,
    pub(in crate::node) place: Place,
    /// What it asked whom as a light read, if that is not answered.
    pub(super) first: Option<(PeerIndex, Ticket)>,
}

impl Work {
    /// That of a request for one key, which stands at the place `key` of its arguments.
    pub(super) fn of_one(
        request: KeptRequest,
        key: u32,
        run: Keyed,
        vnode: VnodeId,
        w: u8,
    ) -> Work {
        Work { request, keys: smallvec![key], run, vnode, vnodes: SmallVec::new(), w }
    }

    pub(super) fn key(&self, index: u32) -> &[u8] {
        self.keys.get(index as usize).map_or(PROBE_KEY, |&place| &self.request.args[place as usize])
    }

    /// The vnode of a key.
    pub(super) fn vnode_of(&self, index: u32) -> VnodeId {
        self.vnodes.get(index as usize).copied().unwrap_or(self.vnode)
    }

    /// The keys that replicas are asked about: at least one.
    fn each_key(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.keys.len().max(1) as u32).map(|index| self.key(index))
    }

    fn writes(&self) -> bool {
        self.request.spec.flags.has(Flag::Write)
    }
}

/// A value that this node holds on disk and cannot read.
fn unreadable(out: &mut Reply, why: &std::io::Error) {
    out.bytes.clear();
    out.error(format!("ERR the value is on disk and cannot be read: {why}"));
}

impl Requests {
    /// Begins an operation that must ask other replicas before it can be answered.
    pub(super) fn begin_quorum(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        ask: &Ask,
        reply_to: ReplyTo,
    ) -> Outcome {
        let Task { request, vnode, run } = task;
        let writes = request.writes();
        batch.is_put_off |= writes && reply_to.is_whole();
        match writes {
            true => self.metrics.quorum_prechecks.bump(),
            false => self.metrics.quorum_reads.bump(),
        }
        let (request_kept, keys) = (KeptRequest::of(request), request.key_places());
        let mut vnodes = SmallVec::new();
        if matches!(request.spec.run, Run::Together(_)) {
            vnodes.extend(self.engine.homes(request, vnode).map(|(vnode, _)| vnode));
        }
        let work = Work { request: request_kept, keys, run, vnode, vnodes, w: ask.usual };
        let (mut reply, mut absent) = (ReplyBytes::new(), Absent::new());
        let seen = self.look(batch, &work, &mut reply, &mut absent);
        let seen =
            seen.unwrap_or_else(|| SmallVec::from_elem(Seen::default(), work.each_key().len()));
        let (others, mut effects) = (self.cluster.routes.others(vnode), Vec::new());
        let mut machine = operation::Operation::start(writes, &others, ask, seen, &mut effects);
        let place = match work.keys[..] {
            // Of what asks for other R and W the session keeps the order.
            [key] if request.asked == Override::default() => {
                machine.behind();
                let key = self.engine.store.seed().key(request.args[key as usize]);
                Place::at_end(&reply_to, writes, key)
            }
            _ => Place::default(),
        };
        let (line, reply_to) = (place.line, Some(reply_to));
        let deadline = self.deadline(batch.now, request.size());
        let operation =
            Operation { machine, work, reply, absent, reply_to, deadline, place, first: None };
        let operation = Arc::new(Mutex::new(operation));
        let ticket = self.operations.insert(&operation);
        let waits = self.stand_in_line(ticket, line);
        let mut operation = operation.lock();
        if !waits {
            operation.place.waits = false;
            operation.machine.on_turn(None, &mut effects);
        }
        self.carry_out(batch, ticket, &mut operation, effects);
        self.take_turns(batch);
        batch.operations.begun.push(ticket);
        Outcome::Pending
    }

    /// Begins to ask the other replicas of a key whether they hold what `digest` says this one
    /// holds. `reply` is what the reply begins with; the names of those who do end it.
    pub(super) fn begin_survey(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        digest: Digest,
        reply: ReplyBytes,
        reply_to: ReplyTo,
    ) {
        let vnode = self.cluster.vnode_of(request.args[request.first_key()]);
        let (others, mut effects) = (self.cluster.routes.others(vnode), Vec::new());
        let seen = Seen { digest, known: None };
        let (request, keys) = (KeptRequest::of(request), request.key_places());
        let operation = Operation {
            machine: operation::Operation::survey(&others, seen, &mut effects),
            work: Work { request, keys, run: |_| {}, vnode, vnodes: SmallVec::new(), w: 1 },
            reply,
            absent: Absent::new(),
            reply_to: Some(reply_to),
            deadline: self.deadline(batch.now, 0),
            place: Place::default(),
            first: None,
        };
        let operation = Arc::new(Mutex::new(operation));
        let ticket = self.operations.insert(&operation);
        self.carry_out(batch, ticket, &mut operation.lock(), effects);
    }

    /// Ends a survey's reply with this node and those that hold the same, by name.
    fn name_confirmed(&self, same: &[NodeId], protocol: Protocol, reply: &mut ReplyBytes) {
        let mut nodes: SmallVec<[NodeId; 8]> = SmallVec::from_slice(same);
        nodes.push(self.cluster.id());
        nodes.sort_unstable();
        let mut out = Reply::new(protocol);
        out.array(nodes.len());
        nodes.iter().for_each(|node| out.bulk(node.to_string().as_bytes()));
        reply.extend_from_slice(&out.bytes);
    }

    /// Takes the keys as they are now, and for a read its reply and what it has not found. `None`: a value is
    /// on disk and cannot be read.
    fn look(
        &self,
        batch: &mut Batch,
        work: &Work,
        reply: &mut ReplyBytes,
        absent: &mut Absent,
    ) -> Option<States> {
        if work.writes() {
            return Some(self.see(batch.now, work));
        }
        let mut out = Reply::new(work.request.protocol);
        let looked = work.request.with(|request| {
            let task = Task { request, vnode: work.vnode, run: work.run };
            let mut look = |batch: &mut Batch| {
                out.bytes.clear();
                self.run_look(batch, task, work.each_key(), &mut out, absent)
            };
            self.engine.run_waiting(batch, &mut look)
        });
        if let Err(why) = &looked {
            unreadable(&mut out, why);
        }
        *reply = ReplyBytes::from_slice(&out.bytes);
        looked.ok()
    }

    /// Reads and sees the keys under one lock, or a write between them would go unconfirmed.
    pub(super) fn run_look<'k>(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        all: impl Iterator<Item = &'k [u8]>,
        out: &mut Reply,
        absent: &mut Absent,
    ) -> Result<States, Missed> {
        let Task { request, vnode, run } = task;
        let (now, random) = (batch.now, batch.random.u64(..));
        let _looks = request.looks();
        let seen = self.engine.store.read(vnode, now, |keys| {
            let (mut changes, told) = (SmallVec::new(), &mut Vec::new());
            let args = request.args;
            let notes_missing = batch.notices.wanted.has(Class::Miss);
            let counted = Counted::new(keys, batch.looked, notes_missing);
            let views = &counted;
            let changes = &mut changes;
            run(&mut Call { args, now, random, views, reply: out, changes, told });
            let looked = counted.looked();
            let missed = keys.missing();
            if !missed.is_empty() {
                return Err(missed);
            }
            batch.looked = looked;
            *absent = counted.missing();
            Ok(all.map(|key| keys.seen(key)).collect())
        })?;
        self.engine.note(batch, vnode);
        Ok(seen)
    }

    pub(super) fn see(&self, now: UnixMs, work: &Work) -> States {
        let store = &self.engine.store;
        if work.vnodes.is_empty() {
            let see = |keys: &VnodeRead<'_>| work.each_key().map(|key| keys.seen(key)).collect();
            return store.read(work.vnode, now, see);
        }
        let each = work.each_key().zip(&work.vnodes);
        each.map(|(key, &vnode)| store.read(vnode, now, |keys| keys.seen(key))).collect()
    }

    fn carry_out(
        &self,
        batch: &mut Batch,
        ticket: Ticket,
        operation: &mut Operation,
        mut effects: Vec<Effect>,
    ) {
        let mut at = 0;
        while let Some(&effect) = effects.get(at) {
            at += 1;
            match effect {
                Effect::Check { question, all, after_ms } => {
                    self.check(batch, ticket, operation, question, all, after_ms);
                }
                Effect::Put(question) => self.put(batch, ticket, operation, question),
                Effect::Look => {
                    operation.place.has_looked_again = true;
                    let Operation { machine, work, reply, absent, .. } = &mut *operation;
                    let seen = self.look(batch, work, reply, absent);
                    let seen = seen.unwrap_or_else(|| machine.seen().clone());
                    machine.on_looked(seen, &mut effects);
                }
                Effect::Run => {
                    let unchanged = self.run_operation(batch, ticket, operation);
                    operation.machine.on_ran(unchanged, &mut effects);
                    self.pass(batch, ticket, operation);
                }
                Effect::Answer => {
                    for key in std::mem::take(&mut operation.absent) {
                        batch.notices.tell(Class::Miss, "keymiss", &key);
                    }
                    let mut reply = std::mem::take(&mut operation.reply);
                    if let Some(same) = operation.machine.same() {
                        self.name_confirmed(same, operation.work.request.protocol, &mut reply);
                    }
                    if let Some(reply_to) = operation.reply_to.take() {
                        batch.settle(reply_to, FwdStatus::Ok, reply);
                    }
                    self.pass(batch, ticket, operation);
                }
                Effect::Fail(reason) => {
                    self.fail_operation(batch, operation, reason);
                    self.pass(batch, ticket, operation);
                }
            }
        }
        if operation.machine.is_done() && !operation.place.waits {
            self.forget(ticket);
        }
    }

    pub(super) fn forget(&self, ticket: Ticket) {
        self.operations.0.lock().remove(ticket);
    }

    fn fail_operation(&self, batch: &mut Batch, operation: &mut Operation, reason: Reason) {
        let (status, count) = match reason {
            Reason::Uncertain => (FwdStatus::Uncertain, &self.metrics.uncertain),
            Reason::TryAgain => (FwdStatus::NotRun, &self.metrics.tryagain),
            Reason::NoQuorum => (FwdStatus::NotRun, &self.metrics.noquorum),
        };
        count.bump();
        let mut reply = Reply::new(operation.work.request.protocol);
        reply.error(reason.to_string());
        if let Some(reply_to) = operation.reply_to.take() {
            batch.settle(reply_to, status, ReplyBytes::from_slice(&reply.bytes));
        }
    }

    /// Runs the operation's command. If it changed nothing: the keys as they are then.
    fn run_operation(
        &self,
        batch: &mut Batch,
        ticket: Ticket,
        operation: &mut Operation,
    ) -> Option<States> {
        let work = &operation.work;
        let mut out = Reply::new(work.request.protocol);
        let who = operation.reply_to.as_ref().and_then(Hearer::of);
        let ran = work.request.with(|request| {
            let mut once = |batch: &mut Batch| {
                self.run_here(batch, Task { request, vnode: work.vnode, run: work.run }, &mut out)
            };
            let run = |batch: &mut Batch| self.engine.run_waiting(batch, &mut once);
            self.run_for(batch, who.as_ref(), request, run)
        });
        if let Err(why) = ran {
            batch.records.clear();
            unreadable(&mut out, &why);
        }
        operation.reply = ReplyBytes::from_slice(&out.bytes);
        operation.reply_to =
            operation.reply_to.take().map(|reply_to| self.speaking(batch, reply_to));
        if batch.records.ends.is_empty() {
            // States only grow: if this is the one that was seen, the command ran on that.
            return Some(self.see(batch.now, work));
        }
        // It may have run for long, and made much: replicas are given their time for that from now on.
        operation.deadline = self.deadline(batch.now, batch.records.bytes.len());
        let (w, waiter) = (operation.machine.w(), Some(Waiter::Quorum(ticket)));
        let (_, holders) = self.replicate(batch, work.vnode, &[], waiter, w);
        if self.cluster.routes.moves() {
            let (others, needed) = self.cluster.routes.also(holders, w, work.w);
            operation.machine.also(others, needed);
        }
        None
    }

    /// What is under way there. A light read is none any more by that.
    pub(in crate::node) fn operation(&self, ticket: Ticket) -> Option<Arc<Mutex<Operation>>> {
        let mut all = self.operations.0.lock();
        if let UnderWay::Light(_) = all.find(ticket)? {
            all.change(ticket, |light| match light {
                UnderWay::Light(light) => {
                    UnderWay::Whole(Arc::new(Mutex::new(self.make_whole(ticket, light))))
                }
                whole => whole,
            });
        }
        match all.find(ticket)? {
            UnderWay::Whole(operation) => Some(operation.clone()),
            UnderWay::Light(_) => None,
        }
    }

    pub(super) fn tell(
        &self,
        batch: &mut Batch,
        ticket: Ticket,
        operation: &mut Operation,
        event: impl FnOnce(&mut operation::Operation, &mut Vec<Effect>),
    ) {
        let mut effects = Vec::new();
        event(&mut operation.machine, &mut effects);
        self.carry_out(batch, ticket, operation, effects);
        self.take_turns(batch);
    }

    fn tell_by_ticket(
        &self,
        batch: &mut Batch,
        ticket: Ticket,
        event: impl FnOnce(&mut operation::Operation, &mut Vec<Effect>),
    ) {
        if let Some(operation) = self.operation(ticket) {
            self.tell(batch, ticket, &mut operation.lock(), event);
        }
    }

    /// The turn of an operation has come. `may_be_older`: the one before it may have seen more.
    pub(super) fn on_turn(
        &self,
        batch: &mut Batch,
        ticket: Ticket,
        operation: &mut Operation,
        may_be_older: bool,
    ) {
        let mut effects = Vec::new();
        let now = may_be_older.then(|| self.see(batch.now, &operation.work));
        operation.machine.on_turn(now, &mut effects);
        self.carry_out(batch, ticket, operation, effects);
    }

    /// An operation has waited longer than replicas usually take; whether it still waits.
    pub(super) fn operation_slow(&self, batch: &mut Batch, ticket: Ticket) -> bool {
        let Some(operation) = self.operation(ticket) else { return false };
        let mut operation = operation.lock();
        let owing = operation.machine.owing().filter_map(|peer| self.cluster.routes.index(peer));
        let late = owing.map(|peer| self.cluster.routes.set_late(peer, true)).count();
        if operation.machine.is_done() || late == 0 {
            return false;
        }
        self.metrics.quorum_slow.bump();
        self.tell(batch, ticket, &mut operation, operation::Operation::on_slow);
        true
    }

    /// `peer` holds the change of an operation.
    pub(super) fn quorum_acknowledged(&self, batch: &mut Batch, ticket: Ticket, peer: PeerIndex) {
        let from = self.cluster.routes.node(peer);
        self.tell_by_ticket(batch, ticket, |machine, out| machine.on_acknowledged(from, out));
    }

    /// `peer` will not acknowledge the change of an operation.
    pub(super) fn quorum_lost(&self, batch: &mut Batch, ticket: Ticket, peer: PeerIndex) {
        let from = self.cluster.routes.node(peer);
        self.tell_by_ticket(batch, ticket, |machine, out| machine.on_lost(from, out));
    }

    /// The link to `peer` broke: nobody who asked it will be answered.
    pub(in crate::node) fn operations_lost(&self, batch: &mut Batch, peer: PeerIndex) {
        self.cluster.routes.set_late(peer, false);
        for ticket in self.lose_questions(peer) {
            self.quorum_lost(batch, ticket, peer);
        }
    }

    /// Gives up operations that have waited too long, and forgets questions nobody waits for.
    pub(in crate::node) fn expire_operations(&self, batch: &mut Batch) {
        let now = batch.now;
        let is_late = |one: &UnderWay| match one {
            UnderWay::Light(light) => light.is_late(now),
            UnderWay::Whole(one) => one.try_lock().is_some_and(|one| one.deadline <= now),
        };
        let mut late: Vec<Ticket> = self.operations.0.lock().tickets(is_late);
        if !late.is_empty() {
            // In a long queue that moves, its end is waited for.
            let moving = self.operations_in_moving_streams(now);
            late.retain(|ticket| !moving.contains(ticket));
        }
        for ticket in late {
            self.tell_by_ticket(batch, ticket, operation::Operation::on_deadline);
        }
        self.forget_questions(now);
    }
}
