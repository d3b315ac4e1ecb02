//! Tests of links over real loopback sockets. They poll with a deadline and never rely on fixed
//! sleeps.

use std::collections::VecDeque;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, Join, join};
use tokio::net::TcpStream;

use crate::frame::{self, MessageBatch};
use crate::gossip_link::GossipSendResult;
use crate::handshake_error::RejectReason;
use crate::identity::{ClusterNameHash, HandshakeIdentity, ProofKey};
use crate::inbox::{LinkRejection, PersistFuture};
use crate::keyring::Keyring;
use crate::message::Message;
use crate::options::ClusterSecret;
use crate::outbox::OutboxError;
use crate::protection::ChannelBinding;
use kvorum_base::id::VnodeId;
use kvorum_base::wire::WireWrite;
use kvorum_runtime::time::Instant;

use super::*;

type RawSocket = Join<kvorum_net::stream::StreamReader, StreamWriter>;

/// A callback that the handler received.
#[derive(Clone, PartialEq, Debug)]
enum LinkEvent {
    Up(NodeId, Boot, Vec<u8>),
    Down(NodeId, DownReason),
    Unreachable(NodeId, DownReason),
    Rep(u64, Vec<u8>),
    Other(Vec<u8>),
    /// A gossip message, and the thread that delivered it.
    Gossip(NodeId, Vec<u8>, Option<String>),
    Refused(NodeId),
}

/// A handler that records all events and acknowledges changes once per read.
#[derive(Default)]
struct RecordingHandler {
    events: Mutex<Vec<LinkEvent>>,
    batches: LinkCounter,
    outboxes: Mutex<BTreeMap<NodeId, Arc<Outbox>>>,
    rejections: Mutex<VecDeque<LinkRejection>>,
    /// A test holds this lock to stall the handler.
    busy: Mutex<()>,
}

impl PeerHandler for RecordingHandler {
    fn handshake_payload(&self, to: NodeId) -> Vec<u8> {
        format!("hello {to}").into_bytes()
    }

    fn on_link_up(
        &self,
        peer: NodeId,
        boot: Boot,
        payload: &[u8],
        link: &Arc<Outbox>,
    ) -> Result<(), LinkRejection> {
        if let Some(why) = self.rejections.lock().pop_front() {
            return Err(why);
        }
        self.outboxes.lock().insert(peer, Arc::clone(link));
        self.events.lock().push(LinkEvent::Up(peer, boot, payload.to_vec()));
        Ok(())
    }

    fn on_link_down(&self, peer: NodeId, reason: &DownReason) {
        self.events.lock().push(LinkEvent::Down(peer, reason.clone()));
    }

    fn on_messages(&self, peer: NodeId, batch: &mut MessageBatch<'_>) -> Option<PersistFuture> {
        drop(self.busy.lock());
        self.batches.add(1);
        let before = batch.stream_seq();
        while let Some(message) = batch.next() {
            let event = match message {
                Message::Rep { record, .. } => LinkEvent::Rep(batch.stream_seq(), record.to_vec()),
                Message::RepAck { upto } => LinkEvent::Other(upto.to_le_bytes().to_vec()),
                Message::Status { body } => LinkEvent::Other(body.to_vec()),
                other => panic!("unexpected message {other:?}"),
            };
            self.events.lock().push(event);
        }
        if batch.stream_seq() > before {
            let upto = batch.stream_seq();
            let outbox = Arc::clone(&self.outboxes.lock()[&peer]);
            let _ = outbox.send(&Message::RepAck { upto });
        }
        None
    }

    fn on_unreachable(&self, peer: NodeId, reason: &DownReason) {
        self.events.lock().push(LinkEvent::Unreachable(peer, reason.clone()));
    }

    fn on_gossip(&self, peer: NodeId, body: &[u8]) {
        let thread = std::thread::current().name().map(str::to_owned);
        self.events.lock().push(LinkEvent::Gossip(peer, body.to_vec(), thread));
    }

    fn on_connection_refused(&self, peer: NodeId) {
        self.events.lock().push(LinkEvent::Refused(peer));
    }
}

impl RecordingHandler {
    fn has(&self, what: impl FnMut(&LinkEvent) -> bool) -> bool {
        self.count(what) > 0
    }

