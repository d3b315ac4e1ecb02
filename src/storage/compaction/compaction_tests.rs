//! Tests of compaction: the decision in a small model, the work on a simulated disk.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use proptest::prelude::*;

use crate::base::fsync::Fsync;
use crate::base::hash::HashSeed;
use crate::base::id::{Actor, VnodeId};
use crate::base::time::{Dot, Hlc, UnixMs};
use crate::storage::life::Past;
use crate::storage::load::{Progress, recover};
use crate::storage::log::disk::{Disk, RealDisk};
use crate::storage::log::pace::{
    LaneBytes, SEGMENT_SIZE_DEFAULT, eased, lane_size_min, segment_size,
};
use crate::storage::log::segment::{lane_folder, segment_name};
use crate::storage::log::sim_disk::{Cut, SimDisk};
use crate::storage::log::{Layout, Log, Options};
use crate::storage::store::Store;
use crate::storage::store::merging::Merged;
use crate::value::change::{Amount, Change, Expire};
use crate::value::packed::Packed;
use crate::value::plain::Plain;
use crate::value::record::{Record, encode_plain};

use super::{Compaction, Compactor, Status, Stepped, compact_always};

const MIB: u64 = 1 << 20;

// ---- the decision -----------------------------------------------------------------------------------

const FRAME: u64 = 4 << 10;

/// A lane of equal frames that are overwritten, and a compactor with exactly the asked rate.
struct Model {
    /// The segment and index of each key's newest frame.
    newest: Vec<(u64, usize)>,
    /// Keys by frame; the last segment is the active one.
    segments: VecDeque<Vec<usize>>,
    first: u64,
    walked: usize,
    running: bool,
    credit: f64,
    written: u64,
    moved: u64,
}

impl Model {
    fn new(keys: usize) -> Model {
        let segments = VecDeque::from([Vec::new()]);
        let newest = vec![(u64::MAX, 0); keys];
        let (first, walked, running, credit) = (0, 0, false, 0.0);
        let mut model =
            Model { newest, segments, first, walked, running, credit, written: 0, moved: 0 };
        (0..keys).for_each(|key| model.put(key));
        model
    }

    fn live(&self) -> u64 {
        self.newest.len() as u64 * FRAME
    }

    fn size(&self) -> u64 {
        u64::from(segment_size(self.live(), SEGMENT_SIZE_DEFAULT))
    }

    fn put(&mut self, key: usize) {
        if self.segments.back().unwrap().len() as u64 * FRAME >= self.size() {
            self.segments.push_back(Vec::new());
        }
        let number = self.first + self.segments.len() as u64 - 1;
        let active = self.segments.back_mut().unwrap();
        self.newest[key] = (number, active.len());
        active.push(key);
    }

    fn all(&self) -> u64 {
        self.segments.iter().map(|segment| segment.len() as u64 * FRAME).sum()
    }

    /// Bytes on disk: the rest of the active segment and the next one are reserved.
    fn disk(&self, all: u64) -> u64 {
        all - self.segments.back().unwrap().len() as u64 * FRAME + 2 * self.size()
    }

    /// What the compactor gets done in `seconds`.
    fn compact(&mut self, all: u64, seconds: f64) {
        let active = self.segments.back().unwrap().len() as u64 * FRAME;
        let all = all - self.walked as u64 * FRAME;
        let weight = LaneBytes { all, live: self.live(), active, least: lane_size_min(1) };
        if self.walked == 0 {
            self.running = weight.wants(self.running);
        }
        if !self.running {
            self.credit = 0.0;
            return;
        }
        self.credit += weight.rate() as f64 * seconds;
        while self.running && self.credit >= FRAME as f64 {
            self.credit -= FRAME as f64;
            self.walk();
        }
    }

    fn walk(&mut self) {
        if let Some(key) = self.segments[0].get(self.walked).copied() {
            if self.newest[key] == (self.first, self.walked) {
                self.put(key);
                self.moved += FRAME;
            }
            self.walked += 1;
            return;
        }
        self.segments.pop_front();
        self.first += 1;
        self.walked = 0;
        self.running = false;
    }
}

