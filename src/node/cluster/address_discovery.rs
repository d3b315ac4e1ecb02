//! Address discovery. A machine or container may return with a new address without any topology
//! change: the member announces it to every peer that it finds, and they pass it on.
//!
//! ```text
//!  n3 returns at a new address ─ hello to n1: "I am at …" ─► n1: old address fails,
//!                              ◄─ "n2 has moved to …" ────   tries the new one
//!                                                            └─► verified: shown to clients
//! ```
//!
//! An announced address is only a hint. A member *has moved* once it has responded and
//! authenticated there.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_membership::history::HistoryClaim;
use kvorum_peer::address_book::AddressHint;
use kvorum_peer::identity::RemoteIdentity;
use kvorum_ring::member::{Address, Endpoints};
use kvorum_ring::topology::{Epoch, Topology, decode_text};
use kvorum_runtime::info;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::node_state::peer_addresses::{AddressChange, AddressChangeMap};

use super::Cluster;

/// Maximum bytes in a hello about third members; a handshake has little more space.
const OTHERS_SIZE_MAX: usize = 4 << 10;

/// The message that each node sends when a gossip connection opens.
///
/// ```text
///  epoch u64 │ lists receiver u8 │ own endpoints
///  found at: host s, port u16 (0: the configured address) │ moved v × (node u16, endpoints)
///  history, unless the sender runs an earlier release
///  endpoints: host s, clients u16, peers u16
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GossipHello {
    /// The epoch of the sender's topology.
    pub(crate) epoch: Epoch,
    /// Whether that topology lists the receiver.
    pub(crate) lists_receiver: bool,
    /// The sender's configured endpoints.
    pub(crate) own: Endpoints,
    /// The address at which it connected to the receiver, if that is not the configured one.
    pub(crate) found_at: Option<Address>,
    /// Members that have moved.
    pub(crate) moved: Vec<(NodeId, Endpoints)>,
    /// The history of its data directory.
    pub(crate) history: Option<HistoryClaim>,
}

fn put_endpoints(at: &Endpoints, out: &mut impl WireWrite) {
    out.put_bytes(at.host.as_bytes());
    out.put_u16(at.client_port);
    out.put_u16(at.peer_port);
}

fn read_endpoints(at: &mut Cursor<'_>) -> Result<Endpoints, WireError> {
    let (host, client_port, peer_port) = (decode_text(at)?, at.u16()?, at.u16()?);
    let read = Endpoints { host, client_port, peer_port };
    read.to_string().parse().map_err(|()| WireError::Malformed("whereabouts"))
}

impl GossipHello {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.epoch.0);
        out.put_u8(u8::from(self.lists_receiver));
        put_endpoints(&self.own, &mut out);
        let found_at = self.found_at.as_ref().map(|at| (at.host.as_str(), at.port));
        let (host, port) = found_at.unwrap_or_default();
        out.put_bytes(host.as_bytes());
        out.put_u16(port);
        out.put_varint(self.moved.len() as u64);
        for (node, at) in &self.moved {
            out.put_u16(node.0);
            put_endpoints(at, &mut out);
        }
        self.history.iter().for_each(|history| history.encode(&mut out));
        out
    }

    /// Ignores trailing bytes, which later builds may add.
    pub(crate) fn decode(bytes: &[u8]) -> Result<GossipHello, WireError> {
        let at = &mut Cursor::new(bytes);
        let (epoch, lists_receiver, own) = (Epoch(at.u64()?), at.u8()? != 0, read_endpoints(at)?);
        let found_at = Address { host: decode_text(at)?, port: at.u16()? };
        let found_at = match found_at.port {
            0 => None,
            _ => Some(found_at.to_string().parse().map_err(|()| WireError::Malformed("address"))?),
        };
        let count = at.varint()?;
        let moved = (0..count).map(|_| Ok((NodeId(at.u16()?), read_endpoints(at)?)));
        let moved = moved.collect::<Result<_, WireError>>()?;
        let history = (!at.is_empty()).then(|| HistoryClaim::decode(at)).transpose()?;
        Ok(GossipHello { epoch, lists_receiver, own, found_at, moved, history })
    }
}

