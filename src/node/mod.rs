//! The shell of one node: tasks, clock and wiring. It decides nothing; the machines below do.
//!
//! ```text
//!  session ──► execute ──► store (one vnode's lock)          link ──► inbox
//!                 │             │                                          │
//!                 │         records ──► outgoing ──► flush ──► outboxes    │ Rep: merge
//!                 ▼                                    │                   │ RepAck: inflight
//!              replies ◄── settle ◄── inflight ◄───────┘◄──────────────────┘ Fwd: execute
//! ```
//!
//! The folders stand in floors, from below:
//! ```text
//!  task      what is handed around: requests, batches, replies
//!  engine    this node's keys and log
//!  cluster   who is there, and what all agree on
//!  links     what is on its way to peers and back
//!  channels  who listens to what is published
//!  request   one command from its arrival to its reply
//!  mend      comparisons, hand-off, expiry, recovery
//! ```
//!
//! Invariant: no lock of a vnode, stream or table of what is under way is held over an await, and
//! nothing here awaits while it handles a batch.

mod abandon;
pub mod adoption;
pub mod changes;
pub mod channels;
pub mod cluster;
pub mod engine;
mod gossip;
mod inbox;
mod introduced;
pub mod keyspaces;
pub mod links;
pub mod mend;
pub mod meta;
pub mod progress;
pub mod request;
pub mod saving;
pub mod shifts;
pub mod status;
pub mod task;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::net::TcpListener;

use crate::anti_entropy::debts::{Debts, Past};
use crate::base::hash::HashSeed;
use crate::base::id::{Actor, NodeId};
use crate::base::time::UnixMs;
use crate::command::row::does::Mending;
use crate::command::row::spec::Run;
use crate::metrics::counters::Metrics;
use crate::peer;
use crate::peer::keyring::Keyring;
use crate::peer::options::Secret;
use crate::peer::stream::Bounds;
use crate::resp::reply::Reply;
use crate::ring::contract::Contract;
use crate::ring::layout::Layout;
use crate::ring::member::Address;
use crate::ring::topology::Topology;
use crate::storage::life::Life;
use crate::storage::life::moved::AllMoved;
use crate::storage::log::Log;
use crate::storage::store::Store;
use crate::value::token::Seal;

use channels::Channels;
use channels::watching::Hearer;
use cluster::Cluster;
use cluster::adoption::addresses;
use engine::Engine;
use engine::damaged::Losses;
use links::Links;
use mend::Mend;
use request::Requests;
use task::batch::{Batch, ReplyTo};
use task::replies::Replies;
use task::watches::Watches;
use task::{Outcome, Request, Submitted};

/// How often what has waited too long, and keys that have expired, are looked for.
const TICK: Duration = Duration::from_millis(50);

/// Ticks between two looks at the engine's counts: what it takes to gather them is not nothing.
const COUNT_EVERY: u32 = 10;

/// What a node must be told before it can start.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// Who the members are and who holds what.
    pub topology: Topology,
    /// The contract of the default keyspace, however few members there are.
    pub contract: Contract,
    /// What this node agrees to. All are spread as long as one of them is to be.
    pub layout: Layout,
    /// The cluster's shared secret, and behind it others that are accepted while it is changed.
    pub secrets: Vec<Secret>,
    /// What authenticates peers: those secrets, with the password in the place of an empty one.
    pub keyring: Arc<Keyring>,
    /// The contract that the topology's is changed to or from, if it is.
    pub contract_also: Option<Contract>,
    /// How long a request may wait for peers, in milliseconds.
    pub request_timeout_ms: u32,
    /// Serve vnodes whose log lost records although no replica can restore them.
    pub accept_damage: bool,
    /// What is kept for a peer that does not acknowledge.
    pub stream_backlog: Bounds,
    /// The most that a segment of the log takes, in bytes.
    pub segment_size: u32,
    /// In how many milliseconds each vnode is compared once with each other replica; 0: only when
    /// something may have been missed.
    pub exchange_interval_ms: u64,
    /// The most bytes a second that exchanges send to all peers together; 0: no limit.
    pub exchange_rate: u64,
    /// The most bytes that this node holds for others that are away.
    pub hints_max: u64,
    /// Where clients find this node, if that is elsewhere than for its peers.
    pub clients_at: Option<Address>,
    /// Which members are elsewhere than the topology says, and where this node was first.
    pub moved: AllMoved,
    /// Where this node stands; none: as the cluster knows it.
    pub zone: Option<String>,
    /// After so many milliseconds a lost member is removed; 0: only by people.
    pub remove_lost_after_ms: u64,
}

