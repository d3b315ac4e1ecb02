//! Exchanges with each peer: one task a peer begins what is due, and answers what is asked.
//!
//! The machine ([`crate::anti_entropy::exchange`]) decides what is sent, the schedule
//! ([`crate::anti_entropy::schedule`]) which vnode comes next, the turns
//! ([`crate::anti_entropy::turns`]) whether it may begin. Entries travel as `Put` frames, a
//! few at a time, no faster than the link takes them and the budget allows.
//!
//! What an exchange settles and restores when it is through, [`crate::anti_entropy::debts`] says.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::available_parallelism;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use crate::anti_entropy::debts::{Compared, Debts, Mark};
use crate::anti_entropy::effort::Effort;
use crate::anti_entropy::exchange::{Effect, Exchange, Needs, Outcome, needs, respond};
use crate::anti_entropy::keys::{KEYS_MAX, KeyList, Span};
use crate::anti_entropy::message::{Body, Message, Scope};
use crate::anti_entropy::parts::Parts;
use crate::anti_entropy::schedule::{Budget, Need, Schedule, begins};
use crate::anti_entropy::tree::{BUCKETS, Tree};
use crate::anti_entropy::turns::{Begun, Patience, Turn, Turns};
use crate::base::hash::Digest;
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Hlc, Moment, UnixMs};
use crate::node::task::batch::PeerIndex;
use crate::peer::outbox::Outbox;
use crate::peer::state::DownReason;
use crate::ring::topology::MEMBERS_MAX;
use crate::storage::store::vnode_read::VnodeRead;

use super::Mend;
use super::repair::{Looking, Repair};
use super::shipping::{EntryCost, Shipment, Work};

/// A peer that has said nothing for this long while exchanges wait for it: they begin anew. Longer
/// than any budget makes it wait.
const STUCK: Duration = Duration::from_secs(60);

/// How long turns are kept, and how long a vnode rests that a peer was busy with.
const PATIENCE: Patience = Patience { stuck_ms: STUCK.as_millis() as u64, rest_ms: 500 };

/// Vnodes under way with one peer, and as many that are only looked at: most wait for an answer, and the link's way is long or short.
const EXCHANGES_AT_ONCE: usize = 16;

/// What one peer has said about trees, for its task to read, and what was last heard.
#[derive(Debug, Default)]
pub(in crate::node) struct Mailbox {
    letters: Mutex<VecDeque<(VnodeId, Message)>>,
    looks: Mutex<VecDeque<(VnodeId, Arc<Looking>)>>,
    lost: AtomicBool,
    /// Whether there is a task that reads it.
    is_read: AtomicBool,
    /// Moment of the last message or entry.
    heard: AtomicU64,
    /// When an exchange was last through; 0: never.
    through: AtomicU64,
    wake: Notify,
}

impl Mailbox {
    fn post(&self, vnode: VnodeId, message: Message) {
        self.letters.lock().push_back((vnode, message));
        self.wake.notify_one();
    }

    /// Asks for a look at `vnode`; the link may be gone before it ends.
    pub(in crate::node) fn look(&self, vnode: VnodeId, looking: Arc<Looking>) {
        self.looks.lock().push_back((vnode, looking));
        self.wake.notify_one();
    }

    /// The link broke: what was said belongs to it.
    pub(super) fn lost(&self) {
        self.letters.lock().clear();
        self.lost.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub(in crate::node) fn wake(&self) {
        self.wake.notify_one();
    }
}

/// What a node keeps for all its exchanges.
#[derive(Debug)]
pub(in crate::node) struct Exchanges {
    began: Instant,
    pub(super) schedule: Mutex<Schedule>,
    pub(super) budget: Mutex<Budget>,
    effort: Mutex<Effort>,
    pub(super) repair: Mutex<Repair>,
    turns: Mutex<Turns>,
    /// By seats.
    mailboxes: Box<[Mailbox]>,
}

impl Exchanges {
    pub(in crate::node) fn new(me: NodeId, interval_ms: u64, rate: u64) -> Exchanges {
        Exchanges {
            began: Instant::now(),
            schedule: Mutex::new(Schedule::new(interval_ms, fastrand::u64(..))),
            budget: Mutex::new(Budget::new(rate)),
            effort: Mutex::new(Effort::new(available_parallelism().map_or(1, usize::from))),
            repair: Mutex::default(),
            turns: Mutex::new(Turns::new(me, PATIENCE)),
            mailboxes: (0..MEMBERS_MAX).map(|_| Mailbox::default()).collect(),
        }
    }

