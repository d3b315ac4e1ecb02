//! Tests of a hash view with expiring fields against a plain map, and of scans during concurrent
//! changes.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::collection::Trust;
use crate::collection::leaf::CellUpdate;
use crate::compressed::PackedBytes;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::Cursor;

const SEED: HashSeed = HashSeed(5);

/// A collection and a model of when each field expires.
#[derive(Clone)]
struct ModelledCollection {
    collection: Collection,
    model: BTreeMap<Vec<u8>, Option<UnixMs>>,
    writes: u64,
}

impl ModelledCollection {
    fn new(kind: ValueKind) -> ModelledCollection {
        ModelledCollection {
            collection: Collection::new(kind, SEED),
            model: BTreeMap::new(),
            writes: 0,
        }
    }

    fn set(&mut self, name: Vec<u8>, expire_at: Option<UnixMs>) {
        self.writes += 1;
        let dot = Dot::new(Hlc(self.writes), Actor(1));
        let score = 1.5f64.to_le_bytes();
        let value = PackedBytes::raw(if self.collection.kind() == ValueKind::Zset {
            &score
        } else {
            b"12345678"
        });
        self.collection.update(&name, |_| CellUpdate::Single { dot, value, expire_at });
        self.model.insert(name, expire_at);
    }

    fn remove(&mut self, name: &[u8]) {
        self.collection.update(name, |_| CellUpdate::Remove);
        self.model.remove(name);
    }

    /// The copy that another node has after receiving the full state.
    fn replicated(&self) -> ModelledCollection {
        let mut bytes = Vec::new();
        if self.collection.is_empty() {
            return self.clone();
        }
        self.collection.encode(&mut bytes);
        let mut collection =
            Collection::decode(&mut Cursor::new(&bytes), HashSeed(0), Trust::Untrusted)
                .expect("a body");
        collection.set_seed(SEED);
        ModelledCollection { collection, ..self.clone() }
    }

    fn visible(&self, now: UnixMs) -> BTreeSet<Vec<u8>> {
        let alive = self.model.iter().filter(|(_, expire_at)| expire_at.is_none_or(|at| at > now));
        alive.map(|(name, _)| name.clone()).collect()
    }
}

fn name(number: u16) -> Vec<u8> {
    format!("name {number}").into_bytes()
}

fn names<'e>(elements: impl Iterator<Item = Element<'e>>) -> Vec<Vec<u8>> {
    elements.map(|element| element.name.into_owned()).collect()
}

