//! One running node: its tasks, timers and request paths, and the drivers of the sans-I/O state
//! machines in the lower layers.
//!
//! ```text
//!  session ──► execute ──► store (one vnode's lock)         link ──► peer handler
//!                 │             │                                      │
//!                 │         records ──► outgoing ──► flush ──► outboxes│ Rep: merge
//!                 ▼                                    │               │ RepAck: inflight
//!              replies ◄── complete ◄── inflight ◄─────┘◄──────────────┘ Fwd: execute
//! ```
//!
//! The submodules are layered, lowest first:
//! ```text
//!  common       shared types: requests, batches, replies
//!  access       the users in force, and the security logs
//!  engine       the local store and write-ahead log (WAL)
//!  cluster      membership, routing and shared configuration
//!  replication  replication streams and pending RPCs
//!  pubsub       subscriptions, client tracking and MONITOR
//!  request      one command from its arrival to its reply
//!  linear       the Raft groups of level `linear`
//!  repair       anti-entropy, hinted handoff, tombstone GC, recovery
//!  regions      handover between regions, and the order of their messages
//!  data_limits  `maxmemory` and `maxdisk`
//!  topology     changes of members, keyspaces and users
//!  search       the indexes and queries of `FT.*`
//!  backup       all keys of the cluster, for `kvorum backup`
//! ```
//!
//! Invariant: no lock of a vnode, stream or in-flight table is held across an await, and nothing
//! here awaits while it handles a batch.

pub mod access;
pub mod backup;
mod busy_detector;
pub mod cluster;
pub mod common;
mod data_limits;
mod directory_check;
pub mod disk_watchdog;
mod document_gate;
pub mod engine;
mod gossip;
mod gossip_hello;
pub mod health;
pub mod linear;
mod outsiders;
mod peer_handler;
pub mod pubsub;
mod read_reports;
pub mod region_status;
mod regions;
pub mod repair;
pub mod replication;
pub mod request;
mod resume_history;
pub mod search;
pub mod snapshot;
pub mod status;
#[cfg(test)]
mod tests;
pub mod topology;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_net::listener::Listener;
use kvorum_net::resolver::Resolver;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::Ticker;
use kvorum_runtime::warn;

use kvorum_anti_entropy::pending_sync::{PendingSync, StartupState};
use kvorum_base::hash::HashSeed;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::AdminCommand;
use kvorum_metrics::counters::Metrics;
use kvorum_peer as peer;
use kvorum_resp::reply::Reply;
use kvorum_ring::member::Address;
use kvorum_ring::topology::Epoch;
use kvorum_storage::log::Log;
use kvorum_storage::node_state::NodeState;
use kvorum_storage::store::Store;
use kvorum_value::context_token::TokenSigner;

use access::AccessControl;
use cluster::Cluster;
use cluster::apply_topology::peer_addresses;
use cluster::disk_state::DiskStatus;
use common::batch::{Batch, ReplyTo, take_once};
use common::options::Options;
use common::reply_queue::ReplyQueue;
use common::watched_keys::WatchedKeys;
use common::{Request, RequestOutcome};
use data_limits::DataLimiter;
use engine::Engine;
use engine::data_loss::DataLoss;
use pubsub::PubSub;
use pubsub::monitor::RequestOrigin;
use repair::RepairService;
use replication::Replication;
use request::Executor;
use topology::TopologyService;

/// Interval between checks for timeouts and expired keys.
const TICK: Duration = Duration::from_millis(50);

/// Ticks between two samples of the engine's statistics, which are not free to collect.
const STATS_EVERY_TICKS: u32 = 10;

