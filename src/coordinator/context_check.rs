//! Quorum checks of large entries: what to do when a replica responds with a causal summary
//! ([`kvorum_causality::summary`]) instead of its whole entry.
//!
//! ```text
//!   check ──► summary ─┬─ nothing beyond our snapshot ──► Same, Behind (to the state machine)
//!                      ├─ nothing beyond what arrived since ──► Reread (then as above)
//!                      ├─ less, and something arrived since ──► Reread
//!                      ├─ more ──► Retry after a pause; its writes may be in flight to us
//!                      └─ more for too long, or same context but other data ──► FetchFull
//!
//!   write-back ──► summary ─┬─ covers the state ──► Stored
//!                           ├─ less ──► Retry; the missing writes may be in flight to it
//!                           └─ less for too long ──► SendFull
//! ```
//!
//! Writes are replicated anyway, so most differences disappear within a round trip. Only one that
//! persists justifies sending the whole entry.
//!
//! A replica that knows less may also have garbage-collected a removal that all replicas know. This
//! node received that removal earlier, so the case arises only if something arrived here since the
//! snapshot. Under author watermarks it may also have purged a delete that this node has missed;
//! this node then has an older version than any there, and fetches the entry.
//!
//! Invariant: a replica is reported to have nothing beyond the operation's state only if that state
//! covers its summary, and to store the state only if its summary covers the state.

use kvorum_base::hash::Digest;
use kvorum_causality::summary::{EntrySummary, ObservedEntry, ReplicaRelation};

/// How often a check is retried before the whole entry is transferred.
pub(crate) const RETRIES_MAX: u8 = 10;

/// The interpretation of a replica's response to a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckVerdict {
    /// The replica stores exactly the operation's state.
    Same,
    /// The replica lacks part of that state and has nothing newer.
    Behind,
    /// The replica's writes have arrived here since: the operation must take a new snapshot.
    Reread,
    /// The replica has writes that have not arrived here, perhaps not yet.
    Retry,
    /// The replica must send its whole entry.
    FetchFull,
}

/// The interpretation of a replica's response to a check after a write-back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteBackVerdict {
    /// The replica stores the operation's state.
    Stored,
    /// The replica lacks part of it, perhaps only for now.
    Retry,
    /// The replica must be sent the whole entry.
    SendFull,
}

/// A replica's response to a digest check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckReply {
    /// The digest matches.
    Same,
    /// The digest differs; this is the replica's causal summary.
    Summary(Box<EntrySummary>),
    /// The digest differs, and the replica sends its whole entry.
    FullEntry,
}

/// Answers a check for `digest` on a replica whose own entry is described by `seen`. With `all`, a
/// differing entry is sent whole. `has_purged`: whether the replica has author watermarks.
pub fn answer_check(
    seen: ObservedEntry,
    digest: Digest,
    all: bool,
    has_purged: bool,
) -> CheckReply {
    match seen.summary {
        _ if seen.digest == digest => CheckReply::Same,
        Some(mut known) if !all => {
            known.oldest_version = known.oldest_version.filter(|_| has_purged);
            CheckReply::Summary(known)
        }
        _ => CheckReply::FullEntry,
    }
}

/// Interprets a replica's summary `theirs`, given the summary `seen` of the operation's state and
/// this node's current summary `here`, after `retries` retries.
pub(crate) fn on_check(
    theirs: &EntrySummary,
    seen: &EntrySummary,
    here: &EntrySummary,
    retries: u8,
) -> CheckVerdict {
    let relation_to = |ours| match theirs.relation_to(ours) {
        ReplicaRelation::Behind if theirs.may_have_purged(ours) => ReplicaRelation::DigestMismatch,
        relation => relation,
    };
    match relation_to(seen) {
        ReplicaRelation::Same => return CheckVerdict::Same,
        ReplicaRelation::Behind if here.relation_to(seen) == ReplicaRelation::Same => {
            return CheckVerdict::Behind;
        }
        ReplicaRelation::Behind => return CheckVerdict::Reread,
        ReplicaRelation::Ahead | ReplicaRelation::Concurrent | ReplicaRelation::DigestMismatch => {}
    }
    match relation_to(here) {
        ReplicaRelation::Same | ReplicaRelation::Behind => CheckVerdict::Reread,
        ReplicaRelation::Ahead | ReplicaRelation::Concurrent if retries < RETRIES_MAX => {
            CheckVerdict::Retry
        }
        ReplicaRelation::Ahead | ReplicaRelation::Concurrent | ReplicaRelation::DigestMismatch => {
            CheckVerdict::FetchFull
        }
    }
}

