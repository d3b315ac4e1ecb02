//! The slot map shown to Redis Cluster clients: CLUSTER SLOTS, SHARDS, NODES and INFO.
//!
//! Those clients expect masters and replicas. Here any node serves any key, so the map only tells
//! them where a request needs no forwarding: the "master" of a slot is its *current* coordinator,
//! or its likely successor as soon as the link to it is lost. At level `linear` it is the group's
//! leader.
//!
//! If one node coordinates all slots, the others appear as its replicas. Otherwise every node is a
//! master and no replicas are shown, although each node has copies of other nodes' slots.
//!
//! Invariants: every slot is in exactly one range, and the ranges are in slot order. A node has the
//! same role in all ranges and all replies.

use std::fmt::Write;
use std::net::IpAddr;
use std::ops::Range;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_coordinator::reachability::Reachability;
use kvorum_node::cluster::advertised_address::{ClientAddresses, MemberPorts};
use kvorum_resp::value::RespValue;
use kvorum_ring::member::{Address, Member};
use kvorum_ring::slot::slots_of;
use kvorum_ring::topology::Topology;

/// Adjacent slots with the same replicas and coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SlotRange {
    /// The slots.
    pub(crate) slots: Range<u16>,
    /// The master, then its replicas in order of preference.
    pub(crate) nodes: Vec<NodeId>,
    /// Whether there is a coordinator. If not, the first node is the preferred one that could
    /// serve.
    pub(crate) is_served: bool,
}

/// What determines the addresses shown to one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ClientViewpoint<'a> {
    /// The node that the client is connected to.
    pub(crate) local_node: NodeId,
    /// The address that the client connected to.
    pub(crate) local_ip: IpAddr,
    /// That node's `--announce-host`, if set.
    pub(crate) announced: Option<&'a str>,
    /// The members' client addresses, where they differ from the peer addresses.
    pub(crate) client_addresses: &'a ClientAddresses,
    /// The members' additional ports, if the client uses TLS.
    pub(crate) tls_ports: Option<&'a MemberPorts>,
}

impl ClientViewpoint<'_> {
    /// The address of `member` for this client. A member with a loopback address runs on this
    /// node's machine, so a remote client is given the address that it connected to.
    pub(crate) fn address_of(&self, member: &Member) -> Address {
        let tls_port = self.tls_ports.and_then(|ports| Some(ports.get(&member.node)?.tls));
        let port_or = |plain| tls_port.filter(|port| *port != 0).unwrap_or(plain);
        if let Some(address) = self.client_addresses.get(&member.node) {
            return Address { host: address.host.clone(), port: port_or(address.port) };
        }
        let host = match self.announced {
            Some(host) if member.node == self.local_node => host.to_owned(),
            _ if is_loopback(&member.host) && !self.local_ip.is_loopback() => {
                self.local_ip.to_string()
            }
            _ => member.host.clone(),
        };
        Address { host, port: port_or(member.client_port) }
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// A snapshot of the slot ranges and their nodes, as shown to one client.
pub(crate) struct SlotMap<'a> {
    topology: &'a Topology,
    viewpoint: ClientViewpoint<'a>,
    /// The reachability of each member, in member order.
    reachability: Vec<Reachability>,
    /// The master of all slots, if there is only one.
    sole_master: Option<NodeId>,
    ranges: Vec<SlotRange>,
}

