//! `kvorum cluster recover`: restarts the keyspaces of level `linear` that have lost their majority.
//!
//! ```text
//!  KV.LINEAR RECOVER [prefix] ──▶ each prefix, and the member whose log it continues   exit 0
//!       └───────────────────────▶ there is a leader, or no such keyspace               exit 1
//! ```

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use crate::resp::value::RespValue;
use clap::{Arg, ArgMatches, Command};

use super::client::{Client, conclude, node_address};

/// The node recovers one keyspace after another, and waits a few seconds for each.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

const AFTER_HELP: &str = "A keyspace of level linear stops when a majority of its replicas is gone or may have lost data: after lost disks, a restore from snapshots, or a power cut under FSYNC everysec. This command restarts it from the newest log among the members that the asked node can reach. The other replicas then take a copy of that log. It is rejected if the keyspace has a leader.

Data loss: acknowledged writes that this log lacks are gone, so a lock may be granted twice and a counter may go back. Start every replica that still has data first, and stop those that have served from empty disks or older copies, whose logs may look newer. If the missing replicas are only behind a network partition, they keep running until they reach the others, and the writes that they accepted meanwhile are then lost. So stop them first, wherever they may still run.

A replaced log is kept as linear/NUMBER/old-TIME in the data directory until you delete it.";

/// The command-line definition of `kvorum cluster recover`.
pub(super) fn recover_command() -> Command {
    let help = "The keyspace, or '' for the default one [default: all that have no leader]";
    Command::new("recover")
        .about("Restart a linear keyspace that has lost its majority; may lose acknowledged writes")
        .after_help(AFTER_HELP)
        .arg(Arg::new("prefix").value_name("PREFIX").help(help))
}

/// Runs `kvorum cluster recover`.
pub(super) fn run_recover(flags: &ArgMatches) -> ExitCode {
    let (host, port) = node_address(flags);
    let prefix = flags.get_one::<String>("prefix").map(String::as_str);
    let words: Vec<&str> = ["KV.LINEAR", "RECOVER"].into_iter().chain(prefix).collect();
    let message = Client::connect(host, port)
        .and_then(|client| client.with_extra_timeout(RECOVERY_TIMEOUT).call(&words))
        .and_then(|reply| outcome(&reply));
    conclude((host, port), message)
}

fn outcome(reply: &RespValue) -> io::Result<String> {
    let line = |pair: &[RespValue]| {
        let keyspace = match pair[0].as_bytes()? {
            [] => "the default keyspace".to_owned(),
            prefix => format!("keyspace \"{}\"", prefix.escape_ascii()),
        };
        let source = pair[1].as_bytes()?.escape_ascii();
        Some(format!(
            "{keyspace} continues from the log of {source}; acknowledged writes that {source} did \
             not have are lost"
        ))
    };
    let lines: Option<Vec<String>> =
        reply.as_items().and_then(|items| items.chunks_exact(2).map(line).collect());
    let lines = lines.ok_or_else(|| io::Error::other(format!("unexpected reply: {reply:?}")))?;
    Ok(lines.join("\n"))
}
