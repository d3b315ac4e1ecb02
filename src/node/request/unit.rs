//! Units: several commands that run as one step ([`crate::command::unit`]).
//!
//! ```text
//!  values on disk? ─► warm, begin again
//!         │ no
//!  lock all vnodes ─► watched keys unchanged? ─► run each on what the one before left ─► one record
//! ```
//!
//! What no argument told of and is on disk is read while all is held: what was done is not undone.

use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use smallvec::SmallVec;

use crate::base::events::Class;
use crate::base::hash::Digest;
use crate::base::id::{Actor, VnodeId};
use crate::base::limits::PEER_FRAME_SIZE_MAX;
use crate::base::time::UnixMs;
use crate::command::key::sort::{leaves_slot, looks_elsewhere};
use crate::command::row::does::{Own, Together};
use crate::command::row::event::Asked;
use crate::command::row::fault::RINGS;
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Call, Keyed, Run, Spec};
use crate::command::table::named_by;
use crate::command::unit::rows::{ONE, ONE_GROWS, on_its_way};
use crate::command::unit::{self, Step};
use crate::coordinator::contract::Quorum;
use crate::node::task::batch::{Batch, PeerIndex, Records, ReplyTo};
use crate::node::task::gather::{Gathering, Rule};
use crate::node::task::looked::{Counted, Looked};
use crate::node::task::notices::Notices;
use crate::node::task::posts::Said;
use crate::node::task::shown::Slow;
use crate::node::task::{Missed, Outcome, Request, Task, keys_of, refuse};
use crate::peer::message::FwdStatus;
use crate::resp::reply::Reply;
use crate::ring::side::Ring;
use crate::storage::store::touching::Touching;
use crate::storage::store::unit::Unit;
use crate::value::view::Views;

use super::Requests;

/// The function of a task whose request runs while all its keys are held.
pub(in crate::node) const HELD: Keyed = |_| unreachable!("a unit is no function of views");

/// A unit changes no more once its frames have so many bytes: they go to the log and to peers in one piece.
pub(super) const SIZE_MAX: usize = PEER_FRAME_SIZE_MAX / 4;

/// What is answered where keys lie in several slots.
const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";

/// What is answered where a unit would need more than one lane.
const LANES: &str = "CROSSSLOT the keys lie in several lanes of this node's log, which a crash may tear apart: use \
                     hash tags, or a folder made with --lanes 1";

/// What runs commands while all their keys are held.
pub(super) struct Steps<'r, 'u> {
    pub(super) requests: &'r Requests,
    /// Where all its keys lie.
    ring: Ring,
    /// Whether this node coordinates all keys of that ring, and no other unit runs there.
    pub(super) has_all: bool,
    /// What it was admitted by.
    quorum: Quorum,
    /// Whether memory was full before: to make room takes locks of its own.
    pub(super) is_full: bool,
    pub(super) unit: &'r mut Unit<'u>,
    records: &'r mut Records,
    changed: SmallVec<[Vec<u8>; 1]>,
    pub(super) said: &'r mut Vec<Said>,
    pub(super) notices: &'r mut Notices,
    /// Whether all keys of a vnode were deleted at once, which makes no record.
    pub(super) is_cleared: bool,
    pub(super) random: &'r mut fastrand::Rng,
    actor: Actor,
    is_replica: bool,
    pub(super) now: UnixMs,
    /// The peer whose client asks; none: this node's.
    pub(super) asks: Option<PeerIndex>,
    /// Its commands are told of that take so long.
    pub(super) slower_than: Option<Duration>,
    pub(super) slow: &'r mut Vec<Slow>,
}

impl Requests {
    /// Whether one node coordinates all keys that there are, so that any of them may be changed together.
    pub fn is_together(&self) -> bool {
        self.cluster.routes.is_together() && !self.cluster.homes().uses_sides()
    }

    /// Whether one node coordinates these vnodes, which are in order; `Err` says why not.
    fn check_together(&self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        let homes = self.cluster.homes();
        match *vnodes {
            [first, .., last] if homes.ring_at(first) != homes.ring_at(last) => Err(RINGS),
            [first, ..] if !self.cluster.is_together_at(first) => Err(CROSSSLOT),
            _ => Ok(()),
        }
    }

    /// Records that a request over several slots of these vnodes is served, which the layout
    /// `spread` would reject.
    fn note_cross_slot(&self, vnodes: &[VnodeId]) {
        if vnodes.first().is_some_and(|vnode| vnode.0 < self.cluster.routes.main_vnodes()) {
            self.cluster.require_together();
        }
    }

