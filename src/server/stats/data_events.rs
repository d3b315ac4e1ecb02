//! Derives the [events](super::events) about this node's data and disk: flushes, restores, a full
//! or stalled disk, and damaged files.

use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_node::Node;
use kvorum_node::engine::incidents::DiskFault;
use kvorum_ring::database::Database;
use kvorum_runtime::time::Instant;

use super::events::ClusterEvent;

/// A restore or an import that writes no key for this long counts as stopped.
const RESTORE_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The state of a node's data and disk at one time.
#[derive(Clone, Debug, Default)]
struct DataView {
    /// The flushes since the last view: of one database, or `None` for all.
    flushes: Vec<Option<Database>>,
    /// Calls of KV.RESTORE, with which `kvorum restore` and `kvorum import` write.
    restore_calls: u64,
    disk_fault: Option<DiskFault>,
    is_disk_stalled: bool,
    damaged_files: Vec<String>,
}

/// Compares each view with the last. The first is compared with a healthy node, so the damage that
/// a start has found is an event.
#[derive(Debug, Default)]
pub(super) struct DataWatcher {
    before: DataView,
    /// When the running restore was last seen to write.
    restored_at: Option<Instant>,
}

impl DataWatcher {
    /// The events since the last call.
    pub(super) fn poll(&mut self, node: &Node) -> Vec<ClusterEvent> {
        let view = DataView {
            flushes: node.engine.take_flushes().into_iter().collect(),
            restore_calls: node.metrics().commands.calls_of("kv.restore"),
            disk_fault: node.engine.disk_fault(),
            is_disk_stalled: node.cluster.disk.status().verdict.is_stalled,
            damaged_files: node.engine.damaged_files(),
        };
        self.advance(node.cluster.id(), view, Instant::now())
    }

    fn advance(&mut self, me: NodeId, view: DataView, now: Instant) -> Vec<ClusterEvent> {
        let mut events = Vec::new();
        let mut add = |kind, text| events.push(ClusterEvent { kind, text });
        for only in &view.flushes {
            match only {
                None => add("flush", "FLUSHALL was run".to_owned()),
                Some(database) => add("flush", format!("FLUSHDB was run on database {database}")),
            }
        }
        if view.restore_calls > self.before.restore_calls {
            if self.restored_at.replace(now).is_none() {
                add("restore", "A restore or an import has begun to write keys".to_owned());
            }
        } else if self.restored_at.take_if(|at| now - *at >= RESTORE_PAUSE_MAX).is_some() {
            add("restore", "The restore or import has stopped writing keys".to_owned());
        }
        match view.disk_fault {
            fault if fault == self.before.disk_fault => {}
            Some(DiskFault::Full) => add("disk", format!("The disk of {me} is full")),
            Some(DiskFault::AtLimit) => add("disk", format!("{me} has reached maxdisk")),
            Some(DiskFault::Unwritable) => add("disk", format!("{me} cannot write its log")),
            None => add("recovery", format!("The disk of {me} takes writes again")),
        }
        match (self.before.is_disk_stalled, view.is_disk_stalled) {
            (false, true) => add("disk", format!("The disk of {me} has stalled")),
            (true, false) => add("recovery", format!("The disk of {me} answers again")),
            _ => {}
        }
        for path in view.damaged_files.iter().filter(|it| !self.before.damaged_files.contains(it)) {
            add("damage", format!("{me} has found the file {path} damaged or missing"));
        }
        self.before = view;
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(watcher: &mut DataWatcher, view: &DataView, now: Instant) -> Vec<String> {
        watcher.advance(NodeId(2), view.clone(), now).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn lasting_fault_has_one_event_and_so_has_its_end() {
        let (watcher, now) = (&mut DataWatcher::default(), Instant::now());
        let faulty = DataView {
            disk_fault: Some(DiskFault::Full),
            is_disk_stalled: true,
            damaged_files: vec!["log/0".to_owned()],
            ..DataView::default()
        };
        let begun = [
            "The disk of n2 is full",
            "The disk of n2 has stalled",
            "n2 has found the file log/0 damaged or missing",
        ];
        assert_eq!(texts(watcher, &faulty, now), begun);
        assert!(texts(watcher, &faulty, now).is_empty());
        let ended = ["The disk of n2 takes writes again", "The disk of n2 answers again"];
        assert_eq!(texts(watcher, &DataView::default(), now), ended);
    }

    #[test]
    fn restore_with_a_short_pause_begins_and_stops_once() {
        let (mut watcher, start) = (DataWatcher::default(), Instant::now());
        // The last count follows CONFIG RESETSTAT.
        let polls = [(0, 0), (1, 10), (3, 10), (5, 20), (9, 20), (10, 20), (20, 0)];
        let counts = polls.map(|(second, restore_calls)| {
            let view = DataView { restore_calls, ..DataView::default() };
            texts(&mut watcher, &view, start + Duration::from_secs(second)).len()
        });
        assert_eq!(counts, [0, 1, 0, 0, 0, 1, 0]);
    }
}
