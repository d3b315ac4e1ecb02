//! What jemalloc knows of the heap: its totals, and which allocations are in sparse slabs.
//!
//! A slab is a run of pages for allocations of one size class. It returns to the system only when
//! all of them are free. The controls are those of jemalloc(3).
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_uint};
use std::hint::black_box;
use std::marker::PhantomData;
use std::ptr::{self, NonNull};
use std::sync::LazyLock;

use tikv_jemalloc_sys::{mallctlbymib, mallctlnametomib};

use kvorum_base::relocation::RelocationAdvisor;

/// A slab is sparse if more than this part of it is free.
const SPARSE_DIVISOR: usize = 16;

/// jemalloc has a separate arena for allocations of this size or more.
const HUGE_SIZE: usize = 8 << 20;

/// A control of jemalloc, whose name is looked up once.
struct Control {
    path: [usize; 4],
    len: usize,
}

impl Control {
    fn find(name: &CStr) -> Option<Control> {
        let (mut path, mut len) = ([0; 4], 4);
        // SAFETY: the name ends with NUL, and `path` has room for `len` numbers.
        let status = unsafe { mallctlnametomib(name.as_ptr(), path.as_mut_ptr(), &mut len) };
        (status == 0).then_some(Control { path, len })
    }

    /// Writes `input`, unless it has no size, and reads the control. jemalloc checks both sizes.
    ///
    /// # Safety
    /// The types are the control's, and a pointer in `input` is valid for it.
    unsafe fn call<I, O: Default>(&self, mut input: I) -> Option<O> {
        let (mut output, mut output_size, input_size) =
            (O::default(), size_of::<O>(), size_of::<I>());
        let new = if input_size == 0 { ptr::null_mut() } else { (&raw mut input).cast() };
        let (path, old) = (self.path.as_ptr(), (&raw mut output).cast());
        // SAFETY: each pointer comes with the size of its variable.
        let status =
            unsafe { mallctlbymib(path, self.len, old, &mut output_size, new, input_size) };
        (status == 0).then_some(output)
    }
}

/// Whether jemalloc is the global allocator. A program that uses this library chooses its own.
static IS_GLOBAL: LazyLock<bool> = LazyLock::new(|| {
    // SAFETY: the control is a `uint64_t`.
    let allocated = || unsafe { Control::find(c"thread.allocated")?.call::<(), u64>(()) };
    !cfg!(any(test, feature = "system-allocator")) && {
        let before = allocated();
        drop(black_box(Box::new(0u8)));
        allocated() != before
    }
});

/// Has freed allocations of [`HUGE_SIZE`] return to the system at once. The background thread would
/// come only after the next copy of a large value has been made. `None` with another allocator.
pub fn purge_huge_allocations_eagerly() -> Option<()> {
    IS_GLOBAL.then_some(())?;
    let huge = black_box(Vec::<u8>::with_capacity(HUGE_SIZE));
    // SAFETY: jemalloc has allocated the pointer, and the control is an `unsigned`.
    let arena: c_uint = unsafe { Control::find(c"arenas.lookup")?.call(huge.as_ptr()) }?;
    set_decay_ms(arena, 0)
}

/// Sets whether all other free pages do so too, which costs system calls and page faults.
pub fn set_eager_purging(is_eager: bool) -> Option<()> {
    IS_GLOBAL.then_some(())?;
    // SAFETY: the controls are an `unsigned` and an `ssize_t`.
    let (arenas, usual_ms): (c_uint, isize) = unsafe {
        (Control::find(c"opt.narenas")?.call(())?, Control::find(c"opt.dirty_decay_ms")?.call(())?)
    };
    for arena in 0..arenas {
        // An arena that no thread has used yet has no control.
        set_decay_ms(arena, if is_eager { 0 } else { usual_ms });
    }
    Some(())
}

/// Returns the calling thread's cached allocations to their slabs. Call before it falls idle: each may
/// be the last one of its slab, and defragmentation cannot move it.
pub fn flush_thread_cache() {
    if let Some(Control { path, len }) =
        IS_GLOBAL.then(|| Control::find(c"thread.tcache.flush")).flatten()
    {
        let null = ptr::null_mut();
        // SAFETY: the control has no input and no output.
        unsafe { mallctlbymib(path.as_ptr(), len, null, ptr::null_mut(), null, 0) };
    }
}

