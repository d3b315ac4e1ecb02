//! The limit on the admin port's connections. At the limit, a new connection takes the place of the
//! one that has been idle longest, so idle ones cannot delay a probe.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, sleep};

/// Connections per address of `admin-bind`.
const CONNECTIONS_MAX: usize = 64;

/// A connection keeps its place for this long, to send its request or to read its response.
const IDLE_MIN: Duration = Duration::from_millis(100);

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The place of one connection.
#[derive(Debug)]
pub(super) struct Place {
    /// `None` while a request runs.
    idle_since: Mutex<Option<Instant>>,
    revocation: Notify,
}

impl Place {
    /// Keeps the place while a request runs.
    pub(super) async fn while_busy<T>(&self, request: impl Future<Output = T>) -> T {
        *self.idle_since.lock() = None;
        let response = request.await;
        *self.idle_since.lock() = Some(Instant::now());
        response
    }

    /// Completes when another connection has got the place.
    pub(super) async fn revoked(&self) {
        self.revocation.notified().await;
    }
}

/// The places of one listening socket. A place is free once its connection has dropped it.
#[derive(Debug, Default)]
pub(super) struct ConnectionPlaces(Vec<Weak<Place>>);

impl ConnectionPlaces {
    /// Waits until a place is free or can be revoked.
    pub(super) async fn take(&mut self) -> Arc<Place> {
        while !self.make_room() {
            sleep(RETRY_INTERVAL).await;
        }
        let idle_since = Mutex::new(Some(Instant::now()));
        let place = Arc::new(Place { idle_since, revocation: Notify::new() });
        self.0.push(Arc::downgrade(&place));
        place
    }

    fn make_room(&mut self) -> bool {
        self.0.retain(|place| place.strong_count() > 0);
        if self.0.len() < CONNECTIONS_MAX {
            return true;
        }
        let idle = self.0.iter().enumerate().filter_map(|(at, place)| {
            let place = place.upgrade()?;
            let idle_for = place.idle_since.lock().as_ref()?.elapsed();
            (idle_for >= IDLE_MIN).then_some((idle_for, at, place))
        });
        let Some((_, at, place)) = idle.max_by_key(|one| one.0) else { return false };
        place.revocation.notify_one();
        self.0.swap_remove(at);
        true
    }
}
