//! Memory within its budget: what goes, what stays, and that everything still answers.

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::base::fsync::Fsync;
use crate::base::hash::HashSeed;
use crate::base::id::{Actor, Boot, NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::storage::compaction::lost::Walk;
use crate::storage::load::replay::KeyFrame;
use crate::storage::log::disk::RealDisk;
use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::storage::log::segment::{HEAD_SIZE, lane_folder, segment_name};
use crate::storage::log::sim_disk::SimDisk;
use crate::storage::log::syncer::Lost;
use crate::storage::log::{Layout, Log, Options};
use crate::storage::store::Store;
use crate::storage::store::warming::{Patience, Tier, Warmed};
use crate::value::change::{Amount, Change, Expire};
use crate::value::plain::Plain;
use crate::value::record::{self, Record};
use crate::value::view::Views;

const SEED: HashSeed = HashSeed(7);
const NOW: UnixMs = UnixMs(1_000);
const VNODES: u16 = 16;
const ACTOR: Actor = Actor::new(NodeId(1), Boot(1));

fn open(folder: &Path) -> Arc<Log> {
    let layout = Layout { vnodes: VNODES, lanes: 2, cluster: 7 };
    let options = Options { segment_size: 1 << 20, fsync: Fsync::No };
    Log::open(Arc::new(RealDisk), folder.to_owned(), layout, options).unwrap()
}

fn begun(folder: &Path) -> Store {
    let log = open(folder);
    log.begin(Hlc::ZERO).unwrap();
    Store::with_log(VNODES, SEED, log)
}

fn name(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

fn vnode_of(number: usize) -> VnodeId {
    VnodeId(number as u16 % VNODES)
}

/// Bytes that do not pack, other ones for each number.
fn value(number: usize, size: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(number as u64);
    (0..size).map(|_| random.u8(..)).collect()
}

fn apply(store: &Store, vnode: VnodeId, key: &[u8], change: &Change<'_>) {
    store.write(vnode, NOW, |keys| {
        keys.apply(key, change, ACTOR, &mut BytesMut::new()).unwrap();
    });
}

fn put(store: &Store, vnode: VnodeId, key: &[u8], value: &[u8]) {
    let change = Change::Put { value: Cow::Borrowed(value), expire: Expire::Clear };
    apply(store, vnode, key, &change);
}

fn write_out(store: &Store) {
    let log = store.log().unwrap();
    let mut commit = crate::storage::log::Commit::default();
    (0..VNODES).for_each(|vnode| log.note(VnodeId(vnode), &mut commit));
    log.hold_blocking(&commit).unwrap();
}

/// As a session reads: without the value, the key is warmed and asked again. Says how often it
/// was cold.
fn get(store: &Store, vnode: VnodeId, key: &[u8]) -> (Option<Vec<u8>>, usize) {
    for cold in 0.. {
        let (found, missing) = store.read(vnode, NOW, |keys| {
            let found = keys.view(key).map(|view| view.string().unwrap().into_owned());
            (found, keys.missing())
        });
        if missing.is_empty() {
            if cold > 0 {
                store.make_room(NOW);
            }
            return (found, cold);
        }
        assert_eq!(missing[..], [key.to_vec()]);
        let warmed = store.warm(vnode, key, NOW, Patience::Wait);
        assert!(matches!(warmed, Warmed::Done), "{warmed:?}");
    }
    unreachable!()
}

fn tier(store: &Store, number: usize) -> Tier {
    store.read(vnode_of(number), NOW, |keys| keys.tier(&name(number)))
}

fn recount(store: &Store) -> usize {
    let vnodes = (0..store.vnode_count()).map(|vnode| {
        let table = store.table_to_read(VnodeId(vnode));
        table.table().blocks().map(|block| block.footprint().taken).sum::<usize>()
            + table.table().size()
    });
    vnodes.sum()
}

/// Sweeps until there is nothing left to do.
fn settle(store: &Store) {
    (0..64).for_each(|_| store.make_room(NOW));
}

fn fill(store: &Store, numbers: Range<usize>, size: usize) {
    for number in numbers {
        put(store, vnode_of(number), &name(number), &value(number, size));
        if number % 16 == 0 {
            write_out(store);
            store.make_room(NOW);
        }
    }
    write_out(store);
    store.make_room(NOW);
}

#[test]
fn memory_stays_within_its_budget_and_every_key_answers() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    let budget = 512 << 10;
    store.set_budget(budget);
    for number in 0..4_000 {
        put(&store, vnode_of(number), &name(number), &value(number, 200 + number % 800));
        if number % 32 == 0 {
            write_out(&store);
            store.make_room(NOW);
            let room = budget as usize + 32 * 1_280;
            assert!(store.used() <= room, "{} after {number}", store.used());
        }
    }
    write_out(&store);
    for number in 0..4_000 {
        let (found, _) = get(&store, vnode_of(number), &name(number));
        assert!(found == Some(value(number, 200 + number % 800)), "key {number}");
    }
    assert!(store.used() <= budget as usize && !store.is_full());
    assert_eq!(store.used(), recount(&store));
}

#[test]
fn one_vnode_that_holds_everything_keeps_up_too() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(256 << 10);
    for number in 0..2_000 {
        put(&store, VnodeId(3), &name(number), &value(number, 400));
        if number % 32 == 0 {
            write_out(&store);
            store.make_room(NOW);
            assert!(store.used() <= (256 << 10) + 32 * 512, "{number}");
        }
    }
}

