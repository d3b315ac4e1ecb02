//! Key iteration over many vnodes, for DBSIZE, KEYS, RANDOMKEY and SCAN.
//!
//! Vnodes are read one at a time, or all together while a transaction has them locked.

use std::cell::Cell;
use std::io;
use std::ops::Range;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::args::glob;
use kvorum_command::args::scan::{ScanArgs, ScanCursor};
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_storage::store::Store;
use kvorum_storage::store::overflow::fetch::fetch_hashes;
use kvorum_storage::store::overflow::hashes_of_prefixes;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_storage::store::vnode_read::VnodeRead;
use kvorum_value::view::KeyView;

/// Positions of a scan within a vnode: the upper 16 bits of a key's hash.
const POSITIONS: u32 = 1 << 16;

/// Minimum budget of blocks that one SCAN visits before it replies with what it has found.
/// Tombstones are not keys, but visiting them takes time.
const SCAN_BLOCKS_MIN: usize = 1 << 15;

/// The same budget for each key of COUNT.
const SCAN_BLOCKS_PER_KEY: usize = 64;

/// Minimum positions that one SCAN advances in a large vnode, whatever its COUNT. Each call walks
/// the whole table, so ten keys at a time would be quadratic.
const SCAN_STEP_MIN: u64 = 1 << 8;

/// In a cluster, expired keys stay stored for seconds. DBSIZE looks up at most this many of them,
/// which takes a few milliseconds, and counts the others.
const EXPIRED_LOOKUPS_MAX: usize = 1 << 15;

/// Table buckets that RANDOMKEY tries before it scans a vnode.
const RANDOM_PROBES: usize = 256;

/// Read access to the keys of several vnodes.
pub(super) trait KeySource {
    /// The number of live keys of `database` in `vnode`.
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize;

    /// How many of those have expired, as far as `budget` lookups show.
    fn expired_in(&self, vnode: VnodeId, database: Database, budget: &mut usize) -> usize;

    /// The difference of the two, if it is at hand.
    fn exact_count(&self, _: VnodeId, _: Database) -> Option<usize> {
        None
    }

    /// The number of blocks in `vnode`, including tombstones.
    fn block_count(&self, vnode: VnodeId) -> usize;

    /// Reads the keys of a vnode; `None` if they are not accessible.
    fn read<T>(&self, vnode: VnodeId, read: impl FnOnce(&VnodeRead<'_>) -> T) -> Option<T>;

    /// Visits the keys at some positions of a vnode, in no order.
    fn scan(&self, vnode: VnodeId, at: Range<u32>, visit: impl FnMut(&[u8], &KeyView<'_>)) {
        self.read(vnode, |keys| keys.scan(at, visit));
    }
}

/// Reads a store one vnode at a time.
pub(super) struct PerVnodeReader<'a> {
    pub(super) store: &'a Store,
    pub(super) now: UnixMs,
    /// Set once a vnode was left out because a long-running script holds it.
    pub(super) is_incomplete: Cell<bool>,
    /// Set once keys were left out because they cannot be read.
    pub(super) error: Cell<Option<io::Error>>,
}

impl PerVnodeReader<'_> {
    /// A running transaction changes the count, so only the published one needs no lock.
    #[inline(never)] // Keeps the loops over all vnodes short.
    fn live_under_lock(&self, vnode: VnodeId, database: Database) -> usize {
        self.read(vnode, |_| self.store.live_in(vnode, database)).unwrap_or(0)
    }
}

impl KeySource for PerVnodeReader<'_> {
    #[inline(always)]
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        self.exact_count(vnode, database).unwrap_or_else(|| self.live_under_lock(vnode, database))
    }

    fn expired_in(&self, vnode: VnodeId, database: Database, budget: &mut usize) -> usize {
        self.store.expired_in(vnode, database, self.now, budget)
    }

    #[inline(always)]
    fn exact_count(&self, vnode: VnodeId, database: Database) -> Option<usize> {
        self.store.exact_count(vnode, database)
    }

    fn block_count(&self, vnode: VnodeId) -> usize {
        self.store.counts(vnode).key_count
    }

    fn read<T>(&self, vnode: VnodeId, read: impl FnOnce(&VnodeRead<'_>) -> T) -> Option<T> {
        let skip = || {
            self.is_incomplete.set(true);
            None
        };
        self.store.read_unless_busy(vnode, self.now, skip, |keys| Some(read(keys)))
    }

    fn scan(&self, vnode: VnodeId, at: Range<u32>, visit: impl FnMut(&[u8], &KeyView<'_>)) {
        match fetch_hashes(self.store, vnode, hashes_of_prefixes(at.clone())) {
            Ok(()) => _ = self.read(vnode, |keys| keys.scan(at, visit)),
            Err(why) => self.error.set(Some(why)),
        }
    }
}

/// The vnodes that it has not locked count as empty.
impl KeySource for TxnGuard<'_> {
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        self.read_vnode(vnode).map_or(0, |_| TxnGuard::live_in(self, vnode, database))
    }

    fn expired_in(&self, vnode: VnodeId, database: Database, budget: &mut usize) -> usize {
        TxnGuard::expired_in(self, vnode, database, budget)
    }

    fn block_count(&self, vnode: VnodeId) -> usize {
        self.read_vnode(vnode).map_or(0, |keys| keys.key_count())
    }

    fn read<T>(&self, vnode: VnodeId, read: impl FnOnce(&VnodeRead<'_>) -> T) -> Option<T> {
        self.read_vnode(vnode).as_ref().map(read)
    }
}