/// One running node: its parts, each of which knows only those that stand before it.
pub struct Node {
    metrics: Arc<Metrics>,
    meta: meta::Meta,
    search: shifts::Search,
    /// Held while a topology is taken over.
    adopting: tokio::sync::Mutex<()>,
    /// The keys of this node and their log.
    pub engine: Arc<Engine>,
    /// Who is there, and what all agree on.
    pub cluster: Arc<Cluster>,
    /// The streams to the peers.
    pub links: Arc<Links>,
    /// Who listens to what is published.
    pub channels: Arc<Channels>,
    /// What clients and peers have asked for.
    pub requests: Arc<Requests>,
    /// What brings replicas together again.
    pub mend: Arc<Mend>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.cluster.id())
    }
}

/// The seed of the cluster's key hashes.
pub fn hash_seed(secret: &[u8]) -> HashSeed {
    let seed = blake3::derive_key("kvorum 2026-11 hash seed", secret);
    HashSeed(u64::from_le_bytes(seed[..8].try_into().expect("eight bytes")))
}

/// The wall clock.
pub fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}

impl Node {
    /// A node that knows nothing yet and talks to nobody. Without a log it keeps values in memory
    /// only.
    pub fn new(options: Options, log: Option<Arc<Log>>, life: Arc<Life>) -> Arc<Node> {
        let seed = life.seed();
        let mut by = options.secrets.iter().map(|secret| hash_seed(&secret.0));
        let seal = Seal::of(seed).by(by.next().expect("a secret, if an empty one"), by.next());
        let store = match &log {
            Some(log) => Store::with_log(options.topology.main_vnodes(), seed, log.clone()),
            None => Store::new(options.topology.main_vnodes(), seed),
        };
        let store = Arc::new(store.sealed_by(seal));
        let actor = Actor::new(options.node, life.boot());
        let metrics = Arc::<Metrics>::default();
        let engine = Engine::new(store, log, life, actor, options.segment_size, &metrics);
        let engine = Arc::new(engine);
        let cluster = Arc::new(Cluster::new(&options, &engine.life, &metrics));
        cluster.note_sole(&engine);
        let timeout_ms = options.request_timeout_ms;
        let links = Links::new(&cluster, options.stream_backlog, timeout_ms, &metrics);
        let links = Arc::new(links);
        let channels = Arc::new(Channels::new(&cluster, &links));
        let requests = Requests::new(&engine, &cluster, &links, &channels, timeout_ms, &metrics);
        let mend = Arc::new(Mend::new(&requests, &options));
        let adopting = tokio::sync::Mutex::new(());
        let meta = meta::Meta::new(options.contract, options.remove_lost_after_ms, options.zone);
        Arc::new(Node {
            meta,
            search: shifts::Search::default(),
            metrics,
            adopting,
            engine,
            cluster,
            links,
            channels,
            requests,
            mend,
        })
    }

    /// Begins to talk to the peers, and returns when they were heard from or do not answer.
    /// `losses`: what this node may have lost since it last ran.
    ///
    /// # Errors
    /// The system gives no randomness. Nothing was started.
    pub async fn start(
        self: &Arc<Node>,
        peer_listener: TcpListener,
        losses: &Losses,
    ) -> std::io::Result<()> {
        self.mend.note_damage(losses);
        let given_up = self.engine.life.absences().given_up;
        let past = Past { away: losses.away, unmet: self.mend.is_unmet(), given_up };
        self.mend.tell_debts(|debts, out| debts.on_start(&past, self.cluster.moment(), out));
        self.mend.begin_recovery(losses);
        self.mend.recover_if_new()?;
        let topology = self.cluster.topology();
        let secrets = &self.cluster.secrets;
        let options = peer::options::Options::new(
            self.cluster.id(),
            self.engine.boot(),
            topology.cluster(),
            secrets[0].0.clone(),
            addresses(&topology),
        );
        let options = peer::options::Options { keyring: self.cluster.keyring.clone(), ..options };
        let inbox = Arc::new(inbox::NodeInbox::new(self.clone()));
        self.links.start(peer::link::Links::start(options, inbox, peer_listener)?);
        self.spawn_gossip();
        self.mend.spawn_exchanges();
        let handing_on = self.mend.clone();
        tokio::spawn(async move { handing_on.hand_on_always().await });
        let (tending, cluster) = (self.engine.clone(), self.cluster.clone());
        tokio::spawn(
            async move { tending.tend_trees_always(|| cluster.held_vnodes().collect()).await },
        );
        let freeing = self.engine.clone();
        tokio::spawn(async move { freeing.free_always().await });
        let ticking = self.clone();
        tokio::spawn(async move { ticking.tick_always().await });
        let watching = self.requests.clone();
        tokio::spawn(async move { watching.watch_slow_always().await });
        let expiring = self.requests.clone();
        tokio::spawn(async move { expiring.expire_always().await });
        let forgetting = self.mend.clone();
        tokio::spawn(async move { forgetting.raise_floors_always().await });
        self.cluster.hear_from_peers().await;
        self.mend.tell_debts(Debts::on_greeted);
        self.mend.watch_agreement();
        self.look_whether_fenced();
        self.spawn_meta();
        self.engine.loading.store(false, Ordering::Release);
        Ok(())
    }

