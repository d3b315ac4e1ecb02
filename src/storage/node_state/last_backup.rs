//! The file `last-backup` in the data directory: when the last good backup began, in Unix milliseconds.

use std::io;

use kvorum_base::time::UnixMs;

use super::{NodeState, read_list, replace};

const FILE: &str = "last-backup";

impl NodeState {
    /// That time. It only feeds a metric, so a file that cannot be read counts as none: 0.
    pub fn last_backup(&self) -> UnixMs {
        UnixMs(read_list(&self.dir, FILE, "times", |text| text.trim().parse().ok()).unwrap_or(0))
    }

    /// Stores the time of the last backup.
    pub fn persist_last_backup(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, FILE, format!("{}\n", time.0))
    }
}
