//! A running Redis, Valkey or Redis Cluster that data is taken from, or exported to.

use std::io::{self, ErrorKind};

use parking_lot::Mutex;

use kvorum_base::limits::SLOTS;
use kvorum_base::shared_sort::SharedSort;
use kvorum_config::tls::connector::TlsConnector;
use kvorum_resp::value::RespValue;
use kvorum_ring::slot::slot_of;

use super::about;
use super::connection::{
    Credentials, Requester, SILENCE_MAX, ServerAddress, TLS_REQUIRED, open_connection, tls_required,
};
use super::source_info::SourceInfo;
use kvorum_net::resp_connection::RespConnection;

/// Sorted ranges of hash slots, with both ends included.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SlotRanges(pub(super) Vec<(u16, u16)>);

impl SlotRanges {
    pub(super) fn all() -> SlotRanges {
        SlotRanges(vec![(0, SLOTS - 1)])
    }

    pub(super) fn is_all(&self) -> bool {
        self.0 == [(0, SLOTS - 1)]
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        if self.is_all() {
            return true;
        }
        let slot = slot_of(key).0;
        self.0.iter().any(|&(first, last)| (first..=last).contains(&slot))
    }
}

/// A primary and its slots. A server that is not in a cluster has all slots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Shard {
    pub(super) address: ServerAddress,
    pub(super) slots: SlotRanges,
}

/// A line of CLUSTER NODES.
pub(super) struct ClusterNode {
    pub(super) id: String,
    pub(super) is_failed: bool,
    pub(super) is_myself: bool,
    is_primary: bool,
    pub(super) epoch: u64,
    pub(super) shard: Shard,
    /// A slot that it is importing or migrating.
    pub(super) open_slot: Option<u16>,
}

/// Runs CLUSTER NODES on a connection to `asked`.
pub(super) fn cluster_nodes(
    connection: &mut RespConnection,
    asked: &ServerAddress,
) -> io::Result<Vec<ClusterNode>> {
    let reply = connection.call(&[b"CLUSTER", b"NODES"])?;
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
    Ok(text.lines().filter_map(|line| parse_node(line, asked)).collect())
}

fn parse_node(line: &str, asked: &ServerAddress) -> Option<ClusterNode> {
    let words: Vec<&str> = line.split(' ').collect();
    let has_flag = |flag| words.get(2).is_some_and(|all| all.split(',').any(|one| one == flag));
    let (host, port) = words.get(1)?.split(['@', ',']).next()?.rsplit_once(':')?;
    let address = match has_flag("myself") {
        true => asked.clone(),
        false => {
            ServerAddress { host: host.trim_matches(['[', ']']).into(), port: port.parse().ok()? }
        }
    };
    // An open slot is listed as `[SLOT->-ID]` or `[SLOT-<-ID]`, which does not parse as a range.
    let open_slot = words
        .iter()
        .skip(8)
        .find_map(|word| word.strip_prefix('[')?.split_once('-')?.0.parse().ok());
    let ranges = words.iter().skip(8).filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse().ok()?, last.parse().ok()?))
    });
    let shard = Shard { address, slots: SlotRanges(ranges.collect()) };
    Some(ClusterNode {
        id: words[0].to_owned(),
        is_failed: has_flag("fail") || has_flag("fail?") || has_flag("noaddr"),
        is_myself: has_flag("myself"),
        is_primary: has_flag("master"),
        epoch: words.get(6)?.parse().ok()?,
        shard,
        open_slot,
    })
}

/// The server that a `redis://` URL names. It is not `Debug`, because it holds a password.
pub struct LiveServer {
    /// What messages call it. Its flags for TLS begin with that word.
    role: &'static str,
    address: ServerAddress,
    credentials: Credentials,
    /// The other nodes of its cluster, which are asked if it is down.
    other_nodes: Mutex<Vec<ServerAddress>>,
}

