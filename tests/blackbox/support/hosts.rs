//! The nodes of a [`Cluster`] as real processes on this machine, with fault injection.
//!
//! No process or file outlives its cluster, whatever the test does. A failing test prints the end of
//! every node's log. `KVORUM_BIN` selects another binary to test than the one that cargo just built.
//!
//! Until the first fault, the nodes take no silence of a peer for a failure, so the load of other tests
//! causes no election or failover. A test that runs alone has the product's timeouts from the start.
//! A kill, a freeze and a partition return once the other nodes have noticed them.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use super::cluster::{Cluster, Options, Ports, SECRET, local};
use super::env::env_or;
use super::links::Link;
use super::machine::{self, Machine};
use super::permits::{self, Permit};

/// The file in a cluster's directory that exists until its first fault.
const NO_FAULTS: &str = "no-faults";

/// The processes of a cluster, and what they run on.
#[derive(Debug)]
pub(super) struct Hosts {
    children: Vec<Option<Child>>,
    frozen: Vec<usize>,
    /// Source node, target node (both from 0) and their relay. Empty unless links are cuttable.
    links: Vec<(usize, usize, Link)>,
    /// One for each node, or none.
    machines: Vec<Machine>,
    dir: TempDir,
    _permit: Permit,
}

impl Hosts {
    pub(super) fn new(options: &Options) -> (Hosts, Vec<Ports>) {
        let count = options.nodes + options.joiners;
        let permit = permits::shared(count);
        let pairs = if options.are_links_cuttable { count * (count - 1) } else { 0 };
        let ports = free_ports(2 * count + pairs);
        let nodes: Vec<Ports> = (0..count)
            .map(|i| Ports { port: ports[2 * i], peer_port: ports[2 * i + 1], stale_ports: None })
            .collect();
        let mut links = Vec::new();
        if options.are_links_cuttable {
            let mut free = ports[2 * count..].iter();
            for from in 0..count {
                for to in (0..count).filter(|&to| to != from) {
                    let port = *free.next().expect("a port for every pair");
                    let link = Link::open(
                        local(port),
                        local(nodes[to].peer_port),
                        options.are_links_recorded,
                    );
                    links.push((from, to, link));
                }
            }
        }
        let dir = TempDir::with_prefix("kvorum-").expect("a directory for the nodes");
        if !permits::has_whole_machine() {
            File::create(dir.path().join(NO_FAULTS)).expect("a file in that directory");
        }
        let mut machines = Vec::new();
        if options.uses_machines {
            let library = machine::compile_library(dir.path());
            let new = |node| Machine::new(&library, dir.path().join(format!("machine-{node}")));
            machines.extend((1..=count).map(new));
        }
        let children = (0..count).map(|_| None).collect();
        (Hosts { children, frozen: Vec::new(), links, machines, dir, _permit: permit }, nodes)
    }

    /// Lets the nodes detect failures by the product's timeouts from now on.
    fn begin_faults(&self) {
        let _ = fs::remove_file(self.dir.path().join(NO_FAULTS));
    }

    /// The port of the relay between two nodes (both from 0), if there is one.
    pub(super) fn relay_port(&self, from: usize, to: usize) -> Option<u16> {
        let link = self.links.iter().find(|link| (link.0, link.1) == (from, to));
        link.map(|link| link.2.address.port())
    }
}

impl Cluster {
    pub(super) fn spawn(&mut self, node: usize) {
        let log = OpenOptions::new().create(true).append(true).open(self.log(node)).expect("a log");
        let errors = log.try_clone().expect("a second handle of the log");
        let mut command = self.command(node);
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        self.hosts.frozen.retain(|&other| other != node);
        self.hosts.children[node - 1] = Some(command.spawn().expect("the program starts"));
    }

    fn command(&self, node: usize) -> Command {
        let mut command = program();
        if self.options.is_bound_by_permissions && rustix::process::geteuid().is_root() {
            // Drop root's capability to bypass file permissions.
            let caps = "--bounding-set=-dac_override,-dac_read_search";
            command = wrap_command("setpriv", caps, &command);
        }
        if let Some((soft, hard)) = self.options.fd_limit {
            command = wrap_command("prlimit", &format!("--nofile={soft}:{hard}"), &command);
        }
        if let Some(machine) = self.hosts.machines.get(node - 1) {
            machine.host(&mut command);
        }
        command.arg("server").arg("--data-dir").arg(self.data_dir(node));
        command.args(self.server_args(node));
        command.env("NO_FAULTS_FILE", self.hosts.dir.path().join(NO_FAULTS));
        // On a small machine the default is one thread, which hides races. A flag overrides this.
        command.env("KVORUM_THREADS", env_or("KVORUM_TEST_NODE_THREADS", 3).to_string());
        command
    }

