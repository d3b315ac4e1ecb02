//! `kvorum server`: runs one node from startup to shutdown.

mod directory_owner;

use std::cell::Cell;
use std::io::{self, IsTerminal, Read, Write};
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kvorum_admin::AdminPort;
use kvorum_config::environment::{LOG_COLOR, STOP_WITH_STDIN};
use kvorum_config::error::SetupError;
use kvorum_config::keywords::LogFormat;
use kvorum_config::memory_limit::container_limit;
use kvorum_config::runtime_changes::RuntimeChanges;
use kvorum_config::settings::Settings;
use kvorum_meta::persistent_state::PersistentState;
use kvorum_net::listener::Listener;
use kvorum_node::Node;
use kvorum_node::cluster::config_fingerprint::flags_of;
use kvorum_node::cluster::disk_state::SharedDiskState;
use kvorum_node::common::clock;
use kvorum_node::common::options::Options;
use kvorum_node::disk_watchdog::{DiskWatchdog, watch_startup};
use kvorum_node::linear::files::GroupFiles;
use kvorum_peer::encryption::LinkEncryption;
use kvorum_peer::keyring::Keyring;
use kvorum_peer::options::ClusterSecret;
use kvorum_peer::stream::BacklogLimits;
use kvorum_ring::layout;
use kvorum_ring::topology::Topology;
use kvorum_ring::topology::groups::GroupId;
use kvorum_runtime::busy_period;
use kvorum_runtime::host::StopSignals;
use kvorum_runtime::task::{TaskSet, TaskThread, spawn, spawn_blocking};
use kvorum_runtime::thread;
use kvorum_runtime::time::timeout;
use kvorum_runtime::{error, info, log_target, warn};
use kvorum_script::engine::STACK_SIZE;
use kvorum_server::sockets::{ClientListeners, listen_tcp};
use kvorum_server::tls_acceptor::TlsAcceptor;
use kvorum_server::{self as server, Server, linger, output_limit, user_source};
use kvorum_storage::allocator::{flush_thread_cache, purge_huge_allocations_eagerly};
use kvorum_storage::log::disk::local_disk;
use kvorum_storage::log::timed_disk::DiskCalls;
use kvorum_storage::log::{self, Log, LogLayout};
use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::cluster_identity::ClusterIdentity;
use kvorum_storage::node_state::directory_record::owner_of;
use kvorum_storage::node_state::peer_addresses::{AddressChange, AddressChangeMap};
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tracing_subscriber::EnvFilter;

use super::client_tls;
use super::peer_secrets::{accepted_secrets, cluster_identity};
use super::pre_join::{self, PreJoinState};
use super::redis_files::StartupImport;
use super::{join, regions, restart};
use directory_owner::DirectoryOwner;

/// How many ready tasks a thread polls before it checks for new I/O events. Two for each of sixty
/// sessions: one to run a command and one to reply.
const POLLS_BEFORE_EVENTS: u32 = 128;

/// The stop reason of a node that restarts itself.
const RESTART_REASON: &str = "restarting internally";

/// Runs a node until it is stopped.
pub(crate) fn run_server(mut settings: Settings) -> ExitCode {
    let resumed = restart::resume(&mut settings);
    // Report absolute paths, whatever the working directory.
    make_absolute(&mut settings.data_dir);
    if let Some(file) = &mut settings.config {
        make_absolute(file);
    }
    init_logging(&settings);
    server::fd_limit::raise_limit();
    // Before any thread starts.
    let owner = DirectoryOwner::assume(&settings.data_dir);
    for warning in settings.warnings() {
        warn!("{warning}");
    }
    if let Some(limit_bytes) = container_limit().filter(|_| settings.maxmemory == 0) {
        warn!(
            limit_bytes,
            "memory is limited but maxmemory is not set, so the node is killed or throttled at \
             the limit; with --maxmemory 60% it moves values to disk instead"
        );
    }
    purge_huge_allocations_eagerly();
    kvorum_runtime::task::after_handover(flush_thread_cache);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(settings.threads)
        .event_interval(POLLS_BEFORE_EVENTS)
        .on_thread_start(linger::init_thread)
        .on_thread_park(|| {
            busy_period::end();
            linger::before_sleep();
        })
        .thread_name("kvorum")
        .thread_stack_size(STACK_SIZE)
        .enable_all()
        .build();
    let outcome = resumed.and(runtime).and_then(|runtime| run_to_end(runtime, serve(&settings)));
    drop(owner);
    let outcome = outcome.and_then(|action| match action {
        ExitAction::Stop => Ok(()),
        ExitAction::Restart(changes) => Err(restart::exec_self(&changes)),
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            if tracing::enabled!(target: log_target!(), tracing::Level::ERROR) {
                error!("{} cannot serve: {why}", settings.node);
            } else {
                // Report a fatal error even if the log filter hides it.
                let _ = writeln!(io::stderr(), "kvorum: {} cannot serve: {why}", settings.node);
            }
            if SetupError::is_cause_of(&why) { super::EXIT_USAGE.into() } else { ExitCode::FAILURE }
        }
    }
}

