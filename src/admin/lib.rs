//! The admin port: HTTP for probes, Prometheus and the web console.
//!
//! ```text
//!  listener ─► TLS ─► hyper ─► routes ─► /healthz, /readyz, /metrics
//!                                ├─────► the console's files
//!                                └─────► /api/commands ─► a client session
//! ```
//!
//! Invariants: no request changes data or settings. What needs no login reveals no key and no
//! value. The port answers from the start of the process, also while the node waits to join a
//! cluster or replays its log. It has its own thread, so it answers while the runtime waits for
//! the disk.

mod assets;
mod command_api;
mod host_check;
mod listener;
mod places;
mod response;
mod routes;

use std::io;
use std::sync::Arc;

use kvorum_config::settings::Settings;
use kvorum_node::cluster::disk_state::SharedDiskState;
use kvorum_runtime::info;
use kvorum_runtime::lock::RwLock;
use kvorum_runtime::task::TaskThread;
use kvorum_server::Server;
use kvorum_server::sockets::listen_tcp;
use kvorum_server::tls_acceptor::TlsAcceptor;

use host_check::AllowedHosts;

/// Where a node is between the start and the end of its process.
#[derive(Clone, Debug)]
enum NodePhase {
    /// It has no cluster yet, or has not opened its data directory.
    Starting(Arc<SharedDiskState>),
    Running(Arc<Server>),
    Stopping,
}

/// The state that all connections of the admin port share.
#[derive(Debug)]
pub struct AdminPort {
    phase: RwLock<NodePhase>,
    hosts: AllowedHosts,
    tls: Option<Arc<TlsAcceptor>>,
    thread: Option<TaskThread>,
}

impl AdminPort {
    /// Serves `admin-port`, if it is set, until the process ends.
    pub fn open(
        settings: &Settings,
        tls: &Option<Arc<TlsAcceptor>>,
        disk: &Arc<SharedDiskState>,
    ) -> io::Result<Arc<AdminPort>> {
        let hosts = AllowedHosts::of(settings);
        let thread = (settings.admin_port != 0).then(|| TaskThread::start("admin")).transpose()?;
        let phase = RwLock::new(NodePhase::Starting(disk.clone()));
        let admin = Arc::new(AdminPort { phase, hosts, tls: tls.clone(), thread });
        if let Some(thread) = &admin.thread {
            let scheme = if tls.is_some() { "https" } else { "http" };
            let (port, backlog) = (settings.admin_port, settings.tcp_backlog);
            let listen = || listen_tcp(&settings.admin_bind, port, "admin-port", backlog);
            for listener in thread.enter(listen)? {
                info!("the admin port is at {scheme}://{}/", listener.local_addr()?);
                thread.spawn(listener::accept_loop(admin.clone(), listener));
            }
        }
        Ok(admin)
    }

    /// Reports on `server` from now on.
    pub fn attach(&self, server: &Arc<Server>) {
        *self.phase.write() = NodePhase::Running(server.clone());
    }

    /// Reports from now on that the node is shutting down.
    pub fn detach(&self) {
        *self.phase.write() = NodePhase::Stopping;
    }

    fn phase(&self) -> NodePhase {
        self.phase.read().clone()
    }
}
