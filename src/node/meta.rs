//! This node among those that decide about the topology: the machine ([`crate::meta::group`]) is given time, what
//! peers say, and a disk; what was decided is taken over.
//!
//! ```text
//!  peers, clients, time ─► Group ─► kept in the folder ─► said to peers, answered, adopted
//! ```
//!
//! Invariant: nothing leaves before the folder has what it says. If the folder cannot be written, the machine begins
//! anew with what stands there, as after a power cut.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tracing::{debug, error, info, warn};

use crate::anti_entropy::debts::Effect;
use crate::base::id::NodeId;
use crate::base::time::Moment;
use crate::coordinator::route::Reach;
use crate::meta::document::Document;
use crate::meta::group::{Group, Out};
use crate::meta::kept::Kept;
use crate::meta::wish::{Wish, spare};
use crate::meta::word::{Answer, Ask, Word};
use crate::peer::message::Message;
use crate::raft::machine::Pace;
use crate::ring::contract::Contract;
use crate::ring::topology::{Epoch, MEMBERS_MAX};

use super::Node;
use super::task::batch::PeerIndex;

/// Elections are seldom, and nobody's requests wait for one.
const PACE: Pace = Pace { beat_ms: 250, patience_ms: 1_500 };

/// How often the rest of the node is looked at.
const TICK: Duration = Duration::from_millis(50);

/// Who is out of reach for so long is not waited for, if it is to leave.
const AWAY_MS: u64 = 10_000;

/// How often it is looked whether something is still to be taken over.
const LOOK_MS: u64 = 500;

/// How long a folder that cannot be written is left alone.
const DISK_REST: Duration = Duration::from_secs(1);

/// How long whoever asks waits: elections take less.
const ANSWER_MAX: Duration = Duration::from_secs(8);

/// Words and wishes that may wait. Words that find no room are said again.
const EVENTS_MAX: usize = 4_096;

/// The number of what nobody waits for.
const NOBODY: u64 = u64::MAX;

enum Event {
    Linked(NodeId),
    Said(NodeId, Vec<u8>),
    Asked(Ask, oneshot::Sender<Answer>),
    /// By the topology of this epoch, this node is no member.
    Left(Epoch),
    /// These never return, and without them nobody can decide.
    Abandoned(BTreeSet<NodeId>, oneshot::Sender<Answer>),
}

/// What is known here of the group, for people who look.
#[derive(Clone, Debug)]
pub struct View {
    /// The newest version that is known to be decided.
    pub document: Document,
    /// Who leads, as far as is known.
    pub leader: Option<NodeId>,
    /// Who decides.
    pub voters: BTreeSet<NodeId>,
    /// Whether this node may have forgotten something that was decided, and takes no part yet.
    pub is_blank: bool,
    /// Whom this node waits for before it takes part again: they may know what it has forgotten.
    pub awaited: BTreeSet<NodeId>,
    /// When this node first heard of the change that is under way, and how many vnodes were there then.
    pub since: (Moment, usize),
}

/// What the node keeps for this file.
pub(super) struct Meta {
    events: mpsc::Sender<Event>,
    coming: Mutex<Option<mpsc::Receiver<Event>>>,
    /// The contract that was asked for, however few members there are.
    contract: Contract,
    /// After so long a lost member is removed; 0: never.
    lost_after_ms: u64,
    /// Where this node stands, if it was told.
    zone: Option<String>,
    /// Peers that know these words, by seats.
    speaks: [AtomicBool; MEMBERS_MAX],
    view: Mutex<Option<View>>,
}

impl Meta {
    pub(super) fn new(contract: Contract, lost_after_ms: u64, zone: Option<String>) -> Meta {
        let (events, coming) = mpsc::channel(EVENTS_MAX);
        let speaks = std::array::from_fn(|_| AtomicBool::new(false));
        let coming = Mutex::new(Some(coming));
        Meta { events, coming, contract, lost_after_ms, zone, speaks, view: Mutex::default() }
    }
}

