//! What a node has to hear or to compare before it may answer for its vnodes alone, and when it counts.
//!
//! A replica that lost a link may have missed writes that others acknowledged: the peer that went may
//! have told only a third replica of its last ones, and a peer that comes may have coordinated while
//! it was out of sight. So what both hold waits for that peer's stream; where a stream is not enough,
//! trees are *owed* a comparison. Until neither is so, a vnode is *unsettled*: a read asks as many
//! replicas as it takes to meet every acknowledged write (N−W+1).
//!
//! ```text
//!              a link     ┌────────┐ nothing left to send again ┌─────────┐
//!        ┌───────────────►│ coming ├───────────────────────────►│ through │ what is owed is compared;
//!  ┌─────┴───┐            └───┬────┘ (a gap: everything is owed)└────┬────┘ after a gap the peer is
//!  │ awaited │◄───────────────┴──────── the link is lost ────────────┘      told when that is done
//!  └─────┬───┘
//!        └── nobody waits for it ──► given up: its last changes may have reached third replicas only,
//!                                    so those are owed a comparison with this node
//! ```
//!
//! A node that was away does not count until it has met somebody, and nothing is unsettled. One that
//! has lost something does not count until its peers have restored it ([`super::recovery`]).
//!
//! Invariants: a comparison settles only what was owed when it began, and restores only what was lost
//! before. Debts to a peer that is given up are kept, but nobody waits for them.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::Moment;

use super::message::Scope;
use super::recovery::{Lost, Recovery};
use super::schedule::{Need, Urgent};
use super::share::Demands;

mod topology;

/// A place in the order in which things came to be owed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Mark(u64);

impl Mark {
    fn next(&mut self) -> Mark {
        self.0 += 1;
        *self
    }
}

/// What the node must do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// There may be something to compare with that peer.
    Compare(NodeId),
    /// That peer is told that everything was compared since its stream went on `after` that change.
    /// What it need not remember any more must be in the log first.
    Settled {
        /// Who is told.
        peer: NodeId,
        /// The change.
        after: u64,
    },
    /// This node counts from now on, or does not any more ([`Debts::counts`]).
    Counts,
}

/// A comparison of a vnode that is through.
#[derive(Clone, Copy, Debug)]
pub struct Compared {
    /// What was compared.
    pub vnode: VnodeId,
    /// With whom.
    pub peer: NodeId,
    /// [`Debts::mark`] when it began.
    pub began: Mark,
    /// Whether this node has compared all that it holds, with its history: else it restores nothing.
    pub whole: bool,
    /// Whether the peer counted from its start to its end.
    pub counting: bool,
}

/// What a process knows of its past when it begins.
#[derive(Clone, Debug, Default)]
pub struct Past {
    /// Whether there was one, so that it may have missed something.
    pub away: bool,
    /// Whether the node has others, and has met none of them since its folder was made. For all it
    /// knows that was wiped.
    pub unmet: bool,
    /// Who was given up by an operator.
    pub given_up: BTreeSet<NodeId>,
}

/// A vnode that this node takes over.
#[derive(Clone, Debug)]
struct Joining {
    epoch: u64,
    /// Whose copy of it was compared since that one went by the epoch.
    taken: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stream {
    Awaited,
    Coming,
    Through,
    /// `unresolved`: others that may know of its last changes were gone, too.
    GivenUp {
        unresolved: bool,
    },
}

#[derive(Clone, Debug)]
struct Peer {
    stream: Stream,
    /// After which change its stream went on behind a gap.
    gap: Option<u64>,
    owed: BTreeMap<VnodeId, Mark>,
    /// The same of what it may know of that was removed: this node may still be sent it by others. Nobody
    /// waits for that before removals are to be forgotten.
    unheard: BTreeMap<VnodeId, Mark>,
    /// What it was sent in comparisons, and has not confirmed.
    unsure: BTreeMap<VnodeId, Mark>,
    /// No write by an older topology can be completed with it any more, and since when.
    fenced: (u64, Mark),
    /// The epoch at which it was fenced when it had caught up with this node's stream. `None`: it
    /// has not caught up on the present link.
    delivered_at: Option<u64>,
    /// Vnodes that it has ceased to be a replica of, and whose last writes it may have coordinated.
    former: BTreeSet<VnodeId>,
}

impl Peer {
    fn new(stream: Stream) -> Peer {
        Peer {
            stream,
            gap: None,
            owed: BTreeMap::new(),
            unheard: BTreeMap::new(),
            unsure: BTreeMap::new(),
            fenced: (0, Mark::default()),
            delivered_at: None,
            former: BTreeSet::new(),
        }
    }