    /// Whether a request may look at keys that it does not name, and finds them.
    pub(super) fn looks_at_all(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        request.spec.flags.has(Flag::Movablekeys)
            && looks_elsewhere(request.spec, request.args)
            && self.cluster.is_together_at(vnode)
    }

    /// Whether a unit may change these vnodes. Of several lanes a power cut may take more of one than of
    /// another: other nodes bring that back, if there are any.
    pub(super) fn may_unite(&self, vnodes: &[VnodeId]) -> bool {
        self.cluster.routes.members() > 1 || self.engine.store.is_one_lane(vnodes)
    }

    /// The vnodes of a request's keys, each once and in order.
    pub(super) fn vnodes_of(&self, request: &Request<'_>) -> SmallVec<[VnodeId; 4]> {
        each_once(keys_of(request).map(|key| self.cluster.vnode_of(key)))
    }

    /// The vnode that speaks for all keys of a request, none if it has no keys; `Err` says what is wrong
    /// with them.
    pub(in crate::node) fn home_of(
        &self,
        request: &Request<'_>,
    ) -> Result<Option<VnodeId>, &'static str> {
        if let Some(vnode) = self.one_vnode(request) {
            return Ok(Some(vnode));
        }
        let vnodes = self.vnodes_of(request);
        self.check_together(&vnodes)?;
        self.note_cross_slot(&vnodes);
        match vnodes.first() {
            Some(_) if !self.may_unite(&vnodes) => Err(LANES),
            // It may touch keys that nobody told of.
            None if self.cluster.routes.is_together() => Ok(Some(VnodeId(0))),
            first => Ok(first.copied()),
        }
    }

    /// Whether a command that is otherwise split by key runs as a unit. It is still split if it is
    /// too large for one, or if no replica is reachable: fallback replicas take only single keys.
    pub(super) fn is_atomic_write(&self, request: &Request<'_>) -> bool {
        let routes = &self.cluster.routes;
        let runs_units = |peer| peer == routes.me() || self.links.has_units(peer);
        request.spec.writes_one_slot(request.args)
            && request.size() <= SIZE_MAX
            && self
                .one_vnode(request)
                .and_then(|vnode| routes.standing(vnode).coordinator)
                .is_some_and(runs_units)
    }

    /// Runs a command as a unit. If its keys lie in several slots, one node must coordinate them all.
    pub(super) fn execute_crossing(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        if request.spec.flags.has(Flag::Blocking) {
            let vnodes = self.vnodes_of(request);
            if let Err(why) = self.check_together(&vnodes) {
                return refuse(out, why);
            }
            self.note_cross_slot(&vnodes);
            let (Run::Slot(run), Some(key)) = (request.spec.run, keys_of(request).next()) else {
                unreachable!("{} waits for keys", request.spec.name)
            };
            let task = Task { request, vnode: self.cluster.vnode_of(key), run };
            return self.execute_at(batch, task, 0, out, reply_to);
        }
        self.as_unit(request, |request| match self.home_of(request) {
            Ok(vnode) => {
                let vnode = vnode.expect("it has keys");
                let task = Task { request, vnode, run: HELD };
                self.execute_at(batch, task, 0, out, reply_to)
            }
            Err(why) => refuse(out, why),
        })
    }

    /// Coordinates a request that waits for keys of several vnodes, and does not wait.
    pub(super) fn coordinate_crossing(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        self.as_unit(task.request, |request| match self.home_of(request) {
            Ok(_) => self.coordinate_now(batch, Task { request, run: HELD, ..task }, out, reply_to),
            Err(why) => refuse(out, why),
        })
    }

    /// Whether the keys of a request lie in several vnodes.
    pub(super) fn is_crossing(&self, request: &Request<'_>) -> bool {
        let mut vnodes = keys_of(request).map(|key| self.cluster.vnode_of(key));
        let first = vnodes.next();
        vnodes.any(|vnode| Some(vnode) != first)
    }

    /// Does something with a request as a unit of one command.
    pub(super) fn as_unit<T>(
        &self,
        request: &Request<'_>,
        act: impl FnOnce(&Request<'_>) -> T,
    ) -> T {
        let grows = request.spec.flags.has(Flag::Denyoom);
        let spec = if grows { &ONE_GROWS } else { &ONE };
        let keys: Vec<&[u8]> = keys_of(request).collect();
        let (count, length) = (keys.len().to_string(), request.args.len().to_string());
        let mut args: Vec<&[u8]> = Vec::new();
        args.extend([spec.name.as_bytes(), count.as_bytes()]);
        args.extend(keys);
        args.extend([&b"0"[..], length.as_bytes()]);
        args.extend_from_slice(request.args);
        act(&Request { spec, args: &args, slot: None, ..*request })
    }

    /// Waits until no other unit runs that may touch any key.
    fn alone(&self) -> MutexGuard<'_, ()> {
        self.engine.store.patiently(|| self.one_unit.try_lock(), || self.one_unit.lock())
    }

    /// The same where it matters: who holds one vnode and waits for another must be alone in that.
    pub(super) fn alone_in(&self, vnodes: &[VnodeId]) -> Option<MutexGuard<'_, ()>> {
        (vnodes.len() > 1).then(|| self.alone())
    }

    /// Runs a request that holds all its keys, and leaves its records in `batch.records`. `Err`: what it
    /// needs and is on disk; nothing was done or written.
    pub(super) fn run_together(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: Together,
        out: &mut Reply,
    ) -> Result<(), Missed> {
        let mut vnodes = self.vnodes_of(request);
        let (now, mark, store) = (batch.now, out.bytes.len(), &self.engine.store);
        batch.records.clear();
        batch.said.clear();
        batch.slow.clear();
        let homes = keys_of(request).map(|key| (self.cluster.vnode_of(key), key));
        let cold = self.engine.cold_among(homes, now);
        if !cold.is_empty() && what != Together::Watch && !warms_on_demand(request) {
            return Err(cold);
        }
        let home = vnodes.first().copied().unwrap_or(VnodeId(0));
        let (ring, has_all) =
            (self.cluster.homes().ring_at(home), self.cluster.is_together_at(home));
        let is_script = !matches!(what, Together::Exec | Together::One | Together::Watch);
        let is_full = is_script && !store.has_room(now);
        let is_exec = what == Together::Exec;
        // In a side ring that is one vnode, whose lock is enough.
        let _one = (has_all && ring.is_none()).then(|| self.alone());
        let held = vnodes.clone();
        let changed = store.unit(&held, now, |unit| {
            if what == Together::Watch {
                watch(unit, request, out);
                let missed = unit.missing();
                if missed.is_empty() {
                    return Ok(SmallVec::new());
                }
                out.bytes.truncate(mark);
                return Err(missed);
            }
            if has_all {
                unit.see_all();
            }
            let mut steps = Steps {
                requests: self,
                ring,
                has_all,
                quorum: self.cluster.quorum_for(request),
                is_full,
                unit,
                records: &mut batch.records,
                changed: SmallVec::new(),
                said: &mut batch.said,
                notices: &mut batch.notices,
                is_cleared: false,
                random: &mut batch.random,
                actor: self.engine.actor(),
                is_replica: vnodes
                    .iter()
                    .all(|&vnode| self.cluster.routes.holds(vnode, self.cluster.routes.me())),
                now,
                asks: batch.asker,
                slower_than: is_exec.then(|| self.channels.slower_than(batch.asker)).flatten(),
                slow: &mut batch.slow,
            };
            match what {
                Together::One => steps.one(request.args, out),
                Together::Exec | Together::Watch => steps.exec(request.args, out),
                _ => steps.play_one(what, request.args, out),
            }
            vnodes = steps.unit.vnodes().collect();
            Ok(steps.changed)
        })?;
        self.conclude_unit(batch, &vnodes, &changed);
        Ok(())
    }

    /// What a unit did in these vnodes leaves as one change.
    pub(super) fn conclude_unit(&self, batch: &mut Batch, vnodes: &[VnodeId], changed: &[Vec<u8>]) {
        // It may have taken long: replicas are given their time from now on.
        (batch.now, batch.moment) = (batch.now.max(crate::node::now()), self.cluster.moment());
        batch.records.is_of_unit = true;
        if self.cluster.routes.members() > 1 {
            batch.records.unite();
        }
        self.note_changed(batch, changed.iter().map(Vec::as_slice));
        vnodes.iter().for_each(|&vnode| self.engine.note(batch, vnode));
    }
}

