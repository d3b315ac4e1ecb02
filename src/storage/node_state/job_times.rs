//! The files `last-backup`, `last-scrub`, `last-lost-page`, `last-accepted-loss` and `last-TOOL-round`
//! in the data directory. Each has a time in Unix milliseconds. No data depends on them, so one that
//! cannot be read counts as none: 0.

use std::io;

use kvorum_base::time::UnixMs;

use super::{NodeState, read_list, replace};

const LAST_BACKUP: &str = "last-backup";
const LAST_SCRUB: &str = "last-scrub";
const LAST_LOST_PAGE: &str = "last-lost-page";
const LAST_ACCEPTED_LOSS: &str = "last-accepted-loss";

impl NodeState {
    fn read_time(&self, file: &str) -> UnixMs {
        UnixMs(read_list(&self.dir, file, "times", |text| text.trim().parse().ok()).unwrap_or(0))
    }

    /// When the last good backup began.
    pub fn last_backup(&self) -> UnixMs {
        self.read_time(LAST_BACKUP)
    }

    /// Stores that time.
    pub fn persist_last_backup(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, LAST_BACKUP, format!("{}\n", time.0))
    }

    /// When the last round began that a following `tool` has stored.
    pub fn last_round(&self, tool: &str) -> UnixMs {
        self.read_time(&format!("last-{tool}-round"))
    }

    /// Stores that time.
    pub fn persist_last_round(&self, tool: &str, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, &format!("last-{tool}-round"), format!("{}\n", time.0))
    }

    /// When the node last began to serve keys although `accept-damage` had to allow that.
    pub fn last_accepted_loss(&self) -> UnixMs {
        self.read_time(LAST_ACCEPTED_LOSS)
    }

    /// Stores that time.
    pub fn persist_last_accepted_loss(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, LAST_ACCEPTED_LOSS, format!("{}\n", time.0))
    }

    /// When the last scrub ended.
    pub fn last_scrub(&self) -> UnixMs {
        self.read_time(LAST_SCRUB)
    }

    /// Stores that time.
    pub fn persist_last_scrub(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, LAST_SCRUB, format!("{}\n", time.0))
    }

    /// When a process last had to start again for a lost page.
    pub fn last_lost_page(&self) -> UnixMs {
        self.read_time(LAST_LOST_PAGE)
    }

    /// Stores that time.
    pub fn persist_last_lost_page(&self, time: UnixMs) -> io::Result<()> {
        replace(&self.dir, LAST_LOST_PAGE, format!("{}\n", time.0))
    }
}
