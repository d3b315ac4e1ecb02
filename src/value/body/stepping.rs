//! What [steps](crate::value::step) do to a body: each finds its element once.

use crate::value::element::ListName;
use crate::value::step::{Side, Step};

use super::cell::score_of;
use super::leaf::{Cell, Leaf, New};
use super::rows::{Each, Spot};
use super::{Body, Near};

impl Body {
    /// Whether any element has an end.
    pub(in crate::value) const fn has_expiring(&self) -> bool {
        self.expiring > 0
    }

    /// Fetches what these steps will touch, if they are like the first. Says where the elements are that they
    /// name, or take by score.
    pub(in crate::value) fn approach_steps(&self, steps: &[Step<'_>]) -> Each<Near> {
        let count = steps.len();
        match (steps, &self.ranks) {
            ([] | [_] | [Step::Push(..), ..], _) => {}
            ([Step::Pop(Side::First), ..], _) => approach_leaves(self.rows.iter(), count),
            ([Step::Pop(Side::Last), ..], _) => approach_leaves(self.rows.iter().rev(), count),
            ([Step::PopScored(Side::First), ..], Some(ranks)) => {
                return self.approach(ranks.from(0).take(count).map(|(_, name)| name));
            }
            ([Step::PopScored(Side::Last), ..], Some(ranks)) => {
                return self
                    .approach(ranks.back_from(self.len()).take(count).map(|(_, name)| name));
            }
            (_, None) => return self.approach(steps.iter().map(Step::name)),
            (_, Some(ranks)) => {
                let nears = self.approach(steps.iter().map(Step::name));
                ranks.approach(steps.iter().filter_map(|step| match step {
                    Step::Score(_, score) => Some(*score),
                    _ => None,
                }));
                // A member that is there leaves its old place.
                ranks.approach(steps.iter().zip(&nears).filter_map(|(step, near)| {
                    let leaf = self.rows.run(near.0);
                    let at = leaf.find(self.kind, step.name())?;
                    Some(score_of(&leaf.item(self.sight(), at).cell))
                }));
                return nears;
            }
        }
        Each::new()
    }

    /// The name of a large sorted set's first member, or of its last.
    pub(in crate::value) fn outermost(&self, first: bool) -> Option<ListName> {
        self.ranks.as_ref()?.outermost(first).map(ListName::from_slice)
    }

    /// Puts `new` in the place of the element of that name, which is not a list's, if `agrees` with what is
    /// there answers anything.
    #[inline]
    pub(in crate::value) fn put_if<T>(
        &mut self,
        name: &[u8],
        near: Option<&Near>,
        new: &New<'_>,
        agrees: impl FnOnce(Option<&Cell<'_>>) -> Option<T>,
    ) -> Option<T> {
        let spot = self.spot_near(name, near);
        let leaf = self.rows.run(spot);
        let Some(at) = leaf.find(self.kind, name) else {
            let agreed = agrees(None)?;
            self.put(name, spot, leaf.bytes.len(), None, new);
            return Some(agreed);
        };
        let item = leaf.item(self.sight(), at);
        let agreed = agrees(Some(&item.cell))?;
        self.put(name, spot, at, Some(&self.held_in(name, &item)), new);
        Some(agreed)
    }

    /// The leaf of a name. Whatever it is said to be `near` only saves time.
    #[inline]
    fn spot_near(&self, name: &[u8], near: Option<&Near>) -> Spot {
        match near {
            Some(&Near(spot)) => self.rows.find_hash_again(spot, self.seed.key(name)),
            None => self.spot(name),
        }
    }

    /// Takes a list's first element away, or its last one, in the same way; with its name.
    #[inline]
    pub(in crate::value) fn pop_if<T>(
        &mut self,
        first: bool,
        agrees: impl FnOnce(&Cell<'_>) -> Option<T>,
    ) -> Option<(ListName, T)> {
        let (spot, at) = self.next_popped(first);
        let item = self.rows.run(spot).item(self.sight(), at);
        let agreed = agrees(&item.cell)?;
        let name = ListName::from_slice(item.name.bytes());
        self.put(&name, spot, at, Some(&self.held_in(&name, &item)), &New::Gone);
        Some((name, agreed))
    }
}

/// Fetches the leaves of so many elements.
fn approach_leaves<'l>(leaves: impl Iterator<Item = &'l Leaf>, mut count: usize) {
    for leaf in leaves {
        leaf.approach();
        let Some(left) = count.checked_sub(leaf.count as usize) else { return };
        count = left;
    }
}
