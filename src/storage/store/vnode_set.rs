//! Locking a set of vnodes that is known beforehand, for a command on several keys.
//!
//! A transaction may lock vnodes in any order, so only the holder of the *turn*, a mutex of the
//! caller, may wait for a vnode while it holds another. A set is first locked without waiting, which
//! needs no turn. So commands on different vnodes run in parallel, and a long script holds up only
//! those that need one of its vnodes.

use smallvec::SmallVec;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_value::view::ColdMisses;

use super::Store;
use super::lock_wait::{SPIN_MAX, pause_for_locks};
use super::table::TableReadGuard;
use super::txn::{LockedVnode, TxnGuard};
use super::vnode_read::VnodeRead;
use super::vnode_write::VnodeWrite;

/// Reads of more vnodes than this hold their locks for so long that they could starve a writer.
const SHORT_READ_VNODES_MAX: usize = 16;

/// A set of vnodes. It is a bitmap, because sorting and searching a list would cost a good part of
/// reading the keys.
pub struct VnodeSet {
    /// For each 64 vnodes, their bits and the number of members before them.
    words: SmallVec<(u64, usize), 8>,
    ascending: SmallVec<VnodeId, 32>,
}

impl VnodeSet {
    /// The set of these vnodes, which are all below `end`.
    pub fn new(vnodes: impl Iterator<Item = VnodeId>, end: u16) -> VnodeSet {
        let mut words = SmallVec::<(u64, usize), 8>::from_iter(std::iter::repeat_n(
            (0, 0),
            usize::from(end).div_ceil(64),
        ));
        let (all, mut ascending) = (words.as_mut_slice(), SmallVec::<VnodeId, 32>::new());
        vnodes.for_each(|vnode| all[vnode.index() / 64].0 |= 1 << (vnode.0 % 64));
        for (nth, (bits, before)) in all.iter_mut().enumerate() {
            *before = ascending.len();
            let mut rest = *bits;
            while rest != 0 {
                ascending.push(VnodeId(nth as u16 * 64 + rest.trailing_zeros() as u16));
                rest &= rest - 1;
            }
        }
        VnodeSet { words, ascending }
    }

    /// Its members, in lock order.
    pub fn as_slice(&self) -> &[VnodeId] {
        &self.ascending
    }

    /// Locks all members, changes one after another, and returns the locks. So the changes take effect
    /// at one instant, although the log gets them separately. May block for long.
    pub fn write_each<'s>(
        &self,
        store: &'s Store,
        turn: &Mutex<()>,
        now: UnixMs,
        change: &mut dyn FnMut(VnodeId, &mut VnodeWrite<'_>),
    ) -> impl Sized + use<'s> {
        // As for a script, a waiter must not keep its thread's other tasks.
        let long = store.enter_script();
        let (attempt, wait) =
            (|it| store.map.try_write(it), |it| store.table_to_write_unless_busy(it));
        let mut tables = loop {
            match lock_set(&self.ascending, turn, attempt, wait) {
                Some(tables) => break tables,
                None => pause_for_locks(),
            }
        };
        for (&vnode, table) in self.ascending.iter().zip(&mut tables) {
            store.write_table(table, vnode, now, |keys| change(vnode, keys));
        }
        (tables, long)
    }

    /// The index of a member in that order.
    #[inline]
    fn position(&self, vnode: VnodeId) -> Option<usize> {
        let (&(bits, before), bit) = (self.words.get(vnode.index() / 64)?, 1u64 << (vnode.0 % 64));
        (bits & bit != 0).then(|| before + (bits & (bit - 1)).count_ones() as usize)
    }
}

/// Read access to several vnodes at one instant.
pub struct VnodeSetRead<'a> {
    store: &'a Store,
    vnodes: &'a VnodeSet,
    tables: Vec<TableReadGuard<'a>>,
    now: UnixMs,
    missing: ColdMisses,
}

impl VnodeSetRead<'_> {
    /// Read access to a vnode; `None` if it is not in the set.
    #[inline]
    pub fn read_vnode(&self, vnode: VnodeId) -> Option<VnodeRead<'_>> {
        let (store, at) = (self.store, self.vnodes.position(vnode)?);
        Some(VnodeRead {
            table: self.tables[at].table(),
            seed: store.seed(),
            store,
            now: self.now,
            tracks_access: store.sweep.has_budget(),
            accesses: &store.sweep.accesses,
            missing: &self.missing,
        })
    }
}

