//! A generational slab for in-flight requests: a stale key never matches a later entry in the same
//! slot.

/// The top bit of a key is reserved for peer message flags.
const GENERATION_MASK: u32 = u32::MAX >> 1;

/// A slot index and its generation. A reply that arrives too late finds no entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SlabKey(u64);

impl SlabKey {
    /// The key as sent to peers.
    pub(crate) const fn number(self) -> u64 {
        self.0
    }

    /// The key for a number that a peer returned. Any number is valid.
    pub(crate) const fn of(number: u64) -> SlabKey {
        SlabKey(number)
    }

    /// The same for the id of a forwarded request, which may have a flag.
    pub(crate) const fn of_forward(id: u64) -> SlabKey {
        SlabKey(id & !super::receipt::SESSION_REQUEST)
    }

    pub(crate) const fn index(self) -> usize {
        (self.0 & 0xFFFF_FFFF) as usize
    }

    const fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// A table of reusable slots.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    slots: Vec<(u32, Option<T>)>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    pub(crate) fn insert(&mut self, value: T) -> SlabKey {
        let index = self.free.pop().unwrap_or_else(|| {
            // Random, because a peer may still answer a request of this node's previous process.
            self.slots.push((fastrand::u32(..) & GENERATION_MASK, None));
            u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 entries")
        });
        let slot = &mut self.slots[index as usize];
        slot.1 = Some(value);
        SlabKey(u64::from(slot.0) << 32 | u64::from(index))
    }

    pub(crate) fn find(&mut self, key: SlabKey) -> Option<&mut T> {
        let (generation, value) = self.slots.get_mut(key.index())?;
        if *generation == key.generation() { value.as_mut() } else { None }
    }

    pub(crate) fn remove(&mut self, key: SlabKey) -> Option<T> {
        self.find(key)?;
        let (generation, value) = &mut self.slots[key.index()];
        *generation = generation.wrapping_add(1) & GENERATION_MASK;
        self.free.push(key.index() as u32);
        value.take()
    }

    /// Replaces an entry with `make` applied to it.
    pub(crate) fn replace_with(&mut self, key: SlabKey, make: impl FnOnce(T) -> T) {
        if self.find(key).is_some() {
            let slot = &mut self.slots[key.index()].1;
            *slot = slot.take().map(make);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    /// The keys of the entries that match `predicate`.
    pub(crate) fn keys_where(&self, mut predicate: impl FnMut(&T) -> bool) -> Vec<SlabKey> {
        self.iter().filter(|(_, value)| predicate(value)).map(|(key, _)| key).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SlabKey, &T)> {
        (0..).zip(&self.slots).filter_map(|(index, (generation, value))| {
            Some((SlabKey(u64::from(*generation) << 32 | index), value.as_ref()?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_key_finds_nothing() {
        let mut slab = Slab::default();
        let first = slab.insert('a');
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert('b');
        assert_eq!(slab.find(first), None);
        assert_eq!(slab.remove(first), None);
        assert_eq!(slab.find(SlabKey::of(second.number())), Some(&mut 'b'));
        assert_eq!(slab.find(SlabKey::of(u64::MAX)), None);
        assert_eq!(slab.keys_where(|_| true), vec![second]);
    }
}