    /// Nothing is compared with it any more but vnodes that it holds.
    fn keep(&mut self, is_shared: impl Fn(VnodeId) -> bool) {
        for vnodes in [&mut self.owed, &mut self.unheard, &mut self.unsure] {
            vnodes.retain(|&vnode, _| is_shared(vnode));
        }
    }

    fn is_linked(&self) -> bool {
        matches!(self.stream, Stream::Coming | Stream::Through)
    }
}

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Debts {
    /// The other replicas of each vnode that this node holds.
    others: BTreeMap<VnodeId, Box<[NodeId]>>,
    peers: BTreeMap<NodeId, Peer>,
    joining: BTreeMap<VnodeId, Joining>,
    beside: BTreeSet<VnodeId>,
    /// Vnodes that this node does not serve, and whose copy may contain undelivered hints.
    absorbed_hints: BTreeSet<VnodeId>,
    moving: BTreeMap<VnodeId, u64>,
    mark: Mark,
    /// When something was lost last.
    lost: Mark,
    quorums: Demands,
    recovery: Recovery,
    /// Whether it was away, and has not yet compared itself with those in reach.
    returning: bool,
    unmet: bool,
    /// Whether the peers were heard from, or waited for in vain.
    greeted: bool,
    rests_until: Option<Moment>,
    /// Whether the log takes nothing, so that what peers send is not kept.
    ignoring: bool,
    /// Whether removals are to be forgotten, as soon as this node vouches for that.
    forgetting: bool,
    /// Whether it counted when that was last said.
    counted: bool,
}

impl Debts {
    /// The arguments are those of a [`Share`](super::share::Share).
    pub fn new(
        peers: impl IntoIterator<Item = NodeId>,
        others: BTreeMap<VnodeId, Box<[NodeId]>>,
        quorums: impl Into<Demands>,
        recovery: Recovery,
    ) -> Debts {
        Debts {
            others,
            peers: peers.into_iter().map(|node| (node, Peer::new(Stream::Awaited))).collect(),
            joining: BTreeMap::new(),
            beside: BTreeSet::new(),
            absorbed_hints: BTreeSet::new(),
            moving: BTreeMap::new(),
            mark: Mark::default(),
            lost: Mark::default(),
            quorums: quorums.into(),
            recovery,
            returning: false,
            unmet: false,
            greeted: false,
            rests_until: None,
            ignoring: false,
            forgetting: false,
            counted: true,
        }
    }

    // ---- this node ----------------------------------------------------------------------------

    /// A process begins: everybody is away.
    pub fn on_start(&mut self, past: &Past, now: Moment, out: &mut Vec<Effect>) {
        for &peer in self.peers.keys() {
            self.recovery.on_unlinked(peer, now);
            if past.given_up.contains(&peer) {
                self.recovery.give_up(peer);
            }
        }
        (self.returning, self.unmet) = (past.away || past.unmet, past.unmet);
        self.look_whether_it_counts(out);
    }

