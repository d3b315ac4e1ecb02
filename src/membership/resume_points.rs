//! Resume points (sans-I/O): detect a data directory with writes from a time that its cluster has
//! rolled back. They are like the switch points in a timeline history of PostgreSQL.
//!
//! A snapshot of a file system leaves no trace in a directory, so it starts no
//! [fork](super::lineage). Each start therefore records where its log ended, and all members keep
//! those records. A directory that has missed some compares them with its own last write:
//!
//! ```text
//!   n1 ───────┬── w ──┤                 a directory of n3 that has w, and misses both points
//!             └─ resumes before w ───►
//!   n3 ───────┬── w ──┤ ···················► returns: all reset their watermarks, and keep w
//!             └─ resumes before w ───►
//! ```
//!
//! An acknowledged write is on two disks. So it can be lost only if the directory's own member and
//! another one have both resumed before it. An older copy never meets that condition.
//!
//! Invariant: a node sends its resume points ahead of any watermark.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::divergence::ActivityClaim;

/// How many points are kept for each member.
pub(crate) const POINTS_MAX: usize = 32;

/// The state of the directory on which a node has started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ResumeKind {
    /// It was new.
    Empty,
    /// Its last process had crashed, or was still running when the directory was copied.
    Unclean,
    /// Its last process had shut down with everything synced.
    Clean,
}

/// One start of a node. Later starts are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ResumePoint {
    /// When the node started. It decides only which points are kept.
    pub started_at: UnixMs,
    /// The random nonce of the start.
    pub nonce: u64,
    /// The latest timestamp in its log.
    pub log_end: Hlc,
    /// The state of its directory.
    pub kind: ResumeKind,
}

/// What a directory knows of its own writes.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryEnd {
    /// Its member.
    pub node: NodeId,
    /// Its latest timestamp.
    pub last_write: Hlc,
    /// Whether every write that it has acknowledged was on a second disk.
    pub has_spare_copies: bool,
}

/// The latest resume points of each node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResumePoints {
    by_node: BTreeMap<NodeId, BTreeSet<ResumePoint>>,
}

impl ResumePoints {
    /// Records a start of this node. A timestamp from a clock that was ahead proves nothing about
    /// the writes that followed its correction, so the log counts only up to the start.
    pub fn record_start(&mut self, node: NodeId, point: ResumePoint) {
        let points = self.by_node.entry(node).or_default();
        let next = points.last().map_or(0, |last| last.started_at.0.saturating_add(1));
        points.insert(ResumePoint {
            started_at: point.started_at.max(UnixMs(next)),
            log_end: point.log_end.min(Hlc::at(point.started_at)),
            ..point
        });
        trim(points);
    }

    /// Whether a start with this nonce is known.
    pub fn has_start(&self, nonce: u64) -> bool {
        self.by_node.values().flatten().any(|point| point.nonce == nonce)
    }

    /// The time of the start of `node` with this nonce, and the nonce's random half.
    pub fn start_of(&self, node: NodeId, nonce: u32) -> Option<(UnixMs, u32)> {
        let point = self.by_node.get(&node)?.iter().find(|point| point.nonce as u32 == nonce)?;
        Some((point.started_at, nonce))
    }

    /// What this directory tells `peer` about the starts of that node.
    pub fn activity_for(&self, peer: NodeId) -> ActivityClaim {
        let points = Vec::from_iter(self.by_node.get(&peer).into_iter().flatten());
        let known_since = if points.len() == POINTS_MAX { points[0].started_at } else { UnixMs(0) };
        let known = points.iter().map(|point| point.nonce as u32).collect();
        ActivityClaim { known, known_since, ..ActivityClaim::default() }
    }

    /// Adds a peer's points. Returns the nodes of which any was new.
    pub fn merge(&mut self, theirs: &ResumePoints) -> Vec<NodeId> {
        let has_news = |node: &NodeId| theirs.missed_by(self, *node).next().is_some();
        let nodes = Vec::from_iter(theirs.by_node.keys().copied().filter(has_news));
        for node in &nodes {
            let points = self.by_node.entry(*node).or_default();
            points.extend(&theirs.by_node[node]);
            trim(points);
        }
        nodes
    }

