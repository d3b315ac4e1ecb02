//! Tests of one group's table, with parts that come late or twice.

use super::*;
use kvorum_base::id::NodeId;

const ID: TxnId = TxnId { node: NodeId(2), run: 3, nonce: 4 };

/// A table and its stored fields.
#[derive(Default)]
struct StoredTable(TxnTable, BTreeMap<Vec<u8>, Vec<u8>>);

fn slots() -> SlotSet {
    SlotSet::Some([Slot(7), Slot(9), Slot(7)].into_iter().collect())
}

fn header(op: PartOp, stage: u64) -> PartHeader {
    PartHeader { id: ID, home: VnodeId(5), stage, decision: vec![1], ..PartHeader::new(op) }
}

impl StoredTable {
    /// Whether the part is done. Afterwards a new leader takes over.
    fn accepts(&mut self, header: &PartHeader) -> bool {
        let (header, mut changes) = (PartHeader::decode(&header.encode()).unwrap(), Vec::new());
        let time = self.0.on_part(&header, slots(), UnixMs(8), &mut changes);
        for (field, value) in changes {
            _ = match value {
                Some(value) => self.1.insert(field, value),
                None => self.1.remove(&field),
            };
        }
        let before = std::mem::take(&mut self.0);
        self.1.iter().for_each(|(field, value)| self.0.load(field, value).unwrap());
        assert_eq!(before.is_locked(&SlotSet::All), self.0.is_locked(&slots()));
        time.is_some()
    }
}

#[test]
fn each_stage_runs_once_and_the_last_unlocks() {
    let mut group = StoredTable::default();
    assert!(group.accepts(&header(PartOp::Lock, 0)));
    assert!(group.accepts(&header(PartOp::Run, 0)));
    assert!(!group.accepts(&header(PartOp::Run, 0)));
    assert!(group.0.has_locks());
    let last = PartHeader { is_last: true, ..header(PartOp::Run, 1) };
    assert!(group.accepts(&last) && !group.accepts(&last));
    assert!(group.1.is_empty());
}

#[test]
fn no_decision_follows_an_abort() {
    let mut home = StoredTable::default();
    assert!(!home.accepts(&header(PartOp::Resolve, 0)));
    assert!(!home.accepts(&header(PartOp::LockAndDecide, 0)));
    assert!(home.accepts(&PartHeader { fence: 1, ..header(PartOp::LockAndDecide, 0) }));
    assert!(home.accepts(&header(PartOp::Resolve, 0)));
    assert_eq!(stored_decision(&home.1[&decision_field(ID)]), Ok(&[1][..]));
    assert!(home.accepts(&PartHeader { finished: vec![ID], ..PartHeader::new(PartOp::Forget) }));
    assert_eq!(home.0.counts(), TxnCounts::default());
}

#[test]
fn fence_stops_no_later_stage_of_a_decided_request() {
    let mut home = StoredTable::default();
    assert!(!home.accepts(&header(PartOp::Decide, 0)), "it has no lock");
    assert!(home.accepts(&header(PartOp::Lock, 0)) && home.accepts(&header(PartOp::Decide, 0)));
    assert!(!home.accepts(&PartHeader::new(PartOp::Resolve)));
    assert!(home.accepts(&header(PartOp::Decide, 1)) && !home.accepts(&header(PartOp::Decide, 1)));
}

#[test]
fn lock_is_overdue_when_its_node_is_gone_or_slow() {
    let mut group = StoredTable::default();
    group.accepts(&header(PartOp::Lock, 0));
    let (table, overdue) = (&mut group.0, OverdueTxn { id: ID, lock: Some((VnodeId(5), 0)) });
    assert_eq!(table.take_overdue(MonotonicMs(1), 100, |_| false), []);
    assert_eq!(table.take_overdue(MonotonicMs(2), 100, |_| true), [overdue]);
    assert_eq!(table.take_overdue(MonotonicMs(101), 100, |_| true), []);
    table.on_resolved(overdue);
    assert_eq!(table.take_overdue(MonotonicMs(101), 100, |_| false), [overdue]);
    assert_eq!(table.counts(), TxnCounts { open: 1, in_doubt: 1 });
}