    pub(in crate::node) fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_millis() as u64)
    }

    /// What `peer` has said.
    pub(in crate::node) fn with(&self, peer: PeerIndex) -> &Mailbox {
        &self.mailboxes[usize::from(peer)]
    }

    /// Lets all peers' tasks look what is due.
    pub(super) fn wake(&self) {
        self.mailboxes.iter().for_each(Mailbox::wake);
    }
}

/// Why an exchange was begun.
#[derive(Debug)]
enum Why {
    Need(Need),
    Look(Arc<Looking>),
}

/// An exchange that this node has begun with a peer.
pub(super) struct Active {
    pub(in crate::node) vnode: VnodeId,
    pub(super) exchange: Exchange,
    /// The large entry that is compared in parts.
    pub(super) parts: Option<Parts>,
    why: Why,
    /// The tree of states, where the scope compares them; else the vnode's own is asked.
    states: Option<Tree>,
    /// Whether the peer counted when it began.
    counting: bool,
    /// What had come to be owed by then.
    began: Mark,
    /// The vnode's floor then.
    stood: Hlc,
}

/// A peer's task: its link and what is under way on it.
pub(super) struct Walk {
    pub(in crate::node) peer: PeerIndex,
    pub(super) link: Arc<Outbox>,
    actives: Vec<Active>,
    /// What is done as fast as the peer and the budget allow.
    pub(super) works: VecDeque<Work>,
    pub(super) entry_cost: EntryCost,
    /// Large entries that this side's exchanges compare in parts next.
    compares: VecDeque<(VnodeId, Option<u32>, u64)>,
    number: u32,
    pub(super) sent: Moment,
}

impl Walk {
    fn new(peer: PeerIndex, link: Arc<Outbox>) -> Walk {
        Walk {
            peer,
            link,
            actives: Vec::new(),
            works: VecDeque::new(),
            entry_cost: EntryCost::default(),
            compares: VecDeque::new(),
            number: fastrand::u32(..),
            sent: Moment(0),
        }
    }

    /// This side's exchange of that number.
    pub(super) fn active(&mut self, number: Option<u32>) -> Option<&mut Active> {
        self.actives.iter_mut().find(|active| Some(active.exchange.number()) == number)
    }

    /// Whether one more may be begun. Somebody waits for looks: they do not wait for the others.
    fn has_room(&self, look: bool) -> bool {
        let alike = self.actives.iter().filter(|active| active.is_look() == look);
        alike.count() < EXCHANGES_AT_ONCE
    }

    /// Forgets this side's exchange of that number, if there is one.
    pub(in crate::node) fn abandon(&mut self, number: Option<u32>) -> Option<Active> {
        let is_it = |active: &Active| Some(active.exchange.number()) == number;
        let at = self.actives.iter().position(is_it)?;
        Some(self.actives.swap_remove(at))
    }

    /// This side's exchange of `vnode` gives way to another, if there is one.
    fn give_way(&mut self, vnode: VnodeId) {
        let is_it = |active: &Active| active.vnode == vnode && !active.is_look();
        if let Some(at) = self.actives.iter().position(is_it) {
            let number = self.actives.swap_remove(at).exchange.number();
            self.works.retain(|work| work.begun() != Some(number));
        }
    }
}

/// Whether a root was answered with: nothing differs.
fn is_same(effects: &[Effect]) -> bool {
    matches!(effects, [.., Effect::Send(Message { body: Body::Same, .. })])
}

