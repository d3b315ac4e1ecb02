//! A connection's user, and what happens to the connection when the users change.
//!
//! Invariant: a session takes the newest user table before it runs a request and before it writes a
//! reply or message that arrived meanwhile. So once a revocation is in force on a node, nothing more
//! is run for that user or sent to it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use crate::Server;
use crate::origin::ListenerRole;
use kvorum_base::unlikely;
use kvorum_command::acl::denial::Denial;
use kvorum_command::acl::user::User;
use kvorum_command::spec::Spec;
use kvorum_command::table::resolve;
use kvorum_node::access::denial_log::{DenialOrigin, DeniedAccess};
use kvorum_node::access::user_table::UserTable;
use kvorum_node::common::publish_batch::ChannelKind;

use super::Session;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LoginState {
    /// It is `default` for as long as that needs no password.
    Anonymous,
    /// It is a user of the table.
    User,
    /// It is outside the table: a client of the Sentinel port, or the node's own importer.
    Internal,
}

/// The user of a connection.
#[derive(Debug)]
pub(crate) struct Login {
    state: LoginState,
    user: Arc<User>,
    /// Both are derived from the other fields, for the request path.
    is_logged_in: bool,
    is_restricted: bool,
    /// The table that `user` is from.
    table: Arc<UserTable>,
    /// The user that its certificate names, until the node can decide about it.
    certificate_user: Option<Vec<u8>>,
    /// The last request that has blocked.
    blocking_request: Vec<Vec<u8>>,
    /// Whether it has started an export by SYNC.
    pub(crate) has_export: bool,
}

impl Login {
    /// A connection that has not logged in.
    pub(super) fn anonymous(server: &Server) -> Login {
        let table = server.node.access.table();
        Login {
            state: LoginState::Anonymous,
            user: table.default_user().clone(),
            is_logged_in: false,
            is_restricted: true,
            table,
            certificate_user: None,
            blocking_request: Vec::new(),
            has_export: false,
        }
    }

    pub(crate) fn user(&self) -> &User {
        &self.user
    }

    /// The user, unless it may do everything.
    #[inline]
    pub(crate) fn restricted_user(&self) -> Option<&Arc<User>> {
        self.is_restricted.then_some(&self.user)
    }

    #[inline]
    pub(crate) fn is_logged_in(&self) -> bool {
        self.is_logged_in
    }

    /// Whether it is not known yet if the connection needs a login.
    pub(super) fn is_undecided(&self) -> bool {
        !self.table.can_decide(self.certificate_user.as_ref().unwrap_or(&self.user.name))
    }

    #[inline]
    pub(crate) fn check(&self, spec: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        if unlikely!(self.is_restricted) { self.user.check(spec, args) } else { Ok(()) }
    }

    /// Remembers a request that has blocked, to check it again when the user changes.
    pub(super) fn record_blocking(&mut self, args: &[&[u8]]) {
        self.blocking_request = args.iter().map(|arg| arg.to_vec()).collect();
    }

