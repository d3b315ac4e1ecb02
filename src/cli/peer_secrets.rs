//! The secrets that a node uses with its peers, from its settings and its data directory.
//!
//! A byte-order mark in front of a secret makes no difference: both spellings are accepted.
//! Release `32b84df` took the mark for a part of the secret, and its nodes accept no other
//! spelling. So a node presents the spelling that its data directory last used, and a new one
//! presents the secret without the mark.

use std::io;

use kvorum_base::invisible_chars::strip_byte_order_mark;
use kvorum_base::shared_sort::SharedSort;
use kvorum_config::settings::Settings;
use kvorum_node::hash_seed;
use kvorum_peer::options::ClusterSecret;
use kvorum_storage::node_state;
use kvorum_storage::node_state::cluster_identity::ClusterIdentity;

/// The cluster's secret (empty if it has none), followed by the other accepted ones.
///
/// # Errors
/// The data directory's state cannot be read.
pub(super) fn accepted_secrets(settings: &Settings) -> io::Result<Vec<ClusterSecret>> {
    let stored = node_state::read(&settings.data_dir)?.map(|state| state.cluster_ids());
    let last_rank = |secret: &ClusterSecret| {
        let id = cluster_identity(&settings.cluster, secret).cluster;
        stored.iter().flatten().position(|known| *known == id)
    };
    let first = settings.secret.as_ref().map_or("", |secret| secret.reveal());
    let also = settings.secret_also.as_ref().map(|secret| secret.reveal());
    Ok(spellings(std::iter::once(first).chain(also), last_rank))
}

/// The identity of a cluster with this name and secret.
pub(super) fn cluster_identity(name: &str, secret: &ClusterSecret) -> ClusterIdentity {
    let seed = hash_seed(&secret.0);
    let cluster = format!("{name}\n{}", seed.0);
    ClusterIdentity { cluster: xxhash_rust::xxh3::xxh3_64(cluster.as_bytes()), seed }
}

/// The preferred spelling of each given secret, then the other spellings. `last_rank` is a
/// spelling's position in this list in the node's last run.
fn spellings<'a>(
    given: impl Iterator<Item = &'a str>,
    last_rank: impl Fn(&ClusterSecret) -> Option<usize>,
) -> Vec<ClusterSecret> {
    let both = |text: &str| {
        // A mark alone stays a secret: the empty one would admit any peer.
        let plain = Some(strip_byte_order_mark(text.as_bytes())).filter(|rest| !rest.is_empty());
        let mut both = [plain.unwrap_or(text.as_bytes()), text.as_bytes()]
            .map(|spelling| ClusterSecret(spelling.to_vec()));
        both.shared_sort_by_key(|spelling| last_rank(spelling).unwrap_or(usize::MAX));
        both.into()
    };
    let (preferred, others): (Vec<_>, Vec<_>) = given.map(both).unzip();
    let mut secrets = Vec::new();
    for secret in preferred.into_iter().chain(others) {
        if !secrets.contains(&secret) {
            secrets.push(secret);
        }
    }
    secrets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `!` stands for the mark.
    fn accepted(given: &[&str], last_run: &[&str]) -> Vec<String> {
        let marked = |texts: &[&str]| -> Vec<String> {
            texts.iter().map(|text| text.replace('!', "\u{feff}")).collect()
        };
        let (given, last_run) = (marked(given), marked(last_run));
        let rank =
            |secret: &ClusterSecret| last_run.iter().position(|old| old.as_bytes() == secret.0);
        let text =
            |secret: ClusterSecret| String::from_utf8(secret.0).unwrap().replace('\u{feff}', "!");
        spellings(given.iter().map(String::as_str), rank).into_iter().map(text).collect()
    }

    #[test]
    fn node_presents_the_spelling_of_its_last_run_and_accepts_both() {
        assert_eq!(accepted(&["a", "a"], &[]), ["a"]);
        assert_eq!(accepted(&["", "a"], &[""]), ["", "a"]);
        assert_eq!(accepted(&["!a"], &[]), ["a", "!a"]);
        assert_eq!(accepted(&["!a"], &["a"]), ["a", "!a"]);
        assert_eq!(accepted(&["!a"], &["!a"]), ["!a", "a"]);
        assert_eq!(accepted(&["!a"], &["!a", "a"]), ["!a", "a"]);
    }

    #[test]
    fn spellings_stay_through_a_rotation() {
        let first = ["!old", "new", "old", "!new"];
        assert_eq!(accepted(&["!old", "!new"], &["!old"]), first);
        let second = ["new", "!old", "!new", "old"];
        assert_eq!(accepted(&["!new", "!old"], &first), second);
        assert_eq!(accepted(&["!new", "!old"], &second), second);
    }

    #[test]
    fn mark_alone_does_not_become_the_empty_secret() {
        assert_eq!(accepted(&["!"], &[""]), ["!"]);
    }
}
