//! Any number of disks are lost or replaced by older copies or snapshots, and return in any order.
//!
//! Acknowledged writes may then be gone for good. So each write has a unique text, and the check
//! looks for it in the members' files: what any replica's disk has must be on every replica after
//! healing. The logs stay too small for compaction, so they also show a write that a node erased.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use fastrand::Rng;
use memchr::memmem;
use rustix::process::Signal;

use crate::platform::{Instant, SavedDir, thread};
use crate::support::client::{Value, pairs};

use super::nodes::{Launch, Nodes};
use super::{Totals, WITHIN, eventually};

/// Starts the text of each write.
const MARKER: &str = "written-";
const TEXT_LEN: usize = MARKER.len() + 5;

/// Long enough to serve without an absent peer, and for a round of GC.
const LONG_PHASE: Duration = Duration::from_secs(9);

/// How a cluster is configured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    level: &'static str,
    layout: &'static str,
    nodes: usize,
    regions: usize,
}

pub(crate) const SETUPS: [Setup; 7] = [
    Setup { level: "eventual", layout: "together", nodes: 3, regions: 0 },
    Setup { level: "eventual", layout: "spread", nodes: 3, regions: 0 },
    Setup { level: "quorum", layout: "together", nodes: 3, regions: 0 },
    Setup { level: "linear", layout: "together", nodes: 3, regions: 0 },
    Setup { level: "eventual", layout: "spread", nodes: 5, regions: 0 },
    Setup { level: "quorum", layout: "spread", nodes: 4, regions: 0 },
    Setup { level: "eventual", layout: "together", nodes: 6, regions: 2 },
];

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.level, self.layout, self.nodes)
    }
}

/// The acknowledged writes to a key.
struct WrittenKey {
    /// The command that reads all of it.
    read: String,
    texts: BTreeSet<String>,
}

struct LostDisksRun<'a> {
    nodes: Nodes,
    is_linear: bool,
    allows_w_1: bool,
    rng: Rng,
    totals: &'a Totals,
    running: BTreeSet<usize>,
    saved: BTreeMap<usize, Vec<SavedDir>>,
    /// One of each node, from the same moment.
    snapshots: Vec<(usize, SavedDir)>,
    keys: BTreeMap<String, WrittenKey>,
    writes: usize,
}

/// One cluster. If it fails, its logs and data directories are kept.
pub(crate) fn run(setup: Setup, rounds: usize, seed: u64, totals: &Totals) -> Result<(), String> {
    let Setup { level, layout, nodes: size, regions } = setup;
    // A periodic exchange would repair what a missing rule has caused.
    let flags =
        format!("--level {level} --layout {layout} --segment-size 1mb --exchange-interval 0");
    let mut run = LostDisksRun {
        nodes: Nodes::new(Launch { size, regions, flags, threads_seed: seed, ..Launch::default() }),
        is_linear: level == "linear",
        allows_w_1: level == "eventual" && seed.is_multiple_of(2),
        rng: Rng::with_seed(seed),
        totals,
        running: (1..=size).collect(),
        saved: BTreeMap::new(),
        snapshots: Vec::new(),
        keys: BTreeMap::new(),
        writes: 0,
    };
    let outcome = run.nodes.start().and_then(|()| (0..rounds).try_for_each(|_| run.round()));
    outcome.map_err(|why| format!("{why}\nlogs and data: {}", run.nodes.keep(Vec::new()).display()))
}

