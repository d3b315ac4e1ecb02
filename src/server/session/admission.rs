//! The session's admission check: whether this connection may run a command now.

use super::subscriptions::{MONITOR_ONLY_ERROR, is_allowed_for_monitor, is_allowed_for_subscriber};
use crate::Server;
use crate::identity::redirect::redirection;
use crate::origin::ListenerRole;
use kvorum_base::unlikely;
use kvorum_command::acl::denial::Denial;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Client, Connection, Info, Pubsub, SessionCommand};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_resp::reply::Reply;

use super::Session;

/// Redis's reply while the log is being replayed.
pub const LOADING_ERROR: &str = "LOADING Redis is loading the dataset in memory";

const STEPPED_DOWN_ERROR: &str =
    "CLUSTERDOWN this node has stepped down because its disk has stalled, nothing was done";

/// Why a connection may not run a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SessionRejection {
    Monitor,
    Subscriber,
    NoAuth,
    SentinelPort,
    Loading,
    SteppedDown,
    Denied(Denial),
}

impl Session {
    /// Replies to a rejected request, and records a denial.
    #[cold]
    pub(crate) fn reject(
        &mut self,
        server: &Server,
        rejection: SessionRejection,
        (spec, args): (&'static Spec, &[&[u8]]),
        out: &mut Reply,
    ) {
        match rejection {
            SessionRejection::Denied(denial) => {
                self.set_last_command(spec.name);
                self.record_denial(server, denial, (spec, args), false);
                out.error(denial.line(&self.login.user().name, spec));
            }
            SessionRejection::Monitor => out.error(MONITOR_ONLY_ERROR),
            SessionRejection::Subscriber => out.error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context",
                spec.name
            )),
            SessionRejection::NoAuth => out.error("NOAUTH Authentication required."),
            SessionRejection::SentinelPort => out.error(format!(
                "ERR unknown command '{}' on the Sentinel port; send it to the client port",
                spec.name
            )),
            SessionRejection::Loading => out.error(LOADING_ERROR),
            SessionRejection::SteppedDown => out.error(STEPPED_DOWN_ERROR),
        }
    }
}

/// Whether a command neither reveals nor changes data, settings or other clients. SENTINEL FAILOVER
/// checks more.
#[cold]
fn is_allowed_on_sentinel_port(spec: &Spec) -> bool {
    use Connection::{Auth, Echo, Hello, Ping, Quit, Reset};
    use Pubsub::{PSubscribe, PUnsubscribe, Subscribe, Unsubscribe};
    let ExecKind::Session(command) = spec.run else { return false };
    matches!(
        command,
        SessionCommand::Sentinel(_)
            | SessionCommand::Help
            | SessionCommand::Introspect(_)
            | SessionCommand::Info(Info::Info | Info::Role)
            | SessionCommand::Connection(Auth | Echo | Hello | Ping | Quit | Reset)
            | SessionCommand::Client(
                Client::GetName | Client::Id | Client::SetInfo | Client::SetName
            )
            | SessionCommand::Pubsub(Subscribe | PSubscribe | Unsubscribe | PUnsubscribe)
    )
}

impl Session {
    /// Checks a request as the client has sent it, alone or wrapped in another.
    #[inline(always)]
    pub(crate) fn admit(
        &self,
        server: &Server,
        spec: &Spec,
        args: &[&[u8]],
    ) -> Result<(), SessionRejection> {
        if unlikely!(self.is_monitor) && !is_allowed_for_monitor(spec) {
            return Err(SessionRejection::Monitor);
        }
        if unlikely!(self.is_subscriber_mode()) && !is_allowed_for_subscriber(spec) {
            return Err(SessionRejection::Subscriber);
        }
        self.authorize(server, spec)?;
        self.login.check(spec, args).map_err(SessionRejection::Denied)
    }

    /// The MOVED error for an admitted request, if it gets one.
    #[inline(always)]
    pub(super) fn redirection(
        &self,
        server: &Server,
        spec: &Spec,
        args: &[&[u8]],
    ) -> Option<String> {
        self.settings.cluster_redirects.then(|| redirection(server, &self.client, spec, args))?
    }

    /// Whether the connection's user may run a request.
    #[inline]
    pub(super) fn is_permitted(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        self.login.check(spec, args).is_ok()
    }

    /// The part of [`Session::admit`] that also applies to the internal request of a transaction.
    #[inline(always)]
    pub(crate) fn authorize(&self, server: &Server, spec: &Spec) -> Result<(), SessionRejection> {
        if unlikely!(!self.is_authenticated()) {
            if self.role == ListenerRole::Sentinel && !is_allowed_on_sentinel_port(spec) {
                return Err(SessionRejection::SentinelPort);
            }
            if !self.login.is_logged_in() && !spec.flags.has(Flag::NoAuth) {
                let is_undecided = self.role != ListenerRole::Sentinel && self.login.is_undecided();
                return Err(if is_undecided {
                    SessionRejection::Loading
                } else {
                    SessionRejection::NoAuth
                });
            }
        }
        if unlikely!(server.node.may_reject_clients() || server.import_gate.rejects(&self.client)) {
            return self.check_node_state(server, spec);
        }
        Ok(())
    }

    /// Rejects what a node cannot do while it loads its data or has stepped down.
    #[cold]
    fn check_node_state(&self, server: &Server, spec: &Spec) -> Result<(), SessionRejection> {
        let needs_cluster = match spec.run {
            // PING shows liveness, and a restart would not cure the disk.
            ExecKind::Session(SessionCommand::Connection(_)) => false,
            ExecKind::Session(SessionCommand::Pubsub(_) | SessionCommand::Cluster(_)) => true,
            _ => !spec.flags.has(Flag::Loading),
        };
        if needs_cluster && server.node.cluster.disk.status().has_stepped_down() {
            return Err(SessionRejection::SteppedDown);
        }
        let is_loading =
            server.node.engine.is_loading() || server.import_gate.rejects(&self.client);
        if is_loading && !spec.flags.has(Flag::Loading) {
            return Err(SessionRejection::Loading);
        }
        Ok(())
    }
}
