//! The client's end of a connection to a TLS port, for the tools and for `--join`.

use std::io;
use std::sync::Arc;

use rustls::ClientConnection;
use rustls::pki_types::ServerName;

use super::TlsSettings;
use super::files::client_config;

/// How to connect to TLS ports.
#[derive(Clone, Debug, Default)]
pub struct TlsConnector {
    /// The settings that it was built from.
    pub settings: TlsSettings,
    /// The name that replaces the host's in the check of its certificate.
    pub server_name: Option<String>,
}

impl TlsConnector {
    /// The TLS state for a new connection to `host`. The files are read each time, because an
    /// import or a node that waits to join may outlive a certificate.
    pub fn connection_to(&self, host: &str) -> io::Result<ClientConnection> {
        let config =
            client_config(&self.settings).map_err(|why| io::Error::other(format!("TLS: {why}")))?;
        let name = self.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(|_| {
            io::Error::other(format!("TLS: {name} is not a host name or an IP address"))
        })?;
        ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)
    }
}