impl LostDisksRun<'_> {
    fn round(&mut self) -> Result<(), String> {
        // A majority that forgets unnoticed is beyond what Raft tolerates.
        if !self.is_linear && self.rng.bool() {
            self.take_snapshots()?;
        }
        self.write_for(Duration::from_secs(1));
        for _ in 0..self.rng.usize(1..=4) {
            match self.rng.u8(..4) {
                0 if !self.snapshots.is_empty() => self.roll_back()?,
                1 => self.roll_back_one()?,
                _ => self.change_nodes(false)?,
            }
            let short = Duration::from_millis(self.rng.u64(..1_500));
            let duration = if self.rng.u8(..3) == 0 { short } else { LONG_PHASE };
            self.write_for(duration);
        }
        self.change_nodes(true)?;
        self.merge_foreign_directories()?;
        self.check()?;
        self.totals.add("rounds", 1);
        self.nodes.check_logs()
    }

    /// Takes a snapshot of each file system, while all nodes are paused or stopped.
    fn take_snapshots(&mut self) -> Result<(), String> {
        let (ids, are_stopped) = (self.nodes.ids(), self.rng.bool());
        for &id in &ids {
            match are_stopped {
                true => self.nodes.stop(id, Signal::TERM)?,
                false => self.nodes.signal(id, Signal::STOP),
            }
        }
        self.nodes.log("snapshots are taken");
        self.snapshots = ids.iter().map(|&id| (id, self.nodes.testbed.snapshot_dir(id))).collect();
        for id in ids {
            match are_stopped {
                true => self.nodes.launch(id)?,
                false => self.nodes.signal(id, Signal::CONT),
            }
        }
        self.nodes.await_ready()
    }

    /// Returns all nodes to their snapshots. Their newer directories may come back later.
    fn roll_back(&mut self) -> Result<(), String> {
        for id in self.running.clone() {
            self.nodes.stop(id, Signal::KILL)?;
        }
        for (id, snapshot) in std::mem::take(&mut self.snapshots) {
            self.nodes.log(&format!("n{id} returns to its snapshot"));
            self.saved.entry(id).or_default().push(self.nodes.testbed.take_dir(id));
            self.nodes.testbed.put_dir(id, snapshot);
            self.running.insert(id);
            self.nodes.launch(id)?;
            eventually("the node has loaded", WITHIN, || self.nodes.request(id, "TIME"))?;
        }
        self.totals.add("rollbacks", 1);
        Ok(())
    }

    /// Returns one node to a copy or snapshot of its running self, which its peers cannot tell from
    /// a crash.
    fn roll_back_one(&mut self) -> Result<(), String> {
        let Some(&id) = self.rng.choice(&self.running) else { return Ok(()) };
        self.nodes.signal(id, Signal::STOP);
        let earlier = match self.is_linear || self.rng.bool() {
            true => self.nodes.testbed.copy_dir(id),
            false => self.nodes.testbed.snapshot_dir(id),
        };
        self.nodes.signal(id, Signal::CONT);
        // Only a watermark that has risen since can erase the writes, if it comes before the
        // repair.
        self.write_for(LONG_PHASE);
        self.nodes.stop(id, Signal::KILL)?;
        self.nodes.log(&format!("n{id} alone returns to what it had some seconds ago"));
        self.saved.entry(id).or_default().push(self.nodes.testbed.take_dir(id));
        self.nodes.testbed.put_dir(id, earlier);
        self.nodes.launch(id)?;
        eventually("the node has loaded", WITHIN, || self.nodes.request(id, "TIME"))?;
        self.totals.add("rollbacks of one node", 1);
        Ok(())
    }

    /// Stops some nodes, and starts some or all, each on any directory.
    fn change_nodes(&mut self, starts_all: bool) -> Result<(), String> {
        let (mut ids, stopped_of_four) = (self.nodes.ids(), self.rng.u8(1..=4));
        self.rng.shuffle(&mut ids);
        for &id in &ids {
            if self.rng.u8(..4) < stopped_of_four && self.running.remove(&id) {
                self.nodes.stop(id, if self.rng.bool() { Signal::KILL } else { Signal::TERM })?;
                self.saved.entry(id).or_default().push(self.nodes.testbed.copy_dir(id));
            }
        }
        self.rng.shuffle(&mut ids);
        for id in ids {
            if (starts_all || self.rng.u8(..3) > 0) && self.running.insert(id) {
                self.choose_dir(id);
                self.nodes.launch(id)?;
                eventually("the node has loaded", WITHIN, || self.nodes.request(id, "TIME"))?;
                thread::sleep(Duration::from_millis(self.rng.u64(..30).pow(2)));
            }
        }
        Ok(())
    }

    fn choose_dir(&mut self, id: usize) {
        // Most losses stop a group of level `linear`, after which less can be checked.
        if self.rng.u8(..6) < if self.is_linear { 4 } else { 2 } {
            return;
        }
        let (saved, testbed) = (self.saved.entry(id).or_default(), &self.nodes.testbed);
        let (current, earlier) = (testbed.take_dir(id), self.rng.usize(..saved.len()));
        if self.rng.bool() {
            self.nodes.log(&format!("n{id} gets its saved directory {earlier} of {}", saved.len()));
            self.totals.add("earlier directories", 1);
            testbed.put_dir(id, saved.remove(earlier));
        } else {
            self.nodes.log(&format!("n{id} gets an empty directory"));
            self.totals.add("empty directories", 1);
        }
        saved.push(current);
    }

    fn write_for(&mut self, duration: Duration) {
        let began = Instant::now();
        while let Some(&id) = self.rng.choice(&self.running).filter(|_| began.elapsed() < duration)
        {
            self.writes += 1;
            let (text, nth) = (format!("{MARKER}{:05}", self.writes), self.rng.u8(..4));
            let (key, write, read) = match self.rng.u8(..4) {
                0 => (format!("set:{nth}"), "SADD @ #", "SMEMBERS @"),
                1 => (format!("list:{nth}"), "RPUSH @ #", "LRANGE @ 0 -1"),
                2 => (format!("hash:{nth}"), "HSET @ # 1", "HKEYS @"),
                _ => (format!("string:{}", self.writes), "SET @ #", "GET @"),
            };
            let [write, read] = [write, read].map(|it| it.replace('@', &key).replace('#', &text));
            let is_sole = self.allows_w_1 && self.rng.u8(..4) == 0;
            let write = if is_sole { format!("KV.QUORUM W 1 {write}") } else { write };
            if self.nodes.request(id, &write).is_ok() {
                self.nodes.log(&format!("n{id} acknowledges {write}"));
                self.totals.add("requests acknowledged", 1);
                let unwritten = WrittenKey { read, texts: BTreeSet::new() };
                self.keys.entry(key).or_insert(unwritten).texts.insert(text);
                // Watermarks rise only while there are tombstones.
                for words in ["SET gone:# 1", "DEL gone:#"] {
                    let _ = self.nodes.request(id, &words.replace('#', &self.writes.to_string()));
                }
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    fn texts_on_disk(&self, id: usize) -> BTreeSet<String> {
        let files = self.nodes.testbed.read_files(id);
        let found = files.iter().flat_map(|file| {
            memmem::find_iter(file, MARKER).filter_map(|at| file.get(at..at + TEXT_LEN))
        });
        found.map(|text| String::from_utf8_lossy(text).into_owned()).collect()
    }

    /// Merges the directories from before a time in which all nodes ran empty, as the status advises.
    fn merge_foreign_directories(&self) -> Result<(), String> {
        let ids = self.nodes.ids();
        eventually("no directory is foreign", WITHIN, || {
            for (&id, other) in ids.iter().flat_map(|id| ids.iter().map(move |other| (id, other))) {
                if self.nodes.request(id, &format!("KV.CLUSTER MERGE n{other}")).is_ok() {
                    self.nodes.log(&format!("n{id} merges the directory of n{other}"));
                    self.totals.add("merged directories", 1);
                }
            }
            ids.iter().try_for_each(|&id| {
                let problems = self.nodes.request(id, "KV.DIAGNOSE")?.text();
                let is_apart = ["no history", "unreachable"].iter().any(|it| problems.contains(it));
                if is_apart { Err(problems) } else { Ok(()) }
            })
        })
    }

    /// Recovers the group if it has stopped, as an operator would. That accepts the loss of writes.
    fn restart_group(&mut self) -> Result<(), String> {
        thread::sleep(LONG_PHASE);
        eventually("the group serves", WITHIN, || {
            if self.nodes.request(1, "KV.LINEAR RECOVER").is_ok() {
                self.nodes.log("the group was recovered");
                self.totals.add("recoveries", 1);
                self.keys.clear();
            }
            self.nodes.check_membership()
        })
    }

    fn check(&mut self) -> Result<(), String> {
        match self.is_linear {
            true => self.restart_group()?,
            false => self.nodes.await_convergence()?,
        }
        let on_disk = self.nodes.ids().into_iter().map(|id| (id, self.texts_on_disk(id)));
        let on_disk = BTreeMap::from_iter(on_disk);
        for (key, WrittenKey { read, texts }) in &self.keys {
            // Another member may have a hint in its log that it has delivered and dropped.
            let explanation = self.nodes.request(1, &format!("KV.EXPLAIN {key}"))?;
            let replicas = pairs(&explanation)["replicas"].text();
            let disks = on_disk.iter().filter(|(id, _)| replicas.contains(&format!("n{id}")));
            let value = eventually("the key is read", WITHIN, || self.nodes.request(1, read))?;
            let elements = if let Value::Array(all) = value { all } else { vec![value] };
            for text in texts {
                let count = elements.iter().filter(|one| **one == Value::bulk(text)).count();
                let holder = disks.clone().find(|(_, all)| all.contains(text)).map(|(id, _)| id);
                if count != usize::from(holder.is_some()) {
                    return Err(format!(
                        "{key} has {text} {count} times; on the disk of: {holder:?}"
                    ));
                }
                self.totals.add(["writes on no disk", "writes found"][count], 1);
            }
        }
        Ok(())
    }
}
