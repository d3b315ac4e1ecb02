//! The client libraries that are answered by the name that they announce (`CLIENT SETINFO
//! LIB-NAME`).
//!
//! This is the last resort. A row is allowed only if the library draws a wrong conclusion from the
//! usual answers, and if its programs that work with those keep working.

use kvorum_command::args::glob;
use kvorum_net::resp_connection::LIBRARY_NAME;

/// How the answers to a library differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LibraryRule {
    /// CLUSTER is refused in the layout `together`.
    Standalone,
    /// The same, but only on a single node.
    StandaloneIfSingle,
    /// The slot map has one master, unless each master scans only its own slots.
    OneMaster,
    /// CLUSTER is answered in spite of `cluster-enabled no`.
    SeesMembers,
}

/// Patterns of names. A framework may append its own name to the library's.
const LIBRARIES: [(&[&str], LibraryRule); 4] = [
    // StackExchange.Redis connects to every node of CLUSTER NODES, and spreads one batch over all
    // that accept writes. Without the right to CONFIG, it also takes that reply for a sharded
    // cluster.
    (&["SE.Redis*"], LibraryRule::Standalone),
    // rueidis and valkey-go become cluster clients if CLUSTER SLOTS answers, and then panic at keys
    // of two slots. But given several addresses they need that answer, and no node can tell how
    // many they have.
    (&["rueidis*", "valkey", "valkey(*"], LibraryRule::StandaloneIfSingle),
    // Their cluster clients scan every master, on connections that look like a plain client's. They
    // found each key once while nodes were listed in both roles, because they knew only one master.
    (&["redis-py*", "valkey-py*"], LibraryRule::OneMaster),
    // Backup, restore and import continue at another member when one fails.
    (&[LIBRARY_NAME], LibraryRule::SeesMembers),
];

/// The rule for the library of this name, if it has one.
pub(super) fn rule_for(name: &str) -> Option<LibraryRule> {
    let is_match = |pattern: &&str| glob::matches(pattern.as_bytes(), name.as_bytes());
    LIBRARIES.iter().find(|(patterns, _)| patterns.iter().any(is_match)).map(|&(_, rule)| rule)
}
