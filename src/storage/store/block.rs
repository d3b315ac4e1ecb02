//! Blocks: one key and its value in a single allocation.
//!
//! A store of millions of small strings is mostly overhead unless each key is one allocation behind
//! one thin pointer (see `docs/performance.md` for figures). The layout:
//!
//! ```text
//! flags u8 | key_len u8/u32 | body_len u8/u32 | fields… | [position u32 · u32] | key | body
//!
//! flags: 1 WIDE_KEY   key_len takes four bytes      8 EXPIRES  expire_at u64 is present
//!        2 WIDE_BODY  body_len takes four bytes    16 LZ4      raw_len u32 is present
//!        4 WIDE_N     n takes four bytes           32 ENTRY    an entry, no plain fields
//!       64 NO_DELTAS  an entry's newest frame in the log is the State at its position
//!      128 LARGE      the body is the address of a decoded entry
//!       16 PACKED     with ENTRY: the body is a packed entry
//!
//!             fields                                                             body
//! plain       hlc u64 | actor u32 | n u8/u32 | [expire_at u64] | [raw_len u32]   value
//! entry       none                                                               entry
//! large       none                                                               address
//! cold plain  as plain                                                           none
//! cold entry  digest u128 | state digest u128 | hlc u64 | raw_len u32 | kind u8
//!             | [expire_at u64]                                                  none
//! ```
//!
//! A cold block's body is in the log, at its position; `body_len` is still the body's length. The
//! position is present in blocks that are LOCATED (below): cold blocks, entries, and with a memory
//! budget all blocks. It points to a plain string's State frame, or to an entry's newest one.
//! [`LogPosition::default`] means "unknown", since it sorts before every other position.
//!
//! A 16-byte key with a 64-byte value has 16 bytes of overhead: 96 in total, exactly a size class.
//!
//! A table slot is seven bytes: 48 bits of address (user-space addresses have no more on the
//! platforms that Kvorum runs on; checked at every allocation) and the upper 8 bits of the key's
//! hash. This tag lets a scan or an exchange skip blocks without touching them. A full eight-byte
//! pointer would cost two more bytes per key in half-full tables. Blocks are aligned to 16, as the
//! allocator does anyway, and the four low bits of the address are flags:
//!
//! ```text
//! 1 VISITED      accessed since the CLOCK hand last passed; set under the shared lock
//! 2 COLD         the body is only in the log
//! 4 LOCATED      a position is present
//! 8 JUST_LOADED  loaded from disk for a command that has not accessed it yet
//! ```
//!
//! Without a memory budget, `VISITED` and `JUST_LOADED` are not needed. They then hold the
//! [`Generation`] of a block that has no position.
//!
//! # Why the `unsafe` here is sound
//!
//! * `Block` owns its allocation: it is created only in [`Block::allocate`] and freed only in
//!   `Drop`, is neither `Copy` nor `Clone`, and lends slices bound to `&self` or `&mut self`.
//! * The allocation's length is a function of the header ([`BlockLayout::read`]) and of the slot's
//!   COLD and LOCATED bits. Those two are set before the block is shared and never change. The
//!   header is written then too, and rewritten only by [`Block::overwrite`], which rejects any
//!   change of a length, by [`Block::set_entry`], which keeps the size class, and by
//!   [`Block::record_state_frame`], which touches no length. The whole size class is allocated.
//! * The flags that change under the shared lock (`VISITED`, `JUST_LOADED`) are in the slot's low
//!   byte, which is atomic. They are masked out when the address is read.
//! * The address is stored as bytes, so its provenance is exposed when the block is created and
//!   recovered when it is used.
//! * The bytes are fully initialised before `Block::allocate` returns.
//! * The address in a LARGE block is that of a `Box<Entry>` that the block owns: it is written only
//!   in [`Block::large`] and [`Block::defragment`], lent with `&self` or `&mut self`, and freed only
//!   in the latter and in `Drop`. LARGE is never set in a COLD block, and `record_state_frame` and
//!   `record_delta_frame` touch other bits.
#![allow(unsafe_code)]

use std::alloc::{self, Layout};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::log::position::LogPosition;
use kvorum_base::hash::Digest;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::relocation::RelocationStep;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::entry::Entry;
use kvorum_value::plain_string::PlainString;
use kvorum_value::view::ValueKind;

use super::footprint::{BLOCK_ALIGN, BlockOverhead, Footprint, size_class};
use super::no_touch::is_touch_enabled;

const WIDE_KEY: u8 = 1;
const WIDE_BODY: u8 = 2;
const WIDE_N: u8 = 4;
const EXPIRES: u8 = 8;
const LZ4: u8 = 16;
const PACKED: u8 = LZ4;
const ENTRY: u8 = 32;
const NO_DELTAS: u8 = 64;
const LARGE: u8 = 128;

