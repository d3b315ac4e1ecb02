//! A running `kvorum import --follow`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::hosts::program;
use crate::support::poll;
use crate::support::redis::Redis;

pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// The importer's process, with a directory for its spool and its output.
pub(super) struct Importer {
    process: Child,
    dir: TempDir,
    pub(super) args: Vec<String>,
}

impl Importer {
    pub(super) fn start(source: &Redis, cluster: &Cluster) -> Importer {
        Importer::start_with(&[&source.url()], cluster)
    }

    /// `args` are the URL and any flags.
    pub(super) fn start_with(args: &[&str], cluster: &Cluster) -> Importer {
        let port = cluster.address(1).port().to_string();
        let args = [&["import", "--follow", "--port", &port], args].concat();
        let args: Vec<String> = args.into_iter().map(String::from).collect();
        let dir = tempfile::tempdir().unwrap();
        let importer = Importer { process: Importer::spawn(&dir, &args), dir, args };
        importer.await_output("in sync");
        importer
    }

    fn spawn(dir: &TempDir, args: &[String]) -> Child {
        let output = File::options().create(true).append(true).open(dir.path().join("output"));
        let (output, mut command) = (output.unwrap(), program());
        command.args(args).current_dir(dir).stdout(output.try_clone().unwrap()).stderr(output);
        command.spawn().unwrap()
    }

    fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).unwrap()
    }

    pub(super) fn await_output(&self, text: &str) {
        poll::until(text, TIMEOUT, || {
            Some(self.output()).filter(|all| !all.contains(text)).map_or(Ok(()), Err)
        });
    }

    pub(super) fn kill(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).unwrap();
    }

    pub(super) fn resume(&mut self) {
        fs::remove_file(self.dir.path().join("output")).unwrap();
        self.process = Importer::spawn(&self.dir, &self.args);
    }

    /// Waits until the cluster has applied all that `source` has done so far.
    pub(super) fn await_applied(&self, source: &Redis, cluster: &Cluster, node: usize, key: &str) {
        let count = Value::bulk(match source.run(&format!("INCR {key}")) {
            Value::Integer(count) => count.to_string(),
            other => panic!("{other:?}"),
        });
        poll::until("a write is applied", TIMEOUT, || {
            match cluster.client(node).call(&["GET", key]) {
                Ok(found) if found == count => Ok(()),
                other => Err(format!("{other:?}\n{}", self.output())),
            }
        });
    }

    pub(super) fn spool(&self) -> PathBuf {
        self.dir.path().join("kvorum-import")
    }

    pub(super) fn request_cut_over(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    fn await_exit(&mut self) -> ExitStatus {
        poll::until("the importer exits", TIMEOUT, || {
            self.process.try_wait().unwrap().ok_or_else(|| self.output())
        })
    }

    #[track_caller]
    pub(super) fn await_failure(&mut self, text: &str) {
        let (status, output) = (self.await_exit(), self.output());
        assert!(!status.success() && output.contains(text), "{output}");
        assert!(!output.contains("move the clients"), "{output}");
    }

    /// Returns its output.
    pub(super) fn await_success(mut self) -> String {
        assert!(self.await_exit().success(), "{}", self.output());
        assert!(!self.spool().exists());
        self.output()
    }

    /// Returns its output.
    pub(super) fn cut_over(self) -> String {
        self.await_output("in sync");
        self.request_cut_over();
        self.await_success()
    }
}

impl Drop for Importer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
