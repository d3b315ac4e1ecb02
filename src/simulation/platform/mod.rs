//! What the fault test runs on in a simulation. `tests/blackbox/platform` has the same interface,
//! and its documentation.

mod saved_dir;
pub(crate) mod thread;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::support::disk_delay::DiskDelay;
use kvorum_cli::serve::{ExitAction, serve};
use kvorum_config::descriptor::server_command;
use kvorum_config::settings::Settings;
use kvorum_config::source::SettingSources;
use kvorum_net::simulated::{self as network, address_of};
use kvorum_runtime::simulator::{self, Machine, ProcessId};
use kvorum_runtime::{error, info};
use kvorum_storage::log::disk::Disk;
use kvorum_storage::log::tests::sim_disk::SimDisk;
use kvorum_storage::store::overflow::eager_moves;

use super::harness::nodes::{Addresses, Launch, WAN_ROUND_TRIP};

thread_local! {
    /// The nodes that have only the capabilities of the previous release.
    pub(crate) static PREVIOUS_RELEASE_ON: RefCell<Vec<usize>> = RefCell::default();
}

pub(crate) type SavedDir = saved_dir::SavedDir;
pub(crate) type Cut = network::Cut;
pub(crate) type Edge = network::Edge;
pub(crate) type Instant = kvorum_runtime::time::Instant;

/// A probe costs as much as many simulated milliseconds.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// No machine has it, so a file that bypasses the simulated disk cannot be written.
const DATA_DIR: &str = "/proc/simulated/node";

/// How long a sync takes on a healthy disk, in microseconds.
const SYNC_TIME_US: std::ops::Range<u64> = 100..4_000;

#[derive(Clone, Copy)]
enum ProcessState {
    Down,
    Running(ProcessId),
    Exited(ExitStatus),
}

struct Host {
    machine: Rc<Machine>,
    disk: SimDisk,
    free_space: Cell<Option<u64>>,
    process: Cell<ProcessState>,
}

impl Host {
    fn start(self: &Rc<Host>, mut settings: Settings) {
        let host = self.clone();
        let process = simulator::start_process(self.machine.clone(), async move {
            let outcome = serve(&settings).await;
            let end = || host.end_process(ExitStatus::from_raw(i32::from(outcome.is_err()) << 8));
            match outcome {
                Ok(ExitAction::Restart(_)) => host.disk.keep_size_through(end),
                _ => end(),
            }
            match outcome {
                Ok(ExitAction::Stop) => {}
                Ok(ExitAction::Restart(changes)) => {
                    changes.apply(&mut settings).expect("they were valid");
                    host.start(settings);
                }
                Err(why) => error!("{} cannot serve: {why}", settings.node),
            }
        });
        self.process.set(ProcessState::Running(process));
    }

    fn end_process(&self, status: ExitStatus) {
        if let ProcessState::Running(process) = self.process.get() {
            process.kill();
            network::close_all(process);
            self.disk.process_kill();
            self.disk.set_space(self.free_space.get());
            self.process.set(ProcessState::Exited(status));
        }
    }

    fn reset_sync_time(&self) {
        self.disk.set_sync_time(Duration::from_micros(fastrand::u64(SYNC_TIME_US)));
    }
}

/// The hosts of one cluster. There is one network, and so one cluster, in a simulation.
pub(crate) struct Testbed {
    hosts: BTreeMap<usize, Rc<Host>>,
    /// Half of the clusters leave out TLS between nodes, which takes much of the time.
    encryption: &'static str,
}

impl std::fmt::Debug for Testbed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.hosts.keys()).finish()
    }
}

impl Default for Testbed {
    fn default() -> Testbed {
        let encryption = if fastrand::bool() { "off" } else { "require" };
        Testbed { hosts: BTreeMap::new(), encryption }
    }
}

impl Testbed {
    /// A quarter of the fault test's clusters have slow links.
    pub(crate) fn new(launch: &Launch) -> Testbed {
        if launch.regions == 0 && fastrand::u8(..4) == 0 {
            network::set_round_trip(Duration::from_millis(fastrand::u64(5..80)));
        }
        eager_moves::IS_ENABLED.set(eager_moves::IS_ENABLED.get() || launch.moves_keys_out());
        Testbed::default()
    }

