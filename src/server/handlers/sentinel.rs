//! SENTINEL, and INFO and ROLE on the Sentinel port and the replica port.
//!
//! Every node is a Sentinel that names the current coordinator as the master. No election is
//! needed, and an outdated answer costs only a hop, because every node forwards requests.
//!
//! Invariant: the named master is a node that this node can reach now. Otherwise there is no
//! answer, and the client asks the next Sentinel.

use kvorum_base::id::NodeId;
use kvorum_command::spec::handler::Sentinel;
use kvorum_command::spec::parse::is_keyword;
use kvorum_node::cluster::advertised_address::ListenerPorts;
use kvorum_node::request::txn::script::REDIS_VERSION;
use kvorum_resp::reply::Reply;
use kvorum_ring::member::Address;

use crate::Server;
use crate::client_registry::ClientInfo;
use crate::identity::address_book::AddressBook;
use crate::identity::member_roles::MemberRoles;
use crate::identity::slot_map::replication_offset;
use crate::origin::ListenerRole;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;

/// One member as one client sees it.
#[derive(Debug)]
pub(super) struct MemberView {
    pub(super) node: NodeId,
    pub(super) id: String,
    is_up: bool,
    /// Where it serves as the master.
    pub(super) address: Address,
    /// Where it serves as a replica.
    pub(super) replica: Address,
    /// Where it serves as a Sentinel with the client's credentials, if anywhere.
    pub(super) sentinel: Option<Address>,
}

/// The cluster as one client sees it.
#[derive(Debug)]
pub(super) struct SentinelView {
    pub(super) name: String,
    local_node: NodeId,
    master: Option<NodeId>,
    members: Vec<MemberView>,
    epoch: u64,
    offset: i64,
}

