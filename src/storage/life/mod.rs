//! Which life of its node a process is: the number that must never be used twice.
//!
//! Invariant: the number is on disk, synced, before anybody sees it. (A node that came back under
//! its old number could issue a dot again that others hold; see [`crate::base::id::Actor`].) After
//! a clean shutdown nothing was forgotten, and the old life goes on.
//!
//! The file `life` in the data folder ([`self::lived`]) is replaced as a whole; beside it `met`, which
//! says whom the node has met ([`self::met`]), `topology`, which is there once that was changed, and `lock`, which the process holds locked and which
//! names it.

pub mod absences;
pub mod claim;
pub(in crate::storage) mod document;
pub mod left;
pub mod lived;
pub mod met;
pub mod moved;
pub mod peer_keys;

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};

use crate::base::hash::HashSeed;
use crate::base::id::{Actor, Boot, NodeId, VnodeId};
use crate::membership::lives::{Lives, Met, Starts};
use crate::ring::topology::{Epoch, Topology};

use super::log::Layout;
use super::log::disk::{is_full, trim_all};

use absences::Absences;
use claim::{Claim, Claimed};
use lived::{Lived, format, parse};

const FILE: &str = "life";

/// An empty file whose presence says that the layout `together` is required.
const TOGETHER: &str = "together";
const GROUP: &str = "group";
const LOCK: &str = "lock";
/// Names this boot of the machine.
const MACHINE: &str = "/proc/sys/kernel/random/boot_id";

/// How long another process may take to let go of the folder: one that was told to end, or one
/// that only looks whether the folder is in use.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

/// How the life before ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Past {
    /// All that it had written was synced, and it said so.
    pub clean: bool,
    /// The machine has been down since: what was not synced may be lost.
    pub machine_restarted: bool,
}

impl Past {
    /// There was no life before.
    pub const NONE: Past = Past { clean: true, machine_restarted: false };
}

/// This process's life of its node. Holds the folder's lock.
#[derive(Debug)]
pub struct Life {
    folder: PathBuf,
    lived: Mutex<Lived>,
    met: Mutex<Lives>,
    /// Orders writes of the file `group` with [`Life::remind`]. Taken before `lived`.
    group_writes: Mutex<()>,
    layout: Layout,
    seed: HashSeed,
    claims: Vec<Claim>,
    past: Past,
    resumed: bool,
    _lock: File,
}

impl Life {
    /// Begins a life in `folder`, which is made if it is not there, and locks the folder against
    /// other processes. The lanes are those the folder was made with, whatever is `wanted`. `claims`
    /// follow from the secrets that are good now, the one in use first.
    ///
    /// # Errors
    /// The folder cannot be read or written, another process uses it, it is not this cluster's, the
    /// file is no life of ours or is missing beside a log, or 65,535 lives have been lived. Nothing
    /// was begun.
    pub fn begin(folder: &Path, wanted: Layout, claims: &[Claim]) -> io::Result<Life> {
        fs::create_dir_all(folder).map_err(|error| at(folder, &error))?;
        let lock = lock(folder)?;
        let before = read(folder)?;
        let met = met::read(folder)?;
        let layout = layout_of(folder, before.as_ref(), wanted)?;
        let noted = before.as_ref().and_then(|lived| lived.claimed.as_ref());
        let (seed, claimed) = Claimed::settle(layout.cluster, noted, claims).ok_or_else(|| {
            io::Error::other(strange(folder, layout.cluster, noted, wanted.cluster))
        })?;
        let past = before.as_ref().map_or(Past::NONE, past_of);
        let boot = match &before {
            None => Boot(1),
            Some(lived) if lived.clean => lived.boot,
            Some(lived) => next(lived.boot)?,
        };
        let machine = before.as_ref().map_or_else(machine, |lived| lived.machine.clone());
        let mut starts = before.as_ref().map_or(Starts::unmarked(0), |lived| lived.starts.clone());
        starts.begin(mark());
        // A new folder that knows of a topology is one that joined: the others have what it is to hold.
        let whole = match &before {
            Some(lived) => lived.whole,
            None => document::read(folder)?.is_none(),
        };
        let damaged = before.as_ref().map_or_else(BTreeSet::new, |lived| lived.damaged.clone());
        let absences = before.as_ref().map_or_else(Absences::default, |l| l.absences.clone());
        let layout_made = Some(layout);
        let lived = Lived {
            boot,
            starts,
            clean: false,
            whole,
            damaged,
            absences,
            machine,
            layout: layout_made,
            claimed,
        };
        if let Err(error) = write(folder, &lived) {
            if !is_full(&error) {
                return Err(error);
            }
            trim_all(&folder.join("log"))?;
            write(folder, &lived)?;
        }
        Ok(Life {
            folder: folder.to_owned(),
            lived: Mutex::new(lived),
            met: Mutex::new(met),
            group_writes: Mutex::new(()),
            layout,
            seed,
            claims: claims.to_vec(),
            past,
            resumed: before.is_some(),
            _lock: lock,
        })
    }

