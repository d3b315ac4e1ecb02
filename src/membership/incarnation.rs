//! Node incarnations (sans-I/O): detects that a node has lost its data directory or was restored
//! from an older copy.
//!
//! A node cannot detect that by itself. So every start draws a random *nonce*, which is stored in
//! the data directory, and peers remember the last start of the node that they met. They report it
//! when they meet again:
//!
//! ```text
//!              starts in the directory       a peer: "I met your start 3, nonce 5c"
//!   intact     1:a7  2:19  3:5c  4:f0        3 is known: all is well
//!   wiped      1:e0                          3 is unknown: the next incarnation is 4
//!   older      1:a7  2:19  3:d1  4:08        3 differs: the next incarnation is 5
//! ```
//!
//! Start numbers alone would not suffice. A directory that lost its later starts may have been
//! started again in isolation, until its number exceeded all that peers remember.
//!
//! A peer's information about a third node is accepted where there is none yet, so a node that has
//! lost its own table learns of all nodes from the first peer that it meets. It never replaces a
//! direct record, because the third node may not have verified it.
//!
//! Detection needs a peer that remembers, so the choice of [actors](Actor) does not rest on it. The
//! two halves of the nonce give a start a *lasting* and an *interim* actor. Each new actor costs
//! space in the keys that it writes, so a cleanly stopped directory that is no copy passes its
//! lasting actor on, and a crashed one [a spare](super::actor_pool). The node uses the interim one
//! until every member has checked the directory, of which one has run since before this start:
//! unlike a disk, its memory is in no snapshot.
//!
//! Invariant: a start is recorded only after its node has seen what the peer remembered of it, and
//! found nothing there that it had lost.

use std::collections::{BTreeMap, VecDeque};

use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// How many nonces a data directory keeps. What a peer remembers from before those is not verified.
pub(crate) const NONCES_MAX: usize = 256;

/// The half of a start's nonce that gives its lasting actor.
pub fn lasting_bits(nonce: u64) -> u32 {
    (nonce >> u32::BITS) as u32
}

/// One incarnation of a node, as its peers know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Incarnation {
    /// How often its data directory had been started, including this time.
    pub start: u32,
    /// Its boot number, or a higher one reported for another incarnation.
    pub boot: Boot,
    /// The random nonce of this start.
    pub nonce: u64,
}

impl Incarnation {
    /// The actor that the next start of `node` may inherit.
    pub fn lasting_actor(&self, node: NodeId) -> Actor {
        Actor::drawn(node, lasting_bits(self.nonce))
    }

    /// The actor that no other start of `node` has.
    pub fn interim_actor(&self, node: NodeId) -> Actor {
        Actor::drawn(node, self.nonce as u32)
    }

    fn has_actor(&self, node: NodeId, actor: Actor) -> bool {
        [self.lasting_actor(node), self.interim_actor(node), Actor::new(node, self.boot)]
            .contains(&actor)
    }
}

/// The starts of one node, as recorded in its own data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartHistory {
    /// The first start whose nonce is kept. Earlier ones count as known, or were lost and
    /// recovered.
    first: u32,
    nonces: VecDeque<u64>,
}

impl StartHistory {
    /// The history of a directory that was started `starts` times without recording nonces.
    pub fn without_nonces(starts: u32) -> StartHistory {
        StartHistory { first: starts.saturating_add(1), nonces: VecDeque::new() }
    }

    /// The history from start `first` on, with these nonces, trimmed to the newest that fit.
    pub fn with_nonces(first: u32, nonces: impl IntoIterator<Item = u64>) -> StartHistory {
        let mut starts = StartHistory { first, nonces: nonces.into_iter().collect() };
        starts.trim();
        starts
    }

    /// The first start whose nonce is kept, and the nonces from there on.
    pub fn retained(&self) -> (u32, impl Iterator<Item = u64> + '_) {
        (self.first, self.nonces.iter().copied())
    }

    /// The number of the last start.
    pub fn last(&self) -> u32 {
        (self.first - 1).saturating_add(self.nonces.len() as u32)
    }

    /// The nonce of the last start; 0 if it has none.
    pub fn nonce(&self) -> u64 {
        self.nonces.back().copied().unwrap_or(0)
    }

    /// Records a start.
    pub fn record_start(&mut self, nonce: u64) {
        self.nonces.push_back(nonce);
        self.trim();
    }

    /// Records a start that inherits the `lasting` actor, given by its [bits](lasting_bits).
    pub fn record_continuation(&mut self, lasting: u32, random: u32) {
        self.record_start(u64::from(lasting) << u32::BITS | u64::from(random));
    }

