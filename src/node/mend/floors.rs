//! The floors of this node's vnodes, under which nothing is remembered of what is gone.
//!
//! ```text
//!  every look ──► an edge is due: nothing is written up to it any more
//!                 all that was written before is in the streams: promised ─┐ `anti_entropy::floors`
//!                 nothing is owed: vouched ────────────────────────────────┘    says it to the others
//!                 a floor rises: `storage::store::floor` forgets what lies under it
//! ```
//!
//! A cluster in which nothing is deleted says nothing.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::error;

use crate::anti_entropy::debts::{Debts, Mark};
use crate::anti_entropy::exchange::Outcome;
use crate::anti_entropy::floors::{Floors, Word};
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::node::cluster::Cluster;
use crate::node::task::batch::{Batch, PeerIndex};
use crate::node::task::stays::Before;
use crate::peer::message::Message;
use crate::ring::topology::MEMBERS_MAX;
use crate::storage::store::floor::SLICE_MS;
use crate::storage::store::merging::Merged;
use crate::value::entry::Entry;
use crate::value::record::{Record, encode_whole};

use super::Mend;
use super::absence::names;

/// Milliseconds between two edges: about as long is remembered what is gone.
const EDGE_MS: u64 = 2_048;

/// How often it is looked whether a floor can rise.
const LOOK: Duration = Duration::from_millis(100);

/// In what time all vnodes have their turn, if each has anything to forget: almost until the next floor, for it costs
/// clients least where it is spread evenly.
const SPREAD: Duration = Duration::from_millis(EDGE_MS * 7 / 8);

/// What is remembered for longer waits for somebody.
const LONG_MS: u64 = 10_000;

/// What a node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Ground {
    floors: Mutex<Floors>,
    /// What is to be promised when all that began before has left (see `task::stays`).
    leaving: Mutex<Option<(Hlc, Before)>>,
    /// Held while a floor is found and raised, or while this node comes to hold other vnodes: what was found out of one
    /// that it did not hold must not count when it does.
    rising: Mutex<()>,
    /// Which peers know of floors.
    listens: [AtomicBool; MEMBERS_MAX],
}

impl Ground {
    pub(super) fn new(cluster: &Cluster) -> Ground {
        let routes = &cluster.routes;
        let nodes: Vec<NodeId> = routes.every().map(|peer| routes.node(peer)).collect();
        Ground {
            listens: std::array::from_fn(|_| AtomicBool::new(false)),
            floors: Mutex::new(Floors::new(cluster.id(), nodes, routes.vnodes(), EDGE_MS)),
            leaving: Mutex::default(),
            rising: Mutex::default(),
        }
    }
}

/// What a node remembers of what is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remembered {
    /// Keys, about.
    pub keys: usize,
    /// For how many milliseconds the first of them.
    pub ms: u64,
    /// Who has not said that it knows of them.
    pub waits_for: BTreeSet<NodeId>,
}

impl fmt::Display for Remembered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, seconds, nodes) = (self.keys, self.ms / 1_000, names(&self.waits_for));
        write!(f, "remembers {keys} deleted keys until {nodes} knows of them, for {seconds} s now")
    }
}

impl Mend {
    /// What is remembered of what is gone for longer than it takes to tell everybody.
    pub fn remembered(&self) -> Option<Remembered> {
        let (now, store) = (crate::node::now(), &self.engine.store);
        let floors = self.ground.floors.lock();
        let mut remembered = Remembered { keys: 0, ms: 0, waits_for: BTreeSet::new() };
        for vnode in self.cluster.held_vnodes() {
            let Some(since) = store.gone_since(vnode) else { continue };
            let ms = now.0.saturating_sub(since.0);
            if ms > LONG_MS {
                remembered.keys += store.remembered(vnode);
                remembered.ms = remembered.ms.max(ms);
                remembered.waits_for.extend(floors.behind(vnode, Hlc::at(since)));
            }
        }
        (remembered.keys > 0).then_some(remembered)
    }

    /// Others are members from now on, or there are more vnodes.
    pub(in crate::node) fn set_ground(&self) {
        let routes = &self.cluster.routes;
        let nodes: Vec<NodeId> = routes.every().map(|peer| routes.node(peer)).collect();
        let mut floors = self.ground.floors.lock();
        floors.set_members(&nodes);
        floors.set_vnodes(routes.vnodes());
    }

