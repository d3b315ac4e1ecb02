//! The machine under a node: its wall clock, its disk's speed, its name server and its power supply.
//!
//! It needs no privileges and no hook in the server. `machine.c` is preloaded into the node and
//! intercepts its calls of libc. The two sides share these files:
//!
//! | file | |
//! |---|---|
//! | `control` | the native `i64` fields of `struct control` |
//! | `journal` | lines of `EVENT INODE LENGTH`: `synced`, `truncated` or `synced-directory` |
//! | `boot_id` | what the node reads instead of the kernel's boot id |
//!
//! A power cut loses unsynced appends to WAL segments. Creating, renaming, truncating and removing
//! a file count as durable at once, so only [`Machine::has_synced`] shows a directory's sync.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use fastrand::Rng;

use super::disk_delay::DiskDelay;

/// Offsets in the control file.
const CLOCK_OFFSET: u64 = 0;
const SYNC_DELAY: u64 = 8;
const STARTS: u64 = 16;
const MONOTONIC_LAG: u64 = 24;
const DISK_DELAY: u64 = 32;
const LOOKUP_TIME: u64 = 48;
const READS_FAIL: u64 = 56;

const SYNCED_DIRECTORY: &str = "synced-directory";

/// Compiles the preloaded library into `dir`, and returns its path.
pub(crate) fn compile_library(dir: &Path) -> PathBuf {
    let (source, library) = (dir.join("machine.c"), dir.join("machine.so"));
    fs::write(&source, include_str!("machine.c")).expect("a file");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).arg("-ldl");
    let output = cc.output().expect("cc is installed");
    assert!(output.status.success(), "cc failed: {}", String::from_utf8_lossy(&output.stderr));
    library
}

/// One machine. It outlives the processes that run on it.
#[derive(Debug)]
pub(crate) struct Machine {
    library: PathBuf,
    dir: PathBuf,
    control: File,
    boots: u64,
}

impl Machine {
    /// Creates `dir` for the machine's files.
    pub(crate) fn new(library: &Path, dir: PathBuf) -> Machine {
        fs::create_dir(&dir).expect("a directory");
        let control = File::create_new(dir.join("control")).expect("a file");
        control.set_len(READS_FAIL + 8).expect("a file");
        let mut machine = Machine { library: library.to_owned(), dir, control, boots: 0 };
        machine.boot("");
        machine
    }

    fn boot(&mut self, journal: &str) {
        self.boots += 1;
        fs::write(self.dir.join("boot_id"), format!("boot-{}\n", self.boots)).expect("a file");
        fs::write(self.dir.join("journal"), journal).expect("a file");
        self.set_sync_delay_ms(0);
    }

    /// Makes `command` run on this machine.
    pub(crate) fn host(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("TEST_MACHINE_DIR", &self.dir);
    }

    /// Whether a process has loaded the library. A statically linked one does not.
    pub(crate) fn has_hosted(&self) -> bool {
        let mut starts = [0; 8];
        self.control.read_exact_at(&mut starts, STARTS).expect("the control file");
        starts != [0; 8]
    }

    /// Whether the entries of `dir` were synced since the last boot.
    pub(crate) fn has_synced(&self, dir: &Path) -> bool {
        let inode = fs::metadata(dir).expect("a directory").ino().to_string();
        let journal = fs::read_to_string(self.dir.join("journal")).expect("a file");
        let is_its =
            |line: &str| line.split_ascii_whitespace().take(2).eq([SYNCED_DIRECTORY, &inode]);
        journal.lines().any(is_its)
    }

    /// Sets the wall clock relative to the real one. The monotonic clock is not affected.
    pub(crate) fn set_clock_offset_s(&self, offset_s: i64) {
        self.control.write_all_at(&offset_s.to_ne_bytes(), CLOCK_OFFSET).expect("the control file");
    }

    /// Sets the monotonic clock back, as if the machine had been suspended for this long. The node
    /// must have been frozen for at least as long, or its clock would run backwards.
    pub(crate) fn set_monotonic_lag_s(&self, lag_s: i64) {
        self.control.write_all_at(&lag_s.to_ne_bytes(), MONOTONIC_LAG).expect("the control file");
    }

    /// Slows down every sync, until the next power cut.
    pub(crate) fn set_sync_delay_ms(&self, delay_ms: i64) {
        self.control.write_all_at(&delay_ms.to_ne_bytes(), SYNC_DELAY).expect("the control file");
    }

    pub(crate) fn set_disk_delay(&self, DiskDelay { calls, ms }: DiskDelay) {
        let fields = [calls.into(), ms.into()].map(i64::to_ne_bytes).concat();
        self.control.write_all_at(&fields, DISK_DELAY).expect("the control file");
    }

    /// Makes pread(2) fail with an I/O error, or ends that.
    pub(crate) fn set_reads_failing(&self, are_failing: bool) {
        let field = i64::from(are_failing).to_ne_bytes();
        self.control.write_all_at(&field, READS_FAIL).expect("the control file");
    }

    /// Sets how long each lookup of a name takes.
    pub(crate) fn set_lookup_time(&self, time: Duration) {
        let ms = time.as_millis() as i64;
        self.control.write_all_at(&ms.to_ne_bytes(), LOOKUP_TIME).expect("the control file");
    }

    /// Leaves `data_dir` as a power cut would, and reboots. The node must have been killed. Each
    /// segment loses all of its unsynced tail, or a random part. Returns the number of lost bytes.
    pub(crate) fn cut_power(&mut self, data_dir: &Path, rng: &mut Rng) -> u64 {
        let synced = synced_lengths(&fs::read_to_string(self.dir.join("journal")).expect("a file"));
        let (mut lost, mut journal) = (0, String::new());
        for path in segments(data_dir) {
            let file = File::options().write(true).open(path).expect("a segment");
            let metadata = file.metadata().expect("a segment");
            let (inode, len) = (metadata.ino(), metadata.len());
            let durable = synced.get(&inode).map_or(0, |&synced| synced.min(len));
            let kept = if rng.u8(..3) == 0 { rng.u64(durable..=len) } else { durable };
            file.set_len(kept).expect("a segment");
            lost += len - kept;
            journal += &format!("{:<21} {inode:20} {kept:20}\n", "synced");
        }
        self.boot(&journal);
        lost
    }
}

/// The durable length of each inode in a journal.
fn synced_lengths(journal: &str) -> HashMap<u64, u64> {
    let mut lengths = HashMap::new();
    for line in journal.lines().filter(|line| !line.starts_with(SYNCED_DIRECTORY)) {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let [inode, len] = [1, 2].map(|i| words[i].parse::<u64>().expect("a number"));
        let durable = lengths.entry(inode).or_insert(0);
        *durable = if words[0] == "synced" { len.max(*durable) } else { len.min(*durable) };
    }
    lengths
}

/// The WAL segments at any depth below `dir`, sorted. A running node may remove any of them.
pub(crate) fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(segments(&path));
        } else if path.extension().is_some_and(|extension| extension == "seg") {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[test]
fn truncation_and_inode_reuse_lower_the_synced_length() {
    let journal = "synced 1 90\nsynced 1 70\nsynced 2 90\ntruncated 2 40\ntruncated 2 60\n\
                   synced 3 90\ntruncated 3 0\nsynced 3 10\n";
    assert_eq!(synced_lengths(journal), HashMap::from([(1, 90), (2, 40), (3, 10)]));
}
