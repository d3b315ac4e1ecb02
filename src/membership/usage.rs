//! Memory and disk usage as each member reports it, and the fullest member (sans-I/O).

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The usage of one resource, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResourceUsage {
    /// Bytes in use.
    pub used: u64,
    /// The capacity; 0 if unknown.
    pub limit: u64,
}

/// A member's memory and disk usage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberUsage {
    /// Its keys' usage of `maxmemory`; without that limit, its process's usage of the memory
    /// available to it.
    pub memory: ResourceUsage,
    /// Its data's usage of `maxdisk`; without that limit, the usage of its disk by all programs.
    pub disk: ResourceUsage,
}

impl ResourceUsage {
    /// Whether the limit is exceeded.
    pub fn is_exceeded(self) -> bool {
        self.limit > 0 && self.used > self.limit
    }

    /// Whether the limit is reached.
    pub fn is_full(self) -> bool {
        self.limit > 0 && self.used >= self.limit
    }

    /// The usage in percent. It can exceed 100 if the limit was lowered or is not enforced exactly.
    pub fn percent(self) -> f64 {
        self.used as f64 * 100.0 / self.limit.max(1) as f64
    }
}

/// The member with the highest percentage among those with a known limit; the first one on a tie.
pub fn fullest<Who>(
    parts: impl IntoIterator<Item = (Who, ResourceUsage)>,
) -> Option<(Who, ResourceUsage)> {
    let known = parts.into_iter().filter(|(_, part)| part.limit > 0);
    known.reduce(|most, one| if one.1.percent() > most.1.percent() { one } else { most })
}

impl MemberUsage {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for part in [self.memory, self.disk] {
            out.put_u64(part.used);
            out.put_u64(part.limit);
        }
    }

    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<MemberUsage, WireError> {
        let mut part = || Ok(ResourceUsage { used: cursor.u64()?, limit: cursor.u64()? });
        Ok(MemberUsage { memory: part()?, disk: part()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fullest_is_chosen_by_percentage_not_bytes() {
        let part = |node, used, limit| (node, ResourceUsage { used, limit });
        let parts = [part(1, 900, 2_000), part(2, 80, 100), part(3, 8, 10), part(4, 7_000, 0)];
        assert_eq!(fullest(parts), Some(parts[1]));
        assert_eq!(fullest([parts[3]]), None);
        assert_eq!(fullest([part(5, 0, 10)]), Some(part(5, 0, 10)));
    }
}