impl Active {
    fn is_look(&self) -> bool {
        matches!(self.why, Why::Look(_))
    }
}

impl Mend {
    /// There is a link to `peer`: from now on its vnodes are compared in turn.
    pub(in crate::node) fn begin_rounds(&self, peer: PeerIndex) {
        let (me, other) = (self.cluster.id(), self.cluster.routes.node(peer));
        let shared: Vec<VnodeId> = self.cluster.shared_vnodes(peer).collect();
        self.exchanges.turns.lock().keep(other, &shared);
        let ours = shared.into_iter().filter(|&vnode| begins(me, other, vnode)).collect();
        self.exchanges.schedule.lock().on_peer(other, ours, self.exchanges.now());
        self.exchanges.with(peer).wake();
    }

    /// The link to `peer` is gone: nothing can be compared with it.
    pub(in crate::node) fn end_rounds(&self, peer: PeerIndex) {
        let given_up = self.exchanges.schedule.lock().on_lost(self.cluster.routes.node(peer));
        self.exchanges.repair.lock().given_up += given_up as u64;
        self.exchanges.with(peer).lost();
    }

    fn note_exchange(&self, peer: PeerIndex) {
        self.exchanges.with(peer).through.store(crate::node::now().0, Ordering::Relaxed);
    }

    /// When an exchange with `peer` was last through, whoever began it.
    pub fn last_exchange(&self, peer: NodeId) -> Option<UnixMs> {
        let mailbox = self.exchanges.with(self.cluster.routes.index(peer)?);
        let through = mailbox.through.load(Ordering::Relaxed);
        (through > 0).then_some(UnixMs(through))
    }

    /// Compares with every member from now on. Who takes the seat of another one has its task, too.
    pub(in crate::node) fn spawn_exchanges(self: &Arc<Mend>) {
        for peer in self.cluster.others() {
            if self.exchanges.with(peer).is_read.swap(true, Ordering::AcqRel) {
                continue;
            }
            let mend = self.clone();
            tokio::spawn(async move { mend.exchange_always(peer).await });
        }
    }

    /// An entry came from `peer` in answer to an exchange, or in its course.
    pub(in crate::node) fn entry_came(&self, peer: PeerIndex, bytes: usize) {
        self.metrics.exchange_entries_received.bump();
        self.metrics.exchange_bytes_received.add(bytes as u64);
        self.heard_from(peer);
    }

    /// A message about trees came from `peer`.
    pub(in crate::node) fn tree_message(&self, peer: PeerIndex, vnode: VnodeId, body: &[u8]) {
        self.metrics.exchange_bytes_received.add(body.len() as u64);
        self.heard_from(peer);
        match Message::decode(body) {
            Ok(message) => self.exchanges.with(peer).post(vnode, message),
            Err(reason) => warn!(%reason, "a peer sent an unreadable exchange message"),
        }
    }

    fn is_shared(&self, vnode: VnodeId, peer: PeerIndex) -> bool {
        let routes = &self.cluster.routes;
        // The peer may know a keyspace ring that this node has yet to hear of.
        vnode.0 < routes.vnodes() && routes.holds(vnode, routes.me()) && routes.holds(vnode, peer)
    }

    /// The peer speaks of a vnode that by this node's topology is not shared with it. One of the two has yet to hear of a
    /// change: it must not wait for an answer until then.
    fn say_unshared(&self, walk: &Walk, vnode: VnodeId, message: &Message) {
        debug!(vnode = vnode.0, peer = walk.peer, "a peer exchanges a vnode that is not shared");
        // Whoever only looks has a deadline.
        if let Needs::Tree(Scope::Differing | Scope::Whole) = needs(message) {
            let busy = Message { exchange: message.exchange, body: Body::Busy };
            self.say(walk, vnode, &busy);
        }
    }