    /// Leaves to others what this node coordinates, before it closes its door.
    pub async fn leave(&self) {
        self.requests.leave().await;
    }

    /// Closes all links after sending what waits.
    pub async fn shutdown(&self) {
        self.end_adopting().await;
        self.requests.release_waits().await;
        self.say_goodbye();
        if let Some(links) = self.links.running() {
            links.shutdown().await;
        }
    }

    async fn tick_always(self: &Arc<Node>) {
        let mut batch = self.requests.batch();
        let mut ticks = tokio::time::interval(TICK);
        for beat in 0u32.. {
            ticks.tick().await;
            self.requests.begin(&mut batch);
            self.requests.expire_inflight(&mut batch);
            self.requests.expire_operations(&mut batch);
            self.requests.tend_waits(&mut batch);
            self.requests.tend_held(&mut batch);
            self.mend.watch_log();
            self.links.tick();
            self.mend.watch_agreement();
            self.mend.watch_absent();
            self.mend.watch_recovery();
            self.engine.watch_memory();
            if beat.is_multiple_of(COUNT_EVERY) {
                self.engine.count_upkeep();
                self.engine.measure_fullness();
                if self.engine.may_shrink_log() {
                    self.begin_rewrite();
                }
                self.links.reassure(&self.engine);
                self.mend.watch_readiness();
                self.keep_moved();
            }
            // Whoever waits is told by the next deadline.
            let _ = self.requests.conclude(&mut batch).await;
        }
    }

    /// Runs a client's request. Either the reply is in `out` now, or it will come to the next
    /// place of `replies`.
    pub fn submit(
        self: &Arc<Node>,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        replies: &Arc<Replies>,
    ) -> Submitted {
        let place = || ReplyTo::Session { replies: replies.clone(), place: replies.reserve() };
        let outcome = match request.spec.run {
            Run::Mend(Mending::Cluster | Mending::Join) => {
                self.execute_changes(request, out, place)
            }
            Run::Mend(Mending::Keyspace) => self.execute_keyspace(request, out, place),
            Run::Mend(what) => self.mend.execute(batch, request, what, out, place),
            _ => self.requests.execute(batch, request, out, place),
        };
        if !batch.slow.is_empty() {
            self.requests.tell_slow(batch, &Hearer::Session(replies.clone()));
        }
        self.requests.serve_ready(batch);
        outcome.into()
    }

    /// Runs the request of a client that watches keys; what they hold comes to `watched`.
    pub fn watch(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        replies: &Arc<Replies>,
        watched: &Arc<Watches>,
        from: usize,
    ) -> Submitted {
        let (mark, replies) = (out.bytes.len(), replies.clone());
        let reply_to = || {
            let place = replies.reserve();
            let reply_to = Box::new(ReplyTo::Session { replies, place });
            ReplyTo::Watch { watched: watched.clone(), from, reply_to }
        };
        let outcome = self.requests.execute(batch, request, out, reply_to);
        if let Outcome::Replied(_) = outcome {
            let reply = watched.hear(from, &out.bytes[mark..]);
            out.bytes.truncate(mark);
            out.bytes.extend_from_slice(&reply);
        }
        outcome.into()
    }

    /// Counters of this node.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }
}
