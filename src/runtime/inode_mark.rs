//! A mark on a file that only the kernel's memory holds, so it shows that the page cache has lasted.
//!
//! The mark is Linux's write-lifetime hint (fcntl(2), `F_SET_RW_HINT`). It belongs to the cached
//! inode: it outlives a process and the mounts of a container, and ends when the file system is
//! unmounted. The kernel may also drop it from an unused inode, which only errs on the safe side.

#![allow(unsafe_code)]

use std::fs::File;

#[cfg(target_os = "linux")]
mod linux {
    use std::ffi::c_int;
    use std::fs::File;
    use std::os::fd::AsRawFd;

    pub(super) const F_GET_RW_HINT: c_int = 1035;
    pub(super) const F_SET_RW_HINT: c_int = 1036;
    pub(super) const RWH_WRITE_LIFE_SHORT: u64 = 2;

    /// Runs one of the two commands, and returns the hint afterwards.
    pub(super) fn hint(file: &File, command: c_int, mut hint: u64) -> Option<u64> {
        // SAFETY: the descriptor is open, and both commands access exactly one u64.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut hint) };
        (status == 0).then_some(hint)
    }
}

/// Marks `file`, if the system can.
pub fn set(file: &File) {
    #[cfg(target_os = "linux")]
    linux::hint(file, linux::F_SET_RW_HINT, linux::RWH_WRITE_LIFE_SHORT);
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}

/// Whether `file` has the mark.
pub fn is_set(file: &File) -> bool {
    #[cfg(target_os = "linux")]
    return linux::hint(file, linux::F_GET_RW_HINT, 0) == Some(linux::RWH_WRITE_LIFE_SHORT);
    #[cfg(not(target_os = "linux"))]
    {
        let _ = file;
        false
    }
}
