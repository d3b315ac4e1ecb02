//! Compaction tests: the policy against a small model, the compactor on a simulated disk.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use proptest::prelude::*;

use crate::load::{RecoveryProgress, recover};
use crate::log::compaction_policy::{
    LaneBytes, SEGMENT_SIZE_DEFAULT, dead_percent_within, lane_size_min, segment_size,
    smoothed_live_bytes,
};
use crate::log::disk::{Disk, RealDisk};
use crate::log::segment::{lane_dir, segment_name};
use crate::log::tests::sim_disk::{PowerCut, SimDisk};
use crate::log::{Log, LogLayout, Options};
use crate::node_state::LastShutdown;
use crate::store::Store;
use crate::store::merge::MergeOutcome;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_runtime::time::Instant;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::mutation::{Amount, Expire, Mutation};
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{Record, encode_plain};

use crate::compaction::{
    CompactionHandle, CompactionStatus, CompactionStep, Compactor, compaction_loop,
};

const MIB: u64 = 1 << 20;

// ---- policy ----

const FRAME: u64 = 4 << 10;

/// A lane of equal-sized frames that are overwritten, with a compactor that runs at exactly the
/// policy's rate.
struct LaneModel {
    /// The segment and index of each key's newest frame.
    newest: Vec<(u64, usize)>,
    /// Keys by frame; the last segment is the active one.
    segments: VecDeque<Vec<usize>>,
    first: u64,
    scanned: usize,
    running: bool,
    credit: f64,
    written: u64,
    moved: u64,
    maxdisk: u64,
}