#[test]
fn without_anything_to_cool_memory_is_full_until_there_is_room() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(100 << 10);
    fill(&store, 0..3_000, 100);
    assert!(store.used() > 100 << 10, "stubs alone take more");
    assert!(store.is_full());
    // Reads go on, and leave little behind.
    settle(&store);
    let before = store.used();
    assert_eq!(get(&store, vnode_of(5), &name(5)).0, Some(value(5, 100)));
    settle(&store);
    assert!(store.is_full() && store.used() <= before + (100 << 10) / 16);
    store.set_budget(1 << 20);
    assert!(!store.is_full());
    store.set_budget(100 << 10);
    assert!(store.is_full());
    for vnode in (0..VNODES).map(VnodeId) {
        store.set_sole(vnode, true);
        store.write(vnode, NOW, |keys| keys.clear_sole());
    }
    assert!(!store.is_full());
    assert_eq!((store.used(), recount(&store)), (0, 0));
}

/// Keys fill the budget until nothing more is taken: `each` makes the one of that number. Says how
/// many there are then, and how many buckets the hand looked at for each.
fn fill_up(store: &Store, each: impl Fn(usize)) -> (usize, usize) {
    let mut number = 0;
    while store.has_room(NOW) {
        each(number);
        number += 1;
        assert!(number < 100_000, "{} bytes are used, and no end", store.used());
        if number.is_multiple_of(16) {
            write_out(store);
            store.make_room(NOW);
        }
        if number.is_multiple_of(1_024) {
            store.note_growth(NOW);
        }
    }
    (number, store.sweep.looked.load(Ordering::Relaxed) / number)
}

/// Strings that leave little more than their stubs, tiny ones that cannot cool, tombstones.
#[test]
fn the_hand_does_not_look_for_what_is_not_there() {
    let budget = 2 << 20;
    for (name_of, size) in [("long", 40), ("tiny", 1), ("gone", 40)] {
        let folder = tempfile::tempdir().unwrap();
        let store = begun(folder.path());
        store.set_budget(budget);
        let (keys, looks) = fill_up(&store, |number| {
            let (vnode, key) = (vnode_of(number), name(number));
            put(&store, vnode, &key, &value(number, size));
            if name_of == "gone" {
                apply(&store, vnode, &key, &Change::Delete);
            }
        });
        let used = store.used();
        assert!(looks < 64, "{looks} buckets for each of {keys} {name_of} keys");
        assert!(used as u64 > budget && used < 3 << 20, "full at {used} bytes of {name_of} keys");
        // A few deletes that leave nothing make room at once.
        (0..VNODES).for_each(|vnode| store.set_sole(VnodeId(vnode), true));
        for number in 0..keys / 2 {
            apply(&store, vnode_of(number), &name(number), &Change::Delete);
        }
        assert!(store.has_room(NOW) || name_of == "gone");
    }
}

