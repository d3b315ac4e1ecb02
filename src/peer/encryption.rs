//! A node's current policy for the encryption of its links, its certificates, and the count of its
//! open connections.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;

use kvorum_config::tls::PeerEncryption;
use kvorum_config::tls::peer::PeerTlsConfig;

use super::protection::{ChannelBinding, Protection, ProtectionPolicy};

/// Returns the certificates that are loaded now.
pub type CertificateSource = Box<dyn Fn() -> Option<PeerTlsConfig> + Send + Sync>;

/// The encryption state that all links of a node share.
pub struct LinkEncryption {
    policy: watch::Sender<ProtectionPolicy>,
    certificates: CertificateSource,
    /// Authenticated connections, by [`Protection`].
    open: [AtomicUsize; 3],
}

impl fmt::Debug for LinkEncryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LinkEncryption").field(&self.policy()).finish()
    }
}

impl Default for LinkEncryption {
    fn default() -> LinkEncryption {
        LinkEncryption::new(PeerEncryption::default(), Box::new(|| None))
    }
}

impl LinkEncryption {
    /// Links use temporary keys if `certificates` returns none.
    pub fn new(mode: PeerEncryption, certificates: CertificateSource) -> LinkEncryption {
        let policy = watch::Sender::new(ProtectionPolicy::new(mode, certificates().is_some()));
        LinkEncryption { policy, certificates, open: Default::default() }
    }

    /// Changes the mode. Connections that no longer fit it are closed and made again.
    pub fn set_mode(&self, mode: PeerEncryption) {
        self.policy.send_replace(ProtectionPolicy::new(mode, self.certificates().is_some()));
    }

    pub(super) fn policy(&self) -> ProtectionPolicy {
        *self.policy.borrow()
    }

    pub(super) fn certificates(&self) -> Option<PeerTlsConfig> {
        (self.certificates)()
    }

    /// The number of data and gossip connections with this protection.
    pub fn open_connections(&self, protection: Protection) -> usize {
        self.open[protection as usize].load(Ordering::Relaxed)
    }

    /// Counts an authenticated connection as open until the future is dropped or completes. It
    /// completes when a change of the policy outdates the connection.
    pub(super) async fn supervise(&self, binding: ChannelBinding) {
        let _counted = OpenConnection::new(&self.open[binding.protection as usize]);
        // The sender lives as long as `self`.
        let _ = self.policy.subscribe().wait_for(|current| binding.is_outdated(*current)).await;
    }
}

/// One unit of a gauge.
struct OpenConnection<'a>(&'a AtomicUsize);

impl OpenConnection<'_> {
    fn new(gauge: &AtomicUsize) -> OpenConnection<'_> {
        gauge.fetch_add(1, Ordering::Relaxed);
        OpenConnection(gauge)
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
