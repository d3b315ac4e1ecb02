//! The users in force on a node, parsed and ready for checks. A table never changes: a new one
//! replaces it.

use std::sync::Arc;

use kvorum_base::shared_map::SharedMap;
use kvorum_command::acl::selector::RuleOptions;
use kvorum_command::acl::user::{Credentials, DEFAULT_USER, PasswordHash, User};
use kvorum_meta::users::{StoredUser, UserDocument};
use kvorum_runtime::error;

/// The users at one time.
#[derive(Debug)]
pub struct UserTable {
    pub(super) generation: u64,
    document: Arc<UserDocument>,
    /// Always has `default`.
    users: SharedMap<User>,
    /// Whether the node has compared its users with its peers' since it started. Until then they
    /// may include a deleted one.
    is_current: bool,
    /// Whether the node has lost the users that it had. It then decides no login.
    pub(super) is_lost: bool,
}

impl Default for UserTable {
    fn default() -> UserTable {
        let mut users = SharedMap::default();
        users.set(DEFAULT_USER, Some(Arc::new(User::unrestricted())));
        UserTable {
            generation: 0,
            document: Arc::default(),
            users,
            is_current: false,
            is_lost: false,
        }
    }
}

/// Parses a stored user. One that this release cannot read may do nothing.
pub(super) fn parse_stored(name: &[u8], stored: &StoredUser) -> User {
    let options = RuleOptions { is_stored: true, ..RuleOptions::default() };
    User::new(name, options).with_rules(&stored.rules, options).unwrap_or_else(|rejected| {
        let (user, why) = (name.escape_ascii(), rejected.error);
        error!(%user, %why, "cannot read a user's rules; the user is disabled on this node");
        User::new(name, options)
    })
}

/// The user `default` of `document`, before `requirepass` is applied.
pub(super) fn stored_default(document: &UserDocument) -> User {
    let stored = document.users().get(DEFAULT_USER);
    stored.map_or_else(User::unrestricted, |stored| parse_stored(DEFAULT_USER, stored))
}

/// Applies `requirepass` to `default`: it replaces the user's passwords, unless it is one of them.
/// So it always works, and changing it always retires the old one, as in Redis.
pub(super) fn with_password(mut default: User, password: Option<PasswordHash>) -> User {
    if let Some(hash) = password.filter(|hash| !default.credentials.hashes.contains(hash)) {
        default.credentials = Credentials::only(hash);
    }
    default
}

impl UserTable {
    /// The table of `document`. It shares the users that have not changed with this one.
    pub fn successor(
        &self,
        document: Arc<UserDocument>,
        password: Option<PasswordHash>,
        is_current: bool,
    ) -> UserTable {
        let mut users = self.users.clone();
        for (name, stored) in document.users().changes_since(self.document.users()) {
            users.set(&name, stored.map(|stored| Arc::new(parse_stored(&name, &stored))));
        }
        let default = with_password(stored_default(&document), password);
        users.set(DEFAULT_USER, Some(Arc::new(default)));
        UserTable { generation: self.generation + 1, document, users, is_current, is_lost: false }
    }

    /// The user of this name.
    pub fn find(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// The user `default`.
    pub fn default_user(&self) -> &Arc<User> {
        self.find(DEFAULT_USER).expect("every table has it")
    }

    /// All users, by name.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.sorted().map(|(_, user)| user)
    }

    /// The number of users.
    pub fn count(&self) -> usize {
        self.users.len()
    }

    /// Whether there are other users than an unchanged `default`.
    pub fn has_users(&self) -> bool {
        self.count() > 1 || !self.is_default_local()
    }

    /// Whether it has been compared with the peers' users.
    pub fn is_current(&self) -> bool {
        self.is_current
    }

    /// Whether the node has lost its users, and has not got them back.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// The user `name` of `earlier`, unless it has been deleted since, even if it was made again.
    pub fn find_same(&self, name: &[u8], earlier: &UserTable) -> Option<&Arc<User>> {
        let created = |table: &UserTable| table.document.users().get(name).map(|user| user.created);
        self.find(name).filter(|_| name == DEFAULT_USER || created(self) == created(earlier))
    }

    /// Whether `default` depends on this node's settings alone, and so cannot be out of date.
    pub fn is_default_local(&self) -> bool {
        self.document.users().get(DEFAULT_USER).is_none()
    }

    /// Whether a login as `name` can be decided now.
    pub fn can_decide(&self, name: &[u8]) -> bool {
        self.is_current || name == DEFAULT_USER && self.is_default_local() && !self.is_lost
    }

    /// The user `name`, if it may log in now.
    pub fn enabled(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.find(name).filter(|user| user.is_enabled && self.can_decide(name))
    }

    /// The user `name`, if it may log in with `password`.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<&Arc<User>> {
        // First, so that an unknown name takes as long as a wrong password.
        let hash = PasswordHash::of(password);
        self.enabled(name).filter(|user| user.credentials.accepts(&hash))
    }

    /// Whether a new connection is `default` without a login.
    pub fn is_default_open(&self) -> bool {
        self.can_decide(DEFAULT_USER) && self.is_default_nopass()
    }

    /// Whether `default` is on and has no password, as far as this node knows.
    pub fn is_default_nopass(&self) -> bool {
        self.default_user().is_enabled && self.default_user().credentials.is_nopass
    }
}
