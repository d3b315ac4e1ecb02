//! Who coordinates while a node comes or goes ([`crate::coordinator::handover`]).
//!
//! What a peer is told of it stands in [`Message::Status`](crate::peer::message::Message::Status), behind whether
//! this node counts. Earlier releases say and read nothing there, and are not waited for.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::warn;

use crate::base::id::NodeId;
use crate::base::time::Moment;
use crate::base::wire::Cursor;
use crate::coordinator::handover::{Belief, Handover};
use crate::node::engine::Engine;
use crate::node::task::batch::PeerIndex;
use crate::ring::topology::{Epoch, MEMBERS_MAX};

use super::Cluster;

/// The peer is to step back.
const STEP_BACK: u8 = 1;
/// This node has stepped back for the peer.
const STEPPED_BACK: u8 = 2;
/// This node's WAL is not writable. Earlier releases ignore the bit.
const LOG_FAILING: u8 = 4;

/// A node whose heartbeats were not looked after for so many milliseconds has slept. Others give up who is silent
/// for more than twice that.
const DOZE_MS: u64 = 500;

/// So long is waited for the thread that looks after them, once this node is awake.
const COME_TO_MS: u64 = 100;

/// How far this node has stopped: it begins nothing any more, has told the others, and holds nothing.
const STAYS: u8 = 0;
const LEAVES: u8 = 1;
const TELLS: u8 = 2;
const HAS_LEFT: u8 = 3;

/// What a node says of itself to one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) struct Word {
    pub(in crate::node) counts: bool,
    /// It takes no more hints.
    pub(in crate::node) is_full: bool,
    /// Its WAL is not writable.
    pub(in crate::node) is_log_failing: bool,
    pub(in crate::node) step_back: bool,
    pub(in crate::node) stepped_back: bool,
    /// What it believes of a third one.
    pub(in crate::node) of_lost: Option<(NodeId, Belief)>,
    /// By which topology it goes, and where it is fenced (`super::fences`).
    pub(in crate::node) goes_by: Epoch,
    pub(in crate::node) fenced: Epoch,
}

/// Bytes of a word.
const WORD_SIZE: usize = 22;

impl Word {
    pub(in crate::node) fn encode(self) -> [u8; WORD_SIZE] {
        let handover = (u8::from(self.step_back) * STEP_BACK)
            | (u8::from(self.stepped_back) * STEPPED_BACK)
            | (u8::from(self.is_log_failing) * LOG_FAILING);
        let (lost, belief) = match self.of_lost {
            None => (NodeId(0), 0),
            Some((lost, Belief::GaveUp)) => (lost, 1),
            Some((lost, Belief::GaveUpToo)) => (lost, 2),
            Some((lost, Belief::Hears)) => (lost, 3),
        };
        let [low, high] = lost.0.to_le_bytes();
        let mut word = [0; WORD_SIZE];
        word[..6].copy_from_slice(&[
            u8::from(!self.counts),
            u8::from(self.is_full),
            handover,
            belief,
            low,
            high,
        ]);
        word[6..14].copy_from_slice(&self.goes_by.0.to_le_bytes());
        word[14..].copy_from_slice(&self.fenced.0.to_le_bytes());
        word
    }

    pub(in crate::node) fn decode(body: &[u8]) -> Word {
        let handover = body.get(2).copied().unwrap_or_default();
        let belief = match body.get(3) {
            Some(1) => Some(Belief::GaveUp),
            Some(2) => Some(Belief::GaveUpToo),
            Some(3) => Some(Belief::Hears),
            _ => None,
        };
        let epoch_at = |at: usize| {
            let epoch = body.get(at..at + 8).and_then(|bytes| Cursor::new(bytes).u64().ok());
            Epoch(epoch.unwrap_or_default())
        };
        Word {
            counts: body.first() == Some(&0),
            is_full: body.get(1) == Some(&1),
            is_log_failing: handover & LOG_FAILING != 0,
            step_back: handover & STEP_BACK != 0,
            stepped_back: handover & STEPPED_BACK != 0,
            of_lost: body
                .get(4..6)
                .and_then(|lost| Cursor::new(lost).u16().ok())
                .map(NodeId)
                .zip(belief),
            goes_by: epoch_at(6),
            fenced: epoch_at(14),
        }
    }
}

/// What the node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Handovers {
    own: Mutex<Handover>,
    /// Whether this node holds what others send it.
    stands_by: AtomicBool,
    /// Whether it may have been replaced, and does not know by whom.
    doubts: AtomicBool,
    /// When heartbeats were last looked after, by this node's moments.
    awake: AtomicU64,
    /// How far it has stopped.
    leaving: AtomicU8,
    /// Peers that step back when they are asked to.
    step_back: [AtomicBool; MEMBERS_MAX],
    /// Peers that wait until this node has stepped back.
    wait: [AtomicBool; MEMBERS_MAX],
}

