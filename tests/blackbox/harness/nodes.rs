//! The nodes of one run. Unlike `support::cluster` it can add and remove members without bound, cut
//! any links between them, and mix two builds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::platform::{Cut, Edge, Testbed};
use crate::support::client::{Client, Value, pairs, text};
use crate::support::env::env_or;

use super::conditions::{Conditions, Limits};
use super::{WITHIN, eventually};

/// Few vnodes keep membership changes short.
const VNODES: i64 = 16;

/// The round trip between two regions.
pub(crate) const WAN_ROUND_TRIP: Duration = Duration::from_millis(60);

const SECRET: &str = "a-secret-of-the-fault-test";

/// The addresses of one host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Addresses {
    pub(crate) clients: SocketAddr,
    /// Where its node listens for peers, and where they connect to reach it.
    pub(crate) peer_listener: SocketAddr,
    pub(crate) peers: SocketAddr,
}

#[derive(Debug)]
struct Node {
    at: Addresses,
    region: Option<usize>,
    /// The build that it runs, if not the one under test.
    old_program: Option<PathBuf>,
    /// Flags that replace those of the same name that all nodes have.
    own_flags: String,
}

/// How the nodes of a cluster are started.
#[derive(Debug, Default)]
pub(crate) struct Launch {
    /// Number of initial members.
    pub(crate) size: usize,
    /// Number of regions that share them equally; 0 for a cluster without regions.
    pub(crate) regions: usize,
    /// Flags of every node, separated by spaces.
    pub(crate) flags: String,
    /// Decides how many threads each node has, and whether keys move to disk.
    pub(crate) threads_seed: u64,
    /// The build that the initial members start on, if not the one under test.
    pub(crate) old_program: Option<PathBuf>,
    /// Whether the hosts' clocks can jump, and their power can fail.
    pub(crate) uses_machines: bool,
    /// Whether the nodes know each other by name.
    pub(crate) uses_names: bool,
    /// Whether `flags` set a memory limit, which alone is to move keys to disk.
    pub(crate) has_memory_limit: bool,
    /// If there are any, each node also gets a disk of its own.
    pub(crate) conditions: Option<Conditions>,
}

impl Launch {
    /// Whether all keys move to disk at once. Under limits, the memory decides that.
    pub(crate) fn moves_keys_out(&self) -> bool {
        let has_limits = self.conditions.is_some() || self.has_memory_limit;
        !has_limits && Rng::with_seed(!self.threads_seed).u8(..3) == 0
    }

    /// The number of threads of a node. In the layout `spread` it also decides the number of lanes,
    /// which is all that it changes in the simulation.
    fn threads_of(&self, id: usize) -> u64 {
        let mut rng = Rng::with_seed(self.threads_seed ^ (id as u64) << 48);
        env_or("FAULT_THREADS", rng.u64(1..=8))
    }
}

/// The members of a cluster, and nodes that are about to join it.
#[derive(Debug)]
pub(crate) struct Nodes {
    launch: Launch,
    pub(crate) testbed: Testbed,
    /// Unsynced bytes that power cuts have discarded.
    pub(crate) lost_bytes: u64,
    cuts: BTreeMap<Edge, Cut>,
    /// A node that stays cut off when the other cuts heal.
    absent: Option<(usize, Cut)>,
    nodes: BTreeMap<usize, Node>,
    last_id: usize,
    /// The `--members` value of the initial members.
    initial_members: String,
}

impl Nodes {
    pub(crate) fn new(launch: Launch) -> Nodes {
        let (size, old_program) = (launch.size, launch.old_program.clone());
        let mut new = Nodes {
            testbed: Testbed::new(&launch),
            launch,
            lost_bytes: 0,
            cuts: BTreeMap::new(),
            absent: None,
            nodes: BTreeMap::new(),
            last_id: 0,
            initial_members: String::new(),
        };
        if let Some(conditions) = new.launch.conditions {
            new.launch.flags += &format!(" {}", conditions.flags());
            new.testbed.set_round_trip(conditions.round_trip);
        }
        let initial_members: Vec<usize> = (0..size).map(|_| new.reserve()).collect();
        new.initial_members =
            initial_members.iter().map(|&id| new.member(id)).collect::<Vec<_>>().join(",");
        new.nodes.values_mut().for_each(|node| node.old_program.clone_from(&old_program));
        new
    }

