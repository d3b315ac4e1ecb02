//! The next version of the document: every vnode as much further as is safe by what is known of the members.
//!
//! ```text
//!            writes: old        old and new         old and new              new
//!            reads:  old        old                 new                      new
//!  vnode     Stable ──────► BothReadOld ──────► BothReadNew ──────────► Stable
//!                 room    ▲      │      fenced: N−W+1 old   │  fenced: N−R+1 old
//!                         └──────┘      filled: the new     ▼
//!                          abort                      BothReadNew, the other way round: abort
//! ```
//!
//! A replica refuses whatever an older version of its vnode's row asks of it. So once N−W+1 of the old replicas
//! know a row, no write can be completed by who still goes by the one before, and what was completed is with one
//! of any N−W+1. The new replicas take it from those, not from anybody: who is not fenced may yet take a write that
//! only old replicas hold. They take it from R at least, for a read may have answered an undecided write, which only
//! N−R+1 have. In the same way N−R+1 that know the third row end all reads from the old ones.
//!
//! Where a change is given up, or led elsewhere, nothing has to be undone: a vnode that is not read from its new
//! replicas yet is stable again at once. One that is has both lists complete, so they change places.
//!
//! Nobody is waited for longer than the contract needs: a member that dies holds up what it was to be filled
//! with, and nothing else. But the old replicas drop their copies only when enough of the new ones live: so many as
//! another one would take the vnode over from. If those who are missing never return, it goes back to the old ones.
//!
//! An aligned main ring whose vnodes all go to the same nodes moves in lockstep: all its rows take each step in the
//! same version. One node then coordinates it at every stage, and a transaction over several vnodes that meets the
//! quorums of one row meets those of all.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{NodeId, VnodeId};
use crate::ring::contract::{Contract, Level};
use crate::ring::topology::main_ring::{is_same_set, sort_by_priority};
use crate::ring::topology::{Epoch, Placement, Stage};

use super::bound::Bound;
use super::document::{Change, Document};

/// What a member has said of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Heard {
    /// It goes by this version, also after a crash.
    pub epoch: Epoch,
    /// The vnodes that it has taken over, each with the epoch of the row that told it to: from enough old replicas
    /// that knew this row before.
    pub filled: BTreeSet<(VnodeId, Epoch)>,
    /// Whether it holds something for others that they do not have yet.
    pub owes: bool,
    /// Whether it has been out of reach for long.
    pub is_away: bool,
    /// By which contracts it goes.
    pub bound: Bound,
}

/// What is known of the members. Who is not there has not been heard.
pub type Known = BTreeMap<NodeId, Heard>;

/// What the tests take away to see that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rule {
    /// The new replicas are complete before they are read.
    Filled,
    /// Reads from the old replicas are over before they miss writes.
    FencedReads,
    /// What is read from its new replicas already is not simply dropped by an abort.
    Back,
}

/// What one step is worked out from.
pub(super) struct Steps<'a> {
    pub(super) document: &'a Document,
    pub(super) known: &'a Known,
    /// So many vnodes move at once at each member, to it or from it.
    pub(super) moving_max: usize,
    pub(super) without: Option<Rule>,
}

/// The next version; `None`: nothing is to be done, or something must happen first.
pub fn next(document: &Document, known: &Known, moving_max: usize) -> Option<Document> {
    let further = || Steps { document, known, moving_max, without: None }.next();
    document.shifted(known).or_else(further).or_else(|| document.settled(known))
}

/// How many of `replicas` must know a row, so that no write by the one before can be completed.
pub fn write_fence(contract: Contract, replicas: usize) -> usize {
    let contract = contract.capped(replicas);
    contract.n() - contract.w() + 1
}

/// From how many of `replicas`, fenced in that way, a new one takes a vnode over. So it misses neither a completed
/// write, which W of them have, nor what a read has answered: perhaps an undecided write, which N−R+1 have.
pub fn sources(contract: Contract, replicas: usize) -> usize {
    write_fence(contract, replicas).max(contract.capped(replicas).r())
}

/// How many of `replicas` must know a row, so that no read by the one before can be completed. Where the contract
/// allows stale ones, it is enough that writes go on.
pub fn read_fence(contract: Contract, replicas: usize) -> usize {
    let capped = contract.capped(replicas);
    match capped.level() {
        Level::Eventual => write_fence(contract, replicas),
        _ => capped.n() - capped.r() + 1,
    }
}

