//! The node-level payload of the link handshake.
//!
//! ```text
//!  | incarnation … incarnations | fingerprint | capabilities 0-7 u8 | replaced u8 |
//!  | epoch u64 | fenced u64 | client address | capabilities 8-63 varint, omitted if 0 |
//!  | listener ports | lineage | keyspaces | history |
//! ```
//!
//! Releases only append fields. A reader ignores what follows the fields that it knows, and takes
//! the default for those that are missing.

use kvorum_base::id::Boot;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_membership::history::HistoryClaim;
use kvorum_membership::incarnation::{Incarnation, IncarnationTable};
use kvorum_membership::lineage::Lineage;
use kvorum_ring::member::Address;
use kvorum_ring::topology::{Epoch, decode_text};

use super::advertised_address::ListenerPorts;
use super::capabilities::{Capabilities, Capability};
use super::config_fingerprint::ConfigFingerprint;
use super::keyspace_summary::KeyspaceSummary;

/// The state and capabilities that each node sends when a link starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HandshakeInfo {
    /// The sender's incarnation.
    pub(crate) incarnation: Incarnation,
    /// The run id of the sender's process, which identifies its replication stream.
    pub(crate) run: u64,
    /// The receiver's run id whose stream the sender knows (0 for none), and the position up to
    /// which it has stored that stream.
    pub(crate) known_run: u64,
    pub(crate) stream_position: u64,
    /// Whether the sender may have lost data, or does not persist what it receives.
    pub(crate) is_lossy: bool,
    /// The hash of its vnode placement ([`kvorum_ring::topology::Topology::placement_hash`]).
    pub(crate) placement_hash: u64,
    /// The incarnations that it has recorded for all nodes, including the receiver.
    pub(crate) incarnations: IncarnationTable,
    /// The settings that must match on every node; `None` from the first release.
    pub(crate) fingerprint: Option<ConfigFingerprint>,
    /// The optional features that it supports. A reader keeps those that it supports too.
    pub(crate) capabilities: Capabilities,
    /// Whether it has declared the receiver dead and is itself quorum-eligible.
    pub(crate) has_replaced_peer: bool,
    /// The epoch of its topology; 0 from an earlier release, whose topology never changes.
    pub(crate) epoch: Epoch,
    /// Its fenced epoch (`super::epoch_fence`).
    pub(crate) fenced: Epoch,
    /// Its advertised client address, if that differs from its peer address.
    pub(crate) client_address: Option<Address>,
    /// Its additional ports for clients; none from an earlier release.
    pub(crate) listener_ports: ListenerPorts,
    /// The lineage of its data directory; `None` from an earlier release.
    pub(crate) lineage: Option<Lineage>,
    /// Its keyspaces; sent with the lineage.
    pub(crate) keyspaces: KeyspaceSummary,
    /// The history of its data directory; `None` from an earlier release.
    pub(crate) history: Option<HistoryClaim>,
}

