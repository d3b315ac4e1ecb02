//! The Kvorum cluster that an import writes to or an export reads from.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use kvorum_base::limits::{KEY_SIZE_MAX, VALUE_SIZE_MAX};
use kvorum_base::shared_sort::SharedSort;
use kvorum_resp::value::RespValue;
use kvorum_ring::database::HEADER_SIZE;
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;

use super::backup::marker::incomplete_imports;
use super::connection::{
    Credentials, HANDSHAKE_TIMEOUT, Requester, ServerAddress, TLS_REQUIRED, is_temporary,
    is_uncertain, open_connection, set_write_deadline, successful, tls_required,
};
use super::feed::watched_connection::WatchedConnection;
use super::key_scan::{call_patiently, for_each_page, unix_ms_of};
use super::report::{TransferReport, counted};
use super::source::{ClusterNode, cluster_nodes};
use super::write_deadline::{DeadlineClock, WriteDeadline};
use super::{about, describe_key, now_ms, parse_number};
use kvorum_net::resp_connection::{LIBRARY_NAME, RespConnection};

/// How long a transfer waits for an unavailable cluster, unless it is told otherwise.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of databases that a node has by default.
const DATABASES_DEFAULT: u64 = 16;

/// The largest collection that is written by one request, unless the cluster's limits are lower.
const WHOLE_SIZE_MAX: usize = 64 << 20;
const WHOLE_SIZE_MIN: usize = 512 << 10;

/// Paces the attempts at one operation.
pub(super) struct RetryTimer {
    deadline: Option<Instant>,
}

impl RetryTimer {
    pub(super) fn new(limit: Duration) -> RetryTimer {
        RetryTimer { deadline: Instant::now().checked_add(limit) }
    }

    /// Waits for the next attempt, or returns `why` if the time is up.
    pub(super) fn wait(&self, why: io::Error) -> io::Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(why);
        }
        thread::sleep(RETRY_DELAY);
        Ok(())
    }
}

/// An error after which the cluster may hold a write twice or not at all, so that only a new copy
/// is certain to be right.
pub(super) fn diverged(text: impl Into<String>) -> io::Error {
    io::Error::new(DIVERGED, text.into())
}

/// The kind of a [`diverged`] error. No socket or file returns it here.
pub const DIVERGED: ErrorKind = ErrorKind::Deadlock;

/// How to reach a cluster. It is not `Debug`, because it holds a password.
pub struct TargetCluster {
    address: ServerAddress,
    credentials: Credentials,
    client_name: String,
    /// The id and address of each member. They take over if the given node fails.
    members: Vec<(String, ServerAddress)>,
    /// The index of the member that new connections try first.
    preferred: Cell<usize>,
    pub(super) databases: u64,
    /// `proto-max-bulk-len`.
    pub(super) argument_size_max: usize,
    evictions_before: Vec<Option<u64>>,
    pub(super) outage_max: Duration,
    pub(super) clock: DeadlineClock,
    /// Whether a node has turned down [KV.RESTORE](super::key_write).
    pub(super) needs_plain_writes: Cell<bool>,
    /// A larger collection is written in parts.
    pub whole_size_max: usize,
    /// The same for one that replaces a key, which is worth more of the nodes' memory.
    pub replacement_size_max: usize,
    /// Held while a key is written in parts, so that a signal can wait for its last one. It
    /// describes that key until it is complete.
    pub parts_lock: Arc<Mutex<Option<String>>>,
    /// The keys that earlier imports had left incomplete when this one began.
    pub(super) incomplete_before: Vec<(u64, Vec<u8>)>,
}

