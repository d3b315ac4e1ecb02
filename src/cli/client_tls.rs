//! TLS for the connections that this process opens to client ports: those of the command-line
//! tools, and a node's `--join`. It is chosen once at startup, for all of them.

use std::path::PathBuf;
use std::sync::OnceLock;

use clap::{Arg, ArgAction, ArgMatches};

use crate::config::settings::Settings;
use crate::config::tls::TlsSettings;
use crate::config::tls::connector::TlsConnector;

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

/// The TLS flags, named as in redis-cli.
pub(super) fn tls_args() -> [Arg; 5] {
    let option =
        |name: &'static str, value| Arg::new(name).long(name).value_name(value).requires("tls");
    [
        Arg::new("tls").long("tls").action(ArgAction::SetTrue).help("Connect with TLS"),
        option("cacert", "FILE").help("The authorities to trust, instead of the system's"),
        option("cert", "FILE").help("The client certificate"),
        option("key", "FILE").help("Its private key"),
        option("sni", "NAME").help("The name that the node's certificate must have, if not --host"),
    ]
    .map(|arg| arg.help_heading("TLS"))
}

/// Applies [`tls_args`], if the subcommand has them.
pub(super) fn enable_from_flags(flags: &ArgMatches) {
    if matches!(flags.try_get_one("tls"), Ok(Some(true))) {
        let connector = connector_from_flags(flags, "");
        CLIENT_TLS.get_or_init(|| ClientTls { connector, is_optional: false });
    }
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
