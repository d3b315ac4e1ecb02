//! Replication of the users. The metadata group orders their changes; besides, every new link
//! carries them, so a node catches up without a leader or a majority.
//!
//! ```text
//!  ACL SETUSER ─► successor of the local document ─► leader: still the successor? ─► committed
//!       ▲              └────────── no: catch up, try again ◄──┘                          │
//!       └─ reply, once all linked nodes enforce it ◄─ each node: enforce, persist, report ┘
//! ```
//!
//! Invariant: a starting node accepts no login by the users on its disk before it has compared them
//! with those of the peers that it can reach. If it has lost them, it accepts none at all until a peer
//! or the metadata group has supplied them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::access::user_change::{UserChange, has_same_users};
use crate::common::batch::ReplyTo;
use crate::common::reply_queue::ReplyQueue;
use kvorum_base::id::NodeId;
use kvorum_config::error::SetupError;
use kvorum_meta::message::{MetaMessage, MetaRequest};
use kvorum_meta::users::UserDocument;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_runtime::{info, warn};
use kvorum_storage::node_state::user_files::UserFile;

use super::TopologyService;
use super::commands::with_error_code;

/// How long a change is tried again; longer than an election.
const RETRY_FOR: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long a committed change waits for a linked node that does not report it.
const SPREAD_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a starting node waits for its peers' users.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval at which lagging peers get the document, and a failed write is tried again.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// The state of the users' replication on one node.
#[derive(Debug, Default)]
pub(crate) struct UserReplication {
    /// The version that each linked peer enforces, once it has reported one.
    peers: Mutex<BTreeMap<NodeId, Option<u64>>>,
    /// The version that this node has reported.
    reported: Mutex<u64>,
    /// Held while a change is made, with the ACL file's users if they are yet to be recorded.
    unrecorded_file: tokio::sync::Mutex<Option<UserDocument>>,
}

impl TopologyService {
    /// Puts the stored users in force. Those of the ACL `file` are a new cluster's first users. A
    /// single node also applies what was edited since it last read the file; a member of a cluster
    /// does not, because an old copy of the file would bring deleted users back.
    ///
    /// # Errors
    /// The stored users cannot be read, or would become too large.
    pub async fn load_users(&self, file: Option<UserDocument>) -> io::Result<()> {
        let node_state = &self.engine.node_state;
        let stored = node_state.users(UserFile::Users)?;
        let before = match stored.version {
            0 => UserDocument::default(),
            _ => node_state.users(UserFile::Source)?,
        };
        let is_alone = self.cluster.peers().next().is_none();
        let file = file.filter(|file| !has_same_users(file, &before));
        let change = file.clone().filter(|_| is_alone || stored.version == 0);
        let change = change.map(|after| UserChange::Edit { before, after });
        if let Some(Err(why)) = change.as_ref().map(|change| change.apply(&stored, None)) {
            return Err(SetupError(String::from_utf8_lossy(&why).into_owned()).into());
        }
        *self.users.reported.lock() = stored.version;
        *self.users.unrecorded_file.lock().await = file;
        let is_lost = node_state.has_lost_users();
        if is_lost {
            warn!(
                "the stored users are lost; nobody can log in until a peer or the metadata group \
                 supplies them, or else an ACL file"
            );
        }
        self.access.load((!is_lost).then_some(stored), change);
        if is_alone {
            self.access.set_current();
        }
        Ok(())
    }

    /// Starts the replication, and returns once logins can be decided.
    pub(crate) async fn start_users(self: &Arc<TopologyService>) {
        spawn(self.clone().report_users_loop());
        let is_compared = || {
            let peers = self.users.peers.lock();
            let is_majority = 2 * (peers.len() + 1) > self.cluster.peers().count() + 1;
            peers.values().all(Option::is_some)
                && (is_majority || self.access.document().version == 0)
        };
        if !wait_until(STARTUP_WAIT_MAX, is_compared).await {
            warn!("most members are unreachable; using the stored users, which may be out of date");
        }
        self.access.set_current();
        let service = self.clone();
        spawn(async move {
            while let Err(why) =
                service.commit_file(&mut *service.users.unrecorded_file.lock().await).await
            {
                let why = why.escape_ascii();
                warn!(%why, "the ACL file's users apply only on this node so far; retrying");
            }
        });
    }

