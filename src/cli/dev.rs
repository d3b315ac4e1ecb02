//! `kvorum dev`: a local cluster for experiments, run as child processes.
//!
//! ```text
//!  find ports ─▶ start children ─▶ all see each other up ─▶ print what to try
//!                                                              │  a child exits: report it
//!  remove temporary data ◀─ SIGTERM, 5 s, SIGKILL ◀─ Ctrl-C, SIGTERM, no child left
//! ```
//!
//! Invariant: the children never outlive this process. If it is killed, their standard input closes
//! and they stop by themselves.
//!
//! A persistent `--data-dir` holds one directory per node and the cluster's `secret`, without which
//! the nodes would reject their own data at the next start.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::hash::BuildHasher;
use std::io::{ErrorKind, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use kvorum_base::id::NodeId;
use kvorum_config::environment::{LOG_COLOR, STOP_WITH_STDIN};
use kvorum_config::error::ConfigError;
use kvorum_config::settings::Settings;
use kvorum_config::source::SettingSources;
use kvorum_ring::topology::Topology;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::ports::{free_admin_ports, free_ports};
use super::regions::founding_topology;
use super::usage_error;

/// How long the children may take to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long children may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The default distance from the first client port to the first admin port.
const ADMIN_PORT_OFFSET: u16 = 2_000;

const AFTER_HELP: &str =
    "The nodes listen on 127.0.0.1, on consecutive ports from --port up; ports that are in use are
skipped. Ctrl-C stops all nodes. Without --data-dir their data is then deleted; with it, the same
command with the same --nodes restarts the cluster with its data.

Examples:

  kvorum dev --nodes 5 --n 3 --r 2 --w 2
  kvorum dev --level linear
  kvorum dev --regions eu,us --home any";

/// Name of the secret's file in the cluster's data directory.
const SECRET_FILE: &str = "secret";

/// The command-line definition of `kvorum dev`.
pub(crate) fn dev_command() -> Command {
    let arg = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).help(help)
    };
    let nodes = arg("nodes", "COUNT", "Number of nodes, up to 32; with --regions, in each region")
        .value_parser(value_parser!(u16).range(1..=32))
        .default_value("3");
    let port = arg("port", "PORT", "The first client port to try")
        .value_parser(value_parser!(u16).range(1..))
        .default_value("6379");
    Command::new("dev")
        .about("Run a local cluster of several nodes, for experiments")
        .args([
            nodes,
            port,
            arg(
                "admin-port",
                "PORT",
                "The first HTTP port to try; 0 opens none [default: --port + 2000]",
            )
            .value_parser(value_parser!(u16)),
            arg("data-dir", "DIR", "Keep the data here [default: a temporary directory]"),
            arg("regions", "LIST", "Names of regions, such as eu,us; they are not delayed"),
            arg("home", "REGION", "With --regions: the home region, or any [default: the first]"),
            arg("level", "LEVEL", "The consistency level: eventual, quorum or linear"),
            arg("layout", "HOW", "together or spread [default: as for `kvorum server`]"),
            arg(
                "linear-fsync",
                "WHEN",
                "With --level linear: always or everysec [default: always]",
            ),
            arg("n", "COUNT", "N, the replication factor [default: 3]"),
            arg("r", "COUNT", "R, the read quorum [default: 1]"),
            arg("w", "COUNT", "W, the write quorum [default: 2]"),
            arg("log", "FILTER", "The nodes' log filter, such as info [default: warn]")
                .env("KVORUM_LOG"),
        ])
        .after_help(AFTER_HELP)
}

/// Runs a cluster until it is stopped.
pub(crate) fn run_dev(flags: &ArgMatches) -> ExitCode {
    let (regions, first) = (region_names(flags).len().max(1), number(flags, "port"));
    let nodes = usize::from(number(flags, "nodes")) * regions;
    let ports = match free_ports(first, nodes) {
        Ok(ports) => ports,
        Err(why) => return usage_error("dev", &why),
    };
    if !ports.taken.is_empty() {
        print_line(&format!("skipped ports in use: {}", list(&ports.taken)));
    }
    let dir = DevDataDir::choose(flags.get_one::<String>("data-dir"));
    if let Err(why) = dir.prepare(nodes) {
        return usage_error("dev", &why);
    }
    let cluster = match settings(flags, &ports.free, &dir.path) {
        Ok(cluster) => cluster,
        Err(why) => return usage_error("dev", &why),
    };
    if let Err(why) = founding_topology(&cluster[0]) {
        return usage_error("dev", &why);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(run(&cluster))) {
        Ok(code) => code,
        Err(why) => {
            print_line(&format!("stopped: {why}"));
            ExitCode::FAILURE
        }
    }
}