/// Or the command that a value is brought back for would run again and again.
#[test]
fn what_was_just_brought_back_stays_for_a_look_however_large_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(64 << 10);
    fill(&store, 0..1, 100 << 10);
    settle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    assert_eq!(tier(&store, 0), Tier::Cold);
    assert!(!store.can_hold(vnode, &key, NOW) && store.can_hold(vnode, b"other", NOW));
    assert!(matches!(store.warm(vnode, &key, NOW, Patience::Wait), Warmed::Done));
    store.make_room(NOW);
    assert!(matches!(tier(&store, 0), Tier::Hot { .. }));
    assert!(!store.can_hold(vnode, &key, NOW) && !store.is_full());
    store.note_growth(NOW);
    settle(&store);
    assert_eq!(tier(&store, 0), Tier::Cold);
}

#[test]
fn a_budget_without_a_log_is_full_at_once() {
    let store = Store::new(VNODES, SEED);
    store.set_budget(1);
    put(&store, VnodeId(0), b"k", b"v");
    store.make_room(NOW);
    assert!(store.is_full());
    assert_eq!(get(&store, VnodeId(0), b"k").0.as_deref(), Some(&b"v"[..]));
}

/// Sixty-four keys are read all the time while many others pass by, written or read once.
#[test]
fn what_is_wanted_often_stays() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(160 << 10);
    fill(&store, 0..1_000, 400);
    let (mut reads, mut cold) = (0, 0);
    for round in 0..3_000 {
        let often = round % 64;
        reads += 1;
        cold += get(&store, vnode_of(often), &name(often)).1;
        let once = 64 + (round * 7) % 936;
        get(&store, vnode_of(once), &name(once));
        if round % 4 == 0 {
            fill(&store, once..once + 1, 400);
        }
    }
    assert!(cold * 20 < reads, "{cold} of {reads} reads had to warm");
}

#[test]
fn what_overwrites_or_removes_a_cold_string_reads_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    let others = Actor::new(NodeId(2), Boot(1));
    store.set_budget(1);
    fill(&store, 0..64, 400);
    settle(&store);
    let put =
        |value: &'static [u8]| Change::Put { value: Cow::Borrowed(value), expire: Expire::Clear };
    let changes =
        [put(b"new"), Change::Delete, Change::Increment(Amount::Int(1)), Change::Expire(None)];
    for number in 0..64 {
        assert_eq!(tier(&store, number), Tier::Cold);
        let (change, actor) = (&changes[number / 2 % 4], [ACTOR, others][number % 2]);
        store.write(vnode_of(number), NOW, |keys| {
            let (key, mut out) = (name(number), BytesMut::new());
            let blind = number / 2 % 4 < 2;
            assert_eq!(keys.lacks(&key, change), !blind);
            if blind {
                keys.apply(&key, change, actor, &mut out).unwrap();
                assert!(!keys.lacks(&key, change) && !out.is_empty());
            }
            assert!(keys.missing().is_empty());
        });
    }
    assert_eq!(get(&store, vnode_of(1), &name(1)).0.as_deref(), Some(&b"new"[..]));
    assert_eq!(get(&store, vnode_of(2), &name(2)).0, None);
}