    /// Waits for a new user table. Relies on [`Server::wake_on_user_changes`].
    pub(super) async fn changed(&self, server: &Server) {
        let has_changed = || server.node.access.has_replaced(&self.table);
        poll_fn(|_| if has_changed() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

impl Session {
    /// Logs in as a new connection does: by its certificate, or as `default` if that is open.
    pub(crate) fn log_in_implicitly(&mut self, server: &Server, certificate_user: Option<Vec<u8>>) {
        let table = server.node.access.table();
        self.login.certificate_user = None;
        if self.role == ListenerRole::Sentinel {
            let is_open = self.settings.sentinel_password.is_none();
            self.log_in_internally();
            self.login.is_logged_in = is_open;
            return;
        }
        let named = certificate_user.as_ref().and_then(|name| table.enabled(name));
        let is_decided = named.is_some() || table.is_current() && table.is_default_open();
        let state = if is_decided { LoginState::User } else { LoginState::Anonymous };
        let user = named.unwrap_or(table.default_user()).clone();
        self.login.certificate_user =
            certificate_user.filter(|_| !is_decided && !table.is_current());
        self.set_user(state, user, table);
    }

    /// Logs in as `user` of `table`.
    pub(crate) fn log_in(&mut self, user: Arc<User>, table: Arc<UserTable>) {
        self.login.certificate_user = None;
        self.set_user(LoginState::User, user, table);
        // Or a subscription would outlive the user that made it.
        self.closing |= !self.is_standing_access_allowed();
    }

    /// Logs in without a user of the table.
    pub(crate) fn log_in_internally(&mut self) {
        let table = self.login.table.clone();
        self.set_user(LoginState::Internal, Arc::new(User::unrestricted()), table);
    }

    fn set_user(&mut self, state: LoginState, user: Arc<User>, table: Arc<UserTable>) {
        let login = &mut self.login;
        login.is_logged_in = state != LoginState::Anonymous || table.is_default_open();
        login.is_restricted = !user.is_unrestricted();
        self.client.attributes.lock().user = Some(user.clone());
        (login.state, login.user, login.table) = (state, user, table);
        if let Some(tracking) = &self.tracking {
            tracking.tracker.options.write().user = login.restricted_user().cloned();
        }
    }

    /// Takes the newest user table. Returns `false` if the connection must end.
    #[inline]
    pub(crate) fn refresh_user(&mut self, server: &Server) -> bool {
        !server.node.access.has_replaced(&self.login.table) || self.take_new_table(server)
    }

    #[cold]
    fn take_new_table(&mut self, server: &Server) -> bool {
        let (table, Login { state, user, table: earlier, .. }) =
            (server.node.access.table(), &self.login);
        if *state == LoginState::Internal {
            self.login.table = table;
            return true;
        }
        // While it was starting, the node let this connection in by a `default` that was outdated.
        if self.login.is_logged_in && !earlier.is_current() && !table.is_default_local() {
            return false;
        }
        let Some(newer) = table.find_same(&user.name, earlier).cloned() else { return false };
        let has_changed = newer != *user;
        self.followers.has_user_changed |= has_changed && self.followers.is_any;
        if *state == LoginState::Anonymous && !earlier.is_current() {
            let certificate_user = self.login.certificate_user.take();
            self.log_in_implicitly(server, certificate_user);
        } else {
            self.set_user(*state, newer, table);
        }
        !has_changed || self.is_standing_access_allowed()
    }

    /// Whether the user may go on with what earlier requests have started.
    fn is_standing_access_allowed(&mut self) -> bool {
        let blocking: Vec<&[u8]> = self.login.blocking_request.iter().map(Vec::as_slice).collect();
        let requests: [(bool, &[&[u8]]); 3] = [
            (self.is_monitor, &[b"monitor"]),
            (self.login.has_export, &[b"sync"]),
            (self.blocked.is_some(), &blocking),
        ];
        let user = &self.login.user;
        let mut running = requests.into_iter().filter(|(is_running, _)| *is_running);
        running.all(|(_, args)| resolve(args).is_ok_and(|spec| user.check(spec, args).is_ok()))
            && [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard].into_iter().all(
                |kind| {
                    let mut names = self.subscriptions.names(kind).iter();
                    names.all(|name| user.can_listen(name, kind == ChannelKind::Pattern))
                },
            )
    }

    /// This connection, for the security logs.
    pub(crate) fn denial_origin(&self, is_in_multi: bool) -> DenialOrigin {
        DenialOrigin {
            context: if is_in_multi { "multi" } else { "toplevel" },
            address: self.client.address.to_string(),
            client_info: self.client.line(self.batch.now(), &[]),
        }
    }

    /// Records a denied request.
    #[cold]
    pub(crate) fn record_denial(
        &mut self,
        server: &Server,
        denial: Denial,
        request: (&'static Spec, &[&[u8]]),
        is_in_multi: bool,
    ) {
        let origin = self.denial_origin(is_in_multi);
        let denied = DeniedAccess::request(denial, &self.login.user.name, request, origin);
        server.node.access.record_denial(denied);
    }
}
