//! One command from its arrival to its reply: route → admit → run → replicate → reply.
//!
//! This is the data path of the coordinator (Dynamo §4.5). A command whose reply is known at once
//! writes it to the caller's buffer and touches nothing that is asynchronous; otherwise it leaves
//! a [`ReplyTo`] behind and the reply comes later.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use smallvec::{SmallVec, smallvec};

use crate::base::events::Class;
use crate::base::id::VnodeId;
use crate::base::limits::FORWARD_SIZE_MAX;
use crate::base::time::UnixMs;
use crate::command::row::does::Together;
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Call, Keyed, Merge, Run};
use crate::coordinator::admission::{Fate, Refused};
use crate::coordinator::routes::{Holders, Recipient};
use crate::coordinator::stand_in::{Ask, StandIn};
use crate::node::engine::Refusal;
use crate::node::task::batch::{Awaited, Batch, PeerIndex, ReplyTo, Wait, Waiter};
use crate::node::task::forwarded::{Abroad, Forwarded};
use crate::node::task::gather::{Gathering, Rule};
use crate::node::task::looked::Counted;
use crate::node::task::replies::ReplyBytes;
use crate::node::task::waits::{WaitsAt, session_of};
use crate::node::task::{DONE, Missed, Outcome, Request, Task, refuse};
use crate::peer::message::{FWD_READONLY, FWD_RESP3, FwdStatus, Message};
use crate::resp::reply::{Protocol, Reply};
use crate::ring::slot::slot_of;
use crate::value::record::{decode_key, decode_unit, is_unit};
use crate::value::view::{View, Views};

use super::Requests;
use super::unit::{HELD, warms_on_demand};
use super::waiting::FOREVER;

/// Flag of a forwarded request: one part of a command that crosses slots.
pub(in crate::node) const FWD_PART: u8 = 4;
/// Flag of a forwarded request: a command on all keys for the vnodes in its last argument.
pub(in crate::node) const FWD_VNODES: u8 = 8;
/// Flag of a forwarded request: R is the client's wish, not the keyspace's default.
pub(in crate::node) const FWD_ASKED_R: u8 = 16;
/// Flag of a forwarded request: W is the client's wish, not the keyspace's default.
pub(in crate::node) const FWD_ASKED_W: u8 = 32;
/// Flag of a forwarded request: no replica counts, the receiver stands in for them.
pub(in crate::node) const FWD_STAND_IN: u8 = 64;

/// Flag of a forwarded request: who sends it was itself taken for the coordinator.
pub(in crate::node) const FWD_PASSED_ON: u8 = 128;

/// Bit of a forwarded request's R, which is never so large: what it looks at does not count as used. Only for
/// who knows of channels; older nodes would take it for a wish.
pub(in crate::node) const FWD_UNTOUCHED: u8 = 128;

/// The reply to a request that fits into no frame.
const TOO_LONG: &[u8] =
    b"-ERR the request is too long to be passed on: ask the key's coordinator (see KV.EXPLAIN)\r\n";

/// The reply to a write at a node that is about to be removed. Cluster clients ask for the slots anew.
const PARTING: &[u8] = b"-CLUSTERDOWN this node leaves its cluster, nothing was done\r\n";

/// Bytes of the reply to one part of a command, about.
const PART_REPLY_SIZE: usize = 8;

/// What may take long at another node is waited for so long, unless that node is lost.
const LONG_MS_MAX: u64 = 3_600_000;

/// The keys of a request that names none.
struct Nowhere;

impl Views for Nowhere {
    fn view(&self, _: &[u8]) -> Option<View<'_>> {
        None
    }
}

