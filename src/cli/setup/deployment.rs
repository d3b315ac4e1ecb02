//! The operator's choices for a new cluster.

use kvorum_config::members::members;
use kvorum_ring::contract::ConsistencyLevel;
use kvorum_ring::member::Member;

use crate::connection_choice::split_host;

const DEFAULT_PORT: u16 = 6379;

/// What a store is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Programs that were written for one Redis.
    Programs,
    Cache,
    Sharded,
}

impl Purpose {
    pub(super) const ALL: [Purpose; 3] = [Purpose::Programs, Purpose::Cache, Purpose::Sharded];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Purpose::Programs => "programs",
            Purpose::Cache => "cache",
            Purpose::Sharded => "sharded",
        }
    }

    pub(super) fn parse(text: &str) -> Result<Purpose, String> {
        let found = Purpose::ALL.into_iter().find(|it| text.eq_ignore_ascii_case(it.name()));
        found.ok_or_else(|| format!("{text:?} is none of programs, cache and sharded"))
    }

    /// The recommended level.
    pub(super) const fn level(self) -> ConsistencyLevel {
        match self {
            Purpose::Programs => ConsistencyLevel::Linear,
            Purpose::Cache | Purpose::Sharded => ConsistencyLevel::Eventual,
        }
    }
}

/// A cluster with one node on each machine.
#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) members: Vec<Member>,
    pub(super) purpose: Purpose,
    pub(super) level: ConsistencyLevel,
    pub(super) has_tls: bool,
}

impl Deployment {
    /// What the operator may not expect of these choices.
    pub(super) fn warning(&self) -> Option<&'static str> {
        match self.members.len() {
            1 => Some("one node has the only copy of the data; a failover needs three"),
            2 if self.level == ConsistencyLevel::Eventual => Some(
                "two nodes acknowledge a write that only one has, so a failover can lose it; use three",
            ),
            2 => Some("two nodes take no writes while either is down; a failover needs three"),
            _ => (self.purpose == Purpose::Programs && self.level != ConsistencyLevel::Linear)
                .then_some("below linear, a failure can grant a lock twice or apply half a script"),
        }
    }
}

/// Parses members that are separated by spaces or commas, and may lack their port.
pub(super) fn parse_nodes(text: &str) -> Result<Vec<Member>, String> {
    let with_port = |entry: &str| {
        let (address, options) = entry.split_at(entry.find([';', '@']).unwrap_or(entry.len()));
        let (id, address) = address.split_at(address.find('=').map_or(0, |at| at + 1));
        let (host, port) = split_host(address).map_err(|why| format!("a node {why}"))?;
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Ok(format!("{id}{host}:{}{options}", port.unwrap_or(DEFAULT_PORT)))
    };
    let entries = text.split([' ', '\t', ',']).filter(|entry| !entry.is_empty());
    let entries: Vec<String> = entries.map(with_port).collect::<Result<_, String>>()?;
    if entries.is_empty() {
        return Err("name at least one machine".to_owned());
    }
    let all = members(&entries.join(","))?;
    for (nth, member) in all.iter().enumerate() {
        let ip = member.host.parse::<std::net::IpAddr>().ok();
        let is_local = ip.is_some_and(|ip| ip.is_loopback()) || member.host == "localhost";
        if ip.is_some_and(|ip| ip.is_unspecified()) || is_local && all.len() > 1 {
            return Err(format!(
                "other machines cannot reach a node at {}; for nodes on this one, run kvorum dev",
                member.host
            ));
        }
        if all[..nth].iter().any(|other| other.host.eq_ignore_ascii_case(&member.host)) {
            return Err(format!("two nodes are on {}; give each a machine", member.host));
        }
    }
    Ok(all)
}