/// Runs the process's main future, then leaks the runtime. Remaining tasks end with the process: a
/// thread blocked on the disk or in an endless script would panic if it found the runtime gone.
fn run_to_end<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let done = runtime.block_on(work);
    std::mem::forget(runtime);
    done
}

fn make_absolute(path: &mut PathBuf) {
    if let Ok(absolute) = std::path::absolute(&*path) {
        *path = absolute;
    }
}

/// What to do after an orderly shutdown.
pub enum ExitAction {
    /// The process ends.
    Stop,
    /// The data directory has changed in a way that only a new process can apply, or a page is lost.
    Restart(RuntimeChanges),
}

fn init_logging(settings: &Settings) {
    let filter = EnvFilter::new(&settings.log);
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // It would report a failed write to standard error on standard error, and panic.
        .log_internal_errors(false);
    match settings.log_format {
        LogFormat::Text => log.with_ansi(use_colours()).init(),
        LogFormat::Json => log.json().init(),
    }
}

fn use_colours() -> bool {
    let asked = std::env::var_os(LOG_COLOR).is_some_and(|when| when == "always");
    let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    asked || std::io::stderr().is_terminal() && !refused
}

/// Starts the node and the client listener, and shuts both down on request. The listener is open
/// during log replay, so that clients get `-LOADING` and can see the progress.
pub async fn serve(settings: &Settings) -> io::Result<ExitAction> {
    let mut signals = StopSignals::listen()?;
    let tls = TlsAcceptor::start(&settings.tls)?;
    client_tls::enable_for_node(settings);
    let file_users = user_source::read_users(settings).map_err(SetupError)?;
    let users = Arc::new(user_source::table_before_join(settings, file_users.as_ref()));
    let mut clients = ClientListeners::open(settings).await?;
    let addresses = clients.describe();
    let (disk, mut disk_watch) = (Arc::<SharedDiskState>::default(), TaskSet::default());
    disk.set_timeout(settings.disk_stall_timeout);
    disk_watch.spawn(watch_startup(disk.clone()));
    let admin = AdminPort::open(settings, &tls, &disk)?;
    let secrets = accepted_secrets(settings)?;
    let keyring = keyring(settings, secrets.clone());
    if settings.join.is_some() {
        // A node that cannot listen must not start a change. While it waits, peers are refused.
        drop(listen_for_peers(settings)?);
    }
    let waiting = Arc::<PreJoinState>::default();
    let (joining, to_prove, waits) = (settings.clone(), keyring.to_prove(None), waiting.clone());
    tokio::select! {
        biased;
        why = signals.recv() => {
            info!("shutting down before joining a cluster: {why}");
            return Ok(ExitAction::Stop);
        }
        joined = spawn_blocking(move || join::join(&joining, &to_prove, &waits)) => joined??,
        never = pre_join::serve(&mut clients, settings, &tls, &users, &waiting, &disk) => match never {},
    }
    let peers = if is_private(settings) { None } else { Some(listen_for_peers(settings)?) };
    let plain_address = clients.plain_address();
    let open = async {
        let import = StartupImport::find(settings, plain_address)?;
        let (node, node_state) = open_node(settings, secrets, keyring, tls.clone())?;
        user_source::start_access_control(&node, settings, file_users).await?;
        Ok((import, node, node_state))
    };
    let (clients, (import, node, node_state)) =
        pre_join::serve_while_opening(clients, settings, &tls, users, disk, open).await?;
    drop(disk_watch);
    let has_peers = node.cluster.topology().members().len() > 1 || settings.join.is_some();
    let peers = match peers {
        None if has_peers => listen_for_peers(settings)?,
        peers => peers.unwrap_or_default(),
    };
    let server = Server::new(node.clone(), settings.clone(), tls);
    let import = import.map(|import| import.run(&server));
    admin.attach(&server);
    DiskWatchdog::spawn(&node)?;
    join::spawn_address_discovery(settings, &node)?;
    spawn(join::follow_unknown_members(settings.clone(), node.clone()));
    spawn(output_limit::enforce_soft_limit_loop(server.clone()));
    let (stop, stopping) = watch::channel(false);
    let serving = spawn(server.clone().serve(clients, TaskThread::start("standby")?, stopping));
    let (mut stop_reason, is_stopping) = (pin!(stop_requested(&server, signals)), Cell::new(false));
    let run = async {
        let why = tokio::select! {
            biased;
            why = &mut stop_reason => why,
            started = start(&node, peers, import) => {
                if let Err(why) = &started && node.engine.is_loading() && node.engine.has_abandoned_checkpoint() {
                    warn!(%why, "restarting to replay the whole log; no write is lost");
                    return Ok(());
                }
                started?;
                report_start(settings, &node, &addresses);
                stop_reason.await
            }
        };
        info!("shutting down: {why}");
        is_stopping.set(why != RESTART_REASON);
        admin.detach();
        node.leave().await;
        stop.send_replace(true);
        let _ = serving.await;
        close(node.clone(), node_state.clone()).await
    };
    tokio::select! {
        biased;
        () = DiskCalls::of_process().wait_for_lost_page() => {
            record_lost_page(&node, node_state.clone()).await?
        }
        ended = run => ended?,
    }
    Ok(match is_stopping.get() {
        true => ExitAction::Stop,
        false => ExitAction::Restart(RuntimeChanges::of(&server.current_settings())),
    })
}

