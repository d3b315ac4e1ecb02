//! The requests to resend the last transactions to one peer, numbered in order. A resend answers
//! all that were made before it began.

use tokio::sync::Notify;

use kvorum_runtime::lock::Mutex;

/// The resends that one peer is owed.
#[derive(Debug, Default)]
pub(crate) struct PendingResend {
    requests: Mutex<ResendRequests>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct ResendRequests {
    last: u64,
    /// The last that was not for a relay.
    last_event: u64,
    last_waived: u64,
    /// The last before the present link.
    last_unlinked: u64,
    last_answered: u64,
    /// Whether a transaction has come outside the streams since this was last asked.
    has_new_txns: bool,
}

/// The requests that one resend answers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResendJob {
    last: u64,
    /// Whether all of them are for relays.
    pub(crate) is_relay: bool,
    /// Whether nothing needs to be sent.
    pub(crate) is_waived: bool,
    /// Whether any of them is older than the link.
    pub(crate) follows_outage: bool,
}

impl PendingResend {
    fn update(&self, change: impl FnOnce(&mut ResendRequests)) {
        change(&mut self.requests.lock());
        self.wake.notify_one();
    }

    /// Requests a resend because of one event: a start, a gap, a lost link or a new coordinator.
    pub(crate) fn request(&self) {
        self.update(|requests| {
            requests.last += 1;
            requests.last_event = requests.last;
        });
    }

    /// Requests a resend in place of a stream that has no link to the peer.
    pub(crate) fn request_relay(&self) {
        self.update(|requests| requests.last += 1);
    }

    /// There is a new link. A peer that `is_lossy` lacks more than a resend could bring, and has no
    /// readers.
    pub(crate) fn on_link_up(&self, is_lossy: bool) {
        self.update(|requests| {
            requests.last_unlinked = requests.last;
            requests.last_waived = if is_lossy { requests.last } else { 0 };
        });
    }

    /// This node has a new transaction that its author's stream did not bring.
    pub(crate) fn on_txn_outside_stream(&self) {
        self.requests.lock().has_new_txns = true;
    }

    pub(crate) fn take_new_txns(&self) -> bool {
        std::mem::take(&mut self.requests.lock().has_new_txns)
    }

    /// The number of the last request, for [`PendingResend::is_answered`].
    pub(crate) fn last_request(&self) -> u64 {
        self.requests.lock().last
    }

    pub(crate) fn is_answered(&self, request: u64) -> bool {
        self.requests.lock().last_answered >= request
    }

    /// Waits for a request or a new link.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// The resend that is due, if any.
    pub(crate) fn due(&self) -> Option<ResendJob> {
        let ResendRequests { last, last_event, last_waived, last_unlinked, last_answered, .. } =
            *self.requests.lock();
        let (is_relay, is_waived) = (last_event <= last_answered, last <= last_waived);
        let follows_outage = last_answered < last_unlinked;
        (last_answered < last).then_some(ResendJob { last, is_relay, is_waived, follows_outage })
    }

    /// The peer has merged the transactions of `job`.
    pub(crate) fn finish(&self, job: ResendJob) {
        self.requests.lock().last_answered = job.last;
    }
}
