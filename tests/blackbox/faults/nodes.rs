//! The processes of one run. Unlike `support::cluster` it can add and remove members without
//! bound, puts a proxy in front of each, can run each on a [`Machine`], and can mix two builds.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::client::{Client, Value};
use crate::support::cluster::{SECRET, free_ports, program};
use crate::support::divergence::{pairs, text};
use crate::support::machine::{self, Machine};
use crate::support::volume::Volume;

use super::conditions::{Conditions, Limits};
use super::proxy::{Network, Proxy};
use super::{WITHIN, eventually};

/// Few vnodes keep membership changes short.
const VNODES: i64 = 16;

/// The size of a disk that can be filled.
const VOLUME_MIB: usize = 256;

#[derive(Debug)]
struct Node {
    clients: SocketAddr,
    peers: SocketAddr,
    proxy: SocketAddr,
    /// The build that it runs, if not the one under test.
    old_program: Option<PathBuf>,
    process: Option<(Child, Proxy)>,
    machine: Option<Machine>,
    volume: Option<Volume>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some((mut child, _)) = self.process.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// How the nodes of a cluster are started.
#[derive(Debug, Default)]
pub(super) struct Launch {
    /// Number of initial members.
    pub(super) size: usize,
    /// Flags of every node, separated by spaces.
    pub(super) flags: String,
    /// The build that the initial members start on, if not the one under test.
    pub(super) old_program: Option<PathBuf>,
    /// Whether each node runs on a [`Machine`], which clock jumps and power cuts need.
    pub(super) uses_machines: bool,
    /// If there are any, each node also gets a disk of its own.
    pub(super) conditions: Option<Conditions>,
}

/// The members of a cluster, and nodes that are about to join it.
#[derive(Debug)]
pub(super) struct Nodes {
    launch: Launch,
    machine_library: Option<PathBuf>,
    /// Unsynced bytes that power cuts have discarded.
    pub(super) lost_bytes: u64,
    pub(super) network: Arc<Network>,
    nodes: BTreeMap<usize, Node>,
    last_id: usize,
    /// The `--members` value of the initial members.
    initial_members: String,
    dir: TempDir,
}

impl Nodes {
    pub(super) fn new(launch: Launch) -> Nodes {
        let dir = TempDir::with_prefix("kvorum-faults-").expect("a temporary directory");
        let (size, old_program) = (launch.size, launch.old_program.clone());
        let mut new = Nodes {
            machine_library: launch.uses_machines.then(|| machine::compile_library(dir.path())),
            launch,
            lost_bytes: 0,
            network: Arc::default(),
            nodes: BTreeMap::new(),
            last_id: 0,
            initial_members: String::new(),
            dir,
        };
        if let Some(conditions) = new.launch.conditions {
            new.launch.flags += &format!(" {}", conditions.flags());
            new.network.set_round_trip(conditions.round_trip);
        }
        let initial_members: Vec<usize> = (0..size).map(|_| new.reserve()).collect();
        new.initial_members =
            initial_members.iter().map(|&id| new.member(id)).collect::<Vec<_>>().join(",");
        new.nodes.values_mut().for_each(|node| node.old_program.clone_from(&old_program));
        new
    }

    pub(super) fn start(&mut self) -> Result<(), String> {
        self.ids().into_iter().try_for_each(|id| self.launch(id))?;
        self.await_ready()?;
        match self.nodes.values().flat_map(|node| &node.machine).all(Machine::has_hosted) {
            true => Ok(()),
            false => Err("the nodes ignore LD_PRELOAD".to_owned()),
        }
    }

    /// Gives a future member its id and addresses.
    pub(super) fn reserve(&mut self) -> usize {
        let ports = free_ports(3);
        let [clients, peers, proxy] = [0, 1, 2].map(|i| (Ipv4Addr::LOCALHOST, ports[i]).into());
        self.last_id += 1;
        let dir = self.dir.path().join(format!("machine-{}", self.last_id));
        let machine = self.machine_library.as_ref().map(|library| Machine::new(library, dir));
        let volume = self.launch.conditions.map(|_| Volume::mount(VOLUME_MIB));
        let node =
            Node { clients, peers, proxy, old_program: None, process: None, machine, volume };
        self.nodes.insert(self.last_id, node);
        self.last_id
    }

