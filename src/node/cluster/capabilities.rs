//! The optional features that a node announces in the link handshake, so that releases can be mixed
//! in one cluster.

/// A feature that a peer may lack. The value is its bit in the handshake, and never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Capability {
    /// GC watermarks.
    GcWatermarks = 0,
    /// Transactions: several records that form one change.
    Txns = 1,
    /// More than one database.
    Databases = 2,
    /// A single coordinator for all vnodes ([`kvorum_ring::layout`]). Depends on the node's
    /// settings, not only on its release.
    LayoutTogether = 3,
    /// Large records sent in fragments, and acknowledgements that skip them.
    LargeRecords = 4,
    /// Flush markers.
    FlushMarkers = 5,
    /// Cluster-wide pub/sub.
    PubSub = 6,
    /// Stepping back for a returning coordinator ([`kvorum_coordinator::handover`]).
    Handover = 7,
    /// Groups of level `linear`.
    Linear = 8,
    /// Dependent records, requests for their entries, states in parts, and streams.
    PartialValues = 9,
    /// ACL users, in the metadata group and in scripts.
    Users = 10,
    /// Requests for its part of `KV.REPORT`.
    Reports = 12,
    /// [Author watermarks](kvorum_causality::watermark).
    AuthorWatermarks = 13,
    /// Reports of a full disk within a `linear` group.
    LinearDiskFull = 14,
    /// Changes of the users as deltas.
    UserDeltas = 15,
    /// Several files of a `linear` group's copy in one message.
    LinearFileBatches = 16,
    /// Requests for its part of a backup.
    Backups = 17,
    /// Regions in the topology.
    Regions = 18,
    /// Requests across shards, and `linear` keyspaces of several groups.
    Shards = 19,
    /// Eviction for a peer that asks for it in its heartbeats.
    PeerEviction = 20,
    /// [Drawn actors](kvorum_base::id), the [lineage](kvorum_membership::lineage), and resume points.
    Lineage = 21,
    /// [Region handover](kvorum_coordinator::region_handover), and catch-ups between regions.
    RegionHandover = 23,
    /// The state of the disk in heartbeats.
    DiskStalls = 25,
    /// Multi-key commands that are forwarded whole, and barriers between exchanges and streams.
    MultiKey = 27,
    /// Reports of the commands that a forwarded script was denied.
    ScriptDenials = 33,
    /// Reports of reads to the node that evicts their keys.
    ReadReports = 34,
    /// Heartbeats that say that a long command delays the sender.
    BusyReports = 35,
    /// Heartbeats as changes of the previous one.
    GossipDeltas = 36,
    /// Replies that travel with their write's record, and delayed acknowledgements.
    EarlyReplies = 37,
    /// [Sessions and receipts](kvorum_linear::receipts) in `linear` groups, and pinned arguments.
    Receipts = 38,
    /// JSON documents.
    Documents = 39,
    /// The cluster [takes them](crate::document_gate). Depends on the node's state.
    DocumentsAllowed = 40,
    /// [Notices of served pops](crate::request::served_pops).
    ServedPops = 41,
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
}

/// A set of up to 64 capabilities. Bits that this release does not know have no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Capabilities(pub(crate) u64);

impl Capabilities {
    /// All that this release implements.
    pub(crate) const SUPPORTED: Capabilities = Capabilities::of(&[
        Capability::GcWatermarks,
        Capability::Txns,
        Capability::MultiKey,
        Capability::Databases,
        Capability::LayoutTogether,
        Capability::LargeRecords,
        Capability::FlushMarkers,
        Capability::PubSub,
        Capability::Handover,
        Capability::Linear,
        Capability::LinearDiskFull,
        Capability::DiskStalls,
        Capability::LinearFileBatches,
        Capability::PartialValues,
        Capability::Users,
        Capability::UserDeltas,
        Capability::ScriptDenials,
        Capability::Reports,
        Capability::AuthorWatermarks,
        Capability::Lineage,
        Capability::Backups,
        Capability::Regions,
        Capability::RegionHandover,
        Capability::Shards,
        Capability::PeerEviction,
        Capability::ExpiryProofs,
        Capability::MemberSettings,
        Capability::ReadReports,
        Capability::BusyReports,
        Capability::MajorityTime,
        Capability::GossipDeltas,
        Capability::EarlyReplies,
        Capability::Receipts,
        Capability::Documents,
        Capability::DocumentsAllowed,
        Capability::ServedPops,
        Capability::Histories,
        Capability::Polls,
    ]);

    /// What is assumed of a peer until its first handshake.
    pub(crate) const ASSUMED: Capabilities =
        Capabilities::of(&[Capability::Databases, Capability::MultiKey]);

    /// The same for a node that starts, and may remember that all members kept receipts.
    pub(crate) fn assumed_at_start(had_receipts: bool) -> Capabilities {
        Capabilities(Self::ASSUMED.0 | u64::from(had_receipts) << Capability::Receipts as u8)
    }

    const fn of(list: &[Capability]) -> Capabilities {
        match list {
            [] => Capabilities(0),
            [first, rest @ ..] => Capabilities(1 << *first as u8 | Capabilities::of(rest).0),
        }
    }

    pub(crate) const fn has(self, capability: Capability) -> bool {
        self.0 >> capability as u8 & 1 != 0
    }

    pub(crate) const fn without(self, capability: Capability) -> Capabilities {
        Capabilities(self.0 & !(1 << capability as u8))
    }
}