impl LaneModel {
    fn new(keys: usize) -> LaneModel {
        let segments = VecDeque::from([Vec::new()]);
        let newest = vec![(u64::MAX, 0); keys];
        let (first, scanned, running, credit) = (0, 0, false, 0.0);
        let mut model = LaneModel {
            newest,
            segments,
            first,
            scanned,
            running,
            credit,
            written: 0,
            moved: 0,
            maxdisk: u64::MAX,
        };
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

    /// Runs the compactor for `seconds`.
    fn compact(&mut self, all: u64, seconds: f64) {
        let active = self.segments.back().unwrap().len() as u64 * FRAME;
        let all = all - self.scanned as u64 * FRAME;
        let (live, dead_percent) = (self.live(), dead_percent_within(self.maxdisk, self.live()));
        let lane_bytes = LaneBytes { all, live, active, size_min: lane_size_min(1), dead_percent };
        if self.scanned == 0 {
            self.running = lane_bytes.needs_compaction(self.running);
        }
        if !self.running {
            self.credit = 0.0;
            return;
        }
        self.credit += lane_bytes.rate() as f64 * seconds;
        while self.running && self.credit >= FRAME as f64 {
            self.credit -= FRAME as f64;
            self.scan_frame();
        }
    }

    fn scan_frame(&mut self) {
        if let Some(key) = self.segments[0].get(self.scanned).copied() {
            if self.newest[key] == (self.first, self.scanned) {
                self.put(key);
                self.moved += FRAME;
            }
            self.scanned += 1;
            return;
        }
        self.segments.pop_front();
        self.first += 1;
        self.scanned = 0;
        self.running = false;
    }
}

/// Overwrites all keys several times. Returns the peak space amplification, and the bytes moved per
/// byte written.
fn simulate_overwrites(
    keys: usize,
    bytes_per_s: f64,
    key: impl Fn(&mut fastrand::Rng) -> usize,
) -> (f64, f64) {
    let mut model = LaneModel::new(keys);
    let mut rng = fastrand::Rng::with_seed(7);
    let mut most = 0;
    for _ in 0..keys * 8 {
        let key = key(&mut rng);
        model.put(key);
        model.written += FRAME;
        // Sum once for both uses: the sum dominates the model's run time.
        let all = model.all();
        most = most.max(model.disk(all));
        model.compact(all, FRAME as f64 / bytes_per_s);
    }
    (most as f64 / model.live() as f64, model.moved as f64 / model.written as f64)
}

#[test]
fn space_amplification_stays_below_two_and_a_half() {
    let keys = (64 * MIB / FRAME) as usize;
    for bytes_per_s in [2e6, 50e6, 400e6] {
        let (disk, moved) = simulate_overwrites(keys, bytes_per_s, |rng| rng.usize(..keys));
        assert!(disk < 2.5, "{disk} times, uniform, at {bytes_per_s}/s");
        assert!(moved < 0.5, "{moved} bytes moved for each one written");
        let hot = |rng: &mut fastrand::Rng| match rng.u8(..10) {
            0 => rng.usize(..keys),
            _ => rng.usize(..keys / 10),
        };
        let (disk, moved) = simulate_overwrites(keys, bytes_per_s, hot);
        assert!(disk < 2.5, "{disk} times, nine of ten writes hot, at {bytes_per_s}/s");
        assert!(moved < 1.1, "{moved} bytes moved for each one written");
    }
}

/// Tombstones that wait for a member can take the live bytes beyond a third of `maxdisk`.
#[test]
fn lane_stays_within_maxdisk_when_more_than_half_of_it_is_live() {
    let (mut model, mut rng) = (LaneModel::new(32 << 10), fastrand::Rng::with_seed(1));
    model.maxdisk = model.live() * 9 / 5;
    for _ in 0..2_000 {
        (0..64).for_each(|_| model.put(rng.usize(..model.newest.len())));
        assert!(model.disk(model.all()) <= model.maxdisk);
        model.compact(model.all(), 0.005);
    }
}

#[test]
fn small_or_unsealed_lanes_are_not_compacted() {
    let size_min = lane_size_min(8);
    let lane_bytes =
        |all, live, active| LaneBytes { all, live, active, size_min, dead_percent: 100 };
    assert!(!lane_bytes(16 * MIB, 0, 0).needs_compaction(false));
    assert!(lane_bytes(16 * MIB + 1, 0, 0).needs_compaction(false));
    assert!(!lane_bytes(64 * MIB, 0, 64 * MIB).needs_compaction(true), "nothing is sealed");
    assert!(!lane_bytes(200 * MIB, 100 * MIB, MIB).needs_compaction(false));
    assert!(
        lane_bytes(200 * MIB, 100 * MIB, MIB).needs_compaction(true),
        "a running compaction continues (hysteresis)"
    );
    assert!(!lane_bytes(180 * MIB, 100 * MIB, MIB).needs_compaction(true));
}

#[test]
fn minimum_log_size_is_split_among_lanes() {
    let least = [1, 2, 4, 5, 100].map(lane_size_min);
    assert_eq!(least, [64 * MIB, 32 * MIB, 16 * MIB, 16 * MIB, 16 * MIB]);
    let alone = LaneBytes {
        all: 64 * MIB,
        live: 10 * MIB,
        active: MIB,
        size_min: lane_size_min(1),
        dead_percent: 100,
    };
    assert!(!alone.needs_compaction(false) && !alone.needs_compaction(true));
    assert!(LaneBytes { all: 64 * MIB + 1, ..alone }.needs_compaction(false));
}

#[test]
fn segments_are_a_sixteenth_of_the_lane() {
    let sizes = [0, 100 * MIB, 300 * MIB, 100 << 30].map(|live| segment_size(live, 64 << 20));
    assert_eq!(sizes, [4 << 20, 4 << 20, 16 << 20, 64 << 20]);
    assert_eq!(segment_size(0, 1 << 20), 1 << 20, "the configured size is the maximum");
    assert_eq!(segment_size(u64::MAX, u32::MAX), 1 << 31);
}

#[test]
fn lane_with_a_quarter_live_is_scanned() {
    let lane_bytes =
        |all, live| LaneBytes { all, live, active: MIB, size_min: 32 * MIB, dead_percent: 100 };
    assert!(!lane_bytes(80 * MIB, 20 * MIB).is_mostly_dead());
    assert!(lane_bytes(80 * MIB + 4, 20 * MIB).is_mostly_dead());
    assert!(lane_bytes(33 * MIB, 0).is_mostly_dead());
}

#[test]
fn generation_is_rewritten_only_if_mostly_dead() {
    let lane_bytes = |all| LaneBytes {
        all: all * MIB,
        live: 100 * MIB,
        active: MIB,
        size_min: 64 * MIB,
        dead_percent: 100,
    };
    assert_eq!(lane_bytes(200).with_moved(25 * MIB), Some(lane_bytes(225)));
    assert_eq!(lane_bytes(240).with_moved(25 * MIB), Some(lane_bytes(265)), "also when behind");
    assert_eq!(
        lane_bytes(150).with_moved(26 * MIB),
        None,
        "with so much live data a scan is as fast"
    );
    assert_eq!(lane_bytes(200).generation_size(), Some(50 * MIB));
    assert_eq!(LaneBytes { live: 15 * MIB, ..lane_bytes(70) }.generation_size(), None);
}

#[test]
fn mass_expiry_is_reclaimed_gradually() {
    let after = |seconds, live| smoothed_live_bytes(100 * MIB, live, Duration::from_secs(seconds));
    assert_eq!([after(0, 60 * MIB), after(60, 60 * MIB)], [100 * MIB, 60 * MIB]);
    assert!((60 * MIB..100 * MIB).contains(&after(2, 60 * MIB)));
    assert_eq!(after(0, 200 * MIB), 200 * MIB, "growth counts immediately");
}

proptest! {
    #[test]
    fn rate_rises_with_excess_bytes(live in 0u64..1 << 40, all in 0u64..1 << 40, more in 0u64..1 << 40) {
        let rate = |all| LaneBytes { all, live, active: 0, size_min: 16 * MIB, dead_percent: 100 }.rate();
        prop_assert!(rate(all) <= rate(all + more));
        prop_assert!((8 * MIB..=2 << 30).contains(&rate(all)));
    }
}

// ---- compactor ----

pub(crate) const LAYOUT: LogLayout = LogLayout { vnodes: 8, lanes: 2, cluster: 5 };
pub(crate) const SEED: HashSeed = HashSeed(7);
pub(crate) const NOW: UnixMs = UnixMs(1_700_000_000_000);
pub(crate) const ACTOR: Actor = Actor(1 << 16);
const OTHER: Actor = Actor(2 << 16);
pub(crate) const UNREPLICATED: VnodeId = VnodeId(6);

/// A store, its log and a compactor, recovered from a disk.
pub(crate) struct StoreFixture {
    pub(crate) log: Arc<Log>,
    pub(crate) store: Arc<Store>,
    pub(crate) shared: Arc<CompactionHandle>,
    pub(crate) compactor: Compactor,
}

impl StoreFixture {
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<StoreFixture> {
        StoreFixture::open_with_budget(disk, dir, 0)
    }

