//! What the fault test runs on here: the system's clock and threads, and real processes, each behind
//! a proxy. `src/simulation/platform` has the same interface.

mod proxy;
mod saved_dir;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
pub(crate) use std::thread;
pub(crate) use std::time::Instant;
use std::time::{Duration, SystemTime};

use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::harness::nodes::{Addresses, Launch};
use crate::harness::{WITHIN, eventually};
use crate::support::disk_delay::DiskDelay;
use crate::support::hosts::{free_ports, program};
use crate::support::machine::{self, Machine};
use crate::support::volume::Volume;

use proxy::{Network, Proxy};
pub(crate) use saved_dir::SavedDir;

/// How long `until` waits between two probes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The size of a disk that can be filled.
const VOLUME_MIB: usize = 256;

/// A direction between two nodes: from, to.
pub(crate) type Edge = (usize, usize);

/// What a cut does to connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cut {
    /// Bytes are held back and arrive after the heal, as when packets are dropped and TCP resends.
    Stall,
    /// Connections end and bytes in flight are lost, as behind a firewall that rejects.
    Reset,
}

#[derive(Debug)]
struct Host {
    at: Addresses,
    process: Option<(Child, Proxy)>,
    machine: Option<Machine>,
    volume: Option<Volume>,
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some((mut child, _)) = self.process.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The hosts of one cluster, and the network between them.
#[derive(Debug)]
pub(crate) struct Testbed {
    machine_library: Option<PathBuf>,
    has_volumes: bool,
    /// Whether keys are on disk whenever their vnode is not locked. Release builds ignore that.
    moves_keys_out: bool,
    network: Arc<Network>,
    hosts: BTreeMap<usize, Host>,
    dir: TempDir,
}

impl Testbed {
    pub(crate) fn new(launch: &Launch) -> Testbed {
        let dir = TempDir::with_prefix("kvorum-faults-").expect("a temporary directory");
        Testbed {
            machine_library: launch.uses_machines.then(|| machine::compile_library(dir.path())),
            has_volumes: launch.conditions.is_some(),
            moves_keys_out: launch.moves_keys_out(),
            // TCP's backoff would count against the time in which writes must resume.
            network: Arc::new(Network::new(launch.conditions.is_none() && !launch.uses_machines)),
            hosts: BTreeMap::new(),
            dir,
        }
    }

    pub(crate) fn add_host(&mut self, id: usize) -> Addresses {
        let ports = free_ports(3);
        let [clients, peer_listener, peers] =
            [0, 1, 2].map(|nth| (Ipv4Addr::LOCALHOST, ports[nth]).into());
        let at = Addresses { clients, peer_listener, peers };
        let dir = self.dir.path().join(format!("machine-{id}"));
        let machine = self.machine_library.as_ref().map(|library| Machine::new(library, dir));
        let volume = self.has_volumes.then(|| Volume::mount(VOLUME_MIB));
        self.hosts.insert(id, Host { at, process: None, machine, volume });
        at
    }

    pub(crate) fn remove_host(&mut self, id: usize) {
        self.hosts.remove(&id);
    }

    /// Whether the hosts' faults can reach the nodes that were started.
    pub(crate) fn check_hosts(&self) -> Result<(), String> {
        match self.hosts.values().flat_map(|host| &host.machine).all(Machine::has_hosted) {
            true => Ok(()),
            false => Err("the nodes ignore LD_PRELOAD".to_owned()),
        }
    }

    fn host(&mut self, id: usize) -> &mut Host {
        self.hosts.get_mut(&id).expect("a host of this cluster")
    }

    fn machine(&mut self, id: usize) -> &mut Machine {
        self.host(id).machine.as_mut().expect("the nodes run on machines")
    }

    pub(crate) fn set_cuts(&self, cuts: BTreeMap<Edge, Cut>) {
        self.network.set_cuts(cuts);
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.network.set_round_trip(round_trip);
    }

    /// Limits each connection between regions to `rate` bytes per second, or lifts that.
    pub(crate) fn set_wan_rate(&self, rate: Option<u64>) {
        self.network.set_wan_rate(rate);
    }

    /// Limits each connection between a host and the others to `rate` bytes per second, or lifts
    /// that.
    pub(crate) fn set_rate(&self, id: usize, rate: Option<u64>) {
        self.network.set_rate(id, rate);
    }

    /// Puts a host into a region, far from the hosts of other regions.
    pub(crate) fn set_region(&self, id: usize, region: usize) {
        self.network.set_region(id, region);
    }

