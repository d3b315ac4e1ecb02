//! Keeps clients out, as during log replay, while a new node imports Redis's files through its own
//! client port.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_base::unlikely;
use kvorum_config::secret::Secret;

use super::client_registry::ClientInfo;

/// Open unless an import at startup is running.
#[derive(Debug, Default)]
pub struct ImportGate {
    is_closed: AtomicBool,
    /// The client name of the importer's connections, and the password that they log in with
    /// whatever the users are.
    importer: OnceLock<(String, Secret)>,
}

impl ImportGate {
    /// Rejects all clients but those of this name.
    pub fn admit_only(&self, client_name: String, password: Secret) {
        self.importer.get_or_init(|| (client_name, password));
        self.is_closed.store(true, Ordering::Release);
    }

    /// Admits all clients.
    pub fn open(&self) {
        self.is_closed.store(false, Ordering::Release);
    }

    #[inline]
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    #[inline]
    pub(super) fn rejects(&self, client: &ClientInfo) -> bool {
        unlikely!(self.is_closed())
            && self.importer.get().map(|(name, _)| name) != Some(&client.attributes.lock().name)
    }

    /// The importer's password, while it runs.
    pub(super) fn password(&self) -> Option<&[u8]> {
        let (_, password) = self.importer.get().filter(|_| self.is_closed())?;
        Some(password.reveal().as_bytes())
    }
}
