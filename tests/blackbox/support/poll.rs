//! Polling with a deadline, instead of sleeping for a guessed time.

use std::time::Duration;

use crate::platform::{Instant, POLL_INTERVAL, thread};

/// Polls until the closure returns `Ok`.
///
/// # Panics
/// On timeout. The message contains `what` and the last error.
pub(crate) fn until<T>(
    what: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<T, String>,
) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(answer) => return answer,
            Err(why) => {
                assert!(start.elapsed() < timeout, "not within {timeout:?}: {what}: {why}");
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}
