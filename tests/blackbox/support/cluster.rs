//! A cluster of real processes on this machine, with fault injection.
//!
//! No process or file outlives its [`Cluster`], whatever the test does. Nodes are numbered from 1,
//! as on the command line. A failing test prints the end of every node's log.
//!
//! `KVORUM_BIN` selects another binary to test instead of the one that cargo just built.

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use super::client::{Client, Value};
use super::links::Link;
use super::machine::{self, Machine};
use super::permits::{self, Permit};
use super::poll::until;

/// How long a node may take from its start to serving, on a machine that is busy with tests.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// Most start attempts. A start is retried with new ports if another process took one meanwhile.
const STARTS_MAX: usize = 5;

/// Configuration of a test cluster.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) nodes: usize,
    /// Number of nodes that join later. They are not started, and the other nodes' flags do not
    /// list them.
    pub(crate) joiners: usize,
    pub(crate) n: usize,
    pub(crate) r: usize,
    pub(crate) w: usize,
    pub(crate) password: Option<String>,
    pub(crate) secret: String,
    /// Whether `--members` lists only the initial members, even on a joining node.
    pub(crate) lists_only_initial_members: bool,
    /// Whether nodes are started without `--members`.
    pub(crate) omits_members: bool,
    /// An extra entry for `--members` that names a node which does not exist.
    pub(crate) phantom_member: Option<String>,
    /// Whether peer links pass through relays that a test can cut.
    pub(crate) are_links_cuttable: bool,
    /// Whether those relays keep what passes through them.
    pub(crate) are_links_recorded: bool,
    /// Whether each node runs on a [`Machine`], which clock jumps and power cuts need.
    pub(crate) uses_machines: bool,
    /// Whether one node coordinates all keys. Most tests need several coordinators.
    pub(crate) is_together: bool,
    /// Extra arguments for every node.
    pub(crate) args: Vec<String>,
    /// Parent of the nodes' data directories. Defaults to the cluster's temporary directory.
    pub(crate) data_root: Option<PathBuf>,
    /// Whether file permissions apply to the nodes even if root runs the tests.
    pub(crate) is_bound_by_permissions: bool,
    /// Soft and hard limit on each node's open files.
    pub(crate) fd_limit: Option<(u32, u32)>,
}

impl Options {
    pub(crate) fn new(nodes: usize, n: usize, r: usize, w: usize) -> Options {
        Options {
            nodes,
            joiners: 0,
            n,
            r,
            w,
            password: None,
            secret: SECRET.to_owned(),
            lists_only_initial_members: false,
            omits_members: false,
            phantom_member: None,
            are_links_cuttable: false,
            are_links_recorded: false,
            uses_machines: false,
            is_together: false,
            args: vec![],
            data_root: None,
            is_bound_by_permissions: false,
            fd_limit: None,
        }
    }

    /// Sets the extra arguments, separated by spaces.
    pub(crate) fn args(self, words: &str) -> Options {
        let args = words.split_ascii_whitespace().map(str::to_owned).collect();
        Options { args, ..self }
    }

    pub(crate) fn data_root(self, dir: &Path) -> Options {
        Options { data_root: Some(dir.to_owned()), ..self }
    }

    /// Reserves ports for this many nodes that [join](Cluster::join) later.
    pub(crate) fn joiners(self, joiners: usize) -> Options {
        Options { joiners, ..self }
    }

    pub(crate) fn initial_members_only(self) -> Options {
        Options { lists_only_initial_members: true, ..self }
    }

    pub(crate) fn bound_by_permissions(self) -> Options {
        Options { is_bound_by_permissions: true, ..self }
    }

    pub(crate) fn fd_limit(self, soft: u32, hard: u32) -> Options {
        Options { fd_limit: Some((soft, hard)), ..self }
    }

    pub(crate) fn password(self, password: &str) -> Options {
        Options { password: Some(password.to_owned()), ..self }
    }

    pub(crate) fn secret(self, secret: &str) -> Options {
        Options { secret: secret.to_owned(), ..self }
    }