/// Overwrites all keys some times over; the most disk per live byte, and bytes moved per written.
fn overwritten(
    keys: usize,
    bytes_per_s: f64,
    key: impl Fn(&mut fastrand::Rng) -> usize,
) -> (f64, f64) {
    let mut model = Model::new(keys);
    let mut chance = fastrand::Rng::with_seed(7);
    let mut most = 0;
    for _ in 0..keys * 8 {
        let key = key(&mut chance);
        model.put(key);
        model.written += FRAME;
        // Sums are taken once for both: they are the model's whole cost.
        let all = model.all();
        most = most.max(model.disk(all));
        model.compact(all, FRAME as f64 / bytes_per_s);
    }
    (most as f64 / model.live() as f64, model.moved as f64 / model.written as f64)
}

#[test]
fn disk_stays_within_two_and_a_half_times_the_live_bytes() {
    let keys = (64 * MIB / FRAME) as usize;
    for bytes_per_s in [2e6, 50e6, 400e6] {
        let (disk, moved) = overwritten(keys, bytes_per_s, |chance| chance.usize(..keys));
        assert!(disk < 2.5, "{disk} times, uniform, at {bytes_per_s}/s");
        assert!(moved < 0.5, "{moved} bytes moved for each one written");
        let hot = |chance: &mut fastrand::Rng| match chance.u8(..10) {
            0 => chance.usize(..keys),
            _ => chance.usize(..keys / 10),
        };
        let (disk, moved) = overwritten(keys, bytes_per_s, hot);
        assert!(disk < 2.5, "{disk} times, nine of ten writes hot, at {bytes_per_s}/s");
        assert!(moved < 1.1, "{moved} bytes moved for each one written");
    }
}

#[test]
fn small_lanes_are_left_alone_and_an_active_segment_is_never_enough() {
    let least = lane_size_min(8);
    let weight = |all, live, active| LaneBytes { all, live, active, least };
    assert!(!weight(16 * MIB, 0, 0).wants(false));
    assert!(weight(16 * MIB + 1, 0, 0).wants(false));
    assert!(!weight(64 * MIB, 0, 64 * MIB).wants(true), "nothing is sealed");
    assert!(!weight(200 * MIB, 100 * MIB, MIB).wants(false));
    assert!(weight(200 * MIB, 100 * MIB, MIB).wants(true), "what has begun goes on for a while");
    assert!(!weight(180 * MIB, 100 * MIB, MIB).wants(true));
}

#[test]
fn lanes_share_what_a_small_log_may_have() {
    let least = [1, 2, 4, 5, 100].map(lane_size_min);
    assert_eq!(least, [64 * MIB, 32 * MIB, 16 * MIB, 16 * MIB, 16 * MIB]);
    let alone = LaneBytes { all: 64 * MIB, live: 10 * MIB, active: MIB, least: lane_size_min(1) };
    assert!(!alone.wants(false) && !alone.wants(true));
    assert!(LaneBytes { all: 64 * MIB + 1, ..alone }.wants(false));
}

#[test]
fn segments_are_a_sixteenth_of_the_lane() {
    let sizes = [0, 100 * MIB, 300 * MIB, 100 << 30].map(|live| segment_size(live, 64 << 20));
    assert_eq!(sizes, [4 << 20, 4 << 20, 16 << 20, 64 << 20]);
    assert_eq!(segment_size(0, 1 << 20), 1 << 20, "what is configured is the most");
    assert_eq!(segment_size(u64::MAX, u32::MAX), 1 << 31);
}

#[test]
fn a_lane_of_which_a_quarter_is_alive_is_walked() {
    let weight = |all, live| LaneBytes { all, live, active: MIB, least: 32 * MIB };
    assert!(!weight(80 * MIB, 20 * MIB).is_mostly_dead());
    assert!(weight(80 * MIB + 4, 20 * MIB).is_mostly_dead());
    assert!(weight(33 * MIB, 0).is_mostly_dead());
}