impl Store {
    /// Takes the shared locks of `vnodes`. `None` if a busy script holds one.
    pub fn read_set<'a>(
        &'a self,
        vnodes: &'a VnodeSet,
        turn: &Mutex<()>,
        now: UnixMs,
    ) -> Option<VnodeSetRead<'a>> {
        if vnodes.as_slice().len() > SHORT_READ_VNODES_MAX {
            self.let_waiters_pass();
        }
        let tables = lock_set(
            vnodes.as_slice(),
            turn,
            |it| self.map.try_read(it),
            |it| self.table_to_read_unless_busy(it),
        )?;
        let (now, missing) = (self.clamp_now(now), ColdMisses::default());
        Some(VnodeSetRead { store: self, vnodes, tables, now, missing })
    }

    /// Begins a transaction on `vnodes`, in ascending order. It must lock no others. `None` if a busy
    /// script holds one.
    #[inline]
    pub fn write_set(
        &self,
        vnodes: &[VnodeId],
        turn: &Mutex<()>,
        now: UnixMs,
    ) -> Option<TxnGuard<'_>> {
        let locked = lock_set(
            vnodes,
            turn,
            |it| Some(LockedVnode::new(self, it, self.map.try_write(it)?, now)),
            |it| Some(LockedVnode::new(self, it, self.table_to_write_unless_busy(it)?, now)),
        )?;
        Some(TxnGuard::new(self, locked, self.clamp_now(now), None))
    }
}

#[inline]
fn lock_set<G>(
    vnodes: &[VnodeId],
    turn: &Mutex<()>,
    attempt: impl Fn(VnodeId) -> Option<G>,
    wait: impl Fn(VnodeId) -> Option<G>,
) -> Option<Vec<G>> {
    let mut guards = Vec::with_capacity(vnodes.len());
    loop {
        guards.extend(vnodes.iter().map_while(|&vnode| attempt(vnode)));
        let Some(&contended) = vnodes.get(guards.len()) else { return Some(guards) };
        guards.clear();
        match turn.try_lock_for(SPIN_MAX) {
            Some(_turn) => return vnodes.iter().map(|&vnode| wait(vnode)).collect(),
            // A script may keep the turn for ever.
            None => drop(wait(contended)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::atomic::Ordering;

    use kvorum_base::hash::HashSeed;
    use kvorum_runtime::time::Instant;

    use super::*;

    /// Locks three vnodes, of which the second is taken at first. Returns the most that were held
    /// during a wait.
    fn held_while_waiting(turn: &Mutex<()>) -> usize {
        let locks = [(); 3].map(Mutex::new);
        let (other_holder, held) = (Cell::new(Some(locks[1].lock())), Cell::new(0));
        let wait = |vnode: VnodeId| {
            other_holder.take();
            held.set(held.get().max(locks.iter().filter(|lock| lock.is_locked()).count()));
            Some(locks[vnode.index()].lock())
        };
        let guards =
            lock_set(&[0, 1, 2].map(VnodeId), turn, |it| locks[it.index()].try_lock(), wait);
        assert_eq!(guards.unwrap().len(), 3);
        held.get()
    }

    #[test]
    fn set_lists_and_finds_each_vnode_once() {
        let set = VnodeSet::new([200, 63, 0, 64, 63].map(VnodeId).into_iter(), 201);
        assert_eq!(set.as_slice(), [0, 63, 64, 200].map(VnodeId));
        for vnode in (0..300).map(VnodeId) {
            assert_eq!(set.position(vnode), set.as_slice().binary_search(&vnode).ok());
        }
    }

    #[test]
    fn only_the_holder_of_the_turn_waits_while_it_holds_a_vnode() {
        let turn = Mutex::new(());
        assert_eq!(held_while_waiting(&turn), 2);
        let _script = turn.lock();
        assert_eq!(held_while_waiting(&turn), 0);
    }

    #[test]
    fn transaction_does_not_run_before_a_time_promised_during_its_wait() {
        let (store, turn, vnode) = (Store::new(4, HashSeed(7)), Mutex::new(()), VnodeId(0));
        let earlier_holder = store.table_to_write(vnode);
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let txn = store.write_set(&[vnode], &turn, UnixMs(1)).unwrap();
                txn.read_vnode(vnode).unwrap().now
            });
            let began = Instant::now();
            while store.running_scripts.blocked_threads.load(Ordering::SeqCst) == 0 {
                assert!(began.elapsed().as_secs() < 60, "the transaction waits for its lock");
                std::thread::yield_now();
            }
            store.promised_ms.store(2, Ordering::Relaxed);
            drop(earlier_holder);
            assert_eq!(waiter.join().unwrap(), UnixMs(2));
        });
    }
}
