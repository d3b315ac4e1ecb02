//! Reuses the actors of crashed processes (sans-I/O), so that version vectors and counters do not
//! grow with each crash.
//!
//! An actor may write again only from a log that has all its writes. A start cannot know that of
//! the process that has just crashed, so it takes an earlier actor, and a node alternates between
//! two:
//!
//! ```text
//!             crash             compared with all replicas            next crash
//!   current ─────────► ended ──────────────────────────────► spare ──────────────► current
//! ```
//!
//! A spare is inherited like the lasting actor of a [clean stop](super::incarnation).
//!
//! The comparison cannot find a write that is only on a disk that is away. So the pool lasts only
//! as long as the page cache, which is in no snapshot. A file system may be rolled back while it is
//! mounted, though. So the pool is also given up if no other disk need have had each write: at W=1,
//! which the page cache records too, or if another member was down together with this one.

/// The most actors that wait for reuse. More than one are needed only after crashes in a row.
const WAITING_MAX: usize = 8;

/// The actors that a data directory has drawn in its current page cache, each as the random bits
/// of [`Incarnation::lasting_actor`](super::incarnation::Incarnation::lasting_actor).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ActorPool {
    /// The lasting actor of the latest start, if it is one of them.
    pub current: Option<u32>,
    /// Those whose writes the log may lack.
    pub ended: Vec<u32>,
    /// Those whose writes it has.
    pub spares: Vec<u32>,
}

impl ActorPool {
    /// The pool of a start that has drawn `actor`, and may reuse no other.
    pub fn with_current(actor: u32) -> ActorPool {
        ActorPool { current: Some(actor), ..ActorPool::default() }
    }

    /// Ends the current actor. Returns the spare that replaces it, or else takes `fresh`.
    pub fn rotate(&mut self, fresh: u32) -> Option<u32> {
        let spare = self.spares.pop();
        let ended = self.current.replace(spare.unwrap_or(fresh));
        if self.ended.len() + self.spares.len() < WAITING_MAX {
            self.ended.extend(ended);
        }
        spare
    }

    /// The node has compared all its vnodes with all their replicas.
    pub fn on_compared(&mut self) {
        self.spares.append(&mut self.ended);
    }

    /// Gives up the actors that earlier starts have had. `is_inherited`: so has the current one.
    pub fn forget_earlier(&mut self, is_inherited: bool) {
        let current = self.current.filter(|_| !is_inherited);
        *self = ActorPool { current, ..ActorPool::default() };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn actor_is_reused_only_after_a_comparison() {
        let mut pool = ActorPool::with_current(1);
        assert_eq!([pool.rotate(2), pool.rotate(3)], [None, None]);
        pool.on_compared();
        assert_eq!([pool.rotate(4), pool.rotate(5), pool.rotate(6)], [Some(2), Some(1), None]);
    }

    #[test]
    fn node_alternates_between_two_actors() {
        let (mut pool, mut used) = (ActorPool::with_current(0), BTreeSet::new());
        for fresh in 1..1_000 {
            used.insert(pool.rotate(fresh).unwrap_or(fresh));
            pool.on_compared();
        }
        assert_eq!(used, [0, 1].into());
    }

    #[test]
    fn crash_loop_keeps_the_pool_small() {
        let mut pool = ActorPool::default();
        (0..1_000).for_each(|fresh| assert_eq!(pool.rotate(fresh), None));
        assert_eq!(pool.ended.len(), WAITING_MAX);
    }

    #[test]
    fn only_an_actor_of_this_start_outlasts_a_doubt() {
        let pool = ActorPool { current: Some(3), ended: vec![2], spares: vec![1] };
        for (is_inherited, left) in [(false, ActorPool::with_current(3)), (true, <_>::default())] {
            let mut pool = pool.clone();
            pool.forget_earlier(is_inherited);
            assert_eq!(pool, left);
        }
    }
}
