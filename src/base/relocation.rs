//! Relocation: moving live allocations out of sparse pages, so that the allocator can release those.
//!
//! The owner of an allocation copies it and frees the original. Contents and capacities stay the
//! same, so no accounting changes.
#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::Arc;

/// The allocator's knowledge of its pages.
pub trait RelocationAdvisor {
    /// Whether the allocation at `start` should move. If so, the caller moves it next.
    ///
    /// # Safety
    /// `start` is within the first 64 bytes of a live allocation of the global allocator.
    unsafe fn should_move(&mut self, start: NonNull<u8>) -> bool;
}

/// One bounded step of relocation.
pub struct RelocationStep<'a> {
    advisor: &'a mut dyn RelocationAdvisor,
    checks_left: usize,
    /// The allocations that it has moved.
    pub moved: u64,
    /// Those that it has left in place.
    pub kept: u64,
}

impl<'a> RelocationStep<'a> {
    /// A step that looks at about `checks` allocations.
    pub fn new(advisor: &'a mut dyn RelocationAdvisor, checks: usize) -> RelocationStep<'a> {
        RelocationStep { advisor, checks_left: checks, moved: 0, kept: 0 }
    }

    /// Whether the step should end.
    pub fn is_exhausted(&self) -> bool {
        self.checks_left == 0
    }

    /// Counts and forwards [`RelocationAdvisor::should_move`].
    ///
    /// # Safety
    /// As there.
    pub unsafe fn should_move(&mut self, start: NonNull<u8>) -> bool {
        self.checks_left = self.checks_left.saturating_sub(1);
        // SAFETY: the caller's promise.
        let should_move = unsafe { self.advisor.should_move(start) };
        *(if should_move { &mut self.moved } else { &mut self.kept }) += 1;
        should_move
    }

    /// Moves a vector's buffer, if that is advised.
    pub fn relocate_vec<T>(&mut self, items: &mut Vec<T>) {
        let is_allocated = items.capacity() > 0 && size_of::<T>() > 0;
        // SAFETY: such a vector owns an allocation that starts with its items.
        if is_allocated && unsafe { self.should_move(NonNull::from(&items[..]).cast()) } {
            let mut moved = Vec::with_capacity(items.capacity());
            moved.append(items);
            *items = moved;
        }
    }

    /// The same for a box.
    pub fn relocate_box<T>(&mut self, boxed: Box<T>) -> Box<T> {
        // SAFETY: a box of a type with a size owns an allocation that starts with its value.
        if size_of::<T>() == 0 || !unsafe { self.should_move(NonNull::from(&*boxed).cast()) } {
            return boxed;
        }
        Box::write(Box::new_uninit(), *boxed)
    }

    /// The same for an `Arc` that is not shared. `placeholder` is dropped with the old allocation.
    pub fn relocate_arc<T>(&mut self, shared: &mut Arc<T>, placeholder: impl FnOnce() -> T) {
        const { assert!(size_of::<T>() > 0 && align_of::<T>() <= 32) };
        let Some(value) = Arc::get_mut(shared) else { return };
        // SAFETY: only the two counters precede the value in its allocation.
        if unsafe { self.should_move(NonNull::from(&*value).cast()) } {
            *shared = Arc::new(std::mem::replace(value, placeholder()));
        }
    }
}

/// Advises to move everything.
#[cfg(any(test, feature = "simulation"))]
pub struct MoveEverything;

#[cfg(any(test, feature = "simulation"))]
impl RelocationAdvisor for MoveEverything {
    unsafe fn should_move(&mut self, _: NonNull<u8>) -> bool {
        true
    }
}
