//! On how many disks all is that was written so far (`WAITAOF`).
//!
//! ```text
//!  n1: "who holds all that you have sent?" ─► every node: its peers acknowledge ─► n2, n3 do
//!      "is it on your disk?"               ─► every node: fsync                 ─► n2 does
//! ```
//!
//! A write may have any coordinator, so all are asked. A node that may lack something holds nothing for this.
//!
//! Seats mean nothing to others. What travels are places in the order of ids, a bit for each, and the topology's epoch
//! where that was ever changed: `+1 5` or `+1 5 7`. Every 64 places are a number of their own: `+1 5,0,1 7`.

use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::{Instant, sleep, timeout_at};

use crate::base::id::VnodeId;
use crate::command::unit::rows;
use crate::coordinator::route::Reach;
use crate::coordinator::seat_set::SeatSet;
use crate::node::task::batch::{PeerIndex, ReplyTo};
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::node::task::scripts::{Heard, Sought};
use crate::peer::message::FwdStatus;
use crate::resp::reply::{Protocol, Reply};
use crate::ring::topology::Epoch;

use super::Requests;

/// So long peers have to acknowledge what was sent.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often it is looked whether they have.
const AGAIN: Duration = Duration::from_millis(1);

/// How long it takes until all are asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// What nodes are asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Word {
    /// Which nodes hold all that you have sent?
    Sent,
    /// Is all that you hold on your disk?
    Kept,
}

