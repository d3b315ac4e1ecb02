//! The outer layer of a backup: its content, cut into compressed and checksummed blocks.
//!
//! ```text
//! file    "KVBACKUP" │ version u32 │ block … │ a block of size 0
//! block   size u32 │ content size u32 │ content, by LZ4 │ checksum u64
//! ```
//!
//! Numbers are little-endian. The size covers the two fields after it. A checksum is the XXH3 of its
//! block, seeded with the one before; the first seed is the hash of the file's header. So a block that
//! is missing, repeated or moved is detected too.
//!
//! An *endless* file has no last block. There the size is followed by its complement, so that a
//! damaged size is not taken for a cut.
//!
//! Invariant: a reader returns no byte of a block before it has verified the block.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use kvorum_rdb::file::has_header;

/// The first bytes of a backup.
pub(crate) const MAGIC: &[u8; 8] = b"KVBACKUP";
/// The versions differ only in the [catalog](super::catalog).
const VERSION_MAX: u8 = 2;
const HEADER_SIZE: usize = MAGIC.len() + size_of::<u32>();

/// The most content in a block.
pub(crate) const CONTENT_SIZE_MAX: usize = 1 << 20;

/// LZ4 enlarges no content beyond this.
const BLOCK_SIZE_MAX: usize = CONTENT_SIZE_MAX + CONTENT_SIZE_MAX / 8;

/// The two fields in the middle of a block.
pub fn compress(content: &[u8]) -> Vec<u8> {
    debug_assert!(content.len() <= CONTENT_SIZE_MAX, "the caller cuts the content");
    lz4_flex::block::compress_prepend_size(content)
}

/// Writes a file block by block.
pub(crate) struct BlockWriter<W> {
    pub(crate) out: W,
    pub(super) checksum: u64,
    block: Vec<u8>,
    pub(super) size: u64,
    is_endless: bool,
}

impl<W: Write> BlockWriter<W> {
    pub(super) fn create(mut out: W, version: u8) -> io::Result<BlockWriter<W>> {
        let header = [&MAGIC[..], &u32::from(version).to_le_bytes()].concat();
        out.write_all(&header)?;
        Ok(BlockWriter::resume(out, xxh3_64(&header), HEADER_SIZE as u64))
    }

    /// Continues a file of `size` bytes, whose last block has this checksum.
    pub(super) fn resume(out: W, checksum: u64, size: u64) -> BlockWriter<W> {
        BlockWriter { out, checksum, block: Vec::new(), size, is_endless: false }
    }

    /// The same for an endless file.
    pub(crate) fn of_endless(out: W, checksum: u64, size: u64) -> BlockWriter<W> {
        BlockWriter { is_endless: true, ..BlockWriter::resume(out, checksum, size) }
    }

    pub(crate) fn write_content(&mut self, content: &[u8]) -> io::Result<()> {
        content.chunks(CONTENT_SIZE_MAX).try_for_each(|part| self.write_compressed(&compress(part)))
    }

    /// Writes what [`compress`] has returned.
    pub(crate) fn write_compressed(&mut self, compressed: &[u8]) -> io::Result<()> {
        self.block.clear();
        let size = compressed.len() as u32;
        self.block.extend(size.to_le_bytes());
        if self.is_endless {
            self.block.extend((!size).to_le_bytes());
        }
        self.block.extend_from_slice(compressed);
        self.checksum = xxh3_64_with_seed(&self.block, self.checksum);
        self.block.extend(self.checksum.to_le_bytes());
        self.size += self.block.len() as u64;
        self.out.write_all(&self.block)
    }

    /// Writes the last block, and returns the file's size.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.write_compressed(&[])?;
        self.out.flush().map(|()| self.size)
    }
}

/// Reads the content of a file. It ends only where the file is complete.
pub(crate) struct BlockReader<R> {
    input: R,
    checksum: u64,
    /// Where the last block has started in the file, and where the next one does.
    offset: u64,
    next_offset: u64,
    block: Vec<u8>,
    content: Vec<u8>,
    consumed: usize,
    /// The bytes of content before the last block.
    content_before: u64,
    /// Whether the input may end after any block, and has no last one.
    is_endless: bool,
    is_complete: bool,
    is_truncated: bool,
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text.into())
}

impl<R: Read> BlockReader<R> {
    /// Also returns the version.
    pub(super) fn open(mut input: R) -> io::Result<(BlockReader<R>, u8)> {
        let mut header = Vec::new();
        input.by_ref().take(HEADER_SIZE as u64).read_to_end(&mut header)?;
        let version = match header.strip_prefix(MAGIC).map(<[u8; 4]>::try_from) {
            Some(Ok([version @ 1..=VERSION_MAX, 0, 0, 0])) => version,
            Some(Ok(version)) => {
                return Err(invalid(format!(
                    "the backup has format {}, and this release reads up to {VERSION_MAX}: it is \
                     damaged, or needs a later release",
                    u32::from_le_bytes(version)
                )));
            }
            _ => return Err(invalid(describe_other_file(&header))),
        };
        let reader = BlockReader::of_endless(input, xxh3_64(&header), HEADER_SIZE as u64);
        Ok((BlockReader { is_endless: false, ..reader }, version))
    }