/// Whether a request is a unit of one MSET, DEL or UNLINK. Those rarely need the old values, which
/// together may not fit in memory, so they are not loaded beforehand.
pub(super) fn warms_on_demand(request: &Request<'_>) -> bool {
    let is_split = |step: &Step<'_>| match step {
        Step::Run(args) => named_by(args).is_ok_and(|spec| matches!(spec.run, Run::Each { .. })),
        Step::Replied(_) => false,
    };
    matches!(request.spec.run, Run::Together(Together::One))
        && unit::Unit::read(request.args).is_some_and(|unit| unit.steps.iter().all(is_split))
}

/// These vnodes, each once and in order, as their locks are taken.
pub(super) fn each_once(vnodes: impl Iterator<Item = VnodeId>) -> SmallVec<[VnodeId; 4]> {
    let mut vnodes: SmallVec<[VnodeId; 4]> = vnodes.collect();
    vnodes.sort_unstable();
    vnodes.dedup();
    vnodes
}

/// What a key holds, to be told from what it holds later. One that is not there holds nothing, whatever is
/// remembered of it.
fn digest(unit: &Unit<'_>, key: &[u8]) -> Digest {
    match unit.view(key) {
        Some(_) => unit.read(key).map_or(Digest::NONE, |keys| keys.state_digest(key)),
        None => Digest::NONE,
    }
}