impl Word {
    const ALL: [(Word, &'static str); 2] = [(Word::Sent, "sent"), (Word::Kept, "kept")];
}

/// Of a topology that was never changed nothing is said: earlier releases know no other.
const FIRST: Epoch = Epoch(1);

/// Nodes as they are told: by their places in the order of ids.
fn text_of(nodes: SeatSet, ranked: &[PeerIndex]) -> String {
    let numbers = ranked.chunks(u64::BITS as usize).map(|seats| {
        let held = (0..).zip(seats).filter(|(_, seat)| nodes.has(**seat));
        held.fold(0u64, |all, (place, _)| all | 1 << place)
    });
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

/// The other way round.
fn nodes_of(text: &str, ranked: &[PeerIndex]) -> Option<SeatSet> {
    let mut nodes = SeatSet::default();
    for (number, seats) in text.split(',').zip(ranked.chunks(u64::BITS as usize)) {
        let number: u64 = number.parse().ok()?;
        let told = (0..).zip(seats).filter(|(place, _)| number >> place & 1 == 1);
        told.for_each(|(_, &seat)| nodes.insert(seat));
    }
    Some(nodes)
}

impl Requests {
    /// Waits until so many disks hold all that was written before, or until that moment; how many do. `is_over`:
    /// nobody waits any more. `is_aside`: side rings count, too, which may have fewer copies.
    pub async fn await_disks(
        &self,
        wanted: usize,
        is_aside: bool,
        until: Option<Instant>,
        is_over: impl Fn() -> bool,
    ) -> usize {
        let mut disks = 0;
        loop {
            // The last count may be cut short by `until`; what a disk held at an earlier one it holds still.
            disks = disks.max(self.disks(is_aside, until).await);
            let is_late = until.is_some_and(|until| Instant::now() + PAUSE >= until);
            if disks >= wanted || is_over() {
                return disks;
            }
            match until.filter(|_| is_late) {
                None => sleep(PAUSE).await,
                Some(until) => {
                    tokio::time::sleep_until(until).await;
                    return disks;
                }
            }
        }
    }

    /// The fewest disks that hold what any vnode holds.
    async fn disks(&self, is_aside: bool, until: Option<Instant>) -> usize {
        let routes = &self.cluster.routes;
        let sent = self.ask_all(Word::Sent, until).await;
        let mut holding: Vec<PeerIndex> = routes.every().collect();
        for node in routes.every() {
            match sent.iter().find(|(other, _)| *other == node) {
                Some((_, holders)) => holding.retain(|&one| one == node || holders.has(one)),
                // Who lacks what it has sent will know by now.
                None if routes.reach(node) == Reach::Down => {}
                None => return 0,
            }
        }
        let kept = self.ask_all(Word::Kept, until).await;
        holding.retain(|&one| kept.iter().any(|(_, nodes)| nodes.has(one)));
        let disks = |vnode| holding.iter().filter(|&&node| routes.answers(vnode, node)).count();
        let counts = |vnode: &VnodeId| is_aside || vnode.0 < routes.main_vnodes();
        self.cluster.used_vnodes().filter(counts).map(disks).min().unwrap_or_default()
    }

    /// What each node answers that does so in time.
    async fn ask_all(&self, word: Word, until: Option<Instant>) -> Vec<(PeerIndex, SeatSet)> {
        let name = Word::ALL.iter().find(|(other, _)| *other == word).map_or("", |(_, name)| name);
        let args = [rows::DISKS.name.as_bytes(), name.as_bytes()];
        let (heard, replies) = (Arc::<Heard>::default(), Arc::<Replies>::default());
        let mut batch = self.batch();
        self.begin(&mut batch);
        let asks = self.ask_others(&mut batch, &rows::DISKS, &args, |asked| {
            Sought::told(heard.clone(), asked, replies.clone(), replies.reserve())
        });
        // Who was not asked is not heard.
        let _ = self.conclude(&mut batch).await;
        let own = (self.cluster.routes.me(), self.nodes_that(word).await);
        if asks {
            let until =
                until.unwrap_or_else(|| Instant::now() + PATIENCE).max(Instant::now() + AGAIN);
            let _ = timeout_at(until, replies.ready()).await;
        }
        let (epoch, ranked) = (self.cluster.topology().epoch(), self.cluster.routes.ranked());
        let read = |reply: &ReplyBytes| {
            let text = std::str::from_utf8(reply).ok()?.strip_prefix('+')?;
            let mut words = text.split_ascii_whitespace();
            let (node, nodes) = (words.next()?.parse::<usize>().ok()?, words.next()?);
            // Who has another topology may call others by these numbers.
            let theirs = words.next().map_or(Some(FIRST.0), |epoch| epoch.parse().ok())?;
            let seat = *ranked.get(node).filter(|_| theirs == epoch.0)?;
            Some((seat, nodes_of(nodes, &ranked)?))
        };
        heard.replies().iter().filter_map(read).chain([own]).collect()
    }

    /// This node's answer.
    async fn nodes_that(&self, word: Word) -> SeatSet {
        let me = self.cluster.routes.me();
        let counts =
            || self.cluster.routes.reach(me).counts() && self.cluster.vnodes_unsettled() == 0;
        match word {
            Word::Sent => self.who_holds_all().await,
            Word::Kept => {
                let engine = self.engine.clone();
                let is_kept = tokio::task::spawn_blocking(move || engine.sync()).await;
                (is_kept.unwrap_or_default() && counts()).then_some(me).into_iter().collect()
            }
        }
    }

    /// The peers that hold all changes that this node has sent so far.
    async fn who_holds_all(&self) -> SeatSet {
        let sent = |peer| {
            let link = self.links.outbox(peer)?;
            link.stream(|stream| (stream.appended(), stream.acked(), stream.has_gap()))
        };
        let mut waiting: SmallVec<[(PeerIndex, u64); 8]> =
            self.cluster.others().filter_map(|peer| Some((peer, sent(peer)?.0))).collect();
        let (mut holding, until) = (SeatSet::default(), Instant::now() + PATIENCE);
        loop {
            waiting.retain(|&mut (peer, upto)| match sent(peer) {
                Some((_, acked, false)) if acked >= upto => {
                    holding.insert(peer);
                    false
                }
                other => other.is_some(),
            });
            if waiting.is_empty() || Instant::now() >= until {
                return holding;
            }
            sleep(AGAIN).await;
        }
    }

    /// Answers a node that asks.
    pub(in crate::node) fn tell_disks(&self, args: &[&[u8]], reply_to: ReplyTo) {
        let named = Word::ALL.iter().find(|(_, name)| args.get(1) == Some(&name.as_bytes()));
        let (Some(node), Some(&(word, _))) = (self.own.upgrade(), named) else { return };
        tokio::spawn(async move {
            let mut reply = Reply::new(Protocol::Resp2);
            let nodes = node.nodes_that(word).await;
            let (epoch, ranked) = (node.cluster.topology().epoch(), node.cluster.routes.ranked());
            let me = ranked.iter().position(|&seat| seat == node.cluster.routes.me()).unwrap_or(0);
            let epoch = if epoch == FIRST { String::new() } else { format!(" {}", epoch.0) };
            reply.simple(&format!("{me} {}{epoch}", text_of(nodes, &ranked)));
            let mut batch = node.batch();
            node.begin(&mut batch);
            batch.settle(reply_to, FwdStatus::Ok, ReplyBytes::from_slice(&reply.bytes));
            // Whoever waits is told by the next deadline.
            let _ = node.conclude(&mut batch).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_told_by_the_order_of_their_ids() {
        // n1, n2 and n5 were there first, then came n3.
        let ranked = [0, 1, 3, 2];
        let nodes = |seats: &[PeerIndex]| seats.iter().copied().collect::<SeatSet>();
        assert_eq!(text_of(nodes(&[0, 3]), &ranked), "5");
        assert_eq!(nodes_of("5", &ranked), Some(nodes(&[0, 3])));
        assert_eq!(nodes_of("16", &ranked), Some(nodes(&[])), "there is no such member");
        assert_eq!(nodes_of("x", &ranked), None);
        let many: Vec<PeerIndex> = (0..130).rev().collect();
        assert_eq!(text_of(nodes(&[129, 128, 1]), &many), "3,0,1");
        assert_eq!(nodes_of("3,0,1", &many), Some(nodes(&[129, 128, 1])));
    }
}
