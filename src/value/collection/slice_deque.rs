//! A vector that also grows and shrinks at its front in constant time. Unlike a `VecDeque`, it is
//! always one slice.

use std::ops::{Deref, DerefMut};

use kvorum_base::relocation::RelocationStep;

/// The items follow a gap of placeholders.
#[derive(Clone, Debug)]
pub(super) struct SliceDeque<T> {
    slots: Vec<T>,
    gap: usize,
}

impl<T: Clone> SliceDeque<T> {
    pub(super) const fn new() -> SliceDeque<T> {
        SliceDeque { slots: Vec::new(), gap: 0 }
    }

    /// Inserts an item. `placeholder` makes what fills the gap.
    pub(super) fn insert(&mut self, at: usize, item: T, placeholder: impl FnOnce() -> T) {
        if at > 0 || self.is_empty() {
            return self.slots.insert(self.gap + at, item);
        }
        if self.gap == 0 {
            self.gap = self.slots.len() / 8 + 1;
            self.slots.splice(..0, std::iter::repeat_n(placeholder(), self.gap));
        }
        self.gap -= 1;
        self.slots[self.gap] = item;
    }

    pub(super) fn relocate(&mut self, step: &mut RelocationStep<'_>) {
        step.relocate_vec(&mut self.slots);
    }

    /// Removes an item.
    pub(super) fn remove(&mut self, at: usize, placeholder: impl FnOnce() -> T) {
        if at > 0 {
            self.slots.remove(self.gap + at);
            return;
        }
        self.slots[self.gap] = placeholder();
        self.gap += 1;
        if self.gap > self.len() / 2 {
            self.slots.drain(..std::mem::take(&mut self.gap));
            self.slots.shrink_to(2 * self.slots.len());
        }
    }
}

impl<T> Deref for SliceDeque<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        &self.slots[self.gap..]
    }
}

impl<T> DerefMut for SliceDeque<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.slots[self.gap..]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn slice_deque_matches_vec(steps in proptest::collection::vec((0..4u8, any::<u16>()), 0..400)) {
            let (mut deque, mut model) = (SliceDeque::new(), Vec::new());
            for (what, item) in steps {
                let at = if what % 2 == 0 { 0 } else { usize::from(item) % model.len().max(1) };
                if what < 2 || model.is_empty() {
                    deque.insert(at, item, || 0);
                    model.insert(at, item);
                } else {
                    deque.remove(at, || 0);
                    model.remove(at);
                }
                prop_assert_eq!(&deque[..], &model[..]);
            }
        }
    }
}
