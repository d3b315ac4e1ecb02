//! `kvorum repair --scrub`: has every reachable node verify its disk, and shows the progress.
//!
//! ```text
//!  KV.REPAIR SCRUB ──▶ KV.REPAIR SCRUB STATUS until none is running    exit 0
//!                          └──▶ unreadable keys, a failed disk, or no reply    exit 1
//! ```

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use kvorum_base::size::format_bytes;
use kvorum_resp::value::RespValue;
use kvorum_runtime::thread;

use super::client::{Client, conclude, count_in, fail};

/// Interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reply of `KV.REPAIR SCRUB STATUS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ScrubStatus {
    nodes: u64,
    running: u64,
    failed: u64,
    bytes: u64,
    bytes_done: u64,
    damage_found: u64,
    keys_restored: u64,
    keys_unreadable: u64,
}

/// Starts the scrubs and waits until they have finished.
pub(crate) fn run_scrub(host: &str, port: u16) -> ExitCode {
    match scrub(host, port) {
        Ok(status) => {
            let printed = conclude((host, port), Ok(status.summary()));
            if status.failed + status.keys_unreadable == 0 { printed } else { ExitCode::FAILURE }
        }
        Err(why) => fail((host, port), &why),
    }
}

fn scrub(host: &str, port: u16) -> io::Result<ScrubStatus> {
    let mut node = Client::connect(host, port)?;
    let poll =
        |node: &mut Client| ScrubStatus::read(&node.call(&["KV.REPAIR", "SCRUB", "STATUS"])?);
    let before = poll(&mut node)?;
    node.call(&["KV.REPAIR", "SCRUB"])?;
    loop {
        thread::sleep(POLL_INTERVAL);
        let status = poll(&mut node)?;
        if io::stderr().is_terminal() {
            let (done, all) = (format_bytes(status.bytes_done), format_bytes(status.bytes));
            let end = if status.running == 0 { "\n" } else { "" };
            // A closed terminal does not end the scrub.
            let _ = write!(io::stderr(), "\r{done} of {all} read    {end}");
        }
        if status.running == 0 {
            return Ok(ScrubStatus {
                damage_found: status.damage_found.saturating_sub(before.damage_found),
                keys_restored: status.keys_restored.saturating_sub(before.keys_restored),
                ..status
            });
        }
    }
}

impl ScrubStatus {
    fn read(reply: &RespValue) -> io::Result<ScrubStatus> {
        let number = |name| count_in(reply, name);
        Ok(ScrubStatus {
            nodes: number("nodes")?,
            running: number("running")?,
            failed: number("failed")?,
            bytes: number("bytes")?,
            bytes_done: number("bytes-done")?,
            damage_found: number("damage-found")?,
            keys_restored: number("keys-restored")?,
            keys_unreadable: number("keys-unreadable")?,
        })
    }

    fn summary(&self) -> String {
        let ScrubStatus { nodes, failed, damage_found, keys_restored, keys_unreadable, .. } = *self;
        let mut text = format!(
            "nodes scrubbed: {nodes}, with {}; damaged files: {damage_found}; keys restored: \
             {keys_restored}",
            format_bytes(self.bytes_done),
        );
        if keys_unreadable > 0 {
            text += &format!("; unreadable keys: {keys_unreadable}, see `kvorum status`");
        }
        if failed > 0 {
            text += &format!("; nodes that cannot read their disks: {failed}");
        }
        text
    }
}
