//! A member's part of a [feed](super::feed): the names that have changed in the vnodes of its base.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_storage::store::Store;
use kvorum_storage::store::change_tracker::{ChangeTracker, TrackerBreak};
use kvorum_storage::store::name_set::NameBudget;
use kvorum_storage::store::point_in_time::PointInTime;
use kvorum_transfer::backup::create::SOURCE_FAILED;
use kvorum_transfer::feed::NAMES_OVERFLOW;

use super::Backups;
use super::message::capture_of_round;
use super::source::await_idle;
use crate::common::clock;

/// Each one costs every write a lookup of its key.
const FEEDS_MAX: usize = 4;

/// The names of a feed may take an eighth of `maxmemory`, or this much without one.
const NAMES_SIZE_DEFAULT: usize = 256 << 20;

/// What a source keeps for one follower.
pub(super) struct FeedSource {
    follower: u64,
    /// The id of the capture of its base or last round.
    capture: AtomicU64,
    vnodes: Vec<VnodeId>,
    /// Under another one, a key could have two stored names, and the deletion of the old one would
    /// undo a write of the new one.
    placement: Arc<KeyPlacement>,
    budget: Arc<NameBudget>,
    /// One for each instant of the base.
    trackers: Mutex<Vec<Arc<ChangeTracker>>>,
    /// Whether a round has met a store that the base had not.
    has_other_store: AtomicBool,
    pub(super) is_used: AtomicBool,
}

impl FeedSource {
    fn trackers(&self) -> Vec<Arc<ChangeTracker>> {
        self.trackers.lock().clone()
    }

    fn begin_base(&self, store: &Arc<Store>, vnodes: &[VnodeId], now: UnixMs) -> PointInTime {
        // First, so that no change falls between the two.
        let tracker = Arc::new(ChangeTracker::new(store, vnodes, &self.budget));
        self.trackers.lock().push(tracker);
        PointInTime::begin(store, vnodes, now)
    }

    fn tracker_of(&self, store: &Arc<Store>, vnodes: &[VnodeId]) -> Option<Arc<ChangeTracker>> {
        let tracker = self.trackers().into_iter().find(|it| it.is_of(store, vnodes));
        self.has_other_store.fetch_or(tracker.is_none(), Ordering::Relaxed);
        tracker
    }

    /// What has happened on the node, if its names no longer cover all changes.
    fn cause_of_break(&self, placement: &KeyPlacement) -> Option<&'static str> {
        let replaced = self.has_other_store.load(Ordering::Relaxed).then_some(TrackerBreak::Closed);
        Some(match self.trackers().iter().find_map(|it| it.broken()).or(replaced) {
            Some(TrackerBreak::Cleared) => "has been flushed, or has given keys to another node",
            Some(TrackerBreak::Overflow) => NAMES_OVERFLOW,
            Some(TrackerBreak::Closed) => "has reloaded its keys",
            None if *self.placement != *placement => "has learned of a change of the keyspaces",
            None => return None,
        })
    }
}

impl Backups {
    /// Takes the instants of a base, and collects the changes from then on.
    pub(super) async fn begin_feed(
        self: &Arc<Backups>,
        (id, follower): (u64, u64),
        vnodes: Vec<VnodeId>,
    ) -> Result<u64, String> {
        // Its connection may be half open, which its node notices only after minutes.
        let earlier =
            self.feeds.lock().iter().find(|(_, it)| it.follower == follower).map(|(id, _)| *id);
        if let Some(earlier) = earlier {
            self.end_feed(earlier).await;
        }
        let feed = self.add_feed((id, follower), vnodes.clone())?;
        let begin = move |store: &_, vnodes: &_, now| Some(feed.begin_base(store, vnodes, now));
        let parts = self.take_instants(vnodes, false, Arc::new(begin)).await?;
        self.start_capture(id, parts, None)
    }