/// Bytes of the address in a large block.
const POINTER_SIZE: usize = size_of::<usize>();

/// Flags in a cold entry's kind byte.
const VISIBLE: u8 = 128;
const ALIVE: u8 = 64;

const VISITED: u8 = 1;
const COLD: u8 = 2;
const LOCATED: u8 = 4;
const JUST_LOADED: u8 = 8;

const SLOT_FLAGS: u8 = BLOCK_ALIGN as u8 - 1;

const TAG_SHIFT: u32 = 56;

/// Number of distinct hash tags.
pub(crate) const TAGS: usize = 256;
const ADDRESS_SIZE: usize = 6;
const ADDRESS_MASK: usize = (1 << (8 * ADDRESS_SIZE)) - 1;

const POSITION_SIZE: usize = 8;

/// How a block stores its value.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Encoding<'a> {
    /// A string whose whole causal history is its own dot.
    Plain(PlainString<'a>),
    /// An encoded [`Entry`].
    Entry(&'a [u8]),
    /// An entry that is kept decoded, because it is too large to encode on every change.
    Large(&'a Entry),
    /// A plain string whose value is only in the log.
    ColdPlain(ColdPlain),
    /// An entry that is only in the log.
    ColdEntry(ColdEntry),
}

/// The number of a run of segments in a lane: see `compaction::generations`. Numbers wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Generation(u8);

impl Generation {
    /// Number of distinct generations.
    pub(crate) const COUNT: usize = 4;

    /// The generation `count` after this one.
    pub(crate) const fn after(self, count: usize) -> Generation {
        Generation(((self.0 as usize + count) % Self::COUNT) as u8)
    }

    const fn flags(self) -> u8 {
        [0, VISITED, JUST_LOADED, VISITED | JUST_LOADED][self.0 as usize % Self::COUNT]
    }
}

/// A plain string without its value.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct ColdPlain {
    /// The metadata, with empty value bytes.
    pub(super) plain: PlainString<'static>,
    /// Stored length of the value.
    pub(super) len: usize,
}

/// The in-memory stub of an entry that is only in the log.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct ColdEntry {
    pub(crate) digest: Digest,
    pub(super) state_digest: Digest,
    /// The highest timestamp in its causal context.
    pub(super) hlc_max: Hlc,
    /// The visible type.
    pub(super) kind: ValueKind,
    /// Whether it has a visible value, until that expires.
    pub(super) visible: bool,
    /// Whether it has any live value, visible or not.
    pub(super) alive: bool,
    /// Length of the string. For a hash with expiring fields, the time of the first expiry (see
    /// `collecting`).
    pub(super) raw_len: u32,
    pub(super) expire_at: Option<UnixMs>,
    /// Length of the encoded entry.
    pub(super) len: usize,
}

/// A table slot that owns one key's allocation: the low address byte with the slot flags, the other
/// address bytes, and the hash tag.
#[derive(Debug)]
pub(crate) struct Block(AtomicU8, [u8; ADDRESS_SIZE]);

/// Offsets within a block, derived from its first bytes and its slot flags.
#[derive(Clone, Copy)]
struct BlockLayout {
    flags: u8,
    slot: u8,
    fields: usize,
    position: usize,
    key: usize,
    body: usize,
    body_len: usize,
    end: usize,
}

/// Offset of the log position, by coldness and flags. A lookup table, because every block access
/// needs it.
static POSITION_OFFSETS: [[u8; 256]; 2] = {
    let mut places = [[0; 256]; 2];
    let mut flags = 0;
    while flags < 256 {
        let (hot, cold) = (flags_end(flags as u8, 0), flags_end(flags as u8, COLD));
        (places[0][flags], places[1][flags]) = (hot as u8, cold as u8);
        flags += 1;
    }
    places
};

/// Where the fields end.
const fn flags_end(flags: u8, slot: u8) -> usize {
    lengths_end(flags) + fields_len(flags, slot)
}

/// Where the lengths end and the fields begin.
const fn lengths_end(flags: u8) -> usize {
    1 + length_len(flags & WIDE_KEY != 0) + length_len(flags & WIDE_BODY != 0)
}

/// Length of the fields between the lengths and the position.
const fn fields_len(flags: u8, slot: u8) -> usize {
    let expires = if flags & EXPIRES != 0 { 8 } else { 0 };
    if flags & ENTRY != 0 {
        return if slot & COLD != 0 { 16 + 16 + 8 + 4 + 1 + expires } else { 0 };
    }
    12 + if flags & WIDE_N != 0 { 4 } else { 1 } + expires + if flags & LZ4 != 0 { 4 } else { 0 }
}

const fn length_len(wide: bool) -> usize {
    if wide { 4 } else { 1 }
}

