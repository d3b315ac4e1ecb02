//! A running `kvorum backup --follow` or `kvorum export --follow`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::importer::TIMEOUT;
use crate::support::cluster::Cluster;
use crate::support::hosts::program;
use crate::support::poll;

/// The tool's process, with a working directory that has its output. It is killed when dropped.
pub(crate) struct Follower {
    process: Child,
    dir: TempDir,
}

impl Follower {
    /// Starts it at node 1, and waits until it is in sync.
    pub(super) fn start(cluster: &Cluster, args: &[&str]) -> Follower {
        Follower::start_at(cluster.address(1).port(), args, "50ms")
    }

    pub(crate) fn start_at(port: u16, args: &[&str], every: &str) -> Follower {
        let dir = tempfile::tempdir().unwrap();
        let (file, mut command) = (File::create(dir.path().join("output")).unwrap(), program());
        command.args(args).args(["--follow", "--every", every, "--port", &port.to_string()]);
        command.current_dir(&dir).stdout(file.try_clone().unwrap()).stderr(file);
        let follower = Follower { process: command.spawn().unwrap(), dir };
        follower.await_output("in sync");
        follower
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.path("output")).unwrap()
    }

    /// A file in its working directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    pub(super) fn await_output(&self, text: &str) {
        poll::until(text, TIMEOUT, || {
            Some(self.output()).filter(|all| !all.contains(text)).map_or(Ok(()), Err)
        });
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits for its exit, which must be such and come with `text`. Returns its output.
    #[track_caller]
    pub(super) fn await_exit(mut self, is_success: bool, text: &str) -> String {
        let status = poll::until("the follower exits", TIMEOUT, || {
            self.process.try_wait().unwrap().ok_or_else(|| self.output())
        });
        let output = self.output();
        assert!(status.success() == is_success && output.contains(text), "{output}");
        output
    }

    /// Sends SIGTERM once it is in sync after its last break.
    #[track_caller]
    pub(super) fn stop(self, text: &str) -> String {
        poll::until("it is in sync", TIMEOUT, || match self.output() {
            all if all.rfind("in sync") > all.rfind("beginning") => Ok(()),
            all => Err(all),
        });
        self.signal(Signal::TERM);
        self.await_exit(true, text)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