fn region_names(flags: &ArgMatches) -> Vec<&str> {
    flags
        .get_one::<String>("regions")
        .into_iter()
        .flat_map(|list| list.split(',').map(str::trim))
        .collect()
}

fn number(flags: &ArgMatches, name: &str) -> u16 {
    *flags.get_one(name).expect("it has a default")
}

/// Prints a line to standard output.
fn print_line(line: &str) {
    // A closed standard output must not keep the children from being stopped.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}

fn list(ports: &[u16]) -> String {
    ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
}

/// The directory for all nodes' data.
struct DevDataDir {
    path: PathBuf,
    temporary: bool,
}

impl DevDataDir {
    fn choose(named: Option<&String>) -> DevDataDir {
        match named {
            Some(named) => DevDataDir { path: named.into(), temporary: false },
            None => {
                let name = format!("kvorum-dev-{}-{:08x}", std::process::id(), random_u64() as u32);
                DevDataDir { path: std::env::temp_dir().join(name), temporary: true }
            }
        }
    }

    /// Creates the directory and a random cluster secret if they are missing. An existing cluster
    /// must have exactly `nodes` nodes: this command cannot change the membership.
    fn prepare(&self, nodes: usize) -> Result<(), String> {
        let shown = self.path.display();
        let failed = |why: std::io::Error| format!("{shown} cannot be used: {why}");
        std::fs::create_dir_all(&self.path).map_err(failed)?;
        let existing = (1..).take_while(|id| self.path.join(format!("n{id}")).exists()).count();
        if existing > 0 && existing != nodes {
            return Err(format!(
                "{shown} holds a cluster of another size: start it with --nodes {existing}, or choose \
                 another --data-dir"
            ));
        }
        let secret = self.path.join(SECRET_FILE);
        if existing > 0 && !secret.exists() {
            return Err(format!(
                "{shown} holds nodes, but not the secret that they were created with"
            ));
        }
        let mut made =
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&secret) {
                Err(why) if why.kind() == ErrorKind::AlreadyExists => return Ok(()),
                made => made.map_err(failed)?,
            };
        writeln!(made, "{:016x}{:016x}", random_u64(), random_u64()).map_err(failed)
    }
}