impl TargetCluster {
    /// Contacts the node at `address`. Its connections will be named `client_name`.
    pub fn discover(
        address: ServerAddress,
        credentials: Credentials,
        client_name: String,
    ) -> io::Result<TargetCluster> {
        let (members, preferred, outage_max) = (Vec::new(), Cell::new(0), OUTAGE_MAX);
        let mut target = TargetCluster {
            address,
            credentials,
            client_name,
            members,
            preferred,
            databases: 1,
            argument_size_max: VALUE_SIZE_MAX,
            evictions_before: Vec::new(),
            outage_max,
            clock: DeadlineClock::new(now_ms()),
            needs_plain_writes: Cell::new(false),
            whole_size_max: WHOLE_SIZE_MAX,
            replacement_size_max: VALUE_SIZE_MAX / 2,
            parts_lock: Arc::default(),
            incomplete_before: Vec::new(),
        };
        target.learn_members().map_err(|why| about(&target.address, why))?;
        Ok(target)
    }

    fn learn_members(&mut self) -> io::Result<()> {
        let mut connection = self.open(&self.address)?;
        // The default address is also Redis's, and an import must never write to its source.
        match connection.ask(&[b"KV.READY"])? {
            RespValue::Error(text) if text.starts_with(b"ERR") => {
                return Err(io::Error::other("this is not a Kvorum node; check --host and --port"));
            }
            _ => {}
        }
        self.databases = connection.count_databases()?;
        self.learn_limits(&mut connection)?;
        self.learn_nodes(&mut connection, &self.address.clone())
    }

