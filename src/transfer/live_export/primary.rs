//! One primary of an export's target: its connection, and the writes that wait for it.

use std::io;
use std::sync::LazyLock;

use bytes::Bytes;

use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_net::resp_connection::{RespConnection, put_request};
use kvorum_rdb::Dialect;
use kvorum_resp::value::RespValue;
use kvorum_runtime::time::Instant;

use super::marker::{self, FoundMarker};
use crate::connection::{Requester, TOO_MANY_CLIENTS, info_value, send_transaction};
use crate::feed::Setback;
use crate::key_scan::{DumpedKey, dump_keys, libraries_of};
use crate::source::{LiveServer, Shard, cluster_nodes};
use crate::{now_ms, parse_number, printable};

/// The name of the connections that write.
const CLIENT_NAME: &str = "kvorum-export";

/// The default of `proto-max-bulk-len`.
const ARGUMENT_SIZE_DEFAULT: usize = 512 << 20;

/// The errors of a server that may take the same request later.
const TEMPORARY_CODES: [&str; 11] = [
    "LOADING",
    "BUSY",
    "OOM",
    "READONLY",
    "MISCONF",
    "NOREPLICAS",
    "MASTERDOWN",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "MOVED",
    "ASK",
];

/// What a request writes.
pub(super) enum ExportItem {
    Key(u64, Vec<u8>),
    Libraries,
}

/// What a reply answers.
enum WaitingRequest {
    Restore(ExportItem),
    Deletion,
    Other,
}

/// What the server has rejected, and the reason.
pub(super) type Rejection = (ExportItem, String);

pub(super) struct Primary {
    pub(super) shard: Shard,
    /// Its id and configuration epoch, in a Redis Cluster.
    pub(super) identity: Option<(String, u64)>,
    connection: RespConnection,
    /// Changes when its process restarts.
    pub(super) run_id: String,
    pub(super) dialect: Dialect,
    /// Whether it has the [older form](kvorum_rdb::encode::has_listpack_edge_size) of listpacks.
    pub(super) pads_edge_sizes: bool,
    pub(super) databases: u64,
    pub(super) argument_size_max: usize,
    /// Whether it deletes keys when it is full.
    pub(super) evicts: bool,
    /// Whether it has rejected a request for lack of memory.
    pub(super) is_full: bool,
    /// By how many milliseconds its clock is ahead of this machine's.
    pub(super) clock_lead_ms: i64,
    /// The source texts of its function libraries, once the waiting requests have run.
    pub(super) libraries: Vec<Vec<u8>>,
    /// How many keys its deletions have found. It removes expired keys itself.
    pub(super) deleted: u64,
    /// Encoded requests, and what each does.
    requests: Vec<u8>,
    items: Vec<WaitingRequest>,
    /// The database that they leave selected.
    database: u64,
}

/// This machine's time without later steps, which a target on the same machine would share.
pub(super) fn steady_now_ms() -> i64 {
    static ORIGIN: LazyLock<(u64, Instant)> = LazyLock::new(|| (now_ms(), Instant::now()));
    ORIGIN.0 as i64 + ORIGIN.1.elapsed().as_millis() as i64
}

impl Primary {
    /// Connects, and learns what the server takes.
    pub(super) fn open(
        server: &LiveServer,
        shard: Shard,
        identity: Option<(String, u64)>,
    ) -> io::Result<Primary> {
        let mut primary = Primary {
            connection: server.connect(&shard.address).map_err(as_retry)?,
            shard,
            identity,
            run_id: String::new(),
            dialect: Dialect::Redis,
            pads_edge_sizes: false,
            databases: 1,
            argument_size_max: ARGUMENT_SIZE_DEFAULT,
            evicts: false,
            is_full: false,
            clock_lead_ms: 0,
            libraries: Vec::new(),
            deleted: 0,
            requests: Vec::new(),
            items: Vec::new(),
            database: 0,
        };
        primary.learn_server().map(|()| primary)
    }

