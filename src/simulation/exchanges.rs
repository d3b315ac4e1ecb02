//! Exchanges with each peer, after `node/mend/exchange.rs`: what is owed is walked one vnode at a time.

use std::collections::VecDeque;

use crate::anti_entropy::debts::{Compared, Mark};
use crate::anti_entropy::exchange::{Effect, Exchange, Needs, Outcome, compare, needs, respond};
use crate::anti_entropy::keys::{KeyList, Span};
use crate::anti_entropy::message::{Body, Message, Scope};
use crate::anti_entropy::schedule::{Need, begins};
use crate::anti_entropy::tree::{BUCKETS, BucketSet, Tree};
use crate::anti_entropy::turns::{Begun, Patience};
use crate::base::hash::Digest;
use crate::base::id::VnodeId;
use crate::base::time::{Hlc, Moment};
use crate::value::record::{self, Record};

use super::coordinate::id_of;
use super::frame::{Frame, Told};
use super::mutants::Mutant;
use super::plan::{KEYS, VNODES};
use super::world::{Due, World, place};

/// An exchange that has not come to its end by then is given up and begun anew.
const STUCK_MS: u64 = 400;

/// How long turns are kept, and how long a vnode rests that a peer was busy with.
pub(super) const PATIENCE: Patience = Patience { stuck_ms: STUCK_MS, rest_ms: 30 };

/// Keys of one list: so few that walks go in pieces.
const LIST_KEYS_MAX: usize = 3;

/// The exchange that a node has begun with a peer.
#[derive(Clone, Debug)]
pub(super) struct Active {
    vnode: VnodeId,
    number: u32,
    exchange: Exchange,
    /// Whether the peer counted when it began.
    counting: bool,
    /// What had come to be owed by then.
    began: Mark,
    /// Up to where what the node did not hold was dead then.
    stood: Hlc,
}