impl Requests {
    /// Runs a request that asks for keys. `reply_to` is called only if the reply must wait.
    pub(in crate::node) fn execute(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        if self.cluster.is_shifting(request) {
            return self.turn_away(out, Refused::Shifting);
        }
        match request.spec.run {
            Run::Slot(run) => match self.one_vnode(request) {
                // Any key may be asked for where one node has them all.
                Some(vnode) if self.looks_at_all(request, vnode) => {
                    self.execute_crossing(batch, request, out, reply_to)
                }
                Some(vnode) => {
                    self.execute_at(batch, Task { request, vnode, run }, 0, out, reply_to)
                }
                None if request.key_places().is_empty() => {
                    self.run_keyless(batch, request, run, out)
                }
                None => self.execute_crossing(batch, request, out, reply_to),
            },
            Run::Together(what) => match self.home_of(request) {
                Ok(Some(vnode)) => {
                    self.execute_at(batch, Task { request, vnode, run: HELD }, 0, out, reply_to)
                }
                // Without keys nothing is on disk, and nothing changes.
                Ok(None) => {
                    let mark = out.bytes.len();
                    match self.run_together(batch, request, what, out) {
                        Ok(()) => self.answer(batch, mark, out, reply_to),
                        Err(_) => refuse(out, "ERR a script without keys needs none"),
                    }
                }
                Err(why) => refuse(out, why),
            },
            Run::Each { .. } if self.is_atomic_write(request) => {
                self.execute_crossing(batch, request, out, reply_to)
            }
            Run::Each { stride, merge, part } => {
                self.execute_each(batch, request, stride, merge, part, out, reply_to)
            }
            Run::Everywhere(whole) => self.execute_everywhere(batch, request, whole, out, reply_to),
            Run::Mend(_) | Run::Session(_) => {
                unreachable!("{} is run by the node or the session", request.spec.name)
            }
        }
    }

    /// The vnode of a request all of whose keys lie in one slot of one ring.
    pub(super) fn one_vnode(&self, request: &Request<'_>) -> Option<VnodeId> {
        // A row of the table always knows where its keys are.
        let mut keys = request.spec.keys_of(request.args).ok()?.into_iter();
        let first = keys.next()?;
        let known = request.slot.filter(|_| first == 1);
        let slot = known.unwrap_or_else(|| slot_of(request.args[first]));
        let vnode = self.cluster.vnode_at(request.args[first], slot);
        let is_there = |key| slot_of(key) == slot && self.cluster.vnode_at(key, slot) == vnode;
        keys.all(|place| is_there(request.args[place])).then_some(vnode)
    }

    /// Runs a request that miscounts its keys, so that nobody knows where they lie: what it is
    /// answered is an error.
    pub(super) fn run_keyless(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        run: Keyed,
        out: &mut Reply,
    ) -> Outcome {
        let (now, random) = (batch.now, batch.random.u64(..));
        let (args, views) = (request.args, &Nowhere);
        let (mut changes, told) = (SmallVec::new(), &mut Vec::new());
        run(&mut Call { args, now, random, views, reply: out, changes: &mut changes, told });
        assert!(changes.is_empty(), "{} counts its keys before it looks", request.spec.name);
        Outcome::Replied(FwdStatus::NotRun)
    }

    pub(super) fn execute_at(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let Task { request, vnode, .. } = task;
        match self.cluster.admission_for(request).of_client(vnode, &request.wish()) {
            fate if fate == Fate::Refused(Refused::Awaited)
                || matches!(fate, Fate::Here | Fate::Forward { stands_in: false, .. })
                    && self.others_await(vnode) =>
            {
                self.await_coordinator(batch, task, flags, reply_to())
            }
            Fate::Here => self.coordinate(batch, task, out, reply_to),
            Fate::Read => {
                let once = |batch: &mut Batch, out: &mut Reply| {
                    self.run_read(batch, task, out).map(|()| DONE)
                };
                self.run_or_park(batch, task, out, reply_to, once)
            }
            Fate::Forward { to, stands_in: false } => {
                if self.cluster.holds_all() {
                    return self.hold_or_forward(batch, task, to, flags, reply_to());
                }
                self.forward(batch, request, Some(vnode), to, flags, reply_to)
            }
            Fate::Forward { to, stands_in: true } => {
                self.forward(batch, request, None, to, flags | FWD_STAND_IN, reply_to)
            }
            Fate::Refused(refused) => self.turn_away(out, refused),
        }
    }