impl<'a> SlotMap<'a> {
    /// Builds the map from this node's view of coordinators and reachability. `order` gives a
    /// vnode's replicas in coordinator order. A `master` is shown in place of all coordinators.
    pub(crate) fn new(
        topology: &'a Topology,
        viewpoint: ClientViewpoint<'a>,
        master: Option<NodeId>,
        order: impl Fn(VnodeId) -> Vec<NodeId>,
        coordinator: impl Fn(VnodeId) -> Option<NodeId>,
        reachability: impl Fn(NodeId) -> Reachability,
    ) -> SlotMap<'a> {
        // The callbacks may already use a newer topology.
        let is_known = |node: &NodeId| topology.member(*node).is_some();
        let (mut ranges, mut replicas) = (Vec::<SlotRange>::new(), Vec::new());
        for vnode in (0..topology.main_vnodes()).map(VnodeId) {
            let (slots, order) = (slots_of(vnode, topology.main_vnodes()), order(vnode));
            let coordinator = coordinator(vnode).filter(is_known);
            // Some clients read the map only once, as soon as their connection to a master breaks.
            let candidates = master.iter().chain(&coordinator).chain(&order).copied();
            let first = candidates
                .filter(is_known)
                .min_by_key(|&node| !reachability(node).is_quorum_eligible());
            let (nodes, is_served) = (Vec::from_iter(first), coordinator.is_some());
            for node in order.into_iter().filter(is_known) {
                if !replicas.contains(&node) {
                    replicas.push(node);
                }
            }
            match ranges.last_mut() {
                Some(run) if run.nodes == nodes && run.is_served == is_served => {
                    run.slots.end = slots.end
                }
                _ => ranges.push(SlotRange { slots, nodes, is_served }),
            }
        }
        let first = ranges.first().and_then(|run| run.nodes.first().copied());
        let sole_master = first.filter(|first| ranges.iter().all(|run| run.nodes == [*first]));
        if let Some(master) = sole_master {
            replicas.retain(|&node| node != master);
            ranges.iter_mut().for_each(|run| run.nodes.extend(&replicas));
        }
        let reachability =
            topology.members().iter().map(|member| reachability(member.node)).collect();
        SlotMap { topology, viewpoint, reachability, sole_master, ranges }
    }

    fn members(&self) -> impl Iterator<Item = (&Member, Reachability)> {
        self.topology.members().iter().zip(self.reachability.iter().copied())
    }

    fn member(&self, node: NodeId) -> (&Member, Reachability) {
        self.members().find(|(member, _)| member.node == node).expect("replicas are members")
    }

    /// The merged slot ranges that `node` coordinates.
    fn slots_of(&self, node: NodeId) -> Vec<Range<u16>> {
        let mut ranges: Vec<Range<u16>> = Vec::new();
        for run in self.ranges.iter().filter(|run| run.nodes.first() == Some(&node)) {
            match ranges.last_mut() {
                Some(range) if range.end == run.slots.start => range.end = run.slots.end,
                _ => ranges.push(run.slots.clone()),
            }
        }
        ranges
    }

    /// The master of `node`, if that is shown as a replica. Beside a sole master that includes the
    /// members without a copy: clients would count all keys again on a master without slots.
    fn master_of(&self, node: NodeId) -> Option<NodeId> {
        self.sole_master.filter(|&master| master != node)
    }

    /// `CLUSTER REPLICAS`: one line for each replica of `node`.
    pub(crate) fn replicas_of(&self, node: NodeId) -> Vec<String> {
        let is_its =
            |(member, _): &(&Member, Reachability)| self.master_of(member.node) == Some(node);
        self.members().filter(is_its).map(|(member, reach)| self.line(member, reach)).collect()
    }

    /// `CLUSTER NODES`.
    pub(crate) fn nodes_text(&self) -> String {
        let lines = self.members().map(|(member, reach)| self.line(member, reach) + "\n");
        lines.collect()
    }

    fn line(&self, member: &Member, reach: Reachability) -> String {
        let Member { node, peer_port, .. } = member;
        let Address { host, port } = self.viewpoint.address_of(member);
        let (id, epoch) = (self.topology.redis_id(*node), self.topology.epoch().0);
        let myself = if *node == self.viewpoint.local_node { "myself," } else { "" };
        let (fail, link) = match reach {
            Reachability::Down => (",fail", "disconnected"),
            Reachability::Reconnecting => (",fail?", "disconnected"),
            Reachability::Up | Reachability::Recovering | Reachability::LastResort => {
                ("", "connected")
            }
        };
        let (role, master) = match self.master_of(*node) {
            Some(master) => ("slave", self.topology.redis_id(master)),
            None => ("master", "-".to_owned()),
        };
        let mut text = format!(
            "{id} {host}:{port}@{peer_port} {myself}{role}{fail} {master} 0 0 {epoch} {link}"
        );
        for Range { start, end } in self.slots_of(*node) {
            // Writing to a string cannot fail.
            let _ = match end - start {
                1 => write!(text, " {start}"),
                _ => write!(text, " {start}-{}", end - 1),
            };
        }
        text
    }

    /// `CLUSTER INFO`, given the numbers of messages sent to and received from peers.
    pub(crate) fn summary_text(&self, sent: u64, received: u64) -> String {
        let served = |run: &&SlotRange| run.is_served;
        let ok: u32 = self.ranges.iter().filter(served).map(|run| run.slots.len() as u32).sum();
        let all: u32 = self.ranges.iter().map(|run| run.slots.len() as u32).sum();
        let masters = self.members().filter(|(one, _)| !self.slots_of(one.node).is_empty()).count();
        let state = if ok == all { "ok" } else { "fail" };
        let epoch = self.topology.epoch().0;
        format!(
            "cluster_state:{state}\r\n\
             cluster_slots_assigned:{all}\r\n\
             cluster_slots_ok:{ok}\r\n\
             cluster_slots_pfail:0\r\n\
             cluster_slots_fail:{}\r\n\
             cluster_known_nodes:{}\r\n\
             cluster_size:{masters}\r\n\
             cluster_current_epoch:{epoch}\r\n\
             cluster_my_epoch:{epoch}\r\n\
             cluster_stats_messages_sent:{sent}\r\n\
             cluster_stats_messages_received:{received}\r\n\
             total_cluster_links_buffer_limit_exceeded:0\r\n",
            all - ok,
            self.topology.members().len(),
        )
    }

    /// `CLUSTER SLOTS`: for each range the master, then the reachable replicas.
    pub(crate) fn slots(&self) -> RespValue {
        RespValue::array(self.ranges.iter().map(|run| {
            let reachable = |&(index, (_, reach)): &(usize, (&Member, Reachability))| {
                index == 0 || reach != Reachability::Down
            };
            let nodes = run.nodes.iter().map(|&node| self.member(node)).enumerate();
            let nodes = nodes.filter(reachable).map(|(_, (member, _))| self.address(member));
            RespValue::Array(range(&run.slots).into_iter().chain(nodes).collect())
        }))
    }

    fn address(&self, member: &Member) -> RespValue {
        let Address { host, port } = self.viewpoint.address_of(member);
        RespValue::array([
            RespValue::bulk(host),
            RespValue::Integer(i64::from(port)),
            RespValue::bulk(self.topology.redis_id(member.node)),
            // Additional endpoint metadata; there is none.
            RespValue::Map(Vec::new()),
        ])
    }

    /// `CLUSTER SHARDS`: each master with its slots and replicas.
    pub(crate) fn shards(&self) -> RespValue {
        let nodes = || self.members().map(|(member, _)| member.node);
        RespValue::array(nodes().filter(|&node| self.master_of(node).is_none()).map(|master| {
            let replicas = nodes().filter(|&node| self.master_of(node) == Some(master));
            let replicas = replicas.map(|node| self.shard_node(node, "replica"));
            let shard = [self.shard_node(master, "master")].into_iter().chain(replicas);
            RespValue::Map(vec![
                (
                    RespValue::bulk("slots"),
                    RespValue::Array(self.slots_of(master).iter().flat_map(range).collect()),
                ),
                (RespValue::bulk("nodes"), RespValue::array(shard)),
            ])
        }))
    }

    fn shard_node(&self, node: NodeId, role: &'static str) -> RespValue {
        let (member, reach) = self.member(node);
        let health = match reach {
            Reachability::Up | Reachability::LastResort => "online",
            Reachability::Recovering => "loading",
            Reachability::Down | Reachability::Reconnecting => "fail",
        };
        let Address { host, port } = self.viewpoint.address_of(member);
        let rows = [
            ("id", RespValue::bulk(self.topology.redis_id(node))),
            (
                if self.viewpoint.tls_ports.is_some() { "tls-port" } else { "port" },
                RespValue::Integer(i64::from(port)),
            ),
            ("ip", RespValue::bulk(host.clone())),
            ("endpoint", RespValue::bulk(host)),
            ("role", RespValue::bulk(role)),
            ("replication-offset", RespValue::Integer(replication_offset(self.topology))),
            ("health", RespValue::bulk(health)),
        ];
        RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).into())
    }
}

