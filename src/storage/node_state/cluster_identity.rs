//! Identifies the cluster that a data directory belongs to, across secret rotation.
//!
//! A cluster's name and secret determine a cluster id, which the directory stores. The hash seed,
//! which places keys in hash tables and Merkle trees, is derived from the cluster's *original*
//! secret: it must be the same on all nodes, so it does not change with the secret. Once a
//! directory has run with another secret than it was created with, it records the seed, and the ids
//! for all secrets that were accepted in its last run. One of them must be accepted in the next
//! run.
//!
//! ```text
//!   secrets given   old       old, new       new, old       new     other
//!   the directory   created   records both   records both   new     rejects
//! ```

use kvorum_base::hash::HashSeed;

/// The cluster id and hash seed derived from a cluster's name and one of its secrets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterIdentity {
    /// The cluster id.
    pub cluster: u64,
    /// The hash seed of a cluster that is created with this secret.
    pub seed: HashSeed,
}

/// What a directory records once it has run with another secret than it was created with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RotatedIdentity {
    /// The cluster's hash seed.
    pub seed: HashSeed,
    /// The cluster ids for the secrets that were accepted in the last run.
    pub clusters: Vec<u64>,
}

impl RotatedIdentity {
    /// Checks a directory that was created for the cluster `created_for` and has recorded `before`
    /// against a node's `identities`. Returns the hash seed and the new record; `None` if the
    /// directory belongs to another cluster.
    pub fn resolve(
        created_for: u64,
        before: Option<&RotatedIdentity>,
        identities: &[ClusterIdentity],
    ) -> Option<(HashSeed, Option<RotatedIdentity>)> {
        let seed_made = identities
            .iter()
            .find(|identity| identity.cluster == created_for)
            .map(|identity| identity.seed);
        let seed = match before {
            None => seed_made?,
            Some(RotatedIdentity { seed, clusters }) => identities
                .iter()
                .any(|identity| clusters.contains(&identity.cluster))
                .then_some(*seed)?,
        };
        Some((seed, RotatedIdentity::to_record(created_for, seed, identities)))
    }

    /// The record for a directory that was created for the cluster `created_for`; `None` if it
    /// needs none.
    pub(crate) fn to_record(
        created_for: u64,
        seed: HashSeed,
        identities: &[ClusterIdentity],
    ) -> Option<RotatedIdentity> {
        let as_made =
            |identity: &ClusterIdentity| identity.cluster == created_for && identity.seed == seed;
        let clusters = identities.iter().map(|identity| identity.cluster).collect();
        (!identities.iter().all(as_made)).then_some(RotatedIdentity { seed, clusters })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn identity(number: u64) -> ClusterIdentity {
        ClusterIdentity { cluster: number, seed: HashSeed(number * 10) }
    }

    const OLD: ClusterIdentity = identity(1);
    const NEW: ClusterIdentity = identity(2);

    #[test]
    fn directory_follows_secret_rotation() {
        let mut recorded: Option<RotatedIdentity> = None;
        for identities in
            [&[OLD][..], &[OLD, NEW], &[NEW, OLD], &[NEW], &[NEW, identity(3)], &[identity(3)]]
        {
            assert_eq!(RotatedIdentity::resolve(1, recorded.as_ref(), &[identity(9)]), None);
            let (seed, after) =
                RotatedIdentity::resolve(1, recorded.as_ref(), identities).expect("its cluster");
            assert_eq!((seed, after.is_some()), (OLD.seed, identities != [OLD]));
            recorded = after;
        }
        assert_eq!(
            RotatedIdentity::resolve(1, recorded.as_ref(), &[OLD]),
            None,
            "that was dropped"
        );
    }

    #[test]
    fn aborted_rotation_leaves_no_record() {
        let (_, both) = RotatedIdentity::resolve(1, None, &[OLD, NEW]).unwrap();
        assert_eq!(RotatedIdentity::resolve(1, both.as_ref(), &[OLD]), Some((OLD.seed, None)));
    }
}