    pub(crate) fn add_host(&mut self, id: usize) -> Addresses {
        let (machine, disk) = (Rc::new(Machine { id, ..Machine::default() }), SimDisk::default());
        machine.disk.replace(Some(Box::new(disk.clone())));
        machine.is_previous_release.set(PREVIOUS_RELEASE_ON.with_borrow(|it| it.contains(&id)));
        let process = Cell::new(ProcessState::Down);
        let host = Host { machine, disk, free_space: Cell::new(None), process };
        host.reset_sync_time();
        self.hosts.insert(id, Rc::new(host));
        let peers = address_of(id, 1);
        Addresses { clients: address_of(id, 0), peer_listener: peers, peers }
    }

    pub(crate) fn remove_host(&mut self, id: usize) {
        self.hosts.remove(&id).expect("a host").end_process(ExitStatus::default());
    }

    pub(crate) fn check_hosts(&self) -> Result<(), String> {
        Ok(())
    }

    pub(crate) fn set_cuts(&self, cuts: BTreeMap<Edge, Cut>) {
        network::set_cuts(cuts);
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        network::set_round_trip(round_trip);
    }

    pub(crate) fn set_wan_rate(&self, rate: Option<u64>) {
        network::set_wan(WAN_ROUND_TRIP, rate);
    }

    pub(crate) fn set_rate(&self, id: usize, rate: Option<u64>) {
        network::set_rate(id, rate.unwrap_or(0));
    }

    pub(crate) fn set_region(&self, id: usize, region: usize) {
        network::set_region(id, region);
        network::set_wan(WAN_ROUND_TRIP, None);
    }

    pub(crate) fn start(
        &mut self,
        id: usize,
        flags: &str,
        old_program: Option<&Path>,
    ) -> Result<(), String> {
        assert_eq!(old_program, None, "only this build can be simulated");
        self.start_with(id, flags.split_ascii_whitespace().map(str::to_owned).collect())
    }

    pub(crate) fn start_with(&mut self, id: usize, mut args: Vec<String>) -> Result<(), String> {
        // The default number of threads would depend on the real machine's processors.
        for (flag, value) in
            [("--threads", "2"), ("--data-dir", DATA_DIR), ("--peer-encryption", self.encryption)]
        {
            if !args.iter().any(|arg| arg == flag) {
                args.extend([flag, value].map(str::to_owned));
            }
        }
        let flags = server_command().no_binary_name(true).get_matches_from(args);
        let settings = SettingSources::gather(&flags, []).and_then(|all| Settings::read(&all));
        self.hosts[&id].start(settings.map_err(|why| why.to_string())?);
        Ok(())
    }

    pub(crate) fn signal(&mut self, id: usize, signal: Signal) {
        let host = &self.hosts[&id];
        let ProcessState::Running(process) = host.process.get() else { return };
        match signal {
            Signal::KILL => host.end_process(ExitStatus::from_raw(signal.as_raw())),
            Signal::TERM => process.stop_request().notify_one(),
            _ => process.set_paused(signal == Signal::STOP),
        }
    }

    pub(crate) fn try_wait(&mut self, id: usize) -> Option<ExitStatus> {
        let process = &self.hosts[&id].process;
        let ProcessState::Exited(status) = process.get() else { return None };
        process.set(ProcessState::Down);
        Some(status)
    }

    pub(crate) fn set_clock_offset_s(&self, id: usize, offset_s: i64) {
        self.hosts[&id].machine.clock_offset_s.set(offset_s);
    }

    pub(crate) fn set_sync_delay_ms(&self, id: usize, delay_ms: i64) {
        self.hosts[&id].disk.set_sync_time(Duration::from_millis(delay_ms.unsigned_abs()));
    }

    pub(crate) fn set_disk_delay(&self, id: usize, delay: DiskDelay) {
        self.hosts[&id].disk.set_delay(delay.calls, delay.ms);
    }

