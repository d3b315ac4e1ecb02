//! Key lists, by which two replicas find the keys that differ in a bucket of the Merkle tree.
//!
//! Invariant: a list's keys are sorted by hash, unique, and within the list's span. A side's own
//! list contains everything that it stores there. A list on the wire may omit keys with digest 0
//! (tombstones), which is also the digest of an absent key.
//!
//! ```text
//!  span   buckets {3, 9}, from hash a to hash b     nothing outside it is compared
//!  ours     ●   ●       ●   ●                       differing = hashes whose digests differ,
//!  theirs   ●       ●   ●   ◐                                   with 0 for an absent key
//! ```
//!
//! A list has a bounded number of keys, so a vnode with millions is compared page by page. Only 64
//! of a digest's 128 bits are used: two different ones collide once in 2⁶⁴, and the next exchange
//! finds that pair again. Two keys with the same hash form one item, whose digest is their sum.

use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;

use super::merkle::{BucketSet, bucket_of};

/// Maximum number of keys in a list.
pub const KEYS_MAX: usize = 4096;

/// A range of keys: those in `buckets` with hashes from `from` to `upto`, inclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeySpan {
    /// The buckets.
    pub buckets: BucketSet,
    /// The first hash.
    pub from: u64,
    /// The last hash.
    pub upto: u64,
}

impl KeySpan {
    /// Everything in `buckets`.
    pub const fn whole(buckets: BucketSet) -> KeySpan {
        KeySpan { buckets, from: 0, upto: u64::MAX }
    }

    /// Whether the span contains this key hash.
    pub const fn contains(&self, hash: u64) -> bool {
        self.from <= hash && hash <= self.upto && self.buckets.contains(bucket_of(hash))
    }

    /// The buckets that can contain keys of the span.
    pub fn covered_buckets(&self) -> impl Iterator<Item = u8> {
        let (first, last) = (bucket_of(self.from), bucket_of(self.upto));
        self.buckets.iter().filter(move |bucket| (first..=last).contains(bucket))
    }

    /// The rest of the span after `hash`; `None` if it is empty.
    pub fn after(&self, hash: u64) -> Option<KeySpan> {
        let from = hash.checked_add(1).filter(|&from| from <= self.upto)?;
        let rest = KeySpan { from, ..*self };
        let first = rest.covered_buckets().next()?;
        Some(KeySpan { from: from.max(u64::from(first) << 56), ..rest })
    }

    /// The prefix of the span that contains about `wanted` keys, if each bucket has about
    /// `per_bucket`. Hashes are uniform, so the estimate is good.
    #[must_use]
    pub fn front(&self, wanted: usize, per_bucket: usize) -> KeySpan {
        const WIDTH: u128 = 1 << 56;
        let mut left = (wanted as u128 * WIDTH) / per_bucket.max(1) as u128;
        for bucket in self.covered_buckets() {
            let start = (u64::from(bucket) << 56).max(self.from);
            let end = ((u64::from(bucket) << 56) | (u64::MAX >> 8)).min(self.upto);
            let width = u128::from(end - start) + 1;
            if width >= left.max(1) {
                return KeySpan { upto: start + (left.max(1) - 1) as u64, ..*self };
            }
            left -= width;
        }
        *self
    }
}

/// One item of a key list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyDigest {
    /// Its [`HashSeed::hash_key`](kvorum_base::hash::HashSeed::hash_key).
    pub hash: u64,
    /// The [folded](super::merkle::fold) digest; 0 if there is nothing to compare.
    pub digest: u64,
    /// The greatest timestamp known for the key. Sent only in a dry run (see
    /// [`Scope::DryRun`](super::message::ExchangeScope::DryRun)).
    pub hlc: Hlc,
}

/// The digests of the keys in a span, sorted by key hash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyList {
    span: KeySpan,
    keys: Vec<KeyDigest>,
    /// Hashes of the keys that are synced by ranges. Not sent.
    large: Vec<u64>,
    /// The vnode's GC watermark when the keys were listed. Not sent.
    watermark: Watermark,
}

impl KeyList {
    /// Builds a list from all keys `found` in a span, in any order. If there are more than `limit`,
    /// the list's span ends early.
    pub fn new(span: KeySpan, mut found: Vec<KeyDigest>, limit: usize) -> KeyList {
        found.sort_unstable_by_key(|key| key.hash);
        found.dedup_by(|next, kept| {
            let same = next.hash == kept.hash;
            if same {
                kept.digest = kept.digest.wrapping_add(next.digest);
                kept.hlc = kept.hlc.max(next.hlc);
            }
            same
        });
        let mut list = KeyList { span, keys: found, large: Vec::new(), watermark: Watermark::NONE };
        if let Some(last) = list.keys.get(limit.max(1) - 1).copied()
            && list.keys.len() > limit.max(1)
        {
            list.truncate(last.hash);
        }
        list
    }