/// What is answered on a node that was removed.
pub(super) const LEFT: &str = "this node is no member of its cluster any more, nothing was done";

/// The reply to a request that cannot be forwarded. A new leader is elected within seconds.
const LEADER_UNLINKED: &str = "TRYAGAIN the topology's leader is unreachable, nothing was done";

/// Who has been out of reach since when, and when this node last looked for what it still lacks.
#[derive(Default)]
struct Away(BTreeMap<NodeId, Moment>, Moment);

impl Away {
    fn is_due(&mut self, now: Moment) -> bool {
        let is_due = now.since(self.1) >= LOOK_MS;
        if is_due {
            self.1 = now;
        }
        is_due
    }

    fn look(&mut self, node: &Node, now: Moment) -> BTreeSet<NodeId> {
        let routes = &node.cluster.routes;
        let is_down = |peer: &PeerIndex| routes.reach(*peer) == Reach::Down;
        let down: BTreeSet<NodeId> =
            node.cluster.others().filter(is_down).map(|peer| routes.node(peer)).collect();
        self.0.retain(|node, _| down.contains(node));
        down.into_iter().for_each(|node| _ = self.0.entry(node).or_insert(now));
        let late = self.0.iter().filter(|(_, since)| now.since(**since) >= AWAY_MS);
        late.map(|(node, _)| *node).collect()
    }
}

impl Away {
    /// The only one that is out of reach, if it has been for so long. Where several are, something else is broken.
    fn lost(&self, now: Moment, after_ms: u64) -> Option<NodeId> {
        let (node, since) = self.0.first_key_value().filter(|_| self.0.len() == 1)?;
        (now.since(*since) >= after_ms).then_some(*node)
    }
}

impl Node {
    /// What is known here of those who decide about the topology; `None`: nothing yet.
    pub fn topology_view(&self) -> Option<View> {
        self.meta.view.lock().clone()
    }

    /// Asks the group for something.
    ///
    /// # Errors
    /// Why nothing was done, or that nobody knows.
    pub async fn ask_group(&self, ask: Ask) -> Answer {
        self.ask_here(|sender| Event::Asked(ask, sender)).await
    }

    /// These members never return, and are most of those who decide: this node goes on with the others.
    ///
    /// # Errors
    /// Why nothing was done, or that nobody knows.
    pub(super) async fn abandon(&self, lost: BTreeSet<NodeId>) -> Answer {
        self.ask_here(|sender| Event::Abandoned(lost, sender)).await
    }

    async fn ask_here(&self, event: impl FnOnce(oneshot::Sender<Answer>) -> Event) -> Answer {
        let (sender, answer) = oneshot::channel();
        let unknown = || Err("no answer: look whether it was done".to_owned());
        if self.meta.events.send(event(sender)).await.is_err() {
            return Err("this node stops, nothing was done".to_owned());
        }
        match tokio::time::timeout(ANSWER_MAX, answer).await {
            Ok(Ok(answer)) => answer,
            _ => unknown(),
        }
    }

    /// There is a link to `peer`; `speaks`: it knows of the group.
    pub(super) fn meta_linked(&self, peer: PeerIndex, speaks: bool) {
        self.meta.speaks[usize::from(peer)].store(speaks, Ordering::Release);
        let node = self.cluster.routes.node(peer);
        self.cluster.expect_layout_report(node);
        let _ = self.meta.events.try_send(Event::Linked(node));
    }

    fn report_layout(&self, to: NodeId) {
        self.meta_say(to, &Word::Layout(self.cluster.is_together_required()));
    }

    /// Tells all peers that the layout `together` is required, and persists it.
    async fn publish_together_required(&self) {
        self.cluster.others().for_each(|peer| self.report_layout(self.cluster.routes.node(peer)));
        let life = self.engine.life.clone();
        if let Ok(Err(why)) = tokio::task::spawn_blocking(move || life.require_together()).await {
            warn!(%why, "cannot persist that layout together is required; a restart of all nodes may forget it");
        }
    }