impl BlockLayout {
    #[inline]
    fn new(flags: u8, slot: u8, key_len: usize, body_len: usize) -> BlockLayout {
        let fields = lengths_end(flags);
        let is_cold = usize::from(slot & COLD != 0);
        let position = usize::from(POSITION_OFFSETS[is_cold][usize::from(flags)]);
        let key = position + if slot & LOCATED != 0 { POSITION_SIZE } else { 0 };
        let body = key + key_len;
        let end = body + if slot & COLD != 0 { 0 } else { body_len };
        BlockLayout { flags, slot, fields, position, key, body, body_len, end }
    }

    /// # Safety
    ///
    /// `at` is the start of a block that [`Block::allocate`] created with these slot flags.
    #[inline]
    unsafe fn read(at: NonNull<u8>, slot: u8) -> BlockLayout {
        // SAFETY: every block has a flags byte, followed by two lengths whose widths the flags
        // give.
        unsafe {
            let flags = at.read();
            let (key_len, next) = if unlikely!(flags & WIDE_KEY != 0) {
                (at.add(1).cast::<u32>().read_unaligned() as usize, 5)
            } else {
                (at.add(1).read() as usize, 2)
            };
            let body_len = if flags & WIDE_BODY != 0 {
                at.add(next).cast::<u32>().read_unaligned() as usize
            } else {
                at.add(next).read() as usize
            };
            BlockLayout::new(flags, slot, key_len, body_len)
        }
    }

    fn overhead(&self) -> BlockOverhead {
        BlockOverhead { bytes: size_class(self.end), cold_bytes: size_class(self.cold_end()) }
    }

    /// Upper bound on the block's size if it were cold. It assumes that an entry expires, which is
    /// not known here.
    fn cold_end(&self) -> usize {
        let more = if self.flags & ENTRY != 0 { EXPIRES } else { 0 };
        self.fields + fields_len(self.flags | more, COLD) + POSITION_SIZE + (self.body - self.key)
    }

    fn write(&self, out: &mut [u8], key: &[u8]) {
        let at = &mut 0;
        put(out, at, &[self.flags]);
        put_length(out, at, self.flags & WIDE_KEY != 0, key.len());
        put_length(out, at, self.flags & WIDE_BODY != 0, self.body_len);
        out[self.key..self.body].copy_from_slice(key);
    }

    #[inline(always)]
    fn write_position(&self, out: &mut [u8], position: LogPosition) {
        if self.slot & LOCATED != 0 {
            let at = &mut self.position.clone();
            put(out, at, &position.segment.to_ne_bytes());
            put(out, at, &position.offset.to_ne_bytes());
        }
    }

    fn read_position(&self, bytes: &[u8]) -> LogPosition {
        let at = &mut self.position.clone();
        let segment = u32::from_ne_bytes(take(bytes, at));
        LogPosition { segment, offset: u32::from_ne_bytes(take(bytes, at)) }
    }

    fn write_plain(&self, out: &mut [u8], plain: &PlainString<'_>) {
        let at = &mut self.fields.clone();
        put(out, at, &plain.dot.hlc.0.to_ne_bytes());
        put(out, at, &plain.dot.actor.0.to_ne_bytes());
        put_length(out, at, self.flags & WIDE_N != 0, plain.n as usize);
        if let Some(expire_at) = plain.expire_at {
            put(out, at, &expire_at.0.to_ne_bytes());
        }
        if plain.value.lz4 {
            put(out, at, &plain.value.raw_len.to_ne_bytes());
        }
    }

    #[inline]
    fn read_plain(&self, bytes: &[u8]) -> PlainString<'static> {
        let at = &mut self.fields.clone();
        let hlc = Hlc(u64::from_ne_bytes(take(bytes, at)));
        let actor = Actor(u32::from_ne_bytes(take(bytes, at)));
        let n = if self.flags & WIDE_N != 0 {
            u32::from_ne_bytes(take(bytes, at))
        } else {
            u32::from(take::<1>(bytes, at)[0])
        };
        let expires = self.flags & EXPIRES != 0;
        let expire_at = expires.then(|| UnixMs(u64::from_ne_bytes(take(bytes, at))));
        let lz4 = self.flags & LZ4 != 0;
        let raw_len = if lz4 { u32::from_ne_bytes(take(bytes, at)) } else { self.body_len as u32 };
        PlainString {
            dot: Dot::new(hlc, actor),
            n,
            expire_at,
            value: PackedBytes { raw_len, lz4, bytes: &[] },
        }
    }

    fn write_cold_entry(&self, out: &mut [u8], entry: &ColdEntry) {
        let at = &mut self.fields.clone();
        put(out, at, &entry.digest.0.to_ne_bytes());
        put(out, at, &entry.state_digest.0.to_ne_bytes());
        put(out, at, &entry.hlc_max.0.to_ne_bytes());
        put(out, at, &entry.raw_len.to_ne_bytes());
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        put(out, at, &[entry.kind as u8 | flag(entry.visible, VISIBLE) | flag(entry.alive, ALIVE)]);
        if let Some(expire_at) = entry.expire_at {
            put(out, at, &expire_at.0.to_ne_bytes());
        }
    }

    fn read_cold_entry(&self, bytes: &[u8]) -> ColdEntry {
        let at = &mut self.fields.clone();
        let digest = Digest(u128::from_ne_bytes(take(bytes, at)));
        let state_digest = Digest(u128::from_ne_bytes(take(bytes, at)));
        let hlc_max = Hlc(u64::from_ne_bytes(take(bytes, at)));
        let raw_len = u32::from_ne_bytes(take(bytes, at));
        let [kind] = take(bytes, at);
        let expires = self.flags & EXPIRES != 0;
        ColdEntry {
            digest,
            state_digest,
            hlc_max,
            kind: ValueKind::ALL[usize::from(kind & !(VISIBLE | ALIVE))],
            visible: kind & VISIBLE != 0,
            alive: kind & ALIVE != 0,
            raw_len,
            expire_at: expires.then(|| UnixMs(u64::from_ne_bytes(take(bytes, at)))),
            len: self.body_len,
        }
    }
}