    pub(crate) fn together(self) -> Options {
        Options { is_together: true, ..self }
    }

    pub(crate) fn on_machines(self) -> Options {
        Options { uses_machines: true, ..self }
    }

    pub(crate) fn cuttable(self) -> Options {
        Options { are_links_cuttable: true, ..self }
    }

    pub(crate) fn recorded(self) -> Options {
        Options { are_links_recorded: true, ..self.cuttable() }
    }
}

/// Running nodes.
#[derive(Debug)]
pub(crate) struct Cluster {
    options: Options,
    initial_members: usize,
    nodes: Vec<Node>,
    /// Source node, target node (both from 0) and their relay. Empty unless links are cuttable.
    links: Vec<(usize, usize, Link)>,
    /// One for each node, or none.
    machines: Vec<Machine>,
    dir: TempDir,
    _permit: Permit,
}

#[derive(Debug)]
struct Node {
    port: u16,
    peer_port: u16,
    /// After a relocation: the old ports, which the other nodes' flags still list.
    stale_ports: Option<(u16, u16)>,
    child: Option<Child>,
}

impl Cluster {
    /// Starts `nodes` nodes with replication factor `n`, and waits until all serve and know each
    /// other.
    pub(crate) fn start(nodes: usize, n: usize, r: usize, w: usize) -> Cluster {
        Cluster::with(Options::new(nodes, n, r, w))
    }

    /// Starts a cluster with `options`, and waits until all nodes serve and know each other.
    pub(crate) fn with(options: Options) -> Cluster {
        for attempt in 1.. {
            let mut cluster = Cluster::prepare(&options);
            (1..=options.nodes).for_each(|node| cluster.spawn(node));
            match cluster.await_ready() {
                Ok(()) => {
                    cluster.await_settled();
                    cluster.await_metadata_voters();
                    return cluster;
                }
                Err(what) if attempt < STARTS_MAX && what.contains("exited") => {
                    eprintln!("start {attempt}: {what}");
                }
                Err(what) => panic!("the cluster did not become ready: {what}"),
            }
        }
        unreachable!("the loop only ends inside")
    }

    fn prepare(options: &Options) -> Cluster {
        let count = options.nodes + options.joiners;
        let permit = permits::shared(count);
        let pairs = if options.are_links_cuttable { count * (count - 1) } else { 0 };
        let ports = free_ports(2 * count + pairs);
        let nodes: Vec<Node> = (0..count)
            .map(|i| Node {
                port: ports[2 * i],
                peer_port: ports[2 * i + 1],
                stale_ports: None,
                child: None,
            })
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
        let mut machines = Vec::new();
        if options.uses_machines {
            let library = machine::compile_library(dir.path());
            let new = |node| Machine::new(&library, dir.path().join(format!("machine-{node}")));
            machines.extend((1..=count).map(new));
        }
        let (options, initial_members) = (options.clone(), options.nodes);
        Cluster { options, initial_members, nodes, links, machines, dir, _permit: permit }
    }

    /// The `--members` value of node `i` (from 0): the initial members and the node itself.
    fn members(&self, i: usize) -> String {
        let peer_port = |to: usize| {
            let link = self.links.iter().find(|link| (link.0, link.1) == (i, to));
            link.map(|link| link.2.address.port())
        };
        let member = |(to, node): (usize, &Node)| {
            let now = (node.port, node.peer_port);
            let (port, own) = node.stale_ports.filter(|_| to != i).unwrap_or(now);
            format!("{}=127.0.0.1:{port}@{}", to + 1, peer_port(to).unwrap_or(own))
        };
        // A joining node also lists itself, unless the test is about one that does not.
        let is_listed = |to: usize| {
            to < self.initial_members || to == i && !self.options.lists_only_initial_members
        };
        let listed = self.nodes.iter().enumerate().filter(|(to, _)| is_listed(*to));
        let members = listed.map(member);
        members.chain(self.options.phantom_member.clone()).collect::<Vec<_>>().join(",")
    }