/// The replication offset that every member reports. There is no single stream to measure, but
/// clients take a replica at offset 0 for one that has no data yet, and do not read from it.
pub(crate) fn replication_offset(topology: &Topology) -> i64 {
    i64::from(topology.members().len() > 1)
}

/// The first and the last slot.
fn range(slots: &Range<u16>) -> [RespValue; 2] {
    [RespValue::Integer(i64::from(slots.start)), RespValue::Integer(i64::from(slots.end - 1))]
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use kvorum_resp::reply::Reply;
    use kvorum_resp::value;

    use super::*;
    use kvorum_resp::reply::Protocol;
    use kvorum_ring::contract::Contract;

    const ME: NodeId = NodeId(1);
    static NOWHERE: ClientAddresses = ClientAddresses::new();
    const FROM: ClientViewpoint<'_> = ClientViewpoint {
        local_node: ME,
        local_ip: IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)),
        announced: None,
        client_addresses: &NOWHERE,
        tls_ports: None,
    };

    fn topology(members: u16, vnodes: u16) -> Topology {
        let members = (1..=members)
            .map(|node| {
                let mut member = Member::new(NodeId(node), format!("10.0.0.{node}"), 6379);
                member.peer_port = 16379;
                member
            })
            .collect();
        Topology::from_members("test", members, vnodes, Contract::default()).expect("a topology")
    }

    /// The slot map when the nodes in `down` are down.
    fn slot_map<'a>(topology: &'a Topology, down: &'a [NodeId]) -> SlotMap<'a> {
        slot_map_under(None, topology, down)
    }

    fn slot_map_under<'a>(
        master: Option<NodeId>,
        topology: &'a Topology,
        down: &'a [NodeId],
    ) -> SlotMap<'a> {
        let reach = |node| if down.contains(&node) { Reachability::Down } else { Reachability::Up };
        let first = |vnode| {
            topology.replicas(vnode).iter().copied().find(|&node| reach(node) == Reachability::Up)
        };
        let order = |vnode| topology.replicas(vnode).to_vec();
        SlotMap::new(topology, FROM, master, order, first, reach)
    }

    fn written(protocol: Protocol, write: impl Fn(&mut Reply)) -> String {
        let mut out = Reply::new(protocol);
        write(&mut out);
        String::from_utf8(out.bytes.to_vec()).expect("UTF-8").replace("\r\n", " ")
    }

    #[test]
    fn single_node_has_one_range() {
        let topology = topology(1, 256);
        let map = slot_map(&topology, &[]);
        let id = topology.redis_id(ME);
        let line = format!("{id} 10.0.0.1:6379@16379 myself,master - 0 0 1 connected 0-16383\n");
        assert_eq!(map.nodes_text(), line);
        let [two, three] = [Protocol::Resp2, Protocol::Resp3]
            .map(|p| written(p, |out| value::encode(&map.slots(), out)));
        let slots = format!("*1 *3 :0 :16383 *4 $8 10.0.0.1 :6379 $40 {id}");
        assert_eq!((two, three), (format!("{slots} *0 "), format!("{slots} %0 ")));
        let shards = written(Protocol::Resp3, |out| value::encode(&map.shards(), out));
        assert_eq!(
            shards,
            format!(
                "*1 %2 $5 slots *2 :0 :16383 $5 nodes *1 %7 $2 id $40 {id} $4 port :6379 \
                 $2 ip $8 10.0.0.1 $8 endpoint $8 10.0.0.1 $4 role $6 master \
                 $18 replication-offset :0 $6 health $6 online "
            )
        );
    }

    #[test]
    fn clients_get_addresses_that_they_can_reach() {
        let member = |node, host: &str| Member::new(NodeId(node), host, 6379);
        let outside = FROM;
        let inside = ClientViewpoint { local_ip: Ipv4Addr::LOCALHOST.into(), ..FROM };
        let announced = ClientViewpoint { announced: Some("cache.example"), ..FROM };
        let port = |host: &str, port| Address { host: host.to_owned(), port };
        let clients_at = [(NodeId(1), port("nat", 1)), (NodeId(2), port("nat", 2))].into();
        let translated = ClientViewpoint { client_addresses: &clients_at, ..announced };
        for (viewpoint, node, host, found) in [
            (outside, 1, "127.0.0.1", "10.0.0.1"),
            (outside, 2, "localhost", "10.0.0.1"),
            (outside, 1, "10.0.0.7", "10.0.0.7"),
            (outside, 2, "db-2", "db-2"),
            (inside, 1, "127.0.0.1", "127.0.0.1"),
            (inside, 2, "10.0.0.2", "10.0.0.2"),
            (announced, 1, "127.0.0.1", "cache.example"),
            (announced, 2, "10.0.0.2", "10.0.0.2"),
            (translated, 3, "10.0.0.3", "10.0.0.3"),
        ] {
            let address = viewpoint.address_of(&member(node, host));
            assert_eq!(address, port(found, 6379), "{viewpoint:?} {node} {host}");
        }
        for node in [1, 2] {
            let address = translated.address_of(&member(node, "127.0.0.1"));
            assert_eq!(address, port("nat", node));
        }
    }

    #[test]
    fn ranges_cover_every_slot_and_follow_the_coordinator() {
        let topology = topology(5, 64);
        for down in [&[][..], &[NodeId(2)], &[NodeId(2), NodeId(4)]] {
            let map = slot_map(&topology, down);
            let mut next = 0;
            for run in &map.ranges {
                assert_eq!(run.slots.start, next);
                next = run.slots.end;
                assert!(run.is_served && !down.contains(&run.nodes[0]));
                let mut replicas = topology.replicas(VnodeId(run.slots.start / 256)).iter();
                assert_eq!(run.nodes, [*replicas.find(|node| !down.contains(node)).unwrap()]);
            }
            assert_eq!(next, 16_384);
            let shown: u32 = (1..=5)
                .flat_map(|node| map.slots_of(NodeId(node)))
                .map(|range| range.len() as u32)
                .sum();
            assert_eq!(shown, 16_384);
        }
    }

    #[test]
    fn node_has_one_role_in_all_replies() {
        for (members, downs, master) in [1, 2, 3, 5].into_iter().flat_map(|members| {
            (0..members).flat_map(move |downs| [None, Some(ME)].map(|it| (members, downs, it)))
        }) {
            let topology = topology(members, 16);
            let down = Vec::from_iter((1..=members).rev().take(downs.into()).map(NodeId));
            let map = slot_map_under(master, &topology, &down);
            let shards = written(Protocol::Resp2, |out| value::encode(&map.shards(), out));
            for (node, line) in (1..).map(NodeId).zip(map.nodes_text().lines()) {
                let (id, is_master) = (topology.redis_id(node), line.contains("master"));
                let mut places =
                    map.ranges.iter().filter_map(|run| run.nodes.iter().position(|it| *it == node));
                assert!(places.all(|place| (place == 0) == is_master), "{line}");
                let [_, entry] = Vec::from_iter(shards.split(&id))[..] else { panic!("{shards}") };
                let role = entry.split("role ").nth(1).expect("a role");
                assert_eq!(role.starts_with("$6 master"), is_master, "{line}");
                assert!(master.is_none_or(|master| is_master == (node == master)), "{line}");
            }
        }
    }

    #[test]
    fn down_node_owns_no_slots_and_is_not_listed_as_replica() {
        let topology = topology(3, 16);
        let lost = NodeId(3);
        let down = [lost];
        let map = slot_map(&topology, &down);
        let nodes = map.nodes_text();
        let line = nodes.lines().last().expect("three lines");
        assert!(line.ends_with("master,fail - 0 0 1 disconnected"), "{line}");
        let slots = written(Protocol::Resp2, |out| value::encode(&map.slots(), out));
        assert!(!slots.contains(&topology.redis_id(lost)), "{slots}");
        let shards = written(Protocol::Resp2, |out| value::encode(&map.shards(), out));
        assert!(shards.contains("$6 health $4 fail"), "{shards}");
        assert!(map.summary_text(0, 0).starts_with("cluster_state:ok\r\n"));
    }

    #[test]
    fn coordinator_without_a_link_owns_no_slots_although_it_is_not_replaced_yet() {
        let topology = topology(3, 16);
        let reach =
            |node| if node == NodeId(2) { Reachability::Reconnecting } else { Reachability::Up };
        let order = |vnode| topology.replicas(vnode).to_vec();
        for has_leader in [true, false] {
            let first = |vnode| has_leader.then(|| order(vnode)[0]);
            let map = SlotMap::new(&topology, FROM, None, order, first, reach);
            assert_eq!(map.slots_of(NodeId(2)), []);
        }
    }

    #[test]
    fn unserved_slots_fail_the_cluster() {
        let topology = topology(4, 16);
        let down = [NodeId(2), NodeId(3), NodeId(4)];
        let map = slot_map(&topology, &down);
        let text = map.summary_text(7, 8);
        let field = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or_default().trim_start_matches(':').to_owned()
        };
        let number = |name| field(name).parse::<u32>().expect(name);
        assert_eq!(field("cluster_state"), "fail");
        assert_eq!(number("cluster_slots_ok") + number("cluster_slots_fail"), 16_384);
        assert!(number("cluster_slots_fail") > 0);
        assert_eq!(field("cluster_known_nodes"), "4");
        assert_eq!(field("cluster_stats_messages_received"), "8");
    }
}
