//! A running `kvorum backup --follow` or `kvorum export --follow`.

use std::fs;
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use super::importer::TIMEOUT;
use crate::support::cluster::Cluster;
use crate::support::hosts::program;
use crate::support::poll;

/// The tool's process, and its output. It is killed when dropped.
pub(super) struct Follower {
    process: Child,
    output: NamedTempFile,
}

impl Follower {
    /// Starts it at node 1, and waits until it is in sync.
    pub(super) fn start(cluster: &Cluster, args: &[&str]) -> Follower {
        let (output, port) = (NamedTempFile::new().unwrap(), cluster.address(1).port().to_string());
        let (file, mut command) = (output.reopen().unwrap(), program());
        command.args(args).args(["--follow", "--every", "50ms", "--port", &port]);
        let process = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        let follower = Follower { process, output };
        follower.await_output("in sync");
        follower
    }

    pub(super) fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    pub(super) fn await_output(&self, text: &str) {
        poll::until(text, TIMEOUT, || {
            Some(self.output()).filter(|all| !all.contains(text)).map_or(Ok(()), Err)
        });
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits for its exit, which must be such and come with `text`.
    #[track_caller]
    pub(super) fn await_exit(mut self, is_success: bool, text: &str) {
        let status = poll::until("the follower exits", TIMEOUT, || {
            self.process.try_wait().unwrap().ok_or_else(|| self.output())
        });
        assert!(
            status.success() == is_success && self.output().contains(text),
            "{}",
            self.output()
        );
    }

    /// Sends SIGTERM once it is in sync after its last break.
    #[track_caller]
    pub(super) fn stop(self, text: &str) {
        poll::until("it is in sync", TIMEOUT, || match self.output() {
            all if all.rfind("in sync") > all.rfind("beginning") => Ok(()),
            all => Err(all),
        });
        self.signal(Signal::TERM);
        self.await_exit(true, text);
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