    fn count(&self, mut what: impl FnMut(&LinkEvent) -> bool) -> usize {
        self.events.lock().iter().filter(|event| what(event)).count()
    }

    fn reps(&self) -> usize {
        self.count(|event| matches!(event, LinkEvent::Rep(..)))
    }

    /// Asserts that link-up and link-down events alternate.
    fn assert_alternates(&self, peer: NodeId) {
        let mut up = false;
        for event in self.events.lock().iter() {
            match event {
                LinkEvent::Up(node, ..) if *node == peer => {
                    assert!(!std::mem::replace(&mut up, true))
                }
                LinkEvent::Down(node, _) if *node == peer => {
                    assert!(std::mem::replace(&mut up, false))
                }
                LinkEvent::Rep(..) | LinkEvent::Other(_) => assert!(up),
                _ => {}
            }
        }
    }
}

/// Polls until `done`, for 20 seconds at most.
async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !done() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "timed out waiting for: {what}");
        sleep(Duration::from_millis(1)).await;
    }
}

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn listen(address: &str) -> io::Result<Listener> {
    Listener::bind(address.parse().expect("an address"), false, 128)
}

/// Two reserved loopback addresses.
struct NodePair {
    members: BTreeMap<NodeId, String>,
    listeners: BTreeMap<NodeId, Listener>,
}

impl NodePair {
    async fn bind() -> NodePair {
        let (mut members, mut listeners) = (BTreeMap::new(), BTreeMap::new());
        for node in [A, B] {
            let listener = listen("127.0.0.1:0").expect("a free port");
            members.insert(node, listener.local_addr().expect("bound").to_string());
            listeners.insert(node, listener);
        }
        NodePair { members, listeners }
    }

    fn options(&self, node: NodeId) -> Options {
        let mut options = Options::new(node, Boot(7), "test", "secret", self.members.clone());
        options.ping_interval = Duration::from_millis(50);
        options
    }

    async fn start(&mut self, options: Options) -> (PeerLinks, Arc<RecordingHandler>) {
        let node = options.node;
        let listener = match self.listeners.remove(&node) {
            Some(listener) => listener,
            None => listen(&self.members[&node]).expect("the port is free again"),
        };
        let handler = Arc::new(RecordingHandler::default());
        let links = PeerLinks::start(options, handler.clone(), [listener]).expect("randomness");
        (links, handler)
    }

    async fn both() -> (NodePair, [(PeerLinks, Arc<RecordingHandler>); 2]) {
        let mut pair = NodePair::bind().await;
        let a = pair.start(pair.options(A)).await;
        let b = pair.start(pair.options(B)).await;
        until("link up", || a.0.is_up(B) && b.0.is_up(A)).await;
        (pair, [a, b])
    }
}

