//! A mark on a file that only the kernel's memory holds, so it shows that the page cache has lasted.
//!
//! The mark is Linux's write-lifetime hint (fcntl(2), `F_SET_RW_HINT`). It belongs to the cached
//! inode: it outlives a process and the mounts of a container, and ends when the file system is
//! unmounted. The kernel may also drop it from an unused inode, which only errs on the safe side.
//!
//! A mark carries one flag, which no rollback of the files can undo.

#![allow(unsafe_code)]

use std::fs::File;

#[cfg(target_os = "linux")]
mod linux {
    use std::ffi::c_int;
    use std::fs::File;
    use std::os::fd::AsRawFd;

    pub(super) const F_GET_RW_HINT: c_int = 1035;
    pub(super) const F_SET_RW_HINT: c_int = 1036;

    /// `RWH_WRITE_LIFE_SHORT` and `RWH_WRITE_LIFE_MEDIUM`: the marks without and with the flag.
    pub(super) const MARKS: [u64; 2] = [2, 3];

    /// Runs one of the two commands, and returns the hint afterwards.
    pub(super) fn hint(file: &File, command: c_int, mut hint: u64) -> Option<u64> {
        // SAFETY: the descriptor is open, and both commands access exactly one u64.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut hint) };
        (status == 0).then_some(hint)
    }
}

/// Marks `file`, if the system can.
pub fn set(file: &File, flag: bool) {
    #[cfg(target_os = "linux")]
    linux::hint(file, linux::F_SET_RW_HINT, linux::MARKS[usize::from(flag)]);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, flag);
}

/// The flag of the mark, if `file` has one.
pub fn get(file: &File) -> Option<bool> {
    #[cfg(target_os = "linux")]
    return linux::hint(file, linux::F_GET_RW_HINT, 0)
        .filter(|hint| linux::MARKS.contains(hint))
        .map(|hint| hint == linux::MARKS[1]);
    #[cfg(not(target_os = "linux"))]
    {
        let _ = file;
        None
    }
}
