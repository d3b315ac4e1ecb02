//! All links of a node: one TCP connection a pair, which the node with the lower id dials.
//!
//! ```text
//!  dial task (a higher peer)          accept task
//!    connect, shake hands               one task a connection: shake hands
//!    sit, read until down               sit, read until down
//!    wait a little, again
//! ```
//!
//! The task that shook hands reads the link; a second one writes it. Nothing here decides what a
//! message means: the [`Inbox`] does.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::base::id::{Boot, NodeId};

use super::address_book::{AddressBook, Hint};
use super::counters::{Count, Counters};
use super::gossip_link::GossipLinks;
use super::handshake::{self, Proved};
use super::identity::{Channel, Identity, Remote};
use super::inbox::Inbox;
use super::options::Options;
use super::outbox::Outbox;
use super::own::Own;
use super::reader::Reader;
use super::refusal::{HelloError, Refusal};
use super::seat::{Seat, Sitting, Turn};
use super::state::{DownReason, LinkState};
use super::writer;

/// How long a closing link may take to send what waits.
const FAREWELL_MAX: Duration = Duration::from_millis(500);

/// How long [`Links::shutdown`] waits for all tasks.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// How long to rest after the system refused to accept (too many open files, mostly).
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// How often at most the log tells of nodes that were turned away.
const TELL_REFUSAL_EVERY: Duration = Duration::from_secs(10);

/// All links of one node. Clones are the same links.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    options: Options,
    own: Arc<Own>,
    gossip: GossipLinks,
    book: Arc<AddressBook>,
    inbox: Arc<dyn Inbox>,
    seats: RwLock<BTreeMap<NodeId, Arc<Seat>>>,
    strangers: Arc<Semaphore>,
    strangers_refused: Count,
    /// When a node that was turned away was told of last.
    told_refusal: Mutex<Option<Instant>>,
    stop: watch::Sender<bool>,
    tasks: Mutex<JoinSet<()>>,
}

impl Links {
    /// Starts to accept on `listener` and to dial every member with a higher id; call it on the
    /// runtime. The links live until [`Links::shutdown`].
    ///
    /// # Errors
    /// The system gives no randomness or no thread. Nothing was started.
    pub fn start(
        options: Options,
        inbox: Arc<dyn Inbox>,
        listener: TcpListener,
    ) -> io::Result<Links> {
        let own = Arc::new(Own::new(&options)?);
        let (book, members) = (Arc::<AddressBook>::default(), options.members.clone());
        book.tell(&members);
        let (its_own, its_inbox) = (Arc::clone(&own), Arc::clone(&inbox));
        let gossip = GossipLinks::start(&options, its_own, Arc::clone(&book), its_inbox)?;
        let shared = Arc::new(Shared {
            own,
            gossip,
            book,
            inbox,
            seats: RwLock::default(),
            strangers: Arc::new(Semaphore::new(options.strangers_max)),
            strangers_refused: Count::default(),
            told_refusal: Mutex::default(),
            stop: watch::Sender::new(false),
            tasks: Mutex::default(),
            options,
        });
        shared.tasks.lock().spawn(accept_all(Arc::clone(&shared), listener));
        let links = Links { shared };
        links.seat_all(&members);
        Ok(links)
    }

    /// These are members, at these addresses: those that are new are dialed, or let in. Call it on the runtime.
    pub fn meet(&self, members: &BTreeMap<NodeId, String>) {
        self.shared.book.tell(members);
        self.seat_all(members);
        self.shared.gossip.set_members(members);
    }

    fn seat_all(&self, members: &BTreeMap<NodeId, String>) {
        let shared = &self.shared;
        let mut seats = shared.seats.write();
        for &node in members.keys().filter(|node| **node != shared.options.node) {
            if seats.contains_key(&node) {
                continue;
            }
            let seat = Arc::new(Seat::new(node));
            seats.insert(node, Arc::clone(&seat));
            let mut tasks = shared.tasks.lock();
            if node > shared.options.node && !*shared.stop.borrow() {
                tasks.spawn(dial_always(Arc::clone(shared), seat));
            }
        }
    }

