//! The wall clock. The sans-I/O layers take its value as an argument.

use kvorum_base::time::UnixMs;
use kvorum_runtime::time::unix_time;

/// The current time.
pub fn now() -> UnixMs {
    let since = unix_time();
    UnixMs(since.as_millis() as u64)
}