    /// Opens the store with a memory budget in bytes.
    pub(in crate::compaction) fn open_with_budget(
        disk: Arc<dyn Disk>,
        dir: &Path,
        budget: u64,
    ) -> io::Result<StoreFixture> {
        StoreFixture::open_with(disk, dir, budget, 1_500)
    }

    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        budget: u64,
        segment_size: u32,
    ) -> io::Result<StoreFixture> {
        StoreFixture::open_prepared(disk, dir, (budget, segment_size), &|_| {})
    }

    /// Calls `prepare` before the store is loaded.
    pub(crate) fn open_prepared(
        disk: Arc<dyn Disk>,
        dir: &Path,
        (budget, segment_size): (u64, u32),
        prepare: &dyn Fn(&Store),
    ) -> io::Result<StoreFixture> {
        let options = Options { segment_size, fsync: FsyncPolicy::No };
        let tick = Duration::from_millis(20);
        let log = Log::open_with_tick(disk, dir.to_owned(), LAYOUT, options, tick)?;
        let store = Arc::new(Store::with_log(LAYOUT.vnodes, SEED, log.clone()));
        store.set_only_replica(UNREPLICATED, true);
        store.set_budget(budget);
        store.checkpoint.approved_size.store(u64::MAX, std::sync::atomic::Ordering::Relaxed);
        prepare(&store);
        let past = LastShutdown { clean: false, machine_restarted: true };
        let mut report = recover(&log, &store, past, &RecoveryProgress::default())?;
        log.start(report.hlc_max)?;
        crate::load::deferred::replay_deferred(&log, &store, &mut report)?;
        assert_eq!(report.corruptions, []);
        let shared = CompactionHandle::new();
        let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), segment_size);
        Ok(StoreFixture { log, store, shared, compactor })
    }

    pub(crate) fn apply(&self, key: &[u8], change: &Mutation<'_>) {
        let vnode = vnode_of(key);
        self.store.write(vnode, NOW, |keys| {
            if keys.needs_load(key, change) {
                return;
            }
            // On an error (too many siblings, not a number) the key is unchanged.
            let _ = keys.apply(key, change, ACTOR, &mut BytesMut::new());
        });
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        let value = Cow::Borrowed(value.as_bytes());
        self.apply(key.as_bytes(), &Mutation::Put { value, expire: Expire::Clear });
    }

    /// All stored records, including cold ones.
    pub(crate) fn state(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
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

    /// Applies a random mix of operations.
    pub(crate) fn write_random_ops(&self, seed: u64, steps: usize) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for step in 0..steps {
            let key = format!("key:{}", rng.u8(..40)).into_bytes();
            let value = vec![b'0' + (step % 10) as u8; rng.usize(1..120)];
            match rng.u8(..10) {
                0..5 => {
                    let expire =
                        if rng.bool() { Expire::Clear } else { Expire::At(UnixMs(u64::MAX >> 1)) };
                    self.apply(&key, &Mutation::Put { value: Cow::Owned(value), expire });
                }
                5 => self.apply(&key, &Mutation::Delete),
                6 => self.apply(&key, &Mutation::Increment(Amount::Int(3))),
                7 => self.apply(&key, &Mutation::Expire(None)),
                _ => self.merge(&key, rng.u64(1..1 << 40), &value),
            }
        }
    }

    /// Merges a peer's record that is concurrent with the stored value.
    fn merge(&self, key: &[u8], hlc: u64, value: &[u8]) {
        let plain = PlainString {
            dot: Dot::new(Hlc(hlc), OTHER),
            n: 1,
            expire_at: None,
            value: PackedBytes::raw(value),
        };
        let mut bytes = Vec::new();
        encode_plain(&mut bytes, key, &plain);
        let merged = self
            .store
            .write(vnode_of(key), NOW, |keys| keys.merge(key, &Record::Plain(plain), &bytes));
        assert_eq!(merged, MergeOutcome::Done);
    }

    /// Compacts all sealed segments and returns the status.
    fn compact(&mut self) -> CompactionStatus {
        assert!(self.shared.request());
        self.run();
        self.shared.status()
    }

    /// Compacts until there is nothing to do.
    pub(crate) fn run(&mut self) {
        for _ in 0..100_000 {
            match self.compactor.step() {
                CompactionStep::Idle => return,
                CompactionStep::Progress { .. } => {}
                CompactionStep::Waiting => panic!("{:?}", self.shared.status().last_error),
            }
        }
        panic!("compaction does not terminate");
    }

    /// Compacts until idle, failing one fsync while moved frames are not yet durable. Returns
    /// whether the failure was injected.
    pub(in crate::compaction) fn run_with_failed_sync(&mut self, disk: &SimDisk) -> bool {
        let mut failed = false;
        for _ in 0..100_000 {
            if !failed && self.shared.status().moved > 0 {
                failed = true;
                disk.fail_syncs(1);
            }
            match self.compactor.step() {
                CompactionStep::Idle => break,
                CompactionStep::Waiting => std::thread::sleep(Duration::from_millis(5)),
                CompactionStep::Progress { .. } => {}
            }
        }
        failed
    }

    /// How many keys are cold.
    pub(in crate::compaction) fn cold_count(&self) -> usize {
        (0..LAYOUT.vnodes).map(|vnode| self.store.counts(VnodeId(vnode)).cold).sum()
    }

    pub(in crate::compaction) fn sealed(&self) -> Vec<(usize, u32)> {
        let lanes = 0..self.log.lanes();
        let of =
            |lane| self.log.segments(lane).into_iter().map(move |segment| (lane, segment.number));
        lanes.flat_map(of).collect()
    }
}

