//! Keyspace hit and miss counts for `INFO`.
//!
//! They are counted per command and added to the node's counters once per batch, so that reading
//! threads do not contend on a counter for every key.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use kvorum_base::id::{Actor, NodeId};
use kvorum_base::time::Dot;
use kvorum_causality::context::VersionVector;
use kvorum_metrics::counters::Metrics;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::document::OpenDocument;
use kvorum_value::entry::Entry;
use kvorum_value::view::{AccessInfo, KeyReader, KeyView};

/// Lookups not yet added to the node's counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HitStats {
    hits: u64,
    misses: u64,
}

impl HitStats {
    /// Counts one lookup.
    #[inline]
    pub(crate) fn record(&mut self, is_hit: bool) {
        self.hits += u64::from(is_hit);
        self.misses += u64::from(!is_hit);
    }

    /// Adds the lookups to the node's counters and resets them.
    pub(crate) fn flush_to(&mut self, metrics: &Metrics) {
        let HitStats { hits, misses } = std::mem::take(self);
        if hits > 0 {
            metrics.keyspace_hits.add(hits);
        }
        if misses > 0 {
            metrics.keyspace_misses.add(misses);
        }
    }
}

/// A view wrapper that counts lookups.
pub(crate) struct CountingViews<'a, V> {
    views: &'a V,
    stats: Cell<HitStats>,
    /// The keys that were not found, if `keymiss` events are enabled.
    missing: Option<RefCell<Vec<Vec<u8>>>>,
}

impl<'a, V: KeyReader> CountingViews<'a, V> {
    /// Continues counting from `stats`. With `records_misses`, also records the missing keys.
    pub(crate) fn new(views: &'a V, stats: HitStats, records_misses: bool) -> CountingViews<'a, V> {
        let missing = records_misses.then(RefCell::default);
        CountingViews { views, stats: Cell::new(stats), missing }
    }

    /// The keys that were not found, if they were recorded.
    pub(crate) fn missing(&self) -> Vec<Vec<u8>> {
        self.missing.as_ref().map(RefCell::take).unwrap_or_default()
    }

    fn record(&self, is_hit: bool) {
        let mut stats = self.stats.get();
        stats.record(is_hit);
        self.stats.set(stats);
    }

    /// The lookups so far.
    pub(crate) fn stats(&self) -> HitStats {
        self.stats.get()
    }
}

impl<V: KeyReader> KeyReader for CountingViews<'_, V> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let found = self.peek(key);
        if let (None, Some(missing)) = (&found, &self.missing) {
            missing.borrow_mut().push(key.to_vec());
        }
        found
    }

    fn peek(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let found = self.views.view(key);
        self.record(found.is_some());
        found
    }

    fn open_document(&self, key: &[u8], dot: Dot, stored: PackedBytes<'_>) -> Arc<OpenDocument> {
        self.views.open_document(key, dot, stored)
    }

    fn open_string(&self, key: &[u8], stored: PackedBytes<'_>) -> Option<Arc<OpenDocument>> {
        self.views.open_string(key, stored)
    }

    fn version_vector(&self, key: &[u8]) -> VersionVector {
        self.views.version_vector(key)
    }

    fn may_be_evicted(&self, key: &[u8]) -> bool {
        self.views.may_be_evicted(key)
    }

    fn actor(&self) -> Actor {
        self.views.actor()
    }

    fn node_of(&self, actor: Actor) -> NodeId {
        self.views.node_of(actor)
    }

    fn is_only_replica(&self) -> bool {
        self.views.is_only_replica()
    }

    fn can_read_any_key(&self) -> bool {
        self.views.can_read_any_key()
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.peek(key)?;
        self.views.memory(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        let found = self.views.history(key);
        self.record(found.as_ref().is_some_and(Entry::is_live));
        found
    }

    fn has_all_members(&self) -> bool {
        self.views.has_all_members()
    }

    fn value_size_max(&self) -> usize {
        self.views.value_size_max()
    }

    fn allows_siblings(&self) -> bool {
        self.views.allows_siblings()
    }

    fn token_signer(&self) -> TokenSigner {
        self.views.token_signer()
    }

    fn access_info(&self, key: &[u8]) -> Option<AccessInfo> {
        self.views.access_info(key)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_value::view::{ValueKind, ViewValue};

    use super::*;

    struct OnlyA;

    impl KeyReader for OnlyA {
        fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
            let view = KeyView {
                kind: ValueKind::String,
                expire_at: None,
                memory: 0,
                value: ViewValue::Computed(vec![]),
            };
            (key == b"a").then_some(view)
        }
    }

    #[test]
    fn lookups_are_counted_and_flushed_once() {
        let metrics = Metrics::default();
        let counted = CountingViews::new(&OnlyA, HitStats::default(), true);
        assert!(counted.view(b"a").is_some() && counted.view(b"b").is_none());
        let again = CountingViews::new(&OnlyA, counted.stats(), false);
        assert!(again.view(b"a").is_some());
        assert_eq!((counted.missing(), again.missing()), (vec![b"b".to_vec()], vec![]));
        let mut stats = again.stats();
        stats.flush_to(&metrics);
        stats.flush_to(&metrics);
        let counts = (metrics.keyspace_hits.value(), metrics.keyspace_misses.value());
        assert_eq!(counts, (2, 1));
    }
}