    pub(crate) fn start(&mut self) -> Result<(), String> {
        self.ids().into_iter().try_for_each(|id| self.launch(id))?;
        self.await_ready()?;
        self.testbed.check_hosts()
    }

    /// Gives a future member its id and addresses, and a place in the smallest region.
    pub(crate) fn reserve(&mut self) -> usize {
        self.last_id += 1;
        let at = self.testbed.add_host(self.last_id);
        let node = Node { at, region: None, old_program: None, own_flags: String::new() };
        self.nodes.insert(self.last_id, node);
        let smallest =
            (0..self.launch.regions).min_by_key(|&region| self.ids_in(Some(region)).len());
        self.set_region(self.last_id, smallest);
        self.last_id
    }

    fn set_region(&mut self, id: usize, region: Option<usize>) {
        self.node(id).region = region;
        region.into_iter().for_each(|region| self.testbed.set_region(id, region));
    }

    /// Puts a future member into the region of another node.
    pub(crate) fn place_beside(&mut self, id: usize, other: usize) {
        self.set_region(id, self.nodes[&other].region);
    }

    fn ids_in(&self, region: Option<usize>) -> Vec<usize> {
        self.nodes.iter().filter(|(_, node)| node.region == region).map(|(&id, _)| id).collect()
    }

    pub(crate) fn region_count(&self) -> usize {
        self.launch.regions.max(1)
    }

    /// The nodes in the region of this one. Without regions, that is all.
    pub(crate) fn region_of(&self, id: usize) -> Vec<usize> {
        self.ids_in(self.nodes[&id].region)
    }

    pub(crate) fn ids(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn client_addresses(&self) -> Vec<(usize, SocketAddr)> {
        self.nodes.iter().map(|(&id, node)| (id, node.at.clients)).collect()
    }

    /// A node as `--members` and `KV.CLUSTER` name it.
    pub(crate) fn member(&self, id: usize) -> String {
        let Node { at, region, .. } = &self.nodes[&id];
        let region = region.map_or(String::new(), |region| format!(";region=r{region}"));
        // A node that joins announces its address.
        let clients =
            if id <= self.launch.size { self.endpoint(at.clients) } else { at.clients.to_string() };
        format!("{id}={clients}@{}{region}", at.peers.port())
    }

    fn endpoint(&self, at: SocketAddr) -> String {
        if self.launch.uses_names { format!("localhost:{}", at.port()) } else { at.to_string() }
    }

    /// A node that still runs the old build.
    pub(crate) fn next_to_upgrade(&self) -> Option<usize> {
        self.nodes.iter().find(|(_, node)| node.old_program.is_some()).map(|(&id, _)| id)
    }

    /// The node runs the build under test from its next start on.
    pub(crate) fn upgrade(&mut self, id: usize) {
        self.node(id).old_program = None;
    }

    /// Whether the run began on an old build, and does not require encryption yet.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.launch.old_program.is_some()
    }

