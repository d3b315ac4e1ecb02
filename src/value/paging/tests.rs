//! Tests of paging, and the page store that other tests of this crate share.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use fastrand::Rng;
use parking_lot::Mutex;

use crate::element::Element;
use crate::fixtures::{KINDS, SEED, addition, filled, len_of, name};
use crate::mutation::{Amount, Edit, Mutation};
use crate::tests::entry::{NOW, apply, dot};
use crate::view::ValueKind;
use kvorum_base::time::{Dot, Hlc};

use super::*;

/// A page store in memory.
#[derive(Debug, Default)]
pub(crate) struct MemoryPages {
    pages: Mutex<HashMap<u64, Vec<u8>>>,
    writes: AtomicUsize,
    reads: AtomicUsize,
    cached_bytes: AtomicUsize,
    load_quota: LoadQuota,
    /// Writes fail after this many, unless it is 0.
    writes_max: usize,
}

impl PageStore for MemoryPages {
    fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let nth = self.writes.fetch_add(1, Ordering::Relaxed);
        if (1..=nth).contains(&self.writes_max) {
            return None;
        }
        self.pages.lock().insert(nth as u64, bytes.to_vec());
        Some(PageId { offset: nth as u64, len: bytes.len() as u32, checksum: 0 })
    }

    fn read(&self, page: PageId) -> Vec<u8> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.pages.lock()[&page.offset].clone()
    }

    fn free(&self, page: PageId) {
        self.pages.lock().remove(&page.offset).expect("a page is freed once");
    }

    fn cached_bytes(&self) -> &AtomicUsize {
        &self.cached_bytes
    }

    fn load_quota(&self) -> Option<&LoadQuota> {
        Some(&self.load_quota)
    }
}

pub(crate) fn memory_pages() -> Arc<dyn PageStore> {
    Arc::new(MemoryPages::default())
}

/// The next write of `node` to `entry`.
pub(crate) fn next_dot(entry: &Entry, node: u16) -> Dot {
    Dot { hlc: Hlc(entry.hlc_max().0 + 1), ..dot(1, node) }
}

/// A random edit of a collection that has `len` elements, more than 100.
pub(crate) fn random_edit(rng: &mut Rng, kind: ValueKind, len: usize) -> Mutation<'static> {
    let (index, nth) = (rng.usize(..len - 60), rng.usize(..len + len / 8));
    let edit = match (kind, rng.u8(..8)) {
        (ValueKind::List, 0) => Edit::PushLeft(name(nth).into()),
        (ValueKind::List, 1) => Edit::Insert { index, value: name(nth).into() },
        (ValueKind::List, 2) => Edit::SetAt { index, value: vec![7; rng.usize(..250)].into() },
        (ValueKind::List, 3) => Edit::RemoveRange { index: 0, count: 1 },
        (ValueKind::List, 4) => Edit::RemoveRange { index: len - 1, count: 1 },
        (ValueKind::List | ValueKind::Zset, 5) => {
            Edit::RemoveRange { index, count: rng.usize(1..9) }
        }
        (ValueKind::Zset, 0) => {
            Edit::Add { name: name(nth).into(), amount: Amount::Float(1.5, 0.0) }
        }
        (ValueKind::Hash | ValueKind::Set | ValueKind::Zset, 1..=3) => Edit::remove(name(nth)),
        _ => addition(kind, nth),
    };
    Mutation::edit_one(kind, edit)
}

/// What commands can read of a collection, by every route.
pub(crate) fn observed(entry: &Entry, kind: ValueKind, at: usize) -> Vec<Element<'static>> {
    let view = entry.view(NOW).expect("visible");
    let all = view.collection(kind).expect("of that type");
    let mut seen: Vec<_> = all.range(at..at + 300).chain(all.range_rev(at..at + 300)).collect();
    match kind {
        ValueKind::List => {
            all.for_each_value(at..at + 300, |value| seen.push(Element::item(value.to_vec())))
        }
        ValueKind::Zset => {
            seen.extend(all.rank(&name(at)).and_then(|rank| all.at(rank)));
            seen.extend(all.at(all.count_below((at % 500) as f64, true)));
        }
        _ => seen.extend(all.get(&name(at)).into_iter().chain(all.scan(0, 50).0)),
    }
    seen.into_iter().map(Element::into_owned).collect()
}

