//! Access control on one node: the users in force, the log of denials, and the audit log.
//!
//! ```text
//!  the cluster's user document ─┐
//!  an edit of the ACL file ─────┼─► user table ─► sessions, scripts, tracking
//!  requirepass ─────────────────┘
//! ```
//!
//! Invariant: the document only moves to a newer version. `node::topology::users` replicates it.

pub mod audit_log;
pub mod denial_log;
pub(crate) mod script_denial;
pub mod user_change;
pub mod user_table;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use kvorum_command::acl::user::PasswordHash;
use kvorum_meta::users::UserDocument;
use kvorum_metrics::counters::Metrics;
use kvorum_runtime::lock::Mutex;

use super::common::clock;
use audit_log::AuditLog;
use denial_log::{DenialLog, DenialReason, DeniedAccess};
use user_change::UserChange;
use user_table::UserTable;

/// What the user table is built from.
#[derive(Debug, Default)]
struct UserSources {
    document: Arc<UserDocument>,
    /// A change from the ACL file, and the version that it applies to. It is in force here before
    /// it is committed, so that the node is never open meanwhile.
    file_change: Option<(u64, UserChange)>,
    password: Option<PasswordHash>,
    is_current: bool,
    /// Whether the stored users were lost, and no committed ones have arrived since.
    is_lost: bool,
}

/// The users and the security logs of a node.
#[derive(Debug)]
pub struct AccessControl {
    sources: Mutex<UserSources>,
    table: watch::Sender<Arc<UserTable>>,
    /// That of the table, for a check without a lock.
    generation: AtomicU64,
    metrics: Arc<Metrics>,
    /// The entries of ACL LOG.
    pub denials: DenialLog,
    /// The audit file.
    pub audit: AuditLog,
}

impl AccessControl {
    /// Starts with the unrestricted user `default`.
    pub(crate) fn new(metrics: &Arc<Metrics>) -> AccessControl {
        AccessControl {
            sources: Mutex::default(),
            table: watch::Sender::new(Arc::default()),
            generation: AtomicU64::new(0),
            metrics: metrics.clone(),
            denials: DenialLog::default(),
            audit: AuditLog::new(metrics),
        }
    }

    /// The users in force.
    pub fn table(&self) -> Arc<UserTable> {
        self.table.borrow().clone()
    }

    /// Whether `table` has been replaced.
    #[inline]
    pub fn has_replaced(&self, table: &UserTable) -> bool {
        self.generation.load(Ordering::Acquire) != table.generation
    }

    /// Signals each new table.
    pub fn changes(&self) -> watch::Receiver<Arc<UserTable>> {
        self.table.subscribe()
    }

    /// The newest committed users that this node knows.
    pub fn document(&self) -> Arc<UserDocument> {
        self.sources.lock().document.clone()
    }

    /// The hash of `requirepass`.
    pub fn password(&self) -> Option<PasswordHash> {
        self.sources.lock().password
    }

    /// Follows `requirepass`.
    pub fn set_password(&self, password: Option<&str>) {
        let password = password.map(|password| PasswordHash::of(password.as_bytes()));
        self.update(|sources| std::mem::replace(&mut sources.password, password) != password);
    }

    /// Takes committed users, if they are newer.
    pub(crate) fn on_document(&self, document: &Arc<UserDocument>) {
        self.update(|sources| {
            if Arc::ptr_eq(document, &sources.document) || *document <= sources.document {
                return false;
            }
            self.audit.record_users(&sources.document, document);
            (sources.document, sources.is_lost) = (document.clone(), false);
            sources.file_change.take_if(|(base, _)| *base != document.version);
            true
        });
    }

    /// Starts from the users on disk, `None` if they are lost, and puts a change from the ACL file in
    /// force.
    pub(crate) fn load(&self, document: Option<UserDocument>, file_change: Option<UserChange>) {
        self.update(|sources| {
            sources.is_lost = document.is_none();
            let document = document.unwrap_or_default();
            sources.file_change = file_change.map(|change| (document.version, change));
            sources.document = Arc::new(document);
            true
        });
    }

    /// The change from the ACL file that is not committed yet, and the version that it applies to.
    pub(crate) fn file_change(&self) -> Option<(u64, UserChange)> {
        self.sources.lock().file_change.clone()
    }

    /// Records that the starting node has compared its users with those of its peers.
    pub(crate) fn set_current(&self) {
        self.update(|sources| !std::mem::replace(&mut sources.is_current, true));
    }

    /// Builds a new table if `change` returns `true`.
    fn update(&self, change: impl FnOnce(&mut UserSources) -> bool) {
        let mut sources = self.sources.lock();
        if !change(&mut sources) {
            return;
        }
        let with_file = sources.file_change.as_ref().map(|(_, change)| {
            Arc::new(change.apply(&sources.document, None).expect("checked at the start"))
        });
        let document = with_file.unwrap_or_else(|| sources.document.clone());
        let is_current = sources.is_current && !sources.is_lost;
        let mut table = self.table().successor(document, sources.password, is_current);
        table.is_lost = sources.is_lost;
        // A session that the signal wakes looks only at the generation, and is not woken again.
        self.table.send_modify(|current| {
            self.generation.store(table.generation, Ordering::Release);
            *current = Arc::new(table);
        });
    }

    /// Counts a failed login or a denied command, and records it in both logs.
    #[cold]
    pub fn record_denial(&self, denied: DeniedAccess) {
        match denied.reason {
            DenialReason::Auth => self.metrics.acl_access_denied_auth.bump(),
            DenialReason::Command => self.metrics.acl_access_denied_cmd.bump(),
            DenialReason::Key => self.metrics.acl_access_denied_key.bump(),
            DenialReason::Channel => self.metrics.acl_access_denied_channel.bump(),
        }
        self.audit.record_denial(&denied);
        self.denials.record(denied, clock::now());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::OnceLock;
    use std::task::{Context, Wake, Waker};

    use super::*;

    /// A session that runs at the moment when it is woken.
    struct IdleSession {
        access: AccessControl,
        table: Arc<UserTable>,
        has_seen_change: OnceLock<bool>,
    }

    impl Wake for IdleSession {
        fn wake(self: Arc<Self>) {
            self.has_seen_change.get_or_init(|| self.access.has_replaced(&self.table));
        }
    }

    #[test]
    fn table_counts_as_replaced_when_the_change_is_signalled() {
        let access = AccessControl::new(&Arc::default());
        let (table, mut changes) = (access.table(), access.changes());
        let session = Arc::new(IdleSession { access, table, has_seen_change: OnceLock::new() });
        let (waker, mut changed) = (Waker::from(session.clone()), pin!(changes.changed()));
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        session.access.set_password(Some("word"));
        assert_eq!(session.has_seen_change.get(), Some(&true));
    }
}