/// Prepares the start that rebuilds the pages. No orderly shutdown is possible, since the work that
/// has lost one keeps its locks.
///
/// # Errors
/// The node is still loading and has just written that page, so another start would end the same way.
async fn record_lost_page(node: &Node, node_state: Arc<NodeState>) -> io::Result<()> {
    if node.engine.is_loading() && !node.engine.has_abandoned_checkpoint() {
        return Err(io::Error::other("its disk does not return what was written to it"));
    }
    warn!("restarting to rebuild the page file; no write is lost, and clients must reconnect");
    let persist = spawn_blocking(move || node_state.persist_last_lost_page(clock::now()));
    // Without it, the next process only fails to report the damage.
    let _ = timeout(Duration::from_secs(1), persist).await;
    Ok(())
}

/// Whether only a Unix socket leads to a single node. Its permissions would be of no use beside an
/// open peer port.
fn is_private(settings: &Settings) -> bool {
    !settings.has_tcp_clients() && settings.members.len() == 1
}

fn listen_for_peers(settings: &Settings) -> io::Result<Vec<Listener>> {
    let Some(addresses) = settings.peer_bind() else { return Ok(Vec::new()) };
    listen_tcp(&addresses, settings.peer_port, "peer-port", settings.tcp_backlog)
}

/// Opens the data directory, and makes a node that has not loaded its log yet.
fn open_node(
    settings: &Settings,
    secrets: Vec<ClusterSecret>,
    keyring: Keyring,
    tls: Option<Arc<TlsAcceptor>>,
) -> io::Result<(Arc<Node>, Arc<NodeState>)> {
    let topology = regions::founding_topology(settings)?;
    let (node_state, log) = open_data_dir(settings, &secrets)?;
    check_level(settings, &node_state)?;
    let topology = startup_topology(topology, settings, &node_state)?;
    let is_together_requested = wants_together(settings, &topology);
    regions::check_recorded(settings, &topology)?;
    warn_of_overridden_layout(settings, &topology);
    warn_of_ignored_join(settings, &topology, &node_state);
    let moved_members = load_moved_addresses(settings, &topology, &node_state)?;
    let others = topology.members().iter().map(|member| member.node);
    let others: Vec<_> = others.filter(|node| *node != settings.node).collect();
    let keyring = Arc::new(keyring.stored_in(&node_state, &others)?);
    let options = Options {
        node: settings.node,
        topology,
        contract: settings.contract(),
        layout: settings.layout,
        secrets,
        keyring,
        encryption: link_encryption(settings, tls),
        transition_contract: settings.contract_also(),
        request_timeout_ms: u32::try_from(settings.request_timeout.as_millis()).unwrap_or(u32::MAX),
        accept_damage: settings.accept_damage,
        holds_upgrade: settings.hold_upgrade,
        stream_backlog: BacklogLimits {
            bytes_max: settings.stream_backlog_size,
            age_ms_max: settings.stream_backlog_age.as_millis() as u64,
        },
        segment_size: settings.segment_size,
        exchange_interval_ms: settings.exchange_interval.as_millis() as u64,
        exchange_rate: settings.exchange_rate,
        hints_max: settings.hints_max,
        set_aside_ms: settings.set_aside_days * 86_400_000,
        client_address: settings.announce_client.clone(),
        moved_members,
        zone: settings.zone.clone(),
        region: settings.region.clone(),
    };
    let node = Node::new(options, Some(log), node_state.clone());
    if is_together_requested {
        node.cluster.require_together();
    }
    Ok((node, node_state))
}