pub(crate) fn vnode_of(key: &[u8]) -> VnodeId {
    VnodeId((SEED.hash_key(key) % u64::from(LAYOUT.vnodes)) as u16)
}

pub(crate) fn log_dir() -> &'static Path {
    Path::new("/node/log")
}

pub(in crate::compaction) fn path_of((lane, number): (usize, u32)) -> PathBuf {
    log_dir().join(lane_dir(lane as u16)).join(segment_name(number))
}

fn populated_fixture(disk: &SimDisk, seed: u64) -> StoreFixture {
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.write_random_ops(seed, 250);
    rig.log.roll().unwrap();
    rig
}

/// Writes incompressible values that are long enough to be spilled to disk.
pub(crate) fn write_large_values(rig: &StoreFixture, seed: u64, steps: usize) {
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..steps {
        let value: Vec<u8> = (0..rng.usize(100..600)).map(|_| rng.u8(..)).collect();
        let key = format!("large:{}", rng.u8(..30)).into_bytes();
        let value = Cow::Owned(value);
        rig.apply(&key, &Mutation::Put { value, expire: Expire::Clear });
    }
}

#[test]
fn cold_keys_stay_readable_during_compaction() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.store.set_budget(1);
    write_large_values(&rig, 9, 200);
    rig.write_random_ops(9, 100);
    rig.log.roll().unwrap();
    let before = rig.state();
    (0..1_000).for_each(|_| rig.store.spill_if_needed(NOW));
    assert!(rig.cold_count() > 25, "{}", rig.cold_count());
    rig.shared.request();
    while rig.compactor.step() != CompactionStep::Idle {
        // This reads cold values from their current positions.
        assert_eq!(rig.state(), before);
    }
    assert!(rig.shared.status().removed > 0 && rig.cold_count() > 25);
    drop(rig);
    disk.process_kill();
    assert_eq!(StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(), before);
}

