//! ACL LOG: a node's recent failed logins and denied commands.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_base::time::UnixMs;
use kvorum_command::acl::denial::Denial;
use kvorum_command::spec::Spec;
use kvorum_runtime::lock::Mutex;

/// A denial is counted with an equal one among this many latest entries, if that is recent.
const GROUPED_AMONG: usize = 10;
const GROUPED_WITHIN_MS: u64 = 60_000;

/// A longer name is cut, so that a client cannot fill the memory or the disk through the logs.
const NAME_SIZE_MAX: usize = 256;

/// What was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialReason {
    /// Authentication has failed.
    Auth,
    /// The command is not allowed.
    Command,
    /// A key is not allowed.
    Key,
    /// A channel is not allowed.
    Channel,
}

impl DenialReason {
    /// The `reason` in ACL LOG.
    pub const fn name(self) -> &'static str {
        match self {
            DenialReason::Auth => "auth",
            DenialReason::Command => "command",
            DenialReason::Key => "key",
            DenialReason::Channel => "channel",
        }
    }
}

/// The client that was denied, and where.
#[derive(Clone, Debug)]
pub struct DenialOrigin {
    /// `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// Its address; for a script whose client is unknown, the node that sent it.
    pub address: String,
    /// Its line in CLIENT LIST.
    pub client_info: String,
}

/// One failed login or denied command.
#[derive(Clone, Debug)]
pub struct DeniedAccess {
    /// What was denied.
    pub reason: DenialReason,
    /// The user's name.
    pub user: Vec<u8>,
    /// The command's name.
    pub command: &'static str,
    /// The command, key or channel.
    pub object: Vec<u8>,
    /// Where the request came from.
    pub origin: DenialOrigin,
}

pub(super) fn shortened(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_SIZE_MAX)]
}

/// What kind of thing a request was denied, and its shortened name.
pub(super) fn reason_and_object<'a>(
    denial: Denial,
    spec: &Spec,
    args: &[&'a [u8]],
) -> (DenialReason, &'a [u8]) {
    let (reason, object) = match denial {
        Denial::Command => (DenialReason::Command, spec.name.as_bytes()),
        Denial::Key(at) => (DenialReason::Key, args[at]),
        Denial::Channel(at) => (DenialReason::Channel, args[at]),
        Denial::SortPattern(_) | Denial::AllKeys => (DenialReason::Key, &b"*"[..]),
    };
    (reason, shortened(object))
}

impl DeniedAccess {
    /// A failed login by `command`, which the client has `spelled` in any case.
    pub fn login(
        user: &[u8],
        (command, spelled): (&'static str, &[u8]),
        origin: DenialOrigin,
    ) -> DeniedAccess {
        let user = shortened(user).to_vec();
        DeniedAccess { reason: DenialReason::Auth, user, command, object: spelled.into(), origin }
    }

    /// A denied request.
    pub fn request(
        denial: Denial,
        user: &[u8],
        (spec, args): (&Spec, &[&[u8]]),
        origin: DenialOrigin,
    ) -> DeniedAccess {
        let (reason, object) = reason_and_object(denial, spec, args);
        let (user, object) = (shortened(user).to_vec(), object.to_vec());
        DeniedAccess { reason, user, command: spec.name, object, origin }
    }
}

/// One or more equal denials.
#[derive(Clone, Debug)]
pub struct DenialEntry {
    /// The `entry-id` in ACL LOG.
    pub id: u64,
    /// How many denials it stands for.
    pub count: u64,
    /// When the first one happened.
    pub created: UnixMs,
    /// When the last one happened.
    pub updated: UnixMs,
    /// The latest of them.
    pub denied: DeniedAccess,
}

/// The entries, latest first.
#[derive(Debug, Default)]
pub struct DenialLog {
    /// With the id of the next one.
    entries: Mutex<(VecDeque<DenialEntry>, u64)>,
    count_max: AtomicUsize,
}

impl DenialLog {
    /// Follows `acllog-max-len`.
    pub fn set_count_max(&self, count_max: usize) {
        self.count_max.store(count_max, Ordering::Relaxed);
    }

    pub(super) fn record(&self, denied: DeniedAccess, now: UnixMs) {
        let (entries, next_id) = &mut *self.entries.lock();
        let is_alike = |DenialEntry { denied: other, updated, .. }: &DenialEntry| {
            (other.reason, other.origin.context) == (denied.reason, denied.origin.context)
                && (&other.object, &other.user) == (&denied.object, &denied.user)
                && now.0.abs_diff(updated.0) <= GROUPED_WITHIN_MS
        };
        let alike = entries.iter().take(GROUPED_AMONG).position(is_alike);
        let entry = match alike.and_then(|at| entries.remove(at)) {
            Some(entry) => DenialEntry { count: entry.count + 1, updated: now, denied, ..entry },
            None => {
                *next_id += 1;
                DenialEntry { id: *next_id - 1, count: 1, created: now, updated: now, denied }
            }
        };
        entries.push_front(entry);
        entries.truncate(self.count_max.load(Ordering::Relaxed));
    }

    /// At most `count` entries, latest first.
    pub fn latest(&self, count: usize) -> Vec<DenialEntry> {
        self.entries.lock().0.iter().take(count).cloned().collect()
    }

    /// Runs ACL LOG RESET.
    pub fn clear(&self) {
        self.entries.lock().0.clear();
    }
}