#[test]
fn what_was_moved_and_is_not_written_yet_is_waited_for() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(1);
    fill(&store, 0..1, 400);
    settle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    let cold = store.read(vnode, NOW, |keys| keys.records(|_| true, |_, _| {}));
    let payload = store.fetch(vnode, &cold[0]).unwrap();
    let frame =
        KeyFrame::of(Kind::State, cold[0].place, &payload, |key| store.seed().key(key)).unwrap();
    store.write(vnode, NOW, |keys| keys.move_forward(&frame));
    assert!(matches!(store.warm(vnode, &key, NOW, Patience::Now), Warmed::WouldWait));
    assert_eq!(tier(&store, 0), Tier::Cold);
    assert!(matches!(store.warm(vnode, &key, NOW, Patience::Wait), Warmed::Done));
    assert_eq!(tier(&store, 0), Tier::Hot { visited: false });
    assert_eq!(get(&store, vnode, &key), (Some(value(0, 400)), 0));
}

fn segment(folder: &Path, lane: u16, number: u32) -> std::fs::File {
    let path = folder.join(lane_folder(lane)).join(segment_name(number));
    std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap()
}

#[test]
fn a_damaged_value_is_an_error_and_never_another_value() {
    use std::os::unix::fs::FileExt;
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(1);
    fill(&store, 0..2, 400);
    settle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    let cold = store.read(vnode, NOW, |keys| keys.records(|_| true, |_, _| {}));
    let place = cold[0].place;
    let file = segment(folder.path(), 0, place.segment);
    file.write_all_at(b"?", u64::from(place.offset) + 100).unwrap();
    for patience in [Patience::Now, Patience::Wait] {
        let Warmed::Lost(error) = store.warm(vnode, &key, NOW, patience) else { panic!() };
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    }
    assert!(store.fetch(vnode, &cold[0]).is_err());
    assert_eq!(tier(&store, 0), Tier::Cold);
    // What needs no value mends it.
    put(&store, vnode, &key, b"new");
    assert_eq!(get(&store, vnode, &key).0.as_deref(), Some(&b"new"[..]));
    assert_eq!(get(&store, vnode_of(1), &name(1)).0, Some(value(1, 400)));
}

/// Every frame of an earlier start.
fn each_frame(log: &Log, mut visit: impl FnMut(VnodeId, Kind, Place, &[u8])) {
    for lane in 0..log.lanes() {
        for view in log.segments(lane) {
            let mut walk = Walk::new(log, lane, view.number, HEAD_SIZE);
            while let Some((header, place, payload)) = walk.step(u32::MAX) {
                visit(header.vnode, header.kind, place, payload);
            }
        }
    }
}

/// Some plain, some counted, some with an end: what a log of some length holds.
fn work(store: &Store) {
    for round in 0..3 {
        for number in 0..300 {
            let (vnode, key) = (vnode_of(number), name(number));
            let change = match (number + round) % 5 {
                0 => Change::Increment(Amount::Int(number as i128)),
                1 => Change::Expire(Some(UnixMs(5_000 + number as u64))),
                2 if number % 7 == 0 => Change::Delete,
                _ => Change::Put {
                    value: Cow::Owned(number.to_string().repeat(30 * (number % 3)).into_bytes()),
                    expire: Expire::Clear,
                },
            };
            if store.write(vnode, NOW, |keys| keys.lacks(&key, &change)) {
                let warmed = store.warm(vnode, &key, NOW, Patience::Wait);
                assert!(matches!(warmed, Warmed::Done));
            }
            apply(store, vnode, &key, &change);
        }
        write_out(store);
        store.make_room(NOW);
    }
}

fn all_records(store: &Store) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    for vnode in (0..VNODES).map(VnodeId) {
        let cold = store.read(vnode, NOW, |keys| {
            keys.records(|_| true, |key, record| all.push((key.to_vec(), record.to_vec())))
        });
        for cold in cold {
            let record = store.fetch(vnode, &cold).unwrap();
            all.push((cold.key, record));
        }
    }
    all.sort();
    all
}