    /// Whether `node` was started, and has not been seen to end since.
    pub(crate) fn is_started(&self, node: usize) -> bool {
        self.hosts.children[node - 1].is_some()
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.is_started(node) && !self.hosts.frozen.contains(&node)
    }

    fn await_noticed_by_all(&self, lost: usize) {
        self.await_noticed(&Vec::from_iter(1..=self.nodes.len()), &[lost]);
    }

    /// The exit status of a started node, if it has ended.
    pub(super) fn try_wait(&mut self, node: usize) -> Option<ExitStatus> {
        let status = self.child(node).try_wait().expect("a child can be asked")?;
        self.hosts.children[node - 1] = None;
        self.hosts.begin_faults();
        Some(status)
    }

    fn child(&mut self, node: usize) -> &mut Child {
        self.hosts.children[node - 1].as_mut().expect("the node was started and not yet ended")
    }

    /// Sends a signal to the process.
    pub(crate) fn signal(&mut self, node: usize, signal: Signal) {
        self.hosts.begin_faults();
        let pid = Pid::from_child(self.child(node));
        kill_process(pid, signal).expect("a child of ours can be signalled");
        match signal {
            Signal::STOP => self.hosts.frozen.push(node),
            Signal::CONT => self.hosts.frozen.retain(|&other| other != node),
            _ => {}
        }
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self, node: usize) {
        self.kill_unnoticed(node);
        self.await_noticed_by_all(node);
    }

    /// Returns as soon as the process is gone.
    pub(crate) fn kill_unnoticed(&mut self, node: usize) {
        self.hosts.begin_faults();
        let mut child = self.hosts.children[node - 1].take().expect("the node runs");
        child.kill().expect("a child of ours can be killed");
        child.wait().expect("a killed child ends");
    }

    /// The machine of `node`.
    pub(crate) fn machine(&self, node: usize) -> &Machine {
        self.hosts.begin_faults();
        let machine = self.hosts.machines.get(node - 1).expect("start the cluster on machines");
        assert!(machine.has_hosted(), "the node has not loaded the machine's library");
        machine
    }

    /// Starts a stopped node with more arguments than the others, this once.
    pub(crate) fn launch_with(&mut self, node: usize, args: &[&str]) {
        let usual = self.options.args.len();
        self.add_args(args);
        self.launch(node);
        self.options.args.truncate(usual);
    }

    /// Kills `node`, and leaves its data directory as a power cut would.
    pub(crate) fn cut_power(&mut self, node: usize) {
        self.kill(node);
        let dir = self.data_dir(node);
        self.hosts.machines[node - 1].cut_power(&dir, &mut fastrand::Rng::with_seed(node as u64));
    }

    /// Freezes the process with SIGSTOP: its sockets stay open and silent.
    pub(crate) fn freeze(&mut self, node: usize) {
        self.freeze_unnoticed(node);
        self.await_noticed_by_all(node);
    }