    /// Ends the links to all but `members`, and waits until the inbox has heard of it. They are strangers from
    /// then on.
    pub async fn part(&self, members: &BTreeMap<NodeId, String>) {
        let mut gone = Vec::new();
        self.shared.seats.write().retain(|node, seat| {
            let stays = members.contains_key(node);
            if !stays {
                gone.push(Arc::clone(seat));
            }
            stays
        });
        for seat in &gone {
            seat.stop();
            self.shared.book.forget(seat.node);
        }
        for seat in gone {
            seat.emptied().await;
        }
    }

    fn seat(&self, node: NodeId) -> Option<Arc<Seat>> {
        self.shared.seat(node)
    }

    /// The outbox of the link to `node`, while there is one.
    pub fn outbox(&self, node: NodeId) -> Option<Arc<Outbox>> {
        self.seat(node)?.outbox()
    }

    /// Whether there is a link to `node`.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.seat(node).is_some_and(|seat| seat.is_up())
    }

    /// What the link to `node` is; `None` for strangers and this node itself.
    pub fn state(&self, node: NodeId) -> Option<LinkState> {
        Some(self.seat(node)?.state())
    }

    /// What the links to `node` have done; `None` for strangers and this node itself.
    pub fn counters(&self, node: NodeId) -> Option<Arc<Counters>> {
        Some(Arc::clone(&self.seat(node)?.counters))
    }

    /// All peers, linked or not, in the order of their ids.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.shared.seats.read().keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// A peer may be there, if it is not where this node was told.
    pub fn hint(&self, hint: Hint) {
        self.shared.book.hint(hint);
    }

    /// The connections that are for gossip alone.
    pub fn gossip(&self) -> &GossipLinks {
        &self.shared.gossip
    }

    /// Connections that were refused before they proved anything.
    pub fn strangers_refused(&self) -> u64 {
        self.shared.strangers_refused.read()
    }

    /// This node begins a new life: links that come up from now on say so.
    pub fn set_boot(&self, boot: Boot) {
        self.shared.own.set_boot(boot);
    }

    /// Sends what waits, closes all links, and waits until their tasks are gone; no longer than
    /// two seconds. A second call does nothing.
    pub async fn shutdown(&self) {
        self.shared.stop.send_replace(true);
        self.shared.seats.read().values().for_each(|seat| seat.stop());
        let mut tasks = std::mem::take(&mut *self.shared.tasks.lock());
        let _ = timeout(SHUTDOWN_MAX, async { while tasks.join_next().await.is_some() {} }).await;
        tasks.shutdown().await;
        self.shared.gossip.shutdown().await;
    }
}

impl Shared {
    fn seat(&self, node: NodeId) -> Option<Arc<Seat>> {
        self.seats.read().get(&node).cloned()
    }

    async fn stopped(&self) {
        // The sender lives as long as `self`.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    fn outbox_to(&self, node: NodeId) -> Arc<Outbox> {
        let Options { outbox_bytes_max, frame_size_max, .. } = self.options;
        Arc::new(Outbox::new(node, outbox_bytes_max, frame_size_max))
    }

    fn sit(
        &self,
        seat: &Arc<Seat>,
        turn: Turn,
        remote: &Remote,
        greeting: &[u8],
    ) -> Result<Sitting, HelloError> {
        let (outbox, inbox) = (self.outbox_to(seat.node), Arc::clone(&self.inbox));
        seat.sit(turn, remote, greeting, outbox, inbox)
    }

    /// Reads and writes a link until it is down; says whether anything ever arrived.
    async fn run(&self, sitting: Sitting, socket: TcpStream) -> bool {
        let seat = sitting.seat();
        tracing::info!(peer = %seat.node, "link up");
        let bytes_before = seat.counters.bytes_in.read();
        let (mut reading, writing) = socket.into_split();
        // A set, because it ends its task when this one ends, however that may be.
        let mut writer = JoinSet::new();
        writer.spawn(write(writing, Arc::clone(seat), Arc::clone(&sitting.outbox)));
        let reader = Reader {
            peer: seat.node,
            inbox: sitting.inbox(),
            outbox: &sitting.outbox,
            counters: &seat.counters,
            frame_size_max: self.options.frame_size_max,
            ping_every: self.options.ping_every,
            silence_max: self.options.silence_max,
        };
        let reason = reader.read_all(&mut reading).await;
        if reason == DownReason::Asked {
            let _ = timeout(FAREWELL_MAX, writer.join_next()).await;
        }
        tracing::info!(peer = %seat.node, %reason, "link down");
        sitting.outbox.close(reason);
        seat.counters.bytes_in.read() > bytes_before
    }
}