/// Who must have taken a vnode over before it is read from its new replicas: who is new to it. Where there will be
/// fewer than before, the others must make up for who leaves.
pub fn must_fill(row: &Placement) -> impl Iterator<Item = NodeId> + '_ {
    let is_shorter = row.pending.len() < row.replicas.len();
    let fills = move |node: &NodeId| is_shorter || !row.replicas.contains(node);
    row.pending.iter().copied().filter(fills)
}

impl Steps<'_> {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Whether a member goes by `epoch`, or will never go by anything any more.
    fn knows(&self, change: &Change, node: NodeId, epoch: Epoch) -> bool {
        let heard = self.known.get(&node);
        change.lost.contains(&node) || heard.is_some_and(|heard| heard.epoch >= epoch)
    }

    /// Who is to leave and is out of reach.
    fn lost(&self, change: &Change) -> BTreeSet<NodeId> {
        let leaves = |node| change.to.members.iter().all(|member| member.node != node);
        let away = self.known.iter().filter(|(node, heard)| heard.is_away && leaves(**node));
        away.map(|(node, _)| *node).chain(change.lost.iter().copied()).collect()
    }

    /// How many of a list may be there again, or are.
    fn left(change: &Change, list: &[NodeId]) -> usize {
        list.iter().filter(|node| !change.lost.contains(node)).count()
    }

    /// Whether what was ever told to anybody is with those new replicas that live, or at least with as many as are
    /// left.
    fn is_safe(&self, change: &Change, vnode: VnodeId, row: &Placement) -> bool {
        let lives = |node: &&NodeId| {
            let heard = self.known.get(node);
            heard.is_some_and(|heard| !heard.is_away && heard.epoch >= row.epoch)
        };
        let needed = self.document.sources(vnode, row.pending.len());
        let living = row.pending.iter().filter(lives).count();
        living >= needed.min(Self::left(change, &row.pending))
    }

    /// Whether too many of the new replicas will never return, and the old ones are better off.
    fn must_go_back(&self, change: &Change, vnode: VnodeId, row: &Placement) -> bool {
        let [old, new] = [&row.replicas, &row.pending].map(|list| Self::left(change, list));
        new < self.document.sources(vnode, row.pending.len()) && new < old
    }

    fn is_fenced(&self, change: &Change, row: &Placement, needed: usize) -> bool {
        let knows = |node: &&NodeId| self.knows(change, **node, row.epoch);
        row.replicas.iter().filter(knows).count() >= needed
    }

    fn is_filled(&self, vnode: VnodeId, row: &Placement) -> bool {
        let told = (vnode, row.epoch);
        must_fill(row)
            .all(|node| self.known.get(&node).is_some_and(|heard| heard.filled.contains(&told)))
    }

    /// A row that moves, one step further on its way to `goal`.
    fn further(
        &self,
        change: &Change,
        vnode: VnodeId,
        row: &Placement,
        goal: &[NodeId],
    ) -> Option<Placement> {
        let stable = |replicas: &[NodeId]| {
            let order = if is_same_set(replicas, goal) { goal } else { replicas };
            Placement { replicas: order.to_vec(), ..Placement::default() }
        };
        let leads_back = is_same_set(&row.replicas, goal);
        let reads_new = |replicas: &[NodeId], pending: &[NodeId]| Placement {
            replicas: replicas.to_vec(),
            pending: pending.to_vec(),
            stage: Stage::BothReadNew,
            epoch: row.epoch,
        };
        let reads = self.document.read_fence(vnode, row.replicas.len());
        match row.stage {
            Stage::Stable => None,
            // It leads back, or elsewhere since. If nobody is left who had it, whatever others took of it counts.
            Stage::BothReadOld if !is_same_set(&row.pending, goal) => {
                Some(match Self::left(change, &row.replicas) {
                    0 => reads_new(&row.replicas, &row.pending),
                    _ => stable(&row.replicas),
                })
            }
            Stage::BothReadOld => {
                // From fenced ones, so there are enough of these.
                let is_filled = self.is_filled(vnode, row) || !self.keeps(Rule::Filled);
                is_filled.then(|| reads_new(&row.replicas, &row.pending))
            }
            Stage::BothReadNew if leads_back && self.keeps(Rule::Back) => {
                Some(reads_new(&row.pending, &row.replicas))
            }
            Stage::BothReadNew if leads_back => Some(stable(&row.replicas)),
            Stage::BothReadNew if self.must_go_back(change, vnode, row) => {
                Some(reads_new(&row.pending, &row.replicas))
            }
            Stage::BothReadNew => {
                let is_fenced =
                    self.is_fenced(change, row, reads) || !self.keeps(Rule::FencedReads);
                (is_fenced && self.is_safe(change, vnode, row)).then(|| stable(&row.pending))
            }
        }
    }

    /// How many rows, from the first, move in lockstep: those of the main ring, or none.
    fn lockstep_rows(&self, change: &Change) -> usize {
        let topology = &self.document.topology;
        let main = topology.main_vnodes();
        let is_lockstep = topology.aligned_row().is_some() && change.to.is_on_one_set(main);
        if is_lockstep { main.into() } else { 0 }
    }

    pub(super) fn next(&self) -> Option<Document> {
        let change = self.document.change.as_ref()?;
        let before = self.document.rows();
        let lost = self.lost(change);
        if lost != change.lost {
            return self.document.after(Some(Change { lost, ..change.clone() }), before).ok();
        }
        let mut rows = before.clone();
        let goals = &change.to.lists.lists;
        for ((vnode, row), goal) in (0..).map(VnodeId).zip(&mut rows).zip(goals) {
            if let Some(next) = self.further(change, vnode, row, goal) {
                *row = next;
            }
        }
        let lockstep = self.lockstep_rows(change);
        if rows.iter().zip(&before).take(lockstep).any(|(row, before)| row == before) {
            rows[..lockstep].clone_from_slice(&before[..lockstep]);
        }
        let mut moving = BTreeMap::<NodeId, usize>::new();
        for node in rows.iter().filter(|row| row.stage != Stage::Stable).flat_map(movers) {
            *moving.entry(node).or_default() += 1;
        }
        for (index, (row, goal)) in rows.iter_mut().zip(goals).enumerate() {
            if row.stage != Stage::Stable || row.replicas == *goal {
                continue;
            }
            if is_same_set(&row.replicas, goal) {
                row.replicas.clone_from(goal);
                continue;
            }
            let mut next =
                Placement { pending: goal.clone(), stage: Stage::BothReadOld, ..row.clone() };
            let is_lockstep = index < lockstep;
            if is_lockstep {
                sort_by_priority(&mut next.pending, &change.to.members);
            }
            let movers: Vec<NodeId> = movers(&next).collect();
            let has_room = |node| moving.get(node).is_none_or(|count| *count < self.moving_max);
            // From then on writes need W of both lists: who has not come yet must not be missed in them.
            let has_come = |node: &NodeId| {
                row.replicas.contains(node)
                    || self.known.get(node).is_some_and(|heard| !heard.is_away)
            };
            if (is_lockstep || movers.iter().all(has_room)) && goal.iter().all(has_come) {
                movers.into_iter().for_each(|node| *moving.entry(node).or_default() += 1);
                *row = next;
            }
        }
        if rows != before {
            return self.document.after(Some(change.clone()), rows).ok();
        }
        let is_done = rows
            .iter()
            .zip(goals)
            .all(|(row, goal)| row.stage == Stage::Stable && row.replicas == *goal);
        (is_done && self.may_leave(change)).then(|| self.document.after(None, rows).ok()).flatten()
    }

    /// Whether those who are to leave hold nothing any more that others lack.
    fn may_leave(&self, change: &Change) -> bool {
        let stays = |node| change.to.members.iter().any(|member| member.node == node);
        let epoch = self.document.epoch();
        let members = self.document.topology.members().iter().map(|member| member.node);
        let mut leaving = members.filter(|node| !stays(*node) && !change.lost.contains(node));
        leaving.all(|node| {
            let heard = self.known.get(&node);
            heard.is_some_and(|heard| heard.epoch >= epoch && !heard.owes)
        })
    }
}

/// Who is busy with a row that moves: who gives, and who gets.
fn movers(row: &Placement) -> impl Iterator<Item = NodeId> + '_ {
    let gives = row.replicas.iter().filter(|node| !row.pending.contains(node));
    let gets = row.pending.iter().filter(|node| !row.replicas.contains(node));
    gives.chain(gets).copied()
}
