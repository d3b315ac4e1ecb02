//! Crash tests: the power fails before and after every write and every fsync; a small log is
//! truncated at every byte, and each of its bits is flipped.
//!
//! A lane is one sequence of changes, so what survives must be a prefix of it that includes
//! everything committed. The recovered state is also computed independently from the surviving
//! frames, by a model that knows only what frames mean.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;

use crate::load::{self, RecoveryProgress, RecoveryReport, recover};
use crate::log::disk::Disk;
use crate::log::frame::FrameKind;
use crate::log::scan::{FrameScanner, LaneIdentity, ScanItem};
use crate::log::segment::{lane_dir, segment_name, segment_number};
use crate::log::tests::sim_disk::{PowerCut, SimDisk};
use crate::log::{CommitPoint, Log, LogLayout, Options};
use crate::node_state::LastShutdown;
use crate::store::Store;
use crate::store::merge::MergeOutcome;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::Digest;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_value::compressed::PackedBytes;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{self, Record, encode_full_state, encode_plain};

use super::recovery::{CLEAN, CRASHED, KILLED, LAYOUT, State, change, state_of, store};

/// Small, so that segments are rolled.
const SEGMENT_SIZE: u32 = 500;

/// Short enough for periodic fsyncs to interleave with the workload.
const TICK: Duration = Duration::from_millis(2);

/// Number of changes in the workload; `SYNC_EVERY` is how many are made between syncs.
const CHANGES: u32 = 48;
const SYNC_EVERY: u32 = 16;

fn log_dir() -> PathBuf {
    PathBuf::from("/data/log")
}

fn open(disk: &SimDisk, fsync: FsyncPolicy) -> io::Result<Arc<Log>> {
    let options = Options { segment_size: SEGMENT_SIZE, fsync };
    Log::open_with_tick(Arc::new(disk.clone()), log_dir(), LAYOUT, options, TICK)
}

/// A digest of each vnode of a lane.
type LaneDigests = Vec<Digest>;

fn digest_of(store: &Store, vnode: VnodeId) -> Digest {
    store.read(vnode, UnixMs(0), |keys| {
        let mut held = Vec::new();
        keys.records(|_| true, |key, _| held.push(key.to_vec()));
        held.iter().fold(Digest::NONE, |sum, key| sum.plus(keys.state_digest(key)))
    })
}

fn lane_digests(store: &Store, lane: u16) -> LaneDigests {
    let vnodes = (lane..LAYOUT.vnodes).step_by(LAYOUT.lanes.into());
    vnodes.map(|vnode| digest_of(store, VnodeId(vnode))).collect()
}

/// What a workload did before the power failed.
#[derive(Default)]
struct History {
    /// The successive states of each lane.
    lanes: Vec<Vec<LaneDigests>>,
    /// Per lane, the last state that must survive a process crash; `durable` is the same for a
    /// power loss.
    written: Vec<usize>,
    durable: Vec<usize>,
}

impl History {
    fn begin(store: &Store) -> History {
        let lanes = (0..LAYOUT.lanes).map(|lane| vec![lane_digests(store, lane)]).collect();
        let none = vec![0; LAYOUT.lanes.into()];
        History { lanes, written: none.clone(), durable: none }
    }

    /// Records one change to `vnodes`, which share a lane.
    fn record(&mut self, store: &Store, vnodes: &[VnodeId]) {
        let states = &mut self.lanes[usize::from(vnodes[0].0 % LAYOUT.lanes)];
        let mut now = states[states.len() - 1].clone();
        for &vnode in vnodes {
            now[usize::from(vnode.0 / LAYOUT.lanes)] = digest_of(store, vnode);
        }
        states.push(now);
    }

    fn newest(&self) -> Vec<usize> {
        self.lanes.iter().map(|states| states.len() - 1).collect()
    }
}

/// Two vnodes, in the same lane or in different ones.
fn pair(number: u32, is_one_lane: bool) -> [VnodeId; 2] {
    let first = number as u16 % (LAYOUT.vnodes - LAYOUT.lanes);
    [first, first + if is_one_lane { LAYOUT.lanes } else { 1 }].map(VnodeId)
}

