//! A cluster under test. Nodes are numbered from 1, as on the command line.
//!
//! The simulation shares this file. [`Hosts`] runs the nodes, as real or as simulated processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;

use crate::platform::{Instant, thread};

use super::client::{Client, Value};
use super::hosts::Hosts;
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
    /// The region of each node and joiner; empty for a cluster without regions.
    pub(crate) regions: Vec<&'static str>,
    /// The host of every node in `--members`.
    pub(crate) host: &'static str,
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
            regions: Vec::new(),
            host: "127.0.0.1",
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

    /// Adds extra arguments, separated by spaces. A flag replaces an earlier one of that name.
    pub(crate) fn args(mut self, words: &str) -> Options {
        let (words, mut is_replaced) = (Vec::from_iter(words.split_ascii_whitespace()), false);
        self.args.retain(|word| {
            if word.starts_with("--") {
                is_replaced = words.contains(&word.as_str());
            }
            !is_replaced
        });
        self.args.extend(words.into_iter().map(str::to_owned));
        self
    }

    pub(crate) fn data_root(self, dir: &Path) -> Options {
        Options { data_root: Some(dir.to_owned()), ..self }
    }

    /// Reserves ports for this many nodes that [join](Cluster::join) later.
    pub(crate) fn joiners(self, joiners: usize) -> Options {
        Options { joiners, ..self }
    }

    /// Sets the regions of the nodes and joiners, separated by spaces.
    pub(crate) fn regions(self, names: &'static str) -> Options {
        Options { regions: names.split(' ').collect(), ..self }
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
    pub(super) options: Options,
    initial_members: usize,
    pub(super) nodes: Vec<Ports>,
    pub(super) hosts: Hosts,
}

/// Where a node listens.
#[derive(Debug)]
pub(super) struct Ports {
    pub(super) port: u16,
    pub(super) peer_port: u16,
    /// After a relocation: the old ports, which the other nodes' flags still list.
    pub(super) stale_ports: Option<(u16, u16)>,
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
            let (hosts, nodes) = Hosts::new(&options);
            let (options, initial_members) = (options.clone(), options.nodes);
            let mut cluster = Cluster { options, initial_members, nodes, hosts };
            (1..=initial_members).for_each(|node| cluster.spawn(node));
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

    /// The `--members` value of node `i` (from 0): the initial members and the node itself.
    fn members(&self, i: usize) -> String {
        let member = |(to, node): (usize, &Ports)| {
            let now = (node.port, node.peer_port);
            let (port, own) = node.stale_ports.filter(|_| to != i).unwrap_or(now);
            let peer_port = self.hosts.relay_port(i, to).unwrap_or(own);
            let region =
                self.region(to + 1).map_or(String::new(), |name| format!(";region={name}"));
            format!("{}={}:{port}@{peer_port}{region}", to + 1, self.options.host)
        };
        // A joining node also lists itself, unless the test is about one that does not.
        let is_listed = |to: usize| {
            to < self.initial_members || to == i && !self.options.lists_only_initial_members
        };
        let listed = self.nodes.iter().enumerate().filter(|(to, _)| is_listed(*to));
        let members = listed.map(member);
        members.chain(self.options.phantom_member.clone()).collect::<Vec<_>>().join(",")
    }

    fn region(&self, node: usize) -> Option<String> {
        self.options
            .regions
            .get(node - 1)
            .filter(|name| **name != "default")
            .map(|&name| name.into())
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

    /// Appends arguments for all later starts.
    pub(crate) fn add_args(&mut self, args: &[&str]) {
        self.options.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    }

    /// The arguments of `kvorum server` for `node`.
    pub(super) fn server_args(&self, node: usize) -> Vec<String> {
        let (Options { n, r, w, .. }, ports) = (&self.options, &self.nodes[node - 1]);
        let (port, peer_port) = (ports.port, ports.peer_port);
        let fixed = format!(
            "--node-id {node} --port {port} --peer-port {peer_port} --n {n} --r {r} --w {w}"
        );
        let region = self.region(node).filter(|_| node > self.initial_members);
        let has_members = !self.options.omits_members && region.is_none();
        let optional = [
            ("--members", has_members.then(|| self.members(node - 1))),
            ("--region", region),
            ("--secret", Some(self.options.secret.clone()).filter(|secret| !secret.is_empty())),
            ("--layout", (!self.options.is_together).then(|| "spread".to_owned())),
            ("--requirepass", self.options.password.clone()),
        ];
        let given = optional.into_iter().filter_map(|(flag, value)| Some([flag.into(), value?]));
        let fixed = fixed.split(' ').map(str::to_owned);
        fixed.chain(given.flatten()).chain(self.options.args.clone()).collect()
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
            if let Some(status) = self.try_wait(node) {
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
        // By this name it is answered in spite of `cluster-enabled no`.
        client.run("CLIENT SETINFO LIB-NAME kvorum")?;
        Ok(client.run("CLUSTER INFO")?.text())
    }

    /// Waits until every running node is ready.
    pub(crate) fn await_all(&mut self) {
        for node in 1..=self.options.nodes {
            if self.is_started(node) {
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

    /// Kills `node` and deletes its data directory.
    pub(crate) fn kill_and_wipe(&mut self, node: usize) {
        self.kill(node);
        self.wipe(node);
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
        until(&format!("node {node} exits"), READY_WITHIN, || {
            self.try_wait(node).ok_or_else(|| "it runs".to_owned())
        })
    }

    /// Restarts a stopped node with its old directory and ports, and waits until it is ready.
    pub(crate) fn restart(&mut self, node: usize) {
        self.launch(node);
        self.await_node(node);
    }

    /// Starts a stopped node without waiting for it.
    pub(crate) fn launch(&mut self, node: usize) {
        assert!(!self.is_started(node), "node {node} still runs");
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
        let log_len_before = self.log_text(node).len();
        self.launch(node);
        (self.await_exit(node), self.log_text(node).split_off(log_len_before))
    }

    pub(super) fn log_tail(&self, node: usize) -> String {
        let log = self.log_text(node);
        let end = String::from_utf8_lossy(&log.as_bytes()[log.len().saturating_sub(3_000)..]);
        // A panic's message may be above the tail, so show it too.
        let panic = log.find("panicked at").map(|at| log[at..].lines().take(40));
        let panic: String = panic.into_iter().flatten().map(|line| format!("{line}\n")).collect();
        format!("{panic}the end of its log:\n{end}")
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
        self.options.args = words.split_ascii_whitespace().map(str::to_owned).collect();
    }
}

/// The cluster secret of the test nodes.
pub(crate) const SECRET: &str = "a secret of the tests";

pub(super) fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
