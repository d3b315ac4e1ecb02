//! The audit log: one JSON object per line, for failed logins, denied commands, and changes of
//! users, settings and members.
//!
//! Invariants: a line is ASCII, whatever clients sent, and holds no password and no hash of one.
//! The file is opened for each line, so it may be rotated at any time.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::{Value, json};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::common::command_trace::redacted_args;
use kvorum_base::id::NodeId;
use kvorum_meta::users::{StoredUser, UserDocument};
use kvorum_metrics::counters::Metrics;
use kvorum_ring::member::Member;
use kvorum_ring::topology::Topology;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

use super::denial_log::{DenialReason, DeniedAccess, shortened};

/// Anyone who can connect can cause denials, so only this many per second are written.
const DENIALS_PER_S_MAX: u32 = 100;

#[derive(Debug, Default)]
struct AuditState {
    /// The start of the current second, and the denials in it.
    window: Option<(Instant, u32)>,
    /// Events that were not written since the last line.
    dropped: u64,
    is_failing: bool,
}

/// A node's audit log. It writes nothing until it is opened.
#[derive(Debug)]
pub struct AuditLog {
    target: OnceLock<(PathBuf, NodeId)>,
    state: Mutex<AuditState>,
    metrics: Arc<Metrics>,
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Bytes from a client as printable ASCII, with Rust's escapes.
fn escaped(text: &[u8]) -> String {
    shortened(text).escape_ascii().to_string()
}

impl AuditLog {
    pub(super) fn new(metrics: &Arc<Metrics>) -> AuditLog {
        AuditLog { target: OnceLock::new(), state: Mutex::default(), metrics: metrics.clone() }
    }

    /// Appends to `path` from now on.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn open(&self, path: &Path, node: NodeId) -> io::Result<()> {
        open_file(path)?;
        self.target.get_or_init(|| (path.to_owned(), node));
        Ok(())
    }

    /// Whether there is a file to write to.
    pub fn is_open(&self) -> bool {
        self.target.get().is_some()
    }

    pub(super) fn record_denial(&self, denied: &DeniedAccess) {
        if !self.is_open() || !self.admit_denial(Instant::now()) {
            return;
        }
        let mut fields = json!({ "user": escaped(&denied.user), "client": denied.origin.address });
        if denied.reason == DenialReason::Auth {
            return self.write("login_failed", fields);
        }
        fields["command"] = denied.command.into();
        fields["reason"] = denied.reason.name().into();
        fields["object"] = escaped(&denied.object).into();
        fields["context"] = denied.origin.context.into();
        self.write("command_denied", fields);
    }

    fn admit_denial(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        state.window.take_if(|(start, _)| now.duration_since(*start) >= Duration::from_secs(1));
        let (_, count) = state.window.get_or_insert((now, 0));
        *count = count.saturating_add(1);
        let is_admitted = *count <= DENIALS_PER_S_MAX;
        if !is_admitted {
            state.dropped += 1;
            self.metrics.audit_events_dropped.bump();
        }
        is_admitted
    }

    /// Records an administrative command. `result` is `ok`, `error` or `submitted`.
    pub fn record_command(&self, user: &[u8], client: &str, args: &[&[u8]], result: &str) {
        let args: Vec<String> = redacted_args(args).iter().map(|arg| escaped(arg)).collect();
        let fields =
            json!({ "user": escaped(user), "client": client, "args": args, "result": result });
        self.write("admin_command", fields);
    }

    /// Records a new version of the users, wherever it was made.
    pub(super) fn record_users(&self, before: &UserDocument, after: &UserDocument) {
        if !self.is_open() {
            return;
        }
        let describe = |name: &[u8], user: &StoredUser| {
            let (hashes, rules): (Vec<_>, Vec<_>) =
                user.rules.iter().partition(|rule| rule.starts_with(b"#"));
            let rules: Vec<String> = rules.into_iter().map(|rule| escaped(rule)).collect();
            json!({ "user": escaped(name), "rules": rules, "passwords": hashes.len() })
        };
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for (name, user) in after.users().changes_since(before.users()) {
            match user {
                Some(user) => changed.push(describe(&name, &user)),
                None => removed.push(escaped(&name)),
            }
        }
        let fields = json!({ "version": after.version, "changed": changed, "removed": removed });
        self.write("users_changed", fields);
    }

    /// Records a topology whose members or weights differ from the previous one's.
    pub(crate) fn record_members(&self, before: &Topology, after: &Topology) {
        let members = |topology: &Topology| -> Vec<Value> {
            let describe =
                |one: &Member| json!({ "node": one.node.to_string(), "weight": one.weight });
            topology.members().iter().map(describe).collect()
        };
        if members(before) != members(after) {
            let fields = json!({ "epoch": after.epoch().0, "members": members(after) });
            self.write("members_changed", fields);
        }
    }

    fn write(&self, event: &str, mut fields: Value) {
        let Some((path, node)) = self.target.get() else { return };
        let (mut state, mut time) = (self.state.lock(), String::new());
        // Writing to a string cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        fields["time"] = time.into();
        fields["node"] = node.to_string().into();
        fields["event"] = event.into();
        if state.dropped > 0 {
            fields["dropped_before"] = state.dropped.into();
        }
        let line = format!("{fields}\n");
        match open_file(path).and_then(|mut file| file.write_all(line.as_bytes())) {
            Ok(()) => (state.dropped, state.is_failing) = (0, false),
            Err(why) => {
                state.dropped += 1;
                self.metrics.audit_events_dropped.bump();
                if !std::mem::replace(&mut state.is_failing, true) {
                    error!(path = %path.display(), %why, "cannot write the audit log; events are lost");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_denials_is_limited_and_the_next_line_counts_the_rest() {
        let dir = tempfile::tempdir().unwrap();
        let (path, log) = (dir.path().join("audit"), AuditLog::new(&Arc::default()));
        log.open(&path, NodeId(1)).unwrap();
        let start = Instant::now();
        assert_eq!((0..250).filter(|_| log.admit_denial(start)).count(), 100);
        assert!(log.admit_denial(start + Duration::from_secs(1)));
        log.record_command(b"default", "client", &[b"SHUTDOWN"], "ok");
        let line: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        assert_eq!(line["dropped_before"], 150);
    }
}
