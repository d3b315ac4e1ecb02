//! TLS for the connections that this process opens to client ports: those of the command-line
//! tools, and a node's `--join`. It is chosen once at startup, for all of them.

use std::path::PathBuf;
use std::sync::OnceLock;

use clap::ArgMatches;

use kvorum_config::settings::Settings;
use kvorum_config::tls::TlsSettings;
use kvorum_config::tls::connector::TlsConnector;

/// How this process uses TLS.
pub(super) struct ClientTls {
    pub(super) connector: TlsConnector,
    /// Whether it also connects to plain ports.
    pub(super) is_optional: bool,
}

static CLIENT_TLS: OnceLock<ClientTls> = OnceLock::new();

/// `None` if no connection uses TLS.
pub(super) fn configured() -> Option<&'static ClientTls> {
    CLIENT_TLS.get()
}

/// Lets a node with a certificate join through TLS ports. Without a plain port of its own it
/// connects to no other kind.
pub(super) fn enable_for_node(settings: &Settings) {
    if settings.tls.is_enabled() {
        let connector = TlsConnector { settings: settings.tls.clone(), server_name: None };
        CLIENT_TLS.get_or_init(|| ClientTls { connector, is_optional: !settings.is_tls_only() });
    }
}

/// Makes a tool connect only with TLS.
pub(super) fn enable_for_tool(connector: TlsConnector) {
    CLIENT_TLS.get_or_init(|| ClientTls { connector, is_optional: false });
}

/// Reads the flags `cacert`, `cert`, `key` and `sni`, whose names start with `prefix`.
pub(super) fn connector_from_flags(flags: &ArgMatches, prefix: &str) -> TlsConnector {
    let text = |name| flags.get_one::<String>(&format!("{prefix}{name}")).cloned();
    let settings = TlsSettings {
        ca_cert_file: text("cacert").map(PathBuf::from),
        client_cert_file: text("cert").map(PathBuf::from),
        client_key_file: text("key").map(PathBuf::from),
        ..TlsSettings::default()
    };
    TlsConnector { settings, server_name: text("sni") }
}
