//! A cluster of real processes on this machine, and everything that may befall them.
//!
//! Whatever a test does, no process and no file outlives its [`Cluster`]. Nodes are numbered from
//! 1, as on the command line. A failing test prints the end of every node's log.
//!
//! `KVORUM_BIN` names another program to judge than the one cargo just built.

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;

use super::client::{Client, Value};
use super::links::Link;
use super::permits::{self, Permit};
use super::poll::until;

/// How long a node may take from its start to serving, on a machine that is busy with tests.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// How often ports are drawn anew because another process took one in between.
const STARTS_MAX: usize = 5;

/// What to start.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) nodes: usize,
    /// Nodes that are there later: nobody is told of them, and they are not started.
    pub(crate) joiners: usize,
    pub(crate) n: usize,
    pub(crate) r: usize,
    pub(crate) w: usize,
    pub(crate) password: Option<String>,
    pub(crate) secret: String,
    /// Whether every node is told who founds the cluster, and nothing of those who join.
    pub(crate) is_told_founders: bool,
    /// A member that is not there, for nodes that are told of one.
    pub(crate) one_more: Option<String>,
    /// Whether nodes see each other through relays that a test can cut.
    pub(crate) are_links_cuttable: bool,
    /// Whether one node coordinates all keys. Most tests are about a node that others coordinate beside.
    pub(crate) is_together: bool,
    /// More arguments for every node.
    pub(crate) args: Vec<String>,
    /// Where the nodes' folders are made, if not among the cluster's own temporary files.
    pub(crate) folder: Option<PathBuf>,
    /// Whether permissions bind the nodes even if root runs the tests.
    pub(crate) is_bound_by_permissions: bool,
    /// How many files each node may open: at first, and if it asks for more.
    pub(crate) files: Option<(u32, u32)>,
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
            is_told_founders: false,
            one_more: None,
            are_links_cuttable: false,
            is_together: false,
            args: vec![],
            folder: None,
            is_bound_by_permissions: false,
            files: None,
        }
    }

    /// With more arguments, given as words.
    pub(crate) fn args(self, words: &str) -> Options {
        let args = words.split_ascii_whitespace().map(str::to_owned).collect();
        Options { args, ..self }
    }

    pub(crate) fn folder(self, folder: &Path) -> Options {
        Options { folder: Some(folder.to_owned()), ..self }
    }

    /// With places for so many nodes that [join](Cluster::join) later.
    pub(crate) fn joiners(self, joiners: usize) -> Options {
        Options { joiners, ..self }
    }

    pub(crate) fn told_founders(self) -> Options {
        Options { is_told_founders: true, ..self }
    }

    pub(crate) fn bound_by_permissions(self) -> Options {
        Options { is_bound_by_permissions: true, ..self }
    }

    pub(crate) fn files(self, at_first: u32, at_most: u32) -> Options {
        Options { files: Some((at_first, at_most)), ..self }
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

    pub(crate) fn cuttable(self) -> Options {
        Options { are_links_cuttable: true, ..self }
    }
}

/// Running nodes.
#[derive(Debug)]
pub(crate) struct Cluster {
    options: Options,
    founders: usize,
    nodes: Vec<Node>,
    /// From node, to node (from 0), and the relay; empty unless links are cuttable.
    links: Vec<(usize, usize, Link)>,
    dir: TempDir,
    _permit: Permit,
}

#[derive(Debug)]
struct Node {
    port: u16,
    peer_port: u16,
    /// Its ports as the others are still told them, since it has moved.
    told: Option<(u16, u16)>,
    child: Option<Child>,
}

impl Cluster {
    /// Starts `nodes` nodes whose keys live on `n` of them, and waits until all serve and know each
    /// other.
    pub(crate) fn start(nodes: usize, n: usize, r: usize, w: usize) -> Cluster {
        Cluster::with(Options::new(nodes, n, r, w))
    }