    /// Validates a received list; `None` if it is malformed.
    pub fn checked(span: KeySpan, keys: Vec<KeyDigest>) -> Option<KeyList> {
        let is_sorted = keys.windows(2).all(|pair| pair[0].hash < pair[1].hash);
        let inside = keys.iter().all(|key| span.contains(key.hash));
        (is_sorted && inside && span.from <= span.upto).then_some(KeyList {
            span,
            keys,
            large: Vec::new(),
            watermark: Watermark::NONE,
        })
    }

    /// Marks the keys with these hashes as large.
    #[must_use]
    pub fn with_large(self, large: Vec<u64>) -> KeyList {
        KeyList { large, ..self }
    }

    /// Sets the vnode's GC watermark from when the keys were listed: see [`KeyList::collected`].
    #[must_use]
    pub fn with_watermark(self, watermark: Watermark) -> KeyList {
        KeyList { watermark, ..self }
    }

    /// That watermark.
    pub const fn watermark(&self) -> &Watermark {
        &self.watermark
    }

    /// Those of the sorted `hashes` that have no entry here, with the watermark below which their
    /// values are therefore removed. `None` without a watermark or without such hashes.
    pub fn collected(&self, hashes: impl Iterator<Item = u64>) -> Option<(Watermark, Vec<u64>)> {
        let is_listed = |hash: &u64| self.keys.binary_search_by_key(hash, |k| k.hash).is_ok();
        let lacking: Vec<u64> = hashes.filter(|hash| !is_listed(hash)).collect();
        (!self.watermark.is_none() && !lacking.is_empty())
            .then(|| (self.watermark.clone(), lacking))
    }

    /// Whether this side's entry for `hash` is large, and so is synced by ranges.
    pub fn is_large(&self, hash: u64) -> bool {
        self.large.contains(&hash)
    }

    /// The span that the list covers.
    pub const fn span(&self) -> &KeySpan {
        &self.span
    }

    /// The keys, sorted by hash.
    pub fn keys(&self) -> &[KeyDigest] {
        &self.keys
    }

    /// Those of the sorted `hashes` that are in the list.
    pub(crate) fn filter_listed(&self, hashes: &[u64]) -> Vec<u64> {
        let is_listed = |hash: &&u64| self.keys.binary_search_by_key(*hash, |k| k.hash).is_ok();
        hashes.iter().filter(is_listed).copied().collect()
    }

    /// Ends the list at `upto`.
    fn truncate(&mut self, upto: u64) {
        self.span.upto = upto;
        self.keys.truncate(self.keys.partition_point(|key| key.hash <= upto));
    }

    /// Compares this list with another that begins at the same hash, as far as both reach. Calls
    /// `visit(hash, our key, their key)` for each hash whose digests differ, and returns the last
    /// hash covered.
    pub fn differing(
        &self,
        theirs: &KeyList,
        mut visit: impl FnMut(u64, Option<&KeyDigest>, Option<&KeyDigest>),
    ) -> u64 {
        let upto = self.span.upto.min(theirs.span.upto);
        let within = |list: &KeyList| list.keys.partition_point(|key| key.hash <= upto);
        let (mut ours, mut others) = (&self.keys[..within(self)], &theirs.keys[..within(theirs)]);
        while let Some(hash) = first_hash(ours, others) {
            let (own, other) = (take(&mut ours, hash), take(&mut others, hash));
            let digest = |key: Option<&KeyDigest>| key.map_or(0, |key| key.digest);
            if digest(own) != digest(other) {
                visit(hash, own, other);
            }
        }
        upto
    }
}

fn first_hash(ours: &[KeyDigest], theirs: &[KeyDigest]) -> Option<u64> {
    ours.first().into_iter().chain(theirs.first()).map(|key| key.hash).min()
}

