//! Whether a member remembers all that it has promised.
//!
//! Who begins with an empty disk, or with an older copy of it, is *blank*: it may have voted for somebody, or kept
//! an entry, and not know of it. It must neither vote again nor be counted among those who have an entry, until
//! nothing that it may have helped to decide can be missed any more:
//!
//! ```text
//!  blank ── follows a leader, and enough voters that remember have spoken ──► sure, for ever
//!     └──── everybody of the newest topology has spoken ────────────────────────┘
//!           (a new cluster begins so, and one in which most voters have lost their disks)
//! ```
//!
//! Either way it knows by then all that those know who have spoken. *Enough* are so many that no majority which
//! decided something with this member's help can have been without one of them.
//!
//! Invariant: a member that is sure stays so, because its disk has what it promises from then on.
//! The exception is a disk that a peer proves to be an older copy: [`super::kept::Kept::forgotten`].

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::NodeId;
use crate::base::time::Moment;
use crate::raft::config::Config;
use crate::raft::log::{Place, Term};
use crate::ring::topology::Epoch;

/// What a member says of its memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Past {
    /// It may have forgotten something.
    pub is_blank: bool,
    /// The newest term that it knows.
    pub term: Term,
    /// Its newest entry.
    pub last: Place,
    /// The newest topology that its disk has.
    pub epoch: Epoch,
}

/// What the simulation takes away to see that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rule {
    /// Who may have forgotten its promises waits at all.
    Waits,
    /// It is not counted among those who have an entry.
    Counts,
    /// A cluster is new only if nobody is left who may know more: most of the voters are not enough.
    Everybody,
}

/// See the head of this file.
#[derive(Debug)]
pub(super) struct Memory {
    is_blank: bool,
    /// A vote that was given before this member forgot it is counted or void by then.
    voids: Moment,
    heard: BTreeMap<NodeId, (Past, Moment)>,
    #[cfg(test)]
    pub(super) without: Option<Rule>,
}

/// Who is asked, and what is known of the group.
pub(super) struct Circle<'a> {
    pub(super) me: NodeId,
    pub(super) own: Past,
    pub(super) config: &'a Config,
    pub(super) leader: Option<NodeId>,
    /// Everybody of the newest topology, but those who never return.
    pub(super) members: &'a BTreeSet<NodeId>,
}

impl Memory {
    pub(super) fn new(is_blank: bool, voids: Moment) -> Memory {
        Memory {
            is_blank,
            voids,
            heard: BTreeMap::new(),
            #[cfg(test)]
            without: None,
        }
    }