impl HandshakeInfo {
    pub(crate) fn encode(&self) -> Vec<u8> {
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
            bytes.put_u8(self.capabilities.0 as u8);
            bytes.put_u8(u8::from(self.has_replaced_peer));
            bytes.put_u64(self.epoch.0);
            bytes.put_u64(self.fenced.0);
            let client_address = self.client_address.as_ref().map(|at| (at.host.as_str(), at.port));
            let (host, port) = client_address.unwrap_or_default();
            bytes.put_bytes(host.as_bytes());
            bytes.put_u16(port);
            let later = self.capabilities.0 >> 8;
            let has_ports =
                self.listener_ports != ListenerPorts::default() || self.lineage.is_some();
            if later > 0 || has_ports {
                bytes.put_varint(later);
            }
            if has_ports {
                bytes.put_u16(self.listener_ports.sentinel);
                bytes.put_u16(self.listener_ports.replica);
                bytes.put_u16(self.listener_ports.tls);
                bytes.put_u8(u8::from(self.listener_ports.is_tls_only));
            }
            if let Some(lineage) = &self.lineage {
                lineage.encode(&mut bytes);
                self.keyspaces.encode(&mut bytes);
                self.history.iter().for_each(|history| history.encode(&mut bytes));
            }
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<HandshakeInfo, WireError> {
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
            capabilities: Capabilities::default(),
            has_replaced_peer: false,
            epoch: Epoch(0),
            fenced: Epoch(0),
            client_address: None,
            listener_ports: ListenerPorts::default(),
            lineage: None,
            keyspaces: KeyspaceSummary::default(),
            history: None,
        };
        if !at.is_empty() {
            handshake.capabilities.0 = at.u8()?.into();
        }
        handshake.has_replaced_peer = !at.is_empty() && at.u8()? != 0;
        if !at.is_empty() {
            (handshake.epoch, handshake.fenced) = (Epoch(at.u64()?), Epoch(at.u64()?));
        }
        if !at.is_empty() {
            let client_address = Address { host: decode_text(&mut at)?, port: at.u16()? };
            handshake.client_address = Some(client_address).filter(|at| !at.host.is_empty());
        }
        if !at.is_empty() {
            handshake.capabilities.0 |= at.varint()? << 8;
        }
        if !at.is_empty() {
            handshake.listener_ports = ListenerPorts {
                sentinel: at.u16()?,
                replica: at.u16()?,
                ..ListenerPorts::default()
            };
        }
        if !at.is_empty() {
            handshake.listener_ports.tls = at.u16()?;
            handshake.listener_ports.is_tls_only = at.u8()? != 0;
        }
        if !at.is_empty() {
            handshake.lineage = Some(Lineage::decode(&mut at)?);
            handshake.keyspaces = KeyspaceSummary::decode(&mut at)?;
        }
        handshake.capabilities.0 &= Capabilities::supported().0;
        if handshake.capabilities.has(Capability::Histories) {
            handshake.history = Some(HistoryClaim::decode(&mut at)?);
        }
        // The host appears in client replies whose fields are separated by spaces and commas.
        let is_token =
            |at: &Address| at.host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
        if !handshake.client_address.as_ref().is_none_or(is_token) {
            return Err(WireError::Malformed("address for clients"));
        }
        Ok(handshake)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::hash::HashSeed;
    use kvorum_base::id::NodeId;
    use kvorum_peer::options::ClusterSecret;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::Topology;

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
            capabilities: Capabilities::default(),
            has_replaced_peer: false,
            epoch: Epoch(0),
            fenced: Epoch(0),
            client_address: None,
            listener_ports: ListenerPorts::default(),
            lineage: None,
            keyspaces: KeyspaceSummary::default(),
            history: None,
        }
    }

    fn fingerprint() -> ConfigFingerprint {
        let (contract, member) = (Contract::default(), Member::new(NodeId(1), "h", 1));
        let topology = Topology::from_members("c", vec![member], 8, contract).unwrap();
        let secrets = [ClusterSecret(b"s".to_vec())];
        ConfigFingerprint::new(
            &topology,
            [contract].into_iter().collect(),
            &secrets,
            HashSeed(7),
            1,
        )
    }

    #[test]
    fn capabilities_keep_their_released_bits_and_later_ones_are_appended() {
        let with = |bits| HandshakeInfo {
            fingerprint: Some(fingerprint()),
            capabilities: Capabilities(bits),
            ..handshake()
        };
        let none = with(0).encode();
        // Followed by `has_replaced_peer`, two epochs and an empty address.
        let position = none.len() - (1 + 8 + 8 + 3) - 1;
        for bit in 0..8 {
            let mut bytes = none.clone();
            bytes[position] = 1 << bit;
            assert_eq!(with(1 << bit).encode(), bytes);
            assert_eq!(HandshakeInfo::decode(&bytes), Ok(with(1 << bit)));
        }
        for (later, known) in [(1 << 8, 1 << 8), (1 << 63, 0)] {
            let bytes = with(later).encode();
            assert!(bytes.starts_with(&none));
            assert_eq!(HandshakeInfo::decode(&bytes), Ok(with(known)));
        }
    }

    #[test]
    fn handshake_extensions_are_optional_and_validated() {
        let client_address = |host: &str| Some(Address { host: host.to_owned(), port: 7 });
        let basic =
            HandshakeInfo { fingerprint: Some(fingerprint()), epoch: Epoch(3), ..handshake() };
        let with_address =
            HandshakeInfo { client_address: client_address("cache.example"), ..basic.clone() };
        let bytes = with_address.encode();
        assert_eq!(HandshakeInfo::decode(&bytes), Ok(with_address));
        assert_eq!(HandshakeInfo::decode(&basic.encode()), Ok(basic.clone()));
        let listener_ports = ListenerPorts { sentinel: 1, replica: 2, tls: 3, is_tls_only: true };
        let with_ports = HandshakeInfo { listener_ports, ..basic.clone() };
        assert!(with_ports.encode().starts_with(&basic.encode()));
        assert_eq!(HandshakeInfo::decode(&with_ports.encode()), Ok(with_ports));
        let with_lineage = HandshakeInfo { lineage: Some(Lineage::default()), ..basic.clone() };
        assert_eq!(HandshakeInfo::decode(&with_lineage.encode()), Ok(with_lineage));
        let of_earlier = &bytes[..bytes.len() - 1 - "cache.example".len() - 2];
        assert_eq!(HandshakeInfo::decode(of_earlier), Ok(basic.clone()));
        for host in ["a b", "a\r\nb", "a,b"] {
            let invalid = HandshakeInfo { client_address: client_address(host), ..basic.clone() };
            assert!(HandshakeInfo::decode(&invalid.encode()).is_err(), "{host:?}");
        }
    }

    #[test]
    fn handshake_round_trips_and_rejects_truncation() {
        let info = handshake();
        let bytes = info.encode();
        assert_eq!(HandshakeInfo::decode(&bytes), Ok(info));
        for cut in 0..bytes.len() {
            assert!(HandshakeInfo::decode(&bytes[..cut]).is_err());
        }
    }
}
