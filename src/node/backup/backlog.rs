//! The blocks that a source has encoded, and that the backup's client has yet to fetch.
//!
//! They wait in memory, and beyond an allowance in unlinked files of the data directory.
//!
//! Invariant: the files take only space that the node can spare. When the log needs it, the backup
//! fails, and no client's write does.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::mpsc::Sender;

use crate::engine::Engine;
use kvorum_runtime::task::RuntimeHandle;
use kvorum_runtime::time::{Instant, timeout};
use kvorum_storage::log::disk::{DiskFile, DiskSpace, FileMode, local_disk};
use kvorum_transfer::backup::records::KeyBlock;

/// The backlogs of a node may take a quarter of `maxmemory`, or this much.
const MEMORY_MIN: u64 = 64 << 20;

/// An eighth of the disk stays free for the log, or this much.
const DISK_RESERVE_MAX: u64 = 2 << 30;

/// A file is freed when all its blocks are fetched. The next one begins at this size, or at an
/// eighth of all files.
const FILE_SIZE_MIN: u64 = 8 << 20;

/// How long the encoder waits for the client at once. Old values pile up meanwhile.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// How often it measures the disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

const NO_ROOM: &str = "it has no room for the old values of keys that change while the backup \
                       waits; write the backup to a faster place, or add disk space";

/// The bytes of all backlogs of a node.
#[derive(Debug, Default)]
pub(super) struct BacklogUsage {
    memory: AtomicU64,
    disk: AtomicU64,
}

/// Blocks, one after another.
struct SpoolFile {
    file: Arc<dyn DiskFile>,
    len: AtomicU64,
    usage: Arc<BacklogUsage>,
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        self.usage.disk.fetch_sub(self.len.load(Relaxed), Relaxed);
    }
}

/// Where the bytes of a block are on disk.
struct SpooledBytes {
    spool: Arc<SpoolFile>,
    offset: u64,
    len: usize,
    crc: u32,
}

impl SpooledBytes {
    fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        self.spool.file.read_at(self.offset, &mut bytes)?;
        match crc32fast::hash(&bytes) == self.crc {
            true => Ok(bytes),
            false => Err(io::Error::other("its disk has damaged a block of the backup")),
        }
    }
}

/// The queue in front of a capture's channel. Its methods block.
pub(super) struct BlockBacklog {
    engine: Arc<Engine>,
    usage: Arc<BacklogUsage>,
    runtime: RuntimeHandle,
    /// `None` follows the last block.
    client: Sender<io::Result<Option<KeyBlock>>>,
    /// A block that is on disk has no bytes here.
    blocks: VecDeque<(KeyBlock, Option<SpooledBytes>)>,
    /// The most bytes that the node's backlogs may have on disk, and when that was measured.
    disk_max: Option<(u64, Instant)>,
}

impl BlockBacklog {
    pub(super) fn new(
        engine: &Arc<Engine>,
        usage: &Arc<BacklogUsage>,
        client: Sender<io::Result<Option<KeyBlock>>>,
    ) -> BlockBacklog {
        let (engine, usage, runtime) = (engine.clone(), usage.clone(), RuntimeHandle::current());
        BlockBacklog { engine, usage, runtime, client, blocks: VecDeque::new(), disk_max: None }
    }

    /// Adds a block without waiting for the client.
    pub(super) fn push(&mut self, mut block: KeyBlock) -> io::Result<()> {
        block.compressed.shrink_to_fit();
        let memory_max = (self.engine.data_limits().memory / 4).max(MEMORY_MIN);
        let len = block.compressed.len() as u64;
        let spooled = match self.usage.memory.load(Relaxed) + len > memory_max {
            true if !self.is_drained() => Some(self.spool(&mem::take(&mut block.compressed))?),
            _ => None,
        };
        self.usage.memory.fetch_add(block.compressed.len() as u64, Relaxed);
        self.blocks.push_back((block, spooled));
        self.deliver()
    }

    /// Waits a moment, unless the client is ready for a new block. Returns whether it is.
    pub(super) fn wait_for_client(&mut self) -> io::Result<bool> {
        self.deliver()?;
        if !self.is_drained() {
            let room = async { drop(timeout(WAIT_MAX, self.client.reserve()).await) };
            self.runtime.block_on(room);
            self.deliver()?;
        }
        Ok(self.is_drained())
    }