#[derive(Debug, Default)]
struct KnownAddresses {
    /// The endpoints that each peer reports for itself.
    reported: BTreeMap<NodeId, Endpoints>,
    moved: AddressChangeMap,
}

/// The discovered addresses of members.
#[derive(Debug)]
pub(crate) struct AddressChanges {
    known: Mutex<KnownAddresses>,
    /// The number of address changes, and how many of them are persisted.
    count: AtomicU64,
    persisted: AtomicU64,
}

impl AddressChanges {
    /// Starts with the changes persisted by an earlier process.
    pub(super) fn new(moved: AddressChangeMap) -> AddressChanges {
        let known = Mutex::new(KnownAddresses { reported: BTreeMap::new(), moved });
        AddressChanges { known, count: AtomicU64::new(0), persisted: AtomicU64::new(0) }
    }

    /// The number of address changes so far.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }
}

/// Returns `topology` with the new address of each member that it still lists at its old one.
pub(super) fn apply_address_changes(
    topology: Topology,
    me: NodeId,
    moved: &AddressChangeMap,
) -> Topology {
    let is_old = |topology: &Topology, node: NodeId, from: &Endpoints| {
        node != me && topology.member(node).is_some_and(|member| member.endpoints() == *from)
    };
    moved.iter().fold(topology, |topology, (&node, AddressChange { from, to })| {
        if is_old(&topology, node, from) { topology.with_endpoints(node, to) } else { topology }
    })
}

/// This node's client address, if clients may know an older one.
pub(super) fn own_client_address(me: NodeId, moved: &AddressChangeMap) -> Option<Address> {
    let AddressChange { from, to } = moved.get(&me)?;
    (from.for_clients() != to.for_clients()).then(|| to.for_clients())
}

impl Cluster {
    /// Builds the hello for `to`. `at` is the address used, if it is not the configured one.
    pub(crate) fn gossip_hello(&self, to: NodeId, at: Option<&str>) -> GossipHello {
        let topology = self.topology();
        let own = topology.member(self.id).expect("a node knows itself").endpoints();
        let (mut size, mut moved) = (0, Vec::new());
        for (&node, AddressChange { to: at, .. }) in &self.address_changes.known.lock().moved {
            size += 8 + at.host.len();
            let is_third = topology.member(node).is_some() && ![self.id, to].contains(&node);
            if is_third && size <= OTHERS_SIZE_MAX {
                moved.push((node, at.clone()));
            }
        }
        let found_at = at.and_then(|at| at.parse().ok());
        let (epoch, lists_receiver) = (topology.epoch(), topology.member(to).is_some());
        let history = Some(self.histories.claim_to(to));
        GossipHello { epoch, lists_receiver, own, found_at, moved, history }
    }

    /// Handles the hello of `peer`; `from` is its source address if it opened the connection.
    /// Returns candidate addresses for it and other peers.
    pub(crate) fn on_gossip_hello(
        &self,
        peer: &RemoteIdentity,
        from: Option<IpAddr>,
        hello: GossipHello,
    ) -> Vec<AddressHint> {
        let GossipHello { own, found_at, moved, .. } = hello;
        let hint = |node, at: Endpoints, run_id| AddressHint {
            node,
            address: at.for_peers().to_string(),
            run_id,
        };
        let mut hints: Vec<AddressHint> = moved
            .into_iter()
            .filter(|(node, _)| *node != self.id)
            .map(|(node, at)| hint(node, at, None))
            .collect();
        // The peer may not know its own address, or may report an old one.
        let from = from.map(|from| from.to_canonical().to_string());
        let candidates =
            from.map(|host| Endpoints { host, ..own.clone() }).into_iter().chain([own.clone()]);
        hints.extend(candidates.map(|at| hint(peer.node, at, Some(peer.run_id))));
        let has_moved = {
            let mut known = self.address_changes.known.lock();
            known.reported.insert(peer.node, own);
            known.moved.get(&peer.node).map(|moved| moved.to.for_peers())
        };
        if let Some(at) = has_moved {
            // Its client port may have changed.
            self.record_address(peer.node, &at);
        }
        if let Some(at) = found_at {
            self.record_address(self.id, &at);
        }
        hints
    }

