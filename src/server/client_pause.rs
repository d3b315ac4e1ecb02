//! CLIENT PAUSE: suspends all of this node's client commands, or those that may write, for some
//! time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, timeout_at};

use super::client_registry::ClientInfo;

/// Which commands are paused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum PauseMode {
    /// Commands that may write.
    Writes,
    /// Everything.
    All,
}

/// A node's current client pause.
#[derive(Debug, Default)]
pub(super) struct ClientPause {
    /// Whether a pause may be active. Usually nothing else needs to be read.
    is_on: AtomicBool,
    current: Mutex<Option<(PauseMode, Instant)>>,
    ended: Notify,
}

impl ClientPause {
    /// Starts a pause. An active one keeps its mode if that is stricter, and its end if that is
    /// later.
    pub(super) fn begin(&self, mode: PauseMode, time: Duration) {
        let until = Instant::now() + time;
        let mut current = self.current.lock();
        let (other, end) =
            current.filter(|(_, end)| *end > Instant::now()).unwrap_or((mode, until));
        *current = Some((mode.max(other), until.max(end)));
        self.is_on.store(true, Ordering::Release);
    }

    /// Ends the pause.
    pub(super) fn end(&self) {
        *self.current.lock() = None;
        self.ended.notify_waiters();
    }

    /// The mode of the active pause, if any.
    pub(super) fn mode(&self) -> Option<PauseMode> {
        if !self.is_on.load(Ordering::Acquire) {
            return None;
        }
        let mut current = self.current.lock();
        if current.is_none_or(|(_, end)| end <= Instant::now()) {
            *current = None;
            self.is_on.store(false, Ordering::Release);
        }
        current.map(|(mode, _)| mode)
    }

    /// Has `client` wait until the pause may have ended. The caller must check again.
    pub(super) async fn wait_for_end(&self, client: &ClientInfo) {
        let _paused = PausedGuard::new(client);
        let ended = self.ended.notified();
        let until = self.current.lock().map(|(_, end)| end);
        if let Some(until) = until {
            let _ = timeout_at(until, ended).await;
        }
    }
}

/// Shows a client as paused until its wait ends or is cancelled.
struct PausedGuard<'a>(&'a ClientInfo);

impl PausedGuard<'_> {
    fn new(client: &ClientInfo) -> PausedGuard<'_> {
        client.is_paused.store(true, Ordering::Relaxed);
        PausedGuard(client)
    }
}

impl Drop for PausedGuard<'_> {
    fn drop(&mut self) {
        self.0.is_paused.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_registry::ClientRegistry;
    use crate::origin::ConnectionOrigin;
    use kvorum_base::time::UnixMs;

    #[tokio::test]
    async fn overlapping_pauses_keep_longest_time_and_strictest_mode() {
        let (pauses, hour) = (ClientPause::default(), Duration::from_secs(3_600));
        pauses.begin(PauseMode::All, hour);
        pauses.begin(PauseMode::Writes, Duration::ZERO);
        assert_eq!(pauses.mode(), Some(PauseMode::All));
        pauses.end();
        assert_eq!(pauses.mode(), None);
        pauses.begin(PauseMode::All, Duration::from_millis(1));
        let origin = ConnectionOrigin::between(1, 2);
        pauses.wait_for_end(&ClientRegistry::default().register(origin, 3, UnixMs(0))).await;
        assert_eq!(pauses.mode(), None, "its time is over");
        pauses.begin(PauseMode::Writes, hour);
        assert_eq!(pauses.mode(), Some(PauseMode::Writes));
    }
}
