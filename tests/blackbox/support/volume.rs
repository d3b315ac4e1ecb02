//! A small private disk for one test, without root: a tmpfs in a mount namespace that an `sh`
//! process keeps open.
//!
//! ```text
//!  test ──stdin──▶ unshare --user --mount sh      mounts tmpfs on DIR, in its own namespace
//!    │                      │
//!    └── /proc/PID/root/DIR ┘                     access from outside, for test and nodes
//! ```
//!
//! The mount is invisible in other namespaces and disappears when `sh` exits. If the kernel forbids
//! namespaces, the test fails and says why, because the full disk was not tested.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tempfile::TempDir;

/// The ballast file that takes all free space.
const FILLER: &str = "filler";

/// A size-limited tmpfs that exists until it is dropped.
#[derive(Debug)]
pub(crate) struct Volume {
    shell: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    mounted: TempDir,
}

impl Volume {
    /// Mounts an empty disk of the given size.
    pub(crate) fn mount(mebibytes: usize) -> Volume {
        let mounted = TempDir::with_prefix("kvorum-disk-").expect("a mount point");
        let mut shell = Command::new("unshare")
            .args(["--user", "--map-root-user", "--mount", "sh"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("unshare (of util-linux) starts");
        let stdin = shell.stdin.take();
        let stdout = BufReader::new(shell.stdout.take().expect("it is piped"));
        let mut volume = Volume { shell, stdin, stdout, mounted };
        let on = volume.mounted.path().display().to_string();
        volume.run_in_shell(&format!("mount -t tmpfs -o mode=755,size={mebibytes}m kvorum '{on}'"));
        volume
    }

    /// Runs a command line in the `sh` process that owns the mount.
    fn run_in_shell(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().expect("it is open until the end");
        let mut answer = String::new();
        let written = writeln!(stdin, "{line} && echo done").and_then(|()| stdin.flush());
        let received = written.and_then(|()| self.stdout.read_line(&mut answer));
        assert!(
            received.is_ok() && answer == "done\n",
            "a small disk cannot be made for the test ({line}): it needs user and mount \
             namespaces (in a container: --cap-add SYS_ADMIN or --security-opt seccomp=unconfined)"
        );
    }

    /// The disk's root directory, usable by any process that may access ours through `/proc`.
    pub(crate) fn path(&self) -> PathBuf {
        let inside =
            self.mounted.path().strip_prefix("/").expect("temporary directories are absolute");
        Path::new("/proc").join(self.shell.id().to_string()).join("root").join(inside)
    }

    /// Fills `mebibytes` of the disk until [`Volume::drop_ballast`].
    pub(crate) fn add_ballast(&self, name: &str, mebibytes: usize) {
        fs::write(self.path().join(name), vec![b'b'; mebibytes << 20]).expect("there is space");
    }

    /// Takes all free space until [`Volume::unfill`].
    pub(crate) fn fill(&self) {
        let file = fs::File::options().create(true).append(true).open(self.path().join(FILLER));
        let error = io::copy(&mut io::repeat(0), &mut file.expect("a file")).expect_err("it ends");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    pub(crate) fn unfill(&self) {
        self.drop_ballast(FILLER);
    }

    /// Frees the space of a ballast file.
    pub(crate) fn drop_ballast(&self, name: &str) {
        fs::remove_file(self.path().join(name)).expect("the ballast is there");
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.stdin = None;
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