    /// Persists each new version and reports it, and sends it to peers that lag.
    async fn report_users_loop(self: Arc<TopologyService>) {
        let mut changes = self.access.changes();
        // A peer may have sent newer users already.
        let mut persisted =
            self.engine.node_state.users(UserFile::Users).unwrap_or_default().into();
        let (mut is_failing, mut written) = (false, None);
        loop {
            let document = self.access.document();
            if document != persisted {
                match self.store_users(UserFile::Users, document.clone(), written.take()).await {
                    Ok(()) => {
                        (persisted, is_failing) = (document.clone(), false);
                        written = Some(document.clone());
                    }
                    Err(why) if !std::mem::replace(&mut is_failing, true) => {
                        warn!(%why, "cannot persist the users; they are in force, retrying");
                    }
                    Err(_) => {}
                }
            }
            if std::mem::replace(&mut *self.users.reported.lock(), document.version)
                != document.version
            {
                self.send_users_message(|_| true, &MetaMessage::UsersApplied(document.version));
            }
            let lags =
                |version: Option<u64>| version.is_some_and(|version| version < document.version);
            if timeout(RESEND_INTERVAL, changes.changed()).await.is_err()
                && self.users.peers.lock().values().copied().any(lags)
            {
                self.send_users_message(lags, &MetaMessage::Users((*document).clone()));
            }
        }
    }

    fn send_users_message(&self, is_wanted: impl Fn(Option<u64>) -> bool, message: &MetaMessage) {
        let peers = self.users.peers.lock().clone();
        let wanted = peers.into_iter().filter(|(_, version)| is_wanted(*version));
        wanted.for_each(|(peer, _)| self.send_meta_message(peer, message));
    }

    async fn store_users(
        &self,
        file: UserFile,
        users: Arc<UserDocument>,
        stored: Option<Arc<UserDocument>>,
    ) -> io::Result<()> {
        let node_state = self.engine.node_state.clone();
        spawn_blocking(move || node_state.store_users(file, &users, stored.as_deref())).await?
    }

    /// Records a new link to a peer. Call it before the peer counts as
    /// contacted, so that a starting node waits for its users.
    pub(crate) fn expect_users(&self, peer: NodeId) {
        self.users.peers.lock().insert(peer, None);
    }

    /// Sends the users on that link, once it carries messages.
    pub(crate) fn send_users(&self, peer: NodeId) {
        self.send_meta_message(peer, &MetaMessage::Users((*self.access.document()).clone()));
    }

    pub(crate) fn on_users_link_down(&self, peer: NodeId) {
        self.users.peers.lock().remove(&peer);
    }

    /// Handles a peer's users.
    pub(super) fn on_peer_users(&self, peer: NodeId, users: UserDocument) {
        let version = users.version;
        self.access.on_document(&Arc::new(users));
        self.on_peer_users_applied(peer, version);
        // The peer may have missed the last report.
        self.send_meta_message(peer, &MetaMessage::UsersApplied(*self.users.reported.lock()));
    }

    pub(super) fn on_peer_users_applied(&self, peer: NodeId, version: u64) {
        if let Some(known) = self.users.peers.lock().get_mut(&peer) {
            *known = (*known).max(Some(version));
        }
    }

    /// Changes the cluster's users. The reply goes to the next position in `replies`: for a
    /// deletion the number of deleted users, otherwise OK.
    pub fn change_users(
        self: &Arc<TopologyService>,
        change: UserChange,
        protocol: Protocol,
        replies: &Arc<ReplyQueue>,
    ) {
        let reply_to = ReplyTo::Session { replies: replies.clone(), position: replies.reserve() };
        let service = self.clone();
        spawn(async move {
            let mut reply = Reply::new(protocol);
            match service.commit_in_turn(&change).await {
                Ok(deleted) if matches!(change, UserChange::Delete(_)) => {
                    reply.integer(deleted as i64)
                }
                Ok(_) => reply.ok(),
                Err(line) => reply.error(line),
            }
            service.complete_deferred(reply_to, &reply);
        });
    }

