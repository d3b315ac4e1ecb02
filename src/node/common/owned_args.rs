//! A copy of a request's arguments, in one buffer.

use smallvec::SmallVec;

/// The arguments' bytes, and the end of each. Those of a short command need no allocation.
#[derive(Debug)]
pub(crate) struct OwnedArgs {
    bytes: SmallVec<u8, 64>,
    ends: SmallVec<usize, 4>,
}

impl OwnedArgs {
    pub(super) fn of(args: &[&[u8]]) -> OwnedArgs {
        let mut bytes = SmallVec::with_capacity(args.iter().map(|arg| arg.len()).sum());
        let append = |arg: &&[u8]| {
            bytes.extend_from_slice_copy(arg);
            bytes.len()
        };
        OwnedArgs { ends: args.iter().map(append).collect(), bytes }
    }

    /// The argument at `index`, which must exist.
    pub(crate) fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.ends[..index].last().copied().unwrap_or(0)..self.ends[index]]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len()).map(|index| self.get(index))
    }

    /// Replaces the argument at `index`, if there is one.
    pub(crate) fn replace(&mut self, index: usize, value: &[u8]) {
        let args = self.iter().enumerate().map(|(at, arg)| if at == index { value } else { arg });
        *self = OwnedArgs::of(&Vec::from_iter(args));
    }
}