    /// Whether a peer with the points `theirs` may have watermarks that pass an acknowledged write
    /// which only this directory has.
    pub fn has_diverged_from(&self, theirs: &ResumePoints, own: DirectoryEnd) -> bool {
        let losses = |node| self.losses_in(theirs, node, own.last_write);
        let others = self.by_node.keys().copied().filter(|&node| node != own.node);
        let others = Vec::from_iter(others.flat_map(|node| {
            // A cleanly stopped process has lost nothing, but the next one may be forgotten.
            let has_lost_start = self.missed_by(theirs, node).next().is_some();
            losses(node).filter(move |&kind| kind != ResumeKind::Clean || has_lost_start)
        }));
        losses(own.node).any(|own_loss| {
            // Two empty directories may have followed each other safely. If not, there is a fork.
            let is_second = |&loss| [own_loss, loss] != [ResumeKind::Empty; 2];
            !own.has_spare_copies || others.iter().any(is_second)
        })
    }

    /// The starts of `node` that only `theirs` has, and whose logs may have ended before `hlc`.
    fn losses_in<'a>(
        &'a self,
        theirs: &'a ResumePoints,
        node: NodeId,
        hlc: Hlc,
    ) -> impl Iterator<Item = ResumeKind> + 'a {
        let missed = theirs.missed_by(self, node);
        let are_some_dropped = hlc > Hlc::ZERO && missed.clone().count() == POINTS_MAX;
        let known = missed.filter(move |point| point.log_end < hlc).map(|point| point.kind);
        known.chain(are_some_dropped.then_some(ResumeKind::Unclean))
    }

    /// The points of `node` that `other` lacks, apart from those that it may have dropped.
    fn missed_by<'a>(
        &'a self,
        other: &'a ResumePoints,
        node: NodeId,
    ) -> impl Iterator<Item = &'a ResumePoint> + Clone {
        let is_known = move |point: &ResumePoint| {
            other.by_node.get(&node).is_some_and(|known| {
                known.contains(point) || known.len() == POINTS_MAX && known.first() > Some(point)
            })
        };
        self.by_node.get(&node).into_iter().flatten().filter(move |point| !is_known(point))
    }

    /// The format on the wire and on disk:
    /// `{ node u16 · started_at u64 · nonce u64 · log_end u64 · kind u8 } …`
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (node, points) in &self.by_node {
            for point in points {
                out.put_u16(node.0);
                out.put_u64(point.started_at.0);
                out.put_u64(point.nonce);
                out.put_u64(point.log_end.0);
                out.put_u8(point.kind as u8);
            }
        }
        out
    }

    /// Decodes all of `bytes`.
    ///
    /// # Errors
    /// The input is truncated or malformed.
    pub fn decode(bytes: &[u8]) -> Result<ResumePoints, WireError> {
        const KINDS: [ResumeKind; 3] = [ResumeKind::Empty, ResumeKind::Unclean, ResumeKind::Clean];
        let (mut at, mut all) = (Cursor::new(bytes), ResumePoints::default());
        while !at.is_empty() {
            let points = all.by_node.entry(NodeId(at.u16()?)).or_default();
            let (started_at, nonce, log_end) = (UnixMs(at.u64()?), at.u64()?, Hlc(at.u64()?));
            let kind = *KINDS.get(usize::from(at.u8()?)).ok_or(WireError::Malformed("start"))?;
            points.insert(ResumePoint { started_at, nonce, log_end, kind });
            trim(points);
        }
        Ok(all)
    }
}