    /// Ends what this node has begun of vnodes that are not shared with the peer any more.
    fn end_unshared(self: &Arc<Mend>, walk: &mut Walk) {
        let gone = |active: &Active| !self.is_shared(active.vnode, walk.peer);
        while let Some(at) = walk.actives.iter().position(gone) {
            let active = walk.actives.swap_remove(at);
            let number = Some(active.exchange.number());
            walk.works.retain(|work| work.begun() != number);
            self.abandon_exchanges(walk.peer, &mut vec![active]);
        }
    }

    fn heard_from(&self, peer: PeerIndex) {
        let now = self.exchanges.now().0;
        self.exchanges.with(peer).heard.store(now, Ordering::Relaxed);
    }

    async fn exchange_always(self: &Arc<Mend>, peer: PeerIndex) {
        let mailbox = self.exchanges.with(peer);
        let mut walk: Option<Walk> = None;
        loop {
            let link = self.links.outbox(peer);
            let moved = match (&walk, &link) {
                (Some(walk), Some(link)) => !Arc::ptr_eq(&walk.link, link),
                (walk, link) => walk.is_some() != link.is_some(),
            };
            if mailbox.lost.swap(false, Ordering::AcqRel) || moved {
                self.give_up(peer, walk.take());
                walk = link.map(|link| Walk::new(peer, link));
            }
            let Some(walk) = &mut walk else {
                self.no_link_to_look_over(peer);
                mailbox.wake.notified().await;
                continue;
            };
            if self.step(walk).await {
                // Clients may wait for this thread.
                yield_now().await;
            } else {
                let patience = self.exchange_patience(walk);
                let _ = timeout(patience, mailbox.wake.notified()).await;
            }
        }
    }

    /// Does one thing that is due on a link; whether there was any.
    async fn step(self: &Arc<Mend>, walk: &mut Walk) -> bool {
        let mailbox = self.exchanges.with(walk.peer);
        let letter = mailbox.letters.lock().pop_front();
        if let Some((vnode, message)) = letter {
            let link = self.links.outbox(walk.peer);
            if !link.is_some_and(|link| Arc::ptr_eq(&link, &walk.link)) {
                // It belongs to a link that this task has not seen yet, or is gone with its own.
                mailbox.letters.lock().push_front((vnode, message));
                return true;
            }
            match self.is_shared(vnode, walk.peer) {
                true => self.read_letter(walk, vnode, &message).await,
                false => self.say_unshared(walk, vnode, &message),
            }
            return true;
        }
        self.end_unshared(walk);
        let heard = Moment(mailbox.heard.load(Ordering::Relaxed)).max(walk.sent);
        let silent = Duration::from_millis(self.exchanges.now().since(heard));
        if silent >= STUCK && !walk.actives.is_empty() {
            let peer = self.cluster.routes.node(walk.peer);
            debug!(%peer, "exchanges do not move, beginning anew");
            self.abandon_exchanges(walk.peer, &mut walk.actives);
            walk.works.clear();
            walk.compares.clear();
        }
        if let Some((vnode, begun, hash)) = walk.compares.pop_front() {
            self.compare_parts(walk, vnode, begun, hash).await;
            return true;
        }
        if let Some((vnode, why)) = self.next_exchange(walk) {
            self.begin_exchange(walk, vnode, why).await;
            return true;
        }
        if !walk.works.is_empty() && self.exchange_wait(walk).is_none() {
            self.do_some(walk).await;
            return true;
        }
        false
    }

    /// Until when nothing has to be done unless something comes.
    fn exchange_patience(&self, walk: &Walk) -> Duration {
        let now = self.exchanges.now();
        let mut patience = Duration::from_secs(3600);
        let due = self.exchanges.schedule.lock().due(self.cluster.routes.node(walk.peer));
        let open =
            walk.has_room(false) && walk.works.is_empty() && self.links.may_compare(walk.peer);
        if let Some(due) = due.filter(|_| open) {
            // Never nothing: what is due may be busy.
            patience = patience.min(Duration::from_millis(due.since(now).max(1)));
        }
        let rested =
            self.exchanges.turns.lock().next_rested(self.cluster.routes.node(walk.peer), now);
        if let Some(rested) = rested {
            patience = patience.min(Duration::from_millis(rested.since(now)));
        }
        if !walk.actives.is_empty() {
            patience = patience.min(STUCK);
        }
        if !walk.works.is_empty() {
            patience = patience.min(self.exchange_wait(walk).unwrap_or_default());
        }
        patience
    }

