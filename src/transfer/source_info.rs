//! What a server of the source says of itself: in INFO or, if that is denied, in HELLO.

use std::io;

use kvorum_resp::value::RespValue;

use super::connection::{Requester, ServerAddress, info_value, map_field};
use super::document_write::JsonModule;
use super::printable;

/// The end of a replication stream at one instant.
pub(super) struct StreamEnd {
    pub(super) id: String,
    pub(super) offset: u64,
}

/// The JSON module that a server has, or else the one that it would load.
pub(super) fn read_json_module(server: &mut dyn Requester) -> io::Result<JsonModule> {
    // ACL rules do not apply to HELLO. A server that lacks it is older than Valkey.
    let reply = server.ask(&[b"HELLO", b"2"])?;
    let is = |map, field, text: &str| {
        map_field(map, field).and_then(RespValue::as_bytes) == Some(text.as_bytes())
    };
    let modules = map_field(&reply, "modules").and_then(RespValue::as_items).unwrap_or_default();
    let has = |name| modules.iter().any(|module| is(module, "name", name));
    Ok(match has("json") || is(&reply, "server", "valkey") && !has("ReJSON") {
        true => JsonModule::ValkeyJson,
        false => JsonModule::RedisJson,
    })
}

/// The state of one server.
pub(super) struct SourceInfo {
    /// The reply to INFO; empty if that is denied.
    text: String,
    /// Whether it has only the keys of its own slots.
    pub(super) is_cluster: bool,
    pub(super) is_replica: bool,
}

impl SourceInfo {
    pub(super) fn read(server: &mut dyn Requester) -> io::Result<SourceInfo> {
        let text = match server.ask(&[b"INFO"])? {
            RespValue::Error(denial) => return SourceInfo::read_hello(server, &denial),
            reply => String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned(),
        };
        // A node of Kvorum answers for its whole cluster.
        let is_redis = info_value(&text, "kvorum_version").is_none();
        let is_cluster = is_redis && info_value(&text, "cluster_enabled") == Some("1");
        let is_replica = is_redis && info_value(&text, "role") == Some("slave");
        Ok(SourceInfo { text, is_cluster, is_replica })
    }

    /// ACL rules do not apply to HELLO.
    fn read_hello(server: &mut dyn Requester, denial: &[u8]) -> io::Result<SourceInfo> {
        let reply = server.ask(&[b"HELLO", b"2"])?;
        let field = |name| {
            let value = map_field(&reply, name).and_then(RespValue::as_bytes);
            value.ok_or_else(|| io::Error::other(format!("INFO: {}", printable(denial))))
        };
        let (is_cluster, is_replica) = (field("mode")? == b"cluster", field("role")? != b"master");
        Ok(SourceInfo { text: String::new(), is_cluster, is_replica })
    }

    fn field(&self, name: &str) -> Option<&str> {
        info_value(&self.text, name)
    }

    /// How many changes its clients have made since it last saved.
    pub(super) fn change_count(&self) -> Option<u64> {
        self.field("rdb_changes_since_last_save")?.parse().ok()
    }

    pub(super) fn stream_end(&self) -> Option<StreamEnd> {
        // Before Redis 4, a stream had the id of its process.
        let id = self.field("master_replid").or(self.field("run_id"))?.to_owned();
        Some(StreamEnd { id, offset: self.field("master_repl_offset")?.parse().ok()? })
    }

    /// The server that a replica is receiving writes from.
    pub(super) fn linked_primary(&self) -> io::Result<ServerAddress> {
        let port = self.field("master_port").and_then(|port| port.parse().ok());
        let Some((host, port)) = self.field("master_host").zip(port) else {
            return Err(io::Error::other("its primary is unknown without INFO"));
        };
        let primary = ServerAddress { host: host.to_owned(), port };
        match self.field("master_link_status") {
            Some("up") => Ok(primary),
            _ => Err(io::Error::other(format!("its link to the primary {primary} is down"))),
        }
    }

    /// Whether `min-replicas-to-write` is in effect.
    pub(super) fn has_replica_minimum(&self) -> bool {
        self.field("min_slaves_good_slaves").is_some()
    }
}