impl LiveServer {
    /// Parses `redis[s]://[[USER]:PASSWORD@]HOST[:PORT]`. `password` applies if the URL has none,
    /// and `tls` to `rediss`. Errors do not quote the URL.
    pub fn parse(
        url: &str,
        password: Option<Vec<u8>>,
        tls: Option<TlsConnector>,
    ) -> Result<LiveServer, &'static str> {
        const INVALID: &str = "the URL is not of the form redis[s]://[[USER]:PASSWORD@]HOST[:PORT]";
        let (rest, tls) = match url.split_once("://").ok_or(INVALID)? {
            ("redis" | "valkey", _) if tls.is_some() => {
                return Err("the server's TLS flags need a rediss:// URL");
            }
            ("redis" | "valkey", rest) => (rest, None),
            ("rediss" | "valkeys", rest) => (rest, Some(tls.unwrap_or_default())),
            _ => return Err(INVALID),
        };
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, own_password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        if !matches!(database, "" | "0") {
            return Err("all databases are copied, so the URL must not name one");
        }
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| INVALID)?),
            None => (authority, 6379),
        };
        let host = Some(host.trim_matches(['[', ']'])).filter(|host| !host.is_empty());
        let given = |text: &str| Some(percent_decode(text)).filter(|text| !text.is_empty());
        Ok(LiveServer {
            role: "source",
            address: ServerAddress { host: host.ok_or(INVALID)?.to_owned(), port },
            credentials: Credentials {
                user: given(user),
                password: given(own_password).or(password),
                tls,
            },
            other_nodes: Mutex::default(),
        })
    }

    /// The same server, under another word in messages.
    #[must_use]
    pub fn with_role(self, role: &'static str) -> LiveServer {
        LiveServer { role, ..self }
    }

    /// The address in the URL.
    pub fn address(&self) -> &ServerAddress {
        &self.address
    }

    /// Whether it has answered as a Redis Cluster.
    pub(super) fn is_known_cluster(&self) -> bool {
        !self.other_nodes.lock().is_empty()
    }

    /// Connects to one of its servers, and authenticates.
    pub(super) fn connect(&self, address: &ServerAddress) -> io::Result<RespConnection> {
        let connect = || {
            let mut connection = open_connection(address, &self.credentials, SILENCE_MAX)?;
            match connection.ask(&[b"PING"])? {
                RespValue::Error(text) if text == TLS_REQUIRED => Err(tls_required()),
                RespValue::Error(text) if text.starts_with(b"NOAUTH") => Err(io::Error::new(
                    ErrorKind::PermissionDenied,
                    "a password is needed; give it in the URL or in REDISCLI_AUTH",
                )),
                _ => Ok(connection),
            }
        };
        let with_advice = |why: io::Error| match why.kind() {
            // Redis's TLS port closes a plain connection without a word.
            ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof
                if self.credentials.tls.is_none() =>
            {
                io::Error::new(why.kind(), format!("{why}; if it is a TLS port, use rediss://"))
            }
            // The advice on TLS names the flags for the cluster.
            kind if self.credentials.tls.is_some() => {
                io::Error::new(kind, why.to_string().replace(" --", &format!(" --{}-", self.role)))
            }
            _ => why,
        };
        connect().map_err(|why| about(format_args!("{} {address}", self.role), with_advice(why)))
    }

    /// The primaries of its Redis Cluster in the order of their slots, also those without any.
    /// Empty if it is a single server.
    pub(super) fn cluster_primaries(&self) -> io::Result<Vec<ClusterNode>> {
        let others = self.other_nodes.lock().clone();
        let first = self.primaries_known_to(&self.address);
        first
            .or_else(|why| others.iter().find_map(|it| self.primaries_known_to(it).ok()).ok_or(why))
    }

    fn primaries_known_to(&self, address: &ServerAddress) -> io::Result<Vec<ClusterNode>> {
        let mut connection = self.connect(address)?;
        if *address == self.address && !SourceInfo::read(&mut connection)?.is_cluster {
            return Ok(Vec::new());
        }
        let mut nodes = cluster_nodes(&mut connection, address)?;
        *self.other_nodes.lock() = nodes.iter().map(|node| node.shard.address.clone()).collect();
        nodes.retain(|node| node.is_primary);
        nodes.shared_sort_by(|one, other| one.shard.slots.cmp(&other.shard.slots));
        if nodes.iter().all(|node| node.shard.slots.0.is_empty()) {
            return Err(io::Error::other(format!("the cluster of {address} has no slots")));
        }
        Ok(nodes)
    }

    /// The servers that own slots, given its [primaries](Self::cluster_primaries).
    pub(super) fn shards_of(&self, primaries: &[ClusterNode]) -> Vec<Shard> {
        if primaries.is_empty() {
            return vec![Shard { address: self.address.clone(), slots: SlotRanges::all() }];
        }
        let shards = primaries.iter().map(|node| node.shard.clone());
        shards.filter(|it| !it.slots.0.is_empty()).collect()
    }

    /// Connects to the current primary of these slots.
    pub(super) fn connect_to_primary(&self, slots: &SlotRanges) -> io::Result<RespConnection> {
        let shards = self.shards_of(&self.cluster_primaries()?);
        let shard = shards.into_iter().find(|shard| shard.slots == *slots);
        self.connect(&shard.ok_or_else(|| io::Error::other("the slots have moved"))?.address)
    }
}