    /// A peer has met an incarnation that is not in this history. Begins a new one that no peer can
    /// know yet, and drops the earlier starts.
    pub fn restart_after(&mut self, incarnation: &Incarnation, nonce: u64) {
        *self = StartHistory::with_nonces(
            self.last().max(incarnation.start).saturating_add(1),
            [nonce],
        );
    }

    /// Whether this directory, currently at boot number `boot`, knows an incarnation that a peer
    /// has met.
    pub fn recognizes(&self, boot: Boot, incarnation: &Incarnation) -> bool {
        let at = incarnation.start.checked_sub(self.first);
        let known = at.is_none_or(|at| self.nonces.get(at as usize) == Some(&incarnation.nonce));
        known && incarnation.boot <= boot
    }

    fn trim(&mut self) {
        let over = self.nonces.len().saturating_sub(NONCES_MAX);
        self.nonces.drain(..over);
        self.first += over as u32;
    }
}

/// The last known incarnation of each node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IncarnationTable {
    by_node: BTreeMap<NodeId, Incarnation>,
}

impl IncarnationTable {
    /// Whether no node was ever met.
    pub fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// The last known incarnation of a node.
    pub fn get(&self, node: NodeId) -> Option<&Incarnation> {
        self.by_node.get(&node)
    }

    /// Whether an actor's incarnation has ended or is unknown, so that no more writes will come
    /// from it.
    pub fn has_ended(&self, actor: Actor) -> bool {
        !self.iter().any(|(node, incarnation)| incarnation.has_actor(node, actor))
    }

    /// All entries, in node order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Incarnation)> {
        self.by_node.iter().map(|(&node, incarnation)| (node, incarnation))
    }

    /// The nodes for which `others` has a later start than this table.
    pub fn restarted_in<'a>(
        &'a self,
        others: &'a IncarnationTable,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let later = |(node, reported): &(NodeId, &Incarnation)| {
            self.get(*node).is_none_or(|known| reported.start > known.start)
        };
        others.iter().filter(later).map(|(node, _)| node)
    }

    /// Records an incarnation met directly, whose node has verified what was remembered of it.
    /// Returns whether the table changed.
    pub fn record(&mut self, node: NodeId, incarnation: Incarnation) -> bool {
        let boot =
            self.get(node).map_or(incarnation.boot, |known| known.boot.max(incarnation.boot));
        let incarnation = Incarnation { boot, ..incarnation };
        self.by_node.insert(node, incarnation) != Some(incarnation)
    }

    /// Merges a peer's table into that of node `me`. Returns whether it changed.
    pub fn merge_indirect(&mut self, me: NodeId, others: &IncarnationTable) -> bool {
        let before = self.clone();
        for (node, reported) in others.iter().filter(|&(node, _)| node != me) {
            let known = self.by_node.entry(node).or_insert(*reported);
            known.boot = known.boot.max(reported.boot);
        }
        *self != before
    }

    /// Takes over the later starts in a peer's table, other than those of node `me`.
    pub fn merge_later(&mut self, me: NodeId, others: &IncarnationTable) {
        let later = Vec::from_iter(self.restarted_in(others).filter(|&node| node != me));
        self.by_node.extend(later.into_iter().map(|node| (node, others.by_node[&node])));
    }

    /// Appends the wire format: `count u16 │ { node u16 · start u32 · boot u16 · nonce u64 } …`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.by_node.len() as u16);
        for (node, Incarnation { start, boot, nonce }) in self.iter() {
            out.put_u16(node.0);
            out.put_u32(*start);
            out.put_u16(boot.0);
            out.put_u64(*nonce);
        }
    }

    /// Decodes the wire format.
    ///
    /// # Errors
    /// The input is truncated.
    pub fn decode(at: &mut Cursor<'_>) -> Result<IncarnationTable, WireError> {
        let mut by_node = BTreeMap::new();
        for _ in 0..at.u16()? {
            let node = NodeId(at.u16()?);
            by_node.insert(
                node,
                Incarnation { start: at.u32()?, boot: Boot(at.u16()?), nonce: at.u64()? },
            );
        }
        Ok(IncarnationTable { by_node })
    }
}

