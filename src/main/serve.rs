//! One node, from its settings to its end.

use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, ExitCode};
use std::sync::Arc;

use kvorum::config::environment::{LOG_COLOR, STOP_WITH_STDIN};
use kvorum::config::settings::Settings;
use kvorum::config::word::LogFormat;
use kvorum::meta::kept::Kept;
use kvorum::node::{self, Node};
use kvorum::peer::keyring::Keyring;
use kvorum::peer::options::Secret;
use kvorum::peer::stream::Bounds;
use kvorum::ring::layout;
use kvorum::ring::topology::Topology;
use kvorum::script::engine::STACK_SIZE;
use kvorum::server::{self, Server, linger, output};
use kvorum::storage::life::Life;
use kvorum::storage::life::claim::Claim;
use kvorum::storage::life::moved::{AllMoved, Moved};
use kvorum::storage::log::disk::RealDisk;
use kvorum::storage::log::{self, Layout, Log};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tracing_subscriber::EnvFilter;

use super::join;
use super::waiting::{self, Waiting};

/// Tasks that a thread runs before it asks the system for new events, as long as some are ready. Two
/// for each of sixty sessions, the first to run a command and the second to answer it.
const POLLS_BEFORE_EVENTS: u32 = 128;

/// Why a node stops that is to begin anew.
const ANEW: &str = "it begins anew";

/// Runs a node until it is told to stop.
pub(crate) fn run_server(mut settings: Settings) -> ExitCode {
    // People are told where the data and the settings are, wherever the node was started from.
    make_absolute(&mut settings.data_dir);
    if let Some(file) = &mut settings.config {
        make_absolute(file);
    }
    begin_log(&settings);
    server::files::raise_limit();
    for remark in settings.remarks() {
        tracing::warn!("{remark}");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(settings.threads)
        .event_interval(POLLS_BEFORE_EVENTS)
        .on_thread_start(linger::prepare)
        .on_thread_park(linger::before_sleep)
        .thread_name("kvorum")
        .thread_stack_size(STACK_SIZE)
        .enable_all()
        .build();
    let outcome = runtime.and_then(|runtime| run_to_end(runtime, serve(&settings)));
    let outcome = outcome.and_then(|ended| match ended {
        Ended::ToStop => Ok(()),
        Ended::ToBeginAnew => Err(begin_anew()),
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            if tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!("{} cannot serve: {why}", settings.node);
            } else {
                // Whatever the log leaves out, nobody shall have to guess why there is no node.
                let _ = writeln!(io::stderr(), "kvorum: {} cannot serve: {why}", settings.node);
            }
            ExitCode::FAILURE
        }
    }
}

/// Runs `work`, which is all that this process is for. What still runs then ends with the process, and not before: a
/// thread that waits for the disk, or for a script that has no end, would panic if it found the runtime gone.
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

/// Why a node has ended in order.
enum Ended {
    ToStop,
    /// Its folder was told what only another process can heed.
    ToBeginAnew,
}

/// Runs this program again in its place, with the same arguments. Returns only if that fails.
fn begin_anew() -> io::Error {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(why) => return why,
    };
    process::Command::new(program).args(std::env::args_os().skip(1)).exec()
}

fn begin_log(settings: &Settings) {
    let filter = EnvFilter::new(&settings.log);
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // It would say on standard error that standard error cannot be written, and panic.
        .log_internal_errors(false);
    match settings.log_format {
        LogFormat::Text => log.with_ansi(colours()).init(),
        LogFormat::Json => log.json().init(),
    }
}

fn colours() -> bool {
    let asked = std::env::var_os(LOG_COLOR).is_some_and(|when| when == "always");
    let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    asked || std::io::stderr().is_terminal() && !refused
}

