//! The code that a node runs takes time, tasks, threads, locks, sockets and files only from
//! `runtime`, `net` and the `Disk`, which a simulation can replace.

use crate::rules::contains_word;
use crate::source::{code_of, is_test_file, lines};

/// The files and directories that a simulated node runs, beyond the sans-I/O modules.
const SIMULATED: &[&str] =
    &["storage/", "peer/", "node/", "server/", "cli/serve.rs", "cli/join.rs", "cli/pre_join.rs"];

/// Other sources, and what replaces each.
const OTHER_SOURCES: &[(&str, &str)] = &[
    ("tokio::time", "runtime::time"),
    ("SystemTime", "runtime::time"),
    ("clock_gettime", "runtime::host"),
    ("std::process::id", "runtime::host"),
    ("tokio::signal", "runtime::host"),
    ("tokio::spawn", "runtime::task"),
    ("tokio::task", "runtime::task"),
    ("tokio::runtime", "runtime::task"),
    ("std::thread", "runtime::thread"),
    ("parking_lot", "runtime::lock"),
    ("std::sync::mpsc", "tokio::sync"),
    ("tokio::net", "net"),
    ("TcpStream", "net"),
    ("std::fs", "storage::log::disk"),
];

/// A file, a source that it may use, and why the simulation can do without replacing it.
const EXEMPTIONS: &[(&str, &str, &str)] = &[
    ("cli/serve.rs", "tokio::runtime", "it builds the runtime, outside of `serve`"),
    ("node/access/audit_log.rs", "std::fs", "the file is off by default"),
    ("node/access/audit_log.rs", "SystemTime", "the file is off by default"),
    ("server/fd_limit.rs", "std::fs", "simulated sockets need no descriptors"),
    ("storage/compaction/mod.rs", "std::thread", "it only asks whether the thread panics"),
    ("storage/load/inspect.rs", "std::fs", "only `kvorum log` runs it"),
    ("storage/load/mod.rs", "std::thread", "with one processor it replays on its own thread"),
    ("storage/load/mod.rs", "std::sync::mpsc", "it only stops the progress report"),
    ("storage/log/disk.rs", "std::fs", "it is the real disk"),
    ("storage/log/file_calls.rs", "std::fs", "it is the real disk"),
    ("storage/node_state/birth_stamp.rs", "std::fs", "a simulated machine has its own stamp"),
    ("storage/node_state/dir_lock.rs", "std::fs", "a simulated machine needs no lock"),
    ("storage/node_state/dir_lock.rs", "std::process::id", "a simulated machine needs no lock"),
];

/// All violations in the file at `path` below `src`.
pub(crate) fn violations(path: &str, text: &str) -> Vec<String> {
    if is_test_file(path) || !SIMULATED.iter().any(|prefix| path.starts_with(prefix)) {
        return Vec::new();
    }
    let (code, mut found) = (code_of(text), Vec::new());
    let lines = lines(&code);
    for (nth, line) in lines.iter().enumerate().filter(|(_, line)| !line.is_test) {
        let is_exempt = |name: &str| EXEMPTIONS.iter().any(|it| (it.0, it.1) == (path, name));
        let used = OTHER_SOURCES.iter().filter(|(name, _)| contains_word(line.code, name));
        let is_std_instant = line.code.contains("std::time") && contains_word(line.code, "Instant");
        let used = used.chain(is_std_instant.then_some(&("std::time::Instant", "runtime::time")));
        for (name, instead) in used.filter(|(name, _)| !is_exempt(name)) {
            found.push(format!("{path}:{}: use `{instead}`, not `{name}`", line.number));
        }
        let is_biased = || lines.get(nth + 1).is_some_and(|next| next.code.trim() == "biased;");
        if line.code.contains("select!") && !is_biased() {
            found.push(format!("{path}:{}: `select!` must be `biased`, not random", line.number));
        }
    }
    found
}

#[test]
fn other_sources_are_rejected_only_in_code_that_is_simulated() {
    for (code, advice) in [
        ("use std::time::{Duration, Instant};", "`runtime::time`"),
        ("tokio::spawn(work);", "`runtime::task`"),
        ("use parking_lot::Mutex;", "`runtime::lock`"),
        ("tokio::select! {\n    () = one => {}\n}", "`biased`"),
    ] {
        let found = violations("node/a.rs", code);
        assert!(found.len() == 1 && found[0].contains(advice), "{code}: {found:?}");
        assert_eq!(violations("transfer/a.rs", code), Vec::<String>::new());
    }
}
