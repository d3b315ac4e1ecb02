//! The receiving side of a peer's replication stream: tracks which changes are in the WAL.
//! Sans-I/O.
//!
//! ```text
//!    1 2 3 4 5 6 7 8 9     sequence numbers, in arrival order
//!    ■ ■ ■ · ■ ■ · ■ ■     · pending: a large record, merged in the background
//!        │           └ received     acknowledged: all up to 9, except 4 and 7
//!        └ contiguous
//! ```
//!
//! Invariant: whatever is acknowledged is in this node's WAL and stays there. Acknowledgements may
//! be sent in any order.

use smallvec::SmallVec;

/// Sequence numbers of changes that are not logged yet, although later ones are.
pub type PendingSeqs = SmallVec<u64, 2>;

/// A large change that is merged in the background.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackgroundMerge {
    /// The link on which it arrived: on the next link, the same number may be another change.
    link: u32,
    seq: u64,
}

/// This node's position in one peer's replication stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StreamReceiver {
    /// The run id of the sending process; 0 if there is none yet.
    run_id: u64,
    /// The sequence number up to which the WAL has all changes except the pending ones.
    received: u64,
    /// Changes being merged in the background, in ascending order.
    pending: PendingSeqs,
    /// Those of them that no acknowledgement may pass, in ascending order.
    held: Vec<u64>,
    /// Whether a change reported as pending has since been logged, and the peer has not been
    /// notified.
    needs_ack: bool,
    /// Number of links so far.
    link_count: u32,
    /// Fully received changes that are being merged, regardless of their link's state.
    merges_running: usize,
    /// Whether the link has closed, so that no more of the pending changes arrives.
    is_link_down: bool,
}

impl StreamReceiver {
    /// The sequence number up to which all changes are logged.
    fn contiguous_seq(&self) -> u64 {
        self.pending.first().map_or(self.received, |&first| self.received.min(first - 1))
    }

    /// The position to send in the handshake: the known run id, and the sequence number up to which
    /// its stream is logged.
    pub fn resume_position(&self) -> (u64, u64) {
        (self.run_id, self.contiguous_seq())
    }

    /// A link to process `run_id` of the peer is up. Pending changes will be resent.
    pub fn on_link_up(&mut self, run_id: u64) {
        let received = if run_id == self.run_id { self.contiguous_seq() } else { 0 };
        let (link_count, merges_running) = (self.link_count + 1, self.merges_running);
        *self = StreamReceiver {
            run_id,
            received,
            link_count,
            merges_running,
            ..StreamReceiver::default()
        };
    }

    /// The link has closed.
    pub fn on_link_down(&mut self) {
        self.is_link_down = true;
    }

    /// The peer resumes after this sequence number, with or without a `gap` before it. Returns
    /// whether changes may be missing.
    pub fn on_resume(&mut self, after: u64, gap: bool) -> bool {
        // The peer resumes from what this process acknowledged, so a hole should not occur; if it
        // does, treat it as a gap.
        let hole = self.received > 0 && after > self.received;
        // More may have been logged since the handshake. It is acknowledged when it is resent,
        // because both ends count arrivals.
        self.received = after;
        gap || hole
    }

    /// The WAL has every change up to `upto`, except the pending ones. The acknowledgement for them
    /// was built earlier; returns whether there is more to [acknowledge](Self::ack) since.
    pub fn on_logged(&mut self, upto: u64) -> bool {
        self.received = self.received.max(upto);
        std::mem::take(&mut self.needs_ack)
    }

    /// Marks this change as pending, so that later ones need not wait for it.
    pub fn defer(&mut self, seq: u64) -> BackgroundMerge {
        let at = self.pending.partition_point(|&other| other < seq);
        self.pending.insert(at, seq);
        BackgroundMerge { link: self.link_count, seq }
    }

    /// Marks the latest change as pending, and acknowledges no later one before it. The sender
    /// expects only large and dependent records to be late, and awaits the last of the others.
    pub fn hold(&mut self, seq: u64) -> BackgroundMerge {
        self.held.push(seq);
        self.defer(seq)
    }

    /// A pending change has been fully received, and its merge starts.
    pub fn begin_merge(&mut self) {
        self.merges_running += 1;
    }

    /// The merge has ended; `is_logged` means that the change is in the WAL. Returns whether to
    /// [acknowledge](Self::ack) it now: not if it will be resent on another link, and not before
    /// the changes that arrived with it are logged.
    pub fn end_merge(&mut self, merge: BackgroundMerge, is_logged: bool) -> bool {
        self.merges_running -= 1;
        let BackgroundMerge { link, seq } = merge;
        let at = self.pending.iter().position(|&other| other == seq);
        let Some(at) = at.filter(|_| is_logged && link == self.link_count) else { return false };
        self.pending.remove(at);
        self.needs_ack |= self.received < seq;
        self.received >= seq
    }

    /// These pending changes, which needed no merge in the background, are in the WAL. Returns
    /// whether to [acknowledge](Self::ack) now.
    pub fn on_pending_logged(&mut self, changes: &[BackgroundMerge]) -> bool {
        let of_link = changes.iter().filter(|change| change.link == self.link_count);
        let mut logged: Vec<u64> = of_link.map(|change| change.seq).collect();
        logged.sort_unstable();
        self.pending.retain(|seq| logged.binary_search(seq).is_err());
        self.held.retain(|seq| logged.binary_search(seq).is_err());
        self.needs_ack |= logged.last().is_some_and(|&last| self.received < last);
        !logged.is_empty()
    }

