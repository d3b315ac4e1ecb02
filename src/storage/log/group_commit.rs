//! Group commit: of the sessions that are ready at the same time, one writes for all.
//!
//! ```text
//!  first session ──► leader ── the others run ──► write(2) ──► wakes them ──► replies
//!  the others    ──► register their wakers ───────────────────────┘
//! ```
//!
//! So a session is polled twice per request, once to run it and once to reply, regardless of the
//! group's size. The sessions of one thread form a group: the leader only waits for tasks that are
//! ready on its own thread, never for a thread that is busy with something else.
//!
//! Invariant: every registered waker is woken when leadership ends, for whatever reason. A leader
//! that fails or is cancelled therefore blocks no other session.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use kvorum_metrics::thread_slot::thread_slot;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::yield_to_connections;

/// Groups per log. Additional threads share groups.
const GROUPS: usize = 16;

#[derive(Debug, Default)]
struct CommitGroup {
    has_leader: bool,
    waiting: Vec<Waker>,
}

/// A group padded to its own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct PaddedGroup(Mutex<CommitGroup>);

/// The group commit state of a log, with one group per thread.
#[derive(Debug, Default)]
pub(super) struct CommitGroups([PaddedGroup; GROUPS]);

/// Leadership of a group, held until dropped.
#[derive(Debug)]
pub(super) struct LeaderGuard<'a>(&'a Mutex<CommitGroup>);

impl CommitGroups {
    /// Waits to become the leader of this thread's group, then yields so that all ready sessions
    /// can join. Returns `None` once `is_done`, since no leader is needed then.
    pub(super) async fn become_leader(
        &self,
        is_done: impl Fn() -> bool,
    ) -> Option<LeaderGuard<'_>> {
        let PaddedGroup(group) = &self.0[thread_slot() % GROUPS];
        let lead = poll_fn(|context| {
            if is_done() {
                return Poll::Ready(None);
            }
            let mut state = group.lock();
            if state.has_leader {
                state.waiting.push(context.waker().clone());
                return Poll::Pending;
            }
            state.has_leader = true;
            Poll::Ready(Some(LeaderGuard(group)))
        });
        let lead = lead.await?;
        yield_to_connections().await;
        Some(lead)
    }
}

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        let mut group = self.0.lock();
        group.has_leader = false;
        group.waiting.drain(..).for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    /// Counts how often it is woken.
    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl WakeCounter {
        fn count(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Makes it look as if this thread served two connections.
    fn share_thread() {
        [0u8; 2].iter().for_each(kvorum_runtime::busy_period::record_batch);
    }

    #[test]
    fn leader_of_a_lone_connection_does_not_yield() {
        let groups = CommitGroups::default();
        let leader = pin!(groups.become_leader(|| false));
        assert!(!is_pending(&leader.poll(&mut Context::from_waker(Waker::noop()))));
    }

    fn is_pending<T>(poll: &Poll<T>) -> bool {
        matches!(poll, Poll::Pending)
    }

    #[test]
    fn leader_yields_then_wakes_followers() {
        share_thread();
        let (groups, done) = (CommitGroups::default(), AtomicBool::new(false));
        let is_done = || done.load(Ordering::Relaxed);
        let wakes = [Arc::new(WakeCounter::default()), Arc::new(WakeCounter::default())];
        let wakers = wakes.clone().map(Waker::from);
        let [mut first, mut second] = wakers.each_ref().map(Context::from_waker);
        let mut leader = pin!(groups.become_leader(is_done));
        let mut other = pin!(groups.become_leader(is_done));
        assert!(is_pending(&leader.as_mut().poll(&mut first)));
        assert_eq!(wakes[0].count(), 1, "it goes to the end of the queue");
        assert!(is_pending(&other.as_mut().poll(&mut second)));
        let Poll::Ready(lead) = leader.poll(&mut first) else { panic!("nothing is ahead of it") };
        assert!(lead.is_some());
        assert!(is_pending(&other.as_mut().poll(&mut second)), "one leads");
        done.store(true, Ordering::Relaxed);
        assert_eq!(wakes[1].count(), 0);
        drop(lead);
        assert!(wakes[1].count() > 0);
        let Poll::Ready(lead) = other.poll(&mut second) else { panic!("all is done") };
        assert!(lead.is_none());
    }

    #[test]
    fn cancelled_leader_hands_over_to_follower() {
        share_thread();
        let groups = CommitGroups::default();
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(wakes.clone());
        let mut context = Context::from_waker(&waker);
        let mut other = pin!(groups.become_leader(|| false));
        {
            let mut leader = pin!(groups.become_leader(|| false));
            assert!(is_pending(&leader.as_mut().poll(&mut context)));
            assert!(is_pending(&other.as_mut().poll(&mut context)));
            assert_eq!(wakes.count(), 1);
        }
        assert_eq!(wakes.count(), 2, "the follower is woken");
        assert!(is_pending(&other.as_mut().poll(&mut context)), "it goes last, too");
        let Poll::Ready(lead) = other.poll(&mut context) else {
            panic!("there is no other leader")
        };
        assert!(lead.is_some());
    }
}