#[inline(always)]
fn put_length(out: &mut [u8], at: &mut usize, wide: bool, len: usize) {
    if wide {
        put(out, at, &(len as u32).to_ne_bytes());
    } else {
        put(out, at, &[len as u8]);
    }
}

fn put(out: &mut [u8], at: &mut usize, bytes: &[u8]) {
    out[*at..*at + bytes.len()].copy_from_slice(bytes);
    *at += bytes.len();
}

fn take<const N: usize>(bytes: &[u8], at: &mut usize) -> [u8; N] {
    let taken = bytes[*at..*at + N].try_into().expect("N bytes");
    *at += N;
    taken
}

fn flags_of(key_len: usize, body_len: usize, more: u8) -> u8 {
    let flag = |set: bool, bit: u8| if set { bit } else { 0 };
    flag(key_len > 0xFF, WIDE_KEY) | flag(body_len > 0xFF, WIDE_BODY) | more
}

fn plain_flags(key_len: usize, plain: &PlainString<'_>, body_len: usize) -> u8 {
    let flag = |set: bool, bit: u8| if set { bit } else { 0 };
    let more = flag(plain.n > 0xFF, WIDE_N)
        | flag(plain.expire_at.is_some(), EXPIRES)
        | flag(plain.value.lz4, LZ4);
    flags_of(key_len, body_len, more)
}

pub(super) const fn tag_of(hash: u64) -> u8 {
    (hash >> TAG_SHIFT) as u8
}

const fn layout_of(size: usize) -> Layout {
    match Layout::from_size_align(size_class(size), BLOCK_ALIGN) {
        Ok(layout) => layout,
        Err(_) => panic!("a value's size is limited"),
    }
}

impl Block {
    /// Creates a plain string. `hash` is the key's hash, and `position` the position of its State
    /// frame, if that is to be stored.
    pub(super) fn plain(
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        position: Option<LogPosition>,
    ) -> Block {
        let len = plain.value.bytes.len();
        let slot = if position.is_some() { LOCATED } else { 0 };
        let header = BlockLayout::new(plain_flags(key.len(), plain, len), slot, key.len(), len);
        Block::allocate(hash, header, |out| {
            header.write(out, key);
            header.write_plain(out, plain);
            header.write_position(out, position.unwrap_or_default());
            out[header.body..].copy_from_slice(plain.value.bytes);
        })
    }

    /// Creates an encoded entry. `hash` is the key's hash, `base` the position of its newest State
    /// frame, and `no_deltas` says that no Join frame follows it.
    pub(super) fn entry(
        hash: u64,
        key: &[u8],
        entry: &[u8],
        base: LogPosition,
        no_deltas: bool,
    ) -> Block {
        let flags =
            flags_of(key.len(), entry.len(), if no_deltas { ENTRY | NO_DELTAS } else { ENTRY });
        let header = BlockLayout::new(flags, LOCATED, key.len(), entry.len());
        Block::allocate(hash, header, |out| {
            header.write(out, key);
            header.write_position(out, base);
            out[header.body..].copy_from_slice(entry);
        })
    }