/// Decodes `%XX`. Any other `%` stands for itself.
fn percent_decode(text: &str) -> Vec<u8> {
    let (mut decoded, mut rest) = (Vec::new(), text.as_bytes());
    let digit = |byte: Option<&u8>| char::from(*byte?).to_digit(16);
    while let Some(&byte) = rest.split_off_first() {
        match (byte, digit(rest.first()), digit(rest.get(1))) {
            (b'%', Some(high), Some(low)) => {
                decoded.push((high * 16 + low) as u8);
                rest = &rest[2..];
            }
            _ => decoded.push(byte),
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_give_address_and_credentials() {
        for (url, expected) in [
            ("redis://db", "db:6379 / fallback"),
            ("valkey://[::1]:7000/0", "[::1]:7000 / fallback"),
            ("redis://[::1]", "[::1]:6379 / fallback"),
            ("redis://:p%40ss%@db:1/", "db:1 / p@ss%"),
            ("redis://secret@db", "db:6379 / secret"),
            ("redis://ann:a@b/c@db", "db:6379 ann/ a@b/c"),
            ("redis://ann:@db", "db:6379 ann/ fallback"),
        ] {
            let source = LiveServer::parse(url, Some(b"fallback".to_vec()), None).expect(url);
            let [user, password] = [source.credentials.user, source.credentials.password]
                .map(|text| String::from_utf8(text.unwrap_or_default()).unwrap());
            assert_eq!(format!("{} {user}/ {password}", source.address), expected);
        }
        for url in ["redis://", "redis://db:x", "http://db", "redis://db/3"] {
            assert!(LiveServer::parse(url, None, None).is_err(), "{url}");
        }
        assert!(LiveServer::parse("redis://db", None, Some(TlsConnector::default())).is_err());
    }

    #[test]
    fn cluster_nodes_line_tells_owned_slots_from_open_ones() {
        let asked = ServerAddress { host: "seed".into(), port: 1 };
        let line = "id 10.0.0.2:7001@17001,name master,fail? - 0 0 2 connected 0-9 12 [13-<-x]";
        let node = parse_node(line, &asked).unwrap();
        assert_eq!(node.shard.address.to_string(), "10.0.0.2:7001");
        assert_eq!((node.open_slot, node.epoch), (Some(13), 2));
        assert_eq!((node.shard.slots.0, node.is_failed), (vec![(0, 9), (12, 12)], true));
    }
}