fn trim(points: &mut BTreeSet<ResumePoint>) {
    while points.len() > POINTS_MAX {
        points.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::ResumeKind::*;
    use super::*;

    const BEFORE: u64 = 10;
    const WRITE: u64 = 20;
    const AFTER: u64 = 30;

    /// `earlier` with further starts, each a node, the end of its log and its kind.
    fn after(earlier: &ResumePoints, starts: &[(u16, u64, ResumeKind)]) -> ResumePoints {
        let mut points = earlier.clone();
        for &(node, end, kind) in starts {
            let (started_at, nonce) = (UnixMs(1), fastrand::u64(..));
            let point = ResumePoint { started_at, nonce, log_end: Hlc(end), kind };
            points.record_start(NodeId(node), point);
        }
        points
    }

    fn initial() -> ResumePoints {
        after(&ResumePoints::default(), &[(1, 0, Empty), (2, 0, Empty), (3, 0, Empty)])
    }

    /// Whether a directory of n3 with `own` has diverged from a cluster that has had these starts.
    fn diverges(own: &ResumePoints, starts: &[(u16, u64, ResumeKind)], is_sole: bool) -> bool {
        let end =
            DirectoryEnd { node: NodeId(3), last_write: Hlc(WRITE), has_spare_copies: !is_sole };
        own.has_diverged_from(&after(own, starts), end)
    }

    #[test]
    fn directory_diverges_only_if_two_members_have_resumed_before_its_last_write() {
        let own = initial();
        assert!(diverges(&own, &[(1, BEFORE, Unclean), (3, BEFORE, Unclean)], false));
        assert!(diverges(&own, &[(1, BEFORE, Unclean), (3, 0, Empty)], false));
        assert!(diverges(&own, &[(1, 0, Empty), (3, BEFORE, Clean)], false));
        for (case, starts) in [
            ("it was only away", [(1, BEFORE, Unclean), (2, BEFORE, Unclean)]),
            ("it is an older copy", [(1, BEFORE, Unclean), (3, WRITE, Unclean)]),
            ("the other has crashed later", [(1, AFTER, Unclean), (3, 0, Empty)]),
            ("the other had stopped", [(1, BEFORE, Clean), (3, 0, Empty)]),
            ("the other has joined since", [(4, 0, Empty), (3, BEFORE, Unclean)]),
            ("forks decide", [(1, 0, Empty), (3, 0, Empty)]),
        ] {
            assert!(!diverges(&own, &starts, false), "{case}");
        }
    }

    #[test]
    fn one_member_suffices_for_a_write_without_a_second_copy() {
        assert!(diverges(&initial(), &[(3, BEFORE, Unclean)], true));
        assert!(!diverges(&initial(), &[(3, WRITE, Unclean)], true));
    }

    #[test]
    fn clean_stop_is_a_loss_if_the_next_start_is_forgotten() {
        let (snapshots, starts) = (initial(), [(1, BEFORE, Clean), (3, BEFORE, Clean)]);
        let end = DirectoryEnd { node: NodeId(3), last_write: Hlc(WRITE), has_spare_copies: true };
        assert!(after(&snapshots, &starts).has_diverged_from(&after(&snapshots, &starts), end));
    }

    #[test]
    fn dropped_points_count_as_losses_and_do_not_return() {
        let restarts = |count| [(1, AFTER, Clean), (3, AFTER, Clean)].repeat(count);
        assert!(!diverges(&initial(), &restarts(POINTS_MAX - 1), false));
        assert!(diverges(&initial(), &restarts(POINTS_MAX), false));
        let mut own = initial();
        let mut later = after(&own, &restarts(POINTS_MAX));
        assert_eq!(later.merge(&own), []);
        assert_eq!(own.merge(&later), [NodeId(1), NodeId(3)]);
        assert_eq!(own, later);
    }

    #[test]
    fn format_is_stable() {
        let (mut points, started_at) = (ResumePoints::default(), UnixMs(2));
        let point = ResumePoint { started_at, nonce: 3, log_end: Hlc(u64::MAX), kind: Clean };
        points.record_start(NodeId(1), point);
        let words = [2u64, 3, Hlc::at(started_at).0].map(u64::to_le_bytes).concat();
        let bytes = [&[1, 0], &words[..], &[2]].concat();
        assert_eq!(points.encode(), bytes);
        assert_eq!(ResumePoints::decode(&bytes), Ok(points));
        assert!((1..bytes.len()).all(|cut| ResumePoints::decode(&bytes[..cut]).is_err()));
    }
}