#[test]
fn compaction_preserves_store_state() {
    for seed in 0..12 {
        let disk = SimDisk::default();
        let mut rig = populated_fixture(&disk, seed);
        let (before, sealed) = (rig.state(), rig.sealed());
        let all: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        let status = rig.compact();
        assert!(!status.requested && !status.running && !status.last_failed, "{status:?}");
        assert_eq!(status.requested_bytes, status.requested_bytes_done);
        assert!(status.last_duration.is_some() && status.moved < status.scanned);
        assert_eq!(rig.state(), before);
        assert!(sealed.iter().all(|segment| !rig.sealed().contains(segment)), "they are gone");
        assert!(sealed.iter().all(|segment| disk.bytes(&path_of(*segment)).is_none()));
        let left: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        let live = rig.store.stored(|_| true);
        assert!(left < all && left < live + 16 * 1_500, "{left} of {all}, {live} live");
        // A second pass terminates and preserves the frames that the first one moved.
        rig.log.roll().unwrap();
        assert!(!rig.compact().last_failed);
        assert_eq!(rig.state(), before);
        drop(rig);
        disk.process_kill();
        let again = StoreFixture::open(Arc::new(disk), log_dir()).unwrap();
        assert_eq!(again.state(), before, "seed {seed}");
    }
}

#[test]
fn power_cut_during_compaction_loses_nothing() {
    let disk = SimDisk::default();
    let rig = populated_fixture(&disk, 3);
    rig.log.close().unwrap();
    drop(rig);
    let cuts = cut_power_at_every_io(&disk, |rig| assert!(rig.shared.request()));
    assert!(cuts > 40, "{cuts}");
}

/// Cuts the power at every write and fsync of a compaction, with concurrent writes. Returns the
/// number of cuts.
pub(in crate::compaction) fn cut_power_at_every_io(
    disk: &SimDisk,
    begin: impl Fn(&mut StoreFixture),
) -> u32 {
    let (mut cuts, mut finished) = (0, 0);
    for number in 1.. {
        let mut over = 0;
        let at = |writes: u64, syncs: u64| {
            [
                PowerCut::BeforeWrite(writes),
                PowerCut::AfterWrite(writes),
                PowerCut::BeforeSync(syncs),
                PowerCut::AfterSync(syncs),
            ]
        };
        for kind in 0..4 {
            let disk = disk.fork();
            let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
            let mut acknowledged = rig.state();
            let cut = at(disk.writes() + number, disk.syncs() + number)[kind];
            disk.cut_at(cut);
            begin(&mut rig);
            let unacknowledged = compact_under_writes(&mut rig, &disk, &mut acknowledged);
            drop(rig);
            if disk.is_off() {
                cuts += 1
            } else {
                over += 1
            }
            disk.power_cut(number * 4 + kind as u64);
            let again = StoreFixture::open(Arc::new(disk), log_dir()).unwrap();
            for (key, record) in again.state() {
                let was = acknowledged.remove(&key);
                // The last write may have survived without having been acknowledged.
                assert!(
                    was.as_ref() == Some(&record) || unacknowledged.as_ref() == Some(&key),
                    "{cut:?}"
                );
            }
            acknowledged.retain(|key, _| unacknowledged.as_ref() != Some(key));
            assert_eq!(acknowledged, BTreeMap::new(), "lost after {cut:?}");
        }
        finished = if over == 4 { finished + 1 } else { 0 };
        if finished == 3 {
            break;
        }
    }
    cuts
}

