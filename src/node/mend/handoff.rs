//! What this node holds for replicas that are away, and how it is brought to them.
//!
//! A stand-in keeps an entry in its own store, under the vnode that it does not replicate: log,
//! recovery, compaction and memory work as for its own. Such vnodes take part in no exchange and
//! no count, and nobody reads them but a quorum that asks. The machine ([`crate::handoff::machine`])
//! decides who is sent what and when it is forgotten; coordinators decide who stands in
//! ([`crate::coordinator::admission`]).
//!
//! ```text
//!  store, vnodes not held ──► look ──► machine ──► Put, with a number ──► replica's log
//!          ▲                              ▲  │  ▲                                 │
//!          └──────────── forget ◄─────────┼──┘  └─────────── PutAck ◄─────────────┤
//!                                       room ◄────────────── pace ◄───────────────┘
//! ```
//!
//! Little is done in one turn, and the runtime is free between two: what clients want comes first.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Hlc, Moment, UnixMs};
use crate::handoff::machine::{Effect, Found, Handoff, Options};
use crate::handoff::pace;
use crate::node::links::questions::{Asked, Sent};
use crate::node::task::batch::{Batch, PeerIndex};
use crate::peer::message::Message;
use crate::ring::topology::Epoch;

use super::Mend;

/// The rest between two turns in which something was done.
const TURN: Duration = Duration::from_millis(2);

/// The rest after a turn in which nothing could be done, while something is held.
const BEAT: Duration = Duration::from_millis(5);

/// How often it is looked whether anything is held for others.
const COUNT_EVERY: Duration = Duration::from_millis(100);

/// How long an answer is waited for; the machine sends anew earlier.
const ANSWER_WITHIN_MS: u64 = 30_000;

/// What a node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Hints {
    /// The zero of the machine's moments.
    began: Instant,
    machine: Mutex<Handoff>,
}

impl Default for Hints {
    fn default() -> Hints {
        Hints { began: Instant::now(), machine: Mutex::new(Handoff::new(Options::default())) }
    }
}

impl Hints {
    fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_millis() as u64)
    }
}

/// What was found last, for the effects that follow.
struct Page {
    pub(in crate::node) vnode: VnodeId,
    keys: Vec<Vec<u8>>,
    found: Vec<Found>,
}

impl Page {
    fn of(vnode: VnodeId) -> Page {
        Page { vnode, keys: Vec::new(), found: Vec::new() }
    }
}

impl Mend {
    /// How many keys and bytes this node holds for `node` that it has not acknowledged.
    pub fn hints_for(&self, node: NodeId) -> (usize, usize) {
        self.hints.machine.lock().hints_for(node)
    }

    /// The link to `peer` broke.
    pub(in crate::node) fn hints_lost(&self, peer: PeerIndex) {
        let (node, now) = (self.cluster.routes.node(peer), self.hints.now());
        self.hints.machine.lock().on_lost(node, now);
        self.links.paced(peer).on_lost();
    }

    /// A replica has answered for an entry.
    pub(in crate::node) fn hint_answered(&self, sent: &Sent, held: bool) {
        let paced = self.links.paced(sent.peer);
        paced.on_answer(sent.cost, sent.at.elapsed());
        if held {
            self.metrics.hints_acknowledged.bump();
        }
        self.tell_of_hint(sent, held);
    }

    fn tell_of_hint(&self, sent: &Sent, held: bool) {
        let (about, from) = ((sent.hash, sent.state), self.cluster.routes.node(sent.peer));
        self.hints.machine.lock().on_answer(sent.vnode, about, from, held, self.hints.now());
    }

    pub(in crate::node) async fn hand_on_always(&self) {
        let (mut batch, mut page) = (self.requests.batch(), Page::of(VnodeId(0)));
        let (mut counted, mut epoch): (Option<Instant>, _) = (None, Epoch::default());
        loop {
            if counted.is_none_or(|at| at.elapsed() >= COUNT_EVERY) {
                counted = Some(Instant::now());
                epoch = self.cluster.topology().epoch();
                self.count_hints();
            }
            if self.metrics.hints_keys.value() == 0 {
                sleep(COUNT_EVERY).await;
                continue;
            }
            self.requests.begin(&mut batch);
            let any = self.hand_on_some(&mut batch, &mut page, epoch);
            // What is not held here is not forgotten there: it is found and sent again.
            let _ = self.requests.conclude(&mut batch).await;
            sleep(if any { TURN } else { BEAT }).await;
        }
    }