#[test]
fn an_era_is_moved_only_where_little_of_it_is_alive() {
    let weight = |all| LaneBytes { all: all * MIB, live: 100 * MIB, active: MIB, least: 64 * MIB };
    assert_eq!(weight(200).with_moved(25 * MIB), Some(weight(225)));
    assert_eq!(weight(240).with_moved(25 * MIB), Some(weight(265)), "also in haste");
    assert_eq!(weight(150).with_moved(26 * MIB), None, "so much is alive that a walk is as quick");
    assert_eq!(weight(200).era_size(), Some(50 * MIB));
    assert_eq!(LaneBytes { live: 15 * MIB, ..weight(70) }.era_size(), None);
}

#[test]
fn what_ends_all_at_once_is_given_back_little_by_little() {
    let after = |seconds, live| eased(100 * MIB, live, Duration::from_secs(seconds));
    assert_eq!([after(0, 60 * MIB), after(60, 60 * MIB)], [100 * MIB, 60 * MIB]);
    assert!((60 * MIB..100 * MIB).contains(&after(2, 60 * MIB)));
    assert_eq!(after(0, 200 * MIB), 200 * MIB, "what comes counts at once");
}

proptest! {
    #[test]
    fn the_rate_rises_with_the_excess(live in 0u64..1 << 40, all in 0u64..1 << 40, more in 0u64..1 << 40) {
        let rate = |all| LaneBytes { all, live, active: 0, least: 16 * MIB }.rate();
        prop_assert!(rate(all) <= rate(all + more));
        prop_assert!((8 * MIB..=2 << 30).contains(&rate(all)));
    }
}

// ---- the work ---------------------------------------------------------------------------------------

pub(in crate::storage) const LAYOUT: Layout = Layout { vnodes: 8, lanes: 2, cluster: 5 };
pub(in crate::storage) const SEED: HashSeed = HashSeed(7);
pub(in crate::storage) const NOW: UnixMs = UnixMs(1_700_000_000_000);
pub(super) const ACTOR: Actor = Actor(1 << 16);
const OTHER: Actor = Actor(2 << 16);
pub(in crate::storage) const SOLE: VnodeId = VnodeId(6);

/// A store on a disk, opened after whatever happened to it.
pub(in crate::storage) struct Rig {
    pub(in crate::storage) log: Arc<Log>,
    pub(in crate::storage) store: Arc<Store>,
    pub(in crate::storage) shared: Arc<Compaction>,
    pub(in crate::storage) compactor: Compactor,
}

impl Rig {
    pub(in crate::storage) fn open(disk: Arc<dyn Disk>, folder: &Path) -> io::Result<Rig> {
        Rig::open_within(disk, folder, 0)
    }

    /// With so many bytes of memory.
    pub(super) fn open_within(disk: Arc<dyn Disk>, folder: &Path, budget: u64) -> io::Result<Rig> {
        let options = Options { segment_size: 1_500, fsync: Fsync::No };
        let beat = Duration::from_millis(20);
        let log = Log::open_with_beat(disk, folder.to_owned(), LAYOUT, options, beat)?;
        let store = Arc::new(Store::with_log(LAYOUT.vnodes, SEED, log.clone()));
        store.set_sole(SOLE, true);
        store.set_budget(budget);
        let past = Past { clean: false, machine_restarted: true };
        let report = recover(&log, &store, past, &Progress::default())?;
        assert_eq!(report.damages, []);
        log.begin(report.hlc_max)?;
        let shared = Compaction::new();
        let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
        Ok(Rig { log, store, shared, compactor })
    }

    pub(in crate::storage) fn apply(&self, key: &[u8], change: &Change<'_>) {
        let vnode = vnode_of(key);
        self.store.write(vnode, NOW, |keys| {
            if keys.lacks(key, change) {
                return;
            }
            // Too many siblings or no number: the key stays as it is.
            let _ = keys.apply(key, change, ACTOR, &mut BytesMut::new());
        });
    }