/// Interleaves compaction and writes. Returns the key of the unacknowledged write, if any.
pub(in crate::compaction) fn compact_under_writes(
    rig: &mut StoreFixture,
    disk: &SimDisk,
    acknowledged: &mut BTreeMap<Vec<u8>, Vec<u8>>,
) -> Option<Vec<u8>> {
    for step in 0.. {
        if matches!(rig.compactor.step(), CompactionStep::Idle) || disk.is_off() {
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
fn damaged_segment_is_replaced_from_memory_wherever_the_damage_is() {
    for seed in 0..40 {
        let (disk, mut rng) = (SimDisk::default(), fastrand::Rng::with_seed(seed));
        let mut rig = populated_fixture(&disk, seed);
        let (before, damaged) = (rig.state(), path_of(rig.sealed()[1]));
        let bytes = disk.bytes(&damaged).unwrap();
        let at = rng.usize(..bytes.len());
        match seed % 2 {
            0 => disk.flip(&damaged, 8 * at as u64),
            _ => disk.set_bytes(&damaged, &bytes[..at]),
        }
        let status = rig.compact();
        assert!(!status.last_failed && status.stuck.is_empty(), "seed {seed}: {status:?}");
        assert_eq!((disk.bytes(&damaged), rig.state()), (None, before.clone()));
        drop(rig);
        disk.process_kill();
        let after = StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state();
        assert!(after.keys().eq(before.keys()), "seed {seed}");
        for (after, before) in after.values().zip(before.values()) {
            assert!(
                kvorum_value::record::decode(after) == kvorum_value::record::decode(before),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn unreadable_value_stops_one_lane_until_it_is_restored() {
    let disk = SimDisk::default();
    let mut rig = populated_fixture(&disk, 4);
    rig.put("lost", "a value that only the log has, and that is long enough to be spilled");
    rig.log.roll().unwrap();
    let (before, vnode) = (rig.state(), vnode_of(b"lost"));
    rig.store.set_budget(1 << 30);
    rig.put("lost", "a value that only the log has, and that is long enough to be spilled");
    let record = rig.state()[&b"lost"[..]].clone();
    rig.log.roll().unwrap();
    rig.store.set_budget(1);
    (0..1_000).for_each(|_| rig.store.spill_if_needed(NOW));
    rig.log.roll().unwrap();
    for path in disk.paths() {
        let bytes = disk.bytes(&path).unwrap();
        let places = bytes.windows(8).enumerate().filter(|(_, it)| it == b"only the");
        places.for_each(|(at, _)| disk.flip(&path, 8 * at as u64));
    }
    assert!(rig.shared.request());
    while rig.compactor.step() != CompactionStep::Waiting {}
    let status = rig.shared.status();
    assert!(status.last_failed && status.blocked_reason().is_some(), "{status:?}");
    assert_eq!(rig.store.damage.keys(), [(vnode, b"lost".to_vec())]);
    assert!(!rig.store.restore_copy(vnode, b"lost", &before[&b"lost"[..]]), "an older state");
    assert!(rig.store.restore_copy(vnode, b"lost", &record));
    rig.run();
    assert!(rig.shared.status().stuck.is_empty() && !rig.store.damage.has_segments());
    drop(rig);
    disk.process_kill();
    assert_eq!(
        StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state()[&b"lost"[..]],
        record
    );
}

#[test]
fn compaction_retries_after_write_errors() {
    let disk = SimDisk::default();
    let mut rig = populated_fixture(&disk, 5);
    let before = rig.state();
    rig.shared.request();
    disk.fail_writes(true);
    let mut waited = 0;
    for step in 0..100_000 {
        match rig.compactor.step() {
            CompactionStep::Idle => break,
            CompactionStep::Waiting => {
                waited += 1;
                if waited == 3 {
                    disk.fail_writes(false);
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            CompactionStep::Progress { .. } => assert!(step < 99_999),
        }
    }
    assert!(waited >= 3);
    let status = rig.shared.status();
    assert!(!status.requested && status.last_error.is_some());
    assert_eq!(rig.state(), before);
}

#[test]
fn compaction_retries_after_read_errors() {
    let disk = SimDisk::default();
    let mut rig = populated_fixture(&disk, 5);
    let before = rig.state();
    rig.shared.request();
    for step in 0.. {
        disk.fail_reads(step % 2 == 0);
        if rig.compactor.step() == CompactionStep::Idle {
            break;
        }
    }
    disk.fail_reads(false);
    let status = rig.shared.status();
    assert!(status.last_error.is_some() && !status.last_failed, "{status:?}");
    drop(rig);
    disk.process_kill();
    assert_eq!(StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(), before);
}

#[test]
fn failed_sync_restarts_segment_scan() {
    let disk = SimDisk::default();
    let plain = |disk: &SimDisk| {
        let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        (0..250).for_each(|step| rig.put(&format!("key:{}", step * step % 97), &"v".repeat(step)));
        rig.log.roll().unwrap();
        rig
    };
    let moved = plain(&SimDisk::default()).compact().moved;
    let mut rig = plain(&disk);
    rig.log.sync().unwrap();
    let before = rig.state();
    rig.shared.request();
    let failed = rig.run_with_failed_sync(&disk);
    let status = rig.shared.status();
    assert!(failed && !status.requested, "{status:?}");
    assert!(status.moved > moved, "{} again, {moved} without", status.moved);
    assert_eq!(rig.state(), before);
    rig.log.sync().unwrap();
    drop(rig);
    disk.power_cut(6);
    assert_eq!(reopen_after_failed_sync(disk).state(), before);
}

/// Reopens a log in which a failed fsync has left a hole.
pub(in crate::compaction) fn reopen_after_failed_sync(disk: SimDisk) -> StoreFixture {
    let log = Log::open(
        Arc::new(disk),
        log_dir().to_owned(),
        LAYOUT,
        Options { segment_size: 1_500, fsync: FsyncPolicy::No },
    )
    .unwrap();
    let store = Arc::new(Store::with_log(LAYOUT.vnodes, SEED, log.clone()));
    store.set_only_replica(UNREPLICATED, true);
    let past = LastShutdown { clean: false, machine_restarted: true };
    recover(&log, &store, past, &RecoveryProgress::default()).unwrap();
    let shared = CompactionHandle::new();
    let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
    StoreFixture { log, store, shared, compactor }
}

#[test]
fn removal_guard_keeps_segments() {
    let disk = SimDisk::default();
    let mut rig = populated_fixture(&disk, 7);
    let sealed = rig.sealed();
    let shared = rig.shared.clone();
    let guard = shared.pause_removals();
    shared.request();
    while rig.compactor.step() != CompactionStep::Waiting {}
    assert!(sealed.iter().all(|segment| rig.sealed().contains(segment)));
    drop(guard);
    while rig.compactor.step() != CompactionStep::Idle {}
    assert!(sealed.iter().all(|segment| !rig.sealed().contains(segment)));
}

#[test]
fn thread_serves_request_and_stops() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let rig = StoreFixture::open(Arc::new(RealDisk), &path).unwrap();
    rig.write_random_ops(8, 2_000);
    rig.log.roll().unwrap();
    let before = rig.state();
    let StoreFixture { shared, compactor, log, store } = rig;
    let thread = std::thread::spawn(move || compaction_loop(compactor));
    assert!(shared.request());
    let began = Instant::now();
    while shared.status().requested {
        assert!(began.elapsed() < Duration::from_secs(5));
        std::thread::sleep(Duration::from_millis(2));
    }
    shared.stop();
    thread.join().unwrap();
    let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
    assert_eq!(StoreFixture { log, store, shared, compactor }.state(), before);
}