/// Checks that every accessor of the view agrees with the model.
fn check_against_model(pair: &ModelledCollection, now: UnixMs) -> Result<(), TestCaseError> {
    let visible = pair.visible(now);
    prop_assert_eq!(pair.collection.is_visible(now), !visible.is_empty());
    let expired: BTreeSet<Vec<u8>> =
        pair.model.keys().filter(|name| !visible.contains(*name)).cloned().collect();
    let found = pair.collection.expired_names(now, usize::MAX);
    prop_assert_eq!(found.len(), expired.len());
    prop_assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), expired);
    prop_assert!(pair.collection.expired_names(now, 100).len() <= 4);
    let views = [
        CollectionView::borrowed(&pair.collection, now),
        CollectionView::owned(pair.collection.clone(), now),
    ];
    for fields in views {
        let all = names(fields.iter());
        let len = visible.len();
        prop_assert_eq!((fields.len(), all.len(), fields.is_empty()), (len, len, len == 0));
        prop_assert_eq!(&all.iter().cloned().collect::<BTreeSet<_>>(), &visible);
        for index in [0, 1, len / 3, len / 2, len.saturating_sub(1), len, len + 7] {
            let at = fields.at(index).map(|element| element.name.into_owned());
            prop_assert_eq!(at.as_ref(), all.get(index));
            let from = index.min(len);
            prop_assert_eq!(&names(fields.range(index..usize::MAX))[..], &all[from..]);
            let mut back = names(fields.range_rev(0..index));
            back.reverse();
            prop_assert_eq!(&back[..], &all[..from]);
            let mut values = 0;
            fields.for_each_value(0..index, |_| values += 1);
            prop_assert_eq!(values, from);
        }
        prop_assert_eq!(&names(fields.at_each((0..len + 2).collect())), &all);
        for name in pair.model.keys() {
            prop_assert_eq!(fields.contains(name), visible.contains(name));
            prop_assert_eq!(fields.get(name).is_some(), visible.contains(name));
        }
        let asked = Vec::from_iter((0..650).map(name));
        let lookups = Vec::from_iter(fields.look_up(asked.iter().map(Vec::as_slice)));
        prop_assert_eq!(lookups.len(), asked.len());
        for (lookup, name) in lookups.iter().zip(&asked) {
            prop_assert_eq!((lookup.name, lookup.exists()), (&name[..], visible.contains(name)));
            prop_assert_eq!(lookup.element(), fields.get(name));
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn expired_fields_are_invisible(
        steps in vec((0u16..600, prop::option::weighted(0.3, 1u64..100), 0u8..8), 0..1_500),
        nows in vec(0u64..110, 1..4),
    ) {
        let mut pair = ModelledCollection::new(ValueKind::Hash);
        for (number, expire_at, what) in steps {
            match what {
                0 => pair.remove(&name(number)),
                _ => pair.set(name(number), expire_at.map(UnixMs)),
            }
        }
        // At time 0 nothing has expired, so lookups go in batches.
        for now in nows.into_iter().chain([0]).map(UnixMs) {
            check_against_model(&pair, now)?;
            check_against_model(&pair.replicated(), now)?;
        }
    }

    #[test]
    fn probe_finds_the_members_in_any_order(
        kind in prop_oneof![Just(ValueKind::Set), Just(ValueKind::Zset)],
        held in vec(0u16..3_000, 0..3_000),
        asked in vec(0u16..3_000, 0..1_000),
    ) {
        let (mut pair, mut other) = (ModelledCollection::new(kind), ModelledCollection::new(kind));
        held.iter().for_each(|&number| pair.set(name(number), None));
        asked.iter().for_each(|&number| other.set(name(number), None));
        let view = CollectionView::borrowed(&pair.collection, UnixMs(0));
        let in_storage_order = names(CollectionView::borrowed(&other.collection, UnixMs(0)).members());
        prop_assert_eq!(in_storage_order.len(), other.model.len());
        for member in view.members() {
            prop_assert_eq!(Some(member.score), view.score(&member.name));
        }
        for names in [in_storage_order, asked.into_iter().map(name).collect()] {
            let mut probe = view.probe(usize::MAX);
            for name in names {
                prop_assert_eq!(probe.contains(&name), pair.model.contains_key(&name));
                prop_assert_eq!(probe.get(&name).map(|it| it.score), view.score(&name));
            }
        }
    }

    /// Between scan calls, fields are added, removed and expire, and another node may serve the
    /// next call.
    #[test]
    fn scan_returns_all_elements_present_throughout(
        kind in prop_oneof![Just(ValueKind::Hash), Just(ValueKind::Set), Just(ValueKind::Zset)],
        size in 0u16..700,
        between in vec((vec((0u16..900, 0u8..4, 1u64..200), 0..60), 5usize..40, any::<bool>()), 1..40),
    ) {
        let mut pair = ModelledCollection::new(kind);
        for number in 0..size {
            let ends = kind == ValueKind::Hash && number % 5 == 0;
            pair.set(name(number), ends.then(|| UnixMs(u64::from(number) % 300)));
        }
        let mut now = UnixMs(0);
        let mut stayed = pair.visible(now);
        let (mut seen, mut cursor) = (BTreeSet::new(), 0);
        for (changes, count, moves) in between.iter().cycle() {
            let fields = CollectionView::borrowed(&pair.collection, now);
            let (found, next) = fields.scan(cursor, *count);
            seen.extend(names(found.into_iter()));
            prop_assert!(next < 1 << 53, "{next} must fit a double");
            prop_assert!(next == 0 || next > cursor);
            if next == 0 {
                break;
            }
            cursor = next;
            for (number, what, left) in changes {
                let expire_at = (kind == ValueKind::Hash && *what == 2).then(|| UnixMs(now.0 + left));
                match what {
                    0 => pair.remove(&name(*number)),
                    _ => pair.set(name(*number), expire_at),
                }
                let visible = pair.visible(now);
                stayed.retain(|name| visible.contains(name));
            }
            now.0 += 7;
            let visible = pair.visible(now);
            stayed.retain(|name| visible.contains(name));
            // The coordinator collects expired fields only now and then.
            if now.0.is_multiple_of(3) {
                for name in pair.collection.expired_names(now, 400) {
                    pair.remove(&name);
                }
            }
            if *moves {
                pair = pair.replicated();
            }
        }
        prop_assert!(stayed.is_subset(&seen), "missed {:?}", stayed.difference(&seen));
    }

    /// A scan started on an older node resumes at the same position, except for one cursor in
    /// 2,048.
    #[test]
    fn any_cursor_value_is_accepted(cursor: u64, hash: u64) {
        let mut pair = ModelledCollection::new(ValueKind::Set);
        (0..500).for_each(|number| pair.set(name(number), None));
        CollectionView::borrowed(&pair.collection, UnixMs(0)).scan(cursor, 10);
        prop_assert!(cursor_to_hash(hash_to_cursor(hash)) <= hash && hash - cursor_to_hash(hash_to_cursor(hash)) < 4_096);
        let older = hash >> 1;
        prop_assert!(older / CURSOR_TAG == 1 || cursor_to_hash(older) == hash & !1);
    }
}