    pub(in crate::storage) fn put(&self, key: &str, value: &str) {
        let value = Cow::Borrowed(value.as_bytes());
        self.apply(key.as_bytes(), &Change::Put { value, expire: Expire::Clear });
    }

    /// All records that are held, the cold ones too.
    pub(in crate::storage) fn state(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut state = BTreeMap::new();
        for vnode in (0..LAYOUT.vnodes).map(VnodeId) {
            let visit =
                |key: &[u8], record: &[u8]| drop(state.insert(key.to_vec(), record.to_vec()));
            let cold = self.store.read(vnode, NOW, |keys| keys.records(|_| true, visit));
            for record in cold {
                let bytes = self.store.fetch(vnode, &record).unwrap();
                state.insert(record.key, bytes);
            }
        }
        state
    }

    /// Some of everything that a log may hold.
    pub(in crate::storage) fn live_a_little(&self, seed: u64, steps: usize) {
        let mut chance = fastrand::Rng::with_seed(seed);
        for step in 0..steps {
            let key = format!("key:{}", chance.u8(..40)).into_bytes();
            let value = vec![b'0' + (step % 10) as u8; chance.usize(1..120)];
            match chance.u8(..10) {
                0..5 => {
                    let expire = if chance.bool() {
                        Expire::Clear
                    } else {
                        Expire::At(UnixMs(u64::MAX >> 1))
                    };
                    self.apply(&key, &Change::Put { value: Cow::Owned(value), expire });
                }
                5 => self.apply(&key, &Change::Delete),
                6 => self.apply(&key, &Change::Increment(Amount::Int(3))),
                7 => self.apply(&key, &Change::Expire(None)),
                _ => self.merge(&key, chance.u64(1..1 << 40), &value),
            }
        }
    }

    /// A peer's record, concurrent with what is there.
    fn merge(&self, key: &[u8], hlc: u64, value: &[u8]) {
        let plain = Plain {
            dot: Dot::new(Hlc(hlc), OTHER),
            n: 1,
            expire_at: None,
            value: Packed::raw(value),
        };
        let mut bytes = Vec::new();
        encode_plain(&mut bytes, key, &plain);
        let merged = self
            .store
            .write(vnode_of(key), NOW, |keys| keys.merge(key, &Record::Plain(plain), &bytes));
        assert_eq!(merged, Merged::Done);
    }

    /// Compacts all that is sealed now; what it came to.
    fn compact(&mut self) -> Status {
        assert!(self.shared.ask());
        self.run();
        self.shared.status()
    }

    /// Compacts until there is nothing to do.
    pub(in crate::storage) fn run(&mut self) {
        for _ in 0..100_000 {
            match self.compactor.step() {
                Stepped::Idle => return,
                Stepped::Walked { .. } => {}
                Stepped::Waiting => panic!("{:?}", self.shared.status().last_error),
            }
        }
        panic!("it does not end");
    }

    /// The same; one sync fails when something was moved and is not durable. Whether one did.
    pub(super) fn run_past_a_failed_sync(&mut self, disk: &SimDisk) -> bool {
        let mut failed = false;
        for _ in 0..100_000 {
            if !failed && self.shared.status().moved > 0 {
                failed = true;
                disk.fail_syncs(1);
            }
            match self.compactor.step() {
                Stepped::Idle => break,
                Stepped::Waiting => std::thread::sleep(Duration::from_millis(5)),
                Stepped::Walked { .. } => {}
            }
        }
        failed
    }

    /// How many keys are cold.
    pub(super) fn cold(&self) -> usize {
        (0..LAYOUT.vnodes).map(|vnode| self.store.counts(VnodeId(vnode)).cold).sum()
    }

    pub(super) fn sealed(&self) -> Vec<(usize, u32)> {
        let lanes = 0..self.log.lanes();
        let of =
            |lane| self.log.segments(lane).into_iter().map(move |segment| (lane, segment.number));
        lanes.flat_map(of).collect()
    }
}

