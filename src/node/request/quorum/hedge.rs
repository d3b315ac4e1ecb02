//! Hedged requests: an operation whose replicas are slower than usual also asks the others.
//!
//! ```text
//!  started ──► queue ──► hedge delay over ──┬─ already answered: nothing
//!                                           └─ notified as slow; the awaited peers are *late*
//! ```
//!
//! A late replica is asked last until it responds again, so a frozen one delays only what was in
//! flight when it froze. Its reply may arrive after the operation has ended, or after another
//! replica was asked instead; the state machines accept both.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::common::batch::{Batch, HedgeSamples};
use crate::common::slab::SlabKey;
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::hedge_delay::HedgeDelay;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::timeout;

use crate::request::Executor;

/// The hedge delay is at most the request timeout divided by this.
const MAX_DELAY_DIVISOR: u32 = 4;

/// Minimum interval between two checks of the queue.
const POLL_INTERVAL_MS: u64 = 2;

/// The hedge timers of quorum operations and forwarded reads.
#[derive(Debug)]
pub(crate) struct HedgeTimers {
    operations: Mutex<HedgeQueue>,
    /// Reads forwarded to another coordinator ([`super::read_failover`]).
    forwards: Mutex<HedgeQueue>,
    /// Notified when an empty queue gets an entry.
    wake: Notify,
}

/// Requests that may become slow, and their adaptive hedge delay.
#[derive(Debug)]
struct HedgeQueue {
    delay: HedgeDelay,
    /// In start order.
    queue: VecDeque<(MonotonicMs, SlabKey)>,
}

impl HedgeQueue {
    /// Takes over a batch's new requests and latency samples. Returns whether the queue has stopped
    /// being empty.
    fn absorb(&mut self, now: MonotonicMs, samples: &mut HedgeSamples) -> bool {
        samples.latencies_ms.drain(..).for_each(|took_ms| self.delay.record_latency(took_ms));
        let was_empty = self.queue.is_empty();
        self.queue.extend(samples.started.drain(..).map(|key| (now, key)));
        was_empty && !self.queue.is_empty()
    }

    /// Milliseconds until the first entry's hedge delay is over.
    fn next_ms(&self, now: MonotonicMs) -> Option<u64> {
        let (since, _) = self.queue.front()?;
        Some(self.delay.delay_ms().saturating_sub(now.since(*since)))
    }

    fn take_due(&mut self, now: MonotonicMs) -> Vec<SlabKey> {
        let delay_ms = self.delay.delay_ms();
        let due = self.queue.partition_point(|(since, _)| now.since(*since) >= delay_ms);
        self.queue.drain(..due).map(|(_, key)| key).collect()
    }
}

impl HedgeTimers {
    pub(crate) fn new(request_timeout_ms: u32) -> HedgeTimers {
        let new_queue = || {
            let delay = HedgeDelay::new(u64::from(request_timeout_ms / MAX_DELAY_DIVISOR));
            Mutex::new(HedgeQueue { delay, queue: VecDeque::new() })
        };
        HedgeTimers { operations: new_queue(), forwards: new_queue(), wake: Notify::new() }
    }

    /// Starts the timers for the requests of a batch that is being sent.
    pub(in crate::request) fn track(&self, batch: &mut Batch) {
        let now = batch.monotonic;
        for (queue, samples) in
            [(&self.operations, &mut batch.operations), (&self.forwards, &mut batch.forwards)]
        {
            let is_any = !samples.started.is_empty() || !samples.latencies_ms.is_empty();
            if is_any && queue.lock().absorb(now, samples) {
                self.wake.notify_one();
            }
        }
    }

    fn next_ms(&self, now: MonotonicMs) -> Option<u64> {
        let of = |queue: &Mutex<HedgeQueue>| queue.lock().next_ms(now);
        of(&self.operations).into_iter().chain(of(&self.forwards)).min()
    }
}

impl Executor {
    pub(crate) async fn hedge_loop(self: &Arc<Executor>) {
        let mut batch = self.batch();
        loop {
            let notified = self.coordinator.hedge.wake.notified();
            match self.coordinator.hedge.next_ms(self.cluster.monotonic_now()) {
                None => notified.await,
                // A request that starts meanwhile may be due earlier.
                Some(wait_ms) => {
                    let wait = Duration::from_millis(wait_ms.max(POLL_INTERVAL_MS));
                    let _ = timeout(wait, notified).await;
                }
            }
            self.begin(&mut batch);
            let operations = self.coordinator.hedge.operations.lock().take_due(batch.monotonic);
            let forwards = self.coordinator.hedge.forwards.lock().take_due(batch.monotonic);
            let mut is_any = false;
            for operation in operations {
                is_any |= self.coordinator.on_operation_slow(&mut batch, operation);
            }
            for forward in forwards {
                is_any |= self.forwarder.on_forward_slow(&mut batch, forward);
            }
            if is_any {
                // On failure, link events and deadlines complete the waiting requests.
                let _ = self.commit_batch(&mut batch).await;
            }
            batch.grace_guard.leave();
        }
    }
}
