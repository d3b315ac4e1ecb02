//! Decides which actors are retired (sans-I/O).
//!
//! Before each promise of a [GC watermark](super::gc_watermark), a node that is linked to all
//! members takes a *census*: the actors of their current incarnations, and their lowest promise. A
//! later incarnation writes above that promise. So any other actor with a write up to it has ended.
//!
//! Its last writes may still be on their way. But a watermark above this node's promises so far is
//! confirmed only after the census, and therefore by its successor. Then all replicas have them.

use std::sync::Arc;

use kvorum_base::id::Actor;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::Hlc;
use kvorum_causality::retirement::RetiredActors;

use super::gc_watermark::GcWatermarks;

/// For so long after the loss of several disks, their increments can return without conflict.
const LOST_DISK_WAIT_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Debug)]
struct Census {
    live: Arc<[Actor]>,
    /// The lowest promise of the peers.
    up_to: Hlc,
    /// The highest promise of this node.
    promised: Hlc,
}

/// The last two censuses, because watermarks rise while the next round begins.
#[derive(Debug, Default)]
pub struct ActorCensus([Option<Census>; 2]);

impl ActorCensus {
    /// Takes a census. `live` must have been read after the last change of `watermarks`.
    pub fn take(&mut self, mut live: Vec<Actor>, watermarks: &GcWatermarks) {
        live.shared_sort_by_key(|actor| *actor);
        let (up_to, promised) = (watermarks.promised_by_peers(), watermarks.writes_above());
        self.0 = [Some(Census { live: live.into(), up_to, promised }), self.0[0].take()];
    }

    /// What follows from a `watermark` that this process has confirmed. `lost_at`: when disks were
    /// last lost that may have had the only copies of a write.
    pub fn retired_at(&self, watermark: Hlc, lost_at: Hlc) -> Option<RetiredActors> {
        let census = self.0.iter().flatten().find(|census| census.promised < watermark)?;
        let is_recent = watermark.ms().0 < lost_at.ms().0.saturating_add(LOST_DISK_WAIT_MS);
        Some(RetiredActors {
            live: census.live.clone(),
            up_to: census.up_to.min(watermark),
            watermark,
            lost_at: if is_recent { lost_at } else { Hlc::ZERO },
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::id::NodeId;
    use kvorum_base::time::{Dot, UnixMs};

    use super::*;
    use crate::gc_watermark::WatermarkMessage;

    const OLD: Actor = Actor(7);
    const NEW: Actor = Actor(5);

    fn at(ms: u64) -> Hlc {
        Hlc::at(UnixMs(ms))
    }

    /// A round at 10 with the old actor, and the start of one at 20 with the new one.
    fn after_restart() -> ActorCensus {
        let mut watermarks = GcWatermarks::new(NodeId(1), [NodeId(1), NodeId(2)], 1, 10);
        let mut census = ActorCensus::default();
        census.take(vec![OLD], &watermarks);
        watermarks.promise(at(10), UnixMs(10));
        watermarks.on_message(NodeId(2), &WatermarkMessage { promised: at(10), ..<_>::default() });
        census.take(vec![Actor(9), NEW], &watermarks);
        census
    }

    #[test]
    fn actor_retires_only_with_a_watermark_that_it_cannot_have_confirmed() {
        let is_retired = |dot: Dot, watermark: u64| {
            after_restart().retired_at(at(watermark), Hlc::ZERO).is_some_and(|it| it.covers(dot))
        };
        assert!(is_retired(Dot::new(at(5), OLD), 20));
        assert!(!is_retired(Dot::new(at(5), OLD), 10));
        assert!(!is_retired(Dot::new(at(5), NEW), 20));
        assert!(!is_retired(Dot::new(at(15), Actor(1)), 20), "it may have started since");
        assert_eq!(after_restart().retired_at(Hlc::ZERO, Hlc::ZERO), None);
    }

    #[test]
    fn lost_disks_are_awaited_for_a_week() {
        let lost_at = |watermark| after_restart().retired_at(at(watermark), at(3)).unwrap().lost_at;
        assert_eq!([LOST_DISK_WAIT_MS, LOST_DISK_WAIT_MS + 3].map(lost_at), [at(3), Hlc::ZERO]);
    }
}