fn set_decay_ms(arena: c_uint, ms: isize) -> Option<()> {
    let decay = Control::find(&CString::new(format!("arena.{arena}.dirty_decay_ms")).ok()?)?;
    // SAFETY: the control is an `ssize_t`.
    unsafe { decay.call::<isize, isize>(ms) }.map(drop)
}

/// The allocator's totals, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HeapStats {
    /// Of all allocations.
    pub allocated: u64,
    /// Of the slabs and pages that have any.
    pub active: u64,
    /// Of those, of free pages that are not released yet, and of metadata.
    pub resident: u64,
}

impl HeapStats {
    /// Sums up all arenas, which takes a fraction of a millisecond. `None` with another allocator.
    pub fn read() -> Option<HeapStats> {
        IS_GLOBAL.then_some(())?;
        // SAFETY: the epoch is a `uint64_t`. Writing it refreshes the totals.
        unsafe { Control::find(c"epoch")?.call::<u64, u64>(1) }?;
        // SAFETY: each total is a `size_t`.
        let total = |name| Some(unsafe { Control::find(name)?.call::<(), usize>(()) }? as u64);
        Some(HeapStats {
            allocated: total(c"stats.allocated")?,
            active: total(c"stats.active")?,
            resident: total(c"stats.resident")?,
        })
    }

    /// The free bytes within slabs.
    pub fn fragmented(self) -> u64 {
        self.active.saturating_sub(self.allocated)
    }
}

/// The result of `experimental.utilization.batch_query` for one allocation.
#[derive(Default)]
#[repr(C)]
struct SlabUse {
    free_regions: usize,
    regions: usize,
    slab_size: usize,
}

/// Advises to move the allocations of sparse slabs, on the thread that has created it.
///
/// Each moves to the slab that its arena is filling, and a full slab is left alone. So a heap that
/// nothing else changes comes to rest.
pub struct SlabAdvisor {
    slab_use: Control,
    arena_lookup: Control,
    thread_arena: Control,
    arena: Option<c_uint>,
    /// The bytes that it has advised to move.
    pub moved_bytes: u64,
    _not_send: PhantomData<*const ()>,
}

impl SlabAdvisor {
    /// Turns off the calling thread's cache for good, which would hand out the places that have
    /// just been vacated. `None` with another allocator.
    pub fn take_over_thread() -> Option<SlabAdvisor> {
        IS_GLOBAL.then_some(())?;
        // SAFETY: the control is a `bool`.
        unsafe { Control::find(c"thread.tcache.enabled")?.call::<bool, bool>(false) }?;
        Some(SlabAdvisor {
            slab_use: Control::find(c"experimental.utilization.batch_query")?,
            arena_lookup: Control::find(c"arenas.lookup")?,
            thread_arena: Control::find(c"thread.arena")?,
            arena: None,
            moved_bytes: 0,
            _not_send: PhantomData,
        })
    }
}

impl RelocationAdvisor for SlabAdvisor {
    unsafe fn should_move(&mut self, start: NonNull<u8>) -> bool {
        // SAFETY: jemalloc is the global allocator, so it knows the page of `start`.
        let query = || unsafe { self.slab_use.call::<_, SlabUse>(start) }.unwrap_or_default();
        let slab = query();
        if slab.free_regions <= slab.regions / SPARSE_DIVISOR {
            return false;
        }
        // The copy stays in its arena, whose threads can then reuse its place.
        // SAFETY: as above.
        let arena: Option<c_uint> = unsafe { self.arena_lookup.call(start) };
        if let Some(index) = arena.filter(|_| arena != self.arena) {
            // SAFETY: the control is an `unsigned`.
            self.arena = unsafe { self.thread_arena.call::<c_uint, c_uint>(index) }.and(arena);
        }
        // jemalloc does not name the slab that it is filling, but an allocation shows it.
        let size = slab.slab_size / slab.regions;
        let _probe = black_box(Vec::<u8>::with_capacity(size));
        let is_current = query().free_regions < slab.free_regions;
        self.moved_bytes += if is_current { 0 } else { size as u64 };
        !is_current
    }
}
