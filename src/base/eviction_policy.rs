//! Which keys may be deleted to make room, and in which order: Redis's `maxmemory-policy`.

/// An eviction policy. Its number is stored in the topology, and never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EvictionPolicy {
    /// The least recently used of the keys with a TTL.
    VolatileLru = 0,
    /// The least frequently used of the keys with a TTL.
    VolatileLfu = 1,
    /// Any key with a TTL.
    VolatileRandom = 2,
    /// The key that expires first.
    VolatileTtl = 3,
    /// The least recently used key.
    AllKeysLru = 4,
    /// The least frequently used key.
    AllKeysLfu = 5,
    /// Any key.
    AllKeysRandom = 6,
    /// No key.
    #[default]
    NoEviction = 7,
}

/// How a policy ranks the keys that it may evict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EvictionOrder {
    /// By the time of the last access.
    Lru,
    /// By access frequency.
    Lfu,
    /// At random.
    Random,
    /// By expiry time.
    Ttl,
}

impl EvictionPolicy {
    /// All policies by number, which is also the order in which Redis lists them.
    pub const ALL: [EvictionPolicy; 8] = [
        EvictionPolicy::VolatileLru,
        EvictionPolicy::VolatileLfu,
        EvictionPolicy::VolatileRandom,
        EvictionPolicy::VolatileTtl,
        EvictionPolicy::AllKeysLru,
        EvictionPolicy::AllKeysLfu,
        EvictionPolicy::AllKeysRandom,
        EvictionPolicy::NoEviction,
    ];

    /// The setting value.
    pub const fn name(self) -> &'static str {
        match self {
            EvictionPolicy::VolatileLru => "volatile-lru",
            EvictionPolicy::VolatileLfu => "volatile-lfu",
            EvictionPolicy::VolatileRandom => "volatile-random",
            EvictionPolicy::VolatileTtl => "volatile-ttl",
            EvictionPolicy::AllKeysLru => "allkeys-lru",
            EvictionPolicy::AllKeysLfu => "allkeys-lfu",
            EvictionPolicy::AllKeysRandom => "allkeys-random",
            EvictionPolicy::NoEviction => "noeviction",
        }
    }

    /// Looks up a policy by name, ignoring case.
    pub fn from_name(name: &[u8]) -> Option<EvictionPolicy> {
        Self::ALL.into_iter().find(|policy| policy.name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// Looks up a policy by its number.
    pub fn from_number(number: u8) -> Option<EvictionPolicy> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Whether it evicts any key.
    pub fn evicts(self) -> bool {
        self != EvictionPolicy::NoEviction
    }

    /// How it ranks a key; `None` if it does not evict that key.
    pub const fn order(self, has_ttl: bool) -> Option<EvictionOrder> {
        use EvictionPolicy::*;
        match self {
            NoEviction => None,
            VolatileLru | VolatileLfu | VolatileRandom | VolatileTtl if !has_ttl => None,
            VolatileLru | AllKeysLru => Some(EvictionOrder::Lru),
            VolatileLfu | AllKeysLfu => Some(EvictionOrder::Lfu),
            VolatileRandom | AllKeysRandom => Some(EvictionOrder::Random),
            VolatileTtl => Some(EvictionOrder::Ttl),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_found_by_name_and_by_number() {
        for policy in EvictionPolicy::ALL {
            let shouted = policy.name().to_uppercase();
            assert_eq!(EvictionPolicy::from_name(shouted.as_bytes()), Some(policy));
            assert_eq!(EvictionPolicy::from_number(policy as u8), Some(policy));
            assert_eq!(policy.order(true).is_some(), policy.evicts());
            assert_eq!(policy.order(false).is_some(), policy.name().starts_with("allkeys"));
        }
    }
}