pub(in crate::storage) fn vnode_of(key: &[u8]) -> VnodeId {
    VnodeId((SEED.key(key) % u64::from(LAYOUT.vnodes)) as u16)
}

pub(in crate::storage) fn folder() -> &'static Path {
    Path::new("/node/log")
}

pub(super) fn path_of((lane, number): (usize, u32)) -> PathBuf {
    folder().join(lane_folder(lane as u16)).join(segment_name(number))
}

fn lived(disk: &SimDisk, seed: u64) -> Rig {
    let rig = Rig::open(Arc::new(disk.clone()), folder()).unwrap();
    rig.live_a_little(seed, 250);
    rig.log.roll().unwrap();
    rig
}

/// Values that are long enough to be cooled and cannot be packed.
pub(in crate::storage) fn live_large(rig: &Rig, seed: u64, steps: usize) {
    let mut chance = fastrand::Rng::with_seed(seed);
    for _ in 0..steps {
        let value: Vec<u8> = (0..chance.usize(100..600)).map(|_| chance.u8(..)).collect();
        let key = format!("large:{}", chance.u8(..30)).into_bytes();
        let value = Cow::Owned(value);
        rig.apply(&key, &Change::Put { value, expire: Expire::Clear });
    }
}

#[test]
fn cold_keys_are_moved_and_read_while_they_move() {
    let disk = SimDisk::default();
    let mut rig = Rig::open(Arc::new(disk.clone()), folder()).unwrap();
    rig.store.set_budget(1);
    live_large(&rig, 9, 200);
    rig.live_a_little(9, 100);
    rig.log.roll().unwrap();
    let before = rig.state();
    (0..1_000).for_each(|_| rig.store.make_room(NOW));
    assert!(rig.cold() > 25, "{}", rig.cold());
    rig.shared.ask();
    while rig.compactor.step() != Stepped::Idle {
        // Fetches what is cold, wherever it is by now.
        assert_eq!(rig.state(), before);
    }
    assert!(rig.shared.status().removed > 0 && rig.cold() > 25);
    drop(rig);
    disk.process_kill();
    assert_eq!(Rig::open(Arc::new(disk), folder()).unwrap().state(), before);
}

#[test]
fn compaction_changes_nothing_but_the_disk() {
    for seed in 0..12 {
        let disk = SimDisk::default();
        let mut rig = lived(&disk, seed);
        let (before, sealed) = (rig.state(), rig.sealed());
        let all: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        let status = rig.compact();
        assert!(!status.asked && !status.running && !status.last_failed, "{status:?}");
        assert_eq!(status.asked_bytes, status.asked_bytes_done);
        assert!(status.last_duration.is_some() && status.moved < status.walked);
        assert_eq!(rig.state(), before);
        assert!(sealed.iter().all(|segment| !rig.sealed().contains(segment)), "they are gone");
        assert!(sealed.iter().all(|segment| disk.bytes(&path_of(*segment)).is_none()));
        let left: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        let live = rig.store.stored(|_| true);
        assert!(left < all && left < live + 16 * 1_500, "{left} of {all}, {live} live");
        // Again: it ends, and what it moved it finds again.
        rig.log.roll().unwrap();
        assert!(!rig.compact().last_failed);
        assert_eq!(rig.state(), before);
        drop(rig);
        disk.process_kill();
        let again = Rig::open(Arc::new(disk), folder()).unwrap();
        assert_eq!(again.state(), before, "seed {seed}");
    }
}

#[test]
fn a_power_cut_during_compaction_loses_nothing() {
    let disk = SimDisk::default();
    let rig = lived(&disk, 3);
    rig.log.close().unwrap();
    drop(rig);
    let cuts = cut_everywhere(&disk, |rig| assert!(rig.shared.ask()));
    assert!(cuts > 40, "{cuts}");
}