    /// This node comes to hold these vnodes, and has nothing of them yet.
    pub(in crate::node) fn begin_ground(&self, vnodes: &[VnodeId]) {
        let mut floors = self.ground.floors.lock();
        for &vnode in vnodes {
            floors.begin(vnode);
            self.engine.store.lose_floor(vnode);
        }
    }

    /// Whether nothing is remembered of what is gone, because nobody else could come back with it.
    fn forgets_at_once(&self) -> bool {
        self.cluster.others().next().is_none()
    }

    pub(in crate::node) async fn raise_floors_always(&self) {
        tokio::join!(self.agree_always(), self.forget_always());
    }

    async fn agree_always(&self) {
        loop {
            sleep(LOOK).await;
            if self.engine.is_loading() || self.forgets_at_once() {
                continue;
            }
            if self.promise() | self.vouch() {
                self.cluster.others().for_each(|peer| self.tell_floors(peer));
            }
        }
    }

    /// A floor rises on all nodes at once, and may take all that ended in two seconds. So that clients do not wait
    /// for that, one vnode after the other has its turn.
    async fn forget_always(&self) {
        let mut batch = self.requests.batch();
        loop {
            sleep(LOOK).await;
            if self.engine.is_loading() || self.forgets_at_once() {
                continue;
            }
            let mut turn = Instant::now();
            for vnode in self.cluster.vnodes() {
                turn += SPREAD / u32::from(self.cluster.routes.vnodes());
                let Some(floor) = self.find_floor(vnode) else { continue };
                self.requests.begin(&mut batch);
                let is_any = self.raise_floor(&mut batch, vnode, floor).await;
                // What is not held is forgotten again after a restart.
                let _ = self.requests.conclude(&mut batch).await;
                if is_any {
                    sleep_until(turn).await;
                }
            }
        }
    }

    /// Whether something is remembered that a floor would take away.
    fn remembers(&self) -> bool {
        self.cluster.held_vnodes().any(|vnode| self.engine.store.gone_since(vnode).is_some())
    }

    /// Writes nothing up to an edge any more, if one is due, and promises that when all that was written before is
    /// in the streams. Whether there is anything to tell.
    fn promise(&self) -> bool {
        let (now, stays) = (crate::node::now(), &self.requests.stays);
        let mut floors = self.ground.floors.lock();
        let mut leaving = self.ground.leaving.lock();
        if leaving.is_none()
            && let Some(edge) = floors.due(now, self.remembers())
        {
            self.engine.store.write_above(edge);
            *leaving = stays.turn().map(|before| (edge, before));
        }
        let over = leaving.take_if(|(_, before)| stays.have_left(before));
        if let Some((edge, _)) = over {
            floors.promise(edge, now);
        }
        over.is_some()
    }

    /// Vouches for the last edge, as far as that is possible. Whether there is anything to tell.
    fn vouch(&self) -> bool {
        let (me, store) = (self.cluster.routes.me(), &self.engine.store);
        let is_clean = |vnode: VnodeId| match self.cluster.routes.holds(vnode, me) {
            true => self.cluster.unsettled.look(|debts| debts.is_clean(vnode)),
            false => store.counts(vnode).held == 0,
        };
        if self.ground.floors.lock().may_vouch() {
            self.tell_debts(Debts::on_forgetting);
        }
        let has_all = !self.engine.ignores_changes() && !self.links.is_any_apart();
        let _rising = self.hold_floors();
        has_all && self.ground.floors.lock().vouch(is_clean)
    }

    /// A link to `peer` is there; `listens`: whether it knows of floors.
    pub(in crate::node) fn floors_linked(&self, peer: PeerIndex, listens: bool) {
        self.ground.listens[usize::from(peer)].store(listens, Ordering::Release);
        self.tell_floors(peer);
    }

    fn tell_floors(&self, peer: PeerIndex) {
        if !self.ground.listens[usize::from(peer)].load(Ordering::Acquire) {
            return;
        }
        let mut body = Vec::new();
        let node = self.cluster.routes.node(peer);
        self.ground.floors.lock().word(node).encode(&mut body);
        if let Some(link) = self.links.outbox(peer) {
            // One that is not heard is said again with the next.
            let _ = link.send(&Message::Floors { body: &body });
        }
    }

    pub(in crate::node) fn floors_heard(&self, peer: PeerIndex, body: &[u8]) {
        match Word::decode(body) {
            Ok(word) => {
                self.engine.store.write_above(word.yours);
                self.ground.floors.lock().hear(self.cluster.routes.node(peer), &word);
            }
            Err(why) => {
                let peer = self.cluster.routes.node(peer);
                error!(%peer, %why, "a peer said something unreadable of floors");
            }
        }
    }

