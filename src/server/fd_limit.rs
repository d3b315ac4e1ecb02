//! The file descriptor limit. Each client uses one descriptor. So do log segments and peer links,
//! without which nothing can be written, so some are reserved.
//!
//! ```text
//! 0 ───────────────────────────────────────────┬────────── limit
//!   the process, the log, peers, clients       │ reserved: never for a client
//! ```
//!
//! The system hands out the lowest free descriptor, so a new client's descriptor shows how many are
//! in use.

use std::fs::{self, File};
use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use kvorum_net::stream::Stream;
use kvorum_runtime::{if_simulated, warn};

/// The limit is never raised above this.
const LIMIT_MAX: u64 = 1 << 20;

/// Descriptors reserved from clients, and the divisor that caps the reserve under a low limit.
const RESERVED: u64 = 128;
const RESERVED_DIVISOR: u64 = 4;

/// How many files the process may open.
fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn client_fd_limit(limit: u64) -> u64 {
    limit - RESERVED.min(limit / RESERVED_DIVISOR)
}

/// Raises the soft limit on open files to the hard limit.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(LIMIT_MAX);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        warn!(%error, "cannot raise the open file limit; it stays at {}", limit());
    }
}

/// The maximum number of clients, given that `connected` are connected now.
pub(super) fn clients_max(connected: usize) -> usize {
    if_simulated!(usize::MAX);
    // Approximate: a few may open or close meanwhile.
    let open = fs::read_dir("/proc/self/fd").map_or(0, |files| files.count());
    let others = open.saturating_sub(connected) as u64;
    usize::try_from(client_fd_limit(limit()).saturating_sub(others))
        .map_or(usize::MAX, |max| max.max(1))
}

/// Whether a new client has a descriptor reserved for the log and the peers.
pub(super) fn uses_reserved_fd(stream: &Stream) -> bool {
    stream.fd() as u64 >= client_fd_limit(limit())
}

/// Whether an accept failed for lack of descriptors.
pub(super) fn is_out_of_fds(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// A descriptor that is released when none are left, so that the next client can be accepted and
/// sent an error.
#[derive(Debug)]
pub(super) struct SpareFd(Option<File>);

impl SpareFd {
    pub(super) fn new() -> SpareFd {
        SpareFd(File::open("/dev/null").ok())
    }

    /// Releases it. Returns `false` if it was already released.
    pub(super) fn release(&mut self) -> bool {
        self.0.take().is_some()
    }

    pub(super) fn is_released(&self) -> bool {
        self.0.is_none()
    }

    /// Opens it again if it was released and a descriptor is free.
    pub(super) fn reopen(&mut self) {
        if self.is_released() {
            *self = SpareFd::new();
        }
    }
}