/// Replies with the number of keys in a database.
pub(super) fn count(
    source: &impl KeySource,
    database: Database,
    vnodes: &[VnodeId],
    out: &mut Reply,
) {
    let mut budget = EXPIRED_LOOKUPS_MAX;
    let unexpired = |&vnode: &VnodeId| {
        source.exact_count(vnode, database).unwrap_or_else(|| {
            match source.live_in(vnode, database) {
                0 => 0,
                live => live.saturating_sub(source.expired_in(vnode, database, &mut budget)),
            }
        })
    };
    out.integer(vnodes.iter().map(unexpired).sum::<usize>() as i64);
}

/// Lists the keys of a database that match a pattern.
pub(super) fn list(
    source: &impl KeySource,
    (database, pattern): (Database, &[u8]),
    vnodes: &[VnodeId],
    out: &mut Reply,
) {
    let mut found = Reply::new(out.protocol);
    let mut count = 0;
    for &vnode in vnodes.iter().filter(|&&vnode| source.live_in(vnode, database) > 0) {
        source.scan(vnode, 0..POSITIONS, |key, _| {
            if let Some(name) = database.name(key)
                && glob::matches(pattern, name)
            {
                found.bulk(name);
                count += 1;
            }
        });
    }
    out.array(count);
    out.bytes.extend_from_slice(&found.bytes);
}

/// Replies with a random key: picks a vnode weighted by size, then a key in it.
pub(super) fn random_key(
    source: &impl KeySource,
    random: &mut fastrand::Rng,
    database: Database,
    vnodes: &[VnodeId],
    out: &mut Reply,
) {
    let Some(first) = draw_vnode(random, vnodes, |vnode| source.live_in(vnode, database)) else {
        return out.null();
    };
    if probe_for_key(source, random, (database, vnodes[first]), out) {
        return;
    }
    for step in 0..vnodes.len() {
        let vnode = vnodes[(first + step) % vnodes.len()];
        let mut chosen: Option<Vec<u8>> = None;
        let mut seen = 0;
        source.scan(vnode, 0..POSITIONS, |key, _| {
            let Some(name) = database.name(key) else { return };
            seen += 1;
            if random.usize(..seen) == 0 {
                chosen = Some(name.to_vec());
            }
        });
        if let Some(key) = chosen {
            return out.bulk(&key);
        }
    }
    out.null();
}