/// Changes several keys of two vnodes in one transaction, some of them twice. The vnodes alternate
/// between one lane and two. Returns the vnodes.
fn change_in_txn(store: &Store, number: u32) -> [VnodeId; 2] {
    let vnodes = pair(number, number.is_multiple_of(2));
    store.txn(&vnodes, UnixMs(1_000 + u64::from(number)), |txn| {
        for step in 0..5 {
            let home = vnodes[step % 2];
            let mut names = (0..).map(|nth| format!("{}:{nth}", step % 3).into_bytes());
            let key = names.find(|key| store.vnode_of(key) == home).unwrap();
            let value = format!("{number} {step}").into_bytes();
            let change = match (number / 7 + step as u32) % 4 {
                0 => Mutation::Delete,
                1 => Mutation::Expire(Some(UnixMs(1 << 40))),
                _ => Mutation::Put { value: Cow::Owned(value), expire: Expire::Clear },
            };
            let mut keys = txn.write_key(&key).unwrap();
            // A change to a missing key may be rejected.
            let _ = keys.apply(&key, &change, Actor::new(NodeId(1), Boot(1)), &mut BytesMut::new());
        }
    });
    vnodes
}

/// Merges a prewritten record, and changes a key of another vnode in the same transaction. Returns
/// the vnodes.
fn change_prewritten(store: &Store, number: u32) -> [VnodeId; 2] {
    let vnodes = pair(number, number % 16 == 2);
    let [vnode, other] = if number.is_multiple_of(3) { vnodes } else { [vnodes[1], vnodes[0]] };
    let (key, value) = (format!("ahead {}", number % 3), vec![number as u8; 200]);
    let dot = Dot::new(Hlc::at(UnixMs(2_000 + u64::from(number))), Actor::new(NodeId(2), Boot(1)));
    let plain = PlainString { dot, n: 1, expire_at: None, value: PackedBytes::raw(&value) };
    let mut bytes = BytesMut::new();
    encode_plain(&mut bytes, key.as_bytes(), &plain);
    let prewritten = store.prewrite(vnode, &bytes);
    let merged = store.txn_prewritten(&vnodes, UnixMs(1_000), prewritten, |txn| {
        let mut keys = txn.write_vnode(vnode).unwrap();
        let merged = keys.merge(key.as_bytes(), &Record::Plain(plain), &bytes);
        let change = Mutation::Put { value: Cow::Owned(vec![number as u8]), expire: Expire::Clear };
        let actor = Actor::new(NodeId(1), Boot(1));
        txn.write_vnode(other)
            .unwrap()
            .apply(b"behind", &change, actor, &mut BytesMut::new())
            .unwrap();
        merged
    });
    assert_eq!(merged, MergeOutcome::Done);
    vnodes
}

/// Recovers from `disk`, and makes changes until the workload is done or the power fails.
fn run_workload(
    disk: &SimDisk,
    fsync: FsyncPolicy,
    first: u32,
    history: &mut History,
) -> io::Result<()> {
    let log = open(disk, fsync)?;
    let store = store(Some(&log));
    let report = recover(&log, &store, CLEAN, &RecoveryProgress::default())?;
    store.finish_replay();
    *history = History::begin(&store);
    log.start(report.hlc_max.max(Hlc(1 << 24)))?;
    let mut commit = CommitPoint::default();
    for number in first..first + CHANGES {
        let vnode = VnodeId(number as u16 % LAYOUT.vnodes);
        change(&store, number);
        history.record(&store, &[vnode]);
        log.extend_commit(vnode, &mut commit);
        let mut record = |vnodes: [VnodeId; 2], history: &mut History| {
            match store.is_one_lane(&vnodes) {
                true => history.record(&store, &vnodes),
                false => vnodes.iter().for_each(|&vnode| history.record(&store, &[vnode])),
            }
            vnodes.iter().for_each(|&vnode| log.extend_commit(vnode, &mut commit));
        };
        if number % 7 == 4 {
            record(change_in_txn(&store, number), history);
        }
        if number % 8 == 2 {
            record(change_prewritten(&store, number), history);
        }
        // Batches of one, two and three.
        if number % 6 == 0 || number % 6 == 3 || number % 6 == 5 {
            let asked = history.newest();
            log.wait_committed_blocking(&commit).map_err(io::Error::other)?;
            commit.clear();
            history.written.clone_from(&asked);
            if fsync == FsyncPolicy::Always {
                history.durable = asked;
            }
        }
        if number % SYNC_EVERY == SYNC_EVERY - 1 {
            let asked = history.newest();
            log.sync().map_err(io::Error::other)?;
            (history.written, history.durable) = (asked.clone(), asked);
        }
    }
    Ok(())
}

