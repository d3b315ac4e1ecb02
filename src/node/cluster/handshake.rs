//! The node-level payload of the link handshake.

use crate::base::id::Boot;
use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::membership::incarnation::{Incarnation, IncarnationTable};
use crate::ring::member::Address;
use crate::ring::topology::{Epoch, decode_text};

use super::config_fingerprint::ConfigFingerprint;

/// The state and capabilities that each node sends when a link starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::node) struct HandshakeInfo {
    /// The sender's incarnation.
    pub(in crate::node) incarnation: Incarnation,
    /// The run id of the sender's process, which identifies its replication stream.
    pub(in crate::node) run: u64,
    /// The receiver's run id whose stream the sender knows (0 for none), and the position up to
    /// which it has stored that stream.
    pub(in crate::node) known_run: u64,
    pub(in crate::node) stream_position: u64,
    /// Whether the sender may have lost data, or does not persist what it receives.
    pub(in crate::node) is_lossy: bool,
    /// The hash of its vnode placement ([`crate::ring::topology::Topology::placement_hash`]).
    pub(in crate::node) placement_hash: u64,
    /// The incarnations that it has recorded for all nodes, including the receiver.
    pub(in crate::node) incarnations: IncarnationTable,
    /// The settings that must match on every node; `None` from the first release.
    pub(in crate::node) fingerprint: Option<ConfigFingerprint>,
    /// Whether it supports GC watermarks. Earlier releases send nothing after the fingerprint.
    pub(in crate::node) has_gc_watermarks: bool,
    /// Whether it supports transactions: several records that form one change.
    pub(in crate::node) has_txns: bool,
    /// Whether it supports more than one database.
    pub(in crate::node) has_databases: bool,
    /// Whether it allows a single coordinator for all vnodes ([`crate::ring::layout`]).
    pub(in crate::node) allows_together: bool,
    /// Whether it supports large records sent in fragments, and acknowledgements that skip them.
    pub(in crate::node) has_large_records: bool,
    /// Whether it supports flush markers: see [`crate::storage::store::flush_marker`].
    pub(in crate::node) has_flush_markers: bool,
    /// Whether it supports cluster-wide pub/sub.
    pub(in crate::node) has_pubsub: bool,
    /// Whether it steps back for a returning coordinator (`coordinator::handover`).
    pub(in crate::node) has_handover: bool,
    /// Whether it has declared the receiver dead and is itself quorum-eligible.
    pub(in crate::node) has_replaced_peer: bool,
    /// The epoch of its topology; 0 from an earlier release, whose topology never changes.
    pub(in crate::node) epoch: Epoch,
    /// Its fenced epoch (`super::epoch_fence`).
    pub(in crate::node) fenced: Epoch,
    /// Its advertised client address, if that differs from its peer address.
    pub(in crate::node) client_address: Option<Address>,
}

/// Capability bits, encoded after the fingerprint.
const CAP_GC_WATERMARKS: u8 = 1;
const CAP_TXNS: u8 = 2;
const CAP_DATABASES: u8 = 4;
const CAP_ALLOWS_TOGETHER: u8 = 8;
const CAP_LARGE_RECORDS: u8 = 16;
const CAP_FLUSH_MARKERS: u8 = 32;
const CAP_PUBSUB: u8 = 64;
const CAP_HANDOVER: u8 = 128;