/// One running node. Each of its components uses only those declared before it.
pub struct Node {
    metrics: Arc<Metrics>,
    busy: busy_detector::BusyDetector,
    /// Set while the node loads its data or has stepped down.
    may_reject_clients: AtomicBool,
    /// The users in force, and the security logs.
    pub access: Arc<AccessControl>,
    /// The local store and WAL.
    pub engine: Arc<Engine>,
    /// Membership, routing and shared configuration.
    pub cluster: Arc<Cluster>,
    /// The replication streams to the peers.
    pub replication: Arc<Replication>,
    /// Subscriptions, client tracking and monitors.
    pub pubsub: Arc<PubSub>,
    /// Executes the requests of clients and peers.
    pub executor: Arc<Executor>,
    /// The groups of level `linear`.
    pub linear: Arc<linear::LinearService>,
    /// Anti-entropy, hinted handoff and recovery.
    pub repair: Arc<RepairService>,
    directory_check: Arc<directory_check::DirectoryCheck>,
    /// A node that is not in this node's topology but has a later one, and the epoch of that.
    pub unknown_member: tokio::sync::watch::Sender<Option<(Address, Epoch)>>,
    outsiders: outsiders::Outsiders,
    regions: Arc<regions::RegionService>,
    /// Applies `maxmemory` and `maxdisk`.
    pub limiter: Arc<DataLimiter>,
    /// Changes the members, keyspaces and users.
    pub topology: Arc<TopologyService>,
    /// Its parts of the running backups.
    pub backups: Arc<backup::Backups>,
    /// Its search indexes.
    pub search: Arc<search::SearchService>,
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

impl Node {
    /// Creates a node that has loaded no data and has no links yet. Without a WAL it keeps values
    /// in memory only.
    pub fn new(options: Options, log: Option<Arc<Log>>, node_state: Arc<NodeState>) -> Arc<Node> {
        let seed = node_state.seed();
        let mut seeds = options.secrets.iter().map(|secret| hash_seed(&secret.0));
        let signer = TokenSigner::new(seed)
            .with_secrets(seeds.next().expect("a secret, if an empty one"), seeds.next());
        let store = match &log {
            Some(log) => Store::with_log(options.topology.main_vnodes(), seed, log.clone()),
            None => Store::new(options.topology.main_vnodes(), seed),
        };
        let store = Arc::new(store.with_token_signer(signer));
        let actor = node_state.unused_actor(options.node);
        let metrics = Arc::<Metrics>::default();
        let engine = Engine::new(store, log, node_state, actor, options.segment_size, &metrics);
        let engine = Arc::new(engine);
        let cluster = Arc::new(Cluster::new(&options, &engine.node_state, &metrics));
        cluster.mark_only_replicas(&engine);
        let timeout_ms = options.request_timeout_ms;
        let replication = Replication::new(&cluster, options.stream_backlog, timeout_ms, &metrics);
        let replication = Arc::new(replication);
        let pubsub = Arc::new(PubSub::new(&cluster, &replication));
        let executor =
            Executor::new(&engine, &cluster, &replication, &pubsub, timeout_ms, &metrics);
        let repair = Arc::new(RepairService::new(&executor, &options));
        let linear = Arc::new(linear::LinearService::new(&executor, options.clone()));
        linear.prepare(&cluster.topology());
        let regions = regions::RegionService::new(&executor, &repair);
        let limiter = Arc::new(DataLimiter::new(&executor, &repair));
        let topology =
            TopologyService::new(&executor, &linear, &repair, &regions, &limiter, options);
        Arc::new(Node {
            directory_check: Arc::new(directory_check::DirectoryCheck {
                engine: engine.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                linear: linear.clone(),
                repair: repair.clone(),
                upgrade: topology.upgrade.clone(),
                is_actor_unique: AtomicBool::new(false),
                is_pool_checked: AtomicBool::new(false),
                history: resume_history::ResumeHistory::default(),
                lost_members: Default::default(),
            }),
            unknown_member: tokio::sync::watch::Sender::new(None),
            outsiders: outsiders::Outsiders::default(),
            regions,
            limiter,
            topology: Arc::new(topology),
            backups: Arc::new(backup::Backups::new(&executor, &linear, &repair)),
            search: Arc::new(search::SearchService::new(&executor)),
            busy: busy_detector::BusyDetector::new(),
            may_reject_clients: AtomicBool::new(true),
            access: executor.local.access.clone(),
            metrics,
            engine,
            cluster,
            replication,
            pubsub,
            executor,
            linear,
            repair,
        })
    }