fn report_start(settings: &Settings, node: &Node, addresses: &str) {
    let contracts: Vec<String> = node.cluster.contracts().iter().map(ToString::to_string).collect();
    let contracts = contracts.join(" and also ");
    info!(
        "{} of cluster {} serves clients on {addresses} ({contracts}); its data is in {}",
        settings.node,
        settings.cluster,
        settings.data_dir.display(),
    );
    super::systemd::notify_started("serving clients");
}

/// Closes the links and the log of a node that has no clients left.
async fn close(node: Arc<Node>, node_state: Arc<NodeState>) -> io::Result<()> {
    node.shutdown().await;
    spawn_blocking(move || match node.engine.close() {
        Ok(true) => node_state.record_clean_shutdown(node.passes_actor_on()),
        // Stopped while loading: nothing was written, and the log is not known to be intact.
        Ok(false) => Ok(()),
        Err(why) => Err(io::Error::other(format!("the log was not closed: {why}"))),
    })
    .await?
}

fn keyring(settings: &Settings, secrets: Vec<ClusterSecret>) -> Keyring {
    let password = settings.requirepass.as_ref().map(|password| password.reveal());
    let is_also_empty = settings.secret_also.as_ref().is_some_and(|also| also.reveal().is_empty());
    Keyring::new(secrets, password, settings.secret.is_none() && is_also_empty)
}

fn link_encryption(settings: &Settings, tls: Option<Arc<TlsAcceptor>>) -> Arc<LinkEncryption> {
    let certificates = Box::new(move || tls.as_ref()?.peer_config());
    Arc::new(LinkEncryption::new(settings.peer_encryption, certificates))
}

/// Locks the data directory for this process and opens its write-ahead log.
fn open_data_dir(
    settings: &Settings,
    secrets: &[ClusterSecret],
) -> io::Result<(Arc<NodeState>, Arc<Log>)> {
    if let Some(owner) = owner_of(&settings.data_dir)?.filter(|owner| *owner != settings.node) {
        let (node, dir) = (settings.node, settings.data_dir.display());
        return Err(SetupError(format!(
            "{dir} belongs to {owner}, and this node is {node}: check --node-id and --data-dir, or \
             start with an empty data directory"
        ))
        .into());
    }
    let claim = |secret| cluster_identity(&settings.cluster, secret);
    let claims: Vec<ClusterIdentity> = secrets.iter().map(claim).collect();
    let wanted =
        LogLayout { vnodes: settings.vnodes, lanes: settings.lanes, cluster: claims[0].cluster };
    let node_state = Arc::new(NodeState::open(&settings.data_dir, wanted, &claims)?);
    let options = log::Options { segment_size: settings.segment_size, fsync: settings.fsync };
    let dir = settings.data_dir.join("log");
    let log = Log::open(local_disk(), dir, node_state.layout(), options)?;
    Ok((node_state, log))
}