    /// Replaces the value by an encoded entry, in place if the block has one of the same size
    /// class. Returns the footprints before and after, or zeros if they cannot differ.
    #[inline(always)]
    pub(super) fn set_entry(
        &mut self,
        key: &[u8],
        entry: &[u8],
        (base, no_deltas): (LogPosition, bool),
        is_packed: bool,
    ) -> (Footprint, Footprint) {
        let old = self.header();
        let flags = flags_of(key.len(), entry.len(), ENTRY);
        let new = BlockLayout { flags, body_len: entry.len(), end: old.body + entry.len(), ..old };
        if old.flags & !(NO_DELTAS | PACKED) != flags
            || old.slot & COLD != 0
            || size_class(old.end) != size_class(new.end)
        {
            let fresh = Block::entry(self.hash_of_tag(), key, entry, base, no_deltas)
                .with_packed(is_packed);
            return (std::mem::replace(self, fresh).footprint(), self.footprint());
        }
        let (bytes, is_wide) = (self.bytes_mut(new), flags & WIDE_BODY != 0);
        bytes[0] =
            flags | if no_deltas { NO_DELTAS } else { 0 } | if is_packed { PACKED } else { 0 };
        put_length(bytes, &mut (new.fields - length_len(is_wide)), is_wide, entry.len());
        new.write_position(bytes, base);
        bytes[new.body..].copy_from_slice(entry);
        Default::default()
    }

    /// Records whether the block's entry is packed, if that is encoded and in memory.
    #[inline]
    pub(super) fn with_packed(self, is_packed: bool) -> Block {
        if is_packed && self.flags() & (ENTRY | LARGE) == ENTRY && !self.is_cold() {
            // SAFETY: the block is owned, and PACKED does not change the layout of an entry.
            unsafe { self.start().write(self.flags() | PACKED) };
        }
        self
    }

    /// The bytes of its entry and its [position](Self::position), if the entry is
    /// [packed](kvorum_value::packed_entry).
    pub(super) fn packed(&self) -> Option<(&[u8], LogPosition)> {
        (self.flags() & (ENTRY | PACKED) == ENTRY | PACKED).then(|| {
            let header = self.header();
            let bytes = self.bytes(header);
            (&bytes[header.body..], header.read_position(bytes))
        })
    }

    /// Creates a block that owns a decoded entry. The arguments are as for [`Block::entry`].
    pub(super) fn large(
        hash: u64,
        key: &[u8],
        entry: Box<Entry>,
        base: LogPosition,
        no_deltas: bool,
    ) -> Block {
        let more = if no_deltas { ENTRY | LARGE | NO_DELTAS } else { ENTRY | LARGE };
        let flags = flags_of(key.len(), POINTER_SIZE, more);
        let header = BlockLayout::new(flags, LOCATED, key.len(), POINTER_SIZE);
        let address = Box::into_raw(entry).expose_provenance();
        Block::allocate(hash, header, |out| {
            header.write(out, key);
            header.write_position(out, base);
            out[header.body..].copy_from_slice(&address.to_ne_bytes());
        })
    }

    /// The address of the entry in a large block.
    fn large_at(&self, header: BlockLayout) -> Option<*mut Entry> {
        (header.flags & LARGE != 0).then(|| {
            let address = take(self.bytes(header), &mut header.body.clone());
            std::ptr::with_exposed_provenance_mut(usize::from_ne_bytes(address))
        })
    }

    fn large_entry(&self, header: BlockLayout) -> Option<&Entry> {
        // SAFETY: the block owns the box, which is borrowed with `self`.
        self.large_at(header).map(|entry| unsafe { &*entry })
    }

    /// The entry of a large block.
    #[inline(always)]
    pub(crate) fn large_ref(&self) -> Option<&Entry> {
        if self.is_large() { self.large_entry(self.header()) } else { None }
    }

    /// Whether it is a plain string of more than 255 bytes. Cheaper than [`Block::encoding`].
    pub(super) fn is_wide_plain(&self) -> bool {
        self.flags() & (ENTRY | WIDE_BODY) == WIDE_BODY
    }

    /// Whether it owns a decoded entry.
    pub(super) fn is_large(&self) -> bool {
        self.flags() & LARGE != 0
    }

    /// The entry of a large block.
    pub(super) fn large_mut(&mut self) -> Option<&mut Entry> {
        Some(self.large_with_overhead()?.0)
    }

    /// The same, with the block's [overhead](Self::overhead).
    #[inline]
    pub(super) fn large_with_overhead(&mut self) -> Option<(&mut Entry, BlockOverhead)> {
        let header = self.header();
        // SAFETY: the block owns the box, which is borrowed mutably with `self`.
        self.large_at(header).map(|entry| (unsafe { &mut *entry }, header.overhead()))
    }

    /// The memory that a large block takes in addition to its entry.
    pub(super) fn overhead(&self) -> BlockOverhead {
        self.header().overhead()
    }

    /// Creates the stub of a plain string whose value, of `len` bytes, is only in the log.
    pub(crate) fn cold_plain(
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        len: usize,
        position: LogPosition,
    ) -> Block {
        let flags = plain_flags(key.len(), plain, len);
        let header = BlockLayout::new(flags, COLD | LOCATED, key.len(), len);
        Block::allocate(hash, header, |out| {
            header.write(out, key);
            header.write_plain(out, plain);
            header.write_position(out, position);
        })
    }