    fn next_exchange(&self, walk: &Walk) -> Option<(VnodeId, Why)> {
        let peer = walk.peer;
        let mailbox = self.exchanges.with(peer);
        if walk.has_room(true)
            && let Some((vnode, looking)) = mailbox.looks.lock().pop_front()
        {
            return Some((vnode, Why::Look(looking)));
        }
        // What is begun while there is work would wait, and keep others from comparing the vnode.
        if !walk.has_room(false) || !walk.works.is_empty() || !self.links.may_compare(peer) {
            return None;
        }
        let node = self.cluster.routes.node(peer);
        let (now, counts) = (self.exchanges.now(), self.cluster.routes.reach(peer).counts());
        let turns = self.exchanges.turns.lock();
        let busy = |vnode| !turns.is_free(vnode, node, now);
        let urgent = self.cluster.unsettled.look(|debts| debts.urgent(node, counts, busy));
        let next = self.exchanges.schedule.lock().next(node, now, urgent, busy);
        next.map(|(vnode, need)| (vnode, Why::Need(need)))
    }

    async fn begin_exchange(self: &Arc<Mend>, walk: &mut Walk, vnode: VnodeId, why: Why) {
        let is_empty = self.engine.store.counts(vnode).held == 0;
        let (began, scope) = self.cluster.unsettled.look(|debts| match why {
            Why::Look(_) => (debts.mark(), Scope::Look),
            Why::Need(need) => (debts.mark(), debts.scope(vnode, need, is_empty)),
        });
        let stood = self.engine.store.floor_of(vnode);
        walk.number = walk.number.wrapping_add(1);
        let (number, mut effects) = (walk.number, Vec::new());
        if scope != Scope::Look {
            let (node, now) = (self.cluster.routes.node(walk.peer), self.exchanges.now());
            if !self.exchanges.turns.lock().begin(vnode, node, number, now) {
                return;
            }
            walk.give_way(vnode);
        }
        self.tell_marks(walk, vnode).await;
        let counting = self.cluster.routes.reach(walk.peer).counts();
        let states = if scope.compares_states() {
            Some(self.tree_of_states(walk.peer, vnode).await)
        } else {
            None
        };
        let exchange = match &states {
            Some(tree) => Exchange::start(number, scope, tree, &mut effects),
            None => self
                .engine
                .store
                .tree(vnode, |tree| Exchange::start(number, scope, tree, &mut effects)),
        };
        let parts = None;
        walk.actives.push(Active { vnode, exchange, parts, why, states, counting, began, stood });
        self.carry_out_exchange(walk, vnode, Some(number), effects);
    }

    /// What was cleared is told before anything is compared: else all that is dead would differ.
    async fn tell_marks(&self, walk: &mut Walk, vnode: VnodeId) {
        let marks = self.engine.store.marks(vnode);
        if !marks.is_empty() && !self.send_entries(walk, vnode, &marks).await {
            walk.link.close(DownReason::Aborted);
        }
    }

