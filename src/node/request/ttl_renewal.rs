//! Keeps the TTL of a collection whole while dots are from the future.
//!
//! A TTL covers only the writes whose dots are before its end, or before its own dot
//! (`kvorum_value::expiry`). After the time has stepped back, dots stay ahead until it catches up,
//! so a new element would outlive its key. A command that edits such a key therefore sets the same
//! TTL again.

use smallvec::SmallVec;

use kvorum_base::time::UnixMs;
use kvorum_command::spec::event::{KeyMutation, NO_EVENTS};
use kvorum_value::mutation::Mutation;
use kvorum_value::view::KeyReader;

/// Appends a renewal for each key whose mutations are all edits, and whose TTL ends by `dots_at`.
#[cold]
pub(super) fn renew_ttls(
    keys: &dyn KeyReader,
    mutations: &mut SmallVec<KeyMutation<'_>, 1>,
    dots_at: UnixMs,
) {
    for nth in 0..mutations.len() {
        let (key, Mutation::Edit(_) | Mutation::Splice(_), _) = mutations[nth] else { continue };
        let is_edit_or_other_key = |(other, change, _): &KeyMutation<'_>| {
            *other != key || matches!(change, Mutation::Edit(_) | Mutation::Splice(_))
        };
        let is_last = mutations[nth + 1..].iter().all(|(other, ..)| *other != key);
        if is_last
            && mutations[..nth].iter().all(is_edit_or_other_key)
            && let Some(end) = keys.peek(key).and_then(|view| view.expire_at)
            && end <= dots_at
        {
            mutations.push((key, Mutation::Expire(Some(end)), NO_EVENTS));
        }
    }
}
