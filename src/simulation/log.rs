//! One log of all nodes and of the faults, in simulated time. `SIM_LOG` is its filter.

use std::cell::{OnceCell, RefCell};
use std::path::PathBuf;
use std::{env, fmt, fs, io};

use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;

use kvorum_runtime::simulator;

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static DIR: OnceCell<PathBuf> = const { OnceCell::new() };
}

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_time_and_node(out: &mut Writer<'_>) -> fmt::Result {
    write!(out, "{:10.6} n{}", simulator::elapsed().as_secs_f64(), simulator::machine().id)
}

/// Collects this thread's events until the guard is dropped. A panic saves them.
pub(super) fn capture() -> DefaultGuard {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if simulator::is_running() {
            print_path();
        }
    }));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(env::var("SIM_LOG").unwrap_or_else(|_| "info".to_owned()))
        .with_timer(write_time_and_node as fn(&mut Writer<'_>) -> fmt::Result)
        .with_ansi(false)
        .with_writer(|| LogWriter);
    tracing::subscriber::set_default(subscriber.finish())
}

/// What a machine has logged since the last [`clear`].
pub(super) fn lines_of(machine: usize) -> String {
    let name = format!("n{machine}");
    let is_own = |line: &&str| line.split_ascii_whitespace().nth(1) == Some(&name);
    LOG.with_borrow(|log| {
        String::from_utf8_lossy(log).split_inclusive('\n').filter(is_own).collect()
    })
}

pub(super) fn clear() {
    LOG.with_borrow_mut(Vec::clear);
}

/// Writes the log into a directory that outlives the simulation, and returns that.
pub(super) fn save() -> PathBuf {
    let create = || tempfile::TempDir::with_prefix("kvorum-sim-").expect("a directory").keep();
    let dir = DIR.with(|dir| dir.get_or_init(create).clone());
    LOG.with_borrow(|log| fs::write(dir.join("all.log"), log)).expect("a file");
    dir
}

pub(super) fn print_path() {
    eprintln!("log: {}", save().join("all.log").display());
}