    /// `peer` says something about the topology.
    pub(super) fn meta_heard(&self, peer: PeerIndex, body: &[u8]) {
        let said = Event::Said(self.cluster.routes.node(peer), body.to_vec());
        // What finds no room is said again.
        let _ = self.meta.events.try_send(said);
    }

    /// The group has gone on without this node: that is noted soon.
    pub(super) fn meta_left(&self, epoch: Epoch) {
        let _ = self.meta.events.try_send(Event::Left(epoch));
    }

    /// Whether a request would be forwarded to a leader without a link, and so never be answered.
    fn is_leader_unlinked(&self, group: &Group) -> bool {
        let leader = group.leader().filter(|leader| *leader != self.cluster.id());
        let peer = leader.and_then(|leader| self.cluster.routes.index(leader));
        peer.is_some_and(|peer| !self.links.is_linked(peer))
    }

    fn meta_say(&self, to: NodeId, word: &Word) {
        let peer = self.cluster.routes.index(to);
        let speaks =
            |peer: &PeerIndex| self.meta.speaks[usize::from(*peer)].load(Ordering::Acquire);
        if let Some(link) = peer.filter(speaks).and_then(|peer| self.links.outbox(peer)) {
            let _ = link.send(&Message::Meta { body: &word.to_bytes() });
        }
    }

    /// Takes part for as long as the node runs.
    pub(super) fn spawn_meta(self: &Arc<Node>) {
        let Some(coming) = self.meta.coming.lock().take() else { return };
        let node = Arc::downgrade(self);
        tokio::spawn(async move {
            let mut coming = coming;
            while let Some(node) = node.upgrade() {
                let start = node.engine.life.own().start;
                match node.begin_group() {
                    Ok(group) => node.decide(group, start, &mut coming).await,
                    Err(why) => {
                        error!(%why, "this node takes no part in deciding about the topology")
                    }
                }
                let has_failed = node.engine.life.own().start == start;
                drop(node);
                if has_failed {
                    tokio::time::sleep(DISK_REST).await;
                }
            }
        });
    }

    /// The member that the folder tells of, or one of a group that is founded by all alike.
    fn begin_group(&self) -> io::Result<Group> {
        let topology = self.cluster.topology();
        let founding = || Document::founding((*topology).clone(), self.meta.contract);
        let on_disk = self.engine.life.group()?;
        let is_new = on_disk.is_none();
        let kept = match on_disk {
            Some(bytes) => Kept::decode(&bytes).map_err(io::Error::other)?,
            None if topology.epoch() == Epoch(1) => Kept::founding(&founding()),
            None => Kept::joining(&founding()),
        };
        // Until something was decided, it is the flags that say who the members are.
        let is_other = kept.document().is_some_and(|kept| {
            let hash = kept.topology.placement_hash();
            kept.epoch().max(topology.epoch()) == Epoch(1) && hash != topology.placement_hash()
        });
        let kept = if is_other { Kept::founding(&founding()) } else { kept };
        if is_new || is_other {
            self.engine.life.keep_group(&kept.to_bytes())?;
        }
        let (me, now) = (self.cluster.id(), self.cluster.moment());
        Group::new(me, kept, PACE, fastrand::u64(..), now)
            .ok_or_else(|| io::Error::other("the file `group` holds no topology"))
    }