fn watch(unit: &Unit<'_>, request: &Request<'_>, out: &mut Reply) {
    let digests = keys_of(request).flat_map(|key| digest(unit, key).0.to_le_bytes());
    out.bulk(&digests.collect::<Vec<u8>>());
}

impl Steps<'_, '_> {
    /// Runs a unit's commands and writes the array of their replies; a null if a watched key has changed.
    fn exec(&mut self, args: &[&[u8]], out: &mut Reply) {
        let Some(unit::Unit { watched, steps }) = unit::Unit::read(args) else {
            return out.error("ERR this is no unit, nothing was done");
        };
        if watched.iter().any(|(key, before)| digest(self.unit, key) != *before) {
            return out.null_array();
        }
        out.array(steps.len());
        self.run_all(&steps, out);
    }

    /// Runs one command and writes its reply.
    fn one(&mut self, args: &[&[u8]], out: &mut Reply) {
        if let Some(unit) = unit::Unit::read(args) {
            self.run_all(&unit.steps, out);
        }
    }

    fn run_all(&mut self, steps: &[Step<'_>], out: &mut Reply) {
        for step in steps {
            match *step {
                Step::Replied(reply) => out.bytes.extend_from_slice(reply),
                // The session has looked at their number, and may have put something behind them.
                Step::Run(args) => match on_its_way(args[0]).map_or_else(|| named_by(args), Ok) {
                    Ok(spec) => {
                        let begun = self.slower_than.map(|_| Instant::now());
                        match spec.run {
                            Run::Together(what) => self.play_one(what, args, out),
                            Run::Everywhere(whole) => self.whole(whole, args, out),
                            _ => self.run(spec, args, out),
                        }
                        if let Some(begun) = begun {
                            self.note_slow(spec, args, begun);
                        }
                    }
                    Err(refusal) => refusal.write(args, out),
                },
            }
        }
    }

    /// Whether anything was changed.
    pub(super) fn has_written(&self) -> bool {
        self.is_cleared || !self.records.ends.is_empty()
    }

    /// Holds the keys of a command that nobody told of before.
    ///
    /// # Errors
    /// That cannot be; an error reply's text.
    pub(super) fn reach(&mut self, spec: &Spec, args: &[&[u8]]) -> Result<(), &'static str> {
        let cluster = &self.requests.cluster;
        let homes = cluster.homes();
        for place in spec.keys_of(args).into_iter().flatten() {
            if !homes.is_plain() {
                if homes.ring_at(cluster.vnode_of(args[place])) != self.ring {
                    return Err(
                        "ERR Script attempted to access a key of a keyspace with another N or LAYOUT",
                    );
                }
                if !homes.serves(args[place]) {
                    return Err(
                        "ERR Script attempted to access a key whose keyspace is just made or dropped",
                    );
                }
            }
            self.check_contract(cluster.quorum_of(args[place]))?;
            if self.unit.read(args[place]).is_some() {
                continue;
            }
            if !self.has_all {
                return Err("ERR Script attempted to access a non local key in a cluster node");
            }
            self.hold_too(&[self.requests.engine.store.vnode_of(args[place])])?;
        }
        Ok(())
    }

