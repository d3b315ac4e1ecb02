//! The WALs of a group that this replica could not load, because they are corrupt.
//!
//! Such a WAL may hold the only copy of an entry, so it is kept until a leader of the same history,
//! which has every committed entry, has replaced it. After a recovery, only an operator removes it.

use std::io;
use std::path::{Path, PathBuf};

use kvorum_linear::replica::amnesia::history_of;
use kvorum_raft::log::Term;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::{info, warn};
use kvorum_storage::log::disk::local_disk;
use kvorum_storage::log::segment::lane_dir;

/// Begins the name of such a WAL. Its history and the time follow.
pub(super) const DAMAGED: &str = "damaged-";

#[derive(Debug)]
struct DamagedLog {
    path: PathBuf,
    history: u64,
    size: u64,
}

/// Those that a group's directory had when its WAL was last loaded.
#[derive(Debug, Default)]
pub(crate) struct DamagedLogs(Vec<DamagedLog>);

fn size_of_log(dir: &Path) -> io::Result<u64> {
    let (disk, lane) = (local_disk(), dir.join(lane_dir(0)));
    disk.list(&lane)?.iter().map(|name| disk.open(&lane.join(name))?.len()).sum()
}

impl DamagedLogs {
    /// Those in `dir`.
    pub(super) fn find(dir: &Path) -> DamagedLogs {
        let parse = |name: String| {
            let history = name.strip_prefix(DAMAGED)?.split_once('-')?.0.parse().ok()?;
            let path = dir.join(name);
            Some(DamagedLog { size: size_of_log(&path).unwrap_or(0), path, history })
        };
        let names = local_disk().list(dir).unwrap_or_default();
        DamagedLogs(names.into_iter().filter_map(parse).collect())
    }

    /// Why a recovery in `term` must not start the group empty, if it must not.
    pub(super) fn objection(&self, term: Term) -> Option<String> {
        let path = self.0.iter().find(|it| it.history == history_of(term))?.path.display();
        Some(format!(
            "no reachable replica can load its log, so all keys would be lost; keep the intact \
             records of {path} as the manual describes, or remove it and restart this node"
        ))
    }

    /// The bytes that [`Self::remove`] would free.
    pub(super) fn removable_size(&self, term: Term) -> u64 {
        self.0.iter().filter(|it| it.history == history_of(term)).map(|it| it.size).sum()
    }

    /// Removes, in the background, those that a leader of `term` replaces.
    pub(super) fn remove(&mut self, term: Term) {
        for DamagedLog { path, .. } in self.0.extract_if(.., |it| it.history == history_of(term)) {
            spawn_blocking(move || match local_disk().remove_dir(&path) {
                Ok(()) => info!(?path, "removed a corrupt log, whose entries the leader has"),
                Err(why) => warn!(?path, %why, "cannot remove a corrupt log that is not needed"),
            });
        }
    }
}