    /// Connects to the peers, and returns once each has responded or timed out. `losses` is the
    /// data that this node may have lost since it last ran.
    ///
    /// # Errors
    /// The system's random source failed, or the data directory cannot be read. Nothing was
    /// started.
    pub async fn start(
        self: &Arc<Node>,
        peer_listeners: Vec<Listener>,
        losses: &DataLoss,
    ) -> std::io::Result<()> {
        // A node that cannot find its peers yet would consider them down, and serve without them.
        let (resolver, mut peers) =
            (Arc::<Resolver>::default(), peer_addresses(&self.cluster.topology()));
        peers.remove(&self.cluster.id());
        resolver.preload(peers.values().map(String::as_str).collect()).await;
        self.search.on_start();
        self.repair.record_damage(&losses.damaged);
        let declared_dead = self.engine.node_state.absent_peers().declared_dead;
        let past = StartupState {
            is_restart: losses.was_down,
            is_unchecked: losses.was_down && !self.engine.node_state.continues_checked_start(),
            has_met_no_peer: self.repair.has_never_met_peer(),
            is_partly_repaired: self.engine.node_state.partial_repair().is_local,
            has_remote_parts: self.engine.node_state.partial_repair().is_remote,
            abandoned: declared_dead,
        };
        self.repair
            .pending_sync
            .update(|pending, out| pending.on_start(&past, self.cluster.monotonic_now(), out));
        self.repair.begin_recovery(losses);
        self.repair.recover_if_replaced()?;
        self.repair.resend_after_start();
        self.directory_check.on_start(losses.log_end)?;
        spawn(self.directory_check.clone().review_loop());
        let topology = self.cluster.topology();
        let secrets = &self.cluster.secrets;
        let options = peer::options::Options::new(
            self.cluster.id(),
            self.engine.boot(),
            topology.cluster(),
            secrets[0].0.clone(),
            peer_addresses(&topology),
        );
        let (keyring, encryption) = (self.cluster.keyring.clone(), self.cluster.encryption.clone());
        let options = peer::options::Options { keyring, encryption, resolver, ..options };
        self.linear.apply_topology();
        self.replication.update_store_links(&self.engine);
        self.cluster.update_gossip(|gossip, _| gossip.set_log_end(losses.log_end.ms()), drop);
        let inbox = Arc::new(peer_handler::NodePeerHandler::new(self.clone()));
        self.replication.start(peer::link::PeerLinks::start(options, inbox, peer_listeners)?);
        self.spawn_gossip();
        self.linear.spawn_keepalives();
        self.repair.spawn_exchanges();
        let repair = self.repair.clone();
        spawn(async move { repair.barriers.writer_change_loop().await });
        spawn(self.regions.clone().run());
        let repair = self.repair.clone();
        spawn(async move { repair.hints.handoff_loop().await });
        let (engine, cluster) = (self.engine.clone(), self.cluster.clone());
        spawn(async move { engine.scrub_trees_loop(|| cluster.replica_vnodes().collect()).await });
        self.engine.store.damage.set_repairer(&self.engine.damage_found);
        spawn(self.repair.clone().damage_loop());
        spawn(self.engine.clone().scrub_loop());
        let limiter = self.limiter.clone();
        spawn(async move { limiter.disk_reserve_loop().await });
        let freeing = self.engine.clone();
        spawn(async move { freeing.lazy_free_loop().await });
        let compressing = self.engine.clone();
        spawn(async move { compressing.compress_loop().await });
        let ticking = self.clone();
        spawn(async move { ticking.tick_loop().await });
        let watching = self.executor.clone();
        spawn(async move { watching.hedge_loop().await });
        let evicting = self.executor.clone();
        spawn(async move { evicting.eviction_loop().await });
        let (expiring, guard) = (self.executor.clone(), self.repair.expiry.clone());
        spawn(async move {
            expiring.cluster.time.wait_until_confirmed().await;
            tokio::join!(expiring.expire_loop(&guard), guard.reply_loop());
        });
        spawn(request::shard::stray_keys::StrayKeyMover::new(self.executor.clone()).run());
        let collecting = self.repair.gc.clone();
        spawn(async move { collecting.tombstone_gc_loop().await });
        self.cluster.wait_for_peer_contact().await;
        cluster::time::wait_for_peer_clocks(&self.cluster).await;
        self.repair.pending_sync.update(PendingSync::on_handshakes_done);
        spawn(self.repair.disputes.clone().run());
        self.repair.poll_config_check();
        self.topology.check_fenced();
        self.topology.spawn_meta();
        self.topology.start_users().await;
        self.engine.loading.store(false, Ordering::Release);
        self.cluster.disk.update(|status| self.update_client_gate(status));
        Ok(())
    }

    /// The caller holds the lock of `disk`, which orders the updates.
    fn update_client_gate(&self, disk: &DiskStatus) {
        let may_reject = self.engine.is_loading() || disk.has_stepped_down();
        self.may_reject_clients.store(may_reject, Ordering::Release);
    }

    /// Whether the node is loading or has stepped down: one check for both on every command.
    #[inline]
    pub fn may_reject_clients(&self) -> bool {
        self.may_reject_clients.load(Ordering::Relaxed)
    }

    /// Whether the next start may inherit this one's actor, and trust its directory.
    pub fn passes_actor_on(&self) -> bool {
        self.directory_check.has_lasting_actor()
            && !self.cluster.unsettled.read(|pending| pending.is_unchecked())
    }

    /// Hands coordination of this node's vnodes over to other replicas. Call before closing the
    /// listener.
    pub async fn leave(&self) {
        tokio::join!(self.linear.leave(), self.topology.resign_meta_leadership());
        self.executor.leave().await;
    }