    /// Returns as soon as all threads have stopped. The signal reaches one of them first, and the
    /// others keep running until that one is scheduled.
    pub(crate) fn freeze_unnoticed(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(self.child(node))), options);
        let status = status.expect("a child of ours can be waited for");
        assert!(status.is_some_and(|status| status.stopped()), "node {node} has ended");
    }

    /// Gives a stopped node a new client port and, optionally, a new peer port. The other nodes'
    /// flags keep the old ports, across restarts too.
    pub(crate) fn relocate(&mut self, node: usize, moves_peer_port: bool) {
        assert!(!self.is_started(node), "it still runs");
        let node = &mut self.nodes[node - 1];
        node.stale_ports.get_or_insert((node.port, node.peer_port));
        let ports = free_ports(2);
        node.port = ports[0];
        if moves_peer_port {
            node.peer_port = ports[1];
        }
    }

    /// Lists one more member, at unused ports, in all later starts.
    pub(crate) fn add_phantom_member(&mut self, host: &str) {
        let ports = free_ports(2);
        self.options.phantom_member = Some(format!("9={host}:{}@{}", ports[0], ports[1]));
    }

    /// Everything that `node` has logged, across restarts.
    pub(crate) fn log_text(&self, node: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.log(node)).unwrap_or_default()).into_owned()
    }

    /// A command that would start a second process on the data directory of `node`, with other
    /// ports and as a cluster of its own.
    pub(crate) fn second_process_command(&self, node: usize) -> Command {
        let ports = free_ports(2);
        let mut command = program();
        command.args(["server", "--node-id", "1", "--secret", SECRET]);
        command.arg("--port").arg(ports[0].to_string());
        command.arg("--peer-port").arg(ports[1].to_string());
        command.arg("--data-dir").arg(self.data_dir(node));
        command
    }

    /// Creates a network partition: cuts every link between the two sides. Nodes on neither side
    /// are unaffected.
    pub(crate) fn partition(&self, one: &[usize], other: &[usize]) {
        self.partition_unnoticed(one, other);
        self.await_noticed(one, other);
        self.await_noticed(other, one);
    }

    /// Returns as soon as the links are cut.
    pub(crate) fn partition_unnoticed(&self, one: &[usize], other: &[usize]) {
        self.hosts.begin_faults();
        assert!(!self.hosts.links.is_empty(), "start the cluster with cuttable links");
        for (from, to, link) in &self.hosts.links {
            let (from, to) = (from + 1, to + 1);
            let crosses = (one.contains(&from) && other.contains(&to))
                || (other.contains(&from) && one.contains(&to));
            if crosses {
                link.cut();
            }
        }
    }

    /// Limits the links of `node` to `rate` bytes per second in each direction.
    pub(crate) fn throttle(&self, node: usize, rate: u64) {
        self.hosts.begin_faults();
        assert!(!self.hosts.links.is_empty(), "start the cluster with cuttable links");
        let its = self.hosts.links.iter().filter(|link| link.0 + 1 == node || link.1 + 1 == node);
        its.for_each(|link| link.2.throttle(rate));
    }

    /// All bytes that have passed between the nodes, for each connection and direction.
    pub(crate) fn recording(&self) -> Vec<Vec<u8>> {
        self.hosts.links.iter().flat_map(|link| link.2.recording()).collect()
    }

    /// Restores every link.
    pub(crate) fn heal(&self) {
        self.hosts.links.iter().for_each(|link| link.2.heal());
    }

    /// Current resident memory of `node`, in bytes.
    pub(crate) fn rss_bytes(&mut self, node: usize) -> u64 {
        self.status_bytes(node, "VmRSS:")
    }

    /// The highest that it has been.
    pub(crate) fn peak_rss_bytes(&mut self, node: usize) -> u64 {
        self.status_bytes(node, "VmHWM:")
    }

    /// Lowers that peak to the current size, and returns it.
    pub(crate) fn reset_peak_rss(&mut self, node: usize) -> u64 {
        fs::write(format!("/proc/{}/clear_refs", self.child(node).id()), "5").expect("a reset");
        self.rss_bytes(node)
    }

    fn status_bytes(&mut self, node: usize, field: &str) -> u64 {
        let path = format!("/proc/{}/status", self.child(node).id());
        let status = fs::read_to_string(path).expect("a running process has a status");
        let line = status.lines().find(|line| line.starts_with(field)).expect(field);
        let kib = line.split_ascii_whitespace().nth(1).and_then(|word| word.parse::<u64>().ok());
        kib.expect("a number of kB") << 10
    }

    /// Whether the process of `node` still runs.
    pub(crate) fn is_alive(&mut self, node: usize) -> bool {
        self.child(node).try_wait().expect("a child can be asked").is_none()
    }

    /// Deletes the data directory of a stopped node.
    pub(crate) fn wipe(&self, node: usize) {
        fs::remove_dir_all(self.data_dir(node)).expect("a data directory");
    }

    /// Replaces the data directory of a stopped node by its snapshot.
    pub(crate) fn restore_snapshot(&self, node: usize) {
        let dir = self.data_dir(node);
        let old = dir.with_extension("old");
        fs::rename(&dir, &old).expect("a data directory");
        fs::rename(old.join("snapshot"), dir).expect("a snapshot");
    }

    /// The data directory of `node`.
    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        let parent = self.options.data_root.as_deref().unwrap_or(self.hosts.dir.path());
        parent.join(format!("node-{node}"))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.hosts.dir.path().join(format!("node-{node}.log"))
    }

    /// Runs a CLI subcommand against the port of `node`. Returns its status and all its output.
    pub(crate) fn tool(&self, node: usize, args: &[&str]) -> (ExitStatus, String) {
        let mut command = program();
        command.args(args).arg("--port").arg(self.nodes[node - 1].port.to_string());
        let output = command.output().expect("the program starts");
        let printed = [output.stdout, output.stderr].concat();
        (output.status, String::from_utf8_lossy(&printed).into_owned())
    }

    /// The log of the outside node.
    pub(crate) fn outsider_log(&self) -> String {
        fs::read_to_string(self.hosts.dir.path().join("stranger.log")).unwrap_or_default()
    }

    /// Runs a node that does not belong to this cluster, until the guard is dropped.
    pub(crate) fn spawn_outsider(&self, args: &[String]) -> Outsider {
        let log = File::create(self.hosts.dir.path().join("stranger.log")).expect("a log");
        let dir = self.hosts.dir.path().join("stranger");
        let mut command = program();
        command.arg("server").args(args).arg("--data-dir").arg(dir);
        command.stdin(Stdio::null()).stderr(log).stdout(Stdio::null());
        Outsider(command.spawn().expect("the program starts"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for mut child in self.hosts.children.drain(..).flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            for node in 1..=self.options.nodes {
                eprintln!("node {node}, {}", self.log_tail(node));
            }
        }
    }
}

