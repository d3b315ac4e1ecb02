//! Tracks up to where this replica has every write of each author (sans-I/O). While the
//! [common watermark](super::gc_watermark) waits for a member, that gives the
//! [author watermarks](crate::causality::watermark).
//!
//! ```text
//!   author                                       replica
//!   reads a vnode's clock, T
//!   its writes up to T are in the streams
//!   no exchange is pending ── report: T ──────►  the stream has caught up, and no exchange
//!                                                is pending: it has all those writes
//! ```
//!
//! No third node takes part, so each side of a partition makes progress.
//!
//! Invariant: only a running actor reports, and only on its own writes. So a write that just an
//! unreachable member has, even by an author that has lost it since, is never taken as removed.

use std::collections::BTreeMap;

use crate::base::id::{Actor, NodeId, VnodeId};
use crate::base::time::{Dot, Hlc};
use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::causality::watermark::Watermark;

/// An author's statement that it has sent all its writes up to a timestamp, for some vnodes.
///
/// Layout: `actor u32 │ { vnode u16 · hlc u64 } …`
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProgressReport {
    /// The author.
    pub actor: Actor,
    /// The author's later writes to each vnode have greater timestamps.
    pub clocks: Vec<(VnodeId, Hlc)>,
}

impl ProgressReport {
    /// Appends the encoded report.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u32(self.actor.0);
        for (vnode, hlc) in &self.clocks {
            out.put_u16(vnode.0);
            out.put_u64(hlc.0);
        }
    }

    /// Decodes a report from all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<ProgressReport, WireError> {
        let mut cursor = Cursor::new(bytes);
        let (actor, mut clocks) = (Actor(cursor.u32()?), Vec::new());
        while !cursor.is_empty() {
            clocks.push((VnodeId(cursor.u16()?), Hlc(cursor.u64()?)));
        }
        Ok(ProgressReport { actor, clocks })
    }
}

/// The reports on the current link to a peer.
#[derive(Clone, Debug, Default)]
struct LinkReports {
    sent: BTreeMap<VnodeId, Hlc>,
    /// Received, but some of the writes may still be missing.
    unconfirmed: BTreeMap<VnodeId, Dot>,
}

/// How far this replica has the writes of each author, by vnode.
#[derive(Clone, Debug, Default)]
pub struct AuthorProgress {
    links: BTreeMap<NodeId, LinkReports>,
    known: BTreeMap<(VnodeId, Actor), Hlc>,
}

impl AuthorProgress {
    /// There is a new link to `peer`, which may have lost the writes that it reported earlier.
    pub fn on_link_up(&mut self, peer: NodeId) {
        self.links.remove(&peer);
    }

    /// This node may have lost data of `vnode`, or starts a new copy of it.
    pub fn reset_vnode(&mut self, vnode: VnodeId) {
        self.known.retain(|(other, _), _| *other != vnode);
        self.links.values_mut().for_each(|link| _ = link.unconfirmed.remove(&vnode));
    }

    /// Records this node's own progress.
    pub fn on_own_report(&mut self, own: &ProgressReport) {
        self.known.extend(own.clocks.iter().map(|&(vnode, hlc)| ((vnode, own.actor), hlc)));
    }

    /// What is new to `peer` in this node's report, of the vnodes for which it `is_in_step`.
    pub fn report_for(
        &mut self,
        peer: NodeId,
        own: &ProgressReport,
        is_in_step: impl Fn(VnodeId) -> bool,
    ) -> Option<ProgressReport> {
        let sent = &mut self.links.entry(peer).or_default().sent;
        let is_due = |&(vnode, hlc): &(VnodeId, Hlc)| {
            hlc > sent.get(&vnode).copied().unwrap_or_default() && is_in_step(vnode)
        };
        let clocks: Vec<_> = own.clocks.iter().copied().filter(is_due).collect();
        sent.extend(clocks.iter().copied());
        (!clocks.is_empty()).then_some(ProgressReport { actor: own.actor, clocks })
    }

    /// Handles a report from `peer`.
    pub fn on_report(&mut self, peer: NodeId, report: &ProgressReport) {
        if report.actor.node() == peer {
            let dots =
                report.clocks.iter().map(|&(vnode, hlc)| (vnode, Dot::new(hlc, report.actor)));
            self.links.entry(peer).or_default().unconfirmed.extend(dots);
        }
    }

    /// Accepts the received reports for each vnode and peer that `is_in_step`. All received writes
    /// must have been merged.
    pub fn confirm(&mut self, is_in_step: impl Fn(VnodeId, NodeId) -> bool) {
        for (&peer, link) in &mut self.links {
            link.unconfirmed.retain(|&vnode, dot| {
                let is_confirmed = is_in_step(vnode, peer);
                if is_confirmed {
                    self.known.insert((vnode, dot.actor), dot.hlc);
                }
                !is_confirmed
            });
        }
    }

    /// The author watermarks that `vnode` may have.
    pub fn watermark(&self, vnode: VnodeId) -> Watermark {
        let known = self.known.range((vnode, Actor(0))..=(vnode, Actor(u32::MAX)));
        Watermark::new(Hlc::ZERO, known.map(|(&(_, actor), &hlc)| Dot::new(hlc, actor)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::Boot;

    const PEER: NodeId = NodeId(2);
    const AUTHOR: Actor = Actor::new(PEER, Boot(1));
    const V: VnodeId = VnodeId(3);

    fn report(hlc: u64) -> ProgressReport {
        ProgressReport { actor: AUTHOR, clocks: vec![(V, Hlc(hlc))] }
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
        let (mut progress, to) = (AuthorProgress::default(), NodeId(1));
        assert_eq!(progress.report_for(to, &report(5), |_| false), None);
        for _ in 0..2 {
            assert_eq!(progress.report_for(to, &report(5), |_| true), Some(report(5)));
            assert_eq!(progress.report_for(to, &report(5), |_| true), None);
            progress.on_link_up(to);
        }
    }

    #[test]
    fn report_has_a_fixed_encoding() {
        let mut bytes = Vec::new();
        report(5).encode(&mut bytes);
        assert_eq!(bytes, [1, 0, 2, 0, 3, 0, 5, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(ProgressReport::decode(&bytes), Ok(report(5)));
        assert!(ProgressReport::decode(&bytes[..13]).is_err());
    }
}