/// The stored topology, if the cluster has changed since it was created or the flags name no other
/// member. Otherwise `first`, from the flags, with the last committed contract.
///
/// `is_together_requested` affects placement only when a cluster is created: a restart with another
/// `--layout` must find the keys where they are.
fn startup_topology(
    first: Topology,
    settings: &Settings,
    node_state: &NodeState,
) -> io::Result<Topology> {
    let agreed = agreed_topology(node_state)?;
    // An initial member that is started without `--members` must not become a cluster of its own.
    let replaces_flags = |known: &Topology| {
        known.epoch() > first.epoch() || first.members().len() == 1 && known.members().len() > 1
    };
    // A later topology counts only once it is applied, which stores it.
    let initial = || agreed.clone().filter(|agreed| agreed.epoch() == first.epoch());
    if let Some(stored) = node_state.topology()?.or_else(initial).filter(replaces_flags) {
        if stored.member(settings.node).is_none() {
            let (node, dir) = (settings.node, node_state.dir().display());
            let why = format!(
                "the topology in {dir} does not list {node}: check --node-id, or join with an \
                 empty data directory"
            );
            return Err(SetupError(why).into());
        }
        info!(
            "using the stored topology of epoch {} for members and placement instead of --members",
            stored.epoch().0
        );
        return Ok(stored.with_addresses_of(first.members()));
    }
    let is_linear = first.is_linear(None);
    // Other groups than those on the disk would hide its keys.
    let stored = GroupFiles::list(node_state.dir()).into_iter().find(|group| group.epoch() == 0);
    if is_linear && stored.map_or(settings.layout == layout::Layout::Spread, GroupId::is_shard) {
        return Ok(first.with_initial_shards());
    }
    let is_together_requested = wants_together(settings, &first);
    let together = first.clone().with_initial_together();
    let known = agreed.and_then(|agreed| {
        let is_same = |one: &&Topology| {
            (one.placement_hash(), one.layout()) == (agreed.placement_hash(), agreed.layout())
        };
        let same = [&first, &together].into_iter().find(is_same)?;
        Some(same.clone().with_contract(agreed.contract()))
    });
    Ok(known.unwrap_or(if is_together_requested { together } else { first }))
}

/// The topology in this node's state of the metadata group.
fn agreed_topology(node_state: &NodeState) -> io::Result<Option<Topology>> {
    let group = node_state.raft_state()?.and_then(|bytes| PersistentState::decode(&bytes).ok());
    Ok(group.and_then(|group| group.document()).map(|document| document.topology))
}

/// Rejects a start that would hide the stored keys: those of level `linear` are in other files than
/// the rest. Warns of a lower R or W, which may come from a forgotten flag.
fn check_level(settings: &Settings, node_state: &NodeState) -> io::Result<()> {
    let agreed = agreed_topology(node_state)?;
    let stored = node_state.topology()?.or(agreed).map(|topology| topology.contract());
    match stored.filter(|stored| stored.linear_fsync() != settings.contract().linear_fsync()) {
        None => {
            let new = settings.contract();
            if let Some(old) = stored.filter(|old| new.r() < old.r() || new.w() < old.w()) {
                warn!("the settings lower the default keyspace from {old} to {new}");
            }
            Ok(())
        }
        Some(stored) => Err(SetupError(format!(
            "this cluster was created with {}, and level linear cannot be set or changed later; \
             start with those flags, or use another --data-dir",
            flags_of(&[stored])
        ))
        .into()),
    }
}

/// Whether the main ring must keep a single coordinator at any size.
fn wants_together(settings: &Settings, topology: &Topology) -> bool {
    match topology.is_linear(None) {
        true => !topology.is_sharded(None),
        false => settings.is_layout_given && settings.layout == layout::Layout::Together,
    }
}

/// Warns a node that was given a cluster to join, but has already started one of its own.
fn warn_of_ignored_join(settings: &Settings, topology: &Topology, node_state: &NodeState) {
    let is_alone = topology.members().len() == 1 && !node_state.has_known_peers();
    if let Some(hosts) = settings.join.as_ref().filter(|_| is_alone) {
        warn!(
            "this node is a cluster of its own; to join {hosts} instead, stop it and empty {}, \
             which deletes its keys",
            settings.data_dir.display()
        );
    }
}