/// Starts the node, opens the door, and closes both when told to. The door is open while the log is
/// read: clients are told that the node is loading, and how far it is.
async fn serve(settings: &Settings) -> io::Result<Ended> {
    // A terminal that closes and whoever turns over log files send it. Once listened to, it ends no
    // process any more.
    drop(signal(SignalKind::hangup())?);
    let mut signals = Signals::listen()?;
    let clients = listen(settings, settings.port, "port").await?;
    let waiting = Arc::<Waiting>::default();
    let (joining, waits) = (settings.clone(), waiting.clone());
    let keyring = keyring(settings);
    let to_prove = keyring.to_prove(None);
    tokio::select! {
        joined = tokio::task::spawn_blocking(move || join::join(&joining, &to_prove, &waits)) => {
            joined.map_err(io::Error::other)??;
        }
        never = waiting::answer(&clients, settings, &waiting) => match never {},
        why = signals.heard() => {
            tracing::info!("stops before it has joined: {why}");
            return Ok(Ended::ToStop);
        }
    }
    let topology = Topology::from_members(
        &settings.cluster,
        settings.members.clone(),
        settings.vnodes,
        settings.contract(),
    )
    .map_err(io::Error::other)?;
    let peers = listen(settings, settings.peer_port, "peer-port").await?;
    let secrets = secrets(settings);
    let (life, log) = open_folder(settings, &secrets)?;
    let is_told_together = settings.is_layout_given && settings.layout == layout::Layout::Together;
    let topology = latest(topology, is_told_together, &life)?;
    warn_of_overridden_layout(settings, &topology);
    let moved = who_moved(settings, &topology, &life)?;
    let others = topology.members().iter().map(|member| member.node);
    let others: Vec<_> = others.filter(|node| *node != settings.node).collect();
    let keyring = Arc::new(keyring.stored_in(&life, &others)?);
    let options = node::Options {
        node: settings.node,
        topology,
        contract: settings.contract(),
        layout: settings.layout,
        secrets,
        keyring,
        contract_also: settings.contract_also(),
        request_timeout_ms: u32::try_from(settings.request_timeout.as_millis()).unwrap_or(u32::MAX),
        accept_damage: settings.accept_damage,
        stream_backlog: Bounds {
            bytes_max: settings.stream_backlog_size,
            age_ms_max: settings.stream_backlog_age.as_millis() as u64,
        },
        segment_size: settings.segment_size,
        exchange_interval_ms: settings.exchange_interval.as_millis() as u64,
        exchange_rate: settings.exchange_rate,
        hints_max: settings.hints_max,
        clients_at: settings.announce_client.clone(),
        moved,
        zone: settings.zone.clone(),
        remove_lost_after_ms: settings.remove_lost_after.as_millis() as u64,
    };
    let node = Node::new(options, Some(log), life.clone());
    if is_told_together {
        node.cluster.require_together();
    }
    let server = Server::new(node.clone(), settings.clone());
    let (stop, stopping) = watch::channel(false);
    let told = told_to_stop(server.clone(), signals);
    join::look_for_moved(settings, &node);
    tokio::spawn(output::watch(server.clone()));
    let serving = tokio::spawn(server.serve(clients, stopping));
    let joining = node.clone();
    let anew = async move {
        joining.cluster.must_begin_anew().await;
        ANEW
    };
    let told = async {
        tokio::select! {
            why = told => why,
            why = anew => why,
        }
    };
    tokio::pin!(told);
    let why = tokio::select! {
        why = &mut told => why,
        started = start(&node, peers) => {
            started?;
            let contracts = node.cluster.contracts();
            let contracts: Vec<String> = contracts.iter().map(ToString::to_string).collect();
            let contracts = contracts.join(" and also ");
            tracing::info!(
                "{} of cluster {} serves clients on {} ({contracts}); its data is in {}",
                settings.node,
                settings.cluster,
                SocketAddr::new(settings.bind.0, settings.port),
                settings.data_dir.display(),
            );
            told.await
        }
    };
    tracing::info!("stops: {why}");
    node.leave().await;
    stop.send_replace(true);
    let _ = serving.await;
    node.shutdown().await;
    tokio::task::spawn_blocking(move || match node.engine.close() {
        Ok(true) => life.end_cleanly(),
        // Told to stop while it was loading: nothing was written, and nothing is known to be whole.
        Ok(false) => Ok(()),
        Err(why) => Err(io::Error::other(format!("the log was not closed: {why}"))),
    })
    .await
    .map_err(io::Error::other)??;
    Ok(if why == ANEW { Ended::ToBeginAnew } else { Ended::ToStop })
}

