//! Replaces a node's process by a new run of the same program, with the same settings.

use std::env;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use kvorum_config::environment::RUNTIME_CHANGES;
use kvorum_config::runtime_changes::RuntimeChanges;
use kvorum_config::settings::Settings;

/// The running program, even after its file has been replaced.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Returns only on failure.
pub(super) fn exec_self(changes: &RuntimeChanges) -> io::Error {
    // The path gives the process its name, so it is preferred.
    let program = env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| OWN_PROGRAM.into()));
    let mut args = env::args_os();
    command.arg0(args.next().unwrap_or_default()).args(args);
    command.env(RUNTIME_CHANGES, changes.encode()).exec()
}

/// Applies the changes that [`exec_self`] has passed to this process, if any.
pub(super) fn resume(settings: &mut Settings) -> io::Result<()> {
    let Ok(text) = env::var(RUNTIME_CHANGES) else { return Ok(()) };
    let changes = RuntimeChanges::decode(&text).ok_or(RUNTIME_CHANGES);
    let applied = changes.and_then(|changes| changes.apply(settings));
    applied.map_err(|name| io::Error::other(format!("{name} is invalid after the restart")))
}
