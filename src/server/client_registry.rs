//! The registry of connected clients, for `CLIENT LIST`, `CLIENT INFO` and `CLIENT KILL`.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::task::{Poll, Waker};

use bytes::Bytes;

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::acl::user::{DEFAULT_USER, User};
use kvorum_node::common::command_trace::ClientDescription;
use kvorum_node::common::publish_batch::ChannelKind;
use kvorum_node::common::reply_queue::ReplyQueue;
use kvorum_node::pubsub::tracking::Tracker;
use kvorum_ring::database::Database;
use kvorum_runtime::lock::Mutex;

use super::origin::{ConnectionOrigin, Endpoint, ListenerRole};

/// The client name of the web console's sessions.
pub const CONSOLE_CLIENT_NAME: &str = "kvorum-console";

/// The reply to a client over the connection limit.
pub(super) const MAX_CLIENTS_ERROR: &[u8] = b"-ERR max number of clients reached\r\n";

/// The part of a connection's state that other tasks can see. The connection's task updates it.
#[derive(Debug)]
pub struct ClientInfo {
    /// The client id: a count of the node's connections, and in the low 16 bits the node's id.
    pub id: u64,
    /// The client's address.
    pub address: Endpoint,
    /// The address it connected to.
    pub local: Endpoint,
    /// What that listener presents itself as.
    pub role: ListenerRole,
    /// Whether it uses TLS.
    pub is_tls: bool,
    /// The socket's file descriptor.
    pub fd: i32,
    /// When it connected.
    pub connected_at: UnixMs,
    /// When it last sent a request, in milliseconds since the epoch.
    pub last_active_ms: AtomicU64,
    /// Requests so far.
    pub requests: AtomicU64,
    /// Unscanned bytes of input.
    pub input: AtomicU64,
    /// Bytes of replies not yet written to the socket.
    pub unread: AtomicU64,
    /// Free space in the input buffer.
    pub input_free: AtomicU64,
    /// Commands queued since MULTI; -1 outside a transaction.
    pub queued: AtomicI64,
    /// The number of keys that it watches.
    pub watched: AtomicU32,
    /// The numbers of its channel, pattern and shard channel subscriptions.
    pub subscriptions: [AtomicU32; 3],
    /// Whether its next request waits for the end of a CLIENT PAUSE.
    pub is_paused: AtomicBool,
    /// Attributes that change rarely.
    pub attributes: Mutex<ClientAttributes>,
    close_request: AtomicU8,
    /// Whether another client has redirected its invalidations here.
    is_push_requested: AtomicBool,
    waker: Mutex<Option<Waker>>,
    /// Its pending replies.
    pub replies: Arc<ReplyQueue>,
}

/// A request to a connection to close. A later variant overrides an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum CloseRequest {
    /// Finish the running requests, then close.
    Finish = 1,
    /// Close at once.
    Kill = 2,
}