/// The state that the frames on disk describe, computed by an independent model.
fn surviving(disk: &SimDisk) -> State {
    let mut model: BTreeMap<VnodeId, BTreeMap<Vec<u8>, Entry>> = BTreeMap::new();
    for lane in 0..LAYOUT.lanes {
        let dir = log_dir().join(lane_dir(lane));
        let mut numbers: Vec<u32> =
            disk.list(&dir).unwrap().iter().filter_map(|name| segment_number(name)).collect();
        numbers.sort_unstable();
        for number in numbers {
            let bytes = disk.bytes(&dir.join(segment_name(number))).unwrap();
            let home = LaneIdentity { layout: LAYOUT, lane };
            let mut scan =
                FrameScanner::new(home, bytes.len() as u64, |offset, buffer: &mut [u8]| {
                    let rest = &bytes[offset as usize..];
                    let count = rest.len().min(buffer.len());
                    buffer[..count].copy_from_slice(&rest[..count]);
                    Ok(count)
                });
            loop {
                match scan.next(|_| true).unwrap() {
                    ScanItem::End => break,
                    ScanItem::Corrupt { range, .. } => panic!("{range:?} is left in {number}"),
                    ScanItem::Frame { header, payload, .. } => {
                        apply(model.entry(header.vnode).or_default(), header.kind, payload);
                    }
                }
            }
        }
    }
    let held = |keys: BTreeMap<Vec<u8>, Entry>| -> BTreeMap<Vec<u8>, Vec<u8>> {
        let encode = |(key, entry): (Vec<u8>, Entry)| {
            let mut out = BytesMut::new();
            encode_full_state(&mut out, &key, &entry);
            (key, out.to_vec())
        };
        keys.into_iter().map(encode).collect()
    };
    let all = model.into_iter().map(|(vnode, keys)| (vnode, held(keys)));
    all.filter(|(_, keys)| !keys.is_empty()).collect()
}

fn apply(keys: &mut BTreeMap<Vec<u8>, Entry>, kind: FrameKind, payload: &[u8]) {
    match kind {
        FrameKind::Mark | FrameKind::GcWatermark => {}
        FrameKind::Gone if payload.is_empty() => keys.clear(),
        FrameKind::Gone => drop(keys.remove(payload)),
        FrameKind::State | FrameKind::Join => {
            let (key, record) = record::decode(payload).unwrap();
            let entry = keys.entry(key.to_vec()).or_default();
            if kind == FrameKind::State {
                *entry = Entry::new();
            }
            record.merge_into(entry);
        }
    }
}

/// Normalizes plain records to entries.
fn canonical(state: State) -> State {
    let plain = |(key, bytes): (Vec<u8>, Vec<u8>)| {
        let (_, record) = record::decode(&bytes).unwrap();
        let mut entry = Entry::new();
        record.merge_into(&mut entry);
        let mut out = BytesMut::new();
        encode_full_state(&mut out, &key, &entry);
        (key, out.to_vec())
    };
    state.into_iter().map(|(vnode, keys)| (vnode, keys.into_iter().map(plain).collect())).collect()
}

/// Recovers, and checks the result against the history.
fn check(
    disk: &SimDisk,
    history: &History,
    last_shutdown: LastShutdown,
    what: &str,
) -> RecoveryReport {
    let log = open(disk, FsyncPolicy::No).unwrap();
    let store = store(Some(&log));
    let report = recover(&log, &store, last_shutdown, &RecoveryProgress::default()).unwrap();
    assert_eq!(report.corruptions, [], "{what}");
    let state = canonical(state_of(&store));
    assert_eq!(state, surviving(disk), "{what}: not what the frames say");
    let held = if last_shutdown == KILLED { &history.written } else { &history.durable };
    for (lane, states) in (0..LAYOUT.lanes).zip(&history.lanes) {
        let found = lane_digests(&store, lane);
        let at = states.iter().rposition(|moment| *moment == found);
        let least = held[usize::from(lane)];
        assert!(at.is_some(), "{what}: lane {lane} is in no state of its history");
        assert!(at >= Some(least), "{what}: lane {lane} is at {at:?} and held {least}");
    }
    report
}

