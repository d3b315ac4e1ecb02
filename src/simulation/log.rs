//! One log of all nodes and of the faults, in simulated time. `SIM_LOG` is its filter.

use std::cell::RefCell;
use std::path::PathBuf;
use std::{env, fmt, fs, io};

use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;

use crate::runtime::simulator;

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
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

/// Collects this thread's events until the guard is dropped.
pub(super) fn capture() -> DefaultGuard {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(env::var("SIM_LOG").unwrap_or_else(|_| "info".to_owned()))
        .with_timer(write_time_and_node as fn(&mut Writer<'_>) -> fmt::Result)
        .with_ansi(false)
        .with_writer(|| LogWriter);
    tracing::subscriber::set_default(subscriber.finish())
}

/// Writes the log into a new directory, and returns that.
pub(super) fn save() -> PathBuf {
    let dir = tempfile::TempDir::with_prefix("kvorum-sim-").expect("a directory").keep();
    LOG.with_borrow(|log| fs::write(dir.join("all.log"), log)).expect("a file");
    dir
}
