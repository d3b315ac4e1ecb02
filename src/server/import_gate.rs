//! Keeps clients out, as during log replay, while a new node imports Redis's files through its own
//! client port.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::client_registry::ClientInfo;

/// Open unless an import at startup is running.
#[derive(Debug, Default)]
pub(crate) struct ImportGate {
    is_closed: AtomicBool,
    /// The client name of the importer's connections.
    importer: OnceLock<String>,
}

impl ImportGate {
    /// Rejects all clients but those of this name.
    pub(crate) fn admit_only(&self, client_name: String) {
        self.importer.get_or_init(|| client_name);
        self.is_closed.store(true, Ordering::Release);
    }

    /// Admits all clients.
    pub(crate) fn open(&self) {
        self.is_closed.store(false, Ordering::Release);
    }

    #[inline]
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    #[inline]
    pub(super) fn rejects(&self, client: &ClientInfo) -> bool {
        self.is_closed() && self.importer.get() != Some(&client.attributes.lock().name)
    }
}