    /// The actual client and peer address of every node.
    pub(crate) fn member_addresses(&self) -> Vec<(SocketAddr, SocketAddr)> {
        self.nodes.iter().map(|node| (local(node.port), local(node.peer_port))).collect()
    }

    /// Counts the next joiner as a node of the cluster and returns its number. Does not launch it.
    pub(crate) fn join(&mut self) -> usize {
        self.options.nodes += 1;
        self.options.nodes
    }

    /// Gives a stopped node a new client port and, optionally, a new peer port. The other nodes'
    /// flags keep the old ports, across restarts too.
    pub(crate) fn relocate(&mut self, node: usize, moves_peer_port: bool) {
        let node = &mut self.nodes[node - 1];
        assert!(node.child.is_none(), "it still runs");
        node.stale_ports.get_or_insert((node.port, node.peer_port));
        let ports = free_ports(2);
        node.port = ports[0];
        if moves_peer_port {
            node.peer_port = ports[1];
        }
    }

    /// Appends arguments for all later starts.
    pub(crate) fn add_args(&mut self, args: &[&str]) {
        self.options.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    }

    fn spawn(&mut self, node: usize) {
        let log = OpenOptions::new().create(true).append(true).open(self.log(node)).expect("a log");
        let errors = log.try_clone().expect("a second handle of the log");
        let mut command = self.command(node);
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        self.nodes[node - 1].child = Some(command.spawn().expect("the program starts"));
    }

    fn command(&self, node: usize) -> Command {
        let Options { n, r, w, .. } = self.options;
        let mut command = program();
        if self.options.is_bound_by_permissions && rustix::process::geteuid().is_root() {
            // Drop root's capability to bypass file permissions.
            let caps = "--bounding-set=-dac_override,-dac_read_search";
            command = wrap_command("setpriv", caps, &command);
        }
        if let Some((soft, hard)) = self.options.fd_limit {
            command = wrap_command("prlimit", &format!("--nofile={soft}:{hard}"), &command);
        }
        if let Some(machine) = self.machines.get(node - 1) {
            machine.host(&mut command);
        }
        command.arg("server").arg("--node-id").arg(node.to_string());
        command.arg("--port").arg(self.nodes[node - 1].port.to_string());
        command.arg("--peer-port").arg(self.nodes[node - 1].peer_port.to_string());
        if !self.options.omits_members {
            command.arg("--members").arg(self.members(node - 1));
        }
        if !self.options.secret.is_empty() {
            command.args(["--secret", &self.options.secret]);
        }
        command.arg("--data-dir").arg(self.data_dir(node));
        for (flag, number) in [("--n", n), ("--r", r), ("--w", w)] {
            command.arg(flag).arg(number.to_string());
        }
        if !self.options.is_together {
            command.args(["--layout", "spread"]);
        }
        if let Some(password) = &self.options.password {
            command.args(["--requirepass", password]);
        }
        command.args(&self.options.args);
        command
    }

    fn await_ready(&mut self) -> Result<(), String> {
        (1..=self.options.nodes).try_for_each(|node| self.ready(node, READY_WITHIN))
    }

    /// Waits until every node sees all nodes as up and quorum-eligible, and has no unsettled vnode
    /// and no stream gap. A fault injected earlier would not test a running cluster.
    pub(crate) fn await_settled(&self) {
        for node in 1..=self.options.nodes {
            until("the nodes know each other", READY_WITHIN, || {
                let mut client = self.client(node);
                let mut number = |section, field| {
                    let value = client.info(section, field).map_err(|error| error.to_string())?;
                    if value == "0" { Ok(()) } else { Err(format!("n{node}: {field}:{value}")) }
                };
                number("quorum", "vnodes_unsettled")?;
                number("peers", "streams_with_gap")?;
                let lines = client.run("KV.STATUS").map_err(|error| error.to_string())?.lines();
                let words: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
                let count = |field: &str, values: &[&str]| {
                    words
                        .windows(2)
                        .filter(|two| two[0] == field && values.contains(&two[1]))
                        .count()
                };
                // `counting` is the member's own last report, which may be from before a restart.
                let eligible = count("\"counting\"", &[":1"]);
                let up = count("\"state\"", &["\"up\"", "\"skewed\""]);
                match eligible == self.options.nodes && up >= eligible {
                    true => Ok(()),
                    false => Err(format!("n{node} sees {up} nodes up, {eligible} quorum-eligible")),
                }
            });
        }
    }