/// The fields of one master, replica or Sentinel.
type InstanceFields = Vec<(&'static str, String)>;

impl SentinelView {
    pub(super) fn new(server: &Server, client: &ClientInfo, roles: &MemberRoles) -> SentinelView {
        let (cluster, addresses) = (&server.node.cluster, AddressBook::of(server));
        let (topology, viewpoint) = (cluster.topology(), addresses.viewpoint(client));
        let view = |&(node, is_up): &(NodeId, bool)| {
            let address = viewpoint.address_of(topology.member(node)?);
            let ListenerPorts { sentinel, replica, is_tls_only, .. } =
                addresses.ports.get(&node).copied().unwrap_or_default();
            let is_usable = is_tls_only == client.is_tls;
            let at = |port| {
                (port != 0 && is_usable).then(|| Address { host: address.host.clone(), port })
            };
            let sentinel = match client.role {
                ListenerRole::Sentinel => at(sentinel),
                ListenerRole::Client | ListenerRole::Replica => Some(address.clone()),
            };
            let replica = at(replica).unwrap_or_else(|| address.clone());
            Some(MemberView {
                node,
                id: topology.redis_id(node),
                is_up,
                address,
                replica,
                sentinel,
            })
        };
        SentinelView {
            name: server.settings().sentinel_master_name.clone(),
            local_node: cluster.id(),
            master: roles.master,
            members: roles.members.iter().filter_map(view).collect(),
            epoch: topology.epoch().0,
            offset: replication_offset(&topology),
        }
    }

    fn current(server: &Server, client: &ClientInfo) -> SentinelView {
        SentinelView::new(server, client, &MemberRoles::read(server))
    }

    pub(super) fn member(&self, node: NodeId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.node == node)
    }

    fn master(&self) -> Option<&MemberView> {
        self.member(self.master?)
    }

    /// The member to describe as the master, even if none can be named.
    pub(super) fn shown_master(&self) -> &MemberView {
        self.master().or(self.member(self.local_node)).unwrap_or(&self.members[0])
    }

    /// The other members. A single node is its own replica if it has a port for that.
    fn replicas(&self) -> impl Iterator<Item = &MemberView> {
        let master = self.shown_master().node;
        self.members.iter().filter(move |member| {
            member.node != master || self.members.len() == 1 && member.replica != member.address
        })
    }

    fn sentinels(&self) -> impl Iterator<Item = (&MemberView, &Address)> {
        let others = self.members.iter().filter(|member| member.node != self.local_node);
        others.filter_map(|member| Some((member, member.sentinel.as_ref()?)))
    }

    fn master_fields(&self) -> InstanceFields {
        let (master, is_up) = (self.shown_master(), self.master().is_some());
        let mut fields = instance(self.name.clone(), &master.address, master, "master", is_up);
        fields.extend(reported_role("master"));
        fields.extend([
            ("config-epoch", self.epoch.to_string()),
            ("num-slaves", self.replicas().count().to_string()),
            ("num-other-sentinels", self.sentinels().count().to_string()),
            ("quorum", "1".to_owned()),
            ("failover-timeout", "180000".to_owned()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        fields
    }

    fn replica_fields(&self, member: &MemberView) -> InstanceFields {
        let (address, master) = (&member.replica, &self.shown_master().address);
        let is_up = member.is_up && self.master().is_some();
        let mut fields = instance(address.to_string(), address, member, "slave", is_up);
        fields.extend(reported_role("slave"));
        fields.extend([
            ("master-link-down-time", "0".to_owned()),
            ("master-link-status", if is_up { "ok" } else { "err" }.to_owned()),
            ("master-host", master.host.clone()),
            ("master-port", master.port.to_string()),
            ("slave-priority", "100".to_owned()),
            ("slave-repl-offset", self.offset.to_string()),
            ("replica-announced", "1".to_owned()),
        ]);
        fields
    }
}

/// The fields that all kinds of instance have. Clients parse Sentinel's timers, which have no
/// meaning here, as numbers.
fn instance(
    name: String,
    address: &Address,
    member: &MemberView,
    kind: &str,
    is_up: bool,
) -> InstanceFields {
    let flags = if is_up { kind.to_owned() } else { format!("s_down,{kind},disconnected") };
    let mut fields = vec![
        ("name", name),
        ("ip", address.host.clone()),
        ("port", address.port.to_string()),
        ("runid", member.id.clone()),
        ("flags", flags),
    ];
    fields.extend(constants([
        ("link-pending-commands", "0"),
        ("link-refcount", "1"),
        ("last-ping-sent", "0"),
        ("last-ok-ping-reply", "0"),
        ("last-ping-reply", "0"),
        ("down-after-milliseconds", "30000"),
    ]));
    fields
}

fn constants<const N: usize>(fields: [(&'static str, &str); N]) -> [(&'static str, String); N] {
    fields.map(|(name, value)| (name, value.to_owned()))
}

fn reported_role(role: &str) -> [(&'static str, String); 3] {
    constants([("info-refresh", "0"), ("role-reported", role), ("role-reported-time", "0")])
}

fn sentinel_fields((member, address): (&MemberView, &Address)) -> InstanceFields {
    let mut fields = instance(member.id.clone(), address, member, "sentinel", member.is_up);
    fields.extend(constants([
        ("last-hello-message", "0"),
        ("voted-leader", "?"),
        ("voted-leader-epoch", "0"),
    ]));
    fields
}

fn write_instance(fields: &InstanceFields, out: &mut Reply) {
    out.map(fields.len());
    for (name, value) in fields {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn write_instances(all: impl Iterator<Item = InstanceFields>, out: &mut Reply) {
    let all: Vec<InstanceFields> = all.collect();
    out.array(all.len());
    all.iter().for_each(|fields| write_instance(fields, out));
}

/// Runs one of SENTINEL's subcommands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Sentinel,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let view = SentinelView::current(server, &session.client);
    let is_known = args.get(2).is_none_or(|name| *name == view.name.as_bytes());
    match what {
        Sentinel::MasterAddress => match view.master().filter(|_| is_known) {
            Some(MemberView { address, .. }) => {
                out.array(2);
                out.bulk(address.host.as_bytes());
                out.bulk(address.port.to_string().as_bytes());
            }
            None => out.null_array(),
        },
        _ if !is_known => out.error("ERR No such master with that name"),
        Sentinel::Failover => fail_over(server, session, out),
        Sentinel::Master => write_instance(&view.master_fields(), out),
        Sentinel::Masters => write_instances(std::iter::once(view.master_fields()), out),
        Sentinel::Replicas => {
            write_instances(view.replicas().map(|one| view.replica_fields(one)), out)
        }
        Sentinel::Sentinels => write_instances(view.sentinels().map(sentinel_fields), out),
        Sentinel::MyId => {
            out.bulk(server.node.cluster.topology().redis_id(view.local_node).as_bytes())
        }
        Sentinel::CheckQuorum => {
            let usable = 1 + view.sentinels().filter(|(member, _)| member.is_up).count();
            match view.master() {
                Some(_) => out.simple(&format!(
                    "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
                )),
                None => out.error(format!(
                    "NOQUORUM {usable} usable Sentinels. This node knows no member that can serve"
                )),
            }
        }
    }
}

fn fail_over(server: &Server, session: &mut Session, out: &mut Reply) {
    let is_unprotected =
        session.role == ListenerRole::Sentinel && session.settings.sentinel_password.is_none();
    if is_unprotected && !server.node.access.table().is_default_open() {
        return out.error(
            "NOPERM this port has no sentinel-password: send SENTINEL FAILOVER to the client port",
        );
    }
    let outcome =
        server.node.topology.execute_sentinel_failover(session.protocol, &session.replies);
    session.order.record_barrier(session.pending);
    session.track_pending(outcome.into(), ExpectedReply::Read);
}

/// ROLE on the Sentinel port or the replica port, or of a node that is cut off.
pub(super) fn write_role(server: &Server, client: &ClientInfo, out: &mut Reply) {
    let view = SentinelView::current(server, client);
    if client.role == ListenerRole::Sentinel {
        out.array(2);
        out.bulk(b"sentinel");
        out.array(1);
        return out.bulk(view.name.as_bytes());
    }
    let master = &view.shown_master().address;
    out.array(5);
    out.bulk(b"slave");
    out.bulk(master.host.as_bytes());
    out.integer(master.port.into());
    out.bulk(if view.master().is_some() { b"connected" } else { b"connect" });
    out.integer(view.offset);
}

/// The lines of INFO that replace `role:master` on the replica port, or on a node that is cut off.
pub(super) fn replica_info(server: &Server, client: &ClientInfo) -> String {
    let view = SentinelView::current(server, client);
    let Address { host, port } = &view.shown_master().address;
    let (status, offset) = (if view.master().is_some() { "up" } else { "down" }, view.offset);
    format!(
        "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:{status}\r\n\
         master_sync_in_progress:0\r\nslave_repl_offset:{offset}\r\nslave_priority:100\r\n\
         slave_read_only:0\r\n"
    )
}

/// INFO on the Sentinel port, whose clients may not know the data's password.
pub(super) fn sentinel_info(server: &Server, client: &ClientInfo, sections: &[&[u8]]) -> String {
    let view = SentinelView::current(server, client);
    let about_server = format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nkvorum_version:{}\r\nredis_mode:sentinel\r\n\
         tcp_port:{}\r\n",
        env!("CARGO_PKG_VERSION"),
        server.settings().sentinel_port,
    );
    let about_master = format!(
        "# Sentinel\r\nsentinel_masters:1\r\nsentinel_tilt:0\r\n\
         master0:name={},status={},address={},slaves={},sentinels={}\r\n",
        view.name,
        if view.master().is_some() { "ok" } else { "sdown" },
        view.shown_master().address,
        view.replicas().count(),
        1 + view.sentinels().count(),
    );
    let is_requested = |name: &str| {
        let names = [name, "all", "default", "everything"];
        sections.is_empty()
            || sections.iter().any(|word| names.iter().any(|name| is_keyword(word, name)))
    };
    let all = [("server", about_server), ("sentinel", about_master)];
    let shown = all.into_iter().filter(|(name, _)| is_requested(name)).map(|(_, text)| text);
    shown.collect::<Vec<_>>().join("\r\n")
}