    /// Its number.
    pub fn boot(&self) -> Boot {
        self.lived.lock().boot
    }

    /// This life, as others shall know it.
    pub fn own(&self) -> Met {
        let lived = self.lived.lock();
        Met { start: lived.starts.last(), boot: lived.boot, mark: lived.starts.mark() }
    }

    /// Whether the life before ended with everything written and synced, or there was none.
    pub fn was_clean(&self) -> bool {
        self.past.clean
    }

    /// Whether the machine has been down since the life before began; so what it had not synced may
    /// be lost.
    pub fn machine_restarted(&self) -> bool {
        self.past.machine_restarted
    }

    /// How the life before ended, for the recovery.
    pub fn past(&self) -> Past {
        self.past
    }

    /// Whether there was a life before it.
    pub fn is_resumed(&self) -> bool {
        self.resumed
    }

    /// What the folder was made with.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// The hash seed of the folder's cluster.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// Notes another hash seed, for the next process: that of the cluster that this new node joins.
    ///
    /// # Errors
    /// The folder cannot be written. Nothing was noted.
    pub fn take_seed(&self, seed: HashSeed) -> io::Result<()> {
        self.replace(|lived| {
            lived.claimed = Claimed::note(self.layout.cluster, seed, &self.claims);
        })
    }