    /// Waits until every node takes part in the metadata group. Until then a new cluster cannot
    /// tell a failed member from the only one that still has its state.
    fn await_metadata_voters(&self) {
        for node in 1..=self.options.nodes {
            until("the metadata group has formed", READY_WITHIN, || {
                let status = self.client(node).run("KV.CLUSTER STATUS");
                let lines = status.map_err(|error| error.to_string())?.lines();
                let has = |text: &str| lines.iter().any(|line| line.contains(text));
                match has("voters ") && !has("decides nothing yet") {
                    true => Ok(()),
                    false => Err(format!("n{node}: {lines:?}")),
                }
            });
        }
    }

    /// Waits until `node` answers `PING` and reports `cluster_state:ok`.
    fn ready(&mut self, node: usize, within: Duration) -> Result<(), String> {
        let start = Instant::now();
        loop {
            let child =
                self.nodes[node - 1].child.as_mut().expect("only a running node is awaited");
            if let Some(status) = child.try_wait().expect("a child can be asked") {
                return Err(format!("node {node} exited ({status}): {}", self.log_tail(node)));
            }
            let answer = self.health(node);
            if answer.as_deref().is_ok_and(|text| text.contains("cluster_state:ok")) {
                return Ok(());
            }
            if start.elapsed() > within {
                return Err(format!("node {node}: {answer:?}; {}", self.log_tail(node)));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn health(&self, node: usize) -> std::io::Result<String> {
        let mut client = Client::connect_within(self.address(node), Duration::from_secs(2))?;
        if let Some(password) = &self.options.password {
            client.call(&["AUTH", password])?;
        }
        let pong = client.run("PING")?;
        if pong != Value::Simple("PONG".to_owned()) {
            return Ok(format!("PING: {pong:?}"));
        }
        Ok(client.run("CLUSTER INFO")?.text())
    }

    /// Waits until every running node is ready.
    pub(crate) fn await_all(&mut self) {
        for node in 1..=self.options.nodes {
            if self.nodes[node - 1].child.is_some() {
                self.ready(node, READY_WITHIN).expect("the node becomes ready");
            }
        }
    }

    /// The client address of `node`.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        local(self.nodes[node - 1].port)
    }

    /// The peer address of `node`.
    pub(crate) fn peer_address(&self, node: usize) -> SocketAddr {
        local(self.nodes[node - 1].peer_port)
    }

    /// A connection to `node`, which must be up.
    pub(crate) fn client(&self, node: usize) -> Client {
        let mut client = Client::connect(self.address(node)).expect("the node takes connections");
        if let Some(password) = &self.options.password {
            assert_eq!(client.call(&["AUTH", password]).expect("an answer"), Value::ok());
        }
        client
    }

    fn child(&mut self, node: usize) -> &mut Child {
        self.nodes[node - 1].child.as_mut().expect("the node was started and not yet ended")
    }

    /// Sends a signal to the process.
    pub(crate) fn signal(&mut self, node: usize, signal: Signal) {
        let pid = Pid::from_child(self.child(node));
        kill_process(pid, signal).expect("a child of ours can be signalled");
    }

    /// `kill -9`: the process is gone when this returns.
    pub(crate) fn kill(&mut self, node: usize) {
        let mut child = self.nodes[node - 1].child.take().expect("the node runs");
        child.kill().expect("a child of ours can be killed");
        child.wait().expect("a killed child ends");
    }

    /// The machine of `node`.
    pub(crate) fn machine(&self, node: usize) -> &Machine {
        let machine = self.machines.get(node - 1).expect("start the cluster on machines");
        assert!(machine.has_hosted(), "the node has not loaded the machine's library");
        machine
    }

    /// Cuts the power of these nodes together: they die, and lose writes that were not synced.
    pub(crate) fn cut_power(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|&node| self.signal(node, Signal::KILL));
        for &node in nodes {
            self.kill(node);
            let data_dir = self.data_dir(node);
            self.machines[node - 1].cut_power(&data_dir, &mut fastrand::Rng::new());
        }
    }

    /// Freezes the process with SIGSTOP: its sockets stay open and silent. The signal reaches one
    /// thread first and the others keep running until that one is scheduled, so this waits until
    /// all have stopped.
    pub(crate) fn freeze(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(self.child(node))), options);
        let status = status.expect("a child of ours can be waited for");
        assert!(status.is_some_and(|status| status.stopped()), "node {node} has ended");
    }

    /// Resumes a frozen process.
    pub(crate) fn resume(&mut self, node: usize) {
        self.signal(node, Signal::CONT);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn terminate(&mut self, node: usize) -> ExitStatus {
        self.signal(node, Signal::TERM);
        self.await_exit(node)
    }

    /// Waits for the exit of a process that is shutting down.
    pub(crate) fn await_exit(&mut self, node: usize) -> ExitStatus {
        let mut child = self.nodes[node - 1].child.take().expect("the node runs");
        let start = Instant::now();
        loop {
            if let Some(status) = child.try_wait().expect("a child can be asked") {
                return status;
            }
            if start.elapsed() > READY_WITHIN {
                let _ = child.kill();
                panic!("node {node} did not end when it was asked to; {}", self.log_tail(node));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Restarts a stopped node with its old directory and ports, and waits until it is ready.
    pub(crate) fn restart(&mut self, node: usize) {
        self.launch(node);
        self.await_node(node);
    }

    /// Starts a stopped node without waiting for it.
    pub(crate) fn launch(&mut self, node: usize) {
        assert!(self.nodes[node - 1].child.is_none(), "node {node} still runs");
        self.spawn(node);
    }

    /// Waits until a launched node is ready.
    pub(crate) fn await_node(&mut self, node: usize) {
        self.ready(node, READY_WITHIN)
            .unwrap_or_else(|what| panic!("node {node} did not come back: {what}"));
    }

    /// Starts a stopped node and waits until it exits by itself. Returns its status and what it
    /// logged in this run.
    pub(crate) fn launch_expecting_exit(&mut self, node: usize) -> (ExitStatus, String) {
        let log_len_before = fs::read(self.log(node)).map_or(0, |log| log.len());
        self.launch(node);
        let status = until("the node exits", READY_WITHIN, || {
            let status = self.child(node).try_wait().expect("a child can be asked");
            status.ok_or_else(|| "it runs".to_owned())
        });
        self.nodes[node - 1].child = None;
        let log = fs::read(self.log(node)).unwrap_or_default();
        (status, String::from_utf8_lossy(&log[log_len_before..]).into_owned())
    }

    /// Everything that `node` has logged, across restarts.
    pub(crate) fn log_text(&self, node: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.log(node)).unwrap_or_default()).into_owned()
    }

    /// Sets R, W and the extra arguments (separated by spaces) for all later starts.
    pub(crate) fn set_contract(&mut self, r: usize, w: usize, words: &str) {
        (self.options.r, self.options.w) = (r, w);
        self.set_args(words);
    }

    /// Sets the secret and the extra arguments (separated by spaces) for all later starts.
    pub(crate) fn set_secret(&mut self, secret: &str, words: &str) {
        self.options.secret = secret.to_owned();
        self.set_args(words);
    }

    /// Leaves out `--members` in all later starts.
    pub(crate) fn omit_members(&mut self) {
        self.options.omits_members = true;
    }

    /// Sets or removes the password for all later starts and clients.
    pub(crate) fn set_password(&mut self, password: Option<&str>) {
        self.options.password = password.map(str::to_owned);
    }

    /// Sets N for all later starts.
    pub(crate) fn set_n(&mut self, n: usize) {
        self.options.n = n;
    }

    /// Lists one more member, at unused ports, in all later starts.
    pub(crate) fn add_phantom_member(&mut self, host: &str) {
        let ports = free_ports(2);
        self.options.phantom_member = Some(format!("9={host}:{}@{}", ports[0], ports[1]));
    }

    /// Replaces the extra arguments for all later starts.
    pub(crate) fn set_arg_list(&mut self, words: &[&str]) {
        self.options.args = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// Sets the layout for all later starts.
    pub(crate) fn set_together(&mut self, is_together: bool) {
        self.options.is_together = is_together;
    }

    /// Restarts all nodes one after another, as an operator would.
    pub(crate) fn rolling_restart(&mut self) {
        for node in 1..=self.options.nodes {
            assert!(self.terminate(node).success(), "node {node} shuts down cleanly");
            self.restart(node);
            self.await_settled();
        }
    }

    /// Replaces the extra arguments (separated by spaces) for all later starts.
    pub(crate) fn set_args(&mut self, words: &str) {
        self.options = self.options.clone().args(words);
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
        assert!(!self.links.is_empty(), "start the cluster with cuttable links");
        for (from, to, link) in &self.links {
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
        assert!(!self.links.is_empty(), "start the cluster with cuttable links");
        let its = self.links.iter().filter(|link| link.0 + 1 == node || link.1 + 1 == node);
        its.for_each(|link| link.2.throttle(rate));
    }

    /// All bytes that have passed between the nodes, for each connection and direction.
    pub(crate) fn recording(&self) -> Vec<Vec<u8>> {
        self.links.iter().flat_map(|link| link.2.recording()).collect()
    }

    /// Restores every link.
    pub(crate) fn heal(&self) {
        self.links.iter().for_each(|link| link.2.heal());
    }

    /// Current resident memory of `node`, in bytes.
    pub(crate) fn rss_bytes(&mut self, node: usize) -> u64 {
        let path = format!("/proc/{}/status", self.child(node).id());
        let status = fs::read_to_string(path).expect("a running process has a status");
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("VmRSS");
        let kib = line.split_ascii_whitespace().nth(1).and_then(|word| word.parse::<u64>().ok());
        kib.expect("VmRSS is a number of kB") << 10
    }

    /// Whether the process of `node` still runs.
    pub(crate) fn is_alive(&mut self, node: usize) -> bool {
        self.child(node).try_wait().expect("a child can be asked").is_none()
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
        let parent = self.options.data_root.as_deref().unwrap_or(self.dir.path());
        parent.join(format!("node-{node}"))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}.log"))
    }

    fn log_tail(&self, node: usize) -> String {
        let log = fs::read(self.log(node)).unwrap_or_default();
        let end = String::from_utf8_lossy(&log[log.len().saturating_sub(3_000)..]).into_owned();
        let text = String::from_utf8_lossy(&log);
        // A panic's message may be above the tail, so show it too.
        let panic = text.find("panicked at").map(|at| text[at..].lines().take(40));
        let panic: String = panic.into_iter().flatten().map(|line| format!("{line}\n")).collect();
        format!("{panic}the end of its log:\n{end}")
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
        fs::read_to_string(self.dir.path().join("stranger.log")).unwrap_or_default()
    }

    /// Runs a node that does not belong to this cluster, until the guard is dropped.
    pub(crate) fn spawn_outsider(&self, args: &[String]) -> Outsider {
        let log = File::create(self.dir.path().join("stranger.log")).expect("a log");
        let dir = self.dir.path().join("stranger");
        let mut command = program();
        command.arg("server").args(args).arg("--data-dir").arg(dir);
        command.stdin(Stdio::null()).stderr(log).stdout(Stdio::null());
        Outsider(command.spawn().expect("the program starts"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(mut child) = node.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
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

impl Drop for Outsider {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The cluster secret of the test nodes.
pub(crate) const SECRET: &str = "a secret of the tests";

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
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
        let port = 11_000 + (*next % 20_000) as u16;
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