    pub(super) fn ids(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn client_addresses(&self) -> Vec<(usize, SocketAddr)> {
        self.nodes.iter().map(|(&id, node)| (id, node.clients)).collect()
    }

    /// A node as `--members` and `KV.CLUSTER` name it.
    pub(super) fn member(&self, id: usize) -> String {
        format!("{id}={}@{}", self.nodes[&id].clients, self.nodes[&id].proxy.port())
    }

    /// A node that still runs the old build.
    pub(super) fn next_to_upgrade(&self) -> Option<usize> {
        self.nodes.iter().find(|(_, node)| node.old_program.is_some()).map(|(&id, _)| id)
    }

    /// The node runs the build under test from its next start on.
    pub(super) fn upgrade(&mut self, id: usize) {
        self.node(id).old_program = None;
    }

    /// Whether the run began on an old build, and does not require encryption yet.
    pub(super) fn is_upgrading(&self) -> bool {
        self.launch.old_program.is_some()
    }

    /// Ends an upgrade: from now on, every node refuses plain links.
    pub(super) fn require_encryption(&mut self) -> Result<(), String> {
        for id in self.ids() {
            match &*self.info(id, "peers", "links_plain")? {
                "0" => self.request(id, "CONFIG SET peer-encryption require")?,
                count => return Err(format!("n{id} has {count} plain links after the upgrade")),
            };
        }
        self.launch.flags += " --peer-encryption require";
        self.launch.old_program = None;
        Ok(())
    }

    fn node(&mut self, id: usize) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node of this cluster")
    }

    pub(super) fn machine(&mut self, id: usize) -> &mut Machine {
        self.node(id).machine.as_mut().expect("the nodes run on machines")
    }

    pub(super) fn data_dir(&self, id: usize) -> PathBuf {
        let disk = self.nodes[&id].volume.as_ref().map(Volume::path);
        disk.as_deref().unwrap_or(self.dir.path()).join(format!("node-{id}"))
    }

    pub(super) fn volume(&self, id: usize) -> &Volume {
        self.nodes[&id].volume.as_ref().expect("the nodes have disks of their own")
    }

    pub(super) fn conditions(&self) -> Option<Conditions> {
        self.launch.conditions
    }

    pub(super) fn limits(&self) -> Limits {
        self.conditions().map_or(Limits::None, |conditions| conditions.limits)
    }

    pub(super) fn append_to(&self, name: &str) -> fs::File {
        let path = self.dir.path().join(name);
        OpenOptions::new().create(true).append(true).open(path).expect("a log file")
    }

    /// Records a step of the schedule next to the nodes' logs.
    pub(super) fn log(&self, event: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis();
        let (minute, ms) = (now / 60_000, now % 60_000);
        let (hour, minute) = (minute / 60 % 24, minute % 60);
        let line = format!("{hour:02}:{minute:02}:{:02}.{:03} {event}", ms / 1_000, ms % 1_000);
        writeln!(self.append_to("schedule.log"), "{line}").expect("a log file");
    }