/// Draws the index of a vnode, weighted by `size`; `None` if all are empty.
pub(super) fn draw_vnode(
    random: &mut fastrand::Rng,
    vnodes: &[VnodeId],
    size: impl Fn(VnodeId) -> usize,
) -> Option<usize> {
    let mut total = 0;
    let ends = Vec::from_iter(vnodes.iter().map(|&vnode| {
        total += size(vnode);
        total
    }));
    let draw = (total > 0).then(|| random.usize(..total))?;
    Some(ends.partition_point(|&end| end <= draw))
}

/// Replies with a random key of one vnode, if a few probes find one. Returns whether they did.
pub(super) fn probe_for_key(
    source: &impl KeySource,
    random: &mut fastrand::Rng,
    (database, vnode): (Database, VnodeId),
    out: &mut Reply,
) -> bool {
    let probe = |keys: &VnodeRead<'_>| {
        (0..RANDOM_PROBES)
            .find_map(|_| database.name(&keys.key_at_random(random)?).map(|name| out.bulk(name)))
    };
    source.read(vnode, probe).flatten().is_some()
}

/// Whether `cursor` is valid for this number of vnodes.
pub(super) fn is_valid_cursor(cursor: ScanCursor, vnodes: u16) -> bool {
    cursor.vnode.0 < vnodes && cursor.position < POSITIONS
}

/// Scans the consecutive `vnodes` from the cursor on, until it has seen COUNT keys or used up its
/// budget of blocks.
pub(super) fn scan(
    source: &impl KeySource,
    (database, scan): (Database, &ScanArgs<'_>),
    vnodes: &[VnodeId],
    vnode_count: u16,
    out: &mut Reply,
) {
    let mut found = Reply::new(out.protocol);
    let (mut count, mut seen, mut blocks) = (0, 0, 0);
    let blocks_max = SCAN_BLOCKS_MIN.max(scan.count.saturating_mul(SCAN_BLOCKS_PER_KEY));
    let mut at = scan.cursor;
    let end = vnodes.last().map_or(at.vnode.0, |last| last.0);
    while at.vnode.0 <= end && seen < scan.count && blocks < blocks_max {
        let live = source.live_in(at.vnode, database);
        if live == 0 {
            let may_have_keys = |&it: &u16| source.exact_count(VnodeId(it), database) != Some(0);
            let next = (at.vnode.0 + 1..end + 1).find(may_have_keys).unwrap_or(end + 1);
            at = ScanCursor { vnode: VnodeId(next), position: 0 };
            continue;
        }
        let missing = (scan.count - seen) as u64;
        let wanted = missing.saturating_mul(u64::from(POSITIONS));
        let step = wanted.div_ceil(live as u64);
        let step = if live > SCAN_BLOCKS_MIN { step.max(SCAN_STEP_MIN) } else { step };
        let upto = POSITIONS.min(at.position.saturating_add(step.min(1 << 16) as u32));
        // The whole table is walked, whichever part of it is wanted.
        blocks += source.block_count(at.vnode);
        source.scan(at.vnode, at.position..upto, |key, view| {
            let Some(name) = database.name(key) else { return };
            seen += 1;
            if scan.kind.accepts(view.kind)
                && scan.pattern.is_none_or(|pattern| glob::matches(pattern, name))
            {
                found.bulk(name);
                count += 1;
            }
        });
        at = if upto == POSITIONS {
            ScanCursor { vnode: VnodeId(at.vnode.0 + 1), position: 0 }
        } else {
            ScanCursor { position: upto, ..at }
        };
    }
    let next = if at.vnode.0 >= vnode_count { ScanCursor::START } else { at };
    out.array(2);
    out.bulk(next.pack().to_string().as_bytes());
    out.array(count);
    out.bytes.extend_from_slice(&found.bytes);
}
