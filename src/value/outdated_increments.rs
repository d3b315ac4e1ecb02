//! Increments that must not add to a later value, although its writer has not seen them.
//!
//! A zero base adds to any number that its writer has not seen. Once the history of a key is
//! purged, only the watermark says that a later SET has replaced it. Without that, a counter of 100
//! on an older directory and the SET of 5 would merge to 105.
//!
//! So an increment from before the withdrawal does not add to a later value that has not been merged
//! with it. If the two were concurrent after all, the result is that of their serial order.
//!
//! A fallback replica has seen nothing of the key. So its value replaces each counter that was
//! created before, as the value of a replica would.

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};

use super::collection::cell::register_of;
use super::collection::leaf::{Cell, CellUpdate};
use super::entry::Entry;
use super::register::{CounterBase, Register, Sibling};
use super::view::ValueKind;

/// A peer's state, changed so that merging it leaves no outdated increment.
#[derive(Debug)]
pub struct CorrectedState {
    /// The state to merge.
    pub entry: Entry,
    /// Whether it removes increments from the local entry.
    pub removes_local: bool,
}

/// Corrects `theirs` for a merge into `ours`; `None` if neither has outdated increments.
/// `withdrawn_at` is later than the withdrawn watermark.
pub fn correct(ours: &Entry, theirs: &Entry, withdrawn_at: Hlc) -> Option<CorrectedState> {
    let is_outdated = |zero: &Sibling, value: Dot| {
        let last = zero.increments.iter().map(|added| added.hlc).fold(zero.dot.hlc, Hlc::max);
        last <= withdrawn_at && last < value.hlc
    };
    let (local, remote) =
        (outdated_in(ours, theirs, &is_outdated), outdated_in(theirs, ours, &is_outdated));
    if local.is_empty() && remote.is_empty() {
        return None;
    }
    let mut entry = theirs.clone();
    local.iter().for_each(|(_, _, dot)| entry.context.insert(*dot, 0));
    for (kind, name, dot) in remote {
        if kind == ValueKind::String {
            entry.string.retain(|sibling| sibling.dot != dot);
            continue;
        }
        entry.collection_mut(kind).update(&name, |cell| {
            let mut register = cell.map(register_of).unwrap_or_default();
            register.retain(|sibling| sibling.dot != dot);
            if register.is_empty() { CellUpdate::Remove } else { CellUpdate::Register(register) }
        });
    }
    entry.drop_empty();
    Some(CorrectedState { entry, removes_local: !local.is_empty() })
}

/// Corrects `hint` for a merge into `ours`; `None` if no value of a fallback replica replaces a counter.
pub fn correct_hint(
    ours: &Entry,
    hint: &Entry,
    is_fallback: &dyn Fn(Actor) -> bool,
) -> Option<Entry> {
    let replaced = outdated_in(ours, hint, &|zero, value| {
        zero.dot.hlc < value.hlc && !hint.context.contains(zero.dot) && is_fallback(value.actor)
    });
    (!replaced.is_empty()).then(|| {
        let mut entry = hint.clone();
        replaced.iter().for_each(|(_, _, dot)| entry.context.insert(*dot, 0));
        entry
    })
}

/// The zero bases of `old` that `new` has replaced, each with its type and element name.
/// `is_replaced` gets a zero base and the dot of a value.
fn outdated_in(
    old: &Entry,
    new: &Entry,
    is_replaced: &dyn Fn(&Sibling, Dot) -> bool,
) -> Vec<(ValueKind, Vec<u8>, Dot)> {
    let mut found = Vec::new();
    let mut check = |kind, name: &[u8], old: &Register, new: &Register| {
        let outdated = old.siblings().iter().filter(|it| is_outdated(it, new, is_replaced));
        found.extend(outdated.map(|zero| (kind, name.to_vec(), zero.dot)));
    };
    check(ValueKind::String, &[], &old.string, &new.string);
    for collection in &old.collections {
        let Some(other) = new.collection(collection.kind()) else { continue };
        collection.for_each_cell(|name, cell| {
            if let Cell::Register(_) = cell
                && let Some(newer) = other.cell(name)
            {
                check(collection.kind(), name, &register_of(cell), &register_of(&newer));
            }
        });
    }
    found
}

fn is_outdated(
    zero: &Sibling,
    new: &Register,
    is_replaced: &dyn Fn(&Sibling, Dot) -> bool,
) -> bool {
    let is_later_value = |it: &Sibling| it.base != CounterBase::Zero && is_replaced(zero, it.dot);
    zero.base == CounterBase::Zero
        && new.siblings().iter().any(is_later_value)
        && new.siblings().iter().all(|it| it.dot != zero.dot)
}