    async fn read_letter(self: &Arc<Mend>, walk: &mut Walk, vnode: VnodeId, message: &Message) {
        if let Body::Part(hash, word) = &message.body {
            self.exchange_moved(walk.peer, vnode);
            return self.read_part(walk, vnode, message.exchange, *hash, word).await;
        }
        if let Body::Dead(floor, hashes) = &message.body {
            self.exchange_moved(walk.peer, vnode);
            self.bury(vnode, *floor, hashes).await;
        }
        let mut effects = Vec::new();
        match needs(message) {
            Needs::Tree(scope) => {
                self.tell_marks(walk, vnode).await;
                let floor = self.engine.store.floor_of(vnode);
                if !scope.compares_states() {
                    let answer = |tree: &Tree| respond(message, tree, floor, &mut effects);
                    self.engine.store.tree(vnode, answer);
                } else if self.engine.store.counts(vnode).held == 0 {
                    let floor = floor.min(self.engine.store.floor_of(vnode));
                    respond(message, &Tree::new(), floor, &mut effects);
                    if !is_same(&effects) {
                        effects.clear();
                    }
                }
                // Where nothing differs nobody need give way to anybody.
                if !is_same(&effects) {
                    if !self.gives_way(walk, vnode, scope, message.exchange) {
                        let body = Body::Busy;
                        let busy = Message { exchange: message.exchange, body };
                        return self.say(walk, vnode, &busy);
                    }
                    if scope.compares_states() {
                        let tree = self.tree_of_states(walk.peer, vnode).await;
                        let floor = floor.min(self.engine.store.floor_of(vnode));
                        respond(message, &tree, floor, &mut effects);
                    }
                }
                if is_same(&effects) && scope != Scope::Look {
                    self.note_exchange(walk.peer);
                    let node = self.cluster.routes.node(walk.peer);
                    if self.exchanges.turns.lock().on_same(vnode, node) {
                        self.exchanges.wake();
                    }
                }
            }
            Needs::Keys(Scope::Look, _) => return self.compare_keys(walk, vnode, message),
            Needs::Keys(..) => {
                self.exchange_moved(walk.peer, vnode);
                let message = message.clone();
                return walk.works.push_back(Work::Compare { vnode, message });
            }
            Needs::Over => return self.peer_is_through(walk.peer, vnode, message.exchange),
            Needs::Nothing => return self.hear_answer(walk, vnode, message),
        }
        self.carry_out_exchange(walk, vnode, None, effects);
    }

    /// The peer begins to compare `vnode`, too: whether its exchange is to go on.
    fn gives_way(&self, walk: &mut Walk, vnode: VnodeId, scope: Scope, number: u32) -> bool {
        if scope == Scope::Look {
            return true;
        }
        if self.links.is_any_apart() {
            // The peer would send again what is on its way here, and in front of everybody's answers.
            return false;
        }
        let settles = self.cluster.unsettled.look(|debts| debts.mark_of_answer(vnode, scope));
        let (node, now) = (self.cluster.routes.node(walk.peer), self.exchanges.now());
        let goes_on = self.exchanges.turns.lock().on_begun(vnode, node, number, settles, now);
        if goes_on {
            walk.give_way(vnode);
        }
        goes_on
    }

    /// The peer has sent everything in which the two differed since its root was answered. (Its
    /// comparison came after that answer, so also after what was owed by then.)
    fn peer_is_through(&self, peer: PeerIndex, vnode: VnodeId, number: u32) {
        self.note_exchange(peer);
        if let Some(turn) = self.exchange_over(peer, vnode, Begun::There(number))
            && let Some(began) = turn.settles
        {
            let peer = self.cluster.routes.node(peer);
            let compared = Compared { vnode, peer, began, whole: false, counting: false };
            self.tell_compared(&compared);
        }
    }

    fn tell_compared(&self, compared: &Compared) {
        let VnodeId(vnode) = compared.vnode;
        self.tell_debts_of(vnode..vnode + 1, |debts, out| debts.on_compared(compared, out));
    }

    /// The peer answers an exchange of this node.
    fn hear_answer(self: &Arc<Mend>, walk: &mut Walk, vnode: VnodeId, message: &Message) {
        let (number, peer) = (Some(message.exchange), walk.peer);
        let mut effects = Vec::new();
        let Some(active) = walk.active(number).filter(|active| active.vnode == vnode) else {
            return;
        };
        if !active.is_look() {
            self.exchange_moved(peer, vnode);
        }
        let Active { exchange, states, .. } = active;
        match states {
            Some(tree) => exchange.on_message(message, tree, &mut effects),
            None => self
                .engine
                .store
                .tree(vnode, |tree| exchange.on_message(message, tree, &mut effects)),
        }
        self.carry_out_exchange(walk, vnode, number, effects);
    }