/// The power fails at every write and every sync of a compaction, under writes: how often it did.
pub(super) fn cut_everywhere(disk: &SimDisk, begin: impl Fn(&mut Rig)) -> u32 {
    let (mut cuts, mut finished) = (0, 0);
    for number in 1.. {
        let mut over = 0;
        let at = |writes: u64, syncs: u64| {
            [
                Cut::BeforeWrite(writes),
                Cut::AfterWrite(writes),
                Cut::BeforeSync(syncs),
                Cut::AfterSync(syncs),
            ]
        };
        for kind in 0..4 {
            let disk = disk.fork();
            let mut rig = Rig::open(Arc::new(disk.clone()), folder()).unwrap();
            let mut acknowledged = rig.state();
            let cut = at(disk.writes() + number, disk.syncs() + number)[kind];
            disk.cut_at(cut);
            begin(&mut rig);
            let held = compact_under_writes(&mut rig, &disk, &mut acknowledged);
            drop(rig);
            if disk.is_off() {
                cuts += 1
            } else {
                over += 1
            }
            disk.power_cut(number * 4 + kind as u64);
            let again = Rig::open(Arc::new(disk), folder()).unwrap();
            for (key, record) in again.state() {
                let was = acknowledged.remove(&key);
                // The last write may have survived without having been acknowledged.
                assert!(was.as_ref() == Some(&record) || held.as_ref() == Some(&key), "{cut:?}");
            }
            acknowledged.retain(|key, _| held.as_ref() != Some(key));
            assert_eq!(acknowledged, BTreeMap::new(), "lost after {cut:?}");
        }
        finished = if over == 4 { finished + 1 } else { 0 };
        if finished == 3 {
            break;
        }
    }
    cuts
}

/// Compacts and writes meanwhile; the key whose write was not acknowledged, if any.
pub(super) fn compact_under_writes(
    rig: &mut Rig,
    disk: &SimDisk,
    acknowledged: &mut BTreeMap<Vec<u8>, Vec<u8>>,
) -> Option<Vec<u8>> {
    for step in 0.. {
        if matches!(rig.compactor.step(), Stepped::Idle) || disk.is_off() {
            return None;
        }
        if step % 8 == 0 {
            let key = format!("key:{}", step % 40).into_bytes();
            rig.put(&format!("key:{}", step % 40), &format!("value {step}"));
            if rig.log.sync().is_err() {
                return Some(key);
            }
            let state = rig.state();
            acknowledged.insert(key.clone(), state[&key].clone());
        }
    }
    None
}

#[test]
fn damage_stops_one_lane_and_is_said() {
    let disk = SimDisk::default();
    let mut rig = lived(&disk, 4);
    let before = rig.state();
    let sealed = rig.sealed();
    let (lane, number) = sealed[1];
    assert_eq!(lane, 0);
    // The last frame's payload: all before it is moved and must not be lost either.
    let len = disk.bytes(&path_of(sealed[1])).unwrap().len() as u64;
    disk.flip(&path_of(sealed[1]), len * 8 - 1);
    let status = rig.compact();
    assert!(status.last_failed && !status.asked);
    assert_eq!(status.stuck.len(), 1);
    assert_eq!((status.stuck[0].lane, status.stuck[0].number), (lane, number));
    assert_eq!(status.last_error, Some(status.stuck[0].to_string()));
    let left = rig.sealed();
    assert!(left.contains(&sealed[1]), "it stays");
    assert!(!left.contains(&sealed[0]), "what is older could go");
    let others = sealed.iter().filter(|segment| segment.0 == 1);
    assert!(others.into_iter().all(|segment| !left.contains(segment)), "the other lane goes on");
    assert_eq!(rig.state(), before);
    assert!(rig.compact().last_failed, "and is not tried again");
    assert_eq!(rig.shared.status().stuck.len(), 1);
}