/// Listens on `port`, which the setting `flag` chooses. The system's own error names neither address
/// nor port.
async fn listen(settings: &Settings, port: u16, flag: &str) -> io::Result<TcpListener> {
    let address = SocketAddr::new(settings.bind.0, port);
    TcpListener::bind(address).await.map_err(|why| {
        let text = match why.kind() {
            ErrorKind::AddrInUse => {
                format!("{address} is taken by another program; choose another --{flag}")
            }
            ErrorKind::AddrNotAvailable => {
                format!("{} is no address of this machine; choose another --bind", settings.bind.0)
            }
            _ => format!("it cannot listen on {address}: {why}"),
        };
        io::Error::new(why.kind(), text)
    })
}

/// The cluster's secret, an empty one if it has none, and behind it the one that is accepted, too.
fn secrets(settings: &Settings) -> Vec<Secret> {
    let first = settings.secret.as_ref().map_or("", |secret| secret.reveal());
    let also = settings.secret_also.as_ref().map(|secret| secret.reveal());
    let all = std::iter::once(first).chain(also.filter(|also| *also != first));
    all.map(|secret| Secret(secret.as_bytes().to_vec())).collect()
}

fn keyring(settings: &Settings) -> Keyring {
    let password = settings.requirepass.as_ref().map(|password| password.reveal());
    let is_also_empty = settings.secret_also.as_ref().is_some_and(|also| also.reveal().is_empty());
    Keyring::new(secrets(settings), password, settings.secret.is_none() && is_also_empty)
}

/// Takes the data folder for this process, and opens the log in it.
fn open_folder(settings: &Settings, secrets: &[Secret]) -> io::Result<(Arc<Life>, Arc<Log>)> {
    let claim = |secret: &Secret| {
        let seed = node::hash_seed(&secret.0);
        let cluster = format!("{}\n{}", settings.cluster, seed.0);
        Claim { cluster: xxhash_rust::xxh3::xxh3_64(cluster.as_bytes()), seed }
    };
    let claims: Vec<Claim> = secrets.iter().map(claim).collect();
    let wanted =
        Layout { vnodes: settings.vnodes, lanes: settings.lanes, cluster: claims[0].cluster };
    let life = Arc::new(Life::begin(&settings.data_dir, wanted, &claims)?);
    let options = log::Options { segment_size: settings.segment_size, fsync: settings.fsync };
    let folder = settings.data_dir.join("log");
    let log = Log::open(Arc::new(RealDisk), folder, life.layout(), options)?;
    Ok((life, log))
}

/// The topology that this node had last, if it was changed since the cluster began; else `first`, that of the flags, with
/// the contract that all have agreed on last.
///
/// `is_told_together` places the keys only when a cluster is founded: a restart with another `--layout` must find
/// them where they are.
fn latest(first: Topology, is_told_together: bool, life: &Life) -> io::Result<Topology> {
    let Some(kept) = life.topology()?.filter(|kept| kept.epoch() > first.epoch()) else {
        let group = life.group()?.and_then(|bytes| Kept::decode(&bytes).ok());
        let agreed = group.and_then(|group| group.document()).map(|document| document.topology);
        let together = first.clone().founded_together();
        let known = agreed.and_then(|agreed| {
            let is_same = |one: &&Topology| {
                (one.placement_hash(), one.layout()) == (agreed.placement_hash(), agreed.layout())
            };
            Some([&first, &together].into_iter().find(is_same)?.clone().told(agreed.contract()))
        });
        return Ok(known.unwrap_or(if is_told_together { together } else { first }));
    };
    tracing::info!(
        "members and what they hold are those of the cluster's topology of epoch {}, whatever --members says",
        kept.epoch().0
    );
    Ok(kept.reached_as(first.members()))
}

