//! Who counts: what links, gossip and comparisons tell of a member is believed, and what follows from it is
//! done.

use std::ops::Range;
use std::sync::Arc;

use tracing::{error, info, warn};

use crate::anti_entropy::debts::{Debts, Effect};
use crate::base::id::NodeId;
use crate::base::time::Moment;
use crate::coordinator::handover::Belief;
use crate::membership::steering::{Standing, Steering};
use crate::node::cluster::greeting::Greeting;
use crate::node::task::batch::PeerIndex;
use crate::peer::message::Message;
use crate::peer::outbox::Outbox;
use crate::peer::state::DownReason;

use super::Mend;
use super::absence::names;

impl Mend {
    /// Tells one peer's machine of something, and does what follows.
    pub(in crate::node) fn steer(&self, peer: PeerIndex, tell: impl FnOnce(&mut Steering, Moment)) {
        let changed = self.cluster.steer(peer, tell);
        if self.cluster.must_step_back(peer) {
            self.requests.step_back(peer);
        }
        let Some((standing, linked)) = changed else { return };
        match standing {
            // Whoever waits for the peer is told by the end of the link. It will be dialed again.
            Standing::Down if linked => {
                if let Some(link) = self.links.outbox(peer) {
                    link.close(DownReason::Silent);
                }
            }
            Standing::Down => self.pass_by(peer),
            Standing::Up => self.exchanges.with(peer).wake(),
            _ => {}
        }
    }

    /// There is a link to `peer`.
    pub(in crate::node) fn begin_stream(
        &self,
        peer: PeerIndex,
        greeting: &Greeting,
        link: &Arc<Outbox>,
    ) {
        self.tell_debts(|debts, _| debts.on_link_up(self.cluster.routes.node(peer)));
        self.links.begin_stream(peer, greeting, link);
        self.begin_rounds(peer);
        self.look_whether_caught_up(peer);
    }

    /// The link to `peer` is gone.
    pub(in crate::node) fn end_stream(&self, peer: PeerIndex) {
        self.links.end_stream(peer);
        let now = self.cluster.moment();
        self.tell_debts(|debts, _| debts.on_link_lost(self.cluster.routes.node(peer), now));
    }

    /// Nobody waits for `peer` any more, and nothing comes from it.
    pub(in crate::node) fn pass_by(&self, peer: PeerIndex) {
        self.tell_debts(|debts, out| debts.on_given_up(self.cluster.routes.node(peer), out));
        for other in self.cluster.others().filter(|&other| other != peer) {
            self.links.tell_of_lost(other, peer, Belief::GaveUp, &self.engine);
        }
        self.answer_askers(peer);
    }

    /// Nothing comes from `lost` any more: who has asked is told so.
    pub(in crate::node) fn answer_askers(&self, lost: PeerIndex) {
        for asker in self.cluster.take_askers(lost) {
            self.links.tell_of_lost(asker, lost, Belief::GaveUpToo, &self.engine);
        }
    }

    /// The stream of `peer` goes on after that change.
    pub(in crate::node) fn stream_resumes(&self, peer: PeerIndex, after: u64, gap: bool) {
        if self.links.resumes(peer, after, gap) {
            self.tell_debts(|debts, _| debts.on_gap(self.cluster.routes.node(peer), after));
        }
    }

    /// `peer` has nothing to send again: what it coordinated meanwhile is here, or there is a gap.
    pub(in crate::node) fn stream_caught_up(&self, peer: PeerIndex) {
        self.tell_debts(|debts, out| debts.on_caught_up(self.cluster.routes.node(peer), out));
    }

    /// `peer` has counted other changes than came here: one of the two ends is wrong, and nobody knows
    /// which change it is about. An exchange finds what is missing.
    pub(in crate::node) fn stream_miscounted(&self, peer: PeerIndex) {
        let peer = self.cluster.routes.node(peer);
        error!(%peer, "a peer's changes were not counted alike at both ends: comparing everything");
        self.tell_debts(|debts, out| debts.on_miscounted(peer, out));
    }

    /// A peer that has what it missed counts.
    pub(in crate::node) fn look_whether_caught_up(&self, peer: PeerIndex) {
        if self.links.has_caught_up(peer) {
            let node = self.cluster.routes.node(peer);
            self.tell_debts_of(0..0, |debts, _| debts.on_delivered(node));
            self.steer(peer, Steering::on_caught_up);
        }
    }

    /// Looks whether this node may count, and tells the peers if that has changed.
    pub(in crate::node) fn watch_agreement(&self) {
        if self.cluster.agrees_anew() {
            self.cluster.steer_own(&self.engine);
            self.links.tell_status(&self.engine);
        }
    }

    /// Tells the machine of what this node has missed of something, and does what follows.
    pub(in crate::node) fn tell_debts(&self, tell: impl FnOnce(&mut Debts, &mut Vec<Effect>)) {
        self.tell_debts_of(0..self.cluster.routes.vnodes(), tell);
    }

    /// Likewise, of something that settles or unsettles none but these vnodes.
    pub(in crate::node) fn tell_debts_of(
        &self,
        vnodes: Range<u16>,
        tell: impl FnOnce(&mut Debts, &mut Vec<Effect>),
    ) {
        for effect in self.cluster.tell_debts(vnodes, tell) {
            match effect {
                Effect::Compare(peer) => {
                    if let Some(peer) = self.cluster.routes.index(peer) {
                        self.exchanges.with(peer).wake();
                    }
                }
                Effect::Settled { peer, after } => self.tell_settled(peer, after),
                Effect::Counts => self.counts_anew(),
            }
        }
        self.cluster.hear_compared();
    }

    /// `peer` has given `lost` up, or has done so `too`.
    pub(in crate::node) fn unfollowed(&self, peer: PeerIndex, lost: PeerIndex, too: bool) {
        let [third, gone] = [peer, lost].map(|place| self.cluster.routes.node(place));
        self.tell_debts(|debts, out| debts.on_unfollowed(gone, third, out));
        self.cluster.hear_given_up(peer, lost, too);
    }

    /// Whether this node counts has changed.
    fn counts_anew(&self) {
        let (counts, lacking) =
            self.cluster.unsettled.look(|debts| (debts.counts(), debts.recovery().lacking()));
        if counts && !lacking.is_empty() {
            let away = names(&lacking);
            warn!("this node counts without {away}: what nobody else holds comes back with them");
        }
        if counts {
            info!("caught up with the peers in reach: this node counts again");
        }
        self.cluster.steer_own(&self.engine);
        self.links.tell_status(&self.engine);
    }

    /// Tells `peer` that everything was compared with it. What it need not remember any more is in
    /// this node's log by then.
    fn tell_settled(&self, peer: NodeId, after: u64) {
        let Some(peer) = self.cluster.routes.index(peer) else { return };
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        for vnode in self.cluster.shared_vnodes(peer) {
            self.engine.note(&mut batch, vnode);
        }
        batch.to(peer).send(&Message::Settled { after });
        self.requests.conclude_later(batch);
    }
}