/// Cuts the power during the recovery too, at each of its writes and syncs.
fn check_recovery(disk: &SimDisk, history: &History, seed: u64, what: &str) -> u64 {
    let mut cuts = 0;
    for step in 1.. {
        let mut reached = false;
        let (writes, syncs) = (disk.writes() + step, disk.syncs() + step);
        for cut in [
            PowerCut::BeforeWrite(writes),
            PowerCut::AfterWrite(writes),
            PowerCut::BeforeSync(syncs),
            PowerCut::AfterSync(syncs),
        ] {
            let again = disk.fork();
            again.cut_at(cut);
            let begun = open(&again, FsyncPolicy::No).and_then(|log| {
                let store = store(Some(&log));
                let report = recover(&log, &store, CRASHED, &RecoveryProgress::default())?;
                log.start(report.hlc_max)
            });
            reached |= again.is_off();
            cuts += u64::from(again.is_off());
            assert!(begun.is_ok() || again.is_off(), "{what}: {begun:?}");
            again.power_cut(seed + step);
            check(&again, history, CRASHED, &format!("{what}, again at {cut:?}"));
        }
        if !reached {
            break;
        }
    }
    cuts
}

/// Counts of the crash points and outcomes that were tested.
#[derive(Debug, Default)]
struct CrashStats {
    writes: u64,
    syncs: u64,
    outcomes: u64,
    torn: u64,
    during_recovery: u64,
}

fn crash_everywhere(fsync: FsyncPolicy) -> CrashStats {
    // Start from the log of an earlier process that was killed.
    let begun = SimDisk::default();
    run_workload(&begun, fsync, 0, &mut History::default()).unwrap();
    begun.process_kill();
    let mut tried = CrashStats::default();
    for step in 1.. {
        let mut reached = false;
        let (writes, syncs) = (begun.writes() + step, begun.syncs() + step);
        for cut in [
            PowerCut::BeforeWrite(writes),
            PowerCut::AfterWrite(writes),
            PowerCut::BeforeSync(syncs),
            PowerCut::AfterSync(syncs),
        ] {
            let disk = begun.fork();
            disk.cut_at(cut);
            let mut history = History::default();
            let ended = run_workload(&disk, fsync, CHANGES, &mut history);
            assert!(ended.is_ok() || disk.is_off(), "{cut:?}: {ended:?}");
            if !disk.is_off() {
                continue;
            }
            reached = true;
            match cut {
                PowerCut::BeforeWrite(_) | PowerCut::AfterWrite(_) => tried.writes += 1,
                PowerCut::BeforeSync(_) | PowerCut::AfterSync(_) => tried.syncs += 1,
            }
            check_outcomes(&disk, &history, step, &format!("{fsync:?}, {cut:?}"), &mut tried);
        }
        if !reached {
            break;
        }
    }
    tried
}

/// Checks the possible outcomes of a crash: a process kill alone, and several power losses.
fn check_outcomes(
    disk: &SimDisk,
    history: &History,
    step: u64,
    what: &str,
    tried: &mut CrashStats,
) {
    if history.lanes.is_empty() {
        // The power failed before anything was read.
        return;
    }
    let killed = disk.fork();
    killed.process_kill();
    let report = check(&killed, history, KILLED, &format!("{what}, killed"));
    // Of a transaction, only the prewritten frame may have been written.
    let is_empty = |cut: &load::TornTail| cut.at == 0 || cut.frames == 0;
    assert!(report.torn_tails.iter().all(is_empty), "{what}: {report:?}");
    let forgetful = disk.fork();
    forgetful.power_cut_prefix(0);
    check(&forgetful, history, CRASHED, &format!("{what}, all forgotten"));
    for seed in [step, step + 1_000] {
        let torn = disk.fork();
        torn.power_cut(seed);
        let before = torn.fork();
        let report = check(&torn, history, CRASHED, &format!("{what}, torn by {seed}"));
        if !report.torn_tails.is_empty() {
            tried.torn += 1;
            if tried.torn % 16 == 1 {
                tried.during_recovery += check_recovery(&before, history, seed, what);
            }
        }
    }
    tried.outcomes += 4;
}