    fn learn_server(&mut self) -> io::Result<()> {
        let reply = self.call(&[b"INFO"])?;
        let info = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
        let field = |name| info_value(&info, name);
        if field("kvorum_version").is_some() {
            let advice = "to copy one cluster to another, use `kvorum backup` and `kvorum restore`";
            return Err(self.error(&format!("this is a node of Kvorum, and not a Redis; {advice}")));
        }
        if field("role") == Some("slave") {
            return Err(self.setback("it is a replica; name its primary"));
        }
        let [valkey, redis] = ["valkey_version", "redis_version"].map(|name| {
            let mut numbers = field(name)?.split('.').map_while(|it| it.parse::<u32>().ok());
            numbers.next().zip(numbers.next())
        });
        self.dialect = if valkey >= Some((9, 0)) { Dialect::Valkey } else { Dialect::Redis };
        self.pads_edge_sizes = valkey < Some((9, 1)) && redis < Some((8, 8));
        self.evicts = field("maxmemory").is_some_and(|limit| limit != "0")
            && field("maxmemory_policy") != Some("noeviction");
        self.run_id = field("run_id").unwrap_or_default().to_owned();
        self.libraries = libraries_of(self.ask(&[b"FUNCTION", b"DUMP"])?)?;
        let limit = self.ask(&[b"CONFIG", b"GET", b"proto-max-bulk-len"])?;
        let limit = limit.as_items().and_then(|pair| parse_number(pair.get(1)?.as_bytes()?));
        self.argument_size_max = limit.unwrap_or(ARGUMENT_SIZE_DEFAULT);
        self.databases = self.connection.count_databases().map_err(as_retry)?;
        self.ask(&[b"CLIENT", b"SETNAME", CLIENT_NAME.as_bytes()]).map(drop)
    }

    /// A late request of a lost connection could undo a newer round, unless a WATCH covers it.
    pub(super) fn kill_earlier_connections(&mut self) -> io::Result<()> {
        let RespValue::Integer(own) = self.call(&[b"CLIENT", b"ID"])? else { return Ok(()) };
        let list = self.call(&[b"CLIENT", b"LIST", b"TYPE", b"normal"])?;
        let (own, name) = (own.to_string(), format!("name={CLIENT_NAME}"));
        for line in String::from_utf8_lossy(list.as_bytes().unwrap_or_default()).lines() {
            let id = line.split(' ').find_map(|field| field.strip_prefix("id="));
            if let Some(id) = id.filter(|id| *id != own && line.split(' ').any(|it| it == name)) {
                self.call(&[b"CLIENT", b"KILL", b"ID", id.as_bytes()])?;
            }
        }
        Ok(())
    }

    fn error(&self, why: &str) -> io::Error {
        io::Error::other(format!("target {}: {why}", self.shard.address))
    }

    fn setback(&self, why: &str) -> io::Error {
        Setback::Retry(self.error(why).to_string()).into()
    }

    /// The next reply. An error reply is returned, unless it is temporary.
    fn receive(&mut self) -> io::Result<RespValue> {
        let reply = self.connection.receive().map_err(|why| self.setback(&why.to_string()))?;
        self.check_temporary(reply)
    }

    fn check_temporary(&mut self, reply: RespValue) -> io::Result<RespValue> {
        let RespValue::Error(text) = &reply else { return Ok(reply) };
        let line = printable(text);
        let cause = line.strip_prefix(EXEC_ABORT_PREFIX).unwrap_or(&line);
        let code = cause.split(' ').next().unwrap_or_default().trim_start_matches('-');
        self.is_full |= code == "OOM";
        if TEMPORARY_CODES.contains(&code) || line.starts_with(TOO_MANY_CLIENTS) {
            Err(self.setback(cause))
        } else {
            Ok(reply)
        }
    }

    pub(super) fn ask(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        self.connection.send(args);
        self.receive()
    }