impl Drop for DevDataDir {
    fn drop(&mut self) {
        if self.temporary {
            // Best effort: the process is exiting.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// 64 random bits from the operating system, by way of the keys of std's hash maps.
fn random_u64() -> u64 {
    std::hash::RandomState::new().hash_one(std::process::id())
}

/// The settings of each node. They share the members, the contract and the secret.
fn settings(flags: &ArgMatches, ports: &[u16], dir: &Path) -> Result<Vec<Settings>, ConfigError> {
    let secret = dir.join(SECRET_FILE).display().to_string();
    let (regions, region_size) = (region_names(flags), usize::from(number(flags, "nodes")));
    let member = |(at, port)| {
        let region =
            regions.get(at / region_size).map_or(String::new(), |name| format!(";region={name}"));
        format!("{}=127.0.0.1:{port}{region}", at + 1)
    };
    let members: Vec<String> = ports.iter().enumerate().map(member).collect();
    // At `info`, the nodes' startup would bury the welcome text. An empty variable counts as unset.
    let log = flags.get_one::<String>("log").filter(|log| !log.is_empty());
    let log = log.map_or("warn", String::as_str);
    let admin_ports = match flags.get_one::<u16>("admin-port").copied() {
        Some(0) => Vec::new(),
        first => {
            free_admin_ports(first.unwrap_or(ports[0] + ADMIN_PORT_OFFSET), ports.len(), ports)
        }
    };
    let one = |id: usize| {
        let mut pairs = vec![
            ("node-id", id.to_string()),
            ("members", members.join(",")),
            ("secret-file", secret.clone()),
            ("data-dir", dir.join(format!("n{id}")).display().to_string()),
            ("cluster", "dev".to_owned()),
            ("log", log.to_owned()),
        ];
        pairs.extend(admin_ports.get(id - 1).map(|port| ("admin-port", port.to_string())));
        for name in ["level", "layout", "linear-fsync", "n", "r", "w", "home"] {
            pairs.extend(flags.get_one::<String>(name).map(|text| (name, text.clone())));
        }
        Settings::read(&SettingSources::of(pairs))
    };
    (1..=ports.len()).map(one).collect()
}

/// A child that has not been seen to exit.
struct ChildNode {
    pid: Option<Pid>,
    /// The child stops when this pipe closes.
    _stdin: Option<ChildStdin>,
}

/// The running children, and the channel on which their exits arrive.
struct DevCluster {
    running: BTreeMap<NodeId, ChildNode>,
    exits: mpsc::UnboundedReceiver<(NodeId, std::io::Result<ExitStatus>)>,
}

async fn run(settings: &[Settings]) -> std::io::Result<ExitCode> {
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut cluster = DevCluster::start(settings)?;
    let work = async {
        tokio::select! {
            () = wait_until_ready(settings) => print_line(&welcome(settings)),
            () = cluster.wait_for_all() => return ExitCode::FAILURE,
        }
        cluster.wait_for_all().await;
        ExitCode::FAILURE
    };
    let code = tokio::select! {
        code = work => code,
        _ = interrupt.recv() => ExitCode::SUCCESS,
        _ = terminate.recv() => ExitCode::SUCCESS,
    };
    cluster.stop().await;
    Ok(code)
}

impl DevCluster {
    fn start(settings: &[Settings]) -> std::io::Result<DevCluster> {
        let (ends, exits) = mpsc::unbounded_channel();
        let mut cluster = DevCluster { running: BTreeMap::new(), exits };
        let program = std::env::current_exe()?;
        for node in settings {
            let mut child = start(&program, node)?;
            let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
            let running = ChildNode { pid, _stdin: child.stdin.take() };
            cluster.running.insert(node.node, running);
            let (node, ends) = (node.node, ends.clone());
            tokio::spawn(async move {
                let status = child.wait().await;
                // The receiver is gone once this command is exiting.
                let _ = ends.send((node, status));
            });
        }
        Ok(cluster)
    }

    /// Waits for the next child to exit.
    async fn next_exit(&mut self) -> Option<(NodeId, std::io::Result<ExitStatus>)> {
        let (node, status) = self.exits.recv().await?;
        self.running.remove(&node);
        Some((node, status))
    }

    /// Reports exits until no child is left.
    async fn wait_for_all(&mut self) {
        while !self.running.is_empty() {
            let Some((node, status)) = self.next_exit().await else { return };
            let how = status.map_or_else(|why| why.to_string(), |status| status.to_string());
            let left = self.running.len();
            print_line(&format!("{node} has exited ({how}); {left} still running"));
        }
    }

    /// Sends SIGTERM to all children, waits, and kills those that remain.
    async fn stop(&mut self) {
        for signal in [Signal::TERM, Signal::KILL] {
            if self.running.is_empty() {
                return;
            }
            for pid in self.running.values().filter_map(|child| child.pid) {
                // It may have ended a moment ago.
                let _ = kill_process(pid, signal);
            }
            let deadline = Instant::now() + STOP_TIMEOUT;
            while !self.running.is_empty() && timeout_at(deadline, self.next_exit()).await.is_ok() {
            }
        }
    }
}

fn start(program: &Path, settings: &Settings) -> std::io::Result<Child> {
    let coloured = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let mut command = tokio::process::Command::new(program);
    // This command's `KVORUM_*` variables must not configure the children.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().to_uppercase().starts_with("KVORUM_") {
            command.env_remove(name);
        }
    }
    command
        .args(settings.server_arguments())
        .envs(settings.server_environment())
        .env(STOP_WITH_STDIN, "1")
        .env(LOG_COLOR, if coloured { "always" } else { "never" })
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn()?;
    let prefix = prefix(settings.node, coloured);
    if let Some(lines) = child.stdout.take() {
        tokio::spawn(forward_output(prefix.clone(), lines));
    }
    if let Some(lines) = child.stderr.take() {
        tokio::spawn(forward_output(prefix, lines));
    }
    Ok(child)
}

/// The prefix of a node's output lines, in its own colour.
fn prefix(node: NodeId, coloured: bool) -> String {
    const COLOURS: [u8; 6] = [36, 33, 35, 32, 34, 31];
    let colour = COLOURS[(usize::from(node.0) - 1) % COLOURS.len()];
    if coloured { format!("\x1b[{colour}m{node} |\x1b[0m ") } else { format!("{node} | ") }
}

/// Copies a node's output to standard output, line by line.
async fn forward_output(prefix: String, lines: impl AsyncRead + Unpin) {
    let mut lines = BufReader::new(lines);
    let mut line = Vec::new();
    while lines.read_until(b'\n', &mut line).await.is_ok_and(|read| read > 0) {
        let text = String::from_utf8_lossy(&line);
        print_line(&format!("{prefix}{}", text.trim_end()));
        line.clear();
    }
}

/// Waits until every node sees all others up, or the timeout expires.
async fn wait_until_ready(settings: &[Settings]) {
    let deadline = Instant::now() + READY_TIMEOUT;
    for node in settings {
        while !sees_all_up(node.port).await {
            if Instant::now() > deadline {
                print_line(&format!("{} does not see all others yet", node.node));
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Whether a node sees every member up, and a leader in each linear group. A node that only answers
/// PING may not be connected to its peers yet, and would reject the first write.
async fn sees_all_up(port: u16) -> bool {
    let ask = async {
        let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
        stream.write_all(b"INFO replication linear\r\nQUIT\r\n").await?;
        let mut lines = stream.lines();
        while let Some(line) = lines.next_line().await? {
            if line.starts_with("member_") && !line.contains(":state=up,")
                || line.starts_with("linear_group") && line.contains(",leader=none,")
            {
                return Ok(false);
            }
        }
        std::io::Result::Ok(true)
    };
    matches!(timeout(Duration::from_secs(1), ask).await, Ok(Ok(true)))
}

/// A line with the ports of each region, and one for the home; empty without regions.
fn describe_regions(topology: &Topology) -> String {
    let line = |name: &String| {
        let members = topology.members().iter().filter(|member| member.region == *name);
        let ports: Vec<u16> = members.map(|member| member.client_port).collect();
        format!("Region {name}: {}\n", list(&ports))
    };
    let home = topology.scope_of(None).map(|main| format!("Home: {}\n\n", main.home.name()));
    topology.regions().names().iter().map(line).chain(home).collect()
}

/// The welcome text, with commands to try.
fn welcome(settings: &[Settings]) -> String {
    let ports: Vec<u16> = settings.iter().map(|node| node.port).collect();
    let (first, last) = (ports[0], ports[ports.len() - 1]);
    let topology = founding_topology(&settings[0]).ok();
    let contract = topology.as_ref().map_or_else(|| settings[0].contract(), Topology::contract);
    let regions = topology.as_ref().map_or(String::new(), describe_regions);
    let (nodes, ports, them) = match ports.len() {
        1 => ("One node is".to_owned(), format!("port {first}"), "it"),
        count => (format!("{count} nodes are"), format!("ports {}", list(&ports)), "them all"),
    };
    let admin = match settings[0].admin_port {
        0 => String::new(),
        port => format!("The console is at http://127.0.0.1:{port}/\n\n"),
    };
    format!(
        "\n{nodes} ready on 127.0.0.1, {ports}: {contract}. Any node serves any key. Try:\n\n\
         \x20 redis-cli -p {first} set greeting hello\n\
         \x20 redis-cli -p {last} get greeting\n\
         \x20 redis-cli -p {first} cluster nodes\n\n\
         {regions}{admin}Ctrl-C stops {them}.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn data_dir_keeps_its_secret_and_node_count() {
        let kept = tempfile::tempdir().unwrap();
        let dir = DevDataDir { path: kept.path().join("new"), temporary: false };
        let secret = dir.path.join(SECRET_FILE);
        dir.prepare(2).unwrap();
        let drawn = std::fs::read_to_string(&secret).unwrap();
        assert_eq!(drawn.trim_end().len(), 32);
        assert_eq!(std::fs::metadata(&secret).unwrap().permissions().mode() & 0o777, 0o600);
        dir.prepare(3).expect("no node has been there yet");
        for node in ["n1", "n2"] {
            std::fs::create_dir(dir.path.join(node)).unwrap();
        }
        dir.prepare(2).unwrap();
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), drawn);
        assert!(dir.prepare(3).unwrap_err().contains("start it with --nodes 2"));
        std::fs::remove_file(&secret).unwrap();
        assert!(dir.prepare(2).unwrap_err().contains("not the secret"));
    }

    #[test]
    fn command_definition_is_valid() {
        dev_command().debug_assert();
    }
}