/// Warns if `--layout` names another layout than the cluster has.
fn warn_of_overridden_layout(settings: &Settings, topology: &Topology) {
    let is_large = topology.regions().capacity(0, topology.members()) > settings.n;
    let (requested, is_linear) = (settings.layout.name(), topology.is_linear(None));
    let implied = match is_linear {
        true => Some(layout::Layout::Together),
        false => is_large.then_some(layout::Layout::Spread),
    };
    let is_overridden =
        |actual: &layout::Layout| settings.is_layout_given && *actual != settings.layout;
    if let Some(actual) = topology.layout().or(implied).filter(is_overridden) {
        let remedy = match is_linear {
            true => "at level linear it cannot be changed".to_owned(),
            false => format!("`kvorum cluster commit layout {requested}` changes it"),
        };
        let actual = actual.name();
        warn!("--layout {requested} is ignored: the cluster's layout is {actual}; {remedy}");
    }
}

/// Loads the members whose addresses differ from the topology's, and records this node's original
/// and current address.
fn load_moved_addresses(
    settings: &Settings,
    topology: &Topology,
    node_state: &NodeState,
) -> io::Result<AddressChangeMap> {
    let endpoints_in = |topology: &Topology| Some(topology.member(settings.node)?.endpoints());
    let (mut moved, known) =
        (node_state.address_changes()?, node_state.topology()?.as_ref().and_then(endpoints_in));
    if let Some(to) = endpoints_in(topology) {
        let from = moved.get(&settings.node).map(|own| own.from.clone()).or(known);
        let own = AddressChange { from: from.unwrap_or_else(|| to.clone()), to };
        if moved.get(&settings.node) != Some(&own) {
            moved.insert(settings.node, own);
            node_state.persist_address_changes(&moved)?;
        }
    }
    Ok(moved)
}

/// Replays the log, connects to the peers, and loads Redis's files if there are any.
async fn start(
    node: &Arc<Node>,
    peers: Vec<Listener>,
    import: Option<impl Future<Output = io::Result<()>>>,
) -> io::Result<()> {
    let loading = node.clone();
    let losses = spawn_blocking(move || loading.engine.load());
    let losses = losses.await.map_err(io::Error::other)??;
    // The first release stored no topology.
    if node.cluster.is_default_linear() && node.engine.has_main_keys() {
        let why = "the data directory has keys of another level, which --level linear would hide";
        return Err(SetupError(why.to_owned()).into());
    }
    node.start(peers, &losses).await?;
    match import {
        Some(import) => import.await,
        None => Ok(()),
    }
}

/// Waits for a signal, a client's SHUTDOWN, the node's own wish to restart or, if enabled, the end
/// of standard input. Returns the reason.
async fn stop_requested(server: &Server, mut signals: StopSignals) -> &'static str {
    tokio::select! {
        biased;
        why = signals.recv() => why,
        () = server.shutdown_requested() => "a client sent SHUTDOWN",
        Ok(()) = stdin_closed() => "the parent process has exited",
        () = server.node.cluster.wait_for_restart_request() => RESTART_REASON,
    }
}

/// Fires at the end of standard input, if that is enabled.
fn stdin_closed() -> oneshot::Receiver<()> {
    let (closed, receiver) = oneshot::channel();
    if std::env::var_os(STOP_WITH_STDIN).is_some_and(|value| value == "1") {
        // A thread, because a blocked read of standard input cannot be cancelled: the process
        // ends with it.
        let watcher = thread::spawn("stdin", move || {
            let mut byte = [0];
            while std::io::stdin().read(&mut byte).is_ok_and(|read| read > 0) {}
            let _ = closed.send(());
        });
        watcher.expect("a new process can start a thread");
    }
    receiver
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn blocked_task_outlives_main_future_without_panic() {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        let ((blocks, blocked), (go_on, goes_on), (end, finished)) =
            (oneshot::channel(), channel(), channel());
        let work = async move {
            tokio::spawn(async move {
                tokio::task::block_in_place(|| {
                    blocks.send(()).unwrap();
                    goes_on.recv().unwrap();
                });
                tokio::time::sleep(Duration::from_millis(1)).await;
                end.send(()).unwrap();
            });
            blocked.await.unwrap();
        };
        run_to_end(runtime, work);
        go_on.send(()).unwrap();
        assert_eq!(finished.recv_timeout(Duration::from_secs(60)), Ok(()), "it has panicked");
    }
}
