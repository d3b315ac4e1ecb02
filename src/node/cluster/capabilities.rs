//! The optional features that a node announces in the link handshake, so that a release can be mixed
//! with the previous one. A peer that lacks a feature of that release gets no link.

use kvorum_runtime::host;
use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::state_file::RecordLevel;

/// A feature that a linked peer may lack. The value is its bit in the handshake, and never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Capability {
    /// A single coordinator for all vnodes ([`kvorum_ring::layout`]). Depends on the node's
    /// settings, not only on its release.
    LayoutTogether = 3,
    /// The cluster [takes JSON documents](crate::document_gate). Depends on the node's state.
    DocumentsAllowed = 40,
    /// Votes in [polls](kvorum_anti_entropy::holder_poll).
    Polls = 42,
    /// [Time from a majority](kvorum_membership::majority_time): a skewed clock does not make it yield.
    MajorityTime = 45,
    /// [Proofs](kvorum_anti_entropy::expiry_proof) that no extension of a TTL is missing.
    ExpiryProofs = 48,
    /// The [settings that delete data](kvorum_membership::member_settings).
    MemberSettings = 49,
    /// The [history](kvorum_membership::history) of its data directory.
    Histories = 51,
    /// [Copies of keys](kvorum_anti_entropy::key_copy) for damaged replicas, and scrubs.
    KeyCopies = 52,
    /// Reads [patches of documents](kvorum_value::document_patch), and stances on an upgrade.
    DocumentPatches = 53,
    /// Reads the free disk in a [heartbeat](kvorum_membership::heartbeat).
    FreeDisk = 55,
    /// Runs [chains](crate::common::chain).
    Chains = 56,
    /// Runs CLIENT's subcommands for a peer, and [takes redirected invalidations](crate::pubsub::redirect).
    RemoteClients = 57,
    /// Collects the names of changed keys for a follower.
    Feeds = 58,
    /// Keeps search indexes, and answers queries.
    Search = 59,
}

/// A set of up to 64 capabilities. Bits that this release does not know have no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Capabilities(pub(crate) u64);

impl Capabilities {
    /// The bits that release 0.3.0 always announces, and tests in its peers.
    const REQUIRED: Capabilities = Capabilities(0x2fe_0abf_f7f7);

    /// All that release 0.3.0 implements.
    const PREVIOUS: Capabilities =
        Self::REQUIRED.with(&[Capability::LayoutTogether, Capability::DocumentsAllowed]);

    /// All that this release implements.
    const CURRENT: Capabilities = Self::PREVIOUS.with(&[
        Capability::Polls,
        Capability::MajorityTime,
        Capability::ExpiryProofs,
        Capability::MemberSettings,
        Capability::Histories,
        Capability::KeyCopies,
        Capability::DocumentPatches,
        Capability::FreeDisk,
        Capability::Chains,
        Capability::RemoteClients,
        Capability::Feeds,
        Capability::Search,
    ]);

    /// Those of this node.
    pub(crate) fn supported() -> Capabilities {
        if host::simulates_previous_release() { Self::PREVIOUS } else { Self::CURRENT }
    }

    /// These, without documents if `state` does not allow them yet.
    pub(crate) fn announced(self, state: &NodeState) -> Capabilities {
        match state.allows(RecordLevel::Documents) {
            true => self,
            false => self.without(Capability::DocumentsAllowed),
        }
    }

    /// Whether they are of a release before the previous one.
    pub(crate) const fn is_outdated(self) -> bool {
        self.0 & Self::REQUIRED.0 != Self::REQUIRED.0
    }

    const fn with(self, list: &[Capability]) -> Capabilities {
        match list {
            [] => self,
            [first, rest @ ..] => Capabilities(self.with(rest).0 | 1 << *first as u8),
        }
    }

    pub(crate) const fn has(self, capability: Capability) -> bool {
        self.0 >> capability as u8 & 1 != 0
    }

    pub(crate) const fn without(self, capability: Capability) -> Capabilities {
        Capabilities(self.0 & !(1 << capability as u8))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(bits: impl Iterator<Item = u8>) -> Capabilities {
        Capabilities(bits.map(|bit| 1 << bit).sum())
    }

    #[test]
    fn only_releases_before_the_previous_one_are_outdated() {
        let of_0_2_0 = || (0..=20).filter(|&bit| bit != 11);
        let of_0_3_0 = of(of_0_2_0().chain([21, 23, 25, 27]).chain(33..=41));
        assert_eq!(of_0_3_0, Capabilities::PREVIOUS);
        let least =
            of_0_3_0.without(Capability::LayoutTogether).without(Capability::DocumentsAllowed);
        assert!(!least.is_outdated() && of(of_0_2_0()).is_outdated());
    }
}
