//! Atomic requests across the groups of a keyspace: two-phase commit, with each group as one
//! reliable participant. The store has no undo, so a request locks, decides, and only then runs.
//!
//! ```text
//!  client's node                    group A                 group B, the home
//!    Lock ───────────────────────►  locks its slots
//!    LockAndDecide ───────────────────────────────────────► stores the decision, runs its part
//!    Run ────────────────────────►  runs its part, unlocks
//!    reply; later: finished ──────────────────────────────► deletes the decision
//!
//!  if that node is lost:            Resolve ──────────────► the decision, or raises its fence
//! ```
//!
//! Locks, decisions and the fence are ordinary data of their groups, so they are committed,
//! reloaded and copied like keys. [`TxnRule`] lists the invariants.

pub mod message;
pub mod slots;
pub mod table;

/// A safety rule. The simulation disables the one that `SIM_MUTANT` names, and must then fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnRule {
    /// Groups are locked in ascending order, so no requests wait in a circle.
    LockOrder,
    /// Other requests for a locked slot wait, reads too.
    ReadsWait,
    /// A part runs only on the lock that waits for it, so it may be sent again.
    PartRunsOnce,
    /// Without the word of the home or of the client's node, a lock stays.
    NoTimeout,
    /// The home raises its fence before it answers "abort", so that no decision can follow.
    FenceFirst,
    /// A decision is deleted only when every group has committed its part.
    DecisionKept,
}

/// The name of the rule that the simulation has taken away.
#[cfg(any(test, feature = "simulation"))]
pub static DISABLED_RULE: std::sync::OnceLock<String> = std::sync::OnceLock::new();

impl TxnRule {
    /// Whether it is in force.
    #[cfg(any(test, feature = "simulation"))]
    pub fn holds(self) -> bool {
        DISABLED_RULE.get().is_none_or(|name| *name != format!("{self:?}"))
    }

    /// Whether it is in force.
    #[cfg(not(any(test, feature = "simulation")))]
    pub const fn holds(self) -> bool {
        true
    }
}
