//! `kvorum repair`: starts anti-entropy repair on a cluster and shows its progress.
//!
//! ```text
//!  KV.REPAIR [vnode] ──▶ :exchanges ──▶ KV.REPAIR STATUS until none is pending    exit 0
//!                                          └──▶ exchanges aborted, or no reply    exit 1
//! ```
//!
//! The nodes do the work, so stopping this command does not stop the repair.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use kvorum_base::size::format_thousands;
use kvorum_resp::value::RespValue;
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;

use super::client::{Client, conclude, count_in, fail, node_address, node_args};

/// Interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Width of the progress bar, in characters.
const BAR_WIDTH: usize = 32;

const AFTER_HELP: &str = "Every vnode's coordinator compares it with all other replicas, twice, and both sides \
     receive what they lack, including deletes. The nodes' --exchange-rate limits the speed. The \
     client password is read from KVORUM_CLI_PASSWORD. Stopping this command does not stop the \
     repair. Keyspaces of level linear need no repair and are skipped.";

/// The command-line definition of `kvorum repair`.
pub(crate) fn repair_command() -> Command {
    let vnode = Arg::new("vnode").long("vnode").value_name("NUMBER");
    Command::new("repair")
        .about(
            "Run anti-entropy repair on all replicas of the cluster, or of one vnode, and wait \
             for it",
        )
        .after_help(AFTER_HELP)
        .args(node_args("Host of any node of the cluster"))
        .arg(vnode.help("Repair only this vnode").value_parser(value_parser!(u16)))
        .arg(Arg::new("scrub").long("scrub").action(ArgAction::SetTrue).conflicts_with("vnode").help(
            "Instead have every node read its disk and repair what is damaged, at its --scrub-rate",
        ))
}

/// Starts the repair and waits until it has finished.
pub(crate) fn run_repair(flags: &ArgMatches) -> ExitCode {
    let (host, port) = node_address(flags);
    if flags.get_flag("scrub") {
        return super::scrub::run_scrub(host, port);
    }
    let vnode: Option<u16> = flags.get_one("vnode").copied();
    match repair(host, port, vnode) {
        Ok(last) => {
            let printed = conclude((host, port), Ok(last.summary()));
            if last.aborted == 0 { printed } else { ExitCode::FAILURE }
        }
        Err(why) => fail((host, port), &why),
    }
}

fn repair(host: &str, port: u16, vnode: Option<u16>) -> io::Result<RepairStatus> {
    let mut node = Client::connect(host, port)?;
    let which = vnode.map_or("ALL".to_owned(), |vnode| vnode.to_string());
    if node.call(&["KV.REPAIR", &which])? == RespValue::Integer(0) {
        let so_far = RepairStatus::read(&node.call(&["KV.REPAIR", "STATUS"])?)?;
        if so_far.pending == 0 {
            return Ok(RepairStatus::default());
        }
    }
    let (started, terminal) = (Instant::now(), io::stderr().is_terminal());
    loop {
        let progress = RepairStatus::read(&node.call(&["KV.REPAIR", "STATUS"])?)?;
        if terminal {
            // A closed terminal does not end the repair.
            let _ = write!(io::stderr(), "\r{} ", progress.bar(started.elapsed()));
        }
        if progress.pending == 0 {
            if terminal {
                eprintln!();
            }
            return Ok(progress);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The reply of `KV.REPAIR STATUS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct RepairStatus {
    pending: u64,
    done: u64,
    aborted: u64,
    keys_differing: u64,
    keys_sent: u64,
    bytes_sent: u64,
}

impl RepairStatus {
    fn read(reply: &RespValue) -> io::Result<RepairStatus> {
        let number = |name| count_in(reply, name);
        Ok(RepairStatus {
            pending: number("pending")?,
            done: number("done")?,
            aborted: number("given-up")?,
            keys_differing: number("keys-differing")?,
            keys_sent: number("keys-sent")?,
            bytes_sent: number("bytes-sent")?,
        })
    }

    fn bar(&self, elapsed: Duration) -> String {
        let finished = self.done + self.aborted;
        let total = (finished + self.pending).max(1);
        let full = (finished as usize * BAR_WIDTH) / total as usize;
        let left = match finished {
            0 => "…".to_owned(),
            _ => format!("{} s left", elapsed.as_secs() * self.pending / finished),
        };
        format!(
            "[{}{}] {finished}/{total} comparisons, {} keys differ, {left}   ",
            "#".repeat(full),
            ".".repeat(BAR_WIDTH - full),
            format_thousands(self.keys_differing),
        )
    }

    fn summary(&self) -> String {
        if self.done + self.aborted == 0 {
            return "nothing to compare: no vnode has another reachable replica".to_owned();
        }
        let mut text = format!(
            "{} comparisons done: {} keys differed, {} entries ({} bytes) sent",
            format_thousands(self.done),
            format_thousands(self.keys_differing),
            format_thousands(self.keys_sent),
            format_thousands(self.bytes_sent),
        );
        if self.aborted > 0 {
            text += &format!(
                "; {} aborted because a peer connection failed",
                format_thousands(self.aborted)
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_read_and_drawn() {
        let pairs = [
            ("pending", 3),
            ("done", 1),
            ("given-up", 0),
            ("keys-differing", 1_234),
            ("keys-sent", 9),
            ("keys-received", 8),
            ("bytes-sent", 7),
            ("bytes-received", 6),
        ];
        let items = pairs.map(|(name, number)| [RespValue::bulk(name), RespValue::Integer(number)]);
        let progress = RepairStatus::read(&RespValue::Array(items.concat())).unwrap();
        assert_eq!((progress.pending, progress.keys_sent, progress.bytes_sent), (3, 9, 7));
        let bar = progress.bar(Duration::from_secs(4));
        assert!(bar.starts_with("[########........................] 1/4 comparisons, 1,234 keys"));
        assert!(bar.contains("12 s left"), "{bar}");
        assert!(RepairStatus::read(&RespValue::Error("ERR no".into())).is_err());
    }

    #[test]
    fn command_definition_is_valid() {
        repair_command().debug_assert();
    }
}