    /// Ends an upgrade: from now on, every node refuses plain links.
    pub(crate) fn require_encryption(&mut self) -> Result<(), String> {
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

    /// Cuts these directions until the next [`Nodes::heal`].
    pub(crate) fn cut(&mut self, edges: &BTreeSet<Edge>, how: Cut) {
        self.cuts.extend(edges.iter().map(|&edge| (edge, how)));
        self.apply_cuts();
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.apply_cuts();
    }

    /// Cuts a node off from all others, or ends that.
    pub(crate) fn set_absent(&mut self, absent: Option<(usize, Cut)>) {
        self.absent = absent;
        self.apply_cuts();
    }

    fn apply_cuts(&self) {
        let mut cuts = self.cuts.clone();
        if let Some((absent, how)) = self.absent {
            cuts.extend(
                self.ids().iter().flat_map(|&id| [((absent, id), how), ((id, absent), how)]),
            );
        }
        self.testbed.set_cuts(cuts);
    }

    pub(crate) fn conditions(&self) -> Option<Conditions> {
        self.launch.conditions
    }

    pub(crate) fn limits(&self) -> Limits {
        self.conditions().map_or(Limits::None, |conditions| conditions.limits)
    }

    /// Records a step of the schedule next to the nodes' logs.
    pub(crate) fn log(&self, event: &str) {
        self.testbed.log(event);
    }

    /// Gives one node other settings from its next start on. Each flag has a value.
    pub(crate) fn set_own_flags(&mut self, id: usize, flags: &str) {
        self.log(&format!("n{id} gets the flags \"{flags}\""));
        flags.clone_into(&mut self.node(id).own_flags);
    }

    /// Starts a node without waiting for it. Nodes other than the initial members join.
    pub(crate) fn launch(&mut self, id: usize) -> Result<(), String> {
        let threads = self.launch.threads_of(id);
        self.log(&format!("start n{id} with {threads} threads"));
        let Node { at, region, old_program, own_flags } = &self.nodes[&id];
        let region = region.map_or(String::new(), |region| format!("--region r{region}"));
        let others = self.nodes.iter().filter(|(other, _)| **other != id);
        let others: Vec<String> = others.map(|(_, node)| self.endpoint(node.at.clients)).collect();
        let membership = match id <= self.launch.size {
            true => format!("--members {}", self.initial_members),
            false => format!("--announce-peer {} --join {}", at.peers, others.join(",")),
        };
        let (port, peer_port) = (at.clients.port(), at.peer_listener.port());
        let flags = format!(
            "--node-id {id} --port {port} --peer-port {peer_port} --vnodes {VNODES} \
             --threads {threads} --secret {SECRET} {membership} {region} {}",
            self.launch.flags
        );
        self.testbed.start(id, &override_flags(&flags, own_flags), old_program.as_deref())
    }

    pub(crate) fn signal(&mut self, id: usize, signal: Signal) {
        self.log(&format!("{signal:?} n{id}"));
        self.testbed.signal(id, signal);
    }

    /// Stops a node with this signal and waits until it has exited.
    pub(crate) fn stop(&mut self, id: usize, signal: Signal) -> Result<(), String> {
        self.signal(id, signal);
        let exit = || self.testbed.try_wait(id).ok_or("it runs".into());
        match eventually(&format!("n{id} exits"), WITHIN, exit)?.code() {
            None | Some(0) => Ok(()),
            Some(code) => Err(format!("n{id} exited with status {code}")),
        }
    }

    /// Deletes the data directory of a node that is down.
    pub(crate) fn wipe(&self, id: usize) {
        self.log(&format!("wipe n{id}"));
        self.testbed.wipe(id);
    }

    /// Discards what a killed node had not synced.
    pub(crate) fn cut_power(&mut self, id: usize, rng: &mut Rng) {
        let lost = self.testbed.cut_power(id, rng);
        self.log(&format!("power cut n{id}: {lost} bytes lost"));
        self.lost_bytes += lost;
    }

    /// A field of `INFO section`. It does not wait long, because the node may be paused.
    pub(crate) fn info(&self, id: usize, section: &str, field: &str) -> Result<String, String> {
        let client = Client::connect_within(self.nodes[&id].at.clients, Duration::from_millis(500));
        let value = client.and_then(|mut client| client.info(section, field));
        value.map_err(|error| format!("n{id}: INFO {section}: {error}"))
    }

    /// A numeric field of `INFO section`.
    pub(crate) fn number(&self, id: usize, section: &str, field: &str) -> Result<u64, String> {
        let value = self.connect(id)?.info(section, field).map_err(|error| error.to_string())?;
        value.parse().map_err(|_| format!("n{id}: {field} is {value:?}"))
    }

    pub(crate) fn connect(&self, id: usize) -> Result<Client, String> {
        Client::connect(self.nodes[&id].at.clients).map_err(|error| format!("n{id}: {error}"))
    }

    /// The reply to a command, unless that is an error.
    pub(crate) fn request(&self, id: usize, command: &str) -> Result<Value, String> {
        match self.connect(id)?.run(command) {
            Ok(Value::Error(error)) => Err(format!("n{id}: {command}: {error}")),
            reply => reply.map_err(|error| format!("n{id}: {command}: {error}")),
        }
    }

    /// The member that coordinates a key.
    pub(crate) fn coordinator(&self, key: &str) -> Option<usize> {
        let reply = self.request(self.ids()[0], &format!("KV.EXPLAIN {key}")).ok()?;
        text(&pairs(&reply)["coordinator"]).strip_prefix('n')?.parse().ok()
    }

    /// Commits a change that ends `leaver`'s membership, and repeats that until it has taken
    /// effect: a request may be lost in the faults of the round.
    pub(crate) fn await_removal(&mut self, leaver: usize, change: &str) -> Result<(), String> {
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
        self.testbed.remove_host(leaver);
        Ok(())
    }

    pub(crate) fn await_ready(&mut self) -> Result<(), String> {
        let is_ready = |nodes: &Nodes, id| nodes.request(id, "KV.READY").map(drop);
        self.await_state("all are ready", |all| {
            all.ids().into_iter().try_for_each(|id| is_ready(all, id))
        })
    }

    /// Waits until every node is a ready member and all replicas have converged. It reads no key,
    /// because read repair would hide a replica that has missed a write.
    pub(crate) fn await_convergence(&mut self) -> Result<(), String> {
        self.await_state("the replicas have converged", Nodes::check_convergence)
    }

    /// Polls `check`, and fails at once if a node has exited.
    pub(crate) fn await_state(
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
        self.ids().into_iter().find_map(|id| {
            Some(format!("n{id} has exited by itself: {}", self.testbed.try_wait(id)?))
        })
    }

    /// Fails if a node has logged a panic, which need not end its process.
    pub(crate) fn check_logs(&self) -> Result<(), String> {
        (1..=self.last_id).try_for_each(|id| self.testbed.check_log(id))
    }

    /// Every node is ready, lists all nodes as members, and knows of no change in progress.
    pub(crate) fn check_membership(&self) -> Result<(), String> {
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
            // A stream from another region unsettles no vnode, and may deliver between two comparisons.
            let lags = |line: &&str| line.starts_with("member_") && !line.contains(",lag=0,");
            if let Some(line) = info.lines().find(lags).filter(|_| self.launch.regions > 0) {
                return Err(format!("n{id}: {line}"));
            }
        }
        let found = pairs(&self.request(self.ids()[0], "KV.DIVERGENCE")?);
        let is_equal = found["vnodes-compared"] == Value::Integer(VNODES)
            && found["keys-differing"] == Value::Integer(0)
            && found["unreachable"] == Value::Array(vec![]);
        if is_equal { Ok(()) } else { Err(format!("{found:?}")) }
    }

    /// Keeps the logs, the data directories and these named texts, and returns where they are.
    pub(crate) fn keep(&mut self, mut texts: Vec<(String, String)>) -> PathBuf {
        for id in self.ids() {
            let info =
                self.request(id, "INFO everything").map_or_else(|why| why, |info| text(&info));
            texts.push((format!("node-{id}.info"), info));
        }
        let dir = self.testbed.keep();
        texts.iter().for_each(|(name, text)| std::fs::write(dir.join(name), text).expect("a file"));
        dir
    }
}

/// `common` and `own`, without the flags of `common` that `own` has too.
fn override_flags(common: &str, own: &str) -> String {
    let is_own =
        |flag: &str| own.contains(&format!("--{} ", flag.split(' ').next().unwrap_or(flag)));
    let kept = Vec::from_iter(common.split("--").filter(|flag| !is_own(flag)));
    format!("{} {own}", kept.join("--"))
}