    /// Derives an address hint from the source address of a `peer` that sent no hello.
    pub(crate) fn hint_from_source(
        &self,
        peer: &RemoteIdentity,
        from: Option<IpAddr>,
    ) -> Option<AddressHint> {
        let (from, topology) = (from?.to_canonical(), self.topology());
        let port = topology.member(peer.node)?.peer_port;
        let address = Address { host: from.to_string(), port }.to_string();
        Some(AddressHint { node: peer.node, address, run_id: Some(peer.run_id) })
    }

    /// Records that `node` has responded to peers at `at`.
    pub(crate) fn record_address(&self, node: NodeId, at: &Address) {
        let mut known = self.address_changes.known.lock();
        let mut topology = self.topology.write();
        let Some(before) = topology.member(node).map(|member| member.endpoints()) else { return };
        let client_port =
            known.reported.get(&node).map_or(before.client_port, |reported| reported.client_port);
        let to = Endpoints { host: at.host.clone(), client_port, peer_port: at.port };
        if to == before {
            return;
        }
        info!(%node, from = %before, to = %to, "a member has moved");
        let from = known.moved.remove(&node).map_or(before, |moved| moved.from);
        *topology = Arc::new((**topology).clone().with_endpoints(node, &to));
        known.moved.insert(node, AddressChange { from, to });
        self.address_changes.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the address changes if any is not persisted yet. The caller must persist them.
    pub(crate) fn take_unpersisted_addresses(&self) -> Option<AddressChangeMap> {
        let count = self.address_changes.count();
        let has_changed = self.address_changes.persisted.swap(count, Ordering::AcqRel) != count;
        has_changed.then(|| {
            let mut known = self.address_changes.known.lock();
            let topology = self.topology();
            known.moved.retain(|node, _| topology.member(*node).is_some());
            known.moved.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;

    fn at(text: &str) -> Endpoints {
        text.parse().unwrap()
    }

    #[test]
    fn hello_round_trips_and_rejects_invalid_input() {
        let hello = GossipHello {
            epoch: Epoch(7),
            lists_receiver: true,
            own: at("10.0.0.3:6379@16379"),
            found_at: Some(Address { host: "::1".to_owned(), port: 9 }),
            moved: vec![(NodeId(2), at("b.example:1@2"))],
            history: None,
        };
        let bytes = hello.encode();
        assert_eq!(GossipHello::decode(&bytes), Ok(hello.clone()));
        for cut in 0..bytes.len() {
            assert!(GossipHello::decode(&bytes[..cut]).is_err());
        }
        let short = GossipHello { found_at: None, moved: vec![], ..hello.clone() };
        assert_eq!(GossipHello::decode(&short.encode()), Ok(short.clone()));
        let own = Endpoints { host: "a\r\nb".to_owned(), ..short.own.clone() };
        assert!(GossipHello::decode(&GossipHello { own, ..short }.encode()).is_err());
    }

    #[test]
    fn discovered_address_survives_restart_unless_reconfigured() {
        let members = |host: &str| {
            let member = |id| {
                let mut member = Member::new(NodeId(id), host, 6_379);
                member.peer_port = 16_379;
                member
            };
            let members = [1, 2].map(member).to_vec();
            Topology::from_members("t", members, 4, Contract::default()).unwrap()
        };
        let moved = AddressChange { from: at("old:6379@16379"), to: at("new:7001@17001") };
        let moved = AddressChangeMap::from([1, 2].map(|id| (NodeId(id), moved.clone())));
        let host = |topology: &Topology, id| topology.member(NodeId(id)).unwrap().host.clone();
        let old = apply_address_changes(members("old"), NodeId(1), &moved);
        assert_eq!(
            [host(&old, 1), host(&old, 2)],
            ["old", "new"],
            "a node keeps its own configured address"
        );
        assert_eq!(host(&apply_address_changes(members("told"), NodeId(1), &moved), 2), "told");
        let own = own_client_address(NodeId(1), &moved).map(|at| at.to_string());
        assert_eq!(own.as_deref(), Some("new:7001"));
        assert_eq!(own_client_address(NodeId(3), &moved), None);
    }
}
