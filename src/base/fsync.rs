//! The fsync policy, which decides when writes become durable: Redis's `appendfsync`.

/// When the WAL is synced to disk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum FsyncPolicy {
    /// Before a write is acknowledged.
    Always,
    /// Once a second.
    #[default]
    Everysec,
    /// Whenever the operating system flushes.
    No,
}

impl FsyncPolicy {
    /// All policies, in the order in which Redis lists them.
    pub const ALL: [FsyncPolicy; 3] = [FsyncPolicy::Everysec, FsyncPolicy::Always, FsyncPolicy::No];

    /// The setting value.
    pub const fn name(self) -> &'static str {
        match self {
            FsyncPolicy::Always => "always",
            FsyncPolicy::Everysec => "everysec",
            FsyncPolicy::No => "no",
        }
    }

    /// Looks up a policy by name, ignoring case.
    pub fn from_name(name: &str) -> Option<FsyncPolicy> {
        FsyncPolicy::ALL.into_iter().find(|fsync| fsync.name().eq_ignore_ascii_case(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_found_by_name() {
        for fsync in FsyncPolicy::ALL {
            assert_eq!(FsyncPolicy::from_name(&fsync.name().to_uppercase()), Some(fsync));
        }
        assert_eq!(FsyncPolicy::from_name("often"), None);
    }
}