    /// Starts what `options` say, and waits until all serve and know each other.
    pub(crate) fn with(options: Options) -> Cluster {
        for attempt in 1.. {
            let mut cluster = Cluster::prepare(&options);
            (1..=options.nodes).for_each(|node| cluster.spawn(node));
            match cluster.await_ready() {
                Ok(()) => {
                    cluster.await_settled();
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
                told: None,
                child: None,
            })
            .collect();
        let mut links = Vec::new();
        if options.are_links_cuttable {
            let mut free = ports[2 * count..].iter();
            for from in 0..count {
                for to in (0..count).filter(|&to| to != from) {
                    let port = *free.next().expect("a port for every pair");
                    let link = Link::open(local(port), local(nodes[to].peer_port));
                    links.push((from, to, link));
                }
            }
        }
        let dir = TempDir::with_prefix("kvorum-").expect("a directory for the nodes");
        let founders = options.nodes;
        Cluster { options: options.clone(), founders, nodes, links, dir, _permit: permit }
    }

    /// The members as node `i` (from 0) is told them: those with whom the cluster began, and itself.
    fn members(&self, i: usize) -> String {
        let peer_port = |to: usize| {
            let link = self.links.iter().find(|link| (link.0, link.1) == (i, to));
            link.map(|link| link.2.address.port())
        };
        let member = |(to, node): (usize, &Node)| {
            let now = (node.port, node.peer_port);
            let (port, own) = node.told.filter(|_| to != i).unwrap_or(now);
            format!("{}=127.0.0.1:{port}@{}", to + 1, peer_port(to).unwrap_or(own))
        };
        // Whoever joins names itself, too, unless the test is about one that does not.
        let is_told = |to: usize| to < self.founders || to == i && !self.options.is_told_founders;
        let told = self.nodes.iter().enumerate().filter(|(to, _)| is_told(*to));
        let members = told.map(member);
        members.chain(self.options.one_more.clone()).collect::<Vec<_>>().join(",")
    }

    /// The members as everybody should see them.
    pub(crate) fn roster(&self) -> Vec<(SocketAddr, SocketAddr)> {
        self.nodes.iter().map(|node| (local(node.port), local(node.peer_port))).collect()
    }

    /// The next node is one of the cluster from now on: its number. It is still to be launched.
    pub(crate) fn join(&mut self) -> usize {
        self.options.nodes += 1;
        self.options.nodes
    }

    /// A node that does not run gets another address for clients, and for peers if that `is_whole`. The others are told
    /// the old one, however often they start.
    pub(crate) fn relocate(&mut self, node: usize, is_whole: bool) {
        let node = &mut self.nodes[node - 1];
        assert!(node.child.is_none(), "it still runs");
        node.told.get_or_insert((node.port, node.peer_port));
        let ports = free_ports(2);
        node.port = ports[0];
        if is_whole {
            node.peer_port = ports[1];
        }
    }

    /// Nodes that start from now on are given these arguments, too.
    pub(crate) fn also(&mut self, args: &[&str]) {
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
            // Without root's right to pass by permissions.
            let caps = "--bounding-set=-dac_override,-dac_read_search";
            command = run_by("setpriv", caps, &command);
        }
        if let Some((at_first, at_most)) = self.options.files {
            command = run_by("prlimit", &format!("--nofile={at_first}:{at_most}"), &command);
        }
        command.arg("server").arg("--node-id").arg(node.to_string());
        command.arg("--port").arg(self.nodes[node - 1].port.to_string());
        command.arg("--peer-port").arg(self.nodes[node - 1].peer_port.to_string());
        command.arg("--members").arg(self.members(node - 1));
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

    /// Waits until every node has heard all others, has compared itself with them and is kept what
    /// it may miss: what befalls a node before that tells nothing of a cluster that runs.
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
                let told = client.say("KV.STATUS").map_err(|error| error.to_string())?.lines();
                let words: Vec<&str> = told.iter().map(|line| line.trim()).collect();
                let heard = |two: &&[&str]| two[0] == "\"counting\"" && two[1] == ":1";
                match words.windows(2).filter(heard).count() {
                    count if count == self.options.nodes => Ok(()),
                    count => Err(format!("n{node} has heard {count}")),
                }
            });
        }
    }

    /// Waits until `node` answers `PING` and finds its cluster in order.
    fn ready(&mut self, node: usize, within: Duration) -> Result<(), String> {
        let start = Instant::now();
        loop {
            let child =
                self.nodes[node - 1].child.as_mut().expect("only a running node is awaited");
            if let Some(status) = child.try_wait().expect("a child can be asked") {
                return Err(format!("node {node} exited ({status}): {}", self.log_end(node)));
            }
            let answer = self.health(node);
            if answer.as_deref().is_ok_and(|text| text.contains("cluster_state:ok")) {
                return Ok(());
            }
            if start.elapsed() > within {
                return Err(format!("node {node}: {answer:?}; {}", self.log_end(node)));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn health(&self, node: usize) -> std::io::Result<String> {
        let mut client = Client::connect_within(self.address(node), Duration::from_secs(2))?;
        if let Some(password) = &self.options.password {
            client.call(&["AUTH", password])?;
        }
        let pong = client.say("PING")?;
        if pong != Value::Simple("PONG".to_owned()) {
            return Ok(format!("PING: {pong:?}"));
        }
        Ok(client.say("CLUSTER INFO")?.text())
    }

    /// Waits until every node that runs is ready again.
    pub(crate) fn await_all(&mut self) {
        for node in 1..=self.options.nodes {
            if self.nodes[node - 1].child.is_some() {
                self.ready(node, READY_WITHIN).expect("the node becomes ready");
            }
        }
    }

    /// Where clients of `node` dial.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        local(self.nodes[node - 1].port)
    }

    /// Where peers of `node` dial.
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

    /// Tells the process something by a signal.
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

    /// Freezes the process: its sockets stay open and silent. The signal reaches one thread first, and the others work
    /// on until that one has run, so this waits for the last.
    pub(crate) fn stop(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(self.child(node))), options);
        let status = status.expect("a child of ours can be waited for");
        assert!(status.is_some_and(|status| status.stopped()), "node {node} has ended");
    }

    /// Lets a frozen process go on.
    pub(crate) fn resume(&mut self, node: usize) {
        self.signal(node, Signal::CONT);
    }

    /// Asks the process to end, and waits for it.
    pub(crate) fn terminate(&mut self, node: usize) -> ExitStatus {
        self.signal(node, Signal::TERM);
        self.await_end(node)
    }

    /// Waits for the end of a process that was asked to end.
    pub(crate) fn await_end(&mut self, node: usize) -> ExitStatus {
        let mut child = self.nodes[node - 1].child.take().expect("the node runs");
        let start = Instant::now();
        loop {
            if let Some(status) = child.try_wait().expect("a child can be asked") {
                return status;
            }
            if start.elapsed() > READY_WITHIN {
                let _ = child.kill();
                panic!("node {node} did not end when it was asked to; {}", self.log_end(node));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Starts a node again that ended, with its old directory and ports, and waits for it.
    pub(crate) fn restart(&mut self, node: usize) {
        self.launch(node);
        self.await_node(node);
    }

    /// Starts a node again that ended, and does not wait for it.
    pub(crate) fn launch(&mut self, node: usize) {
        assert!(self.nodes[node - 1].child.is_none(), "node {node} still runs");
        self.spawn(node);
    }

    /// Waits until a launched node is ready.
    pub(crate) fn await_node(&mut self, node: usize) {
        self.ready(node, READY_WITHIN)
            .unwrap_or_else(|what| panic!("node {node} did not come back: {what}"));
    }

    /// Starts a node again that ended, and waits until it has given up: its status, and what it
    /// said this time.
    pub(crate) fn launch_in_vain(&mut self, node: usize) -> (ExitStatus, String) {
        let said_before = fs::read(self.log(node)).map_or(0, |log| log.len());
        self.launch(node);
        let status = until("the node gives up", READY_WITHIN, || {
            let status = self.child(node).try_wait().expect("a child can be asked");
            status.ok_or_else(|| "it runs".to_owned())
        });
        self.nodes[node - 1].child = None;
        let log = fs::read(self.log(node)).unwrap_or_default();
        (status, String::from_utf8_lossy(&log[said_before..]).into_owned())
    }

    /// All that `node` has logged in all its lives.
    pub(crate) fn log_text(&self, node: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.log(node)).unwrap_or_default()).into_owned()
    }

    /// Another R and W for every start from now on, and more arguments, given as words.
    pub(crate) fn set_contract(&mut self, r: usize, w: usize, words: &str) {
        (self.options.r, self.options.w) = (r, w);
        self.set_args(words);
    }

    /// Another secret for every start from now on, and more arguments, given as words.
    pub(crate) fn set_secret(&mut self, secret: &str, words: &str) {
        self.options.secret = secret.to_owned();
        self.set_args(words);
    }

    /// Another password, or none, for every start and client from now on.
    pub(crate) fn set_password(&mut self, password: Option<&str>) {
        self.options.password = password.map(str::to_owned);
    }

    /// Another N for every start from now on.
    pub(crate) fn set_n(&mut self, n: usize) {
        self.options.n = n;
    }

    /// One more member, at ports where nobody is, for every start from now on.
    pub(crate) fn add_member(&mut self) {
        let ports = free_ports(2);
        self.options.one_more = Some(format!("9=127.0.0.1:{}@{}", ports[0], ports[1]));
    }

    /// Other arguments for every start from now on.
    pub(crate) fn set_words(&mut self, words: &[&str]) {
        self.options.args = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// Another layout for every start from now on.
    pub(crate) fn set_together(&mut self, is_together: bool) {
        self.options.is_together = is_together;
    }

    /// Restarts all nodes, one after the other, as an operator does.
    pub(crate) fn restart_each(&mut self) {
        for node in 1..=self.options.nodes {
            assert!(self.terminate(node).success(), "node {node} ends in order");
            self.restart(node);
            self.await_settled();
        }
    }

    /// Other arguments for every start from now on, given as words.
    pub(crate) fn set_args(&mut self, words: &str) {
        self.options = self.options.clone().args(words);
    }

    /// The command that would start `node` on its folder, but on other ports and in a cluster of
    /// its own.
    pub(crate) fn rival(&self, node: usize) -> Command {
        let ports = free_ports(2);
        let mut command = program();
        command.args(["server", "--node-id", "1", "--secret", SECRET]);
        command.arg("--port").arg(ports[0].to_string());
        command.arg("--peer-port").arg(ports[1].to_string());
        command.arg("--data-dir").arg(self.data_dir(node));
        command
    }

    /// Cuts every link between nodes of different sides; nodes that are named nowhere stay as
    /// they are.
    pub(crate) fn split(&self, one: &[usize], other: &[usize]) {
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

    /// Lets the links of `node` take no more than so many bytes a second each way.
    pub(crate) fn slow(&self, node: usize, rate: u64) {
        assert!(!self.links.is_empty(), "start the cluster with cuttable links");
        let its = self.links.iter().filter(|link| link.0 + 1 == node || link.1 + 1 == node);
        its.for_each(|link| link.2.slow(rate));
    }

    /// Mends every link.
    pub(crate) fn heal(&self) {
        self.links.iter().for_each(|link| link.2.heal());
    }

    /// Bytes of real memory that `node` holds now.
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

    /// The folder of `node`.
    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        let parent = self.options.folder.as_deref().unwrap_or(self.dir.path());
        parent.join(format!("node-{node}"))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}.log"))
    }

    fn log_end(&self, node: usize) -> String {
        let log = fs::read(self.log(node)).unwrap_or_default();
        let end = String::from_utf8_lossy(&log[log.len().saturating_sub(3_000)..]).into_owned();
        let text = String::from_utf8_lossy(&log);
        // What led to a panic is further above.
        let panic = text.find("panicked at").map(|at| text[at..].lines().take(40));
        let panic: String = panic.into_iter().flatten().map(|line| format!("{line}\n")).collect();
        format!("{panic}the end of its log:\n{end}")
    }

    /// The program with other arguments than `server`, told of the port of `node`: its status, and
    /// all that it printed.
    pub(crate) fn tool(&self, node: usize, args: &[&str]) -> (ExitStatus, String) {
        let mut command = program();
        command.args(args).arg("--port").arg(self.nodes[node - 1].port.to_string());
        let output = command.output().expect("the program starts");
        let printed = [output.stdout, output.stderr].concat();
        (output.status, String::from_utf8_lossy(&printed).into_owned())
    }

    /// What the stranger has logged.
    pub(crate) fn stranger_log(&self) -> String {
        fs::read_to_string(self.dir.path().join("stranger.log")).unwrap_or_default()
    }

    /// Runs a node of no cluster of ours beside these, for as long as the guard lives.
    pub(crate) fn stranger(&self, args: &[String]) -> Stranger {
        let log = File::create(self.dir.path().join("stranger.log")).expect("a log");
        let dir = self.dir.path().join("stranger");
        let mut command = program();
        command.arg("server").args(args).arg("--data-dir").arg(dir);
        command.stdin(Stdio::null()).stderr(log).stdout(Stdio::null());
        Stranger(command.spawn().expect("the program starts"))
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
                eprintln!("node {node}, {}", self.log_end(node));
            }
        }
    }
}

