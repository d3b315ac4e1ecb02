//! Which keys reads looked up and found, as `INFO` tells it.
//!
//! Counted while a command looks, and added to the node's counters once a batch: two threads that
//! read do not meet at a counter for every key.

use std::cell::{Cell, RefCell};

use crate::metrics::counters::Metrics;
use crate::value::entry::Entry;
use crate::value::token::Seal;
use crate::value::view::{Usage, View, Views};

/// Lookups that are not in the node's counters yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::node) struct Looked {
    hits: u64,
    misses: u64,
}

impl Looked {
    /// Counts one more.
    #[inline]
    pub(in crate::node) fn note(&mut self, is_hit: bool) {
        self.hits += u64::from(is_hit);
        self.misses += u64::from(!is_hit);
    }

    /// Adds the lookups to the counters and begins anew.
    pub(in crate::node) fn settle(&mut self, metrics: &Metrics) {
        let Looked { hits, misses } = std::mem::take(self);
        if hits > 0 {
            metrics.keyspace_hits.add(hits);
        }
        if misses > 0 {
            metrics.keyspace_misses.add(misses);
        }
    }
}

/// Views whose lookups are counted.
pub(in crate::node) struct Counted<'a, V> {
    views: &'a V,
    looked: Cell<Looked>,
    /// Keys that were not found, if anybody wants to know.
    missing: Option<RefCell<Vec<Vec<u8>>>>,
}

impl<'a, V: Views> Counted<'a, V> {
    /// Goes on counting after `looked`, and `notes` what is missing.
    pub(in crate::node) fn new(views: &'a V, looked: Looked, notes: bool) -> Counted<'a, V> {
        let missing = notes.then(RefCell::default);
        Counted { views, looked: Cell::new(looked), missing }
    }

    /// The keys that were not found, if they were noted.
    pub(in crate::node) fn missing(&self) -> Vec<Vec<u8>> {
        self.missing.as_ref().map(RefCell::take).unwrap_or_default()
    }

    fn note(&self, is_hit: bool) {
        let mut looked = self.looked.get();
        looked.note(is_hit);
        self.looked.set(looked);
    }

    /// The lookups so far.
    pub(in crate::node) fn looked(&self) -> Looked {
        self.looked.get()
    }
}

impl<V: Views> Views for Counted<'_, V> {
    fn view(&self, key: &[u8]) -> Option<View<'_>> {
        let found = self.glance(key);
        if let (None, Some(missing)) = (&found, &self.missing) {
            missing.borrow_mut().push(key.to_vec());
        }
        found
    }

    fn glance(&self, key: &[u8]) -> Option<View<'_>> {
        let found = self.views.view(key);
        self.note(found.is_some());
        found
    }

    fn is_sole(&self) -> bool {
        self.views.is_sole()
    }

    fn sees_all(&self) -> bool {
        self.views.sees_all()
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.glance(key)?;
        self.views.memory(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        let found = self.views.history(key);
        self.note(found.as_ref().is_some_and(Entry::is_live));
        found
    }

    fn seal(&self) -> Seal {
        self.views.seal()
    }

    fn usage(&self, key: &[u8]) -> Option<Usage> {
        self.views.usage(key)
    }
}

#[cfg(test)]
mod tests {
    use crate::value::view::{Body, Kind};

    use super::*;

    struct OnlyA;

    impl Views for OnlyA {
        fn view(&self, key: &[u8]) -> Option<View<'_>> {
            let view =
                View { kind: Kind::String, expire_at: None, memory: 0, body: Body::Made(vec![]) };
            (key == b"a").then_some(view)
        }
    }

    #[test]
    fn lookups_are_counted_and_settled_once() {
        let metrics = Metrics::default();
        let counted = Counted::new(&OnlyA, Looked::default(), true);
        assert!(counted.view(b"a").is_some() && counted.view(b"b").is_none());
        let again = Counted::new(&OnlyA, counted.looked(), false);
        assert!(again.view(b"a").is_some());
        assert_eq!((counted.missing(), again.missing()), (vec![b"b".to_vec()], vec![]));
        let mut looked = again.looked();
        looked.settle(&metrics);
        looked.settle(&metrics);
        let counts = (metrics.keyspace_hits.value(), metrics.keyspace_misses.value());
        assert_eq!(counts, (2, 1));
    }
}
