//! Ends a tool on Ctrl-C or SIGTERM where the signal's default action does not do: process 1 of a
//! container has none, a partial file must be removed first, and a partial key completed.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::{fs, process, thread};

use tokio::signal::unix::{SignalKind, signal};

use kvorum_transfer::stop_request::StopRequest;
use kvorum_transfer::target::TargetCluster;

/// The files to remove on a signal; `None` before the handlers are installed.
static REMOVABLE: Mutex<Option<Vec<PathBuf>>> = Mutex::new(None);

/// See [`complete_key_on_signal`].
static PARTS_LOCK: OnceLock<Arc<Mutex<Option<String>>>> = OnceLock::new();

fn removable() -> MutexGuard<'static, Option<Vec<PathBuf>>> {
    REMOVABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs the handlers, and returns a function that waits for the next signal.
pub(super) fn listen_for_signals() -> io::Result<impl FnMut() -> SignalKind> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    Ok(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            }
        })
    })
}

/// Makes both signals end the process, with the exit code that a shell would report.
pub(super) fn exit_on_signal() -> io::Result<()> {
    handle_signals(Arc::default(), "")
}

/// The same, but the first one asks the tool to stop in good order, if it can, and prints `notice`.
/// No handler may be installed yet.
pub(super) fn stop_on_signal(notice: &'static str) -> io::Result<Arc<StopRequest>> {
    let stop = Arc::<StopRequest>::default();
    handle_signals(stop.clone(), notice).map(|()| stop)
}

fn handle_signals(stop: Arc<StopRequest>, notice: &'static str) -> io::Result<()> {
    let mut files = removable();
    if files.is_some() {
        return Ok(());
    }
    let mut next_signal = listen_for_signals()?;
    thread::Builder::new().name("signals".into()).spawn(move || {
        let mut kind = next_signal();
        if stop.request() {
            let _ = writeln!(io::stderr(), "\n{notice}; a second Ctrl-C interrupts that");
            kind = next_signal();
        }
        after_last_part(move || exit(kind));
        exit(next_signal());
    })?;
    *files = Some(Vec::new());
    Ok(())
}

fn exit(kind: SignalKind) {
    // It stays locked, so that no other file is created.
    let files = removable();
    files.iter().flatten().for_each(|file| _ = fs::remove_file(file));
    let _ = writeln!(io::stderr(), "\nkvorum: stopped by a signal before it was done");
    process::exit(128 + kind.as_raw_value());
}

/// Makes [`after_last_part`] wait for the keys that are written to `cluster`.
pub(super) fn complete_key_on_signal(cluster: &TargetCluster) {
    let _ = PARTS_LOCK.set(cluster.parts_lock.clone());
}

/// Runs `stop` on another thread, as soon as no key is partly written.
pub(super) fn after_last_part(stop: impl FnOnce() + Send + 'static) {
    thread::spawn(|| {
        let incomplete = PARTS_LOCK.get().map(|lock| {
            lock.try_lock().or_else(|_| {
                let text = "completing a large key first; another Ctrl-C leaves it incomplete";
                let _ = writeln!(io::stderr(), "\nkvorum: {text}");
                lock.lock()
            })
        });
        if let Some(Ok(incomplete)) = &incomplete
            && let Some(key) = &**incomplete
        {
            let _ = writeln!(io::stderr(), "kvorum: {key} may be incomplete; see `kvorum status`");
        }
        stop();
    });
}

/// Runs `create`, and from then on removes the file at `path` on a signal.
pub(super) fn create_removable<T>(
    path: &Path,
    create: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    exit_on_signal()?;
    let mut files = removable();
    create().inspect(|_| files.get_or_insert_default().push(path.to_owned()))
}
