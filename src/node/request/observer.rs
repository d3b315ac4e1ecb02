//! Shows a simulation's oracle each request that is about to run on a node's own copy.

use std::cell::RefCell;
use std::rc::Rc;

use kvorum_base::id::VnodeId;
use kvorum_coordinator::proofs::{KeyScope, Proofs};
use kvorum_value::view::KeyReader;

use super::quorum::QuorumCoordinator;
use crate::common::clock;

/// What is called for each request, on all nodes.
pub type Observer = Rc<dyn Fn(&ObservedRequest<'_>)>;

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Sets the observer of this thread's simulation.
pub fn set_observer(observer: Observer) {
    OBSERVER.set(Some(observer));
}

/// A request that has been admitted, and the node that runs it.
pub struct ObservedRequest<'r> {
    coordinator: &'r QuorumCoordinator,
    vnode: VnodeId,
}

impl ObservedRequest<'_> {
    /// Whether the node coordinates its keys. Otherwise it reads as a replica, or takes a hint.
    pub fn is_coordinated(&self) -> bool {
        let routes = &self.coordinator.cluster.routes;
        routes.route(self.vnode).coordinator == Some(routes.me())
    }

    /// Whether the node would read all of `keys` at one instant, without another replica.
    pub fn would_read(&self, keys: &[impl AsRef<[u8]>]) -> bool {
        let cluster = &self.coordinator.cluster;
        let needs = match self.is_coordinated() {
            true => KeyScope::Ring.repaired().and(KeyScope::Ring.caught_up()),
            false => Proofs::FOR_REPLICA_READ,
        };
        keys.iter().map(|key| cluster.vnode_of(key.as_ref())).all(|vnode| {
            cluster.routes.is_serving(vnode, cluster.routes.me()) && cluster.can_serve(vnode, needs)
        })
    }

    /// The node's string at `key`, which is empty if there is none. `None` while it is locked.
    pub fn peek(&self, key: &[u8]) -> Option<Vec<u8>> {
        let store = &self.coordinator.engine.store;
        let vnode = store.vnode_of(key);
        (!store.is_write_locked(vnode)).then(|| {
            store.read(vnode, clock::now(), |keys| {
                let string = keys.view(key).and_then(|it| Some(it.string().ok()?.into_owned()));
                string.unwrap_or_default()
            })
        })
    }
}

pub(super) fn observe(coordinator: &QuorumCoordinator, vnode: VnodeId) {
    if let Some(observer) = OBSERVER.with_borrow(Clone::clone) {
        observer(&ObservedRequest { coordinator, vnode });
    }
}
