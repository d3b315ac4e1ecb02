//! What a log has lost: what that is of each vnode, and which vnodes are not served for it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::anti_entropy::recovery::Lost;
use crate::base::id::VnodeId;

use super::Engine;

/// What a node may have lost since it last ran, or told nobody.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Losses {
    /// Of what it acknowledged: its last writes, for the machine went down before they were durable;
    /// or anything, for an earlier process had lost something and ended before it was whole again.
    pub lost: Option<Lost>,
    /// Records of these vnodes are damaged.
    pub damaged: BTreeSet<VnodeId>,
    /// Nothing more than what happened while the node was away.
    pub away: bool,
}

impl Losses {
    pub(in crate::node) fn everything() -> Losses {
        Losses { lost: Some(Lost::Anything), ..Losses::default() }
    }

    /// What happened while this node did not listen.
    pub(in crate::node) fn missed() -> Losses {
        Losses { lost: Some(Lost::Tail), ..Losses::default() }
    }

    pub(in crate::node) fn is_none(&self) -> bool {
        self.lost.is_none() && self.damaged.is_empty()
    }

    /// What may be lost of `vnode`.
    pub(in crate::node) fn of(&self, vnode: VnodeId) -> Option<Lost> {
        if self.damaged.contains(&vnode) { Some(Lost::Anything) } else { self.lost }
    }
}

/// The vnodes that are not served, because records are lost that nobody can restore.
#[derive(Debug)]
pub(in crate::node) struct Damaged {
    any: AtomicBool,
    vnodes: Box<[AtomicBool]>,
}

impl Damaged {
    pub(in crate::node) fn new(vnodes: u16) -> Damaged {
        let vnodes = (0..vnodes).map(|_| AtomicBool::new(false)).collect();
        Damaged { any: AtomicBool::new(false), vnodes }
    }

    pub(in crate::node) fn add(&self, vnode: VnodeId) {
        self.vnodes[vnode.index()].store(true, Ordering::Release);
        self.any.store(true, Ordering::Release);
    }

    /// Whether any vnode is not served.
    pub(in crate::node) fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Whether `vnode` is not served.
    pub(in crate::node) fn contains(&self, vnode: VnodeId) -> bool {
        self.any() && self.vnodes[vnode.index()].load(Ordering::Acquire)
    }

    pub(super) fn count(&self) -> usize {
        self.vnodes.iter().filter(|vnode| vnode.load(Ordering::Acquire)).count()
    }
}

impl Engine {
    /// How many vnodes are not served because their log lost records.
    pub fn vnodes_damaged(&self) -> usize {
        self.damaged.count()
    }

    /// Whether peers' changes are not kept at the moment.
    pub(in crate::node) fn ignores_changes(&self) -> bool {
        self.ignoring.load(Ordering::Acquire)
    }
}
