//! Facts about the machine and the process, its output, and the signals that stop it.

use std::cell::Cell;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::signal::unix::{Signal, SignalKind, signal};

#[cfg(any(test, feature = "simulation"))]
use super::simulator;
use super::time::Instant;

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

/// Whether a simulation wants this node to have only the capabilities of the previous release.
pub fn simulates_previous_release() -> bool {
    if_simulated!(simulator::machine().is_previous_release.get());
    false
}

/// Whether an end-to-end test promises that no peer has failed so far, so that silence means only a busy
/// machine. It does while the file that `NO_FAULTS_FILE` names exists. Never in a release build.
pub fn is_free_of_faults() -> bool {
    if_simulated!(false);
    cfg!(feature = "simulation")
        && std::env::var_os("NO_FAULTS_FILE").is_some_and(|path| fs::metadata(path).is_ok())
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

/// For how much of the recent time this thread was ready to run, but had no CPU. It is 0 if the
/// system does not say.
pub fn cpu_wait_percent() -> u64 {
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(90);
    thread_local! {
        /// The time of the last sample, the total wait by then, and the moving average.
        static LAST: Cell<Option<(Instant, u64, u64)>> = const { Cell::new(None) };
    }
    if_simulated!(0);
    let (now, last) = (Instant::now(), LAST.get());
    if let Some((_, _, percent)) = last.filter(|(at, ..)| now.duration_since(*at) < SAMPLE_INTERVAL)
    {
        return percent;
    }
    let stats = read_proc("thread-self/schedstat");
    let wait_ns: u64 = stats.split(' ').nth(1).and_then(|ns| ns.parse().ok()).unwrap_or(0);
    let percent = last.map_or(0, |(at, before_ns, average)| {
        let elapsed_ns = now.duration_since(at).as_nanos() as u64;
        average.midpoint(wait_ns.saturating_sub(before_ns) * 100 / elapsed_ns)
    });
    LAST.set(Some((now, wait_ns, percent)));
    percent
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

/// A random number that depends on no clock, unlike those of `fastrand`.
///
/// # Errors
/// The system's random source is unavailable.
pub fn random_u64() -> io::Result<u64> {
    random_key().map(|key| u64::from_le_bytes(std::array::from_fn(|at| key[at])))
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

/// A process with any redirected stream is part of a script.
fn is_interactive() -> bool {
    if_simulated!(false);
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question on the terminal, and returns the answer without surrounding space. `None` in a
/// script, or at the end of the input.
pub fn ask(question: &str) -> Option<String> {
    let mut answer = is_interactive().then(String::new)?;
    let _ = write!(io::stderr(), "{question} ");
    let len = io::stdin().read_line(&mut answer).ok()?;
    (len > 0).then(|| answer.trim().to_owned())
}

/// Whether the answer to a question on the terminal is yes. A script is not asked, and says no.
pub fn ask_yes_no(question: &str) -> bool {
    let answer = ask(&format!("{question} [y/N]")).unwrap_or_default();
    ["y", "yes"].iter().any(|yes| answer.eq_ignore_ascii_case(yes))
}

/// The same, but a script goes on.
pub fn confirm(question: &str) -> bool {
    !is_interactive() || ask_yes_no(question)
}

/// Handlers for Ctrl-C and SIGTERM. Once they are installed, neither signal ends the process by
/// itself.
pub enum StopSignals {
    System {
        interrupt: Signal,
        terminate: Signal,
    },
    #[cfg(any(test, feature = "simulation"))]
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
            #[cfg(any(test, feature = "simulation"))]
            StopSignals::Simulated => simulator::current_process().stop_request().notified().await,
        }
        "received SIGTERM"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_outnumber_the_cores_wait_for_a_cpu() {
        let deadline = Instant::after(Duration::from_secs(10));
        let has_waited = || {
            while cpu_wait_percent() < 10 && Instant::now() < deadline {}
            cpu_wait_percent() >= 10
        };
        let any_has_waited = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..4 * cpu_count()).map(|_| scope.spawn(has_waited)));
            threads.into_iter().any(|thread| thread.join().unwrap())
        });
        assert_eq!(any_has_waited, !read_proc("thread-self/schedstat").is_empty());
    }
}