    /// Runs `kvorum server` with `flags`, which are separated by spaces.
    pub(crate) fn start(
        &mut self,
        id: usize,
        flags: &str,
        old_program: Option<&Path>,
    ) -> Result<(), String> {
        let Host { at, machine, .. } = &self.hosts[&id];
        let mut command = old_program.map_or_else(program, Command::new);
        machine.iter().for_each(|machine| machine.host(&mut command));
        command.envs(self.moves_keys_out.then_some(("KVORUM_TEST_OVERFLOW", "1")));
        command.arg("server").args(flags.split_ascii_whitespace());
        command.arg("--data-dir").arg(self.data_dir(id));
        let log = self.append_to(&format!("node-{id}.log"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // A child that another thread is forking may hold the old listener for a moment.
        let open = || Proxy::open(&self.network, id, at.peers, at.peer_listener);
        let proxy = eventually("the proxy's port is free", WITHIN, || {
            open().map_err(|error| error.to_string())
        })?;
        self.host(id).process = Some((command.spawn().expect("the program starts"), proxy));
        Ok(())
    }

    pub(crate) fn signal(&mut self, id: usize, signal: Signal) {
        let (child, _) = self.host(id).process.as_ref().expect("the node runs");
        kill_process(Pid::from_child(child), signal).expect("a child can be signalled");
    }

    /// The status of a node that has exited, once.
    pub(crate) fn try_wait(&mut self, id: usize) -> Option<ExitStatus> {
        let process = &mut self.host(id).process;
        let status = process.as_mut()?.0.try_wait().expect("a child can be polled")?;
        *process = None;
        Some(status)
    }

    pub(crate) fn set_clock_offset_s(&mut self, id: usize, offset_s: i64) {
        self.machine(id).set_clock_offset_s(offset_s);
    }

    /// Slows down every sync, until the next power cut.
    pub(crate) fn set_sync_delay_ms(&mut self, id: usize, delay_ms: i64) {
        self.machine(id).set_sync_delay_ms(delay_ms);
    }

    pub(crate) fn set_disk_delay(&mut self, id: usize, delay: DiskDelay) {
        self.machine(id).set_disk_delay(delay);
    }

    /// Makes reads of parts of files fail with an I/O error, or ends that.
    pub(crate) fn set_reads_failing(&mut self, id: usize, are_failing: bool) {
        self.machine(id).set_reads_failing(are_failing);
    }

    /// Sets how long each lookup of a name takes, on the present hosts.
    pub(crate) fn set_lookup_time(&self, time: Duration) {
        self.hosts.values().flat_map(|host| &host.machine).for_each(|it| it.set_lookup_time(time));
    }

    /// Discards what a killed node had not synced, and returns how many bytes that was.
    pub(crate) fn cut_power(&mut self, id: usize, rng: &mut Rng) -> u64 {
        let data_dir = self.data_dir(id);
        self.machine(id).cut_power(&data_dir, rng)
    }

    pub(crate) fn set_disk_full(&self, id: usize, is_full: bool) {
        let volume = self.hosts[&id].volume.as_ref().expect("the nodes have disks of their own");
        if is_full { volume.fill() } else { volume.unfill() }
    }

    pub(crate) fn wipe(&self, id: usize) {
        fs::remove_dir_all(self.data_dir(id)).expect("the node had a data directory");
    }

    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        let disk = self.hosts[&id].volume.as_ref().map(Volume::path);
        disk.as_deref().unwrap_or(self.dir.path()).join(format!("node-{id}"))
    }

    /// The files in a data directory. A running node may remove any of them.
    pub(crate) fn files(&self, id: usize) -> Vec<PathBuf> {
        let (mut dirs, mut files) = (vec![self.data_dir(id)], Vec::new());
        while let Some(dir) = dirs.pop() {
            for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
            {
                if path.is_dir() { dirs.push(path) } else { files.push(path) }
            }
        }
        files
    }

    /// Flips a bit of a segment or key file, and says where.
    pub(crate) fn damage(&self, id: usize, rng: &mut Rng) -> String {
        let is_of_log =
            |path: &PathBuf| path.extension().is_some_and(|it| it == "seg" || it == "hint");
        let logs = Vec::from_iter(self.files(id).into_iter().filter(is_of_log));
        let flip = || {
            let path = rng.choice(logs)?;
            let file = File::options().read(true).write(true).open(&path).ok()?;
            let (at, mut byte) = (rng.u64(..).checked_rem(file.metadata().ok()?.len())?, [0]);
            file.read_exact_at(&mut byte, at).ok()?;
            file.write_all_at(&[byte[0] ^ 1 << rng.u8(..8)], at).ok()?;
            Some(format!("{} at {at}", path.display()))
        };
        flip().unwrap_or_else(|| "the file is gone or empty".to_owned())
    }

    /// The disk space of those files.
    pub(crate) fn allocated_bytes(&self, id: usize) -> u64 {
        self.files(id).into_iter().flat_map(fs::metadata).map(|file| file.blocks() * 512).sum()
    }

    fn append_to(&self, name: &str) -> File {
        let path = self.dir.path().join(name);
        File::options().create(true).append(true).open(path).expect("a log file")
    }

    pub(crate) fn log(&self, event: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis();
        let (minute, ms) = (now / 60_000, now % 60_000);
        let (hour, minute) = (minute / 60 % 24, minute % 60);
        let line = format!("{hour:02}:{minute:02}:{:02}.{:03} {event}", ms / 1_000, ms % 1_000);
        writeln!(self.append_to("schedule.log"), "{line}").expect("a log file");
    }

    /// Fails if a node has logged a panic.
    pub(crate) fn check_log(&self, id: usize) -> Result<(), String> {
        let log = fs::read(self.dir.path().join(format!("node-{id}.log"))).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let panic = log.find("panicked at").map(|at| log[at..].lines().take(2));
        panic.map_or(Ok(()), |lines| Err(format!("n{id} {}", Vec::from_iter(lines).join(" "))))
    }

    /// Keeps the logs and data directories, and returns where they are.
    pub(crate) fn keep(&mut self) -> PathBuf {
        for &id in self.hosts.keys().filter(|_| self.has_volumes) {
            // The node may remove files meanwhile.
            let _ =
                Command::new("cp").arg("-r").arg(self.data_dir(id)).arg(self.dir.path()).output();
        }
        self.dir.disable_cleanup(true);
        self.dir.path().to_owned()
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // Lets stalled relay threads exit.
        self.network.set_cuts(BTreeMap::new());
    }
}