impl Handovers {
    pub(super) fn new() -> Handovers {
        let none = || std::array::from_fn(|_| AtomicBool::new(false));
        Handovers {
            own: Mutex::default(),
            stands_by: AtomicBool::new(false),
            doubts: AtomicBool::new(false),
            awake: AtomicU64::new(u64::MAX),
            leaving: AtomicU8::new(STAYS),
            step_back: none(),
            wait: none(),
        }
    }

    /// `peer` is no member any more.
    pub(super) fn forget(&self, peer: PeerIndex) {
        self.step_back[usize::from(peer)].store(false, Ordering::Release);
        self.wait[usize::from(peer)].store(false, Ordering::Release);
    }
}

impl Cluster {
    /// Whether what others send this node waits, because they have not all stepped back.
    pub(in crate::node) fn stands_by(&self) -> bool {
        self.handovers.stands_by.load(Ordering::Acquire)
    }

    /// Whether this node stops, and leaves everything to others.
    pub(super) fn stops(&self) -> bool {
        self.handovers.leaving.load(Ordering::Acquire) != STAYS
    }

    /// Whether what comes waits until the others coordinate.
    pub(in crate::node) fn is_leaving(&self) -> bool {
        matches!(self.handovers.leaving.load(Ordering::Acquire), LEAVES | TELLS)
    }

    /// This node stops: it begins nothing any more.
    pub(in crate::node) fn begin_to_leave(&self, engine: &Engine) {
        self.handovers.leaving.store(LEAVES, Ordering::Release);
        self.steer_own(engine);
    }

    /// All that this node did is on its way to the others: they may be told.
    pub(in crate::node) fn tell_of_leaving(&self) {
        self.handovers.leaving.store(TELLS, Ordering::Release);
    }

    /// Nothing waits here any more.
    pub(in crate::node) fn has_left(&self) {
        self.handovers.leaving.store(HAS_LEFT, Ordering::Release);
    }

    /// Notes whether a peer steps back when it is asked to.
    pub(in crate::node) fn note_steps_back(&self, peer: PeerIndex, does: bool) {
        self.handovers.step_back[usize::from(peer)].store(does, Ordering::Release);
    }

    /// This node begins to count, or does not any more.
    pub(super) fn begin_handover(&self, counts: bool) {
        let may_coordinate = |peer: &PeerIndex| {
            let steps_back = &self.handovers.step_back[usize::from(*peer)];
            steps_back.load(Ordering::Acquire) && self.routes.reach(*peer).counts()
        };
        let mut own = self.handovers.own.lock();
        let others = self.others().filter(|_| counts).filter(may_coordinate);
        own.begin(others, self.moment());
        self.handovers.stands_by.store(own.stands_by(), Ordering::Release);
    }

    /// Whether this node counts, and others may coordinate in the place of `peer`.
    pub(in crate::node) fn replaces(&self, peer: PeerIndex) -> bool {
        self.routes.reach(self.routes.me()).counts() && self.has_given_up(peer)
    }