    /// Whether the unit asks for as many copies as its next keys do.
    ///
    /// # Errors
    /// It does not; an error reply's text.
    pub(super) fn check_contract(&self, quorum: Quorum) -> Result<(), &'static str> {
        match self.quorum.covers(quorum) {
            true => Ok(()),
            false => Err(
                "ERR Script attempted to access an undeclared key of a keyspace that asks for more copies",
            ),
        }
    }

    /// Holds more vnodes, where any may be held.
    pub(super) fn hold_too(&mut self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        let all: SmallVec<[VnodeId; 4]> =
            self.unit.vnodes().chain(vnodes.iter().copied()).collect();
        if !self.requests.may_unite(&all) {
            return Err(LANES);
        }
        self.requests.note_cross_slot(vnodes);
        vnodes.iter().for_each(|&vnode| self.unit.hold_too(vnode));
        Ok(())
    }

    /// Runs one command and writes its reply.
    pub(super) fn run(&mut self, spec: &'static Spec, args: &[&[u8]], out: &mut Reply) {
        let size_max = match spec.flags.has(Flag::Denyoom) {
            true => self.requests.engine.share(SIZE_MAX),
            false => SIZE_MAX,
        };
        if spec.flags.has(Flag::Write) && self.unit.size() > size_max {
            return out.error("ERR the transaction has changed too much: this command was not run");
        }
        if self.has_all
            && self.ring.is_none()
            && spec.flags.has(Flag::Movablekeys)
            && leaves_slot(spec, args)
        {
            self.requests.cluster.require_together();
        }
        let reads = !spec.flags.has(Flag::Write);
        let _looks = spec.is_touch().then(|| Touching::begin(true));
        match spec.run {
            Run::Slot(run) => self.step(run, reads, args, out),
            Run::Each { stride, merge, part } => {
                let (mut parts, mut ends) = (Reply::new(out.protocol), Vec::new());
                for keyed in args[1..].chunks_exact(stride) {
                    let mut part_args: SmallVec<[&[u8]; 3]> = SmallVec::from_slice(&args[..1]);
                    part_args.extend_from_slice(keyed);
                    self.step(part, reads, &part_args, &mut parts);
                    ends.push(parts.bytes.len());
                }
                let replies = ends.iter().scan(0, |start, &end| {
                    let bytes = &parts.bytes[*start..end];
                    *start = end;
                    Some((FwdStatus::Ok, bytes))
                });
                let writes = spec.flags.has(Flag::Write);
                let whole = Gathering::settled(Rule::Merge(merge), out.protocol, writes, replies);
                out.bytes.extend_from_slice(&whole.1);
            }
            Run::Session(Own::Pubsub(what)) => self.pubsub(what, args, out),
            Run::Session(_) | Run::Together(_) | Run::Everywhere(_) | Run::Mend(_) => {
                out.error(format!("ERR {} cannot run here", spec.name));
            }
        }
    }

    fn step(&mut self, run: Keyed, reads: bool, args: &[&[u8]], out: &mut Reply) {
        let (now, random, mark) = (self.now, self.random.u64(..), out.bytes.len());
        loop {
            let (mut changes, told) = (SmallVec::new(), &mut Vec::new());
            let notes = self.notices.wanted.has(Class::Miss) && reads;
            let counted = Counted::new(&*self.unit, Looked::default(), notes);
            let views: &dyn Views = if notes { &counted } else { &*self.unit };
            run(&mut Call { args, now, random, views, reply: out, changes: &mut changes, told });
            let absent = counted.missing();
            let beyond = self.unit.beyond();
            if !beyond.is_empty() {
                out.bytes.truncate(mark);
                match self.hold_too(&beyond) {
                    Ok(()) => continue,
                    Err(why) => return out.error(why),
                }
            }
            let mut missed = self.unit.missing();
            for (key, change, _) in &changes {
                if self.unit.keys_with(key).is_some_and(|keys| keys.lacks(key, change)) {
                    missed.push(key.to_vec());
                }
            }
            if missed.is_empty() {
                absent.iter().for_each(|key| self.notices.tell(Class::Miss, "keymiss", key));
                if !notes {
                    self.notices.tell_all(told);
                }
                return self.apply(&changes, mark, out);
            }
            out.bytes.truncate(mark);
            let warmed = missed.iter().try_for_each(|key| self.unit.warm(key));
            if let Err(why) = warmed {
                return out.error(format!("ERR the value is on disk and cannot be read: {why}"));
            }
        }
    }

    pub(super) fn apply(&mut self, changes: &[Asked<'_>], mark: usize, out: &mut Reply) {
        let mut one_before = None;
        for (key, change, events) in changes {
            let Some(mut keys) = self.unit.keys_with(key) else {
                out.bytes.truncate(mark);
                return out.error("CROSSSLOT a key that is not among those of the unit");
            };
            let ended = &self.requests.ended;
            let before = self.notices.is_on().then(|| self.notices.before(&keys, key, ended));
            let applied = match self.is_replica {
                true => keys.apply(key, change, self.actor, &mut self.records.bytes),
                false => keys.apply_blind(key, change, self.actor, &mut self.records.bytes),
            };
            if let Err(error) = applied {
                out.bytes.truncate(mark);
                return out.error(error.to_string());
            }
            self.records.mark();
            self.changed.push(key.to_vec());
            if let Some(before) = before {
                self.notices.changed(self.unit, (key, events), before, one_before, ended);
            }
            one_before = Some(*key);
        }
    }
}
