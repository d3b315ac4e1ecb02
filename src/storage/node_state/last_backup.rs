//! The file `last-backup` in the data directory: when the last good backup began, in Unix milliseconds.

use std::io;

use crate::base::time::UnixMs;

use super::{NodeState, read_list, replace};

const FILE: &str = "last-backup";

impl NodeState {
    /// That time. It only feeds a metric, so a file that cannot be read counts as none: 0.
    pub(crate) fn last_backup(&self) -> UnixMs {
        UnixMs(read_list(&self.dir, FILE, "times", |text| text.trim().parse().ok()).unwrap_or(0))
    }

    pub(crate) fn persist_last_backup(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, FILE, format!("{}\n", time.0))
    }
}