    async fn commit_in_turn(&self, change: &UserChange) -> Result<usize, Vec<u8>> {
        let busy = "TRYAGAIN an earlier change of the users is still waiting, nothing was done";
        let file = timeout(RETRY_FOR, self.users.unrecorded_file.lock()).await;
        let mut file = file.map_err(|_| busy)?;
        self.commit_file(&mut file).await?;
        let deleted = self.commit_change(change, None).await?;
        if let UserChange::Replace(users) = change {
            self.record_file(users.clone()).await;
        }
        Ok(deleted)
    }

    /// Commits the change that the ACL file brought at the start, if it still applies.
    async fn commit_file(&self, unrecorded: &mut Option<UserDocument>) -> Result<(), Vec<u8>> {
        if let Some((base, change)) = self.access.file_change() {
            self.commit_change(&change, Some(base)).await?;
        }
        let Some(file) = unrecorded.take() else { return Ok(()) };
        if self.cluster.peers().next().is_none() || has_same_users(&file, &self.access.document()) {
            info!("the ACL file's users are in force");
        } else {
            warn!(
                "the ACL file differs from the cluster's users and is not applied; ACL LOAD applies it"
            );
        }
        self.record_file(file).await;
        Ok(())
    }

    /// Records the users that ACL SAVE has written, so that the next start does not take them for
    /// an edit.
    pub async fn record_saved_file(&self, users: UserDocument) {
        let _turn = self.users.unrecorded_file.lock().await;
        self.record_file(users).await;
    }

    async fn record_file(&self, users: UserDocument) {
        if let Err(why) = self.store_users(UserFile::Source, Arc::new(users), None).await {
            warn!(%why, "cannot record the ACL file's content; the next start may apply it again");
        }
    }

    /// Commits `change`, unless the users have moved on from the version `only_for`. Returns how
    /// many users fewer there are. `Err` is the error reply.
    async fn commit_change(
        &self,
        change: &UserChange,
        only_for: Option<u64>,
    ) -> Result<usize, Vec<u8>> {
        let deadline = Instant::now() + RETRY_FOR;
        loop {
            let base = self.access.document();
            if only_for.is_some_and(|version| version != base.version) {
                return Ok(0);
            }
            let next = change.apply(&base, self.access.password())?;
            match self.propose_users(&base, &next).await {
                Ok(()) => {
                    let (version, count) = (next.version, next.users().len());
                    self.access.on_document(&Arc::new(next));
                    wait_until(SPREAD_WAIT_MAX, || self.is_enforced_by_linked(version)).await;
                    return Ok(base.users().len().saturating_sub(count));
                }
                Err(why) if Instant::now() >= deadline => return Err(with_error_code(&why).into()),
                // The ACL file's change is bound to one version, so it cannot be applied twice.
                Err(why) if why.starts_with("TRYAGAIN ") || only_for.is_some() => {
                    sleep(RETRY_PAUSE).await;
                }
                Err(why) => return Err(with_error_code(&why).into()),
            }
        }
    }

    async fn propose_users(&self, base: &UserDocument, users: &UserDocument) -> Result<(), String> {
        let request = match users.delta_since(base) {
            Some(delta) => MetaRequest::ChangeUsers(delta),
            None => MetaRequest::SetUsers(users.clone()),
        };
        self.propose(request).await.map(drop)
    }

    fn is_enforced_by_linked(&self, version: u64) -> bool {
        *self.users.reported.lock() >= version
            && self.users.peers.lock().values().all(|known| *known >= Some(version))
    }
}

/// Polls until `is_done`, for at most `limit`. Returns whether it is.
async fn wait_until(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !is_done() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
