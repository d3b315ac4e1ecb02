//! Enforces the soft limit of `client-output-buffer-limit`: closes connections that have too much
//! unread output for too long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvorum_config::output_limit::SoftLimit;
use kvorum_runtime::time::{Instant, sleep};
use kvorum_runtime::warn;

use super::Server;
use super::client_registry::CloseRequest;

/// Interval between checks. The limit's duration is in whole seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically closes the connections that stay over the soft limit.
pub async fn enforce_soft_limit_loop(server: Arc<Server>) {
    let (mut normal, mut pubsub) = (SoftLimitTracker::default(), SoftLimitTracker::default());
    loop {
        sleep(CHECK_INTERVAL).await;
        let limits = server.settings().client_output_buffer_limit;
        let (subscribers, others): (Vec<_>, Vec<_>) =
            server.clients.all().into_iter().partition(|client| client.is_subscriber());
        let classes =
            [(&mut normal, others, limits.normal), (&mut pubsub, subscribers, limits.pubsub)];
        for (tracker, clients, limit) in classes {
            let unread = clients.iter().map(|client| (client.id, client.unread()));
            for id in tracker.check(unread, limit.soft, Instant::now()) {
                warn!(
                    client = id,
                    limit = limit.soft.bytes,
                    "output over the soft limit for too long; closing the connection \
                     (client-output-buffer-limit)"
                );
                if let Some(client) = server.clients.find(id) {
                    client.request_close(CloseRequest::Kill);
                }
            }
        }
    }
}

/// When each client went over the soft limit.
#[derive(Default)]
struct SoftLimitTracker(BTreeMap<u64, Instant>);

impl SoftLimitTracker {
    /// Records the clients' unread bytes, and returns those that have been over the limit for too
    /// long.
    fn check(
        &mut self,
        unread: impl Iterator<Item = (u64, u64)>,
        limit: SoftLimit,
        now: Instant,
    ) -> Vec<u64> {
        if limit.bytes == 0 {
            self.0.clear();
            return Vec::new();
        }
        let exceeding = unread.filter(|(_, bytes)| *bytes > limit.bytes as u64).map(|(id, _)| id);
        let since = exceeding.map(|id| (id, self.0.get(&id).copied().unwrap_or(now))).collect();
        self.0 = since;
        let grace = Duration::from_secs(limit.seconds);
        let is_late = |since: &Instant| now.duration_since(*since) > grace;
        self.0.iter().filter(|(_, since)| is_late(since)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_may_be_over_the_soft_limit_for_a_while() {
        let (mut tracker, start) = (SoftLimitTracker::default(), Instant::now());
        let limit = SoftLimit { bytes: 10, seconds: 5 };
        let none: [u64; 0] = [];
        let mut check = |seconds, unread: &[(u64, u64)]| {
            tracker.check(unread.iter().copied(), limit, start + Duration::from_secs(seconds))
        };
        assert_eq!(check(0, &[(1, 11), (2, 10), (3, 99)]), none);
        assert_eq!(check(5, &[(1, 11), (2, 11), (3, 0)]), none);
        assert_eq!(check(6, &[(1, 99), (2, 11), (3, 99)]), [1], "3 has read in between");
        assert_eq!(check(11, &[(2, 11), (3, 99)]), [2]);
        assert_eq!(check(12, &[]), none);
    }
}
