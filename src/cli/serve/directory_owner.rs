//! Lets a node that root has started create its files as the owner of its data directory, so that
//! the service of that user can open them later.
//!
//! Invariant: the node keeps root's capabilities, so it still reads its keys and binds its ports.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{Gid, Uid, getegid, geteuid};

use kvorum_runtime::{info, warn};

/// The owner's identity. Root's returns when this is dropped, as an `exec` needs it.
pub(super) struct DirectoryOwner {
    root_group: Gid,
}

impl DirectoryOwner {
    /// Makes this thread, and those that it starts later, act as the owner of `dir`, or of the
    /// directory that it will be created in. `None` if nothing has changed.
    pub(super) fn assume(dir: &Path) -> Option<DirectoryOwner> {
        let existing = dir.ancestors().find_map(|path| fs::metadata(path).ok());
        let (uid, gid) = existing.map(|it| (it.uid(), it.gid())).filter(|(uid, _)| *uid != 0)?;
        let remedy = format!("stop the node, and run: chown -R {uid}:{gid} {}", dir.display());
        // On a network file system, the owner could not open them even with root's capabilities.
        if fs::metadata(dir.join("lock")).is_ok_and(|lock| lock.uid() == 0) {
            warn!("the data directory has files of root, which its owner cannot open; {remedy}");
            return None;
        }
        let owner = geteuid().is_root().then(|| DirectoryOwner { root_group: getegid() })?;
        if let Err(why) = act_as(Uid::from_raw(uid), Gid::from_raw(gid)) {
            warn!(%why, "the data directory's owner cannot open root's files; later {remedy}");
            return None;
        }
        info!(uid, gid, "started by root; new files belong to the data directory's owner");
        Some(owner)
    }
}

impl Drop for DirectoryOwner {
    fn drop(&mut self) {
        let _ = act_as(Uid::ROOT, self.root_group);
    }
}

/// Sets the effective ids of this thread, and restores the capabilities that this clears.
#[cfg(target_os = "linux")]
fn act_as(user: Uid, group: Gid) -> io::Result<()> {
    use rustix::thread::{capabilities, set_capabilities, set_thread_res_gid, set_thread_res_uid};

    let before = capabilities(None)?;
    set_thread_res_gid(None, group, None)?;
    set_thread_res_uid(None, user, None)?;
    Ok(set_capabilities(None, before)?)
}

#[cfg(not(target_os = "linux"))]
fn act_as(_: Uid, _: Gid) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
