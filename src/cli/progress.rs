//! Shows the progress of a tool that moves data on standard error, and connects it to its cluster.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::time::Duration;

use clap::ArgMatches;

use kvorum_transfer::connection::{Credentials, ServerAddress};
use kvorum_transfer::report::ProgressDisplay;
use kvorum_transfer::target::TargetCluster;

use super::client::node_address;
use super::client_tls;
use super::connection_choice::{is_password_optional, password, user};

/// Returns to the start of the line, and clears it.
const CLEAR_LINE: &str = "\r\x1b[K";

/// On a terminal each status replaces the last. Elsewhere they are lines, and rarer.
pub(super) struct ConsoleProgress {
    is_terminal: bool,
}

impl ConsoleProgress {
    pub(super) fn new() -> ConsoleProgress {
        ConsoleProgress { is_terminal: io::stderr().is_terminal() }
    }

    /// Removes the last status, so that other output can follow.
    pub(super) fn clear(&self) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "{CLEAR_LINE}");
        }
    }
}

// A closed standard error must not end a transfer.
impl ProgressDisplay for ConsoleProgress {
    fn interval(&self) -> Duration {
        Duration::from_millis(if self.is_terminal { 200 } else { 2_000 })
    }

    fn status(&mut self, line: &str) {
        match self.is_terminal {
            true => _ = write!(io::stderr(), "{CLEAR_LINE}{line}"),
            false => self.notice(line),
        }
    }

    fn notice(&mut self, line: &str) {
        self.clear();
        let _ = writeln!(io::stderr(), "{line}");
    }
}

/// Contacts the node that `--host` and `--port` name.
pub(super) fn discover_cluster(flags: &ArgMatches, client_name: &str) -> io::Result<TargetCluster> {
    let (host, port) = node_address(flags);
    let discover = |password| {
        let tls = client_tls::configured().map(|tls| tls.connector.clone());
        let credentials = Credentials { user: user().map(Vec::from), password, tls };
        let address = ServerAddress { host: host.into(), port };
        TargetCluster::discover(address, credentials, client_name.into())
    };
    match discover(password().map(|(password, _)| password.into())) {
        Err(why) if why.kind() == ErrorKind::PermissionDenied && is_password_optional() => {
            discover(None).map_err(|_| why)
        }
        cluster => cluster,
    }
}