/// A process that belongs to no cluster; killed when dropped.
#[derive(Debug)]
pub(crate) struct Outsider(Child);

impl From<Child> for Outsider {
    fn from(child: Child) -> Outsider {
        Outsider(child)
    }
}

impl Drop for Outsider {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a CLI subcommand on a directory. Returns its status and all its output.
pub(crate) fn tool(args: &[&str], dir: &Path) -> (ExitStatus, String) {
    output_of(program().args(args).arg(dir))
}

/// Runs a CLI subcommand that contacts nodes. Returns its status and all its output.
pub(crate) fn tool_at(args: &[&str]) -> (ExitStatus, String) {
    output_of(program().args(args))
}

fn output_of(command: &mut Command) -> (ExitStatus, String) {
    let output = command.output().expect("the program starts");
    let printed = [output.stdout, output.stderr].concat();
    (output.status, String::from_utf8_lossy(&printed).into_owned())
}

/// Wraps `command` in a program that changes its privileges or limits.
fn wrap_command(program: &str, flag: &str, command: &Command) -> Command {
    let mut other = Command::new(program);
    other.arg(flag).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => other.env(name, value),
            None => other.env_remove(name),
        };
    }
    other
}

/// A command for the binary under test, with all `KVORUM_*` variables removed.
pub(crate) fn program() -> Command {
    let path =
        std::env::var_os("KVORUM_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_kvorum").into());
    let mut command = Command::new(path);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KVORUM_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns ports that were free a moment ago. They are below the kernel's ephemeral range, or a
/// restarted node might find its port taken by an outgoing connection.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    static NEXT: Mutex<u32> = Mutex::new(0);
    let mut next = NEXT.lock().expect("the lock is not poisoned");
    if *next == 0 {
        *next = std::process::id().wrapping_mul(7_919);
    }
    let mut ports = Vec::new();
    while ports.len() < count {
        *next = next.wrapping_add(1);
        let port = 12_700 + (*next % 20_000) as u16;
        // The probe must not listen: a process that another test is spawning holds a copy of it
        // until exec, and a listening copy would keep the port taken.
        let probe = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        probe.set_reuse_address(true).expect("a socket option");
        if probe.bind(&local(port).into()).is_ok() {
            ports.push(port);
        }
    }
    ports
}

/// A `--port` for `kvorum dev`, which takes the next free ports, and those 2,000 and 10,000 above
/// them. None is ephemeral, or one of [`free_ports`].
pub(crate) fn dev_port() -> u32 {
    static CLUSTERS: AtomicU32 = AtomicU32::new(0);
    let nth = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    2_000 + (std::process::id() + nth) % 68 * 10
}