#[test]
fn fsync_always_keeps_acknowledged_writes_across_power_cuts() {
    let tried = crash_everywhere(FsyncPolicy::Always);
    println!("always: {tried:?}");
    assert!(tried.writes > 80 && tried.syncs > 80 && tried.torn > 20, "{tried:?}");
    assert!(tried.during_recovery > 20, "{tried:?}");
}

#[test]
fn fsync_everysec_keeps_synced_writes_across_power_cuts() {
    let tried = crash_everywhere(FsyncPolicy::Everysec);
    println!("everysec: {tried:?}");
    assert!(tried.writes > 80 && tried.syncs > 20 && tried.torn > 20, "{tried:?}");
    assert!(tried.during_recovery > 20, "{tried:?}");
}

// ---- truncation at every byte, and every bit flipped ----

/// One lane, so that any corruption can affect all vnodes.
const SMALL: LogLayout = LogLayout { vnodes: 2, lanes: 1, cluster: 77 };

fn small(disk: &SimDisk) -> (Arc<Log>, Store) {
    let options = Options { segment_size: 220, fsync: FsyncPolicy::Always };
    let log = Log::open_with_tick(Arc::new(disk.clone()), log_dir(), SMALL, options, TICK).unwrap();
    let store = Store::with_log(SMALL.vnodes, super::recovery::SEED, log.clone());
    store.set_only_replica(VnodeId(1), true);
    (log, store)
}

/// The records of a vnode's keys.
type VnodeRecords = BTreeMap<Vec<u8>, Vec<u8>>;

/// All successive states of two vnodes, oldest first.
type VnodeHistories = [Vec<VnodeRecords>; 2];

/// What each of two vnodes holds.
fn small_state(store: &Store) -> [VnodeRecords; 2] {
    [0, 1].map(|vnode| {
        let mut keys = BTreeMap::new();
        store.read(VnodeId(vnode), UnixMs(0), |vnode| {
            let visit =
                |key: &[u8], record: &[u8]| drop(keys.insert(key.to_vec(), record.to_vec()));
            assert!(vnode.records(|_| true, visit).is_empty());
        });
        keys
    })
}

/// A log of a few segments, and all states of its vnodes, oldest first.
fn small_log() -> (SimDisk, VnodeHistories) {
    let disk = SimDisk::default();
    let (log, store) = small(&disk);
    log.start(Hlc(1 << 24)).unwrap();
    let mut states = small_state(&store).map(|state| vec![state]);
    for number in [24, 25, 3, 8, 9, 40, 41, 27, 28, 33, 34, 56, 57, 12, 13] {
        super::recovery::change_in(&store, VnodeId(number as u16 % 2), number);
        let mut commit = CommitPoint::default();
        log.extend_commit(VnodeId(0), &mut commit);
        log.extend_commit(VnodeId(1), &mut commit);
        log.wait_committed_blocking(&commit).unwrap();
        for (states, now) in states.iter_mut().zip(small_state(&store)) {
            states.push(now);
        }
    }
    log.close().unwrap();
    drop(log);
    (disk, states)
}

/// Recovers a corrupted log. A vnode that is not reported must be intact, or at an earlier state if
/// a tail was truncated.
fn check_corrupted(
    disk: &SimDisk,
    states: &VnodeHistories,
    last_shutdown: LastShutdown,
    what: &str,
) -> RecoveryReport {
    let (log, store) = small(disk);
    let report = recover(&log, &store, last_shutdown, &RecoveryProgress::default()).unwrap();
    for (vnode, (found, states)) in small_state(&store).iter().zip(states).enumerate() {
        if report.damaged.contains(&VnodeId(vnode as u16)) {
            assert!(!report.corruptions.is_empty(), "{what}");
            continue;
        }
        let at = states.iter().rposition(|state| state == found);
        assert!(at.is_some(), "{what}: vnode {vnode} was never like this: {report:?}");
        let is_newest = states.last() == Some(found);
        let is_reported = !report.torn_tails.is_empty() && last_shutdown != CLEAN;
        assert!(
            is_newest || is_reported,
            "{what}: vnode {vnode} is stale, and that is not reported"
        );
    }
    report
}