    /// The last topology that was [kept](Life::keep_topology); `None`: it is that of the node's flags.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn topology(&self) -> io::Result<Option<Topology>> {
        document::read(&self.folder)
    }

    /// Keeps `topology` for the next process. By it this node holds `new` vnodes that it did not hold before: until
    /// others have restored them, they are missing here.
    ///
    /// # Errors
    /// The folder cannot be written. What was kept before is kept.
    pub fn keep_topology(&self, topology: &Topology, new: &BTreeSet<VnodeId>) -> io::Result<()> {
        if !new.is_empty() {
            self.replace(|lived| {
                lived.whole = false;
                lived.damaged.extend(new);
            })?;
        }
        document::write(&self.folder, topology)
    }

    /// By the topology of this epoch, which others go by, this node is no member.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn note_left(&self, epoch: Epoch) -> io::Result<()> {
        replace(&self.folder, left::LEFT, format!("{}\n", epoch.0))
    }

    /// Persists that an operator or a client program depends on the layout `together`.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn require_together(&self) -> io::Result<()> {
        replace(&self.folder, TOGETHER, "")
    }

    /// Whether [`Life::require_together`] was ever called on this directory.
    pub fn is_together_required(&self) -> bool {
        self.folder.join(TOGETHER).exists()
    }

    /// What was [kept](Life::keep_group) of the group that decides about the topology.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn group(&self) -> io::Result<Option<Vec<u8>>> {
        left::group(&self.folder)
    }

    /// Keeps these bytes, whole or not at all ([`crate::meta::kept`]).
    ///
    /// # Errors
    /// The folder cannot be written. What was kept before is kept.
    pub fn keep_group(&self, bytes: &[u8]) -> io::Result<()> {
        replace(&self.folder, GROUP, bytes)
    }

    /// As [`Life::keep_group`], for state that was loaded in the incarnation `start`. Returns
    /// `false`, and writes nothing, if [`Life::remind`] has begun another one since.
    ///
    /// # Errors
    /// The directory cannot be written. The previous state stays.
    pub fn keep_group_of(&self, start: u32, bytes: &[u8]) -> io::Result<bool> {
        let _writes = self.group_writes.lock();
        if self.own().start != start {
            return Ok(false);
        }
        self.keep_group(bytes).map(|()| true)
    }

    /// What the folder says of it.
    pub fn lived(&self) -> Lived {
        self.lived.lock().clone()
    }

    /// Notes that the log has been recovered and is durable as it stands; `whole`: and that nothing
    /// of it is lost; if not, `damaged` vnodes among it by damaged records. Until then a machine that was restarted before this life counts as restarted
    /// in the next one too: a recovery that was cut short must judge torn tails as this one did.
    ///
    /// # Errors
    /// The folder cannot be written. The next recovery takes more for torn than it would have to.
    pub fn settle(&self, whole: bool, damaged: &BTreeSet<VnodeId>) -> io::Result<()> {
        self.replace(|lived| {
            lived.machine = machine();
            lived.whole &= whole;
            lived.damaged.extend(damaged);
        })
    }

    /// Vnodes that may show an older state, because records of theirs were damaged in this life or
    /// an earlier one and nobody has restored them yet.
    pub fn damaged(&self) -> BTreeSet<VnodeId> {
        self.lived.lock().damaged.clone()
    }

    /// Whether all that was acknowledged is here, as far as this folder knows.
    pub fn is_whole(&self) -> bool {
        self.lived.lock().whole
    }

    /// Notes that all that was lost is here again and durable, if that is so: `is_mended` is asked
    /// when nothing can be forgotten meanwhile.
    ///
    /// # Errors
    /// The folder cannot be written. The next process brings it all from the peers once more.
    pub fn mend(&self, is_mended: impl FnOnce() -> bool) -> io::Result<()> {
        self.replace(|lived| {
            if is_mended() {
                lived.whole = true;
                lived.damaged.clear();
            }
        })
    }

    /// A peer remembers this node in the life `met`. If this folder does not know of that life, it
    /// was wiped or replaced by an older one: another life begins, behind all that was met, that
    /// knows what it lacks, and whose Raft state is marked amnesiac. Whether it does; it is durable
    /// then.
    ///
    /// # Errors
    /// The folder cannot be written, or 65,535 lives have been lived. The old life goes on, and must
    /// not.
    pub fn remind(&self, met: &Met) -> io::Result<bool> {
        if self.look(|lived| lived.starts.know(lived.boot, met)) {
            return Ok(false);
        }
        let _writes = self.group_writes.lock();
        let mut lived = self.lived.lock();
        // First: once the new incarnation is durable, no peer points out the loss again.
        document::mark_group_forgotten(&self.folder)?;
        let boot = next(lived.boot.max(met.boot))?;
        let absences = Absences::default();
        let mut fresh = Lived { boot, whole: false, absences, ..lived.clone() };
        fresh.starts.begin_behind(met, mark());
        write(&self.folder, &fresh)?;
        *lived = fresh;
        Ok(true)
    }

    /// What is known of other nodes' lives.
    pub fn met(&self) -> Lives {
        self.met.lock().clone()
    }

    /// As [`Lives::is_over`].
    pub fn is_over(&self, actor: Actor) -> bool {
        self.met.lock().is_over(actor)
    }

    /// Whether any other node was ever met.
    pub fn has_met_anybody(&self) -> bool {
        !self.met.lock().is_empty()
    }

    /// A node was met in the life `life`, and has seen what this one knew of it; `heard`: what it
    /// knows of all nodes, this one, `me`, too. What is news is durable when this returns.
    ///
    /// # Errors
    /// The folder cannot be written. Nothing was noted.
    pub fn meet(&self, me: NodeId, node: NodeId, life: Met, heard: &Lives) -> io::Result<()> {
        let mut met = self.met.lock();
        let mut fresh = met.clone();
        if fresh.meet(node, life) | fresh.hear(me, heard) {
            met::write(&self.folder, &fresh)?;
            *met = fresh;
        }
        Ok(())
    }

    /// Notes that all is written and synced, and that nothing will be changed any more: the next
    /// process goes on with this life.
    ///
    /// # Errors
    /// The folder cannot be written. The next process begins another life.
    pub fn end_cleanly(&self) -> io::Result<()> {
        self.replace(|lived| lived.clean = true)
    }

    fn look<T>(&self, look: impl FnOnce(&Lived) -> T) -> T {
        look(&self.lived.lock())
    }

    fn replace(&self, change: impl FnOnce(&mut Lived)) -> io::Result<()> {
        let mut lived = self.lived.lock();
        let mut fresh = lived.clone();
        change(&mut fresh);
        write(&self.folder, &fresh)?;
        *lived = fresh;
        Ok(())
    }
}

/// Whether a folder knows of a topology that is later than that of the flags.
///
/// # Errors
/// It cannot be read.
pub fn has_topology(folder: &Path) -> io::Result<bool> {
    Ok(document::read(folder)?.is_some())
}

/// Makes a folder for a node that joins a running cluster: its first life begins with this topology, and without
/// what the others hold.
///
/// # Errors
/// The folder cannot be written, or has been used. Nothing was changed.
pub fn join(folder: &Path, topology: &Topology) -> io::Result<()> {
    fs::create_dir_all(folder).map_err(|error| at(folder, &error))?;
    if read(folder)?.is_some() {
        let why = format!("{} has been used: a node joins with an empty folder", folder.display());
        return Err(io::Error::other(why));
    }
    document::write(folder, topology)
}