    fn successful(&self, reply: RespValue) -> io::Result<RespValue> {
        match reply {
            RespValue::Error(text) if text.ends_with(b"invalid bulk length") => Err(self.error(
                "a value exceeds its proto-max-bulk-len; raise that, or allow CONFIG GET, so that \
                 the key can be named or skipped",
            )),
            RespValue::Error(text) => Err(self.error(&printable(&text))),
            reply => Ok(reply),
        }
    }

    pub(super) fn call(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        self.ask(args).and_then(|reply| self.successful(reply))
    }

    /// The bytes that it has left below its `maxmemory`, and how many keys it has evicted. Also reads
    /// its clock.
    pub(super) fn read_memory(&mut self) -> io::Result<(u64, u64)> {
        let reply = self.call(&[b"INFO"])?;
        let info = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
        let number = |name| info_value(&info, name).and_then(|it| it.parse().ok()).unwrap_or(0);
        let time_ms = Some(number("server_time_usec") / 1_000).filter(|&time_ms: &u64| time_ms > 0);
        self.clock_lead_ms = time_ms.map_or(0, |time_ms| time_ms as i64 - steady_now_ms());
        let limit = Some(number("maxmemory")).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        Ok((limit.saturating_sub(number("used_memory")), number("evicted_keys")))
    }

    /// How often its clients have flushed it, as far as it says.
    pub(super) fn count_flushes(&mut self) -> io::Result<u64> {
        let reply = self.call(&[b"INFO", b"commandstats"])?;
        let info = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
        let calls = |name| {
            info_value(&info, name)?.strip_prefix("calls=")?.split(',').next()?.parse::<u64>().ok()
        };
        Ok(["cmdstat_flushdb", "cmdstat_flushall", "cmdstat_swapdb"]
            .into_iter()
            .filter_map(calls)
            .sum())
    }

    pub(super) fn count_keys(&mut self) -> io::Result<u64> {
        let reply = self.call(&[b"INFO", b"keyspace"])?;
        let count =
            |line: &str| line.split_once(":keys=")?.1.split(',').next()?.parse::<u64>().ok();
        Ok(String::from_utf8_lossy(reply.as_bytes().unwrap_or_default())
            .lines()
            .filter_map(count)
            .sum())
    }

    /// Dumps those of these keys that it has, whatever requests are waiting.
    pub(super) fn dump(
        &mut self,
        database: u64,
        names: &[Bytes],
    ) -> io::Result<Vec<(Bytes, DumpedKey)>> {
        let selects = database != 0;
        if selects {
            self.call(&[b"SELECT", database.to_string().as_bytes()])?;
        }
        let dumped =
            dump_keys(&mut self.connection, names).map_err(|why| match why.to_string() {
                text if text.contains("NOPERM") => self.error(&text),
                text => self.setback(&text),
            })?;
        if selects {
            self.call(&[b"SELECT", b"0"])?;
        }
        Ok(names.iter().zip(dumped).filter_map(|(name, key)| Some((name.clone(), key?))).collect())
    }

    /// Fails if it is no longer what the Redis Cluster had it for.
    pub(super) fn check_role(&mut self) -> io::Result<()> {
        let Some(identity) = &self.identity else { return Ok(()) };
        let nodes = cluster_nodes(&mut self.connection, &self.shard.address).map_err(as_retry)?;
        match nodes.into_iter().find(|node| node.is_myself) {
            Some(own) if own.open_slot.is_some() => Err(self.setback("a slot is moving")),
            Some(own)
                if (&own.id, own.epoch) == (&identity.0, identity.1) && own.shard == self.shard =>
            {
                Ok(())
            }
            _ => Err(self.setback("its slots or its role have changed")),
        }
    }

    /// Reads the marker, and makes the next [`Self::commit`] depend on it.
    pub(super) fn watch_marker(&mut self) -> io::Result<Option<FoundMarker>> {
        self.connection.send(&[b"WATCH", marker::NAME]);
        self.connection.send(&[b"HGETALL", marker::NAME]);
        self.receive().and_then(|reply| self.successful(reply))?;
        let reply = self.receive().and_then(|reply| self.successful(reply))?;
        Ok(FoundMarker::parse(&reply))
    }