    /// Says why nothing was done, and counts it.
    pub(super) fn turn_away(&self, out: &mut Reply, refused: Refused) -> Outcome {
        match refused {
            Refused::Nobody if !self.cluster.agreement.fits() => {
                return self.cluster_down(
                    out,
                    "CLUSTERDOWN this node was started with other settings than its peers (see its \
                     log), nothing was done",
                );
            }
            Refused::Nobody => self.metrics.clusterdown.bump(),
            Refused::Awaited | Refused::Changing | Refused::Shifting => {
                self.metrics.tryagain.bump()
            }
            Refused::Full | Refused::NoQuorum(_) => self.metrics.noquorum.bump(),
            Refused::Contract(_) => {}
        }
        refuse(out, refused.to_string())
    }

    pub(super) fn cluster_down(&self, out: &mut Reply, text: &str) -> Outcome {
        self.metrics.clusterdown.bump();
        refuse(out, text)
    }

    /// Coordinates a request for keys of one vnode, which this node holds, or for whose replicas it
    /// stands in.
    pub(in crate::node) fn coordinate(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        if task.request.spec.flags.has(Flag::Blocking) {
            return self.coordinate_blocking(batch, task, out, reply_to);
        }
        self.coordinate_now(batch, task, out, reply_to)
    }

    /// The same, and never waits for a key to change.
    pub(super) fn coordinate_now(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        // What waits for a key came as it is; all else that crosses vnodes is a unit by now.
        if task.request.spec.flags.has(Flag::Blocking) && self.is_crossing(task.request) {
            return self.coordinate_crossing(batch, task, out, reply_to);
        }
        // Shared by what runs now and what may be parked; only one of them takes it.
        let reply_to = std::cell::Cell::new(Some(reply_to));
        let take = || reply_to.take().expect("who asked is named once")();
        let once =
            |batch: &mut Batch, out: &mut Reply| self.coordinate_once(batch, task, out, take);
        self.run_or_park(batch, task, out, take, once)
    }

