//! TLS for the connections that this process opens to client ports: those of the command-line
//! tools, and a node's `--join`. It is chosen once at startup, for all of them.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::{Arg, ArgAction, ArgMatches};
use rustls::ClientConnection;
use rustls::pki_types::ServerName;

use crate::config::tls::TlsSettings;
use crate::config::tls::files::client_config;

/// The settings, and the name that replaces the host's in the check of its certificate.
static CLIENT_TLS: OnceLock<(TlsSettings, Option<String>)> = OnceLock::new();

/// Makes all later TCP connections use TLS.
pub(super) fn enable(settings: TlsSettings, server_name: Option<String>) {
    CLIENT_TLS.get_or_init(|| (settings, server_name));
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
    if !matches!(flags.try_get_one("tls"), Ok(Some(true))) {
        return;
    }
    let path = |name| flags.get_one::<String>(name).map(PathBuf::from);
    let settings = TlsSettings {
        ca_cert_file: path("cacert"),
        client_cert_file: path("cert"),
        client_key_file: path("key"),
        ..TlsSettings::default()
    };
    enable(settings, flags.get_one("sni").cloned());
}

/// The TLS state for a new connection to `host`; `None` without TLS. The files are read each time,
/// because a node that waits to join may outlive a certificate.
pub(super) fn connection_to(host: &str) -> io::Result<Option<ClientConnection>> {
    let Some((settings, server_name)) = CLIENT_TLS.get() else { return Ok(None) };
    let config = client_config(settings).map_err(|why| io::Error::other(format!("TLS: {why}")))?;
    let name = server_name.as_deref().unwrap_or(host);
    let name = ServerName::try_from(name.to_owned()).map_err(|_| {
        io::Error::other(format!("TLS: {name} is not a host name or an IP address"))
    })?;
    ClientConnection::new(Arc::new(config), name).map(Some).map_err(io::Error::other)
}
