//! Sets of members, with one bit per member index.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use kvorum_ring::topology::MEMBERS_MAX;

use kvorum_base::id::MemberIndex;

const WORDS: usize = MEMBERS_MAX.div_ceil(u64::BITS as usize);

/// A bit set of member indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberSet([u64; WORDS]);

/// A bit set of member indexes that threads can share.
#[derive(Debug, Default)]
pub struct AtomicMemberSet {
    words: [AtomicU64; WORDS],
    count: AtomicUsize,
}

const fn word_and_bit(member: MemberIndex) -> (usize, u64) {
    ((member / u64::BITS as MemberIndex) as usize, 1 << (member % u64::BITS as MemberIndex))
}

impl MemberSet {
    /// Adds a member.
    pub fn insert(&mut self, member: MemberIndex) {
        let (word, bit) = word_and_bit(member);
        self.0[word] |= bit;
    }

    /// Whether the set contains a member.
    pub fn contains(&self, member: MemberIndex) -> bool {
        let (word, bit) = word_and_bit(member);
        self.0[word] & bit != 0
    }

    /// The member indexes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = MemberIndex> + Clone {
        let words = (0..).zip(self.0).filter(|(_, word)| *word != 0);
        words.flat_map(|(nth, mut word)| {
            std::iter::from_fn(move || {
                let member = nth * u64::BITS as MemberIndex + word.trailing_zeros() as MemberIndex;
                let is_any = word != 0;
                word &= word.wrapping_sub(1);
                is_any.then_some(member)
            })
        })
    }
}

impl FromIterator<MemberIndex> for MemberSet {
    fn from_iter<I: IntoIterator<Item = MemberIndex>>(members: I) -> MemberSet {
        let mut set = MemberSet::default();
        members.into_iter().for_each(|member| set.insert(member));
        set
    }
}

impl AtomicMemberSet {
    /// Adds or removes a member.
    pub fn set(&self, member: MemberIndex, is_in: bool) {
        let (word, bit) = word_and_bit(member);
        let before = match is_in {
            true => self.words[word].fetch_or(bit, Ordering::AcqRel),
            false => self.words[word].fetch_and(!bit, Ordering::AcqRel),
        };
        match (before & bit != 0, is_in) {
            (false, true) => _ = self.count.fetch_add(1, Ordering::AcqRel),
            (true, false) => _ = self.count.fetch_sub(1, Ordering::AcqRel),
            _ => {}
        }
    }

    /// The number of members in the set.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// The current contents.
    pub fn load(&self) -> MemberSet {
        MemberSet(std::array::from_fn(|word| self.words[word].load(Ordering::Acquire)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn member_set_matches_btree_set(changes: Vec<(u16, bool)>) {
            let (shared, mut model) = (AtomicMemberSet::default(), BTreeSet::new());
            for (member, is_in) in changes {
                let member = member % MEMBERS_MAX as MemberIndex;
                shared.set(member, is_in);
                if is_in { model.insert(member) } else { model.remove(&member) };
            }
            let set = shared.load();
            prop_assert_eq!(set.iter().collect::<Vec<_>>(), model.iter().copied().collect::<Vec<_>>());
            prop_assert_eq!(shared.count(), model.len());
            prop_assert_eq!(set, model.iter().copied().collect());
            prop_assert!((0..MEMBERS_MAX as MemberIndex).all(|member| set.contains(member) == model.contains(&member)));
        }
    }
}