    /// Runs a request that was parked, if this node still may.
    pub(super) fn run_again(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Result<Outcome, Missed> {
        let Task { request, vnode, .. } = task;
        match self.cluster.admission_for(request).again(vnode, &request.wish()) {
            Fate::Read => self.run_read(batch, task, out).map(|()| DONE),
            Fate::Refused(refused) => Ok(self.turn_away(out, refused)),
            Fate::Forward { to, stands_in: false } => {
                let part = if let Run::Each { .. } = request.spec.run { FWD_PART } else { 0 };
                Ok(self.forward(batch, request, Some(vnode), to, part, reply_to))
            }
            Fate::Here | Fate::Forward { .. } => self.coordinate_once(batch, task, out, reply_to),
        }
    }

    /// `Err`: values that are on disk are needed first; nothing was done or written.
    fn coordinate_once(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Result<Outcome, Missed> {
        let Task { request, vnode, .. } = task;
        if let Some(refused) = self.cannot_serve(request, vnode, batch.now, out) {
            return Ok(refused);
        }
        let is_unsettled = |vnode| self.cluster.unsettled.contains(vnode);
        let may_lack = || self.engine.any_home(request, vnode, is_unsettled);
        let ask = match self.cluster.admission_for(request).ask(vnode, &request.wish(), may_lack) {
            Ok(ask) => ask,
            Err(refused) => return Ok(self.turn_away(out, refused)),
        };
        if ask.must_ask(request.writes()) {
            let reply_to = match self.asks_lightly(task, &ask) {
                Some(peer) => match self.begin_light(batch, task, &ask, peer, out, reply_to)? {
                    Ok(outcome) => return Ok(outcome),
                    Err(reply_to) => reply_to,
                },
                None => {
                    self.all_warm(request, vnode, batch.now)?;
                    reply_to()
                }
            };
            return Ok(self.begin_quorum(batch, task, &ask, reply_to));
        }
        if request.writes() {
            return self.run_write(batch, task, &ask, out, reply_to);
        }
        self.run_read(batch, task, out).map(|()| DONE)
    }

    /// Whether this node's engine cannot carry out a write now; tells nobody.
    pub(super) fn must_refuse(&self, request: &Request<'_>, vnode: VnodeId, now: UnixMs) -> bool {
        self.engine.damaged.contains(vnode)
            || self.engine.refusal(request.spec.flags, now).is_some()
            || self.engine.is_too_large(request, vnode, now)
    }

    /// Why this node's engine cannot carry out a request now, if so.
    fn cannot_serve(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
        out: &mut Reply,
    ) -> Option<Outcome> {
        if self.cluster.is_shifting(request) {
            return Some(self.turn_away(out, Refused::Shifting));
        }
        let mut damaged = None;
        let is_damaged = |vnode| {
            damaged = self.engine.damaged.contains(vnode).then_some(vnode);
            damaged.is_some()
        };
        if self.engine.any_home(request, vnode, is_damaged)
            && let Some(vnode) = damaged
        {
            let text = format!(
                "CLUSTERDOWN vnode {} lost records in this node's log and no replica can restore \
                 them: see `kvorum log verify` and --accept-damage, nothing was done",
                vnode.0
            );
            return Some(self.cluster_down(out, &text));
        }
        if !request.writes() {
            return None;
        }
        if !self.cluster.admission_for(request).may_keep(vnode) {
            return Some(self.turn_away(out, Refused::Full));
        }
        let mut refusal = self.engine.write_refusal(request.spec.flags, now);
        if refusal.is_none() && self.engine.is_too_large(request, vnode, now) {
            self.metrics.oom.bump();
            refusal = Some(Refusal::Oom);
        }
        let refusal = refusal?;
        Some(match request.spec.run {
            Run::Together(Together::Exec) => {
                let text = format!("EXECABORT Transaction discarded because of: {refusal}");
                refuse(out, text)
            }
            _ => refuse(out, refusal.to_string()),
        })
    }

    /// `Err`: the keys whose values are on disk.
    fn all_warm(&self, request: &Request<'_>, vnode: VnodeId, now: UnixMs) -> Result<(), Missed> {
        if warms_on_demand(request) {
            return Ok(());
        }
        let cold = self.engine.cold_among(self.engine.homes(request, vnode), now);
        if cold.is_empty() { Ok(()) } else { Err(cold) }
    }

    /// `Err`: what it needs and is on disk; nothing was written.
    pub(super) fn run_read(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), Missed> {
        let Task { request, vnode, run } = task;
        let (now, random) = (batch.now, batch.random.u64(..));
        let mark = out.bytes.len();
        let notes_missing = batch.notices.wanted.has(Class::Miss);
        let _looks = request.looks();
        let missed = self.engine.store.read(vnode, now, |keys| {
            let (mut changes, told) = (SmallVec::new(), &mut Vec::new());
            let args = request.args;
            let counted = Counted::new(keys, batch.looked, notes_missing);
            let views = &counted;
            run(&mut Call { args, now, random, views, reply: out, changes: &mut changes, told });
            let looked = counted.looked();
            debug_assert!(changes.is_empty(), "{} reads", request.spec.name);
            let missed = keys.missing();
            if missed.is_empty() {
                batch.looked = looked;
                for key in counted.missing() {
                    batch.notices.tell(Class::Miss, "keymiss", &key);
                }
            }
            missed
        });
        if !missed.is_empty() {
            out.bytes.truncate(mark);
            return Err(missed);
        }
        self.engine.note(batch, vnode);
        Ok(())
    }

    /// Runs a command under the vnode's lock and leaves its records in `batch.records`. `Err`:
    /// what it needs and is on disk; nothing was done or written.
    pub(super) fn run_here(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), Missed> {
        let _looks = task.request.looks();
        if let Some(ran) = self.run_beside(batch, task, out) {
            return ran;
        }
        if let Run::Together(what) = task.request.spec.run {
            return self.run_together(batch, task.request, what, out);
        }
        let Task { request, vnode, run } = task;
        let (now, random) = (batch.now, batch.random.u64(..));
        let records = &mut batch.records;
        records.clear();
        let mut writing = self.writing(vnode, run, records, &mut batch.notices);
        let missed = self
            .engine
            .store
            .write(vnode, now, |keys| writing.run(keys, request.args, now, random, out));
        let changed = writing.changed;
        if !missed.is_empty() {
            return Err(missed);
        }
        self.note_changed(batch, changed.iter().map(Vec::as_slice));
        self.engine.note(batch, vnode);
        Ok(())
    }

    /// Counts a write that was run with these stand-ins.
    fn count_stand_ins(&self, vnode: VnodeId, stand_ins: &[StandIn]) {
        if !stand_ins.is_empty() {
            self.metrics.sloppy_writes.bump();
        }
        if !self.cluster.routes.holds(vnode, self.cluster.routes.me()) {
            self.metrics.blind_writes.bump();
        }
    }

    fn run_write(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        ask: &Ask,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Result<Outcome, Missed> {
        let (mark, vnode) = (out.bytes.len(), task.vnode);
        self.run_here(batch, task, out)?;
        batch.has_run = true;
        if batch.records.ends.is_empty() {
            return Ok(self.answer(batch, mark, out, reply_to));
        }
        self.count_stand_ins(vnode, &ask.stand_ins);
        if ask.effective.w <= 1 && !self.cluster.routes.moves() {
            self.replicate(batch, vnode, &[], None, 1);
            return Ok(self.answer(batch, mark, out, reply_to));
        }
        let reply = SmallVec::from_slice(&out.bytes[mark..]);
        out.bytes.truncate(mark);
        let reply_to = self.speaking(batch, reply_to());
        self.await_nodes(batch, vnode, ask, reply_to, reply);
        Ok(Outcome::Pending)
    }

    /// Sends the records of the last run to the other replicas and to stand-ins; the reply waits
    /// until W nodes have them, this one among them.
    pub(super) fn await_nodes(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        ask: &Ask,
        reply_to: ReplyTo,
        reply: ReplyBytes,
    ) {
        let nth = batch.awaited.len();
        let (candidates, holders) =
            self.replicate(batch, vnode, &ask.stand_ins, Some(Waiter::Fresh(nth)), ask.effective.w);
        let deadline = self.deadline(batch.now, batch.records.bytes.len());
        match self.cluster.routes.tally(holders, candidates, ask.effective.w, ask.usual) {
            Some(tally) => batch.awaited.push(Awaited { tally, reply_to, reply, deadline }),
            None => {
                // Its number is the next one's: no copy of this write may count for that.
                let is_other = |wait: &Wait| !matches!(wait.waiter, Waiter::Fresh(at) if at == nth);
                for peer in 0..batch.outgoing.len() as PeerIndex {
                    batch.to(peer).waits.retain(is_other);
                }
                batch.settle(reply_to, FwdStatus::Ok, reply);
            }
        }
    }

    /// Sends the records of the last run to every other replica, or into its backlog while there
    /// is no link, and to the stand-ins. Those that count, by their places, are the answer; each is
    /// told to `waiter`. Those who are needed for W copies, and one at the least, are sent them at once, the
    /// others soon.
    pub(in crate::node) fn replicate(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        stand_ins: &[StandIn],
        waiter: Option<Waiter>,
        w: u8,
    ) -> (u16, &Holders) {
        let (mut candidates, holders) = (0, self.cluster.routes.holders(vnode));
        let first = self.cluster.routes.first_to_hold(vnode, usize::from(w.max(2) - 1));
        let (outgoing, records) = (&mut batch.outgoing, &batch.records);
        let is_here = records.ends.len() <= 1 && !records.is_of_unit;
        // What is no part of a unit any more goes where its key lies.
        let home = |record: &[u8]| match decode_key(record) {
            Ok(key) => self.cluster.vnode_of(key),
            Err(_) => vnode,
        };
        self.cluster.routes.recipients(holders, stand_ins).for_each(
            |Recipient { place, peer, counts }| {
                let outgoing = outgoing.to(peer);
                for record in records.iter() {
                    if is_unit(record) && !self.links.has_units(peer) {
                        let parts = decode_unit(record).and_then(Result::ok).unwrap_or_default();
                        parts.into_iter().for_each(|part| outgoing.replicate(home(part), part));
                        continue;
                    }
                    outgoing.replicate(if is_here { vnode } else { home(record) }, record);
                }
                outgoing.is_awaited |= first.contains(&peer) || !stand_ins.is_empty();
                if counts {
                    candidates |= 1 << place;
                    if let Some(waiter) = waiter {
                        outgoing.waits.push(Wait { nth: outgoing.reps, waiter, place });
                    }
                }
            },
        );
        (candidates, holders)
    }

    /// Hands a request to the node that coordinates it. Once its bytes have left, it is never
    /// tried again elsewhere, unless it reads keys of `around` and another replica of them may run it.
    pub(super) fn forward(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        around: Option<VnodeId>,
        peer: PeerIndex,
        flags: u8,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let writes = request.writes();
        let (reply_to, abroad) = (reply_to(), Abroad::of(request));
        batch.is_put_off |= reply_to.is_whole() && self.channels.knows(peer);
        if let Some(origin) = reply_to.peer().filter(|_| self.is_script(request)) {
            self.channels.lose_script_reads(batch, origin);
        }
        encode_request(request.args, &mut batch.records.bytes);
        if batch.records.bytes.len() > FORWARD_SIZE_MAX {
            batch.settle(reply_to, FwdStatus::NotRun, ReplyBytes::from_slice(TOO_LONG));
            return Outcome::Pending;
        }
        // Who waits for a key is given no deadline: its end is told when it comes.
        let size = batch.records.bytes.len();
        let patience_ms = if abroad.is_some() { 0 } else { self.patience_ms(request, size) };
        let deadline = match abroad {
            Some(_) => FOREVER,
            None if self.may_be_silent(request) => UnixMs(batch.now.0 + LONG_MS_MAX),
            None => UnixMs(batch.now.0 + u64::from(patience_ms)),
        };
        let detour = around.and_then(|vnode| self.detour(batch, request, vnode, flags));
        let may_go_around = detour.as_ref().is_some_and(|detour| detour.quorum.strict());
        let id = {
            let mut forwards = self.inflight.forwards.lock();
            if writes && self.inflight.is_parting.load(Ordering::Relaxed) {
                drop(forwards);
                self.metrics.clusterdown.bump();
                batch.settle(reply_to, FwdStatus::NotRun, ReplyBytes::from_slice(PARTING));
                return Outcome::Pending;
            }
            let waiter = abroad.is_some().then(|| session_of(&reply_to)).flatten();
            let id =
                forwards.insert(Forwarded { reply_to, peer, writes, deadline, abroad, detour });
            if let Some(ending) = waiter.and_then(|replies| replies.wait_at(WaitsAt::There(id)))
                && let Some(forward) = forwards.find(id)
            {
                // The other node is told with the next tick, and until it answers.
                forward.end(ending, self.deadline(batch.now, 0));
            }
            id
        };
        if may_go_around {
            batch.forwards.begun.push(id);
        }
        let mut flags = flags;
        if request.protocol == Protocol::Resp3 {
            flags |= FWD_RESP3;
        }
        if request.readonly {
            flags |= FWD_READONLY;
        }
        if request.asked.r.is_some() {
            flags |= FWD_ASKED_R;
        }
        if request.asked.w.is_some() {
            flags |= FWD_ASKED_W;
        }
        let is_untouched = !request.touches && self.channels.knows(peer);
        let message = Message::Fwd {
            id: id.number(),
            flags,
            r: request.asked.r.unwrap_or(0) | if is_untouched { FWD_UNTOUCHED } else { 0 },
            w: request.asked.w.unwrap_or(0),
            deadline_ms: patience_ms,
            request: &batch.records.bytes,
        };
        batch.outgoing.to(peer).send(&message);
        self.metrics.forwarded.bump();
        Outcome::Pending
    }

    #[expect(clippy::too_many_arguments, reason = "the whole of a request's fate in one call")]
    fn execute_each(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        stride: usize,
        merge: Merge,
        part: Keyed,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let name = request.args[0];
        let parts = request.args[1..].chunks_exact(stride);
        if !parts.remainder().is_empty() {
            return refuse(
                out,
                format!("ERR wrong number of arguments for '{}' command", request.spec.name),
            );
        }
        let count = parts.len();
        // The keys lie in far-apart lines of memory.
        let slots = self.approach(parts.clone().map(|keyed| keyed[0]), request.writes());
        let is_alone = self.is_alone(batch);
        let put = if is_alone { self.put_each(batch, request, &slots) } else { 0 };
        if put > 0 && put == count {
            out.ok();
            return Outcome::Replied(FwdStatus::Ok);
        }
        let mut gathering: Option<Arc<Gathering>> = None;
        let mut reply_to = Some(reply_to);
        let mut scratch = Reply::new(request.protocol);
        scratch.bytes.reserve(PART_REPLY_SIZE * count);
        let mut ends: SmallVec<[(usize, FwdStatus); 16]> = SmallVec::new();
        let rule = Rule::Merge(merge);
        for _ in 0..put {
            scratch.ok();
            ends.push((scratch.bytes.len(), FwdStatus::Ok));
        }
        for ((index, keyed), &slot) in parts.enumerate().zip(&slots).skip(put) {
            let mut args: SmallVec<[&[u8]; 3]> = smallvec![name];
            args.extend_from_slice(keyed);
            let request = Request { args: &args, slot: Some(slot), ..*request };
            let vnode = self.cluster.vnode_at(keyed[0], slot);
            let mark = scratch.bytes.len();
            if is_alone && self.run_at_once(batch, &request, vnode, part, &mut scratch) {
                ends.push((scratch.bytes.len(), FwdStatus::Ok));
                continue;
            }
            // What misses a value on disk has done nothing, and takes the long way.
            if self.decides_alone(&request, vnode, batch.now)
                && self
                    .run_here(batch, Task { request: &request, vnode, run: part }, &mut scratch)
                    .is_ok()
            {
                self.replicate(batch, vnode, &[], None, 1);
                ends.push((scratch.bytes.len(), FwdStatus::Ok));
                continue;
            }
            let gathering = &mut gathering;
            let later = || {
                let whole = gathering.get_or_insert_with(|| {
                    let reply_to = reply_to.take().expect("a gathering begins once")();
                    let writes = request.writes();
                    Arc::new(Gathering::new(rule, request.protocol, writes, count, reply_to))
                });
                ReplyTo::Part { gathering: whole.clone(), index }
            };
            let outcome = self.execute_at(
                batch,
                Task { request: &request, vnode, run: part },
                FWD_PART,
                &mut scratch,
                later,
            );
            match outcome {
                Outcome::Replied(status) => ends.push((scratch.bytes.len(), status)),
                Outcome::Pending => {
                    scratch.bytes.truncate(mark);
                    ends.push((mark, FwdStatus::Uncertain));
                }
            }
        }
        let parts = ends.iter().scan(0, |start, &(end, status)| {
            let bytes = &scratch.bytes[*start..end];
            *start = end;
            Some((status, bytes))
        });
        match gathering {
            Some(whole) => {
                for (index, (status, bytes)) in parts.enumerate() {
                    if !bytes.is_empty() {
                        let reply_to = ReplyTo::Part { gathering: whole.clone(), index };
                        batch.settle(reply_to, status, SmallVec::from_slice(bytes));
                    }
                }
                Outcome::Pending
            }
            None => {
                let whole = Gathering::settled(rule, request.protocol, request.writes(), parts);
                out.bytes.extend_from_slice(&whole.1);
                Outcome::Replied(whole.0)
            }
        }
    }
}

/// Writes a request as RESP.
fn encode_request(args: &[&[u8]], out: &mut bytes::BytesMut) {
    out.clear();
    let mut request = Reply { bytes: std::mem::take(out), protocol: Protocol::Resp2 };
    request.array(args.len());
    args.iter().for_each(|arg| request.bulk(arg));
    *out = request.bytes;
}