    /// Who may take changes of `lost` after this node has given it up.
    pub(super) fn followers_of(&self, lost: PeerIndex) -> impl Iterator<Item = PeerIndex> + '_ {
        let may_follow = move |peer: &PeerIndex| {
            let tells = &self.handovers.step_back[usize::from(*peer)];
            *peer != lost && tells.load(Ordering::Acquire) && self.has_link(*peer)
        };
        self.others().filter(may_follow)
    }

    /// Whether `peer` was not heard for so long that it may have slept.
    pub(in crate::node) fn doubts(&self, peer: PeerIndex) -> bool {
        let view = self.view(self.routes.node(peer), self.moment());
        view.is_none_or(|view| view.silence_ms >= DOZE_MS)
    }

    /// `peer`, to which there is a link again, has taken this node's place meanwhile.
    pub(in crate::node) fn hear_replaced(&self, peer: PeerIndex, engine: &Engine) {
        // Where both gave the other one up, nobody knows better.
        if self.routes.reach(peer).counts() && self.counts(engine) {
            let mut own = self.handovers.own.lock();
            own.also(peer, self.moment());
            self.handovers.stands_by.store(true, Ordering::Release);
            drop(own);
            self.steer_own(engine);
        }
    }

    /// Heartbeats are looked after. If that was not so for long, this node slept, and may have been replaced: it
    /// stands by until all say that they have stepped back. Whether they are to be asked.
    pub(in crate::node) fn wake(&self, engine: &Engine) -> bool {
        let now = self.moment();
        let doubts = self.has_slept(now) && self.counts(engine);
        if doubts {
            self.handovers.doubts.store(true, Ordering::Release);
            self.begin_handover(true);
            self.steer_own(engine);
        }
        self.handovers.awake.store(now.0, Ordering::Release);
        doubts
    }

    /// Whether this node slept before `now`, and does not know it yet.
    #[inline]
    pub(in crate::node) fn has_slept(&self, now: Moment) -> bool {
        now.0.saturating_sub(self.handovers.awake.load(Ordering::Acquire)) >= DOZE_MS
    }

    /// Waits until this node knows that it slept.
    #[cold]
    pub(in crate::node) fn come_to(&self) {
        for _ in 0..COME_TO_MS {
            if !self.has_slept(self.moment()) {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether requests of this node's own clients wait, too, until it is known who coordinates.
    pub(in crate::node) fn holds_all(&self) -> bool {
        self.is_leaving() || self.handovers.doubts.load(Ordering::Acquire)
    }

    /// `peer` has stepped back, or is gone. Whether that was the last one.
    pub(in crate::node) fn hear_stepped_back(&self, peer: PeerIndex) -> bool {
        let mut own = self.handovers.own.lock();
        own.on_stepped_back(peer);
        self.stands_by() && !own.stands_by()
    }

    /// Who is still to step back. Those who were waited for in vain are not among them any more.
    pub(in crate::node) fn still_to_step_back(&self) -> Vec<PeerIndex> {
        let mut own = self.handovers.own.lock();
        for peer in own.on_tick(self.moment()) {
            let peer = self.routes.node(peer);
            warn!(%peer, "a peer does not say that it coordinates no more what is this node's: it is not waited for");
        }
        self.others().filter(|&peer| own.waits_for(peer)).collect()
    }

    /// Nothing that others sent waits here any more.
    pub(in crate::node) fn end_standby(&self) {
        self.handovers.stands_by.store(false, Ordering::Release);
        self.handovers.doubts.store(false, Ordering::Release);
    }

    /// Whether others have yet to step back.
    pub(super) fn gives_way(&self) -> bool {
        self.handovers.own.lock().stands_by()
    }

    /// `peer` waits until this node has stepped back.
    pub(in crate::node) fn owe_step(&self, peer: PeerIndex) {
        self.handovers.wait[usize::from(peer)].store(true, Ordering::Release);
    }

    /// Whether this node has now to step back for `peer`: once it believes that this one counts.
    pub(in crate::node) fn must_step_back(&self, peer: PeerIndex) -> bool {
        self.routes.reach(peer).counts()
            && self.handovers.wait[usize::from(peer)].swap(false, Ordering::AcqRel)
    }

    /// What this node says of itself to `peer`.
    pub(in crate::node) fn word_to(&self, peer: PeerIndex, engine: &Engine) -> Word {
        let is_silent = self.handovers.leaving.load(Ordering::Acquire) == LEAVES;
        Word {
            counts: self.counts(engine) || is_silent,
            is_full: self.routes.is_full(self.routes.me()),
            is_log_failing: engine.ignores_changes(),
            step_back: self.handovers.own.lock().waits_for(peer),
            stepped_back: false,
            of_lost: None,
            goes_by: self.goes_by(),
            fenced: self.fenced(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_is_read_as_it_was_said_and_so_is_that_of_the_first_release() {
        for bits in 0..32u8 {
            let [counts, is_full, step_back, stepped_back, is_log_failing] =
                [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
            for belief in [Belief::GaveUp, Belief::GaveUpToo, Belief::Hears] {
                let of_lost = (bits != 0).then_some((NodeId(0x0100 | u16::from(bits)), belief));
                let (goes_by, fenced) = (Epoch(u64::MAX - 1), Epoch(u64::from(bits)));
                let word = Word {
                    counts,
                    is_full,
                    is_log_failing,
                    step_back,
                    stepped_back,
                    of_lost,
                    goes_by,
                    fenced,
                };
                assert_eq!(Word::decode(&word.encode()), word);
                let none = Epoch(0);
                let earlier = Word { goes_by: none, fenced: none, ..word };
                assert_eq!(Word::decode(&word.encode()[..6]), earlier);
                let before = Word {
                    is_log_failing: false,
                    step_back: false,
                    stepped_back: false,
                    of_lost: None,
                    ..earlier
                };
                assert_eq!(Word::decode(&word.encode()[..2]), before);
            }
        }
    }
}