    /// Starts a node without waiting for it. Nodes other than the initial members join.
    pub(super) fn launch(&mut self, id: usize) -> Result<(), String> {
        self.log(&format!("start n{id}"));
        let Node { clients, peers, proxy, old_program, machine, .. } = &self.nodes[&id];
        let mut command = old_program.as_ref().map_or_else(program, Command::new);
        machine.iter().for_each(|machine| machine.host(&mut command));
        let (port, peer_port, flags) = (clients.port(), peers.port(), &self.launch.flags);
        let flags = format!(
            "server --node-id {id} --port {port} --peer-port {peer_port} --vnodes {VNODES} {flags}"
        );
        command.args(flags.split_ascii_whitespace()).args(["--secret", SECRET]);
        command.arg("--data-dir").arg(self.data_dir(id));
        let others = self.nodes.iter().filter(|(other, _)| **other != id);
        let others: Vec<String> = others.map(|(_, node)| node.clients.to_string()).collect();
        if id <= self.launch.size {
            command.args(["--members", &self.initial_members]);
        } else {
            command.args(["--announce-peer", &proxy.to_string(), "--join", &others.join(",")]);
        }
        let log = self.append_to(&format!("node-{id}.log"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // A child that another thread is forking may hold the old listener for a moment.
        let open = || Proxy::open(&self.network, id, *proxy, *peers).map_err(|e| e.to_string());
        let proxy = eventually("the proxy's port is free", WITHIN, open)?;
        self.node(id).process = Some((command.spawn().expect("the program starts"), proxy));
        Ok(())
    }

    pub(super) fn signal(&mut self, id: usize, signal: Signal) {
        self.log(&format!("{signal:?} n{id}"));
        let (child, _) = self.node(id).process.as_ref().expect("the node runs");
        kill_process(Pid::from_child(child), signal).expect("a child can be signalled");
    }

    /// Stops a node with this signal and waits until it has exited.
    pub(super) fn stop(&mut self, id: usize, signal: Signal) -> Result<(), String> {
        self.signal(id, signal);
        let (child, _) = self.node(id).process.as_mut().expect("the node runs");
        let mut exit = || child.try_wait().expect("a child can be polled").ok_or("it runs".into());
        let status = eventually(&format!("n{id} exits"), WITHIN, &mut exit)?;
        self.node(id).process = None;
        match status.code() {
            None | Some(0) => Ok(()),
            Some(code) => Err(format!("n{id} exited with status {code}")),
        }
    }

    /// Deletes the data directory of a node that is down.
    pub(super) fn wipe(&self, id: usize) {
        self.log(&format!("wipe n{id}"));
        fs::remove_dir_all(self.data_dir(id)).expect("the node had a data directory");
    }

    /// Discards what a killed node had not synced.
    pub(super) fn cut_power(&mut self, id: usize, rng: &mut Rng) {
        let data_dir = self.data_dir(id);
        let lost = self.machine(id).cut_power(&data_dir, rng);
        self.log(&format!("power cut n{id}: {lost} bytes lost"));
        self.lost_bytes += lost;
    }

    /// A field of `INFO section`. It does not wait long, because the node may be paused.
    pub(super) fn info(&self, id: usize, section: &str, field: &str) -> Result<String, String> {
        let client = Client::connect_within(self.nodes[&id].clients, Duration::from_millis(500));
        let value = client.and_then(|mut client| client.info(section, field));
        value.map_err(|error| format!("n{id}: INFO {section}: {error}"))
    }

    /// A numeric field of `INFO section`.
    pub(super) fn number(&self, id: usize, section: &str, field: &str) -> Result<u64, String> {
        let value = self.connect(id)?.info(section, field).map_err(|error| error.to_string())?;
        value.parse().map_err(|_| format!("n{id}: {field} is {value:?}"))
    }

    pub(super) fn connect(&self, id: usize) -> Result<Client, String> {
        Client::connect(self.nodes[&id].clients).map_err(|error| format!("n{id}: {error}"))
    }

    /// The reply to a command, unless that is an error.
    pub(super) fn request(&self, id: usize, command: &str) -> Result<Value, String> {
        match self.connect(id)?.run(command) {
            Ok(Value::Error(error)) => Err(format!("n{id}: {command}: {error}")),
            reply => reply.map_err(|error| format!("n{id}: {command}: {error}")),
        }
    }

    /// The member that coordinates a key.
    pub(super) fn coordinator(&self, key: &str) -> Option<usize> {
        let reply = self.request(self.ids()[0], &format!("KV.EXPLAIN {key}")).ok()?;
        text(&pairs(&reply)["coordinator"]).strip_prefix('n')?.parse().ok()
    }

    /// Commits a change that ends `leaver`'s membership, and repeats that until it has taken
    /// effect: a request may be lost in the faults of the round.
    pub(super) fn await_removal(&mut self, leaver: usize, change: &str) -> Result<(), String> {
        let stays = *self.nodes.keys().find(|&&id| id != leaver).expect("another node");
        eventually(&format!("{change} ends"), WITHIN, || {
            let status = self.request(stays, "KV.CLUSTER STATUS")?.text();
            if !status.contains("change none") {
                return Err(status);
            }
            if !status.contains(&format!("\"n{leaver} ")) {
                return Ok(());
            }
            Err(format!("{:?}", self.request(stays, &format!("KV.CLUSTER COMMIT {change}"))))
        })?;
        self.log(&format!("n{leaver} has left"));
        self.nodes.remove(&leaver);
        Ok(())
    }

    pub(super) fn await_ready(&mut self) -> Result<(), String> {
        let is_ready = |nodes: &Nodes, id| nodes.request(id, "KV.READY").map(drop);
        self.await_state("all are ready", |all| {
            all.ids().into_iter().try_for_each(|id| is_ready(all, id))
        })
    }

    /// Waits until every node is a ready member and all replicas have converged. It reads no key,
    /// because read repair would hide a replica that has missed a write.
    pub(super) fn await_convergence(&mut self) -> Result<(), String> {
        self.await_state("the replicas have converged", Nodes::check_convergence)
    }

    /// Polls `check`, and fails at once if a node has exited.
    pub(super) fn await_state(
        &mut self,
        what: &str,
        check: impl Fn(&Nodes) -> Result<(), String>,
    ) -> Result<(), String> {
        let crash = eventually(what, WITHIN, || match self.crashed() {
            Some(crash) => Ok(Some(crash)),
            None => check(self).map(|()| None),
        })?;
        self.log(what);
        crash.map_or(Ok(()), Err)
    }

    fn crashed(&mut self) -> Option<String> {
        self.nodes.iter_mut().find_map(|(id, node)| {
            let status = node.process.as_mut()?.0.try_wait().expect("a child can be polled")?;
            Some(format!("n{id} has exited by itself: {status}"))
        })
    }

    /// Fails if a node has logged a panic, which need not end its process.
    pub(super) fn check_logs(&self) -> Result<(), String> {
        (1..=self.last_id).try_for_each(|id| {
            let log = fs::read(self.dir.path().join(format!("node-{id}.log"))).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let panic = log.find("panicked at").map(|at| log[at..].lines().take(2));
            panic.map_or(Ok(()), |lines| Err(format!("n{id} {}", Vec::from_iter(lines).join(" "))))
        })
    }

    /// Every node is ready, lists all nodes as members, and knows of no change in progress.
    pub(super) fn check_membership(&self) -> Result<(), String> {
        for id in self.ids() {
            self.request(id, "KV.READY")?;
            let status = self.request(id, "KV.CLUSTER STATUS")?.text();
            let is_listed = |id: &usize| status.contains(&format!("\"n{id} "));
            if !status.contains("change none") || !self.nodes.keys().all(is_listed) {
                return Err(format!("n{id}: {status}"));
            }
        }
        Ok(())
    }

    fn check_convergence(&self) -> Result<(), String> {
        self.check_membership()?;
        for id in self.ids() {
            let info = text(&self.request(id, "INFO everything")?);
            for field in ["vnodes_unsettled", "streams_with_gap", "hints_keys"] {
                let line = info.lines().find(|line| line.starts_with(&format!("{field}:")));
                if line != Some(&format!("{field}:0")) {
                    return Err(format!("n{id}: {field}: {line:?}"));
                }
            }
        }
        let found = pairs(&self.request(self.ids()[0], "KV.DIVERGENCE")?);
        let is_equal = found["vnodes-compared"] == Value::Integer(VNODES)
            && found["keys-differing"] == Value::Integer(0)
            && found["unreachable"] == Value::Array(vec![]);
        if is_equal { Ok(()) } else { Err(format!("{found:?}")) }
    }

    /// Keeps the logs and data directories, and returns where they are.
    pub(super) fn keep(&mut self) -> PathBuf {
        for id in self.ids() {
            let info =
                self.request(id, "INFO everything").map_or_else(|why| why, |info| text(&info));
            fs::write(self.dir.path().join(format!("node-{id}.info")), info).expect("a file");
            if self.nodes[&id].volume.is_some() {
                // The node may remove files meanwhile.
                let _ = Command::new("cp")
                    .arg("-r")
                    .arg(self.data_dir(id))
                    .arg(self.dir.path())
                    .output();
            }
        }
        self.dir.disable_cleanup(true);
        self.dir.path().to_owned()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // Lets stalled relay threads exit.
        self.network.heal();
        self.network.set_absent(None);
    }
}