fn reps(records: impl IntoIterator<Item = Vec<u8>>) -> (BytesMut, u64) {
    let (mut frames, mut count) = (BytesMut::new(), 0);
    for record in records {
        Message::Rep { vnode: VnodeId(3), record: &record }.encode(&mut frames);
        count += 1;
    }
    (frames, count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_connect_exchange_messages_and_disconnect() {
    let (_pair, [(a, events_a), (b, events_b)]) = NodePair::both().await;
    assert_eq!(events_a.events.lock()[0], LinkEvent::Up(B, Boot(7), b"hello n1".to_vec()));
    assert_eq!(events_b.events.lock()[0], LinkEvent::Up(A, Boot(7), b"hello n2".to_vec()));
    assert!(matches!(a.state(B), Some(LinkState::Up { boot: Boot(7), .. })));
    assert_eq!(a.state(A), None);
    let outbox = a.outbox(B).expect("up");
    let (frames, count) = reps([b"x".to_vec(), b"y".to_vec()]);
    assert_eq!(outbox.append(&frames, count), Ok(2));
    until("the changes", || events_b.reps() == 2).await;
    assert!(events_b.has(|event| *event == LinkEvent::Rep(2, b"y".to_vec())));
    let ack = LinkEvent::Other(2u64.to_le_bytes().to_vec());
    until("the acknowledgement", || events_a.has(|event| *event == ack)).await;
    a.shutdown().await;
    until("down there", || !b.is_up(A)).await;
    until("the local link-down event", || {
        events_a.has(|event| *event == LinkEvent::Down(B, DownReason::ClosedLocally))
    })
    .await;
    assert!(a.outbox(B).is_none() && outbox.is_closed());
    b.shutdown().await;
    events_a.assert_alternates(B);
    events_b.assert_alternates(A);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_frames_arrive_in_few_reads() {
    let (_pair, [(a, _events_a), (b, events_b)]) = NodePair::both().await;
    let outbox = a.outbox(B).expect("up");
    let (frames, count) = reps((0..1000u32).map(|n| n.to_le_bytes().to_vec()));
    let before = a.counters(B).expect("a peer").flushes.read();
    assert_eq!(outbox.append(&frames, count), Ok(1000));
    until("the changes", || events_b.reps() == 1000).await;
    assert!(a.counters(B).expect("a peer").flushes.read() - before < 10);
    assert!(events_b.batches.read() < 10);
    let order: Vec<LinkEvent> = events_b.events.lock().iter().skip(1).cloned().collect();
    for (n, event) in (0..1000u32).zip(order) {
        assert_eq!(event, LinkEvent::Rep(u64::from(n) + 1, n.to_le_bytes().to_vec()));
    }
    assert!(b.counters(A).expect("a peer").frames_in.read() >= 1000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_appends_keep_per_task_order() {
    let (_pair, [(a, _), (_b, events_b)]) = NodePair::both().await;
    let outbox = a.outbox(B).expect("up");
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..4u8 {
        let outbox = Arc::clone(&outbox);
        tasks.spawn(async move {
            let mut last = 0;
            for n in 0..500u32 {
                let mut record = vec![task];
                record.put_u32(n);
                let (frames, count) = reps([record]);
                let upto = outbox.append(&frames, count).expect("room");
                assert!(upto > last);
                last = upto;
                tokio::task::yield_now().await;
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    until("all changes", || events_b.reps() == 2000).await;
    assert_eq!(outbox.last_seq(), 2000);
    let mut next = [0u32; 4];
    for event in events_b.events.lock().iter() {
        if let LinkEvent::Rep(_, record) = event {
            let n = u32::from_le_bytes(record[1..].try_into().expect("four bytes"));
            assert_eq!(std::mem::replace(&mut next[record[0] as usize], n + 1), n);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_frame_arrives_in_order_among_small_ones() {
    let (_pair, [(a, _), (_b, events_b)]) = NodePair::both().await;
    let outbox = a.outbox(B).expect("up");
    let huge: Vec<u8> = (0..20 << 20).map(|n: u32| ((n * 31) >> 8) as u8).collect();
    let (frames, count) = reps([b"before".to_vec(), huge.clone(), b"after".to_vec()]);
    outbox.append(&frames, count).expect("room");
    until("all three", || events_b.reps() == 3).await;
    let events = events_b.events.lock();
    let found: Vec<&LinkEvent> =
        events.iter().filter(|events| matches!(events, LinkEvent::Rep(..))).collect();
    assert!(*found[0] == LinkEvent::Rep(1, b"before".to_vec()));
    assert!(*found[1] == LinkEvent::Rep(2, huge));
    assert!(*found[2] == LinkEvent::Rep(3, b"after".to_vec()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_peer_fills_outbox_without_loss() {
    let mut pair = NodePair::bind().await;
    let mut options = pair.options(A);
    options.outbox_bytes_max = 1 << 20;
    let (a, _events_a) = pair.start(options).await;
    let (_b, events_b) = pair.start(pair.options(B)).await;
    until("link up", || a.is_up(B)).await;
    let outbox = a.outbox(B).expect("up");
    let mut sent = 0;
    let busy = events_b.busy.lock();
    let full = loop {
        let (frames, count) = reps([vec![9; 64 << 10]]);
        match outbox.append(&frames, count) {
            Ok(upto) => sent = upto,
            Err(error) => break error,
        }
        assert!(sent < 10_000, "it never fills");
        // The writer may go on: the kernel's buffers are part of the way.
        std::thread::yield_now();
    };
    drop(busy);
    assert_eq!(full, OutboxError::Full);
    assert!(outbox.queued_bytes() < (1 << 20) + (65 << 10));
    until("what was taken", || events_b.reps() as u64 == sent).await;
    until("an empty outbox", || outbox.queued_bytes() == 0).await;
    assert!(a.is_up(B));
    assert_eq!(outbox.append(&reps([vec![1]]).0, 1), Ok(sent + 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_acceptor_is_reconnected() {
    let (mut pair, [(a, events_a), (b, events_b)]) = NodePair::both().await;
    let old = a.outbox(B).expect("up");
    old.append(&reps([vec![1]]).0, 1).expect("room");
    until("a change", || events_b.reps() == 1).await;
    b.shutdown().await;
    until("down", || !a.is_up(B)).await;
    let refused = LinkEvent::Unreachable(B, DownReason::ConnectionRefused);
    until("refusal", || events_a.has(|event| *event == refused)).await;
    assert_eq!(old.append(&reps([vec![1]]).0, 1), Err(OutboxError::Closed));
    let mut options = pair.options(B);
    options.boot = Boot(8);
    let (b, events_b) = pair.start(options).await;
    until("up again", || a.is_up(B) && b.is_up(A)).await;
    assert!(events_a.has(|event| matches!(event, LinkEvent::Up(B, Boot(8), _))));
    let new = a.outbox(B).expect("up");
    assert_eq!(new.append(&reps([vec![1]]).0, 1), Ok(1), "a new link counts from one");
    until("a change", || events_b.reps() == 1).await;
    events_a.assert_alternates(B);
    assert_eq!(a.counters(B).expect("a peer").links_up.read(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_initiator_is_accepted_again() {
    let (mut pair, [(a, _), (b, events_b)]) = NodePair::both().await;
    a.shutdown().await;
    until("down", || !b.is_up(A)).await;
    let (a, _) = pair.start(pair.options(A)).await;
    until("up again", || a.is_up(B) && b.is_up(A)).await;
    events_b.assert_alternates(A);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pings_keep_idle_links_alive() {
    let mut pair = NodePair::bind().await;
    let mut links = Vec::new();
    for node in [A, B] {
        let mut options = pair.options(node);
        options.ping_interval = Duration::from_millis(20);
        options.idle_timeout = Duration::from_millis(400);
        links.push(pair.start(options).await);
    }
    let counters = links[0].0.counters(B).expect("a peer");
    until("many pongs", || counters.frames_in.read() > 100).await;
    assert!(counters.round_trip_us.read() > 0);
    assert_eq!(counters.links_down.read(), 0);
    assert!(!links[1].1.has(|event| matches!(event, LinkEvent::Other(_))), "pings are not shown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_rejected_by_handler_is_retried() {
    for rejecting in [A, B] {
        let mut pair = NodePair::bind().await;
        let (a, events_a) = pair.start(pair.options(A)).await;
        // Nothing accepts yet, so the handlers can still be set up.
        let listener = pair.listeners.remove(&B).expect("bound");
        let events_b = Arc::new(RecordingHandler::default());
        let rejects = if rejecting == A { &events_a } else { &events_b };
        rejects.rejections.lock().push_back("not now".into());
        let b =
            PeerLinks::start(pair.options(B), events_b.clone(), [listener]).expect("randomness");
        until("up in the end", || a.is_up(B) && b.is_up(A)).await;
        let error = if rejecting == A {
            HandshakeError::Rejected("not now".to_owned())
        } else {
            HandshakeError::RejectedByPeer(RejectReason::Rejected)
        };
        let failed = LinkEvent::Unreachable(B, DownReason::Handshake(error));
        assert!(events_a.has(|event| *event == failed));
        assert!(!events_b.has(|it| matches!(it, LinkEvent::Down(_, DownReason::Malformed(_)))));
        events_a.assert_alternates(B);
        events_b.assert_alternates(A);
    }
}

/// Connects to B as A without a link manager, and runs the handshake.
async fn raw_connect(pair: &NodePair, run: u64, boot: Boot) -> Result<RawSocket, HandshakeError> {
    raw_connect_for(LinkChannel::Data, pair, run, boot).await
}

async fn raw_connect_for(
    channel: LinkChannel,
    pair: &NodePair,
    run_id: u64,
    boot: Boot,
) -> Result<RawSocket, HandshakeError> {
    let tcp = TcpStream::connect(&pair.members[&B]).await.expect("B listens");
    let mut socket = PeerSocket::new(tcp.into());
    let me = HandshakeIdentity {
        cluster: ClusterNameHash::from_name("test"),
        node: A,
        boot,
        run_id,
        key: ProofKey::from_secret(b"secret"),
        alternate_keys: Vec::new(),
        binding: ChannelBinding::default(),
    };
    handshake::initiate(&mut socket, &me, B, channel, [run_id as u8; 32], b"by hand").await?;
    Ok(join(socket.stream.reader, socket.stream.writer))
}

/// Waits until the other end closes, discarding any data.
async fn wait_for_close(socket: &mut (impl AsyncRead + Unpin)) {
    let mut received = Vec::new();
    let end = timeout(Duration::from_secs(20), socket.read_to_end(&mut received)).await;
    let _ = end.expect("the other end closes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_link_replaces_old_and_duplicate_is_rejected() {
    let mut pair = NodePair::bind().await;
    let (b, events_b) = pair.start(pair.options(B)).await;
    let mut first = raw_connect(&pair, 1, Boot(1)).await.expect("a link");
    let duplicate =
        raw_connect(&pair, 2, Boot(1)).await.expect_err("another process of the same incarnation");
    assert_eq!(duplicate, HandshakeError::RejectedByPeer(RejectReason::DuplicateNode));
    assert!(b.is_up(A), "the first stays");
    let mut second =
        raw_connect(&pair, 1, Boot(1)).await.expect("the same process has lost its link");
    wait_for_close(&mut first).await;
    let _third = raw_connect(&pair, 3, Boot(2)).await.expect("a newer incarnation");
    wait_for_close(&mut second).await;
    until("up", || matches!(b.state(A), Some(LinkState::Up { boot: Boot(2), .. }))).await;
    assert_eq!(events_b.count(|event| *event == LinkEvent::Down(A, DownReason::Replaced)), 2);
    events_b.assert_alternates(A);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_peer_times_out() {
    let mut pair = NodePair::bind().await;
    let mut options = pair.options(B);
    options.ping_interval = Duration::from_millis(10);
    options.idle_timeout = Duration::from_millis(100);
    let (_b, events_b) = pair.start(options).await;
    let _socket = raw_connect(&pair, 1, Boot(1)).await.expect("a link");
    let silent = LinkEvent::Down(A, DownReason::IdleTimeout);
    until("idle timeout", || events_b.has(|event| *event == silent)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_write_closes_link_only_after_the_reader_had_its_time() {
    let (stream, other_end) = Stream::pair().unwrap();
    drop(other_end);
    let (outbox, started) = (Arc::new(Outbox::new(1 << 20, 1 << 20)), Instant::now());
    outbox.send(&Message::Ping { sent_at_us: 0 }).unwrap();
    write(stream.writer, Arc::new(LinkSlot::new(NodeId(2))), outbox.clone()).await;
    assert!(outbox.is_closed() && started.elapsed() >= READ_DRAIN_TIMEOUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_data_closes_link() {
    let mut unknown = BytesMut::new();
    unknown.put_u32(1);
    unknown.put_u8(200);
    let mut claim = 0x7FFF_FFFFu32.to_le_bytes().to_vec();
    claim.put_u32(0);
    let check = crc32fast::hash(&claim);
    claim.put_u32(check);
    let mut damaged = frame::envelope_header(&unknown).to_vec();
    damaged.put(b"other");
    let known = [&frame::envelope_header(&unknown), &unknown[..]].concat();
    for malformed in [known, claim, damaged] {
        let mut pair = NodePair::bind().await;
        let (b, events_b) = pair.start(pair.options(B)).await;
        let mut socket = raw_connect(&pair, 1, Boot(1)).await.expect("a link");
        socket.write_all(&malformed).await.expect("sent");
        wait_for_close(&mut socket).await;
        until("down", || {
            events_b.has(|event| matches!(event, LinkEvent::Down(A, DownReason::Malformed(_))))
        })
        .await;
        assert!(!b.is_up(A));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_connections_do_not_disturb_link() {
    let mut pair = NodePair::bind().await;
    let mut options = pair.options(B);
    options.handshake_timeout = Duration::from_millis(300);
    options.pending_handshakes_max = 8;
    let (b, events_b) = pair.start(options).await;
    let (a, _) = pair.start(pair.options(A)).await;
    until("link up", || a.is_up(B) && b.is_up(A)).await;
    let at = &pair.members[&B];
    // Garbage, an oversized packet, an HTTP client, and oversized, empty and unfinished records.
    for bytes in [
        &b"\x00\x01\x02\x03\x04\x05\x06\x07"[..],
        b"KVPR\x01\xFF\xFF",
        b"GET / HTTP/1.1",
        b"\x16\x03\x01\xFF\xFF",
        b"\x16\x03\x01\x00\x00",
        b"\x16\x03\x01\x01\x00",
    ] {
        let mut socket = TcpStream::connect(at).await.expect("B listens");
        socket.write_all(bytes).await.expect("sent");
        wait_for_close(&mut socket).await;
    }
    // Slow clients that send one byte and stall, more of them than the handshake limit.
    let mut slow = Vec::new();
    for _ in 0..20 {
        let mut socket = TcpStream::connect(at).await.expect("B listens");
        let _ = socket.write_all(b"K").await;
        slow.push(socket);
    }
    for socket in &mut slow {
        wait_for_close(socket).await;
    }
    assert!(b.rejected_connections() >= 26);
    a.outbox(B).expect("still up").append(&reps([vec![1]]).0, 1).expect("room");
    until("a change", || events_b.reps() == 1).await;
    assert_eq!(events_b.count(|event| matches!(event, LinkEvent::Up(..))), 1);
    events_b.assert_alternates(A);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initiator_learns_rejection_reason() {
    type OptionsEdit = fn(&mut Options);
    let cases: [(OptionsEdit, RejectReason); 3] = [
        (
            |options| {
                options.keyring =
                    Arc::new(Keyring::new(vec![ClusterSecret(b"other".to_vec())], None, false))
            },
            RejectReason::WrongSecret,
        ),
        (|options| options.cluster.push('!'), RejectReason::WrongCluster),
        (|options| _ = options.members.remove(&A), RejectReason::UnknownNode),
    ];
    for (change, reject_reason) in cases {
        let mut pair = NodePair::bind().await;
        let mut options = pair.options(B);
        change(&mut options);
        let (_b, events_b) = pair.start(options).await;
        let (a, events_a) = pair.start(pair.options(A)).await;
        let reason = DownReason::Handshake(HandshakeError::RejectedByPeer(reject_reason));
        let failed = LinkEvent::Unreachable(B, reason.clone());
        until("the refusal", || events_a.count(|event| *event == failed) >= 2).await;
        assert!(matches!(a.state(B), Some(LinkState::Down { reason: why, .. }) if why == reason));
        assert!(!events_b.has(|event| matches!(event, LinkEvent::Up(..) | LinkEvent::Gossip(..))));
        assert!(!a.gossip().is_up(B), "gossip asks for the same proof");
    }
}

#[tokio::test]
async fn name_that_does_not_resolve_is_reported_with_the_name() {
    let mut pair = NodePair::bind().await;
    // An empty label is invalid, so no name server is asked.
    pair.members.insert(B, "no..such:1".to_owned());
    let (a, _) = pair.start(pair.options(A)).await;
    until("the reason", || {
        let Some(LinkState::Down { reason, .. }) = a.state(B) else { return false };
        reason.to_string().starts_with("cannot resolve no..such:1: ")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_flushes_queued_frames() {
    let (_pair, [(a, _), (_b, events_b)]) = NodePair::both().await;
    let (frames, count) = reps((0..5000u32).map(|n| n.to_le_bytes().to_vec()));
    a.outbox(B).expect("up").append(&frames, count).expect("room");
    a.shutdown().await;
    until("all changes", || events_b.reps() == 5000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_sends_goodbye() {
    let (_pair, [(a, events_a), (_b, events_b)]) = NodePair::both().await;
    a.shutdown().await;
    until("down", || events_b.has(|event| matches!(event, LinkEvent::Down(A, _)))).await;
    assert!(events_b.has(|event| *event == LinkEvent::Down(A, DownReason::Goodbye)));
    assert!(events_a.has(|event| *event == LinkEvent::Down(B, DownReason::ClosedLocally)));
}

fn gossip_from(node: NodeId, body: &[u8]) -> LinkEvent {
    LinkEvent::Gossip(node, body.to_vec(), Some("gossip".to_owned()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_flows_both_ways_on_dedicated_thread() {
    let (_pair, [(a, events_a), (b, events_b)]) = NodePair::both().await;
    until("gossip links", || a.gossip().is_up(B) && b.gossip().is_up(A)).await;
    assert_eq!(a.gossip().send(B, b"from a"), GossipSendResult::Queued);
    assert_eq!(b.gossip().send(A, b"from b"), GossipSendResult::Queued);
    assert_eq!(a.gossip().send(NodeId(9), b"nobody"), GossipSendResult::NoLink);
    until("both", || {
        events_b.has(|event| *event == gossip_from(A, b"from a"))
            && events_a.has(|event| *event == gossip_from(B, b"from b"))
    })
    .await;
    let thread = a.gossip().runtime().spawn(async { std::thread::current().name().map(str::len) });
    assert_eq!(thread.await.expect("no panic"), Some("gossip".len()));
    events_b.assert_alternates(A);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_detects_stopped_peer_and_reconnects() {
    let (mut pair, [(a, _), (b, events_b)]) = NodePair::both().await;
    until("gossip links", || a.gossip().is_up(B) && b.gossip().is_up(A)).await;
    a.shutdown().await;
    drop(a);
    // The node with the higher id, which opens no data link, also notices.
    until("refused", || events_b.has(|event| *event == LinkEvent::Refused(A))).await;
    assert_eq!(b.gossip().send(A, b"nobody hears"), GossipSendResult::NoLink);
    let (_a, events_a) = pair.start(pair.options(A)).await;
    until("gossip again", || {
        b.gossip().send(A, b"again");
        events_a.has(|event| *event == gossip_from(B, b"again"))
    })
    .await;
    assert!(b.gossip().counters(A).expect("a peer").refused.read() > 0);
}

#[tokio::test]
async fn gossip_arrives_while_main_runtime_is_blocked() {
    let (_pair, [(a, _), (_b, events_b)]) = NodePair::both().await;
    until("gossip link", || a.gossip().is_up(B)).await;
    // Block this runtime's only thread, so that nothing else on it runs.
    let started_at = Instant::now();
    assert_eq!(a.gossip().send(B, b"in time"), GossipSendResult::Queued);
    while !events_b.has(|event| *event == gossip_from(A, b"in time")) {
        assert!(started_at.elapsed() < Duration::from_secs(5), "gossip waits for the main runtime");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Sends a gossip message on a raw socket.
async fn send_gossip(socket: &mut RawSocket, body: &[u8]) -> io::Result<()> {
    let mut round = BytesMut::new();
    Message::Gossip { body }.encode(&mut round);
    socket.write_all(&[&frame::envelope_header(&round)[..], &round].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_process_cannot_gossip_for_linked_member() {
    let mut pair = NodePair::bind().await;
    let (b, events_b) = pair.start(pair.options(B)).await;
    let gossip = |run, boot| raw_connect_for(LinkChannel::Gossip, &pair, run, boot);
    let mut early = gossip(2, Boot(1)).await.expect("the slot is still empty");
    send_gossip(&mut early, b"early").await.expect("sent");
    until("early", || events_b.has(|event| *event == gossip_from(A, b"early"))).await;

    let _link = raw_connect(&pair, 1, Boot(1)).await.expect("a link");
    until("up", || b.is_up(A)).await;
    let _ = send_gossip(&mut early, b"not the one that is linked").await;
    wait_for_close(&mut early).await;
    let duplicate = gossip(2, Boot(1)).await.expect_err("another process of the same incarnation");
    assert_eq!(duplicate, HandshakeError::RejectedByPeer(RejectReason::DuplicateNode));
    let mut own = gossip(1, Boot(1)).await.expect("the process that is linked");
    send_gossip(&mut own, b"own").await.expect("sent");
    until("own", || events_b.has(|event| *event == gossip_from(A, b"own"))).await;

    // A newer incarnation may gossip before its link is up.
    let mut newer = gossip(3, Boot(2)).await.expect("a newer incarnation");
    send_gossip(&mut newer, b"newer").await.expect("sent");
    until("newer", || events_b.has(|event| *event == gossip_from(A, b"newer"))).await;
    assert_eq!(events_b.count(|event| matches!(event, LinkEvent::Gossip(..))), 3);
}

/// Accepts one gossip connection at B's address, and does not read from it.
async fn accept_gossip(listener: &Listener) -> RawSocket {
    loop {
        let mut socket = PeerSocket::new(listener.accept().await.expect("a connection").stream);
        let me = HandshakeIdentity {
            cluster: ClusterNameHash::from_name("test"),
            node: B,
            boot: Boot(1),
            run_id: 1,
            key: ProofKey::from_secret(b"secret"),
            alternate_keys: Vec::new(),
            binding: ChannelBinding::default(),
        };
        let Ok(proved) = handshake::authenticate(&mut socket, &me, |_| true, [3; 32]).await else {
            continue;
        };
        if proved.remote.channel == LinkChannel::Gossip {
            proved.accept(&mut socket, &[]).await.expect("proved");
            return join(socket.stream.reader, socket.stream.writer);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_to_stalled_peer_is_dropped_without_corruption() {
    let mut pair = NodePair::bind().await;
    let listener = pair.listeners.remove(&B).expect("bound");
    let (a, _) = pair.start(pair.options(A)).await;
    let mut socket = accept_gossip(&listener).await;
    until("gossip link", || a.gossip().is_up(B)).await;
    let mut taken = 0;
    while a.gossip().send(B, &[7; 3000]) == GossipSendResult::Queued {
        taken += 1;
        assert!(taken < 10_000, "it never fills");
        tokio::task::yield_now().await;
    }
    assert!(a.gossip().counters(B).expect("a peer").dropped.read() > 0);
    // Once the peer reads, the accepted messages arrive intact and there is room again.
    let mut wire = Vec::new();
    let (mut received, full) = (0, taken);
    let started_at = Instant::now();
    while received < full + 10 {
        assert!(
            started_at.elapsed() < Duration::from_secs(20),
            "received {received}, {full} were accepted at first"
        );
        // Each call continues a partly written message.
        let sent = a.gossip().send(B, &[7; 3000]);
        taken += usize::from(sent == GossipSendResult::Queued);
        assert!(received <= taken);
        let mut some = [0; 4096];
        let read = timeout(Duration::from_millis(5), socket.read(&mut some)).await;
        if let Ok(Ok(count)) = read {
            wire.extend_from_slice(&some[..count]);
        }
        let whole = frame::scan(&wire, 1 << 16).expect("undamaged").complete;
        received += MessageBatch::from_envelopes(&wire[..whole], 0, 1 << 16).count();
        wire.drain(..whole);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_data_closes_gossip_connection() {
    let mut pair = NodePair::bind().await;
    let (b, events_b) = pair.start(pair.options(B)).await;
    let mut status = BytesMut::new();
    Message::Status { body: b"not gossip" }.encode(&mut status);
    let mut claim = (200u32 << 10).to_le_bytes().to_vec();
    claim.put_u32(0);
    let check = crc32fast::hash(&claim);
    claim.put_u32(check);
    for malformed in [[&frame::envelope_header(&status)[..], &status].concat(), claim, vec![1; 64]]
    {
        let result = raw_connect_for(LinkChannel::Gossip, &pair, 1, Boot(1)).await;
        let mut socket = result.expect("a gossip connection");
        socket.write_all(&malformed).await.expect("sent");
        wait_for_close(&mut socket).await;
    }
    assert!(!events_b.has(|event| matches!(event, LinkEvent::Gossip(..) | LinkEvent::Up(..))));
    assert!(!b.is_up(A));
}