    #[cfg(test)]
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "the simulation takes rules away")]
    const fn keeps(&self, _rule: Rule) -> bool {
        true
    }

    /// Whether it may have forgotten something.
    pub(super) fn is_blank(&self) -> bool {
        self.is_blank && self.keeps(Rule::Waits)
    }

    /// Whether others may count what it has.
    pub(super) fn counts(&self) -> bool {
        !self.is_blank() || !self.keeps(Rule::Counts)
    }

    pub(super) fn hear(&mut self, from: NodeId, past: Past, now: Moment) {
        self.heard.insert(from, (past, now));
    }

    /// What was said before `since` may be old by now.
    pub(super) fn forget_before(&mut self, since: Moment) {
        self.heard.retain(|_, (_, at)| *at >= since);
    }

    /// Members that may know more than all who have spoken.
    pub(super) fn silent(&self, circle: &Circle<'_>) -> BTreeSet<NodeId> {
        let is_silent = |node: &NodeId| *node != circle.me && !self.heard.contains_key(node);
        circle.members.iter().copied().filter(is_silent).collect()
    }

    /// Whether this member can be sure now that it knows all that it may have forgotten.
    pub(super) fn may_be_sure(&self, circle: &Circle<'_>, now: Moment) -> bool {
        let own = &circle.own;
        let knows_all = |(past, _): &(Past, Moment)| own.term >= past.term && own.last >= past.last;
        self.heard.values().all(knows_all)
            && (self.is_led_back(circle) && now >= self.voids || self.is_everybody_here(circle))
    }

    fn is_led_back(&self, circle: &Circle<'_>) -> bool {
        // Until `voids`, a voter may still join an election that this member's old vote decides,
        // so its earlier reports do not show that election's term.
        let remembers = |node: &NodeId| {
            self.heard.get(node).is_some_and(|(past, at)| !past.is_blank && *at >= self.voids)
        };
        let are_enough = |half: &BTreeSet<NodeId>| {
            let majority = half.len() / 2 + 1;
            // Those who decided with it were one less.
            let is_one = half.contains(&circle.me);
            let wanted = if is_one { half.len() - majority + 1 } else { majority };
            half.iter().filter(|node| **node != circle.me && remembers(node)).count() >= wanted
        };
        circle.leader.as_ref().is_some_and(remembers) && circle.config.halves().all(are_enough)
    }

    fn is_everybody_here(&self, circle: &Circle<'_>) -> bool {
        if !self.keeps(Rule::Everybody) {
            let is_here = |node| node == circle.me || self.heard.contains_key(&node);
            return circle.config.is_majority(is_here);
        }
        let is_level = |(past, _): &(Past, Moment)| past.epoch == circle.own.epoch;
        self.silent(circle).is_empty() && self.heard.values().all(is_level)
    }

    /// From now on its disk has what it promises.
    pub(super) fn be_sure(&mut self) {
        self.is_blank = false;
        self.heard.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log::Index;

    const LATER: Moment = Moment(100);

    fn past(is_blank: bool, index: u64) -> Past {
        let last = Place { term: Term(1), index: Index(index) };
        Past { is_blank, term: Term(1), last, epoch: Epoch(1) }
    }

    /// Whether n1 of so many voters is sure when those have spoken.
    fn is_sure(voters: u16, leader: Option<u16>, spoken: &[(u16, bool, u64)], now: Moment) -> bool {
        let all: BTreeSet<NodeId> = (1..=voters).map(NodeId).collect();
        let mut memory = Memory::new(true, LATER);
        for (node, is_blank, index) in spoken {
            memory.hear(NodeId(*node), past(*is_blank, *index), now);
        }
        let circle = Circle {
            me: NodeId(1),
            own: past(true, 5),
            config: &Config::of(all.iter().copied()),
            leader: leader.map(NodeId),
            members: &all,
        };
        memory.may_be_sure(&circle, now)
    }

    #[test]
    fn who_forgot_needs_those_who_cannot_all_have_missed_it() {
        let two = [(2, false, 5), (3, false, 5)];
        assert!(is_sure(5, Some(2), &[two[0], two[1], (4, false, 1)], LATER));
        assert!(!is_sure(5, Some(2), &[two[0], two[1], (4, false, 1)], Moment(99)), "a late vote");
        assert!(!is_sure(5, Some(2), &two, LATER), "n4 and n5 may have decided with it");
        assert!(!is_sure(5, Some(2), &[two[0], two[1], (4, false, 6)], LATER), "n4 knows more");
        assert!(!is_sure(5, Some(2), &[two[0], two[1], (4, true, 5)], LATER), "n4 forgot, too");
        assert!(!is_sure(5, None, &[two[0], two[1], (4, false, 1)], LATER), "nobody leads");
    }

    #[test]
    fn reports_from_before_old_votes_expire_do_not_count() {
        let all: BTreeSet<NodeId> = (1..=5).map(NodeId).collect();
        let config = Config::of(all.iter().copied());
        let (me, leader) = (NodeId(1), Some(NodeId(2)));
        let circle = Circle { me, own: past(true, 5), config: &config, leader, members: &all };
        let mut memory = Memory::new(true, LATER);
        for (at, is_sure) in [(Moment(99), false), (LATER, true)] {
            (2..=4).for_each(|node| memory.hear(NodeId(node), past(false, 5), at));
            assert_eq!(memory.may_be_sure(&circle, LATER), is_sure);
        }
    }

    #[test]
    fn a_cluster_is_new_if_nobody_is_left_who_may_know_more() {
        assert!(is_sure(1, None, &[], Moment(0)));
        assert!(is_sure(3, None, &[(2, true, 5), (3, true, 5)], Moment(0)));
        assert!(is_sure(3, None, &[(2, true, 5), (3, false, 5)], Moment(0)));
        assert!(!is_sure(3, None, &[(2, true, 5)], LATER), "n3 may have decided something");
        assert!(!is_sure(3, None, &[(2, true, 5), (3, false, 6)], LATER));
    }
}
