//! Persists members' address changes, since the node's flags or its topology may still have the old
//! addresses.
//!
//! The file `moved` in the data directory is replaced atomically. It lists this node from its first
//! start on, so that the node can detect a change of its own address:
//!
//! ```text
//! kvorum-moved 1
//! n1 from 10.0.0.1:6379@16379 to 10.0.0.1:6379@16379
//! n3 from 10.0.0.3:6379@16379 to 10.0.0.9:6379@16379
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use kvorum_base::id::NodeId;
use kvorum_ring::member::Endpoints;

use super::{NodeState, read_list, replace};

pub(super) const FILE: &str = "moved";
const HEAD: &str = "kvorum-moved 1";

/// A member's configured address and its current one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressChange {
    /// The previous address.
    pub from: Endpoints,
    /// The current address.
    pub to: Endpoints,
}

/// All members known to have changed address, and this node.
pub type AddressChangeMap = BTreeMap<NodeId, AddressChange>;

impl NodeState {
    /// The last [persisted](NodeState::persist_address_changes) address changes.
    ///
    /// # Errors
    /// The file cannot be read or is invalid.
    pub fn address_changes(&self) -> io::Result<AddressChangeMap> {
        read(&self.dir)
    }

    /// Persists the address changes.
    ///
    /// # Errors
    /// The directory cannot be written. The previous file stays.
    pub fn persist_address_changes(&self, moved: &AddressChangeMap) -> io::Result<()> {
        persist(&self.dir, moved)
    }
}

pub(super) fn read(dir: &Path) -> io::Result<AddressChangeMap> {
    read_list(dir, FILE, "moved nodes", parse)
}

fn persist(dir: &Path, moved: &AddressChangeMap) -> io::Result<()> {
    let line = |(node, AddressChange { from, to }): (&NodeId, &AddressChange)| {
        format!("{node} from {from} to {to}\n")
    };
    let lines: String = moved.iter().map(line).collect();
    replace(dir, FILE, format!("{HEAD}\n{lines}"))
}

fn parse(text: &str) -> Option<AddressChangeMap> {
    let mut lines = text.strip_suffix('\n')?.split('\n');
    (lines.next()? == HEAD).then_some(())?;
    let line = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let [node, "from", from, "to", to] = words[..] else { return None };
        let moved = AddressChange { from: from.parse().ok()?, to: to.parse().ok()? };
        Some((NodeId(node.strip_prefix('n')?.parse().ok()?), moved))
    };
    lines.map(line).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn format_is_stable() {
        let text = "kvorum-moved 1\nn1 from 10.0.0.1:6379@16379 to 10.0.0.1:6379@16379\n\
                    n300 from [::1]:1@2 to cache.example:7001@17001\n";
        let moved = parse(text).unwrap();
        assert_eq!(moved[&NodeId(300)].to.host, "cache.example");
        let dir = tempfile::tempdir().unwrap();
        persist(dir.path(), &moved).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), text);
        assert_eq!(parse("kvorum-moved 1\n"), Some(AddressChangeMap::new()));
        for other in ["", "kvorum-moved 1", "kvorum-moved 2\n", "kvorum-moved 1\nn1 from h:1@2\n"] {
            assert_eq!(parse(other), None, "{other:?}");
        }
    }
}