    fn add_feed(
        self: &Arc<Backups>,
        (id, follower): (u64, u64),
        vnodes: Vec<VnodeId>,
    ) -> Result<Arc<FeedSource>, String> {
        let size_max = match self.engine.has_memory_limit() {
            true => self.engine.data_limits().memory as usize / 8,
            false => NAMES_SIZE_DEFAULT,
        };
        let feed = Arc::new(FeedSource {
            follower,
            capture: id.into(),
            vnodes,
            placement: Arc::new(self.cluster.key_placement().clone()),
            budget: NameBudget::new(size_max),
            trackers: Mutex::default(),
            has_other_store: false.into(),
            is_used: true.into(),
        });
        let mut feeds = self.feeds.lock();
        if feeds.len() >= FEEDS_MAX {
            return Err(format!("TRYAGAIN {} has {FEEDS_MAX} other followers", self.cluster.id()));
        }
        feeds.insert(id, feed.clone());
        let backups = self.clone();
        spawn(async move {
            await_idle(|| {
                Some(backups.feeds.lock().get(&id)?.is_used.swap(false, Ordering::Relaxed))
            })
            .await;
            backups.end_feed(id).await;
        });
        Ok(feed)
    }

    /// Takes the instants of the keys that have changed since the round `confirmed`, and returns
    /// their number. Without any, there is nothing to read.
    pub(super) async fn begin_round(
        self: &Arc<Backups>,
        id: u64,
        (number, confirmed): (u64, u64),
    ) -> Result<u64, String> {
        let feed = self.intact_feed(id)?;
        feed.capture.store(capture_of_round(id, number), Ordering::Relaxed);
        let trackers = feed.trackers();
        let ended = spawn_blocking(move || trackers.iter().for_each(|it| it.end_round(confirmed)));
        ended.await.map_err(|why| format!("ERR {why}"))?;
        let (vnodes, placement) = (feed.vnodes.clone(), feed.placement.clone());
        let begin = move |store: &_, vnodes: &_, now| {
            feed.tracker_of(store, vnodes)?.begin_round(number, now)
        };
        let parts = self.take_instants(vnodes, false, Arc::new(begin)).await;
        self.intact_feed(id)?;
        match parts? {
            parts if parts.iter().all(|part| part.keys == 0) => Ok(0),
            parts => self.start_capture(capture_of_round(id, number), parts, Some(placement)),
        }
    }

    /// A byte for each of these stored keys: 1 if it has no value.
    pub(super) async fn find_missing(
        self: &Arc<Backups>,
        id: u64,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<u8>, String> {
        let (trackers, backups) = (self.intact_feed(id)?.trackers(), self.clone());
        let found = spawn_blocking(move || {
            let now = clock::now();
            let lacks = |key: &Vec<u8>| {
                let vnode = backups.cluster.vnode_of(key);
                let tracker = trackers.iter().find(|it| it.has_vnode(vnode));
                let tracker = tracker.ok_or(std::io::ErrorKind::NotFound)?;
                tracker.lacks_key(vnode, key, now).map(u8::from)
            };
            keys.iter().map(lacks).collect()
        });
        let me = self.cluster.id();
        found.await.unwrap_or_else(Err).map_err(|why| format!("ERR {me} {SOURCE_FAILED}: {why}"))
    }

    pub(super) async fn end_feed(&self, id: u64) {
        let Some(feed) = self.feeds.lock().remove(&id) else { return };
        self.captures.lock().remove(&feed.capture.load(Ordering::Relaxed));
        // Unsubscribing waits for each vnode's lock.
        let _ = spawn_blocking(move || drop(feed)).await;
    }

    fn intact_feed(&self, id: u64) -> Result<Arc<FeedSource>, String> {
        let (me, feed) = (self.cluster.id(), self.feeds.lock().get(&id).cloned());
        let feed = feed.ok_or_else(|| format!("ERR {me} has restarted, or was cut off"))?;
        match feed.cause_of_break(self.cluster.key_placement()) {
            Some(cause) => Err(format!("ERR {me} {cause}")),
            None => Ok(feed),
        }
    }

    /// The number of followers for which this node collects names, and the bytes of those.
    pub fn feed_usage(&self) -> (usize, usize) {
        let feeds = self.feeds.lock();
        (feeds.len(), feeds.values().map(|feed| feed.budget.used()).sum())
    }
}
