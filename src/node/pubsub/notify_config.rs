//! The cluster-wide `notify-keyspace-events` setting.
//!
//! A write's coordinator emits the event, but the subscriber may be on another node. So a setting
//! made on one node applies to all, and the last writer wins.

use std::sync::atomic::{AtomicU16, Ordering};

use kvorum_base::events::EventClassSet;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;

use super::PubSub;

/// The enabled event classes, as a last-writer-wins register.
#[derive(Debug, Default)]
pub(super) struct NotifyConfig {
    classes: AtomicU16,
    /// When a client last set them; zero if none has since startup.
    pub(super) since: Mutex<UnixMs>,
}

impl NotifyConfig {
    /// Takes a peer's setting if it is newer.
    pub(super) fn merge(&self, classes: EventClassSet, at: UnixMs) {
        let mut since = self.since.lock();
        if (at, classes.bits()) > (*since, self.classes.load(Ordering::Relaxed)) {
            *since = at;
            self.classes.store(classes.bits(), Ordering::Relaxed);
        }
    }
}

impl PubSub {
    /// The enabled event classes.
    pub fn notify_classes(&self) -> EventClassSet {
        EventClassSet::from_bits(self.notify_config.classes.load(Ordering::Relaxed))
    }

    /// Sets the classes on this node only, as at startup.
    pub fn set_notify_classes(&self, classes: EventClassSet) {
        self.notify_config.classes.store(classes.bits(), Ordering::Relaxed);
    }

    /// Sets the classes cluster-wide. Pass the returned change number to
    /// [`PubSub::wait_until_synced`] to wait for the peers.
    pub fn broadcast_notify_classes(&self, classes: EventClassSet, now: UnixMs) -> u64 {
        let mut unsent = self.unsent.lock();
        let mut since = self.notify_config.since.lock();
        *since = now.max(UnixMs(since.0 + 1));
        self.set_notify_classes(classes);
        unsent.record_notify_config(classes, *since);
        drop(since);
        self.broadcast(&mut unsent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_setting_wins() {
        let config = NotifyConfig::default();
        let of = |text| EventClassSet::parse(text).expect("letters");
        for (text, at, expected) in
            [("KA", 5, "KA"), ("Ex", 4, "KA"), ("", 7, ""), ("Ex", 7, "Ex"), ("", 7, "Ex")]
        {
            config.merge(of(text), UnixMs(at));
            assert_eq!(config.classes.load(Ordering::Relaxed), of(expected).bits());
        }
    }
}