    pub(crate) fn set_reads_failing(&self, id: usize, are_failing: bool) {
        self.hosts[&id].disk.fail_reads(are_failing);
    }

    pub(crate) fn set_lookup_time(&self, time: Duration) {
        network::set_lookup_time(time);
    }

    /// Unlike the fault test's, it also tears writes and loses changes of directories. Half of the
    /// time only the volume has dropped out.
    pub(crate) fn cut_power(&mut self, id: usize, rng: &mut Rng) -> u64 {
        let host = &self.hosts[&id];
        let size = || -> usize {
            self.files(id)
                .iter()
                .flat_map(|path| host.disk.bytes(path))
                .map(|bytes| bytes.len())
                .sum()
        };
        let before = size();
        host.disk.power_cut(rng.u64(..));
        match rng.bool() {
            true => self.reboot(id),
            false => self.remount(id),
        }
        before.saturating_sub(size()) as u64
    }

    pub(crate) fn remount(&self, id: usize) {
        let host = &self.hosts[&id];
        host.machine.inode_mark.set(None);
        host.reset_sync_time();
    }

    pub(crate) fn reboot(&self, id: usize) {
        let host = &self.hosts[&id];
        host.machine.reboots.set(host.machine.reboots.get() + 1);
        host.reset_sync_time();
    }

    pub(crate) fn machine(&self, id: usize) -> Rc<Machine> {
        self.hosts[&id].machine.clone()
    }

    pub(crate) fn disk(&self, id: usize) -> &SimDisk {
        &self.hosts[&id].disk
    }

    pub(crate) fn set_disk_full(&self, id: usize, is_full: bool) {
        self.set_disk_space(id, is_full.then_some(0));
    }

    pub(crate) fn set_disk_space(&self, id: usize, free: Option<u64>) {
        self.hosts[&id].free_space.set(free);
        self.hosts[&id].disk.set_space(free);
    }

    pub(crate) fn wipe(&self, id: usize) {
        self.hosts[&id].disk.remove_dir(&self.data_dir(id)).expect("the node had a data directory");
    }

    pub(crate) fn data_dir(&self, _: usize) -> PathBuf {
        DATA_DIR.into()
    }

    pub(crate) fn files(&self, id: usize) -> Vec<PathBuf> {
        self.hosts[&id].disk.paths()
    }

    /// Unlike the fault test's, it also loses sectors, and reaches the page files.
    pub(crate) fn damage(&self, id: usize, rng: &mut Rng) -> String {
        let (disk, flips) = (&self.hosts[&id].disk, rng.bool());
        if rng.u8(..3) == 0 {
            let count = disk.damage_pages(flips, |bytes| vec![rng.usize(..bytes.len())]);
            return format!("{count} page files");
        }
        let is_of_log = |path: &PathBuf| {
            path.ends_with("checkpoint")
                || path.extension().is_some_and(|it| it == "seg" || it == "hint")
        };
        let logs = self.files(id).into_iter().filter(is_of_log);
        let logs = logs.filter_map(|path| Some((disk.bytes(&path)?.len() as u64, path)));
        let Some((len, path)) = rng.choice(Vec::from_iter(logs.filter(|it| it.0 > 0))) else {
            return "it has no log".to_owned();
        };
        let at = rng.u64(..len);
        match flips {
            true => disk.flip(&path, 8 * at + rng.u64(..8)),
            false => disk.lose_sector(&path, at),
        }
        format!("{} at {at} of {len}, flips: {flips}", path.display())
    }

    pub(crate) fn allocated_bytes(&self, id: usize) -> u64 {
        self.hosts[&id].disk.space(&self.data_dir(id)).expect("the disk is on").used
    }

    pub(crate) fn log(&self, event: &str) {
        info!("{event}");
    }

    /// A panic ends the simulation by itself.
    pub(crate) fn check_log(&self, _: usize) -> Result<(), String> {
        Ok(())
    }

    pub(crate) fn keep(&mut self) -> PathBuf {
        super::log::save()
    }
}
