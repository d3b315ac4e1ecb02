//! The rule that decides whether a replica may serve from its copy of a vnode (sans-I/O): the
//! proofs that it *has* must cover those that the request *needs*.
//!
//! | request | needs | otherwise |
//! |---|---|---|
//! | a read of one key | [`Proofs::SETTLED`] | it consults N−W+1 replicas |
//! | a coordinator's read of several keys | [`KeyScope::repaired`], [`KeyScope::caught_up`] | `-TRYAGAIN` |
//! | any request under a permit | [`Proofs::FOR_PERMIT`] | it is admitted by itself |
//! | a write that acts on a TTL | [`Proofs::FOR_TTL`] | it reads the key from other replicas first |
//! | another replica's read of several keys | [`Proofs::FOR_REPLICA_READ`] | it goes to the coordinator |
//!
//! The proofs come from completed streams and exchanges, and not from the timestamps of writes. A
//! dead author cannot say which of its writes were the last, so a comparison of timestamps would
//! stop a replica that has every transaction whole.

/// A set of facts about a replica's copy of one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Proofs(u8);

impl Proofs {
    /// It has the writes of every replica that is not declared dead.
    pub const SETTLED: Proofs = Proofs(1);
    /// No repair of it has been interrupted.
    pub const REPAIRED: Proofs = Proofs(2);
    /// That holds for all vnodes of the node.
    pub const ALL_REPAIRED: Proofs = Proofs(4);
    /// It does not wait for the writes of a dropped backlog.
    pub const CAUGHT_UP: Proofs = Proofs(8);
    /// That holds for all vnodes of the node.
    pub const ALL_CAUGHT_UP: Proofs = Proofs(16);
    /// Its writes arrive in the order in which they have run: by one stream, and by no exchange.
    pub const IN_ORDER: Proofs = Proofs(32);
    /// Every other replica has a link to it, so none can coordinate unseen.
    pub const LINKED: Proofs = Proofs(64);

    /// Enough for any request of a coordinator, whatever its keys.
    pub const FOR_PERMIT: Proofs = Self::SETTLED.and(Self::ALL_REPAIRED).and(Self::ALL_CAUGHT_UP);
    /// No other replica has a write that no stream brings here.
    pub const FOR_TTL: Proofs = Self::SETTLED.and(Self::LINKED);
    /// Nor has one a transaction of which a part could be here.
    pub const FOR_REPLICA_READ: Proofs = Self::FOR_TTL.and(Self::IN_ORDER);

    /// No proof.
    pub const NONE: Proofs = Proofs(0);

    /// The union.
    #[must_use]
    pub const fn and(self, other: Proofs) -> Proofs {
        Proofs(self.0 | other.0)
    }

    /// The union, if `other` `holds`.
    #[must_use]
    pub const fn and_if(self, holds: bool, other: Proofs) -> Proofs {
        if holds { self.and(other) } else { self }
    }

    /// Whether a copy with these proofs may serve a request that `needs` those.
    pub const fn covers(self, needs: Proofs) -> bool {
        self.0 & needs.0 == needs.0
    }

    /// The set as a byte, for an atomic.
    pub const fn to_bits(self) -> u8 {
        self.0
    }

    /// The inverse of [`Proofs::to_bits`].
    pub const fn from_bits(bits: u8) -> Proofs {
        Proofs(bits)
    }
}

/// The keys that a request must see at one instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyScope {
    /// Those that it names, or others in their vnode.
    Named,
    /// Any of its ring.
    Ring,
}

impl KeyScope {
    /// The proof that no interrupted repair has left a part of a transaction there.
    pub const fn repaired(self) -> Proofs {
        match self {
            KeyScope::Named => Proofs::REPAIRED,
            KeyScope::Ring => Proofs::ALL_REPAIRED,
        }
    }

    /// The same for the running repair of a node that is far behind.
    pub const fn caught_up(self) -> Proofs {
        match self {
            KeyScope::Named => Proofs::CAUGHT_UP,
            KeyScope::Ring => Proofs::ALL_CAUGHT_UP,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_serves_only_with_every_proof_that_is_needed() {
        let has = Proofs::SETTLED.and_if(true, Proofs::LINKED).and_if(false, Proofs::IN_ORDER);
        assert!(has.covers(Proofs::NONE) && has.covers(Proofs::FOR_TTL));
        assert!(!has.covers(Proofs::FOR_REPLICA_READ) && !has.covers(Proofs::FOR_PERMIT));
    }
}