    /// As long as this is held, no floor rises.
    pub(in crate::node) fn hold_floors(&self) -> MutexGuard<'_, ()> {
        self.ground.rising.lock()
    }

    /// Raises a vnode's floor, if that is to be done. What lies under it is still to be forgotten.
    fn find_floor(&self, vnode: VnodeId) -> Option<Hlc> {
        let _rising = self.hold_floors();
        let floor = self.next_floor(vnode)?;
        if self.cluster.routes.keeps(vnode, self.cluster.routes.me()) {
            self.engine.store.write(vnode, crate::node::now(), |keys| keys.raise_floor(floor));
        }
        Some(floor)
    }

    /// How far a vnode's floor may rise, if that is to be done.
    fn next_floor(&self, vnode: VnodeId) -> Option<Hlc> {
        let (floor, store) = (self.ground.floors.lock().floor(vnode), &self.engine.store);
        let is_under = |since: UnixMs| since.0 + SLICE_MS <= floor.ms().0;
        let is_due = floor > store.floor_of(vnode) || store.gone_since(vnode).is_some_and(is_under);
        is_due.then_some(floor)
    }

    /// Forgets what lies under a vnode's floor, which has risen to this. Whether that was anything.
    async fn raise_floor(&self, batch: &mut Batch, vnode: VnodeId, floor: Hlc) -> bool {
        let store = &self.engine.store;
        if !self.cluster.routes.keeps(vnode, self.cluster.routes.me()) {
            store.write(vnode, batch.now, |keys| keys.pass_floor(floor));
            return false;
        }
        let standing = self.cluster.routes.standing(vnode);
        let coordinates = standing.coordinator == Some(self.cluster.routes.me());
        let mut is_any = false;
        loop {
            let (forgotten, dropped, is_more) = store.write(vnode, batch.now, |keys| {
                let (forgotten, more) = keys.forget_gone();
                let (dropped, more_ended) = keys.drop_ended();
                (forgotten, dropped, more || more_ended)
            });
            self.metrics.removals_forgotten.add(forgotten as u64);
            // One node tells of each.
            self.metrics.expired_keys.add(if coordinates { dropped as u64 } else { 0 });
            self.engine.note(batch, vnode);
            is_any |= forgotten + dropped > 0;
            if !is_more {
                return is_any;
            }
            yield_now().await;
        }
    }

    /// This node has all of a vnode that somebody holds, and stands on that one's floor now: of what was removed up to
    /// there nobody may tell it any more. Whether it had refused old values up to there from the beginning on, when it
    /// `stood` there; else one may have come meanwhile, and only another comparison shows that.
    pub(super) fn regain_floor(
        &self,
        vnode: VnodeId,
        began: Mark,
        stood: Hlc,
        outcome: &Outcome,
    ) -> bool {
        let _rising = self.hold_floors();
        let look =
            |debts: &Debts| (debts.is_filled_by(vnode, began), debts.recovery().is_missing(vnode));
        let (is_filled, is_missing) = self.cluster.unsettled.look(look);
        if is_filled && outcome.floor > self.engine.store.floor_of(vnode) {
            let now = crate::node::now();
            self.engine.store.write(vnode, now, |keys| keys.regain_floor(outcome.floor));
        }
        !is_missing || stood >= outcome.risen
    }

    /// A peer holds nothing of the keys with these hashes, and stands on that floor.
    pub(super) async fn bury(&self, vnode: VnodeId, floor: Hlc, hashes: &[u64]) {
        if hashes.is_empty() || self.engine.ignores_changes() {
            return;
        }
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        let keys = self.engine.store.read(vnode, batch.now, |keys| keys.names_of(hashes));
        for key in keys {
            let (record, mut bytes) = (Record::Whole(Entry::new()), Vec::new());
            encode_whole(&mut bytes, &key, &Entry::new());
            if self.requests.merge(&mut batch, vnode, &key, &record, &bytes, floor) == Merged::Cold
            {
                error!(vnode = vnode.0, "a dead key stays, for it cannot be read");
            }
        }
        // What is not held is found again by the next comparison.
        let _ = self.requests.conclude(&mut batch).await;
    }

    /// A comparison or a repair has brought news, of which nobody else will tell the others: this node does.
    pub(in crate::node) fn pass_on(&self, vnode: VnodeId) {
        self.tell_debts_of(vnode.0..vnode.0 + 1, |debts, out| debts.on_learned(vnode, out));
    }
}
