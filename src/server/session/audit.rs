//! Chooses the commands of a connection that go to the audit log.

use crate::Server;
use kvorum_base::unlikely;
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::parse::is_keyword;

use super::Session;

/// Whether an administrative command changes users, settings or members, or reveals all data.
fn is_audited(spec: &Spec, args: &[&[u8]]) -> bool {
    let is_at = |at: usize, word: &str| args.get(at).is_some_and(|arg| is_keyword(arg, word));
    match spec.name {
        "acl|deluser" | "acl|load" | "acl|save" | "acl|setuser" | "config|resetstat"
        | "config|rewrite" | "config|set" | "kv.backup|start" | "kv.giveup"
        | "kv.keyspace|alter" | "kv.keyspace|create" | "kv.keyspace|drop" | "kv.linear|recover"
        | "kv.linear|transfer" | "monitor" | "shutdown" | "sync" => true,
        "acl|log" => is_at(2, "reset"),
        "kv.cluster" => !is_at(1, "status") && !is_at(1, "plan"),
        _ => false,
    }
}

impl Session {
    /// Records a command that has run, if it is audited. `reply` is empty if it comes later.
    #[inline]
    pub(super) fn audit(&self, server: &Server, spec: &Spec, args: &[&[u8]], reply: &[u8]) {
        let log = &server.node.access.audit;
        if unlikely!(spec.flags.has(Flag::Admin)) && log.is_open() && is_audited(spec, args) {
            let result = match reply.first() {
                None => "submitted",
                Some(b'-') => "error",
                Some(_) => "ok",
            };
            let address = self.client.address.to_string();
            log.record_command(&self.login.user().name, &address, args, result);
        }
    }
}