impl FromIterator<(NodeId, Incarnation)> for IncarnationTable {
    fn from_iter<T: IntoIterator<Item = (NodeId, Incarnation)>>(all: T) -> IncarnationTable {
        IncarnationTable { by_node: all.into_iter().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(9);

    fn met(start: u32, boot: u16, nonce: u64) -> Incarnation {
        Incarnation { start, boot: Boot(boot), nonce }
    }

    #[test]
    fn other_table_reveals_restarted_nodes() {
        let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
        let known = IncarnationTable::from_iter([(one, met(4, 1, 7)), (two, met(4, 1, 7))]);
        let others = [(one, met(5, 1, 8)), (two, met(4, 2, 7)), (three, met(1, 1, 9))];
        let restarted: Vec<_> = known.restarted_in(&IncarnationTable::from_iter(others)).collect();
        assert_eq!(restarted, [one, three]);
    }

    #[test]
    fn history_recognizes_only_its_own_starts() {
        let mut starts = StartHistory::without_nonces(0);
        (1..=4).for_each(|start| starts.record_start(start * 11));
        assert_eq!((starts.last(), starts.nonce()), (4, 44));
        for start in 1..=4 {
            assert!(starts.recognizes(Boot(2), &met(start, 2, u64::from(start) * 11)));
            assert!(
                !starts.recognizes(Boot(2), &met(start, 2, 7)),
                "another directory's start {start}"
            );
        }
        assert!(!starts.recognizes(Boot(2), &met(5, 2, 55)), "a start that is lost");
        assert!(!starts.recognizes(Boot(2), &met(3, 3, 33)), "a boot that is lost");
    }

    #[test]
    fn higher_start_number_does_not_hide_a_restored_copy() {
        let mut copy = StartHistory::with_nonces(1, [10, 20]);
        (0..9).for_each(|again| copy.record_start(100 + again));
        let remembered = met(3, 1, 30);
        assert!(copy.last() > remembered.start && !copy.recognizes(Boot(9), &remembered));
    }

    #[test]
    fn restart_after_loss_covers_all_earlier_starts() {
        let mut starts = StartHistory::with_nonces(1, [1]);
        starts.restart_after(&met(8, 5, 80), 90);
        assert_eq!((starts.last(), starts.nonce()), (9, 90));
        for start in 0..9 {
            assert!(starts.recognizes(Boot(6), &met(start, 5, 7)), "start {start} is behind it");
        }
        assert!(
            starts.recognizes(Boot(6), &met(9, 6, 90))
                && !starts.recognizes(Boot(6), &met(9, 6, 7))
        );
        starts.restart_after(&met(3, 7, 30), 100);
        assert_eq!((starts.last(), starts.nonce()), (10, 100), "it never goes back");
    }

    #[test]
    fn only_the_last_nonces_are_kept() {
        let mut starts = StartHistory::without_nonces(40);
        (0..NONCES_MAX as u64 + 5).for_each(|nonce| starts.record_start(nonce));
        let (first, nonces) = starts.retained();
        assert_eq!((first, nonces.count(), starts.last()), (46, NONCES_MAX, 301));
        assert!(
            starts.recognizes(Boot(0), &met(45, 0, 999))
                && !starts.recognizes(Boot(0), &met(46, 0, 999))
        );
        let (first, nonces) = starts.retained();
        assert_eq!(StartHistory::with_nonces(first, nonces), starts.clone());
    }

    #[test]
    fn direct_record_is_not_replaced_by_indirect_one() {
        let mut table = IncarnationTable::default();
        assert!(table.is_empty() && table.record(NodeId(1), met(3, 2, 30)));
        assert!(!table.record(NodeId(1), met(3, 2, 30)));
        let others = [(NodeId(1), met(7, 4, 70)), (NodeId(2), met(5, 5, 50)), (ME, met(6, 6, 60))];
        let others = IncarnationTable::from_iter(others);
        assert!(table.merge_indirect(ME, &others) && !table.merge_indirect(ME, &others));
        assert_eq!(
            table.get(NodeId(1)),
            Some(&met(3, 4, 30)),
            "its own nonce, and the highest boot"
        );
        assert_eq!((table.get(NodeId(2)), table.get(ME)), (Some(&met(5, 5, 50)), None));
        assert!(table.record(NodeId(1), met(8, 1, 80)));
        assert_eq!(table.get(NodeId(1)), Some(&met(8, 4, 80)));
    }

    #[test]
    fn table_round_trips_and_rejects_truncation() {
        let table =
            IncarnationTable::from_iter([(NodeId(1), met(3, 2, 30)), (NodeId(700), met(5, 6, 50))]);
        let mut bytes = Vec::new();
        table.encode(&mut bytes);
        assert_eq!(bytes[..2], [2, 0]);
        assert_eq!(bytes.len(), 2 + 2 * 16);
        assert_eq!(IncarnationTable::decode(&mut Cursor::new(&bytes)), Ok(table));
        for cut in 0..bytes.len() {
            assert!(IncarnationTable::decode(&mut Cursor::new(&bytes[..cut])).is_err());
        }
    }
}