async fn write(mut socket: OwnedWriteHalf, seat: Arc<Seat>, outbox: Arc<Outbox>) {
    let written = writer::write_all(&mut socket, &outbox, &seat.counters).await;
    if let Err(error) = written {
        outbox.close(DownReason::Broken(error.kind()));
    }
}

async fn dial_always(shared: Arc<Shared>, seat: Arc<Seat>) {
    let Options { redial_min, redial_max, .. } = shared.options;
    let mut wait = redial_min;
    loop {
        let attempt = tokio::select! {
            biased;
            () = shared.stopped() => return,
            attempt = dial(&shared, &seat) => attempt,
        };
        match attempt {
            Ok((sitting, socket)) => {
                if shared.run(sitting, socket).await {
                    wait = redial_min;
                }
            }
            Err(reason) => {
                if seat.attempt_failed(&reason) {
                    tracing::warn!(peer = %seat.node, at = shared.book.first(seat.node), %reason, "no link");
                }
                shared.inbox.unreachable(seat.node, &reason);
            }
        }
        tokio::select! {
            () = shared.stopped() => return,
            () = sleep(wait.mul_f64(0.5 + fastrand::f64() / 2.0)) => (),
        }
        wait = (wait * 2).min(redial_max);
        if seat.is_stopped() {
            return;
        }
    }
}

/// Looks for a peer wherever it may be.
async fn dial(shared: &Shared, seat: &Arc<Seat>) -> Result<(Sitting, TcpStream), DownReason> {
    let is_refused = |why: &DownReason| *why == DownReason::ConnectionRefused;
    let mut failed = None;
    for at in shared.book.places(seat.node) {
        if !shared.book.may_be_at(seat.node, &at) {
            continue;
        }
        let wrong_secret = DownReason::Handshake(HelloError::Refused(Refusal::WrongSecret));
        let attempt = |me| dial_at(shared, me, seat, &at);
        match shared.own.dial_with_each_key(seat.node, wrong_secret, attempt).await {
            Ok(linked) => return Ok(linked),
            // Its process is gone only if nobody listens anywhere.
            Err(why) if failed.as_ref().is_none_or(is_refused) => failed = Some(why),
            Err(_) => {}
        }
    }
    Err(failed.unwrap_or(DownReason::Untried))
}

async fn dial_at(
    shared: &Shared,
    me: Identity,
    seat: &Arc<Seat>,
    at: &str,
) -> Result<(Sitting, TcpStream), DownReason> {
    let limit = shared.options.handshake_max;
    let connected = timeout(limit, TcpStream::connect(at)).await;
    let mut socket = match connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(socket) => socket,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            return Err(DownReason::ConnectionRefused);
        }
        Err(error) => return Err(DownReason::Unreachable(error.kind())),
    };
    let met = timeout(limit, call(shared, me, seat, at, &mut socket)).await;
    match met.unwrap_or(Err(HelloError::Timeout)) {
        Ok(sitting) => Ok((sitting, socket)),
        Err(error) => {
            let _ = timeout(FAREWELL_MAX, handshake::refuse(&mut socket, &error)).await;
            Err(DownReason::Handshake(error))
        }
    }
}

/// The dialer's handshake.
async fn call(
    shared: &Shared,
    me: Identity,
    seat: &Arc<Seat>,
    at: &str,
    socket: &mut TcpStream,
) -> Result<Sitting, HelloError> {
    socket.set_nodelay(true).map_err(|error| HelloError::Io(error.kind()))?;
    let nonce = shared.own.nonce();
    let ours = shared.inbox.greeting(seat.node);
    let (remote, theirs) =
        handshake::dial(socket, &me, seat.node, Channel::Data, nonce, &ours).await?;
    if shared.book.found(seat.node, at, remote.run) {
        shared.inbox.moved(seat.node, at);
    }
    let turn = seat.admit(&remote).await?;
    shared.sit(seat, turn, &remote, &theirs)
}

async fn accept_all(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = shared.stopped() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((socket, from)) = accepted else {
            sleep(ACCEPT_REST).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&shared.strangers).try_acquire_owned() else {
            shared.strangers_refused.add(1);
            tracing::debug!(%from, "too many strangers");
            continue;
        };
        let mut tasks = shared.tasks.lock();
        while tasks.try_join_next().is_some() {}
        // Asked under the lock under which a shutdown takes the tasks: none is left behind.
        if *shared.stop.borrow() {
            return;
        }
        tasks.spawn(accept(Arc::clone(&shared), socket, from, permit));
    }
}

