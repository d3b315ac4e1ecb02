//! Increments that come back after a GC watermark was withdrawn.
//!
//! A zero base adds to any number that its writer has not seen. Once the history of a key is
//! purged, only the watermark says that a later SET has replaced it. Without that, a counter of 100
//! on an older directory and the SET of 5 would merge to 105.
//!
//! So an increment from before the withdrawal does not add to a later value that has not been merged
//! with it. If the two were concurrent after all, the result is that of their serial order.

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
    let (local, remote) =
        (outdated_in(ours, theirs, withdrawn_at), outdated_in(theirs, ours, withdrawn_at));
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

/// The zero bases of `old` that `new` has replaced, each with its type and element name.
fn outdated_in(old: &Entry, new: &Entry, withdrawn_at: Hlc) -> Vec<(ValueKind, Vec<u8>, Dot)> {
    let mut found = Vec::new();
    let mut check = |kind, name: &[u8], old: &Register, new: &Register| {
        let outdated = old.siblings().iter().filter(|it| is_outdated(it, new, withdrawn_at));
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

fn is_outdated(zero: &Sibling, new: &Register, withdrawn_at: Hlc) -> bool {
    let last = zero.increments.iter().map(|added| added.hlc).fold(zero.dot.hlc, Hlc::max);
    let is_later_value = |it: &Sibling| it.base != CounterBase::Zero && it.dot.hlc > last;
    zero.base == CounterBase::Zero
        && last <= withdrawn_at
        && new.siblings().iter().any(is_later_value)
        && new.siblings().iter().all(|it| it.dot != zero.dot)
}
