//! The key counts of a database, as INFO keyspace shows them.

/// Key counts of one database in one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyCounts {
    /// Keys with a value, including expired ones until they are collected.
    pub live: usize,
    /// Live keys with a TTL.
    pub expiring: usize,
    /// Live hashes in which a field has a TTL.
    pub with_expiring_fields: usize,
}

impl KeyCounts {
    /// The sums of the counts.
    #[must_use]
    pub const fn plus(self, other: KeyCounts) -> KeyCounts {
        KeyCounts {
            live: self.live + other.live,
            expiring: self.expiring + other.expiring,
            with_expiring_fields: self.with_expiring_fields + other.with_expiring_fields,
        }
    }

    pub(super) const fn minus(self, other: KeyCounts) -> KeyCounts {
        KeyCounts {
            live: self.live - other.live,
            expiring: self.expiring - other.expiring,
            with_expiring_fields: self.with_expiring_fields - other.with_expiring_fields,
        }
    }
}