    /// Creates the stub of an entry that is only in the log.
    pub(super) fn cold_entry(
        hash: u64,
        key: &[u8],
        entry: &ColdEntry,
        position: LogPosition,
    ) -> Block {
        let expires = if entry.expire_at.is_some() { EXPIRES } else { 0 };
        let flags = flags_of(key.len(), entry.len, ENTRY | NO_DELTAS | expires);
        let header = BlockLayout::new(flags, COLD | LOCATED, key.len(), entry.len);
        Block::allocate(hash, header, |out| {
            header.write(out, key);
            header.write_cold_entry(out, entry);
            header.write_position(out, position);
        })
    }

    /// A copy. That of a large entry shares its chunks.
    pub(super) fn duplicate(&self) -> Block {
        let (hash, header) = (self.hash_of_tag(), self.header());
        let bytes = self.bytes(header);
        let Some(entry) = self.large_entry(header) else {
            return Block::allocate(hash, header, |out| out.copy_from_slice(bytes));
        };
        let base = header.read_position(bytes);
        Block::large(hash, self.key(), Box::new(entry.clone()), base, self.has_no_deltas())
    }

    fn allocate(hash: u64, header: BlockLayout, write: impl FnOnce(&mut [u8])) -> Block {
        let layout = layout_of(header.end);
        // SAFETY: the layout's size is never zero.
        let start = unsafe { alloc::alloc_zeroed(layout) };
        let Some(start) = NonNull::new(start) else { alloc::handle_alloc_error(layout) };
        let address = start.as_ptr().expose_provenance();
        assert!(address <= ADDRESS_MASK, "user-space addresses have 48 bits");
        // SAFETY: at least `header.end` bytes were just allocated and zeroed, and are not shared.
        write(unsafe { std::slice::from_raw_parts_mut(start.as_ptr(), header.end) });
        let [a, b, c, d, e, f, ..] = address.to_le_bytes();
        // The layout of another block has the low bits of its address too.
        Block(AtomicU8::new(a | (header.slot & SLOT_FLAGS)), [b, c, d, e, f, tag_of(hash)])
    }

    /// Moves the block, and the box of a large one, if that is advised.
    pub(super) fn defragment(&mut self, step: &mut RelocationStep<'_>) {
        let header = self.header();
        // SAFETY: the block owns the box.
        if let Some(old) = self.large_at(header).and_then(NonNull::new)
            && unsafe { step.should_move(old.cast()) }
        {
            // SAFETY: nothing can panic until the address of the old box is overwritten.
            let new = Box::write(Box::new_uninit(), *unsafe { Box::from_raw(old.as_ptr()) });
            let address = Box::into_raw(new).expose_provenance();
            self.bytes_mut(header)[header.body..].copy_from_slice(&address.to_ne_bytes());
        }
        // SAFETY: the block owns its allocation.
        if unsafe { step.should_move(self.start()) } {
            let layout = BlockLayout { slot: header.slot & SLOT_FLAGS, ..header };
            let write = |out: &mut [u8]| out.copy_from_slice(self.bytes(header));
            let copy = Block::allocate(self.hash_of_tag(), layout, write);
            // The copy owns the box now, so the original must not free it.
            std::mem::replace(self, copy).bytes_mut(header)[0] &= !LARGE;
        }
    }

    #[inline]
    fn slot(&self) -> u8 {
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn start(&self) -> NonNull<u8> {
        let [b, c, d, e, f, _] = self.1;
        let address = usize::from_le_bytes([self.slot() & !SLOT_FLAGS, b, c, d, e, f, 0, 0]);
        NonNull::new(std::ptr::with_exposed_provenance_mut(address)).expect("blocks have addresses")
    }

    fn flags(&self) -> u8 {
        // SAFETY: every block starts with its flags byte.
        unsafe { self.start().read() }
    }

    #[inline]
    fn header(&self) -> BlockLayout {
        // SAFETY: the pointer and the slot flags are this block's.
        unsafe { BlockLayout::read(self.start(), self.slot()) }
    }

    #[inline]
    fn bytes(&self, header: BlockLayout) -> &[u8] {
        // SAFETY: `header.end` is within the allocation, all of which is initialised.
        unsafe { std::slice::from_raw_parts(self.start().as_ptr(), header.end) }
    }

    #[inline(always)]
    fn bytes_mut(&mut self, header: BlockLayout) -> &mut [u8] {
        // SAFETY: the slice is the whole block, borrowed mutably with `self`.
        unsafe { std::slice::from_raw_parts_mut(self.start().as_ptr(), header.end) }
    }

    /// The upper 8 bits of the key's hash.
    pub(crate) const fn tag(&self) -> u8 {
        self.1[ADDRESS_SIZE - 1]
    }

    /// A hash that has this block's tag.
    pub(super) const fn hash_of_tag(&self) -> u64 {
        (self.tag() as u64) << TAG_SHIFT
    }

    /// Whether this is the block of `key`, whose hash is `hash`.
    #[inline]
    pub(crate) fn has_key(&self, hash: u64, key: &[u8]) -> bool {
        self.tag() == tag_of(hash) && self.key() == key
    }

    /// Whether this block's key has this hash. Two keys may share a hash.
    #[inline]
    pub(super) fn has_hash(&self, seed: HashSeed, hash: u64) -> bool {
        self.tag() == tag_of(hash) && seed.hash_key(self.key()) == hash
    }

    /// The key.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        let header = self.header();
        &self.bytes(header)[header.key..header.body]
    }