/// Pops the first key if it has this hash.
fn take<'a>(keys: &mut &'a [KeyDigest], hash: u64) -> Option<&'a KeyDigest> {
    let (first, rest) = keys.split_first().filter(|(first, _)| first.hash == hash)?;
    *keys = rest;
    Some(first)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn set(buckets: &[u8]) -> BucketSet {
        let mut set = BucketSet::NONE;
        buckets.iter().for_each(|&bucket| set.insert(bucket));
        set
    }

    fn hash() -> impl Strategy<Value = u64> {
        (0u64..4, 0u64..6).prop_map(|(bucket, low)| bucket << 56 | low << 53)
    }

    fn found() -> impl Strategy<Value = Vec<KeyDigest>> {
        let key = (hash(), 0u64..3, 0u64..9).prop_map(|(hash, digest, hlc)| KeyDigest {
            hash,
            digest,
            hlc: Hlc(hlc),
        });
        prop::collection::vec(key, 0..20)
    }

    fn sums(found: &[KeyDigest]) -> BTreeMap<u64, u64> {
        let mut sums = BTreeMap::new();
        for key in found {
            *sums.entry(key.hash).or_insert(0) += key.digest;
        }
        sums
    }

    proptest! {
        #[test]
        fn lists_differ_exactly_where_their_keys_do(
            ours in found(), theirs in found(), limits in (1usize..9, 1usize..9),
        ) {
            let span = KeySpan::whole(BucketSet::ALL);
            let (mine, other) = (sums(&ours), sums(&theirs));
            let ours = KeyList::new(span, ours, limits.0);
            let theirs = KeyList::new(span, theirs, limits.1);
            prop_assert!(ours.keys().len() <= limits.0 && theirs.keys().len() <= limits.1);
            let mut seen = Vec::new();
            let upto = ours.differing(&theirs, |hash, _, _| seen.push(hash));
            let digest = |sums: &BTreeMap<u64, u64>, hash| sums.get(&hash).copied().unwrap_or(0);
            let mut all: Vec<u64> = mine.keys().chain(other.keys()).copied().collect();
            all.sort_unstable();
            all.dedup();
            all.retain(|&hash| hash <= upto && digest(&mine, hash) != digest(&other, hash));
            prop_assert_eq!(seen, all);
            prop_assert!(KeyList::checked(*ours.span(), ours.keys().to_vec()).is_some());
        }

        #[test]
        fn pages_cover_the_whole_span(
            buckets in any::<[u64; 4]>(), wanted in 0usize..5000, per_bucket in 0usize..5000,
        ) {
            let whole = KeySpan::whole(BucketSet::from_words(buckets));
            let mut rest = (!whole.buckets.is_empty()).then_some(whole);
            let mut steps = 0;
            while let Some(span) = rest.filter(|_| steps < 400) {
                let piece = span.front(wanted.max(per_bucket), per_bucket);
                prop_assert!(piece.from == span.from && (span.from..=span.upto).contains(&piece.upto));
                rest = whole.after(piece.upto);
                // No part of the span was skipped.
                let next = rest.map_or(u64::MAX, |rest| rest.from);
                let between = KeySpan { from: piece.upto.saturating_add(1), upto: next - 1, ..whole };
                prop_assert!(piece.upto >= next || !whole.contains(between.upto) || between.upto < between.from);
                steps += 1;
            }
            prop_assert!(rest.is_none(), "{} steps", steps);
        }
    }

    #[test]
    fn span_after_hash_skips_to_next_bucket() {
        let span = KeySpan::whole(set(&[2, 7]));
        assert_eq!(span.after(0).map(|rest| rest.from), Some(2 << 56));
        assert_eq!(span.after(2 << 56).map(|rest| rest.from), Some((2 << 56) + 1));
        assert_eq!(span.after((3 << 56) - 1).map(|rest| rest.from), Some(7 << 56));
        assert_eq!(span.after((8 << 56) - 1), None);
        assert_eq!(span.after(u64::MAX), None);
        assert_eq!(KeySpan::whole(BucketSet::NONE).after(0), None);
    }

    #[test]
    fn front_holds_about_the_wanted_number_of_keys() {
        let span = KeySpan::whole(set(&[0, 1, 5]));
        assert_eq!(span.front(300, 100), KeySpan { upto: (6 << 56) - 1, ..span });
        assert_eq!(span.front(301, 100), span);
        assert_eq!(span.front(150, 100).upto, (1 << 56) + (1 << 55) - 1);
        assert_eq!(span.front(0, 100).upto, 0, "always something");
        assert_eq!(span.front(1, 0).upto, (1 << 56) - 1);
    }

    #[test]
    fn received_lists_are_validated() {
        let key = |hash| KeyDigest { hash, digest: 1, hlc: Hlc(0) };
        let span = KeySpan { buckets: set(&[0]), from: 2, upto: 9 };
        assert!(KeyList::checked(span, vec![key(2), key(9)]).is_some());
        for wrong in [vec![key(1)], vec![key(10)], vec![key(3), key(3)], vec![key(4), key(3)]] {
            assert!(KeyList::checked(span, wrong).is_none());
        }
        assert!(KeyList::checked(KeySpan { from: 3, upto: 2, ..span }, vec![]).is_none());
    }
}