    /// Sends what is queued and closes all links.
    pub async fn shutdown(&self) {
        self.topology.stop_applying_topologies().await;
        self.executor.release_blocked().await;
        self.linear.shut_down().await;
        self.announce_shutdown();
        if let Some(replication) = self.replication.running() {
            replication.shutdown().await;
        }
        let node_state = self.engine.node_state.clone();
        if let Ok(Err(why)) = spawn_blocking(move || node_state.compact_journals()).await {
            warn!(%why, "cannot rewrite the metadata files; an older release may refuse them");
        }
    }

    async fn tick_loop(self: &Arc<Node>) {
        let mut batch = self.executor.batch();
        let mut ticks = Ticker::new(TICK);
        let mut reads = read_reports::ReadReporter::default();
        let mut tick = 0u32;
        loop {
            ticks.tick().await;
            self.executor.begin(&mut batch);
            self.busy.on_tick(batch.monotonic);
            self.executor.coordinator.expire_inflight(&mut batch);
            self.executor.coordinator.expire_operations(&mut batch);
            self.executor.router.poll_blocked(&mut batch);
            self.executor.router.poll_handover_queue(&mut batch);
            self.repair.poll_log_health();
            for peer in self.replication.tick() {
                self.repair.pending_sync.update(|pending, _| pending.on_backlog_dropped(peer));
            }
            self.replication.update_store_links(&self.engine);
            self.repair.poll_config_check();
            self.repair.poll_absent_peers();
            self.repair.poll_recovery();
            self.repair.poll_partial_repair();
            repair::last_writes::request_last_writes(&self.repair);
            self.repair.poll_idle();
            let is_stats_tick = tick.is_multiple_of(STATS_EVERY_TICKS);
            let is_resting = self.engine.idle.is_resting();
            let step = if self.engine.idle.is_idle() && tick.is_multiple_of(2) { 2 } else { 1 };
            tick = (tick + step) % STATS_EVERY_TICKS;
            ticks.set_period(TICK * step);
            if is_stats_tick || !self.engine.idle.is_idle() {
                self.engine.poll_memory(is_stats_tick && !is_resting);
                self.limiter.poll_data_limits();
            }
            reads.poll(&self.executor);
            self.search.poll(is_stats_tick);
            self.limiter.evict_for_full_peers(&mut batch).await;
            if is_stats_tick {
                self.pubsub.poll_cut_links();
                self.engine.update_maintenance_metrics();
                self.engine.measure_usage();
                self.shrink_idle_logs();
                self.replication.send_keepalives(&self.engine);
                if !is_resting {
                    self.repair.poll_readiness();
                }
                self.persist_moved_members();
            }
            // On failure, waiting requests are answered at their next deadline.
            let _ = self.executor.commit_batch(&mut batch).await;
        }
    }

    /// Runs a client's request. The reply is either in `out` on return, or delivered later to the
    /// next position in `replies`.
    pub fn submit(
        self: &Arc<Node>,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        replies: &Arc<ReplyQueue>,
    ) -> RequestOutcome {
        let place = || ReplyTo::Session { replies: replies.clone(), position: replies.reserve() };
        let outcome = match request.spec.run {
            ExecKind::Admin(AdminCommand::Cluster | AdminCommand::Join) => {
                self.topology.execute_cluster_command(request, out, place)
            }
            ExecKind::Admin(AdminCommand::Keyspace) => {
                self.topology.execute_keyspace(request, out, place)
            }
            ExecKind::Admin(AdminCommand::Linear) => {
                self.topology.execute_linear(request, out, place)
            }
            ExecKind::Admin(what) => self.repair.execute(batch, request, what, out, place),
            _ if batch.chain.is_following() => {
                self.executor.router.execute_follower(batch, request, &mut { place })
            }
            _ => self.executor.router.execute(batch, request, out, &mut { place }),
        };
        if !batch.slow.is_empty() {
            self.executor.local.report_slow(batch, &RequestOrigin::Session(replies.clone()));
        }
        self.executor.router.scheduler.serve_blocked_clients(batch);
        outcome
    }

    /// Runs a WATCH request; the current state of the keys is recorded in `watched`.
    pub fn watch(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        replies: &Arc<ReplyQueue>,
        watched: &Arc<WatchedKeys>,
        from: usize,
    ) -> RequestOutcome {
        let (mark, replies) = (out.bytes.len(), replies.clone());
        let reply_to = || {
            let position = replies.reserve();
            let reply_to = Box::new(ReplyTo::Session { replies, position });
            ReplyTo::Watch { watched: watched.clone(), from, reply_to }
        };
        let outcome = self.executor.router.execute(batch, request, out, &mut take_once(reply_to));
        if let RequestOutcome::Replied(_) = outcome {
            let reply = watched.on_digests(from, &out.bytes[mark..]);
            out.bytes.truncate(mark);
            out.bytes.extend_from_slice(&reply);
        }
        outcome
    }

    /// Counters of this node.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }
}