impl World {
    /// Every vnode is compared once with every other replica, as it is now and then.
    pub(super) fn begin_round(&mut self) {
        self.note(|_| "a round of comparisons".to_owned());
        for at in 0..self.plan.nodes {
            for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
                for vnode in self.shared_vnodes(at, peer) {
                    if begins(id_of(at), id_of(peer), vnode) {
                        self.nodes[at].peers[peer].round |= 1 << vnode.0;
                    }
                }
                self.exchange_next(at, peer);
            }
        }
    }

    /// Begins the next exchange that is owed with `peer`, unless one is under way.
    pub(super) fn exchange_next(&mut self, at: usize, peer: usize) {
        if self.nodes[at].peers[peer].exchange.is_some() || !self.may_compare(at, peer) {
            return;
        }
        let Some((vnode, need)) = self.next_vnode(at, peer) else { return };
        let is_hasty = need == Need::Unheard && self.is(Mutant::VouchUnheard);
        let is_empty = self.plan.minds_empty && self.nodes[at].store.counts(vnode).held == 0;
        let scope = match is_hasty || self.is(Mutant::NoWholeExchange) {
            true => Scope::Differing,
            false => self.nodes[at].debts.scope(vnode, need, is_empty),
        };
        let counting = self.nodes[at].reach(peer).counts();
        let tree = self.tree(at, vnode, scope);
        let node = &mut self.nodes[at];
        node.peers[peer].exchanges += 1;
        let number = node.peers[peer].exchanges;
        assert!(node.turns.begin(vnode, id_of(peer), number, Moment(self.now)), "it was free");
        let mut effects = Vec::new();
        let exchange = Exchange::start(number, scope, &tree, &mut effects);
        let began = node.debts.mark();
        let stood = node.store.floor_of(vnode);
        node.peers[peer].exchange =
            Some(Active { vnode, number, exchange, counting, began, stood });
        self.note(|_| {
            format!("{} compares vnode {} with {} ({scope:?})", place(at), vnode.0, place(peer))
        });
        self.due(at, STUCK_MS, Due::Exchange { peer, number });
        self.carry_out_exchange(at, peer, vnode, true, effects);
    }

    /// What is urgent, then the round; nothing that is busy.
    fn next_vnode(&self, at: usize, peer: usize) -> Option<(VnodeId, Need)> {
        let node = &self.nodes[at];
        let busy = |vnode| !node.turns.is_free(vnode, id_of(peer), Moment(self.now));
        let urgent = node.debts.urgent(id_of(peer), node.reach(peer).counts(), busy);
        let in_round = |vnode: &VnodeId| node.peers[peer].round >> vnode.0 & 1 == 1;
        let round = || (0..VNODES).map(VnodeId).find(|vnode| in_round(vnode) && !busy(*vnode));
        urgent.first().or_else(|| round().map(|vnode| (vnode, Need::Periodic)))
    }

    /// Whoever has no exchange under way may begin one.
    pub(super) fn exchange_all(&mut self, at: usize) {
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            self.exchange_next(at, peer);
        }
    }

    /// The peer begins to compare `vnode`, too: whether its exchange is to go on.
    fn gives_way(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        scope: Scope,
        number: u32,
    ) -> bool {
        let node = &mut self.nodes[at];
        let settles = node.debts.mark_of_answer(vnode, scope);
        let goes_on = node.turns.on_begun(vnode, id_of(peer), number, settles, Moment(self.now));
        if goes_on {
            node.peers[peer].exchange.take_if(|active| active.vnode == vnode);
            self.due(at, STUCK_MS, Due::Compare);
        }
        goes_on
    }

    /// The peer has sent everything in which the two differed when it began.
    fn peer_is_through(&mut self, at: usize, peer: usize, vnode: VnodeId, number: u32) {
        let begun = Begun::There(number);
        let Some(turn) = self.nodes[at].turns.on_over(vnode, id_of(peer), begun) else { return };
        let node = &self.nodes[at];
        let restores = self.is(Mutant::AnswerRestores).then(|| node.debts.mark());
        if let Some(began) = turn.settles.or(restores) {
            let (whole, counting) = (restores.is_some(), node.reach(peer).counts());
            let compared = Compared { vnode, peer: id_of(peer), began, whole, counting };
            self.tell_debts(at, |debts, out| debts.on_compared(&compared, out));
        }
        self.exchange_all(at);
    }

    pub(super) fn exchange_stuck(&mut self, at: usize, peer: usize, number: u32) {
        let active = &mut self.nodes[at].peers[peer].exchange;
        if let Some(active) = active.take_if(|active| active.number == number) {
            self.nodes[at].turns.on_over(active.vnode, id_of(peer), Begun::Here(number));
            self.exchange_all(at);
        }
    }

    /// The link to `peer` is gone, and all that was under way on it.
    pub(super) fn end_exchanges(&mut self, at: usize, peer: usize) {
        let node = &mut self.nodes[at];
        node.peers[peer].exchange = None;
        if node.turns.on_lost(id_of(peer)) {
            self.exchange_all(at);
        }
    }

    pub(super) fn tree_message(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        message: &Message,
    ) {
        if let Body::Dead(floor, hashes) = &message.body {
            self.bury(at, vnode, *floor, hashes);
        }
        let mut effects = Vec::new();
        let begun = match needs(message) {
            Needs::Tree(scope) => {
                respond(
                    message,
                    &self.tree(at, vnode, scope),
                    self.told_floor(at, vnode),
                    &mut effects,
                );
                // Where nothing differs nobody need give way to anybody.
                let same = is_same(&effects);
                if !same && !self.gives_way(at, peer, vnode, scope, message.exchange) {
                    let busy = Message { exchange: message.exchange, body: Body::Busy };
                    self.send(at, peer, Frame::Tree { vnode, message: busy });
                    return;
                }
                if same && self.nodes[at].turns.on_same(vnode, id_of(peer)) {
                    self.exchange_all(at);
                }
                false
            }
            Needs::Keys(scope, span) => {
                compare(message, &self.list(at, vnode, scope, span), &mut effects);
                false
            }
            Needs::Over => {
                return self.peer_is_through(at, peer, vnode, message.exchange);
            }
            Needs::Nothing => {
                let active = self.nodes[at].peers[peer].exchange.as_ref();
                let Some(active) = active.filter(|active| active.vnode == vnode) else { return };
                let tree = self.tree(at, vnode, active.exchange.scope());
                if let Some(active) = &mut self.nodes[at].peers[peer].exchange {
                    active.exchange.on_message(message, &tree, &mut effects);
                }
                true
            }
        };
        self.carry_out_exchange(at, peer, vnode, begun, effects);
    }

    /// The tree of what `scope` compares.
    fn tree(&self, at: usize, vnode: VnodeId, scope: Scope) -> Tree {
        let node = &self.nodes[at];
        if !scope.compares_states() {
            return node.store.tree(vnode, Clone::clone);
        }
        let mut sums = Box::new([Digest::NONE; BUCKETS]);
        node.store.read(vnode, node.wall(self.now), |keys| {
            keys.add_sums(scope, BucketSet::ALL, &mut sums);
        });
        Tree::of(sums)
    }

    fn list(&self, at: usize, vnode: VnodeId, scope: Scope, span: Span) -> KeyList {
        let node = &self.nodes[at];
        let list = node
            .store
            .read(vnode, node.wall(self.now), |keys| keys.list(scope, span, LIST_KEYS_MAX));
        list.on_floor(self.told_floor(at, vnode))
    }

    fn carry_out_exchange(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        initiates: bool,
        effects: Vec<Effect>,
    ) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send(message) => {
                    self.send(at, peer, Frame::Tree { vnode, message });
                }
                Effect::List { scope, span } => {
                    let list = self.list(at, vnode, scope, span);
                    let mut more = Vec::new();
                    if let Some(active) = self.nodes[at].peers[peer].exchange.as_mut() {
                        active.exchange.on_keys(list, &mut more);
                    }
                    effects.extend(more);
                }
                // Nothing is so large here.
                Effect::Compare(_) => unreachable!("no collections"),
                Effect::SendEntries(hashes) => {
                    self.send_entries(at, peer, vnode, &hashes);
                    if let Some(active) = self.nodes[at].peers[peer].exchange.as_mut()
                        && initiates
                    {
                        let mut more = Vec::new();
                        active.exchange.on_entries_sent(&mut more);
                        effects.extend(more);
                    }
                }
                Effect::Done(outcome) => {
                    if let Some(active) = self.nodes[at].peers[peer].exchange.take() {
                        self.exchanged(at, peer, &active, &outcome);
                    }
                }
                Effect::GivenUp => {
                    // The peer is busy with it: it is tried again in a while.
                    let (chance, now) = (self.chance.below(u64::MAX), self.now);
                    let node = &mut self.nodes[at];
                    let until = node.turns.on_busy(vnode, id_of(peer), chance, Moment(now));
                    if let Some(Active { number, .. }) = node.peers[peer].exchange.take() {
                        node.turns.on_over(vnode, id_of(peer), Begun::Here(number));
                    }
                    self.due(at, until.0 - now, Due::Compare);
                    self.exchange_all(at);
                }
            }
        }
    }

    fn send_entries(&mut self, at: usize, peer: usize, vnode: VnodeId, hashes: &[u64]) {
        let mut records = Vec::new();
        let floor = self.told_floor(at, vnode);
        let node = &self.nodes[at];
        node.store.read(vnode, node.wall(self.now), |keys| {
            let cold = keys.records_of(hashes, |record| {
                let name = record::decode_key(record).expect("a record names its key");
                records.push((name.to_vec(), record.to_vec()));
            });
            assert!(cold.is_empty(), "there is no log to be cold in");
        });
        // A table's order is its own affair; a world's must be its seed's.
        records.sort_unstable();
        for (name, record) in records {
            if self.is(Mutant::NoTombstones) && is_tombstone(&record) {
                continue;
            }
            let key = (0..KEYS).find(|&key| self.chart.keys[key].0 == name).expect("a known key");
            let facts = self.nodes[at].facts[key];
            let told = Told { vnode, key, bytes: record.into(), facts, floor };
            let (sent, id) =
                (self.nodes[at].debts.on_sent(vnode, id_of(peer)), self.nodes[at].number());
            self.nodes[at].shipped.insert(id, (vnode, sent));
            self.send(at, peer, Frame::Put { id, told });
        }
    }

    fn exchanged(&mut self, at: usize, peer: usize, active: &Active, outcome: &Outcome) {
        let vnode = active.vnode;
        self.nodes[at].turns.on_over(vnode, id_of(peer), Begun::Here(active.number));
        self.nodes[at].peers[peer].round &= !(1 << vnode.0);
        let node = &self.nodes[at];
        let lacked = node.debts.recovery().is_recovering(vnode);
        let whole = active.exchange.scope().compares_states()
            || self.is(Mutant::NoWholeExchange)
            || self.is(Mutant::VouchUnheard);
        let restores = self.nodes[at].debts.is_filled_by(vnode, active.began);
        let is_told = whole && restores && !self.is(Mutant::NothingRegained);
        let stands = !is_told || self.regain_floor(at, vnode, active.stood, outcome);
        let node = &self.nodes[at];
        let compared = Compared {
            vnode,
            peer: id_of(peer),
            began: active.began,
            whole: whole && stands,
            counting: active.counting && node.reach(peer).counts(),
        };
        self.tell_debts(at, |debts, out| debts.on_compared(&compared, out));
        let lacks = self.nodes[at].debts.recovery().is_recovering(vnode);
        self.ledger.happened.restored += u64::from(lacked && !lacks);
        self.exchange_all(at);
    }
}

/// Whether a root was answered with: nothing differs.
fn is_same(effects: &[Effect]) -> bool {
    matches!(effects, [.., Effect::Send(Message { body: Body::Same, .. })])
}

fn is_tombstone(bytes: &[u8]) -> bool {
    match record::decode(bytes) {
        Ok((_, Record::Whole(entry))) => entry.is_tombstone(),
        _ => false,
    }
}
