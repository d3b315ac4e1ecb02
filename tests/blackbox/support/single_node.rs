//! One node that gets only the arguments that a test names, for tests of listeners and settings.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use super::hosts::program;
use super::poll::until;

/// How long a node may take to start or stop, on a machine that is busy with tests.
pub(crate) const WITHIN: Duration = Duration::from_secs(30);

/// A `kvorum server` process; killed when dropped.
#[derive(Debug)]
pub(crate) struct SingleNode {
    child: Child,
    log: NamedTempFile,
}

impl SingleNode {
    /// Starts a node in the working directory `dir`, and waits until it serves. If it exits
    /// instead, the error is its log, followed by its exit status.
    pub(crate) fn start(dir: &Path, args: &[&str]) -> Result<SingleNode, String> {
        SingleNode::start_with_variables(dir, args, &[])
    }

    /// The same, with these environment variables.
    pub(crate) fn start_with_variables(
        dir: &Path,
        args: &[&str],
        variables: &[(&str, &str)],
    ) -> Result<SingleNode, String> {
        let log = NamedTempFile::new().expect("a log");
        let mut command = program();
        command.arg("server").args(args).current_dir(dir).stdin(Stdio::null());
        command.envs(variables.iter().copied());
        command.stderr(File::create(log.path()).expect("a log"));
        let mut node = SingleNode { child: command.spawn().expect("the program starts"), log };
        let is_serving = until("the node serves or exits", WITHIN, || {
            let has_exited = node.child.try_wait().expect("a child can be asked").is_some();
            match node.log_text() {
                _ if has_exited => Ok(false),
                log if log.contains("serves clients on") => Ok(true),
                log => Err(log),
            }
        });
        if is_serving {
            return Ok(node);
        }
        let status = node.child.wait().expect("it has exited");
        Err(format!("{}{status}", node.log_text()))
    }

    pub(crate) fn log_text(&self) -> String {
        fs::read_to_string(self.log.path()).expect("a log")
    }

    /// Stops the node with SIGTERM, and checks that it exits cleanly.
    pub(crate) fn terminate(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("it runs");
        let status = until("the node exits", WITHIN, || {
            self.child.try_wait().expect("a child can be asked").ok_or_else(|| "it runs".to_owned())
        });
        assert!(status.success(), "{}", self.log_text());
    }
}

impl Drop for SingleNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
