//! The keys that a warning is about.

use std::collections::HashSet;
use std::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use kvorum_base::size::format_thousands;

use super::describe_key;

/// The most keys that are listed by name.
const NAMED_MAX: usize = 100;

/// Counts distinct keys, and prints the first of them, each on a new line.
#[derive(Default)]
pub(super) struct KeyList {
    names: Vec<String>,
    digests: HashSet<u64>,
}

impl KeyList {
    /// Returns whether the key is new, and is listed by name.
    pub(super) fn add(&mut self, database: u64, name: &[u8]) -> bool {
        let is_new = self.digests.insert(xxh3_64_with_seed(name, database));
        let is_named = is_new && self.names.len() < NAMED_MAX;
        self.names.extend(is_named.then(|| describe_key(database, name)));
        is_named
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

impl fmt::Display for KeyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.names.iter().try_for_each(|name| write!(f, "\n  {name}"))?;
        match self.digests.len() - self.names.len() {
            0 => Ok(()),
            more => write!(f, "\n  and {} more", format_thousands(more as u64)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_key_counts_once_and_a_long_list_is_cut() {
        let mut list = KeyList::default();
        (0..300).for_each(|nth| _ = list.add(nth % 150, b"k"));
        let text = list.to_string();
        assert!(text.starts_with("\n  key \"k\"\n  key \"k\" of database 1\n"), "{text}");
        assert!(text.ends_with("database 99\n  and 50 more"), "{text}");
    }
}
