//! Looks at the keys of many vnodes: what DBSIZE, KEYS, RANDOMKEY and SCAN answer.
//!
//! They are looked at one after the other, or all together while a unit holds them.

use std::ops::Range;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::command::args::glob;
use crate::command::args::scan::{Cursor, Scan};
use crate::resp::reply::Reply;
use crate::ring::database::Database;
use crate::storage::store::Store;
use crate::storage::store::unit::Unit;
use crate::value::view::View;

/// Positions of a scan within a vnode: the upper 16 bits of a key's hash.
const POSITIONS: u32 = 1 << 16;

/// Blocks that one SCAN looks at, at the least, before it answers with what it has found. Tombstones
/// are no keys, but a look at each takes its time.
const SCAN_LOOKS_MIN: usize = 1 << 15;

/// The same for each key that the client asks for.
const SCAN_LOOKS_EACH: usize = 64;

/// Positions that one SCAN passes of a large vnode, at the least, whatever its COUNT. Each call looks through the whole
/// table, so ten keys at a time would take the square of its size.
const SCAN_STEP_MIN: u64 = 1 << 8;

/// Vnodes whose keys may be looked at.
pub(super) trait Vnodes {
    /// How many keys with a value a vnode has of a database.
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize;

    /// How many blocks a vnode has, tombstones too.
    fn held(&self, vnode: VnodeId) -> usize;

    /// Visits the keys at some positions of a vnode, in no order.
    fn scan(&self, vnode: VnodeId, at: Range<u32>, visit: impl FnMut(&[u8], &View<'_>));
}

/// A store whose vnodes are looked at one after the other.
pub(super) struct OneByOne<'a> {
    pub(super) store: &'a Store,
    pub(super) now: UnixMs,
}

impl Vnodes for OneByOne<'_> {
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        self.store.live_in(vnode, database)
    }

    fn held(&self, vnode: VnodeId) -> usize {
        self.store.counts(vnode).held
    }

    fn scan(&self, vnode: VnodeId, at: Range<u32>, visit: impl FnMut(&[u8], &View<'_>)) {
        self.store.read(vnode, self.now, |keys| keys.scan(at, visit));
    }
}

impl Vnodes for Unit<'_> {
    fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        Unit::live_in(self, vnode, database)
    }

    fn held(&self, vnode: VnodeId) -> usize {
        self.look(vnode).map_or(0, |keys| keys.held())
    }

    fn scan(&self, vnode: VnodeId, at: Range<u32>, visit: impl FnMut(&[u8], &View<'_>)) {
        if let Some(keys) = self.look(vnode) {
            keys.scan(at, visit);
        }
    }
}

/// Answers how many keys of a database there are.
pub(super) fn count(all: &impl Vnodes, database: Database, vnodes: &[VnodeId], out: &mut Reply) {
    let live: usize = vnodes.iter().map(|&vnode| all.live_in(vnode, database)).sum();
    out.integer(live as i64);
}

/// Lists the keys of a database that match a pattern.
pub(super) fn list(
    all: &impl Vnodes,
    (database, pattern): (Database, &[u8]),
    vnodes: &[VnodeId],
    out: &mut Reply,
) {
    let mut found = Reply::new(out.protocol);
    let mut count = 0;
    for &vnode in vnodes {
        all.scan(vnode, 0..POSITIONS, |key, _| {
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

/// Answers a key of a vnode drawn by its size, and within it by position.
pub(super) fn draw(
    all: &impl Vnodes,
    random: &mut fastrand::Rng,
    database: Database,
    vnodes: &[VnodeId],
    out: &mut Reply,
) {
    let sizes: Vec<usize> = vnodes.iter().map(|&vnode| all.live_in(vnode, database)).collect();
    let total: usize = sizes.iter().sum();
    if total == 0 {
        return out.null();
    }
    let mut draw = random.usize(..total);
    let first = sizes
        .iter()
        .position(|&size| {
            let here = draw < size;
            draw = draw.saturating_sub(size);
            here
        })
        .unwrap_or(0);
    for step in 0..vnodes.len() {
        let vnode = vnodes[(first + step) % vnodes.len()];
        let mut chosen: Option<Vec<u8>> = None;
        let mut seen = 0;
        all.scan(vnode, 0..POSITIONS, |key, _| {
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

/// Whether a scan of so many vnodes may go on here.
pub(super) fn is_cursor(cursor: Cursor, vnodes: u16) -> bool {
    cursor.vnode.0 < vnodes && cursor.position < POSITIONS
}

/// Walks `vnodes`, which follow each other from the cursor's on, until COUNT keys were seen, or so
/// many blocks that the client had better be answered, however few of them were keys.
pub(super) fn scan(
    all: &impl Vnodes,
    (database, scan): (Database, &Scan<'_>),
    vnodes: &[VnodeId],
    vnode_count: u16,
    out: &mut Reply,
) {
    let mut found = Reply::new(out.protocol);
    let (mut count, mut seen, mut looks) = (0, 0, 0);
    let looks_max = SCAN_LOOKS_MIN.max(scan.count.saturating_mul(SCAN_LOOKS_EACH));
    let mut at = scan.cursor;
    let end = vnodes.last().map_or(at.vnode.0, |last| last.0);
    while at.vnode.0 <= end && seen < scan.count && looks < looks_max {
        let live = all.live_in(at.vnode, database);
        let missing = (scan.count - seen) as u64;
        let wanted = missing.saturating_mul(u64::from(POSITIONS));
        let step = wanted.div_ceil(live.max(1) as u64);
        let step = if live > SCAN_LOOKS_MIN { step.max(SCAN_STEP_MIN) } else { step };
        let upto = POSITIONS.min(at.position.saturating_add(step.min(1 << 16) as u32));
        // A table is looked through as a whole, whatever part of it is wanted.
        looks += all.held(at.vnode);
        all.scan(at.vnode, at.position..upto, |key, view| {
            let Some(name) = database.name(key) else { return };
            seen += 1;
            if scan.kind.admits(view.kind)
                && scan.pattern.is_none_or(|pattern| glob::matches(pattern, name))
            {
                found.bulk(name);
                count += 1;
            }
        });
        at = if upto == POSITIONS {
            Cursor { vnode: VnodeId(at.vnode.0 + 1), position: 0 }
        } else {
            Cursor { position: upto, ..at }
        };
    }
    let next = if at.vnode.0 >= vnode_count { Cursor::START } else { at };
    out.array(2);
    out.bulk(next.pack().to_string().as_bytes());
    out.array(count);
    out.bytes.extend_from_slice(&found.bytes);
}
