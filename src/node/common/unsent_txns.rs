//! Keeps a write from overtaking, on its way to the replicas, a transaction that it builds on.
//!
//! Batches run at the same time, and each appends its records to the streams when it ends. A later
//! write of one key would bring a transaction's effect on that key alone, and the rest would be
//! missing if the coordinator crashed. A batch cannot wait for the other: that may run a long
//! script, or depend on it in turn. So it first sends copies of the transactions that it follows.
//! Merging one twice changes nothing. A write follows the transactions in its vnodes, but a large
//! one only if they share a key, since that copy is costly.
//!
//! Invariant: a transaction is listed from before its vnodes are unlocked until it is in the
//! streams, behind all that it follows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;

use kvorum_base::id::VnodeId;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_value::record::{LARGE_RECORD_SIZE, is_txn};

use super::batch::CommandRecords;
use super::txn_keys::TxnKeys;

/// Transactions are numbered from 1, in the order in which they have run.
const NONE: u64 = 0;

struct UnsentTxn {
    record: Bytes,
    /// The large transactions that it follows.
    after_large: Vec<u64>,
    /// Each vnode that it has locked, with the unsent transaction before it there.
    vnodes: SmallVec<(VnodeId, u64), 4>,
}

/// The transactions that this node has coordinated, and that may not be in the streams yet.
pub(crate) struct UnsentTxns {
    last_number: AtomicU64,
    /// The last of them in each vnode, except the large ones.
    last_by_vnode: Box<[AtomicU64]>,
    by_number: Mutex<BTreeMap<u64, UnsentTxn>>,
    /// The keys of the large ones, and whether there are any.
    large: Mutex<BTreeMap<u64, TxnKeys>>,
    has_large: AtomicBool,
}

/// The numbers of the unsent transactions that concern one batch.
#[derive(Debug, Default)]
pub(crate) struct BatchTxns {
    /// In ascending order.
    own: Vec<u64>,
    /// Those of other batches that its writes follow.
    pub(crate) followed: Vec<u64>,
}

impl UnsentTxns {
    pub(crate) fn new(vnodes: u16) -> UnsentTxns {
        UnsentTxns {
            last_number: AtomicU64::new(NONE),
            last_by_vnode: (0..vnodes).map(|_| AtomicU64::new(NONE)).collect(),
            by_number: Mutex::default(),
            large: Mutex::default(),
            has_large: AtomicBool::new(false),
        }
    }

    /// Call with the records of a request while it still has its `vnodes` locked.
    #[inline]
    pub(crate) fn on_write(
        &self,
        batch: &mut BatchTxns,
        records: &mut CommandRecords,
        vnodes: &[VnodeId],
    ) {
        if records.ends.is_empty() {
            return;
        }
        for vnode in vnodes {
            let last = self.last_by_vnode[vnode.index()].load(Ordering::Acquire);
            if last != NONE && batch.own.binary_search(&last).is_err() {
                batch.followed.push(last);
            }
        }
        let after_large = match self.has_large.load(Ordering::Acquire) {
            true => self.follow_large(batch, records),
            false => Vec::new(),
        };
        if records.ends.len() > 1 || is_txn(&records.bytes) {
            records.combine();
            // Beyond the size of a frame, the records are sent one by one.
            if records.ends.len() == 1 {
                batch.own.push(self.add(records, vnodes, after_large));
            }
        }
    }

    /// The same for a flush, of which even a single marker changes many keys.
    pub(crate) fn on_flush(
        &self,
        batch: &mut BatchTxns,
        records: &mut CommandRecords,
        vnodes: &[VnodeId],
    ) {
        self.on_write(batch, records, vnodes);
        if records.ends.len() == 1 && !is_txn(&records.bytes) {
            batch.own.push(self.add(records, vnodes, Vec::new()));
        }
    }

    /// Makes the batch follow the large transactions whose keys `records` change, and returns them.
    #[cold]
    fn follow_large(&self, batch: &mut BatchTxns, records: &CommandRecords) -> Vec<u64> {
        let large = self.large.lock();
        let changed =
            large.iter().filter(|(_, keys)| records.iter().any(|it| keys.is_changed_by(it)));
        let numbers = Vec::from_iter(changed.map(|(&number, _)| number));
        batch.followed.extend(numbers.iter().filter(|it| batch.own.binary_search(it).is_err()));
        numbers
    }

    /// The same for all vnodes of `txn`, declared or not.
    pub(crate) fn on_txn(
        &self,
        batch: &mut BatchTxns,
        records: &mut CommandRecords,
        txn: &TxnGuard<'_>,
    ) {
        self.on_write(batch, records, &SmallVec::<VnodeId, 16>::from_iter(txn.vnodes()));
    }

    fn add(&self, records: &mut CommandRecords, vnodes: &[VnodeId], after_large: Vec<u64>) -> u64 {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let is_large = records.size() > LARGE_RECORD_SIZE;
        let record = if is_large {
            let (keys, mut large) = (TxnKeys::of(&records.bytes), self.large.lock());
            large.insert(number, keys);
            self.has_large.store(true, Ordering::Release);
            drop(large);
            records.share_frame(vnodes[0])
        } else {
            Bytes::copy_from_slice(&records.bytes[..records.size()])
        };
        let follow = |&vnode: &VnodeId| {
            let last = &self.last_by_vnode[vnode.index()];
            match is_large {
                true => (vnode, last.load(Ordering::Acquire)),
                false => (vnode, last.swap(number, Ordering::AcqRel)),
            }
        };
        let txn = UnsentTxn { record, after_large, vnodes: vnodes.iter().map(follow).collect() };
        self.by_number.lock().insert(number, txn);
        number
    }

    /// Has `send` append to the streams what must precede the batch's records, each with one of its
    /// vnodes. Other batches wait meanwhile, so `send` must lock no vnode.
    pub(crate) fn send_followed(
        &self,
        mut followed: Vec<u64>,
        send: impl FnOnce(&mut dyn Iterator<Item = (VnodeId, &[u8])>),
    ) {
        let (mut unsent, mut due) = (self.by_number.lock(), BTreeMap::new());
        while let Some(number) = followed.pop() {
            if let Some(txn) = unsent.remove(&number) {
                followed
                    .extend(txn.vnodes.iter().map(|(_, before)| before).chain(&txn.after_large));
                due.insert(number, txn);
            }
        }
        send(&mut due.values().map(|txn| (txn.vnodes[0].0, &txn.record[..])));
        drop(unsent);
        due.iter().for_each(|(&number, txn)| self.unmark(number, txn));
    }

    /// Call when the batch's records are in the streams, or those have a gap in their place.
    #[inline]
    pub(crate) fn on_batch_ended(&self, batch: &mut BatchTxns) {
        batch.followed.clear();
        for number in batch.own.drain(..) {
            let sent = self.by_number.lock().remove(&number);
            sent.inspect(|txn| self.unmark(number, txn));
        }
    }

    fn unmark(&self, number: u64, txn: &UnsentTxn) {
        if txn.record.len() > LARGE_RECORD_SIZE {
            let mut large = self.large.lock();
            large.remove(&number);
            return self.has_large.store(!large.is_empty(), Ordering::Release);
        }
        for (vnode, _) in &txn.vnodes {
            let last = &self.last_by_vnode[vnode.index()];
            // It fails if a later transaction has followed.
            let _ = last.compare_exchange(number, NONE, Ordering::Release, Ordering::Relaxed);
        }
    }
}