    /// The block's value.
    #[inline]
    pub(crate) fn encoding(&self) -> Encoding<'_> {
        let header = self.header();
        let bytes = self.bytes(header);
        match (header.flags & ENTRY != 0, header.slot & COLD != 0) {
            (false, false) => {
                let plain = header.read_plain(bytes);
                let value = PackedBytes { bytes: &bytes[header.body..], ..plain.value };
                Encoding::Plain(PlainString { value, ..plain })
            }
            (false, true) => Encoding::ColdPlain(ColdPlain {
                plain: header.read_plain(bytes),
                len: header.body_len,
            }),
            (true, false) => match self.large_entry(header) {
                Some(entry) => Encoding::Large(entry),
                None => Encoding::Entry(&bytes[header.body..]),
            },
            (true, true) => Encoding::ColdEntry(header.read_cold_entry(bytes)),
        }
    }

    /// Position of the key's newest State frame, which is its entire state for a plain string or a
    /// cold entry. `None` if the block stores no position.
    #[inline(never)] // One copy for several hot callers.
    pub(crate) fn position(&self) -> Option<LogPosition> {
        let header = self.header();
        (header.slot & LOCATED != 0).then(|| header.read_position(self.bytes(header)))
    }

    /// Whether the key's newest frame in the log is a State.
    pub(crate) fn has_no_deltas(&self) -> bool {
        let flags = self.flags();
        flags & ENTRY == 0 || flags & NO_DELTAS != 0
    }

    /// Records that the key's newest frame is the State at `position`.
    pub(crate) fn record_state_frame(&mut self, position: LogPosition) {
        let header = self.header();
        let bytes = self.bytes_mut(header);
        header.write_position(bytes, position);
        if header.flags & ENTRY != 0 {
            bytes[0] |= NO_DELTAS;
        }
    }

    /// Records that Join frames follow the key's newest State, which is at `base`.
    pub(crate) fn record_delta_frame(&mut self, base: LogPosition) {
        self.record_frame((base, false));
    }

    /// Records the position of an entry's newest State frame, and whether no Join frame follows it.
    pub(super) fn record_frame(&mut self, (base, no_deltas): (LogPosition, bool)) {
        let header = self.header();
        let bytes = self.bytes_mut(header);
        header.write_position(bytes, base);
        bytes[0] = bytes[0] & !NO_DELTAS | if no_deltas { NO_DELTAS } else { 0 };
    }

    /// Updates the stored position after its State frame has moved.
    pub(super) fn relocate(&mut self, position: LogPosition) {
        let header = self.header();
        header.write_position(self.bytes_mut(header), position);
    }

    /// Whether another plain string of the same key can overwrite this one in place.
    #[inline]
    pub(super) fn fits(&self, plain: &PlainString<'_>) -> bool {
        let header = self.header();
        let len = plain.value.bytes.len();
        let flags = plain_flags(0, plain, len) | header.flags & WIDE_KEY;
        flags == header.flags && header.slot & COLD == 0 && header.body_len == len
    }

    /// Overwrites the block in place with another plain string of the same key. Returns `false` if
    /// that needs a new block. `position` is the position of its State frame, stored if this block
    /// has a position.
    pub(super) fn overwrite(&mut self, plain: &PlainString<'_>, position: LogPosition) -> bool {
        if !self.fits(plain) {
            return false;
        }
        let header = self.header();
        let bytes = self.bytes_mut(header);
        header.write_plain(bytes, plain);
        header.write_position(bytes, position);
        bytes[header.body..].copy_from_slice(plain.value.bytes);
        true
    }

    /// The block's size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.header().end
    }

    /// The block's memory footprint.
    pub(crate) fn footprint(&self) -> Footprint {
        let header = self.header();
        let entry = match header.flags & LARGE {
            0 => (0, 0),
            _ => self.large_entry(header).map_or((0, 0), Entry::sizes),
        };
        header.overhead().with(entry)
    }

    /// Whether the body is only in the log.
    pub(crate) fn is_cold(&self) -> bool {
        self.slot() & COLD != 0
    }

    /// Tags the block with the generation in which its State frame was just appended. `generation`
    /// is `None` if there is a memory budget.
    #[inline]
    pub(crate) fn set_generation(&mut self, generation: Option<Generation>) {
        let slot = self.0.get_mut();
        if let Some(generation) = generation.filter(|_| *slot & LOCATED == 0) {
            *slot = *slot & !(VISITED | JUST_LOADED) | generation.flags();
        }
    }

    /// Whether the block has no position and is tagged with this generation. Meaningless once a
    /// memory budget has been set.
    #[inline]
    pub(crate) fn is_in_generation(&self, generation: Generation) -> bool {
        self.slot() & (LOCATED | VISITED | JUST_LOADED) == generation.flags()
    }

    /// Whether the block stores a log position.
    pub(crate) fn is_located(&self) -> bool {
        self.slot() & LOCATED != 0
    }

    /// Whether it was accessed since the CLOCK hand last passed.
    pub(super) fn is_visited(&self) -> bool {
        self.slot() & VISITED != 0
    }

    /// Records an access, unless the client has [disabled that](super::no_touch). The access for
    /// which a block was loaded does not count, or rarely read values would displace frequently
    /// read ones.
    pub(super) fn visit(&self) {
        let slot = self.slot();
        if slot & JUST_LOADED != 0 {
            self.0.fetch_and(!JUST_LOADED, Ordering::Relaxed);
        } else if slot & VISITED == 0 && is_touch_enabled() {
            self.0.fetch_or(VISITED, Ordering::Relaxed);
        }
    }

    /// Clears the access flags. Returns whether the block was accessed since the last call, or was
    /// just loaded.
    pub(super) fn take_visited(&self) -> bool {
        let visited = self.slot() & (VISITED | JUST_LOADED) != 0;
        if visited {
            self.0.fetch_and(!(VISITED | JUST_LOADED), Ordering::Relaxed);
        }
        visited
    }

    /// The size of its [image](BlockImage).
    pub(super) fn image_size(&self) -> usize {
        1 + self.size()
    }

    /// Appends the [image](BlockImage) of a block that is not large.
    pub(super) fn write_image(&self, out: &mut Vec<u8>) {
        out.push(self.slot() & (COLD | LOCATED));
        out.extend_from_slice(self.bytes(self.header()));
    }

    /// Marks the block as just loaded for a command that has yet to access it.
    pub(super) fn mark_just_loaded(mut self) -> Block {
        *self.0.get_mut() |= JUST_LOADED;
        self
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let header = self.header();
        if let Some(entry) = self.large_at(header) {
            // SAFETY: the pointer came from a box, and this block is its only owner.
            drop(unsafe { Box::from_raw(entry) });
        }
        let layout = layout_of(header.end);
        // SAFETY: allocated with this layout, and this block is its only owner.
        unsafe { alloc::dealloc(self.start().as_ptr(), layout) }
    }
}