    /// The acknowledgement to send: a sequence number, and the pending changes that it excludes.
    pub fn ack(&self) -> (u64, PendingSeqs) {
        self.ack_up_to(self.received)
    }

    /// The same for when the changes up to `upto` will be logged.
    pub fn ack_up_to(&self, upto: u64) -> (u64, PendingSeqs) {
        let upto = self.held.first().map_or(upto, |&first| upto.min(first - 1));
        (upto, self.pending_up_to(upto))
    }

    /// The pending changes up to `upto`.
    fn pending_up_to(&self, upto: u64) -> PendingSeqs {
        self.pending.iter().copied().take_while(|&seq| seq <= upto).collect()
    }

    /// Whether a change is still arriving or being merged, also one from an earlier link.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty() && !self.is_link_down || self.merges_running > 0
    }
}

#[cfg(test)]
mod tests {
    use smallvec::SmallVec;

    use super::*;

    #[test]
    fn no_acknowledgement_passes_a_held_change() {
        let mut incoming = StreamReceiver::default();
        let waiting = [incoming.defer(2), incoming.hold(4)];
        incoming.on_logged(9);
        assert_eq!(incoming.ack(), (3, PendingSeqs::from(&[2])));
        assert!(incoming.on_pending_logged(&waiting));
        assert_eq!(incoming.ack(), (9, PendingSeqs::new()));
    }

    const RUN: u64 = 3;

    fn incoming(received: u64) -> StreamReceiver {
        let mut incoming = StreamReceiver::default();
        incoming.on_link_up(RUN);
        incoming.on_logged(received);
        incoming
    }

    fn apart(incoming: &mut StreamReceiver, seq: u64) -> BackgroundMerge {
        incoming.begin_merge();
        incoming.defer(seq)
    }

    #[test]
    fn changes_after_large_one_are_acked_first() {
        let mut incoming = incoming(3);
        let (four, seven) = (apart(&mut incoming, 4), apart(&mut incoming, 7));
        assert!(!incoming.on_logged(9));
        assert_eq!(incoming.ack(), (9, SmallVec::inline([4, 7])));
        assert_eq!(incoming.resume_position(), (RUN, 3));
        assert!(incoming.end_merge(four, true));
        assert_eq!(
            (incoming.ack(), incoming.resume_position()),
            ((9, SmallVec::inline([7])), (RUN, 6))
        );
        assert!(incoming.end_merge(seven, true));
        assert_eq!((incoming.ack(), incoming.resume_position()), ((9, SmallVec::new()), (RUN, 9)));
        assert!(!incoming.has_pending());
    }

    #[test]
    fn large_change_merged_early_is_acked_with_its_batch() {
        let mut incoming = incoming(3);
        let four = apart(&mut incoming, 4);
        assert_eq!(incoming.pending_up_to(5)[..], [4], "the batch's acknowledgement excludes it");
        assert!(!incoming.end_merge(four, true));
        assert_eq!(incoming.resume_position(), (RUN, 3));
        assert!(incoming.on_logged(5));
        assert_eq!(incoming.ack(), (5, SmallVec::new()));
        assert!(!incoming.on_logged(6));
    }

    #[test]
    fn change_merged_after_handshake_counts_when_resent() {
        let mut incoming = incoming(3);
        let four = apart(&mut incoming, 4);
        incoming.on_logged(6);
        assert_eq!(incoming.resume_position(), (RUN, 3));
        incoming.end_merge(four, true);
        incoming.on_link_up(RUN);
        assert!(!incoming.on_resume(3, false));
        assert_eq!(
            incoming.ack(),
            (3, SmallVec::new()),
            "a higher acknowledgement would make the peer resend too little"
        );
    }

    #[test]
    fn pending_change_is_resent_after_link_loss() {
        let mut incoming = incoming(3);
        let four = apart(&mut incoming, 4);
        incoming.on_logged(6);
        incoming.on_link_up(RUN);
        assert!(!incoming.on_resume(3, false));
        assert!(incoming.has_pending(), "its merge is still running");
        assert!(!incoming.end_merge(four, true), "it arrived on the old link");
        assert!(!incoming.has_pending());
        assert_eq!(incoming.resume_position(), (RUN, 3));
        incoming.on_logged(6);
        assert_eq!(incoming.ack(), (6, SmallVec::new()));
    }

    #[test]
    fn change_from_old_process_is_not_confused_with_new_one() {
        let mut incoming = incoming(3);
        let old = apart(&mut incoming, 4);
        incoming.on_link_up(RUN + 1);
        incoming.on_resume(3, true);
        let new = apart(&mut incoming, 4);
        incoming.on_logged(5);
        assert!(!incoming.end_merge(old, true));
        assert_eq!(incoming.ack(), (5, SmallVec::inline([4])));
        assert!(incoming.end_merge(new, true));
        assert_eq!(incoming.ack(), (5, SmallVec::new()));
    }

    /// Exchanges wait while a change is pending, and the peer may never return.
    #[test]
    fn change_that_was_arriving_on_a_lost_link_is_not_waited_for_but_resent() {
        let mut receiver = StreamReceiver::default();
        receiver.on_link_up(7);
        receiver.defer(2);
        receiver.on_logged(3);
        assert!(receiver.has_pending());
        receiver.on_link_down();
        assert!(!receiver.has_pending());
        assert_eq!(receiver.resume_position(), (7, 1));
    }
}
