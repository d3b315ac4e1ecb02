//! The simulated network: one TCP-like link per pair of nodes. Frames in one direction arrive in
//! order, each after a delay, or not at all if the link broke. A cut direction delays its frames
//! until it heals or one end times out.
//!
//! ```text
//!   a ──■──■──■──► b     cut a→b: frames wait, b receives nothing and times out
//!   a ◄────■────── b     the end that times out notifies the other, if that direction is open
//! ```

use std::collections::VecDeque;

use super::frame::Frame;

/// One direction of a pair.
#[derive(Clone, Debug, Default)]
pub(super) struct Direction {
    pub(super) cut: bool,
    /// When the last frame in flight arrives.
    pub(super) busy_until: u64,
    /// The frames in flight, each with its link number, in sending order.
    pub(super) frames: VecDeque<(u32, Frame)>,
    /// How many of them should have arrived during the cut.
    pub(super) delayed: u64,
}

/// One pair of nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct NodePair {
    /// The number of the newest link.
    pub(super) link: u32,
    /// Whether each end (the lower index first) still has it open.
    pub(super) open: [bool; 2],
    /// From the lower to the higher index, and back.
    pub(super) directions: [Direction; 2],
    /// Whether a connection attempt is scheduled.
    pub(super) is_connecting: bool,
}

/// All pairs.
#[derive(Clone, Debug)]
pub(super) struct Network {
    nodes: usize,
    pairs: Vec<NodePair>,
}

impl Network {
    pub(super) fn new(nodes: usize) -> Network {
        Network { nodes, pairs: vec![NodePair::default(); nodes * nodes] }
    }

    pub(super) fn pair(&mut self, a: usize, b: usize) -> &mut NodePair {
        &mut self.pairs[a.min(b) * self.nodes + a.max(b)]
    }

    pub(super) fn direction(&mut self, from: usize, to: usize) -> &mut Direction {
        &mut self.pair(from, to).directions[usize::from(from > to)]
    }

    /// Whether `at`'s end of the link with `peer` is open.
    pub(super) fn open(&mut self, at: usize, peer: usize) -> &mut bool {
        &mut self.pair(at, peer).open[usize::from(at > peer)]
    }

    pub(super) fn is_cut(&mut self, a: usize, b: usize) -> bool {
        self.direction(a, b).cut || self.direction(b, a).cut
    }
}
