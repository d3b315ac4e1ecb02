//! The running Redis or Valkey at the other end of an import or export: its URL, and its flags for TLS.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::{Arg, ArgMatches};

use kvorum_transfer::source::LiveServer;

use super::client_tls::connector_from_flags;

/// The value and the help of each flag.
const TLS_FLAGS: [(&str, &str); 4] = [
    ("FILE", "The authorities to trust, instead of the system's"),
    ("FILE", "The client certificate"),
    ("FILE", "Its private key"),
    ("NAME", "The name that its certificate must have, if not its host"),
];

/// What a tool calls that server.
pub(super) struct ServerRole {
    name: &'static str,
    heading: &'static str,
    tls_flags: [&'static str; TLS_FLAGS.len()],
}

pub(super) const SOURCE: ServerRole = ServerRole {
    name: "source",
    heading: "TLS of the source",
    tls_flags: ["source-cacert", "source-cert", "source-key", "source-sni"],
};

pub(super) const TARGET: ServerRole = ServerRole {
    name: "target",
    heading: "TLS of the target",
    tls_flags: ["target-cacert", "target-cert", "target-key", "target-sni"],
};

impl ServerRole {
    pub(super) fn tls_args(&self) -> impl Iterator<Item = Arg> {
        self.tls_flags.into_iter().zip(TLS_FLAGS).map(|(name, (value, help))| {
            Arg::new(name).long(name).value_name(value).help(help).help_heading(self.heading)
        })
    }

    pub(super) fn has_tls_flags(&self, flags: &ArgMatches) -> bool {
        self.tls_flags.iter().any(|name| flags.contains_id(name))
    }

    /// The server of `url`, whose password may be in REDISCLI_AUTH. Errors do not quote the URL.
    pub(super) fn parse(&self, url: &str, flags: &ArgMatches) -> Result<LiveServer, &'static str> {
        let password = std::env::var_os("REDISCLI_AUTH").map(OsString::into_vec);
        let prefix = format!("{}-", self.name);
        let tls = self.has_tls_flags(flags).then(|| connector_from_flags(flags, &prefix));
        let server = LiveServer::parse(url, password.filter(|it| !it.is_empty()), tls)?;
        Ok(server.with_role(self.name))
    }
}