    /// Tells the machine what is held for others and who is in reach.
    fn count_hints(&self) {
        let (me, now) = (self.cluster.routes.me(), self.hints.now());
        let mut machine = self.hints.machine.lock();
        for vnode in self.cluster.vnodes() {
            if self.cluster.routes.holds(vnode, me) {
                // It may have been held for others until now.
                machine.on_held(vnode, &[], 0, 0, Hlc::ZERO);
                continue;
            }
            let counts = self.engine.store.counts(vnode);
            // A new replica may have copied the vnode before the hint reaches the old ones.
            let keepers = self.cluster.routes.keepers(vnode);
            let replicas: SmallVec<[NodeId; 8]> =
                keepers.map(|peer| self.cluster.routes.node(peer)).collect();
            let changed = self.engine.store.hlc(vnode);
            machine.on_held(vnode, &replicas, counts.held, counts.stored, changed);
        }
        for peer in self.cluster.others() {
            let counts = self.cluster.routes.reach(peer).counts();
            machine.on_reach(self.cluster.routes.node(peer), counts, now);
        }
        let (keys, bytes) = machine.held();
        let full = machine.is_full(self.hints_max, self.cluster.routes.is_full(me));
        drop(machine);
        let before = self.metrics.hints_keys.value();
        if before > 0 && keys == 0 {
            info!("all that was held for others has been handed on");
        }
        self.metrics.hints_keys.set(keys as u64);
        self.metrics.hints_bytes.set(bytes as u64);
        self.bound_hints(full, bytes);
    }

    fn bound_hints(&self, full: bool, bytes: usize) {
        let me = self.cluster.routes.me();
        if full != self.cluster.routes.is_full(me) {
            match full {
                true => warn!(bytes, "this node holds as much for others as it may (hints-max)"),
                false => info!(bytes, "this node takes hints again"),
            }
            self.cluster.routes.set_full(me, full);
            self.links.tell_status(&self.engine);
        }
    }

    /// Sends and forgets some of what is held for others; whether there was any.
    fn hand_on_some(&self, batch: &mut Batch, page: &mut Page, epoch: Epoch) -> bool {
        let now = self.hints.now();
        let mut effects = Vec::new();
        {
            let mut machine = self.hints.machine.lock();
            for peer in self.cluster.others() {
                let room = self.links.paced(peer).allowance();
                machine.on_room(self.cluster.routes.node(peer), room);
            }
            machine.on_tick(now, &mut effects);
        }
        if let [Effect::Look { vnode, tags }] = &effects[..] {
            let (vnode, tags) = (*vnode, tags.clone());
            effects.clear();
            *page = self.page_of(batch, vnode, tags.clone());
            let mut machine = self.hints.machine.lock();
            machine.on_found(vnode, tags, &page.found, now, &mut effects);
        }
        for effect in &effects {
            match effect {
                Effect::Send { nth, to } => self.send_hint(batch, page, *nth, *to),
                // The recipients were chosen by `epoch`. A later topology may name a new replica
                // that has already copied the vnode; the hint is then found and sent again.
                Effect::Forget { .. } if self.cluster.is_outdated(epoch) => {}
                Effect::Forget { nth } => self.forget_hint(batch, page, *nth),
                Effect::Look { .. } => unreachable!("one page at a time"),
            }
        }
        !effects.is_empty()
    }

    fn page_of(&self, batch: &Batch, vnode: VnodeId, tags: Range<u16>) -> Page {
        let mut page = Page::of(vnode);
        self.engine.store.read(vnode, batch.now, |keys| {
            keys.states(tags, |key, hash, state, bytes| {
                page.keys.push(key.to_vec());
                page.found.push(Found { hash, state, bytes });
            });
        });
        page
    }

    fn send_hint(&self, batch: &mut Batch, page: &Page, nth: usize, to: NodeId) {
        let Some(peer) = self.cluster.routes.index(to) else { return };
        let (vnode, Found { hash, state, .. }) = (page.vnode, page.found[nth]);
        let deadline = UnixMs(batch.now.0 + ANSWER_WITHIN_MS);
        let mut sent = Sent { peer, deadline, vnode, hash, state, cost: 0, at: Instant::now() };
        let mut record = BytesMut::new();
        // What is on disk and cannot be read stays, and is tried again.
        match self.engine.record_of(batch, vnode, &page.keys[nth], &mut record) {
            Ok(true) => {
                self.metrics.hints_sent.bump();
                sent.cost = pace::hint_cost(record.len());
                self.links.paced(peer).on_sent(sent.cost);
                let id = self.links.asked.lock().insert(Asked::Hint(sent)).number();
                batch.to(peer).send(&Message::Put { id, vnode, record: &record });
            }
            _ => self.tell_of_hint(&sent, false),
        }
    }

    fn forget_hint(&self, batch: &mut Batch, page: &Page, nth: usize) {
        let (vnode, state, actor) = (page.vnode, page.found[nth].state, self.engine.actor());
        if self.cluster.routes.holds(vnode, self.cluster.routes.me()) {
            // Since the page was read, this node has come to hold the vnode itself.
            return;
        }
        let key = &page.keys[nth];
        let forgotten =
            self.engine.store.write(vnode, batch.now, |keys| keys.forget(key, state, actor));
        if forgotten {
            self.metrics.hints_forgotten.bump();
            self.engine.note(batch, vnode);
        }
    }
}
