//! Facts about the machine and the process, its output, and the signals that stop it.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::signal::unix::{Signal, SignalKind, signal};

#[cfg(test)]
use super::simulator;

/// A file below `/proc`; empty if the system has none.
pub fn read_proc(name: &str) -> String {
    if_simulated!(String::new());
    fs::read_to_string(format!("/proc/{name}")).unwrap_or_default()
}

/// What tells this boot of the machine from all others; empty if the system does not say.
pub fn boot_id() -> String {
    if_simulated!(simulator::machine().boot_id());
    read_proc("sys/kernel/random/boot_id").trim().to_owned()
}

pub fn process_id() -> u32 {
    if_simulated!(simulator::current_process().0);
    std::process::id()
}

/// How many threads of this process can run at once.
pub fn cpu_count() -> usize {
    if_simulated!(1);
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The CPU time that this process has used.
pub fn process_cpu_time() -> Duration {
    if_simulated!(Duration::ZERO);
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// The CPU time that this thread has used.
pub fn thread_cpu_time() -> Duration {
    if_simulated!(Duration::ZERO);
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// A key that nobody can guess.
///
/// # Errors
/// The system's random source is unavailable.
pub fn random_key() -> io::Result<[u8; 32]> {
    if_simulated!(Ok(std::array::from_fn(|_| fastrand::u8(..))));
    let mut key = [0; 32];
    File::open("/dev/urandom")?.read_exact(&mut key).map(|()| key)
}

/// Writes a line to standard output.
///
/// # Errors
/// It is closed, as behind `| head`.
pub fn print_line(line: impl Display) -> io::Result<()> {
    if_simulated!(writeln!(simulator::machine().output.borrow_mut(), "{line}"));
    writeln!(io::stdout(), "{line}")
}

/// Writes a line to standard error, unless that is closed.
pub fn print_error(line: impl Display) {
    if_simulated!(drop(print_line(line)));
    let _ = writeln!(io::stderr(), "{line}");
}

/// Handlers for Ctrl-C and SIGTERM. Once they are installed, neither signal ends the process by
/// itself.
pub enum StopSignals {
    System {
        interrupt: Signal,
        terminate: Signal,
    },
    #[cfg(test)]
    Simulated,
}

impl StopSignals {
    /// Also ignores SIGHUP, which closing terminals and log rotation send.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub fn listen() -> io::Result<StopSignals> {
        if_simulated!(Ok(StopSignals::Simulated));
        drop(signal(SignalKind::hangup())?);
        let (interrupt, terminate) = (SignalKind::interrupt(), SignalKind::terminate());
        Ok(StopSignals::System { interrupt: signal(interrupt)?, terminate: signal(terminate)? })
    }

    /// Waits for a signal and describes it.
    pub async fn recv(&mut self) -> &'static str {
        match self {
            StopSignals::System { interrupt, terminate } => tokio::select! {
                biased;
                _ = interrupt.recv() => return "interrupted",
                _ = terminate.recv() => {}
            },
            #[cfg(test)]
            StopSignals::Simulated => simulator::current_process().stop_request().notified().await,
        }
        "received SIGTERM"
    }
}
