//! Tracks up to where this replica has every write of each author (sans-I/O). While the
//! [common watermark](super::gc_watermark) waits for a member, that gives the
//! [author watermarks](kvorum_causality::watermark).
//!
//! ```text
//!   author                                       replica
//!   reads a vnode's clock, T
//!   its writes up to T are in the streams
//!   no exchange is pending ──── sent: T ──────►  the stream has caught up, and no exchange
//!                          ◄─── received: T ───  is pending: it has all those writes
//!   a write quorum has them ─── replicated: T ►  T is the author's watermark, on both
//! ```
//!
//! The write quorum is needed because a vnode can move away from fewer replicas without them. What
//! they store then becomes hints, which convey tombstones but no watermark. It also lets a
//! [poll](super::holder_poll) tell a purged delete from a loss. So after a gap, a replica counts
//! only once a full exchange has brought it the tombstones.
//!
//! Invariant: only a running actor reports, and only on its own writes. So a write that just an
//! unreachable member has, even by an author that has lost it since, is never taken as removed.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use kvorum_base::id::{Actor, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::watermark::Watermark;

/// The state of one vnode between a report's sender and its receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct VnodeProgress {
    /// The sender has sent all its writes up to here, and its later ones have greater timestamps.
    sent: Hlc,
    /// A write quorum has the sender's writes up to here.
    replicated: Hlc,
    /// The sender has the receiver's writes up to here.
    received: Hlc,
}

/// The vnodes whose progress has changed since the last report on a link.
///
/// Layout: `actor u32 │ { vnode u16 · sent u64 · replicated u64 · received u64 } …`
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProgressReport {
    actor: Actor,
    vnodes: Vec<(VnodeId, VnodeProgress)>,
}

impl ProgressReport {
    /// Appends the encoded report.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u32(self.actor.0);
        for (vnode, VnodeProgress { sent, replicated, received }) in &self.vnodes {
            out.put_u16(vnode.0);
            [sent, replicated, received].into_iter().for_each(|hlc| out.put_u64(hlc.0));
        }
    }

    /// Decodes a report from all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<ProgressReport, WireError> {
        let mut at = Cursor::new(bytes);
        let (actor, mut vnodes) = (Actor(at.u32()?), Vec::new());
        while !at.is_empty() {
            let vnode = VnodeId(at.u16()?);
            let [sent, replicated, received] = [at.u64()?, at.u64()?, at.u64()?].map(Hlc);
            vnodes.push((vnode, VnodeProgress { sent, replicated, received }));
        }
        Ok(ProgressReport { actor, vnodes })
    }
}

/// What this node may report of a vnode.
#[derive(Clone, Debug)]
pub struct OwnProgress {
    /// The vnode.
    pub vnode: VnodeId,
    /// Its writes up to here are in the streams; zero if it cannot tell.
    pub sent: Hlc,
    /// The replicas that the streams alone keep up to date.
    pub in_step: SmallVec<NodeId, 4>,
    /// The replicas whose deletes this one may have missed. It does not count for their writes.
    pub lacks_deletes_of: SmallVec<NodeId, 4>,
    /// The replicas in step in other regions. They are sent the report, but are in no write quorum.
    pub remote_in_step: SmallVec<NodeId, 4>,
    /// How many other replicas form a write quorum with this one.
    pub others_needed: usize,
}

/// One vnode's reports on the current link to a peer.
#[derive(Clone, Copy, Debug, Default)]
struct LinkReports {
    outgoing: VnodeProgress,
    confirmed: Option<VnodeProgress>,
    /// Received, but some of the writes may still be missing.
    unconfirmed: Option<(Actor, VnodeProgress)>,
}

/// A map of a few entries. Every vnode is visited ten times a second, on a serving thread.
type FewEntries<K, V> = SmallVec<(K, V), 2>;

fn entry_of<K: PartialEq, V: Default>(entries: &mut FewEntries<K, V>, key: K) -> &mut V {
    let index = entries.iter().position(|(other, _)| *other == key).unwrap_or_else(|| {
        entries.push((key, V::default()));
        entries.len() - 1
    });
    &mut entries[index].1
}

#[derive(Clone, Debug, Default)]
struct VnodeReports {
    links: FewEntries<NodeId, LinkReports>,
    known: FewEntries<Actor, Hlc>,
}

/// How far this replica has the writes of each author, by vnode.
#[derive(Clone, Debug, Default)]
pub struct AuthorProgress {
    vnodes: Vec<VnodeReports>,
}

impl AuthorProgress {
    fn reports_of(&mut self, vnode: VnodeId) -> &mut VnodeReports {
        if self.vnodes.len() <= vnode.index() {
            self.vnodes.resize_with(vnode.index() + 1, VnodeReports::default);
        }
        &mut self.vnodes[vnode.index()]
    }

    /// There is a new link to `peer`, which may have lost the writes that it reported earlier.
    pub fn on_link_up(&mut self, peer: NodeId) {
        self.vnodes.iter_mut().for_each(|it| it.links.retain(|(other, _)| *other != peer));
    }

    /// This node may have lost data of `vnode`, or starts a new copy of it.
    pub fn reset_vnode(&mut self, vnode: VnodeId) {
        let VnodeReports { links, known } = self.reports_of(vnode);
        known.clear();
        links.iter_mut().for_each(|(_, link)| (link.confirmed, link.unconfirmed) = (None, None));
    }