/// Warns if `--layout` names another layout than the cluster has.
fn warn_of_overridden_layout(settings: &Settings, topology: &Topology) {
    let is_large = topology.strongest_first().len() > settings.n;
    let actual = topology.layout().or(is_large.then_some(layout::Layout::Spread));
    if let Some(actual) =
        actual.filter(|actual| settings.is_layout_given && *actual != settings.layout)
    {
        let (told, actual) = (settings.layout.name(), actual.name());
        tracing::warn!(
            "--layout {told} is ignored: the cluster's layout is {actual}; `kvorum cluster commit layout {told}` changes it"
        );
    }
}

/// Which members are elsewhere than the topology says, and where this node was when others first heard of it.
fn who_moved(settings: &Settings, topology: &Topology, life: &Life) -> io::Result<AllMoved> {
    let place = |topology: &Topology| Some(topology.member(settings.node)?.whereabouts());
    let (mut moved, known) = (life.moved()?, life.topology()?.as_ref().and_then(place));
    if let Some(to) = place(topology) {
        let from = moved.get(&settings.node).map(|own| own.from.clone()).or(known);
        let own = Moved { from: from.unwrap_or_else(|| to.clone()), to };
        if moved.get(&settings.node) != Some(&own) {
            moved.insert(settings.node, own);
            life.keep_moved(&moved)?;
        }
    }
    Ok(moved)
}

/// Reads the log, and begins to talk to the peers.
async fn start(node: &Arc<Node>, peers: TcpListener) -> io::Result<()> {
    let loading = node.clone();
    let losses = tokio::task::spawn_blocking(move || loading.engine.load());
    let losses = losses.await.map_err(io::Error::other)??;
    node.start(peers, &losses).await
}

/// Ctrl-C and SIGTERM, from the moment on that they are listened to: neither ends the process by itself any more.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn listen() -> io::Result<Signals> {
        let (interrupt, terminate) = (SignalKind::interrupt(), SignalKind::terminate());
        Ok(Signals { interrupt: signal(interrupt)?, terminate: signal(terminate)? })
    }

    /// Waits for one. Says which it was.
    async fn heard(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "interrupted",
            _ = self.terminate.recv() => "told to terminate",
        }
    }
}

/// Waits for a signal, a client's SHUTDOWN or, if asked for, the end of standard input. Says which it was.
async fn told_to_stop(server: Arc<Server>, mut signals: Signals) -> &'static str {
    let parent_gone = stdin_ended();
    tokio::select! {
        why = signals.heard() => why,
        () = server.asked_to_stop() => "a client asked for it",
        Ok(()) = parent_gone => "the parent is gone",
    }
}

/// Fires at the end of standard input; never if nobody asked for that.
fn stdin_ended() -> oneshot::Receiver<()> {
    let (ended, receiver) = oneshot::channel();
    if std::env::var_os(STOP_WITH_STDIN).is_some_and(|value| value == "1") {
        // A thread, because a blocked read of standard input cannot be cancelled: the process
        // ends with it.
        std::thread::spawn(move || {
            let mut byte = [0];
            while std::io::stdin().read(&mut byte).is_ok_and(|read| read > 0) {}
            ended.send(())
        });
    }
    receiver
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_still_blocks_at_the_end_finds_its_runtime() {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        let ((blocks, blocked), (go_on, goes_on), (end, ended)) =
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
        assert_eq!(ended.recv_timeout(Duration::from_secs(60)), Ok(()), "it has panicked");
    }
}
