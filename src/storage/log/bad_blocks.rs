//! Tells a few blocks that cannot be read from a disk that has failed.
//!
//! A bad block reads as zeros, which no checksum accepts. So it is repaired like any other damage.
//! A failed disk may come back with all its data, so its error is passed on.

use std::io;

use super::disk::DiskFile;

/// The unit in which the page cache reads.
const BLOCK_SIZE: u64 = 4 << 10;

/// Repeats a `read` of `file` that has failed with `error`, block by block. For a file too short to
/// sample, `can_read_witness` tells whether the disk works.
///
/// # Errors
/// No sampled place of the file can be read from the disk.
#[cold]
pub(super) fn read_around_bad_blocks(
    (file, can_read_witness): (&dyn DiskFile, &dyn Fn() -> bool),
    read: impl Fn(u64, &mut [u8]) -> io::Result<usize>,
    (offset, buffer): (u64, &mut [u8]),
    error: io::Error,
) -> io::Result<usize> {
    let len = file.len()?;
    let samples = [0, 4, 2, 1, 3].map(|quarters| len.saturating_sub(1) * quarters / 4);
    let is_alive = || {
        samples.iter().any(|&at| file.read_uncached(at, &mut [0]).is_ok())
            || len <= 2 * BLOCK_SIZE && can_read_witness()
    };
    let (mut at, end) = (offset, len.min(offset + buffer.len() as u64));
    while at < end {
        let next = end.min((at / BLOCK_SIZE + 1) * BLOCK_SIZE);
        let block = &mut buffer[(at - offset) as usize..(next - offset) as usize];
        // Twice, each time followed by a read that succeeds, so that an outage does not look like it.
        let mut failures = 0;
        while failures < 2 && read(at, block).is_err() {
            if !is_alive() {
                return Err(error);
            }
            block.fill(0);
            failures += 1;
        }
        at = next;
    }
    if end > offset { Ok((end - offset) as usize) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::log::disk::Disk;
    use crate::log::tests::sim_disk::SimDisk;

    use super::*;

    #[test]
    fn bad_block_reads_as_zeros_unless_the_disk_has_failed() {
        let (disk, path) = (SimDisk::default(), Path::new("/file"));
        let file = disk.create(path).unwrap();
        file.write_at(0, &[1; 10_000]).unwrap();
        disk.lose_sector(path, 5_000);
        let read = |buffer: &mut [u8]| {
            let error = file.read_at(100, buffer).unwrap_err();
            read_around_bad_blocks(
                (&*file, &|| true),
                |at, it| file.read_at(at, it),
                (100, buffer),
                error,
            )
        };
        let mut buffer = vec![9; 20_000];
        assert_eq!(read(&mut buffer).unwrap(), 9_900);
        let expected = (100..10_000).map(|at| u8::from(!(4_096..8_192).contains(&at)));
        assert_eq!(buffer[..9_900], Vec::from_iter(expected));
        disk.fail_reads(true);
        assert!(read(&mut buffer).is_err());
    }
}