async fn accept(
    shared: Arc<Shared>,
    mut socket: TcpStream,
    from: SocketAddr,
    permit: OwnedSemaphorePermit,
) {
    let mut named = None;
    let answered = answer(&shared, &mut socket, from, &mut named);
    let met = tokio::select! {
        biased;
        () = shared.stopped() => return,
        met = timeout(shared.options.handshake_max, answered) => met,
    };
    match met.unwrap_or(Err(HelloError::Timeout)) {
        Ok(Met::Data(sitting)) => {
            drop(permit);
            shared.run(sitting, socket).await;
        }
        Ok(Met::Gossip(seat, remote)) => shared.gossip.accept(seat, remote, socket),
        Err(error) => {
            shared.strangers_refused.add(1);
            if error.is_for_operators() && shared.may_tell_refusal() {
                let who =
                    named.map_or_else(|| "a node".to_owned(), |node: NodeId| node.to_string());
                tracing::warn!(%from, %error, "{who} was turned away");
            } else {
                tracing::debug!(%from, %error, "a connection was refused");
            }
            let _ = timeout(FAREWELL_MAX, handshake::refuse(&mut socket, &error)).await;
        }
    }
}

impl Shared {
    /// Whether the log may tell of one more node that was turned away: strangers shall not fill it.
    fn may_tell_refusal(&self) -> bool {
        let mut told = self.told_refusal.lock();
        let may = told.is_none_or(|told| told.elapsed() >= TELL_REFUSAL_EVERY);
        if may {
            *told = Some(Instant::now());
        }
        may
    }
}

/// What a connection that was accepted turned out to be for.
enum Met {
    Data(Sitting),
    Gossip(Arc<Seat>, Remote),
}

/// The acceptor's handshake.
/// `named`: who it says that it is, proved or not.
async fn answer(
    shared: &Shared,
    socket: &mut TcpStream,
    from: SocketAddr,
    named: &mut Option<NodeId>,
) -> Result<Met, HelloError> {
    socket.set_nodelay(true).map_err(|error| HelloError::Io(error.kind()))?;
    let (me, nonce) = (shared.own.identity(), shared.own.nonce());
    let is_welcome = |remote: &Remote| {
        *named = Some(remote.node);
        // One that was removed while it was away is told so, once it has proved itself.
        remote.channel == Channel::Gossip || shared.seat(remote.node).is_some()
    };
    let proved = handshake::hear(socket, &me, is_welcome, nonce).await?;
    let remote = proved.remote;
    shared.options.keyring.on_proved(remote.node, proved.key());
    let introduction = || shared.inbox.introduction(remote.node, None);
    let Some(seat) = &shared.seat(remote.node) else {
        // Earlier builds say nothing of themselves, and would not understand it.
        if !proved.greeting.is_empty() {
            proved.accept(socket, &introduction()).await?;
        }
        return Err(HelloError::UnknownNode(remote.node));
    };
    if remote.channel == Channel::Gossip {
        seat.check_double(&remote)?;
        proved.accept(socket, &introduction()).await?;
        let met = shared.inbox.introduced(&remote, Some(from.ip()), &proved.greeting);
        met.hints.into_iter().for_each(|hint| shared.book.hint(hint));
        return Ok(Met::Gossip(Arc::clone(seat), remote));
    }
    let welcomed = welcome(shared, seat, &proved, socket).await;
    if let Err(error) = &welcomed {
        seat.attempt_failed(&DownReason::Handshake(error.clone()));
    }
    welcomed.map(Met::Data)
}

/// Seats a dialer that has proved itself, then proves this node.
async fn welcome(
    shared: &Shared,
    seat: &Arc<Seat>,
    proved: &Proved,
    socket: &mut TcpStream,
) -> Result<Sitting, HelloError> {
    let turn = seat.admit(&proved.remote).await?;
    let greeting = shared.inbox.greeting(seat.node);
    let sitting = shared.sit(seat, turn, &proved.remote, &proved.greeting);
    if matches!(sitting, Ok(_) | Err(HelloError::Differ(_))) {
        proved.accept(socket, &greeting).await?;
    }
    sitting
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
