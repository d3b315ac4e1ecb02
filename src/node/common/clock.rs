//! The wall clock. The sans-I/O layers take its value as an argument.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::base::time::UnixMs;

/// The current time.
pub fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}
