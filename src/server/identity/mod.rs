//! What a node says that it is. Client libraries choose their behaviour by HELLO, INFO, ROLE,
//! CONFIG GET, CLUSTER and SENTINEL, so all of those answer from here.
//!
//! | [mode](ServerMode) | when | `redis_mode` | CLUSTER |
//! |---|---|---|---|
//! | `Standalone` | layout `together` with `cluster-enabled no`, or [by name](libraries) | `standalone` | refused |
//! | `StandaloneWithSlots` | layout `together` | `standalone` | one master |
//! | `Cluster` | layout `spread` | `cluster` | each coordinator is a master |
//! | `Sentinel` | the Sentinel port | `sentinel` | unknown |
//!
//! A connection's own role depends on its port: every node accepts writes, so it is a master on the
//! client port, unless it is [cut off](member_roles::MemberRoles::is_cut_off).

pub(super) mod address_book;
mod libraries;
pub(super) mod member_roles;
pub(super) mod redirect;
pub(super) mod slot_map;

use kvorum_ring::layout::Layout;

use super::Server;
use super::client_registry::ClientInfo;
use super::origin::ListenerRole;

use libraries::{LibraryRule, rule_for};

/// The kind of Redis server that a connection sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ServerMode {
    Standalone,
    /// Plain clients may combine any keys, and cluster clients get a slot map all the same.
    StandaloneWithSlots,
    Cluster,
    Sentinel,
}

/// What of a node's cluster and settings its identity depends on.
#[derive(Clone, Copy, Debug)]
struct Deployment {
    layout: Layout,
    is_single_node: bool,
    is_cluster_enabled: bool,
    scans_own_slots: bool,
}

/// A node as one connection sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ServerIdentity {
    mode: ServerMode,
    pub(super) role: ListenerRole,
    /// Whether a sharded cluster shows one member as the master of all slots.
    pub(super) has_one_master: bool,
}

impl ServerIdentity {
    /// The identity for `client`, whose attributes must not be locked.
    pub(super) fn of(server: &Server, client: &ClientInfo) -> ServerIdentity {
        let deployment = Deployment::of(server);
        ServerIdentity::new(deployment, client.role, &client.attributes.lock().library)
    }

    /// The identity for a script, which may run on any node.
    pub(super) fn for_script(server: &Server) -> ServerIdentity {
        ServerIdentity::new(Deployment::of(server), ListenerRole::Client, "")
    }

    fn new(deployment: Deployment, role: ListenerRole, library: &str) -> ServerIdentity {
        let rule = rule_for(library);
        let refuses_cluster = match rule {
            Some(LibraryRule::SeesMembers) => false,
            Some(LibraryRule::Standalone) => true,
            Some(LibraryRule::StandaloneIfSingle) if deployment.is_single_node => true,
            _ => !deployment.is_cluster_enabled,
        };
        let mode = match deployment.layout {
            _ if role == ListenerRole::Sentinel => ServerMode::Sentinel,
            Layout::Spread => ServerMode::Cluster,
            Layout::Together if refuses_cluster => ServerMode::Standalone,
            Layout::Together => ServerMode::StandaloneWithSlots,
        };
        let has_one_master = mode == ServerMode::Cluster
            && rule == Some(LibraryRule::OneMaster)
            && !deployment.scans_own_slots;
        ServerIdentity { mode, role, has_one_master }
    }

    /// The `mode` of HELLO, and the `redis_mode` of INFO.
    pub(super) fn mode_name(self) -> &'static str {
        match self.mode {
            ServerMode::Standalone | ServerMode::StandaloneWithSlots => "standalone",
            ServerMode::Cluster => "cluster",
            ServerMode::Sentinel => "sentinel",
        }
    }

    /// The `role` of HELLO.
    pub(super) fn role_name(self) -> Option<&'static str> {
        match self.role {
            ListenerRole::Client => Some("master"),
            ListenerRole::Replica => Some("replica"),
            ListenerRole::Sentinel => None,
        }
    }

    /// Whether CLUSTER is answered, as INFO and CONFIG GET report.
    pub(super) fn is_cluster_enabled(self) -> bool {
        matches!(self.mode, ServerMode::StandaloneWithSlots | ServerMode::Cluster)
    }
}

impl Deployment {
    fn of(server: &Server) -> Deployment {
        let (cluster, settings) = (&server.node.cluster, server.settings());
        Deployment {
            layout: cluster.layout(),
            is_single_node: cluster.topology().members().len() == 1,
            is_cluster_enabled: settings.cluster_enabled,
            scans_own_slots: settings.scan_own_slots,
        }
    }
}