    /// The peers were heard from, or waited for long enough: who has not come is given up.
    pub fn on_greeted(&mut self, out: &mut Vec<Effect>) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.on_given_up(peer, out));
        self.greeted = true;
        self.look_whether_it_counts(out);
    }

    /// A peer knows this node: its folder is not a new one any more.
    pub fn on_met(&mut self, out: &mut Vec<Effect>) {
        self.unmet = false;
        self.look_whether_it_counts(out);
    }

    /// This node slept, and others may have taken over what it coordinated. It comes back as one that
    /// was away, not before `until`.
    pub fn on_slept(&mut self, until: Moment, out: &mut Vec<Effect>) {
        (self.returning, self.rests_until) = (true, Some(until));
        self.look_whether_it_counts(out);
    }

    /// Something may be lost of what this node held, of each vnode what `lost` says. What was
    /// exchanged before, or is under way, restores nothing of it.
    pub fn on_lost(&mut self, lost: impl Fn(VnodeId) -> Option<Lost>, out: &mut Vec<Effect>) {
        self.lost = self.mark.next();
        self.joining.values_mut().for_each(|joining| joining.taken.clear());
        for (&vnode, others) in &self.others {
            if let Some(lost) = lost(vnode) {
                self.recovery.begin_anew(vnode, others, self.quorums.of(vnode), lost);
                if self.beside.contains(&vnode) {
                    self.recovery.count_all_the_same(vnode);
                }
                // What the peers' streams had brought may be lost with it.
                for peer in others {
                    owe(&mut self.peers, vnode, *peer, &mut self.mark);
                }
            }
        }
        self.compare_what_is_owed(out);
        self.look_whether_it_counts(out);
    }

    /// The log takes nothing from now on, or takes writes again. What it then lacks is lost:
    /// [`Debts::on_lost`] comes first, or it would count in between with all that it missed.
    pub fn on_log(&mut self, takes: bool, out: &mut Vec<Effect>) {
        self.ignoring = !takes;
        self.compare_what_is_owed(out);
    }

    /// Time passes.
    pub fn on_tick(&mut self, now: Moment, out: &mut Vec<Effect>) {
        self.rests_until = self.rests_until.filter(|until| now < *until);
        self.recovery.on_tick(now);
        self.look_whether_it_counts(out);
    }

    // ---- a peer and its stream ----------------------------------------------------------------

    /// There is a link to `peer`.
    pub fn on_link_up(&mut self, peer: NodeId) {
        self.recovery.on_linked(peer);
        self.set_stream(peer, Stream::Coming);
    }

    /// The link to `peer` is gone.
    pub fn on_link_lost(&mut self, peer: NodeId, now: Moment) {
        self.recovery.on_unlinked(peer, now);
        self.set_stream(peer, Stream::Awaited);
        self.on_undelivered(peer);
        // What it was sent last may not have come.
        let unsure = self.peers.get_mut(&peer).map(|known| std::mem::take(&mut known.unsure));
        for vnode in unsure.into_iter().flatten().map(|(vnode, _)| vnode) {
            owe(&mut self.peers, vnode, peer, &mut self.mark);
        }
    }

    fn set_stream(&mut self, peer: NodeId, stream: Stream) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.stream = stream;
        }
    }

    /// The stream of `peer` goes on behind a gap, after that change.
    pub fn on_gap(&mut self, peer: NodeId, after: u64) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.gap = Some(after);
            self.owe_all(peer);
        }
    }

    /// `peer` has nothing more to send again: what it coordinated meanwhile is here, or owed.
    pub fn on_caught_up(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if !self.peers.get(&peer).is_some_and(Peer::is_linked) {
            return;
        }
        self.set_stream(peer, Stream::Through);
        self.owe_for_absent(peer);
        if self.peers[&peer].gap.is_some() {
            self.owe_former(peer, out);
        }
        out.push(Effect::Compare(peer));
        self.look_whether_compared(peer, out);
        self.look_whether_it_counts(out);
    }

    /// `peer` may know what others that are gone told nobody else here.
    fn owe_for_absent(&mut self, peer: NodeId) {
        let unresolved = |known: &Peer| known.stream == Stream::GivenUp { unresolved: true };
        let absent = self.peers.iter().filter(|(_, known)| unresolved(known));
        let absent: Vec<NodeId> = absent.map(|(node, _)| *node).collect();
        for (&vnode, others) in self.others.iter().filter(|(_, others)| others.contains(&peer)) {
            if others.iter().any(|other| absent.contains(other)) {
                owe(&mut self.peers, vnode, peer, &mut self.mark);
            }
        }
    }

    /// `peer` and this node do not agree on what it has sent: only a comparison shows what is missing.
    pub fn on_miscounted(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        self.owe_all(peer);
        self.compare_what_is_owed(out);
    }

    /// Another contract counts, and nothing is under way any more by the one before: all copies are compared.
    pub fn on_bound(&mut self, out: &mut Vec<Effect>) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.owe_all(peer));
        self.compare_what_is_owed(out);
    }

    fn owe_all(&mut self, peer: NodeId) {
        for (&vnode, _) in self.others.iter().filter(|(_, others)| others.contains(&peer)) {
            owe(&mut self.peers, vnode, peer, &mut self.mark);
        }
    }

    /// Nobody waits for `peer` any more. Its last changes may have reached third replicas only.
    pub fn on_given_up(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if self.peers.get(&peer).is_none_or(|known| known.stream != Stream::Awaited) {
            return;
        }
        let mut unresolved = false;
        for (&vnode, others) in self.others.iter().filter(|(_, others)| others.contains(&peer)) {
            for &third in others.iter().filter(|&&third| third != peer) {
                if self.peers.get(&third).is_some_and(Peer::is_linked) {
                    owe(&mut self.peers, vnode, third, &mut self.mark);
                } else {
                    unresolved = true;
                }
            }
        }
        self.owe_former(peer, out);
        self.set_stream(peer, Stream::GivenUp { unresolved });
        self.compare_what_is_owed(out);
        self.look_whether_it_counts(out);
    }

    /// `third` takes nothing of `lost` any more: what it took until now is owed.
    pub fn on_unfollowed(&mut self, lost: NodeId, third: NodeId, out: &mut Vec<Effect>) {
        if self.peers.get(&lost).is_none_or(Peer::is_linked) {
            return;
        }
        let both = |others: &[NodeId]| others.contains(&lost) && others.contains(&third);
        for (&vnode, _) in self.others.iter().filter(|(_, others)| both(others)) {
            owe(&mut self.peers, vnode, third, &mut self.mark);
        }
        self.compare_what_is_owed(out);
    }

    /// An operator says that `peer`, which is away, never returns.
    pub fn on_never(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        self.recovery.give_up(peer);
        self.look_whether_it_counts(out);
    }

    /// `peer` was back since this node's folder said that it is apart.
    pub fn on_back(&mut self, peer: NodeId) {
        self.recovery.on_back(peer);
    }

    // ---- comparisons --------------------------------------------------------------------------

    /// For whoever begins a comparison now.
    pub fn mark(&self) -> Mark {
        self.mark
    }

    /// What a comparison that `peer` begins now settles here when it is through; `None`: nothing.
    /// Trees of states are worked out before they are compared, so what was owed in between may not
    /// be in them; and what this node may have lost only a comparison of its own restores.
    pub fn mark_of_answer(&self, vnode: VnodeId, scope: Scope) -> Option<Mark> {
        let settles = !scope.compares_states() && !self.recovery.is_missing(vnode);
        settles.then_some(self.mark)
    }

    /// Whether anything may be compared with `peer` now. Streams bring most of what differs, and bring
    /// it once; and what cannot be kept is not asked for.
    pub fn may_compare(&self, peer: NodeId) -> bool {
        let is_through = |known: &Peer| known.stream == Stream::Through;
        self.peers.get(&peer).is_some_and(is_through) && !self.ignoring
    }

    /// What must be compared with `peer` first; `counts`: whether it does.
    pub fn urgent(&self, peer: NodeId, counts: bool, busy: impl Fn(VnodeId) -> bool) -> Urgent {
        let wanted = |vnode: &VnodeId| {
            !busy(*vnode) && self.recovery.wanted(*vnode).any(|other| other == peer)
        };
        let fenced = self.peers.get(&peer).map_or(0, |known| known.fenced.0);
        let joins = |vnode: &VnodeId| {
            !busy(*vnode) && self.joining[vnode].epoch <= fenced && self.lacks(*vnode, peer)
        };
        let missing = || self.recovery.missing().find(wanted);
        let joining = || self.joining.keys().copied().find(joins);
        let mut owed = self.peers.get(&peer).into_iter().flat_map(|known| known.owed.keys());
        let known = self.peers.get(&peer).filter(|_| self.forgetting);
        let mut unheard = known.into_iter().flat_map(|known| known.unheard.keys());
        Urgent {
            // One that does not count may have forgotten the same. What is owed asks it all the same.
            recovering: counts.then(|| missing().or_else(joining)).flatten(),
            owed: owed.find(|vnode| !busy(**vnode)).copied(),
            unheard: unheard.find(|vnode| !busy(**vnode)).copied(),
        }
    }

    /// What must be compared of `vnode`, if there is such a need. Where this node holds nothing of it, all costs no more
    /// than what differs, and spares the second comparison that the first floor would wait for.
    pub fn scope(&self, vnode: VnodeId, need: Need, is_empty: bool) -> Scope {
        match need {
            Need::Owed if is_empty => Scope::Whole,
            Need::Recovering | Need::Unheard | Need::Asked => Scope::Whole,
            _ if self.recovery.is_missing(vnode) => Scope::Whole,
            Need::Owed | Need::Periodic => Scope::Differing,
        }
    }

    /// `peer` is sent something of a vnode in a comparison. The answer is for [`Debts::on_confirmed`].
    pub fn on_sent(&mut self, vnode: VnodeId, peer: NodeId) -> Mark {
        let mark = self.mark.next();
        if let Some(known) = self.peers.get_mut(&peer) {
            known.unsure.insert(vnode, mark);
        }
        mark
    }

    /// `peer` has what it was sent of a vnode, and all that it was sent before.
    pub fn on_confirmed(&mut self, vnode: VnodeId, peer: NodeId, sent: Mark) {
        if let Some(known) = self.peers.get_mut(&peer)
            && known.unsure.get(&vnode).is_some_and(|last| *last <= sent)
        {
            known.unsure.remove(&vnode);
        }
    }

    /// A comparison or a repair has brought news of a vnode by somebody who cannot tell the others any
    /// more: this node does.
    pub fn on_learned(&mut self, vnode: VnodeId, out: &mut Vec<Effect>) {
        self.owe_replicas(vnode);
        self.compare_what_is_owed(out);
    }

    fn owe_replicas(&mut self, vnode: VnodeId) {
        for &peer in self.others.get(&vnode).into_iter().flatten() {
            owe(&mut self.peers, vnode, peer, &mut self.mark);
        }
    }

    /// Removals are to be forgotten. What this node has not heard of them it must hear before, or a value that
    /// comes late would live on here: what lives does not tell of them.
    pub fn on_forgetting(&mut self, out: &mut Vec<Effect>) {
        let due = |known: &Peer| known.stream == Stream::Through && !known.unheard.is_empty();
        if !self.forgetting && self.peers.values().any(due) {
            self.forgetting = true;
            let due = self.peers.iter().filter(|(_, known)| due(known));
            out.extend(due.map(|(peer, _)| Effect::Compare(*peer)));
        }
    }

    /// Whether a comparison of all of a vnode that began then brings what this node lacks of it, whether that was lost or
    /// is taken over.
    pub fn is_filled_by(&self, vnode: VnodeId, began: Mark) -> bool {
        let lacks = self.recovery.is_missing(vnode) || self.joining.contains_key(&vnode);
        lacks && began >= self.lost && !self.ignoring
    }

    /// A comparison is through. While the log took nothing, what came was dropped.
    pub fn on_compared(&mut self, compared: &Compared, out: &mut Vec<Effect>) {
        let Compared { vnode, peer, began, whole, counting } = *compared;
        if self.ignoring {
            return;
        }
        if let Some(known) = self.peers.get_mut(&peer)
            && known.owed.get(&vnode).is_some_and(|owed| *owed <= began)
        {
            known.owed.remove(&vnode);
        }
        if let Some(known) = self.peers.get_mut(&peer)
            && whole
            && known.unheard.get(&vnode).is_some_and(|unheard| *unheard <= began)
        {
            known.unheard.remove(&vnode);
            self.forgetting = self.peers.values().any(|known| !known.unheard.is_empty());
        }
        if whole && began >= self.lost {
            self.recovery.on_exchanged(vnode, peer, counting);
            self.take_over(vnode, peer, began, counting);
        }
        self.look_whether_compared(peer, out);
        self.look_whether_it_counts(out);
    }

    /// All that `peer` holds of a vnode is here, as of `began` at least.
    fn take_over(&mut self, vnode: VnodeId, peer: NodeId, began: Mark, counting: bool) {
        let Some(known) = self.peers.get(&peer).filter(|_| counting && self.lacks(vnode, peer))
        else {
            return;
        };
        let (fenced, since) = known.fenced;
        if let Some(joining) = self.joining.get_mut(&vnode)
            && joining.epoch <= fenced
            && began >= since
        {
            joining.taken.insert(peer);
            if self.beside.contains(&vnode) && self.is_taken_over(vnode) {
                // An empty folder lacked it, too.
                self.recovery.keep(|other| other != vnode);
            }
        }
    }

    // ---- what follows -------------------------------------------------------------------------

    fn compare_what_is_owed(&self, out: &mut Vec<Effect>) {
        let due = |known: &Peer| known.stream == Stream::Through && !known.owed.is_empty();
        let due = self.peers.iter().filter(|(_, known)| due(known));
        out.extend(due.map(|(peer, _)| Effect::Compare(*peer)));
    }

    fn look_whether_compared(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if let Some(known) = self.peers.get_mut(&peer)
            && known.stream == Stream::Through
            && known.owed.is_empty()
            && !self.ignoring
            && let Some(after) = known.gap.take()
        {
            out.push(Effect::Settled { peer, after });
        }
    }

    fn look_whether_it_counts(&mut self, out: &mut Vec<Effect>) {
        if self.returning
            && self.greeted
            && !self.unmet
            && self.rests_until.is_none()
            && self.is_settled()
        {
            self.returning = false;
        }
        let counts = self.counts();
        if counts != self.counted {
            self.counted = counts;
            out.push(Effect::Counts);
        }
    }

    // ---- how things stand ---------------------------------------------------------------------

    /// Whether `vnode` waits for anybody, or must be compared.
    pub fn is_unsettled(&self, vnode: VnodeId) -> bool {
        let others = self.others.get(&vnode).into_iter().flatten();
        others.filter_map(|peer| self.peers.get(peer)).any(|known| match known.stream {
            Stream::Awaited | Stream::Coming => true,
            Stream::Through => known.owed.contains_key(&vnode),
            Stream::GivenUp { .. } => false,
        })
    }

    /// Whether this node knows of nothing of `vnode` that it or another replica might lack.
    pub fn is_clean(&self, vnode: VnodeId) -> bool {
        let Some(others) = self.others.get(&vnode) else { return true };
        let is_through = |known: &Peer| {
            known.stream == Stream::Through
                && !known.owed.contains_key(&vnode)
                && !known.unheard.contains_key(&vnode)
                && !known.unsure.contains_key(&vnode)
        };
        let lacks = |peer: &NodeId| self.lacks(vnode, *peer);
        !self.recovery.is_missing(vnode)
            && !self.absorbed_hints.contains(&vnode)
            && !others.iter().any(lacks)
            && others.iter().filter_map(|peer| self.peers.get(peer)).all(is_through)
    }

    /// Whether others may have been told by `lost` what this node was not, or it may still be told more. Once that one
    /// `is_back` it tells only what it had begun before.
    pub fn may_lack_of(&self, lost: NodeId, is_back: bool) -> bool {
        let stream = self.peers.get(&lost).map(|known| known.stream);
        // Who was gone, too, when that one was given up, and is back, owes something as soon as its stream is through.
        let is_open = stream == Some(Stream::GivenUp { unresolved: true });
        let owes = |vnode: &VnodeId, third: &NodeId| {
            let known = self.peers.get(third).filter(|_| *third != lost || is_back);
            known.filter(|known| known.is_linked()).is_some_and(|known| {
                known.owed.contains_key(vnode) || is_open && known.stream == Stream::Coming
            })
        };
        let mut shared = self.others.iter().filter(|(_, others)| others.contains(&lost));
        let may_tell = match stream {
            Some(Stream::Coming) => true,
            Some(Stream::Through) => !is_back,
            _ => false,
        };
        may_tell || shared.any(|(vnode, others)| others.iter().any(|third| owes(vnode, third)))
    }

    /// Whether no vnode is unsettled.
    pub fn is_settled(&self) -> bool {
        let answers = |vnode: &&VnodeId| !self.beside.contains(vnode);
        !self.others.keys().filter(answers).any(|&vnode| self.is_unsettled(vnode))
    }

    /// Whether nothing is owed to anybody, who is away among them.
    pub fn has_compared_all(&self) -> bool {
        let is_equal = |known: &Peer| known.stream == Stream::Through && known.owed.is_empty();
        self.recovery.is_over() && self.peers.values().all(is_equal)
    }

    /// Whether this node counts, as far as it has all that it should.
    pub fn counts(&self) -> bool {
        self.recovery.is_over() && !self.returning
    }

    /// Whether the node has others, and has met none of them since its folder was made.
    pub fn is_unmet(&self) -> bool {
        self.unmet
    }

    /// Whether it was away, and has not yet compared itself with those in reach.
    pub fn is_returning(&self) -> bool {
        self.returning
    }

    /// Whether the peers were heard from, or waited for in vain.
    pub fn is_greeted(&self) -> bool {
        self.greeted
    }

    /// What of its vnodes may be lost.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }
}

fn owe(peers: &mut BTreeMap<NodeId, Peer>, vnode: VnodeId, peer: NodeId, mark: &mut Mark) {
    if let Some(known) = peers.get_mut(&peer) {
        let mark = mark.next();
        known.owed.insert(vnode, mark);
        known.unheard.insert(vnode, mark);
    }
}

#[cfg(test)]
#[path = "debts_tests.rs"]
mod tests;