#[test]
fn paged_collection_behaves_like_a_resident_one_and_frees_everything() {
    for (seed, kind) in (0..8).zip(KINDS.into_iter().cycle()) {
        // The second time the store runs full.
        let store = Arc::new(MemoryPages { writes_max: seed / 4 * 150, ..MemoryPages::default() });
        let (pages, mut rng): (Arc<dyn PageStore>, _) =
            (store.clone(), Rng::with_seed(seed as u64));
        let (mut resident, mut paged) = (filled(kind, 3_000), filled(kind, 3_000));
        let mut snapshot = (resident.clone(), paged.clone());
        for step in 0..1_500 {
            store.load_quota.renew(rng.usize(..2) << 20);
            let (edit, dot) = (random_edit(&mut rng, kind, len_of(&paged)), next_dot(&paged, 1));
            assert_eq!(apply(&mut paged, &edit, dot), apply(&mut resident, &edit, dot));
            paged.page_out(&mut PageSweep::new(&pages, rng.usize(..40), usize::MAX));
            let at = rng.usize(..len_of(&paged));
            if step % 10 == 0 {
                assert_eq!(observed(&paged, kind, at), observed(&resident, kind, at), "{kind:?}");
            }
            if step % 300 == 0 {
                assert!(snapshot.0 == snapshot.1, "a snapshot has changed");
                snapshot = (resident.clone(), paged.clone());
            }
        }
        assert!(store.reads.load(Ordering::Relaxed) > 100, "{kind:?}");
        // Another key hash makes it compute the digest.
        assert_eq!(paged.digest(SEED, 1), resident.digest(SEED, 1));
        assert_eq!(paged.digest(SEED, 0), resident.digest(SEED, 0));
        let [mut ours, mut theirs] = [Vec::new(), Vec::new()];
        paged.encode(&mut ours);
        resident.encode(&mut theirs);
        assert!(ours == theirs, "{kind:?}");
        drop((paged, snapshot));
        assert_eq!((store.pages.lock().len(), store.cached_bytes.load(Ordering::Relaxed)), (0, 0));
    }
}

#[test]
fn lookup_reads_one_page_and_scan_caches_none() {
    let store = Arc::new(MemoryPages::default());
    let pages: Arc<dyn PageStore> = store.clone();
    let mut entry = filled(ValueKind::Hash, 20_000);
    let resident = entry.memory();
    entry.page_out_all(&pages);
    assert!(entry.memory() < resident / 8, "{} of {resident}", entry.memory());
    entry.digest(SEED, 1);
    assert_eq!(store.cached_bytes.load(Ordering::Relaxed), 0);
    let before = store.reads.load(Ordering::Relaxed);
    let view = entry.view(NOW).expect("visible");
    assert!(view.collection(ValueKind::Hash).expect("a hash").contains(&name(77)));
    assert_eq!(store.reads.load(Ordering::Relaxed), before + 1);
}

#[test]
fn command_that_names_many_elements_loads_little_more_than_the_quota() {
    for kind in [ValueKind::Hash, ValueKind::Set, ValueKind::Zset] {
        let store = Arc::new(MemoryPages::default());
        let (mut entry, pages): (_, Arc<dyn PageStore>) = (filled(kind, 60_000), store.clone());
        let resident = entry.memory();
        entry.page_out_all(&pages);
        let paged = entry.memory();
        store.load_quota.renew(resident / 32);
        let view = entry.view(NOW).expect("visible");
        let elements = view.collection(kind).expect("a collection");
        for nth in (0..120_000).step_by(60) {
            assert_eq!(elements.contains(&name(nth)), nth < 60_000);
            let found = elements.get(&name(nth)).map(|it| it.name.into_owned());
            assert_eq!(found, (nth < 60_000).then(|| name(nth)));
        }
        assert!(entry.memory_with_pages() < paged + resident / 16, "{kind:?}");
        let edits = Vec::from_iter((0..2_000).map(|nth| Edit::Remove { name: name(nth).into() }));
        let dot = next_dot(&entry, 1);
        apply(&mut entry, &Mutation::edit(kind, edits), dot);
        assert_eq!(len_of(&entry), 58_000);
        assert!(entry.memory_with_pages() < paged + resident / 8, "{kind:?}");
    }
}

#[test]
fn detached_snapshot_does_not_keep_what_the_original_loads() {
    let pages = memory_pages();
    let mut entry = filled(ValueKind::Set, 5_000);
    entry.page_out_all(&pages);
    let mut snapshot = entry.clone();
    snapshot.page_out_all(&pages);
    observed(&entry, ValueKind::Set, 2_000);
    assert!(pages.cached_bytes().load(Ordering::Relaxed) > 0);
    entry.page_out_all(&pages);
    assert_eq!(pages.cached_bytes().load(Ordering::Relaxed), 0);
}

#[test]
fn long_members_leave_memory_and_are_searched_in_their_pages() {
    for (size, expected_reads) in [(200, 1..=1), (2_000, 5..=12)] {
        let (store, mut entry) = (Arc::new(MemoryPages::default()), Entry::new());
        for nth in 0..500 {
            let (name, score) = (format!("{nth:size$}").into_bytes(), f64::from(nth).to_le_bytes());
            let edit = Edit::Set { name: name.into(), value: score[..].into(), expire_at: None };
            let dot = next_dot(&entry, 1);
            entry.apply(&Mutation::edit_one(ValueKind::Zset, edit), dot, NOW).unwrap();
        }
        entry.page_out_all(&(store.clone() as Arc<dyn PageStore>));
        let view = entry.view(NOW).unwrap();
        assert_eq!(view.collection(ValueKind::Zset).unwrap().count_below(123.5, true), 124);
        let reads = store.reads.load(Ordering::Relaxed);
        assert!(expected_reads.contains(&reads), "{reads} reads with members of {size} bytes");
    }
}