/// A block outside of its allocation: its slot's COLD and LOCATED flags, then its bytes.
#[derive(Clone, Copy)]
pub(crate) struct BlockImage<'a> {
    layout: BlockLayout,
    bytes: &'a [u8],
}

impl<'a> BlockImage<'a> {
    /// # Panics
    /// Unless its header matches its length, and it has no address. So no image makes an unsound
    /// block.
    #[inline]
    pub(super) fn parse(image: &'a [u8]) -> BlockImage<'a> {
        let (slot, bytes, at) = (image[0] & (COLD | LOCATED), &image[1..], &mut 1);
        let [key_len, body_len] = [WIDE_KEY, WIDE_BODY].map(|wide| match bytes[0] & wide {
            0 => usize::from(take::<1>(bytes, at)[0]),
            _ => u32::from_ne_bytes(take(bytes, at)) as usize,
        });
        let layout = BlockLayout::new(bytes[0], slot, key_len, body_len);
        assert!(layout.flags & LARGE == 0 && layout.end == bytes.len(), "the image of a block");
        BlockImage { layout, bytes }
    }

    pub(super) fn key(self) -> &'a [u8] {
        &self.bytes[self.layout.key..self.layout.body]
    }

    /// The segment of its [position](Block::position); 0 if it has none.
    pub(super) fn segment(self) -> u32 {
        match self.layout.slot & LOCATED {
            0 => 0,
            _ => self.layout.read_position(self.bytes).segment,
        }
    }

    /// Whether its body is only in the log.
    pub(super) fn is_cold(self) -> bool {
        self.layout.slot & COLD != 0
    }

    /// A lower bound on the payload of its State frame. That has a string's bytes as they are, but
    /// may encode an entry in fewer than the block counts.
    pub(super) fn payload_len_min(self) -> usize {
        if self.layout.flags & ENTRY == 0 { self.layout.body_len } else { 0 }
    }

    pub(super) fn to_block(self, hash: u64) -> Block {
        Block::allocate(hash, self.layout, |out| out.copy_from_slice(self.bytes))
    }
}