/// A process that belongs to no cluster; killed when dropped.
#[derive(Debug)]
pub(crate) struct Stranger(Child);

impl Drop for Stranger {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What the nodes of a test share.
pub(crate) const SECRET: &str = "a secret of the tests";

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// The program with other arguments than `server`: its status, and all that it printed.
pub(crate) fn tool(args: &[&str], folder: &Path) -> (ExitStatus, String) {
    output_of(program().args(args).arg(folder))
}

/// Runs a tool of the program that asks nodes: how it ended, and what it printed.
pub(crate) fn tool_at(args: &[&str]) -> (ExitStatus, String) {
    output_of(program().args(args))
}

fn output_of(command: &mut Command) -> (ExitStatus, String) {
    let output = command.output().expect("the program starts");
    let printed = [output.stdout, output.stderr].concat();
    (output.status, String::from_utf8_lossy(&printed).into_owned())
}

/// The same command, run by another program that changes what it may do.
fn run_by(program: &str, how: &str, command: &Command) -> Command {
    let mut other = Command::new(program);
    other.arg(how).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => other.env(name, value),
            None => other.env_remove(name),
        };
    }
    other
}

/// The program, without what the environment would have it do.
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

/// Ports that were free a moment ago. They lie below the range that the kernel hands out to
/// dialling sockets, or a restarted node might find its port taken by one.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    static NEXT: Mutex<u32> = Mutex::new(0);
    let mut next = NEXT.lock().expect("nobody panics with it");
    if *next == 0 {
        *next = std::process::id().wrapping_mul(7_919);
    }
    let mut held = Vec::new();
    while held.len() < count {
        *next = next.wrapping_add(1);
        let port = 11_000 + (*next % 20_000) as u16;
        held.extend(TcpListener::bind(local(port)));
    }
    held.iter().map(|held| held.local_addr().expect("it is bound").port()).collect()
}