    /// Records the progress of this node's `actor`. Returns the reports to send.
    pub fn on_own_progress(
        &mut self,
        actor: Actor,
        vnodes: impl IntoIterator<Item = OwnProgress>,
    ) -> BTreeMap<NodeId, ProgressReport> {
        let mut reports = BTreeMap::new();
        for own in vnodes {
            let OwnProgress { vnode, sent, in_step, remote_in_step, others_needed, .. } = own;
            let VnodeReports { links, known } = self.reports_of(vnode);
            let received_by = |&peer| Some(entry_of(links, peer).confirmed?.received);
            let mut copies: SmallVec<Hlc, 5> =
                in_step.iter().filter_map(received_by).chain([sent]).collect();
            copies.sort_unstable_by(|a, b| b.cmp(a));
            let known = entry_of(known, actor);
            *known = copies.get(others_needed).map_or(*known, |&hlc| hlc.min(sent).max(*known));
            for &peer in in_step.iter().chain(&remote_in_step) {
                let link = entry_of(links, peer);
                let confirmed = link.confirmed.filter(|_| !own.lacks_deletes_of.contains(&peer));
                let received = confirmed.map_or(Hlc::ZERO, |theirs| theirs.sent);
                let progress = VnodeProgress { sent, replicated: sent.min(*known), received };
                if std::mem::replace(&mut link.outgoing, progress) != progress {
                    let empty = ProgressReport { actor, vnodes: Vec::new() };
                    reports.entry(peer).or_insert(empty).vnodes.push((vnode, progress));
                }
            }
        }
        reports
    }

    /// Handles a report from `peer`.
    pub fn on_report(&mut self, peer: NodeId, report: &ProgressReport) {
        for &(vnode, theirs) in report.vnodes.iter().filter(|_| report.actor.belongs_to(peer)) {
            entry_of(&mut self.reports_of(vnode).links, peer).unconfirmed =
                Some((report.actor, theirs));
        }
    }

    /// Accepts the received reports for each vnode and peer that `is_in_step`. All received writes
    /// must have been merged.
    pub fn confirm(&mut self, is_in_step: impl Fn(VnodeId, NodeId) -> bool) {
        for (VnodeReports { links, known }, vnode) in self.vnodes.iter_mut().zip(0..=u16::MAX) {
            for (peer, link) in links {
                let confirmed = link.unconfirmed.take_if(|_| is_in_step(VnodeId(vnode), *peer));
                if let Some((actor, theirs)) = confirmed {
                    let known = entry_of(known, actor);
                    *known = theirs.replicated.max(*known);
                    link.confirmed = Some(theirs);
                }
            }
        }
    }

    /// The author watermarks that `vnode` may have.
    pub fn watermark(&self, vnode: VnodeId) -> Watermark {
        let known = self.vnodes.get(vnode.index()).into_iter().flat_map(|it| &it.known);
        Watermark::new(Hlc::ZERO, known.map(|&(actor, hlc)| Dot::new(hlc, actor)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::Boot;

    const PEER: NodeId = NodeId(2);
    const AUTHOR: Actor = Actor::new(PEER, Boot(1));
    const ME: Actor = Actor::new(NodeId(1), Boot(1));
    const V: VnodeId = VnodeId(3);

    fn report(hlc: u64) -> ProgressReport {
        let progress = VnodeProgress { sent: Hlc(hlc + 1), replicated: Hlc(hlc), received: Hlc(4) };
        ProgressReport { actor: AUTHOR, vnodes: vec![(V, progress)] }
    }

    /// Returns how many peers get a report.
    fn send_up_to_seven(progress: &mut AuthorProgress, others_needed: usize) -> usize {
        let own = OwnProgress {
            lacks_deletes_of: SmallVec::new(),
            remote_in_step: SmallVec::new(),
            vnode: V,
            sent: Hlc(7),
            in_step: [PEER][..].into(),
            others_needed,
        };
        progress.on_own_progress(ME, [own]).len()
    }

    #[test]
    fn own_watermark_is_what_a_write_quorum_has() {
        let mut progress = AuthorProgress::default();
        progress.on_report(PEER, &report(5));
        progress.confirm(|_, _| true);
        for (others_needed, expected) in [(2, 0), (1, 4), (0, 7)] {
            send_up_to_seven(&mut progress, others_needed);
            assert_eq!(progress.watermark(V).of(ME), Hlc(expected));
        }
    }

    #[test]
    fn report_counts_once_its_own_link_is_in_step() {
        let mut progress = AuthorProgress::default();
        progress.on_report(PEER, &report(5));
        progress.confirm(|_, _| false);
        assert!(progress.watermark(V).is_none());
        progress.confirm(|_, _| true);
        progress.on_report(PEER, &report(9));
        progress.on_link_up(PEER);
        progress.on_report(NodeId(3), &report(9));
        progress.confirm(|_, _| true);
        assert_eq!(progress.watermark(V).authors(), [Dot::new(Hlc(5), AUTHOR)]);
        progress.reset_vnode(V);
        assert!(progress.watermark(V).is_none());
    }

    #[test]
    fn unchanged_clock_is_reported_once_per_link() {
        let mut progress = AuthorProgress::default();
        for _ in 0..2 {
            assert_eq!([0; 2].map(|_| send_up_to_seven(&mut progress, 1)), [1, 0]);
            progress.on_link_up(PEER);
        }
    }

    #[test]
    fn report_has_a_fixed_encoding() {
        let mut bytes = Vec::new();
        report(5).encode(&mut bytes);
        assert_eq!(bytes[..6], [1, 0, 2, 0, 3, 0]);
        assert_eq!(bytes[6..], [6u64, 5, 4].map(u64::to_le_bytes).concat());
        assert_eq!(ProgressReport::decode(&bytes), Ok(report(5)));
        assert!(ProgressReport::decode(&bytes[..13]).is_err());
    }
}