/// Attributes that a client has set on its connection.
#[derive(Clone, Debug, Default)]
pub struct ClientAttributes {
    /// `CLIENT SETNAME`.
    pub name: String,
    /// The user that it acts as; `None` stands for `default`.
    pub(super) user: Option<Arc<User>>,
    /// `CLIENT SETINFO LIB-NAME`.
    pub library: String,
    /// `CLIENT SETINFO LIB-VER`.
    pub library_version: String,
    /// The last command's full name.
    pub command: &'static str,
    /// SELECT.
    pub database: Database,
    /// The RESP version, 2 or 3.
    pub protocol: u8,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT CAPA redirect`.
    pub follows_redirects: bool,
    /// READONLY.
    pub readonly: bool,
    /// MONITOR.
    pub is_monitor: bool,
    /// CLIENT TRACKING.
    pub tracking: Option<Arc<Tracker>>,
    /// Its subscriptions that receive Sentinel's events.
    pub sentinel_topics: Vec<(ChannelKind, Bytes)>,
}

impl ClientAttributes {
    pub(super) fn user_name(&self) -> &[u8] {
        self.user.as_ref().map_or(DEFAULT_USER, |user| &user.name)
    }

    /// The `flags` field of CLIENT LIST; `N` if none is set.
    fn flags(
        &self,
        is_subscriber: bool,
        blocked: bool,
        is_in_multi: bool,
        is_unix: bool,
    ) -> String {
        let letters = [
            (self.is_monitor, 'O'),
            (is_subscriber, 'P'),
            (is_in_multi, 'x'),
            (blocked, 'b'),
            (is_unix, 'U'),
            (self.readonly, 'r'),
            (self.no_evict, 'e'),
            (self.no_touch, 'T'),
            (self.tracking.is_some(), 't'),
            (self.tracking.as_deref().is_some_and(Tracker::is_redirect_broken), 'R'),
            (self.tracking.as_deref().is_some_and(Tracker::is_broadcast), 'B'),
        ];
        let flags: String =
            letters.into_iter().filter_map(|(set, letter)| set.then_some(letter)).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }
}

impl ClientInfo {
    /// Whether this is a session of the console. The attributes must not be locked.
    pub(super) fn is_console(&self) -> bool {
        self.attributes.lock().name == CONSOLE_CLIENT_NAME
    }

    /// The connection's approximate memory use, in bytes.
    pub fn memory(&self) -> u64 {
        let buffers = self.input.load(Ordering::Relaxed) + self.input_free.load(Ordering::Relaxed);
        buffers + self.unread() + size_of::<ClientInfo>() as u64
    }

    /// The client's line in CLIENT LIST, without the line break. Buffers that Kvorum does not have
    /// are reported as 0. `current_args` is the running request, if known.
    pub fn line(&self, now: UnixMs, current_args: &[&[u8]]) -> String {
        let (flags, age, idle) = (self.flags(), self.age_s(now), self.idle_s(now));
        let attributes = self.attributes.lock();
        let queued = self.queued.load(Ordering::Relaxed);
        let watched = self.watched.load(Ordering::Relaxed);
        let arguments: usize = current_args.iter().map(|arg| arg.len()).sum();
        let input = self.input.load(Ordering::Relaxed) + request_size(current_args) as u64;
        let input_free = self.input_free.load(Ordering::Relaxed);
        let unread = self.unread();
        let ClientInfo { id, address, local, fd, .. } = self;
        let ClientAttributes {
            name, command, database, protocol, library, library_version, ..
        } = &*attributes;
        let (memory, user) = (self.memory(), String::from_utf8_lossy(attributes.user_name()));
        let redirect = attributes.tracking.as_ref().map_or(-1, |one| one.redirect_id() as i64);
        let [sub, psub, ssub] = self.subscriptions.each_ref().map(|n| n.load(Ordering::Relaxed));
        // Redis lacks this field, so it appears only for a client that has spoken as to Valkey.
        let capa = if attributes.follows_redirects { " capa=r" } else { "" };
        format!(
            "id={id} addr={address} laddr={local} fd={fd} name={name} age={age} idle={idle} \
             flags={flags}{capa} db={database} sub={sub} psub={psub} ssub={ssub} multi={queued} watch={watched} qbuf={input} qbuf-free={input_free} argv-mem={arguments} \
             multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem={unread} tot-mem={memory} events=r cmd={command} \
             user={user} redir={redirect} resp={protocol} lib-name={library} lib-ver={library_version}"
        )
    }

    /// The `flags` field of CLIENT LIST.
    pub fn flags(&self) -> String {
        let is_in_multi = self.queued.load(Ordering::Relaxed) >= 0;
        self.attributes.lock().flags(
            self.is_subscriber(),
            self.is_blocked(),
            is_in_multi,
            self.local.is_unix(),
        )
    }

    /// Whole seconds since it connected.
    pub(crate) fn age_s(&self, now: UnixMs) -> u64 {
        now.0.saturating_sub(self.connected_at.0) / 1_000
    }

    /// Whole seconds since its last request.
    pub(crate) fn idle_s(&self, now: UnixMs) -> u64 {
        now.0.saturating_sub(self.last_active_ms.load(Ordering::Relaxed)) / 1_000
    }

    /// Whether it waits for a key or for the end of a CLIENT PAUSE.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed) || self.replies.is_blocked()
    }

    /// Whether it has any subscription.
    pub(crate) fn is_subscriber(&self) -> bool {
        self.replies.is_subscriber()
    }

    /// Bytes of replies and pushes not yet written to the socket.
    pub(crate) fn unread(&self) -> u64 {
        let pushed = self.replies.queued_push_size() as u64;
        self.unread.load(Ordering::Relaxed) + pushed
    }

    /// Asks the connection to close, and wakes its task.
    pub(crate) fn request_close(&self, request: CloseRequest) {
        self.close_request.fetch_max(request as u8, Ordering::AcqRel);
        self.wake();
    }

    /// Asks the connection to accept pushes from now on, and wakes its task.
    pub(crate) fn request_pushes(&self) {
        self.is_push_requested.store(true, Ordering::Release);
        self.wake();
    }

    /// Waits for that request. Relies on the [waker](Self::set_waker) of the connection's task.
    pub(crate) async fn pushes_requested(&self) {
        let is_requested = || self.is_push_requested.load(Ordering::Acquire);
        poll_fn(|_| if is_requested() { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Wakes its task.
    pub(super) fn wake(&self) {
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// The pending close request. A task that waits for one must [set its waker](Self::set_waker)
    /// before calling this.
    pub(crate) fn close_request(&self) -> Option<CloseRequest> {
        match self.close_request.load(Ordering::Acquire) {
            0 => None,
            1 => Some(CloseRequest::Finish),
            _ => Some(CloseRequest::Kill),
        }
    }

    /// Sets the waker that requests from other tasks wake.
    pub(crate) fn set_waker(&self, waker: Waker) {
        *self.waker.lock() = Some(waker);
    }
}

impl ClientDescription for ClientInfo {
    fn address_and_line(&self, now: UnixMs) -> (String, String) {
        (self.address.to_string(), self.line(now, &[]))
    }
}

/// The size of a request in RESP.
fn request_size(args: &[&[u8]]) -> usize {
    let header = |number: usize| 1 + number.to_string().len() + 2;
    let all: usize = args.iter().map(|arg| header(arg.len()) + arg.len() + 2).sum();
    if args.is_empty() { 0 } else { header(args.len()) + all }
}

/// The node of the client with this id.
pub(crate) const fn node_of_client(id: u64) -> NodeId {
    NodeId(id as u16)
}

/// All client connections of a node.
#[derive(Debug, Default)]
pub struct ClientRegistry {
    node: u16,
    next: AtomicU64,
    /// Whether new connections are asked to finish too.
    is_draining: AtomicBool,
    all: Mutex<BTreeMap<u64, Arc<ClientInfo>>>,
}

impl ClientRegistry {
    /// Each `start` of the node counts from another number: a program that is connected to another
    /// node may still hold an earlier id. Ids stay below 2^53, which JavaScript can represent.
    pub(crate) fn new(node: NodeId, start: u32) -> ClientRegistry {
        let next = AtomicU64::new(u64::from(start.wrapping_sub(1) % 128) << 29);
        ClientRegistry { node: node.0, next, ..ClientRegistry::default() }
    }

    /// Registers a new connection.
    pub fn register(&self, origin: ConnectionOrigin, fd: i32, now: UnixMs) -> Arc<ClientInfo> {
        let id =
            (self.next.fetch_add(1, Ordering::Relaxed) + 1) << u16::BITS | u64::from(self.node);
        let client = Arc::new(ClientInfo {
            id,
            address: origin.remote,
            local: origin.local,
            role: origin.role,
            is_tls: origin.is_tls,
            fd,
            connected_at: now,
            last_active_ms: AtomicU64::new(now.0),
            requests: AtomicU64::new(0),
            input: AtomicU64::new(0),
            unread: AtomicU64::new(0),
            input_free: AtomicU64::new(0),
            queued: AtomicI64::new(-1),
            watched: AtomicU32::new(0),
            subscriptions: Default::default(),
            is_paused: AtomicBool::new(false),
            attributes: Mutex::new(ClientAttributes {
                protocol: 2,
                command: "NULL",
                readonly: origin.role == ListenerRole::Replica,
                ..ClientAttributes::default()
            }),
            close_request: AtomicU8::new(0),
            is_push_requested: AtomicBool::new(false),
            waker: Mutex::default(),
            replies: Arc::default(),
        });
        client.replies.set_client(Arc::downgrade(&client) as _);
        let mut all = self.all.lock();
        all.insert(id, client.clone());
        if self.is_draining.load(Ordering::Acquire) {
            client.request_close(CloseRequest::Finish);
        }
        drop(all);
        client
    }

    /// Asks all current and future connections to finish their requests and close.
    pub fn drain(&self) {
        let all = self.all.lock();
        self.is_draining.store(true, Ordering::Release);
        all.values().for_each(|client| client.request_close(CloseRequest::Finish));
    }

    /// Removes a closed connection.
    pub(crate) fn unregister(&self, id: u64) {
        if let Some(client) = self.all.lock().remove(&id) {
            client.replies.close();
        }
    }

    /// The number of connections.
    pub fn len(&self) -> usize {
        self.all.lock().len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The client with this id.
    pub fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        self.all.lock().get(&id).cloned()
    }

    /// The number of blocked clients.
    pub fn blocked(&self) -> usize {
        self.all.lock().values().filter(|client| client.is_blocked()).count()
    }

    /// The number of subscribers.
    pub(crate) fn subscribers(&self) -> usize {
        self.all.lock().values().filter(|client| client.is_subscriber()).count()
    }

    /// All clients, oldest first.
    pub fn all(&self) -> Vec<Arc<ClientInfo>> {
        self.all.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_described_as_redis_does() {
        let clients = ClientRegistry::default();
        clients.register(ConnectionOrigin::between(1, 6379), 7, UnixMs(0));
        let client = clients.register(ConnectionOrigin::between(5000, 6379), 8, UnixMs(10_000));
        *client.attributes.lock() = ClientAttributes {
            name: "worker".to_owned(),
            library: "redis-py".to_owned(),
            library_version: "5.0".to_owned(),
            command: "client|list",
            protocol: 3,
            readonly: true,
            no_touch: true,
            ..ClientAttributes::default()
        };
        client.last_active_ms.store(14_999, Ordering::Relaxed);
        let line = client.line(UnixMs(15_000), &[b"client", b"list"]);
        assert!(
            line.starts_with(
                "id=131072 addr=127.0.0.1:5000 laddr=127.0.0.1:6379 fd=8 name=worker age=5 idle=0 \
                 flags=rT db=0 sub=0 "
            ),
            "{line}"
        );
        let end = "cmd=client|list user=default redir=-1 resp=3 lib-name=redis-py lib-ver=5.0";
        assert!(line.ends_with(end), "{line}");
        assert!(line.contains(" multi=-1 watch=0 qbuf=26 qbuf-free=0 argv-mem=10 "), "{line}");
        assert!(line.split(' ').all(|field| field.contains('=')), "{line}");
    }

    #[test]
    fn close_request_wakes_session_and_kill_overrides_finish() {
        struct CountingWaker(AtomicU64);
        impl std::task::Wake for CountingWaker {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let clients = ClientRegistry::default();
        let client = clients.register(ConnectionOrigin::between(1, 2), 3, UnixMs(0));
        let bell = Arc::new(CountingWaker(AtomicU64::new(0)));
        client.set_waker(Waker::from(bell.clone()));
        assert_eq!(client.close_request(), None);
        client.request_close(CloseRequest::Kill);
        clients.drain();
        assert_eq!(client.close_request(), Some(CloseRequest::Kill));
        assert_eq!(bell.0.load(Ordering::Relaxed), 2);
        let late = clients.register(ConnectionOrigin::between(1, 2), 3, UnixMs(0));
        assert_eq!(late.close_request(), Some(CloseRequest::Finish), "no more is begun");
    }

    #[test]
    fn client_ids_are_never_reused_and_name_their_node() {
        let clients = ClientRegistry::new(NodeId(3), 1);
        let first = clients.register(ConnectionOrigin::between(1, 2), 3, UnixMs(0)).id;
        clients.unregister(first);
        let second = clients.register(ConnectionOrigin::between(1, 2), 3, UnixMs(0)).id;
        assert_eq!((first, second, clients.len()), (0x1_0003, 0x2_0003, 1));
        assert_eq!(node_of_client(second), NodeId(3));
        for start in [2, 128] {
            let restarted = ClientRegistry::new(NodeId(3), start);
            let id = restarted.register(ConnectionOrigin::between(1, 2), 3, UnixMs(0)).id;
            assert!(id > second && id < 1 << 53 && node_of_client(id) == NodeId(3), "{id}");
        }
    }
}