/// Interprets the summary `theirs` of a write-back's target, given the summary `seen` of the state,
/// after `retries` retries.
pub(crate) fn on_write_back(
    theirs: &EntrySummary,
    seen: &EntrySummary,
    retries: u8,
) -> WriteBackVerdict {
    match theirs.relation_to(seen) {
        ReplicaRelation::Same | ReplicaRelation::Ahead => WriteBackVerdict::Stored,
        ReplicaRelation::Behind | ReplicaRelation::Concurrent if retries < RETRIES_MAX => {
            WriteBackVerdict::Retry
        }
        ReplicaRelation::Behind | ReplicaRelation::Concurrent | ReplicaRelation::DigestMismatch => {
            WriteBackVerdict::SendFull
        }
    }
}

/// The backoff before retry number `retries` (from 0), in milliseconds: none at first, then
/// exponential, a quarter of a second in total.
pub const fn backoff_ms(retries: u8) -> u64 {
    match retries {
        0 | 1 => 0,
        retries => 1 << (retries - 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::hash::Digest;
    use kvorum_base::id::Actor;
    use kvorum_base::time::{Dot, Hlc};
    use kvorum_causality::context::CausalContext;

    /// The summary after `one` writes by one coordinator and `two` by another.
    fn known(one: u64, two: u64) -> EntrySummary {
        let mut known = EntrySummary::absent();
        for (actor, count) in [(1, one), (2, two)] {
            if count > 0 {
                known.context.merge(&CausalContext::up_to(Dot::new(Hlc(count), Actor(actor)), 1));
            }
        }
        known.digest = Digest(u128::from(one * 100 + two));
        known
    }

    #[test]
    fn check_compares_with_snapshot_then_with_current_state() {
        for (theirs, verdict) in [
            (known(3, 0), CheckVerdict::Same),
            (known(2, 0), CheckVerdict::Reread),
            (EntrySummary::absent(), CheckVerdict::Reread),
            (known(4, 0), CheckVerdict::Reread),
            (known(5, 0), CheckVerdict::Reread),
            (known(6, 0), CheckVerdict::Retry),
            (known(3, 1), CheckVerdict::Retry),
        ] {
            assert_eq!(on_check(&theirs, &known(3, 0), &known(5, 0), 0), verdict, "{theirs:?}");
        }
        assert_eq!(
            on_check(&known(6, 0), &known(3, 0), &known(5, 0), RETRIES_MAX),
            CheckVerdict::FetchFull
        );
        for theirs in [known(2, 0), EntrySummary::absent()] {
            let verdict = on_check(&theirs, &known(3, 0), &known(3, 0), 0);
            assert_eq!(verdict, CheckVerdict::Behind, "nothing was removed since");
        }
    }

    #[test]
    fn version_older_than_any_of_a_purging_replica_needs_full_entry() {
        let since =
            |hlc: Option<u64>, known| EntrySummary { oldest_version: hlc.map(Hlc), ..known };
        let ours = since(Some(1), known(3, 1));
        let verdict = |hlc| on_check(&since(hlc, known(3, 0)), &ours, &ours, 0);
        assert_eq!(verdict(Some(2)), CheckVerdict::FetchFull);
        assert_eq!([verdict(Some(1)), verdict(None)], [CheckVerdict::Behind; 2]);
    }

    #[test]
    fn same_context_with_different_digest_needs_full_entry() {
        let diverged = EntrySummary { digest: Digest(1), ..known(3, 0) };
        assert_eq!(on_check(&diverged, &known(3, 0), &known(3, 0), 0), CheckVerdict::FetchFull);
        assert_eq!(on_check(&diverged, &known(2, 0), &known(3, 0), 0), CheckVerdict::FetchFull);
        // Against a new snapshot the replica would be behind.
        assert_eq!(on_check(&diverged, &known(3, 0), &known(4, 0), 0), CheckVerdict::Reread);
        assert_eq!(on_write_back(&diverged, &known(3, 0), 0), WriteBackVerdict::SendFull);
    }

    #[test]
    fn write_back_is_confirmed_when_replica_context_covers_it() {
        for (theirs, verdict) in [
            (known(3, 2), WriteBackVerdict::Stored),
            (known(9, 2), WriteBackVerdict::Stored),
            (known(9, 1), WriteBackVerdict::Retry),
            (known(1, 1), WriteBackVerdict::Retry),
            (EntrySummary::absent(), WriteBackVerdict::Retry),
        ] {
            assert_eq!(on_write_back(&theirs, &known(3, 2), 0), verdict, "{theirs:?}");
        }
        assert_eq!(
            on_write_back(&known(1, 1), &known(3, 2), RETRIES_MAX),
            WriteBackVerdict::SendFull
        );
    }

    #[test]
    fn backoff_grows_and_totals_255_ms() {
        let pauses: Vec<u64> = (0..RETRIES_MAX).map(backoff_ms).collect();
        assert!(pauses.is_sorted() && pauses[..2] == [0, 0]);
        assert_eq!(pauses.iter().sum::<u64>(), 255);
    }
}