    /// The bytes of the waiting requests.
    pub(super) fn waiting_size(&self) -> usize {
        self.requests.len()
    }

    /// Adds a request in `database` that restores `item`.
    pub(super) fn queue(&mut self, database: u64, args: &[&[u8]], item: ExportItem) {
        self.push(database, args, WaitingRequest::Restore(item));
    }

    pub(super) fn queue_deletion(&mut self, database: u64, name: &[u8]) {
        self.push(database, &[b"UNLINK", name], WaitingRequest::Deletion);
    }

    pub(super) fn queue_library_flush(&mut self) {
        self.push(0, &[b"FUNCTION", b"FLUSH"], WaitingRequest::Other);
    }

    fn push(&mut self, database: u64, args: &[&[u8]], request: WaitingRequest) {
        self.select(database);
        put_request(&mut self.requests, args);
        self.items.push(request);
    }

    fn select(&mut self, database: u64) {
        if std::mem::replace(&mut self.database, database) != database {
            put_request(&mut self.requests, &[b"SELECT", database.to_string().as_bytes()]);
            self.items.push(WaitingRequest::Other);
        }
    }

    /// Sends the waiting requests as they are. [`Self::receive_each`] must follow.
    pub(super) fn send_each(&mut self) -> io::Result<()> {
        self.select(0);
        self.connection.send_encoded(&std::mem::take(&mut self.requests));
        self.connection.flush().map_err(|why| self.setback(&why.to_string()))
    }

    pub(super) fn receive_each(&mut self) -> io::Result<Vec<Rejection>> {
        let replies = (0..self.items.len()).map(|_| self.receive()).collect::<io::Result<_>>()?;
        self.rejections(replies)
    }

    /// Runs the waiting requests and then `last`, which is encoded, as one transaction.
    pub(super) fn commit(&mut self, last: &[u8]) -> io::Result<Vec<Rejection>> {
        self.select(0);
        self.items.push(WaitingRequest::Other);
        self.requests.extend_from_slice(last);
        send_transaction(&mut self.connection, &std::mem::take(&mut self.requests));
        for _ in 0..=self.items.len() {
            self.receive().and_then(|reply| self.successful(reply))?;
        }
        match self.receive().and_then(|reply| self.successful(reply))? {
            RespValue::Array(replies) => self.rejections(replies),
            _ => Err(self.setback("another client has written the marker")),
        }
    }

    /// Sets the waiting requests aside while `act` runs.
    pub(super) fn without_waiting<T>(&mut self, act: impl FnOnce(&mut Primary) -> T) -> T {
        use std::mem::take;
        let waiting = (take(&mut self.requests), take(&mut self.items), take(&mut self.database));
        let done = act(self);
        (self.requests, self.items, self.database) = waiting;
        done
    }

    fn rejections(&mut self, replies: Vec<RespValue>) -> io::Result<Vec<Rejection>> {
        let mut rejected = Vec::new();
        for (item, reply) in std::mem::take(&mut self.items).into_iter().zip(replies) {
            match (item, self.check_temporary(reply)?) {
                (WaitingRequest::Restore(item), RespValue::Error(text)) if is_of_value(&text) => {
                    rejected.push((item, printable(&text)));
                }
                (WaitingRequest::Deletion, RespValue::Integer(1)) => self.deleted += 1,
                (_, reply) => drop(self.successful(reply)?),
            }
        }
        Ok(rejected)
    }
}

/// Whether an error may be about the value. The others would meet every key.
fn is_of_value(error: &[u8]) -> bool {
    error.starts_with(b"ERR ") && !error.starts_with(b"ERR unknown command")
}

/// The failure of a connection, which only a wrong login makes final.
pub(super) fn as_retry(why: io::Error) -> io::Error {
    match why.kind() {
        _ if Setback::of(&why).is_some() => why,
        io::ErrorKind::PermissionDenied => why,
        _ => Setback::Retry(why.to_string()).into(),
    }
}