#[test]
fn a_full_disk_is_waited_for() {
    let disk = SimDisk::default();
    let mut rig = lived(&disk, 5);
    let before = rig.state();
    rig.shared.ask();
    disk.fail_writes(true);
    let mut waited = 0;
    for step in 0..100_000 {
        match rig.compactor.step() {
            Stepped::Idle => break,
            Stepped::Waiting => {
                waited += 1;
                if waited == 3 {
                    disk.fail_writes(false);
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            Stepped::Walked { .. } => assert!(step < 99_999),
        }
    }
    assert!(waited >= 3);
    let status = rig.shared.status();
    assert!(!status.asked && status.last_error.is_some());
    assert_eq!(rig.state(), before);
}

#[test]
fn what_cannot_be_read_once_is_read_again() {
    let disk = SimDisk::default();
    let mut rig = lived(&disk, 5);
    let before = rig.state();
    rig.shared.ask();
    for step in 0.. {
        disk.fail_reads(step % 2 == 0);
        if rig.compactor.step() == Stepped::Idle {
            break;
        }
    }
    disk.fail_reads(false);
    let status = rig.shared.status();
    assert!(status.last_error.is_some() && !status.last_failed, "{status:?}");
    drop(rig);
    disk.process_kill();
    assert_eq!(Rig::open(Arc::new(disk), folder()).unwrap().state(), before);
}

#[test]
fn after_a_failed_sync_everything_is_moved_again() {
    let disk = SimDisk::default();
    let plain = |disk: &SimDisk| {
        let rig = Rig::open(Arc::new(disk.clone()), folder()).unwrap();
        (0..250).for_each(|step| rig.put(&format!("key:{}", step * step % 97), &"v".repeat(step)));
        rig.log.roll().unwrap();
        rig
    };
    let moved = plain(&SimDisk::default()).compact().moved;
    let mut rig = plain(&disk);
    rig.log.sync().unwrap();
    let before = rig.state();
    rig.shared.ask();
    let failed = rig.run_past_a_failed_sync(&disk);
    let status = rig.shared.status();
    assert!(failed && !status.asked, "{status:?}");
    assert!(status.moved > moved, "{} again, {moved} without", status.moved);
    assert_eq!(rig.state(), before);
    rig.log.sync().unwrap();
    drop(rig);
    disk.power_cut(6);
    assert_eq!(reopened_after_loss(disk).state(), before);
}

/// Opens where a failed sync has left a hole that was given up.
pub(super) fn reopened_after_loss(disk: SimDisk) -> Rig {
    let log = Log::open(
        Arc::new(disk),
        folder().to_owned(),
        LAYOUT,
        Options { segment_size: 1_500, fsync: Fsync::No },
    )
    .unwrap();
    let store = Arc::new(Store::with_log(LAYOUT.vnodes, SEED, log.clone()));
    store.set_sole(SOLE, true);
    let past = Past { clean: false, machine_restarted: true };
    recover(&log, &store, past, &Progress::default()).unwrap();
    let shared = Compaction::new();
    let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
    Rig { log, store, shared, compactor }
}

#[test]
fn nothing_is_removed_while_somebody_holds() {
    let disk = SimDisk::default();
    let mut rig = lived(&disk, 7);
    let sealed = rig.sealed();
    let shared = rig.shared.clone();
    let hold = shared.hold_removals();
    shared.ask();
    while rig.compactor.step() != Stepped::Waiting {}
    assert!(sealed.iter().all(|segment| rig.sealed().contains(segment)));
    drop(hold);
    while rig.compactor.step() != Stepped::Idle {}
    assert!(sealed.iter().all(|segment| !rig.sealed().contains(segment)));
}

#[test]
fn the_thread_does_what_is_asked_and_stops() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let rig = Rig::open(Arc::new(RealDisk), &path).unwrap();
    rig.live_a_little(8, 2_000);
    rig.log.roll().unwrap();
    let before = rig.state();
    let Rig { shared, compactor, log, store } = rig;
    let thread = std::thread::spawn(move || compact_always(compactor));
    assert!(shared.ask());
    let began = Instant::now();
    while shared.status().asked {
        assert!(began.elapsed() < Duration::from_secs(5));
        std::thread::sleep(Duration::from_millis(2));
    }
    shared.stop();
    thread.join().unwrap();
    let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
    assert_eq!(Rig { log, store, shared, compactor }.state(), before);
}
