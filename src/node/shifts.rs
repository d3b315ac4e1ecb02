//! This node's part in a [shift](crate::ring::shift): it looks for keys of the prefix, and tells who asked how it ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::base::id::VnodeId;
use crate::meta::bound::Found;
use crate::ring::contract::Contract;
use crate::ring::database::{Database, name_of};
use crate::ring::shift::Phase;
use crate::ring::topology::{Epoch, Topology};

use super::Node;

/// So long is waited for a shift's end: every member looks at all of its keys twice.
pub const SHIFT_MAX: Duration = Duration::from_secs(120);

/// How often it is looked whether that has come.
const LOOK: Duration = Duration::from_millis(20);

/// What the node keeps for this file.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// For the phase since which epoch it was last begun.
    begun: AtomicU64,
    found: Mutex<Found>,
}

impl Search {
    fn note(&self, found: Found) {
        let mut last = self.found.lock();
        if found.since > last.since {
            *last = found;
        }
    }
}

impl Node {
    /// Does what the phase of a shift asks for, and tells what was found last.
    pub(super) fn look_at_shift(self: &Arc<Node>) -> Found {
        let topology = self.cluster.topology();
        if let Some(shift) = topology.shift().filter(|one| one.since <= self.cluster.fenced().0) {
            let since = Epoch(shift.since);
            let is_new = || self.search.begun.swap(since.0, Ordering::AcqRel) != since.0;
            match shift.phase {
                Phase::Closed if !self.holds_hints() => {
                    self.search.note(Found { since, has_keys: false });
                }
                Phase::Asked | Phase::Drained if is_new() => {
                    let (node, topology, prefix) =
                        (self.clone(), topology.clone(), shift.prefix.clone());
                    tokio::task::spawn_blocking(move || {
                        let has_keys = node.has_keys(&topology, &prefix);
                        node.search.note(Found { since, has_keys });
                    });
                }
                _ => {}
            }
        }
        *self.search.found.lock()
    }

    fn holds_hints(&self) -> bool {
        let routes = &self.cluster.routes;
        let mut others = self.cluster.vnodes().filter(|&vnode| !routes.holds(vnode, routes.me()));
        others.any(|vnode| self.engine.store.counts(vnode).held > 0)
    }

    /// Whether this node has a key of a prefix in any database, but for those of keyspaces with longer ones.
    fn has_keys(&self, topology: &Topology, prefix: &[u8]) -> bool {
        let keyspaces = topology.keyspaces();
        let is_meant = |stored: &[u8]| {
            let name = name_of(stored);
            name.starts_with(prefix)
                && Database::of(stored) != Database::OWN
                && keyspaces.of(name).is_none_or(|one| one.prefix.len() <= prefix.len())
        };
        topology.vnodes_in(keyspaces.ring_of(prefix)).any(|vnode| {
            let mut is_any = false;
            self.engine.store.read(VnodeId(vnode), super::now(), |keys| {
                keys.scan(0..1 << 16, |key, _| is_any |= is_meant(key));
            });
            is_any
        })
    }

    /// Waits until all nodes in reach go by the end of a shift, by which a prefix has this contract, or none.
    ///
    /// # Errors
    /// It has failed, or nobody knows; an error reply's text.
    pub(super) async fn await_shift(
        &self,
        prefix: &[u8],
        contract: Option<Contract>,
    ) -> Result<(), String> {
        let deadline = Instant::now() + SHIFT_MAX;
        while Instant::now() < deadline {
            let topology = self.cluster.topology();
            let own = topology.keyspaces().of(prefix).filter(|one| one.prefix == prefix);
            let is_done = own.and_then(|one| one.contract) == contract;
            match topology.shift().filter(|one| one.prefix == prefix).map(|one| one.phase) {
                _ if is_done && self.cluster.fenced() >= topology.epoch() => return Ok(()),
                Some(Phase::Failed(why)) if !is_done => return Err(why.to_string()),
                // The next one has begun already.
                None if !is_done => break,
                _ => sleep(LOOK).await,
            }
        }
        Err("UNCERTAIN it was begun: KV.KEYSPACE LIST tells whether it was done".to_owned())
    }
}