impl HandshakeInfo {
    pub(in crate::node) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128);
        bytes.put_u32(self.incarnation.start);
        bytes.put_u16(self.incarnation.boot.0);
        bytes.put_u64(self.incarnation.nonce);
        bytes.put_u64(self.run);
        bytes.put_u64(self.known_run);
        bytes.put_u64(self.stream_position);
        bytes.put_u8(u8::from(self.is_lossy));
        bytes.put_u64(self.placement_hash);
        self.incarnations.encode(&mut bytes);
        if let Some(fingerprint) = &self.fingerprint {
            fingerprint.encode(&mut bytes);
            let bits = [
                (self.has_gc_watermarks, CAP_GC_WATERMARKS),
                (self.has_txns, CAP_TXNS),
                (self.has_databases, CAP_DATABASES),
                (self.allows_together, CAP_ALLOWS_TOGETHER),
                (self.has_large_records, CAP_LARGE_RECORDS),
                (self.has_flush_markers, CAP_FLUSH_MARKERS),
                (self.has_pubsub, CAP_PUBSUB),
                (self.has_handover, CAP_HANDOVER),
            ];
            let capabilities = bits.iter().filter(|(has, _)| *has).map(|(_, bit)| bit).sum();
            bytes.put_u8(capabilities);
            bytes.put_u8(u8::from(self.has_replaced_peer));
            bytes.put_u64(self.epoch.0);
            bytes.put_u64(self.fenced.0);
            let client_address = self.client_address.as_ref().map(|at| (at.host.as_str(), at.port));
            let (host, port) = client_address.unwrap_or_default();
            bytes.put_bytes(host.as_bytes());
            bytes.put_u16(port);
        }
        bytes
    }

    pub(in crate::node) fn decode(bytes: &[u8]) -> Result<HandshakeInfo, WireError> {
        let mut at = Cursor::new(bytes);
        let mut handshake = HandshakeInfo {
            incarnation: Incarnation { start: at.u32()?, boot: Boot(at.u16()?), nonce: at.u64()? },
            run: at.u64()?,
            known_run: at.u64()?,
            stream_position: at.u64()?,
            is_lossy: at.u8()? != 0,
            placement_hash: at.u64()?,
            incarnations: IncarnationTable::decode(&mut at)?,
            fingerprint: ConfigFingerprint::decode(&mut at)?,
            has_gc_watermarks: false,
            has_txns: false,
            has_databases: false,
            allows_together: false,
            has_large_records: false,
            has_flush_markers: false,
            has_pubsub: false,
            has_handover: false,
            has_replaced_peer: false,
            epoch: Epoch(0),
            fenced: Epoch(0),
            client_address: None,
        };
        let capabilities = if at.is_empty() { 0 } else { at.u8()? };
        handshake.has_replaced_peer = !at.is_empty() && at.u8()? != 0;
        if !at.is_empty() {
            (handshake.epoch, handshake.fenced) = (Epoch(at.u64()?), Epoch(at.u64()?));
        }
        if !at.is_empty() {
            let client_address = Address { host: decode_text(&mut at)?, port: at.u16()? };
            handshake.client_address = Some(client_address).filter(|at| !at.host.is_empty());
        }
        // The host appears in client replies whose fields are separated by spaces and commas.
        let is_token =
            |at: &Address| at.host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
        if !handshake.client_address.as_ref().is_none_or(is_token) {
            return Err(WireError::Malformed("address for clients"));
        }
        (handshake.has_gc_watermarks, handshake.has_txns) =
            (capabilities & CAP_GC_WATERMARKS != 0, capabilities & CAP_TXNS != 0);
        (handshake.has_databases, handshake.allows_together) =
            (capabilities & CAP_DATABASES != 0, capabilities & CAP_ALLOWS_TOGETHER != 0);
        handshake.has_large_records = capabilities & CAP_LARGE_RECORDS != 0;
        handshake.has_flush_markers = capabilities & CAP_FLUSH_MARKERS != 0;
        handshake.has_pubsub = capabilities & CAP_PUBSUB != 0;
        handshake.has_handover = capabilities & CAP_HANDOVER != 0;
        Ok(handshake)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::HashSeed;
    use crate::base::id::NodeId;
    use crate::peer::options::ClusterSecret;
    use crate::ring::contract::Contract;
    use crate::ring::member::Member;
    use crate::ring::topology::Topology;

    fn handshake() -> HandshakeInfo {
        HandshakeInfo {
            incarnation: Incarnation { start: 1, boot: Boot(2), nonce: 3 },
            run: 4,
            known_run: 5,
            stream_position: 6,
            is_lossy: true,
            placement_hash: 11,
            incarnations: IncarnationTable::from_iter([(
                NodeId(7),
                Incarnation { start: 8, boot: Boot(9), nonce: 10 },
            )]),
            fingerprint: None,
            has_gc_watermarks: false,
            has_txns: false,
            has_databases: false,
            allows_together: false,
            has_large_records: false,
            has_flush_markers: false,
            has_pubsub: false,
            has_handover: false,
            has_replaced_peer: false,
            epoch: Epoch(0),
            fenced: Epoch(0),
            client_address: None,
        }
    }

    #[test]
    fn handshake_extensions_are_optional_and_validated() {
        let (contract, member) = (Contract::default(), Member::new(NodeId(1), "h", 1));
        let topology = Topology::from_members("c", vec![member], 8, contract).unwrap();
        let secrets = [ClusterSecret(b"s".to_vec())];
        let fingerprint = ConfigFingerprint::new(
            &topology,
            [contract].into_iter().collect(),
            &secrets,
            HashSeed(7),
            1,
        );
        let client_address = |host: &str| Some(Address { host: host.to_owned(), port: 7 });
        let basic =
            HandshakeInfo { fingerprint: Some(fingerprint), epoch: Epoch(3), ..handshake() };
        let with_address =
            HandshakeInfo { client_address: client_address("cache.example"), ..basic.clone() };
        let bytes = with_address.encode();
        assert_eq!(HandshakeInfo::decode(&bytes), Ok(with_address));
        assert_eq!(HandshakeInfo::decode(&basic.encode()), Ok(basic.clone()));
        let of_earlier = &bytes[..bytes.len() - 1 - "cache.example".len() - 2];
        assert_eq!(HandshakeInfo::decode(of_earlier), Ok(basic.clone()));
        for host in ["a b", "a\r\nb", "a,b"] {
            let invalid = HandshakeInfo { client_address: client_address(host), ..basic.clone() };
            assert!(HandshakeInfo::decode(&invalid.encode()).is_err(), "{host:?}");
        }
    }

    #[test]
    fn handshake_round_trips_and_rejects_truncation() {
        let greeting = handshake();
        let bytes = greeting.encode();
        assert_eq!(HandshakeInfo::decode(&bytes), Ok(greeting));
        for cut in 0..bytes.len() {
            assert!(HandshakeInfo::decode(&bytes[..cut]).is_err());
        }
    }
}