    /// Carries out what a machine asks for; `begun`: the number of this node's own exchange. What
    /// follows entries waits until they are sent.
    pub(super) fn carry_out_exchange(
        self: &Arc<Mend>,
        walk: &mut Walk,
        vnode: VnodeId,
        begun: Option<u32>,
        effects: Vec<Effect>,
    ) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send(message) => self.say(walk, vnode, &message),
                Effect::List { scope: Scope::Look, span } => {
                    let list = self.list_keys(vnode, Scope::Look, span);
                    let mut more = Vec::new();
                    if let Some(active) = walk.active(begun) {
                        active.exchange.on_keys(list, &mut more);
                    }
                    effects.extend(more);
                }
                Effect::List { scope, span } => {
                    walk.works.push_back(Work::List { vnode, begun, scope, span });
                }
                Effect::SendEntries(hashes) => {
                    let then = effects.drain(..).collect();
                    let shipment = Shipment { vnode, begun, hashes, sent: 0, then };
                    walk.works.push_back(Work::Ship(shipment));
                }
                Effect::Compare(hash) => walk.compares.push_back((vnode, begun, hash)),
                Effect::Done(outcome) => {
                    if let Some(active) = walk.abandon(begun) {
                        self.release_of(walk.peer, &active);
                        self.exchanged(walk.peer, active, &outcome);
                    }
                }
                Effect::GivenUp => {
                    let (node, now) = (self.cluster.routes.node(walk.peer), self.exchanges.now());
                    let chance = fastrand::u64(..);
                    self.exchanges.turns.lock().on_busy(vnode, node, chance, now);
                    if let Some(active) = walk.abandon(begun) {
                        self.release_of(walk.peer, &active);
                    }
                }
            }
        }
        walk.sent = self.exchanges.now();
    }

    /// An exchange has ended: others may begin, if it had kept them from the vnode.
    fn exchange_over(&self, peer: PeerIndex, vnode: VnodeId, begun: Begun) -> Option<Turn> {
        let over =
            self.exchanges.turns.lock().on_over(vnode, self.cluster.routes.node(peer), begun);
        if over.is_some() {
            self.exchanges.wake();
        }
        over
    }

    pub(super) fn release_of(&self, peer: PeerIndex, active: &Active) {
        if !active.is_look() {
            self.exchange_over(peer, active.vnode, Begun::Here(active.exchange.number()));
        }
    }

    /// What is under way between `vnode` and `peer` goes on keeping others from it.
    pub(super) fn exchange_moved(&self, peer: PeerIndex, vnode: VnodeId) {
        let now = self.exchanges.now();
        self.exchanges.turns.lock().on_moved(vnode, self.cluster.routes.node(peer), now);
    }

    pub(super) fn list_keys(&self, vnode: VnodeId, scope: Scope, span: Span) -> KeyList {
        let floor = self.engine.store.floor_of(vnode);
        let read = |keys: &VnodeRead<'_>| keys.list(scope, span, KEYS_MAX);
        let list = self.at_work(1, || self.engine.store.read(vnode, crate::node::now(), read));
        // It is lost before a vnode that others hold now is dropped: else all keys would look removed.
        list.on_floor(floor.min(self.engine.store.floor_of(vnode)))
    }

    /// The tree of everything held of a vnode, with its history. It is worked out a piece at a
    /// time: what changes meanwhile looks different, and is found to be the same a step later.
    async fn tree_of_states(&self, peer: PeerIndex, vnode: VnodeId) -> Tree {
        let mut sums = Box::new([Digest::NONE; BUCKETS]);
        for group in self.engine.store.bucket_groups(vnode) {
            let add = |keys: &VnodeRead<'_>| keys.add_sums(Scope::Whole, group, &mut sums);
            self.at_work(1, || self.engine.store.read(vnode, crate::node::now(), add));
            match self.rest(peer) {
                Some(rest) => sleep(rest).await,
                None => yield_now().await,
            }
        }
        Tree::of(sums)
    }

    /// Does what takes time of a processor: with what follows from it, so many `times` its own.
    pub(super) fn at_work<T>(&self, times: u32, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let done = work();
        let (now, took) = (self.exchanges.began.elapsed(), began.elapsed() * times);
        self.exchanges.effort.lock().on_work(now.as_micros() as u64, took.as_micros() as u64);
        done
    }

    /// How long clients have their turn now; `None`: they wait for nothing here, or wait for this to be through.
    pub(super) fn rest(&self, peer: PeerIndex) -> Option<Duration> {
        let metrics = &self.metrics;
        let served = [&metrics.total_commands_processed, &metrics.deltas_received];
        let served = served.iter().map(|counter| counter.value()).sum();
        let now = self.exchanges.began.elapsed().as_micros() as u64;
        let rest = self.exchanges.effort.lock().rest(now, served);
        (rest > 0 && !self.is_awaited(peer)).then(|| Duration::from_micros(rest))
    }

    /// Whether this node or the peer counts again only when they are through.
    fn is_awaited(&self, peer: PeerIndex) -> bool {
        !self.cluster.routes.reach(peer).counts() || !self.cluster.unsettled.look(Debts::counts)
    }

    /// The link is gone, and all that was under way on it.
    fn give_up(self: &Arc<Mend>, peer: PeerIndex, walk: Option<Walk>) {
        if let Some(mut walk) = walk {
            self.abandon_exchanges(peer, &mut walk.actives);
        }
        if self.exchanges.turns.lock().on_lost(self.cluster.routes.node(peer)) {
            self.exchanges.wake();
        }
    }

    fn abandon_exchanges(self: &Arc<Mend>, peer: PeerIndex, actives: &mut Vec<Active>) {
        for active in actives.drain(..) {
            self.release_of(peer, &active);
            if let Why::Look(looking) = active.why {
                self.looked(&looking, peer, active.vnode, None);
            }
        }
    }

    fn no_link_to_look_over(self: &Arc<Mend>, peer: PeerIndex) {
        let looks = std::mem::take(&mut *self.exchanges.with(peer).looks.lock());
        for (vnode, looking) in looks {
            self.looked(&looking, peer, vnode, None);
        }
    }

    fn exchanged(self: &Arc<Mend>, peer: PeerIndex, active: Active, outcome: &Outcome) {
        let vnode = active.vnode;
        if let Why::Look(looking) = &active.why {
            return self.looked(looking, peer, vnode, Some(outcome));
        }
        if let Why::Need(Need::Asked) = active.why
            && self.exchanges.schedule.lock().on_done(self.cluster.routes.node(peer), vnode)
        {
            self.exchanges.repair.lock().done += 1;
            // The vnode's second pass may have waited for this.
            self.exchanges.wake();
        }
        let compared = Compared {
            vnode,
            peer: self.cluster.routes.node(peer),
            began: active.began,
            whole: active.exchange.scope().compares_states()
                && self.regain_floor(vnode, active.began, active.stood, outcome),
            counting: active.counting && self.cluster.routes.reach(peer).counts(),
        };
        self.tell_compared(&compared);
        if self.engine.ignores_changes() {
            // What came was dropped.
            return;
        }
        self.metrics.exchanges.bump();
        self.note_exchange(peer);
        if outcome.buckets > 0 {
            self.metrics.exchanges_differing.bump();
            self.metrics.exchange_keys_differing.add(u64::from(outcome.lacks.keys));
            let peer = self.cluster.routes.node(peer);
            debug!(vnode = vnode.0, %peer, keys = outcome.lacks.keys, "exchanged");
        }
    }
}