fn small_segments(disk: &SimDisk) -> Vec<PathBuf> {
    let mut paths = disk.paths();
    paths.retain(|path| path.extension().is_some_and(|end| end == "seg"));
    paths.sort();
    assert!(paths.len() > 3, "{paths:?}");
    paths
}

fn len(disk: &SimDisk, path: &Path) -> u64 {
    disk.bytes(path).unwrap().len() as u64
}

#[test]
fn every_bit_flip_is_reported() {
    let (disk, states) = small_log();
    let paths = small_segments(&disk);
    let mut tried = 0;
    let mut seen = BTreeSet::new();
    // The first, one in the middle, and the last.
    for path in [&paths[0], &paths[paths.len() - 2], &paths[paths.len() - 1]] {
        for bit in 0..len(&disk, path) * 8 {
            // Rotate through the shutdown kinds: testing every bit with all three would be slow.
            let last_shutdown = [CLEAN, KILLED, CRASHED][(bit / 8 + bit % 8) as usize % 3];
            let what = format!("{}, bit {bit}, {last_shutdown:?}", path.display());
            let corrupted = disk.fork();
            corrupted.flip(path, bit);
            if bit % 2 == 0 {
                // Only then can the tail be torn.
                corrupted.remove(&path.with_file_name("bounds")).unwrap();
            }
            let report = check_corrupted(&corrupted, &states, last_shutdown, &what);
            // A mark may be lost without affecting any vnode.
            let is_reported = !report.damaged.is_empty() || !report.torn_tails.is_empty();
            seen.insert((is_reported, report.torn_tails.is_empty()));
            tried += 1;
        }
    }
    println!("flipped bits: {tried}");
    assert!(tried > 2_000, "{tried}");
    assert!(seen.contains(&(true, true)) && seen.contains(&(true, false)), "{seen:?}");
}

#[test]
fn every_truncation_is_reported() {
    let (disk, states) = small_log();
    let paths = small_segments(&disk);
    let mut tried = 0;
    for path in &paths {
        let bytes = disk.bytes(path).unwrap();
        for end in 0..bytes.len() {
            for last_shutdown in [CLEAN, KILLED, CRASHED] {
                let what = format!("{}, cut at {end}, {last_shutdown:?}", path.display());
                let corrupted = disk.fork();
                corrupted.set_bytes(path, &bytes[..end]);
                let is_last = path == &paths[paths.len() - 1];
                if is_last && last_shutdown != CLEAN {
                    let report = check_corrupted(&corrupted.fork(), &states, last_shutdown, &what);
                    assert!(!report.damaged.is_empty(), "{what}");
                    corrupted.remove(&path.with_file_name("bounds")).unwrap();
                    check_shortened(&corrupted, &states, last_shutdown, &what);
                } else {
                    let report = check_corrupted(&corrupted, &states, last_shutdown, &what);
                    assert!(!report.damaged.is_empty() || !report.torn_tails.is_empty(), "{what}");
                }
                tried += 1;
            }
        }
    }
    println!("cuts: {tried}");
    assert!(tried > 2_000, "{tried}");
}

/// After a crash, a shortened last segment is normal beyond the lane's bounds: the result
/// is an earlier state.
fn check_shortened(
    disk: &SimDisk,
    states: &VnodeHistories,
    last_shutdown: LastShutdown,
    what: &str,
) {
    let (log, store) = small(disk);
    let report = recover(&log, &store, last_shutdown, &RecoveryProgress::default()).unwrap();
    assert!(report.corruptions.is_empty(), "{what}: {report:?}");
    for (found, states) in small_state(&store).iter().zip(states) {
        assert!(states.contains(found), "{what}: never like this");
    }
}