    /// Drives `group`, which was loaded in the incarnation `start`. Returns when the data directory
    /// cannot be written, or has turned out to be an older copy: the group must then be loaded again.
    async fn decide(
        self: &Arc<Node>,
        mut group: Group,
        start: u32,
        coming: &mut mpsc::Receiver<Event>,
    ) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut waiting, mut away) =
            (HashMap::<u64, oneshot::Sender<Answer>>::new(), Away::default());
        let mut number = fastrand::u64(..u64::MAX / 2);
        loop {
            let mut out = Out::default();
            tokio::select! {
                event = coming.recv() => {
                    let now = self.cluster.moment();
                    group.on_layout(self.cluster.layout_facts());
                    match event {
                        Some(Event::Left(epoch)) => self.note_left(epoch),
                        Some(Event::Asked(_, sender) | Event::Abandoned(_, sender))
                            if self.cluster.agreement.has_left() =>
                        {
                            let _ = sender.send(Err(LEFT.to_owned()));
                        }
                        // Who was removed must not decide anything with others that were.
                        Some(_) if self.cluster.agreement.has_left() => {}
                        Some(Event::Said(from, bytes)) => match Word::decode(&bytes) {
                            Ok(Word::Layout(is_required)) => self.cluster.on_layout_report(from, is_required),
                            Ok(word) => group.on_word(from, word, now, &mut out),
                            Err(why) => debug!(%from, %why, "an unreadable word about the topology"),
                        },
                        Some(Event::Linked(peer)) => {
                            self.report_layout(peer);
                            group.on_linked(peer, now);
                        }
                        Some(Event::Asked(_, sender)) if self.is_leader_unlinked(&group) => {
                            let _ = sender.send(Err(LEADER_UNLINKED.to_owned()));
                        }
                        Some(Event::Asked(ask, sender)) => {
                            waiting.retain(|_, sender| !sender.is_closed());
                            number += 1;
                            waiting.insert(number, sender);
                            group.ask(number, ask, now, &mut out);
                        }
                        Some(Event::Abandoned(lost, sender)) => {
                            number += 1;
                            waiting.insert(number, sender);
                            let answer = group.abandon(&lost, now, &mut out);
                            out.answers.push((number, answer));
                        }
                        None => return,
                    }
                }
                () = self.cluster.together_newly_required() => self.publish_together_required().await,
                _ = ticks.tick() => self.tell_group(&mut group, &mut away, &mut out),
            }
            if out.keeps {
                let (life, bytes) = (self.engine.life.clone(), group.kept().to_bytes());
                // Several times a second while vnodes move: clients' tasks shall not change their thread for each.
                let kept =
                    tokio::task::spawn_blocking(move || life.keep_group_of(start, &bytes)).await;
                if let Err(why) = kept.unwrap_or_else(|why| Err(io::Error::other(why))) {
                    warn!(%why, "what is decided about the topology cannot be kept: trying again");
                    return;
                }
            }
            // A peer's handshake reveals an older copy before any of its messages arrives here, so
            // the stale state never answers that peer.
            if self.engine.life.own().start != start {
                return;
            }
            out.said.iter().for_each(|(to, word)| self.meta_say(*to, word));
            for (number, answer) in out.answers {
                if let Some(sender) = waiting.remove(&number) {
                    let _ = sender.send(answer);
                }
            }
            self.show_group(&group);
        }
    }

    /// Time has passed, and the rest of the node has gone on.
    fn tell_group(self: &Arc<Node>, group: &mut Group, away: &mut Away, out: &mut Out) {
        if self.cluster.agreement.has_left() {
            return;
        }
        let now = self.cluster.moment();
        let decided = &group.document().topology;
        if decided.epoch() > self.cluster.topology().epoch() && self.adopting.try_lock().is_ok() {
            let (node, decided) = (self.clone(), decided.clone());
            tokio::spawn(async move {
                if let Err(why) = node.adopt(decided).await {
                    debug!(%why, "what was decided about the topology is not taken over");
                }
            });
        }
        group.on_topology(&self.cluster.topology());
        group.on_layout(self.cluster.layout_facts());
        group.on_away(away.look(self, now));
        let is_busy = self.look_at_parting(group.document());
        group.on_owing(is_busy || self.owes_others());
        group.on_bound(self.look_at_contracts());
        for (vnode, from, epoch) in self.cluster.taken() {
            group.on_taken(vnode, from, epoch);
        }
        if away.is_due(now) {
            group.on_given_up(self.engine.life.absences().given_up);
            let givers: BTreeSet<NodeId> = group.missing().map(|(_, from, _)| from).collect();
            if let Some(wish) = self.may_move(group.document()) {
                group.ask(NOBODY, Ask::Commit(vec![wish]), now, out);
            }
            // Whoever compares with them may have found nothing to do when it looked last.
            self.mend.tell_debts_of(0..0, |_, out| {
                out.extend(givers.into_iter().map(Effect::Compare));
            });
        }
        if let Some(wish) = self.may_remove(group, away, now) {
            group.ask(NOBODY, Ask::Commit(vec![wish]), now, out);
        }
        let fenced = self.cluster.fenced();
        if fenced > group.adopted() {
            group.on_adopted(fenced, now, out);
        }
        group.on_time(now, out);
    }

    /// Where this node was told that it stands elsewhere than the others know, it tells them.
    fn may_move(&self, document: &Document) -> Option<Wish> {
        let zone = self.meta.zone.as_ref()?;
        let own = document.topology.member(self.cluster.id())?;
        let is_news = own.zone != *zone && document.change.is_none();
        is_news.then(|| Wish::Zone(own.node, zone.clone()))
    }

    /// Where operators want it so, whoever leads removes a member that has been lost for long.
    fn may_remove(&self, group: &Group, away: &Away, now: Moment) -> Option<Wish> {
        let after_ms = self.meta.lost_after_ms;
        if after_ms == 0 || group.leader() != Some(self.cluster.id()) {
            return None;
        }
        let lost = away.lost(now, after_ms)?;
        let hears = |ms: u64| ms < after_ms;
        if self.cluster.heard_elsewhere(lost).is_some_and(hears) {
            return None;
        }
        let wish = spare(group.document(), lost)?;
        warn!(%lost, "out of reach for {} s: it is removed, and what it held is made anew", after_ms / 1_000);
        Some(wish)
    }

    /// The version that removes this node ends its links, and nobody would know what became of writes that it had passed
    /// on. So it passes on none once all vnodes have moved. Whether that version must still wait.
    fn look_at_parting(&self, document: &Document) -> bool {
        let leaving = document.change.as_ref().filter(|change| !change.to.has(self.cluster.id()));
        let progress = leaving.map(|change| change.progress(&document.topology));
        // That version is decided a moment before the links end.
        let is_removed = document.topology.member(self.cluster.id()).is_none()
            && document.epoch() > self.cluster.topology().epoch();
        let has_parted =
            self.requests.part(is_removed || progress.is_some_and(|(done, all)| done == all));
        leaving.is_some() && !has_parted
    }

    /// Whether this node has anything for others that they have not confirmed.
    fn owes_others(&self) -> bool {
        self.cluster.others().any(|peer| {
            let node = self.cluster.routes.node(peer);
            self.mend.hints_for(node).0 > 0 || self.links.lag_of(node).changes > 0
        })
    }

    fn show_group(&self, group: &Group) {
        let mut view = self.meta.view.lock();
        let (document, leader, awaited) = (group.document(), group.leader(), group.awaited());
        let is_same = |view: &View| {
            (view.document.epoch(), view.leader) == (document.epoch(), leader)
                && (view.is_blank, &view.awaited) == (group.is_blank(), &awaited)
                && view.voters == group.members().voters
        };
        let is_news = !view.as_ref().is_some_and(is_same);
        if is_news {
            self.cluster.awaited.lock().clone_from(&awaited);
            let before = view.as_ref().map(|view| view.document.epoch());
            if before.is_some_and(|before| before != document.epoch()) {
                info!(epoch = document.epoch().0, "the topology was changed");
            }
            let voters = group.members().voters.clone();
            let goal = |document: &Document| document.change.as_ref().map(|one| one.to.clone());
            let since = match view.as_ref().filter(|view| goal(&view.document) == goal(document)) {
                Some(view) => view.since,
                None => {
                    let change = document.change.as_ref();
                    let done = change.map_or(0, |change| change.progress(&document.topology).0);
                    (self.cluster.moment(), done)
                }
            };
            let is_blank = group.is_blank();
            *view =
                Some(View { document: document.clone(), leader, voters, is_blank, awaited, since });
        }
    }
}
