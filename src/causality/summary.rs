//! Entry summaries: a replica's causal context and digest for a key, sent in place of a large
//! entry.
//!
//! While a key is being written, two replicas are rarely identical, because updates are in flight.
//! Sending a large entry for that reason would cost more than the write. A summary is small and
//! determines how the replicas relate:
//!
//! ```text
//!                      ours covers theirs
//!                      yes                        no
//! theirs     yes   Same or DigestMismatch      Ahead
//! covers     no    Behind                      Concurrent
//! ours
//! ```
//!
//! *Covers* is [`CausalContext::covers`]. Invariant: a replica that is `Same` or `Behind` has
//! nothing new for us (except values that had lost: see the simulation in `value`), and one that is
//! `Same` or `Ahead` has everything we have.

use kvorum_base::hash::Digest;
use kvorum_base::time::Hlc;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::context::CausalContext;

/// The causal context and state digest of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntrySummary {
    /// The digest of the live data and the context.
    pub digest: Digest,
    /// Which writes are known.
    pub context: CausalContext,
    /// The timestamp of the oldest live version. A replica sends it only if it may have purged a
    /// delete that the receiver has missed.
    pub oldest_version: Option<Hlc>,
}

/// What a read observed of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObservedEntry {
    /// The digest of the live data and the context.
    pub digest: Digest,
    /// The summary, if the entry is large.
    pub summary: Option<Box<EntrySummary>>,
}

/// How another replica's state of a key relates to ours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaRelation {
    /// It has the same context and data.
    Same,
    /// It lacks some of our writes and has no others.
    Behind,
    /// It has all our writes, and more.
    Ahead,
    /// Neither context covers the other.
    Concurrent,
    /// It has the same context but different data.
    DigestMismatch,
}

impl EntrySummary {
    /// The summary of an unknown key.
    pub fn absent() -> EntrySummary {
        EntrySummary {
            digest: Digest::NONE,
            context: CausalContext::new(),
            oldest_version: Some(Hlc(u64::MAX)),
        }
    }

    /// How the replica with this summary relates to the one with `ours`.
    pub fn relation_to(&self, ours: &EntrySummary) -> ReplicaRelation {
        match (ours.context.covers(&self.context), self.context.covers(&ours.context)) {
            (true, true) if self.digest == ours.digest => ReplicaRelation::Same,
            (true, true) => ReplicaRelation::DigestMismatch,
            (true, false) => ReplicaRelation::Behind,
            (false, true) => ReplicaRelation::Ahead,
            (false, false) => ReplicaRelation::Concurrent,
        }
    }

    /// Whether `ours` may have data from before a delete that this replica has purged. Its context
    /// would not show that delete, but all its versions would be newer.
    pub fn may_have_purged(&self, ours: &EntrySummary) -> bool {
        self.oldest_version > ours.oldest_version
    }

    /// Appends the wire encoding: `digest u128 │ context │ [ oldest version u64 ]`.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u128(self.digest.0);
        self.context.encode(out);
        self.oldest_version.into_iter().for_each(|hlc| out.put_u64(hlc.0));
    }

    /// Decodes a summary from all of `bytes`.
    ///
    /// # Errors
    /// The input is truncated or has trailing bytes, or the context is not in canonical form.
    pub fn decode(bytes: &[u8]) -> Result<EntrySummary, WireError> {
        let mut cursor = Cursor::new(bytes);
        let digest = Digest(cursor.u128()?);
        let context = CausalContext::decode(&mut cursor)?;
        let oldest_version = if cursor.is_empty() { None } else { Some(Hlc(cursor.u64()?)) };
        cursor.end()?;
        Ok(EntrySummary { digest, context, oldest_version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::Actor;
    use kvorum_base::time::Dot;

    /// A summary with actor 1's writes up to `one`, actor 2's up to `two`, and single dots of actor
    /// 2.
    fn known(digest: u128, one: u64, two: u64, single: &[u64]) -> EntrySummary {
        let mut context = CausalContext::new();
        for (actor, upto) in [(1, one), (2, two)] {
            if upto > 0 {
                context.advance(Dot::new(Hlc(upto), Actor(actor)), upto as u32, Some(Hlc::ZERO));
            }
        }
        for &hlc in single {
            context.insert(Dot::new(Hlc(hlc), Actor(2)), hlc as u32);
        }
        EntrySummary { digest: Digest(digest), context, oldest_version: None }
    }

    #[test]
    fn relation_depends_on_arrived_writes() {
        let ours = known(7, 5, 5, &[]);
        for (theirs, relation) in [
            (ours.clone(), ReplicaRelation::Same),
            (known(8, 5, 5, &[]), ReplicaRelation::DigestMismatch),
            (known(7, 5, 3, &[]), ReplicaRelation::Behind),
            (known(7, 5, 3, &[5]), ReplicaRelation::Behind),
            (EntrySummary::absent(), ReplicaRelation::Behind),
            (known(7, 6, 5, &[]), ReplicaRelation::Ahead),
            (known(7, 5, 5, &[9]), ReplicaRelation::Ahead),
            (known(7, 6, 4, &[]), ReplicaRelation::Concurrent),
            (known(7, 5, 4, &[9]), ReplicaRelation::Concurrent),
        ] {
            assert_eq!(theirs.relation_to(&ours), relation, "{theirs:?}");
        }
        // A single dot does not prove that all effects of its write have arrived.
        let single = known(7, 5, 3, &[5]);
        assert_eq!(single.relation_to(&known(9, 5, 3, &[5])), ReplicaRelation::Concurrent);
        assert_eq!(single.relation_to(&single), ReplicaRelation::Concurrent);
    }

    #[test]
    fn encoding_round_trips_and_rejects_wrong_length() {
        let known = known(u128::MAX - 3, 5, 3, &[8, 9]);
        let mut bytes = Vec::new();
        known.encode(&mut bytes);
        assert_eq!(EntrySummary::decode(&bytes), Ok(known));
        for cut in 0..bytes.len() {
            assert!(EntrySummary::decode(&bytes[..cut]).is_err());
        }
        bytes.push(0);
        assert!(EntrySummary::decode(&bytes).is_err());
        bytes.clear();
        EntrySummary::absent().encode(&mut bytes);
        assert_eq!(EntrySummary::decode(&bytes), Ok(EntrySummary::absent()));
    }
}