    /// Reads blocks up to the end of `input`, which is at `offset` of its file.
    pub(crate) fn of_endless(input: R, checksum: u64, offset: u64) -> BlockReader<R> {
        BlockReader {
            input,
            checksum,
            offset: 0,
            next_offset: offset,
            block: Vec::new(),
            content: Vec::new(),
            consumed: 0,
            content_before: 0,
            is_endless: true,
            is_complete: false,
            is_truncated: false,
        }
    }

    /// The bytes of content that have been consumed.
    pub(crate) fn content_read(&self) -> u64 {
        self.content_before + self.consumed as u64
    }

    /// Whether it has met the end of the input.
    pub(super) fn has_ended(&self) -> bool {
        self.is_complete || self.is_truncated
    }

    /// The offset and the checksum at the end of the last block, if all of it is consumed.
    pub(super) fn block_end(&self) -> Option<(u64, u64)> {
        (self.consumed == self.content.len()).then_some((self.next_offset, self.checksum))
    }

    /// The error for damage in the last block.
    pub(super) fn damaged(&self, what: &str) -> io::Error {
        invalid(format!("the backup is damaged in the block at byte {}: {what}", self.offset))
    }

    /// Appends the file's next `size` bytes to the block.
    fn read_more(&mut self, size: usize) -> io::Result<()> {
        let read = self.input.by_ref().take(size as u64).read_to_end(&mut self.block)?;
        self.next_offset += read as u64;
        self.is_complete = self.is_endless && self.block.is_empty();
        self.is_truncated = read < size && !self.is_complete;
        match self.is_truncated {
            true => Err(invalid(format!("the backup is truncated at byte {}", self.next_offset))),
            false => Ok(()),
        }
    }

    fn read_block(&mut self) -> io::Result<()> {
        self.block.clear();
        self.offset = self.next_offset;
        let header_size = size_of::<u32>() << u8::from(self.is_endless);
        self.read_more(header_size)?;
        let Some((size, complement)) = self.block.split_first_chunk() else { return Ok(()) };
        if size.iter().zip(complement).any(|(byte, other)| *byte != !other) {
            return Err(self.damaged("its size is wrong"));
        }
        let size = u32::from_le_bytes(*size) as usize;
        if size > BLOCK_SIZE_MAX {
            return Err(self.damaged("it is too large"));
        }
        self.read_more(size + size_of::<u64>())?;
        let (covered, checksum) = self.block.split_last_chunk().expect("it was read");
        self.checksum = xxh3_64_with_seed(covered, self.checksum);
        if self.checksum != u64::from_le_bytes(*checksum) {
            return Err(self.damaged("its checksum is wrong"));
        }
        if size == 0 && !self.is_endless {
            self.is_complete = self.input.by_ref().take(1).read_to_end(&mut self.block)? == 0;
            return self
                .is_complete
                .then_some(())
                .ok_or_else(|| self.damaged("bytes follow the end"));
        }
        let unpacked = lz4_flex::block::uncompressed_size(&covered[header_size..]).ok();
        let content =
            unpacked.filter(|(size, _)| *size <= CONTENT_SIZE_MAX).and_then(|(size, lz4)| {
                lz4_flex::block::decompress(lz4, size).ok().filter(|content| content.len() == size)
            });
        self.content = content.ok_or_else(|| self.damaged("it cannot be decompressed"))?;
        self.content_before += std::mem::take(&mut self.consumed) as u64;
        Ok(())
    }
}

fn describe_other_file(header: &[u8]) -> &'static str {
    match header {
        [] => "this is not a backup: it is empty",
        _ if MAGIC.starts_with(&header[..header.len().min(MAGIC.len())]) => {
            "the backup is truncated in its header"
        }
        _ if header.starts_with(super::changes::MAGIC) => {
            "this file has only the changes after a backup; name the directory of both"
        }
        _ if has_header(header) => "this is not a backup, but an RDB file: use `kvorum import`",
        [0x1f, 0x8b, ..] => "this is not a backup, but a gzip file: decompress it first",
        _ if header.starts_with(b"age-encrypt") => {
            "this file is encrypted by age: decrypt it first"
        }
        _ => "this is not a file of `kvorum backup`",
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl<R: Read> BufRead for BlockReader<R> {
    #[inline]
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.content.len() && !self.is_complete {
            self.read_block()?;
        }
        Ok(&self.content[self.consumed..])
    }

    #[inline]
    fn consume(&mut self, count: usize) {
        self.consumed += count;
    }
}