    /// Delivers the rest and then the end; after an error, only that.
    pub(super) fn finish(&mut self, mut outcome: io::Result<()>) {
        while outcome.is_ok() && !self.blocks.is_empty() {
            outcome = self.wait_for_client().map(drop);
        }
        self.clear();
        // Nothing waits for this if the backup has ended.
        let _ = self.runtime.block_on(self.client.send(outcome.map(|()| None)));
    }

    fn is_drained(&self) -> bool {
        self.blocks.is_empty() && self.client.capacity() > 0
    }

    /// Fills the channel, and checks that the rest may stay.
    fn deliver(&mut self) -> io::Result<()> {
        if self.client.is_closed() {
            return Err(ErrorKind::BrokenPipe.into());
        }
        while self.client.capacity() > 0
            && let Some((mut block, spooled)) = self.blocks.pop_front()
        {
            self.usage.memory.fetch_sub(block.compressed.len() as u64, Relaxed);
            if let Some(spooled) = spooled {
                block.compressed = spooled.read()?;
            }
            self.client.try_send(Ok(Some(block))).map_err(|_| ErrorKind::BrokenPipe)?;
        }
        let has_files = self.usage.disk.load(Relaxed) > 0 && self.last_spool().is_some();
        if has_files { self.check_disk(0) } else { Ok(()) }
    }

    fn last_spool(&self) -> Option<&Arc<SpoolFile>> {
        self.blocks.iter().rev().find_map(|(_, spooled)| Some(&spooled.as_ref()?.spool))
    }

    /// Fails unless the node can spare its backlogs' files and `more` bytes.
    fn check_disk(&mut self, more: u64) -> io::Result<()> {
        let spooled = self.usage.disk.load(Relaxed);
        let disk_max = match self.disk_max {
            Some((bytes, at)) if at.elapsed() < CHECK_INTERVAL => bytes,
            _ => {
                let space = local_disk().space(self.engine.node_state.dir())?;
                let bytes = room_on_disk(space, spooled).min(self.engine.spare_disk_bytes());
                self.disk_max = Some((bytes, Instant::now()));
                bytes
            }
        };
        if spooled + more > disk_max { Err(io::Error::other(NO_ROOM)) } else { Ok(()) }
    }

    fn spool(&mut self, bytes: &[u8]) -> io::Result<SpooledBytes> {
        self.check_disk(bytes.len() as u64)?;
        let size_max = (self.usage.disk.load(Relaxed) / 8).max(FILE_SIZE_MIN);
        let open = self.last_spool().filter(|spool| spool.len.load(Relaxed) < size_max);
        let spool = open.cloned().map_or_else(|| self.create_spool(), Ok)?;
        let offset = spool.len.fetch_add(bytes.len() as u64, Relaxed);
        self.usage.disk.fetch_add(bytes.len() as u64, Relaxed);
        spool.file.write_at(offset, bytes)?;
        Ok(SpooledBytes { spool, offset, len: bytes.len(), crc: crc32fast::hash(bytes) })
    }

    fn create_spool(&self) -> io::Result<Arc<SpoolFile>> {
        let path = self.engine.node_state.dir().join(format!("backup-{:x}", fastrand::u64(..)));
        let file = local_disk().open_or_create(&path, FileMode::Private)?;
        local_disk().remove(&path)?;
        Ok(Arc::new(SpoolFile { file, len: AtomicU64::new(0), usage: self.usage.clone() }))
    }

    fn clear(&mut self) {
        for (block, _) in self.blocks.drain(..) {
            self.usage.memory.fetch_sub(block.compressed.len() as u64, Relaxed);
        }
    }
}

impl Drop for BlockBacklog {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The bytes that backlogs may take of a disk on which they have `spooled` bytes.
fn room_on_disk(DiskSpace { used, free }: DiskSpace, spooled: u64) -> u64 {
    let reserve = (used.saturating_add(free) / 8).min(DISK_RESERVE_MAX);
    free.saturating_add(spooled).saturating_sub(reserve)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlogs_leave_a_reserve_of_the_disk() {
        assert_eq!(room_on_disk(DiskSpace { used: 500, free: 300 }, 50), 250);
        assert_eq!(room_on_disk(DiskSpace { used: 790, free: 10 }, 50), 0);
        assert_eq!(room_on_disk(DiskSpace { used: 1 << 40, free: 3 << 30 }, 0), 1 << 30);
    }
}