/// Reads what a folder says of its last life; `None` if there was none. Locks and changes nothing.
///
/// # Errors
/// The file cannot be read, or is no life of ours.
pub fn read(folder: &Path) -> io::Result<Option<Lived>> {
    let path = folder.join(FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(at(&path, &error)),
    };
    let lived = parse(&text).ok_or_else(|| {
        io::Error::other(format!("{}: not a life file of this version", path.display()))
    })?;
    Ok(Some(lived))
}

/// Makes `lived` what `folder` says of its last life; durable when it returns.
///
/// # Errors
/// The folder cannot be written. What stood there stands.
pub fn write(folder: &Path, lived: &Lived) -> io::Result<()> {
    replace(folder, FILE, format(lived))
}

/// Puts a file of that name and content into `folder`, at one blow; durable when it returns.
fn replace(folder: &Path, name: &str, text: impl AsRef<[u8]>) -> io::Result<()> {
    let fresh = folder.join(format!("{name}.new"));
    let mut file = File::create(&fresh).map_err(|error| at(&fresh, &error))?;
    file.write_all(text.as_ref())?;
    file.sync_all()?;
    fs::rename(&fresh, folder.join(name))?;
    File::open(folder)?.sync_all()
}

/// What a start draws; 0 is what none has drawn.
fn mark() -> u64 {
    fastrand::u64(1..)
}

/// How a life ended, seen from this boot of the machine.
pub fn past_of(lived: &Lived) -> Past {
    let machine = machine();
    let same = !machine.is_empty() && lived.machine == machine;
    Past { clean: lived.clean, machine_restarted: !same }
}

/// Whether a process uses the folder right now.
pub fn is_in_use(folder: &Path) -> bool {
    let Ok(file) = File::open(folder.join(LOCK)) else { return false };
    flock(&file, FlockOperation::NonBlockingLockShared).is_err()
}

/// This boot of the machine; empty if nobody says.
fn machine() -> String {
    fs::read_to_string(MACHINE).map(|id| id.trim().to_owned()).unwrap_or_default()
}

fn next(boot: Boot) -> io::Result<Boot> {
    boot.0.checked_add(1).map(Boot).ok_or_else(|| {
        io::Error::other("this node has begun 65535 lives; give it a new id and folder")
    })
}

/// What a file of the folder says, as `parse` reads it: a list of `what`. Without the file there is none in it.
fn read_list<T: Default>(
    folder: &Path,
    file: &str,
    what: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> io::Result<T> {
    let path = folder.join(file);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(T::default()),
        Err(error) => return Err(at(&path, &error)),
    };
    parse(&text).ok_or_else(|| {
        io::Error::other(format!("{}: not a list of {what} of this version", path.display()))
    })
}

fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Locks the folder for as long as the file is open.
fn lock(folder: &Path) -> io::Result<File> {
    let path = folder.join(LOCK);
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = opened.map_err(|error| at(&path, &error))?;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    while flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        if Instant::now() > deadline {
            let mut holder = String::new();
            let known = file.read_to_string(&mut holder).is_ok_and(|read| read > 0);
            let who = if known { format!(" (process {})", holder.trim()) } else { String::new() };
            let folder = folder.display();
            return Err(io::Error::new(
                ErrorKind::ResourceBusy,
                format!("{folder} is in use by another kvorum{who}; two cannot share a folder"),
            ));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    // The name is for people only: nothing is lost with it.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

/// The layout that a folder of this cluster has.
fn layout_of(folder: &Path, before: Option<&Lived>, wanted: Layout) -> io::Result<Layout> {
    let folder_name = folder.display();
    let Some(lived) = before else {
        if folder.join("log").join(super::log::segment::lane_folder(0)).exists() {
            return Err(io::Error::other(format!(
                "{folder_name} holds a log but no life file, so which writes were this node's is \
                 not known; put the file back, or begin with an empty folder"
            )));
        }
        return Ok(wanted);
    };
    let Some(made) = lived.layout else { return Ok(wanted) };
    if made.vnodes != wanted.vnodes {
        return Err(io::Error::other(format!(
            "{folder_name} was made for {} vnodes, and the cluster has {}; their number cannot be \
             changed",
            made.vnodes, wanted.vnodes
        )));
    }
    Ok(made)
}

fn strange(folder: &Path, made: u64, noted: Option<&Claimed>, wanted: u64) -> String {
    let cluster = noted.and_then(|noted| noted.clusters.first()).unwrap_or(&made);
    format!(
        "{} belongs to cluster {cluster:016x}, and this node to cluster {wanted:016x}; a cluster is known \
         by its name and secret. While its secret is changed, give both (--secret-also)",
        folder.display()
    )
}

#[cfg(test)]
mod tests;