/// With little memory, what is replayed is cooled on the way; Joins find their cold States.
#[test]
fn a_log_is_replayed_within_the_budget() {
    let folder = tempfile::tempdir().unwrap();
    let wanted = {
        let store = begun(folder.path());
        work(&store);
        store.log().unwrap().close().unwrap();
        all_records(&store)
    };
    for stubs in [false, true] {
        let log = open(folder.path());
        let store = Store::with_log(VNODES, SEED, log.clone());
        store.set_budget(1);
        each_frame(&log, |vnode, kind, place, payload| {
            store.write(vnode, NOW, |keys| match record::decode(payload) {
                Ok((key, Record::Plain(plain))) if stubs && kind == Kind::State => {
                    let len = plain.value.bytes.len();
                    let value = crate::value::packed::Packed { bytes: &[], ..plain.value };
                    keys.replay_stub(place, key, &Plain { value, ..plain }, len);
                }
                _ => keys.replay(kind, place, payload).unwrap(),
            });
            store.make_room(NOW);
        });
        let cold: usize = (0..VNODES).map(|vnode| store.counts(VnodeId(vnode)).cold).sum();
        assert!(cold > 100, "{cold} cold");
        assert_eq!(store.used(), recount(&store));
        // What is not whole could not be cooled before the log was begun.
        log.begin(Hlc::ZERO).unwrap();
        store.replayed();
        settle(&store);
        assert!(all_records(&store) == wanted);
    }
}

/// The frames of a lane's first segment, written to or not any more.
fn first_frames(log: &Log, lane: usize) -> Vec<(VnodeId, Kind, Place, Vec<u8>)> {
    let mut walk = Walk::new(log, lane, 1, HEAD_SIZE);
    let mut frames = Vec::new();
    while let Some((header, place, payload)) = walk.step(u32::MAX) {
        frames.push((header.vnode, header.kind, place, payload.to_vec()));
    }
    frames
}

/// Where the lost part cannot be read, memory alone says it again.
#[test]
fn what_cannot_be_read_back_is_said_again_from_memory() {
    for budget in [0, u64::MAX] {
        let folder = tempfile::tempdir().unwrap();
        let store = begun(folder.path());
        store.set_budget(budget);
        work(&store);
        let wanted = all_records(&store);
        let again = Store::new(VNODES, SEED);
        for lane in 0..2 {
            let log = store.log().unwrap();
            let before = first_frames(log, lane).len();
            // No frame begins there.
            let from = Place { segment: 1, offset: HEAD_SIZE as u32 + 1 };
            let upto = Place { segment: 1, offset: u32::MAX };
            assert!(store.reappend(Lost { lane, from, upto }));
            write_out(&store);
            let mut frames = first_frames(log, lane);
            frames.drain(1..before);
            for (vnode, kind, place, payload) in frames {
                again.write(vnode, NOW, |keys| keys.replay(kind, place, &payload).unwrap());
            }
        }
        assert!(all_records(&again) == wanted);
    }
}

/// A sync fails, and what it was to make durable is forgotten; then the power fails.
#[test]
fn what_a_failed_sync_lost_survives_the_machine_all_the_same() {
    for budget in [0, u64::MAX] {
        let disk = SimDisk::default();
        let layout = Layout { vnodes: VNODES, lanes: 2, cluster: 7 };
        let options = Options { segment_size: 1 << 14, fsync: Fsync::Everysec };
        let beat = std::time::Duration::from_millis(5);
        let open = |disk: &SimDisk| {
            Log::open_with_beat(Arc::new(disk.clone()), "/log".into(), layout, options, beat)
        };
        let log = open(&disk).unwrap();
        log.begin(Hlc::ZERO).unwrap();
        let store = Arc::new(Store::with_log(VNODES, SEED, log.clone()));
        store.set_budget(budget);
        let weak = Arc::downgrade(&store);
        log.on_lost_sync(move |lost| {
            assert!(weak.upgrade().is_none_or(|store| store.reappend(lost)));
        });
        work(&store);
        log.sync().unwrap();
        // Nothing but the lost frames says these.
        for (number, failures) in (0..60).zip([0, 1, 0, 2].into_iter().cycle()) {
            disk.fail_syncs(failures);
            let (vnode, key) = (vnode_of(number), name(number));
            match number % 3 {
                0 => put(&store, vnode, &key, &value(number, 90)),
                1 => apply(&store, vnode, &key, &Change::Delete),
                _ => apply(&store, vnode, &key, &Change::Increment(Amount::Int(1))),
            }
            write_out(&store);
            while log.sync().is_err() {}
        }
        assert!(log.health().failed_syncs > 20);
        let wanted = all_records(&store);
        let fate = disk.fork();
        fate.power_cut_prefix(0);
        let again = Store::new(VNODES, SEED);
        each_frame(&open(&fate).unwrap(), |vnode, kind, place, payload| {
            again.write(vnode, NOW, |keys| keys.replay(kind, place, payload).unwrap());
        });
        assert!(all_records(&again) == wanted);
    }
}

