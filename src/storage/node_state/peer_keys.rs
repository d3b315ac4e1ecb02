//! The file `peer-keys`: the password-derived keys by which a node without a secret authenticates
//! its peers. Only its owner may read it.
//!
//! ```text
//! kvorum-peer-keys 1
//! own 6b6579     the key of this node's password, in hexadecimal; `-` if it has none
//! 3 -            a member that has not proved that key yet, and the key that it used before
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use kvorum_base::id::NodeId;

use super::{NodeState, read_file, read_text, replace_private, with_path};

pub(super) const FILE: &str = "peer-keys";
const HEAD: &str = "kvorum-peer-keys 1";

/// The content of the file. An empty key stands for no password.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PeerKeys {
    /// The key of this node's password.
    pub own: Vec<u8>,
    /// The members that have not proved `own` yet, and the key that each used before.
    pub previous: BTreeMap<NodeId, Vec<u8>>,
}

impl NodeState {
    /// The stored keys. A directory without the file has never authenticated peers by a password.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn peer_keys(&self) -> io::Result<PeerKeys> {
        read(&self.dir)
    }

    /// Replaces the stored keys, atomically and durably.
    ///
    /// # Errors
    /// The directory cannot be written. The old keys stay.
    pub fn store_peer_keys(&self, keys: &PeerKeys) -> io::Result<()> {
        replace_private(&self.dir, FILE, format(keys))
    }
}

/// Copies the file, if it exists, from the directory `from` to `to`. A node that is restored
/// without it would accept peers that know no password.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    read_file(&from.join(FILE))?.map_or(Ok(()), |bytes| replace_private(to, FILE, bytes))
}

pub(super) fn read(dir: &Path) -> io::Result<PeerKeys> {
    let path = dir.join(FILE);
    let Some(text) = read_text(&path)? else { return Ok(PeerKeys::default()) };
    parse(&text).ok_or_else(|| with_path(&path, &io::Error::other("damaged")))
}

fn format(keys: &PeerKeys) -> String {
    let hex = |key: &[u8]| match key {
        [] => "-".to_owned(),
        _ => key.iter().map(|byte| format!("{byte:02x}")).collect(),
    };
    let previous = keys.previous.iter().map(|(node, key)| format!("{} {}\n", node.0, hex(key)));
    format!("{HEAD}\nown {}\n{}", hex(&keys.own), previous.collect::<String>())
}

fn parse(text: &str) -> Option<PeerKeys> {
    let mut lines = text.strip_suffix('\n')?.lines();
    lines.next().filter(|head| *head == HEAD)?;
    let own = parse_key(lines.next()?.strip_prefix("own ")?)?;
    let previous = lines.map(|line| {
        let (node, key) = line.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), parse_key(key)?))
    });
    Some(PeerKeys { own, previous: previous.collect::<Option<_>>()? })
}

fn parse_key(hex: &str) -> Option<Vec<u8>> {
    let byte = |index| u8::from_str_radix(hex.get(index..index + 2)?, 16).ok();
    match hex {
        "" => None,
        "-" => Some(Vec::new()),
        _ => (0..hex.len()).step_by(2).map(byte).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable_and_truncation_is_detected() {
        let previous = [(NodeId(2), vec![0, 255]), (NodeId(3), vec![])].into();
        let keys = PeerKeys { own: b"key".to_vec(), previous };
        let text = "kvorum-peer-keys 1\nown 6b6579\n2 00ff\n3 -\n";
        assert_eq!(format(&keys), text);
        assert!(parse(text) == Some(keys));
        for damaged in ["", "kvorum-peer-keys 1\n", &text[..27], "kvorum-peer-keys 1\nown \n"] {
            assert!(parse(damaged).is_none(), "{damaged:?}");
        }
    }
}
