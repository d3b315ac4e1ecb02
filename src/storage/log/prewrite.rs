//! Prewriting: a large frame is written to disk before it is appended, so that no other writer
//! waits for its write(2).
//!
//! ```text
//!  outside all locks   a temporary file ◄── space for header and marks │ frame
//!  appended            it becomes the next segment's first frame (and gets a position)
//!  written             header and marks are written, and the file is renamed
//! ```
//!
//! Invariant: a temporary file that is never appended is removed, at the latest by the next start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_runtime::if_simulated;
use kvorum_value::record::decode_key;

use super::disk::{Disk, DiskFile};
use super::frame::{self, FrameKind, HEADER_SIZE};
use super::segment::{MARK_SIZE, SEGMENT_HEADER_SIZE, temp_name};

/// The frame's offset. It follows the segment header and two marks: the previous segment's length,
/// and its transaction's length.
pub(super) const OFFSET: u32 = (SEGMENT_HEADER_SIZE + 2 * (HEADER_SIZE + MARK_SIZE)) as u32;

/// Space to reserve after a frame of `len` bytes, for later frames, including concurrent changes to
/// its key.
fn trailing_reserve(len: u32) -> u32 {
    Threshold { product: (len / 16).max(256 << 10), tests: 0 }.get()
}

/// For a shorter payload, copying is faster than creating a file. Unit tests prewrite small ones,
/// but a simulated node would then reserve a segment for almost every value.
pub(crate) fn size_min() -> usize {
    const SIZE_MIN: usize = 1 << 20;
    if_simulated!(SIZE_MIN);
    Threshold { product: SIZE_MIN, tests: 200 }.get()
}

/// A longer payload is prewritten to save the memory of its copies, even under the locks.
pub(crate) fn uncopied_size_min() -> usize {
    16 * size_min()
}

/// Bytes per write(2).
const WRITE_CHUNK_SIZE: usize = 1 << 20;

/// A large State frame in a temporary file, ready to become the start of a segment.
#[derive(Debug)]
pub struct PrewrittenFrame {
    disk: Arc<dyn Disk>,
    temp_path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The frame's size; `reserved` is the space preallocated for its segment.
    len: u32,
    reserved: u32,
    /// Address and length of the payload in memory.
    source: (usize, usize),
    pub(super) key: Box<[u8]>,
    is_installed: AtomicBool,
}

impl PrewrittenFrame {
    /// Writes a State frame of `vnode` with this payload. `None` if the payload is short or the
    /// write fails; the caller then appends it normally.
    pub(super) fn write(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        segment_size: u32,
        vnode: VnodeId,
        payload: &[u8],
    ) -> Option<PrewrittenFrame> {
        static DRAFTS: AtomicU64 = AtomicU64::new(0);
        if payload.len() < size_min() {
            return None;
        }
        let name = format!("ahead-{}", DRAFTS.fetch_add(1, Ordering::Relaxed));
        let temp_path = dir.join(temp_name(&name));
        let file = disk.create(&temp_path).ok()?;
        let len = (HEADER_SIZE + payload.len()) as u32;
        let prewritten = PrewrittenFrame {
            disk: Arc::clone(disk),
            temp_path,
            file,
            len,
            reserved: segment_size.max(OFFSET + len + trailing_reserve(len)),
            source: address_of(payload),
            key: decode_key(payload).unwrap_or_default().into(),
            is_installed: AtomicBool::new(false),
        };
        prewritten.fill(vnode, payload).ok().map(|()| prewritten)
    }

    fn fill(&self, vnode: VnodeId, payload: &[u8]) -> io::Result<()> {
        self.file.reserve(u64::from(self.reserved))?;
        let mut at = u64::from(OFFSET);
        self.file.write_at(at, &frame::header(FrameKind::State, vnode, payload))?;
        at += HEADER_SIZE as u64;
        for chunk in payload.chunks(WRITE_CHUNK_SIZE) {
            self.file.write_at(at, chunk)?;
            at += chunk.len() as u64;
        }
        Ok(())
    }

    /// The frame's size in bytes.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Its file, in which it begins at [`OFFSET`].
    pub(super) fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    /// Bytes preallocated for its segment.
    pub(super) fn reserved(&self) -> u32 {
        self.reserved
    }

    /// Whether it was written from this very slice (same address and length).
    pub(crate) fn is_copy_of(&self, payload: &[u8]) -> bool {
        self.source == address_of(payload)
    }

    /// Turns the file into the segment at `path`, starting with `head`. Idempotent.
    pub(super) fn install_as(&self, path: &Path, head: &[u8]) -> io::Result<Arc<dyn DiskFile>> {
        if !self.is_installed.load(Ordering::Acquire) {
            // Write the header before the rename, so that a crash leaves no segment without one.
            self.file.write_at(0, head)?;
            self.disk.rename(&self.temp_path, path)?;
            self.is_installed.store(true, Ordering::Release);
        }
        Ok(Arc::clone(&self.file))
    }
}

impl Drop for PrewrittenFrame {
    fn drop(&mut self) {
        if !self.is_installed.load(Ordering::Acquire) {
            // If this fails, the next start removes it.
            let _ = self.disk.remove(&self.temp_path);
        }
    }
}

fn address_of(payload: &[u8]) -> (usize, usize) {
    (payload.as_ptr().addr(), payload.len())
}
