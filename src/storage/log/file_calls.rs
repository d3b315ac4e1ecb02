//! The file operations that only Linux has, each with its fallback for other systems. The feature
//! `portable` selects the fallbacks on Linux too, so that they can be tested there.

use std::fs::File;
use std::io;
use std::ops::Range;

/// Reads only what needs no disk access; `None` if that is not all of `buffer`.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(super) fn read_if_cached(
    file: &File,
    offset: u64,
    buffer: &mut [u8],
) -> io::Result<Option<usize>> {
    use rustix::fs::{FsWord, fstatfs};
    use rustix::io::{Errno, ReadWriteFlags, preadv, preadv2};

    const TMPFS_MAGIC: FsWord = 0x0102_1994;

    let wanted = buffer.len();
    let slices = &mut [io::IoSliceMut::new(buffer)];
    let read = match preadv2(file, slices, offset, ReadWriteFlags::NOWAIT) {
        // A tmpfs rejects the flag, although all of it is in memory.
        Err(Errno::OPNOTSUPP) if fstatfs(file)?.f_type == TMPFS_MAGIC => {
            preadv(file, slices, offset)
        }
        read => read,
    };
    match read {
        // A short read means that the file ends or that the rest is not cached. `read_at` can tell
        // which.
        Ok(count) => Ok((count == wanted).then_some(count)),
        Err(Errno::AGAIN | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Nothing is known to be cached, so every cold read goes to a thread that may block.
#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
pub(super) fn read_if_cached(_: &File, _: u64, _: &mut [u8]) -> io::Result<Option<usize>> {
    Ok(None)
}

/// Reads with `O_DIRECT`; `None` if the file system cannot.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(super) fn read_direct(
    file: &File,
    offset: u64,
    buffer: &mut [u8],
) -> io::Result<Option<usize>> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{Mode, OFlags, open};
    use rustix::io::{Errno, pread};

    const ALIGNMENT: usize = 4 << 10;

    // The flag belongs to the open file, which other threads share.
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let Ok(direct) = open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty())
    else {
        return Ok(None);
    };
    let skipped = offset as usize % ALIGNMENT;
    let len = (skipped + buffer.len()).next_multiple_of(ALIGNMENT);
    let mut blocks = vec![0; len + ALIGNMENT];
    let start = blocks.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    let blocks = &mut blocks[start..start + len];
    let read = match pread(&direct, &mut *blocks, offset - skipped as u64) {
        Err(Errno::INVAL | Errno::INTR) => return Ok(None),
        read => read?.saturating_sub(skipped).min(buffer.len()),
    };
    buffer[..read].copy_from_slice(&blocks[skipped..skipped + read]);
    // Only the end of the file may cut a read short.
    Ok((read == buffer.len() || offset + read as u64 >= file.metadata()?.len()).then_some(read))
}

/// Every read goes through the page cache.
#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
pub(super) fn read_direct(_: &File, _: u64, _: &mut [u8]) -> io::Result<Option<usize>> {
    Ok(None)
}

/// Allocates disk space for `len` bytes without changing the file's length.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(super) fn reserve(file: &File, len: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    use rustix::io::Errno;

    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) | Ok(()) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// As on a file system that cannot reserve space, a full disk shows at the write.
#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
pub(super) fn reserve(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

/// Punches a hole in a file.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(super) fn discard(file: &File, bytes: Range<u64>) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};

    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, flags, bytes.start, bytes.end - bytes.start)?)
}

/// The space stays allocated until it is used again.
#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
pub(super) fn discard(_: &File, _: Range<u64>) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn direct_read_takes_any_range() {
        let (mut file, bytes) =
            (tempfile::tempfile().unwrap(), Vec::from_iter((0..9_000).map(|at| at as u8)));
        file.write_all(&bytes).unwrap();
        for (offset, len) in [(0, 1), (4_095, 2), (100, 20_000), (9_000, 1)] {
            let (mut buffer, rest) = (vec![0; len], &bytes[offset..]);
            // A file system without direct I/O answers `None`.
            if let Some(read) = read_direct(&file, offset as u64, &mut buffer).unwrap() {
                assert_eq!(buffer[..read], rest[..len.min(rest.len())]);
            }
        }
    }

    #[test]
    fn file_on_a_tmpfs_counts_as_cached() {
        let (mut file, mut buffer) = (tempfile::tempfile_in("/dev/shm").unwrap(), [0; 3]);
        file.write_all(b"value").unwrap();
        assert_eq!(read_if_cached(&file, 1, &mut buffer).unwrap(), Some(3));
        assert_eq!(&buffer, b"alu");
    }
}
