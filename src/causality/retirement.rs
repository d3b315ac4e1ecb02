//! Which actors can write no more, so that their increments can be folded.

use std::sync::Arc;

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};

/// The actors whose writes to a vnode are final, and known to every replica. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RetiredActors {
    /// The actors that may still write, sorted.
    pub live: Arc<[Actor]>,
    /// Any other actor with a write up to here is retired. All replicas know those writes.
    pub up_to: Hlc,
}

impl RetiredActors {
    /// Whether the author of a write is retired.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.hlc <= self.up_to && self.live.binary_search(&dot.actor).is_err()
    }
}