    /// Lists the members that the node at `asked` knows, that node first.
    fn learn_nodes(
        &mut self,
        connection: &mut RespConnection,
        asked: &ServerAddress,
    ) -> io::Result<()> {
        let is_local = connection.stream().is_local();
        let is_reachable = |host: &str| {
            is_local
                || host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let mut nodes = cluster_nodes(connection, asked)?;
        nodes.retain(|node| node.is_myself || is_reachable(&node.shard.address.host));
        nodes.shared_sort_by_key(|node| (!node.is_myself, node.is_failed));
        self.members = nodes.into_iter().map(|node| (node.id, node.shard.address)).collect();
        self.preferred.set(0);
        Ok(())
    }

    /// Connects to any member, and learns of those that have joined since.
    pub(super) fn connect_to_follow(&mut self) -> io::Result<WatchedConnection> {
        let mut connection = self.connect()?;
        let (_, asked) = self.members[self.preferred.get()].clone();
        self.learn_nodes(&mut connection, &asked)?;
        let (members, credentials) = (self.members.clone(), self.credentials.clone());
        Ok(WatchedConnection { connection, members, credentials })
    }

    /// The members' states and slots, as a text that changes with them.
    pub(super) fn describe_members(&self) -> io::Result<String> {
        let nodes = cluster_nodes(&mut self.connect()?, &self.address)?;
        let line = |it: &ClusterNode| format!("{} {} {:?}\n", it.id, it.is_failed, it.shard.slots);
        Ok(nodes.iter().map(line).collect())
    }

    /// Reads the node's clock and limits. The defaults stay where the user may not.
    fn learn_limits(&mut self, connection: &mut RespConnection) -> io::Result<()> {
        let number_at = |reply: &RespValue, index: usize| -> Option<u64> {
            parse_number(reply.as_items()?.get(index)?.as_bytes()?)
        };
        if let Some(unix_ms) = unix_ms_of(&connection.ask(&[b"TIME"])?) {
            self.clock = DeadlineClock::new(unix_ms);
        }
        let mut limit_of = |setting: &str| -> io::Result<Option<usize>> {
            let reply = connection.ask(&[b"CONFIG", b"GET", setting.as_bytes()])?;
            Ok(number_at(&reply, 1).filter(|&limit| limit > 0).map(|limit| limit as usize))
        };
        self.argument_size_max = limit_of("proto-max-bulk-len")?.unwrap_or(VALUE_SIZE_MAX);
        // A node needs several times a value's size to build it.
        let memory = limit_of("maxmemory")?.unwrap_or(usize::MAX);
        let size_max = (memory / 8).min(self.argument_size_max / 2).max(WHOLE_SIZE_MIN);
        self.whole_size_max = self.whole_size_max.min(size_max);
        self.replacement_size_max = self.replacement_size_max.min(size_max);
        Ok(())
    }

    /// The deadline of `size` bytes of key writes that are sent now; `None` if they must be plain.
    pub(super) fn write_deadline(&self, size: usize) -> Option<WriteDeadline> {
        (!self.needs_plain_writes.get()).then(|| self.clock.deadline(size))
    }

    /// Waits until no request of an earlier run can take effect. A single node holds none back.
    pub(super) fn wait_out_earlier_run(&self) {
        if self.members.len() > 1 {
            self.clock.deadline_of_earlier_run(self.whole_size_max).wait_out();
        }
    }

    fn open(&self, address: &ServerAddress) -> io::Result<RespConnection> {
        let mut connection = open_connection(address, &self.credentials, HANDSHAKE_TIMEOUT)?;
        match connection.ask(&[b"CLIENT", b"SETNAME", self.client_name.as_bytes()])? {
            RespValue::Error(text) if text == TLS_REQUIRED => Err(tls_required()),
            RespValue::Error(text) if text.starts_with(b"NOAUTH") => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                "a password is needed; give it in KVORUM_CLI_PASSWORD",
            )),
            reply => {
                successful(reply)?;
                // Only a node with `cluster-enabled no` needs it, so a denial is no reason to stop.
                connection.ask(&[b"CLIENT", b"SETINFO", b"LIB-NAME", LIBRARY_NAME.as_bytes()])?;
                set_write_deadline(&mut connection, None);
                Ok(connection)
            }
        }
    }

    fn open_member(&self, (id, address): &(String, ServerAddress)) -> io::Result<RespConnection> {
        let open = || {
            let mut connection = self.open(address)?;
            let answering = connection.call(&[b"CLUSTER", b"MYID"])?;
            let is_member = |id: &[u8]| self.members.iter().any(|one| one.0.as_bytes() == id);
            // The given address may be a load balancer's.
            match answering.as_bytes() {
                Some(found) if found == id.as_bytes() || is_member(found) => Ok(connection),
                _ => Err(io::Error::other("this is not a member of the cluster")),
            }
        };
        open().map_err(|why| about(address, why))
    }

    /// Connects to any member, waiting while none answers.
    pub fn connect(&self) -> io::Result<RespConnection> {
        let timer = self.retry_timer();
        loop {
            let member = self.members.get(self.preferred.get());
            match self.open_member(member.ok_or_else(|| io::Error::other("no member is known"))?) {
                Ok(connection) => return Ok(connection),
                Err(why) if why.kind() == ErrorKind::PermissionDenied => return Err(why),
                Err(why) => timer.wait(why)?,
            }
            self.prefer_next_member();
        }
    }

    /// Makes new connections avoid the member that the last ones went to.
    pub(super) fn prefer_next_member(&self) {
        self.preferred.set((self.preferred.get() + 1) % self.members.len().max(1));
    }

    pub(super) fn retry_timer(&self) -> RetryTimer {
        RetryTimer::new(self.outage_max)
    }

    /// Runs an idempotent request until it is answered. Returns the reply, even if it is an error.
    pub(super) fn ask_until_answered(
        &self,
        database: u64,
        args: &[&[u8]],
    ) -> io::Result<RespValue> {
        self.ask_on(&mut None, database, args)
    }

    /// The same in each database, in order.
    pub(super) fn ask_each_database(&self, args: &[&[u8]]) -> io::Result<Vec<RespValue>> {
        let mut open = None;
        (0..self.databases).map(|database| self.ask_on(&mut open, database, args)).collect()
    }

    /// Uses the connection `open` if there is one, and leaves the one that has answered in it.
    fn ask_on(
        &self,
        open: &mut Option<RespConnection>,
        database: u64,
        args: &[&[u8]],
    ) -> io::Result<RespValue> {
        let timer = self.retry_timer();
        loop {
            let mut connection = open.take().map_or_else(|| self.connect(), Ok)?;
            match connection.select(database).and_then(|()| connection.ask(args)) {
                Ok(RespValue::Error(text)) if is_temporary(&text) || is_uncertain(&text) => {
                    timer.wait(io::Error::other(super::printable(&text)))?;
                }
                Ok(reply) => {
                    *open = Some(connection);
                    return Ok(reply);
                }
                Err(why) => timer.wait(why)?,
            }
            self.prefer_next_member();
        }
    }

    /// Runs an idempotent request in database 0. An error reply is an error.
    pub fn call_until_answered(&self, args: &[&[u8]]) -> io::Result<RespValue> {
        successful(self.ask_until_answered(0, args)?)
    }

    /// Whether a transaction in the main ring must stay within one slot. That is also so on a single
    /// node with several lanes.
    pub(super) fn limits_txns_to_slots(&self) -> io::Result<bool> {
        let connection = &mut self.connect()?;
        let lanes = connection.info_field("persistence", "log_lanes")?;
        let has_lanes = lanes.and_then(|it| it.parse().ok()).is_some_and(|count: u32| count > 1);
        Ok(is_spread(connection)? || has_lanes && self.members.len() <= 1)
    }

    /// Calls `scan` with connections whose SCANs together cover every key once. If they are several,
    /// it fails when slots have moved between them meanwhile.
    pub(super) fn scan<T>(
        &self,
        scan: impl FnOnce(&mut [RespConnection]) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut nodes = self.scan_connections()?;
        let before = (nodes.len() > 1).then(|| self.describe_members()).transpose()?;
        let result = scan(&mut nodes)?;
        match before.is_none() || before == Some(self.describe_members()?) {
            true => Ok(result),
            false => Err(io::Error::other(
                "slots have moved during a scan with scan-own-slots, so it may have missed keys",
            )),
        }
    }

    fn scan_connections(&self) -> io::Result<Vec<RespConnection>> {
        let mut connection = self.connect()?;
        if !scans_own_slots(&mut connection)? || !is_spread(&mut connection)? {
            return Ok(vec![connection]);
        }
        if cluster_nodes(&mut connection, &self.address)?.len() != self.members.len() {
            return Err(io::Error::other("with scan-own-slots, every member must be reachable"));
        }
        let mut connections = Vec::new();
        for member in &self.members {
            let mut connection = self.open_member(member)?;
            if !scans_own_slots(&mut connection)? {
                return Ok(vec![connection]);
            }
            connections.push(connection);
        }
        Ok(connections)
    }

    /// Visits all keys as [`for_each_page`] does.
    pub(super) fn for_each_page(
        &self,
        mut visit: impl FnMut(&mut dyn Requester, u64, &[Bytes]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.scan(|nodes| nodes.iter_mut().try_for_each(|node| for_each_page(node, &mut visit)))
    }

    /// Fails if a reachable member has databases that the first one lacks.
    pub(super) fn check_databases(&self) -> io::Result<()> {
        for member @ (_, address) in &self.members {
            let count = self.open_member(member).and_then(|mut it| it.count_databases());
            if let Some(count) = count.ok().filter(|&count| count > self.databases) {
                return Err(io::Error::other(format!(
                    "{address} has {count} databases, and {} only {}; connect to the former",
                    self.address, self.databases
                )));
            }
        }
        Ok(())
    }

    /// Whether no database has a key.
    pub(super) fn is_empty(&self) -> io::Result<bool> {
        for mut connection in self.scan_connections()? {
            for database in 0..self.databases {
                connection.select(database)?;
                if call_patiently(&mut connection, &[b"DBSIZE"])? != RespValue::Integer(0) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether `server` is one of the members, as far as they tell their run ids.
    pub(super) fn has_member(&self, server: &mut RespConnection) -> bool {
        let run_id = |server: &mut RespConnection| server.info_field("server", "run_id").ok()?;
        let is_kvorum = matches!(server.info_field("server", "kvorum_version"), Ok(Some(_)));
        let Some(wanted) = run_id(server).filter(|_| is_kvorum) else { return false };
        let members = self.members.iter().filter_map(|member| self.open_member(member).ok());
        members.filter_map(|mut member| run_id(&mut member)).any(|id| id == wanted)
    }

    /// How many keys each member has evicted, if it is up and tells.
    fn evictions(&self) -> Vec<Option<u64>> {
        let member = self.members.get(self.preferred.get());
        let nodes = member
            .and_then(|it| cluster_nodes(&mut self.open_member(it).ok()?, &self.address).ok());
        let of = |member: &(String, ServerAddress)| {
            if nodes.iter().flatten().any(|node| node.is_failed && node.id == member.0) {
                return None;
            }
            self.open_member(member).ok()?.info_field("stats", "evicted_keys").ok()??.parse().ok()
        };
        self.members.iter().map(of).collect()
    }

    /// Records the eviction counts and the incomplete keys before an import.
    pub fn begin_import(&mut self) {
        self.evictions_before = self.evictions();
        self.incomplete_before = incomplete_imports(self);
    }

    /// Warns if keys were evicted since then. That is no error: the operator has chosen the policy.
    /// Also warns if late copies of plain writes may yet arrive.
    pub fn end_import(&self, report: &mut TransferReport) {
        if self.needs_plain_writes.get() && self.has_failed_member().unwrap_or(true) {
            report.remark(
                "warning: a node is down, and KV.RESTORE is missing (before 0.3.0) or not allowed; \
                 if an earlier attempt has failed, empty that node's data directory before it \
                 returns, or lists and streams may get elements twice",
            );
        } else if self.needs_plain_writes.get() {
            report.remark(
                "warning: KV.RESTORE is missing (before 0.3.0) or not allowed; if an earlier \
                 attempt has ended in a failover, lists and streams may have elements twice",
            );
        }
        let incomplete = (!self.incomplete_before.is_empty()).then(|| incomplete_imports(self));
        for (database, name) in incomplete.unwrap_or_default() {
            report.remark(format!(
                "warning: an earlier import has left {} incomplete; see `kvorum status`",
                describe_key(database, &name)
            ));
        }
        let counts = self.evictions().into_iter().zip(&self.evictions_before);
        let evicted: u64 = counts.filter_map(|(now, before)| now?.checked_sub((*before)?)).sum();
        if evicted > 0 {
            report.remark(format!(
                "warning: the cluster has evicted {} meanwhile; raise its limits to keep all data",
                counted(evicted, "key")
            ));
        }
    }

    /// Whether the node that answers misses another member.
    pub fn has_failed_member(&self) -> io::Result<bool> {
        let nodes = cluster_nodes(&mut self.connect()?, &self.address)?;
        Ok(nodes.iter().any(|node| node.is_failed))
    }
}

fn is_spread(connection: &mut RespConnection) -> io::Result<bool> {
    Ok(connection.info_field("cluster", "cluster_layout")?.as_deref() == Some("spread"))
}

fn scans_own_slots(connection: &mut RespConnection) -> io::Result<bool> {
    let setting = connection.call(&[b"CONFIG", b"GET", b"scan-own-slots"])?;
    Ok(setting.as_items().and_then(|pair| pair.get(1)?.as_bytes()) == Some(b"yes"))
}

/// Why `target` cannot hold a key of this name, if it cannot. Without one, the defaults apply.
pub(super) fn key_misfit(
    target: Option<&TargetCluster>,
    database: u64,
    name: &[u8],
) -> Option<String> {
    let databases = target.map_or(DATABASES_DEFAULT, |target| target.databases);
    let size_max = KEY_SIZE_MAX - if database == 0 { 0 } else { HEADER_SIZE };
    if database >= databases {
        return Some(format!("the cluster has {databases} databases (--databases)"));
    }
    (name.len() > size_max).then(|| format!("its name is longer than {size_max} bytes"))
}