/// Counters that four threads raise while the hand takes away whatever it can.
#[test]
fn nothing_is_lost_between_threads() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    store.set_budget(1);
    let one = Change::Increment(Amount::Int(1));
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let (store, one) = (&store, &one);
            scope.spawn(move || {
                let mut random = fastrand::Rng::with_seed(thread);
                for _ in 0..1_500 {
                    let number = random.usize(..48);
                    let (vnode, key) = (vnode_of(number), name(number));
                    if number >= 32 {
                        put(store, vnode, &key, &value(number, 300));
                    } else {
                        while !store.write(vnode, NOW, |keys| {
                            let lacks = keys.lacks(&key, one);
                            if !lacks {
                                keys.apply(&key, one, ACTOR, &mut BytesMut::new()).unwrap();
                            }
                            !lacks
                        }) {
                            let warmed = store.warm(vnode, &key, NOW, Patience::Wait);
                            assert!(matches!(warmed, Warmed::Done), "{warmed:?}");
                        }
                    }
                    if random.u8(..8) == 0 {
                        write_out(store);
                        store.make_room(NOW);
                    }
                    let read = 32 + random.usize(..16);
                    let found = get(store, vnode_of(read), &name(read)).0;
                    assert!(found.is_none_or(|found| found == value(read, 300)));
                }
            });
        }
    });
    write_out(&store);
    let mut raised: [usize; 32] = [0; 32];
    for thread in 0..4 {
        let mut random = fastrand::Rng::with_seed(thread);
        for _ in 0..1_500 {
            if let Some(count) = raised.get_mut(random.usize(..48)) {
                *count += 1;
            }
            random.u8(..8);
            random.usize(..16);
        }
    }
    for (number, count) in raised.into_iter().enumerate() {
        let found = get(&store, vnode_of(number), &name(number)).0;
        assert_eq!(found, Some(count.to_string().into_bytes()), "key {number}");
    }
    assert_eq!(store.used(), recount(&store));
}

/// Tables grow all at about the same time, so the room for it is made key by key.
#[test]
fn room_for_the_next_growth_of_tables_is_made_ahead() {
    let folder = tempfile::tempdir().unwrap();
    let store = begun(folder.path());
    let mut greatest: f64 = 0.0;
    for number in 0..20_000 {
        put(&store, vnode_of(number), &name(number), b"v");
        if number % 64 > 0 || number < 2_000 {
            continue;
        }
        // Together with what is kept free, tables take what so many keys take after a step.
        store.set_budget(1 << 30);
        store.note_growth(NOW);
        let free = (1 << 30) - store.room_limit() - (1 << 30) / 8;
        let ahead = (store.table_memory() + free) as f64 / number as f64;
        greatest = greatest.max(ahead);
        assert!(ahead < 24.0 && ahead > 10.0, "{ahead} bytes a key at {number} keys");
    }
    assert!(greatest > 13.0, "{greatest}");
}
