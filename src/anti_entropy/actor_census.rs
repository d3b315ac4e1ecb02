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
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_causality::retirement::RetiredActors;

use super::gc_watermark::GcWatermarks;

/// A disk that was not mounted, or was replaced by its snapshot, may have the only copy of a retired
/// actor's last writes, and no member can tell. It has this long to return.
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

    /// What follows from a `watermark` that this process has confirmed.
    pub fn retired_at(&self, watermark: Hlc) -> Option<RetiredActors> {
        let census = self.0.iter().flatten().find(|census| census.promised < watermark)?;
        let waited = Hlc::at(UnixMs(watermark.ms().0.saturating_sub(LOST_DISK_WAIT_MS)));
        Some(RetiredActors { live: census.live.clone(), up_to: census.up_to.min(waited) })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::id::NodeId;
    use kvorum_base::time::Dot;

    use super::*;
    use crate::gc_watermark::WatermarkMessage;

    const OLD: Actor = Actor(7);
    const NEW: Actor = Actor(5);

    fn at(ms: u64) -> Hlc {
        Hlc::at(UnixMs(ms))
    }

    /// A round at `ms` with the old actor, and the start of the next one with the new one.
    fn after_restart(ms: u64) -> ActorCensus {
        let mut watermarks = GcWatermarks::new(NodeId(1), [NodeId(1), NodeId(2)], 1, 10);
        let mut census = ActorCensus::default();
        watermarks.on_message(NodeId(2), &WatermarkMessage { promised: at(ms), ..<_>::default() });
        census.take(vec![OLD], &watermarks);
        watermarks.promise(at(ms), UnixMs(ms));
        census.take(vec![Actor(9), NEW], &watermarks);
        census
    }

    fn is_retired(census: &ActorCensus, (actor, ms): (Actor, u64), watermark_ms: u64) -> bool {
        census.retired_at(at(watermark_ms)).is_some_and(|it| it.covers(Dot::new(at(ms), actor)))
    }

    #[test]
    fn actor_retires_only_with_a_watermark_that_it_cannot_have_confirmed() {
        let (census, round) = (&after_restart(2 * LOST_DISK_WAIT_MS), 2 * LOST_DISK_WAIT_MS);
        assert!(is_retired(census, (OLD, 5), round + 10));
        assert!(!is_retired(census, (OLD, 5), round));
        assert!(!is_retired(census, (NEW, 5), round + 10));
    }

    #[test]
    fn only_a_write_from_before_the_census_and_the_last_week_shows_a_retirement() {
        let census = &after_restart(10);
        assert!(!is_retired(census, (OLD, 5), LOST_DISK_WAIT_MS + 4));
        assert!(is_retired(census, (OLD, 5), LOST_DISK_WAIT_MS + 5));
        assert!(!is_retired(census, (Actor(1), 15), 2 * LOST_DISK_WAIT_MS), "it may be new");
    }
}
